"""Runs one allocation on this machine: saves its record, and does what `lifecycle` decides."""

import asyncio
import math
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from signal import Signals
from typing import Final, override

import structlog
from msgspec.structs import replace

from nodestate.agents.assignments import Assignment
from nodestate.agents.host.drivers.interface import Command
from nodestate.agents.host.health.checks import Checks
from nodestate.agents.host.launch import LaunchError
from nodestate.agents.host.lifecycle import inputs, stalls
from nodestate.agents.host.lifecycle.health import CheckSummary, awaits_verdict, judged
from nodestate.agents.host.lifecycle.record import (
    AllocationRecord,
    RunPhase,
    StopCause,
    runs_once,
)
from nodestate.agents.host.lifecycle.report import progress_of
from nodestate.agents.host.lifecycle.steps import (
    Surroundings,
    is_ending,
    next_steps,
    stop_on_client_after_s,
    to_list,
)
from nodestate.agents.host.recorder import SAVE_S_MAX, Recorder
from nodestate.agents.host.task_runner import Site, TaskRunner, defect
from nodestate.agents.services import GROUP, is_bridged, owner_prefix
from nodestate.agents.work import NOT_SERVING, Serving, Work
from nodestate.clock import TIMER_GRAIN_S
from nodestate.errors import RpcError
from nodestate.model.allocation import TaskState, Wait
from nodestate.model.service import PASSING
from nodestate.model.text import NO_TIME
from nodestate.wire.agent_proxy import ResourceUsage

PUBLISH_S_MAX: Final = SAVE_S_MAX + 1
"""Longest wait for a record to be saved before it is reported. The save may queue behind
another."""
LOOK_S: Final = 10.0
"""How often the time is read while a healthy deadline runs."""
SLEEP_S_MIN: Final = 30.0
"""If two such readings are further apart, the machine has slept."""
FENCED_SAVE_S_MAX: Final = 0.5
"""Longest wait for a save once `stop_on_client_after` has run out. The servers allow no extra time
for a save before they replace the allocation."""
PROBE_EVERY_S: Final = 10.0
"""While a start is overdue, how often the disk is probed to see whether it is the cause."""

log = structlog.get_logger()


class HostAllocation(Work):
    """An allocation that runs on this machine, from its prestart tasks to its poststop tasks."""

    def __init__(
        self,
        assignment: Assignment,
        recorder: Recorder,
        site: Site,
        on_change: Callable[[], None],
    ) -> None:
        super().__init__(assignment)
        self.recorder = recorder
        self._site = site
        self._on_change = on_change
        self._runners = {
            name: TaskRunner(name, recorder, site, self._is_group_listed)
            for name in self.record.tasks
        }
        self.checks = Checks(
            site.node,
            site.clock,
            recorder,
            run_script=lambda name, script: self._runners[name].run_script(script),
            masked=lambda name, text: self._runners[name].secrets.masked(text),
            started_s=self._started_s,
            restart=self._restart_unhealthy,
        )
        self._is_assigned = False
        """Whether a server has listed the allocation to this agent."""
        self._taken_up_s = math.inf
        """When this agent finished looking for tasks that an earlier agent left running."""
        self._has_its_turn = False
        self._freed_s = math.inf
        """When the wait for an earlier allocation (`Assignment.waits_for`) ended."""
        self._looked_s = math.inf
        self._lookups: dict[tuple[str, ...], asyncio.Task[None]] = {}
        """For each stop in `NextSteps.delayed`, the search for other instances of its services."""
        self._unrelieved: set[tuple[str, ...]] = set()
        self._serving: Serving | None = None
        self._saved = self.record
        self._saved_version = -1
        group = self.record.assignment.group
        if self.record.is_over:
            self._serving = NOT_SERVING
        elif self.record.has_begun and group is not None:
            owners = {GROUP: group.services} | {x.name: x.services for x in group.tasks}
            self.registration.owners = {name for name in owners if owners[name]}
            self.registration.has_served = bool(self.registration.owners)
            if self.record.is_from_earlier_boot:
                self._serve({})  # `run` has to wait until the drivers are open
        self._has_nothing_to_tell = self.is_over and self.record.is_over
        """Whether the allocation had ended before this agent heard of it. If so, the servers'
        version of its state stands."""
        self._derive_report()
        if not self.is_over:
            self._revision += 1

    @property
    def record(self) -> AllocationRecord:
        return self.recorder.record

    @property
    @override
    def has_urgent_news(self) -> bool:
        """Say whether an allocation with services has ended or passed a check, and not reported it.

        Both are urgent: a replacement waits for the end of an instance, and the service's callers
        wait for its checks to pass.
        """
        if not self.registration.has_served:
            return False
        if self.is_over:
            return self.is_unreported
        told = self.registration.confirmed.statuses or {}
        statuses = self.serving().statuses or {}
        return any(
            status == PASSING and told.get(id_) != PASSING
            for id_, status in statuses.items()
        )

    @property
    def waits_only_for_disk(self) -> bool:
        """Say whether the disk hangs, and each task has ended or was sent SIGKILL."""
        if self.record.is_sought:
            return False
        running = (one.task for one in self._runners.values() if one.run)
        return self.recorder.is_stalled and all(one.is_killed for one in running)

    # The runner

    async def run(self, until_its_turn: Callable[[], Awaitable[None]]) -> None:
        """Run the allocation until no process is left. An exception fails only this allocation."""
        recorder, id_, machine = self.recorder, self.assignment.id, self._site.machine
        async with recorder.saving(), asyncio.TaskGroup() as beside:
            has_finished = asyncio.Event()
            early_end = beside.create_task(self._end_in_a_stall(has_finished))
            try:
                async with asyncio.TaskGroup() as group, self.checks.running():
                    waiting = group.create_task(self._wait(until_its_turn))
                    await self._take_steps(group)
                    waiting.cancel()
                    has_finished.set()
            except Exception as error:  # noqa: BLE001  it would end the agent, and all tasks
                reason = defect(error, id_)
                for name in self._runners:
                    recorder.put(
                        inputs.failed(self.record, name, reason, recorder.now())
                    )
                recorder.put(judged(self.record, CheckSummary(), recorder.now())[0])
            finally:
                for runner in self._runners.values():
                    runner.close_templates()
            used = {one.driver for one in self.record.specs} or machine.drivers
            releases: list[Callable[[str], Awaitable[None]]] = [
                x.release for name, x in machine.drivers.items() if name in used
            ]
            for clear in (*releases, machine.folders.close):
                try:
                    await clear(id_)
                except Exception as error:  # noqa: BLE001  the search for strays tries again
                    log.warning(
                        "allocation not cleared", allocation=id_, error=repr(error)
                    )
            early_end.cancel()
            await self._publish_end()
            await recorder.until_known()

    async def _end_in_a_stall(self, has_finished: asyncio.Event) -> None:
        """Report the allocation's end early if its tasks have finished and the disk hangs.

        The report must not wait until the files are cleared: in a drain, the replacement waits for
        it.
        """
        await has_finished.wait()
        await self.recorder.until(lambda: self.recorder.is_stalled)
        await self._publish_end()

    async def _publish_end(self) -> None:
        self._serving = NOT_SERVING
        self._site.note_own(self.assignment.id, {}, ())
        self.recorder.put(inputs.cleared(self.record))
        await self._publish()

    async def _wait(self, until_its_turn: Callable[[], Awaitable[None]]) -> None:
        recorder = self.recorder
        wait: Wait | None = None

        def has_changed() -> bool:
            return self.record.assignment.waits_for != wait

        # If the servers change the wait, it begins anew. If it is unchanged after the pause, its
        # limit has run out.
        while has_changed() and not self.record.has_begun:
            wait = self.record.assignment.waits_for
            if wait is not None and wait.limit != 0:
                recorder.put(inputs.waiting(self.record, wait, recorder.now()))
                limit_s = math.inf if wait.limit is None else wait.limit / 1e9
                await recorder.until(has_changed, limit_s)
        self._freed_s = recorder.now().monotonic_s
        recorder.wake()
        await until_its_turn()
        self._has_its_turn = True
        recorder.wake()

    async def _take_steps(self, group: asyncio.TaskGroup) -> None:
        recorder = self.recorder
        for runner in self._runners.values() if self.record.is_sought else ():
            runner.take_up(group)
        while True:
            self._follow_sleep()
            if not self.record.is_sought:
                self._taken_up_s = min(self._taken_up_s, recorder.now().monotonic_s)
            variables = self._variables()
            if is_ending(self.record):
                self.checks.stop()
            self.checks.follow(self.record.assignment, variables)
            steps = next_steps(self.record, self._surroundings(), recorder.now())
            recorder.put(steps.record)
            news = recorder.news
            self._serve(variables)
            self._follow_delays(steps.delayed, group)
            await self._publish()
            if steps.is_finished:
                return
            for act, name in steps.acts:
                self._runners[name].take(act, group)
            stall_due_s = self._follow_stalled_start()
            due_s = min(steps.due_s, self.checks.due_s, stall_due_s)
            if awaits_verdict(self.record):
                due_s = min(due_s, self._looked_s + LOOK_S)
            wait_s = max(due_s - recorder.now().monotonic_s, TIMER_GRAIN_S)
            await recorder.until(news.is_set, wait_s)

    def _follow_sleep(self) -> None:
        """Let the healthy deadline begin anew if the machine has slept, as after the agent's restart.

        A task that was starting has slept too, and a verdict now would fail its deployment.
        """
        looked_s, self._looked_s = self._looked_s, self.recorder.now().monotonic_s
        if self._looked_s - looked_s > SLEEP_S_MIN and awaits_verdict(self.record):
            self.recorder.put(replace(self.record, judged_from_s=None))

    def _follow_stalled_start(self) -> float:
        """Fail the allocation if a hung disk holds up its start and it can be replaced elsewhere.

        Returns the monotonic time at which to call this again.
        """
        recorder = self.recorder
        now = recorder.now()
        due_s = stalls.start_due_s(self.record, has_its_turn=self._has_its_turn)
        since_s = max(due_s, self._freed_s, recorder.save_began_s)
        if since_s == math.inf:
            return math.inf
        limit_s = stalls.DISK_WAIT_S_MAX if recorder.is_stalled else PROBE_EVERY_S
        if now.monotonic_s < since_s + limit_s:
            return since_s + limit_s
        # Without a server nothing is replaced, and the disk may yet come back.
        has_server = self._is_assigned and now.monotonic_s < self._site.ttl_end_s()
        may_run = any(one.is_launching for one in self._runners.values())
        if (
            has_server
            and not may_run
            and stalls.is_replaceable(self.record, now.wall_ns)
        ):
            if recorder.is_stalled:
                recorder.put(stalls.given_up(self.record, now))
            else:
                recorder.probe_disk()
        return now.monotonic_s + PROBE_EVERY_S

    def _follow_delays(
        self, delayed: Collection[tuple[str, ...]], group: asyncio.TaskGroup
    ) -> None:
        """Ask the servers, once for each delayed stop, if other instances can take its requests.

        If none can, the delay is useless. The answer is forgotten when the stop is no longer
        delayed.
        """
        for names in sorted(self._lookups.keys() - delayed):
            self._lookups.pop(names).cancel()
            self._unrelieved.discard(names)
        for names in delayed:
            if names not in self._lookups:
                self._lookups[names] = group.create_task(self._seek_relief(names))

    async def _seek_relief(self, names: tuple[str, ...]) -> None:
        serving = Serving(0, names, self._variables(), {})
        try:
            own, faults = self.offered(serving, self._site.node)
        except Exception:  # noqa: BLE001  it became an event when the registry was told
            return
        if not faults and await self._site.are_alone(self.assignment.namespace, own):
            self._unrelieved.add(names)
            self.recorder.wake()

    def _surroundings(self) -> Surroundings:
        is_believed = self._is_assigned or self.record.is_trusted
        listed, spec = self.registration.owners, self._site.machine.spec
        told = self.registration.confirmed.statuses or {}
        if GROUP in listed and self.checks.statuses != told:
            # The registry may still call the instance of a restarting task healthy.
            listed = {*listed, *self._runners}
        return Surroundings(
            may_start=self._has_its_turn and is_believed,
            listed=listed if self.record.dropped_s is None else (),
            checks=self.checks.summary(),
            ttl_end_s=self._site.ttl_end_s(),
            kill_timeout_s_max=spec.kill_timeout_s_max,
            answers_names=bool(spec.dns_address or spec.consul_api_address),
            unrelieved=self._unrelieved,
            taken_up_s=self._taken_up_s,
        )

    async def _publish(self) -> None:
        """Wait until the record is saved, then have it reported to the servers.

        The save comes first so that the next agent knows all that the servers were told. The wait
        is bounded, and ends if the disk stalls.
        """
        record, version = self.record, self.recorder.version
        if record is self._saved and version == self._saved_version:
            return
        await self.recorder.until_saved_or_stalled(
            self._save_s_max(), self._serve_meanwhile
        )
        is_healthy = record.health and record.health.healthy and not record.is_over
        if is_healthy and self.has_service_news and record.health != self._health:
            # Report "healthy" only once the registry is up to date. Otherwise the allocation that
            # this one replaces would stop too early.
            record = replace(record, health=self._health)
        self._saved, self._saved_version = record, version
        if self._derive_report():
            self._revision += 1
            self._on_change()
        self.confirm(self._reported_revision)

    def _save_s_max(self) -> float:
        after_s = stop_on_client_after_s(self.record)
        if not after_s:
            return PUBLISH_S_MAX
        left_s = self._site.ttl_end_s() + after_s - self._site.clock.monotonic_s()
        return min(max(left_s, FENCED_SAVE_S_MAX), PUBLISH_S_MAX)

    def _derive_report(self) -> bool:
        """Update the fields that `report` sends from the saved record; say whether they changed.

        No other method sets these fields.
        """
        before = self.client_status, self._tasks, self._health
        if self._has_nothing_to_tell:
            return False
        progress = progress_of(self._saved, self.assignment)
        self.client_status, self._tasks, self._health = progress
        return progress != before

    # What `NodeAgent` asks

    @property
    @override
    def is_stopping(self) -> bool:
        return self.record.is_unwanted or self.record.is_interrupted

    @property
    @override
    def is_timed_out(self) -> bool:
        return self.record.is_timed_out or super().is_timed_out

    @property
    @override
    def may_have_ended(self) -> bool:
        return self.record.assignment.is_batch and not self.is_over

    @override
    def see(self, assignment: Assignment, now_ns: int) -> None:
        record = inputs.assigned(self.record, assignment, self.recorder.now())
        record = inputs.listed(
            record,
            assignment,
            is_first=not self._is_assigned,
            keeps_tasks=self._site.machine.keeps_tasks,
        )
        if not self._is_assigned:
            self.recorder.wake()
        self._is_assigned = True
        self.recorder.put(record)
        is_changed = assignment.alloc_modify_index != self.assignment.alloc_modify_index
        super().see(assignment, now_ns)
        # Derive the report at once. Otherwise the next report would undo task states that only the
        # servers have known.
        self._derive_report()
        # A restore raises the index, and may bring back earlier states of the tasks.
        if is_changed and not self.is_over and assignment.task_states != self._tasks:
            self._revision += 1

    @override
    def stop(self, now_ns: int) -> None:
        self.recorder.put(inputs.unwanted(self.record))

    @override
    def drop(self, now_ns: int) -> None:
        record = self.record
        if record.migrates and record.has_run_here and not record.is_over:
            # No server knows this disk any more. The guide to restores sends operators here.
            log.warning(
                "forgotten disk",
                name=self.assignment.name,
                directory=str(self._site.machine.folders.root / self.assignment.id),
                **self.assignment.job_in_logs,
            )
        self.recorder.put(inputs.dropped(record, self.recorder.now()))

    def interrupt(self) -> None:
        self.recorder.put(inputs.interrupted(self.record))

    @override
    def confirm(self, revision: int) -> None:
        super().confirm(revision)
        if not self.is_unreported:
            self.recorder.note_reported(self._saved_version)

    @override
    def _change_tasks(self, change: Callable[[TaskState], TaskState]) -> None:
        # Change the report without waiting for a save: a node that has reconnected reports the
        # reconnection before it becomes ready.
        self._saved = inputs.changed(self._saved, change)
        self._derive_report()
        self.recorder.put(inputs.changed(self.record, change))

    # Services and checks

    def _variables(self) -> Mapping[str, Mapping[str, str]]:
        variables = {
            one.name: self._runners[one.name].variables(one)
            for one in self.record.specs
            if one.services or self.checks.names(one.name)
        }
        for one in self.record.specs if is_bridged(self.record.assignment) else ():
            runner = self._runners[one.name]
            if (
                runner.network
                and not (one.config or {}).get("network_mode")
                and (runner.run or GROUP not in variables)
            ):
                variables[GROUP] = runner.network
        return variables

    def _serve_meanwhile(self) -> None:
        """Withdraw an instance that fails while the steps wait for a slow disk."""
        if self._serving != NOT_SERVING:
            self.checks.follow(self.record.assignment, variables := self._variables())
            self._serve(variables)

    def _serve(self, variables: Mapping[str, Mapping[str, str]]) -> None:
        is_sought = self.record.is_sought
        if is_sought and not self.record.is_from_earlier_boot:
            # Only a task without a run is known to be gone. The others may well run, though their
            # driver is silent. Their instances cannot be computed yet, since those may need a
            # container's address or a template's variables.
            tasks = self.record.tasks
            may_run = (name for name in tasks if tasks[name].phase is not RunPhase.IDLE)
            prefixes = (owner_prefix(self.assignment, x) for x in (GROUP, *may_run))
            self._site.note_own(self.assignment.id, {}, tuple(prefixes))
            return
        serving = NOT_SERVING
        # The checks have stopped, and an instance without checks would count as passing.
        owners = () if is_sought or is_ending(self.record) else to_list(self.record)
        if owners or (self.registration.has_served and not self.record.stop):
            index = self.assignment.alloc_modify_index
            serving = Serving(index, owners, variables, self.checks.statuses)
        if serving != self._serving:
            self._serving = serving
            with suppress(Exception):  # it becomes an event when the registry is told
                own = self.offered(serving, self._site.node).instances
                statuses = {one.id: one.check_status or "" for one in own}
                self._site.note_own(self.assignment.id, statuses, ())
            self._on_change()

    @property
    @override
    def has_service_news(self) -> bool:
        # `_serving` is `None` until the drivers have looked for the runs of an earlier agent.
        return self._serving is not None and super().has_service_news

    @override
    def serving(self) -> Serving:
        return self._serving or NOT_SERVING

    @override
    def confirm_services(
        self, serving: Serving, faults: Sequence[str], now_ns: int
    ) -> None:
        super().confirm_services(serving, faults, now_ns)
        self.recorder.wake()

    def _is_group_listed(self) -> bool:
        return (
            GROUP in self.registration.confirmed.owners
            or GROUP not in self.serving().owners
        )

    def _started_s(self, name: str) -> float | None:
        """Return when a task was started; for `""`, the latest start among the group's tasks.

        Returns `None` if one of those tasks is neither up nor dead, or if all are dead. Tasks that
        run only once do not count for the group.
        """
        names = (
            [name] if name else [x.name for x in self.record.specs if not runs_once(x)]
        )
        living = [task for one in names if not (task := self.record.tasks[one]).is_dead]
        if not all(one.is_up for one in living):
            return None
        return max((one.started_s for one in living), default=None)

    def _restart_unhealthy(self, name: str, reason: str) -> None:
        for one in [name] if name else self._runners:
            self._runners[one].restart(reason, StopCause.CHECK)

    # Calls of the servers; a refusal is an `RpcError`

    async def measure(self, core_mhz: int) -> dict[str, ResourceUsage]:
        """Return what each running task uses."""
        runs = {name: one.run for name, one in self._runners.items() if one.run}
        used = (one.measure(core_mhz, self._site.clock) for one in runs.values())
        return dict(zip(runs, await asyncio.gather(*used), strict=True))

    def check_started(self, name: str) -> None:
        if self._state_of(name).started_at == NO_TIME:
            raise RpcError(f'task "{name}" not started yet. No logs available', 404)

    def executing(
        self, name: str, words: Sequence[str], *, has_tty: bool
    ) -> tuple[AbstractAsyncContextManager[Command], Callable[[], Awaitable[None]]]:
        """Prepare a command in a running task, for `alloc exec`.

        Returns a context that starts the command, and a function that waits until the task's
        current run ends.
        """
        self._state_of(name)
        runner = self._runners.get(name)
        if runner is None or (run := runner.run) is None:
            raise RpcError(f'task "{name}" is not running.', 404)
        try:
            command = run.executing(words, runner.latest_launch(), has_tty=has_tty)
        except LaunchError as error:
            raise RpcError(str(error)) from None
        return command, partial(self.recorder.until, lambda: runner.run is not run)

    def signal(self, name: str, signal: str) -> None:
        """Send a signal to the named task, or to all running tasks if `name` is empty."""
        if signal not in Signals.__members__:
            raise RpcError(f'unknown signal "{signal}"')
        for one in self._running(name):
            assert one.run is not None
            one.run.send_signal(Signals[signal])
            one.note("Signaling", f"Task being sent signal {signal}")

    async def restart(self, name: str) -> None:
        """Restart the named task, or all that run; return when the old processes have ended."""
        self._check_restartable()
        runs = {one: one.run for one in self._running(name)}
        for one in runs:
            one.restart(inputs.BY_USER)
        await self.recorder.until(
            lambda: all(x.run is not run for x, run in runs.items())
        )

    async def restart_all(self) -> None:
        """Stop every task, and go through the lifecycle again from the prestart tasks."""
        self._check_restartable()
        self.recorder.put(inputs.restart_of_all_asked(self.record))
        await self.recorder.until(
            lambda: not self.record.is_restarting or is_ending(self.record)
        )
        if self.record.is_restarting:
            raise RpcError("the allocation has ended before its restart")

    def _check_restartable(self) -> None:
        if not self.record.has_begun or self.is_stopping or is_ending(self.record):
            raise RpcError("restart of an alloc that should not run")
        if self.record.is_restarting:
            raise RpcError("the allocation is restarting already")

    def _running(self, name: str) -> list[TaskRunner]:
        if name:
            self._state_of(name)
        found = [
            one
            for one in self._runners.values()
            if name in ("", one.name)
            and one.run
            and (not one.task.stop or one.task.stop.is_waiting)
        ]
        if not found:
            raise RpcError("Task not running")
        return found

    def _state_of(self, name: str) -> TaskState:
        if name in self.record.tasks:
            return self.record.tasks[name].state
        if name not in self._tasks:
            raise RpcError(f'unknown task name "{name}"', 400)
        return self._tasks[name]
