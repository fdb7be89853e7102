"""The flaws still fit the product; only a release's run shows that each one is caught."""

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
