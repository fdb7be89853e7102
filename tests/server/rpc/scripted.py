"""An agent that speaks Nomad's protocol, and answers a server's calls as a test says."""

import asyncio
from contextlib import asynccontextmanager, closing, suppress

from nodestate.errors import RpcError
from nodestate.rpc.client import RpcClient
from nodestate.rpc.codec import CALLS, MESSAGE_BYTES_MAX, MessageStream, decode
from tests.server.api.conftest import NODE_ID, SECRET


class ScriptedAgent:
    """A fake Nomad agent on an RPC connection, which answers a server's calls from a script.

    `replies` has, by method, the reply or an error's text. `asked` lists the calls that came. A
    streaming call is sent the messages in `streams[method]`, and is ended if the last is `None`.
    Otherwise it stays open, and its `MessageStream` is put into `open_streams`.
    """

    def __init__(self, node_id, secret):
        self.node_id, self.secret = node_id, secret
        self.replies, self.streams, self.asked = {}, {}, []
        self.open_streams = asyncio.Queue()
        self.tasks = set()

    async def call(self, method, **fields):
        common = {"NodeID": self.node_id, "AuthToken": self.secret}
        return await self.client.call(method, common | fields)

    async def call_for_value(self, method, **fields):
        """Make a call whose reply need not be a map."""
        with closing(self.client.connection.open()) as stream:
            messages = MessageStream(stream)
            await stream.write(CALLS)
            await messages.send({"Seq": 1, "ServiceMethod": method}, fields)
            if error := (await messages.expect())["Error"]:
                raise RpcError(error)
            await messages.reader.begin()
            value, _ = decode(await messages.reader.whole(MESSAGE_BYTES_MAX))
            return value.decode() if isinstance(value, bytes) else value

    def on_stream(self, stream):
        self.tasks.add(asyncio.create_task(self._serve(stream)))

    async def _serve(self, stream):
        messages = MessageStream(stream)
        with suppress(ConnectionError):
            kind, header = await stream.read(1), await messages.expect()
            method = header["ServiceMethod" if kind == CALLS else "Method"]
            self.asked.append((method, await messages.expect()))
            if kind == CALLS:
                reply = self.replies.get(method, {})
                error = reply if isinstance(reply, str) else ""
                await messages.send({**header, "Error": error}, {} if error else reply)
            else:
                script = self.streams.get(method, [None])
                await messages.send(
                    {"Error": ""}, *(one for one in script if one is not None)
                )
                if None not in script:
                    self.open_streams.put_nowait(messages)
                    return
        stream.close()


@asynccontextmanager
async def scripted_agent(address, node_id=NODE_ID, secret=SECRET, *, tls=None):
    """Connect a `ScriptedAgent`; the server learns its node only from its first call."""
    agent = ScriptedAgent(node_id, secret)
    agent.client = await RpcClient.connect(address, tls=tls, on_stream=agent.on_stream)
    with closing(agent.client):
        yield agent
    await asyncio.gather(*agent.tasks)
