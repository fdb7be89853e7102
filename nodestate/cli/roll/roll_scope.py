"""Lists the nodes that matter to a roll: all ordinary nodes, and the external nodes that it rolls.

An inventory may have 100,000 external nodes, so the servers are asked to leave the others out.
"""

from collections.abc import Set as AbstractSet
from http import HTTPStatus
from typing import Final

from nodestate.client import Query, Read
from nodestate.client.nodes import Nodes
from nodestate.errors import RequestError, ResponseError
from nodestate.languages.query.filters import compile_filter
from nodestate.wire.node_shapes import FilteredNode
from nodestate.wire.nodes import NodeStub

IDS_IN_FILTER_MAX: Final = 200
"""How many ids of external nodes fit into a filter expression. If a roll has more, the servers send
all external nodes, and the others are left out here."""
_ID_END_LENGTH: Final = 8
"""How many characters from the end of each id go into the filter. Sequential or time-based ids
differ most at their end."""
_ORDINARY: Final = "External != true"


async def matching(nodes: Nodes, query: Query, expression: str) -> list[NodeStub]:
    """Return the nodes that match `-filter`; external nodes only if the filter tests `External`."""
    try:
        fields = compile_filter(expression, FilteredNode).fields
    except RequestError:
        # Send the filter anyway: the server either reports the error, or is newer and knows more
        # fields.
        found = await nodes.list(query, filter=expression)
    else:
        if "External" in fields:
            return await nodes.list(query, filter=expression)
        found = (await _list_narrowed(nodes, query, expression, _ORDINARY)).value
    return [one for one in found if not one.external]


class Scope:
    """The set of nodes that a roll reads from the servers.

    It has all ordinary nodes, and each external node that is in `external_ids` or held by `owner`.
    """

    def __init__(
        self, nodes: Nodes, owner: str, external_ids: AbstractSet[str]
    ) -> None:
        self._nodes = nodes
        self._owner = owner
        self._external_ids = external_ids
        self._narrowing = f"{_ORDINARY} or Holds is not empty"
        if len(external_ids) > IDS_IN_FILTER_MAX:
            self._narrowing = ""
        elif external_ids:
            ends = sorted(one[-_ID_END_LENGTH:] for one in external_ids)
            self._narrowing += f' or ID matches "({"|".join(ends)})$"'

    async def read(
        self, query: Query, expression: str = ""
    ) -> tuple[list[NodeStub], int]:
        """Return the nodes in the scope that match a filter, and the list's index."""
        found = await _list_narrowed(self._nodes, query, expression, self._narrowing)
        return [one for one in found.value if self._has(one)], found.index

    def _has(self, node: NodeStub) -> bool:
        if not node.external or node.id in self._external_ids:
            return True
        return any(hold.owner == self._owner for hold in node.holds)


async def _list_narrowed(
    nodes: Nodes, query: Query, expression: str, narrowing: str
) -> Read[list[NodeStub]]:
    """List the nodes that match `expression`, and also `narrowing` if the server accepts that.

    Both filters together may be too long for the server.
    """
    both = " and ".join(f"({one})" for one in (expression, narrowing) if one)
    try:
        return await nodes.list(query, filter=both).answer()
    except ResponseError as error:
        if error.status != HTTPStatus.BAD_REQUEST:
            raise
    return await nodes.list(query, filter=expression).answer()
