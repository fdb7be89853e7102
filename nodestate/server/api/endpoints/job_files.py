"""Serves `PUT /v1/jobs/parse`, which turns a job file in HCL into JSON.

Parsing is pure Python and may take seconds. On a thread it would take the interpreter lock from the
event loop, so it is done in worker processes (`parse_worker`). Clients take turns, one file each,
so one client's files never hold all the workers.
"""

import asyncio
import atexit
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec

from nodestate.errors import RequestError, TooBusyError, system_reason
from nodestate.server.api.call import HttpCall
from nodestate.server.api.replies import Reply
from nodestate.server.api.route import (
    NAMESPACE,
    PRETTY,
    WITH_BODY,
    WRITES,
    Operation,
    Route,
)
from nodestate.server.calls.audit import Audit
from nodestate.server.calls.caller import client_of
from nodestate.server.calls.permissions import JOB_PARSE
from nodestate.wire.job_files import ParseSent

WORKERS_MAX: Final = 2
WAITING_MAX: Final = 16
"""The maximum number of clients that have a file in a worker or next in line for one."""
FILES_OF_CLIENT_MAX: Final = 16
"""The maximum number of files of one client that are being parsed or wait; they are parsed one at a
time. Terraform sends ten at once."""
EMPTY: Final = "Job spec is empty"
FAILED: Final = "Failed to parse job"

Worker = subprocess.Popen[bytes]


@dataclass
class _Line:
    """The queue of one client's files. Only the request that holds `turn` may use a worker."""

    turn: asyncio.Lock = field(default_factory=asyncio.Lock)
    file_count: int = 0


@dataclass
class _File:
    """One job file to parse, shared by its request and the thread that talks to the worker."""

    sent: ParseSent
    worker: Worker | None = None
    is_dropped: bool = False


class Parser:
    """Parses job files in a pool of worker processes, with one thread to talk to each worker.

    A worker is started when it is first needed.
    """

    def __init__(self) -> None:
        self._threads = ThreadPoolExecutor(WORKERS_MAX, thread_name_prefix="parse")
        self._idle: list[Worker] = []
        self._lines: dict[tuple[asyncio.AbstractEventLoop, str], _Line] = {}

    async def parse(self, sent: ParseSent, client: str) -> bytes:
        """Parse a job file, or raise a `RequestError` that says what is wrong with the file.

        Cancelling the call drops the file, and kills the worker that is parsing it.
        """
        loop, file = asyncio.get_running_loop(), _File(sent)
        if (loop, client) not in self._lines and len(self._lines) >= WAITING_MAX:
            raise TooBusyError(
                f"job files of {WAITING_MAX} clients wait to be parsed; try again"
            )
        line = self._lines.setdefault((loop, client), _Line())
        if line.file_count >= FILES_OF_CLIENT_MAX:
            raise TooBusyError(
                f"{FILES_OF_CLIENT_MAX} job files wait to be parsed; try again"
            )
        line.file_count += 1
        try:
            async with line.turn:
                return await loop.run_in_executor(self._threads, self._ask, file)
        finally:
            # Set the flag before reading `file.worker`: `_ask` reads the flag after each change of
            # `file.worker`.
            file.is_dropped = True
            if worker := file.worker:
                worker.kill()
            line.file_count -= 1
            if not line.file_count:
                del self._lines[loop, client]

    def _ask(self, file: _File) -> bytes:
        """Send the file to a worker, and block this thread until the worker answers or ends.

        There is no deadline here: the worker has its own, and ends itself.
        """
        file.worker = worker = self._take_worker()
        assert worker.stdin is not None
        assert worker.stdout is not None
        answer = b""
        if not file.is_dropped:
            with suppress(BrokenPipeError):
                worker.stdin.write(msgspec.json.encode(file.sent) + b"\n")
                worker.stdin.flush()
            answer = worker.stdout.readline()
        file.worker = None
        if file.is_dropped or not answer.endswith(b"\n"):
            _end(worker)
            raise RequestError(
                f"{FAILED}: Limit exceeded; the parser ended with status {worker.returncode}, "
                "as it does when a file takes too much time or memory"
            )
        self._idle.append(worker)
        if answer.startswith(b'"'):
            raise RequestError(f"{FAILED}: {msgspec.json.decode(answer)}")
        return answer.removesuffix(b"\n")

    def _take_worker(self) -> Worker:
        with suppress(IndexError):  # none is idle
            while (worker := self._idle.pop()).poll() is not None:
                _end(worker)
            return worker
        try:
            return subprocess.Popen(
                # Import the server's own modules, and never those of the working directory.
                [sys.executable, "-P", "-m", "nodestate.server.api.parse_worker"],
                env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,  # a traceback could quote the file
                start_new_session=True,  # Ctrl-C is for the server
            )
        except OSError as error:
            reason = system_reason(error)
            raise TooBusyError(f"the parser cannot be started: {reason}") from error

    def close(self) -> None:
        """End the idle workers."""
        while self._idle:
            _end(self._idle.pop())


def _end(worker: Worker) -> None:
    worker.kill()
    with suppress(BrokenPipeError), worker:  # closes the pipes, and waits
        pass


PARSER: Final = Parser()
"""The parser that all servers in this process share."""
atexit.register(PARSER.close)


async def parse_job(call: HttpCall) -> Reply:
    """Answer `PUT /v1/jobs/parse`; drop the file if its caller goes or the server stops."""
    sent = call.decoded(ParseSent)
    if not sent.job_hcl:
        raise RequestError(EMPTY)
    parsing = asyncio.create_task(PARSER.parse(sent, client_of(call)))
    # No write touches this watch key. The waiter is used because a server that stops wakes every
    # waiter.
    with call.backend.watch.waiter(("parser",)) as waiter:
        parsing.add_done_callback(lambda _: waiter.wake())
        call.call_when_gone(waiter.wake)
        try:
            while not parsing.done():
                if call.is_gone():
                    raise ConnectionResetError("the client has gone")
                if call.backend.is_stopping:
                    raise TooBusyError("the server is stopping; ask another")
                waiter.rearm()
                await waiter.wait_until_woken()
        finally:
            call.call_when_gone(None)
            parsing.cancel()
    return call.encoded(parsing.result())


ROUTES: Final = (
    Route(
        WRITES,
        "/v1/jobs/parse",
        "jobs.parse",
        parse_job,
        JOB_PARSE,
        Operation(
            summary="Turn a job file in HCL into JSON",
            parameters=(PRETTY, NAMESPACE),
            body=ParseSent,
            answer=dict[str, Any],
            errors=(*WITH_BODY, 503),
        ),
        audit=Audit.HARMLESS,
    ),
)
