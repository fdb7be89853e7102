"""Tests what servers tell only nodestate's own agent, and the WebSocket over which they call it."""

import asyncio

import aiohttp
import pytest

from nodestate.config.settings import ServerConfig
from nodestate.fsm.nodes import JOINED_CLOSED
from nodestate.interfaces import ServerAddress
from nodestate.model.encoding import MSGPACK
from nodestate.model.node import Hold, Node
from nodestate.model.outcome import Accepted, HeartbeatAnswer
from nodestate.model.versions import (
    LATEST_VERSION,
    LIVENESS_VERSION,
)
from nodestate.server.calls.forgotten import returns_closed
from nodestate.wire.agent_proxy import SOCKET_MESSAGE_BYTES_MAX
from tests.build import set_version
from tests.fakes import as_old_release
from tests.server.api.conftest import NODE_PATH, QUESTION, SECRET, TTL_NS, UNKNOWN_ID
from tests.server.api.guarding import KEY, OTHER_SECRET, READER, told
from tests.server.api.working import placed
from tests.waiting import DEADLINE_S

OF_OURS = {"nomad.version": "1.6.3+nodestate"}


async def heartbeat(api, **fields):
    answer = await api.put(f"{NODE_PATH}/heartbeat", {"SecretID": SECRET, **fields})
    return answer.json


# Registration and heartbeats


@pytest.mark.parametrize(
    ("peer", "http", "urls"),
    [
        ("a:1", "b:2", ["http://b:2"]),
        ("a:1", "[fd00::2]:2", ["http://[fd00::2]:2"]),
        ("a:1", "0.0.0.0:2", ["http://a:2"]),
        ("[fd00::1]:1", "[::]:2", ["http://[fd00::1]:2"]),
        ("[::]:1", "0.0.0.0:2", []),
        ("a:1", "b:0", []),
        ("a:1", "", []),
    ],
)
async def test_the_agent_is_told_the_servers_that_it_can_reach(api, peer, http, urls):
    api.leadership.addresses = (ServerAddress("server1", peer, http),)

    registered = await api.register(Attributes=OF_OURS)

    expected = {"ID": "cluster", "Addresses": urls}
    assert registered.json["Cluster"] == (await heartbeat(api))["Cluster"] == expected


async def test_the_agent_is_told_to_use_tls_where_the_servers_do(api):
    api.services.config = ServerConfig(http_tls_cert="cert", http_tls_key="key")

    registered = await api.register(Attributes=OF_OURS)

    assert registered.json["Cluster"]["Addresses"] == ["https://127.0.0.1:4646"]


async def test_heartbeat_receipts_pass_between_the_agent_and_the_leader(api):
    await api.register(Attributes=OF_OURS)
    receipts = []

    async def answer(asked):
        receipts.append(QUESTION.decode(asked).receipt)
        return MSGPACK.encode(HeartbeatAnswer(Accepted(), TTL_NS, "new", has_twin=True))

    api.leader_calls.answer_with(answer)

    written = await heartbeat(api, Receipt="r" * 65)

    assert receipts == ["r" * 64]
    assert (written["Receipt"], written["HasTwin"]) == ("new", True)


async def test_a_heartbeat_reports_the_shutdown_hold_and_no_other_hold(api):
    await api.register(Attributes=OF_OURS)
    await api.put(f"{NODE_PATH}/hold/oncall", {})
    assert "HasShutdownHold" not in await heartbeat(api)

    await api.put(f"{NODE_PATH}/shutdown", {"SecretID": SECRET, "Deadline": 1})

    assert (await heartbeat(api))["HasShutdownHold"] is True


CLOSE = ("eligibility", {"Eligibility": "ineligible"})
OPEN = ("eligibility", {"Eligibility": "eligible"})
SHUT_DOWN = ("shutdown", {"SecretID": SECRET, "Deadline": 1})


@pytest.mark.sweep
@pytest.mark.parametrize("sent", ["eligible", "ineligible"])
@pytest.mark.parametrize(
    ("writes", "is_closed"),
    [
        ([CLOSE], True),
        ([CLOSE, OPEN], False),
        ([("drain", {"DrainSpec": {"Deadline": 1}})], True),
        ([SHUT_DOWN], False),
        ([CLOSE, SHUT_DOWN], True),
    ],
)
async def test_a_purged_node_rejoins_ineligible_if_it_was_or_asks_to_be(
    api, sent, writes, is_closed
):
    await api.register(Attributes=OF_OURS)
    for path, body in writes:
        assert (await api.put(f"{NODE_PATH}/{path}", body)).status == 200
    assert (await heartbeat(api))["ReturnsClosed"] is is_closed
    assert (await api.put(f"{NODE_PATH}/purge")).status == 200

    answer = await api.register(Attributes=OF_OURS, SchedulingEligibility=sent)

    node = (await api.get(NODE_PATH)).json
    is_closed = is_closed or sent == "ineligible"
    assert answer.json["ReturnsClosed"] is is_closed
    assert (node["SchedulingEligibility"] == "ineligible") is is_closed
    assert (JOINED_CLOSED in str(node["Events"])) is is_closed


async def test_the_memory_of_purged_nodes_has_a_limit(api, monkeypatch):
    monkeypatch.setattr("nodestate.server.calls.forgotten.FORGOTTEN_MAX", 0)
    await api.register(Attributes=OF_OURS, SchedulingEligibility="ineligible")
    await api.put(f"{NODE_PATH}/purge")

    answer = await api.register(Attributes=OF_OURS)

    assert answer.json["SchedulingEligibility"] == "eligible"


@pytest.mark.parametrize("attributes", [{"arch": "x86"}, OF_OURS])
async def test_an_ineligible_node_of_another_agent_rejoins_eligible_after_a_purge(
    api, attributes
):
    await api.register()
    await api.put(f"{NODE_PATH}/eligibility", {"Eligibility": "ineligible"})
    await api.put(f"{NODE_PATH}/purge")

    answer = await api.register(Attributes=attributes)

    assert answer.json["SchedulingEligibility"] == "eligible"
    assert ("ReturnsClosed" in answer.json) == (attributes == OF_OURS)


@pytest.mark.parametrize(
    ("owners", "is_closed"),
    [(["rule:disk"], False), (["oncall"], True), (["rule:disk", "eligibility"], True)],
)
def test_only_holds_of_people_and_tools_make_a_purged_node_rejoin_closed(
    owners, is_closed
):
    holds = tuple(Hold(owner=one) for one in owners)
    node = Node(scheduling_eligibility="ineligible", holds=holds)

    assert returns_closed(node) is is_closed


async def test_a_node_that_registers_ineligible_gets_an_extra_node_event(api):
    await api.register(Attributes=OF_OURS, SchedulingEligibility="ineligible")

    assert len((await api.get(NODE_PATH)).json["Events"]) == 2


@pytest.mark.parametrize("gives_signs", [True, False])
async def test_an_agent_with_the_signs_of_life_feature_is_told_to_reregister_once_after_the_upgrade(
    api, gives_signs
):
    features = {"nodestate.features": "signs_of_life" if gives_signs else "other"}
    set_version(api.replica.state(), LIVENESS_VERSION - 1)
    with as_old_release():
        await api.register(Attributes=features)

    set_version(api.replica.state(), LATEST_VERSION)
    assert ("RegisterAgain" in await heartbeat(api)) == gives_signs
    await api.register(Attributes=features)

    assert "RegisterAgain" not in await heartbeat(api)
    assert bool(api.replica.state().nodes[KEY].shows_life) == gives_signs


@pytest.mark.parametrize("is_sent", [True, False])
@pytest.mark.parametrize("gives_signs", [True, False])
async def test_a_heartbeats_liveness_fields_reach_the_leader(api, gives_signs, is_sent):
    features = {"nodestate.features": "signs_of_life" if gives_signs else "other"}
    await api.register(Attributes=features)
    questions = []

    async def answer(asked):
        questions.append(QUESTION.decode(asked))
        return MSGPACK.encode(HeartbeatAnswer(Accepted(), TTL_NS, check_in_ns=7))

    api.leader_calls.answer_with(answer)

    said = dict.fromkeys(("UnlessDown", "HasSocket", "Restarts"), is_sent)
    assert (await heartbeat(api, **said))["CheckInTTL"] == 7
    (asked,) = questions
    assert asked.has_socket == asked.restarts == is_sent
    assert asked.unless_down == (is_sent and gives_signs)


# The tokens of tasks


async def test_the_tokens_of_tasks_need_the_nodes_secret_and_are_not_cached(working):
    path = f"{NODE_PATH}/task-tokens"
    body = {"SecretID": SECRET, "AllocID": placed(working)[0]}

    answer = await working.put(path, body)
    by_header = await working.ask(
        "PUT", path, body | {"SecretID": ""}, {"X-Nomad-Token": SECRET}
    )
    wrong = await working.put(path, body | {"SecretID": OTHER_SECRET})
    elsewhere = await working.put(f"{path}?region=mars", body)

    assert [*answer.json["Tokens"]] == ["app"]
    assert by_header.json == answer.json
    assert answer.headers["cache-control"] == "no-store"
    assert told(wrong) == (403, "node secret ID does not match")
    assert told(elsewhere) == (400, "No path to region")


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("token", "path", "expected"),
    [
        ("", NODE_PATH, (404, "the node has no such allocation")),
        ("", f"/v1/node/{UNKNOWN_ID}", (403, "node secret ID does not match")),
        (READER, f"/v1/node/{UNKNOWN_ID}", (404, "node not found")),
    ],
)
async def test_the_task_tokens_route_hides_an_unknown_node_without_a_token_but_not_an_unknown_allocation(
    guarded, token, path, expected
):
    body = {"SecretID": SECRET, "AllocID": UNKNOWN_ID}

    assert told(await guarded.put(f"{path}/task-tokens", token, body)) == expected


# The WebSocket


class EchoingRouter:
    """Sends an agent its messages back, and ends at the first that has no bytes."""

    def __init__(self):
        self.attached = []

    async def attach(self, key, secret, socket):
        self.attached.append((key, secret))
        try:
            while isinstance(content := (await socket.receive()).data, bytes):
                if content == b"fail":
                    raise ArithmeticError
                await socket.send_bytes(content)
        finally:
            self.attached.remove((key, secret))

    def detach_all(self):
        pass


@pytest.fixture
async def connect(api):
    """Return how a registered agent opens its WebSocket."""
    await api.register()
    api.services.agents = EchoingRouter()
    url, headers = f"http://127.0.0.1:{api.port}", {"X-Nomad-Token": SECRET}
    async with aiohttp.ClientSession(url, headers=headers) as session:
        yield lambda: session.ws_connect(
            f"{NODE_PATH}/connect", compress=15, max_msg_size=0
        )


async def echo(socket, content=b"hello"):
    """Return what comes back, `None` if the server closes the socket."""
    await socket.send_bytes(content)
    async with asyncio.timeout(DEADLINE_S):
        message = await socket.receive()
    return message.data if message.type is aiohttp.WSMsgType.BINARY else None


def errors(api):
    return [type(one["exc_info"]) for one in api.logs if one["level"] == "error"]


async def test_an_agent_stays_attached_to_the_server_until_its_websocket_closes(
    api, connect
):
    async with connect() as socket:
        assert await echo(socket) == b"hello"
        assert api.services.agents.attached == [(KEY, SECRET)]
        assert not socket.compress

    await api.until(lambda: not api.services.agents.attached)
    assert errors(api) == []


async def test_a_message_over_the_limit_ends_the_connection(connect):
    async with connect() as socket:
        assert await echo(socket, bytes(SOCKET_MESSAGE_BYTES_MAX + 1)) is None


async def test_a_connection_that_fails_is_logged_and_closed(api, connect):
    async with connect() as socket:
        assert await echo(socket, b"fail") is None

    assert errors(api) == [ArithmeticError]


@pytest.mark.parametrize(
    ("path", "secret", "expected"),
    [
        (NODE_PATH, "", (400, "missing node secret ID for client status update")),
        (NODE_PATH, OTHER_SECRET, (403, "node secret ID does not match")),
        (f"/v1/node/{UNKNOWN_ID}", SECRET, (404, "node not found")),
        (NODE_PATH, SECRET, (400, "connect needs a WebSocket: the request asks for none")),
    ],
)  # fmt: skip
@pytest.mark.usefixtures("connect")
async def test_connecting_needs_the_nodes_secret_and_a_websocket(
    api, path, secret, expected
):
    assert told(await api.get(f"{path}/connect", {"X-Nomad-Token": secret})) == expected


async def test_a_server_without_a_router_takes_no_websocket(api, connect):
    api.services.agents = None

    with pytest.raises(aiohttp.WSServerHandshakeError, match="400"):
        await connect()
