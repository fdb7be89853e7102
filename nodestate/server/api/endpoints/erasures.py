"""Serves `/v1/history/erasures`, which erases a job from the history and reports the progress."""

import asyncio
from typing import Final

from nodestate.errors import RequestError
from nodestate.fsm.erasures import last_erasure_index
from nodestate.history.erasing import ERASED_GAUGE, FAILING_GAUGE
from nodestate.model.command import EraseJob
from nodestate.model.job import JobKey
from nodestate.server.api import request
from nodestate.server.api.call import HttpCall, index_line
from nodestate.server.api.endpoints.metrics.handlers import metrics_of
from nodestate.server.api.replies import Reply
from nodestate.server.api.route import (
    NAMESPACE,
    PRETTY,
    READS,
    REGION,
    WRITES,
    Route,
    indexless_read,
    write_of,
)
from nodestate.server.calls.permissions import MANAGEMENT
from nodestate.server.calls.waiting import wait_until_linearizable
from nodestate.wire.history import ErasureProgress, ErasureSent

JOB_ID_BYTES_MAX: Final = 4096
NO_ANSWER: Final = "it does not answer"
AT_WORK: Final = "it is still erasing"
FAILING: Final = "its history file cannot be used"
SWITCHED_OFF: Final = "its history is off, and history.sqlite is there: delete the file"


async def erase_job(call: HttpCall) -> Reply:
    """Answer `PUT /v1/history/erasures`."""
    sent = call.decoded(ErasureSent)
    await call.prepare_write()
    if not 0 < len(sent.job_id.encode()) <= JOB_ID_BYTES_MAX:
        raise RequestError(f"JobID must have 1 to {JOB_ID_BYTES_MAX} bytes")
    call.take_namespace(sent.namespace)
    key = JobKey((request.read_namespace(call.query), sent.job_id))
    command = EraseJob(at_ns=call.backend.clock.now_ns(), key=key)
    index = (await call.propose(command)).index
    return call.json(await _progress(call, index), headers=index_line(index))


async def read_progress(call: HttpCall) -> Reply:
    """Answer `GET /v1/history/erasures`."""
    backend = call.backend
    request.check_region(call.query, backend.config)
    # A server that lags would report on an earlier erasure, and might say that all is done.
    await wait_until_linearizable(call, deadline_s=call.remaining_s())
    call.permit_again()
    return call.json(await _progress(call, last_erasure_index(backend.view.state())))


async def _progress(call: HttpCall, index: int) -> ErasureProgress:
    ids = [one.server_id for one in call.backend.leadership.servers()] if index else []
    summaries = await asyncio.gather(*(metrics_of(call.backend, one) for one in ids))
    unfinished = {}
    for server_id, summary in zip(ids, summaries, strict=True):
        gauges = {one.name: one.value for one in summary.gauges} if summary else {}
        erased_index = gauges.get(ERASED_GAUGE, 0)
        if summary is None:
            unfinished[server_id] = NO_ANSWER
        elif erased_index < 0:
            unfinished[server_id] = SWITCHED_OFF
        elif erased_index < index:
            unfinished[server_id] = FAILING if gauges.get(FAILING_GAUGE) else AT_WORK
    return ErasureProgress(index=index, unfinished=unfinished)


ROUTES: Final = (
    Route(
        WRITES,
        "/v1/history/erasures",
        "history.erase",
        erase_job,
        MANAGEMENT,
        write_of(
            "Erase a job's past from the history of all servers",
            ErasureProgress,
            NAMESPACE,
            body=ErasureSent,
            errors=(409,),
        ),
    ),
    Route(
        READS,
        "/v1/history/erasures",
        "history.erasures",
        read_progress,
        MANAGEMENT,
        indexless_read(
            "Say which servers have not finished all erasures",
            ErasureProgress,
            REGION,
            PRETTY,
        ),
    ),
)
