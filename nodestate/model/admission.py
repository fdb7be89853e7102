"""How a node has joined, which decides whether it is trusted with tokens."""

from bisect import bisect_left
from typing import Annotated

from nodestate.model.node import Record
from nodestate.model.versions import Since


class Admission(Record, frozen=True, kw_only=True):
    """A record of how a node's agent has joined the cluster.

    A node that was registered with nothing but the permission `node:write` has no such record.

    State version 5 did not record how a node joined. `had_revision` and `old_token_ids` say what
    the node had when that version ended, and `is_agent` is set once its agent has proved to be one.
    """

    is_agent: Annotated[bool, Since(6)] = False
    had_revision: Annotated[bool, Since(6)] = False
    """Whether the node claimed to run Nomad's agent, by having the attribute `nomad.revision`."""
    old_token_ids: Annotated[tuple[str, ...], Since(6)] = ()
    """The allocations whose tasks have tokens of the old form, sorted."""
    node_pool: Annotated[str, Since(6)] = ""
    """The node pool to which the node's join token binds it, if any."""
    is_over_http: Annotated[bool, Since(7)] = False
    """Whether the agent joined over HTTP. A request that is forwarded to such an agent does not
    carry the requester's ACL token. Nomad's agent never joins over HTTP."""

    def has_old_tokens(self, allocation_id: str) -> bool:
        position = bisect_left(self.old_token_ids, allocation_id)
        return allocation_id in self.old_token_ids[position : position + 1]
