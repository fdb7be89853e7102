"""Tests which disks a restore is said to leave behind, and which batch work to repeat."""

import pytest
from msgspec.structs import replace

from nodestate.fsm.state import State
from nodestate.jobspec.features import DISK_HANDOVERS, FEATURES
from nodestate.model.allocation import StopReason, TaskState
from nodestate.model.batch import LaunchCursor, Periodic
from nodestate.model.job import EphemeralDisk, JobStatus, JobType, job_text
from nodestate.model.text import Timestamp
from nodestate.planning.restores import disks_left_behind, repeated_batch_jobs
from tests.build import allocation, group, job, key, new_state, node
from tests.steps import finish

AGENTS = {
    "ours": {"nomad.version": "1.6.3+nodestate", FEATURES: DISK_HANDOVERS},
    "0.14.0": {"nomad.version": "1.6.3+nodestate"},
    "Nomad's": {"nomad.revision": "abc"},
    "simulated": {"nodestate.version": "1", "nomad.advertise.address": "x"},
}
DB = job("web", group(count=1, ephemeral_disk=EphemeralDisk(migrate=True)))
STICKY = job("web", group(count=1, ephemeral_disk=EphemeralDisk(sticky=True)))
BATCH = job("web", group(count=1), type=JobType.BATCH)
STARTED = {"t": TaskState(state="running", started_at=Timestamp(1))}
ENDED = {"t": TaskState(state="dead", started_at=Timestamp(1))}


def state_of(stored, *allocations, agent="ours", nodes=(1, 2)):
    state = new_state()
    for number in nodes:
        made = node(number, name=f"n{number}", attributes=AGENTS[agent])
        state.put_at(State.nodes, key(number), made)
    if stored:
        state.put(State.jobs, stored)
        state.put(State.job_versions, stored)
    for one in allocations:
        state.put(State.allocations, one)
    return state


def running(number, on, **fields):
    fields = {"client_status": "running", "task_states": STARTED, **fields}
    fields.setdefault("previous_allocation", f"a{number - 1}" if number > 1 else "")
    return allocation(f"a{number}", on, name="web.g[0]", create_index=number, **fields)


def done(number, on, **fields):
    return running(number, on, client_status="complete", task_states=ENDED, **fields)


def moved(number, on):
    reason = str(StopReason.MIGRATING)
    more = {"desired_description": reason, "next_allocation": f"a{number + 1}"}
    return done(number, on, desired_status="stop", **more)


FIRST = running(1, on=1)
AWAY = moved(1, on=1), running(2, on=2)
BACK = moved(1, on=1), moved(2, on=2), running(3, on=1)
STOPPED = replace(DB, stop=True), moved(1, on=1), done(2, on=2, desired_status="stop")
COPYING = moved(1, on=1), running(2, on=2, client_status="pending", task_states=None)
NOT_STARTED = COPYING[0], replace(COPYING[1], client_status="failed")
UPDATING = moved(1, on=1), running(2, on=1, client_status="pending", task_states=None)
UPDATED = moved(1, on=1), moved(2, on=1), running(3, on=1)
ANEW = done(1, on=1, desired_status="stop"), running(2, on=1, previous_allocation="")
RECONNECTED = FIRST, done(2, on=2, desired_status="stop")
LEFT, LEFT_HERE = ["web.g[0] on n2"], ["web.g[0] on n1"]


@pytest.mark.parametrize(
    ("then", "now", "agent", "names"),
    [
        pytest.param((DB, FIRST), (DB, FIRST), "ours", [], id="unchanged"),
        pytest.param((DB, FIRST), (DB, *AWAY), "ours", LEFT, id="moved"),
        pytest.param((DB, FIRST), (DB, AWAY[1]), "ours", LEFT, id="moved, collected"),
        pytest.param((DB, FIRST), STOPPED, "ours", LEFT, id="moved, stopped"),
        pytest.param((DB, FIRST), (DB, *COPYING), "ours", LEFT, id="still moving"),
        pytest.param((DB, FIRST), (DB, *NOT_STARTED), "ours", LEFT, id="taker failed"),
        pytest.param((DB, *COPYING), (DB, *COPYING), "ours", [], id="moving in both"),
        pytest.param((DB, FIRST), (DB, *UPDATING), "ours", [], id="still updating"),
        pytest.param((DB, *COPYING), (DB, *AWAY), "ours", [], id="has arrived"),
        pytest.param((DB, FIRST), (DB, *BACK), "ours", [], id="moved back"),
        pytest.param((DB, FIRST), (DB, *BACK), "Nomad's", LEFT_HERE, id="back, Nomad"),
        pytest.param((DB, FIRST), (DB, *BACK), "0.14.0", LEFT_HERE, id="back, 0.14.0"),
        pytest.param((DB, FIRST), (DB, BACK[2]), "ours", [], id="back, collected"),
        pytest.param((DB, FIRST), (DB, BACK[2]), "0.14.0", LEFT_HERE, id="untraced, 0.14.0"),
        pytest.param((DB, *COPYING), (DB, *BACK), "ours", LEFT_HERE, id="arrived, back"),
        pytest.param((DB, *NOT_STARTED), (DB, *BACK), "ours", [], id="not started, back"),
        pytest.param((DB, FIRST), (DB, *UPDATED[1:]), "0.14.0", [], id="updated, 0.14.0"),
        pytest.param((DB, FIRST), (DB, *UPDATED), "Nomad's", LEFT_HERE, id="updated, Nomad"),
        pytest.param((DB, FIRST), (DB, *ANEW), "ours", LEFT_HERE, id="stopped, run anew"),
        pytest.param((DB, FIRST), (None, *STOPPED[1:]), "ours", LEFT, id="moved, purged"),
        pytest.param((DB, FIRST), (DB, *RECONNECTED), "ours", [], id="original went on"),
        pytest.param((None,), (DB, AWAY[1]), "ours", LEFT, id="new job"),
        pytest.param((None,), STOPPED, "ours", [], id="wanted by neither"),
        pytest.param((DB, FIRST), (DB, *AWAY), "simulated", [], id="simulated"),
        pytest.param((STICKY, FIRST), (STICKY, *AWAY), "ours", [], id="only sticky"),
    ],
)  # fmt: skip
def test_a_disk_is_left_behind_if_the_restored_state_cannot_find_its_latest_data(
    then, now, agent, names
):
    present, restored = state_of(*now, agent=agent), state_of(*then, agent=agent)

    assert finish(disks_left_behind(present, restored)) == names


@pytest.mark.parametrize(
    ("between", "names"),
    [
        (DB, []),
        (replace(DB, stop=True), LEFT_HERE),
        (replace(DB, task_groups=(replace(DB.task_groups[0], count=0),)), LEFT_HERE),
        (None, LEFT_HERE),
    ],
    ids=["updated", "stopped", "scaled to 0", "purged"],
)
def test_a_new_disk_is_told_by_the_jobs_versions_once_its_first_user_is_collected(
    between, names
):
    now = replace(DB, version=2) if between else replace(DB, create_index=99)
    own = {"job_version": now.version, "job_create_index": now.create_index}
    present = state_of(now, running(3, on=1, **own))
    if between:
        present.put(State.job_versions, replace(between, version=1))

    assert finish(disks_left_behind(present, state_of(DB, FIRST))) == names


def test_an_agent_knows_no_move_from_before_its_upgrade():
    present, restored = state_of(DB, *BACK), state_of(DB, FIRST, agent="0.14.0")

    assert finish(disks_left_behind(present, restored)) == LEFT_HERE


DEAD = replace(BATCH, status=JobStatus.DEAD)


@pytest.mark.parametrize(
    ("then", "now", "is_repeated"),
    [
        pytest.param((BATCH,), (BATCH,), False, id="still queued"),
        pytest.param((BATCH,), (DEAD, done(1, on=1)), True, id="was queued"),
        pytest.param((BATCH,), (None,), True, id="was queued, collected"),
        pytest.param((BATCH, FIRST), (DEAD, done(1, on=1)), False, id="has ended"),
        pytest.param((BATCH, FIRST), (BATCH, *AWAY), True, id="moved"),
        pytest.param((BATCH, FIRST), (BATCH, *COPYING), False, id="still moving"),
        pytest.param((BATCH, FIRST), (None,), True, id="collected"),
        pytest.param((DEAD, done(1, on=1)), (None,), False, id="had ended"),
        pytest.param((BATCH, done(1, on=1)), (BATCH, AWAY[1]), False, id="new version"),
        pytest.param((replace(BATCH, stop=True),), (BATCH, FIRST), False, id="was stopped"),
        pytest.param((None,), (BATCH, FIRST), False, id="new job"),
        pytest.param((DB, FIRST), (DB, *AWAY), False, id="service"),
    ],
)  # fmt: skip
def test_batch_work_is_repeated_if_the_restored_state_cannot_see_that_it_has_run(
    then, now, is_repeated
):
    def names(**how):
        return finish(repeated_batch_jobs(state_of(*now, **how), state_of(*then)))

    assert names() == ["web"] * is_repeated
    assert names(agent="simulated") == []
    assert names(nodes=(3,)) == []


def test_work_outside_the_default_namespace_is_named_with_its_namespace():
    queued = state_of(replace(BATCH, namespace="ops"))

    assert finish(repeated_batch_jobs(state_of(None), queued)) == ["ops/web"]


@pytest.mark.parametrize(("after_s", "names"), [(3599, []), (3600, ["web"])])
def test_a_periodic_job_is_repeated_once_it_has_had_a_launch(after_s, names):
    hourly = replace(BATCH, periodic=Periodic(enabled=True, spec="0 * * * *"))
    states = state_of(hourly), state_of(hourly)
    for state, at_s in zip(states, (after_s, 0), strict=True):
        cursor = LaunchCursor(
            namespace="default", job_id="web", after_s=at_s, create_index=1
        )
        state.put_at(State.launch_cursors, job_text(hourly.key), cursor)

    assert finish(repeated_batch_jobs(*states)) == names
