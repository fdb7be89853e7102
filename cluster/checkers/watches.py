"""Checks blocking reads: what each watcher was shown, and when.

The replayed log gives the state at each index. The servers' status reports give the
time: a server that has applied a change must wake its watchers. Timing is checked only
in periods without faults, since a fault may delay a correct server.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, pairwise
from operator import attrgetter
from typing import Final, NamedTuple

from msgspec.structs import replace

from cluster.checkers.load import Load
from cluster.checkers.log import Replay, Versions
from cluster.checkers.verdicts import Verdict, Wrong, inconclusive
from cluster.history import (
    ABSENT,
    NEVER,
    Answer,
    Fault,
    History,
    Operation,
    ServerState,
    Verb,
    Watch,
    find_gap,
)

FORWARD: Final = "watchers never go back"
SHOWN: Final = "watchers are shown what was so"
WOKEN: Final = "watchers are woken in time"
IN_VAIN: Final = "watchers are not woken in vain"
PROMISES: Final = (FORWARD, SHOWN, WOKEN, IN_VAIN)
CUT_OFF: Final = "watchers are told that their server is cut off"
WATCHES_MIN: Final = 20

LATE_NS: Final = 1_000_000_000
"""How late a server on a busy machine may send an answer that is due."""
ALONE_NS: Final = 4_000_000_000
"""How long an isolated server may still report a leader: a few election timeouts."""
WAIT_SHARE: Final = 17 / 16
"""The factor by which jitter can lengthen a blocking read's wait. Servers add up to a sixteenth, so
that waits do not all end together."""
ISOLATING: Final = frozenset({"isolate", "strand"})
ONE_WAY: Final = "is_one_way=True"
_UNIT: Final = "answers"


def check_watches(history: History) -> list[Verdict]:
    """Judge every answer to a blocking read."""
    answered = [one for one in history.watches if one.answer is Answer.DONE]
    servers = {one.server for one in history.watches}
    calm = {server: Calm(_until_recovered(history, server)) for server in servers}
    quiet = [
        one
        for one in history.watches
        if calm[one.server].holds(one.called_ns, _end_of(one))
    ]
    load = Load(history.servers)

    def verdict(promise: str, found: Iterable[Wrong], among: list[Watch]) -> Verdict:
        return load.judge(promise, list(found), len(among), _UNIT, least=WATCHES_MIN)

    verdicts = [
        verdict(FORWARD, _steps_back(answered), answered),
        verdict(IN_VAIN, _woken_in_vain(quiet), quiet),
    ]
    if cut_off := list(waits_on_cut_off(history.watches, history.faults)):
        verdicts.append(
            load.judge(CUT_OFF, list(told_nothing(cut_off)), len(cut_off), _UNIT)
        )
    if gap := find_gap(history.entries):
        return verdicts + [inconclusive(one, gap, 0, _UNIT) for one in (SHOWN, WOKEN)]
    replay = Replay(history.entries)
    verdicts.append(verdict(SHOWN, _shown_wrongly(answered, replay), answered))
    verdicts.append(verdict(WOKEN, _woken_late(quiet, replay, history.servers), quiet))
    return verdicts


def with_blocking_reads(history: History) -> History:
    """Return the history with its blocking reads among the operations, unless they are stale.

    A blocking read without a mode needs a place in the order like any other read.
    """
    reads = [
        Operation(
            op=one.client,
            client=one.client,
            verb=Verb.READ,
            node=one.node,
            called_ns=one.called_ns,
            returned_ns=one.returned_ns,
            answer=one.answer,
            index=one.index,
            seen=one.seen,
            server=one.server,
        )
        for one in history.watches
        if one.answer is Answer.DONE and not one.is_stale
    ]
    return replace(history, operations=[*history.operations, *reads])


def _until_recovered(history: History, server: str) -> list[Fault]:
    """Return the faults, each extended until `server` next served a fresh request.

    A fresh request is any but a stale read. Killed servers have to start and elect a leader first,
    however long that takes.
    """
    asked = [one for one in history.operations if one.server == server]
    if not asked:
        return history.faults
    served = sorted(
        (one.called_ns, one.returned_ns)
        for one in asked
        if one.answer is Answer.DONE and one.index and not one.is_stale
    )
    served.append((NEVER, NEVER))
    return [
        replace(one, ended_ns=served[bisect_right(served, (one.ended_ns, 0))][1])
        for one in history.faults
    ]


class Calm:
    """The periods of a run in which no fault was active, and none had just ended."""

    def __init__(self, faults: Sequence[Fault]) -> None:
        done = [one for one in faults if not one.skipped]
        spans = sorted((one.began_ns, one.ended_ns + LATE_NS) for one in done)
        self._begins = [begin for begin, _ in spans]
        self._ends = list(accumulate((end for _, end in spans), max))

    def holds(self, from_ns: int, to_ns: int) -> bool:
        """Say whether the whole interval was free of faults."""
        before = bisect_right(self._begins, to_ns)
        return before == 0 or self._ends[before - 1] < from_ns


def _end_of(watch: Watch) -> int:
    """Return when a watch was answered, or when it became overdue if that was earlier."""
    return min(watch.returned_ns, _over_ns(watch) + LATE_NS)


def _over_ns(watch: Watch) -> int:
    """Return when a watch's wait ends, with the largest jitter."""
    return watch.called_ns + int(watch.wait_ms * 1_000_000 * WAIT_SHARE)


def _wrong(watch: Watch, what: str, *contradicts: str) -> Wrong:
    whom = watch.node or "the list"
    return Wrong(
        what=f"{watch.client} watching {whom} on {watch.server} behind"
        f" {watch.asked_index} {what}",
        op=watch.client,
        contradicts=contradicts,
        at_ns=watch.returned_ns,
    )


def _late(watch: Watch, what: str, since_ns: int) -> Wrong:
    """Return the violation of a time limit that began at `since_ns`."""
    return replace(_wrong(watch, what), waited=(since_ns, watch.returned_ns))


def _steps_back(watches: Sequence[Watch]) -> Iterator[Wrong]:
    """Yield answers with index 0, or with a lower index than that server showed before.

    A different server may lag, and says so in its last-contact header. After a snapshot
    restore, indexes may start again.
    """
    newest: dict[tuple[str, str, int], int] = {}
    for watch in sorted(watches, key=lambda one: one.returned_ns):
        if watch.index == 0:
            yield _wrong(watch, "was told index 0, which makes it ask in a circle")
        session = watch.client, watch.server, watch.epoch
        known = newest.get(session, 0)
        is_current = not watch.is_stale and watch.last_contact_ms == 0
        if is_current and watch.knows_leader and not watch.epoch:
            known = max(known, watch.asked_index)
        if watch.index < known:
            yield _wrong(watch, f"was shown {watch.index}", f"entry {known}")
        newest[session] = max(known, watch.index)


def _woken_in_vain(watches: Sequence[Watch]) -> Iterator[Wrong]:
    """Yield answers that came before the wait was over, without a newer index."""
    for watch in watches:
        waited_ms = (watch.returned_ns - watch.called_ns) / 1e6
        is_news = watch.index > watch.asked_index or watch.asked_index == 0
        if watch.answer is Answer.DONE and not is_news and waited_ms < watch.wait_ms:
            yield _wrong(
                watch,
                f"was woken after {waited_ms:.0f} of {watch.wait_ms} ms for nothing",
            )


def _shown_wrongly(watches: Sequence[Watch], replay: Replay) -> Iterator[Wrong]:
    nothing = Versions()
    for watch in watches:
        versions = replay.nodes.get(watch.node, nothing)
        at = bisect_right(versions.indexes, watch.index) - 1
        since, state = versions.indexes[at], versions.states[at]
        is_unlike = state != watch.seen and (watch.seen or watch.node)
        if is_unlike or (since != watch.index and state != ABSENT):
            what = (
                f"was shown {watch.seen or 'a list'} of {watch.index},"
                f" the log says {state} since {since}"
            )
            yield _wrong(watch, what, f"entry {since}")


def _woken_late(
    watches: Sequence[Watch], replay: Replay, servers: Sequence[ServerState]
) -> Iterator[Wrong]:
    """Yield the watches answered too long after a change was applied, or after their wait ended."""
    nothing, time_of = Versions(), attrgetter("at_ns")
    samples = defaultdict(list)
    for state in servers:
        samples[state.server].append(state)
    for watch in watches:
        states = samples[watch.server]
        first = bisect_right(states, watch.called_ns, key=time_of)
        last = bisect_right(states, watch.returned_ns, key=time_of)
        due_ns, why = _over_ns(watch), "its wait was over"
        indexes = replay.nodes.get(watch.node, nothing).indexes
        later = bisect_right(indexes, watch.asked_index)
        for state in states[first:last] if later < len(indexes) else ():
            if state.applied_index >= indexes[later] and state.at_ns < due_ns:
                due_ns, why = state.at_ns, f"it had applied {indexes[later]}"
        held_up_ns = _held_up_ns(states[max(first - 1, 0) : last + 1], watch)
        if watch.returned_ns - due_ns > LATE_NS + held_up_ns:
            what = f"had no answer within {LATE_NS / 1e9:g} s after {why}"
            # A wait also ends late if the server was slow to begin it.
            since_ns = watch.called_ns if due_ns == _over_ns(watch) else due_ns
            yield _late(watch, what, since_ns)


def _held_up_ns(during: Sequence[ServerState], watch: Watch) -> int:
    """Return how long a watch's server was silent or starved of processor time.

    An overloaded machine delays everything, including the start of the watch.
    """
    gaps_ns = [after.at_ns - before.at_ns for before, after in pairwise(during)]
    if watch.answer is not Answer.DONE or len({one.term for one in during}) > 1:
        # Starved servers lose their leader, and a read then waits for the next one.
        gaps_ns.append(sum(one.starved_ns for one in during[1:]))
    return max(gaps_ns, default=0)


class CutOff(NamedTuple):
    """A watch on a server that was isolated in both directions from `since_ns` on."""

    watch: Watch
    since_ns: int


def waits_on_cut_off(
    watches: Sequence[Watch], faults: Sequence[Fault]
) -> Iterator[CutOff]:
    """Yield the watches that should have ended while their server was cut off.

    Only isolations that no other fault interferes with are considered.
    """
    done = [one for one in faults if not one.skipped]
    for fault in done:
        if fault.kind not in ISOLATING or ONE_WAY in fault.details:
            continue
        if len(fault.targets) != 1 or not fault.observed:
            continue  # several servers may elect a leader, and so may a single-server cluster
        began_ns, ended_ns = fault.began_ns, fault.ended_ns
        is_long = ended_ns > began_ns + ALONE_NS
        if not is_long or any(_interferes(other, fault) for other in done):
            continue
        for watch in watches:
            is_there = watch.server in fault.targets
            if is_there and began_ns + ALONE_NS < _end_alone(watch) < ended_ns:
                yield CutOff(watch, began_ns)


def _end_alone(watch: Watch) -> int:
    """Return when a watch on an isolated server was answered, or was overdue."""
    return min(watch.returned_ns, _over_ns(watch) + ALONE_NS)


def _interferes(other: Fault, fault: Fault) -> bool:
    """Say whether one fault can change what another does to its targets."""
    is_meanwhile = other.began_ns < fault.ended_ns and other.ended_ns > fault.began_ns
    if other is fault or not is_meanwhile:
        return False
    return not other.targets or not set(other.targets).isdisjoint(fault.targets)


def told_nothing(waits: Iterable[CutOff]) -> Iterator[Wrong]:
    """Yield watches on isolated servers that ended late, or reported a leader."""
    for watch, since_ns in waits:
        alone_s = (watch.returned_ns - since_ns) / 1e9
        if watch.returned_ns > _end_alone(watch):
            yield _late(
                watch, "had no answer, and the server was cut off", watch.called_ns
            )
        elif watch.answer is Answer.DONE and watch.knows_leader:
            yield _late(
                watch,
                f"was told that there is a leader, by a server cut off for {alone_s:.1f} s",
                since_ns,
            )
