"""Reading job files from texts, as a server does: without the functions for files."""

import json
from pathlib import Path

from nodestate.hcl.syntax import Source
from nodestate.hcl.variables import Inputs
from nodestate.jobspec.job_file import read_job_file

FILES = Path(__file__).with_name("files")
"""Job files, each beside what Nomad 1.6.3 made of it: `Status` and `Answer` of
`/v1/jobs/parse` given `Variables`, its answer `Canonicalized`, and `CommandLine` given
also `Flags` and `Env`."""


def case(name):
    """Return the text of a file in `FILES`, and Nomad's answers."""
    answers = json.loads((FILES / f"{name}.json").read_text())
    return (FILES / f"{name}.nomad.hcl").read_text(), answers


def read(text, variables="", **inputs):
    files = [Source("vars.hcl", variables)]
    job = read_job_file(
        Source("input.hcl", text), Inputs(files=files, **inputs), {}
    ).job
    return json.loads(json.dumps(job))


def task_with(body, before=""):
    """Return a file whose only task has this body, from line 3 after `before`."""
    return f'{before}job "j" {{\ntask "t" {{\n{body}\n}}\n}}\n'


def task_of(job):
    return job["TaskGroups"][0]["Tasks"][0]


def evaluated(expression, before=""):
    text = task_with(f"config {{\nx = {expression}\n}}", before)
    return task_of(read(text))["Config"].get("x")
