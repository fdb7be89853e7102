"""`apply`: the only way in which the state changes."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from nodestate.fsm import (
    acl,
    allocations,
    children,
    conditions,  # noqa: F401  it enters its functions in the rules
    deployments,  # noqa: F401  it enters its functions in the rules
    drains,  # noqa: F401  it enters its functions in the rules
    erasures,  # noqa: F401  it enters its functions in the rules
    foreign_agents,  # noqa: F401  it enters its functions in the rules
    holds,  # noqa: F401  it enters its functions in the rules
    locks,
    node_rules,  # noqa: F401  it enters its functions in the rules
    nodes,
    one_time_tokens,  # noqa: F401  it enters its functions in the rules
    plans,
    requests,
    restores,
    services,
    set_aside,  # noqa: F401  it enters its functions in the rules
    settings,
    variables,  # noqa: F401  it enters its functions in the rules
)
from nodestate.fsm.evaluations import Cause
from nodestate.fsm.keys import WatchKey, evaluation_allocations_key, keys_of
from nodestate.fsm.rules import DECIDE, EVOLVE
from nodestate.fsm.state import State
from nodestate.fsm.summaries import decide_job_summaries
from nodestate.model.command import (
    AbandonRestore,
    AddRestorePiece,
    ApplyPlan,
    BeginRestore,
    BootstrapACL,
    Command,
    DeploymentCommand,
    DeregisterJob,
    DispatchJob,
    EvaluateJob,
    FailDeployment,
    FinishRestore,
    PauseDeployment,
    PromoteDeployment,
    RegisterJob,
    RegisterNodes,
    RenewLock,
    ReportAllocations,
    Restoring,
    RevertJob,
    ScaleJob,
    SetAllocationHealth,
    UpsertRoles,
    UpsertTokens,
)
from nodestate.model.event import (
    AllocationUpdated,
    DeploymentStatusUpdated,
    EvaluationCreated,
    Event,
    NamespaceUpserted,
    NodeChanged,
    StateRestored,
)
from nodestate.model.node import NodeStatus
from nodestate.model.outcome import (
    Accepted,
    IdempotencyKey,
    Outcome,
    Refused,
    RegistrationResult,
    Request,
)
from nodestate.model.versions import PERMITS_VERSION

EVERYTHING: Final[WatchKey] = ()
"""The watch key of a restore: it wakes every waiter."""


class Applied(msgspec.Struct, frozen=True, gc=False):
    """What an entry did: the proposer's outcome, what followed, which keys it touched.

    `is_repeat` says that the command was passed over, because of an earlier request.
    """

    outcome: Outcome
    events: tuple[Event, ...]
    keys: tuple[WatchKey, ...]
    is_repeat: bool = False


def apply(
    state: State, index: int, command: Command, request: Request | None = None
) -> Applied:
    """Apply one entry. Total: every command in every state has an outcome.

    A `request` that was applied before is not applied again: its first outcome comes
    back, and nothing changes.
    """
    if state.restore is not None:
        restores.drop_if_late(state, index)
    if request is None or request.floor == 0:
        return _apply_command(state, index, command)
    known = requests.decide_request(state, request)
    if known is not None:
        return Applied(known, (), (), is_repeat=True)
    if command.permit is not None and acl.is_outdated(state, command):
        # Whoever asks it again, with a permit of now, asks for the first time.
        applied = Applied(acl.OUTDATED, (), ())
    elif request.idempotency is None:
        applied = _APPLY.get(type(command), _apply_decided)(state, index, command)
    else:
        applied = _apply_under_key(state, index, command, request.idempotency)
    requests.evolve_request_answered(state, request, applied.outcome, index)
    return applied


def _apply_under_key(
    state: State, index: int, command: Command, key: IdempotencyKey
) -> Applied:
    """Apply a request, or replay the outcome stored under its idempotency key."""
    known = requests.decide_key(state, key, command)
    if known is not None:
        return Applied(known, (), (), is_repeat=True)
    applied = _apply_command(state, index, command)
    is_kept = requests.uses_up_key(command, applied.outcome)
    if is_kept or state.version < PERMITS_VERSION:
        requests.evolve_key_used(state, key, command, applied.outcome, index)
    return applied


def _apply_command(state: State, index: int, command: Command) -> Applied:
    return _APPLY.get(type(command), _apply_decided)(state, index, command)


def _apply_decided(state: State, index: int, command: Command) -> Applied:
    decided = DECIDE[type(command)](state, command, index)
    if isinstance(decided, Refused):
        return Applied(decided, (), ())
    if not decided:
        return Applied(Accepted(node_count=len(state.nodes)), (), ())
    if (
        len(decided) == 1
        and isinstance(event := decided[0], NodeChanged)
        and not (state.services and services.is_node_lost(event))
    ):
        # Most entries. Nothing follows from it for jobs, so there is nothing to gather.
        state.indexes[event.table] = index
        EVOLVE[type(event)](state, event)
        node_count = len(state.nodes)
        outcome = Accepted(index=index, node_modify_index=index, node_count=node_count)
        return Applied(outcome, (event,), keys_of(event))
    return _write(state, decided, index)


def _write(state: State, decided: Iterable[Event], index: int, **told: Any) -> Applied:
    """Write what was decided, and what follows from that for jobs."""
    changes = _Changes(state, index)
    changes.write(decided)
    return changes.applied(**told)


def _apply_to_job(
    state: State,
    index: int,
    command: RegisterJob | DeregisterJob | EvaluateJob | ScaleJob | RevertJob,
) -> Applied:
    """Add the job's `JobModifyIndex`, and the namespace that it created, to the outcome."""
    applied = _apply_decided(state, index, command)
    if isinstance(applied.outcome, Refused):
        return applied
    job = state.job(
        command.job.key if isinstance(command, RegisterJob) else command.key
    )
    # A job that is gone went with this entry.
    job_index = applied.outcome.index if job is None else job.job_modify_index
    created = tuple(
        one.record_id for one in applied.events if type(one) is NamespaceUpserted
    )
    outcome = replace(applied.outcome, job_modify_index=job_index, written_ids=created)
    return replace(applied, outcome=outcome)


def _apply_dispatch(state: State, index: int, command: DispatchJob) -> Applied:
    """Add the child's id, and the index of its creation, to the outcome."""
    applied = _apply_decided(state, index, command)
    if isinstance(applied.outcome, Refused):
        return applied
    child = children.dispatched_child(state, command)
    outcome = replace(
        applied.outcome, job_modify_index=child.create_index, written_ids=(child.id,)
    )
    return replace(applied, outcome=outcome)


def _apply_to_deployment(
    state: State, index: int, command: DeploymentCommand
) -> Applied:
    """Add the deployment's index, and the version that its job reverted to, to the outcome."""
    decided = DECIDE[type(command)](state, command, index)
    if isinstance(decided, Refused):
        return Applied(decided, (), ())
    changes = _Changes(state, index)
    changes.write(decided)
    updates = (one for one in decided if isinstance(one, DeploymentStatusUpdated))
    return changes.applied(
        deployment_modify_index=state.deployments[command.id].modify_index,
        reverted_job_version=next((one.reverted_job_version for one in updates), None),
    )


def _apply_with_ids(
    state: State, index: int, command: UpsertTokens | BootstrapACL | UpsertRoles
) -> Applied:
    """Add the ids of the written tokens or roles to the outcome."""
    applied = _apply_decided(state, index, command)
    if isinstance(applied.outcome, Refused):
        return applied
    ids = acl.written_ids(applied.events)
    return replace(applied, outcome=replace(applied.outcome, written_ids=ids))


def _apply_reports(state: State, index: int, command: ReportAllocations) -> Applied:
    """Accept or refuse each agent's report; if it is the only one, refuse the whole entry."""
    decided, refused = allocations.decide_report_allocations(state, command, index)
    if refused and len(command.reports) == 1:
        return Applied(refused[0].refused, (), ())
    return _write(state, decided, index, refused_reports=refused)


def _apply_plan(state: State, index: int, command: ApplyPlan) -> Applied:
    decided = plans.decide_apply_plan(state, command, index)
    if isinstance(decided, Refused):
        return Applied(decided, (), ())
    events, result = decided
    return _write(state, events, index, plan=result)


def _apply_renewal(state: State, index: int, command: RenewLock) -> Applied:
    """Renew a lock without a trace: no index moves, and no stream or history is told."""
    decided = locks.decide_renew_lock(state, command, index)
    if isinstance(decided, Refused):
        return Applied(decided, (), ())
    for event in decided:
        EVOLVE[type(event)](state, event)
    return Applied(Accepted(index=index, node_count=len(state.nodes)), (), ())


def check(state: State, command: Command) -> Refused | None:
    """Return why a command must not enter the log: some server may not know it yet.

    It is also decided here, without writing: an exception out of that would have stopped
    every server.
    """
    refused = settings.refuse_unknown(state, command)
    if refused is not None:
        return refused
    index = max(state.indexes.values()) + 1
    decide = DECIDE.get(type(command))
    if decide is not None:
        found = decide(state, command, index)
        if isinstance(found, Refused) or not found:
            return None
        if len(found) > 1 or not isinstance(found[0], NodeChanged):
            decide_job_summaries(state, found, index)
    elif isinstance(command, RegisterNodes):
        cause = Cause(index, command.at_ns, command.seed)
        for registration in command.registrations:
            nodes.decide_register(state, registration, cause)
    elif isinstance(command, Restoring):
        restores.decide_step(state, command)
        return restores.refuse_newer(state, command)
    elif isinstance(command, ReportAllocations):
        decided, _ = allocations.decide_report_allocations(state, command, index)
        decide_job_summaries(state, decided, index)
    else:
        assert isinstance(command, ApplyPlan), type(command)
        planned = plans.decide_apply_plan(state, command, index)
        if not isinstance(planned, Refused):
            decide_job_summaries(state, planned[0], index)
    return None


def _apply_registrations(state: State, index: int, command: RegisterNodes) -> Applied:
    """Accept or refuse each on its own, as if they had come one after the other."""
    cause = Cause(index, command.at_ns, command.seed)
    results: list[RegistrationResult] = []
    changes = _Changes(state, index)
    for registration in command.registrations:
        decided = nodes.decide_register(state, registration, cause)
        if isinstance(decided, Refused):
            results.append(
                RegistrationResult(node_id=registration.node.id, refused=decided)
            )
            continue
        evaluations_before = len(changes.eval_ids)
        changes.write(decided)
        results.append(
            RegistrationResult(
                node_id=registration.node.id,
                node_modify_index=index,
                eval_ids=tuple(changes.eval_ids[evaluations_before:]),
                is_down=registration.node.status is NodeStatus.DOWN,
            )
        )
    return changes.applied(registrations=tuple(results))


def _apply_restoring(state: State, index: int, command: Restoring) -> Applied:
    """Take a step of a restore; only the last one changes what can be read."""
    refused = restores.decide_step(state, command)
    if refused is None:
        refused = restores.evolve_step(state, command, index)
    if refused is not None:
        return Applied(refused, (), ())
    outcome = Accepted(index=index, node_count=len(state.nodes))
    if isinstance(command, FinishRestore):
        return Applied(outcome, (StateRestored(command.restore_id),), (EVERYTHING,))
    return Applied(outcome, (), ())


class _Changes:
    """What an entry changes, written and gathered event by event."""

    __slots__ = ("eval_ids", "events", "index", "is_node_written", "keys", "state")

    def __init__(self, state: State, index: int) -> None:
        self.state = state
        self.index = index
        self.events: list[Event] = []
        self.eval_ids: list[str] = []
        self.is_node_written = False
        self.keys: dict[WatchKey, None] = {}

    def write(self, decided: Iterable[Event]) -> None:
        """Write events, and what follows from them for jobs and services."""
        state, index = self.state, self.index
        events = list(decided)
        events += decide_job_summaries(state, events, index)
        if state.services:
            events += services.decide_followed_services(state, events, index)
        self.events += events
        for event in events:
            assert not isinstance(event, StateRestored)
            if isinstance(event, AllocationUpdated):
                # A later evaluation may take it over: who waits for the earlier one's
                # allocations has one less.
                earlier_id = state.allocations[event.allocation.id].eval_id
                self.keys[evaluation_allocations_key(earlier_id)] = None
            state.indexes[event.table] = index
            EVOLVE[type(event)](state, event)
            self.keys.update(dict.fromkeys(keys_of(event)))
            if isinstance(event, NodeChanged):
                self.is_node_written = True
            elif isinstance(event, EvaluationCreated):
                self.eval_ids.append(event.evaluation.id)

    def applied(self, **told: Any) -> Applied:
        """Return what the proposer, the stream and the watchers are told."""
        outcome = Accepted(
            index=self.index if self.events else 0,
            node_modify_index=self.index if self.is_node_written else 0,
            eval_ids=tuple(self.eval_ids),
            node_count=len(self.state.nodes),
            **told,
        )
        return Applied(outcome, tuple(self.events), tuple(self.keys))


_APPLY: Final[Mapping[type, Callable[[State, int, Any], Applied]]] = {
    RegisterNodes: _apply_registrations,
    ReportAllocations: _apply_reports,
    ApplyPlan: _apply_plan,
    RenewLock: _apply_renewal,
    RegisterJob: _apply_to_job,
    DeregisterJob: _apply_to_job,
    EvaluateJob: _apply_to_job,
    ScaleJob: _apply_to_job,
    RevertJob: _apply_to_job,
    DispatchJob: _apply_dispatch,
    PauseDeployment: _apply_to_deployment,
    FailDeployment: _apply_to_deployment,
    PromoteDeployment: _apply_to_deployment,
    SetAllocationHealth: _apply_to_deployment,
    BeginRestore: _apply_restoring,
    AddRestorePiece: _apply_restoring,
    FinishRestore: _apply_restoring,
    AbandonRestore: _apply_restoring,
    UpsertTokens: _apply_with_ids,
    BootstrapACL: _apply_with_ids,
    UpsertRoles: _apply_with_ids,
}
"""Commands with extra fields in their outcome, or with parts that are refused one by one."""
