"""Serves the endpoints for child jobs: dispatch, and a periodic job's next or forced launch."""

import re
from base64 import b64decode
from typing import Final

from nodestate.acl.policies import DISPATCH_JOB
from nodestate.clock import in_slices
from nodestate.errors import RequestError
from nodestate.model.batch import DISPATCH_INFIX
from nodestate.model.command import DispatchJob, ForceLaunch
from nodestate.model.job import PRIORITY_MAX
from nodestate.model.outcome import JOB_NOT_FOUND
from nodestate.model.text import NANOSECONDS
from nodestate.planning.launches import expected_launch
from nodestate.server.api.call import (
    HttpCall,
    begin_read,
    index_line,
    read_job_record,
    text_reply,
)
from nodestate.server.api.endpoints.jobs.paths import key_of
from nodestate.server.api.endpoints.jobs.writes import (
    OTHER_ID_IN_BODY,
    check_open,
    key_of_write,
)
from nodestate.server.api.replies import Reply
from nodestate.server.api.route import (
    NAMESPACE,
    READS,
    WRITES,
    Parameter,
    Route,
    read_of,
    write_of,
)
from nodestate.server.api.shapes import encode
from nodestate.server.calls.authorization import authorize_if
from nodestate.server.calls.permissions import (
    JOB_DISPATCH,
    JOB_FORCE_LAUNCH,
    NAMESPACE_READ_JOB,
)
from nodestate.wire import ABSENT
from nodestate.wire.work import DispatchSent, JobDispatched, JobLaunched, LaunchShown

PREFIX_CHARACTERS_MAX: Final = 128
TOKEN_CHARACTERS_MAX: Final = 1024
DISPATCH_META_BYTES_MAX: Final = 256 << 10
"""The maximum size of a dispatch's encoded meta. It is limited because the meta is part of the
child job, which is sent with each of its allocations."""

_BASE64: Final = re.compile(r"(?:[A-Za-z0-9+/]{4})*+")


async def dispatch_job(call: HttpCall) -> Reply:
    """Answer `PUT /v1/job/:id/dispatch`."""
    sent = call.decoded(DispatchSent)
    key = await key_of_write(call, sent.namespace, DISPATCH_JOB)
    if sent.job_id not in {"", key[1]}:
        raise RequestError(OTHER_ID_IN_BODY)
    in_query = call.query.get("idempotency_token", "")
    tokens = {in_query, sent.idempotency_token, sent.python_token} - {""}
    if len(tokens) > 1:
        raise RequestError("`idempotency_token` and IdempotencyToken differ")
    token = tokens.pop() if tokens else ""
    prefix = sent.id_prefix_template
    if len(token) > TOKEN_CHARACTERS_MAX or not token.isprintable():
        raise RequestError(
            f"`idempotency_token` must be at most {TOKEN_CHARACTERS_MAX} printable characters"
        )
    if len(prefix) > PREFIX_CHARACTERS_MAX or " " in prefix or not prefix.isprintable():
        raise RequestError(
            f"IdPrefixTemplate must be at most {PREFIX_CHARACTERS_MAX} printable "
            "characters, without a space"
        )
    if (size := len(encode(sent.meta))) > DISPATCH_META_BYTES_MAX:
        raise RequestError(
            f"Meta has {size} bytes, at most {DISPATCH_META_BYTES_MAX} are allowed"
        )
    payload = _decoded(sent.payload)
    if not 0 <= sent.priority <= PRIORITY_MAX:
        raise RequestError(
            f"Priority must be from 1 to {PRIORITY_MAX}, or 0 for the job's"
        )
    await authorize_if(call, check_open)
    now_ns, ids = call.backend.clock.now_ns(), call.backend.ids
    parts = (prefix, str(now_ns // NANOSECONDS), ids.new_id()[:8])
    command = DispatchJob(
        key=key,
        child_id=key[1] + DISPATCH_INFIX + "-".join(filter(None, parts)),
        payload=payload,
        meta=sent.meta or {},
        idempotency_token=token,
        priority=sent.priority,
        at_ns=now_ns,
        seed=ids.new_seed(),
    )
    accepted = await call.propose(command)
    answer = JobDispatched(
        dispatched_job_id=accepted.written_ids[0],
        eval_create_index=accepted.eval_create_index,
        eval_id=accepted.eval_ids[0] if accepted.eval_ids else "",
        # The idempotency token may name a child job from a restored snapshot, whose index may be
        # ahead of this log.
        index=min(accepted.job_modify_index, call.backend.view.applied_index()),
        job_create_index=accepted.job_modify_index,
    )
    return call.json(answer, headers=index_line(answer.index))


def _decoded(payload: str) -> bytes:
    """Decode base64 as Go does: line breaks are allowed."""
    text = payload.replace("\r", "").replace("\n", "")
    try:
        return b64decode(text, validate=True)
    except ValueError:
        valid = _BASE64.match(text)
        place = valid.end() if valid else 0
        raise RequestError(f"illegal base64 data at input byte {place}") from None


async def force_launch(call: HttpCall) -> Reply:
    """Answer `PUT /v1/job/:id/periodic/force`."""
    await call.prepare_write()
    backend = call.backend
    command = ForceLaunch(
        key=key_of(call), at_ns=backend.clock.now_ns(), seed=backend.ids.new_seed()
    )
    accepted = await call.propose(command)
    answer = JobLaunched(
        eval_create_index=accepted.index,
        eval_id=accepted.eval_ids[0],
        index=accepted.index,
    )
    return call.json(answer, headers=index_line(accepted.index))


async def read_next_launch(call: HttpCall) -> Reply:
    """Answer `GET /v1/launch/:id` with the time of a periodic job's next launch.

    The path is not below `/v1/job`, where it would hide a job whose id ends like the path.
    """
    options = await begin_read(call)
    clock = call.backend.clock
    _, job, headers = await read_job_record(call, options, key_of(call))
    if job is None:
        return text_reply(404, JOB_NOT_FOUND, headers)
    at, reason = await in_slices(expected_launch(job, clock.now_ns()), clock)
    shown = LaunchShown(next_launch=at, reason=reason or ABSENT)
    return call.json(shown, headers=headers)


ROUTES: Final = (
    Route(
        READS,
        "/v1/launch/*id",
        "job.next_launch",
        read_next_launch,
        NAMESPACE_READ_JOB,
        read_of("Read when a periodic job launches next", LaunchShown, NAMESPACE),
    ),
    Route(
        WRITES,
        "/v1/job/*id/dispatch",
        "job.dispatch",
        dispatch_job,
        JOB_DISPATCH,
        write_of(
            "Run a child of a parameterized job",
            JobDispatched,
            NAMESPACE,
            Parameter(
                "idempotency_token",
                "While a child has this token, name that child and make no other.",
            ),
            body=DispatchSent,
        ),
    ),
    Route(
        WRITES,
        "/v1/job/*id/periodic/force",
        "job.force_launch",
        force_launch,
        JOB_FORCE_LAUNCH,
        write_of("Launch a periodic job now", JobLaunched, NAMESPACE),
    ),
)
