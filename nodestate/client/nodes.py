"""Nodes, as their operators and their agents see them."""

from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from math import inf
from typing import Any, Final, Unpack
from urllib.parse import quote

import aiohttp
import msgspec

from nodestate.client.following import FollowedNodes
from nodestate.client.long_waits import ask_until_changed
from nodestate.client.messages import Repeat, Reply, Request, path_of
from nodestate.client.reads import (
    NOW,
    ListOptions,
    Query,
    Reading,
    Watch,
    check_strings,
    nonempty_strings,
)
from nodestate.client.times import Time, in_nanoseconds, time_text, with_plain_times
from nodestate.client.transport import Part, Transport
from nodestate.errors import RequestError, ResponseError
from nodestate.model.decoding import with_keys
from nodestate.model.node import Condition, Node
from nodestate.model.node_id import ID_LENGTH, typed_digits
from nodestate.model.text import NO_TIME
from nodestate.wire.history import OutageList, OutageSummary
from nodestate.wire.nodes import (
    REQUIRE_LEADER_HEADER,
    DiskPage,
    DrainShown,
    DrainSpec,
    ExternalHeard,
    GivenUp,
    NeededDisks,
    NodeRegistered,
    NodesRegistered,
    NodeStub,
    NodeWritten,
    PreviewSent,
    PreviewShown,
    ShutdownProgress,
    TaskTokens,
)
from nodestate.wire.services import NamesFound, ServicesUpdated
from nodestate.wire.targets import TargetGroup
from nodestate.wire.work import Allocation, AllocationsReported

Stubs = list[NodeStub]
Allocations = list[Allocation]
Conditions = dict[str, Condition]
TargetGroups = list[TargetGroup]
Entries = list[dict[str, Any]]

PREVIEW_TIMEOUT_S: Final = 60.0
"""A preview is limited by its work, not by time, so a busy server may take long to answer."""
AMBIGUOUS_IDS_SHOWN_MAX: Final = 5
_OUTAGES_SLACK_S: Final = 20.0  # for which a server may search its history

LOOKUP_S_MAX: Final = 3.0
"""How long the answer to `look_up_services` may take beyond the wait that was asked for."""


def _is_name(node: object) -> bool:
    """Say whether `node` is a name that has to be looked up, rather than a full id.

    An empty string, or a value that is no string, is not a name: it is passed on as an id, and
    fails there.
    """
    if not isinstance(node, str) or not node:
        return False
    return len(node) != ID_LENGTH or typed_digits(node) is None


async def find_node_id(calls: Transport, node: str, query: Query = NOW) -> str:
    """Return the id of the node that is given by its id or its name.

    An id is returned unchecked. Raises `ResponseError` unless exactly one node has the name.
    """
    if not _is_name(node):
        return node
    quoted = msgspec.json.encode(node).decode()
    at_once = msgspec.structs.replace(query, index=0, wait_s=0.0)
    stubs = await Nodes(calls).list(at_once, filter=f"Name == {quoted}")
    if not stubs:
        text = f"no node is named {quoted}, and an id has {ID_LENGTH} characters"
        raise ResponseError(404, text, outcome="none")
    if len(stubs) > 1:
        ids = (f"{one.id} ({one.status})" for one in stubs[:AMBIGUOUS_IDS_SHOWN_MAX])
        text = f"{len(stubs)} nodes are named {quoted}; give an id: {', '.join(ids)}"
        raise ResponseError(400, text, outcome="none")
    return stubs[0].id


def read_of_node[T](
    calls: Transport, node: str, query: Query, read: Callable[[str], Reading[T]]
) -> Reading[T]:
    """Return the `Reading` that `read` makes from a node's id; `node` is an id or a name.

    A name is looked up only when the `Reading` is awaited.
    """
    if not _is_name(node):
        return read(node)

    async def prepare() -> Reading[T]:
        return read(await find_node_id(calls, node, query))

    return calls.read_later(prepare, query)


def _as_external(node: Mapping[str, object]) -> dict[str, object]:
    return with_keys(with_plain_times(node), {"External": True})


class NodeChangedError(ResponseError):
    """The node's `ModifyIndex` was not the write's `cas`; `node` is the record as it is now."""

    def __init__(self, node: Node) -> None:
        text = f"cas conflict: the node has ModifyIndex {node.modify_index}"
        super().__init__(409, text, outcome="none")
        self.node = node


class NodeListOptions(ListOptions, total=False):
    """Which nodes to list; `resources` and `os` add each node's resources and operating system."""

    resources: bool
    os: bool


class Nodes(Part):
    """The nodes of a cluster. A `node_id` is a full id, or a name that only one node has."""

    def list(
        self, query: Query = NOW, **options: Unpack[NodeListOptions]
    ) -> Reading[Stubs]:
        """List nodes."""
        return self._calls.read(
            path_of("nodes"), Stubs, query, nonempty_strings(**options)
        )

    def list_fields(
        self, *fields: str, query: Query = NOW, **options: Unpack[ListOptions]
    ) -> Reading[Entries]:
        """List nodes with only the given fields, such as `Name`, `Meta.rack` or `Allocated`."""
        check_strings("fields", fields)
        parameters = nonempty_strings(fields=",".join(fields) or "ID", **options)
        return self._calls.read(path_of("nodes"), Entries, query, parameters)

    def prometheus_targets(
        self,
        *,
        port: int | None = None,
        filter: str = "",  # noqa: A002  the API's word
        query: Query = NOW,
    ) -> Reading[TargetGroups]:
        """List nodes as Prometheus discovers them: each node's address with `port`, and labels."""
        parameters = nonempty_strings(filter=filter)
        if port is not None:
            parameters["port"] = str(port)
        path = path_of("nodes", "prometheus")
        return self._calls.read(path, TargetGroups, query, parameters)

    def outages(
        self,
        *node_ids: str,
        since: Time = "",
        until: Time = "",
        filter: str = "",  # noqa: A002  the API's word
        query: Query = NOW,
    ) -> Reading[OutageList]:
        """List when these nodes, or all, were down or disconnected; by default, in the last day.

        A node that was purged is found by its id, or by a `filter` on its last record.
        """
        path = path_of("nodes", "outages")
        choice = nonempty_strings(
            since=time_text(since), until=time_text(until), filter=filter
        )
        return self._read_outages(path, OutageList, node_ids, choice, query)

    def outage_summary(
        self,
        *node_ids: str,
        since: Time = "",
        until: Time = "",
        filter: str = "",  # noqa: A002  the API's word
        query: Query = NOW,
    ) -> Reading[OutageSummary]:
        """Sum up what `outages` lists: each node's downtime, and its uptime as a percentage."""
        path = path_of("nodes", "outages", "summary")
        choice = nonempty_strings(
            since=time_text(since), until=time_text(until), filter=filter
        )
        return self._read_outages(path, OutageSummary, node_ids, choice, query)

    def _read_outages[Answer](
        self,
        path: str,
        kind: type[Answer],
        node_ids: tuple[str, ...],
        choice: dict[str, str],
        query: Query,
    ) -> Reading[Answer]:
        check_strings("node_ids", node_ids)
        if not all(node_ids):
            raise ValueError("a node's id is empty")

        async def prepare() -> Reading[Answer]:
            ids = [await find_node_id(self._calls, one, query) for one in node_ids]
            parameters = nonempty_strings(node_id=",".join(ids)) | choice
            return self._calls.read(
                path, kind, query, parameters, slack_s=_OUTAGES_SLACK_S
            )

        return self._calls.read_later(prepare, query)

    def watch(self, **options: Unpack[NodeListOptions]) -> Watch[Stubs]:
        """Yield the list now, and again whenever a node has changed."""
        return self.list(**options).watch()

    def follow(
        self,
        *,
        filter: str = "",  # noqa: A002  the API's word
        prefix: str = "",
        wait_s: float | timedelta = inf,
    ) -> FollowedNodes:
        """Return a context manager that keeps a local cache of whole nodes up to date.

        Entering it waits for the first list. It raises `UnreachableError` if none comes within
        `wait_s`, and `ResponseError` if a server refuses, or cannot follow nodes.
        """
        return FollowedNodes(self._calls, {"filter": filter, "prefix": prefix}, wait_s)

    def read(self, node_id: str, query: Query = NOW) -> Reading[Node]:
        """Read one node, by its full id or its name."""
        return self._read(node_id, (), Node, query)

    def allocations(self, node_id: str, query: Query = NOW) -> Reading[Allocations]:
        """List the allocations of a node."""
        return self._read(node_id, ("allocations",), Allocations, query)

    async def drain(
        self,
        node_id: str,
        spec: DrainSpec | None,
        *,
        mark_eligible: bool = False,
        meta: Mapping[str, str] | None = None,
        reason: str = "",
        cas: int | None = None,
        idempotency_key: str = "",
    ) -> NodeWritten:
        """Start or change a node's drain; `spec=None` stops the drain."""
        await require_order(self, node_id, spec)
        body = {
            "DrainSpec": _in_nanoseconds(spec),
            "MarkEligible": mark_eligible,
            "Meta": meta,
            **nonempty_strings(Reason=reason),
        }
        path = await self._path(node_id, "drain")
        return await self._change("POST", path, body, cas, idempotency_key)

    def drain_view(
        self,
        node_id: str,
        spec: DrainSpec | None = None,
        query: Query = NOW,
        *,
        room: bool = False,
        missing: bool = False,
    ) -> Reading[DrainShown]:
        """Read a drain's progress, or preview the drain `spec`; `room` adds where work would go.

        A read with `room` cannot block. `missing` adds the work that has left the node and does not
        serve again yet.
        """
        options = nonempty_strings(room=room, missing=missing)
        spec = _in_nanoseconds(spec)
        if spec is not None:
            options["deadline"] = f"{spec.deadline}ns"
            options["ignore_system_jobs"] = (
                "true" if spec.ignore_system_jobs else "false"
            )
            if not spec.keeps_start_first:
                options["start_first"] = "true" if spec.start_first else "false"
        return self._read(node_id, ("drain",), DrainShown, query, options)

    async def preview(
        self,
        node_ids: Sequence[str] = (),
        spec: DrainSpec | None = None,
        *,
        filter: str = "",  # noqa: A002  the API's word
        lost: bool = False,
        parallel: int = 0,
        query: Query = NOW,
    ) -> PreviewShown:
        """Show where work would go if nodes were `lost`, or drained (`parallel` at a time).

        The nodes are those in `node_ids` and those that match `filter`. With `parallel=0`, all
        are drained at once. Nothing is changed.
        """
        ids = [await find_node_id(self._calls, one, query) for one in node_ids]
        body = PreviewSent(
            node_ids=tuple(ids),
            filter=filter,
            drain_spec=_in_nanoseconds(spec),
            lost=lost,
            parallel=parallel,
        )
        path = path_of("nodes", "preview")
        reply = await self._calls.change(
            path,
            body,
            parameters=query.parameters(),
            repeat=Repeat.HARMLESS,
            timeout_s=PREVIEW_TIMEOUT_S,
        )
        return reply.decoded(PreviewShown)

    async def register_external(
        self,
        node: Mapping[str, object],
        *,
        cas: int | None = None,
        idempotency_key: str = "",
    ) -> NodeRegistered:
        """Add or update a machine without an agent, such as `{"Name": "db1", "TTL": "5m"}`.

        With `cas=0` the node must be new. A `cas` that fails raises `NodeChangedError`.
        """
        body = {"Node": _as_external(node)}
        written = await self._change(
            "PUT", path_of("nodes"), body, cas, idempotency_key
        )
        return NodeRegistered(**msgspec.structs.asdict(written))

    async def register_external_batch(
        self, nodes: Sequence[Mapping[str, object]], *, idempotency_key: str = ""
    ) -> NodesRegistered:
        """Register up to 500 external nodes at once; check the `error` of each result."""
        return await Agents(self._calls).register_batch(
            [_as_external(node) for node in nodes], idempotency_key=idempotency_key
        )

    async def set_eligibility(
        self,
        node_id: str,
        eligibility: str,
        *,
        reason: str = "",
        cas: int | None = None,
        idempotency_key: str = "",
    ) -> NodeWritten:
        """Make a node `eligible` or `ineligible`."""
        body = {"Eligibility": eligibility, **nonempty_strings(Reason=reason)}
        path = await self._path(node_id, "eligibility")
        return await self._change("POST", path, body, cas, idempotency_key)

    async def hold(
        self,
        node_id: str,
        owner: str,
        *,
        reason: str = "",
        until: Time = NO_TIME,
        drain: DrainSpec | None = None,
        meta: Mapping[str, str] | None = None,
        cas: int | None = None,
        idempotency_key: str = "",
    ) -> NodeWritten:
        """Keep a node closed to new work for `owner`; replaces that owner's earlier hold."""
        await require_order(self, node_id, drain)
        body = {
            "Reason": reason,
            "Until": time_text(until) or None,
            "Drain": _in_nanoseconds(drain),
            "Meta": meta,
        }
        path = await self._path(node_id, "hold", owner)
        return await self._change("PUT", path, body, cas, idempotency_key)

    async def release_hold(
        self,
        node_id: str,
        owner: str,
        *,
        reason: str = "",
        cas: int | None = None,
        idempotency_key: str = "",
    ) -> NodeWritten:
        """Remove an owner's hold, if there is one; the node opens when its last hold is gone."""
        path = await self._path(node_id, "hold", owner)
        why = {"X-Nodestate-Reason": quote(reason, errors="replace")} if reason else {}
        return await self._change("DELETE", path, None, cas, idempotency_key, why)

    def conditions(self, node_id: str, query: Query = NOW) -> Reading[Conditions]:
        """Read a node's conditions, by name."""
        return self._read(node_id, ("conditions",), Conditions, query)

    async def set_condition(
        self,
        node_id: str,
        name: str,
        *,
        healthy: bool,
        message: str = "",
        source: str = "",
        ttl: int | timedelta | None = None,
        secret_id: str = "",
    ) -> NodeWritten:
        """Report a condition of a node; it expires after `ttl`, a `timedelta` or nanoseconds.

        The answer's `index` is 0 if nothing changed. A node's own agent passes its `secret_id`.
        """
        body = {
            "Healthy": healthy,
            "Message": message,
            "Source": source,
            "TTL": in_nanoseconds(ttl or 0),
        }
        return await self._report("PUT", node_id, name, body, secret_id)

    async def clear_condition(
        self, node_id: str, name: str, *, secret_id: str = ""
    ) -> NodeWritten:
        """Remove a condition, if the node has it."""
        return await self._report("DELETE", node_id, name, None, secret_id)

    async def evaluate(self, node_id: str, *, idempotency_key: str = "") -> NodeWritten:
        """Create evaluations for the jobs that concern a node.

        These are the jobs with an unfinished allocation on the node, and the system jobs that
        are not stopped and want the node's pool and datacenter.
        """
        path = await self._path(node_id, "evaluate")
        return await self._calls.write(path, {}, NodeWritten, idempotency_key)

    async def heartbeat_external(
        self, ready: Sequence[str] = (), down: Sequence[str] = ()
    ) -> ExternalHeard:
        """Keep external nodes alive, or report them down, by their names or full ids.

        A wrong entry raises nothing, and harms no other: see the answer's `unknown` and `errors`.
        """
        body = {"Ready": ready, "Down": down}
        return await self._calls.question("/v1/nodes/heartbeat", body, ExternalHeard)

    async def give_up(self, node_ids: Sequence[str] | None = None) -> GivenUp:
        """Stop waiting for silent nodes that are in doubt: those with these full ids, or all.

        A node is in doubt while the servers blame the network for its silence. `None` means all
        such nodes, and an empty sequence none. A listed node that is not in doubt is skipped; an
        unknown id raises `ResponseError`.
        """
        body = {} if node_ids is None else {"NodeIDs": node_ids}
        return await self._calls.question("/v1/nodes/give-up", body, GivenUp)

    async def purge(
        self,
        node_id: str,
        *,
        reason: str = "",
        cas: int | None = None,
        idempotency_key: str = "",
    ) -> NodeWritten:
        """Remove a node."""
        body = nonempty_strings(Reason=reason)
        path = await self._path(node_id, "purge")
        return await self._change("POST", path, body, cas, idempotency_key)

    async def _report(
        self, method: str, node: str, name: str, body: object, secret_id: str
    ) -> NodeWritten:
        """Set or clear a condition, without an idempotency key.

        With a key, the servers would write a log entry even for a report that changes nothing.
        """
        reply = await self._calls.change(
            await self._path(node, "condition", name),
            body,
            method=method,
            headers={"X-Nomad-Token": secret_id} if secret_id else None,
            repeat=Repeat.HARMLESS,
        )
        return reply.decoded(NodeWritten)

    async def _path(self, node: str, *parts: str) -> str:
        return path_of("node", await find_node_id(self._calls, node), *parts)

    def _read[T](
        self,
        node: str,
        parts: Sequence[str],
        kind: type[T],
        query: Query,
        parameters: Mapping[str, str] | None = None,
    ) -> Reading[T]:
        def read(id_: str) -> Reading[T]:
            path = path_of("node", id_, *parts)
            return self._calls.read(path, kind, query, parameters)

        return read_of_node(self._calls, node, query, read)

    async def _change(
        self,
        method: str,
        path: str,
        body: object,
        cas: int | None,
        key: str,
        headers: Mapping[str, str] | None = None,
    ) -> NodeWritten:
        """Send a write; `NodeChangedError` if `cas` is not the node's `ModifyIndex`."""
        reply = await self._calls.change(
            path,
            body,
            method=method,
            parameters={} if cas is None else {"cas": str(cas)},
            headers=headers,
            key=key,
            answers=frozenset({200} if cas is None else {200, 409}),
        )
        raise_conflict(reply)
        return reply.decoded(NodeWritten)


def raise_conflict(reply: Reply) -> None:
    """Raise for a 409 reply: `NodeChangedError` if its body is a node, else `ResponseError`."""
    if reply.status != 409:
        return
    if not reply.body.startswith(b"{"):
        raise reply.error()
    raise NodeChangedError(reply.decoded(Node))


async def require_order(nodes: Nodes, node_id: str, spec: DrainSpec | None) -> None:
    """Raise `RequestError` if `spec` asks for `start_first` and the servers do not support it.

    Nomad's servers would ignore the field, and stop allocations before their replacements run. A
    preview of the drain shows whether they support it. If the token may not preview (403), the
    check is skipped and nothing is raised.
    """
    if spec is None or not spec.start_first:
        return
    try:
        if (await nodes.drain_view(node_id, spec)).start_first:
            return
    except ResponseError as error:
        # A node's own secret may start a drain but not preview one, so the check is skipped.
        if error.status == 403:
            return
        if error.status != 405:  # Nomad's answer
            raise
    raise RequestError("these servers cannot start replacements first")


# Agents' calls, authenticated by the node's SecretID.


def _blocking_headers(token: str) -> dict[str, str]:
    """Return the headers of an agent's blocking read, which is made with `token`.

    They ask the server to end the wait if it loses contact with the majority.
    """
    return {"X-Nomad-Token": token, REQUIRE_LEADER_HEADER: "true"}


class Agents(Part):
    """The calls that a node's agent makes."""

    _session = 0
    """The `Session` of service reports, drawn anew after a report has failed; 0 until then."""

    async def register(
        self,
        node: Mapping[str, object],
        *,
        join_secret: str = "",
        idempotency_key: str = "",
    ) -> NodeWritten:
        """Register a node from its JSON record, which includes its `SecretID`.

        `join_secret` is the last part of a join token.
        """
        body = {"Node": with_plain_times(node)}
        if join_secret:
            body["JoinSecret"] = join_secret
        return await self._write_repeatable(
            path_of("nodes"), body, NodeWritten, idempotency_key
        )

    async def register_batch(
        self, nodes: Sequence[Mapping[str, object]], *, idempotency_key: str = ""
    ) -> NodesRegistered:
        """Register up to 500 nodes at once, each accepted or refused on its own."""
        body = {"Nodes": nodes}
        return await self._write_repeatable(
            path_of("nodes"), body, NodesRegistered, idempotency_key
        )

    async def heartbeat(
        self,
        node_id: str,
        secret_id: str,
        status: str = "",
        receipt: str = "",
        *,
        unless_down: bool = False,
        has_socket: bool = False,
        restarts: bool = False,
    ) -> NodeWritten:
        """Send a heartbeat, optionally with a new status and the last answer's receipt.

        With `unless_down`, a node that is down or disconnected stays so. `has_socket` says that
        the agent answers pings on its socket, and `restarts` that it is about to be silent for a
        restart.
        """
        body = nonempty_strings(SecretID=secret_id, Status=status, Receipt=receipt)
        all_flags = {
            "UnlessDown": unless_down,
            "HasSocket": has_socket,
            "Restarts": restarts,
        }
        flags = {name: True for name, is_set in all_flags.items() if is_set}
        path = path_of("node", node_id, "heartbeat")
        return await self._calls.question(path, body | flags, NodeWritten)

    async def emit_events(
        self,
        node_id: str,
        secret_id: str,
        events: Sequence[Mapping[str, object]],
        *,
        idempotency_key: str = "",
    ) -> NodeWritten:
        """Add node events."""
        body = {"SecretID": secret_id, "NodeEvents": with_plain_times(events)}
        path = path_of("node", node_id, "events")
        return await self._calls.write(path, body, NodeWritten, idempotency_key)

    def allocations[T](
        self,
        node_id: str,
        secret_id: str,
        kind: type[T],
        query: Query = NOW,
        *,
        omit_finished_jobs: bool = False,
        since: str = "",
    ) -> Reading[list[T]]:
        """Read a node's full allocations, each decoded as `kind`.

        With `since`, which is "0" or the last answer's `cursor`, the answer may list only the
        changes. With or without `since`, it is not compressed: it is small, frequent, and has
        only one reader.
        """
        path = path_of("node", node_id, "allocations")
        headers = _blocking_headers(secret_id) | {"Accept-Encoding": "identity"}
        parameters = nonempty_strings(
            omit_finished_jobs=omit_finished_jobs, since=since
        )
        return self._calls.read(path, list[kind], query, parameters, headers=headers)  # type: ignore[valid-type]

    def conditions(
        self, node_id: str, secret_id: str, query: Query = NOW
    ) -> Reading[Conditions]:
        """Read the conditions of the agent's own node, by name."""
        path = path_of("node", node_id, "conditions")
        headers = {"X-Nomad-Token": secret_id}
        return self._calls.read(path, Conditions, query, headers=headers)

    async def report(
        self,
        node_id: str,
        secret_id: str,
        allocations: Sequence[object],
        *,
        idempotency_key: str = "",
    ) -> AllocationsReported:
        """Report the status of a node's allocations."""
        body = {"SecretID": secret_id, "Alloc": allocations}
        path = path_of("node", node_id, "allocations")
        return await self._write_repeatable(
            path, body, AllocationsReported, idempotency_key
        )

    async def update_services(
        self,
        node_id: str,
        secret_id: str,
        instances: Sequence[object] = (),
        *,
        deregister: Sequence[str] = (),
        replace: Sequence[str] = (),
        idempotency_key: str = "",
    ) -> ServicesUpdated:
        """Register service instances of a node's allocations, and remove others by id.

        An allocation whose id is in `replace` loses all its instances that are not in
        `instances`.
        """
        self._session = self._session or self._calls.new_number()
        body = {
            "SecretID": secret_id,
            "Services": instances,
            "Deregister": deregister,
            "Replace": replace,
            # A request that is repeated under its key must have the same body.
            "Session": 0 if idempotency_key else self._session,
        }
        path = path_of("node", node_id, "services")
        try:
            return await self._write_repeatable(
                path, body, ServicesUpdated, idempotency_key
            )
        except BaseException:
            self._session = 0  # this report may still arrive, after the next one
            raise

    async def look_up_services(
        self, node_id: str, secret_id: str, names: Mapping[str, int], wait_s: float
    ) -> NamesFound:
        """Wait up to `wait_s` for changes of services, and return those that may have changed.

        `names` maps each `NAMESPACE.SERVICE` to the index of the last answer about it, or to 0.
        A bare `NAMESPACE` asks for its list of services. With a 0, the answer has every
        acknowledged write. Otherwise it is only no older than the given indexes.
        """
        reply = await self._calls.change(
            path_of("node", node_id, "service-lookup"),
            {"Names": names},
            parameters={"wait": f"{wait_s:.3f}s", "consistent": "false"},
            headers=_blocking_headers(secret_id),
            repeat=Repeat.HARMLESS,
            timeout_s=wait_s * 1.1 + LOOKUP_S_MAX,
        )
        return reply.decoded(NamesFound)

    async def task_tokens(
        self, node_id: str, secret_id: str, allocation_id: str
    ) -> TaskTokens:
        """Return the tokens of an allocation's tasks; the node must have joined as an agent.

        If the node has not yet joined as an agent, this call admits it, provided that ACLs are off
        or the caller may join as an agent. Otherwise the call is refused.
        """
        body = {"SecretID": secret_id, "AllocID": allocation_id}
        path = path_of("node", node_id, "task-tokens")
        return await self._calls.question(path, body, TaskTokens)

    async def previous_disk(
        self,
        node_id: str,
        secret_id: str,
        allocation_id: str,
        page: int,
        *,
        offset: int = 0,
        limit: int = 0,
    ) -> DiskPage:
        """Return a page of the disk that an allocation with `migrate` takes over.

        With a `limit`, the answer may be a slice of at most that many bytes, from `offset` on.
        """
        body = {
            "SecretID": secret_id,
            "AllocID": allocation_id,
            "Page": page,
            "Offset": offset,
            "Limit": limit,
        }
        reply = await self._calls.change(
            path_of("node", node_id, "previous-disk"),
            body,
            headers={"Accept-Encoding": "identity"},
            repeat=Repeat.HARMLESS,
        )
        return reply.decoded(DiskPage)

    async def needed_disks(self, node_id: str, secret_id: str) -> tuple[str, ...]:
        """Return the ids of a node's allocations whose disks a replacement may still copy."""
        path = path_of("node", node_id, "needed-disks")
        answer = await self._calls.question(path, {"SecretID": secret_id}, NeededDisks)
        return answer.alloc_ids

    async def shutdown(
        self,
        node_id: str,
        secret_id: str,
        deadline_ns: int,
        *,
        start_first: bool = False,
        wait_ns: int | None = None,
    ) -> bool:
        """Close and drain a node for its shutdown; return whether waiting lets more work leave.

        `deadline_ns` is the drain's deadline, and `wait_ns` how long the node's remaining work
        waits for its return. With `deadline_ns=0` and no `wait_ns`, the machine is back and the
        hold is released.
        """
        body = {
            "SecretID": secret_id,
            "Deadline": deadline_ns,
            "StartFirst": start_first,
            "Wait": wait_ns,
        }
        path = path_of("node", node_id, "shutdown")
        return (await self._calls.question(path, body, ShutdownProgress)).should_wait

    async def read_as_task(
        self, token: str, path: str, parameters: Mapping[str, str], query: Query = NOW
    ) -> Reply:
        """Read `path` with a task's token instead of the client's; a 404 raises no error."""

        async def ask(query: Query) -> Reply:
            return await self._calls.ask(
                path,
                {**query.parameters(), **parameters},
                headers=_blocking_headers(token),
                answers=frozenset({200, 404}),
                wait_s=query.longest_wait_s(),
            )

        return await ask_until_changed(ask, self._calls.clock, query)

    async def connect(
        self, node_id: str, secret_id: str
    ) -> aiohttp.ClientWebSocketResponse:
        """Open the WebSocket in which servers call the agent; the caller closes it.

        Only the client's current server is tried, once.
        """
        request = Request(
            method="GET",
            path=path_of("node", node_id, "connect"),
            headers={"X-Nomad-Token": secret_id},
            repeat=Repeat.HARMLESS,
        )
        return await self._calls.connections.socket(self._calls.address, request)

    async def _write_repeatable[T](
        self, path: str, body: object, kind: type[T], key: str
    ) -> T:
        """Send a write that is safe to repeat, with an idempotency key only if `key` is given.

        The servers remember a limited number of keys, and the keys of a large fleet would evict
        those of other clients.
        """
        repeat = Repeat.KEYED if key else Repeat.HARMLESS
        reply = await self._calls.change(path, body, repeat=repeat, key=key)
        return reply.decoded(kind)


def _in_nanoseconds(spec: DrainSpec | None) -> DrainSpec | None:
    """Return the spec with its deadline as a number, which may have been a `timedelta`."""
    if spec is None:
        return None
    return msgspec.structs.replace(spec, deadline=in_nanoseconds(spec.deadline))
