"""Answers the servers' calls: logs, files, stats, restart, signal and exec.

The calls arrive on the agent's WebSocket, in the protocol that Nomad's agents speak on their RPC
connection. The server has already checked the caller's permissions. A file is read one frame at a
time, when the stream has room, so a slow reader costs only one frame of memory.
"""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing, closing, suppress
from pathlib import Path
from typing import Any, Final

import msgspec
import structlog

from nodestate.agents.agent import NodeAgent
from nodestate.agents.host.allocation import HostAllocation
from nodestate.agents.host.cleaning import Collector
from nodestate.agents.host.drivers.commands import relay_command
from nodestate.agents.host.files import LOGS, AllocationFiles, MissingFileError
from nodestate.agents.host.handovers import Heirs
from nodestate.agents.host.metadata import Metadata
from nodestate.agents.host.threads import Threads
from nodestate.agents.host.usage import measure_host
from nodestate.clock import Clock
from nodestate.errors import NOT_OFFERED, RpcError
from nodestate.model.node import Record
from nodestate.rpc.codec import CALLS, STREAMING, Message, MessageStream
from nodestate.rpc.connection import Stream
from nodestate.wire.agent_proxy import (
    HEARTBEAT_S,
    AllocationStats,
    Frame,
    frame_payload,
)

FRAME_BYTES_MAX: Final = 64 << 10
POLL_S: Final = 0.25
"""How often a followed file is checked for more."""
STREAMS_MAX: Final = 128
"""How many streams of files, logs and commands are served at once."""
DISK_S_MAX: Final = 8.0
"""Longest wait for the disk, unless a file is followed; shorter than a server's wait."""

# Not `READERS`: a crowd of callers must not hold up the agent's own work.
_FILE_READERS: Final = Threads("call", 2)

_Frames = AsyncGenerator[Frame]

log = structlog.get_logger()


class _Asked(Record, frozen=True, kw_only=True):
    """The arguments of a call. One class serves all methods, and each reads the fields it needs."""

    alloc_id: str = ""
    task: str = ""
    task_name: str = ""
    all_tasks: bool = False
    signal: str = ""
    path: str = ""
    log_type: str = ""
    origin: str = "start"
    offset: int = 0
    limit: int = 0
    follow: bool = False
    plain_text: bool = False
    meta: dict[str, str | None] | None = None
    cmd: tuple[str, ...] = ()
    tty: bool = False
    alloc_ids: tuple[str, ...] = ()
    heir_ids: tuple[str, ...] = ()
    heir_node: str = ""
    tasks: tuple[str, ...] = ()
    page: int = 0


class Calls:
    """Serves the calls that servers make to this agent, one call for each stream."""

    def __init__(
        self,
        agent: NodeAgent,
        root: Path,
        metadata: Metadata,
        collector: Collector,
        clock: Clock,
    ) -> None:
        self._agent = agent
        self._root = root
        self._collector = collector
        self._metadata = metadata
        self._clock = clock
        self._stream_count = 0

    async def serve(self, stream: Stream) -> None:
        """Answer one call. Failures are logged and not raised, since they would end the agent."""
        task, messages = asyncio.current_task(), MessageStream(stream)
        assert task is not None

        def abandon() -> None:
            stream.on_end = None
            task.cancel()

        with closing(stream):
            try:
                kind = await stream.read(1)
                header = await messages.expect()
                asked = msgspec.convert(await messages.expect(), _Asked)
                if stream.has_ended:
                    return
                stream.on_end = abandon
                if kind == CALLS:
                    await self._answer(messages, header, asked)
                elif kind == STREAMING:
                    await self._stream(messages, header["Method"], asked)
            except ConnectionError:
                pass  # the caller has gone
            except Exception:
                log.exception("call failed")
            finally:
                stream.on_end = None

    def _work(self, asked: _Asked) -> HostAllocation:
        work = self._agent.machines.get(asked.alloc_id)
        if not isinstance(work, HostAllocation):
            raise RpcError(f'Unknown allocation "{asked.alloc_id}"')
        return work

    def _files(self, asked: _Asked) -> AllocationFiles:
        id_ = self._work(asked).assignment.id
        return AllocationFiles(self._root / id_)

    # Calls with one reply

    async def _answer(
        self, messages: MessageStream, header: Message, asked: _Asked
    ) -> None:
        try:
            reply = await self._reply(header["ServiceMethod"], asked)
        except RpcError as error:
            await messages.send({**header, "Error": str(error)}, {})
        else:
            await messages.send({**header, "Error": ""}, reply)

    async def _reply(self, method: str, asked: _Asked) -> dict[str, Any]:
        clock = self._clock
        core_mhz = int(self._agent.identity.node["Attributes"]["cpu.frequency"])
        match method:
            case "ClientStats.Stats":
                path = self._root.parent
                return {
                    "HostStats": await _in_time(measure_host(path, core_mhz, clock))
                }
            case "Allocations.Stats":
                tasks = await self._work(asked).measure(core_mhz)
                return {"Stats": AllocationStats.of(tasks, asked.task, clock.now_ns())}
            case "Allocations.Checks":
                # As in Nomad, an allocation that has not arrived yet has no results.
                work = self._agent.machines.get(asked.alloc_id)
                results = (
                    work.checks.results() if isinstance(work, HostAllocation) else {}
                )
                return {"Results": results}
            case "Allocations.Restart" if asked.all_tasks:
                await self._work(asked).restart_all()
            case "Allocations.Restart":
                await self._work(asked).restart(asked.task_name)
            case "Allocations.Signal":
                self._work(asked).signal(asked.task, asked.signal or "SIGKILL")
            case "Allocations.GarbageCollectAll":
                await self._collector.collect_all()
            case "Allocations.GarbageCollect":
                await self._collector.remove(self._work(asked).assignment.id)
            case "NodeMeta.Read":
                return dict(msgspec.to_builtins(self._metadata.current))
            case "NodeMeta.Apply":
                applied = await _in_time(
                    self._metadata.apply(asked.meta or {}),
                    "; the change is made when it does",
                )
                return dict(msgspec.to_builtins(applied))
            case "FileSystem.List":
                files = self._files(asked)
                return {"Files": await _read(asked, files.entries, asked.path)}
            case "FileSystem.Stat":
                files = self._files(asked)
                return {"Info": await _read(asked, files.describe, asked.path)}
            case "FileSystem.DiskPage":
                page = await self._collector.lend(
                    asked.alloc_ids,
                    asked.tasks,
                    asked.page,
                    asked.offset,
                    asked.limit,
                    Heirs(asked.heir_ids, asked.heir_node),
                )
                return dict(msgspec.to_builtins(page))
            case _:
                raise RpcError(f"{method} {NOT_OFFERED}")
        return {"Index": 0}

    # Streaming calls

    async def _stream(
        self, messages: MessageStream, method: str, asked: _Asked
    ) -> None:
        sources = {"FileSystem.Logs": self._log, "FileSystem.Stream": self._file}
        if method not in (*sources, "Allocations.Exec"):
            await messages.send({"Error": f"{method} {NOT_OFFERED}"})
            return
        if self._stream_count >= STREAMS_MAX:
            text = f"too many streams of one agent: at most {STREAMS_MAX} (STREAMS_MAX)"
            await messages.send({"Error": text})
            return
        self._stream_count += 1
        try:
            await messages.send({"Error": ""})
            if method not in sources:
                await self._execute(messages, asked)
                return
            async with aclosing(sources[method](asked)) as frames:
                await self._send_frames(messages, frames, is_plain=asked.plain_text)
        except RpcError as error:
            fault = {"Message": str(error), "Code": error.status}
            await messages.send({"Error": fault})
        finally:
            self._stream_count -= 1

    async def _execute(self, messages: MessageStream, asked: _Asked) -> None:
        work = self._work(asked)
        command, until_ended = work.executing(asked.task, asked.cmd, has_tty=asked.tty)
        if not asked.cmd:
            raise RpcError("command is not present", 400)
        # Not the command's words: they may hold a secret.
        job = work.assignment.job_in_logs
        log.info("exec started", **job, allocation=asked.alloc_id, task=asked.task)
        await relay_command(messages, command, until_ended, has_tty=asked.tty)

    async def _send_frames(
        self, messages: MessageStream, frames: _Frames, *, is_plain: bool
    ) -> None:
        """Send the frames of a file or a log to the caller.

        An empty frame means that there is no new data yet. It causes a pause, and is sent as a
        heartbeat if nothing has been sent for `HEARTBEAT_S`.
        """
        heartbeat_at_s = 0.0
        async for frame in frames:
            is_empty, now_s = frame == Frame(), self._clock.monotonic_s()
            if not is_empty or now_s >= heartbeat_at_s:
                heartbeat_at_s = now_s + HEARTBEAT_S
                payload = frame_payload(frame, is_plain=is_plain)
                await messages.send({"Payload": payload})
            if is_empty:
                await self._clock.sleep(POLL_S)

    async def _file(self, asked: _Asked) -> _Frames:
        files, path = self._files(asked), asked.path
        found = await _read(asked, files.describe, path)
        if found.is_dir:
            raise RpcError(f'file "{path}" is a directory', 400)
        offset = _start(asked, found.size)
        # Unless followed, a file ends where it ends now: it may grow faster than it is read.
        left = 1 << 62 if asked.follow else found.size - offset
        left = min(left, asked.limit) if asked.limit > 0 else left
        while left > 0:
            try:
                data, size = await _read(
                    asked, files.read, path, offset, min(left, FRAME_BYTES_MAX)
                )
            except MissingFileError:
                if not asked.follow:
                    raise
                yield Frame(file=path, file_event="file deleted", offset=offset)
                return
            if not (data or asked.follow):
                return
            if size < offset:
                offset = 0
                yield Frame(file=path, file_event="file truncated")
                continue
            offset, left = offset + len(data), left - len(data)
            yield Frame(file=path, data=data, offset=offset) if data else Frame()

    async def _log(self, asked: _Asked) -> _Frames:
        """Yield a task's log files as one stream, skipping what rotation removes meanwhile."""
        self._work(asked).check_started(asked.task)
        files, stem = self._files(asked), f"{asked.task}.{asked.log_type}"
        sizes = await _read(asked, files.log_sizes, stem)
        if not sizes:
            raise RpcError(
                f'log entry for task "{asked.task}" and log type "{asked.log_type}" not found',
                404,
            )
        offset = _start(asked, sum(sizes.values()))
        left = 1 << 62 if asked.follow else sum(sizes.values()) - offset
        for number, size in sizes.items():  # noqa: B007  the file to start in
            if offset <= size:
                break
            offset -= size
        while left > 0:
            path, data = f"{LOGS}/{stem}.{number}", b""
            with suppress(MissingFileError):
                data, _ = await _read(
                    asked, files.read, path, offset, min(left, FRAME_BYTES_MAX)
                )
            if data:
                offset, left = offset + len(data), left - len(data)
                yield Frame(file=path, data=data, offset=offset)
                continue
            sizes = await _read(asked, files.log_sizes, stem)
            size = sizes.get(number, offset)
            if size != offset:  # it has grown since the read, or was truncated
                offset = offset if size > offset else 0
            elif later := [one for one in sizes if one > number]:
                number, offset = later[0], 0
            elif asked.follow:
                yield Frame()
            else:
                return


async def _read[T](asked: _Asked, function: Callable[..., T], *arguments: object) -> T:
    reading = _FILE_READERS.run(function, *arguments)
    return await (reading if asked.follow else _in_time(reading))


async def _in_time[T](work: Awaitable[T], remark: str = "") -> T:
    try:
        async with asyncio.timeout(DISK_S_MAX):
            return await work
    except TimeoutError:
        raise RpcError(f"the node's data directory does not answer{remark}") from None


def _start(asked: _Asked, size: int) -> int:
    offset = min(max(asked.offset, 0), size)
    return size - offset if asked.origin == "end" else offset
