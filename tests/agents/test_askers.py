"""Tests who may query a node's DNS server: only the machine itself and its containers."""

from ipaddress import ip_interface

import pytest

from nodestate.agents.host.names import askers
from nodestate.agents.host.names.askers import Askers
from tests.fakes import FakeClock


@pytest.fixture
def interfaces(monkeypatch):
    had = {"eth0": "10.0.0.5/24", "docker0": "172.17.0.1/16", "br-lan": "10.1.0.1/24"}
    monkeypatch.setattr(
        askers,
        "read_interfaces",
        lambda: [(name, ip_interface(text)) for name, text in had.items()],
    )
    return had


def test_only_addresses_of_the_machine_and_its_containers_are_allowed(interfaces):
    own = ["127.0.0.9", "::1", "::ffff:127.0.0.1", "10.0.0.5", "172.17.3.4"]
    others = ["10.0.0.6", "10.1.0.2", "::ffff:10.0.0.6", "2001:db8::1", "", "x"]
    assert list(filter(Askers(FakeClock()).allows, 2 * (own + others))) == 2 * own


def test_a_containers_address_maps_to_its_bridge_and_a_host_address_to_loopback(
    interfaces,
):
    hosts = ["127.0.0.9", "10.0.0.5", "172.17.0.1", "172.17.0.2"]
    found = map(Askers(FakeClock()).interface_of, hosts)
    assert list(found) == ["lo", "lo", "lo", "docker0"]


def test_a_labelled_address_belongs_to_its_bridge(interfaces):
    interfaces["br-0123456789ab:1"] = "172.18.0.1/16"
    assert Askers(FakeClock()).interface_of("172.18.0.2") == "br-0123456789ab"


async def test_a_bridges_network_is_allowed_only_while_the_bridge_exists(interfaces):
    clock = FakeClock()
    judge = Askers(clock)
    for _ in range(2):
        assert not judge.allows("172.18.0.2")
        interfaces["br-0123456789ab"] = "172.18.0.1/16"
        await clock.step(2 * askers.READING_S_MAX)
        assert judge.allows("172.18.0.2")
        del interfaces["br-0123456789ab"]
        await clock.step(2 * askers.READING_S_MAX)


def test_interfaces_are_read_with_their_networks():
    assert ip_interface("127.0.0.1/8") in [one for _, one in askers.read_interfaces()]
