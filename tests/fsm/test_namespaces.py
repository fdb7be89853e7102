"""Tests namespace records: how raising the state version creates them, and which
writes they refuse.
"""

import pytest
from msgspec.structs import replace

from nodestate.fsm import machine
from nodestate.fsm.namespaces import all_namespaces
from nodestate.fsm.state import State
from nodestate.model.command import RevertJob, ScaleJob
from nodestate.model.job import JobStatus
from nodestate.model.namespace import NamespaceCapabilities
from nodestate.model.outcome import NOT_YET
from nodestate.model.versions import LATEST_VERSION
from tests.build import job, new_state
from tests.fsm.entries import START_NS
from tests.fsm.pooling import delete_namespace, put_namespace, raise_version
from tests.fsm.saving import restoring
from tests.fsm.work import register_job


class Cluster:
    def __init__(self, version=LATEST_VERSION):
        self.state, self.index = new_state(version=version), 10

    def apply(self, *commands):
        for command in commands:
            self.index += 1
            outcome = machine.apply(self.state, self.index, command).outcome
        return outcome


def test_raising_the_version_gives_a_record_to_each_namespace_that_was_listed():
    cluster = Cluster(version=4)
    cluster.apply(*(register_job(job(id_, namespace="team")) for id_ in "ba"))
    before = all_namespaces(cluster.state)
    assert (cluster.state.namespaces, before["team"].create_index) == ({}, 11)

    cluster.apply(raise_version(5))

    assert cluster.state.namespaces == before
    assert sorted(before) == ["default", "team"]


def test_an_older_snapshot_gets_its_namespaces_when_the_version_is_raised_again():
    old, cluster = Cluster(version=4), Cluster()
    old.apply(register_job(job("web", namespace="team")))
    cluster.apply(put_namespace("ops"), *restoring(old.state))

    assert cluster.apply(put_namespace("late")).reason == NOT_YET
    assert cluster.apply(delete_namespace("team")).reason == NOT_YET
    cluster.apply(raise_version(5))

    assert cluster.state.namespace_names == ["default", "team"]


@pytest.mark.parametrize("command", [put_namespace("ops"), delete_namespace("ops")])
def test_a_namespace_write_is_refused_until_all_servers_are_upgraded(command):
    assert machine.check(Cluster(version=4).state, command).reason == NOT_YET


def test_the_first_job_creates_its_namespace_in_the_same_entry():
    cluster = Cluster()

    first = cluster.apply(register_job(job("a", namespace="team")))
    second = cluster.apply(register_job(job("b", namespace="team")))

    assert (first.written_ids, second.written_ids) == (("team",), ())
    assert cluster.state.namespaces["team"].modify_index == first.index


def test_only_the_namespaces_own_live_jobs_hold_up_its_deletion():
    cluster = Cluster()
    cluster.apply(put_namespace("op"), register_job(job("web", namespace="ops")))

    assert "non-terminal jobs" in cluster.apply(delete_namespace("ops")).reason
    assert cluster.apply(delete_namespace("op")).index == cluster.index


def test_a_dead_job_does_not_come_to_life_in_a_deleted_namespace():
    cluster, web = Cluster(), job("web", namespace="ops")
    cluster.apply(register_job(web), register_job(replace(web, priority=60)))
    dead = replace(cluster.state.jobs[web.key], status=JobStatus.DEAD)
    cluster.state.put(State.jobs, dead)
    cluster.apply(delete_namespace("ops"))
    asked = {"at_ns": START_NS, "key": web.key, "seed": b"s"}

    reverted = cluster.apply(RevertJob(version=0, **asked))
    scaled = cluster.apply(ScaleJob(group=web.task_groups[0].name, count=2, **asked))

    assert "nonexistent namespace" in reverted.reason
    assert "nonexistent namespace" in scaled.reason


def test_a_revert_is_refused_if_the_namespace_now_forbids_its_driver():
    cluster, web = Cluster(), job("web", namespace="ops")
    cluster.apply(register_job(web), register_job(replace(web, priority=60)))
    limits = NamespaceCapabilities(enabled_task_drivers=("java",))
    cluster.apply(put_namespace("ops", capabilities=limits))

    refused = cluster.apply(RevertJob(at_ns=START_NS, key=web.key, seed=b"", version=0))

    assert 'is not allowed in namespace "ops"' in refused.reason


@pytest.mark.parametrize("enabled", [None, ()])
def test_a_namespace_that_enables_no_driver_allows_all_but_the_disabled(enabled):
    limits = NamespaceCapabilities(
        enabled_task_drivers=enabled, disabled_task_drivers=("java",)
    )

    assert (limits.allows("exec"), limits.allows("java")) == (True, False)
