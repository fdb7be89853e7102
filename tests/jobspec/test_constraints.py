"""Tests the operands and targets of a job's constraints, including patterns and version ranges."""

import pytest
import re2  # its wheel has no stubs
from hypothesis import given, strategies as st

from nodestate.jobspec.constraints import (
    OPERANDS,
    PATTERNS_KEPT_MAX,
    TEXT_LENGTH_MAX,
    Matcher,
    holds,
    parse_version,
    target_reader,
    version_question,
)
from nodestate.model.node import Node

NODE = Node(
    id="f7476465-4d6e-c0de-26d0-e383c49be941",
    name="alpha",
    datacenter="dc1",
    node_class="large",
    attributes={"kernel.name": "linux", "unique.hostname": "a", "empty": ""},
    meta={"rack": "r1"},
)
maybe_texts = st.none() | st.sampled_from(
    ("", "a", "b", "9", "10", "1.2.3", "a,b", "[")
)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("left", "operand", "right", "is_true"),
    [
        pytest.param("foo", "=", "foo", True, id="="),
        pytest.param("foo", "==", "foo", True, id="=="),
        pytest.param("foo", "is", "foo", True, id="is"),
        pytest.param("foo", "is", "bar", False, id="other"),
        (None, "==", None, False),
        ("foo", "!=", None, True),
        pytest.param("foo", "not", None, True, id="not"),
        pytest.param("foo", "!=", "foo", False, id="same"),
        (None, "!=", None, False),
        ("bar", "<", "foo", True),
        ("9", "<", "10", True),
        ("1.2.3", "version", "~> 1.0", True),
        ("1.3.0-beta1", "version", ">= 0.6.1", False),
        ("1.3.0-beta1", "semver", ">= 0.6.1", True),
        pytest.param("foobar", "regexp", "^bar", False, id="anchored"),
        ("foobar", "regexp", "bar", True),
        ("foo,bar,baz", "set_contains", "foo, bar ", True),
        pytest.param("foo,bar,baz", "set_contains_all", "foo,bam", False, id="no"),
        ("foo,bar", "set_contains_any", "bam,bar", True),
        pytest.param("foo,bar", "set_contains_any", "bam", False, id="no"),
        pytest.param(None, "is_set", None, False, id="is_set"),
        pytest.param(None, "is_not_set", None, True, id="is_not_set"),
        pytest.param("", "is_set", "", True, id="empty"),
        pytest.param("x", "is_not_set", "", False, id="set"),
        ("2", "<=", "2", True),
        ("2", ">", "2", False),
        ("2", ">=", "2", True),
        ("1.5", ">", "1.25", True),
        ("1e3", ">", "2e2", True),
        ("-1", "<", "1", True),
        ("9", "<", "ten", True),
        ("nan", "<", "1", False),
        ("z", "<", "é", True),
        (None, "<", "1", False),
        ("1", "<", None, False),
        ("foo", "regexp", "(", False),
        ("foo", "regexp", "(?:x{1000}){1000}", False),
        (None, "regexp", ".*", False),
        ("foo", "resembles", "foo", False),
        ("foo", "", "foo", False),
        ("foo", "distinct_hosts", "", True),
        (None, "distinct_property", None, True),
    ],
)
def test_each_constraint_operand_compares_as_specified(left, operand, right, is_true):
    assert holds(operand, left, right) is is_true


@given(maybe_texts, st.sampled_from(sorted(OPERANDS)), maybe_texts)
def test_every_operand_returns_a_boolean_for_any_values(left, operand, right):
    assert holds(operand, left, right) in {True, False}


@given(maybe_texts, maybe_texts)
def test_opposite_operands_give_opposite_results_for_present_values(left, right):
    if left is not None and right is not None:
        assert holds("=", left, right) is not holds("!=", left, right)
        assert holds("<=", left, right) is not holds(">", left, right)


@pytest.mark.parametrize(
    ("target", "found"),
    [
        ("${node.unique.id}", NODE.id),
        ("${node.unique.name}", "alpha"),
        ("${node.datacenter}", "dc1"),
        ("${node.class}", "large"),
        ("${attr.kernel.name}", "linux"),
        ("${attr.empty}", ""),
        ("${attr.kernel}", None),
        ("${meta.rack}", "r1"),
        ("${meta.row}", None),
        ("${node.colour}", None),
        ("${env.HOME}", None),
        ("linux", "linux"),
        ("", ""),
    ],
)
def test_a_constraint_target_resolves_to_its_value_on_the_node(target, found):
    assert target_reader(target)(NODE) == found


@pytest.mark.parametrize("target", ["${attr.arch}", "${meta.rack}"])
def test_an_attr_or_meta_target_is_none_on_a_node_without_those_maps(target):
    assert target_reader(target)(Node()) is None


def test_each_regexp_is_compiled_once_even_beyond_the_cache_size(monkeypatch):
    compiled = []
    compile_pattern = re2.compile

    def counted(pattern, options):
        compiled.append(pattern)
        return compile_pattern(pattern, options)

    monkeypatch.setattr(re2, "compile", counted)
    matchers = [
        Matcher("${node.class}", "regexp", f"^(x|once-{number})$")
        for number in range(PATTERNS_KEPT_MAX + 1)
    ]

    for node_class in ("x", "y", "x"):
        on = Node(node_class=node_class)
        assert {is_met(on) for is_met in matchers} == {node_class == "x"}
    assert len(compiled) == len(matchers)


def test_a_matchers_cost_grows_from_equality_to_long_sets_to_regexps():
    short, long, pattern = (
        Matcher("${node.class}", operand, right).weight
        for operand, right in (
            ("=", "x"),
            ("set_contains", "x," * 1000),
            ("regexp", "x"),
        )
    )

    assert short < long < pattern


# Versions


numbers = st.integers(0, 3)
plain = st.lists(numbers, min_size=1, max_size=4).map(
    lambda parts: ".".join(map(str, parts))
)


@pytest.mark.parametrize(
    ("text", "constraint", "is_satisfied"),
    [
        ("1.2.3", "~> 1.0", True),
        ("2.0.1", "~> 1.0", False),
        ("1.4", ">= 1.0, < 1.4", False),
        pytest.param("1.3.9", ">= 1.0, < 1.4", True, id="both"),
        ("1.3.0-beta1", ">= 0.6.1", False),
        ("1.7.0-alpha1", ">= 1.6.0-beta1", False),
        pytest.param("1.6.0-beta2", ">= 1.6.0-beta1", True, id="same-numbers"),
        ("1.3.0-beta1+ent", "= 1.3.0-beta1", True),
        ("1.2.3", "1.2.3", True),
        ("1.2", "= 1.2.0", True),
        ("1.2.0.0", "= 1.2", True),
        ("1.2.0.1", "> 1.2", True),
        ("v1.2.3", "= 1.2.3", True),
        ("1.2.3beta1", "= 1.2.3-beta1", True),
        ("1.2.3", "!= 1.2.3", False),
        ("1.3.0-beta1", "!= 1.2.3", True),
        ("1.2.3", "~> 1.2.0", True),
        ("1.3.0", "~> 1.2.0", False),
        ("1.1.9", "~> 1.2", False),
        ("2.1", "~> 1", True),
        ("1.2.3", "~> 1.2.3.4", False),
        ("1.2.3.5", "~> 1.2.3.4", True),
        ("1.2.3", "~> 1.2.0-beta", False),
        ("1.2.0-beta", "~> 1.2.0-alpha", True),
        ("1.2.3", "", False),
        ("1.2.3", ">= 1.0,", False),
        ("1.2.3", ">= one", False),
        ("1.2.3", "=> 1.0", False),
        ("linux", ">= 1.0", False),
        ("", ">= 0", False),
        ("1.2.3-a..b", ">= 0.1-a", False),
        ("9" * 19, "> 1", False),
        ("9" * 18, "> 1", True),
    ],
)
def test_a_version_constraint_matches_ranges_and_prereleases(
    text, constraint, is_satisfied
):
    assert version_question(constraint)(text) is is_satisfied


@pytest.mark.parametrize(
    ("text", "constraint", "is_satisfied"),
    [
        ("1.3.0-beta1", ">= 0.6.1", True),
        ("1.2.3", "~> 1.0", False),
        ("1.0.0-rc.1", "< 1.0.0", True),
        ("1.0.0-alpha", "< 1.0.0-alpha.1", True),
        ("1.0.0-alpha.1", "< 1.0.0-alpha.beta", True),
        ("1.0.0-beta.2", "< 1.0.0-beta.11", True),
        ("1.0.0-beta.11", "< 1.0.0-rc.1", True),
        ("1.0.0+one", "= 1.0.0+two", True),
        ("1.0.0", "!= 1.0.0", False),
        ("1.0.0", ">= 0.9, <= 1.0", True),
        ("1.0.0", "> 1.0", False),
        ("1.3.0beta1", ">= 0.6.1", False),
    ],
)
def test_a_semver_constraint_follows_semver_precedence(text, constraint, is_satisfied):
    assert version_question(constraint, is_strict=True)(text) is is_satisfied


@pytest.mark.parametrize("is_too_long", [False, True])
def test_a_version_over_the_length_limit_is_rejected(is_too_long):
    text = "1.0+" + "x" * (TEXT_LENGTH_MAX - 4 + is_too_long)

    assert (parse_version(text) is None) is is_too_long
    assert version_question(text)("1.0") is not is_too_long


@given(plain, plain)
def test_exactly_one_of_less_equal_and_greater_holds_for_two_versions(left, right):
    answers = [version_question(f"{sign}{right}")(left) for sign in ("<", "=", ">")]

    assert sorted(answers) == [False, False, True]
    assert answers == [
        version_question(f"{sign}{right}", is_strict=True)(left)
        for sign in ("<", "=", ">")
    ]


@given(plain, plain)
def test_a_pessimistic_version_match_implies_greater_or_equal(left, right):
    if version_question(f"~> {right}")(left):
        assert version_question(f">= {right}")(left)
