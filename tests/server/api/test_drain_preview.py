"""Tests the HTTP preview of a drain, which says what a drain is doing or would do."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from nodestate.fsm.state import State
from nodestate.model.allocation import Allocation, TaskEvent, TaskState
from nodestate.model.command import CollectGarbage
from nodestate.model.node_id import node_key
from nodestate.planning.gaps import Gap, Verdict
from nodestate.server.api.endpoints.drains import UNRELATED_S, _verdict_shown
from tests.build import group_body
from tests.fakes import START_NS
from tests.server.api.conftest import NODE_ID, NODE_PATH, OTHER_ID, SECRET
from tests.server.api.guarding import told
from tests.server.api.working import (
    add_node,
    placed,
    run_job,
    schedule,
    still_waits,
    submit,
)

HOUR = 3_600_000_000_000
DRAIN = f"{NODE_PATH}/drain"


@pytest.fixture
async def working(api):
    """A node that runs two of `web`, one of them healthy, a batch and a system job."""
    await add_node(api)
    await submit(api, TaskGroups=[group_body(Count=2)])
    await submit(api, "bat", Type="batch")
    await submit(api, "sys", Type="system")
    schedule(api)
    await add_node(api, OTHER_ID)
    schedule(api)
    return api


def ids_of(api, job_id):
    found = api.replica.state().allocations.values()
    mine = [one for one in found if one.job_id == job_id]
    return [one.id for one in sorted(mine, key=lambda one: (one.create_index, one.id))]


async def report(api, id_, status="running", **fields):
    sent = [{"ID": id_, "ClientStatus": status, **fields}]
    body = {"SecretID": SECRET, "Alloc": sent}
    assert (await api.put(f"{NODE_PATH}/allocations", body)).status == 200


async def report_healthy(api, job_id="web"):
    for id_ in ids_of(api, job_id):
        await report(api, id_, DeploymentStatus={"Healthy": True})


async def view(api, query=""):
    answer = await api.get(DRAIN + query)
    assert answer.status == 200, answer.text
    return answer.json


def groups(shown):
    return {group["JobID"]: group for group in shown["Groups"]}


async def drain(api, **spec):
    assert (await api.put(DRAIN, {"DrainSpec": spec})).status == 200


async def test_the_drain_view_of_an_undrained_node_shows_what_a_drain_would_do(working):
    await report_healthy(working)
    web = ids_of(working, "web")

    shown = await view(working)

    assert {key: shown[key] for key in shown.keys() - {"Groups"}} == {
        "NodeID": NODE_ID,
        "Draining": False,
        "Done": False,
        "Forced": False,
        "Deadline": None,
        "IgnoreSystemJobs": False,
        "StartFirst": False,
        "Disks": [],
    }
    assert [group["JobID"] for group in shown["Groups"]] == ["bat", "sys", "web"]
    found = groups(shown)
    assert found["web"] == {
        "Namespace": "default",
        "JobID": "web",
        "JobType": "service",
        "TaskGroup": "grp",
        "Moving": [],
        "Next": found["web"]["Next"],
        "Waiting": found["web"]["Waiting"],
        "WaitsFor": "max_parallel",
        "Wanted": 2,
        "MaxParallel": 1,
        "Settled": 2,
        "Finished": 0,
        "Drained": 0,
        "Outgoing": [],
    }
    assert len(found["web"]["Next"]) == len(found["web"]["Waiting"]) == 1
    assert {*found["web"]["Next"], *found["web"]["Waiting"]} == set(web)
    assert found["bat"]["WaitsFor"] == "finish"
    assert found["sys"]["WaitsFor"] == "last"
    assert working.replica.state().draining_keys == {}


async def test_the_drain_view_of_a_draining_node_shows_what_each_group_waits_for(
    working,
):
    await drain(working, Deadline=HOUR)

    shown = await view(working)

    assert (shown["Draining"], shown["Done"]) == (True, False)
    assert shown["Deadline"] == "2023-11-14T23:13:20Z"
    assert groups(shown)["web"]["WaitsFor"] == "health"
    assert groups(shown)["web"]["Next"] == []


@pytest.mark.sweep
@pytest.mark.parametrize("text", ["1h", "3600000000000", "3600s", "3600000000000ns"])
async def test_the_deadline_parameter_counts_from_now(working, text):
    shown = await view(working, f"?deadline={text}")

    assert working.clock.now_ns() == START_NS
    assert shown["Deadline"] == "2023-11-14T23:13:20Z"
    assert (shown["Forced"], shown["Draining"]) == (False, False)


@pytest.mark.parametrize("text", ["-1s", "-1000000000"])
async def test_the_deadline_parameter_can_preview_a_forced_drain(working, text):
    shown = await view(working, f"?deadline={text}")

    assert (shown["Forced"], shown["Deadline"]) == (True, None)
    assert [len(group["Next"]) for group in shown["Groups"]] == [1, 1, 2]
    assert all(group["WaitsFor"] == "" for group in shown["Groups"])


@pytest.mark.parametrize("text", ["0", "0s"])
async def test_the_deadline_parameter_can_preview_a_drain_without_a_deadline(
    working, text
):
    await drain(working, Deadline=HOUR)

    assert (await view(working, f"?deadline={text}"))["Deadline"] is None


async def test_a_deadline_may_be_one_nanosecond(working):
    assert (await view(working, "?deadline=1"))["Deadline"].endswith(":20.000000001Z")


async def test_the_ignore_system_jobs_parameter_overrides_the_drains_setting(working):
    await drain(working, Deadline=HOUR, IgnoreSystemJobs=True)

    as_it_is = await view(working)
    changed = await view(working, "?ignore_system_jobs=false")

    assert as_it_is["IgnoreSystemJobs"] is True
    assert groups(as_it_is)["sys"]["WaitsFor"] == "ignored"
    assert changed["IgnoreSystemJobs"] is False
    assert groups(changed)["sys"]["WaitsFor"] == "last"
    # The rest of it is as it is, counted from now.
    assert changed["Deadline"] == as_it_is["Deadline"]
    assert (await view(working, "?ignore_system_jobs"))["IgnoreSystemJobs"] is True


async def test_the_drain_view_of_an_empty_node_is_done(api):
    await add_node(api)

    shown = await view(api)

    assert (shown["Done"], shown["Groups"]) == (True, [])


# Waiting


async def index_of(api):
    return (await api.get(DRAIN)).index


async def test_the_drain_views_index_is_that_of_its_latest_change(working):
    await report_healthy(working)
    web = (await working.get(f"/v1/allocation/{ids_of(working, 'web')[-1]}")).index
    assert await index_of(working) == web

    await drain(working, Deadline=HOUR)
    assert await index_of(working) == working.replica.applied_index() > web


async def test_the_drain_view_wakes_on_changes_of_the_node_its_allocations_and_jobs(
    working,
):
    async def read_after(write):
        index = await index_of(working)
        answer = await working.read_during(f"{DRAIN}?index={index}", write)
        assert answer.index > index
        return answer.json

    shown = await read_after(lambda: report_healthy(working))
    assert groups(shown)["web"]["Settled"] >= 1
    shown = await read_after(lambda: drain(working, Deadline=HOUR))
    assert shown["Draining"] is True
    # A new version of the job, of which one runs elsewhere.
    sent = [group_body(Count=3)]
    shown = await read_after(lambda: submit(working, TaskGroups=sent))
    assert groups(shown)["web"]["Wanted"] == 3

    path = f"{DRAIN}?index={await index_of(working)}"
    await working.read_during(path, lambda: schedule(working))


async def test_the_drain_view_wakes_on_its_jobs_allocations_on_other_nodes(working):
    await submit(working, TaskGroups=[group_body(Count=3)])
    schedule(working)
    state = working.replica.state()
    (elsewhere,) = state.allocations_on(node_key(OTHER_ID))[:1]
    assert elsewhere.job_id in {"web", "sys"}
    sent = [{"ID": elsewhere.id, "ClientStatus": "running"}]

    async def write():
        path = f"/v1/node/{OTHER_ID}/allocations"
        await working.put(path, {"SecretID": SECRET, "Alloc": sent})

    index = await index_of(working)
    answer = await working.read_during(f"{DRAIN}?index={index}", write)

    assert answer.index == working.replica.applied_index() > index


async def test_the_drain_view_wakes_on_an_evaluation_of_its_jobs(working):
    index = await index_of(working)

    answer = await working.read_during(
        f"{DRAIN}?index={index}", lambda: working.put("/v1/job/web/evaluate")
    )

    assert answer.index == working.replica.applied_index() > index


async def end(api, job_id):
    await api.ask("DELETE", f"/v1/job/{job_id}")
    schedule(api)
    for id_ in ids_of(api, job_id):
        await report(api, id_, "complete")


def remove(api, job_id):
    at_ns, ids = api.clock.now_ns(), tuple(ids_of(api, job_id))
    api.replica.apply(CollectGarbage(at_ns=at_ns, allocation_ids=ids))


async def test_the_drain_views_index_rises_when_a_job_is_removed(working):
    await end(working, "web")
    index = await index_of(working)

    answer = await working.read_during(
        f"{DRAIN}?index={index}", lambda: remove(working, "web")
    )

    assert "web" not in groups(answer.json)
    assert answer.index == working.replica.applied_index() > index


async def test_the_drain_view_shows_a_removal_between_two_reads_after_a_short_wait(
    working,
):
    await end(working, "web")
    index = await index_of(working)
    remove(working, "web")

    answer = await working.within(
        2 * UNRELATED_S, working.get(f"{DRAIN}?index={index}&wait=1h")
    )

    assert "web" not in groups(answer.json)
    assert answer.index > index


async def test_the_drain_view_shows_a_change_between_two_reads_at_once(working):
    index = await index_of(working)
    await report_healthy(working)

    assert (await working.get(f"{DRAIN}?index={index}&wait=1h")).index > index


async def test_the_drain_view_does_not_wake_on_unrelated_changes(working):
    await report_healthy(working)
    path = f"{DRAIN}?index={await index_of(working)}"

    async def write():
        eligibility = {"Eligibility": "ineligible"}
        await working.put(f"/v1/node/{OTHER_ID}/eligibility", eligibility)
        await submit(working, "new", Datacenters=["none"])
        schedule(working)
        await still_waits(working)
        await working.put(f"{NODE_PATH}/purge")

    assert told(await working.read_during(path, write)) == (404, "node not found")


async def test_an_allocation_that_ended_before_the_drain_is_not_counted_as_drained(
    working,
):
    earlier, later = ids_of(working, "web")
    await report(working, earlier, "complete")
    await drain(working)
    await working.clock.step(1)
    await report(working, later, "complete")

    web = groups(await view(working))["web"]

    assert (web["Finished"], web["Drained"]) == (2, 1)


# Where the allocations would go

PREVIEW = "/v1/nodes/preview"


def prospects(shown):
    return [
        (one["JobID"], one["Fate"], one["Leaves"], one["ToNodeID"])
        for one in shown["Allocations"]
    ]


async def test_a_preview_names_the_next_node_and_writes_nothing(working):
    index = working.replica.applied_index()

    shown = (await working.put(PREVIEW, {"NodeIDs": [NODE_ID]})).json

    assert prospects(shown) == [
        ("bat", "moves", "deadline", OTHER_ID),
        ("sys", "stops", "deadline", ""),
        *[("web", "moves", "soon", OTHER_ID)] * 2,
    ]
    assert (shown["Fits"], shown["NoRoom"], shown["Index"]) == (True, 0, index)
    assert working.replica.applied_index() == index
    assert (await view(working, "?deadline=1h&room=true"))["Preview"] == shown


async def test_a_preview_of_losing_all_nodes_finds_no_room_for_their_allocations(
    working,
):
    body = {"Filter": 'Status == "ready"', "Lost": True}

    shown = (await working.put(PREVIEW, body)).json

    assert sorted(shown["NodeIDs"]) == sorted([NODE_ID, OTHER_ID])
    assert (shown["Fits"], shown["Complete"], shown["NoRoom"]) == (False, True, 3)
    reason = shown["Allocations"][-1]["Reason"]
    assert reason == "no other node is open in its datacenters and pool"


async def test_the_drain_view_has_no_preview_unless_one_is_requested(working):
    assert "Preview" not in await view(working)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("body", "status", "text"),
    [
        ({}, 400, "NodeIDs or Filter"),
        ({"NodeIDs": [NODE_ID], "Lost": True, "DrainSpec": {}}, 400, "Lost cannot"),
        ({"Filter": "Nothing =="}, 400, "filter"),
        ({"NodeIDs": ["00000000-0000-0000-0000-000000000000"]}, 404, "not found"),
    ],
)
async def test_a_bad_preview_is_refused(working, body, status, text):
    answer = await working.put(PREVIEW, body)

    assert answer.status == status
    assert text in answer.text


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("limit", "status"),
    [
        ("PREVIEWS_MAX", 429),
        ("PREVIEW_RECORDS_MAX", 413),
        ("PREVIEW_ALLOCATIONS_MAX", 413),
    ],
)
async def test_a_limit_refuses_a_preview_but_not_the_view_of_a_drain(
    working, monkeypatch, limit, status
):
    monkeypatch.setattr(f"nodestate.server.api.endpoints.drains.{limit}", 0)

    answer = await working.put(PREVIEW, {"NodeIDs": [NODE_ID]})

    assert answer.status == status
    assert limit in answer.text
    assert "Preview" not in await view(working, "?room=true")


@pytest.mark.parametrize("more", [{"Parallel": -1}, {"Parallel": 1, "Lost": True}])
async def test_a_preview_refuses_parallel_if_it_is_negative_or_combined_with_lost(
    working, more
):
    answer = await working.put("/v1/nodes/preview", {"NodeIDs": [NODE_ID], **more})

    assert answer.status == 400


async def test_the_drain_view_names_a_missing_allocations_failed_replacement_and_the_cause(
    api,
):
    await run_job(api)
    await add_node(api, OTHER_ID)
    (old_id,) = placed(api)
    await api.put(f"{NODE_PATH}/eligibility", {"Eligibility": "ineligible"})
    await api.put(f"/v1/allocation/{old_id}/stop", None)
    schedule(api)
    state = api.replica.state()
    (new,) = (one for one in state.allocations.values() if one.id != old_id)
    event = TaskEvent(type="Driver Failure", display_message="no file", fails_task=True)
    tasks = {"app": TaskState(failed=True, events=(event,))}
    state.put(
        State.allocations, replace(new, client_status="failed", task_states=tasks)
    )

    shown = await api.get(f"{NODE_PATH}/drain?missing=true")

    assert shown.json["Missing"] == [
        {
            "Name": "web.grp[0]",
            "Namespace": "default",
            "Lacks": "failed",
            "ID": new.id,
            "NodeID": OTHER_ID,
            "NodeName": "alpha",
            "Cause": 'task "app": no file',
            "FromID": old_id,
        }
    ]


@pytest.mark.parametrize(
    ("gap", "advice", "shown"),
    [("none", "A.", "Requests may fail."), ("none", "", ""), ("outage", "A.", "")],
)
def test_a_preview_hides_advice_for_an_unreadable_job_but_says_if_requests_may_fail(
    gap, advice, shown
):
    call = SimpleNamespace(may=lambda *_: False)

    told = _verdict_shown(call, Verdict(Allocation(), Gap(gap), 2, 1, advice))

    assert (told.gap, told.before, told.least, told.advice) == (gap, 2, 1, shown)


@pytest.mark.sweep
@pytest.mark.parametrize("turns", [{}, {"Parallel": 1}])
@pytest.mark.parametrize(
    ("is_set", "names", "at_once", "is_told"),
    [
        (False, ["web"], 1, True),
        (True, ["web"], 1, False),
        (False, [], 1, False),
        (False, ["web"], 0, False),
    ],
)
async def test_a_preview_warns_if_the_registry_would_list_an_unready_replacement(
    make_api, is_set, names, at_once, is_told, turns
):
    api = await make_api(services_healthy_only=is_set)
    await add_node(api)
    services, migrate = [{"Name": one} for one in names], {"MaxParallel": at_once}
    wanted = group_body(Count=1, Services=services, Migrate=migrate)
    await submit(api, TaskGroups=[wanted])
    schedule(api)
    await add_node(api, OTHER_ID)
    await report_healthy(api)
    spec = {"Deadline": 0, "StartFirst": True}

    asked = {"NodeIDs": [NODE_ID], "DrainSpec": spec, **turns}
    (group,) = (await api.put("/v1/nodes/preview", asked)).json["Groups"]

    assert group["Gap"] == "none"
    assert ("services_healthy_only" in group["Advice"]) == is_told
