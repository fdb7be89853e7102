"""Tests job dispatches and forced periodic launches over HTTP.

`compat/test_batch.py` compares them with Nomad's answers.
"""

import pytest

from nodestate.model.batch import Periodic
from nodestate.model.command import RegisterJob
from nodestate.model.job import JobType
from tests.build import group_body, job_body
from tests.planning.works import job
from tests.server.api.working import submit

CLOCK = {"Type": "batch", "Periodic": {"Specs": ["@daily"]}}
PRINT = {"Type": "batch", "ParameterizedJob": {}}


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("capability", "statuses"),
    [
        ("dispatch-job", [200, 200, 403]),
        ("submit-job", [403, 200, 200]),
        ("force-periodic-job", [403, 200, 403]),
        ("read-job", [403, 403, 403]),
    ],
)
async def test_dispatch_periodic_force_and_register_each_check_their_capability(
    guarded, capability, statuses
):
    writer = guarded.may(write='namespace "default" { policy = "write" }')
    secret = guarded.may(
        one=f'namespace "default" {{ capabilities = ["{capability}"] }}'
    )
    for id_, fields in ("clock", CLOCK), ("print", PRINT):
        await guarded.put("/v1/jobs", writer, {"Job": job_body(id_, **fields)})

    answers = [
        await guarded.put("/v1/job/print/dispatch", secret, {}),
        await guarded.put("/v1/job/clock/periodic/force", secret),
        await guarded.put("/v1/jobs", secret, {"Job": job_body("other")}),
    ]

    assert [one.status for one in answers] == statuses


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("query", "body", "text"),
    [
        ("", {"IdPrefixTemplate": "a b"}, "without a space"),
        ("", {"IdPrefixTemplate": "a\0"}, "printable"),
        ("", {"IdPrefixTemplate": "a" * 129}, "at most 128"),
        ("", {"Payload": "aGVs!G8="}, "illegal base64 data at input byte 4"),
        ("", {"Payload": "é"}, "illegal base64 data"),
        ("", {"Meta": {"a": "x" * 300_000}}, "at most 262144"),
        ("", {"Meta": {"a": 1}}, "Meta"),
        (f"?idempotency_token={'k' * 1025}", {}, "at most 1024"),
    ],
    ids=range(8),
)
async def test_a_bad_dispatch_changes_nothing(api, query, body, text):
    before = (await submit(api, "print", **PRINT)).index

    answer = await api.put(f"/v1/job/print/dispatch{query}", body)

    assert (answer.status, text in answer.text) == (400, True), answer.text
    assert (await api.get("/v1/jobs")).index == before


@pytest.mark.parametrize(
    ("fields", "path"), [(PRINT, "dispatch"), (CLOCK, "periodic/force")]
)
async def test_a_dispatch_or_launch_repeated_with_its_idempotency_key_gets_the_same_answer(
    api, fields, path
):
    await submit(api, "print", **fields)
    request = "PUT", f"/v1/job/print/{path}", {}, {"Idempotency-Key": "once"}

    assert (await api.ask(*request)).json == (await api.ask(*request)).json


async def test_no_job_is_dispatched_while_registration_is_off(api):
    await submit(api, "print", **PRINT)
    settings = {"RejectJobRegistration": True}
    await api.put("/v1/operator/scheduler/configuration", settings)

    assert (await api.put("/v1/job/print/dispatch", {})).status == 403


async def test_a_new_child_wakes_a_blocking_read_of_its_parents_summary(api):
    index = (await submit(api, "a/clock", **CLOCK)).index

    summary = await api.read_during(
        f"/v1/job/a/clock/summary?index={index}",
        lambda: api.put("/v1/job/a/clock/periodic/force"),
    )

    assert summary.json["Children"] == {"Pending": 1, "Running": 0, "Dead": 0}


async def test_registering_an_unchanged_periodic_job_returns_its_existing_index(api):
    first, again = [await submit(api, **CLOCK) for _ in range(2)]

    assert (again.json, again.index) == (first.json, first.index)


async def test_only_a_periodic_job_that_runs_has_a_next_launch(api):
    async def next_launch(id_):
        return (await api.get(f"/v1/launch/{id_}")).json["NextLaunch"]

    await submit(api, "web")
    await submit(api, "a/clock", Type="batch", Periodic={"Specs": ["0 0 1 1 * 2099"]})

    assert await next_launch("a/clock") == "2099-01-01T00:00:00Z"
    await api.ask("DELETE", "/v1/job/a/clock")
    assert [await next_launch(id_) for id_ in ("a/clock", "web")] == [None, None]
    assert (await api.get("/v1/launch/none")).status == 404


def timed(spec, zone="UTC"):
    periodic = {"Specs": [spec], "TimeZone": zone}
    return {"Job": job_body("clock", Type="batch", Periodic=periodic)}


@pytest.mark.parametrize(
    "sent", [timed("0,30, * * * *"), timed("0 9 * * SAT-SUN"), timed("@daily", "Local")]
)
async def test_a_cron_spec_that_nomad_accepts_has_a_next_launch(api, sent):
    planned = await api.put("/v1/job/clock/plan", sent)
    registered = await api.put("/v1/jobs", sent)
    shown = await api.get("/v1/launch/clock")

    assert not registered.json.get("Warnings")
    assert shown.json == {"NextLaunch": planned.json["NextPeriodicLaunch"]}
    assert shown.json["NextLaunch"]


@pytest.mark.parametrize("spec", ["0 0 30 2 *", "0 0 1 1 * 1999", ", * * * *"])
async def test_a_cron_spec_that_never_launches_gets_a_warning(api, spec):
    for path in "/v1/validate/job", "/v1/job/clock/plan", "/v1/jobs":
        answer = await api.put(path, timed(spec))
        assert "never launches: no time" in answer.json["Warnings"], path

    shown = (await api.get("/v1/launch/clock")).json
    assert (shown["NextLaunch"], shown["Reason"][:7]) == (None, "no time")


@pytest.mark.parametrize(
    ("periodic", "reason"),
    [
        (Periodic(specs=("0 3",)), "missing field(s)"),
        (Periodic(specs=("@daily",), time_zone="Mars"), "unknown time zone Mars"),
    ],
)
async def test_an_unreadable_stored_cron_spec_shows_a_reason(api, periodic, reason):
    await submit(api, "web")
    stored = job(kind=JobType.BATCH, periodic=periodic)
    api.replica.apply(RegisterJob(at_ns=1, job=stored, seed=b""))

    assert reason in (await api.get("/v1/launch/job")).json["Reason"]


def with_payload_at(file):
    group = group_body()
    group["Tasks"][0]["DispatchPayload"] = {"File": file}
    return {"TaskGroups": [group], **PRINT}


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"Type": "batch", "Periodic": {}}, "Must specify a spec"),
        ({"Periodic": {"Enabled": False}}, "Periodic can only be used with"),
        ({**CLOCK, "Periodic": {"Specs": ["@daily"] * 65}}, "65 cron specs"),
        ({**CLOCK, "Periodic": {"Spec": "1," * 2000}}, "4000 characters"),
        ({**CLOCK, "Periodic": {"Specs": "@daily"}}, "expected a list"),
        (with_payload_at("../../../x"), "destination escapes allocation directory"),
        (with_payload_at(7), "File must be the name of a file"),
    ],
)
async def test_an_invalid_periodic_or_parameterized_job_is_refused(api, fields, text):
    answer = await api.put("/v1/jobs", {"Job": job_body(**fields)})

    assert (answer.status, text in answer.text) == (400, True), answer.text


async def test_spread_and_reschedule_in_a_sysbatch_job_get_warnings(api):
    group = group_body(
        Spreads=[{"Attribute": "${node.class}"}],
        ReschedulePolicy={
            "Unlimited": True,
            "Delay": 10**10,
            "DelayFunction": "constant",
        },
    )

    answer = await submit(api, Type="sysbatch", TaskGroups=[group])

    assert answer.json["Warnings"].count("no effect: a sysbatch job") == 2


@pytest.mark.parametrize("key", ["IdempotencyToken", "idempotency_token"])
async def test_a_dispatch_accepts_both_spellings_of_its_idempotency_token(api, key):
    await submit(api, "print", **PRINT)

    answer = await api.put("/v1/job/print/dispatch", {key: "once"})

    child = await api.get(f"/v1/job/{answer.json['DispatchedJobID']}")
    assert child.json["DispatchIdempotencyToken"] == "once"
