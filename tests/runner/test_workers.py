"""Tests that the test runner's workers run every file once, and that a worker's
death is a failure.
"""

import pytest

pytestmark = pytest.mark.slow


def test_workers_run_each_file_once_and_report_its_failures(run_planted):
    passing = {f"test_{number}": "def test_good(): pass" for number in range(4)}

    ran = run_planted("--workers=2", test_bad="def test_bad(): assert 0", **passing)

    assert ran.returncode == 1
    assert "1 failed, 4 passed" in ran.stdout
    while_running, _ = ran.stdout.split("= FAILURES =")
    _, cause = while_running.split("\nfailed: test_bad.py::test_bad\n")
    assert "assert 0" in cause


def test_a_test_that_ends_its_worker_fails_and_is_among_the_last_failed(run_planted):
    exiting = "import os\ndef test_good(): pass\ndef test_exit(): os._exit(0)"

    ran = run_planted("--workers=2", test_it=exiting)
    again = run_planted("--last-failed", "--collect-only", "-q")

    assert ran.returncode == 1
    assert "FAILED test_it.py::test_exit" in ran.stdout
    assert "test_exit" in again.stdout
    assert "test_good" not in again.stdout
