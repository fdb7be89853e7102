"""Tests the ids, attributes and addresses that simulated nodes get from a seed."""

import re
import uuid
from ipaddress import ip_address, ip_network

import msgspec
import pytest
from msgspec.structs import replace

from cluster.workload.fleet import make_node
from nodestate.agents.identities import NODES_MAX, FleetSpec, identities
from nodestate.local.demo import demo_nodes
from nodestate.model.encoding import encode_json, from_json_value
from nodestate.server.calls.agents import registration_of
from nodestate.wire.nodes import NodeSent

SPEC = FleetSpec(node_count=5, seed="7")
RESERVED = ip_network("198.18.0.0/15")


def test_the_same_seed_gives_the_same_nodes():
    assert identities(SPEC) == identities(SPEC)
    assert identities(SPEC) == identities(replace(SPEC, node_count=9))[:5]


def test_another_seed_gives_other_node_ids():
    ours = {one.node_id for one in identities(SPEC)}
    others = {one.node_id for one in identities(replace(SPEC, seed="8"))}

    assert ours.isdisjoint(others)


def test_ids_and_secrets_are_uuids_and_no_two_are_the_same():
    texts = [text for one in identities(SPEC) for text in (one.node_id, one.secret_id)]

    assert len(set(texts)) == 10
    assert all(str(uuid.UUID(text)) == text for text in texts)


def test_datacenters_and_classes_take_turns():
    spec = replace(SPEC, datacenters=("dc1", "dc2"), classes=("a", "b", "c"))

    nodes = [one.node for one in identities(spec)]

    assert [node["Datacenter"] for node in nodes] == ["dc1", "dc2", "dc1", "dc2", "dc1"]
    assert [node["NodeClass"] for node in nodes] == ["a", "b", "c", "a", "b"]


def test_given_attributes_and_meta_are_merged_over_the_defaults():
    spec = replace(
        SPEC, attributes={"kernel.name": "bsd", "x": "1"}, meta={"rack": "r"}
    )

    node = identities(spec)[0].node

    assert (node["Attributes"]["kernel.name"], node["Attributes"]["x"]) == ("bsd", "1")
    assert node["Attributes"]["cpu.arch"] == "amd64"
    assert node["Meta"] == {"rack": "r"}


def test_a_simulated_node_has_the_usual_attributes_and_driver_update_times():
    registration = identities(SPEC)[0].registration(
        "ready", now_ns=1_700_000_000 * 10**9
    )

    assert registration["Attributes"].keys() >= {
        "nomad.version", "nomad.service_discovery", "os.name", "os.signals",
        "cpu.numcores",
    }  # fmt: skip
    times = {driver["UpdateTime"] for driver in registration["Drivers"].values()}
    assert times == {"2023-11-14T22:13:20Z"}


def test_a_server_accepts_the_registration():
    sent = encode_json(identities(SPEC)[0].registration("ready"))
    decoded = msgspec.json.decode(sent, type=NodeSent, dec_hook=from_json_value)

    node = registration_of(decoded).node

    assert node.status == "ready"
    assert node.node_resources.cpu.cpu_shares == 4000
    assert node.drivers["exec"].healthy


@pytest.mark.sweep
@pytest.mark.parametrize(
    "make_nodes",
    [
        lambda: [one.node for one in identities(SPEC)],
        lambda: [one.node for one in demo_nodes()],
        lambda: [make_node(number) for number in (0, 1, NODES_MAX, 10**7)],
    ],
    ids=["simulator", "demo", "lab"],
)
def test_a_made_up_node_has_only_reserved_addresses(make_nodes):
    found = re.findall(r"\b\d+\.\d+\.\d+\.\d+\b", str(make_nodes()))

    assert found
    assert {one for one in found if ip_address(one) not in RESERVED} == set()


def test_the_largest_fleet_stays_in_the_reserved_range():
    assert SPEC.first_address + NODES_MAX in RESERVED
