"""Tests the warnings for parts of a job file that, as in Nomad, do not reach the job's JSON."""

import pytest

from nodestate.hcl.syntax import Source
from nodestate.hcl.variables import Inputs
from nodestate.jobspec.job_file import read_job_file
from nodestate.jobspec.keys import WARNINGS_MAX, read_keys


def warnings_of(group):
    text = f'job "j" {{\ngroup "g" {{\n{group}\n}}\n}}\n'
    return read_job_file(Source("input.hcl", text), Inputs(), {}).warnings


def block(name, *lines):
    return "\n".join((f"{name} {{", *lines, "}"))


RESERVED = 'reserved_ports "a" { static = 80 }'


@pytest.mark.parametrize(
    ("group", "said"),
    [
        (block("network", RESERVED, 'port "b" {}'), "reserved_ports"),
        (block("network", 'port "b" { static = 81 }', RESERVED), "reserved_ports"),
        (block("constraint", 'version = "1"', 'regexp = "a"'), "version has no"),
        (block("constraint", 'version = "1"', 'value = "2"'), "value has no"),
        (block("affinity", 'regexp = "a"', 'operator = "!="'), "operator has no"),
        (block("constraint", "distinct_hosts = true", 'regexp = "a"'), "regexp has no"),
        (
            block("constraint", 'distinct_property = "a"', 'attribute = "b"'),
            "attribute has no",
        ),
        (
            block("constraint", 'distinct_property = "a"', "distinct_hosts = true"),
            "distinct_hosts has no",
        ),
        (block("constraint", 'attribute = "a"', "is_set = true"), "is_set has no"),
        (block("vault", 'role = "a"'), "role has no"),
        ('volume "a" {}\nvolume "a" {}', "same label"),
        (
            block('task "t"', block("config", "mount = []", "mount {}")),
            'argument "mount"',
        ),
    ],
)
def test_a_dropped_part_is_warned_of_with_its_position_in_the_file(group, said):
    (warning,) = warnings_of(group)

    assert warning.startswith("input.hcl:")
    assert said in warning


@pytest.mark.parametrize(
    "group",
    [
        block("network", RESERVED),
        block("network", 'port "a" { static = 80 }', 'port "b" {}'),
        block("constraint", 'attribute = "a"', 'version = "1"'),
        block("constraint", 'operator = "regexp"', 'regexp = "a"'),
        block("constraint", 'distinct_property = "a"', 'value = "2"'),
        block("constraint", "distinct_hosts = true", 'value = "true"'),
        block("vault", 'policies = ["a"]'),
        'volume "a" {}\nvolume "b" {}',
        block('task "t"', block("config", "mount {}", "mount {}")),
    ],
)
def test_a_file_that_loses_nothing_has_no_warning(group):
    assert warnings_of(group) == ()


def test_warnings_are_limited():
    assert len(warnings_of("constraint { is_set = true }\n" * 50)) == WARNINGS_MAX


def test_the_overridden_spelling_of_a_repeated_key_gets_a_warning():
    read, warnings = read_keys(
        {"priority": 10, "Priority": 20, "Name": "a", "name": "a"}
    )

    assert read["Priority"] == 20
    assert warnings == ["Job.priority has no effect here"]
