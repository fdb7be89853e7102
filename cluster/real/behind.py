"""Servers of `scripts/lab up --links`: behind relays that other terminals can cut.

The process that keeps the servers up has the relays. What is cut is in a file beside the
data, which `cut` and `heal` write and the keeper follows; it also says where each server
listens, so that `restart` can start one again as it was.
"""

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec

from cluster.inside.network import LISTEN_VARIABLE
from cluster.inside.orders import ORDERS_VARIABLE
from nodestate.processes import ServerFiles, ServerProcess, take_free_ports
from nodestate.testing.relay import Links, Relay

CHECKOUT: Final = Path(__file__).parent.parent.parent
FILE_NAME: Final = "links.json"
FOLLOW_S: Final = 0.1


class LinkFile(msgspec.Struct, frozen=True):
    """Where each server listens to its peers, and which pairs are cut off."""

    listen: dict[str, str]
    cut: tuple[tuple[str, str], ...] = ()


def path_of(servers: Sequence[ServerFiles]) -> Path:
    """Return the file of these servers; it is there while they have links."""
    return servers[0].data_dir.parent / FILE_NAME


def read_links(servers: Sequence[ServerFiles]) -> LinkFile | None:
    """Return what the file says, `None` if these servers speak to each other directly."""
    path = path_of(servers)
    if not path.exists():
        return None
    return msgspec.json.decode(path.read_bytes(), type=LinkFile)


def write_links(servers: Sequence[ServerFiles], links: LinkFile) -> None:
    """Put all of it there at once."""
    path = path_of(servers)
    unfinished = path.with_suffix(".new")
    unfinished.write_bytes(msgspec.json.encode(links))
    unfinished.replace(path)


def lay_links(servers: Sequence[ServerFiles]) -> None:
    """Choose where servers listen behind their relays; nothing is cut."""
    path_of(servers).parent.mkdir(parents=True, exist_ok=True)
    ports = take_free_ports(len(servers))
    listen = {
        files.name: f"127.0.0.1:{port}"
        for files, port in zip(servers, ports, strict=True)
    }
    write_links(servers, LinkFile(listen))


def start_server(process: ServerProcess, links: LinkFile | None) -> None:
    """Start a server, behind its relay if there are links."""
    if links is None:
        process.start()
        return
    files = process.files
    program, _, _, *arguments = files.command
    process.start(
        {
            "PYTHONPATH": str(CHECKOUT),
            LISTEN_VARIABLE: links.listen[files.name],
            ORDERS_VARIABLE: str(files.data_dir.with_suffix(".orders")),
        },
        command=(program, "-m", "cluster.inside", *arguments),
    )


async def keep_links(servers: Sequence[ServerFiles]) -> None:
    """Have the relays, and cut and heal them as the file says, until cancelled."""
    links = Links()
    file = read_links(servers)
    assert file is not None
    relays = [_relay(links, files, file.listen[files.name]) for files in servers]
    try:
        for relay in relays:
            await relay.start()
        while True:
            await asyncio.sleep(FOLLOW_S)
            file = read_links(servers) or file
            cut = {*file.cut, *((other, one) for one, other in file.cut)}
            for link in tuple(links.held()):
                if (link.sender, link.receiver) not in cut:
                    link.heal()
            for pair in cut:
                links.link(*pair).hold()
    finally:
        for relay in relays:
            await relay.close()


def _relay(links: Links, files: ServerFiles, listen: str) -> Relay:
    return Relay(
        links,
        files.name,
        front=files.peer,
        via=lambda _: (listen, None),
        has_messages=True,
    )
