"""Helpers that parse job files from text as a server does, without HCL's file functions."""

import json
from pathlib import Path

from nodestate.jobspec.job_file import read_job_file
from nodestate.languages.hcl.syntax import Source
from nodestate.languages.hcl.variables import Inputs

FILES = Path(__file__).with_name("files")
"""The folder of sample job files, each beside a JSON file with what Nomad 1.6.3 made of it.

`Status` and `Answer` are the response of `/v1/jobs/parse` given `Variables`, and `Canonicalized` is
that job with its defaults filled in. `CommandLine` is what Nomad's command line made of the file,
given also `Flags` and `Env`.
"""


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
    """Return a job file whose only task has `body`, from the third line after `before`."""
    return f'{before}job "j" {{\ntask "t" {{\n{body}\n}}\n}}\n'


def task_of(job):
    return job["TaskGroups"][0]["Tasks"][0]


def evaluated(expression, before=""):
    text = task_with(f"config {{\nx = {expression}\n}}", before)
    return task_of(read(text))["Config"].get("x")
