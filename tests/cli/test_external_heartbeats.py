"""Tests `node heartbeat -external` and its route, against the real API and leader."""

import asyncio
import json
from contextlib import closing
from functools import partial

import pytest

from nodestate.cli.inventory import external_heartbeats as command_line
from nodestate.errors import NoLeaderError
from nodestate.model.command import DeleteTokens
from nodestate.server.api.endpoints import external_heartbeats
from tests.cli.conftest import run_at
from tests.server.api.aclworld import bootstrapped
from tests.server.api.conftest import NODE_ID, OTHER_ID
from tests.server.api.guarding import registration
from tests.server.api.leading import leading_api

PATH = "/v1/nodes/heartbeat"
NOTHING = {"Index": 0, "Changed": [], "Unknown": [], "Errors": {}}


def external(name, **fields):
    return {"Node": {"Name": name, "External": True, **fields}}


@pytest.fixture
async def api():
    async with leading_api() as running:
        await running.put("/v1/nodes", external("web1", ID=NODE_ID, TTL="10s"))
        await running.put("/v1/nodes", external("web2"))
        yield running


@pytest.fixture
def run(api):
    return partial(run_at, f"127.0.0.1:{api.port}")


def down(api):
    return sorted(x.name for x in api.replica.state().nodes.values() if x.is_silent)


async def held_at_read(api, request):
    """Start a request, and return its task once it waits to catch up with the leader."""
    api.replica.read_gate.clear()
    api.replica.linearizable_deadlines_s.clear()
    task = asyncio.create_task(request)
    await api.until(lambda: api.replica.linearizable_deadlines_s)
    api.replica.read_gate.set()  # takes effect when the test next waits
    return task


async def test_a_heartbeat_that_changes_no_status_writes_no_log_entry(api):
    body = {"Ready": ["web1"], "Down": ["web2"]}
    index = api.replica.applied_index() + 1

    first, again = await api.put(PATH, body), await api.put(PATH, body)

    assert first.json == NOTHING | {"Index": index, "Changed": ["web2"]}
    assert (again.json, api.replica.applied_index()) == (NOTHING, index)


async def test_a_node_stays_down_until_it_is_reported_ready(api):
    await api.put(f"/v1/node/{NODE_ID}/hold/me", {"Reason": "patch"})
    await api.put(PATH, {"Down": [NODE_ID.upper()]})
    await api.put("/v1/nodes", external("web1", TTL="20s"))
    assert not (await api.read())["Holds"][0].get("ReadyIndex")
    assert down(api) == ["web1"]

    answer = await api.put(PATH, {"Ready": ["web1", NODE_ID, "web1"]})

    node = await api.read()
    assert (answer.json["Changed"], down(api)) == (["web1", NODE_ID], [])
    assert node["Holds"][0]["ReadyIndex"] == answer.index
    messages = [one["Message"] for one in node["Events"][-2:]]
    assert messages == ["Node reported down", "Node reported ready"]


async def test_a_bad_entry_in_a_heartbeat_batch_does_not_fail_the_other_entries(api):
    await api.register(OTHER_ID, Name="agent")
    body = {"Ready": [NODE_ID, None], "Down": ["web1", "", OTHER_ID, "agent", "web2"]}

    answer = (await api.put(PATH, body)).json

    assert answer["Changed"] == down(api) == ["web2"]
    assert answer["Unknown"] == ["", OTHER_ID, "agent"]
    assert set(answer["Errors"]) == {NODE_ID, "web1", "Ready[1]"}


async def test_an_id_wins_over_an_equal_name(api):
    await api.put("/v1/nodes", external(NODE_ID))
    await api.put(PATH, {"Down": [NODE_ID]})

    assert down(api) == ["web1"]


@pytest.mark.parametrize(
    ("body", "status", "named"),
    [
        ({"Down": "web1"}, 400, "Down"),
        ({"Up": ["web1"]}, 400, "Up"),
        ({"Ready": [], "Dwn": ["web1"]}, 400, "Dwn"),
        ({"Ready": ["a"], "Down": ["web1", "b"]}, 413, "limit of 2"),
    ],
)
async def test_a_bad_body_changes_nothing(api, monkeypatch, body, status, named):
    monkeypatch.setattr(external_heartbeats, "ENTRIES_PER_CALL_MAX", 2)

    answer = await api.put(PATH, body)

    assert (answer.status, down(api)) == (status, [])
    assert named in answer.text
    assert (await api.put(PATH, {"Ready": ["a", "b"]})).status == 200


async def test_a_heartbeat_during_a_pending_ttl_expiry_leaves_the_node_ready(api):
    api.proposer.gate.clear()
    await api.clock.step(11)
    asking = asyncio.create_task(api.put(PATH, {"Ready": ["web1"]}))
    await api.until(lambda: api.services.writing_count)
    api.proposer.gate.set()

    assert ((await asking).json["Changed"], down(api)) == (["web1"], [])


async def test_a_node_that_another_server_has_just_registered_is_found(api):
    registration = api.proposer.commands[-2]
    await api.put(f"/v1/node/{NODE_ID}/purge")

    asking = await held_at_read(api, api.put(PATH, {"Ready": ["web1"]}))
    api.replica.apply(registration)

    assert (await asking).json == NOTHING


@pytest.mark.parametrize("body", [{"Down": ["web1"]}, {"Ready": ["web2"]}])
async def test_a_report_whose_sender_has_hung_up_changes_no_status(api, body):
    await api.put(PATH, {"Down": ["web2"]})
    api.replica.read_gate.clear()
    api.replica.linearizable_deadlines_s.clear()
    content = json.dumps(body)
    head = f"PUT {PATH} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(content)}"
    reader, writer = await asyncio.open_connection("127.0.0.1", api.port)
    with closing(writer):
        writer.write(f"{head}\r\n\r\n{content}".encode())
        await api.until(lambda: api.replica.linearizable_deadlines_s)
        api.clock.pause(1)
        writer.write_eof()
        await reader.read()

    api.replica.read_gate.set()
    await api.put("/v1/nodes", external("later"))
    await api.put(PATH, {"Ready": ["later"]})

    assert down(api) == ["web2"]


async def test_a_failure_of_the_first_write_changes_nothing(api):
    api.proposer.errors.append(NoLeaderError("gone"))

    answer = await api.put(PATH, {"Down": ["web1"]})

    assert (answer.status, down(api)) == (503, [])
    assert answer.outcome != "unknown"


async def test_a_failure_after_the_first_write_is_an_unknown_outcome(api, monkeypatch):
    monkeypatch.setattr(external_heartbeats, "NODES_PER_COMMAND_MAX", 1)
    errors = api.proposer.errors
    api.replica.state().on_change.append(lambda _: errors.append(NoLeaderError("gone")))

    answer = await api.put(PATH, {"Down": ["web1", "web2"]})

    assert (answer.outcome, down(api)) == ("unknown", ["web1"])


async def test_a_heartbeat_is_attributed_to_its_token_and_a_revoked_token_gets_403():
    async with leading_api(acl_enabled=True) as api:
        world = await bootstrapped(api)
        await world.put("/v1/nodes", external("web1"))
        await world.policy("probe", 'node { policy = "write" }')
        token = await world.token("probe")
        headers = {"X-Nomad-Token": token["SecretID"], "X-Nodestate-Reason": "no ping"}
        report = partial(api.ask, "PUT", PATH, {"Down": ["web1"]}, headers)

        await report()
        command = api.proposer.commands[-1]
        assert (command.asked_by, command.note) == (token["AccessorID"], "no ping")

        asking = await held_at_read(api, report())
        api.replica.apply(DeleteTokens(at_ns=1, accessor_ids=(token["AccessorID"],)))
        assert (await asking).status == 403


async def test_the_command_prints_changes_and_fails_for_unknown_nodes(api, run):
    result = await run("node heartbeat -external -down -m lost nobody web1")

    assert (result.code, result.out) == (1, 'Node "web1" is now down\n')
    assert 'No external node has the name or id "nobody"' in result.err
    assert api.proposer.commands[-1].note == "lost"


async def test_the_heartbeat_command_reads_any_number_of_names_from_stdin(
    api, run, monkeypatch
):
    monkeypatch.setattr(command_line, "NODES_PER_REQUEST_MAX", 1)
    await api.put(PATH, {"Down": ["web1", "web2"]})

    none = await run("node heartbeat -external -", typed="")
    both = await run("node heartbeat -external -json -", typed="web1\r\n\nweb2\n")

    assert (none.code, none.out, both.code) == (0, "", 0)
    assert json.loads(both.out)["Changed"] == ["web1", "web2"]


@pytest.mark.parametrize(
    "words", ["-external", "-down web1", "a b", "-external -status initializing web1"]
)
async def test_the_command_refuses_wrong_flags(run, words):
    result = await run(f"node heartbeat {words}")

    assert result.code == 1
    assert "-help" in result.err


async def test_a_line_break_in_a_node_name_cannot_forge_an_output_line(api, run):
    body = registration()
    body["Node"]["Name"] = "a\nDone"
    await api.put("/v1/nodes", body)

    for ran in (
        await run("node purge", "a\nDone", typed="n\n"),
        await run("node purge", "b\nDone"),
        await run("node heartbeat -external", "b\nDone"),
    ):
        assert "Done" in ran.out + ran.err
        assert "\nDone" not in ran.out + ran.err
