"""`acl role …`."""

import json

import pytest

from tests.scripted_acl import ROLE_ID, role
from tests.scripted_server import Answer

PATH = f"/v1/acl/role/{ROLE_ID}"
SHOWN = f"""\
ID           = {ROLE_ID}
Name         = r
Description  = d
Policies     = reader,writer
Create Index = 9
Modify Index = 10
"""


async def test_a_role_is_made_as_the_flags_say(scripted, run):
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
    ("words", "path"), [([ROLE_ID], PATH), (["-by-name", "r"], "/v1/acl/role/name/r")]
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


async def test_an_update_adds_policies_unless_it_is_told_not_to(scripted, run):
    scripted.on(PATH, Answer(role()))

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
    scripted.on(PATH, Answer(""))

    ran = await run("acl role delete", ROLE_ID)

    assert (ran.code, ran.out) == (0, f"ACL role {ROLE_ID} successfully deleted\n")
