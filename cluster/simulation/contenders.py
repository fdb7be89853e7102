"""Simulated clients that compete for locks on variables.

These contenders acquire a lock, renew it, write, pause, and release the lock or die. They record
the servers' answers, which `cluster.checkers.locks` checks. A contender keeps acting as the holder
after its lease has ended, like a process that was frozen, until a server refuses it.
"""

import asyncio
import itertools
from http import HTTPStatus
from typing import Any, Final, NamedTuple

import msgspec

from cluster.checkers.locks import FREED, Tenure
from cluster.simulation.stage import SimulatedStage
from cluster.stage import LEADER
from cluster.workload.agents import MS
from cluster.workload.operations import Contend
from nodestate.model.outcome import LOCK_NOT_HELD, LOCKED
from nodestate.server.api.locks import ACQUIRE, RELEASE, RENEW

WRITE: Final = ""
PATIENCE_S: Final = 0.6
"""How long a contender waits before it asks the next server. The first request may still take
effect."""
ATTEMPTS_MAX: Final = 6
AGAIN_S: Final = 0.15
FREE_SLACK_S: Final = 2.0
"""How much longer than two TTLs plus its lock delay a lock may take to become free, if the leader
stays the same."""
TERMS_MAX: Final = 5
"""How many leaders in turn get the time to free a lock after the faults."""
_REFUSALS: Final = frozenset({LOCKED, LOCK_NOT_HELD})


class _Told(NamedTuple):
    """A server's definite answer, and when the request that it answers was sent."""

    sent_ns: int
    at_index: int
    shown: dict[str, Any]

    @property
    def is_done(self) -> bool:
        return bool(self.shown)


class Contenders:
    """All clients that compete for locks in one run; `tenures` records each holding of a lock."""

    def __init__(self, stage: SimulatedStage) -> None:
        self.tenures: list[Tenure] = []
        self._stage = stage
        self._steps: list[Contend] = []
        self._lives: list[asyncio.Task[None]] = []
        self._requests: list[asyncio.Task[None]] = []

    def take(self, step: Contend) -> None:
        self._steps.append(step)
        self._lives.append(self._stage.begin(self._contender(step).live()))

    def _contender(self, step: Contend) -> _Contender:
        return _Contender(self._stage, step, self.tenures, self._requests)

    async def demand_freedom(self) -> None:
        """Let all contenders die, and check that a newcomer gets each lock in time."""
        if not self._steps:
            return
        for life in self._lives:
            life.cancel()
        await asyncio.wait([*self._lives, *self._requests])
        paths = sorted({one.path for one in self._steps})
        await asyncio.gather(*map(self._demand_lock, paths))

    async def _demand_lock(self, path: str) -> None:
        steps = [one for one in self._steps if one.path == path]
        wait_ms = max(2 * one.ttl_ms + one.delay_ms for one in steps)
        wait_ms += int(FREE_SLACK_S * 1000)
        judge = self._stage.cluster.judge
        for number in range(1, TERMS_MAX + 1):
            elections = judge.counts["elections"]
            last = Contend(
                at_ms=0,
                op=-number,
                server=LEADER,
                path=path,
                ttl_ms=steps[0].ttl_ms,
                delay_ms=0,
                wait_ms=wait_ms,
            )
            newcomer = self._contender(last)
            await newcomer.live()
            if newcomer.lock_id:
                return
            if judge.counts["elections"] == elections:
                break
        judge.blame(FREED, f"{path} is still locked {wait_ms} ms after its last holder")


class _Contender:
    """One client that competes for a lock; it stays with a server until a request fails."""

    def __init__(
        self,
        stage: SimulatedStage,
        step: Contend,
        tenures: list[Tenure],
        requests: list[asyncio.Task[None]],
    ) -> None:
        self._stage = stage
        self._step = step
        self._tenures = tenures
        self._requests = requests
        self._count = stage.cluster.judge.count
        self._server = next(iter(stage.find(step.server)), stage.names[0])
        self._numbers = itertools.count(1)
        self.lock_id = ""

    async def live(self) -> None:
        step, now = self._step, self._stage.now
        tenure = await self._acquire()
        if tenure is None:
            return
        until_ns = now() + step.hold_ms * MS
        while now() < until_ns and await self._write(tenure):
            await asyncio.sleep(step.renew_ms / 1000)
            await self._renew(tenure)
        if step.pause_ms:
            await asyncio.sleep(step.pause_ms / 1000)
            self._count("lock holders paused")
            await self._renew(tenure)
            await self._write(tenure)
        if step.dies:
            self._count("lock holders died")
            return
        tenure.released_ns = now()
        told = await self._ask(RELEASE, tenure)
        if told is not None and told.is_done:
            tenure.lost_ns = min(tenure.lost_ns, now())
            await self._write(tenure)

    async def _acquire(self) -> Tenure | None:
        """Try to acquire the lock until the step's `wait_ms` have passed; `None` if that fails."""
        step, now = self._step, self._stage.now
        until_ns = now() + step.wait_ms * MS
        tenure = Tenure(f"c{step.op}", step.path, step.ttl_ms * MS, step.delay_ms * MS)
        while True:
            told = await self._ask(ACQUIRE, tenure)
            if told is not None and told.is_done:
                self.lock_id = told.shown["Lock"]["ID"]
                tenure.fence, tenure.index = told.shown["Lock"]["Index"], told.at_index
                tenure.renewed_ns = told.sent_ns
                tenure.granted_ns = now()
                self._tenures.append(tenure)
                return tenure
            if now() >= until_ns:
                return None
            await asyncio.sleep(AGAIN_S)

    async def _renew(self, tenure: Tenure) -> None:
        told = await self._ask_as_holder(RENEW, tenure)
        if told is not None and told.is_done:
            tenure.renewed_ns = told.sent_ns
            tenure.renewed_fences.add(told.shown["Lock"]["Index"])

    async def _write(self, tenure: Tenure) -> bool:
        """Write under the lock; return false if that is refused."""
        told = await self._ask_as_holder(WRITE, tenure)
        if told is not None and told.is_done:
            tenure.writes.append((told.sent_ns, told.at_index))
        return told is None or told.is_done

    async def _ask_as_holder(self, verb: str, tenure: Tenure) -> _Told | None:
        told = await self._ask(verb, tenure)
        if told is not None and not told.is_done:
            tenure.lost_ns = min(tenure.lost_ns, self._stage.now())
        return told

    async def _ask(self, verb: str, tenure: Tenure) -> _Told | None:
        """Send a request to one server after the other, until one answers it."""
        step, stage = self._step, self._stage
        name = f"{tenure.holder}-{next(self._numbers)}"
        lock = {
            "ID": self.lock_id,
            "TTL": f"{step.ttl_ms}ms",
            "LockDelay": f"{step.delay_ms}ms",
        }
        items = {"Items": {"by": name}} if verb in {ACQUIRE, WRITE} else {}
        body = msgspec.json.encode({"Lock": lock, **items})
        key, first_ns = name if step.has_keys else "", stage.now()
        for attempt in range(ATTEMPTS_MAX):
            if attempt:
                self._count("lock requests repeated")
                following = stage.names.index(self._server) + 1
                self._server = stage.names[following % len(stage.names)]
                await asyncio.sleep(AGAIN_S)
            # A retried write may be answered with the outcome of the first attempt, so its time is
            # that of the first attempt. A lease counts from the attempt that was answered, as it
            # would for any HTTP client.
            sent_ns = first_ns if verb == WRITE else stage.now()
            status, index, content = await self._send(verb, body, key)
            name = verb or "lock-write"
            if status == HTTPStatus.OK:
                self._count(f"{name} done")
                return _Told(sent_ns, index, msgspec.json.decode(content))
            if status == HTTPStatus.CONFLICT and content.decode() in _REFUSALS:
                self._count(f"{name} refused")
                return _Told(sent_ns, 0, {})
            assert status != HTTPStatus.BAD_REQUEST, content
        return None

    async def _send(self, verb: str, body: bytes, key: str) -> tuple[int, int, bytes]:
        answer: tuple[int, int, bytes] = HTTPStatus.GATEWAY_TIMEOUT, 0, b""
        server, sender = self._server, self._stage.sender

        async def send() -> None:
            nonlocal answer
            answer = await sender.send_lock(server, self._step.path, verb, body, key)

        self._requests.append(request := self._stage.begin(send()))
        await asyncio.wait([request], timeout=PATIENCE_S)
        return answer
