"""Tests the grammar of filter expressions: what a text is parsed into, and what is refused."""

import pytest

from nodestate.errors import RequestError
from nodestate.languages.query.expressions import (
    EXPRESSION_CHARACTERS_MAX,
    EXPRESSION_DEPTH_MAX,
    parse_expression,
)
from nodestate.languages.query.tree import (
    AllOf,
    AnyOf,
    Each,
    FieldMatch,
    MatchOperator,
    Negated,
)


def match(path, operator, value="", *, negated=False):
    return FieldMatch(tuple(path.split("|")), operator, value, negated)


@pytest.mark.parametrize(
    ("text", "tree"),
    [
        ("Name == x", match("Name", MatchOperator.EQUAL, "x")),
        ("Name==x", match("Name", MatchOperator.EQUAL, "x")),
        ("Name != x", match("Name", MatchOperator.EQUAL, "x", negated=True)),
        ("x in Meta", match("Meta", MatchOperator.IN, "x")),
        ("x not in Meta", match("Meta", MatchOperator.IN, "x", negated=True)),
        ("Meta contains x", match("Meta", MatchOperator.IN, "x")),
        ("Meta not contains x", match("Meta", MatchOperator.IN, "x", negated=True)),
        ("Meta is empty", match("Meta", MatchOperator.EMPTY)),
        ("Meta is not empty", match("Meta", MatchOperator.EMPTY, negated=True)),
        ("Meta is nil", match("Meta", MatchOperator.NULL)),
        ("Meta is not nil", match("Meta", MatchOperator.NULL, negated=True)),
        ("Name matches `^a`", match("Name", MatchOperator.MATCHES, "^a")),
        (
            "Name not matches `^a`",
            match("Name", MatchOperator.MATCHES, "^a", negated=True),
        ),
        ("\t\r\n Name ==\n x ", match("Name", MatchOperator.EQUAL, "x")),
    ],
)
def test_each_operator_is_parsed(text, tree):
    assert parse_expression(text) == tree


@pytest.mark.parametrize(
    ("text", "path"),
    [
        ("Meta.a.b_c == 1", "Meta|a|b_c"),
        ("Events.0.Message == 1", "Events|0|Message"),
        ('Meta["a.b c"] == 1', "Meta|a.b c"),
        ('Meta[`a"b`] == 1', 'Meta|a"b'),
        ('LastDrain.Meta["k"] == 1', "LastDrain|Meta|k"),
        ('"/Meta/a" == 1', "Meta|a"),
        ('"/Meta/a~1b~0c" == 1', "Meta|a/b~c"),
    ],
)
def test_each_form_of_a_selector_is_parsed(text, path):
    assert parse_expression(text) == match(path, MatchOperator.EQUAL, "1")


@pytest.mark.parametrize(
    ("written", "value"),
    [
        ("ready", "ready"),
        ("and", "and"),
        ("a.b", "a.b"),
        ("42", "42"),
        ("-1.5", "-1.5"),
        ('""', ""),
        ('"a b"', "a b"),
        ('"a/b"', "a/b"),
        ('"/a/b"', "/a/b"),
        (r'"\xc3\x89 \303\211 é\xc3\211"', "É É éÉ"),
        (r'"\"\\\n\t\x41\u00e9\U0001F600\101"', '"\\\n\tAé😀A'),
        (r"`\d+" + "`", r"\d+"),
    ],
)
def test_each_form_of_a_value_is_parsed(written, value):
    assert parse_expression(f"Name == {written}") == match(
        "Name", MatchOperator.EQUAL, value
    )


@pytest.mark.parametrize(
    ("text", "path", "names", "is_all"),
    [
        ("any Drivers as d { A == 1 }", "Drivers", ("d",), False),
        ("all Drivers as d {A==1}", "Drivers", ("d",), True),
        ("any A.b as k, v { A == 1 }", "A|b", ("k", "v"), False),
        ('any "/A/b" as k,_ { A == 1 }', "A|b", ("k", "_"), False),
        ('all A["b c"] as _ , v { A == 1 }', "A|b c", ("_", "v"), True),
        ("any any as all { A == 1 }", "any", ("all",), False),
    ],
)
def test_each_form_of_any_and_all_is_parsed(text, path, names, is_all):
    part = match("A", MatchOperator.EQUAL, "1")

    assert parse_expression(text) == Each(
        tuple(path.split("|")), names, part, is_all, depth=1
    )


@pytest.mark.parametrize(
    ("text", "tree"),
    [
        ("any == x", match("any", MatchOperator.EQUAL, "x")),
        ("all in Name", match("Name", MatchOperator.IN, "all")),
        ("any not in Name", match("Name", MatchOperator.IN, "any", negated=True)),
        ("Name == any", match("Name", MatchOperator.EQUAL, "any")),
        ("Name == as", match("Name", MatchOperator.EQUAL, "as")),
    ],
)
def test_any_and_all_are_plain_words_outside_a_quantifier(text, tree):
    assert parse_expression(text) == tree


def test_not_binds_tighter_than_and_which_binds_tighter_than_or():
    tree = parse_expression("not A == 1 and B == 2 or C == 3")

    not_a = Negated(match("A", MatchOperator.EQUAL, "1"), depth=1)
    both = AllOf((not_a, match("B", MatchOperator.EQUAL, "2")), depth=2)
    assert tree == AnyOf((both, match("C", MatchOperator.EQUAL, "3")), depth=3)


def test_parentheses_override_precedence():
    tree = parse_expression("A == 1 and (B == 2 or C == 3)")

    either = AnyOf(
        (match("B", MatchOperator.EQUAL, "2"), match("C", MatchOperator.EQUAL, "3")),
        depth=1,
    )
    assert tree == AllOf((match("A", MatchOperator.EQUAL, "1"), either), depth=2)


def test_a_word_that_begins_like_an_operator_is_a_word():
    tree = parse_expression("notable == android or inner == origin")

    assert tree == AnyOf(
        (
            match("notable", MatchOperator.EQUAL, "android"),
            match("inner", MatchOperator.EQUAL, "origin"),
        ),
        depth=1,
    )


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("", "at character 1: found the end, expected '(' or 'all' or 'any'"),
        ("Name", "at character 5: found the end, expected '!=' or"),
        ("Name ==", "at character 8: found the end, expected a field or a number"),
        ("Name = x", "at character 6: found '= x', expected"),
        ("Name == x)", "at character 10: found ')', expected the end"),
        ("(Name == x", "at character 11: found the end, expected ')'"),
        ("Name == x Name", "at character 11: found 'Name', expected"),
        ("Name == 1a", "at character 9: found '1a', expected"),
        ("Name is x", "at character 9: found 'x', expected 'empty' or 'nil' or 'not'"),
        ('Name == "x', "at character 9: text without closing quote"),
        ("Name == `x", "at character 9: text without closing quote"),
        (r'Name == "\q"', r"unknown escape, \q"),
        (r'Name == "\é"', r"unknown escape, \é"),
        (r'Name == "\xc9"', "is not UTF-8"),
        (r'Name == "\ud800"', "unknown escape"),
        (r'Name == "\UFFFFFFFF"', "unknown escape"),
        ("5 == 5", "'5' is no field"),
        ('any "A" as a { a == 1 }', "'A' is no field"),
        ("any A { A == 1 }", "at character 7: found '{ A == 1 }', expected"),
        ("any A as a a == 1", "at character 12: found 'a == 1', expected ',' or '{'"),
        ("any A as a { a == 1", "at character 20: found the end, expected"),
        ("any A as _ { A == 1 }", "at character 12: found '{ A == 1 }', expected ','"),
        ("any A as a, a { a == 1 }", "'a' cannot be the name of both"),
        ('"Name" == x', "'Name' is no field"),
        ('x in "/"', "'/' is no field"),
    ],
)
def test_an_invalid_expression_is_refused_with_its_place(text, complaint):
    with pytest.raises(RequestError) as caught:
        parse_expression(text)

    assert complaint in str(caught.value)


def test_an_expression_over_2048_characters_is_refused():
    padded = "Name == x".ljust(EXPRESSION_CHARACTERS_MAX)

    assert parse_expression(padded) == match("Name", MatchOperator.EQUAL, "x")
    with pytest.raises(RequestError, match="has 2049 characters, at most 2048"):
        parse_expression(padded + " ")


def test_an_expression_nested_deeper_than_32_is_refused():
    parse_expression("not " * EXPRESSION_DEPTH_MAX + "A == 1")
    with pytest.raises(RequestError, match="nests deeper than 32"):
        parse_expression("not " * (EXPRESSION_DEPTH_MAX + 1) + "A == 1")


def test_nested_quantifiers_count_towards_the_depth_limit():
    nested = "any A as a { " * (EXPRESSION_DEPTH_MAX + 1) + "a == 1"

    with pytest.raises(RequestError, match="nests deeper than 32"):
        parse_expression(nested + " }" * (EXPRESSION_DEPTH_MAX + 1))


def test_parentheses_alone_do_not_count_towards_the_depth_limit():
    text = "(" * 900 + "A == 1" + ")" * 900

    assert parse_expression(text) == match("A", MatchOperator.EQUAL, "1")


def test_a_long_chain_of_or_has_depth_1():
    tree = parse_expression(" or ".join(["A == 1"] * 150))

    assert isinstance(tree, AnyOf)
    assert (len(tree.parts), tree.depth) == (150, 1)
