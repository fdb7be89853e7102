"""Tests how `job status` explains a broken job: current failures, stderr, services and checks."""

import pytest

from nodestate.cli.job.health import CHECKED_MAX
from tests.cli.conftest import cells
from tests.fsm.acls import uuid
from tests.scripted_server import Answer
from tests.scripted_work import allocation, evaluation, job, job_stub

EXITED = {"Type": "Terminated", "ExitCode": 3}
EXIT_3 = 'cache|task "app": exited with code 3'
HEAD = "ID|Task Group|Cause"
LONG_LINE = "no database at " + "x" * 400


def placed(number, status, *events, slot=0, state="dead", **fields):
    task = {"State": state, "Failed": status == "failed", "Events": events}
    return allocation(
        ID=uuid(number),
        Name=f"web.cache[{slot}]",
        CreateIndex=number,
        ClientStatus=status,
        TaskStates={"app": task},
        **fields,
    )


def logs_of(number):
    return f"/v1/client/fs/logs/{uuid(number)}"


@pytest.fixture
def status(scripted, run, monkeypatch):
    # These run on real time, which a busy machine can use up.
    monkeypatch.setattr("nodestate.cli.job.health.CHECKS_S_MAX", 60)
    monkeypatch.setattr("nodestate.cli.job.failures.LOG_S_MAX", 60)
    scripted.on("/v1/jobs", Answer([job_stub()]))
    scripted.on("/v1/job/web/summary", Answer({"JobID": "web"}))
    scripted.on("/v1/job/web/evaluations", Answer([evaluation()]))
    scripted.on("/v1/job/web/deployment", Answer("null"))

    async def after_allocations(*allocations, at_index=0, **fields):
        past = {"X-Nodestate-At-Index": str(at_index)} if at_index else {}
        scripted.on("/v1/job/web", Answer(job(**fields), headers=past))
        scripted.on("/v1/job/web/allocations", Answer(allocations))
        ran = await run("job status web")
        assert (ran.code, ran.err) == (0, "")
        return cells(ran.out.partition("\nAllocations\n")[2].partition("\n\n")[2])

    return after_allocations


async def test_job_status_shows_a_failure_with_its_last_stderr_lines_uncut(
    scripted, status
):
    scripted.on(logs_of(2), Answer(f"starting\n{LONG_LINE}\n"))

    shown = await status(placed(1, "failed", EXITED), placed(2, "failed", EXITED))

    assert shown == [
        *("Failures", HEAD, f"00000002|{EXIT_3}", ""),
        'Stderr of task "app" in 00000002',
        *("| starting", f"| {LONG_LINE}"),
        "More: nodestate alloc logs -stderr 00000002 'app'",
    ]


@pytest.mark.parametrize("code", [403, 404])
async def test_job_status_shows_a_failure_even_if_its_stderr_cannot_be_read(
    scripted, status, code
):
    scripted.on(logs_of(1), Answer("refused", code))

    shown = await status(placed(1, "pending", EXITED, state="pending"))

    assert shown[2] == f"00000001|{EXIT_3}"
    assert shown[-1].startswith("Its stderr cannot be read")


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("allocations", "fields"),
    [
        ([placed(1, "failed", EXITED), placed(2, "running")], {}),
        ([placed(1, "failed", EXITED, DesiredStatus="stop")], {}),
        ([placed(1, "failed", EXITED)], {"Stop": True}),
        (
            [placed(1, "failed", EXITED, DeploymentStatus={"Canary": True})],
            {"Version": 4},
        ),
        ([placed(1, "failed", EXITED)], {"TaskGroups": [{"Name": "new", "Tasks": []}]}),
    ],
    ids=["replaced", "not wanted", "stopped job", "reverted canary", "renamed group"],
)
async def test_a_replaced_or_stopped_failure_is_listed_under_past_failures(
    status, allocations, fields
):
    shown = await status(*allocations, **fields)

    assert shown == ["Past Failures", HEAD, f"00000001|{EXIT_3}"]


async def test_an_allocation_in_another_slot_or_on_another_node_replaces_no_failure(
    status,
):
    failed = placed(1, "failed", {"Type": "Driver Failure", "Message": "no file"})

    in_other_slot = await status(failed, placed(2, "running", slot=1))
    on_other_node = await status(
        failed, placed(2, "running", NodeID=uuid(9)), Type="system"
    )

    current = ["Failures", HEAD, '00000001|cache|task "app": no file']
    assert in_other_slot == on_other_node == current


@pytest.mark.parametrize("is_stopped", [False, True])
async def test_the_five_newest_causes_are_shown(status, is_stopped):
    failed = [
        placed(n, "failed", {"Type": "Driver Failure", "Message": f"no {n}"}, slot=n)
        for n in range(1, 8)
    ]

    shown = await status(*failed, Stop=is_stopped)

    assert [line[:8] for line in shown[2:]] == [f"{n:08}" for n in (7, 6, 5, 4, 3)]


async def test_job_status_shows_no_failure_for_a_task_that_is_running_again(status):
    assert await status(placed(1, "running", EXITED, state="running")) == []


@pytest.mark.parametrize(
    ("client_status", "is_said"), [("pending", True), ("failed", False)]
)
async def test_a_job_says_that_it_waits_for_its_node(status, client_status, is_said):
    text = "Its node has shut down, and is awaited until 2026-12-29T12:10:00Z"

    shown = await status(placed(1, client_status, EXITED, ClientDescription=text))

    assert shown[2].endswith(text) is is_said


async def test_an_unhealthy_allocation_says_why(status):
    event = {"Type": "Alloc Unhealthy", "DisplayMessage": "checks not passing: alive"}
    unhealthy = {"state": "running", "DeploymentStatus": {"Healthy": False}}

    shown = await status(placed(1, "running", event, **unhealthy))

    assert shown[2] == '00000001|cache|task "app": checks not passing: alive'


def served(checks):
    services = [{"Name": "shop", "Checks": checks}]
    return {"TaskGroups": [{"Name": "cache", "Services": services}], "Version": 0}


def serve(scripted, count):
    numbers = range(1, count + 1)
    instances = [{"AllocID": uuid(n), "ServiceName": "shop"} for n in numbers]
    scripted.on("/v1/job/web/services", Answer(instances))
    return [placed(n, "running", slot=n, JobVersion=0) for n in numbers]


def answer_check(scripted, number, status, service="shop", **more):
    result = {"Check": "alive", "Service": service, "Status": status, **more}
    scripted.on(f"/v1/client/allocation/{uuid(number)}/checks", Answer({"1": result}))


async def test_services_count_their_healthy_instances_by_their_checks(scripted, status):
    answer_check(scripted, 1, "success", Output="ok")
    answer_check(scripted, 2, "failure", StatusCode=503, Output="no\ndatabase")
    answer_check(scripted, 3, "failure", service="other", Output="down")

    shown = await status(*serve(scripted, 4), **served([{"Name": "alive"}]))

    assert shown == [
        *("Services", "Name|Instances|Health"),
        "shop|4|1 failing, 1 healthy, 1 unknown, 1 without checks",
        *("", "Checks", "Service|Check|Status|Allocations|Example|Output"),
        "other|alive|failure|1|00000003|down",
        "shop|alive|failure|1|00000002|HTTP 503: no database",
        "shop|alive|success|1|00000001|ok",
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("checks", "asked", "said"),
    [([{}], CHECKED_MAX, "30 unknown"), (None, 0, "30 without checks")],
)
async def test_job_status_reads_the_checks_of_only_the_newest_allocations(
    scripted, status, checks, asked, said
):
    allocations = serve(scripted, 30)

    shown = await status(*allocations, **served(checks))

    assert shown[2] == f"shop|30|{said}"
    paths = {one.path for one in scripted.asked if one.path.endswith("/checks")}
    newest = sorted(one["ID"] for one in allocations)[::-1][:asked]
    assert paths == {f"/v1/client/allocation/{id_}/checks" for id_ in newest}


@pytest.mark.slow
async def test_job_status_reads_the_checks_of_an_unhealthy_allocation_even_if_old(
    scripted, status
):
    oldest, *others = serve(scripted, 30)
    oldest["DeploymentStatus"] = {"Healthy": False}
    answer_check(scripted, 1, "failure")

    shown = await status(oldest, *others, **served([{}]))

    assert shown[2] == "shop|30|1 failing, 29 unknown"


async def test_an_instance_is_healthy_only_once_all_checks_pass(scripted, status):
    results = {
        one: {"Service": "shop", "Status": one} for one in ("success", "pending")
    }
    scripted.on(f"/v1/client/allocation/{uuid(1)}/checks", Answer(results))

    shown = await status(*serve(scripted, 1), **served([{}]))

    assert shown[2] == "shop|1|1 pending"


async def test_job_status_at_a_past_index_shows_no_logs_or_checks_from_agents(
    scripted, status
):
    allocations = [*serve(scripted, 1), placed(2, "failed", EXITED)]

    shown = await status(*allocations, at_index=7, **served([{}]))

    assert shown == ["Failures", HEAD, f"00000002|{EXIT_3}"]


async def test_job_status_reads_the_checks_of_allocations_of_an_older_job_version(
    scripted, status
):
    answer_check(scripted, 1, "failure")

    shown = await status(*serve(scripted, 1), **served(None) | {"Version": 1})

    assert shown[2] == "shop|1|1 failing"


async def test_a_task_crashing_beside_its_canary_is_still_a_current_failure(status):
    crashing = placed(1, "pending", EXITED, state="pending")

    assert (await status(crashing, placed(2, "running")))[0] == "Failures"


async def test_service_health_from_the_registry_overrides_the_agents_checks(
    scripted, status
):
    allocations = serve(scripted, 1)
    answer_check(scripted, 1, "success")
    instances = [
        {"AllocID": uuid(1), "ServiceName": "shop", "Health": health}
        for health in ("passing", "warning", "critical", "stopping")
    ]
    scripted.on("/v1/job/web/services", Answer(instances))

    shown = await status(*allocations, **served([{"Name": "alive"}]))

    assert shown[2] == "shop|4|2 failing, 1 healthy, 1 stopping"
