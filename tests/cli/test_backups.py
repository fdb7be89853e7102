"""Tests backing up one cluster and restoring into another: the keys, and what the commands say."""

import asyncio
import json
import stat
from base64 import b64encode

import pyrage
import pytest
from msgspec.structs import replace

from nodestate.cli.terminal import Console
from nodestate.client import Client, files
from nodestate.formats.sealing import new_key_pair
from nodestate.fsm.state import State
from nodestate.storage import snapshots
from nodestate.storage.encryption import KEYRING_FILE
from nodestate.takeover.keystore import read_keyring
from nodestate.takeover.reading import read_snapshot
from tests.build import new_state
from tests.cli.conftest import run_command
from tests.cli.test_snapshots import META, snapshot_bytes
from tests.fsm.acls import delete_tokens, uuid
from tests.fsm.pooling import put_variable
from tests.fsm.states import full_state
from tests.server.api.conftest import running_api
from tests.server.api.guarding import KINDS, guard

VARIABLE, BODY = "/v1/var/app/db", {"Items": {"password": "secret"}}
PUBLIC, PRIVATE = new_key_pair()
OTHER_KEY = b64encode(bytes(32)) + b"\n"


@pytest.fixture(autouse=True)
def _in_a_directory_of_its_own(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
async def old():
    async with running_api() as api:
        await api.put(VARIABLE, BODY)
        yield api


@pytest.fixture
async def new():
    async with running_api() as api:
        api.admin.cluster_id = "new"
        yield api


def address(api):
    return f"http://127.0.0.1:{api.port}"


def prepare_snapshot(api):
    meta = replace(META, cluster_id=api.admin.cluster_id)
    api.admin.snapshot_bytes = snapshot_bytes(api.replica.state().shallow_copy(), meta)


async def snapshot(api, line, token="", **options):
    prepare_snapshot(api)
    environment = {"NODESTATE_ADDR": address(api), "NODESTATE_TOKEN": token}
    words = ["operator", "snapshot", *line.split(), "backup.snap"]
    return await asyncio.to_thread(
        run_command, words, environment=environment, **options
    )


def keys_of(api):
    return api.disk.read_file(KEYRING_FILE)


async def test_a_backup_with_its_keyring_opens_in_a_new_cluster(old, new, tmp_path):
    saved = await snapshot(old, "save -keyring keys")
    restored = await snapshot(new, "restore -keyring keys")

    assert (saved.code, saved.err, restored.code) == (0, "", 0)
    assert "cannot be read" not in restored.err
    assert (tmp_path / "keys").read_bytes() == keys_of(old) == keys_of(new)
    assert stat.S_IMODE((tmp_path / "keys").stat().st_mode) == 0o600
    assert (await new.get(VARIABLE)).json["Items"] == BODY["Items"]
    told = repr([saved, restored, old.logs, new.logs, new.proposer.commands])
    assert keys_of(old).decode().strip() not in told


async def test_the_python_client_saves_and_restores_the_keyring(old, new, tmp_path):
    path, keys = tmp_path / "backup.snap", tmp_path / "keys"
    prepare_snapshot(old)
    async with Client(address(old)) as source, Client(address(new)) as target:
        with path.open("wb") as file:
            await source.operator.save_snapshot(file.write, keyring=keys)
        await target.operator.restore_snapshot(path, keyring=keys)

    assert stat.S_IMODE(keys.stat().st_mode) == 0o600
    assert (await new.get(VARIABLE)).json["Items"] == BODY["Items"]


async def test_a_key_that_is_removed_during_a_save_is_in_the_keyring(
    old, tmp_path, monkeypatch
):
    needed, (key_id,) = keys_of(old), old.replica.state().root_keys
    prepare_snapshot(old)
    async with Client(address(old)) as client:
        stream = client.operator._calls.stream

        async def remove_the_key_meanwhile(request):
            response = await stream(request)
            await old.put("/v1/operator/keyring/rotate", None)
            await old.put(VARIABLE, BODY)
            await old.ask("DELETE", f"/v1/operator/keyring/key/{key_id}")
            await old.services.keyring.erase_removed()
            return response

        monkeypatch.setattr(client.operator._calls, "stream", remove_the_key_meanwhile)
        await client.operator.save_snapshot(len, keyring=tmp_path / "keys")

    assert (tmp_path / "keys").read_bytes() == needed + keys_of(old)
    assert needed not in keys_of(old)


def offline(verb):
    return run_command(["operator", "snapshot", verb, "backup.snap"])


async def test_without_acls_a_plain_save_is_a_whole_backup(old, new, tmp_path):
    saved = await snapshot(old, "save")
    restored = await snapshot(new, "restore")

    assert (saved.code, saved.err.count("\n"), "unsealed" in saved.err) == (0, 1, True)
    assert (offline("verify").code, "unsealed" in offline("inspect").out) == (0, True)
    assert not read_snapshot(tmp_path / "backup.snap").report.losses
    assert restored.code == 0
    assert (await new.get(VARIABLE)).json["Items"] == BODY["Items"]


async def test_a_file_with_open_keys_is_not_said_to_need_a_keyring(old, tmp_path):
    (tmp_path / "key").write_bytes(PRIVATE)
    await snapshot(old, "save")

    ran = await snapshot(old, "restore -identity key")

    assert (ran.code, "leave out -identity" in ran.err) == (1, True)


@pytest.mark.parametrize(
    "flags",
    ["-no-keys", "-keyring k", f"-public-key {PUBLIC}"],
    ids=["none", "ring", "sealed"],
)
async def test_no_open_key_is_in_a_file_that_is_saved_with_a_flag_for_keys(
    old, tmp_path, flags
):
    assert (await snapshot(old, f"save {flags}")).code == 0

    assert keys_of(old).strip() not in (tmp_path / "backup.snap").read_bytes()


@pytest.mark.parametrize("acl_enabled", [False, True])
@pytest.mark.parametrize("public_keys", [None, (), (PUBLIC,)])
async def test_the_server_decides_which_keys_a_download_has(acl_enabled, public_keys):
    settings = {"acl_enabled": acl_enabled, "backup_public_keys": public_keys}
    async with running_api(**settings) as api:
        if acl_enabled:
            await guard(api)
        headers = {"X-Nomad-Token": KINDS["management"]} if acl_enabled else None
        await api.ask("PUT", VARIABLE, BODY, headers)
        prepare_snapshot(api)

        answer = await api.ask("GET", "/v1/operator/snapshot", headers=headers)

        has_open_key = keys_of(api).strip() in answer.body
    is_unset = public_keys is None
    assert answer.status == (412 if acl_enabled and is_unset else 200)
    assert has_open_key is (is_unset and not acl_enabled)
    assert (b"BEGIN AGE" in answer.body) is bool(public_keys)
    if answer.status == 412:
        assert "backup_public_keys = []" in answer.text
        assert "-public-key or -keyring" in answer.text


async def test_after_a_key_is_lost_only_a_save_without_keys_succeeds(
    old, tmp_path, monkeypatch
):
    monkeypatch.setattr(old.services.keyring, "ciphers", list)

    saved = await snapshot(old, "save")
    assert (saved.code, "-no-keys" in saved.err) == (1, True)
    assert "bring them back" in saved.err
    assert not (tmp_path / "backup.snap").exists()

    assert (await snapshot(old, "save -no-keys")).code == 0
    assert "cannot open its 1 variable" in offline("inspect").out


async def test_the_python_client_says_if_a_backup_lacks_the_keys(old):
    prepare_snapshot(old)

    async with Client(address(old)) as client:
        whole = await client.operator.save_snapshot(len)
        without = await client.operator.save_snapshot(len, all_keys=False)

    assert (whole.lacks_keys, without.lacks_keys) == (False, True)


async def test_variables_that_would_not_open_are_restored_only_with_consent(old, new):
    await snapshot(old, "save -no-keys")

    at_home = await snapshot(old, "restore")
    unanswered = await snapshot(new, "restore")

    assert (at_home.code, at_home.err, unanswered.code) == (0, "", 1)
    assert "1 variable cannot be read" in unanswered.out
    assert new.proposer.commands == []
    consented = await snapshot(new, "restore -yes")
    assert (consented.code, "default/app/db" in consented.err) == (0, True)


async def test_a_server_with_a_public_key_seals_the_keys_into_every_snapshot(
    new, tmp_path
):
    identity = pyrage.x25519.Identity.generate()
    (tmp_path / "backup.key").write_text(str(identity))
    async with running_api(backup_public_keys=(str(identity.to_public()),)) as old:
        await old.put(VARIABLE, BODY)
        saved = await snapshot(old, "save")
        at_home = await snapshot(old, "restore")
        elsewhere = await snapshot(new, "restore -identity backup.key")
        old.replica.apply(put_variable("lost"))
        lacking = await snapshot(old, "save")
        await snapshot(old, "save -no-keys")

    assert (saved.code, saved.err, at_home.code, elsewhere.code) == (0, "", 0, 0)
    assert (await new.get(VARIABLE)).json["Items"] == BODY["Items"]
    assert keys_of(old).strip() not in (tmp_path / "backup.snap").read_bytes()
    assert (lacking.code, 'within reach has: "k"' in lacking.err) == (1, True)
    assert "1 of 2 variables" in verify("-identity backup.key").err


@pytest.mark.sweep
@pytest.mark.parametrize("content", [b"", b"\xff no key", OTHER_KEY, None])
async def test_a_wrong_keyring_changes_nothing(old, new, tmp_path, content):
    await snapshot(old, "save -no-keys")
    if content is not None:
        (tmp_path / "keys").write_bytes(content)

    ran = await snapshot(new, "restore -keyring keys")

    assert (ran.code, ran.out, "key" in ran.err) == (1, "", True)
    assert OTHER_KEY.decode().strip() not in ran.err
    assert (new.proposer.commands, keys_of(new)) == ([], None)


async def test_an_empty_keyring_cannot_restore_a_snapshot_with_variables(
    old, new, tmp_path
):
    await snapshot(new, "save -keyring keys")
    own = await snapshot(new, "restore -keyring keys")
    await snapshot(old, "save -no-keys")
    other = await snapshot(new, "restore -keyring keys")

    assert (own.code, own.err, other.code) == (0, "", 1)
    assert read_keyring(tmp_path / "keys") == {}


async def test_saving_keeps_the_keys_of_older_backups(old, new, tmp_path):
    (tmp_path / "keys").write_bytes(OTHER_KEY)

    for _ in range(2):
        await snapshot(old, "save -keyring keys")
    await snapshot(new, "restore -keyring keys")

    assert (tmp_path / "keys").read_bytes() == OTHER_KEY + keys_of(old)
    assert keys_of(new) == keys_of(old)


EDITORS = {
    "byte order mark": lambda text: text.encode("utf-8-sig"),
    "CRLF": lambda text: text.replace("\n", "\r\n").encode(),
    "UTF-16": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "UTF-16 BE": lambda text: text.encode("utf-16-be"),
    "no line ends": lambda text: text.replace("\n", "").encode(),
}


@pytest.mark.sweep
@pytest.mark.parametrize("editor", EDITORS)
async def test_a_keyring_is_the_same_however_an_editor_saved_it(
    old, new, tmp_path, editor
):
    path, both = tmp_path / "keys", keys_of(old) + OTHER_KEY
    edited = EDITORS[editor](both.decode())
    path.write_bytes(edited)
    await snapshot(old, "save -no-keys")

    assert b"".join(one.line for one in read_keyring(path).values()) == both
    assert (await snapshot(new, "restore -keyring keys")).code == 0
    async with running_api() as third:
        third.disk.replace_file(KEYRING_FILE, edited)
        await snapshot(third, "save -keyring copy")
    assert (tmp_path / "copy").read_bytes() == both
    path.write_bytes(EDITORS[editor](OTHER_KEY.decode()))
    await snapshot(old, "save -keyring keys")
    assert path.read_bytes() == OTHER_KEY + keys_of(old)
    path.write_bytes(EDITORS[editor](files.NO_KEYS.decode()))
    assert (read_keyring(path), files.read_keyring(path)) == ({}, b"")


@pytest.mark.sweep
@pytest.mark.parametrize(
    "content",
    [
        b"notes\n",
        b"#!/bin/sh\n",
        b"encrypt = " + OTHER_KEY,
        OTHER_KEY + OTHER_KEY[1:],
        OTHER_KEY + b"\n" * files.KEYRING_BYTES_MAX + OTHER_KEY,
        bytes(range(256)),
    ],
    ids=["text", "comment", "settings", "typing error", "too long", "no text"],
)
async def test_save_does_not_overwrite_a_keyring_file_with_other_content(
    old, tmp_path, content
):
    path = tmp_path / "keys"
    path.write_bytes(content)

    ran = await snapshot(old, "save -keyring keys")

    assert (ran.code, list(tmp_path.iterdir())) == (1, [path])
    assert path.read_bytes() == content
    assert "keys: is not replaced" in ran.err


async def test_the_keyring_and_the_snapshot_are_two_files(old, tmp_path):
    ran = await snapshot(old, "save -keyring ./backup.snap")

    assert (ran.code, list(tmp_path.iterdir())) == (1, [])


async def test_a_backup_that_lacks_a_lost_root_key_fails_but_can_be_restored(old, new):
    old.replica.apply(put_variable("lost"))

    saved = await snapshot(old, "save -keyring keys")
    restored = await snapshot(new, "restore -keyring keys -yes")

    assert (saved.code, restored.code) == (1, 0)
    assert saved.err.count('lacks keys that no server within reach has: "k"') == 1
    assert 'has: "default/lost". Restore' in restored.err


async def test_a_token_deleted_while_the_keyring_is_fetched_gets_403():
    async with running_api(acl_enabled=True) as api:
        guarded = await guard(api)

        async def fetch(_):
            guarded.apply(delete_tokens(uuid(6)))

        api.services.keyring.fetch = fetch
        answer = await guarded.get("/v1/operator/snapshot/keyring", KINDS["management"])

    assert answer.status == 403


async def test_restore_does_not_warn_of_losing_a_token_that_the_snapshot_has():
    async with running_api(acl_enabled=True) as api:
        await guard(api)
        await snapshot(api, "save", KINDS["management"])
        api.admin.cluster_id = "new"

        ran = await snapshot(api, "restore -yes", KINDS["management"])

    assert ("another cluster" in ran.err, "Your token" in ran.err) == (True, False)


async def test_a_restore_that_is_repeated_warns_of_no_loss(old, new):
    prepare_snapshot(old)
    request = "PUT", "/v1/operator/snapshot", old.admin.snapshot_bytes

    answers = [await new.ask(*request, {"Idempotency-Key": "k"}) for _ in range(2)]

    assert ["cannot be read" in repr(one.headers) for one in answers] == [True, False]


async def test_restore_accepts_a_keyring_of_600_kb(old, new):
    prepare_snapshot(old)
    keys = b"\n" * 600_000 + keys_of(old)
    path = f"/v1/operator/snapshot?keyring_bytes={len(keys)}"

    answer = await new.ask("PUT", path, keys + old.admin.snapshot_bytes)

    assert (answer.status, keys_of(new)) == (200, keys_of(old))


async def test_snapshot_save_may_save_a_snapshot_but_not_the_keyring(tmp_path):
    async with running_api(acl_enabled=True) as api:
        guarded = await guard(api)
        await guarded.put(VARIABLE, KINDS["management"], BODY)
        weak = guarded.may(saver='operator { capabilities = ["snapshot-save"] }')

        refused = await snapshot(api, "save -keyring keys", weak)

        assert (refused.code, list(tmp_path.iterdir())) == (1, [])
        assert "403" in refused.err
        assert (await snapshot(api, "save -no-keys", weak)).code == 0
        assert (await snapshot(api, "save -keyring k", KINDS["management"])).code == 0


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("is_terminal", "flags", "typed", "is_restored"),
    [
        (True, "", "y\n", True),
        (True, "", "\n", False),
        (True, "", "", False),
        (True, "-yes", "", True),
        (False, "", "", False),
        (False, "", "y\n", True),
        (False, "-yes", "", True),
    ],
)
async def test_restoring_a_foreign_snapshot_needs_an_answer_with_or_without_a_terminal(
    old, monkeypatch, is_terminal, flags, typed, is_restored
):
    monkeypatch.setattr(Console, "is_interactive", is_terminal, raising=False)
    await snapshot(old, "save -keyring keys")
    async with running_api(acl_enabled=True) as api:
        await guard(api)
        api.admin.cluster_id = "new"

        ran = await snapshot(
            api, f"restore -keyring keys {flags}", KINDS["management"], typed=typed
        )

    assert (ran.code, not api.replica.state().jobs) == (1 - is_restored, is_restored)
    assert (keys_of(api) is not None) == is_restored
    assert ("[y/N]" in ran.out) == (not flags)
    for words in "another cluster", "no job,", "no token", "2 jobs", "bootstrap-reset":
        assert words in ran.out + ran.err


async def test_restoring_the_clusters_own_snapshot_does_not_prompt(old, monkeypatch):
    monkeypatch.setattr(Console, "is_interactive", True, raising=False)
    await snapshot(old, "save -no-keys")

    ran = await snapshot(old, "restore")

    assert (ran.code, ran.out, ran.err) == (0, "Snapshot Restored\n", "")


# `verify`


def verify(line=""):
    return run_command(["operator", "snapshot", "verify", *line.split(), "backup.snap"])


async def test_verify_counts_what_would_be_restored_and_shows_no_secret(old):
    await snapshot(old, "save -keyring keys")

    ran, as_json = verify("-keyring keys"), verify("-keyring keys -json")

    assert (ran.code, ran.err, as_json.code) == (0, "", 0)
    assert "every variable opens" in ran.out
    report = json.loads(as_json.out)
    assert (report["Contents"]["Variables"], report["Unreadable"]) == (1, [])
    for secret in ("secret", keys_of(old).decode().strip()):
        assert secret not in ran.out + as_json.out


async def test_verify_needs_no_keyring_without_variables(new):
    await snapshot(new, "save -no-keys")

    assert verify().code == 0


def test_verify_warns_of_a_snapshot_of_an_empty_cluster(tmp_path):
    (tmp_path / "backup.snap").write_bytes(snapshot_bytes(new_state()))

    assert "of an empty cluster" in verify().err


@pytest.mark.parametrize("table", [State.jobs, State.nodes])
def test_a_snapshot_with_only_a_job_or_a_node_is_not_called_empty(tmp_path, table):
    state = new_state()
    state.put_at(table, *next(iter(getattr(full_state(), table.name).items())))
    (tmp_path / "backup.snap").write_bytes(snapshot_bytes(state))

    ran = verify()

    assert (ran.code, ran.err) == (0, "")


@pytest.mark.parametrize("line", ["", "-keyring keys", "-json"])
async def test_verify_fails_and_names_a_variable_without_its_key(old, tmp_path, line):
    await snapshot(old, "save -no-keys")
    (tmp_path / "keys").write_bytes(OTHER_KEY)

    ran = verify(line)

    assert (ran.code, "app/db" in ran.out, "-keyring" in ran.hint) == (1, True, True)
    assert "1 of 1 variable cannot be read" in ran.err


async def test_verify_decrypts_and_so_finds_a_damaged_variable(old, tmp_path):
    await snapshot(old, "save -keyring keys")
    state = old.replica.state()
    (variable,) = state.variables.values()
    state.put(State.variables, replace(variable, path="moved"))
    (tmp_path / "backup.snap").write_bytes(snapshot_bytes(state))

    ran = verify("-keyring keys")

    assert (ran.code, "damaged" in ran.out, "app/db" in ran.out) == (1, True, False)


def test_verify_refuses_a_state_that_a_restore_would_refuse(tmp_path, monkeypatch):
    monkeypatch.setattr(snapshots, "VERSION_MAX", 0)
    (tmp_path / "backup.snap").write_bytes(snapshot_bytes(full_state()))

    assert "cannot be restored: job" in verify().err


@pytest.mark.parametrize("name", ["backup.snap", "keys"])
async def test_verify_refuses_a_file_that_is_cut_or_missing(old, tmp_path, name):
    await snapshot(old, "save -keyring keys")
    path = tmp_path / name
    path.write_bytes(path.read_bytes()[:-9])
    cut = verify("-keyring keys")
    path.unlink()

    for ran in (cut, verify("-keyring keys")):
        assert (ran.code, ran.out, name in ran.err) == (1, "", True)


@pytest.mark.slow
@pytest.mark.parametrize("has_variable", [True, False])
async def test_a_snapshot_sealed_for_a_public_key_restores_variables_without_a_keyring(
    new, tmp_path, has_variable
):
    identity = pyrage.x25519.Identity.generate()
    (tmp_path / "backup.key").write_text(str(identity))
    async with running_api() as old:
        if has_variable:
            await old.put(VARIABLE, BODY)
        saved = await snapshot(old, f"save -public-key {identity.to_public()}")

    assert (saved.code, saved.err) == (0, "")
    assert {one.name for one in tmp_path.iterdir()} == {"backup.key", "backup.snap"}
    assert stat.S_IMODE((tmp_path / "backup.snap").stat().st_mode) == 0o600
    assert (await snapshot(new, "verify")).code == int(has_variable)
    assert (await snapshot(new, "restore -identity backup.key")).code == 0
    if has_variable:
        assert keys_of(old).strip() not in (tmp_path / "backup.snap").read_bytes()
        assert (await new.get(VARIABLE)).json["Items"] == BODY["Items"]


async def test_save_can_both_seal_the_root_keys_and_write_a_keyring_file(old, tmp_path):
    public = pyrage.x25519.Identity.generate().to_public()

    await snapshot(old, f"save -public-key {public} -keyring keys")

    assert (tmp_path / "keys").read_bytes() == keys_of(old)
    assert b"BEGIN AGE" in (tmp_path / "backup.snap").read_bytes()


async def test_a_private_key_in_place_of_the_public_one_is_not_shown(old, tmp_path):
    private = str(pyrage.x25519.Identity.generate())

    ran = await snapshot(old, f"save -public-key {private}")

    assert (ran.code, "age-keygen -y" in ran.err) == (1, True)
    assert private not in ran.err
    assert list(tmp_path.iterdir()) == []
