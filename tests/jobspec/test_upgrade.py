"""After an upgrade, a job file that is sent again unchanged restarts no task."""

import json
from copy import deepcopy
from pathlib import Path

import msgspec
import pytest

from nodestate.jobspec.canonical import canonicalize
from nodestate.jobspec.submission import read_submission
from nodestate.model.job import Job
from nodestate.model.versions import LATEST_VERSION
from nodestate.planning.updates import is_destructive
from tests.jobspec import test_shown
from tests.jobspec.reading import FILES, case, read

STORED = json.loads(Path(__file__).with_name("files_as_stored.json").read_text())
"""By release, the job that its own code stored for each file."""
NAMES = sorted(path.stem for path in FILES.glob("*.json") if "-bad-" not in path.stem)


@pytest.mark.sweep
@pytest.mark.parametrize("release", STORED)
@pytest.mark.parametrize("name", NAMES)
def test_no_task_restarts_when_its_file_is_sent_again(name, release):
    known = msgspec.convert(STORED[release][name], Job)
    text, nomad = case(name)
    is_parsed = nomad["Status"] == 200  # only a command line reads other files
    parsed = (
        read(text, nomad.get("Variables", "")) if is_parsed else nomad["CommandLine"]
    )
    canonical = deepcopy(parsed)
    canonicalize(canonical)

    for sent in (parsed, canonical, test_shown.read(known)):
        # Registering takes over the stored spelling, which would hide a wrong comparison.
        jobs = [read_submission(sent).job]
        jobs += (test_shown.stored(sent, known, one) for one in (5, LATEST_VERSION))
        for job in jobs:
            for group in known.task_groups:
                assert not is_destructive(known, job, group.name)
