"""Makes one run of the tool under test, with or without a fault, and collects its results."""

import asyncio
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import ExitStack
from typing import Final, Literal, NamedTuple

from nodestate.testing.end_states import EndState
from nodestate.testing.fault_table import injector_for
from nodestate.testing.programs import Program, Ran, now_s
from nodestate.testing.purges import BusyPurge
from nodestate.testing.stubs import Call, as_records
from nodestate.testing.testbed import CLEAN_S_MAX, Maintenance, Scene, Testbed
from nodestate.testing.trials import Injector, Trial

HOLD_S_MAX: Final = 8.0
"""The maximum time for which a write is held back while the other command runs.

The two commands are the tool under test and the command in `-meanwhile`.

There must be a limit: `-meanwhile` may itself wait for a lock that the delayed tool holds. It is
below the 10 s after which nodestate's own client gives a write up.
"""
EARLIER_S_MAX: Final = 30.0
"""How long the tool may work on the earlier cluster, under the fault `new_cluster`."""
HINT_AFTER_S: Final = 15.0
EXIT_CODE_VARIABLE: Final = "NODESTATE_TEST_EXIT_CODE"

Order = Literal["alone", "before", "after"]
"""When `-meanwhile` runs in a script's clean run: not at all, before the tool, or after it."""


class Tool(NamedTuple):
    """The command under test, and the flags of `nodestate test` that say how to run and judge it.

    Each field after `command` has the value of the flag of that name.
    """

    command: Sequence[str]
    check: Sequence[str] = ()
    timeout_s: float | None = None
    meanwhile: Sequence[str] = ()
    again: bool = False
    daemon: bool = False
    shutdown: bool = False
    acl: bool = False


class Played(NamedTuple):
    """How the tool, and the command in `-meanwhile`, have ended in one run.

    `ran` is the result of the tool's last start, and `other` that of `-meanwhile`. `ending`
    describes the tool's end for the report.
    """

    ran: Ran
    ending: str
    is_restarted: bool = False
    other: Ran | None = None
    other_write_count: int = 0
    overtime_s: float = 0.0
    """How long a daemon in a clean run was kept running after it had reached the expected state."""
    first_start_call_count: int = 0
    """The number of stub calls that a script's failed first start made, if it was run again."""

    @property
    def is_hung(self) -> bool:
        return any(one and one.exit_code is None for one in (self.ran, self.other))

    @property
    def owes_state(self) -> bool:
        """Say whether the end state must be that of a run without faults.

        It must if the tool exited with 0 or was run again, unless the command in `-meanwhile`
        failed. Being killed at its time limit does not count as a failure of that command.
        """
        has_other_failed = self.other and self.other.exit_code
        return (self.ran.exit_code == 0 or self.is_restarted) and not has_other_failed


class Run(NamedTuple):
    """Everything that the search knows of a finished run.

    `seen` has the tool's requests, and `checked` is the result of `-check`. `seconds` include the
    reset of the testbed.
    """

    seen: Injector
    played: Played
    state: EndState
    calls: list[Call]
    maintenance: Maintenance
    checked: Ran | None
    seconds: float
    exit: Call | None
    """If a script has exited with 0: that exit, recorded like a stub's call that names no node."""
    killed_work: Sequence[str] = ()
    """With `-shutdown`, the allocations that ran on the own node at the tool's exit."""
    busy_purges: Sequence[str] | None = ()
    """The names of the nodes that the tool purged while work ran on them; `None` if unknown.

    Purges are not among the `calls`, because calls are counted, and a purge may rightly be
    repeated.
    """
    purged_in_drain: Sequence[str] = ()
    """The names of the nodes that the tool has purged before the end of their drain."""

    @property
    def has_drained_work(self) -> bool:
        """Say whether a drained node had work: some was moved, or the node was purged mid-drain."""
        return self.maintenance.has_moved_work or bool(self.purged_in_drain)


def observed_run(
    testbed: Testbed,
    scene: Scene,
    tool: Tool,
    trial: Trial | None,
    play: Callable[[Injector], Played],
) -> Run:
    """Reset the testbed, play a run, and collect the state and the calls that it has left.

    Then run `-check`, if it is given and the tool was not killed at its time limit. A check
    is written for the usual nodes, so it is left out if the fault has changed one.
    """
    cluster = testbed.cluster
    began_s = now_s()
    testbed.reset(scene)
    seen = injector_for(cluster, trial)
    cluster.before_request = seen.before_request
    with seen.undo:
        try:
            played = play(seen)
        finally:
            cluster.before_request = None
        # Look at the work before the fault ends, since that also ends a slow drain.
        killed_work = []
        if tool.shutdown:
            killed_work = testbed.stubs.work_on(testbed.stubs.own_node_id)
        has_succeeded = played.ran.exit_code == 0 and not tool.daemon
        exit_call = testbed.stubs.exit_as_call() if has_succeeded else None
    cluster.heal()
    calls = [*testbed.stubs.calls]
    state = testbed.states.at_rest() | as_records(calls)
    maintenance = testbed.maintenance()
    purges = _busy_purges(testbed, seen)
    busy_purges = None if purges is None else [x.name for x in purges if x.is_busy]
    checked = None
    has_usual_nodes = not (seen.purged or seen.closed)
    if tool.check and has_usual_nodes and played.ran.exit_code is not None:
        checked = run_check(testbed, tool, played.ran.exit_code)
    seconds = now_s() - began_s
    return Run(
        seen,
        played,
        state,
        calls,
        maintenance,
        checked,
        seconds,
        exit_call,
        killed_work,
        busy_purges,
        [one.name for one in purges or () if one.cuts_drain_short],
    )


def _busy_purges(testbed: Testbed, seen: Injector) -> list[BusyPurge] | None:
    """Return the purges in which the tool under test removed a node that still ran allocations.

    Purges made by the command in `-meanwhile`, or by the injected fault `purge`, are left out.
    Returns `None` if the purges cannot be determined because events are missing from the stream.
    """
    if not seen.purges:
        return []
    purges = testbed.busy_purges()
    if purges is None:
        return None
    return [
        one
        for one in purges
        if one.name != seen.purged and seen.may_have_purged(one.id, one.name)
    ]


def run_check(testbed: Testbed, tool: Tool, code: int, address: str = "") -> Ran:
    """Run the command of `-check`, with the tool's exit `code` in `EXIT_CODE_VARIABLE`.

    With an `address`, the check reaches the cluster there, and not where the tool does.
    """
    check = testbed.start(tool.check, address, **{EXIT_CODE_VARIABLE: str(code)})
    return check.finish(tool.timeout_s or CLEAN_S_MAX)


class ScriptPlayer:
    """Runs a script: a tool that ends by itself, unlike a daemon."""

    def __init__(self, testbed: Testbed, tool: Tool) -> None:
        self._testbed = testbed
        self._tool = tool
        self._hold_s = HOLD_S_MAX
        self.on_long_run: Callable[[str], None] = lambda _: None

    def play_clean(self, seen: Injector, order: Order, limit_s: float) -> Played:
        """Run the tool without faults, and `-meanwhile` before or after it, as `order` says.

        Whichever runs second may fail: a second copy of a tool may rightly refuse to work. Raises
        `CannotJudgeError` if `-meanwhile` runs first and fails. A failure of the tool is only
        returned.
        """
        testbed = self._testbed
        tool = self._tool
        if order == "before":
            other = testbed.run(tool.meanwhile, CLEAN_S_MAX)
            other.expect_success("-meanwhile")
            self._hold_s = min(HOLD_S_MAX, 1 + 2 * other.seconds)
            testbed.states.at_rest()
        hint = threading.Timer(
            min(HINT_AFTER_S, limit_s), lambda: self.on_long_run(seen.last_activity())
        )
        hint.start()
        try:
            ran = testbed.start_tool(tool.command).finish(limit_s)
        finally:
            hint.cancel()
        self.on_long_run = lambda _: None  # the tool has ended once, so no more hints
        if order == "after":
            testbed.states.at_rest()
            testbed.run(tool.meanwhile, CLEAN_S_MAX)
        return Played(ran, ran.ending)

    def play(self, seen: Injector, limit_s: float) -> Played:
        """Run the tool with a fault; with `-again`, run it once more if it has failed.

        `-meanwhile` runs only if the fault starts it. For such a fault, `limit_s` grows by the time
        for which a write may be held. A tool that was killed at its limit is not run again.
        """
        testbed = self._testbed
        tool = self._tool
        others: list[Program] = []
        # This is a future, since the tool's first write may arrive before `start` has returned.
        program = Future[Program]()

        async def crash() -> None:
            (await asyncio.wrap_future(program)).crash()

        async def run_other() -> None:
            other = await asyncio.to_thread(testbed.start, tool.meanwhile, address)
            others.append(other)
            await asyncio.to_thread(other.has_ended, self._hold_s)

        seen.crash_tool = crash
        seen.begin(limit_s)
        if seen.replaces_cluster:
            return self._play_on_two_clusters(limit_s)
        with ExitStack() as stack:
            if seen.runs_meanwhile:
                address = stack.enter_context(testbed.other_proxy("leader")).url
                stack.callback(lambda: [one.finish() for one in others])
                seen.run_meanwhile = run_other
                limit_s += self._hold_s
            program.set_result(testbed.start_tool(tool.command))
            ran = program.result().finish(limit_s, seen.grace_s)
            other = others[0].finish(CLEAN_S_MAX) if others else None
        ending = ran.ending
        is_restarted = tool.again and ran.exit_code not in (0, None)
        call_count = 0
        if is_restarted:
            call_count = len(testbed.stubs.calls)
            seen.before_restart()
            testbed.cluster.free_locks()  # in real life, their TTL would end them
            ran = testbed.start_tool(tool.command).finish(limit_s)
            ending += f", then run again: {ran.ending}"
        return Played(
            ran, ending, is_restarted, other, first_start_call_count=call_count
        )

    def _play_on_two_clusters(self, limit_s: float) -> Played:
        testbed, command = self._testbed, self._tool.command
        with testbed.earlier_cluster():
            # The result does not count: the command line may name a node that is not there.
            testbed.start_tool(command).finish(min(limit_s, EARLIER_S_MAX))
        call_count = len(testbed.stubs.calls)
        ran = testbed.start_tool(command).finish(limit_s)
        # A tool may refuse to go on with another cluster's files, and then owes no end state.
        is_restarted = ran.exit_code == 0
        return Played(ran, ran.ending, is_restarted, first_start_call_count=call_count)
