"""Nomad's gauges of jobs, which scaling policies query."""

from tests.api.guarding import IN_TEAM, KINDS, guard
from tests.api.working import DRIVERS, ROOM, report, schedule, submit
from tests.build import group_body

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


async def test_they_say_what_runs_what_waits_and_what_is_lacking(api):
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


async def test_every_metric_says_what_it_is(api):
    await three_on_a_node_for_one(api)

    lines = [line.split() for line in (await api.get(PATH)).text.splitlines()]

    described = [one[2] for one in lines if one[1] == "HELP" and one[4:]]
    assert described == [one[2] for one in lines if one[1] == "TYPE"]


async def test_a_jobs_id_stays_inside_its_label(api):
    await three_on_a_node_for_one(api, 'a"}\\1')

    assert 'job="a\\"}\\\\1",namespace' in (await api.get(PATH)).text


async def test_a_follower_has_none_so_that_sums_count_a_job_once(api):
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
