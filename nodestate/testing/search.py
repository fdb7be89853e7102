"""Finds a tool's bugs: runs it without faults, then once for each trial, and judges."""

import os
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Final, Literal, NamedTuple

from nodestate.testing.daemons import DaemonRun
from nodestate.testing.end_states import EndState, Expectation, counted, finder
from nodestate.testing.programs import CannotJudgeError, Ran
from nodestate.testing.runs import Order, Played, Run, ScriptPlayer, Tool, observed_run
from nodestate.testing.stubs import Call, as_records
from nodestate.testing.survivors import mistreated
from nodestate.testing.testbed import CLEAN_S_MAX, Testbed
from nodestate.testing.trials import FAULTS, CleanRuns, Injector, Limit, Pace, Trial

HANG_S_MIN: Final = 30.0
HANG_FACTOR: Final = 5
"""By default a run hangs if it takes so many times as long as without faults."""
DAEMON_WRITES_MAX: Final = 10
"""Of a daemon's first run, which is long and may be full of writes by the clock."""
CHOICE_RUNS_MAX: Final = 12
"""So many runs without faults must choose the same nodes before another choice is a finding."""
DIFFERENCES_TOLD_MAX: Final = 3
_ELIGIBILITY: Final = "SchedulingEligibility"
_NO_REQUEST: Final = (
    "the command sent no request to NOMAD_ADDR or NODESTATE_ADDR. It may have spoken to another "
    "cluster, such as one whose address is in its code"
)
_ONLY_A_HOLD: Final = (
    "No read shows that somebody has closed a closed node again, so only a hold mends this race: "
    "see `nodestate node hold add`"
)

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
    is_restarted: bool = False


class Search:
    """The runs of one tool; `learn` comes first. `named` has the faults that the user named."""

    def __init__(
        self,
        testbed: Testbed,
        tool: Tool,
        *,
        is_strict: bool = True,
        named: Collection[str] = (),
    ) -> None:
        self._testbed = testbed
        self._tool = tool
        self._is_strict = is_strict
        self._named = named
        self._player = ScriptPlayer(testbed, tool)
        self._limit_s = tool.timeout_s or (HANG_S_MIN if tool.daemon else CLEAN_S_MAX)
        self._before: EndState = {}
        self._clean: dict[Order, list[Run]] = {}
        self._expected: dict[Order, Expectation] = {}
        self._confirmed: set[object] = set()
        """Harms of runs with faults that a clean run after them did not have."""
        self._changed_files: list[str] = []
        self._idle_faults: list[str] = []
        self._has_other_failed = False
        self._unjudged: set[str] = set()
        """What runs with a purged or closed node have left open, for `gaps`."""
        self.write_count = 0
        self.ended_faults: set[str] = set()
        """Faults that were not named, and have warned once. Their other trials are left out."""

    @property
    def expected(self) -> Expectation:
        return self._expected["alone"]

    def learn(
        self,
        on_long_run: Callable[[str], None] = lambda _: None,
        on_no_write: Callable[[], None] = lambda: None,
    ) -> None:
        """Run the command twice without faults, or raise `CannotJudgeError`.

        `on_long_run` is told what the command is doing, if its first run takes long.
        `on_no_write` is called between the two runs, if the first has only read.
        """
        self._testbed.reset()
        self._before = self._testbed.states.at_rest()
        self._player.on_long_run, files = on_long_run, _files()
        first = self._learn("alone")
        self._changed_files = sorted({name for name, _ in files ^ _files()})
        if not first.seen.exchanges:  # it may talk to a real cluster: not once more
            raise CannotJudgeError(_NO_REQUEST)
        if not first.seen.write_count:
            on_no_write()
        runs = first, self._learn("alone")
        self.write_count = max(one.seen.write_count for one in runs)
        if self._tool.daemon:
            most = max(runs[1].seen.write_count, DAEMON_WRITES_MAX)
            self.write_count = min(self.write_count, most)
            return
        if self._tool.meanwhile:
            self._learn("before")
            self._learn("after")
        slowest_s = max(one.played.ran.seconds for one in runs)
        self._limit_s = self._tool.timeout_s or max(HANG_S_MIN, HANG_FACTOR * slowest_s)

    def trials(self, faults: Iterable[str]) -> list[Trial]:
        runs = self._clean["alone"]
        first, second = runs[:2]
        clean = CleanRuns(
            write_count=self.write_count,
            meanwhile_write_count=first.played.other_write_count,
            reads=first.seen.reads | second.seen.reads,
            drain_writes=first.seen.drain_writes,
            has_drained=any(one.maintenance.drained for one in runs),
            has_stale_read=any(one.is_stale for one in first.seen.exchanges),
            node_writes=sorted(first.seen.node_writes.keys() - first.seen.held_writes),
            hold_writes=first.seen.hold_writes,
            has_reopened=bool(self._reopened_node_id()),
            has_blocking_query=any(one.seen.blocking_count for one in runs),
        )
        by_fault = {fault: FAULTS[fault].trials(fault, clean) for fault in faults}
        self._idle_faults = [fault for fault, some in by_fault.items() if not some]
        return [trial for some in by_fault.values() for trial in some]

    def estimate_s(self, trial: Trial) -> float:
        """Guess how long a trial takes if it finds nothing."""
        run = self._clean["alone"][1]
        fault = FAULTS[trial.fault]
        seconds = run.seconds + fault.delay_s(run.maintenance.drained)
        if not self._tool.daemon:
            return seconds
        limit_s = self._limit_of(trial)
        pace = Pace(limit_s, run.seen.longest_watch_s(), run.played.other_write_count)
        # Only the long first run had this read, so the daemon must run on until it comes.
        if run.seen.reads[trial.write, trial.path] < trial.read:
            seconds += min(pace.watch_s, limit_s)
        return seconds - run.played.overtime_s + fault.daemon_delay_s(pace)

    def play(self, trial: Trial) -> Result:
        """Play a trial; a finding counts only if it comes again."""
        result = self._judge(trial)
        if result.verdict not in ("finding", "warning"):
            return result
        if result.verdict == "warning" and FAULTS[trial.fault].must_be_named:
            # Such a fault often makes a tool hang until the time limit, and it can only warn.
            self.ended_faults.add(trial.fault)
            return result
        is_repeated = self._judge(trial).verdict == result.verdict
        return result if is_repeated else result._replace(verdict="unrepeated")

    def doubts(self) -> Iterator[str]:
        """Yield what looks wrong in the runs without faults, which the search takes as right."""
        if self._tool.daemon and self._sees_no_effect():
            yield (
                "the command did nothing that the search can compare, so a pass says little. "
                "Give it work with -setup or -meanwhile, and name its programs in -stub."
            )
        if "before" not in self._clean:
            return
        endings = [one.played.ran for one in self._clean["before"]]
        if failed := next((one for one in endings if one.exit_code), None):
            yield (
                f"without any fault, the command fails after -meanwhile ({failed.ending}"
                f"{_last_line(failed)}). The state that it leaves then is taken as right."
            )
        for name in self._overruled(self._clean["before"][0]):
            yield (
                f"without any fault, the command opens node {name}, which -meanwhile had closed. "
                "That is taken as right; -faults closed judges it."
            )

    def gaps(self) -> Iterator[str]:
        """Yield what the search could not compare, beside what clean runs differ in."""
        runs, stubs = self._clean["alone"], self._testbed.stubs.names
        calls = [call for run in runs for call in run.calls]
        done = [run.maintenance for run in runs]
        if self._sees_no_effect():
            yield "what the command is for: it makes no write, and calls no -stub"
        elif not stubs and done[0].closed:
            yield "what the command does to the machines: there is no -stub"
        for name in sorted({*stubs} - {one.program for one in calls}):
            yield f"calls of {name}: no run without faults found it on the PATH"
        for shape in sorted({one.shape for one in calls if one.may_meet_work}):
            yield f"whether `{shape}` comes too early: work may run there even without faults"
        if any(one.drained and not one.has_moved_work for one in done):
            yield "waiting for a drain: no drained node had work, so add some in -setup"
        if any(one.closed is None for one in done):
            yield "how many nodes are closed at once: the servers kept too few events"
        if self._tool.daemon and not runs[0].played.other_write_count:
            yield "how the command follows changes: no -meanwhile makes any"
        if self._has_other_failed:
            yield "the state after runs in which -meanwhile exited with an error"
        yield from sorted(self._unjudged)
        for fault in sorted(self.ended_faults):
            yield f"{fault} after its first warning: -faults {fault} plays all its runs"
        if self._idle_faults:
            yield f"faults that had nothing to hit: {', '.join(self._idle_faults)}"
        if self._changed_files:
            yield f"files, which are not reset between runs: {', '.join(self._changed_files)}"

    def _sees_no_effect(self) -> bool:
        has_calls = any(run.calls for run in self._clean["alone"])
        return not (has_calls or self.write_count or self._tool.check)

    def _reopened_node_id(self) -> str:
        """Return the first node that the tool closes and opens again, or `""`."""
        run = self._clean["alone"][0]
        written = [*run.seen.node_writes.values()]
        for node_id in run.maintenance.reopened:
            # Beside a daemon, one of the two writes may be that of `-meanwhile`.
            if not run.played.other or written.count(node_id) > 1:
                return node_id
        return ""

    def _overruled(self, run: Run) -> list[str]:
        """Return the nodes that `-meanwhile` closes, and that the tool has opened in this run."""
        if not self._reopened_node_id():
            return []
        alone = _nodes_that_are("eligible", self._clean["alone"][0].state)
        closed = _nodes_that_are("ineligible", self._clean["after"][0].state)
        return sorted(alone & closed & _nodes_that_are("eligible", run.state))

    def _judge(self, trial: Trial) -> Result:
        run = self._run(trial)
        played, text = run.played, _what_happened(trial, run)
        requests = [one.text() for one in run.seen.exchanges]
        result = Result(trial, "passed", text, played.ran, requests, [])
        result = result._replace(is_restarted=played.is_restarted)
        if not run.seen.hit:
            return result._replace(verdict="unreached")
        self._has_other_failed |= bool(played.other and played.other.exit_code)
        if excuse := _excuse(run):
            self._unjudged.add(excuse)
            return result._replace(
                verdict="failed" if played.ran.exit_code else "passed"
            )
        early, found = ([], []) if played.is_hung else self._harms(run)
        if harms := early + found:
            more = len(harms) - DIFFERENCES_TOLD_MAX
            harms[DIFFERENCES_TOLD_MAX:] = [f"and {more} more"] if more > 0 else []
            text += f", but {'; '.join(harms)}"
        if found and run.seen.runs_meanwhile and self._is_lost_closing(run):
            text += f". {_ONLY_A_HOLD}"
        is_wrong = played.is_hung or bool(found)
        if not is_wrong and run.checked and run.checked.exit_code != 0:
            said = _last_line(run.checked)
            text += f", and the check fails ({run.checked.ending}){said}"
            is_wrong = True
        if played.ran.exit_code and not is_wrong:
            left = self._left_behind(run)
            result = result._replace(verdict="failed", left_behind=left)
        if not (is_wrong or early):
            return result
        is_basic = FAULTS[trial.fault].is_basic
        result = result._replace(text=text, needs_opt_in=is_basic and not is_wrong)
        counts = self._is_strict or (is_basic and is_wrong)
        if FAULTS[trial.fault].must_be_named:
            counts = trial.fault in self._named
        return result._replace(verdict="finding" if counts else "warning")

    def _is_lost_closing(self, run: Run) -> bool:
        """Say whether the tool overrules `-meanwhile` in mid-run, but not if that runs first."""
        return bool(
            {*self._overruled(run)} - {*self._overruled(self._clean["before"][0])}
        )

    def _left_behind(self, run: Run) -> list[str]:
        """Return what a tool that failed has left, without the work of others."""
        left = self.expected.left_behind(run.state)
        if run.seen.runs_meanwhile:
            beside_other = self._expected["after"].left_behind(run.state)
            return [one for one in left if one in beside_other]
        if name := run.seen.purged or run.seen.closed:
            # Jobs follow the nodes, so they are as before for this purpose too.
            usual = {
                record: fields
                for record, fields in self._before.items()
                if record == ("node", name) or record[0] == "job"
            }
            return self.expected.left_behind(run.state | usual)
        return left

    def _harms_of_purge(self, run: Run) -> list[str]:
        purged = run.seen.purged
        typed = " ".join(self._tool.command)
        node_id = run.seen.node_writes[run.seen.trial.write]
        # A tool that is told to work on this very node may refuse at every start.
        is_demanded = finder(typed, (purged, node_id[:8])).search(typed)
        if not run.played.owes_state or (run.played.ran.exit_code and is_demanded):
            return []
        return [*mistreated(run.state, self.expected, purged).values()]

    def _harms(self, run: Run) -> tuple[list[str], list[str]]:
        """Return the harms on the way, and those of the end state.

        More clean runs are asked first: two may agree by chance, as on a node that they choose.
        """
        if run.seen.purged:
            return [], self._harms_of_purge(run)
        if run.seen.closed:
            is_open = run.seen.closed in _nodes_that_are("eligible", run.state)
            return [], ["the command has opened that node"] if is_open else []
        orders: tuple[Order, ...]
        orders = ("before", "after") if run.seen.runs_meanwhile else ("alone",)
        while True:
            clean = [one for order in orders for one in self._clean[order]]
            expected = [self._expected[order] for order in orders]
            early = _harms_on_the_way(run, clean)
            found = _harms_at_the_end(run, clean, expected)
            places = {(orders, key) for key in early | found}
            is_other = found and any(x.is_other_choice(run.state) for x in expected)
            may_be_chance = is_other and len(clean) < CHOICE_RUNS_MAX
            if places <= self._confirmed and not may_be_chance:
                return [*early.values()], [*found.values()]
            self._confirmed |= places
            for order in orders:
                self._learn(order)

    def _learn(self, order: Order) -> Run:
        run = self._run(None, order)
        try:
            if order != "before" or run.played.ran.exit_code is None:
                run.played.ran.expect_success("the command", _where_it_hangs(run))
            if self._tool.daemon and run.played.other is not None:
                run.played.other.expect_success("-meanwhile")
            if run.checked is not None:
                run.checked.expect_success("the check")
        except CannotJudgeError as error:
            if run.seen.exchanges:
                raise
            raise CannotJudgeError(f"{error}\nAlso, {_NO_REQUEST}") from None
        if order in self._expected:
            self._expected[order].learn(run.state)
        else:
            self._expected[order] = Expectation(run.state, self._before)
        self._clean.setdefault(order, []).append(run)
        return run

    def _limit_of(self, trial: Trial) -> float:
        first, second = self._clean["alone"][:2]
        limit = Limit(
            usual_s=self._limit_s,
            timeout_s=self._tool.timeout_s,
            drained_count=first.maintenance.drained,
            blocking_count=second.seen.blocking_count,
        )
        return FAULTS[trial.fault].limit_s(limit)

    def _run(self, trial: Trial | None, order: Order = "alone") -> Run:
        testbed, tool, limit_s = self._testbed, self._tool, self._limit_s
        if trial is not None:
            limit_s = self._limit_of(trial)
            trial = trial._replace(node_id=self._reopened_node_id())

        def play(seen: Injector) -> Played:
            if tool.daemon:
                daemon = DaemonRun(testbed, tool, seen)
                return daemon.play(self._expected.get("alone"), limit_s)
            if trial is None:
                return self._player.play_clean(seen, order, limit_s)
            return self._player.play(seen, limit_s)

        return observed_run(testbed, tool, trial, play)


def _nodes_that_are(eligibility: str, state: EndState) -> set[str]:
    return {
        name
        for (kind, name), fields in state.items()
        if kind == "node" and fields.get(_ELIGIBILITY) == eligibility
    }


def _excuse(run: Run) -> str:
    """Return why a run with a purged or closed node cannot be judged, if so."""
    seen = run.seen
    if seen.closed and run.played.is_hung:
        return "a hang under closed: the command may rightly wait for that node to open"
    if seen.purged and run.maintenance.lacks_room and not seen.asks_for_missing:
        return "runs in which work found no room after a purge: give more -nodes"
    return ""


def _last_line(ran: Ran) -> str:
    return "".join(f": {one}" for one in ran.output.splitlines()[-1:])


def _where_it_hangs(run: Run) -> str:
    return f"; {run.seen.last_activity()}" if run.played.ran.exit_code is None else ""


def _what_happened(trial: Trial, run: Run) -> str:
    seen, other = run.seen, run.played.other
    is_slow = trial.fault == "fail_read" and run.maintenance.drained
    slow = ", with slow drains" if is_slow else ""
    text = f"{seen.hit or trial.name}{slow}: {run.played.ending}{_where_it_hangs(run)}"
    if other and other.exit_code != 0:
        text += f" (-meanwhile: {other.ending})"
    why = "without that read" if trial.read else f"after only {seen.write_count} writes"
    if FAULTS[trial.fault].must_be_named:
        why = seen.miss or "with nothing to hit"
    return text if seen.hit else f"{text}, {why}"


def _alike(call: Call, clean: Sequence[Run]) -> list[Call]:
    """Return the clean runs' calls of the same kind; one without any may be a cry for help."""
    calls = [x for run in clean for x in run.calls if x.program == call.program]
    steady = set.intersection(*({x.shape for x in run.calls} for run in clean))
    same = [one for one in calls if one.shape == call.shape]
    return same or [one for one in calls if one.shape not in steady]


def _harms_on_the_way(run: Run, clean: Sequence[Run]) -> dict[object, str]:
    """Return what is wrong whatever the exit code and the end state, by a key for each."""
    harms: dict[object, str] = {}
    for call in {one.shape: one for one in run.calls[::-1] if one.busy_nodes}.values():
        alike = _alike(call, clean)
        if alike and not any(one.may_meet_work for one in alike):
            nodes = ", ".join(call.busy_nodes)
            text = f"`{call.program} {call.text}` is called while work runs on {nodes}"
            harms[call.shape] = text
    closed, usual = run.maintenance.closed or 0, [x.maintenance.closed for x in clean]
    if None not in usual and closed > (most := max(x or 0 for x in usual)):
        harms["closed"] = f"{counted(closed, 'closed node')} at once in place of {most}"
    return harms


def _harms_at_the_end(
    run: Run, clean: Sequence[Run], expected: Sequence[Expectation]
) -> dict[object, str]:
    """Return how the end state differs from the nearest right one."""
    is_restarted = run.played.is_restarted
    cries = as_records(x for x in run.calls if is_restarted and not _alike(x, clean))
    state = {name: run.state[name] for name in run.state if name not in cries}
    found = min((x.compared(state, may_repeat=is_restarted) for x in expected), key=len)
    return {one.where: one.text for one in found if run.played.owes_state}


def _files() -> set[tuple[str, int]]:
    """Return the entries of the working directory, each with the time of its last change."""
    with suppress(OSError), os.scandir() as entries:
        kept = (one for one in entries if one.name != "__pycache__")
        return {(x.name, x.stat(follow_symlinks=False).st_mtime_ns) for x in kept}
    return set()
