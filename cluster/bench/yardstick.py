"""A bare aiohttp server, to show how fast this machine is at the moment.

`python -m cluster.bench.yardstick BYTES` prints its address, and answers every request
with BYTES bytes.
"""

import asyncio
import sys

import uvloop
from aiohttp import web


async def _serve(body: bytes) -> None:
    async def answer(_: web.BaseRequest) -> web.Response:
        return web.Response(body=body, content_type="application/json")

    loop = asyncio.get_running_loop()
    server = web.Server(answer, access_log=None)
    listener = await loop.create_server(server, "127.0.0.1", 0)
    host, port = listener.sockets[0].getsockname()
    print(f"{host}:{port}", flush=True)
    await asyncio.Event().wait()


if __name__ == "__main__":
    uvloop.run(_serve(b"x" * int(sys.argv[1])))
