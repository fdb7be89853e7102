"""Tests on real servers that the root key outlives the server that made it, and no file
has a plain value.
"""

import shutil
from base64 import b64decode
from contextlib import ExitStack
from functools import partial

import pytest

from nodestate.client import SyncClient
from nodestate.local.processes import take_free_ports
from nodestate.storage.encryption import KEYRING_FILE
from tests.frames import unpacked_frames
from tests.real_server import RealServer, running_server
from tests.waiting import until

pytestmark = pytest.mark.slow

PATH, VALUE = "/v1/var/app/findable", "correct-horse-battery-staple"
ITEMS = {"name-of-item": VALUE}


def key_of(directory):
    path = directory / "data" / KEYRING_FILE
    return path.read_bytes() if path.exists() else b""


def test_no_file_has_a_variables_plaintext_and_a_restore_needs_the_key(tmp_path):
    old, new = tmp_path / "old", tmp_path / "new"
    settings = {"audit_file": str(old / "audit"), "audit_requests": "all"}
    with running_server(old, log_level="debug", **settings) as server:
        for query in "", "?cas=0", "?cas=x", "?namespace=none":
            headers = {"Idempotency-Key": f"key{query}"}
            server.ask("PUT", PATH + query, {"Items": ITEMS}, headers)
        assert server.get(PATH).json["Items"] == ITEMS
        snapshot = server.get("/v1/operator/snapshot?keyring=true").body
        keyring = server.get("/v1/operator/snapshot/keyring").body
        restore = f"/v1/operator/snapshot?keyring_bytes={len(keyring)}"
        for body, status in (keyring, 400), (keyring + snapshot, 200):
            assert server.put(restore, body).status == status
    (old / "backup.snap").write_bytes(snapshot)
    key = key_of(old)
    assert keyring == key

    files = {one.name: plain(one) for one in old.rglob("*") if one.is_file()}
    del files[KEYRING_FILE]
    with_path = {name.split("-")[0] for name in files if b"findable" in files[name]}
    assert with_path >= {"journal", "snapshot", "backup.snap", "events", "audit"}
    for secret in VALUE.encode(), b"name-of-item", key.strip(), b64decode(key):
        assert [name for name in files if secret in files[name]] == []

    with running_server(new) as server:
        assert server.put("/v1/operator/snapshot", snapshot).status == 200
        lost = server.get(PATH)
        assert (lost.status, KEYRING_FILE in lost.text) == (503, True)
        until(lambda: "root keys are missing" in server.log())

        (new / "data" / KEYRING_FILE).write_bytes(key)

        assert server.get(PATH).json["Items"] == ITEMS


def test_a_key_file_without_a_usable_key_lets_no_open_key_out(tmp_path):
    (tmp_path / "backup.pub").write_text("age1damaged")

    with running_server(tmp_path) as server:
        server.put(PATH, {"Items": ITEMS})

        assert server.get("/v1/operator/snapshot").status == 412


def plain(path):
    """Return a file's bytes, and behind them those of every compressed part in it."""
    content = path.read_bytes()
    return content + b"".join(unpacked_frames(content))


def test_the_key_reaches_servers_that_join_or_were_wiped(tmp_path):
    ports = iter(take_free_ports(6))
    places = {
        name: {key: f"127.0.0.1:{next(ports)}" for key in ("http", "peer")}
        for name in "abc"
    }
    with ExitStack() as stack:

        def start(name):
            settings = places[name] | {"name": name, "join": name != "a"}
            return stack.enter_context(RealServer(tmp_path / name, **settings))

        first = start("a").wait_until_serving()
        client = stack.enter_context(SyncClient(first.address))
        client.variables.put("app/findable", ITEMS)
        key, servers = key_of(tmp_path / "a"), {}
        for name in "bc":
            servers[name] = start(name)
            peer, http = places[name]["peer"], places[name]["http"]
            # Adding c is refused while the leader's promotion of b is not committed.
            until(partial(client.operator.add_peer, name, address=peer, http=http))
            until(lambda name=name: key_of(tmp_path / name) == key)

        servers["c"].kill()
        shutil.rmtree(tmp_path / "c")
        wiped = start("c")
        until(lambda: key_of(tmp_path / "c") == key)
        until(lambda: wiped.get("/v1/vars?stale").status == 200)
        first.kill()
        servers["b"].kill()

        assert wiped.get(f"{PATH}?stale").json["Items"] == ITEMS
