"""Tests the canonical form in which every node is stored."""

import pytest
from hypothesis import given
from msgspec.structs import replace

from nodestate.fsm.node_form import FLAG_ONLY_DRAIN, canonical
from nodestate.model.encoding import MSGPACK, msgpack_decoder
from nodestate.model.node import (
    DeviceAttribute,
    DeviceResource,
    DrainStrategy,
    Driver,
    HostVolume,
    NetworkResource,
    Node,
    NodeEvent,
    NodeResources,
    compute_class,
)
from nodestate.model.text import Timestamp
from tests.build import node
from tests.strategies import nodes

STRATEGY = DrainStrategy(deadline=5)
DEVICE = DeviceResource(name="m", attributes={"b": DeviceAttribute(bool_=True)})


def read_back(sent):
    return msgpack_decoder(Node).decode(MSGPACK.encode(sent))


@pytest.mark.parametrize(
    ("sent", "stored"),
    [
        ({"attributes": {}}, {"attributes": None}),
        ({"meta": {}}, {"meta": None}),
        ({"links": {}}, {"links": None}),
        ({"drivers": {}}, {"drivers": None}),
        ({"host_volumes": {}}, {"host_volumes": None}),
        (
            {"drivers": {"exec": Driver(attributes={}, healthy=True)}},
            {"drivers": {"exec": Driver(attributes=None, healthy=True)}},
        ),
        (
            {"node_resources": NodeResources(devices=[replace(DEVICE, attributes={})])},
            {"node_resources": NodeResources(devices=[replace(DEVICE, attributes=None)])},
        ),
    ],
)  # fmt: skip
def test_an_empty_map_is_unset(sent, stored):
    assert canonical(node(**sent)) == node(**stored)


@pytest.mark.parametrize(
    "fields",
    [
        {"attributes": {"a": "1", "unique.b": ""}, "meta": {"": ""}},
        {"links": {"consul": "x"}, "datacenter": "", "node_class": "m"},
        {"drivers": {"exec": Driver(attributes={"a": "1"}, health_description="x")}},
        {"host_volumes": {"v": HostVolume(path="/v")}},
        {"node_resources": NodeResources(networks=[NetworkResource(ip="::1")])},
        {"node_resources": NodeResources(devices=[DEVICE])},
        {"node_resources": NodeResources(devices=[])},
        {"events": (NodeEvent(message="m", timestamp=Timestamp(5)),)},
        {"scheduling_eligibility": "elsewhere"},
    ],
)
def test_a_canonical_node_is_unchanged(fields):
    assert canonical(node(**fields)) == node(**fields)


@pytest.mark.parametrize(
    ("drain", "strategy", "eligibility", "expected"),
    [
        (False, None, "", (False, None, "eligible")),
        (False, None, "ineligible", (False, None, "ineligible")),
        (True, None, "eligible", (True, FLAG_ONLY_DRAIN, "ineligible")),
        (True, STRATEGY, "", (True, STRATEGY, "ineligible")),
        (False, STRATEGY, "eligible", (True, STRATEGY, "ineligible")),
    ],
)
def test_a_drain_has_a_strategy_and_closes_the_node(
    drain, strategy, eligibility, expected
):
    """A flag without a strategy forces, as with old agents; a strategy is a drain."""
    sent = node(
        drain=drain, drain_strategy=strategy, scheduling_eligibility=eligibility
    )

    stored = canonical(sent)

    found = stored.drain, stored.drain_strategy, stored.scheduling_eligibility
    assert found == expected


def test_strings_that_nodes_share_are_interned():
    fields = {
        "datacenter": "a datacenter",
        "node_class": "a class",
        "node_pool": "a pool",
        "computed_class": "v1:12345",
        "attributes": {"a kernel": "a linux", "unique.name": "a name"},
        "events": (NodeEvent(message="a message", subsystem="a subsystem"),),
        "drivers": {"a driver": Driver(health_description="a health")},
    }

    one, other = (canonical(read_back(node(**fields))) for _ in range(2))

    for name in ("datacenter", "node_class", "node_pool", "computed_class"):
        assert getattr(one, name) is getattr(other, name)
    assert one.attributes is not None
    assert one.attributes["a kernel"] is other.attributes["a kernel"]
    # The table of interned texts would only grow by what one node alone has.
    assert one.attributes["unique.name"] is not other.attributes["unique.name"]
    assert one.events[0].message is other.events[0].message
    assert one.events[0].subsystem is other.events[0].subsystem
    assert one.drivers is not None
    assert other.drivers is not None
    health = [each["a driver"].health_description for each in (one.drivers, other.drivers)]  # fmt: skip
    assert health[0] is health[1]


@pytest.mark.slow
@pytest.mark.sweep
@given(nodes())
def test_the_canonical_form_is_idempotent_and_keeps_the_computed_class(sent):
    stored = canonical(sent)

    assert canonical(stored) == stored
    assert canonical(read_back(stored)) == stored
    assert compute_class(stored) == compute_class(sent)
