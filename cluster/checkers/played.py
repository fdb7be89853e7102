"""Checks that the lab did what the scenario asks for: a verdict covers only what was played."""

from typing import Final

from cluster.checkers.verdicts import Verdict, held, inconclusive, not_judged
from cluster.history import NEVER, History

PLAYED: Final = "every step was played"
JUDGED: Final = "every answer was judged"
CLIENTS: Final = "clients ran during the faults"


def check_played(history: History) -> list[Verdict]:
    """Return the verdicts on whether the whole scenario was played and checked.

    Skipped steps, answers that could not be checked, and a lack of clients are each inconclusive.
    Each promise whose check was off is named as not judged.
    """
    coverage = history.coverage
    if coverage is None:
        return []
    if coverage.skipped:
        advice = "change or remove those steps, or give them more time"
        reason = "skipped " + "; ".join([*coverage.skipped, advice])
        verdicts = [inconclusive(PLAYED, reason, coverage.played_count, "steps")]
    else:
        verdicts = [held(PLAYED, coverage.played_count, "steps")]
    if coverage.unmodelled:
        reason = "the lab's model cannot follow " + "; ".join(
            f"{node or 'the list of nodes'} through {entry}"
            for node, entry in coverage.unmodelled.items()
        )
        reason += "; let clients use other nodes than the agents, and watch no list"
        verdicts.append(inconclusive(JUDGED, reason))
    if not (coverage.has_clients or _has_requests(history)):
        reason = "no client ran: give the scenario a `workload` or `operations`"
        verdicts.append(inconclusive(CLIENTS, reason))
    return verdicts + [not_judged(*one) for one in coverage.unjudged.items()]


def _has_requests(history: History) -> bool:
    # After healing the lab sends requests of its own, even in a run without clients.
    healed_ns = history.run.healed_ns or NEVER
    calls_ns = [one.called_ns for one in history.operations]
    calls_ns += [one.called_ns for one in history.variables]
    return min(calls_ns, default=NEVER) < healed_ns
