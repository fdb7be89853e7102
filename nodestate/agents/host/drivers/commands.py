"""`alloc exec` and change scripts beside a process, and the commands that check the machine.

Nothing of a command outlives its caller, its task or the agent. Input and output move one
piece at a time, so whoever does not read holds up only the other side of that one command.
"""

import asyncio
import json
import os
import signal
import sys
import termios
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from typing import Final, TypedDict

import msgspec

from nodestate.agents.host import command_guard
from nodestate.agents.host.supervisor import Launch
from nodestate.errors import RpcError
from nodestate.rpc.codec import MessageStream
from nodestate.wire.agent_proxy import ExecData, ExecOutput, ExecResult

PIECE_BYTES_MAX: Final = 32 << 10
FIRST_SIZE: Final = (24, 80)
"""Rows and columns of a terminal until the caller has sent its size."""
CTRL_D: Final = b"\x04"


class _Setting(TypedDict):
    """What a command has of its task's `Launch`."""

    environment: dict[str, str]
    directory: str
    user: int | None
    group: int | None
    groups: list[int] | None


class _Streams:
    """The agent's ends of a command's pipes, or of its terminal."""

    def __init__(self, *, has_tty: bool) -> None:
        self._has_tty = has_tty
        self._input: int | None = None
        self.outputs: dict[str, int] = {}

    def open(self, user: int | None, theirs: ExitStack) -> list[int]:
        """Return the command's ends, which `theirs` closes."""
        ends = []
        if self._has_tty:
            self._input, terminal = os.openpty()
            theirs.callback(os.close, terminal)
            termios.tcsetwinsize(terminal, FIRST_SIZE)
            self.outputs["stdout"], ends = os.dup(self._input), [terminal] * 3
        else:
            reading, self._input = os.pipe()
            theirs.callback(os.close, reading)
            ends.append(reading)
            for name in ("stdout", "stderr"):
                self.outputs[name], writing = os.pipe()
                theirs.callback(os.close, writing)
                ends.append(writing)
        for own in (self._input, *self.outputs.values()):
            os.set_blocking(own, False)
        if user is not None:
            for end in ends:
                with suppress(OSError):  # only its owner opens /dev/stdout
                    os.fchown(end, user, -1)
        return ends

    async def feed(self, messages: MessageStream) -> None:
        """Pass on the caller's input and the size of its terminal."""
        while (message := await messages.receive(keeps_bytes=True)) is not None:
            if self._input is None:
                continue
            stdin, size = message.get("Stdin") or {}, message.get("TtySize")
            if size and self._has_tty:
                termios.tcsetwinsize(self._input, (size["Height"], size["Width"]))
            await _write(self._input, stdin.get("Data") or b"")
            if stdin.get("Close") and self._has_tty:
                await _write(self._input, CTRL_D)
            elif stdin.get("Close"):
                self.close_input()

    def close(self) -> None:
        self.close_input()
        while self.outputs:
            os.close(self.outputs.popitem()[1])

    def close_input(self) -> None:
        if self._input is not None:
            os.close(self._input)
            self._input = None


async def run_command(
    messages: MessageStream,
    words: Sequence[str],
    launch: Launch,
    until_task_ends: Callable[[], Awaitable[None]],
    *,
    has_tty: bool,
) -> None:
    """Run a command, and send its output and exit code; `RpcError` if it cannot start."""
    streams, sending = _Streams(has_tty=has_tty), asyncio.Lock()

    async def send(output: ExecOutput) -> None:
        async with sending:
            await messages.send({"Payload": msgspec.json.encode(output)})

    async def copy(name: str, descriptor: int) -> None:
        while data := await _read(descriptor):
            piece = ExecData(data=data)
            await send(
                ExecOutput(stdout=piece)
                if name == "stdout"
                else ExecOutput(stderr=piece)
            )

    async def kill_with_task() -> None:
        await until_task_ends()
        orders.close()

    try:
        guard = await _start(words, launch, streams.open)
        assert guard.stdin is not None
        assert guard.stdout is not None
        orders = guard.stdin
        try:
            async with asyncio.TaskGroup() as group:
                for name, descriptor in streams.outputs.items():
                    group.create_task(copy(name, descriptor))
                feeding = group.create_task(streams.feed(messages))
                watching = group.create_task(kill_with_task())
                answer = (await guard.stdout.readline()).decode().strip()
                feeding.cancel()
                watching.cancel()
        except* ConnectionError as gone:
            raise gone.exceptions[0] from None
        finally:
            orders.close()
            await guard.stdout.read()
            await guard.wait()
    finally:
        streams.close()
    code = _code_in(answer)
    await send(
        ExecOutput(exited=True, result=ExecResult(code if code >= 0 else 128 - code))
    )


async def run_script(words: Sequence[str], launch: Launch) -> int:
    """Run a command without input and output; `RpcError` if it cannot start."""

    def open_null(_: int | None, theirs: ExitStack) -> list[int]:
        null = os.open(os.devnull, os.O_RDWR)
        theirs.callback(os.close, null)
        return [null] * 3

    return await _wait_for(await _start(words, launch, open_null))


async def run_for_output(
    words: Sequence[str], environment: Mapping[str, str], bytes_max: int
) -> tuple[int, bytes]:
    """Run a command of the agent's own; return its code and the beginning of its output.

    That is what it wrote to standard output, or else to standard error.
    """
    streams = _Streams(has_tty=False)
    setting = _Setting(
        environment=dict(environment), directory="/", user=None, group=None, groups=None
    )

    async def beginning(descriptor: int) -> bytes:
        kept = b""
        while data := await _read(descriptor):
            kept += data[: bytes_max - len(kept)]
        return kept

    with closing(streams):
        guard = await _start(words, setting, streams.open)
        streams.close_input()
        reading = asyncio.gather(*map(beginning, streams.outputs.values()))
        try:
            code = await _wait_for(guard)
            output, errors = await reading
        finally:
            reading.cancel()
            await asyncio.gather(reading, return_exceptions=True)
    return code, output.strip() or errors


async def _wait_for(guard: asyncio.subprocess.Process) -> int:
    """Return the command's code; if cancelled, have the command killed first."""
    assert guard.stdin is not None
    assert guard.stdout is not None
    try:
        answer = (await guard.stdout.readline()).decode().strip()
    finally:
        guard.stdin.close()
        await guard.stdout.read()  # `wait` may return while the pipe is still open
        await guard.wait()
    return _code_in(answer)


def _code_in(answer: str) -> int:
    """Read the guard's answer; one that was killed gives none."""
    try:
        return int(answer or -signal.SIGKILL)
    except ValueError:
        raise RpcError(answer) from None


async def _start(
    words: Sequence[str],
    launch: _Setting,
    open_streams: Callable[[int | None, ExitStack], list[int]],
) -> asyncio.subprocess.Process:
    try:
        with ExitStack() as theirs:
            ends = open_streams(launch["user"], theirs)
            guard = await asyncio.create_subprocess_exec(
                sys.executable,
                "-P",
                command_guard.__file__,
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                start_new_session=True,
                pass_fds=set(ends),
            )
    except OSError as error:
        raise RpcError(f"cannot run the command: {error}") from None
    command = command_guard.Command(
        words=list(words),
        environment=launch["environment"],
        directory=launch["directory"],
        user=launch["user"],
        group=launch["group"],
        groups=launch["groups"],
        streams=ends,
    )
    assert guard.stdin is not None
    guard.stdin.write(json.dumps(command).encode() + b"\n")
    return guard


async def _read(descriptor: int) -> bytes:
    loop = asyncio.get_running_loop()
    while True:
        # Waiting comes first, so that endless output leaves the loop its turns.
        await _until_ready(descriptor, loop.add_reader, loop.remove_reader)
        try:
            return os.read(descriptor, PIECE_BYTES_MAX)
        except BlockingIOError:
            continue
        except OSError:  # how a terminal ends
            return b""


async def _write(descriptor: int, data: bytes) -> None:
    loop, rest = asyncio.get_running_loop(), memoryview(data)
    while rest:
        await _until_ready(descriptor, loop.add_writer, loop.remove_writer)
        try:
            rest = rest[os.write(descriptor, rest) :]
        except BlockingIOError:
            continue
        except OSError:  # the command reads no more
            return


async def _until_ready(
    descriptor: int,
    add: Callable[[int, Callable[[], None]], None],
    remove: Callable[[int], object],
) -> None:
    ready = asyncio.Event()
    add(descriptor, ready.set)
    try:
        await ready.wait()
    finally:
        remove(descriptor)
