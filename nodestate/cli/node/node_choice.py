"""The nodes that a command acts on: one, several, or those that match `-filter`."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Annotated, Final

import msgspec

from nodestate.cli.flags import Flag
from nodestate.cli.lookup import confirm, find_node, own_node_id, searchable
from nodestate.cli.session import CommandError, Session, as_json, error_prefix
from nodestate.cli.terminal import columns, counted, on_one_line, short_id
from nodestate.client import Client, Read
from nodestate.model.encoding import encode_json
from nodestate.model.node import Node
from nodestate.wire.nodes import NodeWritten

NodeName = Annotated[str, "<node>..."]
NODES_OR_FILTER: Final = "This command takes one or more nodes, or -filter"


CHOICE_FLAGS: Final = [
    Flag("filter", "<expression>", "all nodes that match, in place of <node>"),
    Flag("cas", "<index>", "only if the node has this ModifyIndex", kind=int),
]


def check_choice(session: Session, names: Sequence[str], missing: str) -> None:
    """Refuse the command unless it chooses nodes in exactly one way: names, `-filter` or `-self`.

    `missing` is the error's text if no node is chosen.
    """
    args = session.args
    is_self = getattr(args, "self", False)
    if args.filter and (names or is_self):
        raise session.refuse("-filter cannot be combined with naming a node")
    if not args.filter and bool(names) == is_self:
        raise session.refuse(missing)
    if args.cas is not None and (args.filter or len(names) > 1):
        raise session.refuse("-cas is the index of one node: name only that node")


class NodeChoice(msgspec.Struct, frozen=True):
    """The nodes that a command acts on, without duplicates, and the steps to confirm and write.

    `names` is what the user typed to name the nodes; it is empty with `-filter`.
    """

    session: Session
    reads: Sequence[Read[Node]]
    names: Sequence[str]

    @property
    def nodes(self) -> list[Node]:
        return [read.value for read in self.reads]

    @property
    def is_single(self) -> bool:
        """Say whether exactly one node was named.

        This is false for a filter with one match, so a filter's output always has the same form.
        """
        return len(self.names) == 1

    @property
    def needs_confirmation(self) -> bool:
        """Say whether to ask: not if `-yes` is given, or each node was named by its full id."""
        typed = {searchable(name).lower() for name in self.names}
        ids = {node.id.lower() for node in self.nodes}
        return not self.session.args.yes and typed != ids

    def confirm(
        self, doing: str, cancelled: str, work_counts: Mapping[str, int] | None = None
    ) -> None:
        """Ask the user to confirm, if that is needed; raise `DeclinedError` if the user declines.

        `work_counts` has, by node id, how many allocations the change would end.
        """
        session, nodes = self.session, self.nodes
        if not (nodes and self.needs_confirmation):
            return
        if self.is_single:
            (node,) = nodes
            doing += f' node "{node.id}" ({on_one_line(node.name)})'
            if work_counts is not None:
                doing += f", which is {node.status}"
                if count := work_counts[node.id]:
                    doing += f", and lose its {counted(count, 'allocation')}"
                else:
                    doing += " and has no allocations"
            confirm(session, doing, cancelled)
            return
        rows = [["ID", "DC", "Name", "Eligibility", "Status"]]
        rows += [
            [
                short_id(one.id, verbose=False),
                one.datacenter,
                one.name,
                one.scheduling_eligibility,
                one.status,
            ]
            for one in nodes
        ]
        if work_counts is not None:
            cells = ["Allocs To Lose", *(str(work_counts[one.id]) for one in nodes)]
            rows = [[*row, cell] for row, cell in zip(rows, cells, strict=True)]
        session.console.output(f"{columns(rows)}\n")
        confirm(session, f"{doing} {counted(len(nodes), 'node')}", cancelled)

    async def write(
        self, doing: str, write: Callable[[Node], Awaitable[NodeWritten]], done: str
    ) -> list[NodeWritten]:
        """Write to one node after the other, and stop at the first failure.

        `done` ends each node's line, and "" prints none. `-json` prints the answers instead.
        """
        console, is_json = self.session.console, self.session.args.json
        answers: list[NodeWritten] = []
        console.begin_changes()
        for node in self.nodes:
            place = f'node "{node.id}", {len(answers)} of {len(self.reads)} done'
            with error_prefix(doing if self.is_single else f"{doing} ({place})"):
                answers.append(await write(node))
            if done and not is_json:
                console.output(f'Node "{node.id}" {done}')
        if is_json:
            shown = answers[0] if self.is_single else answers
            console.output(as_json(encode_json(shown)))
        elif not answers:
            console.output("No node had to be changed")
        console.end_changes()
        return answers


async def choose_nodes(
    session: Session,
    client: Client,
    names: Sequence[str],
    doing: str,
    *,
    prefers_living: bool = True,
    may_guess: bool = False,
    may_be_empty: bool = False,
) -> NodeChoice:
    """Find all the nodes before any is changed, so that a wrong name changes nothing.

    `prefers_living` and `may_guess` are those of `find_node`.
    """
    args = session.args
    with error_prefix(doing):
        if args.filter:
            stubs = await client.nodes.list(filter=args.filter)
            stubs.sort(key=lambda stub: (stub.name, stub.id))
            reads = [await client.nodes.read(stub.id).answer() for stub in stubs]
        elif not names:  # a node's secret may read its node, but not list nodes
            names = [await own_node_id(session, client)]
            reads = [await client.nodes.read(names[0]).answer()]
        else:
            reads = [
                await find_node(
                    session,
                    client,
                    name,
                    prefers_living=prefers_living,
                    may_guess=may_guess,
                )
                for name in names
            ]
    if not (reads or may_be_empty):
        raise CommandError("No nodes match the filter")
    return NodeChoice(
        session, list({one.value.id: one for one in reads}.values()), names
    )
