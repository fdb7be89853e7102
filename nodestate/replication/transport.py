"""Connections between servers, over any `Network`.

Every server dials every other server, and sends messages only on the connection that it
dialled. Each direction therefore has one connection, and the handshake on a connection
identifies the sender of all its messages. A `Handshake` decides which peers are accepted, and a
`Receiver` handles the messages.
"""

import asyncio
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final, NamedTuple, Protocol

import structlog

from nodestate.clock import Backoff, Clock, IdSource, Timer, wait_or_set
from nodestate.config.settings import split_address
from nodestate.errors import FrameError, PeerRefusedError
from nodestate.interfaces import ServerAddress
from nodestate.model.versions import OLDEST_LIVE_VERSION
from nodestate.ports import Connection, Listener, Metrics, Network, Spawner
from nodestate.raft.messages import (
    PROTOCOL_VERSION,
    Hello,
    HelloRefusal,
    Message,
    Welcome,
    answer_reader,
    encode_frame,
    hello_reader,
    message_reader,
)
from nodestate.replication.formation import is_of_another_cluster
from nodestate.replication.network import Complaints

# A link is one connection: `Outgoing` is dialled and sends, `Incoming` is accepted and receives.
#
# A link carries one handshake and then messages in one direction. Malformed or unexpected
# bytes end the link, and have no other effect.

HANDSHAKE_S_MAX: Final = 3.0
LOST: Final = "connection lost"
SAME_NAME: Final = "this server is called the same"
WRITE_BUFFER_BYTES_MAX: Final = 32 << 20
"""The write buffer's limit: four of the largest frames. If more is buffered, the peer is not
keeping up."""


class OutgoingOwner(Protocol):
    """The callbacks of an outgoing link."""

    def take_answer(self, link: Outgoing, answer: Welcome | HelloRefusal) -> bool:
        """Handle the peer's answer to the handshake, and say whether to keep the link open."""

    def take_end(self, link: Outgoing, reason: str) -> None:
        """Handle the end of the link; called once for each link."""


class IncomingOwner(Protocol):
    """The callbacks of an incoming link."""

    def admit(self, link: Incoming) -> bool:
        """Say whether a new link may wait for its `Hello`; if not, the link is aborted."""

    def judge(self, link: Incoming, hello: Hello) -> Welcome | HelloRefusal:
        """Answer a peer's handshake; accepting it ends the peer's older link."""

    def deliver(self, peer_id: str, message: Message) -> None:
        """Handle a peer's message; must not raise."""

    def complain(self, link: Incoming, reason: str) -> None:
        """Record why an incoming link was refused or cut off."""

    def forget(self, link: Incoming) -> None:
        """Handle the end of the link; called once, and only if `admit` accepted the link."""


class Outgoing:
    """A connection that this server dialled: handshake, then sending."""

    def __init__(
        self, peer_id: str, hello: Callable[[], Hello], owner: OutgoingOwner
    ) -> None:
        self.peer_id = peer_id
        self.ended = asyncio.Event()
        self._hello = hello
        self._owner = owner
        self._connection: Connection | None = None
        self._reader = answer_reader()
        self._is_open = False

    def is_open(self) -> bool:
        return self._is_open

    def send(self, message: Message) -> bool:
        """Send a message; `False` if the link is not open or its write buffer is full.

        Raises `FrameError` if the message is too large for a frame.
        """
        connection = self._connection
        if not self._is_open or connection is None:
            return False
        if connection.buffered_bytes() > WRITE_BUFFER_BYTES_MAX:
            return False
        connection.write(encode_frame(message))
        return True

    def end(self, reason: str) -> None:
        """Abort the connection and notify the owner; later calls do nothing."""
        if self.ended.is_set():
            return
        self._is_open = False
        self.ended.set()
        if self._connection is not None:
            self._connection.abort()
        self._owner.take_end(self, reason)

    def on_made(self, connection: Connection) -> None:
        """Send this server's `Hello`, unless the peer's certificate names another server."""
        self._connection = connection
        if self.ended.is_set():
            connection.abort()
            return
        certified = connection.peer_name()
        if certified is not None and certified != self.peer_id:
            self.end(f"its certificate is that of {certified!r}")
            return
        connection.write(encode_frame(self._hello()))

    def on_bytes(self, data: bytes) -> None:
        """Read the handshake's answer; the peer sends nothing else."""
        if self.ended.is_set():
            return
        if self._is_open:
            self.end("sent something after its answer")
            return
        try:
            answers = self._reader.feed(data)
        except FrameError as error:
            self.end(str(error))
            return
        if not answers:
            return
        if len(answers) > 1 or self._reader.kept_bytes() > 0:
            self.end("sent something after its answer")
            return
        self._is_open = True
        if not self._owner.take_answer(self, answers[0]):
            self.end("was not accepted")

    def on_lost(self) -> None:
        self.end(LOST)


class Incoming:
    """An accepted connection: it must send its `Hello` in time, and then delivers messages."""

    def __init__(self, owner: IncomingOwner, clock: Clock) -> None:
        self.peer_id = ""
        self.hello: Hello | None = None
        """The peer's `Hello`, once it is accepted."""
        self._owner = owner
        self._clock = clock
        self._connection: Connection | None = None
        self._timer: Timer | None = None
        self._hellos = hello_reader()
        self._messages = message_reader()
        self._has_ended = False

    def remote_host(self) -> str:
        return self._connection.remote_host() if self._connection else "unknown"

    def peer_name(self) -> str | None:
        """Return the server name in the peer's certificate; `None` without TLS."""
        return self._connection.peer_name() if self._connection else None

    def end(self) -> None:
        """Hang up; nothing more is delivered, not even what has already arrived."""
        if self._has_ended:
            return
        if self._connection is not None:
            self._connection.abort()
        self._finish()

    def on_made(self, connection: Connection) -> None:
        """Start the timeout for the peer's `Hello`, or abort if the owner has no room for it."""
        self._connection = connection
        if not self._owner.admit(self):
            self._has_ended = True
            connection.abort()
            return
        self._timer = self._clock.call_later(HANDSHAKE_S_MAX, self._expire)

    def on_bytes(self, data: bytes) -> None:
        """Decode the handshake or messages from received bytes; a malformed frame ends the link."""
        if self._has_ended:
            return
        try:
            if self.peer_id:
                self._deliver(self._messages.feed(data))
            else:
                self._greet(self._hellos.feed(data))
        except FrameError as error:
            self._reject(str(error))

    def on_lost(self) -> None:
        self.end()

    def _deliver(self, messages: list[Message]) -> None:
        for message in messages:
            # Handling the previous message may have ended this link.
            if self._has_ended:
                return
            self._owner.deliver(self.peer_id, message)

    def _greet(self, hellos: list[Hello]) -> None:
        if not hellos:
            return
        if len(hellos) > 1 or self._hellos.kept_bytes() > 0:
            raise FrameError("messages before the handshake was answered")
        self._stop_timer()
        hello = hellos[0]
        answer = self._owner.judge(self, hello)
        assert self._connection is not None
        self._connection.write(encode_frame(answer))
        if isinstance(answer, HelloRefusal):
            self._owner.complain(self, answer.reason)
            # Close instead of aborting, so that the refusal still reaches the peer.
            self._connection.close()
            self._finish()
            return
        self.peer_id = hello.server_id
        self.hello = hello

    def _expire(self) -> None:
        self._reject(f"no handshake within {HANDSHAKE_S_MAX} s")

    def _reject(self, reason: str) -> None:
        self._owner.complain(self, reason)
        self.end()

    def _finish(self) -> None:
        self._has_ended = True
        self._stop_timer()
        self._owner.forget(self)

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


log = structlog.get_logger(__name__)

CONNECT_S_MAX: Final = 2.0
HANDSHAKE_ANSWER_S_MAX: Final = 5.0
BACKOFF_S_MIN: Final = 0.05
BACKOFF_S_MAX: Final = 1.0
PEERS_MAX: Final = 32
HALF_OPEN_MAX: Final = 64
"""The limit on connections that wait for their handshake, from all addresses together."""


class Handshake(Protocol):
    """Decides which peers may connect."""

    def hello(self, called_id: str) -> Hello:
        """Return the `Hello` with which this server introduces itself to `called_id`."""

    def judge_hello(self, hello: Hello) -> Welcome | HelloRefusal:
        """Accept or refuse a server that has dialled this server."""

    def judge_welcome(self, welcome: Welcome) -> str:
        """Return why to hang up on the server that was dialled; "" keeps the connection."""

    def was_refused(self, peer_id: str, reason: str) -> None:
        """Record that a peer has refused this server's `Hello`."""


class Receiver(Protocol):
    """Gets the transport's messages and changes of connections, on the event loop."""

    def on_message(self, peer_id: str, message: Message) -> None:
        """Take a message of a peer, in the order sent."""

    def on_connected(self, peer_id: str) -> None:
        """Take note that messages can be sent to the peer."""

    def on_disconnected(self, peer_id: str) -> None:
        """Take note that the peer is disconnected; messages in flight may be lost."""


class PeerTransport:
    """The connections of this server to its peers."""

    def __init__(  # noqa: PLR0913  every one is a thing of its own
        self,
        *,
        server_id: str,
        peers: Mapping[str, tuple[str, int]],
        listen: tuple[str, int],
        network: Network,
        clock: Clock,
        ids: IdSource,
        spawner: Spawner,
        handshake: Handshake,
        receiver: Receiver,
        metrics: Metrics,
    ) -> None:
        self._server_id = server_id
        self._listen = listen
        self._network = network
        self._clock = clock
        self._ids = ids
        self._spawner = spawner
        self._handshake = handshake
        self._receiver = receiver
        self._peers = {
            peer_id: _DialledPeer(peer_id, address)
            for peer_id, address in sorted(peers.items())
            if peer_id != server_id
        }
        self._incoming: dict[str, Incoming] = {}
        self._half_open: set[Incoming] = set()
        self._listener: Listener | None = None
        self._is_closed = False
        self._has_failed = False
        self._declare(metrics)

    async def start(self) -> None:
        """Listen, and start a task for each peer that keeps dialling it.

        Raises the `ConfigError` of `Network.listen`.
        """
        host, port = self._listen
        self._listener = await self._network.listen(
            host, port, lambda: Incoming(self, self._clock)
        )
        for peer in self._peers.values():
            self._spawner.spawn(self._dial(peer), name=f"dial {peer.peer_id}")

    def add_peer(self, peer_id: str, host: str, port: int) -> None:
        """Start dialling a new peer, or reconnect to a known peer whose address has changed."""
        if peer_id == self._server_id or self._is_closed:
            return
        known = self._peers.get(peer_id)
        if known is None:
            peer = self._peers[peer_id] = _DialledPeer(peer_id, (host, port))
            self._spawner.spawn(self._dial(peer), name=f"dial {peer_id}")
        elif known.address != (host, port):
            known.address = (host, port)
            self.drop(peer_id)

    def remove_peer(self, peer_id: str) -> None:
        """Hang up on a peer and dial it no more."""
        if peer_id in self._peers:
            self._peers[peer_id].is_gone = True
            self.drop(peer_id)
            del self._peers[peer_id]

    def peer_ids(self) -> list[str]:
        return list(self._peers)

    def port(self) -> int:
        assert self._listener is not None
        return self._listener.port()

    async def close(self) -> None:
        """Stop listening and dialling, and close every connection."""
        self._is_closed = True
        if self._listener is not None:
            await self._listener.close()
        for half_open in list(self._half_open):
            half_open.end()
        self.drop_all()

    def send(self, peer_id: str, message: Message) -> bool:
        """Send to a peer; `False` if the peer is not connected or does not keep up.

        `True` does not mean that the message arrives. Raises `FrameError`, and sends nothing,
        if the message is too large for a frame.
        """
        peer = self._peers.get(peer_id)
        return peer is not None and peer.link is not None and peer.link.send(message)

    def is_connected(self, peer_id: str, at: tuple[str, int] | None = None) -> bool:
        """Say whether messages can be sent to the peer, at that host and port if given."""
        peer = self._peers.get(peer_id)
        if peer is None or at not in (None, peer.address):
            return False
        return peer.link is not None and peer.link.is_open()

    def is_heard(self, peer_id: str) -> bool:
        """Say whether the connection on which the peer sends has been accepted, and is open."""
        return peer_id in self._incoming

    def drop(self, peer_id: str) -> None:
        """Hang up on a peer in both directions, and dial the peer again at once.

        The peer's next message comes after a new handshake. If the peer was connected,
        `on_disconnected` is called before this returns.
        """
        peer = self._peers[peer_id]
        peer.backoff.reset()
        peer.wake.set()
        if peer.link is not None:
            peer.link.end("dropped")
        incoming = self._incoming.get(peer_id)
        if incoming is not None:
            incoming.end()

    def drop_all(self) -> None:
        for peer_id in self._peers:
            self.drop(peer_id)

    # Called by the links

    def take_answer(self, link: Outgoing, answer: Welcome | HelloRefusal) -> bool:
        """Handle a peer's answer to our `Hello`, and say whether the link stays open.

        If both servers accept each other, the peer is reported as connected.
        """
        peer = self._peers[link.peer_id]
        if isinstance(answer, HelloRefusal):
            self._note_failure(peer, f"refused: {answer.reason}")
            self._handshake.was_refused(peer.peer_id, answer.reason)
            return False
        if answer.server_id == peer.peer_id:
            reason = self._handshake.judge_welcome(answer)
        else:
            reason = f"it says that it is {answer.server_id!r}"
        if reason:
            self._note_failure(peer, f"unwanted: {reason}")
            return False
        peer.is_up = True
        # This connection fulfils any pending request to dial at once.
        peer.wake.clear()
        peer.has_failed = False
        peer.backoff.reset()
        log.info("peer connected", peer_id=peer.peer_id)
        self._receiver.on_connected(peer.peer_id)
        return True

    def take_end(self, link: Outgoing, reason: str) -> None:
        """Report the peer as disconnected if it was connected; otherwise note a failed attempt."""
        peer = self._peers[link.peer_id]
        if peer.link is link:
            peer.link = None
        if peer.is_up:
            peer.is_up = False
            log.info("peer disconnected", peer_id=peer.peer_id, reason=reason)
            self._receiver.on_disconnected(peer.peer_id)
        else:
            # This logs nothing after a refusal, which `take_answer` has noted already.
            self._note_failure(peer, reason)

    def admit(self, link: Incoming) -> bool:
        """Track a new link until its `Hello` is judged, and say whether there was room for it.

        Returns `False` after `close`, and if `HALF_OPEN_MAX` links are waiting already.
        """
        if self._is_closed:
            return False
        if len(self._half_open) >= HALF_OPEN_MAX:
            self.complain(link, f"more than {HALF_OPEN_MAX} connections half open")
            return False
        self._half_open.add(link)
        return True

    def judge(self, link: Incoming, hello: Hello) -> Welcome | HelloRefusal:
        """Check a `Hello`'s protocol and server name, and then let the `Handshake` decide.

        Two kinds of peer are refused without asking the `Handshake`. One is an unknown peer, if its
        address is malformed or `PEERS_MAX` peers are known. The other is a copy of a peer that is
        still running (`_refuse_copy`). If the peer is accepted, this link replaces the peer's older
        incoming link, and an unknown peer is dialled from now on.
        """
        if hello.protocol != PROTOCOL_VERSION:
            return HelloRefusal(
                f"protocol {hello.protocol}, expected {PROTOCOL_VERSION}"
            )
        certified = link.peer_name()
        if certified is not None and certified != hello.server_id:
            return HelloRefusal(f"its certificate is that of {certified!r}")
        if hello.server_id == self._server_id:
            return HelloRefusal(SAME_NAME)
        address = _address_in(hello)
        known = self._peers.get(hello.server_id)
        if known is None and (address is None or len(self._peers) >= PEERS_MAX):
            return HelloRefusal(f"{hello.server_id!r} is no server of this cluster")
        if refusal := self._refuse_copy(hello):
            return refusal
        answer = self._handshake.judge_hello(hello)
        if isinstance(answer, Welcome):
            if known is None and address is not None:
                self.add_peer(hello.server_id, *address)
            older = self._incoming.pop(hello.server_id, None)
            if older is not None:
                # Messages still buffered on the old link are older than the new link's.
                older.end()
            self._half_open.discard(link)
            self._incoming[hello.server_id] = link
            peer = self._peers[hello.server_id]
            if not peer.is_up:
                # The peer is up, since it has just dialled: skip the back-off.
                peer.backoff.reset()
                peer.wake.set()
        return answer

    def deliver(self, peer_id: str, message: Message) -> None:
        """Pass a message to the receiver; if the receiver raises, stop the server."""
        if self._has_failed:
            return
        try:
            self._receiver.on_message(peer_id, message)
        except Exception as error:  # noqa: BLE001  the loop would only log it
            self._has_failed = True
            self._spawner.spawn(_fail(error), name=f"message of {peer_id}")

    def complain(self, link: Incoming, reason: str) -> None:
        """Count a refused connection by its remote address; `Complaints` logs some of them."""
        self._complaints.note(link.remote_host(), reason)

    def forget(self, link: Incoming) -> None:
        """Remove a connection that has ended."""
        self._half_open.discard(link)
        if self._incoming.get(link.peer_id) is link:
            del self._incoming[link.peer_id]

    def _refuse_copy(self, hello: Hello) -> HelloRefusal | None:
        """Return a refusal if the caller says it has moved, but is a copy of a running server.

        The caller counts as a copy while an incoming link with the same incarnation is open from
        another address. The outgoing link proves nothing, because one server may answer at both
        addresses.

        A server that really has moved after a power cut is refused too, until TCP's keep-alive ends
        its old link. Its next try then succeeds. But a TCP relay answers the keep-alive itself, so
        behind a relay the operator must move the server with `add-peer`.
        """
        link = self._incoming.get(hello.server_id)
        running = None if link is None else link.hello
        if running is None or not hello.has_moved:
            return None
        if running.incarnation != hello.incarnation or running.address == hello.address:
            return None
        return HelloRefusal(
            f"{hello.server_id!r} is still connected from another address: stop the copy at "
            f"{hello.address}. To move the server instead, stop the old server at "
            f"{running.address}. If the old server is dead already, ask another server to "
            f"move it: nodestate operator raft add-peer -peer-id {hello.server_id} "
            f"-peer-address {hello.address} -peer-http {hello.http_address or 'HOST:PORT'}"
        )

    def _declare(self, metrics: Metrics) -> None:
        refused_count = metrics.counter(
            "nodestate_replication_connections_refused_total",
            "Connections to the peer port that this server refused.",
        )
        self._complaints = Complaints(refused_count.add)
        metrics.gauge(
            "nodestate_replication_peers_connected",
            "Other servers that this server is connected to.",
            lambda: float(sum(peer.is_up for peer in self._peers.values())),
        )

    async def _dial(self, peer: _DialledPeer) -> None:
        """Keep one connection to the peer, until the peer is removed or the transport is closed."""
        while not (self._is_closed or peer.is_gone):
            peer.wake.clear()
            await self._connect(peer)
            if not peer.wake.is_set():
                await self._back_off(peer)

    async def _connect(self, peer: _DialledPeer) -> None:
        """Dial the peer once; return when the attempt has failed or the connection has ended."""
        hello = partial(self._handshake.hello, peer.peer_id)
        link = Outgoing(peer.peer_id, hello, self)
        peer.link = link
        try:
            host, port = peer.address
            await self._network.connect(host, port, link, deadline_s=CONNECT_S_MAX)
        except OSError as error:
            link.end(str(error) or type(error).__name__)
            return
        timer = self._clock.call_later(HANDSHAKE_ANSWER_S_MAX, lambda: _expire(link))
        try:
            await link.ended.wait()
        finally:
            timer.cancel()

    async def _back_off(self, peer: _DialledPeer) -> None:
        """Wait for the back-off with jitter, or until `peer.wake` is set."""
        pause_s = peer.backoff.next_pause_s() * (0.5 + self._ids.jitter() / 2)
        await wait_or_set(peer.wake, self._clock, pause_s)

    def _note_failure(self, peer: _DialledPeer, reason: str) -> None:
        """Log a failure to reach the peer, but only the first one since it was last connected."""
        if not peer.has_failed and not self._is_closed:
            peer.has_failed = True
            log.warning("peer not reached", peer_id=peer.peer_id, reason=reason)


class _DialledPeer:
    """The state of dialling one peer; setting `wake` ends the back-off before the next try."""

    def __init__(self, peer_id: str, address: tuple[str, int]) -> None:
        self.peer_id = peer_id
        self.address = address
        self.link: Outgoing | None = None
        self.is_up = False
        self.is_gone = False
        self.has_failed = False
        self.backoff = Backoff(BACKOFF_S_MIN, BACKOFF_S_MAX)
        self.wake = asyncio.Event()


def why_too_old(welcome: Welcome) -> str:
    """Return why a server's release cannot run beside this one, or "" if it can."""
    if welcome.state_version >= OLDEST_LIVE_VERSION:
        return ""
    return (
        f"it runs release {welcome.release}, which lacks state version {OLDEST_LIVE_VERSION}:"
        " upgrade it"
    )


def _address_in(hello: Hello) -> tuple[str, int] | None:
    """Return the host and port that a `Hello` announces; `None` if the address is malformed.

    The `Handshake` decides whether that address may be dialled.
    """
    try:
        return split_address(hello.address)
    except ValueError:
        return None


async def _fail(error: Exception) -> None:
    raise error


def _expire(link: Outgoing) -> None:
    if not link.is_open():
        link.end(f"no answer within {HANDSHAKE_ANSWER_S_MAX} s")


# A trial handshake, before a server is added as a member.

OF_ANOTHER_CLUSTER: Final = (
    "it is of another cluster; to leave that, it has to start with an empty directory"
)
_NO_ANSWER: Final = "no answer"


class TrialAnswer(NamedTuple):
    """The result of a trial handshake with a server.

    `objection` says why the server cannot become a member. `incarnation` is set if the server
    accepted the handshake. Both are "" if the server was not reached.
    """

    objection: str = ""
    incarnation: str = ""


async def try_handshake(
    server: ServerAddress,
    hello: Hello,
    *,
    network: Network,
    clock: Clock,
    deadline_s: float,
) -> TrialAnswer:
    """Try a handshake with a server; `deadline_s` includes the look-up of its name."""
    probe = _Probe(server.server_id, hello.server_id)
    link = Outgoing(server.server_id, lambda: hello, probe)
    timer = clock.call_later(deadline_s, lambda: link.end(_NO_ANSWER))
    try:
        host, port = split_address(server.peer_address)
        async with asyncio.timeout(deadline_s):
            await network.connect(host, port, link, deadline_s=deadline_s)
        await link.ended.wait()
    except PeerRefusedError as error:
        return TrialAnswer(str(error))
    except OSError:
        return TrialAnswer()
    finally:
        timer.cancel()
        link.end(_NO_ANSWER)
    return TrialAnswer(probe.objection, probe.incarnation)


class _Probe:
    """Owns a trial link: reads the answer to the handshake, sets `objection`, and hangs up."""

    def __init__(self, server_id: str, own_id: str) -> None:
        self.objection = ""
        self.incarnation = ""
        self._server_id = server_id
        self._own_id = own_id
        self._is_answered = False

    def take_answer(self, _: Outgoing, answer: Welcome | HelloRefusal) -> bool:
        """Object if the server is of another cluster, has another name or is too old; hang up.

        Other refusals are ignored, because adding the server as a member may resolve them.
        """
        self._is_answered = True
        if isinstance(answer, HelloRefusal):
            if is_of_another_cluster(answer.reason):
                self.objection = OF_ANOTHER_CLUSTER
            elif answer.reason == SAME_NAME and self._server_id != self._own_id:
                self.objection = f"it says that it is {self._own_id!r}"
        elif answer.server_id != self._server_id:
            self.objection = f"it says that it is {answer.server_id!r}"
        elif reason := why_too_old(answer):
            self.objection = reason
        else:
            self.incarnation = answer.incarnation
        return False

    def take_end(self, _: Outgoing, reason: str) -> None:
        """Object if the link ended on unexpected bytes or on another server's certificate."""
        if not self._is_answered and reason not in (LOST, _NO_ANSWER):
            self.objection = f"what answers there is not its peer port ({reason})"
