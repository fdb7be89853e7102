"""Runs a command in a running container, for `alloc exec` or for a script.

Docker cannot kill such a command, so the agent kills it, by the pid that Docker reports.
"""

import asyncio
import os
import signal
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import (
    AsyncExitStack,
    asynccontextmanager,
    closing,
    contextmanager,
    suppress,
)
from pathlib import Path
from typing import Any, Final

import psutil

from nodestate.agents.host.drivers.docker.engine import Attachment, Engine, EngineError
from nodestate.agents.host.drivers.sessions import KILL_ROUNDS_MAX
from nodestate.errors import RpcError

POLL_S: Final = 0.02
STATE_S_MAX: Final = 30.0
"""Longest wait for Docker to say that a command has started, or how it has ended."""
KILL_S_MAX: Final = 5.0
KILLED: Final = 128 + signal.SIGKILL


class ContainerCommand:
    """A command that Docker has started. Every failure is an `RpcError`."""

    def __init__(
        self, engine: Engine, container: str, path: str, streams: Attachment
    ) -> None:
        self._streams = streams
        self._engine = engine
        self._container = container
        self._path = path
        self._is_cut_off = False

    async def write(self, data: bytes, /) -> None:
        await self._streams.write(data)

    def close_input(self) -> None:
        self._streams.close_input()

    async def output(self) -> AsyncIterator[tuple[int, bytes]]:
        with _as_rpc_error():
            async for piece in self._streams.output():
                yield piece

    def end(self) -> None:
        self._is_cut_off = True
        self._streams.end()

    async def resize(self, height: int, width: int) -> None:
        with suppress(EngineError):  # it may have ended
            path = f"{self._path}/resize"
            await self._engine.call("POST", path, h=f"{height:d}", w=f"{width:d}")

    async def until_started(self) -> Any:
        return await self._state_when(
            lambda one: one["Pid"] or one["ExitCode"] is not None
        )

    async def kill(self) -> None:
        """Kill the command and its processes, unless the command has exited already.

        Processes that an exited command has left behind are spared: a script may restart a daemon.
        """
        with suppress(EngineError, TimeoutError):
            async with asyncio.timeout(KILL_S_MAX):
                state = await self.until_started()
            if state["ExitCode"] is None:
                await asyncio.to_thread(_kill_session, state["Pid"], self._container)

    async def exit_code(self) -> int:
        if self._is_cut_off:
            await self.kill()
        with _as_rpc_error():
            state = await self._state_when(lambda one: one["ExitCode"] is not None)
        return int(state["ExitCode"])

    async def _state_when(self, is_so: Callable[[Any], object]) -> Any:
        try:
            async with asyncio.timeout(STATE_S_MAX):
                while True:
                    state = await self._engine.call("GET", f"{self._path}/json")
                    if is_so(state):
                        return state
                    await asyncio.sleep(POLL_S)
        except TimeoutError:
            raise EngineError("Docker does not say what became of it") from None
        except EngineError as error:
            if error.is_missing:  # it was removed with its container
                return {"ExitCode": KILLED}
            raise


@asynccontextmanager
async def executing(
    engine: Engine,
    container: str,
    starting: asyncio.Lock,
    words: Sequence[str],
    *,
    has_tty: bool,
) -> AsyncIterator[ContainerCommand]:
    """Start a command in a container; leaving the context kills the command if it still runs.

    The start holds the lock `starting`. While another task holds that lock the container may be
    paused, and Docker starts no command in a paused container.
    """
    body = dict.fromkeys(("AttachStdin", "AttachStdout", "AttachStderr"), True)
    with _as_rpc_error(), closing(Attachment(has_tty=has_tty)) as streams:
        async with AsyncExitStack() as ending:
            async with starting:
                created = await engine.call(
                    "POST",
                    f"/containers/{container}/exec",
                    {**body, "Cmd": words, "Tty": has_tty},
                )
                path = f"/exec/{created['Id']}"
                command = ContainerCommand(engine, container, path, streams)
                ending.push_async_callback(command.kill)
                await engine.attach(f"{path}/start", streams)
                await command.until_started()
            yield command


def _kill_session(session: int, container: str) -> None:
    """Kill a session and its descendants; in rounds, since a process may fork meanwhile."""
    killed: set[psutil.Process] = set()
    for _ in range(KILL_ROUNDS_MAX):
        found: set[psutil.Process] = set()
        for pid in psutil.pids():
            with suppress(OSError, psutil.Error):
                if os.getsid(pid) != session or (one := psutil.Process(pid)) in found:
                    continue
                # If the daemon is in another pid namespace, the pid means an unrelated process
                # here.
                if container.encode() in Path(f"/proc/{pid}/cgroup").read_bytes():
                    found |= {one, *one.children(recursive=True)}
        if found <= killed:
            return
        for one in found - killed:
            with suppress(psutil.Error):
                one.kill()
        killed |= found


@contextmanager
def _as_rpc_error() -> Iterator[None]:
    try:
        yield
    except EngineError as error:
        raise RpcError(f"exec in the container failed: {error}") from None
