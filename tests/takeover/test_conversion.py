"""Tests that Nomad's records are converted to a state that our state machine could have made."""

import base64
import json
import struct

import cramjam
import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from nodestate.errors import SnapshotError
from nodestate.fsm import machine
from nodestate.fsm.capacity import claim_of
from nodestate.fsm.jobs import is_same_spec
from nodestate.jobspec.canonical import canonicalize
from nodestate.jobspec.submission import read_submission
from nodestate.model.acl import secret_digest
from nodestate.model.admission import Admission
from nodestate.model.command import ScaleJob
from nodestate.model.job import JOB_COUNT_MAX, ChildrenSummary, GroupSummary, JobStatus
from nodestate.model.node import NodeStatus
from nodestate.planning.forecast import dry_run
from nodestate.planning.updates import as_stored
from nodestate.takeover.keystore import read_nomad_keys
from nodestate.takeover.reading import INDEX_MARGIN, read_snapshot
from tests.fsm import invariants, test_work_properties as properties
from tests.fsm.saving import load, pieces_of
from tests.jobspec.reading import FILES, case
from tests.steps import finish
from tests.takeover.snapshots import (
    ALLOCATION,
    BUSY,
    DEPLOYMENT,
    EVALUATION,
    INDEX,
    JOB,
    LAUNCH,
    NAMESPACE,
    NODE,
    PASSWORD,
    POLICY,
    RECORDED,
    SCALING_EVENTS,
    SUMMARY,
    TOKEN,
    VARIABLE,
    VERSION,
    Edited,
    found,
    recorded,
)

WEB = "default", "web"
CHILD = "param/dispatch-1798223684-45eed597"


def check(state):
    """Hold a state to what the tests of the state machine ask after every entry."""
    properties.check_state(state)
    properties.check_numbers(state, are_lost_counted=False)
    invariants._check_tables(state)
    for node in state.nodes.values():
        invariants._check_node(node, node, 0)
    assert pieces_of(load(pieces_of(state))) == pieces_of(state)


@pytest.mark.slow
@pytest.mark.parametrize("folder", [RECORDED, BUSY])
def test_an_imported_state_keeps_the_invariants_and_the_scheduler_changes_nothing(
    folder,
):
    imported = recorded(folder)
    state = imported.state

    check(state)
    now_ns = max(one.modify_time for one in state.evaluations.values())
    for job in (one for one in state.jobs.values() if not one.is_parent):
        plan = finish(dry_run(state, job, imported.index, now_ns)).plan
        assert (plan.stops, plan.placements, plan.updates) == ((), (), ()), job.id


def test_log_begins_far_above_every_index_of_nomads(edited):
    imported = recorded()
    assert imported.index == 382 + INDEX_MARGIN
    assert set(imported.state.indexes.values()) == {imported.index}

    edited.first(INDEX)["Value"] = 7_000_000
    assert edited.imported().index == 7_000_000 + INDEX_MARGIN


def test_order_of_records_does_not_matter(edited):
    edited.drop(VARIABLE)  # each import has a key of its own
    before = pieces_of(edited.imported().state)

    edited.records.reverse()

    assert pieces_of(edited.imported().state) == before


@pytest.mark.slow
def test_unchanged_job_files_make_no_new_version():
    state, is_same = recorded(BUSY).state, {}
    for path in FILES.glob("[01]*.json"):
        sent = case(path.stem)[1]["Answer"]
        if known := isinstance(sent, dict) and state.job(("default", sent["ID"])):
            canonicalize(sent)
            job = as_stored(state, read_submission(sent, is_strict=False).job)
            is_same[job.id] = is_same_spec(known, job)

    # Nomad added a sidecar task to the one, and had other variables for the other.
    assert {id_ for id_ in is_same if not is_same[id_]} == {"connect", "precedence"}
    assert len(is_same) == 17


@pytest.mark.slow
def test_fields_that_nomad_computes_on_read_are_not_reported_as_losses(edited):
    losses = edited.imported().report.losses
    edited.first(POLICY)["RulesJSON"] = {"Raw": "node {}"}
    edited.first(EVALUATION)["RelatedEvals"] = [{"ID": "a"}]

    assert edited.imported().report.losses == losses


def test_an_import_brings_no_conditions(edited):
    edited.first(NODE)["Conditions"] = {"disk": {"Status": "unhealthy"}}

    nodes = edited.imported().state.nodes

    assert [one.conditions or None for one in nodes.values()] == [None] * len(nodes)


def test_node_is_known_by_its_secret(edited):
    secret = edited.first(NODE)["SecretID"]

    state = recorded().state

    assert state.nodes_with_secret(secret_digest(secret)) == state.node_keys


@pytest.mark.slow
@pytest.mark.parametrize(("pool", "kept"), [("", "default"), ("gpu", "gpu")])
def test_node_stays_in_its_pool_or_gets_the_default(edited, pool, kept):
    edited.first(NODE)["NodePool"] = pool

    (node,) = edited.imported().state.nodes.values()

    assert node.node_pool == kept


def test_a_job_without_a_version_is_imported_as_version_0(edited):
    for job in edited.copies_of("sys"):
        del job["Version"]

    assert edited.imported().state.jobs["default", "sys"].version == 0


def test_an_imported_allocation_has_the_version_and_priority_of_its_job(edited):
    for job in edited.copies_of("web"):
        job |= {"Priority": 70, "ModifyIndex": 380}

    allocations = edited.imported().state.allocations_of(WEB)

    assert {
        (one.job_version, one.job_modify_index, one.job_priority) for one in allocations
    } == {(0, 317, 70), (2, 372, 70)}
    assert all(one.has_reported_health for one in allocations)


def test_live_tasks_keep_the_tokens_that_nomad_signed():
    state = recorded().state

    live = {id_ for id_, one in state.allocations.items() if not one.is_client_terminal}
    assert state.nomad_task_tokens.keys() == live
    assert state.nomad_task_tokens[min(live)]["t"].reveal().startswith("eyJ")
    assert state.admissions == dict.fromkeys(state.nodes, Admission(is_agent=True))


@pytest.mark.slow
def test_a_job_version_found_only_in_an_allocation_is_imported(edited):
    edited.drop(VERSION, ID="web")

    state = edited.imported().state

    check(state)
    assert [one.version for one in state.versions_of(WEB)] == [2, 0]


def test_a_job_version_recovered_from_allocations_uses_the_first_copy(edited):
    edited.drop(VERSION, ID="web")
    carried = [one["Job"] for one in edited.all(ALLOCATION, JobID="web")]
    first, *later = (job for job in carried if job["Version"] == 2)
    later[-1]["SubmitTime"] += 1

    newest, _ = edited.imported().state.versions_of(WEB)

    assert newest.submit_time == first["SubmitTime"]


def test_versions_of_a_purged_job_stay_only_for_their_allocations(edited):
    edited.drop(JOB, ID="web")

    assert [one.version for one in edited.imported().state.versions_of(WEB)] == [2, 0]


def test_allocations_outlive_their_purged_job(edited):
    edited.drop(JOB, ID="web")

    imported = edited.imported()

    check(imported.state)
    assert len(imported.state.allocations_of(WEB)) == 4
    assert WEB not in imported.state.scaling_events
    assert len(found(imported.report.notes)["deployments"]) == 3


def test_summaries_and_statuses_that_drifted_are_counted_again(edited):
    edited.first(SUMMARY, JobID="web")["Summary"]["g"] |= {
        "Running": 9, "Starting": -1, "Queued": -2, "Complete": 0, "Failed": 7,
    }  # fmt: skip
    edited.first(SUMMARY, JobID="cron")["Children"] = {"Running": 3, "Dead": 40}
    edited.drop(SUMMARY, JobID="sys")
    edited.first(JOB, ID="once")["Status"] = "running"

    state = edited.imported().state

    check(state)
    summaries = state.job_summaries
    assert summaries[WEB].summary["g"] == GroupSummary(running=3, complete=1, failed=7)
    assert summaries["default", "cron"].children == ChildrenSummary(running=1, dead=40)
    assert state.jobs["default", "once"].status is JobStatus.DEAD


def test_deployment_that_nomad_has_yet_to_cancel_is_cancelled(edited):
    for version in (1, 2):
        edited.first(DEPLOYMENT, JobID="web", JobVersion=version)["Status"] = "running"

    state = edited.imported().state

    statuses = {one.job_version: one.status for one in state.deployments_of(WEB)}
    assert statuses == {0: "successful", 1: "cancelled", 2: "running"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("is_stopped", "version", "why"),
    [(True, 2, "stopped"), (False, 1, "newer version")],
)
def test_cancelled_deployment_says_why_and_has_times(edited, is_stopped, version, why):
    sent = edited.first(DEPLOYMENT, JobID="web", JobVersion=version)
    sent["Status"] = "running"
    edited.first(JOB, ID="web")["Stop"] = is_stopped
    submitted_ns = edited.first(VERSION, ID="web", Version=version)["SubmitTime"]
    dated = edited.first(DEPLOYMENT, JobID="web", JobVersion=0)
    dated["CreateTime"] = 7

    deployments = edited.imported().state.deployments

    cancelled = deployments[sent["ID"]]
    assert why in cancelled.status_description
    assert cancelled.create_time == cancelled.modify_time == submitted_ns
    assert deployments[dated["ID"]].create_time == 7


def test_deployment_of_a_job_that_is_no_service_is_left_out(edited):
    sent = edited.first(DEPLOYMENT, JobID="web")
    created = edited.first(JOB, ID="sys")["CreateIndex"]
    sent |= {"JobID": "sys", "JobCreateIndex": created}

    imported = edited.imported()

    assert sent["ID"] not in imported.state.deployments
    assert found(imported.report.notes)["deployments"] == (sent["ID"],)


def test_allocations_of_an_earlier_job_of_that_name_are_not_counted(edited):
    edited.first(ALLOCATION, JobID="sys")["Job"]["CreateIndex"] -= 1

    summary = edited.imported().state.job_summaries["default", "sys"]

    assert summary.summary["g"].running == 0


@pytest.mark.slow
@pytest.mark.parametrize("status", ["running", "failed"])
def test_group_that_nomad_left_out_of_a_deployment_is_still_scheduled(edited, status):
    deployment = edited.first(DEPLOYMENT, JobID="web", JobVersion=2)
    deployment |= {"Status": status, "TaskGroups": {}}

    imported = edited.imported()

    state = imported.state
    check(state)
    plan = finish(dry_run(state, state.jobs[WEB], imported.index, 0)).plan
    assert (plan.stops, plan.placements) == ((), ())
    assert state.deployments[deployment["ID"]].task_groups["g"].auto_revert


@pytest.mark.slow
def test_disconnect_that_nomad_has_yet_to_evaluate_is_completed(tmp_path):
    edited = Edited(tmp_path, BUSY)
    edited.first(ALLOCATION, JobID="away")["ClientStatus"] = "running"
    edited.drop(EVALUATION, JobID="away", Status="pending")
    edited.first(NODE, Name="client2")["Status"] = "disconnected"

    state = edited.imported().state

    check(state)
    (allocation,) = state.allocations_of(("default", "away"))
    assert allocation.is_unknown
    assert state.evaluations[allocation.followup_eval_id].is_delayed
    statuses = {one.name: one.status for one in state.nodes.values()}
    assert statuses["client2"] is NodeStatus.DOWN
    assert statuses["client3"] is NodeStatus.DISCONNECTED


def test_service_of_an_ended_allocation_is_left_out(edited):
    edited.first(ALLOCATION, JobID="plain")["ClientStatus"] = "failed"

    imported = edited.imported()

    assert not imported.state.services
    assert "services" in found(imported.report.notes)


def test_service_on_a_node_that_is_down_is_left_out(edited):
    edited.first(NODE)["Status"] = "down"

    assert not edited.imported().state.services


def test_token_keeps_its_link_to_a_role_that_is_gone(edited):
    sent = edited.first(TOKEN, Type="client")
    sent["Roles"] = [{"ID": "gone", "Name": "old"}]

    (link,) = edited.imported().state.acl_tokens[sent["AccessorID"]].roles

    assert (link.id, link.name) == ("gone", "old")


def test_floats_in_a_driver_config_become_valid_json_numbers(edited):
    for task in edited.tasks_of("sys"):
        task["Config"] = {"whole": 2.0, "part": 0.5, "endless": float("inf")}

    (task,) = edited.imported().state.jobs["default", "sys"].task_groups[0].tasks

    assert json.dumps(task.config, sort_keys=True) == (
        '{"endless": 0, "part": 0.5, "whole": 2}'
    )


def test_periodic_job_goes_on_from_its_last_launch(edited):
    # In a zone ahead of UTC, these 15 bytes of a time are also a text.
    seconds = 0x0E_E3_80_80_41
    edited.first(LAUNCH)["Launch"] = struct.pack(">bqIh", 1, seconds, 0, 60).decode()

    (cursor,) = edited.imported().state.launch_cursors.values()

    assert (cursor.job_id, cursor.after_s) == ("cron", seconds - 62_135_596_800)


def test_scaling_policy_keeps_its_id_over_new_versions():
    imported = recorded()
    state, before = imported.state, list(imported.state.scaling_policies)

    scale = ScaleJob(at_ns=1, key=WEB, group="g", count=4, seed=bytes(16))
    machine.apply(state, imported.index + 1, scale)

    assert state.jobs[WEB].version == 3
    assert list(state.scaling_policies) == before


def test_scaling_history_without_an_index_has_index_0(edited):
    del edited.first(SCALING_EVENTS, JobID="web")["ModifyIndex"]

    assert edited.imported().state.scaling_events[WEB].modify_index == 0


def test_nil_entries_in_a_map_or_list_of_records_are_dropped(edited):
    edited.first(NODE)["Drivers"]["gone"] = None
    edited.first(NODE)["Events"] = [None, {"Message": "kept"}]

    (node,) = edited.imported().state.nodes.values()

    assert list(node.drivers) == ["raw_exec"]
    assert [one.message for one in node.events] == ["kept"]


@pytest.mark.slow
def test_allocation_from_before_nomad_0_9_keeps_its_resources_and_ports(edited):
    for allocation in edited.all(ALLOCATION):
        del allocation["AllocatedResources"]

    imported = edited.imported()

    check(imported.state)
    assert imported.report.is_safe
    for id_, expected in recorded().state.allocations.items():
        found = imported.state.allocations[id_].allocated_resources
        assert claim_of(found) == claim_of(expected.allocated_resources)
        assert found.tasks == expected.allocated_resources.tasks


def test_an_imported_unknown_allocation_records_when_it_became_unknown(edited):
    sent = edited.first(ALLOCATION, JobID="plain")
    sent["ClientStatus"] = "unknown"

    allocation = edited.imported().state.allocations[sent["ID"]]

    (since,) = allocation.alloc_states
    assert (since.value, since.time.ns) == ("unknown", sent["ModifyTime"])


@pytest.mark.slow
def test_tokens_that_an_old_nomad_left_in_a_job_are_dropped(edited):
    for job in edited.copies_of("web"):
        job |= {"ConsulToken": "hunter2", "VaultToken": "hunter2"}

    assert "hunter2" not in repr(edited.imported().state.versions_of(WEB))


def test_an_excessive_count_in_an_old_job_version_is_capped_and_reported(edited):
    edited.first(VERSION, ID="web", Version=1)["TaskGroups"][0]["Count"] = 300_000

    imported = edited.imported()

    counts = [one.task_groups[0].count for one in imported.state.versions_of(WEB)]
    assert counts[:2] == [3, JOB_COUNT_MAX]
    assert found(imported.report.losses) == {"old job versions": ("default/web",)}


def test_compressed_payload_is_unpacked(edited):
    payload = b"abc" * 5000
    for job in edited.copies_of(CHILD):
        job["Payload"] = bytes(cramjam.snappy.compress_raw(payload))

    job = edited.imported().state.jobs["default", CHILD]

    assert base64.b64decode(job.payload) == payload


def test_invalid_utf_8_is_imported_with_a_replacement_character(edited):
    edited.first(NODE)["Meta"]["rack"] = b"r\xff"

    (node,) = load(pieces_of(edited.imported().state)).nodes.values()

    assert node.meta["rack"] == "r\N{REPLACEMENT CHARACTER}"


def test_empty_cluster_has_the_default_namespace(edited):
    edited.records = []

    assert list(edited.imported().state.namespaces) == ["default"]


def test_nomads_core_gc_evaluations_are_not_imported(edited):
    edited.records.append((EVALUATION, {"ID": "gc", "Type": "_core"}))

    assert "gc" not in edited.imported().state.evaluations


def test_job_sources_and_wrapped_keys_of_a_later_nomad_are_imported(edited):
    ((key_id, key),) = read_nomad_keys(RECORDED).items()
    wrapping, nonce = bytes(range(32)), bytes(12)
    wrapped = {
        "KeyEncryptionKey": wrapping,
        "WrappedDataEncryptionKey": {
            "Ciphertext": nonce + AESGCM(wrapping).encrypt(nonce, key, None)
        },
    }
    source = {"Namespace": "default", "JobID": "web", "Version": 1, "Source": "job {}"}
    edited.records += [(30, {"KeyID": key_id, "WrappedKeys": [wrapped]}), (29, source)]
    for task in edited.tasks_of("web"):
        task["Identity"] = {"Name": "default", "Audience": ["nomadproject.io"]}

    imported = read_snapshot(edited.write())

    (variable,) = imported.state.variables.values()
    assert imported.root_keys[0].decrypt(variable) == {"password": PASSWORD}
    ((version, kept),) = imported.state.job_sources.items()
    assert (version.version, kept.source.reveal()) == (1, "job {}")
    assert imported.report.is_safe
    assert "a later Nomad" in found(imported.report.notes)


def test_an_imported_allocation_holds_its_devices(edited):
    allocation = edited.first(ALLOCATION, JobID="web", ClientStatus="running")
    device = {"Vendor": "nvidia", "Type": "gpu", "Name": "T4", "DeviceIDs": ["a"]}
    (task,) = allocation["AllocatedResources"]["Tasks"].values()
    task["Devices"] = [device]

    state = edited.imported().state

    key = state.allocations[allocation["ID"]].node_key
    assert state.usage_of(key).devices == (("nvidia", "gpu", "T4", "a"),)


def deep(depth):
    return json.loads("[" * depth + "]" * depth)


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize(
    ("kind", "change", "text"),
    [
        (TOKEN, {"CreateIndex": "hunter2"}, r"12 \(ACL token\).*CreateIndex is not a 64-bit.*; it is .9bfeb33d"),
        (TOKEN, {"SecretID": ["hunter2"]}, "SecretID is not a string"),
        (TOKEN, {"SecretID": ""}, "has no secret of its own"),
        (TOKEN, {"CreateTime": "hunter2"}, "CreateTime is not a time"),
        (NODE, {"Status": "hunter2"}, "Status is none of initializing, ready"),
        (NODE, {"SecretID": ""}, "has no secret"),
        (NODE, {"ID": "a1"}, "has a node id that is no UUID"),
        (NODE, {"NodeResources": {"Cpu": "hunter2"}}, "NodeResources.Cpu is not a record"),
        (NODE, {"CreateIndex": 1 << 63}, "CreateIndex is not a 64-bit integer"),
        (NODE, {"Drain": "hunter2"}, "Drain is not true or false"),
        (NODE, {"Meta": "hunter2"}, "Meta is not a map"),
        (NODE, {"Events": "hunter2"}, "Events is not a list"),
        (NODE, {"Name": ["hunter2"]}, "Name is not a string"),
        (NODE, {"SecretID": 7}, "SecretID is not a string"),
        (JOB, {"Priority": "hunter2"}, "a field of the wrong type"),
        (JOB, {"Type": "hunter2"}, "a job of an unknown type"),
        (JOB, {"Version": "hunter2"}, "no valid id, version or status"),
        (JOB, {"TaskGroups": ["hunter2"]}, "a field of the wrong type"),
        (JOB, {"Meta": deep(200)}, "is nested too deeply"),
        (JOB, {"Payload": "hunter2"}, "a payload that cannot be unpacked"),
        (JOB, {"Payload": b"\xff\xff\xff\xff\x0f"}, "a payload of over 16384 bytes"),
        (ALLOCATION, {"Job": "hunter2"}, "no valid id, version or status"),
        (NAMESPACE, {"Name": "shop"}, "is there twice"),
    ],
)  # fmt: skip
def test_record_that_does_not_decode_is_named_but_not_quoted(
    edited, kind, change, text
):
    edited.first(kind).update(change)

    with pytest.raises(SnapshotError, match=text) as raised:
        edited.imported()

    assert "hunter2" not in str(raised.value)
    assert raised.value.__cause__ is None
