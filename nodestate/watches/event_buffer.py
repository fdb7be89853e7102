"""Keeps the events of the most recent log entries in memory, for event streams.

The replica adds each applied entry's events by reference; they are encoded only when a consumer
asks. The buffer has every entry after its `missing_index`. Older entries were dropped or covered by
a snapshot, and a consumer that asks for them is told of the gap.
"""

from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Collection, Iterable, Sequence
from operator import attrgetter
from typing import Final, NamedTuple

import msgspec

from nodestate.fsm.drains import reason_key
from nodestate.fsm.state import State
from nodestate.model.command import (
    AGENT_PREFIX,
    ANONYMOUS,
    Command,
    RegisterNodes,
    SetDrain,
)
from nodestate.model.encoding import MSGPACK, msgpack_decoder
from nodestate.model.event import (
    ACLBootstrapped,
    ACLDigestKept,
    AdmissionUpdated,
    AllocationRemoved,
    AppliedMetaUpdated,
    DeploymentRemoved,
    EvaluationRemoved,
    Event,
    JobErased,
    JobSourceKept,
    JobSummaryUpdated,
    JoinTokenDeleted,
    JoinTokenUpserted,
    LaunchCursorMoved,
    LaunchCursorRemoved,
    LeaseEnded,
    LeaseGranted,
    NamespaceDeleted,
    NamespaceUpserted,
    NodeRuleDeleted,
    NodeRuleUpserted,
    OneTimeTokenCreated,
    OneTimeTokenRemoved,
    OverallBudgetSet,
    RootKeyAdded,
    RootKeyRemoved,
    RootKeyUpdated,
    RuleCaseRemoved,
    RuleCaseUpserted,
    ScalingEventAdded,
    ScalingPolicyRemoved,
    ScalingPolicyUpserted,
    ServiceReportNoted,
    SettingUpdated,
    SilenceUpdated,
    StateRestored,
    TaskKeyAdded,
    VariableRekeyed,
)
from nodestate.model.secrets import without_secrets
from nodestate.model.versions import AGENT_ACTORS_VERSION

UNTOLD: Final = frozenset(
    {
        ACLBootstrapped,
        ACLDigestKept,
        OneTimeTokenCreated,
        OneTimeTokenRemoved,
        AdmissionUpdated,
        ServiceReportNoted,
        SilenceUpdated,
        AppliedMetaUpdated,
        TaskKeyAdded,
        AllocationRemoved,
        EvaluationRemoved,
        JobErased,
        JobSourceKept,
        JobSummaryUpdated,
        JoinTokenDeleted,
        JoinTokenUpserted,
        LaunchCursorMoved,
        LaunchCursorRemoved,
        SettingUpdated,
        NamespaceDeleted,
        NamespaceUpserted,
        NodeRuleDeleted,
        NodeRuleUpserted,
        OverallBudgetSet,
        RuleCaseRemoved,
        RuleCaseUpserted,
        RootKeyAdded,
        RootKeyRemoved,
        RootKeyUpdated,
        VariableRekeyed,
        LeaseEnded,
        LeaseGranted,
        DeploymentRemoved,
        ScalingEventAdded,
        ScalingPolicyRemoved,
        ScalingPolicyUpserted,
    }
)
"""The event types that are never streamed to consumers, as in Nomad."""
SIFTED_EVENTS_MIN: Final = 32
"""If an entry has at least this many events, those that are never streamed (`UNTOLD`) are dropped
before the entry is buffered."""

_FRESH_STARTS: Final = frozenset({StateRestored, JobErased})
"""These events empty the buffer: earlier events belong to another state, or hold erased data."""
_INDEX: Final = attrgetter("index")
_EVENTS: Final = msgpack_decoder(tuple[Event, ...])


class StoredEvents:
    """A log entry's events as read from disk, left encoded because few are ever asked for."""

    __slots__ = ("_count", "raw")

    def __init__(self, raw: bytes, count: int) -> None:
        self.raw = raw
        self._count = count

    def __len__(self) -> int:
        return self._count


class Attribution(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """When a log entry's command was requested, by whom, and why."""

    at_ns: int
    asked_by: str
    token_name: str
    reason: str


def attribution_of(state: State, command: Command) -> Attribution:
    """Return the `Attribution` of a command that was just applied.

    Call this at once, because the caller's token may be deleted later.
    """
    reason = command.note
    if "reason" in command.__struct_fields__:
        reason = command.reason or reason  # type: ignore[union-attr]  # see above
    if not reason and type(command) is SetDrain:
        reason = (command.meta or {}).get(reason_key(command), "")
    token = state.acl_tokens.get(command.asked_by)
    name = "" if token is None else token.name
    actor, is_new = command.asked_by, state.version >= AGENT_ACTORS_VERSION
    is_of_tool = type(command) is RegisterNodes and command.has_external
    if is_new and command.is_of_agent and not is_of_tool and actor == ANONYMOUS:
        # One entry may hold the registrations or the reports of many nodes.
        reports = getattr(command, "reports", [command])
        parts = getattr(command, "registrations", reports)
        node = state.node(parts[0].key) if len(parts) == 1 else None
        actor = AGENT_PREFIX + (node.id if node else "*")
    return Attribution(command.at_ns, actor, name, reason)


class Recorded(msgspec.Struct, frozen=True, gc=False):
    """A log entry in the event buffer: its index, its events, and who requested it.

    `byte_count` is how much the entry counts towards the buffer's limit on bytes.
    """

    index: int
    events: Sequence[Event] | StoredEvents
    byte_count: int = 0
    attribution: Attribution | None = None

    def decoded(self) -> Sequence[Event]:
        """Return the events; raises `msgspec.MsgspecError` if this release cannot decode them."""
        if isinstance(self.events, StoredEvents):
            return _EVENTS.decode(self.events.raw)
        return self.events


class Gap(NamedTuple):
    """A notice that a stream resumes at `next_index`, and not at the requested `wanted_index`.

    If `next_index` is later, events may be missing. If it is earlier, this server's log is shorter
    than the consumer thinks.
    """

    wanted_index: int
    next_index: int


class EventBuffer:
    """Holds the newest log entries that had events, within limits on events and on bytes.

    An entry's bytes are its size in the log, or on the disk that it was read from. In memory, the
    records that it added take about three times as much. Any other records that its events refer to
    were already in the state, so they take no more memory than that state did.
    """

    def __init__(self, events_max: int, bytes_max: int) -> None:
        self.missing_index = 0
        self.skipped_index = 0
        """The index up to which entries were replaced by a snapshot or a restore, or erased."""
        self.added_bytes: Counter[str] = Counter()
        """The total bytes of all entries ever added, by the table of each entry's first event."""
        self._lost: dict[type, int] = {}
        self._stored_lost_index = 0
        self._events_max = events_max
        self._bytes_max = bytes_max
        self._entries: deque[Recorded] = deque()
        self._event_count = 0
        self._byte_count = 0

    def __len__(self) -> int:
        return len(self._entries)

    def add(
        self,
        index: int,
        events: Sequence[Event],
        byte_count: int,
        attribution: Attribution | None = None,
    ) -> None:
        """Add an entry of `byte_count` bytes that was just applied; `events` must not be empty."""
        if type(events[0]) in _FRESH_STARTS:
            self.skip_to(index)
            return
        self.added_bytes[events[0].table] += byte_count  # type: ignore[union-attr]  # no restore
        if len(events) >= SIFTED_EVENTS_MIN:
            events = tuple(event for event in events if type(event) not in UNTOLD)
        self._entries.append(Recorded(index, events, byte_count, attribution))
        self._event_count += len(events)
        self._byte_count += byte_count
        if self._event_count > self._events_max or self._byte_count > self._bytes_max:
            self._trim()

    def _trim(self) -> None:
        """Drop the oldest entries until the limits hold; the newest one always stays."""
        while len(self._entries) > 1 and (
            self._event_count > self._events_max or self._byte_count > self._bytes_max
        ):
            oldest = self._drop_oldest()
            self.missing_index = oldest.index
            if isinstance(oldest.events, StoredEvents):
                self._stored_lost_index = oldest.index
                continue
            for event in oldest.events:
                self._lost[type(event)] = oldest.index

    def _drop_oldest(self) -> Recorded:
        oldest = self._entries.popleft()
        self._event_count -= len(oldest.events)
        self._byte_count -= oldest.byte_count
        return oldest

    def missing_index_of(self, kinds: Iterable[type]) -> int:
        """Return the index of the last dropped entry that may have had events of these kinds."""
        known = [self._lost[kind] for kind in kinds if kind in self._lost]
        return max(self.skipped_index, self._stored_lost_index, *known)

    def skip_to(self, index: int) -> None:
        """Drop everything: the state at `index` came from a snapshot or a restore."""
        self._entries.clear()
        self._event_count = self._byte_count = 0
        self.missing_index = self.skipped_index = index

    def forget_up_to(self, index: int) -> None:
        """Drop the entries up to an index, because one of them cannot be decoded."""
        while self._entries and self._entries[0].index <= index:
            self._drop_oldest()
        self.missing_index = self.skipped_index = max(self.missing_index, index)

    def restore(
        self, entries: Iterable[Recorded], *, missing_index: int, up_to_index: int
    ) -> None:
        """Fill the buffer with the entries that this server saved before it was restarted.

        Entries after `up_to_index` are left out: they will be applied again, and added then.
        """
        self.skip_to(min(missing_index, up_to_index))
        for entry in entries:
            if entry.index <= up_to_index:
                self._entries.append(entry)
                self._event_count += len(entry.events)
                self._byte_count += entry.byte_count
        self._trim()

    def up_to(self, index: int) -> list[Recorded]:
        """Return the entries up to an index, oldest first."""
        return [entry for entry in self._entries if entry.index <= index]

    def begin(
        self,
        wanted_index: int,
        *,
        applied_index: int,
        kinds: Collection[type],
        changed_index: int,
    ) -> tuple[int, Gap | None]:
        """Return the index at which a consumer's stream begins, and a `Gap` to report, if any.

        A `wanted_index` of 0 asks for every entry in the buffer. There is a gap if events of the
        consumer's `kinds` may be missing, or if `wanted_index` is ahead of this server's log.
        `changed_index` is the last index that may have had such an event.
        """
        oldest_index = self.missing_index + 1
        if wanted_index == 0:
            return oldest_index, None
        if wanted_index > applied_index + 1:
            next_index = applied_index + 1
            return next_index, Gap(wanted_index, next_index)
        lost_index = min(self.missing_index_of(kinds), changed_index)
        if lost_index < wanted_index:
            return max(wanted_index, oldest_index), None
        return oldest_index, Gap(wanted_index, oldest_index)

    def next_entry(self, index: int) -> Recorded | None:
        """Return the first entry from an index on, `None` if there is none yet."""
        entries = self._entries
        if not entries or entries[-1].index < index:
            return None
        if len(entries) > 1 and entries[-2].index >= index:
            return entries[bisect_left(entries, index, key=_INDEX)]
        # Usually a consumer lacks only the last entry.
        return entries[-1]


class _Written(msgspec.Struct, frozen=True, array_like=True):
    """The form in which a `Recorded` entry is stored on disk."""

    index: int
    event_count: int
    events: msgspec.Raw
    attribution: Attribution | None = None


_WRITTEN: Final = msgpack_decoder(_Written)


def encode_entry(entry: Recorded) -> bytes:
    """Encode an entry for the disk, without the secrets in its events."""
    events = entry.events
    if isinstance(events, StoredEvents):
        raw = events.raw
    else:
        raw = MSGPACK.encode(without_secrets(list(events)))
    return MSGPACK.encode(
        _Written(entry.index, len(events), msgspec.Raw(raw), entry.attribution)
    )


def decode_entry(encoded: bytes) -> Recorded:
    """Decode an entry from the disk; its events stay encoded until a consumer asks for them."""
    written = _WRITTEN.decode(encoded)
    # Copy the bytes: a `Raw` would keep the whole input buffer alive.
    stored = StoredEvents(bytes(written.events), written.event_count)
    return Recorded(written.index, stored, len(encoded), written.attribution)
