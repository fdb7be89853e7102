"""The classes of the tables with which `requests` deduplicates requests."""

from collections.abc import Iterator
from typing import Any, ClassVar, override

from msgspec.structs import replace

from nodestate.errors import SnapshotError
from nodestate.fsm.tables import Item, Table, in_order
from nodestate.model.outcome import KeptKey, KeyId, Remembered, Session, SessionId


class SessionTable(Table[SessionId, Session]):
    """The servers' sessions. Every entry changes a session in place, without calling `on_change`.

    A snapshot stores the sessions' outcomes separately, in `OutcomeTable`, since there may be many.
    """

    @property
    @override
    def types(self) -> tuple[Any, Any]:
        return SessionId, tuple[int, int]

    @override
    def copy(self, value: dict[SessionId, Session]) -> dict[SessionId, Session]:
        return {
            key: replace(session, outcomes=session.outcomes.copy())
            for key, session in value.items()
        }

    @override
    def items(self, state: Any) -> Iterator[Item]:
        for key, session in sorted(state.sessions.items()):
            yield key, (session.floor, session.last_index)

    @override
    def load(self, state: Any, items: list[Item]) -> None:
        state.sessions.update((key, Session(*numbers)) for key, numbers in items)


class OutcomeTable(Table[tuple[str, str, int], Remembered]):
    """Presents the outcomes inside the sessions as a table, for snapshots and digests.

    The table's own `dict` stays empty. A key is the server's id, its boot id and the sequence.
    """

    @property
    @override
    def types(self) -> tuple[Any, Any]:
        return tuple[str, str, int], Remembered

    @override
    def count(self, state: Any) -> int:
        return sum(len(session.outcomes) for session in state.sessions.values())

    @override
    def items(self, state: Any) -> Iterator[Item | None]:
        for key, session in sorted(state.sessions.items()):
            for sequence in in_order(session.outcomes):
                if sequence is None:
                    yield None
                else:
                    yield (*key, sequence), session.outcomes[sequence]

    @override
    def load(self, state: Any, items: list[Item]) -> None:
        for (server_id, boot_id, sequence), remembered in items:
            session = state.sessions.get((server_id, boot_id))
            if session is None:
                raise SnapshotError(f"there is no session of server {server_id}")
            session.outcomes[sequence] = remembered


class IdempotencyKeyTable(Table[KeyId, KeptKey]):
    """The idempotency keys, as a queue: snapshots and digests list them by age, not by key."""

    is_sorted: ClassVar[bool] = False

    @property
    @override
    def types(self) -> tuple[Any, Any]:
        return KeyId, KeptKey

    @override
    def items(self, state: Any) -> Iterator[Item]:
        yield from state.idempotency_keys.items()

    @override
    def load(self, state: Any, items: list[Item]) -> None:
        for key, kept in items:
            if key in state.idempotency_keys:
                raise SnapshotError(f"idempotency key {key[1]!r} is there twice")
            state.put_at(self, key, kept)
