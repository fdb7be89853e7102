"""Serves, from the node's catalog, the reads of Consul's API that Traefik and Prometheus make."""

import asyncio
import logging
import re
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Final, override

import msgspec
import structlog
from aiohttp import web
from aiohttp.http import HttpProcessingError
from multidict import MultiMapping

from nodestate.agents.host.names.askers import Askers
from nodestate.agents.host.names.catalog import RENEW_S, Catalog, Known
from nodestate.agents.host.threads import READERS
from nodestate.clock import Clock
from nodestate.errors import ConfigError, RequestError, UnreachableError
from nodestate.languages.query import expressions
from nodestate.languages.query.filters import compile_filter
from nodestate.model.node import Record
from nodestate.model.service import CRITICAL, PASSING, STOPPING, WARNING, selected
from nodestate.model.text import parse_bool, parse_duration_ns
from nodestate.system.transports import ends_of
from nodestate.wire.services import NAMES_MAX, FoundInstance

CONNECTIONS_MAX: Final = 1_024
"""The maximum number of open connections. It is high because Prometheus keeps a connection open for
each service."""
IDLE_S_MAX: Final = 120.0
CLOSE_S_MAX: Final = 0.01
WAIT_S_DEFAULT: Final = 300.0
WAIT_S_MAX: Final = 600.0
READS_MAX: Final = 5
"""How many attempts a read of all services makes, if new services keep appearing meanwhile."""

SELF: Final = "/v1/agent/self"
SERVICES: Final = "/v1/catalog/services"
CATALOG: Final = "/v1/catalog/service/"
HEALTH: Final = "/v1/health/service/"
CHECKS: Final = "/v1/health/state/any"
FABIO_KEYS: Final = "/v1/kv/fabio/"
"""The only keys of Consul's KV store that are answered, always with "no value", since Fabio needs
none of them. For other keys, that answer would make templates render wrongly."""
NOT_OFFERED: Final = (
    "not offered: of Consul's API, nodestate has only GET of "
    f"{SELF}, {SERVICES}, {CATALOG}NAME, {HEALTH}NAME and {CHECKS}"
)
_WITHOUT_EFFECT: Final = {"stale", "consistent", "cached", "token", "pretty"}
_PARAMETERS: Final = {
    SELF: {"index", "wait", "dc"},  # Go's client adds its settings to every request
    SERVICES: {"index", "wait", "dc", "filter"},
    CHECKS: {"index", "wait", "dc", "filter"},
    CATALOG: {"index", "wait", "dc", "filter", "tag"},
    HEALTH: {"index", "wait", "dc", "filter", "tag", "passing"},
    FABIO_KEYS: {"index", "wait", "dc", "recurse"},
}
_WEIGHTS: Final = {"Passing": 1, "Warning": 1}
_NODE_META: Final = {"consul-network-segment": ""}
_STATUSES: Final = {PASSING: PASSING, WARNING: WARNING}
_PRIVATE_HOST: Final = re.compile(
    r"([\d.]+|\[[\da-f:.]+\]|[\w-]*|[\w.-]+\.(localhost|internal|consul)\.?)(:\d+)?"
)
"""The `Host` headers that are accepted. An attacker cannot point such a name at this machine, as
DNS rebinding does with a web page's name."""

log = structlog.get_logger()
# aiohttp would log each malformed request, with any token in it.
_http_log: Final = logging.getLogger(__name__)
_http_log.addFilter(
    lambda line: (
        not (line.exc_info and isinstance(line.exc_info[1], HttpProcessingError))
    )
)


class _ConsulNode(Record, frozen=True):
    id: str
    node: str
    address: str
    datacenter: str
    tagged_addresses: dict[str, str]
    meta: dict[str, str]


class _Connect(Record, frozen=True, omit_defaults=True):
    native: bool = False


class _Proxy(Record, frozen=True, omit_defaults=True):
    mesh_gateway: dict[str, str]
    expose: dict[str, str]
    destination_service_name: str = ""
    destination_service_id: str = ""


class _ConsulService(Record, frozen=True):
    id: str
    service: str
    tags: tuple[str, ...]
    address: str
    port: int
    meta: dict[str, str]
    weights: dict[str, int]
    connect: _Connect
    proxy: _Proxy
    kind: str = ""


class _ConsulCheck(Record, frozen=True):
    node: str
    check_id: str
    status: str
    service_id: str
    service_name: str
    service_tags: tuple[str, ...]
    modify_index: int
    """The index of the instance's last change. Traefik reloads only if a check differs, so it
    learns of a new address through this index."""
    name: str
    notes: str = ""


class _HealthEntry(Record, frozen=True):
    node: _ConsulNode
    service: _ConsulService
    checks: tuple[_ConsulCheck, ...]


class _CatalogEntry(_ConsulNode, frozen=True):
    meta: dict[str, str] = msgspec.field(name="NodeMeta")
    service_id: str
    service_name: str
    service_tags: tuple[str, ...]
    service_address: str
    service_port: int
    service_meta: dict[str, str]
    service_weights: dict[str, int]
    service_connect: _Connect
    service_proxy: _Proxy
    service_kind: str = ""


_RECORDS: Final[dict[str, type[Record]]] = {HEALTH: _HealthEntry, CHECKS: _ConsulCheck}


def _record(route: str, one: FoundInstance) -> Record:
    ip = "ipv6" if ":" in one.node_address else "ipv4"
    tagged = dict.fromkeys(("lan", f"lan_{ip}", "wan", f"wan_{ip}"), one.node_address)
    node = (one.node_id, one.node_name, one.node_address, one.datacenter, tagged)
    named = (one.id, one.service_name, one.tags)
    meta = {"external-source": "nomad"} | (one.meta or {})  # as Nomad registers
    mesh = (_Connect(), _Proxy({}, {}))
    service = (*named, one.address, one.port, meta, _WEIGHTS, *mesh)
    if route in (SERVICES, CATALOG):
        return _CatalogEntry(*(*node, _NODE_META, *service))
    status = _STATUSES.get(one.health or PASSING, CRITICAL)
    id_, name = f"service:{one.id}", f"Service '{one.service_name}' check"
    check = _ConsulCheck(one.node_name, id_, status, *named, one.modify_index, name)
    if route == CHECKS:
        return check
    return _HealthEntry(
        _ConsulNode(*node, _NODE_META), _ConsulService(*service), (check,)
    )


class _Question:
    """The parsed parameters of a request. Raises `RequestError` or `ValueError` for a bad one."""

    def __init__(self, route: str, name: str, query: MultiMapping[str]) -> None:
        for key in query:
            if key not in _PARAMETERS[route] | _WITHOUT_EFFECT:
                raise RequestError(f"the parameter {key!r} is not offered for {route}")
            if key != "tag" and len(query.getall(key)) > 1:
                raise RequestError(f"the parameter {key!r} is given twice")
        if route in (CATALOG, HEALTH) and not name:
            raise RequestError("Missing service name")
        if not re.fullmatch("[0-9]{0,20}", query.get("index", "")):
            raise RequestError("Invalid index")
        self.only_passing = parse_bool(query.get("passing", "false") or "true")
        if self.only_passing is None:
            raise RequestError("Invalid value for ?passing")
        self.route, self.name = route, name
        self.index = int(query.get("index") or 0)
        wait_s = parse_duration_ns(query.get("wait") or "0") / 1e9
        self.wait_s = min(wait_s, WAIT_S_MAX) if wait_s > 0 else WAIT_S_DEFAULT
        self.datacenter = query.get("dc", "").lower()
        self.tags = {one.lower() for one in query.getall("tag", ())}
        # In Consul `Checks.Status` is that of any check; here an instance has one.
        text = re.sub(
            r"(?<![^\s(])Checks\.(?=[A-Z])", "Checks.0.", query.get("filter", "")
        )
        record = _RECORDS.get(route, _CatalogEntry)
        self.filter = compile_filter(text, record) if text else None

    def body(self, instances: Sequence[FoundInstance]) -> object:
        wanted = selected(instances, self._wants)
        if self.route != SERVICES:
            return [_record(self.route, one) for one in wanted]
        tags: dict[str, set[str]] = {}
        for one in wanted:
            tags.setdefault(one.service_name, set()).update(one.tags)
        return {name: sorted(tags[name]) for name in tags}

    def _wants(self, one: FoundInstance) -> bool:
        return (
            not (one.health == STOPPING or one.withheld)
            and (one.is_healthy or not self.only_passing)
            and self.datacenter in ("", one.datacenter.lower())
            and self.tags.issubset(map(str.lower, one.tags))
            and (self.filter is None or self.filter.matches(_record(self.route, one)))
        )


class ConsulApi(web.Server):
    """The HTTP server for Consul's API. It answers only the addresses that `Askers` allows."""

    def __init__(self, catalog: Catalog, datacenter: str, clock: Clock) -> None:
        super().__init__(
            self._answer,
            handler_cancellation=True,
            keepalive_timeout=IDLE_S_MAX,
            tcp_keepalive=False,  # on macOS, aiohttp would raise at a reset
            auto_decompress=False,
            access_log=None,
            logger=_http_log,
        )
        self._catalog = catalog
        self._datacenter = datacenter
        self._clock = clock
        self._askers = Askers(clock)
        self._has_warned = False

    @asynccontextmanager
    async def listening(self, host: str, port: int) -> AsyncIterator[int]:
        """Accept connections while the `with` block lasts, and yield the port.

        Raises `ConfigError` if the address cannot be bound.
        """
        await READERS.run(expressions.prepare)  # or the first filter would read files
        runner = web.ServerRunner(self, shutdown_timeout=CLOSE_S_MAX)
        await runner.setup()
        try:
            # asyncio takes "::" for IPv6 alone.
            await web.TCPSite(runner, None if host == "::" else host, port).start()
        except OSError as error:
            raise ConfigError(f"-consul-api: {error.strerror}") from error
        try:
            yield runner.addresses[0][1]
        finally:
            await runner.cleanup()

    @override
    def connection_made(
        self, handler: web.RequestHandler, transport: asyncio.Transport
    ) -> None:
        super().connection_made(handler, transport)
        host = ends_of(transport).remote_host
        if len(self.connections) > CONNECTIONS_MAX or not self._askers.allows(host):
            transport.abort()

    async def _answer(self, request: web.BaseRequest) -> web.Response:
        headers, path = request.headers, request.path
        if "Origin" in headers or headers.get("Sec-Fetch-Site", "none") != "none":
            return web.Response(status=403, text="web pages may not ask")
        if not _PRIVATE_HOST.fullmatch(headers.get("Host", "").lower()):
            return web.Response(status=403, text="unknown Host: use an IP address")
        route = next(filter(path.startswith, (CATALOG, HEALTH, FABIO_KEYS)), path)
        if path.startswith("/v1/agent/connect/") and not self._has_warned:
            self._has_warned = True
            log.warning("Connect is not offered: in Traefik, turn off connectAware")
        # Not 404, which Consul's clients take to mean that a key has no value.
        if request.method != "GET" or route not in _PARAMETERS:
            return web.Response(status=501, text=NOT_OFFERED)
        for header in ("X-Consul-Namespace", "X-Consul-Partition"):
            if headers.get(header):
                return web.Response(status=400, text=f"{header} is not offered")
        try:
            question = _Question(route, path.removeprefix(route), request.query)
        except (RequestError, ValueError) as error:
            text = str(error).encode(errors="replace").decode()
            return web.Response(status=400, text=text)
        if route == SELF:
            return web.json_response({"Config": {"Datacenter": self._datacenter}})
        try:
            known = await self._read_when_changed(question)
        except UnreachableError as error:
            return web.Response(status=503, text=str(error))
        is_key = route == FABIO_KEYS
        return web.json_response(
            status=404 if is_key else 200,
            body=b"" if is_key else msgspec.json.encode(question.body(known.value)),
            headers={
                "X-Consul-Index": str(known.index),
                # Go's client reports an error without these two.
                "X-Consul-KnownLeader": "true",
                "X-Consul-LastContact": "0",
            },
        )

    async def _read_when_changed(self, question: _Question) -> Known[FoundInstance]:
        end_s = self._clock.monotonic_s() + question.wait_s
        while True:
            known = await self._read(question)
            left_s = end_s - self._clock.monotonic_s()
            # A higher index is another node's, or Consul's: waiting for it would hide changes.
            if known.index != question.index or left_s <= 0:
                return known
            await self._catalog.until_changed(min(left_s, RENEW_S))

    async def _read(self, question: _Question) -> Known[FoundInstance]:
        if question.route == FABIO_KEYS:
            return Known(1, ())
        if question.name:
            return await self._catalog.instances(question.name)
        if question.route == CHECKS or question.datacenter or question.filter:
            return await self._read_all()
        index, stubs = await self._catalog.services()  # watches no service's instances
        named = (FoundInstance(service_name=x.service_name, tags=x.tags) for x in stubs)
        return Known(index, tuple(named))

    async def _read_all(self) -> Known[FoundInstance]:
        """Return all instances as of one moment, so that the index hides no change."""
        catalog = self._catalog
        for _ in range(READS_MAX):
            index, stubs = await catalog.services()
            names = sorted({one.service_name.lower() for one in stubs})
            if (len(names) + 1) * len(catalog.namespaces) > NAMES_MAX:
                break
            known = [one for one in map(catalog.known_instances, names) if one]
            if len(known) == len(names):
                index = max([index, *(one.index for one in known)])
                return Known(index, tuple(x for one in known for x in one.value))
            for name in names:
                await catalog.instances(name)
        raise UnreachableError(f"too many services: a node watches {NAMES_MAX} names")
