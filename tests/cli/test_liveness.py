"""Tests how the commands show unreachable nodes, a suspected network fault, and work
that does not run.
"""

import json
from types import SimpleNamespace

import pytest

from nodestate.clock import in_slices
from nodestate.model.command import SERVER, EndDoubt, MissHeartbeats, SuspectNodes
from nodestate.model.node_id import node_key
from nodestate.model.text import format_rfc3339
from nodestate.server.api.endpoints.metrics import gauges
from nodestate.server.api.endpoints.metrics.gauges import missing_gauges
from tests.build import NODE_ID, SECOND_NS, group_body, instance_body
from tests.cli.test_node_rules import run
from tests.fsm.acls import uuid
from tests.server.api.conftest import running_api
from tests.server.api.guarding import guard
from tests.server.api.ruling import add_nodes, put_rule, tell
from tests.server.api.working import (
    add_node,
    placed,
    register_services,
    report,
    run_job,
    schedule,
    submit,
)

KEY = node_key(NODE_ID)
DOUBT_NS = 600 * SECOND_NS
METRICS = "/v1/metrics?format=prometheus"
SHORT = "Jobs that run fewer allocations than they want: web"
GIVE_UP = "nodestate node give-up"


def apply(api, kind, *keys, **fields):
    now_ns, seed = api.clock.now_ns(), api.ids.new_seed()
    api.replica.apply(
        kind(at_ns=now_ns, asked_by=SERVER, seed=seed, keys=keys, **fields)
    )


def key(number):
    return node_key(uuid(number))


async def doubt_a_node_with_work(api):
    """Return until when the work is waited for, as commands print it."""
    await run_job(api)
    report(api, "running")
    apply(api, SuspectNodes, KEY)
    apply(api, MissHeartbeats, KEY, doubt_ns=DOUBT_NS)
    until_ns = api.clock.now_ns() + DOUBT_NS
    return format_rfc3339(until_ns - until_ns % SECOND_NS)


async def come_back(api):
    await add_node(api)
    assert not api.replica.state().nodes[KEY].is_silent


async def notes(api, headers=None):
    """Return the titles of the findings about nodes and jobs, which must all be notes."""
    found = (await api.get("/v1/status/doctor", headers)).json["Findings"]
    found = [x for x in found if "node" in x["Check"] or "job" in x["Check"]]
    assert {one["Severity"] for one in found} <= {"note"}
    return [one["Title"] for one in found]


async def series(api, name, headers=None):
    lines = (await api.get(METRICS, headers)).text.splitlines()
    return [one.removeprefix(name) for one in lines if one.startswith(name + "{")]


# `node status`


async def test_node_status_shows_an_unreachable_node_as_ready_and_says_why(api):
    await add_node(api)
    apply(api, SuspectNodes, KEY)

    listed, one = (
        await run(api, "node status"),
        await run(api, f"node status {NODE_ID}"),
    )

    assert listed.out.splitlines()[1].split()[-2:] == ["ready", "unreachable"]
    assert "no server hears" in one.out
    assert "Avoided By New Work = node is unreachable" in one.out
    assert GIVE_UP not in listed.out + listed.err + one.out


@pytest.mark.parametrize(
    ("fields", "is_avoided"),
    [
        ({}, True),
        ({"Status": "down"}, False),
        ({"External": True, "SecretID": None}, False),
    ],
)
async def test_node_status_calls_a_read_only_node_avoided_only_if_it_could_get_work(
    api, fields, is_avoided
):
    await add_nodes(api, 1, **fields)
    tell(api, 1, name="read-only")

    ran = await run(api, "node status n1")

    assert "read-only  unhealthy" in ran.out
    assert ("Avoided By New Work = node is read-only" in ran.out) == is_avoided


async def test_node_status_shows_a_doubted_nodes_deadline_and_the_give_up_command(api):
    until = await doubt_a_node_with_work(api)
    await add_nodes(api, 1, first=2)

    listed, one = (
        await run(api, "node status"),
        await run(api, f"node status {NODE_ID}"),
    )

    header, well, doubted = listed.out.splitlines()
    assert header.endswith("Unhealthy    Waited For Until")
    assert doubted.split()[-3:] == ["disconnected", "unreachable", until]
    assert until not in well
    assert f"'{GIVE_UP} {NODE_ID}'" in listed.err
    (line,) = (x for x in one.out.splitlines() if x.startswith("Waited For Until"))
    assert until in line
    assert f"'{GIVE_UP} {NODE_ID}'" in line


async def test_node_status_shows_no_deadline_for_a_node_that_returned_or_has_no_work(
    api,
):
    await doubt_a_node_with_work(api)
    await come_back(api)
    await add_nodes(api, 1, first=2)
    apply(api, MissHeartbeats, key(2), doubt_ns=DOUBT_NS)

    for line in ("node status", f"node status {NODE_ID}", "node status n2"):
        ran = await run(api, line)
        assert (ran.code, "Waited For" in ran.out, ran.err) == (0, False, "")
    assert await notes(api) == ["Nodes that are in doubt: n2", SHORT]


async def test_the_node_list_has_doubted_until_only_for_nodes_in_doubt(api):
    await doubt_a_node_with_work(api)
    await add_nodes(api, 1, first=2)

    stubs = (await api.get("/v1/nodes")).json
    chosen = (await api.get("/v1/nodes?fields=DoubtedUntil,ShowsLife")).json

    until = {one["ID"]: one.get("DoubtedUntil", "absent") for one in stubs}
    assert until[uuid(2)] == "absent"
    assert {x["ID"]: (x["DoubtedUntil"], x["ShowsLife"]) for x in chosen} == {
        NODE_ID: (until[NODE_ID], False),
        uuid(2): (None, False),
    }


# Events


async def test_node_events_record_when_a_node_enters_and_leaves_doubt(api):
    await doubt_a_node_with_work(api)
    apply(api, EndDoubt, KEY, note="the time is over")

    shown = await run(api, f"node status -json {NODE_ID}")

    *earlier, missed, ended = json.loads(shown.out)["Events"]
    assert [one["Message"] for one in earlier] == ["Node registered"]
    assert missed["Message"] == "Node heartbeat missed"
    assert "most nodes fell silent" in missed["Details"]["reason"]
    assert ended["Message"] == "Node is no longer waited for"
    assert ended["Details"] == {"reason": "the time is over"}


# `doctor`


async def test_doctor_has_no_notes_while_all_allocations_run(api):
    await run_job(api)
    report(api, "running")

    assert await notes(api) == []


async def test_doctor_notes_each_dead_node_once_even_where_rules_are_used(api):
    await doubt_a_node_with_work(api)
    await add_nodes(api, 3, first=2)
    await put_rule(api)
    apply(api, SuspectNodes, key(2), key(3))
    apply(api, MissHeartbeats, key(3))

    name = api.replica.state().nodes[KEY].name
    assert await notes(api) == [
        "Nodes that are down: n3",
        f"Nodes that are in doubt: {name}",
        "Nodes that are unreachable: n2",
        SHORT,
    ]


async def test_doctors_command_names_a_dead_node_only_if_it_is_the_only_one(api):
    await add_nodes(api, 3)
    apply(api, MissHeartbeats, key(1), key(2))
    apply(api, SuspectNodes, key(3))

    found = (await api.get("/v1/status/doctor")).json["Findings"]

    assert [one["Command"] for one in found if one["Check"] == "dead-nodes"] == [
        "nodestate node status",
        f"nodestate node status {uuid(3)}",
    ]


async def test_a_user_condition_named_unreachable_is_an_ordinary_condition(api):
    await add_nodes(api, 1)
    tell(api, 1, name="unreachable")

    assert await notes(api) == ["No rule covers the unhealthy unreachable of n1"]


async def test_doctor_stops_noting_a_closed_node_an_hour_after_it_went_down(api):
    await add_nodes(api, 3)
    await api.put(f"/v1/node/{uuid(1)}/eligibility", {"Eligibility": "ineligible"})
    apply(api, MissHeartbeats, key(1), key(2))
    apply(api, SuspectNodes, key(3))
    apply(api, MissHeartbeats, key(3))
    await api.put(f"/v1/node/{uuid(3)}/eligibility", {"Eligibility": "ineligible"})
    assert await notes(api) == ["Nodes that are down: n1, n2, n3"]

    await api.clock.step(3601)

    assert await notes(api) == ["Nodes that are down: n2"]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("fields", "is_noted"),
    [
        ({}, True),
        ({"Type": "batch"}, True),
        ({"Type": "system", "TaskGroups": [group_body(Count=1)]}, True),
        ({"Type": "sysbatch", "TaskGroups": [group_body(Count=1)]}, False),
        ({"Type": "system", "TaskGroups": [group_body(Count=0)]}, False),
        ({"TaskGroups": [group_body(Count=0)]}, False),
        ({"Stop": True}, False),
        ({"ParameterizedJob": {}, "Type": "batch"}, False),
    ],
)
async def test_doctor_notes_an_unplaced_job_only_if_it_should_be_running(
    api, fields, is_noted
):
    await submit(api, **fields)
    schedule(api)

    assert await notes(api) == [SHORT] * is_noted


@pytest.mark.parametrize(("kind", "is_noted"), [("service", True), ("batch", False)])
async def test_doctor_notes_a_completed_allocation_as_missing_only_for_a_service(
    api, kind, is_noted
):
    await run_job(api, Type=kind)
    report(api, "complete")

    assert (SHORT in await notes(api)) == is_noted


@pytest.fixture
async def guarded_api():
    async with running_api(acl_enabled=True) as api:
        yield api


async def test_notes_and_gauges_name_only_what_the_token_may_read(guarded_api):
    api = guarded_api
    guarded = await guard(api)
    nodes = {"X-Nomad-Token": guarded.may(nodes='node { policy = "read" }')}
    jobs = {
        "X-Nomad-Token": guarded.may(jobs='namespace "default" { policy = "read" }')
    }
    other = {"X-Nomad-Token": guarded.may(other='namespace "x" { policy = "read" }')}
    apply(api, MissHeartbeats, KEY)

    assert [one[:19] for one in await notes(api, nodes)] == ["Nodes that are down"]
    assert await notes(api, jobs) == [SHORT]
    assert await notes(api, other) == await notes(api) == []
    assert await series(api, "nodestate_job_allocations_missing", jobs)
    assert not await series(api, "nodestate_job_allocations_missing", other)
    assert '{status="down"} 1' in await series(api, "nodestate_nodes")


# Gauges


async def test_node_gauges_count_unreachable_doubted_and_ineligible_nodes_by_status(
    api,
):
    await doubt_a_node_with_work(api)
    await add_nodes(api, 4, first=2)
    await api.put(f"/v1/node/{uuid(3)}/eligibility", {"Eligibility": "ineligible"})
    apply(api, SuspectNodes, key(2))
    apply(api, MissHeartbeats, key(3))

    async def counts(name):
        return [int(one.split()[1]) for one in await series(api, name)]

    assert await series(api, "nodestate_nodes") == [
        '{status="initializing"} 0',
        '{status="ready"} 3',
        '{status="down"} 1',
        '{status="disconnected"} 1',
    ]
    assert await counts("nodestate_nodes_unreachable") == [0, 1, 0, 1]
    assert await counts("nodestate_nodes_in_doubt") == [0, 0, 0, 1]
    assert await counts("nodestate_nodes_ineligible") == [0, 0, 1, 0]


async def test_a_gauge_counts_a_jobs_missing_allocations(api):
    await run_job(api)
    name, labels = "nodestate_job_allocations_missing", '{job="web",namespace="default"'
    assert await series(api, name) == [labels + ',task_group="grp"} 1']

    report(api, "running")

    assert await series(api, name) == []


async def test_the_missing_allocations_gauge_skips_only_jobs_that_the_token_may_not_list(
    api,
):
    await run_job(api, ID="first", Namespace="other")
    await run_job(api)
    allowed = SimpleNamespace(allows_namespace=lambda name, _: name == "default")

    table, _ = await in_slices(missing_gauges(api.replica.state(), allowed), api.clock)

    assert [one["job"] for one in table.labels] == ["web"]


def serving(*names):
    return {"TaskGroups": [group_body(Services=[{"Name": one} for one in names])]}


async def test_a_service_whose_group_runs_nowhere_has_no_healthy_instance(api):
    await run_job(api, **serving("${JOB}-api", "${meta.rack}"))
    name = "nodestate_service_instances_healthy"
    assert await series(api, name) == ['{namespace="default",service="web-api"} 0']

    await api.ask("DELETE", "/v1/job/web")

    assert await series(api, name) == []


async def test_a_running_group_without_registered_services_has_no_healthy_gauge(api):
    await run_job(api, **serving("api"))
    report(api, "running")
    await submit(api, TaskGroups=[serving("api")["TaskGroups"][0] | {"Count": 3}])

    assert await series(api, "nodestate_service_instances_healthy") == []


async def test_a_service_without_instances_keeps_its_own_series_beyond_the_limit(
    api, monkeypatch
):
    monkeypatch.setattr(gauges, "SERVICES_MAX", 1)
    await run_job(api)
    await register_services(api, instance_body(placed(api)[0], "a"))
    await submit(api, "late", **serving("z"))

    assert await series(api, "nodestate_service_instances_healthy") == [
        '{namespace="(others)",service="(others)"} 1',
        '{namespace="default",service="z"} 0',
    ]
