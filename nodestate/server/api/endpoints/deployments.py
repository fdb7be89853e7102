"""Serves the endpoints that list, read, explain, promote, pause and fail deployments."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

from nodestate.acl.policies import (
    FAIL_DEPLOYMENT,
    PAUSE_DEPLOYMENT,
    PROMOTE_DEPLOYMENT,
    SET_ALLOC_HEALTH_DEPLOYMENT,
    UNBLOCK_DEPLOYMENT,
    Capability,
)
from nodestate.clock import in_slices
from nodestate.errors import RequestError
from nodestate.fsm.deployments import find_active
from nodestate.fsm.state import ALLOCATIONS, EVALUATIONS, State
from nodestate.model.allocation import Allocation
from nodestate.model.command import (
    Command,
    FailDeployment,
    PauseDeployment,
    PromoteDeployment,
    SetAllocationHealth,
)
from nodestate.model.deployment import Deployment
from nodestate.model.node_id import ALLOCATION, record_id
from nodestate.model.outcome import DEPLOYMENT_NOT_FOUND, Refused
from nodestate.model.text import excerpt
from nodestate.planning.deployments import (
    DeploymentWaits,
    GroupProgress,
    awaited_in_order,
    view_deployment,
)
from nodestate.server.api import views
from nodestate.server.api.call import (
    HttpCall,
    begin_read,
    filter_of,
    index_line,
    list_body,
    read_list,
    text_reply,
)
from nodestate.server.api.lists import encode_parts
from nodestate.server.api.past import PastState
from nodestate.server.api.records import by_creation, permit_change, read_record
from nodestate.server.api.replies import JSON_TYPE, Reply
from nodestate.server.api.route import (
    NAMESPACES,
    NEVER,
    READS,
    WRITES,
    Operation,
    Route,
    list_of,
    read_of,
    write_of,
)
from nodestate.server.calls.permissions import (
    DEPLOYMENT_CHANGE,
    DEPLOYMENT_READ,
    NAMESPACE_READ_JOB,
    in_some_namespace,
)
from nodestate.server.calls.problems import refused
from nodestate.wire.deployments import (
    DeploymentProgress,
    DeploymentSent,
    DeploymentWritten,
    GroupWaiting,
    HealthSent,
    PauseSent,
    PromotionSent,
)
from nodestate.wire.problems import Problem, ProblemError
from nodestate.wire.sizes import check_sizes
from nodestate.wire.work import AllocationStub

DEPLOYMENT: Final = "deployment"
MISSING_ID: Final = "missing deployment ID"
NO_ID_IN_BODY: Final = "DeploymentID must be specified"
OTHER_ID_IN_BODY: Final = "Deployment ID does not match"
NO_SUCH_ACTION: Final = (
    "no such action: the id of a deployment follows one of "
    "promote/, fail/, pause/, allocation-health/ and unblock/"
)

# Reading


async def list_deployments(call: HttpCall) -> Reply:
    """Answer `GET /v1/deployments`."""
    options = await begin_read(call)
    wanted = filter_of(call.query.get("filter", ""), Deployment)
    selection = by_creation(
        call.query, DEPLOYMENT, None if wanted is None else wanted.matches
    )
    return await read_list(call, options, views.DEPLOYMENTS, selection)


async def _read_one(
    call: HttpCall, *tables: str
) -> tuple[State, Deployment | None, bytes]:
    options = await begin_read(call)
    id_ = record_id(call.id_text, DEPLOYMENT)
    return await read_record(call, options, State.deployments, id_, *tables)


async def read_deployment(call: HttpCall) -> Reply:
    """Answer `GET /v1/deployment/:id`."""
    _, deployment, headers = await _read_one(call)
    if deployment is None:
        return text_reply(404, DEPLOYMENT_NOT_FOUND, headers)
    entry = call.backend.lists[views.DEPLOYMENTS].entry(deployment)
    return call.encoded(entry, headers=headers)


async def list_deployment_allocations(call: HttpCall) -> Reply:
    """Answer `GET /v1/deployment/allocations/:id`; the list is empty for an unknown deployment."""
    state, deployment, headers = await _read_one(call, ALLOCATIONS)
    listed = [] if deployment is None else state.allocations_in(deployment)
    entry = call.backend.lists[views.ALLOCATIONS].entry
    parts = await encode_parts(call.backend.clock, listed, entry)
    return Reply(200, JSON_TYPE + headers, await list_body(call, parts))


async def read_progress(call: HttpCall) -> Reply:
    """Answer `GET /v1/deployment/progress/:id`, which Nomad does not have."""
    state, deployment, headers = await _read_one(call, ALLOCATIONS, EVALUATIONS)
    if deployment is None:
        return text_reply(404, DEPLOYMENT_NOT_FOUND, headers)
    waits: list[GroupWaiting] = []
    for group in view_deployment(state, deployment):
        if group.waits:
            work = awaited_in_order(state, group)
            awaited = await in_slices(work, call.backend.clock)
            waits.append(_waiting(deployment, group, awaited))
    progress = DeploymentProgress(deployment=deployment, waits_for=tuple(waits))
    return call.json(progress, headers=headers)


NAMED_MAX: Final = 3
"""The maximum number of allocations that a `GroupWaiting` names in its text. It still has the ids
of all."""
_WAITS: Final = {
    DeploymentWaits.RESUME: "an operator: nodestate deployment resume {id}",
    DeploymentWaits.PROMOTION: "promotion of its canaries: nodestate deployment promote {id}",
    DeploymentWaits.ROOM: "a node that fits: nodestate job status says why there is none",
    DeploymentWaits.RESCHEDULE: "the reschedule delay of failed {allocations}",
    DeploymentWaits.UNHEALTHY: "unhealthy {allocations} to be replaced, or the progress deadline",
    DeploymentWaits.MANUAL_HEALTH: "an operator to set the health of {allocations}",
    DeploymentWaits.HEALTH: "{allocations} to become healthy",
    DeploymentWaits.SCHEDULER: "the scheduler",
}


def _waiting(
    deployment: Deployment, group: GroupProgress, awaited: list[Allocation]
) -> GroupWaiting:
    ids = tuple(one.id for one in awaited)
    named = ", ".join(f"{one.id[:8]} on {one.node_name}" for one in awaited[:NAMED_MAX])
    if len(ids) > NAMED_MAX:
        named += f" and {len(ids) - NAMED_MAX} more"
    text = _WAITS[group.waits]
    if group.waits is DeploymentWaits.PROMOTION and deployment.is_auto_promoted:
        text = "automatic promotion, once the canaries of all groups are healthy"
    noun = "allocation" if len(ids) == 1 else "allocations"
    return GroupWaiting(
        task_group=group.task_group,
        reason=group.waits,
        allocation_ids=ids,
        text=text.format(id=deployment.id[:8], allocations=f"{noun} {named}"),
    )


# Changing


async def _permitted_id(
    call: HttpCall, capability: Capability, sent: DeploymentSent | None
) -> str:
    """Return the id of the deployment in the path, after the checks for a write.

    The body, if there is one, must name the same deployment, and the caller must have `capability`
    in the deployment's namespace.
    """
    id_ = record_id(call.id_text, DEPLOYMENT)
    if sent is not None:
        if not sent.deployment_id:
            raise RequestError(NO_ID_IN_BODY)
        if sent.deployment_id != call.id_text:
            raise RequestError(OTHER_ID_IN_BODY)
        check_sizes(sent, "")
    await call.prepare_write()
    await permit_change(
        call, lambda state: state.deployments.get(id_), capability, DEPLOYMENT_NOT_FOUND
    )
    return id_


async def _propose(call: HttpCall, make: Callable[..., Command]) -> Reply:
    backend = call.backend
    accepted = await call.propose(
        make(at_ns=backend.clock.now_ns(), seed=backend.ids.new_seed())
    )
    written = DeploymentWritten(
        deployment_modify_index=accepted.deployment_modify_index,
        eval_create_index=accepted.eval_create_index,
        eval_id=accepted.eval_ids[0] if accepted.eval_ids else "",
        index=accepted.index or accepted.deployment_modify_index,
        reverted_job_version=accepted.reverted_job_version,
    )
    return call.json(written, headers=index_line(written.index))


async def fail_deployment(call: HttpCall) -> Reply:
    """Answer `PUT /v1/deployment/fail/:id`; the body may be left out."""
    sent = call.optional_body(DeploymentSent)
    id_ = await _permitted_id(
        call, FAIL_DEPLOYMENT, sent if sent.deployment_id else None
    )
    return await _propose(call, partial(FailDeployment, id=id_))


async def pause_deployment(call: HttpCall) -> Reply:
    """Answer `PUT /v1/deployment/pause/:id`."""
    sent = call.decoded(PauseSent)
    id_ = await _permitted_id(call, PAUSE_DEPLOYMENT, sent)
    return await _propose(call, partial(PauseDeployment, id=id_, is_paused=sent.pause))


async def promote_deployment(call: HttpCall) -> Reply:
    """Answer `PUT /v1/deployment/promote/:id`."""
    sent = call.decoded(PromotionSent)
    id_ = await _permitted_id(call, PROMOTE_DEPLOYMENT, sent)
    groups = tuple(sent.groups or ())
    if sent.all == bool(groups):
        raise RequestError("either All or Groups must say what to promote")
    _check_groups(call.backend.view.state(), id_, groups)
    make = partial(PromoteDeployment, id=id_, is_all=sent.all, groups=groups)
    return await _propose(call, make)


def _check_groups(state: State, id_: str, names: tuple[str, ...]) -> None:
    """Refuse a name that is no group of the deployment's job.

    A group that the deployment does not update is no error: it has no canaries left to promote.
    """
    deployment = state.deployments.get(id_)
    job = None if deployment is None else state.job(deployment.job_key)
    if deployment is None or job is None:
        return  # the state machine refuses the promotion
    for name in names:
        if name not in deployment.task_groups and job.group(name) is None:
            raise RequestError(f"Groups: the job has no task group {excerpt(name)}")


async def set_health(call: HttpCall) -> Reply:
    """Answer `PUT /v1/deployment/allocation-health/:id`."""
    sent = call.decoded(HealthSent)
    id_ = await _permitted_id(call, SET_ALLOC_HEALTH_DEPLOYMENT, sent)
    healthy = tuple(record_id(one, ALLOCATION) for one in sent.healthy or ())
    unhealthy = tuple(record_id(one, ALLOCATION) for one in sent.unhealthy or ())
    if in_both := {*healthy} & {*unhealthy}:
        raise RequestError(
            f"{min(in_both)} is in both HealthyAllocationIDs and UnhealthyAllocationIDs"
        )
    make = partial(
        SetAllocationHealth, id=id_, healthy_ids=healthy, unhealthy_ids=unhealthy
    )
    return await _propose(call, make)


async def unblock_deployment(call: HttpCall) -> Reply:
    """Answer `PUT /v1/deployment/unblock/:id`, and change nothing.

    A cluster has only one region, so no deployment is ever blocked.
    """
    sent = call.decoded(DeploymentSent)
    id_ = await _permitted_id(call, UNBLOCK_DEPLOYMENT, sent)
    found = find_active(call.backend.view.state(), id_, "unblock")
    if isinstance(found, Refused):
        raise refused(found)
    return call.json(DeploymentWritten(), headers=index_line(0))


async def refuse_action(call: HttpCall) -> Reply:
    """Refuse a write below `/v1/deployment/` whose path names no known action."""
    record_id(call.id_text, DEPLOYMENT)
    raise ProblemError(Problem(404, NO_SUCH_ACTION))


def _action(
    word: str,
    handler: Callable[[HttpCall], Awaitable[Reply]],
    capability: Capability,
    summary: str,
    body: Any,
    *,
    is_body_required: bool = True,
) -> Route:
    return Route(
        WRITES,
        f"/v1/deployment/{word}/:id",
        f"deployment.{word.replace('-', '_')}",
        handler,
        in_some_namespace(capability),
        write_of(
            summary, DeploymentWritten, body=body, is_body_required=is_body_required
        ),
        missing_id=MISSING_ID,
    )


# What a read of the past loads


async def _load_deployment(call: HttpCall, past: PastState) -> None:
    await past.load(State.deployments, {record_id(call.id_text, DEPLOYMENT)})


ROUTES: Final = (
    Route(
        READS,
        "/v1/deployments",
        "deployments.list",
        list_deployments,
        NAMESPACE_READ_JOB,
        list_of("List deployments", list[Deployment], NAMESPACES),
        load=lambda _, past: past.load(State.deployments),
    ),
    Route(
        READS,
        "/v1/deployment/:id",
        "deployment.read",
        read_deployment,
        DEPLOYMENT_READ,
        read_of("Read a deployment", Deployment),
        load=_load_deployment,
    ),
    Route(
        WRITES,
        "/v1/deployment/:id",
        "deployment.write",
        refuse_action,
        DEPLOYMENT_CHANGE,
        Operation(
            summary="Refuse a write that names no action", answer=NEVER, errors=(404,)
        ),
    ),
    Route(
        READS,
        "/v1/deployment/allocations/:id",
        "deployment.allocations",
        list_deployment_allocations,
        DEPLOYMENT_READ,
        read_of("List a deployment's allocations", list[AllocationStub]),
        missing_id=MISSING_ID,
    ),
    Route(
        READS,
        "/v1/deployment/progress/:id",
        "deployment.progress",
        read_progress,
        DEPLOYMENT_READ,
        read_of("Read what a deployment waits for", DeploymentProgress),
        missing_id=MISSING_ID,
    ),
    _action(
        "promote",
        promote_deployment,
        PROMOTE_DEPLOYMENT,
        "Promote canaries",
        PromotionSent,
    ),
    _action(
        "fail",
        fail_deployment,
        FAIL_DEPLOYMENT,
        "Fail a deployment",
        DeploymentSent,
        is_body_required=False,
    ),
    _action(
        "pause",
        pause_deployment,
        PAUSE_DEPLOYMENT,
        "Pause or resume a deployment",
        PauseSent,
    ),
    _action(
        "allocation-health",
        set_health,
        SET_ALLOC_HEALTH_DEPLOYMENT,
        "Set the health of allocations",
        HealthSent,
    ),
    _action(
        "unblock",
        unblock_deployment,
        UNBLOCK_DEPLOYMENT,
        "Unblock a deployment; none is ever blocked",
        DeploymentSent,
    ),
)
