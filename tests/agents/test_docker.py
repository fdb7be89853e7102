"""Tests how the real agent runs containers, with a cluster and a Docker daemon in memory."""

import asyncio
import errno
import os
from contextlib import asynccontextmanager
from types import SimpleNamespace

import psutil
import pytest
from structlog.testing import capture_logs

from nodestate.agents import agent
from nodestate.agents.host import local, service
from nodestate.agents.host.directory import open_directory
from nodestate.agents.host.drivers.docker import (
    container as docker_run,
    driver as docker,
)
from nodestate.agents.host.drivers.docker.engine import host_of
from nodestate.agents.host.drivers.docker.logs import ContainerLog
from nodestate.agents.host.drivers.docker.plan import split_image
from nodestate.agents.host.facts import DockerSpec, HostSpec
from nodestate.agents.links import HttpLink
from nodestate.clock import SystemClock
from nodestate.errors import ConfigError, RpcError
from nodestate.model.node import HostVolume
from tests.agents.assigned import ALLOCATION_ID, given_devices
from tests.agents.engine import FakeEngine
from tests.agents.test_commands import Caller
from tests.agents.test_host import IDS, Host
from tests.cli.conftest import run_command
from tests.waiting import soon

pytestmark = pytest.mark.slow

NOW_NS = 100 * 10**9
PORT = {"Label": "http", "Value": 20_001, "To": 80, "HostIP": "127.0.0.1"}
RESOURCES = {
    "Tasks": {"web": {"Cpu": {"CpuShares": 50}, "Memory": {"MemoryMB": 16}}},
    "Shared": {"Ports": [PORT]},
}


def container(name="web", fields=(), **config):
    config = {"image": "box:1", **config}
    return {"Name": name, "Driver": "docker", "Config": config, **dict(fields)}


class DockerHost(Host):
    def __init__(self, path, engine):
        super().__init__(path)
        self.engine = engine

    @asynccontextmanager
    async def running(self, *consents, keeps_tasks=False, **spec):
        ours = DockerSpec(
            host=self.engine.host, infra_image="pause:1", consents=frozenset(consents)
        )
        with open_directory(self.path, IDS, keeps_tasks=keeps_tasks) as directory:
            self.node_id = directory.node_id
            self.agent = service.HostAgent(
                [HttpLink(self.client, "")],
                local.local_machine(
                    HostSpec(docker=ours, **spec), directory, SystemClock()
                ),
                clock=SystemClock(),
                ids=IDS,
            )
            told = asyncio.Event()
            self.run = asyncio.create_task(self.agent.run(told))
            try:
                yield self
            finally:
                told.set()
                await self.run

    def add(self, kind, *tasks, **group):
        policy = {"Attempts": 1, "Interval": 10**12, "Delay": 1000, "Mode": "fail"}
        group = {"Tasks": tasks, "RestartPolicy": policy, **group}
        self.cluster.add(
            self.node_id, ALLOCATION_ID, kind, group=group, AllocatedResources=RESOURCES
        )

    def events(self, task="web"):
        return [one for one in super().events(task) if one != "Task Setup"]

    def messages(self, task="web"):
        return [one.display_message for one in self.stored.task_states[task].events]

    def is_healthy(self):
        return self.agent._registered.node["Drivers"]["docker"]["Healthy"]


@pytest.fixture
async def engine(tmp_path_factory):
    engine = FakeEngine(tmp_path_factory.mktemp("e") / "s")
    await engine.start()
    yield engine
    await engine.stop()


@pytest.fixture
def idle(tmp_path, engine, monkeypatch):
    for name in ("WATCH_PAUSE_S", "REPORT_EVERY_S"):
        monkeypatch.setattr(agent, name, 0.001)
    for name in ("UPKEEP_EVERY_S", "CLEAN_EVERY_S"):
        monkeypatch.setattr(service, name, 0.05)
    monkeypatch.setattr(docker, "CHECK_EVERY_S", 0.02)
    monkeypatch.setattr(docker_run, "RETRY_S", 0.02)
    return DockerHost(tmp_path, engine)


@pytest.fixture
async def host(idle):
    async with idle.running():
        yield idle


async def test_a_container_completes_logs_each_line_once_and_is_removed(host, engine):
    host.add("batch", container(args=["${NOMAD_TASK_DIR}", 80, True], ports=["http"]))
    web = await soon(engine.running)
    web.say("one\n")
    await soon(lambda: host.files.joinpath(".web.copied.json").exists())
    web.say("two\n")  # with the time of the first line
    web.say("oh\n", 2)
    web.end(0)

    await host.becomes("complete")

    assert host.events() == ["Received", "Started", "Terminated"]
    assert host.text("alloc/logs/web.stdout.0") == "one\ntwo\n"
    assert host.text("alloc/logs/web.stderr.0") == "oh\n"
    assert web.body["Cmd"] == ["/local", "80", "true"]
    assert not [one for one in web.body["Env"] if one.startswith(("PATH=", "HOME="))]
    assert web.body["HostConfig"]["PortBindings"]["80/tcp"] == [
        {"HostIp": "127.0.0.1", "HostPort": "20001"}
    ]
    assert not engine.containers


@pytest.mark.parametrize(
    ("task", "visible"),
    [
        (container(), "0,1"),
        (container(privileged=True), "1,3"),
        (container(fields={"Env": {"CUDA_VISIBLE_DEVICES": "1"}}), "0,1"),
    ],
)
async def test_a_container_asks_docker_for_its_gpus(idle, engine, task, visible):
    async with idle.running("docker.privileged"):
        idle.cluster.add(
            idle.node_id,
            ALLOCATION_ID,
            group={"Tasks": [task]},
            AllocatedResources=given_devices("1", "3"),
        )
        body = (await soon(engine.running)).body

    assert body["HostConfig"]["DeviceRequests"] == [
        {"Driver": "nvidia", "DeviceIDs": ["1", "3"], "Capabilities": [["gpu"]]}
    ]
    assert {"NVIDIA_VISIBLE_DEVICES=1,3", f"CUDA_VISIBLE_DEVICES={visible}"} <= {
        *body["Env"]
    }


async def test_label_names_are_interpolated_and_env_names_keep_their_dashes(
    host, engine
):
    named = {"Env": {"log4j-level": "1", "a=b": "2", "NOMAD_META_a-b": "3"}}
    host.add(
        "service",
        container(
            fields=named, labels=[{"r.${NOMAD_TASK_NAME}": '${env["log4j-level"]}'}]
        ),
    )

    body = (await soon(engine.running)).body

    assert body["Labels"].get("r.web") == "1"
    given = {one for one in body["Env"] if "level" in one or "b=" in one}
    assert given == {"log4j-level=1", "a_b=2", "NOMAD_META_a_b=3"}


async def test_a_container_that_ran_out_of_memory_says_so_and_restarts(host, engine):
    host.add("service", container())
    (await soon(engine.running)).end(137, is_oom_killed=True)

    await soon(lambda: host.stored.task_states and host.events().count("Started") == 2)

    assert 'Exit Code: 137, Exit Message: "OOM Killed"' in host.messages()


async def test_an_oom_kill_fails_a_container_that_exits_with_0(host, engine):
    host.add("batch", container(), RestartPolicy={"Attempts": 0, "Mode": "fail"})
    (await soon(engine.running)).end(0, is_oom_killed=True)

    await soon(lambda: host.stored.client_status in ("complete", "failed"))

    assert host.stored.client_status == "failed"


async def test_port_map_and_a_named_volume_reach_the_container(
    idle, engine, monkeypatch
):
    network = {"IP": "127.0.0.1", "DynamicPorts": [{"Label": "db", "Value": 20_002}]}
    monkeypatch.setitem(RESOURCES["Tasks"]["web"], "Networks", [network])
    mount = {"type": "volume", "source": "kept", "target": "/v", "readonly": True}
    async with idle.running("docker.volumes"):
        idle.add("service", container(port_map=[{"db": 5432}], mount=[mount]))
        body = (await soon(engine.running)).body

    assert "NOMAD_PORT_db=5432" in body["Env"]
    assert body["HostConfig"]["PortBindings"]["5432/tcp"] == [
        {"HostIp": "127.0.0.1", "HostPort": "20002"}
    ]
    made = body["HostConfig"]["Mounts"][-1]
    assert (made["Type"], made["Source"], made["ReadOnly"]) == ("volume", "kept", True)


@pytest.mark.parametrize(
    ("config", "is_pulled"),
    [({}, False), ({"force_pull": True}, True), ({"image": "box"}, True)],
)
async def test_an_image_that_is_there_is_pulled_if_forced_or_latest(
    host, engine, config, is_pulled
):
    engine.images["box"].add("box:latest")
    host.add("service", container(**config))

    await soon(engine.running)

    assert bool(engine.pulls) == is_pulled


async def test_a_failed_pull_follows_the_restart_policy_and_hides_the_password(
    host, engine
):
    engine.pull_error = {"error": "no access for me:sesame"}
    with capture_logs() as logged:
        login = [{"username": "me", "password": "sesame"}]
        host.add("batch", container(image="127.0.0.1:1/a/b:2", auth=login))
        await host.becomes("failed")

    assert [(*one[:2], one[2]["password"]) for one in engine.pulls] == 2 * [
        ("127.0.0.1:1/a/b", "2", "sesame")
    ]
    assert host.events()[-3:] == ["Driver", "Driver Failure", "Not Restarting"]
    assert "no access for me" in host.messages()[-2]
    assert "sesame" not in f"{host.stored.task_states}{logged}"


async def test_a_stop_does_not_wait_for_a_pull(host, engine):
    engine.may_pull.clear()
    host.add("service", container(image="slow:1"))
    await soon(lambda: engine.pulls)

    host.stop()

    await host.becomes("complete")
    assert host.events() == ["Received", "Driver", "Killed"]


@pytest.mark.parametrize(
    ("config", "reason"),
    [
        ({"privileged": True}, "docker.privileged"),
        ({"privileged": "${YES}"}, "docker.privileged"),
        ({"cap_add": ["CAP_SYS_ADMIN"]}, "docker.cap.sys_admin"),
        ({"volumes": ["../../..:/x"]}, "docker.volumes"),
        ({"volumes": ["local/${UP}:/x"]}, "docker.volumes"),
        ({"mount": [{"target": "/x", "source": "named"}]}, "docker.volumes"),
        ({"tty": True}, "docker.option.tty"),
        ({"devices": [{"host_path": "/dev/null"}]}, "docker.device./dev/null"),
        ({"devices": [{"host_path": "/a", "cgroup_permissions": "x"}]}, "permissions"),
        ({"logging": [{"type": "syslog"}]}, "docker.log_driver.syslog"),
        ({"image": "../containers"}, "image is not of the form"),
        ({"ports": ["other"]}, 'Port "other" not found'),
        ({"ulimit": {"nofile": "many"}}, "neither LIMIT nor SOFT:HARD"),
        ({"volumes": ["local"]}, "is not SOURCE:TARGET"),
        ({"pids_limit": "few"}, "$.pids_limit"),
    ],
)
async def test_an_invalid_or_disallowed_config_creates_no_container(
    host, engine, config, reason
):
    host.add(
        "batch", container(fields={"Env": {"UP": "../..", "YES": "true"}}, **config)
    )

    await host.becomes("failed")

    assert reason in host.messages()[-1]
    assert not engine.calls


async def test_privileged_mode_binds_and_host_volumes_reach_the_container_if_allowed(
    idle, engine, tmp_path
):
    volume = HostVolume(name="given", path=str(tmp_path / "given"), read_only=True)
    mounts = {"VolumeMounts": [{"Volume": "v", "Destination": "/data"}]}
    task = container(fields=mounts, privileged=True, volumes=[f"{tmp_path}:/x:ro"])
    async with idle.running(
        "docker.privileged", "docker.volumes", host_volumes=(volume,)
    ):
        idle.add("service", task, Volumes={"v": {"Type": "host", "Source": "given"}})
        made = (await soon(engine.running)).body["HostConfig"]

    assert made["Privileged"]
    assert made["Binds"] == [f"{tmp_path}:/x:ro"]
    mount = made["Mounts"][-1]
    assert (mount["Source"], mount["ReadOnly"]) == (volume.path, True)
    assert not engine.containers
    attributes = idle.agent._agent.identity.node["Attributes"]
    for name in ("privileged", "volumes"):
        assert attributes[f"driver.docker.{name}.enabled"] == "true"


@pytest.mark.parametrize("by", ["nobody", "group", "task"])
async def test_the_group_or_the_task_can_make_a_host_volume_read_only(
    idle, engine, tmp_path, by
):
    mount = {"Volume": "v", "Destination": "/data", "ReadOnly": by == "task"}
    asked = {"Type": "host", "Source": "given", "ReadOnly": by == "group"}
    async with idle.running(
        host_volumes=(HostVolume(name="given", path=str(tmp_path / "given")),)
    ):
        idle.add(
            "service", container(fields={"VolumeMounts": [mount]}), Volumes={"v": asked}
        )
        made = (await soon(engine.running)).body["HostConfig"]

    assert made["Mounts"][-1]["ReadOnly"] == (by != "nobody")


@pytest.mark.parametrize(("label", "is_read_only"), [("z", False), ("Z", True)])
async def test_an_selinux_label_reaches_dockers_bind(
    idle, engine, tmp_path, label, is_read_only
):
    mount = {"Volume": "v", "Destination": "/data", "ReadOnly": is_read_only}
    mounts = [mount | {"SELinuxLabel": label}, mount | {"SELinuxLabel": "z,rshared"}]
    async with idle.running(host_volumes=(HostVolume(name="v", path=str(tmp_path)),)):
        volumes = {"v": {"Type": "host", "Source": "v"}}
        idle.add("service", container(fields={"VolumeMounts": mounts}), Volumes=volumes)
        made = (await soon(engine.running)).body["HostConfig"]

    access = "ro" if is_read_only else "rw"
    assert made["Binds"] == [f"{tmp_path}:/data:{access},rprivate,{label}"]
    assert [one["Source"] for one in made["Mounts"][3:]] == [str(tmp_path)]


async def test_a_container_gets_its_resource_limits_stop_signal_and_stop_timeout(
    idle, engine, monkeypatch
):
    monkeypatch.setitem(RESOURCES["Tasks"]["web"]["Memory"], "MemoryMaxMB", 32)
    fields = {"KillSignal": "SIGQUIT", "KillTimeout": 7 * 10**9}
    async with idle.running(cpu_mhz=100):
        idle.add("service", container(fields=fields, cpu_hard_limit=True))
        body = (await soon(engine.running)).body

    made = body["HostConfig"]
    assert (body["StopSignal"], body["StopTimeout"]) == ("SIGQUIT", 7)
    assert (made["MemoryReservation"], made["Memory"]) == (16 << 20, 32 << 20)
    assert made["CpuQuota"] / made["CpuPeriod"] == psutil.cpu_count() / 2
    assert made["CapDrop"] == ["NET_RAW"]


async def test_a_container_that_ignores_its_kill_signal_is_killed(host, engine):
    host.add("service", container(fields={"KillSignal": "SIGHUP", "KillTimeout": 1000}))
    await host.becomes("running")
    web = engine.running()

    host.stop()

    await host.becomes("complete")
    assert web.code == 137


async def test_a_group_without_a_network_gets_none_and_publishes_no_port(host, engine):
    host.add("service", container(ports=["http"]), Networks=[{"Mode": "none"}])

    web, holder = await soon(engine.running), engine.running("nomad_init")

    made = holder.body["HostConfig"]
    assert (made["NetworkMode"], made["PortBindings"]) == ("none", {})
    assert web.body["HostConfig"]["NetworkMode"] == f"container:{holder.name}"


async def test_a_container_removed_from_outside_fails_its_allocation(host, engine):
    host.add("batch", container(), RestartPolicy={"Attempts": 0, "Mode": "fail"})
    await host.becomes("running")

    engine.containers.pop(engine.running().id).end(0)

    await soon(lambda: host.stored.client_status in ("complete", "failed"))
    assert host.stored.client_status == "failed"


async def test_a_logging_block_without_max_size_keeps_the_default_size(host, engine):
    host.add("service", container(logging=[{"config": [{"max-file": 5}]}]))

    assert (await soon(engine.running)).body["HostConfig"]["LogConfig"] == {
        "Type": "json-file",
        "Config": {"max-file": "5", "max-size": "20m"},
    }


@pytest.mark.parametrize("source", ["local/link", "local/link/below"])
async def test_a_link_that_an_earlier_run_has_made_is_not_mounted(
    host, engine, tmp_path, source
):
    host.add("service", container(volumes=[f"{source}:/x"]))
    first = await soon(engine.running)
    (host.files / "web/local/link").symlink_to(tmp_path)

    first.end(1)

    await host.becomes("failed")
    assert '"web/local/link" is a symbolic link' in host.messages()[-1]
    assert engine.calls.count(("start", "web")) == 1


SIDECAR = {"Lifecycle": {"Hook": "prestart", "Sidecar": True}}


@pytest.mark.parametrize(
    ("of_side", "of_web", "is_paused"),
    [
        ([], ["../alloc/data:/x"], True),
        (["../web:/x"], [], True),
        (["../web:/x:ro"], [], False),
        ([], [], False),
    ],
)
async def test_a_sibling_that_could_swap_a_bound_path_is_paused_for_the_start(
    host, engine, of_side, of_web, is_paused
):
    side = container("side", SIDECAR, volumes=of_side)
    host.add("service", side, container(volumes=of_web))

    await soon(lambda: engine.running() and engine.running("side"))

    around = [("pause", "side"), ("start", "web"), ("unpause", "side")]
    assert engine.calls[1:] == (around if is_paused else [("start", "web")])


async def test_the_next_agent_resumes_a_container_that_was_left_paused(
    tmp_path, engine
):
    host = DockerHost(tmp_path, engine)
    async with host.running(keeps_tasks=True):
        host.add("service", container())
        left = await soon(engine.running)
        await host.becomes("running")
    left.state = "paused"

    async with host.running(keeps_tasks=True):
        await soon(lambda: left.state == "running")

    assert engine.calls.count(("start", "web")) == 1


async def test_a_start_pauses_a_sibling_container_even_if_its_bound_folder_was_renamed(
    host, engine
):
    side = container("side", SIDECAR, volumes=["../web/local/old:/x"])
    host.add("service", side, container(volumes=["local/new/below:/x"]))
    first = await soon(lambda: engine.running("side") and engine.running())
    (host.files / "web/local/old/below").mkdir(parents=True)
    (host.files / "web/local/old").rename(host.files / "web/local/new")

    first.end(1)

    await soon(lambda: engine.running("side") and engine.running())
    assert engine.calls[-3:] == [
        ("pause", "side"),
        ("start", "web"),
        ("unpause", "side"),
    ]


async def test_a_sibling_that_ends_as_it_is_paused_fails_no_start(host, engine):
    async def end(one):
        one.end(0)

    engine.before["pause"] = end
    side = container("side", SIDECAR)
    host.add("service", side, container(volumes=["../alloc/data:/x"]))

    await soon(lambda: "Started" in (host.events() if host.stored.task_states else ()))

    assert "Driver Failure" not in host.events()


async def test_a_signal_to_a_sibling_paused_for_a_start_waits_until_the_start_is_done(
    host, engine
):
    async def signal_the_sibling(one):
        if one.name.startswith("web"):
            host.agent._agent.machines[ALLOCATION_ID].signal("side", "SIGHUP")
            await asyncio.sleep(0.05)  # room for a signal that does not wait

    engine.before["start"] = signal_the_sibling
    side = container("side", SIDECAR)
    host.add("service", side, container(volumes=["../alloc/data:/x"]))

    await soon(lambda: ("kill", "side") in engine.calls)

    assert engine.calls[2:] == [("start", "web"), ("unpause", "side"), ("kill", "side")]


def execute(host, caller, *words, task="web"):
    asked = SimpleNamespace(alloc_id=ALLOCATION_ID, task=task, cmd=words, tty=False)
    return asyncio.create_task(host.agent._calls._execute(caller, asked))


async def test_a_command_runs_in_its_container_and_not_on_the_node(
    host, engine, tmp_path
):
    host.add("service", container())
    await host.becomes("running")
    caller, words = Caller(tmp_path), ["touch", str(tmp_path / "ran"), "3"]
    caller.inputs.put_nowait({"Stdin": {"Data": b"x" * 300_000, "Close": True}})

    await execute(host, caller, *words)

    assert (caller.text(), caller.text("stderr"), caller.code) == ("", "x" * 300_000, 3)
    assert [(one.container, one.words) for one in engine.commands] == [
        (engine.running(), words)
    ]
    assert not (tmp_path / "ran").exists()


async def test_an_exec_command_is_killed_when_its_task_stops(host, engine, tmp_path):
    host.add("service", container())
    await host.becomes("running")
    caller = Caller(tmp_path)
    caller.inputs.put_nowait({"Stdin": {"Data": b"x"}})
    running = execute(host, caller, "0")
    await soon(lambda: caller.outputs)

    host.stop()

    await running
    assert caller.code == 137


async def test_a_command_without_docker_is_an_error(host, engine, tmp_path):
    host.add("service", container())
    await host.becomes("running")
    await engine.stop()

    with pytest.raises(RpcError, match="Docker does not answer"):
        await execute(host, Caller(tmp_path), "0")

    await engine.start()


async def test_a_command_waits_while_its_container_is_paused(host, engine, tmp_path):
    caller, running = Caller(tmp_path), []
    caller.inputs.put_nowait({"Stdin": {"Close": True}})

    async def execute_in_the_sibling(one):
        if one.name.startswith("web"):
            running.append(execute(host, caller, "0", task="side"))
            await asyncio.sleep(0.05)  # room for a command that does not wait

    engine.before["start"] = execute_in_the_sibling
    side = container("side", SIDECAR)
    host.add("service", side, container(volumes=["../alloc/data:/x"]))

    await (await soon(lambda: running))[0]

    assert caller.code == 0


async def test_tasks_on_a_bridge_join_one_container_that_holds_the_ports(host, engine):
    host.add(
        "service",
        container(ports=["http"]),
        container("side", extra_hosts=["db:127.0.0.2"]),
        Networks=[{"Mode": "bridge", "Hostname": "pair"}],
    )
    tasks = [await soon(lambda n=n: engine.running(n)) for n in ("web", "side")]
    holder = engine.running("nomad_init")

    assert len(engine.containers) == 3
    assert (holder.body["Image"], holder.body["Hostname"]) == ("pause:1", "pair")
    assert "80/tcp" in holder.body["HostConfig"]["PortBindings"]
    assert holder.body["HostConfig"]["ExtraHosts"] == ["db:127.0.0.2"]
    for one in tasks:
        assert one.body["HostConfig"]["NetworkMode"] == f"container:{holder.name}"
    host.stop()
    await host.becomes("complete")
    assert not engine.containers


async def test_the_next_start_removes_our_containers_and_no_others(idle, engine):
    async with idle.running():
        ours = {docker.NODE_LABEL: idle.node_id, docker.NAME_LABEL: "left"}
    ours[docker.ALLOCATION_LABEL] = "gone"
    engine.add("left", {"Labels": ours}).state = "running"
    engine.add("from-a-committed-image", {"Labels": ours})
    engine.add("other", {"Labels": dict.fromkeys(ours, "other")})
    engine.add(f"web-{ALLOCATION_ID}", {"Labels": {}})

    async with idle.running():
        idle.add("batch", container())
        await idle.becomes("failed")

    assert "name in use" in idle.messages()[-2]
    assert engine.calls == [("stop", "left"), ("remove", "left")]


@pytest.mark.parametrize("ends_meanwhile", [False, True])
async def test_a_kept_container_is_taken_up_with_its_output_and_exit_code(
    idle, engine, ends_meanwhile
):
    async with idle.running(keeps_tasks=True):
        idle.add("batch", container(), Networks=[{"Mode": "bridge"}])
        await idle.becomes("running")
        web = engine.running()
        web.say("before\n")
        await soon(idle.files.joinpath(".web.copied.json").exists)
    web.say("meanwhile\n")
    assert engine.running("nomad_init")
    if ends_meanwhile:
        web.end(0)
    else:
        web.state = "paused"  # as when the agent dies during a sibling's start

    async with idle.running(keeps_tasks=True):
        await soon(lambda: web.state != "paused")
        web.end(0)
        await idle.becomes("complete")

    assert idle.events() == ["Received", "Started", "Terminated"]
    assert idle.text("alloc/logs/web.stdout.0") == "before\nmeanwhile\n"
    assert not engine.containers


async def test_stop_tasks_stops_kept_containers_once_the_agent_is_gone(
    idle, engine, monkeypatch
):
    def stop_tasks():
        words = ["node", "stop-tasks", "-data-dir", str(idle.path)]
        return run_command(
            words, environment={"DOCKER_HOST": engine.host}, clock=SystemClock()
        )

    monkeypatch.setattr(
        "nodestate.cli.install.stop_tasks.configure_logging", lambda *_: None
    )
    async with idle.running(keeps_tasks=True):
        idle.add("service", container(), Networks=[{"Mode": "bridge"}])
        await idle.becomes("running")
        assert "stop that agent first" in (await asyncio.to_thread(stop_tasks)).err

    assert (await asyncio.to_thread(stop_tasks)).code == 0
    assert not engine.containers


async def test_a_kept_container_that_a_shutdown_ended_runs_again(
    idle, engine, monkeypatch
):
    async with idle.running(keeps_tasks=True):
        idle.add("batch", container())
        await idle.becomes("running")
    web = engine.running()
    web.say("told to stop\n")
    web.end(0)
    for module in (docker, local):
        monkeypatch.setattr(module, "boot_id", lambda: "another")

    async with idle.running(keeps_tasks=True):
        await soon(lambda: idle.events()[2:] not in ([], ["Interrupted"]))

    assert idle.events() == ["Received", "Started", "Interrupted", "Started"]
    assert idle.text("alloc/logs/web.stdout.0") == "told to stop\n"
    assert [one.state for one in engine.containers.values()] == ["running"]


async def test_a_kept_container_that_nobody_claims_is_removed(idle, engine):
    async with idle.running(keeps_tasks=True):
        idle.add("service", container())
        await idle.becomes("running")
    del idle.cluster.allocations[idle.node_id][ALLOCATION_ID]
    (idle.path / "records" / ALLOCATION_ID).unlink()

    async with idle.running(keeps_tasks=True):
        await soon(lambda: not engine.containers)


async def test_a_container_outlives_a_short_absence_of_the_daemon(host, engine):
    host.add("service", container())
    web = await soon(engine.running)
    await host.becomes("running")

    await engine.stop()
    await soon(lambda: not host.is_healthy())
    web.say("meanwhile\n")
    await engine.start()

    await soon(host.is_healthy)
    await soon(host.files.joinpath(".web.copied.json").exists)
    assert host.text("alloc/logs/web.stdout.0") == "meanwhile\n"
    assert host.events() == ["Received", "Started"]


@pytest.mark.parametrize("has_live_restore", [False, True])
async def test_a_container_exiting_0_during_a_docker_restart_is_rerun_unless_live_restore_is_on(
    host, engine, has_live_restore
):
    engine.has_live_restore = has_live_restore
    host.add("batch", container())
    await host.becomes("running")
    first = engine.running()

    await engine.stop()
    first.end(0)
    await engine.start()

    if not has_live_restore:
        await soon(lambda: engine.running() or host.stored.client_status == "complete")
        assert engine.running()
        engine.running().end(0)
    await host.becomes("complete")
    assert host.events().count("Started") == (1 if has_live_restore else 2)


def log_in(path, bytes_max=4):
    (path / "alloc/logs").mkdir(parents=True, exist_ok=True)
    launch = {"directory": str(path / "web"), "logs": str(path / "alloc/logs/web")}
    return ContainerLog(launch | {"log_files_max": 2, "log_bytes_max": bytes_max}, "id")


def test_logs_rotate_and_the_next_agent_does_not_copy_a_line_twice(tmp_path):
    frames = [(1, b"1 abc"), (1, b"1 def"), (1, b"2 ghi")]
    log_in(tmp_path).write(frames[:2], NOW_NS)

    log_in(tmp_path).write(frames, NOW_NS)

    files = sorted(tmp_path.glob("alloc/logs/web.stdout.*"))
    assert {one.suffix: one.read_text() for one in files} == {".1": "efgh", ".2": "i"}


def test_a_log_file_ends_with_a_whole_line(tmp_path):
    log = log_in(tmp_path, 320)
    for number in range(100, 160):  # Docker sends a long line in pieces
        log.write([(1, b"%da one" % number)], NOW_NS)
        log.write([(1, b"%db two\n" % number)], NOW_NS)

    files = sorted(tmp_path.glob("alloc/logs/web.stdout.*"))
    assert [one.read_text() for one in files] == [45 * "onetwo\n", 15 * "onetwo\n"]


def test_a_disk_that_fills_up_rotates_no_log(tmp_path, monkeypatch):
    log, write = log_in(tmp_path), os.write
    log.write([(1, b"1 abcde")], NOW_NS)

    def write_the_last_byte(file, content):
        if os.fstat(file).st_size != 1:
            raise OSError(errno.ENOSPC, "full")
        return write(file, content[:1])

    with monkeypatch.context() as full:
        full.setattr(os, "write", write_the_last_byte)
        log.write([(1, b"2 fg")], NOW_NS)

    files = sorted(tmp_path.glob("alloc/logs/web.stdout.*"))
    assert [one.read_text() for one in files] == ["abcd", "ef"]


def test_log_reading_resumes_shortly_before_the_last_copied_line(tmp_path):
    log = log_in(tmp_path)
    assert log.rewind() == 0

    log.write([(1, b"1970-01-01T00:01:00.000000001Z a")], NOW_NS)

    assert log.rewind() == 58


@pytest.mark.parametrize(("now_s", "text"), [(70, "ab"), (55, "aba")])
def test_an_older_log_line_is_skipped_unless_the_clock_was_set_back(
    tmp_path, now_s, text
):
    log = log_in(tmp_path)
    frames = [(1, b"1970-01-01T00:00:50Z a"), (1, b"1970-01-01T00:01:00Z b")]
    log.write(frames, NOW_NS)

    log.write(frames[:1], now_s * 10**9)

    assert (tmp_path / "alloc/logs/web.stdout.0").read_text() == text


@pytest.mark.parametrize("swapped", ["file", "hard", "fifo", "directory"])
def test_logs_are_not_written_through_a_link_that_a_container_makes(tmp_path, swapped):
    log, logs, outside = log_in(tmp_path), tmp_path / "alloc/logs", tmp_path / "outside"
    outside.mkdir()
    (logs / "web.stdout.0").unlink()
    if swapped == "file":
        (logs / "web.stdout.0").symlink_to(outside / "file")
    elif swapped == "hard":
        (tmp_path / "other").write_text("o")
        (logs / "web.stdout.0").hardlink_to(tmp_path / "other")
    elif swapped == "fifo":
        os.mkfifo(logs / "web.stdout.0")
    else:
        logs.rename(logs.with_name("old"))
        logs.symlink_to(outside)

    log.write([(1, b"1 abc")], NOW_NS)

    assert not list(outside.iterdir())
    assert swapped == "directory" or (logs / "web.stdout.0").read_text() == "abc"


@pytest.mark.parametrize(
    ("image", "parts"),
    [
        ("redis", ("redis", "latest")),
        ("redis:7", ("redis", "7")),
        ("https://here:5000/a/b", ("here:5000/a/b", "latest")),
        ("a/b:1@sha256:ab", ("a/b", "sha256:ab")),
    ],
)
def test_an_image_is_split_into_name_and_tag(image, parts):
    assert split_image(image) == parts


@pytest.mark.parametrize(
    "environment",
    [
        {"DOCKER_HOST": "ssh://there"},
        {"DOCKER_HOST": "tcp://127.0.0.1:1", "DOCKER_TLS_VERIFY": "1"},
    ],
)
def test_a_daemon_that_needs_ssh_or_tls_is_refused(environment):
    with pytest.raises(ConfigError, match="DOCKER_HOST"):
        host_of(environment)
