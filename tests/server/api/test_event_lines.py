"""Tests the lines of the event stream: topics, selections and encoding."""

import json
import re
from pathlib import Path
from typing import get_args

import msgspec
import pytest

from nodestate.acl.permissions import MANAGEMENT, Permissions
from nodestate.acl.policies import parse_policy
from nodestate.errors import RequestError
from nodestate.formats.secret import Secret
from nodestate.model.acl import ACLPolicy, ACLRole, ACLToken
from nodestate.model.allocation import Allocation
from nodestate.model.deployment import Deployment
from nodestate.model.evaluation import Evaluation
from nodestate.model.event import (
    ACLPolicyDeleted,
    ACLPolicyUpserted,
    ACLRoleDeleted,
    ACLRoleUpserted,
    ACLTokenDeleted,
    ACLTokenUpserted,
    AllocationHealthSet,
    AllocationMarked,
    AllocationPlaced,
    AllocationPromoted,
    AllocationRemoved,
    AllocationReported,
    AllocationUpdated,
    DeploymentCounted,
    DeploymentPlanned,
    DeploymentPromoted,
    DeploymentStatusUpdated,
    EvaluationCreated,
    EvaluationUpdated,
    Event,
    JobPurged,
    JobRegistered,
    JobStabilityUpdated,
    JobStatusExplained,
    JobStatusUpdated,
    JobStopped,
    NodeConditionsUpdated,
    NodeDrainUpdated,
    NodeEligibilityUpdated,
    NodeEventsAdded,
    NodeMetaUpdated,
    NodePoolDeleted,
    NodePoolUpserted,
    NodePurged,
    NodeRegisteredEvent,
    NodeStatusUpdated,
    ServiceDeregistered,
    ServiceHealthChanged,
    ServiceRegistered,
    StateRestored,
    VariableDeleted,
    VariableUpserted,
)
from nodestate.model.job import Job
from nodestate.model.node import Node, NodeKey, NodePool
from nodestate.model.service import ServiceInstance
from nodestate.model.variable import Variable
from nodestate.server.api import event_lines
from nodestate.server.api.event_lines import (
    NOTHING,
    EventLines,
    Outline,
    encode_event,
    error_line,
    outline,
    select,
    streamed,
)
from nodestate.watches.event_buffer import UNTOLD, Recorded, decode_entry, encode_entry
from tests.build import new_state
from tests.rows import assert_rows

ENTRY = Recorded(
    7,
    (
        NodePurged(NodeKey("1"), Node(id="n1")),
        NodePurged(NodeKey("2"), Node(id="n2")),
        AllocationPlaced(Allocation(id="a1", namespace="default")),
        AllocationPlaced(Allocation(id="a2", namespace="team")),
    ),
)
NODES = select(("Node",), "default")
EVERYTHING = select((), "*")


def keys_of(line):
    return [event["Key"] for event in json.loads(line)["Events"]]


def test_all_events_of_an_entry_are_in_one_line_in_its_order():
    line = EventLines().line(ENTRY, EVERYTHING, None)

    assert line.endswith(b"}\n")
    assert line.count(b"\n") == 1
    assert json.loads(line)["Index"] == 7
    assert keys_of(line) == ["n1", "n2", "a1", "a2"]


def test_subscribers_with_the_same_selection_share_one_encoded_line():
    lines = EventLines()

    assert lines.line(ENTRY, NODES, None) is lines.line(ENTRY, NODES, None)
    assert keys_of(lines.line(ENTRY, NODES, None)) == ["n1", "n2"]
    assert lines.line(ENTRY, select(("Job",), "default"), None) is NOTHING


def test_events_of_unreadable_namespaces_are_left_out():
    rules = 'namespace "team" { policy = "read" }'
    permissions = Permissions([parse_policy(rules)])

    line = EventLines().line(ENTRY, select(("Allocation",), "*"), permissions)

    assert keys_of(line) == ["a2"]


def test_an_entry_read_from_disk_gives_the_same_line():
    back = decode_entry(encode_entry(ENTRY))

    assert EventLines().line(back, EVERYTHING, None) == EventLines().line(
        ENTRY, EVERYTHING, None
    )


@pytest.mark.parametrize("limit", ["LINES_KEPT_MAX", "LINE_BYTES_MAX"])
def test_the_cache_of_event_lines_has_a_limit(monkeypatch, limit):
    one = len(EventLines().line(ENTRY, NODES, None))
    monkeypatch.setattr(event_lines, limit, 2 if limit == "LINES_KEPT_MAX" else 2 * one)
    lines = EventLines()
    first = lines.line(ENTRY, NODES, None)

    later = [Recorded(index, ENTRY.events) for index in (8, 9)]
    kept = [lines.line(entry, NODES, None) for entry in later]

    assert len(lines) == 2
    for entry, line in zip(later, kept, strict=True):
        assert lines.line(entry, NODES, None) is line
    again = lines.line(ENTRY, NODES, None)
    assert again == first
    assert again is not first


def test_the_error_line_has_the_reason_and_the_last_index_sent():
    line = json.loads(error_line(12, "why"))

    assert line == {"Index": 11, "Events": [], "Error": "why", "index": 0}


# What consumers ask for, and what each topic takes.


def outlined(topic, key, namespace="", *filters):
    return Outline(topic, "", key, namespace, filters, lambda: b"{}")


N1 = outlined("Node", "n1")
N2 = outlined("Node", "n2")
A1 = outlined("Allocation", "a1", "default", "web")
A2 = outlined("Allocation", "a2", "team", "web")
T1 = outlined("ACLToken", "t1")
ALL = (N1, N2, A1, A2, T1)


@pytest.mark.parametrize(
    ("topics", "namespace", "expected"),
    [
        ((), "default", (N1, N2, A1, T1)),
        (("*",), "*", ALL),
        (("*:*",), "team", (N1, N2, A2, T1)),
        (("Node",), "default", (N1, N2)),
        (("Node:*",), "default", (N1, N2)),
        (("Node:",), "default", (N1, N2)),
        (("Node:n2",), "default", (N2,)),
        (("Node:n1", "Node:n2"), "default", (N1, N2)),
        (("Node:n1", "Node"), "default", (N1, N2)),
        (("Allocation:web",), "*", (A1, A2)),
        (("Allocation:a2",), "*", (A2,)),
        (("Allocation:a2",), "default", ()),
        (("*:web", "Node:n1"), "default", (N1, A1)),
        (("Service",), "*", ()),
        (("Variable", "Variable:a", "Bogus", ""), "*", ()),
    ],
)
def test_topics_and_keys_choose_events(topics, namespace, expected):
    selection = select(topics, namespace)

    assert tuple(one for one in ALL if selection.wants(one)) == expected


def test_equal_topics_and_namespace_share_one_selection():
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
def test_a_selection_needs_the_rights_of_all_its_topics(topics, namespace, allowed):
    need = select(topics, namespace).need()
    assert need.is_met is not None

    found = {
        name
        for name, rules in RULES.items()
        if need.is_met(Permissions([parse_policy(rules)]), {})
    }

    assert found == allowed
    assert need.is_met(MANAGEMENT, {})


KINDS_OF_TOPIC = {topic.name: topic.types for _, topic in streamed()}


def test_a_selection_reports_its_tables_event_kinds_and_last_changed_index():
    state = new_state()
    state.indexes |= {"nodes": 5, "jobs": 9}
    nodes, everything = select(("Node:n1",), "default"), select((), "default")
    nothing = select(("CSIVolume",), "default")

    assert nodes.tables() == ("nodes",)
    assert set(nodes.kinds()) == set(KINDS_OF_TOPIC["Node"])
    assert (nodes.changed_index(state), everything.changed_index(state)) == (5, 9)
    assert len(everything.tables()) == len(KINDS_OF_TOPIC)
    assert nothing.tables() == ()
    assert nothing.kinds() == ()
    assert nothing.changed_index(state) == 0


# What followed from an entry, as consumers are told: the words are Nomad's.

KEY = NodeKey("a" * 32)
NODE = Node(id="n1", name="alpha")
EVALUATION = Evaluation(id="e1", namespace="team", job_id="web")
ALLOCATION = Allocation(id="a1", namespace="team", job_id="web", deployment_id="d1")
JOB = Job(id="web", namespace="team")
DEPLOYMENT = Deployment(id="d1", namespace="team", job_id="web")
TOKEN = ACLToken(accessor_id="t1", name="for tests")
SECRET = "6f8d9c11-0000-4000-8000-000000000001"

INSTANCE = ServiceInstance(id="s1", job_id="web", service_name="http")
VARIABLE = Variable(namespace="team", path="a/b", ciphertext=SECRET.encode())
TOLD = [
    (NodeRegisteredEvent(KEY, NODE, b"digest"), "Node", "NodeRegistration"),
    (NodePurged(KEY, NODE), "Node", "NodeDeregistration"),
    (NodeEligibilityUpdated(KEY, NODE), "Node", "NodeEligibility"),
    (NodeDrainUpdated(KEY, NODE), "Node", "NodeDrain"),
    (NodeStatusUpdated(KEY, NODE), "Node", "NodeStreamEvent"),
    (NodeEventsAdded(KEY, NODE), "Node", "NodeStreamEvent"),
    (NodeMetaUpdated(KEY, NODE), "Node", "NodeRegistration"),
    (NodeConditionsUpdated(KEY, NODE), "Node", "NodeCondition"),
    (NodePoolUpserted(NodePool(name="gpu")), "NodePool", "NodePoolUpserted"),
    (NodePoolDeleted(NodePool(name="gpu")), "NodePool", "NodePoolDeleted"),
    (EvaluationCreated(EVALUATION), "Evaluation", "EvaluationUpdated"),
    (EvaluationUpdated(EVALUATION), "Evaluation", "EvaluationUpdated"),
    (AllocationPlaced(ALLOCATION), "Allocation", "PlanResult"),
    (AllocationUpdated(ALLOCATION), "Allocation", "PlanResult"),
    (AllocationMarked(ALLOCATION), "Allocation", "AllocationUpdateDesiredStatus"),
    (AllocationReported(ALLOCATION), "Allocation", "AllocationUpdated"),
    (AllocationPromoted(ALLOCATION), "Allocation", "DeploymentPromotion"),
    (AllocationHealthSet(ALLOCATION), "Allocation", "DeploymentAllocHealth"),
    (DeploymentPlanned(DEPLOYMENT), "Deployment", "PlanResult"),
    (DeploymentPromoted(DEPLOYMENT), "Deployment", "DeploymentPromotion"),
    (DeploymentStatusUpdated(DEPLOYMENT), "Deployment", "DeploymentStatusUpdate"),
    (ServiceRegistered(INSTANCE), "Service", "ServiceRegistration"),
    (ServiceHealthChanged(INSTANCE), "Service", "ServiceHealthChanged"),
    (ServiceDeregistered(INSTANCE), "Service", "ServiceDeregistration"),
    (VariableUpserted(VARIABLE), "Variable", "VariableUpserted"),
    (VariableDeleted(VARIABLE), "Variable", "VariableDeleted"),
    (JobRegistered(JOB), "Job", "JobRegistered"),
    (JobStatusExplained(JOB), "Job", "JobStatusExplained"),
    (JobStopped(JOB), "Job", "JobDeregistered"),
    (JobPurged(JOB), "Job", "JobDeregistered"),
    (ACLPolicyUpserted(ACLPolicy(name="p")), "ACLPolicy", "ACLPolicyUpserted"),
    (ACLPolicyDeleted("p", ACLPolicy(name="p")), "ACLPolicy", "ACLPolicyDeleted"),
    (ACLTokenUpserted(TOKEN, Secret(SECRET)), "ACLToken", "ACLTokenUpserted"),
    (ACLTokenDeleted(TOKEN), "ACLToken", "ACLTokenDeleted"),
    (ACLRoleUpserted(ACLRole(id="r1", name="r")), "ACLRole", "ACLRoleUpserted"),
    (ACLRoleDeleted(ACLRole(id="r1", name="r")), "ACLRole", "ACLRoleDeleted"),
]


@pytest.mark.sweep
@pytest.mark.parametrize(("event", "topic", "kind"), TOLD)
def test_each_event_has_nomads_topic_and_type(event, topic, kind):
    outlined = outline(event, event)
    assert outlined is not None

    sent = json.loads(encode_event(7, outlined))

    assert (sent["Topic"], sent["Type"], sent["Index"]) == (topic, kind, 7)
    assert sent["Payload"].keys() - {"Deleted"} == {topic}
    assert SECRET.encode() not in encode_event(7, outlined)


def test_each_topics_events_have_their_key_namespace_and_filter_keys():
    found = {
        outlined.topic: (outlined.key, outlined.namespace, outlined.filter_keys)
        for event, *_ in TOLD
        if (outlined := outline(event, event)) is not None
    }

    assert found == {
        "Node": ("n1", "", ()),
        "Variable": ("a/b", "team", ()),
        "NodePool": ("gpu", "", ()),
        "Service": ("s1", "default", ("web", "http")),
        "Evaluation": ("e1", "team", ("web",)),
        "Allocation": ("a1", "team", ("web", "d1")),
        "Job": ("web", "team", ()),
        "Deployment": ("d1", "team", ("web",)),
        "ACLPolicy": ("p", "", ()),
        "ACLToken": ("t1", "", ()),
        "ACLRole": ("r1", "", ("r",)),
    }


def test_an_event_has_every_key_that_nomad_sends():
    outlined = outline(NodePurged(KEY, NODE), NodePurged(KEY, NODE))
    assert outlined is not None

    sent = json.loads(encode_event(7, outlined))

    assert {**sent, "Payload": ...} == {
        "Topic": "Node",
        "Type": "NodeDeregistration",
        "Key": "n1",
        "Namespace": "",
        "FilterKeys": None,
        "Index": 7,
        "Payload": ...,
    }
    assert sent["Payload"]["Node"]["SecretID"] == ""


CONSEQUENCES = [
    (JobStatusUpdated(JOB), "Job"),
    (JobStabilityUpdated(JOB), "Job"),
    (DeploymentCounted(DEPLOYMENT), "Deployment"),
]


@pytest.mark.parametrize(("changed", "topic"), CONSEQUENCES)
def test_a_side_effect_event_takes_its_type_from_the_entrys_leading_event(
    changed, topic
):
    for leading, expected in (
        (AllocationReported(ALLOCATION), "AllocationUpdated"),
        (JobStopped(JOB), "JobDeregistered"),
        (AllocationRemoved(ALLOCATION), "EvaluationUpdated"),
    ):
        outlined = outline(changed, leading)
        assert (outlined.topic, outlined.type) == (topic, expected)


@pytest.mark.parametrize(
    "event", [ACLPolicyDeleted("p", None), JobStabilityUpdated(JOB)]
)
def test_deleting_a_missing_policy_or_marking_a_version_stable_sends_no_event(event):
    assert outline(event, event) is None


def test_every_event_type_has_a_topic_or_is_listed_as_untold():
    told = {kind for kinds in KINDS_OF_TOPIC.values() for kind in kinds}

    assert_rows(
        "a Topic in nodestate/server/api/views.py (or, if the stream must not show it, "
        "UNTOLD in nodestate/watches/event_buffer.py)",
        told | UNTOLD | {StateRestored},
        "the union Event in nodestate/model/event.py",
        get_args(Event),
    )
    assert not told & UNTOLD
    assert_rows(
        "TOLD (or, for a side effect, CONSEQUENCES) in tests/server/api/test_event_lines.py",
        {type(event) for event, *_ in TOLD + CONSEQUENCES},
        "a Topic in nodestate/server/api/views.py",
        told,
    )


def documented_types():
    """Return `Topic/Type` for each type in the manual's table; `…` stands for the topic."""
    page = (Path(__file__).parents[3] / "docs/reference/http.md").read_text("utf-8")
    table = page.partition("| Topic | Types |")[2].partition("\n\n")[0]
    found = set()
    for row in table.splitlines()[2:]:
        _, topics, types, *_ = row.split("|")
        for topic in re.findall(r"`(\w+)`", topics.partition("without")[0]):
            names = re.findall(r"`(…?\w+)`", types)
            found |= {f"{topic}/{name.replace('…', topic)}" for name in names}
    return found


def test_the_manual_lists_the_types_of_each_topic_and_no_others():
    sent = {
        f"{topic}/{name}"
        for topic, types in KINDS_OF_TOPIC.items()
        for name in types.values()
        if name  # a side effect has no type of its own
    }
    # The evaluation that a job's write creates has the type of that write.
    created = EvaluationCreated(EVALUATION)
    sent |= {f"Evaluation/{outline(created, leading).type}" for leading, *_ in TOLD}

    assert_rows(
        'the table under "Events" in docs/reference/http.md',
        documented_types(),
        "a Topic in nodestate/server/api/views.py",
        sent,
    )


@pytest.mark.parametrize(
    ("event", "keys"),
    [(JobStopped(JOB), ["Job"]), (JobPurged(JOB), ["Job", "Deleted"])],
)
def test_only_a_purge_is_marked_as_deleted(event, keys):
    line = encode_event(1, outline(event, event))
    payload = msgspec.json.decode(line)["Payload"]

    assert list(payload) == keys
    assert payload.get("Deleted", True) is True
