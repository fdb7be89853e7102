"""Makes a long blocking query out of short requests, because proxies cut off long requests."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from nodestate.client.messages import Reply
from nodestate.client.reads import BLOCKING_WAIT_S_DEFAULT, Query, Read
from nodestate.client.times import in_seconds
from nodestate.clock import Clock
from nodestate.errors import NodestateError, ResponseError, is_temporary
from nodestate.wire.waits import WATCH_WAIT_S

WATCH_OUTAGE_S_MAX: Final = 60.0
OUTAGE_PAUSE_S: Final = 0.5
SAMPLE_AFTER_S: Final = WATCH_WAIT_S - 5
LATENCY_S_MAX: Final = 0.5
_WHOLE_WAIT_S: Final = WATCH_WAIT_S - 0.1  # the server's clock may run faster


class _Seen[T](NamedTuple):
    """An answer, or a 404: a read may wait for a record that does not exist yet."""

    answer: T | ResponseError
    body: bytes
    log_index: int


async def ask_until_changed[Answer: Read[Any] | Reply](
    ask: Callable[[Query], Awaitable[Answer]], clock: Clock, query: Query
) -> Answer:
    """Return the answer to `query`; repeat a blocking query without a wait for up to five minutes.

    Changes that do not concern the read raise its index too, and a repeated request is then
    answered at once. So each answer is compared with the unchanged value. That value is sampled
    while the first request still waits, because the first answer itself may contain a change from
    the very end of its wait. Without such a sample, every early answer counts as a change.
    """
    if query.index <= 0 or in_seconds(query.wait_s) > 0:
        return await ask(query)
    ends_s = clock.monotonic_s() + BLOCKING_WAIT_S_DEFAULT
    look = partial(_look, ask)
    unchanged: bytes | None = None
    while True:
        began_s = clock.monotonic_s()
        left_s = ends_s - began_s
        wait_s = min(max(left_s, OUTAGE_PAUSE_S), WATCH_WAIT_S)
        short = replace(query, wait_s=wait_s)
        if unchanged is None:
            seen, unchanged = await _look_and_sample(look, clock, short, left_s)
        else:
            seen = await ask_through_outage(look, clock, short, left_s)
        is_early = _is_early(clock, began_s)
        is_news = is_early if unchanged is None else seen.body != unchanged
        if is_news or clock.monotonic_s() >= ends_s:
            if isinstance(seen.answer, ResponseError):
                raise seen.answer
            return seen.answer
        if unchanged is not None:
            query = replace(query, index=seen.log_index or query.index)
        if is_early:  # a busy cluster may answer each request at once
            await clock.sleep(OUTAGE_PAUSE_S)


async def _look[Answer: Read[Any] | Reply](
    ask: Callable[[Query], Awaitable[Answer]], query: Query
) -> _Seen[Answer]:
    try:
        answer = await ask(query)
    except ResponseError as error:
        if error.status != 404:
            raise
        return _Seen(error, b"", error.index)
    if isinstance(answer, Reply):
        return _Seen(answer, answer.body, answer.index())
    return _Seen(answer, answer.body, answer.index)


async def _look_and_sample[T](
    look: Callable[[Query], Awaitable[_Seen[T]]],
    clock: Clock,
    query: Query,
    limit_s: float,
) -> tuple[_Seen[T], bytes | None]:
    """Return a blocking query's answer, and the body of a plain read from late in its wait.

    The body is `None` unless the query was still waiting after that read, and ended at its usual
    time. A query that took longer may have waited at a frozen server, and missed a change that the
    body contains.
    """
    began_s = clock.monotonic_s()
    body = None

    async def sample() -> None:
        nonlocal body
        await clock.sleep(SAMPLE_AFTER_S)
        with suppress(NodestateError):
            read = await look(replace(query, index=0, wait_s=0.0))
            if _is_early(clock, began_s):
                body = read.body

    sampling = asyncio.create_task(sample())
    try:
        seen = await ask_through_outage(look, clock, query, limit_s)
    finally:
        sampling.cancel()
        await asyncio.wait([sampling])
    took_s = clock.monotonic_s() - began_s
    is_usual = _WHOLE_WAIT_S <= took_s <= query.longest_wait_s() + LATENCY_S_MAX
    return seen, body if is_usual else None


async def ask_through_outage[T](
    ask: Callable[[Query], Awaitable[T]],
    clock: Clock,
    query: Query,
    limit_s: float = WATCH_OUTAGE_S_MAX,
) -> T:
    """Return the answer to `query`; retry a temporary failure that comes after the whole wait.

    Only a blocking query with the usual wait, `WATCH_WAIT_S`, is retried. Retries end `limit_s`
    after the first attempt began. A server that has lost its majority says so only when the wait
    ends. One long request would have outlasted that outage, even without retries.
    """
    began_s = clock.monotonic_s()
    has_usual_wait = query.index > 0 and query.wait_s == WATCH_WAIT_S
    while True:
        try:
            return await ask(query)
        except NodestateError as error:
            is_in_time = _WHOLE_WAIT_S <= clock.monotonic_s() - began_s < limit_s
            if not (has_usual_wait and is_in_time and is_temporary(error)):
                raise
        await clock.sleep(OUTAGE_PAUSE_S)


def _is_early(clock: Clock, began_s: float) -> bool:
    return clock.monotonic_s() - began_s < _WHOLE_WAIT_S
