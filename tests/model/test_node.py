"""Tests a node's computed class, which must be the number that Nomad computes, and its pool."""

import pytest
from msgspec.structs import replace

from nodestate.model.node import (
    CpuResources,
    DeviceAttribute,
    DeviceInstance,
    DeviceResource,
    Driver,
    HostVolume,
    NetworkResource,
    Node,
    NodeResources,
    NodeStatus,
    compute_class,
    is_pool_name,
)

ATTRIBUTES = {
    "kernel.name": "linux",
    "arch": "x86",
    "nomad.version": "0.5.0",
    "driver.exec": "1",
    "driver.mock_driver": "1",
}
META = {"pci-dss": "true", "database": "mysql", "version": "5.6"}
A = Node(
    id="f7476465-4d6e-c0de-26d0-e383c49be941",
    datacenter="dc1",
    node_class="linux-medium-pci",
    attributes=ATTRIBUTES,
    meta=META,
    node_resources=NodeResources(),
)
GPU = DeviceResource(
    vendor="v",
    type="gpu",
    name="m",
    attributes={
        "mem": DeviceAttribute(int_=4, unit="MiB"),
        "b": DeviceAttribute(bool_=True),
        "s": DeviceAttribute(string="x"),
        "f": DeviceAttribute(float_=1.5, unit="GHz"),
    },
)
WITH_GPU = replace(A, meta=None, node_resources=NodeResources(devices=[GPU]))
A_CLASS = "v1:3536556687399806124"


def with_device(**fields):
    device = replace(GPU, **fields)
    return replace(WITH_GPU, node_resources=NodeResources(devices=[device]))


@pytest.mark.parametrize(
    ("node", "expected"),
    [
        pytest.param(A, A_CLASS, id="A"),
        pytest.param(replace(A, datacenter="dc2"), "v1:6901289125721939385", id="datacenter"),
        pytest.param(replace(A, node_class="x"), "v1:1986062535179102726", id="class"),
        pytest.param(replace(A, attributes=ATTRIBUTES | {"foo": "1"}), "v1:12315373005066596357", id="attribute"),
        pytest.param(replace(A, meta=META | {"foo": "1"}), "v1:17283876458346244545", id="meta"),
        pytest.param(replace(A, node_resources=None), "v1:15109268452017801875", id="resources"),
        pytest.param(WITH_GPU, "v1:3952190679390530442", id="device"),
    ],
)  # fmt: skip
def test_the_computed_class_equals_nomads(node, expected):
    assert compute_class(node) == expected


@pytest.mark.parametrize(
    "node",
    [
        pytest.param(replace(A), id="copy"),
        pytest.param(replace(A, id="other"), id="id"),
        pytest.param(replace(A, attributes=ATTRIBUTES | {"unique.foo": "1"}), id="unique attribute"),
        pytest.param(replace(A, meta=META | {"unique.foo": "1"}), id="unique meta"),
        pytest.param(replace(A, name="other"), id="name"),
        pytest.param(replace(A, drivers={"docker": Driver(healthy=True)}), id="drivers"),
        pytest.param(replace(A, links={"consul": "x"}), id="links"),
        pytest.param(replace(A, node_resources=NodeResources(cpu=CpuResources(cpu_shares=9))), id="cpu"),
        pytest.param(replace(A, node_resources=NodeResources(networks=[NetworkResource(ip="::1")])), id="networks"),
        pytest.param(replace(A, host_volumes={"v": HostVolume(name="v")}), id="volumes"),
        pytest.param(replace(A, status=NodeStatus.DOWN), id="status"),
        pytest.param(replace(A, computed_class="v1:1"), id="class"),
        pytest.param(replace(A, attributes=dict(reversed(ATTRIBUTES.items()))), id="order"),
    ],
)  # fmt: skip
def test_the_computed_class_ignores_unique_and_irrelevant_node_fields(node):
    assert compute_class(node) == A_CLASS


@pytest.mark.parametrize(
    "node",
    [
        pytest.param(replace(A, datacenter="dc2"), id="datacenter"),
        pytest.param(replace(A, node_class=""), id="class"),
        pytest.param(replace(A, attributes=ATTRIBUTES | {"arch": "arm"}), id="attribute"),
        pytest.param(replace(A, attributes={"arch": "x86"}), id="removed"),
        pytest.param(replace(A, attributes=None), id="none"),
        pytest.param(replace(A, meta=META | {"version": "5.7"}), id="meta"),
        pytest.param(replace(A, node_resources=NodeResources(devices=[GPU])), id="device"),
        pytest.param(replace(A, node_pool="gpu"), id="pool"),
    ],
)  # fmt: skip
def test_the_computed_class_changes_with_fields_that_constraints_use(node):
    assert compute_class(node) != A_CLASS


def test_each_part_of_a_device_changes_the_computed_class():
    unlike = [
        WITH_GPU,
        with_device(vendor="w"),
        with_device(type="fpga"),
        with_device(name="n"),
        with_device(attributes=None),
        with_device(attributes={"b": DeviceAttribute(bool_=False)}),
        with_device(attributes={"b": DeviceAttribute(bool_=True)}),
        with_device(attributes={"b": DeviceAttribute(int_=1)}),
        with_device(attributes={"b": DeviceAttribute(int_=-1)}),
        with_device(attributes={"b": DeviceAttribute(float_=1.0)}),
        with_device(attributes={"b": DeviceAttribute(string="1")}),
        with_device(attributes={"b": DeviceAttribute(string="1", unit="s")}),
        replace(WITH_GPU, node_resources=NodeResources(devices=[GPU, GPU])),
    ]

    assert len({compute_class(node) for node in unlike}) == len(unlike)


@pytest.mark.parametrize(
    "node",
    [
        pytest.param(
            with_device(attributes={**(GPU.attributes or {}), "unique.x": DeviceAttribute(int_=1)}),
            id="unique device",
        ),
        pytest.param(with_device(instances=[DeviceInstance(id="i")]), id="instances"),
    ],
)  # fmt: skip
def test_the_computed_class_ignores_instances_and_unique_attributes_of_a_device(node):
    assert compute_class(node) == compute_class(WITH_GPU)


@pytest.mark.parametrize("length", [127, 128, 129, 4096])
def test_the_last_character_of_a_long_meta_value_changes_the_computed_class(length):
    """Short texts are remembered with their hash, long ones are not."""
    text = "x" * length
    classes = {
        compute_class(replace(A, meta={"key": value}))
        for value in (text, text, text[:-1] + "y", text + "x")
    }

    assert len(classes) == 3


# Names of node pools


@pytest.mark.parametrize("text", ["a", "gpu-1_B", "x" * 128])
def test_a_pool_name_may_have_letters_digits_hyphens_and_underscores(text):
    assert is_pool_name(text)


@pytest.mark.parametrize("text", ["", "x" * 129, "a b", "é", "a/b", "gpu\n", "*"])
def test_an_empty_or_long_pool_name_or_one_with_other_characters_is_invalid(text):
    assert not is_pool_name(text)
