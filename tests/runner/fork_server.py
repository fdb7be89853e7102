"""Starts nodestate's processes quickly, as forks of a process that has done their imports.

A server needs half a second for its imports, and the tests start hundreds. While `forking`
lasts, `subprocess.Popen` hands `python -m nodestate …` to a fork server. The fork is the
caller's own child, with the arguments, directory, environment, files and process group that
it was given: it is waited for, found in `/proc`, frozen and killed like any other. Whatever a
fork could not honour is started in the ordinary way. A fork of `up` forks its servers too, from
a fork server of its own, so those servers get the same results from `hash`.
"""

import atexit
import contextlib
import ctypes
import inspect
import json
import os
import re
import runpy
import socket
import subprocess
import sys
import threading
from importlib import import_module
from pathlib import Path

ROOT = Path(__file__).parents[2]
MODULES = ("nodestate",)
FORK_SERVERS = 3
SERVER_NUMBER = re.compile(r"server([2-9])\.toml")
"""Matches a server's number in the name of its configuration file.

The number selects a fork server, so that a cluster's servers get different results from `hash`.
"""
READ_AT_START = ("PYTHON", "LANG", "LC_", "LD_", "TZ", "TMPDIR", "SSL_", "COVERAGE_")
"""Prefixes of the environment variables that are read at start-up, too early for a fork."""
REQUEST_BYTES_MAX = 1 << 17
ANSWER_S_MAX = 120
ARGUMENT_BYTES_MAX = 1 << 10
ENVIRONMENT_BYTES_MAX = 1 << 15
"""The room that a fork has for showing its arguments and its environment in `/proc`."""

_PR_SET_CHILD_SUBREAPER = 36
# The environment as tests/conftest.py leaves it.
_ENVIRONMENT = {k: v for k, v in os.environ.items() if k != "PYTHONDONTWRITEBYTECODE"}
_execute_child = subprocess.Popen._execute_child
_one_by_one = threading.Lock()
_connections = {}
"""The connection to each fork server, by its number. A fork server ends when that is closed."""


@contextlib.contextmanager
def forking():
    # Only Linux lets a process adopt a grandchild.
    if sys.platform == "linux":
        subprocess.Popen._execute_child = _execute_or_fork
    try:
        yield
    finally:
        subprocess.Popen._execute_child = _execute_child


def is_forking():
    return subprocess.Popen._execute_child is _execute_or_fork


def _execute_or_fork(popen, *arguments):
    given = inspect.signature(_execute_child).bind(popen, *arguments).arguments
    environment = dict(os.environ if given["env"] is None else given["env"])
    directory = Path(given["cwd"] or ".").resolve()
    if not _is_forkable(given, environment, directory):
        _execute_child(popen, *arguments)
        return
    request = {
        "words": [os.fsdecode(word) for word in given["args"][2:]],
        "directory": str(directory),
        "environment": {k: os.fsdecode(v) for k, v in environment.items()},
        "is_new_session": given["start_new_session"],
        "group": given["process_group"],
    }
    streams = enumerate((given["p2cread"], given["c2pwrite"], given["errwrite"]))
    files = [own if file == -1 else file for own, file in streams]
    named = SERVER_NUMBER.search(" ".join(request["words"]))
    number = int(named[1]) if named else 1
    with _one_by_one:
        popen.pid = _fork(_fork_server(number % FORK_SERVERS), request, files)
    popen._child_created = True
    pipes = ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")
    popen._close_pipe_fds(*(given[name] for name in pipes))


def _is_forkable(given, environment, directory):
    words = given["args"]
    return (
        isinstance(words, list | tuple)
        and list(words[:3]) in ([sys.executable, "-m", module] for module in MODULES)
        and not any(given[name] for name in ("executable", "preexec_fn", "pass_fds"))
        and all(given[name] is None for name in ("uid", "gid", "gids"))
        and given["umask"] < 0
        and len(_joined(words)) <= ARGUMENT_BYTES_MAX
        and len(_variables(environment)) <= ENVIRONMENT_BYTES_MAX
        and _read_at_start(environment) == _read_at_start(_ENVIRONMENT)
        # `-m` would find another checkout's package there.
        and (directory == ROOT or not (directory / "nodestate").exists())
        and directory.is_dir()
    )


def _read_at_start(environment):
    return {k: v for k, v in environment.items() if k.startswith(READ_AT_START)}


def _joined(words):
    return b"".join(os.fsencode(word) + b"\0" for word in words)


def _variables(environment):
    return _joined(f"{k}={os.fsdecode(v)}" for k, v in environment.items())


def _fork_server(number):
    """Return the connection to a fork server, which is started at its first use."""
    if number in _connections:
        return _connections[number]
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with theirs:
        os.posix_spawn(
            sys.executable,
            [sys.executable, "-P", __file__, "-" * ARGUMENT_BYTES_MAX],
            _ENVIRONMENT | {"ROOM": "-" * ENVIRONMENT_BYTES_MAX},
            file_actions=[
                (os.POSIX_SPAWN_DUP2, theirs.fileno(), 0),
                (os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0),
            ],
        )
    ours.settimeout(ANSWER_S_MAX)
    atexit.register(ours.close)
    _connections[number] = ours
    return ours


def _branch_off_fork_server():
    """Fork a fork server for this process. Return its end of the connection in that server only.

    The tests' fork servers will not do: a process can join a group only in its own session.
    """
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    if os.fork() == 0:
        ours.close()
        os.setpgid(0, 0)  # Ctrl-C and Ctrl-Z are not meant for the fork server
        # An open pipe would keep the caller's reader waiting.
        nothing = os.open(os.devnull, os.O_RDWR)
        for number in range(3):
            os.dup2(nothing, number)
        os.close(nothing)
        return theirs
    theirs.close()
    ours.settimeout(ANSWER_S_MAX)
    _connections.update(dict.fromkeys(range(FORK_SERVERS), ours))
    return None


def _fork(connection, request, files):
    """Have a fork server start a process, and return its pid. This process adopts it."""
    prctl = ctypes.CDLL(None).prctl
    prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    try:
        socket.send_fds(connection, [json.dumps(request).encode()], files)
        # Two messages come in any order: the pid, once the new process is in its group, and a 0,
        # once its first parent is gone.
        return int(connection.recv(16)) + int(connection.recv(16))
    finally:
        prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


def load_ahead(arguments):
    """Do the imports and build the parsers that each fork for this command would need."""
    from nodestate.cli.main import find, loading  # noqa: PLC0415  only in a fork server

    with loading():
        find(arguments)
        if arguments[:1] in (["agent"], ["up"]):
            find(["agent"])
            import_module("nodestate.server.server")
            import_module("nodestate.local.switched")
            import_module("nodestate.languages.query.expressions").prepare()
        else:
            import_module("nodestate.client")
        if any(word.endswith(".hcl") for word in arguments):
            import_module("nodestate.cli.job.job_files")
            import_module("nodestate.languages.hcl.grammar")._parser()


def serve(connection):
    """Fork for each request, until the input ends."""
    while True:
        message, files, _, _ = socket.recv_fds(connection, REQUEST_BYTES_MAX, 3)
        if not message:
            os._exit(0)
        request = json.loads(message)
        load_ahead(request["words"][1:])
        if (parent := os.fork()) == 0:
            parent = os.getpid()
            if os.fork() != 0:
                os._exit(0)
            # Wait to be adopted: a program that ends with its parent must not watch this
            # short-lived one.
            while os.getppid() == parent:
                os.sched_yield()
            _become(connection, files, **request)
            return
        for file in files:
            os.close(file)
        os.waitpid(parent, 0)
        connection.send(b"0")


def _show_in_proc(words, environment):
    """Overwrite the memory from which `/proc` reads this process's arguments and environment.

    `nodestate local` finds a cluster's processes by their arguments.
    """
    fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()
    start, end, variables_start, variables_end = map(int, fields[45:49])
    # Slashes before the program's path change nothing. Zeros at the end would be empty arguments.
    arguments = _joined([sys.executable, "-m", *words]).rjust(end - start, b"/")
    ctypes.memmove(start, arguments, len(arguments))
    variables = _variables(environment).ljust(variables_end - variables_start, b"\0")
    ctypes.memmove(variables_start, variables, len(variables))


def _become(connection, files, *, words, directory, environment, is_new_session, group):
    for number, file in enumerate(files):
        os.dup2(file, number)
        os.close(file)
    if is_new_session:
        os.setsid()
    if group >= 0:
        os.setpgid(0, group)
    os.chdir(directory)
    # After this, the C library no longer reads the memory that `_show_in_proc` overwrites.
    os.environ.clear()
    os.environ.update(environment)
    is_up = words[1:2] == ["up"]
    if is_up and (inner := _branch_off_fork_server()):
        connection.close()
        serve(inner)
        return
    _show_in_proc(words, environment)
    with connection:
        connection.send(b"%d" % os.getpid())
    # The inherited streams remember whether their files were terminals, or seekable.
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        old = getattr(sys, name)
        new = os.fdopen(
            number, old.mode, encoding=old.encoding, errors=old.errors, closefd=False
        )
        if number == 2 or old.write_through:
            new.reconfigure(line_buffering=True)
        setattr(sys, name, new)
    sys.argv = words
    sys.path.insert(0, directory)
    try:
        with forking() if is_up else contextlib.nullcontext():
            runpy.run_module(words[0], run_name="__main__", alter_sys=True)
    except SystemExit as ending:
        # End as Python does, but without freeing all modules: that would copy most of the memory.
        threading._shutdown()
        atexit._run_exitfuncs()
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(ending.code or 0)


if __name__ == "__main__":
    serve(socket.socket(fileno=os.dup(0)))
