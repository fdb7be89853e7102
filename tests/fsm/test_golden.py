"""Tests that log entries about nodes from before the first release keep their effects.

`golden/0.1.0.json` has a snapshot to begin with, encoded commands with their indexes, and
the digest of the state after each of them. The releases are in `test_recordings.py`.
"""

import json
from hashlib import sha256
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from nodestate.fsm import machine
from nodestate.model.command import AbandonRestore, Command, CompletedDrain
from nodestate.model.encoding import msgpack_decoder
from nodestate.model.node import (
    CpuResources,
    DeviceAttribute,
    DeviceInstance,
    DeviceLocality,
    DeviceResource,
    DiskResources,
    DrainStrategy,
    Driver,
    HostVolume,
    LegacyResources,
    MemoryResources,
    NetworkResource,
    NodeEvent,
    NodeResources,
    NodeStatus,
    Port,
    RequestedDevice,
    ReservedNetworks,
    ReservedResources,
)
from nodestate.model.text import Timestamp
from tests.build import SECOND_NS, key
from tests.fsm.entries import (
    N1,
    N2,
    N3,
    OTHER_SECRET,
    START_NS,
    Log,
    complete,
    drain,
    eligibility,
    emit,
    evaluate,
    miss,
    purge,
    register,
    registration,
    status,
    stop_drain,
)
from tests.fsm.images import decode_state, encode_state
from tests.fsm.saving import restoring

FOLDER = Path(__file__).parent / "golden"
RELEASES = sorted(FOLDER.glob("*.json"))
COMMANDS = msgpack_decoder(Command)


# Records that have more fields since: what a release wrote of them, in its order. The new
# fields have defaults in all that its entries make, or a test of them would be here.
FIELDS_THEN = {
    "0.1.0": {
        "nodes": ("ID", "Name", "Datacenter", "NodeClass", "NodePool", "HTTPAddr",
                  "TLSEnabled", "Attributes", "Meta", "Links", "Drivers", "HostVolumes",
                  "Resources", "Reserved", "NodeResources", "ReservedResources",
                  "ComputedClass", "SecretID", "Status", "StatusDescription",
                  "StatusUpdatedAt", "SchedulingEligibility", "Drain", "DrainStrategy",
                  "LastDrain", "Events", "CreateIndex", "ModifyIndex"),
        "jobs": ("ID", "Namespace", "Type", "Priority", "Datacenters", "Stop",
                 "CreateIndex", "ModifyIndex"),
        "allocations": ("ID", "Namespace", "JobID", "JobType", "JobPriority", "NodeKey",
                        "DesiredStatus", "ClientStatus", "CreateIndex", "ModifyIndex"),
        "evaluations": ("ID", "Namespace", "Priority", "Type", "TriggeredBy", "JobID",
                        "NodeID", "NodeModifyIndex", "Status", "CreateTime", "ModifyTime",
                        "CreateIndex", "ModifyIndex"),
    },
}  # fmt: skip


# Likewise the tables that a release gave the indexes of.
INDEXES_THEN = {"0.1.0": ("nodes", "allocations", "evaluations", "jobs")}


def as_written_by(release, image):
    """Return a state's bytes without the fields that the release did not have."""
    tables = msgspec.msgpack.decode(image)
    for table, names in FIELDS_THEN.get(release, {}).items():
        tables[table] = [_fields(row, names) for row in tables[table]]
    indexes = tables["indexes"]
    tables["indexes"] = {
        name: index
        for name, index in indexes.items()
        if name in INDEXES_THEN.get(release, indexes)
    }
    return msgspec.msgpack.encode(tables)


def _fields(row, names):
    """Return a record with these fields alone; a node stands beside its key."""
    if isinstance(row, list):
        key, record = row
        return [key, _fields(record, names)]
    return {name: _without_defaults(row[name]) for name in names}


# Fields that the records inside a node have gained. They are left out only while they have
# these defaults, so an old entry that gave one a value fails.
INNER_DEFAULTS = (
    ("HostNetwork", "default"), ("Hostname", ""), ("DNS", None), ("NodeNetworks", None),
    ("MinDynamicPort", 0), ("MaxDynamicPort", 0), ("Processors", None),
)  # fmt: skip


def _without_defaults(value):
    if isinstance(value, list):
        return [_without_defaults(each) for each in value]
    if not isinstance(value, dict):
        return value
    kept = [item for item in value.items() if item not in INNER_DEFAULTS]
    return {name: _without_defaults(each) for name, each in kept}


# Replayed


@pytest.mark.parametrize("path", RELEASES, ids=lambda path: path.stem)
def test_old_entries_have_their_old_effects(path):
    release = json.loads(path.read_text())
    state = decode_state(bytes.fromhex(release["state"]))

    for entry in release["entries"]:
        command = COMMANDS.decode(bytes.fromhex(entry["command"]))
        machine.apply(state, entry["index"], command)
        image = as_written_by(path.stem, encode_state(state))
        assert sha256(image).hexdigest() == entry["digest"], (
            f"{entry['index']}: {command}"
        )


@pytest.mark.parametrize("path", RELEASES, ids=lambda path: path.stem)
def test_an_old_releases_state_encodes_to_the_same_bytes(path):
    content = bytes.fromhex(json.loads(path.read_text())["state"])

    assert as_written_by(path.stem, encode_state(decode_state(content))) == content


# A node with every field, and commands about nodes, which other tests use too


NETWORK = NetworkResource(
    mode="host",
    device="eth0",
    cidr="10.0.0.1/32",
    ip="10.0.0.1",
    mbits=1000,
    reserved_ports=[Port(label="ssh", value=22)],
    dynamic_ports=[Port(label="http", value=0, to=8080)],
)
DEVICE = DeviceResource(
    vendor="nvidia",
    type="gpu",
    name="1080ti",
    instances=[
        DeviceInstance(
            id="GPU-1",
            healthy=True,
            health_description="fine",
            locality=DeviceLocality(pci_bus_id="0000:01:00.0"),
        )
    ],
    attributes={
        "memory": DeviceAttribute(int_=11, unit="GiB"),
        "clock": DeviceAttribute(float_=1.5, unit="GHz"),
        "driver": DeviceAttribute(string="418"),
        "ecc": DeviceAttribute(bool_=False),
    },
)
AMOUNTS = {
    "cpu": CpuResources(cpu_shares=4000),
    "memory": MemoryResources(memory_mb=8192),
    "disk": DiskResources(disk_mb=100_000),
}
# Every field that an agent sends has a value of its own.
WHOLE = {
    "name": "whole",
    "node_class": "m",
    "node_pool": "gpu",
    "http_addr": "[2001:db8::1]:4646",
    "tls_enabled": True,
    "attributes": {"unique.hostname": "whole", "os.name": "ubuntu", "ä": "ö"},
    "meta": {"rack": "r1"},
    "links": {"consul": "dc1.whole"},
    "drivers": {
        "docker": Driver(
            attributes={"driver.docker.version": "19.3"},
            detected=True,
            healthy=True,
            health_description="Healthy",
            update_time=Timestamp(START_NS),
        )
    },
    "host_volumes": {"certs": HostVolume(name="certs", path="/c", read_only=True)},
    "resources": LegacyResources(
        cpu=4000,
        memory_mb=8192,
        disk_mb=100_000,
        iops=1,
        networks=[NETWORK],
        devices=[RequestedDevice(name="gpu", count=1)],
    ),
    "reserved": LegacyResources(cpu=100),
    "node_resources": NodeResources(**AMOUNTS, networks=[NETWORK], devices=[DEVICE]),
    "reserved_resources": ReservedResources(
        **AMOUNTS, networks=ReservedNetworks(reserved_host_ports="22,8000-9000")
    ),
    "computed_class": "v1:1",
    "status_description": "fresh",
}
LINE = NodeEvent(
    message="Unhealthy",
    subsystem="Driver",
    details={"driver": "docker", "a": "b"},
    timestamp=Timestamp(START_NS + 1),
)


def commands():
    """Return every kind of command, accepted, refused and without effect."""
    saved = Log(register(registration(N2, **WHOLE))).state
    closed = {"scheduling_eligibility": "ineligible"}
    draining = {"drain": True, "drain_strategy": DrainStrategy(deadline=5)}
    return [
        register(registration(N1, **WHOLE), registration(N2, **closed)),
        register(registration(N3, status=NodeStatus.INITIALIZING, meta={})),
        register(registration(N1, secret=OTHER_SECRET), registration(N2, name="b")),
        register(registration(key(4), **draining), registration(key(5), drain=True)),
        status(NodeStatus.READY, N3),
        status(NodeStatus.READY, N3),
        status(NodeStatus.DOWN, N3, secret=OTHER_SECRET),
        replace(emit("x"), events=(LINE,) * 3, asked_by="5d7bc1a5"),
        emit(*map(str, range(12)), node_key=N2),
        miss(N3, N1, key(9)),
        status(NodeStatus.DOWN),
        status(NodeStatus.READY, at_ns=START_NS - SECOND_NS),
        register(registration(N3, status=NodeStatus.READY)),
        eligibility("ineligible"),
        eligibility("eligible"),
        eligibility("elsewhere"),
        drain(accessor_id="token:op", meta={"b": "2", "a": "1"}),
        eligibility("eligible"),
        drain(-1, is_system_ignored=True, at_ns=START_NS + SECOND_NS // 2),
        stop_drain(meta={"c": "3"}),
        stop_drain(mark_eligible=True),
        drain(0, node_key=N2),
        complete(CompletedDrain(N2, 1021), CompletedDrain(N1, 1)),
        drain(1, node_key=N2),
        complete(CompletedDrain(N2, 1023, deadline_reached=True)),
        evaluate(),
        evaluate(key(9)),
        purge(N1, key(9)),
        purge(N1, N2),
        register(registration(N1)),
        *restoring(saved, "first")[:2],
        AbandonRestore(at_ns=START_NS, restore_id="first"),
        *restoring(saved, "second"),
        drain(node_key=N2),
    ]
