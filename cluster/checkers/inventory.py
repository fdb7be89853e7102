"""Checks external nodes, which have no agent, and the metadata that tools set on nodes."""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from nodestate.fsm.state import State
from nodestate.model.command import CollectGarbage
from nodestate.model.event import Event, StateRestored
from nodestate.model.node import Node, NodeKey
from nodestate.raft.entries import Body, Envelope

TAGS_KEPT: Final = "no tool's key of metadata is lost"
APART: Final = "external nodes have unique names, get no work, and are not collected"
APPLIED: Final = "applied-"
"""The prefix of each metadata value that a tool sets. No value is sent twice, and no key is
unset."""


class Tag(NamedTuple):
    """A metadata key, with its value, that a tool has set on a node."""

    node_id: str
    key: str
    value: str


def _tags_of(node: Node | None) -> set[Tag]:
    if node is None or not node.meta:
        return set()
    return {
        Tag(node.id, *one) for one in node.meta.items() if one[1].startswith(APPLIED)
    }


class InventoryJudge:
    """Checks external nodes and tools' metadata in the state after each entry of the log.

    Call `observe` for each entry. Each violation is passed to `blame`.
    """

    def __init__(
        self, bodies: Mapping[int, Body], blame: Callable[[str, str], None]
    ) -> None:
        self.counts: Counter[str] = Counter()
        self._bodies = bodies
        self._blame = blame
        self._before: dict[NodeKey, Node] = {}
        self._seen: set[Tag] = set()
        self._earlier_tags: set[frozenset[Tag]] = {frozenset()}

    def observe(self, index: int, state: State, events: Sequence[Event]) -> None:
        tags = frozenset(tag for one in state.nodes.values() for tag in _tags_of(one))
        if any(isinstance(one, StateRestored) for one in events):
            self.counts["tags restored"] += len(tags)
            if tags not in self._earlier_tags:
                self._blame(
                    TAGS_KEPT, f"entry {index} restores the tags of no earlier state"
                )
        else:
            for key, before in self._before.items():
                self._check_change(index, before, state.node(key))
        self._check_external(index, state)
        self._before = state.nodes.copy()
        self._seen |= tags
        self._earlier_tags.add(tags)

    def check_acknowledged(self, tags: Iterable[Tag]) -> None:
        """Check that each acknowledged tag was in some state; call after the last entry."""
        for tag in tags:
            self.counts["tags acknowledged"] += 1
            if tag not in self._seen:
                self._blame(TAGS_KEPT, f"{tag} was acknowledged, and is in no state")

    def _check_change(self, index: int, before: Node, after: Node | None) -> None:
        body = self._bodies[index]
        is_collection = isinstance(body, Envelope) and isinstance(
            body.command, CollectGarbage
        )
        if is_collection and before.external:
            self.counts["down external nodes at collections"] += before.is_silent
            if after is None:
                self._blame(APART, f"entry {index} collects {before.name}")
        if after is None or after is before:
            return
        written_keys = {tag.key for tag in _tags_of(after) - self._seen}
        kind = "external" if after.external else "ordinary"
        self.counts[f"tags of {kind} nodes"] += len(written_keys)
        for tag in sorted(_tags_of(before) - _tags_of(after)):
            if tag.key not in written_keys:
                self._blame(TAGS_KEPT, f"entry {index} loses {tag}")

    def _check_external(self, index: int, state: State) -> None:
        external = {key: one for key, one in state.nodes.items() if one.external}
        if len({one.name for one in external.values()}) < len(external):
            self._blame(APART, f"two external nodes share a name at entry {index}")
        evaluated_ids = {one.node_id for one in state.evaluations.values()}
        for key, node in external.items():
            if state.allocations_on(key) or node.id in evaluated_ids:
                self._blame(APART, f"{node.name} has work or an evaluation")
            if node.is_unreachable or node.doubted_until or key in state.node_secrets:
                self._blame(APART, f"{node.name} is treated as if it had an agent")
