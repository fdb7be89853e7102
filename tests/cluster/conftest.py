"""A fixture for real clusters on free ports, in a temporary directory, killed after the test."""

import pytest

from tests.cluster.running import RunningCluster


@pytest.fixture
def make_cluster(tmp_path):
    """Yield a function that lays out a cluster; nothing runs until the cluster is started."""
    made = []

    def make(*, count=3, **settings):
        directory = tmp_path / f"cluster{len(made) + 1}"
        directory.mkdir()
        made.append(RunningCluster(directory, count=count, settings=settings))
        return made[-1]

    yield make
    for running in made:
        running.destroy()
