"""Tests the commands for periodic and parameterized jobs, against the real handlers."""

import json

import pytest

from nodestate.model.allocation import TIMED_OUT
from nodestate.model.text import NANOSECONDS, LocalTimestamp
from nodestate.wire.work import LaunchShown
from tests.build import NODE_ID, job_body
from tests.cli.conftest import NOW_NS, cells
from tests.scripted_server import Answer
from tests.server.api.conftest import SECRET, running_api
from tests.server.api.working import add_node, placed, run_job, schedule

CLOCK = job_body(
    "clock",
    Type="batch",
    Periodic={"Specs": ["0 0 * * *"], "TimeZone": "Europe/Berlin"},
)
PRINT = job_body("print", Type="batch", ParameterizedJob={"MetaRequired": ["page"]})
MIDNIGHT = "2023-11-15T00:00:00+01:00 (46m40s from now)"


@pytest.fixture
async def api():
    async with running_api() as api:
        api.clock.set_ahead((NOW_NS - api.clock.now_ns()) / NANOSECONDS + 0.5)
        yield api


@pytest.fixture
def job(run, api):
    async def job(verb, rest, typed=""):
        typed = json.dumps(typed) if isinstance(typed, dict) else typed
        address = f"-address http://127.0.0.1:{api.port}"
        return await run(f"job {verb} {address} {rest}", typed=typed)

    return job


async def test_a_periodic_job_is_planned_run_forced_shown_and_stopped(job):
    planned = await job("plan", "-", CLOCK)
    ran = await job("run", "-", CLOCK)
    assert (planned.code, (await job("plan", "-", CLOCK)).code) == (1, 0)
    forced = await job("periodic force", "-detach clock")
    shown = cells((await job("status", "clock")).out)
    stopped = await job("stop", "clock")

    assert "launch would be at 2023-11-14T23:00:00Z (46m40s from now)." in planned.out
    assert ran.out.endswith(f"Approximate next launch time: {MIDNIGHT}\n")
    assert forced.out.startswith("Force periodic successful\nEvaluation ID: ")
    assert shown[-9:] == [
        f"Next Periodic Launch = {MIDNIGHT}",
        *("", "Children Job Summary", "Pending|Running|Dead", "1|0|0"),
        *("", "Previously Launched Jobs", "ID|Status|Outcome"),
        "clock/periodic-1700000000|pending|-",
    ]
    assert stopped.out == 'Job "clock" is stopped; its children are left as they are\n'
    assert "= none (job stopped)" in (await job("status", "-short clock")).out


@pytest.mark.slow
async def test_a_child_that_has_timed_out_is_not_shown_as_complete(job, api):
    await add_node(api)
    await job("run", "-", CLOCK)
    await job("periodic force", "-detach clock")
    schedule(api)
    ended = {"ClientStatus": "complete", "ClientDescription": TIMED_OUT}
    sent = {"SecretID": SECRET, "Alloc": [{"ID": x, **ended} for x in placed(api)]}
    assert (await api.put(f"/v1/node/{NODE_ID}/allocations", sent)).status == 200
    child, index = "clock/periodic-1700000000", api.replica.applied_index()

    for words in ("clock", f"-at-index {index} clock"):
        ran = await job("status", words)
        assert f"{child}|dead|timed out" in cells(ran.out), ran.err
        assert TIMED_OUT in ran.out
    assert TIMED_OUT in (await job("status", child)).out


async def test_a_job_that_never_launches_says_why(job):
    never = {**CLOCK, "Periodic": {"Specs": ["0 0 30 2 *"]}}

    ran, shown = await job("run", "-", never), await job("status", "-short clock")

    assert "The job never launches" in ran.out + ran.err
    assert "= none (no time before 2100 matches its cron specs)" in shown.out


async def test_status_asks_the_server_for_the_next_launch_in_time_zone_local(
    job, monkeypatch
):
    async def in_kathmandu(*_):
        return LaunchShown(next_launch=LocalTimestamp(NOW_NS, 20_700))

    local = {**CLOCK, "Periodic": {"Specs": ["@daily"], "TimeZone": "Local"}}
    assert "T00:00:00" in (await job("run", "-", local)).out
    monkeypatch.setattr("nodestate.client.work.Jobs.next_launch", in_kathmandu)

    assert "+05:45" in (await job("status", "-short clock")).out


async def test_dispatch_takes_a_binary_payload_and_the_child_shows_its_parent_id(
    job, api
):
    ran = await job("run", "-", PRINT)
    flags = "-detach -meta page=7 -idempotency-token k -id-prefix-template night"

    first = await job("dispatch", f"{flags} print -", b"\xff\0")
    again = await job("dispatch", f"{flags} print")

    _, child = api.replica.state().jobs.values()
    assert ran.out.endswith("To run it: nodestate job dispatch 'print'\n")
    assert (child.payload, child.meta) == ("/wA=", {"page": "7"})
    assert child.id.startswith("print/dispatch-night-1700000000-")
    assert (
        again.out == f"Dispatched Job ID = {child.id}\n" == first.out[: len(again.out)]
    )
    assert cells((await job("status", f"-short {child.id}")).out)[-3:] == [
        "Parameterized = false",
        "Parent ID = print",
        "Idempotency Token = k",
    ]
    assert "Required Metadata = page" in cells((await job("status", "print")).out)
    assert "batch/parameterized" in (await job("status", "")).out


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("rest", "typed", "text"),
    [
        ("print", "", "did not provide required meta keys: [page]"),
        ("print -", "x" * 16385, "larger than 16384 bytes"),
        ("print /no/file", "", "/no/file: cannot be read"),
        ("", "", "takes one or two arguments"),
    ],
    ids=range(4),
)
async def test_a_dispatch_that_fails_says_why(job, rest, typed, text):
    await job("run", "-", PRINT)

    ran = await job("dispatch", rest, typed)

    assert (ran.code, text in ran.err) == (1, True), ran.err


@pytest.mark.parametrize("verb", ["scale", "revert"])
async def test_scaling_or_reverting_a_periodic_job_monitors_no_evaluation(job, verb):
    await job("run", "-", CLOCK)
    await job("run", "-", CLOCK | {"Priority": 60})

    ran = await job(verb, "clock 0")

    assert (ran.code, ran.out) == (0, "The job's next children will run this version\n")


async def test_running_the_output_of_job_inspect_makes_no_new_version(job, api):
    source = {"Source": 'job "clock" {}', "Format": "hcl2"}
    await api.put("/v1/jobs", {"Job": CLOCK, "Submission": source})
    await job("run", "-", CLOCK | {"Priority": 60})

    written = (await job("inspect", "clock")).out
    assert "Actions" not in written
    await job("run", "-", written)

    now = json.loads((await job("inspect", "-json clock")).out)
    assert (now["Version"], now["Status"]) == (1, "running")
    assert json.loads(written) == {"Job": now}
    assert (await job("inspect", "-hcl -version 0 clock")).out == 'job "clock" {}\n'
    assert "has no version 7: it has 1, 0" in (await job("inspect", "-version 7 c")).err


async def test_the_allocations_of_a_job_are_listed(job, api):
    await run_job(api)

    table = cells((await job("allocs", "web")).out)

    (listed,) = json.loads((await job("allocs", "-json we")).out)
    assert [line.partition("|")[0] for line in table] == ["ID", listed["ID"][:8]]


async def test_a_dispatch_refused_with_403_looks_up_no_job_by_prefix(scripted, run):
    scripted.on("/v1/job/pri/dispatch", Answer("Permission denied", status=403))

    await run("job dispatch pri")

    assert scripted.queries("/v1/jobs") == []


async def test_dispatch_reports_job_not_found_to_a_token_that_may_not_list_jobs(
    scripted, run
):
    scripted.on("/v1/job/pri/dispatch", Answer("job not found", status=404))
    scripted.on("/v1/jobs", Answer("Permission denied", status=403))

    assert "job not found" in (await run("job dispatch pri")).err


@pytest.mark.parametrize("flags", ["-detach", "-detach -namespace *"])
async def test_job_scale_does_not_accept_a_prefix(job, api, flags):
    await job("run", "-detach -", job_body("web-prod"))

    ran = await job("scale", f"{flags} web 0")

    assert (ran.code, "job not found" in ran.err) == (1, True)
    assert [one.version for one in api.replica.state().jobs.values()] == [0]
