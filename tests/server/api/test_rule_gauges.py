"""Tests the gauges that count the nodes of each node rule."""

from msgspec.structs import replace

from nodestate.model.command import MissHeartbeats
from nodestate.model.node_rule import Step
from nodestate.planning.node_rules import step_command
from tests.fsm.ruling import plan_rule
from tests.server.api.guarding import guard
from tests.server.api.ruling import act, add_nodes, put_rule, tell
from tests.server.api.test_node_rules import ADMIN, NODE_READER

PATH = "/v1/metrics?format=prometheus"


def of_rules(answer):
    lines = (one.removeprefix("nodestate_rule_") for one in answer.text.splitlines())
    return [one for one in lines if "{rule=" in one]


async def test_rule_gauges_count_each_rules_nodes(api):
    await add_nodes(api, 12)
    await put_rule(api, Filter='Name != "n4"', Action="drain", Budget={"Nodes": 3})
    await put_rule(api, "late", For=10**12)
    await put_rule(api, "memory", Condition="memory")
    tell(api, 1, 2)
    act(api)
    tell(api, 3, 4, 5, 6)
    tell(api, *range(1, 8), name="memory")
    act(api, "memory")
    state, now_ns = api.replica.state(), api.clock.now_ns()
    plan = plan_rule(state, state.node_rules["disk"], state.nodes, now_ns)
    (due,) = (one for one in plan.findings if one.step is Step.CLOSE)
    close = step_command(state, plan.rule, due, now_ns, bytes(16))
    api.replica.apply(close)
    api.replica.apply(replace(close, step=Step.POSTPONE, reason="no room"))

    lines = of_rules(await api.get(PATH))

    assert len(lines) == 12
    assert [one for one in lines if not one.endswith(" 0")] == [
        'nodes_closed{rule="disk"} 3',
        'nodes_needing_room{rule="disk"} 1',
        'nodes_waiting{rule="disk"} 2',
        'nodes_waiting{rule="memory"} 7',
        'suspended{rule="memory"} 1',
    ]


async def test_names_of_rules_are_shown_only_to_tokens_that_may_read_them(make_api):
    guarded = await guard(await make_api(acl_enabled=True))
    await guarded.put("/v1/node-rule/disk", ADMIN, {"Condition": "disk"})

    assert of_rules(await guarded.get(PATH, guarded.may(rules=NODE_READER)))
    assert of_rules(await guarded.get(PATH, "")) == []


async def test_a_down_unhealthy_node_is_not_counted_as_waiting(api):
    await add_nodes(api, 3)
    await put_rule(api)
    tell(api, 1)
    keys = tuple(api.replica.state().unhealthy_keys)

    api.replica.apply(MissHeartbeats(at_ns=1, keys=keys, seed=bytes(16)))

    assert 'nodes_waiting{rule="disk"} 0' in of_rules(await api.get(PATH))
