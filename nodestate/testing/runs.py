"""One run of the tool under test, with or without a fault, and all that is known afterwards."""

import asyncio
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import ExitStack
from typing import Final, Literal, NamedTuple

from nodestate.testing.end_states import EndState
from nodestate.testing.programs import Program, Ran, now_s
from nodestate.testing.stubs import Call, as_records
from nodestate.testing.testbed import CLEAN_S_MAX, Maintenance, Testbed
from nodestate.testing.trials import Injector, Trial, injector_for

HOLD_S_MAX: Final = 10.0
"""How long a write is held back for `-meanwhile`, which may wait for the tool's lock."""
HINT_AFTER_S: Final = 15.0
EXIT_CODE_VARIABLE: Final = "NODESTATE_TEST_EXIT_CODE"

Order = Literal["alone", "before", "after"]
"""When `-meanwhile` runs, in a run of a script without faults."""


class Tool(NamedTuple):
    """The command under test, and what the flags of the same names say about it."""

    command: Sequence[str]
    check: Sequence[str] = ()
    timeout_s: float | None = None
    meanwhile: Sequence[str] = ()
    again: bool = False
    daemon: bool = False


class Played(NamedTuple):
    """How the programs of a run have ended; `ran` is the tool's last start."""

    ran: Ran
    ending: str
    is_restarted: bool = False
    other: Ran | None = None
    other_write_count: int = 0

    @property
    def is_hung(self) -> bool:
        return any(one and one.exit_code is None for one in (self.ran, self.other))

    @property
    def owes_state(self) -> bool:
        """A tool that is run again must reach the clean state, whatever it says."""
        has_other_failed = self.other and self.other.exit_code
        return (self.ran.exit_code == 0 or self.is_restarted) and not has_other_failed


class Run(NamedTuple):
    """All that a verdict rests on; `seconds` include the reset."""

    seen: Injector
    played: Played
    state: EndState
    calls: list[Call]
    maintenance: Maintenance
    checked: Ran | None
    seconds: float


def observed_run(
    testbed: Testbed,
    tool: Tool,
    trial: Trial | None,
    play: Callable[[Injector], Played],
) -> Run:
    """Reset the testbed, play a run, and look at what it has left."""
    cluster, began_s = testbed.cluster, now_s()
    testbed.reset()
    seen = injector_for(cluster, trial)
    cluster.before_request = seen.before_request
    with seen.undo:
        try:
            played = play(seen)
        finally:
            cluster.before_request = None
    cluster.heal()
    calls, code = [*testbed.stubs.calls], played.ran.exit_code
    state = testbed.states.at_rest() | as_records(calls)
    maintenance = testbed.maintenance()
    checked = None if code is None or not tool.check else run_check(testbed, tool, code)
    return Run(seen, played, state, calls, maintenance, checked, now_s() - began_s)


def run_check(testbed: Testbed, tool: Tool, code: int, address: str = "") -> Ran:
    check = testbed.start(tool.check, address, **{EXIT_CODE_VARIABLE: str(code)})
    return check.finish(tool.timeout_s or CLEAN_S_MAX)


class ScriptPlayer:
    """Plays a tool that ends by itself."""

    def __init__(self, testbed: Testbed, tool: Tool) -> None:
        self._testbed = testbed
        self._tool = tool
        self._hold_s = HOLD_S_MAX
        self.on_long_run: Callable[[], None] = lambda: None

    def play_clean(self, order: Order, limit_s: float) -> Played:
        """Of two commands, the second may refuse to work, as a second copy would."""
        testbed, tool = self._testbed, self._tool
        if order == "before":
            other = testbed.run(tool.meanwhile, CLEAN_S_MAX)
            other.expect_success("-meanwhile")
            self._hold_s = min(HOLD_S_MAX, 1 + 2 * other.seconds)
            testbed.states.at_rest()
        hint = threading.Timer(min(HINT_AFTER_S, limit_s), self.on_long_run)
        hint.start()
        try:
            ran = testbed.run(tool.command, limit_s)
        finally:
            hint.cancel()
        self.on_long_run = lambda: None  # it has ended once
        if order == "after":
            testbed.states.at_rest()
            testbed.run(tool.meanwhile, CLEAN_S_MAX)
        return Played(ran, ran.ending)

    def play(self, seen: Injector, limit_s: float) -> Played:
        testbed, tool = self._testbed, self._tool
        others: list[Program] = []
        program = Future[Program]()  # its first write may come before its handle

        async def crash() -> None:
            (await asyncio.wrap_future(program)).crash()

        async def run_other() -> None:
            other = await asyncio.to_thread(testbed.start, tool.meanwhile, address)
            others.append(other)
            await asyncio.to_thread(other.has_ended, self._hold_s)

        seen.crash_tool = crash
        seen.begin(limit_s)
        with ExitStack() as stack:
            if seen.runs_meanwhile:
                address = stack.enter_context(testbed.other_proxy("leader")).url
                stack.callback(lambda: [one.finish() for one in others])
                seen.run_meanwhile = run_other
                limit_s += self._hold_s
            program.set_result(testbed.start(tool.command))
            ran = program.result().finish(limit_s)
            other = others[0].finish(CLEAN_S_MAX) if others else None
        ending = ran.ending
        if is_restarted := tool.again and ran.exit_code not in (0, None):
            testbed.cluster.free_locks()  # as their TTL would
            ran = testbed.run(tool.command, limit_s)
            ending += f", then run again: {ran.ending}"
        return Played(ran, ending, is_restarted, other)
