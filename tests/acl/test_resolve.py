"""Tests how a token's secret is resolved to permissions, and that no outdated
result stays cached.
"""

from hashlib import sha256

import pytest
from msgspec.structs import replace

from nodestate.acl import permissions
from nodestate.acl.permissions import (
    EXPIRED,
    MANAGEMENT,
    NOT_FOUND,
    NOTHING,
    Identity,
    Resolver,
    Unresolved,
    nodes_with_secret,
    policy_names,
)
from nodestate.acl.policies import READ_JOB, parse_policy
from nodestate.formats.secret import Secret
from nodestate.model.acl import ANONYMOUS_TOKEN, ACLPolicy, RoleLink
from nodestate.model.command import TokenWrite
from nodestate.model.text import Timestamp
from tests.fsm.acls import (
    A1,
    NODE_DENY,
    NODE_READ,
    NODE_WRITE,
    R1,
    bootstrap,
    change_token,
    delete_policies,
    delete_roles,
    delete_tokens,
    new_token,
    put_policies,
    put_roles,
    put_tokens,
    role,
    secret_of,
    token,
    uuid,
)
from tests.fsm.entries import (
    N1,
    N2,
    N3,
    OTHER_SECRET,
    SECRET,
    START_NS,
    Log,
    purge,
    register,
    registration,
)
from tests.fsm.images import decode_state, encode_state

NOW_NS = START_NS


@pytest.fixture
def log():
    return Log(put_policies(reader=NODE_READ), put_tokens(new_token()))


FIRST_SECRET = secret_of(1)


def resolved(state, secret=FIRST_SECRET, resolver=None):
    found = (resolver or Resolver()).resolve(state, secret, NOW_NS)
    assert isinstance(found, Identity), found
    return found


def test_a_token_has_what_its_policies_grant(log):
    identity = resolved(log.state)

    assert identity.token is log.state.acl_tokens[A1]
    assert identity.permissions.allows_node_read
    assert not identity.permissions.allows_node_write


def test_a_secret_is_case_insensitive(log):
    assert resolved(log.state, secret_of(1).upper()).token.accessor_id == A1


@pytest.mark.parametrize(
    "secret",
    [
        secret_of(2),
        pytest.param(A1, id="ACL-9.8"),
        "bogus",
        secret_of(1)[:-1],
        f" {secret_of(1)[1:]}",
        "\udcff" * 36,
        "anonymous",
    ],
)
def test_an_unknown_or_malformed_secret_is_not_found(log, secret):
    """A malformed one as little as an unknown one: who probes learns nothing (V7)."""
    assert Resolver().resolve(log.state, secret, NOW_NS) is NOT_FOUND
    assert NOT_FOUND.text == "ACL token not found"


def test_a_deleted_token_is_refused_at_once(log):
    resolver = Resolver()
    resolved(log.state, resolver=resolver)

    log.accept(delete_tokens(A1))

    assert resolver.resolve(log.state, secret_of(1), NOW_NS) is NOT_FOUND


def test_a_token_expires_without_a_log_entry():
    end = Timestamp(NOW_NS + 10)
    log = Log(
        put_policies(reader=NODE_READ), put_tokens(new_token(expiration_time=end))
    )
    resolver = Resolver()

    assert isinstance(resolver.resolve(log.state, secret_of(1), NOW_NS + 9), Identity)
    assert resolver.resolve(log.state, secret_of(1), NOW_NS + 10) is EXPIRED
    assert EXPIRED.text == "Permission denied"


def test_management_may_do_everything_whatever_policies_say():
    log = Log(bootstrap(1))

    assert resolved(log.state).permissions is MANAGEMENT


def test_a_request_without_a_token_gets_the_anonymous_policy(log):
    resolver = Resolver()
    assert resolved(log.state, "", resolver) == (ANONYMOUS_TOKEN, NOTHING)

    log.accept(put_policies(anonymous=NODE_READ))
    assert resolved(log.state, "", resolver).permissions.allows_node_read

    log.accept(delete_policies("anonymous"))
    assert resolved(log.state, "", resolver).permissions is NOTHING


def test_the_anonymous_policy_does_not_apply_to_tokens(log):
    log.accept(put_policies(anonymous=NODE_WRITE))

    assert not resolved(log.state).permissions.allows_node_write


def test_a_policy_that_is_not_there_is_passed_over():
    log = Log(put_tokens(new_token(policies=("nothing",))))

    assert resolved(log.state).permissions is NOTHING


def test_a_policy_change_takes_effect_at_once(log):
    resolver = Resolver()
    log.accept(put_policies(reader=NODE_WRITE))
    assert resolved(log.state, resolver=resolver).permissions.allows_node_write

    log.accept(put_policies(reader=NODE_READ))

    assert not resolved(log.state, resolver=resolver).permissions.allows_node_write


def test_a_token_change_takes_effect_at_once(log):
    log.accept(put_policies(denied=NODE_DENY))
    resolver = Resolver()
    assert resolved(log.state, resolver=resolver).permissions.allows_node_read

    log.accept(change_token(policies=("denied", "reader")))

    assert not resolved(log.state, resolver=resolver).permissions.allows_node_read


def test_roles_add_their_policies_for_as_long_as_they_are_there():
    log = Log(
        put_policies(reader=NODE_READ, writer=NODE_WRITE, denied=NODE_DENY),
        put_roles(role(11, "writer")),
        put_tokens(new_token(roles=(RoleLink(id=R1),))),
    )
    resolver = Resolver()
    assert resolved(log.state, resolver=resolver).permissions.allows_node_write
    assert policy_names(log.state, log.state.acl_tokens[A1]) == ["reader", "writer"]

    log.accept(put_roles(role(11, "writer", "denied"), is_new=False))
    assert not resolved(log.state, resolver=resolver).permissions.allows_node_read

    log.accept(delete_roles(R1))
    assert resolved(log.state, resolver=resolver).permissions.allows_node_read
    assert not resolved(log.state, resolver=resolver).permissions.allows_node_write


def test_a_token_with_an_unparsable_policy_is_denied(log):
    log.accept(change_token(policies=("reader", "newer")))
    log.accept(put_policies(newer='node { policy = "deny" when = "always" }'))

    found = Resolver().resolve(log.state, secret_of(1), NOW_NS)

    assert isinstance(found, Unresolved)
    assert found.text == "Permission denied"
    assert found.reason.startswith(
        "policy 'newer' cannot be used: Invalid or duplicate"
    )


def test_identities_and_parsed_policies_are_cached_while_valid(log, monkeypatch):
    read = []

    def parse(rules):
        read.append(rules)
        return parse_policy(rules)

    monkeypatch.setattr(permissions, "parse_policy", parse)
    log.accept(put_tokens(new_token(2)))
    resolver = Resolver()

    first = resolved(log.state, resolver=resolver)
    assert resolved(log.state, resolver=resolver) is first
    resolved(log.state, secret_of(2), resolver)
    log.accept(put_policies(other=NODE_WRITE))
    again = resolved(log.state, resolver=resolver)

    assert again is not first
    assert read == [NODE_READ]


def test_the_resolver_cache_is_not_used_for_a_replaced_state(log):
    """As after a restore, or a snapshot from the leader."""
    resolver = Resolver()
    resolved(log.state, resolver=resolver)
    other = decode_state(encode_state(log.state))
    other.acl_policies["reader"] = ACLPolicy(name="reader", rules=NODE_WRITE)
    other.acl_tokens[A1] = replace(other.acl_tokens[A1], name="other")

    identity = resolved(other, resolver=resolver)

    assert identity.token.name == "other"
    assert identity.permissions.allows_node_write


def test_the_resolver_caches_are_bounded(monkeypatch):
    monkeypatch.setattr(permissions, "TOKENS_KEPT_MAX", 4)
    monkeypatch.setattr(permissions, "POLICIES_KEPT_MAX", 4)
    log = Log(*(put_policies(**{f"p{number}": NODE_READ}) for number in range(10)))
    resolver = Resolver()

    for number in range(10):
        log.accept(put_tokens(new_token(number, policies=(f"p{number}",))))
        assert resolved(
            log.state, secret_of(number), resolver
        ).permissions.allows_node_read

    assert len(resolver._known) <= 4
    assert len(resolver._policies) <= 4


def test_the_resolver_cache_holds_no_secret(log):
    resolver = Resolver()
    resolved(log.state, resolver=resolver)

    assert "-5ec2-" not in repr(vars(resolver))
    assert resolver._known.keys() == {uuid(1)}


def test_an_agent_is_found_by_its_nodes_secret():
    one, other = "11111111-2222-4333-8444-555555555555", "another"
    digest = sha256(one.encode()).digest()
    log = Log(
        register(
            registration(N2, secret=digest),
            registration(N1, secret=digest),
            registration(N3, secret=sha256(other.encode()).digest()),
        )
    )

    assert nodes_with_secret(log.state, one) == [N1, N2]
    assert nodes_with_secret(log.state, other) == [N3]
    assert nodes_with_secret(log.state, "") == []
    assert nodes_with_secret(log.state, "\udcff") == []

    log.accept(purge(N1))

    assert nodes_with_secret(log.state, one) == [N2]


def test_an_empty_secret_does_not_match_a_node_with_an_empty_secret():
    log = Log(register(registration(N1, secret=sha256(b"").digest())))

    assert nodes_with_secret(log.state, "") == []


def test_a_node_registered_again_after_a_purge_is_found_only_by_its_new_secret():
    log = Log(register(), purge(), register(registration(N1, secret=OTHER_SECRET)))

    assert log.state.nodes_with_secret(SECRET) == []
    assert log.state.nodes_with_secret(OTHER_SECRET) == [N1]


def test_a_namespace_glob_applies_to_a_resolved_token(log):
    log.accept(put_policies(reader='namespace "*" { policy = "read" }'))

    assert resolved(log.state).permissions.allows_namespace("default", READ_JOB)


def test_a_recreated_token_is_not_found_by_its_old_secret(log):
    resolver = Resolver()
    resolved(log.state, resolver=resolver)
    log.accept(delete_tokens(A1))
    log.accept(put_tokens(TokenWrite(token(1), Secret(secret_of(7)))))

    assert resolver.resolve(log.state, secret_of(1), NOW_NS) is NOT_FOUND
    assert resolved(log.state, secret_of(7), resolver).token.accessor_id == A1


def test_unknown_secrets_are_not_cached(log):
    resolver = Resolver()
    for number in range(100, 110):
        resolver.resolve(log.state, secret_of(number), NOW_NS)

    assert resolver._shown == {}
