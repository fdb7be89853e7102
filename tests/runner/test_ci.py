"""Tests the order and the verdict of `.ci/run`, with a real pytest and stand-ins for
the other steps.
"""

import os
import re
import shutil
import subprocess
import sys

import pytest

from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.slow

STEPS = ("programs", "manual", "replays", "lowest")
CONFTEST = """
def pytest_addoption(parser):
    parser.addoption("--all", action="store_true")
    parser.addoption("--costs")
"""
PASSING = """
import pytest

def test_quick(): pass

@pytest.mark.release
def test_story(): pass
"""
FLAKY = """
from pathlib import Path

def test_flaky():
    is_second_try = Path("tried").exists()
    Path("tried").touch()
    assert is_second_try
"""


@pytest.fixture
def run_ci(pytestconfig, tmp_path):
    def write_script(name, line):
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"#!/bin/sh\n{line}\n")
        path.chmod(0o755)

    def run(*arguments, tests=PASSING, failing=None):
        if failing:
            write_script(failing, "echo the cause; exit 1")
        (tmp_path / "test_it.py").write_text(tests)
        return subprocess.run(
            [tmp_path / ".ci/run", *arguments],
            env={**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
            capture_output=True,
            text=True,
            check=False,
            timeout=DEADLINE_S,
        )

    shutil.copytree(pytestconfig.rootpath / ".ci", tmp_path / ".ci")
    for step in STEPS:
        write_script(f".ci/{step}", f'echo ran {step} "$@"')
    write_script("scripts/environment", "set -euo pipefail")
    write_script("scripts/check", "true")
    write_script("scripts/test", '.venv/bin/pytest "$@"')
    write_script(".venv/bin/pytest", f'"{sys.executable}" -m pytest -p timeout "$@"')
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers = release")
    return run


def closing_lines(ran):
    return re.findall(r"(\d+ (?:passed|failed).*) in [\d.]+s", ran.stdout)


@pytest.mark.parametrize(
    ("flags", "extent", "closing"),
    [((), "common", "1 passed, 1 deselected"), (("--release",), "all", "2 passed")],
)
def test_only_a_release_runs_the_costly_stories(run_ci, flags, extent, closing):
    ran = run_ci(*flags)

    assert (ran.returncode, closing_lines(ran)) == (0, [closing])
    assert f"ran programs {extent}" in ran.stdout
    assert all(f"ran {step}" in ran.stdout for step in STEPS)


def test_a_failed_static_check_ends_the_run_before_any_test(run_ci):
    ran = run_ci(failing="scripts/check")

    assert (ran.returncode, closing_lines(ran)) == (1, [])
    assert not re.search("ran (replays|lowest)", ran.stdout)
    assert ran.stdout.endswith("the cause\n")


def test_a_failed_replay_fails_the_run_and_is_printed_last(run_ci):
    ran = run_ci(failing=".ci/replays")

    assert (ran.returncode, closing_lines(ran)) == (1, ["1 passed, 1 deselected"])
    assert ran.stdout.endswith("the step replays, which printed:\nthe cause\n")


def test_a_shallow_clone_skips_the_replays_and_says_so(run_ci, tmp_path):
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    (tmp_path / ".git/shallow").write_text("1" * 40 + "\n")

    ran = run_ci(failing=".ci/replays")

    assert ran.returncode == 0
    assert ".ci/replays is skipped" in ran.stdout


def test_a_test_that_passes_on_a_second_try_is_named_and_leaves_the_run_red(run_ci):
    ran = run_ci(tests=FLAKY)

    assert (ran.returncode, closing_lines(ran)) == (1, ["1 failed"])
    assert "test_it.py::test_flaky PASSED" in ran.stdout
