"""Tests that a job reads back as it would from Nomad, and is the same job when it is sent again."""

import json
from pathlib import Path

import msgspec
import pytest

from nodestate.fsm.jobs import is_same_spec
from nodestate.fsm.state import State
from nodestate.jobspec.blocks import BLOCKS_MAX, blocks_of
from nodestate.jobspec.shown import shown_job
from nodestate.jobspec.submission import read_submission
from nodestate.model.encoding import encode_json
from nodestate.model.job import Job
from nodestate.model.versions import LATEST_VERSION, without_newer_fields
from nodestate.planning.updates import as_stored, is_destructive, repeats_old_version
from tests.build import new_state
from tests.planning.fleets import node, selection_of, state_of
from tests.steps import finish

FOLDER = Path(__file__).parent
RELEASED = json.loads((FOLDER / "released_jobs.json").read_text())
"""Jobs as they were sent, and as each release stored them."""
SENT = RELEASED.pop("sent")
DISCOVERY = {
    "LTarget": "${attr.nomad.service_discovery}",
    "Operand": "=",
    "RTarget": "true",
}
NOMAD_SERVICE = {"Provider": "nomad", "Checks": [{"Type": "tcp"}]}


def stored(sent, known=None, version=LATEST_VERSION):
    """Return what a registration proposes while `known` is registered."""
    state = new_state(version=version)
    if known is not None:
        state.put(State.jobs, known)
    is_strict = not repeats_old_version(state, read_submission(sent).job)
    job = read_submission(sent, is_strict=is_strict).job
    return without_newer_fields(as_stored(state, job), version)


def read(job):
    return json.loads(encode_json(shown_job(job)))


def with_task(**fields):
    task = {"Name": "t", "Driver": "exec", **fields}
    return {"ID": "web", "TaskGroups": [{"Name": "g", "Tasks": [task]}]}


def task_of(shown):
    return shown["TaskGroups"][0]["Tasks"][0]


def test_groups_read_back_as_a_nomad_server_stored_them():
    recorded = json.loads((FOLDER / "recorded_agent_job.json").read_text())
    (expected,) = recorded["stored"]["TaskGroups"]

    (group,) = read(stored(recorded["sent"]))["TaskGroups"]

    del group["Disconnect"]
    assert expected["Constraints"].pop()["LTarget"] == "${attr.consul.version}"
    for network in (*group["Networks"], *expected["Networks"]):
        network.setdefault("Hostname", "")
    assert group == expected


@pytest.mark.sweep
@pytest.mark.parametrize("version", [4, LATEST_VERSION])
@pytest.mark.parametrize(
    ("release", "name"), [(one, name) for one in RELEASED for name in RELEASED[one]]
)
def test_resubmitting_a_job_stored_by_an_earlier_release_makes_no_version(
    release, name, version
):
    known = msgspec.convert(RELEASED[release][name], Job)

    assert is_same_spec(stored(SENT[name], known, version), known)
    assert is_same_spec(stored(read(known), known, version), known)


@pytest.mark.parametrize("name", SENT)
def test_a_job_that_is_read_and_scaled_changes_only_its_count(name):
    known = stored(SENT[name])
    sent = read(known)
    sent["TaskGroups"][0]["Count"] = 0

    scaled = stored(sent, known)

    assert scaled.task_groups == (
        msgspec.structs.replace(known.task_groups[0], count=0),
    )


@pytest.mark.parametrize("name", SENT)
def test_an_export_reads_back_the_same_and_restarts_nothing(name):
    original = stored(SENT[name])

    copy = stored(read(original))

    assert read(copy)["TaskGroups"] == read(original)["TaskGroups"]
    assert not is_destructive(original, copy, "g")


def test_a_constraint_on_signals_is_shown_once_and_never_stored():
    known = stored(with_task(KillSignal="SIGINT"))
    sent = read(known)
    task_of(sent)["KillSignal"] = "SIGQUIT"

    changed = stored(sent, known)

    (constraint,) = read(changed)["TaskGroups"][0]["Constraints"]
    assert constraint["RTarget"] == "SIGQUIT"
    assert changed.task_groups[0].constraints is None


def test_a_written_discovery_constraint_stays_if_no_service_implies_it():
    sent = with_task()
    sent["TaskGroups"][0]["Constraints"] = [DISCOVERY]

    assert read(stored(sent))["TaskGroups"][0]["Constraints"] == [DISCOVERY]


def test_a_changed_block_is_stored():
    known = stored(with_task(Services=[{"Name": "a", "Connect": {}}]))

    changed = stored(with_task(Services=[{"Name": "a"}]), known)

    assert changed.task_groups[0].tasks[0].services == [{"Name": "a"}]


def test_turning_on_identity_env_is_a_destructive_update():
    plain = stored(with_task())

    assert is_destructive(plain, stored(with_task(Identity={"Env": True})), "g")
    assert not is_destructive(plain, stored(with_task(Identity={"Env": False})), "g")


def test_cores_are_shown_without_cpu():
    resources = task_of(read(stored(with_task(Resources={"Cores": 2}))))["Resources"]

    assert (resources["CPU"], resources["Cores"]) == (0, 2)


def test_fields_without_effect_are_still_read_back():
    service = {"Name": "a", "Weights": {"Passing": 2}, "Checks": [{"Notes": "n"}]}
    plugin = {"ID": "nfs"}

    task = task_of(read(stored(with_task(Services=[service], CSIPluginConfig=plugin))))

    assert task["Services"][0]["Weights"] == {"Passing": 2}
    assert task["Services"][0]["Checks"][0]["Notes"] == "n"
    assert task["CSIPluginConfig"] == plugin


@pytest.mark.parametrize(
    "blocks", ["web", [None], [{"Name": 7}], [{}] * (BLOCKS_MAX + 1)]
)
def test_malformed_or_too_many_blocks_are_shown_as_sent(blocks):
    assert task_of(read(stored(with_task(Services=blocks))))["Services"] == blocks


def test_the_services_of_a_child_have_the_name_of_its_parent():
    sent = with_task(Services=[{"Name": "${JOB}"}, {}])
    parent = stored(sent | {"Type": "batch", "ParameterizedJob": {}})

    child = msgspec.structs.replace(parent, name="web/dispatch-1-0a1b2c3d")

    (group,) = child.task_groups
    names = [one.name for one in blocks_of(child).of(group, group.tasks[0]).services]
    assert names == ["web", "web-g-t"]


def test_an_export_with_nomads_constraints_is_placed_on_nodes_without_the_attributes():
    exported = read(stored(with_task(KillSignal="SIGINT", Services=[NOMAD_SERVICE])))
    assert len(exported["TaskGroups"][0]["Constraints"]) == 3
    job = stored(exported)

    choice = finish(selection_of(state_of([node(1)]), job).choose(job.task_groups[0]))

    assert choice.selected is not None
