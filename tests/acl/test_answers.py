"""Tests how ACL policies and tokens appear in the API's answers, and which answers have secrets."""

import json

import pytest

from nodestate.acl.rules import (
    policy_answer,
    token_answer,
    token_stub,
    with_current_roles,
)
from nodestate.fsm.state import State
from nodestate.model.acl import ACLPolicy, RoleLink
from nodestate.model.encoding import encode_json
from nodestate.model.text import Timestamp
from tests.fsm.acls import (
    A1,
    NODE_READ,
    R1,
    new_token,
    put_policies,
    put_roles,
    put_tokens,
    role,
    secret_of,
)
from tests.fsm.entries import START_NS, Log
from tests.model.recorded import RECORDED


def shown(answer):
    return json.loads(encode_json(answer))


@pytest.fixture
def state():
    return Log(
        put_policies(reader=NODE_READ),
        put_roles(role()),
        put_tokens(
            new_token(roles=(RoleLink(id=R1),), expiration_time=Timestamp(START_NS + 1))
        ),
    ).state


def test_a_listed_token_has_no_secret(state):
    stub = shown(token_stub(with_current_roles(state.acl_tokens[A1], state.acl_roles)))

    assert stub == {
        "AccessorID": A1,
        "Name": "token-1",
        "Type": "client",
        "Policies": ["reader"],
        "Roles": [{"ID": R1, "Name": "role-11"}],
        "Global": False,
        "Hash": shown(state.acl_tokens[A1].hash),
        "CreateTime": "2023-11-14T22:13:20.123456789Z",
        "ExpirationTime": "2023-11-14T22:13:20.12345679Z",
        "CreateIndex": 1002,
        "ModifyIndex": 1002,
    }


def test_a_token_answer_has_the_secret_but_its_repr_does_not(state):
    answer = token_answer(state, state.acl_tokens[A1])

    assert shown(answer)["SecretID"] == secret_of(1)
    assert shown(answer).keys() - {"SecretID", "ExpirationTTL"} == shown(token_stub(with_current_roles(state.acl_tokens[A1], state.acl_roles))).keys()  # fmt: skip
    assert secret_of(1) not in f"{answer} {[answer]!r}"


def test_a_tokens_roles_are_shown_with_their_current_names(state):
    state.put(State.acl_roles, role(name="new"))

    assert token_stub(
        with_current_roles(state.acl_tokens[A1], state.acl_roles)
    ).roles == (RoleLink(id=R1, name="new"),)

    state.remove(State.acl_roles, R1)

    assert token_answer(state, state.acl_tokens[A1]).roles is None


def test_a_plain_token_has_the_keys_of_roles_and_expiry():
    """Ansible's module indexes them."""
    state = Log(put_tokens(new_token())).state
    known = state.acl_tokens[A1]

    empty = {"Roles": None, "ExpirationTime": None}
    stub = token_stub(with_current_roles(known, state.acl_roles))
    assert shown(stub).items() >= empty.items()
    answer = shown(token_answer(state, known))
    assert answer.items() >= (empty | {"ExpirationTTL": ""}).items()


def test_todays_rules_are_shown_as_a_real_server_shows_them():
    told = RECORDED["read_today"]

    answer = shown(policy_answer(ACLPolicy(name="p", rules=told["Rules"])))

    assert answer["RulesJSON"] == told["RulesJSON"]


def test_an_empty_namespace_block_is_shown_with_empty_fields():
    rules = 'namespace "b" {}'

    told = shown(policy_answer(ACLPolicy(name="p", rules=rules)))["RulesJSON"]

    assert told["Namespaces"] == [
        {"Name": "b", "Policy": "", "Capabilities": None, "Variables": None}
    ]
    assert told["HostVolumes"] is None
    assert told["Raw"] == rules


def test_rules_that_cannot_be_read_are_shown_as_text():
    told = shown(policy_answer(ACLPolicy(name="p", rules="of another version")))

    assert told["RulesJSON"] is None
    assert told["Rules"] == "of another version"
