"""Tests the command line and the lab under a locale that knows only ASCII."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from nodestate.client import Client
from tests.agents.hosts import agent, script
from tests.real_server import RealServer
from tests.waiting import soon

pytestmark = [pytest.mark.slow, pytest.mark.unforked]
ROOT = Path(__file__).parents[1]
ASCII = {"LC_ALL": "C", "PYTHONUTF8": "", "PYTHONCOERCECLOCALE": "0"}


def run(*words, environment=ASCII):
    done = subprocess.run(
        [sys.executable, *words],
        cwd=ROOT,
        env={**os.environ, **environment},
        capture_output=True,
        encoding="utf-8",
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.sweep
@pytest.mark.parametrize("environment", [ASCII, {"PYTHONIOENCODING": "ascii"}])
def test_the_lab_replays_a_scenario_with_an_accent(tmp_path, environment):
    path = tmp_path / "Zoë.toml"
    path.write_text(
        'name = "Zoë"\nservers = 1\nduration_ms = 2500\nworkload = {}', "utf-8"
    )

    assert "Zoë" in run("-m", "cluster", "replay", path, environment=environment)


def test_a_path_with_an_accent_in_the_settings_is_found(tmp_path):
    key, settings = tmp_path / "clé", tmp_path / "server.toml"
    key.write_text("AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=\n")
    key.chmod(0o600)
    settings.write_text(f'cluster_key_file = "{key}"', "utf-8")

    said = run("-m", "nodestate", "agent", "-check", "-config", settings)

    assert "The configuration is right" in said


@pytest.mark.skipif(sys.platform != "linux", reason="names Linux's loopback interface")
async def test_a_job_with_accents_is_run_and_found(tmp_path):
    task = script("echo ë $WORD >said", "tâche", Env={"WORD": "€"})
    group = {"Name": "grp", "EphemeralDisk": {"SizeMB": 150}, "Tasks": [task]}
    job = {"ID": "Zoë", "Type": "batch", "Datacenters": ["dc1"], "TaskGroups": [group]}
    with RealServer(tmp_path / "server") as server:
        url = f"http://{server.address}"
        async with Client(url) as client:
            await client.jobs.register(job)
        with agent(tmp_path / "node", NODESTATE_ADDR=url, **ASCII):
            (path,) = await soon(lambda: list(tmp_path.glob("node/*/*/tâche/said")))
            assert await soon(path.read_bytes) == "ë €\n".encode()

        assert "Zoë" in run("-m", "nodestate", "job", "status", "-address", url, "Zoë")
