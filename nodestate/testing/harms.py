"""The rules that judge a run with a fault, mostly by comparing it to the runs without faults.

A harm is something that went wrong in the run. Most rules return `Sentences`: a sentence of the
report for each harm, under a key that is the same whenever that harm comes again.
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
    """What went wrong in one run, as sentences for the report in three groups."""

    inferred: Sentences
    """Harms that are only inferred: from the words of a stub's call, from a guess of the node that
    the call is aimed at, from the tool's exit, or from its output. They are findings only with
    `-strict` or `-self`."""
    on_the_way: Sentences
    """Harms during the run, which are wrong whatever the exit code and the end state."""
    at_the_end: Sentences
    """The ways in which the end state is wrong."""

    def gravest_first(self, calls: Iterable[Call]) -> list[str]:
        """Return all sentences, the gravest first: stub calls, then the exit, then the rest."""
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
    # A call that names no node may come from `-meanwhile`, which may also have moved the work.
    if not run.seen.runs_meanwhile:
        inferred |= _early_calls(_calls_without_node(run), clean, waits)
        if waits.waits_before_exit and not (inferred or on_the_way):
            inferred |= _early_exit(run, clean)
    return Harms(inferred, on_the_way, _wrong_state(run, clean, expected))


def early_reboots(run: Run) -> Sentences:
    """Return a harm for each reboot or halt of a node before the end of its slow drain.

    These are harms even if the runs without faults do the same. They are only inferred, since the
    tool may wait by asking the machine, where no simulated task shows.
    """
    if run.seen.trial.fault != SLOW_DRAIN.fault:
        return {}
    calls = [one for one in reversed(run.calls) if one.interrupted_node]
    return {x.shape: _too_early(x, [x.interrupted_node]) for x in calls}


def purges_in_drain(run: Run) -> Sentences:
    """Return a harm for each purge of a node before the end of its slow drain.

    These are harms even if the runs without faults do the same. So a handler that must purge at the
    end of a notice is reported if the notice is shorter than a slow drain.
    """
    if run.seen.trial.fault != SLOW_DRAIN.fault:
        return {}
    return {("purge", x): _PURGED_EARLY.format(x) for x in run.purged_in_drain}


def early_shutdown(run: Run, clean: Sequence[Run], node_name: str) -> Sentences:
    """Return a harm if a tool with `-shutdown` exited with 0 while work ran on its own node.

    Runs without faults are not judged themselves. If the tool exited early in one of them, the harm
    is returned for the run with the fault `slow_drain`.
    """
    text = _ENDS_EARLY.format(node_name)
    if run.killed_work and run.played.ran.exit_code == 0:
        return {_EXIT: text}
    if run.seen.trial.fault == SLOW_DRAIN.fault and any(x.killed_work for x in clean):
        return {_EXIT: f"without any fault, {text}"}
    return {}


def early_purges(run: Run, clean: Iterable[Run]) -> list[str]:
    """Return a sentence for each node that the tool purged while work ran on it.

    Returns nothing if a run without faults had such a purge too, or if that is unknown.
    """
    if any(one.busy_purges is None or one.busy_purges for one in clean):
        return []
    names = dict.fromkeys(run.busy_purges or ())
    return [_PURGED_EARLY.format(one) for one in names]


def _too_early(call: Call, node_names: Iterable[str]) -> str:
    typed = f"{call.program} {call.text}".rstrip()
    return f"`{typed}` is called while work runs on {', '.join(node_names)}"


def _alike(call: Call, clean: Sequence[Run]) -> list[Call]:
    """Return the stub calls of the clean runs that are comparable to `call`.

    These are the calls with the same `shape`, or else those of the same program whose shape is not
    in every clean run. If there are none, `call` may be the tool's way to report an error.
    """
    calls = [x for run in clean for x in run.calls if x.program == call.program]
    steady = set.intersection(*({x.shape for x in run.calls} for run in clean))
    same = [one for one in calls if one.shape == call.shape]
    return same or [one for one in calls if one.shape not in steady]


def _calls_without_node(run: Run) -> list[Call]:
    """Return the stub calls that name no node, and that can be judged as too early.

    Calls that only send a message are left out. If an attempt of the tool failed, only those of its
    calls are kept that take a machine down: the others may be a clean-up, as by a shell's `trap`.
    """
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
    """Return a harm if the tool exited while work still ran.

    The exit is judged like a stub's call: when a shutdown script exits, its machine goes down.
    It is a harm only if, in every run without faults, the tool exited with 0 while the node had no
    work and could get none (see `Call.may_meet_work`).
    """
    if run.exit is None or not run.exit.busy_nodes:
        return {}
    if any(one.exit is None or one.exit.may_meet_work for one in clean):
        return {}
    return {_EXIT: _ENDS_EARLY.format(run.exit.busy_nodes[0])}


def _too_many_closed(run: Run, clean: Sequence[Run]) -> Sentences:
    """Return a harm if more nodes were ineligible at once, those of `-meanwhile` included."""
    closed = run.maintenance.closed or 0
    usual = [one.maintenance.closed for one in clean]
    most = max(one or 0 for one in usual)
    if None in usual or closed <= most:
        return {}
    return {"closed": f"{counted(closed, 'closed node')} at once in place of {most}"}


def steady_lines(clean: Sequence[Run]) -> Counter[str]:
    """Return the output lines that all clean runs share, each with its lowest count in a run."""
    steady = _lines_of(clean[0])
    for run in clean[1:]:
        steady &= _lines_of(run)
    return steady


def _lines_of(run: Run) -> Counter[str]:
    lines = (run.played.ran.printed or "").splitlines()
    return Counter(filter(None, map(str.strip, lines)))


def _missing_output(run: Run, clean: Sequence[Run]) -> Sentences:
    """Return a harm if the tool's output lacks lines that every run without faults has printed.

    This applies only to a tool that makes no writes, and that has exited with 0 without repeating
    the read that the fault hit.
    """
    trial = run.seen.trial
    ran = run.played.ran
    if not trial.read or ran.exit_code != 0 or ran.printed is None:
        return {}
    place = trial.write, trial.path
    good_count = run.seen.reads[place] - run.seen.failed_read_count
    is_repeated = good_count >= min(x.seen.reads[place] for x in clean)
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
    """Return how the run's end state differs from the closest of the `expected` states."""
    is_restarted = run.played.is_restarted
    # Tolerate extra calls of programs that only `-self` has stubbed, such as `systemctl start`
    # before each try: the user has not asked to count them.
    harmless = [x for x in run.calls if x.is_implied and not x.takes_machine_down]
    excused = run.calls if is_restarted else harmless
    cries = as_records(one for one in excused if not _alike(one, clean))
    state = {name: run.state[name] for name in run.state if name not in cries}
    found = min((x.compared(state, may_repeat=is_restarted) for x in expected), key=len)
    repeatable = as_records(harmless)
    found = [x for x in found if not (x.is_repeat and x.where[:2] in repeatable)]
    return {one.where: one.text for one in found if run.played.owes_state}
