"""Tests that a read with `at` or `at_index` gets the answer that it would have got at that time."""

import pytest

from nodestate.errors import HistoryError, TrimmedHistoryError
from nodestate.history import reading, recorder
from nodestate.history.chunks import Indexed
from nodestate.model.command import CollectGarbage
from nodestate.model.text import NANOSECONDS, format_rfc3339
from nodestate.server.api import past
from nodestate.server.api.route import BOOLEAN
from nodestate.server.api.routes import ROUTES
from tests.fsm.acls import change_token, put_policies
from tests.server.api.conftest import NODE_ID, NODE_PATH, OTHER_ID
from tests.server.api.everything import ROUTE, fill, requests
from tests.server.api.guarding import IN_TEAM, KINDS
from tests.server.api.histories import CLOSE, OPEN, entries, set_node, write_down
from tests.server.api.restoring import snapshot_of
from tests.server.api.working import add_node, report, run_job, schedule, submit

WITH_PAST = [one for one in ROUTES if past.AT in one.operation.parameters]


def told(answer):
    """Return all of an answer that does not speak of the request itself."""
    apart = {"x-nodestate-warning", "date", "x-nodestate-at-index"}
    headers = {name: text for name, text in answer.headers.items() if name not in apart}
    return answer.status, headers, answer.body


class Witness:
    """Remembers what reads answered, and asks for each again as a read of the past."""

    def __init__(self, api, paths, headers=None):
        self._api, self._paths, self._headers = api, paths, headers
        self.seen = {}

    async def look(self):
        index = self._api.replica.applied_index()
        unseen = [one for one in self._paths if (one, index) not in self.seen]
        for path, answer in (await self._api.get_all(unseen, self._headers)).items():
            self.seen[path, index] = told(answer)

    async def compare(self):
        expected = {
            f"{path}{'&' if '?' in path else '?'}at_index={index}": then
            for (path, index), then in self.seen.items()
        }
        for path, answer in (await self._api.get_all(expected, self._headers)).items():
            assert told(answer) == expected[path], path


@pytest.mark.slow
async def test_at_index_reproduces_every_routes_answer_after_every_kind_of_write(
    api, monkeypatch
):
    monkeypatch.setattr(recorder, "CHUNK_CHANGES", 16)
    await fill(api)
    asked = requests(api)
    with_past = [one for one in asked if ROUTE[one.name] in WITH_PAST]
    paths = {one.path({}) for one in with_past if "since" not in one.query}
    assert {one.name for one in asked} >= {one.name for one in WITH_PAST}
    paths |= {
        "/v1/nodes?per_page=1&reverse=true&fields=ID,Allocated",
        "/v1/nodes?filter=Drain==true&pretty",
        "/v1/jobs?per_page=2&next_token=default.h&meta=true",
        "/v1/allocations?filter=Job.Priority==50",
        "/v1/job/clock/nothing?",
        "/v1/node/pool/gpu/jobs",
        "/v1/node/pool/gpu/nodes",
        f"/v1/node/{OTHER_ID}?",
    }
    witness = Witness(api, sorted(one.rstrip("?") for one in paths))
    for one in asked:
        route = ROUTE[one.name]
        if route.operation.takes_key and one.name != "operator.restore_snapshot":
            await api.ask(route.methods[-1], one.path({}), one.body)
            schedule(api)
            await witness.look()
        if one.name == "job.revert":
            await write_down(api)
    assert {status for status, _, _ in witness.seen.values()} == {200, 404}
    await witness.compare()


@pytest.mark.sweep
@pytest.mark.parametrize("is_refused", [False, True])
async def test_no_flag_makes_a_route_read_a_table_that_it_did_not_load(
    make_api, is_refused
):
    api = await make_api(real_agents_refused=is_refused)
    await fill(api)
    paths = {
        f"{one.path({}).partition('?')[0]}?{flag.name}=true"
        for one in requests(api)
        if ROUTE[one.name] in WITH_PAST
        for flag in ROUTE[one.name].operation.parameters
        if flag.schema == BOOLEAN
    }
    witness = Witness(api, sorted(paths))
    await witness.look()
    await witness.compare()


async def test_a_nodes_allocated_field_can_be_read_in_the_past(api):
    paths = ["/v1/nodes?fields=Allocated", "/v1/nodes?fields=Name", NODE_PATH]
    witness = Witness(api, paths)
    await run_job(api)
    await witness.look()
    report(api, "complete")
    await witness.look()
    await api.put(f"{NODE_PATH}/purge")

    await witness.compare()


async def test_reading_a_past_table_that_was_not_loaded_is_500_and_not_empty(
    api, monkeypatch
):
    async def forget(*_, **__):
        return ()

    index = (await api.register()).index
    monkeypatch.setattr(past.PastState, "load", forget)
    for path in ("/v1/nodes", NODE_PATH):
        assert (await api.get(f"{path}?at_index={index}")).status == 500


async def test_a_past_reads_index_accounts_for_removals_before_the_history_began(api):
    await run_job(api)
    for job_id in ("brief", "second"):
        await submit(api, job_id)
    await api.register(OTHER_ID)
    await api.put(f"/v1/node/{OTHER_ID}/purge")
    schedule(api)
    state = api.replica.state()
    witness = Witness(api, ["/v1/nodes", f"{NODE_PATH}/allocations"])

    async def collect(job_id):
        await api.ask("DELETE", f"/v1/job/{job_id}?purge=true")
        schedule(api)
        report(api, "running")
        ids = tuple(one.id for one in state.allocations_of(("default", job_id)))
        report(api, "complete")
        api.replica.apply(CollectGarbage(at_ns=1, allocation_ids=ids))
        assert not state.allocations.keys() & ids

    await collect("brief")
    await write_down(api)
    api.replica.history.spans.clear()
    await api.put("/v1/var/a", {"Items": {"a": "b"}})
    await witness.look()
    await collect("second")
    await witness.look()
    await collect("web")
    await set_node(api, CLOSE)
    await witness.compare()


async def test_at_index_reads_a_job_whose_id_ends_like_an_action(api):
    witness = Witness(api, ["/v1/job/web/stable"])
    for priority in (10, 20):
        await witness.look()
        await submit(api, "web/stable", Priority=priority)
    await witness.compare()


async def test_a_past_read_returns_the_same_index_that_the_token_got_then(guarded):
    secret = guarded.may(team=IN_TEAM)
    witness = Witness(guarded.api, ["/v1/jobs?namespace=*"], {"X-Nomad-Token": secret})
    await witness.look()
    guarded.apply(put_policies(another=IN_TEAM))
    await witness.look()
    guarded.apply(change_token(21, name="renamed", policies=("team-21",)))
    await witness.compare()


async def test_an_unreadable_allocation_is_404_in_the_past_too(guarded):
    then = guarded.api.replica.applied_index()
    path = f"/v1/allocation/{guarded.allocation_of('web')}?at_index={then}"
    assert (await guarded.get(path, KINDS["read"])).status == 200
    assert (await guarded.get(path, guarded.may(team=IN_TEAM))).status == 404


async def test_the_at_parameter_selects_the_last_entry_up_to_that_time(api):
    began_ns = api.clock.now_ns()
    await api.clock.step(10)
    await add_node(api)
    await api.clock.step(10)
    closed = await set_node(api, CLOSE)
    await api.clock.step(10)
    await set_node(api, OPEN)

    async def at(after_ns):
        return await api.get(f"/v1/nodes?at={format_rfc3339(began_ns + after_ns)}")

    assert (await at(0)).json == []
    assert (await at(20 * NANOSECONDS - 1)).each("SchedulingEligibility") == [
        "eligible"
    ]
    then = await at(20 * NANOSECONDS)
    assert then.each("SchedulingEligibility") == ["ineligible"]
    assert then.headers["x-nodestate-at-index"] == str(closed.index)
    assert (await at(32 * NANOSECONDS)).each("SchedulingEligibility") == ["eligible"]
    assert "in the future" in (await at(60 * NANOSECONDS)).text
    assert f"{format_rfc3339(began_ns)}, index 9" in (await at(-1)).text


@pytest.mark.parametrize(
    ("path", "text"),
    [
        ("/v1/nodes?at_index=0", "can go back to 2023-11-14T22:13:20Z, index 9"),
        ("/v1/nodes?at_index=11", "not reached: the last is 10"),
        ("/v1/nodes?at_index=-1", "not an index"),
        (f"/v1/nodes?at_index={'9' * 5000}", "not an index"),
        ("/v1/nodes?at=yesterday", "RFC 3339"),
        ("/v1/nodes?at=2023-11-14T22:13:20Z&at_index=10", "exclude each other"),
        ("/v1/nodes?at_index=10&index=10", "does not change"),
    ],
    ids=lambda text: text[:40],
)
async def test_an_unanswerable_read_of_the_past_is_400(api, path, text):
    await add_node(api)
    answer = await api.get(path)
    assert (answer.status, text in answer.text) == (400, True), answer.text


@pytest.mark.parametrize(
    "path", ["/v1/vars?at_index=10", f"{NODE_PATH}/drain?at=2023-11-14T22:13:20Z"]
)
async def test_a_route_that_cannot_read_the_past_refuses_at_and_at_index(api, path):
    await add_node(api)

    answer = await api.get(path)

    assert (answer.status, 'takes no "at' in answer.text) == (400, True)


async def test_the_history_shows_no_changed_fields_for_the_last_change_before_a_restore(
    api,
):
    await submit(api, Priority=10)
    content = snapshot_of(api.replica.state())
    await submit(api, Priority=20)
    changed = await submit(api, Priority=30)
    await api.put("/v1/operator/snapshot", content)

    found = await entries(api, path="/v1/job/web/history")

    (change,) = (
        one
        for entry in found
        for one in entry["Changes"]
        if (entry["Index"], one["Kind"]) == (changed.index, "job")
    )
    assert change["Fields"] is None


async def test_at_index_cannot_read_from_before_a_restore(api):
    await add_node(api)
    content = snapshot_of(api.replica.state())
    closed = await set_node(api, CLOSE)
    await api.put("/v1/operator/snapshot", content)
    restored = api.replica.applied_index()
    witness = Witness(api, ["/v1/nodes", NODE_PATH, "/v1/jobs"])
    await witness.look()
    await set_node(api, CLOSE)
    await submit(api)
    await witness.compare()
    assert (
        f"index {restored}"
        in (await api.get(f"{NODE_PATH}?at_index={closed.index}")).text
    )


async def test_at_index_cannot_read_from_before_a_history_gap_and_the_history_lists_the_gap(
    api,
):
    await submit(api)
    indexes = []
    for priority in (10, 20, 30):
        await write_down(api)
        indexes.append((await submit(api, Priority=priority)).index)
    before, lost, _ = indexes
    del api.replica.history.spans[-1]
    assert f"index {lost}" in (await api.get(f"/v1/jobs?at_index={before}")).text
    assert (await api.get(f"/v1/jobs?at_index={lost}")).each("Priority") == [20]
    page = (await api.get("/v1/job/web/history")).json
    assert page["Gaps"] == [{"FirstIndex": lost, "LastIndex": lost}]
    are_lost = [one["Changes"][0]["Fields"] is None for one in page["Entries"]]
    assert are_lost == [False, True, False]


async def test_an_at_time_in_the_trimmed_part_of_a_history_chunk_is_refused_as_too_old(
    api,
):
    await add_node(api)
    then = format_rfc3339(api.clock.now_ns() + NANOSECONDS)
    for body in (CLOSE, OPEN):
        await api.clock.step(10)
        last = (await set_node(api, body)).index
    await write_down(api)
    history = api.replica.history
    (stored,) = await history.file.read(history.spans)
    cut = Indexed(stored, []).within(last, last)
    await history.file.add([cut])
    history.spans[:] = [cut.packed.span]
    assert (
        "before the history's beginning" in (await api.get(f"/v1/nodes?at={then}")).text
    )


async def test_an_open_history_timeline_ignores_later_writes_and_restores(api):
    await api.register(Name="restored")
    content = snapshot_of(api.replica.state())
    await api.register(OTHER_ID)
    await api.register(Name="then")
    nodes = api.replica.state().nodes.copy()
    async with reading.reading(api.replica.history, api.replica) as timeline:
        await api.put(f"/v1/node/{OTHER_ID}/purge")
        await api.put("/v1/operator/snapshot", content)
        await api.register(NODE_ID, Name="later")
        assert await timeline.records_at("nodes", timeline.index) == nodes
        assert await timeline.records_at("nodes", timeline.index, [*nodes]) == nodes


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (HistoryError("it is locked"), "history cannot be read: it is locked"),
        (TrimmedHistoryError(), past.TRIMMED),
        (TrimmedHistoryError(reading.COPYING), reading.COPYING),
    ],
)
async def test_a_failed_history_read_is_503(api, monkeypatch, error, text):
    def fail(*_):
        raise error

    first = (await api.register()).index
    monkeypatch.setattr(reading.Timeline, "_undo", fail)

    answer = await api.get(f"/v1/nodes?at_index={first}")

    assert (answer.status, answer.text) == (503, text)


async def test_reads_of_the_past_are_limited_in_records_time_and_concurrency(
    api, monkeypatch
):
    first = (await api.register()).index
    await set_node(api, CLOSE)
    for limit in ("UNDONE_RECORDS_MAX", "UNDO_S_MAX"):
        with monkeypatch.context() as patch:
            patch.setattr(reading, limit, -1)
            answer = await api.get(f"/v1/nodes?at_index={first}")
        assert "too many nodes have changed" in answer.text
    assert api.services.running == {"PAST_READS_MAX": 0, "HISTORY_READS_MAX": 0}
    api.services.running["PAST_READS_MAX"] = past.PAST_READS_MAX
    assert (await api.get(f"/v1/nodes?at_index={first}")).status == 429
