"""`PUT /v1/jobs/parse`."""

import asyncio
import json
import os
import select
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from nodestate.api import job_files
from nodestate.api.job_files import PARSER
from nodestate.client import Client
from nodestate.errors import RequestError, TooBusyError
from nodestate.wire.job_files import ParseSent
from tests.hcl.test_evaluator import TOO_MUCH
from tests.jobspec.reading import case, task_of, task_with

PATH = "/v1/jobs/parse"
LEAST = 'job "a" {}'
RECORDING = Path(__file__).parents[1] / "compat/recordings/11-jobs-today.json"
OWN_WORDS = {
    174: 'input.hcl:1,1-13: Unset variable "n"',
    175: "input.hcl:1,5-6: Unclosed",
}


def recorded_steps():
    recording = json.loads(RECORDING.read_text())
    return recording if isinstance(recording, list) else recording["steps"]


async def test_the_answers_are_nomads(api):
    for number, step in list(enumerate(recorded_steps()))[171:180]:
        is_read = step["method"] == "GET"
        answer = await (api.get(PATH) if is_read else api.put(PATH, step["body"]))

        assert (step["path"], answer.status) == (PATH, step["status"])
        if number in OWN_WORDS:
            assert answer.text.startswith(f"Failed to parse job: {OWN_WORDS[number]}")
        elif "json" in step:
            assert answer.json == step["json"]
        else:
            assert answer.text == step["text"]


async def test_a_server_reads_no_file_and_no_environment(api, tmp_path, monkeypatch):
    (tmp_path / "secret").write_text("s3cr3t")
    monkeypatch.setenv("NOMAD_VAR_a", "s3cr3t")
    PARSER.close()

    of_file = await api.put(
        PATH, {"JobHCL": task_with(f'user = file("{tmp_path}/secret")')}
    )
    of_variable = await api.put(PATH, {"JobHCL": f'variable "a" {{}}\n{LEAST}'})

    assert (of_file.status, of_variable.status) == (400, 400)
    assert of_file.text.endswith("filesystem function disabled.")
    assert 'Unset variable "a"' in of_variable.text


async def test_the_server_answers_others_while_it_parses(api):
    await api.put(PATH, {"JobHCL": LEAST})
    worker = psutil.Process(PARSER._process.pid)
    worker.suspend()
    try:
        body = {"JobHCL": TOO_MUCH["dynamic in dynamic"]}
        parsing = asyncio.create_task(api.put(PATH, body))
        await api.until(lambda: PARSER._waiting)
        assert (await api.get("/v1/jobs")).status == 200
    finally:
        worker.resume()

    assert (await parsing).text.endswith("takes more than 500000 steps.")


async def test_the_queue_is_bounded(monkeypatch):
    monkeypatch.setattr(job_files, "WAITING_MAX", 2)
    sent = ParseSent(job_hcl=LEAST)

    *taken, refused = await asyncio.gather(
        *(PARSER.parse(sent) for _ in range(3)), return_exceptions=True
    )

    assert isinstance(refused, TooBusyError)
    assert taken == [await PARSER.parse(sent)] * 2


async def test_a_worker_that_its_deadline_ends_is_replaced():
    sent = ParseSent(job_hcl=LEAST)
    job = await PARSER.parse(sent)
    worker = psutil.Process(PARSER._process.pid)
    worker.suspend()
    parsing = asyncio.create_task(
        PARSER.parse(ParseSent(job_hcl=LEAST + " " * (1 << 19)))
    )
    await asyncio.sleep(0)
    await asyncio.to_thread(wait_for_input, PARSER._process)

    worker.send_signal(signal.SIGALRM)
    worker.resume()

    with pytest.raises(RequestError, match="too much time or memory"):
        await parsing
    assert await PARSER.parse(sent) == job


def wait_for_input(process):
    """Wait until the pipe to a process is full, so that a request is under way."""
    while select.select([], [process.stdin], [], 0)[1]:
        os.sched_yield()


def test_the_worker_ends_with_its_input():
    worker = [sys.executable, "-m", "nodestate.api.parse_worker"]

    assert subprocess.run(worker, input=b"", check=False).returncode == 0


async def test_the_client_parses(api):
    text, nomad = case("18-variables")

    async with Client(f"http://127.0.0.1:{api.port}") as client:
        job = await client.jobs.parse(text, variables=nomad["Variables"])
        filled = await client.jobs.parse(task_with(""), canonicalize=True)

    assert job == nomad["Answer"]
    assert task_of(filled)["Resources"]["CPU"] == 100
