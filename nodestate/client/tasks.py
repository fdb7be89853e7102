"""Requests that any server forwards to a node's agent: logs, files, stats, exec and more."""

import asyncio
import codecs
import json
from collections.abc import AsyncGenerator, AsyncIterable, Mapping, Sequence
from contextlib import aclosing, suppress
from typing import Final

import aiohttp
import msgspec

from nodestate.client.messages import Repeat, Request, path_of
from nodestate.client.nodes import Nodes, find_node_id, raise_conflict
from nodestate.client.reads import Query, nonempty_strings
from nodestate.client.transport import Part
from nodestate.errors import OutcomeUnknownError, RequestError, ResponseError
from nodestate.wire.agent_proxy import (
    AllocationStats,
    CheckResult,
    ExecData,
    ExecOutput,
    FileInfo,
    Frame,
    HostStats,
    NodeMetadata,
    RestartSent,
    SignalSent,
    TerminalSize,
)

RESTART_S_MAX: Final = 130.0
"""A restart is answered when the task has ended; servers wait 120 s for that."""
FRAME_CHARACTERS_MAX: Final = 8 << 20
INPUT_BYTES_MAX: Final = 32 << 10
"""A command's input is sent in pieces of this size."""


class Tasks(Part):
    """The running tasks of allocations, reached through their nodes' agents. Give full ids."""

    def logs(
        self,
        allocation_id: str,
        task: str,
        *,
        stderr: bool = False,
        follow: bool = False,
        offset: int = 0,
        from_end: bool = False,
    ) -> AsyncGenerator[bytes]:
        """Yield a task's output from `offset` on; with `follow`, also what comes later.

        `offset` is in bytes; with `from_end` it counts back from the end. A stream that breaks
        raises `UnreachableError`, and is not resumed.
        """
        parameters = nonempty_strings(
            task=task,
            type="stderr" if stderr else "stdout",
            offset=offset,
            origin="end" if from_end else "start",
            follow=follow,
            plain=not follow,
        )
        # To follow, ask for JSON frames: only they include heartbeats, without which a quiet task
        # would look like a dead server.
        read = self._frames if follow else self._pieces
        return read(path_of("client", "fs", "logs", allocation_id), parameters)

    def read_file(
        self,
        allocation_id: str,
        path: str,
        *,
        follow: bool = False,
        offset: int = 0,
        from_end: bool = False,
    ) -> AsyncGenerator[bytes]:
        """Yield the bytes of a file in an allocation's directory; the options are as in `logs`."""
        if not (follow or offset or from_end):
            whole = path_of("client", "fs", "cat", allocation_id)
            return self._pieces(whole, {"path": path})
        parameters = nonempty_strings(
            path=path,
            offset=offset,
            origin="end" if from_end else "start",
            follow="true" if follow else "false",
        )
        return self._frames(
            path_of("client", "fs", "stream", allocation_id), parameters
        )

    async def list_files(self, allocation_id: str, path: str = "/") -> list[FileInfo]:
        """List a directory; `path` is relative to the allocation's directory."""
        return await self._ask(list[FileInfo], "fs", "ls", allocation_id, path=path)

    async def stat_file(self, allocation_id: str, path: str) -> FileInfo:
        """Describe a file or a directory."""
        return await self._ask(FileInfo, "fs", "stat", allocation_id, path=path)

    async def stats(self, allocation_id: str) -> AllocationStats:
        """Return the resource usage of an allocation's running tasks."""
        return await self._ask(AllocationStats, "allocation", allocation_id, "stats")

    async def checks(self, allocation_id: str) -> dict[str, CheckResult]:
        """Return the latest result of each of an allocation's service checks, by check id."""
        kind = dict[str, CheckResult]
        return await self._ask(kind, "allocation", allocation_id, "checks")

    async def node_stats(self, node_id: str) -> HostStats:
        """Return the resource usage of a whole machine, given its node's id or name."""
        node_id = await find_node_id(self._calls, node_id)
        return await self._ask(HostStats, "stats", node_id=node_id)

    async def node_meta(self, node_id: str) -> NodeMetadata:
        """Return a node's metadata, given its id or name; a node's real agent is asked directly."""
        node_id = await find_node_id(self._calls, node_id)
        return await self._ask(NodeMetadata, "metadata", node_id=node_id)

    async def apply_node_meta(
        self,
        node_id: str,
        meta: Mapping[str, str | None],
        *,
        reason: str = "",
        cas: int | None = None,
        idempotency_key: str = "",
    ) -> NodeMetadata:
        """Set keys of a node's metadata, and keep the others; a value of `None` removes the key.

        A real agent keeps its node's metadata itself. The node's record then shows the change a
        little later, and `reason`, `cas` or `idempotency_key` raises `RequestError`.
        """
        node = await Nodes(self._calls).read(node_id, Query(consistent=True))
        if node.has_real_agent and (reason or cas is not None or idempotency_key):
            raise RequestError(
                "the node's agent keeps its metadata, and takes no reason, cas or idempotency key"
            )
        reply = await self._calls.change(
            path_of("client", "metadata"),
            {"NodeID": node.id, "Meta": dict(meta), **nonempty_strings(Reason=reason)},
            parameters={} if cas is None else {"cas": str(cas)},
            repeat=Repeat.NEVER if node.has_real_agent else Repeat.KEYED,
            key=idempotency_key,
            answers=frozenset({200, 409}),
        )
        raise_conflict(reply)
        return reply.decoded(NodeMetadata)

    async def restart(
        self, allocation_id: str, task: str = "", *, all_tasks: bool = False
    ) -> None:
        """Restart one task in place, or all running tasks; `all_tasks` includes ended ones.

        Without `task`, the running tasks are restarted. Give `all_tasks` only without `task`.
        """
        await self._calls.change(
            path_of("client", "allocation", allocation_id, "restart"),
            RestartSent(task_name=task, all_tasks=all_tasks),
            repeat=Repeat.NEVER,
            timeout_s=RESTART_S_MAX,
        )

    async def signal(self, allocation_id: str, signal: str, task: str = "") -> None:
        """Send a signal such as `SIGHUP` to one task, or to all tasks of the allocation."""
        await self._calls.change(
            path_of("client", "allocation", allocation_id, "signal"),
            SignalSent(task=task, signal=signal),
            repeat=Repeat.NEVER,
        )

    def execute(
        self,
        allocation_id: str,
        task: str,
        command: Sequence[str],
        *,
        stdin: bytes | AsyncIterable[bytes | TerminalSize] = b"",
        tty: bool = False,
    ) -> AsyncGenerator[ExecOutput]:
        """Run a command in a task, and yield its output; the last item has the `result`.

        The command is never started twice. Raises `UnreachableError` if no server can be reached,
        and `ResponseError` if a server refuses. If the connection ends before the result arrives,
        `ResponseError` is raised if the server gave a reason, and otherwise `OutcomeUnknownError`.
        If iterating over `stdin` raises, the connection is cut and that error is raised.
        """
        path = path_of("client", "allocation", allocation_id, "exec")
        parameters = nonempty_strings(
            task=task, command=json.dumps([*command]), tty=tty
        )
        return self._run(path, parameters, stdin)

    def run_action(
        self,
        job_id: str,
        allocation_id: str,
        task: str,
        action: str,
        *,
        stdin: bytes | AsyncIterable[bytes | TerminalSize] = b"",
        tty: bool = False,
    ) -> AsyncGenerator[ExecOutput]:
        """Run an action of a task, as `execute` runs a command."""
        parameters = nonempty_strings(allocID=allocation_id, task=task, tty=tty)
        return self._run(
            path_of("job", job_id, "action"), parameters | {"action": action}, stdin
        )

    async def _run(
        self,
        path: str,
        parameters: Mapping[str, str],
        stdin: bytes | AsyncIterable[bytes | TerminalSize],
    ) -> AsyncGenerator[ExecOutput]:
        request = Request(
            method="GET", path=path, parameters=parameters, repeat=Repeat.NEVER
        )
        async with await self._calls.socket(request) as socket:
            sending = asyncio.create_task(_send_input(socket, stdin))
            try:
                while True:
                    message = await socket.receive()
                    if message.type is not aiohttp.WSMsgType.TEXT:
                        break
                    output = _output(message.data)
                    yield output
                    if output.result is not None:
                        return
            finally:
                sending.cancel()
                await asyncio.wait([sending])
                if not sending.cancelled():
                    sending.result()  # raises what reading `stdin` has raised
        if message.type is aiohttp.WSMsgType.CLOSE and message.extra:
            is_refused = message.data == aiohttp.WSCloseCode.POLICY_VIOLATION
            raise ResponseError(400 if is_refused else 500, message.extra)
        raise OutcomeUnknownError("the connection ended before the command")

    async def _ask[T](self, kind: type[T], *parts: str, **parameters: str) -> T:
        reply = await self._calls.ask(path_of("client", *parts), parameters)
        return reply.decoded(kind)

    async def _pieces(
        self, path: str, parameters: Mapping[str, str]
    ) -> AsyncGenerator[bytes]:
        """Yield the body of a GET, in the pieces in which it arrives."""
        request = Request(
            method="GET", path=path, parameters=parameters, repeat=Repeat.HARMLESS
        )
        async with await self._calls.stream(request) as response:
            async for piece in response.content.iter_any():
                yield piece

    async def _frames(
        self, path: str, parameters: Mapping[str, str]
    ) -> AsyncGenerator[bytes]:
        """Yield the data of each frame in the body of a GET.

        A frame is a JSON object, and the frames follow each other without a separator. Frames
        without data, such as heartbeats, yield nothing. A malformed, oversized or incomplete
        frame raises `ResponseError`.
        """
        decoder = codecs.getincrementaldecoder("utf-8")("replace")
        parser = json.JSONDecoder()
        text = ""
        async with aclosing(self._pieces(path, parameters)) as pieces:
            async for piece in pieces:
                text += decoder.decode(piece)
                while text := text.lstrip():
                    try:
                        fields, end = parser.raw_decode(text)
                        frame = msgspec.convert(fields, Frame)
                        text = text[end:]
                    except json.JSONDecodeError:
                        break  # the rest has yet to arrive
                    except msgspec.ValidationError as error:
                        raise ResponseError(
                            200, f"unexpected frame: {error}"
                        ) from error
                    if frame.data:
                        yield frame.data
                if len(text) > FRAME_CHARACTERS_MAX:
                    break
        if text:
            raise ResponseError(200, "unexpected frame: it is incomplete, or not JSON")


async def _send_input(
    socket: aiohttp.ClientWebSocketResponse,
    stdin: bytes | AsyncIterable[bytes | TerminalSize],
) -> None:
    """Send `stdin` to the command, and then the message that closes the command's input.

    If iterating over `stdin` raises, close the socket without that message, and raise the error.
    """

    async def send(**message: object) -> None:
        with suppress(ConnectionError):  # the reader of the output reports the end
            await socket.send_str(msgspec.json.encode(message).decode())

    async def send_data(data: bytes) -> None:
        for first in range(0, len(data), INPUT_BYTES_MAX):
            await send(stdin=ExecData(data[first : first + INPUT_BYTES_MAX]))

    try:
        if isinstance(stdin, bytes):
            await send_data(stdin)
        else:
            async for item in stdin:
                if isinstance(item, bytes):
                    await send_data(item)
                else:
                    await send(tty_size=item)
                if socket.closed:
                    return
    except Exception:
        # Reading `stdin` has failed, so cut the connection. After the "close" message below, the
        # command would take its partial input for complete.
        await socket.close()
        raise
    await send(stdin={"close": True})


def _output(text: str) -> ExecOutput:
    try:
        return msgspec.json.decode(text, type=ExecOutput)
    except msgspec.DecodeError as error:
        raise ResponseError(200, f"unexpected frame: {error}") from error
