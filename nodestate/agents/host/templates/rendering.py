"""Renders a task's templates and token before the task starts, and keeps the templates current.

A fault before the first start fails the task. Later faults are reported in task events, and the
task keeps its last rendering: one bad variable must not stop every instance of a job at once.

A saved record says which renderings the task has been told of. So the next agent neither repeats a
restart nor misses one, and can start the task while no server answers. The record is in memory if
the task's secrets are. So a task that has lost its secrets waits until its templates are rendered
again. A template with `once` is rendered again only if its file is gone.

A template that restarts its task keeps listing an instance whose node is only suspected to be gone.
Otherwise one short silence of one node would restart every task that lists the service, and restart
it twice. For the same reason, a task whose own node has just returned waits for lost instances to
come back (see `losses`).
"""

import asyncio
import math
import os
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from signal import Signals
from typing import Any, Final, NamedTuple

import msgspec
import structlog
from msgspec.structs import replace

from nodestate.agents.assignments import Assignment
from nodestate.agents.environment import (
    environment_of,
    escaped,
    interpolate,
    node_variables,
)
from nodestate.agents.host.launch import folder_variables
from nodestate.agents.host.names.catalog import Catalog
from nodestate.agents.host.names.sparing import FOLLOW_S
from nodestate.agents.host.templates.changes import TaskControl, tell_task
from nodestate.agents.host.templates.env_files import EnvFileError, parse_env_file
from nodestate.agents.host.templates.files import (
    TaskFile,
    TemplateFileError,
    command_files,
    executable,
)
from nodestate.agents.host.templates.losses import Inputs, is_only_a_loss
from nodestate.agents.host.templates.reads import (
    REFUSED_S_MAX,
    TemplateReads,
    UnreadableError,
)
from nodestate.agents.host.threads import WRITERS, Threads
from nodestate.agents.host.tree import SECRETS, Access, Tree
from nodestate.agents.identities import Identity
from nodestate.agents.links import HttpLink
from nodestate.agents.servers import Servers
from nodestate.clock import Clock, IdSource, wait_or_set
from nodestate.errors import NodestateError, ResponseError, is_temporary
from nodestate.jobspec.blocks import Template, templates_of
from nodestate.jobspec.drivers import traits_of
from nodestate.languages import templating
from nodestate.languages.templating import (
    Dependency,
    Rendering,
    SilenceRule,
    TemplateError,
)
from nodestate.languages.templating.limits import OUTPUT_BYTES_MAX, TEMPLATE_BYTES_MAX
from nodestate.model.job import Identity as IdentityBlock, Task

WATCHES_MAX: Final = 1000
"""How many variables and services the templates of one task may read."""
MISSING_AFTER_S: Final = 3.0
MISSING_SHOWN_MAX: Final = 3
RETRY_S: Final = 5.0
"""Pause before a file that could not be written is tried again."""
FRESH_S_MAX: Final = 5.0
"""How long a task that has an earlier agent's rendering waits for a new one."""
LOOK_AGAIN_S: Final = 1.0
"""How often a change is examined again while it waits for lost instances to come back."""
WAIT_FACTOR: Final = 4
"""The default for a template's `wait.max`, as a multiple of its `wait.min`."""

_EVENT: Final = "Template"
_TOKEN_NAME: Final = "NOMAD_TOKEN"  # noqa: S105  a name
_TOKEN_IN_TEXT: Final = re.compile(r"(?<!\$)\$\{NOMAD_TOKEN\}")
_RENDERERS: Final = Threads("render", 2)

log = structlog.get_logger()


class Renderer:
    """The parts of the agent that the templates of all its tasks share."""

    def __init__(
        self,
        servers: Servers[HttpLink],
        node: Identity,
        catalog: Catalog,
        returned_s: Callable[[], float],
        clock: Clock,
        ids: IdSource,
    ) -> None:
        self.reads = TemplateReads(servers, node)
        self.catalog = catalog
        self.returned_s = returned_s
        """See `NodeAgent.returned_s`."""
        self.clock = clock
        self.ids = ids


class _Record(msgspec.Struct, kw_only=True):
    """What is saved about a task's templates, for the next agent.

    `told` has, by destination, the digest of the rendering that the task was last started with or
    notified of.
    """

    told: dict[str, str]
    environment: dict[str, str]
    token: str
    environments: dict[str, dict[str, str]] = {}
    """The variables that each `env` template has rendered, by destination. Release 0.3.0 wrote
    neither these nor a checksum."""
    checksum: str = ""

    def summed(self) -> _Record:
        content = msgspec.json.encode(replace(self, checksum=""))
        return replace(self, checksum=sha256(content).hexdigest())


class Saved(NamedTuple):
    """The path of a task's template record below the allocation, and the record if it exists."""

    path: tuple[str, ...]
    record: _Record | None


def read_saved(task_directory: Path) -> Saved:
    """Read the saved record of a task's templates; a damaged record counts as none. Blocks."""
    # The task's own name may be too long for a file.
    name = sha256(task_directory.name.encode()).hexdigest()[:16]
    tree = Tree(task_directory.parent)
    path = tree.beside_secrets(f".templates-{name}.json")
    with (
        suppress(OSError, msgspec.DecodeError, UnicodeError),
        tree.opened(path) as descriptor,
        os.fdopen(descriptor, "rb", closefd=False) as file,
    ):
        record = msgspec.json.decode(file.read(), type=_Record)
        if not record.checksum or record == record.summed():
            return Saved(path, record)
    return Saved(path, None)


@dataclass(eq=False, slots=True, repr=False)
class _File:
    """A template and its latest rendering; `digest` is empty until one is written."""

    block: Template
    source: TaskFile | None
    destination: TaskFile
    access: Access
    parsed: templating.Template | None = None
    used: frozenset[Dependency] = frozenset()
    missing: frozenset[Dependency] = frozenset()
    content: bytes = b""
    digest: str = ""
    fault: str = ""
    due_s: float | None = 0.0
    latest_s: float | None = None
    inputs: Inputs | None = None
    told_inputs: Inputs | None = None
    """The inputs of the last rendering that the task was told of; set once a later rendering has
    been made."""

    def parse(self) -> templating.Template:
        block, text = self.block, self.block.embedded_tmpl
        if self.source is not None:
            text = self.source.read(TEMPLATE_BYTES_MAX).decode(errors="surrogateescape")
        left, right = block.left_delim or "{{", block.right_delim or "}}"
        return templating.parse(text, left=left, right=right)

    def rendered(
        self, environment: Mapping[str, str], known: Mapping[Dependency, object]
    ) -> Rendering:
        """Render the template once, with the values in `known`.

        The servers may have stopped hearing from the node of a service instance. Whether such an
        instance stays listed depends on whether the template restarts its task; see `SilenceRule`.
        """
        assert self.parsed is not None
        keeping = SilenceRule.IF_EMPTY
        if self.block.restarts_task:
            keeping = SilenceRule.WHILE_SUSPECTED
        return templating.render(
            self.parsed,
            environment=environment,
            known=known,
            is_missing_key_an_error=self.block.err_missing_key,
            keeping=keeping,
        )

    def keep_earlier(self) -> None:
        """Adopt the file that an earlier agent wrote, if it exists, as the current rendering."""
        with suppress(TemplateFileError):
            self.content = self.destination.read(OUTPUT_BYTES_MAX)
            self.digest, self.due_s = sha256(self.content).hexdigest(), None

    def note_change(self, now_s: float) -> None:
        """Schedule a rendering: after `wait.min` without a change, or `wait.max` at the latest."""
        wait = self.block.wait
        if wait is None or not wait.min or not self.digest or self.missing:
            self.due_s = now_s
            return
        if self.latest_s is None:
            self.latest_s = now_s + (wait.max or wait.min * WAIT_FACTOR) / 1e9
        self.due_s = min(now_s + wait.min / 1e9, self.latest_s)

    def end_wait(self) -> None:
        """Let the next change begin a new wait, with its own `wait.max`."""
        self.due_s = self.latest_s = None


def needs_rendering(task: Task) -> bool:
    identity = task.identity or IdentityBlock()
    return bool(task.templates) or identity.env or identity.file


class TaskTemplates:
    """Renders one task's templates and token, and keeps the templates current.

    The constructor starts that work in the background, and `close` ends it. The task's directories
    must exist.
    """

    def __init__(
        self,
        assignment: Assignment,
        task: Task,
        node: Mapping[str, Any],
        control: TaskControl,
        renderer: Renderer,
        saved: Saved,
    ) -> None:
        self.is_ready = False
        """Whether the task may start, as far as its templates are concerned."""
        self._assignment = assignment
        self._task = task
        self._identity = task.identity or IdentityBlock()
        self._node = node
        self._control = control
        self._renderer = renderer
        self._clock = renderer.clock
        self._directory = Path(control.plan(task)["directory"])
        self._tree = Tree(self._directory.parent)
        self._record_path, found = saved
        self._record = found or _Record(told={}, environment={}, token="")
        self._has_run = found is not None
        self._began_s = -math.inf if self._has_run else self._clock.monotonic_s()
        self._files: list[_File] = []
        self._variables: dict[str, str] = {}
        self._known: dict[Dependency, object] = {}
        self._watches: dict[Dependency, asyncio.Task[None]] = {}
        self._refusals: dict[Dependency, str] = {}
        self._missing = ""
        self._missing_due_s: float | None = None
        self._token = ""
        self._asking = asyncio.Lock()
        self._round = asyncio.Lock()
        self._saving = asyncio.Lock()
        self._news = asyncio.Event()
        self._working = asyncio.create_task(self._work())

    def close(self) -> None:
        self._working.cancel()

    async def applied_to(self, task: Task) -> Task:
        """Return the task with the rendered environment, for a start that is about to happen.

        The current renderings are saved as known to the task, so that they cause no restart.
        """
        self._has_run = True
        written = (one for one in self._files if one.digest)
        self._record.told |= {one.destination.name: one.digest for one in written}
        task = self.with_latest(task)
        await self._save()
        return task

    def with_latest(self, task: Task) -> Task:
        """Return the task with the latest rendered environment, and change nothing."""
        return self._with_environment(task, self._record.environment)

    async def write_again(self) -> None:
        """Rewrite the rendered files, which the task may have changed (`render_templates`)."""
        async with self._round:
            for file in self._files:
                if file.digest:
                    await self._write(file, file.content)

    def _with_environment(self, task: Task, rendered: Mapping[str, str]) -> Task:
        given, token = task.env or {}, self._record.token
        if token:
            given = {_TOKEN_NAME: token} | {
                name: _TOKEN_IN_TEXT.sub(lambda _: token, text)
                for name, text in given.items()
            }
        literal = {name: escaped(text) for name, text in rendered.items()}
        return replace(task, env=given | literal)

    async def _work(self) -> None:
        try:
            async with asyncio.TaskGroup() as group:
                if self._has_run:
                    group.create_task(self._fall_back())
                try:
                    await self._give_token()
                    self._files = await _RENDERERS.run(self._load)
                except NodestateError as error:
                    self._tell_fault(str(error))
                    return
                group.create_task(self._tell_changes())
                while True:
                    self._news.clear()
                    await self._render_what_is_due()
                    self._watch_what_is_used(group)
                    self._tell_missing()
                    await self._until_due()
        except Exception as error:  # noqa: BLE001  it would end the agent, and all tasks
            kinds = [
                type(one).__name__ for one in getattr(error, "exceptions", [error])
            ]
            log.error("templates ended", allocation=self._assignment.id, errors=kinds)  # noqa: TRY400  a traceback may show a value
            self._tell_fault("a defect of the agent; see its log")
            self.is_ready |= self._has_run
            self._control.wake()

    async def _fall_back(self) -> None:
        await self._clock.sleep(FRESH_S_MAX)
        self.is_ready = True
        self._control.wake()

    def _tell_fault(self, reason: str) -> None:
        text = f"Template failed: {reason}".encode(errors="replace").decode()
        if self._has_run or self._control.run() is not None:
            self._control.note(_EVENT, f"{text}; the task keeps its last rendering")
        else:
            self._control.fail(text)

    async def _save(self) -> None:
        def write(content: bytes) -> None:
            with self._tree.replacing(
                self._record_path, Access(0o600), is_synced=False
            ) as file:
                file.write(content)

        try:
            async with self._saving:
                await WRITERS.run(write, msgspec.json.encode(self._record.summed()))
        except OSError as error:
            log.warning("state of templates not saved", error=str(error))

    # The token

    async def _own_token(self) -> str:
        async with self._asking:
            if not self._token:
                reads, id_ = self._renderer.reads, self._assignment.id
                self._token = await reads.token(id_, self._task.name)
        return self._token

    async def _give_token(self) -> None:
        """Give the task its token, in a variable or a file, as its `identity` block asks.

        As in Nomad, a task whose token is refused runs without one.
        """
        if not (self._identity.env or self._identity.file):
            return
        try:
            token = await self._own_token()
        except NodestateError as error:
            self._control.note("Task hook message", f"The task gets no token: {error}")
            return
        if self._identity.env:
            self._record.token = token
        if self._identity.file:
            user = self._control.plan(self._task)["user"]
            # A container's token is readable by all, since the agent does not know the container's
            # user. Nomad uses the same mode.
            mode = 0o644 if traits_of(self._task.driver).has_image else 0o600
            file = TaskFile(self._directory, f"{SECRETS}/nomad_token", "destination")
            access = Access(mode, -1 if user is None else user)
            try:
                await _RENDERERS.run(file.write, token.encode(), access)
            except TemplateFileError as error:
                if not self._has_run:
                    raise
                self._tell_fault(str(error))

    # Rendering

    def _load(self) -> list[_File]:
        assignment, own = self._assignment, self._directory
        task = self._with_environment(self._task, {})
        launch = self._control.plan(task)
        secrets = launch.get("secrets", {})
        of_node = node_variables(assignment, self._node, secrets)
        self._variables = launch["environment"] | of_node
        # A template that renders the task's command is always written executable: a change may be
        # written just before a start, after the command was made executable.
        commands = {one.name for one in command_files(launch).values()}
        owner = Access(0o755)
        if launch.get("owns_files"):
            owner = Access(0o755, launch["user"] or -1, launch["group"] or -1)
        folders = folder_variables(own)
        for_paths = environment_of(assignment, self._task, self._node, folders, secrets)
        for_paths |= of_node

        def file_at(path: str, role: str) -> TaskFile:
            return TaskFile(own, interpolate(path, for_paths), role, owner)

        files: dict[str, _File] = {}
        for block in templates_of(task):
            destination = file_at(block.dest_path, "destination")
            if block.source_path and block.embedded_tmpl:
                raise TemplateFileError(f"{destination.name} has both source and data")
            source = file_at(block.source_path, "source") if block.source_path else None
            if block.change_mode == "signal" and (
                block.change_signal not in Signals.__members__
            ):
                raise TemplateFileError(f'unknown signal "{block.change_signal}"')
            access = _access(block, owner, is_command=destination.name in commands)
            file = _File(block, source, destination, access)
            # If two templates have the same destination, the last one counts. The file is read as
            # `env` if either template asks for that.
            if (earlier := files.pop(destination.name, None)) and earlier.block.envvars:
                file.block = replace(block, envvars=True)
            if block.once and destination.name in self._record.told:
                file.keep_earlier()
            elif block.once and self._control.has_started:  # a reboot took the record
                with suppress(TemplateFileError, EnvFileError):
                    self._take_over(file)
            files[destination.name] = file
        return list(files.values())

    def _take_over(self, file: _File) -> None:
        name, record = file.destination.name, self._record
        if file.block.envvars:
            text = file.destination.read(OUTPUT_BYTES_MAX).decode(
                errors="surrogateescape"
            )
            record.environments[name] = parse_env_file(text)
            record.environment |= record.environments[name]
        file.keep_earlier()
        record.told[name] = file.digest

    async def _render_what_is_due(self) -> None:
        now_s = self._clock.monotonic_s()
        due = [x for x in self._files if x.due_s is not None and x.due_s <= now_s]
        before = [one.digest for one in due]
        # One round, so that a variable in two files restarts the task once.
        async with self._round:
            for file in due:
                file.end_wait()
                await self._render(file)
                if file.block.once and file.digest:
                    file.used, file.due_s = frozenset(), None
        is_whole = all(one.digest for one in self._files)
        if before != [one.digest for one in due] or is_whole > self.is_ready:
            self.is_ready |= is_whole
            if self._has_run:
                await self._save()
            self._control.wake()

    async def _render(self, file: _File) -> None:
        known = dict(self._known)
        try:
            if file.parsed is None:
                file.parsed = await _RENDERERS.run(file.parse)
            rendering = await _RENDERERS.run(file.rendered, self._variables, known)
            self._note_used(file, rendering)
            if any(known.get(x) is not self._known.get(x) for x in file.used) or any(
                one in self._known and one not in known for one in file.used
            ):
                file.due_s = 0.0  # news came while it was rendered
            if rendering.missing:
                return
            content, environment = rendering.content, {}
            if file.block.envvars:
                environment = await _RENDERERS.run(parse_env_file, rendering.text)
        except (TemplateError, EnvFileError, TemplateFileError) as error:
            file.missing = frozenset()
            self._set_fault(file, f"{file.destination.name}: {error}")
            return
        if file.digest == self._record.told.get(file.destination.name):
            file.told_inputs = file.inputs
        file.inputs = {one: known[one] for one in rendering.used}
        if file.digest and content == file.content:
            file.fault = ""
        elif await self._write(file, content) and file.block.envvars:
            record = self._record
            record.environments[file.destination.name] = environment
            names = [one.destination.name for one in self._files if one.block.envvars]
            # Rebuild the merged environment only if the variables of every `env` template are
            # known. Otherwise only the old merged environment has those of a template that is
            # broken.
            if record.environments.keys() >= set(names):
                record.environment = {}
            for name in names:
                record.environment |= record.environments.get(name, {})

    def _note_used(self, file: _File, rendering: Rendering) -> None:
        used = rendering.used | rendering.missing
        others = (one.used for one in self._files if one is not file)
        if len(used.union(*others)) > WATCHES_MAX:
            raise TemplateFileError(
                f"the task reads over {WATCHES_MAX} variables and services (WATCHES_MAX)"
            )
        file.used, file.missing = used, rendering.missing

    async def _write(self, file: _File, content: bytes) -> bool:
        try:
            is_new = await _RENDERERS.run(file.destination.write, content, file.access)
        except TemplateFileError as error:
            self._set_fault(file, str(error))
            if file.due_s is None:
                file.due_s = self._clock.monotonic_s() + RETRY_S
            return False
        file.content, file.digest, file.fault = content, sha256(content).hexdigest(), ""
        # If an earlier agent left the task running and no record, assume that the task knows what
        # its file held before this write.
        self._record.told.setdefault(
            file.destination.name, "" if is_new else file.digest
        )
        return True

    def _set_fault(self, file: _File, reason: str) -> None:
        if reason != file.fault:
            file.fault = reason
            self._tell_fault(reason)

    async def _until_due(self) -> None:
        times = (self._missing_due_s, *(one.due_s for one in self._files))
        due_s = min((one for one in times if one is not None), default=None)
        wait_s = None if due_s is None else due_s - self._clock.monotonic_s()
        await wait_or_set(self._news, self._clock, wait_s)

    # Variables and services

    def _watch_what_is_used(self, group: asyncio.TaskGroup) -> None:
        used = {one for file in self._files for one in file.used}
        for dependency in self._watches.keys() - used:
            self._watches.pop(dependency).cancel()
            self._known.pop(dependency, None)
            self._refusals.pop(dependency, None)
        for dependency in used - self._watches.keys():
            self._watches[dependency] = group.create_task(self._watch(dependency))

    async def _watch(self, dependency: Dependency) -> None:
        while not (self._token or dependency.is_consuls):
            try:
                await self._own_token()
            except NodestateError as error:
                self._tell_refusal(dependency, error)
                await self._clock.sleep(REFUSED_S_MAX)
        reads, namespace = self._renderer.reads, self._assignment.namespace
        id_ = self._assignment.id
        if dependency.is_consuls:
            values = reads.watch_catalog(self._renderer.catalog, namespace, dependency)
        else:
            values = reads.watch(self._token, namespace, dependency)
        async for value in values:
            if isinstance(value, NodestateError):
                if not is_temporary(value) or dependency not in self._known:
                    self._tell_refusal(dependency, value)
                else:  # an event could not be reported, and would push out others
                    log.warning(
                        "template not current", allocation=id_, error=str(value)
                    )
                continue
            self._refusals.pop(dependency, None)
            if dependency not in self._known or self._known[dependency] != value:
                self._known[dependency] = value
                for file in self._files:
                    is_final = file.block.once and file.digest
                    if (dependency in file.used or file.fault) and not is_final:
                        file.note_change(self._clock.monotonic_s())
                self._news.set()

    def _tell_refusal(self, dependency: Dependency, error: NodestateError) -> None:
        is_answer = isinstance(error, ResponseError | UnreadableError)
        is_answer |= dependency.is_consuls  # the catalog quotes the last refusal
        reason = str(error) if is_answer else "no server answers"
        is_told = reason in self._refusals.values()
        self._refusals[dependency] = reason
        if not is_told:
            self._control.note(
                _EVENT, f"Cannot read {self._name(dependency)}: {reason}"
            )

    def _tell_missing(self) -> None:
        """Add one task event that names the dependencies which have been missing for a while."""
        names = sorted({self._name(x) for file in self._files for x in file.missing})
        if (more := len(names) - MISSING_SHOWN_MAX) > 0:
            names[MISSING_SHOWN_MAX:] = [f"and {more} more"]
        text, now_s = ", ".join(names), self._clock.monotonic_s()
        if not text or text == self._missing:
            self._missing, self._missing_due_s = text, None
        elif self._missing_due_s is None:
            self._missing_due_s = now_s + MISSING_AFTER_S
        elif now_s >= self._missing_due_s:
            self._missing, self._missing_due_s = text, None
            self._control.note(_EVENT, f"Missing: {text}")

    def _name(self, dependency: Dependency) -> str:
        """Return what Nomad's events call a dependency."""
        job = self._assignment.job
        namespace = dependency.namespace or self._assignment.namespace
        place = f"{namespace}.{dependency.region or (job.region if job else '')}"
        name = dependency.name.encode(errors="replace").decode()
        return {
            "variable": f"nomad.var.block({name}@{place})",
            "variables": f"nomad.var.list({name}@{place})",
            "service": f"nomad.service({name})",
            "services": "nomad.services",
            "health": f"health.service({name})",
            "catalog": "catalog.services",
        }[dependency.kind]

    # Changes

    def _changed(self) -> list[_File]:
        return [
            one
            for one in self._files
            if one.block.change_mode != "noop"
            and not one.block.once
            and one.digest not in ("", self._record.told.get(one.destination.name))
        ]

    def _awaits_lost_instances(self, file: _File) -> bool:
        """Say whether a changed file's restart has to wait for lost service instances to come back.

        That is so shortly after this node has regained contact with the servers; see `losses`.
        """
        returned_s = self._renderer.returned_s()
        return (
            file.block.restarts_task
            and self._began_s < returned_s
            and self._clock.monotonic_s() < returned_s + FOLLOW_S
            and is_only_a_loss(file.told_inputs, file.inputs or {})
        )

    async def _tell_changes(self) -> None:
        control = self._control

        def is_due() -> bool:
            is_running = control.run() is not None
            return is_running and self.is_ready and bool(self._changed())

        while True:
            await control.until(is_due)
            splay_ns = max(one.block.splay for one in self._changed())
            await self._clock.sleep(splay_ns / 1e9 * self._renderer.ids.jitter())
            async with self._round:
                changed, run = self._changed(), control.run()
            if not changed or run is None:
                continue
            changed = [one for one in changed if not self._awaits_lost_instances(one)]
            if not changed:
                await self._clock.sleep(LOOK_AGAIN_S)
                continue
            told = {one.destination.name: one.digest for one in changed}
            task = self._with_environment(self._task, self._record.environment)
            blocks = [one.block for one in changed]
            await tell_task(control, run, control.plan(task), blocks)
            if control.run() is run:  # otherwise its next start tells it
                self._record.told |= told
                await self._save()


def _access(block: Template, owner: Access, *, is_command: bool) -> Access:
    """As in Nomad, `perms` cannot set the setuid, setgid or sticky bit."""
    try:
        mode = int(block.perms or "644", 8) & 0o777
    except ValueError:
        raise TemplateFileError(f'perms "{block.perms}" is not octal') from None
    user = owner.user if block.uid is None or block.uid < 0 else block.uid
    group = owner.group if block.gid is None or block.gid < 0 else block.gid
    return Access(executable(mode) if is_command else mode, user, group)
