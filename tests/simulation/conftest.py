"""Silences the log during the tests of the simulation."""

import pytest
import structlog

from cluster.commands.run import be_quiet


@pytest.fixture(autouse=True)
def quiet_logs():
    """Log nothing during the test, and reset structlog's configuration afterwards."""
    be_quiet()
    yield
    structlog.reset_defaults()
