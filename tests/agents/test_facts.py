"""Tests which networks, disk space and drivers a node offers as its machine changes."""

import os
import shutil
import socket
from types import SimpleNamespace

import psutil
import pytest

from nodestate.agents.host.drivers.interface import Fingerprint
from nodestate.agents.host.facts import Facts, HostSpec
from nodestate.errors import ConfigError
from nodestate.model.node import HostNetwork

MIB = 1 << 20
LABELS = ("eth0:1", "eth0vip", "vip", "lo:1")
"""Linux lists addresses under these names, but no link."""


@pytest.fixture
def links(monkeypatch):
    """The addresses of each interface; the default route is on `eth0`, if that exists."""

    def addresses():
        return {
            name: [SimpleNamespace(family=socket.AF_INET, address=one) for one in each]
            for name, each in found.items()
        }

    def stats():
        return {name: up for name in found if name not in LABELS}

    found = {"lo": ["127.0.0.1"], "eth0": ["10.0.0.5", "10.1.0.5"]}
    up = SimpleNamespace(isup=True, speed=0)
    monkeypatch.setattr(psutil, "net_if_addrs", addresses)
    monkeypatch.setattr(psutil, "net_if_stats", stats)
    monkeypatch.setattr(
        "nodestate.agents.host.facts._default_route", lambda: "eth0" * ("eth0" in found)
    )
    return found


def aliases(facts):
    networks = facts.read({})["NodeResources"]["NodeNetworks"]
    return {
        one["Alias"]: one["Address"] for net in networks for one in net["Addresses"]
    }


def test_the_nodestate0_interface_is_never_the_default_network(links, tmp_path):
    del links["eth0"]
    links |= {"nodestate0": ["192.0.0.8"], "wg0": ["10.8.0.5"]}
    assert aliases(Facts(HostSpec(), tmp_path)) == {"default": "10.8.0.5"}


def test_a_host_network_is_offered_while_it_has_an_address(links, tmp_path):
    named = (
        HostNetwork(name="lan", cidr="10.1.0.0/16"),
        HostNetwork(name="vpn", interface="wg0"),
    )
    facts = Facts(HostSpec(host_networks=named), tmp_path)
    without = {"default": "10.0.0.5", "lan": "10.1.0.5"}

    assert aliases(facts) == without
    links["wg0"] = ["fd00::1", "10.9.0.1"]
    assert aliases(facts) == without | {"vpn": "10.9.0.1"}
    del links["wg0"]
    assert aliases(facts) == without


@pytest.mark.parametrize("interface", ["", "eth0"])
def test_a_node_keeps_a_vanished_address_until_its_interface_has_a_new_one(
    links, tmp_path, interface
):
    facts = Facts(HostSpec(interface=interface), tmp_path)
    before = aliases(facts)

    del links["eth0"]
    assert aliases(facts) == before
    links["eth0"] = ["10.0.0.9"]
    assert aliases(facts) == {"default": "10.0.0.9"}


def test_an_idle_bridge_is_used_only_when_it_is_named(links, tmp_path, monkeypatch):
    del links["eth0"]
    links["docker0"] = ["172.17.0.1"]
    idle = SimpleNamespace(isup=False, flags="up,broadcast,multicast", speed=0)
    stats = psutil.net_if_stats() | {"docker0": idle}
    monkeypatch.setattr(psutil, "net_if_stats", lambda: stats)
    named = Facts(HostSpec(interface="docker0"), tmp_path)

    assert aliases(named) == {"default": "172.17.0.1"}
    assert aliases(Facts(HostSpec(), tmp_path)) == {"default": "127.0.0.1"}

    inner = (
        HostNetwork(name="a", interface="docker0"),
        HostNetwork(name="b", cidr="172.17.0.0/16"),
    )
    facts = Facts(HostSpec(host_networks=inner), tmp_path)
    offered = {"default": "127.0.0.1", "a": "172.17.0.1", "b": "172.17.0.1"}
    assert aliases(facts) == offered

    idle.flags = "broadcast,multicast"  # as after `ip link set docker0 down`
    assert aliases(facts) == {"default": "127.0.0.1"}
    with pytest.raises(ConfigError, match="is not up"):
        aliases(Facts(HostSpec(interface="docker0"), tmp_path))


@pytest.mark.parametrize("label", LABELS)
def test_an_address_with_a_label_is_found_by_label_and_by_cidr(links, tmp_path, label):
    links[label] = ["10.2.0.5"]
    named = (
        HostNetwork(name="label", interface=label),
        HostNetwork(name="cidr", cidr="10.2.0.0/16"),
    )
    offered = aliases(Facts(HostSpec(host_networks=named), tmp_path))
    assert offered == {"default": "10.0.0.5", "label": "10.2.0.5", "cidr": "10.2.0.5"}

    facts = Facts(HostSpec(interface=label), tmp_path)
    assert aliases(facts) == aliases(facts) == {"default": "10.2.0.5"}


def test_an_address_with_a_label_is_its_interfaces_last_choice(links, tmp_path):
    links["eth0:1"] = ["10.2.0.5"]
    links["eth0"] = links.pop("eth0")  # listed after the label
    named = (
        HostNetwork(name="link", interface="eth0"),
        HostNetwork(name="cidr", cidr="10.0.0.0/8"),
    )
    facts = Facts(HostSpec(host_networks=named), tmp_path)
    assert aliases(facts) == dict.fromkeys(("default", "link", "cidr"), "10.0.0.5")

    links["eth0"] = []
    assert aliases(facts) == dict.fromkeys(("default", "link", "cidr"), "10.2.0.5")


def test_an_address_with_a_label_does_not_displace_loopbacks_own(links, tmp_path):
    links["lo:1"] = ["10.2.0.5"]
    assert aliases(Facts(HostSpec(interface="lo"), tmp_path)) == {
        "default": "127.0.0.1"
    }


def test_an_address_with_a_label_is_not_offered_while_its_link_is_down(
    links, tmp_path, monkeypatch
):
    links["eth0:1"] = ["10.2.0.5"]
    down = SimpleNamespace(isup=False, flags="broadcast", speed=0)
    stats = psutil.net_if_stats() | {"eth0": down}
    monkeypatch.setattr(psutil, "net_if_stats", lambda: stats)
    spec = HostSpec(host_networks=(HostNetwork(name="vip", interface="eth0:1"),))

    assert aliases(Facts(spec, tmp_path)) == {"default": "127.0.0.1"}


class Disk:
    """Has 100 MiB. Only the allocations' files are real."""

    def __init__(self, path):
        self.path, self.others_mb = path, 90

    def usage(self, _):
        own = sum(one.stat().st_size for one in self.path.rglob("file"))
        return SimpleNamespace(total=100 * MIB, free=(100 - self.others_mb) * MIB - own)

    def write(self, id_, size_mb):
        (self.path / "alloc" / id_).mkdir(parents=True)
        (self.path / "alloc" / id_ / "file").write_bytes(os.urandom(size_mb * MIB))

    def offer(self, **booked_mb):
        node = self.facts.read({}, booked_mb)
        return node["NodeResources"]["Disk"]["DiskMB"]


@pytest.fixture
def disk(tmp_path, monkeypatch):
    disk = Disk(tmp_path)
    monkeypatch.setattr(psutil, "disk_usage", disk.usage)
    disk.facts = Facts(HostSpec(), tmp_path)
    assert disk.offer() == 10
    return disk


def test_offered_disk_follows_free_space_but_ignores_small_changes(disk):
    offers = []
    for disk.others_mb in (0, 4, 8, 12, 11, 100, 50):
        offers.append(disk.offer())

    assert offers == [100, 100, 92, 92, 92, 0, 50]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("booked_mb", "offer"), [({}, 10), ({"a": 7}, 10), ({"a": 1}, 5)]
)
def test_only_usage_beyond_an_allocations_booking_lowers_the_offered_disk(
    disk, booked_mb, offer
):
    disk.write("a", 6)
    assert disk.offer(**booked_mb) == offer

    disk.facts = Facts(HostSpec(), disk.path)
    assert disk.offer(**booked_mb) == offer
    assert disk.offer() == 10


def test_disk_freed_by_an_allocation_and_used_by_others_is_not_offered(disk):
    disk.write("a", 6)
    disk.offer()

    shutil.rmtree(disk.path / "alloc/a")
    disk.others_mb += 6

    assert disk.offer() == 4


def test_running_allocations_fit_their_node_even_on_a_full_disk(disk):
    disk.others_mb = 100

    assert disk.offer(a=3, b=4) == 7


def test_attributes_include_storage_user_cpu_model_and_max_kill_timeout(disk):
    facts = Facts(HostSpec(kill_timeout_s_max=120), disk.path)

    found = facts.read({})["Attributes"]

    assert found["unique.storage.bytestotal"] == str(100 * MIB)
    assert found["nodestate.max_kill_timeout"] == "2m0s"
    assert (found["nodestate.user"] == "root") == (os.geteuid() == 0)
    assert found["unique.storage.volume"]
    assert found["cpu.modelname"]


def test_only_a_healthy_driver_adds_its_attributes_to_the_node(links, tmp_path):
    well = Fingerprint(attributes={"driver.a.version": "1"}, network_modes=("bridge",))
    sick = Fingerprint("no answer", {"driver.b.version": "2"})

    node = Facts(HostSpec(), tmp_path).read({"a": well, "b": sick})

    assert [node["Drivers"][name] for name in "ab"] == [
        {
            "Attributes": {"driver.a": "true", "driver.a.version": "1"},
            "Detected": True,
            "Healthy": True,
            "HealthDescription": "Healthy",
        },
        {
            "Attributes": {"driver.b": "true"},
            "Detected": True,
            "Healthy": False,
            "HealthDescription": "no answer",
        },
    ]
    of_drivers = {
        name: text
        for name, text in node["Attributes"].items()
        if name.startswith(("driver.a", "driver.b"))
    }
    assert of_drivers == {"driver.a": "1", "driver.a.version": "1"}
    assert node["NodeResources"]["NodeNetworks"][-1] == {"Mode": "bridge"}
