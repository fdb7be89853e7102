"""The program behind each stub that `nodestate test` puts in the place of a program such as `ssh`.

It runs as `stand_in.py PORT FOLDER PLACE NAME ARGUMENTS…`, reports the call to the search that
listens at `PORT`, and exits with 0. If `PLACE` is `ON_NODE`, the stub of `sudo` really runs its
command if that is a stub in `FOLDER`, `nomad` or `nodestate`, but gives it no further rights. Once
the search has ended, every call fails.

This file runs without the nodestate package, and imports little: a slow start would hide a call
that is too early.
"""

import fcntl
import os
import socket
import sys

ON_NODE = "on-node"
RUN_BY_SUDO = ("nomad", "nodestate")
EXIT_NOT_FOUND = 127
_SHORT_OPTIONS = "AbEHikNnPSsC:g:p:T:u:"
_LONG_OPTIONS = (
    "askpass", "background", "group=", "login", "non-interactive", "preserve-env",
    "preserve-groups", "prompt=", "reset-timestamp", "set-home", "shell", "stdin", "user=",
)  # fmt: skip
"""The options with which `sudo` runs its command; with others, such as `-l`, it may not."""


def command_of_sudo(arguments: list[str]) -> tuple[dict[str, str], list[str]]:
    """Parse the arguments of `sudo`, and return the environment variables and the command.

    The command is empty if it is not certain that `sudo` would run it.
    """
    import getopt  # noqa: PLC0415  loads `re`

    variables: dict[str, str] = {}
    words = [one for one in arguments if not one.startswith("--preserve-env=")]
    while True:
        try:
            _, words = getopt.getopt(words, _SHORT_OPTIONS, _LONG_OPTIONS)
        except getopt.GetoptError:
            return {}, []
        name, equals, value = "".join(words[:1]).partition("=")
        if not (equals and name.isidentifier()):
            return variables, words
        # With another `PATH`, `nodestate node roll -- reboot` would find the real program.
        if name != "PATH":
            variables[name] = value
        words = words[1:]


def _run_if_harmless(arguments: list[str], folder: str) -> None:
    """Replace this process by the command of `sudo`, if that is a stub or in `RUN_BY_SUDO`.

    For any other command, just return.
    """
    import signal  # noqa: PLC0415  only `sudo` needs it

    variables, words = command_of_sudo(arguments)
    program = "".join(words[:1]).rpartition("/")[2]
    if program in os.listdir(folder):  # noqa: PTH208  pathlib loads slowly
        program = f"{folder}/{program}"
    elif program not in RUN_BY_SUDO:
        return
    signal.signal(
        signal.SIGPIPE, signal.SIG_DFL
    )  # Python ignores it, and so would the command
    try:
        os.execvpe(program, [program, *words[1:]], os.environ | variables)  # noqa: S606  no shell is wanted
    except OSError:
        sys.stderr.write(f"sudo: {program}: command not found on the PATH\n")
        sys.exit(EXIT_NOT_FOUND)


def _is_search_running(folder: str) -> bool:
    """Say whether `nodestate test` still runs, which its lock on the stubs' folder shows.

    Its port would be no proof, since another program may have that port by now.
    """
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    finally:
        os.close(descriptor)
    return False


def _main() -> None:
    port, folder, place, *words = sys.argv[1:]
    if not _is_search_running(folder):
        sys.exit(f"{words[0]}: this is a stub of `nodestate test`, which has ended")
    if place == ON_NODE and words[0] == "sudo":
        _run_if_harmless(words[1:], folder)
    with socket.create_connection(("127.0.0.1", int(port))) as search:
        search.sendall(b"\0".join(map(os.fsencode, words)))
        search.shutdown(socket.SHUT_WR)
        search.recv(1)


if __name__ == "__main__":
    _main()
