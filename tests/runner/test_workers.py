"""Which worker gets which file."""

from multiprocessing import Pipe

import pytest

from tests.runner import workers


@pytest.fixture
def busy_percents(monkeypatch):
    percents = [100, 100]
    monkeypatch.setattr(workers, "LOOK_S", 0)
    monkeypatch.setattr("psutil.cpu_percent", lambda **_: percents)
    return percents


def test_the_spare_worker_gets_the_last_file_and_only_while_a_core_is_idle(
    busy_percents,
):
    spare, theirs = Pipe()
    with spare, theirs:
        queue = workers.Queue(3, spare)
        queue.asking.add(spare)

        queue.answer()
        assert not theirs.poll()

        busy_percents[0] = 50
        queue.answer()
        assert (theirs.recv(), [*queue.numbers]) == (2, [0, 1])


@pytest.mark.usefixtures("busy_percents")
def test_the_spare_worker_is_dismissed_once_the_others_have_all_files():
    (spare, spares_end), (other, others_end) = Pipe(), Pipe()
    with spare, spares_end, other, others_end:
        queue = workers.Queue(1, spare)
        queue.asking |= {spare, other}

        queue.answer()
        queue.answer()

        assert (others_end.recv(), spares_end.recv()) == (0, None)
