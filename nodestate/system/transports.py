"""How to use a transport, whose other side may end the connection during any `await`.

Once uvloop has closed a transport, a write raises `RuntimeError`, and a question about its peer may
raise `ValueError`. Neither is an `OSError`, so both count as defects, which stop a server. So a
transport is asked only in `connection_made`, where it is still open, and a write after an `await`
looks at `is_closing` first. Closing, pausing and the size of the write buffer are always safe.
"""

import asyncio
from collections.abc import Mapping
from typing import Any, NamedTuple


class Ends(NamedTuple):
    """The IP addresses of a connection, and the other side's verified certificate.

    `remote_host` is "" if the connection was reset before it was set up.
    """

    remote_host: str
    local_host: str
    certificate: Mapping[str, Any] | None


def ends_of(transport: asyncio.BaseTransport) -> Ends:
    """Ask a transport about its ends; call this only in `connection_made`, and keep the answer."""
    remote = transport.get_extra_info("peername")
    local = transport.get_extra_info("sockname")
    return Ends(
        remote_host=remote[0] if remote else "",
        local_host=local[0] if local else "",
        certificate=transport.get_extra_info("peercert"),
    )


def write_if_open(transport: asyncio.WriteTransport, data: bytes) -> None:
    """Write, unless the connection has ended; its reader learns of the end."""
    if not transport.is_closing():
        transport.write(data)
