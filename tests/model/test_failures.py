"""Tests which failed allocations still matter to their job."""

import pytest

from nodestate.model.allocation import CUT_SHORT, TIMED_OUT, DeploymentStatus
from nodestate.model.deployment import Deployment
from nodestate.model.failures import current_failures, is_current_failure
from nodestate.model.job import JobType, UpdateStrategy
from tests.build import allocation, group, job

CANARY = DeploymentStatus(canary=True)
PACED = group(count=1, update=UpdateStrategy(max_parallel=1))
SYSTEM = JobType.SYSTEM


def failed(**fields):
    return allocation(
        "failed",
        **{"name": "g[1]", "client_status": "failed", "create_index": 5} | fields,
    )


def running(name="g[0]", **fields):
    return allocation(name, name=name, client_status="running", **fields)


def matters(of_job, *allocations):
    steps = current_failures(of_job, allocations)
    try:
        while True:
            next(steps)
    except StopIteration as end:
        return [one.id for one in end.value] == ["failed"]


CASES = {
    "of this version": (True, job(), failed()),
    "timed out": (True, job(), failed(client_status="complete", client_description=TIMED_OUT)),
    "cut short": (True, job(), failed(desired_status="stop", client_description=CUT_SHORT)),
    "stopped": (False, job(), failed(desired_status="stop")),
    "replaced": (False, job(), failed(), running("g[1]", create_index=6)),
    "canary": (True, job(), failed(deployment_status=CANARY), running(), running("g[1]")),
    "earlier canary": (False, job(version=1), failed(deployment_status=CANARY)),
    "group is gone": (False, job("web", group("h")), failed()),
    "still one short": (True, job(version=1), failed(), running()),
    "only a canary fills in": (True, job(version=1), failed(), running(), running("g[2]", deployment_status=CANARY)),
    "scaled away": (False, job("web", group(count=1), version=1), failed(), running()),
    "node left out": (False, job(type=SYSTEM, version=1), failed()),
    "node not reached yet": (True, job("web", PACED, type=SYSTEM, version=1), failed()),
    "node passed over": (False, job("web", PACED, type=SYSTEM, version=1, stable=True), failed()),
}  # fmt: skip


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_a_failure_matters_only_while_the_job_wants_its_instance(case):
    expected, of_job, *allocations = case

    assert matters(of_job, *allocations) == expected


@pytest.mark.parametrize(
    ("status", "of_job", "expected"),
    [
        ("failed", job(version=1), True),
        ("failed", job(version=2), False),
        ("failed", job(version=1, stop=True), False),
        ("cancelled", job(version=1), False),
    ],
)
def test_a_failed_deployment_matters_until_the_job_changes(status, of_job, expected):
    latest = Deployment(job_version=1, status=status)

    assert is_current_failure(of_job, latest) == expected
