"""Deployments: their counters, operators' commands, the watcher's steps, and checks of plans.

A scheduler's plan creates and completes a deployment. A new job version cancels it (see `jobs`). An
allocation's verdict is the first judgement of its health. A deployment counts verdicts, and not the
results of later checks.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence, Set as AbstractSet
from functools import partial
from itertools import chain
from typing import Final

from msgspec.structs import replace

from nodestate.fsm.availability import (
    first_verdict,
    is_available,
    is_canary,
    is_deployed,
    is_failed_or_judged_unhealthy,
    is_serving,
    unavailable_count,
)
from nodestate.fsm.buckets import Headcount, NodeKind, node_kind
from nodestate.fsm.disconnects import is_left_to_doubt
from nodestate.fsm.evaluations import AppliedEntry, make_evaluation
from nodestate.fsm.jobs import (
    decide_same_source,
    decide_stability,
    decide_version,
    is_same_spec,
    reverted_to,
)
from nodestate.fsm.registry import Decision, decides, evolves
from nodestate.fsm.state import ALLOCATIONS, State
from nodestate.fsm.system_failures import is_departure
from nodestate.model.allocation import (
    COMPLETE,
    PENDING,
    RUNNING,
    Allocation,
    DeploymentStatus,
    Health,
    StopReason,
    failing_task,
    has_attempts_left,
    present_health,
)
from nodestate.model.command import (
    AdvanceDeployments,
    FailDeployment,
    PauseDeployment,
    PromoteDeployment,
    SetAllocationHealth,
)
from nodestate.model.deployment import (
    DEPLOYMENT_CANCELLED,
    DEPLOYMENT_FAILED,
    DEPLOYMENT_PAUSED,
    DEPLOYMENT_RUNNING,
    DEPLOYMENT_SUCCESSFUL,
    FAILED_BY_OPERATOR,
    FAILED_DEADLINE,
    FAILED_UNHEALTHY,
    IS_PAUSED,
    IS_SUCCESSFUL,
    NO_NODE_LEFT,
    NO_STABLE_VERSION,
    NODE_WENT_AWAY,
    ROLLING_BACK,
    SAME_SPECIFICATION,
    SYSTEM_HEALTH,
    Deployment,
    DeploymentGroup,
    changed_deployment,
    has_own_update,
    update_of,
    with_new_deadline,
)
from nodestate.model.evaluation import (
    EVAL_CANCELED,
    EVAL_PENDING,
    DeploymentPlan,
    Plan,
    Stop,
    Trigger,
)
from nodestate.model.event import (
    AllocationChanged,
    AllocationHealthSet,
    AllocationMarked,
    AllocationPromoted,
    DeploymentChanged,
    DeploymentCounted,
    DeploymentPlanned,
    DeploymentPromoted,
    DeploymentRemoved,
    DeploymentStatusUpdated,
    EvaluationCreated,
    Event,
    NodeChanged,
)
from nodestate.model.job import Job, JobKey, version_key
from nodestate.model.node import ELIGIBLE, NodeKey
from nodestate.model.outcome import DEPLOYMENT_NOT_FOUND, Accepted, RefusalCode, Refused
from nodestate.model.text import Timestamp, fault_list
from nodestate.model.versions import (
    CLOSED_GAPS_VERSION,
    DEFAULT_DEPLOYMENTS_VERSION,
    RETURNS_VERSION,
    SYSTEM_FAILURES_VERSION,
)

NO_ALLOCATION_NAMED: Final = "must specify at least one healthy/unhealthy allocation ID"


def find_active(state: State, id_: str, verb: str) -> Deployment | Refused:
    """Return the deployment if it is running or paused, else a refusal.

    A missing deployment is refused with `NOT_FOUND`. A deployment that has ended is refused with
    the text "can't `verb` terminal deployment".
    """
    deployment = state.deployments.get(id_)
    if deployment is None:
        return Refused(RefusalCode.NOT_FOUND, DEPLOYMENT_NOT_FOUND)
    if not deployment.is_active:
        return Refused(RefusalCode.CONFLICT, f"can't {verb} terminal deployment")
    return deployment


def _evaluation(
    state: State, deployment: Deployment, entry: AppliedEntry
) -> EvaluationCreated:
    kind = (state.jobs[deployment.job_key].type, deployment.eval_priority)
    made = make_evaluation(deployment.job_key, kind, Trigger.DEPLOYMENT_WATCHER, entry)
    return EvaluationCreated(replace(made.evaluation, deployment_id=deployment.id))


def _extended(group: DeploymentGroup, at_ns: int) -> DeploymentGroup:
    """Return the group with its progress deadline restarted, if that deadline is running."""
    return with_new_deadline(group, at_ns) if group.require_progress_by.ns else group


# Counters and deadlines, which follow from changes of allocations


def with_counters(
    state: State, events: list[Event], index: int, at_ns: int
) -> list[Event]:
    """Return an entry's events, with the deployments' counters updated for its allocations.

    If a deployment has an event already, the counters go into that event; otherwise a
    `DeploymentCounted` is added. No allocation or deployment may be in more than one of `events`,
    and none is in more than one event of the result.
    """
    written = {
        event.deployment.id: event.deployment
        for event in events
        if isinstance(event, DeploymentChanged)
    }
    if not written and not state.deployments:
        return events
    for event in events:
        if not isinstance(event, AllocationChanged):
            continue
        allocation = event.allocation
        id_ = allocation.deployment_id
        name = allocation.task_group
        deployment = written.get(id_) or state.deployments.get(id_)
        if deployment is None or name not in deployment.task_groups:
            continue
        group = _counted(
            deployment, state.allocations.get(allocation.id), allocation, at_ns
        )
        if group != deployment.task_groups[name]:
            groups = deployment.task_groups | {name: group}
            written[id_] = changed_deployment(
                deployment, index, at_ns, task_groups=groups
            )
    merged = [
        replace(event, deployment=written.pop(event.deployment.id))
        if isinstance(event, DeploymentChanged)
        else event
        for event in events
    ]
    return [*merged, *map(DeploymentCounted, written.values())]


def _counted(
    deployment: Deployment, before: Allocation | None, after: Allocation, at_ns: int
) -> DeploymentGroup:
    """Return the allocation's deployment group, with counters and deadline after the change."""
    group = deployment.task_groups[after.task_group]
    if before is None or before.deployment_id != deployment.id:
        group = replace(group, placed_allocs=group.placed_allocs + 1)
        if is_canary(after):
            canaries = (*(group.placed_canaries or ()), after.id)
            group = replace(group, placed_canaries=canaries)
        if group.require_progress_by.ns:
            return group
        return with_new_deadline(group, at_ns)
    old_verdict = first_verdict(before)
    new_verdict = first_verdict(after)
    healthy_count = group.healthy_allocs
    unhealthy_count = group.unhealthy_allocs
    if old_verdict is True:
        healthy_count -= 1
    elif old_verdict is False:
        unhealthy_count -= 1
    if new_verdict is True:
        healthy_count += 1
    elif new_verdict is False:
        unhealthy_count += 1
    group = replace(
        group, healthy_allocs=healthy_count, unhealthy_allocs=unhealthy_count
    )
    # A healthy canary may be drained or lost long after the deadline, while it waits for
    # promotion. Its replacement needs time of its own.
    has_left = deployment.is_active and is_done(before) and not is_done(after)
    if has_left or (new_verdict and not old_verdict):
        # Use the server's time, because an agent's clock may be ahead or behind.
        return with_new_deadline(group, at_ns)
    return group


def is_done(allocation: Allocation) -> bool:
    """Say whether the allocation counts as progress: found healthy, and not ended or replaced."""
    return allocation.is_healthy and not (
        allocation.is_terminal or allocation.next_allocation
    )


def _is_awaited(deployment: Deployment, one: Allocation) -> bool:
    """Say whether the deployment's progress depends on the allocation.

    The allocation must be in the deployment, and not told to stop. While its group waits for
    promotion only canaries count, and otherwise only allocations that are not canaries.
    """
    group = deployment.task_groups.get(one.task_group)
    return (
        group is not None
        and one.deployment_id == deployment.id
        and not one.is_server_terminal
        and is_canary(one) == group.is_canarying
    )


class ProgressCounts:
    """Counts, by group, the allocations on which a deployment's progress depends.

    `done` counts the allocations that pass `is_done`, and `available` those that pass
    `is_deployed`. The counts are valid only until the state changes.
    """

    def __init__(self, state: State, deployment: Deployment) -> None:
        self._state = state
        self.deployment = deployment
        self.done: Counter[str] = Counter()
        self.available: Counter[str] = Counter()
        for one, count in state.headcount(deployment.job_key):
            if _is_awaited(deployment, one):
                if is_done(one):
                    self.done[one.task_group] += count
                if is_deployed(state, one):
                    self.available[one.task_group] += count

    def awaited(self, is_wanted: Callable[[Allocation], bool]) -> list[Allocation]:
        """Return the allocations that the deployment depends on and that `is_wanted` selects.

        `is_wanted` is called with one sample of each bucket, so it must read only what all
        allocations of a bucket share (see `buckets`).
        """
        return self._state.allocations_like(
            self.deployment.job_key,
            lambda one: _is_awaited(self.deployment, one) and is_wanted(one),
        )

    def changed_index(self) -> int:
        """Return the index of the last change of an allocation that the scheduler must act on.

        An allocation counts if it passes `is_deployed`, if its checks have a status, or if it
        completed without a replacement and the deployment is running. It must be in one of the
        deployment's groups, and not told to stop, but may belong to an earlier deployment. Return 0
        if no allocation counts.
        """
        state = self._state
        deployment = self.deployment
        # In a paused deployment, an allocation that completes gets its evaluation from the
        # agent's report.
        is_running = deployment.status == DEPLOYMENT_RUNNING
        index = 0
        for bucket in state.buckets_of(deployment.job_key):
            one = bucket.sample
            if one.task_group not in deployment.task_groups or one.is_server_terminal:
                continue
            is_gap = (
                is_running and one.client_status == COMPLETE and not one.next_allocation
            )
            is_news = is_gap or is_deployed(state, one) or one.checks
            if is_news and bucket.modify_index:
                # After a restore, a record's own index cannot be compared with this log's
                # indexes.
                index = max(index, state.record_index(ALLOCATIONS, bucket))
        return index

    def deadlines(self) -> dict[str, int]:
        """Return the progress deadline, in ns, of each group that still lacks healthy allocations.

        The result is empty unless the deployment is running. It is also empty while a doubt about
        the network suspends the deadlines (`_rest_in_doubt`).
        """
        if self.deployment.status != DEPLOYMENT_RUNNING:
            return {}
        if _rest_in_doubt(self._state, self.deployment.job_key):
            return {}
        return {
            name: group.require_progress_by.ns
            for name, group in self.deployment.task_groups.items()
            if group.require_progress_by.ns and self.done[name] < group.needed_count
        }


def _rest_in_doubt(state: State, key: JobKey) -> bool:
    """Say whether the job's progress deadlines are suspended, as it has work on a doubted node.

    A node is doubted if the network may be to blame for its silence. Before `RETURNS_VERSION` the
    deadlines of all jobs are suspended while any node is doubted.
    """
    if not state.doubted_keys or state.version < RETURNS_VERSION:
        return bool(state.doubted_keys)
    return any(
        state.allocations[id_].node_key in state.doubted_keys
        for bucket in state.buckets_of(key)
        if node_kind(state.node(bucket.sample.node_key)) is NodeKind.GONE
        if not bucket.sample.is_client_terminal
        for id_ in bucket.members
    )


def decide_rested(
    state: State, keys: Iterable[NodeKey], index: int, at_ns: int
) -> Iterator[Event]:
    """Restart the suspended progress deadlines, when the doubt about the nodes in `keys` ends.

    Time during a doubt about the network must not count. Otherwise a network cut would fail the
    deployments, and their reverts would stop work that is fine.
    """
    ids = set(state.active_deployment_ids)
    if ids and state.version >= RETURNS_VERSION:
        on_nodes = chain.from_iterable(map(state.allocations_on, keys))
        job_keys = {one.job_key for one in on_nodes if not one.is_client_terminal}
        ids = {id_ for id_ in ids if state.deployments[id_].job_key in job_keys}
    for id_ in sorted(ids):
        deployment = state.deployments[id_]
        groups = {
            name: _extended(group, at_ns)
            for name, group in deployment.task_groups.items()
        }
        restarted = changed_deployment(deployment, index, at_ns, task_groups=groups)
        yield DeploymentCounted(restarted)


def _staying(state: State, key: JobKey, stopped_ids: AbstractSet[str]) -> Headcount:
    """Return the job's headcount, with a count of -1 added for each of `stopped_ids`."""
    stopped = (state.allocations[id_] for id_ in stopped_ids)
    return state.headcount(key) + [(one, -1) for one in stopped if one.job_key == key]


def system_members(
    state: State, deployment: Deployment, leaving_ids: AbstractSet[str]
) -> dict[str, Headcount]:
    """Return, by group, the allocations that count for a system job's deployment.

    Only the deployment's own allocations count, and none that is told to stop or is in
    `leaving_ids`. An allocation is also left out if it is replaced, is migrating, is on a node that
    is gone, or has completed on a node that takes no replacement. But in these four cases a failed
    or unhealthy allocation still counts.

    The caller must add up the counts: an allocation in `leaving_ids` is taken out by an extra item
    with the count -1.
    """
    if state.version >= CLOSED_GAPS_VERSION:
        ended = state.completed_allocations_of(deployment.job_key)
        leaving_ids = leaving_ids | {x.id for x in ended if _is_abandoned(state, x)}
        # Unhealthy work stays, or the deployment could succeed before the watcher fails it.
        leaving_ids -= {x.id for x in ended if is_failed_or_judged_unhealthy(x)}
    members: dict[str, Headcount] = defaultdict(list)
    for one, count in _staying(state, deployment.job_key, leaving_ids):
        is_gone = node_kind(state.node(one.node_key)) is NodeKind.GONE
        # An allocation that a doubt covers still counts, so that the rollout does not go on to
        # the next node: the new version may be what has killed this one.
        if one.is_unknown and is_left_to_doubt(one, state.job_of(one)):
            is_gone = False
        has_left = is_gone or one.next_allocation or one.is_migrating
        if _is_awaited(deployment, one) and (
            is_failed_or_judged_unhealthy(one) or not has_left
        ):
            members[one.task_group].append((one, count))
    return members


def _is_abandoned(state: State, ended: Allocation) -> bool:
    """Say whether the allocation's node is ineligible, or outside the job's pool or datacenters.

    Such a node takes no replacement. Constraints are not looked at. The answer is false if the
    node or the job is purged.
    """
    node = state.node(ended.node_key)
    job = state.job(ended.job_key)
    if node is None or job is None:
        return False
    return node.scheduling_eligibility != ELIGIBLE or not job.is_for(node)


def is_rolled_out(
    state: State, deployment: Deployment, stopped_ids: AbstractSet[str] = frozenset()
) -> bool:
    """Say whether no group waits for promotion, and each has reached its `desired_total`.

    An allocation of the deployment counts if it passes `is_deployed`, is not a canary, and is not
    in `stopped_ids`.
    """
    counts: Counter[str] = Counter()
    for one, count in _staying(state, deployment.job_key, stopped_ids):
        if _is_awaited(deployment, one) and is_deployed(state, one):
            counts[one.task_group] += count
    return all(
        not group.is_canarying and counts[name] >= group.desired_total
        for name, group in deployment.task_groups.items()
    )


def _deployment_decision(deployment: Deployment, events: list[Event]) -> Decision:
    """Return the events together with the answer for the caller.

    The answer has the deployment's modify index after the events, and the version to which its
    job was reverted, if any.
    """
    reverted = None
    for event in events:
        if isinstance(event, DeploymentChanged):
            deployment = event.deployment
        if isinstance(event, DeploymentStatusUpdated):
            reverted = event.reverted_job_version
    answer = Accepted(
        deployment_modify_index=deployment.modify_index, reverted_job_version=reverted
    )
    return Decision(events, answer)


# Pausing


@decides(PauseDeployment)
def decide_pause(
    state: State, command: PauseDeployment, index: int
) -> Decision | Refused:
    """Pause or resume; time spent paused does not count towards the progress deadline.

    Resuming creates an evaluation. Nothing changes if the deployment has the wanted status
    already. Refused if it is missing or has ended.
    """
    found = find_active(state, command.id, "pause" if command.is_paused else "resume")
    if isinstance(found, Refused):
        return found
    status = DEPLOYMENT_PAUSED if command.is_paused else DEPLOYMENT_RUNNING
    if found.status == status:
        return _deployment_decision(found, [])
    at_ns = command.at_ns
    deployment = changed_deployment(
        found,
        index,
        at_ns,
        status=status,
        status_description=IS_PAUSED,
        task_groups={
            name: _extended(group, at_ns) for name, group in found.task_groups.items()
        },
    )
    events: list[Event] = [DeploymentStatusUpdated(deployment)]
    if not command.is_paused:
        events.append(
            _evaluation(state, found, AppliedEntry(index, at_ns, command.seed))
        )
    return _deployment_decision(found, events)


# Promotion


@decides(PromoteDeployment)
def decide_promote(
    state: State, command: PromoteDeployment, index: int
) -> Decision | Refused:
    """Promote all of the chosen groups, or none; unknown names are ignored, as in Nomad.

    Refused if the deployment is missing or has ended, or if a chosen group has fewer healthy
    canaries than it wants. Nothing changes if all chosen groups are promoted already. If all
    names are unknown, the deployment is still written, and gets an evaluation.
    """
    found = find_active(state, command.id, "promote")
    if isinstance(found, Refused):
        return found
    chosen = found.task_groups.keys()
    names = sorted(chosen if command.is_all else chosen & set(command.groups))
    if names and all(found.task_groups[name].promoted for name in names):
        return _deployment_decision(found, [])
    entry = AppliedEntry(index, command.at_ns, command.seed)
    promoted = _promote(state, ProgressCounts(state, found), names, entry)
    if isinstance(promoted, Refused):
        return promoted
    return _deployment_decision(found, promoted)


def _promote(
    state: State, progress: ProgressCounts, names: list[str], entry: AppliedEntry
) -> list[Event] | Refused:
    """Return the events that promote the named groups; refuse if one lacks healthy canaries."""
    index = entry.entry_index
    at_ns = entry.at_ns
    deployment = progress.deployment
    counts = progress.available
    groups = dict(deployment.task_groups)
    faults = [
        f'Task group "{name}" has {counts[name]}/{groups[name].desired_canaries} '
        "healthy allocations"
        for name in names
        if groups[name].is_canarying and counts[name] < groups[name].desired_canaries
    ]
    if faults:
        return Refused(RefusalCode.CONFLICT, fault_list(faults))
    for name in names:
        groups[name] = replace(_extended(groups[name], at_ns), promoted=True)
    promoted = changed_deployment(deployment, index, at_ns, task_groups=groups)
    canaries = [
        AllocationPromoted(
            replace(_with_status(one, entry, canary=False), alloc_modify_index=index)
        )
        for one in state.allocations_like(deployment.job_key, is_canary)
        if one.deployment_id == deployment.id
        and not one.is_terminal
        and one.task_group in names
    ]
    return [
        DeploymentPromoted(promoted),
        *canaries,
        _evaluation(state, deployment, entry),
    ]


def _with_status(
    allocation: Allocation, entry: AppliedEntry, **fields: object
) -> Allocation:
    """Return the allocation with these fields of its deployment status changed."""
    status = allocation.deployment_status or DeploymentStatus()
    return replace(
        allocation,
        deployment_status=replace(status, modify_index=entry.entry_index, **fields),
        modify_index=entry.entry_index,
        modify_time=entry.at_ns,
    )


# Failure


@decides(FailDeployment)
def decide_fail(
    state: State, command: FailDeployment, index: int
) -> Decision | Refused:
    """Fail the deployment, and revert its job if any group has `auto_revert`.

    The job goes back to its newest stable version, if that has another specification (see
    `_fail`). Refused if the deployment is missing or has ended.
    """
    found = find_active(state, command.id, "fail")
    if isinstance(found, Refused):
        return found
    entry = AppliedEntry(index, command.at_ns, command.seed)
    events = _fail(state, found, FAILED_BY_OPERATOR, found.task_groups, entry)
    return _deployment_decision(found, events)


def _fail(
    state: State,
    deployment: Deployment,
    description: str,
    group_names: Iterable[str],
    entry: AppliedEntry,
) -> list[Event]:
    """Fail the deployment, and revert its job if one of the named groups has `auto_revert`.

    The job goes back to its newest stable version. The job is not reverted if it has no stable
    version, if `reverted_to` refuses that version, or if that version has the same specification;
    `description` is extended to say so. An evaluation is created in every case.
    """
    reverted: list[Event] = []
    reverted_version = None
    if any(deployment.task_groups[name].auto_revert for name in group_names):
        job = state.jobs[deployment.job_key]
        stable = state.stable_version(job)
        target = None if stable is None else reverted_to(state, job, stable)
        if target is None or isinstance(target, Refused):
            description += NO_STABLE_VERSION
        elif is_same_spec(target, job):
            description += SAME_SPECIFICATION.format(target.version)
        else:
            description += ROLLING_BACK.format(target.version)
            reverted_version = target.version
            reverted = decide_version(state, target, entry, is_rollback=True)
            reverted += decide_same_source(state, target, reverted)
    failed = changed_deployment(
        deployment,
        entry.entry_index,
        entry.at_ns,
        status=DEPLOYMENT_FAILED,
        status_description=description,
    )
    return [
        DeploymentStatusUpdated(failed, reverted_version),
        *reverted,
        _evaluation(state, deployment, entry),
    ]


def with_departures(
    state: State, events: Sequence[Event], index: int, at_ns: int
) -> Sequence[Event]:
    """Return the events, plus the failure of each system deployment that they take a node from.

    A deployment fails if a node goes away (see `is_departure`) before its new allocation there
    is healthy, because the new version may have killed the node. That allocation is marked
    unhealthy. This must happen in the same entry. The deployment watcher would be too late: the
    scheduler would go on to update the next node.
    """
    if state.version < SYSTEM_FAILURES_VERSION:
        return events
    departed = {
        x.key: x for x in events if isinstance(x, NodeChanged) and is_departure(x)
    }
    unjudged: dict[str, list[Allocation]] = defaultdict(list)
    for one in chain.from_iterable(map(state.allocations_on, departed)):
        if _is_on_trial(state, one):
            unjudged[one.deployment_id].append(one)
    if not unjudged:
        return events
    entry = AppliedEntry(index, at_ns, b"%d %d" % (index, at_ns))
    kept = list(events)
    added: list[Event] = []
    counted = {x.deployment.id: x for x in events if isinstance(x, DeploymentCounted)}
    written = {x.allocation.id: x for x in events if isinstance(x, AllocationChanged)}
    for id_, members in unjudged.items():
        # The end of a doubt writes the deployment too, and an entry may write it only once.
        if id_ in counted:
            kept.remove(counted[id_])
        for one in members:
            # A disconnect writes the allocation too, and an entry may write it only once.
            event = written.get(one.id)
            if event is None:
                event = AllocationHealthSet(one)
            else:
                kept.remove(event)
            judged = _with_status(event.allocation, entry, healthy=False)
            added.append(replace(event, allocation=judged))
        text = FAILED_UNHEALTHY + NODE_WENT_AWAY.format(members[0].node_name)
        names = [one.task_group for one in members]
        added += _fail(state, state.deployments[id_], text, names, entry)
    return kept + with_counters(state, added, index, at_ns)


def _is_on_trial(state: State, one: Allocation) -> bool:
    """Say whether the allocation is new in an active system deployment, and not yet healthy.

    The deployment fails if the node of such an allocation goes away. The answer is false if the
    allocation was healthy before an in-place update, is finished or replaced, or is still
    pending in a stable job version.
    """
    if (
        not one.job_type.is_daemon
        or one.deployment_id not in state.active_deployment_ids
    ):
        return False
    if (
        one.is_healthy
        or one.was_healthy is True
        or one.is_finished
        or one.next_allocation
    ):
        return False
    # A pending allocation of a stable version does not count. Otherwise a revert would fail at
    # the first node that is dead, but not yet marked down.
    return not (one.client_status == PENDING and state.jobs[one.job_key].stable)


@decides(SetAllocationHealth)
def decide_set_health(
    state: State, command: SetAllocationHealth, index: int
) -> Decision | Refused:
    """Set allocations' health as an operator says; an unhealthy allocation fails the deployment.

    The job is then reverted as in `_fail`, if the group of an unhealthy allocation has
    `auto_revert`. Refused if the deployment is missing or has ended, if no allocation is named, or
    if a named allocation is unknown or not in the deployment.
    """
    verdicts = dict.fromkeys(command.healthy_ids, True)
    verdicts |= dict.fromkeys(command.unhealthy_ids, False)
    if not verdicts:
        return Refused(RefusalCode.INVALID, NO_ALLOCATION_NAMED)
    found = find_active(state, command.id, "set health of allocations for a")
    if isinstance(found, Refused):
        return found
    entry = AppliedEntry(index, command.at_ns, command.seed)
    events: list[Event] = []
    for id_, is_healthy in verdicts.items():
        allocation = state.allocations.get(id_)
        if allocation is None:
            return Refused(RefusalCode.INVALID, f'unknown alloc "{id_}"')
        if allocation.deployment_id != found.id:
            reason = f'alloc "{id_}" is not part of deployment "{found.id}"'
            return Refused(RefusalCode.INVALID, reason)
        if first_verdict(allocation) is not is_healthy:
            now = Timestamp(command.at_ns)
            judged = _with_status(allocation, entry, healthy=is_healthy, timestamp=now)
            events.append(AllocationHealthSet(judged))
    if command.unhealthy_ids:
        names = {state.allocations[id_].task_group for id_ in command.unhealthy_ids}
        events += _fail(
            state, found, FAILED_UNHEALTHY, names & found.task_groups.keys(), entry
        )
    elif events:
        events.append(_evaluation(state, found, entry))
    events = with_counters(state, events, index, command.at_ns)
    return _deployment_decision(found, events)


# The leader's deployment watcher
#
# The leader only names deployments. What happens to them is decided here, from the state at
# that entry, so an entry that is late or repeated cannot promote, revert or evaluate twice.


@decides(AdvanceDeployments)
def decide_advance(
    state: State, command: AdvanceDeployments, index: int
) -> list[Event]:
    """Take the `next_step` of each of the command's deployments that is still active."""
    entry = AppliedEntry(index, command.at_ns, command.seed)
    events: list[Event] = []
    for id_ in dict.fromkeys(command.ids):
        if id_ in state.active_deployment_ids:
            progress = ProgressCounts(state, state.deployments[id_])
            events += next_step(state, progress, entry)
    return events


def next_step(
    state: State, progress: ProgressCounts, entry: AppliedEntry
) -> list[Event]:
    """Return the events of the step that is due for an active deployment; none if no step is due.

    The first of these that applies is taken: mark allocations healthy that get no verdict from
    their agent, fail the deployment (`_is_fatal`, or a missed progress deadline), promote it
    automatically, or create an evaluation. With that evaluation, failed and unhealthy
    allocations are marked for rescheduling.
    """
    deployment = progress.deployment
    now = Timestamp(entry.at_ns)
    presumed: list[Event] = [
        AllocationHealthSet(_with_status(one, entry, healthy=True, timestamp=now))
        for due_ns, one in presumed_healthy(state, progress, entry.at_ns)
        if due_ns <= entry.at_ns
    ]
    if presumed:
        presumed.append(_evaluation(state, deployment, entry))
        return with_counters(state, presumed, entry.entry_index, entry.at_ns)
    unhealthy = progress.awaited(is_failed_or_judged_unhealthy)
    fatal = [one.task_group for one in unhealthy if _is_fatal(state, deployment, one)]
    if fatal:
        return _fail(state, deployment, FAILED_UNHEALTHY, fatal, entry)
    deadlines = progress.deadlines()
    if any(due_ns <= entry.at_ns for due_ns in deadlines.values()):
        return _fail(state, deployment, FAILED_DEADLINE, deadlines, entry)
    is_due = deployment.status == DEPLOYMENT_RUNNING and deployment.is_auto_promoted
    if is_due and not progress.awaited(partial(_blocks_auto_promotion, state)):
        promoted = _promote(state, progress, sorted(deployment.task_groups), entry)
        if not isinstance(promoted, Refused):
            return promoted
    marks = [
        AllocationMarked(
            replace(
                one,
                desired_transition=replace(one.desired_transition, reschedule=True),
                modify_index=entry.entry_index,
            )
        )
        for one in unhealthy
        if not one.desired_transition.reschedule
    ]
    if marks or _has_unseen_health(state, progress):
        return [*marks, _evaluation(state, deployment, entry)]
    return []


def _blocks_auto_promotion(state: State, one: Allocation) -> bool:
    """Say whether the allocation is a canary that prevents an automatic promotion.

    A canary does if its checks are failing or recovering, or if its node is suspected. A promotion
    stops the old allocations, and with such a canary only an operator may do that.
    """
    if not is_canary(one):
        return False
    has_trouble = present_health(one) in (Health.FAILING, Health.RECOVERING)
    return has_trouble or state.is_suspected(one.node_key)


def presumed_healthy(
    state: State, progress: ProgressCounts, now_ns: int
) -> list[tuple[int, Allocation]]:
    """Return the allocations that will count as healthy without a report, and from when.

    Each item is a wall time in ns, which may lie ahead, and the allocation. A third-party agent may
    never report health, or not again after an in-place update. So an allocation on such an agent
    counts as healthy once it has run for `min_healthy_time`, under three conditions: its group has
    no update block of its own; its node is not suspected; and either no allocation on the node has
    reported health, or the allocation was healthy before an in-place update. System jobs have their
    own rule, in `_presumed_of_system`.
    """
    if state.version < DEFAULT_DEPLOYMENTS_VERSION:
        return []
    job = state.jobs[progress.deployment.job_key]
    if job.type.is_daemon:
        return _presumed_of_system(state, job, progress, now_ns)
    waits_ns = {
        group.name: group.update.min_healthy_time
        for group in job.task_groups
        if group.update is not None and not has_own_update(job, group)
    }
    unjudged = progress.awaited(
        lambda one: (
            one.task_group in waits_ns
            and one.client_status == RUNNING
            and first_verdict(one) is None
            and node_kind(state.node(one.node_key)) is NodeKind.THIRD_PARTY_AGENT
            and not state.is_suspected(one.node_key)
        )
    )
    # The agents of these nodes have reported health before, so wait for their verdict.
    judging = {
        key
        for key in {one.node_key for one in unjudged}
        if any(one.has_reported_health for one in state.allocations_on(key))
    }
    return [
        (state.in_present(one.modify_time, now_ns) + waits_ns[one.task_group], one)
        for one in unjudged
        if one.node_key not in judging or one.was_healthy is True
    ]


def _presumed_of_system(
    state: State, job: Job, progress: ProgressCounts, now_ns: int
) -> list[tuple[int, Allocation]]:
    """Return `presumed_healthy` for a system job: its allocations whose agent gives no verdict.

    Nomad's agent, and nodestate's without the feature `SYSTEM_HEALTH`, never judge the health of
    a system job, whatever its update block says. Left out are allocations with a failing task,
    those on a down or disconnected node, and groups whose `health_check` is `manual`.
    """
    waits_ns = {}
    for group in job.task_groups:
        update = update_of(job, group, state.version)
        if update is not None and update.health_check != "manual":
            waits_ns[group.name] = update.min_healthy_time
    presumed = []
    unjudged = progress.awaited(
        lambda one: one.client_status == RUNNING and first_verdict(one) is None
    )
    for one in unjudged:
        node = state.node(one.node_key)
        if node is not None and not node.is_silent and one.task_group in waits_ns:
            features = (node.attributes or {}).get("nodestate.features", "")
            agent_judges = SYSTEM_HEALTH in features.split(",")
            if not agent_judges and not failing_task(one.task_states):
                since_ns = state.in_present(one.modify_time, now_ns)
                presumed.append((since_ns + waits_ns[one.task_group], one))
    return presumed


def _is_fatal(state: State, deployment: Deployment, broken: Allocation) -> bool:
    """Say whether a failed or unhealthy allocation gets no retry, and so fails the deployment.

    That is so if it has no reschedule attempts left. It is also so, whatever attempts are left,
    if its group has no progress deadline or is no longer in the job.
    """
    group = state.jobs[deployment.job_key].group(broken.task_group)
    if group is None or deployment.task_groups[group.name].progress_deadline <= 0:
        return True
    return not has_attempts_left(group.reschedule_policy, broken, broken.modify_time)


def _has_unseen_health(state: State, progress: ProgressCounts) -> bool:
    """Say whether the job needs an evaluation for the latest change of its allocations.

    `ProgressCounts.changed_index` gives the index of that change. The answer is false if an
    evaluation that was not cancelled has seen the change, or if an evaluation is pending without a
    delay.
    """
    key = progress.deployment.job_key
    if any(
        one.status == EVAL_PENDING and not one.is_delayed
        for one in state.open_evaluations_of(key)
    ):
        return False
    index = progress.changed_index()
    evaluations = map(
        state.evaluations.__getitem__, state.evaluations_by_job.group(key)
    )
    return index > 0 and not [
        one
        for one in evaluations
        if one.snapshot_index >= index and one.status != EVAL_CANCELED
    ]


@evolves(
    DeploymentPlanned, DeploymentCounted, DeploymentStatusUpdated, DeploymentPromoted
)
def evolve_deployment_written(state: State, event: DeploymentChanged) -> None:
    state.put(State.deployments, event.deployment)


@evolves(DeploymentRemoved)
def evolve_deployment_removed(state: State, event: DeploymentRemoved) -> None:
    state.remove(State.deployments, event.deployment.id)


# A plan's part about a deployment, checked against the newest state


def is_stale(state: State, rollout: DeploymentPlan) -> bool:
    """Say whether the job's version, or the deployment's status or promotion, changed since a plan.

    A plan is also stale if its job or its deployment has been removed. A plan that creates a
    deployment is stale if the job's latest deployment is of the same job version already, unless
    that deployment has succeeded or was cancelled because no node was left.
    """
    seen = rollout.deployment
    job = state.job(seen.job_key)
    if job is None or version_key(job) != seen.version_key:
        return True
    stored = state.deployments.get(seen.id)
    if stored is not None:
        return _phase(stored) != _phase(seen)
    latest = state.latest_deployment(job.key)
    is_begun = (
        latest is not None
        and latest.version_key == seen.version_key
        and latest.status != DEPLOYMENT_SUCCESSFUL
        and latest.status_description != NO_NODE_LEFT
    )
    return is_begun or not rollout.is_changed


def _phase(deployment: Deployment) -> tuple[str, dict[str, bool]]:
    groups = deployment.task_groups
    return deployment.status, {name: group.promoted for name, group in groups.items()}


def over_budget(state: State, plan: Plan, stops: list[Stop]) -> list[str]:
    """Return the ids of the allocations whose destructive update must be dropped from the plan.

    An update is dropped if it would take more of its group down than `max_parallel` allows. Except
    in a system job, it is also dropped if the allocation is on a suspected node. The planner kept
    to the limit, but a drain's mark, a failure or a lost node may have come between the plan and
    its entry. A plan without a deployment has no limit. An id may be listed more than once.
    """
    if plan.rollout is None:
        return []
    job = state.jobs[plan.rollout.deployment.job_key]
    if job.type.is_daemon:
        return _over_system_budget(state, plan, plan.rollout.deployment, stops)
    updated: defaultdict[str, list[Allocation]] = defaultdict(list)
    for stop in stops:
        allocation = state.allocations[stop.id]
        is_unheard = state.is_suspected(stop.node_key) and not allocation.is_terminal
        if stop.description == StopReason.UPDATING and (
            is_unheard or is_serving(state, allocation)
        ):
            updated[allocation.task_group].append(allocation)
    if not updated:
        return []
    stopped = {stop.id for stop in stops if stop.description != StopReason.UPDATING}
    left = _staying(state, job.key, stopped)
    ids: list[str] = []
    for group in job.task_groups:
        if group.name not in updated:
            continue
        update = update_of(job, group, state.version)
        if update is not None:
            ids += [x.id for x in updated[group.name] if state.is_suspected(x.node_key)]
            # After an in-place update, an allocation serves but is not available until its next
            # verdict. Such an allocation may be replaced, but cannot make up for an available
            # one that is replaced. So the limit is checked by both measures.
            for is_up in (is_available, is_serving):
                down_count = unavailable_count(state, group, left, is_up)
                taken = [one.id for one in updated[group.name] if is_up(state, one)]
                allowed_count = max(0, update.max_parallel - down_count)
                ids += taken[allowed_count:]
    return ids


def _over_system_budget(
    state: State, plan: Plan, deployment: Deployment, stops: list[Stop]
) -> list[str]:
    """Return the ids of a system job's allocations whose update would exceed `max_parallel`."""
    job = state.jobs[deployment.job_key]
    leaving_ids = {stop.id for stop in stops}
    if state.version >= CLOSED_GAPS_VERSION:
        # Leave out completed allocations that the planner saw and did not replace: only the
        # planner knows that their node is full or ruled out. If they counted as down here,
        # every further step of the rollout would be dropped.
        renewed_ids = {one.previous_allocation for one in plan.placements}
        for one in state.completed_allocations_of(job.key):
            is_seen = state.record_index(ALLOCATIONS, one) <= plan.snapshot_index
            if is_seen and one.id not in renewed_ids:
                leaving_ids.add(one.id)
    members = system_members(state, deployment, leaving_ids)
    replaced = [state.allocations[stop.id] for stop in stops if stop.only_with]
    ids: list[str] = []
    for group in job.task_groups:
        update = update_of(job, group, state.version)
        if update is not None:
            down = (n for one, n in members[group.name] if not is_serving(state, one))
            taken = [one.id for one in replaced if one.task_group == group.name]
            allowed_count = max(0, update.max_parallel - sum(down))
            ids += taken[allowed_count:]
    return ids


def _recounted(stored: Deployment, planned: Deployment, at_ns: int) -> Deployment:
    """Return a system job's deployment with each group's `desired_total` taken from the plan.

    A group whose total changes gets a new progress deadline, because a node that joins needs
    time. So does a group that has no deadline yet.
    """
    groups = dict(stored.task_groups)
    for name, group in stored.task_groups.items():
        total = planned.task_groups[name].desired_total
        if total != group.desired_total or not group.require_progress_by.ns:
            groups[name] = with_new_deadline(replace(group, desired_total=total), at_ns)
    return replace(stored, task_groups=groups)


def decide_rollout(
    state: State,
    rollout: DeploymentPlan,
    stopped_ids: AbstractSet[str],
    index: int,
    at_ns: int,
) -> list[Event]:
    """Return the events by which a plan creates, changes or completes its deployment.

    The deployment is completed only if the plan has `is_complete`, and `is_rolled_out` is true
    without the allocations in `stopped_ids`. A plan that creates the deployment, or changes its
    number of canaries, never completes it. Completion also marks the job version as stable. A
    system job's deployment that has no node left is cancelled instead.
    """
    planned = rollout.deployment
    stored = state.deployments.get(planned.id)
    job = state.jobs[planned.job_key]
    if stored is None:
        made = replace(planned, create_index=index, create_time=at_ns)
        if job.type.is_daemon:
            made = _recounted(made, made, at_ns)  # this starts the progress deadlines
        return [DeploymentPlanned(changed_deployment(made, index, at_ns))]
    unfinished: list[Event] = []
    if rollout.is_changed and job.type.is_daemon:
        stored = _recounted(stored, planned, at_ns)
        unfinished = [DeploymentPlanned(changed_deployment(stored, index, at_ns))]
    elif rollout.is_changed:
        groups = {
            name: replace(
                group, desired_canaries=planned.task_groups[name].desired_canaries
            )
            for name, group in stored.task_groups.items()
        }
        return [
            DeploymentPlanned(
                changed_deployment(stored, index, at_ns, task_groups=groups)
            )
        ]
    if not (rollout.is_complete and is_rolled_out(state, stored, stopped_ids)):
        return unfinished
    totals = (one.desired_total for one in stored.task_groups.values())
    if job.type.is_daemon and not any(totals):
        ending = {"status": DEPLOYMENT_CANCELLED, "status_description": NO_NODE_LEFT}
        return [DeploymentPlanned(changed_deployment(stored, index, at_ns, **ending))]
    done = changed_deployment(
        stored,
        index,
        at_ns,
        status=DEPLOYMENT_SUCCESSFUL,
        status_description=IS_SUCCESSFUL,
    )
    return [DeploymentPlanned(done), *decide_stability(job, index, is_stable=True)]
