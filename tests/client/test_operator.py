"""Tests the client's calls for cluster members, snapshots and health."""

import base64
import gzip
import hashlib
import random

import pytest

from nodestate.client import ONCE, Client
from nodestate.errors import OutcomeUnknownError, ResponseError, UnreachableError
from nodestate.wire.operator import PartHealth
from tests.scripted_server import Answer
from tests.server.api.restoring import digest_of, file_of

SNAPSHOT = "/v1/operator/snapshot"


async def test_a_removal_whose_answer_is_lost_may_have_happened(hanging_up):
    address, asked = hanging_up
    async with Client(address, retries=ONCE) as client:
        with pytest.raises(OutcomeUnknownError, match="it may have happened"):
            await client.operator.remove_peer(server_id="server3")

    assert set(asked) == {b"DELETE"}


async def test_a_broken_snapshot_download_raises_unreachable(hanging_up):
    address, _ = hanging_up
    async with Client(address, retries=ONCE) as client:
        with pytest.raises(UnreachableError, match="GET http://127"):
            await client.operator.save_snapshot(lambda piece: None)


async def test_a_snapshot_arrives_in_pieces_and_is_checked(scripted, client):
    content = file_of([random.Random(1).randbytes(1_000_000)])
    digest = base64.b64encode(hashlib.sha256(content).digest()).decode()
    wrong, right = {"Digest": digest}, {"Digest": f"sha-256={digest}"}
    scripted.on(SNAPSHOT, Answer(content, headers=wrong))
    pieces = []

    with pytest.raises(ResponseError, match="not what the server says"):
        await client.operator.save_snapshot(pieces.append)

    assert b"".join(pieces) == content
    assert len(pieces) > 1
    scripted.on(SNAPSHOT, Answer(content, index=7, headers=right))

    sent = await client.operator.save_snapshot(lambda piece: None, stale=True)

    assert (sent.index, sent.byte_count) == (7, len(content))
    assert sent.sha256 == hashlib.sha256(content).hexdigest()
    assert scripted.queries(SNAPSHOT) == [{}, {"stale": "true"}]


async def test_a_damaged_snapshot_is_refused_despite_its_digest(scripted, client):
    sound = file_of([b"state"])
    flipped = [
        sound[:at] + bytes([sound[at] ^ 1 << at % 8]) + sound[at + 1 :]
        for at in range(0, len(sound), 7)
    ]
    for content in (*flipped, b"", sound[:-1], sound + b"\0", bytes(len(sound))):
        scripted.on(SNAPSHOT, Answer(content, headers={"Digest": digest_of(content)}))

        with pytest.raises(ResponseError, match="snapshot is damaged"):
            await client.operator.save_snapshot(lambda piece: None)


async def test_an_archive_of_nomad_is_saved(scripted, client):
    content, saved = gzip.compress(b"state"), bytearray()
    scripted.on(SNAPSHOT, Answer(content, headers={"Digest": digest_of(content)}))

    await client.operator.save_snapshot(saved.extend)

    assert saved == content


async def test_a_snapshot_is_sent_with_its_digest(scripted, client, tmp_path):
    content = bytes(range(256)) * 3000
    path = tmp_path / "backup.snap"
    path.write_bytes(content)
    scripted.on(SNAPSHOT, Answer(b"", index=99))

    index = await client.operator.restore_snapshot(path)
    await client.operator.restore_snapshot(path, force=True, idempotency_key="k")

    assert index == 99
    first, second = scripted.asked
    assert (first.method, first.body, first.query) == ("POST", content, {})
    digest = base64.b64encode(hashlib.sha256(content).digest()).decode()
    assert first.headers["Digest"] == f"sha-256={digest}"
    assert first.headers["Idempotency-Key"] not in {"", "k"}
    assert second.query == {"force": "true"}
    assert second.headers["Idempotency-Key"] == "k"


# Servers about themselves.


@pytest.mark.parametrize("status", [200, 500])
async def test_an_unhealthy_agent_is_returned_as_a_value_and_not_raised(
    scripted, client, status
):
    health = {"server": {"ok": status == 200, "message": "no leader"}}
    scripted.on("/v1/agent/health", Answer(health, status))

    assert await client.status.health() == PartHealth(status == 200, "no leader")


async def test_a_404_from_the_health_endpoint_is_raised(client):
    with pytest.raises(ResponseError, match="404"):
        await client.status.health()


async def test_members_agent_info_and_metrics_are_read(scripted, client):
    members = [{"Name": "s1.global", "Addr": "127.0.0.1", "Tags": {"port": "4647"}}]
    scripted.on("/v1/agent/members", Answer({"ServerDC": "dc1", "Members": members}))
    scripted.on("/v1/agent/self", Answer({"stats": {}}))
    scripted.on("/v1/metrics", Answer({"Gauges": []}), Answer("a 1\n"))

    listed = await client.status.members()
    assert listed.server_dc == "dc1"
    assert listed.members[0].tags == {"port": "4647"}
    assert await client.status.agent() == {"stats": {}}
    assert await client.status.metrics() == {"Gauges": []}
    assert await client.status.metrics_text() == "a 1\n"
