"""Tests that node versions which the history stores as patches come back unchanged,
with the same diffs.
"""

import msgspec
from hypothesis import given, strategies as st
from msgspec.structs import replace

from nodestate.history.differences import differences
from nodestate.history.kinds import KINDS
from nodestate.history.patches import WHOLE_EVERY, Undoing, compared, make_patches
from nodestate.model.encoding import MSGPACK
from nodestate.model.node import (
    NODE_EVENTS_MAX,
    Condition,
    DrainStrategy,
    Hold,
    NodeEvent,
    NodeStatus,
)
from nodestate.model.text import Timestamp
from tests.build import node
from tests.fsm.entries import N1, eligibility, register

FIELDS = [
    {},
    {"status": NodeStatus.DOWN, "status_updated_at": 5},
    {"status": NodeStatus.READY, "status_description": "back"},
    {"scheduling_eligibility": "ineligible"},
    {"drain": True, "drain_strategy": DrainStrategy(deadline=1)},
    {"meta": {"rack": "r1"}},
    {"meta": None},
    {"create_index": 7},
    {"holds": (Hold(owner="ci"),)},
    {"holds": msgspec.UNSET},
    {"conditions": {"a": Condition(until=Timestamp(1)), "b": Condition()}},
    {"conditions": {"a": Condition(until=Timestamp(2)), "b": Condition()}},
    {"conditions": {"a": Condition(until=Timestamp(3)), "b": Condition()}},
    {"conditions": {"a": Condition(until=Timestamp(3)), "c": Condition()}},
    {"conditions": {"a": Condition(until=Timestamp(4), message="m")}},
    {"conditions": msgspec.UNSET},
]
STEPS = st.tuples(st.sampled_from(FIELDS), st.sampled_from([0, 1, 1, 1, 2, 12, None]))


def stored(versions):
    made = make_patches(["n"] * (len(versions) - 1), versions[:-1], versions[1:], {})
    return [KINDS["nodes"].images.decode(MSGPACK.encode(one)) for one in made]


def undone(patches, later):
    if not patches:
        return later
    undoing = Undoing(patches[0])
    for patch in patches[1:]:
        undoing.add(patch)
    return undoing.undo(later)


@given(st.lists(STEPS, min_size=1, max_size=2 * WHOLE_EVERY))
def test_patches_reproduce_every_node_version_and_its_diff(steps):
    versions = [node()]
    for index, (fields, count) in enumerate(steps, 1):
        new = [NodeEvent(message=f"{index}.{one}") for one in range(count or 0)]
        events = (*versions[-1].events, *new)[-NODE_EVENTS_MAX:]
        events = () if count is None else events
        versions.append(
            replace(versions[-1], **fields, events=events, modify_index=index)
        )

    patches = stored(versions)

    later, chain = versions[-1], []
    for at in reversed(range(len(patches))):
        later, chain = (
            (patches[at].before, [])
            if patches[at].before
            else (later, [patches[at], *chain])
        )
        assert undone(chain, later) == versions[at]
        assert len(chain) < WHOLE_EVERY
        assert differences(*compared([patches[at]])) == differences(
            *versions[at : at + 2]
        )


def test_a_condition_renewal_is_stored_as_a_patch_without_the_whole_node():
    versions = [
        replace(node(), conditions={"a": Condition(until=Timestamp(ns))})
        for ns in (1, 2, 3)
    ]

    patches = stored(versions)

    assert [(one.before, one.after) for one in patches] == [(None, None)] * 2
    assert undone(patches, versions[-1]) == versions[0]


def test_two_changes_in_one_entry_are_compared_as_one():
    moved = replace(node(), meta={"rack": "r1"})
    versions = [node(), moved, replace(moved, status=NodeStatus.DOWN)]

    assert differences(*compared(stored(versions))) == differences(node(), versions[-1])


async def test_many_small_node_changes_read_the_same_from_the_file_as_from_memory(kept):
    kept.apply(register())
    for _ in range(3):
        for word in ("ineligible", "eligible") * 9:
            kept.apply(eligibility(word, N1))
        told = await kept.page()
        await kept.history.save(kept.index)
        assert await kept.page() == told

    await kept.check_from(1)
