"""Finds parts of a job that Nomad accepts, but that do not do what they seem to.

A mistake with which the work would run, but wrongly, is a fault: a duration without a unit, or a
secret without its block. One that fails the task on its node, or that could be meant, gets a
warning: a port label that no network has, a wrong key in a driver's config, or a syntax error in a
template. No warning may be a false alarm.
"""

import difflib
import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import cache, partial
from itertools import chain
from typing import Final, NamedTuple

from msgspec.structs import replace

from nodestate.jobspec.blocks import (
    NOMAD,
    Blocks,
    JobService,
    Template,
    blocks_of,
)
from nodestate.jobspec.later_fields import secrets_named
from nodestate.jobspec.template_functions import syntax_fault
from nodestate.model.decoding import dicts_in, list_at
from nodestate.model.encoding import encode_json
from nodestate.model.job import Job, JobAction, JobType, Task, TaskGroup, TaskSecret
from nodestate.model.start_first import META_KEY, why_stateful, wish_of
from nodestate.model.text import NANOSECONDS, lacks_unit, parse_bool

ACTION_CHARACTERS_MAX: Final = 128
SUGGESTED_MAX: Final = 64
"""Limits the work for a "did you mean" suggestion. With more candidate names than this, no
suggestion is made. Each word is also cut to this many characters before it is compared."""


class _Driver(NamedTuple):
    """The keys of a driver's config in Nomad 1.6. A config must have at least one of `needed`."""

    needed: tuple[str, ...]
    optional: str


_MEANT: Final = '; did you mean "{}"?'
_ISOLATION: Final = "pid_mode ipc_mode cap_add cap_drop"
_DRIVERS: Final = {
    "raw_exec": _Driver(("command",), "args work_dir"),
    "exec": _Driver(("command",), f"args work_dir {_ISOLATION}"),
    "java": _Driver(
        ("jar_path", "class"), f"args class_path jvm_options work_dir {_ISOLATION}"
    ),
    "qemu": _Driver(
        ("image_path",),
        "accelerator args drive_interface graceful_shutdown guest_agent port_map",
    ),
    "docker": _Driver(
        ("image",),
        "advertise_ipv6_address args auth auth_soft_fail command cpu_cfs_period "
        "cpu_hard_limit cpuset_cpus devices dns_options dns_search_domains dns_servers "
        "entrypoint extra_hosts force_pull group_add healthchecks hostname "
        "image_pull_timeout init interactive ipv4_address ipv6_address isolation labels "
        "load logging mac_address memory_hard_limit mount mounts network_aliases "
        "network_mode pids_limit port_map ports privileged readonly_rootfs runtime "
        "security_opt shm_size storage_opt sysctl tty ulimit userns_mode uts_mode "
        f"volume_driver volumes work_dir {_ISOLATION}",
    ),
}

_OF_PORT: Final = r"NOMAD_(?:(?:HOST_)?(?:PORT|IP|ADDR)|ALLOC_PORT)_"
_INTERPOLATED: Final = re.compile(
    rf"\$\{{({_OF_PORT})([\w.-]++)\}}|\$({_OF_PORT})(\w++)(?!\$)", re.ASCII
)
"""Matches a port's variable, such as `NOMAD_PORT_http`, written for the agent or for a shell to
fill in."""
_PRINTED: Final = re.compile(
    rf'\{{\{{-? ?env "({_OF_PORT})([\w.-]++)" ?-?\}}\}}', re.ASCII
)
"""Matches a port's variable that a template prints. A variable in a condition does not match: it
may be unset on purpose."""
_NOT_IN_A_NAME: Final = re.compile(r"\W", re.ASCII)
_STEP: Final = r'[-+*/%][-(" ]*+\w++(?:\.\d++)?[)" ]*+'
_SHELLS_TOO: Final = re.compile(rf"(?<!\$)\$\{{(\w++)(?=[+%/])(?:{_STEP})++}}")
"""Matches what both HCL and a shell would expand: `${N+1}`, `${N%10}` and `${N/2}`. A shell refuses
a space after the name, so that form does not match."""
_NUMBER: Final = re.compile(r"[-+]?\d+(\.\d+)?|\$\{[^}]*\}")

_DURATIONS: Final = {
    "update": "stagger min_healthy_time healthy_deadline progress_deadline",
    "migrate": "min_healthy_time healthy_deadline",
    "restart_policy": "interval delay",
    "reschedule_policy": "interval delay max_delay",
    "disconnect": "lost_after stop_on_client_after",
    "": "shutdown_delay kill_timeout max_client_disconnect stop_after_client_disconnect "
    "max_run_duration",
}
"""Maps each block of a job, group or task to the names of its durations that are checked. The key
`""` stands for the job, group or task itself. The durations of health checks are left out:
`agent_support` has a minimum for them."""
_DEADLINES: Final = frozenset({
    "healthy_deadline", "progress_deadline", "max_run_duration",
    "lost_after", "stop_on_client_after", "max_client_disconnect", "stop_after_client_disconnect",
})  # fmt: skip
"""The durations whose end stops work, or gives it up."""


def mistake_faults(job: Job) -> Iterator[str]:
    """Yield each mistake that gets a job refused, with the job, group or task that has it."""
    view = blocks_of(job)
    if view.are_too_many:
        return
    of_job = list(_duration_faults(_durations(job)))
    yield from (f"Job: {fault}" for fault in of_job)
    for group in job.task_groups:
        ports = _Ports(group)
        of_group = list(_faults(group, view.of(group), ports))
        of_group += _undeclared_secrets(
            group.tasks, job.meta, group.meta, group.services
        )
        if group.ephemeral_disk.migrate and wish_of(job, group):
            of_group.append(
                "start_first contradicts ephemeral_disk.migrate: a copy that starts first "
                "has an empty disk"
            )
        # A group inherits the job's update block, and a task the group's restart block.
        for fault in dict.fromkeys(of_group):
            if fault not in of_job:
                yield f'Group "{group.name}": {fault}'
        for task in group.tasks:
            of_task = chain(
                _faults(task, view.of(group, task), ports),
                _secret_block_faults(task),
                _repeated("action", task.actions or ()),
            )
            for fault in dict.fromkeys(of_task):
                if not (fault.startswith("restart.") and fault in of_group):
                    yield f'Task "{group.name}.{task.name}": {fault}'


def _faults(owner: TaskGroup | Task, blocks: Blocks, ports: _Ports) -> Iterator[str]:
    yield from _service_faults(blocks.services, ports)
    yield from _secret_faults(blocks)
    yield from _duration_faults(_durations(owner))
    yield from _duration_faults(_template_durations(blocks.templates))


def mistake_warnings(job: Job) -> Iterator[str]:
    """Yield each likely mistake that is no fault once, with the group or task that has it."""
    view = blocks_of(job)
    if view.are_too_many:
        return
    for group in job.task_groups:
        ports = _Ports(group)
        of_group = chain(
            _warnings(group, None, view.of(group), ports),
            _start_first_faults(job, group),
        )
        yield from (f'Group "{group.name}": {one}' for one in of_group)
        for task in group.tasks:
            for fault in _warnings(group, task, view.of(group, task), ports):
                yield f'Task "{group.name}.{task.name}": {fault}'
            for block in view.of(group, task).templates:
                if fault := syntax_fault(view, block):
                    yield (
                        f'Task "{group.name}.{task.name}": nodestate cannot parse the '
                        f'template for "{block.dest_path}": {fault}'
                    )


def _action_warnings(task: Task) -> Iterator[str]:
    for action in task.actions or ():
        who = f'the action "{action.name[:ACTION_CHARACTERS_MAX]}"'
        if not action.command:
            yield f"{who} has no command"
        if len(action.name) > ACTION_CHARACTERS_MAX:
            yield f"{who} has a name of over {ACTION_CHARACTERS_MAX} characters"


def _repeated(kind: str, blocks: Iterable[JobAction | TaskSecret]) -> Iterator[str]:
    for name, count in Counter(one.name for one in blocks).items():
        if count > 1:
            yield f'the {kind} "{name}" is defined {count} times'


def _secret_block_faults(task: Task) -> Iterator[str]:
    secrets = task.secrets or ()
    yield from _repeated("secret", secrets)
    for one in secrets:
        keys = set(one.config) if isinstance(one.config, dict) else None
        if one.provider == NOMAD and one.config and keys != {"namespace"}:
            yield f'the config of the secret "{one.name}" takes only namespace'
    parts = (task.env, task.meta, task.config, task.artifacts, task.volume_mounts)
    yield from _undeclared_secrets([task], *parts, task.services)


def _undeclared_secrets(tasks: Iterable[Task], *parts: object) -> Iterator[str]:
    """Yield a fault for each secret that `parts` name, and for which none of `tasks` has a block.

    The task would get the text `${secret.NAME.KEY}` as its password.
    """
    declared = {one.name for task in tasks for one in task.secrets or ()}
    for name, key in secrets_named(*parts):
        if name not in declared:
            yield f'${{secret.{name}.{key}}} needs a secret block "{name}"'


def _start_first_faults(job: Job, group: TaskGroup) -> Iterator[str]:
    if any(META_KEY in (task.meta or ()) for task in group.tasks):
        yield f"meta.{META_KEY} has no effect on a task: put it on the group or the job"
    text = (group.meta or {}).get(META_KEY, (job.meta or {}).get(META_KEY))
    if text is not None and parse_bool(text) is None:
        yield f'meta.{META_KEY} is neither "true" nor "false", and counts as false'
    if not wish_of(job, group):
        if group.migrate and group.migrate.start_first:
            yield f"migrate.start_first and meta.{META_KEY} disagree, and false wins"
    elif job.type is not JobType.SERVICE:
        yield "start_first has no effect: only a service job starts first"
    elif group.migrate and not group.migrate.max_parallel:
        yield "start_first has no effect with migrate.max_parallel = 0"
    elif why := why_stateful(group):
        yield f"start_first runs two copies during a drain, though the group has {why}"


class _Ports:
    """Checks references to ports against the port labels that a group and its tasks declare."""

    def __init__(self, group: TaskGroup) -> None:
        self.labels = {port.label for one in group.networks or () for port in one.ports}
        names = set()
        for task in group.tasks:
            own = {
                port.label
                for one in task.resources.networks or ()
                for port in one.ports
            }
            self.labels |= own
            names |= {f"{task.name}_{label}" for label in own}
        self._in_variables = {
            _NOT_IN_A_NAME.sub("_", one) for one in names | self.labels
        }

        # A job may repeat one wrong label many times, and comparing is slow.
        self._suggest = cache(partial(_suggestion, names=self.labels))

    def of_label(self, who: str, label: str) -> Iterator[str]:
        """Yield a fault if no network declares `label`. A number is a port, and needs no label."""
        if label and not (label in self.labels or label.isdigit() or "${" in label):
            yield self._fault(who, label)

    def of_variable(self, prefix: str, label: str) -> Iterator[str]:
        if _NOT_IN_A_NAME.sub("_", label) not in self._in_variables:
            yield self._fault(prefix + label, label)

    def _fault(self, who: str, label: str) -> str:
        text = f'{who} names the port "{label}", which no network block has'
        return text + self._suggest(label)


def _warnings(
    group: TaskGroup, task: Task | None, blocks: Blocks, ports: _Ports
) -> Iterator[str]:
    """Yield each warning of `task` once, or of the group itself if `task` is `None`."""
    # A malformed block has its own warning, and a malformed template may set any variable.
    if "services" in blocks.faults or "templates" in blocks.faults:
        return
    sources = [_variable_faults(group, task, blocks.templates, ports)]
    if task is not None:
        sources.append(_action_warnings(task))
        sources.append(_config_faults(task, ports))
        sources.append(_shell_faults(task, blocks.templates))
    seen: set[str] = set()
    for fault in chain.from_iterable(sources):
        if fault not in seen:
            seen.add(fault)
            yield fault


def _service_faults(services: Sequence[JobService], ports: _Ports) -> Iterator[str]:
    for service in services:
        # Connect adds ports of its own, and has its own warning.
        if service.connect is None:
            who = f'service "{service.name}"'
            yield from ports.of_label(who, service.port_label)
            for check in service.checks or ():
                yield from ports.of_label(f"a check of {who}", check.port_label)
                grace = check.check_restart.grace if check.check_restart else None
                yield from _duration_faults([("check_restart.grace", grace)])


def _secret_faults(blocks: Blocks) -> Iterator[str]:
    """Yield a fault for each secret named in a public part of a service.

    Such a secret is not filled in, because everyone who can read services would see it.
    """
    public = partial(replace, header=None, command="", args=None)
    services = [
        replace(one, checks=[public(x) if x.task_name else x for x in one.checks or ()])
        for one in blocks.services
    ]
    for name, key in secrets_named(services) if services else ():
        yield f"${{secret.{name}.{key}}} is not filled into a service, which is public"


def _variable_faults(
    group: TaskGroup, task: Task | None, templates: Sequence[Template], ports: _Ports
) -> Iterator[str]:
    parts: list[object] = [(task or group).services]
    own: set[str] = set()
    if task is not None:
        parts += (task.config, task.env, task.artifacts)
        own.update(task.env or ())
    for template in templates:
        if template.envvars:
            own.update(
                line.partition("=")[0].strip()
                for line in template.embedded_tmpl.splitlines()
            )
    found = _INTERPOLATED.findall(encode_json(parts).decode())
    found += (one for each in templates for one in _PRINTED.findall(each.embedded_tmpl))
    for groups in found:
        prefix, label = filter(None, groups)
        if prefix + label not in own:
            yield from ports.of_variable(prefix, label)


def _config_faults(task: Task, ports: _Ports) -> Iterator[str]:
    driver, config = _DRIVERS.get(task.driver), task.config or {}
    if driver is None or not isinstance(config, dict):
        return
    known = {*driver.needed, *driver.optional.split()}
    given = {key for key, value in config.items() if value is not None}
    meant = set()
    for key in sorted(given - known):
        meant.add(suggestion := _suggestion(key, known))
        yield f'the driver {task.driver} has no config key "{key}"{suggestion}'
    if given.isdisjoint(driver.needed) and meant.isdisjoint(
        map(_MEANT.format, driver.needed)
    ):
        needed = " or ".join(f'"{one}"' for one in driver.needed)
        yield f"the driver {task.driver} needs {needed} in its config"
    if "ports" in known and isinstance(labels := config.get("ports"), list):
        for label in labels:
            yield from ports.of_label("ports", str(label))
    if "port_map" in known:
        mapped = config.get("port_map")
        for block in dicts_in([mapped] if isinstance(mapped, dict) else mapped):
            for label in block:
                yield from ports.of_label("port_map", label)


def _shell_faults(task: Task, templates: Sequence[Template]) -> Iterator[str]:
    words = [*list_at(task.config, "entrypoint"), *list_at(task.config, "args")]
    words += (config.get("command") for config in dicts_in([task.config]))
    # A single word is no script, and a template may set any variable to a number.
    script = "\n".join(one for one in words if isinstance(one, str) and " " in one)
    env, has_envvars = task.env or {}, any(one.envvars for one in templates)
    for found in _SHELLS_TOO.finditer(script):
        names = re.findall(r"\b(?!NOMAD_)[^\W\d]\w*", found[0])
        assumed = {found[1]: "1"} if has_envvars else {}
        if all(_NUMBER.fullmatch(env.get(x, assumed.get(x, ""))) for x in names):
            advice = "write one more $ for the shell, or spaces around the operator"
            yield f"{found[0]} is computed before a shell sees it: {advice}"
    if re.search(r"printf [^|;&\n]{0,256}?%%\{", script):
        yield "%%{ becomes %{ before printf sees it: write one more %"


def _suggestion(word: str, names: Collection[str]) -> str:
    if len(names) > SUGGESTED_MAX:
        return ""
    by_lower = {one[:SUGGESTED_MAX].lower(): one for one in sorted(names)}
    close = difflib.get_close_matches(
        word[:SUGGESTED_MAX].lower(), by_lower, n=1, cutoff=0.75
    )
    return _MEANT.format(by_lower[close[0]]) if close else ""


def _durations(owner: Job | TaskGroup | Task) -> Iterator[tuple[str, int | None]]:
    """Yield each duration that is too short in a job, group or task, with its name in HCL."""
    for block_name, names in _DURATIONS.items():
        block = getattr(owner, block_name, None) if block_name else owner
        for name in names.split() if block else ():
            ns = getattr(block, name, None)
            if ns and lacks_unit(ns, is_deadline=name in _DEADLINES):
                start = block_name and f"{block_name.removesuffix('_policy')}."
                yield start + name, ns


def _template_durations(
    templates: Sequence[Template],
) -> Iterator[tuple[str, int | None]]:
    for one in templates:
        yield "template.splay", one.splay
        if one.wait is not None:
            yield "template.wait.min", one.wait.min
            yield "template.wait.max", one.wait.max
        if one.change_script is not None:
            yield "template.change_script.timeout", one.change_script.timeout


def _duration_faults(durations: Iterable[tuple[str, int | None]]) -> Iterator[str]:
    for name, ns in durations:
        if ns is not None and lacks_unit(ns):
            yield (
                f"{name} is {ns}ns; a number without a unit means "
                f'nanoseconds, and {ns} seconds are "{ns}s", or {ns * NANOSECONDS} in JSON'
            )
        elif ns and lacks_unit(ns, is_deadline=name.split(".")[-1] in _DEADLINES):
            yield (
                f"{name} is {ns / 1e6:g}ms, and must be at least 1s; "
                "a number without a unit means nanoseconds"
            )
