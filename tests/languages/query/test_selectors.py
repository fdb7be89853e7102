"""Tests what a filter's field path selects in a node record, and which paths are refused."""

import pytest

from nodestate.errors import RequestError
from nodestate.languages.query.filters import ValueKind, find_selector
from nodestate.model.node import (
    CpuResources,
    DeviceAttribute,
    DeviceResource,
    DrainStrategy,
    Driver,
    LastDrain,
    Node,
    NodeEvent,
    NodeResources,
    NodeStatus,
)
from nodestate.model.text import Timestamp

NODE = Node(
    id="abc",
    status=NodeStatus.READY,
    tls_enabled=True,
    meta={"a.b": "c"},
    drivers={"docker": Driver(detected=True)},
    node_resources=NodeResources(
        cpu=CpuResources(cpu_shares=4000),
        devices=[DeviceResource(attributes={"memory": DeviceAttribute(float_=1.5)})],
    ),
    last_drain=LastDrain(status="complete", meta={"owner": "as"}),
    events=(NodeEvent(message="Node registered", timestamp=Timestamp(1_000_000_000)),),
    modify_index=7,
)


@pytest.mark.parametrize(
    ("path", "kind", "value"),
    [
        ("ID", ValueKind.TEXT, "abc"),
        ("SecretID", ValueKind.TEXT, ""),
        ("Status", ValueKind.TEXT, "ready"),
        ("TLSEnabled", ValueKind.BOOLEAN, True),
        ("ModifyIndex", ValueKind.WHOLE_NUMBER, 7),
        ("Meta", ValueKind.MAP, {"a.b": "c"}),
        ("Meta/a.b", ValueKind.TEXT, "c"),
        ("Meta/other", ValueKind.TEXT, None),
        ("Links/any", ValueKind.TEXT, None),
        ("Drivers/docker/Detected", ValueKind.BOOLEAN, True),
        ("NodeResources/Cpu/CpuShares", ValueKind.WHOLE_NUMBER, 4000),
        ("NodeResources/Devices/0/Attributes/memory/Float", ValueKind.NUMBER, 1.5),
        ("NodeResources/Devices/1/Vendor", ValueKind.TEXT, None),
        ("LastDrain/Status", ValueKind.TEXT, "complete"),
        ("LastDrain/Meta/owner", ValueKind.TEXT, "as"),
        ("LastDrain/StartedAt", ValueKind.TEXT, None),
        ("DrainStrategy/Deadline", ValueKind.WHOLE_NUMBER, None),
        ("DrainStrategy", ValueKind.RECORD, None),
        ("Events", ValueKind.LIST, NODE.events),
        ("Events/0/Timestamp", ValueKind.TEXT, "1970-01-01T00:00:01Z"),
    ],
)
def test_a_selector_reads_the_value_that_the_json_shows(path, kind, value):
    selector = find_selector(path.split("/"), Node)

    assert (selector.kind, selector.read(NODE)) == (kind, value)


def test_a_selector_knows_whether_its_field_is_nullable():
    assert find_selector(["DrainStrategy"], Node).is_nullable
    assert not find_selector(["Status"], Node).is_nullable
    assert (
        find_selector(["DrainStrategy"], Node).read(
            Node(drain_strategy=DrainStrategy())
        )
        == DrainStrategy()
    )


@pytest.mark.parametrize(
    ("path", "complaint"),
    [
        ("Nope", "no field is called 'Nope'; there are ID, Name, Datacenter"),
        ("id", "no field is called 'id'"),
        (
            "LastDrain/Nope",
            "no field of LastDrain is called 'Nope'; there are StartedAt",
        ),
        ("Drivers/a.b/X", "no field of Drivers[\"a.b\"] is called 'X'"),
        ("Name/x", "Name is a string: there is no 'x' in it"),
        ("Attributes/os/name", "Attributes.os is a string: there is no 'name' in it"),
        ("Events/first", "Events is a list: 'first' is no position in it"),
        ("Events/1234567890", "no position in it"),
        ("Events/\u0661", "no position in it"),
    ],
)
def test_an_unknown_selector_path_is_refused_by_name(path, complaint):
    with pytest.raises(RequestError) as caught:
        find_selector(path.split("/"), Node)

    assert complaint in str(caught.value)
