"""Lists the promises about nodes that fall silent, and checks when a node is marked down.

Which nodes could be heard is taken from the injected faults (`presence`), and which work was harmed
from the machines' processes. `silent_work` checks what happens to a silent node's work, `returns`
that a node's return does no harm, and `suspects` what service lookups and templates are told. Each
exception to a promise is named at its check.
"""

from collections.abc import Iterator
from typing import Final

from cluster.checkers.hosts import GRAIN_S
from cluster.checkers.instances import FIRST_BEAT_S_MAX
from cluster.checkers.presence import DEFAULT_SILENCE_S_MIN, Fleet, Presence
from cluster.checkers.raft import Judge, Violation

# Nodes
REACHED: Final = "a node that reaches a server of the majority is never down"
TOLD: Final = "no node is down before the TTL that it was told, and the grace"
RETIRED: Final = "a machine that was drained and switched off is not waited for"
CLEARED: Final = "once faults end, no node stays suspected or in doubt"
# Their work
TAKEN_BACK: Final = "work that was not replaced runs on when its node returns"
CALLED_OFF: Final = "work that was replaced, stopped, changed, drained, given up or collected stays lost"
MENDED: Final = "the work of a single dead machine runs elsewhere in time"
WAITED_FOR: Final = "a cut of most nodes, or an outage of all servers, stops nothing"
ONE_STAYS: Final = "of two copies of an instance, one stays"
FOLLOWED: Final = "for 30 s after its return, a node replaces no work of silent nodes"
MOVES: Final = "30 s after a node's return, stateless work of silent nodes moves there"
USED: Final = "a node that has returned takes new work at once"
# Their return
WITH_ITS_DATA: Final = "sticky work stays with its data on a node that is back"
SERVES_ON: Final = "a take-back stops no instance that serves"
DEAD_PORTS: Final = "lost work whose address is gone does not come back to fail"
FINISHED: Final = (
    "batch work that finished in a silence is not repeated after the return"
)
# Their services
HARMLESS: Final = "suspicion stops no task"
NOTICED: Final = "a dead machine leaves the healthy answers in time"
NAMED: Final = "a tag or a datacenter keeps its name while its instances are suspected"

_NEED_DEFAULT_TTLS: Final = (
    *(REACHED, MENDED, ONE_STAYS, MOVES, USED),
    *(WITH_ITS_DATA, SERVES_ON, DEAD_PORTS, FINISHED),
)
_NEED_DOUBTS: Final = (TAKEN_BACK, WAITED_FOR, FOLLOWED)
_END_AT_A_RESTORE: Final = (
    *(TAKEN_BACK, CALLED_OFF, MENDED, WAITED_FOR, ONE_STAYS, FOLLOWED, MOVES, USED),
    *(FINISHED, HARMLESS, NOTICED, NAMED),
)


def find_unjudged(fleet: Fleet) -> dict[str, str]:
    """Return the promises above whose checks were wholly or partly off, each with the reason."""
    found: dict[str, str] = {}
    if fleet.is_restored:
        found |= dict.fromkeys(_END_AT_A_RESTORE, "the check ends at a restore")
    if not fleet.config.network_doubt_s:
        found |= dict.fromkeys(_NEED_DOUBTS, "network_doubt_s is 0")
    if not fleet.has_default_ttls:
        found |= dict.fromkeys(_NEED_DEFAULT_TTLS, "the heartbeat TTL is too short")
    return found


class LivenessJudge:
    """Checks that no node is marked down too early, or while it reaches the servers.

    It also checks that the servers do not wait for a retired node, and that no node stays suspected
    or in doubt once the faults have ended.
    """

    def __init__(self, judge: Judge, fleet: Fleet) -> None:
        self._judge = judge
        self._fleet = fleet

    def on_silent(self, node: Presence) -> None:
        if node.has_missed_heartbeats:
            self._check_down(node)
            self._check_retired(node)

    def _check_down(self, node: Presence) -> None:
        host = node.host
        now_s = self._fleet.now_s()
        self._judge.count("missed heartbeats judged")
        due_s = node.ttl_began_s + node.ttl_s + self._fleet.config.heartbeat_grace_s
        if now_s < due_s - GRAIN_S:
            host.blame(TOLD, f"the node is down {due_s - now_s:.2f} s early")
        if host.in_contact_for_s() > FIRST_BEAT_S_MAX:
            host.blame(REACHED, "the node is down, and all servers are in reach")
        if not self._fleet.has_default_ttls:
            return
        for name, since_s in node.reached_since_s.items():
            if min(now_s - since_s, host.serving_for_s()) > DEFAULT_SILENCE_S_MIN:
                host.blame(REACHED, f"the node is down, and {name} is in reach")

    def _check_retired(self, node: Presence) -> None:
        was_retired = node.absence is not None and node.absence.was_retired
        if not (was_retired and self._fleet.is_retired(node)):
            return
        self._judge.count("retired nodes judged")
        record = node.host.node()
        if record is not None and record.doubted_until:
            node.host.blame(RETIRED, "the node is closed and empty, and is in doubt")

    def unfinished(self) -> Iterator[Violation]:
        for one in self._fleet.state.nodes.values():
            if one.id not in self._fleet.nodes:
                continue  # a client has registered this node, so no agent will ever be heard
            if one.is_unreachable or one.doubted_until:
                what = "suspected" if one.is_unreachable else "in doubt"
                yield Violation(CLEARED, f"{one.name} is {what}")
