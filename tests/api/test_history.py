"""The history's routes, and reads of the past."""

import asyncio

import pytest

from nodestate.fsm.tables import Change
from nodestate.history.file import HistoryFile
from tests.api.conftest import NODE_PATH
from tests.api.guarding import IN_TEAM, KINDS
from tests.api.working import add_node, report, schedule, submit
from tests.fsm.acls import put_policies

CLOSE = {"Eligibility": "ineligible"}


async def test_a_nodes_history_tells_why_and_what_changed(api):
    await add_node(api)
    why = {"X-Nodestate-Reason": "new%20disk"}
    await api.ask("PUT", f"{NODE_PATH}/eligibility", CLOSE, why)
    closed, registered = (await api.get(f"{NODE_PATH}/history")).json["Entries"]
    assert (closed["Operation"], closed["Reason"]) == ("node.eligibility", "new disk")
    assert closed["Changes"][0]["Fields"] == [
        {"Name": "SchedulingEligibility", "Before": "eligible", "After": "ineligible"}
    ]
    assert registered["Changes"][0]["Action"] == "created"


async def test_a_follower_of_the_history_gets_only_what_is_new(api):
    await add_node(api)
    seen = (await api.get("/v1/history")).headers["x-nomad-index"]
    assert (await api.get(f"/v1/history?after_index={seen}")).json["Entries"] == []
    await api.put(f"{NODE_PATH}/eligibility", CLOSE)
    answer = await api.get(f"/v1/history?after_index={seen}&index={seen}&per_page=1")
    assert [one["Operation"] for one in answer.json["Entries"]] == ["node.eligibility"]
    assert "x-nomad-nexttoken" not in answer.headers


@pytest.mark.parametrize("is_written", [False, True])
async def test_a_read_at_an_index_is_the_read_of_then(api, is_written):
    paths = ["/v1/nodes", NODE_PATH, f"{NODE_PATH}/allocations", "/v1/allocations"]
    paths += ["/v1/jobs", "/v1/job/web", "/v1/job/web/summary"]
    seen = {}

    async def look():
        for path in paths:
            answer = await api.get(path)
            seen[path, api.replica.applied_index()] = answer.status, answer.body

    await add_node(api)
    await look()
    await submit(api)
    await look()
    schedule(api)
    await look()
    report(api, "running")
    await look()
    await api.put(f"{NODE_PATH}/purge")
    await look()
    if is_written:
        history = api.replica.history
        writing = asyncio.create_task(history.write_behind())
        await history.save(api.replica.applied_index())
        writing.cancel()
        assert history.spans
    for (path, index), then in seen.items():
        answer = await api.get(f"{path}?at_index={index}")
        assert (answer.status, answer.body) == then, (path, index)
    assert len((await api.get(f"{NODE_PATH}/history")).json["Entries"]) == 2


async def test_a_read_before_the_beginning_names_it(api):
    answer = await api.get("/v1/nodes?at_index=1")
    assert answer.status == 400
    assert "index 9" in answer.text


async def test_the_history_shows_what_its_reader_may_read(guarded):
    async def kinds(secret):
        entries = (await guarded.get("/v1/history?per_page=200", secret)).json[
            "Entries"
        ]
        return {
            (one["Kind"], one["Namespace"]) for e in entries for one in e["Changes"]
        }

    assert {("node", ""), ("acl_token", "")} <= await kinds(KINDS["management"])
    seen = await kinds(guarded.may(team=IN_TEAM))
    assert all(one == ("namespace", "") or one[1] == "team" for one in seen)


async def test_the_file_answers_as_memory_did_and_without_secrets(guarded, tmp_path):
    api, manager = guarded.api, KINDS["management"]
    history = api.replica.history
    history.file = HistoryFile(tmp_path)
    for value in ("first", "second"):
        await guarded.put("/v1/var/app", manager, {"Items": {"a": value}})
    voter = Change("members", "server2", None, {"Voter": True})
    api.replica.apply(put_policies(other=IN_TEAM))
    index = api.replica.applied_index()
    history.record_of_cluster(index, 1, "member.change", [voter])
    before = (await guarded.get("/v1/history?per_page=200", manager)).json
    writing = asyncio.create_task(history.write_behind())
    await history.save(index)
    writing.cancel()
    after = await guarded.get("/v1/history?per_page=200", manager)
    history.file.close()
    assert history.spans
    assert after.json == before
    assert manager not in after.text
    assert "Ciphertext" not in after.text
