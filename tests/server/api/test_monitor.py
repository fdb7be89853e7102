"""Tests `GET /v1/agent/monitor`, which streams a server's log as frames or as plain text."""

import asyncio
import base64
import io
import json
import logging
from contextlib import asynccontextmanager

import pytest
import structlog

from nodestate.interfaces import ServerAddress
from nodestate.server.api.endpoints.status import (
    FRAME_BYTES_MAX,
    NOT_PERMITTED,
    TOO_SLOW,
)
from nodestate.system.logs import LISTENERS_MAX, WAITING_BYTES_MAX, configure_logging
from tests.fsm.acls import delete_tokens, uuid
from tests.server.api.conftest import NODE_ID, UNKNOWN_ID
from tests.server.api.guarding import FREE_NUMBER
from tests.server.api.streaming import streaming
from tests.waiting import DEADLINE_S

PATH = "/v1/agent/monitor"
PLAIN = "plain=true"


@pytest.fixture(autouse=True)
def _logging(api):
    """Log as a server does, with the API's feed."""
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    configure_logging("warning", "json", io.StringIO(), api.feed)
    yield
    structlog.reset_defaults()
    root.handlers[:] = handlers
    root.setLevel(level)


@asynccontextmanager
async def monitoring(api, query="", **more):
    async with streaming(api, query, path=PATH, **more) as stream:
        yield stream


async def next_line(api, stream):
    """Return the next line that is no heartbeat, however long that takes."""
    line = b"{}"
    async with asyncio.timeout(DEADLINE_S):
        while line == b"{}":
            reading = asyncio.create_task(stream.raw_line())
            await api.pass_time(reading, 10)
            line = await reading
    return line


async def test_monitor_frames_have_the_log_text_and_its_offset(api):
    log = structlog.get_logger()
    async with monitoring(api) as stream:
        assert stream.headers["content-type"] == "application/json"
        assert await stream.raw_line() == b"{}"
        log.debug("chatter")
        log.info("first", n=1)
        first = json.loads(await next_line(api, stream))
        log.info("long", text="x" * 1500)
        second = json.loads(await next_line(api, stream))
        third = json.loads(await next_line(api, stream))

    text = base64.b64decode(first["Data"])
    assert b"first" in text
    assert b"chatter" not in text
    assert (first["Offset"], second["Offset"]) == (0, len(text))
    assert third["Offset"] == len(text) + FRAME_BYTES_MAX
    assert (first["File"], first["FileEvent"]) == ("", "log")


async def test_a_monitor_stream_repeats_its_heartbeat(api):
    async with monitoring(api) as stream:
        assert await stream.raw_line() == b"{}"
        reading = asyncio.create_task(stream.raw_line())
        await api.pass_time(reading, 10)
        async with asyncio.timeout(DEADLINE_S):
            assert await reading == b"{}"


async def test_plain_text_has_no_frames(api):
    async with monitoring(api, f"{PLAIN}&log_json=true&log_level=DEBUG") as stream:
        assert stream.headers["content-type"].startswith("text/plain")
        structlog.get_logger().debug("chatter", n=1)
        line = json.loads(await next_line(api, stream))

    assert (line["level"], line["event"], line["n"]) == ("debug", "chatter", 1)


@pytest.mark.parametrize(
    ("query", "status", "text"),
    [
        ("log_level=loud", 400, "Unknown log level: loud"),
        ("log_json=perhaps", 400, "Unknown option for log json: perhaps"),
        ("plain=perhaps", 400, "Unknown option for plain: perhaps"),
        (
            f"node_id={NODE_ID}&server_id=a",
            400,
            "Cannot target node and server simultaneously",
        ),
        (f"node_id={UNKNOWN_ID}", 404, f'Unknown node "{UNKNOWN_ID}"'),
        ("server_id=nobody", 404, "unknown Nomad server nobody"),
        ("server_id=server2", 501, "this is server1: ask server2 at 10.0.0.2:4646"),
        ("region=moon", 400, None),
    ],
)
async def test_a_bad_monitor_request_is_refused_and_adds_no_listener(
    api, query, status, text
):
    api.leadership.addresses = (
        *api.leadership.addresses,
        ServerAddress("server2", "10.0.0.2:4647", "10.0.0.2:4646"),
    )

    answer = await api.get(f"{PATH}?{query}")

    assert answer.status == status
    assert text in {None, answer.text}
    assert api.feed.listener_count == 0


@pytest.mark.parametrize("name", ["leader", "server1", "server1.global"])
async def test_a_monitor_request_may_name_this_server_by_server_id(api, name):
    async with monitoring(api, f"server_id={name}") as stream:
        assert stream.status == 200


async def test_a_monitor_over_listeners_max_gets_429(api):
    listeners = [await _open(api) for _ in range(LISTENERS_MAX)]

    answer = await api.get(PATH)

    assert answer.status == 429
    assert "LISTENERS_MAX" in answer.text
    for listener in listeners:
        await listener.__aexit__(None, None, None)


async def _open(api):
    monitor = monitoring(api)
    await monitor.__aenter__()
    return monitor


async def test_a_slow_monitor_reader_is_told_so_and_cut_off(api):
    async with monitoring(api, PLAIN) as stream:
        for _ in range(3):
            structlog.get_logger().info("x" * (WAITING_BYTES_MAX // 2))

        assert await next_line(api, stream) + b"\n" == TOO_SLOW
        assert await stream.is_over()
    await api.until(lambda: api.feed.listener_count == 0)


async def test_a_monitor_whose_token_is_deleted_is_told_so_and_cut_off(guarded):
    api = guarded.api
    headers = {"X-Nomad-Token": guarded.may(reader='agent { policy = "read" }')}
    async with monitoring(api, PLAIN, headers=headers) as stream:
        guarded.apply(delete_tokens(uuid(FREE_NUMBER + 1)))

        assert await next_line(api, stream) + b"\n" == NOT_PERMITTED
        assert await stream.is_over()


async def test_a_debug_monitor_turns_on_the_logging_of_requests(api):
    """Though the server itself writes none of it down, and else does not make it."""
    await api.get("/v1/regions")
    assert api.logs == []
    async with monitoring(api, "log_level=debug"):
        await api.get("/v1/regions")
        await api.until(lambda: bool(api.logs))

    assert api.logs[0]["event"] == "request answered"
    assert api.logs[0]["route"] == "regions"
