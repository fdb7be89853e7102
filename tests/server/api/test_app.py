"""Tests that the HTTP API answers any request without a 5xx other than 501 (not implemented), and
changes nodes only with a 200.
"""

import asyncio
import json

import pytest
from hypothesis import HealthCheck, given, settings, strategies as st

from nodestate.fsm.state import NODES
from nodestate.server.api.routes import ROUTES
from tests.build import node_body
from tests.server.api.bad_bodies import junk, spoilt
from tests.server.api.conftest import NODE_ID, SECRET, request_bytes, running_api
from tests.waiting import DEADLINE_S

METHODS = ("GET", "HEAD", "PUT", "POST", "DELETE", "OPTIONS", "PATCH")
PARAMETERS = (
    *("index", "wait", "prefix", "filter", "per_page", "next_token", "stale", "os"),
    *("consistent", "pretty", "resources", "region", "enable", "format", "type"),
    *("id", "address", "http"),
)
BODIES = (
    {"Node": node_body()},
    {"Nodes": [node_body()]},
    {"SecretID": SECRET, "Status": "ready"},
    {"SecretID": SECRET, "NodeEvents": [{"Message": "x", "Timestamp": None}]},
    {"DrainSpec": {"Deadline": 1}, "Meta": {"a": "b"}},
    {"Eligibility": "eligible"},
)

paths = st.sampled_from(
    [route.path.replace(":id", NODE_ID) for route in ROUTES] + ["/", "/v1/node//drain"]
)
texts = st.text(max_size=12) | st.sampled_from(["", "1", "1ms", "true", "f7", "a == b"])


bodies = (
    st.none()
    | st.sampled_from(BODIES).map(lambda body: json.dumps(body).encode())
    | st.sampled_from(BODIES).flatmap(spoilt)
    | junk
)


@st.composite
def requests(draw):
    path = draw(paths) + quoted(draw(st.just("") | st.text(max_size=8)))
    pairs = draw(st.lists(st.tuples(st.sampled_from(PARAMETERS), texts), max_size=3))
    query = "&".join(f"{name}={quoted(text)}" for name, text in pairs)
    body = draw(bodies)
    return request_bytes(
        draw(st.sampled_from(METHODS)), f"{path}?{query}", body, {"Connection": "close"}
    )


def quoted(text):
    return "".join(
        chr(byte) if 33 <= byte < 127 and byte not in b"#?&" else f"%{byte:02X}"
        for byte in text.encode("utf-8", "surrogatepass")
    )


@pytest.mark.slow
@pytest.mark.sweep
@settings(
    max_examples=400,
    deadline=None,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
@given(sent=requests() | st.binary(min_size=1, max_size=80))
def test_no_request_gets_a_5xx_and_only_a_200_changes_state(sent):
    asyncio.run(send_and_judge(sent))


async def send_and_judge(sent):
    """Judge one request on an API of its own, whose waits are short."""
    async with running_api(
        blocking_wait_s_default=0.001, blocking_wait_s_max=0.001
    ) as api:
        await api.register()
        await judge(api, sent)


async def judge(api, sent):
    before = state_of(api)
    async with api.connected() as (reader, writer):
        writer.write(sent)
        if b"Connection: close" not in sent:
            # No request of ours: whatever is still missing does not come.
            writer.write_eof()
        ticking = asyncio.create_task(tick(api))
        async with asyncio.timeout(DEADLINE_S):
            received = await read_answer_or_head(reader)
        ticking.cancel()

    # What is not implemented says so; any other 5xx is a fault of ours.
    is_fault = received.startswith(b"HTTP/1.1 5") and received[9:12] != b"501"
    assert not is_fault, (sent, received)
    if not received.startswith(b"HTTP/1.1 200"):
        assert state_of(api) == before, (sent, received)
    assert [line for line in api.logs if line["level"] == "error"] == []


async def read_answer_or_head(reader):
    """Return what comes until the end; of events, which have none, what comes first."""
    received = b""
    while b"Transfer-Encoding: chunked" not in received:
        piece = await reader.read(1 << 16)
        if not piece:
            break
        received += piece
    return received


async def tick(api):
    """Let time pass for reads that wait."""
    while True:
        await api.clock.step(0.01)


def state_of(api):
    state = api.replica.state()
    return dict(state.nodes), state.table_index(NODES)
