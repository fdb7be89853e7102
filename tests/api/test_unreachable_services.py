"""Unreachable instances leave the healthy answers, unless the service has no others."""

import asyncio

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from nodestate.calls import services as registry
from nodestate.fsm.state import State
from nodestate.model.command import SuspectNodes
from tests.api.test_service_health import look_up, offer, watch
from tests.build import new_state
from tests.fsm.work import instance


def suspect(api):
    keys = tuple(api.replica.state().nodes)
    api.replica.apply(SuspectNodes(at_ns=1, keys=keys, seed=b"s" * 16))


def state_with(*healths, **last):
    """Return a state whose service has these instances; ports count from 0."""
    state = new_state()
    for port, health in enumerate(healths):
        status = "passing" if health == "unreachable" else health
        one = replace(instance("a"), id=str(port), port=port, service_name="http")
        one = replace(one, health=health, check_status=status)
        state.put(
            State.services, replace(one, **last) if port == len(healths) - 1 else one
        )
    return state


def read(state, *page, **shown):
    shown = registry.Shown(**{"only_healthy": True} | shown)
    found = registry.instances_of(state, "default", "http", *page, shown=shown)
    return {one.port: one.health for one in found}


@pytest.mark.parametrize(
    ("healths", "answer"),
    [
        (["unreachable", "passing"], {1: "passing"}),
        (["unreachable", UNSET], {1: UNSET}),
        (["unreachable", "critical", "unreachable"], {0: "passing", 2: "passing"}),
        (["unreachable", "disconnected", "stopping", "pending"], {0: "passing"}),
    ],
)
def test_unreachable_instances_are_served_only_without_a_healthy_one(healths, answer):
    assert read(state_with(*healths)) == answer


def test_a_page_goes_by_the_whole_service():
    state = state_with("passing", "unreachable", "unreachable")

    assert read(state, "1", 1) == {}
    assert read(state, "1", 1, only_healthy=False) == {1: "unreachable"}


def test_a_task_keeps_its_instances_beside_those_of_consul_which_it_is_not_shown():
    state = state_with("unreachable", "passing", provider="consul")

    assert read(state) == {1: "passing"}
    assert read(state, is_for_task=True) == {0: "passing"}


@pytest.mark.parametrize("only_healthy", [False, True])
def test_any_instance_that_returns_is_news_for_a_choice_of_kept_ones(only_healthy):
    state, choice = state_with(*["unreachable"] * 4), registry.Choice(1, "key")
    shown = registry.Shown(only_healthy)

    concern = registry.interest_in("default", "http", choice, shown).concern_in(state)

    assert all(map(concern, state.services.values()))


@pytest.mark.parametrize(
    ("query", "ports"),
    [
        ("healthy", [0, 2]),
        ("healthy&per_page=1", [0]),
        ("healthy&choose=2|a", [0, 2]),
        ("filter=Health+==+passing", [0]),
    ],
)
async def test_a_service_whose_nodes_are_all_suspected_is_answered_as_before(
    api, query, ports
):
    for port, status in enumerate(["passing", "critical", ""]):
        await offer(api, port, status)

    suspect(api)

    assert sorted((await api.get(f"/v1/service/http?{query}")).each("Port")) == ports
    assert (await api.get("/v1/services/failing")).each("Count") == [3]


async def test_a_node_that_looks_a_service_up_gets_the_kept_instances_as_healthy(api):
    await offer(api, 0)
    waiting = await watch(api, "default.http")

    suspect(api)

    async with asyncio.timeout(10):
        answers = await waiting, await look_up(api, {"default.http": 0})
    for answer in answers:
        (one,) = answer.json["Names"]["default.http"]["Instances"]
        assert one["Health"] == "passing"
