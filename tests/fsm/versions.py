"""Parametrizes a test of a version guard with the state versions on both sides of the guard."""

import pytest


def around(first):
    """Run a test with `version` just before `first` and at it; `is_new` says which."""
    sides = [(first - 1, False), (first, True)]
    return pytest.mark.parametrize(("version", "is_new"), sides)
