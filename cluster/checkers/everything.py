"""All verdicts on a history, whichever engine wrote it."""

from cluster.checkers.bodies import check_bodies
from cluster.checkers.linearizability import check_by_search
from cluster.checkers.log import check_by_log
from cluster.checkers.replay import check_work
from cluster.checkers.servers import check_faults, check_progress, check_replicas
from cluster.checkers.watches import check_watches
from cluster.history import History, Operation, Remark, Watch
from cluster.verdicts import Verdict, Wrong, violated


def check_history(history: History) -> list[Verdict]:
    """Judge a run: operations, watchers, work, servers, and whether the faults were any.

    Where there is no log, the search alone judges operations.
    """
    verdicts = check_by_log(history) if history.entries else []
    answers: list[Operation | Watch] = [*history.operations, *history.watches]
    shown = [one for one in answers if one.digest]
    if shown and history.entries:
        # Other servers may count changes that ours do not, or leave out some.
        verdicts.append(check_bodies(shown))
    verdicts.append(check_by_search(history))
    if history.watches:
        verdicts += check_watches(history)
    verdicts += check_work(history)
    verdicts += check_replicas(history)
    if history.faults:
        verdicts += [check_progress(history), check_faults(history.faults)]
    return verdicts + _repeat_remarks(history.remarks)


def _repeat_remarks(remarks: list[Remark]) -> list[Verdict]:
    """Return what the driver saw itself, as verdicts."""
    found: dict[str, list[Wrong]] = {}
    for remark in remarks:
        wrong = Wrong(what=remark.text, at_ns=remark.at_ns)
        found.setdefault(remark.promise, []).append(wrong)
    return [
        violated(promise, wrong, len(wrong), "remarks")
        for promise, wrong in found.items()
    ]
