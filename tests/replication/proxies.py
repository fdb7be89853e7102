"""A proxy between two servers, with which a test records or edits their TLS records."""

import asyncio

HOST = "127.0.0.1"
HEADER_BYTES = 5


def cut_records(data):
    """Split bytes into whole TLS records, and return them with the remaining bytes."""
    records = []
    while len(data) >= HEADER_BYTES:
        length = HEADER_BYTES + int.from_bytes(data[3:HEADER_BYTES], "big")
        if len(data) < length:
            break
        records.append(data[:length])
        data = data[length:]
    return records, data


class Proxy:
    """A TCP proxy to `port` that passes each TLS record of the dialling end through `edit`.

    `edit` returns the records to send instead; a `b""` among them ends the connection there.
    `recorded` has all that the dialling end has sent.
    """

    def __init__(self, port):
        self._target = port
        self._server = None
        self._tasks = set()
        self.edit = lambda record: [record]
        self.recorded = b""

    async def start(self):
        self._server = await asyncio.start_server(self._serve, HOST, 0)
        return int(self._server.sockets[0].getsockname()[1])

    async def close(self):
        self._server.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _serve(self, near, to_near):
        far, to_far = await asyncio.open_connection(HOST, self._target)
        for pass_on in (self._edited(near, to_far), _unedited(far, to_near)):
            self._tasks.add(asyncio.create_task(pass_on))

    async def _edited(self, source, sink):
        rest = b""
        try:
            while data := await source.read(1 << 16):
                self.recorded += data
                records, rest = cut_records(rest + data)
                for record in records:
                    for piece in self.edit(record):
                        if not piece:
                            return
                        sink.write(piece)
                await sink.drain()
        except OSError:
            pass
        finally:
            sink.close()


async def _unedited(source, sink):
    try:
        while data := await source.read(1 << 16):
            sink.write(data)
            await sink.drain()
    except OSError:
        pass
    finally:
        sink.close()
