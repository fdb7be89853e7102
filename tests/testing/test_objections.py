"""Tests what `nodestate test` reports about refusals and warnings in its run without faults."""

import asyncio
import gzip
import json

import pytest

from nodestate.testing.objections import Objections
from nodestate.testing.proxy import Exchange, plain_answer
from nodestate.testing.trials import REQUESTS_KEPT_MAX
from nodestate.wire.problems import SHORTEST_BODIES
from tests.cli.conftest import run_command
from tests.testing.fake_testbed import Bed

ID = "fb2170a8-257d-3c64-b14d-bc06cc94e34c"
DRAIN = f"POST /v1/node/{ID}/drain"
UNUSED = 'field "DrainSpec.Duration" has no effect here'
START = "Warning: without any fault, "
GOOD = plain_answer(200, "{}", {})
WARNED = plain_answer(200, "{}", {"X-Nodestate-Warning": UNUSED})
MISSING = plain_answer(404, "node not found", {})


@pytest.fixture
def search(monkeypatch, tmp_path):
    """Search a tool whose requests get these answers, each in small pieces."""

    def run(*traffic, code=0):
        async def send():
            for request, answer in traffic:
                exchange = Exchange("s", *request.split(), "?token=hush")
                await bed.before_request(exchange)
                for start in range(0, len(answer), 20):
                    exchange.note_answer(answer[start : start + 20])

        bed = Bed(None)
        bed.named["tool"] = lambda _: asyncio.run(send()) or code
        monkeypatch.chdir(tmp_path)
        bed.stand_in(monkeypatch)
        return run_command(["test", "-strict", "-json", "-runs", "1", "--", "tool"])

    return run


def told(ran):
    assert ran.code == 0
    return [one.removeprefix(START) for one in json.loads(ran.out).get("Notes", [])]


def test_a_refused_write_is_reported_only_if_no_write_succeeded(search):
    traffic = (DRAIN, MISSING), ("GET /v1/a", MISSING), ("PUT /v1/search", GOOD)

    assert told(search(*traffic)) == [f"{DRAIN} got 404: node not found"]
    assert told(search(*traffic, (DRAIN, GOOD))) == []


@pytest.mark.parametrize("status", [400, 405])
def test_an_invalid_request_is_reported_even_if_a_write_succeeded(search, status):
    invalid = "GET /v1/a", plain_answer(status, "no", {})

    assert told(search(invalid, invalid, (DRAIN, GOOD))) == [
        f"GET /v1/a got {status}: no"
    ]


def test_the_same_warning_for_several_nodes_is_reported_once(search):
    ran = search((DRAIN, WARNED), (DRAIN.replace("fb", "00"), WARNED))

    assert told(ran) == [f"{DRAIN} got the warning: {UNUSED}"]


def test_a_warning_after_the_limit_of_kept_requests_is_still_reported(search):
    ran = search(*[(DRAIN, MISSING)] * REQUESTS_KEPT_MAX, (DRAIN, WARNED))

    assert told(ran) == [f"{DRAIN} got the warning: {UNUSED}"]


def test_a_gzipped_error_after_a_100_is_read_with_all_warnings(search):
    body = gzip.compress(b"1 error:\n\t* no\n")
    answer = (
        b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\n"
        b"X-Nodestate-Warning: a\r\nX-Nodestate-Warning: b\r\n"
        b"Content-Encoding: gzip\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)
    )

    assert told(search((DRAIN, answer))) == [
        f"{DRAIN} got {one}"
        for one in ("400: 1 error: * no", "the warning: a", "the warning: b")
    ]


def test_reported_errors_contain_no_secret(search):
    ran = search(
        (
            "PUT /v1/var/a",
            plain_answer(409, "[7]", {"Content-Type": "application/json"}),
        ),
        ("PUT /v1/b", plain_answer(400, 'the value "a"hush" is bad', {})),
        ("PUT /v1/c", plain_answer(400, "found 'hush", {})),
        (f"GET /v1/acl/token/{ID}", plain_answer(400, f"no {ID[:30]}", {})),
    )

    assert told(ran) == [
        "GET /v1/acl/token/<id> got 400: no <id>",
        'PUT /v1/b got 400: the value "…" is bad',
        'PUT /v1/c got 400: found "…"',
        "PUT /v1/var/a got 409",
    ]


def test_a_reported_registration_error_keeps_its_example_bodies_whole(search):
    answer = plain_answer(400, f'no "hush" here; {SHORTEST_BODIES}', {})

    assert told(search(("PUT /v1/nodes", answer))) == [
        f'PUT /v1/nodes got 400: no "…" here; {SHORTEST_BODIES}'
    ]


def test_a_long_list_of_refused_requests_is_truncated_in_the_report(search):
    lines = told(search(*((f"PUT /v1/var/{n}", MISSING) for n in range(200))))

    assert len(lines) < 200
    assert "further" in lines[-1]


def test_server_errors_are_reported_for_a_tool_that_fails_without_faults(search):
    ran = search((DRAIN, MISSING), code=22)

    assert ran.code == 2
    assert f"{DRAIN} got 404: node not found" in ran.err


def test_an_error_for_a_head_request_is_reported_without_a_body(search):
    head = plain_answer(400, "no", {}).removesuffix(b"no")

    assert told(search(("HEAD /v1/a", head), (DRAIN, GOOD))) == ["HEAD /v1/a got 400"]


def test_the_collector_of_refusals_stops_following_a_stream_after_its_headers():
    exchange = Exchange("s", "GET", "/v1/event/stream", "")
    Objections().follow(exchange, is_write=False)

    exchange.note_answer(b"HTTP/1.1 200 OK\r\n\r\n")

    assert exchange.on_piece is None


def test_an_error_without_a_content_length_is_reported_without_its_body(search):
    answer = b"HTTP/1.1 404 Not Found\r\nContent-Type: text/plain\r\n\r\nno"

    assert told(search((DRAIN, answer))) == [f"{DRAIN} got 404"]
