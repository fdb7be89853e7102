"""Runs a yamux session on the event loop, with awaitable streams, pings and a memory limit."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final, cast, override

from nodestate.errors import FrameError, TooBusyError
from nodestate.rpc import yamux
from nodestate.system.transports import Ends, ends_of

KEEP_ALIVE_S: Final = 40.0
"""A connection is pinged after this much silence, and closed after twice as much.
Agents ping every 30 s."""
PING_VALUE_MAX: Final = (1 << 32) - 1
RESERVED_STREAMS: Final = 128
"""Streams that are kept free for an agent's heartbeats and reports; see `Connection.is_crowded`."""
STREAM_BYTES: Final = 4 << 10
"""About how much memory an idle stream and its task take."""
TOO_MANY_STREAMS: Final = (
    f"too many streams of one agent: at most {yamux.STREAMS_MAX} (STREAMS_MAX), "
    f"of which {RESERVED_STREAMS} are reserved"
)


class MemoryBudget:
    """A shared limit on the memory that all connections hold.

    While the total is over the limit, the connection that holds the most is closed.
    """

    def __init__(self, bytes_max: int) -> None:
        self.byte_count = 0
        self._bytes_max = bytes_max
        self._held: dict[Connection, int] = {}

    def update(self, connection: Connection, byte_count: int) -> None:
        self.byte_count += byte_count - self._held.get(connection, 0)
        self._held[connection] = byte_count
        while self.byte_count > self._bytes_max:
            largest = max(self._held, key=self._held.__getitem__)
            largest.abort("it held the most memory (rpc_buffered_bytes_max)")

    def release(self, connection: Connection) -> None:
        self.byte_count -= self._held.pop(connection, 0)


def _note_pong(pinging: dict[int, Callable[[], None]], value: int) -> None:
    if on_answer := pinging.get(value):
        on_answer()


class Connection(asyncio.Protocol):
    """The asyncio protocol of an agent's connection, on the server's side or on the agent's.

    `on_stream` receives each stream that the other side opens, and must close it.
    `fault` says why this side closed the connection.
    """

    transport: asyncio.Transport
    ends: Ends

    def __init__(
        self,
        on_stream: Callable[[Stream], None],
        budget: MemoryBudget,
        *,
        is_client: bool = False,
    ) -> None:
        self.session = yamux.Session(is_client=is_client)
        self.closed = asyncio.Event()
        self.fault = ""
        self.held_bytes = 0
        """Memory held by the readers and writers of its streams."""
        self.is_paused = False
        self.proven_secret = ""
        """The node secret that was last accepted on this connection."""
        self.takes_tokens = False
        """Whether users' ACL tokens may be sent to the agent: only on the `rpc` port.

        It is never set for a WebSocket.
        """
        self._on_stream = on_stream
        self._budget = budget
        self._is_client = is_client
        self._ping_count = 0
        self._pinging: dict[int, Callable[[], None]] = {}
        """For each unanswered `ping`, by its value, what to call on the answer."""
        # A bound method would leave each connection in a reference cycle.
        self.session.on_pong = partial(_note_pong, self._pinging)
        self._silent_rounds = 0
        self._timer: asyncio.TimerHandle | None = None

    @contextmanager
    def being_made(self) -> Iterator[None]:
        """End the connection if the wait for its transport is cancelled."""
        try:
            yield
        except asyncio.CancelledError:
            # uvloop closes the transport then, but does not tell the protocol.
            self.connection_lost(None)
            raise

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.ends = ends_of(transport)
        self._keep_alive()

    def _keep_alive(self) -> None:
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(KEEP_ALIVE_S, self._keep_alive)
        self._silent_rounds += 1
        if self._silent_rounds == 2:
            self.session.ping()
            self.flush()
        elif self._silent_rounds > 2:
            self.abort("it did not answer a ping")

    @contextmanager
    def ping(self, on_answer: Callable[[], None]) -> Iterator[None]:
        """Ping the other side, and call `on_answer` if it answers before the block ends."""
        self._ping_count += 1
        value = self._ping_count % PING_VALUE_MAX + 1  # keep-alives have the value 0
        self._pinging[value] = on_answer
        try:
            self.session.ping(value)
            self.flush()
            yield
        finally:
            del self._pinging[value]

    @override
    def data_received(self, data: bytes) -> None:
        if self.closed.is_set():
            return
        self._silent_rounds = 0
        try:
            opened = self.session.feed(data)
        except FrameError as error:
            self.abort(str(error))
            return
        for stream in opened:
            self._on_stream(Stream(self, stream))
        self.flush()

    def flush(self) -> None:
        """Send the session's pending output, and update the memory budget."""
        session = self.session
        output = session.take_output()
        if self.closed.is_set() or self.transport.is_closing():
            return
        if output:
            self.transport.write(output)
        self._budget.update(
            self,
            self.held_bytes
            + session.buffered_bytes()
            + len(session.streams) * STREAM_BYTES
            + self.transport.get_write_buffer_size(),
        )

    @override
    def pause_writing(self) -> None:
        self.is_paused = True
        if not self._is_client:
            # Otherwise a client that pings and never reads would fill the write buffer.
            self.transport.pause_reading()

    @override
    def resume_writing(self) -> None:
        self.is_paused = False
        if not self._is_client:
            self.transport.resume_reading()
        for stream in self.session.streams.values():
            stream.on_change()

    @property
    def is_crowded(self) -> bool:
        """Say whether another long-lived stream could keep the agent's own calls out."""
        return len(self.session.streams) >= yamux.STREAMS_MAX - RESERVED_STREAMS

    def open(self) -> Stream:
        if self.closed.is_set():
            raise ConnectionResetError("the connection has ended")
        stream = (
            None if self.is_crowded and not self._is_client else self.session.open()
        )
        if stream is None:
            raise TooBusyError(TOO_MANY_STREAMS)
        self.flush()
        return Stream(self, stream)

    def abort(self, fault: str = "") -> None:
        self.fault = self.fault or fault
        self.transport.abort()
        self.connection_lost(None)

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        self.closed.set()
        if self._timer is not None:
            self._timer.cancel()
        self._budget.release(self)
        for stream in list(self.session.streams.values()):
            self.session.close(stream)


class Stream:
    """One yamux stream of a `Connection`; implements `values.ByteStream`.

    `on_end` is called when the stream's input ends.
    """

    def __init__(self, connection: Connection, state: yamux.Stream) -> None:
        self.connection = connection
        self.takes_tokens = connection.takes_tokens
        self.on_end: Callable[[], None] | None = None
        self._state = state
        self._changed = asyncio.Event()
        self._held_bytes = 0
        state.on_change = self._wake

    @property
    def has_ended(self) -> bool:
        return self._state.has_ended

    def _wake(self) -> None:
        self._changed.set()
        if self._state.has_ended and self.on_end is not None:
            self.on_end()

    async def _wait_for_change(self) -> None:
        if self._state.is_reset:
            raise ConnectionResetError("the stream was reset")
        self._changed.clear()
        await self._changed.wait()

    async def wait_until_acknowledged(self) -> None:
        while not self._state.is_acknowledged:
            await self._wait_for_change()

    async def confirm_open(self) -> None:
        """Return once the other side has shown that it kept the stream open after this call began.

        Otherwise raise `ConnectionResetError`. A hang-up may wait unread, or behind a network cut;
        the answer to a ping cannot overtake it. The connection's keep-alive bounds the wait.
        """
        answered = asyncio.Event()

        def note_answer() -> None:
            answered.set()
            self._changed.set()

        with self.connection.ping(note_answer):
            while not (answered.is_set() or self.has_ended):
                await self._wait_for_change()
        if self.has_ended:
            raise ConnectionResetError("the stream has ended")

    async def read(self, bytes_max: int) -> bytes:
        state = self._state
        while not state.unread:
            if state.has_ended and not state.is_reset:
                return b""
            await self._wait_for_change()
        window = state.receive_window
        data = self.connection.session.read(state, bytes_max)
        if state.receive_window > window:
            self.connection.flush()
        return data

    async def write(self, data: bytes) -> None:
        connection, state, rest = self.connection, self._state, memoryview(data)
        connection.held_bytes += len(data)
        try:
            while rest:
                while state.is_reset or connection.is_paused or not state.send_window:
                    connection.flush()
                    await self._wait_for_change()
                rest = rest[connection.session.write(state, rest) :]
                connection.flush()
        finally:
            connection.held_bytes -= len(data)

    def hold(self, byte_count: int) -> None:
        self.connection.held_bytes += byte_count - self._held_bytes
        is_much = byte_count > STREAM_BYTES or self._held_bytes > STREAM_BYTES
        self._held_bytes = byte_count
        if is_much:
            self.connection.flush()

    def close(self) -> None:
        self.connection.session.close(self._state)
        self.hold(0)
        self.connection.flush()
