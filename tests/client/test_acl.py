"""The client for ACLs: which path and body each call has."""

from nodestate.client import Query
from nodestate.client.acl import RoleSpec, Token, TokenSpec
from nodestate.model.acl import PolicyLink, RoleLink
from tests.scripted_acl import ACCESSOR, ROLE_ID, SECRET, policy, role, stub, token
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
    assert scripted.asked[0].query == {"index": "3"}


async def test_policies(scripted, client):
    scripted.on("/v1/acl/policies", Answer([policy(Rules="")]))
    scripted.on("/v1/acl/policy/a/b", Answer(policy()))

    listed = await client.acl.policies(prefix="re")
    read = await client.acl.policy("a/b")
    scripted.on("/v1/acl/policy/a/b", Answer(""))
    await client.acl.put_policy("a/b", "rules", description="d", idempotency_key="k")
    await client.acl.delete_policy("a/b")

    assert (listed[0].name, listed[0].rules) == ("reader", "")
    assert read.rules == 'node { policy = "read" }'
    assert scripted.queries("/v1/acl/policies") == [{"prefix": "re"}]
    put, delete = scripted.asked[-2:]
    assert (put.method, put.headers["Idempotency-Key"]) == ("POST", "k")
    assert put.body == {"Name": "a/b", "Description": "d", "Rules": "rules"}
    assert (delete.method, delete.body) == ("DELETE", None)


async def test_tokens(scripted, client):
    scripted.on("/v1/acl/tokens", Answer([stub()]))
    scripted.on("/v1/acl/token", Answer(token()))
    scripted.on("/v1/acl/token/self", Answer(token()))
    scripted.on(f"/v1/acl/token/{ACCESSOR}", Answer(token()))

    listed = await client.acl.tokens(prefix="3f", filter='Name=="a"')
    own = await client.acl.own_token()
    made = await client.acl.create_token(
        TokenSpec(name="n", type="client", policies=["p"], roles=[RoleLink(name="r")]),
        idempotency_key="k",
    )
    await client.acl.update_token(TokenSpec(accessor_id=ACCESSOR, type="client"))
    await client.acl.delete_token(ACCESSOR)

    assert (listed[0].accessor_id, listed[0].secret_id) == (ACCESSOR, "")
    assert own.secret_id == made.secret_id == SECRET
    assert scripted.queries("/v1/acl/tokens") == [
        {"prefix": "3f", "filter": 'Name=="a"'}
    ]
    assert scripted.bodies("/v1/acl/token") == [
        {
            "Name": "n",
            "Type": "client",
            "Policies": ["p"],
            "Roles": [{"ID": "", "Name": "r"}],
            "Global": False,
            "ExpirationTTL": "",
            "AccessorID": "",
        }
    ]
    assert scripted.bodies(f"/v1/acl/token/{ACCESSOR}")[0]["AccessorID"] == ACCESSOR


async def test_roles(scripted, client):
    scripted.on("/v1/acl/roles", Answer([role()]))
    scripted.on("/v1/acl/role", Answer(role()))
    scripted.on(f"/v1/acl/role/{ROLE_ID}", Answer(role()))
    scripted.on("/v1/acl/role/name/r", Answer(role()))
    spec = RoleSpec(name="r", policies=[PolicyLink(name="p")])

    assert (await client.acl.roles(prefix="5"))[0].id == ROLE_ID
    assert (await client.acl.role(ROLE_ID)).name == "r"
    assert (await client.acl.role_named("r")).id == ROLE_ID
    assert (await client.acl.create_role(spec)).id == ROLE_ID
    await client.acl.update_role(RoleSpec(id=ROLE_ID, name="s"))
    await client.acl.delete_role(ROLE_ID)

    assert scripted.bodies("/v1/acl/role")[0]["Policies"] == [{"Name": "p"}]
    assert scripted.bodies(f"/v1/acl/role/{ROLE_ID}")[1]["Name"] == "s"
