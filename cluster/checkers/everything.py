"""Runs every checker on a history, from simulated or real servers."""

from typing import Final

from msgspec.structs import replace

from cluster.checkers.blame import check_blame
from cluster.checkers.followers import check_followers
from cluster.checkers.jobs import REST, bodies_of, check_work, without_early_ends
from cluster.checkers.launches import GO_ON
from cluster.checkers.linearizability import STEPS_MAX, check_by_search
from cluster.checkers.load import Load
from cluster.checkers.log import LINEARIZABLE, ONE_BODY, check_bodies, check_by_log
from cluster.checkers.played import check_played
from cluster.checkers.registers import ENGINE as REGISTERS, check_registers
from cluster.checkers.registry import REGISTRY
from cluster.checkers.servers import (
    check_faults,
    check_progress,
    check_replacements,
    check_replicas,
)
from cluster.checkers.unmodelled import modelled_part
from cluster.checkers.variables import check_variables
from cluster.checkers.verdicts import Result, Verdict, Wrong, inconclusive, not_judged
from cluster.checkers.watches import check_watches, with_blocking_reads
from cluster.history import (
    LAB_WORKS,
    History,
    Operation,
    Part,
    Remark,
    Run,
    Watch,
    find_gap,
)

_LAB_FAILED: Final = "run again, and report the seed if the lab fails again"


def check_history(history: History, *, steps_max: int = STEPS_MAX) -> list[Verdict]:
    """Check operations, watchers, jobs, servers, and that the faults took effect.

    Without a log, only the linearizability search checks the operations, and the promises that need
    the log are inconclusive.
    """
    load = Load(history.servers)
    if history.run.engine == REGISTERS:
        return check_registers(history) + _repeat_remarks(history.remarks, load)
    bodies = bodies_of(history)
    modelled = modelled_part(without_early_ends(history, bodies))
    ordered = with_blocking_reads(modelled)
    verdicts = check_by_log(ordered)
    answers: list[Operation | Watch] = [*history.operations, *history.watches]
    shown = [one for one in answers if one.digest]
    if shown and history.entries:
        # Compare bodies only if we have the log: a foreign server may advance its indexes
        # differently.
        verdicts.append(check_bodies(shown))
    elif shown:
        verdicts.append(not_judged(ONE_BODY, "there is no log to judge by"))
    verdicts = _with_search(verdicts, check_by_search(ordered, steps_max=steps_max))
    if history.watches:
        verdicts += check_watches(modelled)
    if Part.FOLLOWERS in history.run.parts:
        verdicts += check_followers(history)
    verdicts += [_under_load(one, history.run, load) for one in check_work(history)]
    if not find_gap(history.entries):
        verdicts += check_blame(bodies)
    verdicts += check_variables(history)
    verdicts += check_replicas(history)
    verdicts += check_replacements(history)
    verdicts += check_played(history)
    kinds_min = history.run.fault_kinds_min
    if history.faults or kinds_min:
        verdicts += [check_progress(history), check_faults(history.faults, kinds_min)]
    return verdicts + _repeat_remarks(history.remarks, load)


def _with_search(verdicts: list[Verdict], search: Verdict) -> list[Verdict]:
    """Add the search's verdict. Linearizability holds only if both checks of it came to an end."""
    if search.result is Result.INCONCLUSIVE:
        reason = f"the log shows an order, but see `{search.promise}`"
        verdicts = [
            inconclusive(one.promise, reason, one.checked_count)
            if one.promise == LINEARIZABLE and one.result is Result.HELD
            else one
            for one in verdicts
        ]
    return [*verdicts, search]


def _under_load(verdict: Verdict, run: Run, load: Load) -> Verdict:
    """Make a verdict on jobs inconclusive if the work was only late, on a busy machine.

    Verdicts on jobs come from the log, which lacks the lab's times, so the period of the wait is
    taken from `run`. Only the first violation needs a look. Violations about work that is left at
    the end of the log are listed last, so if the first violation is of that kind, all are.
    """
    if verdict.first is None:
        return verdict
    waits = {
        REST: run.waited_for_rest,
        REGISTRY: run.waited_for_rest,
        GO_ON: (0, run.duration_ns),
    }
    waited = waits.get(verdict.promise, verdict.first.waited)
    if not load.excuses(waited):
        return verdict
    late = replace(verdict.first, waited=waited)
    return load.judge(verdict.promise, [late], verdict.checked_count, verdict.unit)


def _repeat_remarks(remarks: list[Remark], load: Load) -> list[Verdict]:
    """Return verdicts for the violations that the lab saw directly during the run.

    A failure of the lab itself is inconclusive.
    """
    found: dict[str, list[Wrong]] = {}
    for remark in remarks:
        wrong = Wrong(what=remark.text, at_ns=remark.at_ns, waited=remark.waited)
        found.setdefault(remark.promise, []).append(wrong)
    return [
        inconclusive(promise, f"{wrong[0].what}; {_LAB_FAILED}", len(wrong), "failures")
        if promise == LAB_WORKS
        else load.judge(promise, wrong, len(wrong), "remarks")
        for promise, wrong in found.items()
    ]
