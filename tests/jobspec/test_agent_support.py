"""Tests what Nomad's agents are sent of a job, and which jobs they cannot run with our servers."""

import json
from base64 import b64encode
from pathlib import Path

import cramjam
import pytest
from msgspec.structs import replace

from nodestate.jobspec.agent_support import refusals_of, unsupported_groups
from nodestate.jobspec.blocks import BLOCKS_MAX
from nodestate.jobspec.defaults import complete_job
from nodestate.jobspec.rules import faults_of
from nodestate.jobspec.submission import read_submission
from nodestate.model.allocation import (
    AllocatedResources,
    AllocatedTask,
    Allocation,
    TaskState,
)
from nodestate.model.text import Timestamp
from nodestate.server.rpc.agent_allocation import for_agent
from tests.planning.fleets import node, selection_of, state_of
from tests.steps import finish

RECORDED = Path(__file__).parent / "recorded_agent_job.json"
REAL = node(1, attributes={"driver.exec": "1", "nomad.revision": "ca1fb85"})
SIMULATED = node(2)


def job_with(**task):
    tasks = [{"Name": "t", "Driver": "exec", **task}]
    return complete_job({"ID": "web", "TaskGroups": [{"Name": "g", "Tasks": tasks}]})


def template(text, **fields):
    return {"Templates": [{"EmbeddedTmpl": text, "DestPath": "local/t", **fields}]}


def groups_sent(job):
    allocation = Allocation(task_group=job.task_groups[0].name)
    return for_agent(allocation, job)["Job"]["TaskGroups"]


def without_zeros(value):
    """To an agent, a key that is missing has the zero value."""
    if isinstance(value, dict):
        return {key: without_zeros(each) for key, each in value.items() if each}
    return [without_zeros(each) for each in value] if isinstance(value, list) else value


def test_an_agent_gets_the_group_that_a_nomad_server_would_send():
    recorded = json.loads(RECORDED.read_text())
    (expected,) = recorded["stored"]["TaskGroups"]
    # Agents do not read the constraints that Nomad adds.
    expected["Constraints"] = None

    job, warnings, _ = read_submission(recorded["sent"])

    assert (warnings, faults_of(job)) == ("", [])
    assert without_zeros(groups_sent(job)) == [without_zeros(expected)]


def test_values_that_an_agent_could_not_decode_or_use_are_not_sent():
    job = job_with(
        KillTimeout=2**64 - 1,
        Affinities=[{"Weight": 1000}],
        DispatchPayload=7,
        LogConfig={"MaxFiles": 0, "MaxFileSizeMB": -1},
        Templates=[{"destpath": "local/t", "EMBEDDEDTMPL": "x", "Perms": None}],
    )

    (task,) = groups_sent(job)[0]["Tasks"]

    assert task["KillTimeout"] == 2**63 - 1
    assert task["Affinities"] is task["DispatchPayload"] is None
    assert without_zeros(task["LogConfig"]) == {"MaxFiles": 1, "MaxFileSizeMB": 1}
    assert task["Templates"][0].items() >= {("DestPath", "local/t"), ("Perms", "0644")}


def test_unchecked_blocks_of_an_unsupported_group_are_not_sent():
    job = job_with(Vault=7, Config=["a"], Artifacts=[None], Services=[{"Connect": 7}])

    (task,) = groups_sent(job)[0]["Tasks"]

    assert task["Vault"] is task["Config"] is task["Artifacts"] is None
    assert task["Services"][0]["Connect"] is None


def test_an_agent_gets_the_limits_of_a_tasks_logs():
    (group,) = groups_sent(job_with(LogConfig={"MaxFiles": 2, "MaxFileSizeMB": 7}))

    logs = group["Tasks"][0]["LogConfig"]
    assert (logs["MaxFiles"], logs["MaxFileSizeMB"]) == (2, 7)


def test_an_agent_is_not_sent_fields_that_an_upgrade_adds_to_a_running_job():
    def sent(task, **volume):
        volumes = {"v": {"Type": "host", "Source": "v", **volume}}
        group = {"Name": "g", "Tasks": [task], "Volumes": volumes}
        return groups_sent(complete_job({"ID": "web", "TaskGroups": [group]}))

    later = {"Actions": [{"Name": "a"}], "Secrets": [{"Name": "a"}], "Schedule": "a"}

    # With `PerAlloc`, the agent would look for `v[0]` at the task's next start, and fail it.
    assert sent(later, PerAlloc=True, Sticky=True) == sent({})


def test_timestamps_sent_to_an_agent_are_left_for_the_codec_to_encode():
    states = {"t": TaskState(started_at=Timestamp(5))}

    sent = for_agent(Allocation(task_group="g", task_states=states), job_with())

    assert sent["TaskStates"]["t"].started_at == Timestamp(5)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("task", "reason"),
    [
        ({"Vault": {}}, "Vault not enabled"),
        ({"Name": ".."}, "task directory"),
        ({"Config": ["a"]}, "Config must be an object"),
        ({"RestartPolicy": {"Delay": -1}}, "restart delay"),
        ({"Artifacts": [{}]}, "no source"),
        ({"Artifacts": [None]}, "Artifacts: Expected `object`, got `null`"),
        ({"VolumeMounts": [{"Volume": "v"}]}, 'undefined volume "v"'),
        ({"Services": "web"}, "Services: Expected `array`"),
        ({"Services": [{"connect": {"Native": True}}]}, "Consul Connect"),
        ({"Services": [{"Provider": "zoo"}]}, 'not "zoo"'),
        ({"Services": [{"Checks": [{"Type": "ping"}]}]}, "invalid check type"),
        ({"Services": [{"Checks": [{"Type": "tcp"}]}]}, "minimum interval 1s"),
        ({"Services": [{"Checks": [{}] * BLOCKS_MAX}]}, "more than 1000"),
        ({"Services": [{"checks": [{}] * BLOCKS_MAX, "CHECKS": None}]}, "more than"),
        ({"VolumeMounts": [{}] * (BLOCKS_MAX + 1)}, "more than 1000"),
        ({"VolumeMounts": "data"}, "VolumeMounts: Expected `array`"),
        (template("x", DestPath=""), "needs a destination"),
        (template("x", Splay="5s"), "Splay"),
        (template("x", ChangeMode="later"), "unknown change mode"),
        (template("x", ChangeMode="script"), "needs a ChangeScript"),
        (template('{{ with pkiCert "a" }}{{ end }}'), "calls pkiCert"),
        (
            template('<<range (secrets "a")}}', LeftDelim="<<"),
            "calls secrets",
        ),
    ],
)
def test_an_unsupported_job_is_valid_but_never_reaches_a_nomad_agent(task, reason):
    job = job_with(**task)

    choice = finish(selection_of(state_of([REAL]), job).choose(job.task_groups[0]))

    assert faults_of(job) == []
    assert reason in refusals_of(job, [REAL])[0]
    assert choice.selected is None
    assert reason in "".join(choice.metrics.constraint_filtered or ())
    # If it is there all the same, the agent gets its group, and nothing to start it with.
    resources = AllocatedResources(tasks={"t": AllocatedTask()})
    new = Allocation(task_group="g", allocated_resources=resources)
    started = replace(new, task_states={"t": TaskState(started_at=Timestamp(5))})
    assert [group["Name"] for group in groups_sent(job)] == ["g"]
    assert for_agent(new, job)["AllocatedResources"].tasks == {}
    assert for_agent(started, job)["AllocatedResources"] == resources


@pytest.mark.parametrize(
    "text",
    ["secret {{ .secret }}", '{{ nomadVar "secret" }}', "{{/* secret */}}"],
)
def test_a_template_that_only_mentions_a_function_is_supported(text):
    assert unsupported_groups(job_with(**template(text))) == []


def test_an_unsupported_job_is_refused_only_if_all_its_nodes_are_nomad_agents():
    job = job_with(Vault={})
    selection = selection_of(state_of([REAL, SIMULATED]), job)

    selected = finish(selection.choose(job.task_groups[0])).selected

    assert selected.node == SIMULATED
    assert refusals_of(job, [REAL, SIMULATED]) == refusals_of(job, []) == []
    assert refusals_of(job, [REAL, replace(SIMULATED, node_pool="other")])


@pytest.mark.parametrize(
    ("payload", "head"),
    [(b"", "00"), (b"hi", "02046869"), (b"x" * 16384, "808001")],
    ids=len,
)
def test_an_agent_gets_a_payload_in_snappys_block_format(payload, head):
    job = job_with(DispatchPayload={"file": "in.txt"})
    job = replace(job, dispatched=True, payload=b64encode(payload).decode() or None)

    sent = for_agent(Allocation(task_group="g"), job)["Job"]

    assert sent["Payload"].startswith(bytes.fromhex(head))
    assert bytes(cramjam.snappy.decompress_raw(sent["Payload"])) == payload
    assert sent["TaskGroups"][0]["Tasks"][0]["DispatchPayload"] == {"File": "in.txt"}
