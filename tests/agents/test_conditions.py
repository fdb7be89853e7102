"""Tests how the agent reports its machine checks as node conditions: rarely, but again if lost."""

import asyncio
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from structlog.testing import capture_logs

from nodestate.agents.host.health import conditions
from nodestate.agents.host.health.conditions import COMPARE_EVERY_S, SOURCE, Conditions
from nodestate.agents.host.health.node_checks import (
    HEALTHY,
    UNDECIDED,
    NodeCheck,
    Verdict,
)
from nodestate.agents.servers import Servers
from nodestate.errors import ResponseError
from nodestate.model.node import Condition, ConditionStatus
from tests.fakes import FakeClock, SequentialIds

FULL = Verdict(False, "full")


class Site:
    """A machine whose checks say `verdict`, and the link to a server."""

    def __init__(self):
        self.clock = FakeClock()
        self.verdict = HEALTHY
        self.stored = {}
        self.writes = []
        self.error = None
        self.refusals = {}

    async def look(self):
        if isinstance(self.verdict, Exception):
            raise self.verdict
        return self.verdict

    @asynccontextmanager
    async def running(self, names=("disk",), run=None, **fields):
        check = NodeCheck(run or self.look, 1, 5, **{"flip_count": 1, **fields})
        checks, node = dict.fromkeys(names, check), SimpleNamespace(number=0)
        servers = Servers([self], clock=self.clock, ids=SequentialIds())
        agent = Conditions(checks, servers, node, clock=self.clock)
        task = asyncio.create_task(agent.run())
        await self.clock.step(0.5)
        try:
            yield
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
        assert task.cancelled()

    async def sees(self, *verdicts):
        for self.verdict in verdicts:
            await self.clock.step(1)
        return self.writes

    def store(self, name="disk", message="full", source=SOURCE, *, healthy=False):
        status = ConditionStatus("healthy" if healthy else "unhealthy")
        self.stored[name] = Condition(
            name=name, healthy=healthy, status=status, message=message, source=source
        )

    async def conditions(self, node):
        if self.error:
            raise self.error
        return dict(self.stored)

    async def set_condition(self, node, name, message, source, *, healthy):
        if name in self.refusals:
            raise self.refusals[name]
        self.writes.append(Verdict(healthy, message))
        self.store(name, message, source, healthy=healthy)

    async def clear_condition(self, node, name):
        del self.stored[name]


@pytest.fixture
def site():
    return Site()


async def test_only_a_fault_and_its_recovery_are_reported(site):
    async with site.running():
        assert await site.sees(HEALTHY, UNDECIDED, HEALTHY) == []
        assert await site.sees(FULL, Verdict(False, "fuller"), UNDECIDED) == [FULL]
        await site.clock.step(COMPARE_EVERY_S)
        await site.sees(HEALTHY)
        await site.clock.step(COMPARE_EVERY_S)

    assert site.writes == [FULL, HEALTHY]


async def test_a_condition_flips_only_after_flip_count_equal_verdicts_in_a_row(site):
    async with site.running(flip_count=3):
        assert await site.sees(FULL, FULL, HEALTHY, FULL, UNDECIDED, FULL, FULL) == []
        assert await site.sees(FULL) == [FULL]
        assert await site.sees(HEALTHY, HEALTHY) == [FULL]
        assert await site.sees(HEALTHY) == [FULL, HEALTHY]


@pytest.mark.parametrize(
    ("verdict", "writes"), [(HEALTHY, [HEALTHY]), (UNDECIDED, []), (FULL, [])]
)
async def test_a_restarted_agent_reports_a_recovery_but_does_not_repeat_a_stored_fault(
    site, verdict, writes
):
    site.store()
    site.verdict = verdict

    async with site.running():
        assert await site.sees(verdict) == writes


async def test_the_condition_of_a_check_that_was_removed_is_cleared(site):
    site.store("old")
    site.store("theirs", source="operator")

    async with site.running():
        assert list(site.stored) == ["theirs"]


@pytest.mark.parametrize(
    ("healthy", "verdict", "writes"),
    [(False, HEALTHY, []), (False, FULL, []), (True, FULL, [FULL])],
)
async def test_a_check_overwrites_another_sources_healthy_condition_but_not_its_fault(
    site, healthy, verdict, writes
):
    site.store(message="theirs", source="operator", healthy=healthy)

    async with site.running():
        assert await site.sees(verdict) == writes


async def test_a_protected_condition_is_not_cleared_whatever_its_source(site):
    site.stored["old"] = Condition(name="old", source=SOURCE, protected=True)

    async with site.running():
        assert list(site.stored) == ["old"]


async def test_a_fault_replaces_another_sources_condition_whose_status_is_unknown(site):
    site.store(message="theirs", source="operator")
    site.stored["disk"] = replace(site.stored["disk"], status=ConditionStatus.UNKNOWN)

    async with site.running():
        assert await site.sees(FULL) == [FULL]


async def test_a_report_that_meets_an_election_is_soon_repeated(site):
    site.refusals["a"] = ResponseError(503, "No cluster leader")
    site.refusals["b"] = ResponseError(409, "too many")

    async with site.running(("a", "b")):
        await site.sees(FULL)
        await site.clock.step(COMPARE_EVERY_S / 10)
        del site.refusals["a"]
        await site.clock.step(COMPARE_EVERY_S / 4)

    assert site.writes == [FULL]


async def test_a_condition_that_the_servers_lose_is_reported_again(site):
    async with site.running():
        await site.sees(FULL)
        site.stored.clear()
        await site.clock.step(COMPARE_EVERY_S)
        assert await site.sees(HEALTHY) == [FULL, FULL, HEALTHY]

        site.store()
        await site.clock.step(COMPARE_EVERY_S)
        assert site.stored["disk"].healthy


@pytest.mark.slow
@pytest.mark.parametrize("status", [404, 501, 503])
async def test_a_condition_is_reported_once_the_servers_take_it(site, status):
    site.error = ResponseError(status, "no")
    with capture_logs() as lines:
        async with site.running():
            await site.clock.step(2 * COMPARE_EVERY_S)
            assert lines == []
            await site.sees(FULL)
            await site.clock.step(4 * COMPARE_EVERY_S)
            site.error = None
            await site.clock.step(COMPARE_EVERY_S)

    assert site.writes == [FULL]
    events = [one["event"] for one in lines]
    assert events == ["node is unhealthy", "conditions not reported"]


async def test_a_refused_condition_does_not_hold_up_other_conditions(site):
    site.refusals["a"] = ResponseError(409, "too many")

    async with site.running(("a", "b")):
        await site.sees(FULL)

    assert list(site.stored) == ["b"]


async def test_a_check_that_raises_is_run_again(site):
    async with site.running():
        assert await site.sees(ValueError("defect"), FULL) == [FULL]


@pytest.mark.parametrize("fails", [True, False])
async def test_an_uncancellable_check_is_reported_late_and_not_started_twice(
    site, fails
):
    returned, runs = asyncio.Event(), []

    async def hang():
        runs.append(1)
        try:
            await returned.wait()
        finally:
            await returned.wait()
        return HEALTHY

    async with site.running(run=hang, flip_count=2, fails_when_late=fails):
        await site.clock.step(5)
        assert site.writes == []
        await site.clock.step(20)
        late = Verdict(False, "the check did not end within 5s")
        assert (site.writes, len(runs)) == ([late] * fails, 1)

        returned.set()
        await site.clock.step(3)
        assert site.writes == [late, HEALTHY] * fails


async def test_an_uncancellable_check_does_not_block_the_agents_exit(site, monkeypatch):
    monkeypatch.setattr(conditions, "END_S_MAX", 0)
    stopped = asyncio.Event()

    async def hang():
        try:
            await asyncio.Event().wait()
        finally:
            stopped.set()
            await asyncio.Event().wait()

    async with site.running(run=hang):
        pass

    assert stopped.is_set()


async def test_a_check_that_times_out_is_cancelled_and_run_again(site):
    waits = [asyncio.Event()]

    async def hang_once():
        if waits:
            await waits.pop().wait()
        return HEALTHY

    async with site.running(run=hang_once):
        await site.clock.step(6)

    assert [one.healthy for one in site.writes] == [False, True]


@pytest.mark.parametrize(
    ("source", "healthy"), [(SOURCE, False), ("operator", False), ("operator", True)]
)
async def test_an_undecided_check_changes_no_condition(site, source, healthy):
    site.store(source=source, healthy=healthy)
    site.verdict = Verdict(None, "Input/output error")

    async with site.running():
        assert await site.sees(site.verdict) == []
