"""Tests a server without the setting `acl_enabled`, in a cluster that has or gets tokens."""

import asyncio

import pytest

from nodestate.interfaces import Recovery
from nodestate.model.acl import MANAGEMENT
from nodestate.server.calls.caller import ACLS_CAME_ON
from tests.fsm.acls import new_token, put_tokens, secret_of
from tests.server.api.conftest import NODE_PATH, read_answer, request_bytes
from tests.server.api.guarding import DENIED, DRAIN, lagging, registration, told
from tests.server.api.restoring import restore, snapshot_of

FIRST_TOKEN = put_tokens(new_token(1, type=MANAGEMENT, policies=None))
WITH_TOKEN = {"X-Nomad-Token": secret_of(1)}
VARIABLE = "/v1/var/db"
ITEMS = {"Items": {"password": "secret"}}
CAME_ON = (503, ACLS_CAME_ON)


@pytest.fixture
async def api(api):
    """An API without tokens, with a node and a variable."""
    await api.register()
    assert (await api.put(VARIABLE, ITEMS)).status == 200
    return api


async def test_the_first_token_turns_acls_on(api):
    index = api.replica.applied_index()
    api.replica.apply(FIRST_TOKEN)

    for path in VARIABLE, f"{VARIABLE}?stale", f"{NODE_PATH}?at_index={index}":
        assert told(await api.get(path)) == DENIED
        assert (await api.get(path, WITH_TOKEN)).status == 200
    assert (await api.put("/v1/nodes", registration())).status == 403
    assert (await api.get("/v1/agent/health")).status == 200
    own = await api.get("/v1/agent/self", WITH_TOKEN)
    assert own.json["config"]["ACL"]["Enabled"] is True


async def test_acl_enabled_false_serves_without_tokens(make_api):
    api = await make_api(acl_enabled=False)
    api.replica.apply(FIRST_TOKEN)

    assert (await api.put(VARIABLE, ITEMS)).status == 200


@pytest.mark.parametrize(
    "path", [VARIABLE, "/v1/operator/snapshot", "/v1/event/stream"]
)
async def test_a_read_that_catches_up_with_the_first_token_is_not_answered(api, path):
    lagging(api.replica, FIRST_TOKEN)

    assert told(await api.get(path)) == CAME_ON


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("GET", f"{VARIABLE}?stale", None),
        ("GET", "/v1/operator/snapshot?stale", None),
        ("PUT", f"{NODE_PATH}/drain", DRAIN),
        ("PUT", "/v1/nodes", registration()),
        ("DELETE", VARIABLE, None),
    ],
)
async def test_a_request_during_a_replay_waits_for_the_tokens(api, method, path, body):
    api.replica.caught_up, api.replica.recovery_stage = False, Recovery.NO_MARK
    proposed = list(api.proposer.commands)
    asking = asyncio.create_task(api.ask(method, path, body))
    await api.until(lambda: asking.done() or api.services.polling_count)

    api.replica.apply(FIRST_TOKEN)
    api.replica.caught_up, api.replica.recovery_stage = True, Recovery.DONE
    await api.pass_time(asking, 1)

    assert told(await asking) == CAME_ON
    assert api.proposer.commands == proposed


async def test_a_blocking_read_shows_nothing_from_after_the_first_token(api):
    async def write():
        api.replica.apply(FIRST_TOKEN)
        await api.ask("PUT", VARIABLE, {"Items": {"password": "new"}}, WITH_TOKEN)

    index = (await api.get(VARIABLE)).index
    answer = await api.read_during(f"{VARIABLE}?stale&index={index}", write)

    assert told(answer) == CAME_ON


async def test_an_event_stream_ends_at_the_first_token(api):
    async with api.connected() as (reader, writer):
        index = api.replica.applied_index() + 1
        writer.write(request_bytes("GET", f"/v1/event/stream?index={index}"))
        await read_answer(reader)
        api.replica.apply(FIRST_TOKEN)

        rest = await reader.readuntil(b"0\r\n\r\n")

    assert b"Error" in rest
    assert b"ACLToken" not in rest


async def test_a_restore_of_tokens_succeeds_and_turns_acls_on(api, make_api):
    other = await make_api()
    other.replica.apply(FIRST_TOKEN)

    restored = await restore(api, snapshot_of(other.replica.state()))

    assert restored.status == 200
    assert told(await api.get("/v1/nodes")) == DENIED
    assert (await api.get("/v1/nodes", WITH_TOKEN)).status == 200
