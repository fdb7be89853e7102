"""Tests that a forked child process inherits no socket of the fault proxies' event loop."""

import asyncio
import os
import socket

import pytest

from nodestate.testing.forks import UnsharedLoop


@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_a_forked_child_has_none_of_the_loops_sockets(host):
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        socket.create_server((host, 0), family=family).close()
    except OSError:
        pytest.skip(f"this machine has no address {host}")

    async def count_in_child():
        accepted = asyncio.Queue()
        server = await asyncio.start_server(
            lambda _, x: accepted.put_nowait(x), host, 0
        )
        (listener,) = server.sockets
        _, client = await asyncio.open_connection(*listener.getsockname()[:2])
        writers = [client, await accepted.get()]
        sockets = [listener, *(one.get_extra_info("socket") for one in writers)]
        paths = [f"/dev/fd/{one.fileno()}" for one in sockets]
        if (pid := os.fork()) == 0:
            os._exit(sum(map(os.path.exists, paths)))
        _, status = os.waitpid(pid, 0)  # noqa: ASYNC222  it ends at once
        assert all(map(os.path.exists, paths))
        for one in writers:
            one.close()
            await one.wait_closed()
        server.close()
        return os.waitstatus_to_exitcode(status)

    assert UnsharedLoop.run(count_in_child()) == 0
