"""A model of one node's conditions, which tells whether a log entry really changes them.

The lab's clients send no alerts, use no ACLs and stay below the limit of conditions, so the model
leaves out alerts, ACLs and that limit.
"""

from typing import Final, NamedTuple

from cluster.history import Change, Reported, Verb
from nodestate.model.conditions import SERVERS_SOURCE, UNREACHABLE

SUSPECTED: Final = Reported(UNREACHABLE, healthy=False, source=SERVERS_SOURCE)
HEARD: Final = Reported(UNREACHABLE, healthy=True, source=SERVERS_SOURCE)


class _Condition(NamedTuple):
    report: Reported
    until_ns: int = 0
    is_expired: bool = False


class Conditions:
    """The conditions of one node."""

    def __init__(self) -> None:
        self._known: dict[str, _Condition] = {}

    def take(self, change: Change) -> bool:
        """Apply a `SUSPECT`, `REPORT` or `EXPIRE` change, and say whether any condition changed."""
        before = dict(self._known)
        if change.verb is Verb.EXPIRE:
            self._expire(change.at_ns)
        elif change.verb is Verb.REPORT:
            for report in change.reports:
                self._report(report, change)
        elif SUSPECTED in change.reports:
            self._known[UNREACHABLE] = _Condition(SUSPECTED)
        else:
            self.end_suspicion()
        return self._known != before

    def end_suspicion(self) -> None:
        if self._known.get(UNREACHABLE) == _Condition(SUSPECTED):
            self._known[UNREACHABLE] = _Condition(HEARD)

    def _expire(self, at_ns: int) -> None:
        for name, one in self._known.items():
            if 0 < one.until_ns <= at_ns:
                self._known[name] = _Condition(one.report, is_expired=True)

    def _report(self, report: Reported, change: Change) -> None:
        known = self._known.get(report.name)
        until_ns = change.at_ns + report.ttl * 3 // 2 if report.ttl else 0
        if known is not None:
            is_of_another = known.report.source != report.source
            if known.report == SUSPECTED or (is_of_another and change.spares_others):
                return
            # A repeated report moves the condition's expiry only if the expiry is less than one TTL
            # away, or was set by a clock that was ahead.
            lasts = change.at_ns + report.ttl <= known.until_ns <= until_ns + report.ttl
            if known.report == report and lasts:
                return
        if report.healthy is None:
            self._known.pop(report.name, None)
        else:
            self._known[report.name] = _Condition(report, until_ns)
