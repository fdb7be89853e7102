"""Reads and writes Ansible's inventory in JSON.

The input is what `ansible-inventory --list` prints. The output is what an inventory script gives to
Ansible.

Of a host's variables, only the address is imported. The others may hold a vault's contents, which
Ansible may print, and every token with `node:read` can read a node's metadata.

Ansible evaluates `{{ }}` in an inventory, and obeys variables such as `ansible_ssh_common_args`. So
each exported value is marked as unsafe, which Ansible does not evaluate, and each metadata key gets
the prefix `meta_`. Otherwise whoever can name or tag a node could run commands on the machine where
Ansible runs.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from hashlib import sha256
from typing import Any, Final, NamedTuple

from nodestate.errors import TextError
from nodestate.inventory.exports import Entry, value_of
from nodestate.inventory.machines import ADDRESS, NAME, Machine, MachineList, some_of
from nodestate.inventory.sheets import check_size
from nodestate.model.decoding import value_at
from nodestate.model.text import quoted
from nodestate.wire.external_nodes import is_address

GROUPS: Final = "Meta.groups"
ROLE: Final = "Meta.role"
GROUPING_FIELDS: Final = (
    "Datacenter",
    "NodeClass",
    "NodePool",
    "Status",
    "SchedulingEligibility",
)

_UNSAFE: Final = "__ansible_unsafe"
_PORTS: Final = frozenset({"ansible_port", "ansible_ssh_port"})
_IMPLICIT: Final = frozenset({"all", "ungrouped"})
_RESERVED: Final = _IMPLICIT | {"_meta", "localhost", "127.0.0.1"}
"""Names that no exported host or group may have. A host called `localhost` would get the tasks that
a playbook means for the controller."""
_HOST: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]*")
_IPV4: Final = re.compile(r"\d+(\.\d+){3}")

# Reading


def is_inventory(document: Any) -> bool:
    if not isinstance(document, dict) or isinstance(value_at(document, NAME), str):
        return False
    return "hostvars" in _map(document, "_meta") or "children" in _map(document, "all")


def read_inventory(document: dict[str, Any], told: MachineList) -> None:
    """Add the hosts of an inventory to `told`."""
    variables = _map(_map(document, "_meta"), "hostvars")
    groups = _groups_by_host(document)
    told.remarks.append(
        "Name: Ansible's host; Address: ansible_host, ansible_ssh_host or the name; Meta: groups"
    )
    if split := [quoted(one) for one in document if "," in one]:
        told.warn(f"a comma makes several groups of {some_of(split)}")
    check_size(len(variables), 0, 0)
    with_port = [one for one in variables if _PORTS & _map(variables, one).keys()]
    with_port += [
        one for one in document if _PORTS & _map(_map(document, one), "vars").keys()
    ]
    if with_port:
        told.warn(
            f"ansible_port of {some_of([*map(quoted, with_port)])} is left out, so a probe or an "
            "exported inventory uses another port; Meta.probe_port sets that of the probe"
        )
    unusable = []
    # A host without variables is listed only in its groups, and not in `hostvars`.
    for name in dict.fromkeys([*groups, *variables]):
        own = _map(variables, name)
        fields = {NAME: name, GROUPS: ",".join(sorted(groups[name])) or None}
        address = _unwrapped(
            own.get("ansible_host") or own.get("ansible_ssh_host") or name
        )
        if isinstance(address, str) and is_address(address):
            fields[ADDRESS] = address
        else:
            unusable.append(quoted(name))
        told.machines.append(
            Machine(place=f"host {quoted(name)}", name=name, fields=fields)
        )
    if unusable:
        told.warn(
            f"the address of {some_of(unusable)} is left out: "
            "it is a template, is encrypted, or names no host"
        )


def _groups_by_host(document: dict[str, Any]) -> defaultdict[str, set[str]]:
    """Return each host's groups, including those that contain it through a child group."""
    names = [one for one in document if one != "_meta"]
    hosts = {group: _members(document, group, "hosts") for group in names}
    children = {group: _members(document, group, "children") for group in names}
    groups: defaultdict[str, set[str]] = defaultdict(set)
    steps = 0
    for group in names:
        named = {group} - _IMPLICIT
        reached = {group}
        waiting = [group]
        while waiting:
            inner = waiting.pop()
            steps += len(hosts[inner]) + len(children[inner])
            check_size(len(groups), 0, steps)
            for host in hosts[inner]:
                groups[host] |= named
            waiting += [
                one for one in children[inner] if one in hosts and one not in reached
            ]
            reached.update(children[inner])
    return groups


def _members(document: dict[str, Any], group: str, kind: str) -> list[str]:
    body = document[group]
    if not isinstance(body, dict):  # the short form of inventory scripts
        body = {"hosts": body}
    members = body.get(kind) or []
    if isinstance(members, list):
        names = [*map(_unwrapped, members)]
        if all(isinstance(one, str) for one in names):
            return names
    raise TextError(
        f"the {kind} of the group {quoted(group)} are no list of names: "
        "register the output of 'ansible-inventory --list'"
    )


def _map(document: dict[str, Any], key: str) -> dict[str, Any]:
    value = document.get(key)
    return value if isinstance(value, dict) else {}


def _unwrapped(value: Any) -> Any:
    return value.get(_UNSAFE) if isinstance(value, dict) else value


# Writing


class _Label(NamedTuple):
    """The node field and value that an exported group or variable is named after.

    `value` is `None` for the group of the nodes that lack the field. For a variable, `field` is
    `Meta` and `value` is the metadata key.
    """

    field: str
    value: str | None
    is_imported: bool = False

    @property
    def wanted_name(self) -> str:
        value = "none" if self.value is None else self.value
        if self.is_imported:
            return value
        return f"{self.field.partition('.')[2] or self.field.lower()}_{value}"


def inventory_of(nodes: Sequence[Entry], group_by: Sequence[str]) -> dict[str, Any]:
    """Return what an inventory script prints for nodes, all of which have an address."""
    members: defaultdict[_Label, list[str]] = defaultdict(list)
    for node in nodes:
        labels = {_Label(field, value_of(node, field)) for field in (ROLE, *group_by)}
        imported = map(str.strip, (value_of(node, GROUPS) or "").split(","))
        labels |= {_Label(GROUPS, one, is_imported=True) for one in imported if one}
        for label in labels:
            members[label].append(node["ID"])
    groups = _distinct_names(members)
    keys = {key for node in nodes for key in node["Meta"] or ()}
    names = _distinct_names([_Label("Meta", key) for key in keys])
    variables = {label.value: name for label, name in names.items()}
    hosts = _host_names(nodes, groups.values())

    hostvars = {}
    for node in nodes:
        texts = {"ansible_host": node[ADDRESS], "node_name": node[NAME]}
        texts |= {variables[key]: text for key, text in (node["Meta"] or {}).items()}
        hostvars[hosts[node["ID"]]] = {
            key: {_UNSAFE: text} for key, text in texts.items()
        }
    inventory: dict[str, Any] = {"_meta": {"hostvars": hostvars}}
    for label in sorted(groups, key=groups.__getitem__):
        inventory[groups[label]] = {"hosts": [hosts[one] for one in members[label]]}
    return inventory


def _distinct_names(labels: Collection[_Label]) -> dict[_Label, str]:
    """Give each label a name that Ansible accepts, and no two labels the same name.

    `web_app` and `web-app` would both become `web_app`. The first needs no change, and keeps its
    name. The other gets a hash of its label as a suffix: unlike a counter, the hash does not depend
    on the rest of the fleet.
    """
    claims: defaultdict[str, list[_Label]] = defaultdict(list)
    for label in labels:
        name = re.sub("[^A-Za-z0-9]", "_", label.wanted_name)
        if name in _RESERVED or name[0].isdigit() or name.startswith("__ansible"):
            name = f"group_{name}"
        claims[name].append(label)
    names = {}
    taken = set(claims)
    for name, rivals in sorted(claims.items()):
        rivals.sort(
            key=lambda one: (
                one.field != ROLE,
                one.is_imported,
                one.value is not None,
                one,
            )
        )
        exact = [one for one in rivals if one.wanted_name == name or len(rivals) == 1]
        for label in rivals:
            own = name
            if label not in exact[:1]:
                own += "_" + sha256(ascii(tuple(label)).encode()).hexdigest()[:8]
                while own in taken:
                    own += "_"
                taken.add(own)
            names[label] = own
    return names


def _host_names(nodes: Sequence[Entry], groups: Collection[str]) -> Mapping[str, str]:
    """Return the host name for each node id: the node's name, or its id if the name is unusable.

    A name is unusable if it is no plain host name, or if it also means something else, such as a
    group or another node.
    """
    taken = {*_RESERVED, *groups, *(node["ID"] for node in nodes)}
    counts = Counter(node[NAME] for node in nodes)
    hosts = {}
    for node in nodes:
        name = node[NAME]
        # No two external nodes share a name. If an agent's node has the same name, the external
        # node keeps it.
        is_own = node["External"] or counts[name] == 1
        is_other_address = _IPV4.fullmatch(name) and name != node[ADDRESS]
        is_usable = _HOST.fullmatch(name) and name not in taken and not is_other_address
        hosts[node["ID"]] = name if is_own and is_usable else node["ID"]
    return hosts
