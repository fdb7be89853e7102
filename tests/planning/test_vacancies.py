"""Tests which changes count as freed capacity, for which blocked evaluations wait."""

import pytest

from nodestate.model.node import NodeStatus
from nodestate.planning.vacancies import Endings, Vacancies, find_vacancies
from tests.planning.clusters import Cluster, roomy
from tests.planning.test_rollout_stories import Story
from tests.planning.works import group, job, node
from tests.steps import finish


@pytest.fixture
def cluster():
    """Two nodes, and a job that runs on one of them."""
    made = Cluster().add(roomy(1)).register(job(group(count=1))).settle().obey()
    return made.add(roomy(2, scheduling_eligibility="ineligible")).set_eligibility(
        2, "ineligible"
    )


def found(cluster, after_index):
    return finish(find_vacancies(cluster.state, after_index))


def test_a_node_that_registers_is_a_vacancy(cluster):
    before = cluster.index
    cluster.add(roomy(3))

    assert found(cluster, before) == Vacancies(before + 1, {node(3).id: before + 1})
    assert found(cluster, before + 1) == Vacancies(0, {})


def test_an_ineligible_or_down_node_is_no_vacancy(cluster):
    before = cluster.index
    cluster.set_eligibility(2, "eligible").set_eligibility(2, "ineligible")
    cluster.set_status(1, NodeStatus.DOWN)

    assert found(cluster, before) == Vacancies(0, {})


@pytest.mark.parametrize(
    ("status", "has_room"), [("complete", True), ("failed", True), ("running", False)]
)
def test_an_allocation_makes_a_vacancy_only_when_its_agent_reports_its_end(
    cluster, status, has_room
):
    """An allocation that only the servers want to stop makes no room."""
    before = cluster.index
    cluster.deregister().settle()
    assert found(cluster, before) == Vacancies(0, {})
    (one,) = cluster.on(1)
    before = cluster.index
    cluster.report(one, client_status=status, client_description="so it is")

    vacancies = found(cluster, before)

    assert vacancies == (
        Vacancies(before + 1, {node(1).id: before + 1})
        if has_room
        else Vacancies(0, {})
    )


def test_an_allocation_that_ends_on_an_ineligible_node_makes_no_vacancy(cluster):
    (one,) = cluster.on(1)
    cluster.set_eligibility(1, "ineligible")
    before = cluster.index
    cluster.report(one, client_status="complete")

    assert found(cluster, before) == Vacancies(0, {})


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(5))
def test_cached_allocation_endings_give_the_same_vacancies_as_a_full_scan(seed):
    story, endings = Story(seed), Endings()
    story.collect = lambda: None  # a removed allocation is remembered, which is no loss
    for _ in range(40):
        story.happen()
        story.lead()
        after_index = story.index - story.rng.randrange(10)

        remembered = finish(find_vacancies(story.state, after_index, endings))

        assert remembered == finish(find_vacancies(story.state, after_index))
