"""Tests how a node's free capacity is computed from its resources and its allocations' claims."""

import time
from functools import reduce

import pytest
from hypothesis import given, strategies as st
from msgspec.structs import astuple

from nodestate.fsm.capacity import (
    NO_USAGE,
    Claim,
    Room,
    Usage,
    claim_of,
    parse_ports,
    room_left,
)
from nodestate.model.allocation import (
    AllocatedResources,
    AllocatedShared,
    AllocatedTask,
)
from nodestate.model.node import (
    CpuResources,
    LegacyResources,
    MemoryResources,
    NetworkResource,
    Node,
    Port,
)
from nodestate.model.totals import totals_of
from tests.build import allocation, node_resources, sized_node

ADDRESS = "10.0.0.1"
ETH0 = NetworkResource(device="eth0", cidr="10.0.0.1/32", ip=ADDRESS, mbits=1000)


def node_with(total, reserved=(0, 0, 0), *, networks=(ETH0,), ports=""):
    owned = node_resources(total, networks=list(networks))
    return sized_node(reserved=reserved, ports=ports, node_resources=owned)


def allocation_with(*takes, network=None, client="running"):
    return allocation(takes=takes, network=network, client_status=client)


def network_with(*, static=(), dynamic=(), mbits=0, ip=ADDRESS, device="eth0"):
    return NetworkResource(
        device=device,
        ip=ip,
        mbits=mbits,
        reserved_ports=[Port(label="s", value=value) for value in static],
        dynamic_ports=[Port(label="d", value=value) for value in dynamic],
    )


SMALL = node_with((2000, 2048, 10_000), (1000, 1024, 5000))
FILLING = allocation_with(1000, 1024, 5000)


@pytest.mark.parametrize(
    ("allocations", "shortfall"),
    [
        ([FILLING], None),
        pytest.param([FILLING, FILLING], "cpu", id="two"),
        ([FILLING, allocation_with(1000, 1024, 5000, client="complete")], None),
        pytest.param(
            [FILLING, allocation_with(1000, 1024, 5000, client="lost")],
            None,
            id="lost",
        ),
        ([allocation_with(1001, 0, 0)], "cpu"),
        ([allocation_with(1000, 1025, 5001)], "memory"),
        ([allocation_with(1000, 1024, 5001)], "disk"),
    ],
)
def test_the_shortfall_names_the_first_resource_that_live_allocations_exceed(
    allocations, shortfall
):
    assert room_left(SMALL, allocations).shortfall() == shortfall


def test_free_room_is_capacity_minus_reserved_and_allocated_resources():
    room = room_left(SMALL, [allocation_with(300, 24, 1000)])

    assert room.shortfall_of(701, 1000, 4000)
    assert room.shortfall_of(700, 1001, 4000)
    assert room.shortfall_of(700, 1000, 4000) is None
    assert room.shortfall_of(701, 1000, 4000) == "cpu"
    assert room.shortfall_of(700, 1001, 4000) == "memory"
    assert room.shortfall_of(700, 1000, 4001) == "disk"


@pytest.mark.parametrize(
    ("networks", "shortfall"),
    [
        ([{"static": [80]}, {"static": [80]}], "reserved port collision"),
        ([{"static": [22]}], "reserved port collision"),
        ([{"static": [80]}, {"static": [81]}], None),
        ([{"static": [80]}, {"static": [80], "ip": "10.0.0.2"}], None),
        ([{"static": [80, 80]}], "reserved port collision"),
        ([{"static": [25_000]}, {"dynamic": [25_000]}], "reserved port collision"),
        ([{"dynamic": [65_535]}], None),
        ([{"dynamic": [65_536]}], "reserved port collision"),
        ([{"dynamic": [-1]}], "reserved port collision"),
        ([{"mbits": 600}, {"mbits": 400}], None),
        ([{"mbits": 600}, {"mbits": 401}], "bandwidth exceeded"),
        ([{"mbits": 1, "device": "eth9"}], "bandwidth exceeded"),
    ],
)  # fmt: skip
def test_port_collisions_and_exceeded_bandwidth_are_shortfalls(networks, shortfall):
    node = node_with((10, 10, 10), ports="22")
    allocations = [
        allocation_with(1, 1, 1, network=network_with(**fields)) for fields in networks
    ]

    assert room_left(node, allocations).shortfall() == shortfall


def test_a_claim_sums_all_tasks_and_the_shared_resources():
    shared, one, two = (network_with(static=[number]) for number in (1, 2, 3))
    resources = AllocatedResources(
        tasks={
            "b": AllocatedTask(cpu=CpuResources(cpu_shares=5), networks=[two]),
            "a": AllocatedTask(memory=MemoryResources(memory_mb=6), networks=[one]),
        },
        shared=AllocatedShared(disk_mb=7, networks=[shared]),
    )

    assert claim_of(resources) == Claim(5, 6, 7, (shared, two, one), allocations=1)
    assert claim_of(AllocatedResources()) == Claim(allocations=1)


def test_legacy_resources_count_where_node_resources_are_missing():
    kept = network_with(static=[22], mbits=100)
    node = Node(
        resources=LegacyResources(cpu=9, memory_mb=8, disk_mb=7, networks=[ETH0]),
        reserved=LegacyResources(cpu=1, memory_mb=1, disk_mb=1, networks=[kept]),
    )

    room = Room(node)

    assert astuple(totals_of(node))[:3] == (8, 7, 6)
    assert room.free_mbits("eth0") == 900
    assert room.is_port_used(ADDRESS, 22)
    assert astuple(totals_of(Node()))[:3] == (0, 0, 0)


def test_a_node_network_without_a_device_is_ignored():
    node = node_with((1, 1, 1), networks=[NetworkResource(cidr="10.0.0.0/8")])

    assert not totals_of(node).networks


@pytest.mark.parametrize(
    ("text", "ports"),
    [
        ("22", {22}),
        (" 22 , 80", {22, 80}),
        ("8000-8002,8001", {8000, 8001, 8002}),
        ("65535", {65_535}),
        ("65536", set()),
        ("5-4", set()),
        ("22,", set()),
        ("-5", set()),
        ("http", set()),
        ("1-2-3", set()),
        ("٣", set()),
        ("9" * 5000, set()),
    ],
)
def test_port_lists_and_ranges_are_parsed(text, ports):
    assert parse_ports(text) == ports


@pytest.mark.slow
@given(st.lists(st.tuples(st.integers(0, 30), st.integers(0, 30)), min_size=1))
def test_a_list_of_port_ranges_parses_to_their_union(parts):
    text = ",".join(f"{first}-{last}" for first, last in parts)

    assert parse_ports(text) == {
        port for first, last in parts for port in range(first, last + 1)
    }


@pytest.mark.slow
def test_many_overlapping_port_ranges_parse_quickly():
    text = ",".join(["0-65535"] * 100_000)
    started_s = time.process_time()

    assert len(parse_ports(text)) == 65_536
    assert time.process_time() - started_s < 10  # and not the hours of each on its own


claims = st.builds(
    Claim,
    cpu=st.integers(0, 5),
    memory_mb=st.integers(0, 5),
    disk_mb=st.integers(0, 5),
    networks=st.lists(
        st.builds(
            network_with,
            static=st.lists(st.integers(20, 24), max_size=2),
            dynamic=st.lists(st.integers(20, 24), max_size=2),
            mbits=st.integers(0, 600),
            ip=st.sampled_from((ADDRESS, "10.0.0.2")),
        ),
        max_size=2,
    ).map(tuple),
    cores=st.lists(st.integers(0, 3), max_size=2).map(tuple),
)


@pytest.mark.slow
@pytest.mark.sweep
@given(st.lists(claims, max_size=5), st.lists(claims, max_size=5))
def test_a_removed_claim_leaves_no_trace_in_a_nodes_room(kept, given_back):
    """Those that came and went leave no trace, in whatever order they went."""
    node = node_with((10, 10, 10), ports="22")
    expected, room = Room(node), Room(node)
    for claim in kept:
        expected.add(claim)
    for claim in given_back:
        room.add(claim)
    for claim in kept:
        room.add(claim)
    for claim in reversed(given_back):
        room.remove(claim)

    assert room.shortfall() == expected.shortfall()
    assert room.free_mbits("eth0") == expected.free_mbits("eth0")
    used = [room.is_port_used(ADDRESS, port) for port in range(20, 26)]
    assert used == [expected.is_port_used(ADDRESS, port) for port in range(20, 26)]


@pytest.mark.slow
@pytest.mark.sweep
@given(st.lists(claims, max_size=6), st.randoms(use_true_random=False))
def test_usage_does_not_depend_on_the_order_of_additions_and_removals(taken, rng):
    """Servers that have loaded a snapshot have added up in another order."""
    usage = reduce(Usage.plus, taken, NO_USAGE)
    rng.shuffle(taken)

    while taken:
        assert usage == reduce(Usage.plus, taken, NO_USAGE)
        usage = usage.plus(taken.pop(), -1)
    assert usage == NO_USAGE
