"""The events of the most recent entries, for event streams.

The replica adds a reference for each applied entry; events are encoded only when a consumer
asks. Everything after `missing_index` is here. Older entries were dropped or covered by a
snapshot, and a consumer that asks for them is told of the gap.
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
"""Events that consumers do not hear of, as with Nomad."""
SIFTED_EVENTS_MIN: Final = 32
"""From this many events on, an entry's `UNTOLD` events are dropped before it is kept."""

_FRESH_STARTS: Final = frozenset({StateRestored, JobErased})
"""After these no earlier event is told: they are of another state, or have what is erased."""
_INDEX: Final = attrgetter("index")
_EVENTS: Final = msgpack_decoder(tuple[Event, ...])


class StoredEvents:
    """The events of an entry as they were read from a disk; few are ever asked for."""

    __slots__ = ("_count", "raw")

    def __init__(self, raw: bytes, count: int) -> None:
        self.raw = raw
        self._count = count

    def __len__(self) -> int:
        return self._count


class Attribution(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """When an entry was asked for, by whom, and why."""

    at_ns: int
    asked_by: str
    token_name: str
    reason: str


def attribution_of(state: State, command: Command) -> Attribution:
    """Return it for a command that was just applied; the token may be gone later."""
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
    """An entry that changed something; `byte_count` is what it counts for in a buffer."""

    index: int
    events: Sequence[Event] | StoredEvents
    byte_count: int = 0
    attribution: Attribution | None = None

    def decoded(self) -> Sequence[Event]:
        """Return its events; `msgspec.MsgspecError` if another version wrote them."""
        if isinstance(self.events, StoredEvents):
            return _EVENTS.decode(self.events.raw)
        return self.events


class Gap(NamedTuple):
    """A consumer asked to resume at one index, and resumes at another.

    If that is later, events may be missing. If it is earlier, this log is shorter than the
    consumer thinks.
    """

    wanted_index: int
    next_index: int


class EventBuffer:
    """The newest entries that changed something, up to so many events and bytes in all.

    The bytes are those of the entries, in the log or as read from a disk: what they brought
    takes about three times that in memory. What else events refer to was in the state before
    them, and is no more than that.
    """

    def __init__(self, events_max: int, bytes_max: int) -> None:
        self.missing_index = 0
        self.skipped_index = 0
        """Entries up to here were replaced by a snapshot or a restore, or erased."""
        self.added_bytes: Counter[str] = Counter()
        """Of all entries that were ever added, by the table of their first event."""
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
        """Remember an entry of so many bytes that was just applied; it has events."""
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
        """Return the last entry that is missing and may have had events of these kinds."""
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
        """Begin with what an earlier start of this server remembered, up to an entry.

        The entries after that are applied again, and so remembered again.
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
        """Return where a consumer that asks for an index begins; 0 asks for all that is kept.

        It gets a gap only if events of its `kinds` may be missing. `changed_index` is the
        last entry that had one.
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
        # As a rule a consumer lacks the last one only.
        return entries[-1]


class _Written(msgspec.Struct, frozen=True, array_like=True):
    """An entry as it is written down."""

    index: int
    event_count: int
    events: msgspec.Raw
    attribution: Attribution | None = None


_WRITTEN: Final = msgpack_decoder(_Written)


def encode_entry(entry: Recorded) -> bytes:
    """Return an entry for the disk, without the secrets that came with its events."""
    events = entry.events
    if isinstance(events, StoredEvents):
        raw = events.raw
    else:
        raw = MSGPACK.encode(without_secrets(list(events)))
    return MSGPACK.encode(
        _Written(entry.index, len(events), msgspec.Raw(raw), entry.attribution)
    )


def decode_entry(encoded: bytes) -> Recorded:
    """Return an entry; its events stay as they are until somebody asks for them."""
    written = _WRITTEN.decode(encoded)
    # Copied, so that it does not keep all of what it came with.
    stored = StoredEvents(bytes(written.events), written.event_count)
    return Recorded(written.index, stored, len(encoded), written.attribution)
