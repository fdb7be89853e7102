"""Runs commands in tasks, for `alloc exec` and for scripts.

`relay_command` and `run_to_end` take a command of any driver. `executing` starts a command as a
process of this machine.

No process of a command outlives its caller, its task or the agent. The exception is in containers,
where processes that an exited command has left behind are spared. Input and output move one piece
at a time, so a side that does not read holds up only the other side of that one command.
"""

import asyncio
import json
import os
import signal
import sys
import termios
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AsyncExitStack,
    ExitStack,
    asynccontextmanager,
    closing,
    suppress,
)
from typing import Final, NotRequired, TypedDict

import msgspec

from nodestate.agents.host import command_guard
from nodestate.agents.host.drivers.children import running_child
from nodestate.agents.host.drivers.interface import Command
from nodestate.errors import RpcError
from nodestate.rpc.codec import MessageStream
from nodestate.wire.agent_proxy import ExecData, ExecOutput, ExecResult

PIECE_BYTES_MAX: Final = 32 << 10
FIRST_SIZE: Final = (24, 80)
"""Rows and columns of a terminal until the caller has sent its size."""
CTRL_D: Final = b"\x04"
STDOUT: Final = 1
STDERR: Final = 2


class _Setting(TypedDict):
    """The fields of a task's `Launch` that a command needs."""

    environment: dict[str, str]
    directory: str
    work_dir: NotRequired[str]
    user: int | None
    group: int | None
    groups: list[int] | None


async def relay_command(
    messages: MessageStream,
    started: AbstractAsyncContextManager[Command],
    until_task_ends: Callable[[], Awaitable[None]],
    *,
    has_tty: bool,
) -> None:
    """Run a command, and relay its input, output and exit code over a caller's stream.

    Raises `RpcError` if the command cannot run.
    """

    async def send(output: ExecOutput) -> None:
        await messages.send({"Payload": msgspec.json.encode(output)})

    async def feed() -> None:
        try:
            await _feed(messages, command, has_tty=has_tty)
        except Exception:  # noqa: BLE001  the caller has gone, or sends nonsense
            command.end()

    async def end_with_task() -> None:
        await until_task_ends()
        command.end()

    async with started as command:
        beside = [asyncio.create_task(feed()), asyncio.create_task(end_with_task())]
        try:
            async for stream, data in command.output():
                piece = ExecData(data=data)
                await send(
                    ExecOutput(stderr=piece)
                    if stream == STDERR
                    else ExecOutput(stdout=piece)
                )
        finally:
            for one in beside:
                one.cancel()
            await asyncio.gather(*beside, return_exceptions=True)
        code = await command.exit_code()
    await send(ExecOutput(exited=True, result=ExecResult(code)))


async def _feed(messages: MessageStream, command: Command, *, has_tty: bool) -> None:
    while (message := await messages.receive(keeps_bytes=True)) is not None:
        stdin, size = message.get("Stdin") or {}, message.get("TtySize")
        if size and has_tty:
            await command.resize(size["Height"], size["Width"])
        await command.write(stdin.get("Data") or b"")
        if stdin.get("Close") and has_tty:
            await command.write(CTRL_D)  # closing would end a terminal's output too
        elif stdin.get("Close"):
            command.close_input()


async def run_to_end(command: Command, bytes_max: int = 0) -> bytes:
    """Close a command's input, and read its output to the end.

    Returns the first `bytes_max` of its stdout, or of its stderr if stdout is blank.
    """
    kept = {STDOUT: b"", STDERR: b""}
    command.close_input()
    async for stream, data in command.output():
        kept[stream] += data[: bytes_max - len(kept[stream])]
    return kept[STDOUT].strip() or kept[STDERR]


async def run_for_output(
    words: Sequence[str], environment: Mapping[str, str], bytes_max: int
) -> tuple[int, bytes]:
    """Run a command as the agent's user; return its return code and the start of its output."""
    setting = _Setting(
        environment=dict(environment), directory="/", user=None, group=None, groups=None
    )
    async with executing(words, setting, has_tty=False) as command:
        output = await run_to_end(command, bytes_max)
        return command.return_code(), output


class _Streams:
    """The agent's ends of a command's pipes, or of its terminal."""

    def __init__(self) -> None:
        self.input: int | None = None
        self.outputs: dict[int, int] = {}

    def open(self, user: int | None, theirs: ExitStack, *, has_tty: bool) -> list[int]:
        """Open the pipes or the terminal, and return the command's stdin, stdout and stderr.

        The stack `theirs` closes those three descriptors.
        """
        ends = []
        if has_tty:
            self.input, terminal = os.openpty()
            theirs.callback(os.close, terminal)
            termios.tcsetwinsize(terminal, FIRST_SIZE)
            self.outputs[STDOUT], ends = os.dup(self.input), [terminal] * 3
        else:
            reading, self.input = os.pipe()
            theirs.callback(os.close, reading)
            ends.append(reading)
            for stream in (STDOUT, STDERR):
                self.outputs[stream], writing = os.pipe()
                theirs.callback(os.close, writing)
                ends.append(writing)
        for own in (self.input, *self.outputs.values()):
            os.set_blocking(own, False)
        if user is not None:
            for end in ends:
                with suppress(OSError):  # only its owner opens /dev/stdout
                    os.fchown(end, user, -1)
        return ends

    def close(self) -> None:
        self.close_input()
        while self.outputs:
            os.close(self.outputs.popitem()[1])

    def close_input(self) -> None:
        if self.input is not None:
            os.close(self.input)
            self.input = None


class ProcessCommand:
    """A command that runs as a process of this machine, watched by a `command_guard` process."""

    def __init__(
        self,
        streams: _Streams,
        orders: asyncio.WriteTransport,
        answers: asyncio.StreamReader,
    ) -> None:
        self._streams = streams
        self._orders = orders
        self._answers = answers
        self._answer = ""

    async def write(self, data: bytes, /) -> None:
        loop, rest = asyncio.get_running_loop(), memoryview(data)
        while rest and (descriptor := self._streams.input) is not None:
            await _until_ready([descriptor], loop.add_writer, loop.remove_writer)
            try:
                rest = rest[os.write(descriptor, rest) :]
            except BlockingIOError:
                continue
            except OSError:  # the command reads no more
                return

    def close_input(self) -> None:
        self._streams.close_input()

    async def resize(self, height: int, width: int) -> None:
        if self._streams.input is not None:
            termios.tcsetwinsize(self._streams.input, (height, width))

    async def output(self) -> AsyncIterator[tuple[int, bytes]]:
        loop, outputs = asyncio.get_running_loop(), dict(self._streams.outputs)
        while outputs:
            # Wait before each read, so that endless output cannot starve the event loop.
            await _until_ready([*outputs.values()], loop.add_reader, loop.remove_reader)
            for stream, descriptor in list(outputs.items()):
                try:
                    data = os.read(descriptor, PIECE_BYTES_MAX)
                except BlockingIOError:
                    continue
                except OSError:  # a closed terminal raises in place of EOF
                    data = b""
                if data:
                    yield stream, data
                else:
                    del outputs[stream]
        self._answer = (await self._answers.readline()).decode().strip()

    def end(self) -> None:
        self._orders.close()

    def return_code(self) -> int:
        """Return the exit code, or the negative number of a signal."""
        try:
            return int(self._answer or -signal.SIGKILL)  # a killed guard says nothing
        except ValueError:
            raise RpcError(self._answer) from None

    async def exit_code(self) -> int:
        code = self.return_code()
        return code if code >= 0 else 128 - code


@asynccontextmanager
async def executing(
    words: Sequence[str],
    launch: _Setting,
    /,
    *,
    has_tty: bool,
    cgroup: str | None = None,
) -> AsyncIterator[ProcessCommand]:
    """Start a command as a process of the machine; leaving the context kills all its processes."""
    async with AsyncExitStack() as opened:
        streams = opened.enter_context(closing(_Streams()))
        try:
            with ExitStack() as theirs:
                ends = streams.open(launch["user"], theirs, has_tty=has_tty)
                program = (sys.executable, "-P", command_guard.__file__)
                guard = await opened.enter_async_context(
                    running_child(program, set(ends))
                )
        except OSError as error:
            raise RpcError(f"cannot run the command: {error}") from None
        command = command_guard.Command(
            words=list(words),
            environment=launch["environment"],
            directory=launch["directory"],
            work_dir=launch.get("work_dir", ""),
            user=launch["user"],
            group=launch["group"],
            groups=launch["groups"],
            streams=ends,
            cgroup=cgroup,
        )
        guard.orders.write(json.dumps(command).encode() + b"\n")
        yield ProcessCommand(streams, guard.orders, guard.answers)


async def _until_ready(
    descriptors: Sequence[int],
    add: Callable[[int, Callable[[], None]], None],
    remove: Callable[[int], object],
) -> None:
    ready = asyncio.Event()
    for descriptor in descriptors:
        add(descriptor, ready.set)
    try:
        await ready.wait()
    finally:
        for descriptor in descriptors:
            remove(descriptor)
