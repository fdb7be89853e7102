"""Tests which of two jobs owns a variable path that fits both, after a restore into a
younger cluster.
"""

import pytest
from msgspec.structs import replace

from nodestate.acl.job_paths import paths_of_others
from tests.fsm.saving import restoring
from tests.planning.clusters import Cluster
from tests.planning.works import job

OLDER = job()
YOUNGER = replace(OLDER, id=f"{OLDER.id}/{OLDER.task_groups[0].name}")
PATH = f"nomad/jobs/{YOUNGER.id}"


def restored(*jobs):
    saved, cluster = Cluster(index=5000), Cluster()
    for one in jobs:
        saved.register(one)
    for command in restoring(saved.state):
        cluster.accept(command)
    return cluster


def readers(cluster):
    state = cluster.state
    return [
        one.id for one in state.jobs.values() if not paths_of_others(state, one, [PATH])
    ]


@pytest.mark.parametrize("are_both_restored", [False, True])
def test_a_restored_job_keeps_its_path_from_a_younger_job_at_any_log_index(
    are_both_restored,
):
    cluster = restored(OLDER, YOUNGER) if are_both_restored else restored(OLDER)
    cluster.register(YOUNGER)
    assert readers(cluster) == [OLDER.id]

    cluster.index = 6000
    cluster.register(replace(OLDER, priority=60))

    assert readers(cluster) == [OLDER.id]
