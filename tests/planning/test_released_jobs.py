"""Tests that a job which release 0.3.0 ran is still placed, with a warning about the parts
that are ignored.
"""

import pytest
from msgspec.structs import replace

from nodestate.jobspec.submission import read_submission
from nodestate.model.command import DeregisterJob, RaiseVersion
from nodestate.model.job import job_text
from nodestate.model.node import HostVolume
from nodestate.model.versions import LATEST_VERSION, RESTORED_EARLY_JOBS_VERSION
from tests.build import new_state
from tests.fsm.entries import SEED
from tests.fsm.pooling import dispatch
from tests.fsm.saving import load, pieces_of, restoring
from tests.fsm.versions import around
from tests.planning.rolling import Rolling
from tests.planning.test_agents_that_fit import (
    CONNECT,
    CSI_PLUGIN,
    NOMAD,
    ONCE,
    OWN,
    SECRET,
    able,
    nodes,
)
from tests.planning.test_placement_rules import homes, job, run

VOLUME = {"Type": "host", "Source": "data"}
NATIVE = {"Services": [{"Name": "web", "connect": {"Native": True}}]}
BOTH = NOMAD, OWN

# Of the job, of the task, of the group, the agents that ran it, and the warning.
ROWS = [
    ({"Multiregion": {"Regions": [{"Name": "a"}]}}, {}, {}, BOTH, "multiregion is ignored"),
    ({}, {}, {"Volumes": {"v": VOLUME | {"PerAlloc": True}}}, BOTH, "with per_alloc, which"),
    ({}, {}, {"Volumes": {"v": VOLUME | {"Sticky": True}}}, BOTH, "a sticky volume, which"),
    ({"Type": "batch"}, {}, {"MaxRunDuration": -1}, BOTH, "cannot be negative"),
    ({}, {"Env": {"P": "${secret.db.password}"}}, {}, BOTH, "needs a secret block"),
    ({}, {"Identities": [{"Name": "a", "File": True}]}, {}, BOTH, "identity is ignored"),
    ({}, {"Schedule": {"Cron": {"Start": "0 9"}}}, {}, BOTH, "a schedule, which"),
    ({}, CSI_PLUGIN, {}, BOTH, "csi_plugin, which"),
    ({}, {"Vault": {}}, {}, [OWN], "vault block, which"),
    ({}, NATIVE, {}, [OWN], "with connect, which"),
    ({}, {}, CONNECT, [OWN], "with connect, which"),
]  # fmt: skip


@pytest.mark.parametrize(("of_job", "task", "group", "agents", "warning"), ROWS)
def test_a_job_with_parts_that_a_release_ignored_is_placed_with_a_warning(
    of_job, task, group, agents, warning
):
    volumes = {"data": HostVolume(name="data", path="/data")}
    fleet = [replace(one, host_volumes=volumes) for one in nodes(*agents)]
    apart = {"Count": len(agents), "Constraints": [{"Operand": "distinct_hosts"}]}
    sent = {"ID": "job", "TaskGroups": [group | {"Tasks": [task]}], **of_job}

    cluster = run(job(of_job, task, **group, **apart), *fleet)

    assert len(homes(cluster)) == len(agents)
    assert read_submission(sent, is_strict=False).warnings.count(warning) == 1


def stored_by(version, wanted):
    cluster = Rolling(new_state(version=version))
    return cluster.add(*nodes(NOMAD, able("templates"))).register(wanted).rest()


@pytest.mark.parametrize(("version", "count"), [(0, 0), (6, 2), (7, 0), (8, 0)])
def test_template_once_needs_no_agent_feature_in_a_job_older_than_version_7(
    version, count
):
    cluster = stored_by(version, job(of_task=ONCE))
    assert bool(cluster.live()) == bool(count)
    cluster.upgrade()

    cluster.register(job(of_task=ONCE | {"Env": {"A": "b"}}, Count=2)).rest()

    assert [one.job_version for one in cluster.live()] == [1] * count


@pytest.mark.parametrize("is_raised", [False, True])
def test_template_once_stays_exempt_in_an_old_job_upgraded_through_version_7(is_raised):
    cluster = stored_by(6, job(of_task=ONCE))
    cluster.accept(RaiseVersion(at_ns=0, version=7))
    cluster.register(job({"ID": "later"}, ONCE)).rest()
    if is_raised:
        cluster.upgrade()

    cluster.register(job(of_task=ONCE, Count=2)).rest()
    cluster.register(job({"ID": "later"}, ONCE, Count=2)).rest()

    placed = [one.job_id for one in cluster.state.allocations.values()]
    assert placed == ["job", "job"]


def test_a_job_whose_max_run_duration_was_dropped_can_be_submitted_again():
    cluster = stored_by(6, job({"Type": "batch"}))
    cluster.upgrade()

    cluster.register(job({"Type": "batch"}, MaxRunDuration=10**12, Count=2)).rest()

    assert len(cluster.live()) == 2


@pytest.mark.parametrize(
    ("task", "is_said"), [(ONCE, True), ({"Secrets": [SECRET]}, False)]
)
def test_the_missing_feature_warning_exempts_jobs_of_0_3_0_for_once_but_not_for_secrets(
    task, is_said
):
    sent = {"ID": "job", "TaskGroups": [{"Tasks": [task]}]}

    warnings = read_submission(sent, nodes=nodes(NOMAD)).warnings

    assert "gets no new allocation" in warnings
    assert ("a job from 0.3.0 or older runs without it" in warnings) == is_said


def test_template_once_needs_no_agent_feature_in_the_child_of_an_old_job():
    parent = job({"Type": "batch", "ParameterizedJob": {}}, ONCE)
    cluster = stored_by(6, parent)
    cluster.upgrade()

    cluster.accept(dispatch(parent))

    assert len(cluster.settle().state.allocations) == 1


@pytest.mark.parametrize(
    ("name", "task"), [("other", ONCE), ("job", {"Secrets": [SECRET]})]
)
def test_a_new_job_and_a_new_secret_need_their_features_after_the_upgrade(name, task):
    cluster = stored_by(6, job())
    cluster.upgrade()

    cluster.register(job({"ID": name}, task)).rest()

    assert cluster.evaluations("blocked")


@pytest.mark.parametrize(("version", "is_noted"), [(7, False), (8, True)])
def test_a_raise_to_state_version_8_but_not_7_records_which_jobs_predate_version_7(
    version, is_noted
):
    cluster = stored_by(6, job())

    cluster.accept(RaiseVersion(at_ns=0, version=version))

    assert (
        cluster.state.settings["version"].later_fields_index == cluster.index * is_noted
    )


def test_an_unstored_job_version_does_not_count_as_stored_by_release_0_3_0():
    cluster = stored_by(6, job())
    cluster.upgrade()

    assert cluster.state.is_early_version(cluster.state.job(job().key))
    assert not cluster.state.is_early_version(job())


def test_only_a_job_created_before_the_upgrade_index_counts_as_from_0_3_0():
    cluster = stored_by(6, job())
    cluster.upgrade()
    state = cluster.state
    other = job({"ID": "other"})

    assert state.is_early(replace(other, create_index=state.later_fields_index - 1))
    assert not state.is_early(replace(other, create_index=state.later_fields_index))


# A restore into a cluster with a shorter log

LONG_LOG = 5000


def with_a_long_log(version):
    """Return a cluster at a version, with the job `job` of 0.3.0 and a newer job `late`."""
    cluster = Rolling(new_state(version=6))
    cluster.index = LONG_LOG
    cluster.add(*nodes(NOMAD, able("templates")))
    cluster.register(job()).rest()
    cluster.register(job({"ID": "daemon", "Type": "system"})).rest()
    if version > 6:
        cluster.accept(RaiseVersion(at_ns=0, version=version))
        cluster.register(job({"ID": "late"})).rest()
    return cluster


def restored_from(saved, version=LATEST_VERSION):
    cluster = Rolling(new_state(version=version))
    for command in restoring(saved.state):
        cluster.accept(command)
    cluster.accept(RaiseVersion(at_ns=0, version=version))
    return cluster


def early_ids(state):
    return {one.id for one in state.jobs.values() if state.is_early(one)}


@pytest.mark.sweep
@pytest.mark.parametrize("version", [6, 7, 8, 9, LATEST_VERSION])
def test_a_restore_into_a_new_cluster_remembers_the_jobs_of_0_3_0(version):
    cluster = restored_from(with_a_long_log(version))
    cluster.register(job({"ID": "new"})).rest()

    assert early_ids(cluster.state) == {"job", "daemon"}
    assert early_ids(load(pieces_of(cluster.state))) == {"job", "daemon"}
    assert early_ids(restored_from(cluster).state) == {"job", "daemon"}

    cluster.register(job(of_task=ONCE, Count=2)).rest()
    assert not cluster.evaluations("blocked")


def test_a_restored_job_of_0_3_0_that_is_purged_and_run_again_is_a_new_job():
    cluster = restored_from(with_a_long_log(8))

    cluster.accept(DeregisterJob(at_ns=0, seed=SEED, key=job().key, is_purge=True))
    cluster.register(job()).rest()

    assert early_ids(cluster.state) == {"daemon"}


def noted_ids(state):
    """Return the ids of the jobs that the last restore has noted as early."""
    noted = state.settings["version"].early_jobs or {}
    return {one.id for key, one in state.jobs.items() if job_text(key) in noted}


def test_a_second_restore_drops_the_0_3_0_mark_of_a_job_that_was_purged_and_run_again():
    cluster = restored_from(with_a_long_log(8))
    cluster.accept(DeregisterJob(at_ns=0, seed=SEED, key=job().key, is_purge=True))
    cluster.register(job()).rest()

    assert noted_ids(restored_from(cluster).state) == {"daemon"}


def test_a_restore_marks_a_parent_job_as_from_0_3_0_but_none_of_its_children():
    parent = job({"Type": "batch", "ParameterizedJob": {}})
    saved = stored_by(6, parent)
    saved.accept(dispatch(parent))

    state = restored_from(saved).state

    assert noted_ids(state) == {"job"}
    assert len(early_ids(state)) == 2


def test_a_restore_marks_the_jobs_of_a_state_version_1_snapshot_as_from_0_3_0():
    cluster = restored_from(stored_by(1, job()))

    assert noted_ids(cluster.state) == {"job"}


@pytest.mark.parametrize("version", [6, 7, 8])
def test_a_restore_remembers_which_versions_of_a_job_0_3_0_stored(version):
    cluster = restored_from(with_a_long_log(version))
    changed = job({"ID": "daemon", "Type": "system"}, {"Env": {"A": "b"}})
    cluster.register(changed).rest()

    for state in (cluster.state, restored_from(cluster).state):
        versions = state.versions_of(changed.key)
        assert {one.version: state.is_early_version(one) for one in versions} == {
            0: True,
            1: False,
        }


@around(RESTORED_EARLY_JOBS_VERSION)
def test_a_restore_marks_jobs_as_from_0_3_0_only_from_state_version_9_on(
    version, is_new
):
    cluster = restored_from(with_a_long_log(8), version)

    assert bool(early_ids(cluster.state)) == is_new


@pytest.mark.parametrize("version", [6, 7, 8])
def test_a_snapshot_right_after_a_restore_has_the_jobs_of_0_3_0(version):
    """Else a server that starts from this snapshot would differ from the others."""
    cluster = Rolling(new_state())
    for command in restoring(with_a_long_log(version).state):
        cluster.accept(command)

    loaded = load(pieces_of(cluster.state))

    assert loaded.settings == cluster.state.settings
    assert early_ids(loaded) == {"job", "daemon"}
