"""Turn the text of a policy into rules.

A policy is accepted whole or not at all. Unknown keys and duplicate unlabelled blocks
are refused, so that a misspelt or shadowed deny cannot look accepted. Labelled blocks
may repeat; `permissions` merges them. Errors begin with Nomad's text and add the
position.
"""

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple, NewType

import msgspec

from nodestate.errors import RequestError
from nodestate.languages.hcl.tree import Array, Body, Item, Value
lazy from nodestate.languages.hcl.parser import parse_rules_text

Capability = NewType("Capability", str)

DENY: Final = Capability("deny")
READ: Final = "read"
WRITE: Final = "write"
SCALE: Final = "scale"
LIST: Final = "list"

LIST_JOBS: Final = Capability("list-jobs")
READ_JOB: Final = Capability("read-job")
SUBMIT_JOB: Final = Capability("submit-job")
ALLOC_NODE_EXEC: Final = Capability("alloc-node-exec")
ALLOC_LIFECYCLE: Final = Capability("alloc-lifecycle")
SENTINEL_OVERRIDE: Final = Capability("sentinel-override")
REGISTER_JOB: Final = Capability("register-job")
PARSE_JOB: Final = Capability("parse-job")
PLAN_JOB: Final = Capability("plan-job")
EVALUATE_JOB: Final = Capability("evaluate-job")
DEREGISTER_JOB: Final = Capability("deregister-job")
PURGE_JOB: Final = Capability("purge-job")
REVERT_JOB: Final = Capability("revert-job")
STABLE_JOB: Final = Capability("stable-job")
SCALE_JOB: Final = Capability("scale-job")
DISPATCH_JOB: Final = Capability("dispatch-job")
FORCE_PERIODIC_JOB: Final = Capability("force-periodic-job")
READ_JOB_SCALING: Final = Capability("read-job-scaling")
LIST_SCALING_POLICIES: Final = Capability("list-scaling-policies")
READ_SCALING_POLICY: Final = Capability("read-scaling-policy")
FAIL_DEPLOYMENT: Final = Capability("fail-deployment")
PAUSE_DEPLOYMENT: Final = Capability("pause-deployment")
PROMOTE_DEPLOYMENT: Final = Capability("promote-deployment")
UNBLOCK_DEPLOYMENT: Final = Capability("unblock-deployment")
SET_ALLOC_HEALTH_DEPLOYMENT: Final = Capability("set-alloc-health-deployment")
MOUNT_READONLY: Final = Capability("mount-readonly")
MOUNT_READWRITE: Final = Capability("mount-readwrite")
POOL_READ: Final = Capability("read")
POOL_WRITE: Final = Capability("write")
POOL_DELETE: Final = Capability("delete")
VARIABLE_LIST: Final = Capability("list")
VARIABLE_READ: Final = Capability("read")
VARIABLE_WRITE: Final = Capability("write")
VARIABLE_DESTROY: Final = Capability("destroy")
SNAPSHOT_SAVE: Final = Capability("snapshot-save")

LABEL_CHARACTERS_MAX: Final = 128
BLOCKS_MAX: Final = 512
"""The maximum number of blocks in one policy.

The time to match a name against globs grows with their number.
"""
_SHOWN_CHARACTERS_MAX: Final = 128
_LETTERS: Final = frozenset(
    "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-*"
)

_NOT_PARSED: Final = "Failed to parse ACL Policy: "
_BAD_KEYS: Final = "Invalid or duplicate policy keys: "


class Rule(msgspec.Struct, frozen=True):
    """One labelled block of a policy, such as `namespace "web" { … }`.

    `capabilities` includes those that the shorthand in `policy` stands for. `variables` holds a
    namespace's rules for variables, each labelled with a path.
    """

    label: str
    policy: str = ""
    capabilities: tuple[Capability, ...] = ()
    variables: tuple[Rule, ...] = ()


class Policy(msgspec.Struct, frozen=True, kw_only=True):
    """A parsed policy: the rules of its labelled blocks, and the levels of its other blocks.

    A level is a word such as `read` or `write`, or `None` if the policy lacks that block.
    """

    namespaces: tuple[Rule, ...] = ()
    host_volumes: tuple[Rule, ...] = ()
    node_pools: tuple[Rule, ...] = ()
    agent: str | None = None
    node: str | None = None
    operator: str | None = None
    quota: str | None = None
    plugin: str | None = None
    sentinel: str | None = None
    operator_capabilities: tuple[Capability, ...] = ()


NO_RULES: Final = Policy()


class _BlockKind(NamedTuple):
    """The labels, shorthands and capabilities that a kind of block allows."""

    noun: str
    letters: frozenset[str]
    shorthands: dict[str, tuple[Capability, ...]]
    capabilities: frozenset[str]


def _words(text: str) -> tuple[Capability, ...]:
    return tuple(map(Capability, text.split()))


_NAMESPACE_READ: Final = _words(
    "list-jobs parse-job read-job csi-list-volume csi-read-volume"
    " read-job-scaling list-scaling-policies read-scaling-policy"
)
_NAMESPACE_WRITE: Final = (
    *_NAMESPACE_READ,
    *_words(
        "scale-job submit-job dispatch-job read-logs read-fs alloc-exec"
        " alloc-lifecycle csi-mount-volume csi-write-volume submit-recommendation"
    ),
)
_SCALING: Final = _words(
    "list-scaling-policies read-scaling-policy read-job-scaling scale-job read-job"
)
DELETE_SERVICE: Final = Capability("delete-service-registration")
DEPLOYMENT_CHANGES: Final = _words(
    "fail-deployment pause-deployment promote-deployment unblock-deployment"
    " cancel-deployment set-alloc-health-deployment"
)
PARTS_OF_SUBMIT_JOB: Final = (
    *(REGISTER_JOB, PLAN_JOB, EVALUATE_JOB, DEREGISTER_JOB, PURGE_JOB),
    *DEPLOYMENT_CHANGES,
    DELETE_SERVICE,
    *_words(
        "revert-job stable-job tag-job-version force-periodic-job"
        " gc-allocation pause-allocation"
    ),
)
"""The finer capabilities of later Nomad versions, all implied by `submit-job`."""
CAPABILITIES_OF_1_6: Final = frozenset(
    {DENY, *_NAMESPACE_WRITE, ALLOC_NODE_EXEC, SENTINEL_OVERRIDE, "csi-register-plugin"}
)
"""The namespace capabilities that Nomad 1.6 knows."""
_NAMESPACE_CAPABILITIES: Final = frozenset(
    {
        *CAPABILITIES_OF_1_6,
        *PARTS_OF_SUBMIT_JOB,
        *_words("host-volume-create host-volume-register"),
        *_words("host-volume-read host-volume-write host-volume-delete"),
    }
)
_LABELLED: Final = {
    "namespace": _BlockKind(
        noun="namespace",
        letters=_LETTERS,
        shorthands={
            DENY: (DENY,),
            READ: _NAMESPACE_READ,
            WRITE: _NAMESPACE_WRITE,
            SCALE: _SCALING,
        },
        capabilities=_NAMESPACE_CAPABILITIES,
    ),
    "host_volume": _BlockKind(
        noun="host volume",
        letters=_LETTERS | {"_"},
        shorthands={
            DENY: (DENY,),
            READ: (MOUNT_READONLY,),
            WRITE: (MOUNT_READONLY, MOUNT_READWRITE),
        },
        capabilities=frozenset({DENY, MOUNT_READONLY, MOUNT_READWRITE}),
    ),
    "node_pool": _BlockKind(
        noun="node pool",
        letters=_LETTERS | {"_"},
        shorthands={
            DENY: (DENY,),
            READ: (POOL_READ,),
            WRITE: (POOL_DELETE, POOL_READ, POOL_WRITE),
        },
        capabilities=frozenset({DENY, POOL_READ, POOL_WRITE, POOL_DELETE}),
    ),
}
GRANTABLE: Final = {
    kind: tuple(map(Capability, sorted(block.capabilities - {DENY})))
    for kind, block in _LABELLED.items()
}
"""Every capability that a block with a label can grant, by the block's keyword."""
_READ_WRITE: Final = (DENY, READ, WRITE)
_LEVELS: Final = {
    "agent": _READ_WRITE,
    "node": _READ_WRITE,
    "operator": _READ_WRITE,
    "quota": _READ_WRITE,
    "plugin": (DENY, LIST, READ, WRITE),
    "sentinel": _READ_WRITE,
}
_LEVEL_CAPABILITIES: Final = {
    "operator": frozenset(
        {
            *(DENY, SNAPSHOT_SAVE),
            *_words("license-read keyring-read keyring-rotate keyring-delete"),
        }
    ),
    "sentinel": frozenset(
        {DENY, *_words("sentinel-read sentinel-submit sentinel-delete")}
    ),
}
_VARIABLE_CAPABILITIES: Final = frozenset(
    {DENY, VARIABLE_LIST, VARIABLE_READ, VARIABLE_WRITE, VARIABLE_DESTROY}
)


def parse_policy(rules: str, *, is_new: bool = False) -> Policy:
    """Parse a policy's rules, or raise `RequestError`.

    `is_new` is for a policy that is being written, and also checks the blocks that grant nothing in
    nodestate. A stored policy may be older than that check, and refusing it would lock out its
    tokens.
    """
    if rules == "":
        return NO_RULES
    try:
        body = parse_rules_text(rules)
    except RequestError as error:
        raise RequestError(f"{_NOT_PARSED}{error}") from error
    reader = _Reader(is_new=is_new)
    unknown = [item for item in body.items if not reader.take(item)]
    if reader.block_count == 0:
        raise RequestError(f"Invalid policy: {rules[:_SHOWN_CHARACTERS_MAX]}")
    if unknown:
        raise RequestError(_BAD_KEYS + _listed(unknown))
    return reader.policy()


class _Reader:
    """Collects the blocks of one policy."""

    def __init__(self, *, is_new: bool) -> None:
        self._is_new = is_new
        self.block_count = 0
        self._rules: dict[str, list[Rule]] = {kind: [] for kind in _LABELLED}
        self._levels: dict[str, str] = {}
        self._operator_capabilities: tuple[Capability, ...] = ()

    def policy(self) -> Policy:
        return Policy(
            namespaces=tuple(self._rules["namespace"]),
            host_volumes=tuple(self._rules["host_volume"]),
            node_pools=tuple(self._rules["node_pool"]),
            operator_capabilities=self._operator_capabilities,
            **self._levels,
        )

    def take(self, item: Item) -> bool:
        """Read a top-level item; return false if its key is unknown."""
        if item.key in _LABELLED:
            for body in _bodies(item):
                for labelled in body.items:
                    self._take_rules(item.key, labelled)
            return True
        if item.key in _LEVELS:
            for body in _bodies(item):
                self._count(item)
                self._take_level(item, body)
            return True
        return False

    def _count(self, item: Item) -> None:
        self.block_count += 1
        if self.block_count > BLOCKS_MAX:
            raise _parse_error(item, f"more than {BLOCKS_MAX} blocks, the most allowed")

    def _take_rules(self, kind: str, item: Item) -> None:
        noun, letters, shorthands, known, *_ = _LABELLED[kind]
        label, where = item.key, f"'{_shown(item.key)}' ({item.place})"
        if not isinstance(item.value, Body | Array):
            raise _parse_error(item, f"a {noun} has a name, and then a block")
        if not 0 < len(label) <= LABEL_CHARACTERS_MAX or not letters.issuperset(label):
            raise RequestError(f"Invalid {noun} name: {where}")
        for body in _bodies(item):
            self._count(item)
            keys = _keys_of(
                item, body, "policy", "capabilities",
                *(("variables",) if kind == "namespace" else ()),
            )  # fmt: skip
            policy = _text(keys.get("policy"))
            if policy and policy not in shorthands:
                raise RequestError(
                    f"Invalid {noun} policy: {where} has '{_shown(policy)}', "
                    f"expected {_one_of(shorthands)}"
                )
            listed = _capabilities(keys.get("capabilities"), noun, known)
            variables: tuple[Rule, ...] = ()
            if "variables" in keys:
                variables = tuple(_variables(keys["variables"]))
                if self._is_new and not variables:
                    raise RequestError(
                        "Invalid variable policy: no variable paths in namespace "
                        f"{label} ({keys['variables'].place})"
                    )
            capabilities = (*listed, *shorthands.get(policy, ()))
            self._rules[kind].append(Rule(label, policy, capabilities, variables))

    def _take_level(self, item: Item, body: Body) -> None:
        name = item.key
        if name in self._levels:
            raise RequestError(_BAD_KEYS + _listed([item]))
        extra = ("capabilities",) if name in _LEVEL_CAPABILITIES else ()
        keys = _keys_of(item, body, "policy", *extra)
        policy = _text(keys.get("policy"))
        if "capabilities" in keys:
            is_checked = self._is_new or name != "sentinel"
            known = _LEVEL_CAPABILITIES[name] if is_checked else None
            listed = _capabilities(keys["capabilities"], name, known)
            if name == "operator":
                self._operator_capabilities = listed
        if policy not in _LEVELS[name] and (policy or "capabilities" not in keys):
            raise RequestError(
                f"Invalid {name} policy: '{_shown(policy)}' ({item.place}), "
                f"expected {_one_of(_LEVELS[name])}"
            )
        self._levels[name] = policy


def _bodies(item: Item) -> Iterator[Body]:
    """Yield an item's blocks: its value, or each element if the value is an array."""
    values: tuple[Value, ...] = (item.value,)
    if isinstance(item.value, Array):
        values = item.value.values
    for value in values:
        if not isinstance(value, Body):
            raise _parse_error(item, f"{_shown(item.key)} is not a block")
        yield value


def _keys_of(block: Item, body: Body, *allowed: str) -> dict[str, Item]:
    """Return a block's items by key, refusing unknown and duplicate keys."""
    keys: dict[str, Item] = {}
    for item in body.items:
        if item.key not in allowed or item.key in keys:
            raise RequestError(
                f"{_BAD_KEYS}{_listed([item])} in {_shown(block.key)} ({block.place})"
            )
        keys[item.key] = item
    return keys


def _text(item: Item | None) -> str:
    if item is None:
        return ""
    if not isinstance(item.value, str):
        raise _parse_error(item, f"{_shown(item.key)} is not a string")
    return item.value


def _capabilities(
    item: Item | None, noun: str, known: frozenset[str] | None
) -> tuple[Capability, ...]:
    """Return the distinct capabilities listed; `known=None` accepts any."""
    if item is None:
        return ()
    if not isinstance(item.value, Array):
        raise _parse_error(item, f"{item.key} is not a list of strings")
    listed: dict[Capability, None] = {}
    for word in item.value.values:
        if not isinstance(word, str):
            raise _parse_error(item, f"{item.key} is not a list of strings")
        if known is not None and word not in known:
            raise RequestError(
                f"Invalid {noun} capability '{_shown(word)}': {item.place}"
            )
        listed[Capability(word)] = None
    return tuple(listed)


def _variables(item: Item) -> Iterator[Rule]:
    """Yield a rule for each `path` in a `variables` block."""
    for body in _bodies(item):
        for path in body.items:
            if path.key != "path":
                raise RequestError(_BAD_KEYS + _listed([path]))
            for paths in _bodies(path):
                for labelled in paths.items:
                    yield from _paths(labelled)


def _paths(labelled: Item) -> Iterator[Rule]:
    if not isinstance(labelled.value, Body | Array):
        raise _parse_error(labelled, "a path has a name, and then a block")
    for body in _bodies(labelled):
        keys = _keys_of(labelled, body, "capabilities")
        listed = _capabilities(
            keys.get("capabilities"), "variable", _VARIABLE_CAPABILITIES
        )
        if VARIABLE_READ in listed and VARIABLE_LIST not in listed:
            listed += (VARIABLE_LIST,)
        yield Rule(labelled.key, capabilities=listed)
        # Only a stored policy has a path that begins with a slash, which no variable's does. Its
        # deny closes what was meant. Its grant stays without effect: nobody may gain by an upgrade.
        if DENY in listed and labelled.key.startswith("/"):
            yield Rule(labelled.key.lstrip("/"), capabilities=(DENY,))


def _parse_error(item: Item, reason: str) -> RequestError:
    return RequestError(f"{_NOT_PARSED}{item.place}: {reason}")


def _listed(items: Iterable[Item]) -> str:
    shown = ", ".join(f"{_shown(item.key)} ({item.place})" for item in items)
    return shown[:1024]


def _one_of(words: Iterable[str]) -> str:
    *first, last = words
    return f"{', '.join(first)} or {last}"


def _shown(text: str) -> str:
    return text[:_SHOWN_CHARACTERS_MAX]
