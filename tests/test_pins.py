"""Tests that the pins of constraints.txt fit the dependencies and ranges in pyproject.toml."""

import re
import sys
import tomllib
from importlib.metadata import packages_distributions
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parent.parent
SETTINGS = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))
DEPENDENCIES = [Requirement(one) for one in SETTINGS["project"]["dependencies"]]


def pins():
    lines = (ROOT / "constraints.txt").read_text("utf-8").splitlines()
    return [Requirement(line) for line in lines if not line.startswith("#")]


def applying(requirements, facts):
    return [x for x in requirements if not x.marker or x.marker.evaluate(facts)]


def test_each_pin_is_a_name_and_one_version():
    loose = [
        str(pin) for pin in pins() if [one.operator for one in pin.specifier] != ["=="]
    ]

    assert loose == []


@pytest.mark.parametrize("system", ["linux", "darwin"])
def test_each_dependency_is_pinned_within_its_range(system):
    """If this fails, run scripts/pins."""
    facts = {"sys_platform": system, "platform_machine": "x86_64"}
    extras = SETTINGS["project"]["optional-dependencies"].values()
    tools = [*SETTINGS["build-system"]["requires"], *(x for one in extras for x in one)]
    versions = {
        pin.name: one.version
        for pin in applying(pins(), facts)
        for one in pin.specifier
    }

    unpinned = [
        str(wanted)
        for wanted in applying([*DEPENDENCIES, *map(Requirement, tools)], facts)
        for version in [versions.get(canonicalize_name(wanted.name))]
        if version is None or version not in wanted.specifier
    ]

    assert unpinned == []


@pytest.mark.parametrize(
    ("system", "machine", "release", "capped"),
    [
        ("linux", "x86_64", "6.1.0-13-amd64", set()),
        ("linux", "aarch64", "6.12.25+rpt-rpi-v8", set()),
        ("darwin", "arm64", "23.6.0", set()),
        ("darwin", "x86_64", "22.6.0", {"cryptography"}),
    ],
)
def test_only_intel_macs_are_held_to_older_versions(system, machine, release, capped):
    facts = {
        "sys_platform": system,
        "platform_machine": machine,
        "platform_release": release,
    }

    limited = [x for x in DEPENDENCIES if "<" in str(x.specifier)]
    found = {x.name for x in limited if x.marker and x.marker.evaluate(facts)}

    assert found == capped


@pytest.mark.slow
def test_each_imported_package_is_a_dependency():
    """A package that only comes with another may be dropped by its next release."""
    for_fixtures = SETTINGS["project"]["optional-dependencies"]["pytest"]
    wanted = [*DEPENDENCIES, *map(Requirement, for_fixtures)]
    declared = {canonicalize_name(one.name) for one in wanted}
    statement = re.compile(
        r"(?m)^ *(?:lazy )?(?:import (\w+)[\w.]*(?: as \w+)?(?:$|  #)|from (\w+)\S* import )"
    )
    imported = {
        plain or origin
        for file in (ROOT / "nodestate").rglob("*.py")
        for plain, origin in statement.findall(file.read_text("utf-8"))
    }
    providers = packages_distributions()

    undeclared = [
        name
        for name in imported - sys.stdlib_module_names - {"nodestate"}
        if declared.isdisjoint(map(canonicalize_name, providers[name]))
    ]

    assert "pyrage" in imported  # it is only imported lazily
    assert undeclared == []
