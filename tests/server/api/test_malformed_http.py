"""Tests that a refusal of malformed HTTP names the wrong part, with both of aiohttp's parsers."""

import pytest
from aiohttp import http_parser, web_protocol

from tests.server.api.conftest import read_answer

GET = b"GET /v1/nodes HTTP/1.1\r\nHost: s3cr3t\r\n"
PUT = b"PUT /v1/nodes HTTP/1.1\r\nHost: localhost\r\n"
CHUNKED = PUT + b"Transfer-Encoding: chunked\r\n\r\n"


@pytest.fixture(params=["HttpRequestParser", "HttpRequestParserPy"])
def parser(request, monkeypatch):
    chosen = getattr(http_parser, request.param)
    monkeypatch.setattr(web_protocol, "HttpRequestParser", chosen)


async def refusal_of(api, request):
    async with api.connected() as (reader, writer):
        writer.write(request)
        answer = await read_answer(reader)
    assert (answer.status, answer.headers["connection"]) == (400, "close")
    assert "s3cr3t" not in answer.text
    return answer.text


@pytest.mark.sweep
@pytest.mark.usefixtures("parser")
@pytest.mark.parametrize(
    ("request_", "part"),
    [
        (GET + b"content-type: s3cr3t\r\n" * 2 + b"\r\n", "Content-Type is repeated"),
        (GET + b"Host: s3cr3t\r\n\r\n", "Host is repeated"),
        (GET + b"Content-Length: 0\r\n" * 2 + b"\r\n", "Content-Length is repeated"),
        (b"GET /s3cr3t HTTP/1.1\r\n\r\n", "Host is missing"),
        (b"GET /s3cr3t\x01 HTTP/1.1\r\nHost: a\r\n\r\n", "URL is invalid"),
        (b"GET s3cr3t HTTP/1.1\r\nHost: a\r\n\r\n", "URL is invalid"),
        (b"GET /?a=b s3cr3t HTTP/1.1\r\nHost: a\r\n\r\n", "space in its URL"),
        (b"GET /s3cr3t HTTP/x\r\nHost: a\r\n\r\n", "version"),
        (b"GET /s3cr3t HTTP/1.1\nHost: a\n\n", "CRLF"),
        (b"s3cr3t\r\n\r\n", "method"),
        (b"\x16\x03\x01s3cr3t\r\n\r\n", "TLS"),
        (GET + b"s3cr3t\r\n\r\n", "no colon"),
        (GET + b"s3cr3t chunk: Too many headers\r\n\r\n", "invalid name"),
        (GET + b"A: s3cr3t Content-Length\x01\r\n\r\n", "value"),
        (GET + b"A: b\r\n s3cr3t\r\n\r\n", "a header"),
        (GET + b"A: s3cr3t\n\n", "CRLF"),
        (GET + b"Sec-WebSocket-Key1: s3cr3t\r\n\r\n", "Sec-WebSocket-Key1"),
        (PUT + b"Content-Length: s3cr3t\r\n\r\n", "Content-Length is not"),
        (PUT + b"Content-Length:\r\n\r\n", "Content-Length is not"),
        (PUT + b"Transfer-Encoding: s3cr3t\r\n\r\n", "Transfer-Encoding must"),
        (PUT + b"Content-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n", "together"),
        (PUT + b"Transfer-Encoding: chunked\r\nContent-Length: 1\r\n\r\n", "together"),
        (CHUNKED + b"s3cr3t\r\n", "a chunk"),
        (CHUNKED + b"1\r\nas3cr3t\r\n", "a chunk"),
        (GET + b"Connection: close\r\n\r\ns3cr3t\r\n\r\n", "Connection: close"),
    ],
)  # fmt: skip
async def test_a_refusal_names_the_wrong_part_and_echoes_nothing(api, request_, part):
    assert part in await refusal_of(api, request_)


@pytest.mark.parametrize(
    ("request_", "part"),
    [
        ('GET /?filter=Meta.s3cr3t=="München" HTTP/1.1\r\n\r\n'.encode(), "percent-encode"),
        (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", "HTTP/2"),
        (b"PLAY /s3cr3t HTTP/1.1\r\n\r\n", "method"),
        (PUT + b"Content-Length: %b\r\n\r\n" % (b"9" * 30), "Content-Length is not"),
    ],
)  # fmt: skip
async def test_a_request_that_only_the_c_parser_refuses_has_its_wrong_part_named(
    api, request_, part
):
    assert part in await refusal_of(api, request_)
