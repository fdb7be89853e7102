"""Validates a job, and reports all its faults at once, in Nomad's words."""

from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import Any, Final

from nodestate.errors import RequestError
from nodestate.jobspec.batch import validate_parent
from nodestate.jobspec.constraints import DISTINCT_HOSTS, DISTINCT_PROPERTY, OPERANDS
from nodestate.model.decoding import dicts_in, list_at, value_at
from nodestate.model.encoding import encode_json
from nodestate.model.job import (
    BEST_SCORE,
    JOB_COUNT_MAX,
    KEEP_ORIGINAL,
    KEEP_REPLACEMENT,
    LONGEST_RUNNING,
    NAME_LENGTH_MAX,
    POSTSTART,
    POSTSTOP,
    PRESTART,
    PRIORITY_MAX,
    Affinity,
    Constraint,
    EphemeralDisk,
    Job,
    JobType,
    MigrateStrategy,
    ReschedulePolicy,
    Resources,
    RestartPolicy,
    Scaling,
    Task,
    TaskGroup,
    UpdateStrategy,
)
from nodestate.model.node import PORT_MAX, NetworkResource
from nodestate.model.text import fault_list, format_duration

DATACENTERS_MAX: Final = 250
"""The maximum number of datacenters in a job: each node is matched against all of them, and each
allocation's metrics list them."""
GROUPS_MAX: Final = 250
"""The maximum number of groups in a job: the scheduler checks every group against every node."""
TASKS_MAX: Final = 1_000
"""The maximum number of tasks in a job: the job is sent with each of its allocations."""
REPEATED_BYTES_MAX: Final = 64 << 10
"""The maximum JSON size of a group's names, networks and ports, which every allocation of the group
repeats."""
REPEATED_BYTES_OF_JOB_MAX: Final = 256 << 20
"""The maximum JSON size of the names, networks and ports in all allocations of a job together. It
is limited because one list shows all these allocations."""
PORTS_MAX: Final = 1_000
"""The maximum number of ports in a group: each is checked or searched for on every candidate
node."""
CONDITIONS_MAX: Final = 250
"""The maximum number of constraints, affinities and spreads in a job: each is checked against every
node."""
CONDITION_CHARACTERS_MAX: Final = 65_536
"""The maximum total length of a job's constraints, affinities and spreads."""
FAULTS_MAX: Final = 100
"""The maximum number of faults that are listed for one group or task; its validation stops
there."""
CPU_MIN: Final = 1
MEMORY_MIN_MB: Final = 10
DISK_MIN_MB: Final = 10
MBITS_MIN: Final = 0
RESTART_INTERVAL_MIN_NS: Final = 5_000_000_000
RESCHEDULE_INTERVAL_MIN_NS: Final = 15_000_000_000
RESCHEDULE_DELAY_MIN_NS: Final = 5_000_000_000

PAYLOAD: Final = "job can't be submitted with a payload, only dispatched"
CORE: Final = "job type cannot be core"
MORE_FAULTS: Final = "There are more errors"

_IN_ALL: Final = "of the job, its groups and its tasks"
_HEALTH_CHECKS: Final = ("checks", "task_states")
_RECONCILE: Final = ("", BEST_SCORE, LONGEST_RUNNING, KEEP_ORIGINAL, KEEP_REPLACEMENT)
_UINT64_MAX: Final = 2**64 - 1
_UINT64_DIGITS: Final = 20
_DELAY_FUNCTIONS: Final = ("constant", "exponential", "fibonacci")
_NEED_NO_R_TARGET: Final = (DISTINCT_HOSTS, DISTINCT_PROPERTY, "is_set", "is_not_set")


def refuse_submission(job: Job) -> str:
    """Return why this kind of job cannot be submitted, `""` if it can."""
    if str(job.type) == "_core":
        return CORE
    return PAYLOAD if job.payload else ""


def faults_of(job: Job) -> list[str]:
    """Return the validation errors of a job whose defaults are filled in."""
    return [*_validate_job(job), *_validate_groups(job), *validate_parent(job)]


def _nested(head: str, faults: Iterable[str]) -> Iterator[str]:
    """Yield a single fault that lists `faults` under `head`, or nothing if there are none."""
    found = list(islice(faults, FAULTS_MAX + 1))
    if len(found) > FAULTS_MAX:
        found[-1] = MORE_FAULTS
    if found:
        yield f"{head} validation failed: {fault_list(found)}"


# Limits on counts, checked on the JSON of a job as it was sent


class OversizedJobError(RequestError):
    """A job is over a limit, and was read no further."""

    def __init__(self, fault: str) -> None:
        super().__init__(fault_list([fault]))
        self.fault = fault


def check_counts(body: dict[str, Any]) -> None:
    """Raise `OversizedJobError` if the `Job` of a request's JSON is over a limit.

    Filling in and validating a job far over its limits would stop the server for seconds.
    Whatever is refused here is also a fault for `faults_of`.
    """
    if fault := next(_validate_counts(value_at(body, "Job")), ""):
        raise OversizedJobError(fault)


def _validate_counts(job: object) -> Iterator[str]:
    """Yield a fault for each list or name in a job's JSON that is over its limit.

    Each list is counted before it is traversed, and the caller stops at the first fault.
    """
    datacenters, groups = list_at(job, "Datacenters"), list_at(job, "TaskGroups")
    yield from _validate_number("datacenters", len(datacenters), DATACENTERS_MAX)
    yield from _validate_number("task groups", len(groups), GROUPS_MAX)
    tasks = _items_at(groups, "Tasks")
    yield from _validate_number("tasks", len(tasks), TASKS_MAX)
    yield from _validate_sent_names("job task group", groups)
    for group in dicts_in(groups):
        head = f"Task group {value_at(group, 'Name') or ''}"
        yield from _nested(head, islice(_validate_group_counts(group), 1))
    conditions = _items_at([job, *groups, *tasks], "Constraints", "Affinities")
    conditions += _items_at([job, *groups], "Spreads")
    yield from _validate_condition_count(len(conditions))


def _validate_group_counts(group: object) -> Iterator[str]:
    tasks = list_at(group, "Tasks")
    yield from _validate_sent_names("task", tasks)
    resources = (value_at(task, "Resources") for task in dicts_in(tasks))
    networks = _items_at([group, *resources], "Networks")
    # So many networks are over `REPEATED_BYTES_MAX`, even without a port.
    yield from _validate_number("networks", len(networks), PORTS_MAX, "Task group")
    ports = _items_at(networks, "ReservedPorts", "DynamicPorts")
    faults = _validate_number("ports", len(ports), PORTS_MAX, "Task group")
    yield from _nested("Task group network", faults)


def _validate_sent_names(what: str, blocks: list[Any]) -> Iterator[str]:
    """Yield a fault for each name that is too long.

    Names are checked early, since warnings and faults repeat them for each task or port.
    """
    for number, block in enumerate(dicts_in(blocks), 1):
        if isinstance(name := value_at(block, "Name"), str):
            yield from _validate_length(f"Name of {what} {number}", name)


def _items_at(blocks: list[Any], *keys: str) -> list[Any]:
    return list(
        chain.from_iterable(list_at(one, key) for one in blocks for key in keys)
    )


# Job


def _validate_job(job: Job) -> Iterator[str]:
    if not job.region:
        yield "Missing job region"
    yield from _validate_job_id(job)
    if not job.name:
        yield "Missing job name"
    yield from _validate_length("Job name", job.name)
    if not job.namespace:
        yield "Job must be in a namespace"
    yield from _validate_length("Job namespace", job.namespace)
    yield from _validate_type(job)
    if not 1 <= job.priority <= PRIORITY_MAX:
        yield f"job priority must be between [1, {PRIORITY_MAX}]"
    if "" in job.datacenters:
        yield "Job datacenter must be non-empty string"
    yield from _validate_number("datacenters", len(job.datacenters), DATACENTERS_MAX)
    yield from _validate_length(
        "Job datacenter", max(job.datacenters, key=len, default="")
    )
    yield from _validate_constraints(job.constraints)
    yield from _validate_preferences(job, job)
    if not job.task_groups:
        yield "Missing job task groups"
    yield from _validate_number("task groups", len(job.task_groups), GROUPS_MAX)
    count = sum(max(group.count, 0) for group in job.task_groups)
    count += sum(max(one.update.canary, 0) for one in job.task_groups if one.update)
    if count > JOB_COUNT_MAX:
        yield f"total count was greater than job_max_count: {count} > {JOB_COUNT_MAX}"
    tasks = sum(len(group.tasks) for group in job.task_groups)
    yield from _validate_number("tasks", tasks, TASKS_MAX)
    yield from _validate_allocation_sizes(job)
    yield from _validate_conditions(job)


def _validate_allocation_sizes(job: Job) -> Iterator[str]:
    """Yield a fault if a group's allocations are too large, or all of the job's are together."""
    total = 0
    for group in job.task_groups:
        names = [job.id, job.name, group.name, *(task.name for task in group.tasks)]
        networks = [network for _, network in _networks(group)]
        byte_count = len(encode_json([names, networks]))
        total += byte_count * max(group.count, 0)
        if byte_count > REPEATED_BYTES_MAX:
            yield (
                f"Names, networks and ports of task group {group.name} have {byte_count} "
                f"bytes, at most {REPEATED_BYTES_MAX} are allowed"
            )
    if total > REPEATED_BYTES_OF_JOB_MAX:
        yield (
            f"Names, networks and ports of all allocations have {total} bytes, "
            f"at most {REPEATED_BYTES_OF_JOB_MAX} are allowed"
        )


def _validate_condition_count(count: int) -> Iterator[str]:
    if count > CONDITIONS_MAX:
        yield (
            f"There are {count} constraints, affinities and spreads {_IN_ALL}, "
            f"at most {CONDITIONS_MAX} are allowed"
        )


def _validate_conditions(job: Job) -> Iterator[str]:
    lengths = list(_condition_lengths(job))
    yield from _validate_condition_count(len(lengths))
    if sum(lengths) > CONDITION_CHARACTERS_MAX:
        yield (
            f"Constraints, affinities and spreads {_IN_ALL} have {sum(lengths)} characters, "
            f"at most {CONDITION_CHARACTERS_MAX} are allowed"
        )


def _condition_lengths(job: Job) -> Iterator[int]:
    spread_out: list[Job | TaskGroup] = [job, *job.task_groups]
    blocks: list[Job | TaskGroup | Task] = [*spread_out]
    blocks += (task for group in job.task_groups for task in group.tasks)
    for block in blocks:
        asked: list[Constraint | Affinity] = [*(block.constraints or ())]
        asked += block.affinities or ()
        for each in asked:
            yield len(each.l_target) + len(each.operand) + len(each.r_target)
    spreads = [each for block in spread_out for each in block.spreads or ()]
    for spread in spreads:
        values = (target.value for target in spread.spread_target or ())
        yield len(spread.attribute) + sum(map(len, values))


def _validate_job_id(job: Job) -> Iterator[str]:
    if not job.id:
        yield "Missing job ID"
    elif " " in job.id:
        yield "Job ID contains a space"
    elif "\0" in job.id:
        yield "Job ID contains a null character"
    yield from _validate_length("Job ID", job.id)


def _validate_length(what: str, name: str) -> Iterator[str]:
    if len(name) > NAME_LENGTH_MAX:
        yield f"{what} has {len(name)} characters, at most {NAME_LENGTH_MAX} are allowed"


def _validate_number(
    what: str, number: int, number_max: int, owner: str = "Job"
) -> Iterator[str]:
    if number > number_max:
        yield f"{owner} has {number} {what}, at most {number_max} are allowed"


def _validate_type(job: Job) -> Iterator[str]:
    if not job.type:
        yield "Missing job type"
    elif job.type not in tuple(JobType):
        yield f'Invalid job type: "{job.type}"'


def _validate_preferences(job: Job, block: Job | TaskGroup | Task) -> Iterator[str]:
    if not job.type.is_daemon:
        return
    if block.affinities:
        yield "System jobs may not have an affinity block"
    if not isinstance(block, Task) and block.spreads:
        yield "System jobs may not have a spread block"


def _validate_groups(job: Job) -> Iterator[str]:
    numbers: dict[str, int] = {}
    for number, group in enumerate(job.task_groups, 1):
        if not group.name:
            yield f"Job task group {number} missing name"
        elif group.name in numbers:
            yield (
                f"Job task group {number} redefines '{group.name}' "
                f"from group {numbers[group.name]}"
            )
        else:
            numbers[group.name] = number
        yield from _validate_length(f"Name of job task group {number}", group.name)
        if job.type.is_daemon and group.count > 1:
            yield (
                f"Job task group {group.name} has count {group.count}. "
                "Count cannot exceed 1 with system scheduler"
            )
    for group in job.task_groups:
        yield from _nested(f"Task group {group.name}", _validate_group(job, group))


# Group


def _validate_group(job: Job, group: TaskGroup) -> Iterator[str]:
    if group.count < 0:
        yield "Task group count can't be negative"
    if not group.tasks:
        # Nomad would add a task to a group that has only a Connect gateway.
        has_connect = any(value_at(one, "Connect") for one in dicts_in(group.services))
        reason = ": Consul Connect is not supported" if has_connect else ""
        yield f"Missing tasks for task group{reason}"
    yield from _validate_constraints(group.constraints)
    yield from _validate_preferences(job, group)
    if group.restart_policy is None:
        yield f"Task Group {group.name} should have a restart policy"
    else:
        yield from _validate_restart(group.restart_policy)
    yield from _validate_rescheduling(job, group)
    if group.ephemeral_disk.size_mb < DISK_MIN_MB:
        yield f"minimum DiskMB value is {DISK_MIN_MB}; got {group.ephemeral_disk.size_mb}"
    yield from _validate_update_and_migrate(job, group)
    yield from _validate_disconnect(job, group)
    if group.scaling is not None:
        yield from _nested(
            "Task group scaling policy",
            (
                f"Scaling policy invalid: {one}"
                for one in _validate_scaling(group.scaling, group.count)
            ),
        )
    yield from _validate_task_names(group)
    yield from _nested("Task group network", _validate_ports(group))
    for name, volume in sorted((group.volumes or {}).items()):
        if volume.type == "csi":
            yield f"Volume {name} has unrecognised type csi: CSI is not supported"
        elif volume.type != "host":
            yield f"Volume {name} has unrecognised type {volume.type}"
        if not volume.source:
            yield f"Volume {name} has an empty source"
    for task in group.tasks:
        faults = _validate_task(job, task, group.ephemeral_disk)
        yield from _nested(f"Task {task.name}", faults)


def _validate_restart(policy: RestartPolicy) -> Iterator[str]:
    if policy.mode not in ("delay", "fail"):
        yield f'Unsupported restart mode: "{policy.mode}"'
        return
    if policy.attempts == 0 and policy.mode != "fail":
        yield f'Restart policy "{policy.mode}" with 0 attempts is ambiguous'
    if policy.interval < RESTART_INTERVAL_MIN_NS:
        yield (
            f"Interval can not be less than {_duration(RESTART_INTERVAL_MIN_NS)} "
            f"(got {_duration(policy.interval)})"
        )
    if policy.attempts * policy.delay > policy.interval:
        yield (
            f"Restart policy can't restart the TaskGroup {policy.attempts} times in an "
            f"interval of {_duration(policy.interval)} with a delay of {_duration(policy.delay)}"
        )


def _validate_rescheduling(job: Job, group: TaskGroup) -> Iterator[str]:
    policy = group.reschedule_policy
    if job.type.is_daemon:
        if policy is not None:
            yield "System jobs should not have a reschedule policy"
    elif policy and (policy.attempts > 0 or policy.unlimited):
        yield from _validate_reschedule_policy(policy)


def _validate_reschedule_policy(policy: ReschedulePolicy) -> Iterator[str]:
    if policy.attempts > 0 and policy.unlimited:
        yield (
            f"Reschedule Policy with Attempts = {policy.attempts}, Interval = "
            f"{_duration(policy.interval)}, and Unlimited = true is ambiguous"
        )
    if policy.delay_function not in _DELAY_FUNCTIONS:
        names = " ".join(f'"{name}"' for name in _DELAY_FUNCTIONS)
        yield f'Invalid delay function "{policy.delay_function}", must be one of [{names}]'
        return
    if policy.delay < RESCHEDULE_DELAY_MIN_NS:
        yield _too_short("Delay", RESCHEDULE_DELAY_MIN_NS, policy.delay)
    if policy.delay_function != "constant" and policy.max_delay < policy.delay:
        yield (
            f"Max Delay cannot be less than Delay {_duration(policy.delay)} "
            f"(got {_duration(policy.max_delay)})"
        )
    if policy.unlimited:
        return
    if policy.interval < RESCHEDULE_INTERVAL_MIN_NS:
        yield _too_short("Interval", RESCHEDULE_INTERVAL_MIN_NS, policy.interval)
    elif _span_ns(policy) > policy.interval:
        yield (
            f"Reschedule Policy can't have {policy.attempts} attempts in an interval of "
            f"{_duration(policy.interval)} and initial delay {_duration(policy.delay)} for the "
            f'"{policy.delay_function}" delay function'
        )


def _too_short(name: str, least_ns: int, found_ns: int) -> str:
    return (
        f"{name} cannot be less than {_duration(least_ns)} (got {_duration(found_ns)})"
    )


def _span_ns(policy: ReschedulePolicy) -> int:
    """Return how long all attempts take; stops adding once that exceeds the interval."""
    # A delay of zero or less never reaches `max_delay`: the loop would run `attempts` times.
    if policy.delay_function == "constant" or policy.delay <= 0:
        return policy.attempts * policy.delay
    before, delay, span, left = 0, policy.delay, 0, policy.attempts
    while left and span <= policy.interval:
        if delay >= policy.max_delay:
            return span + left * policy.max_delay
        span += delay
        left -= 1
        is_doubled = policy.delay_function == "exponential"
        before, delay = delay, delay + (delay if is_doubled else before)
    return span


def _validate_update_and_migrate(job: Job, group: TaskGroup) -> Iterator[str]:
    # A block of zeros is how some clients write that there is none.
    if group.update is not None and group.update != UpdateStrategy():
        faults = [
            *_validate_update(group.update),
            *_validate_update_times(group.update),
        ]
        if faults:
            yield fault_list(faults)
    if job.type is JobType.SERVICE:
        if group.migrate is not None:
            yield from _validate_migration(group.migrate)
        return
    if group.update is not None and not job.type.is_daemon:
        yield f'Job type "{job.type}" does not allow update block'
    if group.migrate is not None:
        yield f'Job type "{job.type}" does not allow migrate block'


def _validate_update(update: UpdateStrategy) -> Iterator[str]:
    if update.health_check not in (*_HEALTH_CHECKS, "manual"):
        yield f'Invalid health check given: "{update.health_check}"'
    if update.max_parallel < 0:
        yield f"Max parallel can not be less than zero: {update.max_parallel} < 0"
    if update.canary < 0:
        yield f"Canary count can not be less than zero: {update.canary} < 0"
    if update.auto_promote and update.canary == 0:
        yield "Auto Promote requires a Canary count greater than zero"


def _validate_update_times(update: UpdateStrategy) -> Iterator[str]:
    least, healthy = update.min_healthy_time, update.healthy_deadline
    progress = update.progress_deadline
    if least < 0:
        yield f"Minimum healthy time may not be less than zero: {_duration(least)}"
    if healthy <= 0:
        yield f"Healthy deadline must be greater than zero: {_duration(healthy)}"
    if progress < 0:
        yield f"Progress deadline must be zero or greater: {_duration(progress)}"
    if least >= healthy:
        yield (
            "Minimum healthy time must be less than healthy deadline: "
            f"{_duration(least)} > {_duration(healthy)}"
        )
    if progress and progress <= healthy:
        yield (
            "Healthy deadline must be less than progress deadline: "
            f"{_duration(healthy)} > {_duration(progress)}"
        )
    if update.stagger <= 0:
        yield f"Stagger must be greater than zero: {_duration(update.stagger)}"


def _validate_scaling(scaling: Scaling, count: int) -> Iterator[str]:
    if scaling.type != "horizontal":
        yield f'scaling policy type "{scaling.type}" is not valid'
    if not isinstance(scaling.policy, dict | None):
        yield "Policy must be an object"
    if scaling.max < 0:
        yield "maximum count must be specified and non-negative"
    elif scaling.max < scaling.min:
        yield "maximum count must not be less than minimum count"
    if scaling.min < 0:
        yield "minimum count must be specified and non-negative"
    if count > scaling.max:
        yield "task group count must not be greater than maximum count in scaling policy"
    if count < scaling.min:
        yield "task group count must not be less than minimum count in scaling policy"


def _validate_disconnect(job: Job, group: TaskGroup) -> Iterator[str]:
    has_older = group.max_client_disconnect or group.stop_after_client_disconnect
    if group.disconnect is not None and has_older:
        yield (
            "Task group cannot be configured with both disconnect and "
            "max_client_disconnect or stop_after_client_disconnect"
        )
    block = group.on_disconnect
    stop_after = block.stop_on_client_after or 0
    if block.lost_after and stop_after:
        yield (
            "Task group cannot be configured with both max_client_disconnect and "
            "stop_after_client_disconnect"
        )
    if block.lost_after < 0:
        yield "max_client_disconnect cannot be negative"
    if stop_after < 0:
        yield "stop_after_client_disconnect must be a positive value"
    if stop_after and job.type.runs_on_every_node:
        yield "stop_after_client_disconnect can only be set in batch and service jobs"
    if block.reconcile not in _RECONCILE:
        yield f'Invalid reconcile option: "{block.reconcile}"'


def _validate_migration(strategy: MigrateStrategy) -> Iterator[str]:
    if strategy.max_parallel < 0:
        yield f"MaxParallel must be >= 0 but found {strategy.max_parallel}"
    if not strategy.health_check:
        yield "Missing HealthCheck"
    elif strategy.health_check not in _HEALTH_CHECKS:
        yield f'Invalid HealthCheck: "{strategy.health_check}"'
    least, most = strategy.min_healthy_time, strategy.healthy_deadline
    if least < 0:
        yield f"MinHealthyTime is {_duration(least)} and must be >= 0"
    if most < 0:
        yield f"HealthyDeadline is {_duration(most)} and must be >= 0"
    if least >= most >= 0:
        yield "MinHealthyTime must be less than HealthyDeadline"


def _validate_task_names(group: TaskGroup) -> Iterator[str]:
    numbers: dict[str, int] = {}
    for number, task in enumerate(group.tasks, 1):
        if not task.name:
            yield f"Task {number} missing name"
        elif task.name in numbers:
            yield (
                f"Task {number} redefines '{task.name}' from task {numbers[task.name]}"
            )
        else:
            numbers[task.name] = number
        yield from _validate_length(f"Name of task {number}", task.name)
    if sum(task.leader for task in group.tasks) > 1:
        yield "Only one task may be marked as leader"


def _validate_ports(group: TaskGroup) -> Iterator[str]:
    labels: dict[str, str] = {}
    values: dict[tuple[str, int], str] = {}
    for who, network in _networks(group):
        for port in chain(network.reserved_ports or (), network.dynamic_ports or ()):
            if port.label in labels:
                yield f"Port label {port.label} already in use by {labels[port.label]}"
            labels.setdefault(port.label, who)
        for port in network.reserved_ports or ():
            if port.value > PORT_MAX:
                yield f"Port {port.label} ({port.value}) cannot be greater than {PORT_MAX}"
            place = (port.host_network, port.value)
            if place in values:
                yield f"Static port {port.value} already reserved by {values[place]}"
            values.setdefault(place, f"{who}:{port.label}")
    yield from _validate_number("ports", len(labels), PORTS_MAX, "Task group")


def _networks(group: TaskGroup) -> Iterator[tuple[str, NetworkResource]]:
    for network in group.networks or ():
        yield "taskgroup network", network
    for task in group.tasks:
        for network in task.resources.networks or ():
            yield task.name, network


# Task


def _validate_task(job: Job, task: Task, disk: EphemeralDisk) -> Iterator[str]:
    if not task.name:
        yield "Missing task name"
    if "/" in task.name or "\\" in task.name:
        yield "Task name cannot include slashes"
    if not task.driver:
        yield "Missing task driver"
    if faults := list(_validate_resources(task.resources)):
        yield fault_list(faults)
    logs_mb = task.log_config.max_files * task.log_config.max_file_size_mb
    if disk.size_mb <= logs_mb:
        yield (
            f"log storage ({logs_mb} MB) must be less than requested disk capacity "
            f"({disk.size_mb} MB)"
        )
    if task.lifecycle and task.lifecycle.hook not in (PRESTART, POSTSTART, POSTSTOP):
        yield f"Lifecycle validation failed: invalid hook: {task.lifecycle.hook}"
    for number, constraint in enumerate(task.constraints or (), 1):
        yield from _validate_constraint(number, constraint)
        if constraint.operand in (DISTINCT_HOSTS, DISTINCT_PROPERTY):
            yield (
                f"Constraint {number} has disallowed Operand at task level: "
                f"{constraint.operand}"
            )
    yield from _validate_preferences(job, task)


def _validate_minimums(resources: Resources) -> Iterator[str]:
    if resources.cpu < CPU_MIN:
        yield f"minimum CPU value is {CPU_MIN}; got {resources.cpu}"
    if resources.memory_mb < MEMORY_MIN_MB:
        yield f"minimum MemoryMB value is {MEMORY_MIN_MB}; got {resources.memory_mb}"


def _validate_resources(resources: Resources) -> Iterator[str]:
    if faults := list(_validate_minimums(resources)):
        yield fault_list(faults)
    if 0 < resources.memory_max_mb < resources.memory_mb:
        yield (
            f"MemoryMaxMB value ({resources.memory_max_mb}) should be larger than "
            f"MemoryMB value ({resources.memory_mb})"
        )
    for network in resources.networks or ():
        if network.mbits < MBITS_MIN:
            yield f"minimum MBits value is {MBITS_MIN}; got {network.mbits}"


# Constraints


def _validate_constraints(constraints: Iterable[Constraint] | None) -> Iterator[str]:
    for number, constraint in enumerate(constraints or (), 1):
        yield from _validate_constraint(number, constraint)


def _validate_constraint(number: int, constraint: Constraint) -> Iterator[str]:
    yield from _nested(f"Constraint {number}", _validate_operand(constraint))


def _validate_operand(constraint: Constraint) -> Iterator[str]:
    operand = constraint.operand
    if not operand:
        yield "Missing constraint operand"
    elif operand not in OPERANDS:
        yield f'Unknown constraint type "{operand}"'
    elif operand == DISTINCT_PROPERTY and constraint.r_target:
        yield from _validate_property_count(constraint.r_target)
    elif operand not in _NEED_NO_R_TARGET and not constraint.r_target:
        yield f'Operator "{operand}" requires an RTarget'
    if operand != DISTINCT_HOSTS and not constraint.l_target:
        yield "No LTarget provided but is required by constraint"


def _validate_property_count(text: str) -> Iterator[str]:
    """Validate the count of a `distinct_property` constraint."""
    if not (text.isascii() and text.isdigit()):
        reason = "invalid syntax"
    else:
        # Cut short, because `int` refuses thousands of digits.
        count = int(text.lstrip("0")[: _UINT64_DIGITS + 1] or "0")
        if count < 1:
            yield (
                "Distinct Property must have an allowed count of 1 or greater: "
                f"{count} < 1"
            )
        if count <= _UINT64_MAX:
            return
        reason = "value out of range"
    yield (
        f'Failed to convert RTarget "{text}" to uint64: '
        f'strconv.ParseUint: parsing "{text}": {reason}'
    )


def _duration(ns: int) -> str:
    if 0 < abs(ns) < 1_000_000:
        return f"{ns}ns"
    return f"-{format_duration(-ns)}" if ns < 0 else format_duration(ns)
