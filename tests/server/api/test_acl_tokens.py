"""Tests how ACL tokens are made, listed, read, changed and deleted over HTTP, and who may do so."""

import pytest

from nodestate.fsm.state import ACL_TOKENS
from nodestate.model.command import UpsertTokens
from nodestate.model.encoding import MSGPACK
from nodestate.server.api import request_check
from tests.server.api.aclworld import UNKNOWN_SECRET, as_who, bootstrapped
from tests.server.api.conftest import READ_HEADERS
from tests.server.api.guarding import told
from tests.server.api.streaming import streaming

UNKNOWN = "11111111-2222-3333-4444-555555555555"
CHOSEN = "0f6c2f60-5c1f-4a1e-9d9f-1a2b3c4d5e6f"

TOKEN = "/v1/acl/token"
HOUR_NS = 3600 * 1_000_000_000


@pytest.fixture
async def acls(acl_api):
    acls = await bootstrapped(acl_api)
    await acls.policy("reader")
    return acls


def table_index(acls):
    return acls.api.replica.state().table_index(ACL_TOKENS)


def body(**fields):
    return {"Name": "n", "Type": "client", "Policies": ["reader"], **fields}


def complaint(*texts):
    noun = "error" if len(texts) == 1 else "errors"
    lines = "".join(f"\t* {text}\n" for text in texts)
    return f"token 0 invalid: {len(texts)} {noun} occurred:\n{lines}\n"


# Made


@pytest.mark.parametrize("method", ["PUT", "POST"])
async def test_a_new_token_is_answered_in_full(acls, method):
    answer = await acls.ask(method, TOKEN, body(Name="reader", Policies=["node-read"]))

    token = answer.json
    assert answer.status == 200
    assert answer.nomad_headers() == {"x-nomad-index"}
    assert token.keys() == {
        *("AccessorID", "SecretID", "Name", "Type", "Policies", "Global", "Hash"),
        *("CreateTime", "CreateIndex", "ModifyIndex"),
        *("ExpirationTTL", "ExpirationTime", "Roles"),
    }
    # As recorded.
    assert token["Hash"] == "vYdLBcGYfBJyzbqLTPb9SAMTWdL+P5N9jJ/ULYYmRUI="
    assert token["CreateTime"] == "2023-11-14T22:13:20Z"
    assert answer.index == token["CreateIndex"] == token["ModifyIndex"]
    assert len({token["AccessorID"], token["SecretID"], acls.secret}) == 3


async def test_a_token_works_at_once_and_may_name_a_missing_policy(acls):
    token = await acls.token("missing")

    own = await acls.get("/v1/acl/token/self", token["SecretID"])

    assert own.json == token


async def test_a_token_body_with_gos_zero_values_is_accepted(acls):
    sent = body(
        AccessorID="",
        SecretID="",
        Hash=None,
        CreateTime="0001-01-01T00:00:00Z",
        CreateIndex=0,
        ModifyIndex=0,
        Roles=None,
        ExpirationTime=None,
        ExpirationTTL="",
    )

    assert (await acls.put(TOKEN, sent)).status == 200


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("sent", "text"),
    [
        ({"Name": "n" * 257}, complaint("token name too long")),
        ({"Policies": None}, complaint("client token missing policies")),
        ({"Policies": []}, complaint("client token missing policies")),
        ({"Type": "management"}, complaint("management token cannot be associated with policies")),
        ({"Type": ""}, complaint("token type must be client or management")),
        (
            {"Type": "root", "Name": "n" * 257},
            complaint("token name too long", "token type must be client or management"),
        ),
        ({"ExpirationTTL": "-1h"}, complaint("token expiration TTL '-1h0m0s' should not be negative")),
        ({"ExpirationTTL": "1s"}, complaint("expiration time cannot be less than 1m0s in the future (was 1s)")),
        (
            {"ExpirationTTL": "25h"},
            complaint(
                "expiration time cannot be more than 24h0m0s in the future (was 25h0m0s)"
            ),
        ),
        ({"ExpirationTTL": "soon"}, "ExpirationTTL must be a duration"),
        ({"ExpirationTTL": 1.5}, "ExpirationTTL must be a duration"),
        ({"ExpirationTTL": True}, "ExpirationTTL must be a duration"),
        ({"ExpirationTTL": {}}, "ExpirationTTL must be a duration"),
        ({"ExpirationTTL": 9 * 10**19}, "token 0 invalid: 1 error occurred"),
        ({"ExpirationTime": "x"}, "request body at ExpirationTime: found a string"),
        ({"Roles": [{"Name": "none"}]}, "cannot find role none"),
        ({"Roles": [{"ID": UNKNOWN}]}, f"cannot find role {UNKNOWN}"),
        ({"Policies": "reader"}, "request body at Policies: found a string"),
        ({"AccessorID": "x"}, "token lookup failed: index error: UUID must be 36"),
    ],
)  # fmt: skip
async def test_an_invalid_token_is_refused(acls, sent, text):
    answer = await acls.put(TOKEN, body(**sent))

    assert (answer.status, answer.text[: len(text)]) == (400, text)
    assert answer.outcome == "none"
    assert len(acls.api.replica.state().acl_tokens) == 1


async def test_a_client_token_can_be_created_with_a_chosen_accessor_and_secret(acls):
    brought = body(AccessorID=UNKNOWN, SecretID=CHOSEN.upper())

    half = await acls.put(TOKEN, body(AccessorID=UNKNOWN))
    made = await acls.put(TOKEN, brought)
    taken = await acls.put(TOKEN, body(AccessorID=CHOSEN, SecretID=CHOSEN))
    manager = await acls.put(
        TOKEN, {"AccessorID": CHOSEN, "SecretID": CHOSEN, "Type": "management"}
    )

    assert (made.json["AccessorID"], made.json["SecretID"]) == (UNKNOWN, CHOSEN)
    assert told(half) == (404, f"cannot find token {UNKNOWN}")
    assert taken.status == 409
    assert CHOSEN not in taken.text
    assert manager.status == 404
    assert (await acls.get("/v1/acl/token/self", CHOSEN)).json == made.json


async def test_a_new_token_shows_its_roles_and_expiration(acls):
    role = await acls.role("r", "reader")
    by_name = body(Policies=None, Roles=[{"Name": "r"}], ExpirationTTL="1h")
    by_id = body(Roles=[{"ID": role["ID"]}], ExpirationTTL=HOUR_NS)

    for sent in (by_name, by_id):
        token = (await acls.put(TOKEN, sent)).json
        assert token["Roles"] == [{"ID": role["ID"], "Name": "r"}]
        assert token["ExpirationTTL"] == "1h0m0s"
        assert token["ExpirationTime"] == "2023-11-14T23:13:20Z"


async def test_an_expired_token_is_refused_but_readable_by_management(acls):
    token = await acls.token("reader", ExpirationTTL="1m")
    acls.api.clock.set_ahead(61)

    answer = await acls.get("/v1/acl/token/self", token["SecretID"])

    assert answer.status == 403
    assert answer.text in {"Permission denied", "ACL token expired"}
    # A manager sees it until it is removed.
    path = f"{TOKEN}/{token['AccessorID']}"
    assert (await acls.get(path)).json == token


async def test_a_token_that_has_expired_since_it_was_checked_writes_nothing(
    acls, monkeypatch
):
    token = await acls.token(Type="management", Policies=None, ExpirationTTL="1m")
    read_body = request_check.read_body

    async def read_slowly(*arguments, **limits):
        acls.api.clock.set_ahead(61)
        return await read_body(*arguments, **limits)

    monkeypatch.setattr(request_check, "read_body", read_slowly)
    answer = await acls.put(TOKEN, body(), token["SecretID"])

    assert answer.status == 403
    assert len(acls.api.replica.state().acl_tokens) == 2


async def test_a_token_creation_repeated_with_its_idempotency_key_gives_the_same_token(
    acls,
):
    first = await acls.put(TOKEN, body(), Idempotency_Key="k")
    again = await acls.put(TOKEN, body(), Idempotency_Key="k")
    other = await acls.put(TOKEN, body(Name="o"), Idempotency_Key="k")

    assert (again.status, again.body, again.index) == (200, first.body, first.index)
    assert again.headers["idempotency-replayed"] == "true"
    assert other.status == 422
    assert len(acls.api.replica.state().acl_tokens) == 2


async def test_the_stored_outcome_of_an_idempotency_key_has_no_secret(acls):
    token = (await acls.put(TOKEN, body(), Idempotency_Key="k")).json
    state = acls.api.replica.state()

    kept = MSGPACK.encode(
        [
            *(key.outcome for key in state.idempotency_keys.values()),
            *(
                remembered.outcome
                for session in state.sessions.values()
                for remembered in session.outcomes.values()
            ),
        ]
    )

    assert token["AccessorID"].encode() in kept
    assert token["SecretID"].encode() not in kept


async def test_replaying_the_creation_of_a_deleted_token_is_404(acls):
    made = (await acls.put(TOKEN, body(), Idempotency_Key="k")).json
    await acls.delete(f"{TOKEN}/{made['AccessorID']}")

    again = await acls.put(TOKEN, body(), Idempotency_Key="k")

    assert told(again) == (404, "ACL token not found")


async def test_the_repr_of_a_token_command_shows_no_secret(acls):
    token = await acls.token("reader")
    command = acls.api.proposer.commands[-1]

    assert isinstance(command, UpsertTokens)
    assert command.asked_by == acls.accessor
    assert token["SecretID"] not in repr(command)


# Changed


async def change(acls, token, **fields):
    accessor = token["AccessorID"]
    return await acls.put(f"{TOKEN}/{accessor}", body(AccessorID=accessor, **fields))


async def test_a_token_update_keeps_the_secret_accessor_and_creation_fields(acls):
    token = await acls.token("reader")
    acls.api.clock.set_ahead(100)

    answer = await change(acls, token, Name="new", Policies=["a", "b"], CreateIndex=7)

    changed = answer.json
    assert answer.index == changed["ModifyIndex"] == table_index(acls)
    assert (changed["Name"], changed["Policies"]) == ("new", ["a", "b"])
    for kept in ("SecretID", "AccessorID", "CreateTime", "CreateIndex"):
        assert changed[kept] == token[kept]
    assert changed["Hash"] != token["Hash"]
    assert changed["ModifyIndex"] > token["ModifyIndex"]


async def test_an_update_does_not_recreate_a_deleted_token(acls):
    token = await acls.token("reader")
    path = f"{TOKEN}/{token['AccessorID']}"
    await acls.delete(path)

    answer = await acls.put(path, token)

    accessor = token["AccessorID"]
    assert told(answer) == (404, f"cannot find token {accessor}")
    assert (await acls.get(f"{TOKEN}/self", token["SecretID"])).status == 403


async def test_a_token_can_become_management_by_an_update_without_an_id_in_the_path(
    acls,
):
    token = await acls.token("reader")
    sent = {"AccessorID": token["AccessorID"], "Type": "management"}

    answer = await acls.put(TOKEN, sent)

    assert (answer.json["Type"], answer.json["Policies"]) == ("management", None)
    assert (await acls.get("/v1/acl/tokens", token["SecretID"])).status == 200


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"Global": True}, "cannot toggle global mode of {}"),
        ({"ExpirationTTL": "2h"}, "cannot update expiration TTL"),
        ({"ExpirationTTL": "-2h"}, "cannot update expiration TTL"),
        ({"ExpirationTime": "2030-01-01T00:00:00Z"}, "cannot update expiration time"),
        ({"AccessorID": UNKNOWN}, "ACL token accessor does not match request path"),
        ({"AccessorID": ""}, "ACL token accessor does not match request path"),
        ({"Type": "x"}, complaint("token type must be client or management")),
    ],
)
async def test_an_update_of_a_tokens_immutable_fields_is_refused(acls, fields, text):
    token = await acls.token("reader", ExpirationTTL="1h")
    accessor = token["AccessorID"]

    answer = await acls.put(
        f"{TOKEN}/{accessor}", body(**{"AccessorID": accessor, **fields})
    )

    assert told(answer) == (400, text.format(accessor))
    assert (await acls.get(f"{TOKEN}/{accessor}")).json == token


async def test_a_token_update_may_repeat_the_expiration_time(acls):
    token = await acls.token("reader", ExpirationTTL="1h")

    answer = await acls.put(f"{TOKEN}/{token['AccessorID']}", token)

    assert answer.status == 200
    assert answer.json["ExpirationTime"] == token["ExpirationTime"]


# Deleted


async def test_a_deleted_token_is_refused_at_once(acls):
    token = await acls.token("reader")

    answer = await acls.delete(f"{TOKEN}/{token['AccessorID']}")
    after = await acls.get("/v1/acl/policies", token["SecretID"])

    assert (answer.status, answer.body) == (200, b"")
    assert "content-type" not in answer.headers
    assert answer.index == table_index(acls)
    assert told(after) == (403, "ACL token not found")


@pytest.mark.parametrize(
    ("accessor", "text"),
    [
        (UNKNOWN, f"Cannot delete nonexistent tokens: {UNKNOWN}"),
        ("anonymous", "token lookup failed: index error: UUID must be 36 characters"),
    ],
)
async def test_deleting_an_unknown_token_is_400(acls, accessor, text):
    assert told(await acls.delete(f"{TOKEN}/{accessor}")) == (400, text)


# Read


async def test_the_token_list_has_stubs_sorted_by_accessor_and_no_secrets(acls):
    tokens = [await acls.token("reader", Name=f"t{n}") for n in range(5)]

    answer = await acls.get("/v1/acl/tokens")

    accessors = answer.each("AccessorID")
    assert accessors == sorted([acls.accessor, *(t["AccessorID"] for t in tokens)])
    stub = next(stub for stub in answer.json if stub["Name"] == "t0")
    assert stub == {
        k: v for k, v in tokens[0].items() if k not in {"SecretID", "ExpirationTTL"}
    }
    assert answer.index == table_index(acls)
    assert answer.nomad_headers() == READ_HEADERS
    assert "SecretID" not in answer.text
    for token in tokens:
        assert token["SecretID"] not in answer.text


async def test_the_token_list_supports_global_prefix_reverse_and_filter(acls):
    for name in ("a", "b"):
        await acls.token("reader", Name=name)
    worldwide = await acls.token("reader", Name="g", Global=True)

    async def names(query):
        answer = await acls.get(f"/v1/acl/tokens?{query}")
        return answer.each("Name")

    listed = await names("")
    assert sorted(await names("global")) == ["Bootstrap Token", "g"]
    assert await names("global=false") == listed
    prefix = worldwide["AccessorID"].replace("-", "").upper()
    assert await names(f"prefix={prefix}") == ["g"]
    assert await names(f"prefix={prefix[:8]}") == listed
    assert await names("prefix=ffff") == []
    assert await names("reverse") == listed[::-1]
    assert await names('filter=Name=="a"') == ["a"]
    assert await names('filter=Policies%20is%20not%20empty%20and%20Name!="a"') == [
        name for name in listed if name in {"b", "g"}
    ]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("query", "text"),
    [
        ("prefix=123", "acl token lookup failed: index error: Input (without hyphens) must be even length"),
        ("prefix=zz", "acl token lookup failed: index error: Invalid UUID"),
        ("per_page=x", "Expect a number for `per_page`"),
        ("global=x", "Expect `true` or `false` for `global`"),
        ('filter=SecretID=="a"', "failed to create result paginator: failed to read filter expression: no field is called 'SecretID'"),
        ('filter=Hush=="a"', "failed to create result paginator: failed to read filter expression: no field is called 'Hush'"),
        ('filter=Secret=="a"', "failed to create result paginator: failed to read filter expression: no field is called 'Secret'"),
    ],
)  # fmt: skip
async def test_a_bad_query_of_the_token_list_is_400(acls, query, text):
    answer = await acls.get(f"/v1/acl/tokens?{query}")

    assert (answer.status, answer.text[: len(text)]) == (400, text)


async def test_a_blocking_token_list_wakes_on_tokens_and_not_on_policies(acls):
    path = f"/v1/acl/tokens?index={table_index(acls)}"

    async def write():
        await acls.policy("other")
        assert acls.api.gauge("nodestate_api_waiters") == 1
        await acls.token("reader")

    answer = await acls.api.read_during(path, write, {"X-Nomad-Token": acls.secret})

    assert len(answer.json) == 2
    assert answer.index == table_index(acls)


async def test_a_token_is_readable_by_management_tokens_and_by_its_holder(acls):
    own, other = await acls.token("reader"), await acls.token("reader")
    path = f"{TOKEN}/{own['AccessorID']}"

    for secret in (acls.secret, own["SecretID"]):
        answer = await acls.get(path, secret)
        assert answer.json == own
        assert answer.index == own["ModifyIndex"]
        assert answer.nomad_headers() == READ_HEADERS
    upper = await acls.get(f"{TOKEN}/{own['AccessorID'].upper()}", own["SecretID"])
    assert upper.json == own
    for secret in ("", other["SecretID"]):
        answer = await acls.get(path, secret)
        assert told(answer) == (403, "Permission denied")


async def test_only_management_learns_that_a_token_does_not_exist(acls):
    secret = (await acls.token("reader"))["SecretID"]
    for accessor, status, text in (
        (UNKNOWN, 404, "ACL token not found"),
        ("x", 400, "acl token lookup failed: index error: UUID must be 36 characters"),
    ):
        asked = await acls.get(f"{TOKEN}/{accessor}")
        assert told(asked) == (status, text)
        asked = await acls.get(f"{TOKEN}/{accessor}", secret)
        assert told(asked) == (403, "Permission denied")
    missing = await acls.get(f"{TOKEN}/{UNKNOWN}")
    assert missing.index == table_index(acls)


async def test_a_blocking_token_read_wakes_on_its_change_and_authorizes_again(acls):
    own = await acls.token("reader")
    path = f"{TOKEN}/{own['AccessorID']}?index={own['ModifyIndex']}"
    headers = {"X-Nomad-Token": own["SecretID"]}

    async def edit():
        await acls.token("reader")
        assert acls.api.gauge("nodestate_api_waiters") == 1
        await change(acls, own, Name="new")

    changed = await acls.api.read_during(path, edit, headers)
    assert changed.json["Name"] == "new"

    path = f"{TOKEN}/{own['AccessorID']}?index={changed.index}"

    removed = await acls.api.read_during(
        path, lambda: acls.delete(f"{TOKEN}/{own['AccessorID']}"), headers
    )
    assert told(removed) == (403, "ACL token not found")


# One's own


async def test_an_accessor_or_unknown_secret_does_not_authenticate(acls):
    own = await acls.token("reader")

    for secret in (own["AccessorID"], UNKNOWN_SECRET, "bogus", own["SecretID"][1:]):
        answer = await acls.get("/v1/acl/token/self", secret)
        assert told(answer) == (403, "ACL token not found")


async def test_token_self_without_a_token_is_the_anonymous_token(acls):
    answer = await acls.get("/v1/acl/token/self", "")

    assert answer.json["AccessorID"] == "anonymous"
    assert (answer.json["SecretID"], answer.json["Policies"]) == ("", ["anonymous"])
    assert answer.index >= table_index(acls)


async def test_token_self_never_blocks_and_accepts_a_bearer_token(acls):
    headers = {"Authorization": f"Bearer {acls.secret}"}

    answer = await acls.api.get("/v1/acl/token/self?index=9999", headers)

    assert answer.json["AccessorID"] == acls.accessor
    assert answer.index == answer.json["ModifyIndex"]


async def test_token_self_without_acls_is_the_acls_disabled_token(api):
    answer = await api.get("/v1/acl/token/self", {"X-Nomad-Token": "nonsense"})

    token = answer.json
    assert token["AccessorID"] == "acls-disabled"
    assert token["Name"] == "ACLs disabled token"
    assert token["Type"] == "client"
    assert token["SecretID"] == ""
    assert answer.index == 1


async def test_a_tokens_event_has_an_empty_secret(acls):
    made = (await acls.put(TOKEN, {"Type": "management"})).json
    query = f"topic=ACLToken&index={made['CreateIndex']}"

    async with streaming(acls.api, query, as_who(made["SecretID"])) as stream:
        (event,) = await stream.events()

    assert event["Payload"]["ACLToken"] == {**made, "SecretID": ""}
