"""Runs a daemon for `nodestate test`: a tool under test that never ends by itself.

The daemon is started again whenever it exits. The command in `-meanwhile` makes changes for the
daemon to react to. Each write of that command is held back until the daemon is at rest, which means
that it only watches or polls.
"""

import asyncio
import math
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from http import HTTPStatus
from typing import Final

from nodestate.testing.end_states import Expectation
from nodestate.testing.programs import Program, Ran, now_s
from nodestate.testing.proxy import Exchange
from nodestate.testing.runs import EARLIER_S_MAX, HOLD_S_MAX, Played, Tool, run_check
from nodestate.testing.stubs import as_records
from nodestate.testing.survivors import mistreated
from nodestate.testing.testbed import CLEAN_S_MAX, Testbed
from nodestate.testing.trials import End, Injector, is_write

POLL_S: Final = 0.05
WATCHING_S: Final = 0.5
"""How long a daemon must do nothing new to count as at rest, if it has a watch open.

A watch is a blocking query or an event stream.
"""
POLLING_S: Final = 1.5
"""How long a daemon must do nothing new to count as at rest, if it only polls.

The daemon must also have sent a request since the last change.
"""
RESTART_S: Final = 0.2


class DaemonRun:
    """One run of a daemon under test, with or without a fault.

    `_note`, `_hold` and `_crash` run on the proxies' event loops, and all other methods on the
    caller's thread.
    """

    def __init__(self, testbed: Testbed, tool: Tool, seen: Injector) -> None:
        self._testbed = testbed
        self._tool = tool
        self._seen = seen
        self._program: Program | None = None
        self._endings: list[Ran] = []
        self._start_at_s = 0.0
        self._held: deque[Future[None]] = deque()
        self._other_write_count = 0
        self._comes_to_rest = True
        """False once a write of `-meanwhile` has waited in vain, so that no further one does."""
        self._recent: list[Exchange] = []
        """The tool's latest request, and the earlier ones that were still open at that time."""
        self._kinds: set[tuple[str, str]] = set()
        """Methods and paths of the requests since the last write of `-meanwhile`."""
        self._activity: tuple[int, int] | None = None
        """The numbers of distinct requests and of distinct stub calls at the last `_is_at_rest`."""
        self._quiet_since_s = now_s()

    def play(self, expected: Expectation | None, limit_s: float) -> Played:
        """Run the daemon and `-meanwhile`, until the state is as expected or `limit_s` is over.

        In the first run `expected` is `None`, so that run takes the whole time. `limit_s` applies
        to each wait, not to the whole run. The result's exit code is always 0; its `ending` says
        whether the time ran out.
        """
        seen = self._seen
        began_s = now_s()
        self._testbed.cluster.before_request = self._note
        seen.crash_tool = self._crash
        other = None
        overtime_s = 0.0
        try:
            seen.begin(limit_s)
            if seen.replaces_cluster:
                self._run_on_earlier_cluster(limit_s)
            self._until_with_grace(self._is_at_rest, limit_s)
            if self._tool.meanwhile and seen.exchanges:
                other = self._run_other()
            if seen.ends is End.WITH_MEANWHILE:
                self._end_fault()
            waiting_since_s = now_s()
            is_in_time = self._until_done(expected, limit_s)
            # A daemon that calls a stub periodically matches the first run's number of calls only
            # for a moment. Keep it running, so that the clean runs differ in that number, and the
            # search ignores the number.
            if expected and is_in_time and seen.is_clean:
                overtime_s = now_s() - waiting_since_s
                self._until(lambda: False, overtime_s)
        finally:
            # Stop the daemon before the fault ends: the end of `stall` would wake it up.
            self._stop()
        output = "\n".join(one.output for one in self._endings[-2:] if one.output)
        is_restarted = len(self._endings) > 1
        ending = f"the command {'restarts and runs' if is_restarted else 'runs on'}"
        if seen.is_stuck:
            ending = "the command still waits for that server"
        elif not is_in_time:
            ending += f" for {limit_s:g} s"
        ran = Ran(0, output, now_s() - began_s)
        return Played(
            ran, ending, is_restarted, other, self._other_write_count, overtime_s
        )

    def _run_on_earlier_cluster(self, limit_s: float) -> None:
        with self._testbed.earlier_cluster():
            self._until(self._is_at_rest, min(limit_s, EARLIER_S_MAX))
            self._stop()
        self._recent = []  # or the next start would seem to be at rest before its first request
        self._forget_requests()

    def _run_other(self) -> Ran:
        """Run `-meanwhile` to its end, and let its writes through one at a time."""
        with self._testbed.other_proxy(self._seen.meanwhile_server) as proxy:
            proxy.before_request = self._hold
            other = self._testbed.start(self._tool.meanwhile, address=proxy.url)
            try:
                while self._until(lambda: self._held or other.has_ended(), CLEAN_S_MAX):
                    if not self._held:
                        break
                    self._pass_write()
            finally:
                ran = other.finish()
        return ran

    def _pass_write(self) -> None:
        """Wait until the tool is at rest, let the fault act, and release the oldest held write."""
        seen = self._seen
        # Wait for a leader, so that an election does not hit `-meanwhile` too.
        self._testbed.cluster.leader()
        if self._comes_to_rest and not (seen.hit and seen.blinds_daemon):
            self._comes_to_rest = self._until(self._is_at_rest, HOLD_S_MAX)
        self._other_write_count += 1
        seen.before_meanwhile_write(self._other_write_count)
        if seen.hit and seen.kills_daemon:
            self._stop()
            self._start_at_s = math.inf
        self._forget_requests()
        self._held.popleft().set_result(None)

    def _end_fault(self) -> None:
        self._start_at_s = 0.0
        self._seen.end()
        self._forget_requests()

    def _until_done(self, expected: Expectation | None, limit_s: float) -> bool:
        """Wait until the tool has reached the expected state; say whether it did so in time.

        The tool must also be at rest and pass `-check`, and a fault that aims at a request must
        have hit. Returns `True` at once if the tool has sent no request at all. Otherwise, without
        `expected`, waits all of `limit_s` and returns `False`.
        """

        def has_caught_up() -> bool:
            if expected is None or self._seen.awaits_request or not self._is_at_rest():
                return False
            # If the state is still wrong, read it again only after another quiet period.
            self._quiet_since_s = now_s()
            records, _ = self._testbed.states.look()
            state = records | as_records(self._testbed.stubs.calls)
            if self._seen.purged:
                return not mistreated(state, expected, self._seen.purged)
            if expected.compared(state, may_repeat=bool(self._endings)):
                return False
            return not self._tool.check or self._passes_check()

        if self._seen.is_stuck:
            return False
        return not self._seen.exchanges or self._until_with_grace(
            has_caught_up, limit_s
        )

    def _until_with_grace(
        self, condition: Callable[[], object], limit_s: float
    ) -> bool:
        """Like `_until`, but go on for as long as the fault asks for more time."""
        while not self._until(condition, limit_s):
            if (limit_s := self._seen.grace_s()) <= 0:
                return False
        return True

    def _passes_check(self) -> bool:
        # Use another proxy, or the check's requests would count as the tool's.
        with self._testbed.other_proxy("leader") as proxy:
            return run_check(self._testbed, self._tool, 0, proxy.url).exit_code == 0

    def _until(self, condition: Callable[[], object], limit_s: float) -> bool:
        """Wait up to `limit_s` for a condition, and say whether it was met.

        Meanwhile, start the tool whenever it does not run and its next start is due. In a run
        without a fault, raises `CannotJudgeError` if the tool exits with a code other than 0.
        """
        end_s = now_s() + limit_s
        while True:
            if self._program is not None and self._program.has_ended():
                self._stop()
                self._start_at_s = now_s() + RESTART_S
                if self._seen.is_clean:
                    self._endings[-1].expect_success("the command")
            if self._program is None and now_s() >= self._start_at_s:
                if self._endings:
                    self._seen.before_restart()
                if self._endings and self._endings[-1].exit_code != 0:
                    self._testbed.cluster.free_locks()  # in real life, their TTL would end them
                    self._forget_requests()
                self._program = self._testbed.start_tool(self._tool.command)
            if condition():
                return True
            if now_s() > end_s:
                return False
            time.sleep(POLL_S)  # no event signals that a tool is idle

    def _stop(self) -> None:
        if self._program is not None:
            program = self._program
            self._program = None
            self._endings.append(program.finish()._replace(printed=""))

    def _is_at_rest(self) -> bool:
        """Say whether the tool only waits or polls, and has done nothing new for a while.

        Repeating a request or a call is nothing new. A tool is not at rest before its first
        request, if its latest request was lost, torn or got a 5xx, or while it awaits the answer to
        anything but a watch. Without an open watch, it must also have sent a request since
        `_forget_requests`.
        """
        different_calls = {one.text for one in self._testbed.stubs.calls}
        activity = len(self._kinds), len(different_calls)
        if activity != self._activity:
            self._activity = activity
            self._quiet_since_s = now_s()
        quiet_s = now_s() - self._quiet_since_s
        recent = self._recent
        if not recent:
            return False
        latest = recent[-1]
        if not (latest.is_open or _is_answered_below_500(latest)):
            return False
        waiting = [one for one in recent if one.is_open]
        if waiting:
            is_quiet = quiet_s >= WATCHING_S + self._seen.lag_s
            return is_quiet and all(one.is_watch for one in waiting)
        return bool(self._kinds) and quiet_s >= POLLING_S + self._seen.lag_s

    def _forget_requests(self) -> None:
        self._kinds = set()
        self._activity = None

    async def _note(self, exchange: Exchange) -> None:
        # Ignore renewals of a lock: they are periodic, and would shift the numbers of the writes.
        if "lock-renew" not in exchange.query:
            self._recent = [*(one for one in self._recent if one.is_open), exchange]
            self._kinds.add((exchange.method, exchange.path))
            await self._seen.before_request(exchange)

    async def _hold(self, exchange: Exchange) -> None:
        """Hold a write of `-meanwhile` back, until `_pass_write` releases it."""
        if is_write(exchange):
            released: Future[None] = Future()
            self._held.append(released)
            await asyncio.wrap_future(released)

    async def _crash(self) -> None:
        program = self._program
        if program is not None:
            program.crash()


def _is_answered_below_500(exchange: Exchange) -> bool:
    return (
        bool(exchange.status)
        and not exchange.is_torn
        and int(exchange.status) < HTTPStatus.INTERNAL_SERVER_ERROR
    )
