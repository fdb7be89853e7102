"""Tests what the agent reports to the registry about services and their checks, in virtual time."""

import asyncio
import math
from types import SimpleNamespace

import pytest
from msgspec import UNSET

from nodestate.agents.agent import REPORT_EVERY_S
from nodestate.agents.host.facts import HostSpec
from nodestate.agents.host.health import checks
from nodestate.agents.host.health.checks import checks_of
from nodestate.agents.host.health.probes import Finding
from nodestate.agents.links import HttpLink
from nodestate.agents.services import (
    AUTO_MODE,
    GROUP,
    INNER_ADDRESS,
    INNER_PORT,
    offered_by,
)
from nodestate.errors import ResponseError
from nodestate.model.allocation import DesiredTransition
from nodestate.wire.services import FoundInstance
from tests.agents.assigned import SECOND, assigned
from tests.agents.cluster import FakeClient
from tests.agents.hosts import NODE
from tests.agents.test_checks import AFTER_TWO, PORTS, UPDATE, Site, allocation, service
from tests.agents.virtual import task, virtual

PROVIDERS = pytest.mark.parametrize("provider", ["nomad", "consul"])


def consul(**check):
    return service(provider="consul", **check)


class Registry(Site):
    """Every probe finds the HTTP code `status`; `writes` has each second and status."""

    def __init__(self):
        super().__init__()
        self.status, self.writes = 200, []
        self.write_s = 0

    async def probe(self, _):
        return Finding("success" if self.status < 400 else "failure", "", self.status)

    @property
    def told(self):
        return [status for _, status in self.writes]


@pytest.fixture
def site(monkeypatch):
    made, update = Registry(), FakeClient.update_services

    async def noted(client, node_id, secret_id, instances, **others):
        await asyncio.sleep(made.write_s)
        await update(client, node_id, secret_id, instances, **others)
        second = made.node.machine.loop.time()
        made.writes += [(int(second), one.check_status) for one in instances]

    monkeypatch.setattr(checks, "run_probe", made.probe)
    monkeypatch.setattr(FakeClient, "update_services", noted)
    return made


@pytest.mark.parametrize("is_canary", [False, True])
@virtual
async def test_a_service_without_a_provider_is_registered(node, site, is_canary):
    sent = {"Name": "db", "Tags": ["${NOMAD_JOB_ID}"], "Meta": {"a": "${NOMAD_JOB_ID}"}}
    sent |= {"CanaryTags": ["new"], "CanaryMeta": {"a": "new"}}
    site.start(node, allocation(sent, DeploymentStatus={"Canary": is_canary}))
    await node.at(1)

    (one,) = node.cluster.instances.values()
    text = "new" if is_canary else node.stored.job_id
    assert (one.provider, one.check_status) == ("consul", "passing")
    assert (one.tags, one.meta) == ((text,), {"a": text})


@PROVIDERS
@virtual
async def test_a_check_status_is_sent_at_once_and_only_when_it_changes(
    node, site, provider
):
    site.start(node, allocation(service(provider=provider)))

    for second, code in (20, 200), (30, 500), (40, 200):
        await site.until(second, code)

    assert site.writes == [
        (0, "pending"),
        (1, "passing"),
        (21, "critical"),
        (31, "passing"),
    ]


@pytest.mark.slow
@virtual
async def test_a_flapping_check_recovers_at_a_bounded_rate(node, site):
    site.start(node, allocation(consul()))

    for begin in (0, 200):
        for second in range(begin, begin + 100, 4):
            await site.until(second + 2, 200)
            await site.until(second + 4, 500)
            assert site.told[-1] == "critical"
        assert 10 <= site.told.count("passing") <= 13
        await site.until(begin + 200, 200)
        assert site.told[-1] == "passing"
        site.writes.clear()


@virtual
async def test_a_first_passing_check_and_a_completion_are_sent_without_batching(
    node, site
):
    site.start(node, allocation(consul()))
    await node.at(1.1)
    assert site.told == ["pending", "passing"]

    node.stop()
    for step in range(1000):
        await node.at(1.2 + step / 100)
        if node.work.is_over:
            break
    await asyncio.sleep(0.02)
    assert node.status() == "complete"


@virtual
async def test_a_refused_completion_report_is_retried_at_a_bounded_rate(
    node, site, monkeypatch
):
    tries = []

    async def refuse(*_):
        tries.append(node.machine.loop.time())
        raise ResponseError(403, "Permission denied")

    site.start(node, allocation(consul()))
    await node.at(2)
    monkeypatch.setattr(HttpLink, "report", refuse)
    node.stop()
    await node.at(20)
    assert node.work.has_urgent_news
    assert len(tries) < 15
    tries.clear()

    for step in range(100):
        node.work._on_change()  # as other allocations on a busy node do
        await node.at(20 + (step + 1) / 100)

    assert 0 < len(tries) <= 1 + 1 / REPORT_EVERY_S


@virtual
async def test_health_is_reported_only_after_the_registry_has_it(node, site):
    site.write_s = 0.2
    site.start(node, allocation(consul(), update=UPDATE | {"MinHealthyTime": 0}))

    await node.at(1.1)
    assert (node.work.record.health.healthy, site.verdict) == (True, None)
    await node.at(2)
    assert node.stored.deployment_status.healthy


@PROVIDERS
@virtual
async def test_a_restarting_tasks_service_is_critical_from_before_the_signal_to_a_pass(
    node, site, provider
):
    site.start(node, allocation(service(provider=provider), other="stop_s=4"))
    await node.at(10)
    at_signal = []
    node.machine.on_happening = lambda _: at_signal.append(site.told[-1])

    await node.work.restart("other")
    await node.at(20)

    assert set(at_signal) == {"critical"}
    assert site.writes[2:] == [(10, "critical"), (15, "passing")]


@pytest.mark.parametrize(
    "other",
    [task("start_s=60", "other"), task("run_s=6", "other", "poststart", sidecar=True)],
)
@virtual
async def test_a_group_service_passes_while_a_task_starts_late_or_a_sidecar_restarts(
    node, site, other
):
    group = {"Services": [consul()], "Tasks": [task(), other]}
    group["RestartPolicy"] = {"Attempts": 9, "Interval": 600 * SECOND, "Delay": SECOND}
    site.start(node, assigned(group=group, AllocatedResources=PORTS))
    await node.at(20)
    assert site.told == ["pending", "passing"]


@pytest.mark.parametrize("hook", ["prestart", "poststop"])
@virtual
async def test_a_failing_check_of_a_one_shot_task_does_not_delay_health(
    node, site, hook
):
    once = task("run_s=0", "once", hook, Services=[consul()])
    site.start(
        node, assigned(group={"Tasks": [task(), once]}, AllocatedResources=PORTS)
    )
    await site.until(20, 500)
    assert site.verdict == (True, 10)


@virtual
async def test_an_agent_restart_or_in_place_update_does_not_reapply_initial_status(
    node, site
):
    site.start(node, allocation(of_task=[consul(InitialStatus="critical")]))
    await node.at(5)
    assert site.told == ["critical", "passing"]

    node.start()
    await node.at(10)
    site.start(node, allocation(of_task=[consul(InitialStatus="critical", Path="/b")]))
    await node.at(15)

    assert set(site.told[2:]) == {"pending", "passing"}


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize(
    ("sent", "code", "status", "is_healthy"),
    [
        (consul(), 204, "passing", True),
        (consul(), 304, "critical", False),
        (service(), 304, "passing", True),
        (consul(), 429, "warning", False),
        (consul(OnUpdate="ignore_warnings"), 429, "warning", True),
        (consul(OnUpdate="ignore"), 500, "critical", True),
        (consul(Type="grpc"), 500, "passing", True),
        (consul(PortLabel="nosuch"), 500, "passing", True),
        (
            consul(Type="script", Command="code=2", TaskName="nosuch"),
            0,
            "passing",
            True,
        ),
        (consul(Type="script", Command="code=0", TaskName="web"), 0, "passing", True),
        (consul(Type="script", Command="code=1", TaskName="web"), 0, "warning", False),
        (consul(Type="script", Command="code=2", TaskName="web"), 0, "critical", False),
        (
            consul(Type="script", Command="run_s=9", TaskName="web"),
            0,
            "critical",
            False,
        ),
    ],
)
@virtual
async def test_an_http_status_determines_check_status_and_allocation_health(
    node, site, sent, code, status, is_healthy
):
    site.start(node, allocation(sent))
    await site.until(61, code)
    assert (site.told[-1], site.verdict[0]) == (status, is_healthy)


@virtual
async def test_a_status_changes_after_enough_results_in_a_row(node, site):
    site.start(
        node, allocation(consul(SuccessBeforePassing=2, FailuresBeforeCritical=3))
    )

    for second, code in (10, 200), (14, 500), (16, 200), (30, 500), (40, 200):
        await site.until(second, code)

    assert site.writes[1:] == [(3, "passing"), (21, "critical"), (33, "passing")]


@virtual
async def test_failures_below_the_threshold_restart_nothing(node, site):
    sent = consul(FailuresBeforeCritical=9, CheckRestart=AFTER_TWO)
    site.start(node, allocation(sent))
    await site.until(10, 200)
    await site.until(24, 500)
    assert not site.events("Restart Signaled")


@pytest.mark.parametrize("codes", ["120", "021"])
@virtual
async def test_an_instance_has_the_worst_status_of_its_checks(node, site, codes):
    each = [
        consul(Name=x, Type="script", Command=f"code={x}", TaskName="web")
        for x in codes
    ]
    site.start(node, allocation(consul() | {"Checks": [x["Checks"][0] for x in each]}))
    await node.at(5)
    assert site.told == ["pending", "critical"]


@pytest.fixture
def port(site, monkeypatch):
    """A port that refuses probes until `opens_s`; `asked_s` has their times."""
    made = SimpleNamespace(opens_s=math.inf, asked_s=[])

    async def probe(_):
        now_s = site.node.machine.loop.time()
        made.asked_s.append(now_s)
        return Finding("success" if now_s >= made.opens_s else "failure", "")

    monkeypatch.setattr(checks, "run_probe", probe)
    return made


@pytest.mark.sweep
@pytest.mark.parametrize("opens_s", [2.1, 13, 43])
@virtual
async def test_a_starting_task_is_probed_more_often_until_its_check_passes(
    node, site, port, opens_s
):
    start_s = 20
    await node.at(start_s)
    port.opens_s = start_s + opens_s
    site.start(node, allocation(consul(Interval=10 * SECOND)))

    await node.at(start_s + 1.1 * opens_s + 0.5)
    assert site.told[-1] == "passing"
    assert len(port.asked_s) < 35

    port.opens_s = math.inf
    port.asked_s.clear()
    await node.at(start_s + opens_s + 29)
    assert len(port.asked_s) == 2


@virtual
async def test_a_check_that_starts_as_passing_is_not_probed_more_often_at_the_start(
    node, site, port
):
    tolerant = {"InitialStatus": "passing", "FailuresBeforeCritical": 3}
    site.start(node, allocation(consul(Interval=10 * SECOND, **tolerant)))

    await node.at(20)

    assert (site.told[-1], len(port.asked_s)) == ("passing", 2)


@virtual
async def test_a_check_with_a_long_interval_is_retried_before_the_healthy_deadline(
    node, site
):
    site.start(node, allocation(consul(Interval=3600 * SECOND)))
    await site.until(5, 500)
    await site.until(30, 200)
    assert site.verdict == (True, 22)


@pytest.mark.parametrize("ignores", [False, True])
@virtual
async def test_warnings_restart_a_task_unless_ignored(node, site, ignores):
    site.start(
        node, allocation(consul(CheckRestart=AFTER_TWO | {"IgnoreWarnings": ignores}))
    )
    await site.until(10, 429)
    assert bool(site.events("Restart Signaled")) != ignores


@virtual
async def test_without_a_record_check_restart_acts_only_after_the_check_has_passed(
    node, site
):
    site.start(node, allocation(consul(CheckRestart=AFTER_TWO)))
    await site.until(0.5, 500)
    node.machine.store.remove(f"records/{node.stored.id}")  # 0.3.0 has written none
    node.start()
    await site.until(20, 500)
    await site.until(24, 200)
    assert not site.events("Restart Signaled")

    node.start()
    await site.until(30, 500)

    assert site.events("Restart Signaled")


@virtual
async def test_a_check_failure_reaches_the_local_catalog_without_servers(node, site):
    noted = []
    node.agent.catalog.note_own = lambda _, own, __: noted.append([*own.values()])
    site.start(node, allocation(consul()))
    await node.at(2)
    node.cut_off()
    await site.until(3, 500)
    assert noted[-2:] == [["passing"], ["critical"]]


@virtual
async def test_a_check_failure_is_reported_while_an_unrelated_task_stops(node, site):
    site.start(node, allocation(consul(), other="start_s=4 stop_s=60"))
    await node.at(10)
    site.status = 500
    await node.work.restart("other")
    assert site.writes[2:] == [(11, "critical")]


@pytest.mark.sweep
@pytest.mark.parametrize("is_restart", [False, True])
@pytest.mark.parametrize(
    ("flag", "of_task", "group", "delay_s"),
    [
        ("dns_address", {}, {"Services": [consul()]}, 3),
        ("consul_api_address", {"Services": [consul()]}, {}, 3),
        ("dns_address", {"ShutdownDelay": SECOND}, {"Services": [consul()]}, 1),
        ("dns_address", {}, {"Services": [consul()], "ShutdownDelay": 0}, 0),
        ("dns_address", {}, {}, 0),
        ("name", {}, {"Services": [consul()]}, 0),
    ],
)
@virtual
async def test_a_node_with_dns_or_consul_api_has_a_default_shutdown_delay(
    node, site, is_restart, flag, of_task, group, delay_s
):
    node.start(spec=HostSpec(**{flag: "127.0.0.1"}))
    group = {"Tasks": [task(**of_task)], **group}
    site.start(node, assigned(group=group, AllocatedResources=PORTS))
    await node.at(10)

    if is_restart:
        await node.work.restart("web")
    else:
        node.stop()
    await node.at(20)

    assert node.times("stop") == [10 + delay_s]


@pytest.mark.sweep
@pytest.mark.parametrize("is_restart", [False, True])
@pytest.mark.parametrize(
    ("others", "group", "delay_s"),
    [
        ([], {}, 0),
        (["stopping", "critical"], {}, 0),
        (["stopping", "passing"], {}, 3),
        (["pending"], {}, 3),
        (["unreachable"], {}, 3),
        ([], {"Tasks": [task(Services=[consul()], ShutdownDelay=3 * SECOND)]}, 3),
    ],
)
@virtual
async def test_the_last_healthy_instance_gets_no_default_shutdown_delay(
    node, site, is_restart, others, group, delay_s
):
    node.start(spec=HostSpec(dns_address="127.0.0.1"))
    group = {"Tasks": [task(Services=[consul()])], **group}
    site.start(node, assigned(group=group, AllocatedResources=PORTS))
    await node.at(10)
    (own_id,) = node.cluster.instances
    found = (FoundInstance(id=health, health=health) for health in others)
    node.cluster.found = (FoundInstance(id=own_id), *found)

    if is_restart:
        await node.work.restart("web")
    else:
        node.stop()
    await node.at(20)

    assert node.times("stop") == [10 + delay_s]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("group", "of_sibling", "delay_s"),
    [
        ({"ShutdownDelay": 9 * SECOND}, {}, 3),
        ({"ShutdownDelay": SECOND}, {}, 1),
        ({}, {"ShutdownDelay": 9 * SECOND}, 3),
    ],
)
@virtual
async def test_a_shutdown_delay_that_a_restart_skips_does_not_replace_the_default(
    node, site, group, of_sibling, delay_s
):
    node.start(spec=HostSpec(dns_address="127.0.0.1"))
    tasks = [task(Services=[consul()]), task("", "other", **of_sibling)]
    group = {"Tasks": tasks, **group}
    site.start(node, assigned(group=group, AllocatedResources=PORTS))
    await node.at(10)

    await node.work.restart("web")
    await node.at(20)

    assert node.times("stop") == [10 + delay_s]


@virtual
async def test_each_stop_looks_up_other_instances_and_a_hung_lookup_adds_no_delay(
    node, site
):
    node.start(spec=HostSpec(dns_address="127.0.0.1"))
    site.start(node, allocation(service()))
    await node.at(10)
    node.cluster.found = ()
    await node.work.restart("web")
    await node.at(20)

    node.client.look_up_services = lambda *_: asyncio.Event().wait()
    await node.work.restart("web")
    await node.at(30)
    node.stop()
    await node.at(35)

    assert node.times("stop") == [10, 23, 33]
    assert node.status() == "complete"


@pytest.mark.parametrize(("start_first", "delay_s"), [(True, 3), (UNSET, 0)])
@virtual
async def test_a_start_first_migration_has_a_default_shutdown_delay_on_any_node(
    node, site, start_first, delay_s
):
    site.start(node, allocation(service()))
    await node.at(10)

    node.cluster.found = ()
    moved = DesiredTransition(migrate=True, start_first=start_first)
    node.update(desired_status="stop", desired_transition=moved)
    await node.at(20)

    assert node.times("stop") == [10 + delay_s]


INNER = {INNER_ADDRESS: "172.17.0.9"}
PUBLISHED = ("127.0.0.2", 2000)


@pytest.mark.parametrize(
    ("owner", "mode", "port", "network", "place"),
    [
        ("web", "auto", "http", INNER, PUBLISHED),
        ("web", "auto", "80", INNER, PUBLISHED),
        ("web", "auto", "81", INNER, ("172.17.0.9", 81)),
        ("web", "auto", "80", {INNER_ADDRESS: ""}, ("127.0.0.2", 80)),
        ("web", "auto", "http", INNER | {AUTO_MODE: "driver"}, ("172.17.0.9", 80)),
        ("web", "host", "http", INNER | {AUTO_MODE: "driver"}, PUBLISHED),
        ("web", "driver", "http", INNER, ("172.17.0.9", 80)),
        (
            "web",
            "driver",
            "http",
            INNER | {INNER_PORT.format("http"): "82"},
            ("172.17.0.9", 82),
        ),
        ("web", "driver", "http", {INNER_ADDRESS: ""}, PUBLISHED),
        (GROUP, "auto", "http", {}, PUBLISHED),
        (GROUP, "alloc", "http", INNER, ("172.17.0.9", 80)),
        (GROUP, "alloc", "81", {}, None),
    ],
)
def test_address_mode_decides_where_a_container_is_registered_and_probed(
    owner, mode, port, network, place
):
    services = [consul(port=port) | {"AddressMode": mode}]
    group = {
        "Tasks": [task(Driver="docker", Services=services if owner else None)],
        "Services": None if owner else services,
        "Networks": [{"Mode": "host" if owner else "bridge"}],
    }
    ports = {"Shared": {"Ports": [PORTS["Shared"]["Ports"][0] | {"To": 80}]}}
    assignment = assigned(group=group, AllocatedResources=ports)

    instances, faults = offered_by(assignment, ["web"], NODE, {owner: network}, {})
    (check,) = checks_of(assignment, NODE, {owner: network}).values()

    assert not faults
    assert [(one.address, one.port) for one in instances] == ([place] if place else [])
    assert check.probe[:2] == place if place else isinstance(check.probe, str)


def test_a_published_port_is_probed_on_the_node_even_in_driver_address_mode():
    sent = consul() | {"AddressMode": "driver"}
    web = task(Driver="docker", Config={"ports": ["http"]}, Services=[sent])
    assignment = assigned(group={"Tasks": [web]}, AllocatedResources=PORTS)

    (check,) = checks_of(assignment, NODE, {"web": INNER}).values()

    assert check.probe[:2] == PUBLISHED


AS_CONSUL = ("User-Agent", "Consul Health Check")


@pytest.mark.parametrize(
    ("sent", "headers"),
    [
        (consul(), [("Accept", "text/plain, text/*, */*"), AS_CONSUL]),
        (consul(Header={"ACCEPT": ["a/b"]}), [("ACCEPT", "a/b"), AS_CONSUL]),
        (service(), []),
    ],
)
def test_a_check_has_the_headers_of_its_provider(sent, headers):
    (check,) = checks_of(allocation(sent), NODE, {}).values()
    assert list(check.probe.headers) == headers
