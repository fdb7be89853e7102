"""Tests the exact JSON of nodes, allocations, evaluations and jobs."""

import json

import msgspec
import pytest
from hypothesis import given, strategies as st
from msgspec.structs import replace

from nodestate.errors import RequestError
from nodestate.jobspec.defaults import complete_job
from nodestate.jobspec.submission import read_submission
from nodestate.model.allocation import (
    AllocatedResources,
    AllocatedShared,
    AllocatedTask,
    Allocation,
    AllocMetric,
    RescheduleEvent,
    RescheduleTracker,
    TaskEvent,
    TaskState,
)
from nodestate.model.evaluation import Evaluation
from nodestate.model.job import Job, JobSummary, JobType
from nodestate.model.node import (
    CpuResources,
    DiskResources,
    LegacyResources,
    MemoryResources,
    NetworkResource,
    Node,
    NodeKey,
    NodeResources,
    Port,
    ReservedResources,
)
from nodestate.model.text import NANOSECONDS, Timestamp
from nodestate.server.api.shapes import (
    display_message,
    encode,
    encode_allocation,
    encode_allocation_stub,
    encode_evaluation,
    encode_job,
    encode_job_of_allocation,
    encode_job_stub,
    encode_node,
    encode_stub,
    join_list,
    join_pretty_list,
    prettify,
    prettify_part,
    with_messages,
)
from nodestate.wire.work import TaskStateShown


@pytest.mark.parametrize(
    ("text", "encoded"),
    [
        ("<>&é/", '"<>&é/"'),
        ("\u2028\u2029", '"\\u2028\\u2029"'),
        ("\u2010", '"\u2010"'),
        ('\x01"\\', '"\\u0001\\"\\\\"'),
    ],
)
def test_texts_are_escaped_as_nomad_does(text, encoded):
    assert encode(text).decode() == encoded


def test_a_full_record_has_no_null_resources():
    given = NodeResources(cpu=CpuResources(cpu_shares=5))

    bare = json.loads(encode_node(Node()))
    full = json.loads(encode_node(Node(node_resources=given)))

    assert bare["NodeResources"]["Cpu"]["CpuShares"] == 0
    assert full["NodeResources"]["Cpu"]["CpuShares"] == 5
    assert bare["ReservedResources"]["Cpu"] == {
        "CpuShares": 0,
        "ReservedCpuCores": None,
    }
    assert (bare["Reserved"]["CPU"], full["Resources"]["CPU"]) == (0, 5)


def test_reserved_resources_are_also_shown_in_the_legacy_reserved_field():
    kept = ReservedResources(
        cpu=CpuResources(cpu_shares=100),
        memory=MemoryResources(memory_mb=256),
        disk=DiskResources(disk_mb=1000),
    )
    old = LegacyResources(cpu=7)

    of_new = json.loads(encode_node(Node(reserved_resources=kept)))["Reserved"]
    both = Node(reserved_resources=kept, reserved=old)

    assert (of_new["CPU"], of_new["MemoryMB"], of_new["DiskMB"]) == (100, 256, 1000)
    assert json.loads(encode_node(both))["Reserved"]["CPU"] == 7


@pytest.mark.parametrize(
    ("http_addr", "address"),
    [("a:1", "a"), ("[::1]:1", "::1"), ("::1", ""), ("a", ""), ("", ""), ("[::1]", "")],
)
def test_a_stubs_address_is_the_host_of_http_addr_or_empty(http_addr, address):
    assert json.loads(encode_stub(Node(http_addr=http_addr)))["Address"] == address


@pytest.mark.parametrize(
    "values", [[], [{}], [{"a": [], "b": "x\ny"}, 5, {"c": {"d": 1}}]]
)
def test_joined_lists_match_standard_json_in_compact_and_pretty_form(values):
    parts = [json.dumps(value, separators=(",", ":")).encode() for value in values]

    compact = join_list(parts)
    pretty = join_pretty_list([prettify_part(part) for part in parts])

    assert json.loads(compact) == values
    assert pretty == (json.dumps(values, indent=4) + "\n").encode()
    assert prettify(compact) == pretty


# Allocations as they are sent: every key there, the old forms derived, the job whole.

STUB_KEYS = """
ID EvalID Name Namespace NodeID NodeName JobID JobType JobVersion TaskGroup
DesiredStatus DesiredDescription ClientStatus ClientDescription DesiredTransition
TaskStates DeploymentStatus FollowupEvalID NextAllocation RescheduleTracker
PreemptedAllocations PreemptedByAllocation CreateIndex ModifyIndex CreateTime ModifyTime
"""
FULL_KEYS = """
AllocModifyIndex AllocStates AllocatedResources ClientDescription ClientStatus
CreateIndex CreateTime DeploymentID DeploymentStatus DesiredDescription DesiredStatus
DesiredTransition EvalID FollowupEvalID ID Job JobID Metrics ModifyIndex ModifyTime Name
Namespace NetworkStatus NextAllocation NodeID NodeName PreemptedAllocations
PreemptedByAllocation PreviousAllocation RescheduleTracker Resources SharedResources
SigningKeyID TaskGroup TaskResources TaskStates
"""
STARTED = {"web": TaskState(state="running", events=(TaskEvent(type="Started"),))}


def network(label):
    return NetworkResource(ip="10.0.0.1", reserved_ports=[Port(label=label, value=80)])


def allocation(**fields):
    known = Allocation(
        id="a1",
        job_id="web",
        job_type=JobType.BATCH,
        job_priority=70,
        job_version=3,
        job_create_index=5,
        node_key=NodeKey("0" * 32),
        task_group="grp",
        modify_index=12,
        alloc_modify_index=11,
    )
    return replace(known, **fields)


def full(one, job=None):
    return json.loads(encode_allocation(one, encode_job_of_allocation(job)))


def test_a_full_allocation_has_exactly_the_expected_keys():
    shown = full(allocation())

    assert sorted(shown) == FULL_KEYS.split()
    assert (shown["ModifyIndex"], shown["AllocModifyIndex"]) == (12, 11)
    assert shown["DesiredTransition"] == {
        "Migrate": None,
        "Reschedule": None,
        "ForceReschedule": None,
        "NoShutdownDelay": None,
    }
    assert (shown["DeploymentID"], shown["Metrics"], shown["Job"]) == ("", None, None)


def test_a_full_allocation_includes_the_full_job_version_that_it_runs():
    job = Job(id="web", version=3, type=JobType.BATCH)

    shown = full(allocation(), job)["Job"]

    assert (shown["ID"], shown["Version"], shown["Type"]) == ("web", 3, "batch")
    assert shown["Periodic"] is None


def test_an_allocations_legacy_resources_agree_with_allocated_resources():
    task = AllocatedTask(
        cpu=CpuResources(cpu_shares=100),
        memory=MemoryResources(memory_mb=64),
        networks=[network("http")],
    )
    shared = AllocatedShared(disk_mb=300, networks=[network("db")])
    resources = AllocatedResources(tasks={"b": task, "a": task}, shared=shared)

    shown = full(allocation(allocated_resources=resources))

    assert shown["AllocatedResources"]["Tasks"]["a"] == {
        "Cpu": {"CpuShares": 100, "ReservedCores": None},
        "Memory": {"MemoryMB": 64, "MemoryMaxMB": 0},
        "Networks": shown["TaskResources"]["a"]["Networks"],
        "Devices": None,
    }
    assert (shown["Resources"]["CPU"], shown["Resources"]["MemoryMB"]) == (200, 128)
    assert shown["Resources"]["DiskMB"] == 300
    labels = [
        one["ReservedPorts"][0]["Label"] for one in shown["Resources"]["Networks"]
    ]
    assert labels == ["db", "http", "http"]
    assert shown["SharedResources"] == {
        "CPU": 0,
        "Cores": 0,
        "MemoryMB": 0,
        "MemoryMaxMB": 0,
        "DiskMB": 300,
        "IOPS": 0,
        "Networks": shown["AllocatedResources"]["Shared"]["Networks"],
        "Devices": None,
    }
    assert shown["TaskResources"]["b"]["CPU"] == 100


def test_an_allocation_stub_has_exactly_the_expected_keys():
    shown = json.loads(encode_allocation_stub(allocation()))

    assert sorted(shown) == sorted(STUB_KEYS.split())
    assert (shown["JobType"], shown["JobVersion"]) == ("batch", 3)


def test_the_reschedule_tracker_is_in_the_full_allocation_and_the_stub():
    events = (RescheduleEvent(reschedule_time=5, prev_alloc_id="a0", delay=30),)
    one = allocation(reschedule_tracker=RescheduleTracker(events=events))
    expected = {
        "Events": [
            {"RescheduleTime": 5, "PrevAllocID": "a0", "PrevNodeID": "", "Delay": 30}
        ]
    }

    assert full(one)["RescheduleTracker"] == expected
    assert json.loads(encode_allocation_stub(one))["RescheduleTracker"] == expected


@pytest.mark.parametrize(
    "encode", [full, lambda one: json.loads(encode_allocation_stub(one))]
)
def test_an_allocations_task_event_has_a_display_message(encode):
    event = encode(allocation(task_states=STARTED))["TaskStates"]["web"]["Events"][0]

    assert event["DisplayMessage"] == "Task started by client"
    assert len(event) == 24


def test_an_allocation_stub_can_add_resources_or_omit_task_states():
    resources = AllocatedResources(shared=AllocatedShared(disk_mb=300))
    one = allocation(task_states=STARTED, allocated_resources=resources)

    more = json.loads(encode_allocation_stub(one, shows_resources=True))
    less = json.loads(encode_allocation_stub(one, shows_task_states=False))

    assert more["AllocatedResources"]["Shared"]["DiskMB"] == 300
    assert less["TaskStates"] is None
    assert "AllocatedResources" not in less


def test_u2028_is_escaped_in_an_allocations_job():
    raw = encode_job_of_allocation(Job(id="web", meta={"note": "a\u2028b"}))

    assert rb"a\u2028b" in bytes(raw)
    assert msgspec.json.decode(raw)["Meta"] == {"note": "a\u2028b"}


# Evaluations as they are sent: every key is there, whatever its value.

EVALUATION_KEYS = """
AnnotatePlan BlockedEval ClassEligibility CreateIndex CreateTime DeploymentID
EscapedComputedClass FailedTGAllocs ID JobID JobModifyIndex ModifyIndex ModifyTime
Namespace NextEval NodeID NodeModifyIndex PreviousEval Priority QueuedAllocations
QuotaLimitReached SnapshotIndex Status StatusDescription TriggeredBy Type Wait WaitUntil
"""


def test_an_evaluation_has_every_key_and_no_other():
    shown = json.loads(encode_evaluation(Evaluation(id="e1", job_id="web")))

    assert sorted(shown) == EVALUATION_KEYS.split()
    assert (shown["DeploymentID"], shown["FailedTGAllocs"]) == ("", {})
    assert (shown["Wait"], shown["WaitUntil"]) == (0, None)


def test_an_evaluation_shows_its_failed_placements_and_queued_counts():
    metric = AllocMetric(nodes_evaluated=2, dimension_exhausted={"cpu": 2})
    evaluation = Evaluation(
        id="e1",
        failed_tg_allocs={"grp": metric},
        queued_allocations={"grp": 1},
        wait_until=Timestamp(1_700_000_000 * NANOSECONDS),
    )

    shown = json.loads(encode_evaluation(evaluation))

    assert shown["FailedTGAllocs"]["grp"]["DimensionExhausted"] == {"cpu": 2}
    assert shown["FailedTGAllocs"]["grp"]["ScoreMetaData"] is None
    assert shown["QueuedAllocations"] == {"grp": 1}
    assert shown["WaitUntil"] == "2023-11-14T22:13:20Z"


# Jobs as they are sent and received.

FULL = {
    "ID": "web",
    "Datacenters": ["dc1"],
    "Constraints": [{"LTarget": "${node.class}", "Operand": "=", "RTarget": "x"}],
    "TaskGroups": [
        {
            "Name": "grp",
            "Networks": [{"MBits": 5, "DynamicPorts": [{"Label": "http"}]}],
            "Volumes": {"Data": {"Type": "host", "Source": "d", "ReadOnly": True}},
            "Tasks": [
                {
                    "Name": "app",
                    "Driver": "exec",
                    "Config": {"Command": "x", "Args": [{"Count": 1}]},
                    "Env": {"Count": "1"},
                    "Resources": {"CPU": 20, "Devices": [{"Name": "gpu"}]},
                }
            ],
        }
    ],
    "Meta": {"Priority": "x"},
    "Reschedule": {"Attempts": 3, "Interval": 60_000_000_000},
}


def from_(sent):
    return read_submission(sent, is_strict=False).job


def respelled(value, spell, *, opaque=False):
    """Return it with the keys of records spelt otherwise; maps and opaque parts as is."""
    if isinstance(value, list):
        return [respelled(each, spell, opaque=opaque) for each in value]
    if not isinstance(value, dict) or opaque:
        return value
    return {
        spell(key): {name: respelled(each, spell) for name, each in part.items()}
        if key == "Volumes"
        else respelled(part, spell, opaque=key in {"Config", "Env", "Meta"})
        for key, part in value.items()
    }


@pytest.mark.slow
@pytest.mark.sweep
@given(st.randoms(use_true_random=False))
def test_a_jobs_json_keys_are_case_insensitive(random):
    def spell(key):
        return "".join(random.choice((one.upper(), one.lower())) for one in key)

    assert from_(respelled(FULL, spell)) == complete_job(FULL)


def test_of_a_job_key_sent_in_two_cases_the_last_value_counts():
    assert from_({"ID": "web", "id": "other"}).id == "other"
    assert from_({"id": "other", "ID": "web"}).id == "web"


def test_unknown_job_fields_are_ignored():
    assert from_({**FULL, "Colour": "red", "Update": {"Blue": 1}}) == from_(
        {**FULL, "Update": {}}
    )


@pytest.mark.parametrize("sent", [[], "web", 1, True])
def test_a_job_that_is_not_a_json_object_is_refused(sent):
    with pytest.raises(RequestError, match="expected an object"):
        from_(sent)


@pytest.mark.parametrize(
    ("sent", "text"),
    [
        ({"ID": 1}, "^Job.ID: found an integer, expected a string$"),
        ({"ID": "a", "Region": 7}, "Region"),
        ({"ID": "a", "TaskGroups": {}}, "found an object, expected a list$"),
        ({"ID": "a", "TaskGroups": [{"Tasks": [{"Env": {"a": 1}}]}]}, "Env"),
    ],
)
def test_a_type_error_in_a_job_names_its_place(sent, text):
    with pytest.raises(RequestError, match=text):
        from_(sent)


def test_a_stub_has_its_namespace_and_summary():
    job, summary = Job(id="a", namespace="team", periodic={}), JobSummary(job_id="a")

    stub = json.loads(encode_job_stub(job, summary))

    assert (stub["Namespace"], stub["Periodic"]) == ("team", True)
    assert stub["JobSummary"]["JobID"] == "a"


def test_the_full_job_has_every_key():
    shown = json.loads(encode_job(Job(id="a")))

    assert {
        "Payload",
        "VaultToken",
        "ConsulToken",
        "SubmitTime",
        "Update",
    } <= shown.keys()
    assert encode_job(Job(id="\u2028")).count(b"\\u2028") == 1


# The texts of tasks' histories, where an agent has left them out.

SECOND_NS = 1_000_000_000


@pytest.mark.parametrize(
    ("event", "text"),
    [
        (TaskEvent(type="Started"), "Task started by client"),
        (TaskEvent(type="Received"), "Task received by client"),
        (TaskEvent(type="Task Setup", message="Building Task Directory"), "Building Task Directory"),
        (TaskEvent(type="of a later version", message="as it is"), "as it is"),
        (TaskEvent(type="Driver Failure"), "Failed to start task"),
        (TaskEvent(type="Driver Failure", driver_error="no exec"), "no exec"),
        (TaskEvent(type="Killing"), "Sent interrupt"),
        (TaskEvent(type="Killing", kill_timeout=5 * SECOND_NS), "Sent interrupt. Waiting 5s before force killing"),
        (TaskEvent(type="Killing", kill_reason="too old"), "too old"),
        (TaskEvent(type="Terminated"), "Exit Code: 0"),
        (
            TaskEvent(type="Terminated", exit_code=1, signal=9, message='so "it" went'),
            'Exit Code: 1, Signal: 9, Exit Message: "so \\"it\\" went"',
        ),
        (
            TaskEvent(
                type="Restarting",
                start_delay=15 * SECOND_NS,
                restart_reason="Restart within policy",
            ),
            "Task restarting in 15s",
        ),
        (
            TaskEvent(
                type="Restarting", start_delay=SECOND_NS, restart_reason="crashed"
            ),
            "crashed - Task restarting in 1s",
        ),
        (TaskEvent(type="Sibling Task Failed"), "Task's sibling failed"),
        (TaskEvent(type="Sibling Task Failed", failed_sibling="db"), 'Task\'s sibling "db" failed'),
        (TaskEvent(type="Signaling"), "Task being sent a signal"),
        (TaskEvent(type="Signaling", task_signal_reason="asked"), "asked"),
        (TaskEvent(type="Signaling", task_signal="SIGHUP"), "Task being sent signal SIGHUP"),
        (
            TaskEvent(
                type="Signaling", task_signal="SIGHUP", task_signal_reason="asked"
            ),
            "Task being sent signal SIGHUP: asked",
        ),
    ],
)  # fmt: skip
def test_each_task_event_has_its_display_message(event, text):
    assert display_message(event) == text


def test_a_task_event_without_a_display_message_is_given_one():
    said = TaskEvent(type="Received", display_message="got it")
    state = TaskState(state="running", events=(said, TaskEvent(type="Started")))

    shown = with_messages({"web": state, "idle": TaskState()})

    assert shown is not None
    assert [event.display_message for event in shown["web"].events or ()] == [
        "got it",
        "Task started by client",
    ]
    assert shown["idle"] == TaskStateShown()


@pytest.mark.parametrize("states", [None, {}])
def test_empty_task_states_are_shown_as_none(states):
    assert with_messages(states) is None


def test_a_task_event_without_details_has_an_empty_object():
    state = TaskState(events=(TaskEvent(type="Received", display_message="got it"),))

    assert with_messages({"web": state})["web"].events[0].details == {}


def test_our_agents_networks_are_also_shown_in_the_legacy_resources():
    owned = NodeResources(networks=[NetworkResource(device="eth0")])
    own = {"nomad.version": "1.6.3+nodestate"}

    shown = json.loads(encode_node(Node(attributes=own, node_resources=owned)))

    assert shown["Resources"]["Networks"] == shown["NodeResources"]["Networks"]
