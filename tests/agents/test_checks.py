"""Tests an allocation's checks, health and `check_restart`, in virtual time and
without processes.
"""

import asyncio

import pytest

from nodestate.agents.host.health import checks
from nodestate.agents.host.health.checks import CHECKS_MAX, checks_of
from nodestate.agents.host.health.probes import Finding, Probe
from nodestate.model.allocation import failure_text
from nodestate.testing.simulated.loop import START_NS
from tests.agents.assigned import SECOND, assigned
from tests.agents.hosts import NODE
from tests.agents.virtual import ONE_RESTART, task, virtual

PORTS = {"Shared": {"Ports": [{"Label": "http", "Value": 2000, "HostIP": "127.0.0.2"}]}}
UPDATE = {
    "HealthCheck": "checks",
    "MinHealthyTime": 10 * SECOND,
    "HealthyDeadline": 60 * SECOND,
}
AFTER_TWO = {"Limit": 2, "Grace": 5 * SECOND}


def service(name="web", provider="nomad", port="http", **check):
    """Its check runs at 1 s, 3 s, 5 s and so on."""
    check = {"Name": "up", "Type": "http", "Path": "/", **check}
    times = {"Interval": 2 * SECOND, "Timeout": SECOND}
    return {
        "Name": name,
        "Provider": provider,
        "PortLabel": port,
        "Checks": [times | check],
    }


def allocation(
    *services, of_task=(), other="", deployment="d1", update=UPDATE, **fields
):
    group = {
        "Services": services,
        "Tasks": [task("stop_code=0", Services=of_task), task(other, "other")],
        "Update": update,
        "RestartPolicy": ONE_RESTART,
    }
    return assigned(
        group=group, AllocatedResources=PORTS, DeploymentID=deployment, **fields
    )


class Site:
    """An allocation on its node. Every probe finds `status`."""

    def __init__(self):
        self.status, self.probe_count = "success", 0

    async def probe(self, _):
        self.probe_count += 1
        return Finding(self.status, "")

    def start(self, node, assignment):
        self.node = node
        node.cluster.put(node.id, assignment)

    async def until(self, second, status):
        self.status = status
        await self.node.at(second + 0.1)

    @property
    def states(self):
        return self.node.work.report()[0].task_states

    @property
    def verdict(self):
        """Return its health and the second in which that was decided."""
        found = self.node.work.report()[0].deployment_status
        return found and (found.healthy, (found.timestamp.ns - START_NS) // SECOND)

    def events(self, kind, task="web"):
        return [
            ((one.time - START_NS) // SECOND, one.display_message)
            for one in self.states[task].events
            if one.type == kind
        ]


@pytest.fixture
def site(monkeypatch):
    made = Site()
    monkeypatch.setattr(checks, "run_probe", made.probe)
    return made


@pytest.mark.parametrize("deployment", ["d1", ""])
@virtual
async def test_the_healthy_time_counts_from_when_all_checks_last_began_to_pass(
    node, site, deployment
):
    site.start(node, allocation(service(), deployment=deployment))

    await site.until(8, "success")
    await site.until(10, "failure")
    await site.until(30, "success")

    assert site.verdict == (True, 21)


@virtual
async def test_a_check_that_never_passes_is_named_at_the_deadline(node, site):
    site.start(node, allocation(of_task=[service()]))

    await site.until(60, "failure")

    assert site.verdict == (False, 60)
    text = "Task not running for min_healthy_time of 10s by healthy_deadline of 1m0s"
    assert site.events("Alloc Unhealthy") == [(60, f"{text}; checks not passing: up")]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("assignment", "second"),
    [
        (allocation(service(), update=UPDATE | {"HealthCheck": "task_states"}), 10),
        (allocation(service(OnUpdate="ignore")), 11),
        (allocation(service(Type="grpc")), 10),
        (allocation(service(port="")), 10),
    ],
)
@virtual
async def test_a_failing_check_that_health_ignores_leaves_the_allocation_healthy(
    node, site, assignment, second
):
    site.start(node, assignment)
    await site.until(12, "failure")
    assert site.verdict == (True, second)


@virtual
async def test_an_update_in_place_runs_the_new_check_and_ends_the_old_one(node, site):
    site.start(node, allocation(service(), service("db", Name="same")))
    await site.until(12, "success")

    changed = service(Header={"X-A": ["1"]})
    node.cluster.put(
        node.id, allocation(changed, service("db", Name="same"), deployment="d2")
    )
    await asyncio.sleep(0.01)

    results = node.work.checks.results().values()
    assert [one.status for one in results] == ["pending", "success"]
    await site.until(24, "success")
    assert (site.verdict, site.probe_count) == ((True, 23), 24)


@pytest.mark.slow
@virtual
async def test_failures_in_a_row_after_the_grace_restart_the_task_by_its_policy(
    node, site
):
    site.start(node, allocation(of_task=[service(CheckRestart=AFTER_TWO)]))

    await site.until(6, "failure")
    await site.until(8, "success")
    await site.until(20, "failure")

    reason = 'healthcheck: check "up" unhealthy'
    assert site.events("Restart Signaled") == [(11, reason), (19, reason)]
    assert not site.events("Restart Signaled", "other")
    assert (node.work.client_status, site.verdict) == ("failed", (False, 19))
    assert site.events("Alloc Unhealthy") == [(19, "Unhealthy because of failed task")]
    assert failure_text({"web": site.states["web"]}) == f'task "web": {reason}'


@pytest.mark.slow
@virtual
async def test_a_batch_task_stopped_by_check_restart_is_restarted_and_then_fails(
    node, site
):
    site.start(node, allocation(service(CheckRestart=AFTER_TWO), kind="batch"))

    await site.until(20, "failure")

    assert (node.work.client_status, site.states["web"].restarts) == ("failed", 1)


@virtual
async def test_a_check_of_the_group_restarts_all_its_tasks_once(node, site):
    both = (service(name, CheckRestart=AFTER_TWO) for name in ("web", "db"))
    site.start(node, allocation(*both))

    await site.until(10, "failure")

    assert [one.restarts for one in site.states.values()] == [1, 1]


@virtual
async def test_a_task_restart_resets_the_count_of_check_failures(node, site):
    site.start(node, allocation(of_task=[service(CheckRestart={"Limit": 2})]))
    await site.until(8, "failure")
    assert [second for second, _ in site.events("Restart Signaled")] == [3, 7]


@virtual
async def test_a_check_of_the_group_restarts_nothing_while_a_task_is_pending(
    node, site
):
    site.start(node, allocation(service(CheckRestart=AFTER_TWO), other="start_s=30"))
    await site.until(20, "failure")

    assert not site.events("Restart Signaled")


@virtual
async def test_a_restart_of_all_tasks_renews_their_restart_policy(node, site):
    site.start(node, allocation(of_task=[service(CheckRestart=AFTER_TWO)]))
    await site.until(8, "failure")

    await node.work.restart_all()
    await site.until(18, "failure")

    assert (node.work.client_status, site.states["web"].restarts) == ("running", 3)


@virtual
async def test_an_allocation_update_does_not_restart_stopped_checks(node, site):
    site.start(node, allocation(service()))
    await site.until(2, "success")
    node.work.checks.stop()

    node.cluster.put(node.id, allocation(service()))
    await asyncio.sleep(0.01)

    assert not node.work.checks.results()


@virtual
async def test_a_check_that_has_not_run_yet_restarts_nothing(node, site):
    site.start(
        node, allocation(service(Interval=20 * SECOND, CheckRestart={"Limit": 1}))
    )
    await site.until(12, "success")
    assert not site.events("Restart Signaled")


@pytest.mark.parametrize("restart", [{"Limit": 0}, {"Grace": 1}])
@virtual
async def test_a_check_restart_without_a_limit_restarts_nothing(node, site, restart):
    site.start(node, allocation(service(CheckRestart=restart)))

    await site.until(6, "failure")

    assert not site.events("Restart Signaled")


@virtual
async def test_results_that_stay_the_same_do_not_wake_the_agent(node, site):
    site.start(node, allocation(service()))
    await site.until(2, "success")
    news = node.work.recorder.news

    await site.until(10, "success")

    assert (site.probe_count, news.is_set()) == (5, False)


@virtual
async def test_the_checks_and_their_results_end_with_the_allocation(node, site):
    site.start(node, allocation(service()))
    await site.until(2, "success")

    node.cluster.put(node.id, allocation(service(), DesiredStatus="stop"))
    await asyncio.sleep(0.01)
    await site.until(9, "success")

    assert (site.probe_count, node.work.checks.results()) == (1, {})


@pytest.mark.parametrize(
    ("sent", "probe"),
    [
        (service(Type="tcp"), Probe("127.0.0.2", 2000, 1)),
        (service(Type="tcp", PortLabel="81", Timeout=0), Probe("127.0.0.1", 81, 1)),
        (service(Type="tcp") | {"Address": "${meta.rack}"}, Probe("r1", 2000, 1)),
        (
            service(Path="/${NOMAD_TASK_NAME}", Header={"A": ["${NOMAD_DC}"]}),
            Probe("127.0.0.2", 2000, 1, "http", "GET", "/web", (("A", "dc7"),)),
        ),
        (service(port="db"), 'invalid port "db": port label not found'),
        (service(port="70000"), 'invalid port "70000": port label not found'),
        (service(Protocol="ftp"), 'nomad: unsupported protocol scheme "ftp"'),
    ],
)
def test_a_checks_definition_determines_its_probe(sent, probe):
    (check,) = checks_of(allocation(of_task=[sent]), NODE, {}).values()
    assert check.probe == probe


def test_equal_checks_of_several_services_are_all_run_up_to_a_limit():
    services = [service(f"s{n}", port=str(n + 1)) for n in range(CHECKS_MAX + 1)]

    *run, last = checks_of(allocation(*services), NODE, {}).values()

    assert len({one.probe.port for one in run}) == CHECKS_MAX
    assert "too many checks" in last.probe
