"""Tests that lists of healthy instances omit unreachable ones, unless the list
would then be empty.
"""

import asyncio
from unittest.mock import patch

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from nodestate.acl.tasks import Claims
from nodestate.fsm.state import State
from nodestate.model.command import MissHeartbeats, SuspectNodes
from nodestate.server.calls import services as registry
from tests.build import group_body, new_state
from tests.fsm.work import instance
from tests.server.api.test_service_health import look_up, offer, watch
from tests.server.api.working import run_job
from tests.waiting import DEADLINE_S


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


def test_the_fallback_to_unreachable_instances_considers_the_service_and_not_the_page():
    state = state_with("passing", "unreachable", "unreachable")

    assert read(state, "1", 1) == {}
    assert read(state, "1", 1, only_healthy=False) == {1: "unreachable"}


def test_a_task_gets_unreachable_instances_if_only_consul_instances_are_healthy():
    state = state_with("unreachable", "passing", provider="consul")

    assert read(state) == {1: "passing"}
    assert read(state, is_for_task=True) == {0: "passing"}


@pytest.mark.parametrize("only_healthy", [False, True])
def test_a_blocking_choose_read_watches_every_instance_if_all_are_unreachable(
    only_healthy,
):
    state, choice = state_with(*["unreachable"] * 4), registry.Choice(1, "key")
    shown = registry.Shown(only_healthy)

    concern = registry.interest_in("default", "http", choice, shown).concern_in(state)

    assert all(map(concern, state.services.values()))


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("query", "ports"),
    [
        ("healthy", [0, 2]),
        ("healthy&per_page=1", [0]),
        ("healthy&choose=2|a", [0, 2]),
        ("filter=Health+==+passing", [0]),
    ],
)
async def test_a_service_whose_nodes_are_all_suspected_keeps_its_instances(
    api, query, ports
):
    for port, status in enumerate(["passing", "critical", ""]):
        await offer(api, port, status)

    suspect(api)

    assert sorted((await api.get(f"/v1/service/http?{query}")).each("Port")) == ports
    assert (await api.get("/v1/services/failing")).each("Count") == [3]


async def test_a_lookup_shows_a_services_only_instance_as_passing_while_its_node_is_suspected(
    api,
):
    await offer(api, 0)
    waiting = await watch(api, "default.http")

    suspect(api)

    async with asyncio.timeout(DEADLINE_S):
        answers = await waiting, await look_up(api, {"default.http": 0})
    for answer in answers:
        (one,) = answer.json["Names"]["default.http"]["Instances"]
        assert one["Health"] == "passing"


async def test_a_lookup_does_not_mark_an_instance_of_a_reachable_node_as_unheard(api):
    await offer(api, 0)

    answer = await look_up(api, {"default.http": 0})

    (one,) = answer.json["Names"]["default.http"]["Instances"]
    assert "Unheard" not in one


async def with_suspected_primary(api, *templates, **task):
    """Suspect a node whose instance has port 0. Port 1 stands for an instance that is heard."""
    (app,) = group_body()["Tasks"]
    tasks = [app | {"Templates": list(templates)} | task]
    await run_job(api, TaskGroups=[group_body(Tasks=tasks)])
    await offer(api, 0, Tags=["primary"])
    suspect(api)
    state = api.replica.state()
    (primary,) = state.services.values()
    heard = replace(
        primary, id="~", alloc_id="other", port=1, tags=(), health="passing"
    )
    state.put(State.services, heard)
    return Claims("default", "web", "grp", "app", primary.alloc_id)


def doubt(api):
    keys = tuple(api.replica.state().nodes)
    api.replica.apply(
        MissHeartbeats(at_ns=2, keys=keys, seed=b"s" * 16, doubt_ns=10**12)
    )


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("query", "ports"),
    [
        ("healthy&filter=primary+in+Tags", [0]),
        ("healthy&filter=primary+in+Tags&per_page=1&choose=1|a", [0]),
        ("filter=primary+in+Tags+and+Health+==+passing", [0]),
        ("healthy&filter=Port+!=+5", [1]),
        ("healthy&filter=Port+==+5", []),
        ("filter=Health+==+unreachable", [0]),
    ],
)
async def test_a_filtered_list_falls_back_to_unreachable_instances_if_no_healthy_instance_matches(
    api, query, ports
):
    await with_suspected_primary(api)

    assert (await api.get(f"/v1/service/http?{query}")).each("Port") == ports


READER = {"DestPath": "a", "EmbeddedTmpl": '{{ nomadService "http" }}'}


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("template", "task", "query", "ports"),
    [
        (READER, {}, "", [0, 1]),
        ({"DestPath": "a", "SourcePath": "local/b"}, {}, "", [0, 1]),
        (READER | {"ChangeMode": "noop"}, {}, "", [1]),
        (READER | {"EmbeddedTmpl": "{{ nomadServices }}"}, {}, "", [1]),
        (READER, {"Identity": {"Env": True}}, "", [1]),
        (READER, {"Identity": {"File": True}}, "", [1]),
        (READER, {}, "healthy=true", [1]),
    ],
)
async def test_an_older_agent_gets_suspected_instances_if_its_task_would_restart(
    make_api, template, task, query, ports
):
    api = await make_api(services_healthy_only=True)
    claims = await with_suspected_primary(api, template, **task)

    with patch(
        "nodestate.server.api.endpoints.services.claims_of", return_value=claims
    ):
        found = await api.get(f"/v1/service/http?{query}")

    assert found.each("Port") == ports


@pytest.mark.parametrize(
    ("query", "before", "after"),
    [
        ("", [(0, None), (1, None)], [(1, None)]),
        ("unheard=true", [(0, "suspected"), (1, None)], [(0, "doubted"), (1, None)]),
    ],
)
async def test_a_template_learns_at_once_that_a_suspected_node_is_disconnected(
    make_api, query, before, after
):
    def marks(answer):
        return [(one["Port"], one.get("Unheard")) for one in answer.json]

    api = await make_api(services_healthy_only=True)
    claims = await with_suspected_primary(api, READER)
    path = f"/v1/service/http?{query}"

    with patch(
        "nodestate.server.api.endpoints.services.claims_of", return_value=claims
    ):
        first = await api.get(path)
        async with asyncio.timeout(DEADLINE_S):
            second = await api.read_during(
                f"{path}&index={first.index}", lambda: doubt(api)
            )

    assert (marks(first), marks(second)) == (before, after)


async def test_a_first_blocking_read_reports_a_disconnect_since_its_index(api):
    await with_suspected_primary(api)
    path = "/v1/service/http?healthy&unheard=true"
    first = await api.get(path)
    doubt(api)

    async with asyncio.timeout(DEADLINE_S):
        second = await api.get(f"{path}&index={first.index}")

    assert second.json[0]["Unheard"] == "doubted"


async def test_a_lookup_learns_at_once_that_a_suspected_node_is_disconnected(api):
    await offer(api, 0)
    suspect(api)
    waiting = await watch(api, "default.http")

    doubt(api)

    async with asyncio.timeout(DEADLINE_S):
        (one,) = (await waiting).json["Names"]["default.http"]["Instances"]
    assert (one["Health"], one["Unheard"]) == ("passing", "doubted")


async def test_instances_marked_unheard_do_not_count_towards_the_choose_parameters_number(
    api,
):
    await with_suspected_primary(api)

    answers = [
        (await api.get(f"/v1/service/http?healthy&unheard=true&choose=1|{key}")).each(
            "Port"
        )
        for key in "abcdefghijklmnop"
    ]

    assert set(map(tuple, answers)) == {(1,), (0, 1)}


async def test_a_list_without_the_healthy_parameter_marks_no_instance_as_unheard(api):
    await with_suspected_primary(api)

    found = await api.get("/v1/service/http?unheard=true")

    assert [one.get("Unheard") for one in found.json] == [None, None]
