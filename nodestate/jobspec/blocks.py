"""Reads services, templates, artifacts, mounts and Vault blocks into the form that agents need.

A job stores these blocks as they were sent. But Nomad's agents apply no defaults, match keys
case-sensitively, and reject a whole message for one value of the wrong type. So `blocks_of` reads
the blocks into records, once for each job, and fills in the defaults that a Nomad server would.
"""

import posixpath
import re
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property, lru_cache
from typing import Annotated, Final, NamedTuple, override

import msgspec
from msgspec.structs import replace

from nodestate.errors import RequestError
from nodestate.model.decoding import dicts_in, keys_of, respelled, value_at
from nodestate.model.fields import fields_of, records_in, types_in
from nodestate.model.job import NAME_LENGTH_MAX, Job, Opaque, Task, TaskGroup
from nodestate.model.node import Record
from nodestate.model.text import NANOSECONDS

NOMAD: Final = "nomad"
CONSUL: Final = "consul"
CHANGE_SIGNAL: Final = "SIGHUP"
SELINUX_LABELS: Final = ("z", "Z")
"""The SELinux labels of a mount: `z` means shared by containers, and `Z` private to one
container."""
GRACE_NS: Final = NANOSECONDS
BLOCKS_MAX: Final = 1_000
"""The maximum number of services, checks, templates, artifacts and mounts in one job. Their
defaults are filled in whenever an agent fetches an allocation."""
VIEWS_KEPT_MAX: Final = 16
"""Size of the cache of `blocks_of`, which keeps each of its jobs in memory."""
NAME_PARTS_MAX: Final = 8
"""The maximum number of placeholders, such as `${JOB}`, that are replaced in one service name."""
_NAME_PART: Final = re.compile(r"\$\{(JOB|TASKGROUP|TASK|BASE)\}")


Duration = Annotated[int, "nanoseconds"]
LATER: Final = "of a later Nomad"
"""Marks a field that Nomad 1.6.3 lacks: it is parsed and shown only if set."""


class ChangeScript(Record, frozen=True, kw_only=True):
    """The command that runs after a template has been rendered again."""

    command: str = ""
    args: list[str] | None = None
    timeout: Duration = 5 * NANOSECONDS
    fail_on_error: bool = False


class TemplateWait(Record, frozen=True, kw_only=True):
    """How long a template's inputs have to be stable before it is rendered."""

    min: Duration | None = None
    max: Duration | None = None


class Template(Record, frozen=True, kw_only=True):
    """A file that the agent renders for a task."""

    source_path: str = ""
    dest_path: str = ""
    embedded_tmpl: str = ""
    change_mode: str = "restart"
    change_script: ChangeScript | None = None
    change_signal: str = ""
    once: Annotated[bool, LATER] = False
    splay: Duration = 5 * NANOSECONDS
    perms: str = "0644"
    uid: int | None = None
    gid: int | None = None
    left_delim: str = "{{"
    right_delim: str = "}}"
    envvars: bool = False
    wait: TemplateWait | None = None
    err_missing_key: bool = False

    @property
    def restarts_task(self) -> bool:
        """Say whether a change of what the template reads restarts its task."""
        return self.change_mode == "restart" and not self.once


class Artifact(Record, frozen=True, kw_only=True):
    """A file or directory that the agent downloads for a task."""

    getter_source: str = ""
    getter_options: dict[str, str] | None = None
    getter_headers: dict[str, str] | None = None
    getter_mode: str = "any"
    getter_insecure: Annotated[bool, LATER] = False
    relative_dest: str | None = None
    chown: Annotated[bool, LATER] = False


class VolumeMount(Record, frozen=True, kw_only=True):
    """Where a task sees one of its group's volumes."""

    volume: str = ""
    destination: str = ""
    read_only: bool = False
    propagation_mode: str = "private"
    selinux_label: Annotated[str, LATER] = msgspec.field(
        name="SELinuxLabel", default=""
    )


class Vault(Record, frozen=True, kw_only=True):
    """A task's request for a Vault token.

    The scheduler places no such task on a real agent. If such a task is there anyway, this block is
    left out of what RPC sends.
    """

    policies: list[str] | None = None
    role: Annotated[str, LATER] = ""
    namespace: str = ""
    cluster: Annotated[str, LATER] = ""
    env: bool = True
    disable_file: bool = False
    change_mode: str = "restart"
    change_signal: str = ""
    allow_token_expiration: Annotated[bool, LATER] = False


class CheckRestart(Record, frozen=True, kw_only=True):
    """After how many failed checks a task is restarted."""

    limit: int = 0
    grace: Duration | None = None
    ignore_warnings: bool = False


class ServiceCheck(Record, frozen=True, kw_only=True):
    """A health check of a service."""

    name: str = ""
    type: str = ""
    command: str = ""
    args: list[str] | None = None
    path: str = ""
    protocol: str = ""
    port_label: str = ""
    expose: bool = False
    address_mode: str = ""
    interval: Duration = 0
    timeout: Duration = 0
    initial_status: str = ""
    tls_server_name: str = ""
    tls_skip_verify: bool = False
    method: str = ""
    header: dict[str, list[str]] | None = None
    body: str = ""
    check_restart: CheckRestart | None = None
    grpc_service: str = msgspec.field(name="GRPCService", default="")
    grpc_use_tls: bool = msgspec.field(name="GRPCUseTLS", default=False)
    task_name: str = ""
    success_before_passing: int = 0
    failures_before_critical: int = 0
    on_update: str = ""


class JobService(Record, frozen=True, kw_only=True):
    """A service of a group or a task. Its `check_restart` is the default of its checks."""

    name: str = ""
    task_name: str = ""
    port_label: str = ""
    address_mode: str = ""
    address: str = ""
    enable_tag_override: bool = False
    tags: list[str] | None = None
    canary_tags: list[str] | None = None
    checks: list[ServiceCheck] | None = None
    check_restart: CheckRestart | None = None
    connect: Opaque = None
    meta: dict[str, str] | None = None
    canary_meta: dict[str, str] | None = None
    tagged_addresses: dict[str, str] | None = None
    namespace: str = ""
    on_update: str = ""
    provider: str = ""


SERVICE_DEFAULTS: Final = JobService(
    address_mode="auto", on_update="require_healthy", provider=CONSUL
)
"""The defaults of a service. They also replace `""`, which clients send for "not set"."""
RECORDS: Final[Mapping[str, type[Record]]] = {
    "Services": JobService,
    "Templates": Template,
    "Artifacts": Artifact,
    "VolumeMounts": VolumeMount,
    "Vault": Vault,
}
"""The record for each kind of block, by its key in a task. The known keys, the arguments in job
files and the defaults are all derived from these records."""
LATER_KEYS: Final = frozenset(
    field.encode_name
    for record in RECORDS.values()
    for kind in records_in(record)
    for field in fields_of(kind)
    if LATER in types_in(field.type)
)


class Blocks(NamedTuple):
    """The blocks of a task, or those of a group itself, with their defaults filled in.

    If a list has a value of the wrong type, the whole list is empty here, and `faults` has the
    reason under the list's name.
    """

    faults: Mapping[str, str]
    services: Sequence[JobService] = ()
    templates: Sequence[Template] = ()
    artifacts: Sequence[Artifact] = ()
    volume_mounts: Sequence[VolumeMount] = ()
    vault: Sequence[Vault] = ()
    """The `vault` block, as a sequence of at most one."""


class JobBlocks:
    """The `Blocks` of one job's groups and tasks, each read on first use and then cached."""

    def __init__(self, job: Job) -> None:
        self.job = job
        self._read: dict[tuple[str, str | None], tuple[Task | TaskGroup, Blocks]] = {}

    # As a cache key, this object stands for its job by identity: a job contains dicts, and so
    # cannot be hashed.
    @override
    def __hash__(self) -> int:
        return id(self.job)

    @override
    def __eq__(self, other: object) -> bool:
        return isinstance(other, JobBlocks) and other.job is self.job

    def of(self, group: TaskGroup, task: Task | None = None) -> Blocks:
        """Return the blocks of `task`, or those of the group itself if `task` is `None`."""
        key = group.name, task.name if task else None
        known = self._read.get(key)
        # The name alone does not identify a group or task: names may repeat before validation, and
        # `shown` also asks about those of an earlier version of the job.
        if known is None or known[0] is not (task or group):
            known = self._read[key] = task or group, _read_blocks(self.job, group, task)
        return known[1]

    def services_in(self, group: TaskGroup) -> Iterator[JobService]:
        """Yield the services of a group and of its tasks."""
        for task in (None, *group.tasks):
            yield from self.of(group, task).services

    @cached_property
    def are_too_many(self) -> bool:
        """Say whether filling in the defaults of the job's blocks would cost too much."""
        lists = [group.services for group in self.job.task_groups]
        for group in self.job.task_groups:
            for task in group.tasks:
                lists += (
                    task.services,
                    task.templates,
                    task.artifacts,
                    task.volume_mounts,
                )
        blocks = [block for each in lists if isinstance(each, list) for block in each]
        checks = (value_at(block, "Checks") for block in dicts_in(blocks))
        check_count = sum(len(each) for each in checks if isinstance(each, list))
        return len(blocks) + check_count > BLOCKS_MAX


def blocks_of(job: Job) -> JobBlocks:
    """Return the `JobBlocks` of a job. Callers with the same `Job` object share a cached one."""
    return _first_view(JobBlocks(job))


@lru_cache(maxsize=VIEWS_KEPT_MAX)
def _first_view(view: JobBlocks) -> JobBlocks:
    return view


def _read_blocks(job: Job, group: TaskGroup, task: Task | None) -> Blocks:
    faults: dict[str, str] = {}

    def read[R: Record](name: str, kind: type[R]) -> list[R]:
        sent = getattr(task or group, name, None)
        if kind is Vault and sent is not None:
            sent = [sent]
        if not sent:
            return []
        try:
            return msgspec.convert(respelled(sent, keys_of(kind)), list[kind])  # type: ignore[valid-type]  # a type made at run time
        except (msgspec.ValidationError, RequestError) as error:
            faults[name] = f"{kind.__name__.removeprefix('Job')}s: {error}"
            return []

    return Blocks(
        faults,
        [_service(job, group, task, one) for one in read("services", JobService)],
        [_with_signal(one) for one in read("templates", Template)],
        [_artifact(one) for one in read("artifacts", Artifact)],
        read("volume_mounts", VolumeMount),
        [_with_signal(one) for one in read("vault", Vault)],
    )


def templates_of(task: Task) -> list[Template]:
    """Return a task's templates, without needing its job. Its `Blocks` must have no `faults`."""
    sent = respelled(task.templates or [], keys_of(Template))
    return [_with_signal(one) for one in msgspec.convert(sent, list[Template])]


def _with_signal[S: (Template, Vault)](sent: S) -> S:
    if sent.change_mode != "signal":
        return sent
    return replace(sent, change_signal=sent.change_signal.upper() or CHANGE_SIGNAL)


def _artifact(sent: Artifact) -> Artifact:
    if sent.relative_dest is not None:
        return sent
    place = default_destination(sent.getter_mode, sent.getter_source)
    return replace(sent, relative_dest=place)


def default_destination(mode: object, source: str) -> str:
    """Return the destination of an artifact that does not name one."""
    return "local/" + (posixpath.basename(source.rstrip("/")) if mode == "file" else "")


def _service(
    job: Job, group: TaskGroup, task: Task | None, sent: JobService
) -> JobService:
    task_name = "" if task is None else task.name
    parts = {"JOB": job.name, "TASKGROUP": group.name, "TASK": task_name or "group"}
    parts["BASE"] = "-".join(parts.values())
    default_name = parts["BASE"] if task else f"{job.name}-{group.name}"
    service = replace(
        sent,
        name=(_interpolated(sent.name, parts) or default_name)[:NAME_LENGTH_MAX],
        task_name=sent.task_name or task_name,
        address_mode=sent.address_mode or SERVICE_DEFAULTS.address_mode,
        on_update=sent.on_update or SERVICE_DEFAULTS.on_update,
        provider=sent.provider or SERVICE_DEFAULTS.provider,
        namespace=job.namespace if sent.provider == NOMAD else "default",
    )
    checks = [_check_of(service, check) for check in service.checks or ()]
    return replace(service, checks=checks or None, check_restart=None)


def _interpolated(name: str, parts: dict[str, str]) -> str:
    return _NAME_PART.sub(lambda found: parts[found[1]], name, count=NAME_PARTS_MAX)


def _check_of(service: JobService, check: ServiceCheck) -> ServiceCheck:
    """Return a check with what it inherits from its service."""
    restart = None
    if service.check_restart or check.check_restart:
        own = check.check_restart or CheckRestart()
        inherited = service.check_restart or CheckRestart()
        grace = inherited.grace if own.grace is None else own.grace
        restart = CheckRestart(
            limit=own.limit or inherited.limit,
            grace=GRACE_NS if grace is None else grace,
            ignore_warnings=own.ignore_warnings or inherited.ignore_warnings,
        )
    return replace(
        check,
        name=check.name or f'service: "{service.name}" check',
        task_name=check.task_name or service.task_name,
        on_update=check.on_update or service.on_update,
        check_restart=restart,
    )
