"""Tests that no part of a job file is dropped on its way to the job's JSON, as it is in Nomad."""

import pytest

from nodestate.languages.hcl.syntax import HclError
from tests.jobspec.reading import read


def group_of(body):
    return read(f'job "j" {{\ngroup "g" {{\n{body}\n}}\n}}\n')["TaskGroups"][0]


def block(name, *lines):
    return "\n".join((f"{name} {{", *lines, "}"))


RESERVED = 'reserved_ports "a" { static = 80 }'


@pytest.mark.parametrize(
    ("group", "said"),
    [
        (block("constraint", 'version = "1"', 'regexp = "a"'), "a rule by itself"),
        (block("constraint", 'version = "1"', 'value = "2"'), "a rule by itself"),
        (block("affinity", 'regexp = "a"', 'operator = "!="'), "a rule by itself"),
        (
            block("constraint", "distinct_hosts = true", 'regexp = "a"'),
            "a rule by itself",
        ),
        (
            block("constraint", 'distinct_property = "a"', 'attribute = "b"'),
            "a rule by itself",
        ),
        (
            block("constraint", 'distinct_property = "a"', "distinct_hosts = true"),
            "a rule by itself",
        ),
        (block("constraint", 'attribute = "a"', "is_set = true"), "is_set"),
        (
            block(
                "constraint", 'attribute = "a"', 'value = "b"', "distinct_hosts = true"
            ),
            "a rule by itself",
        ),
        ('volume "a" {}\nvolume "a" {}', "same label"),
        (
            block('task "t"', block("config", "mount = []", "mount {}")),
            "is an argument too",
        ),
    ],
)
def test_a_part_that_would_be_dropped_is_refused_with_its_position(group, said):
    with pytest.raises(HclError, match=f"^input.hcl:.*{said}"):
        group_of(group)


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
def test_a_file_that_loses_nothing_is_read(group):
    assert group_of(group)["Name"] == "g"


def test_reserved_ports_are_kept_beside_port_blocks():
    ports = (RESERVED, 'port "b" { static = 81 }', 'port "c" {}')

    (network,) = group_of(block("network", *ports))["Networks"]

    assert [one["Value"] for one in network["ReservedPorts"]] == [80, 81]
    assert [one["Label"] for one in network["DynamicPorts"]] == ["c"]
