"""The lines of event streams: one for each entry, encoded once for all who want the same."""

from collections import OrderedDict
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Any, Final, NamedTuple

import msgspec

from nodestate.acl.permissions import Permissions
from nodestate.acl.policies import READ_JOB
from nodestate.api.shapes import (
    NULL_JOB,
    encode,
    encode_allocation,
    encode_node,
    encode_pool,
)
from nodestate.calls.options import ALL_NAMESPACES
from nodestate.calls.permissions import Need
from nodestate.errors import RequestError
from nodestate.fsm.nodes import availability
from nodestate.fsm.state import (
    ACL_POLICIES,
    ACL_ROLES,
    ACL_TOKENS,
    ALLOCATIONS,
    DEPLOYMENTS,
    EVALUATIONS,
    JOBS,
    NODE_POOLS,
    NODES,
    State,
)
from nodestate.history import Gap, Recorded
from nodestate.model.event import (
    ACLPolicyDeleted,
    ACLPolicyUpserted,
    ACLRoleDeleted,
    ACLRoleUpserted,
    ACLTokenDeleted,
    ACLTokenUpserted,
    AllocationHealthSet,
    AllocationMarked,
    AllocationPlaced,
    AllocationPromoted,
    AllocationReported,
    AllocationUpdated,
    Availability,
    DeploymentCounted,
    DeploymentPlanned,
    DeploymentPromoted,
    DeploymentStatusUpdated,
    EvaluationCreated,
    EvaluationUpdated,
    Event,
    JobPurged,
    JobRegistered,
    JobStabilityUpdated,
    JobStatusUpdated,
    JobStopped,
    NodeDrainUpdated,
    NodeEligibilityUpdated,
    NodeEventsAdded,
    NodePoolDeleted,
    NodePoolUpserted,
    NodePurged,
    NodeRegistered,
    NodeStatusUpdated,
)
from nodestate.model.text import Timestamp
from nodestate.wire import ABSENT
from nodestate.wire.events import EntryDetails, EventsStreamed, GapShown, StreamedEvent

# What followed from an entry, in the words of Nomad's event stream: topics, types, keys.
#
# An event's payload is the record as it was then, as reading it would have shown it; of what
# was removed, as it was before. A secret is in none of them, since it is in no record.

_Kinds = tuple[type, ...]

NODE: Final = "Node"
NODE_POOL: Final = "NodePool"
EVALUATION: Final = "Evaluation"
ALLOCATION: Final = "Allocation"
JOB: Final = "Job"
DEPLOYMENT: Final = "Deployment"
ACL_POLICY: Final = "ACLPolicy"
ACL_TOKEN: Final = "ACLToken"  # noqa: S105  a topic
ACL_ROLE: Final = "ACLRole"
TABLE_OF_TOPIC: Final[Mapping[str, str]] = {
    NODE: NODES,
    NODE_POOL: NODE_POOLS,
    EVALUATION: EVALUATIONS,
    ALLOCATION: ALLOCATIONS,
    JOB: JOBS,
    DEPLOYMENT: DEPLOYMENTS,
    ACL_POLICY: ACL_POLICIES,
    ACL_TOKEN: ACL_TOKENS,
    ACL_ROLE: ACL_ROLES,
}
"""The topics of which there are events, and the tables that they are about."""


class Outline(NamedTuple):
    """What a consumer may choose an event by, and how to get the rest of it."""

    topic: str
    type: str
    key: str
    namespace: str
    filter_keys: tuple[str, ...]
    encode: Callable[[], bytes]
    previous: Availability | None = None


def outline(event: Event, leading: Event) -> Outline | None:
    """Return what an event is called; `None` if consumers do not hear of it.

    Some changes only follow from others. With Nomad they have the type of what the entry
    was about: that of its `leading` event.
    """
    describe = _DESCRIBED.get(type(event))
    if describe is None:
        return None
    if type(leading) is JobStabilityUpdated:
        return None  # set by hand, perhaps of an old version: no event in Nomad either
    named = _TYPES.get(type(event)) or _TYPES.get(type(leading), _COLLECTED)
    return describe(event, named)


def encode_event(index: int, outlined: Outline, *, has_details: bool = False) -> bytes:
    """Return the JSON of an event."""
    return encode(
        StreamedEvent(
            topic=outlined.topic,
            type=outlined.type,
            key=outlined.key,
            namespace=outlined.namespace,
            filter_keys=outlined.filter_keys or None,
            index=index,
            payload={outlined.topic: msgspec.Raw(outlined.encode())},
            previous=outlined.previous if has_details and outlined.previous else ABSENT,
        )
    )


def _node(event: Any, named: str) -> Outline:
    node = event.node
    previous = availability(node) if type(event) is NodePurged else event.previous
    return Outline(NODE, named, node.id, "", (), lambda: encode_node(node), previous)


def _pool(event: Any, named: str) -> Outline:
    pool = event.pool
    return Outline(NODE_POOL, named, pool.name, "", (), lambda: encode_pool(pool))


def _evaluation(event: Any, named: str) -> Outline:
    one = event.evaluation
    keys = _filled(one.job_id, one.deployment_id)
    return Outline(EVALUATION, named, one.id, one.namespace, keys, lambda: encode(one))


def _allocation(event: Any, named: str) -> Outline:
    one = event.allocation
    keys = _filled(one.job_id, one.deployment_id)
    return Outline(
        ALLOCATION,
        named,
        one.id,
        one.namespace,
        keys,
        lambda: encode_allocation(one, NULL_JOB),
    )


def _job(event: Any, named: str) -> Outline:
    job = event.job
    return Outline(JOB, named, job.id, job.namespace, (), lambda: encode(job))


def _deployment(event: Any, named: str) -> Outline:
    one = event.deployment
    keys = (one.job_id,)
    return Outline(DEPLOYMENT, named, one.id, one.namespace, keys, lambda: encode(one))


def _policy(event: Any, named: str) -> Outline | None:
    policy = event.policy
    if policy is None:
        return None  # there was none to be removed
    return Outline(ACL_POLICY, named, policy.name, "", (), lambda: encode(policy))


def _token(event: Any, named: str) -> Outline:
    token = event.token
    return Outline(ACL_TOKEN, named, token.accessor_id, "", (), lambda: encode(token))


def _role(event: Any, named: str) -> Outline:
    role = event.role
    return Outline(ACL_ROLE, named, role.id, "", (role.name,), lambda: encode(role))


def _filled(*keys: str) -> tuple[str, ...]:
    return tuple(key for key in keys if key)


_COLLECTED: Final = "EvaluationUpdated"
"""What it is called that a job is over since the last that was to be done for it is gone."""
_TYPES: Final[Mapping[type, str]] = {
    NodeRegistered: "NodeRegistration",
    NodePurged: "NodeDeregistration",
    NodeEligibilityUpdated: "NodeEligibility",
    NodeDrainUpdated: "NodeDrain",
    NodeStatusUpdated: "NodeStreamEvent",
    NodeEventsAdded: "NodeStreamEvent",
    NodePoolUpserted: "NodePoolUpserted",
    NodePoolDeleted: "NodePoolDeleted",
    EvaluationCreated: "EvaluationUpdated",
    EvaluationUpdated: "EvaluationUpdated",
    AllocationPlaced: "PlanResult",
    AllocationUpdated: "PlanResult",
    AllocationMarked: "AllocationUpdateDesiredStatus",
    AllocationReported: "AllocationUpdated",
    AllocationPromoted: "DeploymentPromotion",
    AllocationHealthSet: "DeploymentAllocHealth",
    DeploymentPlanned: "PlanResult",
    DeploymentPromoted: "DeploymentPromotion",
    DeploymentStatusUpdated: "DeploymentStatusUpdate",
    JobRegistered: "JobRegistered",
    JobStopped: "JobDeregistered",
    JobPurged: "JobDeregistered",
    ACLPolicyUpserted: "ACLPolicyUpserted",
    ACLPolicyDeleted: "ACLPolicyDeleted",
    ACLTokenUpserted: "ACLTokenUpserted",
    ACLTokenDeleted: "ACLTokenDeleted",
    ACLRoleUpserted: "ACLRoleUpserted",
    ACLRoleDeleted: "ACLRoleDeleted",
}
_TOPICS: Final[Mapping[str, tuple[Callable[[Any, str], Outline | None], _Kinds]]] = {
    NODE: (
        _node,
        (
            NodeRegistered,
            NodePurged,
            NodeEligibilityUpdated,
            NodeDrainUpdated,
            NodeStatusUpdated,
            NodeEventsAdded,
        ),
    ),
    NODE_POOL: (_pool, (NodePoolUpserted, NodePoolDeleted)),
    EVALUATION: (_evaluation, (EvaluationCreated, EvaluationUpdated)),
    ALLOCATION: (
        _allocation,
        (
            AllocationPlaced,
            AllocationUpdated,
            AllocationMarked,
            AllocationReported,
            AllocationPromoted,
            AllocationHealthSet,
        ),
    ),
    JOB: (
        _job,
        (JobRegistered, JobStopped, JobPurged, JobStatusUpdated, JobStabilityUpdated),
    ),
    DEPLOYMENT: (
        _deployment,
        (
            DeploymentPlanned,
            DeploymentCounted,
            DeploymentPromoted,
            DeploymentStatusUpdated,
        ),
    ),
    ACL_POLICY: (_policy, (ACLPolicyUpserted, ACLPolicyDeleted)),
    ACL_TOKEN: (_token, (ACLTokenUpserted, ACLTokenDeleted)),
    ACL_ROLE: (_role, (ACLRoleUpserted, ACLRoleDeleted)),
}
_DESCRIBED: Final = {
    kind: describe for describe, kinds in _TOPICS.values() for kind in kinds
}
KINDS_OF_TOPIC: Final = {topic: kinds for topic, (_, kinds) in _TOPICS.items()}
"""The events of each topic."""


# Which events a consumer wants, and what it must be allowed to have them.

ALL_TOPICS: Final = "*"
ALL_KEYS: Final = "*"
SELECTIONS_KEPT_MAX: Final = 4096
TOPIC_SHOWN_MAX: Final = 256

SERVICE: Final = "Service"
OPERATOR: Final = "Operator"

Keys = frozenset[str] | None
"""Keys that are wanted of a topic, `None` for all."""


class Selection:
    """The topics, keys and namespace that somebody asked for; compared by identity.

    Build one with `select`, so that those who ask for the same share what is encoded.
    """

    __slots__ = ("_keys_by_topic", "has_details", "namespace", "topics")

    def __init__(
        self, keys_by_topic: Mapping[str, Keys], namespace: str, *, has_details: bool
    ) -> None:
        self.has_details = has_details
        self.topics = frozenset(keys_by_topic)
        self.namespace = namespace
        of_all = keys_by_topic.get(ALL_TOPICS, frozenset())
        self._keys_by_topic = {
            topic: _either(keys_by_topic.get(topic, frozenset()), of_all)
            for topic in TABLE_OF_TOPIC
        }

    def wants(self, event: Outline) -> bool:
        """Say whether this is one of them."""
        # Nodes and what belongs to ACLs are in no namespace.
        if event.namespace and self.namespace not in {event.namespace, ALL_NAMESPACES}:
            return False
        keys = self._keys_by_topic[event.topic]
        if keys is None or event.key in keys:
            return True
        return not keys.isdisjoint(event.filter_keys)

    def tables(self) -> tuple[str, ...]:
        """Return the tables whose changes may be among them."""
        return tuple(
            table
            for topic, table in TABLE_OF_TOPIC.items()
            if self._keys_by_topic[topic] != frozenset()
        )

    def kinds(self) -> tuple[type, ...]:
        """Return the kinds of events that may be among them."""
        return tuple(
            kind
            for topic, kinds in KINDS_OF_TOPIC.items()
            if self._keys_by_topic[topic] != frozenset()
            for kind in kinds
        )

    def changed_index(self, state: State) -> int:
        """Return when any of these tables last changed."""
        return max((state.indexes[table] for table in self.tables()), default=0)

    def need(self) -> Need:
        """Return what a consumer must be allowed: whatever each of its topics takes."""
        return Need(
            "what its topics take",
            lambda permissions, _: all(
                _RIGHTS.get(topic, _is_management)(permissions, self.namespace)
                for topic in self.topics
            ),
        )


def _either(one: Keys, other: Keys) -> Keys:
    return None if one is None or other is None else one | other


@lru_cache(maxsize=SELECTIONS_KEPT_MAX)
def select(
    topics: tuple[str, ...], namespace: str, *, has_details: bool = False
) -> Selection:
    """Return the selection for `Topic`, `Topic:*` or `Topic:key`; none is everything.

    A topic that is none here is silent, as in Nomad: clients ask for those of other versions.
    """
    found: dict[str, Keys] = {}
    for text in topics or (ALL_TOPICS,):
        topic, keys = _parse_topic(text)
        found[topic] = _either(found.get(topic, frozenset()), keys)
    return Selection(found, namespace, has_details=has_details)


def _parse_topic(text: str) -> tuple[str, Keys]:
    topic, *keys = text.split(":")
    if len(keys) > 1:
        raise RequestError(
            "Invalid topic query: error parsing topics: "
            f"Invalid key value pair for topic, topic: {text[:TOPIC_SHOWN_MAX]}"
        )
    is_all = not keys or keys[0] in {"", ALL_KEYS}
    return topic, None if is_all else frozenset(keys)


def _may_read_jobs(permissions: Permissions, namespace: str) -> bool:
    if namespace == ALL_NAMESPACES:
        # What is in namespaces that may not be read is left out.
        return permissions.allows_some_namespace(READ_JOB)
    return permissions.allows_namespace(namespace, READ_JOB)


def _is_management(permissions: Permissions, _: str) -> bool:
    return permissions.is_management


_RIGHTS: Final[Mapping[str, Callable[[Permissions, str], bool]]] = {
    NODE: lambda permissions, _: permissions.allows_node_read,
    OPERATOR: lambda permissions, _: permissions.allows_operator_read,
    **dict.fromkeys((EVALUATION, ALLOCATION, JOB, DEPLOYMENT, SERVICE), _may_read_jobs),
}
"""What each topic takes; all others, and all at once, are for managers."""


LINES_KEPT_MAX: Final = 20_000
LINE_BYTES_MAX: Final = 16 << 20
"""Lines that are kept, of all streams; what was encoded first goes first."""
HEARTBEAT: Final = b"{}\n"
NOTHING: Final = b""
"""In place of a line: of this entry there is nothing that is wanted."""

_Key = tuple[int, Selection, Permissions | None]


def gap_line(gap: Gap) -> bytes:
    """Return the line that tells of a gap.

    Clients that know of none take it for an entry without events.
    """
    shown = GapShown(wanted_index=gap.wanted_index, next_index=gap.next_index)
    return _line(
        EventsStreamed(
            index=gap.next_index - 1, events=(), gap=shown, error=ABSENT, details=ABSENT
        )
    )


def error_line(next_index: int, text: str) -> bytes:
    """Return the last line of a stream that the server ends."""
    return _line(
        EventsStreamed(
            index=next_index - 1, events=(), gap=ABSENT, error=text, details=ABSENT
        )
    )


def _line(line: EventsStreamed) -> bytes:
    return encode(line) + b"\n"


class EventLines:
    """Makes lines, and keeps the newest of them."""

    def __init__(self) -> None:
        self._kept: OrderedDict[_Key, bytes] = OrderedDict()
        self._kept_bytes = 0

    def __len__(self) -> int:
        """Return how many are kept."""
        return len(self._kept)

    def line(
        self, entry: Recorded, selection: Selection, permissions: Permissions | None
    ) -> bytes:
        """Return what there is for a selection in an entry, `NOTHING` if nothing is.

        With `permissions`, only what is in namespaces that may be read. Raises
        `msgspec.MsgspecError` if the entry was written down by a version that had more.
        """
        key = (entry.index, selection, permissions)
        line = self._kept.get(key)
        if line is None:
            line = self._kept[key] = self._encode(entry, selection, permissions)
            self._kept_bytes += len(line)
            while self._kept_bytes > LINE_BYTES_MAX or len(self._kept) > LINES_KEPT_MAX:
                self._kept_bytes -= len(self._kept.popitem(last=False)[1])
        return line

    def _encode(
        self, entry: Recorded, selection: Selection, permissions: Permissions | None
    ) -> bytes:
        events, has_details = entry.decoded(), selection.has_details
        parts: list[bytes] = []
        for event in events:
            outlined = outline(event, events[0])
            if outlined is None or not selection.wants(outlined):
                continue
            if _may_see(permissions, outlined.namespace):
                parts.append(
                    encode_event(entry.index, outlined, has_details=has_details)
                )
        if not parts:
            return NOTHING
        more = _details_key(entry) if has_details else b""
        return b'{"Index":%d,"Events":[%b]%b}\n' % (entry.index, b",".join(parts), more)


def _details_key(entry: Recorded) -> bytes:
    known = entry.attribution
    if known is None:
        return b""  # stored by a release that did not keep it
    details = EntryDetails(
        time=Timestamp(known.at_ns),
        actor=known.asked_by,
        actor_name=known.token_name,
        reason=known.reason,
    )
    return b',"Details":' + encode(details)


def _may_see(permissions: Permissions | None, namespace: str) -> bool:
    if permissions is None or not namespace:
        return True
    return permissions.allows_namespace(namespace, READ_JOB)
