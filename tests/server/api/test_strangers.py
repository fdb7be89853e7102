"""Tests the limits on large bodies from callers who have shown no credential."""

import asyncio
import json
from contextlib import asynccontextmanager

import pytest

from nodestate.model.acl import secret_digest
from nodestate.server.api.overload import strangers
from tests.build import node_body
from tests.fakes import settle
from tests.server.api.conftest import (
    NODE_ID,
    NODE_PATH,
    SECRET,
    UNKNOWN_ID,
    read_answer,
    request_bytes,
    reset_at_close,
)
from tests.server.api.guarding import KINDS, NEW_NODE, WRITER

NODES = "/v1/nodes"
WRONG = KINDS["unknown"]
OF_AGENTS = [
    "allocations",
    "events",
    "heartbeat",
    "needed-disks",
    "previous-disk",
    "services",
    "shutdown",
    "task-tokens",
]


def large(body):
    return " " * strangers.SMALL_BODY_BYTES_MAX + json.dumps(body)


KNOWN = large({"Nodes": [node_body()]})


@asynccontextmanager
async def turn_taken(guarded):
    gate = guarded.api.proposer.gate
    gate.clear()
    first = asyncio.create_task(guarded.put(NODES, "", KNOWN))
    await guarded.api.until(lambda: guarded.api.services.writing_count)
    try:
        yield
    finally:
        gate.set()
    assert (await first).json["Results"][0]["Error"] == ""


async def begun(request):
    task = asyncio.create_task(request)
    for _ in range(5):
        await settle()
    return task


@pytest.fixture
def no_room(monkeypatch):
    monkeypatch.setattr(strangers, "STRANGERS_BYTES_MAX", 0)


async def test_an_anonymous_large_body_waits_for_the_previous_one_and_an_equal_pause(
    guarded,
):
    async with turn_taken(guarded):
        second = await begun(guarded.put(NODES, "", large("no object")))
        await guarded.api.clock.step(0.5)
    await guarded.api.clock.step(0.4)
    assert not second.done()

    await guarded.api.clock.step(0.1)

    assert (await second).status == 400


async def test_an_anonymous_large_body_that_waits_too_long_gets_429(
    guarded, monkeypatch
):
    async with turn_taken(guarded):
        monkeypatch.setattr(strangers, "TURN_WAIT_S_MAX", 0)
        assert (await guarded.put(NODES, "", large("no object"))).status == 429


async def test_anonymous_large_bodies_share_a_byte_budget_that_is_freed_afterwards(
    guarded, monkeypatch
):
    monkeypatch.setattr(strangers, "STRANGERS_BYTES_MAX", len(KNOWN))

    async with turn_taken(guarded):
        assert (await guarded.put(NODES, "", large({}))).status == 429

    assert (await guarded.put(NODES, "", KNOWN)).status == 200


async def test_every_route_without_a_token_check_limits_anonymous_large_bodies(
    guarded, no_room
):
    paths = [NODES, "/v1/acl/bootstrap", "/v1/acl/token/onetime/exchange"]
    for path in paths + [f"{NODE_PATH}/{one}" for one in OF_AGENTS]:
        assert (await guarded.put(path, WRONG, large({}))).status == 429, path


async def test_an_anonymous_chunked_body_counts_as_large(guarded, no_room):
    head = request_bytes("PUT", NODES, headers={"Transfer-Encoding": "chunked"})
    async with guarded.api.connected() as (reader, writer):
        writer.write(head + f"{len(KNOWN):x}\r\n{KNOWN}\r\n0\r\n\r\n".encode())
        assert (await read_answer(reader)).status == 429


async def test_known_callers_and_small_bodies_bypass_the_anonymous_body_limit(
    guarded, api, no_room
):
    secret_first = KNOWN.strip().ljust(len(KNOWN))

    for token, body in (WRITER, KNOWN), (SECRET, KNOWN), ("", secret_first):
        assert (await guarded.put(NODES, token, body)).status == 200
    assert (await guarded.put(NODES, "", KNOWN.strip())).status == 200
    assert (await api.put(NODES, KNOWN)).status == 200


async def test_an_agents_certificate_bypasses_the_anonymous_body_limit(
    guarded, no_room, monkeypatch
):
    monkeypatch.setattr(strangers.HttpCall, "has_agent_certificate", lambda _: True)

    assert (await guarded.put(NODES, "", KNOWN)).status == 200


async def test_the_anonymous_body_limit_treats_known_and_unknown_node_ids_alike(
    guarded, no_room
):
    for node_id in NODE_ID, UNKNOWN_ID:
        body = json.dumps({"Node": node_body(node_id, SecretID=WRONG)})
        assert (await guarded.put(NODES, "", body.ljust(len(KNOWN)))).status == 429


async def test_a_large_batch_is_not_blocked_by_an_unfinished_body(guarded):
    batch = KNOWN.ljust(2 * guarded.api.services.config.body_bytes_max)
    async with guarded.api.connected() as (_, writer):
        writer.write(request_bytes("PUT", NODES, KNOWN)[:-1])
        await settle()

        assert (await guarded.put(NODES, "", batch)).json["Results"][0]["Error"] == ""


async def test_a_large_node_joins_with_a_join_token(guarded):
    secret = "0123456789abcdef" * 2
    token = {"SecretSHA256": secret_digest(secret).hex()}
    await guarded.put("/v1/node/join-tokens", KINDS["management"], token)
    body = {"Node": node_body(NEW_NODE, SecretID=WRONG), "JoinSecret": secret}

    assert (await guarded.put(NODES, "", large(body))).status == 200


async def test_a_stopping_server_parses_no_waiting_body(guarded):
    async with turn_taken(guarded):
        second = await begun(guarded.put(NODES, "", large("no object")))
        await guarded.api.clock.step(0.5)
    guarded.api.services.is_stopping = True

    await guarded.api.clock.step(0.5)

    assert (await second).text == strangers.NO_LEADER


async def test_the_body_of_a_caller_who_has_left_is_not_handled(guarded):
    changed = large({"Nodes": [node_body(Name="left")]})
    async with turn_taken(guarded):
        async with guarded.api.connected() as (_, writer):
            writer.write(request_bytes("PUT", NODES, changed))
            await begun(writer.drain())
            reset_at_close(writer.get_extra_info("socket"))
        last = await begun(guarded.put(NODES, "", large("no object")))

    assert (await last).status == 400
    assert "left" not in {
        one.name for one in guarded.api.replica.state().nodes.values()
    }
