"""Tests the parts that a server gets if its environment names a file of fault switches."""

from nodestate.local.switches import (
    FAULTS_NAME,
    IN_ORDER_NAME,
    SWITCHES_VARIABLE,
    with_switches,
)
from nodestate.planning.randomness import SeededRandom, shuffled
from nodestate.server import SYSTEM_PARTS


def switched(folder):
    return with_switches(SYSTEM_PARTS, {SWITCHES_VARIABLE: str(folder / "a.switches")})


def test_without_the_variable_the_parts_stay_as_they_are():
    assert with_switches(SYSTEM_PARTS, {}) is SYSTEM_PARTS
    assert with_switches(SYSTEM_PARTS, {SWITCHES_VARIABLE: ""}) is SYSTEM_PARTS


def test_nodes_are_tried_in_order_once_the_file_exists(tmp_path):
    order = switched(tmp_path).node_order
    nodes = [*range(20)]
    at_random = [*shuffled(nodes, SeededRandom(1))]

    assert [*order(nodes, SeededRandom(1))] == at_random != nodes
    (tmp_path / IN_ORDER_NAME).touch()
    assert [*order(nodes, SeededRandom(1))] == nodes


def test_a_server_names_the_faults_that_are_listed_beside_its_switches(tmp_path):
    fault_of = switched(tmp_path).fault_of

    assert fault_of("a") == ""
    (tmp_path / FAULTS_NAME).write_text('{"a": ["paused", "isolated"]}')
    assert (fault_of("a"), fault_of("b")) == ("paused, isolated", "")
