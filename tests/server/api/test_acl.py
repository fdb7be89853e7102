"""Tests ACLs over HTTP: what all ACL routes share, bootstrap, roles, and a token's
own permissions.
"""

import asyncio

import pytest

from nodestate.acl.permissions import NOTHING, Identity, token_now
from nodestate.fsm.state import ACL_ROLES, State
from nodestate.model.acl import ANONYMOUS_TOKEN
from nodestate.model.outcome import ReadResetFile
from nodestate.server.api.routes import ROUTES
from tests.fsm.acls import A1, new_token, put_tokens, token
from tests.fsm.entries import Log
from tests.server.api.aclworld import as_who, bootstrapped
from tests.server.api.conftest import UNKNOWN_ID
from tests.server.api.guarding import told


def test_token_now_returns_the_stored_token_or_none_once_deleted():
    state = Log(put_tokens(new_token())).state
    stored = state.acl_tokens[A1]

    assert token_now(state, Identity(token(modify_index=1), NOTHING)) is stored

    state.remove(State.acl_tokens, A1)
    state.remove(State.acl_secrets, A1)

    assert token_now(state, Identity(stored, NOTHING)) is None
    assert token_now(state, Identity(ANONYMOUS_TOKEN, NOTHING)) is ANONYMOUS_TOKEN


async def test_without_acls_the_acl_routes_answer_acl_support_disabled(api):
    answered = {"acl.token_self", "acl.permissions"}
    for route in ROUTES:
        if route.name.startswith("acl.") and route.name not in answered:
            path = route.path.replace(":id", UNKNOWN_ID)
            for secret in ("", "nonsense"):
                answer = await api.ask(route.methods[0], path, {}, as_who(secret))
                assert told(answer) == (400, "ACL support disabled"), route.name


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("methods", "path", "status", "text"),
    [
        ("GET PUT DELETE", "policy", 400, "Missing Policy Name"),
        ("GET PUT DELETE", "policy/", 400, "Missing Policy Name"),
        ("GET PUT DELETE", "token/", 400, "Missing Token Accessor"),
        ("GET DELETE", "token", 405, "Invalid method"),
        ("PUT DELETE", "token/self", 405, "Invalid method"),
        ("PUT", "tokens", 405, "Invalid method"),
        ("GET", "role", 405, "Invalid method"),
        ("PUT", "roles", 405, "Invalid method"),
        ("PUT", "role/name/r", 405, "Invalid method"),
        ("GET", "role/", 400, "missing ACL role ID"),
        ("GET", "role/name/", 400, "missing ACL role name"),
        ("GET", "role/a/b", 404, "no such path: /v1/acl/role/a/b"),
    ],
)
async def test_wrong_methods_and_paths_of_acl_routes_are_refused(
    acl_api, methods, path, status, text
):
    acls = await bootstrapped(acl_api)
    for method in methods.split():
        assert told(await acls.ask(method, f"/v1/acl/{path}", {})) == (status, text)


# The first management token: once, and again where an operator says so.

BOOTSTRAP = "/v1/acl/bootstrap"
CHOSEN = "0f6c2f60-5c1f-4a1e-9d9f-1a2b3c4d5e6f"


def done(index):
    return f"ACL bootstrap already done (reset index: {index})"


@pytest.mark.sweep
@pytest.mark.parametrize("method", ["PUT", "POST"])
@pytest.mark.parametrize("body", [None, "", "{}", "null", '{"BootstrapSecret": ""}'])
async def test_the_first_bootstrap_gets_a_management_token(acl_api, method, body):
    answer = await acl_api.ask(method, BOOTSTRAP, body)

    token = answer.json
    assert answer.status == 200
    assert answer.nomad_headers() == {"x-nomad-index"}
    assert answer.index == token["CreateIndex"] == token["ModifyIndex"]
    assert (token["Name"], token["Type"]) == ("Bootstrap Token", "management")
    assert (token["Global"], token["Policies"]) == (True, None)
    assert token["Hash"] == "BUJ3BerTfrqFVm1P+vZr1gz9ubOkd+JAvYjNAJyaU9Y="
    own = await acl_api.get("/v1/acl/token/self", {"X-Nomad-Token": token["SecretID"]})
    assert own.json == token


async def test_a_second_bootstrap_is_told_how_to_reset_and_is_not_in_the_log(acl_api):
    first = await acl_api.put(BOOTSTRAP)
    written = acl_api.replica.applied_index()

    for secret in ("", first.json["SecretID"], "nonsense"):
        again = await acl_api.ask("PUT", BOOTSTRAP, headers={"X-Nomad-Token": secret})
        assert told(again) == (400, done(first.index))

    assert acl_api.replica.applied_index() == written


async def all_at_once(api, monkeypatch, headers):
    """Return what three are answered of whom none had been heard when the others asked."""
    proposed = []
    propose = api.proposer.propose

    def count(command, **options):
        proposed.append(command)
        return propose(command, **options)

    monkeypatch.setattr(api.proposer, "propose", count)
    api.proposer.gate.clear()
    asking = [
        asyncio.create_task(api.ask("PUT", BOOTSTRAP, headers=headers))
        for _ in range(3)
    ]
    await api.until(lambda: len(proposed) == 3)
    api.proposer.gate.set()
    answers = await asyncio.gather(*asking)
    return sorted(answers, key=lambda answer: answer.status)


@pytest.mark.parametrize(
    "headers",
    [
        pytest.param({}, id="ACL-9.1"),
        # A key is no way to the token of another here, either.
        pytest.param({"Idempotency-Key": "1"}, id="with a key that others have too"),
    ],
)
async def test_only_one_of_concurrent_bootstraps_gets_a_token(
    acl_api, monkeypatch, headers
):
    answers = await all_at_once(acl_api, monkeypatch, headers)

    assert [answer.status for answer in answers] == [200, 400, 400]
    assert {answer.text for answer in answers[1:]} == {done(answers[0].index)}
    assert len(acl_api.replica.state().acl_tokens) == 1


async def test_a_bootstrap_reset_makes_a_new_token_and_old_tokens_stay_valid(acl_api):
    first = await bootstrapped(acl_api)
    index = acl_api.replica.applied_index()

    acl_api.reset_index = index + 7
    wrong = await acl_api.put(BOOTSTRAP)
    acl_api.reset_index = index
    second = await acl_api.put(BOOTSTRAP)
    third = await acl_api.put(BOOTSTRAP)

    assert told(wrong) == (
        400,
        f"Invalid bootstrap reset index (specified {index + 7}, reset index: {index})",
    )
    assert second.status == 200
    # The file may stay: it does not fit any more.
    assert told(third) == (
        400,
        f"Invalid bootstrap reset index (specified {index}, "
        f"reset index: {second.index})",
    )
    for secret in (first.secret, second.json["SecretID"]):
        assert (await first.get("/v1/acl/tokens", secret)).status == 200
    assert acl_api.questions.count(ReadResetFile()) == 3


async def test_the_bootstrap_secret_may_be_chosen(acl_api):
    answer = await acl_api.put(BOOTSTRAP, {"BootstrapSecret": CHOSEN.upper()})

    assert answer.json["SecretID"] == CHOSEN


@pytest.mark.parametrize(
    ("body", "text"),
    [
        ({"BootstrapSecret": "s3cret"}, "invalid acl token"),
        ({"BootstrapSecret": CHOSEN[1:]}, "invalid acl token"),
        ({"BootstrapSecret": 7}, "failed to decode request body: "),
        ("{", "request body is not one JSON value"),
        ("[]", "failed to decode request body: "),
    ],
)
async def test_an_invalid_bootstrap_secret_is_refused_and_not_echoed(
    acl_api, body, text
):
    answer = await acl_api.put(BOOTSTRAP, body)

    assert answer.status == 400
    assert answer.text.startswith(text)
    assert "s3cret" not in answer.text
    assert not acl_api.replica.state().acl_tokens


async def test_an_idempotency_key_alone_does_not_replay_the_bootstrap_token(acl_api):
    key = {"Idempotency-Key": "1"}
    first = await acl_api.ask("PUT", BOOTSTRAP, headers=key)

    again = await acl_api.ask("PUT", BOOTSTRAP, headers=key)

    assert told(again) == (400, done(first.index))


async def test_a_bootstrap_is_replayed_for_the_same_secret_and_idempotency_key(acl_api):
    body, key = {"BootstrapSecret": CHOSEN}, {"Idempotency-Key": "1"}
    first = await acl_api.ask("PUT", BOOTSTRAP, body, key)

    again = await acl_api.ask("PUT", BOOTSTRAP, body, key)
    without = await acl_api.put(BOOTSTRAP, body)

    assert (again.status, again.body, again.index) == (200, first.body, first.index)
    assert again.headers["idempotency-replayed"] == "true"
    assert told(without) == (400, done(first.index))


async def test_a_bootstrap_without_a_leader_is_503_with_no_effect(acl_api):
    acl_api.leadership.lose(leader_id=None)

    answer = await acl_api.within(5, acl_api.put(BOOTSTRAP))

    assert told(answer) == (503, "No cluster leader")
    assert answer.outcome == "none"


# Roles over HTTP: made, listed, read, changed, deleted, and by whom.

UNKNOWN = "11111111-2222-3333-4444-555555555555"
ROLE = "/v1/acl/role"


@pytest.fixture
async def acls(acl_api):
    acls = await bootstrapped(acl_api)
    for name in ("p", "q"):
        await acls.policy(name)
    return acls


def table_index(acls):
    return acls.api.replica.state().table_index(ACL_ROLES)


def body(**fields):
    return {"Name": "r", "Policies": [{"Name": "p"}], **fields}


@pytest.mark.parametrize("method", ["PUT", "POST"])
async def test_a_new_role_is_answered_in_full(acls, method):
    answer = await acls.ask(method, ROLE, body(Description="d"))

    role = answer.json
    assert answer.status == 200
    assert role.keys() == {
        *("ID", "Name", "Description", "Policies", "Hash"),
        *("CreateIndex", "ModifyIndex"),
    }
    assert (role["Name"], role["Description"]) == ("r", "d")
    assert role["Policies"] == [{"Name": "p"}]
    assert answer.index == role["CreateIndex"] == role["ModifyIndex"]
    assert answer.index == table_index(acls)
    assert acls.api.proposer.commands[-1].asked_by == acls.accessor


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("sent", "text"),
    [
        ({"Policies": None}, "role 0 invalid: 1 error occurred:\n\t* at least one"),
        ({"Name": "a b"}, "role 0 invalid: 1 error occurred:\n\t* invalid name 'a b'"),
        ({"Policies": [{"Name": "none"}]}, "cannot find policy none"),
        ({"Name": "taken"}, "role with name taken already exists"),
        ({"ID": UNKNOWN}, f"cannot find role {UNKNOWN}"),
        ({"ID": "x"}, "invalid ACL role ID"),
        ({"Policies": ["p"]}, "request body at Policies[0]: found a string"),
    ],
)
async def test_an_invalid_role_is_refused(acls, sent, text):
    await acls.role("taken", "p")

    answer = await acls.put(ROLE, body(**sent))

    assert (answer.status, answer.text[: len(text)]) == (400, text)
    assert len(acls.api.replica.state().acl_roles) == 1


async def test_a_role_update_replaces_its_name_and_policies(acls):
    role = await acls.role("r", "p")
    sent = body(ID=role["ID"], Name="s", Policies=[{"Name": "q"}])

    answer = await acls.put(f"{ROLE}/{role['ID']}", sent)

    changed = answer.json
    assert (changed["Name"], changed["Policies"]) == ("s", [{"Name": "q"}])
    assert changed["CreateIndex"] == role["CreateIndex"]
    assert changed["ModifyIndex"] == answer.index == table_index(acls)
    assert (await acls.get(f"{ROLE}/name/r")).status == 404
    assert (await acls.get(f"{ROLE}/name/s")).json == changed


async def test_a_role_id_in_the_body_must_match_the_path(acls):
    role = await acls.role("r", "p")

    for sent in ({}, {"ID": UNKNOWN}):
        answer = await acls.put(f"{ROLE}/{role['ID']}", body(**sent))
        assert told(answer) == (400, "ACL role ID does not match request path")


async def test_deleting_a_role_twice_is_404(acls):
    role = await acls.role("r", "p")

    gone = await acls.delete(f"{ROLE}/{role['ID']}")
    again = await acls.delete(f"{ROLE}/{role['ID']}")

    assert (gone.status, gone.body) == (200, b"")
    assert told(again) == (404, "ACL role not found")
    assert (await acls.delete(f"{ROLE}/x")).status == 400


async def test_a_client_token_sees_only_its_own_roles(acls):
    own, other = await acls.role("own", "p"), await acls.role("other", "q")
    secret = (await acls.token(Roles=[{"Name": "own"}]))["SecretID"]

    async def names(secret):
        return {one["Name"] for one in (await acls.get("/v1/acl/roles", secret)).json}

    assert await names(acls.secret) == {"own", "other"}
    assert await names(secret) == {"own"}
    assert await names("") == set()
    for path in (f"{ROLE}/{own['ID'].upper()}", f"{ROLE}/name/own"):
        assert (await acls.get(path, secret)).json == own
    for id_ in (other["ID"], "name/other", UNKNOWN, "name/none"):
        answer = await acls.get(f"{ROLE}/{id_}", secret)
        assert told(answer) == (403, "Permission denied")
    for id_ in (UNKNOWN, "name/none", "x"):
        answer = await acls.get(f"{ROLE}/{id_}")
        assert told(answer) == (404, "ACL role not found")
        assert answer.index == table_index(acls)


async def test_the_role_list_is_sorted_by_id_and_takes_a_prefix(acls):
    roles = [await acls.role(name, "p") for name in ("a", "b", "c")]
    ids = sorted(role["ID"] for role in roles)

    answer = await acls.get("/v1/acl/roles")
    one = await acls.get(f"/v1/acl/roles?prefix={ids[1].upper()}")

    assert answer.each("ID") == ids
    assert answer.json[0] in roles
    assert one.each("ID") == [ids[1]]


@pytest.mark.parametrize("path", ["roles", "role/{}", "role/name/r"])
async def test_blocking_role_reads_wake_only_on_a_role_change(acls, path):
    role = await acls.role("r", "p")
    target = f"/v1/acl/{path.format(role['ID'])}?index={table_index(acls)}"

    async def write():
        await acls.token("p")
        assert acls.api.gauge("nodestate_api_waiters") == 1
        await acls.put(f"{ROLE}/{role['ID']}", body(ID=role["ID"], Description="new"))

    answer = await acls.api.read_during(target, write, {"X-Nomad-Token": acls.secret})

    assert '"Description":"new"' in answer.text
    assert answer.index == table_index(acls)


async def test_an_idempotency_key_replays_the_same_role(acls):
    first = await acls.put(ROLE, body(), Idempotency_Key="k")
    again = await acls.put(ROLE, body(), Idempotency_Key="k")
    await acls.delete(f"{ROLE}/{first.json['ID']}")
    gone = await acls.put(ROLE, body(), Idempotency_Key="k")

    assert again.body == first.body
    assert told(gone) == (404, "ACL role not found")


# `GET /v1/acl/permissions`.

PERMISSIONS = "/v1/acl/permissions"
RULES = """
node { policy = "write" }
agent { policy = "read" }
operator { policy = "deny" }
namespace "*" { capabilities = ["read-logs"] }
namespace "default" { policy = "deny" }
node_pool "def*" { policy = "read" }
"""


async def test_the_permissions_route_resolves_globs_and_denials(guarded):
    shown = (await guarded.get(PERMISSIONS, guarded.may(some=RULES))).json

    assert (shown["Node"], shown["Agent"], shown["Operator"]) == ("write", "read", "")
    assert shown["Namespaces"] == {"team": ["read-logs"]}
    assert shown["NodePools"] == {"default": ["read"]}


async def test_permissions_show_variable_capabilities_granted_on_any_path(guarded):
    rules = 'namespace "team" { variables { path "a/*" { capabilities = ["read"] } } }'

    shown = (await guarded.get(PERMISSIONS, guarded.may(some=rules))).json

    assert shown["Variables"] == ["list", "read"]


async def test_permissions_without_a_token_name_no_namespace_or_pool(guarded):
    shown = (await guarded.api.get(PERMISSIONS)).json

    assert {key for key in shown if shown[key]} == {"ACLsEnabled", "AccessorID", "Name"}


async def test_without_acls_everything_is_allowed(api):
    shown = (await api.get(PERMISSIONS)).json

    assert (shown["ACLsEnabled"], shown["Management"]) == (False, True)
    assert "submit-job" in shown["Namespaces"]["default"]
