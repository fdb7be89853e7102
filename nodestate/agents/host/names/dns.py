"""The node's DNS server: it answers for `consul.` from the catalog, and forwards other queries."""

import asyncio
import errno
import socket
from collections import defaultdict
from collections.abc import AsyncIterator, Coroutine, Mapping
from contextlib import ExitStack, asynccontextmanager, suppress
from ipaddress import ip_address
from random import Random  # noqa: TID251  seeded by the IdSource
from socket import create_server
from subprocess import Popen
from typing import Final

import structlog
from dns import message, rcode
from dns.exception import DNSException

from nodestate.agents.host.directory import DataDirectory
from nodestate.agents.host.drivers.docker.driver import Docker
from nodestate.agents.host.names import forwarding, zone
from nodestate.agents.host.names.askers import LINK_ADDRESS, Askers, read_interfaces
from nodestate.agents.host.names.catalog import Catalog
from nodestate.agents.host.names.forwarding import HEADER_BYTES, PORT, start_stand_in
from nodestate.agents.host.threads import WRITERS
from nodestate.clock import Clock, IdSource
from nodestate.errors import ConfigError, UnreachableError, system_reason
from nodestate.model.text import host_and_port
from nodestate.system.transports import write_if_open
from nodestate.wire.services import FoundInstance

QUERY_BYTES_MAX: Final = 1024
CONNECTIONS_MAX: Final = 256
IDLE_S_MAX: Final = 10.0
ALIASES_MAX: Final = 3
LOOK_EVERY_S: Final = 5.0

log = structlog.get_logger()


class NameServer:
    """A DNS server on UDP and TCP. With Docker, it also listens at an address for containers."""

    def __init__(
        self, catalog: Catalog, directory: DataDirectory, clock: Clock, ids: IdSource
    ) -> None:
        self._catalog, self._directory, self._clock = catalog, directory, clock
        self._askers = Askers(clock)
        self._shuffle = Random(ids.new_seed()).shuffle  # noqa: S311  spreads load
        self._opened = ExitStack()
        self._sockets: dict[tuple[str, int], socket.socket] = {}
        self._own: set[str] = set()
        self._forwarder = forwarding.Forwarder(self._own, self._askers)
        self._stand_ins: dict[str, Popen[bytes]] = {}
        self._starting_stand_in = asyncio.Lock()
        self._tasks = defaultdict[str, set[asyncio.Task[None]]](set)
        self._fault = ""
        self.consul_api: tuple[str, int, str] | None = None
        """The host, port and datacenter of `consul.service.consul`."""

    @asynccontextmanager
    async def serving(
        self, host: str, port: int, drivers: Mapping[str, object]
    ) -> AsyncIterator[None]:
        """Answer DNS queries while the `with` block lasts.

        Raises `ConfigError` if the address cannot be bound.
        """
        docker = next((x for x in drivers.values() if isinstance(x, Docker)), None)

        async def follow_interfaces() -> None:
            while True:
                for one in (host, LINK_ADDRESS):
                    with suppress(OSError):
                        self._listen(one, port)
                if docker:
                    await self._for_containers(host, port)
                await self._clock.sleep(LOOK_EVERY_S)

        with self._opened:
            try:
                self._listen(host, port)
            except OSError as error:
                may_come = docker and not _bridge_address()
                if not (may_come and error.errno == errno.EADDRNOTAVAIL):
                    text = f"-dns {host_and_port(host, port)}: {system_reason(error)}"
                    raise ConfigError(text) from None
            if docker:
                docker.name_server = lambda: self._for_containers(host, port)
            self._start("interfaces", follow_interfaces())
            try:
                yield
            finally:
                self._opened.close()
                groups = (*self._tasks.values(), self._forwarder.latest.values())
                tasks = [x for each in groups for x in each if x.cancel()]
                await asyncio.gather(*tasks, return_exceptions=True)
                if not self._directory.keeps_tasks:
                    await WRITERS.finish(
                        forwarding.dismiss_stand_ins, self._directory.path
                    )

    def _listen(self, host: str, port: int) -> None:
        # Bind each address separately: a wildcard socket could answer from another address than the
        # one that was asked.
        if (ip := ip_address(host)).is_unspecified:
            for _, one in read_interfaces():
                if one.version <= ip.version:
                    self._listen(str(one.ip), port)
        elif (host, port) not in self._sockets:
            loop = asyncio.get_running_loop()
            family = socket.AF_INET if ip.version == 4 else socket.AF_INET6
            with ExitStack() as new:
                tcp = new.enter_context(create_server((host, port), family=family))
                udp = new.enter_context(socket.socket(family, socket.SOCK_DGRAM))
                # The stand-in process of an earlier agent (see `forwarding`) may still have the
                # port. Linux gives packets to the socket that was bound later.
                udp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, port == PORT)
                udp.bind((host, port))
                for made, read in ((tcp, self._accept), (udp, self._receive)):
                    made.setblocking(False)
                    loop.add_reader(made, read, made)
                    new.callback(loop.remove_reader, made)
                self._opened.push(new.pop_all())
            self._sockets[host, port] = udp
            self._own |= {host} if port == PORT else set()

    async def _for_containers(self, host: str, port: int) -> str:
        """Listen on port 53 at an address that containers reach; return it, or `""` on a failure.

        The port must be 53, because a container's resolv.conf cannot name another. A stand-in
        process is started for the address too, which forwards queries while no agent runs.
        """
        ip = ip_address(host)
        try:
            if port != PORT or ip.is_loopback or ip.is_unspecified or ip.version == 6:
                host = _bridge_address()
            self._listen(host, PORT)
            async with self._starting_stand_in:
                stand_in = self._stand_ins.get(host)
                if stand_in is None or stand_in.poll() is not None:
                    await WRITERS.finish(self._start_stand_in, host, set(self._own))
        except (OSError, ValueError) as error:
            fault = str(error) if host else "there is no interface docker0"
            if fault != self._fault:
                log.warning("containers cannot use -dns", error=fault)
            self._fault = fault
            return ""
        return host

    def _start_stand_in(self, host: str, own: set[str]) -> None:
        udp = self._sockets[host, PORT].fileno()
        self._stand_ins[host] = start_stand_in(self._directory.path, host, udp, own)

    def _start(self, kind: str, work: Coroutine[None, None, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks[kind].add(task)
        task.add_done_callback(self._tasks[kind].discard)

    def _receive(self, udp: socket.socket) -> None:
        async def answer() -> None:
            with suppress(OSError):
                udp.sendto(await self._answer(packet, asker[:2], is_tcp=False), asker)

        with suppress(OSError):
            packet, asker = udp.recvfrom(QUERY_BYTES_MAX)
            if self._askers.allows(asker[0]) and _is_query(packet):
                # Forwarded queries have their own limit, so that resolvers which hang cannot crowd
                # out queries for services.
                kind = "foreign" if zone.read_question(packet[2:]).is_foreign else "own"
                if len(self._tasks[kind]) < forwarding.WAITING_MAX:
                    self._start(kind, answer())

    def _accept(self, tcp: socket.socket) -> None:
        with suppress(OSError):
            connection, asker = tcp.accept()
            has_room = len(self._tasks["tcp"]) < CONNECTIONS_MAX
            # macOS gives no address for a connection that was reset in the backlog.
            if asker and self._askers.allows(asker[0]) and has_room:
                self._start("tcp", self._converse(connection, asker[:2]))
            else:
                connection.close()

    async def _converse(self, tcp: socket.socket, asker: tuple[str, int]) -> None:
        with suppress(OSError, EOFError), ExitStack() as ending:
            reader, writer = await asyncio.open_connection(sock=tcp)
            ending.callback(writer.transport.abort)
            while True:
                async with asyncio.timeout(IDLE_S_MAX):
                    packet = (await forwarding.read_packet(reader))[:QUERY_BYTES_MAX]
                    if not _is_query(packet):
                        return
                    answer = await self._answer(packet, asker, is_tcp=True)
                    write_if_open(writer.transport, len(answer).to_bytes(2) + answer)
                    await writer.drain()
                await asyncio.sleep(0)  # a full buffer must not hold up heartbeats

    async def _answer(
        self, packet: bytes, asker: tuple[str, int], depth: int = 0, *, is_tcp: bool
    ) -> bytes:
        question = zone.read_question(packet[2:])
        found: zone.Found = rcode.SERVFAIL, []
        if not question.is_foreign:
            with suppress(UnreachableError, DNSException):
                found = await self._find(question, asker[0], depth)
        elif answer := await self._forwarder.forward(packet, *asker, is_tcp=is_tcp):
            return answer
        return packet[:2] + zone.write_answer(question, *found, is_tcp=is_tcp)

    async def _find(self, question: zone.Question, peer: str, depth: int) -> zone.Found:
        known = question.service and await self._catalog.instances(question.service)
        instances = known.value if known else ()
        if question.service == "consul" and self.consul_api and not instances:
            host, api_port, datacenter = self.consul_api
            if ip_address(host).is_unspecified:
                host = _bridge_address() or "127.0.0.1"
            is_local = self._askers.interface_of(peer) == "lo"
            # A container has its own loopback.
            if is_local or not ip_address(host).is_loopback:
                api = FoundInstance(address=host, port=api_port, datacenter=datacenter)
                instances = (api,)
        code, records = zone.look_up(question, instances)
        self._shuffle(records)
        if records and (host := records[0].alias_of):
            del records[1:]
            if depth < ALIASES_MAX:  # the resolver of a C library follows no alias
                query = message.make_query(host, question.type, use_edns=0).to_wire()
                answer = await self._answer(query, (peer, 0), depth + 1, is_tcp=False)
                code = answer[3] & 0xF
                records += [
                    zone.Record(zone.record(one.rdtype, one.to_text(), each.name))
                    for each in message.from_wire(answer).answer
                    for one in each
                ]
        return code, records


def _is_query(packet: bytes) -> bool:
    return len(packet) >= HEADER_BYTES and not packet[2] & 0x80  # QR


def _bridge_address() -> str:
    return next((str(x.ip) for name, x in read_interfaces() if name == "docker0"), "")
