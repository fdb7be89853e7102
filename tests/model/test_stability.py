"""Tests which versions of a job count as failed, and which one there is to go back to."""

import pytest
from msgspec.structs import replace

from nodestate.model.deployment import Deployment, DeploymentGroup
from nodestate.model.job import JobType, UpdateStrategy
from nodestate.model.stability import fallback_of, instability_of
from tests.build import group, job

PACED = UpdateStrategy(max_parallel=1)
STATUSES = {"failed", "running", "cancelled"}


def past_of(story):
    """Return the versions, the newest first, and the deployments of a system job.

    A story has the versions from 0 on. Each is a definition's name, and what became of it.
    """
    versions, deployments = [], []
    for number, told in enumerate(story.split(", ")):
        name, *words = told.split()
        only = group(
            count=0 if "empty" in words else 1,
            update=None if "unpaced" in words else PACED,
        )
        flags = {"stable": "stable" in words, "stop": "stopped" in words}
        made = job("web", only, type=JobType.SYSTEM, meta={"is": name}, **flags)
        versions.insert(0, replace(made, version=number))
        groups = {"g": DeploymentGroup(unhealthy_allocs=words.count("unhealthy"))}
        deployments += (
            Deployment(job_version=number, status=one, task_groups=groups)
            for one in STATUSES & {*words}
        )
    return versions, deployments


# The job's past, the version to run, how the warning begins, and the version to go back to.
CASES = [
    ("a failed", 0, "The deployment of version 0 has failed.", None),
    ("a failed, a stopped", 1, "The deployment of version 0 has failed.", None),
    ("a, a stopped", 1, "Version 0 never became stable.", None),
    ("a empty, a empty stopped", 1, "", None),
    ("a cancelled, a stopped", 1, "", None),
    ("a cancelled unhealthy, a stopped", 1, "Version 0 never became stable.", None),
    ("a", 0, "", None),
    ("a failed, a stopped, a running", 2, "", None),
    ("a failed, a stable, b stable", 0, "", None),
    ("a unpaced, b failed, b stopped", 2, "The deployment of version 1", 0),
    ("a unpaced, b running", 1, "", None),
    ("a unpaced, b failed, a unpaced", 2, "", None),
    ("a stable, b unpaced, c failed", 2, "The deployment of version 2", 0),
    ("a stable, b failed, a stable", 1, "The deployment of version 1", None),
    ("a stable, b failed, c running", 1, "The deployment of version 1", 0),
    ("a stable, b cancelled, b stopped", 2, "The change after version 0", 0),
    ("a stable, b failed, c stopped", 2, "The change after version 0", 0),
    ("a stable, a failed, b stable", 0, "", None),
    ("a stable, b stable, a failed", 2, "The deployment of version 2", 1),
]


@pytest.mark.parametrize(("story", "number", "warning", "way_back"), CASES)
def test_a_failed_version_is_one_fact_and_the_way_back_another(
    story, number, warning, way_back
):
    versions, deployments = past_of(story)

    said = instability_of(versions[-1 - number], versions, deployments)
    fallback = fallback_of(versions, instability_of(versions[0], versions, deployments))

    assert (said[: len(warning)], bool(said)) == (warning, bool(warning))
    assert (fallback and fallback.version) == way_back


def test_a_new_definition_has_not_failed():
    versions, deployments = past_of("a stable, b failed")
    mended = replace(versions[0], meta={"is": "c"})

    assert instability_of(mended, versions, deployments) == ""
    assert instability_of(mended, [], []) == ""
