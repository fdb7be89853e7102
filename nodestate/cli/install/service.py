"""The code that `server install` and `node install` share: files, users, and calls to systemd."""

import json
import os
import pwd
import re
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final, NamedTuple

from nodestate.agents.host.directory import replace_file
from nodestate.agents.host.drivers.cgroups import SLICE
from nodestate.agents.host.mounts import mount_table
from nodestate.cli.flags import switch
from nodestate.cli.session import CommandError, Session
from nodestate.local.ending import interrupted_at_end
from nodestate.system.portable import exists
from nodestate.system.systemd import HAS_LEADER, JOINED, NO_LEADER, REMOVED

MARK: Final = "# Written by nodestate's install command.\n"
START_S_MAX: Final = 90
SETTLE_S_MAX: Final = 6
CALL_S_MAX: Final = 600
POLL_S: Final = 0.25
LOG_LINES_MAX: Final = 8
DRY_RUN: Final = switch("dry-run", "print what would be written, and change nothing")
DELETE_DATA: Final = switch("delete-data", "also delete the data and the settings")

_REPLACEABLE_LINE: Final = re.compile(
    r"(Description|Documentation|ExecReload|User|StateDirectory\w*|KillMode|TasksMax"
    r"|TimeoutStopSec|LimitNOFILE|OOMPolicy|Restart\w*|WantedBy|Type)=.*|[#;\[].*|"
    r"|(After|Wants)=(network-online.target| |docker.service)*|ExecStart=[^$%\\]*"
    r"|EnvironmentFile=-?/etc/nodestate/node.env"
)
_TUNNEL_TEMPLATES: Final = "wg-quick openvpn openvpn-client openvpn-server nebula tinc"
_AFTER_TUNNELS: Final = """\
After=tailscaled.service zerotier-one.service nebula.service netbird.service netclient.service
After=strongswan.service strongswan-starter.service ipsec.service openvpn.service tinc.service
After=yggdrasil.service warp-svc.service systemd-resolved.service dnsmasq.service"""
_UNIT: Final = """\
[Unit]
Description=nodestate {role}
Wants=sysinit.target network-online.target
After=basic.target network-online.target nss-lookup.target remote-fs.target{after}
{tunnels}
# With the defaults, a tunnel that starts after multi-user.target would close a cycle.
DefaultDependencies=no
Conflicts=shutdown.target
Before=shutdown.target
RequiresMountsFor={data}
StartLimitIntervalSec=0

[Service]
Type=notify
ExecStart={program} {words}
SyslogIdentifier=nodestate
WatchdogSec=60
Restart=always
RestartSec=5
LimitNOFILE=65536
OOMPolicy=continue
{lines}
[Install]
WantedBy=multi-user.target
"""


class InstalledFile(NamedTuple):
    """A file to install, owned by root. `-dry-run` prints `shown` instead of `content`."""

    content: bytes
    shown: str = ""
    mode: int = 0o600
    group: str | int = 0


Files = Mapping[Path, InstalledFile]


def call(*words: str | Path, cwd: str | Path = "/", **options: Any) -> str:
    """Run a program, and return its output. Raise `CommandError` if it fails."""
    options |= {"capture_output": True, "errors": "replace", "timeout": CALL_S_MAX}
    try:
        ran = subprocess.run(words, check=False, cwd=cwd, **options)  # noqa: S603  no shell
    except (OSError, subprocess.TimeoutExpired) as error:
        raise CommandError(f"{words[0]} cannot be run: {error}") from error
    if ran.returncode:
        raise CommandError(f"{' '.join(map(str, words))} failed: {ran.stderr.strip()}")
    return str(ran.stdout)


def program() -> list[str]:
    """Return the command line that starts nodestate.

    Symbolic links are not resolved, since an upgrade may point them elsewhere.
    """
    script = Path(sys.argv[0]).absolute()
    if script.name == "nodestate":
        return [str(script)]
    return [sys.executable, "-P", "-m", "nodestate"]


def quoted(*words: str | Path) -> str:
    """Quote paths for a systemd unit.

    A path that would need escapes is refused, since a unit's settings differ in how they read them.
    """
    for word in map(str, words):
        if not word.isprintable() or set(word) & set("\"'\\$"):
            raise CommandError(
                f"{word!r}: a systemd unit cannot name a path with quotes, backslashes, $ or control characters"
            )
    return " ".join(f'"{word}"' for word in words).replace("%", "%%")


def toml(settings: Mapping[str, object]) -> str:
    return MARK + "".join(f"{key} = {_value(one)}\n" for key, one in settings.items())


def _value(value: object) -> str:
    if isinstance(value, dict):
        pairs = (f"{_value(key)} = {_value(one)}" for key, one in value.items())
        return f"{{ {', '.join(pairs)} }}"
    if isinstance(value, list | tuple):
        return "[\n" + "".join(f"  {_value(one)},\n" for one in value) + "]"
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")


def unit_file(data: Path, **parts: str) -> InstalledFile:
    parts |= {"program": quoted(*program()), "tunnels": _AFTER_TUNNELS}
    return systemd_file(_UNIT.format(data=quoted(data), **parts))


def systemd_file(text: str) -> InstalledFile:
    return InstalledFile((MARK + text).encode(), MARK + text, 0o644)


def tunnel_order(unit: Path) -> dict[Path, InstalledFile]:
    """Return the systemd drop-ins that order `unit` and the tasks' slice after VPN tunnels.

    `After=` takes no glob, so it cannot name all instances of a template such as `wg-quick@`. Each
    template gets a drop-in with `Before=` instead.
    """
    before = systemd_file(f"[Unit]\nBefore={unit.name} {SLICE}\n")
    files = {f"{one}@.service": before for one in _TUNNEL_TEMPLATES.split()}
    files[SLICE] = systemd_file(f"[Unit]\n{_AFTER_TUNNELS}\n")
    return {unit.parent / f"{x}.d/{unit.stem}.conf": file for x, file in files.items()}


def read_earlier(session: Session, path: Path) -> str:
    """Return an installed file's text; "" if it is missing, or if only root may read it."""
    try:
        return path.read_text("utf-8", errors="replace")
    except PermissionError:
        session.console.error(f"Warning: {path} is left out: only root can read it")
    except FileNotFoundError:
        pass
    return ""


def made_by_hand(session: Session, unit: Path) -> tuple[list[str], str]:
    """Return the flags and the user of an existing unit that the install command did not write.

    Returns `([], "")` if there is no such unit. Raises `CommandError` if the unit has a line that
    replacing it would lose, or if a drop-in sets `ExecStart` or `User`.
    """
    for path in unit.with_suffix(".service.d").glob("*.conf"):
        if re.search(r"(?m)^\s*(ExecStart|User)\s*=", read_earlier(session, path)):
            raise CommandError(f"{path}: move ExecStart and User into {unit} first")
    text = read_earlier(session, unit).replace("\\\n", " ")
    if not text or text.startswith(MARK):
        return [], ""
    values = {}
    for line in map(str.strip, text.splitlines()):
        key, _, values[key] = line.partition("=")
        if not _REPLACEABLE_LINE.fullmatch(line):
            raise CommandError(
                f"{unit} was made by hand, and its {key} cannot be taken over",
                hint="write ExecStart without $, % and \\, and move your other lines "
                f"to a drop-in: systemctl edit {unit.stem}",
            )
    with suppress(KeyError, ValueError):
        words = shlex.split(values["ExecStart"])
        return words[words.index("agent") + 1 :], values.get("User", "root")
    raise CommandError(
        f"{unit} does not start nodestate's agent: move the file away first"
    )


def show(session: Session, files: Files, further: str) -> None:
    for path, file in files.items():
        session.console.output(f"==> {path} (mode {file.mode:04o})\n{file.shown}")
    session.console.output(f"Would {further}, and start the service.")


def require_systemd() -> None:
    if os.geteuid() != 0 or not Path("/run/systemd/system").is_dir():
        raise CommandError("This command needs root, on a machine that runs systemd")


def account(name: str) -> pwd.struct_passwd | None:
    with suppress(KeyError):
        return pwd.getpwnam(name)
    return None


def add_user(name: str, home: Path) -> None:
    if account(name) is None:
        options = ["--system", "--user-group", "--shell", "/usr/sbin/nologin"]
        call("/usr/sbin/useradd", *options, "--home-dir", home, name)


def has_files(folder: Path) -> bool:
    """Return whether a folder has entries besides `lost+found`; false if it cannot be read."""
    with suppress(FileNotFoundError, PermissionError):
        return any(one.name != "lost+found" for one in folder.iterdir())
    return False


def state_of(unit: Path) -> dict[str, str]:
    names = "ActiveState,SubState,StatusText,InvocationID"
    lines = call("systemctl", "show", "-p", names, unit.name).splitlines()
    return dict(line.partition("=")[::2] for line in lines)


@contextmanager
def _staged(files: Files) -> Iterator[dict[Path, Path]]:
    """Write each file into a temporary folder beside its path, and yield the folders by path.

    A folder has the new file as `next`, and the present file, if any, as `earlier`. Installing or
    restoring a file is then only a rename, so a full disk cannot prevent a rollback.
    """
    with ExitStack() as stack:
        folders = {}
        for path, file in files.items():
            call("mkdir", "-p", path.parent, umask=0o022)
            try:
                temporary = TemporaryDirectory(prefix=".install-", dir=path.parent)
                folder = folders[path] = Path(stack.enter_context(temporary))
                replace_file(folder / "next", file.content, is_synced=True)
                shutil.chown(folder / "next", 0, file.group)
                (folder / "next").chmod(file.mode)
                if exists(path):
                    os.link(path, folder / "earlier", follow_symlinks=False)
            except OSError as error:
                raise CommandError(f"Cannot write {path}: {error.strerror}") from error
        yield folders


def _put_in_place(folders: Mapping[Path, Path], version: str) -> None:
    for path, folder in folders.items():
        try:
            (folder / version).replace(path)
        except FileNotFoundError:
            path.unlink(missing_ok=True)
    call("sync", *{path.parent for path in folders})
    call("systemctl", "daemon-reload")


@contextmanager
def replacing(session: Session, unit: Path, files: Files) -> Iterator[None]:
    """Install the files and stop the service; the caller's `with` block must start it again.

    If the block fails, the earlier files are restored, and the service is restarted if it was
    running. If the block succeeds, the service is enabled.
    """
    was_running = state_of(unit)["ActiveState"] in {"active", "activating"}
    session.console.begin_changes()
    # A lost ssh connection must not leave the service stopped, or a join token in its file.
    with interrupted_at_end(), _staged(files) as folders:
        try:
            _put_in_place(folders, "next")
        except BaseException:
            _put_in_place(folders, "earlier")
            raise
        try:
            call("systemctl", "stop", unit.name)
            yield
        except BaseException:
            with suppress(CommandError):
                call("systemctl", "stop", unit.name)
            _put_in_place(folders, "earlier")
            if was_running:
                call("systemctl", "start", "--no-block", unit.name)
                session.console.error(
                    f"{unit.name} restarts with its earlier settings."
                )
            raise
    call("systemctl", "enable", unit.name)


def start(session: Session, unit: Path) -> str:
    """Start the service, and return its status text once it is up.

    If it does not come up, raise `CommandError` with the end of its log.
    """
    call("systemctl", "start", "--no-block", unit.name)
    deadline_s = session.clock.monotonic_s() + START_S_MAX
    while True:
        time.sleep(POLL_S)
        state, now_s = state_of(unit), session.clock.monotonic_s()
        word = state["StatusText"].partition(": ")[0]
        if state["SubState"] == "running":  # else the status may be the last run's
            if word in {JOINED, HAS_LEADER} or (
                word == NO_LEADER and now_s > deadline_s
            ):
                return state["StatusText"]
            if word in {NO_LEADER, REMOVED}:
                deadline_s = min(deadline_s, now_s + SETTLE_S_MAX)
        if state["SubState"] == "auto-restart" or now_s > deadline_s:
            break
    this_run = f"_SYSTEMD_INVOCATION_ID={state['InvocationID']}"
    log = call("journalctl", "-q", "-ocat", f"-n{LOG_LINES_MAX}", this_run).strip()
    raise CommandError(
        f"{unit.name} did not come up ({state['StatusText'] or 'no status'}):\n{log}",
        hint=f"journalctl -u {unit.stem} has the whole log",
    )


def tell_warnings(session: Session, unit: Path) -> None:
    """Show the last warning of each kind that the service has logged since its start."""
    found = {}
    this_run = f"_SYSTEMD_INVOCATION_ID={state_of(unit)['InvocationID']}"
    with suppress(CommandError, ValueError):
        call("journalctl", "--sync")
        log = call("journalctl", "-q", "-ocat", "-pwarning", this_run)
        for said in map(json.loads, re.findall(r'(?m)^{.*"event".*}$', log)):
            parts = [str(v) for k, v in said.items() if k not in {"time", "level"}]
            found[said["event"], said.get("name")] = ": ".join(parts)
    for warning in found.values():
        session.console.error(f"Warning: {warning}")
    if found:
        session.console.output("Not everything may work: see the warnings above.")


def remove_unit(session: Session, unit: Path) -> None:
    require_systemd()
    session.console.begin_changes()
    if exists(unit):
        if not read_earlier(session, unit).startswith(MARK):
            raise CommandError(
                f"{unit} was made by hand, so it is not removed: run 'install' first, which takes the unit over"
            )
        call("systemctl", "disable", "--now", unit.name)
        unit.unlink()
        for path in filter(exists, tunnel_order(unit)):
            path.unlink()
            call("rmdir", "--ignore-fail-on-non-empty", path.parent)
        call("systemctl", "daemon-reload")
    session.console.output(f"This machine has no {unit.name} now.")


def keep_or_delete(session: Session, data: Path, *settings: Path) -> None:
    if not session.args.delete_data:
        session.console.output(f"Kept {data} and {settings[0]}; see -delete-data.")
        return
    data = data.resolve()
    for mount in mount_table().values():
        if data in Path(mount.path).parents:
            if not mount.is_own:
                raise CommandError(f"{mount.path} is mounted, so {data} is not deleted")
            call("umount", "--lazy", mount.path)
    call("rm", "-rf", *(data.iterdir() if data.is_mount() else [data]), *settings)
    session.console.output(f"Deleted {data} and {settings[0]}.")
