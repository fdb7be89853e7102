"""A client of the event stream, which reads JSON lines from a raw HTTP connection."""

import json
from contextlib import asynccontextmanager

from tests.server.api.conftest import request_bytes

PATH = "/v1/event/stream"


def in_go(line):
    """Return what Nomad's Go package makes of a line: `skipped`, `error` or `entry`.

    Go's JSON decoder ignores the case of keys, and the last matching key wins. The field `Err` can
    be decoded only from `null`.
    """
    fields = {key.lower(): value for key, value in line.items()}
    if fields.get("err") is not None:
        return "error"
    return "entry" if fields.get("index") or fields.get("events") else "skipped"


class Stream:
    """An open event stream, read line by line; `status` and `headers` are the response's."""

    def __init__(self, reader, writer):
        self._reader = reader
        self._writer = writer
        self._buffer = b""
        self.status = 0
        self.headers = {}
        self.is_chunked = False

    async def open(self):
        head = (await self._reader.readuntil(b"\r\n\r\n")).decode()
        status_line, *lines = head.rstrip("\r\n").split("\r\n")
        self.status = int(status_line.split()[1])
        self.headers = dict(line.lower().split(": ", 1) for line in lines)
        self.is_chunked = self.headers.get("transfer-encoding") == "chunked"

    def sleep(self):
        """Stop reading from the socket until the next line is asked for."""
        self._writer.transport.pause_reading()
        self._reader._paused = True

    async def raw_line(self):
        """Return the next line undecoded, or `b""` if the stream has ended cleanly."""
        while b"\n" not in self._buffer:
            if not self.is_chunked:
                self._buffer += await self._reader.readline()
                break
            length = int(await self._reader.readline(), 16)
            self._buffer += await self._reader.readexactly(length)
            assert await self._reader.readexactly(2) == b"\r\n"
            if length == 0:
                break
        line, _, self._buffer = self._buffer.partition(b"\n")
        return line

    async def line(self):
        return json.loads(await self.raw_line())

    async def events(self):
        """Return the events of the next line that has some."""
        while not (line := await self.line()).get("Events"):
            assert line == {}, line
        assert {event["Index"] for event in line["Events"]} == {line["Index"]}
        return line["Events"]

    async def is_over(self):
        """Say whether the stream ends here, and the server has closed the connection."""
        return await self.raw_line() == b"" and await self._reader.read() == b""


@asynccontextmanager
async def streaming(api, query="", headers=None, version="1.1", path=PATH):
    """Open an event stream, yield it, and close it afterwards."""
    async with api.connected() as (reader, writer):
        path = f"{path}?{query}" if query else path
        writer.write(request_bytes("GET", path, headers=headers, version=version))
        stream = Stream(reader, writer)
        await stream.open()
        yield stream
