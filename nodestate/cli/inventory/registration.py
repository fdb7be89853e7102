"""The commands `node register` and `node heartbeat`.

They serve external nodes (machines without an agent), and let a user make an agent's calls by hand.
"""

from collections.abc import Sequence
from typing import Final

from nodestate.cli.flags import Flag, duration, free_text, key_values, switch, under
from nodestate.cli.inventory.external_heartbeats import heartbeat_external
from nodestate.cli.inventory.node_files import given_machines
from nodestate.cli.inventory.pruning import NOT_PRUNED, find_unlisted, purge_unlisted
from nodestate.cli.inventory.register_plan import RegisterPlan, make_plan
from nodestate.cli.inventory.register_requests import Registrations, refusal_of
from nodestate.cli.lookup import confirm
from nodestate.cli.node.node_choice import NodeName
from nodestate.cli.session import (
    EXIT_FAILED,
    EXIT_OK,
    CommandError,
    Session,
    command,
    error_prefix,
)
from nodestate.cli.terminal import counted
from nodestate.client import Client
from nodestate.inventory.exports import Entry
from nodestate.inventory.machines import NAME, MachineList
from nodestate.model.text import format_duration, quoted

SECRET_ID_VARIABLE = "NODESTATE_SECRET_ID"  # noqa: S105  a name
RATE_LIMIT_WAIT_S_MAX: Final = 120.0
"""How long one request of an import is retried while the servers answer 429 (rate limit)."""
_REGISTERING = "Error registering node"


_SECRET_ID_FLAGS: Final = [
    Flag(
        "secret-id-file",
        "<file>|-",
        f"file with the node's secret; - reads standard input; else {SECRET_ID_VARIABLE}",
    ),
    Flag("secret-id", "<uuid>", "the secret itself; visible to others in 'ps'"),
]


def _allow_for_rate_limits(session: Session) -> None:
    if session.args.file:
        session.args.rate_limit_wait_s = RATE_LIMIT_WAIT_S_MAX


@command(
    "node register",
    "-external -name web1 -node-address 192.0.2.7 -meta rack=r1",
    does="write",
    flags=[
        Flag(
            "file",
            "<path>",
            "nodes in JSON; with -external also CSV, .xlsx, host names, a hosts file, or the "
            "output of 'ansible-inventory --list'; - reads standard input",
        ),
        switch(
            "external",
            "machines without an agent; JSON replaces the node of that name, "
            "and flags or a list change only the fields that they give",
        ),
        Flag(
            "node-address",
            "<host>",
            "an external node's IP address or host name",
            may_be_empty=True,
        ),
        duration("ttl", "an external node is down after so long without a heartbeat"),
        Flag(
            "cas",
            "<index>",
            "only if the external node has this ModifyIndex; 0: is new",
            kind=int,
        ),
        Flag("id", "<uuid>", "the node's id; a new one if unset"),
        Flag("name", "<name>", "its name; this machine's if unset"),
        Flag("datacenter", "<name>", "its datacenter (default dc1)"),
        Flag("class", "<name>", "its class", default="", may_be_empty=True),
        Flag("node-pool", "<name>", "its pool", default=""),
        Flag(
            "status",
            "<initializing|ready|down>",
            "its status; ready if unset; a known external node keeps its own",
        ),
        Flag(
            "http-addr",
            "<host:port>",
            "where its agent is reached",
            default="",
            may_be_empty=True,
        ),
        key_values(
            "attribute", "its attributes; this machine's kernel and CPU if unset"
        ),
        key_values("meta", "its metadata"),
        Flag("cpu", "<MHz>", "its CPU", default=0, kind=int),
        Flag("memory", "<MiB>", "its memory", default=0, kind=int),
        Flag("disk", "<MiB>", "its disk", default=0, kind=int),
        *_SECRET_ID_FLAGS,
        switch("json", "write the server's answer, with ids and secrets"),
        *under(
            "with -external and -file",
            key_values(
                "column",
                "the heading or number of the column with the name, address or datacenter",
            ),
            Flag("sheet", "<name>", "which sheet of a workbook to read"),
            switch("plan", "only show what would be added, changed and purged"),
            Flag(
                "prune",
                "<expression>",
                "purge the external nodes that match, and are not in the file",
            ),
            switch("yes", "with -prune: do not show the plan and ask"),
        ),
    ],
    takes="no arguments; for a list of machines, give -external -file <path>",
    error_prefix=_REGISTERING,
    before_client=_allow_for_rate_limits,
)
async def _register(session: Session, client: Client) -> int:
    """Import machines from a spreadsheet or list, or add one node.

    To import a sheet, use -external -file machines.csv, with headings such as
    name,address,rack. Columns such as rack become metadata. An external node is a
    machine without an agent; 'node probe' checks whether it is up. Without
    -external, the node is registered as its agent would register it, and goes
    down unless heartbeats follow.
    """
    args, console = session.args, session.console
    _check_plan_flags(session)
    given = given_machines(session)
    secret_id = _given_secret_id(session)
    for remark in given.remarks:
        console.error(remark)
    plan = await make_plan(session, client, given)
    for warning in plan.warnings:
        console.error(f"Warning: {warning}")
    unlisted = await find_unlisted(session, client, given, plan) if args.prune else []
    if unlisted and args.yes and not args.plan:
        _check_list_is_whole(given, len(unlisted))
    is_pruning_held = bool(unlisted and given.confirming_flags)
    if is_pruning_held:
        console.error(f"Nothing is purged until you give {given.confirming_flags}")
        unlisted = []

    if args.plan or (args.prune and not args.yes):
        has_changes = _show_plan(session, plan, unlisted)
        if args.plan:
            return EXIT_FAILED if plan.has_bad_row else EXIT_OK
        if has_changes:
            confirm(session, "make these changes", "Canceling registration")
            # The user may have taken long to answer. Plan again, to keep what others have changed
            # meanwhile.
            plan = await make_plan(session, client, given)

    sending = Registrations(session, client, plan, secret_id, is_single=given.is_single)
    is_complete = await sending.run()
    if is_complete:
        await purge_unlisted(session, client, unlisted)
    elif args.prune:
        console.error(NOT_PRUNED)
    return EXIT_OK if is_complete and not is_pruning_held else EXIT_FAILED


def _check_list_is_whole(given: MachineList, purge_count: int) -> None:
    """Refuse to purge, with nobody to see the plan, by a list that may be a failed download."""
    if given.is_one_word:
        doubt = "has only one word, so it may be a failed download"
        hint = "if that word is your only machine, give -column name=1"
    elif given.is_unended:
        doubt = "has no line end after its last line, so it may be cut off"
        hint = "if the list is whole, add the line end"
    else:
        return
    raise CommandError(
        f"The list {doubt}, and -prune would purge {counted(purge_count, 'node')}: "
        "nothing was changed",
        hint=hint,
    )


def _check_plan_flags(session: Session) -> None:
    args = session.args
    if args.plan and not args.external:
        raise session.refuse("-plan needs -external")
    if args.prune is not None and not (args.external and args.file):
        raise session.refuse("-prune needs -external and -file")
    if args.prune is not None and args.prune.strip().startswith("-"):
        # With an unset variable and no quotes, the next flag has become the filter.
        raise session.refuse(
            "-prune takes a filter; 'External == true' matches every machine"
        )
    if args.json and (args.plan or (args.prune and not args.yes)):
        raise session.refuse(
            "-json shows no plan: leave out -plan, and give -prune with -yes"
        )


def _show_plan(session: Session, plan: RegisterPlan, unlisted: Sequence[Entry]) -> bool:
    """Print the plan, and return whether it changes anything."""
    console = session.console
    console.progress("")
    for change in plan.changes:
        if change.error:
            console.error(refusal_of(change.machine, change.error))
    if plan.has_bad_row and session.args.prune:
        console.error(NOT_PRUNED)
    added, changed = plan.lines()
    purged = [f"- purge {quoted(node[NAME])}" for node in unlisted]
    unchanged_count = len(plan.counting) - len(added) - len(changed)
    summary = (
        f"Plan: {len(added)} to add, {len(changed)} to change, {len(purged)} to purge, "
        f"{unchanged_count} unchanged"
    )
    console.output("\n".join([*added, *changed, *purged, summary]))
    return bool(added or changed or purged)


def _given_secret_id(session: Session) -> str:
    args = session.args
    if args.secret_id and args.secret_id_file:
        raise session.refuse("-secret-id can't be combined with -secret-id-file")
    if args.secret_id_file:
        with error_prefix("Error reading the node's secret"):
            return session.read_text(args.secret_id_file).strip()
    return args.secret_id or session.environment.get(SECRET_ID_VARIABLE, "")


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
        free_text(
            "m",
            "with -external: why, for the history",
            stored_as="history_reason",
        ),
        switch("json", "write the server's answer"),
    ],
    error_prefix="Error sending heartbeat",
)
async def _heartbeat(session: Session, client: Client, *nodes: NodeName) -> None:
    """Send a heartbeat for a node, or for many external nodes.

    Name a node that is not external by its full id.
    """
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
            f"The node's secret must be given by {SECRET_ID_VARIABLE} or -secret-id-file; "
            "an external node needs -external"
        )
    written = await client.agents.heartbeat(node, secret_id, session.args.status)
    if not session.wrote_json(written):
        ttl = format_duration(written.heartbeat_ttl)
        session.console.output(f'Node "{node}" heartbeat accepted')
        session.console.output(f"Heartbeat TTL = {ttl}")
