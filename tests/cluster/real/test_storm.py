"""Tests that a storm's report counts only faults that showed an effect, and names
what was skipped.
"""

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from cluster.checkers.everything import check_history
from cluster.checkers.verdicts import Result
from cluster.history import Answer, Fault, read_history
from cluster.real.storm import OPERATORS, drive, is_playable, read_playable, to_ledger
from cluster.workload.operations import Follow, Workload, Write
from nodestate.local.ending import ClusterError
from tests.cluster.running import RunningCluster


def test_the_ledger_tells_injected_observed_and_unplayed_faults_apart():
    faults = [
        Fault(kind="kill", began_ns=1, observed="server1 was killed"),
        Fault(kind="kill", began_ns=2),
        Fault(kind="ring", began_ns=3, skipped="needs five servers"),
    ]

    text = to_ledger(faults, {"lose": "no network of its own"})

    undone = text.partition("not played this time: ")[2].partition("cannot be")[0]
    line_of = {line.split()[0]: line for line in text.splitlines()}
    assert line_of["kill"].split()[1:] == ["2", "injected", "1", "observed"]
    assert "ring" in undone.replace("\n", " ").replace(",", "").split()
    assert line_of["lose"].endswith("no network of its own")


def test_a_file_that_cannot_be_played_is_refused_with_the_reason(tmp_path):
    path = tmp_path / "scenario.toml"
    with pytest.raises(ClusterError, match="No such file"):
        read_playable(path)

    path.write_text('name = "a"\nsteps = [{ at_ms = 1, fault = "kil" }]', "utf-8")
    with pytest.raises(ClusterError, match="is it 'kill'"):
        read_playable(path)

    ended = '{ at_ms = 1, do = "perish", node = "n1" }'
    path.write_text(f'name = "a"\noperations = [{ended}]', "utf-8")
    with pytest.raises(ClusterError, match="can do Perish"):
        read_playable(path)


def test_an_operation_with_an_unknown_verb_or_node_name_is_not_playable():
    write = Write(at_ms=1, op=1, server="leader", verb="drain", node="n3")

    assert is_playable(write)
    assert is_playable(Follow(at_ms=1, op=1, server="leader", node="", wait_ms=9))
    assert not is_playable(replace(write, verb="miss"))
    assert not is_playable(replace(write, node="web"))


# `--address`


WORKLOAD = Workload(clients=4, operations_per_s=200, nodes=6, watchers=2)


@pytest.mark.release
async def test_a_server_given_by_url_is_driven_and_violates_no_promise(
    make_cluster: Callable[..., RunningCluster], tmp_path
):
    async with make_cluster(count=1) as cluster:
        path = await drive(
            [cluster.servers[0].url], WORKLOAD, seed=1, seconds=1.5, directory=tmp_path
        )

    history = read_history(path)
    asked = [one for one in history.operations if one.client != "before"]
    assert {"read"} < {one.verb for one in asked} <= {*OPERATORS, "read"}
    assert any(one.answer is Answer.DONE for one in asked)
    verdicts = check_history(history)
    assert [one for one in verdicts if one.result is Result.VIOLATED] == []


async def test_driving_an_unreachable_url_fails_saying_that_it_lists_no_nodes(tmp_path):
    with pytest.raises(ClusterError, match="does not list its nodes"):
        await drive(
            ["http://127.0.0.1:1"], WORKLOAD, seed=1, seconds=1, directory=tmp_path
        )
