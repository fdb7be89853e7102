"""Checks, health and `check_restart` of an allocation, in simulated time and without processes."""

import asyncio
from contextlib import asynccontextmanager, nullcontext

import pytest
from msgspec.structs import replace

from nodestate.agents.host.allocation import HostAllocation
from nodestate.agents.host.directory import open_directory
from nodestate.agents.host.drivers.interface import Exit
from nodestate.agents.host.health import checks
from nodestate.agents.host.health.checks import CHECKS_MAX, checks_of
from nodestate.agents.host.health.probes import Finding, Probe
from nodestate.clock import SystemIdSource
from nodestate.model.allocation import failure_text
from tests.agents.assigned import SECOND, assigned
from tests.agents.hosts import NODE, script
from tests.fakes import FakeClock
from tests.waiting import soon

PORTS = {"Shared": {"Ports": [{"Label": "http", "Value": 2000, "HostIP": "127.0.0.2"}]}}
UPDATE = {
    "HealthCheck": "checks",
    "MinHealthyTime": 10 * SECOND,
    "HealthyDeadline": 60 * SECOND,
}
ONE_RESTART = {"Attempts": 1, "Interval": 600 * SECOND, "Delay": 1000, "Mode": "fail"}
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


def allocation(*services, of_task=(), deployment="d1", update=UPDATE, **fields):
    group = {
        "Services": services,
        "Tasks": [script("", Services=of_task), script("", "other")],
        "Update": update,
        "RestartPolicy": ONE_RESTART,
    }
    return assigned(
        group=group, AllocatedResources=PORTS, DeploymentID=deployment, **fields
    )


class Idle:
    """The run of a task that ends only when it is told to."""

    def __init__(self):
        self._stopped = asyncio.Event()
        self.stop = self._stopped.set

    @property
    def is_stopping(self):
        return self._stopped.is_set()

    async def wait(self):
        await self._stopped.wait()
        return Exit(-2)


class Site:
    """An allocation on its node, and its driver. Every probe finds `status`."""

    def __init__(self, directory):
        self.clock, self.status, self.probe_count = FakeClock(), "success", 0
        self.wake_count, self._began_ns = 0, self.clock.now_ns()
        self._directory, self._runs = directory, set()

    async def probe(self, _):
        self.probe_count += 1
        return Finding(self.status, "")

    @asynccontextmanager
    async def running(self, _):
        self._runs.add(run := Idle())
        yield run
        self._runs.remove(run)

    def taken_up(self, _):
        return nullcontext()

    async def release(self, _):
        pass

    def _wake(self):
        self.wake_count += 1

    def start(self, assignment):
        drivers = {"raw_exec": self}
        self.work = HostAllocation(
            assignment, self._wake, NODE, self._directory, self.clock, drivers, None
        )
        self.run = asyncio.create_task(self.work.run())

    async def until(self, second, status):
        self.status = status
        while self.clock.now_ns() < self._began_ns + second * SECOND:
            await soon(self._is_settled)
            await self.clock.step(1)
            self.work.advance(self.clock.now_ns())
        await soon(self._is_settled)

    def _is_settled(self):
        are_up = {one.state for one in self.states.values()} == {"running"}
        is_ending = any(one.is_stopping for one in self._runs)
        return self.run.done() or (are_up and len(self._runs) == 2 and not is_ending)

    @property
    def states(self):
        return self.work.report()[0].task_states

    @property
    def verdict(self):
        """Return its health and the second in which that was decided."""
        found = self.work.report()[0].deployment_status
        return found and (found.healthy, (found.timestamp.ns - self._began_ns) / SECOND)

    def events(self, kind, task="web"):
        return [
            ((one.time - self._began_ns) / SECOND, one.display_message)
            for one in self.states[task].events
            if one.type == kind
        ]


@pytest.fixture
async def site(tmp_path, monkeypatch):
    with open_directory(tmp_path, SystemIdSource()) as directory:
        made = Site(directory)
        monkeypatch.setattr(checks, "run_probe", made.probe)
        yield made
        made.work.stop(made.clock.now_ns())
        await made.run


@pytest.mark.parametrize("deployment", ["d1", ""])
async def test_the_healthy_time_counts_from_when_all_checks_last_began_to_pass(
    site, deployment
):
    site.start(allocation(service(), deployment=deployment))

    await site.until(8, "success")
    await site.until(10, "failure")
    await site.until(30, "success")

    assert site.verdict == (True, 21)


async def test_a_check_that_never_passes_is_named_at_the_deadline(site):
    site.start(allocation(of_task=[service()]))

    await site.until(60, "failure")

    assert site.verdict == (False, 60)
    text = "Task not running for min_healthy_time of 10s by healthy_deadline of 1m0s"
    assert site.events("Alloc Unhealthy") == [(60, f"{text}; checks not passing: up")]


@pytest.mark.parametrize(
    ("assignment", "second"),
    [
        (allocation(service(), update=UPDATE | {"HealthCheck": "task_states"}), 10),
        (allocation(service(OnUpdate="ignore")), 11),
        (allocation(service(provider="consul")), 10),
        (allocation(service(Type="grpc")), 10),
        (allocation(service(port="")), 10),
    ],
)
async def test_a_check_that_does_not_count_keeps_nothing_from_being_healthy(
    site, assignment, second
):
    site.start(assignment)
    await site.until(12, "failure")
    assert site.verdict == (True, second)


async def test_an_update_in_place_runs_the_new_check_and_ends_the_old_one(site):
    site.start(allocation(service(), service("db", Name="same")))
    await site.until(12, "success")

    changed = service(Header={"X-A": ["1"]})
    site.work.see(
        allocation(changed, service("db", Name="same"), deployment="d2"),
        site.clock.now_ns(),
    )

    results = site.work.checks.results().values()
    assert [one.status for one in results] == ["pending", "success"]
    await site.until(24, "success")
    assert (site.verdict, site.probe_count) == ((True, 23), 24)


async def test_failures_in_a_row_after_the_grace_restart_the_task_by_its_policy(site):
    site.start(allocation(of_task=[service(CheckRestart=AFTER_TWO)]))

    await site.until(6, "failure")
    await site.until(8, "success")
    await site.until(20, "failure")

    reason = 'healthcheck: check "up" unhealthy'
    assert site.events("Restart Signaled") == [(11, reason), (19, reason)]
    assert not site.events("Restart Signaled", "other")
    assert (site.work.client_status, site.verdict) == ("failed", (False, 19))
    assert site.events("Alloc Unhealthy") == [(19, "Unhealthy because of failed task")]
    assert failure_text({"web": site.states["web"]}) == f'task "web": {reason}'


async def test_a_batch_task_that_a_check_stops_is_not_done_whatever_it_returns(
    site, monkeypatch
):
    async def exits_cleanly(run):
        await run._stopped.wait()
        return Exit(0)

    monkeypatch.setattr(Idle, "wait", exits_cleanly)
    site.start(allocation(service(CheckRestart=AFTER_TWO), kind="batch"))

    await site.until(20, "failure")

    assert (site.work.client_status, site.states["web"].restarts) == ("failed", 1)


async def test_a_check_of_the_group_restarts_all_its_tasks_once(site):
    both = (service(name, CheckRestart=AFTER_TWO) for name in ("web", "db"))
    site.start(allocation(*both))

    await site.until(10, "failure")

    assert [one.restarts for one in site.states.values()] == [1, 1]


async def test_a_new_run_begins_with_no_failures(site):
    site.start(allocation(of_task=[service(CheckRestart={"Limit": 2})]))
    await site.until(8, "failure")
    assert [second for second, _ in site.events("Restart Signaled")] == [3, 7]


async def test_a_check_of_the_group_restarts_nothing_while_a_task_is_pending(site):
    site.start(allocation(service(CheckRestart=AFTER_TWO)))
    await site.until(2, "failure")
    site.work.set_state("other", replace(site.states["other"], state="pending"))

    await site.clock.step(20)

    assert not site.events("Restart Signaled")


async def test_a_restart_of_all_tasks_renews_their_restart_policy(site):
    site.start(allocation(of_task=[service(CheckRestart=AFTER_TWO)]))
    await site.until(8, "failure")

    await site.work.restart_all()
    await site.until(16, "failure")

    assert (site.work.client_status, site.states["web"].restarts) == ("running", 3)


async def test_news_of_an_allocation_that_winds_up_starts_no_check(site):
    site.start(allocation(service()))
    await site.until(2, "success")
    site.work.checks.stop()

    site.work.see(allocation(service()), site.clock.now_ns())

    assert not site.work.checks.results()


async def test_a_check_that_has_not_run_yet_restarts_nothing(site):
    site.start(allocation(service(Interval=20 * SECOND, CheckRestart={"Limit": 1})))
    await site.until(12, "success")
    assert not site.events("Restart Signaled")


@pytest.mark.parametrize("restart", [{"Limit": 0}, {"Grace": 1}])
async def test_a_check_restart_without_a_limit_restarts_nothing(site, restart):
    site.start(allocation(service(CheckRestart=restart)))

    await site.until(6, "failure")

    assert not site.events("Restart Signaled")


async def test_results_that_stay_the_same_do_not_wake_the_agent(site):
    site.start(allocation(service()))
    await site.until(2, "success")
    site.wake_count = 0

    await site.until(20, "success")

    assert (site.probe_count, site.wake_count) == (10, 0)


async def test_the_checks_and_their_results_end_with_the_allocation(site):
    site.start(allocation(service()))
    await site.until(2, "success")

    site.work.see(allocation(service(), DesiredStatus="stop"), site.clock.now_ns())
    await site.run
    await site.until(9, "success")

    assert (site.probe_count, site.work.checks.results()) == (1, {})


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
def test_what_a_check_asks(sent, probe):
    (check,) = checks_of(allocation(of_task=[sent]), NODE).values()
    assert check.probe == probe


def test_equal_checks_of_several_services_are_all_run_up_to_a_limit():
    services = [service(f"s{n}", port=str(n + 1)) for n in range(CHECKS_MAX + 1)]

    *run, last = checks_of(allocation(*services), NODE).values()

    assert len({one.probe.port for one in run}) == CHECKS_MAX
    assert "too many checks" in last.probe
