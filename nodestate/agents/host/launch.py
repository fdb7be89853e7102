"""Checks a job's task and plans its launch: the command, environment, user and directories."""

import math
import os
import pwd
import re
import signal
import sys
from base64 import b64decode
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

from nodestate.agents.assignments import Assignment
from nodestate.agents.environment import (
    NOT_IN_A_NAME,
    environment_of,
    node_variables,
)
from nodestate.agents.host.lifecycle.steps import ending_wait_s_max, kill_timeout_s
from nodestate.agents.host.supervisor import Launch
from nodestate.agents.host.tree import SECRETS, SHARED
from nodestate.errors import NodestateError
from nodestate.jobspec.agent_support import (
    task_users,
    why_own_agent_fails,
    why_own_agent_refuses_payload,
)
from nodestate.jobspec.batch import payload_file
from nodestate.jobspec.drivers import traits_of
from nodestate.jobspec.features import features_of, why_task_lacks
from nodestate.jobspec.interpolation import filled_config, why_name_is_unknown
from nodestate.model.job import Task

INHERITED: Final = ("PATH", "HOME", "USER", "LANG", "LC_ALL", "TZ")
"""The only variables that tasks inherit from the agent, whose environment may hold its token."""

IN_A_CONTAINER: Final = {
    "NOMAD_ALLOC_DIR": "/alloc",
    "NOMAD_TASK_DIR": "/local",
    "NOMAD_SECRETS_DIR": "/secrets",
}
_ONLY_CLEANED: Final = re.compile(r"\ANOMAD_(ADDR|IP|PORT|HOST_PORT|META)_|[=\0]")


class LaunchError(NodestateError):
    """A task cannot be started, and trying again would not help."""


class RawExecConfig(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The `config` of a `raw_exec` task."""

    command: str
    args: list[str | int | float] | None = None
    work_dir: str | None = None


def plan_launch(  # noqa: PLR0913  the last four are options
    assignment: Assignment,
    task: Task,
    node: Mapping[str, Any],
    directory: Path,
    kill_timeout_s_max: float = math.inf,
    *,
    secrets: Mapping[str, str] = {},
    last_user: int | None = None,
    is_for_stop: bool = False,
    is_for_start: bool = False,
) -> Launch:
    """Return how to run a task in its allocation's `directory`, or raise `LaunchError`.

    For a container the command and the user are left to its driver.
    """
    if not is_for_stop:  # `node stop-tasks` knows nothing of what the node allows
        _check(assignment, task, node)
    traits = traits_of(task.driver)
    is_container = traits.has_image
    kill_signal = signal.Signals.__members__.get(task.kill_signal.upper() or "SIGINT")
    if kill_signal is None:
        raise LaunchError(f'kill_signal "{task.kill_signal}" is unknown here')
    own, allowed = directory / task.name, task_users(node.get("Attributes"))
    user = None if is_container else _user(task, allowed, last_user)

    inherited = () if is_container else INHERITED
    environment = {name: os.environ[name] for name in inherited if name in os.environ}
    if user is not None:
        environment |= {"HOME": user.pw_dir, "USER": user.pw_name}
    environment |= IN_A_CONTAINER if traits.has_own_paths else folder_variables(own)
    environment = environment_of(assignment, task, node, environment, secrets)
    of_node = node_variables(assignment, node, secrets)
    config = None if is_container else _config(task, environment, of_node)
    spelled = {
        spelling: text
        for name, text in environment.items()
        for spelling in _spellings(name, is_container=is_container)
    }
    # Only at a start: a task that an earlier release has started must go on.
    if is_for_start and (
        why := why_name_is_unknown(task.config, environment | spelled, of_node)
    ):
        raise LaunchError(why)
    logs = task.log_config
    return Launch(
        command=[config.command, *map(str, config.args or ())] if config else [],
        environment=spelled,
        directory=str(own),
        user=user.pw_uid if user else None,
        group=user.pw_gid if user else None,
        groups=os.getgrouplist(user.pw_name, user.pw_gid) if user else None,
        logs="" if logs.disabled else str(directory / SHARED / "logs" / task.name),
        log_files_max=max(logs.max_files, 1),
        log_bytes_max=max(logs.max_file_size_mb, 1) << 20,
        kill_signal=kill_signal,
        # A supervisor or Docker stops a task by itself only if the agent or the machine ends.
        kill_timeout_s=kill_timeout_s(task, ending_wait_s_max(kill_timeout_s_max)),
        owns_files=bool(allowed and user),
        secrets=dict(secrets),
        work_dir=(config.work_dir if config else None) or "",
    )


def folder_variables(own: Path) -> dict[str, str]:
    """Return the variables that name a task's directories, with their paths on the machine.

    `own` is the task's directory. A task in a container may see other paths.
    """
    return {
        "NOMAD_ALLOC_DIR": str(own.parent / SHARED),
        "NOMAD_TASK_DIR": str(own / "local"),
        "NOMAD_SECRETS_DIR": str(own / SECRETS),
    }


def _spellings(name: str, *, is_container: bool) -> Iterator[str]:
    """Yield the names under which a task gets an environment variable.

    For `a-b` these may be `a-b` itself, in the cases where Nomad keeps it, and `a_b`, which a shell
    can read.
    """
    can_encode = name.isascii() or sys.getfilesystemencoding() == "utf-8"
    is_kept = (is_container or can_encode) and not _ONLY_CLEANED.search(name)
    if is_kept:
        yield name
    if not (is_kept and is_container) or name.startswith("NOMAD_"):
        yield NOT_IN_A_NAME.sub("_", name)


def _config(
    task: Task, environment: Mapping[str, str], of_node: Mapping[str, str]
) -> RawExecConfig:
    filled = filled_config(task.config or {}, environment, of_node)
    try:
        return msgspec.convert(filled, RawExecConfig)
    except msgspec.ValidationError as error:
        raise LaunchError(f"config takes command, args and work_dir: {error}") from None


class Payload(NamedTuple):
    """The payload of a dispatched job, and the path of its file in the task's directory."""

    path: Path
    content: bytes


def plan_payload(assignment: Assignment, task: Task) -> Payload | None:
    """Return the file that a task of a dispatched job asks for, or raise `LaunchError`."""
    job, name = assignment.job, payload_file(task)
    if job is None or not job.dispatched or not name:
        return None
    if reason := why_own_agent_refuses_payload(task):
        raise LaunchError(reason)
    path = Path(os.path.normpath(f"local/{name}"))
    try:
        os.fsencode(path)
    except UnicodeEncodeError:
        raise LaunchError(f'the agent\'s locale cannot encode "{name}"') from None
    return Payload(path, b64decode(job.payload or ""))


def _check(assignment: Assignment, task: Task, node: Mapping[str, Any]) -> None:
    if task.driver not in node["Drivers"]:
        raise LaunchError(f'driver "{task.driver}" is not enabled on this node')
    # The scheduler places no such task here, but a stored allocation may have one.
    if reason := why_own_agent_fails(task):
        raise LaunchError(reason)
    job, group = assignment.as_job(), assignment.group
    features = features_of(node.get("Attributes"))
    if group and (reason := why_task_lacks(job, group, task, features)):
        raise LaunchError(reason)
    try:
        os.fsencode(task.name)
    except UnicodeEncodeError:
        raise LaunchError(f'the agent\'s locale cannot encode "{task.name}"') from None


def _user(
    task: Task, allowed: list[str], last_user: int | None
) -> pwd.struct_passwd | None:
    """Return the user to run a task as, or `None` for the agent's own user.

    On a node with `allowed` users, a task that has run before keeps its user, `last_user`.
    """
    if not allowed:
        return other_user(task.user)
    if last_user is not None:
        with suppress(KeyError):
            return other_user(task.user or pwd.getpwuid(last_user).pw_name)
    if task.user and task.user not in allowed:
        raise LaunchError(f'user "{task.user}" needs -allow-user on this node')
    return other_user(task.user or allowed[0])


def other_user(name: str) -> pwd.struct_passwd | None:
    """Look up a user to run a task as; return `None` for no name, or for the agent's own user."""
    if not name:
        return None
    try:
        user = pwd.getpwnam(name)
    except KeyError, ValueError:
        raise LaunchError(f'user "{name}" does not exist on this node') from None
    if user.pw_uid == os.geteuid():
        return None
    if os.geteuid() != 0:
        raise LaunchError(f'user "{name}" needs an agent that runs as root')
    return user
