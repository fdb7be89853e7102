"""`--jitter SEED`: pause threads and event loops at random, so that rare orders become common.

Load alone seldom shows a race, since it slows everything alike. Each pause here is one that the
system's scheduler could cause too, so a test that fails under jitter has found a flake.

The seed and the test's name choose the pauses. Real time still plays a part: a seed that failed
fails again often, but not always. Other processes, uvloop and virtual time get no pauses.
"""

import selectors
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from queue import Empty, SimpleQueue
from random import Random
from time import sleep  # tests/agents patches `time.sleep`, to forbid it on a loop

import pytest

PAUSE_S_MAX = 0.005
EMPTY_TURN_CHANCE = 0.02
"""The chance of a pause in a loop's turn without input. A test may have thousands of those."""
HOLD_CHANCE = 0.5
HOLD_S_MAX = 0.05
"""How long a thread may hold its result back; longer than the pause of `tests.waiting.soon`."""


def pytest_addoption(parser):
    parser.addoption(
        "--jitter", type=int, metavar="SEED", help="pause threads and loops at random"
    )


def pytest_report_header(config):
    if config.option.jitter is None:
        return None
    return f"jitter: seed {config.option.jitter}"


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    seed = item.config.option.jitter
    if seed is None:
        return (yield)
    with jittering(f"{seed} {item.nodeid}"):
        return (yield)


@contextmanager
def jittering(seed):
    # Two sequences, since the number of turns between two calls on threads varies with time.
    for_turns = Random(f"turns {seed}")
    for_threads = Random(f"threads {seed}")
    holds = []
    plain_select = selectors.DefaultSelector.select
    plain_submit = ThreadPoolExecutor.submit

    def select(selector, timeout=None):
        ready = plain_select(selector, timeout)
        if ready:
            for hold in holds.copy():
                hold.put(None)
        if ready or for_turns.random() < EMPTY_TURN_CHANCE:
            sleep(for_turns.uniform(0, PAUSE_S_MAX))
        return ready

    def wait_for_input():
        """Hold a thread's result back until the loop gets input, or for `HOLD_S_MAX`.

        Both then reach the loop in one turn, which is where most races are.
        """
        hold = SimpleQueue()  # unlike an `Event`, it takes no lock on the loop's side
        holds.append(hold)
        with suppress(Empty):
            hold.get(timeout=HOLD_S_MAX)
        holds.remove(hold)

    def submit(pool, work, /, *arguments, **options):
        pause_s = for_threads.uniform(0, PAUSE_S_MAX)
        is_held = for_threads.random() < HOLD_CHANCE

        def work_late():
            sleep(pause_s)
            try:
                return work(*arguments, **options)
            finally:
                if is_held:
                    wait_for_input()

        return plain_submit(pool, work_late)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(selectors.DefaultSelector, "select", select)
        patch.setattr(ThreadPoolExecutor, "submit", submit)
        yield
