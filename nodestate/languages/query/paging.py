"""Parses page sizes and page tokens, and finds where a page of a list starts.

A token is the id of the next page's first record. It is compared as text, so it still works after
that record is deleted.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from typing import Any, Final

from nodestate.errors import RequestError

PER_PAGE_MAX: Final = (1 << 31) - 1
"""The largest value of `per_page`, which is a 32-bit number in Nomad."""
BAD_PER_PAGE: Final = "Expect a number for `per_page` query string parameter"
TOKEN_CHARACTERS_MAX: Final = 64


def parse_per_page(text: str) -> int:
    """Parse `per_page`; 0 or "" means no limit."""
    if not text:
        return 0
    digits = text.removeprefix("+")
    if not (digits.isascii() and digits.isdigit()):
        raise RequestError(BAD_PER_PAGE)
    # Check the length first: int() takes quadratic time.
    significant = digits.lstrip("0")
    if (
        len(significant) > len(str(PER_PAGE_MAX))
        or int(significant or 0) > PER_PAGE_MAX
    ):
        raise RequestError(BAD_PER_PAGE)
    return int(significant or 0)


def parse_token(text: str) -> str:
    """Parse a page token as a node key, which is an id without hyphens; "" is the first page."""
    return parse_record_token(text).replace("-", "")


def parse_record_token(text: str) -> str:
    """Parse a page token as an id; "" is the first page."""
    if len(text) > TOKEN_CHARACTERS_MAX:
        raise RequestError(
            f"`next_token` has {len(text)} characters, at most {TOKEN_CHARACTERS_MAX} "
            "are allowed"
        )
    return text.lower()


def positions_from(
    keys: Sequence[Any],
    token: Any,
    *,
    is_reverse: bool,
    within: range | None = None,
) -> range:
    """Return the positions in the sorted `keys`, from `token` on, in the order they are listed.

    With `is_reverse` the positions run backwards. A `token` of `None` starts at the first key, or
    in reverse at the last. The token need not be among the keys.
    """
    within = range(len(keys)) if within is None else within
    first, end = within.start, within.stop
    if is_reverse:
        if token is not None:
            end = bisect_right(keys, token, first, end)
        return range(first, end)[::-1]
    if token is not None:
        first = bisect_left(keys, token, first, end)
    return range(first, end)
