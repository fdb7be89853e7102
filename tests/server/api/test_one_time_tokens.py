"""Tests who may make a one-time token, and that such a token is exchanged exactly once."""

import asyncio

import pytest

from nodestate.errors import OutcomeUnknownError
from nodestate.model.acl import secret_digest
from nodestate.model.command import ExpireTokens, UseOneTimeToken
from nodestate.model.secrets import redacted
from nodestate.model.text import NANOSECONDS, Timestamp
from nodestate.takeover.reading import read_snapshot
from tests.fsm.acls import delete_tokens, new_token, put_tokens, secret_of, uuid
from tests.fsm.saving import load, pieces_of
from tests.server.api.guarding import DENIED, KINDS, READER, WRITER, put_while, told
from tests.server.api.restoring import SNAPSHOT, snapshot_of

PATH = "/v1/acl/token/onetime"
ADMIN = KINDS["management"]


async def create(guarded, secret=READER, **headers):
    answer = await guarded.put(PATH, secret, **headers)
    assert answer.status == 200, answer.text
    return answer.json["OneTimeToken"]["OneTimeSecretID"]


async def exchange(guarded, secret, **headers):
    body = {"OneTimeSecretID": secret}
    return await guarded.put(f"{PATH}/exchange", "", body, **headers)


async def test_a_one_time_token_is_exchanged_once_even_with_the_same_idempotency_key(
    guarded,
):
    secret = await create(guarded, READER.upper())

    first = await exchange(guarded, secret, Idempotency_Key="k")

    token = first.json["Token"]
    assert (token["AccessorID"], token["SecretID"]) == (uuid(4), READER)
    assert told(await exchange(guarded, secret, Idempotency_Key="k")) == DENIED


@pytest.mark.parametrize("headers", [{}, {"Idempotency_Key": "k"}])
async def test_of_two_exchanges_at_once_one_is_refused(guarded, headers):
    api, secret = guarded.api, await create(guarded)
    api.proposer.gate.clear()
    both = asyncio.gather(*(exchange(guarded, secret, **headers) for _ in range(2)))
    await api.until(lambda: len(api.proposer.gate._waiters) == 2)

    api.proposer.gate.set()

    assert sorted(one.status for one in await both) == [200, 403]


async def test_a_new_one_time_token_voids_only_its_acl_tokens_previous_one(guarded):
    earlier = await create(guarded, Idempotency_Key="k")
    other = await create(guarded, WRITER)
    later = await create(guarded, Idempotency_Key="k")

    assert len(guarded.api.replica.state().one_time_tokens) == 2
    assert told(await exchange(guarded, earlier)) == DENIED
    assert (await exchange(guarded, later)).json["Token"]["SecretID"] == READER
    assert (await exchange(guarded, other)).json["Token"]["SecretID"] == WRITER


async def test_two_one_time_tokens_seal_the_same_acl_secret_differently(guarded):
    await create(guarded)
    await create(guarded)

    earlier, later = guarded.api.proposer.commands[-2:]
    assert earlier.token.sealed_secret != later.token.sealed_secret


async def test_a_one_time_token_lasts_ten_minutes_and_no_longer_than_its_acl_token(
    guarded,
):
    clock = guarded.api.clock
    ends = Timestamp(clock.now_ns() + 60 * NANOSECONDS)
    guarded.apply(put_tokens(new_token(30, expiration_time=ends)))
    brief, early, late = [
        await create(guarded, one) for one in (secret_of(30), READER, WRITER)
    ]

    await clock.step(599)
    assert told(await exchange(guarded, brief)) == DENIED
    assert (await exchange(guarded, early)).status == 200
    await clock.step(1)
    assert told(await exchange(guarded, late)) == DENIED


async def test_deleting_an_acl_token_voids_its_one_time_token_even_if_it_is_recreated(
    guarded,
):
    secret = await create(guarded)

    guarded.apply(delete_tokens(uuid(4)))
    guarded.apply(put_tokens(new_token(4)))

    assert told(await exchange(guarded, secret)) == DENIED


async def test_a_restore_voids_all_one_time_tokens_and_brings_none_back(guarded):
    used, unused = await create(guarded), await create(guarded, WRITER)
    saved = snapshot_of(guarded.api.replica.state())
    assert (await exchange(guarded, used)).status == 200

    assert (await guarded.put(SNAPSHOT, ADMIN, saved)).status == 200

    assert told(await exchange(guarded, used)) == DENIED
    assert told(await exchange(guarded, unused)) == DENIED


async def test_an_import_brings_no_one_time_token_back(guarded, tmp_path):
    await create(guarded)
    saved = tmp_path / "backup.snap"
    saved.write_bytes(snapshot_of(guarded.api.replica.state()))

    assert not read_snapshot(saved).state.one_time_tokens


async def test_an_expiry_command_spares_a_one_time_token_that_is_still_valid(guarded):
    secret = await create(guarded)
    now_ns = guarded.api.clock.now_ns()

    guarded.apply(ExpireTokens(at_ns=now_ns, accessor_ids=(uuid(4),)))

    assert (await exchange(guarded, secret)).status == 200


async def test_an_acl_token_deleted_during_the_request_gets_no_one_time_token(guarded):
    deletion = delete_tokens(uuid(4))

    answer = await put_while(guarded, READER, deletion, path=PATH, body=None)

    assert answer.status == 403
    assert not guarded.api.replica.state().one_time_tokens


async def test_a_lagging_server_catches_up_before_an_exchange(guarded, monkeypatch):
    secret = await create(guarded)
    view, missed = guarded.api.services.view, [guarded.api.proposer.commands[-1]]
    guarded.apply(UseOneTimeToken(at_ns=1, secret_sha256=secret_digest(secret)))
    wait = view.wait_until_linearizable

    async def catch_up(*, deadline_s):
        while missed:
            guarded.apply(missed.pop())
        return await wait(deadline_s=deadline_s)

    monkeypatch.setattr(view, "wait_until_linearizable", catch_up)

    assert (await exchange(guarded, secret)).status == 200


@pytest.mark.parametrize(("is_applied", "status"), [(False, 200), (True, 403)])
async def test_an_exchange_with_an_unknown_outcome_reveals_no_secret(
    guarded, monkeypatch, is_applied, status
):
    secret = await create(guarded)

    async def lose(command, **_):
        if is_applied:
            guarded.apply(command)
        raise OutcomeUnknownError("the leader was lost")

    with monkeypatch.context() as patch:
        patch.setattr(guarded.api.services.proposer, "propose", lose)
        lost = await exchange(guarded, secret)

    assert (lost.outcome, READER in lost.text) == ("unknown", False)
    assert (await exchange(guarded, secret)).status == status


async def test_a_request_without_a_valid_secret_writes_no_log_entry(guarded):
    await create(guarded)
    count = len(guarded.api.proposer.commands)

    assert told(await guarded.put(PATH, "")) == DENIED
    for wrong in READER, uuid(4), "nonsense", "ü":
        assert told(await exchange(guarded, wrong)) == DENIED
    assert (await exchange(guarded, "")).status == 400

    assert len(guarded.api.proposer.commands) == count


async def test_a_one_time_exchange_for_the_initial_management_token_stores_and_logs_no_secret(
    make_api, tmp_path
):
    first, audit = secret_of(40), tmp_path / "audit"
    api = await make_api(
        acl_enabled=True,
        acl_bootstrap_sha256=secret_digest(first).hex(),
        audit_file=str(audit),
        audit_enforced=True,
    )
    headers = {"X-Nomad-Token": first}
    made = await api.ask("PUT", PATH, None, headers)
    secret = made.json["OneTimeToken"]["OneTimeSecretID"]
    pieces = pieces_of(api.replica.state())
    assert load(pieces).one_time_tokens == api.replica.state().one_time_tokens

    answer = await api.put(f"{PATH}/exchange", {"OneTimeSecretID": secret})

    assert answer.json["Token"]["SecretID"] == first
    history = await api.ask("GET", "/v1/history", None, headers)
    assert "acl.one_time_exchange" in audit.read_text()
    commands = api.proposer.commands
    kept = f"{commands} {api.logs} {pieces} {audit.read_text()} {history.text}"
    assert secret not in kept
    assert first not in kept
    dumped = str([redacted(one) for one in commands])
    assert str(secret_digest(secret)) not in dumped
    assert str(commands[-2].token.sealed_secret) not in dumped
