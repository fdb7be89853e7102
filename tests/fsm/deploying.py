"""A log that goes through every command about deployments and scaling."""

from nodestate.model.command import (
    AdvanceDeployments,
    FailDeployment,
    PauseDeployment,
    PromoteDeployment,
    RevertJob,
    ScaleJob,
    SetAllocationHealth,
    SetJobStability,
)
from nodestate.model.deployment import Deployment, DeploymentGroup
from nodestate.model.evaluation import DeploymentPlan
from nodestate.model.job import Scaling, UpdateStrategy
from tests.fsm.entries import SEED, START_NS, key, register, registration
from tests.fsm.work import ROOM, group, job, placement, register_job


def deployment_commands(log):
    """Yield every kind of command about deployments and scaling.

    The caller must apply each to `log`, at state version 4, before it takes the next.
    """
    sent = job(
        "rolled", group(update=UpdateStrategy(max_parallel=1), scaling=Scaling(max=9))
    )
    asked = {"at_ns": START_NS, "seed": SEED}
    yield register(registration(key(20), node_resources=ROOM))
    yield register_job(sent)
    yield SetJobStability(at_ns=START_NS, key=sent.key, version=0, is_stable=True)
    yield ScaleJob(**asked, key=sent.key, group="g", count=1, meta={"load": 0.5})
    deployment = Deployment(
        id="d",
        job_id=sent.id,
        job_version=1,
        job_create_index=log.job(sent.key).create_index,
        task_groups={
            "g": DeploymentGroup(auto_revert=True, desired_total=1, desired_canaries=1)
        },
    )
    rollout = DeploymentPlan(deployment=deployment, is_changed=True)
    yield log.plan(
        placement("canary0", key(20), is_canary=True), of=sent.key, rollout=rollout
    )
    yield PromoteDeployment(**asked, id="d", is_all=True)
    yield SetAllocationHealth(**asked, id="d", healthy_ids=("canary0",))
    yield AdvanceDeployments(**asked, ids=("d", "unknown"))
    yield PauseDeployment(**asked, id="d", is_paused=True)
    yield FailDeployment(**asked, id="d")
    yield RevertJob(**asked, key=sent.key, version=1)
