"""`node register` and `node heartbeat`: for external nodes, or an agent's calls made by hand."""

import asyncio
import platform
from collections import Counter
from typing import Any, Final

import msgspec

from nodestate.cli.flags import Flag, duration, key_values, switch
from nodestate.cli.node.external_heartbeats import heartbeat_external
from nodestate.cli.node.node_choice import (
    NodeName,
)
from nodestate.cli.node.node_files import read_nodes
from nodestate.cli.session import CommandError, Session, as_json, command, failing
from nodestate.client import Client
from nodestate.errors import NodestateError, OutcomeUnknownError
from nodestate.model.decoding import value_at
from nodestate.model.encoding import encode_json
from nodestate.model.text import format_duration, quoted
from nodestate.wire.nodes import NodeRegistered, NodeWritten

SECRET_ID_VARIABLE = "NODESTATE_SECRET_ID"  # noqa: S105  a name
_REGISTERING = "Error registering node"
_BATCH_NODES: Final = 500  # the default of the servers' `batch_nodes_max`


_SECRET_ID_FLAGS: Final = [
    Flag(
        "secret-id-file",
        "<file>",
        f"file with the node's secret; - reads standard input; else {SECRET_ID_VARIABLE}",
    ),
    Flag("secret-id", "<uuid>", "the secret itself; visible to others in 'ps'"),
]


class _InDoubt(NodeRegistered, frozen=True, kw_only=True):
    """A node whose answer was lost. It may be registered, so its id and secret are shown."""

    error: str = "outcome unknown"


@command(
    "node register",
    "-external -name web1 -node-address 192.0.2.7 -meta rack=r1",
    does="write",
    flags=[
        Flag("file", "<path>", "JSON of a node, or of many; - reads standard input"),
        switch("external", "a machine without an agent; its name again updates it"),
        Flag("node-address", "<host>", "an external node's IP address or host name"),
        duration("ttl", "an external node is down after so long without a heartbeat"),
        Flag(
            "cas",
            "<index>",
            "only if the external node has this ModifyIndex; 0: is new",
            kind=int,
        ),
        Flag("id", "<uuid>", "the node's id; a new one if unset"),
        Flag("name", "<name>", "its name; this machine's if unset"),
        Flag("datacenter", "<name>", "its datacenter", default="dc1"),
        Flag("class", "<name>", "its class", default=""),
        Flag("node-pool", "<name>", "its pool", default=""),
        Flag("status", "<initializing|ready|down>", "its status; ready if unset"),
        Flag("http-addr", "<host:port>", "where its agent is reached", default=""),
        key_values(
            "attribute", "its attributes; this machine's kernel and CPU if unset"
        ),
        key_values("meta", "its metadata"),
        Flag("cpu", "<MHz>", "its CPU", default=0, kind=int),
        Flag("memory", "<MiB>", "its memory", default=0, kind=int),
        Flag("disk", "<MiB>", "its disk", default=0, kind=int),
        *_SECRET_ID_FLAGS,
        switch("json", "write the server's answer, with ids and secrets"),
    ],
    failing=_REGISTERING,
)
async def _register(session: Session, client: Client) -> int:
    """Register an external node, or a node as its agent would; without flags, this machine."""
    nodes, is_batch = _nodes_to_register(session)
    secret_id = _given_secret_id(session)
    generated = [_ensure_secret(session, node, secret_id) for node in nodes]
    has_given_ids = session.args.id or session.args.file or session.args.external
    # A second run would generate other ids or secrets, so it would not repeat this write.
    # With an idempotency key, the client reports a lost answer as an unknown outcome.
    needs_key = any(generated) or not has_given_ids

    def new_key() -> str:
        return session.ids.new_id() if needs_key else ""

    results: list[NodeRegistered] = []
    try:
        if is_batch:
            for start in range(0, len(nodes), _BATCH_NODES):
                batch = nodes[start : start + _BATCH_NODES]
                answer = await client.agents.register_batch(
                    batch, idempotency_key=new_key()
                )
                results += answer.results
        elif session.args.cas is not None:
            results = [
                await client.nodes.register_external(nodes[0], cas=session.args.cas)
            ]
        else:
            written = await client.agents.register(nodes[0], idempotency_key=new_key())
            results = [_as_result(written, nodes[0])]
    except (OutcomeUnknownError, asyncio.CancelledError):  # the latter is Ctrl-C
        if needs_key:
            sent = nodes[len(results) :][:_BATCH_NODES]
            results += [_InDoubt(id=str(value_at(node, "ID") or "")) for node in sent]
        raise
    finally:
        # If a later batch fails, the secrets of the earlier ones must still be shown.
        if not session.args.json:
            for node, result, secret_id in zip(nodes, results, generated, strict=False):
                _report_registration(session, node, result, secret_id)
        elif results:
            session.console.output(
                _register_json(results, generated, is_batch=is_batch)
            )
    names = {
        value_at(node, "Name")
        for node, result in zip(nodes, results, strict=True)
        if not result.error
    }
    await _warn_of_shared_names(session, client, names - {None})
    return 1 if any(result.error for result in results) else 0


def _nodes_to_register(session: Session) -> tuple[list[dict[str, Any]], bool]:
    """Return the nodes, and whether they are to go in batches."""
    args = session.args
    if args.external:
        return _external_nodes(session)
    if args.node_address or args.ttl or args.cas is not None:
        raise session.refuse("-node-address, -ttl and -cas need -external")
    if args.file is None:
        return [_node_from_flags(session)], False
    return read_nodes(session, args.file)


def _external_nodes(session: Session) -> tuple[list[dict[str, Any]], bool]:
    """Return the external nodes; the flags fill in the keys that a file's nodes lack."""
    args = session.args
    if args.secret_id or args.secret_id_file:
        raise session.refuse("An external node has no secret")
    if args.file is None and not args.name:
        raise session.refuse("-external needs -name or -file")
    nodes, is_batch = (
        ([{}], False) if args.file is None else read_nodes(session, args.file)
    )
    if is_batch and (args.id or args.name or args.node_address or args.cas is not None):
        raise session.refuse("-id, -name, -node-address and -cas are for one node")
    if any(value_at(node, "SecretID") for node in nodes):
        raise CommandError(
            f"Error reading nodes: {args.file}: an external node has no SecretID"
        )
    flags = _node_from_flags(session) | {
        "ID": args.id,
        "Name": args.name,
        "Address": args.node_address,
        "TTL": args.ttl,
        "Status": args.status,
        "Attributes": dict(args.attribute),
        "Resources": None,
    }
    if not (args.cpu or args.memory or args.disk):
        del flags["NodeResources"]
    given = {key: value for key, value in flags.items() if value}
    return [_filled_in(node, given) | {"External": True} for node in nodes], is_batch


def _filled_in(node: dict[str, Any], given: dict[str, Any]) -> dict[str, Any]:
    """Add what the node lacks, also inside its maps. A file may spell `Meta` in any case."""
    filled = given | node
    for name in ("Attributes", "Meta"):
        own = value_at(node, name)
        if name in given and isinstance(own, dict | None):
            filled = {key: filled[key] for key in filled if key.lower() != name.lower()}
            filled[name] = given[name] | (own or {})
    return filled


async def _warn_of_shared_names(
    session: Session, client: Client, names: set[str]
) -> None:
    if not names:
        return
    first, *others = names
    wanted = "" if others else f"Name == {msgspec.json.encode(first).decode()}"
    try:
        stubs = await client.nodes.list(filter=wanted)
    except NodestateError:
        return  # the nodes are registered, and their caller need not have `node:read`
    counts = Counter(stub.name for stub in stubs if stub.name in names)
    for name, count in sorted(counts.items()):
        if count > 1:
            session.console.error(
                f"Warning: {count} nodes are named {quoted(name)}. "
                "Only an external node is updated by its name; others need -id and their secret"
            )


def _node_from_flags(session: Session) -> dict[str, Any]:
    args = session.args
    return {
        "ID": args.id or session.ids.new_id(),
        "Name": args.name or platform.node(),
        "Datacenter": args.datacenter,
        "NodeClass": vars(args)["class"],
        "NodePool": args.node_pool,
        "Status": "ready" if args.status is None else args.status,
        "HTTPAddr": args.http_addr,
        "Attributes": dict(args.attribute) or _this_machine(),
        "Meta": dict(args.meta),
        "NodeResources": {
            "Cpu": {"CpuShares": args.cpu},
            "Memory": {"MemoryMB": args.memory},
            "Disk": {"DiskMB": args.disk},
        },
        "Resources": {
            "CPU": args.cpu,
            "MemoryMB": args.memory,
            "DiskMB": args.disk,
        },
    }


def _this_machine() -> dict[str, str]:
    return {
        "kernel.name": platform.system().lower(),
        "kernel.version": platform.release(),
        "cpu.arch": platform.machine(),
        "unique.hostname": platform.node(),
    }


def _is_external(node: dict[str, Any]) -> bool:
    return value_at(node, "External") is True and not value_at(node, "SecretID")


def _ensure_secret(session: Session, node: dict[str, Any], secret_id: str) -> str:
    """Set the node's secret; return it only if it was generated here."""
    if _is_external(node):
        return ""
    if secret_id:
        node["SecretID"] = secret_id
    elif not value_at(node, "SecretID"):
        node["SecretID"] = session.ids.new_id()
        return str(node["SecretID"])
    return ""


def _given_secret_id(session: Session) -> str:
    args = session.args
    if args.secret_id and args.secret_id_file:
        raise session.refuse("-secret-id can't be combined with -secret-id-file")
    if args.secret_id_file:
        with failing("Error reading the node's secret"):
            return session.read_text(args.secret_id_file).strip()
    return args.secret_id or session.environment.get(SECRET_ID_VARIABLE, "")


def _as_result(written: NodeWritten, node: dict[str, Any]) -> NodeRegistered:
    fields = {name: getattr(written, name) for name in written.__struct_fields__}
    fields["id"] = written.id or str(node.get("ID", ""))
    return NodeRegistered(**fields)


def _register_json(
    results: list[NodeRegistered], generated: list[str], *, is_batch: bool
) -> str:
    shown = []
    for result, secret_id in zip(results, generated, strict=False):
        answer = msgspec.json.decode(encode_json(result))
        shown.append({**answer, "SecretID": secret_id} if secret_id else answer)
    return as_json(msgspec.json.encode(shown if is_batch else shown[0]))


def _report_registration(
    session: Session, node: dict[str, Any], result: NodeRegistered, secret_id: str
) -> None:
    name = str(value_at(node, "Name") or "")
    if isinstance(result, _InDoubt):
        line = f"Node {quoted(result.id or name)}: {result.error}"
        if session.args.file is None:
            line += "; to repeat, give this -id and the same secret"
        elif secret_id:
            line += "; to repeat, first put this SecretID into the file"
        session.console.output(line)
        if secret_id:
            session.console.output(f"Secret ID     = {secret_id}")
        return
    if result.error:
        session.console.error(
            f"Node {quoted(result.id or name)} refused: {result.error}"
        )
        return
    if _is_external(node):
        outcome = "registered" if result.index else "unchanged"
        session.console.output(f'Node "{result.id}" {outcome}: {name}')
        return
    session.console.output(f'Node "{result.id}" registered')
    if secret_id:
        session.console.output(f"Secret ID     = {secret_id}")
    ttl = format_duration(result.heartbeat_ttl)
    session.console.output(f"Heartbeat TTL = {ttl}")


@command(
    "node heartbeat",
    "-secret-id-file /opt/nomad/data/client/secret-id f7476465-4d6e-c0de-26d0-e383c49be941",
    does="write",
    asks="server",
    flags=[
        *_SECRET_ID_FLAGS,
        Flag("status", "<initializing|ready|down>", "its status", default="ready"),
        switch(
            "external",
            "for external nodes, by name or id; - reads one from each line of standard input",
        ),
        switch("down", "with -external: report the nodes down"),
        Flag(
            "m",
            "<text>",
            "with -external: why, for the history",
            stored_as="history_reason",
        ),
        switch("json", "write the server's answer"),
    ],
    failing="Error sending heartbeat",
)
async def _heartbeat(session: Session, client: Client, *nodes: NodeName) -> None:
    """Send a heartbeat for a node, named by its full id, or for many external nodes."""
    if session.args.external:
        await heartbeat_external(session, client, nodes)
        return
    if session.args.down or session.args.history_reason:
        raise session.refuse("-down and -m need -external")
    if len(nodes) != 1:
        raise session.refuse("This command takes one argument: <node>")
    (node,) = nodes
    secret_id = _given_secret_id(session)
    if not secret_id:
        raise session.refuse(
            f"The node's secret must be given by {SECRET_ID_VARIABLE} or -secret-id-file"
        )
    written = await client.agents.heartbeat(node, secret_id, session.args.status)
    if not session.wrote_json(written):
        ttl = format_duration(written.heartbeat_ttl)
        session.console.output(f'Node "{node}" heartbeat accepted')
        session.console.output(f"Heartbeat TTL = {ttl}")
