"""The tree of tests mirrors the tree of the service: a folder for each package."""

from pathlib import Path

ROOT = Path(__file__).parent.parent


def packages():
    return {path.parent.name for path in (ROOT / "nodestate").glob("*/__init__.py")}


def test_every_package_has_tests_of_its_own():
    untested = {
        name
        for name in packages()
        if not list((ROOT / "tests" / name).glob("test_*.py"))
    }

    assert untested == set()
