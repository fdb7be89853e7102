"""Carries out `node roll`, which maintains a set of nodes in turn.

For each node, the roll places a hold that drains it, waits until the moved allocations are healthy,
runs the user's program, waits for the node to return, and releases the hold.

All of a roll's progress is stored in the `Meta` of its holds, so a later run resumes where an
earlier one was killed. Nodes are taken in order, and each hold records how far the roll has
`reached`: a node up to that point without a hold is done. So a hold is released only after another
hold records the same progress. If the roll has no other hold, it places one on the next node for
this purpose, without a drain.

Every write first reads the node, and then uses check-and-set (`cas`). That makes the write safe to
repeat after an unknown outcome, and keeps two rolls, or two runs of one roll, off each other's
nodes.
"""

import asyncio
import os
import platform
import shlex
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from enum import StrEnum
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import asdict, replace

from nodestate.cli.node import drains
from nodestate.cli.node.holds import drain_of
from nodestate.cli.node.previews import held_back, lacks, missing_text
from nodestate.cli.programs import running
from nodestate.cli.roll.roll_program import PLAIN, living_pid, process_mark
from nodestate.cli.roll.roll_scope import Scope
from nodestate.cli.session import Session
from nodestate.cli.terminal import bar, counted, short_id
from nodestate.client import Client, NodeChangedError, Query, Read
from nodestate.clock import AwakeTime
from nodestate.errors import NodestateError, ResponseError, is_temporary, system_reason
from nodestate.model.conditions import NODE_UNREACHABLE
from nodestate.model.holds import AGENT, hold_of, hold_text
from nodestate.model.node import ELIGIBLE, INELIGIBLE, Hold, Node, NodeStatus
from nodestate.model.outcome import NODE_NOT_FOUND
from nodestate.model.text import NANOSECONDS, format_duration
from nodestate.wire.nodes import DrainShown, DrainSpec, NodeStub

LOOK_S: Final = 2.0
"""The longest wait of a blocking query. A timeout or another node's failure is noticed up to this
late."""
RETRY_S: Final = 1.0
SERVERS_S_MAX: Final = 300.0
"""How long a request is retried while the servers do not answer. The user's program may be
restarting one of them."""
RECEIVER_S_MAX: Final = 15.0
"""How long a drain without a deadline may hold work back, as while a receiver is unreachable."""
_NO_RECEIVER: Final = (
    "no eligible node can receive the disks of its work: make a node with room "
    "eligible, or give -deadline"
)
SUSPICION_S_MAX: Final = 60.0
"""How long a roll waits for an unreachable node that may have room for the drained allocations."""
LAST_NOTE_S_MAX: Final = 5.0
"""How long a stopped roll tries to mark its holds as stopped. The servers may be unreachable."""
TELL_S: Final = 30.0
"""How long a drain or a restart may take before the roll prints what it is waiting for."""
NO_RESTART: Final = (
    "it has not restarted; a command that restarts nothing needs -no-restart"
)
_OR_IGNORE: Final = ". -ignore-health goes on regardless"
NAMES_SHOWN_MAX: Final = 10
DRIVERS_MAX: Final = 24
DRIVER_CHARACTERS_MAX: Final = 16
"""The maximum length of a driver's name in a hold's `Meta`.

Together with `DRIVERS_MAX`, this makes the list of drivers fit `HOLD_META_BYTES_MAX`.
"""
FRESH: Final = Query(consistent=True)
_UNUSUAL: Final = 'Status != "ready" or Holds is not empty'


class Step(StrEnum):
    """The step that the roll has reached on a node that it holds.

    At `NEXT`, the node is only ineligible: its drain has not begun.
    """

    NEXT = "next"
    DRAIN = "drain"
    COMMAND = "command"
    RETURN = "return"


class Progress(msgspec.Struct, frozen=True, kw_only=True):
    """A roll's progress, as it is stored in the `Meta` of each of the roll's holds.

    `choice` is a digest of the filter or the names that chose the nodes. `reached` is the highest
    `Target.place` of any node that the roll has held. `run` is the id of the run that last wrote
    the hold, and `host` is that run's machine. `process` and `program` are the `process_mark` of
    that run and of the user's program. `ready_index` and `drivers` are the hold's `ready_index` and
    the node's healthy drivers from before the program ran.

    The other fields are for the web page. `reached_count` says how many of the `total` nodes the
    roll has held so far. It rises with `reached`, so the number of finished nodes is the largest
    `reached_count` in any hold, minus the number of holds. `stopped` is set by a run that fails or
    is interrupted; a run that is killed cannot set it.
    """

    step: Step
    choice: str
    reached: str = ""
    reached_count: int = 0
    total: int = 0
    stopped: bool = False
    run: str = ""
    host: str = ""
    process: str = ""
    program: str = ""
    ready_index: int = 0
    drivers: str = ""

    @property
    def has_ended(self) -> bool:
        """Say whether the run is known to have ended; always false for a run on another machine."""
        return self.host == platform.node() and not living_pid(self.process)


def progress_of(hold: Hold | None) -> Progress | None:
    """Return the progress stored in a hold; `None` if the hold does not belong to a roll."""
    with suppress(msgspec.ValidationError):
        return msgspec.convert(hold and hold.meta, Progress, strict=False)
    return None


def rolls_at(holds: Iterable[Hold]) -> dict[str, Progress]:
    """Return, by owner, the progress of each roll that is past `Step.NEXT` in a node's holds."""
    noted = ((one.owner, progress_of(one)) for one in holds)
    return {owner: one for owner, one in noted if one and one.step is not Step.NEXT}


def check_not_abandoned(node: NodeStub, own: str) -> None:
    """Raise `StopError` if another roll from this machine has abandoned this node.

    That roll has begun work on the node, and its process has ended, so waiting for it would be in
    vain. A roll from another machine is assumed to be running. `own` is the owner of this roll's
    holds.
    """
    for owner, noted in rolls_at(node.holds).items():
        if owner != own and noted.has_ended:
            raise StopError(
                f"{owner} has stopped at {label_of(node)}. Go on with it by -owner {owner}, "
                f"or give it up: nodestate node hold release -owner {owner} "
                f"{short_id(node.id, verbose=False)}"
            )


class Target(msgspec.Struct, frozen=True, kw_only=True):
    """A node to roll.

    `place` is the key that orders the roll's nodes. `label` is a name for the node that is safe to
    print and to type.
    """

    id: str
    label: str
    place: str
    is_external: bool
    arguments: Sequence[str] = ()


class Options(msgspec.Struct, frozen=True, kw_only=True):
    """The flags of a roll; `skipped` has the ids of `-skip`."""

    owner: str
    choice: str
    reason: str
    parallel: int
    drain: DrainSpec
    down_max: int
    skipped: frozenset[str]
    ignores_room: bool
    ignores_health: bool
    ignores_drivers: bool
    awaits_restart: bool
    settle_s: float
    drain_s_max: float
    health_s_max: float
    command_s_max: float
    ready_s_max: float


class _OthersHold(NamedTuple):
    owner: str
    node_id: str
    has_begun: bool


class StopError(Exception):
    """An error that stops the roll; its text says why."""


class _GoneError(StopError):
    """A node was purged."""


def check_down(nodes: Iterable[NodeStub], options: Options) -> None:
    """Raise `StopError` if more nodes are down or disconnected than `-max-down` allows.

    Skipped nodes do not count. Nor do held nodes, since somebody knows that they are down.
    """
    down = [
        label_of(one)
        for one in nodes
        if one.status in {NodeStatus.DOWN, NodeStatus.DISCONNECTED}
        and one.id not in options.skipped
        and not one.holds
    ]
    if len(down) > options.down_max:
        raise StopError(
            f"{counted(len(down), 'node')} down ({some_of(down)}), "
            f"and -max-down allows {options.down_max}"
        )


def label_of(node: NodeStub) -> str:
    return node.name if PLAIN.fullmatch(node.name) else short_id(node.id, verbose=False)


def some_of(names: Sequence[str]) -> str:
    more = ", …" if len(names) > NAMES_SHOWN_MAX else ""
    return ", ".join(names[:NAMES_SHOWN_MAX]) + more


class Roll:
    """One run of a roll, which takes each node through its drain, the program and its return.

    `targets` are the nodes that are not yet `done`, with the held nodes first. `held` is the
    progress that earlier runs have stored in their holds, by node id.
    """

    def __init__(
        self,
        session: Session,
        client: Client,
        options: Options,
        targets: Sequence[Target],
        held: dict[str, Progress],
        done: Sequence[Target],
    ) -> None:
        self.targets = {one.id: one for one in targets}
        self.held = dict(held)
        self.done_count = len(done)
        self.total = len(done) + len(self.targets.keys() - options.skipped)
        self.failures: list[str] = []
        self._session = session
        self._clock = session.clock
        self._awake = AwakeTime(session.clock)
        self._nodes = client.nodes
        self._options = options
        external_ids = {one.id for one in (*targets, *done) if one.is_external}
        self._scope = Scope(client.nodes, options.owner, external_ids)
        self._done_before = done
        self._waiting = dict(self.targets)
        self._taken = set(held)
        self._reached = max((one.reached for one in held.values()), default="")
        self._identity = {
            "run": session.ids.new_id(),
            "host": platform.node(),
            "process": process_mark(os.getpid()),
        }
        self._runs = {self._identity["run"], *(one.run for one in held.values())}
        self._orphans = {
            id_: one.program for id_, one in held.items() if one.host == platform.node()
        }
        self._writing = asyncio.Lock()
        self._doing: dict[str, str] = {}
        self._said: dict[str, str] = {}
        self._is_unanswered = False

    # The fleet

    async def run(self) -> None:
        """Roll the nodes until all are done, the roll fails, or the output can't be written.

        The reasons for a failure are in `failures` afterwards.
        """
        if self._is_ending:
            return
        self._session.console.begin_changes()
        try:
            async with asyncio.TaskGroup() as group:
                try:
                    await self._take_over()
                    await self._await_earlier_work()
                    await self._dispatch(group)
                except StopError as error:
                    self._fail(str(error))
        finally:
            await self._note_stop()

    @property
    def _is_ending(self) -> bool:
        """Say whether the roll must begin no further node, after a failure or lost output.

        A failure also interrupts the work on nodes that are in progress; lost output does not.
        """
        return bool(self.failures) or self._session.console.has_lost_reader

    async def _note_stop(self) -> None:
        """Mark the remaining holds as `stopped`.

        Each write is tried only once, since only the web page reads the mark.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(LAST_NOTE_S_MAX):
                for id_ in list(self.held):
                    with suppress(StopError, NodestateError):
                        await self._write(self.targets[id_], None, {"stopped": True})

    async def _take_over(self) -> None:
        for id_ in list(self.held):
            await self._note(self.targets[id_])
        skipped = [one for one in self._waiting if one in self._options.skipped]
        for target in [self._waiting.pop(id_) for id_ in skipped]:
            if self.held[target.id].step in {Step.COMMAND, Step.RETURN}:
                # The program may have left the node in any state, so it stays ineligible.
                reason = f"skipped by {self._options.owner}"
                close = self._nodes.set_eligibility
                await self._ask(partial(close, target.id, INELIGIBLE, reason=reason))
            self._say(target, f"skipped, {await self._release(target)}")

    async def _await_earlier_work(self) -> None:
        """Wait for the allocations of the nodes that an earlier run of this roll has finished.

        That run may have stopped because those allocations did not become healthy.
        """
        # Work that found no room may need a node that this roll still holds.
        is_excused = any(one.step is not Step.NEXT for one in self.held.values())
        for target in self._done_before:
            try:
                await self._await_work(target, is_held=is_excused)
            except _GoneError:
                continue
            except StopError as error:
                raise StopError(f"{target.label}: {error}") from error
            finally:
                self._doing.pop(target.label, None)

    async def _dispatch(self, group: asyncio.TaskGroup) -> None:
        tasks: set[asyncio.Task[None]] = set()
        while self._waiting and not self._is_ending:
            target = next(iter(self._waiting.values()))
            tasks = {one for one in tasks if not one.done()}
            try:
                is_begun = len(tasks) < self._options.parallel and await self._begin(
                    target, is_alone=not tasks
                )
            except _GoneError:
                self._drop(target)
                continue
            if is_begun:
                self._waiting.pop(target.id, None)
                tasks.add(group.create_task(self._roll(target)))
            elif tasks:
                await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)

    async def _begin(self, target: Target, *, is_alone: bool) -> bool:
        """Start the node's drain, and return whether the node can now be rolled.

        False means to try again later: the node has to wait for another node of this roll or for
        another roll, or this roll is ending. Raises `StopError` if the node cannot be drained.
        `is_alone` says that this roll is working on no other node.
        """
        known = self.held.get(target.id)
        if known is not None and known.step in {Step.COMMAND, Step.RETURN}:
            return True
        fleet = await self._check_fleet()
        unusual = next((one for one in fleet if one.id == target.id), None)
        if unusual is not None:
            check_not_abandoned(unusual, self._options.owner)
        others = self._others_holds(fleet)
        if any(one.has_begun and one.node_id == target.id for one in others):
            obstacle = "Another roll is at it"
        elif unusual is not None and unusual.status != NodeStatus.READY:
            raise StopError(f"{target.label} is {unusual.status}")
        else:
            began_s = self._awake.now_s()
            obstacle = await self._lack_of_room(target, fleet)
            while NODE_UNREACHABLE in obstacle and not self._is_over(
                began_s, SUSPICION_S_MAX
            ):
                self._say(target, f"waits for an unreachable node. {obstacle}")
                if self._is_ending:
                    return False
                await self._clock.sleep(LOOK_S)
                obstacle = await self._lack_of_room(target, await self._check_fleet())
        if not obstacle:
            return not self._is_ending and await self._note(target, Step.DRAIN)
        if not is_alone:
            self._say(target, f"waits for a node under way. {obstacle}")
            return False
        if others:
            whom = some_of(sorted({one.owner for one in others}))
            self._say(target, f"waits for {whom}. {obstacle}")
            if await self._await_others(others) or self._is_ending:
                return False
        raise StopError(f"{target.label} cannot be drained. {obstacle}")

    async def _check_fleet(self) -> list[NodeStub]:
        """Return the nodes that are held or not ready.

        Raises `StopError` if too many nodes are down, or if another run has taken over the holds.
        """
        fleet, _ = await self._ask(partial(self._scope.read, FRESH, _UNUSUAL))
        for hold in (hold for one in fleet for hold in one.holds):
            if hold.owner == self._options.owner:
                self._own(hold)
        check_down(fleet, self._options)
        return fleet

    def _others_holds(self, fleet: Iterable[NodeStub]) -> set[_OthersHold]:
        """Return the holds of other rolls that may be at work."""
        return {
            _OthersHold(hold.owner, one.id, has_begun=noted.step is not Step.NEXT)
            for one in fleet
            for hold in one.holds
            if hold.owner != self._options.owner
            and (noted := progress_of(hold))
            and not noted.has_ended
        }

    async def _lack_of_room(self, target: Target, fleet: Iterable[NodeStub]) -> str:
        """Return a text about the allocations that would find no room or never leave, or "".

        The preview covers this node, and the nodes that any roll is draining already.
        """
        if self._options.ignores_room or target.is_external:
            return ""
        ids = [one.id for one in fleet if one.drain and rolls_at(one.holds)]
        ask = partial(self._nodes.preview, [target.id, *ids], self._options.drain)
        try:
            preview = await self._ask(partial(ask, query=FRESH))
        except _GoneError:
            raise
        except StopError as error:
            raise StopError(
                f"the drain's preview failed (-ignore-room skips the preview): {error}"
            ) from error
        stuck = () if self._options.drain.deadline else held_back(preview)
        return "; ".join((*lacks(preview), *stuck))

    async def _await_others(self, others: set[_OthersHold]) -> bool:
        """Wait until another roll begins or finishes a node; return false if none does in time."""
        # A roll that only holds its next node may itself be waiting for this one.
        has_begun = any(one.has_begun for one in others)
        limit_s = self._options.drain_s_max if has_begun else TELL_S
        began_s, index = self._awake.now_s(), 0
        while not (self._is_ending or self._is_over(began_s, limit_s)):
            read = partial(self._scope.read, _after(index), _UNUSUAL)
            fleet, index = await self._ask(read)
            if others - self._others_holds(fleet):
                return True
        return False

    def _drop(self, target: Target) -> None:
        if self._waiting.pop(target.id, None) is not None:
            self.total -= 1
            self._say(target, "is gone, and left out")

    # One node

    async def _roll(self, target: Target) -> None:
        began_s = self._clock.monotonic_s()
        try:
            step = (await self._progress_on(target)).step
            if step is Step.DRAIN:
                await self._await_drain(target)
            elif step is Step.COMMAND:
                await self._await_last_attempt(target)
            if step is not Step.RETURN:
                await self._await_work(target, is_held=True)
                await self._check_fleet()
                if self.failures:
                    return  # the program that has just failed is not run on one more node
                await self._run_program(target)
            await self._await_return(target)
            standing = await self._release(target)
            self.done_count += 1
            await self._await_work(target, is_held=standing != "open")
            took = _duration(self._clock.monotonic_s() - began_s)
            count = f"{self.done_count} of {self.total}"
            self._say(target, f"rolled in {took}, {standing} ({count})")
        except StopError as error:
            self._doing.pop(target.label, None)
            self._fail(f"{target.label}: {error}")
        finally:
            self._doing.pop(target.label, None)
            self._draw()

    async def _await_drain(self, target: Target) -> None:
        """Wait until the agent has reported all drained allocations as stopped, or the roll fails.

        This reads the server's view of the drain, and not the list of allocations, because the view
        also counts the allocations of jobs that the token may not read. A drain that waits for a
        broken replacement stops the roll.
        """
        spec, began_s, index = self._options.drain, self._awake.now_s(), 0
        told_s = looked_s = well_s = free_s = began_s
        last_count, unwell = 0, ""
        limit_s = self._options.drain_s_max + spec.deadline / NANOSECONDS
        self._say(target, "draining", doing="draining")
        while not self.failures:
            # Health is not asked for at every change, since that costs the server a pass over the
            # jobs' allocations.
            looks = not self._options.ignores_health and self._is_over(looked_s, LOOK_S)
            read = self._nodes.drain_view(target.id, query=_after(index), missing=looks)
            found = await self._ask(read.answer)
            node = (await self._read_held(target))[0].value
            if node.is_silent:
                raise StopError(f"it is {node.status}, so its work may still run")
            view, index = found.value, found.index
            is_excused = self._excuses_disks(view)
            groups = [
                one
                for one in view.groups or ()
                if not (spec.ignore_system_jobs and one.job_type == "system")
                and not (is_excused and one.waits_for == "disk" and not one.moving)
            ]
            staying = sum(len(one.next) + len(one.waiting) for one in groups)
            count = staying + sum(len(one.moving) for one in groups)
            is_over = not count and (is_excused or not view.draining)
            if is_over and node.status is NodeStatus.READY:
                return
            if staying and not view.draining:
                raise StopError("its drain was cancelled")
            if not any(one.waits_for == "receiver" for one in groups):
                free_s = self._awake.now_s()
            elif not spec.deadline and self._is_over(free_s, RECEIVER_S_MAX):
                raise StopError(_NO_RECEIVER)
            if count != last_count or not unwell:
                well_s, last_count = self._awake.now_s(), count
            if looks:
                looked_s = self._awake.now_s()
                unwell = self._check_work(view, well_s, is_held=True)
            left = f"{counted(count, 'allocation')} left"
            why = "".join(
                f"; in {one}: {text}" for one, text in drains.progress(view).items()
            )
            why += "" if unwell in why else f"; {unwell}"
            if self._is_over(began_s, limit_s):
                raise StopError(f"{left} after -drain-timeout{why}")
            if self._is_over(told_s, TELL_S):
                told_s = self._awake.now_s()
                self._say(target, left + why)
            self._doing[target.label] = f"draining, {left}"
            self._draw()

    def _excuses_disks(self, view: DrainShown) -> bool:
        """Say whether `-ignore-room` lets the roll go on, although the drain waits for disks.

        Their replacements have nowhere to go, and will find the disks when the node is back.
        """
        waits = {one.lacks for one in view.disks} - {"node", "given_up", "empty"}
        return (
            self._options.ignores_room and bool(waits) and waits <= {"room", "receiver"}
        )

    async def _await_work(self, target: Target, *, is_held: bool) -> None:
        """Wait until the allocations that moved off the node are healthy, or the roll fails.

        With `-ignore-room`, allocations that find no room are waited for only once the node is
        eligible again, and not while `is_held`.
        """
        if target.is_external:
            return
        began_s, index = self._awake.now_s(), 0
        while not (self.failures or self._options.ignores_health):
            read = self._nodes.drain_view(target.id, query=_after(index), missing=True)
            found = await self._ask(read.answer)
            index = found.index
            text = self._check_work(found.value, began_s, is_held=is_held)
            if not text:
                return
            self._say(target, f"waits: {text}", doing="waiting for its work")
            if self._is_ending and target.id not in self.targets:
                return  # an earlier run's work is awaited only to begin the next node

    def _check_work(self, view: DrainShown, since_s: float, *, is_held: bool) -> str:
        """Return a text about the moved allocations that are not healthy; "" if all are.

        Raises `StopError` if one of them has been given up, or if `-health-timeout` has passed
        since `since_s`.
        """
        excused = "room" if is_held and self._options.ignores_room else ""
        missing = [one for one in view.missing or () if one.lacks != excused]
        if lost := [one for one in missing if one.lacks == "given_up"]:
            raise StopError(f"its work is down: {missing_text(lost)}{_OR_IGNORE}")
        copies = [one for group in view.groups or () for one in group.outgoing]
        if lost := [one for one in copies if one.lacks == "given_up"]:
            raise StopError(f"its work runs, but cannot move: {missing_text(lost)}")
        text = missing_text(missing + [one for one in copies if one.lacks != excused])
        if text and self._is_over(since_s, self._options.health_s_max):
            raise StopError(
                f"its work is not healthy after -health-timeout: {text}{_OR_IGNORE}"
            )
        return text

    async def _await_last_attempt(self, target: Target) -> None:
        """Wait until the program of an earlier, killed run has ended, and the node is ready."""
        began_s = self._awake.now_s()
        while pid := living_pid(self._orphans.get(target.id, "")):
            text = f"the command of the last run is still at work (pid {pid})"
            if self._is_over(began_s, self._options.command_s_max):
                raise StopError(text)
            self._say(target, f"waits: {text}", doing="waiting")
            await self._clock.sleep(RETRY_S)
        await self._await_node(target, _lack_of_readiness, settle_s=0)

    async def _run_program(self, target: Target) -> None:
        await self._note(target, Step.COMMAND)
        self._say(target, f"running {shlex.join(target.arguments)}", doing="command")
        console = self._session.console
        try:
            async with running(
                target.arguments,
                lambda line: console.output(f"{target.label} | {line}"),
            ) as process:
                # A failed write is no reason to end the program halfway. The next write fails as
                # well, and stops the roll then.
                with suppress(StopError):
                    await self._note(target, program=process_mark(process.pid))
                async with asyncio.timeout(self._options.command_s_max):
                    code = await process.wait()
        except TimeoutError:
            raise StopError("the command was ended at -command-timeout") from None
        except OSError as error:
            raise StopError(
                f"cannot run the command: {system_reason(error)}"
            ) from error
        if code:
            how = f"exited with code {code}" if code > 0 else f"got signal {-code}"
            raise StopError(f"the command {how}")
        await self._note(target, Step.RETURN)

    async def _await_return(self, target: Target) -> None:
        options, began_s = self._options, self._awake.now_s()
        before = await self._progress_on(target)

        def lack(node: Node, hold: Hold) -> str:
            if text := _lack_of_readiness(node, hold):
                return text
            if target.is_external:
                # No agent reports a restart, so the program has to wait for it.
                return ""
            # `reboot` returns while the machine is still up, and its node ready.
            if options.awaits_restart and hold.ready_index == before.ready_index:
                is_late = self._is_over(began_s, min(TELL_S, options.ready_s_max))
                return NO_RESTART if is_late else "it has not restarted yet"
            missing = sorted({*before.drivers.split()} - {*_healthy_drivers(node)})
            if missing and not options.ignores_drivers:
                return f"it lacks the drivers it had: {some_of(missing)}"
            return "its agent drains it" if hold_of(node, AGENT) else ""

        await self._await_node(target, lack, settle_s=options.settle_s)

    async def _await_node(
        self, target: Target, lack: Callable[[Node, Hold], str], *, settle_s: float
    ) -> None:
        """Wait until the node has been in order, without a restart, for `settle_s` seconds.

        `lack` returns what is still wrong with the node, or "" if it is in order.
        """
        began_s = good_since_s = self._awake.now_s()
        index, last = 0, None
        while True:
            found, hold = await self._read_held(target, index)
            text, index = lack(found.value, hold), found.index
            if (text, hold.ready_index) != last:
                good_since_s, last = self._awake.now_s(), (text, hold.ready_index)
            if not text and self._is_over(good_since_s, settle_s):
                return
            text = text or "it has not been ready for -settle"
            if self._is_over(began_s, self._options.ready_s_max + settle_s):
                raise StopError(f"not back after -ready-timeout: {text}")
            self._say(target, f"waits: {text}", doing="returning")

    # Holds

    async def _read_held(
        self, target: Target, index: int = 0
    ) -> tuple[Read[Node], Hold]:
        found = await self._ask(self._nodes.read(target.id, _after(index)).answer)
        hold = hold_of(found.value, self._options.owner)
        if hold is None:
            raise self._released(target)
        self._own(hold)
        return found, hold

    async def _progress_on(self, target: Target) -> Progress:
        _, hold = await self._read_held(target)
        return self._own(hold)

    def _released(self, target: Target) -> StopError:
        self.held.pop(target.id, None)
        return StopError(f"somebody has released the hold on {target.label}")

    def _own(self, hold: Hold) -> Progress:
        """Return the progress in one of this roll's holds.

        Raises `StopError`, and forgets all holds and waiting nodes, if another run has taken over.
        """
        noted = progress_of(hold)
        if noted is None or noted.run not in self._runs:
            self.held.clear()
            self._waiting.clear()
            raise StopError(f"somebody else has taken over the holds of {hold.owner}")
        return noted

    async def _note(
        self, target: Target, step: Step | None = None, **more: str
    ) -> bool:
        """Place or update the node's hold, and store the roll's progress in it.

        Returns false, without a write, if a drain is to start but another roll has begun with the
        node.
        """
        async with self._writing:
            return await self._ask(lambda: self._write(target, step, more))

    async def _write(
        self, target: Target, step: Step | None, more: dict[str, Any]
    ) -> bool:
        options = self._options
        node = await self._nodes.read(target.id, FRESH)
        hold = hold_of(node, options.owner)
        if hold is None and target.id in self._taken:
            raise self._released(target)
        noted = (
            self._own(hold) if hold else Progress(step=Step.NEXT, choice=options.choice)
        )
        drain = None
        if step is Step.DRAIN:
            if rolls_at(node.holds or ()).keys() - {options.owner}:
                return False
            drain = options.drain
            noted = replace(
                noted, drivers=" ".join(_healthy_drivers(node)[:DRIVERS_MAX])
            )
        elif hold is not None:
            drain = drain_of(hold)
        if step is Step.COMMAND and hold is not None:
            if node.status is not NodeStatus.READY:
                raise StopError(f"it is {node.status}")
            noted = replace(noted, ready_index=hold.ready_index)
        reached = max(self._reached, target.place)
        taken = (self._taken | {target.id}) - options.skipped
        noted = replace(
            noted,
            step=step or noted.step,
            reached=reached,
            reached_count=len(self._done_before) + len(taken),
            total=self.total,
            **self._identity,
            **{"stopped": False, **more},
        )
        await self._nodes.hold(
            target.id,
            options.owner,
            reason=options.reason,
            drain=drain,
            meta={name: str(value) for name, value in asdict(noted).items() if value},
            cas=node.modify_index,
        )
        self.held[target.id], self._reached = noted, reached
        self._taken.add(target.id)
        return True

    async def _release(self, target: Target) -> str:
        """Release the hold, and return the node's state: open, left closed, or still held."""

        async def release() -> Node:
            node = await self._nodes.read(target.id, FRESH)
            if (hold := hold_of(node, self._options.owner)) is None:
                return node
            self._own(hold)
            await self._nodes.release_hold(target.id, hold.owner, cas=node.modify_index)
            return await self._nodes.read(target.id, FRESH)

        async with self._writing:
            await self._pass_on_progress(target)
            node = await self._ask(release)
            self.held.pop(target.id, None)
        if node.holds:
            return f"still held by {'; '.join(map(hold_text, node.holds))}"
        return "open" if node.scheduling_eligibility == ELIGIBLE else "left closed"

    async def _pass_on_progress(self, target: Target) -> None:
        """Store the roll's progress in the hold of another node, before this node's is released.

        Holds are the only record of the progress. If the roll has no other hold, the next waiting
        node gets one.
        """
        others = [id_ for id_ in self.held if id_ != target.id]
        if any(self.held[id_].reached == self._reached for id_ in others):
            return
        for id_ in [*others, *self._waiting]:
            try:
                await self._ask(partial(self._write, self.targets[id_], None, {}))
            except _GoneError:
                self._drop(self.targets[id_])
            else:
                return

    # The servers, and the terminal

    async def _ask[T](self, ask: Callable[[], Awaitable[T]]) -> T:
        """Call `ask` until a server answers, retrying through an election or a restart.

        A check-and-set conflict is retried too. Any other error, or one that lasts for
        `SERVERS_S_MAX`, is raised as `StopError`.
        """
        began_s = self._awake.now_s()
        while True:
            try:
                answer = await ask()
            except NodestateError as error:
                if isinstance(error, ResponseError) and error.text == NODE_NOT_FOUND:
                    raise _GoneError(str(error)) from error
                is_race = isinstance(error, NodeChangedError)
                may_pass = is_race or is_temporary(error)
                if not may_pass or self._is_over(began_s, SERVERS_S_MAX):
                    raise StopError(str(error)) from error
                if not is_race:
                    if not self._is_unanswered:
                        self._complain(f"{error}; asking again")
                    self._is_unanswered = True
                    await self._clock.sleep(RETRY_S)
            else:
                self._is_unanswered = False
                return answer

    def _is_over(self, began_s: float, limit_s: float) -> bool:
        return self._awake.now_s() - began_s >= limit_s

    def _say(self, target: Target, text: str, *, doing: str = "") -> None:
        """Write a line about a node, unless it repeats the last one."""
        if self._said.get(target.id) != text:
            self._said[target.id] = text
            drains.say(self._session, f"{target.label}: {text}")
        if doing:
            self._doing[target.label] = doing
        self._draw()

    def _fail(self, text: str) -> None:
        self.failures.append(text)
        if self._doing:
            self._complain(f"{text}; stopping after the nodes under way")

    def _complain(self, text: str) -> None:
        self._session.console.error(f"{self._session.now()}: {text}")

    def _draw(self) -> None:
        doing = "; ".join(f"{label} {text}" for label, text in self._doing.items())
        part = bar(self.done_count, self.total)
        self._session.console.progress(
            f"{part}  {self.done_count} of {self.total}  {doing}"
        )


def _after(index: int) -> Query:
    return Query(index=index, wait_s=LOOK_S, consistent=True)


def _lack_of_readiness(node: Node, _: Hold) -> str:
    return "" if node.status is NodeStatus.READY else f"it is {node.status}"


def _healthy_drivers(node: Node) -> list[str]:
    names = [
        name
        for name, driver in sorted((node.drivers or {}).items())
        if driver.detected and driver.healthy and PLAIN.fullmatch(name)
    ]
    return [name[:DRIVER_CHARACTERS_MAX] for name in names]


def _duration(seconds: float) -> str:
    return format_duration(round(seconds) * NANOSECONDS)
