"""Allocations in full, encoded once per version, with the version of the job they run."""

import json

from msgspec.structs import replace

from nodestate.api import lists
from nodestate.api.lists import AllocationCache
from nodestate.api.shapes import encode_job_of_allocation
from nodestate.fsm.state import State
from nodestate.model.allocation import RUNNING, Allocation
from nodestate.model.job import Job

JOB = Job(id="web", create_index=5, version=2, meta={"which": "this"})
ALLOCATION = Allocation(id="a", job_id="web", job_create_index=5, job_version=2)


def state_of(*jobs):
    state = State()
    for job in jobs:
        state.put_job_version(job)
    state.put_allocation(ALLOCATION)
    return state


def test_it_has_the_version_of_its_job_that_it_runs():
    newer = replace(JOB, version=3, meta={"which": "newer"})
    earlier = replace(JOB, create_index=2, meta={"which": "of an earlier job"})

    body = AllocationCache().body(state_of(newer, earlier, JOB), ALLOCATION)

    assert json.loads(body.plain)["Job"]["Meta"] == {"which": "this"}


def test_it_is_encoded_once_for_as_long_as_it_is_the_same_record():
    kept, state = AllocationCache(), state_of(JOB)

    body = kept.body(state, ALLOCATION)
    changed = kept.body(state, replace(ALLOCATION, client_status=RUNNING))

    assert kept.body(state, ALLOCATION) is not body
    again = kept.body(state, ALLOCATION)
    assert kept.body(state, ALLOCATION) is again
    assert json.loads(changed.plain)["ClientStatus"] == RUNNING


def test_a_job_is_encoded_once_for_all_its_allocations(monkeypatch):
    encoded = []
    original = encode_job_of_allocation

    def encode(job):
        encoded.append(job)
        return original(job)

    monkeypatch.setattr(lists, "encode_job_of_allocation", encode)
    kept, state = AllocationCache(), state_of(JOB)

    for number in range(5):
        kept.body(state, replace(ALLOCATION, id=str(number)))

    assert encoded == [JOB]


def test_one_whose_job_is_gone_is_shown_all_the_same():
    body = AllocationCache().body(state_of(), ALLOCATION)

    assert json.loads(body.plain)["Job"] is None
