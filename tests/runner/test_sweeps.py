"""Tests what a test run without `--all` leaves out, and that a rerun of failures
leaves out no case.
"""

import subprocess
import sys

import pytest

SWEEP = (
    "tests/planning/test_views.py::test_a_view_reads_like_a_copy_despite_later_writes"
)


@pytest.mark.slow
@pytest.mark.parametrize("words", [[SWEEP], ["--lf", SWEEP.partition("::")[0]]])
def test_a_rerun_has_all_cases_of_a_sweep(pytestconfig, tmp_path, words):
    command = [sys.executable, "-m", "pytest", "--co", "-q", f"-ocache_dir={tmp_path}"]
    listed = subprocess.check_output([*command, *words], cwd=pytestconfig.rootpath)

    assert f"{SWEEP}[3]" in listed.decode()


@pytest.mark.slow
@pytest.mark.parametrize(("words", "is_imported"), [([], False), (["--all"], True)])
def test_a_quick_run_imports_no_file_that_is_slow_as_a_whole(
    run_planted, words, is_imported
):
    ran = run_planted(
        *("-p", "tests.runner.sweeps", "-s", *words),
        test_slow="import pytest\npytestmark = pytest.mark.slow\nprint('imported')",
        test_quick="def test_it(): pass",
    )

    assert "1 passed" in ran.stdout
    assert ("imported" in ran.stdout) == is_imported
