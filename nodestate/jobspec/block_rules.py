"""Finds what Nomad refuses in services, checks, templates, artifacts and a few other blocks.

The texts are Nomad's. What runs as written all the same, such as a service with an unusual name,
gets only a warning. Faults that would harm an agent are in `agent_support`.
"""

import posixpath
import re
from collections import Counter
from collections.abc import Iterator
from typing import Final

from nodestate.jobspec.blocks import (
    CONSUL,
    NOMAD,
    SELINUX_LABELS,
    Blocks,
    JobBlocks,
    JobService,
    ServiceCheck,
    Template,
    blocks_of,
)
from nodestate.model.job import Job, JobType, Task, TaskGroup
from nodestate.model.node import PORT_MAX
from nodestate.model.text import format_duration

BAD_NAME: Final = (
    "Service name must be valid per RFC 1123 and can contain only alphanumeric characters "
    "or dashes and must be no longer than 63 characters"
)
MIXED_PROVIDERS: Final = (
    "Multiple service providers used: task group services must use the same provider"
)
ESCAPES: Final = "destination escapes allocation directory"

_NAME: Final = re.compile(r"[a-zA-Z0-9](?:[a-zA-Z0-9-]{0,61}[a-zA-Z0-9])?")
_VARIABLE: Final = re.compile(r"\$\{[\w.-]+\}")
_ABSOLUTE: Final = re.compile(r"[a-zA-Z][a-zA-Z0-9+.-]*:")
_PERMISSIONS: Final = re.compile(r"0*+[0-7]{0,4}")
_ADDRESS_MODES: Final = ("host", "driver", "alloc")
_ON_UPDATE: Final = ("", "require_healthy", "ignore_warnings", "ignore")
_ON_UPDATE_TEXT: Final = '"require_healthy", "ignore_warnings", or "ignore"'
_PROPAGATION: Final = ("", "private", "host-to-task", "bidirectional")
_OF_CONSUL_CHECKS: Final = (
    "expose",
    "success_before_passing",
    "failures_before_critical",
    "tls_server_name",
    "tls_skip_verify",
)


def block_warnings(job: Job) -> Iterator[str]:
    """Yield a warning for each part that Nomad refuses, but that does no harm here."""
    view = blocks_of(job)
    if view.are_too_many:
        return
    for group in job.task_groups:
        for task in (None, *group.tasks):
            owner = (
                f'Task "{group.name}.{task.name}"' if task else f'Group "{group.name}"'
            )
            for service in view.of(group, task).services:
                yield from (f"{owner}: {one}" for one in _service_warnings(service))
            if task is not None:
                yield from (f"{owner}: {x}" for x in _task_warnings(job, group, task))
        if len({one.provider for one in view.services_in(group)}) > 1:
            yield f'Group "{group.name}": {MIXED_PROVIDERS}'


def _service_warnings(service: JobService) -> Iterator[str]:
    if not _NAME.fullmatch(_VARIABLE.sub("ENV-VAR", service.name)):
        yield f'{BAD_NAME}: "{service.name}"'
    if service.provider != NOMAD:
        return
    for check in service.checks or ():
        of_consul = [name for name in _OF_CONSUL_CHECKS if getattr(check, name)]
        if check.address_mode == "driver":
            of_consul.append("address_mode = driver")
        if check.on_update == "ignore_warnings" or (
            check.check_restart and check.check_restart.ignore_warnings
        ):
            of_consul.append("ignore_warnings")
        for name in of_consul:
            yield f"Check {check.name} invalid: {name} may only be set for Consul service checks"


def _task_warnings(job: Job, group: TaskGroup, task: Task) -> Iterator[str]:
    deadline_ns = group.update.progress_deadline if group.update else 0
    if job.type is JobType.SERVICE and 0 < deadline_ns < task.kill_timeout:
        # The misspelling is Nomad's, whose users search for it.
        yield (
            f"KillTimout ({format_duration(task.kill_timeout)}) longer than the group's "
            f"ProgressDeadline ({format_duration(deadline_ns)})"
        )
    logs = task.log_config
    if logs.max_files < 1:
        yield f"minimum number of files is 1; got {logs.max_files}"
    if logs.max_file_size_mb < 1:
        yield f"minimum file size is 1MB; got {logs.max_file_size_mb}"


def block_faults(job: Job) -> Iterator[str]:
    """Yield each fault in a job's blocks, naming the group or task that has it."""
    view = blocks_of(job)
    if view.are_too_many:
        return
    for group in job.task_groups:
        for fault in _group_faults(group, view):
            yield f'Group "{group.name}": {fault}'
        for task in group.tasks:
            for fault in _task_faults(task, view.of(group, task)):
                yield f'Task "{group.name}.{task.name}": {fault}'


def _group_faults(group: TaskGroup, view: JobBlocks) -> Iterator[str]:
    for network in group.networks or ():
        for port in network.ports:
            start = f'Port "{port.label}" cannot be mapped to'
            if port.to < -1:
                yield f"{start} negative value {port.to}"
            elif port.to > PORT_MAX:
                yield f"{start} a port ({port.to}) greater than {PORT_MAX}"
    own = view.of(group).services
    task_names = {task.name for task in group.tasks}
    for service in own:
        yield from _service_faults(service)
        if service.address_mode == "driver":
            yield f'service "{service.name}" cannot use address_mode="driver"'
        for check in service.checks or ():
            if check.task_name and check.task_name not in task_names:
                yield (
                    f"Check {check.name} invalid: "
                    f"refers to non-existent task {check.task_name}"
                )
            if check.type == "script" and not check.task_name:
                yield (
                    f"Service [{group.name}]->{service.name} or Check {check.name} "
                    "must specify task parameter"
                )
    services = [("group", one) for one in own]
    for task in group.tasks:
        services += ((task.name, one) for one in view.of(group, task).services)
    ids = Counter(
        f"{owner}->{one.name}:{one.port_label}".removesuffix(":")
        for owner, one in services
    )
    if repeated := sorted(id_ for id_, count in ids.items() if count > 1):
        yield f"Services are not unique: [{' '.join(repeated)}]"


def _service_faults(service: JobService) -> Iterator[str]:
    if service.provider not in (CONSUL, NOMAD):
        yield f'Service provider must be "consul", or "nomad"; not "{service.provider}"'
    if service.address_mode not in ("auto", *_ADDRESS_MODES):
        yield (
            'Service address_mode must be "auto", "host", or "driver"; '
            f'not "{service.address_mode}"'
        )
    elif service.address and service.address_mode != "auto":
        yield 'Service address_mode must be "auto" if address is set'
    if service.on_update not in _ON_UPDATE:
        yield f'Service on_update must be {_ON_UPDATE_TEXT}; not "{service.on_update}"'
    for check in service.checks or ():
        for fault in _check_faults(service, check):
            yield f"Check {check.name} invalid: {fault}"


def _check_faults(service: JobService, check: ServiceCheck) -> Iterator[str]:
    kind = check.type.lower()
    if kind in ("tcp", "http", "grpc") and not (check.port_label or service.port_label):
        yield (
            "check requires a port but neither check nor "
            f'service "{service.name}" have a port'
        )
    if kind == "http" and not check.path:
        yield "http type must have http path"
    if kind == "http" and _ABSOLUTE.match(check.path):
        yield "http type must have relative http path"
    if kind == "script" and not check.command:
        yield "script type must have a valid script path"
    if check.initial_status not in ("", "passing", "warning", "critical"):
        yield f"invalid initial check state ({check.initial_status})"
    if check.address_mode not in ("", *_ADDRESS_MODES):
        yield f'invalid address_mode "{check.address_mode}"'
    if check.on_update not in (*_ON_UPDATE, service.on_update):
        yield f'on_update must be {_ON_UPDATE_TEXT}; got "{check.on_update}"'
    if check.check_restart and check.on_update == "ignore":
        yield 'on_update value "ignore" is not compatible with check_restart'


def _task_faults(task: Task, blocks: Blocks) -> Iterator[str]:
    if task.kill_timeout < 0:
        yield "KillTimeout must be a positive value"
    if task.shutdown_delay < 0:
        yield "ShutdownDelay must be a positive value"
    for service in blocks.services:
        yield from _service_faults(service)
        if service.task_name != task.name:
            yield (
                f"Service {service.name} is invalid: may only specify task the service "
                f'belongs to, got "{service.task_name}"'
            )
    yield from _file_faults(blocks)


def _file_faults(blocks: Blocks) -> Iterator[str]:
    numbers: dict[str, int] = {}
    for number, template in enumerate(blocks.templates, 1):
        for fault in _template_faults(template):
            yield f"Template {number} validation failed: {fault}"
        if (first := numbers.setdefault(template.dest_path, number)) != number:
            yield f"Template {number} has same destination as {first}"
    for number, artifact in enumerate(blocks.artifacts, 1):
        start = f"Artifact {number} validation failed:"
        if artifact.getter_mode not in ("", "any", "file", "dir"):
            yield f'{start} invalid artifact mode "{artifact.getter_mode}"'
        if _escapes(artifact.relative_dest or ""):
            yield f"{start} {ESCAPES}"
    for number, mount in enumerate(blocks.volume_mounts):
        if mount.propagation_mode not in _PROPAGATION:
            yield (
                f"Volume Mount ({number}) has an invalid propagation mode: "
                f'"{mount.propagation_mode}"'
            )
        if mount.selinux_label not in ("", *SELINUX_LABELS):
            yield f'Volume Mount ({number}): selinux_label is "z" or "Z"'


def _template_faults(template: Template) -> Iterator[str]:
    if _escapes(template.dest_path):
        yield ESCAPES
    if template.change_mode not in ("noop", "restart", "signal", "script"):
        yield "Invalid change mode. Must be one of the following: noop, signal, script, restart"
    if template.change_mode == "script" and template.change_script is None:
        yield "must specify change script configuration value when change mode is script"
    if template.change_mode == "signal" and template.envvars:
        yield "cannot use signals with env var templates"
    if template.splay < 0:
        yield "Must specify positive splay value"
    if not _PERMISSIONS.fullmatch(template.perms):
        yield f'Failed to parse "{template.perms}" as octal'
    wait = template.wait
    if wait and wait.min is not None and wait.max is not None and wait.min > wait.max:
        yield "wait config min is greater than max"


def _escapes(destination: str) -> bool:
    return posixpath.normpath(f"task/{destination}").partition("/")[0] == ".."
