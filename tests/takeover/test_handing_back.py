"""Tests `operator hand-back`, which writes a snapshot for going back to Nomad.

Here our importer reads those snapshots; `tests/server/rpc` gives one to a real Nomad.
"""

import gzip
from pathlib import Path

import pytest
from msgspec.structs import replace

from nodestate.fsm.state import State
from nodestate.model.settings import StateVersion
from nodestate.takeover.reading import read_snapshot
from nodestate.takeover.rehearsal import read_rehearsal
from tests.build import new_state
from tests.cli.conftest import run_command
from tests.cli.test_snapshots import META, snapshot_bytes
from tests.takeover.snapshots import ALLOCATION, RECORDED

BACKUP = RECORDED / "cluster.snap"
OUR_INDEX = 5_000_000


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def state():
    return read_snapshot(BACKUP).state


def hand_back(*words, latest=None):
    if latest is not None:
        Path("latest").write_bytes(
            snapshot_bytes(latest, replace(META, index=OUR_INDEX))
        )
        words = ("-latest", "latest", *words)
    return run_command(["operator", "hand-back", *map(str, words)])


def live(state, job_id):
    (found, *_) = (
        one
        for one in state.allocations.values()
        if one.job_id == job_id and not one.is_terminal
    )
    return found


def test_hand_back_changes_only_the_modify_indexes_of_allocations(state):
    ran = hand_back(BACKUP, "copy")

    copy = read_snapshot(Path("copy"))
    index = copy.report.snapshot_index
    assert index > 10**9
    assert copy.state.allocations == {
        id_: replace(one, modify_index=index, alloc_modify_index=index)
        for id_, one in state.allocations.items()
    }
    for name in ("nodes", "jobs", "evaluations", "services", "nomad_task_tokens"):
        assert getattr(copy.state, name) == getattr(state, name)
    assert "Without -latest" in ran.out
    assert Path("copy").stat().st_mode & 0o777 == 0o600


@pytest.mark.slow
def test_the_hand_back_tar_has_no_padding_and_the_new_allocs_table_index(state):
    hand_back(BACKUP, "copy", latest=state)

    tar = gzip.decompress(Path("copy").read_bytes())
    index = read_snapshot(Path("copy")).report.snapshot_index
    assert 1024 <= len(tar) - len(tar.rstrip(b"\0")) < 1536
    assert b"allocs\xa5Value\xce" + index.to_bytes(4) in tar


@pytest.mark.slow
def test_allocations_ended_since_the_backup_are_ended_and_get_an_evaluation(state):
    plain, web, system = (live(state, name) for name in ("plain", "web", "sys"))
    state.put(State.allocations, replace(plain, client_status="failed"))
    state.put(State.allocations, replace(web, desired_status="stop"))
    state.put(State.allocations, replace(web, id="new"))
    state.remove(State.allocations, system.id)
    state.remove(State.nomad_task_tokens, system.id)

    ran = hand_back(BACKUP, "copy", latest=state)

    copy = read_snapshot(Path("copy")).state
    statuses = [
        (
            copy.allocations[one.id].desired_status,
            copy.allocations[one.id].client_status,
        )
        for one in (plain, web, system)
    ]
    assert statuses == [("run", "failed"), ("stop", "running"), ("run", "complete")]
    added = [
        one for id_, one in copy.evaluations.items() if id_ not in state.evaluations
    ]
    assert sorted((*one.job_key, one.type, one.status) for one in added) == [
        ("default", "sys", "system", "pending"),
        ("default", "web", "service", "pending"),
        ("shop", "plain", "service", "pending"),
    ]
    (instance_id,) = state.services
    assert instance_id.encode() not in gzip.decompress(Path("copy").read_bytes())
    assert [line[-3:] for line in ran.out.splitlines()[1:3]] == ["= 3", "= 1"]


@pytest.mark.slow
def test_a_job_gets_one_evaluation_however_many_allocations_have_ended(state):
    for _ in range(2):
        state.put(State.allocations, replace(live(state, "web"), desired_status="stop"))

    hand_back(BACKUP, "copy", latest=state)

    evaluations = read_snapshot(Path("copy")).state.evaluations
    assert len(evaluations) == len(state.evaluations) + 1


@pytest.mark.slow
def test_an_allocation_started_since_the_backup_is_handed_back_as_running(edited):
    state = edited.imported().state
    id_ = live(state, "plain").id
    edited.first(ALLOCATION, ID=id_)["ClientStatus"] = "pending"

    hand_back(edited.write(), "copy", latest=state)

    assert read_snapshot(Path("copy")).state.allocations[id_].client_status == "running"


def test_the_hand_back_index_exceeds_the_indexes_agents_saw_after_a_restore(state):
    version = state.settings[StateVersion.kind]
    state.put(State.settings, replace(version, agent_index_offset=10**15))

    hand_back(BACKUP, "copy", latest=state)

    assert read_snapshot(Path("copy")).report.snapshot_index > 10**15 + OUR_INDEX


def test_the_snapshot_of_another_cluster_is_refused(state):
    version = state.settings[StateVersion.kind]
    state.put(State.settings, replace(version, create_index=version.create_index - 1))

    ran = hand_back(BACKUP, "copy", latest=state)

    assert "was not imported from this file" in ran.err
    assert not Path("copy").exists()


def test_the_snapshot_of_a_rehearsal_is_refused():
    ran = hand_back(BACKUP, "copy", latest=read_rehearsal(BACKUP).imported.state)

    assert "rehearsal" in ran.err
    assert not Path("copy").exists()


@pytest.mark.parametrize(
    ("words", "error"),
    [
        ([BACKUP], "takes two arguments"),
        ([BACKUP, "ours"], "ours exists"),
        ([BACKUP, "missing/copy"], "Error writing missing/copy"),
        (["missing", "copy"], "No such file"),
        (["ours", "copy"], "give the one of Nomad"),
        (["-latest", BACKUP, BACKUP, "copy"], "give nodestate's"),
    ],
)
def test_wrong_files_are_named_and_nothing_is_written(words, error):
    content = snapshot_bytes(new_state())
    Path("ours").write_bytes(content)

    ran = hand_back(*words)

    assert (ran.code, error in ran.err) == (1, True), ran.err
    assert [(one.name, one.read_bytes()) for one in Path().iterdir()] == [
        ("ours", content)
    ]
