"""Tests files that a command is given by name: standard output, `-`, and signals while writing."""

import asyncio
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
from nodestate.cli.terminal import Console
from tests.build import new_state
from tests.cli.conftest import run_command
from tests.fsm.saving import pieces_of
from tests.scripted_server import Answer
from tests.server.api.restoring import SNAPSHOT, digest_of, file_of
from tests.waiting import DEADLINE_S, until

CONTENT = file_of(pieces_of(new_state()))
KEY = b"k" * 43 + b"=\n"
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
@pytest.mark.parametrize("target", ["-", "/dev/stdout", "/dev/fd/1", "out"])
async def test_a_snapshot_saved_to_stdout_has_no_other_output_mixed_in(save, target):
    with opened("out") as out:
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
@pytest.mark.parametrize("line", ["-", "/dev/stdout", "-keyring - backup.snap"])
async def test_a_stdout_that_has_content_is_refused_and_kept(save, line):
    with opened("out", "a+b", b"earlier") as out:
        ran = await save(line, out)

        assert (ran.returncode, read_back(out)) == (1, b"earlier")
        assert stat.S_IMODE(os.fstat(out.fileno()).st_mode) == 0o644
    assert (b"not empty" in ran.stderr, names()) == (True, ["out"])


@pytest.mark.parametrize("name", ["/dev/fd/{}", "/dev//fd/{}", "link"])
async def test_another_descriptor_that_has_content_is_refused_and_kept(
    serving, run, name
):
    with opened("log", "a+b", b"earlier") as log:
        Path("link").symlink_to(f"/dev/fd/{log.fileno()}")  # noqa: ASYNC240  nothing else runs
        ran = await run("operator snapshot save", name.format(log.fileno()))

    with Path("log").open("rb") as log:  # noqa: ASYNC230  nothing else runs
        assert (ran.code, log.read()) == (1, b"earlier")


def test_junit_appends_to_a_descriptor_that_has_content():
    with opened("log", "a+b", b"earlier") as log:
        junit = f"-junit=/dev/fd/{log.fileno()}"

        run_command(["test", junit, "-snapshot", "none.snap", "--", "true"])

        assert read_back(log).startswith(b"earlier<testsuite")


@pytest.mark.slow
@pytest.mark.parametrize("target", ["-", "/dev/stdout"])
async def test_a_save_to_a_closed_stdout_fails(serving, target):
    words = [*COMMAND, *SAVE, f"-address={serving.address}", target]
    closing = ["sh", "-c", 'exec "$@" >&-', "sh", *words]

    ran = await asyncio.to_thread(
        subprocess.run, closing, stderr=subprocess.PIPE, timeout=DEADLINE_S
    )

    assert (ran.returncode, names()) == (1, [])
    assert b"Bad file descriptor" in ran.stderr


def test_stdout_is_recognised_where_its_name_has_another_device(monkeypatch):
    with opened("out", "r+") as out:
        console = Console(out, out, out)
        # As on macOS, where `/dev/fd/1` is no link.
        links = {"/dev/stdout": f"/dev/fd/{out.fileno()}"}
        monkeypatch.setattr("os.path.realpath", lambda name: links.get(name, name))
        monkeypatch.setattr("os.path.samestat", lambda *_: False)

        found = console.is_output("/dev/stdout"), console.is_output("/dev/null")
        monkeypatch.undo()

    assert found == (True, False)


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
@pytest.mark.parametrize("target", ["-", "/dev/stdout"])
async def test_a_keyring_saved_to_stdout_has_no_other_output_mixed_in(save, target):
    with opened("out") as out:
        ran = await save(f"-keyring {target} backup.snap", out)

        assert (ran.returncode, read_back(out)) == (0, KEY)
    assert names() == ["backup.snap", "out"]


@pytest.mark.slow
async def test_the_keys_do_not_go_into_the_snapshots_stream(save):
    ran = await save("-keyring /dev/stdout -", subprocess.PIPE)

    assert (ran.returncode, ran.stdout) == (1, b"")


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


async def test_an_open_file_without_a_name_is_written_in_place(serving, run):
    with opened("gone") as gone:
        Path("gone").unlink()  # noqa: ASYNC240  nothing else runs

        ran = await run("operator snapshot save", f"/dev/fd/{gone.fileno()}")

        assert (ran.code, read_back(gone), names()) == (0, CONTENT, [])


# `-` is a standard stream, or is refused


async def test_a_dash_in_a_path_is_a_file(serving, run):
    saved = await run("operator snapshot save ./-")
    read = await run("operator snapshot inspect ./-")

    assert (saved.out, names()) == ("State file written to ./-\n", ["-"])
    assert read.code == 0


@pytest.mark.parametrize(
    "line",
    [
        "agent -config -",
        "agent -check -audit-file -",
        "cluster init -out - -server a=10.0.0.1",
        "job init -",
        "job validate -var-file - job.hcl",
        "node agent -config -",
        "node agent -data-dir=-",
        "node status -ca-cert -",
        "operator hand-back - copy.snap",
        "operator hand-back -latest - old.snap copy.snap",
        "operator hand-back old.snap -",
        "operator import -check -",
        "operator import -check -keystore - backup.snap",
        "operator journal -",
        "operator snapshot inspect -",
        "operator snapshot restore -",
        "operator snapshot restore -identity - backup.snap",
        "operator snapshot restore -keyring - backup.snap",
        "operator snapshot state -",
        "operator snapshot verify -",
        "operator snapshot verify -keyring - backup.snap",
        "test -snapshot - -- true",
        "up -from -",
    ],
)
def test_a_dash_is_refused_where_no_stream_is_taken(line):
    with opened("-", content=CONTENT):
        ran = run_command(line.split(), typed=CONTENT)

    assert (ran.code, names()) == (2, ["-"])
    assert "cannot be a standard stream" in ran.err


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
from nodestate.system import portable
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
