"""What the servers remember of a node that has missed its heartbeats."""

import msgspec

from nodestate.model.node import LastDrain, Record


class Silence(Record, frozen=True, kw_only=True):
    """The latest time in which a node was down or disconnected; see `fsm.returns`.

    Only a node that the leader protects (`Doubts.protects`) has this record. It is in no answer of
    the API.
    """

    job_versions: dict[str, int] = msgspec.field(default_factory=dict)
    """The allocations that the node may take back, by id and sorted.

    Each has the version that its job had when the node fell silent. Empty once the node has
    returned, or was given up.
    """
    last_drain: LastDrain | None = None
    """The node's `last_drain` when it fell silent. Any other value shows a drain since then."""
    returned_ns: int = 0
    """When the node returned, 0 while it is silent."""
