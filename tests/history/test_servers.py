"""Tests the history on whole replicas, both in virtual time and in a process that is killed."""

import asyncio
import sqlite3
from base64 import b64decode
from contextlib import closing

import pytest
from msgspec.structs import replace

from nodestate.history import recorder
from nodestate.history.file import FILE_NAME
from nodestate.history.reading import Wanted, reading
from nodestate.interfaces import ServerAddress
from nodestate.model.acl import secret_digest
from nodestate.model.command import AskOfMember
from nodestate.model.outcome import IdempotencyKey
from nodestate.storage.encryption import KEYRING_FILE
from tests.build import NODE_ID, SECRET_ID, job_body, key, node_body
from tests.frames import unpacked_frames
from tests.fsm.entries import eligibility
from tests.history.keeping import SHOWN_TABLES
from tests.real_server import running_server
from tests.replication.clusters import (
    in_virtual_time,
    leader_of,
    register,
    running,
    servers,
    with_cluster,
)

ON = {"history_enabled": True, "snapshot_entries": 10, "snapshot_tail_entries": 1}
COPYING_S = 10.0


async def page_of(server):
    async with reading(server.services.history, server.replica) as timeline:
        page, _ = await timeline.page(Wanted(tables=SHOWN_TABLES, count=1000))
    return page


async def write(cluster, numbers):
    leader = await leader_of(cluster)
    for number in numbers:
        await register(leader, key(number))


async def told_alike(cluster):
    """Return the operations that every server tells, from the first index on."""
    await asyncio.sleep(COPYING_S)
    first, *others = pages = [await page_of(one) for one in servers(cluster)]
    assert [(one.gaps, one.begins.index) for one in pages] == [((), 0)] * len(pages)
    assert all(one.entries == first.entries for one in others)
    assert not cluster.errors()
    return [entry.operation for entry in reversed(first.entries)]


@with_cluster(history_enabled=True)
async def test_every_server_packs_its_batches_before_it_writes_them(
    cluster, monkeypatch
):
    monkeypatch.setattr(recorder, "CHUNK_CHANGES", 1)
    await write(cluster, range(3))
    await asyncio.sleep(1.0)

    for one in servers(cluster):
        waiting = one.services.history._queue
        assert len(waiting) >= 3
        assert all(queued.chunk for queued in waiting)


@pytest.mark.slow
@pytest.mark.parametrize("is_wiped", [False, True])
@with_cluster(**ON)
async def test_a_server_that_needs_a_snapshot_gets_the_history_too(
    cluster, follower, is_wiped
):
    await write(cluster, range(3))
    cluster.kill(follower.server_id, has_power_loss=False)
    if is_wiped:
        cluster.wipe(follower.server_id)
    await write(cluster, range(3, 35))

    back = await cluster.start(follower.server_id)

    assert (await told_alike(cluster)).count("node.register") == 35
    assert back.replica.event_buffer.skipped_index > 20


@pytest.mark.slow
@in_virtual_time
async def test_an_added_server_gets_the_same_history_as_its_peers():
    async with running(2, founders=1, **ON) as cluster:
        await write(cluster, range(25))
        config = replace(cluster.configs["server2"], servers=(), join=True)
        cluster.configs["server2"] = config
        await cluster.start("server2")
        address = ServerAddress(config.name, config.peer, config.http)

        await cluster.leader().administration.add_server(address, deadline_s=3.0)

        told = await told_alike(cluster)
        assert told[:27] == ["leader.elect", "version.raise", *["node.register"] * 25]
        assert "member.change" in told[27:]
        assert all(one.time.ns for one in (await page_of(cluster.leader())).entries)


@with_cluster(1, **ON)
async def test_a_request_to_change_a_member_is_recorded_once(leader):
    command = AskOfMember(
        at_ns=leader.clock.now_ns(), note="tired", server_id="server1", asked="lead"
    )
    once = IdempotencyKey("k", bytes(32))

    for _ in range(2):
        await leader.proposer.propose(command, deadline_s=3.0, idempotency=once)

    entries = (await page_of(leader)).entries
    assert [one.reason for one in entries if one.operation == "member.ask"] == ["tired"]


@pytest.mark.slow
@with_cluster(**ON)
async def test_the_gap_from_a_time_with_history_disabled_is_filled_from_peers(
    cluster, follower
):
    name = follower.server_id
    for first, is_enabled in (0, False), (15, True):
        await write(cluster, range(first, first + 15))
        cluster.kill(name, has_power_loss=False)
        cluster.configs[name] = replace(follower.config, history_enabled=is_enabled)
        await cluster.start(name)
        await asyncio.sleep(1.0)

    assert (await told_alike(cluster)).count("node.register") == 30


@with_cluster(1, history_enabled=True)
async def test_writes_that_change_nothing_leave_nothing_in_memory(leader):
    await register(leader, key(1))
    held = len(leader.services.history._changes)

    for number in range(5):
        once = IdempotencyKey(f"key{number}", bytes(32))
        command = eligibility("eligible", key(1))
        await leader.proposer.propose(command, deadline_s=3.0, idempotency=once)

    assert len(leader.replica.state().idempotency_keys) == 5
    assert len(leader.services.history._changes) == held


def unpacked(path):
    """Return all that the chunks of a history file hold, decompressed."""
    with closing(sqlite3.connect(path)) as connection:
        rows = connection.execute("SELECT head, frames FROM chunks").fetchall()
    return b"".join(
        part for row in rows for blob in row for part in unpacked_frames(blob)
    )


@pytest.mark.slow
def test_history_survives_a_kill_unchanged_and_its_file_has_no_secrets(tmp_path):
    with running_server(tmp_path, acl_enabled=True) as server:
        secret = server.put("/v1/acl/bootstrap").json["SecretID"]

        def ask(path, body=None):
            method = "GET" if body is None else "PUT"
            answer = server.ask(method, path, body, {"X-Nomad-Token": secret})
            assert answer.status == 200, answer.text
            return answer

        token = ask("/v1/acl/token", {"Name": "first", "Type": "management"}).json
        ask(f"/v1/acl/token/{token['AccessorID']}", token | {"Name": "second"})
        for name in ("first", "second"):
            ask("/v1/nodes", {"Node": node_body(Name=f"{name}-node")})
            tokens = {"VaultToken": "hvs.vault", "ConsulToken": "consul-token"}
            ask("/v1/jobs", {"Job": job_body(Meta={"a": f"{name}-job"}, **tokens)})
            ask("/v1/var/app", {"Items": {"item-name": "item-value"}})
        ask("/v1/operator/snapshot?all_keys=false")
        ask(f"/v1/node/{NODE_ID}/eligibility", {"Eligibility": "ineligible"})
        path = "/v1/history?kind=node,variable,acl_token&consistent"
        told = ask(path).json["Entries"]
        server.kill()

    with running_server(tmp_path, acl_enabled=True) as server:
        assert ask(path).json["Entries"] == told
        assert len(told) == 8
        assert "history" not in server.log().replace(str(tmp_path), "")

    content = unpacked(tmp_path / "data" / FILE_NAME)
    root_key = (tmp_path / "data" / KEYRING_FILE).read_bytes()
    texts = [secret, token["SecretID"], SECRET_ID, *tokens.values(), "item-"]
    hidden = [
        *map(str.encode, texts),
        *map(secret_digest, texts[:3]),
        b64decode(root_key),
    ]
    assert [one for one in hidden if one in content] == []
    assert all(one in content for one in (b"first-node", b"first-job", b"Ciphertext"))
    assert b"Ciphertext\xc4\x00" in content  # empty
