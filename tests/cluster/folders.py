"""Helpers for tests that damage a real server's data directory and follow its error's advice."""

import http.client
import json
import re
import shlex
import subprocess
from contextlib import contextmanager, suppress

from tests.real_server import RealServer, ServerEndedError

SETTINGS = {
    "segment_bytes": 64 << 10,
    "election_timeout_s_min": 0.05,
    "election_timeout_s_max": 0.1,
    "raft_heartbeat_s": 0.01,
    # The short elections above must not make a busy machine's reads fail.
    "read_staleness_max_s": 30,
    "propose_timeout_s": 30,
}


@contextmanager
def serving(place):
    with RealServer(place, **SETTINGS) as server:
        yield server.wait_until_serving()


def register(server, name, **meta):
    node = {"External": True, "Name": name, "Meta": meta}
    answer = server.put("/v1/nodes", {"Node": node})
    assert answer.status == 200, answer.text


def try_to_register(server, name):
    """Register a node on a server that may have died; return `{name}` only if acknowledged."""
    with suppress(OSError, http.client.HTTPException):
        register(server, name)
        return {name}
    return set()


def node_names(server):
    return {one["Name"] for one in server.get("/v1/nodes").json}


def contents(folder):
    return {one.name: one.read_bytes() for one in folder.iterdir()}


def refusal_in(ended):
    """Return the error and the advice of a server that did not start."""
    assert "Traceback" not in ended.log
    last = json.loads(ended.log.splitlines()[-1])
    assert last["event"] == "server failed"
    return f"{last['error']}. {last.get('advice', '')}"


def refusal_of(place):
    try:
        RealServer(place, **SETTINGS).stop()
    except ServerEndedError as ended:
        return refusal_in(ended)
    raise AssertionError("the server has started")


def follow_import_advice(place, refusal):
    assert "add .old to the name of each data directory" in refusal
    (place / "data").rename(place / "data.old")
    words = shlex.split(re.search(r"`\((.*)\)`", refusal)[1])
    _, folder, _, *command = words
    subprocess.run(command, cwd=folder, check=True, capture_output=True)
