"""Tests what each of the client's calls for nodes and agents sends and returns."""

import pytest

from nodestate.client import ONCE, Client, Query
from nodestate.errors import NodestateError, RequestError, ResponseError
from nodestate.model.node import NodeStatus
from nodestate.model.text import Timestamp
from nodestate.wire.nodes import DrainSpec
from tests.scripted_server import NODE_ID, Answer, node


async def test_a_read_returns_the_record_and_how_fresh_it_is(scripted, client):
    freshness = {"X-Nomad-KnownLeader": "true", "X-Nomad-LastContact": "12"}
    scripted.on(f"/v1/node/{NODE_ID}", Answer(node(), index=77, headers=freshness))

    read = await client.nodes.read(NODE_ID).answer()

    assert (read.index, read.known_leader, read.last_contact_ms) == (77, True, 12)
    assert read.value.status is NodeStatus.READY
    assert read.value.drivers["exec"].update_time == Timestamp(
        1_699_999_200_500_000_000
    )
    assert read.value.drivers["docker"].update_time == Timestamp(0)
    assert read.body.startswith(b'{"ID":')


@pytest.mark.parametrize(
    ("query", "sent"),
    [
        (Query(), {}),
        (Query(index=5), {"index": "5", "wait": "25000ms"}),
        (Query(index=5, wait_s=300), {"index": "5", "wait": "300000ms"}),
        (Query(index=5, wait_s=0.25), {"index": "5", "wait": "250ms"}),
        # No time at all would be the longest that there is.
        (Query(index=5, wait_s=0.0001), {"index": "5", "wait": "1ms"}),
        (Query(stale=True), {"stale": "true"}),
        (Query(consistent=True), {"consistent": "true"}),
        (Query(consistent=False), {"consistent": "false"}),
    ],
)
async def test_query_options_are_sent_as_url_parameters(scripted, client, query, sent):
    scripted.on(f"/v1/node/{NODE_ID}/allocations", Answer([]))

    await client.nodes.allocations(NODE_ID, query).answer()

    assert scripted.queries(f"/v1/node/{NODE_ID}/allocations") == [sent]


@pytest.mark.parametrize(
    ("act", "path", "body"),
    [
        (
            lambda c: c.nodes.drain(
                NODE_ID, DrainSpec(deadline=5), meta={"message": "m"}
            ),
            f"/v1/node/{NODE_ID}/drain",
            {
                "DrainSpec": {
                    "Deadline": 5,
                    "IgnoreSystemJobs": False,
                },
                "MarkEligible": False,
                "Meta": {"message": "m"},
            },
        ),
        (
            lambda c: c.nodes.drain(NODE_ID, None, mark_eligible=True),
            f"/v1/node/{NODE_ID}/drain",
            {"DrainSpec": None, "MarkEligible": True, "Meta": None},
        ),
        (
            lambda c: c.nodes.set_eligibility(NODE_ID, "ineligible"),
            f"/v1/node/{NODE_ID}/eligibility",
            {"Eligibility": "ineligible"},
        ),
        (lambda c: c.nodes.evaluate(NODE_ID), f"/v1/node/{NODE_ID}/evaluate", {}),
        (lambda c: c.nodes.purge(NODE_ID), f"/v1/node/{NODE_ID}/purge", {}),
        (
            lambda c: c.agents.register({"ID": NODE_ID, "SecretID": "s"}),
            "/v1/nodes",
            {"Node": {"ID": NODE_ID, "SecretID": "s"}},
        ),
        (
            lambda c: c.agents.heartbeat(NODE_ID, "s", "ready"),
            f"/v1/node/{NODE_ID}/heartbeat",
            {"SecretID": "s", "Status": "ready"},
        ),
        (
            lambda c: c.agents.heartbeat(NODE_ID, "s"),
            f"/v1/node/{NODE_ID}/heartbeat",
            {"SecretID": "s"},
        ),
        (
            lambda c: c.agents.emit_events(NODE_ID, "s", [{"Message": "hi"}]),
            f"/v1/node/{NODE_ID}/events",
            {"SecretID": "s", "NodeEvents": [{"Message": "hi"}]},
        ),
    ],
)
async def test_each_node_write_sends_its_expected_body(
    scripted, client, act, path, body
):
    scripted.on(path, Answer({"Index": 9, "NodeModifyIndex": 9, "EvalIDs": None}))

    written = await act(client)

    assert (written.index, written.node_modify_index, written.eval_ids) == (9, 9, None)
    assert scripted.bodies(path) == [body]


@pytest.mark.parametrize(
    "act",
    [
        lambda c, **key: c.nodes.drain(NODE_ID, None, **key),
        lambda c, **key: c.nodes.set_eligibility(NODE_ID, "eligible", **key),
        lambda c, **key: c.nodes.evaluate(NODE_ID, **key),
        lambda c, **key: c.nodes.purge(NODE_ID, **key),
        lambda c, **key: c.agents.register({"ID": NODE_ID}, **key),
        lambda c, **key: c.agents.register_batch([{"ID": NODE_ID}], **key),
        lambda c, **key: c.agents.emit_events(NODE_ID, "s", [], **key),
    ],
)
async def test_a_node_write_sends_the_callers_idempotency_key(scripted, client, act):
    for path in ("", "/drain", "/eligibility", "/evaluate", "/purge", "/events"):
        scripted.on(f"/v1/node/{NODE_ID}{path}", Answer())
    scripted.on("/v1/nodes", Answer())

    await act(client, idempotency_key="k1")
    await act(client)

    given, own = [asked.headers.get("Idempotency-Key") for asked in scripted.asked]
    assert given == "k1"
    # What agents say may be said twice, and takes none of the keys that are remembered.
    assert (own is None) == (scripted.asked[0].path == "/v1/nodes")
    assert own != "k1"


async def test_a_node_id_cannot_escape_its_path_segment(scripted, client):
    for node_id in ("../status/peers", "a/b", "a?b", "..", "é"):
        with pytest.raises(ResponseError, match="404"):
            await client.agents.heartbeat(node_id, "secret")
        with pytest.raises(ResponseError, match="404"):
            await client.nodes.read(node_id).answer()

    as_id, as_name = scripted.asked[::2], scripted.asked[1::2]
    assert [asked.query for asked in as_id] == [{}] * 5
    assert all(asked.path.startswith("/v1/node/") for asked in as_id)
    assert {(one.path, *one.query) for one in as_name} == {("/v1/nodes", "filter")}


# The agents' side: what each call sends, and what it makes of the answer.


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
    assert pulled.query == {"index": "3", "wait": "25000ms"}
    assert pushed.body == {"SecretID": "s3cret", "Alloc": [{"ID": "a"}]}


async def test_a_start_first_drain_is_refused_if_the_server_does_not_support_it(
    scripted, client
):
    scripted.on(f"/v1/node/{NODE_ID}/drain", Answer({}))
    spec = DrainSpec(start_first=True)

    with pytest.raises(RequestError, match="cannot start"):
        await client.nodes.drain(NODE_ID, spec)
    with pytest.raises(RequestError, match="cannot start"):
        await client.nodes.hold(NODE_ID, "me", drain=spec)


async def test_service_reports_share_a_session_until_one_fails(scripted):
    path, done = f"/v1/node/{NODE_ID}/services", Answer({"Index": 1})
    scripted.on(path, done, Answer("no upstream", status=502), done)

    async with Client(scripted.address, retries=ONCE) as client:
        await client.agents.update_services(NODE_ID, "secret")
        with pytest.raises(NodestateError):
            await client.agents.update_services(NODE_ID, "secret")
        await client.agents.update_services(NODE_ID, "secret")

    first, failed, last = (one["Session"] for one in scripted.bodies(path))
    assert first == failed != last


async def test_a_repeated_service_report_with_a_key_has_the_same_body(scripted, client):
    path = f"/v1/node/{NODE_ID}/services"
    scripted.on(path, Answer("too late", status=504), Answer({"Index": 1}))

    with pytest.raises(NodestateError):
        await client.agents.update_services(NODE_ID, "secret", idempotency_key="k")
    await client.agents.update_services(NODE_ID, "secret", idempotency_key="k")

    first, repeated = scripted.bodies(path)
    assert first == repeated
