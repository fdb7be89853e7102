"""Finds the groups and tasks that Nomad's agent or nodestate's own agent cannot run, and says why.

A group may need a call that nodestate does not answer, or may hang or crash Nomad's agent. Such a
group is still valid, because simulated nodes run it. The scheduler keeps it off Nomad's agents, and
registration is refused if all of the job's nodes have Nomad's agent.

The scheduler also keeps a group off nodestate's agent if that agent would fail it, and keeps Consul
services off Nomad's agents that have no Consul.
"""

import posixpath
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from nodestate.jobspec.batch import payload_file
from nodestate.jobspec.blocks import (
    BLOCKS_MAX,
    CONSUL,
    NOMAD,
    Blocks,
    JobService,
    ServiceCheck,
    Template,
    blocks_of,
)
from nodestate.jobspec.constraints import Matcher
from nodestate.jobspec.drivers import traits_of
from nodestate.model.encoding import TIME_NS_MAX
from nodestate.model.job import Job, Task, TaskGroup
from nodestate.model.node import REVISION, Node
from nodestate.model.text import NANOSECONDS, format_duration, parse_duration_ns

AGENT_USER: Final = "nodestate.user"
MAX_KILL_TIMEOUT: Final = "nodestate.max_kill_timeout"
"""This and `AGENT_USER` are node attributes that nodestate's agent sets."""
TASK_USERS: Final = "nodestate.task_users"
ROOT: Final = "root"
REASON_LENGTH_MAX: Final = 256
"""Reasons are cut to this length: they quote the job, and are stored in evaluations."""
CHECK_TIME_MIN_NS: Final = NANOSECONDS

TASK_FOLDERS: Final = ("local", "secrets", "tmp")

CONSUL_VERSION: Final = "${attr.consul.version}"
has_consul: Final = Matcher(CONSUL_VERSION, "semver", ">= 1.7.0")
"""Tests a node against the constraint that Nomad adds for a Consul service."""

_TOO_MANY: Final = (
    f"more than {BLOCKS_MAX} services, checks, templates, artifacts and mounts"
)
_CHECK_TYPES: Final = {
    NOMAD: ("tcp", "http"),
    CONSUL: ("tcp", "http", "grpc", "script"),
}
_TEXT_OR_COMMENT: Final = re.compile(
    r'"(?:\\.|[^"\\])*+"?|`[^`]*`?|/\*.*?(?:\*/|\Z)', re.DOTALL
)
_UNANSWERED: Final = re.compile(r"(?<![\w.$])(secrets?|pkiCert)\b")


def is_nomad_agent(node: Node) -> bool:
    """Say whether Nomad's own program runs the node."""
    return not node.external and REVISION in (node.attributes or ())


def is_simulated(node: Node) -> bool:
    """Say whether a simulated agent runs the node."""
    return node.has_simulated_agent


def is_own_agent(node: Node) -> bool:
    """Say whether `nodestate node agent` runs the node."""
    return node.has_own_agent


def runs_real_tasks(node: Node) -> bool:
    return node.has_real_agent


def refusals_of(job: Job, nodes: Iterable[Node]) -> list[str]:
    """Return the reasons to refuse a job whose nodes all have Nomad's agent, which cannot run it.

    The list is empty if the job is stopped, has no nodes, or has a node of another kind.
    """
    reasons = unsupported_groups(job)
    if not reasons or job.stop:
        return []
    kinds = {is_nomad_agent(node) for node in nodes if job.is_for(node)}
    return reasons if kinds == {True} else []


def unsupported_groups(job: Job) -> list[str]:
    """Return a sentence for each group that Nomad agents cannot run."""
    if blocks_of(job).are_too_many:
        return [f"Nomad agents cannot run the job: {_TOO_MANY}"]
    return [
        f'Nomad agents cannot run group "{group.name}": {reason}'
        for group in job.task_groups
        if (reason := _first_reason(job, group))
    ]


def why_unsupported(job: Job, group: TaskGroup) -> str:
    """Return the first reason why Nomad agents cannot run a group, `""` if they can."""
    return _TOO_MANY if blocks_of(job).are_too_many else _first_reason(job, group)


def why_own_agent_fails(task: Task) -> str:
    """Return why nodestate's agent fails a task, whatever features the agent has; else `""`."""
    if task.name == "alloc" or not re.fullmatch(r"[^./\0][^/\0]*", task.name):
        return f'"{task.name}" cannot be the name of a task\'s directory'
    return ""


def why_own_agent_refuses_payload(task: Task) -> str:
    """Return why nodestate's agent refuses the path of a task's dispatch payload; else `""`."""
    name = payload_file(task)
    path = posixpath.normpath(f"local/{name}")
    if name and (path.partition("/")[0] == ".." or path in (".", *TASK_FOLDERS)):
        return f'dispatch_payload: "{name}" is not a file in the task\'s directory'
    return ""


def users_of(group: TaskGroup) -> list[str]:
    """Return the node's user accounts that a group's tasks ask to run as.

    Tasks that run from an image are left out: their users are the image's.
    """
    asking = (one for one in group.tasks if one.user)
    return sorted({one.user for one in asking if not traits_of(one.driver).has_image})


def agent_user(node: Node) -> str:
    """Return the user that a node's agent runs as. Root is assumed if the agent does not say."""
    return (node.attributes or {}).get(AGENT_USER, ROOT)


def task_users(attributes: Mapping[str, str] | None) -> list[str]:
    """Return the users that an agent runs tasks as: its `-task-user`, then each `-allow-user`.

    The list is empty if the agent allows all users.
    """
    names = (attributes or {}).get(TASK_USERS)
    return names.split(",") if names else []


def kill_timeout_ns_max(attributes: Mapping[str, str] | None) -> int:
    """Return the longest `kill_timeout` that nodestate's agent with these attributes honours."""
    try:
        return parse_duration_ns((attributes or {})[MAX_KILL_TIMEOUT])
    except KeyError, ValueError:
        return TIME_NS_MAX


def own_agent_runs_check(service: JobService, check: ServiceCheck) -> bool:
    """Say whether nodestate's agent runs a check. A skipped check does not affect health."""
    if check.type.lower() == "script":
        return service.provider == CONSUL and bool(check.command and check.task_name)
    return (
        service.provider in _CHECK_TYPES
        and check.type.lower() in _CHECK_TYPES[NOMAD]
        and bool(check.port_label or service.port_label)
    )


def needs_consul(job: Job, group: TaskGroup) -> bool:
    """Say whether a group has a Consul service, and no constraint on Consul of its own."""
    view = blocks_of(job)
    if view.are_too_many:
        return False  # no Nomad agent gets such a job
    owners: list[Job | TaskGroup | Task] = [job, group, *group.tasks]
    targets = (one.l_target for owner in owners for one in owner.constraints or ())
    return CONSUL_VERSION not in targets and any(
        service.provider == CONSUL for service in view.services_in(group)
    )


def _first_reason(job: Job, group: TaskGroup) -> str:
    view = blocks_of(job)
    for task in (None, *group.tasks):
        for reason in filter(None, _reasons(group, task, view.of(group, task))):
            place = "" if task is None else f'task "{task.name}": '
            return (place + reason)[:REASON_LENGTH_MAX]
    return ""


def _reasons(group: TaskGroup, task: Task | None, blocks: Blocks) -> Iterator[str]:
    restart = (task or group).restart_policy
    if restart is not None and restart.delay < 0:
        yield "the restart delay is negative"
    yield blocks.faults.get("services", "")
    for service in blocks.services:
        yield from _validate_service(service)
    if task is not None:
        yield from _validate_task(group, task, blocks)
        yield blocks.faults.get("templates", "")
        for template in blocks.templates:
            yield from _validate_template(template)


def _validate_task(group: TaskGroup, task: Task, blocks: Blocks) -> Iterator[str]:
    if task.vault is not None:
        yield "Vault not enabled but used in the job"
    if task.name in (".", "..", "alloc") or "\0" in task.name:
        yield "its name cannot be that of a task directory"
    if not isinstance(task.config, dict | None):
        yield "Config must be an object"
    yield blocks.faults.get("artifacts", "")
    if not all(artifact.getter_source for artifact in blocks.artifacts):
        yield "an artifact has no source"
    yield blocks.faults.get("volume_mounts", "")
    for mount in blocks.volume_mounts:
        if mount.volume not in (group.volumes or ()):
            yield f'it mounts the undefined volume "{mount.volume}"'


def _validate_service(service: JobService) -> Iterator[str]:
    if service.connect is not None and service.provider == NOMAD:
        yield "Service with provider nomad cannot include Connect blocks"
    if service.connect is not None:
        yield "Consul Connect is not supported"
    types = _CHECK_TYPES.get(service.provider)
    if types is None:
        yield f'Service provider must be "consul", or "nomad"; not "{service.provider}"'
        return
    for check in service.checks or ():
        if check.type.lower() not in types:
            yield f'invalid check type ("{check.type}"), must be one of {", ".join(types)}'
        for name, ns in (("interval", check.interval), ("timeout", check.timeout)):
            if ns < CHECK_TIME_MIN_NS:
                yield (
                    f"{name} ({format_duration(max(ns, 0))}) is lower than required "
                    f"minimum {name} 1s"
                )


def _validate_template(template: Template) -> Iterator[str]:
    if not (template.dest_path and (template.source_path or template.embedded_tmpl)):
        yield "a template needs a destination, and a source or data"
    if template.change_mode not in ("noop", "restart", "signal", "script"):
        yield f'a template has the unknown change mode "{template.change_mode}"'
    if template.change_mode == "script" and template.change_script is None:
        yield "a template with the change mode script needs a ChangeScript"
    for part in template.embedded_tmpl.split(template.left_delim or "{{")[1:]:
        action = part.partition(template.right_delim or "}}")[0]
        found = _UNANSWERED.search(_TEXT_OR_COMMENT.sub(" ", action))
        if found is not None:
            yield (f"a template calls {found[1]}: there is no Vault here")
