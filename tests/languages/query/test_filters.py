"""Tests which nodes a filter expression matches, and which expressions are
refused as meaningless.
"""

import pytest
from hypothesis import given, strategies
from msgspec.structs import replace

from nodestate.errors import RequestError
from nodestate.languages.query.filters import (
    COLLECTIONS_MAX,
    FILTERS_KEPT_MAX,
    PATTERNS_MAX,
    compile_filter,
)
from nodestate.model.job import Job, JobType, Task, TaskGroup
from nodestate.model.node import (
    DrainStrategy,
    Driver,
    LastDrain,
    Node,
    NodeEvent,
    NodeStatus,
)


def matching(text, nodes):
    found = compile_filter(text, Node)
    return {name for name, node in nodes.items() if found.matches(node)}


META = {
    "N1": Node(meta={"foo": "bar"}),
    "N2": Node(meta={"foo": "x"}),
    "N3": Node(meta=None),
}
GPU = Node(node_class="gpu", status=NodeStatus.READY)
FLEET = {
    "ready": GPU,
    "down": Node(node_class="gpu", status=NodeStatus.DOWN),
    "draining": replace(
        GPU,
        scheduling_eligibility="ineligible",
        drain=True,
        drain_strategy=DrainStrategy(),
        last_drain=LastDrain(status="draining", meta={"owner": "as"}),
    ),
    "drained": replace(
        GPU,
        scheduling_eligibility="ineligible",
        last_drain=LastDrain(status="complete", meta={"owner": "as"}),
    ),
    "web": Node(node_class="web", status=NodeStatus.READY),
}


@pytest.mark.parametrize(
    ("text", "names"),
    [
        ('Meta["foo"] == "bar"', {"N1"}),
        ('Meta["foo"] != "bar"', {"N2", "N3"}),
        ('"foo" in Meta', {"N1", "N2"}),
        ('"foo" not in Meta', {"N3"}),
        ("Meta contains foo", {"N1", "N2"}),
        ('Meta["foo"] is empty', {"N3"}),
        ('Meta["foo"] is not empty', {"N1", "N2"}),
        ('Meta["foo"] is nil', {"N3"}),
        ('Meta["foo"] is not nil', {"N1", "N2"}),
        ('Meta["foo"] matches "^b"', {"N1"}),
        ('Meta["foo"] not matches "^b"', {"N2", "N3"}),
        ('Meta["foo"] contains "a"', {"N1"}),
        ('Meta["foo"] not contains "a"', {"N2", "N3"}),
        ('Meta.foo == "bar"', {"N1"}),
        ('"/Meta/foo" == "bar"', {"N1"}),
        ('not Meta.foo == "bar"', {"N2", "N3"}),
        ("Meta is empty", {"N3"}),
    ],
)
def test_a_filter_on_an_absent_map_key_is_evaluated_without_an_error(text, names):
    assert matching(text, META) == names


@pytest.mark.parametrize(
    ("text", "names"),
    [
        (
            'Status == "ready" and SchedulingEligibility == "eligible" and '
            'NodeClass == "gpu"',
            {"ready"},
        ),
        (
            'LastDrain.Meta["owner"] == "as" and LastDrain.Status == "complete"',
            {"drained"},
        ),
        ("DrainStrategy is empty", {"ready", "down", "drained", "web"}),
        ("DrainStrategy is not empty", {"draining"}),
        ("DrainStrategy is not nil", {"draining"}),
        ("Drain == true", {"draining"}),
        ("Drain != t", {"ready", "down", "drained", "web"}),
        ("NodeClass == web or Status == down", {"down", "web"}),
        ("not (NodeClass == gpu or Status == down)", {"web"}),
        ("Status matches `^(down|initializing)$`", {"down"}),
        ("Status contains ead", {"ready", "draining", "drained", "web"}),
        ("DrainStrategy.Deadline == 0", {"draining"}),
    ],
)
def test_nodes_are_chosen_as_the_autoscaler_does(text, names):
    assert matching(text, FLEET) == names


def test_numbers_are_compared_as_numbers():
    nodes = {"a": Node(create_index=16), "b": Node(create_index=17)}

    assert matching("CreateIndex == 16", nodes) == {"a"}
    assert matching('CreateIndex == "0x10"', nodes) == {"a"}
    assert matching("CreateIndex != 16", nodes) == {"b"}


def test_a_position_past_the_end_of_a_list_is_absent():
    nodes = {"some": Node(events=(NodeEvent(message="x"),)), "none": Node()}

    assert matching("Events.0.Message == x", nodes) == {"some"}
    assert matching("Events is empty", nodes) == {"none"}


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("Nope == 1", "no field is called 'Nope'"),
        ("CreateIndex == x", "CreateIndex is an integer, which 'x' is not"),
        ("CreateIndex == 1.5", "which '1.5' is not"),
        ("Drain == maybe", "Drain is true or false, which 'maybe' is not"),
        ("Meta == x", "Meta is a map: it cannot be compared"),
        ("DrainStrategy == x", "DrainStrategy is an object: it cannot be compared"),
        ("x in Events", "Events is a list: it cannot contain a value"),
        ("CreateIndex contains 1", "CreateIndex is an integer: it cannot contain"),
        ("Drain is empty", "Drain is true or false: it cannot be empty"),
        ("Meta matches x", "Meta is a map: it cannot match a regular expression"),
        ("Name matches `(`", "regular expression '(': missing )"),
        ("Name matches `(?=x)`", "regular expression '(?=x)': invalid perl operator"),
        ("Name matches `\\pL{900}`", "pattern too large"),
        ("Name == `\ud800`", "not valid Unicode"),
    ],
)
def test_an_invalid_filter_is_refused_when_it_is_compiled(text, complaint):
    with pytest.raises(RequestError) as caught:
        compile_filter(text, Node)

    assert complaint in str(caught.value)


def test_more_than_8_regular_expressions_are_refused():
    question = "Name matches `x`"

    compile_filter(" and ".join([question] * PATTERNS_MAX), Node)
    with pytest.raises(RequestError, match="more than 8 regular expressions"):
        compile_filter(" or ".join([f"not {question}"] * (PATTERNS_MAX + 1)), Node)


def test_a_hostile_regular_expression_does_not_backtrack():
    """With a backtracking engine this takes longer than the universe has been there."""
    node = Node(name="a" * 5_000)

    assert not compile_filter("Name matches `^(a+)+$b`", Node).matches(node)


def test_compiled_filters_are_cached_up_to_a_limit():
    kept = compile_filter("Name == kept", Node)

    assert compile_filter("Name == kept", Node) is kept
    for number in range(FILTERS_KEPT_MAX):
        compile_filter(f"Name == n{number}", Node)
    assert compile_filter("Name == kept", Node) is not kept


@pytest.mark.slow
@given(strategies.text(alphabet='NameMt.[]{}"`()=! andortisemp0ly_,\\/\n', max_size=60))
def test_any_text_compiles_to_a_filter_or_raises_a_request_error(text):
    try:
        found = compile_filter(text, Node)
    except RequestError:
        return

    assert found.matches(Node()) in {True, False}


def test_other_records_are_filtered_by_their_own_fields():
    found = compile_filter('Type == "batch" and Meta.owner == "as"', Job)

    assert found.matches(Job(type=JobType.BATCH, meta={"owner": "as"}))
    assert not found.matches(Job(meta={"owner": "as"}))
    with pytest.raises(RequestError, match="no field is called 'Type'"):
        compile_filter('Type == "batch"', Node)


WEB = Job(
    id="web",
    name="web",
    datacenters=("dc1", "dc2"),
    meta={"owner": "me"},
    task_groups=(TaskGroup(name="g", tasks=(Task(name="t", driver="raw_exec"),)),),
)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("text", "is_true"),
    [
        ('"dc1" in Datacenters', True),
        ("dc1 in Datacenters", True),
        ("Datacenters contains dc2", True),
        ('Datacenters contains "x"', False),
        ('"dc1" not in Datacenters', False),
        ('Datacenters["0"] == dc1', True),
        ("owner in Meta", True),
        ('"we" in Name', True),
        ("Meta.nope is empty", True),
        ('any Datacenters as dc { dc == "dc1" }', True),
        ('all Datacenters as dc { dc matches "^dc" }', True),
        ("all Datacenters as dc {dc==dc1}", False),
        ("any Datacenters as i, v { i == 1 and v == dc2 }", True),
        ("any Datacenters as _, x { x == dc1 }", True),
        ("any Datacenters as x, _ { x == 0 }", True),
        ("any Datacenters as ID { ID == dc1 }", True),
        ("any Datacenters as dc { dc in Name }", False),
        ('any Datacenters as dc { "dc1" in dc }', True),
        ('any "/Datacenters" as dc { dc == dc1 }', True),
        ("any Meta as k { k == owner }", True),
        ("any Meta as k, v { v == me }", True),
        ('any TaskGroups as g { g.Name == "g" }', True),
        ("any TaskGroups as i, g { i == 0 }", True),
        (
            "any TaskGroups as g { any g.Tasks as t "
            '{ t.Driver == "raw_exec" and ID == "web" } }',
            True,
        ),
        ("any Constraints as c { c.LTarget == x }", False),
        ("all Constraints as c { c.LTarget == x }", True),
        ("(any Datacenters as dc { dc == dc1 }) and ID == web", True),
        ("TaskGroups.0.Name == g", True),
        ("any in Name", False),
        ('"x" in Priority', None),
        ('"g" in TaskGroups', None),
        ("Datacenters == dc1", None),
        ('Datacenters matches "dc"', None),
        ("any Name as x { x == a }", None),
        ("any Bogus as x { x == 1 }", None),
        ("any Datacenters as dc { dc.x == 1 }", None),
        ("any Datacenters as x, x { x == dc1 }", None),
        ("any Datacenters as _ { ID == web }", None),
    ],
)
def test_filters_on_lists_and_maps_give_nomads_results(text, is_true):
    """Answers of Nomad 1.6.3 to `/v1/jobs?filter=`; `None` is 400."""
    if is_true is None:
        with pytest.raises(RequestError):
            compile_filter(text, Job)
    else:
        assert compile_filter(text, Job).matches(WEB) is is_true


@pytest.mark.parametrize(
    ("text", "names"),
    [
        ("any Drivers as d { d == docker }", {"a", "b"}),
        ("any Drivers as _, d { d.Healthy == true }", {"a"}),
        ("all Drivers as _, d { d.Healthy == true }", {"a", "c"}),
        ("not any Events as e { e.Message contains down }", {"b", "c"}),
        ("any Events as i, e { i == 0 and e.Message == up }", set()),
    ],
)
def test_any_and_all_work_on_a_nodes_lists_and_maps(text, names):
    nodes = {
        "a": Node(
            drivers={"docker": Driver(healthy=True)},
            events=(NodeEvent(message="down"), NodeEvent(message="up")),
        ),
        "b": Node(drivers={"docker": Driver()}),
        "c": Node(),
    }

    assert matching(text, nodes) == names


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("any Name as x { x == a }", "Name is a string: it cannot be gone through"),
        ("any Meta as k { k.x == a }", "k is a string: there is no 'x' in it"),
        ("any Drivers as _, d { d.Nope == a }", "no field of d is called 'Nope'"),
        ("any Events as i, _ { i == x }", "i is an integer, which 'x' is not"),
        ("any Events as e { any Events as f { f.Message == a } }", "can only go through a part of its value, e"),
        (" or ".join(["any Meta as k { k == a }"] * (COLLECTIONS_MAX + 1)), "more than 8 `any` and `all`"),
        (
            "any Meta as k { "
            + " or ".join(["k matches `x`"] * (PATTERNS_MAX + 1))
            + " }",
            "more than 8 regular expressions",
        ),
    ],
)  # fmt: skip
def test_an_invalid_or_excessive_any_or_all_is_refused(text, complaint):
    with pytest.raises(RequestError) as caught:
        compile_filter(text, Node)

    assert complaint in str(caught.value)


CONFIG = {
    "image": "redis",
    "port": 80,
    "tty": True,
    "args": ["-a", 1],
    "labels": {"k": "v"},
}


@pytest.mark.parametrize(
    ("text", "is_true"),
    [
        ("Vault is nil and Config is not nil and Vault.Role is empty", True),
        ("Config.image == redis and Config.port == 80 and Config.tty == true", True),
        ("Config.args.1 == 1 and Config.labels.k == v and Config.port != redis", True),
        ('"-a" in Config.args and 1 in Config.args and k in Config.labels', True),
        ("Config.image matches `^r` and ed in Config.image", True),
        ("any Config.args as one { one == 1 }", True),
        ("any Config.args as position, one { position == 1 and one == 1 }", True),
        ("any Config.labels as key { key == k }", True),
        ("all Config.labels as key, value { key == k and value == v }", True),
        ("Config.port matches `8` or Config.port is empty or 8 in Config.port", False),
        ("Config.image.0 == r or Config.args.x == 1 or Config.labels == v", False),
        ("any Config.image as one { one == r }", False),
        ("Config.image matches `^x`", False),
    ],
)
def test_untyped_json_is_tested_by_the_type_of_each_value(text, is_true):
    assert compile_filter(text, Task).matches(Task(config=CONFIG)) is is_true


def test_an_invalid_pattern_is_refused_for_untyped_json_too():
    with pytest.raises(RequestError, match="regular expression"):
        compile_filter("Config.image matches `(`", Task)
