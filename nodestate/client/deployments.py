"""Deployments, and the scaling policies that autoscalers read."""

from collections.abc import Sequence
from typing import Unpack

from nodestate.client.transport import (
    NOW,
    ListOptions,
    Part,
    Query,
    Reading,
    Watch,
    path_of,
    written_out,
)
from nodestate.client.work import AllocationList, DeploymentList
from nodestate.model.deployment import Deployment
from nodestate.model.job import Scaling
from nodestate.wire.deployments import (
    DeploymentProgress,
    DeploymentSent,
    DeploymentWritten,
    HealthSent,
    PauseSent,
    PromotionSent,
    ScalingPolicyStub,
)

PolicyList = list[ScalingPolicyStub]


class DeploymentListOptions(ListOptions, total=False):
    """Which deployments to list; the namespace `*` is all of them."""

    namespace: str


class Deployments(Part):
    """The deployments of a cluster."""

    def list(
        self, query: Query = NOW, **options: Unpack[DeploymentListOptions]
    ) -> Reading[DeploymentList]:
        """List deployments, the oldest first."""
        path = path_of("deployments")
        return self._calls.read(path, DeploymentList, query, written_out(**options))

    def watch(self, **options: Unpack[DeploymentListOptions]) -> Watch[DeploymentList]:
        """Yield the list now, and again whenever a deployment has changed."""
        return self.list(**options).watch()

    def read(self, deployment_id: str, query: Query = NOW) -> Reading[Deployment]:
        """Read one deployment, by its full id."""
        return self._calls.read(path_of("deployment", deployment_id), Deployment, query)

    def progress(
        self, deployment_id: str, query: Query = NOW
    ) -> Reading[DeploymentProgress]:
        """Read a deployment together with what it waits for."""
        path = path_of("deployment", "progress", deployment_id)
        return self._calls.read(path, DeploymentProgress, query)

    def allocations(
        self, deployment_id: str, query: Query = NOW
    ) -> Reading[AllocationList]:
        """List the allocations of a deployment."""
        path = path_of("deployment", "allocations", deployment_id)
        return self._calls.read(path, AllocationList, query)

    async def promote(
        self,
        deployment_id: str,
        *,
        groups: Sequence[str] | None = None,
        idempotency_key: str = "",
    ) -> DeploymentWritten:
        """Promote the canaries of some groups, or of all: the rest is replaced next."""
        body = PromotionSent(
            deployment_id=deployment_id, all=groups is None, groups=[*(groups or ())]
        )
        return await self._change("promote", body, idempotency_key)

    async def fail(
        self, deployment_id: str, *, idempotency_key: str = ""
    ) -> DeploymentWritten:
        """Fail a deployment; with `AutoRevert` the job goes back to a stable version."""
        body = DeploymentSent(deployment_id=deployment_id)
        return await self._change("fail", body, idempotency_key)

    async def pause(
        self, deployment_id: str, *, idempotency_key: str = ""
    ) -> DeploymentWritten:
        """Replace no more allocations until the deployment is resumed."""
        body = PauseSent(deployment_id=deployment_id, pause=True)
        return await self._change("pause", body, idempotency_key)

    async def resume(
        self, deployment_id: str, *, idempotency_key: str = ""
    ) -> DeploymentWritten:
        """Let a paused deployment go on."""
        body = PauseSent(deployment_id=deployment_id, pause=False)
        return await self._change("pause", body, idempotency_key)

    async def set_health(
        self,
        deployment_id: str,
        *,
        healthy: Sequence[str] = (),
        unhealthy: Sequence[str] = (),
        idempotency_key: str = "",
    ) -> DeploymentWritten:
        """Declare allocations healthy or not; an unhealthy one fails the deployment."""
        body = HealthSent(
            deployment_id=deployment_id, healthy=[*healthy], unhealthy=[*unhealthy]
        )
        return await self._change("allocation-health", body, idempotency_key)

    async def _change(
        self, action: str, body: DeploymentSent, key: str
    ) -> DeploymentWritten:
        path = path_of("deployment", action, body.deployment_id)
        return await self._calls.write(path, body, DeploymentWritten, key)


class PolicyListOptions(DeploymentListOptions, total=False):
    """Selects scaling policies by job, or by a prefix of their type."""

    job: str
    type: str


class ScalingPolicies(Part):
    """The `Scaling` blocks of all jobs."""

    def list(
        self, query: Query = NOW, **options: Unpack[PolicyListOptions]
    ) -> Reading[PolicyList]:
        """List scaling policies."""
        path = path_of("scaling", "policies")
        return self._calls.read(path, PolicyList, query, written_out(**options))

    def read(self, policy_id: str, query: Query = NOW) -> Reading[Scaling]:
        """Read one scaling policy, by its full id."""
        return self._calls.read(path_of("scaling", "policy", policy_id), Scaling, query)
