"""Classifies the allocations of one group of a service or batch job, for the reconciler."""

from collections.abc import Sequence
from operator import attrgetter
from typing import Final

from nodestate.fsm.disconnects import (
    is_in_doubt,
)
from nodestate.fsm.ends import have_tasks_succeeded, is_work_over
from nodestate.fsm.shutdowns import WorkView, stays
from nodestate.model.allocation import (
    COMPLETE,
    FAILED,
    LOST,
    Allocation,
    StopReason,
)
from nodestate.model.evaluation import Trigger
from nodestate.model.job import Job, TaskGroup, version_key
from nodestate.model.steps import STEP_RECORDS, Steps, filtered, mapped
from nodestate.planning.disconnects import Absence
from nodestate.planning.disks import holder_of
from nodestate.planning.reconciled import (
    DelayedReschedule,
    ReconcilerInput,
)
from nodestate.planning.rescheduling import (
    due_at_ns,
    may_reschedule,
)

SOON_NS: Final = 1_000_000_000
"""How far ahead a reschedule may be due and still be carried out now."""


class Classified:
    """A group's allocations, sorted by what the reconciler has to do about them.

    - `kept` count as instances, including failed allocations that are not rescheduled now.
      Batch work whose tasks have succeeded stays here, even if it is also among the `lost`.
    - `now` have failed and are rescheduled now; `later` need a follow-up evaluation for that.
    - `ended` are stopped batch allocations that do not run again.
    - `away` are unknown allocations that are replaced without being stopped.
    - `outgoing` keep running until their copies are healthy; the copy counts as the instance.
    - `vacated` has, by name, an instance's last allocation, if it ended early or was left for its
      agent to stop.
    - `retries_ns` are the times when the reschedule delays of unknown allocations end.
    - `gaps` are the numbers of the instances that need a successor.
    - `covered` are the numbers of finished batch instances whose places higher numbers have taken.
    """

    __slots__ = (
        "away",
        "covered",
        "ended",
        "gaps",
        "kept",
        "later",
        "lost",
        "migrating",
        "now",
        "outgoing",
        "retries_ns",
        "vacated",
    )

    def __init__(self) -> None:
        self.kept: list[Allocation] = []
        self.ended: list[Allocation] = []
        self.migrating: list[Allocation] = []
        self.outgoing: list[Allocation] = []
        self.lost: list[Allocation] = []
        self.away: list[Allocation] = []
        self.now: list[Allocation] = []
        self.later: list[DelayedReschedule] = []
        self.vacated: dict[str, Allocation] = {}
        self.retries_ns: list[int] = []
        self.gaps: set[int] = set()
        self.covered: set[int] = set()

    def counted(self) -> list[Allocation]:
        return [*self.kept, *self.migrating, *self.now]

    def without_copy(self, view: WorkView) -> Steps[list[Allocation]]:
        """Remove and return the `outgoing` allocations that have lost their replacement (copy).

        A copy is lost if it neither runs nor is going to get a successor.
        """
        if not self.outgoing:
            return []
        copies = yield from filtered(
            lambda one: not one.is_unknown or is_in_doubt(view, one),
            self.counted() + self.away,
        )
        copies += (
            one for one in self.vacated.values() if one.client_status == COMPLETE
        )
        ids = {one.id for one in copies}
        alone = [one for one in self.outgoing if one.next_allocation not in ids]
        self.outgoing = [one for one in self.outgoing if one.next_allocation in ids]
        return alone

    def keep_ended(self) -> Steps[None]:
        """Add to `kept` one `ended` allocation for each name that has not been placed again."""
        names = set((yield from mapped(attrgetter("name"), self.counted())))
        for count, allocation in enumerate(self.ended, 1):
            if count % STEP_RECORDS == 0:
                yield
            if allocation.name not in names:
                names.add(allocation.name)
                self.kept.append(allocation)

    def drop(self, allocations: Sequence[Allocation]) -> Steps[None]:
        ids = set((yield from mapped(attrgetter("id"), allocations)))
        for members in (self.kept, self.migrating, self.now, self.away, self.lost):
            members[:] = yield from filtered(lambda one: one.id not in ids, members)
        self.vacated = {x.name: x for x in self.vacated.values() if x.id not in ids}
        self.later = yield from filtered(
            lambda one: one.allocation.id not in ids, self.later
        )

    def taken(self) -> Steps[set[int]]:
        """Return the instance numbers in use, except those that the roster left out as steady."""
        return set((yield from mapped(attrgetter("index"), self.counted())))


def find_unreplaced(job: Job, allocations: list[Allocation]) -> Steps[list[Allocation]]:
    """Return the last allocation of each name, if it was moved or lost and has no successor yet."""
    stopped = yield from filtered(attrgetter("desired_description"), allocations)
    if not (yield from filtered(attrgetter("is_unreplaced"), stopped)):
        return []
    own = yield from filtered(
        lambda one: one.job_create_index == job.create_index and not one.has_given_way,
        allocations,
    )
    own_names = yield from mapped(attrgetter("name"), own)
    last = dict(zip(own_names, own, strict=True))
    return (yield from filtered(attrgetter("is_unreplaced"), list(last.values())))


def classify(
    inputs: ReconcilerInput, job: Job, group: TaskGroup, allocations: list[Allocation]
) -> Steps[Classified]:
    sets = Classified()
    for count, allocation in enumerate(allocations):
        if count % STEP_RECORDS == 0:
            yield
        if allocation.name in sets.vacated and not allocation.has_given_way:
            del sets.vacated[allocation.name]
        if allocation.is_terminal:
            _classify_terminal(inputs, job, group, allocation, sets)
        elif _has_succeeded_already(inputs, job, allocation):
            sets.kept.append(allocation)
            if not _is_awaited(inputs, allocation):
                sets.lost.append(allocation)
        elif allocation.is_unknown and not (
            allocation.is_migrating and is_in_doubt(inputs.view, allocation)
        ):
            _classify_unknown(inputs, group, allocation, sets)
        elif allocation.next_allocation and allocation.is_migrating:
            sets.outgoing.append(allocation)
        elif not inputs.is_gone(allocation):
            (sets.migrating if allocation.is_migrating else sets.kept).append(
                allocation
            )
        elif stays(inputs.view, allocation) and not allocation.is_migrating:
            sets.kept.append(allocation)
        elif (
            allocation.is_migrating or inputs.needs_room_to_move(allocation)
        ) and not inputs.stopped_at_ns(allocation):
            sets.migrating.append(allocation)
        else:
            sets.lost.append(allocation)
    if sets.ended:
        yield from sets.keep_ended()
    return sets


def _has_succeeded_already(inputs: ReconcilerInput, job: Job, one: Allocation) -> bool:
    """Say whether batch work is done, although it was stopped or fell silent before its end.

    What the agent reports later, such as a failed poststop task, does not undo that.
    """
    return (
        job.type.runs_to_completion
        and (one.is_unknown or one.is_server_terminal or _is_lost(inputs, one))
        and one.version_key == version_key(job)
        and not one.next_allocation
        and have_tasks_succeeded(inputs.view, one)
    )


def _is_awaited(inputs: ReconcilerInput, unheard: Allocation) -> bool:
    """Say whether an allocation on a silent node is not to be marked as lost yet."""
    if stays(inputs.view, unheard) and not unheard.is_migrating:
        return True
    return unheard.is_unknown and inputs.absence(unheard) is not Absence.LOST


def _classify_unknown(
    inputs: ReconcilerInput, group: TaskGroup, allocation: Allocation, sets: Classified
) -> None:
    absence, policy = inputs.absence(allocation), group.reschedule_policy
    is_awaited_in_place = stays(inputs.view, allocation) and not (
        allocation.next_allocation or allocation.is_migrating
    )
    if absence is Absence.WAIT and is_in_doubt(inputs.view, allocation):
        is_away = allocation.next_allocation or inputs.is_replaced_in_doubt(allocation)
        (sets.away if is_away else sets.kept).append(allocation)
    elif absence is Absence.WAIT or is_awaited_in_place:
        sets.kept.append(allocation)
    elif absence is Absence.LOST:
        sets.lost.append(allocation)
    elif allocation.next_allocation:
        sets.away.append(allocation)
    elif policy is None or not may_reschedule(allocation, policy):
        sets.kept.append(allocation)
    elif (
        due := due_at_ns(allocation, policy, inputs.in_present)
    ) > inputs.now_ns + SOON_NS:
        sets.kept.append(allocation)
        sets.retries_ns.append(due)
    else:
        sets.away.append(allocation)


def _classify_terminal(
    inputs: ReconcilerInput,
    job: Job,
    group: TaskGroup,
    allocation: Allocation,
    sets: Classified,
) -> None:
    """Add a terminal allocation to `sets` if it still counts, as finished work or failures do."""
    is_batch = job.type.runs_to_completion
    if allocation.job_create_index != job.create_index:
        return
    if allocation.next_allocation or allocation.has_given_way:
        is_current = allocation.job_version == job.version
        if is_current and is_work_over(inputs.view, allocation):
            sets.ended.append(allocation)  # it finished before it was stopped
    elif _has_succeeded_already(inputs, job, allocation):
        sets.ended.append(allocation)
    elif _is_lost(inputs, allocation) and inputs.stopped_at_ns(allocation):
        sets.vacated[allocation.name] = allocation
    elif is_batch and allocation.job_version < job.version:
        return
    elif inputs.has_ended_early(allocation):
        if _awaits_node(inputs, allocation):
            sets.kept.append(allocation)
        elif not allocation.is_server_terminal:
            sets.vacated[allocation.name] = allocation
    elif allocation.is_server_terminal:
        if is_batch and _is_last_run(inputs, group, allocation):
            sets.ended.append(allocation)
    elif allocation.client_status == COMPLETE:
        sets.kept.append(allocation)
    elif allocation.client_status == FAILED:
        _classify_failed(inputs, group, allocation, sets)


def _awaits_node(inputs: ReconcilerInput, ended: Allocation) -> bool:
    """Say whether the replacement of an ended allocation with state waits for the node's boot.

    Batch work does not wait, because the node's return would not evaluate its job. Neither does
    work that was sent away, or that has ended before it ran and whose data is on another node.
    """
    if ended.is_finished or ended.is_migrating or not stays(inputs.view, ended):
        return False
    holder = holder_of(inputs.view, ended)
    return holder is None or holder.node_key == ended.node_key


def _is_last_run(
    inputs: ReconcilerInput, group: TaskGroup, stopped: Allocation
) -> bool:
    """Say whether a stopped batch allocation must not run again.

    That is so if it has succeeded. It is also so if it was stopped to migrate, and the group's
    policy allows no rescheduling: such work must not wait for room to run again. An evaluation from
    before the stop may still place it, since the state machine stops work too (`fsm.firm_marks`).
    """
    # Killed tasks look successful, and no report of a lost allocation's end will correct that.
    is_successful = stopped.is_successful and not _is_lost(inputs, stopped)
    if not stopped.was_stopped_for(StopReason.MIGRATING):
        return is_successful
    policy, evaluation = group.reschedule_policy, inputs.evaluation
    has_attempts = policy is None or policy.attempts or policy.unlimited
    # The evaluation of a dry run has no index, and stands for a new one.
    is_first_try = (
        0 < evaluation.create_index <= stopped.alloc_modify_index
        and evaluation.triggered_by != Trigger.QUEUED_ALLOCS
    )
    if not (has_attempts or is_first_try):
        return True
    # Killed tasks look successful until the agent reports the allocation's end, which makes them
    # fail.
    return is_successful and stopped.is_client_terminal


def _is_lost(inputs: ReconcilerInput, allocation: Allocation) -> bool:
    """Say whether the allocation is lost, or is being marked as lost in this pass."""
    if allocation.is_client_terminal:
        return allocation.client_status == LOST
    return inputs.is_gone(allocation)


def _classify_failed(
    inputs: ReconcilerInput, group: TaskGroup, allocation: Allocation, sets: Classified
) -> None:
    policy = group.reschedule_policy
    if allocation.desired_transition.force_reschedule:
        sets.now.append(allocation)
        return
    is_blocked = allocation.id in inputs.reschedule_blocked_ids
    is_blocked |= _awaits_node(inputs, allocation)
    if is_blocked or policy is None or not may_reschedule(allocation, policy):
        sets.kept.append(allocation)
        return
    due = due_at_ns(allocation, policy, inputs.in_present)
    if due <= inputs.now_ns + SOON_NS or _has_follow_up_come(inputs, allocation):
        sets.now.append(allocation)
        return
    sets.kept.append(allocation)
    if not allocation.followup_eval_id:
        sets.later.append(DelayedReschedule(due, allocation))


def _has_follow_up_come(inputs: ReconcilerInput, failed: Allocation) -> bool:
    """Say whether the allocation's follow-up is the present evaluation, or is over.

    Its delay is then served, even if a restarted agent has reported a later time of failure since.
    Otherwise, if the follow-up found no room, no evaluation would ever replace the allocation.
    """
    id_ = failed.followup_eval_id
    if not id_:
        return False
    follow_up = inputs.view.evaluations.get(id_)
    return id_ == inputs.evaluation.id or follow_up is None or follow_up.is_terminal
