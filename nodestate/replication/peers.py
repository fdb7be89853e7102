"""A server's peers: the members in the log, their addresses, and which servers may connect.

A member's address is the address in the log. A server that starts with a different address in
its settings has moved. It announces the new address to every member that it reaches, and those
members dial the new address until the leader has written it into the log.

The same holds for other servers' addresses in the settings. An address that has changed since
the last start counts as newer than the log. An unchanged address serves only to form the
cluster.

An incarnation is the random id of a server's data directory (see `formation`).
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
from nodestate.interfaces import UNKNOWN_RELEASE, ServerAddress
from nodestate.model.versions import LATEST_VERSION
from nodestate.ports import Disk, Metrics, Network, Spawner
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
from nodestate.replication.transport import (
    PeerTransport,
    Receiver,
    TrialAnswer,
    try_handshake,
    why_too_old,
)

NO_MEMBER: Final = "no member of the cluster: an operator can add it"
OTHER_DIRECTORY: Final = "another data directory than the member's"
TWO_CLUSTERS: Final = (
    "two clusters run under these names, and both answer clients and agents: stop the "
    "servers of the wrong one, and empty their data directories"
)
FAREWELL_S: Final = 2.0
"""How long the connection to a removed server stays open."""
SETTINGS_FILE: Final = "servers"
"""The file that keeps the servers' addresses from the last run's settings, so that a start can tell
which addresses have changed."""

_servers_decoder: Final = msgspec.json.Decoder(tuple[ServerAddress, ...])


class _Move(NamedTuple):
    """A member's new addresses, which this server's log does not have yet.

    `server` has the new addresses, and `logged` the peer and HTTP address in the local log.
    `members_index` is the log entry that has the new addresses: the move ends when the local
    log reaches that entry. If `members_index` is 0, no log has the new addresses yet, and the
    move ends when the logged addresses change.

    `incarnation` is set if the new peer address comes only from the local settings. The server
    that answers there must have this incarnation, because the settings may point to a machine
    that has been replaced.
    """

    server: ServerAddress
    logged: tuple[str, str]
    members_index: int
    incarnation: str


class Peers:
    """Connects to the other servers, tracks their addresses, and decides on handshakes."""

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
        """`form` is called to write the first log entry of a cluster to found or to join."""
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
        self.too_old: set[str] = set()
        """The peers that last answered as a release that is too old. Such a peer can still dial
        this server, because its `Hello` does not show that."""
        self._configured = {server.server_id: server for server in self.servers}
        self._has_saved_settings = False
        self._may_form = False
        self._transport: PeerTransport | None = None
        self._engine: Engine | None = None
        self._is_caught_up: Callable[[], bool] = lambda: False
        self._moves: dict[str, _Move] = {}
        self._callers: dict[str, str] = {}
        """The incarnation in each peer's last accepted `Hello`."""
        self._reached: dict[str, Welcome] = {}
        """The `Welcome` of each peer to which an outgoing connection is open."""
        self._pending: dict[str, Welcome] = {}
        """Each accepted `Welcome`, until the transport reports the peer as connected."""
        self._last_refusals: dict[str, str] = {}
        """Why each peer last refused this server."""
        self._strangers: dict[str, float] = {}
        """For each peer that is not a member, the monotonic time when that was noticed."""
        self._releases = {config.name: __version__}

    async def start(self, formation_state: FormationState) -> None:
        """Listen for peers and dial the known ones; without a cluster, prepare to form one.

        If the peer port is 0, this server runs alone, and neither listens nor dials.
        """
        self._formation_state = formation_state
        if self._engine is not None and formation_state.formation is not None:
            self._compare_settings(self._engine, formation_state.formation)
            self.servers = self._current_servers(self._engine)
        host, port = listen_address(self._config, "peer")
        if port == 0:
            # No peer could know a random port, so this server runs alone, without a transport.
            self.form_from_now_on()
            return
        self._transport = PeerTransport(
            server_id=self._config.name,
            peers=self._dial_addresses(),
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
        """Use the members in the engine's log as the peers from now on."""
        self._engine = engine
        self._is_caught_up = is_caught_up
        self.on_members_changed()

    async def close(self) -> None:
        """Stop listening and dialling, and close every peer connection."""
        if self._transport is not None:
            await self._transport.close()

    def send(self, peer_id: str, message: Message) -> bool:
        """Send to a peer; `False` if it cannot be sent now, `FrameError` if it is too large."""
        return self._transport is not None and self._transport.send(peer_id, message)

    def is_connected(self, peer_id: str) -> bool:
        """Say whether messages can be sent to the peer."""
        return self._transport is not None and self._transport.is_connected(peer_id)

    def is_heard(self, peer_id: str) -> bool:
        """Say whether messages can come from the peer."""
        return self._transport is not None and self._transport.is_heard(peer_id)

    async def try_handshake(
        self, server: ServerAddress, *, deadline_s: float
    ) -> TrialAnswer:
        """Try a handshake with a server; raises `ValueError` if its peer address is malformed."""
        host, port = split_address(server.peer_address)
        transport = self._transport
        if transport is not None and transport.is_connected(
            server.server_id, at=(host, port)
        ):
            # The server has accepted our handshake. A second one would end that connection.
            incarnation = self.reached_by_dialling(server.server_id)
            return TrialAnswer(incarnation=incarnation or "")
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
        """Wait before forming a cluster, in case an existing cluster dials this server.

        An empty directory may belong to a member that lost its disk. Without the wait, that
        member could form a second cluster.
        """
        await self._clock.sleep(self._config.formation_wait_s)
        self.form_from_now_on()

    def form_from_now_on(self) -> None:
        """Allow this server to form a cluster, and form it now if `new_formation` returns one."""
        self._may_form = True
        self._form_if_due()

    def _form_if_due(self) -> None:
        if self._may_form:
            formation = self._formation_state.new_formation(self._ids.new_id())
            if formation is not None:
                self._form(formation)

    # Called by the transport

    def hello(self, called_id: str) -> Hello:
        """Return the `Hello` with which this server introduces itself to `called_id`."""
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
            LATEST_VERSION,
        )

    def judge_hello(self, hello: Hello) -> Welcome | HelloRefusal:
        """Accept or refuse a server that has dialled this server.

        If the caller is accepted, record its incarnation and the address that it announces.
        """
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
        """Return why to hang up on the server that was dialled; "" keeps the connection.

        An incarnation other than the log's is accepted at a member's logged address: the member has
        lost its disk. It is refused at an address that only the local settings have.
        """
        if reason := why_too_old(welcome):
            if welcome.server_id not in self.too_old:
                self._logger.error(
                    "peer refused", peer=welcome.server_id, reason=reason
                )
            self.too_old.add(welcome.server_id)
            return reason
        self.too_old.discard(welcome.server_id)
        claim = PeerClaim(welcome.server_id, welcome.incarnation, welcome.formation)
        reason = self._judge(claim, "")
        if reason:
            return reason
        move = self._moves.get(welcome.server_id)
        if move is not None and move.incarnation not in ("", welcome.incarnation):
            return OTHER_DIRECTORY
        self._pending[welcome.server_id] = welcome
        return ""

    def was_refused(self, peer_id: str, reason: str) -> None:
        """Log that a peer refused this server, unless the reason is the same as last time.

        Refusals that are normal while a cluster forms or takes this server in are logged at
        debug level.
        """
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
        """Say whether a member's last refusal was `NO_MEMBER`, as after this server's removal.

        A successful connection to that member clears its refusal. The similarly named `NOT_MEMBER`,
        with which a server is refused that is in no cluster yet, does not count.
        """
        refusals = self._last_refusals
        return any(refusals.get(one.server_id) == NO_MEMBER for one in self.servers)

    def on_connected(self, peer_id: str) -> None:
        self._last_refusals.pop(peer_id, None)
        if peer_id in self._pending:
            self._reached[peer_id] = self._pending.pop(peer_id)
            self.rpc_addresses[peer_id] = self._reached[peer_id].rpc_address
            self._releases[peer_id] = self._reached[peer_id].release

    def on_disconnected(self, peer_id: str) -> None:
        """Forget the incarnation that answered at the peer's address: another may answer next."""
        self._reached.pop(peer_id, None)

    def _judge(self, claim: PeerClaim, address: str) -> str:
        """Return why a peer is refused, or "" to accept the peer.

        If this server has no cluster yet, the claim may also make it form a cluster, or join
        the peer's cluster.
        """
        was_formed = self._formation_state.formation is not None
        reason = self._formation_state.judge(claim)
        if not was_formed and claim.formation is None:
            self._form_if_due()
        elif not reason and self._is_unwelcome(claim.server_id, address):
            return NO_MEMBER
        elif not reason and not was_formed:
            assert claim.formation is not None
            self._form(claim.formation)
        return reason

    def _is_unwelcome(self, server_id: str, address: str) -> bool:
        """Say whether a peer must be refused with `NO_MEMBER`.

        A peer is refused if `_is_certainly_no_member` says so. Without TLS, even a member is
        refused if its `address` is malformed or not loopback. An empty `address` is not checked.
        """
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
        """Say whether the caller has a different incarnation than the member of that name.

        The member's incarnation is the one that answers at the member's address, or else the one in
        the log. Returns `False` if neither is known, if this server is in no cluster, or if the
        caller's Raft configuration is newer than the local one.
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
        """Dial a member at the address in its `Hello`, if that is newer than the local log's.

        The address is newer if the caller says that it has moved, or has a newer Raft
        configuration. If a caller with the member's incarnation announces no newer address, the
        member's pending move is dropped. A caller that the local log does not list is dialled at
        the address it announces, if that address passes `_is_dialable`.
        """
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
            announced = ServerAddress(
                hello.server_id, hello.address, hello.http_address
            )
            self._moves[hello.server_id] = _Move(
                server=announced,
                logged=logged,
                members_index=0 if hello.has_moved else hello.members_index,
                incarnation="",
            )
        elif hello.incarnation == member.incarnation:
            # The member itself announces no move, which overrules the local settings.
            self._moves.pop(hello.server_id, None)
        self.on_members_changed()

    # Who the peers are

    def has_member_incarnation(self, peer_id: str) -> bool:
        """Say whether the peer last dialled with the incarnation that the log has for it.

        Only such a peer's votes and acknowledgements count (F12 in docs/internals/raft.md).
        For a peer that the log does not list, returns `True` only while this server, as leader,
        still has it as a follower.
        """
        engine = self._engine
        if engine is None:
            return False
        member = engine.configuration().member(peer_id)
        if member is None:
            # A server that is being removed is a follower until that is committed.
            return engine.follower(peer_id) is not None
        return member.incarnation == self._callers.get(peer_id)

    def reached_by_dialling(self, peer_id: str) -> str | None:
        """Return the incarnation that answers at the peer's address; `None` if not connected."""
        welcome = self._reached.get(peer_id)
        return None if welcome is None else welcome.incarnation

    def reached_incarnation(self, peer_id: str) -> str | None:
        """Return the incarnation of a connected peer, if both directions agree on it.

        Returns `None` unless the server that answers at the peer's address is also the server
        that last dialled under the peer's name.
        """
        reached = self.reached_by_dialling(peer_id)
        return reached if reached == self._callers.get(peer_id) else None

    def release_of(self, server_id: str) -> str:
        """Return the release that a server ran when last reached, or else `UNKNOWN_RELEASE`."""
        return self._releases.get(server_id, UNKNOWN_RELEASE)

    def known_version(self) -> int:
        """Return the highest state version that every member supports.

        Returns 0 if this server is in no cluster, or if any other member is disconnected: it may
        come back as the previous release.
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
        """Disconnect and stop dialling each peer that has not been a member for `FAREWELL_S`.

        The time runs only while the local log is known to be current. The delay lets a removed
        server send the answers that it still owes.
        """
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
        """Say whether a server is not a member, according to a log that is known to be current.

        Returns `False` while the local log may be outdated: this server has no recent contact with
        a leader, has not caught up, or has an uncommitted change of members. Also returns `False`
        for the leader, and for a server that this leader still has as a follower.
        """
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

    # The peers' addresses

    def address_of(self, member: MemberEntry) -> ServerAddress:
        """Return a member's addresses: from a pending move, else the log, else the settings."""
        move = self._moves.get(member.server_id)
        if move is not None:
            return move.server
        configured = self._configured.get(member.server_id)
        peer = member.peer_address
        http = member.http_address
        if configured is not None:
            peer = peer or configured.peer_address
            http = http or configured.http_address
        return ServerAddress(member.server_id, peer, http)

    def moved(self, member: MemberEntry) -> MemberEntry | None:
        """Return the member with its new addresses, if the leader should write them to the log.

        Returns `None` if the member has not moved, or if some server's log has the new addresses
        already. For a member other than this server, also returns `None` until
        `reached_incarnation` is the member's.
        """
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
        """Drop finished moves, update `servers`, and dial each member at its current address."""
        engine = self._engine
        assert engine is not None
        for server_id, move in list(self._moves.items()):
            member = engine.configuration().member(server_id)
            if member is None:
                is_finished = True
            elif move.members_index:
                is_finished = engine.configuration_index() >= move.members_index
            else:
                is_finished = move.logged != (member.peer_address, member.http_address)
            if is_finished:
                del self._moves[server_id]
        self.servers = self._current_servers(engine)
        if self._transport is not None:
            for server_id, (host, port) in self._dial_addresses().items():
                self._transport.add_peer(server_id, host, port)

    def _current_servers(self, engine: Engine) -> tuple[ServerAddress, ...]:
        return tuple(map(self.address_of, engine.configuration().members))

    def _dial_addresses(self) -> dict[str, tuple[str, int]]:
        """Return the host and port of each server that has a valid peer address."""
        places = {}
        for server in self.servers:
            if not server.peer_address:
                continue
            try:
                places[server.server_id] = split_address(server.peer_address)
            except ValueError as error:
                # A stored log may have such an address, which must not stop the server.
                self._logger.warning(
                    "member cannot be dialled",
                    member=server.server_id,
                    address=server.peer_address,
                    error=str(error),
                )
        return places

    def _compare_settings(self, engine: Engine, formation: Formation) -> None:
        """Record a move for each member whose addresses in the settings are newer than the log.

        A member's addresses count as newer only if its peer or HTTP address has changed since the
        settings were last saved. In that case each of the two addresses is used if it can be
        dialled. Unchanged addresses are ignored: they may be long outdated, or be meant only for
        listening.
        """
        before = {
            server_id: ServerAddress(server_id, peer, http)
            for server_id, peer, http in formation.addresses
        }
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
            peer, http = logged
            if _is_dialable(configured.peer_address):
                peer = configured.peer_address
            if _is_dialable(configured.http_address):
                http = configured.http_address
            if (peer, http) != logged:
                has_new_peer_address = peer != member.peer_address
                self._moves[member.server_id] = _Move(
                    server=ServerAddress(member.server_id, peer, http),
                    logged=logged,
                    members_index=0,
                    incarnation=member.incarnation if has_new_peer_address else "",
                )

    def save_settings(self) -> None:
        """Save the settings' addresses to disk, for the next start to see which have changed.

        Does nothing while this server is in no cluster or a move is pending, so call it repeatedly.
        It saves at most once per run.
        """
        if self._engine is None or self._has_saved_settings or self._moves:
            return
        self._has_saved_settings = True
        content = msgspec.json.encode(tuple(self._configured.values()))
        if self._disk.read_file(SETTINGS_FILE) != content:
            self._disk.replace_file(SETTINGS_FILE, content)


def _is_dialable(address: str) -> bool:
    """Say whether an address can be dialled: well-formed, no wildcard host, no port 0."""
    try:
        host, port = split_address(address)
    except ValueError:
        return False
    return port != 0 and host not in {"0.0.0.0", "::"}  # noqa: S104


def servers_of(config: ServerConfig) -> tuple[ServerAddress, ...]:
    """Return the servers in the settings, sorted by id; only this server if none is listed.

    Raises `ConfigError` if the settings list servers, but not this server.
    """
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
