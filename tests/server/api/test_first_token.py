"""Tests the initial management token, of which the servers are given only the digest."""

import asyncio

import pytest

from nodestate.errors import NoLeaderError, OutcomeUnknownError
from nodestate.fsm.snapshot import encode_pieces
from nodestate.model.acl import secret_digest
from nodestate.model.command import BootstrapByDigest
from nodestate.model.encoding import MSGPACK
from nodestate.model.settings import StateVersion
from nodestate.model.versions import NOT_LIVE
from tests.fsm.acls import bootstrap, new_token, put_tokens, secret_of, uuid
from tests.server.api.aclworld import UNKNOWN_SECRET, Acls, as_who
from tests.server.api.restoring import SNAPSHOT, snapshot_of

SECRET = secret_of(7)
SELF = "/v1/acl/token/self"
BOOTSTRAP = "/v1/acl/bootstrap"
BY_DIGEST = BootstrapByDigest(
    at_ns=1, accessor_id=uuid(8), secret_sha256=secret_digest(SECRET)
)


@pytest.fixture
async def api(make_api):
    digest = secret_digest(SECRET).hex()
    return await make_api(acl_enabled=True, acl_bootstrap_sha256=digest)


@pytest.fixture
def admin(api):
    return Acls(api, {"SecretID": SECRET, "AccessorID": ""})


async def test_the_first_token_works_at_once_and_its_secret_is_never_stored(api, admin):
    own = await admin.get(SELF)

    assert (own.status, own.json["Type"], own.json["SecretID"]) == (
        200,
        "management",
        "",
    )
    assert (await admin.get(SELF, SECRET.upper())).json == own.json
    (entry,) = api.proposer.commands
    kept = b"".join([MSGPACK.encode(entry), *encode_pieces(api.replica.state())])
    assert SECRET.encode() not in kept + repr(api.logs).encode()


async def test_a_first_write_keeps_its_idempotency_key(api, admin):
    body = {"Type": "management"}
    answers = [
        await admin.put("/v1/acl/token", body, Idempotency_Key="k") for _ in "12"
    ]

    assert [one.status for one in answers] == [200, 200]
    assert len(api.replica.state().acl_tokens) == 2


async def test_with_a_first_token_other_secrets_and_bootstraps_are_refused_without_a_log_entry(
    api, admin
):
    for secret in ("", UNKNOWN_SECRET, secret_digest(SECRET).hex()):
        assert (await admin.get("/v1/nodes", secret)).status == 403
    for body in (None, {"BootstrapSecret": SECRET}):
        refused = await api.put(BOOTSTRAP, body)
        assert (refused.status, "admin.env" in refused.text) == (400, True)

    assert api.proposer.commands == []


async def test_first_requests_at_once_make_one_token(api, admin):
    api.proposer.gate.clear()
    asking = [asyncio.create_task(admin.get(SELF)) for _ in range(3)]
    await api.until(lambda: len(api.proposer.gate._waiters) == 3)
    api.proposer.gate.set()

    assert [one.status for one in await asyncio.gather(*asking)] == [200] * 3
    assert len(api.replica.state().acl_tokens) == 1


@pytest.mark.parametrize("error", [NoLeaderError("full"), OutcomeUnknownError("lost")])
async def test_a_failed_first_token_entry_is_a_5xx_and_the_next_request_works(
    api, admin, error
):
    api.proposer.errors.append(error)

    failed = await admin.put("/v1/acl/token", {"Type": "management"})

    assert failed.status >= 500
    assert failed.outcome == "none"
    assert (await admin.get(SELF)).status == 200


async def test_the_first_token_is_503_until_a_new_cluster_has_its_state_version(api):
    del api.replica.state().settings[StateVersion.kind]

    answer = await api.get(SELF, as_who(SECRET))

    assert (answer.status, answer.text) == (503, NOT_LIVE)
    assert api.proposer.commands == []


async def test_a_deleted_first_token_is_not_created_again(api, admin):
    accessor_id = (await admin.get(SELF)).json["AccessorID"]
    await admin.delete(f"/v1/acl/token/{accessor_id}")

    api.replica.apply(BY_DIGEST)  # as a server that lags would propose

    assert (await admin.get(SELF)).status == 403
    assert (await api.put(BOOTSTRAP)).status == 400
    assert not api.replica.state().acl_digests


async def test_a_bootstrap_reset_works_after_the_first_token_was_used(api, admin):
    api.reset_index = (await admin.get(SELF)).json["CreateIndex"]

    assert (await api.put(BOOTSTRAP)).json["SecretID"]


async def test_the_first_token_has_no_effect_on_a_bootstrapped_cluster(api, admin):
    api.replica.apply(bootstrap())

    assert (await admin.get(SELF)).status == 403


async def test_a_restore_brings_the_tokens_of_the_snapshot(api, admin):
    without = snapshot_of(api.replica.state())
    await admin.get(SELF)
    with_token = snapshot_of(api.replica.state())

    assert (await admin.put(SNAPSHOT, with_token)).status == 200
    assert (await admin.get(SELF)).status == 200
    assert (await admin.put(SNAPSHOT, without)).status == 200
    assert (await admin.get(SELF)).status == 403
    assert (await api.put(BOOTSTRAP)).status == 400


def test_no_other_token_can_have_the_first_tokens_secret(api):
    api.replica.apply(BY_DIGEST)

    assert "another token" in api.replica.apply(put_tokens(new_token(7))).reason


def test_the_first_token_cannot_have_another_tokens_secret(api):
    api.replica.apply(put_tokens(new_token(7)))

    assert "another token" in api.replica.apply(BY_DIGEST).reason
