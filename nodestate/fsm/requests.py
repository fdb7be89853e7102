"""Deduplication: a repeated request gets its first outcome and is not applied again.

The table `sessions` (Raft thesis, section 6.3) has the outcomes of each server's proposals for
as long as the server may retry them. A request's floor is the lowest sequence number that its
server still waits for. Outcomes below it are forgotten, and a proposal whose outcome may have
been forgotten is refused as stale.

The table `idempotency_keys` keeps a caller's key until the newer keys weigh `KEYS_MAX` in all, or
the leader expires the key (`KeyExpiry`).
"""

from typing import Final

from msgspec.structs import replace

from nodestate.fsm.state import State
from nodestate.model.command import Command, ReportAllocations
from nodestate.model.event import SettingUpdated
from nodestate.model.outcome import (
    KEY_NOT_ACTIVE,
    KEY_REUSED,
    STALE_REQUEST,
    Accepted,
    IdempotencyKey,
    KeptKey,
    Origin,
    Outcome,
    RefusalCode,
    Refused,
    Remembered,
    Request,
    Session,
)
from nodestate.model.settings import StateVersion
from nodestate.model.versions import DEPLOYMENTS_VERSION

OUTCOMES_MAX: Final = 100_000
"""How many outcomes a session keeps. A proposer is never more than this many proposals ahead of its
oldest open one, so no outcome that it waits for is dropped."""
SESSIONS_MAX: Final = 64
SESSION_ENTRIES_MIN: Final = 100_000
"""A session used within this many entries is kept, even beyond `SESSIONS_MAX`. That is
longer than any proposer waits."""
KEYS_MAX: Final = 50_000
"""The limit on the total weight of the stored idempotency keys. A key weighs 1, plus 1 for each
registration and evaluation in its outcome."""
KEY_AGE_NS: Final = 24 * 3600 * 1_000_000_000

_STALE: Final = Refused(RefusalCode.STALE_REQUEST, STALE_REQUEST)
_REUSED: Final = Refused(RefusalCode.KEY_REUSED, KEY_REUSED)


# The proposer's id


def find_remembered(state: State, origin: Origin) -> Remembered | None:
    """Return a proposal's outcome, `None` if it is unknown or forgotten."""
    session = state.sessions.get((origin.server_id, origin.boot_id))
    return None if session is None else session.outcomes.get(origin.sequence)


def decide_request(state: State, request: Request) -> Outcome | None:
    """Return the first outcome of a repeated request, a refusal if it is stale, else `None`.

    `None` means that the request is new, and is to be applied. It is stale if its outcome may
    have been forgotten: its sequence number is below a floor, or its session was dropped.
    """
    origin = request.origin
    session = state.sessions.get((origin.server_id, origin.boot_id))
    if session is None:
        # A floor above 1 means that the session existed and was dropped.
        is_new = request.floor == 1 and origin.sequence >= 1
        return None if is_new else _STALE
    remembered = session.outcomes.get(origin.sequence)
    if remembered is not None:
        return remembered.outcome
    if origin.sequence < session.floor or origin.sequence < request.floor:
        return _STALE
    return None


def evolve_request_answered(
    state: State, request: Request, outcome: Outcome, index: int
) -> None:
    """Store a new request's outcome, and drop the session's outcomes below the request's floor.

    If the session then has more than `OUTCOMES_MAX` outcomes, the oldest eighth is dropped too.
    """
    origin = request.origin
    session = state.sessions.get((origin.server_id, origin.boot_id))
    if session is None:
        _forget_sessions(state, index)
        session = Session()
        state.sessions[origin.server_id, origin.boot_id] = session
    if request.floor > session.floor:
        _forget_below(session, request.floor)
    session.last_index = index
    session.outcomes[origin.sequence] = Remembered(index, outcome)
    if len(session.outcomes) > OUTCOMES_MAX:
        # Drop an eighth at once, so that not every entry has to sort the outcomes.
        oldest = sorted(session.outcomes)[: OUTCOMES_MAX // 8]
        _forget_below(session, oldest[-1] + 1)


def _forget_below(session: Session, floor: int) -> None:
    """Raise the session's floor, and drop its outcomes with a lower sequence number."""
    outcomes = session.outcomes
    if floor - session.floor <= len(outcomes):
        for sequence in range(session.floor, floor):
            outcomes.pop(sequence, None)
    else:
        for sequence in [known for known in outcomes if known < floor]:
            del outcomes[sequence]
    session.floor = floor


def _forget_sessions(state: State, index: int) -> None:
    """Drop the least recently used sessions until there is room for one more.

    A session that was used within `SESSION_ENTRIES_MIN` entries is never dropped.
    """
    sessions = state.sessions
    while len(sessions) >= SESSIONS_MAX:
        oldest = min(sessions, key=lambda id_: sessions[id_].last_index)
        if sessions[oldest].last_index > index - SESSION_ENTRIES_MIN:
            return
        del sessions[oldest]


# The caller's key


def decide_key(state: State, key: IdempotencyKey, command: Command) -> Outcome | None:
    """Return the outcome stored under an idempotency key, `None` if the key is new or expired.

    If the key was used for a different request, return a refusal.
    """
    kept = state.idempotency_keys.get((command.asked_by, key.key))
    if kept is None or _is_expired(state, kept, _log_time_ns(state, command)):
        return None
    if kept.fingerprint != key.fingerprint:
        return _REUSED
    return replace(kept.outcome, is_replayed=True)


def uses_up_key(command: Command, outcome: Outcome) -> bool:
    """Say whether the outcome is to be stored under the request's idempotency key.

    The outcome is not stored if an agent's command was refused entirely: agents' endpoints need no
    token, so anybody could otherwise push out other callers' keys. Nor is it stored if a write was
    refused for a retired root key, because the server then repeats that write.
    """
    if not command.is_of_agent:
        return not (isinstance(outcome, Refused) and outcome.reason == KEY_NOT_ACTIVE)
    if isinstance(outcome, Refused):
        return False
    if isinstance(command, ReportAllocations):
        return len(outcome.refused_reports) < len(command.reports)
    results = outcome.registrations
    return not results or any(result.refused is None for result in results)


def evolve_key_used(
    state: State, key: IdempotencyKey, command: Command, outcome: Outcome, index: int
) -> None:
    """Store a new key's outcome, and drop expired and surplus keys."""
    at_ns = _log_time_ns(state, command)
    latest = latest_key(state)
    # `total` is the running sum of the weights of all keys so far (see `KEYS_MAX`).
    total = 1 if latest is None else latest.total + 1
    if isinstance(outcome, Accepted):
        total += len(outcome.registrations) + len(outcome.eval_ids)
    while state.idempotency_order:
        oldest_id = state.idempotency_order[0]
        oldest = state.idempotency_keys[oldest_id]
        if not _is_expired(state, oldest, at_ns) and total - oldest.total < KEYS_MAX:
            break
        state.remove(State.idempotency_keys, oldest_id)
    kept = KeptKey(key.fingerprint, index, outcome, at_ns, total)
    state.put_at(State.idempotency_keys, (command.asked_by, key.key), kept)


def latest_key(state: State) -> KeptKey | None:
    """Return the record of the newest idempotency key."""
    order = state.idempotency_order
    return state.idempotency_keys[order[-1]] if order else None


def _log_time_ns(state: State, command: Command) -> int:
    """Return the later of the command's time and the time stored with the newest key."""
    latest = latest_key(state)
    return command.at_ns if latest is None else max(command.at_ns, latest.at_ns)


def _is_expired(state: State, kept: KeptKey, at_ns: int) -> bool:
    """Say whether a key has expired: by the leader's mark, or in old state versions by its age."""
    version = state.settings.get(StateVersion.kind)
    if isinstance(version, StateVersion) and version.number >= DEPLOYMENTS_VERSION:
        # Do not compare `at_ns`: one server whose clock is a day ahead would expire every key.
        return kept.index <= (version.expired_keys_index or 0)
    return at_ns - kept.at_ns > KEY_AGE_NS


def expired_keys_index(state: State) -> int:
    """Return the index up to which the leader has expired keys, 0 if it never has."""
    version = state.settings.get(StateVersion.kind)
    return (version.expired_keys_index or 0) if isinstance(version, StateVersion) else 0


def decide_expire_keys(
    state: State, up_to_index: int, index: int
) -> list[SettingUpdated]:
    """Mark the keys stored up to an index as expired; the next write with a new key drops them."""
    if state.version < DEPLOYMENTS_VERSION or up_to_index <= expired_keys_index(state):
        return []
    known = state.settings[StateVersion.kind]
    return [
        SettingUpdated(
            replace(known, expired_keys_index=up_to_index, modify_index=index)
        )
    ]
