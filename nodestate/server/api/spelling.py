"""Finds the name that a caller has misspelt."""

from collections.abc import Iterable
from difflib import get_close_matches
from typing import Final

from nodestate.model.decoding import KEY_CHARACTERS_MAX

MISSPELT: Final = 0.75
"""The similarity, from 0 to 1, from which a name counts as a misspelling: `Nmae` for `Name`."""


def misspelt(name: str, names: Iterable[str]) -> str:
    """Return the one of `names` of which `name` is a misspelling, or ""."""
    by_lower = {one.lower(): one for one in names}
    lower = name[:KEY_CHARACTERS_MAX].lower()
    similar = get_close_matches(lower, by_lower, n=1, cutoff=MISSPELT)
    return by_lower[similar[0]] if similar else ""


def mistyped(name: str, names: Iterable[str]) -> str:
    """Like `misspelt`, for a name that is harmless unless it is a slip of the finger.

    A slip keeps the first letter, as `filter_by` does, or hardly changes the length. But `source`
    is another word than `resources`.
    """
    first = name[:1].lower()
    near = (x for x in names if x[0].lower() == first or abs(len(x) - len(name)) <= 1)
    return misspelt(name, near)
