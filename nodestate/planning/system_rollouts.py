"""Paces the deployments of system jobs: decides which nodes get the new version in this pass.

Only replacements are paced. A node without an allocation gets one at once, but that allocation
counts towards `max_parallel` until it is healthy. Nodes come and go, so each pass counts again how
many allocations the deployment needs. A version that fits on no node gets no deployment.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from itertools import chain

from msgspec.structs import replace

from nodestate.fsm.availability import (
    is_available,
    is_failed_or_judged_unhealthy,
    is_serving,
)
from nodestate.fsm.deployments import is_rolled_out, system_members
from nodestate.fsm.state import State
from nodestate.fsm.system_failures import failed_deployment
from nodestate.model.allocation import (
    NOT_WORKING,
    RUNNING,
    Allocation,
    StopReason,
    present_health,
)
from nodestate.model.deployment import (
    DEPLOYMENT_CANCELLED,
    DEPLOYMENT_RUNNING,
    DEPLOYMENT_SUCCESSFUL,
)
from nodestate.model.evaluation import DeploymentPlan, Evaluation
from nodestate.model.job import Job, TaskGroup, version_key
from nodestate.model.node import NodeKey
from nodestate.model.steps import Steps, mapped, ordered
from nodestate.planning.reconciled import PlacementRequest, Reconciled, previous_ids
from nodestate.planning.rollouts import downgraded, new_deployment, paced_groups
from nodestate.planning.roster import Roster, runs_well
from nodestate.planning.system_reconcile import Stage, renames, system_names


class SystemRollout:
    """Limits one pass over a system job to the replacements that its deployment allows.

    Call `pace`, place the requests that it leaves, then place the requests from `turns`, and
    finally call `plan`. Meanwhile the caller counts, by group, the allocations that it has
    `placed` and `retired` (stopped for the update), and calls `note_update` for those in place.
    """

    def __init__(
        self, state: State, job: Job, evaluation: Evaluation, roster: Roster
    ) -> None:
        self._state, self._job, self._roster = state, job, roster
        self._priority = evaluation.priority
        self._updates = paced_groups(job, state.version)
        self.placed: Counter[str] = Counter()
        self.updated: Counter[str] = Counter()
        self._updated_down: Counter[str] = Counter()
        self.retired: Counter[str] = Counter()
        self._outdated: dict[str, dict[NodeKey, Allocation]] = defaultdict(dict)
        version = version_key(job)
        self._current = [
            one for one, _ in state.headcount(job.key) if one.version_key == version
        ]
        latest = state.latest_deployment(job.key)
        status = latest.status if latest and latest.version_key == version else ""
        # A job that already ran before system jobs had deployments gets none until it changes.
        self._is_due = status == DEPLOYMENT_CANCELLED or not (status or self._current)
        is_over = status in ("", DEPLOYMENT_SUCCESSFUL, DEPLOYMENT_CANCELLED)
        self._stored = None if is_over else latest
        self._is_halted = not is_over and status != DEPLOYMENT_RUNNING
        has_failed = failed_deployment(state, job) is not None
        self._stable = state.stable_version(job) if has_failed else None
        self._new_names: dict[str, str] = {}
        self.stages = {name: self._stage_of(name) for name in self._updates}

    def _stage_of(self, group_name: str) -> Stage:
        if self._is_halted:
            return Stage.HALTED
        is_proven = any(
            one.task_group == group_name and runs_well(self._state, one)
            for one in self._current
        )
        return Stage.PROVEN if is_proven else Stage.UNPROVEN

    def pace(self, found: Reconciled, new_id: str) -> Steps[None]:
        """Take the replacements that the deployment limits out of `found`; `turns` hands them out.

        If a deployment has to be created, it gets the id `new_id`.
        """
        state, job = self._state, self._job
        self._deployment = self._stored or new_deployment(
            job, self._updates, new_id, self._priority
        )
        replaced_ids = yield from previous_ids(found.placements)
        self._members = system_members(state, self._deployment, replaced_ids)
        requests, found.replacements = found.replacements, []
        for one in requests:
            yield
            if one.previous is None or one.group.name not in self._updates:
                found.replacements.append(one)
            else:
                self._outdated[one.group.name][one.previous.node_key] = one.previous
                self._new_names[one.previous.id] = one.name
                found.changes_of(one.group.name).defer(1)
        if self._is_halted:
            repairs = yield from mapped(self._repair, found.placements)
            found.placements = [one for one in repairs if one is not None]

    def _repair(self, request: PlacementRequest) -> PlacementRequest | None:
        """Return the request with the job version to place in a paused or failed deployment.

        After a failure, that is the stable version, if there is one; otherwise it is the version
        that the node had. Without this, new nodes and a round of reboots would spread the halted
        version. Return `None` if the stable version has nothing to place on the node.
        """
        job, stable = self._job, self._stable
        if request.group.name not in self._updates:
            return request
        if stable is None or stable.version == job.version:
            return downgraded(self._state, job, request)
        assert request.node_key is not None
        name = renames(job, stable).get(request.name, request.name)
        group = system_names(stable).get(name)
        if group is None or not stable.is_for(self._state.nodes[request.node_key]):
            return None
        return request._replace(name=name, group=group, old_job=stable)

    def note_update(self, one: Allocation) -> None:
        """Count an allocation that this pass updates in place."""
        self.updated[one.task_group] += 1
        if not is_serving(self._state, one):
            self._updated_down[one.task_group] += 1

    def spares_unfit(self, group_name: str) -> bool:
        """Say whether old allocations stay on the nodes that the new version rules out.

        They stay until the new version runs well on some node, so that a mistyped constraint does
        not stop them all.
        """
        return self.stages.get(group_name) is Stage.UNPROVEN

    def turns(
        self, group: TaskGroup, ready_keys: Sequence[NodeKey]
    ) -> Steps[Iterator[PlacementRequest]]:
        """Return the group's replacements to try, first for the allocations that serve least.

        The iterator is lazy: it ends when `max_parallel` is used up, by what the caller has
        `placed` and by the deployment's allocations that are not healthy yet.
        """
        if self._is_halted or group.name not in self._updates:
            return iter(())
        outdated = self._outdated[group.name]
        not_well: list[Allocation] = []
        well = self._roster.outdated[group.name].copy()
        for key, one in outdated.items():
            yield
            if runs_well(self._state, one):
                well[key] = one
            else:
                not_well.append(one)
        not_well = yield from ordered(not_well, _replacement_order)
        by_node = filter(None, map(well.get, ready_keys))
        return self._within_limit(group, chain(not_well, by_node))

    def _within_limit(
        self, group: TaskGroup, outdated: Iterator[Allocation]
    ) -> Iterator[PlacementRequest]:
        state, name = self._state, group.name
        members = self._members[name]
        if any(is_failed_or_judged_unhealthy(one) for one, _ in members):
            return  # the watcher is about to fail the deployment
        down_count = sum(n for one, n in members if not is_serving(state, one))
        unjudged_count = sum(n for one, n in members if not is_available(state, one))
        for one in outdated:
            if present_health(one) in NOT_WORKING:
                # An allocation that does not work need not wait until the allocations that were
                # updated in place are healthy.
                used = down_count + self._updated_down[name]
            else:
                used = unjudged_count + self.updated[name]
            if used + self.placed[name] >= self._updates[name].max_parallel:
                return
            new_name = self._new_names.get(one.id, one.name)
            yield PlacementRequest(
                new_name,
                group,
                one,
                StopReason.UPDATING,
                is_update=True,
                node_key=one.node_key,
            )

    def plan(self, *, is_cut: bool) -> DeploymentPlan | None:
        """Return what the plan says about the deployment, or `None` if there is no deployment."""
        deployment, joined = self._deployment, self.placed + self.updated
        if not deployment.is_active:
            return DeploymentPlan(deployment=deployment)
        groups, is_due = {}, self._is_due
        for name, group in deployment.task_groups.items():
            old_count = len(self._outdated[name]) + len(self._roster.outdated[name])
            is_due |= bool(old_count or self.updated[name])
            total = sum(count for _, count in self._members[name]) + joined[name]
            total += old_count - self.retired[name]
            groups[name] = replace(group, desired_total=total)
        has_begun = joined.keys() & groups.keys() or (joined and is_cut)
        if self._stored is None and not (is_due and has_begun):
            return None
        deployment = replace(deployment, task_groups=groups)
        return DeploymentPlan(
            deployment=deployment,
            is_changed=deployment != self._stored,
            is_complete=not is_cut and is_rolled_out(self._state, deployment),
        )


def _replacement_order(one: Allocation) -> tuple[bool, bool, int, int, str]:
    """Return the sort key for replacing allocations that do not run well.

    The order is: not working, not running, not yet judged healthy. Within each, the youngest is
    first.
    """
    may_work = present_health(one) not in NOT_WORKING
    is_running = one.client_status == RUNNING
    return may_work, is_running, -one.create_index, -one.create_time, one.id
