"""Tests `nodestate up` when a user deletes its journals, or stops reading its output."""

import os
import re
import shutil
import signal
import subprocess

import pytest

from nodestate.local.processes import tied_group
from nodestate.local.switches import FAULTS_NAME
from tests.cli.conftest import run_command
from tests.local.running import DONE_S, NODESTATE, running_up
from tests.waiting import WORK_DEADLINE_S, until

pytestmark = pytest.mark.slow
FOLDER = "Jo's cluster"


def ask(addresses, command, *arguments):
    ran = run_command([*command.split(), f"-address={addresses}", *arguments])
    assert ran.code == 0, ran
    return ran.out


def delete_logs(directory):
    for path in directory.rglob("*.log"):
        path.unlink()


def delete_data(directory):
    # Renamed first: a server may make a file while the folder is being emptied.
    shutil.rmtree((directory / "data").rename(directory / "gone"))


@pytest.mark.release
@pytest.mark.parametrize(
    ("count", "waits"),
    [
        (3, False),
        pytest.param(1, True, marks=pytest.mark.release),
    ],
)
def test_after_journals_are_deleted_the_advice_of_up_recovers_every_write(
    tmp_path, count, waits
):
    with running_up(tmp_path, f"-data-dir={FOLDER}", f"-servers={count}") as up:
        delete_logs(tmp_path / FOLDER)
        if waits:
            until(lambda: up.output().count(".snap") >= count, WORK_DEADLINE_S)
            said = run_command(["doctor", f"-address={up.addresses}"])
            assert said.code == 2
            assert "journal-00000001.log is gone" in said.out
        ask(up.addresses, "node register", "-external", "-name=kiln")
        ask(up.addresses, "var put", "oven", "heat=high")
        up.process.send_signal(signal.SIGINT)
        assert up.process.wait(DONE_S) == 0
    assert up.output().count("journal-00000001.log is gone") == count

    refused = subprocess.run(
        [*NODESTATE, "up", f"-data-dir={FOLDER}"],
        cwd=tmp_path, capture_output=True, text=True, timeout=DONE_S, check=False,
    )  # fmt: skip
    advice = refused.stderr.splitlines()[-1]
    assert "add .old to the name of each data directory" in advice
    for folder in list(tmp_path.glob(f"{FOLDER}/data/server?")):
        folder.rename(f"{folder}.old")
    subprocess.run(
        ["/bin/sh", "-c", re.search("`(.*)`", advice)[1]],
        env={"PATH": ""}, timeout=DONE_S, check=True,
    )  # fmt: skip

    with running_up(tmp_path, f"-data-dir={FOLDER}") as up:
        assert "kiln" in ask(up.addresses, "node status")
        assert "high" in ask(up.addresses, "var get", "oven")


@pytest.mark.release
def test_the_advice_of_up_recovers_from_two_deleted_data_directories(tmp_path):
    with running_up(tmp_path, "-data-dir=u") as up:
        addresses = up.addresses
        ask(addresses.split(",")[2], "var put", "oven", "heat=high")
    for name in ("server1", "server2"):
        shutil.rmtree(tmp_path / "u/data" / name)

    def follow(pattern):
        words = re.search(pattern, up.output())[0].split()
        place = re.search(r"Run both commands in (.*?)\. ", up.output())[1]
        subprocess.run([*NODESTATE, *words], cwd=place, timeout=DONE_S, check=True)

    with running_up(tmp_path, "-data-dir=u", awaited="another terminal") as up:
        assert "server1 and server2 is gone, and server3 has the last" in up.output()
        assert "local heal" not in run_command(["doctor", f"-address={addresses}"]).out
        follow("operator snapshot save .*")
    for folder in list(tmp_path.glob("u/data/server?")):
        folder.rename(f"{folder}.old")
    follow("operator import [^']*")

    with running_up(tmp_path, "-data-dir=u") as up:
        assert "high" in ask(up.addresses, "var get", "oven")


@pytest.mark.release
def test_a_wiped_cluster_starts_empty_and_its_rescue_snapshot_has_every_write(tmp_path):
    with running_up(tmp_path, "-data-dir=u") as up:
        delete_data(tmp_path / "u")
        until(lambda: up.output().count(".snap") >= 3, WORK_DEADLINE_S)
        ask(up.addresses, "var put", "oven", "heat=high")
        up.process.send_signal(signal.SIGINT)
        assert up.process.wait(DONE_S) == 0

    with running_up(tmp_path, "-data-dir=u") as up:
        assert "oven" not in ask(up.addresses, "var list")
        until(lambda: up.output().count("starts empty") == 3, WORK_DEADLINE_S)

    aside = (tmp_path / "u/data").rename(tmp_path / "aside")
    snapshot = max(aside.glob("*/rescued/*.snap"), key=lambda path: path.name)
    keyring = snapshot.with_name("keyring")
    subprocess.run(
        [*NODESTATE, "operator", "import", "-config=server1.toml", f"-keyring={keyring}", snapshot],
        cwd=tmp_path / "u", timeout=DONE_S, check=True,
    )  # fmt: skip
    with running_up(tmp_path, "-data-dir=u") as up:
        assert "high" in ask(up.addresses, "var get", "oven")


@pytest.mark.release
def test_a_data_directory_deleted_during_shutdown_is_not_recreated(tmp_path):
    with running_up(tmp_path, "-data-dir=u", "-servers=1") as up:
        # Frozen until `up` stops it, the server cannot notice the removal earlier.
        paused = ask(up.addresses, "local pause", "server1")
        # The pause is noted in this file, which must not be written during the removal.
        faults = tmp_path / "u/data" / FAULTS_NAME
        until(lambda: faults.exists() and "server1" in faults.read_text())
        shutil.rmtree(tmp_path / "u")
        os.kill(int(re.search(r"process (\d+)", paused)[1]), signal.SIGTERM)
        up.process.terminate()
        assert up.process.wait(DONE_S) == 0

    assert not (tmp_path / "u").exists()
    assert "the state is not saved" in up.output()


@pytest.mark.release
@pytest.mark.unforked  # a fork only imitates the interpreter's last flush
@pytest.mark.parametrize(
    ("words", "code"),
    [
        ("simulate-agents -nodes=1 -every=100ms -for=1s -purge", 0),
        ("var lock -verbose door true", 0),
        ("server members", 1),
    ],
)
def test_a_closed_pipe_fails_only_commands_that_do_nothing_but_print(
    tmp_path, words, code
):
    reading, writing = os.pipe()
    os.close(reading)
    with os.fdopen(writing, "wb") as pipe, running_up(tmp_path, "-servers=1") as up:
        ran = subprocess.run(
            [*NODESTATE, *words.split()],
            env={**os.environ, "NODESTATE_ADDR": up.addresses},
            stdout=pipe, stderr=pipe, timeout=DONE_S, check=False,
        )  # fmt: skip
    assert ran.returncode == code


@pytest.mark.release
@pytest.mark.parametrize("unbuffered", ["", "1"])
def test_up_outlives_the_reader_of_its_output(unbuffered):
    with subprocess.Popen(
        [*NODESTATE, "up", "-port=0", "-nodes=2"],
        env={**os.environ, "PYTHONUNBUFFERED": unbuffered},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        process_group=tied_group(),
    ) as up:
        try:
            line = next(one for one in up.stdout if "NODESTATE_ADDR=" in one)
            addresses = line.strip().partition("=")[2]
            up.stdout.close()

            ask(addresses, "local kill", "leader")
            ask(addresses, "local heal")
            ask(addresses, "node register", "-external", "-name=kiln")
        finally:
            up.terminate()
        assert up.wait(DONE_S) == 0
