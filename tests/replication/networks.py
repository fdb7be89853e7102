"""A network in memory, and fakes of a transport's collaborators, for tests of peer connections."""

import asyncio

from nodestate.errors import ConfigError
from nodestate.raft.messages import PROTOCOL_VERSION, Hello, HelloRefusal, Welcome

HOST = "127.0.0.1"


class MemoryConnection:
    """One end of a connection. Written bytes reach the other end in a later turn of the loop."""

    def __init__(self, handler):
        self.handler = handler
        self.other = None
        self.writes = []
        self.buffered = 0
        self.is_closed = False
        self.certified_name = None

    def write(self, data):
        if self.is_closed:
            return
        self.writes.append(data)
        if self.other is not None:
            asyncio.get_running_loop().call_soon(self.other.arrive, data)

    def arrive(self, data):
        if not self.is_closed:
            self.handler.on_bytes(data)

    def buffered_bytes(self):
        return self.buffered

    def remote_host(self):
        return HOST

    def peer_name(self):
        return self.certified_name

    def close(self):
        self.abort()

    def abort(self):
        loop = asyncio.get_running_loop()
        for end in (self, self.other):
            if end is not None and not end.is_closed:
                # The closing end hears nothing more; what it wrote still arrives first.
                if end is self:
                    end.is_closed = True
                    loop.call_soon(end.handler.on_lost)
                else:
                    loop.call_soon(end.lose)

    def lose(self):
        if not self.is_closed:
            self.is_closed = True
            self.handler.on_lost()


class MemoryListener:
    def __init__(self, network, port):
        self._network = network
        self._port = port

    def port(self):
        return self._port

    async def close(self):
        self._network.accepts.pop(self._port, None)


class MemoryNetwork:
    """A fake network of listeners by port. `dials` counts attempts by port, failed ones too."""

    def __init__(self):
        self.accepts = {}
        self.dials = {}
        self.connections = []

    async def listen(self, host, port, accept):
        if port in self.accepts:
            raise ConfigError(f"cannot listen at {host}:{port}")
        self.accepts[port] = accept
        return MemoryListener(self, port)

    async def connect(self, host, port, handler, *, deadline_s):
        self.dials[port] = self.dials.get(port, 0) + 1
        await asyncio.sleep(0)
        if port not in self.accepts:
            raise ConnectionRefusedError(f"nobody listens at {port}")
        here = MemoryConnection(handler)
        there = MemoryConnection(self.accepts[port]())
        here.other, there.other = there, here
        self.connections.append(here)
        there.handler.on_made(there)
        handler.on_made(here)
        return here


class Stranger:
    """A connection handler that records what it receives, to play a caller that is not a peer."""

    def __init__(self):
        self.connection = None
        self.received = b""
        self.was_lost = False

    def on_made(self, connection):
        self.connection = connection

    def on_bytes(self, data):
        self.received += data

    def on_lost(self):
        self.was_lost = True

    def say(self, data):
        self.connection.write(data)


class Greeter:
    """A fake handshake that accepts every peer, unless a test sets `refusal` or `dislike`."""

    def __init__(self, server_id):
        self.server_id = server_id
        self.refusal = ""
        self.dislike = ""
        self.refused = []
        self.hellos = []

    def hello(self, called_id):
        return Hello(
            PROTOCOL_VERSION,
            self.server_id,
            f"{self.server_id}-1",
            None,
            called_id=called_id,
        )

    def judge_hello(self, hello):
        self.hellos.append(hello)
        if self.refusal:
            return HelloRefusal(self.refusal)
        return Welcome(self.server_id, f"{self.server_id}-1", None)

    def judge_welcome(self, _):
        return self.dislike

    def was_refused(self, peer_id, reason):
        self.refused.append((peer_id, reason))


class Inbox:
    """A fake receiver that records a transport's messages and connection changes, in order."""

    def __init__(self):
        self.messages = []
        self.changes = []
        self.error = None
        self.then = lambda: None
        """Called after each message or change that was recorded."""

    def on_message(self, peer_id, message):
        if self.error is not None:
            raise self.error
        self.messages.append((peer_id, message))
        self.then()

    def on_connected(self, peer_id):
        self.changes.append(("connected", peer_id))
        self.then()

    def on_disconnected(self, peer_id):
        self.changes.append(("disconnected", peer_id))
        self.then()


class TaskList:
    """A spawner whose tasks a test can look at and end."""

    def __init__(self):
        self.tasks = []

    def spawn(self, coroutine, *, name):
        self.tasks.append(asyncio.create_task(coroutine, name=name))

    def errors(self):
        found = [task.exception() for task in self.tasks if task.done()]
        return [error for error in found if error is not None]

    async def end(self):
        for task in self.tasks:
            task.cancel()
        if self.tasks:
            await asyncio.wait(self.tasks)
