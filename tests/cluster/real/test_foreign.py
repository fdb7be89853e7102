"""Servers that are known by an address alone are judged by what clients see."""

from collections.abc import Callable

import pytest

from cluster.checkers.everything import check_history
from cluster.ending import ClusterError
from cluster.history import Answer, read_history
from cluster.real.storm import OPERATORS, drive
from cluster.scenario import Workload
from cluster.verdicts import Result
from tests.cluster.running import RunningCluster

WORKLOAD = Workload(clients=4, operations_per_s=200, nodes=6, watchers=2)


@pytest.mark.slow
@pytest.mark.xdist_group("processes")
async def test_any_server_is_held_to_the_same_promises(
    make_cluster: Callable[..., RunningCluster], tmp_path
):
    async with make_cluster(count=1) as cluster:
        path = await drive(
            [cluster.servers[0].url], WORKLOAD, seed=1, seconds=1.5, directory=tmp_path
        )

    history = read_history(path)
    asked = [one for one in history.operations if one.client != "before"]
    assert {one.verb for one in asked} == {*OPERATORS, "read"}
    assert sum(one.answer is Answer.DONE for one in asked) > 10
    verdicts = check_history(history)
    assert [one for one in verdicts if one.result is Result.VIOLATED] == []


async def test_an_address_where_nobody_answers_is_named(tmp_path):
    with pytest.raises(ClusterError, match="does not list its nodes"):
        await drive(
            ["http://127.0.0.1:1"], WORKLOAD, seed=1, seconds=1, directory=tmp_path
        )
