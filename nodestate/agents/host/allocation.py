"""Real work: an allocation whose tasks run on this machine, in the order of their lifecycle."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from signal import Signals
from typing import Any, Final

import msgspec
import structlog
from msgspec.structs import replace
from typing_extensions import override

from nodestate.agents import tasks
from nodestate.agents.assignments import Assignment
from nodestate.agents.environment import exclusive_parts
from nodestate.agents.host.directory import DataDirectory, make_passable, replace_file
from nodestate.agents.host.drivers.docker.container import Container
from nodestate.agents.host.drivers.interface import Driver
from nodestate.agents.host.drivers.kept_process import clear
from nodestate.agents.host.facts import RAW_EXEC
from nodestate.agents.host.health.checks import Checks
from nodestate.agents.host.launch import LaunchError
from nodestate.agents.host.ledger import Ledger
from nodestate.agents.host.supervisor import Launch
from nodestate.agents.host.task_runner import TaskRunner
from nodestate.agents.host.templates.rendering import Renderer
from nodestate.agents.tasks import DEAD
from nodestate.agents.work import Work
from nodestate.clock import Clock
from nodestate.errors import RpcError
from nodestate.model.allocation import COMPLETE, FAILED, PENDING, RUNNING, TaskState
from nodestate.model.encoding import encode_json, from_json_value
from nodestate.model.job import POSTSTART, POSTSTOP, PRESTART
from nodestate.model.text import NO_TIME
from nodestate.wire.agent_proxy import ResourceUsage

_MAIN: Final = ""
_STATES_FILE: Final = ".tasks.json"
_NOT_RUNNING: Final = "Task not running"
_BY_USER: Final = "User requested task to restart"

log = structlog.get_logger()


class HostAllocation(Work):
    """An allocation, from its prestart tasks to its poststop tasks.

    Task states are kept in its directory too: a task that has ended while no server
    could be told must not run again after the agent's next start.
    """

    def __init__(
        self,
        assignment: Assignment,
        on_change: Callable[[], None],
        node: Mapping[str, Any],
        directory: DataDirectory,
        clock: Clock,
        drivers: Mapping[str, Driver],
        renderer: Renderer,
    ) -> None:
        now_ns = clock.now_ns()
        super().__init__(assignment, now_ns)
        self.node = node
        self.path = directory.allocations / assignment.id
        self.clock = clock
        self.ledger = Ledger(directory, assignment.id, node.get("NodePool", ""))
        self._on_change = on_change
        self._directory = directory
        self._drivers = drivers
        specs = assignment.group.tasks if assignment.group else ()
        self._runners = [TaskRunner(one, self, drivers, renderer) for one in specs]
        self._has_begun = False
        """Whether its turn has come, and the runs of an earlier agent are taken up."""
        self._is_restarting_all = False
        self._is_winding_up = False
        self._is_unwanted = False
        self._is_interrupted = False
        self._are_states_saved = True
        self._changed = asyncio.Event()
        self.checks = Checks(
            node,
            clock,
            on_change=on_change,
            started_ns=self._started_ns,
            restart=self._restart_unhealthy,
        )
        if not self.is_over:
            self._resume(now_ns)
        self.see(assignment, now_ns)

    @property
    @override
    def is_stopping(self) -> bool:
        return self._is_unwanted or self._is_interrupted

    @override
    def stop(self, now_ns: int) -> None:
        self._is_unwanted = True
        self._save_assignment()
        self.wake()

    @override
    def see(self, assignment: Assignment, now_ns: int) -> None:
        if not self.is_over:
            self.checks.follow(assignment)
        super().see(assignment, now_ns)
        self._save_assignment()

    def interrupt(self) -> None:
        """Stop the processes and leave their tasks `pending`: they have not completed."""
        self._is_interrupted = True
        self.wake()

    def fail(self, reason: str) -> None:
        """Stop it as `failed`: the servers would not replace one that is `complete`."""
        if not self.is_stopping:
            now_ns = self.clock.now_ns()
            self._change_tasks(
                lambda one: tasks.noted(one, now_ns, tasks.KILLING, reason, fails=True)
            )
            self._save_states()
            self.stop(now_ns)

    def comes_after(self, other: "HostAllocation") -> bool:
        """Say whether it replaces one that is still stopping, or needs its port or device."""
        return other.is_stopping and (
            other.assignment.id
            in (self.assignment.id, self.assignment.previous_allocation)
            or bool(
                exclusive_parts(other.assignment) & exclusive_parts(self.assignment)
            )
        )

    async def run(self) -> None:
        """Return when no process of it is left."""
        async with self.checks.running(), asyncio.TaskGroup() as group:
            await self._take_up(group)
            await self._run_to_the_end(group)
            while self._is_restarting_all:
                await self._rewind()
                await self._run_to_the_end(group)
            self._is_winding_up = True
            self.checks.stop()
            await self._stop_in_order()
            has_run = any(one.started_at != NO_TIME for one in self._tasks.values())
            if has_run and not self._is_interrupted:
                last = self._start(POSTSTOP, group)
                await self.until(lambda: self._is_interrupted or _have_ended(last))
            await self._stop_tasks(self._runners)
        for name in self._drivers.keys() & {one.spec.driver for one in self._runners}:
            await self._drivers[name].release(self.assignment.id)
        self.ledger.close()
        await clear(self._directory, self.assignment.id)
        if all(one.is_dead for one in self._runners):
            # Only now: the servers give its ports and memory to others at once.
            is_failed = self._failed_name() or not (self._runners or self._is_unwanted)
            self.client_status = FAILED if is_failed else COMPLETE
            self._revision += 1
            self._on_change()

    # Calls of the servers; a refusal is an `RpcError`

    async def measure(self, core_mhz: int) -> dict[str, ResourceUsage]:
        """Return what each running task uses."""
        runs = {one.name: one.run for one in self._runners if one.run is not None}
        used = (one.measure(core_mhz, self.clock) for one in runs.values())
        return dict(zip(runs, await asyncio.gather(*used), strict=True))

    def check_started(self, name: str) -> None:
        if self.state_of(name).started_at == NO_TIME:
            raise RpcError(f'task "{name}" not started yet. No logs available', 404)

    def place_of(
        self, name: str
    ) -> tuple[Container | Launch, Callable[[], Awaitable[None]]]:
        """Return where a running task's commands run, and a wait for the end of that run."""
        self.state_of(name)
        runner = next((one for one in self._runners if one.name == name), None)
        if runner is None or (run := runner.run) is None:
            raise RpcError(f'task "{name}" is not running.', 404)
        until_ended = partial(self.until, lambda: runner.run is not run)
        if isinstance(run, Container):
            return run, until_ended
        # Only this driver's commands take the permission to run on the node.
        assert runner.spec.driver == RAW_EXEC
        try:
            return runner.latest_launch(), until_ended
        except LaunchError as error:
            raise RpcError(str(error)) from None

    def signal(self, name: str, signal: str) -> None:
        """Signal one task, or without a name all that run."""
        if signal not in Signals.__members__:
            raise RpcError(f'unknown signal "{signal}"')
        for one in self._running(name):
            assert one.run is not None
            one.run.send_signal(Signals[signal])
            one.step(tasks.noted, "Signaling", f"Task being sent signal {signal}")

    async def restart(self, name: str) -> None:
        """Restart one task, or all that run; return when the old processes have ended.

        The restart policy does not count it.
        """
        self._check_restartable()
        runners = self._running(name)
        for one in runners:
            one.restart(_BY_USER)
        await self.until(lambda: not any(one.is_told_to_restart for one in runners))

    async def restart_all(self) -> None:
        """Stop every task, and go through the lifecycle again from the prestart tasks."""
        self._check_restartable()
        self._is_restarting_all = True
        self.wake()
        await self.until(lambda: not self._is_restarting_all)

    def _check_restartable(self) -> None:
        if self._is_restarting_all:
            raise RpcError("the allocation is restarting already")
        has_begun = any(one.running for one in self._runners)
        if not has_begun or self._is_winding_up or self.must_end():
            raise RpcError("restart of an alloc that should not run")

    def _running(self, name: str) -> list[TaskRunner]:
        if name:
            self.state_of(name)
        found = [x for x in self._runners if name in ("", x.name) and x.live_run]
        if not found:
            raise RpcError(_NOT_RUNNING)
        return found

    # Lifecycle

    async def _take_up(self, group: asyncio.TaskGroup) -> None:
        """Return when each task that an earlier agent left has its run or its exit code."""
        is_left = self.ledger.exists()
        self.ledger.open()
        self._save_assignment()
        left = [one for one in self._runners if is_left and not one.is_dead]
        for one in left:
            one.take_up(group)
        await self.until(lambda: all(one.run or not one.is_sought for one in left))
        self._has_begun, self._judged_from_ns = True, self.clock.now_ns()
        self.wake()

    async def _rewind(self) -> None:
        """Stop all processes, and make every task that has run `pending` again."""
        begun = {one: one.running for one in self._runners if one.running}
        for one in begun:
            one.is_told_to_stop = True
            one.stop_run(tasks.noted, tasks.RESTART_SIGNALED, _BY_USER)
        self.wake()
        await asyncio.gather(*begun.values())
        for one in begun:
            one.is_told_to_stop = False
        self.ledger.forget_runs()
        for one in self._runners:
            state = one.state
            if state.state != PENDING and not (state.failed or self.is_stopping):
                one.step(partial(tasks.restarting, delay_ns=0, reason=""))
        self._is_restarting_all = False
        self.wake()

    async def _run_to_the_end(self, group: asyncio.TaskGroup) -> None:
        for hook in (PRESTART, _MAIN, POSTSTART):
            if self.must_end():
                return
            await self._until_next_may_start(self._start(hook, group))
        await self.until(self.is_at_the_end)

    def _start(self, hook: str, group: asyncio.TaskGroup) -> list[TaskRunner]:
        runners = [one for one in self._runners if one.hook == hook]
        for one in runners:
            one.start(group)
        return runners

    async def _until_next_may_start(self, runners: Sequence[TaskRunner]) -> None:
        def is_ready(one: TaskRunner) -> bool:
            return one.is_dead if one.runs_once else one.state.state != PENDING

        await self.until(lambda: self.must_end() or all(map(is_ready, runners)))

    def must_end(self) -> bool:
        """Say whether all its tasks are to stop."""
        is_leader_dead = any(one.spec.leader and one.is_dead for one in self._runners)
        is_told = self.is_stopping or self._is_restarting_all
        return is_told or is_leader_dead or bool(self._failed_name())

    def is_at_the_end(self) -> bool:
        """Say whether it must end, or only sidecars and poststop tasks are left."""
        return self.must_end() or all(
            one.is_dead or one.is_sidecar or one.hook == POSTSTOP
            for one in self._runners
        )

    async def _stop_in_order(self) -> None:
        """Stop the leader, then the other tasks, then the sidecars that serve them."""
        group = self.assignment.group
        if group is not None and any(one.run for one in self._runners):
            await self._shutdown_delay(group.shutdown_delay or 0)
        runners = [one for one in self._runners if one.hook != POSTSTOP]
        await self._stop_tasks(one for one in runners if one.spec.leader)
        await self._stop_tasks(one for one in runners if not one.is_sidecar)
        await self._stop_tasks(runners)

    async def _stop_tasks(self, runners: Iterable[TaskRunner]) -> None:
        await asyncio.gather(
            *(self._stop_task(one) for one in runners if not one.is_told_to_stop)
        )

    async def _stop_task(self, runner: TaskRunner) -> None:
        if runner.run is not None:
            await self._shutdown_delay(runner.spec.shutdown_delay)
        runner.is_told_to_stop = True
        self.wake()
        runner.stop_run(tasks.killing)
        if runner.running is not None:
            await runner.running
        if runner.is_dead:
            return
        if (sibling := self._failed_name()) and not runner.state.failed:
            runner.step(tasks.sibling_failed, sibling)
        elif self._is_unwanted or not self._is_interrupted:
            runner.step(tasks.killed)
        else:
            runner.step(tasks.interrupted)

    async def _shutdown_delay(self, delay_ns: int) -> None:
        def is_cut_short() -> bool:
            transition = self.assignment.desired_transition
            is_skipped = transition is not None and transition.no_shutdown_delay
            return self._is_interrupted or bool(is_skipped)

        if delay_ns and self._is_unwanted:
            await self.until(is_cut_short, delay_ns)

    def wake(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()
        self._on_change()

    async def until(
        self, is_so: Callable[[], bool], wait_ns_max: int | None = None
    ) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(
                None if wait_ns_max is None else wait_ns_max / 1e9
            ):
                while not is_so():
                    await self._changed.wait()

    # Checks and health

    def _started_ns(self, name: str) -> int | None:
        """Return when a task was started, or without a name the last of the group."""
        names = [name] if name else [x.name for x in self._runners if not x.runs_once]
        states = [self._tasks[one] for one in names if one in self._tasks]
        if any(one.state == PENDING for one in states):
            return None
        running = (one.started_at.ns for one in states if one.state == RUNNING)
        return max(running, default=None)

    def _restart_unhealthy(self, name: str, reason: str) -> None:
        """Stop one task, or all that run; the restart policy counts it as a failure."""
        if not self.must_end():
            with suppress(RpcError):  # stopping already
                for one in self._running(name):
                    one.restart_unhealthy(reason)

    @override
    def _up_since_ns(self) -> int | None:
        lasting = [one.state for one in self._runners if not one.runs_once]
        if any(one.state != RUNNING for one in lasting):
            return None
        since_ns = max((one.started_at.ns for one in lasting), default=None)
        if since_ns is None or not self.assignment.heeds_checks:
            return since_ns
        passing_ns = self.checks.passing_since_ns
        return None if passing_ns is None else max(since_ns, passing_ns)

    @override
    def _health_due_ns(self) -> int | None:
        # The wait for the allocation that it replaces is not its fault. And a task that an
        # earlier agent saw running may have failed long since.
        return super()._health_due_ns() if self._has_begun else None

    @override
    def advance(self, now_ns: int) -> None:
        health = self._health
        super().advance(now_ns)
        if self._health is not health:
            self._save_assignment()

    @override
    def _judge(self, at_ns: int, *, is_healthy: bool) -> None:
        limits_ns = self._health_ns if self._is_health_open() else None
        super()._judge(at_ns, is_healthy=is_healthy)
        if is_healthy or limits_ns is None or not self.assignment.deployment_id:
            return
        checks = self.checks.not_passing() if self.assignment.heeds_checks else []
        for one in self._runners:
            if not one.is_dead or one.state.failed or not one.runs_once:
                state = tasks.unhealthy(one.state, at_ns, limits_ns, checks)
                self.set_state(one.name, state)

    # Task states, and what the next agent needs

    def state_of(self, name: str) -> TaskState:
        if name not in self._tasks:
            raise RpcError(f'unknown task name "{name}"', 400)
        return self._tasks[name]

    def set_state(self, name: str, state: TaskState) -> None:
        logged = self._tasks[name].events or ()
        for event in state.events or ():
            if event not in logged:
                log.info(
                    "task event",
                    allocation=self.assignment.id,
                    task=name,
                    type=event.type,
                    message=event.display_message,
                )
        self._tasks = {**self._tasks, name: state}
        states = {one.state for one in self._tasks.values()}
        if states != {DEAD}:
            self.client_status = RUNNING if RUNNING in states else PENDING
        if state.failed and not self.is_stopping:
            self._judge(self.clock.now_ns(), is_healthy=False)
        self._save_states()
        self._revision += 1
        self.wake()

    def _failed_name(self) -> str:
        return next((name for name, one in self._tasks.items() if one.failed), "")

    def _resume(self, now_ns: int) -> None:
        """Resume from the task states of an earlier agent."""
        known = self._tasks
        with suppress(OSError, msgspec.DecodeError):  # then the servers know best
            known = msgspec.json.decode(
                (self.path / _STATES_FILE).read_bytes(),
                type=dict[str, TaskState],
                dec_hook=from_json_value,
            )
        self._tasks = {
            one.name: known.get(one.name) or tasks.received(now_ns)
            for one in self._runners
        }
        if not self.ledger.exists():  # its processes are gone
            self._change_tasks(
                lambda x: tasks.interrupted(x, now_ns) if x.state == RUNNING else x
            )
        is_running = any(one.state == RUNNING for one in self._tasks.values())
        self.client_status = RUNNING if is_running else PENDING
        self._revision += 1

    def _save_states(self) -> None:
        try:
            make_passable(self.path)
            replace_file(self.path / _STATES_FILE, encode_json(self._tasks))
        except OSError as error:
            if self._are_states_saved:
                log.warning("task states not saved", error=str(error))
            self._are_states_saved = False
        else:
            self._are_states_saved = True

    def save_again(self) -> None:
        """Save what a full disk has refused, or the next agent goes back to before that."""
        self.ledger.save_again()
        if not self._are_states_saved:
            self._save_states()

    def _save_assignment(self) -> None:
        # With its verdict on health, which the next agent must not reach anew.
        assignment = replace(self.assignment, deployment_status=self._health)
        self.ledger.save(assignment, is_wanted=not self._is_unwanted)


def _have_ended(runners: Sequence[TaskRunner]) -> bool:
    """Also count a task that its templates have failed, and that waits to be stopped."""
    return all(one.is_dead or one.state.failed for one in runners)
