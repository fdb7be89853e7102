"""The hand-driven cluster that most schedules begin with."""

import pytest

from tests.replication.fakes import HandCluster


@pytest.fixture
def cluster():
    return HandCluster()


@pytest.fixture
def a(cluster):
    """Server A, elected."""
    return cluster.elect("A")
