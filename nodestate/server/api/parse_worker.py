"""The process in which a server parses job files: `python -m nodestate.server.api.parse_worker`.

It reads a `ParseSent` from each line of standard input, and answers with a line of JSON: the job,
or the text of an error. It ends when its input does. The HCL evaluator limits its
own work. The limits on time and memory here also cover work that the evaluator does not count.
"""

import os
import resource
import signal
import sys
from contextlib import suppress
from typing import Final

import msgspec

from nodestate.clock import SystemIdSource
from nodestate.jobspec.canonical import canonicalize
from nodestate.jobspec.job_file import read_job_file
from nodestate.languages.hcl.functions import Function
from nodestate.languages.hcl.syntax import HclError, Source
from nodestate.languages.hcl.variables import Inputs
from nodestate.wire.job_files import ParseSent

PARSE_S_MAX: Final = 20
PROCESSOR_S_MAX: Final = 8
MEMORY_BYTES_MAX: Final = 512 << 20
_NICENESS: Final = 5


def parse(sent: ParseSent) -> object:
    files = [Source("variables.hcl", sent.variables)]
    inputs = Inputs(
        files=files, flags=sent.variable_flags or {}, is_strict=sent.strict_variables
    )
    outside = {"uuidv4": Function(SystemIdSource().new_id)}
    try:
        job, _ = read_job_file(Source("input.hcl", sent.job_hcl), inputs, outside)
    except HclError as error:
        return str(error)
    if sent.canonicalize:
        canonicalize(job)
    return job


def main() -> None:
    os.nice(_NICENESS)
    with suppress(ValueError, OSError):  # the limit is lower already, or this is macOS
        resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    for deadline in (signal.SIGALRM, signal.SIGPROF):
        signal.signal(deadline, signal.SIG_DFL)  # ends the process, also inside C code
    for line in sys.stdin.buffer:
        signal.alarm(PARSE_S_MAX)
        signal.setitimer(signal.ITIMER_PROF, PROCESSOR_S_MAX)
        answer = msgspec.json.encode(parse(msgspec.json.decode(line, type=ParseSent)))
        signal.alarm(0)
        signal.setitimer(signal.ITIMER_PROF, 0)
        sys.stdout.buffer.write(answer + b"\n")
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()
