"""Tests rotating and removing the keys that encrypt variables, over HTTP with the
leader's services.
"""

import asyncio
from contextlib import contextmanager

import pytest
from msgspec.structs import replace

from nodestate.errors import JournalError, NoLeaderError, OutcomeUnknownError
from nodestate.model.command import (
    BeginRestore,
    DeleteVariable,
    RekeyVariables,
    RotateRootKey,
)
from nodestate.model.versions import SAFE_RESTORES_VERSION
from nodestate.server.leader import rekeying
from nodestate.storage.encryption import KEYRING_FILE, Cipher, ciphers_in
from tests.build import set_version
from tests.fakes import as_old_release, settle
from tests.fsm.pooling import put_variable
from tests.server.api.conftest import running_api
from tests.server.api.leading import leading_api
from tests.server.api.restoring import restore, snapshot_of
from tests.server.api.streaming import streaming

ROTATE = "/v1/operator/keyring/rotate"
BODY = {"Items": {"password": "correct-horse"}}
WARNING = "x-nodestate-warning"


@pytest.fixture
async def led():
    async with leading_api() as api:
        yield api


async def rotate(api, query=""):
    answer = await api.ask("PUT", ROTATE + query)
    assert answer.status == 200, answer.text
    return answer.json["Key"]["KeyID"]


async def states(api):
    keys = (await api.get("/v1/operator/keyring/keys")).json
    return [one["State"] for one in sorted(keys, key=lambda one: one["CreateIndex"])]


def key_of(api, path):
    return api.replica.state().variables["default", path].key_id


def on_disk(api):
    return ciphers_in(api.disk.read_file(KEYRING_FILE) or b"")


@contextmanager
def full_disk(api):
    def refuse(*_):
        raise JournalError("No space left on device")

    api.disk.replace_file = refuse
    yield
    del api.disk.replace_file


async def test_a_rotation_leaves_old_variables_under_the_old_key(led):
    await led.put("/v1/var/old", BODY)

    new = await rotate(led)
    await led.put("/v1/var/new", BODY)

    assert key_of(led, "old") != key_of(led, "new") == new
    assert on_disk(led).keys() == {key_of(led, "old"), new}
    assert await states(led) == ["inactive", "active"]
    assert (await led.get("/v1/var/old")).json["Items"] == BODY["Items"]


@pytest.mark.parametrize("query", ["?full=perhaps", "?algo=rot13"])
async def test_a_bad_rotation_makes_no_key(api, query):
    assert ((await api.ask("PUT", ROTATE + query)).status, on_disk(api)) == (400, {})


async def test_a_key_that_the_disk_refuses_does_not_become_active(api):
    await api.put("/v1/var/a", BODY)

    with full_disk(api):
        answer = await api.ask("PUT", ROTATE)

    assert (answer.status, "No space left" in answer.text) == (503, True)
    assert await states(api) == ["active"]


async def test_a_rotation_is_504_if_new_members_do_not_confirm_its_key(
    api, monkeypatch
):
    async def unconfirmed(*_):
        raise OutcomeUnknownError("outcome unknown: the members have changed")

    monkeypatch.setattr(api.services.keyring, "confirm", unconfirmed)

    assert (await api.ask("PUT", ROTATE)).status == 504


async def test_a_rotation_repeated_with_its_idempotency_key_returns_the_same_root_key(
    api,
):
    first, again = [
        await api.ask("PUT", ROTATE, None, {"Idempotency-Key": "k"}) for _ in range(2)
    ]

    assert (again.json, await states(api)) == (first.json, ["active"])


async def test_an_idempotent_write_is_replayed_across_a_rotation(api):
    write = ("PUT", "/v1/var/a", BODY, {"Idempotency-Key": "k"})
    first = await api.ask(*write)

    await rotate(api)

    assert (await api.ask(*write)).json == first.json


async def test_a_variable_write_overtaken_by_a_rotation_is_encrypted_with_the_new_key(
    api,
):
    await api.put("/v1/var/a", BODY)
    new = await api.services.keyring.cipher_for_rotation(1.0)
    api.proposer.gate.clear()
    writing = asyncio.create_task(
        api.ask("PUT", "/v1/var/b", BODY, {"Idempotency-Key": "k"})
    )
    await api.until(lambda: bool(api.proposer.gate._waiters))

    api.replica.apply(RotateRootKey(at_ns=api.clock.now_ns(), key_id=new.key_id))
    api.proposer.gate.set()

    assert ((await writing).status, key_of(api, "b")) == (200, new.key_id)


async def test_a_lost_active_key_is_replaced_by_a_new_key_and_not_a_retired_key(api):
    await api.put("/v1/var/a", BODY)
    api.replica.apply(RotateRootKey(at_ns=api.clock.now_ns(), key_id="lost"))

    await api.put("/v1/var/b", BODY)

    assert key_of(api, "b") not in {key_of(api, "a"), "lost"}
    assert await states(api) == ["inactive", "inactive", "active"]


async def test_a_full_rotation_changes_nothing_that_a_client_sees(led, monkeypatch):
    monkeypatch.setattr(rekeying, "VARIABLES_PER_COMMAND_MAX", 2)
    written = [await led.put(f"/v1/var/{path}", BODY) for path in "abcde"]
    index = written[0].index
    template = asyncio.create_task(led.get(f"/v1/var/a?index={index}"))
    await led.until_waiting(1)

    async with streaming(
        led, f"topic=Variable&index={written[-1].index + 1}"
    ) as stream:
        new = await rotate(led, "?full=true")
        await led.until(lambda: {key_of(led, path) for path in "abcde"} == {new})

        assert await states(led) == ["inactive", "active"]
        for path, one in zip("abcde", written, strict=True):
            assert (await led.get(f"/v1/var/{path}")).json == one.json
        assert not template.done()
        changed = await led.put(f"/v1/var/a?cas={index}", BODY)
        assert (await template).index == changed.index
        assert [one["Index"] for one in await stream.events()] == [changed.index]


async def test_large_variables_are_encrypted_again_in_small_commands(led, monkeypatch):
    monkeypatch.setattr(rekeying, "BYTES_PER_COMMAND_MAX", 1)
    for path in "ab":
        await led.put(f"/v1/var/{path}", BODY)

    new = await rotate(led, "?full")
    await led.until(lambda: key_of(led, "b") == new)

    commands = (one for one in led.proposer.commands if type(one) is RekeyVariables)
    assert [len(one.variables) for one in commands] == [1, 1]


async def test_the_history_tells_a_full_rotation_from_a_write(led):
    await led.put("/v1/var/a", BODY)

    new = await rotate(led, "?full")
    await led.until(lambda: key_of(led, "a") == new)

    entries = (await led.get("/v1/history?kind=variable")).json["Entries"]
    assert [one["Operation"] for one in entries] == ["variable.rekey", "variable.put"]
    assert entries[0]["Actor"] == "server"


async def test_a_full_rotation_never_overwrites_a_write_or_a_deletion(led):
    for path in "abc":
        await led.put(f"/v1/var/{path}", BODY)
    new = await led.services.keyring.cipher_for_rotation(1.0)
    led.proposer.gate.clear()
    led.replica.apply(RotateRootKey(at_ns=1, key_id=new.key_id, is_full=True))
    await led.until(lambda: bool(led.proposer.gate._waiters))
    assert await states(led) == ["rekeying", "active"]

    newer = new.encrypt(("default", "a"), {"is": "newer"})
    led.replica.apply(replace(put_variable("a"), variable=newer))
    led.replica.apply(DeleteVariable(at_ns=1, key=("default", "b")))
    led.proposer.gate.set()
    await led.until(lambda: key_of(led, "c") == new.key_id)

    (command,) = (one for one in led.proposer.commands if type(one) is RekeyVariables)
    assert len(command.variables) == 3
    assert (await led.get("/v1/var/a")).json["Items"] == {"is": "newer"}
    assert (await led.get("/v1/var/b")).status == 404


async def test_an_undecryptable_variable_does_not_block_rekeying_the_others(led):
    led.replica.apply(put_variable("lost"))
    await led.put("/v1/var/a", BODY)
    moved = replace(led.replica.state().variables["default", "a"], path="damaged")
    led.replica.apply(replace(put_variable("damaged"), variable=moved))
    await led.put("/v1/var/z", BODY)

    new = await rotate(led, "?full")
    await led.until(lambda: key_of(led, "a") == key_of(led, "z") == new)
    assert await states(led) == ["rekeying", "rekeying", "active"]

    for path in "lost", "damaged":
        await led.ask("DELETE", f"/v1/var/{path}")
    await settle()
    assert await states(led) == ["inactive", "inactive", "active"]


async def remove(api, key_id):
    return await api.ask("DELETE", f"/v1/operator/keyring/key/{key_id}")


async def retire(api):
    """Write the variable `a` under one key and then another; return the first, and a backup."""
    await api.put("/v1/var/a", BODY)
    old, snapshot = key_of(api, "a"), snapshot_of(api.replica.state())
    keyring = api.disk.read_file(KEYRING_FILE)
    await rotate(api)
    await api.put("/v1/var/a", {"Items": {"is": "newer"}})
    return old, snapshot, keyring


async def test_a_key_that_is_needed_or_unknown_is_not_removed(api):
    await api.put("/v1/var/a", BODY)
    old, new = key_of(api, "a"), await rotate(api)

    for key_id, status, words in (
        (new, 409, "call rotate first"),
        (old, 409, "in use by 1 of the variables: rotate with -full"),
        (old[:8], 404, "whole id"),
        ("0" * 36, 404, "not found"),
    ):
        answer = await remove(api, key_id)
        assert (answer.status, words in answer.text) == (status, True), answer.text
    await api.services.keyring.erase_removed()
    assert on_disk(api).keys() == {old, new}


async def test_removing_a_root_key_reports_its_period_of_use_and_erases_the_key_from_disk(
    api,
):
    old, _, _ = await retire(api)
    variable = api.replica.state().variables["default", "a"]
    await api.within(1, api.clock.sleep(1))

    first, again = await remove(api, old), await remove(api, old)
    await api.services.keyring.erase_removed()
    await api.services.keyring.mend_file()

    assert first.json == again.json
    assert first.json["UsedFromTime"] == variable.create_time
    assert first.json["UsedUntilTime"] == variable.modify_time < api.clock.now_ns()
    assert (await states(api), list(on_disk(api))) == (["active"], [variable.key_id])


async def test_a_removed_key_is_erased_once_the_disk_works(api):
    old, _, _ = await retire(api)
    await remove(api, old)

    with full_disk(api):
        await api.services.keyring.erase_removed()
    assert old in on_disk(api)
    await api.services.keyring.erase_removed()

    assert old not in on_disk(api)


async def test_a_restore_with_its_keyring_brings_a_removed_key_back(api):
    old, snapshot, keyring = await retire(api)
    await remove(api, old)
    await api.services.keyring.erase_removed()

    await restore(api, keyring + snapshot, f"?keyring_bytes={len(keyring)}")
    await api.services.keyring.erase_removed()

    assert (await api.get("/v1/var/a")).json["Items"] == BODY["Items"]


async def test_restoring_a_snapshot_that_does_not_use_a_removed_key_leaves_the_key_removed(
    api,
):
    before_all_keys = snapshot_of(api.replica.state())
    old, _, _ = await retire(api)
    await remove(api, old)

    assert (await restore(api, before_all_keys)).status == 200
    await api.services.keyring.erase_removed()

    assert old not in on_disk(api)


async def test_no_key_is_removed_or_erased_amid_a_restore(api):
    old, _, _ = await retire(api)
    await remove(api, old)
    api.replica.apply(
        BeginRestore(at_ns=1, restore_id="r", byte_count=1, sha256=bytes(32))
    )

    await api.services.keyring.erase_removed()

    assert (old in on_disk(api), (await remove(api, old)).status) == (True, 409)


async def test_a_key_offered_again_during_its_removal_check_is_not_erased(api):
    old, _, keyring = await retire(api)
    await remove(api, old)
    api.replica.read_gate.clear()
    erasing = asyncio.create_task(api.services.keyring.erase_removed())
    await settle()

    await api.services.keyring.answer(keyring)
    api.replica.read_gate.set()
    await erasing

    assert old in on_disk(api)


@pytest.mark.parametrize("error", [NoLeaderError, OutcomeUnknownError])
async def test_a_replica_that_may_lag_erases_no_key(api, error):
    old, _, _ = await retire(api)
    await remove(api, old)
    api.replica.read_errors.append(error("cut off"))

    await api.services.keyring.erase_removed()

    assert old in on_disk(api)


@pytest.mark.parametrize("has_key", [True, False])
async def test_a_restore_undoes_no_key_rotation(led, has_key):
    if has_key:
        await led.put("/v1/var/a", BODY)
    snapshot = snapshot_of(led.replica.state())
    await led.put("/v1/var/a", BODY)
    new = await rotate(led)

    restored = await restore(led, snapshot)
    await led.put("/v1/var/b", BODY)
    await settle()

    assert WARNING not in restored.headers
    assert {one.key_id for one in led.replica.state().variables.values()} == {new}
    assert await states(led) == ["inactive"] * has_key + ["active"]


async def test_a_restore_in_an_older_state_undoes_a_rotation_and_warns():
    async with running_api() as api:
        set_version(api.replica.state(), SAFE_RESTORES_VERSION - 1)
        with as_old_release():
            await api.put("/v1/var/a", BODY)
            snapshot, old = snapshot_of(api.replica.state()), key_of(api, "a")
            assert WARNING not in (await restore(api, snapshot)).headers
            await rotate(api)

            assert "rotate -full" in (await restore(api, snapshot)).headers[WARNING]
        assert [*api.replica.state().root_keys] == [old]


async def test_a_variable_write_reuses_the_existing_ciphers(api, monkeypatch):
    await retire(api)
    monkeypatch.delattr(Cipher, "__init__")

    assert (await api.ask("PUT", "/v1/var/a", BODY)).status == 200
