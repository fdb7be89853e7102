"""What requests about ACLs share."""

import itertools

import pytest

from nodestate.acl.permissions import NOTHING, Identity
from nodestate.api.call import token_now
from nodestate.api.routes import ROUTES
from nodestate.model.acl import ANONYMOUS_TOKEN
from tests.api.aclworld import as_who, bootstrapped
from tests.api.conftest import UNKNOWN_ID
from tests.api.guarding import DENIED, NOT_FOUND, told
from tests.fsm.acls import A1, new_token, put_tokens, token
from tests.fsm.entries import Log


def test_a_token_is_looked_at_as_it_is_by_now():
    state = Log(put_tokens(new_token())).state
    stored = state.acl_tokens[A1]

    assert token_now(state, Identity(token(modify_index=1), NOTHING)) is stored

    state.remove_acl_token(A1)

    assert token_now(state, Identity(stored, NOTHING)) is None
    assert token_now(state, Identity(ANONYMOUS_TOKEN, NOTHING)) is ANONYMOUS_TOKEN


async def test_changes_of_acls_move_the_index_of_nothing_else(guarded):
    """5.5: each table has an index of its own."""
    acls = await bootstrapped(guarded)

    async def indexes():
        paths = ("nodes", "allocations", "acl/policies", "acl/tokens", "acl/roles")
        return {path: (await acls.get(f"/v1/{path}")).index for path in paths}

    before = await indexes()
    await acls.policy("p")
    after_policy = await indexes()
    await acls.token("p")
    after_token = await indexes()

    assert {k for k in before if before[k] != after_policy[k]} == {"acl/policies"}
    assert {k for k in before if after_token[k] != after_policy[k]} == {"acl/tokens"}


async def test_without_acls_every_route_about_them_says_so(api):
    answered = {"acl.token_self", "acl.permissions"}
    for route in ROUTES:
        if route.name.startswith("acl.") and route.name not in answered:
            path = route.path.replace(":id", UNKNOWN_ID)
            for secret in ("", "nonsense"):
                answer = await api.ask(route.methods[0], path, {}, as_who(secret))
                assert told(answer) == (400, "ACL support disabled"), route.name


@pytest.mark.parametrize(
    ("method", "path"),
    [
        ("GET", "tokens"),
        ("PUT", "token"),
        ("PUT", "role"),
        *itertools.product(
            ["PUT", "DELETE"], ["policy/p", f"token/{UNKNOWN_ID}", f"role/{UNKNOWN_ID}"]
        ),
    ],
)
async def test_only_managers_may_whatever_is_wrong_with_the_body(guarded, method, path):
    acls = await bootstrapped(guarded)
    await acls.policy("p")
    client = (await acls.token("p"))["SecretID"]
    refusals = {"": DENIED, client: DENIED, UNKNOWN_ID: NOT_FOUND, "bogus": NOT_FOUND}
    index = guarded.replica.applied_index()

    for secret, refusal in refusals.items():
        assert told(await acls.ask(method, f"/v1/acl/{path}", "{", secret)) == refusal
    assert guarded.replica.applied_index() == index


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
async def test_wrong_methods_and_paths(guarded, methods, path, status, text):
    acls = await bootstrapped(guarded)
    for method in methods.split():
        assert told(await acls.ask(method, f"/v1/acl/{path}", {})) == (status, text)
