"""The agents' side: what each call sends, and what it makes of the answer."""

from nodestate.client import ONCE, Client, Query
from tests.scripted_server import NODE_ID, Answer


async def test_an_agent_reads_and_reports_with_its_nodes_secret(scripted):
    path = f"/v1/node/{NODE_ID}/allocations"
    scripted.on(path, Answer([{"ID": "a"}], index=7), Answer({"Index": 8}))
    async with Client(scripted.address, token="t0", retries=ONCE) as client:
        read = await client.agents.allocations(
            NODE_ID, "s3cret", dict[str, str], Query(index=3)
        ).answer()
        written = await client.agents.report(NODE_ID, "s3cret", [{"ID": "a"}])

    assert (read.value, read.index, written.index) == ([{"ID": "a"}], 7, 8)
    pulled, pushed = scripted.asked
    assert pulled.headers["X-Nomad-Token"] == "s3cret"
    assert pulled.query == {"index": "3"}
    assert pushed.body == {"SecretID": "s3cret", "Alloc": [{"ID": "a"}]}
