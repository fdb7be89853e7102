"""The reconciler, which compares a service or batch job with its allocations.

The result lists stops, updates and placements; `placement` then chooses the nodes. System and
sysbatch jobs are in `system_reconcile`.
"""

import itertools
from collections.abc import Sequence
from functools import partial
from operator import attrgetter

from nodestate.fsm.disconnects import (
    is_in_doubt,
)
from nodestate.fsm.shutdowns import WorkView, stays
from nodestate.model.allocation import (
    COMPLETE,
    Allocation,
    StopReason,
)
from nodestate.model.job import Job, TaskGroup
from nodestate.model.steps import STEP_RECORDS, Steps, filtered, mapped, ordered
from nodestate.planning.disconnects import reconnect_losers
from nodestate.planning.numbers import Places
from nodestate.planning.reconciled import (
    InPlace,
    PlacementRequest,
    Reconciled,
    ReconcilerInput,
    VersionComparer,
    by_number,
    in_succession,
    lost_stop,
    stop_all,
    stop_or_lose,
    sweep_lost,
)
from nodestate.planning.rescheduling import (
    completed_due_at_ns,
)
from nodestate.planning.standings import (
    Classified,
    classify,
    find_unreplaced,
)


def reconcile_generic(inputs: ReconcilerInput) -> Steps[Reconciled]:
    """Reconcile a service or batch job."""
    allocations = yield from in_succession(inputs)
    found = Reconciled(stops=(yield from sweep_lost(inputs, allocations)))
    job = inputs.job
    if job is None or job.stop:
        yield from stop_all(inputs, allocations, found)
        return found
    groups: dict[str, list[Allocation]] = {group.name: [] for group in job.task_groups}
    unwanted: list[Allocation] = []
    for count, allocation in enumerate(allocations, 1):
        if count % STEP_RECORDS == 0:
            yield
        if allocation.job_type.runs_on_every_node:
            # This allocation is left over from a purged system job, whose allocations have the same
            # name on every node.
            unwanted.append(allocation)
        else:
            groups.get(allocation.task_group, unwanted).append(allocation)
    yield from stop_all(inputs, unwanted, found)
    versions = VersionComparer(job, inputs.view)
    for group in job.task_groups:
        sets = yield from classify(inputs, job, group, groups[group.name])
        yield from _follow_copies(inputs, sets, found, group)
        yield from _stop_reconnect_losers(inputs, sets, found, group, versions)
        left = yield from find_unreplaced(job, groups[group.name])
        found.unreplaced |= {one.name: one for one in left}
        places = Places(inputs, job, group, sets)
        losers = yield from places.assign(groups[group.name], left)
        found.stops += yield from mapped(lost_stop, sets.lost)
        found.stops += yield from mapped(partial(stop_or_lose, inputs), losers)
        found.changes_of(group.name).stopped += len(sets.lost) + len(losers)
        alone = yield from sets.without_copy(inputs.view)
        yield from stop_all(inputs, alone, found)
        found.outgoing_ids |= {one.next_allocation: one.id for one in sets.outgoing}
        yield from _update(inputs, sets, found, group, versions)
        yield from _delay_replacements(inputs, sets, found, group, groups[group.name])
        yield from _place(inputs, sets, found, group, job)
        found.later += sets.later
        found.kept[group.name] = sets.kept
    return found


def _follow_copies(
    inputs: ReconcilerInput, sets: Classified, found: Reconciled, group: TaskGroup
) -> Steps[None]:
    """Handle the outgoing allocations, which a drain keeps running while their copies start.

    An outgoing allocation is stopped if it may no longer run beside its copy. If it has lost its
    copy, it is migrated again.
    """
    outgoing, sets.outgoing = sets.outgoing, []
    for one in outgoing:
        yield
        if inputs.runs_beside_copy(one):
            sets.outgoing.append(one)
        else:
            found.stops.append(stop_or_lose(inputs, one, StopReason.MIGRATING))
            found.changes_of(group.name).stopped += 1
    if alone := (yield from sets.without_copy(inputs.view)):
        sets.migrating += alone
        # A disconnected copy would be one too many when its node returns.
        ids = {one.next_allocation for one in alone}
        unknown = yield from filtered(lambda one: one.id in ids, sets.kept + sets.away)
        yield from sets.drop(unknown)
        sets.lost += unknown


def _stop_reconnect_losers(
    inputs: ReconcilerInput,
    sets: Classified,
    found: Reconciled,
    group: TaskGroup,
    versions: VersionComparer,
) -> Steps[None]:
    losers = yield from reconnect_losers(
        group, sets.counted(), versions.needs_replacement
    )
    if losers:
        yield from sets.drop(losers)
        found.stops += yield from mapped(
            lambda one: stop_or_lose(inputs, one, StopReason.RECONNECTED), losers
        )
        found.changes_of(group.name).stopped += len(losers)


def _update(
    inputs: ReconcilerInput,
    sets: Classified,
    found: Reconciled,
    group: TaskGroup,
    versions: VersionComparer,
) -> Steps[None]:
    """Sort outdated allocations into in-place and destructive updates."""
    changes = found.changes_of(group.name)
    for count, allocation in enumerate(sets.kept):
        if count % STEP_RECORDS == 0:
            yield
        if (
            (
                versions.is_current(allocation)
                and allocation.id not in inputs.joining_ids
            )
            or allocation.is_unknown
            or stays(inputs.view, allocation)
        ):
            changes.ignored += 1
            continue
        request = PlacementRequest(
            allocation.name,
            group,
            allocation,
            stop_reason=StopReason.UPDATING,
            is_update=True,
        )
        if versions.needs_replacement(allocation):
            found.replacements.append(request)
            changes.updated += 1
        elif allocation.is_terminal:
            changes.ignored += 1
        else:
            found.updates.append(InPlace(allocation, group, request))
            changes.updated_in_place += 1


def _delay_replacements(
    inputs: ReconcilerInput,
    sets: Classified,
    found: Reconciled,
    group: TaskGroup,
    allocations: list[Allocation],
) -> Steps[None]:
    """Add to `found.waiting` the lost or ended instances that must not be replaced yet."""
    waiting = found.waiting[group.name] = []
    found.retry_by(min(sets.retries_ns, default=None))
    if not (sets.lost or sets.vacated):
        return
    completed_ids = yield from ids_of_completed(allocations)
    for count, one in enumerate((*sets.lost, *sets.vacated.values()), 1):
        if count % STEP_RECORDS == 0:
            yield
        if one.next_allocation or one.index not in sets.gaps:
            continue
        if one.client_status == COMPLETE:
            due = completed_due_at_ns(one, completed_ids, inputs.in_present)
        else:
            due = inputs.stopped_at_ns(one)
        if due > inputs.now_ns:
            sets.gaps.remove(one.index)
            waiting.append(one)
            found.retry_by(due)


def ids_of_completed(allocations: Sequence[Allocation]) -> Steps[set[str]]:
    """Return the ids of the allocations that are complete and were not told to stop."""
    completed = yield from filtered(
        lambda one: one.client_status == COMPLETE and not one.is_server_terminal,
        allocations,
    )
    return {one.id for one in completed}


def _place(
    inputs: ReconcilerInput,
    sets: Classified,
    found: Reconciled,
    group: TaskGroup,
    job: Job,
) -> Steps[None]:
    """Add the group's placements: reschedules, missing instances, and migrations."""
    changes, steady = found.changes_of(group.name), inputs.steady_in(group)
    found.placements += yield from mapped(
        lambda failed: PlacementRequest(
            failed.name,
            group,
            failed,
            stop_reason=StopReason.RESCHEDULED,
            is_rescheduling=True,
        ),
        (yield from ordered(sets.now, by_number)),
    )
    waiting = found.waiting[group.name]
    counted = sum(map(len, (sets.kept, sets.migrating, sets.now, waiting)))
    missing = max(0, group.count - steady.total - counted)
    if missing:
        taken = yield from sets.taken()
        taken.update((yield from mapped(attrgetter("index"), waiting)))
        requests = yield from _successors(inputs.view, sets, group, taken)
        late = yield from ordered(list(sets.gaps - taken), int)
        taken.update(late, sets.covered)
        unused = (number for number in steady.other_numbers() if number not in taken)
        free = itertools.chain(late, unused)
        while count := min(missing - len(requests), STEP_RECORDS):
            yield
            requests += (
                PlacementRequest(f"{job.id}.{group.name}[{number}]", group)
                for number in itertools.islice(free, count)
            )
        found.placements += requests
    changes.placed += len(sets.now) + missing
    for count, marked in enumerate((yield from ordered(sets.migrating, by_number)), 1):
        if count % STEP_RECORDS == 0:
            yield
        request = PlacementRequest(marked.name, group, marked)
        if inputs.runs_beside_copy(marked):
            found.outgoing_ids[marked.id] = marked.id
        elif inputs.needs_room_to_move(marked):
            is_gone = inputs.is_gone(marked)
            reason = StopReason.NODE_DOWN if is_gone else StopReason.MIGRATING
            request = request._replace(stop_reason=reason, is_update=True)
        else:
            found.stops.append(stop_or_lose(inputs, marked, StopReason.MIGRATING))
        found.placements.append(request)
    changes.migrated += len(sets.migrating)


def _successors(
    view: WorkView, sets: Classified, group: TaskGroup, taken: set[int]
) -> Steps[list[PlacementRequest]]:
    """Return the requests that replace lost, unknown and ended allocations.

    Their instance numbers are added to `taken`.
    """
    away_ids = {one.id for one in sets.away if not is_in_doubt(view, one)}
    requests: list[PlacementRequest] = []
    gone = [*sets.lost, *sets.away, *sets.vacated.values()]
    # The copies of outgoing allocations are replaced first. An outgoing allocation would wait for
    # ever if another allocation took its copy's place.
    copy_ids = {one.next_allocation for one in sets.outgoing}
    gone = yield from ordered(gone, lambda x: (x.id not in copy_ids, by_number(x)))
    for count, lost in enumerate(gone, 1):
        if count % STEP_RECORDS == 0:
            yield
        is_free = lost.index in sets.gaps and lost.index not in taken
        if is_free and not lost.next_allocation:
            taken.add(lost.index)
            requests.append(
                PlacementRequest(
                    lost.name, group, lost, is_rescheduling=lost.id in away_ids
                )
            )
    return requests
