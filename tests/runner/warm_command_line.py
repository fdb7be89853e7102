"""Makes CLI calls quick: one process has imported the CLI, and each call is a fork of it.

A page of the documentation runs a dozen commands, and a third of a second of imports for
each would be most of what the test costs. `prepared` writes a `nodestate` that hands its
arguments, directory, environment and open files to the process that waits.
"""

import contextlib
import os
import select
import signal
import socket
import subprocess
import sys
from pathlib import Path

from tests.runner.fork_server import load_ahead

REQUEST_BYTES_MAX = 1 << 18
_CALLER = """#!{python} -IS
import os, socket, sys
with socket.socket(socket.AF_UNIX) as caller:
    caller.connect({path!r})
    told = [os.getcwd(), str(len(sys.argv) - 1), *sys.argv[1:]]
    told += [name + "=" + value for name, value in os.environ.items()]
    socket.send_fds(caller, ["\\0".join(told).encode()], [0, 1, 2])
    caller.shutdown(socket.SHUT_WR)
    sys.exit(int(caller.recv(16) or 1))
"""


@contextlib.contextmanager
def prepared(program):
    """Write the executable `program`, and run the process behind it while the block lasts."""
    path = program.with_suffix(".socket")
    program.write_text(_CALLER.format(python=sys.executable, path=str(path)))
    program.chmod(0o755)
    with subprocess.Popen(
        [sys.executable, "-m", __name__, str(path)],
        cwd=Path(__file__).parents[2],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        process_group=0,
    ) as waiting:
        waiting.stdout.readline()
        yield


def serve(path):
    """Answer each call in a fork. When standard input ends, kill this process and all forks."""
    # Import and load everything before the first call.
    from nodestate.cli.main import all_commands, main  # noqa: PLC0415

    all_commands()
    load_ahead(["job", "run", "any.hcl"])

    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(path)
        listener.listen()
        print("ready", flush=True)  # noqa: T201  for whoever started this
        while True:
            readable, _, _ = select.select([listener, sys.stdin], [], [])
            if sys.stdin in readable:
                os.killpg(0, signal.SIGKILL)
            caller, _ = listener.accept()
            with caller:
                if os.fork() == 0:
                    os._exit(_answer(caller, main))


def _answer(caller, main):
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    message, files, _, _ = socket.recv_fds(caller, REQUEST_BYTES_MAX, 3)
    while piece := caller.recv(REQUEST_BYTES_MAX):
        message += piece
    directory, count, *told = message.decode().split("\0")
    for number, file in enumerate(files):
        os.dup2(file, number)
    # The inherited stream remembers that its file was seekable, which a pipe is not.
    sys.stderr = os.fdopen(2, "w", buffering=1, encoding="utf-8", closefd=False)
    os.chdir(directory)
    os.environ.clear()
    for line in told[int(count) :]:
        name, _, value = line.partition("=")
        os.environ[name] = value
    code = main(told[: int(count)])
    sys.stdout.flush()
    sys.stderr.flush()
    caller.sendall(str(code).encode())
    return code


if __name__ == "__main__":
    serve(sys.argv[1])
