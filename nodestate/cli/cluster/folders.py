"""`cluster`: write a folder for each machine of a secure cluster, and renew the certificates.

All files are kept in one directory, the cluster's folder. It holds the CA, `admin.env`, the key for
backups, the systemd unit of nodestate's agent, and a subfolder for each server and each Nomad
agent. These commands contact no server: the servers' settings files are their only record of the
cluster.
"""

import json
import os
import re
import shlex
import shutil
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from nodestate.cli.cluster import members
from nodestate.cli.cluster.members import ADMIN_FILE, SETTINGS_FILE, dialled_rpc
from nodestate.cli.cluster.snapshots import check_public_keys
from nodestate.cli.cluster.tls import (
    CA_CERTIFICATE,
    CA_DAYS,
    CA_KEY,
    CERTIFICATE_DAYS,
    PUBLIC_MODE,
    SECRET_MODE,
    checked_days,
    read_file,
    write_new,
)
from nodestate.cli.flags import Flag, key_values, repeated, switch
from nodestate.cli.session import CommandError, Session, command
from nodestate.config.backup_keys import (
    BACKUP_PUBLIC_KEY,
    key_file_content,
    read_key_file,
)
from nodestate.config.settings import (
    NAME_RULE,
    PEER_DOMAIN,
    ServerConfig,
    ServerEntry,
    is_loopback,
    is_name,
    peer_dns_name,
    split_address,
)
from nodestate.config.sources import CLUSTER_SIZES
from nodestate.errors import ConfigError
from nodestate.formats.sealing import new_key_pair
from nodestate.local.ending import cleaning_up_at_end
from nodestate.model.acl import secret_digest
from nodestate.model.text import NANOSECONDS, host_and_port
from nodestate.system.portable import exists, is_dir
from nodestate.tls import certificates
from nodestate.tls.certificates import Authority, Subject

NODE_UNIT_FILE: Final = "nodestate-node.service"
SERVER_CERTIFICATE: Final = "server.pem"
SERVER_KEY: Final = "server-key.pem"
AGENT_CERTIFICATE: Final = "client.pem"
AGENT_KEY: Final = "client-key.pem"
BACKUP_KEY: Final = "backup.key"
SERVER_HOME: Final = "/var/lib/nodestate"
"""Where the systemd unit expects a server's folder."""
AGENT_HOME: Final = "/etc/nomad.d"
"""Where a Nomad agent's folder is installed.

The agent's settings need absolute paths, because Nomad resolves relative paths against its working
directory.
"""
OWN_DATA_DIR: Final = "data"
OWN_BACKUP_DIR: Final = "backups"
HTTP_PORT_DEFAULT: Final = 4646
HTTP_PORT_MAX: Final = 65_533
FOLDER_MODE: Final = 0o700

_SECRET_FILES: Final = (ADMIN_FILE, CA_KEY, SERVER_KEY, AGENT_KEY, BACKUP_KEY)
_SERVER_FILES: Final = (SETTINGS_FILE, SERVER_KEY, SERVER_CERTIFICATE, CA_CERTIFICATE)
_HOST_NAME: Final = re.compile(r"([a-z0-9][a-z0-9_-]*\.)*[a-z][a-z0-9_-]*")
# These two units are for scripts that install by hand; `install` writes its own.
_UNIT: Final = f"""\
[Unit]
Description=nodestate server
Wants=network-online.target
After=network-online.target

[Service]
ExecStart=/opt/nodestate/bin/nodestate agent -config {SERVER_HOME}/{SETTINGS_FILE}
ExecReload=/bin/kill -HUP $MAINPID
User=nodestate
LimitNOFILE=65536
Restart=on-failure
RestartSec=5
TimeoutStopSec=15

[Install]
WantedBy=multi-user.target
"""
_NODE_UNIT: Final = """\
[Unit]
Description=nodestate node agent
Wants=network-online.target
After=network-online.target docker.service

[Service]
ExecStart=/opt/nodestate/bin/nodestate node agent -data-dir /var/lib/nodestate-node -raw-exec -keep-tasks
EnvironmentFile=/etc/nodestate/node.env
User=nodestate-node
StateDirectory=nodestate-node
StateDirectoryMode=0711
# Signals go to the agent alone, so that its tasks keep running.
KillMode=process
TimeoutStopSec=100
# These limits are the tasks' too.
LimitNOFILE=65536
TasksMax=infinity
# A task that runs out of memory must not end the others.
OOMPolicy=continue
Restart=on-failure
RestartSec=5

[Install]
WantedBy=multi-user.target
"""

_UPDATED: Final = f"The folder now lists the new servers: source {ADMIN_FILE} again."

_Files = Mapping[str, bytes]


class _Server(NamedTuple):
    """A server as `-server` names it; the peer and RPC ports follow the HTTP port."""

    name: str
    host: str
    http_port: int

    @property
    def addresses(self) -> list[str]:
        """Return the addresses for HTTP, peers and Nomad's agents."""
        return [host_and_port(self.host, self.http_port + step) for step in range(3)]

    @property
    def entry(self) -> ServerEntry:
        http, peer, _ = self.addresses
        return ServerEntry(name=self.name, http=http, peer=peer)


_DAYS_FLAG: Final = Flag(
    "days",
    "<n>",
    "days for which certificates are valid",
    default=CERTIFICATE_DAYS,
    kind=int,
)


def _server_flags(text: str) -> list[Flag]:
    return [
        key_values(
            "server", f"NAME=HOST or NAME=HOST:PORT, with the HTTP port; {text}"
        ),
        Flag(
            "data-dir",
            "<dir>",
            "absolute path for a server's data; else in its folder",
        ),
        repeated(
            "additional-dnsname", "one more name that clients dial; may be given again"
        ),
        _DAYS_FLAG,
    ]


_FOLDER_FLAG: Final = Flag("dir", "<dir>", "the folder that 'cluster init' wrote")


@command(
    "cluster init",
    "-out prod -server server1=10.0.0.1",
    does="write",
    asks="nobody",
    flags=[
        Flag("out", "<dir>", "the folder to write"),
        *_server_flags("one, three or five times"),
        Flag("region", "<name>", "the cluster's region", default="global"),
        repeated(
            "backup-public-key",
            "your own age key for backups, in place of a new one; may be repeated",
        ),
    ],
)
def _init(session: Session) -> None:
    """Write the settings of a new cluster, with TLS and ACLs.

    Each server gets a folder.
    """
    args = session.args
    if not args.out or len(args.server) not in CLUSTER_SIZES:
        raise session.refuse("Give -out, and give -server one, three or five times")
    if not is_name(args.region) or "." in args.region:
        raise CommandError(f'-region "{args.region}": must be a name without dots')
    check_public_keys("-backup-public-key", args.backup_public_key)
    servers = [_parse_server(*pair) for pair in args.server]
    _check_apart([(one.name, one.addresses) for one in servers])
    folder = Path(args.out)
    days = max(CA_DAYS, checked_days(session))
    authority = certificates.new_authority(
        certificates.validity_of(session.clock.now_ns(), days)
    )
    token = session.ids.new_id()
    files = {
        CA_CERTIFICATE: authority.pair.certificate_pem,
        CA_KEY: authority.pair.key_pem,
        ADMIN_FILE: _admin_file(folder, servers, token),
        NODE_UNIT_FILE: _NODE_UNIT.encode(),
    }
    public_keys, about_key = tuple(args.backup_public_key), ""
    is_taken = any(
        exists(folder / x, follow_symlinks=False)
        for x in (BACKUP_KEY, BACKUP_PUBLIC_KEY)
    )
    if is_taken and not public_keys:
        about_key = f"Warning: they open no variable until each server's folder has your key in {BACKUP_PUBLIC_KEY}.\n"
    elif not public_keys:
        public_key, files[BACKUP_KEY] = new_key_pair()
        public_keys = (public_key,)
        files[BACKUP_PUBLIC_KEY] = key_file_content(public_keys)
        about_key = f"Keep a copy of {folder / BACKUP_KEY}: nothing else opens the variables in them.\n"
    cluster = ServerConfig(
        region=args.region,
        servers=tuple(one.entry for one in servers),
        acl_bootstrap_sha256=secret_digest(token).hex(),
        services_healthy_only=True,
        backup_public_keys=public_keys,
    )
    for server in servers:
        files |= _server_files(session, authority, server, cluster)
    _write_all(folder, files)
    admin = _quoted(folder.absolute() / ADMIN_FILE)
    session.console.output(
        f"Wrote {folder}. Keep it safe and off the servers: {CA_KEY} issues certificates,\n"
        f"and {ADMIN_FILE} has the management token.\n\n"
        f"Each server saves a backup every hour, once installed into {SERVER_HOME}/{OWN_BACKUP_DIR}.\n"
        f"{about_key}\n"
        f"{_how_to_start(folder, servers)}\n\n"
        f"When all servers run, on this machine:\n  . {admin}\n  nodestate server members\n"
        "  nodestate node join-token create   # prints the line that installs a node"
    )


@command(
    "cluster add-server",
    "-dir prod -server server4=10.0.0.4",
    does="write",
    asks="nobody",
    flags=[_FOLDER_FLAG, *_server_flags("once")],
)
def _add_server(session: Session) -> None:
    """Write the settings folder for one more server.

    Also adds the server to the cluster's other files.
    """
    args = session.args
    if len(args.server) != 1:
        raise session.refuse("Give -server exactly once")
    server = _parse_server(*args.server[0])
    folder, authority = _open_cluster(session)
    before = members.read_servers(folder)
    others = list(before.values())
    known = [(one.name, members.dialled_addresses(one)) for one in others]
    _check_apart([*known, (server.name, server.addresses)])
    cluster = ServerConfig(
        name=server.name,
        rpc=server.addresses[2],
        region=others[0].region,
        servers=(*map(members.entry_of, others), server.entry),
        join=True,
        services_healthy_only=any(one.services_healthy_only for one in others),
        backup_public_keys=_backup_keys_of(session, before),
    )
    with members.replacing(members.updated_files(before, [*others, cluster])):
        _write_all(folder, _server_files(session, authority, server, cluster))
    http, peer, _ = map(shlex.quote, server.addresses)
    session.console.output(
        f"{_how_to_start(folder, [server])}\n\n"
        f"{_UPDATED}\n\nWhen {server.name} runs, add it to the cluster:\n"
        f"  nodestate operator raft add-peer -peer-id {server.name} "
        f"-peer-address {peer} -peer-http {http}"
    )


@command(
    "cluster remove-server",
    "-dir prod -server server1",
    does="write",
    asks="nobody",
    flags=[_FOLDER_FLAG, Flag("server", "<name>", "the server's name")],
)
def _remove_server(session: Session) -> None:
    """Delete a server's settings and key.

    Also removes the server from the cluster's other files.
    """
    folder, name = session.args.dir, session.args.server
    if not (folder and name):
        raise session.refuse("-dir and -server are needed")
    before = members.read_servers(Path(folder))
    gone = [path.parent for path, one in before.items() if one.name == name]
    after = [one for one in before.values() if one.name != name]
    if not (gone or any(entry.name == name for one in after for entry in one.servers)):
        raise CommandError(f'{folder} has no server "{name}"')
    if not after:
        raise CommandError(f"{name} is the last server in {folder}")
    with members.replacing(members.updated_files(before, after)):
        for own in gone:
            try:
                for file in (*_SERVER_FILES, "nodestate.service", BACKUP_PUBLIC_KEY):
                    (own / file).unlink(missing_ok=True)
            except OSError as error:
                raise CommandError(f"{error.filename}: {error.strerror}") from error
            with suppress(OSError):  # data and backups stay
                own.rmdir()
    session.console.output(
        f"{_UPDATED}\n\nIf {name} is still in the cluster, remove it before you stop it:\n"
        f"  nodestate operator raft remove-peer -peer-id {name}"
    )


@command(
    "cluster nomad-agent",
    "-dir prod -name node1",
    does="write",
    asks="nobody",
    flags=[
        _FOLDER_FLAG,
        Flag("name", "<name>", "the name of the node, and of its folder"),
        switch("raw-exec", "let jobs run programs as root, without isolation"),
        _DAYS_FLAG,
    ],
)
def _nomad_agent(session: Session) -> None:
    """Write the settings folder for a Nomad agent."""
    name = session.args.name
    if not name:
        raise session.refuse("-name is needed")
    _check_name("-name", name)
    folder, authority = _open_cluster(session)
    servers = [one for one in members.read_servers(folder).values() if one.rpc]
    if not servers:
        raise CommandError(f"No server in {folder} has the setting rpc")
    region = servers[0].region
    role = f"client.{region}.nomad"
    pair = authority.issue(
        Subject(name=name, dns_names=[role], is_server=False),
        certificates.validity_of(session.clock.now_ns(), checked_days(session)),
    )
    settings = f"""\
name     = "{name}"
region   = "{region}"
data_dir = "/var/lib/nomad"

client {{
  enabled = true
  servers = {json.dumps([dialled_rpc(one) for one in servers])}
}}

tls {{
  rpc                    = true
  verify_server_hostname = true
  ca_file                = "{AGENT_HOME}/{CA_CERTIFICATE}"
  cert_file              = "{AGENT_HOME}/{AGENT_CERTIFICATE}"
  key_file               = "{AGENT_HOME}/{AGENT_KEY}"
}}

acl {{ enabled = true }}
"""
    if session.args.raw_exec:
        settings += '\nplugin "raw_exec" {\n  config { enabled = true }\n}\n'
    files = {
        "client.hcl": settings.encode(),
        CA_CERTIFICATE: read_file(str(folder / CA_CERTIFICATE)),
        AGENT_CERTIFICATE: pair.certificate_pem,
        AGENT_KEY: pair.key_pem,
    }
    _write_all(folder, {f"{name}/{file}": content for file, content in files.items()})
    session.console.output(
        f"Copy the files in {folder / name} to {AGENT_HOME} on the node. There, as root:\n"
        f"  nomad agent -config {AGENT_HOME}/client.hcl"
    )


@command(
    "cluster renew",
    "-dir prod",
    does="write",
    asks="nobody",
    flags=[_FOLDER_FLAG, _DAYS_FLAG],
)
def _renew(session: Session) -> None:
    """Renew the certificates in a cluster's folder.

    Covers all servers and agents.
    """
    # The private keys are kept, so each machine needs only a new certificate, which is no secret.
    folder, authority = _open_cluster(session)
    validity = certificates.validity_of(session.clock.now_ns(), checked_days(session))
    chains = {
        SERVER_CERTIFICATE: authority.pair.certificate_pem,
        AGENT_CERTIFICATE: b"",
    }
    renewed: dict[Path, bytes] = {}
    for name, chain in chains.items():
        for path in sorted(folder.glob(f"*/{name}")):
            try:
                renewed[path] = authority.renew(read_file(str(path)), validity) + chain
            except ValueError as error:
                raise CommandError(f"{path} {error}; nothing was renewed") from error
    if not renewed:
        raise CommandError(f"{folder} has no folder with a certificate")
    session.console.begin_changes()
    with members.replacing(renewed):
        for path in renewed:
            session.console.output(f"Renewed {path} until {validity[1]:%Y-%m-%d}")
    session.console.output(
        "Copy each file over the old one on its machine. Then send SIGHUP to the server\n"
        "('systemctl reload nodestate'), or restart Nomad's agent."
    )


# Parsing and checking the flags


def _parse_server(name: str, address: str) -> _Server:
    flag = f"-server {name}={address}"
    if not address:
        raise CommandError(f"-server {name}: must be NAME=HOST or NAME=HOST:PORT")
    _check_name("-server", name)
    has_port = ":" in address and not address.endswith("]")
    try:
        host, port = split_address(
            address if has_port else f"{address}:{HTTP_PORT_DEFAULT}"
        )
    except ValueError as error:
        raise CommandError(f"{flag}: {error}") from error
    if not 0 < port <= HTTP_PORT_MAX:
        raise CommandError(
            f"{flag}: the port must be from 1 to {HTTP_PORT_MAX}; the next two are used too"
        )
    try:
        ip = ip_address(host)
    except ValueError:
        return _Server(name, _host_name(flag, host), port)
    if ip.is_unspecified or "%" in host:
        raise CommandError(
            f"{flag}: other machines cannot dial this address; give the server's own IP or host name"
        )
    return _Server(name, str(ip), port)


def _host_name(flag: str, text: str) -> str:
    name = text.lower()
    # A certificate with a name under the peers' domain could act as that server.
    if not _HOST_NAME.fullmatch(name) or name.endswith(PEER_DOMAIN):
        raise CommandError(f'{flag}: "{text}" is not a valid host name for a server')
    return name


def _check_name(flag: str, name: str) -> None:
    if not is_name(name):
        raise CommandError(f'{flag} "{name}": a name must be {NAME_RULE}')
    keys = (CA_KEY, BACKUP_KEY, BACKUP_PUBLIC_KEY)
    if name.lower() in {ADMIN_FILE, CA_CERTIFICATE, NODE_UNIT_FILE, *keys}:
        raise CommandError(
            f'{flag} "{name}": a file in the folder has this name; choose another'
        )


def _check_apart(servers: Sequence[tuple[str, Sequence[str]]]) -> None:
    """Raise `CommandError` if two servers share a name or an address.

    Also raise it if only some servers are on loopback, where other machines cannot reach them.
    """
    names: set[str] = set()
    owners: dict[str, str] = {}
    for name, addresses in servers:
        if name.lower() in names:
            raise CommandError(
                f'The name "{name}" is taken',
                hint="each server needs a name of its own",
            )
        names.add(name.lower())
        for address in filter(None, addresses):
            if address.lower() in owners:
                raise CommandError(
                    f"{owners[address.lower()]} and {name} would both have {address}",
                    hint="each server needs three ports in a row of its own",
                )
            owners[address.lower()] = name
    if len({is_loopback(split_address(one[1])[0]) for _, one in servers}) > 1:
        raise CommandError(
            "Other machines cannot reach a server on the loopback interface: "
            "give all servers such an address, or none"
        )


# The contents of the files


def _server_files(
    session: Session, authority: Authority, server: _Server, cluster: ServerConfig
) -> _Files:
    """Return the files of one server's folder, by their paths within the cluster's folder.

    `cluster` holds the settings that are not the server's own, such as the list of its peers.
    """
    args = session.args
    data_dir = args.data_dir or OWN_DATA_DIR
    if args.data_dir and not (data_dir.startswith("/") and data_dir.isprintable()):
        raise CommandError(f"-data-dir {data_dir!r}: must be an absolute path")
    names = [
        peer_dns_name(server.name, cluster.region),
        f"server.{cluster.region}.nomad",
        "localhost",
        *(_host_name("-additional-dnsname", one) for one in args.additional_dnsname),
    ]
    addresses = ["127.0.0.1"]
    (names if _HOST_NAME.fullmatch(server.host) else addresses).append(server.host)
    subject = Subject(
        name=server.name,
        dns_names=list(dict.fromkeys(names)),
        ip_addresses=list(dict.fromkeys(addresses)),
    )
    pair = authority.issue(
        subject, certificates.validity_of(session.clock.now_ns(), checked_days(session))
    )
    ca_pem = authority.pair.certificate_pem
    files = {
        SETTINGS_FILE: _settings_file(server, cluster, data_dir),
        CA_CERTIFICATE: ca_pem,
        # The CA's certificate is appended, because an agent that joins with a token knows only the
        # CA's fingerprint.
        SERVER_CERTIFICATE: pair.certificate_pem + ca_pem,
        SERVER_KEY: pair.key_pem,
        "nodestate.service": _UNIT.encode(),
    }
    if cluster.backup_public_keys:
        files[BACKUP_PUBLIC_KEY] = key_file_content(cluster.backup_public_keys)
    return {f"{server.name}/{name}": content for name, content in files.items()}


def _settings_file(server: _Server, cluster: ServerConfig, data_dir: str) -> bytes:
    own: dict[str, object] = {
        "name": server.name,
        "region": cluster.region,
        "paths_relative_to_file": True,
        "data_dir": data_dir,
    }
    if cluster.join:
        own["join"] = True
    own |= {"rpc": server.addresses[2], "acl_enabled": True}
    if cluster.acl_bootstrap_sha256:
        own["acl_bootstrap_sha256"] = cluster.acl_bootstrap_sha256
    if cluster.services_healthy_only:
        own["services_healthy_only"] = True
    own["backup_dir"] = OWN_BACKUP_DIR
    parts = [members.as_toml(own)]
    for port, ca in (("peer", "ca"), ("http", "client_ca"), ("rpc", "ca")):
        tls = {"cert": SERVER_CERTIFICATE, "key": SERVER_KEY, ca: CA_CERTIFICATE}
        parts.append(
            members.as_toml({f"{port}_tls_{part}": file for part, file in tls.items()})
        )
    parts.append("# Put further settings above this line.\n")
    parts += (
        f"[[servers]]\n{members.as_toml(msgspec.structs.asdict(one))}"
        for one in cluster.servers
    )
    return "\n".join(parts).encode()


def _admin_file(folder: Path, servers: Sequence[_Server], token: str) -> bytes:
    urls = [f"https://{one.entry.http}" for one in servers]
    lines = ["# For nodestate's command line and Nomad's. The token may do everything."]
    # Nomad's command line takes one address.
    for prefix, address in (("NODESTATE", ",".join(urls)), ("NOMAD", urls[0])):
        lines += [
            f"export {prefix}_ADDR={shlex.quote(address)}",
            f"export {prefix}_CACERT={_quoted(folder.absolute() / CA_CERTIFICATE)}",
            f"export {prefix}_TOKEN={token}",
        ]
    return os.fsencode("\n".join([*lines, ""]))


def _how_to_start(folder: Path, servers: Sequence[_Server]) -> str:
    lines = [
        f"Copy {folder / one.name} to {one.host}, and run there as root:\n"
        f"  nodestate server install {one.name}\n"
        for one in servers
    ]
    return f"{''.join(lines)}Without systemd: nodestate agent -config FOLDER/{SETTINGS_FILE}"


def _quoted(path: Path) -> str:
    return shlex.quote(str(path))


# The cluster's folder


def _open_cluster(session: Session) -> tuple[Path, Authority]:
    """Return the folder that `-dir` names, and its CA.

    Raises `CommandError` if the CA would expire before a certificate that is issued now.
    """
    if not session.args.dir:
        raise session.refuse("-dir is needed")
    folder = Path(session.args.dir)
    ca_pem, key_pem = (
        read_file(str(folder / name)) for name in (CA_CERTIFICATE, CA_KEY)
    )
    try:
        authority = certificates.read_authority(ca_pem, key_pem)
    except ConfigError as error:
        raise CommandError(f"{folder / CA_CERTIFICATE}: {error}") from error
    left_s = certificates.expires_at_s(ca_pem) - session.clock.now_ns() // NANOSECONDS
    days_left = max(0, int(left_s // 86_400))
    if days_left < checked_days(session):
        raise CommandError(
            f"The CA has {days_left} days left, and no certificate works beyond them",
            hint='give fewer -days, and see "Replace the CA" in docs/operate/security.md'
            " of nodestate's repository",
        )
    return folder, authority


def _backup_keys_of(session: Session, servers: members.Servers) -> tuple[str, ...]:
    """Return all servers' public keys for backups, even of servers whose backups are turned off."""
    keys: list[str] = []
    for path, server in servers.items():
        found = read_key_file(path)
        if found.damage:
            session.console.error(f"Warning: {found.damage}")
        keys += server.backup_public_keys or found.keys
    return tuple(dict.fromkeys(keys))


def _write_all(folder: Path, files: _Files) -> None:
    """Write new files and new folders into `folder`: all of them, or none."""
    tops = dict.fromkeys(folder / name.partition("/")[0] for name in files)
    for path in tops:
        if exists(path, follow_symlinks=False):
            raise CommandError(f"{path} is there already, and is not overwritten")
    with cleaning_up_at_end(), ExitStack() as undoing:
        try:
            if not is_dir(folder):
                folder.mkdir(FOLDER_MODE, parents=True)
                undoing.callback(shutil.rmtree, folder, ignore_errors=True)
            for inner in dict.fromkeys((folder / name).parent for name in files):
                if inner != folder:
                    inner.mkdir(FOLDER_MODE)
                    undoing.callback(shutil.rmtree, inner, ignore_errors=True)
        except OSError as error:
            raise CommandError(
                f"{error.filename}: cannot be created: {error.strerror}"
            ) from error
        for name, content in files.items():
            path = folder / name
            mode = SECRET_MODE if path.name in _SECRET_FILES else PUBLIC_MODE
            write_new(str(path), content, mode)
            undoing.callback(path.unlink)
        undoing.pop_all()
