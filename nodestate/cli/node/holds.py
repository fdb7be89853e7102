"""The commands `node hold add`, `release` and `list`.

A hold keeps a node ineligible for new allocations, and records who wants that, why, and until when.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from msgspec.structs import replace

from nodestate.cli.flags import Flag, boolean, duration, free_text, switch
from nodestate.cli.node.drains import start_first_of
from nodestate.cli.node.node_choice import (
    CHOICE_FLAGS,
    NODES_OR_FILTER,
    NodeChoice,
    NodeName,
    check_choice,
    choose_nodes,
)
from nodestate.cli.node.previews import warn_of_room
from nodestate.cli.session import (
    CommandError,
    Session,
    command,
    duration_flag,
    error_prefix,
    time_flag,
)
from nodestate.cli.terminal import columns, point_in_time, short_id, yes_no
from nodestate.client import Client
from nodestate.client.nodes import require_order
from nodestate.model.holds import ELIGIBILITY, hold_of, hold_text
from nodestate.model.node import ELIGIBLE, Hold, Node
from nodestate.model.text import Timestamp
from nodestate.wire.nodes import DrainSpec, NodeWritten

_HEADER: Final = ("Owner", "Since", "Until", "Draining", "Token", "Reason")


def hold_table(holds: Sequence[Hold]) -> str:
    return columns([_HEADER, *map(_row, holds)])


def _row(hold: Hold) -> list[str]:
    return [
        hold.owner,
        point_in_time(hold.since.ns),
        point_in_time(hold.until.ns) or "no end",
        yes_no(hold.drain is not None),
        hold.actor_name or short_id(hold.actor, verbose=False),
        hold.reason,
    ]


def drain_of(hold: Hold) -> DrainSpec | None:
    """Return the drain to send when a hold is written again, so that its drain continues."""
    if hold.drain is None:
        return None
    return DrainSpec(
        deadline=hold.drain.deadline,
        ignore_system_jobs=hold.drain.ignore_system_jobs,
        start_first=hold.drain.start_first is True and hold.drain.deadline >= 0,
    )


_OWNER_FLAGS: Final = [
    Flag("owner", "<name>", "whose hold it is; else USER"),
    *CHOICE_FLAGS,
    switch("yes", "with -filter: do not ask whether the right nodes were found"),
]


def _owner(session: Session) -> str:
    owner: str = session.args.owner or session.environment.get("USER", "")
    if not owner:
        raise session.refuse("-owner is required, since USER is not set")
    return owner


@command(
    "node hold add",
    "-owner oncall -for 2h -m 'packet loss' web1",
    does="write",
    json=True,
    flags=[
        *_OWNER_FLAGS,
        free_text("m", "why the node is held"),
        duration("for", "end the hold after this long"),
        Flag("until", "<time>", "end it then: 18:00, 'tomorrow 9:00', RFC 3339"),
        switch("drain", "also move the node's work away"),
        duration("deadline", "with -drain: stop what is left by then"),
        switch("ignore-system", "with -drain: leave system jobs alone"),
        boolean("start-first", "with -drain: start replacements first"),
    ],
)
async def _add(session: Session, client: Client, *nodes: NodeName) -> None:
    """Put a hold on nodes, or change your hold.

    A node with a hold gets no new allocations.
    """
    args, doing = session.args, "Error holding node"
    check_choice(session, nodes, NODES_OR_FILTER)
    owner, until, drain = _owner(session), _until(session), None
    if args.drain:
        deadline_ns = duration_flag(session, "deadline")
        drain = DrainSpec(
            deadline=deadline_ns,
            ignore_system_jobs=args.ignore_system,
            start_first=start_first_of(session),
        )
    elif args.deadline or args.ignore_system:
        raise session.refuse("-deadline and -ignore-system need -drain")
    elif args.start_first:
        raise session.refuse("-start-first needs -drain")
    choice = await choose_nodes(session, client, nodes, doing)
    if args.filter:
        choice.confirm("hold", "Canceling hold")

    def hold(node: Node, drain: DrainSpec | None) -> Awaitable[NodeWritten]:
        # The request replaces the whole hold, so repeat its drain when the hold is only extended.
        known = hold_of(node, owner) or Hold()
        return client.nodes.hold(
            node.id,
            owner,
            reason=args.m or known.reason,
            until=until,
            drain=drain or drain_of(known),
            meta=known.meta,
            cas=args.cas,
        )

    if drain is not None:
        with error_prefix(doing):  # before any node is closed
            await require_order(client.nodes, choice.nodes[0].id, drain)
        await warn_of_room(client, choice, drain)
    if drain is not None and len(choice.nodes) > 1:
        # Hold all nodes before any is drained. Otherwise allocations could move from the first node
        # to the last, and then have to move again.
        for node in choice.nodes:
            if node.scheduling_eligibility == ELIGIBLE:
                with error_prefix(f'Error closing node "{node.id}" before the drains'):
                    await hold(node, None)
    await _write(client, choice, doing, lambda node: hold(node, drain))


async def _write(
    client: Client,
    choice: NodeChoice,
    doing: str,
    write: Callable[[Node], Awaitable[NodeWritten]],
) -> None:
    """Call `write` for each chosen node, and print who holds the node afterwards."""
    session = choice.session

    async def write_and_tell(node: Node) -> NodeWritten:
        written = await write(node)
        if not session.args.json:
            session.console.output(_standing(await client.nodes.read(node.id)))
        return written

    await choice.write(doing, write_and_tell, "")


def _until(session: Session) -> Timestamp:
    until_ns, for_ns = (
        time_flag(session, "until", is_ahead=True),
        duration_flag(session, "for"),
    )
    if until_ns and for_ns:
        raise session.refuse("-for and -until are mutually exclusive")
    return Timestamp(session.clock.now_ns() + for_ns if for_ns else until_ns or 0)


@command(
    "node hold release",
    "-owner oncall web1",
    does="write",
    json=True,
    flags=[*_OWNER_FLAGS, free_text("m", "why, kept in the node's events")],
)
async def _release(session: Session, client: Client, *nodes: NodeName) -> None:
    """Release a hold on nodes.

    A node stays ineligible until its last hold is released.
    """
    args, owner, doing = session.args, _owner(session), "Error releasing hold"
    check_choice(session, nodes, NODES_OR_FILTER)
    choice = await choose_nodes(session, client, nodes, doing)
    # Releasing a node without holds succeeds, so that a script can repeat the command. But if only
    # other owners have holds, the owner is probably mistyped, and the node would stay ineligible.
    if args.filter:
        held = [one for one in choice.reads if hold_of(one.value, owner)]
        if not held and any(node.holds for node in choice.nodes):
            raise CommandError(f"{owner} has no hold on a node that matches the filter")
        choice = replace(choice, reads=held)
        choice.confirm("release", "Canceling release")
    for node in choice.nodes:
        if node.holds and hold_of(node, owner) is None:
            raise CommandError(f"{owner} has no hold. {_standing(node)}")
    await _write(
        client,
        choice,
        doing,
        lambda node: client.nodes.release_hold(
            node.id, owner, reason=args.m or "", cas=args.cas
        ),
    )


def _standing(node: Node) -> str:
    """Return a sentence that says whether the node is eligible, and if not, why."""
    if node.holds:
        return f'Node "{node.id}" is held by {"; ".join(map(hold_text, node.holds))}'
    if node.scheduling_eligibility == ELIGIBLE:
        return f'Node "{node.id}" is open'
    opens = "drain -disable" if node.is_draining else f"{ELIGIBILITY} -enable"
    advice = f"'nodestate node {opens} {node.id}' opens it"
    return f'Node "{node.id}" is closed without a hold: {advice}'


@command(
    "node hold list",
    does="read",
    json=True,
    past=True,
    flags=[Flag("owner", "<name>", "only the holds of this owner")],
    error_prefix="Error listing holds",
)
async def _list(session: Session, client: Client) -> None:
    """List the holds on all nodes."""
    owner = session.args.owner
    stubs = await client.nodes.list()
    held = [
        (stub, hold)
        for stub in sorted(stubs, key=lambda stub: stub.name)
        for hold in stub.holds
        if owner in {None, hold.owner}
    ]
    if session.wrote_json([*{stub.id: stub for stub, _ in held}.values()]):
        return
    rows = [
        [short_id(stub.id, verbose=False), stub.name, *_row(hold)]
        for stub, hold in held
    ]
    session.console.output(
        columns([("ID", "Name", *_HEADER), *rows]) if rows else "No node is held"
    )
