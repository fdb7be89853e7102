"""`monitor`."""

import base64
import json

from tests.scripted_server import Answer

PATH = "/v1/agent/monitor"


def frame(data):
    shown = {"Offset": 0, "Data": base64.b64encode(data).decode(), "FileEvent": "log"}
    return json.dumps(shown).encode() + b"\n"


async def test_lines_are_shown_whole_however_they_arrive(scripted, run):
    text = "first ä\nsecond\n".encode()
    scripted.on(PATH, Answer(b"{}\n" + frame(text[:7]) + b"{}\n" + frame(text[7:])))

    ran = await run("monitor -log-level warn -json -server-id leader")

    assert (ran.code, ran.out, ran.err) == (0, "first ä\nsecond\n", "")
    assert scripted.queries(PATH) == [
        {"log_level": "warn", "log_json": "true", "server_id": "leader"}
    ]
