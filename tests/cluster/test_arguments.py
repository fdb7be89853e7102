"""Tests which values the lab's flags accept, and the errors for all others."""

from argparse import ArgumentTypeError

import pytest

from cluster.commands.arguments import above_zero, count, server_counts


def test_what_can_be_used_is_returned():
    assert above_zero("0.5") == 0.5
    assert count("7") == 7
    assert server_counts("1,5") == (1, 5)


@pytest.mark.parametrize(
    ("kind", "text", "expected"),
    [
        (above_zero, "-1", "must be above 0"),
        (above_zero, "nan", "must be above 0"),
        (above_zero, "inf", "must be above 0"),
        (above_zero, "x", "'x' is no number"),
        (count, "0", "must be an integer from 1"),
        (count, "1.5", "must be an integer from 1"),
        (server_counts, "2", "a cluster has 1, 3 or 5 servers"),
        (server_counts, "", "a cluster has 1, 3 or 5 servers"),
    ],
)
def test_what_cannot_is_refused_with_what_can(kind, text, expected):
    with pytest.raises(ArgumentTypeError, match=expected):
        kind(text)
