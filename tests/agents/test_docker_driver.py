"""Tests the `docker` driver without the agent, against a Docker daemon in memory."""

import asyncio
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from nodestate.agents.host.directory import open_directory
from nodestate.agents.host.drivers.docker import driver as docker
from nodestate.agents.host.drivers.docker.container import RETRY_S
from nodestate.agents.host.drivers.interface import StartRequest, TemporaryLaunchError
from nodestate.agents.host.facts import DockerSpec, Facts, HostSpec
from nodestate.clock import SystemIdSource
from nodestate.jobspec.features import FEATURES
from tests.agents.assigned import ALLOCATION_ID, assigned
from tests.agents.engine import FakeEngine
from tests.fakes import FakeClock
from tests.waiting import soon

BRIDGE = [{"Mode": "bridge"}]
PORTS = [{"Label": "http", "Value": 20_001}, {"Label": "db", "Value": 20_002}]
OWN_IMAGES = {"box", "pause"}


class Node:
    """A data directory, and the driver of its newest agent."""

    def __init__(self, path, engine):
        self.path, self.engine, self.clock = path, engine, FakeClock()
        self.notes = []

    async def start_agent(self, image_delay_s=180):
        with open_directory(self.path, SystemIdSource(), keeps_tasks=True) as directory:
            spec = DockerSpec(
                host=self.engine.host,
                infra_image="pause:1",
                image_delay_s=image_delay_s,
            )
            self.driver = docker.Docker(spec, directory, self.clock)
        await self.driver.open()
        return self

    def start(self, id_=ALLOCATION_ID, networks=None, features="", **config):
        task = {"Name": "web", "Driver": "docker"}
        task["Config"] = {"image": "box:1", **config}
        assignment = assigned(
            group={"Tasks": [task], "Networks": networks},
            ID=id_,
            AllocatedResources={"Shared": {"Ports": PORTS}},
        )
        node = dict.fromkeys(("ID", "Name", "Datacenter", "NodeClass", "NodePool"), "")
        node |= {"Attributes": {FEATURES: features}, "Meta": {}}
        launch = {"environment": {}, "logs": "", "kill_timeout_s": 600}
        launch["directory"] = str(Path(self.path, "alloc", id_, "web"))
        (task,), never = assignment.group.tasks, asyncio.Event().wait
        return StartRequest(
            assignment, task, node, launch, self.notes.append, never, self.notes.append
        )

    def running(self, **start):
        return self.driver.running(self.start(**start))

    async def leave_running(self, **start):
        with pytest.raises(asyncio.CancelledError):
            async with self.running(**start):
                raise asyncio.CancelledError

    async def run_once(self, image, *, is_last=True):
        async with self.running(image=image):
            pass
        if is_last:
            await self.driver.release(ALLOCATION_ID)

    async def images_after(self, seconds):
        await self.driver._remove_leftovers()
        self.clock.pause(seconds)
        await self.driver._remove_leftovers()
        return self.engine.images.keys() - OWN_IMAGES


@pytest.fixture
async def engine(tmp_path_factory):
    engine = FakeEngine(tmp_path_factory.mktemp("e") / "s")
    await engine.start()
    yield engine
    await engine.stop()


@pytest.fixture
async def node(tmp_path, engine):
    return await Node(tmp_path / "node", engine).start_agent()


@pytest.mark.parametrize(
    ("component", "limits_memory", "word"),
    [
        ("Engine", True, "Healthy"),
        ("Podman Engine", True, "Podman"),
        ("Engine", False, "no memory limit"),
        ("Podman Engine", False, "Podman"),
        ("Podman Engine", False, "no memory limit"),
    ],
)
async def test_a_daemon_with_missing_features_gets_one_warning_and_stays_healthy(
    tmp_path, engine, component, limits_memory, word
):
    engine.component, engine.limits_memory = component, limits_memory

    with capture_logs() as logs:
        node = await Node(tmp_path, engine).start_agent()
        await node.driver._check()

    facts = Facts(HostSpec(), tmp_path).read({"docker": node.driver.fingerprint()})
    shown = facts["Drivers"]["docker"]
    assert shown["Healthy"]
    assert word in shown["HealthDescription"]
    warned = [one["event"] for one in logs if one["log_level"] == "warning"]
    assert warned == ([] if word == "Healthy" else [shown["HealthDescription"]])


async def test_the_driver_has_no_fault_while_the_daemons_features_are_probed(
    node, monkeypatch
):
    async def lack(_):
        return node.driver.fingerprint().fault

    monkeypatch.setattr(node.driver._engine, "lack", lack)
    node.driver._version = ""
    await node.driver._check()

    assert node.driver.fingerprint().warning == ""


@pytest.mark.slow
async def test_a_pulled_image_goes_three_minutes_after_its_last_allocation(node):
    await node.run_once("app:1")
    assert await node.images_after(179) == {"app1"}
    await node.run_once("app:1")

    assert await node.images_after(179) == {"app1"}
    assert await node.images_after(1) == set()


@pytest.mark.slow
async def test_an_image_stays_for_a_restart_also_under_the_next_agent(node):
    await node.run_once("app:1", is_last=False)
    assert await node.images_after(999) == {"app1"}
    await node.start_agent()
    assert await node.images_after(999) == {"app1"}

    await node.driver.release(*await node.driver.allocation_ids())

    await node.start_agent()
    assert await node.images_after(180) == set()


@pytest.mark.sweep
@pytest.mark.parametrize("tags", [{"app:latest"}, {"other:1"}, set()])
async def test_an_image_that_was_there_before_its_pull_stays(node, engine, tags):
    engine.images["old"], engine.registry["app:latest"] = set(tags), "old"

    await node.run_once("app")

    assert await node.images_after(999) == {"old"}


@pytest.mark.slow
@pytest.mark.parametrize("was_there", [False, True])
async def test_superseded_images_are_removed_unless_the_tag_predates_the_first_pull(
    node, engine, was_there
):
    if was_there:
        engine.images["old"] = {"app:latest"}
    for id_ in ("first", "second"):
        engine.registry["app:latest"] = id_
        await node.run_once("app")

    assert await node.images_after(180) == ({"old", "second"} if was_there else set())


@pytest.mark.slow
async def test_an_image_stays_while_somebody_else_uses_or_names_it(node, engine):
    for image in ("app:1", "app:2"):
        await node.run_once(image)
    engine.add("foreign", {"Image": "app:1", "Labels": {}})
    engine.images["app2"].add("mine:1")
    assert await node.images_after(180) == {"app1", "app2"}

    engine.containers.clear()

    assert await node.images_after(180) == {"app2"}


@pytest.mark.slow
@pytest.mark.parametrize("why", ["turned off", "damaged list"])
async def test_images_stay_if_cleanup_is_off_or_the_image_list_is_damaged(node, why):
    await node.run_once("app:1")
    if why == "turned off":
        await node.start_agent(image_delay_s=None)
    else:
        (node.path / "images.json").write_bytes(b'{"tags": {"\xff')
        await node.start_agent()

    assert await node.images_after(999) == {"app1"}


@pytest.mark.parametrize("detail", [{"message": "gone"}, {"code": 500}])
async def test_a_pull_with_only_an_error_detail_fails_though_an_old_image_exists(
    node, engine, detail
):
    engine.images["box"].add("box:latest")
    engine.pull_error = {"errorDetail": detail}

    with pytest.raises(TemporaryLaunchError, match=r"Failed to pull.*(gone|500)"):
        await node.run_once("box")


@pytest.mark.sweep
@pytest.mark.parametrize("left", ["task", "holder"])
async def test_a_new_node_finds_the_containers_of_its_directory_and_no_others(
    node, engine, tmp_path, left
):
    other = await Node(tmp_path / "node2", engine).start_agent()
    await other.leave_running(id_="other", networks=BRIDGE)
    foreign = set(engine.containers)
    await node.leave_running(networks=BRIDGE)
    if left == "holder":  # only the bridge's holder, as between two runs
        del engine.containers[engine.running(f"web-{ALLOCATION_ID}").id]
    (node.path / "node.json").unlink()
    await node.start_agent()

    assert await node.driver.allocation_ids() == {ALLOCATION_ID}
    for id_ in (ALLOCATION_ID, "other"):
        await node.driver.release(id_)
    assert set(engine.containers) == foreign


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("fate", ["killed", "removed", "restarted"])
async def test_a_task_notes_that_its_pause_container_ended_and_the_next_run_has_a_running_one(
    node, engine, fate
):
    async def end_the_holder(one):
        if one is holder:
            holder.end(137)
            if fate == "removed":
                del engine.containers[holder.id]
            elif fate == "restarted":
                holder.state, holder.start_count = "running", 2

    engine.before |= {"wait": end_the_holder}
    async with node.running(networks=BRIDGE) as run:
        holder = engine.running("nomad_init")
        waiting = asyncio.create_task(run.wait())
        await soon(lambda: "network" in "".join(node.notes))
        run.kill()
        await waiting

    async with node.running(networks=BRIDGE):
        assert engine.running("nomad_init")


async def test_a_tasks_exit_code_is_recovered_though_its_pause_container_has_ended_too(
    node, engine
):
    await node.leave_running(networks=BRIDGE)
    for one in engine.containers.values():
        one.end(0)

    async with node.driver.taken_up(node.start(networks=BRIDGE)) as run:
        assert run.has_ended
        assert (await run.wait()).code == 0


@pytest.mark.sweep
@pytest.mark.parametrize("mode", ["bridge", "host", "named"])
async def test_a_task_with_its_own_network_mode_publishes_its_ports_instead_of_the_bridge(
    node, engine, mode
):
    async with node.running(networks=BRIDGE, network_mode=mode, ports=["http"]):
        holder, web = (one.body["HostConfig"] for one in engine.containers.values())

    assert set(holder["PortBindings"]) == {"20002/tcp", "20002/udp"}
    assert set(web["PortBindings"]) == {"20001/tcp", "20001/udp"}


async def test_a_container_keeps_net_raw_where_the_node_allows_it(node, engine):
    async with node.running(features="docker.cap.net_raw"):
        assert engine.running().body["HostConfig"]["CapDrop"] == []


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("number", "of_image", "sent"),
    [(None, "", "SIGTERM"), (None, "SIGQUIT", "SIGQUIT"), (2, "SIGQUIT", "2")],
)
async def test_the_stop_signal_arrives_when_the_daemon_is_back(
    node, engine, number, of_image, sent
):
    async with node.running() as run:
        web = engine.running()
        web.body["StopSignal"] = of_image
        await engine.stop()
        run.ask_to_stop(number)
        await soon(lambda: node.clock._timers)
        await engine.start()
        await node.clock.step(RETRY_S)

        assert await soon(lambda: web.signals) == [sent]


async def test_the_stop_request_to_docker_outlasts_a_long_kill_timeout_on_release(node):
    await node.leave_running()
    answer, limits_s = node.driver._engine._answer, {}

    def note_the_limit(method, path, wait_s_max, **more):
        limits_s[path.rpartition("/")[2]] = wait_s_max
        return answer(method, path, wait_s_max, **more)

    node.driver._engine._answer = note_the_limit

    await node.driver.release(ALLOCATION_ID)

    assert limits_s["stop"] > 600


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("start", "expected"),
    [
        ({}, [["node"]]),
        ({"dns_servers": ["10.0.0.2"]}, [["10.0.0.2"]]),
        ({"networks": BRIDGE}, [["node"], []]),
        (
            {"networks": [{"Mode": "bridge", "DNS": {"Servers": ["10.0.0.2"]}}]},
            [["10.0.0.2"], []],
        ),
        ({"dns_servers": ["127.0.0.54:53", "::2", "dns.test"]}, [["::2"]]),
        ({"dns_servers": ["", "", "10.0.0.2/8"]}, [["node"]]),
        ({"networks": [{"DNS": {"Servers": ["${meta.no}", "::2"]}}]}, [["::2"]]),
        ({"networks": [{"Mode": "bridge", "DNS": {"Servers": ["a"]}}]}, [["node"], []]),
        ({"network_mode": "users"}, [["node"]]),
        *(({"network_mode": one}, [[]]) for one in ("none", "macvlan", "lan")),
    ],
)
async def test_a_containers_network_and_dns_settings_decide_its_name_servers(
    node, engine, start, expected
):
    named = {"com.docker.network.bridge.name": "br0"}
    engine.networks["lan"] = {"Driver": "bridge", "Options": named}
    engine.networks |= {"users": {"Driver": "bridge"}, "macvlan": {"Driver": "macvlan"}}
    node.driver.name_server = lambda: asyncio.sleep(0, "node")

    async with node.running(**start):
        made = engine.containers.values()
        assert [one.body["HostConfig"]["Dns"] for one in made] == expected


async def test_a_name_server_that_is_no_address_is_warned_of(node, engine):
    async with node.running(dns_servers=["127.0.0.54:53"]):
        (made,) = engine.containers.values()
    assert made.body["HostConfig"]["Dns"] == []
    assert (
        "The DNS server '127.0.0.54:53' is left out: it is no IP address" in node.notes
    )
