"""Tests that a log which nobody reads blocks neither its writer nor the exit of the process."""

import errno
import json
import os
import select
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from types import SimpleNamespace

import pytest

from nodestate.local.processes import take_free_ports, tied_group
from nodestate.system import log_buffer
from nodestate.system.log_buffer import LogBuffer
from tests.real_server import HttpClient
from tests.waiting import DEADLINE_S, WORK_DEADLINE_S, until

LINES = [b"line %03d\n" % number for number in range(100)]


class FullPipe:
    """A pipe that is full of empty lines, so that each further write waits."""

    def __init__(self):
        self.reader, self.writer = os.pipe()
        os.set_blocking(self.writer, False)
        with suppress(BlockingIOError):
            while True:
                os.write(self.writer, b"\n" * 4096)
        os.set_blocking(self.writer, True)

    def lines_after(self, finish):
        """Begin to read, and return all that is written until `finish` returns."""
        with (
            os.fdopen(self.reader, "rb", closefd=False) as reader,
            ThreadPoolExecutor(1) as pool,
        ):
            read = pool.submit(reader.read)
            finish()
            with open(os.devnull, "wb") as nowhere:  # noqa: PTH123  no path of ours
                os.dup2(nowhere.fileno(), self.writer)
            return read.result().lstrip(b"\n").splitlines(keepends=True)


@pytest.fixture
def pipe():
    full = FullPipe()
    yield full
    os.close(full.reader)
    os.close(full.writer)


@pytest.fixture(autouse=True)
def _patient_exit(monkeypatch):
    monkeypatch.setattr(log_buffer, "EXIT_WAIT_S_MAX", DEADLINE_S)


def started(descriptor):
    buffer = LogBuffer(descriptor)
    buffer.start(lambda count: b"dropped %d\n" % count)
    return buffer


@pytest.mark.parametrize("is_blocking", [True, False])
def test_a_short_stall_loses_no_line(pipe, is_blocking):
    os.set_blocking(pipe.writer, is_blocking)
    buffer = started(pipe.writer)

    for line in LINES:
        buffer.write(line)

    assert pipe.lines_after(buffer.finish) == LINES


def test_a_long_stall_keeps_the_newest_lines_and_counts_the_others(pipe, monkeypatch):
    monkeypatch.setattr(log_buffer, "BUFFERED_BYTES_MAX", 10 * len(LINES[0]))
    buffer = started(pipe.writer)
    buffer.write(b"hangs\n")
    until(lambda: buffer._is_writing)

    for line in LINES:
        buffer.write(line)

    assert pipe.lines_after(buffer.finish) == [b"hangs\n", b"dropped 90\n", *LINES[90:]]


def test_lines_that_a_write_error_has_lost_are_counted_too(tmp_path):
    path = tmp_path / "log"
    with path.open("wb") as writable, path.open("rb") as file:
        buffer = started(file.fileno())
        for line in LINES[:3]:
            buffer.write(line)
            until(lambda: not buffer._waiting and not buffer._is_writing)
        os.dup2(writable.fileno(), file.fileno())

        buffer.write(b"kept\n")
        buffer.finish()
        buffer.write(b"late\n")

    assert path.read_bytes() == b"dropped 3\nkept\nlate\n"


def test_a_line_that_a_full_disk_has_cut_spoils_no_other(monkeypatch):
    disk = bytearray()
    size = len(LINES[0]) + 3

    def write(_, text):
        fitting = text[: size - len(disk)]
        if not fitting:
            raise OSError(errno.ENOSPC, "full")
        disk.extend(fitting)
        return len(fitting)

    monkeypatch.setattr(log_buffer, "os", SimpleNamespace(write=write, path=os.path))
    buffer = started(-1)
    for line in LINES[:3]:
        buffer.write(line)
        until(lambda: not buffer._waiting and not buffer._is_writing)

    size = 1000
    buffer.write(b"kept\n")
    buffer.finish()

    assert disk == b"line 000\nlin\ndropped 2\nkept\n"


def test_a_line_that_is_larger_than_the_buffer_is_kept(pipe, monkeypatch):
    monkeypatch.setattr(log_buffer, "BUFFERED_BYTES_MAX", 1)
    buffer = started(pipe.writer)

    buffer.write(LINES[0])

    assert pipe.lines_after(buffer.finish) == LINES[:1]


def test_log_writes_do_not_block_after_the_exit_flush_has_timed_out(pipe, monkeypatch):
    monkeypatch.setattr(log_buffer, "EXIT_WAIT_S_MAX", 0)
    others = set(threading.enumerate())
    buffer = started(pipe.writer)
    (thread,) = set(threading.enumerate()) - others
    buffer.write(b"hangs\n")

    buffer.finish()
    buffer.write(b"late\n")

    assert b"late\n" not in pipe.lines_after(lambda: thread.join(DEADLINE_S))
    assert thread.daemon
    assert not thread.is_alive()


CRASH = """
import logging, os, sys, warnings
import structlog
from nodestate.system import log_buffer, logs

log_buffer.BUFFERED_BYTES_MAX = 2000
log_buffer.EXIT_WAIT_S_MAX = 900
# As a program that forks: its own standard error, and no exit handlers.
sys.stderr = open(2, "w", 1)
try:
    with log_buffer.under_stderr():
        logs.configure_logging("info", "json", sys.stderr)
        for _ in range(1000):
            structlog.get_logger().info("chatter")
        logging.getLogger("library").warning("first")
        warnings.warn("second")
        print("third", file=sys.stderr)
        print("nothing has waited", flush=True)
        raise ValueError("fourth")
except SystemExit as end:
    os._exit(end.code)
"""


@pytest.mark.slow
def test_the_last_output_before_a_crash_arrives_in_order(pipe):
    with subprocess.Popen(
        [sys.executable, "-c", CRASH], stdout=subprocess.PIPE, stderr=pipe.writer
    ) as process:
        assert process.stdout.readline() == b"nothing has waited\n"
        lines = pipe.lines_after(process.wait)

    assert process.returncode == 1
    text = b"".join(lines).decode()
    places = [text.rindex(word) for word in ("first", "second", "third", "fourth")]
    assert places == sorted(places)
    gaps = [json.loads(line) for line in lines if b"log lines dropped" in line]
    assert {(*gap,) for gap in gaps} == {("time", "level", "event", "count")}
    assert sum(gap["count"] for gap in gaps) + text.count("chatter") == 1000


@pytest.mark.slow
def test_a_server_with_a_blocked_stderr_still_serves_and_shuts_down(pipe):
    (port,) = take_free_ports(1)
    words = [sys.executable, "-m", "nodestate", "agent", "-dev", f"-port={port}"]

    def is_healthy():
        assert process.poll() is None
        with suppress(ConnectionError):
            return HttpClient(f"127.0.0.1:{port}").get("/v1/agent/health").status == 200
        return False

    with subprocess.Popen(
        words, stderr=pipe.writer, process_group=tied_group()
    ) as process:
        try:
            until(is_healthy)
            process.terminate()
            assert process.wait(WORK_DEADLINE_S) == 0
        finally:
            process.kill()


def test_pipe_writes_are_batched_into_whole_lines_within_pipe_buf(pipe, monkeypatch):
    buffer = LogBuffer(pipe.writer)
    short = b"x" * (select.PIPE_BUF // 2 - 1) + b"\n"
    long = b"y" * select.PIPE_BUF + b"\n"
    writes = []

    def write(_, lines):
        writes.append(lines)
        return len(lines)

    monkeypatch.setattr(log_buffer, "os", SimpleNamespace(write=write))
    buffer.write(short * 3 + long + short + long[:-1] * 2)

    assert writes == [short * 2, short, long, short, long[:-1] * 2]
