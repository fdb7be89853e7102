"""Tests the scheduled backups of a whole server in this process. The tests control
the backups' clock.
"""

import asyncio
import contextlib
import errno
import os
import random
import shutil
import stat
import subprocess
import threading
from pathlib import Path
from types import SimpleNamespace

import aiohttp
import pytest
import structlog
from msgspec.structs import replace
from pyrage import x25519

from nodestate.cli.cluster import importing
from nodestate.cli.cluster.snapshot_files import read_sealed_keys, read_snapshot_file
from nodestate.client import Client
from nodestate.config.sources import load_config
from nodestate.errors import ConfigError, NoLeaderError, SnapshotError
from nodestate.formats.sealing import unseal
from nodestate.local.probe import open_session, wait_for_leader
from nodestate.local.processes import lay_out
from nodestate.model.versions import LATEST_VERSION
from nodestate.replication import backups as schedule
from nodestate.replication.backups import RETRY_S, Backups
from nodestate.server import server
from nodestate.server.calls import open_keys
from nodestate.storage import backups as directory
from nodestate.storage.encryption import KEYRING_FILE, Cipher
from nodestate.system.logs import LogFeed
from nodestate.system.metrics import MetricsRegistry
from tests.build import job_body, node_body
from tests.cli.conftest import run_command
from tests.cli.test_snapshots import META
from tests.cluster.running import STEADY
from tests.server.api.restoring import file_of
from tests.server.test_server import QUICK, STARTED_S_MAX, RunningServer, quick_config
from tests.systems import failing_directory_syncs
from tests.waiting import soon

HOUR_S = 3600
ITEMS = {"password": "hunter2"}


class Rig:
    """A leading server, whose backups are saved when the test says so."""

    def __init__(self, replica, client, url, config, path):
        self.url = url
        self.replica, self.client, self.path = replica, client, path
        self.config = replace(
            config, backup_dir=str(path), backup_files_max=2, backup_public_keys=()
        )
        self.now_s = 1_800_000_000
        self.restart()

    def restart(self, **settings):
        self.metrics, self.log = MetricsRegistry(), structlog.testing.CapturingLogger()
        self.backups = Backups(
            self.replica,
            config=replace(self.config, **settings),
            clock=SimpleNamespace(
                now_ns=lambda: self.now_s * 10**9, monotonic_s=lambda: self.now_s
            ),
            metrics=self.metrics,
            logger=self.log,
        )

    async def after(self, seconds):
        self.now_s += seconds
        return await self.backups.save_if_due()

    def files(self):
        return sorted(self.path.iterdir())

    def gauge(self, name):
        gauges = {one.name: one.value for one in self.metrics.summary(0).gauges}
        return gauges[f"nodestate_backup_{name}"]


@pytest.fixture(autouse=True)
def _without_marks():
    """Only the backups get a public key here. The server would mark its key, and never rotate it."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(open_keys, "OPEN_KEYS_VERSION", LATEST_VERSION + 1)
        yield


@pytest.fixture
async def rig(tmp_path, request):
    """With the parameter `True`, the server has ACLs, and no variable."""
    has_acls = getattr(request, "param", False)
    config = quick_config(
        tmp_path, formation_wait_s=0, backup_free_bytes_min=1000, acl_enabled=has_acls
    )
    async with asyncio.TaskGroup() as group:
        running = server.Server(config, server.TaskSpawner(group), LogFeed())
        try:
            url = f"http://{await running.start()}"
            async with Client(url) as client:
                if has_acls:
                    await soon(running.replica.is_caught_up)
                else:
                    await client.variables.put("app/db", ITEMS)
                yield Rig(running.replica, client, url, config, tmp_path / "backups")
        finally:
            await running.stop()


async def test_backups_come_at_the_interval_and_the_newest_stay(rig):
    assert await rig.after(0) == 60
    (first,) = rig.files()
    assert (await rig.after(600), rig.gauge("age_seconds")) == (60, 600)
    assert (await rig.after(2999), rig.files()) == (1, [first])
    await rig.after(1)
    await rig.client.variables.put("app/new", ITEMS)
    await rig.after(HOUR_S)

    assert first not in rig.files()
    assert [len(read_snapshot_file(one).state.variables) for one in rig.files()] == [
        1,
        2,
    ]
    modes = [stat.S_IMODE(one.stat().st_mode) for one in (rig.path, *rig.files())]
    assert modes == [0o700, 0o600, 0o600]
    assert [rig.gauge(one) for one in ("files", "failing", "age_seconds")] == [2, 0, 0]


@pytest.mark.slow
@pytest.mark.parametrize("rig", [True], indirect=True)
async def test_the_first_record_of_a_kind_is_saved_early_and_displaces_no_backup(rig):
    await rig.after(0)
    token = (await rig.client.acl.bootstrap()).secret_id
    await rig.after(60)
    async with Client(rig.url, token=token) as admin:
        await admin.jobs.register(job_body())
        rig.restart()
        await rig.after(60)
        await admin.variables.put("app/db", ITEMS)
        await rig.after(60)
        await admin.agents.register(node_body())
        await rig.after(60)
    await rig.after(60)

    saved = [read_snapshot_file(one).contents() for one in rig.files()]
    kinds = ("Tokens", "Jobs", "Variables", "Nodes")
    assert [sum(one[kind] for kind in kinds) for one in saved] == [0, 1, 2, 3, 4]
    await rig.after(HOUR_S)
    assert len(rig.files()) == 2


@pytest.mark.slow
async def test_no_early_backup_is_made_for_a_record_kind_that_a_backup_already_has(rig):
    await rig.after(0)
    await rig.client.variables.delete("app/db")
    await rig.after(HOUR_S)
    before = rig.files()

    await rig.client.variables.put("app/new", ITEMS)
    await rig.after(60)
    rig.restart()
    await rig.after(60)

    assert rig.files() == before


@pytest.mark.slow
async def test_early_backups_that_miss_their_record_are_bounded(rig, monkeypatch):
    monkeypatch.setattr(directory, "filled_tables", lambda _: set())

    for _ in range(8):
        await rig.after(60)

    assert len(rig.files()) == 2 + len(schedule.FIRST_TABLES)


async def test_a_restart_keeps_the_schedule_and_removes_an_unfinished_file(rig):
    await rig.after(0)
    (first,) = rig.files()
    first.with_name(f".{first.name}.tmp").write_bytes(b"half")
    rig.restart()

    assert (await rig.after(600), rig.gauge("age_seconds")) == (60, 600)
    assert rig.files() == [first]


async def test_a_backup_dated_in_the_future_delays_no_backup_and_is_pruned(rig):
    await rig.after(1000 * HOUR_S)
    (ahead,) = rig.files()
    await rig.client.variables.put("app/new", ITEMS)

    await rig.after(-1000 * HOUR_S)
    await rig.after(HOUR_S)

    assert (len(rig.files()), ahead.exists()) == (2, False)


@pytest.mark.slow
async def test_no_file_of_an_operator_another_server_or_cluster_is_removed(rig):
    await rig.after(0)
    (first,) = rig.files()
    prefix, _, index = first.name.rsplit("-", 2)
    shutil.copy(first, f"{first}.keep")
    shutil.copy(first, rig.path / first.name.replace("-dev-", "-dev2-"))
    (rig.path / ".notes.tmp").write_text("mine")
    text, link, foreign, pipe = (
        rig.path / f"{prefix}-2020010{day}T000000Z-{index}" for day in range(1, 5)
    )
    text.write_text("no snapshot")
    link.symlink_to(f"{first}.keep")
    meta = replace(META, index=read_snapshot_file(first).meta.index)
    foreign.write_bytes(file_of([], meta))
    os.mkfifo(pipe)
    others = set(rig.files()) - {first}

    for _ in range(3):
        await rig.after(HOUR_S)

    assert others < set(rig.files())
    assert (len(rig.files()), rig.gauge("failing")) == (len(others) + 2, 0)


def flip(path, seed):
    content, rng = bytearray(path.read_bytes()), random.Random(seed)
    content[rng.randrange(len(content))] ^= 1 << rng.randrange(8)
    path.write_bytes(content)
    os.utime(path, (seed, seed))  # the file system's clock may not have moved


@pytest.mark.slow
async def test_a_deleted_backup_is_replaced_within_a_minute(rig):
    wait_s = await rig.after(0)
    shutil.rmtree(rig.path)

    await rig.after(wait_s)

    assert (wait_s, len(rig.files()), rig.gauge("files")) == (60, 1, 1)


@pytest.mark.slow
async def test_a_deleted_backup_does_not_count_without_a_leader(rig, monkeypatch):
    await rig.after(0)
    monkeypatch.setattr(rig.replica, "is_caught_up", lambda: False)
    rig.files()[0].unlink()

    for seconds, count in ((59, 1), (1, 0)):
        await rig.after(seconds)
        assert rig.gauge("files") == count


@pytest.mark.slow
async def test_backups_do_not_count_while_their_volume_is_away(rig, tmp_path):
    rig.path.mkdir()
    rig.restart(backup_dir=str(rig.path / "on a volume"))
    await rig.after(0)

    away = rig.path.rename(tmp_path / "away")
    await rig.after(60)
    assert (rig.gauge("files"), rig.gauge("failing")) == (0, 1)

    away.rename(rig.path)
    await rig.after(60)
    assert (rig.gauge("files"), rig.gauge("failing")) == (1, 0)


@pytest.mark.slow
async def test_a_damaged_backup_is_replaced_and_displaces_no_sound_one(rig):
    await rig.after(0)
    (sound,) = rig.files()
    await rig.after(HOUR_S)
    for seed in range(8):
        await rig.after(60)
        flip(rig.files()[-1], seed)

        await rig.after(60)

        assert read_snapshot_file(rig.files()[-1]).state.variables
        assert (rig.gauge("files"), sound.exists()) == (2, True)
    told = [one.kwargs["file"] for one in rig.log.calls if one.method_name == "warning"]
    assert len(told) == len(set(told)) > 0


@pytest.mark.slow
async def test_an_unchanged_backup_is_not_read_at_every_scan(rig, monkeypatch):
    await rig.after(0)
    await rig.after(60)
    monkeypatch.setattr(directory, "_read_back", raising(KeyError()))

    await rig.after(60)

    assert (rig.gauge("files"), rig.gauge("failing")) == (1, 0)


async def test_a_damaged_snapshot_fails_no_backup_and_no_download(rig):
    saved = await rig.replica.snapshots.save(deadline_s=STARTED_S_MAX)
    path, sent = Path(rig.config.data_dir, saved.name), bytearray()

    flip(path, 1)
    await rig.after(0)
    assert (rig.gauge("files"), rig.gauge("failing")) == (1, 0)

    flip(path, 2)
    await rig.client.operator.save_snapshot(sent.extend, all_keys=False)
    assert read_snapshot_file(path).byte_count == len(sent)
    text = await rig.client.status.metrics_text()
    assert "nodestate_replication_snapshot_damages_total 2" in text


def raising(error):
    def fail(*_, **__):
        raise error

    return fail


def short_of_room(short):
    def usage(path):
        return SimpleNamespace(free=1001 if Path(path).name == short else 1 << 40)

    return lambda _: (shutil, "disk_usage", usage)


FAULTS = {
    "backups has 1001 bytes": short_of_room("backups"),
    "data has 1001 bytes": short_of_room("data"),
    "No space": lambda _: (
        directory,
        "sync_all",
        raising(OSError(errno.ENOSPC, "No space")),
    ),
    "copy is damaged": lambda _: (
        directory,
        "forget_cached",
        lambda descriptor: os.pwrite(descriptor, b"rot", 400),
    ),
    "cut off": lambda replica: (
        replica,
        "wait_until_linearizable",
        raising(NoLeaderError("cut off")),
    ),
    "same state": lambda replica: (replica, "is_in_dispute", lambda: True),
    "KeyError": lambda _: (directory, "_read_back", raising(KeyError())),
}


@pytest.mark.sweep
@pytest.mark.parametrize("fault", FAULTS)
async def test_a_failed_backup_is_reported_keeps_older_backups_and_is_retried(
    rig, monkeypatch, fault
):
    rig.restart(backup_files_max=1)
    await rig.after(0)
    before = rig.files()

    with monkeypatch.context() as patch:
        patch.setattr(*FAULTS[fault](rig.replica))
        assert await rig.after(HOUR_S) == RETRY_S

    assert (rig.files(), rig.gauge("failing")) == (before, 1)
    assert rig.gauge("age_seconds") == HOUR_S
    assert fault in rig.log.calls[-1].kwargs["error"]
    await rig.after(60)
    assert (rig.files() != before, rig.gauge("failing")) == (True, 0)


@pytest.mark.slow
async def test_a_backup_is_abandoned_when_the_disk_fills_during_the_copy(
    rig, monkeypatch
):
    def usage(_):
        return SimpleNamespace(free=0 if any(rig.path.glob(".*")) else 1 << 40)

    monkeypatch.setattr(shutil, "disk_usage", usage)

    await rig.after(0)

    assert (rig.files(), rig.gauge("failing")) == ([], 1)


@pytest.mark.slow
async def test_a_server_that_starts_without_a_leader_shows_its_backups_age(
    rig, monkeypatch
):
    await rig.after(0)
    rig.now_s += HOUR_S
    rig.restart()
    monkeypatch.setattr(rig.replica, "is_caught_up", lambda: False)

    await rig.after(5)

    assert (rig.gauge("age_seconds"), len(rig.files())) == (HOUR_S + 5, 1)


async def test_the_parent_of_the_directory_is_not_made(rig):
    rig.restart(backup_dir=str(rig.path / "on a volume"))

    await rig.after(5)

    assert (rig.path.exists(), rig.gauge("failing")) == (False, 1)
    assert (rig.gauge("age_seconds"), rig.gauge("files")) == (5, 0)


async def test_a_disk_that_hangs_holds_up_no_write_and_no_snapshot(rig, monkeypatch):
    released = threading.Event()
    monkeypatch.setattr(schedule, "STEP_S_MAX", 0.01)
    monkeypatch.setattr(directory, "sync_directory", lambda _: released.wait())
    try:
        assert [await rig.after(0), await rig.after(60)] == [RETRY_S, RETRY_S]
        await rig.client.variables.put("app/new", ITEMS)
        await rig.replica.snapshots.save(deadline_s=STARTED_S_MAX)
    finally:
        released.set()

    assert rig.log.calls[-1].kwargs["error"] == schedule.NO_ANSWER


@pytest.mark.slow
async def test_a_server_saves_a_backup_by_its_settings_alone(tmp_path):
    path = tmp_path / "backups"
    running = RunningServer(
        quick_config(tmp_path, backup_dir=str(path), backup_free_bytes_min=0)
    )
    try:
        url = await running.url()
        async with aiohttp.ClientSession() as session, asyncio.timeout(STARTED_S_MAX):
            text = ""
            while "nodestate_backup_written_total 1" not in text:
                answer = await session.get(f"{url}/v1/metrics?format=prometheus")
                text = await answer.text()
    finally:
        await running.end()

    (file,) = path.iterdir()
    assert read_snapshot_file(file).meta.index > 0


@pytest.mark.slow
async def test_backups_go_on_in_a_shared_directory_after_a_failover(tmp_path):
    path = tmp_path / "backups"
    settings = {"backup_dir": str(path), "backup_interval_s": 1, "backup_files_max": 1}
    files = lay_out(tmp_path, settings={**QUICK, **STEADY, **settings})
    running = {
        one.name: RunningServer(
            load_config(one.config_path, {}, {"data_dir": str(tmp_path / one.name)})
        )
        for one in files
    }

    async def backed_up(name, index):
        def newer():
            files = path.glob(f"backup-{name}-*")
            return [one for one in files if int(one.stem.rpartition("-")[2]) >= index]

        return (await soon(newer))[0]

    try:
        async with open_session() as session, asyncio.timeout(STARTED_S_MAX):
            leader = await wait_for_leader(session, files, within_s=STARTED_S_MAX)
            await backed_up(leader.name, 1)
            await running.pop(leader.name).end()
            files.remove(leader)
            async with Client(files[0].url) as client:
                await client.variables.put("app/db", ITEMS)
                index = (await client.variables.read("app/db")).modify_index
            for name in running:
                assert read_snapshot_file(await backed_up(name, index)).state.variables
    finally:
        for one in running.values():
            await one.end()

    assert list(path.glob(f"backup-{leader.name}-*"))


@pytest.mark.parametrize("inside", ["data", "data/backups", "other/../data"])
def test_backups_are_not_kept_in_the_data_directory(tmp_path, inside):
    with pytest.raises(ConfigError, match=r"backup_dir.*outside of data_dir"):
        quick_config(tmp_path, backup_dir=str(tmp_path / inside))


async def test_a_truncated_snapshot_is_not_saved_as_a_backup(rig):
    saved = await rig.replica.snapshots.save(deadline_s=STARTED_S_MAX)
    os.truncate(Path(rig.config.data_dir, saved.name), saved.byte_count - 1)
    backups = directory.BackupDirectory(rig.config, rig.replica.cluster_id)
    backups.scan()

    with pytest.raises(SnapshotError, match="ends too early"):
        backups.add(saved, rig.now_s, b"")

    assert rig.files() == []


async def test_a_backup_does_not_count_unless_its_name_is_durable(rig):
    saved = await rig.replica.snapshots.save(deadline_s=STARTED_S_MAX)
    backups = directory.BackupDirectory(rig.config, rig.replica.cluster_id)
    backups.scan()

    for later_s in range(3):
        with failing_directory_syncs(), pytest.raises(OSError, match="Input/output"):
            backups.add(saved, rig.now_s + later_s, b"")
        backups.scan()
        assert (backups.files, backups.damaged) == ([], set())
        assert len(rig.files()) == 1
    backups.add(saved, rig.now_s + 3, b"")
    backups.scan()

    assert [one.at_s for one in backups.files] == [rig.now_s + 3]


async def test_a_backup_fails_until_the_name_of_its_new_directory_is_durable(
    rig, tmp_path
):
    saved = await rig.replica.snapshots.save(deadline_s=STARTED_S_MAX)
    config = replace(rig.config, backup_dir=str(tmp_path / "new"))
    backups = directory.BackupDirectory(config, rig.replica.cluster_id)

    with failing_directory_syncs(only=tmp_path):
        with contextlib.suppress(OSError):
            backups.scan()
        backups.scan()
        with pytest.raises(OSError, match="Input/output"):
            backups.add(saved, rig.now_s, b"")
    backups.add(saved, rig.now_s + 1, b"")

    assert len(backups.files) == 1


# Sealed keys

PRIVATE, SECOND, STRANGER = (x25519.Identity.generate() for _ in range(3))
PUBLIC_KEYS = (str(SECOND.to_public()), str(PRIVATE.to_public()))
READERS = ("snapshot verify", "snapshot restore", "import -check")


@pytest.fixture
async def sealed(rig, tmp_path, monkeypatch):
    """A backup with sealed keys; the file `key` opens them."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "key").write_text(f"# public key: {PRIVATE.to_public()}\n{PRIVATE}\n")
    rig.restart(backup_public_keys=PUBLIC_KEYS, backup_files_max=1)
    await rig.after(0)
    return rig.files()[0]


async def operator(line, url=None):
    environment = {"NODESTATE_ADDR": url} if url else {}
    return await asyncio.to_thread(
        run_command, ["operator", *line.split()], environment=environment
    )


async def test_sealed_keys_open_with_the_private_key_and_not_without(sealed):
    inspected = await operator(f"snapshot inspect {sealed}")
    opened = await operator(f"snapshot verify -identity key {sealed}")
    closed = await operator(f"snapshot verify {sealed}")
    refused = await operator(f"import -check {sealed}")

    assert "sealed in the file" in inspected.out
    assert (opened.code, closed.code, refused.code) == (0, 1, 1)
    assert ("-identity" in closed.hint, "-identity" in refused.out) == (True, True)
    root_key = (sealed.parents[1] / "data" / KEYRING_FILE).read_bytes().strip()
    assert root_key not in sealed.read_bytes()


@pytest.mark.slow
async def test_a_backup_has_the_keys_of_peers_from_before_and_after_its_snapshot(
    rig, sealed, monkeypatch
):
    ciphers = [Cipher(bytes([one]) * 32) for one in range(2)]
    keyring, of_peers = SimpleNamespace(), iter(ciphers)

    async def fetch(_):
        keyring.ciphers = [next(of_peers)].copy

    keyring.fetch = fetch
    monkeypatch.setattr(rig.replica, "keyring", keyring)

    await rig.after(HOUR_S)

    opened = unseal(read_sealed_keys(rig.files()[-1]), Path("key"))
    assert opened == b"".join(one.line for one in ciphers)


async def test_a_backup_also_opens_with_the_second_configured_key_pair(
    sealed, tmp_path
):
    (tmp_path / "key").write_text(str(SECOND))

    assert (await operator(f"snapshot verify -identity key {sealed}")).code == 0


async def test_a_keyring_adds_what_the_sealed_keys_lack(rig, sealed, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(rig.replica.keyring, "ciphers", list)
        await rig.after(HOUR_S)
    flags = f"-identity key -keyring data/{KEYRING_FILE} {rig.files()[-1]}"

    for verb in "verify", "restore":
        assert (await operator(f"snapshot {verb} {flags}", rig.url)).code == 0


@pytest.mark.slow
async def test_import_takes_the_keyring_that_the_other_commands_take(rig, sealed):
    await operator("snapshot save -keyring saved plain.snap", rig.url)

    for keys in ("-keyring saved", "-keyring data", "-keystore saved"):
        assert (await operator(f"import -check {keys} plain.snap")).code == 0
    assert "with -keyring" in (await operator("import -check plain.snap")).out


async def test_swapped_keyring_and_identity_files_are_refused_naming_the_right_flag(
    rig, sealed
):
    keyring = f"data/{KEYRING_FILE}"
    for reader in READERS:
        private = await operator(f"{reader} -keyring key {sealed}", rig.url)
        plain = await operator(f"{reader} -identity {keyring} {sealed}", rig.url)

        assert (private.code, "-identity" in private.err) == (1, True), private.err
        assert (plain.code, "-keyring" in plain.err) == (1, True), plain.err
        assert "KEY-1" not in private.err


@pytest.mark.slow
@pytest.mark.parametrize("way", ["import", "restore"])
async def test_a_sealed_backup_and_the_private_key_restore_variables_in_a_new_cluster(
    sealed, tmp_path, monkeypatch, way
):
    # Here the command runs on a thread, which may not set signal handlers.
    monkeypatch.setattr(importing, "interrupted_at_end", contextlib.nullcontext)
    config = quick_config(tmp_path / "new", formation_wait_s=0)
    if way == "import":
        (tmp_path / "new.toml").write_text(
            f'name = "dev"\ndata_dir = "{config.data_dir}"\nsegment_bytes = 65536\n'
            'peer = "127.0.0.1:0"\n'
        )
        ran = await operator(f"import -config new.toml -identity key {sealed}")
    running = RunningServer(config)
    try:
        url = await running.url()
        if way == "restore":
            ran = await operator(f"snapshot restore -identity key {sealed}", url)
        assert ran.code == 0, ran.err
        async with Client(url) as client:
            assert (await client.variables.read("app/db")).items == ITEMS
    finally:
        await running.end()


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize(
    ("content", "said"),
    [
        (str(STRANGER), "sealed for another key"),
        (str(PRIVATE)[:-1], "damaged"),
        (PUBLIC_KEYS[0], "has no line"),
        (None, "cannot be read"),
    ],
    ids=["another", "cut", "public", "missing"],
)
async def test_a_wrong_private_key_is_refused_and_not_shown(rig, sealed, content, said):
    if content is not None:
        (sealed.parents[1] / "wrong").write_text(content)

    for reader in READERS:
        ran = await operator(f"{reader} -identity wrong {sealed}", rig.url)

        assert (ran.code, ran.out, said in ran.err) == (1, "", True), ran.err
        assert "KEY-1" not in ran.err


@pytest.mark.slow
async def test_a_private_key_is_refused_in_place_of_a_file_or_without_sealed_keys(
    rig, sealed
):
    rig.restart()
    await rig.after(HOUR_S)

    for reader in READERS:
        plain = await operator(f"{reader} -identity key {rig.files()[-1]}", rig.url)
        pasted = await operator(f"{reader} -identity {PRIVATE} {sealed}", rig.url)

        assert (plain.code, "has no sealed keys" in plain.err) == (1, True)
        assert (pasted.code, "KEY-1" in pasted.err) == (1, False)


@pytest.mark.parametrize("lack", ["root key", "public key"])
async def test_backups_that_lack_a_key_go_on_but_fail_and_replace_no_whole_backup(
    rig, sealed, monkeypatch, lack
):
    if lack == "root key":
        monkeypatch.setattr(rig.replica.keyring, "ciphers", list)
    else:
        rig.restart(backup_public_keys=None, backup_files_max=1)

    await rig.after(HOUR_S)
    second = rig.files()[-1]
    await rig.after(RETRY_S)
    assert rig.files() == [sealed, second]
    await rig.after(HOUR_S)

    assert (len(rig.files()), sealed.exists(), second.exists()) == (2, True, False)
    assert (rig.gauge("failing"), lack in rig.backups.error()) == (1, True)


async def test_backups_without_a_public_key_fail_only_with_variables(rig):
    rig.restart(backup_public_keys=None)
    assert rig.gauge("failing") == 1

    await rig.client.variables.delete("app/db")
    await rig.after(0)

    assert (len(rig.files()), rig.gauge("failing")) == (1, 0)


async def test_a_server_that_gets_a_public_key_saves_a_whole_backup_at_once(rig):
    await rig.after(0)

    rig.restart(backup_public_keys=PUBLIC_KEYS)
    for _ in range(2):
        await rig.after(RETRY_S)

    assert [bool(read_sealed_keys(one)) for one in rig.files()] == [False, True]


@pytest.mark.parametrize(
    "keys",
    [str(PRIVATE), [str(PRIVATE)], [[str(PRIVATE)]], PUBLIC_KEYS[0][:-1], "\ud800"],
    ids=["private", "in a list", "nested", "cut", "no text"],
)
def test_only_public_keys_are_taken_and_a_private_one_is_not_shown(tmp_path, keys):
    with pytest.raises(ConfigError, match="backup_public_keys") as caught:
        quick_config(tmp_path, backup_dir="backups", backup_public_keys=keys)

    assert "KEY-1" not in str(caught.value)


@pytest.mark.skipif(not shutil.which("age"), reason="needs the program age")
async def test_the_program_age_opens_the_keys_as_the_manual_says(sealed):
    page = Path(__file__).parents[2] / "docs/reference/server.md"
    script = page.read_text().partition("program age -->\n```sh")[2].partition("```")[0]
    shutil.copy(sealed, "backup.snap")
    shutil.copy("key", "backup.key")

    await asyncio.to_thread(subprocess.run, ["sh", "-ec", script], check=True)

    ran = await operator("snapshot verify -keyring backup.keyring backup.snap")
    assert ran.code == 0
