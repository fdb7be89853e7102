"""Tests the HTTP routes for allocations and evaluations."""

from urllib.parse import quote

import aiohttp
import pytest

from nodestate.fsm.state import ALLOCATIONS, EVALUATIONS, State
from nodestate.model.allocation import RUNNING
from nodestate.model.command import CollectGarbage, DeregisterJob
from nodestate.model.job import JobKey
from nodestate.server.api.endpoints import allocations as routes
from tests.build import group_body, job_body
from tests.server.api.conftest import NODE_ID, NODE_PATH, OTHER_ID, SECRET, UNKNOWN_ID
from tests.server.api.restoring import restore, snapshot_of
from tests.server.api.working import (
    DRIVERS,
    ROOM,
    add_node,
    evaluations,
    placed,
    report,
    run_job,
    schedule,
    still_waits,
    submit,
)

NODE_LIST = f"{NODE_PATH}/allocations"


@pytest.mark.parametrize("is_just_over", [False, True])
async def test_a_nodes_long_allocation_list_is_streamed_without_a_content_length(
    working, monkeypatch, is_just_over
):
    whole = await working.get(NODE_LIST)
    entry_bytes = len(whole.body) - len("[,]")
    monkeypatch.setattr(routes, "WHOLE_LIST_BYTES_MAX", entry_bytes)
    assert (await working.get(NODE_LIST)).headers == whole.headers
    limit = entry_bytes - 1 if is_just_over else 1
    monkeypatch.setattr(routes, "WHOLE_LIST_BYTES_MAX", limit)
    assert (await working.get(f"{NODE_LIST}?pretty")).body.startswith(b"[\n    {")

    async with (
        aiohttp.ClientSession(f"http://127.0.0.1:{working.port}") as session,
        session.get(NODE_LIST) as answer,
    ):
        assert (answer.content_length, await answer.json()) == (None, whole.json)
        assert answer.headers["X-Nomad-Index"] == whole.headers["x-nomad-index"]


@pytest.mark.parametrize("status", ["complete", "failed"])
async def test_omit_finished_jobs_leaves_out_the_jobs_of_finished_allocations(
    working, status
):
    ended, live = placed(working)
    sent = {"SecretID": SECRET, "Alloc": [{"ID": ended, "ClientStatus": status}]}
    await working.put(NODE_LIST, sent)

    for query, with_job in (("?omit_finished_jobs=true", [live]), ("", [live, ended])):
        listed = (await working.get(NODE_LIST + query)).json
        assert [one["ID"] for one in listed if one["Job"]] == with_job


def table_index(api):
    return api.replica.state().table_index(ALLOCATIONS)


async def submit_and_schedule(api, id_):
    await submit(api, id_)
    schedule(api)


def collect(api, *ids):
    api.replica.apply(CollectGarbage(at_ns=api.clock.now_ns(), allocation_ids=ids))


def purge_job(api, id_="web"):
    command = DeregisterJob(
        at_ns=api.clock.now_ns(),
        key=JobKey(("default", id_)),
        seed=api.ids.new_seed(),
        is_purge=True,
    )
    api.replica.apply(command)
    schedule(api)


# The list


async def test_the_allocation_list_has_stubs_sorted_by_id(working):
    answer = await working.get("/v1/allocations")

    assert answer.each("ID") == placed(working)
    assert answer.index == table_index(working)
    assert "Job" not in answer.json[0]


async def test_an_allocation_prefix_list_wakes_on_a_matching_allocation(working):
    first, second = placed(working)
    prefix = first.replace("-", "")[:10]
    path = f"/v1/allocations?prefix={prefix.upper()}&index={table_index(working)}"

    assert (await working.get(path[:-9])).each("ID") == [first]
    answer = await working.read_during(path, lambda: report_one(working, first))

    assert answer.each("ClientStatus") == [RUNNING]
    assert first[:10] != second[:10]


async def report_one(api, id_):
    body = {"SecretID": SECRET, "Alloc": [{"ID": id_, "ClientStatus": RUNNING}]}
    answer = await api.put(NODE_LIST, body)
    assert answer.status == 200, answer.text


async def test_an_allocation_prefix_list_does_not_wake_on_other_allocations(working):
    first, second = placed(working)
    prefix = first.replace("-", "")[:10]
    index = table_index(working)

    path = f"/v1/allocations?prefix={prefix}&index={index}&wait=1s"
    answer = await working.read_during(path, lambda: other_and_time(working, second))

    assert answer.each("ID") == [first]
    # What the wait's end shows is the table as it is then.
    assert answer.index == table_index(working) > index


async def other_and_time(api, id_):
    await report_one(api, id_)
    await still_waits(api)
    for _ in range(30):
        await api.clock.step(0.05)


async def test_the_allocation_list_supports_pages_filters_and_optional_fields(working):
    first, second = placed(working)

    page = await working.get("/v1/allocations?per_page=1")
    rest = await working.get(f"/v1/allocations?next_token={second}")
    found = await working.get(f'/v1/allocations?filter=ID=="{second}"')
    more = await working.get("/v1/allocations?resources=true")
    less = await working.get("/v1/allocations?task_states=false")

    assert page.each("ID") == [first]
    assert page.headers["x-nomad-nexttoken"] == second
    assert rest.each("ID") == [second]
    assert "x-nomad-nexttoken" not in rest.headers
    assert found.each("ID") == [second]
    assert more.json[0]["AllocatedResources"]["Tasks"]["app"]["Cpu"]["CpuShares"] == 100
    assert less.json[0]["TaskStates"] is None


# One


async def test_an_allocation_is_read_in_full_at_its_own_index(working):
    id_, _ = placed(working)
    await submit_and_schedule(working, "later")

    answer = await working.get(f"/v1/allocation/{id_.upper()}")

    assert answer.status == 200
    assert answer.json["ID"] == id_
    assert answer.json["Job"]["ID"] == "web"
    assert answer.index == answer.json["ModifyIndex"] < table_index(working)


async def test_a_blocking_read_of_an_allocation_ignores_other_allocations(working):
    first, second = placed(working)
    index = (await working.get(f"/v1/allocation/{first}")).index
    await submit_and_schedule(working, "later")

    async def write():
        await report_one(working, second)
        await still_waits(working)
        await report_one(working, first)

    answer = await working.read_during(f"/v1/allocation/{first}?index={index}", write)

    assert answer.json["ClientStatus"] == RUNNING
    assert answer.index == answer.json["ModifyIndex"] == table_index(working)


# Those of an evaluation


async def test_allocations_of_an_evaluation_are_sorted_by_id(working):
    (evaluation,) = evaluations(working)
    await submit_and_schedule(working, "other")

    answer = await working.get(f"/v1/evaluation/{evaluation.id}/allocations")
    none = await working.get(f"/v1/evaluation/{UNKNOWN_ID}/allocations")

    assert answer.each("EvalID") == [evaluation.id] * 2
    assert answer.json == sorted(answer.json, key=lambda one: one["ID"])
    assert answer.index == none.index == table_index(working)
    assert (none.status, none.body) == (200, b"[]")


async def test_allocations_of_an_evaluation_do_not_wake_on_other_allocations(working):
    (evaluation,) = evaluations(working)
    path = f"/v1/evaluation/{evaluation.id}/allocations?index={table_index(working)}"

    async def write():
        await submit_and_schedule(working, "other")
        await still_waits(working)
        await report_one(working, placed_of(working, "web")[0])

    answer = await working.read_during(path, write)

    assert len(answer.json) == 2


def placed_of(api, job_id):
    found = api.replica.state().allocations.values()
    return sorted(one.id for one in found if one.job_id == job_id)


# Those of a node


async def test_a_node_without_allocations_has_an_empty_list_at_index_1(api):
    await api.register()

    answer = await api.get(NODE_LIST, {"X-Nomad-Token": SECRET})

    assert (answer.status, answer.body, answer.index) == (200, b"[]", 1)
    assert not {"x-nodestate-cursor", "x-nodestate-partial"} & answer.headers.keys()


async def test_an_unknown_node_has_no_allocations_at_the_tables_index(working):
    answer = await working.get(f"/v1/node/{UNKNOWN_ID}/allocations")

    assert (answer.status, answer.body) == (200, b"[]")
    assert answer.index == table_index(working)


async def test_allocations_of_a_purged_node_are_still_listed(working):
    await working.put(f"{NODE_PATH}/purge")

    assert len((await working.get(NODE_LIST)).json) == 2


async def test_allocations_of_a_node_are_in_full_with_their_job(working):
    answer = await working.get(NODE_LIST)

    one = answer.json[0]
    assert answer.each("ID") == placed(working)
    assert one["Job"]["TaskGroups"][0]["Count"] == 2
    # Every key, whatever its value.
    assert (one["FollowupEvalID"], one["TaskStates"]) == ("", None)
    assert one["NodeID"] == NODE_ID


async def test_the_index_of_a_nodes_allocations_is_their_highest_modify_index(working):
    before = (await working.get(NODE_LIST)).index
    await add_node(working, OTHER_ID)
    await submit(working, "sys", Type="system", TaskGroups=[group_body(Count=1)])
    schedule(working)
    listed = await working.get(NODE_LIST)

    assert listed.index == max(one["ModifyIndex"] for one in listed.json) > before


async def test_the_index_of_a_nodes_allocations_ignores_other_nodes(working):
    before = (await working.get(NODE_LIST)).index
    await add_node(working, OTHER_ID)
    await working.put(f"{NODE_PATH}/eligibility", {"Eligibility": "ineligible"})
    await submit_and_schedule(working, "other")

    assert (await working.get(NODE_LIST)).index == before < table_index(working)


async def test_a_nodes_stopped_allocations_are_listed_last(working):
    await working.put(f"/v1/allocation/{placed(working)[0]}/stop")
    schedule(working)

    listed = (await working.get(NODE_LIST)).json

    wanted = [one["DesiredStatus"] for one in listed]
    assert wanted == ["run", "run", "stop"]
    assert [one["ID"] for one in listed[:2]] == sorted(one["ID"] for one in listed[:2])


async def test_allocations_of_a_node_wake_on_an_agents_report(working):
    index = (await working.get(NODE_LIST)).index
    id_, _ = placed(working)

    answer = await working.read_during(
        f"{NODE_LIST}?index={index}", lambda: report_one(working, id_)
    )

    (changed,) = [one for one in answer.json if one["ClientStatus"] == RUNNING]
    assert changed["ID"] == id_
    assert changed["AllocModifyIndex"] == index
    assert answer.index == changed["ModifyIndex"] > index


async def test_allocations_of_a_node_do_not_wake_on_other_nodes_allocations(working):
    index = (await working.get(NODE_LIST)).index
    await add_node(working, OTHER_ID)

    async def write():
        await working.put(f"{NODE_PATH}/eligibility", {"Eligibility": "ineligible"})
        await submit_and_schedule(working, "other")
        await still_waits(working)
        await report_one(working, placed(working)[0])

    await working.read_during(f"{NODE_LIST}?index={index}", write)


async def test_garbage_collection_wakes_a_nodes_allocations_at_the_tables_index(
    working,
):
    purge_job(working)
    report(working, "complete")
    first, second = placed(working)
    index = (await working.get(NODE_LIST)).index

    answer = await working.read_during(
        f"{NODE_LIST}?index={index}", lambda: collect(working, first)
    )

    assert answer.each("ID") == [second]
    assert answer.index == table_index(working) > index


async def test_a_restore_moves_the_alloc_modify_index_of_live_allocations_only(working):
    ended, live = placed(working)
    sent = {"SecretID": SECRET, "Alloc": [{"ID": ended, "ClientStatus": "complete"}]}
    await working.put(NODE_LIST, sent)
    before = working.replica.state().allocations[ended].alloc_modify_index
    restored = await restore(working, snapshot_of(working.replica.state()))
    await submit(working, "later")
    schedule(working)
    (later,) = placed_of(working, "later")

    listed = (await working.get(NODE_LIST, {"X-Nomad-Token": SECRET})).json

    shown = {one["ID"]: one["AllocModifyIndex"] for one in listed}
    assert (shown[ended], shown[live]) == (before, restored.index)
    assert shown[later] > restored.index


@pytest.mark.parametrize("node_id", ["foobarbaz", "nope", "1"])
async def test_a_malformed_id_of_a_node_is_refused(api, node_id):
    answer = await api.get(f"/v1/node/{node_id}/allocations")

    assert answer.status == 400
    assert answer.text == "node lookup failed: index error: UUID must be 36 characters"


# Stopping one


async def test_a_stop_marks_the_allocation_and_creates_an_evaluation_in_one_entry(
    working,
):
    id_, other = placed(working)

    answer = await working.put(f"/v1/allocation/{id_}/stop")

    shown = (await working.get(f"/v1/allocation/{id_}")).json
    evaluation = evaluations(working)[-1]
    assert answer.status == 200
    assert answer.json == {"EvalID": evaluation.id, "Index": answer.index}
    assert shown["DesiredTransition"]["Migrate"] is True
    assert evaluation.triggered_by == "alloc-stop"
    assert evaluation.create_index == shown["ModifyIndex"] == answer.index

    schedule(working)
    stopped, successor = [
        one
        for one in (await working.get("/v1/allocations")).json
        if one["Name"] == shown["Name"] and one["ID"] != other
    ]
    if stopped["ID"] != id_:
        stopped, successor = successor, stopped
    assert stopped["DesiredStatus"] == "stop"
    assert successor["DesiredStatus"] == "run"


async def test_a_replacement_allocation_shows_waits_for_and_the_start_route_ends_the_wait(
    working,
):
    id_, other = placed(working)
    await working.put(f"/v1/allocation/{id_}/stop")
    schedule(working)
    listed = {one["ID"]: one for one in (await working.get("/v1/allocations")).json}
    new_id = listed[id_]["NextAllocation"]
    wait = {"AllocID": id_, "NodeName": listed[id_]["NodeName"], "Limit": 35 * 10**9}
    assert listed[new_id]["WaitsFor"] == wait
    assert "WaitsFor" not in listed[other]

    answer = await working.put(f"/v1/allocation/{new_id}/start")
    needless = await working.put(f"/v1/allocation/{other}/start")

    shown = (await working.get(f"/v1/allocation/{new_id}")).json
    assert answer.json == {"EvalID": "", "Index": shown["ModifyIndex"]}
    assert shown["WaitsFor"] == wait | {"Limit": 0}
    assert needless.json == {"EvalID": "", "Index": 0}


async def test_stopping_a_stopped_allocation_writes_nothing(working):
    id_, _ = placed(working)
    await working.put(f"/v1/allocation/{id_}/stop")
    schedule(working)

    answer = await working.put(f"/v1/allocation/{id_}/stop")

    assert (answer.status, answer.json) == (200, {"EvalID": "", "Index": 0})


# Evaluations over HTTP: all of them, and one.


@pytest.fixture
async def evaluated(api):
    """Two jobs that were looked at, and one that fits nowhere."""
    await add_node(api)
    for id_ in ("web", "api", "big"):
        await submit(api, id_, Datacenters=["none"] if id_ == "big" else ["dc1"])
    schedule(api)
    return api


def evaluations_index(api):
    return api.replica.state().table_index(EVALUATIONS)


def all_ids(api):
    """Return the ids in the order of creation."""
    known = api.replica.state().evaluations.values()
    return [one.id for one in sorted(known, key=lambda one: (one.create_index, one.id))]


async def test_the_evaluation_list_has_full_records_in_creation_order(evaluated):
    answer = await evaluated.get("/v1/evaluations")

    assert answer.each("ID") == all_ids(evaluated)
    assert {one["Status"] for one in answer.json} == {"complete", "blocked"}
    # Every key, whatever its value.
    assert all(one["QuotaLimitReached"] == "" for one in answer.json)
    assert answer.index == evaluations_index(evaluated)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("query", "jobs"),
    [
        ("status=blocked", ["big"]),
        ("job=web", ["web"]),
        ("job=big&status=complete", ["big"]),
        ("job=web&status=blocked", []),
        ('filter=TriggeredBy=="queued-allocs"', ["big"]),
        ('status=blocked&filter=JobID=="web"', []),
        ("namespace=none", []),
    ],
)
async def test_query_parameters_filter_the_evaluation_list(evaluated, query, jobs):
    answer = await evaluated.get(f"/v1/evaluations?{query}")

    assert answer.each("JobID") == jobs


async def test_the_evaluation_list_supports_prefix_and_pages(evaluated):
    first, second, *_ = ids = all_ids(evaluated)
    prefix = first.replace("-", "")[:10]

    page = await evaluated.get("/v1/evaluations?per_page=1")
    token = page.headers["x-nomad-nexttoken"]
    rest = await evaluated.get(f"/v1/evaluations?next_token={token}&pretty")
    found = await evaluated.get(f"/v1/evaluations?prefix={prefix}")

    assert page.each("ID") == [first]
    created = evaluated.replica.state().evaluations[second].create_index
    assert token == f"{created}.{second}"
    assert rest.each("ID") == ids[1:]
    assert rest.body.startswith(b"[\n    {\n")
    assert found.each("ID") == [first]


@pytest.mark.parametrize("reverse", ["", "&reverse=true"])
async def test_evaluation_paging_continues_when_the_tokens_evaluation_was_removed(
    evaluated, reverse
):
    ids = all_ids(evaluated)[:: -1 if reverse else 1]
    whole = await evaluated.get(f"/v1/evaluations?{reverse}")
    first = await evaluated.get(f"/v1/evaluations?per_page=1{reverse}")
    state = evaluated.replica.state()
    state.remove(State.evaluations, ids[1])
    state.indexes[EVALUATIONS] += 1

    token = first.headers["x-nomad-nexttoken"]
    rest = await evaluated.get(f"/v1/evaluations?next_token={token}{reverse}")

    assert whole.each("ID") == ids
    assert [one["ID"] for one in first.json + rest.json] == [ids[0], *ids[2:]]


async def test_an_evaluation_prefix_list_uses_only_the_id_of_a_page_token(evaluated):
    id_ = all_ids(evaluated)[0]
    path = f"/v1/evaluations?prefix={id_[:8]}&next_token=7.{id_}"

    assert (await evaluated.get(path)).each("ID") == [id_]


async def test_a_plain_id_as_token_pages_evaluations_in_id_order(evaluated):
    by_id = sorted(all_ids(evaluated))

    page = await evaluated.get(f"/v1/evaluations?per_page=1&next_token={by_id[1]}")

    assert page.each("ID") == [by_id[1]]
    assert page.headers["x-nomad-nexttoken"] == by_id[2]


async def test_an_evaluation_prefix_list_wakes_only_on_matching_evaluations(evaluated):
    state = evaluated.replica.state()
    (blocked,) = state.blocked_evaluations()
    prefix = blocked.id.replace("-", "")[:10]
    path = f"/v1/evaluations?prefix={prefix}&index={evaluations_index(evaluated)}"

    async def write():
        await submit(evaluated, "more")
        await still_waits(evaluated)
        # With room found, what waits for it is over.
        await submit(evaluated, "big")
        schedule(evaluated)

    assert (await evaluated.read_during(path, write)).each("Status") == ["canceled"]


# One


async def test_an_evaluation_is_read_at_its_own_index(evaluated):
    (evaluation,) = evaluations(evaluated, "web")

    answer = await evaluated.get(f"/v1/evaluation/{evaluation.id.upper()}")

    assert answer.json["ID"] == evaluation.id
    assert answer.json["QueuedAllocations"] == {"grp": 0}
    assert answer.index == answer.json["ModifyIndex"] < evaluations_index(evaluated)
    pretty = await evaluated.get(f"/v1/evaluation/{evaluation.id}?pretty")
    assert pretty.body.startswith(b"{\n    ")


@pytest.mark.slow
async def test_a_blocking_read_of_an_evaluation_ignores_other_evaluations(evaluated):
    await submit(evaluated, "late")
    evaluation = evaluations(evaluated, "late")[-1]
    index = evaluation.modify_index
    await submit(evaluated, "later")

    async def write():
        await submit(evaluated, "more")
        await still_waits(evaluated)
        schedule(evaluated)

    answer = await evaluated.read_during(
        f"/v1/evaluation/{evaluation.id}?index={index}", write
    )

    assert answer.json["Status"] == "complete"
    assert answer.index == answer.json["ModifyIndex"] > index


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("expression", "job_ids"),
    [
        ('Job.Type == "service"', ["web"]),
        ('Job.Meta.team == "data" and ClientStatus == "pending"', ["report"]),
        ('any Job.TaskGroups as g { g.Name == "grp" }', ["report", "web"]),
        (
            "Resources.MemoryMB == 300 and TaskResources.app.CPU == 100",
            ["report", "web"],
        ),
        ("SharedResources.DiskMB != 300", []),
        ('JobType == "batch"', ["report"]),
    ],
)
async def test_a_filter_sees_an_allocation_in_full(api, expression, job_ids):
    await run_job(api)
    await submit(api, "report", Type="batch", Meta={"team": "data"})
    schedule(api)
    await submit(api, "report", Type="batch", Meta={"team": "not yet run"})

    answer = await api.get(f"/v1/allocations?filter={quote(expression)}")

    assert sorted(answer.each("JobID")) == job_ids


async def test_a_failed_placement_says_how_much_each_task_lacks(api):
    task = group_body()["Tasks"][0] | {"Resources": {"MemoryMB": 3000}}
    groups = [group_body(Count=3, Tasks=[task])]
    await run_job(api, TaskGroups=groups)

    read = await api.get(f"/v1/evaluation/{evaluations(api)[0].id}")
    job = {"Job": job_body(TaskGroups=groups)}
    planned = await api.put("/v1/job/web/plan", job)

    for answer in (read, planned):
        lacking = answer.json["FailedTGAllocs"]["grp"]["ResourcesExhausted"]["app"]
        assert (lacking["MemoryMB"], lacking["CPU"]) == (6000, 0)


async def test_exhausted_resources_are_capped_at_the_largest_int64(api):
    task = group_body()["Tasks"][0] | {"Resources": {"CPU": 1 << 62}}
    await run_job(api, TaskGroups=[group_body(Count=9, Tasks=[task])])

    lacking = evaluations(api)[0].failed_tg_allocs["grp"].resources_exhausted
    assert lacking["app"].cpu == (1 << 63) - 1


# Stopping without the shutdown delay


def only_allocation(api):
    (allocation,) = api.replica.state().allocations.values()
    return allocation


STOPS = pytest.mark.parametrize(
    ("method", "path"),
    [
        ("DELETE", "/v1/job/web?"),
        ("DELETE", "/v1/job/web?purge=true&"),
        ("PUT", "/v1/allocation/ID/stop?"),
    ],
)


@STOPS
async def test_a_stop_can_ask_to_skip_the_shutdown_delay(api, method, path):
    await run_job(api)
    id_ = only_allocation(api).id

    await api.ask(method, path.replace("ID", id_) + "no_shutdown_delay=true")
    schedule(api)

    read = (await api.get(f"/v1/allocation/{id_}")).json
    assert read["DesiredStatus"] == "stop"
    assert read["DesiredTransition"]["NoShutdownDelay"] is True


@pytest.mark.sweep
@STOPS
async def test_a_shutdown_delay_that_has_begun_can_be_cut_short(api, method, path):
    await run_job(api)
    await api.ask("DELETE", "/v1/job/web?no_shutdown_delay=false")
    schedule(api)
    waiting = only_allocation(api)
    assert waiting.desired_transition.no_shutdown_delay is None

    await api.ask(method, path.replace("ID", waiting.id) + "no_shutdown_delay=true")

    assert only_allocation(api).desired_transition.no_shutdown_delay
    assert only_allocation(api).alloc_modify_index > waiting.alloc_modify_index


@pytest.mark.sweep
@STOPS
async def test_a_stop_with_an_unreadable_no_shutdown_delay_is_refused(
    api, method, path
):
    await run_job(api)
    path = path.replace("ID", only_allocation(api).id)
    before = api.replica.applied_index()

    answer = await api.ask(method, f"{path}no_shutdown_delay=perhaps")

    assert (answer.status, "no_shutdown_delay" in answer.text) == (400, True)
    assert api.replica.applied_index() == before


async def test_an_allocation_that_is_read_alone_lists_its_tasks_ports_as_shared(api):
    network = {"ReservedPorts": [{"Label": "db", "Value": 5432}]}
    task = {"Name": "t", "Driver": "raw_exec", "Resources": {"Networks": [network]}}
    of_node = {
        "Networks": [
            {"Device": "eth0", "CIDR": "10.0.0.1/32", "IP": "10.0.0.1", "MBits": 1000}
        ]
    }
    await api.register(NodeResources=ROOM | of_node, Drivers=DRIVERS)
    await submit(api, TaskGroups=[{"Name": "g", "Tasks": [task]}])
    schedule(api)

    (listed,) = (await api.get(f"{NODE_PATH}/allocations")).json
    alone = (await api.get(f"/v1/allocation/{listed['ID']}")).json

    assert alone["Job"] == listed["Job"] is not None
    assert listed["AllocatedResources"]["Shared"]["Ports"] is None
    assert alone["AllocatedResources"]["Shared"]["Ports"] == [
        {"Label": "db", "Value": 5432, "To": 0, "HostIP": "10.0.0.1"}
    ]
