"""Reconciles system and sysbatch jobs, where each ready node runs each group's whole count."""

from collections.abc import Iterable, Mapping
from enum import Enum, auto
from typing import Final, NamedTuple

from nodestate.fsm.shutdowns import keeps_work_through_shutdown
from nodestate.model.allocation import Allocation, Health, StopReason, present_health
from nodestate.model.job import Job, TaskGroup
from nodestate.model.node import NodeKey
from nodestate.model.steps import STEP_RECORDS, Steps, ordered
from nodestate.planning.disconnects import Absence
from nodestate.planning.fleet import is_ready
from nodestate.planning.reconcile import ids_of_completed
from nodestate.planning.reconciled import (
    BY_CREATION,
    InPlace,
    PlacementRequest,
    Reconciled,
    ReconcilerInput,
    VersionComparer,
    lost_stop,
    stop,
    stop_all,
    sweep_lost,
)
from nodestate.planning.rescheduling import completed_due_at_ns

STEP_NODES: Final = 64

_Place = tuple[NodeKey, str]
"""A node and an allocation's name. Each place is to have one allocation."""


class Stage(Enum):
    """How far a system job's deployment has come for one group."""

    HALTED = auto()
    """The deployment is paused or has failed."""
    UNPROVEN = auto()
    """The group's new version does not run well on any node yet."""
    PROVEN = auto()
    """The group's new version runs well on some node."""


def system_names(job: Job) -> dict[str, TaskGroup]:
    """Return the names of the allocations that each node is to run, with their groups."""
    return {
        f"{job.name}.{group.name}[{number}]": group
        for group in job.task_groups
        for number in range(group.count)
    }


def renames(old: Job, new: Job) -> dict[str, str]:
    """Map the allocation names that only `old` has to those that only `new` has, in order.

    So a renamed group is replaced node by node, and not stopped everywhere at once. If one job
    has more such names than the other, its last ones are left out.
    """
    before = system_names(old)
    after = system_names(new)
    removed = (name for name in before if name not in after)
    added = (name for name in after if name not in before)
    return dict(zip(removed, added, strict=False))


def reconcile_system(
    inputs: ReconcilerInput, ready_keys: Iterable[NodeKey], stages: Mapping[str, Stage]
) -> Steps[Reconciled]:
    """Return the stops, updates and placements that a system or sysbatch job needs.

    `ready_keys` are the ready nodes that the job targets; only they get placements. `stages` has
    the stage of each group that has deployments, by the group's name. A job that is stopped or
    purged gets only stops. If a system job's allocation completes twice in a row on a node, the
    next placement there waits; see `completed_due_at_ns`.
    """
    allocations = yield from ordered(inputs.allocations, BY_CREATION)
    found = Reconciled(stops=(yield from sweep_lost(inputs, allocations)))
    job = inputs.job
    if job is None or job.stop:
        yield from stop_all(inputs, allocations, found)
        return found
    names = system_names(job)
    for group in job.task_groups:
        found.changes_of(group.name)
    places = yield from _reconcile_existing(inputs, job, stages, allocations, found)
    completed_ids: set[str] = set()
    if places.ended and job.type.is_daemon:
        completed_ids = yield from ids_of_completed(allocations)
    for count, key in enumerate(ready_keys):
        if count % STEP_NODES == 0:
            yield
        for name, group in names.items():
            if (key, name) in places.taken:
                continue
            previous = places.ended.get((key, name))
            if previous is not None and previous.id in completed_ids:
                due = completed_due_at_ns(previous, completed_ids, inputs.in_present)
                if due > inputs.now_ns:
                    found.retry_by(due)
                    continue
            # As in Nomad, a finished run is marked as stopped when the next version runs.
            is_rerun = (
                job.type.runs_to_completion
                and previous is not None
                and previous.is_client_terminal
                and not previous.is_server_terminal
            )
            stop_reason = StopReason.UPDATING if is_rerun else None
            found.placements.append(
                PlacementRequest(name, group, previous, stop_reason, node_key=key)
            )
            found.changes_of(group.name).placed += 1
    return found


class _Places(NamedTuple):
    """The places that need no new allocation, and each place's last allocation that has ended."""

    taken: set[_Place]
    ended: dict[_Place, Allocation]


def _reconcile_existing(
    inputs: ReconcilerInput,
    job: Job,
    stages: Mapping[str, Stage],
    allocations: list[Allocation],
    found: Reconciled,
) -> Steps[_Places]:
    """Add the stops and updates of existing allocations to `found`, and return their places.

    A place is a node and an allocation name.
    """
    places = _Places(taken=set(), ended={})
    names = system_names(job)
    versions = VersionComparer(job, inputs.view)
    for count, allocation in enumerate(allocations):
        if count % STEP_RECORDS == 0:
            yield
        name = allocation.name
        # With deployments, an allocation of a renamed group takes the place of its new name.
        if stages and name not in names:
            old = inputs.view.job_of(allocation)
            if old:
                name = renames(old, job).get(name, name)
        place = (allocation.node_key, name)
        group = names.get(name)
        if allocation.is_terminal:
            is_ended = not allocation.next_allocation
        elif group is None or place in places.taken:
            yield from stop_all(inputs, (allocation,), found)
            is_ended = False
        else:
            update = PlacementRequest(
                name,
                group,
                allocation,
                StopReason.UPDATING,
                is_update=True,
                node_key=allocation.node_key,
            )
            is_ended = not _reconcile_on_node(
                inputs, job, update, stages.get(group.name), versions, found
            )
            if not is_ended:
                places.taken.add(place)
        if is_ended:
            places.ended[place] = allocation
    if job.type.runs_to_completion:
        yield from _keep_finished(places, names, versions, found)
    return places


def _keep_finished(
    places: _Places,
    names: dict[str, TaskGroup],
    versions: VersionComparer,
    found: Reconciled,
) -> Steps[None]:
    """Mark each place as taken where a sysbatch job has run, successfully or not.

    An allocation that was stopped or lost counts as a run too. The job runs there again only
    after a change that needs a replacement.
    """
    for count, (place, ended) in enumerate(places.ended.items()):
        if count % STEP_RECORDS == 0:
            yield
        is_wanted = ended.name in names and place not in places.taken
        if is_wanted and not versions.needs_replacement(ended):
            places.taken.add(place)
            changes = found.changes_of(ended.task_group)
            if ended.is_terminal:
                changes.ignored += 1


def _reconcile_on_node(
    inputs: ReconcilerInput,
    job: Job,
    update: PlacementRequest,
    stage: Stage | None,
    versions: VersionComparer,
    found: Reconciled,
) -> bool:
    """Add to `found` what becomes of `update.previous`, a live allocation.

    Return `False` if the allocation is stopped, and `True` if it is kept, updated or replaced.
    """
    allocation = update.previous
    group = update.group
    assert allocation is not None
    node = inputs.view.node(allocation.node_key)
    changes = found.changes_of(group.name)
    # An allocation whose node has disconnected is left alone until it counts as lost.
    if allocation.is_unknown and inputs.absence(allocation) is not Absence.LOST:
        changes.ignored += 1
        return True
    is_gone = inputs.is_gone(allocation) and not keeps_work_through_shutdown(node)
    if node is None or is_gone or allocation.is_unknown:
        found.stops.append(lost_stop(allocation))
        changes.stopped += 1
        return False
    # An allocation that was never healthy does not wait for its node's return: its version may
    # be what shut the node down, and would do so again at each boot.
    if allocation.is_migrating or (
        keeps_work_through_shutdown(node)
        and present_health(allocation) is Health.NEVER_HEALTHY
    ):
        found.stops.append(stop(allocation, StopReason.NODE_TAINTED))
        changes.migrated += 1
        return False
    is_open = is_ready(node)
    if is_open:
        stays = job.is_for(node)
    else:
        # Nothing can be placed on a closed node, so the allocation runs on in its old version.
        # But an allocation of a purged job with the same id stops: it would hold a drain up
        # for ever.
        is_own = allocation.job_create_index == job.create_index
        stays = is_own and (node.is_draining or job.is_in_pool_of(node))
    if not stays and stage in (Stage.HALTED, Stage.UNPROVEN):
        # A mistyped datacenter or pool must not stop the job on all nodes.
        old = inputs.view.job_of(allocation)
        if old and old.create_index == job.create_index and old.is_for(node):
            changes.updated += 1
            changes.defer(1)
            return True
    if not stays:
        found.stops.append(stop(allocation))
        changes.stopped += 1
        return False
    if not is_open or versions.is_current(allocation):
        changes.ignored += 1
        return True
    is_renamed = update.name != allocation.name
    if is_renamed or stage is Stage.HALTED or versions.needs_replacement(allocation):
        found.replacements.append(update)
        changes.updated += 1
    else:
        found.updates.append(InPlace(allocation, group, update))
        changes.updated_in_place += 1
    return True
