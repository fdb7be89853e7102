"""Limits on large bodies from strangers: callers without token, certificate or node secret.

Some routes find their credential in the body, and so parse the body for anybody. A stranger's large
body cannot simply be refused: a join token, or nodes that the server knows, may come later in the
body. Such bodies share a budget of memory, and are handled one at a time, for at most half of the
time.
"""

import asyncio
import re
from collections.abc import Awaitable
from typing import Final
from weakref import WeakKeyDictionary

from msgspec.structs import replace

from nodestate.acl.permissions import nodes_with_secret
from nodestate.clock import take_turn
from nodestate.errors import NoLeaderError
from nodestate.model.command import ANONYMOUS
from nodestate.server.api.call import HttpBackend, HttpCall
from nodestate.server.api.replies import Reply
from nodestate.server.api.request import read_ahead
from nodestate.server.api.route import Route
from nodestate.server.calls.caller import UNKNOWN, caller_of
from nodestate.server.calls.problems import too_many
from nodestate.wire.problems import NO_LEADER, ProblemError

SMALL_BODY_BYTES_MAX: Final = 64 << 10
"""A body up to this size never waits here. A real node's registration has 5 to 50 KiB."""
STRANGERS_BYTES_MAX: Final = 32 << 20
"""The limit on the total bytes received in large bodies from callers without a credential. A body
counts until its request is answered."""
TURN_WAIT_S_MAX: Final = 10.0
REST_S_MAX: Final = 1.0
"""The longest pause after handling a large body. The pause normally lasts as long as the handling
took, but is capped because that time may have been spent waiting for the leader."""

_SECRET_ID: Final = re.compile(rb'"SecretID"\s*:\s*"([-0-9A-Fa-f]{36})"')


class _LargeBodies:
    """Limits the memory and time that one server spends on large bodies without a credential."""

    def __init__(self) -> None:
        self._byte_count = 0
        self._turn = asyncio.Lock()
        self._rest_until_s = float("-inf")

    async def answer(self, call: HttpCall, route: Route) -> Reply:
        """Read the body and run the handler; a stranger's large body first waits for its turn.

        Only bytes that have arrived count, so a slow body keeps no other body waiting.
        """
        counted_bytes = 0
        is_agent = False

        def count(arrived: bytearray) -> None:
            nonlocal counted_bytes, is_agent
            if is_agent or len(arrived) <= SMALL_BODY_BYTES_MAX:
                return
            if not counted_bytes and _begins_with_node_secret(call, arrived):
                is_agent = True
                return
            self._byte_count += len(arrived) - counted_bytes
            counted_bytes = len(arrived)
            if self._byte_count > STRANGERS_BYTES_MAX:
                what = "bytes in large bodies without a token"
                error = too_many(what, "STRANGERS_BYTES_MAX", STRANGERS_BYTES_MAX)
                raise ProblemError(replace(error.problem, closes=True))

        setting = route.operation.body_limit
        limit = getattr(call.backend.config, setting)
        try:
            async with read_ahead(call.request, count, setting=setting, limit=limit):
                if counted_bytes:
                    return await self._answer_in_turn(call, route)
                return await route.handler(call)
        finally:
            self._byte_count -= counted_bytes

    async def _answer_in_turn(self, call: HttpCall, route: Route) -> Reply:
        """Run the handler once no other large body of a stranger is being handled.

        The lock is held until the handler returns, because a parsed body takes ten times its size
        in memory, or more.
        """
        clock = call.backend.clock
        await call.wait_for_leader()
        try:
            async with asyncio.timeout(TURN_WAIT_S_MAX):
                await self._turn.acquire()
        except TimeoutError:
            what = "large bodies without a token"
            raise too_many(what, "TURN_WAIT_S_MAX", 1) from None
        try:
            await clock.sleep(max(self._rest_until_s - clock.monotonic_s(), 0.0))
            await take_turn(clock)
            if call.is_gone():
                raise ConnectionResetError("the client has gone")
            if call.backend.is_stopping:
                raise NoLeaderError(NO_LEADER)
            await call.wait_for_leader()
            call.restart_clock()
            began_s = clock.monotonic_s()
            try:
                return await route.handler(call)
            finally:
                now_s = clock.monotonic_s()
                self._rest_until_s = now_s + min(now_s - began_s, REST_S_MAX)
        finally:
            self._turn.release()


_by_server: Final[WeakKeyDictionary[HttpBackend, _LargeBodies]] = WeakKeyDictionary()


def with_stranger_limits(route: Route) -> Route:
    """Limit the large bodies of strangers, if the route takes a body and checks no token."""
    if route.need.is_met is not None or route.operation.body is None:
        return route

    def handler(call: HttpCall) -> Awaitable[Reply]:
        if not call.backend.has_acls or _is_exempt(call):
            return route.handler(call)
        return _by_server.setdefault(call.backend, _LargeBodies()).answer(call, route)

    return replace(route, handler=handler)


def _is_exempt(call: HttpCall) -> bool:
    """Say whether the request's head shows a small body, or a known caller."""
    length = call.request.content_length
    if length is not None and length <= SMALL_BODY_BYTES_MAX:
        return True
    return call.has_agent_certificate() or caller_of(call) not in {ANONYMOUS, UNKNOWN}


def _begins_with_node_secret(call: HttpCall, body: bytearray) -> bool:
    """Say whether the start of the body has the secret of a known node, without parsing the body.

    This keeps an agent's reports from waiting behind strangers, and grants no permission. No node
    id is looked up, so a caller cannot tell from a wait whether a node exists.
    """
    found = _SECRET_ID.search(body, 0, SMALL_BODY_BYTES_MAX)
    state = call.backend.view.state()
    return bool(found and nodes_with_secret(state, found[1].decode()))
