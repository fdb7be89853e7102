"""Runs every checker on a history, from simulated or real servers."""

from cluster.checkers.followers import check_followers
from cluster.checkers.jobs import check_work
from cluster.checkers.linearizability import STEPS_MAX, check_by_search
from cluster.checkers.log import check_bodies, check_by_log
from cluster.checkers.played import check_played
from cluster.checkers.registers import ENGINE as REGISTERS, check_registers
from cluster.checkers.servers import (
    check_faults,
    check_progress,
    check_replacements,
    check_replicas,
)
from cluster.checkers.variables import check_variables
from cluster.checkers.verdicts import Verdict, Wrong, inconclusive, violated
from cluster.checkers.watches import check_watches
from cluster.history import LAB_WORKS, History, Operation, Part, Remark, Watch


def check_history(history: History, *, steps_max: int = STEPS_MAX) -> list[Verdict]:
    """Check operations, watchers, jobs, servers, and that the faults took effect.

    Without a log, only the linearizability search checks the operations.
    """
    if history.run.engine == REGISTERS:
        return check_registers(history) + _repeat_remarks(history.remarks)
    verdicts = check_by_log(history) if history.entries else []
    answers: list[Operation | Watch] = [*history.operations, *history.watches]
    shown = [one for one in answers if one.digest]
    if shown and history.entries:
        # Only where we have the log: a foreign server may move its indexes differently.
        verdicts.append(check_bodies(shown))
    verdicts.append(check_by_search(history, steps_max=steps_max))
    if history.watches:
        verdicts += check_watches(history)
    if Part.FOLLOWERS in history.run.parts:
        verdicts += check_followers(history)
    verdicts += check_work(history)
    verdicts += check_variables(history)
    verdicts += check_replicas(history)
    verdicts += check_replacements(history)
    verdicts += check_played(history)
    kinds_min = history.run.fault_kinds_min
    if history.faults or kinds_min:
        verdicts += [check_progress(history), check_faults(history.faults, kinds_min)]
    return verdicts + _repeat_remarks(history.remarks)


def _repeat_remarks(remarks: list[Remark]) -> list[Verdict]:
    """Turn the lab's remarks into verdicts; a failure of the lab is inconclusive."""
    found: dict[str, list[Wrong]] = {}
    for remark in remarks:
        wrong = Wrong(what=remark.text, at_ns=remark.at_ns)
        found.setdefault(remark.promise, []).append(wrong)
    return [
        inconclusive(promise, wrong[0].what, len(wrong), "failures")
        if promise == LAB_WORKS
        else violated(promise, wrong, len(wrong), "remarks")
        for promise, wrong in found.items()
    ]
