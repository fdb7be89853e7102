"""Fails every test of this folder in which the agent blocks its event loop, as with a file."""

import pytest

from tests.agents import blocking


@pytest.fixture(autouse=True, scope="module")
def watched_loop():
    with blocking.watching() as found:
        yield found


@pytest.fixture(autouse=True)
def blocking_calls(watched_loop):
    """Fail the test afterwards if the agent made a blocking call.

    The agent survives any exception, so blockbuster's error alone would fail no test.
    """
    yield watched_loop
    found = sorted(set(watched_loop))
    watched_loop.clear()
    assert not found, "\n".join(found)
