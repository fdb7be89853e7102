"""Equal parts of allocations are one object, and no byte of a record changes by that."""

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
        nodes_available=st.none() | st.dictionaries(WORDS, st.integers(0, 1)),
        score_meta_data=st.lists(SCORES, max_size=3).map(tuple),
    ),
    task_states=st.dictionaries(
        WORDS, st.builds(TaskState, events=st.lists(EVENTS, max_size=2).map(tuple))
    ),
)


@settings(max_examples=50)
@given(st.lists(ALLOCATIONS, max_size=4))
def test_sharing_changes_no_byte(allocations):
    before = JSON.encode(allocations), MSGPACK.encode(allocations)

    for one in allocations:
        sharing.share_loaded(one)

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
    assert objects(lambda one: one.metrics.nodes_available) == 1
    assert objects(lambda one: one.task_states["app"].events[0].details) == 1
    assert all(key is one.id for key, one in state.allocations.items())


def test_what_is_remembered_is_bounded(monkeypatch):
    monkeypatch.setattr(sharing, "ATOMS_MAX", 30)
    monkeypatch.setattr(sharing, "PARTS_MAX", 30)
    for number in range(200):
        metrics = AllocMetric(
            nodes_available={"dc": number},
            score_meta_data=(NodeScore(node_id=str(number), norm_score=number / 2),),
        )
        sharing.share_loaded(Allocation(metrics=metrics, create_index=number))

    assert max(map(len, (sharing._atoms, sharing._parts, sharing._scores))) < 60
