"""A long wait that is made of short requests, because proxies end a long one."""

from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from msgspec.structs import replace

from nodestate.client.reads import BLOCKING_WAIT_S_DEFAULT, Query
from nodestate.client.times import in_seconds
from nodestate.clock import Clock
from nodestate.errors import NodestateError, ResponseError, is_temporary
from nodestate.wire.waits import WATCH_WAIT_S

WATCH_OUTAGE_S_MAX: Final = 60.0
OUTAGE_PAUSE_S: Final = 0.5
_WHOLE_WAIT_S: Final = WATCH_WAIT_S - 0.1  # the server's clock may run faster

T = TypeVar("T")


async def ask_until_changed(
    ask: Callable[[Query], Awaitable[T]], clock: Clock, query: Query
) -> T:
    """Ask; a blocking query that names no wait is repeated for up to five minutes.

    Only an early answer shows news: changes that do not concern the read raise its index too.
    If news came at the very end of a wait, the next request is answered at once.
    """
    if query.index <= 0 or in_seconds(query.wait_s) > 0:
        return await ask(query)
    ends_s = clock.monotonic_s() + BLOCKING_WAIT_S_DEFAULT
    while True:
        began_s = clock.monotonic_s()
        left_s = ends_s - began_s
        if left_s <= WATCH_WAIT_S:
            return await ask(replace(query, wait_s=max(left_s, OUTAGE_PAUSE_S)))
        short = replace(query, wait_s=WATCH_WAIT_S)
        try:
            answer = await ask_through_outage(ask, clock, short, left_s)
        except ResponseError as error:
            # A read may wait for a record that does not exist yet.
            if error.status != 404 or _is_early(clock, began_s):
                raise
        else:
            if _is_early(clock, began_s):
                return answer


async def ask_through_outage(
    ask: Callable[[Query], Awaitable[T]],
    clock: Clock,
    query: Query,
    limit_s: float = WATCH_OUTAGE_S_MAX,
) -> T:
    """Ask; a query that fails only after the whole usual wait is repeated until `limit_s`.

    A server that has lost its majority says so when the wait ends. One long request would
    have outlasted that outage, even without retries.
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
