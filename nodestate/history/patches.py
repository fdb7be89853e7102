"""Makes and undoes patches: the stored form of a node's change, without what stayed the same.

A node has kilobytes of facts and events, and most writes only change its status or eligibility.
Encoding the whole node would cost a fifth of such a write. So the node before a change is found by
undoing patches, starting from the next patch that has the whole node, or else from today's node.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

import msgspec
from msgspec.structs import astuple, replace

from nodestate.model.encoding import msgpack_decoder
from nodestate.model.node import (
    NODE_EVENTS_MAX,
    DrainStrategy,
    LastDrain,
    Node,
    NodeEvent,
    NodeStatus,
)
from nodestate.model.text import Timestamp

WHOLE_EVERY: Final = 16
"""The interval, in patches of one node, at which a patch stores the whole node.

This limits how many patches must be undone.
"""


class _Moving(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The fields of a node that change often, and that every patch has.

    If a field changes that patches do not cover, the whole node is stored.
    """

    status: NodeStatus
    status_description: str
    status_updated_at: int
    scheduling_eligibility: str
    drain: bool
    drain_strategy: DrainStrategy | None
    last_drain: LastDrain | None


# Slicing the tuple of a node's fields takes a third of the time of picking them by name.
_START: Final = Node.__struct_fields__.index("status")
_END: Final = _START + len(_Moving.__struct_fields__)
_REST: Final = _END + 3
assert Node.__struct_fields__[_START:_REST] == (
    *_Moving.__struct_fields__,
    *("events", "create_index", "modify_index"),
)


_EVENT: Final = msgpack_decoder(NodeEvent)


class Patch(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """One change of an existing node, in the form in which the history stores it.

    `was` and `now` are the often-changing fields before and after the change. `dropped` are the
    oldest events, which the change removed, and `added` are the new events. `before` and `after`
    are the whole node, which only some patches have.
    """

    modify_index: int
    """The node's `modify_index` before the change."""
    was: _Moving
    now: _Moving
    dropped: tuple[NodeEvent, ...]
    added: tuple[msgspec.Raw, ...]
    """The events that the change added. They stay encoded: undoing needs only their number."""
    before: Node | None = None
    after: Node | None = None
    untils: tuple[Timestamp, ...] | None = None
    """Set only if the change just renewed the node's conditions: each one's former `until`."""


def _with_untils(node: Node, untils: Iterable[Timestamp]) -> Node:
    pairs = zip((node.conditions or {}).items(), untils, strict=True)
    conditions = {name: replace(one, until=until) for (name, one), until in pairs}
    return replace(node, conditions=conditions)


def renewed_untils(before: Node, after: Node) -> tuple[Timestamp, ...] | None:
    """Return each condition's former `until` if the change only renewed conditions, else `None`."""
    was, now = before.conditions, after.conditions
    if not was or not now or was == now or len(was) != len(now):
        return None
    untils = tuple(one.until for one in was.values())
    undone = replace(_with_untils(after, untils), modify_index=before.modify_index)
    return untils if undone == before else None


def _with(node: Node, moving: _Moving, events: tuple[NodeEvent, ...]) -> Node:
    return replace(node, events=events, **msgspec.structs.asdict(moving))


def compared(patches: Sequence[Patch]) -> tuple[Node, Node]:
    """Return two nodes whose differences are those that these consecutive patches made.

    The nodes serve only for comparing: fields that did not change may be left at their defaults.
    """
    pairs = [(one.before, one.after) for one in patches if one.before and one.after]
    before, after = (pairs[0][0], pairs[-1][1]) if pairs else (Node(), Node())
    added = tuple(_EVENT.decode(event) for patch in patches for event in patch.added)
    return (
        _with(before, patches[0].was, ()),
        _with(after, patches[-1].now, added[-NODE_EVENTS_MAX:]),
    )


class Undoing:
    """Collects consecutive patches of one node, oldest first, so as to undo them all at once.

    It is for patches that lack the whole node.
    """

    __slots__ = ("_added_count", "_dropped", "_modify_index", "_untils", "_was")

    def __init__(self, first: Patch) -> None:
        self._modify_index, self._was = first.modify_index, first.was
        self._dropped, self._added_count = first.dropped, len(first.added)
        self._untils = first.untils

    def add(self, patch: Patch) -> None:
        self._dropped += patch.dropped
        self._added_count += len(patch.added)
        self._untils = self._untils or patch.untils

    def undo(self, later: Node) -> Node:
        """Return the node before the changes, given the node after them."""
        events = self._dropped + later.events
        node = _with(later, self._was, events[: len(events) - self._added_count])
        if self._untils:
            node = _with_untils(node, self._untils)
        return replace(node, modify_index=self._modify_index)


def make_patches(
    keys: Sequence[str],
    befores: Sequence[Node | None],
    afters: Sequence[Node | None],
    counts: dict[str, int],
) -> Iterator[tuple[Any, ...] | None]:
    """Yield for each change a tuple that encodes as a `Patch`, or `None` for a new node.

    `counts` counts each node's changes, and is updated: it decides which patches get the whole
    node.
    """
    for key, before, after in zip(keys, befores, afters, strict=True):
        if before is None:
            yield None
            continue
        old = astuple(before)
        moving = old[_START:_END]
        if after is None:
            counts.pop(key, None)
            yield before.modify_index, moving, moving, (), (), before
            continue
        new, was, now = astuple(after), before.events, after.events
        cut = len(was) + 1 - len(now)  # if one event was added, as is usual
        if not 0 <= cut <= len(was) or was[cut:] != now[:-1] or was == now:
            cut = _dropped_count(was, now)
        added = now[len(was) - cut :]
        patch = before.modify_index, moving, new[_START:_END], was[:cut], added
        # Each node's count starts at a different number. Otherwise nodes that change in step would
        # all be stored whole at the same time.
        count = counts[key] = counts.get(key, len(counts)) + 1
        if before.conditions and (untils := renewed_untils(before, after)):
            yield *patch, None if count % WHOLE_EVERY else before, None, untils
        elif (
            old[:_START] != new[:_START]
            or old[_REST:] != new[_REST:]
            or before.create_index != after.create_index
        ):
            yield *patch, before, after
        else:
            yield patch if count % WHOLE_EVERY else (*patch, before)


def _dropped_count(was: tuple[NodeEvent, ...], now: tuple[NodeEvent, ...]) -> int:
    cuts = range(len(was) + 1)
    return next(cut for cut in cuts if was[cut:] == now[: len(was) - cut])
