"""What each operation does to a node, as far as checkers care: one small table.

A state is a text of `history.node_state`, or `ABSENT`. The model is written from Nomad's
documentation and not from the state machine, which a test compares it with.
"""

import itertools
from collections.abc import Mapping
from typing import Final, NamedTuple

from cluster.history import ABSENT, Answer, Verb, node_state
from nodestate.model.node import ELIGIBLE, INELIGIBLE, NodeStatus


class Step(NamedTuple):
    """The node after an operation, how that is answered, and if the node is modified."""

    after: str
    answer: Answer
    is_change: bool


class _Node(NamedTuple):
    status: str
    eligibility: str
    drains: bool

    @property
    def state(self) -> str:
        return node_state(self.status, self.eligibility, drains=self.drains)


_NODES: Final = {
    node.state: node
    for node in itertools.starmap(
        _Node, itertools.product(NodeStatus, (ELIGIBLE, INELIGIBLE), (False, True))
    )
}
STATES: Final = (ABSENT, *_NODES)


def _step(verb: Verb, state: str) -> Step:
    """Work out one step; registrations are of nodes that say that they are ready."""
    node = _NODES.get(state)
    if verb is Verb.REGISTER:
        node = node or _Node(NodeStatus.READY, ELIGIBLE, drains=False)
        return Step(node._replace(status=NodeStatus.READY).state, Answer.DONE, True)
    if node is None:
        is_asked = verb not in {Verb.MISS, Verb.END_DRAIN, Verb.OTHER}
        return Step(state, Answer.ABSENT if is_asked else Answer.DONE, False)
    if verb is Verb.PURGE:
        return Step(ABSENT, Answer.DONE, True)
    if verb is Verb.OPEN and node.drains:
        return Step(state, Answer.DRAINING, False)
    after = _changed(verb, node).state
    return Step(after, Answer.DONE, after != state or verb in _ALWAYS_WRITTEN)


_ALWAYS_WRITTEN: Final = {Verb.EVENT, Verb.DRAIN, Verb.UNDRAIN, Verb.CANCEL_DRAIN}
"""What modifies a node even where it leaves it as it was."""


def _changed(verb: Verb, node: _Node) -> _Node:
    match verb:
        case Verb.READY:
            return node._replace(status=NodeStatus.READY)
        case Verb.DOWN | Verb.MISS:
            return node._replace(status=NodeStatus.DOWN)
        case Verb.OPEN:
            return node._replace(eligibility=ELIGIBLE)
        case Verb.CLOSE:
            return node._replace(eligibility=INELIGIBLE)
        case Verb.DRAIN:
            return node._replace(eligibility=INELIGIBLE, drains=True)
        case Verb.UNDRAIN:
            return node._replace(eligibility=ELIGIBLE, drains=False)
        case Verb.CANCEL_DRAIN | Verb.END_DRAIN:
            return node._replace(drains=False)
        case _:
            return node


STEPS: Final[Mapping[Verb, Mapping[str, Step]]] = {
    verb: {state: _step(verb, state) for state in STATES} for verb in Verb
}
"""The step of each verb from each state."""
