"""A fixture that runs pytest with the runner's plugins, on test files that a test writes."""

import os
import subprocess
import sys

import pytest

from tests.waiting import DEADLINE_S

SETTINGS = """
[pytest]
addopts = -p pytest_timeout -p tests.runner.time_limits -p tests.runner.reports
  -p tests.runner.jitter -p xdist.plugin --dist=loadfile --max-worker-restart=0 -rA
markers =
  slow
  release
"""


@pytest.fixture
def run_planted(pytestconfig, tmp_path):
    """Return a function that writes test files by name, and runs pytest on them."""
    (tmp_path / "pytest.ini").write_text(SETTINGS)
    environment = {
        **os.environ,
        "PYTHONPATH": str(pytestconfig.rootpath),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    }

    def run(*arguments, **files):
        for name, text in files.items():
            (tmp_path / f"{name}.py").write_text(text)
        return subprocess.run(
            [sys.executable, "-m", "pytest", "--basetemp=temporary", *arguments],
            cwd=tmp_path,
            env=environment,
            capture_output=True,
            text=True,
            check=False,
            timeout=DEADLINE_S,
        )

    return run
