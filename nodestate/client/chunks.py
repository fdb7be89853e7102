"""Makes aiohttp's client tell the reader of a body that a chunk is malformed.

At such a chunk aiohttp only closes the connection and cancels its timeout. A reader that
waits would wait for ever, and one that comes later would get a `RuntimeError`.
"""

import asyncio
from functools import partial
from typing import Any, override

import aiohttp
from aiohttp.client_proto import ResponseHandler
from aiohttp.http import HttpProcessingError


class _Handler(ResponseHandler):
    @override
    def data_received(self, data: bytes) -> None:
        super().data_received(data)
        body = self._payload
        if body is None or body.is_eof():
            return
        if isinstance(self.exception(), HttpProcessingError):
            body.set_exception(aiohttp.ClientPayloadError("a chunk is malformed"))
        if error := body.exception():
            # The end of the chunk before may just have woken the reader without data. That
            # reader waits again and does not look for an error, so it has to be told again.
            self._loop.call_soon(body.set_exception, error)


def failing_at_bad_chunks(connector: aiohttp.BaseConnector) -> aiohttp.BaseConnector:
    """Return the connector, whose bodies now raise `ClientPayloadError` at a malformed chunk."""
    factory: Any = partial(_Handler, loop=asyncio.get_running_loop())
    connector._factory = factory  # noqa: SLF001  it has no public setting
    return connector
