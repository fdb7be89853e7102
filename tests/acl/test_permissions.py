"""Tests what several ACL policies allow together: capabilities, merging, and the closest glob."""

from itertools import permutations

import pytest
from hypothesis import given, strategies as st
from msgspec.structs import replace

from nodestate.acl.permissions import (
    MANAGEMENT,
    NAMES_KEPT_MAX,
    NOTHING,
    Grants,
    Permissions,
)
from nodestate.acl.policies import (
    ALLOC_LIFECYCLE,
    LIST_JOBS,
    MOUNT_READONLY,
    MOUNT_READWRITE,
    POOL_READ,
    POOL_WRITE,
    READ_JOB,
    SUBMIT_JOB,
    VARIABLE_READ,
    Capability,
    Policy,
    Rule,
    parse_policy,
)
from nodestate.acl.tasks import Claims


def permissions(*rules):
    return Permissions(parse_policy(text) for text in rules)


# Every question, and what has to be granted for it

NS_CAPABILITIES = (
    "list-jobs", "read-job", "submit-job", "dispatch-job", "read-logs", "read-fs",
    "alloc-exec", "alloc-lifecycle", "alloc-node-exec", "sentinel-override",
)  # fmt: skip
IN_READ = {"list-jobs", "read-job"}
IN_WRITE = {*NS_CAPABILITIES} - {"alloc-node-exec", "sentinel-override"}


@pytest.mark.parametrize(
    ("rules", "allowed"),
    [
        pytest.param("", set(), id="empty"),
        pytest.param('namespace "default" { policy = "read" }', IN_READ, id="read"),
        pytest.param('namespace "default" { policy = "write" }', IN_WRITE, id="write"),
        pytest.param('namespace "default" { policy = "deny" }', set(), id="deny"),
        pytest.param(
            'namespace "default" { policy = "scale" }', {"read-job"}, id="scale"
        ),
        pytest.param('namespace "other" { policy = "write" }', set(), id="other"),
        pytest.param('namespace "def*" { policy = "write" }', IN_WRITE, id="glob"),
        pytest.param('node { policy = "write" }', set(), id="node"),
        *(
            pytest.param(
                f'namespace "default" {{ capabilities = ["{one}"] }}', {one}, id=one
            )
            for one in NS_CAPABILITIES
        ),
    ],
)
def test_a_capability_is_allowed_where_it_is_listed_and_nowhere_else(rules, allowed):
    """The table of acl.md 6: exact membership, nothing implies anything else."""
    asked = permissions(rules)

    for name in NS_CAPABILITIES:
        assert asked.allows_namespace("default", Capability(name)) is (
            name in allowed
        ), name


QUESTIONS = {
    block: {
        f"allows_{block}_read": {"read", "write"},
        f"allows_{block}_write": {"write"},
    }
    for block in ("agent", "node", "operator")
}
ALL_QUESTIONS = [name for asked in QUESTIONS.values() for name in asked]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("block", "word"),
    [
        *(
            (block, word)
            for block in (*QUESTIONS, "quota")
            for word in ("deny", "read", "write")
        ),
        *(("plugin", word) for word in ("deny", "list", "read")),
    ],
)
def test_a_policy_level_grants_only_the_permissions_of_its_block(block, word):
    asked = permissions(f'{block} {{ policy = "{word}" }}')

    allowed = {name for name in ALL_QUESTIONS if getattr(asked, name)}
    own = QUESTIONS.get(block, {})
    assert allowed == {name for name, by in own.items() if word in by}


# acl.md 7, as far as a token alone decides: which rules grant which right.
NODE_READ, NODE_WRITE = 'node { policy = "read" }', 'node { policy = "write" }'
NODE_DENY = 'node { policy = "deny" }'
AGENT_READ, AGENT_WRITE = 'agent { policy = "read" }', 'agent { policy = "write" }'
OPERATOR_READ = 'operator { policy = "read" }'
OPERATOR_WRITE = 'operator { policy = "write" }'
NS_READ = 'namespace "default" { policy = "read" }'
NS_WRITE = 'namespace "default" { policy = "write" }'
NS_LIST = 'namespace "default" { capabilities = ["list-jobs"] }'
TOKENS = {
    "anonymous": NOTHING,
    "node-read": permissions(NODE_READ),
    "node-write": permissions(NODE_WRITE),
    "node-deny": permissions(NODE_WRITE, NODE_DENY),
    "agent-read": permissions(AGENT_READ),
    "agent-write": permissions(AGENT_WRITE),
    "operator-read": permissions(OPERATOR_READ),
    "operator-write": permissions(OPERATOR_WRITE),
    "ns-read": permissions(NS_READ),
    "ns-write": permissions(NS_WRITE),
    "ns-list": permissions(NS_LIST),
    "management": MANAGEMENT,
}
RIGHTS = {
    "node:read": (lambda p: p.allows_node_read, {"node-read", "node-write"}),
    "node:write": (lambda p: p.allows_node_write, {"node-write"}),
    "agent:read": (lambda p: p.allows_agent_read, {"agent-read", "agent-write"}),
    "agent:write": (lambda p: p.allows_agent_write, {"agent-write"}),
    "operator:read": (lambda p: p.allows_operator_read, {"operator-read", "operator-write"}),
    "operator:write": (lambda p: p.allows_operator_write, {"operator-write"}),
    "snapshot": (lambda p: p.allows_snapshot_save, set()),
    "management": (lambda p: p.is_management, set()),
    "list-jobs": (lambda p: p.allows_namespace("default", LIST_JOBS), {"ns-read", "ns-write", "ns-list"}),
    "read-job": (lambda p: p.allows_namespace("default", READ_JOB), {"ns-read", "ns-write"}),
    "submit-job": (lambda p: p.allows_namespace("default", SUBMIT_JOB), {"ns-write"}),
    "alloc-lifecycle": (lambda p: p.allows_namespace("default", ALLOC_LIFECYCLE), {"ns-write"}),
    "elsewhere": (lambda p: p.allows_namespace("other", LIST_JOBS), set()),
    "namespaces": (lambda p: p.allows_any_in_namespace("default"), {"ns-read", "ns-write", "ns-list"}),
}  # fmt: skip


@pytest.mark.parametrize("right", RIGHTS)
def test_each_right_is_held_by_management_and_exactly_the_expected_tokens(right):
    question, allowed = RIGHTS[right]

    assert {name for name in TOKENS if question(TOKENS[name])} == {
        *allowed,
        "management",
    }


def test_management_permissions_allow_everything_and_empty_permissions_nothing():
    questions = [name for name in dir(Permissions) if name.startswith("allows_")]
    asked = {
        "allows_namespace": ("x", READ_JOB),
        "allows_any_in_namespace": ("x",),
        "allows_some_namespace": (READ_JOB,),
        "allows_services": ("x",),
        "allows_variable": ("x", "a", VARIABLE_READ),
        "allows_some_variable": (VARIABLE_READ,),
        "allows_host_volume": ("x", MOUNT_READONLY),
        "allows_node_pool": ("x", POOL_READ),
        "allows_some_node_pool": (POOL_READ,),
    }
    for name in questions:
        for token, expected in ((MANAGEMENT, True), (NOTHING, False)):
            answer = getattr(token, name)
            assert (answer(*asked[name]) if name in asked else answer) is expected, name
    assert len(questions) > 15


# Merged


def test_a_deny_of_one_policy_beats_the_others_in_any_order():
    texts = (
        'namespace "default" { policy = "write" }',
        'namespace "default" { policy = "deny" }',
        'namespace "default" { capabilities = ["read-job"] }',
    )
    for order in permutations(texts):
        asked = permissions(*order)
        assert not asked.allows_namespace("default", READ_JOB)
        assert not asked.allows_any_in_namespace("default")
        assert not asked.allows_some_namespace(READ_JOB)


@pytest.mark.parametrize(
    ("levels", "can_read", "can_write"),
    [
        (("read",), True, False),
        (("read", "write"), True, True),
        (("write", "read"), True, True),
        (("write", "deny"), False, False),
        (("deny", "write"), False, False),
        (("read", "deny", "write"), False, False),
        ((), False, False),
    ],
)
def test_deny_beats_write_beats_read(levels, can_read, can_write):
    asked = permissions(*(f'node {{ policy = "{level}" }}' for level in levels))

    assert (asked.allows_node_read, asked.allows_node_write) == (can_read, can_write)


def test_capabilities_of_blocks_with_the_same_label_add_up():
    asked = permissions(
        'namespace "a" { capabilities = ["read-job"] } namespace "a" { policy = "" }',
        'namespace "a" { capabilities = ["submit-job"] }',
    )

    assert asked.allows_namespace("a", READ_JOB)
    assert asked.allows_namespace("a", SUBMIT_JOB)
    assert not asked.allows_namespace("a", LIST_JOBS)


@pytest.mark.parametrize(
    "rules",
    [
        'namespace "a" { policy = "deny" } namespace "a" { policy = "write" }',
        'namespace "a" { policy = "write" capabilities = ["deny"] }',
        '{"namespace":{"a":{"policy":"deny"},"a":{"policy":"write"}}}',
        '{"namespace":[{"a":{"policy":"write"}},{"a":{"policy":"deny"}}]}',
        '{"namespace":{"a":[{"policy":"deny"},{"policy":"write"}]}}',
    ],
)
def test_a_deny_in_a_repeated_block_does_not_vanish(rules):
    assert not permissions(rules).allows_any_in_namespace("a")


@pytest.mark.parametrize(
    ("rules", "may_save"),
    [
        (('operator { capabilities = ["snapshot-save"] }',), True),
        (('operator { policy = "read" capabilities = ["snapshot-save"] }',), True),
        (('operator { policy = "read" }',), False),
        (('operator { policy = "write" }',), False),
        (('operator { capabilities = ["license-read"] }',), False),
        (('operator { capabilities = ["snapshot-save", "deny"] }',), False),
        (('operator { policy = "write" capabilities = ["deny"] }',), False),
        ((OPERATOR_WRITE, 'operator { capabilities = ["deny"] }'), False),
        (('operator { capabilities = ["snapshot-save"] }', 'operator { policy = "deny" }'), False),
    ],
)  # fmt: skip
def test_saving_a_snapshot_needs_snapshot_save_and_no_deny(rules, may_save):
    assert permissions(*rules).allows_snapshot_save is may_save


def test_host_volume_and_node_pool_rules_apply_only_to_their_own_kind():
    asked = permissions(
        'host_volume "certs-*" { policy = "read" } node_pool "gpu" { policy = "write" }'
    )

    assert asked.allows_host_volume("certs-a", MOUNT_READONLY)
    assert not asked.allows_host_volume("certs-a", MOUNT_READWRITE)
    assert not asked.allows_host_volume("gpu", MOUNT_READONLY)
    assert asked.allows_node_pool("gpu", POOL_WRITE)
    assert not asked.allows_node_pool("certs-a", POOL_READ)


# Globs


NAMED = [
    ("production-api", ("production-*", "*"), "production-*"),
    ("prod-api-services", ("*-api-services", "prod-api-*"), "*-api-services"),
    ("default", ("*",), "*"),
    ("ab", ("a*", "*b"), "a*"),
    ("production-x", ("production-*", "production-**"), "production-**"),
    ("abc", ("a*", "ab*", "abc*", "*"), "abc*"),
    ("abc", ("x*", "*x"), None),
    ("é-abc", ("é*", "*c", "*bc"), "*bc"),
]  # fmt: skip


@pytest.mark.parametrize(("name", "globs", "chosen"), NAMED)
def test_the_most_specific_matching_glob_decides(name, globs, chosen):
    for order in permutations(globs):
        grants = Grants(Rule(each, "", (Capability(each),)) for each in order)
        assert grants.of(name) == ({chosen} if chosen else set())


def test_an_exact_namespace_rule_overrides_all_globs():
    asked = permissions(
        'namespace "*" { policy = "deny" }',
        'namespace "default" { policy = "read" }',
        'namespace "prod-*" { policy = "write" } namespace "prod-x" { policy = "deny" }',
        'namespace "quiet" {}',
        'namespace "qui*" { policy = "write" }',
    )

    assert asked.allows_namespace("default", READ_JOB)
    assert not asked.allows_namespace("other", READ_JOB)
    assert asked.allows_namespace("prod-y", SUBMIT_JOB)
    assert not asked.allows_namespace("prod-x", READ_JOB)
    assert not asked.allows_any_in_namespace("quiet")


def test_allows_some_namespace_needs_the_capability_in_one_namespace():
    asked = permissions(
        'namespace "a" { policy = "deny" } namespace "b*" { policy = "read" }'
    )

    assert asked.allows_some_namespace(READ_JOB)
    assert not asked.allows_some_namespace(SUBMIT_JOB)


def test_the_cache_of_grants_by_name_is_bounded():
    grants = Grants([Rule("a*", "read", (READ_JOB,))])

    for number in range(NAMES_KEPT_MAX + 100):
        assert grants.of(f"a{number}") == {READ_JOB}
        assert grants.of(f"b{number}") == set()

    assert len(grants._labels) == NAMES_KEPT_MAX


# Whatever the policies are

capabilities = st.lists(
    st.sampled_from(("deny", "list-jobs", "read-job", "submit-job")).map(Capability),
    max_size=3,
).map(tuple)
rules = st.builds(
    Rule, st.sampled_from(("a", "ab", "a*", "*b", "*")), st.just(""), capabilities
)
levels = st.sampled_from((None, "deny", "read", "write"))
some_policies = st.lists(
    st.builds(
        Policy,
        namespaces=st.lists(rules, max_size=4).map(tuple),
        node=levels,
        agent=levels,
        operator=levels,
        plugin=st.sampled_from((None, "deny", "list", "read")),
        operator_capabilities=st.sampled_from(
            ((), (Capability("snapshot-save"),), (Capability("deny"),))
        ),
    ),
    max_size=4,
)
NAMES = ("a", "ab", "b", "abb", "")


def answers(asked):
    told = {name: getattr(asked, name) for name in ALL_QUESTIONS}
    told["allows_snapshot_save"] = asked.allows_snapshot_save
    for name in NAMES:
        told[f"any {name}"] = asked.allows_any_in_namespace(name)
        for one in (LIST_JOBS, READ_JOB, SUBMIT_JOB):
            told[f"{one} {name}"] = asked.allows_namespace(name, one)
    return told


@pytest.mark.slow
@given(some_policies)
def test_the_order_of_policies_and_blocks_does_not_matter(policies):
    turned = [
        replace(policy, namespaces=policy.namespaces[::-1]) for policy in policies[::-1]
    ]
    asked = Permissions(policies)
    once = answers(asked)

    assert answers(Permissions(turned)) == once
    assert answers(asked) == once


@pytest.mark.slow
@given(some_policies, st.data())
def test_adding_a_deny_never_allows_more(policies, data):
    """Neither of a label that is there nor of a new one."""
    labels = {rule.label for policy in policies for rule in policy.namespaces}
    labels |= {"a*b", "**", *NAMES} - {""}
    denied = [
        Policy(node="deny"),
        Policy(agent="deny"),
        Policy(operator="deny"),
        Policy(plugin="deny"),
        Policy(operator_capabilities=(Capability("deny"),)),
        *(Policy(namespaces=(Rule(label, "", (Capability("deny"),)),)) for label in sorted(labels)),
    ]  # fmt: skip
    more = data.draw(st.sampled_from(denied))

    before, after = (
        answers(Permissions(policies)),
        answers(Permissions([*policies, more])),
    )

    assert {name for name in after if after[name] and not before[name]} == set()


# A deny holds for variables, and for tasks


def of_variables(label, path, capability):
    rule = f'path "{path}" {{ capabilities = ["{capability}"] }}'
    return f'namespace "{label}" {{ variables {{ {rule} }} }}'


def denying(label):
    return f'namespace "{label}" {{ policy = "deny" }}'


@pytest.mark.parametrize(
    ("rules", "may_read"),
    [
        ((of_variables("*", "*", "read"), denying("prod")), False),
        ((of_variables("*", "*", "read"), of_variables("*", "/app/*", "deny")), False),
        ((of_variables("*", "/app/*", "read"),), False),
        ((of_variables("*", "*", "read"), denying("pro*")), False),
        ((of_variables("prod", "app/db", "read"), denying("prod")), False),
        ((of_variables("*", "app/db", "read"), denying("*")), False),
        ((of_variables("*", "app/db", "read"), of_variables("prod", "*", "deny")), False),
        ((of_variables("*", "*", "read"), denying("other")), True),
        ((of_variables("prod", "*", "read"), denying("*")), True),
        ((of_variables("prod", "app/*", "read"), of_variables("prod", "*", "deny")), True),
        ((of_variables("*", "*", "read"), of_variables("prod", "key", "deny")), True),
        ((of_variables("*", "*", "read"), 'namespace "prod" { policy = "read" }'), True),
    ],
)  # fmt: skip
def test_a_deny_in_the_block_that_applies_closes_variables(rules, may_read):
    asked = permissions(*rules)

    assert asked.allows_variable("prod", "app/db", VARIABLE_READ) is may_read


@pytest.mark.parametrize(
    ("rules", "readable"),
    [
        ((), {"own variable", "own services", "other services"}),
        ((denying("prod"),), {"other services"}),
        ((denying("other"),), {"own variable", "own services"}),
        ((denying("*"), of_variables("*", "*", "read")), {"own variable", "own services"}),
        ((of_variables("prod", "*", "deny"),), {"own variable", "own services", "other services"}),
    ],
)  # fmt: skip
def test_a_task_loses_what_is_denied_but_its_own_only_by_exact_name(rules, readable):
    task = Claims("prod", "web", "group", "task", "id")
    asked = Permissions(map(parse_policy, rules), task=task)
    answers = {
        "own variable": asked.allows_variable("prod", "nomad/jobs/web", VARIABLE_READ),
        "other variable": asked.allows_variable("prod", "app/db", VARIABLE_READ),
        "own services": asked.allows_services("prod"),
        "other services": asked.allows_services("other"),
    }

    assert {what for what, is_allowed in answers.items() if is_allowed} == readable
