"""Lets the lab's checkers judge the servers of `nodestate up` under `local storm`."""

import asyncio
import os
import subprocess

import pytest

from cluster.checkers.everything import check_history
from cluster.checkers.linearizability import SOME_ORDER
from cluster.checkers.verdicts import Result
from cluster.history import read_history
from cluster.real.storm import drive
from cluster.workload.fleet import make_node
from cluster.workload.operations import Workload
from nodestate.client import SyncClient
from nodestate.local.processes import tied_group
from tests.local.running import NODESTATE, running_up

pytestmark = pytest.mark.release

WORKLOAD = Workload(clients=4, operations_per_s=40, nodes=12, watchers=0)
KEEPS_NODES_ELIGIBLE = """
import sys

if sys.orig_argv[-1].endswith("server3.toml"):
    from msgspec.structs import replace
    from nodestate.fsm import nodes, registry

    def evolve(state, event):
        node = replace(event.node, scheduling_eligibility="eligible")
        nodes.evolve_node_written(state, replace(event, node=node))

    for kind, known in [*registry.EVOLVE.items()]:
        if known is nodes.evolve_node_written:
            registry.EVOLVE[kind] = evolve
"""
"""A `sitecustomize.py` that plants a flaw in one server."""


def judge_storm(directory, environment, seconds):
    """Return the storm's code and output, and whether some order explains what the lab's clients saw."""
    with running_up(directory, environment=environment) as up:
        urls = up.addresses.split(",")
        with SyncClient(urls) as client:
            # Register the lab's nodes now, or the storm could make that fail.
            for number in range(WORKLOAD.nodes):
                client.agents.register(make_node(number))
        words = ["local", "storm", f"-for={seconds}s", "-seed=7", f"-address={urls[0]}"]
        with subprocess.Popen(
            [*NODESTATE, *words],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            process_group=tied_group(),
        ) as storm:
            storm.stdout.readline()  # the storm has begun
            driving = drive(
                urls[::-1], WORKLOAD, seed=1, seconds=seconds, directory=directory
            )
            history = read_history(asyncio.run(driving))
            said = storm.stdout.read()
    # Without the servers' log, the other checks are inconclusive.
    (verdict,) = [one for one in check_history(history) if one.promise == SOME_ORDER]
    return storm.returncode, said, verdict


def test_the_clients_of_a_local_storm_see_a_linearizable_history(tmp_path):
    code, said, verdict = judge_storm(tmp_path, None, 30)

    assert (code, verdict.result) == (0, Result.HELD), (said, verdict)
    assert "all servers agree" in said


def test_both_the_lab_and_the_storm_notice_a_replica_that_differs(tmp_path):
    (tmp_path / "sitecustomize.py").write_text(KEEPS_NODES_ELIGIBLE, "utf-8")

    code, said, verdict = judge_storm(
        tmp_path, os.environ | {"PYTHONPATH": str(tmp_path)}, 10
    )

    assert (code, verdict.result) == (1, Result.VIOLATED), (said, verdict)
    assert "the data of server3 differs from that of server1 and server2" in said
