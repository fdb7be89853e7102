"""Derives the constraints that a job implies, and warns of placement rules that cannot work.

A placement rule is a constraint, an affinity or a spread. Nomad refuses most of the rules that are
warned of here. They get only a warning, in Nomad's words where Nomad has a message: with such a rule,
work waits or is ranked differently, but runs on no node that the job rules out.
"""

import re
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final, NamedTuple

from nodestate.jobspec.agent_support import (
    ROOT,
    agent_user,
    has_consul,
    is_nomad_agent,
    is_own_agent,
    kill_timeout_ns_max,
    needs_consul,
    task_users,
    users_of,
)
from nodestate.jobspec.blocks import NOMAD, blocks_of
from nodestate.jobspec.constraints import (
    DISTINCT_HOSTS,
    DISTINCT_PROPERTY,
    OPERANDS,
    REGEXP,
    asks_distinct_hosts,
    is_interpolated,
    is_readable,
    is_unknown,
)
from nodestate.jobspec.devices import is_device_target
from nodestate.jobspec.drivers import RAW_EXEC, traits_of
from nodestate.jobspec.features import (
    IDENTITY,
    MEMORY_LIMITS,
    SELINUX_LABEL,
    demands_of,
    features_of,
)
from nodestate.jobspec.later_fields import LATER_FEATURES, WAIVED, later_demands
from nodestate.jobspec.rules import CONDITIONS_MAX, DATACENTERS_MAX
from nodestate.model.decoding import dicts_in, value_at
from nodestate.model.job import (
    Affinity,
    Constraint,
    DeviceRequest,
    Job,
    Spread,
    Task,
    TaskGroup,
)
from nodestate.model.node import DEFAULT_NETWORK, Node
from nodestate.model.text import NANOSECONDS, format_duration

WEIGHT_MAX: Final = 100
TEXT_SHOWN_MAX: Final = 64
PATTERNS_CHECKED_MAX: Final = 16
"""The maximum number of regular expressions of a job that are compiled to check them: each may take
milliseconds."""
NODES_CHECKED_MAX: Final = 1_000
"""The maximum number of nodes that are examined for warnings, so that the cost of registering a job
does not grow with the fleet."""
LACKS_MAX: Final = 128
"""The number of `_Lack`s (things that an agent may be unable to do) at which collecting them for a
job stops. Each one is checked against each kind of node."""
USUAL_KILL_TIMEOUT_NS: Final = 5 * NANOSECONDS
"""The default `kill_timeout`. The agents' limits are checked only if a task has a longer one, or
names a user."""

NO_DISTINCT_HOSTS: Final = "distinct_hosts cannot keep the groups of a system job apart"
NO_CONSUL: Final = (
    "Some of the job's nodes have Nomad's agent and no Consul, so its Consul services are "
    'not registered there: set provider = "nomad"'
)
NEEDS_CONSUL: Final = (
    "Some of the job's nodes have no Consul, and get no group with a Consul service: "
    'set provider = "nomad" for services that do not need Consul'
)
TWO_REGISTRIES: Final = (
    "The job's Consul services go to two registries, Consul on Nomad's agents and "
    "nodestate's on its own: add a constraint on ${attr.consul.version} to choose one"
)
NOT_ON_OWN_AGENT: Final = "Some of the job's nodes have nodestate's agent, which {}"
NOT_ON_NOMADS_AGENT: Final = "Some of the job's nodes have Nomad's agent, which {}"
NO_DISK_MIGRATION: Final = (
    "Some of the job's nodes have Nomad's agent: an ephemeral disk migrates from and to those "
    "only between two of them, and only without ACLs"
)

_NOT_IN_NOMAD: Final = LATER_FEATURES | {SELINUX_LABEL}

_MET_IF_UNSET: Final = ("!=", "not", "is_not_set")
"""The operators with which a misspelt attribute rules out no node."""
_BARE_ATTRIBUTE: Final = re.compile(r"[${]?(attr|meta|node|device)\.")
"""Matches the name of an attribute that lacks its `${`."""

_Rule = Constraint | Affinity | Spread

_SERVICE_DISCOVERY: Final = Constraint(
    l_target="${attr.nomad.service_discovery}", operand="=", r_target="true"
)
_SERVICE_CHECKS: Final = Constraint(
    l_target="${attr.nomad.version}", operand="semver", r_target=">= 1.4.0"
)


def implied_constraints(job: Job, group: TaskGroup) -> tuple[Constraint, ...]:
    """Return the constraints on Nomad's agents that a group's signals and services imply.

    They are meant for a group that Nomad's agent supports. Unlike in Nomad they are shown with the
    job but not stored in it: see `shown`.
    """
    view = blocks_of(job)
    read = [view.of(group, task) for task in (None, *group.tasks)]
    if any("services" in one.faults or "templates" in one.faults for one in read):
        return ()
    signals = {task.kill_signal.upper() for task in group.tasks if task.kill_signal}
    signals |= {
        template.change_signal
        for blocks in read
        for template in blocks.templates
        if template.change_mode == "signal"
    }
    services = [one for one in view.services_in(group) if one.provider == NOMAD]
    implied = []
    if signals:
        implied.append(
            Constraint(
                l_target="${attr.os.signals}",
                operand="set_contains",
                r_target=",".join(sorted(signals)),
            )
        )
    if services:
        implied.append(_SERVICE_DISCOVERY)
    if any(service.checks for service in services):
        implied.append(_SERVICE_CHECKS)
    return tuple(implied)


# Warnings


def placement_warnings(job: Job) -> Iterator[str]:
    """Yield a warning for each rule that matches no node, or that has no effect."""
    pattern_count = 0
    for place, rule, is_of_device in islice(_rules(job), CONDITIONS_MAX):
        if isinstance(rule, Spread):
            faults = list(_spread_faults(rule))
        else:
            pattern_count += rule.operand == REGEXP
            faults = list(_condition_faults(rule, is_of_device=is_of_device))
            if rule.operand != REGEXP or pattern_count <= PATTERNS_CHECKED_MAX:
                faults += _syntax_faults(rule)
        yield from (f"{place}: {fault}" for fault in faults)
    for group in job.task_groups:
        for fault in _network_faults(group):
            yield f"Group {_quoted(group.name)}: {fault}"
        for task in group.tasks:
            for fault in _device_faults(task.resources.devices or ()):
                yield f"Task {_quoted(f'{group.name}.{task.name}')}: {fault}"


def placement_faults(job: Job) -> Iterator[str]:
    """Yield a fault for each rule without which the job would run where it says not to."""
    for place, rule, is_of_device in islice(_rules(job), CONDITIONS_MAX):
        if not isinstance(rule, Constraint):
            continue
        # Nomad's command line makes this of `attribute` and `value` beside `distinct_hosts`.
        if rule.operand == DISTINCT_HOSTS and rule.l_target:
            yield f"{place}: distinct_hosts compares no attribute: give each its own block"
        if rule.operand in _MET_IF_UNSET:
            faults = _unknown_targets(rule, is_of_device=is_of_device)
            yield from (f"{place}: {fault}" for fault in faults)
    is_shared = job.type.runs_on_every_node and len(job.task_groups) > 1
    if is_shared and asks_distinct_hosts(job.constraints):
        yield NO_DISTINCT_HOSTS
    for group in job.task_groups:
        owner = f"Group {_quoted(group.name)}"
        of_tasks = [task.resources.networks or [] for task in group.tasks]
        of_all = [group.networks or [], *of_tasks]
        if any(len(networks) > 1 for networks in of_all):
            yield f"{owner}: a group or task has only one network: merge the blocks"
        if any(one.device or one.cidr or one.ip for each in of_all for one in each):
            yield f"{owner}: a network's Device, CIDR and IP bind no port: choose with host_network"
        ports = (port for each in of_tasks for one in each for port in one.ports)
        if any(port.host_network != DEFAULT_NETWORK for port in ports):
            yield f"{owner}: only the ports of the group's network can choose a host network"


def _rules(job: Job) -> Iterator[tuple[str, _Rule, bool]]:
    """Yield `(place, rule, is_of_device)` for each constraint, affinity and spread of a job."""
    blocks: list[tuple[str, Job | TaskGroup | Task | DeviceRequest]] = [
        ("the job", job)
    ]
    for group in job.task_groups:
        blocks.append((f"group {_quoted(group.name)}", group))
        blocks += ((f"task {_quoted(task.name)}", task) for task in group.tasks)
        blocks += (
            (f"device {_quoted(one.name)} of task {_quoted(task.name)}", one)
            for task in group.tasks
            for one in task.resources.devices or ()
        )
    for owner, block in blocks:
        spreads = block.spreads if isinstance(block, Job | TaskGroup) else None
        is_of_device = isinstance(block, DeviceRequest)
        kinds: tuple[Iterable[_Rule] | None, ...] = (
            block.constraints,
            block.affinities,
            spreads,
        )
        for rules in kinds:
            for number, rule in enumerate(rules or (), 1):
                yield f"{type(rule).__name__} {number} of {owner}", rule, is_of_device


def _device_faults(requests: Iterable[DeviceRequest]) -> Iterator[str]:
    for request in islice(requests, CONDITIONS_MAX):
        if not request.name:
            yield "a device without a name matches none: write type, vendor/type or vendor/type/model"
        if request.count < 1:
            yield f"device {_quoted(request.name)} has a count below 1, so it is never placed"


def _unknown_targets(
    rule: Constraint | Affinity, *, is_of_device: bool
) -> Iterator[str]:
    if _BARE_ATTRIBUTE.match(rule.l_target):
        yield f"{_quoted(rule.l_target)} is only a text: write it as ${{...}}"
    if not is_of_device:
        yield from _target_faults(rule.l_target, rule.r_target)
    for target in (rule.l_target, rule.r_target) if is_of_device else ():
        if is_interpolated(target) and not is_device_target(target):
            yield f"{_quoted(target)} is unknown: no device has it"


def _condition_faults(
    rule: Constraint | Affinity, *, is_of_device: bool
) -> Iterator[str]:
    yield from _unknown_targets(rule, is_of_device=is_of_device)
    if rule.operand in ("is_set", "is_not_set") and rule.r_target:
        yield f'Operator "{rule.operand}" does not support an RTarget'
    is_known = rule.operand in OPERANDS - {DISTINCT_HOSTS, DISTINCT_PROPERTY}
    if isinstance(rule, Constraint):
        if is_of_device and not is_known:
            yield f"Operator {_quoted(rule.operand)} does not work for devices"
        return
    if not is_known:
        yield f"Unknown affinity operator {_quoted(rule.operand)}"
    if not rule.l_target:
        yield "No LTarget provided but is required"
    if not rule.weight:
        yield "Affinity weight cannot be zero"
    if abs(rule.weight) > WEIGHT_MAX:
        yield f"Affinity weight must be within the range [-{WEIGHT_MAX},{WEIGHT_MAX}]"


def _syntax_faults(rule: Constraint | Affinity) -> Iterator[str]:
    if is_interpolated(rule.r_target) or is_readable(rule.operand, rule.r_target):
        return
    fault = "Regular expression failed to compile"
    if rule.operand != REGEXP:
        fault = f"{rule.operand.title()} {type(rule).__name__.lower()} is invalid"
    yield f"{fault}: {_quoted(rule.r_target)} matches no node"


def _spread_faults(spread: Spread) -> Iterator[str]:
    if not spread.attribute:
        yield "Missing spread attribute"
    elif not is_interpolated(spread.attribute):
        yield f"{_quoted(spread.attribute)} is the same on every node: write it as ${{...}}"
    yield from _target_faults(spread.attribute)
    if not 0 < spread.weight <= WEIGHT_MAX:
        yield f"Spread block must have a positive weight from 0 to {WEIGHT_MAX}"
    targets = spread.spread_target or ()
    seen: set[str] = set()
    for target in targets:
        value = _quoted(target.value)
        if target.value in seen:
            yield f"Spread target value {value} already defined"
        seen.add(target.value)
        if not 0 <= target.percent <= 100:
            yield f"Spread target percentage for value {value} must be between 0 and 100"
    if (total := sum(target.percent for target in targets)) > 100:
        yield (
            "Sum of spread target percentages must not be greater than 100%; "
            f"got {total}%"
        )


def _network_faults(group: TaskGroup) -> Iterator[str]:
    for network in (group.networks or [])[:1]:
        yield from _target_faults(*(port.host_network for port in network.ports))


def _target_faults(*targets: str) -> Iterator[str]:
    for target in targets:
        if is_unknown(target):
            yield f"{_quoted(target)} is unknown: no node has it"


def _quoted(text: str) -> str:
    return f'"{text[:TEXT_SHOWN_MAX]}{"..." * (len(text) > TEXT_SHOWN_MAX)}"'


def agent_warnings(job: Job, nodes: Iterable[Node], *, has_acls: bool) -> Iterator[str]:
    """Yield a warning for each part of a job that some agents on its nodes will not carry out."""
    uses_consul = any(needs_consul(job, group) for group in job.task_groups)
    migrates = any(one.ephemeral_disk.migrate for one in job.task_groups)
    lacks = _lacks_of_own_agent(job)
    later = [lack.text for lack in lacks if lack.feature in _NOT_IN_NOMAD]
    asks_more = any(
        task.user or task.kill_timeout > USUAL_KILL_TIMEOUT_NS
        for group in job.task_groups
        for task in group.tasks
    )
    # The job is not validated yet, and each node is matched against all its datacenters.
    if (
        not (uses_consul or migrates or lacks or asks_more)
        or len(job.datacenters) > DATACENTERS_MAX
    ):
        return
    agents = [
        node
        for node in islice(nodes, NODES_CHECKED_MAX)
        if (is_nomad_agent(node) or is_own_agent(node)) and job.is_for(node)
    ]
    consuls = {has_consul(x) for x in agents if uses_consul and is_nomad_agent(x)}
    if False in consuls:
        yield NEEDS_CONSUL if True in consuls else NO_CONSUL
    if True in consuls and any(map(is_own_agent, agents)):
        yield TWO_REGISTRIES
    loses_disks = has_acls or any(map(is_own_agent, agents))
    if migrates and loses_disks and any(map(is_nomad_agent, agents)):
        yield NO_DISK_MIGRATION
    if later and any(map(is_nomad_agent, agents)):
        yield NOT_ON_NOMADS_AGENT.format("; ".join(dict.fromkeys(later)))
    kinds = {
        (features_of(node.attributes), frozenset({RAW_EXEC, *(node.drivers or ())}))
        for node in agents
        if is_own_agent(node)
    }
    texts = dict.fromkeys(
        lack.text
        for lack in lacks
        if any(
            lack.feature not in features and lack.drivers <= drivers
            for features, drivers in kinds
        )
    )
    if asks_more and kinds:
        texts |= dict.fromkeys(_limits_passed(job, list(filter(is_own_agent, agents))))
    if texts:
        yield NOT_ON_OWN_AGENT.format("; ".join(texts))


def _limits_passed(job: Job, agents: list[Node]) -> Iterator[str]:
    """Yield a phrase for each way in which the settings of some of `agents` restrict the job."""
    groups = job.task_groups
    limit_ns = min(kill_timeout_ns_max(node.attributes) for node in agents)
    if any(task.kill_timeout > limit_ns for group in groups for task in group.tasks):
        yield f"cuts kill_timeout to {format_duration(limit_ns)} (its -max-kill-timeout)"
    users = set(map(agent_user, agents)) - {ROOT}
    allowed = {tuple(task_users(node.attributes)) for node in agents} - {()}
    for name in (name for group in groups for name in users_of(group)):
        if users - {name}:
            yield f"is not root, and gets no task of the user {_quoted(name)}"
            return
        if any(name not in each for each in allowed):
            yield f"gets no task of the user {_quoted(name)} without -allow-user"
            return


class _Lack(NamedTuple):
    """Something that a group asks for, and that nodestate's agent does not do without `feature`.

    `feature` is `""` if no agent does it. `drivers` are the group's drivers, and `text` is the
    phrase for the warning.
    """

    text: str
    feature: str
    drivers: frozenset[str]


def _lacks_of_own_agent(job: Job) -> list[_Lack]:
    """Return what the job asks for that nodestate's agent may be unable to do, or may ignore."""
    found: dict[_Lack, None] = {}
    for group in job.task_groups:
        networks = group.networks or ()
        has_names = any(one.dns or one.hostname for one in networks)
        lacks_dns = any("dns" not in traits_of(task.driver).can for task in group.tasks)
        asked: list[tuple[str, str, object]] = [
            ("ignores dns and hostname", "", has_names and lacks_dns),
        ]
        asked += (
            (f"gets no task with {demand.text}", demand.feature, True)
            for demand in demands_of(job, group)
        )
        for feature, reason in later_demands(job, group).items():
            text = f"gets no new allocation, since {reason}"
            if feature in WAIVED:
                text += ", but a job from 0.3.0 or older runs without it"
            asked.append((text, feature, feature in LATER_FEATURES))
        asked += (
            (f"ignores a service's {key}", "", value_at(service, key))
            for services in (group.services, *(one.services for one in group.tasks))
            for service in dicts_in(services)
            for key in ("EnableTagOverride", "TaggedAddresses")
        )
        for task in group.tasks:
            mounts = dicts_in(task.volume_mounts)
            has_label = any(value_at(one, "SELinuxLabel") for one in mounts)
            wants_token = task.identity and (task.identity.env or task.identity.file)
            asked += [
                ("gives no task a token", IDENTITY, wants_token),
                ("ignores selinux_label", SELINUX_LABEL, has_label),
                ("reserves no cores, only their MHz", "", task.resources.cores),
                (
                    "enforces no memory_max without -task-cgroups and cgroup v2",
                    MEMORY_LIMITS,
                    "memory_max" not in traits_of(task.driver).can
                    and task.resources.memory_max_mb,
                ),
            ]
        drivers = frozenset(task.driver for task in group.tasks)
        found |= dict.fromkeys(
            _Lack(text, feature, drivers) for text, feature, value in asked if value
        )
        if len(found) >= LACKS_MAX:
            break
    return list(found)
