"""An in-memory network whose delays, cuts and resets are drawn from a seed.

Like TCP, it neither loses nor reorders bytes within a live connection. Connections are
independent: an old one may still deliver while a new one is up. Delivery runs in the
receiver's process, so it waits while that is paused, as in a socket buffer. Bytes that
a killed process had sent still arrive.
"""

import asyncio
import random  # noqa: TID251  seeded
from collections import deque
from collections.abc import Callable, Sequence
from contextvars import Context
from dataclasses import dataclass
from typing import Final

from nodestate.ports import Connection, ConnectionHandler
from nodestate.testing.simulated.loop import Process

DELAY_S_MAX: Final = 0.004
POWER_LOSS_NOTICED_S_MAX: Final = 0.3
"""The longest time until a peer's power loss, which sends no FIN, is noticed."""
RESEND_S_MIN: Final = 0.2
"""TCP's first retransmission timeout; it doubles with each further loss."""
RESENDS_MAX: Final = 5

Direction = tuple[str, str]
"""One direction of traffic: the names of the sender and the receiver."""

Piece = tuple[float, bytes | None]
"""Bytes in flight, with their arrival time; `None` in place of bytes ends the stream."""


@dataclass(eq=False)
class Hindrance:
    """A network fault, which cuts, refuses, delays or throttles the traffic in `directions`.

    `count` is how often the fault had an effect.
    """

    directions: Sequence[Direction]
    is_cut: bool = False
    is_refusing: bool = False
    extra_s: float = 0.0
    jitter_s: float = 0.0
    loss: float = 0.0
    bytes_per_s: float = float("inf")
    count: int = 0

    def delay_s(self, rng: random.Random) -> float:
        """Draw the extra delay of one piece, retransmissions included."""
        delay_s = self.extra_s
        if self.jitter_s:
            delay_s += self.jitter_s * rng.random()
        resend_s = RESEND_S_MIN
        for _ in range(RESENDS_MAX):
            if not self.loss or rng.random() >= self.loss:
                break
            delay_s, resend_s = delay_s + resend_s, 2 * resend_s
        if delay_s:
            self.count += 1
        return delay_s


class SimulatedNetwork:
    """The in-memory network of a simulation, with all its connections and faults.

    Each server uses the network through its own `view`.
    """

    def __init__(self, rng: random.Random, *, delay_s_max: float = DELAY_S_MAX) -> None:
        self._seed = rng.getrandbits(64)
        self._rngs: dict[tuple[str, str], random.Random] = {}
        self.delay_s_max = delay_s_max
        self._listeners: dict[int, _Listener] = {}
        self._owners: dict[int, str] = {}
        self._ends: dict[_End, None] = {}
        self._hindrances: dict[Direction, list[Hindrance]] = {}
        self._dialling: list[asyncio.Future[None]] = []

    def view(self, server_id: str, process: Process | None = None) -> NetworkView:
        """Return the network as one server process sees it."""
        context = None if process is None else process.context
        return NetworkView(self, server_id, context)

    # Faults

    def hinder(self, hindrance: Hindrance) -> None:
        """Apply a hindrance until `relieve` or `heal`."""
        for direction in hindrance.directions:
            self._hindrances.setdefault(direction, []).append(hindrance)

    def relieve(self, hindrance: Hindrance) -> None:
        """Remove a hindrance, if it is still applied, and release what it held."""
        for direction in hindrance.directions:
            there = self._hindrances.get(direction, [])
            if hindrance in there:
                there.remove(hindrance)
        self._let_through()

    def cut(self, sender: str, receiver: str) -> None:
        """Hold everything sent in one direction until `heal`."""
        self.hinder(Hindrance([(sender, receiver)], is_cut=True))

    def slow(self, sender: str, receiver: str, extra_s: float) -> None:
        """Delay everything sent in one direction until `heal`."""
        self.hinder(Hindrance([(sender, receiver)], extra_s=extra_s))

    def heal(self) -> None:
        """Remove all hindrances, and release what they held."""
        self._hindrances.clear()
        self._let_through()

    def _let_through(self) -> None:
        for end in list(self._ends):
            end.flush()
        dialling, self._dialling = self._dialling, []
        for future in dialling:
            _finish(future)

    def settles_at_s(self) -> float:
        """Return when everything in flight will have arrived."""
        return max((end.arrives_at_s for end in self._ends), default=0.0)

    def break_connections(self, server_id: str, other_id: str) -> int:
        """Reset the connections between two servers, and return their number."""
        pair = {server_id, other_id}
        ends = [end for end in self._ends if {end.owner, end.other} == pair]
        for end in ends:
            end.lose()
        return len(ends) // 2

    def linger(self, server_id: str, other_id: str, lag_s: float) -> int:
        """Reset only `server_id`'s end of the connections that it has dialled to `other_id`.

        The other end gets the bytes in flight no sooner than `lag_s` from now, and then the end of
        the stream. Returns the number of those connections.
        """
        pair = (server_id, other_id)
        ends = [e for e in self._ends if e.is_dialler and (e.owner, e.other) == pair]
        for end in ends:
            end.linger(lag_s)
        return len(ends)

    def kill(self, server_id: str, *, has_power_loss: bool = False) -> None:
        """Close a killed server's listeners and its ends of all connections."""
        for port, listener in list(self._listeners.items()):
            if listener.owner == server_id:
                del self._listeners[port]
        for end in list(self._ends):
            if end.owner == server_id:
                end.die(has_power_loss=has_power_loss)

    # For connections and views

    def rng(self, sender: str, receiver: str) -> random.Random:
        """Return the random generator of one direction."""
        pair = (sender, receiver)
        if pair not in self._rngs:
            seed = f"{self._seed}/{sender}/{receiver}"
            self._rngs[pair] = random.Random(seed)  # noqa: S311  it has to be repeatable
        return self._rngs[pair]

    def delay_s(self, sender: str, receiver: str) -> float:
        """Draw the latency of one piece."""
        rng = self.rng(sender, receiver)
        delay_s = rng.random() * self.delay_s_max
        for hindrance in self._hindrances.get((sender, receiver), ()):
            delay_s += hindrance.delay_s(rng)
        return delay_s

    def sending_s(self, sender: str, receiver: str, byte_count: int) -> float:
        """Return a piece's transmission time under the bandwidth limits."""
        sending_s = 0.0
        for hindrance in self._hindrances.get((sender, receiver), ()):
            if hindrance.bytes_per_s < float("inf"):
                hindrance.count += 1
                sending_s += byte_count / hindrance.bytes_per_s
        return sending_s

    def is_cut(self, sender: str, receiver: str) -> bool:
        """Say whether a direction is cut; if so, count that as an effect of the cut."""
        for hindrance in self._hindrances.get((sender, receiver), ()):
            if hindrance.is_cut:
                hindrance.count += 1
                return True
        return False

    def _is_refused(self, sender: str, receiver: str) -> bool:
        for hindrance in self._hindrances.get((sender, receiver), ()):
            if hindrance.is_refusing:
                hindrance.count += 1
                return True
        return False

    def add_listener(self, port: int, listener: _Listener) -> None:
        assert port not in self._listeners, port
        self._listeners[port] = listener
        self._owners[port] = listener.owner

    def remove_listener(self, port: int, listener: _Listener) -> None:
        """Remove a listener, unless another has taken over its port."""
        if self._listeners.get(port) is listener:
            del self._listeners[port]

    async def connect(
        self,
        view: NetworkView,
        port: int,
        handler: ConnectionHandler,
        deadline_s: float,
    ) -> Connection:
        """Connect once neither direction is cut; refuse if the port has no listener."""
        dialler, owner = view.server_id, self._owners.get(port, "")
        give_up_at_s = asyncio.get_running_loop().time() + deadline_s
        await asyncio.sleep(self.delay_s(dialler, owner))
        while self.is_cut(dialler, owner) or self.is_cut(owner, dialler):
            await self._wait_for_heal(give_up_at_s)
        listener = self._listeners.get(port)
        if listener is None or self._is_refused(dialler, owner):
            raise ConnectionRefusedError(f"nobody listens at {port}")
        # The port's owner may have changed while we were dialling.
        near = _End(self, dialler, listener.owner, view.context)
        far = _End(self, listener.owner, dialler, listener.context)
        near.far, far.far = far, near
        near.handler, near.is_dialler = handler, True
        self._ends[near] = self._ends[far] = None
        # The other side's kernel accepts at once; its process learns of it when it next
        # runs.
        asyncio.get_running_loop().call_soon(
            far.open, listener, context=listener.context
        )
        handler.on_made(near)
        return near

    async def _wait_for_heal(self, give_up_at_s: float) -> None:
        loop = asyncio.get_running_loop()
        if loop.time() >= give_up_at_s:
            raise TimeoutError("no answer")
        healed = loop.create_future()
        self._dialling.append(healed)
        timer = loop.call_at(give_up_at_s, _finish, healed)
        try:
            await healed
        finally:
            timer.cancel()

    def forget(self, end: _End) -> None:
        self._ends.pop(end, None)


def _finish(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


class NetworkView:
    """One server's access to the simulated network; implements `ports.Network`."""

    def __init__(
        self, network: SimulatedNetwork, server_id: str, context: Context | None
    ) -> None:
        self._network = network
        self.server_id = server_id
        self.context = context

    async def listen(
        self, host: str, port: int, accept: Callable[[], ConnectionHandler]
    ) -> _Listener:
        """Accept connections at `port`; the host is ignored."""
        del host
        listener = _Listener(self._network, self, port, accept)
        self._network.add_listener(port, listener)
        return listener

    async def connect(
        self, host: str, port: int, handler: ConnectionHandler, *, deadline_s: float
    ) -> Connection:
        del host
        return await self._network.connect(self, port, handler, deadline_s)


class _Listener:
    def __init__(
        self,
        network: SimulatedNetwork,
        view: NetworkView,
        port: int,
        accept: Callable[[], ConnectionHandler],
    ) -> None:
        self._network = network
        self.owner = view.server_id
        self.context = view.context
        self._port = port
        self.accept = accept

    def port(self) -> int:
        return self._port

    async def close(self) -> None:
        self._network.remove_listener(self._port, self)


class _End:
    """One end of a simulated connection; `far` is the other end.

    The end's handler runs in `context`, and so in the simulated process that owns the end.
    """

    far: _End

    def __init__(
        self,
        network: SimulatedNetwork,
        owner: str,
        other: str,
        context: Context | None,
    ) -> None:
        self._network = network
        self._loop = asyncio.get_running_loop()
        self.owner = owner
        self.other = other
        self.context = context
        self.handler: ConnectionHandler | None = None
        self.is_dialler = False
        self.is_dead = False  # the process is gone
        self.is_lost = False
        self.is_closing = False
        self._pieces: deque[Piece] = deque()
        self._held: deque[bytes | None] = deque()
        self.arrives_at_s = 0.0

    # Calls from its owner

    def open(self, listener: _Listener) -> None:
        if not self.is_lost:
            self.handler = listener.accept()
            self.handler.on_made(self)

    def write(self, data: bytes) -> None:
        if not (self.is_lost or self.is_closing or self.is_dead):
            self._put(data)

    def buffered_bytes(self) -> int:
        return sum(len(piece) for piece in self._held if piece is not None)

    def remote_host(self) -> str:
        return self.other

    def peer_name(self) -> str | None:
        return None

    def close(self) -> None:
        if not self.is_closing:
            self.is_closing = True
            self._put(None)
            self._end_soon()

    def abort(self) -> None:
        self.lose()

    # Faults and delivery

    def lose(self) -> None:
        """Reset the connection at both ends, dropping the bytes in flight."""
        for end in (self, self.far):
            end.drop()
            end._end_soon()  # noqa: SLF001  the other of the two

    def drop(self) -> None:
        """Drop the bytes in flight from this end."""
        self._pieces.clear()
        self._held.clear()

    def linger(self, lag_s: float) -> None:
        """Close this end now, and deliver its bytes in flight `lag_s` later."""
        now_s = self._loop.time()
        late = [(max(at_s, now_s + lag_s), piece) for at_s, piece in self._pieces]
        late.append((max(self.arrives_at_s, now_s + lag_s), None))
        self._pieces.clear()
        for at_s, piece in late:
            self._schedule(at_s, piece)
        self._end_soon()

    def die(self, *, has_power_loss: bool) -> None:
        """Close a killed process's end; a power loss may drop its bytes in flight."""
        if self.is_dead:
            return
        self.is_dead = True
        if not has_power_loss:
            self._put(None)
            return
        rng = self._network.rng(self.owner, self.other)
        if rng.random() < 0.5:
            self.drop()
        noticed_s = rng.random() * POWER_LOSS_NOTICED_S_MAX
        now_s = self._loop.time()
        self._schedule(max(self.arrives_at_s, now_s + noticed_s), None)

    def flush(self) -> None:
        """Send the pieces that a cut held back."""
        held, self._held = self._held, deque()
        for piece in held:
            self._put(piece)

    def _put(self, piece: bytes | None) -> None:
        if self._held or self._network.is_cut(self.owner, self.other):
            self._held.append(piece)
            return
        now_s = self._loop.time()
        network, byte_count = self._network, len(piece or b"")
        earliest_s = now_s + network.delay_s(self.owner, self.other)
        sending_s = network.sending_s(self.owner, self.other, byte_count)
        self._schedule(max(self.arrives_at_s, earliest_s) + sending_s, piece)

    def _schedule(self, at_s: float, piece: bytes | None) -> None:
        self.arrives_at_s = at_s
        self._pieces.append((at_s, piece))
        self._loop.call_at(at_s, self._arrive, context=self.far.context)

    def _arrive(self) -> None:
        """Deliver the next piece; this runs in the receiver's process."""
        if not self._pieces or self._pieces[0][0] > self._loop.time():
            return
        _, piece = self._pieces.popleft()
        far = self.far
        if piece is None:
            far.end()
        elif not (far.is_lost or far.is_closing):
            assert far.handler is not None, "opened before anything can arrive"
            far.handler.on_bytes(piece)

    def _end_soon(self) -> None:
        self._loop.call_soon(self.end, context=self.context)

    def end(self) -> None:
        """Tell the handler, once, that the connection is lost."""
        if self.is_lost:
            return
        self.is_lost = True
        if self.handler is not None:
            self.handler.on_lost()
        if self.far.is_lost or self.far.is_dead:
            self._network.forget(self)
            self._network.forget(self.far)
