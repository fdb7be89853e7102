"""Tests which tokens and node secrets meet each kind of permission that a route can require."""

import pytest

from nodestate.acl.permissions import MANAGEMENT as ALL, NOTHING, Permissions
from nodestate.acl.policies import READ_JOB, SUBMIT_JOB, parse_policy
from nodestate.server.calls import permissions
from nodestate.server.calls.permissions import Agents, Need

NEEDS = [value for value in vars(permissions).values() if isinstance(value, Need)]
LOOKING = [need for need in NEEDS if need.is_met is not None]


def is_met(need, rules, **query):
    assert need.is_met is not None
    return need.is_met(Permissions([parse_policy(rules)]), query)


@pytest.mark.parametrize("need", LOOKING, ids=lambda need: need.name)
def test_a_management_token_has_every_permission_except_a_nodes_own_secret(need):
    is_met = need is not permissions.OWN_AGENT

    assert need.is_met(ALL, {}) == need.is_met(ALL, {"namespace": "*"}) == is_met


def test_a_token_without_rights_passes_only_three_known_permission_checks():
    """What topics take is asked for by the handler, which knows them."""
    met = {need.name for need in LOOKING if need.is_met and need.is_met(NOTHING, {})}

    assert met == {
        "any token",
        "namespace:read-job (the allocation's)",
        "what its topics take",
    }


def test_only_open_and_node_secret_permissions_ignore_the_acl_token():
    blind = {need.name for need in NEEDS if need.is_met is None}

    assert blind == {"open", "node secret"}


@pytest.mark.parametrize(
    ("need", "reading", "writing"),
    [
        (permissions.NODE_READ, 'node { policy = "read" }', True),
        (permissions.NODE_WRITE, 'node { policy = "read" }', False),
        (permissions.NODE_WRITE, 'node { policy = "write" }', True),
        (permissions.AGENT_READ, 'agent { policy = "read" }', True),
        (permissions.AGENT_READ, 'node { policy = "write" }', False),
        (permissions.AGENT_WRITE, 'agent { policy = "read" }', False),
        (permissions.AGENT_WRITE, 'agent { policy = "write" }', True),
        (permissions.OPERATOR_READ, 'operator { policy = "read" }', True),
        (permissions.OPERATOR_WRITE, 'operator { policy = "read" }', False),
        (permissions.OPERATOR_WRITE, 'operator { policy = "write" }', True),
        (permissions.OPERATOR_SNAPSHOT_SAVE, 'operator { policy = "read" }', False),
        (permissions.OPERATOR_SNAPSHOT_SAVE, 'operator { policy = "write" }', False),
        (
            permissions.OPERATOR_SNAPSHOT_SAVE,
            'operator { capabilities = ["snapshot-save"] }',
            True,
        ),
        (permissions.MANAGEMENT, 'operator { policy = "write" }', False),
        (permissions.NODE_READ, 'namespace "*" { policy = "write" }', False),
    ],
)
def test_node_agent_and_operator_policies_grant_only_their_own_permissions(
    need, reading, writing
):
    assert is_met(need, reading) is writing


READER = 'namespace "team" { policy = "read" }'


@pytest.mark.parametrize(
    ("need", "rules", "namespace", "expected"),
    [
        (permissions.NAMESPACE_READ_JOB, READER, "team", True),
        (permissions.NAMESPACE_READ_JOB, READER, "", False),
        (permissions.NAMESPACE_READ_JOB, READER, "other", False),
        (permissions.NAMESPACE_READ_JOB, READER, "*", True),
        (permissions.NAMESPACE_LIST_JOBS, READER, "*", True),
        (permissions.JOB_EVALUATE, READER, "*", False),
        (permissions.JOB_EVALUATE, READER, "team", False),
        (permissions.NAMESPACE_READ_JOB, 'namespace "default" { policy = "read" }', "", True),
        (permissions.NAMESPACE_READ_JOB, 'namespace "*" { policy = "deny" }', "*", False),
        (permissions.ALLOCATION_LIFECYCLE, READER, "team", False),
        (permissions.ALLOCATION_LIFECYCLE, 'namespace "team" { capabilities = ["alloc-lifecycle"] }', "", True),
    ],
)  # fmt: skip
def test_a_capability_is_checked_in_the_requested_namespace(
    need, rules, namespace, expected
):
    assert is_met(need, rules, namespace=namespace) is expected


def test_only_the_listed_permissions_accept_a_node_secret():
    assert {need.name for need in NEEDS if need.agents is Agents.ANY} == {
        "node:read",
        "namespace:read-job (the allocation's)",
    }
    assert [need.name for need in NEEDS if need.agents is Agents.OWN] == [
        "node:read",
        "node:write",
        "node secret",
    ]


def test_a_node_agent_may_read_jobs_but_not_submit_jobs_or_read_nodes():
    assert permissions.OF_AGENTS.allows_namespace("team", READ_JOB)
    assert not permissions.OF_AGENTS.allows_namespace("team", SUBMIT_JOB)
    assert not permissions.OF_AGENTS.allows_node_read
    assert not permissions.OF_AGENTS.is_management
