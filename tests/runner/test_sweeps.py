"""Running a failure again must not leave it out."""

import subprocess
import sys

import pytest

SWEEP = "tests/planning/test_views.py::test_a_view_stays_as_a_copy_would"


@pytest.mark.slow
@pytest.mark.parametrize("words", [[SWEEP], ["--lf", SWEEP.partition("::")[0]]])
def test_a_rerun_has_all_cases_of_a_sweep(pytestconfig, tmp_path, words):
    command = [sys.executable, "-m", "pytest", "--co", "-q", f"-ocache_dir={tmp_path}"]
    listed = subprocess.check_output([*command, *words], cwd=pytestconfig.rootpath)

    assert f"{SWEEP}[3]" in listed.decode()
