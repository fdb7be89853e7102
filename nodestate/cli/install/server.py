"""`server install` and `server uninstall`, which set up and remove a server's systemd service."""

import os
import pwd
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from nodestate.cli.install import service
from nodestate.cli.install.service import InstalledFile, call, has_files
from nodestate.cli.session import CommandError, Session, command
from nodestate.config.backup_keys import lacks_public_key, warnings_about_backup_keys
from nodestate.config.listening import warnings_about_loopback
from nodestate.config.settings import SETTINGS, ServerConfig, environment_name, is_path
from nodestate.config.sources import check_access, load_config
from nodestate.formats.texts import read_text
from nodestate.system.portable import exists
from nodestate.system.systemd import NO_LEADER

USER: Final = "nodestate"
UNIT: Final = Path("/etc/systemd/system/nodestate.service")
CONFIG: Final = Path("/etc/nodestate/server/server.toml")
HOME: Final = Path("/var/lib/nodestate")

_WRITTEN: Final = ("data_dir", "backup_dir", "audit_file")
_LINES: Final = """\
ExecReload=/bin/sh -c "kill -HUP $MAINPID"
TimeoutStopSec=15
User=nodestate
UMask=0077
ReadWritePaths={writable}
ProtectSystem=strict
ProtectHome=read-only
ProtectControlGroups=yes
ProtectKernelTunables=yes
PrivateTmp=yes
PrivateDevices=yes
NoNewPrivileges=yes
CapabilityBoundingSet=
RestrictNamespaces=yes
RestrictSUIDSGID=yes
RestrictAddressFamilies=AF_INET AF_INET6 AF_UNIX AF_NETLINK
SystemCallArchitectures=native
SystemCallFilter=@system-service
SystemCallErrorNumber=EPERM
"""


@command(
    "server install", "server1", does="write", asks="nobody", flags=[service.DRY_RUN]
)
def _install(session: Session, folder: str | None = None) -> None:
    """Install a server as a systemd service, from its folder."""
    flags, user = service.made_by_hand(session, UNIT)
    if user and (len(flags), flags[:1]) != (2, ["-config"]):
        raise CommandError(f"{UNIT}: move all flags but -config into the settings")
    earlier = Path(flags[1]) if user else CONFIG
    is_rerun = bool(service.read_earlier(session, earlier))
    if not (folder or is_rerun):
        raise session.refuse("Name this server's folder, which 'cluster init' wrote")
    source = Path(folder).resolve() / CONFIG.name if folder else earlier
    shell = {one: session.environment.get(environment_name(one)) for one in SETTINGS}
    given = {name: text for name, text in shell.items() if text}
    config = load_config(source, {}, given)
    check_access(config, source)
    settings = {"data_dir": config.data_dir} | tomllib.loads(read_text(source)) | given
    if config.backup_public_keys:
        # The keys may come from the folder's `backup.pub`. That file is not installed, so they
        # become a setting.
        settings["backup_public_keys"] = config.backup_public_keys
    files = _relocate(source.parent, settings) | service.tunnel_order(UNIT)
    data = Path(settings["data_dir"])
    if is_rerun:
        old = load_config(earlier, {}, {})
        is_moved = old.data_dir not in {str(data), config.data_dir}
        if (is_moved or old.name != config.name) and has_files(Path(old.data_dir)):
            raise CommandError(
                f"This machine has the data of {old.name} in {old.data_dir}, but "
                f"{source} is for {config.name} in {data}: move that data away first"
            )
    brought = _brought_data(source.parent, config, data)
    writable = [Path(settings[one]) for one in _WRITTEN if one in settings]
    if config.audit_file:
        writable[-1] = writable[-1].parent
    lines = _LINES.format(writable=service.quoted(*(f"-{one}" for one in writable)))
    files[UNIT] = service.unit_file(
        data, role="server", after="", words=f"agent -config {CONFIG}", lines=lines
    )
    warnings = warnings_about_loopback(config)
    warnings += warnings_about_backup_keys(config, source)
    for warning in warnings:
        session.console.error(f"Warning: {warning}")
    if session.args.dry_run:
        move = f", move {brought} there" if brought else ""
        service.show(session, files, f"make the user {USER} and {data}{move}")
        return
    service.require_systemd()
    _check_reach(writable)
    check = ["agent", "-check", "-config", str(source)]
    if lacks_public_key(config):
        check.append(
            "-backup-public-keys=[]"
        )  # a missing key must not hold up a recovery
    call(*service.program(), *check, cwd=source.parent)
    service.add_user(USER, HOME)
    with service.replacing(session, UNIT, files), _owning(writable, brought, user):
        status = service.start(session, UNIT)
    if status == NO_LEADER:
        status += " yet; it waits for the other servers, or to be added to them"
    session.console.output(
        f"{config.name} runs as {UNIT.name}: {status}\n"
        f"It reads its settings and keys in {CONFIG.parent}, and has its data in {data}."
    )
    kept = (CONFIG, *writable)
    if folder and not any(one.resolve().is_relative_to(source.parent) for one in kept):
        session.console.output(
            f"If {folder} is a copy, delete it: it has the keys too."
        )


def _relocate(folder: Path, settings: dict[str, Any]) -> dict[Path, InstalledFile]:
    """Change the paths in `settings` that point into `folder` to their installed locations.

    Returns the files to install: the settings file, and copies of the files in `folder` that the
    server only reads.
    """
    files = {}
    for name in filter(is_path, settings):
        place = path = Path(os.path.normpath(folder / settings[name]))
        if folder in path.parents:
            home = HOME if name in _WRITTEN else CONFIG.parent
            place = home / path.relative_to(folder)
            if name not in _WRITTEN:
                copy = f"A copy of {path}\n"
                files[place] = InstalledFile(path.read_bytes(), copy, 0o640, USER)
        settings[name] = str(place)
    text = service.toml(settings)
    files[CONFIG] = InstalledFile(text.encode(), text, 0o640, USER)
    return files


def _brought_data(folder: Path, config: ServerConfig, data: Path) -> Path | None:
    """Return the data directory that came with `folder` and must be moved to `data`, if any.

    A server's folder has such a directory after an import, for example.
    """
    if has_files(data) and not exists(data / "lock"):
        raise CommandError(
            f"data_dir {data} has files, but is not a server's data directory: name an empty one"
        )
    for brought in (folder / config.data_dir, folder / "data"):
        if not has_files(brought) or brought.resolve() == data.resolve():
            continue
        if has_files(data):
            raise CommandError(
                f"Both {brought} and {data} have data, and neither is overwritten",
                hint="move away the one that this server is not to use",
            )
        if brought.is_mount():
            raise CommandError(
                f"{brought} is a mount point: mount it at {data} instead"
            )
        return brought
    return None


def _check_reach(writable: list[Path]) -> None:
    """Check that the service can run nodestate, and that none of its paths is in a private /tmp.

    The program is run as the service's user, or as `nobody` if that user does not exist yet.
    """
    user = service.account(USER) or pwd.getpwnam("nobody")
    program = service.program()
    for path in (Path(program[0]), *writable):
        if any(map(path.resolve().is_relative_to, ("/tmp", "/var/tmp"))):  # noqa: S108  refused
            raise CommandError(f"The service has its own /tmp, and cannot see {path}")
    try:
        call(*program, "version", env={}, user=user.pw_uid, group=user.pw_gid)
    except CommandError as error:
        hint = "install nodestate and its Python for all users, as in /opt/nodestate"
        raise CommandError(f"For the user {USER}, {error}", hint=hint) from error


@contextmanager
def _owning(
    writable: list[Path], brought: Path | None, earlier_user: str
) -> Iterator[None]:
    """Create the server's directories, move `brought` data there, and give them to its user.

    If the `with` block fails and the earlier unit was made by hand, that unit is started again. It
    must then find its data, or it would form an empty cluster. So `earlier_user` gets the data
    back, and moved data leaves a symbolic link at its old path until the block has succeeded.
    """
    data, taken = writable[0], []
    try:
        for path in (HOME, *writable):
            call("mkdir", "-p", "-m700", path, umask=0o022)
            if not has_files(path) or path.is_relative_to(HOME):
                taken.append(path)
                call("chown", f"{USER}:", path)
        if brought:
            _move(brought, data, leaves_link=bool(earlier_user))
        call("chown", "-R", f"{USER}:", data.resolve())
        yield
    except BaseException:
        if earlier_user not in {"", "root", USER}:
            call("systemctl", "stop", UNIT.name)
            call("chown", "-R", earlier_user, data.resolve(), *taken)
        raise
    if brought:
        brought.unlink(missing_ok=True)


def _move(brought: Path, data: Path, *, leaves_link: bool) -> None:
    # The source is removed last, by a single rename. If the copy is interrupted, a rerun finds data
    # in both places and refuses to go on.
    unless_in_use = ("flock", "--verbose", "--nonblock", brought / "lock")
    try:
        with TemporaryDirectory(prefix=".install-", dir=brought.parent) as aside:
            Path(aside, "link").symlink_to(data)
            call(
                *unless_in_use,
                "cp",
                "-RT",
                "--preserve=mode",
                f"{brought}/",
                f"{data}/",
            )
            call("sync", "-f", data)
            brought.rename(Path(aside, "data"))
            if leaves_link:
                Path(aside, "link").rename(brought)
    except OSError as error:
        raise CommandError(f"Cannot move {brought}: {error.strerror}") from error


@command("server uninstall", does="destroy", asks="nobody", flags=[service.DELETE_DATA])
def _uninstall(session: Session) -> None:
    """Stop and remove this machine's server; its backups stay."""
    service.remove_unit(session, UNIT)
    if exists(CONFIG):
        data = Path(load_config(CONFIG, {}, {}).data_dir)
        service.keep_or_delete(session, data, CONFIG.parent)
