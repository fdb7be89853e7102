"""Tests the gates, which queue requests on a busy server, and that they delay no
request needlessly.
"""

import asyncio
import gc
import weakref
from collections import Counter
from contextlib import AsyncExitStack
from types import SimpleNamespace
from urllib.parse import quote

import pytest

from nodestate.client import ONCE, Client
from nodestate.errors import OutcomeUnknownError, ResponseError
from nodestate.server.api import lists
from nodestate.server.api.kept_filters import KeptFilters
from nodestate.server.api.lists import TableLists
from nodestate.server.api.middleware import Middleware
from nodestate.server.api.overload import request_kinds
from nodestate.server.api.overload.gates import (
    ADMITTED_PER_ITERATION_MAX,
    ITERATION_S_MAX,
    Gate,
)
from nodestate.server.calls import services as registry
from tests.server.api.conftest import NODE_PATH, SECRET, read_answer, request_bytes
from tests.server.api.guarding import KINDS
from tests.waiting import DEADLINE_S

CLIENTS = 3 * ADMITTED_PER_ITERATION_MAX + 1
QUEUED = "nodestate_api_queued_requests"


async def send_burst(api, monkeypatch, cost_s):
    """Have all clients ask at once; return how many requests began in each turn."""
    begun = Counter()
    turn = 0
    answer = Middleware._answer

    def answer_slowly(*arguments):
        begun[turn] += 1
        api.clock.pause(cost_s)
        return answer(*arguments)

    monkeypatch.setattr(Middleware, "_answer", answer_slowly)
    async with AsyncExitStack() as stack:
        clients = [
            await stack.enter_async_context(api.connected()) for _ in range(CLIENTS)
        ]
        await api.until(lambda: api.gauge("nodestate_api_connections") == CLIENTS)
        for _, writer in clients:
            writer.write(request_bytes("GET", "/v1/nodes"))
        answers = asyncio.gather(*(read_answer(reader) for reader, _ in clients))
        while not answers.done():
            turn += 1
            await asyncio.sleep(0)
    assert {one.status for one in answers.result()} == {200}
    return list(begun.values())


async def test_a_burst_of_slow_requests_is_answered_in_several_iterations(
    api, monkeypatch
):
    counts = await send_burst(api, monkeypatch, 2 * ITERATION_S_MAX)

    assert max(counts) <= ADMITTED_PER_ITERATION_MAX + 1


@pytest.mark.slow
async def test_no_request_of_a_quick_burst_waits(api, monkeypatch):
    monkeypatch.delattr(Gate, "wait")

    counts = await send_burst(api, monkeypatch, ITERATION_S_MAX / CLIENTS / 2)

    assert sum(counts) == CLIENTS


async def test_a_gates_time_budget_starts_anew_in_each_loop_iteration(api):
    gate = Gate(api.services, None, has_deadline=False)
    assert gate.is_open(0)
    assert not gate.is_open(2 * ITERATION_S_MAX)

    await asyncio.sleep(0)

    assert gate.is_open(2 * ITERATION_S_MAX)


@pytest.fixture(autouse=True)
def _one_place(monkeypatch):
    monkeypatch.setattr(
        request_kinds, "WRITES", request_kinds.WRITES._replace(places=1)
    )
    monkeypatch.setattr(request_kinds, "LISTS_AT_ONCE_MAX", 1)


def write(api, reason="", token="", headers=None):
    body = {"Eligibility": "ineligible", "Reason": reason}
    headers = {"X-Nomad-Token": token, **(headers or {})}
    return api.ask("PUT", f"{NODE_PATH}/eligibility", body, headers)


async def stall(api, token=""):
    """Let one write take the place, and wait there for the disk."""
    if not token:
        await api.register()
    api.proposer.gate.clear()
    first = asyncio.create_task(write(api, "first", token))
    await api.until(lambda: api.services.writing_count)
    return first


async def queued(api, asking):
    before = api.gauge(QUEUED)
    task = asyncio.create_task(asking)
    await api.until(lambda: api.gauge(QUEUED) > before)
    return task


async def reasons_after(api, *tasks):
    api.proposer.gate.set()
    assert {one.status for one in await asyncio.gather(*tasks)} == {200}
    return [one.reason for one in api.proposer.commands if hasattr(one, "eligibility")]


async def test_queued_writes_alternate_between_tokens_and_keep_each_tokens_order(
    guarded,
):
    api = guarded.api
    tasks = [await stall(api, KINDS["write"])]
    for reason in "abc":
        tasks += [await queued(api, write(api, reason, KINDS["write"]))]
    tasks += [await queued(api, write(api, "other", KINDS["management"]))]

    assert await reasons_after(api, *tasks) == ["first", "a", "other", "b", "c"]


async def test_a_queued_write_whose_caller_left_is_dropped_and_the_queue_turns_newest_first(
    api,
):
    first = await stall(api)
    left, *others = [await queued(api, write(api, reason)) for reason in "abc"]

    left.cancel()
    await api.until(lambda: api.gauge(QUEUED) == 2)

    assert await reasons_after(api, first, *others) == ["first", "c", "b"]


async def test_a_caller_who_leaves_just_after_admission_makes_the_queue_newest_first(
    api,
):
    first = await stall(api)
    left, *others = [await queued(api, write(api, reason)) for reason in "abc"]
    api.proposer.gate.set()
    api.proposer.gate.clear()
    await first
    await api.until(lambda: api.gauge(QUEUED) == 2 and api.services.writing_count)

    left.cancel()
    await api.until(lambda: api.gauge("nodestate_api_connections") == 2)

    assert await reasons_after(api, *others) == ["first", "a", "c", "b"]


async def test_behind_a_stalled_disk_a_write_gets_its_error_by_its_deadline(api):
    first = await stall(api)
    waiting = await queued(api, write(api))

    await api.clock.step(api.services.config.propose_timeout_s)

    answer = await waiting
    assert (answer.status, answer.outcome) == (503, "none")
    assert await reasons_after(api, first) == ["first"]


@pytest.mark.parametrize(
    ("errors", "left_s"), [([], 4), ([OutcomeUnknownError("")], 1)]
)
async def test_a_queued_writes_deadline_shrinks_only_while_it_waits_behind_failing_writes(
    api, monkeypatch, errors, left_s
):
    first = await stall(api)
    waiting = await queued(api, write(api))
    deadlines_s = []
    propose = api.proposer.propose

    def note_deadline(command, **options):
        deadlines_s.append(options["deadline_s"])
        return propose(command, **options)

    monkeypatch.setattr(api.proposer, "propose", note_deadline)
    await api.clock.step(3)
    api.proposer.errors += errors
    api.proposer.gate.set()
    await asyncio.gather(first, waiting)

    assert deadlines_s == [pytest.approx(left_s)]


async def test_a_queued_write_whose_deadline_runs_out_behind_a_failed_write_is_not_proposed(
    api,
):
    first = await stall(api)
    waiting = await queued(api, write(api))
    await api.clock.step(3.9)
    api.proposer.errors.append(OutcomeUnknownError(""))
    api.proposer.gate.set()

    assert ((await first).outcome, (await waiting).outcome) == ("unknown", "none")


async def let_one_succeed(api, after_s):
    await api.clock.step(after_s)
    api.proposer.gate.set()
    api.proposer.gate.clear()
    await api.clock.step(0)


async def statuses_on_a_slow_disk(api, count, headers=None):
    """Queue writes at a disk that takes 3 s for each; return how often each status came."""
    tasks = [await stall(api)]
    tasks += [await queued(api, write(api, headers=headers)) for _ in range(count)]
    for _ in tasks:
        await let_one_succeed(api, 3)
    return Counter(one.status for one in await asyncio.gather(*tasks))


@pytest.mark.sweep
@pytest.mark.parametrize(
    "headers",
    [
        {},
        {"Idempotency-Key": "k"},
        {"Accept": "*/*"},
        {"X-Nodestate-Index-Cluster": "*"},
        {"Idempotency-Key": "k", "Accept": "*/*"},
    ],
)
async def test_a_write_waits_behind_writes_that_succeed_for_up_to_25_seconds(
    api, headers
):
    assert await statuses_on_a_slow_disk(api, 9, headers) == {200: 9, 503: 1}


async def test_a_queued_write_of_our_client_is_refused_before_its_timeout_even_without_a_key(
    api,
):
    tasks = [await stall(api), await queued(api, write(api))]
    async with Client(f"127.0.0.1:{api.port}", retries=ONCE) as client:
        keyless = await queued(api, client.acl.bootstrap())
        await let_one_succeed(api, 3)
        await api.clock.step(1)

        assert api.gauge(QUEUED) == 0
        with pytest.raises(ResponseError) as refusal:
            await keyless

    assert (refusal.value.status, refusal.value.outcome) == (503, "none")
    await reasons_after(api, *tasks)


@pytest.mark.parametrize("limit", ["connections_max", "connections_per_address_max"])
async def test_overdue_writes_leave_room_for_other_connections(make_api, limit):
    api = await make_api(**{limit: 16})
    tasks = [await stall(api)]
    tasks += [await queued(api, write(api)) for _ in range(15)]
    await let_one_succeed(api, 3)

    await api.clock.step(1)

    api.proposer.gate.set()
    assert {one.status for one in await asyncio.gather(*tasks)} == {200, 503}


async def test_an_overdue_write_gets_its_error_once_the_disk_stalls(api):
    tasks = [await stall(api), await queued(api, write(api))]
    last = await queued(api, write(api))
    await let_one_succeed(api, 2.5)

    await api.clock.step(3.9)
    assert api.gauge(QUEUED) == 1
    await api.clock.step(0.1)

    assert api.gauge(QUEUED) == 0
    assert (await last).outcome == "none"
    await reasons_after(api, *tasks)


async def test_the_newest_queued_write_goes_first_while_any_write_has_waited_too_long(
    api,
):
    """Behind a proxy that hides hang-ups, the callers of the overdue writes may have left."""
    tasks = [await stall(api)]
    tasks += [await queued(api, write(api, reason)) for reason in "abcd"]
    for _ in range(3):
        await let_one_succeed(api, 3)
    tasks += [await queued(api, write(api, "new"))]

    assert await reasons_after(api, *tasks) == ["first", "a", "d", "c", "new", "b"]


async def test_a_request_that_has_waited_is_freed_without_the_cycle_collector(api):
    tasks = [await stall(api), await queued(api, write(api))]
    requests = [weakref.ref(one._current_request) for one in api.server.connections]
    gc.disable()
    try:
        await reasons_after(api, *tasks)
        await api.until(lambda: not api.server.connection_count)
        await api.clock.step(5)

        assert [one() for one in requests] == [None, None]
    finally:
        gc.enable()


async def test_without_a_leader_no_write_waits_behind_another(api):
    api.leadership.leader_id = None
    writes = asyncio.gather(*(write(api) for _ in range(3)))
    await api.until(lambda: api.services.polling_count == 3)

    await api.clock.step(api.services.config.propose_timeout_s)

    assert {one.text for one in await writes} == {"No cluster leader"}


async def test_a_write_that_waits_while_the_leader_is_lost_is_told_so(api):
    first = await stall(api)
    waiting = await queued(api, write(api))
    api.leadership.leader_id = None

    await api.clock.step(api.services.config.propose_timeout_s)

    api.proposer.gate.set()
    await first
    assert (await waiting).text == "No cluster leader"


async def test_a_stopping_server_refuses_the_requests_that_wait(api):
    first = await stall(api)
    waiting = await queued(api, write(api))

    stopping = asyncio.create_task(api.server.shutdown(DEADLINE_S))

    answer = await waiting
    assert (answer.status, answer.outcome) == (503, "none")
    assert await reasons_after(api, first) == ["first"]
    await stopping


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("PUT", f"{NODE_PATH}/heartbeat", {"SecretID": SECRET}),
        ("PUT", "/v1/nodes/heartbeat", {"Ready": ["a"]}),
        ("PUT", "/v1/var/a?lock-renew", {}),
        ("PUT", f"{NODE_PATH}/allocations", {"SecretID": SECRET}),
        ("PUT", f"{NODE_PATH}/condition/disk", {}),
        ("PUT", "/v1/nodes", {}),
        ("PUT", "/v1/search", {"Context": "nodes"}),
        ("GET", "/v1/agent/health", None),
        ("GET", "/v1/nodes?filter=Name==a", None),
    ],
)
async def test_other_kinds_of_request_overtake_queued_writes(api, method, path, body):
    tasks = [await stall(api), await queued(api, write(api))]

    assert (await api.ask(method, path, body)).status in {200, 400}

    assert api.gauge(QUEUED) == 1
    await reasons_after(api, *tasks)


async def test_a_slow_body_a_blocking_query_and_a_stream_hold_no_gate_slot(api):
    index = (await api.register()).index
    begun = [
        request_bytes("PUT", f"{NODE_PATH}/drain", {"DrainSpec": {}})[:-1],
        request_bytes("GET", f"/v1/nodes?filter=Name==a&index={index}"),
        request_bytes("GET", "/v1/event/stream"),
    ]
    async with AsyncExitStack() as stack:
        for request in begun:
            _, writer = await stack.enter_async_context(api.connected())
            writer.write(request)
        await api.until(
            lambda: api.services.waiting_count and api.services.stream_count
        )

        assert (await write(api)).status == 200
        assert (await api.get("/v1/nodes?filter=Name==b")).status == 200


@pytest.mark.parametrize(
    "costly", ['Name matches "slow"', "any Meta as k { k == slow }"]
)
async def test_a_costly_filter_delays_no_cheap_filter_and_ends_when_its_caller_leaves(
    api, monkeypatch, costly
):
    running = []

    async def update(_self, _view, selection):
        if "slow" in selection.filter:
            running.append(selection.filter)
            await asyncio.Event().wait()

    monkeypatch.setattr(KeptFilters, "update", update)
    monkeypatch.setattr(lists, "SHORT_STEPS_MAX", -1)  # even an empty table is scanned
    path = f"/v1/nodes?filter={quote(costly)}"
    slow = asyncio.create_task(api.get(path))
    await api.until(lambda: running)
    alike = await queued(api, api.get(path.replace("slow", "next")))

    assert (await api.get("/v1/nodes?filter=Name==a")).status == 200
    slow.cancel()
    assert (await alike).status == 200


@pytest.fixture(
    params=[
        ("/v1/jobs?filter=ID==a", TableLists, "page"),
        ("/v1/service/web?filter=ID==a", registry, "instances_matching"),
    ],
    ids=["table", "service"],
)
def slow_list(request, monkeypatch):
    """A filtered list whose making waits for `may_end`; `makers` are the tasks that began it."""
    path, owner, name = request.param
    slow = SimpleNamespace(path=path, makers=[], may_end=asyncio.Event())
    make = getattr(owner, name)

    async def make_slowly(*arguments):
        slow.makers.append(asyncio.current_task())
        await slow.may_end.wait()
        return await make(*arguments)

    monkeypatch.setattr(owner, name, make_slowly)
    monkeypatch.setattr(lists, "SHORT_STEPS_MAX", -1)  # even an empty table is scanned
    monkeypatch.setattr(request_kinds, "LISTS_AT_ONCE_MAX", 2)
    yield slow
    slow.may_end.set()


async def arrived(api, path):
    asking = asyncio.create_task(api.get(path))
    for _ in range(50):
        await asyncio.sleep(0)
    return asking


async def hang_up(api, asking):
    before = api.server.connection_count
    asking.cancel()
    await api.until(lambda: api.server.connection_count < before)


async def test_identical_lists_share_one_computation_that_outlasts_its_first_caller(
    api, slow_list
):
    first, *others = [await arrived(api, slow_list.path) for _ in range(5)]
    assert api.gauge(QUEUED) == 0

    await hang_up(api, first)
    slow_list.may_end.set()

    assert {one.status for one in await asyncio.gather(*others)} == {200}
    assert len(slow_list.makers) == 1


async def test_a_lists_computation_is_canceled_when_its_last_caller_leaves(
    api, slow_list
):
    *same, other, last = [await arrived(api, slow_list.path + end) for end in "aabc"]
    assert api.gauge(QUEUED) == 1

    for asking in same:
        await hang_up(api, asking)

    await api.until(lambda: len(slow_list.makers) == 3)
    assert slow_list.makers[0].cancelled()
    slow_list.may_end.set()
    await asyncio.gather(other, last)


async def test_no_list_is_begun_for_a_caller_who_left_during_an_earlier_wait(
    api, slow_list
):
    async with api.services.long_filters:
        await hang_up(api, await arrived(api, slow_list.path + 200 * "a"))
    slow_list.may_end.set()

    await api.get(slow_list.path + 200 * "b")

    assert len(slow_list.makers) == 1


@pytest.mark.parametrize(
    ("start", "name"),
    [
        (b"PUT /v1/var/a?lock-renew HTTP/1.1\r\n", "heartbeats"),
        (b"PUT /v1/var/a HTTP/1.1\r\n", "writes"),
        (b"GET /v1/agent/health HTTP/1.1\r\n", "health checks"),
        (b"GET /%ff?%=& HTTP/1.1\r\n", "others"),
        (b"\x16\x03\xff", "others"),
    ],
)
async def test_a_connections_first_bytes_choose_its_queue_by_kind_of_request(
    api, start, name
):
    assert api.server.arrivals._gates.kind_of_start(start).name == name
