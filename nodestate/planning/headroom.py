"""Finds the running allocations with a `migrate` disk whose replacements would find no room.

A drain asks before it stops one. All work on draining nodes competes for the same room, so its
placements are tried together, after those of blocked jobs. The scheduler may yet choose other
nodes, or give the room to a job that is submitted meanwhile; so the mark has `needs_room`.
"""

from collections import Counter
from collections.abc import Callable, Hashable
from copy import copy
from typing import Final

from nodestate.fsm.allocations import is_expendable
from nodestate.fsm.capacity import Usage
from nodestate.fsm.drains import is_unmarked, work_to_drain
from nodestate.fsm.state import State
from nodestate.model.allocation import DISK_CANNOT_FOLLOW, Allocation, AllocMetric
from nodestate.model.evaluation import Evaluation
from nodestate.model.job import Job, JobKey, JobType, TaskGroup, version_key
from nodestate.model.node import Node, NodeKey
from nodestate.model.steps import STEP_RECORDS, Steps, filtered, ordered
from nodestate.planning.disks import copy_method, disks_on, is_copied
from nodestate.planning.fleet import FleetCache
from nodestate.planning.guard import of_job
from nodestate.planning.occupancy import GroupCounts
from nodestate.planning.placement import NodeSelector
from nodestate.planning.ranking import Distinct
from nodestate.planning.reconciled import BY_CREATION

RIVALS_MAX: Final = 32
"""How many blocked jobs are tried, the most urgent first. Each may cost a search of all nodes."""


def holders_without_room(
    state: State, fleet: FleetCache
) -> Steps[dict[str, AllocMetric]]:
    """Return, by id, the holders on draining nodes that find no room, each with the reasons.

    Holders come last, because a drain stops the other work whether or not it finds room. The state
    may change between steps.
    """
    others: list[Allocation] = []
    holders: list[Allocation] = []
    for key in list(state.draining_keys):
        yield
        holder_ids = {disk.holder.id for disk in disks_on(state, key)}
        for one in work_to_drain(state, key):
            if is_unmarked(one) and one.job_type is JobType.SERVICE:
                (holders if one.id in holder_ids else others).append(one)
            elif _awaits_placement(state, one):
                others.append(one)
    trial = _Trial(state, fleet)
    for blocked in (yield from _rivals(state)):
        yield from trial.place_blocked(blocked)
    for one in (yield from ordered(others, BY_CREATION)):
        yield from trial.place(one, has_disk=False)
    failures: dict[str, AllocMetric] = {}
    for one in (yield from ordered(holders, BY_CREATION)):
        if failure := (yield from trial.place(one, has_disk=True)):
            failures[one.id] = failure
    return failures


def _rivals(state: State) -> Steps[list[Evaluation]]:
    """Return the blocked evaluations that would take new room before a drain's evaluation does."""
    found = yield from filtered(
        lambda one: not one.type.runs_on_every_node,
        [state.evaluations[id_] for id_ in state.blocked_ids],
    )
    found = yield from ordered(found, lambda x: (-x.priority, x.create_index, x.id))
    return found[:RIVALS_MAX]


def groups_without_room(state: State, key: JobKey) -> set[str]:
    """Return the groups of a job for which a blocked evaluation waits."""
    names: set[str] = set()
    for blocked in state.open_evaluations_of(key):
        if not blocked.is_blocked:
            continue
        previous = state.evaluations.get(blocked.previous_eval, blocked)
        failed = blocked.failed_tg_allocs or previous.failed_tg_allocs
        if failed:
            names.update(failed)
        elif key in state.job_summaries:
            # The evaluation that said why has been garbage collected.
            groups = state.job_summaries[key].summary
            names.update(name for name, numbers in groups.items() if numbers.queued)
    return names


def job_to_place(state: State, one: Allocation) -> Job | None:
    """Return the version of the job that the allocation's replacement would run.

    While canaries await promotion, that is the allocation's own (`rollouts.downgraded`).
    """
    job, deployment = state.job(one.job_key), state.latest_deployment(one.job_key)
    if job is None or deployment is None or deployment.version_key != version_key(job):
        return job
    progress = deployment.task_groups.get(one.task_group)
    own = state.job_of(one) if progress and progress.is_canarying else None
    return own if own and not job.stop and own.create_index == job.create_index else job


def _awaits_placement(state: State, one: Allocation) -> bool:
    """Say whether the allocation was told to leave, and the scheduler has yet to replace it."""
    if one.next_allocation or one.job_type.runs_on_every_node:
        return False
    is_sent = one.is_migrating or one.desired_transition.force_reschedule is True
    return is_sent and bool(state.open_evaluations_by_job.count(one.job_key))


def count_by_node(
    state: State, key: JobKey, counts: Callable[[Allocation], bool]
) -> Steps[GroupCounts]:
    """Count a job's allocations for which `counts` is true. The state may change between steps."""
    found: GroupCounts = {}
    for number, id_ in enumerate(list(state.allocations_by_job.group(key)), 1):
        one = state.allocations.get(id_)
        if one is not None and counts(one):
            by_node = found.setdefault(one.task_group, {})
            by_node[one.node_key] = by_node.get(one.node_key, 0) + 1
        if number % STEP_RECORDS == 0:
            yield
    return found


class _Trial:
    """Places the replacements of several jobs' allocations, on paper."""

    def __init__(self, state: State, fleet: FleetCache) -> None:
        # A search relies on nodes that do not change, and the fleet's caches on their index.
        self._state = view = copy(state)
        view.nodes = view.ordinary_nodes = state.ordinary_nodes.copy()
        view.indexes = state.indexes.copy()
        self._fleet = fleet
        self._usages: dict[NodeKey, Usage] = {}
        self._selectors: dict[JobKey, dict[int, NodeSelector]] = {}
        self._placed: Counter[Hashable] = Counter()
        self._failures: dict[Hashable, AllocMetric] = {}

    def place_blocked(self, blocked: Evaluation) -> Steps[None]:
        """Take room for what the evaluation has failed to place, as far as there is room now."""
        guard, job = self._fleet.guard, self._state.job(blocked.job_key)
        if job is None or job.stop or guard.skips(of_job(job.key)):
            return
        with guard.around(of_job(job.key)):
            selector = yield from self._selector(job)
            for group in job.task_groups:
                failure = (blocked.failed_tg_allocs or {}).get(group.name)
                for _ in range(failure.coalesced_failures + 1 if failure else 0):
                    yield
                    if (yield from selector.choose(group)).selected is None:
                        break

    def place(self, one: Allocation, *, has_disk: bool) -> Steps[AllocMetric | None]:
        """Take room for the allocation's replacement, or return why there is none."""
        yield
        guard, job = self._fleet.guard, job_to_place(self._state, one)
        group = job.group(one.task_group) if job and not job.stop else None
        node = self._state.node(one.node_key)
        if not (job and group and node) or guard.skips(of_job(job.key)):
            return None
        with guard.around(of_job(job.key)):
            return (yield from self._place(job, group, one, node if has_disk else None))
        return None

    def _place(
        self, job: Job, group: TaskGroup, one: Allocation, source: Node | None
    ) -> Steps[AllocMetric | None]:
        has_acls = self._fleet.has_acls(self._state)

        def why_skipped(_: NodeKey, node: Node) -> str:
            can_follow = source is None or is_copied(source, node, has_acls=has_acls)
            return "" if can_follow else DISK_CANNOT_FOLLOW

        # A group's allocations are alike, so a pass needs only as many searches as may move at
        # once. But under `distinct_property`, each frees a place for its own node's value.
        way = source and (
            copy_method(source, has_acls=has_acls),
            source.id if Distinct(job, group).tallied else "",
        )
        kind = version_key(job), group.name, way
        if kind in self._failures:
            return self._failures[kind]
        if is_unmarked(one) and not is_expendable(one):
            if self._placed[kind] >= (
                group.migrate.max_parallel if group.migrate else 0
            ):
                return None
            self._placed[kind] += 1
        selector = yield from self._selector(job)
        selector.stop(one)
        choice = yield from selector.choose(group, why_skipped=why_skipped)
        if choice.selected is not None:
            return None
        if source:
            selector.keep(one)
        self._failures[kind] = choice.metrics
        return choice.metrics

    def _selector(self, job: Job) -> Steps[NodeSelector]:
        by_version = self._selectors.setdefault(job.key, {})
        if not by_version:
            state = self._state
            counts = yield from count_by_node(
                state, job.key, lambda x: not x.is_terminal
            )
            selector = NodeSelector(
                state, job, counts, seed=job.key, fleet=self._fleet, usages=self._usages
            )
            yield from selector.prepare()
            by_version[job.version] = selector
        elif job.version not in by_version:
            first = next(iter(by_version.values()))
            by_version[job.version] = yield from first.for_version(job)
        return by_version[job.version]
