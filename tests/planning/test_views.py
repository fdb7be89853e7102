"""Tests that a view of the state reads like a copy, whatever is written while the view is open."""

import pytest

from nodestate.fsm.state import State
from nodestate.model.node import DrainStrategy
from nodestate.planning.views import JobView, JobViews
from tests import build
from tests.fsm.saving import restoring
from tests.planning.clusters import JOB, roomy
from tests.planning.rolling import running, service
from tests.planning.test_rollout_stories import Story


def read(state):
    return (
        dict(state.nodes),
        list(state.node_keys),
        list(state.draining_keys),
        dict(state.allocations),
        {key: (state.usage_of(key), state.allocations_on(key)) for key in state.nodes},
        state.job(JOB),
        state.versions_of(JOB),
        state.deployments_of(JOB),
        state.open_evaluations_of(JOB),
        state.headcount(JOB),
        state.indexes,
        state.version,
    )


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(10))
def test_a_view_reads_like_a_copy_despite_later_writes(seed):
    story, views = Story(seed), JobViews()
    for _ in range(6):
        copy = story.state.shallow_copy()
        with views.open(story.state, JOB) as view:
            for _ in range(8):
                story.happen()
                story.lead()
                assert read(view) == read(copy)
        assert not view.is_ended


def test_closing_a_view_removes_its_change_callback():
    state = Story(0).state
    callbacks = list(state.on_change)

    with JobViews().open(state, JOB):
        assert state.on_change != callbacks

    assert state.on_change == callbacks


def test_an_error_in_a_views_change_callback_raises_in_the_reader_and_fails_no_entry(
    monkeypatch,
):
    cluster = running(service())
    monkeypatch.setattr(JobView, "note", lambda *_: 1 / 0)

    with pytest.raises(ZeroDivisionError), JobViews().open(cluster.state, JOB):
        cluster.deregister()

    assert cluster.job.stop
    assert cluster.pending()


def test_views_share_the_nodes_until_one_changes():
    cluster, views = running(service()), JobViews()

    def nodes():
        with views.open(cluster.state, JOB) as view:
            return view.nodes

    first = nodes()
    cluster.register(service("new")).rest()
    assert nodes() is first
    cluster.add(roomy(77))
    assert nodes() == cluster.state.nodes != first


def test_a_restore_ends_a_view_and_later_writes_do_not_show_in_it():
    cluster = running(service())
    commands = restoring(cluster.state)
    cluster.register(service("new")).rest()
    copy = cluster.state.shallow_copy()

    with JobViews().open(cluster.state, JOB) as view:
        for command in commands:
            cluster.accept(command)
        cluster.deregister().rest().collect()

        assert view.is_ended
        assert read(view) == read(copy)


def test_a_view_has_the_drains_of_only_its_own_nodes():
    state = build.new_state()
    for number, make in enumerate([build.node, build.external_node]):
        node = make(number, drain_strategy=DrainStrategy())
        state.put_at(State.nodes, build.key(number), node)

    with JobViews().open(state, JOB) as view:
        assert view.draining_nodes() == state.draining_nodes()[:1]
