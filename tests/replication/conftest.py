"""Fixtures with the hand-driven cluster of `fakes.py`, on which most Raft schedules start."""

import pytest

from tests.replication.fakes import HandCluster


@pytest.fixture
def cluster():
    return HandCluster()


@pytest.fixture
def a(cluster):
    """Server A, after it has won an election."""
    return cluster.elect("A")
