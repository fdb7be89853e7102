"""Tests locks over HTTP: who may write, who sees a lock's id, and what a repeated request gets."""

import json
from types import SimpleNamespace

import pytest

from nodestate.fsm.snapshot import encode_pieces
from nodestate.model.command import ExpireLocks
from nodestate.model.encoding import MSGPACK
from nodestate.model.outcome import LOCK_NOT_HELD, LOCKED, NOT_LOCKED, IdempotencyKey
from nodestate.server.api.locks import new_id
from tests.server.api.guarding import KINDS, guard, lagging
from tests.server.api.streaming import streaming

PATH = "/v1/var/leader"
KEY = ("default", "leader")
ITEMS = {"Items": {"who": "me"}}


async def acquire(api, body=None):
    """Return the body with which the holder proves itself."""
    answer = await api.put(f"{PATH}?lock-acquire", body or {})
    assert answer.status == 200, answer.text
    return {"Lock": answer.json["Lock"]}


def lease(api):
    return api.replica.state().leases.get(KEY)


def expire(api):
    api.replica.apply(ExpireLocks(at_ns=1, renewals=((KEY, lease(api).renew_index),)))


async def test_an_acquisition_creates_the_variable_and_returns_the_locks_index(api):
    body = {"Lock": {"TTL": "90s"}}

    answer = await api.put(f"{PATH}?lock-acquire", body)

    lock = answer.json["Lock"]
    assert (lock["TTL"], lock["LockDelay"]) == ("1m30s", "15s")
    assert (lock["Index"], len(lock["ID"])) == (answer.json["ModifyIndex"], 36)
    assert (await api.get(PATH)).json == answer.json | {"Lock": lock | {"ID": ""}}


@pytest.mark.parametrize(("sent", "kept"), [({}, "me"), ({"who": "you"}, "you")])
async def test_an_acquisition_replaces_the_items_only_if_it_has_any(api, sent, kept):
    await api.put(PATH, ITEMS)

    answer = await api.put(f"{PATH}?lock-acquire", {"Items": sent})

    assert answer.json["Items"] == (await api.get(PATH)).json["Items"] == {"who": kept}


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("method", "query", "lock_id", "text"),
    [
        ("PUT", "?lock-acquire", "", LOCKED),
        ("PUT", "", "", LOCKED),
        ("DELETE", "", "", LOCKED),
        ("PUT", "", "other", LOCK_NOT_HELD),
        ("DELETE", "", "other", LOCK_NOT_HELD),
        ("PUT", "?lock-renew", "other", LOCK_NOT_HELD),
        ("PUT", "?lock-release", "other", LOCK_NOT_HELD),
    ],
)
async def test_only_the_holder_may_change_a_locked_variable(
    api, method, query, lock_id, text
):
    await acquire(api, ITEMS)
    before = (await api.get(PATH)).json, lease(api)
    body = {"Items": {"who": "you"}, "Lock": {"ID": lock_id}}

    answer = await api.ask(method, PATH + query, json.dumps(body))

    assert (answer.status, answer.text) == (409, text)
    assert ((await api.get(PATH)).json, lease(api)) == before


async def test_a_cas_write_to_a_locked_variable_is_409_with_the_variable_as_its_body(
    api,
):
    held = await acquire(api)

    answer = await api.put(f"{PATH}?cas={held['Lock']['Index']}", ITEMS)

    assert (answer.status, answer.json["Lock"]) == (409, held["Lock"] | {"ID": ""})


async def test_the_holder_writes_renews_and_releases(api):
    held = await acquire(api)

    written = await api.put(PATH, held | ITEMS)
    renewed = await api.put(f"{PATH}?lock-renew", held | {"Items": {"who": "old"}})
    is_shown = "Lock" in (await api.get(PATH)).json
    released = await api.put(f"{PATH}?lock-release", held)

    assert written.json["Lock"] == renewed.json["Lock"] == held["Lock"]
    assert renewed.json["ModifyIndex"] == written.json["ModifyIndex"] < released.index
    read = (await api.get(PATH)).json
    assert (is_shown, "Lock" in read, read["Items"]) == (True, False, ITEMS["Items"])
    assert (await acquire(api))["Lock"]["Index"] > held["Lock"]["Index"]


async def test_the_holder_deletes_the_variable_with_its_lock(api):
    held = await acquire(api)

    answer = await api.ask("DELETE", PATH, json.dumps(held))

    assert (answer.status, (await api.get(PATH)).status, lease(api)) == (204, 404, None)


@pytest.mark.parametrize("query", ["", "?lock-renew", "?lock-release"])
async def test_a_former_holder_is_refused_even_if_the_lock_is_free(api, query):
    held = await acquire(api)
    expire(api)

    answer = await api.put(PATH + query, held | ITEMS)

    assert (answer.status, answer.text) == (409, LOCK_NOT_HELD)


@pytest.mark.parametrize("query", ["", "?lock-renew"])
@pytest.mark.parametrize("field", ["TTL", "LockDelay"])
async def test_a_held_locks_ttl_and_delay_cannot_change(api, query, field):
    held = await acquire(api)

    answer = await api.put(PATH + query, ITEMS | {"Lock": held["Lock"] | {field: "1h"}})

    assert (answer.status, "cannot change" in answer.text) == (400, True)


async def test_the_ttl_of_a_lock_that_was_just_acquired_elsewhere_cannot_change(api):
    held = await acquire(api)
    acquisition = api.proposer.commands[-1]
    await api.put(f"{PATH}?lock-release", held)
    lagging(api.replica, acquisition)

    answer = await api.put(PATH, ITEMS | {"Lock": held["Lock"] | {"TTL": "1h"}})

    assert (answer.status, "cannot change" in answer.text) == (400, True)


async def test_a_holders_write_needs_no_read_index(api):
    held = await acquire(api)
    api.replica.linearizable_deadlines_s.clear()

    assert (await api.put(PATH, ITEMS | held)).status == 200
    assert not api.replica.linearizable_deadlines_s


async def test_only_the_holder_sees_the_lock_id_and_a_renewal_sends_no_event(api):
    async with streaming(api, "topic=Variable") as stream:
        held = await acquire(api)
        await api.put(f"{PATH}?lock-renew", held)
        listed = await api.get("/v1/vars")
        stored = b"".join(encode_pieces(api.replica.state()))
        await api.put(f"{PATH}?lock-release", held)
        events = await stream.events() + await stream.events()

    shown = held["Lock"] | {"ID": ""}
    assert [one["Payload"]["Variable"].get("Lock") for one in events] == [shown, None]
    assert (listed.each("Lock"), listed.index) == ([shown], shown["Index"])
    stored += MSGPACK.encode(api.proposer.commands)
    assert held["Lock"]["ID"].encode() not in stored


async def test_a_replayed_acquisition_renews_the_lock_or_is_refused_after_expiry(api):
    async def ask(key="k"):
        return await api.ask(
            "PUT", f"{PATH}?lock-acquire", "{}", {"Idempotency-Key": key}
        )

    first, counted_from = await ask(), lease(api).renew_index
    again = await ask()
    assert (again.json, again.headers["idempotency-replayed"]) == (first.json, "true")
    assert lease(api).renew_index > counted_from

    expire(api)
    late, other = await ask(), await ask("other")

    assert (late.status, other.status, (await ask()).status) == (409, 200, 409)
    assert (late.text, late.headers["idempotency-replayed"]) == (LOCK_NOT_HELD, "true")
    assert other.json["Lock"]["ID"] != first.json["Lock"]["ID"]


async def test_a_releases_items_are_not_part_of_its_idempotency_fingerprint(api):
    held, key = await acquire(api, ITEMS), {"Idempotency-Key": "k"}

    for body in (held | ITEMS, held):
        answer = await api.ask("PUT", f"{PATH}?lock-release", json.dumps(body), key)

    assert (answer.status, answer.headers["idempotency-replayed"]) == (200, "true")


async def test_a_repeated_renewal_renews_again(api):
    body, counted_from = json.dumps(await acquire(api)), set()

    for _ in range(2):
        await api.ask("PUT", f"{PATH}?lock-renew", body, {"Idempotency-Key": "k"})
        counted_from.add(lease(api).renew_index)

    assert (len(counted_from), api.replica.state().idempotency_keys) == (2, {})


async def test_acquiring_needs_write_revoking_needs_management_and_items_need_read(
    make_api,
):
    guarded = await guard(await make_api(acl_enabled=True))
    await guarded.put(PATH, KINDS["management"], ITEMS)
    rules = 'namespace "default" { variables { path "*" { capabilities = ["%s"] } } }'
    reader = guarded.may(variables=rules % "read")
    refused = await guarded.put(f"{PATH}?lock-acquire", reader, {})
    writer = guarded.may(variables=rules % "write")
    taken = await guarded.put(f"{PATH}?lock-acquire", writer, {})

    assert (refused.status, taken.status, taken.json["Items"]) == (403, 200, None)
    for token, status in ((writer, 403), (KINDS["management"], 200)):
        assert (await guarded.put(f"{PATH}?lock-revoke", token, {})).status == status


async def test_a_locks_ttl_is_rounded_up_to_whole_milliseconds(api):
    held = await acquire(api, {"Lock": {"TTL": "1000.4ms"}})

    assert (held["Lock"]["TTL"], lease(api).lock.ttl_ns) == ("1.001s", 1_001_000_000)


async def test_an_acquisition_heeds_cas(api):
    index = (await api.put(PATH, ITEMS)).index

    refused = await api.put(f"{PATH}?lock-acquire&cas=0", {})

    assert (refused.status, lease(api)) == (409, None)
    assert (await api.put(f"{PATH}?lock-acquire&cas={index}", {})).status == 200


def test_a_lock_id_depends_on_the_body_and_not_only_on_the_key_and_caller():
    kept = {"idempotency": lambda: IdempotencyKey("k", b"f"), "asked_by": lambda: "a"}

    ids = {new_id(SimpleNamespace(content=one, **kept)) for one in (b"1", b"2")}

    assert len(ids) == 2


async def test_a_revoked_lock_refuses_every_write_until_it_expires(api):
    held = await acquire(api)
    counted_from = lease(api).renew_index

    revoked = await api.put(f"{PATH}?lock-revoke", {})

    shown = held["Lock"] | {"ID": ""}
    assert revoked.json["Lock"] == (await api.get(PATH)).json["Lock"] == shown
    for query in ("", "?lock-acquire", "?lock-renew", "?lock-release"):
        assert (await api.put(PATH + query, held | ITEMS)).status == 409
    assert lease(api).renew_index == counted_from
    expire(api)
    await acquire(api)


async def test_a_forced_revocation_frees_only_the_lock_with_the_given_index(api):
    first = {"Lock": {"Index": (await acquire(api))["Lock"]["Index"]}}

    freed = await api.put(f"{PATH}?lock-revoke&force=true", first)
    none = await api.put(f"{PATH}?lock-revoke", {})
    held = await acquire(api)
    late = await api.put(f"{PATH}?lock-revoke&force=true", first)

    assert (freed.status, "Lock" in freed.json) == (200, False)
    assert (none.status, none.text, late.status) == (409, NOT_LOCKED, 409)
    assert (await api.put(f"{PATH}?lock-renew", held)).status == 200


@pytest.mark.parametrize(
    ("query", "body"),
    [
        ("lock-revoke&cas=1", {}),
        ("lock-revoke&force=maybe", {}),
        ("lock-revoke", {"Lock": {"Index": -1}}),
        ("lock-revoke&lock-renew", {}),
    ],
)
async def test_a_bad_revocation_changes_nothing(api, query, body):
    await acquire(api)
    before = lease(api)

    answer = await api.put(f"{PATH}?{query}", body)

    assert (answer.status, lease(api)) == (400, before)
