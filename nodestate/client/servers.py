"""The list of a client's servers, and the choice of the current one.

Each IP address of a host name counts as a separate server. Such a server is written as the given
address, with the IP address as its fragment: `https://api.example:4646#10.0.0.1`. A name with a
single IP address stays as it was given.
"""

import asyncio
import ipaddress
import math
import socket
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final
from urllib.parse import urlsplit
from weakref import WeakSet

import aiohttp

from nodestate.client.connections import Connections
from nodestate.clock import Clock

LOOK_UP_EVERY_S: Final = 10.0
LOOK_UP_S_MAX: Final = 6.0
"""The timeout of a DNS lookup; a resolver asks its second name server after five seconds."""
REFRESH_WAIT_S_MAX: Final = 0.5
"""How long a request waits for a repeated DNS lookup, before it goes to the known servers."""
SERVERS_PER_NAME_MAX: Final = 16
STAGGER_S: Final = 0.25
"""The delay between the probes of a name's IP addresses, as in RFC 8305."""

LookUp = Callable[[str], Awaitable[Sequence[str]]]


def as_given(server: str) -> str:
    """Return a server's address as the user gave it, without the IP address in the fragment."""
    return server.partition("#")[0]


def may_name_several(address: str) -> bool:
    """Say whether the address may stand for several servers, because its host is a DNS name.

    `localhost` does not: it is one machine, even if it has two IP addresses.
    """
    host = urlsplit(address).hostname or ""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return host != "localhost"
    return False


async def one_server(address: str) -> Sequence[str]:
    """Return the address as the only server that it stands for, without asking DNS."""
    return [address]


async def servers_at(address: str) -> Sequence[str]:
    """Return the servers that an address stands for; none if DNS fails or is slow."""
    if not may_name_several(address):
        return [address]
    url = urlsplit(address)
    ips: list[str] = []
    with suppress(OSError):  # `TimeoutError` is one
        async with asyncio.timeout(LOOK_UP_S_MAX):
            found = await aiohttp.ThreadedResolver().resolve(
                url.hostname or "", url.port or 0, socket.AF_UNSPEC
            )
        ips = list(dict.fromkeys(one["host"] for one in found))
    if len(ips) == 1:
        return [address]
    return [f"{address}#{ip}" for ip in ips[:SERVERS_PER_NAME_MAX]]


class ServerList:
    """A client's servers: `all` has them in failover order, and `current` gets the next request.

    A name is looked up only when one of its servers is the current one. The lookups run as tasks,
    which are added to `tasks`.
    """

    def __init__(
        self,
        connections: Connections,
        addresses: Sequence[str],
        clock: Clock,
        *,
        tasks: WeakSet[asyncio.Task[object]],
        look_up: LookUp,
    ) -> None:
        self.all = tuple(addresses)
        self.are_nodestate = False
        """Whether a probed server behind a name has sent a cluster id, which Nomad never does."""
        self._given = self.all
        self._turn = 0
        self._found: dict[str, Sequence[str]] = {one: [one] for one in addresses}
        self._due_s = dict.fromkeys(filter(may_name_several, addresses), -math.inf)
        self._lookups: dict[str, asyncio.Task[None]] = {}
        self._look_up = look_up
        self._connections = connections
        self._clock = clock
        self._client_tasks = tasks

    @property
    def current(self) -> str:
        return self.all[self._turn]

    def move_on(self, from_address: str) -> None:
        """Switch to the next server, unless a concurrent request already has."""
        if from_address in (self.current, as_given(self.current)):
            self._turn = (self._turn + 1) % len(self.all)

    def turn_to(self, server: str) -> None:
        """Switch to this server, unless a DNS lookup has removed it from the list meanwhile."""
        if server in self.all:
            self._turn = self.all.index(server)

    async def refresh(self) -> None:
        """Look up the current server's name, if that is due."""
        address = as_given(self.current)
        is_due = self._clock.monotonic_s() >= self._due_s.get(address, math.inf)
        if self._look_up is one_server or not is_due:
            return
        # A task, so that requests share the lookup, and none of them cancels it.
        lookup = self._lookups.get(address)
        if lookup is None or lookup.done():
            lookup = self._lookups[address] = asyncio.create_task(self._follow(address))
            self._client_tasks.add(lookup)
        is_first = self._due_s[address] == -math.inf
        await asyncio.wait([lookup], timeout=None if is_first else REFRESH_WAIT_S_MAX)

    async def _follow(self, address: str) -> None:
        """Look up a name, and update its servers in the list; if DNS fails, keep the known ones."""
        found = await self._look_up(address)
        if found and set(found) != set(self._found[address]):
            best = found[0]
            if len(found) > 1 and self.current not in found:
                best = await self._first_to_answer(found)
            current = self.current
            self._found[address] = found
            self.all = tuple(one for name in self._given for one in self._found[name])
            self.turn_to(current if current in self.all else best)
        self._due_s[address] = self._clock.monotonic_s() + LOOK_UP_EVERY_S

    async def _first_to_answer(self, servers: Sequence[str]) -> str:
        """Return the first server to answer a probe without a 5xx status, else the first.

        The probe is needed because a frozen server still accepts connections, and a write that was
        sent there cannot always be sent again.
        """
        answered: list[str] = []

        async def probe(turn: int, server: str) -> None:
            await self._clock.sleep(turn * STAGGER_S)
            reply = await self._connections.probe(server)
            if reply and reply.cluster_id:
                self.are_nodestate = True
            if reply and reply.status < 500:
                answered.append(server)
                for task in tasks:
                    task.cancel()

        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(probe(*one)) for one in enumerate(servers)]
        return (answered or servers)[0]
