"""A burst of requests is spread over turns of the event loop, so that Raft and pings go on."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack

import pytest

from nodestate.api import request_queue
from nodestate.api.middleware import Middleware
from nodestate.api.request_queue import TURN_S_MAX, WAITING_PER_TURN, RequestQueue
from tests.api.conftest import NODE_PATH, SECRET, read_answer, request_bytes

CLIENTS = 3 * WAITING_PER_TURN + 1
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


async def test_a_burst_of_slow_requests_is_answered_in_several_turns(api, monkeypatch):
    counts = await send_burst(api, monkeypatch, 2 * TURN_S_MAX)

    assert max(counts) <= WAITING_PER_TURN + 1


async def test_no_request_of_a_quick_burst_waits(api, monkeypatch):
    monkeypatch.delattr(RequestQueue, "wait")

    counts = await send_burst(api, monkeypatch, TURN_S_MAX / CLIENTS / 2)

    assert sum(counts) == CLIENTS


async def test_each_turn_has_its_own_time():
    queue = RequestQueue()
    assert not queue.is_turn_full(0)
    assert queue.is_turn_full(2 * TURN_S_MAX)

    await asyncio.sleep(0)

    assert not queue.is_turn_full(2 * TURN_S_MAX)


async def test_requests_keep_their_order_even_if_one_is_cancelled():
    queue = RequestQueue()
    admitted = []

    async def wait(number):
        await queue.wait()
        admitted.append(number)

    first, *others = [asyncio.create_task(wait(n)) for n in range(CLIENTS)]
    await asyncio.sleep(0)
    first.cancel()
    assert queue.is_turn_full(0)
    await asyncio.gather(*others)

    assert admitted == list(range(1, CLIENTS))
    assert not queue.is_turn_full(0)


@pytest.mark.parametrize(
    ("method", "path", "is_carried_out"),
    [("GET", NODE_PATH, False), ("PUT", f"{NODE_PATH}/purge", True)],
)
async def test_a_read_is_not_begun_if_its_client_has_gone_meanwhile(
    api, monkeypatch, method, path, is_carried_out
):
    steps = []
    answer = Middleware._answer

    async def wait_until_gone(_):
        steps.append("waits")
        await api.until(lambda: not api.gauge("nodestate_api_connections"))
        steps.append("admitted")

    def note_answer(*arguments):
        steps.append("carried out")
        return answer(*arguments)

    monkeypatch.setattr(RequestQueue, "is_turn_full", lambda *_: True)
    monkeypatch.setattr(RequestQueue, "wait", wait_until_gone)
    monkeypatch.setattr(Middleware, "_answer", note_answer)
    async with api.connected() as (_, writer):
        writer.write(request_bytes(method, path))
        await api.until(lambda: steps)
    await api.until(lambda: "admitted" in steps)

    assert ("carried out" in steps) == is_carried_out


@pytest.mark.parametrize(
    "path", [f"{NODE_PATH}/heartbeat", "/v1/nodes/heartbeat", "/v1/var/a?lock-renew"]
)
async def test_a_heartbeat_does_not_wait_behind_other_requests(api, monkeypatch, path):
    queues = []
    monkeypatch.setattr(RequestQueue, "is_turn_full", lambda one, _: queues.append(one))

    await api.get("/v1/nodes?lock-renew")
    await api.put("/v1/var/heartbeat?lock-acquire", {})
    await api.put("/v1/var/a?" + "&".join(["a=1"] * 1000), {})  # too many to be read
    await api.get("/v1/nothing")
    await api.put(path, {"SecretID": SECRET})

    of_read, *of_others, of_heartbeat = queues
    assert of_others == [of_read] * 3
    assert of_heartbeat is not of_read


def put_requests_off(monkeypatch, meanwhile):
    async def wait(_):
        meanwhile()

    monkeypatch.setattr(RequestQueue, "is_turn_full", lambda *_: True)
    monkeypatch.setattr(RequestQueue, "wait", wait)


async def test_the_wait_does_not_use_up_the_deadline_of_a_write(api, monkeypatch):
    deadlines_s = []
    propose = api.proposer.propose

    def note_deadline(command, **options):
        deadlines_s.append(options["deadline_s"])
        return propose(command, **options)

    monkeypatch.setattr(api.proposer, "propose", note_deadline)
    put_requests_off(monkeypatch, lambda: api.clock.pause(60))

    await api.register()

    assert deadlines_s == [api.services.config.propose_timeout_s]


async def test_a_stopping_server_refuses_the_requests_that_wait(api, monkeypatch):
    await api.register()
    put_requests_off(monkeypatch, api.services.stop)

    answer = await api.ask("PUT", f"{NODE_PATH}/purge")

    assert (answer.status, answer.outcome) == (503, "none")
    assert api.replica.state().nodes


async def test_a_full_queue_refuses_at_once_but_takes_heartbeats(make_api, monkeypatch):
    """A request stays queued when its client hangs up, so the connections are no bound."""

    async def ask_and_hang_up(path):
        before = api.gauge(QUEUED)
        async with api.connected() as (_, writer):
            writer.write(request_bytes("PUT", path))
            await api.until(lambda: api.gauge(QUEUED) == before + 1)
        await api.until(lambda: not api.gauge("nodestate_api_connections"))

    api = await make_api(connections_max=2)
    monkeypatch.setattr(RequestQueue, "is_turn_full", lambda *_: True)
    monkeypatch.setattr(request_queue, "WAITING_PER_TURN", 0)
    await ask_and_hang_up(f"{NODE_PATH}/evaluate")
    await ask_and_hang_up(f"{NODE_PATH}/evaluate")
    await ask_and_hang_up(f"{NODE_PATH}/heartbeat")

    refused = await api.ask("PUT", f"{NODE_PATH}/purge")

    assert (refused.status, refused.outcome) == (429, "none")
    assert "queued requests: at most 2 at once (connections_max)" in refused.text
    monkeypatch.undo()
    await api.until(lambda: not api.gauge(QUEUED))
