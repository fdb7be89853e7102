"""`PUT /v1/jobs/parse`: from a job file in HCL to its JSON.

Parsing is pure Python and may take seconds. On a thread it would take the interpreter lock
from the event loop, so it is done in a process of its own (`parse_worker`), file by file.
"""

import asyncio
import atexit
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any, Final

import msgspec

from nodestate.api.call import HttpCall
from nodestate.api.replies import Reply
from nodestate.api.route import (
    NAMESPACE,
    PRETTY,
    WITH_BODY,
    WRITES,
    Operation,
    Route,
)
from nodestate.calls.audit import Audit
from nodestate.calls.permissions import JOB_PARSE
from nodestate.errors import RequestError, TooBusyError, system_reason
from nodestate.wire.job_files import ParseSent

WAITING_MAX: Final = 16
"""Most files that are being parsed or wait for it."""
EMPTY: Final = "Job spec is empty"
FAILED: Final = "Failed to parse job"


class Parser:
    """The worker process, started at first use, and the thread that talks to it."""

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="parse")
        self._process: subprocess.Popen[bytes] | None = None
        self._waiting = 0

    async def parse(self, sent: ParseSent) -> bytes:
        """Return the job's JSON; `RequestError` says what is wrong with the file."""
        if self._waiting >= WAITING_MAX:
            raise TooBusyError(f"{WAITING_MAX} job files wait to be parsed; try again")
        self._waiting += 1
        try:
            loop = asyncio.get_running_loop()
            return await loop.run_in_executor(self._thread, self._ask, sent)
        finally:
            self._waiting -= 1

    def _ask(self, sent: ParseSent) -> bytes:
        """Wait without a deadline: the worker has one, and ends itself."""
        process = self._running()
        assert process.stdin is not None
        assert process.stdout is not None
        with suppress(BrokenPipeError):
            process.stdin.write(msgspec.json.encode(sent) + b"\n")
            process.stdin.flush()
        line = process.stdout.readline()
        if not line.endswith(b"\n"):
            self.close()
            raise RequestError(
                f"{FAILED}: the parser ended with status {process.returncode}, as it does "
                "when a file takes too much time or memory"
            )
        if line.startswith(b'"'):
            raise RequestError(f"{FAILED}: {msgspec.json.decode(line)}")
        return line[:-1]

    def _running(self) -> subprocess.Popen[bytes]:
        if self._process is not None and self._process.poll() is None:
            return self._process
        self.close()
        try:
            self._process = subprocess.Popen(
                # The server's own modules, and never those of the working directory.
                [sys.executable, "-P", "-m", "nodestate.api.parse_worker"],
                env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,  # a traceback could quote the file
                start_new_session=True,  # Ctrl-C is for the server
            )
        except OSError as error:
            reason = system_reason(error)
            raise TooBusyError(f"the parser cannot be started: {reason}") from error
        return self._process

    def close(self) -> None:
        process, self._process = self._process, None
        if process is not None:
            process.kill()
            with suppress(BrokenPipeError), process:  # closes the pipes, and waits
                pass


PARSER: Final = Parser()
"""One for all the servers of a process."""
atexit.register(PARSER.close)


async def parse_job(call: HttpCall) -> Reply:
    """Answer `PUT /v1/jobs/parse`."""
    sent = await call.decoded(ParseSent)
    if not sent.job_hcl:
        raise RequestError(EMPTY)
    return call.encoded(await PARSER.parse(sent))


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
