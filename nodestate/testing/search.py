"""The search behind `nodestate test`, which finds a tool's bugs by running it with faults.

It runs the tool without faults, then once for each trial (one fault at one place), and judges each
run. A problem that the search observes is a *finding*, and makes the search fail. A problem that it
only infers is a warning, since a correct tool may show it too.

The search may add a task to a drained node, and let the stub of `sleep` really wait. If the tool
then fails without faults, the search goes on in the *plain scene*, which has neither.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from functools import cached_property
from itertools import chain, groupby, islice, zip_longest
from typing import Final, Literal, NamedTuple

from nodestate.testing.baseline import (
    NEEDS_SELF,
    Baseline,
    NoRequestError,
    where_it_hangs,
)
from nodestate.testing.end_states import Expectation
from nodestate.testing.fault_table import PAUSE
from nodestate.testing.harms import Harms, early_reboots, steady_lines
from nodestate.testing.programs import PRINTED_BYTES_MAX, CannotJudgeError, Ran
from nodestate.testing.runs import Run, Tool
from nodestate.testing.stubs import SLEEP
from nodestate.testing.testbed import PLAIN, Scene, Testbed
from nodestate.testing.trials import SLOW_DRAIN, SLOW_DRAIN_S, Trial

DIFFERENCES_TOLD_MAX: Final = 3
_ONLY_A_HOLD: Final = (
    "No read shows that somebody has closed a closed node again, so only a hold mends this race: "
    "see `nodestate node hold add`"
)

Verdict = Literal["passed", "failed", "finding", "warning", "unrepeated", "unreached"]
"""The judgement of one trial. "failed" means that the tool itself exited with an error,
"unrepeated" that a second run did not confirm the problem, and "unreached" that the fault never
hit."""


class Result(NamedTuple):
    """The result of one trial. `text` says what the fault hit, and what followed."""

    trial: Trial
    verdict: Verdict
    text: str
    ran: Ran
    requests: list[str]
    left_behind: list[str]
    """If the tool failed: what it left neither as before the run nor as after a clean run."""
    is_restarted: bool = False
    harms: frozenset[str] = frozenset()
    """The sentences that describe the harms; runs with equal sets went wrong in the same way.

    The set is empty for a mere hang or failed check, since two of those may have nothing in common.
    """
    scene: Scene = PLAIN
    ends_fault: bool = False
    """Whether a problem in this run is the last word on its fault, with no second run.

    That holds if the run can only warn, since such a fault often makes a tool hang until the time
    limit. It also holds after a hang under `pause`, which takes over a minute and is no chance.
    """


class Search:
    """Searches one tool for bugs: plans the trials, plays them, and gives each a verdict.

    Call `learn` first, then `play` for each of the `trials`. `named` has the faults that count
    although their runs have `must_be_named`. With `counts_inferred`, an inferred harm is a finding too.
    """

    def __init__(
        self,
        testbed: Testbed,
        tool: Tool,
        *,
        counts_inferred: bool = False,
        named: Collection[str] = (),
        may_add_work: bool = False,
    ) -> None:
        self._testbed = testbed
        self._tool = tool
        self._counts_inferred = counts_inferred
        self._named = named
        self._may_add_work = may_add_work
        scene = Scene(sleeps=SLEEP in testbed.stubs.names)
        if tool.shutdown and may_add_work:
            scene = scene._replace(busy_node_id=testbed.stubs.own_node_id)
        self._first = Baseline(testbed, tool, scene)
        self._baseline = self._first
        self._idle = self._first
        """The baseline without the task that the search adds. With `-shutdown` it has the task,
        which that flag needs."""
        self._confirmed: set[tuple[Scene, frozenset[str]]] = set()
        """The scene and the harms of each finding that a second run has confirmed."""
        self._early_shapes: set[object] = set()
        """The reboots and halts (by `Call.shape`) that interrupted a slow drain.

        They are too early even if the runs without faults do the same, so `gaps` does not list them
        as unjudged.
        """
        self._has_purged_in_drain = False
        self._has_other_failed = False
        self._unjudged: set[str] = set()
        """Descriptions of what could not be judged in particular runs, for `gaps`."""
        self.ended_faults: set[str] = set()
        """The faults whose remaining trials are skipped; see `Result.ends_fault`."""

    @property
    def expected(self) -> Expectation:
        return self._baseline.expected

    @property
    def write_count(self) -> int:
        return self._baseline.write_count

    @property
    def has_added_work(self) -> bool:
        return bool(self._baseline.scene.busy_node_id)

    @property
    def needs_own_node(self) -> bool:
        return self._baseline.needs_own_node

    def learn(
        self,
        on_long_run: Callable[[str], None] = lambda _: None,
        on_no_write: Callable[[], None] = lambda: None,
    ) -> None:
        """Run the command without faults, or raise `CannotJudgeError`.

        `on_long_run` is told what the command is doing, if its first run takes long.
        `on_no_write` is called before the second run, if the first has only read.
        """
        try:
            self._first.learn(on_long_run, on_no_write)
        except NoRequestError:
            raise
        except CannotJudgeError as error:
            if not self._turn_to_plain():
                if loss := self._first.own_node_loss:
                    raise CannotJudgeError(f"{error}\nAlso, {loss}") from None
                raise
        has_work = self.has_added_work or self._baseline.has_moved_work
        if self._may_add_work and not has_work:
            self._add_work()

    def _add_work(self) -> None:
        """Switch to a baseline with a task on the first node that the tool drains.

        The old baseline stays if the tool then fails, or drains no node with work.
        """
        idle = self._baseline
        if idle.first_drained_id not in self._testbed.simulated_ids:
            return
        scene = idle.scene._replace(busy_node_id=idle.first_drained_id)
        busy = Baseline(self._testbed, self._tool, scene)
        busy.limit_s = idle.limit_s
        try:
            busy.learn()
        except CannotJudgeError as error:
            reason = str(error).splitlines()[0]
            self._unjudged.add(f"runs with a task on the drained node, where {reason}")
            return
        if any(one.has_drained_work for one in busy.clean["alone"]):
            busy.changed_files = idle.changed_files
            self._idle = idle
            self._baseline = busy

    @cached_property
    def _plain(self) -> Baseline | None:
        """The baseline of the scene to which the search adds nothing; `None` if the tool fails."""
        if self._first.scene == PLAIN:
            return self._first
        plain = Baseline(self._testbed, self._tool, PLAIN)
        with suppress(CannotJudgeError):
            plain.learn()
            return plain
        return None

    def _turn_to_plain(self) -> bool:
        """Fall back to the plain scene after a clean run has failed; say if that worked."""
        if self._tool.shutdown or self._baseline.scene == PLAIN or self._plain is None:
            return False
        if self._baseline.scene.sleeps:
            self._unjudged.add("runs in which `sleep` waits: one failed without faults")
        self._baseline = self._plain
        return True

    def trials(self, faults: Collection[str]) -> list[Trial]:
        # A search without any trial exits with 2, and the added task must not cause that.
        if self.has_added_work and not self._baseline.trials(faults):
            self._baseline = self._idle
        return self._baseline.trials(faults)

    def limited(self, trials: Sequence[Trial], runs_max: int) -> list[Trial]:
        """Return at most `runs_max` of the trials, in their order; the faults take turns."""
        by_fault = [[*some] for _, some in groupby(trials, lambda one: one.fault)]
        in_turns = filter(None, chain.from_iterable(zip_longest(*by_fault)))
        chosen = {*islice(in_turns, runs_max)}
        if left_out := [first.fault for first, *_ in by_fault[runs_max:]]:
            self._unjudged.add(f"faults that -runs left out: {', '.join(left_out)}")
        return [one for one in trials if one in chosen]

    def estimate_s(self, trial: Trial) -> float:
        return self._baseline.estimate_s(trial)

    def play(self, trial: Trial) -> Result:
        """Play a trial, and return its result.

        A finding counts only if a second run confirms it, or if an earlier finding with the same
        harms was confirmed.
        """
        try:
            return self._play_twice(trial, self._baseline)
        except CannotJudgeError:
            if not self._turn_to_plain():
                raise
            return self._play_twice(trial, self._baseline)

    def _play_twice(self, trial: Trial, baseline: Baseline) -> Result:
        result = self._judge(trial, baseline)
        if result.verdict not in ("finding", "warning"):
            return result
        if result.ends_fault:
            self.ended_faults.add(trial.fault)
            return result
        is_finding = result.verdict == "finding"
        found = result.scene, result.harms
        if is_finding and found in self._confirmed:
            return result
        second = self._judge(trial, baseline)
        if second.verdict != result.verdict:
            return result._replace(verdict="unrepeated")
        if is_finding and result.harms and (second.scene, second.harms) == found:
            self._confirmed.add(found)
        return result

    def doubts(self) -> Iterator[str]:
        """Yield what looks wrong in the runs without faults, which the search takes as right."""
        if self.needs_own_node:
            yield f"{NEEDS_SELF}."
        if loss := self._baseline.own_node_loss:
            yield f"{loss}."
        if self._tool.daemon and self._sees_no_effect():
            yield (
                "the command did nothing that the search can compare, so a pass says little. "
                "Give it work with -setup or -meanwhile, and name its programs in -stub."
            )
        for objection in self._baseline.clean["alone"][0].seen.objections.sentences():
            yield f"without any fault, {objection}"
        if "before" not in self._baseline.clean:
            return
        endings = [one.played.ran for one in self._baseline.clean["before"]]
        if failed := next((one for one in endings if one.exit_code), None):
            yield (
                f"without any fault, the command fails after -meanwhile ({failed.ending}"
                f"{_last_line(failed)}). The state that it leaves then is taken as right."
            )
        for name in self._baseline.overruled(self._baseline.clean["before"][0]):
            yield (
                f"without any fault, the command opens node {name}, which -meanwhile had closed. "
                "That is taken as right; -faults closed judges it."
            )

    def gaps(self) -> Iterator[str]:
        """Yield a description of each thing that the search could not test or compare.

        What differs even between the runs without faults is not here, but in `expected.ignored`.
        """
        runs, stubs = self._baseline.clean["alone"], self._testbed.stubs.names
        calls = [call for run in runs for call in run.calls]
        done = [run.maintenance for run in runs]
        if self._sees_no_effect():
            yield "what the command is for: it makes no write, and calls no -stub"
        elif not (stubs or calls) and done[0].closed and not self._testbed.own_node:
            yield "what the command does to the machines: there is no -stub"
        for name in sorted({*stubs} - {SLEEP, *(one.program for one in calls)}):
            yield f"calls of {name}: no run without faults found it on the PATH"
        aimed = [one for one in calls if one.names_node or one.takes_machine_down]
        excused = {one.shape for one in aimed if one.may_meet_work}
        for shape in sorted(excused - self._early_shapes):
            yield f"whether `{shape}` comes too early: work may run there even without faults"
        if any(one.maintenance.drained and not one.has_drained_work for one in runs):
            yield "waiting for a drain: no drained node had work, so add some in -setup"
        if any(one.busy_purges for one in runs) and not self._has_purged_in_drain:
            yield "whether a purge comes too early: work runs on the node even without faults"
        if any(one.busy_purges is None for one in runs):
            yield "whether a purge meets work: the servers kept too few events"
        yield from self._gaps_of_script(runs)
        if any(one.closed is None for one in done):
            yield "how many nodes are closed at once: the servers kept too few events"
        if self._tool.daemon and not runs[0].played.other_write_count:
            yield "how the command follows changes: no -meanwhile makes any"
        if self._has_other_failed:
            yield "the state after runs in which -meanwhile exited with an error"
        yield from sorted(self._unjudged)
        if PAUSE in self.ended_faults:
            yield f"{PAUSE} after the first hang: other requests may lack a time limit too"
        for fault in sorted(self.ended_faults - {PAUSE}):
            yield f"{fault} after its first warning: -faults {fault} plays all its runs"
        if self._baseline.idle_faults:
            yield f"faults that had nothing to hit: {', '.join(self._baseline.idle_faults)}"
        if self._baseline.changed_files:
            yield f"files, which are not reset between runs: {', '.join(self._baseline.changed_files)}"

    def _gaps_of_script(self, runs: list[Run]) -> Iterator[str]:
        if self._tool.daemon:
            return
        seconds = min(one.played.ran.seconds for one in runs)
        if runs[0].maintenance.drained and seconds > SLOW_DRAIN_S:
            remedy = "-stub sleep shortens its sleeps"
            if SLEEP in self._testbed.stubs.names:
                remedy = "-stub sleep shortens only calls of the program `sleep`"
            yield (
                f"whether a sleep hides a missing wait: the command takes {seconds:.0f} s, "
                f"longer than a slow drain ({SLOW_DRAIN_S:g} s); {remedy}"
            )
        may_be_shutdown = self._testbed.own_node and not self._tool.shutdown
        if may_be_shutdown and self._baseline.leaves_drain:
            yield (
                "whether the exit comes too early: the command does not wait for a slow drain. "
                "In a shutdown script, that is a bug: give -shutdown"
            )
        if self.write_count:
            return
        if any(one.played.ran.printed is None for one in runs):
            yield f"the output: it is over {PRINTED_BYTES_MAX >> 20} MiB (PRINTED_BYTES_MAX)"
        elif runs[0].played.ran.printed and not steady_lines(runs):
            yield "the output: each of its lines differs between runs without faults"

    def _sees_no_effect(self) -> bool:
        runs = self._baseline.clean["alone"]
        if self.write_count or self._tool.check or any(run.calls for run in runs):
            return False
        return not (self._tool.shutdown or steady_lines(runs))

    def _judge(self, trial: Trial, baseline: Baseline) -> Result:
        run = baseline.run(trial)
        played, text = run.played, _what_happened(trial, run)
        requests = [one.text() for one in run.seen.exchanges]
        ran = played.ran._replace(printed="")  # all results are kept until the report
        result = Result(trial, "passed", text, ran, requests, [])
        result = result._replace(is_restarted=played.is_restarted, scene=baseline.scene)
        if not run.seen.hit:
            return result._replace(verdict="unreached")
        self._has_other_failed |= bool(played.other and played.other.exit_code)
        if excuse := _excuse(run):
            if (
                run.seen.purged
                and baseline.scene.busy_node_id
                and not self._tool.shutdown
            ):
                # The work that found no room may be only the task that the search has added, so
                # play again without that task.
                return self._judge(trial, self._idle)
            self._unjudged.add(excuse)
            return result._replace(
                verdict="failed" if played.ran.exit_code else "passed"
            )
        harms = Harms({}, {}, {}) if played.is_hung else baseline.harms(run)
        self._early_shapes |= harms.inferred.keys() & early_reboots(run)
        if trial.fault == SLOW_DRAIN.fault and not played.is_hung:
            self._has_purged_in_drain |= bool(run.purged_in_drain)
        purges = baseline.early_purges(run)
        sentences = [*dict.fromkeys([*purges, *harms.gravest_first(run.calls)])]
        text += _told(sentences)
        found = harms.at_the_end
        if found and run.seen.runs_meanwhile and baseline.is_lost_closing(run):
            text += f". {_ONLY_A_HOLD}"
        is_wrong = played.is_hung or run.seen.is_stuck or bool(found)
        if not is_wrong and run.checked and run.checked.exit_code != 0:
            said = _last_line(run.checked)
            sentences.append(f"the check fails ({run.checked.ending}){said}")
            text += f", and {sentences[-1]}"
            is_wrong = True
        if played.ran.exit_code and not is_wrong:
            left = baseline.left_behind(run)
            result = result._replace(verdict="failed", left_behind=left)
        has_harms = bool(purges) or any(harms)
        if not (is_wrong or has_harms):
            return result
        is_observed = is_wrong or bool(purges or harms.on_the_way)
        counts = is_observed or self._counts_inferred
        is_unasked = run.seen.must_be_named and trial.fault not in self._named
        return result._replace(
            verdict="finding" if counts and not is_unasked else "warning",
            ends_fault=is_unasked or run.seen.is_stuck,
            text=text,
            harms=frozenset(sentences if has_harms else ()),
        )


def _told(sentences: Sequence[str]) -> str:
    texts = [*sentences]
    more = len(texts) - DIFFERENCES_TOLD_MAX
    if more > 0:
        texts[DIFFERENCES_TOLD_MAX:] = [f"and {more} more"]
    return f", but {'; '.join(texts)}" if texts else ""


def _excuse(run: Run) -> str:
    """Return why a run in which the fault purged or closed a node cannot be judged, or `""`."""
    seen = run.seen
    if seen.closed and run.played.is_hung:
        return "a hang under closed: the command may rightly wait for that node to open"
    if seen.purged and run.maintenance.lacks_room and not seen.asks_for_missing:
        return "runs in which work found no room after a purge: give more -nodes"
    return ""


def _last_line(ran: Ran) -> str:
    return "".join(f": {one}" for one in ran.output.splitlines()[-1:])


def _what_happened(trial: Trial, run: Run) -> str:
    seen, other = run.seen, run.played.other
    is_slow = trial.fault == "fail_read" and run.maintenance.drained
    slow = ", with slow drains" if is_slow else ""
    hit = seen.hit or trial.name
    if (
        trial.fault == SLOW_DRAIN.fault
        and run.killed_work
        and not run.maintenance.drained
    ):
        hit = "no drain began, even without a fault"
    text = f"{hit}{slow}: {run.played.ending}{where_it_hangs(run)}"
    if other and other.exit_code != 0:
        text += f" (-meanwhile: {other.ending})"
    why = "without that read" if trial.read else f"after only {seen.write_count} writes"
    if seen.must_be_named or trial.fault == "stale":
        why = seen.miss or "with nothing to hit"
    return text if seen.hit else f"{text}, {why}"
