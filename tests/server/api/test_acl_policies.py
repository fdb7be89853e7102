"""Tests how ACL policies are written, listed, read and deleted over HTTP, and who may do so."""

import pytest

from nodestate.fsm.state import ACL_POLICIES
from tests.model.recorded import RECORDED
from tests.server.api.aclworld import NODE_READ, bootstrapped
from tests.server.api.conftest import READ_HEADERS


@pytest.fixture
async def acls(acl_api):
    return await bootstrapped(acl_api)


def table_index(acls):
    return acls.api.replica.state().table_index(ACL_POLICIES)


async def names_for(acls, secret):
    answer = await acls.get("/v1/acl/policies", secret)
    return answer.each("Name")


# Written


@pytest.mark.parametrize("method", ["PUT", "POST"])
async def test_a_policy_write_answers_with_an_index_and_no_body(acls, method):
    body = {"Name": "p", "Description": "d", "Rules": NODE_READ, "RulesJSON": {"a": 1}}

    answer = await acls.ask(method, "/v1/acl/policy/p", body)

    assert (answer.status, answer.body) == (200, b"")
    assert "content-type" not in answer.headers
    assert answer.nomad_headers() == {"x-nomad-index"}
    policy = acls.api.replica.state().acl_policies["p"]
    assert (policy.description, policy.rules) == ("d", NODE_READ)
    assert policy.modify_index == answer.index == table_index(acls)


async def test_a_byte_order_mark_is_stripped_from_the_rules(acls):
    assert (await acls.policy("p", rules=f"\ufeff{NODE_READ}")).status == 200

    assert acls.api.replica.state().acl_policies["p"].rules == NODE_READ


async def test_a_policy_is_replaced_whole(acls):
    first = await acls.policy("p", Description="d")
    second = await acls.policy("p", rules="")

    read = (await acls.get("/v1/acl/policy/p")).json

    assert (read["CreateIndex"], read["ModifyIndex"]) == (first.index, second.index)
    assert (read["Description"], read["Rules"]) == ("", "")


async def test_policy_writes_and_deletes_record_the_callers_accessor(acls):
    await acls.policy("p")
    await acls.delete("/v1/acl/policy/p")

    assert {one.asked_by for one in acls.api.proposer.commands[-2:]} == {acls.accessor}


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("name", "body", "text"),
    [
        ("p", {"Name": "q"}, "ACL policy name does not match request path"),
        ("p", {"Rules": ""}, "ACL policy name does not match request path"),
        ("p", None, "Request body is empty"),
        ("p", "{", "request body is not one JSON value"),
        ("p", {"Name": 7}, "request body at Name: found an integer"),
        ("p", {"Name": "p", "Rules": "{"}, "policy 0 invalid: 1 error occurred:\n\t* "),
        ("a%20b", {"Name": "a b"}, "policy 0 invalid: 1 error occurred:\n\t* invalid name 'a b'\n\n"),
        ("p", {"Name": "p", "Description": "d" * 257}, "policy 0 invalid: 1 error occurred:\n\t* description longer than 256\n\n"),
        ("p", {"Name": "p", "JobACL": {"JobID": "a"}}, "policy 0 invalid: 1 error occurred:\n\t* namespace must be set to set job ID"),
        ("p", {"Name": "p", "JobACL": {"Namespace": "a", "Group": "g"}}, "policy 0 invalid: 1 error occurred:\n\t* job ID must be set to set group"),
        ("p", {"Name": "p", "JobACL": {"Namespace": "a", "JobID": "j" * 5000}}, "policy 0 invalid: 1 error occurred:\n\t* a name in JobACL has more than"),
        ("p", {"Name": "p", "JobACL": {"Namespace": "a", "Task": "t"}}, "policy 0 invalid: 1 error occurred:\n\t* group must be set to set task"),
    ],
)  # fmt: skip
async def test_an_invalid_policy_is_refused(acls, name, body, text):
    written = acls.api.replica.applied_index()

    answer = await acls.put(f"/v1/acl/policy/{name}", body)

    assert answer.status == 400
    assert answer.text.startswith(text)
    assert answer.outcome == "none"
    assert acls.api.replica.applied_index() == written


async def test_a_policy_with_a_null_job_acl_is_accepted(acls):
    body = {"Name": "p", "JobACL": None}

    assert (await acls.put("/v1/acl/policy/p", body)).status == 200


async def test_rules_may_be_empty_and_unknown_ones_are_refused(acls):
    empty = await acls.put("/v1/acl/policy/x", {"Name": "x", "Rules": ""})
    foo = await acls.put("/v1/acl/policy/x", {"Name": "x", "Rules": "foo {}"})

    assert empty.status == 200
    assert (foo.status, foo.text[:16]) == (400, "policy 0 invalid")


async def test_a_policy_is_deleted_whether_it_is_there_or_not(acls):
    await acls.policy("p")

    for name in ("p", "p", "none"):
        answer = await acls.delete(f"/v1/acl/policy/{name}")
        assert (answer.status, answer.body) == (200, b"")
        assert answer.index == table_index(acls)

    assert not acls.api.replica.state().acl_policies


async def test_deleting_a_policy_with_an_invalid_name_is_400(acls):
    for name in ("a%20b", "%ff", "a" * 129):
        answer = await acls.delete(f"/v1/acl/policy/{name}")
        assert (answer.status, answer.text[:12]) == (400, "invalid name")


# Read


async def test_a_policy_is_read_with_its_parsed_rules_json(acls):
    told = RECORDED["read"]
    body = {key: told[key] for key in ("Name", "Description", "Rules")}
    written = await acls.put(f"/v1/acl/policy/{told['Name']}", body)

    answer = await acls.get(f"/v1/acl/policy/{told['Name']}")

    index = {"CreateIndex": written.index, "ModifyIndex": written.index}
    rules = told["RulesJSON"] | {"NodePools": None, "Plugin": None}
    assert answer.json == told | index | {"JobACL": None, "RulesJSON": rules}
    assert answer.index == written.index
    assert answer.nomad_headers() == READ_HEADERS


async def test_a_policy_that_is_not_there_is_404_with_the_tables_index(acls):
    await acls.policy("p")

    answer = await acls.get("/v1/acl/policy/none")

    assert (answer.status, answer.text) == (404, "ACL policy not found")
    assert answer.index == table_index(acls)
    assert answer.nomad_headers() == READ_HEADERS


async def test_a_token_reads_its_own_policies_and_gets_403_for_others(acls):
    await acls.policy("own")
    await acls.policy("other")
    secret = (await acls.token("own", "missing"))["SecretID"]

    statuses = {
        name: (await acls.get(f"/v1/acl/policy/{name}", secret)).status
        for name in ("own", "other", "missing", "none", "anonymous")
    }

    assert statuses == {
        "own": 200,
        "other": 403,
        # It is the caller's, as far as that goes.
        "missing": 404,
        "none": 403,
        "anonymous": 404,
    }
    assert (await acls.get("/v1/acl/policy/other", "")).text == "Permission denied"


async def test_a_token_reads_the_policies_of_its_roles(acls):
    await acls.policy("own")
    role = await acls.role("r", "own")
    secret = (await acls.token(Roles=[{"ID": role["ID"]}]))["SecretID"]

    assert await names_for(acls, secret) == ["own"]
    assert (await acls.get("/v1/acl/policy/own", secret)).status == 200
    own = await acls.get("/v1/acl/policy/self", secret)
    assert own.each("Name") == ["own"]


async def test_the_policy_list_has_stubs_sorted_by_name(acls):
    for name in ("b", "a", "c"):
        await acls.policy(name, Description=name)

    answer = await acls.get("/v1/acl/policies")
    prefixed = await acls.get("/v1/acl/policies?prefix=b")

    assert answer.each("Name") == ["a", "b", "c"]
    assert answer.json[0].keys() == {
        *("Name", "Description", "Hash", "CreateIndex", "ModifyIndex")
    }
    assert answer.index == table_index(acls)
    assert prefixed.each("Name") == ["b"]
    pretty = await acls.get("/v1/acl/policies?pretty")
    assert pretty.body.startswith(b"[\n    {\n")


async def test_a_client_token_lists_only_its_own_policies(acls):
    for name in ("a", "b"):
        await acls.policy(name)
    secret = (await acls.token("a", "missing"))["SecretID"]

    assert await names_for(acls, acls.secret) == ["a", "b"]
    assert await names_for(acls, secret) == ["a"]
    assert await names_for(acls, "") == []

    await acls.policy("anonymous", "")

    assert await names_for(acls, "") == ["anonymous"]
    assert await names_for(acls, secret) == ["a"]


async def test_an_empty_policy_list_is_at_index_1(acl_api):
    answer = await acl_api.get("/v1/acl/policies")

    assert (answer.status, answer.body, answer.index) == (200, b"[]", 1)
    assert answer.nomad_headers() == READ_HEADERS


# Waiting


async def test_a_blocking_policy_list_wakes_on_policies_and_not_on_tokens(acls):
    await acls.policy("a")
    headers = {"X-Nomad-Token": acls.secret}
    path = f"/v1/acl/policies?index={table_index(acls)}"

    async def write():
        await acls.token("a")  # another table
        assert acls.api.gauge("nodestate_api_waiters") == 1
        await acls.policy("b")

    answer = await acls.api.read_during(path, write, headers)

    assert answer.each("Name") == ["a", "b"]
    assert answer.index == table_index(acls)


async def test_a_blocking_policy_read_ignores_other_policies(acls):
    first = await acls.policy("a")
    path = f"/v1/acl/policy/a?index={first.index}"

    async def write():
        await acls.policy("b")
        assert acls.api.gauge("nodestate_api_waiters") == 1
        await acls.policy("a", Description="new")

    answer = await acls.api.read_during(path, write, {"X-Nomad-Token": acls.secret})

    assert answer.json["Description"] == "new"


async def test_a_blocking_policy_read_is_403_once_the_token_loses_the_policy(acls):
    await acls.policy("a")
    token = await acls.token("a")
    index = (await acls.get("/v1/acl/policy/a", token["SecretID"])).index
    path = f"/v1/acl/policy/a?index={index}"

    async def write():
        accessor = token["AccessorID"]
        body = {"AccessorID": accessor, "Type": "client", "Policies": ["b"]}
        assert (await acls.put(f"/v1/acl/token/{accessor}", body)).status == 200

    headers = {"X-Nomad-Token": token["SecretID"]}
    answer = await acls.api.read_during(path, write, headers)

    assert (answer.status, answer.text) == (403, "Permission denied")
