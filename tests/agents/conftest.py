"""Every test of this folder fails if the agent uses a file on its event loop."""

import pytest

from tests.agents import blocking


@pytest.fixture(autouse=True, scope="module")
def watched_loop():
    with blocking.watching() as found:
        yield found


@pytest.fixture(autouse=True)
def blocking_calls(watched_loop):
    """The agent survives any exception, so the error alone would fail no test."""
    yield watched_loop
    found = sorted(set(watched_loop))
    watched_loop.clear()
    assert not found, "\n".join(found)
