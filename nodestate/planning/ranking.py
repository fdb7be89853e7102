"""Checks whether a node is feasible for a group, and scores the nodes that are.

As in Nomad, a node's final score is the mean of its partial scores. Only basic IEEE 754 operations
are used, and no C math library, so that every machine ranks alike. Scores are stored only to be
shown.
"""

from collections.abc import Callable, Generator, Hashable, Iterable, Iterator, Sequence
from functools import lru_cache, partial
from operator import attrgetter
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from nodestate.fsm.capacity import devices_on
from nodestate.jobspec.agent_support import (
    ROOT,
    agent_user,
    has_consul,
    is_nomad_agent,
    is_own_agent,
    runs_real_tasks,
    task_users,
    users_of,
    why_own_agent_fails,
    why_own_agent_refuses_payload,
    why_unsupported,
)
from nodestate.jobspec.constraints import (
    DISTINCT_HOSTS,
    DISTINCT_PROPERTY,
    WEIGHT_PER_STEP,
    Matcher,
    Reader,
    asks_distinct_hosts,
    target_reader,
)
from nodestate.jobspec.features import demands_of, features_of
from nodestate.jobspec.later_fields import WAIVED, later_demands
from nodestate.jobspec.placement_rules import implied_constraints
from nodestate.model.allocation import (
    MISSING_DRIVERS,
    AllocatedDevice,
    AllocatedPort,
    AllocatedResources,
    AllocatedShared,
    AllocatedTask,
    Allocation,
    AllocMetric,
    NodeScore,
    stored_devices,
    total_cpu,
    total_memory_mb,
)
from nodestate.model.avoidance import why_passed_over
from nodestate.model.conditions import (
    PASSING_REASONS,
)
from nodestate.model.job import Constraint, Job, Spread, TaskGroup, VolumeRequest
from nodestate.model.node import (
    DEFAULT_NETWORK,
    CpuResources,
    MemoryResources,
    NetworkResource,
    Node,
    NodeKey,
    Port,
)
from nodestate.model.text import parse_bool
from nodestate.model.totals import totals_of
from nodestate.planning.devices import DeviceNeeds, Offers
from nodestate.planning.occupancy import Occupancy, Tally
from nodestate.planning.ports import host_addresses

BINPACK: Final = "binpack"
ANTI_AFFINITY: Final = "job-anti-affinity"
PENALTY: Final = "node-reschedule-penalty"
AFFINITY: Final = "node-affinity"
SPREAD: Final = "allocation-spread"
DEVICES: Final = "devices"

CANDIDATES_KEPT_MAX: Final = 5
"""The number of nodes listed in an allocation's metrics."""
PENALTY_SCORE: Final = -1.0
SPREAD_SCORE_MIN: Final = -1.0
FIT_MAX: Final = 18.0
OTHER_VALUES: Final = "*"
"""The target of a spread that stands for every value without a target of its own."""
POWERS_KEPT_MAX: Final = 65_536
PACKINGS_KEPT_MAX: Final = 8_192
SPREAD_WEIGHT: Final = 4
CHECK_WEIGHT: Final = 4
"""The base cost of checking one node. `SPREAD_WEIGHT` is the base cost of scoring a spread. For the
unit, see `WEIGHT_PER_STEP`."""

_LN_10: Final = 2.302585092994046
_TERMS: Final = 28
"""How many terms of the exponential series give full precision for results up to 10."""


@lru_cache(maxsize=POWERS_KEPT_MAX)
def _power_of_ten(numerator: int, denominator: int) -> float:
    """Return 10 to the power of a fraction from 0 to 1, computed by the exponential series."""
    exponent = numerator / denominator * _LN_10
    value = 1.0
    for term in range(_TERMS, 0, -1):
        value = 1.0 + value * exponent / term
    return value


@lru_cache(maxsize=PACKINGS_KEPT_MAX)
def binpack(free_cpu: int, cpu: int, free_memory_mb: int, memory_mb: int) -> float:
    """Return the bin-packing score of a node, from 0 (empty) to 1 (full).

    `cpu` and `memory_mb` are the node's totals. A resource of which the node has none counts as
    full.
    """
    total = _power_of_ten(free_cpu, cpu) if cpu > 0 else 1.0
    total += _power_of_ten(free_memory_mb, memory_mb) if memory_mb > 0 else 1.0
    return min(max(20.0 - total, 0.0), FIT_MAX) / FIT_MAX


def anti_affinity(neighbour_count: int, group_count: int) -> float:
    """Return the penalty for a node that already runs allocations of the group."""
    return -(neighbour_count + 1) / (group_count or 1)


class Candidate(msgspec.Struct, gc=False):
    """A node that fits, with its partial scores; `total` is the mean of the scores that apply."""

    key: NodeKey
    total: float
    binpack: float = 0.0
    anti_affinity: float = 0.0
    affinity: float | None = None
    penalty: float = 0.0
    spread: float = 0.0
    devices: float | None = None
    listed: NodeScore | None = None
    """The scores as an allocation's metrics list them; set once the node is among the best."""

    def shown(self, *, is_system: bool, has_spreads: bool) -> dict[str, float]:
        """Return the partial scores by name, as an allocation's metrics show them."""
        shown = {BINPACK: self.binpack}
        if self.devices is not None:
            shown[DEVICES] = self.devices
        if is_system:
            return shown
        shown |= {
            ANTI_AFFINITY: self.anti_affinity,
            PENALTY: self.penalty,
            AFFINITY: self.affinity or 0.0,
        }
        if has_spreads:
            shown[SPREAD] = self.spread
        return shown


class Affinities:
    """The affinities of a group, its job and its tasks."""

    __slots__ = ("_weighed", "_weight_sum", "terms")

    def __init__(self, job: Job, group: TaskGroup) -> None:
        affinities = [*(job.affinities or ()), *(group.affinities or ())]
        for task in group.tasks:
            affinities += task.affinities or ()
        self.terms = tuple(affinities)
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
    """The lowest and the highest allocation count in a `Tally`; both are 0 if it is empty."""

    least: int = 0
    most: int = 0


SpreadValues = tuple[str | None, ...]
"""A node's attribute values, one for each spread."""


class SpreadScores(dict[SpreadValues, float]):
    """Maps a node's spread attribute values to its spread score, computed when first read.

    The scores hold for the current allocation counts. Between two such objects with the same
    `scale`, a score differs only if the counts of its own values differ.
    """

    __slots__ = ("boosts", "scale")

    def __init__(self) -> None:
        self.boosts: list[Callable[[str], float]] = []
        self.scale: list[Extent | float] = []

    def __missing__(self, values: SpreadValues) -> float:
        total = 0.0
        for boost, value in zip(self.boosts, values, strict=True):
            total += SPREAD_SCORE_MIN if value is None else boost(value)
        self[values] = total
        return total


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

    @property
    def terms(self) -> Hashable:
        """Return what `values_of` depends on."""
        return tuple((one.target, *one.percents) for one in self._spreads)

    def values_of(self, node: Node) -> SpreadValues:
        """Return the node's attribute value for each spread.

        In a spread with targets, every value that has no target becomes `OTHER_VALUES`.
        """
        values = []
        for _, read, _, percents in self._spreads:
            value = read(node)
            is_other = percents and value is not None and value not in percents
            values.append(OTHER_VALUES if is_other else value)
        return tuple(values)

    def scores(self, occupancy: Occupancy) -> Generator[None, None, SpreadScores]:
        """Return the scores for the current allocation counts."""
        scores = SpreadScores()
        weight = 0
        for spread in self._spreads:
            tally = occupancy.tally(spread.target, self._group_name)
            if spread.percents:
                shares, lowest = self._by_share(spread, tally)
                scores.boosts.append(shares.__getitem__)
                scores.scale.append(lowest)
            else:
                extent = extent_of(tally)
                scores.boosts.append(partial(_evenly, tally, extent))
                scores.scale.append(extent)
            weight += SPREAD_WEIGHT + len(spread.percents)
            if weight > WEIGHT_PER_STEP:
                weight = 0
                yield
        return scores

    def _by_share(
        self, spread: _Spread, tally: Tally
    ) -> tuple[dict[str, float], float]:
        """Score each value by how far it is below its share; also return the lowest score."""
        counts = {value: tally.get(value, 0) for value in spread.percents}
        counts[OTHER_VALUES] = 0
        counts[OTHER_VALUES] = tally.total - sum(counts.values())
        weight = spread.weight / max(self._weight_sum, 1)
        boosts: dict[str, float] = {}
        for value, percent in spread.percents.items():
            # In hundredths of an allocation, to stay among whole numbers.
            wanted = percent * self._group_count
            if wanted > 0:
                boosts[value] = (wanted - 100 * (counts[value] + 1)) / wanted * weight
        # A value without a share must not win because the others exceed theirs.
        lowest = min([SPREAD_SCORE_MIN, *boosts.values()])
        return dict.fromkeys(counts, lowest) | boosts, lowest


def _evenly(tally: Tally, extent: Extent, value: str) -> float:
    return even_boost(tally.get(value, 0), extent)


def _percents(spread: Spread) -> dict[str, int]:
    """Return a spread's target percentages by value; the rest of 100 goes to `OTHER_VALUES`."""
    percents = {each.value: each.percent for each in spread.spread_target or ()}
    total = sum(percents.values())
    if percents and total < 100:
        percents.setdefault(OTHER_VALUES, 100 - total)
    return percents


def extent_of(tally: Tally) -> Extent:
    counts = tally.frequencies
    return Extent(min(counts), max(counts)) if tally else Extent()


def even_boost(count: int, extent: Extent) -> float:
    """Return the score of a value with `count` allocations, in an even spread."""
    least, most = extent
    if not most:
        return 0.0
    if count != least:
        return (least - count) / least
    return SPREAD_SCORE_MIN if least == most else (most - least) / least


class Candidates:
    """The nodes that a search has found to fit; `limit` of them make a full sample.

    The first `set_aside_max` candidates with a score of 0 or less are set aside, and count only if
    there are too few others.
    """

    __slots__ = ("_set_aside_max", "found", "limit", "set_aside")

    def __init__(self, limit: int, *, set_aside_max: int = 0) -> None:
        self.limit = limit
        self._set_aside_max = set_aside_max
        self.found: list[Candidate] = []
        self.set_aside: list[Candidate] = []

    def add(self, candidate: Candidate) -> None:
        if candidate.total <= 0 and len(self.set_aside) < self._set_aside_max:
            self.set_aside.append(candidate)
        else:
            self.found.append(candidate)

    def remove(self, candidate: Candidate) -> None:
        self.found = [one for one in self.found if one is not candidate]
        self.set_aside = [one for one in self.set_aside if one is not candidate]

    def best_first(self) -> list[Candidate]:
        """Return the best few candidates, the best first; in a tie, the earlier candidate wins."""
        counted = self.found + self.set_aside[: self.limit - len(self.found)]
        counted.sort(key=_total_of, reverse=True)
        return counted[:CANDIDATES_KEPT_MAX]


_total_of: Final = attrgetter("total")


# Feasibility: whether a group may run on a node, capacity aside
#
# Feasibility is checked once per node record, and not cached by computed class: Nomad's hash of a
# map loses which value belongs to which key, so different nodes may share a class (for example
# `driver.docker` and `driver.exec` both on, or both off).

MISSING_VOLUMES: Final = "missing compatible host volumes"
MISSING_DEVICES: Final = "missing devices"
MISSING_NETWORK: Final = "missing network"
UINT64_DIGITS: Final = 20
PROPERTY_COUNT_DEFAULT: Final = 1

_DISTINCT: Final = frozenset({DISTINCT_HOSTS, DISTINCT_PROPERTY})


REASON_LENGTH_MAX: Final = 1024
"""The maximum length of the reason why a node is infeasible. Longer reasons are shortened: they
quote constraints of any size, and evaluations store them."""


class Requirement(NamedTuple):
    """A feasibility check, the reason shown if it fails, and its cost per node (`weight`).

    `terms` identifies what is checked. Two requirements with the same `reason` and `terms` must
    judge every node alike, because jobs share cached results.
    """

    reason: str
    is_met: Callable[[Node], bool]
    terms: Hashable
    weight: int = 1


NOT_ON_OWN_AGENT: Final = "unsupported on nodestate's agent: "
NOT_ON_THIS_AGENT: Final = "unsupported on the node's agent: "
MISSING_CONSUL: Final = "missing Consul, which other nodes of the job have"


def spares_running(reason: str) -> bool:
    """Say whether a refusal keeps only new allocations off a node, and lets running ones stay.

    The checks that give such a reason run last.
    """
    return reason.startswith(
        (NOT_ON_THIS_AGENT, NOT_ON_OWN_AGENT, MISSING_CONSUL, *PASSING_REASONS)
    )


def requirements_of(
    job: Job, group: TaskGroup, *, requires_consul: bool = False
) -> tuple[Requirement, ...]:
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
        *_later_requirements(job, group),
        *_own_agent_requirements(job, group),
        *([_CONSUL] if requires_consul else ()),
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
                each,
                is_met.weight,
            )


def _driver_requirements(group: TaskGroup) -> Iterator[Requirement]:
    names = tuple(sorted({task.driver for task in group.tasks}))
    if names:
        yield Requirement(
            MISSING_DRIVERS,
            lambda node: all(has_driver(node, each) for each in names),
            names,
        )


def has_driver(node: Node, name: str) -> bool:
    """Say whether the driver is usable; some agents report only an attribute."""
    driver = (node.drivers or {}).get(name)
    if driver is not None:
        return driver.detected and driver.healthy
    return bool(parse_bool((node.attributes or {}).get(f"driver.{name}", "")))


def _volume_requirements(group: TaskGroup) -> Iterator[Requirement]:
    requests = tuple((group.volumes or {}).values())
    if requests:
        yield Requirement(
            MISSING_VOLUMES,
            lambda node: all(has_volume(node, request) for request in requests),
            tuple((one.source, one.read_only) for one in requests),
        )


def has_volume(node: Node, request: VolumeRequest) -> bool:
    """Say whether the node has the host volume, and it is writable if the request needs that."""
    volume = (node.host_volumes or {}).get(request.source)
    if volume is None:
        return False
    return request.read_only or not volume.read_only


def _device_requirements(group: TaskGroup) -> Iterator[Requirement]:
    """Yield a check that the node has any device at all; `Conditions.check` matches the devices."""
    if any(task.resources.devices for task in group.tasks):
        yield Requirement(MISSING_DEVICES, lambda node: bool(devices_on(node)), None)


def _network_requirements(group: TaskGroup) -> Iterator[Requirement]:
    """Yield the checks for the group's network mode and host networks.

    A node that lists no networks passes all these checks.
    """
    if not group.networks:
        return
    network = group.networks[0]
    mode = network.mode or "host"
    yield Requirement(MISSING_NETWORK, partial(_has_mode, mode), mode)
    labels = {port.host_network: port.label for port in reversed(network.ports)}
    for name, label in sorted(labels.items()):
        reason = f'missing host network "{name}" for port "{label}"'
        yield Requirement(
            reason[:REASON_LENGTH_MAX],
            partial(_has_host_network, target_reader(name)),
            name,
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
            None,
        )
        return
    for implied in _constraint_requirements(implied_constraints(job, group)):
        is_met = partial(_is_met_by_agent, implied.is_met)
        yield implied._replace(is_met=is_met, terms=("of agents", implied.terms))


def _is_met_by_agent(is_met: Callable[[Node], bool], node: Node) -> bool:
    return not is_nomad_agent(node) or is_met(node)


_CONSUL: Final = Requirement(
    MISSING_CONSUL, partial(_is_met_by_agent, has_consul), None, has_consul.weight
)


def _later_requirements(job: Job, group: TaskGroup) -> Iterator[Requirement]:
    for feature, reason in later_demands(job, group).items():
        yield Requirement(NOT_ON_THIS_AGENT + reason, partial(_meets, feature), feature)


def _meets(feature: str, node: Node) -> bool:
    return not runs_real_tasks(node) or feature in features_of(node.attributes)


def _own_agent_requirements(job: Job, group: TaskGroup) -> Iterator[Requirement]:
    for task in group.tasks:
        reason = why_own_agent_fails(task)
        if not reason and job.dispatched:
            reason = why_own_agent_refuses_payload(task)
        if reason:
            text = f'{NOT_ON_OWN_AGENT}task "{task.name}": {reason}'
            yield Requirement(
                text[:REASON_LENGTH_MAX], lambda node: not is_own_agent(node), None
            )
            return
    for demand, name in demands_of(job, group).items():
        text = f'{NOT_ON_OWN_AGENT}task "{name}" has {demand.text}'
        is_met = partial(_has_feature, demand.feature)
        yield Requirement(text[:REASON_LENGTH_MAX], is_met, demand.feature)
    for name in sorted({task.kill_signal.upper() for task in group.tasks} - {""}):
        text = f'{NOT_ON_OWN_AGENT}its system has no signal "{name}"'
        yield Requirement(text[:REASON_LENGTH_MAX], partial(_knows_signal, name), name)
    for name in users_of(group):
        text = f'{NOT_ON_OWN_AGENT}the user "{name}" needs an agent that runs as root'
        text += " and allows the user (-allow-user)"
        yield Requirement(text[:REASON_LENGTH_MAX], partial(_can_be_user, name), name)


def _can_be_user(name: str, node: Node) -> bool:
    allowed = task_users(node.attributes) or [name]
    return agent_user(node) in (ROOT, name) and name in allowed


def _has_feature(name: str, node: Node) -> bool:
    return not is_own_agent(node) or name in features_of(node.attributes)


def _knows_signal(name: str, node: Node) -> bool:
    signals = (node.attributes or {}).get("os.signals")
    return not (signals and is_own_agent(node)) or name in signals.split(",")


class CheckedNode(msgspec.Struct, gc=False):
    """The result of checking one node record for a group, regardless of the node's usage.

    `refusal` says why the node is infeasible, and is `None` if it is feasible. `cpu`, `memory_mb`
    and `disk_mb` are the node's allocatable resources. `candidate` caches the scores of the last
    visit that found room, and is valid for a visit with the same `basis`.
    """

    node: Node
    refusal: str | None = None
    affinity: float | None = None
    values: SpreadValues = ()
    cpu: int = 0
    memory_mb: int = 0
    disk_mb: int = 0
    offers: Offers = ()
    basis: Hashable = None
    candidate: Candidate | None = None


class Conditions:
    """What a group asks of a node record: requirements, devices, affinities and spreads.

    Two objects with equal `terms` give the same result for every node, so results can be shared.
    """

    __slots__ = (
        "_requirements",
        "_spent",
        "_weight",
        "affinities",
        "devices",
        "spreads",
        "terms",
    )

    def __init__(
        self,
        job: Job,
        group: TaskGroup,
        *,
        requires_consul: bool = False,
        is_early: bool = False,
    ) -> None:
        needed = requirements_of(job, group, requires_consul=requires_consul)
        waived = WAIVED if is_early else ()
        self._requirements = tuple(one for one in needed if one.terms not in waived)
        self.devices = DeviceNeeds(group)
        self.affinities = Affinities(job, group)
        self.spreads = Spreads(job, group)
        required = tuple((one.reason, one.terms) for one in self._requirements)
        self.terms = (
            required,
            self.devices.requests,
            self.affinities.terms,
            self.spreads.terms,
        )
        self._weight = CHECK_WEIGHT + self.affinities.cost + len(self.spreads.targets)
        self._weight += sum(one.weight for one in self._requirements)
        self._spent = 0

    @property
    def is_choosy(self) -> bool:
        return self.affinities.is_asked or self.spreads.is_asked

    def check(
        self, node: Node, *, needs_offers: bool = True
    ) -> Generator[None, None, CheckedNode]:
        """Check one node for the group.

        Pass `needs_offers=False` for an allocation that already has its device instances: the
        node's devices are then not matched against the requests.
        """
        self._spent += self._weight
        if self._spent > WEIGHT_PER_STEP:
            self._spent = 0
            yield
        refusal = yield from refusal_of(self._requirements, node)
        offers: Offers | None = ()
        is_open = refusal is None or spares_running(refusal)
        if self.devices.requests and needs_offers and is_open:
            offers = yield from self.devices.offers_of(node)
        if offers is None:
            return CheckedNode(node, MISSING_DEVICES)
        refusal = refusal or why_passed_over(node)
        if refusal is not None:
            return CheckedNode(node, refusal)
        affinity = yield from self.affinities.score(node)
        values = self.spreads.values_of(node)
        totals = totals_of(node)
        cpu, memory_mb, disk_mb = totals.cpu, totals.memory_mb, totals.disk_mb
        return CheckedNode(
            node, None, affinity, values, cpu, memory_mb, disk_mb, offers
        )


# Constraints that depend on the job's other allocations


class _DistinctProperty(NamedTuple):
    target: str
    read: Reader
    count_max: int
    group_name: str | None
    """The group whose allocations count, or `None` if all the job's allocations count."""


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
        """Return the target and group name of each `distinct_property`, which needs a tally."""
        return tuple((each.target, each.group_name) for each in self._properties)

    def refusal(self, occupancy: Occupancy, key: NodeKey, node: Node) -> str | None:
        """Return which distinct constraint rules the node out now, or `None` if none does."""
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
    """Return how many allocations may share a property value; 0 if the text is not a number."""
    if not text:
        return PROPERTY_COUNT_DEFAULT
    digits = text.lstrip("0")
    is_number = digits.isascii() and digits.isdigit() and len(digits) <= UINT64_DIGITS
    return int(digits) if is_number else 0


Networks = dict[str | None, list[NetworkResource] | None]
"""Networks by task; those that the tasks share are under `None`."""
Cores = dict[str, CpuResources]
"""By task, the MHz of its cores, and which cores those are if the node pins tasks."""
Devices = dict[str, list[AllocatedDevice]]
"""Instances of devices, by task."""


class Needs:
    """Everything that one allocation of a group needs from a node: conditions and resources.

    `cores` has the number of whole cores by task. `cpu` is the total MHz for when no cores are
    reserved. `size` is a cache key: the node's fit and scores depend only on it, and on the node's
    record, usage and allocations of the group. `size` is `None` if they depend on more.
    """

    __slots__ = (
        "_is_oversubscribed",
        "conditions",
        "cores",
        "cpu",
        "disk_mb",
        "distinct",
        "group",
        "is_system",
        "memory_mb",
        "networks",
        "size",
        "static_ports",
        "tallied",
        "without_networks",
    )

    def __init__(
        self,
        job: Job,
        group: TaskGroup,
        *,
        is_oversubscribed: bool = False,
        requires_consul: bool = False,
        is_early: bool = False,
    ) -> None:
        self.group = group
        self.is_system = job.type.runs_on_every_node
        self._is_oversubscribed = is_oversubscribed
        self.conditions = Conditions(
            job, group, requires_consul=requires_consul, is_early=is_early
        )
        self.distinct = Distinct(job, group)
        self.disk_mb = group.ephemeral_disk.size_mb
        self.cores = {
            task.name: task.resources.cores
            for task in group.tasks
            if task.resources.cores > 0
        }
        self.networks = _asked_networks(group)
        self.static_ports = [
            port.value
            for ask in self.networks.values()
            for port in ask.reserved_ports or ()
        ]
        self.without_networks = self.resources({})
        self.cpu = total_cpu(self.without_networks)
        self.memory_mb = total_memory_mb(self.without_networks)
        self.tallied = (
            *self.distinct.tallied,
            *((target, group.name) for target in self.conditions.spreads.targets),
        )
        is_plain = not (
            self.cores
            or self.static_ports
            or self.distinct.is_asked
            or self.conditions.devices.requests
            or self.conditions.spreads.is_asked
        )
        size = self.cpu, self.memory_mb, self.disk_mb, group.count, self.is_system
        self.size = size if is_plain else None

    def resources(
        self,
        networks: Networks,
        ports: tuple[AllocatedPort, ...] | None = None,
        cores: Cores | None = None,
        devices: Devices | None = None,
    ) -> AllocatedResources:
        """Return the resources of one allocation that gets these networks, cores and devices."""
        tasks = {
            task.name: AllocatedTask(
                cpu=(cores or {}).get(task.name)
                or CpuResources(cpu_shares=task.resources.cpu),
                memory=MemoryResources(
                    memory_mb=task.resources.memory_mb,
                    memory_max_mb=task.resources.memory_max_mb
                    if self._is_oversubscribed
                    else 0,
                ),
                networks=networks.get(task.name),
                devices=stored_devices(devices.get(task.name)) if devices else None,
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
    """Return the group's first network and each task's first network; any others are ignored."""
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
Reasons = dict[tuple[str, str], int]
"""Numbers of nodes, by the reason why they were left out and by their class."""


class SearchRecord:
    """Counts the nodes that one search has filtered or exhausted, for its `AllocMetric`."""

    __slots__ = ("evaluated_count", "exhausted", "filtered")

    def __init__(self, refusals: Reasons | None = None) -> None:
        self.filtered: Reasons = dict(refusals or {})
        self.exhausted: Reasons = {}
        self.evaluated_count = sum(self.filtered.values())

    def filter(self, node: Node, reason: str) -> None:
        """Count a node on which the group may not run."""
        name = reason, node.node_class
        self.filtered[name] = self.filtered.get(name, 0) + 1

    def exhaust(self, node: Node, dimension: str) -> None:
        """Count a node that has too little of the resource `dimension`."""
        name = dimension, node.node_class
        self.exhausted[name] = self.exhausted.get(name, 0) + 1

    def metric(
        self, nodes_available: dict[str, int], scores: Sequence[NodeScore]
    ) -> AllocMetric:
        """Return the counts as an `AllocMetric`; `scores` are the best nodes', the best first."""
        by_constraint, class_filtered = _added_up(self.filtered)
        by_dimension, class_exhausted = _added_up(self.exhausted)
        return AllocMetric(
            nodes_evaluated=self.evaluated_count,
            nodes_filtered=sum(self.filtered.values()),
            nodes_available=nodes_available,
            nodes_in_pool=sum(nodes_available.values()),
            class_filtered=class_filtered,
            constraint_filtered=by_constraint,
            nodes_exhausted=sum(self.exhausted.values()),
            class_exhausted=class_exhausted,
            dimension_exhausted=by_dimension,
            score_meta_data=tuple(scores) or None,
        )


def _added_up(reasons: Reasons) -> tuple[Counts | None, Counts | None]:
    """Return the node counts by reason and by node class, each sorted, or `None` if it is empty."""
    if not reasons:
        return None, None
    by_reason: Counts = {}
    by_class: Counts = {}
    for (reason, node_class), count in sorted(reasons.items()):
        by_reason[reason] = by_reason.get(reason, 0) + count
        if node_class:
            by_class[node_class] = by_class.get(node_class, 0) + count
    return by_reason, dict(sorted(by_class.items())) or None
