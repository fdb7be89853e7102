"""Runs one task on this machine: prepares and follows each run, and records how it ends."""

import asyncio
import math
import traceback
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from functools import partial
from signal import Signals
from typing import Any, Final, NamedTuple

import structlog
from msgspec.structs import replace

from nodestate.agents import tasks
from nodestate.agents.environment import (
    addresses_of,
    environment_of,
    interpolate,
    node_variables,
)
from nodestate.agents.host.artifacts import Artifacts
from nodestate.agents.host.drivers.commands import run_to_end
from nodestate.agents.host.drivers.interface import (
    Run,
    StartRequest,
    TemporaryLaunchError,
)
from nodestate.agents.host.health.probes import OUTPUT_BYTES_MAX, Script
from nodestate.agents.host.launch import LaunchError, plan_launch, plan_payload
from nodestate.agents.host.lifecycle import inputs
from nodestate.agents.host.lifecycle.record import RunPhase, StopCause, TaskRecord
from nodestate.agents.host.lifecycle.steps import REGISTRY_S_MAX, Act
from nodestate.agents.host.machine import Machine
from nodestate.agents.host.recorder import SAVE_S_MAX, Recorder
from nodestate.agents.host.supervisor import Launch
from nodestate.agents.host.task_secrets import TaskSecrets
from nodestate.agents.host.templates.changes import TaskControl
from nodestate.agents.host.templates.rendering import (
    FRESH_S_MAX,
    Renderer,
    TaskTemplates,
    needs_rendering,
    read_saved,
)
from nodestate.agents.host.threads import READERS, WRITERS
from nodestate.agents.host.unpacking import ArtifactError
from nodestate.clock import Clock
from nodestate.errors import NodestateError
from nodestate.jobspec.agent_support import task_users
from nodestate.model.allocation import RUNNING, TaskState
from nodestate.model.job import POSTSTOP, Task
from nodestate.model.service import ServiceInstance
from nodestate.model.text import Timestamp

FRAMES_LOGGED_MAX: Final = 8
ADDRESS_WAIT_S_MAX: Final = 30
"""How long a task's start waits for the machine to have each of the allocation's IP addresses.
After a reboot, DHCP or a VPN may come up later than the agent."""
ADDRESS_GONE: Final = "the node no longer has the address {} of the allocation's ports"
_SECRETS_EVENT: Final = "Secret"

log = structlog.get_logger()


class Site(NamedTuple):
    """The parts of the agent that an allocation and its tasks use."""

    machine: Machine
    node: Mapping[str, Any]
    clock: Clock
    renderer: Renderer
    ttl_end_s: Callable[[], float]
    note_own: Callable[[str, Mapping[str, str], tuple[str, ...]], None]
    """See `Catalog.note_own`."""
    are_alone: Callable[[str, Sequence[ServiceInstance]], Awaitable[bool]]
    """See `Catalog.are_alone`."""


def defect(error: BaseException, allocation_id: str) -> str:
    """Return the text of a task event for an exception, and log the exception if it is unexpected.

    An unexpected exception's message may hold a secret, so only its type and place are given.
    """
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    if isinstance(error, NodestateError | OSError):
        return str(error)
    kind = type(error).__name__
    frames = traceback.extract_tb(error.__traceback__, -FRAMES_LOGGED_MAX)
    places = [f"{one.filename}:{one.lineno}" for one in frames]
    log.error("defect of the agent", allocation=allocation_id, error=kind, at=places)
    return f"The agent met an unexpected {kind}; its log has the place"


class TaskRunner:
    """Starts, signals and kills one task, as `lifecycle.steps` decides, and records the results."""

    def __init__(
        self,
        name: str,
        recorder: Recorder,
        site: Site,
        is_group_listed: Callable[[], bool],
    ) -> None:
        self.name = name
        self.run: Run | None = None
        self.is_launching = False
        """Whether the driver is starting the task, so that a process may exist while `run` is
        `None`."""
        self.network: Mapping[str, str] = {}
        """The `network_variables` of the task's latest run."""
        self._recorder = recorder
        self._site = site
        self._is_group_listed = is_group_listed
        self._one_run = asyncio.Lock()
        """A lock that makes the next run wait until the driver has removed the previous run."""
        self._templates: TaskTemplates | None = None
        self._directory = (
            site.machine.folders.root / recorder.record.assignment.id / name
        )
        self._owner: int | None = None
        """The uid that owns the task's directory, on a node with `-task-user`."""
        self.secrets = TaskSecrets(
            site.machine.folders.root / recorder.record.assignment.id, name
        )
        self._variables: tuple[Task | None, Mapping[str, str]] = (None, {})

    @property
    def task(self) -> TaskRecord:
        return self._recorder.record.tasks[self.name]

    def take_up(self, group: asyncio.TaskGroup) -> None:
        group.create_task(self._guarded(self._take_up))

    def take(self, act: Act, group: asyncio.TaskGroup) -> None:
        recorder = self._recorder
        if act is Act.START:
            group.create_task(self._guarded(self._start))
        elif self.run is not None and act is Act.KILL:
            self.run.kill()
        elif self.run is not None:
            self.run.ask_to_stop(
                Signals.__members__.get(self._spec().kill_signal.upper())
            )
            recorder.put(inputs.signalled(recorder.record, self.name, recorder.now()))

    def restart(self, reason: str, cause: StopCause = StopCause.RESTART) -> None:
        self._record(inputs.restart_asked, cause, self.secrets.masked(reason))

    def note(self, kind: str, text: str, *, fails: bool = False) -> None:
        if not self.task.is_dead:
            now_ns, text = self._site.clock.now_ns(), self.secrets.masked(text)
            self._set(tasks.noted(self.task.state, now_ns, kind, text, fails=fails))

    def latest_launch(self) -> Launch:
        """Return the task's `Launch`, with the variables that its templates have rendered."""
        return self._plan(self._rendered(self._spec()))

    def variables(self, spec: Task) -> Mapping[str, str]:
        """Return the variables for the task's services and checks: its environment and its secrets.

        The secrets are separate entries, and are not interpolated into the environment: a service's
        tags would publish the value.
        """
        if self.run and (spec := self._rendered(spec)) != self._variables[0]:
            with suppress(LaunchError):  # after a bad update in place
                self._variables = spec, self._plan(spec, is_public=True)["environment"]
        return {**self._variables[1], **self.network, **self.secrets.values}

    async def run_script(self, script: Script) -> tuple[int | None, str]:
        """Run a script check; return its exit code and the start of its output, or `None` and why.

        A driver that does not answer says nothing about the task's health. So the check waits for
        the driver, and runs again.
        """
        while run := self.run:
            code, output = await self._try_script(run, script)
            if code is not None or not await run.outwait_silence():
                return code, output
        return None, "the task is not running"

    async def _try_script(self, run: Run, script: Script) -> tuple[int | None, str]:
        assignment, secrets = self._recorder.record.assignment, self.secrets.values
        of_node = node_variables(assignment, self._site.node, secrets)
        try:
            launch = self.latest_launch()
            words = [
                interpolate(x, launch["environment"] | of_node) for x in script.words
            ]
            async with (
                asyncio.timeout(script.timeout_s),
                run.executing(words, launch, has_tty=False) as command,
            ):
                output = await run_to_end(command, OUTPUT_BYTES_MAX)
                return await command.exit_code(), output.decode(errors="replace")
        except TimeoutError:
            return None, "the script ran over its timeout"
        except NodestateError, OSError:  # its text may quote a secret of a variable
            return None, f'"{script.words[0]}" cannot be started'

    def close_templates(self) -> None:
        if self._templates is not None:
            self._templates.close()
            self._templates = None

    # Runs

    async def _guarded(self, work: Callable[[], Awaitable[None]]) -> None:
        recorder = self._recorder
        async with self._one_run:
            try:
                await work()
            except Exception as error:  # noqa: BLE001  the other tasks still stop in order
                reason = defect(error, recorder.record.assignment.id)
                self._record(inputs.failed, self.secrets.masked(reason))
            self.is_launching = False
            if self.task.is_dead:
                self.close_templates()

    async def _start(self) -> None:
        recorder, clock = self._recorder, self._site.clock
        try:
            await self._wait_for_addresses()
            await self._prepare()
            await recorder.until_saved(unless=self._is_called_off)
            spec = self._spec()
            if self._templates and not self._is_called_off():
                spec = await self._templates.applied_to(spec)
            if not self._is_called_off():
                if recorder.fault:
                    raise LaunchError(f"the start cannot be recorded: {recorder.fault}")
                start = self._start_of(spec, is_new=True)
                self.is_launching = True
                async with self._site.machine.drivers[spec.driver].running(
                    start
                ) as run:
                    await self._follow(run)
                return
            state = None
        except ArtifactError as error:
            reason = self.secrets.masked(str(error))
            state = tasks.download_failed(self.task.state, clock.now_ns(), reason)
        except TemporaryLaunchError as error:
            reason = self.secrets.masked(str(error))
            state = tasks.noted(
                self.task.state, clock.now_ns(), "Driver Failure", reason
            )
            state = replace(state, finished_at=Timestamp(clock.now_ns()))
        if state is None or self._is_called_off():
            recorder.put(inputs.without_run(recorder.record, self.name))
        else:
            self._record(inputs.failed_once, state)

    async def _take_up(self) -> None:
        """Find the run that an earlier agent has left, ended or not, and follow it."""
        recorder, spec = self._recorder, self._spec()
        if spec.secrets:
            await READERS.run(self.secrets.load)
        await self._read_owner()
        try:
            start = self._start_of(spec)
        except LaunchError:
            if self.task.state.state == RUNNING:
                raise
        else:
            async with self._site.machine.drivers[spec.driver].taken_up(start) as run:
                if run is not None and run.id not in self.task.ended_run_ids:
                    goes_on = not (run.has_ended or recorder.record.is_interrupted)
                    if needs_rendering(spec) and goes_on:
                        await self._begin_templates()
                    await self._follow(run, has_ended=run.has_ended)
                    return
                if run is not None:  # a driver may have given it up for lost
                    run.kill()
                    await run.wait()
        recorder.put(inputs.without_run(recorder.record, self.name))

    async def _follow(self, run: Run, *, has_ended: bool = False) -> None:
        # A run that has ended by itself must not be seen running, and so be "stopped".
        end = await run.wait() if has_ended else None
        recorder = self._recorder
        group = recorder.record.assignment.group
        if self.task.network and run.id == self.task.run_id:
            self.network = self.task.network
        elif self._spec().services or (group and group.services):
            self.network = await run.network_variables() or self.network
        self._record(inputs.started, run.id)
        recorder.put(recorder.record.with_task(self.name, network=self.network))
        self.run = run
        self.is_launching = False
        # An earlier agent may have sent the signal of a stop that it has left.
        is_unsignalled = self.task.stop is None or self.task.stop.is_waiting
        try:
            end = end or await run.wait()
        except asyncio.CancelledError:
            # The agent ends. If the task finishes later, the next agent must not take that exit for
            # the effect of a signal, and run the task again.
            if is_unsignalled and run.withdraw_stop():
                recorder.put(inputs.signal_withdrawn(recorder.record, self.name))
                await recorder.until_saved_or_stalled(SAVE_S_MAX)
            raise
        finally:
            self.run = None  # also when cancelled: the driver closes a kept run's files
        if self._recorder.record.stop is not None:
            self.close_templates()
        if is_unsignalled:
            recorder.put(inputs.not_signalled(recorder.record, self.name, end))
        self._record(inputs.exited, end)
        # Once this returns, the driver removes the run, which so far holds the only durable copy of
        # the exit code.
        await self._recorder.until_known()

    def _is_called_off(self) -> bool:
        return self.task.stop is not None or self.task.is_dead

    def _record(self, change: Callable[..., Any], *details: object) -> None:
        recorder = self._recorder
        recorder.put(change(recorder.record, self.name, *details, recorder.now()))

    def _set(self, state: TaskState) -> None:
        self._recorder.put(self._recorder.record.with_task(self.name, state=state))

    # What a run needs

    def _spec(self) -> Task:
        return self._recorder.record.spec(self.name)

    def _rendered(self, spec: Task) -> Task:
        return self._templates.with_latest(spec) if self._templates else spec

    def _plan(
        self, spec: Task, *, is_public: bool = False, is_for_start: bool = False
    ) -> Launch:
        assignment, machine = self._recorder.record.assignment, self._site.machine
        path, timeout_s_max = (
            machine.folders.root / assignment.id,
            machine.spec.kill_timeout_s_max,
        )
        node, has_run = self._site.node, self.task.state.started_at.ns > 0
        is_for_stop = (
            self._recorder.record.is_interrupted and self.task.phase is RunPhase.SOUGHT
        )
        last_user = self._owner if has_run else None
        plan = partial(
            plan_launch,
            last_user=last_user,
            is_for_stop=is_for_stop,
            is_for_start=is_for_start,
        )
        secrets = {} if is_public else self.secrets.values
        return plan(assignment, spec, node, path, timeout_s_max, secrets=secrets)

    def _start_of(self, spec: Task, *, is_new: bool = False) -> StartRequest:
        return StartRequest(
            self._recorder.record.assignment,
            spec,
            self._site.node,
            self._plan(spec, is_for_start=is_new),
            partial(self.note, "Driver"),
            partial(self._recorder.until, self._is_called_off),
            partial(self.restart, cause=StopCause.CHECK),
            self.task.run_id,
        )

    async def _wait_for_addresses(self) -> None:
        lifecycle = self._spec().lifecycle
        if lifecycle and lifecycle.hook == POSTSTOP:
            return  # a poststop task has to clean up after a lost address too
        for address in addresses_of(self._recorder.record.assignment).values():
            for _ in range(ADDRESS_WAIT_S_MAX):
                if self._site.machine.has_address(address) or self._is_called_off():
                    break
                await self._recorder.until(self._is_called_off, 1.0)
            else:
                raise LaunchError(ADDRESS_GONE.format(address))

    async def _prepare(self) -> None:
        """Put in place what a new run needs, unless the start is called off."""
        if self._recorder.is_stalled:
            # Wait here, where a stop can still call the start off.
            await self._recorder.until_saved(unless=self._is_called_off)
        if self._is_called_off():
            return
        assignment, spec = self._recorder.record.assignment, self._spec()
        if spec.secrets:
            await self._read_secrets(spec)
            if self._is_called_off():
                return
        await self._read_owner()
        launch, until = self._plan(spec), self._recorder.until
        await self._site.machine.folders.make(launch, plan_payload(assignment, spec))
        await self._read_owner()
        if spec.secrets:
            await WRITERS.finish(self.secrets.save)
        if spec.artifacts and not self._is_called_off():
            node = self._site.node
            await self._fetch(
                await READERS.run(Artifacts, assignment, spec, node, launch)
            )
        if not needs_rendering(spec) or self._is_called_off():
            return
        if (templates := self._templates) is None:
            # Wait for the registry, so that a template which lists the group's instances includes
            # this one from its first rendering on.
            await until(self._is_group_listed, REGISTRY_S_MAX)
            templates = await self._begin_templates()
        elif (spec.restart_policy or assignment.restart_policy).render_templates:
            await templates.write_again()
        await until(lambda: templates.is_ready or self._is_called_off())

    async def _read_owner(self) -> None:
        if task_users(self._site.node.get("Attributes")):
            try:
                self._owner = (await READERS.run(self._directory.lstat)).st_uid
            except OSError, ValueError:
                self._owner = None

    async def _read_secrets(self, spec: Task) -> None:
        """Read the task's secrets from the servers again; on a failure, keep any earlier values.

        One bad write to a variable must not stop a task that has run before.
        """
        assignment, site, secrets = (
            self._recorder.record.assignment,
            self._site,
            self.secrets,
        )
        await READERS.run(secrets.load)
        earlier, note = secrets.values, partial(self.note, _SECRETS_EVENT)
        known = environment_of(assignment, spec, site.node, {})
        known |= node_variables(assignment, site.node)
        reading = secrets.read(site.renderer.reads, assignment, spec, known, note)
        try:
            await self._unless_called_off(reading, FRESH_S_MAX if earlier else math.inf)
        except LaunchError as error:
            if not earlier:
                raise
            note(f"{error}; the task keeps its last values")
        if secrets.values != earlier:
            self.close_templates()  # they have the old values in their environment

    async def _fetch(self, artifacts: Artifacts) -> None:
        if artifacts.missing:
            self._set(tasks.downloading(self.task.state, self._site.clock.now_ns()))
            await self._unless_called_off(artifacts.fetch())

    async def _unless_called_off(
        self, work: Coroutine[None, None, None], limit_s: float = math.inf
    ) -> None:
        """Do a part of the start, and give it up after `limit_s` or when the task is to stop."""
        working = asyncio.create_task(work)
        working.add_done_callback(lambda _: self._recorder.wake())
        try:
            await self._recorder.until(
                lambda: working.done() or self._is_called_off(), limit_s
            )
        finally:
            working.cancel()
            await asyncio.gather(working, return_exceptions=True)
        if not (self._is_called_off() or working.cancelled()):
            working.result()

    async def _begin_templates(self) -> TaskTemplates:
        saved = await READERS.run(read_saved, self._directory)
        recorder, site = self._recorder, self._site
        control = TaskControl(
            plan=self._plan,
            run=lambda: (
                self.run if self.task.is_up and not recorder.record.stop else None
            ),
            note=self.note,
            restart=self.restart,
            fail=partial(self.note, tasks.KILLING, fails=True),
            until=recorder.until,
            wake=recorder.wake,
            has_started=self.task.state.started_at.ns > 0,
        )
        self._templates = TaskTemplates(
            recorder.record.assignment,
            self._spec(),
            site.node,
            control,
            site.renderer,
            saved,
        )
        return self._templates
