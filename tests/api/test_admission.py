"""A burst of requests is spread over turns of the event loop, so that Raft and pings go on."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack

import pytest

from nodestate.api.admission import TURN_S_MAX, WAITING_PER_TURN, Admission
from nodestate.api.middleware import Middleware
from tests.api.conftest import NODE_PATH, SECRET, read_answer, request_bytes

CLIENTS = 3 * WAITING_PER_TURN + 1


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
    monkeypatch.delattr(Admission, "wait")

    counts = await send_burst(api, monkeypatch, TURN_S_MAX / CLIENTS / 2)

    assert sum(counts) == CLIENTS


async def test_each_turn_has_its_own_time():
    admission = Admission()
    assert not admission.is_turn_full(0)
    assert admission.is_turn_full(2 * TURN_S_MAX)

    await asyncio.sleep(0)

    assert not admission.is_turn_full(2 * TURN_S_MAX)


async def test_requests_keep_their_order_even_if_one_is_cancelled():
    admission = Admission()
    admitted = []

    async def wait(number):
        await admission.wait()
        admitted.append(number)

    first, *others = [asyncio.create_task(wait(n)) for n in range(CLIENTS)]
    await asyncio.sleep(0)
    first.cancel()
    assert admission.is_turn_full(0)
    await asyncio.gather(*others)

    assert admitted == list(range(1, CLIENTS))
    assert not admission.is_turn_full(0)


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

    monkeypatch.setattr(Admission, "is_turn_full", lambda *_: True)
    monkeypatch.setattr(Admission, "wait", wait_until_gone)
    monkeypatch.setattr(Middleware, "_answer", note_answer)
    async with api.connected() as (_, writer):
        writer.write(request_bytes(method, path))
        await api.until(lambda: steps)
    await api.until(lambda: "admitted" in steps)

    assert ("carried out" in steps) == is_carried_out


@pytest.mark.parametrize("path", [f"{NODE_PATH}/heartbeat", "/v1/nodes/heartbeat"])
async def test_a_heartbeat_does_not_wait_behind_other_requests(api, monkeypatch, path):
    queues = []
    monkeypatch.setattr(Admission, "is_turn_full", lambda one, _: queues.append(one))

    await api.get("/v1/nodes")
    await api.put("/v1/var/heartbeat", {})
    await api.put(path, {"SecretID": SECRET})

    of_read, of_write, of_heartbeat = queues
    assert of_write is of_read
    assert of_heartbeat is not of_read


def put_requests_off(monkeypatch, meanwhile):
    async def wait(_):
        meanwhile()

    monkeypatch.setattr(Admission, "is_turn_full", lambda *_: True)
    monkeypatch.setattr(Admission, "wait", wait)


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
