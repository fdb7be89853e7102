"""The part of a plan that concerns a deployment, checked against the newest state."""

from collections import defaultdict

from msgspec.structs import replace

from nodestate.fsm.availability import is_available, is_serving, unavailable_count
from nodestate.fsm.jobs import decide_stability
from nodestate.fsm.progress import changed_deployment, is_rolled_out
from nodestate.fsm.state import State
from nodestate.model.allocation import UPDATING, Allocation
from nodestate.model.deployment import (
    DEPLOYMENT_SUCCESSFUL,
    IS_SUCCESSFUL,
    Deployment,
    update_of,
)
from nodestate.model.evaluation import DeploymentPlan, Stop
from nodestate.model.event import DeploymentPlanned, Event
from nodestate.model.job import version_key


def is_stale(state: State, rollout: DeploymentPlan) -> bool:
    """Say whether the job, or its deployment's status or promotion, changed since the plan."""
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
    )
    return is_begun or not rollout.is_changed


def _phase(deployment: Deployment) -> tuple[str, dict[str, bool]]:
    groups = deployment.task_groups
    return deployment.status, {name: group.promoted for name, group in groups.items()}


def over_budget(state: State, rollout: DeploymentPlan, stops: list[Stop]) -> list[str]:
    """Return the destructive updates that would now take too many of a group down.

    A drain's mark, a failure or a lost node may have come between the plan and its entry.
    """
    updated: defaultdict[str, list[Allocation]] = defaultdict(list)
    for stop in stops:
        allocation = state.allocations[stop.id]
        if stop.description == UPDATING and is_serving(state, allocation):
            updated[allocation.task_group].append(allocation)
    if not updated:
        return []
    job = state.jobs[rollout.deployment.job_key]
    stopped = {stop.id for stop in stops if stop.description != UPDATING}
    left = [one for one in state.allocations_of(job.key) if one.id not in stopped]
    ids: list[str] = []
    for group in job.task_groups:
        if group.name in updated and (update := update_of(job, group)) is not None:
            # After an in-place update, allocations serve without being available. They may
            # be replaced, but do not make up for an available one that is.
            for is_up in (is_available, is_serving):
                down_count = unavailable_count(state, group, left, is_up)
                taken = [one.id for one in updated[group.name] if is_up(state, one)]
                ids += taken[max(0, update.max_parallel - down_count) :]
    return ids


def decide_rollout(
    state: State, rollout: DeploymentPlan, index: int, at_ns: int
) -> list[Event]:
    """Create the deployment, give it canaries, or complete it and make its version stable."""
    planned = rollout.deployment
    stored = state.deployments.get(planned.id)
    if stored is None:
        made = replace(planned, create_index=index, create_time=at_ns)
        return [DeploymentPlanned(changed_deployment(made, index, at_ns))]
    if rollout.is_changed:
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
    if not (rollout.is_complete and is_rolled_out(state, stored)):
        return []
    done = changed_deployment(
        stored,
        index,
        at_ns,
        status=DEPLOYMENT_SUCCESSFUL,
        status_description=IS_SUCCESSFUL,
    )
    job = state.jobs[stored.job_key]
    return [DeploymentPlanned(done), *decide_stability(job, index, is_stable=True)]
