"""One task of an allocation on this machine: its preparation, its runs and its restarts."""

import asyncio
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Protocol

from msgspec.structs import replace

from nodestate.agents import tasks
from nodestate.agents.assignments import Assignment
from nodestate.agents.host.artifacts import Artifacts
from nodestate.agents.host.drivers.interface import (
    Driver,
    Exit,
    Run,
    Start,
    TemporaryLaunchError,
)
from nodestate.agents.host.launch import (
    LaunchError,
    make_directories,
    plan_launch,
    plan_payload,
)
from nodestate.agents.host.ledger import Ledger
from nodestate.agents.host.supervisor import Launch
from nodestate.agents.host.templates.changes import TaskControl
from nodestate.agents.host.templates.files import with_own_command
from nodestate.agents.host.templates.rendering import (
    Renderer,
    TaskTemplates,
    needs_rendering,
)
from nodestate.agents.host.unpacking import ArtifactError
from nodestate.clock import Clock
from nodestate.model.allocation import RUNNING, TaskState
from nodestate.model.job import POSTSTOP, Task
from nodestate.model.text import Timestamp


class Owner(Protocol):
    """The allocation, as its tasks see it."""

    assignment: Assignment
    node: Mapping[str, Any]
    path: Path
    clock: Clock
    ledger: Ledger

    @property
    def is_stopping(self) -> bool: ...

    def must_end(self) -> bool: ...

    def is_at_the_end(self) -> bool: ...

    def state_of(self, name: str) -> TaskState: ...

    def set_state(self, name: str, state: TaskState) -> None: ...

    def wake(self) -> None:
        """Have every `until` look again."""

    async def until(
        self, is_so: Callable[[], bool], wait_ns_max: int | None = None
    ) -> None: ...


class TaskRunner:
    """Runs a task until it is dead or told to stop. The allocation says when, and in which order."""

    def __init__(
        self,
        spec: Task,
        owner: Owner,
        drivers: Mapping[str, Driver],
        renderer: Renderer,
    ) -> None:
        self.spec = spec
        self.name = spec.name
        self.hook = spec.lifecycle.hook if spec.lifecycle else ""
        """When in the allocation's life it starts; empty for a main task."""
        is_sidecar = bool(spec.lifecycle and spec.lifecycle.sidecar)
        self.is_sidecar = is_sidecar and self.hook != POSTSTOP
        self.runs_once = bool(self.hook) and not self.is_sidecar
        self.run: Run | None = None
        self.running: asyncio.Task[None] | None = None
        """What runs it again and again; `None` until its turn has come."""
        self.is_sought = False
        """Whether its driver is still asked for a run that an earlier agent has left."""
        self.is_told_to_stop = False
        self.is_told_to_restart = False
        self._is_stopped_by_check = False
        self._owner = owner
        self._drivers = drivers
        self._renderer = renderer
        self._templates: TaskTemplates | None = None

    @property
    def state(self) -> TaskState:
        return self._owner.state_of(self.name)

    @property
    def is_dead(self) -> bool:
        return self.state.state == tasks.DEAD

    @property
    def live_run(self) -> Run | None:
        """Return its run, unless that has been told to stop."""
        return None if self.run is None or self.run.is_stopping else self.run

    def step(self, step: Callable[..., TaskState], *details: str) -> None:
        """Change its state by a function of `tasks`, which adds an event."""
        state = step(self.state, self._owner.clock.now_ns(), *details)
        self._owner.set_state(self.name, state)

    def latest_launch(self) -> Launch:
        """Return its user and environment, with what its templates say by now."""
        templates = self._templates
        return self._plan(templates.with_latest(self.spec) if templates else self.spec)

    def start(self, group: asyncio.TaskGroup) -> None:
        if not self.is_dead and (self.running is None or self.running.done()):
            self.running = group.create_task(self._keep_running(self.spec))

    def take_up(self, group: asyncio.TaskGroup) -> None:
        """Go on with the run that an earlier agent has left, ended or not."""
        self.is_sought = True
        self.running = group.create_task(self._go_on())

    def stop_run(self, step: Callable[..., TaskState], *details: str) -> None:
        """Have its run end, if it has one, with an event that says why."""
        if self.run is not None:
            self._owner.ledger.note_stop(self.name, self.state.restarts)
            self.run.stop()
            self.step(step, *details)

    def restart(self, reason: str) -> None:
        """Have its run end and another begin; the restart policy does not count it."""
        self.is_told_to_restart = True
        self.stop_run(tasks.noted, tasks.RESTART_SIGNALED, reason)

    def restart_unhealthy(self, reason: str) -> None:
        """Have its run end as a failure, whatever its exit code."""
        self._is_stopped_by_check = True
        self.stop_run(tasks.restart_signaled, reason)

    # Runs

    async def _keep_running(self, spec: Task, taken_up: Exit | None = None) -> None:
        """Run the task, and again by its restart policy, until it is dead or stopped."""
        owner = self._owner
        due_ns = owner.ledger.not_before_ns(self.name, self.state.restarts)
        if not taken_up and (wait_ns := due_ns - owner.clock.now_ns()) > 0:
            await self._until_stopped(wait_ns)
        while taken_up or not self.is_told_to_stop:
            # An in-place update may have changed its policy, logs or kill timeout.
            latest = owner.assignment.group.tasks if owner.assignment.group else ()
            spec = next((one for one in latest if one.name == self.name), spec)
            try:
                if not (taken_up or await self._prepare(spec)):
                    return
                ended = taken_up or await self._run_once(spec)
            except ArtifactError as error:
                self.step(tasks.download_failed, str(error))
                is_going_on = await self._wait_to_restart(spec, self.state)
            except (LaunchError, OSError) as error:
                self.step(tasks.not_started, str(error))
                return
            except TemporaryLaunchError as error:
                if self.is_told_to_stop:
                    return
                self.step(tasks.noted, "Driver Failure", str(error))
                state = replace(self.state, finished_at=Timestamp(owner.clock.now_ns()))
                is_going_on = await self._wait_to_restart(spec, state)
            else:
                taken_up, is_going_on = None, await self._after_run(spec, ended)
            if not is_going_on:
                return

    async def _run_once(self, spec: Task) -> Exit:
        if self._templates is not None:
            spec = self._templates.applied_to(spec)
        start = self._start_of(spec, with_own_command(self._make_directories(spec)))
        async with self._drivers[spec.driver].running(start) as run:
            self.run = run
            self.step(tasks.started)
            if self.is_told_to_stop:  # while it was being started
                run.stop()
            return await self._wait_for(run)

    async def _wait_for(self, run: Run) -> Exit:
        try:
            ended = await run.wait()
        finally:
            self.run = None  # also when cancelled: the driver closes a kept run's files
        # Before the driver removes the run, which is all that has the exit code so far.
        self._owner.ledger.note_exit(self.name, self.state.restarts, ended)
        return ended

    async def _after_run(self, spec: Task, ended: Exit) -> bool:
        """Record how a run has ended; true when it is time for the next one."""
        owner, signal = self._owner, max(-ended.code, 0)
        now_ns = owner.clock.now_ns()
        state = tasks.terminated(
            self.state,
            ended.at_ns or now_ns,
            128 + signal if signal else ended.code,
            signal,
            is_oom_killed=ended.is_oom_killed,
        )
        is_restarted, self.is_told_to_restart = self.is_told_to_restart, False
        is_done = ended.code == 0 and not (
            ended.is_oom_killed or self._is_stopped_by_check
        )
        self._is_stopped_by_check = False
        if self.is_told_to_stop:
            # Not dead yet: the allocation sets the final state.
            owner.set_state(self.name, replace(state, state=RUNNING))
            return False
        if is_restarted:
            owner.set_state(self.name, tasks.restarting(state, now_ns, 0, ""))
            return True
        may_end = self.runs_once or (owner.assignment.is_batch and not self.is_sidecar)
        if is_done and may_end:
            owner.set_state(self.name, state)
            return False
        return await self._wait_to_restart(spec, state)

    async def _wait_to_restart(self, spec: Task, state: TaskState) -> bool:
        """Count a failure, and wait out the delay; false if the restart policy is used up."""
        owner, now_ns = self._owner, self._owner.clock.now_ns()
        policy = spec.restart_policy or owner.assignment.restart_policy
        again_ns = owner.ledger.count_failure(self.name, state.restarts, policy, now_ns)
        if again_ns is None:
            owner.set_state(self.name, tasks.given_up(state, now_ns, policy.attempts))
            return False
        delay_ns = max(again_ns - now_ns, 0)  # an earlier agent may have counted it
        owner.set_state(self.name, tasks.restarting(state, now_ns, delay_ns))
        await self._until_stopped(delay_ns)
        return True

    async def _go_on(self) -> None:
        owner, spec, number = self._owner, self.spec, self.state.restarts
        was_stopped = owner.ledger.was_stopped(self.name, number)
        if was_stopped:  # so its end is neither a failure nor its completion
            self.is_told_to_restart = True
        try:
            start = self._start_of(spec, self._plan(spec))
            async with self._drivers[spec.driver].taken_up(start) as run:
                if run is not None:
                    self.run = run
                    if self.state.state != RUNNING:
                        self.step(tasks.started)
                    if was_stopped:
                        run.stop()
                    if needs_rendering(spec):
                        self._begin_templates(spec)
                    owner.wake()
                    await self._wait_for(run)
        except (LaunchError, OSError) as error:
            self.step(tasks.not_started, str(error))
        self.is_sought = False
        owner.wake()
        ended = owner.ledger.exit_of(self.name, number)
        if ended is None or self.is_dead:
            self.is_told_to_restart = False
            if was_stopped:
                owner.ledger.forget_stop(self.name)
            if self.state.state == RUNNING:
                self.step(tasks.interrupted)
            return
        is_due_to_stop = owner.is_stopping or (was_stopped and owner.is_at_the_end())
        if is_due_to_stop and self.hook != POSTSTOP:
            await self._until_stopped()
        await self._keep_running(spec, ended)

    async def _until_stopped(self, wait_ns_max: int | None = None) -> None:
        await self._owner.until(lambda: self.is_told_to_stop, wait_ns_max)

    # What a run needs

    async def _prepare(self, spec: Task) -> bool:
        """Put in place what a new run needs; false if the task is stopped meanwhile."""
        if spec.artifacts and not await self._fetch_artifacts(spec):
            return False
        return not needs_rendering(spec) or await self._render_templates(spec)

    def _plan(self, spec: Task) -> Launch:
        owner = self._owner
        return plan_launch(owner.assignment, spec, owner.node, owner.path)

    def _make_directories(self, spec: Task) -> Launch:
        launch = self._plan(spec)
        make_directories(launch, plan_payload(self._owner.assignment, spec))
        return launch

    def _start_of(self, spec: Task, launch: Launch) -> Start:
        owner, note = self._owner, partial(self.step, tasks.noted, "Driver")
        return Start(
            owner.assignment, spec, owner.node, launch, note, self._until_stopped
        )

    async def _fetch_artifacts(self, spec: Task) -> bool:
        """Fetch those that are not in place yet; false if the task is stopped meanwhile."""
        owner, launch = self._owner, self._make_directories(spec)
        artifacts = Artifacts(owner.assignment, spec, owner.node, launch)
        if not artifacts.missing:
            return True
        self.step(tasks.downloading)
        fetching = asyncio.create_task(artifacts.fetch())
        fetching.add_done_callback(lambda _: owner.wake())
        try:
            await owner.until(lambda: fetching.done() or self.is_told_to_stop)
        finally:
            fetching.cancel()
            await asyncio.gather(fetching, return_exceptions=True)
        if self.is_told_to_stop:
            return False
        fetching.result()
        return True

    async def _render_templates(self, spec: Task) -> bool:
        """Wait until the task may start; false if it is stopped meanwhile."""
        policy = spec.restart_policy or self._owner.assignment.restart_policy
        if (templates := self._templates) is None:
            self._make_directories(spec)
            templates = self._begin_templates(spec)
        elif policy.render_templates:
            await templates.write_again()
        await self._owner.until(lambda: templates.is_ready or self.is_told_to_stop)
        return not self.is_told_to_stop

    def _begin_templates(self, spec: Task) -> TaskTemplates:
        """Keep its templates rendered until `running` is done."""
        owner = self._owner
        control = TaskControl(
            plan=self._plan,
            run=lambda: None if owner.must_end() else self.live_run,
            note=partial(self.step, tasks.noted),
            restart=self.restart,
            fail=partial(self.step, partial(tasks.noted, fails=True), tasks.KILLING),
            until=owner.until,
            wake=owner.wake,
        )
        templates = self._templates = TaskTemplates(
            owner.assignment, spec, owner.node, control, self._renderer
        )

        def close(_: object) -> None:
            self._templates = None
            templates.close()

        assert self.running is not None
        self.running.add_done_callback(close)
        return templates
