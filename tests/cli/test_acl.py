"""Tests the `acl` commands for bootstrap, policies, roles and tokens."""

import json

import pytest

from nodestate.cli.access.acl import go_time, printable
from tests.scripted_acl import ACCESSOR, ROLE_ID, SECRET, policy, role, stub, token
from tests.scripted_server import Answer
from tests.server.api.conftest import running_api

# `acl policy …`.

POLICY = "/v1/acl/policy/reader"


async def test_a_policy_is_applied_from_a_file_or_a_pipe(scripted, run, tmp_path):
    scripted.on(POLICY, Answer(""))
    path = tmp_path / "reader.hcl"
    path.write_text("rules")

    applied = ("acl", "policy", "apply", "-description=d", "reader")
    ran = await run(*applied, str(path))
    await run(*applied, "-", typed="rules")

    assert (ran.code, ran.out) == (0, 'Successfully wrote "reader" ACL policy!\n')
    body = {"Name": "reader", "Description": "d", "Rules": "rules"}
    assert scripted.bodies(POLICY) == [body, body]


async def test_a_file_that_cannot_be_read_is_named(scripted, run, tmp_path):
    (tmp_path / "bytes").write_bytes(b"\xff")
    (tmp_path / "empty").touch()

    for name in ("none", "bytes", ".", "empty"):
        ran = await run("acl policy apply reader", str(tmp_path / name))
        assert (ran.code, ran.out) == (1, "")
        assert ran.err.startswith("Failed to read file: ")
    assert scripted.asked == []


async def test_policies_are_listed(scripted, run):
    scripted.on(
        "/v1/acl/policies", Answer([policy(), policy(Name="b", Description="")])
    )

    ran = await run("acl policy list")
    shown = await run("acl policy list -json")

    assert ran.out.splitlines() == [
        "Name    Description",
        "reader  May read nodes",
        "b       <none>",
    ]
    assert len(json.loads(shown.out)) == 2


async def test_a_policy_is_shown_with_its_rules(scripted, run):
    scripted.on(POLICY, Answer(policy(Rules='node {\n  policy = "read"\n}\x1b[2J')))

    ran = await run("acl policy info reader")
    shown = await run("acl policy info -json reader")

    assert ran.out == (
        "Name        = reader\n"
        "Description = May read nodes\n"
        "CreateIndex = 7\n"
        "ModifyIndex = 8\n"
        "\nRules\n"
        '\nnode {\n  policy = "read"\n}\ufffd[2J\n'
    )
    assert json.loads(shown.out)["Name"] == "reader"


async def test_a_policy_is_deleted(scripted, run):
    scripted.on(POLICY, Answer({"Name": "reader"}))

    ran = await run("acl policy delete reader")

    assert (ran.code, ran.out) == (0, "Successfully deleted reader policy!\n")
    assert scripted.asked[-1].method == "DELETE"


# `acl role …`.

ROLE = f"/v1/acl/role/{ROLE_ID}"
SHOWN = f"""\
ID           = {ROLE_ID}
Name         = r
Description  = d
Policies     = reader,writer
Create Index = 9
Modify Index = 10
"""


async def test_role_create_sends_its_flags_and_each_policy_once(scripted, run):
    scripted.on("/v1/acl/role", Answer(role()))

    ran = await run(
        "acl role create -name=r -description=d",
        *("-policy=reader", "-policy=writer", "-policy=reader"),
    )

    assert (ran.code, ran.out) == (0, SHOWN)
    (asked,) = scripted.asked
    assert asked.body == {
        "ID": "",
        "Name": "r",
        "Description": "d",
        "Policies": [{"Name": "reader"}, {"Name": "writer"}],
    }
    assert asked.headers["Idempotency-Key"]


@pytest.mark.parametrize(
    ("words", "path"), [([ROLE_ID], ROLE), (["-by-name", "r"], "/v1/acl/role/name/r")]
)
async def test_a_role_is_shown(scripted, run, words, path):
    scripted.on(path, Answer(role()))

    ran = await run("acl role info", *words)
    shown = await run("acl role info -json", *words)

    assert (ran.code, ran.out) == (0, SHOWN)
    assert json.loads(shown.out)["ID"] == ROLE_ID


async def test_roles_are_listed(scripted, run):
    scripted.on("/v1/acl/roles", Answer([role()]), Answer([role()]), Answer([]))

    ran = await run("acl role list")
    shown = await run("acl role list -json")
    none = await run("acl role list")

    assert ran.out.splitlines() == [
        "ID                                    Name  Description  Policies",
        f"{ROLE_ID}  r     d            reader,writer",
    ]
    assert len(json.loads(shown.out)) == 1
    assert none.out == "No ACL roles found\n"


async def test_role_update_adds_policies_unless_no_merge_is_given(scripted, run):
    scripted.on(ROLE, Answer(role()))

    await run("acl role update -policy=new", ROLE_ID)
    merged = scripted.asked[-1].body
    await run("acl role update -no-merge -name=s -policy=new", ROLE_ID)
    replaced = scripted.asked[-1].body

    assert merged == {
        "ID": ROLE_ID,
        "Name": "r",
        "Description": "d",
        "Policies": [{"Name": "reader"}, {"Name": "writer"}, {"Name": "new"}],
    }
    assert replaced == {
        "ID": ROLE_ID,
        "Name": "s",
        "Description": "",
        "Policies": [{"Name": "new"}],
    }
    assert [asked.method for asked in scripted.asked] == ["GET", "POST", "POST"]


async def test_a_role_is_deleted(scripted, run):
    scripted.on(ROLE, Answer(""))

    ran = await run("acl role delete", ROLE_ID)

    assert (ran.code, ran.out) == (0, f"ACL role {ROLE_ID} successfully deleted\n")


# `acl bootstrap` and `acl token …`.

TOKEN = f"/v1/acl/token/{ACCESSOR}"
MANAGER = f"""\
Accessor ID  = {ACCESSOR}
Secret ID    = {SECRET}
Name         = Bootstrap Token
Type         = management
Global       = true
Create Time  = 2020-02-03 04:05:06.789 +0000 UTC
Expiry Time  = <none>
Create Index = 52
Modify Index = 53
Policies     = n/a
Roles        = n/a
"""
CLIENT = f"""\
Accessor ID  = {ACCESSOR}
Secret ID    = {SECRET}
Name         = ops
Type         = client
Global       = false
Create Time  = 2020-02-03 04:05:06.789 +0000 UTC
Expiry Time  = 2023-11-14 23:13:20 +0000 UTC
Create Index = 52
Modify Index = 53
Policies     = [reader writer]

Roles
ID                                    Name
{ROLE_ID}  r
"""


def manager():
    return token(Name="Bootstrap Token", Type="management", Policies=None, Global=True)


async def test_bootstrap_shows_the_token(scripted, run):
    scripted.on("/v1/acl/bootstrap", Answer(manager()))

    ran = await run("acl bootstrap")

    assert (ran.code, ran.out, ran.err) == (0, MANAGER, "")
    assert scripted.bodies("/v1/acl/bootstrap") == [{}]


async def test_the_bootstrap_secret_may_come_from_a_file_or_stdin(
    scripted, run, tmp_path
):
    scripted.on("/v1/acl/bootstrap", Answer(manager()))
    path = tmp_path / "secret"
    path.write_text(f"{SECRET}\n")

    await run("acl bootstrap", str(path))
    await run("acl bootstrap -", typed=f"{SECRET}\n")
    missing = await run("acl bootstrap", str(tmp_path / "none"))

    assert scripted.bodies("/v1/acl/bootstrap") == [{"BootstrapSecret": SECRET}] * 2
    assert missing.code == 1
    assert missing.err.startswith("Error reading bootstrap token: ")


async def test_no_token_is_created_with_a_policy_that_does_not_exist(scripted, run):
    scripted.on("/v1/acl/policy/no-biling", Answer("not found", status=404))

    ran = await run("acl token create -policy no-biling")

    assert (ran.code, 'no policy "no-biling"' in ran.err) == (1, True)
    assert scripted.bodies("/v1/acl/token") == []


async def test_token_create_sends_its_flags_in_the_request(scripted, run):
    for name in ("reader", "writer"):
        scripted.on(f"/v1/acl/policy/{name}", Answer({"Name": name}))
    scripted.on("/v1/acl/token", Answer(token()))

    ran = await run(
        "acl token create -name=ops -policy=reader -policy writer",
        *("-role-id", ROLE_ID, "-role-name=r", "-ttl=8h", "-global"),
    )

    assert ran.code == 0
    assert f"Secret ID    = {SECRET}" in ran.out
    asked = scripted.asked[-1]
    assert asked.body == {
        "Name": "ops",
        "Type": "client",
        "Policies": ["reader", "writer"],
        "Roles": [{"ID": ROLE_ID, "Name": ""}, {"ID": "", "Name": "r"}],
        "Global": True,
        "ExpirationTTL": "8h",
        "AccessorID": "",
    }
    assert asked.headers["Idempotency-Key"]


@pytest.mark.parametrize(
    ("words", "path"), [(["info", ACCESSOR], TOKEN), (["self"], "/v1/acl/token/self")]
)
async def test_a_token_is_shown_with_its_roles_and_expiry_time(
    scripted, run, words, path
):
    later = token(
        Policies=["reader", "writer"],
        Roles=[{"ID": ROLE_ID, "Name": "r"}],
        ExpirationTime="2023-11-14T23:13:20Z",
    )
    scripted.on(path, Answer(later))

    ran = await run("acl token", *words)
    shown = await run("acl token", *words, "-json")

    assert (ran.code, ran.out) == (0, CLIENT)
    assert json.loads(shown.out)["SecretID"] == SECRET


async def test_tokens_are_listed_without_secrets(scripted, run):
    ended = stub(Name="old", ExpirationTime="2023-11-14T22:13:20Z")
    scripted.on("/v1/acl/tokens", Answer([stub(Name="ops\x1b[2J"), ended]))

    ran = await run("acl token list")
    shown = await run("acl token list -json")

    assert ran.out.splitlines() == [
        "Name     Type    Global  Accessor ID                           Expired",
        f"ops\ufffd[2J  client  false   {ACCESSOR}  false",
        f"old      client  false   {ACCESSOR}  true",
    ]
    assert len(json.loads(shown.out)) == 2


async def test_token_update_keeps_the_fields_that_no_flag_sets(scripted, run):
    known = token(Roles=[{"ID": ROLE_ID, "Name": "r"}], Global=True)
    scripted.on(TOKEN, Answer(known))

    assert (await run("acl token update -name=new", ACCESSOR)).code == 0
    assert scripted.asked[1].body == {
        "AccessorID": ACCESSOR,
        "Name": "new",
        "Type": "client",
        "Policies": ["reader"],
        "Roles": [{"ID": ROLE_ID, "Name": "r"}],
        "Global": True,
        "ExpirationTTL": "",
    }


async def test_token_update_replaces_the_policies_and_roles_that_flags_give(
    scripted, run
):
    scripted.on(TOKEN, Answer(token()))
    scripted.on("/v1/acl/policy/a", Answer({"Name": "a"}))

    await run("acl token update -policy=a -role-name=b", ACCESSOR)

    body = scripted.asked[-1].body
    assert (body["Policies"], body["Roles"]) == (["a"], [{"ID": "", "Name": "b"}])


async def test_a_token_is_deleted(scripted, run):
    scripted.on(TOKEN, Answer(""))

    ran = await run("acl token delete", ACCESSOR)

    assert (ran.code, ran.out) == (0, f"Token {ACCESSOR} successfully deleted\n")
    assert scripted.asked[0].method == "DELETE"


# How tokens, policies and roles are written for people.


@pytest.mark.parametrize(
    ("ns", "text"),
    [
        (0, "0001-01-01 00:00:00 +0000 UTC"),
        (1_700_000_000_000_000_000, "2023-11-14 22:13:20 +0000 UTC"),
        (1_700_000_000_120_000_000, "2023-11-14 22:13:20.12 +0000 UTC"),
    ],
)
def test_times_are_printed_in_gos_format(ns, text):
    assert go_time(ns) == text


def test_control_characters_in_policy_rules_are_replaced():
    assert printable('a {\n\tb\x1b[2J\r"é"}') == 'a {\n\tb\ufffd[2J\ufffd"é"}'


async def test_token_update_refuses_an_unknown_policy_unless_the_token_has_it(run):
    async with running_api(acl_enabled=True) as api:
        secret = (await api.put("/v1/acl/bootstrap")).json["SecretID"]
        flags = f"-address=http://127.0.0.1:{api.port} -token={secret}"
        await run(f"acl policy apply {flags} ops -", typed='node { policy = "read" }')
        made = await run(f"acl token create {flags} -json -policy ops")
        accessor = json.loads(made.out)["AccessorID"]

        misspelt = await run(f"acl token update {flags} -policy op {accessor}")
        await run(f"acl policy delete {flags} ops")
        kept = await run(f"acl token update {flags} -policy ops {accessor}")

    warning = 'Warning: policy "ops" does not exist, and grants nothing until it does\n'
    assert (misspelt.code, 'no policy "op"' in misspelt.err) == (1, True)
    assert (made.err, kept.code, kept.err) == ("", 0, warning)
