"""Tests that a failure in a worker is shown while the run goes on."""

import pytest


@pytest.mark.slow
def test_a_failure_is_shown_before_the_summary(run_planted):
    ran = run_planted("-n2", test_bad="def test_bad(): assert 0")

    while_running, _ = ran.stdout.split("= FAILURES =")
    _, cause = while_running.split("\nfailed: test_bad.py::test_bad\n")
    assert "assert 0" in cause
