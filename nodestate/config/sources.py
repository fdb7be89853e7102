"""Loads a server's settings, and checks that they fit together.

The sources are the defaults, a TOML file, the environment and the flags; each overrides the ones
before it. The file is flat, so that a setting needs no second name for a table to stand in. Only
the servers are a list of tables, at the end:

    name = "server1"
    data_dir = "/var/lib/nodestate"

    [[servers]]
    name = "server1"
    peer = "127.0.0.1:4647"
    http = "127.0.0.1:4646"

In the environment, `servers` and `http_response_headers` are JSON, and lists of words are
comma-separated. A server whose own name is in `servers` listens at the addresses given there,
unless `http` or `peer` says otherwise. Everything is checked once, by `load_config`; no other
module reads a server's settings from the environment.
"""

import difflib
import os
import re
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

import msgspec

from nodestate.config.backup_keys import read_key_file
from nodestate.config.settings import (
    ENVIRONMENT_PREFIX,
    EVERYWHERE,
    LOG_LEVELS,
    NAME_LISTS,
    NAME_RULE,
    SECRET_SETTINGS,
    SETTINGS,
    ServerConfig,
    ServerEntry,
    allowed,
    environment_name,
    is_loopback,
    is_name,
    is_path,
    shown,
    split_address,
    words_of,
)
from nodestate.errors import ConfigError, TextError
from nodestate.formats.sealing import PUBLIC_KEY_ADVICE, is_public_key
from nodestate.formats.secret import Secret, parse_cluster_keys
from nodestate.formats.texts import read_text

# Settings that must fit together.

CLUSTER_SIZES: Final = (1, 3, 5)
HEARTBEATS_PER_ELECTION_TIMEOUT: Final = 3
"""The minimum number of Raft heartbeats that must fit into the shortest election timeout.

A follower must be able to miss a heartbeat or two without starting an election.
"""
OWN_HEADERS: Final = frozenset(
    {
        *("allow", "connection", "content-encoding", "content-length", "content-type"),
        *("date", "keep-alive", "retry-after", "trailer", "transfer-encoding"),
        *("upgrade", "vary", "x-request-id"),
    }
)
"""Headers that the server controls; `http_response_headers` may not set them."""
OWN_HEADER_PREFIXES: Final = ("x-nomad-", "x-nodestate-")

ADDRESS_CHARACTERS_MAX: Final = 255

_HEADER_NAME: Final = re.compile(r"[A-Za-z0-9_-]+")
_HEADER_TEXT: Final = re.compile(r"[\x20-\x7e]*")
_HOST: Final = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._-]*[A-Za-z0-9])?")
_ORIGIN: Final = re.compile(r"https?://[A-Za-z0-9._-]+(:[0-9]{1,5})?")
_ROUNDING: Final = 1e-9  # three times 0.1 is a little more than 0.3


class _UnfitError(Exception):
    """A setting is invalid, or does not fit the other settings.

    `check_config` turns this into a `ConfigError` that also names the setting's source and value.
    If `found` is given, it is shown in place of the whole value.
    """

    def __init__(self, setting: str, rule: str, *, found: object = None) -> None:
        super().__init__(rule)
        self.setting = setting
        self.found = found


def check_config(
    config: ServerConfig,
    *,
    sources: Mapping[str, str] | None = None,
    file_name: str = "settings",
) -> None:
    """Raise `ConfigError` unless the settings fit together."""
    try:
        _check_bounds(config)
        _check_http(config)
        _check_tls(config)
        _check_address("http", config.http)
        _check_peer_address(config, "peer", config.peer)
        _check_servers(config)
        _check_rpc(config)
        _check_backups(config)
    except _UnfitError as complaint:
        setting, found = complaint.setting, complaint.found
        source = (sources or {}).get(setting, file_name)
        value = getattr(config, setting) if found is None else found
        raise ConfigError(f"{source}: {shown(setting, value)}: {complaint}") from None


def check_access(config: ServerConfig, file: Path | None = None) -> None:
    """Raise `ConfigError` if a port would be open to the network, and `acl_enabled` is unset.

    This is no part of `check_config`, because the settings of an installed server must stay
    readable, so that they can be replaced or removed.
    """
    if config.acl_enabled is not None:
        return
    if advice_if_open(config):
        setting, power, other = "http", "read and change everything", ""
    elif is_rpc_open(config):
        setting, power = "rpc", "join and be given work"
        other = "; or set rpc_tls_cert, rpc_tls_key and rpc_tls_ca"
    else:
        return
    variable = environment_name("acl_enabled")
    where = f"At the top of {file}, add" if file else "Set"
    raise ConfigError(
        f"{shown(setting, getattr(config, setting))}: everybody who reaches this address could "
        f"{power}. {where} acl_enabled = true to require tokens, or acl_enabled = false to "
        f"accept that (-acl-enabled=false, {variable}=false){other}"
    )


def is_rpc_open(config: ServerConfig) -> bool:
    """Say whether the agents' port is open to other machines, and asks for no certificate."""
    if not config.rpc or config.rpc_tls_cert:
        return False
    return not is_loopback(split_address(config.rpc)[0])


def advice_if_open(config: ServerConfig) -> str:
    """Return advice if HTTP is open to other machines without authentication, else ""."""
    host, port = split_address(config.http)
    if is_loopback(host) or config.acl_enabled or config.http_tls_verify_client:
        return ""
    return (
        "set acl_enabled = true, or listen on the loopback interface only: "
        f'http = "127.0.0.1:{port}"'
    )


def warning_about_agents(config: ServerConfig) -> str:
    """Return a warning if the agents' port probably needs TLS, else ""."""
    if not config.rpc or config.rpc_tls_cert:
        return ""
    advice = "set rpc_tls_cert, rpc_tls_key and rpc_tls_ca"
    if config.acl_enabled:
        return (
            f"with ACLs on, a new Nomad agent joins only by its certificate: {advice}"
        )
    if not is_rpc_open(config):
        return ""
    return f"everybody who reaches {config.rpc} may join and be given work: {advice}"


def _check_rpc(config: ServerConfig) -> None:
    for setting in ("rpc_advertise", "rpc_tls_cert"):
        if getattr(config, setting) and not config.rpc:
            raise _UnfitError(setting, "is of no use without rpc")
    if not config.rpc:
        return
    host, port = _check_address("rpc", config.rpc)
    for other in ("peer", "http"):
        other_host, other_port = split_address(getattr(config, other))
        is_shared = host == other_host or EVERYWHERE & {host, other_host}
        if port and port == other_port and is_shared:
            rule = f"is also the port of {other}; agents need one of their own, so move either"
            raise _UnfitError("rpc", rule)
    if config.rpc_advertise:
        host, port = _check_address("rpc_advertise", config.rpc_advertise)
        if (
            not port
            or host in EVERYWHERE
            or len(config.rpc_advertise) > ADDRESS_CHARACTERS_MAX
        ):
            raise _UnfitError("rpc_advertise", "is no address that agents can dial")


def _check_backups(config: ServerConfig) -> None:
    for key in config.backup_public_keys or ():
        if not is_public_key(key):
            rule = f"is no public key of age: {PUBLIC_KEY_ADVICE}"
            raise _UnfitError("backup_public_keys", rule, found=key)
    if not config.backup_dir:
        return
    if "\0" in config.backup_dir:
        raise _UnfitError("backup_dir", "is no path", found=repr(config.backup_dir))
    backups, data = map(os.path.abspath, (config.backup_dir, config.data_dir))
    if Path(backups).is_relative_to(data):
        rule = "must be outside of data_dir, which a recovery empties"
        raise _UnfitError("backup_dir", rule)


def _check_bounds(config: ServerConfig) -> None:
    if config.election_timeout_s_max <= config.election_timeout_s_min:
        raise _UnfitError(
            "election_timeout_s_max",
            f"must be above election_timeout_s_min, {config.election_timeout_s_min}: "
            "servers that all wait equally long all become candidates at once",
        )
    three_beats_s = config.raft_heartbeat_s * HEARTBEATS_PER_ELECTION_TIMEOUT
    if three_beats_s > config.election_timeout_s_min * (1 + _ROUNDING):
        raise _UnfitError(
            "raft_heartbeat_s",
            "must be at most a third of election_timeout_s_min, "
            f"{config.election_timeout_s_min}",
        )
    if config.blocking_wait_s_default > config.blocking_wait_s_max:
        raise _UnfitError(
            "blocking_wait_s_default",
            f"must be at most blocking_wait_s_max, {config.blocking_wait_s_max}",
        )
    if config.batch_body_bytes_max < config.body_bytes_max:
        raise _UnfitError(
            "batch_body_bytes_max",
            f"must be at least body_bytes_max, {config.body_bytes_max}",
        )
    if config.acl_token_ttl_s_max < config.acl_token_ttl_s_min:
        raise _UnfitError(
            "acl_token_ttl_s_max",
            f"must be at least acl_token_ttl_s_min, {config.acl_token_ttl_s_min}",
        )


def _check_http(config: ServerConfig) -> None:
    seen: set[str] = set()
    for name, text in config.http_response_headers.items():
        lowered = name.lower()
        if not (_HEADER_NAME.fullmatch(name) and _HEADER_TEXT.fullmatch(text)):
            raise _UnfitError(
                "http_response_headers",
                "a name is letters, digits, '-' and '_'; a value has no line breaks, "
                "and is ASCII",
                found=f"{name}: {text}",
            )
        if lowered in OWN_HEADERS or lowered.startswith(OWN_HEADER_PREFIXES):
            rule = "is a header that the server sets itself"
            raise _UnfitError("http_response_headers", rule, found=name)
        if lowered in seen:
            raise _UnfitError("http_response_headers", "is there twice", found=name)
        seen.add(lowered)
    for host in config.http_hosts_allowed:
        if _HOST.fullmatch(host) is None:
            rule = "is no host name; ports do not count"
            raise _UnfitError("http_hosts_allowed", rule, found=host)
    for origin in config.http_origins_allowed:
        if _ORIGIN.fullmatch(origin) is None:
            rule = "is no origin: http or https, a host, perhaps a port, no path"
            raise _UnfitError("http_origins_allowed", rule, found=origin)
    if config.acl_bootstrap_sha256 and not config.acl_enabled:
        rule = "is of no use without acl_enabled = true"
        raise _UnfitError("acl_bootstrap_sha256", rule)
    if config.audit_enforced and not config.audit_file:
        raise _UnfitError("audit_enforced", "is of no use without audit_file")


def _check_address(setting: str, address: str) -> tuple[str, int]:
    try:
        return split_address(address)
    except ValueError as error:
        raise _UnfitError(setting, str(error), found=address) from error


def _check_tls(config: ServerConfig) -> None:
    for names in (
        ("peer_tls_cert", "peer_tls_key", "peer_tls_ca"),
        ("http_tls_cert", "http_tls_key"),
        ("rpc_tls_cert", "rpc_tls_key", "rpc_tls_ca"),
    ):
        present = [name for name in names if getattr(config, name)]
        missing = [name for name in names if name not in present]
        if present and missing:
            raise _UnfitError(
                present[0], f"is of no use without {' and '.join(missing)}"
            )
    ways = ("peer_tls_cert", "cluster_key_file", "cluster_keys")
    chosen = [name for name in ways if getattr(config, name)]
    if len(chosen) > 1:
        raise _UnfitError(
            chosen[1], f"cannot be combined with {chosen[0]}: set one of them"
        )
    if config.cluster_keys:
        try:
            parse_cluster_keys(config.cluster_keys.reveal())
        except ConfigError as error:
            raise _UnfitError("cluster_keys", str(error)) from error
    if config.http_tls_client_ca and not config.http_tls_cert:
        raise _UnfitError("http_tls_client_ca", "is of no use without http_tls_cert")
    if config.http_tls_verify_client and not config.http_tls_client_ca:
        raise _UnfitError(
            "http_tls_verify_client", "is of no use without http_tls_client_ca"
        )
    # With dots, a certificate's name would be ambiguous: server "a" in region "b.c" would have the
    # same name as server "a.b" in region "c".
    if config.has_peer_tls and "." in config.region:
        raise _UnfitError("region", "has no dots where servers have certificates")


def _check_peer_address(config: ServerConfig, setting: str, address: str) -> int:
    """Check a peer address, and return its port; without peer TLS, it must be on loopback."""
    host, port = _check_address(setting, address)
    if not config.has_peer_tls and not is_loopback(host):
        raise _UnfitError(
            setting,
            "servers listen for each other on the loopback interface only "
            "(127.0.0.0/8, [::1] or localhost) unless they prove who they are: set "
            "cluster_key_file, or peer_tls_cert, peer_tls_key and peer_tls_ca",
            found=address,
        )
    return port


def _check_servers(config: ServerConfig) -> None:
    servers = config.servers
    if config.join and _check_address("peer", config.peer)[1] == 0:
        raise _UnfitError("peer", "port 0 cannot be reached by the other servers")
    if not servers:
        return
    for entry in servers:
        _check_entry(config, entry)
    for part in ("name", "peer", "http"):
        values = [getattr(entry, part) for entry in servers]
        twice = sorted({value for value in values if values.count(value) > 1})
        if twice:
            raise _UnfitError(
                "servers", f"is the {part} of two servers", found=twice[0]
            )
    if len(servers) not in CLUSTER_SIZES and not config.join:
        raise _UnfitError(
            "servers",
            "a cluster has 1, 3 or 5 servers; one more that makes the number even "
            "survives no failure more. To add a server to one that runs, set join",
            found=len(servers),
        )
    _check_own_entry(config)


def _check_entry(config: ServerConfig, entry: ServerEntry) -> None:
    if not is_name(entry.name):
        rule = f"a server's name must be {NAME_RULE}"
        raise _UnfitError("servers", rule, found=entry.name)
    peer_port = _check_peer_address(config, "servers", entry.peer)
    _, http_port = _check_address("servers", entry.http)
    if peer_port == 0 or http_port == 0:
        raise _UnfitError(
            "servers", "port 0 cannot be reached by the other servers", found=entry.name
        )


def _check_own_entry(config: ServerConfig) -> None:
    own = next((entry for entry in config.servers if entry.name == config.name), None)
    if own is None:
        names = ", ".join(entry.name for entry in config.servers)
        raise _UnfitError("name", f"is not among the servers, which are {names}")
    listens_everywhere = split_address(config.peer)[0] in EVERYWHERE
    if own.peer != config.peer and not listens_everywhere:
        raise _UnfitError(
            "peer",
            f'differs from the peer address of {own.name} in servers, "{own.peer}"; '
            "behind NAT, give peer the host 0.0.0.0",
        )


# How similar an unknown NODESTATE_ variable must be to a setting to be reported as a
# typo. Container platforms set unrelated ones, such as NODESTATE_PORT.
_MISSPELT: Final = 0.8


def load_config(
    path: Path | None, environment: Mapping[str, str], overrides: Mapping[str, object]
) -> ServerConfig:
    """Load and check a server's settings, from the file at `path`, the environment and the flags.

    `overrides` has the flags, by setting name. Raises `ConfigError` with a text that names where
    the value came from, the setting, the value and what is allowed.
    """
    values: dict[str, Any] = {}
    sources: dict[str, str] = {}
    for source, setting, raw in _settings(path, environment, overrides):
        values[setting] = _convert(source, setting, raw)
        sources[setting] = source
    file_name = str(path) if path is not None else "settings"
    if path is not None and values.get("paths_relative_to_file"):
        for setting, source in sources.items():
            if source == file_name and is_path(setting):
                values[setting] = str(path.absolute().parent / values[setting])
    if path is not None and "backup_public_keys" not in values:
        values["backup_public_keys"] = read_key_file(path).keys or None
    own_name = values.get("name", ServerConfig().name)
    for entry in values.get("servers", ()):
        if entry.name == own_name:
            values.setdefault("peer", entry.peer)
            values.setdefault("http", entry.http)
    if values.keys() & {"heartbeats_per_second_max", "failover_heartbeat_ttl_s"}:
        values.setdefault("short_heartbeat_ttls", False)
    config = ServerConfig(**values)
    check_config(config, sources=sources, file_name=file_name)
    return config


def dev_config(
    port: int,
    data_dir: str,
    *,
    environment: Mapping[str, str] | None = None,
    overrides: Mapping[str, object] | None = None,
) -> ServerConfig:
    """Return the configuration of a single development server.

    Port 0 picks a free port, which the server prints.
    """
    alone = {
        "name": "dev",
        "data_dir": data_dir,
        "http": f"127.0.0.1:{port}",
        "peer": "127.0.0.1:0",
        "servers": (),
        "raft_heartbeat_s": 0.05,
        "election_timeout_s_min": 0.2,
        "election_timeout_s_max": 0.4,
        # Small segments: preallocating a large one would slow the start.
        "segment_bytes": 1 << 20,
    }
    return load_config(None, environment or {}, {**alone, **(overrides or {})})


def _settings(
    path: Path | None, environment: Mapping[str, str], overrides: Mapping[str, object]
) -> Iterator[tuple[str, str, object]]:
    """Yield source, setting and raw value, in ascending precedence."""
    if path is not None:
        for setting, raw in _read_file(path).items():
            _expect_settable(str(path), setting)
            is_list = setting == "servers" and isinstance(raw, list)
            yield str(path), setting, [*filter(_is_founder, raw)] if is_list else raw
    yield from _environment_settings(environment)
    for setting, raw in overrides.items():
        _expect_settable("flags", setting)
        yield f"flag -{setting.replace('_', '-')}", setting, raw


def _is_founder(table: object) -> bool:
    """Say whether a `[[servers]]` table names a server that the forming cluster waits for.

    A table with `join = true` names a server that joins later.
    """
    return not (isinstance(table, dict) and table.get("join") is True)


_HCL_BLOCK: Final = re.compile(r'^[ \t]*\w+[ \t]*("[^"\n]*"[ \t]*)?\{', re.MULTILINE)
_FROM_NOMAD: Final = (
    'Nomad\'s own settings are not read: "Write the settings" in docs/operate/migrate-from-nomad.md '
    "of nodestate's repository shows the file that replaces them"
)


def _read_file(path: Path) -> dict[str, Any]:
    try:
        text = read_text(path)
    except TextError as error:
        raise ConfigError(str(error)) from error
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        is_nomads = path.suffix in {".hcl", ".json"} or _HCL_BLOCK.search(text)
        advice = f"; {_FROM_NOMAD}" if is_nomads else ""
        raise ConfigError(f"{path}: not valid TOML: {error}{advice}") from error


def _environment_settings(
    environment: Mapping[str, str],
) -> Iterator[tuple[str, str, str]]:
    for variable, raw in sorted(environment.items()):
        setting = variable.removeprefix(ENVIRONMENT_PREFIX).lower()
        if variable == environment_name(setting):
            if setting in SETTINGS:
                yield f"environment {variable}", setting, raw
            elif close := difflib.get_close_matches(setting, SETTINGS, 1, _MISSPELT):
                raise ConfigError(
                    f"environment {variable}: no such setting; "
                    f"did you mean {environment_name(close[0])}?"
                )


def _expect_settable(source: str, setting: str) -> None:
    """Raise `ConfigError` if a file or a flag names an unknown setting, or a secret setting.

    A secret setting may come only from the environment: flags show in `ps`, and files get copied.
    """
    if setting not in SETTINGS:
        close = difflib.get_close_matches(setting, SETTINGS, 1)
        suggestion = f"; did you mean {close[0]}?" if close else ""
        raise ConfigError(f"{source}: no setting is called {setting!r}{suggestion}")
    if setting in SECRET_SETTINGS:
        raise ConfigError(
            f"{source}: {setting}: a secret is set by {environment_name(setting)} in "
            "the environment, or in a file of its own"
        )


def _settings_inside(raw: object) -> list[str]:
    """Return the names of top-level settings that stand inside the tables in `raw` by mistake.

    That happens easily: a line that is appended to a TOML file joins the file's last table.
    """
    tables = raw if isinstance(raw, list) else [raw]
    keys = (key for table in tables if isinstance(table, dict) for key in table)
    return [
        key for key in keys if key in SETTINGS and key not in {"name", "peer", "http"}
    ]


def _convert(source: str, setting: str, raw: object) -> Any:
    """Convert a raw value to the setting's type and check its bounds, or raise `ConfigError`."""
    kind = SETTINGS[setting].type
    if setting in SECRET_SETTINGS and isinstance(raw, str) and raw:
        return Secret(raw)
    try:
        if not isinstance(raw, str):
            return msgspec.convert(raw, kind)
        if setting in {"servers", "http_response_headers"}:
            return msgspec.json.decode(raw.encode(), type=kind)
        if setting in NAME_LISTS:
            words = [] if raw == "[]" else [word.strip() for word in raw.split(",")]
            return msgspec.convert(words, kind)
        if words_of(setting):
            spellings = LOG_LEVELS if setting == "log_level" else {}
            return msgspec.convert(spellings.get(raw.lower(), raw.lower()), kind)
        return msgspec.convert(raw, kind, strict=False)
    except (msgspec.ValidationError, msgspec.DecodeError) as error:
        if misplaced := _settings_inside(raw):
            raise ConfigError(
                f"{source}: the setting {misplaced[0]} stands in a table of {setting}: move its "
                "line above the tables, which begin with brackets"
            ) from error
        detail = f" ({error})" if setting == "servers" else ""
        raise ConfigError(
            f"{source}: {shown(setting, raw)}: must be {allowed(setting)}{detail}"
        ) from error
