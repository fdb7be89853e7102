"""Tests how the root keys of variables reach a majority of servers, and the
servers that lack them.
"""

import asyncio
import threading
from contextlib import closing

import pytest
from msgspec.structs import replace

from nodestate.errors import JournalError, NoLeaderError, OutcomeUnknownError
from nodestate.replication.keyring import Keyring, Members
from nodestate.storage.disk import SystemDisk
from nodestate.storage.encryption import KEYRING_FILE, Cipher
from nodestate.wire.problems import ProblemError
from tests.fakes import FakeClock, FakeReplica, no_leader, settle
from tests.fsm.pooling import put_variable
from tests.server.api.conftest import MemoryDisk, logger_into
from tests.systems import failing_directory_syncs

ITEMS = {"password": "secret"}


class Servers:
    """Three keyrings beside one state."""

    def __init__(self):
        self.replica, self.logs = FakeReplica(), []
        self.keyrings, self.disks, self.down = {}, {}, set()
        self.silent = set()
        self.asked = []
        self.clock = FakeClock()
        self.gate = asyncio.Event()
        self.gate.set()
        self.membership_index = 1
        for name in "abc":
            self.wipe(name)

    def wipe(self, name):
        self.disks[name] = MemoryDisk()
        self.restart(name)

    def restart(self, name):
        self.keyrings[name] = Keyring(
            name,
            disk=self.disks[name],
            view=self.replica,
            members=self.members,
            clock=self.clock,
            ask_peer=self.ask,
            ask_leader=no_leader,
            logger=logger_into(self.logs),
        )

    def members(self):
        return Members(
            self.membership_index, tuple(self.keyrings), tuple(self.keyrings)
        )

    async def ask(self, name, keys, *, deadline_s):
        self.asked.append(name)
        await asyncio.sleep(0)
        if name in self.silent:
            await asyncio.Event().wait()
        if name in self.down:
            raise NoLeaderError("not connected")
        theirs = await self.keyrings[name].answer(keys)
        await self.gate.wait()
        return theirs

    async def write(self, name, path="p"):
        cipher = await self.keyrings[name].cipher_for_writing()
        variable = cipher.encrypt(("default", path), ITEMS)
        self.replica.apply(replace(put_variable(path), variable=variable))
        return variable

    def files(self):
        return [disk.read_file(KEYRING_FILE) for disk in self.disks.values()]


@pytest.fixture
def servers():
    return Servers()


async def test_a_key_encrypts_nothing_until_a_majority_has_it_on_disk(servers):
    servers.down = {"b", "c"}
    with pytest.raises(NoLeaderError):
        await servers.write("a")

    servers.down = {"c"}
    variable = await servers.write("a")
    servers.down = {"a"}
    servers.restart("b")

    assert await servers.keyrings["c"].decrypt(variable) == ITEMS


async def test_another_server_reuses_a_key_that_no_variable_uses_yet(servers):
    first = await servers.keyrings["a"].cipher_for_writing()

    await servers.write("b")

    assert servers.files() == [first.line] * 3


async def test_a_membership_change_requires_a_majority_to_confirm_the_key_again(
    servers,
):
    keyring = servers.keyrings["a"]
    cipher = await keyring.cipher_for_writing()
    servers.down = {"b", "c"}
    await keyring.confirm(cipher, 0.0)

    servers.membership_index += 1
    servers.wipe("b")

    with pytest.raises(OutcomeUnknownError):
        await keyring.confirm(cipher, 0.0)
    servers.down = {"c"}
    await keyring.confirm(cipher, 0.0)
    assert servers.files()[1] == cipher.line


async def test_a_key_made_during_a_membership_change_reaches_the_new_member(servers):
    await servers.write("a")
    newer = Cipher(bytes(32))

    await asyncio.gather(
        servers.keyrings["a"].hand_on(["c"]), servers.keyrings["a"].answer(newer.line)
    )

    assert newer.line in servers.files()[2]


async def test_concurrent_first_variables_can_be_decrypted_by_each_server_alone(
    servers,
):
    variables = await asyncio.gather(*(servers.write(name, name) for name in "abc"))
    servers.down = set("abc")

    for keyring in servers.keyrings.values():
        assert [await keyring.decrypt(one) for one in variables] == [ITEMS] * 3


async def test_a_wiped_server_fetches_the_key_without_being_asked(servers):
    await servers.write("a")
    servers.wipe("c")
    assert servers.keyrings["c"].missing_key_ids()

    running = asyncio.create_task(servers.keyrings["c"].run(servers.replica.watch))
    await settle()
    running.cancel()

    assert servers.files() == [servers.files()[0]] * 3
    assert servers.keyrings["c"].missing_key_ids() == []


async def test_a_fetched_key_is_used_without_waiting_for_a_silent_peer(servers):
    variable = await servers.write("a")
    servers.wipe("c")
    servers.silent = {"b"}

    reading = asyncio.create_task(servers.keyrings["c"].decrypt(variable))
    await settle()

    assert reading.result() == ITEMS


async def test_a_missing_key_is_logged_once(servers):
    variable = await servers.write("a")
    servers.wipe("c")
    servers.down = {"a", "b"}
    servers.logs.clear()

    running = asyncio.create_task(servers.keyrings["c"].run(servers.replica.watch))
    for path in "xyz":
        servers.replica.apply(
            replace(put_variable(path), variable=replace(variable, path=path))
        )
        await servers.clock.step(1.0)
    running.cancel()

    assert [(line["event"], line["key_ids"]) for line in servers.logs] == [
        ("root keys are missing", [variable.key_id])
    ]


async def test_a_damaged_key_is_not_used_but_fetched_again(servers):
    first = await servers.write("a")
    line = servers.files()[0]
    servers.disks["a"].replace_file(KEYRING_FILE, line[:5] + line[5:].swapcase() + b"?")
    servers.restart("a")

    second = await servers.write("a")

    assert second.key_id == first.key_id
    assert line in servers.files()[0].splitlines(keepends=True)


async def test_a_keyring_restored_on_one_server_lets_a_peer_decrypt_variables(servers):
    variable = await servers.write("a")
    backup = servers.files()[0]
    for name in "abc":
        servers.wipe(name)
    with pytest.raises(ProblemError, match=variable.key_id):
        await servers.keyrings["b"].decrypt(variable)
    newer = await servers.write("a", "other")

    servers.disks["a"].replace_file(KEYRING_FILE, backup.replace(b"\n", b"\r\n"))

    assert await servers.keyrings["b"].decrypt(variable) == ITEMS
    assert newer.key_id != variable.key_id
    assert [len(content.split()) for content in servers.files()[:2]] == [2, 2]


async def test_a_failing_disk_is_logged_once(servers, monkeypatch):
    def fail(_):
        raise JournalError("input/output error")

    monkeypatch.setattr(servers.disks["a"], "read_file", fail)

    for _ in range(3):
        await servers.keyrings["a"].mend_file()

    assert [line["event"] for line in servers.logs] == ["keyring is unusable"]


OLD_KEY, NEW_KEY = Cipher(b"o" * 32).line, Cipher(b"n" * 32).line


@pytest.fixture
def real_disk(servers, tmp_path):
    """Give server "a" a real directory."""
    with closing(SystemDisk(tmp_path)) as disk:
        disk.lock()
        servers.disks["a"] = disk
        servers.restart("a")
        yield disk


@pytest.mark.usefixtures("real_disk")
async def test_no_variable_is_written_until_the_keyrings_directory_is_synced(servers):
    servers.keyrings = {"a": servers.keyrings["a"]}

    with failing_directory_syncs():
        for _ in range(3):
            with pytest.raises(ProblemError, match="cannot be stored"):
                await servers.write("a")
    await servers.write("a")

    assert len(servers.files()[0].split()) == 1


@pytest.mark.usefixtures("real_disk")
@pytest.mark.parametrize("restarts", [False, True])
async def test_a_key_whose_sync_has_failed_is_confirmed_to_no_peer(servers, restarts):
    with failing_directory_syncs():
        for _ in range(3):
            with pytest.raises(NoLeaderError, match="cannot be stored"):
                await servers.keyrings["a"].answer(NEW_KEY)
            if restarts:
                servers.restart("a")

    assert await servers.keyrings["a"].answer(NEW_KEY) == NEW_KEY


@pytest.mark.usefixtures("real_disk")
async def test_a_key_that_an_operator_has_added_is_confirmed_only_after_a_sync(
    servers, tmp_path
):
    keyring = servers.keyrings["a"]
    await keyring.answer(OLD_KEY)
    (tmp_path / KEYRING_FILE).write_bytes(OLD_KEY + NEW_KEY)

    with failing_directory_syncs():
        with pytest.raises(NoLeaderError, match="cannot be stored"):
            await keyring.answer(NEW_KEY)
        await keyring.answer(OLD_KEY)  # is in the file under either name
    await keyring.answer(NEW_KEY)

    assert servers.files()[0] == OLD_KEY + NEW_KEY


@pytest.mark.parametrize("call", ["replace_file", "sync_file"])
async def test_no_sync_of_the_keyring_blocks_the_event_loop(
    servers, real_disk, tmp_path, monkeypatch, call
):
    """All servers store a key at once, so a slow disk would cost the cluster its leader."""
    threads = []
    monkeypatch.setattr(
        real_disk, call, lambda *_: threads.append(threading.current_thread())
    )
    if call == "sync_file":
        (tmp_path / KEYRING_FILE).write_bytes(NEW_KEY)

    await servers.keyrings["a"].answer(NEW_KEY)

    assert len(threads) == 1
    assert threads != [threading.current_thread()]


async def test_keys_that_arrive_during_a_write_are_confirmed_only_after_their_own(
    servers,
):
    keyring, disk = servers.keyrings["a"], servers.disks["a"]
    writes = asyncio.Semaphore(0)
    disk.delay = writes.acquire
    first = asyncio.create_task(keyring.answer(OLD_KEY))
    second = asyncio.create_task(keyring.answer(NEW_KEY))
    await settle()
    assert not first.done()

    writes.release()
    await settle()
    assert (first.done(), second.done()) == (True, False)

    writes.release()
    await second
    assert disk.read_file(KEYRING_FILE) == OLD_KEY + NEW_KEY


async def test_a_sound_keyring_is_not_written_again(servers, real_disk, monkeypatch):
    await servers.write("a")
    monkeypatch.setattr(real_disk, "replace_file", None)

    await servers.keyrings["a"].mend_file()
    await servers.write("a")
    servers.restart("a")
    await servers.write("a")


async def test_a_linked_keyring_stays_a_link_after_a_failed_read(
    servers, real_disk, tmp_path, monkeypatch
):
    def fail(_):
        raise JournalError("permission denied")

    keyring = servers.keyrings["a"]
    (tmp_path / "elsewhere").write_bytes(OLD_KEY)
    (tmp_path / KEYRING_FILE).symlink_to("elsewhere")
    await keyring.answer(OLD_KEY)

    with monkeypatch.context() as broken:
        broken.setattr(real_disk, "read_file", fail)
        await keyring.mend_file()
    await keyring.answer(OLD_KEY)

    assert (tmp_path / KEYRING_FILE).is_symlink()


@pytest.mark.usefixtures("real_disk")
async def test_a_keyring_whose_sync_has_failed_is_written_anew(servers, tmp_path):
    file = tmp_path / KEYRING_FILE
    file.write_bytes(OLD_KEY)
    doubtful = file.stat().st_ino

    with failing_directory_syncs():
        await servers.keyrings["a"].mend_file()
    await servers.keyrings["a"].mend_file()

    assert file.stat().st_ino != doubtful
    assert file.read_bytes() == OLD_KEY


async def test_after_a_failed_sync_no_key_is_confirmed_until_the_keyring_is_rewritten(
    servers, real_disk, tmp_path, monkeypatch
):
    def refuse(*_):
        raise JournalError("No space left on device")

    keyring, file = servers.keyrings["a"], tmp_path / KEYRING_FILE
    file.write_bytes(OLD_KEY)
    with failing_directory_syncs():
        await keyring.mend_file()

    with monkeypatch.context() as full:
        full.setattr(real_disk, "replace_file", refuse)
        for _ in range(2):
            with pytest.raises(NoLeaderError, match="No space"):
                await keyring.answer(OLD_KEY)
    await keyring.answer(OLD_KEY)

    monkeypatch.setattr(real_disk, "replace_file", refuse)
    file.write_bytes(OLD_KEY + NEW_KEY)
    assert await keyring.answer(NEW_KEY) == OLD_KEY + NEW_KEY


async def test_a_key_can_be_added_by_hand_to_a_keyring_that_cannot_be_replaced(
    servers, real_disk, tmp_path, monkeypatch
):
    def refuse(*_):
        raise JournalError("a mount is busy")

    keyring = servers.keyrings["a"]
    await keyring.answer(OLD_KEY)
    monkeypatch.setattr(real_disk, "replace_file", refuse)
    with pytest.raises(NoLeaderError, match="cannot be stored"):
        await keyring.answer(NEW_KEY)

    (tmp_path / KEYRING_FILE).write_bytes(OLD_KEY + NEW_KEY)

    assert await keyring.answer(NEW_KEY) == OLD_KEY + NEW_KEY


@pytest.mark.usefixtures("real_disk")
async def test_a_keyring_is_rewritten_after_a_failed_directory_sync(servers, tmp_path):
    keyring = servers.keyrings["a"]
    await keyring.answer(OLD_KEY)
    with failing_directory_syncs(), pytest.raises(NoLeaderError):
        await keyring.answer(NEW_KEY)
    doubtful = (tmp_path / KEYRING_FILE).stat().st_ino

    await keyring.answer(NEW_KEY)

    assert (tmp_path / KEYRING_FILE).stat().st_ino != doubtful


async def test_a_key_can_be_added_by_hand_during_an_attempt_to_replace_the_keyring(
    servers, real_disk, tmp_path, monkeypatch
):
    def refuse(*_):
        (tmp_path / KEYRING_FILE).write_bytes(OLD_KEY + NEW_KEY)
        raise JournalError("a mount is busy")

    keyring = servers.keyrings["a"]
    await keyring.answer(OLD_KEY)
    monkeypatch.setattr(real_disk, "replace_file", refuse)
    with pytest.raises(NoLeaderError, match="cannot be stored"):
        await keyring.answer(NEW_KEY)

    assert await keyring.answer(NEW_KEY) == OLD_KEY + NEW_KEY


@pytest.mark.usefixtures("real_disk")
async def test_a_keyring_whose_erasure_was_not_synced_is_written_anew(
    servers, tmp_path, monkeypatch
):
    keyring, file = servers.keyrings["a"], tmp_path / KEYRING_FILE
    await keyring.answer(OLD_KEY)
    monkeypatch.setattr(keyring, "_removed", set)
    with failing_directory_syncs():
        await keyring.erase_removed()
    file.write_bytes(OLD_KEY + NEW_KEY)
    doubtful = file.stat().st_ino

    await keyring.answer(NEW_KEY)

    assert file.stat().st_ino != doubtful


async def test_an_invalid_line_in_the_keyring_file_is_preserved(servers):
    servers.disks["a"].replace_file(KEYRING_FILE, b"a typing error")

    await servers.write("a")

    assert servers.files()[0] == b"a typing error\n" + servers.files()[1]


async def writers_amid_an_exchange(servers, *deadlines_s):
    """Start writes at `a`; the peers store the key, but their answers wait at the gate."""
    servers.gate.clear()
    write = servers.keyrings["a"].cipher_for_writing
    writers = [asyncio.create_task(write(one)) for one in deadlines_s]
    await settle()
    return writers


async def test_concurrent_writes_share_one_key_exchange(servers):
    await servers.write("a")
    servers.asked.clear()

    await asyncio.gather(*(servers.write("a", path) for path in "xyz"))

    assert servers.asked == ["b", "c"]


async def test_a_write_does_not_rely_on_a_key_exchange_that_began_earlier(servers):
    await servers.write("a")
    early = await writers_amid_an_exchange(servers, 0.0)
    servers.wipe("b")
    servers.wipe("c")

    late = await writers_amid_an_exchange(servers, 0.0)
    servers.gate.set()
    _, cipher = await asyncio.gather(*early, *late)

    assert servers.files() == [cipher.line] * 3


@pytest.mark.parametrize("cancelled", [0, 1])
@pytest.mark.parametrize("turns", [1, 4])
async def test_a_cancelled_writer_does_not_fail_concurrent_writers(
    servers, cancelled, turns
):
    await servers.write("a")
    writers = [asyncio.create_task(servers.write("a", path)) for path in "xyz"]
    for _ in range(turns):
        await asyncio.sleep(0)

    assert writers.pop(cancelled).cancel()

    assert all(await asyncio.gather(*writers))


async def test_writers_that_share_a_key_exchange_keep_their_own_deadlines(servers):
    await servers.write("a")
    servers.down = {"b", "c"}
    hasty, patient = await writers_amid_an_exchange(servers, 0.0, 5.0)
    assert isinstance(hasty.exception(), NoLeaderError)

    servers.down = set()
    servers.gate.set()
    await servers.clock.step(1.0)

    assert patient.result()


async def test_a_key_exchange_needs_a_majority_of_the_members_as_of_its_end(servers):
    await servers.write("a")
    writers = await writers_amid_an_exchange(servers, 0.0, 0.0)

    for name in "def":
        servers.wipe(name)
    servers.gate.set()
    await settle()

    assert [type(one.exception()) for one in writers] == [NoLeaderError] * 2


async def test_only_a_new_key_wakes_the_keyring_and_not_each_variable(servers):
    servers.down = {"c"}
    running = asyncio.create_task(servers.keyrings["c"].run(servers.replica.watch))
    await settle()
    await servers.write("a")
    await settle()
    assert servers.files()[2] == servers.files()[0]
    servers.disks["c"].replace_file(KEYRING_FILE, b"")

    await servers.write("a", "other")
    await settle()
    running.cancel()

    assert servers.files()[2] == b""
