"""Runs a whole server, with all three of its ports, on the test's own event loop."""

import asyncio
import ssl
from contextlib import asynccontextmanager

from nodestate.config.settings import peer_dns_name
from nodestate.config.sources import dev_config
from nodestate.local.processes import take_free_ports
from nodestate.server.server import serve
from nodestate.system.logs import LogFeed
from tests.authorities import make_authority, server_pair, write_authority, write_pair
from tests.waiting import soon


def tls_on_all_ports(directory):
    """Return a server's settings, and its clients' context."""
    authority = make_authority()
    ca = write_authority(directory, authority)
    names = ("localhost", "server.global.nomad", peer_dns_name("dev", "global"))
    cert, key = write_pair(directory, "dev", server_pair(authority, dns_names=names))
    settings = {"rpc_tls_ca": ca, "peer_tls_ca": ca}
    for port in ("http", "rpc", "peer"):
        settings |= {f"{port}_tls_cert": cert, f"{port}_tls_key": key}
    context = ssl.create_default_context(cafile=ca)
    context.load_cert_chain(cert, key)
    return settings, context


@asynccontextmanager
async def serving(directory, settings):
    """Yield the server's config; an error that ends the server also ends the block."""
    http, rpc, peer = take_free_ports(3)
    ports = {"rpc": f"127.0.0.1:{rpc}", "peer": f"127.0.0.1:{peer}"}
    overrides = settings | ports | {"formation_wait_s": 0.0}
    config = dev_config(
        http, str(directory / "data"), environment={}, overrides=overrides
    )
    stop = asyncio.Event()
    addresses = []
    async with asyncio.TaskGroup() as group:
        task = group.create_task(serve(config, stop, addresses.append, logs=LogFeed()))
        try:
            await soon(lambda: addresses)
            # That task collects once, and then hides all older objects from the collector.
            await soon(
                lambda: all(x.get_name() != "freeze" for x in asyncio.all_tasks())
            )
            yield config
        finally:
            stop.set()
            await asyncio.wait([task])
