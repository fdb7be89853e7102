"""Tests which path and body each of the client's ACL calls sends."""

from nodestate.client import Query
from nodestate.client.acl import Token
from nodestate.model.acl import RoleLink
from tests.scripted_acl import ACCESSOR, ROLE_ID, SECRET, token
from tests.scripted_server import Answer


async def test_a_token_is_read_whole_and_does_not_show_its_secret(scripted, client):
    sent = token(
        Roles=[{"ID": ROLE_ID, "Name": "r"}],
        ExpirationTime="2023-11-14T23:13:20Z",
        ExpirationTTL="1h0m0s",
    )
    scripted.on(f"/v1/acl/token/{ACCESSOR}", Answer(sent))

    read = await client.acl.token(ACCESSOR, Query(index=3)).answer()

    assert isinstance(read.value, Token)
    assert (read.value.secret_id, read.value.policies) == (SECRET, ("reader",))
    assert read.value.roles == (RoleLink(id=ROLE_ID, name="r"),)
    assert read.value.expiration_time.ns == 1_700_003_600_000_000_000
    assert SECRET not in repr(read.value)
    assert scripted.asked[0].query == {"index": "3", "wait": "25000ms"}


async def test_acl_lists_take_a_prefix_and_the_token_list_also_a_filter(
    scripted, client
):
    for table in ("policies", "roles", "tokens"):
        scripted.on(f"/v1/acl/{table}", Answer([]))

    await client.acl.policies(prefix="re")
    await client.acl.roles(prefix="5")
    await client.acl.tokens(prefix="3f", filter='Name=="a"')

    assert [asked.query for asked in scripted.asked] == [
        {"prefix": "re"},
        {"prefix": "5"},
        {"prefix": "3f", "filter": 'Name=="a"'},
    ]


async def test_a_policy_is_written_with_the_callers_key(scripted, client):
    scripted.on("/v1/acl/policy/a/b", Answer(""))

    await client.acl.put_policy("a/b", "rules", idempotency_key="k")

    (put,) = scripted.asked
    assert (put.method, put.headers["Idempotency-Key"]) == ("POST", "k")
