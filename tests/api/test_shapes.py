"""What is sent: keys, escapes, indents."""

import json

import pytest

from nodestate.api.shapes import (
    encode,
    encode_node,
    encode_stub,
    join_list,
    join_pretty_list,
    prettify,
    prettify_part,
)
from nodestate.model.node import (
    CpuResources,
    DiskResources,
    LegacyResources,
    MemoryResources,
    Node,
    NodeResources,
    ReservedResources,
)
from tests.conformance.rows import rows


@pytest.mark.parametrize(
    ("text", "encoded"),
    [
        ("<>&é/", '"<>&é/"'),
        ("\u2028\u2029", '"\\u2028\\u2029"'),
        ("\u2010", '"\u2010"'),
        ('\x01"\\', '"\\u0001\\"\\\\"'),
    ],
)
def test_texts_are_escaped_as_nomad_does(text, encoded):
    assert encode(text).decode() == encoded


def test_a_full_record_has_no_null_resources():
    given = NodeResources(cpu=CpuResources(cpu_shares=5))

    bare = json.loads(encode_node(Node()))
    full = json.loads(encode_node(Node(node_resources=given)))

    assert bare["NodeResources"]["Cpu"] == {"CpuShares": 0}
    assert full["NodeResources"]["Cpu"] == {"CpuShares": 5}
    assert bare["ReservedResources"]["Cpu"] == {"CpuShares": 0}
    assert (bare["Reserved"]["CPU"], full["Resources"]["CPU"]) == (0, 5)


def test_what_is_reserved_is_there_in_the_old_form_too():
    kept = ReservedResources(
        cpu=CpuResources(cpu_shares=100),
        memory=MemoryResources(memory_mb=256),
        disk=DiskResources(disk_mb=1000),
    )
    old = LegacyResources(cpu=7)

    of_new = json.loads(encode_node(Node(reserved_resources=kept)))["Reserved"]
    both = Node(reserved_resources=kept, reserved=old)

    assert (of_new["CPU"], of_new["MemoryMB"], of_new["DiskMB"]) == (100, 256, 1000)
    assert json.loads(encode_node(both))["Reserved"]["CPU"] == 7


@pytest.mark.parametrize(
    ("http_addr", "address"),
    [("a:1", "a"), ("[::1]:1", "::1"), ("::1", ""), ("a", ""), ("", ""), ("[::1]", "")],
)
@rows("L13")
def test_the_address_is_the_host_or_nothing(http_addr, address):
    assert json.loads(encode_stub(Node(http_addr=http_addr)))["Address"] == address


@pytest.mark.parametrize(
    "values", [[], [{}], [{"a": [], "b": "x\ny"}, 5, {"c": {"d": 1}}]]
)
def test_lists_are_as_json_writes_them(values):
    parts = [json.dumps(value, separators=(",", ":")).encode() for value in values]

    compact = join_list(parts)
    pretty = join_pretty_list([prettify_part(part) for part in parts])

    assert json.loads(compact) == values
    assert pretty == (json.dumps(values, indent=4) + "\n").encode()
    assert prettify(compact) == pretty
