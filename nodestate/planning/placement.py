"""Choosing nodes for the groups of one job, in one evaluation.

A `NodeSelector` works on a state that does not change. Call `prepare` first, `stop` for each
allocation that the plan stops, and `choose` for each placement. The same state, job, seed
and calls give the same nodes and ports on every machine.
"""

from collections.abc import Generator, Sequence, Set as AbstractSet
from contextlib import AbstractContextManager
from typing import Final, NamedTuple

from nodestate.fsm.capacity import Claim, Room, by_address, claim_of, fits_once_stopped
from nodestate.fsm.state import NODES, State
from nodestate.jobspec.constraints import WEIGHT_PER_STEP
from nodestate.model.allocation import (
    AllocatedResources,
    Allocation,
    AllocMetric,
    NodeScore,
)
from nodestate.model.job import Job, JobType, TaskGroup
from nodestate.model.node import ELIGIBLE, NetworkResource, Node, NodeKey, NodeStatus
from nodestate.model.settings import SPREAD
from nodestate.planning.occupancy import (
    Occupancy,
    SeededRandom,
    Walk,
    allocated_ports,
    assign_network,
)
from nodestate.planning.ranking import (
    PENALTY_SCORE,
    Candidate,
    Candidates,
    Needs,
    Networks,
    Score,
    SearchRecord,
    SpreadScore,
    anti_affinity,
    binpack,
    networks_of,
    refusal_of,
)
from nodestate.planning.steps import Steps

KNOWN_NODE_WEIGHT: Final = 1
MEASURED_NODE_WEIGHT: Final = 16
"""The cost of visiting a node with and without a cached fit."""


class Selected(NamedTuple):
    """A chosen node, and the resources allocated on it."""

    key: NodeKey
    node: Node
    score: float
    resources: AllocatedResources


class Choice(NamedTuple):
    """The result of a search: a node or none, and the metrics."""

    selected: Selected | None
    metrics: AllocMetric

    @property
    def is_filtered(self) -> bool:
        """Say whether the search failed on feasibility alone, with no node exhausted."""
        return self.selected is None and not self.metrics.nodes_exhausted


class Fit(NamedTuple):
    """How a group fits on a node; valid until the node's usage changes.

    `refusal` says why the node is infeasible, and `dimension` which resource is exhausted.
    Without either, `total` is the sum of `part_count` scores.
    """

    refusal: str | None = None
    dimension: str | None = None
    score: Score = Score(0.0)
    total: float = 0.0
    part_count: int = 1
    networks: Networks | None = None
    spread_values: tuple[str | None, ...] = ()


class NodeCheck(NamedTuple):
    """The part of a fit that is independent of usage: feasibility and affinity."""

    refusal: str | None
    affinity: float | None = None


class PlacementContext(NamedTuple):
    """What all searches of one evaluation share."""

    state: State
    occupancy: Occupancy
    rng: SeededRandom
    nodes_available: dict[str, int]


class Fits:
    """How one group fits on each node; measured when first needed, and after a change."""

    __slots__ = ("_context", "_is_spread", "checks", "known", "needs")

    def __init__(self, context: PlacementContext, needs: Needs) -> None:
        self.needs = needs
        self.known: dict[NodeKey, Fit] = {}
        self._context = context
        self.checks: dict[NodeKey, NodeCheck] = {}
        self._is_spread = context.state.scheduler.scheduler_algorithm == SPREAD
        context.occupancy.forgets_in(self.known)

    def check(self, key: NodeKey) -> Generator[None, None, int]:
        """Check and cache a node's feasibility and affinity; return the cost."""
        needs, node = self.needs, self._context.state.nodes[key]
        affinity = None
        refusal = yield from refusal_of(needs.requirements, node)
        if refusal is None and not needs.is_system:
            affinity = yield from needs.affinities.score(node)
        self.checks[key] = NodeCheck(refusal, affinity)
        return needs.check_weight

    def forget(self, key: NodeKey) -> None:
        self.checks.pop(key, None)
        self.known.pop(key, None)

    def forget_all(self) -> None:
        self.checks.clear()
        self.known.clear()

    def measure(self, key: NodeKey, node: Node) -> Fit:
        """Compute and cache the fit; `check` the node first."""
        check = self.checks[key]
        if check.refusal is not None:
            fit = Fit(refusal=check.refusal)
        else:
            fit = self._measure_room(key, node, check)
        self.known[key] = fit
        return fit

    def _measure_room(self, key: NodeKey, node: Node, check: NodeCheck) -> Fit:
        needs = self.needs
        room = self._context.occupancy.room(key)
        dimension = room.shortfall_of(needs.cpu, needs.memory_mb, needs.disk_mb)
        if not self._context.occupancy.holds_ports:
            dimension = dimension or room.shortfall()
        if dimension is not None:
            return Fit(dimension=dimension)
        rng = self._context.rng
        networks = assign_networks(room, needs, rng) if needs.networks else None
        if isinstance(networks, str):
            return Fit(dimension=networks)
        score = self._score(key, room, check)
        total, part_count = score.added_up()
        values = needs.spreads.values_of(node)
        return Fit(None, None, score, total, part_count, networks, values)

    def _score(self, key: NodeKey, room: Room, check: NodeCheck) -> Score:
        needs = self.needs
        packing = binpack(room, needs.cpu, needs.memory_mb)
        if self._is_spread:
            packing = 1.0 - packing
        if needs.is_system:
            return Score(packing)
        count = self._context.occupancy.count_on(key, needs.group.name)
        return Score(
            packing,
            anti_affinity=anti_affinity(count, needs.group.count) if count else None,
            affinity=check.affinity,
        )


def assign_networks(room: Room, needs: Needs, rng: SeededRandom) -> Networks | str:
    """Return the networks that the group gets, or why it cannot have them.

    Each is assigned with those before it taken; afterwards the room is as it was.
    """
    given: dict[str | None, NetworkResource] = {}
    taken: list[NetworkResource] = []
    reason = None
    for owner, ask in needs.networks.items():
        assigned = assign_network(room, ask, rng)
        if isinstance(assigned, str):
            reason = assigned
            break
        given[owner] = assigned
        if len(given) < len(needs.networks):
            parts = by_address(assigned, allocated_ports(room.node, assigned))
            room.add(Claim(networks=tuple(parts)))
            taken += parts
    room.remove(Claim(networks=tuple(taken)))
    if reason is not None:
        return reason
    return {owner: [network] for owner, network in given.items()}


class NodeSearch:
    """A search for one more node for a group."""

    __slots__ = (
        "_context",
        "_distinct",
        "_fits",
        "_penalised",
        "_record",
        "_spread_score",
        "candidates",
    )

    def __init__(
        self,
        context: PlacementContext,
        fits: Fits,
        candidates: Candidates,
        penalised: AbstractSet[NodeKey] = frozenset(),
    ) -> None:
        self._context = context
        self._fits = fits
        self._penalised = penalised
        self._record = SearchRecord()
        needs = fits.needs
        self._spread_score: SpreadScore | None = None
        self._distinct = needs.distinct if needs.distinct.is_asked else None
        self.candidates = candidates

    def prepare(self) -> Generator[None, None, None]:
        """Compute the group's current spread; call once, first."""
        needs = self._fits.needs
        if needs.spreads.is_asked and not needs.is_system:
            scorer = needs.spreads.scorer(self._context.occupancy)
            self._spread_score = yield from scorer

    def evaluate(self, key: NodeKey) -> int:
        """Filter or score a node that was checked; return the cost."""
        node = self._context.state.nodes[key]
        needs = self._fits.needs
        weight = KNOWN_NODE_WEIGHT
        fit = self._fits.known.get(key)
        if fit is None:
            fit = self._fits.measure(key, node)
            weight = MEASURED_NODE_WEIGHT + needs.network_weight
        self._record.evaluated_count += 1
        refusal = fit.refusal
        if refusal is None and self._distinct is not None:
            refusal = self._distinct.refusal(self._context.occupancy, key, node)
        if refusal is not None:
            self._record.filter(node, refusal)
        elif fit.dimension is not None:
            self._record.exhaust(node, fit.dimension)
        else:
            self._weigh(key, fit)
        return weight + needs.neighbour_weight

    def _weigh(self, key: NodeKey, fit: Fit) -> None:
        """Add reschedule penalty and spread to the score, and offer the candidate."""
        total, part_count = fit.total, fit.part_count
        penalty = spread = None
        if key in self._penalised:
            penalty = PENALTY_SCORE
            total += penalty
            part_count += 1
        if self._spread_score is not None:
            spread = self._spread_score(fit.spread_values)
            total += spread
            part_count += 1
        total /= part_count
        if self.candidates.wants(total):
            score = fit.score
            if penalty is not None or spread is not None:
                score = score._replace(penalty=penalty, spread=spread)
            self.candidates.keep(Candidate(key, score, total))

    def settle(self) -> Choice:
        """Take the best candidate, if there is one, and count it as placed."""
        ranked = self.candidates.best_first()
        metrics = self._record.metric(
            self._context.nodes_available,
            [self._shown(candidate) for candidate in ranked],
        )
        if not ranked:
            return Choice(None, metrics)
        return Choice(self._take(ranked[0]), metrics)

    def _take(self, candidate: Candidate) -> Selected:
        key = candidate.key
        node, needs = self._context.state.nodes[key], self._fits.needs
        networks = self._fits.known[key].networks
        resources = needs.without_networks
        if networks is not None:
            shared = networks.get(None)
            ports = allocated_ports(node, shared[0]) if shared else None
            resources = needs.resources(networks, ports)
        self._context.occupancy.place(key, needs.group.name, resources)
        return Selected(key, node, candidate.total, resources)

    def _shown(self, candidate: Candidate) -> NodeScore:
        needs = self._fits.needs
        node = self._context.state.nodes[candidate.key]
        scores = candidate.score.shown(
            is_system=needs.is_system, has_spreads=needs.spreads.is_asked
        )
        return NodeScore(node_id=node.id, scores=scores, norm_score=candidate.total)


SCORE_ALL_NODES_MAX: Final = 100
"""Up to this many ready nodes all are scored; beyond that, a sample."""
BATCH_LIMIT: Final = 2
SERVICE_LIMIT_MIN: Final = 2
SET_ASIDE_MAX: Final = 3
READY_KEPT_MAX: Final = 16
"""Cached lists of ready nodes, one per pool and set of datacenters."""


def is_ready(node: Node) -> bool:
    """Say whether new work may be placed on the node."""
    return (
        node.status is NodeStatus.READY
        and node.scheduling_eligibility == ELIGIBLE
        and not node.is_draining
    )


def sample_limit(job_type: JobType, ready_count: int) -> int:
    """Return how many feasible nodes are scored in a large cluster."""
    if job_type.runs_to_completion:
        return BATCH_LIMIT
    rounded_up_log2 = (ready_count - 1).bit_length() if ready_count else 0
    return max(SERVICE_LIMIT_MIN, rounded_up_log2)


class Ready(NamedTuple):
    """The nodes that are ready, sorted by key, and how many there are by datacenter."""

    keys: Sequence[NodeKey]
    by_datacenter: dict[str, int]


class ReadyNodes:
    """A cache of ready nodes, shared by evaluations until a node changes."""

    __slots__ = ("_found", "_index")

    def __init__(self) -> None:
        self._index = -1
        self._found: dict[tuple[str, ...], Ready] = {}

    def find(self, state: State, job: Job) -> Steps[Ready]:
        """Return the job's ready nodes; the result is shared, so do not change it."""
        index = state.table_index(NODES)
        if index != self._index:
            self._index, self._found = index, {}
        place = (job.node_pool, *job.datacenters)
        found = self._found.get(place)
        if found is None:
            found = yield from _find_ready_nodes(state, job)
            # Another evaluation may have moved the cache to a newer state.
            if index == self._index and len(self._found) < READY_KEPT_MAX:
                self._found[place] = found
        return found


def _find_ready_nodes(state: State, job: Job) -> Steps[Ready]:
    nodes, available = state.nodes, _datacenters(job)
    keys: list[NodeKey] = []
    for number, key in enumerate(state.node_keys, 1):
        node = nodes[key]
        if job.is_for(node) and is_ready(node):
            keys.append(key)
            available[node.datacenter] = available.get(node.datacenter, 0) + 1
        if not number % WEIGHT_PER_STEP:
            yield
    return Ready(keys, available)


def _datacenters(job: Job) -> dict[str, int]:
    """Return a zero count for each of the job's datacenters that is not a pattern."""
    return {name: 0 for name in job.datacenters if "*" not in name}


class NodeSelector:
    """Chooses nodes for one job, and tracks what the plan has taken and freed."""

    def __init__(
        self,
        state: State,
        job: Job,
        *,
        seed: Sequence[str | int],
        ready: ReadyNodes | None = None,
    ) -> None:
        self._job = job
        self._ready_nodes = ready or ReadyNodes()
        self._ready: Sequence[NodeKey] = ()
        self._groups: dict[str, Fits] = {}
        self._latest: Fits | None = None
        self._context = PlacementContext(
            state=state,
            occupancy=Occupancy(state, job.key),
            rng=SeededRandom(*seed),
            nodes_available=_datacenters(job),
        )
        self._walk: Walk | None = None

    def prepare(self) -> Steps[None]:
        """Find the job's ready nodes; call once, first."""
        yield from self._context.occupancy.prepare()
        yield from self._find_ready()

    def for_version(self, job: Job) -> Steps["NodeSelector"]:
        """Return a prepared selector for another version of the job, in the same plan."""
        other = NodeSelector(self._context.state, job, seed=(), ready=self._ready_nodes)
        other._context = self._context
        yield from other._find_ready()
        return other

    def _find_ready(self) -> Steps[None]:
        context = self._context
        found = yield from self._ready_nodes.find(context.state, self._job)
        self._ready = found.keys
        self._context = context._replace(nodes_available=found.by_datacenter)
        self._walk = Walk(len(self._ready), self._context.rng)

    @property
    def ready_keys(self) -> Sequence[NodeKey]:
        """Return the nodes that are ready for the job, sorted by key."""
        return self._ready

    @property
    def nodes_available(self) -> dict[str, int]:
        """Return the number of ready nodes by datacenter."""
        return self._context.nodes_available

    def stop(self, allocation: Allocation) -> None:
        """Free the resources of an allocation that the plan stops; idempotent."""
        self._context.occupancy.stop(allocation)

    def keep(self, allocation: Allocation) -> None:
        """Undo `stop`."""
        self._context.occupancy.keep(allocation)

    def keep_if_room(self, allocation: Allocation) -> bool:
        """Undo `stop` unless that overcommits the node, which must exist."""
        self.keep(allocation)
        occupancy = self._context.occupancy
        room = occupancy.room(allocation.node_key)
        if room.shortfall(counts_held=not occupancy.holds_ports) is None:
            return True
        self.stop(allocation)
        return False

    def handing_over(self, previous: Allocation | None) -> AbstractContextManager[None]:
        """Let the placement that is chosen meanwhile have the ports of its predecessor."""
        return self._context.occupancy.handing_over(previous)

    def choose(
        self,
        group: TaskGroup,
        *,
        penalised: AbstractSet[NodeKey] = frozenset(),
        preferred: NodeKey | None = None,
    ) -> Steps[Choice]:
        """Choose a node for one allocation of the group, and take its resources.

        `penalised` are nodes where it failed before. `preferred` wins if it is ready and
        fits.
        """
        if preferred is not None and self._may_place_on(preferred):
            choice = yield from self.choose_on(group, preferred)
            if choice.selected is not None:
                return choice
        assert self._walk is not None, "the nodes are found before one is chosen"
        fits = yield from self._fits(group)
        if self._latest is not None and self._latest is not fits:
            # Groups are placed one after the other: keep only one group's cache.
            self._latest.forget_all()
        self._latest = fits
        candidates = self._candidates(fits.needs)
        search = NodeSearch(self._context, fits, candidates, penalised)
        yield from search.prepare()
        weight = 0
        for _ in range(len(self._ready)):
            key = self._ready[self._walk.step()]
            if key not in fits.checks:
                weight += yield from fits.check(key)
            weight += search.evaluate(key)
            if candidates.is_full:
                break
            if weight >= WEIGHT_PER_STEP:
                weight = 0
                yield
        return search.settle()

    def choose_on(self, group: TaskGroup, key: NodeKey) -> Steps[Choice]:
        """Place one allocation of the group on this existing node, if it fits."""
        fits = yield from self._fits(group)
        if key not in fits.checks:
            yield from fits.check(key)
        candidates = Candidates(1, set_aside_max=0)
        search = NodeSearch(self._context, fits, candidates)
        yield from search.prepare()
        search.evaluate(key)
        choice = search.settle()
        fits.forget(key)
        return choice

    def update(
        self, allocation: Allocation, group: TaskGroup
    ) -> Steps[AllocatedResources | None]:
        """Try an in-place update, keeping the networks; return the new resources.

        `None`, with nothing changed, if the node is gone, in another pool or datacenter,
        infeasible or full.
        """
        key, occupancy = allocation.node_key, self._context.occupancy
        node = self._context.state.node(key)
        if node is None or not self._job.is_for(node):
            return None
        fits = yield from self._fits(group)
        needs = fits.needs
        if key not in fits.checks:
            yield from fits.check(key)
        self.stop(allocation)
        refusal = fits.checks[key].refusal
        refusal = refusal or needs.distinct.refusal(occupancy, key, node)
        ports = allocation.allocated_resources.shared.ports
        resources = needs.resources(networks_of(allocation), ports)
        if refusal or not self._has_room_for(allocation, claim_of(resources)):
            self.keep(allocation)
            return None
        occupancy.place(key, group.name, resources)
        return resources

    def _has_room_for(self, updated: Allocation, claim: Claim) -> bool:
        """Say whether an in-place update fits, as `fsm.plans` would; `stop` it first."""
        state, occupancy = self._context.state, self._context.occupancy
        room = occupancy.room(updated.node_key)
        if not occupancy.holds_ports:
            room.add(claim)
            shortfall = room.shortfall()
            room.remove(claim)
            return shortfall is None
        with occupancy.handing_over(updated):
            shortfall = room.shortfall_for(claim)
        return shortfall is None or (
            claim == claim_of(updated.allocated_resources)
            and fits_once_stopped(room.node, state.allocations_on(updated.node_key))
        )

    def _may_place_on(self, key: NodeKey) -> bool:
        node = self._context.state.node(key)
        return node is not None and self._job.is_for(node) and is_ready(node)

    def _fits(self, group: TaskGroup) -> Steps[Fits]:
        fits = self._groups.get(group.name)
        if fits is None:
            needs = Needs(self._job, group)
            fits = self._groups[group.name] = Fits(self._context, needs)
            for target, group_name in needs.tallied:
                # The first call computes the tally: do it here, where we can yield.
                self._context.occupancy.tally(target, group_name)
                yield
        known = fits.needs.group
        assert known is group or known == group, "a job has one group of a name"
        return fits

    def _candidates(self, needs: Needs) -> Candidates:
        count = len(self._ready)
        if needs.is_choosy or count <= SCORE_ALL_NODES_MAX:
            return Candidates(count, set_aside_max=0)
        limit = sample_limit(self._job.type, count)
        return Candidates(limit, set_aside_max=SET_ASIDE_MAX)
