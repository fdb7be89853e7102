"""Encode log entries as event stream lines, once for all with the same selection."""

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

# Our events as Nomad's topics, types and keys. The payload is the record after the
# entry, or before it for a deletion. Records hold no secrets, so payloads do not.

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
    """The fields by which an event is selected, and a lazy encoder of its payload."""

    topic: str
    type: str
    key: str
    namespace: str
    filter_keys: tuple[str, ...]
    encode: Callable[[], bytes]
    previous: Availability | None = None


def outline(event: Event, leading: Event) -> Outline | None:
    """Describe an event for the stream; `None` if it is not streamed.

    As in Nomad, a side effect takes the type of its entry's first (`leading`) event.
    """
    describe = _DESCRIBED.get(type(event))
    if describe is None:
        return None
    if type(leading) is JobStabilityUpdated:
        return None  # set by hand, perhaps of an old version: no event in Nomad either
    named = _TYPES.get(type(event)) or _TYPES.get(type(leading), _COLLECTED)
    return describe(event, named)


def encode_event(index: int, outlined: Outline, *, has_details: bool = False) -> bytes:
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
    keys = _non_empty(one.job_id, one.deployment_id)
    return Outline(EVALUATION, named, one.id, one.namespace, keys, lambda: encode(one))


def _allocation(event: Any, named: str) -> Outline:
    one = event.allocation
    keys = _non_empty(one.job_id, one.deployment_id)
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


def _non_empty(*keys: str) -> tuple[str, ...]:
    return tuple(key for key in keys if key)


_COLLECTED: Final = "EvaluationUpdated"
"""The type used when garbage collection of evaluations changes a job's status."""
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


# Selections and the permissions they need

ALL_TOPICS: Final = "*"
ALL_KEYS: Final = "*"
SELECTIONS_KEPT_MAX: Final = 4096
TOPIC_SHOWN_MAX: Final = 256

SERVICE: Final = "Service"
OPERATOR: Final = "Operator"

Keys = frozenset[str] | None
"""Keys that are wanted of a topic, `None` for all."""


class Selection:
    """A consumer's topics, keys and namespace; compared by identity.

    Build it with `select`, so that equal selections share encoded lines.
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
            topic: _union(keys_by_topic.get(topic, frozenset()), of_all)
            for topic in TABLE_OF_TOPIC
        }

    def wants(self, event: Outline) -> bool:
        # Nodes, pools and ACL records have no namespace.
        if event.namespace and self.namespace not in {event.namespace, ALL_NAMESPACES}:
            return False
        keys = self._keys_by_topic[event.topic]
        if keys is None or event.key in keys:
            return True
        return not keys.isdisjoint(event.filter_keys)

    def tables(self) -> tuple[str, ...]:
        """Return the tables of the selected topics."""
        return tuple(
            table
            for topic, table in TABLE_OF_TOPIC.items()
            if self._keys_by_topic[topic] != frozenset()
        )

    def kinds(self) -> tuple[type, ...]:
        """Return the event classes of the selected topics."""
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
        """Return the permission that covers every selected topic."""
        return Need(
            "what its topics take",
            lambda permissions, _: all(
                _RIGHTS.get(topic, _is_management)(permissions, self.namespace)
                for topic in self.topics
            ),
        )


def _union(one: Keys, other: Keys) -> Keys:
    return None if one is None or other is None else one | other


@lru_cache(maxsize=SELECTIONS_KEPT_MAX)
def select(
    topics: tuple[str, ...], namespace: str, *, has_details: bool = False
) -> Selection:
    """Parse `Topic`, `Topic:*` or `Topic:key`; no topic selects everything.

    As in Nomad, an unknown topic is no error: clients ask for those of other versions.
    """
    found: dict[str, Keys] = {}
    for text in topics or (ALL_TOPICS,):
        topic, keys = _parse_topic(text)
        found[topic] = _union(found.get(topic, frozenset()), keys)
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
        # Events in unreadable namespaces are filtered out later.
        return permissions.allows_some_namespace(READ_JOB)
    return permissions.allows_namespace(namespace, READ_JOB)


def _is_management(permissions: Permissions, _: str) -> bool:
    return permissions.is_management


_RIGHTS: Final[Mapping[str, Callable[[Permissions, str], bool]]] = {
    NODE: lambda permissions, _: permissions.allows_node_read,
    OPERATOR: lambda permissions, _: permissions.allows_operator_read,
    **dict.fromkeys((EVALUATION, ALLOCATION, JOB, DEPLOYMENT, SERVICE), _may_read_jobs),
}
"""The permission for each topic; any other, and `*`, needs a management token."""


LINES_KEPT_MAX: Final = 20_000
LINE_BYTES_MAX: Final = 16 << 20
"""Bounds of the line cache that all streams share; the oldest line is evicted."""
HEARTBEAT: Final = b"{}\n"
NOTHING: Final = b""
"""The line of an entry with no selected event."""

_Key = tuple[int, Selection, Permissions | None]


def gap_line(gap: Gap) -> bytes:
    """Return a gap notice; Nomad's clients read it as an entry without events."""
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
    """Encodes lines and caches the newest."""

    def __init__(self) -> None:
        self._kept: OrderedDict[_Key, bytes] = OrderedDict()
        self._kept_bytes = 0

    def __len__(self) -> int:
        return len(self._kept)

    def line(
        self, entry: Recorded, selection: Selection, permissions: Permissions | None
    ) -> bytes:
        """Return an entry's line for a selection, or `NOTHING`.

        `permissions` limits it to readable namespaces. Raises `msgspec.MsgspecError` if
        a newer release stored events that this one cannot decode.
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
