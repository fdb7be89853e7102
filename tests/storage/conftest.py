"""Fixtures with an empty disk in memory, and a journal on it."""

import pytest

from nodestate.testing.simulated.disk import MemoryDisk
from tests.replication.journals import open_journal


@pytest.fixture
def disk():
    return MemoryDisk()


@pytest.fixture
def journal(disk):
    return open_journal(disk)
