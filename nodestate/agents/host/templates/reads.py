"""Reads what templates need from the servers: a task's token, variables and services."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from http import HTTPStatus
from typing import Final

from msgspec.structs import replace

from nodestate.agents.host.names.catalog import Catalog
from nodestate.agents.identities import Identity
from nodestate.agents.links import HttpLink
from nodestate.agents.servers import Servers
from nodestate.client import Query
from nodestate.client.connections import CONNECTIONS_MAX
from nodestate.client.messages import Reply, path_of
from nodestate.client.reads import nonempty_strings
from nodestate.errors import NodestateError, ResponseError, is_temporary
from nodestate.languages.templating import (
    Dependency,
    Service,
    ServiceName,
    Silence,
    Variable,
    VariableMetadata,
)
from nodestate.model.conditions import UNREACHABLE
from nodestate.model.service import (
    CRITICAL,
    PASSING,
    STOPPING,
    WARNING,
    as_heard,
)
from nodestate.wire.services import (
    DOUBTED,
    FoundInstance,
    MarkedInstance,
    NamespaceServices,
)
from nodestate.wire.variables import (
    UNDECRYPTABLE,
    WITHOUT_KEY,
    VariableShown,
    VariableStub,
)
from nodestate.wire.waits import WATCH_WAIT_S

BLOCKING_MAX: Final = 256
"""The maximum number of blocking queries of one agent, each of which holds a connection. Further
reads poll."""
READS_AT_ONCE_MAX: Final = 16
AGENT_CONNECTIONS_MAX: Final = CONNECTIONS_MAX + BLOCKING_MAX + READS_AT_ONCE_MAX
"""How many connections the agent's HTTP clients must allow, so that no heartbeat waits behind the
reads of templates."""
POLL_S: Final = 5.0
PAUSE_S: Final = 0.2
"""Mean time between two reads of one value, since changes come in bursts."""
REFUSED_S_MAX: Final = 30.0
"""Longest pause before a refused read is tried again."""

_CONSISTENT: Final = Query(consistent=True)


class UnreadableError(NodestateError):
    """A healthy server cannot decrypt one variable; no reason to back off from that server."""


class TemplateReads:
    """Reads tokens, variables and services for the templates of all of an agent's tasks.

    These reads have their own back-off, so their failures delay no heartbeat.
    """

    def __init__(self, servers: Servers[HttpLink], node: Identity) -> None:
        self._servers = servers.apart()
        self._node = node
        self._reading = asyncio.Semaphore(READS_AT_ONCE_MAX)
        self._blocking = asyncio.Semaphore(BLOCKING_MAX)

    async def token(self, allocation_id: str, task: str) -> str:
        """Return a task's token once a server answers; a refusal is a `ResponseError`."""

        async def ask(link: HttpLink) -> dict[str, str]:
            async with self._reading:
                return await link.task_tokens(self._node, allocation_id)

        while True:
            try:
                tokens = await self._servers.ask(self._node.number, ask)
            except NodestateError as error:
                if not is_temporary(error):
                    raise
            else:
                if task not in tokens:
                    raise ResponseError(HTTPStatus.NOT_FOUND, "the task has no token")
                return tokens[task]

    async def watch(
        self, token: str, namespace: str, dependency: Dependency
    ) -> AsyncGenerator[object]:
        """Watch a dependency; after each read, yield its value or a `NodestateError`."""
        assert token, "without one, the read would be made with the agent's own token"
        index, pause_s = 0, PAUSE_S
        value: object
        while True:
            try:
                reply = await self._read(token, namespace, dependency, index)
                if reply.index() < index:
                    # Either this server lags or a snapshot was restored. Tasks would be
                    # restarted for it, so the leader has to say which.
                    reply = await self._read(token, namespace, dependency, 0)
                value = _value_in(reply, dependency)
            except NodestateError as error:
                value, index, pause_s = error, 0, min(pause_s * 2, REFUSED_S_MAX)
            else:
                index, pause_s = reply.index(), PAUSE_S
            yield value
            await self._servers.pause(pause_s)

    async def watch_catalog(
        self, catalog: Catalog, namespace: str, dependency: Dependency
    ) -> AsyncIterator[object]:
        """Watch a dependency in the node's catalog, and yield its values, or a `NodestateError`.

        A service in the task's `namespace` hides one of the same name in the namespaces that the
        operator has named for the agent.
        """
        # A saved answer may be older than the task's files, and would restart the task.
        while not catalog.has_heard:
            await catalog.until_changed()
        # A task of another namespace searches `default` only if the operator has named it.
        # Otherwise staging would find production's database while its own is down.
        namespaces, index = sorted({namespace, *catalog.named_namespaces}), 0
        while True:
            try:
                if dependency.kind == "catalog":
                    stubs = (await catalog.services(namespaces)).value
                    stubs += (await catalog.services([namespace])).value
                    tags = {one.service_name: one.tags for one in stubs}
                    yield tuple(ServiceName(name, tags[name]) for name in tags)
                else:
                    known = await catalog.instances(dependency.name, namespaces)
                    if known.index != index:
                        index, found = known
                        seen = [x for x in found if x.namespace == namespace] or found
                        listed = [x for x in seen if x.health != STOPPING]
                        yield tuple(map(_with_status, listed))
            except NodestateError as error:
                yield error
            await catalog.until_changed()
            await self._servers.pause(PAUSE_S)

    async def _read(
        self, token: str, namespace: str, dependency: Dependency, index: int
    ) -> Reply:
        """Read a dependency once it changes after `index`; for 0, read the leader's value now."""
        path, parameters = _request_for(dependency, namespace)

        async def read(link: HttpLink, query: Query) -> Reply:
            try:
                return await link.read_as_task(token, path, parameters, query)
            except ResponseError as error:
                if error.text.startswith((WITHOUT_KEY, UNDECRYPTABLE)):
                    raise UnreadableError(error.text) from None
                raise

        async def ask(link: HttpLink) -> Reply:
            nonlocal index
            # Only the first attempt is a blocking query: it may have failed because of the servers'
            # limit on those.
            after, index = index, 0
            if after and not self._blocking.locked():
                query = Query(index=after, wait_s=WATCH_WAIT_S, consistent=False)
                async with self._blocking:
                    return await read(link, query)
            if after:
                await self._servers.pause(POLL_S)
            async with self._reading:
                return await read(link, _CONSISTENT)

        return await self._servers.ask(self._node.number, ask)


def _request_for(dependency: Dependency, namespace: str) -> tuple[str, dict[str, str]]:
    try:
        "".join((dependency.name, dependency.namespace, dependency.choose)).encode()
    except UnicodeEncodeError:
        raise ResponseError(HTTPStatus.BAD_REQUEST, "a name is not UTF-8") from None
    parameters = nonempty_strings(
        namespace=dependency.namespace or namespace,
        region=dependency.region,
        choose=dependency.choose,
    )
    match dependency.kind:
        case "variable":
            return path_of("var", dependency.name.strip("/")), parameters
        case "variables":
            return path_of("vars"), parameters | nonempty_strings(
                prefix=dependency.name
            )
        case "service":
            # Ask for the instances of unheard nodes too: one read serves all templates of the task,
            # whether they keep such instances or not.
            return path_of("service", dependency.name), parameters | {"unheard": "true"}
        case _:
            return path_of("services"), parameters


def _value_in(reply: Reply, dependency: Dependency) -> object:
    if reply.status == HTTPStatus.NOT_FOUND:
        # A 404 without an index is a proxy's, and says nothing about the variable.
        if dependency.kind == "variable" and reply.index():
            return None
        raise reply.error()
    match dependency.kind:
        case "variable":
            shown = reply.decoded(VariableShown)
            return Variable(_metadata(shown), shown.items or {})
        case "variables":
            return tuple(map(_metadata, reply.decoded(list[VariableStub])))
        case "service":
            return tuple(map(_service, reply.decoded(list[MarkedInstance])))
        case _:
            return tuple(
                ServiceName(one.service_name, one.tags)
                for namespace in reply.decoded(list[NamespaceServices])
                for one in namespace.services
            )


def _metadata(stub: VariableStub) -> VariableMetadata:
    return VariableMetadata(
        namespace=stub.namespace,
        path=stub.path,
        create_index=stub.create_index,
        modify_index=stub.modify_index,
        create_time=stub.create_time,
        modify_time=stub.modify_time,
    )


def _service(one: MarkedInstance) -> Service:
    silence = None
    if one.unheard:
        silence = Silence.DOUBTED if one.unheard == DOUBTED else Silence.SUSPECTED
    return Service(
        id=one.id,
        name=one.service_name,
        address=one.address,
        port=one.port,
        node_id=one.node_id,
        datacenter=one.datacenter,
        tags=one.tags,
        job_id=one.job_id,
        alloc_id=one.alloc_id,
        # A task is shown its own instance even if that is withheld from others. It must not count
        # as healthy, or it would displace the instances of silent nodes.
        status=CRITICAL if one.withheld else "",
        silence=silence,
    )


def _with_status(one: FoundInstance) -> Service:
    if one.health == UNREACHABLE:
        one = as_heard(one)
    failure = WARNING if one.health == WARNING else CRITICAL
    return replace(
        _service(one),
        node_name=one.node_name,
        node_address=one.node_address,
        meta={"external-source": "nomad"} | (one.meta or {}),  # as Nomad registers
        status=PASSING if one.is_healthy else failure,
    )
