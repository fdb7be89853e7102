"""Tests our yamux and Nomad's dialect of msgpack, against bytes recorded from Nomad 1.6.3."""

import json
from pathlib import Path

import msgpack
import pytest

from nodestate.errors import FrameError
from nodestate.model.text import Timestamp, parse_rfc3339
from nodestate.rpc import codec
from nodestate.rpc.yamux import (
    ACK,
    DATA,
    HEADER,
    PING,
    RST,
    STREAMS_MAX,
    SYN,
    WINDOW_BYTES,
    WINDOW_UPDATE,
    Session,
)

TIME = "2026-01-02T03:04:05.000000678Z"


def recorded(name):
    text = (Path(__file__).parent / "recordings" / name).read_text()
    return [json.loads(line) for line in text.splitlines()]


def frame(kind, flags, stream_id, length=0):
    return HEADER.pack(0, kind, flags, stream_id, length) + bytes(
        length * (kind == DATA)
    )


@pytest.mark.parametrize("piece", [1, 13, 1 << 20])
def test_an_agents_frames_are_read_however_they_are_cut(piece):
    rows = [
        row for row in recorded("frames-join.jsonl") if row["dir"] == "client->server"
    ]
    sent = bytes.fromhex("".join(row["header"] + row["body"] for row in rows))
    session, opened = Session(is_client=False), []

    for start in range(0, len(sent), piece):
        opened += session.feed(sent[start : start + piece])

    assert len(opened) > 1
    for stream in opened:
        assert stream.unread.hex() == "".join(
            row["body"] for row in rows if row["stream"] == stream.id
        )


def test_a_sender_waits_until_the_receiver_has_read():
    client, server = Session(is_client=True), Session(is_client=False)
    sending = client.open()
    while client.write(sending, memoryview(bytes(50_000))):
        pass
    (receiving,) = server.feed(client.take_output())
    client.feed(server.take_output())
    assert (server.buffered_bytes(), sending.send_window) == (WINDOW_BYTES, 0)

    server.read(receiving, WINDOW_BYTES)
    client.feed(server.take_output())

    assert (server.buffered_bytes(), sending.send_window) == (0, WINDOW_BYTES)


def test_a_ping_is_answered():
    session = Session(is_client=False)
    session.feed(frame(PING, SYN, 0, 77))
    assert session.take_output() == frame(PING, ACK, 0, 77)


def test_a_stream_over_the_limit_is_reset_until_another_is_closed():
    session = Session(is_client=False)
    opened = session.feed(
        b"".join(frame(WINDOW_UPDATE, SYN, 2 * n + 1) for n in range(STREAMS_MAX + 1))
    )

    assert session.take_output().endswith(
        frame(WINDOW_UPDATE, RST, 2 * STREAMS_MAX + 1)
    )
    session.close(opened[0])
    assert session.feed(frame(WINDOW_UPDATE, SYN, 99_999))


@pytest.mark.parametrize(
    "sent",
    [
        pytest.param(b"GET / HTTP/1.1\r\n", id="another protocol"),
        pytest.param(frame(WINDOW_UPDATE, SYN, 2), id="an id of the server"),
        pytest.param(frame(WINDOW_UPDATE, SYN, 1) * 2, id="opened twice"),
        pytest.param(HEADER.pack(0, DATA, SYN, 1, 1 << 31), id="a huge frame"),
        pytest.param(
            frame(DATA, SYN, 1, WINDOW_BYTES) + frame(DATA, 0, 1, 1),
            id="over the window",
        ),
    ],
)
def test_an_invalid_yamux_frame_is_refused(sent):
    with pytest.raises(FrameError):
        Session(is_client=False).feed(sent)


def test_every_recorded_msgpack_value_of_nomads_agent_is_decoded():
    rows = [row for row in recorded("codec.jsonl") if row["kind"] == "encode"]
    values = [codec.decode(bytes.fromhex("91" + row["hex"]))[0][0] for row in rows]

    assert values == [
        *(TIME, TIME, None, "a" * 31, "a" * 32, "\0\ufffd", None, 127, 128, 10**10),
        *(128, 70_000, -1, None, {}, None, {}, {"A": 2, "B": 1}),
        {"NodeID": "n", "Region": "global"},
    ]


def test_times_are_written_as_an_agent_reads_them():
    accepted = [row["hex"] for row in recorded("codec.jsonl") if row.get("ok")]

    assert codec.encode({"T": Timestamp(parse_rfc3339(TIME))}).hex() in accepted
    assert codec.encode(Timestamp(0)).hex() == "c40f01" + "00" * 12 + "ffff"


@pytest.mark.sweep
@pytest.mark.parametrize(
    "value",
    [
        {1: 2},
        {(1,): 2},
        msgpack.Timestamp(1),
        msgpack.ExtType(1, b""),
        [[{}] * 1000] * 200,
    ],
)
def test_a_msgpack_value_that_no_agent_sends_is_refused(value):
    with pytest.raises(FrameError):
        codec.decode(msgpack.packb(value))
