"""Tests that a server needs no feature that macOS lacks, by removing those features on Linux."""

import errno
import fcntl
import os
import resource
import socket
import stat
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from nodestate.agents.host.directory import replace_file
from nodestate.system import portable
from nodestate.system.portable import started_pool, writing_whole
from tests.real_server import running_server
from tests.waiting import WORK_DEADLINE_S

LINUX_ONLY = {
    "errno": "EBADFD ECOMM EREMOTEIO ENONET ERESTART",
    "os": """
        copy_file_range eventfd eventfd_read eventfd_write fdatasync getrandom
        getresgid getresuid memfd_create pidfd_open pipe2 posix_fadvise posix_fallocate
        sched_getaffinity sched_setaffinity setns setresuid splice unshare
        EFD_CLOEXEC MFD_CLOEXEC O_DIRECT O_LARGEFILE O_NOATIME O_PATH O_TMPFILE
        POSIX_FADV_DONTNEED POSIX_FADV_SEQUENTIAL
    """,
    "resource": "prlimit RUSAGE_THREAD",
    "select": "epoll EPOLLIN",
    "signal": "sigtimedwait sigwaitinfo SIGPOLL SIGPWR SIGRTMIN SIGRTMAX",
    "socket": """
        AF_NETLINK AF_PACKET AF_VSOCK SO_BINDTODEVICE SO_DOMAIN SO_INCOMING_CPU SO_MARK
        SO_PASSCRED SO_PEERCRED SO_PRIORITY SO_PROTOCOL SOCK_CLOEXEC SOCK_NONBLOCK
        TCP_CORK TCP_DEFER_ACCEPT TCP_INFO TCP_KEEPIDLE TCP_QUICKACK TCP_SYNCNT
        TCP_USER_TIMEOUT
    """,
    "time": "CLOCK_BOOTTIME CLOCK_TAI",
}
# Python runs a module of this name at each start.
TAKE_AWAY = f"""
import importlib
for module, names in {LINUX_ONLY!r}.items():
    for name in names.split():
        vars(importlib.import_module(module)).pop(name, None)
"""


@pytest.mark.slow
def test_a_write_survives_a_kill_without_linux_only_features(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(TAKE_AWAY)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    settings = {"audit_file": str(tmp_path / "audit"), "audit_enforced": True}
    pool = {"Name": "kept", "Description": "x" * 200}

    with running_server(tmp_path / "server", **settings) as server:
        assert server.put("/v1/node/pool/kept", pool).status == 200
        server.kill()
    with running_server(tmp_path / "server", **settings) as server:
        answer = server.get("/v1/node/pool/kept")

    assert answer.json["Description"] == pool["Description"]


@pytest.mark.parametrize("sync", [portable.sync_data, portable.sync_all])
@pytest.mark.parametrize("reason", [0, errno.ENOTSUP, errno.EIO])
def test_a_sync_uses_f_fullfsync_and_falls_back_to_fsync_if_unsupported(
    monkeypatch, sync, reason
):
    asked, synced = [], []

    def flush(descriptor, command):
        asked.append((descriptor, command))
        if reason:
            raise OSError(reason, os.strerror(reason))

    monkeypatch.delattr(os, "fdatasync", raising=False)
    monkeypatch.setattr(os, "fsync", synced.append)
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", flush)

    if reason == errno.EIO:
        with pytest.raises(OSError, match="Input/output error"):
            sync(7)
    else:
        sync(7)

    assert asked == [(7, 51)]
    assert synced == [7] * (reason == errno.ENOTSUP)


def test_without_memfd_a_temporary_key_file_is_private_and_removed_after_use(
    monkeypatch,
):
    monkeypatch.delattr(os, "memfd_create", raising=False)

    with portable.readable_file(b"key") as name:
        path = Path(name)
        assert path.read_bytes() == b"key"
        assert path.stat().st_mode & 0o077 == 0

    assert not path.exists()


def test_keepalive_uses_the_macos_socket_option_if_tcp_keepidle_is_missing(monkeypatch):
    option = getattr(socket, "TCP_KEEPIDLE", None) or socket.TCP_KEEPALIVE
    for name in LINUX_ONLY["socket"].split():
        monkeypatch.delattr(socket, name, raising=False)
    monkeypatch.setattr(socket, "TCP_KEEPALIVE", option, raising=False)

    with socket.socket() as connection:
        portable.end_when_silent(
            connection, idle_s=5, interval_s=2, count=3, unacked_ms_max=5000
        )

        assert connection.getsockopt(socket.IPPROTO_TCP, option) == 5


def test_an_unlimited_open_file_limit_is_capped_at_the_macos_maximum(monkeypatch):
    limits = [(256, resource.RLIM_INFINITY)]
    monkeypatch.setattr(resource, "getrlimit", lambda _: limits[-1])
    monkeypatch.setattr(resource, "setrlimit", lambda _, pair: limits.append(pair))

    assert portable.allow_open_files(1000) == 1000
    assert portable.allow_open_files() == portable.MACOS_OPEN_FILES_MAX

    assert limits[-1] == (portable.MACOS_OPEN_FILES_MAX, resource.RLIM_INFINITY)


def test_a_limit_is_raised_as_far_as_allowed_and_never_lowered(monkeypatch):
    limits = [(64, 1000)]
    monkeypatch.setattr(resource, "getrlimit", lambda _: limits[-1])
    monkeypatch.setattr(resource, "setrlimit", lambda _, pair: limits.append(pair))

    portable.allow_open_files(500)
    assert limits[-1] == (500, 1000)
    portable.allow_open_files(100)
    assert len(limits) == 2
    portable.allow_open_files(5000)
    assert limits[-1] == (1000, 1000)


def test_a_prestarted_thread_pool_starts_no_more_threads(monkeypatch):
    with started_pool(3, "test") as pool:
        monkeypatch.delattr(threading.Thread, "start")
        barrier = threading.Barrier(3)

        assert sorted(pool.map(barrier.wait, [30] * 3)) == [0, 1, 2]


def test_a_pool_that_cannot_start_leaves_no_thread_waiting(monkeypatch):
    started, start = [], threading.Thread.start

    def start_only_one(thread):
        if started:
            raise RuntimeError("can't start new thread")
        started.append(thread)
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", start_only_one)

    with pytest.raises(RuntimeError):
        started_pool(3, "test")

    assert not started[0].is_alive()


WITHOUT_NEW_THREADS = """
import os, signal, sys, threading
from nodestate.server import server
from nodestate.config import sources

start = server.Server.start

async def start_and_stop(self):
    address = await start(self)
    threading.Thread.start = lambda _: os._exit(9)
    signal.raise_signal(signal.SIGTERM)
    return address

server.Server.start = start_and_stop
sys.exit(server.run(sources.dev_config(0, sys.argv[1])))
"""


@pytest.mark.slow
def test_a_server_shuts_down_without_starting_a_new_thread(tmp_path):
    command = [sys.executable, "-c", WITHOUT_NEW_THREADS, tmp_path]

    subprocess.run(command, check=True, timeout=WORK_DEADLINE_S)


# Whole files


def contents(folder):
    return {path.name: path.read_bytes() for path in folder.iterdir()}


def test_an_atomic_write_sets_the_mode_first_and_renames_last(tmp_path):
    path = tmp_path / "key"
    path.write_bytes(b"old")

    with writing_whole(path, 0o600) as file:
        file.write(b"new")
        file.flush()
        assert stat.S_IMODE(os.fstat(file.fileno()).st_mode) == 0o600
        assert path.read_bytes() == b"old"

    assert contents(tmp_path) == {"key": b"new"}


@pytest.mark.parametrize(
    ("is_synced", "expected"), [(True, [(3, False), ("folder", True)]), (False, [])]
)
def test_a_file_is_synced_before_its_rename_and_its_folder_after(
    tmp_path, monkeypatch, is_synced, expected
):
    path, synced = tmp_path / "key", []

    def sync(descriptor):
        found = os.fstat(descriptor)
        is_folder = os.path.samestat(found, tmp_path.stat())
        synced.append(("folder" if is_folder else found.st_size, path.exists()))

    monkeypatch.setattr(portable, "sync_all", sync)
    with writing_whole(path, 0o600, is_synced=is_synced) as file:
        file.write(b"new")

    assert synced == expected


@pytest.mark.parametrize("error", [OSError(errno.ENOSPC, "full"), KeyboardInterrupt()])
@pytest.mark.parametrize("is_new", [True, False])
def test_a_failed_write_leaves_the_folder_as_it_was(
    tmp_path, monkeypatch, error, is_new
):
    def sync(_):
        raise error

    (tmp_path / "old").write_bytes(b"old")
    path = tmp_path / ("new" if is_new else "old")
    monkeypatch.setattr(portable, "sync_all", sync)

    with (
        pytest.raises(type(error)),
        writing_whole(path, 0o600, unfinished=path if is_new else None) as file,
    ):
        file.write(b"new")

    assert contents(tmp_path) == {"old": b"old"}


@pytest.mark.parametrize("name", ["file", "link", "dangling"])
def test_an_exclusive_write_neither_overwrites_nor_removes_an_existing_path(
    tmp_path, name
):
    (tmp_path / "file").write_bytes(b"old")
    (tmp_path / "link").symlink_to("file")
    (tmp_path / "dangling").symlink_to("missing")
    path = tmp_path / name

    with pytest.raises(FileExistsError), writing_whole(path, 0o600, unfinished=path):
        pass

    assert {one.name for one in tmp_path.iterdir()} == {"file", "link", "dangling"}
    assert (tmp_path / "file").read_bytes() == b"old"


def test_a_leftover_temporary_file_does_not_pass_its_mode_to_the_new_file(tmp_path):
    (tmp_path / "node.new").write_bytes(b"left by a kill")
    (tmp_path / "node.new").chmod(0o644)

    replace_file(tmp_path / "node.json", b"new")

    assert contents(tmp_path) == {"node.json": b"new"}
    assert stat.S_IMODE((tmp_path / "node.json").stat().st_mode) == 0o600
