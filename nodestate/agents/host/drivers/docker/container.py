"""One run of a Docker task as the agent sees it: a container that has been started."""

import asyncio
import signal
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from typing import Any, Final

from nodestate.agents.host.drivers.docker.commands import ContainerCommand, executing
from nodestate.agents.host.drivers.docker.engine import Engine, EngineError
from nodestate.agents.host.drivers.docker.logs import ContainerLog
from nodestate.agents.host.drivers.docker.plan import config_of, shared_network
from nodestate.agents.host.drivers.interface import Exit, StartRequest
from nodestate.agents.host.launch import LaunchError
from nodestate.agents.host.supervisor import Launch
from nodestate.agents.host.threads import WRITERS
from nodestate.agents.services import AUTO_MODE, INNER_ADDRESS, INNER_PORT
from nodestate.clock import Clock
from nodestate.model.text import parse_rfc3339
from nodestate.wire.agent_proxy import CpuStats, MemoryStats, ResourceUsage

RETRY_S: Final = 1.0
LOG_END_S_MAX: Final = 10.0
"""Longest wait for output after the container exits."""
STATS_S_MAX: Final = 10.0
ANSWER_S_MAX: Final = 2.0
"""How long Docker may take to describe a container before it counts as not answering. A failed
script may then be Docker's fault."""
DAEMON_LABEL: Final = "nodestate.daemon_start"

_CUT_SHORT: Final = (
    "Docker was restarted and may have stopped the task; exit code 0 does not count"
)


class Container:
    """One run of a Docker task: a started container. Implements `interface.Run`.

    The container counts as running until Docker reports its end, however long Docker does not
    answer.

    `starting` is the lock under which the allocation's containers start. While another task holds
    it, this container may be paused and must stay so. Docker resumes a container that is sent a
    signal, so signals wait for the lock.
    """

    def __init__(
        self,
        engine: Engine,
        id_: str,
        start: StartRequest,
        starting: asyncio.Lock,
        clock: Clock,
    ) -> None:
        self.id = id_
        self.has_ended = False
        self._engine = engine
        self._path = f"/containers/{id_}"
        self._start = start
        self._starting = starting
        self._clock = clock
        self._calls: set[asyncio.Task[Any]] = set()
        self._asking: asyncio.Task[float] | None = None
        self._signalled_ns = 0

    def send_signal(self, number: int) -> None:
        self._spawn(self._signal(number))

    def ask_to_stop(self, number: int | None) -> None:
        self._asking = self._spawn(self._ask_to_stop(number))

    def withdraw_stop(self) -> bool:
        # `_kill` waits for `_asking`, and so is cancelled with it.
        asking = self._asking
        return asking is not None and not self._signalled_ns and asking.cancel()

    def kill(self) -> None:
        self._spawn(self._kill())

    def resume(self) -> None:
        """Undo a pause that an earlier agent may have left."""
        self._spawn(self._insist(self._resume))

    async def wait(self) -> Exit:
        exiting = self._spawn(self._exit())
        copying = self._spawn(self._copy_output(exiting))
        self._spawn(self._end_with_bridge())
        ended: Exit = await exiting
        await asyncio.wait([copying], timeout=LOG_END_S_MAX)
        is_early = not self._signalled_ns or 0 < ended.at_ns < self._signalled_ns
        return ended._replace(is_before_signal=is_early and self._asking is not None)

    async def outwait_silence(self) -> bool:
        show = partial(self._engine.call_if_there, "GET", f"{self._path}/json")
        with suppress(EngineError, TimeoutError):
            async with asyncio.timeout(ANSWER_S_MAX):
                await show()
            return False
        await self._insist(show)
        return True

    async def network_variables(self) -> dict[str, str]:
        found: dict[str, str] = {}
        with suppress(LaunchError):  # the node may have withdrawn a consent
            ports = config_of(self._start).port_map
            found = {INNER_PORT.format(x): str(ports[x]) for x in ports}
        await self._insist(partial(self._read_network, self.id, found))
        return found

    async def _read_network(self, id_: str, found: dict[str, str]) -> None:
        shown = await self._engine.call_if_there("GET", f"/containers/{id_}/json") or {}
        mode = shown.get("HostConfig", {}).get("NetworkMode", "")
        if mode.startswith("container:"):
            await self._read_network(mode.partition(":")[2], found)
        networks = shown.get("NetworkSettings", {}).get("Networks") or {}
        for name, network in networks.items():
            if network["IPAddress"] or name in ("host", "none"):
                found[INNER_ADDRESS] = network["IPAddress"]
                if name not in ("bridge", "host", "none") and id_ == self.id:
                    found[AUTO_MODE] = "driver"
                return

    async def measure(self, core_mhz: int, _: Clock, /) -> ResourceUsage:
        try:
            stats = await self._engine.call(
                "GET", f"{self._path}/stats", wait_s_max=STATS_S_MAX, stream="0"
            )
        except EngineError:
            stats = None
        return _usage(stats or {}, core_mhz)

    def executing(
        self, words: Sequence[str], _: Launch, /, *, has_tty: bool
    ) -> AbstractAsyncContextManager[ContainerCommand]:
        """Start a command in the container, with the container's user, directory and variables."""
        return executing(self._engine, self.id, self._starting, words, has_tty=has_tty)

    async def close(self) -> None:
        """Cancel all pending calls to Docker for this run; the container stays as it is."""
        for call in self._calls:
            call.cancel()
        await asyncio.gather(*self._calls, return_exceptions=True)

    def _spawn(self, call: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        task = asyncio.create_task(call)
        self._calls.add(task)
        task.add_done_callback(self._calls.discard)
        return task

    async def _signal(self, number: int) -> None:
        try:
            await self._send(f"{number:d}")
        except EngineError as error:
            self._start.note(f"The signal was not sent: {error}")

    async def _send(self, name: str) -> None:
        async with self._starting:
            await self._engine.call("POST", f"{self._path}/kill", signal=name)

    async def _ask_to_stop(self, number: int | None) -> float:
        """Send the stop signal; return the monotonic time when Docker accepted or refused it."""

        async def ask() -> None:
            shown = await self._engine.call("GET", f"{self._path}/json")
            name = number or shown["Config"].get("StopSignal") or "SIGTERM"
            self._signalled_ns = self._signalled_ns or self._clock.now_ns()
            await self._send(f"{name}")

        with suppress(EngineError):
            await answered(ask, self._clock)
        return self._clock.monotonic_s()

    async def _kill(self) -> None:
        if self._asking is None and await self.outwait_silence():
            # An earlier agent has begun the stop, and its signal may never have arrived.
            name = self._start.task.kill_signal.upper()
            self.ask_to_stop(signal.Signals.__members__.get(name))
        if self._asking is not None:
            # The kill timeout counts from when Docker has taken the signal.
            due_s = await self._asking + self._start.launch["kill_timeout_s"]
            await self._clock.sleep(due_s - self._clock.monotonic_s())
        # No need to hold `starting`: a killed container cannot create a symbolic link while another
        # container starts.
        await self._insist(partial(self._engine.call, "POST", f"{self._path}/kill"))

    async def _resume(self) -> None:
        async with self._starting:
            shown = await self._engine.call("GET", f"{self._path}/json")
            if shown["State"]["Status"] == "paused":
                await self._engine.call("POST", f"{self._path}/unpause")

    async def _insist(self, call: Callable[[], Awaitable[object]]) -> None:
        """Repeat a call until it succeeds, or until `close` cancels it."""
        while True:
            with suppress(EngineError):
                await call()
                return
            await self._clock.sleep(RETRY_S)

    async def _end_with_bridge(self) -> None:
        """Fail the run when the container that holds its group's bridge network ends.

        The task needs a restart then, because only a new container can join a new network.
        """
        network, config = shared_network(self._start), self._start.task.config or {}
        if not network or network.mode != "bridge" or config.get("network_mode"):
            return
        await self._insist(self._until_bridge_ends)

    async def _until_bridge_ends(self) -> None:
        own = await self._engine.call("GET", f"{self._path}/json")
        path = f"/containers/{own['HostConfig']['NetworkMode'].partition(':')[2]}"
        starts = set()
        while holder := await self._engine.call_if_there("GET", f"{path}/json"):
            starts.add(holder["State"]["StartedAt"])
            if not holder["State"]["Running"] or len(starts) > 1:
                break
            await self._engine.call("POST", f"{path}/wait", wait_s_max=None)
        own = await self._engine.call("GET", f"{self._path}/json")
        if own["State"]["Running"]:
            self._start.fail_run(
                "The container that holds the group's network has ended"
            )

    async def _exit(self) -> Exit:
        while True:
            try:
                await self._engine.call("POST", f"{self._path}/wait", wait_s_max=None)
                shown = await self._engine.call("GET", f"{self._path}/json")
                if not (state := shown["State"])["Running"]:
                    if state["ExitCode"] == 0 and await self._was_cut_short(shown):
                        self._start.note(_CUT_SHORT)
                        return Exit(-signal.SIGKILL)
                    at_ns = max(parse_rfc3339(state["FinishedAt"]), 0)
                    # Docker can miss an OOM kill just as the container starts or ends.
                    return Exit(state["ExitCode"], state["OOMKilled"], at_ns)
            except EngineError as error:
                if error.is_missing:  # somebody has removed it
                    return Exit(-signal.SIGKILL)
            await self._clock.sleep(RETRY_S)

    async def _was_cut_short(self, shown: dict[str, Any]) -> bool:
        """Say whether a shutdown of the Docker daemon may be what ended the container.

        A daemon that is told to stop refuses new connections before it stops containers. So only a
        daemon that was started later can report such an exit.
        """
        made_under = shown["Config"]["Labels"].get(DAEMON_LABEL)
        if not made_under or made_under == await self._engine.start_id():
            return False
        return not (await self._engine.call("GET", "/info")).get("LiveRestoreEnabled")

    async def _copy_output(self, exiting: asyncio.Task[Exit]) -> None:
        """Copy the container's output to the task's log files until the container exits.

        The output is read once more after the exit, since following it may miss the last lines.
        """
        if not self._start.launch["logs"]:
            return
        log = await WRITERS.run(ContainerLog, self._start.launch, self.id)
        while True:
            is_last = exiting.done()
            since_s = log.rewind()
            with suppress(EngineError):
                async for frames in self._engine.output(
                    self.id, since_s, follow=not is_last
                ):
                    await WRITERS.run(log.write, frames, self._clock.now_ns())
            if is_last:
                return
            await asyncio.wait([exiting], timeout=RETRY_S)


async def answered[T](call: Callable[[], Awaitable[T]], clock: Clock) -> T:
    """Repeat a call until Docker answers or refuses it; do not repeat it while being cancelled."""
    while True:
        try:
            return await call()
        except EngineError as error:
            if error.status or ((task := asyncio.current_task()) and task.cancelling()):
                raise
        await clock.sleep(RETRY_S)


async def first_of(wanted: asyncio.Task[Any], other: Awaitable[object]) -> bool:
    """Wait until `wanted` or `other` is done; cancel `other`, and say whether `wanted` is done."""
    waiting = asyncio.ensure_future(other)
    try:
        await asyncio.wait([wanted, waiting], return_when=asyncio.FIRST_COMPLETED)
    finally:
        waiting.cancel()
    return wanted.done()


def _usage(stats: dict[str, Any], core_mhz: int) -> ResourceUsage:
    """Compute a container's resource usage from Docker's stats, under cgroups v1 or v2."""
    now, before = (stats.get(key) or {} for key in ("cpu_stats", "precpu_stats"))
    all_cores_ns = now.get("system_cpu_usage", 0) - before.get("system_cpu_usage", 0)

    def percent(key: str) -> float:
        new, old = (one.get("cpu_usage", {}).get(key, 0) for one in (now, before))
        share = max(new - old, 0) / all_cores_ns if all_cores_ns > 0 else 0.0
        return float(100 * share * now.get("online_cpus", 1))

    memory, throttling = stats.get("memory_stats") or {}, now.get("throttling_data", {})
    parts = memory.get("stats") or {}
    return ResourceUsage(
        memory_stats=MemoryStats(
            rss=parts.get("rss", parts.get("anon", 0)),
            cache=parts.get("cache", parts.get("file", 0)),
            usage=memory.get("usage", 0),
            measured=("RSS", "Cache", "Usage"),
        ),
        cpu_stats=CpuStats(
            user_mode=percent("usage_in_usermode"),
            system_mode=percent("usage_in_kernelmode"),
            percent=percent("total_usage"),
            total_ticks=percent("total_usage") / 100 * core_mhz,
            throttled_periods=throttling.get("throttled_periods", 0),
            throttled_time=throttling.get("throttled_time", 0),
            measured=("Throttled Periods", "Throttled Time", "Percent"),
        ),
    )
