"""Caches facts about the nodes between evaluations: which are ready, and which suit a group.

Nothing has to be invalidated. Records are immutable, so a result is reused while the node's record
is the same object, or the table has the same index. An empty `FleetCache` gives the same answers
as a filled one, and evaluations at different indexes may use one `FleetCache` in turns.
"""

from bisect import bisect_left, insort
from collections.abc import Callable, Hashable, Mapping, Sequence
from itertools import chain, compress, islice
from operator import is_not
from typing import Final, NamedTuple

from nodestate.fsm.state import ALLOCATIONS, NODES, State
from nodestate.jobspec.agent_support import has_consul
from nodestate.jobspec.constraints import target_reader
from nodestate.model.allocation import AllocMetric
from nodestate.model.job import Job
from nodestate.model.node import ELIGIBLE, Node, NodeKey, NodeStatus
from nodestate.model.steps import RUN_RECORDS, STEP_RECORDS, Steps, filtered
from nodestate.planning.guard import UNGUARDED, Guard, of_node
from nodestate.planning.randomness import NodeOrder, shuffled
from nodestate.planning.ranking import CheckedNode, Conditions, Reasons, SpreadValues

READY_KEPT_MAX: Final = 16
"""How many lists of ready nodes are cached; there is one per pool and set of datacenters."""
TARGETS_KEPT_MAX: Final = 16
SURVEYS_KEPT_MAX: Final = 64
FAILURES_KEPT_MAX: Final = 64
CHECKS_KEPT_MAX: Final = 100_000
"""How many node checks all surveys together cache; each has about 300 bytes, or 700 with scores."""


def is_ready(node: Node) -> bool:
    """Say whether new work may be placed on the node."""
    return node.status is NodeStatus.READY and is_open(node)


def is_open(node: Node) -> bool:
    """Say whether the node takes new work whenever its status is `ready`."""
    return (
        node.scheduling_eligibility == ELIGIBLE
        and not node.is_draining
        and not node.external
    )


class _Version[L: Hashable, T](NamedTuple):
    nodes_index: int
    nodes: Mapping[NodeKey, Node]
    labels: dict[NodeKey, L]
    keys: dict[L, list[NodeKey]]
    summary: T


class _Partition[L: Hashable, T]:
    """Groups the nodes by a computed label, and after a change relabels only the changed nodes.

    Nodes with the label `None` are left out. `summarize` gets each label with its sorted node keys,
    in the order of the labels' first keys. A `_Version` is never changed once returned, because
    plans may still be reading it.
    """

    def __init__(
        self,
        label_of: Callable[[NodeKey, Node], Steps[L | None]],
        summarize: Callable[[list[tuple[L, list[NodeKey]]]], Steps[T]],
    ) -> None:
        self._label_of = label_of
        self._summarize = summarize
        self._latest: _Version[L, T] | None = None

    def at(self, state: State, guard: Guard) -> Steps[_Version[L, T]]:
        index, old = state.table_index(NODES), self._latest
        if old is not None and old.nodes_index == index:
            return old
        nodes = state.ordinary_nodes.copy()
        labels, keys = (old.labels, old.keys) if old else ({}, {})
        moved: list[tuple[NodeKey, L | None]] = []
        changed = state.ordinary_keys
        if old is not None:
            changed = yield from _changed_keys(old.nodes, nodes)
        for number, key in enumerate(changed, 1):
            node = nodes.get(key)
            try:
                label = None if node is None else (yield from self._label_of(key, node))
            except Exception as error:  # noqa: BLE001  the other nodes must stay usable
                guard.blame(of_node(key), error)
                label = None
            if label != labels.get(key):
                moved.append((key, label))
            if not number % STEP_RECORDS:
                yield
        if old is None or moved:
            labels, keys = labels.copy(), keys.copy()
            yield from _move(labels, keys, moved)
            in_order = sorted(keys.items(), key=lambda item: item[1][0])
            summary = yield from self._summarize(in_order)
        else:
            summary = old.summary
        version = _Version(index, nodes, labels, keys, summary)
        if self._latest is None or self._latest.nodes_index < index:
            self._latest = version
        return version


def _changed_keys(
    old: Mapping[NodeKey, Node], new: Mapping[NodeKey, Node]
) -> Steps[list[NodeKey]]:
    """Return the keys of new, changed and removed nodes, without a Python call per node."""
    changed: list[NodeKey] = []
    keys = iter(new)
    are_changed = map(is_not, new.values(), map(old.get, new), strict=True)
    for start in range(0, len(new), RUN_RECORDS):
        if start:
            yield
        changed += compress(islice(keys, RUN_RECORDS), are_changed)
    added = yield from filtered(lambda key: key not in old, changed)
    if len(old) + len(added) > len(new):
        removed = yield from filtered(lambda key: key not in new, list(old))
        changed += sorted(removed)
    return changed


def _move[L: Hashable](
    labels: dict[NodeKey, L],
    keys: dict[L, list[NodeKey]],
    moved: list[tuple[NodeKey, L | None]],
) -> Steps[None]:
    """Give nodes their new labels; a list of keys is copied before its first change."""
    copies: dict[L, list[NodeKey]] = {}

    def own(label: L) -> list[NodeKey]:
        if label not in copies:
            copies[label] = keys[label] = list(keys.get(label, ()))
        return copies[label]

    for number, (key, label) in enumerate(moved, 1):
        if key in labels:
            members = own(labels.pop(key))
            del members[bisect_left(members, key)]
        if label is not None:
            labels[key] = label
            insort(own(label), key)
        if not number % STEP_RECORDS:
            yield
    for label, members in copies.items():
        if not members:
            del keys[label]


class Ready(NamedTuple):
    """The nodes that are ready, sorted by key, and how many there are by datacenter."""

    keys: Sequence[NodeKey]
    by_datacenter: dict[str, int]


def _ready_nodes(job: Job) -> _Partition[str, Ready]:
    def datacenter_of(_: NodeKey, node: Node) -> Steps[str | None]:
        yield from ()
        return node.datacenter if job.is_for(node) and is_ready(node) else None

    def summarize(found: list[tuple[str, list[NodeKey]]]) -> Steps[Ready]:
        yield
        counts = {name: 0 for name in job.datacenters if "*" not in name}
        counts.update((name, len(keys)) for name, keys in found)
        return Ready(sorted(chain.from_iterable(keys for _, keys in found)), counts)

    return _Partition(datacenter_of, summarize)


def _with_consul(job: Job) -> _Partition[bool, bool]:
    def label_of(_: NodeKey, node: Node) -> Steps[bool | None]:
        yield from ()
        return (job.is_for(node) and has_consul(node)) or None

    def summarize(found: list[tuple[bool, list[NodeKey]]]) -> Steps[bool]:
        yield
        return bool(found)

    return _Partition(label_of, summarize)


def _by_value(target: str) -> _Partition[str, None]:
    read = target_reader(target)

    def value_of(_: NodeKey, node: Node) -> Steps[str | None]:
        yield from ()
        return read(node)

    def summarize(_: object) -> Steps[None]:
        yield

    return _Partition(value_of, summarize)


class Cohort(NamedTuple):
    """A set of feasible nodes with the same affinity score and the same spread values."""

    keys: Sequence[NodeKey]
    affinity: float | None = None
    values: SpreadValues = ()


class Findings(NamedTuple):
    """The result of checking all ready nodes for a group.

    `cohorts` has the feasible nodes by affinity score, and `refusals` counts the other nodes by
    reason and node class.
    """

    cohorts: dict[float | None, list[Cohort]]
    refusals: Reasons


class _Standing(NamedTuple):
    refusal: tuple[str, str] | None
    affinity: float | None = None
    values: SpreadValues = ()


class Survey:
    """Caches how the nodes of a job's pool and datacenters meet one set of `Conditions`.

    All groups with equal conditions share a survey. An entry of `checks` is valid only for the node
    record that it contains; for any other record, call `check`.
    """

    def __init__(self, job: Job, conditions: Conditions) -> None:
        self.checks: dict[NodeKey, CheckedNode] = {}
        self._job = job
        self._conditions = conditions
        self._partition = _Partition(self._standing_of, _findings_of)
        self._failures: dict[Hashable, AllocMetric] = {}
        self._failed_at = (-1, -1)
        self._samples: dict[Hashable, list[NodeKey]] = {}
        self._sampled_at = -1

    def check(self, key: NodeKey, node: Node) -> Steps[CheckedNode]:
        check = self.checks.get(key)
        if check is None or check.node is not node:
            check = self.checks[key] = yield from self._conditions.check(node)
        return check

    def findings(self, state: State, guard: Guard = UNGUARDED) -> Steps[Findings]:
        """Check all ready nodes; the result is shared, so do not change it."""
        return (yield from self._partition.at(state, guard)).summary

    def failures(self, state: State) -> dict[Hashable, AllocMetric]:
        """Return the cached metrics of failed searches in this state, by allocation size.

        The caller adds its own failures to the result. The cache pays off when a full fleet gains
        room for one allocation: all blocked evaluations run, and all but one fail alike.
        """
        indexes = state.table_index(NODES), state.table_index(ALLOCATIONS)
        if indexes != self._failed_at or len(self._failures) >= FAILURES_KEPT_MAX:
            self._failed_at, self._failures = indexes, {}
        return self._failures

    def samples(self, state: State) -> dict[Hashable, list[NodeKey]]:
        """Return the cached results of searches that depend only on this state's nodes.

        The caller adds its own results, of which there are only a few kinds.
        """
        if (index := state.table_index(NODES)) != self._sampled_at:
            self._sampled_at, self._samples = index, {}
        return self._samples

    def _standing_of(self, key: NodeKey, node: Node) -> Steps[_Standing | None]:
        if not (self._job.is_for(node) and is_ready(node)):
            return None
        check = yield from self.check(key, node)
        if check.refusal is not None:
            return _Standing((check.refusal, node.node_class))
        return _Standing(None, check.affinity, check.values)


def _findings_of(found: list[tuple[_Standing, list[NodeKey]]]) -> Steps[Findings]:
    findings = Findings({}, {})
    for number, ((refusal, affinity, values), keys) in enumerate(found, 1):
        if refusal is not None:
            findings.refusals[refusal] = len(keys)
        else:
            cohorts = findings.cohorts.setdefault(affinity, [])
            cohorts.append(Cohort(keys, affinity, values))
        if not number % STEP_RECORDS:
            yield
    return findings


class FleetCache:
    """One scheduler's cache of facts about the nodes; the least recently used entries are dropped.

    If checking a node raises an exception, `guard` gets the error, and searches skip the node.
    `acl_enabled` is the server's setting, on which it depends whether Nomad's agents copy disks.
    """

    def __init__(
        self,
        guard: Guard = UNGUARDED,
        node_order: NodeOrder = shuffled,
        *,
        acl_enabled: bool | None = None,
    ) -> None:
        self._acl_enabled = acl_enabled
        self.guard = guard
        self.node_order = node_order
        self._ready: dict[Hashable, _Partition[str, Ready]] = {}
        self._consul: dict[Hashable, _Partition[bool, bool]] = {}
        self._values: dict[Hashable, _Partition[str, None]] = {}
        self._surveys: dict[Hashable, Survey] = {}

    def has_acls(self, state: State) -> bool:
        return state.has_tokens if self._acl_enabled is None else self._acl_enabled

    def ready(self, state: State, job: Job) -> Steps[Ready]:
        """Return the job's ready nodes; the result is shared, so do not change it."""
        place = job.node_pool, job.datacenters
        found = _used(self._ready, place, lambda: _ready_nodes(job), READY_KEPT_MAX)
        return (yield from found.at(state, self.guard)).summary

    def has_consul(self, state: State, job: Job) -> Steps[bool]:
        """Say whether any node of the job's pool and datacenters has Consul, ready or not."""
        place = job.node_pool, job.datacenters
        found = _used(self._consul, place, lambda: _with_consul(job), READY_KEPT_MAX)
        return (yield from found.at(state, self.guard)).summary

    def values(self, state: State, target: str) -> Steps[Mapping[NodeKey, str]]:
        """Return the value of a target such as `${meta.rack}` on every node that has one.

        Nodes that are not ready are included.
        """
        found = _used(self._values, target, lambda: _by_value(target), TARGETS_KEPT_MAX)
        return (yield from found.at(state, self.guard)).labels

    def survey(self, job: Job, conditions: Conditions) -> Survey:
        surveys = self._surveys
        check_count = sum(len(one.checks) for one in surveys.values())
        while check_count > CHECKS_KEPT_MAX:
            check_count -= len(surveys.pop(next(iter(surveys))).checks)
        name = job.node_pool, job.datacenters, conditions.terms
        return _used(surveys, name, lambda: Survey(job, conditions), SURVEYS_KEPT_MAX)


def _used[T](
    kept: dict[Hashable, T], name: Hashable, make: Callable[[], T], size: int
) -> T:
    """Return an entry of the LRU cache `kept`, calling `make` if the entry is missing.

    If the cache then has more than `size` entries, the least recently used one is dropped.
    """
    found = kept[name] = kept.pop(name) if name in kept else make()
    if len(kept) > size:
        del kept[next(iter(kept))]
    return found
