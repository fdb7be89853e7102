"""Feasibility and scoring of nodes for a group; the final score is a mean, as in Nomad.

Only basic IEEE 754 operations are used, no C math library, so that every machine ranks
alike. Scores are stored only to be shown.
"""

from bisect import insort_right
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from functools import lru_cache, partial
from typing import Final, NamedTuple

from msgspec.structs import replace

from nodestate.fsm.capacity import Room
from nodestate.jobspec.agent_support import is_nomad_agent, why_unsupported
from nodestate.jobspec.constraints import (
    DISTINCT_HOSTS,
    DISTINCT_PROPERTY,
    WEIGHT_PER_STEP,
    Matcher,
    Reader,
    asks_distinct_hosts,
    target_reader,
)
from nodestate.jobspec.placement_rules import implied_constraints
from nodestate.model.allocation import (
    AllocatedPort,
    AllocatedResources,
    AllocatedShared,
    AllocatedTask,
    Allocation,
    AllocMetric,
    NodeScore,
    total_cpu,
    total_memory_mb,
)
from nodestate.model.job import (
    Constraint,
    Job,
    Spread,
    TaskGroup,
    VolumeRequest,
)
from nodestate.model.node import (
    DEFAULT_NETWORK,
    CpuResources,
    MemoryResources,
    NetworkResource,
    Node,
    NodeKey,
    Port,
)
from nodestate.planning.occupancy import Occupancy, Tally, host_addresses

BINPACK: Final = "binpack"
ANTI_AFFINITY: Final = "job-anti-affinity"
PENALTY: Final = "node-reschedule-penalty"
AFFINITY: Final = "node-affinity"
SPREAD: Final = "allocation-spread"

CANDIDATES_KEPT_MAX: Final = 5
"""The number of nodes listed in an allocation's metrics."""
PENALTY_SCORE: Final = -1.0
SPREAD_SCORE_MIN: Final = -1.0
FIT_MAX: Final = 18.0
OTHER_VALUES: Final = "*"
"""The target of a spread that stands for every value without a target of its own."""
POWERS_KEPT_MAX: Final = 65_536

_LN_10: Final = 2.302585092994046
_TERMS: Final = 28
"""Terms of the series that give full precision up to 10**1."""


@lru_cache(maxsize=POWERS_KEPT_MAX)
def _power_of_ten(numerator: int, denominator: int) -> float:
    """Return 10 to the power of a fraction from 0 to 1: the exponential series."""
    exponent = numerator / denominator * _LN_10
    value = 1.0
    for term in range(_TERMS, 0, -1):
        value = 1.0 + value * exponent / term
    return value


def binpack(room: Room, cpu: int, memory_mb: int) -> float:
    """Return how full the node would be, from 0 to 1; the request must fit.

    A resource of which the node has none counts as full.
    """
    totals = room.totals
    total = 0.0
    for free, whole in (
        (room.free_cpu - cpu, totals.cpu),
        (room.free_memory_mb - memory_mb, totals.memory_mb),
    ):
        total += _power_of_ten(free, whole) if whole > 0 else 1.0
    return min(max(20.0 - total, 0.0), FIT_MAX) / FIT_MAX


def anti_affinity(neighbour_count: int, group_count: int) -> float:
    """Return the penalty for a node that already runs allocations of the group."""
    return -(neighbour_count + 1) / max(group_count, 1)


class Score(NamedTuple):
    """The parts of a node's score; `None` for those that do not apply."""

    binpack: float
    anti_affinity: float | None = None
    affinity: float | None = None
    penalty: float | None = None
    spread: float | None = None

    def added_up(self) -> tuple[float, int]:
        """Return the sum of the parts that there are, and their number."""
        total, count = 0.0, 0
        for part in self:  # not sum(), which rounds by Python's version
            if part is not None:
                total += part
                count += 1
        return total, count

    def shown(self, *, is_system: bool, has_spreads: bool) -> dict[str, float]:
        """Return the parts by their names, as a metrics object shows them."""
        if is_system:
            return {BINPACK: self.binpack}
        shown = {
            BINPACK: self.binpack,
            ANTI_AFFINITY: self.anti_affinity or 0.0,
            PENALTY: self.penalty or 0.0,
            AFFINITY: self.affinity or 0.0,
        }
        if has_spreads:
            shown[SPREAD] = self.spread or 0.0
        return shown


class Affinities:
    """The affinities of a group, its job and its tasks."""

    __slots__ = ("_weighed", "_weight_sum")

    def __init__(self, job: Job, group: TaskGroup) -> None:
        affinities = [*(job.affinities or ()), *(group.affinities or ())]
        for task in group.tasks:
            affinities += task.affinities or ()
        self._weighed = [
            (Matcher(each.l_target, each.operand, each.r_target), each.weight)
            for each in affinities
        ]
        self._weight_sum = sum(abs(each.weight) for each in affinities)

    @property
    def is_asked(self) -> bool:
        return bool(self._weighed)

    @property
    def cost(self) -> int:
        """Return the cost of checking one node."""
        return sum(is_met.weight for is_met, _ in self._weighed)

    def score(self, node: Node) -> Generator[None, None, float | None]:
        """Return the affinity score from -1 to 1, `None` if there are no affinities.

        A score of 0 counts in the mean too: otherwise a node that matches a weak affinity
        would rank below one that matches none.
        """
        if not self._weight_sum:
            return None
        liked = cost = 0
        for is_met, weight in self._weighed:
            cost += is_met.weight
            if cost > WEIGHT_PER_STEP:
                cost = is_met.weight
                yield
            if is_met(node):
                liked += weight
        return liked / self._weight_sum


class _Spread(NamedTuple):
    target: str
    read: Reader
    weight: int
    percents: dict[str, int]


class Extent(NamedTuple):
    """The lowest and highest count in a tally; 0 if it is empty."""

    least: int = 0
    most: int = 0


SpreadScore = Callable[[tuple[str | None, ...]], float]
"""Scores a node by its attribute values, one for each spread."""


class Spreads:
    """The spreads of a group and its job."""

    __slots__ = ("_group_count", "_group_name", "_spreads", "_weight_sum")

    def __init__(self, job: Job, group: TaskGroup) -> None:
        spreads = (*(group.spreads or ()), *(job.spreads or ()))
        self._spreads = [
            _Spread(
                each.attribute,
                target_reader(each.attribute),
                each.weight,
                _percents(each),
            )
            for each in spreads
        ]
        self._weight_sum = sum(each.weight for each in spreads)
        self._group_name = group.name
        self._group_count = group.count

    @property
    def is_asked(self) -> bool:
        return bool(self._spreads)

    @property
    def targets(self) -> tuple[str, ...]:
        """Return the attribute of each spread."""
        return tuple(spread.target for spread in self._spreads)

    def values_of(self, node: Node) -> tuple[str | None, ...]:
        """Return the node's value for each spread."""
        return tuple(spread.read(node) for spread in self._spreads)

    def scorer(self, occupancy: Occupancy) -> Generator[None, None, SpreadScore]:
        """Return a caching score function for the current allocation counts."""
        boosts: list[Callable[[str], float]] = []
        for spread in self._spreads:
            # Go through a tally once, not for each value: there may be one for each node.
            tally = occupancy.tally(spread.target, self._group_name)
            boosts.append(
                self._by_share(spread, tally) if spread.percents else _evenly(tally)
            )
            yield
        known: dict[tuple[str | None, ...], float] = {}

        def score(values: tuple[str | None, ...]) -> float:
            total = known.get(values)
            if total is None:
                total = 0.0
                for boost, value in zip(boosts, values, strict=True):
                    total += SPREAD_SCORE_MIN if value is None else boost(value)
                known[values] = total
            return total

        return score

    def _by_share(self, spread: _Spread, tally: Tally) -> Callable[[str], float]:
        """Score a value by what it lacks of its share; values without a target share one."""
        counts = dict.fromkeys((*spread.percents, OTHER_VALUES), 0)
        for value, count in tally.items():
            counts[value if value in counts else OTHER_VALUES] += count
        weight = spread.weight / max(self._weight_sum, 1)
        boosts: dict[str, float] = {}
        for value, percent in spread.percents.items():
            # In hundredths of an allocation, to stay among whole numbers.
            wanted = percent * self._group_count
            if wanted > 0:
                boosts[value] = (wanted - 100 * (counts[value] + 1)) / wanted * weight
        # A value without a share must not win because the others exceed theirs.
        lowest = min([SPREAD_SCORE_MIN, *boosts.values()])
        return lambda value: boosts.get(
            value if value in counts else OTHER_VALUES, lowest
        )


def _evenly(tally: Tally) -> Callable[[str], float]:
    extent = extent_of(tally)
    return lambda value: even_boost(tally.get(value, 0), extent)


def _percents(spread: Spread) -> dict[str, int]:
    """Return the targets of a spread; what they leave of 100 is for all other values."""
    percents = {each.value: each.percent for each in spread.spread_target or ()}
    total = sum(percents.values())
    if percents and total < 100:
        percents.setdefault(OTHER_VALUES, 100 - total)
    return percents


def extent_of(tally: Tally) -> Extent:
    counts = tally.values()
    return Extent(min(counts), max(counts)) if tally else Extent()


def even_boost(count: int, extent: Extent) -> float:
    """Return the score of a value with `count` allocations, in an even spread."""
    least, most = extent
    if not most:
        return 0.0
    if count != least:
        return (least - count) / least
    return SPREAD_SCORE_MIN if least == most else (most - least) / least


class Candidate(NamedTuple):
    """A node that fits, its scores, and their mean."""

    key: NodeKey
    score: Score
    total: float


class Candidates:
    """The best few of the first `limit` nodes that fit.

    The first `set_aside_max` with a score of 0 or less count only if there are too few
    others.
    """

    __slots__ = ("_best", "_found_count", "_limit", "_set_aside", "_set_aside_max")

    def __init__(self, limit: int, *, set_aside_max: int) -> None:
        self._limit = limit
        self._set_aside_max = set_aside_max
        self._set_aside: list[Candidate] = []
        self._best: list[Candidate] = []
        self._found_count = 0

    def wants(self, total: float) -> bool:
        """Count a node with this score; say whether to pass it to `keep`."""
        if total <= 0 and len(self._set_aside) < self._set_aside_max:
            return True
        self._found_count += 1
        best = self._best
        return len(best) < CANDIDATES_KEPT_MAX or total > best[-1].total

    def keep(self, candidate: Candidate) -> None:
        """Keep a candidate that `wants` accepted."""
        if candidate.total <= 0 and len(self._set_aside) < self._set_aside_max:
            self._set_aside.append(candidate)
        else:
            self._insert(candidate)

    def _insert(self, candidate: Candidate) -> None:
        insort_right(self._best, candidate, key=lambda each: -each.total)
        del self._best[CANDIDATES_KEPT_MAX:]

    @property
    def is_full(self) -> bool:
        return self._found_count >= self._limit

    def best_first(self) -> list[Candidate]:
        """Return the best candidates; ties go to the one seen first."""
        missing = max(self._limit - self._found_count, 0)
        for candidate in self._set_aside[:missing]:
            self._insert(candidate)
        self._found_count += len(self._set_aside[:missing])
        self._set_aside = []
        return self._best


# Feasibility: whether a group may run on a node, capacity aside
#
# It is checked once per node and evaluation, and not cached by computed class: Nomad's hash
# of a map loses which value belongs to which key, so different nodes may share a class (for
# example `driver.docker` and `driver.exec` both on, or both off).

MISSING_DRIVERS: Final = "missing drivers"
MISSING_VOLUMES: Final = "missing compatible host volumes"
MISSING_DEVICES: Final = "missing devices"
MISSING_NETWORK: Final = "missing network"
UINT64_DIGITS: Final = 20
PROPERTY_COUNT_DEFAULT: Final = 1

_TRUE_TEXTS: Final = frozenset({"1", "t", "T", "TRUE", "true", "True"})
_DISTINCT: Final = frozenset({DISTINCT_HOSTS, DISTINCT_PROPERTY})


REASON_LENGTH_MAX: Final = 1024
"""Reasons quote constraints, which may be huge, and are stored in evaluations."""


class Requirement(NamedTuple):
    """A feasibility check, the reason shown if it fails, and its cost per node."""

    reason: str
    is_met: Callable[[Node], bool]
    weight: int = 1


def requirements_of(job: Job, group: TaskGroup) -> tuple[Requirement, ...]:
    """Return the group's feasibility checks, in the order they are run."""
    return (
        *_constraint_requirements(job.constraints),
        *_driver_requirements(group),
        *_constraint_requirements(group.constraints),
        *(
            requirement
            for task in group.tasks
            for requirement in _constraint_requirements(task.constraints)
        ),
        *_volume_requirements(group),
        *_device_requirements(group),
        *_network_requirements(group),
        *_agent_requirements(job, group),
    )


def refusal_of(
    requirements: Iterable[Requirement], node: Node
) -> Generator[None, None, str | None]:
    """Return the reason of the first failed check, `None` if the node is feasible."""
    weight = 0
    for requirement in requirements:
        weight += requirement.weight
        if weight > WEIGHT_PER_STEP:
            weight = requirement.weight
            yield
        if not requirement.is_met(node):
            return requirement.reason
    return None


def _constraint_requirements(
    constraints: tuple[Constraint, ...] | None,
) -> Iterator[Requirement]:
    for each in constraints or ():
        if each.operand not in _DISTINCT:
            text = f"{each.l_target} {each.operand} {each.r_target}"
            is_met = Matcher(each.l_target, each.operand, each.r_target)
            yield Requirement(
                text
                if len(text) <= REASON_LENGTH_MAX
                else text[:REASON_LENGTH_MAX] + "...",
                is_met,
                is_met.weight,
            )


def _driver_requirements(group: TaskGroup) -> Iterator[Requirement]:
    names = sorted({task.driver for task in group.tasks})
    if names:
        yield Requirement(
            MISSING_DRIVERS, lambda node: all(has_driver(node, each) for each in names)
        )


def has_driver(node: Node, name: str) -> bool:
    """Say whether the driver is usable; some agents report only an attribute."""
    driver = (node.drivers or {}).get(name)
    if driver is not None:
        return driver.detected and driver.healthy
    return (node.attributes or {}).get(f"driver.{name}") in _TRUE_TEXTS


def _volume_requirements(group: TaskGroup) -> Iterator[Requirement]:
    requests = tuple((group.volumes or {}).values())
    if requests:
        yield Requirement(
            MISSING_VOLUMES,
            lambda node: all(has_volume(node, request) for request in requests),
        )


def has_volume(node: Node, request: VolumeRequest) -> bool:
    """Say whether the node offers the volume, to be written to if that is asked."""
    volume = (node.host_volumes or {}).get(request.source)
    if volume is None:
        return False
    return request.read_only or not volume.read_only


def _device_requirements(group: TaskGroup) -> Iterator[Requirement]:
    """Fail every node if the group needs devices, which are not supported."""
    if any(task.resources.devices for task in group.tasks):
        yield Requirement(MISSING_DEVICES, lambda _: False)


def _network_requirements(group: TaskGroup) -> Iterator[Requirement]:
    """Yield the mode and the host networks; a node that lists none passes for any."""
    if not group.networks:
        return
    network = group.networks[0]
    yield Requirement(MISSING_NETWORK, partial(_has_mode, network.mode or "host"))
    labels = {port.host_network: port.label for port in reversed(network.ports)}
    for name, label in sorted(labels.items()):
        reason = f'missing host network "{name}" for port "{label}"'
        yield Requirement(
            reason[:REASON_LENGTH_MAX], partial(_has_host_network, target_reader(name))
        )


def _has_mode(mode: str, node: Node) -> bool:
    modes = [one.mode or "host" for one in node.node_networks]
    return not modes or mode in modes or mode == "none"


def _has_host_network(read_name: Reader, node: Node) -> bool:
    return not node.node_networks or read_name(node) in host_addresses(node)


def _agent_requirements(job: Job, group: TaskGroup) -> Iterator[Requirement]:
    reason = why_unsupported(job, group)
    if reason:
        yield Requirement(
            f"unsupported on Nomad agents: {reason}",
            lambda node: not is_nomad_agent(node),
        )
        return
    for implied in _constraint_requirements(implied_constraints(job, group)):
        yield implied._replace(is_met=partial(_is_met_by_agent, implied.is_met))


def _is_met_by_agent(is_met: Callable[[Node], bool], node: Node) -> bool:
    return not is_nomad_agent(node) or is_met(node)


# Constraints that depend on the job's other allocations


class _DistinctProperty(NamedTuple):
    target: str
    read: Reader
    count_max: int
    group_name: str | None
    """Whose allocations count: the group's, or all of the job's."""


class Distinct:
    """Checks `distinct_hosts` and `distinct_property`."""

    __slots__ = ("_group_name", "_is_alone_in_group", "_is_alone_in_job", "_properties")

    def __init__(self, job: Job, group: TaskGroup) -> None:
        of_job, of_group = job.constraints or (), group.constraints or ()
        self._group_name = group.name
        # In a system job the first group would keep the others off every node.
        may_be_alone = not job.type.runs_on_every_node
        self._is_alone_in_job = may_be_alone and asks_distinct_hosts(of_job)
        self._is_alone_in_group = may_be_alone and asks_distinct_hosts(of_group)
        self._properties = (
            *_distinct_properties(of_job, None),
            *_distinct_properties(of_group, group.name),
        )

    @property
    def is_asked(self) -> bool:
        return (
            self._is_alone_in_job or self._is_alone_in_group or bool(self._properties)
        )

    @property
    def tallied(self) -> tuple[tuple[str, str | None], ...]:
        """Return the properties whose values are counted, and for which group."""
        return tuple((each.target, each.group_name) for each in self._properties)

    def refusal(self, occupancy: Occupancy, key: NodeKey, node: Node) -> str | None:
        """Return why the node is ruled out as things stand, `None` if it is not."""
        if self._is_alone_in_job and occupancy.count_on(key):
            return DISTINCT_HOSTS
        if self._is_alone_in_group and occupancy.count_on(key, self._group_name):
            return DISTINCT_HOSTS
        for each in self._properties:
            value = each.read(node)
            if value is None:
                return f'missing property "{each.target}"'
            count = occupancy.tally(each.target, each.group_name).get(value, 0)
            if count >= each.count_max:
                return (
                    f"distinct_property: {each.target}={value} used by {count} allocs"
                )
        return None


def _distinct_properties(
    constraints: Iterable[Constraint], group_name: str | None
) -> Iterator[_DistinctProperty]:
    for each in constraints:
        if each.operand == DISTINCT_PROPERTY:
            count_max = _count_max(each.r_target)
            read = target_reader(each.l_target)
            yield _DistinctProperty(each.l_target, read, count_max, group_name)


def _count_max(text: str) -> int:
    """Return how many may share a value; none may if the text is no number."""
    if not text:
        return PROPERTY_COUNT_DEFAULT
    digits = text.lstrip("0")
    is_number = digits.isascii() and digits.isdigit() and len(digits) <= UINT64_DIGITS
    return int(digits) if is_number else 0


Networks = dict[str | None, list[NetworkResource] | None]
"""Networks by task; those that the tasks share are under `None`."""


class Needs:
    """A group's requirements, resources and preferences.

    The costs per node are `check_weight` once, `network_weight` for each capacity check,
    and `neighbour_weight` for each visit.
    """

    __slots__ = (
        "affinities",
        "check_weight",
        "cpu",
        "disk_mb",
        "distinct",
        "group",
        "is_system",
        "memory_mb",
        "neighbour_weight",
        "network_weight",
        "networks",
        "requirements",
        "spreads",
        "tallied",
        "without_networks",
    )

    def __init__(self, job: Job, group: TaskGroup) -> None:
        self.group = group
        self.is_system = job.type.runs_on_every_node
        self.requirements = requirements_of(job, group)
        self.distinct = Distinct(job, group)
        self.affinities = Affinities(job, group)
        self.spreads = Spreads(job, group)
        self.disk_mb = group.ephemeral_disk.size_mb
        self.networks = _asked_networks(group)
        self.without_networks = self.resources({})
        self.cpu = total_cpu(self.without_networks)
        self.memory_mb = total_memory_mb(self.without_networks)
        self.tallied = (
            *self.distinct.tallied,
            *((target, group.name) for target in self.spreads.targets),
        )
        required_weight = sum(each.weight for each in self.requirements)
        self.check_weight = required_weight + self.affinities.cost
        self.network_weight = sum(
            len(group.tasks) + len(ask.ports) for ask in self.networks.values()
        )
        self.neighbour_weight = len(self.tallied)

    @property
    def is_choosy(self) -> bool:
        """Say whether it has affinities or spreads, for which all nodes are scored."""
        return self.affinities.is_asked or self.spreads.is_asked

    def resources(
        self, networks: Networks, ports: tuple[AllocatedPort, ...] | None = None
    ) -> AllocatedResources:
        """Return what an allocation of the group has when it is given these networks."""
        tasks = {
            task.name: AllocatedTask(
                cpu=CpuResources(cpu_shares=task.resources.cpu),
                memory=MemoryResources(memory_mb=task.resources.memory_mb),
                networks=networks.get(task.name),
            )
            for task in self.group.tasks
        }
        shared = AllocatedShared(
            networks=networks.get(None), disk_mb=self.disk_mb, ports=ports or None
        )
        lifecycles = {task.name: task.lifecycle for task in self.group.tasks}
        return AllocatedResources(
            tasks=tasks,
            shared=shared,
            task_lifecycles=lifecycles if any(lifecycles.values()) else None,
        )


def _asked_networks(group: TaskGroup) -> dict[str | None, NetworkResource]:
    """Return the first network of the group, then that of each task: others are ignored."""
    asked: dict[str | None, NetworkResource] = {}
    if group.networks:
        asked[None] = group.networks[0]
    for task in group.tasks:
        if task.resources.networks:
            # As in Nomad, only the group's ports can choose a host network.
            network = task.resources.networks[0]
            asked[task.name] = replace(
                network,
                reserved_ports=_on_default_network(network.reserved_ports),
                dynamic_ports=_on_default_network(network.dynamic_ports),
            )
    return asked


def _on_default_network(ports: list[Port] | None) -> list[Port] | None:
    return ports and [replace(port, host_network=DEFAULT_NETWORK) for port in ports]


def networks_of(allocation: Allocation) -> Networks:
    resources = allocation.allocated_resources
    networks: Networks = {None: resources.shared.networks}
    networks |= {name: task.networks for name, task in resources.tasks.items()}
    return networks


# The record of a search: why nodes were left out, as `AllocMetric` shows it.

Counts = dict[str, int]


class SearchRecord:
    """Gathers the `AllocMetric` of one search."""

    __slots__ = (
        "_class_exhausted",
        "_class_filtered",
        "_constraint_filtered",
        "_dimension_exhausted",
        "_exhausted_count",
        "_filtered_count",
        "evaluated_count",
    )

    def __init__(self) -> None:
        self.evaluated_count = 0
        self._filtered_count = 0
        self._exhausted_count = 0
        self._class_filtered: Counts = {}
        self._constraint_filtered: Counts = {}
        self._class_exhausted: Counts = {}
        self._dimension_exhausted: Counts = {}

    def filter(self, node: Node, reason: str) -> None:
        """Count a node on which the group may not run."""
        self._filtered_count += 1
        _count(self._constraint_filtered, reason)
        if node.node_class:
            _count(self._class_filtered, node.node_class)

    def exhaust(self, node: Node, dimension: str) -> None:
        """Count a node that has too little of something."""
        self._exhausted_count += 1
        _count(self._dimension_exhausted, dimension)
        if node.node_class:
            _count(self._class_exhausted, node.node_class)

    def metric(
        self, nodes_available: dict[str, int], scores: Sequence[NodeScore]
    ) -> AllocMetric:
        """Return the record; `scores` are the best nodes', the best one first."""
        return AllocMetric(
            nodes_evaluated=self.evaluated_count,
            nodes_filtered=self._filtered_count,
            nodes_available=nodes_available,
            nodes_in_pool=sum(nodes_available.values()),
            class_filtered=_or_none(self._class_filtered),
            constraint_filtered=_or_none(self._constraint_filtered),
            nodes_exhausted=self._exhausted_count,
            class_exhausted=_or_none(self._class_exhausted),
            dimension_exhausted=_or_none(self._dimension_exhausted),
            score_meta_data=tuple(scores) or None,
        )


def _count(counts: Counts, name: str) -> None:
    counts[name] = counts.get(name, 0) + 1


def _or_none(counts: Counts) -> Counts | None:
    """Return them sorted by name, so that the record is the same in every process."""
    return dict(sorted(counts.items())) or None
