"""A model of what each operation does to a node, as one table of transitions.

A state is a string from `history.node_state`, or `ABSENT`. The model is written from
Nomad's documentation and our manual, not from the state machine; a test compares the two.
"""

import itertools
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from cluster.history import ABSENT, OWNER, Answer, Verb, node_state
from nodestate.model.node import ELIGIBLE, INELIGIBLE, NodeStatus


class Step(NamedTuple):
    """One transition: the next state, the answer, and whether the node is modified."""

    after: str
    answer: Answer
    is_change: bool


class _Node(NamedTuple):
    status: str
    eligibility: str
    drains: bool
    owners: tuple[str, ...] = ()

    @property
    def state(self) -> str:
        return node_state(
            self.status, self.eligibility, drains=self.drains, owners=self.owners
        )


_HELD: Final = (OWNER,)
_HELD_AND_CLOSED: Final = ("eligibility", OWNER)
"""The owners of a held node that was also made ineligible, or drained, through Nomad's API."""
_NODES: Final = {
    node.state: node
    for node in itertools.starmap(
        _Node,
        itertools.chain(
            itertools.product(NodeStatus, (ELIGIBLE, INELIGIBLE), (False, True)),
            itertools.product(NodeStatus, [INELIGIBLE], [False], [_HELD]),
            itertools.product(
                NodeStatus, [INELIGIBLE], (False, True), [_HELD_AND_CLOSED]
            ),
        ),
    )
}
STATES: Final = (ABSENT, *_NODES)


def _step(verb: Verb, state: str) -> Step:
    """Compute one transition; a registration always has the status `ready`."""
    node = _NODES.get(state)
    if verb is Verb.REGISTER:
        node = node or _Node(NodeStatus.READY, ELIGIBLE, drains=False)
        return Step(node._replace(status=NodeStatus.READY).state, Answer.DONE, True)
    if node is None:
        is_asked = verb not in _UNASKED
        return Step(state, Answer.ABSENT if is_asked else Answer.DONE, False)
    if (verb is Verb.OPEN and node.drains) or (verb in _OPENING and node.owners):
        return Step(state, Answer.DRAINING, False)
    if verb is Verb.SUSPECT:
        return Step(state, Answer.DONE, node.status != NodeStatus.DOWN)
    if verb is Verb.MOVE_DEADLINE:
        return Step(state, Answer.DONE, node.drains)
    if verb in {Verb.REPORT, Verb.EXPIRE}:
        # The node is modified, unless `condition_model` finds that no condition has changed.
        return Step(state, Answer.DONE, True)
    if verb is Verb.PURGE:
        return Step(ABSENT, Answer.DONE, True)
    after = _with_holds(verb, node)._replace(**_CHANGES.get(verb, {})).state
    return Step(after, Answer.DONE, after != state or verb in _ALWAYS_WRITTEN)


def _with_holds(verb: Verb, node: _Node) -> _Node:
    if verb is Verb.HOLD and not node.owners:
        owners = _HELD if node.eligibility == ELIGIBLE else _HELD_AND_CLOSED
        return node._replace(eligibility=INELIGIBLE, owners=owners)
    if verb is Verb.RELEASE and node.owners:
        eligibility = ELIGIBLE if node.owners == _HELD else INELIGIBLE
        return node._replace(eligibility=eligibility, owners=())
    if verb in {Verb.CLOSE, Verb.DRAIN} and node.owners:
        return node._replace(owners=_HELD_AND_CLOSED)
    return node


_UNASKED: Final = {
    Verb.EXPIRE,
    Verb.SUSPECT,
    Verb.MISS,
    Verb.END_DRAIN,
    Verb.MOVE_DEADLINE,
    Verb.OTHER,
}
_OPENING: Final = {Verb.OPEN, Verb.UNDRAIN, Verb.PURGE}
_ALWAYS_WRITTEN: Final = {
    Verb.EVENT,
    Verb.HOLD,
    Verb.DRAIN,
    Verb.UNDRAIN,
    Verb.CANCEL_DRAIN,
}
"""Verbs that raise a node's modify index even if its modelled state is unchanged."""
_CHANGES: Final[Mapping[Verb, Mapping[str, Any]]] = {
    Verb.READY: {"status": NodeStatus.READY},
    Verb.DOWN: {"status": NodeStatus.DOWN},
    Verb.INITIALIZING: {"status": NodeStatus.INITIALIZING},
    Verb.MISS: {"status": NodeStatus.DOWN},
    Verb.OPEN: {"eligibility": ELIGIBLE},
    Verb.CLOSE: {"eligibility": INELIGIBLE},
    Verb.DRAIN: {"eligibility": INELIGIBLE, "drains": True},
    Verb.UNDRAIN: {"eligibility": ELIGIBLE, "drains": False},
    Verb.CANCEL_DRAIN: {"drains": False},
    Verb.END_DRAIN: {"drains": False},
}
STEPS: Final[Mapping[Verb, Mapping[str, Step]]] = {
    verb: {state: _step(verb, state) for state in STATES} for verb in Verb
}
"""The step of each verb from each state."""
