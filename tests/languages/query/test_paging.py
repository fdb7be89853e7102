"""Tests which page sizes are accepted, and the tokens that lead from one page to the next."""

import pytest

from nodestate.errors import RequestError
from nodestate.languages.query.paging import (
    PER_PAGE_MAX,
    TOKEN_CHARACTERS_MAX,
    parse_per_page,
    parse_token,
)


@pytest.mark.parametrize(
    ("text", "number"),
    [("", 0), ("0", 0), ("1", 1), ("+7", 7), ("007", 7), ("2147483647", PER_PAGE_MAX)],
)
def test_a_valid_per_page_is_parsed(text, number):
    assert parse_per_page(text) == number


@pytest.mark.parametrize(
    "text", ["x", "-1", "+", "1.5", " 1", "1e3", "\u0663", "2147483648", "9" * 100_000]
)
def test_an_invalid_per_page_is_refused(text):
    with pytest.raises(RequestError) as caught:
        parse_per_page(text)

    assert str(caught.value) == "Expect a number for `per_page` query string parameter"


def test_a_page_token_over_64_characters_is_refused():
    assert parse_token("a" * TOKEN_CHARACTERS_MAX) == "a" * TOKEN_CHARACTERS_MAX
    with pytest.raises(RequestError, match="has 65 characters, at most 64"):
        parse_token("a" * (TOKEN_CHARACTERS_MAX + 1))


def test_a_node_page_token_ignores_case_and_hyphens():
    assert parse_token("00000012-ABCD") == parse_token("00000012abcd") == "00000012abcd"
