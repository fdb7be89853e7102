"""Tests registering, stopping, purging, evaluating and validating jobs over HTTP."""

import pytest

from nodestate.jobspec.placement_rules import NO_CONSUL
from nodestate.model.command import EvaluateJob, RegisterJob
from tests.build import group_body, job_body, set_version
from tests.fakes import as_old_release
from tests.fsm.pooling import raise_version
from tests.server.api.conftest import UNKNOWN_ID
from tests.server.api.guarding import told
from tests.server.api.working import (
    add_namespaces,
    add_node,
    evaluations,
    report,
    schedule,
    submit,
)

BAD_PRIORITY = "1 error occurred:\n\t* job priority must be between [1, 100]\n\n"
MIGRATING = [group_body(Migrate={"MaxParallel": 1})]
WRITTEN = {
    "EvalCreateIndex", "EvalID", "Index", "JobModifyIndex", "KnownLeader", "LastContact",
    "NextToken",
}  # fmt: skip


async def refused(api, body, path="/v1/jobs"):
    """Return the text with which a registration is refused; nothing has changed."""
    before = len(api.proposer.commands)
    answer = await api.put(path, body)
    assert answer.status == 400, (answer.status, answer.text)
    assert answer.outcome == "none"
    assert answer.headers["content-type"] == "text/plain; charset=utf-8"
    assert len(api.proposer.commands) == before
    return answer.text


# Registration


@pytest.mark.parametrize("method", ["PUT", "POST"])
@pytest.mark.parametrize("path", ["/v1/jobs", "/v1/job/web"])
async def test_a_job_is_registered_with_an_evaluation(api, method, path):
    body = {"Job": job_body(Type="batch", Priority=70)}
    answer = await api.ask(method, path, body)

    written = answer.json
    assert answer.status == 200
    assert written.keys() == WRITTEN | {"Warnings"}
    assert answer.index == written["Index"] == written["JobModifyIndex"] == 10
    assert written["EvalCreateIndex"] == written["Index"]
    (evaluation,) = evaluations(api)
    assert (evaluation.id, evaluation.status) == (written["EvalID"], "pending")
    assert (evaluation.triggered_by, evaluation.type) == ("job-register", "batch")
    assert (evaluation.priority, evaluation.job_modify_index) == (70, 10)


async def test_a_job_that_is_read_may_be_sent_back_as_it_is(api):
    first = await submit(api)
    read = (await api.get("/v1/job/web")).json

    again = await api.put(
        "/v1/job/web", {"Job": {**read, "Stable": True, "Version": 9}}
    )

    assert again.json["JobModifyIndex"] == first.index


async def test_preserve_counts_keeps_the_counts_of_existing_groups(api):
    """Who deploys a new version need not undo what an autoscaler has done."""
    await submit(api, TaskGroups=[group_body(Count=7)])
    groups = [group_body(Count=2), {**group_body(Count=3), "Name": "new"}]
    body = {"Job": job_body(TaskGroups=groups), "PreserveCounts": True}

    assert (await api.put("/v1/jobs", body)).status == 200

    job = (await api.get("/v1/job/web")).json
    assert [group["Count"] for group in job["TaskGroups"]] == [7, 3]


async def test_an_evaluation_may_have_a_priority_of_its_own(api):
    await api.put("/v1/jobs", {"Job": job_body(), "EvalPriority": 80})
    await api.ask("DELETE", "/v1/job/web?eval_priority=90")
    await api.ask("DELETE", "/v1/job/web?eval_priority=0")

    assert [one.priority for one in evaluations(api)] == [80, 90, 50]
    assert (await api.get("/v1/job/web")).json["Priority"] == 50


@pytest.mark.parametrize("priority", ["101", "-1", "x", "9" * 5000])
async def test_a_priority_of_an_evaluation_out_of_range_is_refused(api, priority):
    await submit(api)

    answer = await api.ask("DELETE", f"/v1/job/web?eval_priority={priority}")

    text = "Eval priority must be between 1 and 100 inclusively"
    assert told(answer) == (400, text)
    body = {"Job": job_body(), "EvalPriority": 101}
    assert await refused(api, body) == text


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("body", "text"),
    [
        ({}, "Job must be specified"),
        ({"Job": None}, "Job must be specified"),
        ({"Job": {}}, "Job ID hasn't been provided"),
        ({"Job": {"ID": None}}, "Job ID hasn't been provided"),
        ({"Job": []}, "request body at Job: expected an object"),
        ("", "Request body is empty"),
        ("{", "request body is not one JSON value"),
        ({"Job": {"ID": "x"}}, "1 error occurred:\n\t* Missing job task groups\n\n"),
        (
            {"Job": job_body("x y", TaskGroups=[])},
            "2 errors occurred:\n\t* Job ID contains a space\n\t* Missing job task groups\n\n",
        ),
        (
            {
                "Job": job_body(
                    Type="bogus", TaskGroups=[group_body(Count=-1, Tasks=[])]
                )
            },
            '2 errors occurred:\n\t* Invalid job type: "bogus"\n\t* Task group grp '
            "validation failed: 2 errors occurred:\n\t* Task group count can't be "
            "negative\n\t* Missing tasks for task group\n\n\n\n",
        ),
        *(({"Job": job_body(Priority=number)}, BAD_PRIORITY) for number in (101, -1)),
        ({"Job": job_body(Type="batch", TaskGroups=MIGRATING)}, 'Job type "batch" does not allow migrate block'),
        ({"Job": job_body(Type="system", TaskGroups=MIGRATING)}, 'Job type "system" does not allow migrate block'),
        ({"Job": job_body(Type="_core")}, "job type cannot be core"),
        ({"Job": job_body(Payload="eA==")}, "job can't be submitted with a payload, only dispatched"),
        ({"Job": job_body(Region="mars")}, "No path to region"),
        ({"Job": job_body(Namespace="a b")}, 'invalid namespace "a b"'),
        ({"Job": job_body(Namespace="*")}, 'invalid namespace "*"'),
        ({"Job": job_body(Priority="high")}, "Job.Priority: found a string, expected an integer"),
        ({"Job": job_body(Priority=2**64)}, "Job: a number is out of range"),
    ],
)  # fmt: skip
async def test_a_body_without_a_valid_job_is_refused(api, body, text):
    assert text in await refused(api, body)


async def test_a_service_job_gets_the_default_migrate_block(api):
    await submit(api)

    (group,) = (await api.get("/v1/job/web")).json["TaskGroups"]
    assert group["Migrate"] == {
        "MaxParallel": 1,
        "HealthCheck": "checks",
        "MinHealthyTime": 10_000_000_000,
        "HealthyDeadline": 300_000_000_000,
    }


async def test_the_job_id_in_the_body_must_match_the_path(api):
    text = await refused(api, {"Job": job_body()}, "/v1/job/other")

    assert text == "Job ID does not match name"


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("query", "named", "expected"),
    [
        ("", None, "default"),
        ("", "team", "team"),
        ("?namespace=", "team", "team"),
        ("?namespace=ops", None, "ops"),
        ("?namespace=ops", "default", "ops"),
    ],
)
async def test_a_job_goes_into_the_namespace_that_it_or_the_query_names(
    api, query, named, expected
):
    await add_node(api)
    add_namespaces(api, "team", "ops")
    body = {"Job": job_body(Namespace=named)}

    written = await api.put(f"/v1/jobs{query}", body)
    planned = await api.put(f"/v1/job/web/plan{query}", body | {"Diff": True})

    assert (written.status, planned.status) == (200, 200)
    listed = (await api.get("/v1/jobs?namespace=*")).json
    assert [(stub["ID"], stub["Namespace"]) for stub in listed] == [("web", expected)]
    assert planned.json["Diff"]["Type"] == "None"


async def test_a_jobs_region_defaults_to_the_servers_and_others_are_refused(make_api):
    api = await make_api(region="mars")
    await submit(api)

    assert (await api.get("/v1/job/web")).json["Region"] == "mars"
    text = await refused(api, {"Job": job_body(Region="global")})
    assert text == "No path to region"
    assert await refused(api, {}, "/v1/jobs?region=venus") == "No path to region"


async def test_vault_and_consul_tokens_never_enter_the_log(api):
    await submit(api, VaultToken="secret", ConsulToken="secret")

    (command,) = api.proposer.commands
    assert isinstance(command, RegisterJob)
    assert (command.job.vault_token, command.job.consul_token) == ("", "")


# Only if it is still as it was


async def test_enforce_index_with_a_wrong_index_is_409_and_changes_nothing(api):
    await submit(api)
    before = work_of(api)
    body = {"Job": job_body("other"), "EnforceIndex": True, "JobModifyIndex": 7}
    text = "Enforcing job modify index 7: job does not exist"

    assert told(await api.put("/v1/jobs", body)) == (409, text)
    assert work_of(api) == before


def work_of(api):
    """Return the jobs and evaluations that there are."""
    state = api.replica.state()
    return {"jobs": dict(state.jobs), "evaluations": dict(state.evaluations)}


async def test_enforce_index_with_the_current_index_registers_the_job(api):
    body = {"Job": job_body(), "EnforceIndex": True, "JobModifyIndex": 0}
    first = await api.put("/v1/jobs", body)
    body = {"Job": job_body(Priority=60), "EnforceIndex": True, "JobModifyIndex": 10}
    second = await api.put("/v1/jobs", body)

    assert (first.status, second.status) == (200, 200)
    assert (await api.get("/v1/job/web")).json["Priority"] == 60


async def test_a_job_over_body_bytes_max_is_413(make_api):
    api = await make_api(body_bytes_max=2000)
    answer = await api.put("/v1/jobs", {"Job": job_body(Meta={"a": "b" * 2000})})

    assert answer.status == 413
    assert "body_bytes_max" in answer.text


# Stopping


async def test_a_stopped_job_stays_readable_and_gets_an_evaluation(api):
    await submit(api, Type="batch", Priority=70)
    answer = await api.ask("DELETE", "/v1/job/web")

    written = answer.json
    assert (answer.status, written.keys() - WRITTEN) == (
        200,
        {"VolumeEvalID", "VolumeEvalIndex"},
    )
    assert answer.index == written["Index"] == written["JobModifyIndex"] == 11
    job = (await api.get("/v1/job/web")).json
    assert (job["Stop"], job["Version"]) == (True, 1)
    evaluation = evaluations(api)[-1]
    assert evaluation.id == written["EvalID"]
    assert (evaluation.triggered_by, evaluation.type) == ("job-deregister", "batch")
    assert evaluation.job_modify_index == 11


@pytest.mark.parametrize("query", ["", "?purge=true"])
async def test_stopping_an_unknown_job_succeeds_without_an_evaluation(api, query):
    answer = await api.ask("DELETE", f"/v1/job/none{query}")

    assert answer.status == 200
    assert answer.json == {
        "EvalCreateIndex": 0,
        "EvalID": "",
        "Index": 0,
        "JobModifyIndex": 0,
        "KnownLeader": False,
        "LastContact": 0,
        "NextToken": "",
        "VolumeEvalID": "",
        "VolumeEvalIndex": 0,
    }
    assert not api.replica.state().evaluations


# Evaluating


@pytest.mark.parametrize(
    "body", [None, {"JobID": "web"}, {"JobID": "web", "EvalOptions": {}}]
)
async def test_evaluating_a_job_creates_an_evaluation(api, body):
    await submit(api)
    answer = await api.put("/v1/job/web/evaluate", body)

    written = answer.json
    assert (answer.status, written.keys()) == (200, WRITTEN | {"Warnings"})
    assert (written["Index"], written["JobModifyIndex"]) == (11, 10)
    evaluation = evaluations(api)[-1]
    assert evaluation.id == written["EvalID"]
    assert evaluation.triggered_by == "job-register"


async def test_force_reschedule_replaces_a_failed_allocation_despite_its_policy(api):
    await add_node(api)
    never = {"Attempts": 0, "Interval": 86_400_000_000_000, "Unlimited": False}
    await submit(api, TaskGroups=[group_body(ReschedulePolicy=never)])
    schedule(api)
    report(api, "failed")
    schedule(api)
    (failed,) = (await api.get("/v1/job/web/allocations")).json

    await api.put("/v1/job/web/evaluate")
    schedule(api)
    assert len((await api.get("/v1/job/web/allocations")).json) == 1

    options = {"ForceReschedule": True}
    await api.put("/v1/job/web/evaluate", {"JobID": "web", "EvalOptions": options})
    schedule(api)

    listed = (await api.get("/v1/job/web/allocations")).json
    by_id = {one["ID"]: one for one in listed}
    assert len(by_id) == 2
    assert by_id[failed["ID"]]["DesiredTransition"]["ForceReschedule"] is True
    assert {one["ClientStatus"] for one in listed} == {"failed", "pending"}


@pytest.mark.parametrize(
    ("path", "body", "status", "text"),
    [
        ("none", None, 404, "job not found"),
        ("web", {}, 400, "Job ID must be specified"),
        ("web", {"JobID": "other"}, 400, "JobID not same as job name"),
        ("web", {"JobID": 1}, 400, "request body at JobID: found an integer"),
    ],
)
async def test_a_bad_evaluate_request_creates_no_evaluation(
    api, path, body, status, text
):
    await submit(api)
    answer = await api.put(f"/v1/job/{path}/evaluate", body)

    assert answer.status == status
    assert text in answer.text
    assert len(evaluations(api)) == 1


async def test_evaluating_or_stopping_a_job_uses_the_namespace_parameter(api):
    await submit(api)
    for method, path in (("PUT", "/v1/job/web/evaluate"), ("DELETE", "/v1/job/web")):
        answer = await api.ask(method, f"{path}?namespace=team")
        assert answer.status == (404 if method == "PUT" else 200)
        assert (await api.ask(method, f"{path}?namespace=*")).status == 400

    assert (await api.get("/v1/job/web")).json["Stop"] is False
    assert not isinstance(api.proposer.commands[0], EvaluateJob)


# Checking


async def test_validating_an_invalid_job_is_200_with_its_errors(api):
    job = {"ID": "x", "Datacenters": ["dc1", ""]}
    answer = await api.put("/v1/validate/job", {"Job": job})

    faults = ["Job datacenter must be non-empty string", "Missing job task groups"]
    assert answer.status == 200
    assert answer.json == {
        "DriverConfigValidated": True,
        "Error": "2 errors occurred:\n\t* " + "\n\t* ".join(faults) + "\n\n",
        "ValidationErrors": faults,
        "Warnings": "",
    }


async def test_validate_plan_and_register_all_refuse_a_misspelt_key(api):
    body = {"Job": job_body(TaskGroups=[group_body(Cuont=3)])}

    for path, status in (("validate/job", 200), ("job/web/plan", 400), ("jobs", 400)):
        answer = await api.put(f"/v1/{path}", body)
        assert answer.status == status, path
        assert "Job.TaskGroups[0].Cuont is unknown: did you mean Count?" in answer.text


async def test_validating_a_valid_job_reports_no_error_and_writes_nothing(api):
    answer = await api.put("/v1/validate/job", {"Job": job_body()})

    assert (answer.json["Error"], answer.json["ValidationErrors"]) == ("", None)
    assert not api.proposer.commands


async def test_validation_reports_the_core_job_type_as_an_error(api):
    answer = await api.put("/v1/validate/job", {"Job": job_body(Type="_core")})

    assert answer.json["Error"] == "job type cannot be core"
    assert answer.json["ValidationErrors"] == ["job type cannot be core"]


@pytest.mark.parametrize(
    ("path", "body", "text"),
    [
        ("", {}, "Job must be specified"),
        ("?region=mars", {"Job": job_body()}, "No path to region"),
        ("?namespace=a%20b", {"Job": job_body()}, "invalid namespace"),
    ],
)
async def test_a_malformed_validate_request_is_400(api, path, body, text):
    answer = await api.put(f"/v1/validate/job{path}", body)

    assert answer.status == 400
    assert text in answer.text


async def test_a_job_id_may_be_or_end_in_an_action_name_like_scale(api):
    await submit(api, "web/scale")
    await api.put("/v1/job/scale", {"Job": job_body("scale")})

    for id_ in ("web/scale", "scale"):
        assert (await api.get(f"/v1/job/{id_}")).json["ID"] == id_


def with_networks(count=1, **network):
    [task] = group_body()["Tasks"]
    tasks = [task | {"Resources": {"Networks": [network]}}]
    return [group_body(Count=count, Networks=[network], Tasks=tasks)]


async def version_and_bandwidths(api):
    job = (await api.get("/v1/job/web")).json
    [group] = job["TaskGroups"]
    networks = group["Networks"] + group["Tasks"][0]["Resources"]["Networks"]
    return job["Version"], [network["MBits"] for network in networks]


async def test_omitting_the_default_bandwidth_of_earlier_releases_makes_no_new_version(
    api,
):
    set_version(api.replica.state(), 4)
    with as_old_release():
        await submit(api, TaskGroups=with_networks(MBits=10))
    api.replica.apply(raise_version())

    await submit(api, TaskGroups=with_networks(MBits=0))
    assert await version_and_bandwidths(api) == (0, [10, 10])

    await submit(api, TaskGroups=with_networks(2, MBits=0))
    assert await version_and_bandwidths(api) == (1, [0, 0])


async def test_a_job_with_a_consul_service_gets_a_warning_if_the_agents_lack_consul(
    api,
):
    await api.register(Attributes={"nomad.revision": "ca1fb85"}, Datacenter="dc1")

    answer = await submit(api, TaskGroups=[group_body(Services=[{"Name": "web"}])])

    assert NO_CONSUL in answer.json["Warnings"]


async def test_a_network_has_no_bandwidth_by_default(api):
    await submit(api, TaskGroups=with_networks(Mode="host"))

    assert await version_and_bandwidths(api) == (0, [0, 0])


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/v1/jobs", {"Job": job_body(Update={"MinHealthyTime": "10s"})}),
        ("/v1/jobs", {"Job": job_body(Update={"Stagger": "10s"})}),
        (f"/v1/node/{UNKNOWN_ID}/drain", {"DrainSpec": {"Deadline": "1h"}}),
    ],
)
async def test_a_duration_given_as_text_is_refused_with_a_hint_about_nanoseconds(
    api, path, body
):
    answer = await api.put(path, body)

    assert (answer.status, "in nanoseconds" in answer.text) == (400, True), answer.text
