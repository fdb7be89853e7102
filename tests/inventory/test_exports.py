"""Tests exporting nodes as a spreadsheet that can be registered again, and as an
Ansible inventory.
"""

import csv
import io
import json
import re
import subprocess
from pathlib import Path

import pytest
from hypothesis import given, settings, strategies as st

from nodestate.inventory.ansible import inventory_of
from nodestate.inventory.changes import KnownNode, change_for
from nodestate.inventory.exports import csv_of, sheet_fields, value_of
from nodestate.inventory.reading import read_machines

DATA = Path(__file__).parents[2] / ".data"
PIECES = [
    *"'\",;|=+-@#*(:. \t\r\n\ufeff\xa0aAé\u03080",
    *(
        "Name",
        "Address",
        "Datacenter",
        "VM",
        "IP",
        "Total",
        "N/A",
        "null",
        "007",
        "1.10",
    ),
    *("password", "192.0.2.1", "{{ x }}", "[web]", "'="),
]
letters = st.characters(codec="utf-8", min_codepoint=1)  # a file with a zero is refused
texts = st.lists(st.sampled_from(PIECES), max_size=3).map("".join) | st.text(
    letters, max_size=4
)
names = texts.map(lambda one: "".join(filter(str.isprintable, one)).strip() or "a")
entries = st.fixed_dictionaries(
    {
        "External": st.just(True),
        "Name": names,
        "Address": st.sampled_from(
            ["", "192.0.2.1", "::1", "na", "0.0.0.0", "1e5", "Address"]
        ),
        "Datacenter": names,
        "NodeClass": st.just("") | names,
        "NodePool": st.sampled_from(["default", "-a", "01"]),
        "TTL": st.sampled_from([0, 300 * 10**9, 1_500_000_000])
        | st.integers(10**9, 10**16),
        "Meta": st.dictionaries(texts, texts, max_size=3),
    }
)


@pytest.mark.slow
@pytest.mark.sweep
@settings(max_examples=300)
@given(st.lists(entries, min_size=1, max_size=4), st.sampled_from(",;\t"))
def test_export_and_import_change_nothing_and_no_cell_is_a_formula(nodes, separator):
    fields = sheet_fields(nodes)
    sheet = csv_of(fields, [[value_of(node, one) for one in fields] for node in nodes])
    saved_again = io.StringIO()
    csv.writer(saved_again, delimiter=separator).writerows(
        csv.reader(io.StringIO(sheet, ""))
    )

    for content in (sheet.encode(), saved_again.getvalue().encode("utf-16")):
        for node, machine in zip(
            nodes, read_machines(content, {}).machines, strict=True
        ):
            known = KnownNode.of(node)
            assert change_for(machine, known, {}).is_needless
            assert change_for(machine, None, {}).wanted == known.registered
    for row in csv.reader(io.StringIO(sheet, ""), delimiter=separator):
        assert not any(cell.lstrip(" ").startswith(tuple("=+-@")) for cell in row)


def test_csv_export_escapes_only_values_that_a_spreadsheet_would_change():
    values = ["web 1", "'s-Hertogenbosch", "10", None, "=1+1", "007", "22.10"]

    sheet = csv_of("abcdefg", [values])

    assert sheet == "a,b,c,d,e,f,g\nweb 1,'s-Hertogenbosch,10,,'=1+1,'007,'22.10"


def node(name, *, is_external=True, **meta):
    return {
        "ID": f"id-{name.encode().hex()}-{is_external}",
        "Name": name,
        "Address": "192.0.2.1",
        "Datacenter": "fra-1",
        "External": is_external,
        "Meta": meta or None,
    }


def groups_of(nodes, *group_by):
    inventory = inventory_of(nodes, group_by)
    return {name: one["hosts"] for name, one in inventory.items() if name != "_meta"}


def test_an_ansible_inventory_groups_by_role_imported_groups_and_chosen_fields():
    nodes = [node("a", role="web-app", rack="r1", groups="prod, db-1"), node("b")]

    assert groups_of(nodes, "Meta.rack", "Datacenter") == {
        **{name: ["a"] for name in ("role_web_app", "rack_r1", "prod", "db_1")},
        **{name: ["b"] for name in ("role_none", "rack_none")},
        "datacenter_fra_1": ["a", "b"],
    }


def test_ansible_variables_are_marked_unsafe_and_meta_keys_are_prefixed():
    inventory = inventory_of([node("a", ansible_user="{{ 6 * 7 }}")], [])

    assert inventory["_meta"]["hostvars"] == {
        "a": {
            "ansible_host": {"__ansible_unsafe": "192.0.2.1"},
            "node_name": {"__ansible_unsafe": "a"},
            "meta_ansible_user": {"__ansible_unsafe": "{{ 6 * 7 }}"},
        }
    }


ALIKE = [
    node("a", role="web-app", **{"x.y": "1", "x_y": "2"}),
    node("b", role="web_app"),
    node("c", role="web app"),
    node(
        "d",
        role="none",
        groups="role_web_app,all,ungrouped,_meta,localhost,1st,{{ x }}",
    ),
    node("e"),
]
MEAN_MORE = [
    "localhost",
    "all",
    "role_none",
    "127.0.0.1",
    "192.0.2.9",
    "a:22",
    "{{ x }}",
    "-a",
]


def test_distinct_values_stay_distinct_groups_and_variables():
    groups = groups_of(ALIKE)

    assert (groups["role_web_app"], groups["role_none"]) == (["b"], ["e"])
    assert sorted(map("".join, groups.values())) == [*"abcdddddddde"]
    assert all(re.fullmatch(r"[a-z_]\w*", name) for name in groups)
    assert not groups.keys() & {"all", "ungrouped", "localhost"}
    assert groups == groups_of(ALIKE[::-1])
    variables = inventory_of(ALIKE, [])["_meta"]["hostvars"]["a"]
    assert (len(variables), variables["meta_x_y"]) == (5, {"__ansible_unsafe": "2"})


def test_an_ambiguous_node_name_is_replaced_by_its_id_in_an_ansible_inventory():
    odd = [*map(node, [*MEAN_MORE, node("a")["ID"]]), node("a", is_external=False)]
    plain = [node("a"), node("192.0.2.1"), node("b", is_external=False)]

    hosts = groups_of([*odd, *plain])["role_none"]

    assert hosts == [*(one["ID"] for one in odd), "a", "192.0.2.1", "b"]


@pytest.mark.release
@pytest.mark.parametrize(
    "nodes", [[*ALIKE, *map(node, MEAN_MORE)], []], ids=["odd", "none"]
)
def test_ansible_reads_the_inventory_without_a_warning(tmp_path, nodes):
    program = DATA / "ansible/bin/ansible-inventory"
    if not program.exists():
        pytest.skip("needs Ansible: .ci/programs fetches it")
    script = tmp_path / "inventory"
    script.write_text(
        f"#!/bin/sh\ncat <<'END'\n{json.dumps(inventory_of(nodes, []))}\nEND\n"
    )
    script.chmod(0o755)

    ran = subprocess.run(
        [program, "-i", script, "--list"],
        env={
            "HOME": str(tmp_path),
            "LC_ALL": "C.UTF-8",
            "PATH": "/usr/bin:/bin",
            # Python's warnings are about Ansible's libraries. Ansible's own are still printed.
            "PYTHONWARNINGS": "ignore",
        },
        stdin=subprocess.DEVNULL,
        capture_output=True,
        check=True,
    )

    assert ran.stderr == b""
    listed = json.loads(ran.stdout)
    assert {
        name: one["hosts"] for name, one in listed.items() if "hosts" in one
    } == groups_of(nodes)
    if nodes:
        machines = read_machines(ran.stdout, {}).machines
        assert [one.fields["Address"] for one in machines] == ["192.0.2.1"] * len(nodes)
