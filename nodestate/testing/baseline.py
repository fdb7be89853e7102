"""Runs a tool without faults, and compares its runs with faults to those clean runs.

A `Baseline` is valid for one `Scene`. The trials and their time limits also follow from it.
"""

import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import chain
from typing import Final

from nodestate.testing.daemons import DaemonRun
from nodestate.testing.end_states import EndState, Expectation, finder
from nodestate.testing.fault_table import (
    FAILOVER_TEST,
    FAULTS,
    PAUSE,
    CleanRuns,
    Limit,
    Pace,
)
from nodestate.testing.harms import (
    Harms,
    Sentences,
    early_purges,
    early_reboots,
    early_shutdown,
    harms_of,
    purges_in_drain,
)
from nodestate.testing.own_node import SELF_PATH, asks_for_own_node
from nodestate.testing.programs import CannotJudgeError
from nodestate.testing.runs import Order, Played, Run, ScriptPlayer, Tool, observed_run
from nodestate.testing.survivors import mistreated
from nodestate.testing.testbed import CLEAN_S_MAX, Scene, Testbed
from nodestate.testing.trials import SLOW_DRAIN, Injector, Trial, is_write, kind_of
from nodestate.testing.trouble_trials import FailoverTest
from nodestate.testing.waits import Waits, waits_in

HANG_S_MIN: Final = 30.0
HANG_FACTOR: Final = 5
"""By default, a run counts as hung once it has taken this many times as long as a clean run."""
DAEMON_WRITES_MAX: Final = 10
"""The maximum number of a daemon's writes that get a fault.

If the daemon makes more writes in its second run without faults, that number is the limit instead.
The first run is no guide: it is long, and may be full of periodic writes.
"""
CHOICE_RUNS_MAX: Final = 12
"""How many runs without faults must choose the same nodes before another choice counts as a bug."""
_EARLY_PURGE: Final = "early purge"
_ELIGIBILITY: Final = "SchedulingEligibility"
_NO_REQUEST: Final = (
    "the command sent no request to NOMAD_ADDR or NODESTATE_ADDR. It may have spoken to another "
    "cluster, such as one whose address is in its code. For 127.0.0.1:4646, give -port 4646"
)
_NO_WORK: Final = (
    "-shutdown: node {} has no work, so nothing was tested. Let -setup run a service there; "
    "system jobs do not count"
)
NEEDS_SELF: Final = (
    "the command asked for its own node, and has none, so nothing was tested of what it does "
    "there. With -self, it runs on a simulated node"
)


class NoRequestError(CannotJudgeError):
    """The tool sent no request to the test cluster.

    It may have spoken to a real cluster, and must not be run again.
    """


class Baseline:
    """Runs the tool in one scene, and judges its runs with faults against those without.

    Call `learn` first: it makes the runs without faults, which are kept in `clean`.
    """

    def __init__(self, testbed: Testbed, tool: Tool, scene: Scene) -> None:
        self._testbed = testbed
        self._tool = tool
        self.scene = scene
        self._player = ScriptPlayer(testbed, tool)
        self.limit_s = tool.timeout_s or (HANG_S_MIN if tool.daemon else CLEAN_S_MAX)
        self._before: EndState = {}
        self.clean: dict[Order, list[Run]] = {}
        self._expected: dict[Order, Expectation] = {}
        self._confirmed: set[object] = set()
        """The keys of the harms that have already been checked against a further clean run."""
        self._waits: Waits | None = None
        self._has_one_address = False
        self._fails_over: set[Trial] = set()
        self.changed_files: list[str] = []
        self.idle_faults: list[str] = []
        self.write_count = 0
        self.own_node_loss = ""

    @property
    def expected(self) -> Expectation:
        return self._expected["alone"]

    @property
    def first_drained_id(self) -> str:
        runs = self.clean.get("alone")
        return runs[0].maintenance.first_drained_id if runs else ""

    @property
    def _own_name(self) -> str:
        assert self._testbed.own_node is not None
        return self._testbed.own_node.name

    @property
    def has_moved_work(self) -> bool:
        return any(one.maintenance.has_moved_work for one in self.clean["alone"])

    @property
    def leaves_drain(self) -> bool:
        """Say whether the tool has exited with 0 in the middle of a slow drain."""
        return self._waits is not None and not self._waits.waits_before_exit

    def learn(
        self,
        on_long_run: Callable[[str], None] = lambda _: None,
        on_no_write: Callable[[], None] = lambda: None,
    ) -> None:
        """Run the command twice without faults, or raise `CannotJudgeError`."""
        self._testbed.reset(self.scene)
        self._before = self._testbed.states.at_rest()
        self.own_node_loss = self._testbed.own_node_loss()
        stubs = self._testbed.stubs
        if self._tool.shutdown and not stubs.work_on(stubs.own_node_id):
            raise CannotJudgeError(_NO_WORK.format(self._own_name))
        self._player.on_long_run = on_long_run
        files = _files()
        first = self._learn("alone")
        self.changed_files = sorted({name for name, _ in files ^ _files()})
        if not first.seen.exchanges:
            # The tool may be talking to a real cluster, so do not run it again.
            # The output may show another cause, such as a mistyped flag of `nomad`.
            raise NoRequestError(f"{_NO_REQUEST}\n{first.played.ran.output}".rstrip())
        if not first.seen.write_count and not self._lacks_own_node(first):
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
        self.limit_s = self._tool.timeout_s or max(HANG_S_MIN, HANG_FACTOR * slowest_s)

    def _lacks_own_node(self, run: Run) -> bool:
        has_asked = any(map(asks_for_own_node, run.seen.exchanges))
        return has_asked and self._testbed.own_node is None

    @property
    def needs_own_node(self) -> bool:
        """Say whether the tool seems to need `-self`.

        It does if its first run asked which node it runs on, had no such node, and changed nothing.
        """
        run = self.clean["alone"][0]
        return self._lacks_own_node(run) and not run.seen.has_written

    def trials(self, faults: Iterable[str]) -> list[Trial]:
        runs = self.clean["alone"]
        first, second = runs[:2]
        firsts = (first.seen.firsts | second.seen.firsts).values()
        clean = CleanRuns(
            write_count=self.write_count,
            meanwhile_write_count=first.played.other_write_count,
            reads=first.seen.reads | second.seen.reads,
            drain_writes=first.seen.drain_writes,
            has_drained=any(one.maintenance.drained for one in runs),
            stale_writes=self._stale_writes(first.seen),
            firsts=[one for one in firsts if one.aim.write <= self.write_count],
            answered={kind_of(one) for one in first.seen.exchanges if one.has_content},
            node_writes=sorted(first.seen.node_writes.keys() - first.seen.held_writes),
            hold_writes=first.seen.hold_writes,
            has_reopened=bool(self._reopened_node_id()),
            has_blocking_query=any(one.seen.blocking_count for one in runs),
        )
        by_fault = {fault: FAULTS[fault].trials(fault, clean) for fault in faults}
        if self._tool.shutdown:
            # Put `slow_drain` first, so that `-runs` cannot cut off the trial that judges the exit.
            by_fault.pop(SLOW_DRAIN.fault, None)
            by_fault = {SLOW_DRAIN.fault: [SLOW_DRAIN]} | by_fault
        self.idle_faults = [fault for fault, some in by_fault.items() if not some]
        return [trial for some in by_fault.values() for trial in some]

    def _stale_writes(self, seen: Injector) -> list[int]:
        if self._tool.daemon:
            return sorted(seen.stale_after_meanwhile - {0})
        by_kind: dict[object, int] = {}
        for number, write in enumerate(filter(is_write, seen.exchanges), 1):
            if number in seen.stale_after:
                by_kind.setdefault(kind_of(write), number)
        return [*by_kind.values()]

    def estimate_s(self, trial: Trial) -> float:
        """Guess how long a trial takes if it finds nothing."""
        run = self.clean["alone"][1]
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

    def _reopened_node_id(self) -> str:
        """Return the id of the first node that the tool makes ineligible and then eligible again.

        Returns `""` if its first clean run has no such node.
        """
        run = self.clean["alone"][0]
        written = [*run.seen.node_writes.values()]
        for node_id in run.maintenance.reopened:
            # In a daemon's run, `-meanwhile` may have made one of the two changes.
            if not run.played.other or written.count(node_id) > 1:
                return node_id
        return ""

    def overruled(self, run: Run) -> list[str]:
        """Return the nodes that `-meanwhile` makes ineligible, but the tool reopened in `run`."""
        if not self._reopened_node_id():
            return []
        alone = _nodes_that_are("eligible", self.clean["alone"][0].state)
        closed = _nodes_that_are("ineligible", self.clean["after"][0].state)
        return sorted(alone & closed & _nodes_that_are("eligible", run.state))

    def is_lost_closing(self, run: Run) -> bool:
        """Say whether the tool has lost a race with `-meanwhile` over a node's eligibility.

        That is the case if the tool made a node eligible in `run` after `-meanwhile` had made it
        ineligible, but leaves the same node ineligible when `-meanwhile` runs before the tool.
        """
        return bool({*self.overruled(run)} - {*self.overruled(self.clean["before"][0])})

    def left_behind(self, run: Run) -> list[str]:
        """Describe what a failed tool has left unfinished: running work, and partial changes.

        Changes that `-meanwhile` or the fault has made are left out.
        """
        return [*self._work_at_exit(run), *self._unfinished_changes(run)]

    def _work_at_exit(self, run: Run) -> list[str]:
        names = ", ".join(run.killed_work)
        return [f"work runs on {self._own_name} at the exit: {names}"] if names else []

    def _unfinished_changes(self, run: Run) -> list[str]:
        left = self.expected.left_behind(run.state)
        if run.seen.runs_meanwhile:
            beside_other = self._expected["after"].left_behind(run.state)
            return [one for one in left if one in beside_other]
        if name := run.seen.purged or run.seen.closed:
            # The fault has changed this node, and jobs change with their nodes. So take both to be
            # as they were before the run.
            usual = {
                record: fields
                for record, fields in self._before.items()
                if record == ("node", name) or record[0] == "job"
            }
            return self.expected.left_behind(run.state | usual)
        return left

    def _harms_of_purge(self, run: Run) -> Sentences:
        purged = run.seen.purged
        typed = " ".join(self._tool.command)
        if own_node := self._testbed.own_node:
            typed += f" {own_node.name}"
        node_id = run.seen.node_writes[run.seen.trial.write]
        # A tool whose command line names the purged node may rightly fail at every start.
        is_demanded = finder(typed, (purged, node_id[:8])).search(typed)
        if not run.played.owes_state or (run.played.ran.exit_code and is_demanded):
            return {}
        return {
            one: one for one in mistreated(run.state, self.expected, purged).values()
        }

    def harms(self, run: Run) -> Harms:
        """Return what went wrong in a run with a fault."""
        harms = self._compared(run)
        inferred = harms.inferred | early_reboots(run)
        # No tool can drain a purged node, or see its work end.
        if self._tool.shutdown and not run.seen.purged:
            inferred |= early_shutdown(run, self.clean["alone"], self._own_name)
        on_the_way = harms.on_the_way | purges_in_drain(run)
        return harms._replace(inferred=inferred, on_the_way=on_the_way)

    def early_purges(self, run: Run) -> list[str]:
        """Describe each purge of a node with running work that only the fault made the tool do.

        It does not matter how the run ended.

        Before the first such purge is reported, one more clean run is made: a tool that does not
        wait for its drains may have been lucky in the first two.
        """

        def found() -> list[str]:
            return early_purges(run, chain.from_iterable(self.clean.values()))

        if found() and _EARLY_PURGE not in self._confirmed:
            self._confirmed.add(_EARLY_PURGE)
            self._learn("alone")
        return found()

    def _compared(self, run: Run) -> Harms:
        """Return the harms that `run` has, and the runs without faults do not have.

        Before a new harm is reported, more clean runs are made: the first two may agree by chance,
        as on a node that the tool chooses at random.
        """
        if run.seen.closed:
            is_open = run.seen.closed in _nodes_that_are("eligible", run.state)
            opened: Sentences = {"opened": "the command has opened that node"}
            return Harms({}, {}, opened if is_open else {})
        if self._waits is None and self._depends_on_waits(run):
            self._learn_waits(run)
        if run.seen.purged:
            return Harms({}, {}, self._harms_of_purge(run))
        orders: tuple[Order, ...]
        orders = ("before", "after") if run.seen.runs_meanwhile else ("alone",)
        while True:
            clean = [one for order in orders for one in self.clean[order]]
            expected = [self._expected[order] for order in orders]
            harms = harms_of(run, clean, expected, self._waits or Waits())
            if self.needs_own_node and run.seen.trial.path == SELF_PATH:
                # The missing output is the tool's complaint that it has no node.
                harms = harms._replace(inferred={})
            places = {(orders, key) for some in harms for key in some}
            is_other = harms.at_the_end and any(
                one.is_other_choice(run.state) for one in expected
            )
            may_be_chance = is_other and len(clean) < CHOICE_RUNS_MAX
            if places <= self._confirmed and not may_be_chance:
                return harms
            self._confirmed |= places
            for order in orders:
                self._learn(order)

    def _depends_on_waits(self, run: Run) -> bool:
        """Say whether judging `run` may require knowing how the tool waits for a drain.

        Learning that takes a run with slow drains, which costs seconds.
        """
        if not self.has_moved_work:
            return False
        if run.seen.trial.fault == SLOW_DRAIN.fault:
            return True
        if any(one and one.busy_nodes for one in (*run.calls, run.exit)):
            return True
        differences = self.expected.compared(run.state)
        return run.played.owes_state and any(one.is_of_call for one in differences)

    def _learn_waits(self, run: Run) -> None:
        if run.seen.trial.fault != SLOW_DRAIN.fault:
            run = self.run(SLOW_DRAIN)
        self._waits = waits_in(run, self.clean["alone"])
        for order, (first, *others) in self.clean.items():
            expected = Expectation(first.state, self._before, self._waits.uncounted)
            for other in others:
                expected.learn(other.state)
            self._expected[order] = expected

    def _learn(self, order: Order) -> Run:
        run = self.run(None, order)
        try:
            if order != "before" or run.played.ran.exit_code is None:
                detail = "; ".join([where_it_hangs(run), *self._work_at_exit(run)])
                run.played.ran.expect_success("the command", detail)
            if self._tool.daemon and run.played.other is not None:
                run.played.other.expect_success("-meanwhile")
            if run.checked is not None:
                run.checked.expect_success("the check")
        except CannotJudgeError as error:
            if not run.seen.exchanges:
                raise NoRequestError(f"{error}\nAlso, {_NO_REQUEST}") from None
            texts = [str(error), *run.seen.objections.sentences()]
            if self._lacks_own_node(run):
                texts.append(NEEDS_SELF)
            raise CannotJudgeError("\nAlso, ".join(texts)) from None
        if order in self._expected:
            self._expected[order].learn(run.state)
        else:
            self._expected[order] = Expectation(run.state, self._before)
        self.clean.setdefault(order, []).append(run)
        return run

    def _limit_of(self, trial: Trial) -> float:
        first, second = self.clean["alone"][:2]
        limit = Limit(
            usual_s=self.limit_s,
            timeout_s=self._tool.timeout_s,
            drained_count=first.maintenance.drained,
            blocking_count=second.seen.blocking_count,
        )
        return FAULTS[trial.fault].limit_s(limit)

    def _knows_other_server(self, trial: Trial) -> bool:
        """Say whether the tool fails over at the trial's request; that may take a run.

        A yes holds only for that request: a script may use curl beside a program that fails over.
        A no is kept for all requests, to save runs. It can hide a bug, but never accuses a tool.
        """
        if not (self._has_one_address or trial in self._fails_over):
            test = trial._replace(fault=FAILOVER_TEST)
            seen = self._run(test, "alone", self.limit_s).seen
            assert isinstance(seen, FailoverTest)
            self._has_one_address = not seen.has_failed_over
            if seen.has_failed_over:
                self._fails_over.add(trial)
        return trial in self._fails_over

    def run(self, trial: Trial | None, order: Order = "alone") -> Run:
        if trial is None:
            return self._run(None, order, self.limit_s)
        trial = trial._replace(
            node_id=self._reopened_node_id(),
            is_of_daemon=self._tool.daemon,
            timeout_s=self._tool.timeout_s,
            fails_over=trial.fault == PAUSE and self._knows_other_server(trial),
        )
        return self._run(trial, order, self._limit_of(trial))

    def _run(self, trial: Trial | None, order: Order, limit_s: float) -> Run:
        testbed, tool = self._testbed, self._tool

        def play(seen: Injector) -> Played:
            testbed.stubs.follow(seen, self.first_drained_id)
            try:
                played = play_tool(seen)
            except CannotJudgeError:  # a daemon may have ended because of a 403
                self._expect_no_denial(seen)
                raise
            self._expect_no_denial(seen)
            return played

        def play_tool(seen: Injector) -> Played:
            if tool.daemon:
                daemon = DaemonRun(testbed, tool, seen)
                return daemon.play(self._expected.get("alone"), limit_s)
            if trial is None:
                return self._player.play_clean(seen, order, limit_s)
            return self._player.play(seen, limit_s)

        return observed_run(testbed, self.scene, tool, trial, play)

    def _expect_no_denial(self, seen: Injector) -> None:
        if self._tool.acl:
            seen.objections.expect_no_denial()


def _nodes_that_are(eligibility: str, state: EndState) -> set[str]:
    return {
        name
        for (kind, name), fields in state.items()
        if kind == "node" and fields.get(_ELIGIBILITY) == eligibility
    }


def where_it_hangs(run: Run) -> str:
    return f"; {run.seen.last_activity()}" if run.played.ran.exit_code is None else ""


def _files() -> set[tuple[str, int]]:
    """Return the entries of the working directory, each with the time of its last change."""
    with suppress(OSError), os.scandir() as entries:
        kept = (one for one in entries if one.name != "__pycache__")
        return {(x.name, x.stat(follow_symlinks=False).st_mtime_ns) for x in kept}
    return set()
