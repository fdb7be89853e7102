"""Tests what all HTTP lists share: indexes, pages and caches."""

import asyncio
import dataclasses
import json
import random
import threading
from urllib.parse import quote

import msgspec
import pytest
from hypothesis import given, settings, strategies as st
from msgspec.structs import replace

from nodestate.fsm.state import EVALUATIONS, State
from nodestate.model.acl import MANAGEMENT, RoleLink
from nodestate.model.allocation import RUNNING, Allocation
from nodestate.model.evaluation import Evaluation
from nodestate.model.job import Job, JobSummary
from nodestate.server.api import lists, lists as api_lists, views
from nodestate.server.api.lists import (
    SLICE_NODES,
    AllocationCache,
    Lists,
    RecordCache,
    Selection,
    TableLists,
    encode_parts,
    slices,
)
from nodestate.server.api.replies import Body
from nodestate.server.api.shapes import encode_job_of_allocation
from nodestate.server.api.sharing import SharedLists
from nodestate.server.calls.caller import Caller
from tests.build import new_state, node_body
from tests.fakes import FakeClock, Uncopied
from tests.fsm.acls import (
    new_token,
    put_policies,
    put_roles,
    put_tokens,
    role,
    secret_of,
)
from tests.server.api.conftest import READ_HEADERS, UNKNOWN_ID
from tests.server.api.guarding import IN_TEAM, KINDS, READS_ALL, guard, told
from tests.server.api.working import run_job, schedule, submit

# What lists of all kinds share.

JOBS = [Job(id=str(number), priority=number % 2) for number in range(SLICE_NODES + 7)]


async def test_encode_parts_keeps_the_order_across_slices():
    parts = await encode_parts(FakeClock(), JOBS, lambda job: job.id.encode())

    assert parts == [job.id.encode() for job in JOBS]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("path", "key"),
    [("jobs", "ID"), ("allocations", "JobID"), ("evaluations", "JobID")],
)
async def test_a_shared_list_shows_callers_only_what_they_may_see(
    make_api, monkeypatch, path, key
):
    # As if the rights of all had changed at the same entry.
    monkeypatch.setattr(Caller, "index_of", lambda _, index: index)
    guarded = await guard(await make_api(acl_enabled=True))
    never_forgotten_lists(guarded.api)
    in_team = guarded.may(team=IN_TEAM)

    async def seen(caller):
        answer = await guarded.get(f"/v1/{path}?namespace=*&per_page=9", caller)
        return {entry[key] for entry in answer.json}

    everything = {"web", "team-web"}
    assert await seen(KINDS["management"]) == everything
    assert await seen(KINDS["read"]) == everything
    assert await seen(in_team) == {"team-web"}
    # Nor does a list outlive the rights that it was made for.
    guarded.apply(put_policies(reading=IN_TEAM))
    assert await seen(KINDS["read"]) == {"team-web"}


def never_forgotten_lists(api):
    """Keep each shared list as if it were still being sent; return them by key."""
    made = {}
    api.services.lists.shared._known = made
    return made


async def test_management_tokens_share_a_list_of_nodes(guarded):
    made = never_forgotten_lists(guarded.api)
    guarded.apply(
        put_tokens(*(new_token(n, type=MANAGEMENT, policies=None) for n in (8, 9)))
    )

    for number in (8, 9):
        assert (await guarded.get("/v1/nodes?os=1", secret_of(number))).status == 200

    assert len(made) == 1


async def test_a_shared_list_is_not_reused_for_another_path_or_index(make_api):
    guarded = await guard(await make_api(acl_enabled=True))
    never_forgotten_lists(guarded.api)
    secret = guarded.may(all=READS_ALL)  # its index is the highest

    async def names(path):
        return (await guarded.get(path, secret)).each("Name")

    assert await names("/v1/namespaces") == ["default", "team"]
    assert await names("/v1/node/pools") == ["all", "default"]
    await guarded.put("/v1/node/pool/gpu", KINDS["management"], {"Name": "gpu"})
    assert await names("/v1/node/pools") == ["all", "default", "gpu"]


@pytest.mark.parametrize(
    ("query", "turn_count"),
    [
        ("", 0),
        ("per_page=1", 0),
        ("per_page=500", 1),
        ("per_page=1&os=true", 1),
        ("per_page=1&pretty", 1),
    ],
)
async def test_only_a_costly_list_request_waits_for_a_turn_of_the_event_loop(
    api, monkeypatch, query, turn_count
):
    turns = []

    async def take_turn(clock):
        turns.append(clock)

    monkeypatch.setattr("nodestate.server.api.call.take_turn", take_turn)

    assert (await api.get(f"/v1/nodes?{query}")).json == []
    assert turns == [api.clock] * turn_count


async def test_a_queued_list_uses_the_permissions_in_force_after_its_wait(
    guarded, monkeypatch
):
    async def take_turn(_):
        guarded.apply(put_policies(reading='node_pool "default" { policy = "read" }'))

    monkeypatch.setattr("nodestate.server.api.call.take_turn", take_turn)

    answer = await guarded.get("/v1/node/pools", KINDS["read"])

    assert answer.each("Name") == ["default"]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("", ["a.ab", "a.b", "b.aa", "b.ac"]),
        ("prefix=a", ["a.ab", "b.aa", "b.ac"]),
        ("prefix=a&per_page=2", ["a.ab", "b.aa"]),
        ("next_token=a.b", ["a.b", "b.aa", "b.ac"]),
        ("per_page=1", ["a.ab"]),
        ("reverse=true", ["b.ac", "b.aa", "a.b", "a.ab"]),
    ],
)
async def test_each_list_parameter_works_alone_across_all_namespaces(
    api, query, expected
):
    for name in ("b.ac", "a.b", "b.aa", "a.ab"):
        await submit(api, name[2:], Namespace=name[0])

    listed = (await api.get(f"/v1/jobs?namespace=*&{query}")).json

    assert [f"{one['Namespace']}.{one['ID']}" for one in listed] == expected


async def test_tokens_with_equal_permissions_share_no_list_of_roles(
    make_api, monkeypatch
):
    monkeypatch.setattr(Caller, "index_of", lambda _, index: index)
    guarded = await guard(await make_api(acl_enabled=True))
    never_forgotten_lists(guarded.api)
    guarded.apply(put_policies(team=IN_TEAM))
    team = role(11, "team")
    guarded.apply(put_roles(team))
    with_role = new_token(901, policies=("team",), roles=(RoleLink(id=team.id),))
    guarded.apply(put_tokens(with_role, new_token(902, policies=("team",))))

    async def seen(path, secret):
        return len((await guarded.get(f"/v1/acl/{path}?per_page=9", secret)).json)

    assert await seen("roles", secret_of(901)) == 1
    assert await seen("roles", secret_of(902)) == 0


async def test_only_requests_for_the_same_list_share_it(api, monkeypatch):
    made = never_forgotten_lists(api)
    monkeypatch.setattr(Caller, "index_of", lambda *_: 9)
    await run_job(api)
    paths = [
        "/v1/nodes?per_page=1",
        "/v1/nodes?per_page=1&os=true",
        "/v1/jobs?per_page=1",
    ]

    bodies = [(await api.get(path)).body for path in paths]
    again = await api.get("/v1/nodes?wait=1s&index=1&per_page=1&stale")

    assert len(set(bodies)) == len(made) == len(paths)
    assert again.body == bodies[0]


LISTS = {
    "/v1/nodes": "ID",
    "/v1/jobs": "ID",
    "/v1/allocations": "ID",
    "/v1/evaluations": "ID",
    "/v1/node/pools": "Name",
    "/v1/namespaces": "Name",
    "/v1/acl/tokens": "AccessorID",
    "/v1/acl/policies": "Name",
    "/v1/acl/roles": "ID",
    "/v1/scaling/policies": "ID",
}


@pytest.mark.sweep
@pytest.mark.parametrize(("path", "key"), LISTS.items())
async def test_every_list_is_paged_reversed_and_filtered(make_api, path, key):
    guarded = await guard(await make_api(acl_enabled=True))

    async def ask(method, path, body=None):
        answer = await guarded.ask(method, path, KINDS["management"], body)
        assert answer.status == 200, answer.text
        return answer

    await ask("PUT", "/v1/nodes", {"Node": node_body(ID=UNKNOWN_ID)})
    for name in "ab":
        role = {"Name": name, "Policies": [{"Name": "reading"}]}
        await ask("PUT", "/v1/acl/role", role)
        group = {
            "Name": "g",
            "Scaling": {"Max": 3},
            "Tasks": [{"Name": "t", "Driver": "exec"}],
        }
        await ask("PUT", "/v1/jobs", {"Job": {"ID": name, "TaskGroups": [group]}})
    path += "?namespace=*"
    whole = (await ask("GET", path)).each(key)
    assert len(whole) > 1

    for query, expected in ("", whole), ("&reverse=true", whole[::-1]):
        seen, token = [], ""
        while not seen or token:
            page = await ask("GET", f"{path}{query}&per_page=1&next_token={token}")
            seen += page.each(key)
            token = page.headers.get("x-nomad-nexttoken", "")
        assert seen == expected
    only = await ask("GET", f"{path}&filter=" + quote(f'{key} == "{whole[1]}"'))
    assert only.each(key) == [whole[1]]


@pytest.mark.parametrize("table", ["nodes", "jobs", "allocations", "evaluations"])
async def test_a_list_begins_empty_at_index_1_and_wakes_on_its_first_entry(api, table):
    empty = await api.get(f"/v1/{table}")
    woken = await api.read_during(f"/v1/{table}?index=1", lambda: run_job(api))
    plain, pretty = await api.get(f"/v1/{table}"), await api.get(f"/v1/{table}?pretty")

    assert (empty.status, empty.body, empty.index) == (200, b"[]", 1)
    assert woken.each("ModifyIndex") == [woken.index]
    assert pretty.body.startswith(b"[\n    {\n        ")
    assert pretty.json == plain.json
    assert (await api.ask("HEAD", f"/v1/{table}")).headers == plain.headers


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("kind", "word"),
    [("node", "node"), ("job", "job"), ("allocation", "alloc"), ("evaluation", "eval")],
)
async def test_an_unknown_record_is_not_found_at_the_index_of_its_table(
    api, kind, word
):
    path = f"/v1/{kind}/{UNKNOWN_ID}"
    fresh = await api.get(path)
    await run_job(api)
    index = (await api.get(f"/v1/{kind}s")).index

    at_once = await api.get(path)
    waited = await api.within(2, api.get(f"{path}?index={index}&wait=1s"))

    assert (fresh.index, at_once.index, waited.index) == (1, index, index)
    for answer in (fresh, at_once, waited):
        assert told(answer) == (404, f"{word} not found")
        assert answer.nomad_headers() == READ_HEADERS
        assert answer.headers["x-nomad-knownleader"] == "true"


@pytest.mark.parametrize("table", ["allocations", "evaluations"])
async def test_allocations_and_evaluations_are_listed_per_namespace_or_for_all(
    api, table
):
    await run_job(api)
    await submit(api, "other", Namespace="dev")
    schedule(api)
    jobs = {
        "": ["web"],
        "default": ["web"],
        "dev": ["other"],
        "*": ["other", "web"],
        "none": [],
    }

    for name, expected in jobs.items():
        answer = await api.get(f"/v1/{table}?namespace={name}")
        assert sorted(answer.each("JobID")) == expected, name


# Lists of work: sorted by id, of one index, encoded once per version.


def id_of(number):
    return f"{number:08x}-0000-0000-0000-000000000000"


def state_of(*numbers, index=5, **fields):
    state = new_state()
    for number in numbers:
        state.put(State.evaluations, Evaluation(id=id_of(number), **fields))
    state.indexes[EVALUATIONS] = index
    return state


class Encoder:
    """Encodes as little as can be, and counts."""

    def __init__(self):
        self.count = 0

    def __call__(self, evaluation):
        self.count += 1
        return msgspec.json.encode([evaluation.id, evaluation.status])


def fresh_lists(encode=None, clock=None):
    view = dataclasses.replace(views.EVALUATIONS, encode=encode or Encoder())
    return TableLists(view, clock or FakeClock())


def ids_in(body):
    return [id_ for id_, _ in msgspec.json.decode(body)]


async def test_a_whole_list_is_sorted_and_has_the_tables_index():
    made = await fresh_lists().whole(state_of(3, 1, 2, index=7), "default")

    assert made.index == 7
    assert ids_in(made.body.plain) == [id_of(1), id_of(2), id_of(3)]


async def test_concurrent_readers_share_one_list_per_index():
    encode = Encoder()
    lists, state = fresh_lists(encode), state_of(*range(1000))

    first, *others = await asyncio.gather(
        *(lists.whole(state, "default") for _ in range(20))
    )

    assert all(other is first for other in others)
    assert encode.count == 1000


async def test_only_changed_records_are_encoded_again():
    encode = Encoder()
    lists, state = fresh_lists(encode), state_of(*range(100))
    await lists.whole(state, "default")

    state.put(State.evaluations, Evaluation(id=id_of(7), status="complete"))
    state.indexes[EVALUATIONS] = 6
    made = await lists.whole(state, "default")

    assert (made.index, encode.count) == (6, 101)
    assert msgspec.json.decode(made.body.plain)[7] == [id_of(7), "complete"]


async def test_the_number_of_cached_lists_is_bounded(monkeypatch):
    monkeypatch.setattr(api_lists, "LISTS_MAX", 2)
    lists, state = fresh_lists(), state_of(1)

    one, two, _ = [await lists.whole(state, name) for name in ("a", "b", "c")]

    assert await lists.whole(state, "b") is two
    assert await lists.whole(state, "a") is not one


async def test_the_least_recently_built_list_is_evicted_first(monkeypatch):
    monkeypatch.setattr(api_lists, "LISTS_MAX", 2)
    lists, later = fresh_lists(), state_of(1, index=6)
    for name in ("a", "b"):
        await lists.whole(state_of(1), name)

    renewed = await lists.whole(later, "a")
    await lists.whole(later, "c")

    assert await lists.whole(later, "a") is renewed


async def test_a_waiting_reader_rebuilds_a_list_whose_build_failed():
    is_broken = True

    def encode(evaluation):
        nonlocal is_broken
        if is_broken:
            is_broken = False
            raise ArithmeticError
        return b"[0,0]"

    lists, state = fresh_lists(encode), state_of(1)

    found = await asyncio.gather(
        *(lists.whole(state, "default") for _ in range(3)), return_exceptions=True
    )

    assert [isinstance(one, ArithmeticError) for one in found] == [True, False, False]


async def test_a_waiting_reader_rebuilds_a_list_whose_build_was_cancelled():
    lists, state = fresh_lists(clock=SlowClock()), state_of(1)
    making = asyncio.create_task(lists.whole(state, "default"))
    joining = asyncio.create_task(lists.whole(state, "default"))
    await asyncio.sleep(0)

    making.cancel()

    assert (await joining).index == 5


@pytest.mark.sweep
@settings(max_examples=60, deadline=None)
@given(st.lists(st.sets(st.integers(0, 300), max_size=40), min_size=1, max_size=6))
def test_ids_stay_sorted_as_records_are_added_and_removed(tables):
    """Also where the order of the table says nothing, as after a restore."""

    async def play():
        lists = fresh_lists()
        for index, numbers in enumerate(tables):
            order = list(numbers)
            random.Random(index).shuffle(order)
            copy = lists.copy(state_of(*order, index=index))
            assert copy.keys == [id_of(number) for number in sorted(numbers)]
            assert copy.index == index

    asyncio.run(play())


class SlowClock(FakeClock):
    """Each look at it takes longer than a slice may."""

    def monotonic_s(self):
        self._elapsed_ns += 10_000_000
        return super().monotonic_s()


async def test_a_list_shows_one_index_despite_concurrent_writes():
    lists = fresh_lists(clock=SlowClock())
    state = state_of(*range(300))

    making = asyncio.gather(
        lists.whole(state, "default"), lists.page(state, Selection(per_page=299))
    )
    await asyncio.sleep(0)
    state.put(State.evaluations, Evaluation(id=id_of(2000)))
    state.remove(State.evaluations, id_of(200))
    state.indexes[EVALUATIONS] = 6
    made, (index, page) = await making

    ids = [id_of(number) for number in range(300)]
    assert (made.index, ids_in(made.body.plain)) == (5, ids)
    assert (index, [one.id for one in (*page.records, page.following)]) == (5, ids)
    assert (await lists.whole(state, "default")).index == 6


async def test_a_whole_list_of_evaluations_is_in_the_order_of_creation():
    state = state_of(2, create_index=3)
    state.put(State.evaluations, Evaluation(id=id_of(1), create_index=4))

    made = await fresh_lists().whole(state)

    assert ids_in(made.body.plain) == [id_of(2), id_of(1)]


async def test_a_short_page_does_not_copy_the_table():
    state = state_of(*range(1000))
    state.evaluations = Uncopied(state.evaluations)

    found = await page_of(state, per_page=100, token=id_of(500))

    assert found == ([id_of(number) for number in range(500, 600)], id_of(600))
    last = await page_of(state, token=id_of(1000 - SLICE_NODES))
    assert len(last[0]) == SLICE_NODES


async def test_a_job_is_encoded_again_if_its_summary_has_changed():
    job = Job(id="web")
    state, lists = new_state(), Lists(FakeClock())[views.JOBS]
    state.put(State.jobs, job)

    before = lists.entry(views.JOBS.rows(state)[job.key])
    again = lists.entry(views.JOBS.rows(state)[job.key])
    state.job_summaries[job.key] = JobSummary(job_id="web")
    after = lists.entry(views.JOBS.rows(state)[job.key])

    assert before is again
    assert b'"JobID":"web"' in after


# Parts of a list


async def page_of(state, **fields):
    selection = Selection("*", **fields)
    _, page = await fresh_lists().page(state, selection)
    return [one.id for one in page.records], fresh_lists().token_of(
        page.following, selection
    )


async def test_pages_are_full_and_their_next_token_is_the_next_records_id():
    state = state_of(*range(1000))

    first = await page_of(state, per_page=400)
    second = await page_of(state, per_page=400, token=first[1])
    third = await page_of(state, per_page=400, token=second[1])

    assert (first[1], second[1], third[1]) == (id_of(400), id_of(800), "")
    assert first[0] + second[0] + third[0] == [id_of(number) for number in range(1000)]


async def test_pages_lead_back_from_the_last_to_the_first():
    state = state_of(*range(300))
    found = []
    token = ""

    while len(found) < 300:
        page, token = await page_of(state, per_page=130, token=token, is_reverse=True)
        found += page

    assert (found, token) == ([id_of(number) for number in reversed(range(300))], "")
    part = await page_of(state, prefix="000000f", token=id_of(0xF2), is_reverse=True)
    assert part[0] == [id_of(0xF2), id_of(0xF1), id_of(0xF0)]


async def test_a_page_that_ends_with_the_list_is_the_last():
    assert await page_of(state_of(1, 2), per_page=2) == ([id_of(1), id_of(2)], "")


async def test_per_page_counts_only_records_that_match_the_filter():
    wanted = {id_of(number) for number in range(0, 1000, 10)}

    found = await page_of(
        state_of(*range(1000)), per_page=60, is_wanted=lambda one: one.id in wanted
    )

    assert found == ([id_of(number) for number in range(0, 600, 10)], id_of(600))


async def test_a_prefix_selects_records_by_id():
    state = state_of(0x10, 0x1100, 0x11FF, 0x12)

    assert (await page_of(state, prefix="000011"))[0] == [id_of(0x1100), id_of(0x11FF)]
    assert (await page_of(state, prefix=id_of(0x12)))[0] == [id_of(0x12)]
    assert (await page_of(state, prefix="ff"))[0] == []


async def test_per_page_does_not_count_records_hidden_from_the_caller():
    state = state_of(1, 2, 3)
    hidden = Evaluation(id=id_of(0), namespace="hidden")
    state.put(State.evaluations, hidden)

    found = await page_of(state, per_page=2, sees=lambda one: one.namespace != "hidden")

    assert found == ([id_of(1), id_of(2)], id_of(3))
    assert (await page_of(state, sees=lambda _: False))[0] == []


async def test_a_page_token_of_a_missing_record_starts_the_page_at_the_next_id():
    state = state_of(1, 2, 0x11, 0x12)

    assert (await page_of(state, token=id_of(3)))[0] == [id_of(0x11), id_of(0x12)]
    assert (await page_of(state, token="00000012"))[0] == [id_of(0x12)]
    assert (await page_of(state, prefix="0000001", token="00000001"))[0] == [
        id_of(0x11),
        id_of(0x12),
    ]
    assert await page_of(new_state(), per_page=1) == ([], "")


# Entries


async def test_a_full_entry_cache_keeps_its_earlier_entries(monkeypatch):
    """What is kept stays: a list is read from one end to the other."""
    encode = Encoder()
    lists, state = fresh_lists(encode), state_of(*range(10))
    size = len(Encoder()(Evaluation(id=id_of(0))))
    monkeypatch.setattr(api_lists, "ENTRY_BYTES_MAX", 4 * size)

    for _ in range(2):
        [
            lists.entry(one)
            for one in [state.evaluations[id_of(number)] for number in range(10)]
        ]

    assert encode.count == 10 + 6


async def test_cached_entries_of_removed_records_are_evicted(monkeypatch):
    encode = Encoder()
    lists, state = fresh_lists(encode), state_of(*range(10))
    size = len(Encoder()(Evaluation(id=id_of(0))))
    monkeypatch.setattr(api_lists, "ENTRY_BYTES_MAX", 10 * size)
    monkeypatch.setattr(api_lists, "STRAY_ENTRIES_MAX", 2)
    await lists.whole(state, "default")

    later = state_of(*range(100, 105), index=6)
    for _ in range(2):
        await lists.whole(later, "default")
        for one in later.evaluations.values():
            lists.entry(one)

    assert encode.count == 10 + 5


# What is encoded once and kept, and when it is let go.


class Made:
    """Makes lists when it is told to, and counts them."""

    def __init__(self):
        self.count = 0
        self.gate = asyncio.Event()

    async def __call__(self):
        self.count += 1
        number = self.count
        await self.gate.wait()
        return b"", Body(b"%d" % number)


async def test_equal_queries_at_one_index_share_one_list():
    lists, make, index = SharedLists(), Made(), 5
    asking = [
        asyncio.create_task(lists.at(lambda: index, asked, make)) for asked in "aaab"
    ]
    await asyncio.sleep(0)
    make.gate.set()

    first, *same, other = await asyncio.gather(*asking)
    assert all(one is first for one in same)
    assert other is not first
    # Somebody still has it.
    assert await lists.at(lambda: index, "a", make) is first
    index = 6
    assert await lists.at(lambda: index, "a", make) is not first
    assert make.count == 3


async def test_a_waiting_reader_gets_the_shared_list_though_the_index_has_moved():
    lists, make, index = SharedLists(), Made(), 5
    asking = asyncio.gather(*(lists.at(lambda: index, "a", make) for _ in range(2)))
    await asyncio.sleep(0)

    index = 6
    make.gate.set()

    assert [one.plain for one in await asking] == [b"1", b"1"]


async def test_an_unreferenced_shared_list_is_dropped():
    lists, make = SharedLists(), Made()
    make.gate.set()

    for _ in range(2):
        await lists.at(lambda: 5, "a", make)

    assert make.count == 2


async def test_a_waiting_reader_rebuilds_a_shared_list_whose_build_was_cancelled():
    lists, make = SharedLists(), Made()
    making, waiting = (
        asyncio.create_task(lists.at(lambda: 5, "a", make)) for _ in range(2)
    )
    await asyncio.sleep(0)

    making.cancel()
    make.gate.set()

    assert (await waiting).plain == b"2"


@pytest.mark.parametrize(
    ("length", "count"),
    [(0, 0), (1, 1), (api_lists.SLICE_NODES, 1), (api_lists.SLICE_NODES + 1, 2)],
)
def test_slices_cover_every_item_exactly_once(length, count):
    pieces = [[*range(length)][piece] for piece in slices(length)]

    assert [item for piece in pieces for item in piece] == [*range(length)]
    assert len(pieces) == count


# JSON that is kept for as long as its records are the same.


def test_the_record_cache_reuses_a_body_only_for_identical_records():
    cache = RecordCache()
    one, summary, calls = Job(id="a"), JobSummary(), []

    def encode():
        calls.append(1)
        return b"x%d" % len(calls)

    bodies = [cache.body("a", encode, one, summary).plain for _ in range(2)]
    assert bodies == [b"x1", b"x1"]
    # An equal record is another version: only the same object is known to be the same.
    assert cache.body("a", encode, Job(id="a"), summary).plain == b"x2"
    assert cache.body("a", encode, one, summary).plain == b"x3"
    assert cache.body("a", encode, one, None).plain == b"x4"
    assert cache.body("b", encode, one, None).plain == b"x5"


def test_a_full_record_cache_evicts_the_oldest_body():
    cache = RecordCache(bytes_max=10)
    records = [Job(id=str(number)) for number in range(4)]
    encoded = []

    def body(number):
        def encode():
            encoded.append(number)
            return b"12345"

        return cache.body(number, encode, records[number]).plain

    for number in (0, 1, 2, 1, 2, 0):
        body(number)

    assert encoded == [0, 1, 2, 0]
    # A new version takes the room of the old one, and no more.
    records[0] = Job()
    for number in (0, 2, 3, 0, 2):
        body(number)
    assert encoded[4:] == [0, 3, 2]


def test_an_oversized_body_stays_cached_until_the_next_body():
    cache = RecordCache(bytes_max=1)
    record = Job()

    first = cache.body(1, lambda: b"12345", record)

    assert cache.body(1, lambda: b"", record) is first
    cache.body(2, lambda: b"12345", record)
    assert cache.body(1, lambda: b"", record) is not first


# Allocations in full, encoded once per version, with the version of the job they run.

JOB = Job(id="web", create_index=5, version=2, meta={"which": "this"})
ALLOCATION = Allocation(id="a", job_id="web", job_create_index=5, job_version=2)


def state_with_jobs(*jobs):
    state = new_state()
    for job in jobs:
        state.put(State.job_versions, job)
    state.put(State.allocations, ALLOCATION)
    return state


def test_an_allocation_has_the_version_of_its_job_that_it_runs():
    newer = replace(JOB, version=3, meta={"which": "newer"})
    earlier = replace(JOB, create_index=2, meta={"which": "of an earlier job"})

    body = AllocationCache().body(state_with_jobs(newer, earlier, JOB), ALLOCATION)

    assert json.loads(body.plain)["Job"]["Meta"] == {"which": "this"}


def test_an_allocation_is_encoded_again_only_when_its_record_changes():
    kept, state = AllocationCache(), state_with_jobs(JOB)

    body = kept.body(state, ALLOCATION)
    changed = kept.body(state, replace(ALLOCATION, client_status=RUNNING))

    assert kept.body(state, ALLOCATION) is not body
    again = kept.body(state, ALLOCATION)
    assert kept.body(state, ALLOCATION) is again
    assert json.loads(changed.plain)["ClientStatus"] == RUNNING


def test_a_job_is_encoded_once_for_all_its_allocations(monkeypatch):
    encoded = []
    original = encode_job_of_allocation

    def encode(job):
        encoded.append(job)
        return original(job)

    monkeypatch.setattr(lists, "encode_job_of_allocation", encode)
    kept, state = AllocationCache(), state_with_jobs(JOB)

    for number in range(5):
        kept.body(state, replace(ALLOCATION, id=str(number)))

    assert encoded == [JOB]


def test_an_allocation_shows_a_change_of_its_job_within_one_version():
    kept = AllocationCache()

    bodies = [
        kept.with_job(ALLOCATION, job) for job in (JOB, replace(JOB, status="dead"))
    ]

    assert [json.loads(one.plain)["Job"]["Status"] for one in bodies] == [
        JOB.status,
        "dead",
    ]


def test_an_allocation_whose_job_is_gone_has_a_null_job():
    body = AllocationCache().body(state_with_jobs(), ALLOCATION)

    assert json.loads(body.plain)["Job"] is None


def test_only_a_small_unfiltered_page_is_built_in_one_step():
    assert Selection(per_page=1).is_one_step()
    assert Selection(per_page=SLICE_NODES - 1).is_one_step()
    assert not Selection().is_one_step()
    assert not Selection(per_page=SLICE_NODES).is_one_step()
    assert not Selection("default", per_page=1).is_one_step()
    assert not Selection(per_page=1, sees=bool).is_one_step()
    assert not Selection(per_page=1, is_wanted=bool).is_one_step()


@pytest.mark.parametrize(
    ("count", "is_here"),
    [(lists.THREAD_PARTS_MIN - 1, True), (lists.THREAD_PARTS_MIN, False)],
)
async def test_a_long_list_is_joined_off_the_event_loop(monkeypatch, count, is_here):
    threads, join = [], lists.join_list

    def noting(parts):
        threads.append(threading.current_thread())
        return join(parts)

    monkeypatch.setattr(lists, "join_list", noting)

    assert json.loads((await lists.joined([b"1"] * count)).plain) == [1] * count
    assert (threads == [threading.current_thread()]) is is_here
