"""Tests the fields of a node's answer that are derived from its record."""

import pytest

from nodestate.model.node import OWN_BUILD, NetworkResource, Node, NodeResources
from nodestate.wire.node_shapes import _legacy_resources

NETWORKS = (NetworkResource(device="eth0", ip="192.0.2.1"),)


@pytest.mark.parametrize(
    ("version", "shown"), [(f"1.6.3{OWN_BUILD}", NETWORKS), ("1.6.3", None)]
)
def test_legacy_resources_have_the_networks_only_of_nodestates_agent(version, shown):
    node = Node(
        attributes={"nomad.version": version},
        node_resources=NodeResources(networks=NETWORKS),
    )

    assert _legacy_resources(node).networks == shown
