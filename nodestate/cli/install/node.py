"""`node install` and `node uninstall`, which set up and remove the agent's systemd service."""

import argparse
import asyncio
import os
import re
import shlex
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from msgspec.structs import replace

from nodestate.agents.host.directory import read_identity, replace_file
from nodestate.agents.host.facts import Facts
from nodestate.agents.host.lifecycle.steps import ENDING_WAIT_S_MAX
from nodestate.agents.host.record_file import migrating_names
from nodestate.cli.flags import Flags, repeated, switch
from nodestate.cli.install import resolved, service
from nodestate.cli.install.service import InstalledFile, call
from nodestate.cli.lookup import confirm
from nodestate.cli.node.check_flags import read_checks
from nodestate.cli.node.joining import read_join_token, trusting
from nodestate.cli.node.node_agent import read_spec
from nodestate.cli.node.previews import lost_disks
from nodestate.cli.session import (
    DECLARED,
    CommandError,
    Session,
    command,
    duration_flag,
)
from nodestate.errors import NodestateError
from nodestate.inventory.machines import some_of
from nodestate.model.text import NANOSECONDS
from nodestate.system.portable import exists
from nodestate.system.resolving import ResolvingLoop
from nodestate.system.systemd import LEFT
from nodestate.wire.join_tokens import JoinText

UNIT: Final = Path("/etc/systemd/system/nodestate-node.service")
CONFIG: Final = Path("/etc/nodestate/node.toml")
VARIABLES: Final = Path("/etc/nodestate/node.env")
CONTAINER_ORDER: Final = UNIT.with_name("docker-.scope.d") / "nodestate.conf"
JOIN_FILE: Final = Path("/run/nodestate-join.env")
TASK_USER: Final = "nodestate-task"
PROBE_S_MAX: Final = 10
STOP_SPARE_S: Final = 60
REBOOT_S_MAX: Final = 1800

_DEFAULTS: Final = {
    "data_dir": "/var/lib/nodestate-node",
    "keep_tasks": True,
    "task_user": TASK_USER,
    "task_cgroups": True,
    "drain_on_shutdown": "1m",
}
_CONNECTION: Final = {
    "address": "ADDR",
    "ca_cert": "CACERT",
    "ca_path": "CAPATH",
    "tls_skip_verify": "SKIP_VERIFY",
    **{one: one.upper() for one in ("token", "region", "tls_server_name")},
    **{one: one.upper() for one in ("client_cert", "client_key")},
}
_JOINING: Final = {"join", "join_file"}
_AGENT: Final = DECLARED["node agent"].parser()
_FLAGS: Final = [
    replace(one, text=one.help, default=None) for one in _AGENT.declared.values()
]
"""The flags of `node agent`, each with the default `None`, so that a flag that was given can be
told from one that was not."""
_PARSER: Final = Flags("node agent", _FLAGS)
_AFTER: Final = " docker.service containerd.service dbus.service nodestate.service"
_LINES: Final = f"""\
EnvironmentFile=-{VARIABLES}
EnvironmentFile=-{JOIN_FILE}
# Signals go to the agent alone, so that its tasks keep running.
KillMode=process
TimeoutStopSec={{stop_s}}
TasksMax=infinity
# No sandbox: Docker and the next agent must see this agent's mounts.
"""


@command(
    "node install",
    "-raw-exec -address https://10.0.0.1:4646 -join-file token",
    does="write",
    asks="nobody",
    flags=[
        service.DRY_RUN,
        repeated("unset", "an earlier flag to take away, or one key: meta.rack"),
        *_FLAGS,
    ],
)
def _install(session: Session) -> None:
    """Install this machine's agent as a systemd service.

    The flags of an earlier installation are kept.
    """
    variables = service.read_earlier(session, VARIABLES)
    earlier = _earlier_flags(session, variables)
    settings = _without_unset(session, earlier)
    for name, value in ({"keep_tasks": True} | _given(session.args)).items():
        is_map = isinstance(value, dict)
        settings[name] = settings.get(name, {}) | value if is_map else value
    agent = _checked(session, settings)
    token = read_join_token(agent)
    # A token with a fingerprint brings its own CA. The `ca_*` settings would replace that CA at the
    # agent's next start.
    if token and token.fingerprint:
        settings = {k: v for k, v in settings.items() if not k.startswith("ca_")}
    data = Path(settings["data_dir"])
    files = _files(agent, settings, variables)
    if not (agent.args.raw_exec or agent.args.docker):
        session.console.error(
            "Warning: without -raw-exec or -docker, this node can run no task."
        )
    if session.args.dry_run:
        service.show(session, files, f"make {data}, and the tasks' user if it is new")
        return
    service.require_systemd()
    if service.state_of(UNIT)["ActiveState"] == "active":
        if not earlier.get("keep_tasks") or earlier["data_dir"] != str(data):
            raise CommandError(
                "Tasks would be lost: the running agent has another -data-dir, or no -keep-tasks",
                hint=f"drain the node, and run 'systemctl stop {UNIT.stem}' first",
            )
        if token or any(settings.get(one) != earlier.get(one) for one in _CONNECTION):
            ResolvingLoop.run(_probe(agent, token, data))
    _make_task_user(settings.get("task_user", ""))
    with service.replacing(session, UNIT, files):
        try:
            if token:
                line = f"NODESTATE_JOIN_TOKEN={token.reveal()}\n"
                replace_file(JOIN_FILE, line.encode())
            status = service.start(session, UNIT)
        finally:
            JOIN_FILE.unlink(missing_ok=True)
    session.console.output(f"{UNIT.name} runs: {status}\nIts flags are in {CONFIG}.")
    resolved.configure(agent, is_wanted=bool(agent.args.dns))
    own = settings.get("join_file") or session.args.config or "-"
    if token and own not in {"-", str(CONFIG)}:
        session.console.output(f"Delete any join token in {own}: it is not read again.")
    service.tell_warnings(session, UNIT)


def _without_unset(session: Session, earlier: Mapping[str, Any]) -> dict[str, Any]:
    """Return the earlier settings, without the join token and what `-unset` names."""
    settings = {k: v for k, v in earlier.items() if k not in _JOINING}
    for typed in session.args.unset:
        flag, _, key = typed.lstrip("-").partition(".")
        name = flag.replace("-", "_")
        if name not in vars(session.args):
            raise session.refuse(f'-unset: no flag is called "{name}"')
        values = settings.get(name)
        if not key:
            settings.pop(name, None)
        elif isinstance(values, dict) and key in values:
            settings[name] = {k: v for k, v in values.items() if k != key}
        else:
            session.console.error(f'Warning: -unset: -{flag} has no key "{key}".')
    return settings


def _given(args: argparse.Namespace) -> dict[str, Any]:
    """Return the given flags as the settings of a `-config` file, with absolute paths."""
    settings = {}
    for flag in _FLAGS:
        key = flag.name.replace("-", "_")
        value = getattr(args, flag.stored_as or key)
        if value in (None, []) or key == "config":
            continue
        if flag.metavar in {"<file>", "<dir>"} and value:
            value = os.path.abspath(value)  # noqa: PTH100  keeps links
        settings[key] = dict(value) if flag.kind is dict else value
    return settings


def _from_variables(session: Session, variables: Mapping[str, str]) -> dict[str, Any]:
    session = replace(session, environment=variables)
    texts = {key: session.setting("", name) for key, name in _CONNECTION.items()}
    words = [f"-{key.replace('_', '-')}={text}" for key, text in texts.items() if text]
    return _given(_PARSER.parse(words))


def _earlier_flags(session: Session, variables: str) -> dict[str, Any]:
    """Return the flags to start from: the installed ones, or else the defaults."""
    words, user = service.made_by_hand(session, UNIT)
    text = "" if user else service.read_earlier(session, CONFIG)
    flags = _given(_PARSER.parse([f"-config={CONFIG}"] if text else words))
    found = dict(re.findall(r"""(?m)^\s*(\w+) *= *["']?(.*?)["']?\s*$""", variables))
    flags = _from_variables(session, found) | flags
    if user:
        # The unit was made by hand. Its user stays the tasks' user, since that user owns the tasks'
        # files, including those in host volumes.
        as_before = {"task_user": "" if user == "root" else user, "keep_tasks": False}
        return _DEFAULTS | as_before | flags
    if text.startswith(service.MARK):
        return flags
    shell = _from_variables(session, session.environment)
    shell.pop("token", None)  # the operator's own, and often the management token
    return _DEFAULTS | shell | flags


def _checked(session: Session, settings: Mapping[str, Any]) -> Session:
    """Check the settings as the agent would, and return the session that the agent would run in."""
    args = _AGENT.parse([])
    for key, value in settings.items():
        setattr(args, key, list(value.items()) if isinstance(value, dict) else value)
    if args.task_user == TASK_USER and not service.account(TASK_USER):
        args.task_user = "nobody"
    for name in filter(None, (args.task_user, *args.allow_user)):
        if not (args.task_user and service.account(name)):
            raise session.refuse(f'There is no user "{name}", or -task-user is empty')
    names = session.environment.keys() & {"DOCKER_HOST", "NODESTATE_JOIN_TOKEN"}
    environment = {name: session.environment[name] for name in names}
    agent = replace(session, args=args, environment=environment)
    Facts(replace(read_spec(agent), host_networks=()), Path("/")).read({})
    read_checks(agent)
    agent.client()
    data = Path(args.data_dir)
    if service.has_files(data) and not exists(data / "agent.lock"):
        raise CommandError(
            f"-data-dir {data} has files, but is not an agent's data directory: name an empty one"
        )
    return agent


def _files(session: Session, settings: dict[str, Any], variables: str) -> service.Files:
    kept = {k: v for k, v in settings.items() if k not in _JOINING}
    # The command of a check may hold a password.
    shown = kept | dict.fromkeys(kept.keys() & {"token", "check"}, "(not shown)")
    files = {CONFIG: InstalledFile(service.toml(kept).encode(), service.toml(shown))}
    rest = re.sub(r"(?m)^[#\s]*(NODESTATE|NOMAD)_.*\n?", "", variables)
    if host := session.environment.get("DOCKER_HOST"):
        rest = re.sub(r"(?m)^DOCKER_HOST=.*\n?", "", rest)
        rest = f"DOCKER_HOST={shlex.quote(host)}\n{rest}"
    if rest != variables:
        files[VARIABLES] = InstalledFile(rest.encode(), "(not shown)\n")
    if kept.get("docker"):
        files[CONTAINER_ORDER] = service.systemd_file(f"[Unit]\nBefore={UNIT.name}\n")
    # An allocation stops in three stages, each of which may take the whole kill timeout: its leader
    # task, the other main tasks, and the sidecars.
    usual_ns = round(ENDING_WAIT_S_MAX * NANOSECONDS)
    stop_ns = 3 * (duration_flag(session, "max-kill-timeout") or usual_ns)
    stop_ns += duration_flag(session, "drain-on-shutdown")
    if stop_ns > REBOOT_S_MAX * NANOSECONDS:
        session.console.error("Warning: a reboot cuts the drain off after 30 minutes.")
    lines = _LINES.format(stop_s=stop_ns // NANOSECONDS + STOP_SPARE_S)
    lines += resolved.unit_line(session) if kept.get("dns") else ""
    paths = {Path(one.path).resolve() for one in read_spec(session).host_volumes}
    paths |= {above for path in paths for above in path.parents}
    after = _AFTER
    with suppress(CommandError):  # remote-fs.target leaves out mounts with `nofail`
        after += " " + call("systemd-escape", "-p", "--suffix=mount", *sorted(paths))
    words = f"node agent -config {CONFIG}"
    files[UNIT] = service.unit_file(
        Path(kept["data_dir"]), role="node", after=after, words=words, lines=lines
    )
    return files | service.tunnel_order(UNIT)


async def _probe(agent: Session, token: JoinText | None, data: Path) -> None:
    """Check that a server answers with the new connection settings, before the agent uses them.

    An agent that restarted with wrong settings would miss its heartbeats.
    """
    with tempfile.TemporaryDirectory() as scratch:
        ca_folder = Path(scratch) if token and token.fingerprint else data
        try:
            async with asyncio.timeout(PROBE_S_MAX):
                trusted = await trusting(agent, token, ca_folder)
                async with trusted.client() as client:
                    await client.status.leader()
        except TimeoutError:
            raise CommandError("No server answers, so nothing was changed") from None


def _make_task_user(name: str) -> None:
    if name == TASK_USER:
        service.add_user(name, Path("/var/lib", name))
    user = service.account(name)
    if user and name.startswith("nodestate") and not exists(Path(user.pw_dir)):
        call("install", "-d", "-m700", f"-o{name}", f"-g{user.pw_gid}", user.pw_dir)


@command(
    "node uninstall",
    does="destroy",
    asks="nobody",
    flags=[
        service.DELETE_DATA,
        switch("yes", "delete also a disk that is still needed"),
    ],
)
def _uninstall(session: Session) -> None:
    """Stop the agent and its tasks, and remove the service."""
    service.require_systemd()
    if session.args.delete_data and _warn_of_disks(session) and not session.args.yes:
        confirm(session, "delete that data", "Canceling the uninstallation")
    session.console.begin_changes()
    if service.read_earlier(session, UNIT).startswith(service.MARK):
        with suppress(CommandError):  # the agent may not run
            call("systemctl", "kill", "--kill-who=main", "-sUSR2", UNIT.name)
        call("systemctl", "stop", UNIT.name)
        if service.state_of(UNIT)["StatusText"] != LEFT:
            session.console.error("Warning: no server was told that the node has left.")
    if not session.args.delete_data:
        _warn_of_disks(session)  # of those that the agent could not hand over
    service.remove_unit(session, UNIT)
    CONTAINER_ORDER.unlink(missing_ok=True)
    resolved.configure(session, is_wanted=False)
    if exists(CONFIG) and (data := _PARSER.parse([f"-config={CONFIG}"]).data_dir):
        if exists(Path(data, "node.json")):
            as_agent = ("systemd-run", "-qPG", f"-pEnvironmentFile=-{VARIABLES}")
            call(*as_agent, *service.program(), "node", "stop-tasks", input="")
        service.keep_or_delete(session, Path(data), CONFIG, VARIABLES)


def _warn_of_disks(session: Session) -> bool:
    """Name the `migrate` disks whose only copy may be on this node; say whether there are any."""
    if not exists(CONFIG):
        return False
    agent = replace(session, args=_AGENT.parse([f"-config={CONFIG}"]), environment={})
    data = Path(agent.args.data_dir)
    names = migrating_names(data)
    if not names:
        return False
    try:
        identity = read_identity(data / "node.json")
        agent = agent.with_args(token=str(identity.secret_id))
        lines = ResolvingLoop.run(_lost_disks(agent, str(identity.id), data))
    except NodestateError, CommandError, OSError:
        lines = [f"No server says whether the disks of {some_of(names)} were copied."]
    for line in lines:
        session.console.error(f"Warning: {line}")
    return bool(lines)


async def _lost_disks(agent: Session, node_id: str, data: Path) -> list[str]:
    trusted = await trusting(agent, None, data)
    async with asyncio.timeout(PROBE_S_MAX), trusted.client() as client:
        view = await client.nodes.drain_view(node_id)
    return list(lost_disks(view, "this node"))
