"""`apply`, the only way in which the state changes, and `check`, its dry run.

Both go through `_decide`, which finds a command's rule in `registry.DECIDE`. A batch of
registrations and the steps of a restore are the exceptions: they write between decisions, so
they have functions of their own.
"""

from collections.abc import Generator, Iterator, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from nodestate.fsm import (  # noqa: F401  importing fills `DECIDE` and `EVOLVE`
    acl,
    allocations,
    children,
    conditions,
    deployments,
    drains,
    erasures,
    external_heartbeats,
    foreign_agents,
    holds,
    liveness,
    locks,
    node_meta,
    node_pools,
    node_rules,
    nodes,
    one_time_tokens,
    plans,
    purges,
    requests,
    restores,
    services,
    set_aside,
    settings,
    variables,
)
from nodestate.fsm.clock_steps import break_index
from nodestate.fsm.evaluations import AppliedEntry
from nodestate.fsm.external_nodes import decide_register_external, registered_key
from nodestate.fsm.keys import WatchKey, evaluation_allocations_key, keys_of
from nodestate.fsm.registry import DECIDE, EVOLVE, Decision
from nodestate.fsm.sharing import share_placed
from nodestate.fsm.state import NODES, State
from nodestate.fsm.summaries import decide_job_summaries
from nodestate.fsm.waits import with_waits
from nodestate.model.command import (
    Command,
    FinishRestore,
    RegisterNodes,
    Registration,
    Restoring,
)
from nodestate.model.event import (
    AllocationPlaced,
    AllocationUpdated,
    EvaluationCreated,
    Event,
    NodeChanged,
    StateRestored,
)
from nodestate.model.node import NodeStatus
from nodestate.model.outcome import (
    RESTORED_SINCE,
    Accepted,
    IdempotencyKey,
    Outcome,
    RefusalCode,
    Refused,
    RegistrationResult,
    Request,
)
from nodestate.model.versions import PERMITS_VERSION

EVERYTHING: Final[WatchKey] = ()
"""The watch key of a restore: it wakes every waiter."""
SLICED_EVENTS_MIN: Final = 64
"""`decide_ahead` lets its caller pause if an entry has at least this many events. An entry with
fewer events is applied in a few milliseconds."""
VOID_DECISION: Final = Refused(RefusalCode.CONFLICT, RESTORED_SINCE)
"""The refusal of a command whose `decided_index` is older than the last restore, or than the last
step of the cluster's time. The text is stored with outcomes, and so never changes."""

Decided = Decision | Event | Refused
"""What `_decide` returns. A bare `Event` is the change of one node and nothing else."""


class Applied(msgspec.Struct, frozen=True, gc=False):
    """The result of an entry: the proposer's outcome, the events, and the watch keys they touch.

    `is_repeat` says that the command was not applied, because its request was a repeat, was
    stale, or had an idempotency key that is in use.
    """

    outcome: Outcome
    events: tuple[Event, ...]
    keys: tuple[WatchKey, ...]
    is_repeat: bool = False


def apply(
    state: State,
    index: int,
    command: Command,
    request: Request | None = None,
    decided: Decided | None = None,
) -> Applied:
    """Apply one entry. This must not raise: every command has an outcome in every state.

    A `request` that was applied before is not applied again: the result has its first outcome, or a
    refusal if that outcome may have been forgotten. `decided` is what `decide_ahead` returned for
    this entry.
    """
    if state.restore is not None:
        restores.drop_if_late(state, index)
    if request is None or request.floor == 0:
        return _apply_command(state, index, command, decided)
    known = requests.decide_request(state, request)
    if known is not None:
        return Applied(known, (), (), is_repeat=True)
    if command.permit is not None and acl.is_outdated(state, command):
        # The idempotency key is not stored, so a retry with a fresh permit counts as new.
        applied = Applied(acl.OUTDATED, (), ())
    elif request.idempotency is None:
        applied = _apply_command(state, index, command, decided)
    else:
        applied = _apply_under_key(state, index, command, request.idempotency, decided)
    requests.evolve_request_answered(state, request, applied.outcome, index)
    return applied


def decide_ahead(
    state: State, index: int, command: Command
) -> Generator[None, None, Decided | None]:
    """Do the part of `apply` that writes nothing; yield where the caller may pause.

    Return what to pass to `apply` as `decided`, or `None` if the command cannot be decided
    ahead. The result is valid only if no other entry is applied before this one.
    """
    # Do not decide ahead during a restore: `apply` may drop a late restore before it decides, and
    # some rules depend on whether a restore is under way.
    if type(command) not in DECIDE or state.is_restoring:
        return None
    decided = _decide(state, index, command)
    if isinstance(decided, Decision):
        is_long = len(decided.events) >= SLICED_EVENTS_MIN
        if is_long:
            yield
        has_placed = _share_new_allocations(decided.events)
        if has_placed and is_long:
            yield
    return decided


def check(state: State, command: Command) -> Refused | None:
    """Return a refusal if the command must not enter the log, as some server may not know it yet.

    Also refused are the first piece of a snapshot that is too new (`refuse_newer`), and a command
    whose `decided_index` is older than `break_index`.

    The command is also decided in a dry run, whose result is ignored: if its rule refuses the
    command, this function still returns `None`. The dry run makes a faulty rule raise here and not
    in `apply`, where the exception would stop every server.
    """
    refused = settings.refuse_unknown(state, command)
    if refused is not None:
        return refused
    # The restore may have lowered the state's version. The command would then enter the log
    # without its `decided_index`, and `apply` could not refuse it.
    if 0 < command.decided_index < break_index(state):
        return VOID_DECISION
    index = max(state.indexes.values()) + 1
    if type(command) in DECIDE:
        _decide(state, index, command)
    elif isinstance(command, RegisterNodes):
        list(_decide_registrations(state, index, command))
    else:
        assert isinstance(command, Restoring), type(command)
        restores.decide_step(state, command)
        return restores.refuse_newer(state, command)
    return None


# Deciding


def _decide(state: State, index: int, command: Command) -> Decided:
    """Run the command's rule, and add the events that follow from the rule's own events.

    Most entries change one node and nothing else. For those, the single event is returned
    without a `Decision` around it. If that event affects service instances, it does get a
    `Decision`.
    """
    decided = DECIDE[type(command)](state, command, index)
    if isinstance(decided, Refused):
        return decided
    if isinstance(decided, Decision):
        return replace(
            decided,
            events=_with_consequences(state, index, command.at_ns, decided.events),
        )
    if state.active_deployment_ids:
        decided = deployments.with_departures(state, decided, index, command.at_ns)
    if len(decided) == 1 and isinstance(decided[0], NodeChanged):
        event = decided[0]
        affects_services = state.services and services.is_affected(state, event)
        if not affects_services:
            # This is more than a shortcut, and must stay: stored entries are replayed by it. The
            # service instances on a disconnected node keep their health when a heartbeat makes
            # the node `initializing`.
            return event
    return Decision(_with_consequences(state, index, command.at_ns, decided))


def _decide_registrations(
    state: State, index: int, command: RegisterNodes
) -> Iterator[tuple[Registration, list[Event] | Refused]]:
    """Yield each registration with its events or its refusal.

    A registration is decided only when the caller asks for the next item, so that the decision sees
    the earlier registrations, which the caller has written by then.
    """
    entry = AppliedEntry(index, command.at_ns, command.seed)
    for registration in command.registrations:
        if registration.node.external:
            yield registration, decide_register_external(state, registration, entry)
            continue
        decided = nodes.decide_register(state, registration, entry)
        if not isinstance(decided, Refused):
            decided = _with_consequences(state, index, command.at_ns, decided)
        yield registration, decided


def _with_consequences(
    state: State, index: int, at_ns: int, decided: Sequence[Event]
) -> list[Event]:
    """Return the events, plus the changes they cause in waits, job summaries and services."""
    decided = with_waits(state, decided, index, at_ns)
    events = [*decided, *decide_job_summaries(state, decided, index)]
    if state.services:
        events += services.decide_followed_services(state, events, index)
    return events


# Writing


def _apply_under_key(
    state: State,
    index: int,
    command: Command,
    key: IdempotencyKey,
    decided: Decided | None,
) -> Applied:
    """Apply a request, or replay the outcome stored under its idempotency key.

    Refused if the key was used for a different request.
    """
    known = requests.decide_key(state, key, command)
    if known is not None:
        return Applied(known, (), (), is_repeat=True)
    applied = _apply_command(state, index, command, decided)
    is_kept = requests.uses_up_key(command, applied.outcome)
    if is_kept or state.version < PERMITS_VERSION:
        requests.evolve_key_used(state, key, command, applied.outcome, index)
    return applied


def _apply_command(
    state: State, index: int, command: Command, decided: Decided | None
) -> Applied:
    """Decide a command, unless `decided` is given, and write its events; no deduplication."""
    if type(command) not in DECIDE:
        if isinstance(command, RegisterNodes):
            return _apply_registrations(state, index, command)
        assert isinstance(command, Restoring), type(command)
        return _apply_restoring(state, index, command)
    # This check has no guard by the state's version, which a restore can lower. The field is set
    # only in entries that were proposed when all servers knew it.
    if 0 < command.decided_index < break_index(state):
        return Applied(VOID_DECISION, (), ())
    if decided is None:
        decided = _decide(state, index, command)
        if isinstance(decided, Decision):
            _share_new_allocations(decided.events)
    if isinstance(decided, Refused):
        return Applied(decided, (), ())
    if not isinstance(decided, Decision):  # the single event of one node
        state.indexes[NODES] = index
        EVOLVE[type(decided)](state, decided)
        node_count = len(state.ordinary_nodes)
        outcome = Accepted(index=index, node_modify_index=index, node_count=node_count)
        return Applied(outcome, (decided,), keys_of(decided))
    if decided.is_silent:
        for event in decided.events:
            EVOLVE[type(event)](state, event)
        outcome = replace(decided.told, node_count=len(state.ordinary_nodes))
        return Applied(outcome, (), ())
    return _accepted(state, index, decided, _evolve(state, index, decided.events))


def _apply_registrations(state: State, index: int, command: RegisterNodes) -> Applied:
    """Accept or refuse each registration of a batch as if they had come one after the other."""
    results: list[RegistrationResult] = []
    events: list[Event] = []
    keys: list[WatchKey] = []
    for registration, decided in _decide_registrations(state, index, command):
        if isinstance(decided, Refused):
            sent_id = "" if registration.is_by_name else registration.node.id
            results.append(RegistrationResult(node_id=sent_id, refused=decided))
            continue
        keys += _evolve(state, index, decided)
        events += decided
        node = state.nodes[registered_key(state, registration)]
        results.append(
            RegistrationResult(
                node_id=node.id,
                node_modify_index=node.modify_index,
                eval_ids=_eval_ids(decided),
                is_down=node.status is NodeStatus.DOWN,
            )
        )
    decision = Decision(events, Accepted(registrations=tuple(results)))
    return _accepted(state, index, decision, keys)


def _apply_restoring(state: State, index: int, command: Restoring) -> Applied:
    """Apply one step of a restore; only `FinishRestore` changes what can be read."""
    refused = restores.decide_step(state, command)
    if refused is None:
        refused = restores.evolve_step(state, command, index)
    if refused is not None:
        return Applied(refused, (), ())
    outcome = Accepted(index=index, node_count=len(state.ordinary_nodes))
    if isinstance(command, FinishRestore):
        return Applied(outcome, (StateRestored(command.restore_id),), (EVERYTHING,))
    return Applied(outcome, (), ())


def _share_new_allocations(events: Sequence[Event]) -> bool:
    """Save memory by sharing the equal parts of newly placed allocations; say if there are any."""
    placed = [one.allocation for one in events if type(one) is AllocationPlaced]
    for allocation in placed:
        share_placed(allocation)
    return bool(placed)


def _evolve(state: State, index: int, events: Sequence[Event]) -> list[WatchKey]:
    """Write the events, and return the watch keys that they touch."""
    keys: list[WatchKey] = []
    for event in events:
        assert not isinstance(event, StateRestored)
        if isinstance(event, AllocationUpdated):
            # The update may move the allocation to a later evaluation. Wake the readers of the
            # earlier evaluation's allocations, whose list then loses it.
            earlier_id = state.allocations[event.allocation.id].eval_id
            keys.append(evaluation_allocations_key(earlier_id))
        state.indexes[event.table] = index
        EVOLVE[type(event)](state, event)
        keys += keys_of(event)
    return keys


def _accepted(
    state: State, index: int, decision: Decision, keys: list[WatchKey]
) -> Applied:
    """Return the `Applied` for events that have been written, with its outcome filled in.

    The outcome's `index` is 0 if there are no events, and its `node_modify_index` is 0 if none
    of them is of a node.
    """
    events = tuple(decision.events)
    outcome = replace(
        decision.told,
        index=index if events else 0,
        node_modify_index=index if (NODES,) in keys else 0,
        eval_ids=_eval_ids(events),
        node_count=len(state.ordinary_nodes),
    )
    return Applied(outcome, events, tuple(dict.fromkeys(keys)))


def _eval_ids(events: Sequence[Event]) -> tuple[str, ...]:
    return tuple(
        [one.evaluation.id for one in events if isinstance(one, EvaluationCreated)]
    )
