"""Tests `PUT /v1/jobs/parse`, which turns a job file in HCL into JSON."""

import asyncio
import json
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from nodestate.client import Client
from nodestate.errors import TooBusyError
from nodestate.server.api.endpoints import job_files
from nodestate.server.api.endpoints.job_files import PARSER
from nodestate.wire.job_files import ParseSent
from tests.jobspec.reading import case, task_of, task_with
from tests.languages.hcl.test_evaluator import TOO_MUCH
from tests.server.api.aclworld import bootstrapped

PATH = "/v1/jobs/parse"
LEAST = 'job "a" {}'
RECORDING = Path(__file__).parents[2] / "compat/recordings/11-jobs-today.json"
OWN_WORDS = {
    174: 'input.hcl:1,1-13: Unset variable "n"',
    175: "input.hcl:1,5-6: Unclosed",
}


def recorded_steps():
    recording = json.loads(RECORDING.read_text())
    return recording if isinstance(recording, list) else recording["steps"]


async def test_job_parse_answers_match_nomads_recorded_answers(api):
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


async def test_a_variable_flag_is_parsed_by_its_variables_type_and_overrides_the_variables_file(
    api,
):
    text = """variable "name" {}
    variable "places" { type = list(string) }
    job "a" {
      name        = var.name
      datacenters = var.places
    }"""
    flags = {"name": '["b"]', "places": '["b"]'}

    answer = await api.put(
        PATH, {"JobHCL": text, "Variables": 'name = "c"', "VariableFlags": flags}
    )

    assert (answer.json["Name"], answer.json["Datacenters"]) == ('["b"]', ["b"])


async def test_an_undeclared_variable_is_refused_only_with_strict_variables(api):
    body = {"JobHCL": LEAST, "Variables": "n = 1"}

    strict = await api.put(PATH, body | {"StrictVariables": True})

    assert (strict.status, (await api.put(PATH, body)).status) == (400, 200)
    assert "Undefined variable" in strict.text


@pytest.mark.slow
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


@pytest.fixture
async def stuck():
    """The worker that takes the next file, stopped as if that file were slow."""
    await PARSER.parse(ParseSent(job_hcl=LEAST), "")
    only = PARSER._idle.pop()  # kept, since a start takes half a second
    PARSER.close()
    PARSER._idle.append(only)
    worker = psutil.Process(only.pid)
    worker.suspend()
    yield worker
    with suppress(psutil.NoSuchProcess):
        worker.resume()


async def parsing(api, count=1, text=LEAST):
    """Return the tasks of so many requests, once all of them wait."""
    before = api.replica.watch.waiter_count()
    tasks = [asyncio.create_task(api.put(PATH, {"JobHCL": text})) for _ in range(count)]
    await api.until(lambda: api.replica.watch.waiter_count() == before + count)
    return tasks


async def until_taken(api):
    await api.until(lambda: not PARSER._idle)


@pytest.mark.slow
async def test_the_server_answers_others_while_it_parses(api, stuck):
    (slow,) = await parsing(api, text=TOO_MUCH["dynamic in dynamic"])

    assert (await api.get("/v1/jobs")).status == 200
    stuck.resume()
    assert (await slow).text.endswith("takes more than 500000 steps.")


@pytest.mark.slow
async def test_a_client_with_many_job_files_to_parse_delays_no_other_client(api, stuck):
    many = await parsing(api, job_files.FILES_OF_CLIENT_MAX)
    await until_taken(api)

    one_more = await api.put(PATH, {"JobHCL": LEAST})
    async with asyncio.timeout(10):
        of_another = await PARSER.parse(ParseSent(job_hcl=LEAST), "10.0.0.7")

    assert one_more.status == 503
    assert not any(task.done() for task in many)
    stuck.resume()
    bodies = {answer.body for answer in await asyncio.gather(*many)}
    assert bodies == {of_another}


@pytest.mark.slow
async def test_the_parse_queue_counts_two_tokens_at_one_address_as_two_clients(
    acl_api, stuck
):
    acls, body = await bootstrapped(acl_api), {"JobHCL": LEAST}
    other = await acls.put("/v1/acl/token", {"Type": "management"})
    slow = asyncio.create_task(acls.put(PATH, body))
    await until_taken(acl_api)

    async with asyncio.timeout(10):
        assert (await acls.put(PATH, body, other.json["SecretID"])).status == 200

    stuck.resume()
    await slow


async def test_the_parse_queue_refuses_clients_over_its_limit(monkeypatch, stuck):
    monkeypatch.setattr(job_files, "WAITING_MAX", 2)
    # With one thread, all wait behind the stuck worker: a file that is done is not counted.
    with ThreadPoolExecutor(1) as threads:
        monkeypatch.setattr(PARSER, "_threads", threads)
        sent = ParseSent(job_hcl=LEAST)
        *taken, refused = (
            asyncio.create_task(PARSER.parse(sent, one)) for one in "abac"
        )

        try:
            with pytest.raises(TooBusyError):
                await asyncio.wait_for(refused, 60)
        finally:
            stuck.resume()
        assert await asyncio.gather(*taken) == [await PARSER.parse(sent, "c")] * 3


@pytest.mark.slow
async def test_files_whose_callers_have_gone_are_dropped(api, stuck):
    gone = await parsing(api, job_files.FILES_OF_CLIENT_MAX)
    await until_taken(api)

    for task in gone:
        task.cancel()
    await api.until(lambda: not (stuck.is_running() or PARSER._lines))

    assert (await api.put(PATH, {"JobHCL": LEAST})).status == 200


@pytest.mark.slow
async def test_a_server_that_stops_does_not_wait_for_a_parse(api, stuck):
    waiting = await parsing(api, 2)
    await until_taken(api)

    api.services.stop()

    await api.until(lambda: not stuck.is_running())
    assert [answer.status for answer in await asyncio.gather(*waiting)] == [503, 503]


@pytest.mark.slow
async def test_a_parse_worker_killed_by_its_deadline_is_replaced(api, stuck):
    (slow,) = await parsing(api)
    await until_taken(api)

    stuck.send_signal(signal.SIGPROF)
    stuck.resume()

    assert (await slow).text.startswith("Failed to parse job: Limit exceeded")
    assert (await api.put(PATH, {"JobHCL": LEAST})).status == 200


@pytest.mark.slow
def test_the_parse_worker_exits_when_its_input_ends():
    worker = [sys.executable, "-m", "nodestate.server.api.parse_worker"]

    assert subprocess.run(worker, input=b"", check=False).returncode == 0


@pytest.mark.slow
def test_the_parse_worker_is_killed_when_a_file_exceeds_its_cpu_time():
    program = "from nodestate.server.api import parse_worker as w; w.PROCESSOR_S_MAX = 0.01; w.main()"
    sent = json.dumps({"JobHCL": TOO_MUCH["dynamic in dynamic"]}).encode()

    ran = subprocess.run([sys.executable, "-c", program], input=sent, check=False)

    assert ran.returncode == -signal.SIGPROF


async def test_the_client_parses_job_files(api):
    text, nomad = case("18-variables")

    async with Client(f"http://127.0.0.1:{api.port}") as client:
        job = await client.jobs.parse(text, variables=nomad["Variables"])
        filled = await client.jobs.parse(task_with(""), canonicalize=True)

    assert job == nomad["Answer"]
    assert task_of(filled)["Resources"]["CPU"] == 100


async def test_a_part_that_the_parser_would_drop_is_refused(api):
    text = task_with("config {\ngröße = 1\ngröße {}\n}")

    answer = await api.put(PATH, {"JobHCL": text})

    assert (answer.status, "input.hcl:5," in answer.text) == (400, True)
