"""Tests the `node pool` commands."""

import json

import pytest

from nodestate.cli.node.node_pools import read_pool
from nodestate.cli.session import CommandError
from nodestate.model.node import NodePool
from tests.cli.test_session import make_session
from tests.scripted_server import Answer

POOLS = "/v1/node/pools"
GPU = "/v1/node/pool/gpu"


def pool(name="gpu", **fields):
    return {"Name": name, "Description": "machines", "Meta": None, **fields}


async def test_pools_are_listed(scripted, run):
    scripted.on(POOLS, Answer([pool("all"), pool(Description="")]))

    ran = await run("node pool list")
    shown = await run("node pool list -json")

    assert ran.out.splitlines() == [
        "Name  Description",
        "all   machines",
        "gpu   <none>",
    ]
    assert len(json.loads(shown.out)) == 2


async def test_pool_info_shows_description_and_metadata(scripted, run):
    scripted.on(GPU, Answer(pool(Meta={"owner": "sre", "env": "prod"})))

    ran = await run("node pool info gpu")

    assert ran.out == (
        "Name        = gpu\nDescription = machines\n"
        "\nMetadata\nenv   = prod\nowner = sre\n"
    )


async def test_a_pool_is_written_and_deleted(scripted, run):
    scripted.on(GPU, Answer(""))

    applied = await run(
        "node pool apply -", typed='node_pool "gpu" { description = "d" }'
    )
    deleted = await run("node pool delete gpu")

    assert applied.out == 'Successfully applied node pool "gpu"!\n'
    assert deleted.out == 'Successfully deleted node pool "gpu"!\n'
    sent = {"Name": "gpu", "Description": "d", "Meta": None}
    assert scripted.bodies(GPU)[0] == sent


async def test_the_nodes_and_jobs_of_a_pool_are_listed(scripted, run):
    scripted.on(f"{GPU}/nodes", Answer([]))
    scripted.on(f"{GPU}/jobs", Answer([{"ID": "web", "Type": "service"}]))

    nodes = await run("node pool nodes gpu")
    jobs = await run("node pool jobs gpu")

    assert nodes.out == "No nodes\n"
    assert jobs.out.splitlines()[1].split()[:2] == ["web", "service"]


# Files that describe a node pool.

HCL = """
# The machines with GPUs.
node_pool "gpu" {
  description = "machines"
  meta {
    env   = "prod"
    owner = "sre"
  }
}
"""
WHOLE = NodePool(
    name="gpu", description="machines", meta={"env": "prod", "owner": "sre"}
)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (HCL, WHOLE),
        ('node_pool "gpu" {}', NodePool(name="gpu")),
        ('{"Name": "gpu", "SchedulerConfiguration": null}', NodePool(name="gpu")),
        ('{"Name": "gpu", "Meta": {"a": "1"}}', NodePool(name="gpu", meta={"a": "1"})),
    ],
)
def test_a_pool_is_parsed_from_hcl_or_json(text, expected):
    assert read_pool(make_session(text), "-") == expected


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "standard input: is empty"),
        ("# none\n", "expected: node_pool"),
        ('node { policy = "read" }', "expected: node_pool"),
        ('node_pool "a" {}\nnode_pool "b" {}', "expected: node_pool"),
        ('node_pool "a" { scheduler_config {} }', "'scheduler_config' at"),
        ('node_pool "a" { meta { b = 1 } }', "'b' at"),
        ('{"Name": 1}', "Expected `str`"),
        ('{"SchedulerConfiguration": {"a": 1}}', "'SchedulerConfiguration' is not"),
        ("node_pool {", "Failed to parse"),
        ('{"Name": "a"\n "Meta": {}}', "near line 2, column 2"),
    ],
)
def test_an_invalid_pool_file_is_refused_with_the_reason(text, reason):
    with pytest.raises(CommandError, match=reason):
        read_pool(make_session(text), "-")


def test_a_pool_is_read_from_a_path_and_a_missing_file_is_an_error(tmp_path):
    path = tmp_path / "gpu.hcl"
    path.write_text(HCL)

    assert read_pool(make_session(""), str(path)) == WHOLE
    with pytest.raises(CommandError, match="Failed to read file"):
        read_pool(make_session(""), str(tmp_path / "none"))
