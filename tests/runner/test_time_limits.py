"""Tests that a test which hangs fails under its own name, and does not keep the run from ending."""

import pytest

from tests.runner.time_limits import LONG_TIMEOUT_S
from tests.waiting import DEADLINE_S

PLAIN_HANG = """
import asyncio, pytest

@pytest.mark.timeout(0.2, func_only=True)
def test_hang():
    asyncio.run(asyncio.Event().wait())

def test_next():
    pass
"""
HANG_IN_A_CALLBACK = """
import asyncio, pytest, threading

async def work():
    asyncio.get_running_loop().call_soon(threading.Event().wait)
    await asyncio.sleep(0)

@pytest.mark.timeout(0.2, func_only=True)
def test_hang():
    asyncio.run(work())

def test_next():
    pass
"""
SWALLOWED_HANG = """
import asyncio, threading

def test_hang():
    loop = asyncio.new_event_loop()
    loop.call_soon(threading.Event().wait)
    loop.run_forever()
"""
HANG_AFTER_A_FAILURE = """
import threading

def test_hang(request):
    request.addfinalizer(threading.Event().wait)
    assert False
"""
HANG_AT_THE_EXIT = """
import threading

def test_hang():
    threading.Thread(target=threading.Event().wait).start()
"""
DONE_AT_ONCE = """
import pytest

@pytest.mark.timeout(0.2, func_only=True)
def test_done():
    pass
"""
OUTLASTING = """
import pytest, threading

@pytest.mark.timeout(60)
def test_long():
    threading.Event().wait(1.5)
"""
SHOWING_LIMITS = """
import pytest

@pytest.mark.parametrize("kind", [
    "quick",
    pytest.param("slow", marks=pytest.mark.slow),
    pytest.param("release", marks=pytest.mark.release),
    pytest.param("own", marks=[pytest.mark.slow, pytest.mark.timeout(77)]),
])
def test_limit(request, kind):
    mark = request.node.get_closest_marker("timeout")
    print(f"{kind}: {mark and mark.args[0]}")
"""
SHORT_LIMITS = ("-n2", "--timeout=2", "-o", "timeout_grace=0.5")


def test_a_wait_ends_before_the_time_limit_of_its_test(pytestconfig):
    assert DEADLINE_S < float(pytestconfig.getini("timeout")) < LONG_TIMEOUT_S


@pytest.mark.slow
@pytest.mark.parametrize(
    "planted", [PLAIN_HANG, HANG_IN_A_CALLBACK], ids=["plain", "callback"]
)
def test_a_hanging_test_fails_by_its_name_and_the_next_test_runs(run_planted, planted):
    ran = run_planted("-n2", test_it=planted)

    assert "FAILED test_it.py::test_hang" in ran.stdout
    assert "Timeout" in ran.stdout
    assert "PASSED test_it.py::test_next" in ran.stdout


@pytest.mark.slow
@pytest.mark.parametrize(
    "planted", [SWALLOWED_HANG, HANG_AFTER_A_FAILURE], ids=["swallowed", "teardown"]
)
def test_the_watchdog_ends_a_hang_that_outlasts_the_exception(run_planted, planted):
    ran = run_planted(*SHORT_LIMITS, test_it=planted)

    assert ran.returncode == 1
    assert "FAILED test_it.py::test_hang" in ran.stdout
    assert "most recent call first" in ran.stderr


@pytest.mark.slow
def test_the_watchdog_spares_a_worker_that_waits_for_the_others(run_planted):
    ran = run_planted(*SHORT_LIMITS, test_a=DONE_AT_ONCE, test_b=OUTLASTING)

    assert ran.returncode == 0
    assert "most recent call first" not in ran.stderr


@pytest.mark.slow
def test_a_thread_that_never_ends_fails_a_run_without_workers(run_planted):
    ran = run_planted(*SHORT_LIMITS, "-n0", test_it=HANG_AT_THE_EXIT)

    assert ran.returncode == 1
    assert "most recent call first" in ran.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "long_s"), [((), LONG_TIMEOUT_S), (("--timeout=99",), None)]
)
def test_long_tests_get_the_long_limit_unless_another_is_named(
    run_planted, flags, long_s
):
    lines = run_planted(*flags, test_it=SHOWING_LIMITS).stdout.splitlines()

    limits = {"quick: None", f"slow: {long_s}", f"release: {long_s}", "own: 77"}
    assert limits <= set(lines)
