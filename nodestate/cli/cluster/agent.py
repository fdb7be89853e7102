"""The commands `agent`, which runs a server, and `version`.

This is the only CLI module that imports the server.
"""

import os
import sys
import tempfile
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Annotated

import msgspec

from nodestate import __version__
from nodestate.cli.flags import Flag, boolean, switch, under
from nodestate.cli.main import loading
from nodestate.cli.session import EXIT_OK, CommandError, Session, command
from nodestate.config.backup_keys import lacks_public_key, warnings_about_backup_keys
from nodestate.config.listening import warning_about_container, warnings_about_loopback
from nodestate.config.settings import (
    SECRET_SETTINGS,
    SETTINGS,
    SWITCHES_VARIABLE,
    ServerConfig,
    description,
    is_path,
    is_switch,
    words_of,
)
from nodestate.config.sources import (
    check_access,
    dev_config,
    load_config,
    warning_about_agents,
)
from nodestate.errors import ConfigError
from nodestate.model.versions import LATEST_VERSION
from nodestate.system import systemd
lazy from nodestate.local.switched import with_switches
lazy from nodestate.tls import contexts

DEV_PORT_DEFAULT = 4646
GROUPS = {
    "name": "this server and the others",
    "raft_heartbeat_s": "the log and its snapshots",
    "propose_timeout_s": "reads and writes",
    "body_bytes_max": "limits",
    "heartbeat_ttl_s_min": "heartbeats of nodes",
    "gc_interval_s": "garbage collection",
    "log_level": "logs",
    "acl_enabled": "tokens",
    "http_response_headers": "clients",
    "audit_file": "audit log",
    "cluster_key_file": "keys and certificates",
    "rpc": "Nomad's client agents",
}
"""Headings of the help, keyed by the first setting under each."""


def _setting_flags() -> Iterator[Flag]:
    heading = ""
    for setting, field in SETTINGS.items():
        heading = GROUPS.get(setting, heading)
        name, text = setting.replace("_", "-"), description(setting)
        if is_switch(setting):
            yield from under(heading, boolean(name, text))
        elif setting not in SECRET_SETTINGS:
            if field.default and field.default is not msgspec.NODEFAULT:
                text = f"{text} (default {field.default})"
            words = "file or dir" if is_path(setting) else "|".join(words_of(setting))
            metavar = f"<{words or 'value'}>"
            # `load_config` knows which settings may be empty.
            yield Flag(name, metavar, text, heading=heading, may_be_empty=True)


@command(
    "agent",
    "-dev -port 0",
    does="write",
    asks="nobody",
    flags=[
        Flag("config", "<file>", "TOML file with the settings"),
        switch("dev", "one server, alone, whose data is gone when it ends"),
        Flag(
            "port",
            "<n>",
            f"with -dev: HTTP port, 0 for a free one (default {DEV_PORT_DEFAULT})",
            kind=int,
        ),
        switch("check", "validate the configuration and exit"),
        *_setting_flags(),
    ],
)
def _agent(session: Session) -> int:
    """Run a server until it is interrupted."""
    systemd.starting()
    args = session.args
    if args.dev and args.config:
        raise session.refuse("-dev can't be combined with -config")
    if args.port is not None and not args.dev:
        raise session.refuse("-port goes with -dev; a server's address is set by -http")
    given = {name: value for name, value in vars(args).items() if name in SETTINGS}
    overrides = {name: value for name, value in given.items() if value is not None}
    try:
        if not args.dev:
            path = Path(args.config) if args.config else None
            config = load_config(path, session.environment, overrides)
            if args.check:
                return _check(session, config, path)
            return _run_server(config, settings=path)
        # NODESTATE_HTTP may be meant for a server with ACLs, and must not expose the dev server.
        if session.environment.get("NODESTATE_HTTP") and "http" not in overrides:
            session.console.error(
                "Warning: -dev ignores NODESTATE_HTTP; to listen at another address, give -http"
            )
        with tempfile.TemporaryDirectory(prefix="nodestate-dev-") as directory:
            port = DEV_PORT_DEFAULT if args.port is None else args.port
            environment, greet = session.environment, None
            # The greeting replaces the log only on a terminal: programs read the address from the
            # log.
            if sys.stderr.isatty():
                environment = {"NODESTATE_LOG_LEVEL": "warning", **environment}
                greet = partial(_greet, session)
            config = dev_config(
                port, directory, environment=environment, overrides=overrides
            )
            return _check(session, config) if args.check else _run_server(config, greet)
    except ConfigError as error:
        raise CommandError(f"Error in configuration: {error}") from error


def _check(session: Session, config: ServerConfig, path: Path | None = None) -> int:
    """Check a loaded configuration for `-check`, and print its warnings.

    Keys and certificates are validated too. No file is written, and no connection is made.
    """
    check_access(config, path)
    if config.has_peer_tls:
        contexts.PeerTls(config)
    contexts.http_context(config)
    contexts.rpc_context(config)
    warnings = contexts.warnings_about_names(config) + warnings_about_loopback(config)
    if warning := warning_about_container(config, session.environment):
        warnings.append(warning)
    if config.acl_enabled and (warning := warning_about_agents(config)):
        warnings.append(warning)
    about_keys = warnings_about_backup_keys(config, path)
    if lacks_public_key(config):
        raise ConfigError("; ".join(about_keys))
    warnings += about_keys
    if config.backup_dir:
        parent = Path(config.backup_dir).resolve().parent
        # The server creates the parents of its data directory, but not those of `backup_dir`.
        is_made = parent in Path(config.data_dir).resolve().parents
        if not (is_made or os.path.isdir(parent)):  # noqa: PTH112  isdir never raises
            warnings.append(
                f"backups would fail: backup_dir needs the directory {parent}"
            )
    for warning in warnings:
        session.console.error(f"Warning: {warning}")
    verdict = "has warnings" if warnings else "is right"
    session.console.output(
        f"The configuration {verdict}: {config.name} would listen at {config.http}"
    )
    return EXIT_OK


def _greet(session: Session, url: str) -> None:
    session.console.error(
        f"One server runs at {url}\n"
        f"the page: {url}/ui/\n"
        "Ctrl-C stops it. -log-level info shows its log; "
        "'nodestate up -node' also runs jobs."
    )


def _run_server(
    config: ServerConfig,
    greet: Callable[[str], None] | None = None,
    settings: Path | None = None,
) -> int:
    # Imported late: help, completion and usage errors do not need the server.
    with loading():
        from nodestate.server import server  # noqa: PLC0415  see above

        parts = server.SYSTEM_PARTS
        if switches_path := os.environ.get(SWITCHES_VARIABLE):
            parts = with_switches(parts, Path(switches_path))
    return server.run(config, greet, settings, parts)


@command("version", does="read", asks="nobody")
def _version(session: Session, *_ignored: Annotated[str, ""]) -> None:
    """Show the version."""
    session.console.output(f"nodestate v{__version__}")
    session.console.output(f"Newest state version {LATEST_VERSION}")
