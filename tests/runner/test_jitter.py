"""Tests that pytest's option `--jitter` changes when things happen, and nothing else."""

import asyncio
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from threading import get_ident

import pytest

from tests.runner import jitter

RACE = """
import asyncio, pytest

async def finishing_order():
    loop = asyncio.get_running_loop()
    order = []
    await asyncio.gather(*(loop.run_in_executor(None, order.append, n) for n in (1, 2)))
    return order

def test_race():
    for _ in range(100):
        assert asyncio.run(finishing_order()) == [1, 2]
"""


@pytest.mark.slow
def test_jitter_fails_a_test_that_relies_on_the_order_of_threads(run_planted):
    ran = run_planted("--jitter=0", test_it=RACE)

    assert "jitter: seed 0" in ran.stdout
    assert "assert [2, 1] == [1, 2]" in ran.stdout


async def test_results_and_errors_of_threads_arrive_under_jitter():
    with jitter.jittering(1):
        assert await asyncio.to_thread(int, "11", base=2) == 3
        with pytest.raises(ValueError, match="invalid literal"):
            await asyncio.to_thread(int, "x")


def test_a_seed_gives_the_same_pauses_again(pytestconfig, monkeypatch):
    def pauses_of(seed):
        # By thread, since the event loop of a session's fixture may pause meanwhile.
        pauses = defaultdict(list)

        def note(pause_s):
            pauses[get_ident()].append(pause_s)

        monkeypatch.setattr(jitter, "sleep", note)
        with jitter.jittering(seed), ThreadPoolExecutor(1) as pool:
            (thread,) = {pool.submit(get_ident).result() for _ in range(5)}
        return pauses[thread]

    if pytestconfig.option.jitter is not None:
        pytest.skip("the run's own jitter adds pauses")
    monkeypatch.setattr(jitter, "HOLD_S_MAX", 0)

    assert pauses_of(1) == pauses_of(1) != pauses_of(2)
