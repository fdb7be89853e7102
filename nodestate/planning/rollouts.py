"""Paces rolling updates: decides how many of the reconciler's changes may happen in this pass.

The reconciler (`reconcile`) asks for everything at once. A `Rollout` hides canaries from the
reconciler beforehand, and afterwards cuts its result down to what the update blocks allow.

In a group without an update block of its own, only the replacement of running allocations is paced.
Allocations that never ran are replaced at once, and a failed deployment does not keep instances
from being placed.
"""

from collections import defaultdict
from collections.abc import Sequence
from itertools import chain
from operator import attrgetter

from msgspec.structs import replace

from nodestate.fsm.availability import (
    first_verdict,
    is_available,
    is_canary,
    is_deployed,
    is_failed_or_judged_unhealthy,
    is_serving,
)
from nodestate.fsm.deployments import is_rolled_out
from nodestate.fsm.shutdowns import stays
from nodestate.fsm.state import State
from nodestate.model.allocation import (
    FAILED,
    LOST,
    NOT_WORKING,
    PENDING,
    RUNNING,
    Allocation,
    Health,
    StopReason,
    present_health,
)
from nodestate.model.deployment import (
    DEPLOYMENT_FAILED,
    DEPLOYMENT_RUNNING,
    DEPLOYMENT_SUCCESSFUL,
    Deployment,
    DeploymentGroup,
    has_deployments,
    has_own_update,
    update_of,
)
from nodestate.model.evaluation import DeploymentPlan, Evaluation, Trigger
from nodestate.model.job import (
    JOB_COUNT_MAX,
    Job,
    TaskGroup,
    UpdateStrategy,
    version_key,
)
from nodestate.model.steps import STEP_RECORDS, Steps, filtered, mapped, ordered
from nodestate.planning.reconcile import reconcile_generic
from nodestate.planning.reconciled import (
    BY_CREATION,
    InPlace,
    PlacementRequest,
    Reconciled,
    ReconcilerInput,
    Steadiness,
    VersionComparer,
    in_succession,
    stop,
    stop_all,
)


def needs_rollout(state: State, job: Job, inputs: ReconcilerInput) -> Steps[bool]:
    """Say whether the job has deployments, or an earlier version may have left canaries."""
    if has_deployments(job, state.version) or state.deployments_by_job.count(job.key):
        return True
    return bool((yield from filtered(is_canary, inputs.allocations)))


def paced_groups(job: Job, state_version: int) -> dict[str, UpdateStrategy]:
    """Return the update blocks of the groups that are replaced step by step."""
    return {
        group.name: update
        for group in job.task_groups
        if group.count and (update := update_of(job, group, state_version)) is not None
    }


def new_deployment(
    job: Job, updates: dict[str, UpdateStrategy], id_: str, priority: int
) -> Deployment:
    """Return a new deployment for the groups in `updates`, with each `desired_total` still 0."""
    groups = {
        name: DeploymentGroup(
            auto_revert=update.auto_revert,
            auto_promote=update.auto_promote,
            progress_deadline=update.progress_deadline,
        )
        for name, update in updates.items()
    }
    return Deployment(
        id=id_,
        namespace=job.namespace,
        job_id=job.id,
        job_version=job.version,
        job_modify_index=job.modify_index,
        job_spec_modify_index=job.job_modify_index,
        job_create_index=job.create_index,
        task_groups=groups,
        eval_priority=priority,
    )


def downgraded(state: State, job: Job, request: PlacementRequest) -> PlacementRequest:
    """Return the request, changed to run the job version of the allocation that it replaces.

    The request is unchanged if that version is current, is gone, lacks the group, or belongs to a
    purged job.
    """
    previous = request.previous
    old = None if previous is None else state.job_of(previous)
    if previous is None or old is None or old.create_index != job.create_index:
        return request
    group = old.group(request.group.name)
    if group is None or VersionComparer(job, state).is_current(previous):
        return request
    return request._replace(group=group, old_job=old)


class Rollout:
    """Reconciles a job that has deployments, and limits the result to what its update blocks allow.

    One object serves one pass: call `reconcile`, then `pace`, then `plan`. Try the in-place updates
    before `pace`, since an update that does not fit becomes a replacement.
    """

    def __init__(self, state: State, job: Job, inputs: ReconcilerInput) -> None:
        self._state = state
        self._job = job
        self._versions = VersionComparer(job, state)
        self._updates = paced_groups(job, state.version)
        self._default_groups = {
            group.name for group in job.task_groups if not has_own_update(job, group)
        }
        latest = state.latest_deployment(job.key)
        if latest is not None and latest.version_key != version_key(job):
            latest = None
        self._was_deployed = latest is not None
        if latest is not None and latest.status == DEPLOYMENT_SUCCESSFUL:
            latest = None
        self._deployment = self._stored = latest
        self._has_work = False
        self._of_canaries = Reconciled()
        self._lost_canaries: dict[str, Allocation] = {}
        self._inputs = inputs

    def _blocks_reschedule(self, allocation: Allocation) -> bool:
        """Say whether the allocation has failed, and its deployment does not let it be rescheduled.

        The deployment watcher first has to decide whether this fails the whole deployment.
        """
        deployment = self._deployment
        return (
            allocation.client_status == FAILED
            and deployment is not None
            and allocation.deployment_id == deployment.id
            and not (deployment.is_active and allocation.desired_transition.reschedule)
            and not self._outlives_deployment(allocation.task_group)
        )

    def _outlives_deployment(self, group_name: str) -> bool:
        """Say whether the deployment has failed, but the group still gets its missing instances.

        That is so for a group without an update block of its own.
        """
        return (
            self._deployment is not None
            and self._deployment.status == DEPLOYMENT_FAILED
            and group_name in self._default_groups
        )

    def reconcile(self) -> Steps[Reconciled]:
        """Reconcile the job's instances and its canaries separately, and return the result.

        The placements of canaries are not in the result yet; `pace` adds them.
        """
        allocations = self._inputs.allocations
        blocked = yield from filtered(self._blocks_reschedule, allocations)
        joining = yield from self._copies_of_members()
        inputs = self._inputs = self._inputs._replace(
            reschedule_blocked_ids=frozenset(one.id for one in blocked),
            joining_ids=frozenset(one.id for one in joining),
        )
        superseded = yield from self._superseded()
        instances = yield from filtered(
            lambda one: not is_canary(one) and one.id not in superseded, allocations
        )
        found = yield from reconcile_generic(inputs._replace(allocations=instances))
        losers = list(superseded.values())
        yield from stop_all(inputs, losers, found)
        ended = yield from filtered(attrgetter("is_terminal"), losers)
        found.stops += yield from mapped(stop, ended)
        if canaries := (yield from filtered(is_canary, allocations)):
            yield from self._reconcile_canaries(canaries, found)
        return found

    def _copies_of_members(self) -> Steps[list[Allocation]]:
        """Return the allocations outside the active deployment that share a name with a member.

        After a disconnect, such an allocation may be the one that stays. Unless it joins the
        deployment, the deployment would wait for the stopped member until its deadline.
        """
        deployment, allocations = self._stored, self._inputs.allocations
        if deployment is None or not deployment.is_active:
            return []
        members = yield from filtered(
            lambda one: one.deployment_id == deployment.id and not is_canary(one),
            allocations,
        )
        names = {one.name for one in members}
        return (
            yield from filtered(
                lambda one: one.deployment_id != deployment.id and one.name in names,
                allocations,
            )
        )

    def _superseded(self) -> Steps[dict[str, Allocation]]:
        """Return, by id, the allocations to stop where a promoted canary shares its name.

        The old allocation is stopped. But if the canary no longer serves and the old allocation is
        still live, the canary is stopped instead.
        """
        # Look at all deployments: a newer version may have come right after the promotion.
        promoted_ids = {
            id_
            for deployment in self._state.deployments_of(self._job.key)
            for group in deployment.task_groups.values()
            if group.promoted
            for id_ in group.placed_canaries or ()
        }
        if not promoted_ids:
            return {}
        instances = yield from filtered(
            lambda one: (
                not (one.is_server_terminal or one.next_allocation or is_canary(one))
            ),
            (yield from ordered(self._inputs.allocations, BY_CREATION)),
        )
        promoted = yield from filtered(lambda one: one.id in promoted_ids, instances)
        canaries = {one.name: one for one in promoted}
        instances += yield from filtered(
            lambda one: one.is_outgoing and one.next_allocation,
            self._inputs.allocations,
        )
        superseded: dict[str, Allocation] = {}
        for count, one in enumerate(instances, 1):
            if count % STEP_RECORDS == 0:
                yield
            canary = canaries.get(one.name, one)
            # For a canary that was disconnected, the group's `disconnect` block decides.
            if canary is not one and not canary.alloc_states:
                serves = is_deployed(self._state, canary)
                serves |= self._inputs.runs_beside_copy(canary)
                takes_over = one.is_terminal or serves
                loser = one if takes_over else canary
                superseded[loser.id] = loser
        return superseded

    def _reconcile_canaries(
        self, canaries: list[Allocation], found: Reconciled
    ) -> Steps[None]:
        """Stop canaries that nobody will promote; replace the others like any allocation."""
        deployment = self._deployment
        counts: dict[str, int] = {}
        if deployment is not None and deployment.is_active:
            counts = {
                name: group.desired_canaries
                for name, group in deployment.task_groups.items()
                if group.is_canarying
            }
        groups = tuple(
            replace(one, count=counts[one.name])
            for one in self._job.task_groups
            if one.name in counts
        )
        inputs, is_current = self._inputs._replace(steady={}), self._versions.is_current
        earlier = yield from filtered(lambda one: not is_current(one), canaries)
        unwanted = yield from reconcile_generic(
            inputs._replace(job=None, allocations=earlier)
        )
        lost = yield from filtered(lambda one: one.client_status == LOST, canaries)
        self._lost_canaries = {one.name: one for one in sorted(lost, key=BY_CREATION)}
        self._of_canaries = yield from reconcile_generic(
            inputs._replace(
                job=replace(self._job, task_groups=groups),
                allocations=(yield from filtered(is_current, canaries)),
            )
        )
        for theirs in (unwanted, self._of_canaries):
            found.stops += theirs.stops
            found.later += theirs.later
            found.retry_by(theirs.retry_at_ns)
            for name, changes in theirs.changes.items():
                found.changes_of(name).stopped += changes.stopped

    def pace(self, found: Reconciled, new_id: str) -> Steps[None]:
        """Cut `found` down to what may happen in this pass, and add the canaries to place.

        If a deployment has to be created, it gets the id `new_id`.
        """
        if self._deployment is None and (yield from self._is_new_rollout(found)):
            self._deployment = yield from self._new_deployment(found, new_id)
        if self._deployment is None:
            return
        replacements = yield from _by_group(found.replacements)
        placements = yield from _by_group(found.placements)
        for group in self._job.task_groups:
            name = group.name
            if name in self._updates:
                yield
                replacements[name], placements[name] = yield from self._pace_group(
                    group, found, replacements[name], placements[name]
                )
        found.replacements = list(chain.from_iterable(replacements.values()))
        found.placements = list(chain.from_iterable(placements.values()))

    def _is_new_rollout(self, found: Reconciled) -> Steps[bool]:
        changed: list[InPlace | PlacementRequest] = [
            *found.replacements,
            *found.updates,
        ]
        if (yield from filtered(lambda one: one.group.name in self._updates, changed)):
            return True
        if self._was_deployed or not self._updates:
            return False
        if any(one.current_count for one in self._inputs.steady.values()):
            return False
        allocations = self._inputs.allocations
        return not (yield from filtered(self._versions.is_current, allocations))

    def _new_deployment(self, found: Reconciled, id_: str) -> Steps[Deployment]:
        job, priority = self._job, self._inputs.evaluation.priority
        deployment = new_deployment(job, self._updates, id_, priority)
        groups = dict(deployment.task_groups)
        for group in job.task_groups:
            if (name := group.name) not in groups:
                continue
            current = yield from filtered(self._versions.is_current, found.kept[name])
            steady = self._inputs.steady_in(group)
            total = group.count
            if self._was_deployed:
                # Count only the instances that are kept. One that is away may return from a
                # disconnect with this version, and would then never join the deployment.
                total = len(found.kept[name]) + steady.total
            total -= len(current) + steady.current_count
            groups[name] = replace(groups[name], desired_total=total)
        return replace(deployment, task_groups=groups)

    def _pace_group(
        self,
        group: TaskGroup,
        found: Reconciled,
        replacements: list[PlacementRequest],
        placements: list[PlacementRequest],
    ) -> Steps[tuple[list[PlacementRequest], list[PlacementRequest]]]:
        """Return the group's replacements and placements for this pass."""
        update, changes = self._updates[group.name], found.changes_of(group.name)
        outdated: list[Allocation] = yield from mapped(
            attrgetter("previous"), replacements
        )
        kept, steady = found.kept[group.name], self._inputs.steady_in(group).numbers
        if update.canary > 0 and (
            outdated or (yield from filtered(self._is_upgrade, placements))
        ):
            self._want_canaries(group, update)
        assert self._deployment is not None
        progress = self._deployment.task_groups[group.name]
        done = yield from filtered(self._is_done, kept)
        done_count = len(done) + steady.count(Steadiness.AVAILABLE)
        self._has_work |= (
            bool(replacements or placements) or done_count < progress.desired_total
        )
        is_running = self._deployment.status == DEPLOYMENT_RUNNING
        chosen: list[Allocation] = []
        if is_running and not progress.is_canarying:
            missing_count = len(placements) + len(found.waiting[group.name])
            down_count = missing_count + steady.count(Steadiness.STARTING)
            # An allocation on an unreachable node counts as down, but may well be serving. So it is
            # not replaced yet.
            reached = yield from filtered(
                lambda one: not self._state.is_suspected(one.node_key), outdated
            )
            chosen = yield from self._to_replace(
                update.max_parallel - down_count, kept, reached
            )
            if group.name in self._default_groups:
                # Allocations that never ran are all replaced at once. They come first in the order
                # of replacement, so they use up the limit.
                ids = {one.id for one in chosen}
                chosen += yield from filtered(
                    lambda one: _never_ran(one) and one.id not in ids, reached
                )
        else:
            repairs = yield from self._only_repairs(
                placements, is_canarying=progress.is_canarying
            )
            if self._outlives_deployment(group.name):
                names = {one.name for one in repairs}
                repairs += yield from filtered(
                    lambda one: one.name not in names, placements
                )
            changes.placed -= len(placements) - len(repairs)
            placements = repairs
        if is_running and progress.is_canarying:
            # A canary waits for nothing, so it must not get the number of an instance that is
            # gone now, and comes back with the same tasks.
            gone: list[Allocation] = yield from mapped(
                attrgetter("previous"), placements
            )
            returning = yield from filtered(
                lambda one: not self._versions.needs_replacement(one),
                gone + found.waiting[group.name],
            )
            canaries = yield from self._canaries(
                group, progress.desired_canaries, kept + returning, outdated
            )
            changes.canaries = len(canaries)
            placements = canaries + placements
        ids = set((yield from mapped(attrgetter("id"), chosen)))
        deferred = yield from filtered(lambda one: one.id not in ids, outdated)
        changes.deferred = len(deferred)
        changes.ignored += changes.updated - len(chosen)
        changes.updated = len(chosen)
        replacements = yield from mapped(
            lambda one: PlacementRequest(
                one.name, group, one, stop_reason=StopReason.UPDATING, is_update=True
            ),
            chosen,
        )
        return replacements, placements

    def _is_done(self, kept: Allocation) -> bool:
        return self._versions.is_current(kept) and is_deployed(self._state, kept)

    def _is_upgrade(self, request: PlacementRequest) -> bool:
        """Say whether a placement would run other tasks than the allocation it replaces."""
        previous = request.previous
        return previous is not None and self._versions.needs_replacement(previous)

    def _want_canaries(self, group: TaskGroup, update: UpdateStrategy) -> None:
        deployment = self._deployment
        assert deployment is not None
        progress = deployment.task_groups[group.name]
        if deployment.is_active and not progress.promoted:
            # A job that was stored at state version 3 has an unvalidated update block.
            progress = replace(
                progress, desired_canaries=min(update.canary, JOB_COUNT_MAX)
            )
            groups = deployment.task_groups | {group.name: progress}
            self._deployment = replace(deployment, task_groups=groups)

    def _canaries(
        self,
        group: TaskGroup,
        desired_count: int,
        kept: list[Allocation],
        outdated: list[Allocation],
    ) -> Steps[list[PlacementRequest]]:
        """Return the canaries to place; new ones take the names of outdated allocations first."""
        theirs = self._of_canaries
        successors = yield from filtered(
            lambda one: one.group.name == group.name and one.previous is not None,
            theirs.placements,
        )
        requests = yield from mapped(
            lambda one: one._replace(group=group, is_canary=True), successors
        )
        taken = {one.name for one in requests}
        taken |= {one.name for one in theirs.kept.get(group.name, ())}
        taken |= {one.name for one in theirs.waiting.get(group.name, ())}
        used = set((yield from mapped(attrgetter("index"), kept)))
        first = yield from mapped(attrgetter("index"), outdated)
        others = self._inputs.steady_in(group).other_numbers()
        numbers = chain(sorted(first), (one for one in others if one not in used))
        for count, number in enumerate(numbers, 1):
            if len(taken) >= desired_count:
                break
            if count % STEP_RECORDS == 0:
                yield
            name = f"{self._job.id}.{group.name}[{number}]"
            if name not in taken:
                taken.add(name)
                lost = self._lost_canaries.get(name)
                requests.append(
                    PlacementRequest(name, group, is_canary=True, lost_canary=lost)
                )
        return requests

    def _to_replace(
        self, limit: int, kept: list[Allocation], outdated: list[Allocation]
    ) -> Steps[list[Allocation]]:
        """Return the old allocations to replace now, at most `limit`.

        Each allocation that stays and does not serve uses up the limit, and the allocations that
        serve least are replaced first. So a serving allocation is stopped only if at most
        `max_parallel` of the group, itself included, are then down for whatever reason.
        """
        is_current = self._versions.is_current
        # A failed old allocation cannot be updated in place, and would never become healthy.
        failed = yield from filtered(
            lambda one: (
                one.is_terminal and not (is_current(one) or stays(self._state, one))
            ),
            kept,
        )
        candidates = dict(
            (yield from mapped(lambda one: (one.id, one), outdated + failed))
        )
        down = yield from filtered(
            lambda one: one.id not in candidates and not is_available(self._state, one),
            kept,
        )
        new_down = yield from filtered(is_current, down)
        new_unhealthy = yield from filtered(
            lambda one: is_current(one) and is_failed_or_judged_unhealthy(one), kept
        )
        if new_unhealthy:
            return []
        in_turn = yield from ordered(list(candidates.values()), self._replacement_order)

        def does_not_work(one: Allocation) -> bool:
            return present_health(one) in NOT_WORKING

        not_working = yield from filtered(does_not_work, in_turn[: max(0, limit)])
        # Allocations that do not work are replaced first. They need not wait until the allocations
        # that were updated in place are healthy.
        count = max(0, min(len(not_working), limit - len(new_down)), limit - len(down))
        # If the checks of an old allocation that stays for now have only just begun to pass, no
        # other allocation that may be serving is stopped.
        chosen, left = in_turn[:count], in_turn[count:]
        recovering = yield from filtered(
            lambda one: present_health(one) is Health.RECOVERING, left
        )
        if recovering:
            return (yield from filtered(does_not_work, chosen))
        return chosen

    def _replacement_order(self, allocation: Allocation) -> tuple[int, ...]:
        """Return the sort key that puts the allocations to replace first at the front.

        The order is: not working, not running, not yet healthy (the youngest first), serving. Ties
        go by instance number.
        """
        if present_health(allocation) in NOT_WORKING:
            return 0, 0, allocation.index
        if allocation.client_status != RUNNING:
            return 1, 0, allocation.index
        if not is_serving(self._state, allocation):
            return (
                2,
                -allocation.create_index,
                -allocation.create_time,
                allocation.index,
            )
        return 3, is_available(self._state, allocation), allocation.index

    def _only_repairs(
        self, placements: list[PlacementRequest], *, is_canarying: bool
    ) -> Steps[list[PlacementRequest]]:
        """Return only the placements that replace a lost, failed or migrated allocation.

        That includes an allocation that was stopped in an earlier pass, when no node had room.
        While canaries await promotion, a replacement keeps its predecessor's job version.
        """
        if not placements:
            return []
        instances = yield from filtered(
            lambda one: (
                not (is_canary(one) or one.has_given_way)
                and one.job_create_index == self._job.create_index
            ),
            (yield from in_succession(self._inputs)),
        )
        last = dict((yield from mapped(lambda one: (one.name, one), instances)))
        repairs: list[PlacementRequest] = []
        for count, request in enumerate(placements, 1):
            if count % STEP_RECORDS == 0:
                yield
            previous = request.previous or last.get(request.name)
            if previous is None or (
                previous.next_allocation and not previous.is_outgoing
            ):
                continue
            if request.previous is None and not previous.is_instance_wanted:
                continue
            repair = request._replace(previous=previous)
            repairs.append(
                downgraded(self._state, self._job, repair) if is_canarying else repair
            )
        return repairs

    def plan(self, *, is_all_placed: bool) -> DeploymentPlan | None:
        """Return what the plan says about the deployment, or `None` if there is no deployment."""
        deployment = self._deployment
        if deployment is None:
            return None
        return DeploymentPlan(
            deployment=deployment,
            is_changed=deployment != self._stored,
            is_complete=is_all_placed
            and deployment.is_active
            and not self._has_work
            and is_rolled_out(self._state, deployment),
        )


def _never_ran(allocation: Allocation) -> bool:
    """Say whether the allocation is pending, and has never run.

    The status alone does not tell: an allocation is pending again while its task restarts.
    """
    was_judged = first_verdict(allocation) is not None or allocation.was_healthy is True
    has_restarted = any(one.restarts for one in (allocation.task_states or {}).values())
    return allocation.client_status == PENDING and not (was_judged or has_restarted)


def _by_group(
    requests: Sequence[PlacementRequest],
) -> Steps[defaultdict[str, list[PlacementRequest]]]:
    groups: defaultdict[str, list[PlacementRequest]] = defaultdict(list)
    for count, one in enumerate(requests, 1):
        if count % STEP_RECORDS == 0:
            yield
        groups[one.group.name].append(one)
    return groups


def stagger_limit(state: State, job: Job, evaluation: Evaluation) -> int | None:
    """Return how many allocations of a system job may be replaced now, or `None` for no limit.

    The limit is 0 while a `rolling-update` evaluation waits for the stagger to pass. Otherwise
    every node that comes or goes would cut the stagger short.
    """
    update = job.update
    if not job.type.is_daemon or has_deployments(job, state.version):
        return None
    if min(update.max_parallel, update.stagger) <= 0:
        return None
    is_waiting = any(
        one.triggered_by == Trigger.ROLLING_UPDATE
        and one.job_modify_index == job.job_modify_index
        and one.id != evaluation.id
        for one in state.open_evaluations_of(job.key)
    )
    return 0 if is_waiting else update.max_parallel
