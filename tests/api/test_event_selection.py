"""What consumers ask for, and what each topic takes."""

import pytest

from nodestate.acl.permissions import MANAGEMENT, Permissions
from nodestate.acl.policies import parse_policy
from nodestate.api.event_lines import KINDS_OF_TOPIC, Outline, select
from nodestate.errors import RequestError
from nodestate.fsm.state import State


def outlined(topic, key, namespace="", *filters):
    return Outline(topic, "", key, namespace, filters, lambda: b"{}")


NODE = outlined("Node", "n1")
OTHER_NODE = outlined("Node", "n2")
ALLOCATION = outlined("Allocation", "a1", "default", "web")
TEAMS = outlined("Allocation", "a2", "team", "web")
TOKEN = outlined("ACLToken", "t1")
ALL = (NODE, OTHER_NODE, ALLOCATION, TEAMS, TOKEN)


@pytest.mark.parametrize(
    ("topics", "namespace", "expected"),
    [
        ((), "default", (NODE, OTHER_NODE, ALLOCATION, TOKEN)),
        (("*",), "*", ALL),
        (("*:*",), "team", (NODE, OTHER_NODE, TEAMS, TOKEN)),
        (("Node",), "default", (NODE, OTHER_NODE)),
        (("Node:*",), "default", (NODE, OTHER_NODE)),
        (("Node:",), "default", (NODE, OTHER_NODE)),
        (("Node:n2",), "default", (OTHER_NODE,)),
        (("Node:n1", "Node:n2"), "default", (NODE, OTHER_NODE)),
        (("Node:n1", "Node"), "default", (NODE, OTHER_NODE)),
        (("Allocation:web",), "*", (ALLOCATION, TEAMS)),
        (("Allocation:a2",), "*", (TEAMS,)),
        (("Allocation:a2",), "default", ()),
        (("*:web", "Node:n1"), "default", (NODE, ALLOCATION)),
        (("Service",), "*", ()),
        (("Variable", "Variable:a", "Bogus", "node", ""), "*", ()),
    ],
)
def test_topics_and_keys_choose_events(topics, namespace, expected):
    selection = select(topics, namespace)

    assert tuple(one for one in ALL if selection.wants(one)) == expected


def test_who_asks_for_the_same_shares_a_selection():
    assert select(("Node",), "default") is select(("Node",), "default")
    assert select(("Node",), "default") is not select(("Node",), "team")


def test_a_topic_has_one_key_at_most():
    with pytest.raises(RequestError) as refused:
        select(("Node", "a:b:c" + "x" * 10_000), "default")

    text = str(refused.value)
    assert text.startswith(
        "Invalid topic query: error parsing topics: "
        "Invalid key value pair for topic, topic: a:b:cxxx"
    )
    assert len(text) < 700


RULES = {
    "nodes": 'node { policy = "read" }',
    "jobs": 'namespace "default" { policy = "read" }',
    "operator": 'operator { policy = "read" }',
}


@pytest.mark.parametrize(
    ("topics", "namespace", "allowed"),
    [
        (("Node",), "default", {"nodes"}),
        (("Node:n1",), "other", {"nodes"}),
        (("Job", "Allocation", "Evaluation"), "default", {"jobs"}),
        (("Deployment", "Service"), "default", {"jobs"}),
        (("Job",), "other", set()),
        (("Job",), "*", {"jobs"}),
        (("Operator",), "default", {"operator"}),
        (("Node", "Job"), "default", set()),
        (("ACLToken",), "default", set()),
        (("NodePool",), "default", set()),
        (("Variable",), "default", set()),
        (("Bogus",), "default", set()),
        ((), "default", set()),
    ],
)
def test_each_topic_takes_its_right_and_together_they_take_all(
    topics, namespace, allowed
):
    need = select(topics, namespace).need()
    assert need.is_met is not None

    found = {
        name
        for name, rules in RULES.items()
        if need.is_met(Permissions([parse_policy(rules)]), {})
    }

    assert found == allowed
    assert need.is_met(MANAGEMENT, {})


def test_a_selection_knows_what_it_depends_on():
    state = State()
    state.indexes |= {"nodes": 5, "jobs": 9}
    nodes, everything = select(("Node:n1",), "default"), select((), "default")
    nothing = select(("Service",), "default")

    assert nodes.tables() == ("nodes",)
    assert set(nodes.kinds()) == set(KINDS_OF_TOPIC["Node"])
    assert (nodes.changed_index(state), everything.changed_index(state)) == (5, 9)
    assert len(everything.tables()) == len(KINDS_OF_TOPIC)
    assert (nothing.tables(), nothing.kinds(), nothing.changed_index(state)) == (
        (),
        (),
        0,
    )
