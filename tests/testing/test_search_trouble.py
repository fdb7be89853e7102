"""Tests the faults of `nodestate test` that show a tool its servers in trouble, with real servers.

No habit of the sample tool shows without a fault, so one search's clean runs serve for all.
"""

import asyncio
import os
import sys
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from nodestate.testing import trouble_trials
from nodestate.testing.proxy import Exchange
from nodestate.testing.runs import Tool
from nodestate.testing.search import Search
from nodestate.testing.switches import SwitchedProcess
from nodestate.testing.testbed import running_testbed
from nodestate.testing.trials import Injector, Trial
from nodestate.testing.trouble_trials import LAG_S, PAUSE_S, FailoverTest, Lag, Pause
from tests.testing.fake_testbed import TROUBLE

NODES = "/v1/nodes"
PAUSED = Trial("pause", 0, 1, NODES)
NO_NODES = "variable a has another Items.n"


@pytest.fixture(scope="module")
def habit_file(tmp_path_factory):
    path = tmp_path_factory.mktemp("tool") / "habit"
    path.touch()
    return path


@pytest.fixture(scope="module")
def learnt(habit_file):
    script = Path(__file__).with_name("copying_tool.py")
    with running_testbed(0, None, os.environ) as testbed:
        testbed.cluster.add_node()
        testbed.set_up(())
        search = Search(testbed, Tool([sys.executable, "-IS", script, habit_file]))
        search.learn()
        yield search


@pytest.fixture
def search(learnt, monkeypatch):
    monkeypatch.setattr(learnt._baseline, "_has_one_address", False)
    monkeypatch.setattr(learnt._baseline, "_fails_over", set())
    monkeypatch.setattr(learnt, "ended_faults", set())
    return learnt


@pytest.fixture
def play(search, habit_file):
    def play(trial, habit=""):
        """A bug shows in no run that the search takes as clean."""
        run = search._baseline.run

        def with_habit(played, *more):
            habit_file.write_text(habit if played else "")
            return run(played, *more)

        with pytest.MonkeyPatch.context() as patched:
            patched.setattr(search._baseline, "run", with_habit)
            return search.play(trial)

    return play


@pytest.mark.slow
def test_only_the_first_request_of_each_kind_gets_a_trial(search):
    assert [one.name for one in search.trials(TROUBLE)] == [
        f"no_leader@0.1:{NODES}",
        "no_leader@1",
        f"half_answer@0.1:{NODES}",
        "half_answer@1.1:/v1/var/a",
        f"pause@0.1:{NODES}",
        "pause@1",
        "pause@1.1:/v1/var/a",
        "stale@1",
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("trial", "bug", "verdict", "harm"),
    [
        (Trial("no_leader", 0, 1, NODES), "goes on after three errors", "finding", NO_NODES),
        (Trial("half_answer", 0, 1, NODES), "takes half an answer for none", "finding", NO_NODES),
        (PAUSED, "takes silence for nothing", "finding", NO_NODES),
        (Trial("stale", 1), "trusts a stale read", "warning", "variable b is missing"),
    ],
)  # fmt: skip
def test_a_wrong_state_after_trouble_is_reported_and_the_right_tool_passes(
    play, monkeypatch, trial, bug, verdict, harm
):
    monkeypatch.setattr(trouble_trials, "NO_LEADER_S", 1)

    found = play(trial, bug)

    assert play(trial).verdict == "passed"
    assert (found.verdict, harm in found.text) == (verdict, True), found.text


@pytest.mark.slow
@pytest.mark.parametrize("habit", ["has one address", "leaks its connections"])
def test_a_tool_with_a_time_limit_passes_a_pause(play, habit):
    result = play(PAUSED, habit)

    assert result.verdict == "passed"
    assert result.requests[0].endswith("no answer")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bug", "named", "verdict"),
    [
        ("has no time limit", (), "warning"),
        ("stays with a silent server", ("pause",), "finding"),
    ],
)
def test_a_hang_under_a_pause_ends_that_fault_and_counts_only_if_named(
    search, play, monkeypatch, bug, named, verdict
):
    assert search._baseline._knows_other_server(PAUSED)
    grace_s = Pause.grace_s
    # The short wait begins only with the pause, however slowly the tool starts.
    monkeypatch.setattr(Pause, "grace_s", lambda x: grace_s(x) if x.hit else 0.1)
    monkeypatch.setattr(trouble_trials, "PAUSE_S", 0.5)
    monkeypatch.setattr(search._baseline, "limit_s", 0.1)
    monkeypatch.setattr(search, "_named", named)

    result = play(PAUSED, bug)

    assert result.verdict == verdict
    assert f"GET {NODES} (no answer)" in result.text
    assert search.ended_faults == {"pause"}


class Paused:
    """A `Pause` of the first read, in virtual time and without proxies."""

    def __init__(self, monkeypatch, **how):
        self.now_s, self.request_faults = 0, []
        monkeypatch.setattr(trouble_trials, "now_s", lambda: self.now_s)
        self.pause = Pause(self, PAUSED._replace(**how), "paused")
        self.pause.begin(30)
        self.run = asyncio.run

    async def strike(self, _):
        pass

    async def end_request_fault(self, _):
        self.request_faults.clear()

    def ask(self, server="one", path=NODES):
        self.exchange = Exchange(server, "GET", path, "")
        asyncio.run(self.pause.before_request(self.exchange))

    def give_up(self, after_s):
        self.now_s += after_s
        passage = SimpleNamespace(is_stalled=True, exchange=self.exchange)
        asyncio.run(self.request_faults[0].on_leave(passage))


def test_a_tool_may_wait_a_minute_for_each_of_three_tries_before_it_fails_over(
    monkeypatch,
):
    tool = Paused(monkeypatch, fails_over=True)
    for _ in range(3):
        tool.ask()
        tool.now_s += 60
        assert not tool.pause.is_stuck
        tool.give_up(0)
    assert tool.request_faults

    tool.ask("two")

    assert (tool.request_faults, tool.pause.grace_s()) == ([], 30)


def test_a_tool_that_stays_with_a_silent_server_is_stuck_however_often_it_asks(
    monkeypatch,
):
    tool = Paused(monkeypatch, fails_over=True)
    while not tool.pause.is_stuck:
        tool.ask()
        tool.give_up(1)

    assert tool.now_s == 3 + PAUSE_S


@pytest.mark.parametrize(
    ("query", "is_hit"),
    [
        ("", True),
        ("?index=0&wait=30s", True),
        ("?index=7&wait=30s", False),
        ("?index=0&wait=1m", False),
        ("?wait=300000ms", False),
        ("?index=0", False),
    ],
)
def test_a_pause_spares_watches_and_the_first_round_of_a_long_one(query, is_hit):
    assert Pause.can_hit(Exchange("one", "GET", NODES, query)) == is_hit


def test_a_request_of_another_thread_does_not_end_a_pause(monkeypatch):
    tool = Paused(monkeypatch, timeout_s=5)
    tool.ask()
    tool.ask("two", "/v1/jobs")
    tool.now_s = 5

    assert tool.pause.is_stuck


def test_a_tool_with_one_address_need_not_ask_again_to_end_a_pause(monkeypatch):
    """A daemon may give a request up for good, and then only wait for its open watch."""
    tool = Paused(monkeypatch)
    tool.ask()
    tool.give_up(10)
    tool.now_s += PAUSE_S

    assert (tool.request_faults, tool.pause.is_stuck) == ([], False)


@pytest.mark.parametrize(
    ("after_s", "node", "is_stuck"), [(0, "b", True), (0, "a", False), (1, "b", False)]
)
def test_asking_again_ends_a_pause_but_a_request_in_parallel_does_not(
    monkeypatch, after_s, node, is_stuck
):
    tool = Paused(monkeypatch, path="/v1/node/a")
    tool.now_s = 100
    tool.ask(path="/v1/node/a")
    tool.now_s += after_s
    tool.ask(path=f"/v1/node/{node}")
    tool.now_s += PAUSE_S

    assert tool.pause.is_stuck == is_stuck


@pytest.mark.parametrize(("server", "is_stalled"), [("one", True), ("two", False)])
def test_a_pause_silences_only_its_own_server(monkeypatch, server, is_stalled):
    tool = Paused(monkeypatch)
    tool.ask()
    passage = Mock(exchange=Exchange(server, "GET", "/v1/jobs", ""), is_stalled=False)

    tool.request_faults[0].on_request(passage)

    assert passage.is_stalled == is_stalled


def test_the_run_that_looks_for_a_failover_applies_no_lost_write():
    cluster = AsyncMock(request_faults=[])
    seen = FailoverTest(cluster, Trial("failover", 1))

    asyncio.run(seen.before_request(Exchange("one", "PUT", "/v1/jobs", "")))

    assert [one.is_forwarded for one in cluster.request_faults] == [False]


def test_a_stuck_tool_stays_stuck_when_it_is_killed(monkeypatch):
    tool = Paused(monkeypatch)
    tool.ask()
    tool.give_up(PAUSE_S)
    tool.pause.end()

    assert (tool.pause.is_stuck, tool.pause.must_be_named) == (True, True)


def test_a_pause_ends_before_the_tool_is_started_again(monkeypatch):
    tool = Paused(monkeypatch, fails_over=True)
    tool.ask()
    tool.pause.before_restart()

    assert tool.request_faults == []


class Lagging:
    """A `Lag` of a daemon, in virtual time and without servers."""

    def __init__(self, monkeypatch):
        self.now_s = 0
        monkeypatch.setattr(trouble_trials, "now_s", lambda: self.now_s)
        leader, follower = (
            Mock(SwitchedProcess, back=f"h:{port}", files=Mock()) for port in (1, 2)
        )
        cluster = Mock(run=asyncio.run, servers=AsyncMock(proxies=[leader, follower]))
        cluster.servers.find.return_value = leader
        cluster.servers.forwarding_to = nullcontext
        self.lag = Lag(cluster, Trial("stale", 1, is_of_daemon=True), "lacks {}")
        self.lag.begin(30)

    def reads_old_data(self, after_s, query="?stale"):
        self.now_s += after_s
        exchange = Exchange("one", "GET", NODES, query)
        asyncio.run(self.lag.before_request(exchange))
        return exchange.detour == ("h", 2)


@pytest.mark.parametrize("period_s", [1, 20])
def test_a_daemon_reads_back_in_time_and_then_has_its_whole_limit(
    monkeypatch, period_s
):
    tool = Lagging(monkeypatch)
    assert not tool.reads_old_data(0)
    assert tool.lag.grace_s() == 0
    tool.lag.before_meanwhile_write(1)

    assert [tool.reads_old_data(period_s) for _ in range(3)] == [True, False, True]
    assert tool.lag.hit == f"request 2, GET {NODES}, lacks 1 of -meanwhile"
    assert (tool.lag.awaits_request, tool.lag.grace_s()) == (True, LAG_S + 30)
    assert [tool.reads_old_data(x) for x in (LAG_S, 0)] == [False, False]
    assert not tool.lag.awaits_request


def test_a_daemons_own_write_begins_no_lag(monkeypatch):
    tool = Lagging(monkeypatch)
    asyncio.run(tool.lag.before_request(Exchange("one", "PUT", "/v1/jobs", "")))

    assert not tool.reads_old_data(0)


def test_a_lag_ends_although_each_read_has_another_query(monkeypatch):
    tool = Lagging(monkeypatch)
    tool.lag.before_meanwhile_write(1)

    are_old = [tool.reads_old_data(1, f"?stale&time={n}") for n in range(5)]

    assert are_old == [True, True, True, False, False]


def test_requests_are_of_one_kind_if_only_names_differ_unless_a_drain_lies_between():
    seen = Injector(None, None)
    for request in (
        "GET /v1/var/a/b", "GET /v1/var/c", "GET /v1/job/web/allocations",
        "GET /v1/job/db/allocations", "GET /v1/node/n1", "GET /v1/node/n2",
        "PUT /v1/node/n1/drain", "GET /v1/node/n1", "PUT /v1/node/n2/drain", "GET /v1/node/n2",
    ):  # fmt: skip
        asyncio.run(seen.before_request(Exchange("s", *request.split(), "")))

    assert [one.aim.name for one in seen.firsts.values()] == [
        "@0.1:/v1/var/a/b",
        "@0.1:/v1/job/web/allocations",
        "@0.1:/v1/node/n1",
        "@1",
        "@1.1:/v1/node/n1",
    ]
