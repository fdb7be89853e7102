"""Tests variables over HTTP: permissions, compare-and-set, what stays secret, and what reads cost.

Nomad's recorded answers are played in `test_namespaces.py`.
"""

import asyncio
from hashlib import sha256

import pytest
from msgspec.structs import replace

from nodestate.server.api import views
from nodestate.server.api.request import fingerprint
from nodestate.storage.encryption import KEYRING_FILE
from nodestate.watches.watch import Waiter
from nodestate.wire.variables import UNDECRYPTABLE, WITHOUT_KEY
from tests.fsm.pooling import put_variable
from tests.server.api.guarding import KINDS, guard
from tests.server.api.streaming import streaming

MANAGER = KINDS["management"]
VALUE = "correct-horse-battery"
BODY = {"Items": {"password": VALUE}}
RULES = """
namespace "default" {
  variables {
    path "app/*"        { capabilities = ["read", "write", "destroy"] }
    path "app/closed*"  { capabilities = ["deny"] }
    path "app/inbox"    { capabilities = ["write"] }
    path "app/listed"   { capabilities = ["list"] }
  }
}
"""


@pytest.fixture
async def limited(make_api):
    """Return a server with variables, and a token with `RULES`."""
    guarded = await guard(await make_api(acl_enabled=True))
    for path in "app/open", "app/closed", "app/inbox", "app/listed", "other":
        await guarded.put(f"/v1/var/{path}", MANAGER, BODY)
    await guarded.put("/v1/var/app/open?namespace=team", MANAGER, BODY)
    return guarded, guarded.may(variables=RULES)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("path", "statuses"),
    [
        ("app/open", [200, 200, 204]),
        ("app/new", [404, 200, 204]),
        ("app/closed", [403, 403, 403]),
        ("app/closed-and-missing", [403, 403, 403]),
        ("app/inbox", [403, 200, 403]),
        ("app/listed", [403, 403, 403]),
        ("other", [403, 403, 403]),
        ("app/open?namespace=team", [403, 403, 403]),
    ],
)
async def test_the_closest_path_rule_decides_access_to_a_variable(
    limited, path, statuses
):
    guarded, token = limited

    answers = [
        await guarded.ask(method, f"/v1/var/{path}", token, body)
        for method, body in (("GET", None), ("PUT", BODY), ("DELETE", None))
    ]

    assert [one.status for one in answers] == statuses


async def test_lists_and_searches_show_only_variables_that_the_token_may_list(limited):
    guarded, token = limited
    search = {"Prefix": "app/", "Context": "vars"}

    listed = await guarded.get("/v1/vars?namespace=*", token)
    found = await guarded.put("/v1/search", token, search)

    paths = ["app/listed", "app/open"]
    assert listed.each("Path") == found.json["Matches"]["vars"] == paths
    assert (await guarded.get("/v1/vars", KINDS["write"])).json == []


async def test_a_conflict_shows_no_items_to_a_token_that_may_only_write(limited):
    guarded, token = limited

    answer = await guarded.put("/v1/var/app/inbox?cas=0", token, BODY)

    assert (answer.status, answer.json["Items"]) == (409, None)
    assert answer.json["ModifyIndex"] == answer.index > 0


async def test_a_cas_conflict_on_a_missing_variable_is_409_with_its_path_at_index_0(
    api,
):
    answer = await api.put("/v1/var/a?cas=7", BODY)

    assert (answer.status, answer.index, answer.json["Path"]) == (409, 0, "a")


async def test_a_list_is_paged_and_filtered(api):
    for path in "abc":
        await api.put(f"/v1/var/{path}", BODY)

    first = await api.get("/v1/vars?per_page=2")
    rest = await api.get(f"/v1/vars?next_token={first.headers['x-nomad-nexttoken']}")

    assert (first.each("Path"), rest.each("Path")) == (["a", "b"], ["c"])
    assert (await api.get("/v1/vars?filter=Path==b")).each("Path") == ["b"]
    assert (await api.get("/v1/vars?filter=Ciphertext==b")).status == 400


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("path", "body", "words"),
    [
        ("a?lock-renew=", {}, "lock-renew needs the ID of the lock"),
        ("a?lock-release", {"Lock": {}}, "lock-release needs the ID of the lock"),
        ("a?lock-renew&cas=1", {"Lock": {"ID": VALUE}}, "cas cannot be used"),
        ("a?lock-acquire&lock-release", BODY, "cannot be asked for together"),
        ("a?lock-acquire", {"Lock": {"TTL": "999ms"}}, "between 1s and 24h0m0s"),
        ("a?lock-acquire", {"Lock": {"TTL": "15"}}, "TTL must be a duration"),
        ("a?lock-acquire", {"Lock": {"LockDelay": "-1s"}}, "between 0s and 24h0m0s"),
        ("a?lock-acquire", {"Lock": {"LockDelay": "25h"}}, "between 0s and 24h0m0s"),
        ("nomad?lock-acquire", {}, "reserved top-level directory"),
        ("a%ff?lock-renew", {"Lock": {"ID": VALUE}}, "invalid path"),
        ("nomad", BODY, "reserved top-level directory"),
        ("nomad/job-templates/a/b", BODY, "reserved directory path"),
        ("a%ff", BODY, "invalid path"),
        ("a?namespace=*", BODY, "namespace"),
        ("a?cas=" + "9" * 30, BODY, "value out of range"),
        ("a", {"Items": {"a": [VALUE]}}, "found a list, expected a string"),
        ("a", {"Items": {"a": "é" * 33_000}}, "64KiB"),
        ("a", '{"Items": {"a": "' + VALUE, "not one JSON value"),
    ],
)
async def test_a_bad_write_changes_nothing_and_quotes_no_value(api, path, body, words):
    answer = await api.put(f"/v1/var/{path}", body)

    assert (answer.status, words in answer.text) == (400, True), answer.text
    assert VALUE not in answer.text
    assert (api.proposer.commands, api.disk.read_file(KEYRING_FILE)) == ([], None)


async def test_a_variable_writes_idempotency_fingerprint_cannot_be_recomputed_from_its_body(
    api,
):
    body, key = '{"Items":{"pin":"1234"}}', {"Idempotency-Key": "k"}

    first, again = [await api.ask("PUT", "/v1/var/a", body, key) for _ in range(2)]
    other = await api.ask("PUT", "/v1/var/a", body.replace("1", "0"), key)

    assert (again.json, other.status) == (first.json, 422)
    (used,) = api.replica.state().idempotency_keys.values()
    for content in body.encode(), sha256(body.encode()).digest():
        assert used.fingerprint != fingerprint(
            "/v1/var/a", {}, token="", content=content
        )


async def test_a_variables_ciphertext_cannot_be_decrypted_at_another_path(api):
    await api.put("/v1/var/a", BODY)
    (command,) = api.proposer.commands

    api.replica.apply(replace(command, variable=replace(command.variable, path="b")))

    answer = await api.get("/v1/var/b")
    assert (answer.status, answer.text.startswith(UNDECRYPTABLE)) == (500, True)


async def test_a_variable_without_its_key_can_be_listed_and_replaced(api):
    index = api.replica.apply(put_variable("a")).index

    lost = await api.get("/v1/var/a")
    conflict = await api.put("/v1/var/a?cas=0", BODY)
    await api.put(f"/v1/var/a?cas={index}", BODY)

    assert (lost.status, KEYRING_FILE in lost.text) == (503, True)
    assert lost.text.startswith(WITHOUT_KEY)
    assert (conflict.status, conflict.index) == (409, index)
    assert (await api.get("/v1/var/a")).json["Items"] == BODY["Items"]
    keys = (await api.get("/v1/operator/keyring/keys")).json
    assert {one["KeyID"] == "k": one["State"] for one in keys} == {
        True: "inactive",
        False: "active",
    }


async def test_events_name_a_variable_without_its_items(api):
    async with streaming(api, "topic=Variable:a") as stream:
        for path in "ba":
            written = await api.put(f"/v1/var/{path}", BODY)
        await api.ask("DELETE", "/v1/var/a")
        events = await stream.events() + await stream.events()

    stub = {key: value for key, value in written.json.items() if key != "Items"}
    assert [(one["Type"], one["Payload"]) for one in events] == [
        ("VariableUpserted", {"Variable": stub}),
        ("VariableDeleted", {"Variable": stub}),
    ]


@pytest.mark.slow
async def test_among_10_000_variables_a_write_wakes_and_encodes_only_the_watched_ones(
    api, monkeypatch
):
    for number in range(10_000):
        index = api.replica.apply(put_variable(f"team{number // 10}/{number}")).index
    rows, woken = [], []
    stub, wake = views.variable_stub, Waiter.wake
    monkeypatch.setattr(
        views, "variable_stub", lambda one: rows.append(one) or stub(one)
    )
    monkeypatch.setattr(Waiter, "wake", lambda one: woken.append(one) or wake(one))
    paths = (
        "var/team7/70?",
        "vars?prefix=team7/&",
        "var/team8/80?",
        "vars?prefix=team8/&",
    )
    reads = [asyncio.create_task(api.get(f"/v1/{one}index={index}")) for one in paths]
    await api.until_waiting(4)

    await api.put("/v1/var/team7/70", BODY)

    read, listed = await asyncio.gather(*reads[:2])
    assert read.json["Items"] == BODY["Items"]
    assert (len(listed.json), len(rows), len(woken)) == (10, 10, 2)
    for one in reads[2:]:
        one.cancel()


async def test_a_write_is_not_acknowledged_if_new_members_cannot_store_its_key(api):
    api.proposer.gate.clear()
    writing = asyncio.create_task(api.put("/v1/var/app", BODY))
    await api.until(lambda: bool(api.proposer.gate._waiters))

    api.admin.index += 1
    api.leadership.addresses = ()
    api.proposer.gate.set()
    await api.pass_time(writing, 10)

    assert (await writing).status == 504
