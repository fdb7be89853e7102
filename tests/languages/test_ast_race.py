"""Tests that parsers are built although an old Python fails at random in `ast.parse`."""

import ast
from unittest.mock import patch

import pytest

from nodestate.languages.ast_race import TRIES_MAX, retry_ast_race
from nodestate.languages.hcl import grammar, parser
from nodestate.languages.query import expressions
from nodestate.model.node import Node
from nodestate.server.api import field_texts

RACE = "AST constructor recursion depth mismatch (before=78, after=109)"


def raising_in_ast_parse(errors):
    """In the block, let `ast.parse` raise each of the errors, and work afterwards.

    The patch must end before the test does: pytest parses the source of a failed test.
    """
    parse = ast.parse

    def failing(*arguments, **options):
        if errors:
            raise errors.pop()
        return parse(*arguments, **options)

    return patch.object(ast, "parse", failing)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cached", "arguments"),
    [
        (expressions._parser, ()),
        (parser._hcl_parser, ()),
        (parser._json_parser, ()),
        (grammar._parser, ()),
        (field_texts._texts_by_class, (Node.__module__,)),
    ],
    ids=["filter", "policy", "json-policy", "job", "openapi"],
)
def test_a_parser_is_built_although_another_thread_disturbed_ast_parse(
    cached, arguments
):
    errors = [SystemError(RACE)]

    with raising_in_ast_parse(errors):
        assert cached.__wrapped__(*arguments)

    assert not errors


def test_the_race_is_raised_only_if_every_try_loses_it():
    errors = [SystemError(RACE)] * (2 * TRIES_MAX - 1)

    with raising_in_ast_parse(errors):
        with pytest.raises(SystemError, match="depth mismatch"):
            retry_ast_race(ast.literal_eval, "7")
        assert len(errors) == TRIES_MAX - 1
        assert retry_ast_race(ast.literal_eval, "7") == 7


def test_another_error_is_raised_without_a_second_try():
    errors = [SystemError("something else")]

    with raising_in_ast_parse(errors), pytest.raises(SystemError, match="else"):
        retry_ast_race(ast.literal_eval, "7")
