"""Tests that each of the lab's flaws (planted bugs) still finds the code that it replaces.

Only the test run for a release shows that the lab catches each flaw.
"""

from cluster.flaws import FLAWS, broken


def test_every_flaw_finds_the_code_that_it_replaces():
    misfits = {}

    for name in FLAWS:
        try:
            with broken(name):
                pass
        except (AttributeError, KeyError) as error:
            misfits[name] = error

    assert misfits == {}
