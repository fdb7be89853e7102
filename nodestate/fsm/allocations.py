"""Allocations: agents' reports, marks to move or replace them, and garbage collection."""

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from msgspec import UNSET
from msgspec.structs import replace

from nodestate.fsm.availability import (
    NodeView,
    is_available,
    is_canary,
    unavailable_count,
)
from nodestate.fsm.buckets import Headcount, NodeKind, node_kind
from nodestate.fsm.deployments import with_counters
from nodestate.fsm.disconnects import (
    after_report,
    decide_no_longer_unknown,
    disconnect_of,
    has_ended_early,
    is_in_doubt,
    reconnected,
    refuse_report,
)
from nodestate.fsm.ends import failed_if_cut_short
from nodestate.fsm.evaluations import AppliedEntry, make_evaluation
from nodestate.fsm.firm_marks import decide_mark
from nodestate.fsm.handovers import (
    copy_ids_of,
    decide_handovers,
    would_start_first,
)
from nodestate.fsm.jobs import (
    decide_purge_job,
    decide_skip_shutdown_delay,
    forced_to_reschedule,
    may_be_forced,
    prune_versions,
)
from nodestate.fsm.nodes import refuse_agent
from nodestate.fsm.registry import Decision, decides, evolves
from nodestate.fsm.requests import decide_expire_keys
from nodestate.fsm.returns import is_kept_for_node
from nodestate.fsm.sharing import share_task_states
from nodestate.fsm.shutdowns import stays
from nodestate.fsm.state import ALLOCATIONS, REMOVED_ALLOCATIONS, State
from nodestate.fsm.system_failures import failed_deployment
from nodestate.model.allocation import (
    CLIENT_STATUSES,
    COMPLETE,
    FAILED,
    LOST,
    PENDING,
    RUNNING,
    TASK_EVENTS_MAX,
    UNKNOWN,
    Allocation,
    DeploymentStatus,
    DesiredTransition,
    Health,
    ReportedAllocation,
    Standing,
    StopReason,
    TaskState,
    has_attempts_left,
    present_health,
    was_cut_short,
)
from nodestate.model.command import (
    CollectGarbage,
    MarkAllocations,
    ReportAllocations,
    SeenJob,
    SeenNode,
)
from nodestate.model.deployment import DEPLOYMENT_SUCCESSFUL, has_deployments, update_of
from nodestate.model.evaluation import Trigger
from nodestate.model.event import (
    AllocationChanged,
    AllocationHealthSet,
    AllocationMarked,
    AllocationPlaced,
    AllocationPromoted,
    AllocationRemoved,
    AllocationReported,
    AllocationUpdated,
    DeploymentRemoved,
    EvaluationCreated,
    EvaluationRemoved,
    Event,
    NodePurged,
)
from nodestate.model.holds import is_pinned
from nodestate.model.job import Job, JobKey, JobStatus, JobType, TaskGroup, version_key
from nodestate.model.node import DrainStrategy, NodeStatus
from nodestate.model.outcome import (
    ALLOCATION_NOT_FOUND,
    Accepted,
    RefusalCode,
    Refused,
    RefusedReport,
)
from nodestate.model.versions import (
    CUT_SHORT_VERSION,
    DEFAULT_DEPLOYMENTS_VERSION,
    DEPLOYMENTS_VERSION,
    DRAINED_FAILURES_VERSION,
    HEALTHY_DRAINS_VERSION,
    LATE_DECISIONS_VERSION,
    PRESENT_HEALTH_VERSION,
    REBOOTS_VERSION,
    SYSTEM_FAILURES_VERSION,
)

# Drain limits
#
# The drainer plans by these rules, and the state machine checks them again. A command that was
# planned from an old state, or by a deposed leader, must not move one allocation too many.

NO_BUDGET: Final = 0


def is_settled(allocation: Allocation) -> bool:
    """Say whether the allocation is live, is not migrating or unknown, and has a health verdict.

    The verdict may be either healthy or unhealthy.
    """
    return (
        not allocation.is_terminal
        and not allocation.is_migrating
        and not allocation.is_unknown
        and allocation.deployment_status is not None
        and allocation.deployment_status.healthy is not None
    )


def settled_count(group_name: str, headcount: Headcount) -> int:
    return sum(
        count
        for one, count in headcount
        if one.task_group == group_name and is_settled(one)
    )


def group_budget(group: TaskGroup, headcount: Headcount) -> int:
    """Return how many more of the group's allocations a drain may mark to migrate, at least 0.

    The group must keep `count - max_parallel` allocations that are `is_settled` and whose checks
    are neither failing nor recovering. A group without a `migrate` block gets 0. `headcount` has
    the job's allocations on all nodes; other groups are ignored.
    """
    if group.migrate is None:
        return NO_BUDGET
    steady = [
        (one, count)
        for one, count in headcount
        if present_health(one) not in (Health.FAILING, Health.RECOVERING)
    ]
    settled = settled_count(group.name, steady)
    return max(NO_BUDGET, settled - (group.count - group.migrate.max_parallel))


class MoveLimit(NamedTuple):
    """How many of a group's allocations a drain may move now.

    If `frees_expendable` is true, expendable allocations (`is_expendable`) may move too, and do not
    count against `budget`.
    """

    budget: int
    frees_expendable: bool = False
    harmless_budget: int = 0
    """How many allocations may move in all, if no move beyond `budget` stops a healthy instance."""


def is_expendable(allocation: Allocation) -> bool:
    """Say whether a group loses nothing if the allocation moves.

    That is true for a canary, for an allocation whose client status is `failed`, and for one that
    was judged unhealthy and has not passed its checks since.
    """
    if is_canary(allocation):
        return True
    return present_health(allocation) in (Health.NEVER_HEALTHY, Health.TASKS_FAILED)


def _awaits_node(state: State, one: Allocation) -> bool:
    """Say whether the allocation is pending on a node that is down, disconnected or purged.

    Such an allocation waits to start again there, and keeps its old health verdict though it does
    not run. Before `REBOOTS_VERSION` the answer is always false.
    """
    is_away = node_kind(state.node(one.node_key)) is NodeKind.GONE
    return state.version >= REBOOTS_VERSION and is_away and one.client_status == PENDING


def _is_judged_and_up(view: NodeView, one: Allocation) -> bool:
    return is_settled(one) and node_kind(view.node(one.node_key)) is not NodeKind.GONE


def drains_by_health(state: State, job: Job, group: TaskGroup) -> bool:
    """Say whether a drain counts only the group's available allocations as present.

    Nomad counts every allocation that has a verdict, and so may move the last healthy one.
    """
    if state.version >= HEALTHY_DRAINS_VERSION:
        return True
    is_rolling = update_of(job, group, state.version) is not None
    return is_rolling and state.version >= DEPLOYMENTS_VERSION


def move_limit(state: State, job: Job, group: TaskGroup) -> MoveLimit:
    """Return how many of the group's allocations drains may move now.

    The `budget` is `migrate.max_parallel` minus the instances that are missing already; it is 0
    without a `migrate` block. Every instance that is not available counts as missing. Under the
    older rule (`drains_by_health`), `group_budget` computes the budget, and is not given the
    allocations that wait for their node or are on a suspected node.

    Each allocation that is marked `start_first` and is not client-terminal takes one of the
    `max_parallel` places. Neither `budget` nor `harmless_budget` exceeds the places that are left.
    """
    if group.migrate is None:
        return MoveLimit(NO_BUDGET)
    headcount = state.headcount(job.key)
    limit = group.migrate.max_parallel
    goes_by_health = drains_by_health(state, job, group)
    if goes_by_health:
        budget = limit - unavailable_count(state, group, headcount)
    else:
        present = [
            (one, count)
            for one, count in headcount
            if not (_awaits_node(state, one) or state.is_suspected(one.node_key))
        ]
        budget = group_budget(group, present)
    # Moving an allocation whose checks fail, or starting a copy first, stops no healthy
    # instance. Such moves have a budget of their own, and wait only until earlier replacements
    # have a health verdict. Without that wait, a check that fails everywhere for a moment would
    # stop the whole group.
    harmless = NO_BUDGET
    members = (one for one, _ in headcount if one.task_group == group.name)
    if any(
        present_health(one) in (Health.FAILING, Health.RECOVERING)
        and not one.is_terminal
        for one in members
    ):
        harmless = limit - unavailable_count(state, group, headcount, _is_judged_and_up)
    # An allocation whose copy starts first uses up budget until it has ended, because the group
    # runs one allocation too many until then.
    extra_count = sum(
        count
        for one, count in headcount
        if one.task_group == group.name
        and one.desired_transition.start_first
        and not one.is_client_terminal
    )
    if extra_count:
        budget = min(budget, limit - extra_count)
        harmless = min(harmless, limit - extra_count)
    return MoveLimit(
        budget=max(NO_BUDGET, budget),
        frees_expendable=goes_by_health and bool(limit),
        harmless_budget=harmless,
    )


def within_limit(
    state: State, limit: MoveLimit, in_turn: Iterable[Allocation]
) -> Iterator[Allocation]:
    """Yield the allocations of `in_turn` that may move now, in their order.

    The allocations must be of one group, and on draining nodes. Only the first
    `max(budget, harmless_budget)` are considered. An allocation whose checks fail is always
    yielded, and uses no budget. Any other allocation is yielded if some of `limit.budget` is left
    or if its copy would start first (`would_start_first`), and then uses 1 of the budget. The
    caller has to handle `frees_expendable`.
    """
    budget = limit.budget
    count_max = max(budget, limit.harmless_budget)
    for _, one in zip(range(count_max), in_turn, strict=False):
        drain = state.nodes[one.node_key].drain_strategy
        if present_health(one) is Health.FAILING:
            # The budget already counts this allocation as missing.
            yield one
        elif budget > 0 or (drain and would_start_first(state, one, drain)):
            budget -= 1
            yield one


def deadline_ns(strategy: DrainStrategy) -> int | None:
    """Return the wall time at which the drain is forced; 0 for at once, `None` for never."""
    if strategy.deadline < 0:
        return 0
    return strategy.force_deadline.ns or None


def is_forced(strategy: DrainStrategy, at_ns: int) -> bool:
    """Say whether the drain's deadline has passed."""
    deadline = deadline_ns(strategy)
    return deadline is not None and at_ns >= deadline


def is_unfinished(allocation: Allocation) -> bool:
    """Say whether a drain must wait for the allocation to end.

    It must if the allocation is not client-terminal, and its job's type is not `system`.
    """
    return not allocation.job_type.is_daemon and not allocation.is_client_terminal


_REPORTABLE: Final = frozenset(CLIENT_STATUSES) - {LOST}
_ENDED_BY_AGENT: Final = frozenset({COMPLETE, FAILED})


# Reports


@decides(ReportAllocations)
def decide_report_allocations(
    state: State, command: ReportAllocations, index: int
) -> Decision | Refused:
    """Record what agents report about their allocations, and create the evaluations this needs.

    A reported allocation is ignored if it does not exist, or is not on the reporting node. The
    command may hold the reports of several agents. Each report is refused on its own if its node is
    unknown or disconnected, or its secret is wrong; `refused_reports` lists the refused reports. If
    the command holds only one report and that is refused, the whole command is refused.
    """
    reported: dict[str, Allocation] = {}
    refused: list[RefusedReport] = []
    for number, report in enumerate(command.reports):
        refusal = refuse_agent(state, report.key, report.secret_sha256)
        refusal = refusal or refuse_report(state, report.key)
        if refusal is not None:
            if len(command.reports) == 1:
                return refusal
            refused.append(RefusedReport(number, refusal))
            continue
        for sent in report.allocations:
            stored = reported.get(sent.id) or state.allocations.get(sent.id)
            if stored is None or stored.node_key != report.key:
                continue
            news = failed_if_cut_short(state, stored, sent)
            if state.version >= DEPLOYMENTS_VERSION and _is_overtaken(stored, sent):
                # A newer report is stored already. Keep its status and task states, and take only
                # the health and the network status from this one.
                news = replace(
                    sent,
                    client_status=stored.client_status,
                    client_description=stored.client_description,
                    task_states=None,
                )
            updated = _reported(stored, news, index, command.at_ns, state.version)
            updated = after_report(state, stored, updated, index)
            if updated is not None:
                reported[sent.id] = updated
    entry = AppliedEntry(index, command.at_ns, command.seed)
    events: list[Event] = [AllocationReported(item) for item in reported.values()]
    events = with_counters(state, events, index, command.at_ns)
    events += decide_no_longer_unknown(state, reported, index, command.at_ns)
    events += _report_evaluations(state, reported, entry)
    return Decision(events, Accepted(refused_reports=tuple(refused)))


def _reported(
    stored: Allocation, sent: ReportedAllocation, index: int, at_ns: int, version: int
) -> Allocation | None:
    """Return the allocation after the report, `None` if nothing changes.

    The whole report is ignored if its status is `lost` or is not a valid client status. If the
    allocation is client-terminal, the report is ignored unless its status is `complete` or
    `failed`.
    """
    if sent.client_status not in _REPORTABLE:
        return None
    if stored.is_client_terminal and sent.client_status not in _ENDED_BY_AGENT:
        return None
    sent_status = sent.deployment_status
    is_judged = sent_status is not None and sent_status.healthy is not None
    updated = replace(
        stored,
        has_reported_health=stored.has_reported_health
        or (is_judged and version >= DEFAULT_DEPLOYMENTS_VERSION),
        client_status=sent.client_status,
        client_description=sent.client_description,
        task_states=_task_states(stored, sent),
        deployment_status=_health(stored, sent, index, version),
        network_status=sent.network_status or stored.network_status,
    )
    if updated == stored:
        return None
    if stored.client_status == UNKNOWN:
        updated = reconnected(updated, at_ns)
    return replace(updated, modify_index=index, modify_time=at_ns)


def _is_overtaken(stored: Allocation, sent: ReportedAllocation) -> bool:
    """Say whether a report is older than the stored one, going by the tasks' events.

    The report is older if the last event of each reported task is stored already, and some task has
    a later stored event. The answer is false unless the stored and the reported status are each
    `pending` or `running`.

    An agent that gets no answer sends a newer report through another server, and the first report
    may enter the log after that. Its outdated status would then stay for good, since agents
    report only changes.
    """
    live = (PENDING, RUNNING)
    if stored.client_status not in live or sent.client_status not in live:
        return False
    is_behind = False
    for name, task in (sent.task_states or {}).items():
        known = (stored.task_states or {}).get(name)
        if known is None or not known.events or not task.events:
            return False
        last = task.events[-1]
        if not last.time or last not in known.events:
            return False
        if last != known.events[-1]:
            is_behind = True
    return is_behind


def _task_states(
    stored: Allocation, sent: ReportedAllocation
) -> dict[str, TaskState] | None:
    if sent.task_states is None:
        return stored.task_states
    return {name: _bounded(state) for name, state in sent.task_states.items()}


def _bounded(state: TaskState) -> TaskState:
    """Return the task's state with only its newest `TASK_EVENTS_MAX` events."""
    events = state.events
    if events is None or len(events) <= TASK_EVENTS_MAX:
        return state
    return replace(state, events=events[-TASK_EVENTS_MAX:])


def _health(
    stored: Allocation, sent: ReportedAllocation, index: int, version: int
) -> DeploymentStatus | None:
    """Return the allocation's deployment status after the report.

    A report without a health verdict changes nothing once a status is stored. A reported verdict
    replaces a stored one, with two exceptions in which only `checks` is updated: the report also
    has `checks`, or the stored verdict is unhealthy and the job is a system job.
    """
    told = sent.deployment_status
    known = stored.deployment_status
    if told is None:
        return known
    has_checks = told.healthy is not None and told.checks in tuple(Standing)
    checks = told.checks if has_checks and version >= PRESENT_HEALTH_VERSION else UNSET
    if known is None:
        # Only the servers say which allocations of a deployment are canaries.
        canary = told.canary and not stored.deployment_id
        return replace(told, canary=canary, modify_index=index, checks=checks)
    if told.healthy is None:
        return known
    known = replace(known, checks=checks)
    # A report about checks repeats the agent's first verdict. It must not replace the stored
    # verdict, which an operator may have set.
    if told.healthy is known.healthy or (checks and known.healthy is not None):
        return known
    is_final = stored.job_type.is_daemon and version >= SYSTEM_FAILURES_VERSION
    if is_final and known.healthy is False:
        # A system allocation is marked unhealthy when its node goes away during a deployment. A
        # later verdict of its agent does not undo that.
        return known
    return replace(
        known, healthy=told.healthy, timestamp=told.timestamp, modify_index=index
    )


def _report_evaluations(
    state: State, reported: dict[str, Allocation], entry: AppliedEntry
) -> list[Event]:
    """Return one new evaluation for each job whose reported allocations need one, sorted by job."""
    wanted: dict[JobKey, EvaluationCreated] = {}
    for allocation in reported.values():
        trigger = _trigger_of(state, allocation, entry.at_ns)
        if trigger is not None:
            kind = (allocation.job_type, allocation.job_priority)
            wanted.setdefault(
                allocation.job_key,
                make_evaluation(allocation.job_key, kind, trigger, entry),
            )
    return [wanted[key] for key in sorted(wanted)]


def _trigger_of(state: State, allocation: Allocation, at_ns: int) -> Trigger | None:
    """Return why the reported allocation needs an evaluation, `None` if it needs none."""
    if allocation.is_client_terminal and _leaves_gap(state, allocation):
        return Trigger.ALLOC_FAILURE
    if allocation.is_server_terminal:
        return None
    job = state.job(allocation.job_key)
    if job is None:
        # The job was purged, and its last evaluation missed this allocation.
        return None if allocation.is_client_terminal else Trigger.JOB_DEREGISTER
    # The state still has the allocation as it was before the report.
    if state.allocations[allocation.id].is_unknown:
        return Trigger.RECONNECT
    group = job.group(allocation.task_group)
    if group is None or allocation.client_status != FAILED:
        return None
    # A later evaluation is planned for it already, as for a delayed replacement.
    if allocation.followup_eval_id:
        return None
    policy = group.reschedule_policy
    is_due = has_attempts_left(policy, allocation, at_ns)
    return Trigger.ALLOC_FAILURE if is_due else None


def _leaves_gap(state: State, ended: Allocation) -> bool:
    """Say whether an allocation that has just ended needs an evaluation to get its replacement.

    The reschedule policy does not cover these cases: the allocation completed while its job still
    wants it; or it was lost, and its replacement had to wait for the agent to stop it; or it is
    batch work that was killed before it was done, or that has missed an update.

    The answer is false if the allocation has a replacement, was `unknown` until this report, or had
    the same status before. It is always false before `DEFAULT_DEPLOYMENTS_VERSION`.
    """
    stored = state.allocations[ended.id]
    if state.version < DEFAULT_DEPLOYMENTS_VERSION or ended.next_allocation:
        return False
    if stored.is_unknown or stored.client_status == ended.client_status:
        return False
    if state.version >= CUT_SHORT_VERSION and was_cut_short(ended):
        return True
    if stored.client_status == LOST:
        return bool(disconnect_of(ended, state.job_of(ended)).stop_on_client_after)
    if ended.is_server_terminal:
        return False
    return has_ended_early(ended, state.job_of(ended)) or _has_missed_update(
        state, ended
    )


def _has_missed_update(state: State, ended: Allocation) -> bool:
    """Say whether batch work has ended in an earlier version of its job.

    The scheduler puts off the update of work that waits for its node's reboot. But the node's
    return evaluates no job whose work has ended, so the new version would never run.
    """
    if ended.job_type is not JobType.BATCH or state.version < LATE_DECISIONS_VERSION:
        return False
    job = state.job(ended.job_key)
    return job is not None and ended.job_version < job.version


# Marks


@decides(MarkAllocations)
def decide_mark_allocations(
    state: State, command: MarkAllocations, index: int
) -> list[Event] | Refused:
    """Set the desired transition of live allocations, and create one evaluation per job.

    Unknown ids are skipped. If all ids are unknown, the command is refused, unless `is_drain` is
    set.

    A terminal allocation gets no evaluation, and no mark except `no_shutdown_delay`. But a lost
    allocation that its node could still take back (`is_kept_for_node`) is treated like a live one,
    and the mark makes its loss final.

    With `is_drain`, only the allocations that may move now are marked, and only a new mark creates
    an evaluation. With `is_paced`, a listed allocation that has waited for its copy is stopped if
    the copy is available. During a shutdown, a mark may be a stop (`firm_marks`). A drain's mark with
    `force_reschedule` concerns only failed allocations.
    """
    found = [
        state.allocations[id_]
        for id_ in dict.fromkeys(command.ids)
        if id_ in state.allocations
    ]
    if not found and command.ids and not command.is_drain:
        return Refused(RefusalCode.NOT_FOUND, ALLOCATION_NOT_FOUND)
    entry = AppliedEntry(index, command.at_ns, command.seed)
    is_reschedule = command.is_drain and command.transition.force_reschedule
    if is_reschedule and state.version >= DRAINED_FAILURES_VERSION:
        return _decide_reschedules(state, found, entry)
    marked = decide_handovers(state, found, entry) if command.is_paced else []
    first_ids: set[str] = set()
    if command.is_drain:
        found, first_ids = _drainable(state, found, command)
    trigger = Trigger.NODE_DRAIN if command.is_drain else Trigger.ALLOC_STOP
    wanted: dict[JobKey, EvaluationCreated] = {}
    for allocation in found:
        if allocation.is_terminal and not is_kept_for_node(state, allocation):
            if command.transition.no_shutdown_delay:
                marked += decide_skip_shutdown_delay([allocation], index)
            continue
        transition = _merged(allocation.desired_transition, command.transition)
        if allocation.id in first_ids:
            transition = replace(transition, start_first=True, needs_room=UNSET)
        wished = replace(allocation, desired_transition=transition)
        events = decide_mark(state, wished, entry, is_drain=command.is_drain)
        if command.is_drain and not events:
            continue
        marked += events
        kind = (allocation.job_type, allocation.job_priority)
        wanted.setdefault(
            allocation.job_key,
            make_evaluation(allocation.job_key, kind, trigger, entry),
        )
    return [*marked, *(wanted[key] for key in sorted(wanted))]


def _decide_reschedules(
    state: State, allocations: list[Allocation], entry: AppliedEntry
) -> list[Event]:
    """Have those of the allocations that have failed replaced now, if they have attempts left."""
    marked: list[Event] = []
    jobs: dict[JobKey, Job] = {}
    for one in allocations:
        job = state.job(one.job_key)
        group = job.group(one.task_group) if job else None
        if job is None or group is None or not may_be_forced(job, one):
            continue
        if has_attempts_left(group.reschedule_policy, one, one.modify_time):
            marked.append(
                AllocationMarked(forced_to_reschedule(one, entry.entry_index))
            )
            jobs[job.key] = job
    return marked + [
        make_evaluation(key, (job.type, job.priority), Trigger.NODE_DRAIN, entry)
        for key, job in sorted(jobs.items())
    ]


def _drainable(
    state: State, allocations: list[Allocation], command: MarkAllocations
) -> tuple[list[Allocation], set[str]]:
    """Return the allocations that drains may move now, and the ids whose copy would start first.

    An allocation never moves if its node is not draining, if it stays through a shutdown, or if it
    belongs to a system job and the drain ignores those. Every other allocation moves if the drain's
    deadline has passed and the command does not have `is_paced`. Otherwise an allocation moves only
    if `_paced` or `_is_system_due` allows it, and it is not an available copy that has yet to take
    over.

    The deadline is checked again here, because it may have been extended since the leader planned
    the command. The ids may include allocations that cannot move yet.
    """
    unpaced: list[Allocation] = []
    paced: list[Allocation] = []
    first_ids: set[str] = set()
    job_keys = {one.job_key for one in allocations}
    copy_ids = {id_ for key in job_keys for id_ in copy_ids_of(state, key)}
    for allocation in allocations:
        node = state.node(allocation.node_key)
        strategy = None if node is None else node.drain_strategy
        if strategy is None or stays(state, allocation):
            continue
        is_system = allocation.job_type.is_daemon
        if is_system and strategy.ignore_system_jobs:
            continue
        if not command.is_paced and is_forced(strategy, command.at_ns):
            unpaced.append(allocation)
        elif command.is_paced and allocation.needs_room:
            unpaced.append(allocation)  # its first mark has used the budget
        elif allocation.id not in copy_ids:
            paced.append(allocation)
            if would_start_first(state, allocation, strategy):
                first_ids.add(allocation.id)
        elif not is_available(state, allocation):
            # This is a copy. An available copy first takes over, and only moves after that.
            paced.append(allocation)
    system = [one for one in paced if _is_system_due(state, one, command)]
    drainable_ids = {one.id for one in (*unpaced, *system, *_paced(state, paced))}
    return [one for one in allocations if one.id in drainable_ids], first_ids


def _is_system_due(
    state: State, allocation: Allocation, command: MarkAllocations
) -> bool:
    """Say whether the allocation is a system job's, and all other work on its node has ended.

    The allocations of system jobs do not count as other work. The answer is false if the command
    has `is_paced`.
    """
    if command.is_paced or not allocation.job_type.is_daemon:
        return False
    return not any(map(is_unfinished, state.allocations_on(allocation.node_key)))


def _paced(state: State, allocations: list[Allocation]) -> list[Allocation]:
    """Return the allocations that may move now within their groups' `migrate` limits.

    Allocations that are terminal or migrating already, or whose job or group is gone, are left
    out.
    """
    candidates: dict[tuple[JobKey, str], list[Allocation]] = {}
    for one in allocations:
        if not (one.is_terminal or one.is_migrating):
            candidates.setdefault((one.job_key, one.task_group), []).append(one)
    kept: list[Allocation] = []
    for (key, name), members in candidates.items():
        job = state.job(key)
        group = None if job is None else job.group(name)
        if job is not None and group is not None:
            limit = move_limit(state, job, group)
            expendable = {
                one.id: one
                for one in members
                if limit.frees_expendable and is_expendable(one)
            }
            others = (one for one in members if one.id not in expendable)
            kept += expendable.values()
            kept += within_limit(state, limit, others)
    return kept


def _merged(known: DesiredTransition, more: DesiredTransition) -> DesiredTransition:
    """Return the transition `known`, updated with the flags that are set in `more`."""
    return DesiredTransition(
        migrate=known.migrate if more.migrate is None else more.migrate,
        reschedule=known.reschedule if more.reschedule is None else more.reschedule,
        force_reschedule=(
            known.force_reschedule
            if more.force_reschedule is None
            else more.force_reschedule
        ),
        no_shutdown_delay=known.no_shutdown_delay or more.no_shutdown_delay,
        start_first=more.start_first if more.migrate else known.start_first,
        needs_room=more.needs_room if more.migrate else known.needs_room,
    )


@evolves(
    AllocationPlaced,
    AllocationUpdated,
    AllocationMarked,
    AllocationReported,
    AllocationPromoted,
    AllocationHealthSet,
)
def evolve_allocation_written(state: State, event: AllocationChanged) -> None:
    known = state.allocations.get(event.allocation.id)
    if known is not None and event.allocation.task_states is not known.task_states:
        share_task_states(event.allocation)
    state.put(State.allocations, event.allocation)
    if known is None or known.version_key == event.allocation.version_key:
        return
    if not state.allocations_by_job.has_version(known.version_key):
        prune_versions(state, known.job_key)


@evolves(AllocationRemoved)
def evolve_allocation_removed(state: State, event: AllocationRemoved) -> None:
    version = event.allocation.version_key
    state.remove(State.allocations, event.allocation.id)
    state.remove(State.nomad_task_tokens, event.allocation.id)
    state.remove(State.service_reports, event.allocation.id)
    if not state.allocations_by_job.has_version(version):
        prune_versions(state, event.allocation.job_key)
    if state.version >= DEPLOYMENTS_VERSION:
        state.indexes[REMOVED_ALLOCATIONS] = state.indexes[ALLOCATIONS]


# Garbage collection
#
# The leader decides what is old enough. Whether a record is still needed is checked again
# here, since the leader saw an earlier state.

_NO_JOBS: Final = frozenset[JobKey]()


@decides(CollectGarbage)
def decide_collect_garbage(
    state: State, command: CollectGarbage, index: int
) -> list[Event]:
    """Remove the listed records that are no longer needed, and expire old idempotency keys.

    The records are jobs, deployments, allocations, evaluations and nodes. One that is gone or
    still needed is skipped, without a refusal.
    """
    jobs = [
        state.jobs[seen.key]
        for seen in dict.fromkeys(command.jobs)
        if is_seen_job_over(state, seen)
    ]
    job_keys = frozenset(job.key for job in jobs)
    allocations = [
        state.allocations[id_]
        for id_ in dict.fromkeys(command.allocation_ids)
        if is_allocation_spent(state, id_, job_keys)
    ]
    removed = frozenset(allocation.id for allocation in allocations)
    evaluations = [
        state.evaluations[id_]
        for id_ in dict.fromkeys(command.evaluation_ids)
        if is_evaluation_spent(state, id_, removed)
    ]
    node_keys = [
        seen.key
        for seen in dict.fromkeys(command.nodes)
        if is_seen_node_gone(state, seen)
    ]
    deployments = [
        state.deployments[id_]
        for id_ in dict.fromkeys(command.deployment_ids)
        if is_deployment_spent(state, id_)
    ]
    return [
        *(event for job in jobs for event in decide_purge_job(state, job)),
        *(DeploymentRemoved(one) for one in deployments if one.job_key not in job_keys),
        *(AllocationRemoved(allocation) for allocation in allocations),
        *(EvaluationRemoved(evaluation) for evaluation in evaluations),
        *(NodePurged(key, state.nodes[key]) for key in node_keys),
        *decide_expire_keys(state, command.expired_keys_index, index),
    ]


def is_job_over(state: State, job: Job) -> bool:
    """Say whether the job is dead, is stopped or a batch job, and has no work left.

    Work is a live allocation or an open evaluation.
    """
    work = state.work_of(job.key)
    return (
        job.status is JobStatus.DEAD
        and (job.stop or job.type.runs_to_completion)
        and not work.live_allocations
        and not work.open_evaluations
    )


def is_seen_job_over(state: State, seen: SeenJob) -> bool:
    """Say whether the job is unchanged since the leader saw it, and over."""
    job = state.job(seen.key)
    return (
        job is not None
        and job.modify_index == seen.modify_index
        and is_job_over(state, job)
    )


def is_allocation_spent(
    state: State, id_: str, removed_jobs: frozenset[JobKey] = _NO_JOBS
) -> bool:
    """Say whether garbage collection may remove the allocation.

    The allocation must exist, and no longer run on its node (`is_off_its_node`). Nothing more is
    needed if its job was purged, even if a new job has the same id, or if its job is among
    `removed_jobs`, which the same entry removes. Otherwise the allocation must have been told to
    stop, be complete or have a replacement. So a failed allocation that was neither stopped nor
    replaced is kept.

    A batch job's allocations are kept as long as the job is, or the finished work would run again.
    Also kept are the allocations of a system job's `failed_deployment`, and those that a deployment
    may still need (`_awaits_repair`).
    """
    allocation = state.allocations.get(id_)
    if allocation is None or not is_off_its_node(state, allocation):
        return False
    key = allocation.job_key
    job = None if key in removed_jobs else state.job(key)
    if job is None or job.create_index != allocation.job_create_index:
        return True
    failed = failed_deployment(state, job)
    if failed is not None and failed.id == allocation.deployment_id:
        return False  # these allocations record on which nodes the deployment failed
    if allocation.job_type.runs_to_completion or _awaits_repair(state, job, allocation):
        return False
    return (
        allocation.is_server_terminal
        or allocation.client_status == COMPLETE
        or bool(allocation.next_allocation)
    )


def _awaits_repair(state: State, job: Job, ended: Allocation) -> bool:
    """Say whether the job's latest deployment may still need the record of an ended allocation.

    The answer is true if the allocation has no replacement, its instance is still wanted, and the
    job has a latest deployment that has not succeeded. A canary must also belong to that
    deployment, which must be active. For any other allocation, the job must use deployments
    (`has_deployments`) and not be stopped.

    The reason: a deployment that is paused, has failed or has canaries places an instance only as
    the replacement of such a record. If the record were collected, the instance would stay
    missing.
    """
    if ended.next_allocation:
        return False
    is_wanted = ended.is_instance_wanted or (
        job.type.is_daemon and ended.was_stopped_for(StopReason.NODE_TAINTED)
    )
    if not is_wanted:
        return False
    latest = state.latest_deployment(job.key)
    if latest is None or latest.status == DEPLOYMENT_SUCCESSFUL:
        return False
    if is_canary(ended):
        # The deployment watcher has to see that the canary has ended.
        return latest.is_active and ended.deployment_id == latest.id
    return has_deployments(job, state.version) and not job.stop


def is_off_its_node(state: State, allocation: Allocation) -> bool:
    """Say whether the allocation no longer counts as running on its node.

    The answer is true for a client-terminal allocation. It is also true for an allocation that was
    told to stop and whose node is down or purged, unless the network may be to blame for the node's
    silence (`is_in_doubt`): the allocation may then still run.
    """
    if allocation.is_client_terminal:
        return True
    node = state.node(allocation.node_key)
    is_silent = node is None or node.status is NodeStatus.DOWN
    is_stopped = allocation.is_server_terminal and not is_in_doubt(state, allocation)
    return is_stopped and is_silent


def is_evaluation_spent(
    state: State, id_: str, removed_allocations: frozenset[str] = frozenset()
) -> bool:
    """Say whether an evaluation is terminal, and has no allocations but `removed_allocations`."""
    evaluation = state.evaluations.get(id_)
    if evaluation is None or not evaluation.is_terminal:
        return False
    return all(
        allocation_id in removed_allocations
        for allocation_id in state.allocations_by_evaluation.group(id_)
    )


def is_deployment_spent(state: State, id_: str) -> bool:
    """Say whether a deployment is of an earlier job version, and all its allocations are terminal.

    The current version's deployment stays even if it failed: without it the scheduler would
    start the same rollout again.
    """
    deployment = state.deployments.get(id_)
    return (
        deployment is not None
        and deployment.version_key != version_key(state.jobs[deployment.job_key])
        and all(
            one.is_terminal
            for one, _ in state.headcount(deployment.job_key)
            if one.deployment_id == id_
        )
    )


def is_seen_node_gone(state: State, seen: SeenNode) -> bool:
    """Say whether garbage collection may remove the node.

    The node must exist, be unchanged since the leader saw it, be down, and have no live
    allocation. It is kept if it has a hold other than a shutdown's (`is_pinned`), or if its work
    is still waited for (`doubted_until`). An external node is always kept.
    """
    node = state.ordinary_nodes.get(seen.key)
    return (
        node is not None
        and node.modify_index == seen.modify_index
        and node.status is NodeStatus.DOWN
        and not (node.doubted_until or is_pinned(node, state.version))
        and all(item.is_terminal for item in state.allocations_on(seen.key))
    )
