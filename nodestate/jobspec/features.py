"""Finds the features that a group needs of nodestate's agent, and the features that a node has.

A feature is a named ability of the agent, which lists its features in the node attribute
`nodestate.features`. What no agent can do yet is a feature too, such as `artifacts.git`: if a future
agent lists it, today's servers will give that agent such work.

To add a feature, yield a `Demand` for it from `_task_demands`, and add its name to the agent's list
in `agents/host/facts.py`. A new Docker option or template function needs neither step: see
`later_features`.
"""

from collections.abc import Iterator, Mapping
from functools import lru_cache
from itertools import islice
from typing import Final, NamedTuple, override

from nodestate.jobspec.agent_support import own_agent_runs_check
from nodestate.jobspec.blocks import BLOCKS_MAX, NOMAD, blocks_of
from nodestate.jobspec.docker_config import (
    DOCKER,
    FIRST_OPTIONS,
    OPTION,
    OPTIONS,
    needs_of,
)
from nodestate.jobspec.drivers import traits_of
from nodestate.jobspec.sources import SourceError, UnsupportedSourceError, read_source
from nodestate.jobspec.template_functions import FIRST_FUNCTIONS, functions_called
from nodestate.languages.templating import FUNCTIONS
from nodestate.model.job import Job, Task, TaskGroup

FEATURES: Final = "nodestate.features"
"""The node attribute that lists an agent's features, sorted and separated by commas."""
FEATURES_MAX: Final = 64
"""An upper bound on the number of features that an agent has. Collecting the features that a group
needs stops once there are more than this, which is enough to rule out every agent."""
GROUPS_KEPT_MAX: Final = 128
"""Size of the cache of `demands_of`, which keeps each group's job in memory."""
LISTS_KEPT_MAX: Final = 64
TEXT_SHOWN_MAX: Final = 128
"""A demand's texts are cut to this length: they quote the job, and are stored in evaluations."""

ARTIFACTS: Final = "artifacts"
CHECKS: Final = "checks"
CONSUL_SERVICES: Final = "consul_services"
DEVICES: Final = "devices"
DISK_HANDOVERS: Final = "disk_handovers"
"""The agent records where its disks go and come from. No job needs that, but a restore does."""
DISK_MIGRATION: Final = "disk_migration"
IDENTITY: Final = "identity"
MEMORY_LIMITS: Final = "memory_limits"
SELINUX_LABEL: Final = "selinux_label"
STICKY_DISK: Final = "sticky_disk"
TEMPLATES: Final = "templates"
VAULT: Final = "vault"
VOLUMES: Final = "volumes"


class Demand(NamedTuple):
    """An agent feature that a task needs in order to run, and the part of the task that needs it.

    `cause` is a phrase such as "a template", which completes the sentence "the task has ...".
    """

    feature: str
    cause: str

    @property
    def text(self) -> str:
        return (
            f'{self.cause[:TEXT_SHOWN_MAX]} (feature "{self.feature[:TEXT_SHOWN_MAX]}")'
        )


_TOO_MANY: Final = Demand("blocks.many", f"a job of more than {BLOCKS_MAX} blocks")


def features_of(attributes: Mapping[str, str] | None) -> frozenset[str]:
    """Return the features that a node's attributes list."""
    return _names_in((attributes or {}).get(FEATURES, ""))


@lru_cache(maxsize=LISTS_KEPT_MAX)
def _names_in(text: str) -> frozenset[str]:
    return frozenset(text.split(",")) - {""}


def later_features() -> set[str]:
    """Return a feature for each Docker option and template function added since the first agent."""
    options = {OPTION + name for name in OPTIONS - FIRST_OPTIONS}
    return options | {f"{TEMPLATES}.{name}" for name in FUNCTIONS - FIRST_FUNCTIONS}


def demands_of(job: Job, group: TaskGroup) -> Mapping[Demand, str]:
    """Return one demand for each feature that a group needs, mapped to the first task with it."""
    return _demands_of(_GroupKey(job, group))


def features_needed(job: Job, group_name: str) -> set[str]:
    """Return the features that a group needs; none if the job has no such group."""
    group = job.group(group_name)
    return {one.feature for one in demands_of(job, group)} if group else set()


def why_task_lacks(
    job: Job, group: TaskGroup, task: Task, features: frozenset[str]
) -> str:
    """Return why an agent with these features cannot run a task, `""` if it can."""
    for demand in _task_demands(job, group, task):
        if demand.feature not in features:
            return f"this agent cannot run a task with {demand.text}"
    return ""


class _GroupKey(NamedTuple):
    """A cache key that compares groups by identity.

    Of the job, only `strict` is compared: when only a job's status changes, the new `Job` has the
    same group objects.
    """

    job: Job
    group: TaskGroup

    @override
    def __hash__(self) -> int:
        return id(self.group)

    @override
    def __eq__(self, other: object) -> bool:
        return (
            isinstance(other, _GroupKey)
            and other.group is self.group
            and other.job.strict == self.job.strict
        )


@lru_cache(maxsize=GROUPS_KEPT_MAX)
def _demands_of(key: _GroupKey) -> Mapping[Demand, str]:
    found: dict[str, tuple[Demand, str]] = {}
    for task in key.group.tasks:
        for demand in _task_demands(key.job, key.group, task):
            found.setdefault(demand.feature, (demand, task.name))
            if len(found) > FEATURES_MAX:
                return dict(found.values())
    skipped = skipped_checks(key.job, key.group) if key.job.strict else ()
    for demand, name in islice(skipped, FEATURES_MAX):
        found.setdefault(demand.feature, (demand, name))
    return dict(found.values())


def _task_demands(job: Job, group: TaskGroup, task: Task) -> Iterator[Demand]:
    asked = {
        "artifacts": (task.artifacts, Demand(ARTIFACTS, "an artifact")),
        "templates": (task.templates, Demand(TEMPLATES, "a template")),
        "vault": (task.vault, Demand(VAULT, "a vault block")),
        "volume_mounts": (task.volume_mounts, Demand(VOLUMES, "a volume_mount")),
    }
    used = {name: demand for name, (blocks, demand) in asked.items() if blocks}
    yield from used.values()
    if task.secrets:
        yield Demand(IDENTITY, "a secret, and so needs a node that joined as an agent")
    if task.resources.devices:
        yield Demand(DEVICES, "a device")
    driver, traits = task.driver, traits_of(task.driver)
    if traits.flag:
        is_bridged = group.networks and group.networks[0].mode == "bridge"
        if task.volume_mounts and "volumes" not in traits.can:
            yield Demand(f"{driver}.volumes", "a volume_mount, but no container")
        if is_bridged and "bridge" not in traits.can:
            yield Demand(f"{driver}.bridge", "a bridge network, but no container")
    if not (used or driver == DOCKER):
        return  # such a task needs no feature
    view = blocks_of(job)
    if view.are_too_many:
        yield _TOO_MANY
        return
    for name in used:
        # A malformed list of blocks is read as empty, so the task would start without its files.
        if name in view.of(group, task).faults:
            yield Demand("blocks.malformed", f"{name} that cannot be read")
    yield from _artifact_demands(job, group, task)
    yield from _template_demands(job, group, task)
    if driver == DOCKER:
        yield from _docker_demands(job, group, task)


def skipped_checks(job: Job, group: TaskGroup) -> Iterator[tuple[Demand, str]]:
    """Yield a demand, and a task's name, for each check that nodestate's agent would not run.

    Without the check, a deployment would succeed although nothing listens.
    """
    view = blocks_of(job)
    if not group.tasks:
        return
    if view.are_too_many:
        yield _TOO_MANY, group.tasks[0].name
        return
    for task in (None, *group.tasks):
        blocks, name = view.of(group, task), (task or group.tasks[0]).name
        if "services" in blocks.faults:
            yield Demand("blocks.malformed", "services that cannot be read"), name
        for service in blocks.services:
            for check in service.checks or ():
                if not own_agent_runs_check(service, check):
                    kind = check.type.lower()
                    cause = f'a {kind} check of the provider "{service.provider}"'
                    yield Demand(f"{CHECKS}.{kind}", cause), name


def _artifact_demands(job: Job, group: TaskGroup, task: Task) -> Iterator[Demand]:
    for artifact in blocks_of(job).of(group, task).artifacts:
        source, options = artifact.getter_source, artifact.getter_options or {}
        try:
            read_source(source, options, artifact.getter_mode)
        except UnsupportedSourceError as error:
            # Only the node knows whether a source such as `${meta.url}` is the HTTP URL of an
            # archive.
            is_open = "${" in source + options.get("archive", "")
            if not (is_open and error.kind in ("other", "directory")):
                yield Demand(f"{ARTIFACTS}.{error.kind}", str(error))
        except SourceError:
            continue  # its download fails and says so, as on Nomad's agent


def _template_demands(job: Job, group: TaskGroup, task: Task) -> Iterator[Demand]:
    view = blocks_of(job)
    for block in view.of(group, task).templates:
        names = functions_called(view, block)
        for name in sorted(names - FIRST_FUNCTIONS):
            yield Demand(f"{TEMPLATES}.{name}", f"a template that calls {name}")
        if any(name.startswith(("nomad", "service")) for name in names):
            cause = (
                "a template that needs its token, and so a node that joined as an agent"
            )
            yield Demand(IDENTITY, cause)


def _docker_demands(job: Job, group: TaskGroup, task: Task) -> Iterator[Demand]:
    yield from (Demand(*one) for one in needs_of(task.config, task.name))
    view = blocks_of(job)
    for service in (*view.of(group).services, *view.of(group, task).services):
        modes = {
            service.address_mode,
            *(one.address_mode for one in service.checks or ()),
        }
        if service.provider == NOMAD and modes & {"alloc", "driver"}:
            yield Demand("docker.address_mode", "a service at its container's address")
