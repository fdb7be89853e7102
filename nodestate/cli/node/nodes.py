"""`node status`, `eligibility`, `evaluate`, `purge`, `register`, `heartbeat`."""

import platform
from collections import Counter
from functools import partial
from typing import Any, Final

import msgspec

from nodestate.cli.flags import Flag, duration, key_values, switch
from nodestate.cli.job.work import allocation_table
from nodestate.cli.lookup import find_node, newest_first, own_node_id
from nodestate.cli.node.conditions import condition_table, troubles_of
from nodestate.cli.node.devices import show_devices
from nodestate.cli.node.external_heartbeats import heartbeat_external
from nodestate.cli.node.holds import hold_table
from nodestate.cli.node.node_choice import (
    CHOICE_FLAGS,
    NODES_OR_FILTER,
    NodeName,
    check_choice,
    choose_nodes,
)
from nodestate.cli.node.node_files import read_nodes
from nodestate.cli.node.own_node import SELF_FLAGS, use_own_node
from nodestate.cli.session import CommandError, Session, as_json, command, failing
from nodestate.cli.terminal import (
    columns,
    pairs,
    point_in_time,
    shell_quoted,
    short_id,
    size,
    yes_no,
)
from nodestate.cli.watching import next_index, watch
from nodestate.client import Client, Read
from nodestate.errors import NodestateError
from nodestate.model.allocation import CLIENT_TERMINAL
from nodestate.model.conditions import SUBSYSTEM
from nodestate.model.decoding import value_at
from nodestate.model.encoding import encode_json
from nodestate.model.node import (
    ELIGIBLE,
    INELIGIBLE,
    LastDrain,
    Node,
    NodeEvent,
    NodeResources,
    NodeStatus,
    ReservedResources,
)
from nodestate.model.text import format_duration, quoted
from nodestate.wire.nodes import NodeRegistered, NodeStub, NodeWritten
from nodestate.wire.work import Allocation

# `node status`: all nodes as a table, or one node in full.

RUNNING = "running"
_LISTING = "Error querying node status"
_ALLOCATIONS = "Error querying node allocations"
_GIVE_UP = "if the machines are dead, run 'nodestate node give-up'"
_MIB = 1 << 20


@command(
    "node status",
    "f7476465",
    does="read",
    past=True,
    before_client=use_own_node,
    template=True,
    flags=[
        *SELF_FLAGS,
        switch("short", "leave out events and resources of a single node"),
        switch("verbose", "full ids, and everything that is known"),
        switch("quiet", "list ids only"),
        switch("allocs", "list the number of running allocations of each node"),
        switch("os", "list the operating system of each node"),
        Flag("filter", "<expression>", "list only nodes that match"),
        Flag("per-page", "<n>", "list at most so many nodes", kind=int),
        Flag("page-token", "<token>", "continue after an earlier page"),
        switch("watch", "update the output on every change"),
    ],
    takes="either one or no arguments",
)
async def _status(session: Session, client: Client, node: str | None = None) -> int:
    """List all nodes, or show one by its id, an id prefix or its name."""
    if node is None and not session.args.self:
        if not session.args.watch:
            return await _list_nodes(session, client)
        # One node is enough: the index covers the whole table.
        waits = [next_index(partial(client.nodes.list, per_page=1))]
        if session.args.allocs:
            waits.append(next_index(client.allocations.list))
        return await watch(session, partial(_list_nodes, client=client), waits)
    if not session.args.watch:
        return await _show_node(session, client, node)
    node_id = (await _find(session, client, node)).value.id
    waits = [
        next_index(partial(client.nodes.read, node_id)),
        next_index(partial(client.nodes.allocations, node_id)),
    ]
    return await watch(session, partial(_show_node, client=client, named=node), waits)


async def _list_nodes(session: Session, client: Client) -> int:
    args, console = session.args, session.console
    if args.quiet and (args.verbose or args.json):
        raise CommandError("-quiet cannot be used with -verbose or -json")
    with failing(_LISTING):
        listed = await client.nodes.list(
            filter=args.filter or "",
            per_page=args.per_page or 0,
            next_token=args.page_token or "",
            os=args.os,
        ).answer()
    if session.wrote_json(listed, "newest first"):
        return 0
    stubs = newest_first(listed.value)
    if not stubs:
        console.output(
            "No nodes match the filter" if args.filter else "No nodes registered"
        )
    elif args.quiet:
        console.output("\n".join(stub.id for stub in stubs))
    else:
        console.output(columns(await _rows(session, client, stubs)))
        if any(map(_waited_until, stubs)):
            console.error(
                f"Most nodes fell silent together, or the servers had an outage; {_GIVE_UP}"
            )
    if listed.next_token:
        console.output(_next_page(session, listed))
    return 0


async def _rows(
    session: Session, client: Client, stubs: list[NodeStub]
) -> list[list[str]]:
    args = session.args
    header = ["ID", "Node Pool", "DC", "Name", "Class"]
    header += ["OS"] if args.os else []
    header += ["Address", "Version"] if args.verbose else []
    header += ["Drain", "Eligibility", "Status"]
    header += ["Running Allocs"] if args.allocs else []
    is_any_held = any(stub.holds for stub in stubs)
    header += ["Held By"] if is_any_held else []
    is_any_unhealthy = any(map(troubles_of, stubs))
    header += ["Unhealthy"] if is_any_unhealthy else []
    is_any_doubted = any(map(_waited_until, stubs))
    header += ["Waited For Until"] if is_any_doubted else []
    is_any_external = any(stub.external for stub in stubs)
    header += ["External"] if is_any_external else []
    rows = [header]
    for stub in stubs:
        row = [short_id(stub.id, verbose=args.verbose), stub.node_pool]
        row += [stub.datacenter, stub.name, stub.node_class]
        row += [(stub.attributes or {}).get("os.name", "")] if args.os else []
        row += [stub.address, stub.version] if args.verbose else []
        row += [yes_no(stub.drain), stub.scheduling_eligibility, stub.status]
        if args.allocs:
            with failing(_ALLOCATIONS):
                allocations = await client.nodes.allocations(stub.id)
            row.append(str(len(_running(allocations))))
        row += [",".join(one.owner for one in stub.holds)] if is_any_held else []
        row += [troubles_of(stub)] if is_any_unhealthy else []
        row += [_waited_until(stub)] if is_any_doubted else []
        row += [yes_no(stub.external)] if is_any_external else []
        rows.append(row)
    return rows


def _waited_until(node: Node | NodeStub) -> str:
    until = node.status == NodeStatus.DISCONNECTED and node.doubted_until
    return point_in_time(until.ns) if until else ""


def _next_page(session: Session, listed: Read[list[NodeStub]]) -> str:
    args = session.args
    words = ["nodestate node status"]
    words += [
        f"-{name}" for name in ("verbose", "allocs", "os", "quiet") if vars(args)[name]
    ]
    words += [f"-filter {shell_quoted(args.filter)}"] if args.filter else []
    words += [] if listed.at_index is None else [f"-at-index {listed.at_index}"]
    words += [f"-per-page {args.per_page}", f"-page-token {listed.next_token}"]
    return "\nResults have been paginated. To get the next page run:\n\n" + " ".join(
        words
    )


async def _find(session: Session, client: Client, named: str | None) -> Read[Node]:
    with failing("Error querying node info"):
        if named is None or session.args.self:
            return await client.nodes.read(await own_node_id(session, client)).answer()
        return await find_node(
            client, named, verbose=session.args.verbose, described_as="prefix"
        )


async def _show_node(session: Session, client: Client, named: str | None) -> int:
    args, console = session.args, session.console
    found = await _find(session, client, named)
    if session.wrote_json(found):
        return 0
    node = found.value
    with failing(_ALLOCATIONS):
        allocations = await client.nodes.allocations(node.id)
    console.output(pairs(_basics(session, node)))
    if node.holds:
        console.heading("Holds")
        console.output(hold_table(node.holds))
    if node.conditions:
        console.heading("Conditions")
        console.output(condition_table(node.conditions))
    if not args.short:
        if args.verbose and not node.external:
            _show_volumes_and_drivers(session, node)
        console.heading("Node Events")
        console.output(_event_table(node.events, verbose=args.verbose))
    if not node.external:
        if not args.short:
            console.heading("Allocated Resources")
            console.output(_resource_table(node, allocations))
            show_devices(session, node, allocations)
        console.heading("Allocations")
        console.output(allocation_table(session, allocations))
    if args.verbose:
        console.heading("Attributes")
        console.output(pairs(sorted((node.attributes or {}).items())))
    if args.verbose or (node.external and node.meta and not args.short):
        console.heading("Meta")
        console.output(pairs(sorted((node.meta or {}).items())))
    return 0


def _basics(session: Session, node: Node) -> list[tuple[str, str]]:
    rows = [
        ("ID", node.id),
        ("Name", node.name),
        ("Node Pool", node.node_pool),
        ("Class", node.node_class),
        ("DC", node.datacenter),
        ("Drain", _drain_text(node)),
        *(
            [("Last Drain", _last_drain_text(node.last_drain))]
            if node.last_drain
            else []
        ),
        ("Eligibility", node.scheduling_eligibility),
        ("Status", node.status),
    ]
    if node.status_description:
        rows.append(("Status Description", node.status_description))
    if until := _waited_until(node):
        rows.append(("Waited For Until", f"{until}; {_GIVE_UP}"))
    if node.external:
        rows.append(("External", "true"))
        rows.append(("Address", node.address or ""))
        rows.append(("TTL", format_duration(node.ttl) if node.ttl else ""))
    elif session.args.short:
        rows.append(("Host Volumes", ",".join(sorted(node.host_volumes or {}))))
        rows.append(("Drivers", ",".join(_detected_by_attribute(node))))
    elif not session.args.verbose:
        rows.append(("Host Volumes", ",".join(sorted(node.host_volumes or {}))))
        rows.append(("Driver Status", ",".join(_detected_drivers(node))))
    return rows


def _drain_text(node: Node) -> str:
    strategy = node.drain_strategy
    if strategy is None:
        return yes_no(node.drain)
    if strategy.deadline < 0:
        text = "true; force drain"
    elif strategy.force_deadline.ns == 0:
        text = "true; no deadline"
    else:
        text = f"true; {point_in_time(strategy.force_deadline.ns)} deadline"
    text += "; starting replacements first" if strategy.start_first else ""
    return text + ("; ignoring system jobs" if strategy.ignore_system_jobs else "")


def _last_drain_text(drain: LastDrain) -> str:
    """Return the status, its time, and any messages."""
    meta = drain.meta or {}
    reasons = [meta.get("message", ""), meta.get("cancel_message", "")]
    parts = [f"{drain.status} {point_in_time(drain.updated_at.ns)}", *reasons]
    return "; ".join(filter(None, parts))


def _detected_by_attribute(node: Node) -> list[str]:
    names = [
        name.split(".")
        for name, value in (node.attributes or {}).items()
        if value == "1"
    ]
    return sorted(
        parts[1] for parts in names if len(parts) == 2 and parts[0] == "driver"
    )


def _detected_drivers(node: Node) -> list[str]:
    return sorted(
        name if driver.healthy else f"{name} (unhealthy)"
        for name, driver in (node.drivers or {}).items()
        if driver.detected
    )


def _show_volumes_and_drivers(session: Session, node: Node) -> None:
    console = session.console
    if node.host_volumes:
        console.heading("Host Volumes")
        rows = [["Name", "ReadOnly", "Source"]]
        rows += [
            [name, yes_no(volume.read_only), volume.path]
            for name, volume in sorted(node.host_volumes.items())
        ]
        console.output(columns(rows))
    console.heading("Drivers")
    rows = [["Driver", "Detected", "Healthy", "Message", "Time"]]
    rows += [
        [
            name,
            yes_no(driver.detected),
            yes_no(driver.healthy),
            driver.health_description,
            point_in_time(driver.update_time.ns),
        ]
        for name, driver in sorted((node.drivers or {}).items())
    ]
    console.output(columns(rows))


def _event_table(events: tuple[NodeEvent, ...], *, verbose: bool) -> str:
    rows = [["Time", "Subsystem", "Message", *(["Details"] if verbose else [])]]
    for event in reversed(events):
        details = event.details or {}
        driver = details.get("driver", "")
        row = [
            point_in_time(event.timestamp.ns),
            f"Driver: {driver}" if driver else event.subsystem,
            event.message,
        ]
        if verbose:
            row.append(", ".join(f"{k}: {v}" for k, v in sorted(details.items())))
        elif "reason" in details:
            row[-1] += f": {details['reason']}"
        elif event.subsystem == SUBSYSTEM and "message" in details:
            row[-1] += f": {details['message']}"
        rows.append(row)
    return columns(rows)


def _running(allocations: list[Allocation]) -> list[Allocation]:
    return [each for each in allocations if each.client_status == RUNNING]


def _resource_table(node: Node, allocations: list[Allocation]) -> str:
    running, heads = _running(allocations), ["CPU", "Memory", "Disk"]
    has = node.node_resources or NodeResources()
    keeps = node.reserved_resources or ReservedResources()
    taken = [each.resources for each in running if each.resources is not None]
    memory_mb = has.memory.memory_mb - keeps.memory.memory_mb
    disk_mb = has.disk.disk_mb - keeps.disk.disk_mb
    row = [
        f"{sum(each.cpu for each in taken)}/{has.cpu.cpu_shares - keeps.cpu.cpu_shares} MHz",
        f"{size(sum(each.memory_mb for each in taken) * _MIB)}/{size(memory_mb * _MIB)}",
        f"{size(sum(each.disk_mb for each in taken) * _MIB)}/{size(disk_mb * _MIB)}",
    ]
    if node.node_max_allocs:
        count = sum(one.client_status not in CLIENT_TERMINAL for one in allocations)
        heads.append("Alloc Count")
        row.append(f"{count}/{node.node_max_allocs}")
    return columns([heads, row])


# `node register` and `node heartbeat`: an agent's calls, made by hand.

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


@command(
    "node register",
    "-name web1 -class large -attribute kernel.name=linux",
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
    results: list[NodeRegistered] = []
    try:
        if is_batch:
            for start in range(0, len(nodes), _BATCH_NODES):
                batch = nodes[start : start + _BATCH_NODES]
                results += (await client.agents.register_batch(batch)).results
        elif session.args.cas is not None:
            results = [
                await client.nodes.register_external(nodes[0], cas=session.args.cas)
            ]
        else:
            results = [_as_result(await client.agents.register(nodes[0]), nodes[0])]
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
    return [given | node | {"External": True} for node in nodes], is_batch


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
    elif not node.get("SecretID"):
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


# `node eligibility`, `node evaluate` and `node purge`: one write to each node.


@command(
    "node eligibility",
    "-disable f7476465",
    does="write",
    before_client=use_own_node,
    flags=[
        switch("enable", "let new allocations be placed on the node"),
        switch("disable", "let none be placed; those that run stay"),
        Flag("m", "<text>", "why, kept in the node's events"),
        *CHOICE_FLAGS,
        switch("yes", "with -filter: do not ask whether the right nodes were found"),
        *SELF_FLAGS,
        switch("json", "write the server's answer"),
    ],
)
async def _set_eligibility(session: Session, client: Client, *nodes: NodeName) -> None:
    """Open nodes for new allocations, or close them."""
    args = session.args
    if args.enable == args.disable:
        raise session.refuse("Either the '-enable' or '-disable' flag must be set")
    check_choice(session, nodes, "Node ID must be specified if -self isn't being used")
    doing = "Error updating scheduling eligibility"
    eligibility = ELIGIBLE if args.enable else INELIGIBLE
    choice = await choose_nodes(session, client, nodes, doing)
    if args.filter:
        verb = "open" if args.enable else "close"
        choice.confirm(verb, "Canceling eligibility toggle")
    await choice.write(
        doing,
        lambda node: client.nodes.set_eligibility(
            node.id, eligibility, reason=args.m or "", cas=args.cas
        ),
        f"scheduling eligibility set: {eligibility} for scheduling",
    )


@command(
    "node evaluate",
    "f7476465",
    does="write",
    json=True,
    failing="Error evaluating node",
)
async def _evaluate(session: Session, client: Client, node: str) -> None:
    """Create evaluations for the jobs that concern a node."""
    found = await find_node(client, node)
    written = await client.nodes.evaluate(found.value.id)
    if session.args.json:
        session.console.output(as_json(encode_json(written)))
        return
    lines = [f'Node "{found.value.id}" evaluated']
    lines += [f'Created eval ID: "{eval_id}"' for eval_id in written.eval_ids or ()]
    if not written.eval_ids:
        lines.append("Nothing on it needs an evaluation")
    session.console.output("\n".join(lines))


@command("node give-up", "f7476465", does="destroy", failing="Error giving up nodes")
async def _give_up(session: Session, client: Client, *nodes: NodeName) -> None:
    """Declare dead the silent nodes that are waited for, or some; their work is replaced."""
    found = [await find_node(client, one, prefers_living=False) for one in nodes]
    named = [one.value.id for one in found]
    given_up = (await client.nodes.give_up(named or None)).node_ids
    lines = [f'Node "{one}" given up' for one in given_up]
    lines += [f'Node "{one}" is not in doubt' for one in named if one not in given_up]
    session.console.output("\n".join(lines) or "No node is in doubt")


@command(
    "node purge",
    "-yes f7476465",
    does="destroy",
    flags=[
        Flag("m", "<text>", "why, shown in the event stream"),
        *CHOICE_FLAGS,
        switch("yes", "do not ask whether the right nodes were found"),
        switch("json", "write the server's answer"),
    ],
)
async def _purge(session: Session, client: Client, *nodes: NodeName) -> None:
    """Remove nodes; a running agent stops its tasks, and joins again if it may."""
    doing = "Error purging node"
    check_choice(session, nodes, NODES_OR_FILTER)
    reason = session.args.m or ""
    # Of two nodes with one name, a purge is hardly meant for the living node.
    choice = await choose_nodes(session, client, nodes, doing, prefers_living=False)
    choice.confirm("purge", "Canceling purge")
    await choice.write(
        doing,
        lambda node: client.nodes.purge(node.id, reason=reason, cas=session.args.cas),
        "purged",
    )
