"""Tests how the client holds a lock: its count of the lease, and both context
managers on a real API.
"""

import asyncio
from types import SimpleNamespace

import pytest

from nodestate.client import Client, LockBusyError, LockLostError, SyncClient, SyncLock
from nodestate.client.locks import Lock, LockCalls
from nodestate.client.loop_thread import LoopThread
from nodestate.errors import OutcomeUnknownError, ResponseError, UnreachableError
from nodestate.model.outcome import LOCK_NOT_HELD, LOCKED
from nodestate.wire.variables import LockShown, VariableShown, VariableStub
from tests.fakes import FakeClock
from tests.scripted_server import Answer
from tests.server.api.conftest import running_api

HOUR_S = 3600


class Servers:
    """Answers each request after `takes_s`, with the next of `errors` if there is one."""

    def __init__(self, ttl_s=30, delay_s=15):
        self.clock, self.takes_s, self.errors, self.asked = FakeClock(), 0, [], []
        calls = LockCalls(*map(self._call, ("acquire", "renew", "release")), self._look)
        self.lock = Lock("a", calls, self.clock, ttl_s=ttl_s, delay_s=delay_s)

    def _call(self, name):
        async def call(argument):
            self.asked.append((name, argument))
            await self.clock.sleep(self.takes_s)
            if self.errors:
                raise self.errors.pop(0)
            return VariableShown(lock=LockShown(id="id", index=7))

        return call

    def _look(self, query):
        raise ResponseError(403, "Permission denied")

    async def holding(self, seconds=0):
        async def hold():
            async with self.lock:
                await asyncio.Event().wait()

        task = asyncio.create_task(hold())
        await self.clock.step(seconds)
        return task


async def test_a_lock_is_renewed_and_released_when_its_task_is_cancelled():
    servers = Servers()
    task = await servers.holding(95)
    assert (servers.lock.is_held, servers.lock.index) == (True, 7)

    task.cancel()
    await asyncio.wait([task])

    names = [name for name, _ in servers.asked]
    assert names == ["acquire", *["renew"] * 9, "release"]
    assert (task.cancelled(), servers.lock.is_held) == (True, False)


@pytest.mark.parametrize(("delay_s", "lease_s"), [(15, 30), (0, 27)])
@pytest.mark.parametrize("renews", [False, True])
async def test_the_lease_counts_from_before_the_request(delay_s, lease_s, renews):
    servers = Servers(delay_s=delay_s)
    servers.takes_s = 4
    task = await servers.holding(5 + 6 * renews)
    servers.takes_s = HOUR_S
    ends_s = lease_s + lease_s / 3 * renews

    await servers.clock.step(ends_s - 0.1 - servers.clock.monotonic_s())
    assert (task.done(), servers.lock.is_held) == (False, True)
    await servers.clock.step(0.2)

    assert task.done()
    assert isinstance(task.exception(), LockLostError)


async def test_failed_renewals_are_repeated_while_the_lease_lasts():
    servers = Servers()
    task = await servers.holding(1)
    servers.errors = [UnreachableError("gone"), ResponseError(403, "not yet")] * 20

    await servers.clock.step(60)

    assert (servers.errors, task.done()) == ([], False)
    task.cancel()
    await asyncio.wait([task])


async def test_a_refused_renewal_ends_the_block_at_once():
    servers = Servers()
    task = await servers.holding(1)
    servers.errors = [ResponseError(409, LOCK_NOT_HELD)]

    await servers.clock.step(9.1)

    assert task.done()
    assert LOCK_NOT_HELD in str(task.exception())


async def test_after_a_pause_the_lock_is_lost_before_anything_else_runs():
    servers = Servers()

    async def work():
        async with servers.lock as lock:
            servers.clock.pause(31)
            assert not lock.is_held

    with pytest.raises(LockLostError):
        await work()


async def test_a_renewal_answered_after_the_lease_ended_does_not_regain_the_lock():
    servers = Servers()
    await servers.lock.acquire()
    servers.takes_s = 0.1
    await servers.clock.step(10.05)

    servers.clock.pause(21)
    await servers.clock.step(0)

    assert not servers.lock.is_held


async def test_a_slow_acquisition_is_renewed_before_the_block_begins():
    servers = Servers()
    servers.takes_s = 29
    acquiring = asyncio.create_task(servers.lock.acquire())
    await servers.clock.step(1)
    servers.takes_s = 1

    await servers.clock.step(29)
    await acquiring

    assert servers.lock.remaining_s == 29
    servers.takes_s = 0
    await servers.lock.release()


async def test_a_contender_that_may_not_watch_polls_and_resolves_an_unknown_outcome():
    servers = Servers()
    unknown = OutcomeUnknownError("?", idempotency_key="k")
    servers.errors = [unknown, ResponseError(409, LOCKED)]
    with pytest.raises(OutcomeUnknownError):
        await servers.lock.acquire()

    acquiring = asyncio.create_task(servers.lock.acquire())
    await servers.clock.step(0.9)
    assert not acquiring.done()
    await servers.clock.step(0.2)

    assert [key for _, key in servers.asked] == ["", "k", ""]
    await servers.lock.release()


@pytest.mark.parametrize("write_every_s", [4, 99])
async def test_a_contender_that_watches_gives_up_when_its_wait_is_over(write_every_s):
    clock = FakeClock()

    async def refuse(_):
        raise ResponseError(409, LOCKED)

    def list_locked(query):
        async def answer():
            await clock.sleep(min(query.wait_s, write_every_s) if query.index else 0)
            locked = VariableStub(path="a", lock=LockShown(index=7))
            return SimpleNamespace(value=[locked], index=7)

        return SimpleNamespace(answer=answer)

    calls = LockCalls(refuse, refuse, refuse, list_locked)
    lock = Lock("a", calls, clock, ttl_s=30, delay_s=15, wait_s=5)
    acquiring = asyncio.create_task(lock.acquire())

    await clock.step(4.9)
    assert not acquiring.done()
    await clock.step(0.2)

    assert acquiring.done()
    assert isinstance(acquiring.exception(), LockBusyError)


def test_a_blocking_holder_is_woken_and_told_of_the_loss():
    servers, loop = Servers(), LoopThread()

    def work():
        with SyncLock(loop, servers.lock) as lock:
            assert not lock.wait_until_lost(0)
            servers.errors = [ResponseError(409, LOCK_NOT_HELD)]
            loop.run(servers.clock.step(11))
            assert lock.wait_until_lost()
            assert lock._ended.is_set()

    with pytest.raises(LockLostError):
        work()
    loop.stop()


def test_a_blocking_holder_releases_the_lock():
    servers, loop = Servers(), LoopThread()

    with SyncLock(loop, servers.lock):
        pass

    loop.stop()
    assert servers.asked == [("acquire", ""), ("release", "id")]


async def test_acquiring_a_lock_fails_if_the_server_answers_without_a_lock(
    client, scripted
):
    scripted.on("/v1/var/a", Answer({"Path": "a"}))

    with pytest.raises(ResponseError, match="without a lock"):
        await client.variables.acquire_lock("a")


async def test_a_contender_gets_the_lock_when_it_is_released():
    async with running_api() as api, Client(f"127.0.0.1:{api.port}") as client:
        variables = client.variables

        def contend():
            with (
                SyncClient(client.addresses) as other,
                other.variables.lock("/a/", ttl_s=HOUR_S, poll_s=HOUR_S) as lock,
            ):
                other.variables.delete("a", lock_id=lock.id)
                return lock.index

        async with variables.lock("a", ttl_s=HOUR_S, items={"k": "1"}) as first:
            with pytest.raises(LockBusyError):
                await variables.lock("a", wait_s=0).acquire()
            with pytest.raises(ResponseError, match=LOCKED):
                await variables.put("a", {"k": "2"}, cas=first.index)
            await variables.put("a", {"k": "3"}, lock_id=first.id)
            await variables.renew_lock("a", first.id)
            second = asyncio.create_task(asyncio.to_thread(contend))
            await api.until_waiting()

        assert await second > first.index
        assert await variables.list() == []
