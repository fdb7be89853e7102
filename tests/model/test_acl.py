"""Tests the ACL records: that their JSON and hashes are Nomad's, and which texts
count as a UUID.
"""

import json

import msgspec
import pytest
from hypothesis import given, strategies as st

from nodestate.model.acl import (
    ACLPolicy,
    ACLRole,
    ACLToken,
    PolicyLink,
    RoleLink,
    canonical_uuid,
    policy_hash,
    role_hash,
    secret_digest,
    token_hash,
)
from nodestate.model.encoding import encode_json
from nodestate.model.text import Timestamp
from tests.model.recorded import RECORDED

SECRET = "b7e6d2a1-4c3f-4a58-9e07-62d1f0c8a935"


def text_hash(hash_):
    return json.loads(msgspec.json.encode(hash_))


@pytest.mark.parametrize("told", RECORDED["tokens"], ids=lambda told: told["Name"])
def test_a_token_has_nomads_hash(told):
    token = ACLToken(
        name=told["Name"],
        type=told["Type"],
        policies=tuple(told["Policies"] or ()),
        is_global=told["Global"],
    )

    assert text_hash(token_hash(token)) == told["Hash"]


@pytest.mark.parametrize("told", RECORDED["policies"], ids=lambda told: told["Name"])
def test_a_policy_has_nomads_hash(told):
    policy = ACLPolicy(
        name=told["Name"], description=told["Description"], rules=told["Rules"]
    )

    assert text_hash(policy_hash(policy)) == told["Hash"]


def test_policy_and_role_links_change_the_hash_of_a_token_or_role():
    token = ACLToken(name="a", type="client", policies=("p",))
    linked = msgspec.structs.replace(token, roles=(RoleLink(id="r", name="x"),))
    role = ACLRole(name="a", policies=(PolicyLink(name="p"),))
    other = ACLRole(name="a", policies=(PolicyLink(name="q"),))

    hashes = [token_hash(token), token_hash(linked), role_hash(role), role_hash(other)]

    assert len(set(hashes)) == 4


def test_a_token_is_spelt_as_nomad_spells_it():
    told = RECORDED["tokens"][0]
    token = ACLToken(expiration_time=Timestamp(10**9), expiration_ttl="1h0m0s")

    shown = json.loads(encode_json(token))

    assert set(shown) == {*told, "Roles", "ExpirationTime", "ExpirationTTL"}  # fmt: skip
    assert shown["Policies"] is None


def test_a_role_is_spelt_as_nomad_spells_it():
    assert set(json.loads(encode_json(ACLRole()))) == {
        "ID", "Name", "Description", "Policies", "Hash", "CreateIndex", "ModifyIndex",
    }  # fmt: skip


@pytest.mark.parametrize(
    ("expires_ns", "is_expired"), [(0, False), (99, True), (100, True), (101, False)]
)
def test_a_token_is_expired_from_its_expiration_time_on(expires_ns, is_expired):
    token = ACLToken(expiration_time=Timestamp(expires_ns))

    assert token.is_expired(100) is is_expired


@pytest.mark.parametrize(
    "text",
    [
        "",
        "bogus",
        SECRET[:-1],
        f"{SECRET}0",
        f" {SECRET[1:]}",
        SECRET.replace("-", ""),
        SECRET.replace("b", "g", 1),
        SECRET.replace("b", "_", 1),
        SECRET.replace("b", "٣", 1),
        "b7e6d2a14-c3f-4a58-9e07-62d1f0c8a935",
        "\ud800" * 36,
    ],
)
def test_a_malformed_uuid_has_no_canonical_form(text):
    assert canonical_uuid(text) is None


@given(st.uuids())
def test_the_canonical_form_of_a_uuid_is_lower_case(uuid):
    assert canonical_uuid(str(uuid).upper()) == canonical_uuid(str(uuid)) == str(uuid)


def test_a_secret_with_a_lone_surrogate_has_its_own_digest():
    assert secret_digest("\udcff") != secret_digest("ÿ")
