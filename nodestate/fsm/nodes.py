"""Nodes: registration, status, history, eligibility and evaluation.

`decide_*` reads the state and returns events with the finished records; `evolve_*` writes them.
A node is silent if it is down or disconnected.
"""

from hmac import compare_digest
from typing import Final

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from nodestate.fsm.admissions import decide_admit
from nodestate.fsm.applied_meta import decide_keep_applied
from nodestate.fsm.disconnects import decide_register_again, decide_silence, is_retired
from nodestate.fsm.evaluations import AppliedEntry, decide_node_evaluations
from nodestate.fsm.firm_marks import decide_restart
from nodestate.fsm.join_tokens import decide_join, refuse_join, refuse_other_pool
from nodestate.fsm.node_form import canonical
from nodestate.fsm.node_pools import decide_pool_of_node
from nodestate.fsm.registry import decides, evolves
from nodestate.fsm.returns import decide_remember_work, decide_take_back
from nodestate.fsm.shutdowns import decide_wait
from nodestate.fsm.state import State
from nodestate.model.command import (
    ANONYMOUS,
    EmitNodeEvents,
    EvaluateNode,
    MissHeartbeats,
    Registration,
    SetDrain,
    SetEligibility,
    SetHold,
    UpdateNodeStatus,
)
from nodestate.model.conditions import UNREACHABLE
from nodestate.model.encoding import TIME_NS_MAX
from nodestate.model.event import (
    EvaluationCreated,
    Event,
    NodeChanged,
    NodeConditionsUpdated,
    NodeDrainUpdated,
    NodeEligibilityUpdated,
    NodeEventsAdded,
    NodeMetaUpdated,
    NodeRegisteredEvent,
    NodeStatusUpdated,
)
from nodestate.model.holds import (
    ELIGIBILITY,
    hold_of,
    marked_ready,
    refuse_held,
    with_hold,
)
from nodestate.model.node import (
    ELIGIBLE,
    INELIGIBLE,
    NODE_EVENTS_MAX,
    Availability,
    Hold,
    Node,
    NodeEvent,
    NodeKey,
    NodeStatus,
)
from nodestate.model.outcome import (
    ELIGIBLE_WHILE_DRAINING,
    INVALID_ELIGIBILITY,
    NODE_CHANGED,
    NODE_NOT_FOUND,
    NODE_SECRET_MISMATCH,
    PERMISSION_DENIED,
    REGISTER_SECRET_MISMATCH,
    RefusalCode,
    Refused,
)
from nodestate.model.text import NANOSECONDS, Timestamp
from nodestate.model.versions import (
    DEPLOYMENTS_VERSION,
    LATE_DECISIONS_VERSION,
    LIVENESS_VERSION,
    RETURNS_VERSION,
    SERVICES_VERSION,
    TRUE_COUNTS_VERSION,
)

CLUSTER: Final = "Cluster"
REGISTERED: Final = "Node registered"
REREGISTERED: Final = "Node re-registered"
BACK_BY_HEARTBEAT: Final = "Node reregistered by heartbeat"
HEARTBEAT_MISSED: Final = "Node heartbeat missed"
IN_DOUBT: Final = "most nodes fell silent together, so their work is waited for"
MARKED_ELIGIBLE: Final = "Node marked as eligible for scheduling"
MARKED_INELIGIBLE: Final = "Node marked as ineligible for scheduling"
JOINED_CLOSED: Final = (
    "it was closed when the servers forgot it, or is new and has -start-ineligible"
)

UNKNOWN_NODE: Final = Refused(RefusalCode.NOT_FOUND, NODE_NOT_FOUND)
WRONG_SECRET: Final = Refused(RefusalCode.FORBIDDEN, NODE_SECRET_MISMATCH)
NOT_PERMITTED: Final = Refused(RefusalCode.FORBIDDEN, PERMISSION_DENIED)
SECRET_MISMATCH: Final = Refused(RefusalCode.FORBIDDEN, REGISTER_SECRET_MISMATCH)
OTHER_KIND: Final = Refused(
    RefusalCode.CONFLICT,
    "a node cannot change between External and not: purge it first",
)


def add_node_events(node: Node, *events: NodeEvent) -> tuple[NodeEvent, ...]:
    """Return the node's events with more appended, the oldest dropped beyond the limit."""
    return (*node.events, *events)[-NODE_EVENTS_MAX:]


def without_suspicions(node: Node) -> Node:
    """Return the node without its node events about the condition `unreachable`.

    A node keeps only ten events. Outdated suspicions must not push out its missed heartbeats,
    from which the leader finds that the node is flapping.
    """
    earlier = f"Condition {UNREACHABLE} is "
    kept = (one for one in node.events if not one.message.startswith(earlier))
    return replace(node, events=tuple(kept))


def availability(node: Node) -> Availability:
    """Return the node's status, eligibility and drain flag, for the `previous` of an event."""
    return Availability(node.status, node.scheduling_eligibility, node.drain)


def reason_details(
    state: State, command: SetEligibility | SetDrain
) -> dict[str, str] | None:
    """Return the command's reason and who asked, as the details of a node event.

    Return `None` without a reason, and also before `DEPLOYMENTS_VERSION`: servers of state
    version 3 ignore the reason, so the replicas would differ. The command is not refused for
    that, because nodes are drained during upgrades too.
    """
    if not command.reason or state.version < DEPLOYMENTS_VERSION:
        return None
    details = {"reason": command.reason}
    if command.asked_by != ANONYMOUS:
        details["actor"] = command.asked_by
    if name := actor_name(state, command.asked_by):
        details["actor_name"] = name
    # Sorted, so that the order is the same as on a server that loaded the node from a snapshot.
    return dict(sorted(details.items()))


def actor_name(state: State, asked_by: str) -> str:
    """Return the name of the ACL token with the accessor `asked_by`, `""` if there is none."""
    token = state.acl_tokens.get(asked_by)
    return "" if token is None else token.name


def new_hold(
    state: State, command: SetEligibility | SetDrain | SetHold, owner: str
) -> Hold:
    """Return a hold for `owner` that begins at the command's time, with its actor and reason."""
    return Hold(
        owner=owner,
        reason=command.reason,
        since=Timestamp(command.at_ns),
        actor="" if command.asked_by == ANONYMOUS else command.asked_by,
        actor_name=actor_name(state, command.asked_by),
    )


def refuse_changed(node: Node, cas_index: int | None) -> Refused | None:
    """Refuse a check-and-set write whose `cas_index` is not the node's `modify_index`."""
    if cas_index is None or cas_index == node.modify_index:
        return None
    return Refused(RefusalCode.CONFLICT, NODE_CHANGED)


def cluster_event(
    message: str, at_ns: int, index: int, details: dict[str, str] | None = None
) -> NodeEvent:
    """Return a node event of the subsystem `Cluster`."""
    return NodeEvent(
        message=message,
        subsystem=CLUSTER,
        details=details,
        timestamp=Timestamp(at_ns),
        create_index=index,
    )


# Registration


def decide_register(
    state: State, registration: Registration, entry: AppliedEntry
) -> list[Event] | Refused:
    """Register a node. A node that exists keeps the fields that servers own, such as its drain."""
    refused = refuse_registration(state, registration, entry.at_ns)
    if refused is not None:
        return refused
    key = registration.key
    known = state.node(key)
    kept = decide_keep_applied(state, key, canonical(registration.node))
    if isinstance(kept, Refused):
        return kept
    sent, meta_events = kept
    if known is None:
        node = first_registered(sent, entry)
        if state.version >= RETURNS_VERSION:
            node = _with_why_closed(node, entry)
        needs_evaluations = calls_for_evaluations(NodeStatus.INITIALIZING, node.status)
    else:
        node = _registered_again(known, sent, entry)
        node = _after_silence(state, known, node, entry)
        is_back = registration.is_restart or known.status is not NodeStatus.READY
        if is_back and node.holds and node.status is NodeStatus.READY:
            node = marked_ready(node, entry.entry_index)
        needs_evaluations = calls_for_evaluations(known.status, node.status)
        needs_evaluations = needs_evaluations or _matches_differently(known, node)
    previous = None if known is None else availability(known)
    events: list[Event] = [
        NodeRegisteredEvent(key, node, registration.secret_sha256, previous=previous),
        *decide_pool_of_node(state, node, entry.entry_index),
        *meta_events,
    ]
    if known is None and registration.join_sha256:
        events += decide_join(state, registration, entry.entry_index)
    elif registration.is_agent:
        events += decide_admit(state, key, is_over_http=registration.is_over_http)
    if needs_evaluations:
        events += decide_node_evaluations(
            state, key, node, entry, node_modify_index=entry.entry_index
        )
    is_maybe_purged = known is None and state.version >= TRUE_COUNTS_VERSION
    if is_maybe_purged or (known is not None and known.status is NodeStatus.DOWN):
        events += _decide_services_again(state, key, node.status, entry)
    if known is not None and known.is_silent and not node.is_silent:
        events += decide_take_back(state, key, node, entry)
    if known is not None and sent.status is NodeStatus.INITIALIZING:
        # Last, since a stop replaces what the other events have written of an allocation.
        events += decide_restart(state, key, entry)
    return events


def _decide_services_again(
    state: State, key: NodeKey, status: NodeStatus, entry: AppliedEntry
) -> list[Event]:
    """Make the agent of a node that was down or purged register its services again.

    This raises `alloc_modify_index` of the node's live allocations that have services. There are
    such allocations if the node is back before they were marked lost. Nothing happens if the new
    `status` is `down`.
    """
    if status is NodeStatus.DOWN or state.version < SERVICES_VERSION:
        return []
    return decide_register_again(state, state.allocations_on(key), entry.entry_index)


def refuse_registration(
    state: State, registration: Registration, at_ns: int
) -> Refused | None:
    """Refuse a new node that the caller may not add, a wrong secret, or a forbidden node pool.

    If the registration has `is_known`, the caller may add a new node only with a join token. A pool
    is forbidden if the node's join token binds the node to another pool.

    A join token that is sent is not checked if the node exists and shows its own secret. So a
    retry or a restart neither uses the token again, nor fails because the token has expired.
    """
    known = state.node(registration.key)
    if known is not None and known.external:
        # A caller that may not add nodes gets the same answer as for an unknown node.
        if registration.join_sha256:
            return refuse_join(state, registration, at_ns)
        return NOT_PERMITTED if registration.is_known else OTHER_KIND
    is_new = known is None
    secret = state.node_secrets.get(registration.key)
    has_other_secret = secret and not compare_digest(secret, registration.secret_sha256)
    if registration.join_sha256 and (is_new or has_other_secret):
        if refused := refuse_join(state, registration, at_ns):
            return refused
    elif registration.is_known and is_new:
        return NOT_PERMITTED
    elif has_other_secret:
        return SECRET_MISMATCH
    return refuse_other_pool(state, registration)


def first_registered(sent: Node, entry: AppliedEntry) -> Node:
    """Return the record of a new node."""
    at_s = entry.at_ns // NANOSECONDS
    return replace(
        sent,
        status_updated_at=at_s,
        last_drain=None,
        events=(cluster_event(REGISTERED, at_s * NANOSECONDS, entry.entry_index),),
        create_index=entry.entry_index,
        modify_index=entry.entry_index,
    )


def _with_why_closed(node: Node, entry: AppliedEntry) -> Node:
    """Return the new node, with a node event that says why it has joined as ineligible.

    The node is returned unchanged unless it is ineligible and runs nodestate's own agent.
    """
    if node.scheduling_eligibility != INELIGIBLE or not node.has_own_agent:
        return node
    why = {"reason": JOINED_CLOSED}
    event = cluster_event(MARKED_INELIGIBLE, entry.at_ns, entry.entry_index, why)
    return replace(node, events=add_node_events(node, event))


def _registered_again(known: Node, sent: Node, entry: AppliedEntry) -> Node:
    """Return the node that the agent sent, with the fields that servers own taken from `known`."""
    at_s = entry.at_ns // NANOSECONDS
    events = known.events
    if known.is_silent and not sent.is_silent:
        event = cluster_event(REREGISTERED, at_s * NANOSECONDS, entry.entry_index)
        events = add_node_events(known, event)
    return replace(
        sent,
        status_updated_at=at_s,
        scheduling_eligibility=known.scheduling_eligibility,
        drain=known.drain,
        drain_strategy=known.drain_strategy,
        last_drain=known.last_drain,
        foreign_index=known.foreign_index,
        holds=known.holds,
        conditions=known.conditions,
        doubted_until=known.doubted_until,
        events=events,
        create_index=known.create_index,
        modify_index=entry.entry_index,
    )


def _after_silence(state: State, known: Node, node: Node, entry: AppliedEntry) -> Node:
    """Return `node`, the new record, with `doubted_until` and `unreachable` fitted to its status.

    If the new status is down or disconnected, an earlier `doubted_until` is cleared, so that
    the node's work is no longer waited for. If the old record `known` was silent and the node
    is back, its condition `unreachable` becomes healthy, and its doubt ends. Before
    `RETURNS_VERSION` it keeps `doubted_until`, until the leader ends the doubt.
    """
    if node.is_silent:
        return replace(node, doubted_until=UNSET)
    if known.is_silent and state.version >= RETURNS_VERSION:
        node = replace(node, doubted_until=UNSET)
    if known.is_silent and node.is_unreachable and state.version >= LIVENESS_VERSION:
        return replace(node, conditions=node.conditions_with(False, entry.at_ns))
    return node


def _matches_differently(known: Node, node: Node) -> bool:
    """Say whether a field that constraints match on has changed.

    The devices count, and so does the set of drivers that are detected and healthy. Other
    resources, such as CPU and memory, do not.
    """
    if _constraint_fields(known) != _constraint_fields(node):
        return True
    return _usable_drivers(known) != _usable_drivers(node)


def _constraint_fields(node: Node) -> tuple[object, ...]:
    """Return the node's fields that a job's constraints can match on, except its drivers."""
    resources = node.node_resources
    return (
        node.name,
        node.datacenter,
        node.node_pool,
        node.node_class,
        node.attributes,
        node.meta,
        node.host_volumes,
        node.node_networks,
        None if resources is None else resources.devices or None,
    )


def _usable_drivers(node: Node) -> set[str]:
    drivers = (node.drivers or {}).items()
    return {name for name, driver in drivers if driver.detected and driver.healthy}


def calls_for_evaluations(before: NodeStatus, after: NodeStatus) -> bool:
    """Say whether a change of a node's status needs evaluations.

    Every change does, except one to `initializing`. An unchanged status does only if it is
    `down`. For a new node, pass `initializing` as `before`.
    """
    if after is NodeStatus.INITIALIZING:
        return False
    return before is not after or after is NodeStatus.DOWN


@evolves(NodeRegisteredEvent)
def evolve_node_registered(state: State, event: NodeRegisteredEvent) -> None:
    """Write the record and the digest of its secret; an external node has no secret."""
    state.put_at(State.nodes, event.key, event.node)
    if not event.node.external:
        state.put_at(State.node_secrets, event.key, event.secret_sha256)


# Status


@decides(UpdateNodeStatus)
def decide_update_status(
    state: State, command: UpdateNodeStatus, index: int
) -> list[Event] | Refused:
    """Set the status that the node's agent reports.

    An unchanged status leaves the node as it is, but a repeated `down` creates evaluations.
    """
    refused = refuse_agent(state, command.key, command.secret_sha256)
    if refused is not None:
        return refused
    return _decide_status(
        state,
        command.key,
        command.status,
        AppliedEntry(index, command.at_ns, command.seed),
    )


def _decide_status(
    state: State,
    key: NodeKey,
    status: NodeStatus,
    entry: AppliedEntry,
    *events: NodeEvent,
    doubted_until: Timestamp | UnsetType = UNSET,
) -> list[Event]:
    """Set a node's status, and return that event with the evaluations and updates that follow.

    `events` are added to the node's history; only a missed heartbeat passes one.
    `doubted_until` is the time until which the work of a node that falls silent is waited for.

    If the node has that status already, it is not written and there is no status event. The
    result is then empty, or has only evaluations if the status is `down`.
    """
    node = state.nodes[key]
    if node.status is status:
        if status is not NodeStatus.DOWN:
            return []
        return [*decide_node_evaluations(state, key, node, entry, node_modify_index=0)]
    # The event of the missed heartbeat replaces that of the suspicion, because programs expect
    # it at the place in the list that it has in Nomad.
    if events and state.is_suspected(key):
        node = without_suspicions(node)
    if node.is_silent and status is not NodeStatus.DOWN:
        back = cluster_event(BACK_BY_HEARTBEAT, entry.at_ns, entry.entry_index)
        events = events or (back,)
    updated = replace(
        node,
        status=status,
        status_updated_at=entry.at_ns // NANOSECONDS,
        events=add_node_events(node, *events),
        modify_index=entry.entry_index,
    )
    updated = _after_silence(state, node, updated, entry)
    if doubted_until is not UNSET:
        updated = replace(updated, doubted_until=doubted_until)
    if node.holds and status is NodeStatus.READY:
        updated = marked_ready(updated, entry.entry_index)
    waiting: list[Event] = []
    if updated.is_silent and not node.is_silent:
        updated, waiting = decide_wait(state, key, updated, entry)
    decided: list[Event] = [
        NodeStatusUpdated(key, updated, previous=availability(node)),
        *waiting,
    ]
    if calls_for_evaluations(node.status, status):
        decided += decide_node_evaluations(
            state, key, updated, entry, node_modify_index=entry.entry_index
        )
    if node.status is NodeStatus.DOWN:
        decided += _decide_services_again(state, key, status, entry)
    if node.is_silent and not updated.is_silent:
        decided += decide_take_back(state, key, updated, entry)
    return decided


@decides(MissHeartbeats)
def decide_miss_heartbeats(
    state: State, command: MissHeartbeats, index: int
) -> list[Event]:
    """Mark nodes down or disconnected; skip those that are purged or silent already.

    If `seen_index` is set, a node that was written after that index is skipped too.

    `doubt_ns` is set if the leader blames the network, and not the nodes. The nodes then get
    `doubted_until`, and their allocations are not declared lost before that time. From
    `LATE_DECISIONS_VERSION` on, a closed node on which nothing runs (`is_retired`) does not get the
    field. With `keeps_work`, a node that returns may take back even its lost allocations
    (`fsm.returns`).
    """
    entry = AppliedEntry(index, command.at_ns, command.seed)
    is_doubted = command.doubt_ns > 0 and state.version >= LIVENESS_VERSION
    until = Timestamp(min(command.at_ns + command.doubt_ns, TIME_NS_MAX))
    skips_retired = is_doubted and state.version >= LATE_DECISIONS_VERSION
    decided: list[Event] = []
    for key in dict.fromkeys(command.keys):
        node = state.node(key)
        if node is None or node.is_silent:
            continue
        if 0 < command.seen_index < node.modify_index:
            continue  # its agent may have registered it again, and been promised a TTL
        is_waited_for = is_doubted and not (skips_retired and is_retired(state, key))
        decided += _decide_missed(state, key, entry, until if is_waited_for else UNSET)
        if command.keeps_work and state.version >= RETURNS_VERSION:
            decided += decide_remember_work(state, key)
    if state.version >= RETURNS_VERSION:
        return decided
    # In version 8 a node that came back just before this entry is marked too. The mark keeps
    # that release's scheduler from giving it the work of the nodes that are still away.
    returned_key = _last_returned(state, set(command.keys)) if is_doubted else None
    if returned_key:
        node = state.nodes[returned_key]
        marked = replace(node, doubted_until=until, modify_index=index)
        previous = availability(node)
        decided.append(NodeConditionsUpdated(returned_key, marked, previous=previous))
    return decided


def _decide_missed(
    state: State,
    key: NodeKey,
    entry: AppliedEntry,
    doubted_until: Timestamp | UnsetType,
) -> list[Event]:
    """Mark one node down or disconnected; with `doubted_until`, its work is waited for."""
    is_doubted = doubted_until is not UNSET
    why = {"reason": IN_DOUBT} if is_doubted else None
    missed = cluster_event(HEARTBEAT_MISSED, entry.at_ns, entry.entry_index, why)
    status, on_node = decide_silence(state, key, entry, is_doubted=is_doubted)
    of_node = _decide_status(
        state, key, status, entry, missed, doubted_until=doubted_until
    )
    return of_node + on_node


def _last_returned(state: State, cut: set[NodeKey]) -> NodeKey | None:
    """Return the latest node to be heard again after the nodes in `cut` became unreachable.

    Such a node was cut off with them, but came back before its heartbeat TTL ran out. Return `None`
    if there is no such node.
    """
    # `verdict_ns` is when a node last became unreachable, or was heard again.
    suspected_ns = (
        state.nodes[key].verdict_ns for key in cut if state.is_suspected(key)
    )
    cut_ns = min(suspected_ns, default=TIME_NS_MAX)
    heard = [
        (node.verdict_ns, key)
        for key, node in state.nodes.items()
        if node.verdict_ns >= cut_ns
        and not (key in cut or node.is_silent or node.is_unreachable)
    ]
    if not heard:
        return None
    _, last_key = max(heard)
    return last_key


# History


@decides(EmitNodeEvents)
def decide_emit_events(
    state: State, command: EmitNodeEvents, index: int
) -> list[Event] | Refused:
    """Add the agent's node events to the node's history; this moves its `modify_index`."""
    refused = refuse_agent(state, command.key, command.secret_sha256)
    if refused is not None:
        return refused
    if not command.events:
        return []
    node = state.nodes[command.key]
    events = [
        replace(event, details=event.details or None, create_index=index)
        for event in command.events
    ]
    updated = replace(node, events=add_node_events(node, *events), modify_index=index)
    return [NodeEventsAdded(command.key, updated, previous=availability(node))]


def refuse_agent(state: State, key: NodeKey, secret_sha256: bytes) -> Refused | None:
    """Refuse an agent's command if the node is unknown, or the secret is not the node's."""
    node = state.node(key)
    if node is None:
        return UNKNOWN_NODE
    secret = state.node_secrets.get(key, b"")
    if node.external or not compare_digest(secret, secret_sha256):
        return WRONG_SECRET
    return None


# Eligibility


@decides(SetEligibility)
def decide_set_eligibility(
    state: State, command: SetEligibility, index: int
) -> list[Event] | Refused:
    """Make a node eligible or ineligible.

    A node that has holds or is draining cannot be made eligible until those have ended. Asking
    for the present eligibility changes nothing, with one exception: a held node gets the hold
    `ELIGIBILITY` if it lacks it, so that it stays ineligible when its other holds end.
    """
    node = state.nodes.get(command.key)
    wanted = command.eligibility
    if node is None:
        return UNKNOWN_NODE
    is_opening = wanted == ELIGIBLE
    if not is_opening and wanted != INELIGIBLE:
        return Refused(RefusalCode.INVALID, INVALID_ELIGIBILITY)
    if (refused := refuse_changed(node, command.cas_index)) is not None:
        return refused
    if is_opening and node.holds:
        return refuse_held(node)
    if is_opening and node.drain_strategy is not None:
        return Refused(RefusalCode.CONFLICT, ELIGIBLE_WHILE_DRAINING)
    if node.holds and hold_of(node, ELIGIBILITY) is None:
        # The node is ineligible already. This hold keeps it so when the other holds are
        # released.
        node = with_hold(node, new_hold(state, command, ELIGIBILITY))
    elif node.scheduling_eligibility == wanted:
        return []
    message = MARKED_ELIGIBLE if is_opening else MARKED_INELIGIBLE
    event = cluster_event(message, command.at_ns, index, reason_details(state, command))
    updated = replace(
        node,
        scheduling_eligibility=wanted,
        status_updated_at=command.at_ns // NANOSECONDS,
        events=add_node_events(node, event),
        modify_index=index,
    )
    decided: list[Event] = [
        NodeEligibilityUpdated(command.key, updated, previous=availability(node))
    ]
    if is_opening and node.scheduling_eligibility == INELIGIBLE:
        decided += decide_node_evaluations(
            state,
            command.key,
            updated,
            AppliedEntry(index, command.at_ns, command.seed),
            node_modify_index=index,
        )
    return decided


# Evaluation


@decides(EvaluateNode)
def decide_evaluate(
    state: State, command: EvaluateNode, index: int
) -> list[EvaluationCreated] | Refused:
    """Create evaluations for the node's jobs, without changing the node.

    Those are the jobs with an unfinished allocation on it, and the system jobs that are not
    stopped and want its pool and datacenter. Refused if the node is unknown.
    """
    node = state.node(command.key)
    if node is None:
        return UNKNOWN_NODE
    return decide_node_evaluations(
        state,
        command.key,
        node,
        AppliedEntry(index, command.at_ns, command.seed),
        node_modify_index=node.modify_index,
    )


@evolves(
    NodeStatusUpdated,
    NodeEventsAdded,
    NodeDrainUpdated,
    NodeEligibilityUpdated,
    NodeConditionsUpdated,
    NodeMetaUpdated,
)
def evolve_node_written(state: State, event: NodeChanged) -> None:
    state.put_at(State.nodes, event.key, event.node)
