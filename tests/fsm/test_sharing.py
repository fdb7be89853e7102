"""Tests that equal parts of allocations share one object, and that this changes no
byte of a record.
"""

import msgspec
import pytest
from hypothesis import given, settings, strategies as st

from nodestate.fsm import sharing
from nodestate.model.allocation import (
    Allocation,
    AllocMetric,
    NodeScore,
    TaskEvent,
    TaskState,
)
from nodestate.model.encoding import JSON, MSGPACK
from tests.fsm.saving import load, pieces_of
from tests.planning.clusters import Cluster, roomy
from tests.planning.works import group, job

WORDS = st.sampled_from(["", "a", "b"])
FLOATS = st.sampled_from([0.0, -0.0, 1.0])
COUNTS = st.none() | st.dictionaries(WORDS, st.integers(0, 1))
COUNTED = [
    "nodes_available",
    "class_filtered",
    "constraint_filtered",
    "class_exhausted",
    "dimension_exhausted",
]
SCORES = st.builds(
    NodeScore, node_id=WORDS, scores=st.dictionaries(WORDS, FLOATS), norm_score=FLOATS
)
EVENTS = st.builds(
    TaskEvent, type=WORDS, details=st.none() | st.dictionaries(WORDS, WORDS)
)
ALLOCATIONS = st.builds(
    Allocation,
    job_id=WORDS,
    create_index=st.integers(0, 2),
    metrics=st.builds(
        AllocMetric,
        **dict.fromkeys(COUNTED, COUNTS),
        nodes_in_pool=st.sampled_from([msgspec.UNSET, 0, 1]),
        score_meta_data=st.lists(SCORES, max_size=3).map(tuple),
    ),
    task_states=st.dictionaries(
        WORDS, st.builds(TaskState, events=st.lists(EVENTS, max_size=2).map(tuple))
    ),
)


@pytest.mark.slow
@pytest.mark.parametrize("share", [sharing.share_loaded, sharing.share_placed])
@settings(max_examples=50)
@given(st.lists(ALLOCATIONS, max_size=4))
def test_sharing_changes_no_byte(share, allocations):
    before = JSON.encode(allocations), MSGPACK.encode(allocations)

    for one in allocations:
        share(one)

    assert (JSON.encode(allocations), MSGPACK.encode(allocations)) == before


@pytest.mark.parametrize("is_loaded", [False, True])
def test_allocations_of_a_group_share_their_resources_and_texts(is_loaded):
    cluster = Cluster().add(*(roomy(number, cpu=10_000) for number in range(5)))
    cluster.register(job(group(count=50))).settle()
    for one in list(cluster.state.allocations.values()):
        events = (TaskEvent(type="Started", details={"of": "".join("all")}),)
        cluster.report(
            one, client_status="running", task_states={"app": TaskState(events=events)}
        )
    state = load(pieces_of(cluster.state)) if is_loaded else cluster.state
    allocations = list(state.allocations.values())

    def objects(part):
        return len({id(part(one)) for one in allocations})

    assert len(allocations) == 50
    assert objects(lambda one: one.allocated_resources) == 1
    assert objects(lambda one: one.job_id) == 1
    assert objects(lambda one: one.metrics.score_meta_data[0].scores) < 25
    assert objects(lambda one: one.metrics.nodes_available) == 1
    assert objects(lambda one: one.task_states["app"].events[0].details) == 1
    assert all(key is one.id for key, one in state.allocations.items())


@pytest.mark.parametrize("share", [sharing.share_loaded, sharing.share_placed])
@pytest.mark.parametrize("name", [*COUNTED, "nodes_in_pool"])
def test_allocations_with_equal_metrics_share_their_counts(monkeypatch, share, name):
    monkeypatch.setattr(sharing, "_atoms", {})
    monkeypatch.setattr(sharing, "_parts", {})
    metrics = AllocMetric(**{name: {"cpu": 7} if name in COUNTED else 5000})
    sent = MSGPACK.encode([Allocation(metrics=metrics)] * 2)
    first, second = msgspec.msgpack.decode(sent, type=list[Allocation])

    share(first)
    share(second)

    assert getattr(first.metrics, name) is getattr(second.metrics, name)


def placed_score(node_id="node", score=0.0):
    own = NodeScore(node_id=node_id, scores={"binpack": score})
    allocation = Allocation(metrics=AllocMetric(score_meta_data=(own,)))
    sharing.share_placed(allocation)
    return allocation.metrics.score_meta_data[0]


def test_placements_share_the_score_of_a_node_until_it_changes(monkeypatch):
    monkeypatch.setattr(sharing, "_scores", {})
    monkeypatch.setattr(sharing, "_last_scores", {})
    first, other = placed_score(), placed_score("other")

    assert placed_score() is first
    assert other.node_id == "other"
    assert other.scores is first.scores
    changed = placed_score(score=-0.0)
    assert repr(changed.scores["binpack"]) == "-0.0"
    assert placed_score(score=-0.0) is changed
    assert placed_score("".join("node"), 0.5).node_id is changed.node_id


def test_scores_with_the_same_parts_keep_their_own_means():
    parts = {"binpack": 0.125}
    scores = tuple(NodeScore(scores=parts, norm_score=mean) for mean in (0.25, 0.5))
    metrics = AllocMetric(score_meta_data=scores)

    sharing.share_placed(Allocation(metrics=metrics))

    assert metrics.score_meta_data == scores


@pytest.mark.parametrize("share", [sharing.share_loaded, sharing.share_placed])
def test_the_sharing_caches_are_bounded(monkeypatch, share):
    monkeypatch.setattr(sharing, "_last_scores", {})
    monkeypatch.setattr(sharing, "NODES_MAX", 30)
    monkeypatch.setattr(sharing, "ATOMS_MAX", 30)
    monkeypatch.setattr(sharing, "PARTS_MAX", 30)
    for number in range(200):
        metrics = AllocMetric(
            nodes_available={"dc": number},
            score_meta_data=(NodeScore(node_id=str(number), norm_score=number / 2),),
        )
        share(Allocation(metrics=metrics, create_index=number))

    kept = sharing._atoms, sharing._parts, sharing._scores, sharing._last_scores
    assert max(map(len, kept)) < 60
