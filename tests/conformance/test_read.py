"""Sections 12.3 and 12.13: one node, read and classified."""

import pytest

from tests.conformance.agents import registered
from tests.conformance.rows import case

DEVICE = {
    "Vendor": "v",
    "Type": "gpu",
    "Name": "m",
    "Attributes": {
        "mem": {"Int": 4, "Unit": "MiB"},
        "b": {"Bool": True},
        "s": {"String": "x"},
        "f": {"Float": 1.5, "Unit": "GHz"},
    },
}
CLASSED = {
    "Datacenter": "dc1",
    "NodeClass": "linux-medium-pci",
    "Attributes": {
        "kernel.name": "linux",
        "arch": "x86",
        "nomad.version": "0.5.0",
        "driver.exec": "1",
        "driver.mock_driver": "1",
    },
    "Meta": {"pci-dss": "true", "database": "mysql", "version": "5.6"},
    "NodeResources": {},
}
CLASSED_AS = "v1:3536556687399806124"


def classed(server, **fields):
    changed = {**CLASSED, **fields}
    return str(registered(server, **changed).read()["ComputedClass"])


@pytest.mark.parametrize(
    ("name", "fields", "expected"),
    [
        case("C1", "as it is", {}, CLASSED_AS),
        case("C3", "another id", {}, CLASSED_AS),
        case("C2", "datacenter", {"Datacenter": "dc2"}, "v1:6901289125721939385"),
        case("C6", "class", {"NodeClass": "x"}, "v1:1986062535179102726"),
        case(
            "C6",
            "attribute",
            {"Attributes": {**CLASSED["Attributes"], "foo": "1"}},
            "v1:12315373005066596357",
        ),
        case(
            "C6",
            "meta",
            {"Meta": {**CLASSED["Meta"], "foo": "1"}},
            "v1:17283876458346244545",
        ),
        case("C6", "no resources", {"NodeResources": None}, "v1:15109268452017801875"),
        case(
            "C6",
            "device",
            {"Meta": {}, "NodeResources": {"Devices": [DEVICE]}},
            "v1:3952190679390530442",
        ),
        case(
            "C4",
            "unique meta",
            {"Meta": {**CLASSED["Meta"], "unique.x": "1"}},
            CLASSED_AS,
        ),
        case(
            "C4",
            "unique attribute",
            {"Attributes": {**CLASSED["Attributes"], "unique.x": "1"}},
            CLASSED_AS,
        ),
        case("C5", "name", {"Name": "other"}, CLASSED_AS),
        case("C5", "links", {"Links": {"a": "b"}}, CLASSED_AS),
        case("C5", "drivers", {"Drivers": {"exec": {"Healthy": True}}}, CLASSED_AS),
        case("C5", "cpu", {"NodeResources": {"Cpu": {"CpuShares": 7}}}, CLASSED_AS),
        case("C5", "volumes", {"HostVolumes": {"v": {"Path": "/v"}}}, CLASSED_AS),
        case("C5", "sent class", {"ComputedClass": "v1:1"}, CLASSED_AS),
    ],
)
def test_the_computed_class_is_nomads_bit_for_bit(server, name, fields, expected):
    assert classed(server, **fields) == expected
