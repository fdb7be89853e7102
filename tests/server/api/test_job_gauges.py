"""Tests the job gauges that the servers export under Nomad's names, which
scaling policies query.
"""

import json
from itertools import pairwise
from types import SimpleNamespace

import pytest

from nodestate.acl.permissions import MANAGEMENT, NOTHING
from nodestate.fsm.state import State
from nodestate.model.job import GroupSummary, Job, JobSummary
from nodestate.model.steps import STEP_RECORDS
from nodestate.server.api.endpoints.metrics import gauges
from nodestate.server.api.endpoints.metrics.gauges import job_gauges
from nodestate.server.api.shapes import encode
from tests.build import group_body, new_state
from tests.server.api.guarding import IN_TEAM, KINDS, guard
from tests.server.api.working import DRIVERS, ROOM, add_node, report, schedule, submit
from tests.steps import finish

PATH = "/v1/metrics?format=prometheus"
TASK = {"Name": "t", "Driver": "raw_exec", "Resources": {"CPU": 10, "MemoryMB": 400}}


def of_nomad(answer):
    return [line for line in answer.text.splitlines() if line.startswith("nomad_")]


async def three_on_a_node_for_one(api, id_="web"):
    await api.register(
        NodeResources=ROOM | {"Memory": {"MemoryMB": 500}}, Drivers=DRIVERS
    )
    await submit(api, id_, TaskGroups=[group_body(Name="g", Count=3, Tasks=[TASK])])
    schedule(api)
    report(api, "running")


async def test_job_gauges_show_running_queued_and_blocked_work(api):
    await three_on_a_node_for_one(api)

    lines = of_nomad(await api.get(PATH))

    job = 'job="web",namespace="default"'
    assert {
        f'nomad_nomad_job_summary_running{{{job},task_group="g"}} 1',
        f'nomad_nomad_job_summary_queued{{{job},task_group="g"}} 2',
        f"nomad_nomad_blocked_evals_job_memory{{{job}}} 800",
        'nomad_nomad_blocked_evals_memory{datacenter="dc1",node_class=""} 800',
        "nomad_nomad_blocked_evals_total_blocked 1",
        "nomad_nomad_job_status_running 1",
    } <= set(lines)
    gauges = (await api.get("/v1/metrics")).json["Gauges"]
    assert len([one for one in gauges if one["Name"].startswith("nomad.")]) == len(
        lines
    )


async def test_every_metric_has_a_help_line(api):
    await three_on_a_node_for_one(api)

    lines = [line.split() for line in (await api.get(PATH)).text.splitlines()]

    described = [one[2] for one in lines if one[1] == "HELP" and one[4:]]
    assert described == [one[2] for one in lines if one[1] == "TYPE"]


async def test_a_job_id_is_escaped_in_its_label(api):
    await three_on_a_node_for_one(api, 'a"}\\1')

    assert 'job="a\\"}\\\\1",namespace' in (await api.get(PATH)).text


async def test_a_follower_exports_no_job_gauges(api):
    await three_on_a_node_for_one(api)
    api.leadership.lose("server2")

    assert of_nomad(await api.get(PATH)) == []


async def test_names_are_shown_only_to_tokens_that_may_list_them(make_api):
    guarded = await guard(await make_api(acl_enabled=True))

    async def jobs_seen(secret):
        lines = of_nomad(await guarded.get(PATH, secret))
        assert "nomad_nomad_job_status_running 2" in lines
        return {line.split('"')[1] for line in lines if '"' in line}

    assert await jobs_seen(KINDS["management"]) == {"web", "team-web"}
    assert await jobs_seen(guarded.may(team=IN_TEAM)) == {"team-web"}
    assert await jobs_seen("") == await jobs_seen("no token") == set()


@pytest.mark.parametrize("has_dead_children", [True, False])
async def test_metrics_of_dead_children_false_omits_only_dead_child_jobs(
    make_api, has_dead_children
):
    settings = {} if has_dead_children else {"metrics_of_dead_children": False}
    api = await make_api(**settings)
    await add_node(api)
    await submit(api, "alone", Type="batch")
    await submit(api, "parent", Type="batch", ParameterizedJob={})
    dead = (await api.put("/v1/job/parent/dispatch", {})).json["DispatchedJobID"]
    schedule(api)
    report(api, "complete")
    await api.clock.step(1)
    live = (await api.put("/v1/job/parent/dispatch", {})).json["DispatchedJobID"]

    lines = of_nomad(await api.get(PATH))

    shown = {line.split('"')[1] for line in lines if "job_summary" in line}
    assert shown == {"alone", "parent", live, *[dead] * has_dead_children}
    assert "nomad_nomad_job_status_dead 2" in lines


MANY = 10 * STEP_RECORDS + 1


def many_jobs():
    state = new_state()
    for number in range(MANY):
        groups = {"g": GroupSummary(complete=number)}
        state.put(State.jobs, Job(id=f"j{number}"))
        state.put(State.job_summaries, JobSummary(job_id=f"j{number}", summary=groups))
    return state


def gauges_of(state):
    return job_gauges(state, MANAGEMENT, has_dead_children=True)


def test_prometheus_and_json_have_every_series_of_many_jobs():
    tables = finish(gauges_of(many_jobs()))

    text = b"".join(finish(gauges.prometheus_parts(tables))).decode()
    listed = json.loads(encode(finish(gauges.json_parts(tables))))

    name, numbers = "nomad.nomad.job_summary.complete", range(MANY)
    labels = 'namespace="default",task_group="g"'
    assert [one for one in text.splitlines() if "summary_complete{" in one] == [
        f'{name.replace(".", "_")}{{job="j{n}",{labels}}} {n}' for n in numbers
    ]
    of_group = {"namespace": "default", "task_group": "g"}
    assert [one for one in listed if one["Name"] == name] == [
        {"Name": name, "Value": n, "Labels": {"job": f"j{n}"} | of_group}
        for n in numbers
    ]
    assert "blocked_evals_job" not in text


@pytest.mark.parametrize(
    ("encoder", "parts_of"),
    [
        ("prometheus_labels", gauges.prometheus_parts),
        ("encode", gauges.json_parts),
    ],
)
def test_labels_are_encoded_once_for_all_gauges_and_in_steps(
    monkeypatch, encoder, parts_of
):
    original, calls = getattr(gauges, encoder), []
    monkeypatch.setattr(gauges, encoder, lambda one: calls.append(1) or original(one))
    tables = finish(gauges_of(many_jobs()))

    counts = [0, *(len(calls) for _ in parts_of(tables))]

    assert MANY <= len(calls) < 1.1 * MANY
    assert max(b - a for a, b in pairwise(counts)) < 2 * STEP_RECORDS
    assert len(counts) > 7 * MANY / STEP_RECORDS


def test_jobs_are_read_in_steps_and_may_be_removed_meanwhile():
    state = many_jobs()
    work = gauges_of(state)

    for number in range(MANY // STEP_RECORDS):
        next(work)
        for table in State.jobs, State.job_summaries:
            state.remove(table, ("default", f"j{MANY - 1 - number}"))

    assert len(finish(work)[2].labels) == MANY


async def test_a_blocked_evaluation_may_be_removed_while_the_gauges_are_read(api):
    await three_on_a_node_for_one(api)
    state = api.replica.state()
    work = gauges_of(state)
    next(work)

    state.remove(State.evaluations, *state.blocked_ids)

    assert not any(one.labels for one in finish(work) if "job.cpu" in one.names[0])


async def test_blocked_evaluation_gauges_have_no_labels_without_permission(api):
    await three_on_a_node_for_one(api)

    work = job_gauges(api.replica.state(), NOTHING, has_dead_children=True)

    assert [labels for one in finish(work) for labels in one.labels if labels] == []


async def test_blocked_resources_per_datacenter_are_summed_and_need_node_read(api):
    await three_on_a_node_for_one(api)
    await submit(api, "more", TaskGroups=[group_body(Name="g", Tasks=[TASK])])
    schedule(api)
    lister = SimpleNamespace(allows_node_read=False, allows_namespace=lambda *_: True)

    *_, places = finish(gauges_of(api.replica.state()))
    work = job_gauges(api.replica.state(), lister, has_dead_children=True)
    *_, jobs, hidden = finish(work)

    assert places.values == [[0, 1200]]
    assert (len(jobs.labels), hidden.labels) == (2, [])
