"""Parametrizes a test of a version guard with the state versions on both sides of the guard."""

import pytest


def around(first):
    """Return a mark that runs a test with `version` set to `first - 1`, and then to `first`.

    The test's parameter `is_new` is true in the second case.
    """
    sides = [(first - 1, False), (first, True)]
    return pytest.mark.parametrize(("version", "is_new"), sides)
