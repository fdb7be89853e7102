"""Tests both clients on an imitation of Windows, and what the command line says there."""

import asyncio
import errno
import os
import socket
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from nodestate import client_tls
from nodestate.__main__ import main
from nodestate.client import Retries, SyncLock, loop_thread, transport
from nodestate.client.messages import Reply
from nodestate.errors import UnreachableError, system_reason
from nodestate.system import portable, resolving
from nodestate.system.resolving import ResolvingLoop
from tests.fakes import FakeClock, SequentialIds


async def test_both_clients_work_without_the_features_that_windows_lacks(tmp_path):
    async def answer(_):
        return web.json_response("leader")

    program = Path(__file__).with_name("as_on_windows.py")
    async with RawTestServer(answer) as server:
        process = await asyncio.create_subprocess_exec(
            sys.executable, program, str(server.make_url("")), tmp_path / "out"
        )
        assert await process.wait() == 0

    assert (tmp_path / "out").read_text() == "leader leader"


@pytest.mark.parametrize("words", [[], ["-help"], ["agent"], ["node", "agent"]])
def test_the_command_names_wsl_in_one_line(monkeypatch, capsys, words):
    with monkeypatch.context() as patch:
        patch.setattr(sys, "argv", ["nodestate", *words])
        patch.setattr(sys, "platform", "win32")
        status = main()

    out, err = capsys.readouterr()
    assert (status, out, err.count("\n")) == (1, "", 1)
    assert "WSL" in err


@pytest.mark.parametrize(
    ("variable", "expected"), [("", []), (r"C:\a;D:\b", [r"C:\a", r"D:\b"])]
)
def test_only_named_folders_are_trusted(monkeypatch, variable, expected):
    trusted = []
    monkeypatch.setenv("SSL_CERT_FILE", os.devnull)
    monkeypatch.setenv("SSL_CERT_DIR", variable)
    monkeypatch.setattr(os, "pathsep", ";")
    monkeypatch.setattr(client_tls, "CA_FOLDER", "")
    monkeypatch.setattr(
        client_tls, "_trust_folder", lambda _, one, __: trusted.append(one)
    )

    client_tls.client_context()

    assert trusted == expected


@pytest.mark.parametrize(
    ("number", "winerror", "expected"),
    [
        (10061, None, "Connection refused"),
        (10054, 10054, "Connection reset by peer"),
        (errno.EINVAL, 1225, "Connection refused"),
        (errno.EINVAL, 121, "Connection timed out"),
        (11001, None, "Name or service not known"),
        (10055, None, "its own words"),
        (errno.EINVAL, 1234, "its own words"),
        (errno.ENOENT, 3, "No such file or directory"),
        (errno.EINVAL, None, "Invalid argument"),
        (64, None, os.strerror(64)),
    ],
)
def test_windows_socket_errors_get_the_linux_wording(number, winerror, expected):
    error = OSError(number, "its own words")
    error.winerror = winerror

    assert system_reason(error) == expected


@pytest.mark.parametrize(("alive", "refusal_s"), [("c", 2.05), ("", 2.05), ("", 1.05)])
async def test_slow_refusals_leave_time_for_each_server(monkeypatch, alive, refusal_s):
    monkeypatch.setattr(transport, "REFUSAL_S_MAX", 2.5)
    clock = FakeClock()
    asked = []

    async def send(address, _):
        asked.append(address)
        if address == alive:
            return Reply(200, {}, b"")
        clock.pause(refusal_s)
        raise UnreachableError("refused")

    calls = transport.Transport(
        SimpleNamespace(send=send),
        "abc",
        Retries(deadline_s=1),
        clock=clock,
        ids=SequentialIds(),
    )
    [result] = await asyncio.gather(calls.change("/"), return_exceptions=True)

    assert isinstance(result, Reply if alive else UnreachableError)
    assert asked == ["a", "b", "c"]


@pytest.mark.parametrize(
    ("timeout_s", "expected"),
    [(None, [2, 2, 2, 2]), (5, [2, 2, 1]), (0, [0]), (-1, [0])],
)
def test_the_wait_for_a_lost_lock_wakes_for_ctrl_c(monkeypatch, timeout_s, expected):
    waits = []

    def wait(timeout):
        waits.append(timeout)
        return len(waits) == 4

    monkeypatch.setattr(portable, "BLOCK_S_MAX", 2)
    monkeypatch.setattr(portable, "sleepless_s", lambda: sum(waits))
    lock = SyncLock(None, SimpleNamespace(is_held=True))
    lock._ended = SimpleNamespace(wait=wait)

    assert not lock.wait_until_lost(timeout_s)
    assert waits == expected


def test_no_directory_is_opened_for_a_sync(monkeypatch, tmp_path):
    monkeypatch.setattr(portable, "IS_WINDOWS", True)

    portable.sync_directory(tmp_path / "cannot be opened")


def test_outside_windows_an_interruptible_wait_is_a_single_call():
    assert portable.wait_interruptibly(dict) == {}
    assert portable.wait_interruptibly(dict, 5) == {"timeout": 5}


def test_a_blocking_call_wakes_for_ctrl_c(monkeypatch):
    monkeypatch.setattr(portable, "BLOCK_S_MAX", 2)
    waits = []
    call = loop_thread._Call(None)
    call._ending = SimpleNamespace(
        acquire=lambda timeout: waits.append(timeout) or len(waits) == 2
    )

    call.wait()

    assert waits == [2, 2]


def test_an_idle_loop_wakes_for_ctrl_c(monkeypatch):
    monkeypatch.setattr(resolving, "BLOCK_S_MAX", 0.001)

    async def idle():
        selector = asyncio.get_running_loop()._selector
        select = selector.select
        turns = asyncio.Queue()

        def noting(timeout):
            assert timeout is not None
            turns.put_nowait(None)
            return select(timeout)

        selector.select = noting
        for _ in range(5):
            await turns.get()

    ResolvingLoop.run(idle())


def test_a_loop_refuses_a_socket_that_select_could_not_take(monkeypatch):
    monkeypatch.setattr(resolving, "LOOP_SOCKETS_MAX", 1)

    async def connect(address):
        loop = asyncio.get_running_loop()
        with socket.socket() as first, socket.socket() as second:
            first.setblocking(False)
            second.setblocking(False)
            await loop.sock_connect(first, address)
            with pytest.raises(OSError, match="LOOP_SOCKETS_MAX"):
                await loop.sock_connect(second, address)
            first.close()
            await loop.sock_connect(second, address)

    with socket.create_server(("127.0.0.1", 0)) as server:
        ResolvingLoop.run(connect(server.getsockname()))
