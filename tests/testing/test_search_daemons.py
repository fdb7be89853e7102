"""Tests how `nodestate test` keeps a daemon running, and when it counts it as idle,
in virtual time.
"""

import asyncio
from contextlib import closing, nullcontext
from itertools import count
from types import SimpleNamespace

import pytest

from nodestate.errors import NodestateError
from nodestate.testing.programs import CannotJudgeError, Ran
from nodestate.testing.proxy import Exchange
from nodestate.testing.runs import HOLD_S_MAX
from nodestate.testing.trials import Trial
from tests.testing.fake_testbed import Bed

TIMEOUT_S = 8
WATCH = "?index=7"


class Process:
    """A generator, which takes one step whenever the search sleeps."""

    def __init__(self, steps):
        self.steps, self.code = steps, None

    def step(self):
        try:
            next(self.steps)
        except StopIteration as end:
            self.code = (end.value or 0) if self.code is None else self.code

    def has_ended(self, within_s=0):
        return self.code is not None

    def finish(self, limit_s=0):
        self.steps.close()
        return Ran(self.code, "", 1.0)


class DaemonBed(Bed):
    """The other command adds 1 to `a`, twice; `written_s` says when."""

    def __init__(self, loop, daemon, **how):
        how = {"meanwhile": DaemonBed.writes_twice, "daemon": True} | how
        super().__init__(daemon, **{"timeout_s": TIMEOUT_S} | how)
        self.loop, self.proxy = loop, SimpleNamespace(url="other")
        self.reset()

    def reset(self, *scene):
        super().reset(*scene)
        self.now_s, self.written_s, self.processes = 0.0, [], []

    def leader(self):
        pass

    def other_proxy(self, role):
        return nullcontext(self.proxy)

    def start(self, words, address="", **variables):
        if variables:
            return super().start(words, address, **variables)
        assert bool(address) == (words[0] is DaemonBed.writes_twice)
        self.processes.append(Process(words[0](self)))
        return self.processes[-1]

    def sleep(self, seconds):
        self.now_s += seconds
        for process in self.processes:
            process.step()

    def writes_twice(self):
        for _ in range(2):
            held = self.proxy.before_request(Exchange("s", "PUT", "/v1/var/a", ""))
            task = self.loop.create_task(held)
            while not task.done():
                self.loop.run_until_complete(asyncio.sleep(0))
                yield
            self.records["variable", "a"]["N"] += 1
            self.written_s.append(self.now_s)

    def ask(self, path="/v1/var/a", query="", status="200", method="GET"):
        """Send a request; without a status it stays open."""
        exchange = Exchange("s", method, path, query, is_connected=lambda: True)
        self.loop.run_until_complete(self.before_request(exchange))
        is_refused = self.request_faults and self.request_faults.pop()
        exchange.status = "503" if is_refused else status
        return exchange

    def pause(self, seconds):
        end_s = self.now_s + seconds
        while self.now_s < end_s:
            yield

    def copy(self):
        """Make `b` what `a` is, and say whether that has worked."""
        if is_done := self.ask("/v1/var/b", method="PUT").status == "200":
            self.records["variable", "b"]["N"] = self.value("a")
        return is_done


@pytest.fixture
def make_bed(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)

    def make(daemon, **how):
        bed = DaemonBed(loop, daemon, **how)
        monkeypatch.setattr("nodestate.testing.daemons.now_s", lambda: bed.now_s)
        monkeypatch.setattr("nodestate.testing.daemons.time", bed)
        return bed

    with closing(asyncio.new_event_loop()) as loop:
        yield make


def watches(bed, act=lambda _: None):
    while True:
        seen, watch = bed.value("a"), bed.ask(query=WATCH, status="")
        while bed.value("a") == seen:
            yield
        watch.status = "200"
        yield from act(bed) or ()


def polls(bed, seconds=0.2):
    while True:
        bed.ask()
        yield from bed.pause(seconds)


def for_3_s(step):
    """Return a daemon that has a watch open, and is busy for a while beside it."""

    def daemon(bed):
        bed.ask("/v1/event/stream")
        for number in range(15):
            step(bed, number)
            yield from bed.pause(0.19)
        yield from watches(bed)

    return daemon


def starts_late(bed):
    yield from bed.pause(3)
    yield from watches(bed)


def awaits_an_answer(bed):
    slow = bed.ask(status="")
    bed.ask("/v1/event/stream")
    yield from bed.pause(3)
    slow.status = "200"
    yield from watches(bed)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("daemon", "first_s", "second_s"),
    [
        (watches, 0.5, 0.5),
        (polls, 1.5, 1.5),
        (lambda bed: polls(bed, 5), 1.5, 5),
        (starts_late, 3.5, 0.5),
        (awaits_an_answer, 3, 0.5),
        (for_3_s(lambda bed, n: bed.ask(f"/v1/node/{n}")), 3.5, 0.5),
        (for_3_s(lambda bed, n: bed.call(f"ssh {n}")), 3.5, 0.5),
        (for_3_s(lambda bed, _: bed.ask(status="503")), 3, 0.5),
        (for_3_s(lambda bed, _: bed.ask(status="404")), 0.5, 0.5),
    ],
)
def test_each_write_of_the_meanwhile_command_waits_until_the_daemon_is_idle(
    make_bed, daemon, first_s, second_s
):
    bed = make_bed(daemon)

    bed.search.learn()

    first, second = bed.written_s
    assert first_s <= first <= first_s + 0.5
    assert second_s <= second - first + 0.2 <= second_s + 0.7


def insists(bed, pause_s=0.1):
    while not bed.copy():
        yield from bed.pause(pause_s)


def tries_once(bed):
    bed.copy()


def dies(bed):
    while bed.value("a") == bed.value("b") or bed.copy():
        bed.ask()
        yield from bed.pause(0.2)
    return 1


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("daemon", "verdict", "end"),
    [
        (lambda bed: watches(bed, insists), "passed", "the command runs on"),
        (lambda bed: watches(bed, lambda x: insists(x, TIMEOUT_S - 2)), "passed", "the command runs on"),
        (lambda bed: watches(bed, lambda x: insists(x, TIMEOUT_S + 2)), "finding", "b has N 1 in place of 2"),
        (lambda bed: watches(bed, tries_once), "finding", "runs on for 8 s, but variable b has N 1 in place of 2"),
        (dies, "passed", "the command restarts and runs"),
    ],
)  # fmt: skip
def test_a_daemon_has_until_the_timeout_to_catch_up(make_bed, daemon, verdict, end):
    result = make_bed(daemon).play(Trial("503", 2))

    assert (result.verdict, result.text.endswith(end)) == (verdict, True), result.text


def test_a_run_ends_once_the_daemon_has_caught_up(make_bed):
    bed = make_bed(lambda bed: watches(bed, insists))

    bed.play(Trial("503", 2))

    assert bed.now_s < 3


def test_a_daemons_late_write_is_hit_even_if_the_state_already_looks_right(make_bed):
    def acts_late(bed):
        yield from bed.pause(5)
        is_refused = bed.ask("/v1/var/c", method="PUT").status == "503"
        bed.records["variable", "c"]["N"] = int(is_refused)

    def daemon(bed):
        bed.ask("/v1/event/stream")
        yield from watches(bed, acts_late)

    search = make_bed(daemon).search
    search.learn()

    (trial,) = search.trials(["503"])
    assert search.play(trial).text.endswith("but variable c has N 1 in place of 0")


@pytest.mark.parametrize(("timeout_s", "limit_s"), [(None, 90), (8, 8)])
def test_a_stall_extends_the_time_limit_unless_a_timeout_is_given(
    make_bed, timeout_s, limit_s
):
    bed = make_bed(lambda bed: watches(bed, insists), timeout_s=timeout_s)
    bed.stall = lambda: nullcontext(bed.processes.pop(0))  # it takes no more steps

    assert f"runs on for {limit_s} s, but" in bed.play(Trial("stall", 1)).text


def test_a_restarted_daemon_that_misses_writes_from_its_downtime_is_a_finding(make_bed):
    def looks_first(bed):
        bed.copy()
        yield from watches(bed, insists)

    missed = make_bed(lambda bed: watches(bed, insists)).play(Trial("down", 2))

    assert missed.text == (
        "the command was dead from write 2 of -meanwhile to its end: "
        "the command restarts and runs for 8 s, but variable b has N 1 in place of 2"
    )
    assert make_bed(looks_first).play(Trial("down", 2)).verdict == "passed"


def test_each_watch_fault_is_tried_at_each_write_of_the_meanwhile_command(make_bed):
    search = make_bed(watches).search
    search.learn()

    faults = ["cut", "stall", "new_index", "down"]
    each = [f"{x}@{n}" for x in faults for n in (1, 2)]
    assert [one.name for one in search.trials([*faults, "stale"])] == each


@pytest.mark.parametrize(
    ("is_repeated", "names"), [(True, ["stale@1", "stale@2"]), (False, [])]
)
def test_a_follower_lags_only_behind_the_writes_that_a_stale_read_follows(
    make_bed, is_repeated, names
):
    def daemon(bed):
        bed.ask(query="?stale")
        while True:
            bed.ask(query="?stale" if is_repeated else "")
            yield from bed.pause(0.2)

    search = make_bed(daemon).search
    search.learn()

    assert [one.name for one in search.trials(["stale"])] == names


def test_meanwhile_waits_only_once_for_a_daemon_that_never_rests(make_bed):
    def daemon(bed):
        while True:
            bed.ask(status="503")
            yield

    bed = make_bed(daemon)
    bed.search.learn()

    first_s, second_s = bed.written_s
    assert first_s > TIMEOUT_S + HOLD_S_MAX
    assert second_s < first_s + 1


def test_a_daemons_lock_renewals_do_not_count_as_writes(make_bed):
    def renews(bed, _):
        bed.ask("/v1/var/lock", "?lock-renew", method="PUT")

    search = make_bed(for_3_s(renews)).search
    search.learn()

    assert search.write_count == 0


def test_requests_of_the_check_command_get_no_fault_trials(make_bed):
    def check(bed, **_):
        bed.read("/v1/jobs")
        bed.add("c", 0)
        return 0

    search = make_bed(watches, check=check).search
    search.learn()

    assert {one.path for one in search.trials(["503", "fail_read"])} == {"/v1/var/a"}


def test_a_daemon_that_calls_a_stub_periodically_has_no_finding(make_bed):
    def daemon(bed):
        for number in count():
            bed.ask()
            if number % 12 == 0:
                bed.call("ssh n1 uptime")
            if bed.value("a") != bed.value("b"):
                yield from insists(bed, 6)
            yield from bed.pause(0.2)

    bed = make_bed(daemon)
    bed.search.learn()

    results = [bed.search.play(Trial("503", n)) for n in (1, 2)]

    assert [one.verdict for one in results] == ["passed"] * 2, results[1].text


def test_a_daemon_that_fails_without_a_fault_ends_the_search(make_bed):
    def daemon(bed):
        bed.ask()
        yield
        return 3

    with pytest.raises(CannotJudgeError, match="fails without any fault: exit 3"):
        make_bed(daemon).search.learn()


def test_without_meanwhile_the_report_says_that_following_changes_is_untested(make_bed):
    search = make_bed(watches, meanwhile=None).search
    search.learn()

    assert "how the command follows changes: no -meanwhile makes any" in search.gaps()


def test_the_did_nothing_notice_is_given_only_for_a_daemon_without_any_effect(make_bed):
    def notifies(bed):
        yield from watches(bed, lambda x: x.call("notify"))

    idle = make_bed(watches)
    idle.search.learn()
    assert any("did nothing" in one for one in idle.search.doubts())

    busy = make_bed(notifies)
    busy.search.learn()
    assert [*busy.search.doubts()] == []


def test_the_report_does_not_call_following_changes_untested_if_meanwhile_is_given(
    make_bed,
):
    search = make_bed(watches).search
    search.learn()

    assert not any("follows changes" in one for one in search.gaps())


@pytest.mark.parametrize(
    ("wait", "seconds"), [("2s", 2), ("5m", TIMEOUT_S), ("x", TIMEOUT_S)]
)
def test_a_stalls_time_estimate_includes_the_blocking_querys_wait(
    make_bed, wait, seconds
):
    def daemon(bed):
        bed.ask(query=f"{WATCH}&wait={wait}", status="")
        yield from bed.pause(1000)

    search = make_bed(daemon).search
    search.learn()

    stall_s, cut_s = (search.estimate_s(Trial(one, 1)) for one in ("stall", "cut"))
    assert stall_s - cut_s == pytest.approx(seconds)
    assert "nothing that the search can compare" in next(search.doubts())


def test_a_run_does_not_wait_for_a_purge_that_was_refused(make_bed):
    def daemon(bed):
        bed.ask("/v1/node/n1/drain", method="PUT")
        yield from watches(bed)

    def refuse(_node):
        raise NodestateError("the node is held")

    bed = make_bed(daemon)
    bed.client.nodes.purge = refuse

    result = bed.play(Trial("purge", 1))

    assert (result.verdict, "the node is held" in result.text) == ("unreached", True)
    assert bed.now_s < TIMEOUT_S
