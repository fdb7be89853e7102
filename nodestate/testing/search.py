"""Finds a tool's bugs: runs it without faults, then once for each trial, and judges."""

import os
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, Literal, NamedTuple

from nodestate.testing.daemons import DaemonRun
from nodestate.testing.end_states import CALL, EndState, Expectation
from nodestate.testing.programs import CannotJudgeError, Ran
from nodestate.testing.runs import Order, Played, Run, ScriptPlayer, Tool, observed_run
from nodestate.testing.stubs import Call
from nodestate.testing.testbed import CLEAN_S_MAX, Testbed
from nodestate.testing.trials import FAULTS, OF_DAEMONS, SLOW_DRAIN_S, Injector, Trial

HANG_S_MIN: Final = 30.0
HANG_FACTOR: Final = 5
"""By default a run hangs if it takes so many times as long as without faults."""
HINT_AFTER_S: Final = 15.0
ELECTION_S: Final = 2.0
CHOICE_RUNS_MAX: Final = 12
"""So many runs without faults must choose the same nodes before another choice is a finding."""
DIFFERENCES_TOLD_MAX: Final = 3

Verdict = Literal["passed", "failed", "finding", "warning", "unrepeated", "unreached"]
"""The program "failed" if it said so itself. An "unrepeated" finding did not come again."""


class Result(NamedTuple):
    """One trial. `text` says what was hit, and what came of it."""

    trial: Trial
    verdict: Verdict
    text: str
    ran: Ran
    requests: list[str]
    left_behind: list[str]
    """Of a program that failed: what is neither as before nor as after a clean run."""
    needs_opt_in: bool = False
    """Whether a replay of this fault would only warn of the harm, unless told otherwise."""


class _Clean:
    """The runs without faults, for one order of tool and `-meanwhile`."""

    def __init__(self, first: Run, before: EndState) -> None:
        self.runs = [first]
        self.expected = Expectation(_with_calls(first.state, first.calls), before)

    def learn(self, run: Run) -> None:
        self.runs.append(run)
        self.expected.learn(_with_calls(run.state, run.calls))

    def differences(
        self, state: EndState, calls: Sequence[Call], *, is_restarted: bool
    ) -> dict[object, str]:
        found = self.expected.compared(_with_calls(state, calls))
        return {x.where: x.text for x in found if not (x.is_repeat and is_restarted)}


class Search:
    """The runs of one tool; `learn` comes first."""

    def __init__(self, testbed: Testbed, tool: Tool, *, is_strict: bool = True) -> None:
        self._testbed = testbed
        self._tool = tool
        self._is_strict = is_strict
        self._player = ScriptPlayer(testbed, tool)
        self._limit_s = tool.timeout_s or (HANG_S_MIN if tool.daemon else CLEAN_S_MAX)
        self._before: EndState = {}
        self._clean: dict[Order, _Clean] = {}
        self._confirmed: set[object] = set()
        """Harms of runs with faults that a clean run after them did not have."""
        self._changed_files: list[str] = []
        self.write_count = 0

    @property
    def expected(self) -> Expectation:
        return self._clean["alone"].expected

    def learn(self, on_long_run: Callable[[], None] = lambda: None) -> None:
        """Run the command twice without faults, or raise `CannotJudgeError`."""
        self._testbed.reset()
        self._before = self._testbed.states.at_rest()
        files, hint = _files(), threading.Timer(HINT_AFTER_S, on_long_run)
        if not self._tool.daemon:
            hint.start()
        try:
            first = self._learn("alone")
        finally:
            hint.cancel()
        self._changed_files = sorted({name for name, _ in files ^ _files()})
        if not first.seen.exchanges:  # it may talk to a real cluster: not once more
            raise CannotJudgeError(
                "the command sent no request to NOMAD_ADDR or NODESTATE_ADDR"
            )
        runs = first, self._learn("alone")
        if self._tool.daemon:  # whose first run lasts longer than any other
            self.write_count = runs[1].seen.write_count
            return
        self.write_count = max(one.seen.write_count for one in runs)
        if self._tool.meanwhile:
            self._learn("before")
            self._learn("after")
        slowest_s = max(one.played.ran.seconds for one in runs)
        self._limit_s = self._tool.timeout_s or max(HANG_S_MIN, HANG_FACTOR * slowest_s)

    def trials(self, faults: Iterable[str]) -> list[Trial]:
        return [trial for fault in faults for trial in self._trials(fault)]

    def estimate_s(self, trial: Trial) -> float:
        """Guess how long a trial takes if it finds nothing."""
        run = self._clean["alone"].runs[1]
        slow_s = SLOW_DRAIN_S * run.maintenance.drained
        more_s = {"kill": ELECTION_S, "slow_drain": slow_s, "fail_read": slow_s / 3}
        return run.seconds + more_s.get(trial.fault, 0)

    def play(self, trial: Trial) -> Result:
        """Play a trial; a finding counts only if it comes again."""
        result = self._judge(trial)
        if result.verdict not in ("finding", "warning"):
            return result
        is_repeated = self._judge(trial).verdict == result.verdict
        return result if is_repeated else result._replace(verdict="unrepeated")

    def gaps(self) -> Iterator[str]:
        """Yield what the search could not compare, beside what clean runs differ in."""
        runs, stubs = self._clean["alone"].runs, self._testbed.stubs.names
        calls = [call for run in runs for call in run.calls]
        if not (calls or self.write_count or self._tool.check):
            yield "what the command is for: it makes no write, and calls no -stub"
        elif not stubs and runs[0].maintenance.closed:
            yield "what the command does to the machines: there is no -stub"
        for name in sorted({*stubs} - {one.program for one in calls}):
            yield f"calls of {name}: no run without faults found it on the PATH"
        for shape in sorted({one.shape for one in calls if one.busy_nodes}):
            yield f"whether `{shape}` comes too early: work runs there even without faults"
        if any(
            x.maintenance.drained and not x.maintenance.has_moved_work for x in runs
        ):
            yield "waiting for a drain: no drained node had work, so add some in -setup"
        if any(one.maintenance.closed is None for one in runs):
            yield "how many nodes are closed at once: the servers kept too few events"
        if self._tool.daemon and not runs[0].played.other_write_count:
            yield "how the command follows changes: no -meanwhile makes any"
        if self._changed_files:
            yield f"files, which are not reset between runs: {', '.join(self._changed_files)}"

    def _trials(self, fault: str) -> list[Trial]:
        runs = self._clean["alone"].runs
        if fault == "fail_read":
            reads = runs[0].seen.reads | runs[1].seen.reads
            return [
                Trial(fault, write, number, path)
                for (write, path), count in reads.items()
                for number in (1, 2)
                # A slow drain makes a tool ask again.
                if number <= count + (write in runs[0].seen.drain_writes)
                and write <= self.write_count
            ]
        count = self.write_count
        if fault == "slow_drain":
            count = int(any(one.maintenance.drained for one in runs))
        elif fault == "stale":
            count = int(any(one.is_stale for one in runs[0].seen.exchanges))
        elif fault in OF_DAEMONS:
            count = runs[0].played.other_write_count
        return [Trial(fault, number + 1) for number in range(count)]

    def _judge(self, trial: Trial) -> Result:
        run = self._run(trial)
        seen, played, checked = run.seen, run.played, run.checked
        ran, other = played.ran, played.other
        slow = ", with slow drains" if trial.read and run.maintenance.drained else ""
        text = f"{seen.hit or trial.name}{slow}: {played.ending}"
        result = Result(
            trial, "passed", text, ran, [x.text() for x in seen.exchanges], []
        )
        if not seen.hit:
            why = (
                "the read did not come"
                if trial.read
                else f"after only {seen.write_count} writes"
            )
            return result._replace(verdict="unreached", text=f"{text}, {why}")
        if other is not None and other.exit_code != 0:
            text += f" (-meanwhile: {other.ending})"
        is_hung = ran.exit_code is None or (
            other is not None and other.exit_code is None
        )
        # A tool that is run again must reach the clean state, whatever it says.
        is_owed = (ran.exit_code == 0 or played.is_restarted) and not (
            other and other.exit_code
        )
        early, found = ([], []) if is_hung else self._harms(trial, run, is_owed=is_owed)
        if harms := early + found:
            more = len(harms) - DIFFERENCES_TOLD_MAX
            harms[DIFFERENCES_TOLD_MAX:] = [f"and {more} more"] if more > 0 else []
            text += f", but {'; '.join(harms)}"
        is_wrong = is_hung or bool(found)
        if not is_wrong and checked is not None and checked.exit_code != 0:
            said = "".join(f": {one}" for one in checked.output.splitlines()[-1:])
            text, is_wrong = (
                f"{text}, and the check fails ({checked.ending}){said}",
                True,
            )
        if ran.exit_code and not is_wrong:
            left = self.expected.left_behind(_with_calls(run.state, run.calls))
            result = result._replace(verdict="failed", left_behind=left)
        if not (is_wrong or early):
            return result._replace(text=text)
        is_basic = trial.fault in FAULTS
        counts = self._is_strict or (is_basic and is_wrong)
        return result._replace(
            verdict="finding" if counts else "warning",
            text=text,
            needs_opt_in=is_basic and not is_wrong,
        )

    def _harms(
        self, trial: Trial, run: Run, *, is_owed: bool
    ) -> tuple[list[str], list[str]]:
        """Return the harms on the way, and those of the end state.

        More clean runs are asked first: two may agree by chance, as on a node that they choose.
        """
        orders: Sequence[Order] = (
            ("before", "after") if trial.fault == "meanwhile" else ("alone",)
        )
        cleans = [self._clean[one] for one in orders]
        state = _with_calls(run.state, run.calls)
        while True:
            early = _harms_on_the_way(
                run, [one for clean in cleans for one in clean.runs]
            )
            each = [
                one.differences(
                    run.state, run.calls, is_restarted=run.played.is_restarted
                )
                for one in cleans
            ]
            found = min(each, key=len) if is_owed else {}
            places = {(orders, one) for one in early | found}
            may_choose = bool(found) and any(
                len(one.runs) < CHOICE_RUNS_MAX and one.expected.is_other_choice(state)
                for one in cleans
            )
            if places <= self._confirmed and not may_choose:
                return [*early.values()], [*found.values()]
            self._confirmed |= places
            for order in orders:
                self._learn(order)

    def _learn(self, order: Order) -> Run:
        run = self._run(None, order)
        if order != "before" or run.played.ran.exit_code is None:
            run.played.ran.expect_success("the command")
        if self._tool.daemon and run.played.other is not None:
            run.played.other.expect_success("-meanwhile")
        if run.checked is not None:
            run.checked.expect_success("the check")
        if order in self._clean:
            self._clean[order].learn(run)
        else:
            self._clean[order] = _Clean(run, self._before)
        return run

    def _run(self, trial: Trial | None, order: Order = "alone") -> Run:
        testbed, limit_s, clean = self._testbed, self._limit_s, self._clean.get("alone")
        if clean and trial and trial.fault in ("slow_drain", "fail_read"):
            limit_s += SLOW_DRAIN_S * clean.runs[0].maintenance.drained

        def is_done(*, is_restarted: bool) -> bool:
            state, calls = testbed.states.look()[0], testbed.stubs.calls
            return bool(
                clean and not clean.differences(state, calls, is_restarted=is_restarted)
            )

        def play(seen: Injector) -> Played:
            if self._tool.daemon:
                return DaemonRun(testbed, self._tool, trial, seen).play(
                    limit_s, is_done
                )
            if trial is None:
                return self._player.play_clean(order, limit_s)
            return self._player.play(trial, seen, limit_s)

        return observed_run(testbed, self._tool, trial, play)


def _harms_on_the_way(run: Run, clean: Sequence[Run]) -> dict[object, str]:
    """Return what is wrong whatever the exit code and the end state, by a key for each."""
    harms: dict[object, str] = {}
    calls = [call for one in clean for call in one.calls]
    for call in (one for one in run.calls if one.busy_nodes):
        # A call that only this run makes may be its cry for help, unless all calls vary.
        alike = [one for one in calls if one.shape == call.shape]
        others = [one for one in calls if one.program == call.program]
        if not alike and len({one.shape for one in others}) == len(others):
            alike = others
        if alike and not any(one.busy_nodes or one.is_after_reopening for one in alike):
            nodes = ", ".join(call.busy_nodes)
            text = f"`{call.program} {call.text}` is called while work runs on {nodes}"
            harms.setdefault(call.shape, text)
    closed, usual = run.maintenance.closed or 0, [x.maintenance.closed for x in clean]
    if None not in usual and closed > (most := max(x or 0 for x in usual)):
        harms["closed"] = f"the nodes closed at once are {closed} in place of {most}"
    return harms


def _with_calls(state: EndState, calls: Iterable[Call]) -> EndState:
    counts = Counter((CALL + one.program, one.text) for one in calls)
    return state | {name: {"times": count} for name, count in counts.items()}


def _files() -> set[tuple[str, int]]:
    """Return the entries of the working directory, each with the time of its last change."""
    try:
        with os.scandir() as entries:
            kept = (one for one in entries if one.name != "__pycache__")
            return {
                (one.name, one.stat(follow_symlinks=False).st_mtime_ns) for one in kept
            }
    except OSError:
        return set()
