"""The peers of a server: who they are by the log, where they are, and who may be one.

A member has one address: the one in the log. A server that starts with another one in its
settings has moved. It announces that to every member that it reaches, and they dial it there
until the leader has written the new address into the log.

Settings that list other servers are read the same way: an address that has changed since
the last start is newer than the log, and any other is only where a cluster begins.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

import msgspec
import structlog
from msgspec.structs import replace

from nodestate import __version__
from nodestate.clock import Clock, IdSource
from nodestate.config.listening import listen_address
from nodestate.config.settings import ServerConfig, is_loopback, split_address
from nodestate.errors import ConfigError
from nodestate.model.versions import LATEST_VERSION
from nodestate.ports import (
    UNKNOWN_RELEASE,
    Disk,
    Metrics,
    Network,
    ServerAddress,
    Spawner,
)
from nodestate.raft.core import Engine
from nodestate.raft.members import MemberEntry
from nodestate.raft.messages import (
    PROTOCOL_VERSION,
    Formation,
    Hello,
    HelloRefusal,
    Message,
    Welcome,
)
from nodestate.replication.formation import (
    NOT_FORMED,
    NOT_MEMBER,
    FormationState,
    PeerClaim,
    is_of_another_cluster,
)
from nodestate.replication.transport import PeerTransport, Receiver, try_handshake

NO_MEMBER: Final = "no member of the cluster: an operator can add it"
OTHER_DIRECTORY: Final = "another data directory than the member's"
TWO_CLUSTERS: Final = (
    "two clusters run under these names, and both answer clients and agents: stop the "
    "servers of the wrong one, and empty their data directories"
)
FAREWELL_S: Final = 2.0
"""How long the connection to a removed server stays open."""
SETTINGS_FILE: Final = "servers"
"""The addresses in the settings with which this server last took part."""

_servers_decoder: Final = msgspec.json.Decoder(tuple[ServerAddress, ...])


class _Move(NamedTuple):
    """Addresses of a member that are newer than the log here.

    They count until the log has others than `logged`, or has reached `members_index`, the
    entry that they are from; 0 if no log has them yet. Where only the settings have them,
    `incarnation` has to answer there: they may lead to a machine that was replaced.
    """

    server: ServerAddress
    logged: tuple[str, str]
    members_index: int
    incarnation: str


class Peers:
    """Connections to the other servers, their addresses, and the handshake's decisions."""

    def __init__(  # noqa: PLR0913  every one is a thing of its own
        self,
        config: ServerConfig,
        *,
        disk: Disk,
        network: Network,
        clock: Clock,
        ids: IdSource,
        spawner: Spawner,
        receiver: Receiver,
        form: Callable[[Formation], None],
        metrics: Metrics,
        logger: structlog.stdlib.BoundLogger,
    ) -> None:
        """`form` begins to join a cluster."""
        self._config = config
        self._disk = disk
        self._network = network
        self._clock = clock
        self._ids = ids
        self._spawner = spawner
        self._receiver = receiver
        self._form = form
        self._metrics = metrics
        self._logger = logger
        self.servers = servers_of(config)
        self.rpc_addresses: dict[str, str] = {}
        """The RPC address that each server last announced; kept while it is down."""
        self._configured = {server.server_id: server for server in self.servers}
        self._has_saved_settings = False
        self._may_form = False
        self._transport: PeerTransport | None = None
        self._engine: Engine | None = None
        self._is_caught_up: Callable[[], bool] = lambda: False
        self._moves: dict[str, _Move] = {}
        # By server: the data directory that last dialled; who answers there now, and who
        # is about to; why it last refused this server; since when it has been no member.
        self._callers: dict[str, str] = {}
        self._reached: dict[str, Welcome] = {}
        self._pending: dict[str, Welcome] = {}
        self._last_refusals: dict[str, str] = {}
        self._strangers: dict[str, float] = {}
        self._releases = {config.name: __version__}

    async def start(self, formation_state: FormationState) -> None:
        """Listen to peers, and dial those that are known."""
        self._formation_state = formation_state
        if self._engine is not None and formation_state.formation is not None:
            self._compare_settings(self._engine, formation_state.formation)
            self.servers = self._current_servers(self._engine)
        host, port = listen_address(self._config, "peer")
        if port == 0:
            # Nobody could know where: a server that is alone, and stays so.
            self.form_from_now_on()
            return
        self._transport = PeerTransport(
            server_id=self._config.name,
            peers=self._places(),
            listen=(host, port),
            network=self._network,
            clock=self._clock,
            ids=self._ids,
            spawner=self._spawner,
            handshake=self,
            receiver=self._receiver,
            metrics=self._metrics,
        )
        await self._transport.start()
        if formation_state.formation is not None:
            return
        if self._config.formation_wait_s:
            self._spawner.spawn(self._wait_before_forming(), name="formation")
        else:
            self.form_from_now_on()

    def take_part(self, engine: Engine, is_caught_up: Callable[[], bool]) -> None:
        """Take the members from the engine's log from now on."""
        self._engine = engine
        self._is_caught_up = is_caught_up
        self.on_members_changed()

    async def close(self) -> None:
        """Hang up everywhere."""
        if self._transport is not None:
            await self._transport.close()

    def send(self, peer_id: str, message: Message) -> bool:
        """Send to a peer; `False` if it cannot be sent now."""
        return self._transport is not None and self._transport.send(peer_id, message)

    def is_connected(self, peer_id: str) -> bool:
        """Say whether messages can be sent to the peer."""
        return self._transport is not None and self._transport.is_connected(peer_id)

    async def try_handshake(self, server: ServerAddress, *, deadline_s: float) -> str:
        """Return why a server cannot become a member; "" if it can, or is not there."""
        host, port = split_address(server.peer_address)
        transport = self._transport
        if transport is not None and transport.is_connected(
            server.server_id, at=(host, port)
        ):
            # It has welcomed this one, and another greeting would end that connection.
            return ""
        return await try_handshake(
            server,
            self.hello(server.server_id),
            network=self._network,
            clock=self._clock,
            deadline_s=deadline_s,
        )

    def greet_again(self) -> None:
        """Reconnect to all peers, so that the handshake tells them of the new cluster."""
        if self._transport is not None:
            self._transport.drop_all()

    # Forming a cluster

    async def _wait_before_forming(self) -> None:
        """Wait before forming a cluster, in case an existing one dials this server.

        An empty directory may belong to a member that lost its disk. It would otherwise
        lead a second cluster.
        """
        await self._clock.sleep(self._config.formation_wait_s)
        self.form_from_now_on()

    def form_from_now_on(self) -> None:
        """Allow this server to form a cluster."""
        self._may_form = True
        self._form_if_due()

    def _form_if_due(self) -> None:
        if self._may_form:
            formation = self._formation_state.new_formation(self._ids.new_id())
            if formation is not None:
                self._form(formation)

    # What the transport asks and tells

    def hello(self, called_id: str) -> Hello:
        """Return what to say when dialling a server."""
        own = self._formation_state.own
        here = self._configured[own.server_id]
        members_index = 0
        if self._engine is not None:
            member = self._engine.configuration().member(own.server_id)
            if member is not None:
                here = self.address_of(member)
                members_index = self._engine.configuration_index()
        return Hello(
            PROTOCOL_VERSION,
            own.server_id,
            own.incarnation,
            self._formation_state.formation,
            here.peer_address,
            called_id,
            here.http_address,
            members_index,
            own.server_id in self._moves,
        )

    def judge_hello(self, hello: Hello) -> Welcome | HelloRefusal:
        """Return the answer to a server that dials."""
        claim = PeerClaim(
            hello.server_id, hello.incarnation, hello.formation, hello.called_id
        )
        reason = self._judge(claim, hello.address)
        if not reason and self._is_replaced(hello):
            reason = OTHER_DIRECTORY
        if reason:
            return HelloRefusal(reason)
        self._callers[hello.server_id] = hello.incarnation
        self._take_address(hello)
        own = self._formation_state.own
        return Welcome(
            own.server_id,
            own.incarnation,
            self._formation_state.formation,
            LATEST_VERSION,
            self.rpc_addresses.get(own.server_id, ""),
            __version__,
        )

    def judge_welcome(self, welcome: Welcome) -> str:
        """Return why to hang up on the server that was dialled, "" to keep the connection.

        Another incarnation at a member's logged address is that member after losing its
        disk.
        """
        claim = PeerClaim(welcome.server_id, welcome.incarnation, welcome.formation)
        reason = self._judge(claim, "")
        move = self._moves.get(welcome.server_id)
        if (
            not reason
            and move is not None
            and move.incarnation not in ("", welcome.incarnation)
        ):
            reason = OTHER_DIRECTORY
        if not reason:
            self._pending[welcome.server_id] = welcome
        return reason

    def was_refused(self, peer_id: str, reason: str) -> None:
        """Log a refusal once; while the cluster forms, at debug level only."""
        if self._last_refusals.get(peer_id) == reason:
            return
        self._last_refusals[peer_id] = reason
        if is_of_another_cluster(reason):
            self._logger.error(
                "connection refused by peer",
                peer=peer_id,
                reason=reason,
                advice=TWO_CLUSTERS,
            )
            return
        is_beginning = reason in (NOT_FORMED, NOT_MEMBER)
        log = self._logger.debug if is_beginning else self._logger.warning
        log("connection refused by peer", peer=peer_id, reason=reason)

    def is_refused_as_no_member(self) -> bool:
        """Say whether a member's last answer was that this server is none."""
        refusals = self._last_refusals
        return any(refusals.get(one.server_id) == NO_MEMBER for one in self.servers)

    def on_connected(self, peer_id: str) -> None:
        self._last_refusals.pop(peer_id, None)
        if peer_id in self._pending:
            self._reached[peer_id] = self._pending.pop(peer_id)
            self.rpc_addresses[peer_id] = self._reached[peer_id].rpc_address
            self._releases[peer_id] = self._reached[peer_id].release

    def on_disconnected(self, peer_id: str) -> None:
        """Forget the peer's incarnation: it may come back with another data directory."""
        self._reached.pop(peer_id, None)

    def _judge(self, claim: PeerClaim, address: str) -> str:
        was_formed = self._formation_state.formation is not None
        reason = self._formation_state.judge(claim)
        if not was_formed and claim.formation is None:
            self._form_if_due()
        elif not reason and self._is_stranger(claim.server_id, address):
            return NO_MEMBER
        elif not reason and not was_formed:
            assert claim.formation is not None
            self._form(claim.formation)
        return reason

    def _is_stranger(self, server_id: str, address: str) -> bool:
        """Say whether a peer is no member, or may not be dialled without TLS."""
        if self._is_certainly_no_member(server_id):
            return True
        if not address or self._config.has_peer_tls:
            return False
        try:
            host, _ = split_address(address)
        except ValueError:
            return True
        return not is_loopback(host)

    def _is_replaced(self, hello: Hello) -> bool:
        """Say whether another machine has taken the place of the one that dials.

        The member's incarnation is the one that answers at its address, or else the one in the
        log. A caller whose configuration is newer than the one here is not judged.
        """
        engine = self._engine
        if engine is None or hello.members_index > engine.configuration_index():
            return False
        member = engine.configuration().member(hello.server_id)
        expected = self.reached_by_dialling(hello.server_id)
        if expected is None and member is not None:
            expected = member.incarnation
        return expected not in (None, "", hello.incarnation)

    def _take_address(self, hello: Hello) -> None:
        """Use the address that a member announces, if it is newer than the local log's."""
        engine = self._engine
        member = None
        if engine is not None:
            member = engine.configuration().member(hello.server_id)
        if engine is None or member is None:
            if self._transport is not None and _is_dialable(hello.address):
                place = split_address(hello.address)
                self._transport.add_peer(hello.server_id, *place)
            return
        logged = (member.peer_address, member.http_address)
        is_newer = hello.has_moved or hello.members_index > engine.configuration_index()
        if is_newer and (hello.address, hello.http_address) != logged:
            self._moves[hello.server_id] = _Move(
                ServerAddress(hello.server_id, hello.address, hello.http_address),
                logged,
                0 if hello.has_moved else hello.members_index,
                "",
            )
        elif hello.incarnation == member.incarnation:
            # It is where the log has it, whatever the settings here say.
            self._moves.pop(hello.server_id, None)
        self.on_members_changed()

    # Who the peers are

    def has_member_incarnation(self, peer_id: str) -> bool:
        """Say whether the peer has the data directory that the log knows it by (F12)."""
        engine = self._engine
        if engine is None:
            return False
        member = engine.configuration().member(peer_id)
        if member is None:
            # A server that is being removed is a follower until that is committed.
            return engine.follower(peer_id) is not None
        return member.incarnation == self._callers.get(peer_id)

    def reached_by_dialling(self, peer_id: str) -> str | None:
        """Return which data directory answers at the peer's address now."""
        welcome = self._reached.get(peer_id)
        return None if welcome is None else welcome.incarnation

    def reached_incarnation(self, peer_id: str) -> str | None:
        """Return which data directory a peer has that is connected, both ways, now."""
        reached = self.reached_by_dialling(peer_id)
        return reached if reached == self._callers.get(peer_id) else None

    def release_of(self, server_id: str) -> str:
        """Return the release that a server ran when it was last reached."""
        return self._releases.get(server_id, UNKNOWN_RELEASE)

    def known_version(self) -> int:
        """Return the highest state version that every member supports.

        A disconnected member counts as 0: it may come back as an older release.
        """
        if self._engine is None:
            return 0
        welcomes = [
            self._reached.get(member.server_id)
            for member in self._engine.configuration().members
            if member.server_id != self._config.name
        ]
        return min(
            (0 if welcome is None else welcome.state_version for welcome in welcomes),
            default=LATEST_VERSION,
        )

    def forget_strangers(self) -> None:
        """Disconnect removed servers after `FAREWELL_S`: they may still owe an answer."""
        if self._transport is None:
            return
        now_s = self._clock.monotonic_s()
        strangers = filter(self._is_certainly_no_member, self._transport.peer_ids())
        self._strangers = {
            peer_id: self._strangers.get(peer_id, now_s) for peer_id in strangers
        }
        for peer_id, since_s in self._strangers.items():
            if now_s - since_s >= FAREWELL_S:
                self._transport.remove_peer(peer_id)

    def _is_certainly_no_member(self, server_id: str) -> bool:
        """Say whether a server is no member; never without a leader, as the log may lag."""
        engine = self._engine
        if engine is None or engine.configuration().member(server_id) is not None:
            return False
        if server_id == engine.leader_id() or engine.follower(server_id) is not None:
            return False
        if engine.configuration_index() > engine.commit_index():
            return False
        contact_s = engine.last_contact_s()
        is_in_contact = (
            contact_s is not None and contact_s < self._config.election_timeout_s_min
        )
        return is_in_contact and self._is_caught_up()

    # Where they are

    def address_of(self, member: MemberEntry) -> ServerAddress:
        """Return where a member is reached; by the settings, if the log does not say."""
        move = self._moves.get(member.server_id)
        if move is not None:
            return move.server
        configured = self._configured.get(member.server_id)
        peer, http = member.peer_address, member.http_address
        if configured is not None:
            peer, http = (
                peer or configured.peer_address,
                http or configured.http_address,
            )
        return ServerAddress(member.server_id, peer, http)

    def moved(self, member: MemberEntry) -> MemberEntry | None:
        """Return a member with its new addresses, if it is reached there, else `None`."""
        move = self._moves.get(member.server_id)
        if move is None or move.members_index:
            return None
        is_here = member.server_id == self._config.name
        if not is_here and (
            self.reached_incarnation(member.server_id) != member.incarnation
        ):
            return None
        return replace(
            member,
            peer_address=move.server.peer_address,
            http_address=move.server.http_address,
        )

    def on_members_changed(self) -> None:
        """Dial the members of the latest configuration where they are, and list them."""
        engine = self._engine
        assert engine is not None
        for server_id, move in list(self._moves.items()):
            member = engine.configuration().member(server_id)
            if member is None or not (
                engine.configuration_index() < move.members_index
                if move.members_index
                else move.logged == (member.peer_address, member.http_address)
            ):
                del self._moves[server_id]
        self.servers = self._current_servers(engine)
        if self._transport is not None:
            for server_id, (host, port) in self._places().items():
                self._transport.add_peer(server_id, host, port)

    def _current_servers(self, engine: Engine) -> tuple[ServerAddress, ...]:
        return tuple(map(self.address_of, engine.configuration().members))

    def _places(self) -> dict[str, tuple[str, int]]:
        places = {}
        for server in self.servers:
            if not server.peer_address:
                continue
            try:
                places[server.server_id] = split_address(server.peer_address)
            except ValueError as error:
                # An earlier release let this address into the log; that must not stop us.
                self._logger.warning(
                    "member cannot be dialled",
                    member=server.server_id,
                    address=server.peer_address,
                    error=str(error),
                )
        return places

    def _compare_settings(self, engine: Engine, formation: Formation) -> None:
        """Find out which addresses in the settings are newer than the log.

        They are the addresses that have changed since this server last took part. Others
        may be long outdated, or be addresses at which a server only listens.
        """
        before = {one[0]: ServerAddress(*one) for one in formation.addresses}
        content = self._disk.read_file(SETTINGS_FILE)
        if content is not None:
            try:
                saved = _servers_decoder.decode(content)
            except msgspec.MsgspecError:
                saved = ()
            before = {server.server_id: server for server in saved}
        for member in engine.configuration().members:
            configured = self._configured.get(member.server_id)
            known = before.get(member.server_id, configured)
            if configured is None or known is None or configured == known:
                continue
            logged = (member.peer_address, member.http_address)
            new = (
                configured.peer_address
                if _is_dialable(configured.peer_address)
                else "",
                configured.http_address
                if _is_dialable(configured.http_address)
                else "",
            )
            address = ServerAddress(
                member.server_id, new[0] or logged[0], new[1] or logged[1]
            )
            if (address.peer_address, address.http_address) != logged:
                is_there = address.peer_address == member.peer_address
                self._moves[member.server_id] = _Move(
                    address, logged, 0, "" if is_there else member.incarnation
                )

    def save_settings(self) -> None:
        """Remember the addresses in the settings, once the log has what is new in them."""
        if self._engine is None or self._has_saved_settings or self._moves:
            return
        self._has_saved_settings = True
        content = msgspec.json.encode(tuple(self._configured.values()))
        if self._disk.read_file(SETTINGS_FILE) != content:
            self._disk.replace_file(SETTINGS_FILE, content)


def _is_dialable(address: str) -> bool:
    """Say whether an address can be dialled: no wildcard host, no port 0."""
    try:
        host, port = split_address(address)
    except ValueError:
        return False
    return port != 0 and host not in {"0.0.0.0", "::"}  # noqa: S104


def servers_of(config: ServerConfig) -> tuple[ServerAddress, ...]:
    """Return all servers of the configuration, sorted by id; this one is among them."""
    servers = {
        server.name: ServerAddress(server.name, server.peer, server.http)
        for server in config.servers
    }
    if not servers:
        servers[config.name] = ServerAddress(config.name, config.peer, config.http)
    if config.name not in servers:
        raise ConfigError(
            f"name: {config.name!r} is not among servers: {', '.join(sorted(servers))}"
        )
    return tuple(servers[name] for name in sorted(servers))
