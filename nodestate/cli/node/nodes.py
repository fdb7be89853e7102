"""`node status`, `eligibility`, `evaluate`, `give-up`, `purge`."""

from functools import partial
from http import HTTPStatus

from nodestate.cli.flags import Flag, free_text, one_of, repeated, switch
from nodestate.cli.job.work import allocation_table
from nodestate.cli.lookup import (
    confirm,
    find_node,
    newest_first,
    own_node_id,
    stub_table,
)
from nodestate.cli.node.conditions import condition_table, troubles_of
from nodestate.cli.node.devices import show_devices
from nodestate.cli.node.holds import hold_table
from nodestate.cli.node.node_choice import (
    CHOICE_FLAGS,
    NODES_OR_FILTER,
    NodeName,
    check_choice,
    choose_nodes,
)
from nodestate.cli.node.own_node import SELF_FLAGS, use_own_node
from nodestate.cli.node.previews import lost_disks
from nodestate.cli.session import CommandError, Session, as_json, command, error_prefix
from nodestate.cli.terminal import (
    columns,
    counted,
    pairs,
    point_in_time,
    shell_quoted,
    short_id,
    size,
    yes_no,
)
from nodestate.cli.watching import next_index, watch
from nodestate.client import Client, Query, Read
from nodestate.errors import ResponseError
from nodestate.model.allocation import CLIENT_TERMINAL
from nodestate.model.avoidance import why_passed_over
from nodestate.model.conditions import SUBSYSTEM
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
from nodestate.model.text import format_duration
from nodestate.wire.nodes import DrainSpec, NodeStub, NodeWritten
from nodestate.wire.work import Allocation
lazy from nodestate.cli.node import node_lists

# `node status`: all nodes as a table, or one node in full.

RUNNING = "running"
_LISTING = "Error querying node status"
_ALLOCATIONS = "Error querying node allocations"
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
        Flag(
            "page-token", "<token>", "continue after an earlier page", may_be_empty=True
        ),
        switch("watch", "update the output on every change"),
        Flag(
            "fields",
            "<names>",
            "list these fields, sorted by name, as in Name,Address,Meta.rack",
        ),
        one_of(
            "out",
            ("table", "csv", "ansible"),
            "the list's format; csv without -fields has the external nodes, to be registered again",
        ),
        repeated(
            "group-by", "with -out ansible: a key of the metadata to make groups of"
        ),
    ],
    takes="either one or no arguments",
)
async def _status(session: Session, client: Client, node: str | None = None) -> int:
    """List the nodes and whether they are down, or show one node.

    Name a node by its id, an id prefix or its name. To list only dead machines,
    use -filter 'Status == "down"'. A machine without an agent is checked by 'node
    probe'.
    """
    if node is None and not session.args.self:
        if not session.args.watch:
            return await _list_nodes(session, client)
        # A page of one node is enough to wait on: its index covers the whole table.
        waits = [next_index(partial(client.nodes.list, per_page=1))]
        if session.args.allocs:
            waits.append(next_index(client.allocations.list))
        return await watch(session, partial(_list_nodes, client=client), waits)
    if _is_export(session):
        raise session.refuse(
            "-fields and -out are for lists: choose nodes with -filter"
        )
    if not session.args.watch:
        return await _show_node(session, client, node)
    node_id = (await _find(session, client, node)).value.id
    waits = [
        next_index(partial(client.nodes.read, node_id)),
        next_index(partial(client.nodes.allocations, node_id)),
    ]
    return await watch(session, partial(_show_node, client=client, named=node), waits)


def _is_export(session: Session) -> bool:
    args = session.args
    return args.fields is not None or bool(args.out or args.group_by)


async def _list_nodes(session: Session, client: Client) -> int:
    args, console = session.args, session.console
    if _is_export(session):
        with error_prefix(_LISTING):
            await node_lists.export_nodes(session, client)
        return 0
    if args.quiet and (args.verbose or args.json):
        raise CommandError("-quiet cannot be used with -verbose or -json")
    with error_prefix(_LISTING):
        listed = await client.nodes.list(
            filter=args.filter or "",
            per_page=args.per_page or 0,
            next_token=args.page_token or "",
            os=args.os,
        ).answer()
    if session.wrote_json(listed, "newest first"):
        return 0
    stubs = newest_first(listed.value)
    if args.quiet:
        if stubs:
            console.output("\n".join(stub.id for stub in stubs))
    elif not stubs:
        console.output(
            "No nodes match the filter" if args.filter else "No nodes registered"
        )
    else:
        console.output(columns(await _rows(session, client, stubs)))
        if doubted_ids := [one.id for one in stubs if _waited_until(one)]:
            console.error(
                "Most nodes fell silent together, or the servers had an outage; "
                + _give_up_advice(doubted_ids)
            )
    if listed.next_token:
        # With -quiet, a script takes each word of standard output for an id.
        remark = console.error if args.quiet else console.output
        remark(_next_page(session, listed))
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
            with error_prefix(_ALLOCATIONS):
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


def _give_up_advice(node_ids: list[str]) -> str:
    # Without a name, the command also gives up the silent nodes that a filter or a page hides.
    if len(node_ids) == 1:
        return f"if the machine is dead, run 'nodestate node give-up {node_ids[0]}'"
    return "name the dead machines to 'nodestate node give-up', or no name for all silent ones"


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
    with error_prefix("Error querying node info"):
        if named is None or session.args.self:
            return await client.nodes.read(await own_node_id(session, client)).answer()
        return await find_node(
            session, client, named, verbose=session.args.verbose, described_as="prefix"
        )


async def _show_node(session: Session, client: Client, named: str | None) -> int:
    args, console = session.args, session.console
    found = await _find(session, client, named)
    if session.wrote_json(found):
        return 0
    node = found.value
    with error_prefix(_ALLOCATIONS):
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
    if (
        node.status == NodeStatus.READY
        and not node.external
        and (why := why_passed_over(node))
    ):
        rows.append(("Avoided By New Work", why))
    if until := _waited_until(node):
        rows.append(("Waited For Until", f"{until}; {_give_up_advice([node.id])}"))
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


# `node eligibility`, `node evaluate` and `node purge`: one write to each node.


@command(
    "node eligibility",
    "-disable f7476465",
    does="write",
    before_client=use_own_node,
    flags=[
        switch("enable", "let new allocations be placed on the node"),
        switch("disable", "let none be placed; those that run stay"),
        free_text("m", "why, kept in the node's events"),
        *CHOICE_FLAGS,
        switch("yes", "with -filter: do not ask whether the right nodes were found"),
        *SELF_FLAGS,
        switch("json", "write the server's answer"),
    ],
)
async def _set_eligibility(session: Session, client: Client, *nodes: NodeName) -> None:
    """Allow or forbid new allocations on nodes."""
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
    error_prefix="Error evaluating node",
)
async def _evaluate(session: Session, client: Client, node: str) -> None:
    """Create evaluations for the jobs that concern a node."""
    found = await find_node(session, client, node)
    written = await client.nodes.evaluate(found.value.id)
    if session.args.json:
        session.console.output(as_json(encode_json(written)))
        return
    lines = [f'Node "{found.value.id}" evaluated']
    lines += [f'Created eval ID: "{eval_id}"' for eval_id in written.eval_ids or ()]
    if not written.eval_ids:
        lines.append("Nothing on it needs an evaluation")
    session.console.output("\n".join(lines))


@command(
    "node give-up",
    "f7476465",
    does="destroy",
    flags=[switch("yes", "without <node>: do not ask whether all are dead")],
    error_prefix="Error giving up nodes",
)
async def _give_up(session: Session, client: Client, *nodes: NodeName) -> None:
    """Stop waiting for silent nodes, and reschedule their work.

    Declares the named nodes dead. Without names, lists all silent nodes that the
    servers are waiting for, and asks.
    """
    found = [
        await find_node(session, client, one, prefers_living=False) for one in nodes
    ]
    chosen = [one.value.id for one in found]
    if not nodes:
        stubs = await client.nodes.list(Query(consistent=True))
        doubted = [one for one in stubs if one.doubted_until]
        if doubted and not session.args.yes:
            session.console.output(f"{stub_table(doubted, verbose=False)}\n")
            doing = f"give up {counted(len(doubted), 'node')}"
            confirm(session, doing, "Canceling give-up")
        chosen = [one.id for one in doubted]
    given_up = (await client.nodes.give_up(chosen)).node_ids
    lines = [f'Node "{one}" given up' for one in given_up]
    others = [one for one in chosen if one not in given_up]
    lines += [f'Node "{one}" is not in doubt' for one in others]
    session.console.output("\n".join(lines) or "No node is in doubt")
    for node_id in others if nodes else ():
        node = await client.nodes.read(node_id, Query(consistent=True))
        if not node.is_silent:
            raise CommandError(f'Node "{node_id}" is {node.status}, and keeps its work')


@command(
    "node purge",
    "-yes f7476465",
    does="destroy",
    flags=[
        free_text("m", "why, shown in the event stream"),
        *CHOICE_FLAGS,
        switch("yes", "do not ask whether the right nodes were found"),
        switch("json", "write the server's answer"),
    ],
)
async def _purge(session: Session, client: Client, *nodes: NodeName) -> None:
    """Remove nodes from the cluster.

    An agent that still runs stops its tasks, and joins again if it is allowed to.
    """
    doing = "Error purging node"
    check_choice(session, nodes, NODES_OR_FILTER)
    reason = session.args.m or ""
    # Of two nodes with one name, a purge is hardly meant for the living node.
    choice = await choose_nodes(
        session,
        client,
        nodes,
        doing,
        prefers_living=False,
        may_guess=not session.args.yes,
        may_be_empty=True,
    )
    with error_prefix(doing):
        counts = {
            one.id: await _name_losses(session, client, one) for one in choice.nodes
        }
    choice.confirm("purge", "Canceling purge", counts)

    async def purge(shown: Node) -> NodeWritten:
        cas = session.args.cas
        if cas is None and choice.needs_confirmation:
            # A node that has come back since the question must stay, so it gets the old index.
            # That index will not do for all: each renewal of a condition moves it.
            now = await client.nodes.read(shown.id)
            cas = now.modify_index if now.status == shown.status else shown.modify_index
        return await client.nodes.purge(shown.id, reason=reason, cas=cas)

    await choice.write(doing, purge, "purged")


async def _name_losses(session: Session, client: Client, node: Node) -> int:
    """Warn of the disks that would be lost with the node, and count the work that may still run.

    Unlike a list of allocations, a forced drain's plan counts those that the token cannot read.
    """
    if node.external:
        return 0
    try:
        plan = await client.nodes.drain_view(node.id, DrainSpec(deadline=-1))
    except ResponseError as error:
        if error.status == HTTPStatus.NOT_FOUND:
            return 0  # the purge says so
        if error.status != HTTPStatus.METHOD_NOT_ALLOWED:
            raise
        # Nomad's servers have no such plan.
        listed = await client.nodes.allocations(node.id)
        return sum(one.client_status not in CLIENT_TERMINAL for one in listed)
    for line in lost_disks(plan, f'node "{node.name}"'):
        session.console.error(f"Warning: {line}")
    groups = plan.groups or ()
    return sum(len(one.moving) + len(one.next) + len(one.waiting) for one in groups)
