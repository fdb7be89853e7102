"""Tests that jobs which ask for devices are placed as Nomad 1.6.3 placed them, each on one node.

An id is `*` where Nomad takes any. A case with `ours` differs on purpose: Nomad gives a task
too few instances, or none, if `${device.ids}` rules some out, and takes the id `1` or the
pattern `1080` for a number, which matches no text.
"""

import json
from pathlib import Path

import pytest

from nodestate.model.allocation import devices_of
from tests.planning.clusters import roomy
from tests.planning.test_devices import ask, job, machine, running

CASES = json.loads(Path(__file__).with_name("recorded_devices.json").read_bytes())
MODELS = {
    "T4": "nvidia/gpu/T4,id=a,id=b,memory=16GiB,clock=1.5GHz,power=70W,cores=2560,"
    "ecc=true,driver=535.1.2,bandwidth=300MB/s",
    "A100": "nvidia/gpu/A100,id=c,memory=80GiB",
    "1080": "nvidia/gpu/1080,count=2",
}


def outcome(cluster, *, shows_ids):
    allocations = cluster.live()
    lines = sorted(
        " ".join(
            f"{one.name}:{','.join(id_ if shows_ids else '*' for id_ in one.device_ids)}"
            for task in allocation.allocated_resources.tasks.values()
            for one in devices_of(task)
        )
        for allocation in allocations
    )
    for failed in (cluster.evaluations()[0].failed_tg_allocs or {}).values():
        lines += failed.constraint_filtered or ()
        lines += failed.dimension_exhausted or ()
    scores = allocations[0].metrics.score_meta_data[0].scores if allocations else {}
    return [*lines, f"score {scores['devices']}"] if "devices" in scores else lines


@pytest.mark.sweep
@pytest.mark.parametrize("case", CASES, ids=lambda case: str(CASES.index(case) + 2))
def test_a_job_is_placed_as_by_nomad(case):
    """The id of a case is its line."""
    devices = [MODELS[name] for name in case.get("models", ["T4"])]
    node = machine(*devices, sick=case.get("sick", ())) if devices else roomy(1)
    asks = [ask(**one) for one in case["asks"]]
    wanted = job(*asks, count=case.get("count", 1), Type=case.get("Type", "service"))
    expected = case.get("ours", case["nomad"])

    cluster = running(wanted, nodes=[node])

    assert outcome(cluster, shows_ids="*" not in str(expected)) == expected
