"""The two waits of a read: until the replica is fresh enough, and until the answer changes.

A blocking read first registers its watch keys, then reads, and then waits. In any other order, a
write between two of these steps would not wake the read.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from nodestate.clock import TIMER_GRAIN_S
from nodestate.errors import (
    BehindError,
    NoLeaderError,
    OutcomeUnknownError,
)
from nodestate.fsm.state import State
from nodestate.interfaces import Recovery
from nodestate.server.calls.caller import Backend, Caller, client_of
from nodestate.server.calls.changes import Interest
from nodestate.server.calls.options import ReadOptions
from nodestate.server.calls.problems import NOT_CAUGHT_UP, NOT_RECOVERED, too_many
from nodestate.watches.watch import WatchKey
from nodestate.wire.problems import NO_LEADER, ProblemError

JITTER_PART: Final = 16
"""A wait is extended by up to 1/16, so that waiters do not all time out together."""
STOPPING_S_MAX: Final = 0.5
"""How long a blocking read waits for the leader once its server stops. If all servers stop
together, no leader answers."""


async def wait_until_fresh(call: Caller, options: ReadOptions) -> None:
    """Return when the replica may answer; `NoLeaderError` if that takes too long.

    A stale read waits only after a restart; if that wait fails, it raises the 503 of
    `wait_until_recovered` instead of `NoLeaderError`. A consistent read, which is the default,
    waits for ReadIndex. A read with `consistent=false` needs a state that is at most
    `read_staleness_max_s` old, so that a server that is cut off or far behind stops answering.
    After a wait the permission is checked again.
    """
    backend = call.backend
    if options.is_stale:
        if is_recovered(backend):
            return
        await wait_until_recovered(call)
    elif options.is_consistent:
        if call.is_current:
            return
        await wait_until_linearizable(call, deadline_s=call.remaining_s())
    elif is_fresh(backend):
        return
    else:
        await _wait_until_recent(call)
    call.permit_again()


def is_recovered(backend: Backend) -> bool:
    """Say whether the replica is at least as new as anything that this server has served.

    That is in question only after a start. Without an exact record of what it served, as in a new
    directory or after a power cut, the server must first catch up with a leader.
    """
    return backend.view.recovery() is Recovery.DONE


async def wait_until_recovered(call: Caller) -> None:
    """Wait until a restarted replica is as new as anything that this server has served.

    Raises a 503 at the request's deadline, or when the server stops. Raises it at once if the
    server has neither entries left to replay nor a leader to get more from.
    """
    backend = call.backend
    while not is_recovered(backend):
        status = backend.leadership.status()
        is_replaying = status.applied_index < status.commit_index
        is_stuck = status.leader_id is None and not is_replaying
        if is_stuck or call.is_out_of_time() or backend.is_stopping:
            raise ProblemError(NOT_RECOVERED[backend.view.recovery()])
        await call.pause()
    call.check_acls_still_off()


async def _wait_until_recent(call: Caller) -> None:
    backend = call.backend
    while not is_fresh(backend):
        if call.is_out_of_time() or backend.is_stopping:
            raise why_behind(backend)
        await call.pause()


async def wait_until_linearizable(call: Caller, *, deadline_s: float) -> None:
    """Return when the replica shows every write acknowledged so far, else `NoLeaderError`."""
    try:
        await call.backend.view.wait_until_linearizable(deadline_s=deadline_s)
    except NoLeaderError, OutcomeUnknownError:
        # A read has no outcome that could be unknown: it simply failed.
        raise why_behind(call.backend) from None
    call.check_acls_still_off()
    call.is_current = True


def why_behind(backend: Backend) -> NoLeaderError:
    """Return the error of a request for which the replica did not catch up."""
    if backend.leadership.status().leader_id is None:
        return NoLeaderError(NO_LEADER)
    return BehindError(NOT_CAUGHT_UP)


def is_fresh(backend: Backend) -> bool:
    """Say whether the replica is recent enough to answer for the cluster.

    The server's `last_contact_s` must be at most `read_staleness_max_s`, and the replica must have
    caught up once since its start.
    """
    contact_s = backend.leadership.status().last_contact_s
    if contact_s is None or contact_s > backend.config.read_staleness_max_s:
        return False
    return backend.view.is_caught_up()


async def wait_for_news(
    call: Caller,
    options: ReadOptions,
    interest: Interest,
    log_index: Callable[[State], int],
    offset_of: Callable[[State], int] = lambda _: 0,
) -> None:
    """Wait for a change that matches `interest` or alters the caller's rights, or for the timeout.

    Other changes of the table do not end the wait, although they raise the read's index. But if
    this server no longer remembers all changes since the client's index, any of them counts as a
    match. The index that the client sees, and sends back, is `log_index(state) +
    offset_of(state)`.
    """
    view = call.backend.view
    recent = call.backend.recent_changes
    concern = None
    checked_index = 0  # no change up to this index was of interest
    # A server that is behind the client's index does not know what the client was shown, and
    # so cannot narrow the interest.
    has_clients_index = options.index - offset_of(view.state()) <= view.applied_index()
    if interest.concern_in is not None and has_clients_index:
        concern = interest.concern_in(view.state())

    def index_of_news(state: State) -> int:
        nonlocal checked_index
        offset = offset_of(state)
        index = 0  # without news, only the caller's ACL indexes count
        known_index = max(options.index - offset, checked_index)
        if recent.has_news(interest, concern, known_index):
            index = log_index(state)
        else:
            checked_index = state.table_index(interest.table)
        return call.index_of(index) + offset

    await wait_until_past(call, options, interest.key, index_of_news)


async def wait_until_past(
    call: Caller,
    options: ReadOptions,
    key: WatchKey,
    current_index: Callable[[State], int],
    *more_keys: WatchKey,
) -> None:
    """Wait until `current_index` is above the index in the request, or until the timeout.

    The wait also ends when one of the caller's ACL indexes is above the request's.
    `current_index` is computed again when `key` or one of `more_keys` is touched, so the keys
    must cover every change that raises it. Errors are those of `wait_until`.
    """

    async def is_past() -> bool:
        index = current_index(call.backend.view.state())
        return call.index_of(index) > options.index

    await wait_until(call, options, (key, *more_keys), is_past)


async def wait_until(
    call: Caller,
    options: ReadOptions,
    keys: Sequence[WatchKey],
    has_news: Callable[[], Awaitable[bool]],
) -> None:
    """Wait until `has_news` returns true, the read's `wait` has passed, or the server stops.

    If `has_news` is true at once, nothing else is checked. Otherwise it is called again after
    one of the keys was touched. After a wait, which may take minutes, freshness and permission
    are checked again, and either check may raise.

    Raises a 429 if `watchers_max` reads are waiting already, and `ConnectionResetError` when the
    client has disconnected. A caller that `requires_leader` gets `NoLeaderError` during the wait
    if the replica is no longer fresh.
    """
    if await has_news():
        return
    await _wait_for_change(call, options, keys, has_news)
    backend = call.backend
    if options.is_consistent:
        # The blocking wait does not count against the request's deadline.
        deadline_s = backend.config.propose_timeout_s
        if backend.is_stopping:
            deadline_s = STOPPING_S_MAX
        await wait_until_linearizable(call, deadline_s=deadline_s)
    elif not (options.is_stale or is_fresh(backend)):
        # This server was cut off or frozen during the wait, so its replica may be old.
        call.restart_clock()
        await _wait_until_recent(call)
    call.permit_again()


async def _wait_for_change(
    call: Caller,
    options: ReadOptions,
    keys: Sequence[WatchKey],
    has_news: Callable[[], Awaitable[bool]],
) -> None:
    backend = call.backend
    limit = backend.config.watchers_max
    if backend.waiting_count >= limit:
        raise too_many("blocking queries", "watchers_max", limit)
    client = client_of(call)
    wait_s = options.wait_s * (1 + backend.ids.jitter() / JITTER_PART)
    is_over = False
    watched = dict.fromkeys((*keys, *call.rights_keys()))
    with backend.watch.waiter(*watched) as waiter:

        def end_wait() -> None:
            nonlocal is_over
            is_over = True
            waiter.wake()

        backend.waiters.begin(client)
        backend.waiting_count += 1
        # Only this one timer ends the wait; wake-ups do not restart it.
        timer = backend.clock.call_later(wait_s + TIMER_GRAIN_S, end_wait)
        try:
            call.begin_long_wait()
            call.call_when_gone(waiter.wake)
            while True:
                waiter.rearm()
                call.permit_if_changed()
                if is_over or backend.is_stopping or await has_news():
                    return
                if call.is_gone():
                    raise ConnectionResetError("the client has gone")
                if call.requires_leader() and not is_fresh(backend):
                    raise NoLeaderError(NO_LEADER)
                await waiter.wait_until_woken()
        finally:
            backend.waiting_count -= 1
            backend.waiters.end(client)
            call.call_when_gone(None)
            timer.cancel()
