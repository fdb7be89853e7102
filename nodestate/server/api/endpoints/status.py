"""Serves `/v1/status/…` and `/v1/agent/…`: the servers' health, members and logs.

These answers have no index: they describe servers, not replicated data.
"""

import sys
from collections.abc import AsyncGenerator, Iterator
from platform import machine, python_version
from typing import Final, NamedTuple

import msgspec

from nodestate import __version__
from nodestate.config.settings import LOG_LEVELS, split_address
from nodestate.errors import PermissionDeniedError, RequestError
from nodestate.fsm.state import ACL_TOKENS
from nodestate.interfaces import (
    UNKNOWN_RELEASE,
    LeadershipStatus,
    MemberHealth,
    Role,
    ServerAddress,
)
from nodestate.model.node import Record
from nodestate.model.outcome import ReadTroubles, Trouble, TroublesAnswer
from nodestate.model.text import NANOSECONDS, format_duration
from nodestate.model.versions import LATEST_VERSION
from nodestate.server.api import request
from nodestate.server.api.call import HttpBackend, HttpCall
from nodestate.server.api.endpoints.agent_proxy.handlers import (
    SHOWN_MAX,
    stream_agent_log,
)
from nodestate.server.api.problems import INVALID_METHOD
from nodestate.server.api.replies import JSON_TYPE, TEXT_TYPE, Body, EndlessReply, Reply
from nodestate.server.api.request import check_region, read_flag
from nodestate.server.api.route import (
    NOTHING,
    PRETTY,
    READING,
    READS,
    REGION,
    TEXT,
    WRITES,
    WRITING,
    Operation,
    Parameter,
    Route,
    flag,
    indexless_read,
    unsupported,
)
from nodestate.server.api.shapes import encode
from nodestate.server.api.web import PAGE_HEADER, state_age_ms
from nodestate.server.calls.caller import ask_leader
from nodestate.server.calls.own_health import OK, own_health, own_role
from nodestate.server.calls.permissions import AGENT_READ, AGENT_WRITE, NODE_READ, OPEN
from nodestate.server.calls.problems import too_many
from nodestate.system.logs import LISTENERS_MAX, Listener
from nodestate.watches.watch import table_key
from nodestate.wire.doctor import ServerStatus
from nodestate.wire.operator import LogFrame, Member, Members, PartHealth
from nodestate.wire.problems import Problem, ProblemError

PROTOCOL: Final = 2  # Nomad's gossip protocol version; typed clients expect a number
RAFT_PROTOCOL: Final = "3"
ALIVE: Final = "alive"
FAILED: Final = "failed"
"""The status of a peer that this server cannot reach."""
NO_CLIENT: Final = "client not enabled"


async def read_leader(call: HttpCall) -> Reply:
    """Answer `GET /v1/status/leader`."""
    options = call.read_options()
    if not options.is_stale:
        await call.wait_for_leader()
    contact = b""
    if PAGE_HEADER in call.request.headers:
        # Nomad sends no such header here. The web page learns from it how old its data may be.
        contact = b"X-Nomad-LastContact: %d\r\n" % state_age_ms(call.backend)
    return call.json(call.backend.leader_address(), headers=contact)


async def list_peers(call: HttpCall) -> Reply:
    """Answer `GET /v1/status/peers`."""
    call.read_options()
    servers = call.backend.leadership.servers()
    return call.json([server.peer_address for server in servers])


async def read_health(call: HttpCall) -> Reply:
    """Answer `GET /v1/agent/health`: 500, with the same JSON, if unhealthy."""
    wanted = call.query.get("type", "")
    if wanted not in {"", "server", "client"}:
        raise RequestError("Expect `server` or `client` for `type`")
    health: dict[str, PartHealth] = {}
    if wanted == "client":
        health["client"] = PartHealth(ok=False, message=NO_CLIENT)
    else:
        health["server"] = own_health(call.backend)
    is_well = all(part.ok for part in health.values())
    return call.json(health, status=200 if is_well else 500)


async def read_server_status(call: HttpCall) -> Reply:
    """Answer `GET /v1/status/server`. It waits for no peer, which a fault may have frozen."""
    backend = call.backend
    check_region(call.query, backend.config)
    status = ServerStatus(
        name=backend.config.name,
        role=own_role(backend),
        faults=backend.injected_faults(),
        recent_faults=backend.recent_faults(),
    )
    return call.json(status)


async def list_members(call: HttpCall) -> Reply:
    """Answer `GET /v1/agent/members`."""
    config = call.backend.config
    servers = call.backend.leadership.servers()
    known = call.backend.admin.membership().members
    failed = {member.server_id for member in known if not member.is_reached}
    releases = {member.server_id: member.release for member in known}
    releases[config.name] = __version__
    members = Members(
        server_name=config.name,
        server_region=config.region,
        server_dc=config.datacenter,
        members=tuple(
            describe_member(
                call.backend,
                server,
                len(servers),
                status=FAILED if server.server_id in failed else ALIVE,
                release=releases.get(server.server_id, UNKNOWN_RELEASE),
            )
            for server in servers
        ),
    )
    return call.json(members)


def describe_member(
    backend: HttpBackend,
    server: ServerAddress,
    server_count: int,
    *,
    status: str = ALIVE,
    release: str = __version__,
) -> Member:
    """Return a server in the shape of Nomad's gossip members."""
    config = backend.config
    host, _, port = server.peer_address.rpartition(":")
    size = {"bootstrap": "1"} if server_count == 1 else {"expect": str(server_count)}
    # Clients find the leader by comparing its address with `Addr` and the tag `port`.
    return Member(
        name=member_name(server.server_id, config.region),
        addr=host.strip("[]"),
        port=int(port),
        status=status,
        protocol_cur=PROTOCOL,
        tags={
            "role": "nomad",
            "region": config.region,
            "dc": config.datacenter,
            "vsn": "1",
            "mvn": "1",
            "build": release,
            "raft_vsn": RAFT_PROTOCOL,
            "id": server.server_id,
            "rpc_addr": host.strip("[]"),
            "port": port,
            **size,
        },
    )


def member_name(server_id: str, region: str) -> str:
    """Return what a server is called in the list of members."""
    return f"{server_id}.{region}"


async def list_regions(call: HttpCall) -> Reply:
    """Answer `GET /v1/regions`: a cluster has one region."""
    return call.json([call.backend.config.region])


# `/v1/agent/self` and Nomad's gossip commands. A server runs no node, so its stats have
# no `client` key. Membership is in the log, so join and force-leave only point to the
# operator endpoints.

MISSING_ADDRESS: Final = "missing address to join"
MISSING_NODE: Final = "missing node to force leave"
ADDRESSES_MAX: Final = 100
REDACTED: Final = "<redacted>"

Stats = dict[str, dict[str, str]]
"""A server's statistics by section. All values must be strings, or typed clients fail to decode the
answer."""


# The configuration that is shown


class Version(Record, frozen=True, kw_only=True):
    """The server's version, in Nomad's fields."""

    revision: str = ""
    version: str
    version_metadata: str = ""
    version_prerelease: str = ""


class ACLConfig(Record, frozen=True, kw_only=True):
    """Whether ACLs are enabled."""

    enabled: bool


class Addresses(Record, frozen=True, kw_only=True):
    """A server's addresses. There is no gossip, so `serf` repeats the peer address."""

    http: str
    rpc: str
    serf: str


class ClientConfig(Record, frozen=True, kw_only=True):
    """Whether a node runs in the process."""

    enabled: bool = False


class ServerPart(Record, frozen=True, kw_only=True):
    """Server settings; the heartbeat grace is in nanoseconds."""

    enabled: bool = True
    bootstrap_expect: int
    heartbeat_grace: int


class TLSConfig(Record, frozen=True, kw_only=True):
    """TLS settings, with the key's path redacted."""

    ca_file: str = msgspec.field(name="CAFile")
    cert_file: str
    enable_http: bool
    enable_rpc: bool
    key_file: str
    verify_https_client: bool = msgspec.field(name="VerifyHTTPSClient")
    verify_server_hostname: bool


class AgentConfig(Record, frozen=True, kw_only=True):
    """The settings that Nomad's clients look at, under Nomad's names."""

    acl: ACLConfig
    advertise_addrs: Addresses
    bind_addr: str
    client: ClientConfig = ClientConfig()
    data_dir: str
    datacenter: str
    log_level: str
    node_name: str
    region: str
    server: ServerPart
    tls_config: TLSConfig
    version: Version = Version(version=__version__)


class AgentSelf(msgspec.Struct, frozen=True):
    """A server's configuration, membership and statistics."""

    config: AgentConfig
    member: Member
    stats: Stats


async def read_self(call: HttpCall) -> Reply:
    """Answer `GET /v1/agent/self`."""
    call.read_options()
    backend = call.backend
    config, servers = backend.config, backend.leadership.servers()
    # A server that is not a member shows its configured addresses.
    own = next(
        (server for server in servers if server.server_id == config.name),
        ServerAddress(config.name, config.peer, config.http),
    )
    answer = AgentSelf(
        config=_describe_config(backend, own),
        member=describe_member(backend, own, len(servers)),
        stats=_stats(backend),
    )
    return call.json(answer)


def _describe_config(backend: HttpBackend, own: ServerAddress) -> AgentConfig:
    config = backend.config
    return AgentConfig(
        acl=ACLConfig(enabled=backend.has_acls),
        advertise_addrs=Addresses(
            http=own.http_address, rpc=own.peer_address, serf=own.peer_address
        ),
        bind_addr=split_address(config.http)[0],
        data_dir=config.data_dir,
        datacenter=config.datacenter,
        log_level=config.log_level.upper(),
        node_name=config.name,
        region=config.region,
        server=ServerPart(
            bootstrap_expect=max(len(config.servers), 1),
            heartbeat_grace=round(config.heartbeat_grace_s * NANOSECONDS),
        ),
        tls_config=TLSConfig(
            ca_file=config.http_tls_client_ca,
            cert_file=config.http_tls_cert,
            enable_http=config.has_http_tls,
            enable_rpc=config.has_peer_tls,
            key_file=REDACTED if config.http_tls_key else "",
            verify_https_client=config.http_tls_verify_client,
            verify_server_hostname=config.has_peer_tls,
        ),
    )


# Statistics


def _stats(backend: HttpBackend) -> Stats:
    status = backend.leadership.status()
    servers = backend.leadership.servers()
    return {
        "nomad": {
            "server": "true",
            "leader": _word(is_true=status.is_leader),
            "leader_addr": backend.leader_address(),
            "bootstrap": _word(is_true=len(servers) == 1),
            "known_regions": "1",
            "clock": backend.clock_warning() or OK,
        },
        "raft": _raft_stats(backend, status),
        "runtime": {
            "arch": machine(),
            "kernel.name": sys.platform,
            "version": f"python{python_version()}",
        },
        "serf": {"members": str(len(servers))},
    }


def _raft_stats(backend: HttpBackend, status: LeadershipStatus) -> dict[str, str]:
    membership = backend.admin.membership()
    ends = backend.admin.log_ends()
    voters = [member for member in membership.members if member.is_voter]
    others = [one for one in voters if one.server_id != status.server_id]
    return {
        "applied_index": str(status.applied_index),
        "commit_index": str(status.commit_index),
        "digest": ends.digest,
        "digest_index": str(ends.digest_index),
        "first_log_index": str(ends.first_index),
        "fsm_pending": str(max(status.commit_index - status.applied_index, 0)),
        "last_contact": _contact(status),
        "last_log_index": str(ends.last_index),
        "last_log_term": str(ends.last_term),
        "last_snapshot_index": str(ends.snapshot_index),
        "last_snapshot_term": str(ends.snapshot_term),
        "latest_configuration": _describe_members(backend),
        "latest_configuration_index": str(membership.index),
        "num_peers": str(len(others)),
        "protocol_version": RAFT_PROTOCOL,
        "state": status.role.value.capitalize(),
        "state_version": str(backend.view.state().version),
        "state_version_max": str(LATEST_VERSION),
        "term": str(status.term),
    }


def _contact(status: LeadershipStatus) -> str:
    """Return the time since the last contact with the leader, in Nomad's format."""
    if status.last_contact_s is None:
        return "never"
    if status.role is Role.LEADER:
        return "0"
    return format_duration(round(status.last_contact_s * NANOSECONDS))


def _describe_members(backend: HttpBackend) -> str:
    """Format the members as hashicorp/raft prints them."""
    described = [
        f"{{Suffrage:{'Voter' if member.is_voter else 'Nonvoter'} "
        f"ID:{member.server_id} Address:{member.peer_address}}}"
        for member in backend.admin.membership().members
    ]
    return f"[{' '.join(described)}]"


def _word(*, is_true: bool) -> str:
    return "true" if is_true else "false"


# Nomad's commands for agents


async def list_servers(call: HttpCall) -> Reply:
    """Answer `GET /v1/agent/servers`: the servers' peer addresses, sorted."""
    call.read_options()
    return call.json(
        sorted(server.peer_address for server in call.backend.leadership.servers())
    )


async def set_servers(call: HttpCall) -> Reply:
    """Answer `PUT /v1/agent/servers`, which applies to client agents only."""
    check_region(call.query, call.backend.config)
    raise ProblemError(Problem(501, INVALID_METHOD))


class Joined(msgspec.Struct, frozen=True):
    """How many of the named servers are members, and a hint for the others."""

    num_joined: int
    error: str


async def join(call: HttpCall) -> Reply:
    """Answer `PUT /v1/agent/join`; like Nomad, with 200 even on failure.

    It changes nothing: operators add servers with `add-peer`.
    """
    check_region(call.query, call.backend.config)
    if not call.query.get("address", ""):
        raise RequestError(MISSING_ADDRESS)
    # `call.query` keeps only one value of a repeated parameter.
    addresses = call.request.rel_url.query.getall("address")
    if len(addresses) > ADDRESSES_MAX:
        raise RequestError(f"at most {ADDRESSES_MAX} addresses at once")
    known = {server.peer_address for server in call.backend.leadership.servers()}
    others = [address for address in addresses if address not in known]
    shown = ", ".join(address[:SHOWN_MAX] for address in others)
    error = (
        f"no member of the cluster: {shown}; add a server with "
        "PUT /v1/operator/raft/peer?id=&address=&http="
        if others
        else ""
    )
    return call.json(Joined(len(addresses) - len(others), error))


async def force_leave(call: HttpCall) -> Reply:
    """Answer `PUT /v1/agent/force-leave`; succeeds only for a non-member."""
    check_region(call.query, call.backend.config)
    named = call.query.get("node", "")
    if not named:
        raise RequestError(MISSING_NODE)
    region = call.backend.config.region
    for member in call.backend.admin.membership().members:
        if named in {member.server_id, member_name(member.server_id, region)}:
            text = (
                f"{member.server_id} is a member of the cluster: remove it with "
                f"DELETE /v1/operator/raft/peer?id={member.server_id}"
            )
            raise ProblemError(Problem(409, text))
    return Reply(200, b"", Body(b""))


# The log monitor

FLUSH_S: Final = 0.2
HEARTBEAT_S: Final = 1.0
HEARTBEAT: Final = b"{}\n"
FRAME_BYTES_MAX: Final = 1024
MONITOR_NAME_MAX: Final = 64

ONE_TARGET: Final = "Cannot target node and server simultaneously"
TOO_SLOW: Final = b"the monitor ends: it was read too slowly\n"
NOT_PERMITTED: Final = b"the monitor ends: its token does not permit it any more\n"


async def stream_log(call: HttpCall) -> Reply:
    """Answer `GET /v1/agent/monitor`: frames of JSON, or with `plain` the text alone."""
    query, logs = call.query, call.backend.logs
    named = query.get("log_level", "") or "info"
    level = LOG_LEVELS.get(named.lower())
    if level is None:
        raise RequestError(f"Unknown log level: {named[:MONITOR_NAME_MAX]}")
    is_json = read_flag(query, "log_json")
    is_plain = read_flag(query, "plain")
    request.check_region(query, call.backend.config)
    if query.get("node_id", ""):
        if query.get("server_id", ""):
            raise RequestError(ONE_TARGET)
        return await stream_agent_log(call, named, is_json=is_json, is_plain=is_plain)
    _check_target(call)
    if logs.listener_count >= LISTENERS_MAX:
        raise too_many("monitors", "LISTENERS_MAX", LISTENERS_MAX)
    monitor = Monitor(call, Listener(level, is_json=is_json), is_plain=is_plain)
    logs.add(monitor.listener)
    return EndlessReply(
        TEXT_TYPE if is_plain else JSON_TYPE,
        monitor.pieces(),
        last_words=lambda: monitor.framed(TOO_SLOW),
        release=lambda: logs.remove(monitor.listener),
    )


def _check_target(call: HttpCall) -> None:
    """Refuse a request for another server's log, which is not forwarded."""
    config, server_id = call.backend.config, call.query.get("server_id", "")
    leader_id = call.backend.leadership.status().leader_id
    wanted = leader_id if server_id == "leader" else server_id
    if wanted in {"", config.name, member_name(config.name, config.region)}:
        return
    for server in call.backend.leadership.servers():
        names = server.server_id, member_name(server.server_id, config.region)
        if wanted in names:
            text = f"this is {config.name}: ask {names[0]} at {server.http_address}"
            raise ProblemError(Problem(501, text))
    raise ProblemError(
        Problem(404, f"unknown Nomad server {server_id[:MONITOR_NAME_MAX]}")
    )


class Monitor:
    """Streams this server's log to one client of `/v1/agent/monitor`."""

    def __init__(self, call: HttpCall, listener: Listener, *, is_plain: bool) -> None:
        self.listener = listener
        self._call = call
        self._is_plain = is_plain
        self._is_over = False
        self._offset = 0
        self._beat_at_s = call.backend.clock.monotonic_s()

    async def pieces(self) -> AsyncGenerator[bytes]:
        """Yield the log's output, until the client has gone or the server ends the stream."""
        backend, connection = self._call.backend, self._call.connection()
        # Any watch key will do: the waiter needs to wake early only when the connection is lost,
        # or when the server stops, which wakes all waiters.
        with backend.watch.waiter(table_key(ACL_TOKENS)) as waiter:
            connection.on_lost = waiter.wake
            try:
                while self._call.request.transport is not None:
                    waiter.rearm()
                    if piece := self._next_piece():
                        yield piece
                    if self._is_over or backend.is_stopping:
                        return
                    await waiter.wait(self._call.backend.clock, FLUSH_S)
            finally:
                connection.on_lost = None

    def _next_piece(self) -> bytes:
        """Return the next chunk, possibly empty."""
        text = self.listener.take()
        if self.listener.is_cut_off:
            return self._end(text + TOO_SLOW)
        now_s = self._call.backend.clock.monotonic_s()
        if now_s < self._beat_at_s:
            return self.framed(text)
        self._beat_at_s = now_s + HEARTBEAT_S
        if not self._is_permitted():
            return self._end(NOT_PERMITTED)
        return self.framed(text) + (b"" if self._is_plain else HEARTBEAT)

    def _end(self, text: bytes) -> bytes:
        self._is_over = True
        return self.framed(text)

    def _is_permitted(self) -> bool:
        try:
            self._call.permit_again()
        except ProblemError, PermissionDeniedError:
            return False
        return True

    def framed(self, text: bytes) -> bytes:
        """Wrap log text in JSON frames, unless the client asked for plain."""
        return text if self._is_plain else b"".join(self._frames(text))

    def _frames(self, text: bytes) -> Iterator[bytes]:
        for start in range(0, len(text), FRAME_BYTES_MAX):
            data = text[start : start + FRAME_BYTES_MAX]
            frame = LogFrame(
                offset=self._offset,
                data=data,
                file="",
                file_event="log",
            )
            self._offset += len(data)
            yield encode(frame) + b"\n"


# The health of the whole cluster, as the leader sees it.


class LeaderReport(NamedTuple):
    """The leader's report on the health of the members, and of its own background services."""

    members: tuple[MemberHealth, ...]
    troubles: tuple[Trouble, ...]

    @property
    def is_healthy(self) -> bool:
        """Say whether all members are healthy, and no service of the leader keeps failing.

        A record that a service has set aside does not count: one bad job must not stop an upgrade.
        """
        is_failing = any(one.failure for one in self.troubles)
        return not is_failing and all(one.is_healthy for one in self.members)


async def ask_health(backend: HttpBackend, deadline_s: float) -> LeaderReport:
    members = await backend.admin.health(deadline_s=deadline_s)
    answer = await ask_leader(backend, ReadTroubles(), deadline_s=deadline_s)
    # A newly elected leader has no services yet.
    troubles = answer.services if isinstance(answer, TroublesAnswer) else ()
    return LeaderReport(members, troubles)


ROUTES: Final = (
    Route(
        READS,
        "/v1/agent/self",
        "agent.self",
        read_self,
        AGENT_READ,
        indexless_read("Describe this server", AgentSelf, *READING),
    ),
    Route(
        READS,
        "/v1/agent/servers",
        "agent.servers",
        list_servers,
        AGENT_READ,
        indexless_read("List the servers' peer addresses", list[str], *READING),
    ),
    Route(
        WRITES,
        "/v1/agent/servers",
        "agent.set_servers",
        set_servers,
        AGENT_WRITE,
        unsupported("Set a client agent's servers (unsupported)", REGION),
    ),
    Route(
        READS,
        "/v1/agent/monitor",
        "agent.monitor",
        stream_log,
        AGENT_READ,
        Operation(
            summary="Stream what this server logs",
            parameters=(
                Parameter(
                    "log_level",
                    "The least important lines that are sent; `info` if left out.",
                    {**TEXT, "enum": ["trace", "debug", "info", "warn", "error"]},
                ),
                flag(
                    "log_json",
                    "Format each line as a JSON object.",
                    refusal="Unknown option for log json: {text}",
                ),
                flag(
                    "plain",
                    "Send plain text instead of JSON frames.",
                    refusal="Unknown option for plain: {text}",
                ),
                Parameter("node_id", "Stream the log of this node's agent instead."),
                Parameter("server_id", "A name or `leader`; must be the asked server."),
                REGION,
            ),
            answer=LogFrame,
            errors=(404, 503, 501),
        ),
    ),
    Route(
        WRITES,
        "/v1/agent/join",
        "agent.join",
        join,
        OPEN,
        Operation(
            summary="Say which of these servers are in the cluster",
            parameters=(
                *WRITING,
                Parameter(
                    "address",
                    "A peer address; may be repeated.",
                    is_required=True,
                    is_repeatable=True,
                ),
            ),
            answer=Joined,
        ),
    ),
    Route(
        WRITES,
        "/v1/agent/force-leave",
        "agent.force_leave",
        force_leave,
        AGENT_WRITE,
        Operation(
            summary="Say whether a server has left the cluster",
            parameters=(
                REGION,
                Parameter("node", "The server's member name.", is_required=True),
            ),
            answer=NOTHING,
            errors=(409,),
        ),
    ),
    Route(
        READS,
        "/v1/status/leader",
        "status.leader",
        read_leader,
        OPEN,
        indexless_read("Name the leader", str, *READING),
    ),
    Route(
        READS,
        "/v1/status/peers",
        "status.peers",
        list_peers,
        OPEN,
        indexless_read("List the servers", list[str], *READING),
    ),
    Route(
        READS,
        "/v1/status/server",
        "status.server",
        read_server_status,
        OPEN,
        indexless_read("Read this server's role", ServerStatus, PRETTY, REGION),
    ),
    Route(
        READS,
        "/v1/regions",
        "regions",
        list_regions,
        OPEN,
        indexless_read("List the regions", list[str], PRETTY),
    ),
    Route(
        READS,
        "/v1/agent/health",
        "agent.health",
        read_health,
        OPEN,
        Operation(
            summary="Check this server's health",
            parameters=(
                PRETTY,
                Parameter(
                    "type", "The part to check.", {**TEXT, "enum": ["server", "client"]}
                ),
            ),
            answer=dict[str, PartHealth],
            errors_in_json=(500,),
        ),
    ),
    Route(
        READS,
        "/v1/agent/members",
        "agent.members",
        list_members,
        NODE_READ,
        indexless_read("List the servers in full", Members, PRETTY),
    ),
)
