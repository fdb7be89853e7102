"""Serves the endpoints that autoscalers use: scaling a job, its scale status, and policies."""

from functools import partial
from typing import Final

from nodestate.acl.policies import (
    READ_JOB,
    READ_SCALING_POLICY,
)
from nodestate.errors import RequestError
from nodestate.fsm.availability import first_verdict, is_canary
from nodestate.fsm.keys import job_allocations_key, job_key
from nodestate.fsm.state import ALLOCATIONS, JOBS, SCALING_POLICIES, State
from nodestate.jobspec.submission import warnings_text
from nodestate.languages.query.paging import parse_record_token
from nodestate.model.allocation import RUNNING, Allocation
from nodestate.model.command import ScaleJob
from nodestate.model.decoding import misfit_text
from nodestate.model.deployment import ScalingHistory
from nodestate.model.encoding import MSGPACK
from nodestate.model.job import Job, Scaling
from nodestate.model.node_id import record_id, record_id_prefix
from nodestate.model.outcome import JOB_NOT_FOUND
from nodestate.model.text import excerpt
from nodestate.server.api import request, views
from nodestate.server.api.call import (
    HttpCall,
    begin_read,
    filter_of,
    index_line,
    read,
    read_list,
    select_page,
    text_reply,
)
from nodestate.server.api.endpoints.jobs.paths import key_of, take_namesake
from nodestate.server.api.endpoints.jobs.reads import read_job
from nodestate.server.api.endpoints.jobs.stability import propose_version
from nodestate.server.api.endpoints.jobs.writes import check_open
from nodestate.server.api.replies import Reply
from nodestate.server.api.route import (
    NAMESPACE,
    NAMESPACES,
    READS,
    WRITES,
    Parameter,
    Route,
    list_of,
    read_of,
    write_of,
)
from nodestate.server.api.shapes import describe_job_write, encode
from nodestate.server.calls.authorization import authorize_if
from nodestate.server.calls.options import ALL_NAMESPACES
from nodestate.server.calls.permissions import (
    JOB_SCALE,
    JOB_SCALE_STATUS,
    NAMESPACE_READ_JOB,
    SCALING_POLICIES_LIST,
    SCALING_POLICY_READ,
    sees_policies,
)
from nodestate.watches.watch import table_key
from nodestate.wire.deployments import (
    GroupScale,
    ScaleSent,
    ScaleStatus,
    ScalingPolicyStub,
)
from nodestate.wire.sizes import META_BYTES_MAX
from nodestate.wire.work import JobWritten

POLICY: Final = "scaling policy"
POLICY_NOT_FOUND: Final = "policy not found"
OTHER_JOB: Final = "job ID in payload did not match URL"
OTHER_NAMESPACE: Final = "namespace in payload did not match header"
NO_GROUP: Final = "missing task group name for scaling action"
COUNT_AND_ERROR: Final = "scaling action should not contain count if error is true"
_TARGET_KEYS: Final = ("Namespace", "Job", "Group")
_NO_EVENTS: Final = ScalingHistory()


async def scale_job(call: HttpCall) -> Reply:
    """Answer `PUT /v1/job/:id/scale`."""
    sent = call.decoded(ScaleSent)
    await call.prepare_write()
    key = key_of(call)
    (namespace, job_id), target = key, sent.target or {}
    for name, value in target.items():
        if value and name not in _TARGET_KEYS:
            found = f"an unknown field {excerpt(name)}"
            raise RequestError(misfit_text("Target", found, " or ".join(_TARGET_KEYS)))
    if target.get("Job", "") not in {"", job_id}:
        raise RequestError(OTHER_JOB)
    if target.get("Namespace", "") not in {"", namespace}:
        raise RequestError(OTHER_NAMESPACE)
    if not target.get("Group"):
        raise RequestError(NO_GROUP)
    if sent.error and sent.count is not None:
        raise RequestError(COUNT_AND_ERROR)
    if not isinstance(sent.meta, dict | None):
        raise RequestError("request body at Meta: expected an object")
    try:
        MSGPACK.encode(sent.meta)
    except OverflowError as error:
        raise RequestError("request body at Meta: a number is out of range") from error
    if (size := len(encode(sent))) > META_BYTES_MAX:
        raise RequestError(
            f"the scaling event has {size} bytes, at most {META_BYTES_MAX} are allowed "
            "(META_BYTES_MAX)"
        )
    await authorize_if(call, check_open)
    command = ScaleJob(
        key=key,
        group=target["Group"],
        count=sent.count,
        message=sent.message,
        is_error=sent.error,
        meta=sent.meta,
        enforced_index=sent.job_modify_index,
        at_ns=call.backend.clock.now_ns(),
        seed=call.backend.ids.new_seed(),
    )
    accepted, unstable = await propose_version(call, key, command)
    written = describe_job_write(
        accepted,
        call.backend.view.applied_index(),
        warnings=warnings_text(call.warnings),
        unstable=unstable if sent.count else "",  # a count of 0 starts nothing
    )
    return call.json(written, headers=index_line(accepted.index))


async def read_scale_status(call: HttpCall) -> Reply:
    """Answer `GET /v1/job/:id/scale`; if a job's id is `:id/scale`, return that job instead."""
    options = await begin_read(call)
    key = key_of(call)
    if call.may(READ_JOB, key[0]) and take_namesake(call, "/scale"):
        if call.backend.has_acls:
            call.permit(NAMESPACE_READ_JOB)
        return await read_job(call)

    def index(state: State) -> int:
        # Use the index of the whole table of allocations. The highest index among the counted
        # allocations would fall when one of them ends.
        return max(
            state.record_index(JOBS, state.job(key)),
            state.scaling_events.get(key, _NO_EVENTS).modify_index,
            state.table_index(ALLOCATIONS),
        )

    state, headers = await read(
        call, options, index, job_key(key), job_allocations_key(key)
    )
    job = state.job(key)
    if job is None:
        return text_reply(404, JOB_NOT_FOUND, headers)
    return call.json(_scale_status(state, job), headers=headers)


def _scale_status(state: State, job: Job) -> ScaleStatus:
    counted: dict[str, list[Allocation]] = {}
    for one in state.allocations_of(job.key):
        is_live = one.job_create_index == job.create_index and not one.is_terminal
        if is_live and not is_canary(one):
            counted.setdefault(one.task_group, []).append(one)
    groups = {}
    for group in job.task_groups:
        live = counted.get(group.name, [])
        groups[group.name] = GroupScale(
            desired=group.count,
            placed=len(live),
            running=sum(one.client_status == RUNNING for one in live),
            healthy=sum(first_verdict(one) is True for one in live),
            unhealthy=sum(first_verdict(one) is False for one in live),
            events=state.scaling_events.get(job.key, _NO_EVENTS).groups.get(group.name),
        )
    return ScaleStatus(
        job_id=job.id,
        namespace=job.namespace,
        job_create_index=job.create_index,
        job_modify_index=job.modify_index,
        job_stopped=job.stop,
        task_groups=groups,
    )


# Policies


async def list_policies(call: HttpCall) -> Reply:
    """Answer `GET /v1/scaling/policies`."""
    options, query = await begin_read(call), call.query
    namespace = request.read_namespace(query, may_be_all=True)
    job_id, kind = query.get("job", ""), query.get("type", "")
    wanted = filter_of(query.get("filter", ""), ScalingPolicyStub)

    def is_wanted(stub: ScalingPolicyStub) -> bool:
        target = stub.target or {}
        return (
            stub.type.startswith(kind)
            and job_id in {"", target["Job"]}
            and namespace in {ALL_NAMESPACES, target["Namespace"]}
            and (wanted is None or wanted.matches(stub))
        )

    selection = select_page(
        query,
        prefix=record_id_prefix(query.get("prefix", ""), POLICY),
        token=parse_record_token(query.get("next_token", "")),
        is_wanted=is_wanted,
    )
    return await read_list(call, options, views.SCALING_POLICIES, selection)


async def read_policy(call: HttpCall) -> Reply:
    """Answer `GET /v1/scaling/policy/:id`; a policy that the caller may not read gets a 404."""
    options = await begin_read(call)
    try:
        id_ = record_id(call.id_text, POLICY)
    except RequestError:
        id_ = ""  # to Nomad the id is any text, so a malformed one is just not found

    def find(state: State) -> Scaling | None:
        policy = state.scaling_policies.get(id_)
        if policy is None:
            return None
        allows = partial(call.may, namespace=(policy.target or {})["Namespace"])
        return policy if sees_policies(allows, READ_SCALING_POLICY) else None

    state, headers = await read(
        call,
        options,
        lambda state: state.record_index(SCALING_POLICIES, find(state)),
        table_key(SCALING_POLICIES),
    )
    policy = find(state)
    if policy is None:
        return text_reply(404, POLICY_NOT_FOUND, headers)
    return call.json(policy, headers=headers)


ROUTES: Final = (
    Route(
        READS,
        "/v1/job/*id/scale",
        "job.scale_status",
        read_scale_status,
        JOB_SCALE_STATUS,
        read_of("Read a job's counts and scaling events", ScaleStatus, NAMESPACE),
    ),
    Route(
        WRITES,
        "/v1/job/*id/scale",
        "job.scale",
        scale_job,
        JOB_SCALE,
        write_of("Change the count of a group", JobWritten, NAMESPACE, body=ScaleSent),
    ),
    Route(
        READS,
        "/v1/scaling/policies",
        "scaling_policies.list",
        list_policies,
        SCALING_POLICIES_LIST,
        list_of(
            "List scaling policies",
            list[ScalingPolicyStub],
            NAMESPACES,
            Parameter("job", "Only policies of this job."),
            Parameter("type", "Only policies whose type has this prefix."),
        ),
    ),
    Route(
        READS,
        "/v1/scaling/policy/:id",
        "scaling_policy.read",
        read_policy,
        SCALING_POLICY_READ,
        read_of("Read a scaling policy", Scaling),
        missing_id=POLICY_NOT_FOUND,
        missing_status=404,
    ),
)
