"""A program that checks that the Python client works with only what Windows offers.

It removes the modules and names that Windows lacks, and then uses the server at `sys.argv[1]`.
"""

# ruff: noqa: PLC0415  nodestate must be imported after the change

import asyncio
import importlib
import sys
from pathlib import Path

MODULES = "fcntl grp pty pwd readline resource syslog termios tty uvloop"
NAMES = {
    "os": """
        chown fchmod fchown fdatasync fork getegid geteuid getgid getpgid getsid getuid killpg
        memfd_create mkfifo posix_fadvise pread pwrite register_at_fork sched_getaffinity setsid
        statvfs sysconf uname O_CLOEXEC O_DIRECTORY O_NOFOLLOW O_NONBLOCK WNOHANG
    """,
    "select": "epoll kqueue poll",
    "signal": """
        alarm pthread_kill pthread_sigmask setitimer SIG_BLOCK SIGALRM SIGCHLD SIGCONT SIGHUP
        SIGKILL SIGPIPE SIGQUIT SIGSTOP SIGUSR1 SIGUSR2 SIGWINCH
    """,
    "socket": "MSG_DONTWAIT SO_REUSEPORT TCP_CORK TCP_QUICKACK TCP_USER_TIMEOUT",
    "time": "clock_gettime clock_gettime_ns tzset CLOCK_BOOTTIME CLOCK_MONOTONIC",
}


def take_away():
    # Libraries come first: on Windows they would load modules that only Windows has.
    for library in ("aiohttp", "concurrent.futures.thread", "msgspec", "uuid"):
        importlib.import_module(library)
    sys.modules.update(dict.fromkeys(MODULES.split()))
    for module, names in NAMES.items():
        for name in names.split():
            vars(importlib.import_module(module)).pop(name, None)
    # From Python 3.14 on, asyncio looks at the platform when it makes its first loop.
    asyncio.new_event_loop().close()
    sys.platform = "win32"


def use(address, file):
    from nodestate.client import Client, SyncClient
    from nodestate.client.files import writing
    from nodestate.system import portable

    async def ask():
        async with Client(address) as client:
            return await client.status.leader()

    assert not portable.CA_FOLDER
    assert portable.BLOCK_S_MAX
    assert portable.REFUSAL_S_MAX > 2
    assert portable.LOOP_SOCKETS_MAX < 512
    with SyncClient(address) as client, writing(Path(file)) as write:
        write(f"{client.status.leader()} {asyncio.run(ask())}".encode())


if __name__ == "__main__":
    take_away()
    use(*sys.argv[1:])
