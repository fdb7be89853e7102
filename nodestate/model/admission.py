"""How a node has joined, which decides whether it is trusted with tokens."""

from bisect import bisect_left
from typing import Annotated

from nodestate.model.node import Record
from nodestate.model.versions import Since


class Admission(Record, frozen=True, kw_only=True):
    """What is known of a node's agent; a node that only `node:write` vouches for has none.

    State version 5 did not record how a node joined. The next two fields are what a node
    had when that version ended, and `is_agent` follows once its agent has shown itself.
    """

    is_agent: Annotated[bool, Since(6)] = False
    had_revision: Annotated[bool, Since(6)] = False
    """It claimed to be one of Nomad's agents."""
    old_token_ids: Annotated[tuple[str, ...], Since(6)] = ()
    """The allocations whose tasks have tokens of the old form, sorted."""
    node_pool: Annotated[str, Since(6)] = ""
    """The only pool that its join token allows it."""
    is_over_http: Annotated[bool, Since(7)] = False
    """The agent joined over HTTP, so it is not Nomad's, and needs no caller's token."""

    def has_old_tokens(self, allocation_id: str) -> bool:
        position = bisect_left(self.old_token_ids, allocation_id)
        return allocation_id in self.old_token_ids[position : position + 1]
