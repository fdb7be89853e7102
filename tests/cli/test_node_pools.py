"""`node pool …`."""

import json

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


async def test_a_pool_is_shown_with_what_its_operators_say_of_it(scripted, run):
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


async def test_what_is_in_a_pool_is_listed(scripted, run):
    scripted.on(f"{GPU}/nodes", Answer([]))
    scripted.on(f"{GPU}/jobs", Answer([{"ID": "web", "Type": "service"}]))

    nodes = await run("node pool nodes gpu")
    jobs = await run("node pool jobs gpu")

    assert nodes.out == "No nodes\n"
    assert jobs.out.splitlines()[1].split()[:2] == ["web", "service"]
