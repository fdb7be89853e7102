"""Tests the parts that a server gets if its environment names a file of fault switches."""

from nodestate.local.switched import with_switches
from nodestate.local.switches import (
    FAULTS_NAME,
    IN_ORDER_NAME,
    SWITCHES_VARIABLE,
)
from nodestate.planning.randomness import SeededRandom, shuffled
from nodestate.server.server import SYSTEM_PARTS


def switched(folder):
    return with_switches(SYSTEM_PARTS, {SWITCHES_VARIABLE: str(folder / "a.switches")})


def test_without_the_switches_variable_a_server_gets_no_fault_injection():
    assert with_switches(SYSTEM_PARTS, {}) is SYSTEM_PARTS
    assert with_switches(SYSTEM_PARTS, {SWITCHES_VARIABLE: ""}) is SYSTEM_PARTS


def test_the_scheduler_tries_nodes_in_order_once_the_switch_file_exists(tmp_path):
    order = switched(tmp_path).node_order
    nodes = [*range(20)]
    at_random = [*shuffled(nodes, SeededRandom(1))]

    assert [*order(nodes, SeededRandom(1))] == at_random != nodes
    (tmp_path / IN_ORDER_NAME).touch()
    assert [*order(nodes, SeededRandom(1))] == nodes


def test_a_server_reads_injected_faults_from_the_faults_file(tmp_path):
    fault_of = switched(tmp_path).fault_of

    assert fault_of("a") == ""
    (tmp_path / FAULTS_NAME).write_text('{"a": ["paused", "isolated"]}')
    assert (fault_of("a"), fault_of("b")) == ("paused, isolated", "")
