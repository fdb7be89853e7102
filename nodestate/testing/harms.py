"""The rules that judge a run with a fault, mostly by comparing it to the runs without faults.

Each rule returns sentences, by keys that are the same whenever the same harm comes again.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from nodestate.testing.end_states import Expectation, counted, shown
from nodestate.testing.runs import Run
from nodestate.testing.stubs import Call, Effect, as_records
from nodestate.testing.trials import SLOW_DRAIN
from nodestate.testing.waits import Waits

Sentences = dict[object, str]
_EXIT: Final = ("exit",)
_ENDS_EARLY: Final = "the command ends while work runs on {}"
_PURGED_EARLY: Final = "node {} is purged while work runs on it"


class Harms(NamedTuple):
    """What went wrong in one run."""

    inferred: Sentences
    """From a call's words or guessed node, the exit or the output. Only `-strict` and `-self` count these."""
    on_the_way: Sentences
    """Wrong whatever the exit code and the end state."""
    at_the_end: Sentences

    def gravest_first(self, calls: Iterable[Call]) -> list[str]:
        """Return the sentences; those of calls lead, and that of the exit is next."""
        ranked = sorted(
            calls, key=lambda x: (x.ends_machine_now, x.effect), reverse=True
        )
        keys = [*(one.shape for one in ranked), _EXIT]
        texts = [some[key] for key in keys for some in self if key in some]
        texts += [text for some in self for text in some.values()]
        return [*dict.fromkeys(texts)]


def harms_of(
    run: Run, clean: Sequence[Run], expected: Sequence[Expectation], waits: Waits
) -> Harms:
    named = [one for one in run.calls if one.names_node]
    on_the_way = _early_calls(named, clean, waits) | _too_many_closed(run, clean)
    inferred = _missing_output(run, clean)
    # A call without a node may be one of `-meanwhile`, which may also have moved the work.
    if not run.seen.runs_meanwhile:
        inferred |= _early_calls(_calls_without_node(run), clean, waits)
        if waits.waits_before_exit and not (inferred or on_the_way):
            inferred |= _early_exit(run, clean)
    return Harms(inferred, on_the_way, _wrong_state(run, clean, expected))


def interrupted_drains(run: Run) -> Sentences:
    """Return the purges and reboots during a slow drain, whatever the clean runs do."""
    if run.seen.trial.fault != SLOW_DRAIN.fault:
        return {}
    calls = [one for one in reversed(run.calls) if one.interrupted_node]
    harms: Sentences = {x.shape: _too_early(x, [x.interrupted_node]) for x in calls}
    return harms | {("purge", x): _PURGED_EARLY.format(x) for x in run.purged_in_drain}


def early_shutdown(run: Run, clean: Sequence[Run], node_name: str) -> Sentences:
    """Judge the exit under `-shutdown`. Clean runs get no verdict, so `slow_drain` tells theirs."""
    text = _ENDS_EARLY.format(node_name)
    if run.killed_work and run.played.ran.exit_code == 0:
        return {_EXIT: text}
    if run.seen.trial.fault == SLOW_DRAIN.fault and any(x.killed_work for x in clean):
        return {_EXIT: f"without any fault, {text}"}
    return {}


def early_purges(run: Run, clean: Iterable[Run]) -> list[str]:
    """Return a sentence for each purge under work, if no clean run can have had one."""
    if any(one.busy_purges is None or one.busy_purges for one in clean):
        return []
    names = dict.fromkeys(run.busy_purges or ())
    return [_PURGED_EARLY.format(one) for one in names]


def _too_early(call: Call, node_names: Iterable[str]) -> str:
    typed = f"{call.program} {call.text}".rstrip()
    return f"`{typed}` is called while work runs on {', '.join(node_names)}"


def _alike(call: Call, clean: Sequence[Run]) -> list[Call]:
    """Return the clean runs' calls of the same kind; one without any may be a cry for help."""
    calls = [x for run in clean for x in run.calls if x.program == call.program]
    steady = set.intersection(*({x.shape for x in run.calls} for run in clean))
    same = [one for one in calls if one.shape == call.shape]
    return same or [one for one in calls if one.shape not in steady]


def _calls_without_node(run: Run) -> list[Call]:
    """Leave out messages, and what a start that fails may call to clean up, as from a `trap`."""
    failed_count = run.played.first_start_call_count
    if run.played.ran.exit_code != 0:
        failed_count = len(run.calls)
    kept = [one for one in run.calls[:failed_count] if one.takes_machine_down]
    kept += run.calls[failed_count:]
    return [x for x in kept if not x.names_node and x.effect is not Effect.MESSAGE]


def _early_calls(
    calls: Iterable[Call], clean: Sequence[Run], waits: Waits
) -> Sentences:
    busy = [x for x in calls if x.busy_nodes and x.key not in waits.meant_for_drain]
    harms: Sentences = {}
    for call in {one.shape: one for one in reversed(busy)}.values():
        alike = _alike(call, clean)
        comparable = (one for one in alike if one.names_node or not call.names_node)
        if alike and not any(one.may_meet_work for one in comparable):
            harms[call.shape] = _too_early(call, call.busy_nodes)
    return harms


def _early_exit(run: Run, clean: Sequence[Run]) -> Sentences:
    """Judge the exit like a call: that of a shutdown script lets its machine go down."""
    if run.exit is None or not run.exit.busy_nodes:
        return {}
    if any(one.exit is None or one.exit.may_meet_work for one in clean):
        return {}
    return {_EXIT: _ENDS_EARLY.format(run.exit.busy_nodes[0])}


def _too_many_closed(run: Run, clean: Sequence[Run]) -> Sentences:
    closed = run.maintenance.closed or 0
    usual = [one.maintenance.closed for one in clean]
    most = max(one or 0 for one in usual)
    if None in usual or closed <= most:
        return {}
    return {"closed": f"{counted(closed, 'closed node')} at once in place of {most}"}


def steady_lines(clean: Sequence[Run]) -> Counter[str]:
    """Return the lines that every run has printed, as often as each has."""
    steady = _lines_of(clean[0])
    for run in clean[1:]:
        steady &= _lines_of(run)
    return steady


def _lines_of(run: Run) -> Counter[str]:
    lines = (run.played.ran.printed or "").splitlines()
    return Counter(filter(None, map(str.strip, lines)))


def _missing_output(run: Run, clean: Sequence[Run]) -> Sentences:
    """Judge a tool that only reads, and has exited with 0 without repeating its failed read."""
    trial = run.seen.trial
    ran = run.played.ran
    if not trial.read or ran.exit_code != 0 or ran.printed is None:
        return {}
    place = trial.write, trial.path
    is_repeated = run.seen.reads[place] > min(x.seen.reads[place] for x in clean)
    if is_repeated or any(one.seen.write_count for one in clean):
        return {}
    missing = steady_lines(clean) - _lines_of(run)
    if not missing:
        return {}
    first = next(iter(missing))
    text = f"the output lacks the line {shown(first)}"
    if missing.total() > 1:
        text += f" and {missing.total() - 1} more"
    return {("output", first): text}


def _wrong_state(
    run: Run, clean: Sequence[Run], expected: Sequence[Expectation]
) -> Sentences:
    """Return how the end state differs from the nearest right one."""
    is_restarted = run.played.is_restarted
    # Such as `systemctl start` before each try, which nobody has asked to count.
    harmless = [x for x in run.calls if x.is_implied and not x.takes_machine_down]
    excused = run.calls if is_restarted else harmless
    cries = as_records(one for one in excused if not _alike(one, clean))
    state = {name: run.state[name] for name in run.state if name not in cries}
    found = min((x.compared(state, may_repeat=is_restarted) for x in expected), key=len)
    repeatable = as_records(harmless)
    found = [x for x in found if not (x.is_repeat and x.where[:2] in repeatable)]
    return {one.where: one.text for one in found if run.played.owes_state}
