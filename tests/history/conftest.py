"""Fixtures that start a server's history, and stop it when the test ends."""

import pytest

from tests.history.keeping import Kept


@pytest.fixture
async def start(tmp_path):
    """Yield a function that starts a server's history; the same name reuses the same directory."""
    started = []

    def start(name="a", *, snapshot=(), **options):
        started.append(Kept(tmp_path / name, **options))
        started[-1].start(snapshot)
        return started[-1]

    yield start
    for kept in started:
        await kept.stop()


@pytest.fixture
async def kept(start):
    return start()
