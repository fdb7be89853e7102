"""Planted bugs in external nodes, and in the node metadata that the servers keep."""

from typing import Any

from cluster.checkers.inventory import APART, TAGS_KEPT
from cluster.flaws.catalogue import Patches, flaw, instead_of
from cluster.scenarios.generator import INVENTORY
from nodestate.fsm import external_nodes
from nodestate.fsm.state import State


@flaw(TAGS_KEPT, INVENTORY)
@instead_of(external_nodes, "decide_keep_applied")
def registers_over_applied_keys(_real: Any, _state: Any, _key: str, sent: Any) -> Any:
    """A node's registration overwrites the metadata keys that tools have set on the node."""
    return sent, []


@flaw(APART, INVENTORY)
def takes_external_nodes_for_ordinary(patch: Patches) -> None:
    """Heartbeat timers and garbage collection treat external nodes like nodes with an agent."""
    for index in State.ordinary_nodes, State.ordinary_keys:
        patch.put(index, "_is_member", lambda _: True)
