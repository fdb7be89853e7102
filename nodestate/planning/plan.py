"""Computes a plan for an evaluation: the allocations to stop, update and place.

`reconcile` compares the job with its allocations, and `placement` chooses nodes. The same state,
index and evaluation give the same plan, ids and ports included.

A plan that reaches its size limit is "cut". The remaining work goes into a `Backlog`, from which
the next plans are filled. An evaluation's last plan always comes from reconciling again, and so
makes up for everything that the earlier plans skipped or had rejected.
"""

from collections import defaultdict, deque
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from msgspec.structs import replace

from nodestate.fsm.capacity import CPU, MEMORY
from nodestate.fsm.deployments import is_stale
from nodestate.fsm.state import SETTINGS, State
from nodestate.fsm.withholding import JUST_RETURNED, IsWithheld, ReturnedNodes
from nodestate.model.allocation import (
    DISK_CANNOT_FOLLOW,
    AllocMetric,
    StopReason,
)
from nodestate.model.deployment import has_deployments
from nodestate.model.encoding import MSGPACK, TIME_NS_MAX
from nodestate.model.evaluation import (
    Annotation,
    DeploymentPlan,
    Evaluation,
    InPlaceUpdate,
    Placement,
    Plan,
    Stop,
    Trigger,
)
from nodestate.model.job import Job, TaskGroup, version_key
from nodestate.model.node import LegacyResources, NodeKey
from nodestate.model.steps import STEP_RECORDS, Steps, filtered, mapped
from nodestate.model.text import Timestamp
from nodestate.planning.fleet import FleetCache
from nodestate.planning.placement import Choice, NodeSelector, Selected, is_kept_waiting
from nodestate.planning.purges import awaits_purge
from nodestate.planning.randomness import SeededRandom
from nodestate.planning.ranking import SearchRecord, spares_running
from nodestate.planning.reconcile import reconcile_generic
from nodestate.planning.reconciled import (
    Changes,
    InPlace,
    PlacementRequest,
    Reconciled,
    ReconcilerInput,
    previous_ids,
    stop,
)
from nodestate.planning.replacements import search
from nodestate.planning.rescheduling import tracker_after
from nodestate.planning.rollouts import Rollout, needs_rollout, stagger_limit
from nodestate.planning.roster import Roster, basis_of
from nodestate.planning.system_reconcile import reconcile_system
from nodestate.planning.system_rollouts import SystemRollout

PLACEMENTS_MAX: Final = 256
"""The maximum number of placements in one plan. In-place updates have the same limit. A replacement
counts twice, because it also writes the allocation that it replaces."""
STOPS_MAX: Final = 256
"""The maximum number of stops without a replacement in one plan. It is limited because applying a
log entry blocks every server."""
ANNOTATIONS_MAX: Final = 512
"""The maximum number of delayed reschedules in one plan. It is limited because applying a log entry
blocks every server."""
PLAN_BYTES_MAX: Final = 4 << 20
"""The size of a plan's placements and updates at which the rest is left to the next plan. A log
entry may have 8 MiB."""
ALL_AT_ONCE_BYTES_MAX: Final = 7 << 20
"""The size limit of an `all_at_once` plan, which cannot be split into several plans."""
STOP_BYTES: Final = 256
"""An upper bound on the size of one stop."""

TOO_MUCH_AT_ONCE: Final = (
    "the job wants AllAtOnce, and all of it at once is more than a log entry may have"
)
DELAYED: Final = "created for delayed rescheduling"

_VERSION_4: Final = 0x4000
_VARIANT: Final = 0x8000


@dataclass(kw_only=True, slots=True)
class Backlog:
    """The stops, updates and placements that did not fit into a plan, kept for the next plans.

    They come from reconciling the state at `snapshot_index`, and `basis` identifies the job version
    of that time. `stops_of` has, by allocation id, the stops of the allocations that `requests`
    replace. `rollout` ties the next plans to the deployment.
    """

    snapshot_index: int
    basis: tuple[int, ...]
    rollout: DeploymentPlan | None = None
    stops: deque[Stop] = field(default_factory=deque)
    updates: deque[InPlace] = field(default_factory=deque)
    requests: deque[PlacementRequest] = field(default_factory=deque)
    stops_of: dict[str, Stop] = field(default_factory=dict)

    def goes_on(self, state: State, job: Job | None) -> bool:
        """Say whether the next plan can be filled from this backlog, without reconciling again.

        Enough work must be left, and the job, its deployment and the settings must be unchanged. If
        only one plan's worth of stops is left, that is not enough: those stops share a plan with
        the placements, which may need the room that the stops free.
        """
        return (
            bool(len(self.stops) > STOPS_MAX or self.updates or self.requests)
            and self.basis == basis_of(state, job)
            and state.table_index(SETTINGS) <= self.snapshot_index  # as after a restore
            and not (self.rollout is not None and is_stale(state, self.rollout))
        )

    def is_unchanged(self, state: State, allocation_id: str) -> bool:
        """Say whether neither the allocation nor its node was written after `snapshot_index`.

        A removed allocation counts as changed, but a removed node does not.
        """
        allocation = state.allocations.get(allocation_id)
        if allocation is None or allocation.modify_index > self.snapshot_index:
            return False
        node = state.node(allocation.node_key)
        return node is None or node.modify_index <= self.snapshot_index

    def is_valid(self, state: State, request: PlacementRequest) -> bool:
        if request.node_key is not None:
            node = state.node(request.node_key)
            if node is None or node.modify_index > self.snapshot_index:
                return False
        return request.previous is None or self.is_unchanged(state, request.previous.id)


class SchedulingAttempt(NamedTuple):
    """The input for computing one plan; `state` must not change during the computation.

    In a dry run, `job` differs from the stored job. A plan that grows too large is cut, and
    continued in the next attempt, unless `is_whole` is set. `backlog` is the work that the previous
    attempt left. Between attempts, `fleet` caches the nodes, and `roster` the job's allocations.
    `placements_max`, unless 0, overrides `PLACEMENTS_MAX`.
    """

    state: State
    snapshot_index: int
    evaluation: Evaluation
    job: Job | None
    now_ns: int
    number: int = 0
    is_whole: bool = False
    fleet: FleetCache | None = None
    roster: Roster | None = None
    backlog: Backlog | None = None
    placements_max: int = 0


@dataclass(kw_only=True, slots=True)
class ComputedPlan:
    """The result of `compute_plan`: a plan, and what the plan leaves undone.

    `queued` counts the wanted placements by group, including those in the plan. `failed` says why a
    group found no node, and `full_keys` are the nodes where a system job did not fit. `follow_ups`
    are the evaluations to create. If there is a `backlog`, even an empty one, another plan must
    follow. If `failure` is set, the plan must not be proposed.
    """

    plan: Plan
    follow_ups: tuple[Evaluation, ...] = ()
    queued: dict[str, int] = field(default_factory=dict)
    failed: dict[str, AllocMetric] = field(default_factory=dict)
    full_keys: tuple[NodeKey, ...] = ()
    changes: dict[str, Changes] = field(default_factory=dict)
    backlog: Backlog | None = None
    failure: str = ""

    @property
    def is_cut(self) -> bool:
        return self.backlog is not None

    @property
    def is_empty(self) -> bool:
        return self.plan.is_empty and not self.follow_ups


class Ids:
    """Generates version 4 UUIDs from a seed."""

    def __init__(self, *seed: str | int) -> None:
        self._rng = SeededRandom(*seed)

    def new_id(self) -> str:
        high, middle, low, lowest = (self._rng.below(2**32) for _ in range(4))
        version = middle & 0x0FFF | _VERSION_4
        variant = low >> 16 & 0x3FFF | _VARIANT
        return (
            f"{high:08x}-{middle >> 16:04x}-{version:04x}"
            f"-{variant:04x}-{low & 0xFFFF:04x}{lowest:08x}"
        )


def ids_of(attempt: SchedulingAttempt) -> Ids:
    """Return an id generator that differs for each attempt."""
    evaluation = attempt.evaluation
    return Ids(
        "ids",
        evaluation.id,
        evaluation.modify_index,
        attempt.snapshot_index,
        attempt.number,
        attempt.now_ns,
    )


def compute_plan(attempt: SchedulingAttempt) -> Steps[ComputedPlan]:
    """Return the plan that gives the job what it wants, as far as there is room."""
    builder, job, backlog = _PlanBuilder(attempt), attempt.job, attempt.backlog
    if backlog is not None and backlog.goes_on(attempt.state, job):
        yield from builder.resume(backlog)
        return builder.build()
    inputs = yield from builder.reconciler_input()
    if job is None or job.stop:
        found = yield from reconcile_generic(inputs)
        yield from builder.take_stops(found)
    elif awaits_purge(attempt.state, job):
        found = yield from builder.stop_purged(job, inputs)
    else:
        found = yield from builder.fill(job, inputs)
    yield from builder.add_follow_ups(found)
    return builder.build()


class _PlanBuilder:
    """Builds one plan."""

    def __init__(self, attempt: SchedulingAttempt) -> None:
        self._attempt = attempt
        self._ids = ids_of(attempt)
        self.stops: list[Stop] = []
        self._placements: list[Placement] = []
        self._updates: list[InPlaceUpdate] = []
        self._annotations: list[Annotation] = []
        self._follow_ups: list[Evaluation] = []
        self._failed: dict[str, AllocMetric] = {}
        self._returned = ReturnedNodes(attempt.state, attempt.now_ns)
        self._homeless_groups: set[str] = set()
        """The groups in `_failed` for which no node has room."""
        self._held_back_groups: set[str] = set()
        """The groups in `_failed` for which a node that has just returned may have room."""
        self._full_keys: dict[NodeKey, None] = {}
        self._refusals: dict[str, dict[NodeKey, str]] = defaultdict(dict)
        self._queued: dict[str, int] = {}
        self._changes: dict[str, Changes] = {}
        self._backlog: Backlog | None = None
        self._roster = attempt.roster or Roster(
            attempt.state, attempt.evaluation.job_key
        )
        self._failure = ""
        self._byte_count = self._replacement_count = 0
        self._is_all_at_once = attempt.job is not None and attempt.job.all_at_once
        self._rollout: Rollout | None = None
        self._system: SystemRollout | None = None
        self._old_selectors: dict[int, NodeSelector] = {}

    @property
    def _is_cut(self) -> bool:
        return self._backlog is not None

    def _cut_off(self) -> Backlog:
        """Mark the plan as cut, so that another plan follows, and return the backlog."""
        if self._backlog is None:
            attempt = self._attempt
            self._backlog = Backlog(
                snapshot_index=attempt.snapshot_index,
                basis=basis_of(attempt.state, attempt.job),
            )
        return self._backlog

    def reconciler_input(self) -> Steps[ReconcilerInput]:
        attempt = self._attempt
        yield from self._roster.catch_up(attempt.state)
        allocations, steady = yield from self._roster.to_reconcile()
        return ReconcilerInput(
            evaluation=attempt.evaluation,
            job=attempt.job,
            allocations=allocations,
            view=attempt.state,
            now_ns=attempt.now_ns,
            steady=steady,
        )

    def _selector(self, job: Job) -> Steps[NodeSelector]:
        attempt = self._attempt
        seed = (attempt.evaluation.id, attempt.snapshot_index, attempt.number)
        yield from self._roster.catch_up(attempt.state)
        selector = NodeSelector(
            attempt.state, job, self._roster.counts, seed=seed, fleet=attempt.fleet
        )
        yield from selector.prepare()
        for one in self._roster.outgoing.values():
            copy = attempt.state.allocations.get(one.next_allocation)
            if copy is not None and not copy.is_terminal:
                selector.pair(one, copy.node_key)
        return selector

    def _free_stopped(self, selector: NodeSelector) -> Steps[None]:
        known = self._attempt.state.allocations
        yield from mapped(lambda one: selector.stop(known[one.id]), self.stops)

    def take_stops(self, found: Reconciled) -> Steps[None]:
        """Add the reconciler's stops to the plan.

        If more than `STOPS_MAX` of them have no replacement, the plan gets only that many and is
        cut, so that such stops come before the placements.
        """
        self.stops += found.stops
        self._changes = found.changes
        if self._attempt.is_whole or len(found.stops) <= STOPS_MAX:
            return
        replaced = yield from previous_ids(found.replacements + found.placements)
        alone = yield from filtered(lambda one: one.id not in replaced, found.stops)
        if len(alone) > STOPS_MAX:
            self.stops = alone[:STOPS_MAX]
            self._cut_off().stops += alone[STOPS_MAX:]

    def stop_purged(self, job: Job, inputs: ReconcilerInput) -> Steps[Reconciled]:
        """Stop the allocations of a purged job, and leave `job`, which reuses the id, for later.

        The next plan handles the new job. If the stops shared a plan with its placements, a stop
        could be dropped or deferred, and the new deployment would then keep that allocation. Only a
        dry run shows both at once.
        """
        left = yield from filtered(
            lambda one: one.job_create_index != job.create_index, inputs.allocations
        )
        purge = yield from reconcile_generic(
            inputs._replace(job=None, allocations=left)
        )
        yield from self.take_stops(purge)
        if not self._attempt.is_whole:
            self._cut_off()
            return purge
        own = yield from filtered(
            lambda one: one.job_create_index == job.create_index, inputs.allocations
        )
        found = yield from self.fill(job, inputs._replace(allocations=own))
        for name, changes in purge.changes.items():
            found.changes_of(name).stopped += changes.stopped
        return found

    def fill(self, job: Job, inputs: ReconcilerInput) -> Steps[Reconciled]:
        """Reconcile the job, and add its stops, updates and placements."""
        attempt = self._attempt
        selector = yield from self._selector(job)
        if job.type.runs_on_every_node:
            keys = self._roster.unserved(selector.ready_keys)
            if has_deployments(job, attempt.state.version):
                self._system = SystemRollout(
                    attempt.state, job, attempt.evaluation, self._roster
                )
            stages = self._system.stages if self._system else {}
            found = yield from reconcile_system(inputs, keys, stages)
        elif (yield from needs_rollout(attempt.state, job, inputs)):
            self._rollout = Rollout(attempt.state, job, inputs)
            found = yield from self._rollout.reconcile()
        else:
            found = yield from reconcile_generic(inputs)
        yield from self.take_stops(found)
        yield from self._free_stopped(selector)
        if not self._is_cut:
            yield from self._update_all(selector, found)
        if rollout := self._rollout or self._system:
            yield from rollout.pace(found, self._ids.new_id())
        yield from found.tie_to_outgoing()
        yield from found.link_late_replacements()
        queued = yield from found.queued()
        self._queued = {group.name: 0 for group in job.task_groups} | queued
        limit = stagger_limit(attempt.state, job, attempt.evaluation)
        if limit is not None and not self._is_cut:
            yield from self._stagger(selector, job, found.replacements, limit)
            found.replacements = []
        if not self._is_cut:
            yield from self._place_all(selector, found.replacements + found.placements)
        if self._system is not None and not self._is_cut:
            yield from self._take_turns(selector, job, self._system)
        yield from self._shorten_stops(selector)
        yield from self._fail_groups_without_nodes(selector)
        if self._failed:
            found.retry_by(self._returned.first_free_ns)
        return found

    def _take_turns(
        self, selector: NodeSelector, job: Job, rollout: SystemRollout
    ) -> Steps[None]:
        """Replace as many of a system job's allocations as its deployment allows now.

        A node without room for the replacement does not count towards `max_parallel`.
        """
        for group in job.task_groups:
            if self._changes[group.name].deferred and not selector.ready_keys:
                # Report the group as failed, as if a constraint had filtered every node.
                self._refusals[group.name] = {}
            for request in (yield from rollout.turns(group, selector.ready_keys)):
                if self._is_full(len(self._placements)):
                    self._cut_off()
                    return
                yield
                self._queued[group.name] += 1
                self._changes[group.name].defer(-1)
                stop_count = len(self.stops)
                yield from self._place(selector, request)
                rollout.retired[group.name] += len(self.stops) - stop_count

    def _fail_groups_without_nodes(self, selector: NodeSelector) -> Steps[None]:
        """Report each group of a system job for which every ready node was filtered."""
        nodes = self._attempt.state.nodes
        for name, refusals in self._refusals.items():
            if len(refusals) < len(selector.ready_keys):
                continue
            record = SearchRecord()
            for key, reason in refusals.items():
                record.evaluated_count += 1
                record.filter(nodes[key], reason)
                if record.evaluated_count % STEP_RECORDS == 0:
                    yield
            self._failed.setdefault(name, record.metric(selector.nodes_available, ()))

    def resume(self, backlog: Backlog) -> Steps[None]:
        """Fill the plan from the backlog, skipping work whose allocation or node has changed."""
        state, job = self._attempt.state, self._attempt.job
        self._backlog = backlog
        # Only an evaluation's last plan reports these counts, so they need not be right here.
        self._queued, self._changes = defaultdict(int), defaultdict(Changes)
        while backlog.stops and len(self.stops) < STOPS_MAX:
            if len(backlog.stops) % STEP_RECORDS == 0:
                yield
            if backlog.is_unchanged(state, (one := backlog.stops.popleft()).id):
                self.stops.append(one)
        if job is None or not (backlog.updates or backlog.requests):
            return
        selector = yield from self._selector(job)
        yield from self._free_stopped(selector)
        while backlog.updates and not self._is_full(len(self._updates)):
            yield
            update = backlog.updates.popleft()
            if backlog.is_unchanged(state, update.allocation.id):
                yield from self._update(selector, update)
        while backlog.requests and not self._is_full(count := len(self._placements)):
            if len(self.stops) - count >= STOPS_MAX:
                return
            yield
            request = backlog.requests.popleft()
            if not backlog.is_valid(state, request):
                continue
            if request.previous and request.previous.id in backlog.stops_of:
                self.stops.append(backlog.stops_of[request.previous.id])
                selector.stop(request.previous)
            yield from self._place(selector, request)

    def _stagger(
        self,
        selector: NodeSelector,
        job: Job,
        replacements: list[PlacementRequest],
        limit: int,
    ) -> Steps[None]:
        """Replace up to `limit` of a system job's allocations, and the next ones after its stagger.

        A follow-up evaluation waits for the stagger. A node without room does not count towards
        `limit`, or it would hold up all the nodes behind it.
        """
        is_any_left = False
        for number, one in enumerate(replacements, 1):
            if number % STEP_RECORDS == 0:
                yield
            count = len(self._placements)
            # A replacement counts once towards the plan's size here, not twice, because whatever
            # does not fit has to wait for a whole stagger.
            if count < limit and not self._is_full(count - self._replacement_count):
                yield
                yield from self._place(selector, one)
                continue
            is_any_left = True
            self._queued[one.group.name] -= 1
            self._changes[one.group.name].defer(1)
        if is_any_left and limit:
            self._follow_ups.append(
                child_of(
                    self._attempt.evaluation,
                    self._ids.new_id(),
                    Trigger.ROLLING_UPDATE,
                    job_modify_index=job.job_modify_index,
                    wait=job.update.stagger,
                )
            )

    def _selector_of(
        self, selector: NodeSelector, old: Job | None
    ) -> Steps[NodeSelector]:
        """Return a selector with the constraints and datacenters of job version `old`, if any."""
        if old is None:
            return selector
        if old.version not in self._old_selectors:
            self._old_selectors[old.version] = yield from selector.for_version(old)
        return self._old_selectors[old.version]

    def _place_all(
        self, selector: NodeSelector, requests: list[PlacementRequest]
    ) -> Steps[None]:
        for number, one in enumerate(requests):
            if self._is_full(len(self._placements)):
                rest = requests[number:]
                deferred = yield from self._cut(selector, rest)
                if not self._is_all_at_once:
                    backlog = self._cut_off()
                    backlog.requests += rest
                    backlog.stops_of = {one.id: one for one in deferred}
                return
            yield
            yield from self._place(selector, one)

    def _is_full(self, count: int) -> bool:
        """Say whether the plan, with `count` placements or updates, has reached its limit."""
        if self._attempt.is_whole:
            return False
        if self._is_all_at_once:
            stop_bytes = STOP_BYTES * len(self.stops)
            return self._byte_count + stop_bytes >= ALL_AT_ONCE_BYTES_MAX
        count_max = self._attempt.placements_max or PLACEMENTS_MAX
        count += self._replacement_count
        return count >= count_max or self._byte_count >= PLAN_BYTES_MAX

    def _count_bytes(self, part: Placement | InPlaceUpdate) -> None:
        """Add the encoded size of `part` to the plan's size; metrics and ports can be large."""
        if not self._attempt.is_whole:
            self._byte_count += len(MSGPACK.encode(part))

    def _cut(
        self, selector: NodeSelector, rest: list[PlacementRequest]
    ) -> Steps[list[Stop]]:
        """Cut the plan before the placements in `rest`, and return the stops that are deferred too.

        Those are the stops of the allocations that `rest` would replace. An `all_at_once` plan
        cannot be split, so it drops everything but the stops of lost allocations, and fails if it
        has no such stop.
        """
        self._cut_off()
        if self._is_all_at_once:
            self._placements.clear()
            self._updates.clear()
            self.stops = [one for one in self.stops if one.is_lost]
            self._failure = "" if self.stops else TOO_MUCH_AT_ONCE
            return []
        return (yield from self._defer_stops(selector, (yield from previous_ids(rest))))

    def _shorten_stops(self, selector: NodeSelector) -> Steps[None]:
        """Keep `STOPS_MAX` of the stops that have no replacement, and try to defer the rest."""
        if self._attempt.is_whole:
            return
        replaced = {one.previous_allocation for one in self._placements}
        alone = yield from filtered(lambda one: one.id not in replaced, self.stops)
        if len(alone) > STOPS_MAX:
            left = {one.id for one in alone[STOPS_MAX:]}
            self._cut_off().stops += yield from self._defer_stops(selector, left)

    def _defer_stops(self, selector: NodeSelector, left: set[str]) -> Steps[list[Stop]]:
        """Remove the stops whose ids are in `left` from the plan, and return them.

        A stop stays in the plan if a placement or update needs the room that it frees.
        """
        gaining = {one.node_key for one in self._placements}
        used = gaining | {one.node_key for one in self._updates}
        known = self._attempt.state.allocations
        stops, deferred, self.stops = self.stops, list[Stop](), []
        for count, one in enumerate(stops, 1):
            if count % STEP_RECORDS == 0:
                yield
            is_deferred = one.id in left and (
                one.node_key not in used
                or selector.keep_if_room(
                    known[one.id], is_placed_on=one.node_key in gaining
                )
            )
            (deferred if is_deferred else self.stops).append(one)
        return deferred

    def _update_all(self, selector: NodeSelector, found: Reconciled) -> Steps[None]:
        """Add the in-place updates; an update that is not possible becomes a replacement."""
        for number, update in enumerate(found.updates):
            if self._is_full(len(self._updates)):
                yield from self._cut(selector, found.replacements + found.placements)
                if not self._is_all_at_once:
                    self._cut_off().updates += found.updates[number:]
                return
            yield
            if not (yield from self._update(selector, update)):
                found.replacements.append(update.instead)
                changes = found.changes_of(update.group.name)
                changes.updated_in_place -= 1
                changes.updated += 1

    def _update(self, selector: NodeSelector, update: InPlace) -> Steps[bool]:
        allocation = update.allocation
        resources = yield from selector.update(allocation, update.group)
        if resources is None:
            return False
        updated = InPlaceUpdate(
            id=allocation.id, node_key=allocation.node_key, resources=resources
        )
        self._updates.append(updated)
        self._count_bytes(updated)
        if self._system is not None:
            self._system.note_update(allocation)
        return True

    def _place(self, selector: NodeSelector, request: PlacementRequest) -> Steps[None]:
        previous = request.previous
        failed = self._failed.get(request.group.name)
        is_withheld = self._returned.withheld_from(previous or request.lost_canary)
        if failed is not None and self._fails_likewise(request, is_withheld):
            if not (yield from self._update_on_own_node(selector, request)):
                self._coalesce(request, failed)
            return
        if request.is_update and previous is not None:
            selector.stop(previous)
        selector = yield from self._selector_of(selector, request.old_job)
        choice = yield from self._choose(
            selector, request, request.node_key, is_withheld
        )
        if choice.selected is not None:
            self._add(request, choice.selected, choice.metrics)
            return
        reasons = choice.metrics.constraint_filtered or ()
        is_spared = request.is_update and any(map(spares_running, reasons))
        is_spared |= is_kept_waiting(choice.metrics)
        if request.node_key is not None and choice.is_filtered and not is_spared:
            self._refusals[request.group.name][request.node_key] = min(reasons)
            self._filter(selector, request)
            return
        if request.is_update and previous is not None:
            selector.keep(previous)
        if request.node_key is not None:
            self._full_keys[request.node_key] = None
        if JUST_RETURNED in reasons:
            self._held_back_groups.add(request.group.name)
        elif not (choice.awaits_preferred or DISK_CANNOT_FOLLOW in reasons):
            self._homeless_groups.add(request.group.name)
        if failed is not None:
            self._coalesce(request, failed)
        else:
            self._failed[request.group.name] = choice.metrics

    def _update_on_own_node(
        self, selector: NodeSelector, request: PlacementRequest
    ) -> Steps[bool]:
        """Try to place a destructive update on the node of the allocation that it replaces.

        The update may fit there although the group's earlier search failed, because that search did
        not count the old allocation's resources as free. Return whether it was placed.
        """
        previous = request.previous
        if not request.is_update or previous is None:
            return False
        if not selector.may_stay_on(previous.node_key):
            return False
        selector.stop(previous)
        choice = yield from self._choose(selector, request, previous.node_key)
        if choice.selected is None:
            selector.keep(previous)
            return False
        self._add(request, choice.selected, choice.metrics)
        return True

    def _choose(
        self,
        selector: NodeSelector,
        request: PlacementRequest,
        only_key: NodeKey | None,
        is_withheld: IsWithheld | None = None,
    ) -> Steps[Choice]:
        """Choose a node for the request; with `only_key`, that node or none."""
        if outgoing := self._attempt.state.allocations.get(request.beside):
            # The outgoing allocation must not count against its own copy.
            selector.pair(outgoing, outgoing.node_key)
        with selector.handing_over(request.previous):
            if only_key is None:
                choice = yield from search(
                    self._attempt.state,
                    self._attempt.now_ns,
                    selector,
                    request,
                    is_withheld,
                )
            else:
                choice = yield from selector.choose_on(request.group, only_key)
        if outgoing:
            selector.pair(outgoing, choice.selected.key if choice.selected else None)
        return choice

    def _fails_likewise(
        self, request: PlacementRequest, is_withheld: IsWithheld | None
    ) -> bool:
        """Say whether the request's search can be skipped, because its group has failed before."""
        # An old job version may fit where the new version's canaries do not.
        if request.node_key is not None or request.old_job is not None:
            return False
        if request.group.name in self._homeless_groups:
            return True
        return is_withheld is not None and request.group.name in self._held_back_groups

    def _coalesce(self, request: PlacementRequest, failed: AllocMetric) -> None:
        self._failed[request.group.name] = replace(
            failed, coalesced_failures=failed.coalesced_failures + 1
        )

    def _filter(self, selector: NodeSelector, request: PlacementRequest) -> None:
        """Skip a node that is infeasible for a system job, and stop the old allocation there.

        The old allocation stays while the deployment spares it; see `spares_unfit`.
        """
        self._queued[request.group.name] -= 1
        changes = self._changes.setdefault(request.group.name, Changes())
        if not request.is_update or request.previous is None:
            changes.placed -= 1
        elif self._system is not None and self._system.spares_unfit(request.group.name):
            selector.keep(request.previous)
            changes.defer(1)
        else:
            self.stops.append(stop(request.previous, StopReason.UPDATING))
            changes.updated -= 1
            changes.stopped += 1

    def _add(
        self, request: PlacementRequest, selected: Selected, metrics: AllocMetric
    ) -> None:
        attempt, previous = self._attempt, request.previous
        tracker = None
        if request.is_rescheduling and previous is not None:
            tracker = tracker_after(
                previous, request.group.reschedule_policy, attempt.now_ns
            )
        old = request.old_job
        is_kept = bool(old and previous and previous.version_key == version_key(old))
        placement = Placement(
            id=self._ids.new_id(),
            name=request.name,
            task_group=request.group.name,
            node_key=selected.key,
            resources=selected.resources,
            metrics=metrics,
            previous_allocation="" if previous is None else previous.id,
            reschedule_tracker=tracker,
            is_canary=request.is_canary,
            keeps_version=is_kept,
            job_version=None if old is None or is_kept else old.version,
            beside=request.beside,
            lost_canary=request.lost_canary.id if request.lost_canary else "",
        )
        self._placements.append(placement)
        self._replacement_count += previous is not None
        self._count_bytes(placement)
        if self._system is not None:
            self._system.placed[request.group.name] += 1
        if request.stop_reason is not None and previous is not None:
            alone = stop(previous, request.stop_reason)
            is_lost = request.stop_reason is StopReason.NODE_DOWN
            self.stops.append(replace(alone, only_with=placement.id, is_lost=is_lost))

    def add_follow_ups(self, found: Reconciled) -> Steps[None]:
        """Add the follow-up evaluations for delayed reschedules and replacements."""
        if found.retry_at_ns is not None and not self._is_retried_by(found.retry_at_ns):
            self._follow_ups.append(self._follow_up(found.retry_at_ns))
        for follow_up in (yield from found.follow_ups()):
            allocations = follow_up.allocations
            if not self._attempt.is_whole:
                allocations = allocations[: ANNOTATIONS_MAX - len(self._annotations)]
                if len(allocations) < len(follow_up.allocations):
                    self._cut_off()
            if not allocations:
                return
            evaluation = self._follow_up(follow_up.due_at_ns)
            self._follow_ups.append(evaluation)
            self._annotations += [
                Annotation(
                    id=allocation.id,
                    node_key=allocation.node_key,
                    followup_eval_id=evaluation.id,
                )
                for allocation in allocations
            ]

    def _is_retried_by(self, at_ns: int) -> bool:
        """Say whether another follow-up evaluation of the job is due at or before `at_ns`.

        That evaluation creates the next follow-up itself, if one is still needed.
        """
        evaluation = self._attempt.evaluation
        return any(
            one.is_waiting_follow_up
            and one.wait_until.ns <= at_ns
            and one.id != evaluation.id
            for one in self._attempt.state.open_evaluations_of(evaluation.job_key)
        )

    def _follow_up(self, due_at_ns: int) -> Evaluation:
        attempt = self._attempt
        return child_of(
            attempt.evaluation,
            self._ids.new_id(),
            Trigger.ALLOC_FAILURE,
            status_description=DELAYED,
            wait_until=Timestamp(min(due_at_ns, TIME_NS_MAX)),
            create_time=attempt.now_ns,
        )

    def build(self) -> ComputedPlan:
        attempt, job = self._attempt, self._attempt.job
        is_run = bool(self._placements or self._updates)
        backlog = self._backlog
        rollout = None if backlog is None else backlog.rollout
        if self._rollout is not None:
            rollout = self._rollout.plan(
                is_all_placed=not (self._is_cut or self._failed)
            )
        elif self._system is not None:
            rollout = self._system.plan(is_cut=self._is_cut)
        if backlog is not None and rollout is not None:
            backlog.rollout = replace(rollout, is_changed=False)
        plan = Plan(
            eval_id=attempt.evaluation.id,
            eval_modify_index=attempt.evaluation.modify_index,
            job_key=attempt.evaluation.job_key,
            version=version_key(job) if job is not None and is_run else None,
            snapshot_index=attempt.snapshot_index,
            is_all_at_once=job is not None and job.all_at_once,
            stops=tuple(self.stops),
            placements=tuple(self._placements),
            updates=tuple(self._updates),
            annotations=tuple(self._annotations),
            rollout=rollout,
        )
        queued = self._queued
        if job is not None and job.stop:
            queued = {group.name: 0 for group in job.task_groups}
        return ComputedPlan(
            plan=plan,
            follow_ups=tuple(self._follow_ups),
            queued=queued,
            failed={
                name: _with_shortfall(metric, job.group(name) if job else None)
                for name, metric in self._failed.items()
            },
            full_keys=tuple(self._full_keys),
            changes=self._changes,
            backlog=backlog,
            failure=self._failure,
        )


def _with_shortfall(metric: AllocMetric, group: TaskGroup | None) -> AllocMetric:
    """Return the metric with `resources_exhausted`: the CPU and memory that each task lacks.

    In each exhausted dimension, that is the task's request times the number of failed placements.
    """
    exhausted = metric.dimension_exhausted
    if not exhausted or group is None:
        return metric

    def total(amount: int, dimension: str) -> int:
        count = metric.coalesced_failures + 1 if dimension in exhausted else 0
        return min(count * amount, (1 << 63) - 1)  # more cannot be encoded

    lacking = {
        task.name: LegacyResources(
            cpu=total(task.resources.cpu, CPU),
            memory_mb=total(task.resources.memory_mb, MEMORY),
        )
        for task in group.tasks
    }
    return replace(metric, resources_exhausted=lacking)


def child_of(
    evaluation: Evaluation, id_: str, trigger: Trigger, **fields: object
) -> Evaluation:
    """Return a new evaluation of the same job, with `evaluation` as its `previous_eval`."""
    child = Evaluation(
        id=id_,
        namespace=evaluation.namespace,
        priority=evaluation.priority,
        type=evaluation.type,
        triggered_by=trigger,
        job_id=evaluation.job_id,
        job_modify_index=evaluation.job_modify_index,
        previous_eval=evaluation.id,
    )
    return replace(child, **fields)
