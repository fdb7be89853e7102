"""Tests files that a command is given by name: standard output, `-`, and signals while writing."""

import asyncio
import errno
import io
import os
import signal
import socket
import stat
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest

from nodestate.cli.main import main
from nodestate.client.files import NO_KEYS
from tests.api.restoring import SNAPSHOT, digest_of, file_of
from tests.build import new_state
from tests.cli.conftest import run_command
from tests.fsm.saving import pieces_of
from tests.scripted_server import Answer
from tests.waiting import DEADLINE_S, until

CONTENT = file_of(pieces_of(new_state()))
KEY, OLD_KEY = b"k" * 43 + b"=\n", b"o" * 43 + b"=\n"
COMMAND = [sys.executable, "-m", "nodestate"]
SAVE = ["operator", "snapshot", "save"]
WARNING = "save the keys too"


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def serving(scripted):
    headers = {"Digest": digest_of(CONTENT), "X-Nodestate-Warning": WARNING}
    scripted.on(SNAPSHOT, Answer(CONTENT, headers=headers))
    scripted.on(f"{SNAPSHOT}/keyring", Answer(KEY))
    return scripted


@pytest.fixture
def save(serving):
    """Return a function that runs `snapshot save` as a process, with this standard output."""

    async def run(line, stdout, stderr=subprocess.PIPE):
        words = [*COMMAND, *SAVE, f"-address={serving.address}", *line.split()]
        return await asyncio.to_thread(
            subprocess.run, words, stdout=stdout, stderr=stderr, timeout=DEADLINE_S
        )

    return run


@contextmanager
def opened(name, mode="r+b", content=b""):
    Path(name).write_bytes(content)
    Path(name).chmod(0o644)
    with Path(name).open(mode) as file:
        yield file


def read_back(file):
    return os.pread(file.fileno(), 1 << 20, 0)


def names():
    return sorted(one.name for one in Path().iterdir())


# A target that is standard output


@pytest.mark.slow
@pytest.mark.parametrize("target", ["/dev/stdout", "/dev/fd/1", "out"])
async def test_a_snapshot_saved_to_stdout_has_no_other_output_mixed_in(save, target):
    with opened("out", content=b"longer" * len(CONTENT)) as out:
        out.seek(3)
        ran = await save(target, out)

        assert (ran.returncode, ran.stderr) == (0, f"Warning: {WARNING}\n".encode())
        assert read_back(out) == CONTENT
        assert stat.S_IMODE(os.fstat(out.fileno()).st_mode) == 0o600
    assert names() == ["out"]


@pytest.mark.slow
async def test_a_warning_does_not_get_into_the_snapshot(save):
    ran = await save("/dev/stdout", subprocess.PIPE, subprocess.STDOUT)

    assert (ran.returncode, ran.stdout) == (0, CONTENT)


@pytest.mark.slow
async def test_a_snapshot_replaces_the_content_of_a_stdout_that_appends(save):
    with opened("out", "a+b", b"earlier") as out:
        ran = await save("/dev/stdout", out)

        assert (ran.returncode, read_back(out)) == (0, CONTENT)


@pytest.mark.slow
async def test_a_failed_transfer_keeps_the_content_of_a_stdout_file(save, serving):
    serving.on(SNAPSHOT, Answer(CONTENT[:-1], headers={"Digest": digest_of(CONTENT)}))
    with opened("out", "a+b", b"earlier") as out:
        ran = await save("/dev/stdout", out)

        assert (ran.returncode, read_back(out)) == (1, b"earlier")


@pytest.mark.slow
async def test_standard_output_may_be_a_socket(save):
    near, far = socket.socketpair()
    with near, far, near.makefile("rb") as received:
        ran = await save("/dev/stdout", far)
        far.close()

        assert (ran.returncode, received.read()) == (0, CONTENT)


@pytest.mark.slow
async def test_a_failed_transfer_to_standard_output_exits_with_1(save, serving):
    reading, writing = os.pipe()
    os.close(reading)
    unread = await save("/dev/stdout", writing)
    os.close(writing)
    serving.on(SNAPSHOT, Answer(CONTENT[:-1], headers={"Digest": digest_of(CONTENT)}))
    with opened("out") as out:
        cut = await save("/dev/stdout", out)

    assert (unread.returncode, cut.returncode) == (1, 1)
    assert b"Broken pipe" in unread.stderr


@pytest.mark.slow
@pytest.mark.parametrize("before", [b"", OLD_KEY])
async def test_a_keyring_saved_to_stdout_has_no_other_output_mixed_in(save, before):
    with opened("out", content=before) as out:
        ran = await save("-keyring /dev/stdout backup.snap", out)

        assert (ran.returncode, read_back(out)) == (0, before + KEY)
    assert names() == ["backup.snap", "out"]


async def test_a_snapshot_is_saved_if_stdout_is_an_object_without_a_descriptor(
    serving, monkeypatch
):
    written: list[str] = []
    stdout = SimpleNamespace(
        write=written.append, flush=lambda: None, isatty=lambda: False
    )
    monkeypatch.setattr("sys.stdout", stdout)

    words = [*SAVE, f"-address={serving.address}", "backup.snap"]
    code = await asyncio.to_thread(main, words)

    assert (code, "".join(written)) == (0, "State file written to backup.snap\n")


async def test_a_snapshot_reaches_stdout_through_a_callers_wrappers_of_the_streams(
    serving, monkeypatch
):
    text_only = {"write": len, "flush": lambda: None, "isatty": lambda: False}
    with opened("out") as out:
        stdout = SimpleNamespace(**text_only, fileno=out.fileno)
        monkeypatch.setattr("sys.stdout", stdout)
        monkeypatch.setattr("sys.stderr", SimpleNamespace(**text_only))

        words = [*SAVE, f"-address={serving.address}", "out"]
        code = await asyncio.to_thread(main, words)

        assert (code, read_back(out)) == (0, CONTENT)


async def test_a_whole_snapshot_goes_into_a_callers_non_blocking_pipe(
    serving, monkeypatch
):
    content = file_of([*pieces_of(new_state()), os.urandom(1 << 20)])
    serving.on(SNAPSHOT, Answer(content, headers={"Digest": digest_of(content)}))
    reading, writing = os.pipe()
    os.set_blocking(writing, False)

    def read_slowly():
        with io.FileIO(reading) as pipe:
            return b"".join(iter(lambda: pipe.read(100), b""))

    received = asyncio.create_task(asyncio.to_thread(read_slowly))
    with io.TextIOWrapper(io.FileIO(writing, "w")) as stdout:  # as under `python -u`
        monkeypatch.setattr("sys.stdout", stdout)
        words = [*SAVE, f"-address={serving.address}", f"/dev/fd/{writing}"]
        code = await asyncio.to_thread(main, words)

    assert (code, digest_of(await received)) == (0, digest_of(content))


async def test_a_full_temporary_folder_keeps_the_content_of_a_stdout_file(
    serving, monkeypatch
):
    class FullDisk(io.BytesIO):
        def write(self, _):
            raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(
        "tempfile.TemporaryFile", lambda: io.BufferedRandom(FullDisk(), 1 << 20)
    )
    with opened("out", "a+b", b"earlier") as out:
        monkeypatch.setattr("sys.stdout", io.TextIOWrapper(out))

        words = [*SAVE, f"-address={serving.address}", "out"]
        code = await asyncio.to_thread(main, words)

        assert (code, read_back(out)) == (1, b"earlier")


async def test_an_open_file_without_a_name_is_written_in_place(serving, run):
    with opened("gone") as gone:
        Path("gone").unlink()  # noqa: ASYNC240  nothing else runs

        ran = await run("operator snapshot save", f"/dev/fd/{gone.fileno()}")

        assert (ran.code, read_back(gone), names()) == (0, CONTENT, [])


# `-` is a file's name


@pytest.mark.parametrize("line", ["-", "-keyring - backup.snap"])
async def test_a_save_to_a_dash_writes_that_file_and_warns(serving, run, line):
    ran = await run(f"operator snapshot save {line}")

    assert (ran.code, "-" in names()) == (0, True)
    assert ran.out.startswith("State file written to ")
    assert "nothing goes to standard output" in ran.err
    assert "/dev/stdout" in ran.err


async def test_a_dash_in_a_path_needs_no_warning(serving, run):
    ran = await run("operator snapshot save ./-")

    assert (ran.err, names()) == (f"Warning: {WARNING}\n", ["-"])


@pytest.mark.parametrize(
    "line", ["job init -", "test -junit - -snapshot none.snap -- true"]
)
def test_job_init_and_junit_warn_when_writing_a_file_named_dash(line):
    ran = run_command(line.split())

    assert ("nothing goes to standard output" in ran.err, names()) == (True, ["-"])
    assert ("/dev/stdout" in ran.err) is line.startswith("test")


def test_a_dash_that_the_command_does_not_name_needs_no_warning():
    with opened("-"), opened("backup.snap", content=CONTENT):
        ran = run_command(["operator", "snapshot", "inspect", "backup.snap"])

    assert (ran.code, ran.err) == (0, "")


@pytest.mark.parametrize(
    ("line", "content"),
    [
        ("operator snapshot restore -", CONTENT),
        ("operator snapshot inspect -", CONTENT),
        ("operator snapshot verify -", CONTENT),
        ("operator snapshot state -", CONTENT),
        ("operator import -check -", CONTENT),
        ("operator snapshot restore -keyring - backup.snap", NO_KEYS),
        ("operator snapshot verify -keyring - backup.snap", NO_KEYS),
        ("operator import -check -keyring - backup.snap", KEY),
    ],
    ids=lambda one: one if isinstance(one, str) else "",
)
async def test_snapshot_commands_warn_when_reading_a_file_named_dash(
    serving, run, line, content
):
    with opened("-", content=content), opened("backup.snap", content=CONTENT):
        ran = await run(line, typed="piped")

    assert ran.code == 0, ran.err
    assert ran.err.count('reading the file named "-", and not standard input') == 1


# Signals


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_a_signal_during_a_save_leaves_only_the_older_file(number):
    Path("backup.snap").write_bytes(b"older")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent.settimeout(DEADLINE_S)
        address = f"-address=http://127.0.0.1:{silent.getsockname()[1]}"
        with (
            subprocess.Popen(
                [*COMMAND, *SAVE, address, "backup.snap"],
                stderr=subprocess.PIPE,
                # The tests may run under `nohup`.
                preexec_fn=lambda: signal.signal(number, signal.SIG_DFL),  # noqa: PLW1509
            ) as process,
            silent.accept()[0],
        ):
            until(lambda: len(names()) == 2)
            process.send_signal(number)
            _, complaint = process.communicate(timeout=DEADLINE_S)

    assert (process.returncode, complaint) == (-number, b"")
    assert (names(), Path("backup.snap").read_bytes()) == (["backup.snap"], b"older")


SIGNALLED_AT_SYNC = """
import signal, sys
from nodestate import portable
from nodestate.__main__ import main

syncs_left = int(sys.argv.pop(1))

def sync_all(_):
    global syncs_left
    syncs_left -= 1
    if not syncs_left:
        signal.raise_signal(signal.SIGTERM)

portable.sync_all = sync_all
main()
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sync_count", "line"),
    [
        (1, "job init"),
        (1, "tls ca create"),
        (3, "cluster init -out new -server a=10.0.0.1"),
        (2, "cluster add-server -dir prod -server b=10.0.0.2"),
    ],
)
def test_a_signal_leaves_no_partial_files_of_init_tls_or_cluster_commands(
    sync_count, line
):
    made = run_command(["cluster", "init", "-out=prod", "-server=a=10.0.0.1"])
    before = sorted(Path().rglob("*"))

    ran = subprocess.run(
        [sys.executable, "-c", SIGNALLED_AT_SYNC, str(sync_count), *line.split()],
        check=False,
        timeout=DEADLINE_S,
    )

    assert (made.code, ran.returncode) == (0, -signal.SIGTERM)
    assert sorted(Path().rglob("*")) == before
