"""Tests that a root key which may have left the servers unsealed opens no later backup."""

import asyncio

import aiohttp
import pytest
from msgspec.structs import replace

from nodestate.client import Client
from nodestate.errors import NodestateError, NoLeaderError
from nodestate.formats.sealing import new_key_pair
from nodestate.fsm.variables import newest_root_key, open_keys_in_use
from nodestate.model.command import RotateRootKey
from nodestate.model.versions import OPEN_KEYS_VERSION
from nodestate.replication import sealed_keys
from nodestate.replication.sealed_keys import ROTATION_S_MAX, wait_for_rotation
from nodestate.server.api.endpoints.snapshots import STILL_OPEN
from nodestate.server.calls import open_keys
from nodestate.server.leader import housekeeping
from nodestate.takeover.reading import read_snapshot
from nodestate.wire.problems import NO_LEADER
from tests.replication.clusters import all_know_the_leader, until, with_cluster
from tests.replication.test_root_keys import (
    followers,
    key_ids,
    lose_and_block_keyring,
    write,
)
from tests.server.in_process import serving
from tests.waiting import soon

PUBLIC, _ = new_key_pair()
SEALED = {"backup_public_keys": (PUBLIC,)}
ACLS = {"acl_enabled": True}
NO_KEYS = {"backup_public_keys": ()}


async def restart(cluster, *names, **settings):
    """Restart these servers, or all, with other settings, and let the cluster come to rest."""
    names = names or list(cluster.configs)
    for name in names:
        cluster.kill(name, has_power_loss=False)
        cluster.configs[name] = replace(cluster.configs[name], **settings)
    for name in names:
        server = await cluster.start(name)
        server.spawner.spawn(open_keys.run(server.services), name="open keys")
    await until(lambda: all_know_the_leader(cluster))
    await asyncio.sleep(5)


async def with_variable(cluster, **settings):
    await restart(cluster, **settings)
    await write(cluster.leader())
    await asyncio.sleep(5)


def state(cluster):
    return cluster.leader().replica.state()


def rotations(cluster):
    return len(state(cluster).root_keys) - 1


@pytest.mark.slow
@pytest.mark.parametrize("change", [SEALED, ACLS, SEALED | ACLS], ids=list)
@with_cluster()
async def test_a_cluster_that_closes_rotates_once_and_in_full(cluster, change):
    await with_variable(cluster)
    (old,) = state(cluster).root_keys.values()

    await restart(cluster, **change)
    await restart(cluster)

    active = newest_root_key(state(cluster))
    assert (rotations(cluster), active.is_open) == (1, False)
    assert state(cluster).root_keys[old.key_id].is_rekeying
    assert key_ids(cluster, "server1") == {old.key_id, active.key_id}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "after"),
    [({}, {}), (SEALED, ACLS), (ACLS, SEALED), ({}, NO_KEYS), ({}, NO_KEYS | ACLS)],
    ids=["open", "sealed, ACLs", "ACLs, sealed", "no keys", "no keys and ACLs"],
)
@with_cluster()
async def test_no_other_cluster_rotates_by_itself(cluster, before, after):
    await with_variable(cluster, **before)

    await restart(cluster, **after)

    assert rotations(cluster) == 0
    assert bool(open_keys_in_use(state(cluster))) is not bool(before)


@pytest.mark.slow
@with_cluster()
async def test_servers_with_and_without_a_public_key_do_not_take_turns(cluster):
    await with_variable(cluster)
    sealing, plain = followers(cluster)

    await restart(cluster, sealing, **SEALED)
    assert rotations(cluster) == 1

    backend = cluster.servers[plain].services
    cipher = await backend.keyring.cipher_for_rotation(3.0)
    by_hand = RotateRootKey(at_ns=backend.clock.now_ns(), key_id=cipher.key_id)
    await backend.proposer.propose(by_hand, deadline_s=3.0)
    await restart(cluster)
    assert rotations(cluster) == 2

    await open_keys.note_open(cluster.servers[plain].services, [cipher.key_id])
    await asyncio.sleep(5)
    assert rotations(cluster) == 3


@pytest.mark.slow
@with_cluster(version=OPEN_KEYS_VERSION - 1)
async def test_no_key_is_marked_while_a_server_may_be_of_the_last_release(cluster):
    await with_variable(cluster)

    assert newest_root_key(state(cluster)).is_open is None


@pytest.mark.slow
@with_cluster()
async def test_a_backup_waits_only_a_while_for_a_variable_that_keeps_its_key(cluster):
    await with_variable(cluster)
    await restart(
        cluster, **SEALED
    )  # these servers have no service that encrypts again
    began_s = cluster.loop.time()

    await wait_for_rotation(cluster.leader().replica, cluster.configs["server1"])

    assert cluster.loop.time() - began_s == pytest.approx(ROTATION_S_MAX)


@pytest.mark.slow
@with_cluster()
async def test_a_rotation_that_the_disks_refuse_is_retried_with_the_same_key(cluster):
    await with_variable(cluster)
    mends = [lose_and_block_keyring(cluster, name) for name in followers(cluster)]

    await restart(cluster, cluster.leader().server_id, **SEALED)
    await asyncio.sleep(30)
    for mend in mends:
        mend()
    await asyncio.sleep(10)

    assert rotations(cluster) == 1
    assert key_ids(cluster, "server1") == state(cluster).root_keys.keys()


@pytest.fixture
def late_rotation(monkeypatch):
    """Hold back every rotation until a backup waits for it."""
    is_awaited, rotate = asyncio.Event(), open_keys._rotate

    def in_use(state):
        if keys := open_keys_in_use(state):
            is_awaited.set()
        return keys

    async def rotate_late(*arguments, **options):
        await is_awaited.wait()
        await rotate(*arguments, **options)

    monkeypatch.setattr(sealed_keys, "open_keys_in_use", in_use)
    monkeypatch.setattr(open_keys, "_rotate", rotate_late)


@pytest.mark.slow
@pytest.mark.usefixtures("late_rotation")
@pytest.mark.parametrize("change", [SEALED, ACLS], ids=list)
async def test_the_first_scheduled_backup_waits_for_the_rotation(tmp_path, change):
    early, folder = tmp_path / "early.snap", tmp_path / "backups"
    async with serving(tmp_path, {}) as config, Client(config.http) as client:
        await client.variables.put("db", {"password": "secret"})
        await save(client, early)
    async with serving(tmp_path, change | {"backup_dir": str(folder)}):
        await soon(lambda: any(folder.glob("*.snap")))

    assert not opens(early, min(folder.glob("*.snap")))


@pytest.mark.slow
async def test_a_key_that_cannot_be_marked_does_not_leave(tmp_path, monkeypatch):
    async def propose(_backend, _command):
        raise NoLeaderError(NO_LEADER)

    monkeypatch.setattr(open_keys, "_propose", propose)
    async with serving(tmp_path, {}) as config, Client(config.http) as client:
        await client.variables.put("db", {"password": "secret"})
        url = f"http://{config.http}/v1/operator/snapshot?stale"
        async with aiohttp.request("GET", url) as reply:
            assert reply.status == 503
            assert "-public-key or -keyring" in await reply.text()
        await client.operator.save_snapshot(lambda _: None, keyring=lambda _: None)


def opens(early, later):
    """Say whether a key of the snapshot `early` encrypts a variable of the snapshot `later`."""
    first, second = (
        read_snapshot(x, opens_variables=False).state for x in (early, later)
    )
    return any(one.key_id in first.root_keys for one in second.variables.values())


async def save(client, path):
    with path.open("wb") as file:
        await client.operator.save_snapshot(file.write)


@pytest.mark.slow
@pytest.mark.usefixtures("late_rotation")
async def test_an_early_snapshot_does_not_open_a_later_sealed_one(tmp_path):
    early, sealed = tmp_path / "early.snap", tmp_path / "sealed.snap"
    async with serving(tmp_path, {}) as config, Client(config.http) as client:
        await client.variables.put("harmless", {"a": "b"})
        await save(client, early)
        await client.variables.put("db", {"password": "secret"})
    async with serving(tmp_path, SEALED) as config, Client(config.http) as client:
        await save(client, sealed)
    async with serving(tmp_path / "thief", {}) as config, Client(config.http) as client:
        for path in early, sealed:
            await client.operator.restore_snapshot(
                path, same_cluster=False, all_keys=False
            )

        with pytest.raises(NodestateError, match="no server within reach has"):
            await client.variables.read("db")


async def unmarked_file(tmp_path, monkeypatch, version):
    """Return a snapshot with its keys unsealed, whose state has this version and no mark."""
    path = tmp_path / "early.snap"
    with monkeypatch.context() as patch:
        patch.setattr(housekeeping, "LATEST_VERSION", version)
        patch.setattr(open_keys, "OPEN_KEYS_VERSION", version + 1)
        async with serving(tmp_path, {}) as config, Client(config.http) as client:
            await client.variables.put("db", {"password": "secret"})
            await save(client, path)
    return path


@pytest.mark.slow
@pytest.mark.parametrize("version", [OPEN_KEYS_VERSION - 1, OPEN_KEYS_VERSION])
async def test_the_keys_of_an_unsealed_file_are_rotated_once_where_it_is_loaded(
    tmp_path, monkeypatch, version
):
    path = await unmarked_file(tmp_path, monkeypatch, version)

    assert open_keys_in_use(read_snapshot(path).state)
    async with serving(tmp_path / "b", SEALED) as config, Client(config.http) as client:
        for _ in range(2):  # the second request is replayed
            await client.operator.restore_snapshot(
                path, same_cluster=False, idempotency_key="once"
            )
        await save(client, tmp_path / "sealed.snap")  # waits for the rotation

        assert len(await client.variables.root_keys()) == 2
    assert not opens(path, tmp_path / "sealed.snap")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "is_warned"),
    [(NO_KEYS, True), (SEALED, False), ({}, False)],
    ids=["no keys", "sealed", "open"],
)
async def test_a_restore_warns_of_an_unsealed_key_that_it_cannot_mark_or_rotate(
    tmp_path, monkeypatch, settings, is_warned
):
    path = await unmarked_file(tmp_path, monkeypatch, OPEN_KEYS_VERSION - 1)

    async with serving(tmp_path / "b", settings) as config:
        url = f"http://{config.http}/v1/operator/snapshot?same_cluster=false"
        async with aiohttp.request("PUT", url, data=path.read_bytes()) as reply:
            assert reply.status == 200
            assert any(STILL_OPEN in x for x in reply.headers.values()) is is_warned


@pytest.mark.slow
async def test_without_keys_in_backups_doctor_advises_the_rotation(tmp_path):
    async def is_advised(client):
        report = await client.status.doctor()
        return "open-root-key" in {one.check for one in report.findings}

    async with serving(tmp_path, {}) as config, Client(config.http) as client:
        await client.variables.put("db", {"password": "secret"})
        await save(client, tmp_path / "early.snap")
        assert not await is_advised(client)
    async with serving(tmp_path, NO_KEYS) as config, Client(config.http) as client:
        await client.variables.read("db")
        assert await is_advised(client)
        await client.variables.rotate_root_key(full=True)
        assert not await is_advised(client)
