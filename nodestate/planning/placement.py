"""Chooses the nodes for one job's placements, during one plan.

A `NodeSelector` works on a state that does not change. Call `prepare` first, `stop` for each
allocation that the plan stops, and `choose` for each placement. The same state, job, seed and calls
give the same nodes and ports on every machine.
"""

from collections.abc import Callable, Sequence, Set as AbstractSet
from contextlib import AbstractContextManager
from itertools import islice
from typing import Final, NamedTuple

from nodestate.fsm.capacity import (
    ALLOCATION_COUNT,
    CORES,
    CPU,
    DISK,
    MEMORY,
    Claim,
    Room,
    Usage,
    by_address,
    claim_of,
    core_count,
    fits_once_stopped,
    shares_per_core,
)
from nodestate.fsm.state import State
from nodestate.jobspec.agent_support import (
    is_nomad_agent,
    is_own_agent,
    needs_consul,
    runs_real_tasks,
)
from nodestate.jobspec.constraints import WEIGHT_PER_STEP
from nodestate.jobspec.features import features_needed, features_of
from nodestate.jobspec.later_fields import later_demands
from nodestate.model.allocation import (
    AllocatedResources,
    Allocation,
    AllocMetric,
    NodeScore,
    devices_of,
    held_instances,
    total_cpu,
)
from nodestate.model.conditions import PASSING_REASONS
from nodestate.model.job import Job, JobType, TaskGroup
from nodestate.model.node import CpuResources, Node, NodeKey
from nodestate.model.settings import SPREAD
from nodestate.model.steps import Steps
from nodestate.planning.devices import Grant
from nodestate.planning.fleet import Cohort, Findings, FleetCache, Ready, is_open
from nodestate.planning.guard import of_node
from nodestate.planning.occupancy import GroupCounts, Occupancy
from nodestate.planning.ports import allocated_ports, assign_network
from nodestate.planning.randomness import SeededRandom
from nodestate.planning.ranking import (
    PENALTY_SCORE,
    Candidate,
    Candidates,
    CheckedNode,
    Cores,
    Needs,
    Networks,
    SearchRecord,
    SpreadScores,
    anti_affinity,
    binpack,
    networks_of,
    spares_running,
)
from nodestate.planning.sampling import Sampler

SCORE_ALL_NODES_MAX: Final = 100
"""The maximum number of ready nodes for which a search scores every node. With more nodes, it
scores a sample."""
VISITS_MAX: Final = 100
"""How many nodes a search visits before it settles for fewer candidates than a full sample."""
BATCH_LIMIT: Final = 2
SERVICE_LIMIT_MIN: Final = 2
CHOOSY_LIMIT: Final = 8
"""The minimum sample size for a group with affinities or spreads. It can be small, because the
nodes with the best affinity and spread scores are visited first."""
SET_ASIDE_MAX: Final = 3
ROOM_WEIGHT: Final = 16
"""The cost of choosing ports, cores or devices on a node, where visiting a node costs 1."""

WhySkipped = Callable[[NodeKey, Node], str]
"""Returns why one placement must not go to a node that suits its group; `""` if it may."""


class Selected(NamedTuple):
    """A chosen node, and the resources allocated on it."""

    key: NodeKey
    node: Node
    score: float
    resources: AllocatedResources


NODE_ERROR: Final = "scheduler error on the node"
"""The reason shown for a node whose check raised an exception. The node counts as exhausted, not as
filtered, so its allocations stay and the job waits."""


class Choice(NamedTuple):
    """The result of a search: the chosen node, if there is one, and the search's metrics."""

    selected: Selected | None
    metrics: AllocMetric
    awaits_preferred: bool = False
    """Whether the placement waits for its preferred node, so that no other node was tried."""

    @property
    def is_filtered(self) -> bool:
        """Say whether the search failed on feasibility alone, with no node exhausted."""
        return self.selected is None and not self.metrics.nodes_exhausted


def is_kept_waiting(metrics: AllocMetric) -> bool:
    """Say whether a search skipped a node for a temporary reason, such as being unreachable."""
    reasons = metrics.constraint_filtered or ()
    return any(one in reasons for one in PASSING_REASONS)


class PlacementContext(NamedTuple):
    """What all searches of one plan share."""

    state: State
    occupancy: Occupancy
    rng: SeededRandom
    fleet: FleetCache
    is_spread: bool
    """Whether emptier nodes score higher."""


def assign_networks(room: Room, needs: Needs, rng: SeededRandom) -> Networks | str:
    """Return the group's networks with their ports assigned, or the reason why that fails.

    This changes `room`: each network but the last is added to it, so that the next network does not
    get the same ports.
    """
    given: Networks = {}
    for owner, ask in needs.networks.items():
        assigned = assign_network(room, ask, rng)
        if isinstance(assigned, str):
            return assigned
        given[owner] = [assigned]
        if len(given) < len(needs.networks):
            parts = by_address(assigned, allocated_ports(room.node, assigned))
            room.add(Claim(networks=tuple(parts)))
    return given


def assign_cores(room: Room, needs: Needs) -> Cores | None:
    """Give each task that asks for cores the lowest free cores; return `None` if there are too few.

    Only Nomad's agents pin tasks to cores. On any other node that offers no cores, a task gets just
    the MHz of that many cores. If such a node does not say how many cores it has, the result is
    empty, and each task gets its `cpu`.
    """
    node, free = room.node, sorted(room.free_cores())
    offered = node.node_resources and node.node_resources.cpu.reservable_cpu_cores
    if offered or is_nomad_agent(node):
        count_max = len(free)
    elif not (count_max := core_count(node)):
        return {}
    if sum(needs.cores.values()) > count_max:
        return None
    unused, shares = iter(free), shares_per_core(node)
    return {
        name: CpuResources(
            cpu_shares=count * shares,
            reserved_cores=tuple(islice(unused, count)) or None,
        )
        for name, count in needs.cores.items()
    }


class NodeSearch:
    """One search for a node for one allocation of a group: `visit` some nodes, then `settle`."""

    __slots__ = (
        "_context",
        "_counts",
        "_grants",
        "_has_distinct",
        "_needs",
        "_penalised",
        "_size",
        "_spread_scores",
        "_usage_of",
        "_usages",
        "_why_skipped",
        "candidates",
        "record",
        "weight",
    )

    def __init__(
        self,
        context: PlacementContext,
        needs: Needs,
        candidates: Candidates,
        spread_scores: SpreadScores,
        penalised: AbstractSet[NodeKey] = frozenset(),
        why_skipped: WhySkipped | None = None,
    ) -> None:
        self._context = context
        self._usage_of = context.state.usage_of
        self._usages = context.occupancy.usages
        is_remembered = needs.size is not None and not penalised
        self._size = (needs.size, context.is_spread) if is_remembered else None
        self._needs = needs
        self._spread_scores = spread_scores
        self._penalised = penalised
        self._why_skipped = why_skipped
        self._counts = context.occupancy.counts_of(needs.group.name)
        self._has_distinct = needs.distinct.is_asked
        self._grants: dict[NodeKey, Grant] = {}
        self.candidates = candidates
        self.record = SearchRecord()
        self.weight = 0
        """The work done since the search last yielded, to be compared with `WEIGHT_PER_STEP`."""

    def visit(self, key: NodeKey, check: CheckedNode) -> None:
        """Count the node as filtered or exhausted, or make it a candidate."""
        self.record.evaluated_count += 1
        is_feasible = check.refusal is None
        if (
            self._why_skipped
            and is_feasible
            and (reason := self._why_skipped(key, check.node))
        ):
            self.record.filter(check.node, reason)
            return
        usage = self._usages.get(key) or self._usage_of(key)
        # A search visits about a dozen nodes and changes only one, so most visits can reuse the
        # result of an earlier visit.
        basis = usage, self._counts.get(key), self._size
        if check.candidate is not None and check.basis == basis:
            self.candidates.add(check.candidate)
            return
        needs, occupancy = self._needs, self._context.occupancy
        refusal = check.refusal
        if refusal is None and self._has_distinct:
            refusal = needs.distinct.refusal(occupancy, key, check.node)
        if refusal is not None:
            self.record.filter(check.node, refusal)
            return
        if check.offers:
            self.weight += ROOM_WEIGHT * len(check.offers)
            used = held_instances(check.node, usage.devices)
            grant = needs.conditions.devices.grant(check.offers, used)
            if isinstance(grant, str):
                self.record.exhaust(check.node, grant)
                return
            self._grants[key] = grant
        cpu = needs.cpu
        if needs.cores:
            self.weight += ROOM_WEIGHT + len(needs.group.tasks)
            cores = assign_cores(occupancy.room(key), needs)
            if cores is None:
                self.record.exhaust(check.node, CORES)
                return
            cpu = total_cpu(needs.resources({}, cores=cores))
        free_cpu = check.cpu - usage.cpu - cpu
        free_memory_mb = check.memory_mb - usage.memory_mb - needs.memory_mb
        if free_cpu < 0:
            self.record.exhaust(check.node, CPU)
        elif free_memory_mb < 0:
            self.record.exhaust(check.node, MEMORY)
        elif usage.disk_mb + needs.disk_mb > check.disk_mb:
            self.record.exhaust(check.node, DISK)
        elif (limit := check.node.node_max_allocs) and usage.allocations >= limit:
            self.record.exhaust(check.node, ALLOCATION_COUNT)
        elif (
            needs.static_ports
            and any(map(usage.has_port, needs.static_ports))
            and isinstance(lack := self._assign(key), str)
        ):
            self.record.exhaust(check.node, lack)
        else:
            packing = binpack(free_cpu, check.cpu, free_memory_mb, check.memory_mb)
            found = self._scored(key, check, packing)
            self.candidates.add(found)
            if self._size:
                check.basis, check.candidate = basis, found

    def leave_out(self, key: NodeKey, error: Exception) -> None:
        """Report an exception that was raised for a node, and count the node as exhausted."""
        self._context.fleet.guard.blame(of_node(key), error)
        self.record.exhaust(self._context.state.nodes[key], NODE_ERROR)

    def _scored(self, key: NodeKey, check: CheckedNode, packing: float) -> Candidate:
        if self._context.is_spread:
            packing = 1.0 - packing
        found = Candidate(key, packing, packing)
        part_count = 1
        if check.offers and (score := self._grants[key].score) is not None:
            found.devices = score
            found.total += score
            part_count += 1
        if self._needs.is_system:
            found.total /= part_count
            return found
        if key in self._counts:
            count = self._needs.group.count
            found.anti_affinity = anti_affinity(self._counts[key], count)
            found.total += found.anti_affinity
            part_count += 1
        if check.affinity is not None:
            found.affinity = check.affinity
            found.total += check.affinity
            part_count += 1
        if key in self._penalised:
            found.penalty = PENALTY_SCORE
            found.total += PENALTY_SCORE
            part_count += 1
        if check.values:
            found.spread = self._spread_scores[check.values]
            found.total += found.spread
            part_count += 1
        found.total /= part_count
        return found

    def settle(self, nodes_available: dict[str, int]) -> Choice | None:
        """Choose the best candidate, if there is one, and count the allocation as placed there.

        Ports are assigned only now. If that fails, the candidate is dropped and the result is
        `None`: call `settle` again, perhaps after more visits.
        """
        ranked = self.candidates.best_first()
        if not ranked:
            return Choice(None, self.record.metric(nodes_available, ()))
        best, needs, nodes = ranked[0], self._needs, self._context.state.nodes
        try:
            resources = self._assign(best.key)
        except Exception as error:  # noqa: BLE001  the other nodes must stay usable
            self.leave_out(best.key, error)
            self.candidates.remove(best)
            return None
        if isinstance(resources, str):
            self.record.exhaust(nodes[best.key], resources)
            self.candidates.remove(best)
            return None
        self._context.occupancy.place(best.key, needs.group.name, resources)
        is_system, has_spreads = needs.is_system, needs.conditions.spreads.is_asked
        scores = []
        for one in ranked:
            if one.listed is None:
                one.listed = NodeScore(
                    node_id=nodes[one.key].id,
                    scores=one.shown(is_system=is_system, has_spreads=has_spreads),
                    norm_score=one.total,
                )
            scores.append(one.listed)
        selected = Selected(best.key, nodes[best.key], best.total, resources)
        return Choice(selected, self.record.metric(nodes_available, scores))

    def _assign(self, key: NodeKey) -> AllocatedResources | str:
        """Return the resources with ports, cores and devices, or what the node lacks."""
        needs, occupancy = self._needs, self._context.occupancy
        grant = self._grants.get(key)
        if not (needs.networks or needs.cores or grant):
            return needs.without_networks
        room = occupancy.room(key)
        self.weight += ROOM_WEIGHT + len(needs.group.tasks)
        self.weight += sum(len(ask.ports) for ask in needs.networks.values())
        networks = assign_networks(room, needs, self._context.rng)
        if isinstance(networks, str):
            return networks
        shared = networks.get(None)
        ports = allocated_ports(room.node, shared[0]) if shared else None
        cores = assign_cores(room, needs) if needs.cores else None
        devices = None if grant is None else needs.conditions.devices.by_task(grant)
        return needs.resources(networks, ports, cores, devices)


def sample_limit(job_type: JobType, ready_count: int) -> int:
    """Return how many feasible nodes are scored in a large cluster."""
    if job_type.runs_to_completion:
        return BATCH_LIMIT
    rounded_up_log2 = (ready_count - 1).bit_length() if ready_count else 0
    return max(SERVICE_LIMIT_MIN, rounded_up_log2)


class GroupSearches:
    """Runs the node searches for one group, during one plan.

    In a small fleet, each search visits all ready nodes. In a large fleet, each search takes a
    sample of them. If the group has affinities or spreads, or few nodes turn out to be feasible, it
    pays to check all nodes first (`Survey.findings`). Samples are then taken only from the feasible
    nodes, cohort by cohort.
    """

    def __init__(
        self, context: PlacementContext, job: Job, needs: Needs, ready: Ready
    ) -> None:
        self.needs = needs
        self._context = context
        self._ready = ready
        self._survey = context.fleet.survey(job, needs.conditions)
        # The group has its own random generator. With a shared one, a search that is skipped for a
        # cached failure would change the nodes that later groups get.
        self._rng = SeededRandom(context.rng.below(2**32))
        self._findings: Findings | None = None
        self._sampler: Sampler | None = None
        self._touched_count = self._stop_count = 0
        count = len(ready.keys)
        self._is_sampled = count > SCORE_ALL_NODES_MAX
        self._wants_findings = self._is_sampled and needs.conditions.is_choosy
        self._limit, self._set_aside_max = count, 0
        if self._wants_findings:
            # As in Nomad, even a small group has 100 nodes scored, over all its searches together.
            share = -(-SCORE_ALL_NODES_MAX // max(needs.group.count, 1))
            self._limit = max(CHOOSY_LIMIT, share)
        elif self._is_sampled:
            self._limit = sample_limit(job.type, count)
            self._set_aside_max = SET_ASIDE_MAX

    def choose(
        self, penalised: AbstractSet[NodeKey], why_skipped: WhySkipped | None = None
    ) -> Steps[Choice]:
        """Choose a node. A failure is cached if it depends only on the state and the size asked."""
        needs, occupancy = self.needs, self._context.occupancy
        if (
            occupancy.touched
            or why_skipped is not None
            or (needs.networks or needs.cores or needs.distinct.is_asked)
        ):
            return (yield from self._choose_anew(penalised, why_skipped))
        failures = self._survey.failures(self._context.state)
        size = needs.cpu, needs.memory_mb, needs.disk_mb
        if size in failures:
            return Choice(None, failures[size])
        choice = yield from self._choose_anew(penalised)
        if choice.selected is None:
            failures[size] = choice.metrics
        return choice

    def _choose_anew(
        self, penalised: AbstractSet[NodeKey], why_skipped: WhySkipped | None = None
    ) -> Steps[Choice]:
        context, needs = self._context, self.needs
        scores = yield from needs.conditions.spreads.scores(context.occupancy)
        while True:
            sampler = yield from self._ranked_sampler(scores)
            is_complete = not sampler.out
            candidates = Candidates(self._limit, set_aside_max=self._set_aside_max)
            search = NodeSearch(
                context, needs, candidates, scores, penalised, why_skipped
            )
            if self._findings is not None:
                search.record = SearchRecord(self._findings.refusals)
            choice = yield from self._search(search, sampler, len(penalised))
            for candidate in candidates.found + candidates.set_aside:
                sampler.put_back(candidate.key)
            if choice is not None and (choice.selected is not None or is_complete):
                return choice
            # The metrics of a failure have to say what is wrong with every node.
            self._sampler = None

    def _ranked_sampler(self, scores: SpreadScores) -> Steps[Sampler]:
        """Return the sampler, up to date with what the plan has done since the last search."""
        state, occupancy, rng = self._context.state, self._context.occupancy, self._rng
        touched = occupancy.touched[self._touched_count :]
        # A stop on one node may make room under `distinct_property` on many others.
        is_void = (
            self._stop_count != occupancy.stop_count and self.needs.distinct.tallied
        )
        self._touched_count = len(occupancy.touched)
        self._stop_count = occupancy.stop_count
        sampler = self._sampler
        if sampler is not None and self._is_sampled and not is_void:
            for key in touched:
                sampler.put_back(key)
            spreads = self.needs.conditions.spreads
            if spreads.is_asked:
                nodes = filter(None, map(state.nodes.get, touched))
                yield from sampler.rank(scores, list(map(spreads.values_of, nodes)))
            return sampler
        order = self._context.fleet.node_order
        if self._wants_findings:
            self._findings = yield from self._survey.findings(
                state, self._context.fleet.guard
            )
            width = SCORE_ALL_NODES_MAX + self.needs.group.count
            sampler = Sampler(self._findings.cohorts, rng, order, width)
        else:
            sampler = Sampler({None: [Cohort(self._ready.keys)]}, rng, order)
        yield from sampler.rank(scores)
        self._sampler = sampler
        return sampler

    def _search(
        self, search: NodeSearch, sampler: Sampler, penalised_count: int
    ) -> Steps[Choice | None]:
        """Visit nodes until the sample is full, and choose the best.

        Return `None` if too many nodes are infeasible; the caller then searches again, among the
        feasible nodes only.
        """
        nodes, checks = self._context.state.nodes, self._survey.checks
        visit_weight = 1 + len(self.needs.tallied) + len(self.needs.static_ports)
        visit_count = refused_count = 0
        while True:
            found, limit = search.candidates.found, self._limit
            for key in sampler:
                check, node = checks.get(key), nodes[key]
                try:
                    if check is None or check.node is not node:
                        check = yield from self._survey.check(key, node)
                    search.visit(key, check)
                except Exception as error:  # noqa: BLE001  the others must stay usable
                    search.leave_out(key, error)
                    yield
                    continue
                visit_count += 1
                if visit_count == VISITS_MAX:
                    limit = min(limit, penalised_count + 1)
                if len(found) >= limit:
                    break
                if check.refusal is not None:
                    refused_count += 1
                    if refused_count > VISITS_MAX:
                        self._wants_findings = True
                        return None
                search.weight += visit_weight
                if search.weight >= WEIGHT_PER_STEP:
                    search.weight = 0
                    yield
            choice = search.settle(self._ready.by_datacenter)
            if choice is not None:
                return choice
            yield


class NodeSelector:
    """Chooses nodes for one job, and tracks what the plan has taken and freed."""

    def __init__(
        self,
        state: State,
        job: Job,
        counts: GroupCounts,
        *,
        seed: Sequence[str | int],
        fleet: FleetCache | None = None,
        usages: dict[NodeKey, Usage] | None = None,
    ) -> None:
        self._job = job
        self._ready = Ready((), {})
        self._needs: dict[str, Needs] = {}
        self._searches: GroupSearches | None = None
        self._context = PlacementContext(
            state=state,
            occupancy=Occupancy(state, counts, usages),
            rng=SeededRandom(*seed),
            fleet=fleet or FleetCache(),
            is_spread=state.scheduler.scheduler_algorithm == SPREAD,
        )

    def prepare(self) -> Steps[None]:
        """Find the job's ready nodes; call once, first."""
        context = self._context
        self._ready = yield from context.fleet.ready(context.state, self._job)

    def pair(self, outgoing: Allocation, copy_key: NodeKey | None) -> None:
        self._context.occupancy.pair(outgoing, copy_key)

    def for_version(self, job: Job) -> Steps[NodeSelector]:
        """Return a prepared selector for another version of the job, in the same plan."""
        context = self._context
        other = NodeSelector(context.state, job, {}, seed=())
        other._context = context
        other._ready = yield from context.fleet.ready(context.state, job)
        return other

    @property
    def has_acls(self) -> bool:
        return self._context.fleet.has_acls(self._context.state)

    @property
    def ready_keys(self) -> Sequence[NodeKey]:
        """Return the nodes that are ready for the job, sorted by key."""
        return self._ready.keys

    @property
    def nodes_available(self) -> dict[str, int]:
        """Return the number of ready nodes by datacenter."""
        return self._ready.by_datacenter

    def stop(self, allocation: Allocation) -> None:
        """Free the resources of an allocation that the plan stops; idempotent."""
        self._context.occupancy.stop(allocation)

    def keep(self, allocation: Allocation) -> None:
        """Undo `stop`."""
        self._context.occupancy.keep(allocation)

    def keep_if_room(self, allocation: Allocation, *, is_placed_on: bool) -> bool:
        """Undo `stop` unless that overcommits the node, and return whether it was undone.

        The node must exist. `is_placed_on` says that the plan places an allocation there.
        """
        self.keep(allocation)
        room = self._context.occupancy.room(allocation.node_key)
        shortfall = room.shortfall(counts_held=False)
        if shortfall is None and not (is_placed_on and room.has_too_many()):
            return True
        self.stop(allocation)
        return False

    def handing_over(self, previous: Allocation | None) -> AbstractContextManager[None]:
        """Let a placement in the `with` block reuse the ports, cores and devices of `previous`."""
        return self._context.occupancy.handing_over(previous)

    def choose(
        self,
        group: TaskGroup,
        *,
        penalised: AbstractSet[NodeKey] = frozenset(),
        preferred: NodeKey | None = None,
        why_skipped: WhySkipped | None = None,
    ) -> Steps[Choice]:
        """Choose a node for one allocation of the group, and take the resources there.

        `penalised` are the nodes where the instance has failed before. `preferred` is the node with
        the instance's data: it wins if it is ready and fits. If that node is skipped for one of the
        temporary `PASSING_REASONS`, the placement waits for it. Other nodes are skipped if
        `why_skipped` gives a reason.
        """
        if preferred is not None and self.may_stay_on(preferred):
            choice = yield from self.choose_on(group, preferred)
            if choice.selected is not None:
                return choice
            if is_kept_waiting(choice.metrics):
                return choice._replace(awaits_preferred=True)
        if self._searches is None or self._searches.needs.group is not group:
            needs = yield from self._needs_of(group)
            # Groups are placed one after the other: keep only one group's searches.
            if self._searches is None or self._searches.needs is not needs:
                self._searches = GroupSearches(
                    self._context, self._job, needs, self._ready
                )
        choice = yield from self._searches.choose(penalised, why_skipped)
        if choice.selected is None:
            self._searches = None
        return choice

    def choose_on(self, group: TaskGroup, key: NodeKey) -> Steps[Choice]:
        """Place one allocation of the group on this existing node, if it fits."""
        context = self._context
        needs = yield from self._needs_of(group)
        scores = yield from needs.conditions.spreads.scores(context.occupancy)
        search = NodeSearch(context, needs, Candidates(1), scores)
        node = context.state.nodes[key]
        try:
            search.visit(key, (yield from needs.conditions.check(node)))
        except Exception as error:  # noqa: BLE001  the job's other nodes must go on
            search.leave_out(key, error)
        choice = None
        while choice is None:
            choice = search.settle(self.nodes_available)
        return choice

    def update(
        self, allocation: Allocation, group: TaskGroup
    ) -> Steps[AllocatedResources | None]:
        """Try to update an allocation in place, and return its new resources.

        The allocation keeps its networks, cores and devices. Return `None`, with nothing changed,
        if the node is gone, in another pool or datacenter, infeasible or full.
        """
        key, occupancy = allocation.node_key, self._context.occupancy
        node = self._context.state.node(key)
        if node is None or not self._job.is_for(node):
            return None
        needs = yield from self._needs_of(group)
        check = yield from needs.conditions.check(node, needs_offers=False)
        self.stop(allocation)
        refusal = check.refusal
        if refusal is None or (
            spares_running(refusal) and not self._lacks_new_feature(node, allocation)
        ):
            refusal = needs.distinct.refusal(occupancy, key, node)
        known = allocation.allocated_resources
        cores = {
            name: task.cpu for name, task in known.tasks.items() if name in needs.cores
        }
        devices = {
            name: devices_of(task) for name, task in known.tasks.items() if task.devices
        }
        resources = needs.resources(
            networks_of(allocation), known.shared.ports, cores, devices
        )
        if refusal or not self._has_room_for(allocation, claim_of(resources)):
            self.keep(allocation)
            return None
        occupancy.place(key, group.name, resources)
        return resources

    def _lacks_new_feature(self, node: Node, updated: Allocation) -> bool:
        """Say whether the node's agent lacks a feature that the update newly needs."""
        job, name = self._job, updated.task_group
        old = self._context.state.job_of(updated)
        if old is None or not runs_real_tasks(node):
            return False
        added: set[str] = set()
        if is_own_agent(node):
            added |= features_needed(job, name) - features_needed(old, name)
        group, old_group = job.group(name), old.group(name)
        if job.strict and group and old_group:
            added |= later_demands(job, group).keys() - later_demands(old, old_group)
        return not added <= features_of(node.attributes)

    def _has_room_for(self, updated: Allocation, claim: Claim) -> bool:
        """Say whether an in-place update fits, by the rules that `fsm.plans` checks it with.

        Call `stop` for the allocation first.
        """
        state, occupancy = self._context.state, self._context.occupancy
        key = updated.node_key
        with occupancy.handing_over(updated):
            shortfall = occupancy.room(key).shortfall_for(claim)
        return shortfall is None or (
            claim == claim_of(updated.allocated_resources)
            and fits_once_stopped(state.nodes[key], state.allocations_on(key))
        )

    def may_stay_on(self, key: NodeKey) -> bool:
        """Say whether a replacement may be placed on its predecessor's node, if it fits there."""
        node = self._context.state.node(key)
        if node is None or node.is_silent:
            return False
        return self._job.is_for(node) and is_open(node)

    def _needs_of(self, group: TaskGroup) -> Steps[Needs]:
        needs = self._needs.get(group.name)
        if needs is None:
            state, occupancy, _, fleet, _ = self._context
            job = self._job
            requires_consul = needs_consul(job, group) and (
                yield from fleet.has_consul(state, job)
            )
            needs = self._needs[group.name] = Needs(
                job,
                group,
                requires_consul=requires_consul,
                is_early=state.is_early(job),
                is_oversubscribed=state.scheduler.memory_oversubscription_enabled,
            )
            for target, group_name in needs.tallied:
                values = (
                    {}
                    if occupancy.is_empty
                    else (yield from fleet.values(state, target))
                )
                yield from occupancy.start_tally(target, group_name, values)
        known = needs.group
        assert known is group or known == group, "a job has one group of a name"
        return needs
