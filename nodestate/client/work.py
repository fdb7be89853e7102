"""Jobs, allocations, evaluations, deployments and scaling policies."""

from base64 import b64encode
from collections.abc import Mapping, Sequence
from typing import Any, TypedDict, Unpack, cast

from nodestate.client.messages import path_of
from nodestate.client.reads import (
    NOW,
    ListOptions,
    Query,
    Reading,
    Watch,
    check_strings,
    nonempty_strings,
)
from nodestate.client.times import with_plain_times
from nodestate.client.transport import Part
from nodestate.model.deployment import Deployment
from nodestate.model.evaluation import Evaluation
from nodestate.model.job import Job, JobSummary, Scaling
from nodestate.wire.deployments import (
    DeploymentProgress,
    DeploymentSent,
    DeploymentWritten,
    HealthSent,
    PauseSent,
    PromotionSent,
    RevertSent,
    ScaleSent,
    ScaleStatus,
    ScalingPolicyStub,
    StabilitySent,
    StabilityWritten,
)
from nodestate.wire.job_files import ParseSent
from nodestate.wire.work import (
    ActionListed,
    Allocation,
    DispatchSent,
    EvaluationsCounted,
    EvaluationsSent,
    FullEvaluation,
    JobDispatched,
    JobLaunched,
    JobPlanned,
    JobStub,
    JobSubmission,
    JobVersions,
    JobWritten,
    LaunchShown,
    SubmissionSent,
)

Stubs = list[JobStub]
ActionList = list[ActionListed]
AllocationList = list[Allocation]
DeploymentList = list[Deployment]
EvaluationList = list[Evaluation]
PolicyList = list[ScalingPolicyStub]


class NamespacedListOptions(ListOptions, total=False):
    """Selects records that belong to a namespace; the namespace `*` means all."""

    namespace: str


class JobListOptions(NamespacedListOptions, total=False):
    """Selects jobs; `meta` includes each job's metadata."""

    meta: bool


class Jobs(Part):
    """The jobs of a cluster."""

    def list(
        self, query: Query = NOW, **options: Unpack[JobListOptions]
    ) -> Reading[Stubs]:
        """List jobs."""
        return self._calls.read(
            path_of("jobs"), Stubs, query, nonempty_strings(**options)
        )

    def watch(self, **options: Unpack[JobListOptions]) -> Watch[Stubs]:
        """Yield the list now, and again whenever a job has changed."""
        return self.list(**options).watch()

    def read(self, job_id: str, query: Query = NOW) -> Reading[Job]:
        """Read one job, by its id."""
        return self._calls.read(path_of("job", job_id), Job, query)

    def summary(self, job_id: str, query: Query = NOW) -> Reading[JobSummary]:
        """Read a job's allocation counts."""
        return self._calls.read(path_of("job", job_id, "summary"), JobSummary, query)

    def allocations(
        self, job_id: str, query: Query = NOW, *, all_incarnations: bool = False
    ) -> Reading[AllocationList]:
        """List a job's allocations; `all_incarnations` adds those from before a purge."""
        path = path_of("job", job_id, "allocations")
        options = nonempty_strings(all=all_incarnations)
        return self._calls.read(path, AllocationList, query, options)

    def evaluations(self, job_id: str, query: Query = NOW) -> Reading[EvaluationList]:
        """List a job's evaluations."""
        path = path_of("job", job_id, "evaluations")
        return self._calls.read(path, EvaluationList, query)

    def versions(
        self,
        job_id: str,
        query: Query = NOW,
        *,
        diffs: bool = False,
        diff_version: int | None = None,
    ) -> Reading[JobVersions]:
        """Read a job's versions, newest first; `diffs` adds what each version changed.

        With `diff_version`, each diff compares with that version instead of the previous one.
        """
        options = nonempty_strings(diffs=diffs)
        if diff_version is not None:
            options["diff_version"] = str(diff_version)
        path = path_of("job", job_id, "versions")
        return self._calls.read(path, JobVersions, query, options)

    def actions(self, job_id: str, query: Query = NOW) -> Reading[ActionList]:
        """List the actions of a job's tasks."""
        return self._calls.read(path_of("job", job_id, "actions"), ActionList, query)

    def submission(
        self, job_id: str, version: int, query: Query = NOW
    ) -> Reading[JobSubmission]:
        """Read the source file of a job version, if it was submitted with the job.

        Otherwise the read raises `ResponseError` with status 404.
        """
        path = path_of("job", job_id, "submission")
        return self._calls.read(path, JobSubmission, query, {"version": str(version)})

    def deployments(self, job_id: str, query: Query = NOW) -> Reading[DeploymentList]:
        """List a job's deployments."""
        path = path_of("job", job_id, "deployments")
        return self._calls.read(path, DeploymentList, query)

    def deployment(self, job_id: str, query: Query = NOW) -> Reading[Deployment | None]:
        """Read a job's latest deployment, `None` if it has none."""
        kind = cast("type[Deployment | None]", Deployment | None)
        return self._calls.read(path_of("job", job_id, "deployment"), kind, query)

    def scale_status(self, job_id: str, query: Query = NOW) -> Reading[ScaleStatus]:
        """Read the counts and the scaling events of a job's groups."""
        return self._calls.read(path_of("job", job_id, "scale"), ScaleStatus, query)

    async def register(
        self,
        job: Mapping[str, object],
        *,
        enforced_index: int | None = None,
        preserve_counts: bool = False,
        preserve_resources: bool = False,
        submission: SubmissionSent | None = None,
        idempotency_key: str = "",
    ) -> JobWritten:
        """Register a job from its JSON; `enforced_index` makes it a check-and-set.

        `enforced_index` must be the job's `JobModifyIndex`, or 0 for a job that must not exist
        yet. With `preserve_counts`, existing groups keep their counts. With `preserve_resources`,
        existing tasks keep their resources. `submission` is the job's source file, which is
        stored for people to read.
        """
        body: dict[str, object] = {"Job": with_plain_times(job)}
        if submission is not None:
            body["Submission"] = submission
        if preserve_counts:
            body["PreserveCounts"] = True
        if preserve_resources:
            body["PreserveResources"] = True
        if enforced_index is not None:
            body |= {"EnforceIndex": True, "JobModifyIndex": enforced_index}
        return await self._calls.write(
            path_of("jobs"), body, JobWritten, idempotency_key
        )

    async def parse(
        self, text: str, *, variables: str = "", canonicalize: bool = False
    ) -> dict[str, Any]:
        """Have a server turn a job file in HCL into the JSON that `register` takes.

        `variables` is the text of a variable file; `canonicalize` fills in defaults.
        """
        sent = ParseSent(job_hcl=text, variables=variables, canonicalize=canonicalize)
        return await self._calls.question(
            path_of("jobs", "parse"), sent, dict[str, Any]
        )

    async def plan(self, job_id: str, job: Mapping[str, object]) -> JobPlanned:
        """Preview a registration without changing anything."""
        body = {"Job": with_plain_times(job), "Diff": True}
        return await self._calls.question(
            path_of("job", job_id, "plan"), body, JobPlanned
        )

    async def dispatch(
        self,
        job_id: str,
        *,
        payload: bytes = b"",
        meta: Mapping[str, str] | None = None,
        id_prefix: str = "",
        idempotency_token: str = "",
        priority: int = 0,
    ) -> JobDispatched:
        """Run a child of a parameterized job; with `priority=0` it has its parent's priority.

        If a child with the same `idempotency_token` exists, the answer names that child, and no
        new child is created.
        """
        body = DispatchSent(
            job_id=job_id,
            payload=b64encode(payload).decode(),
            meta=dict(meta or {}),
            id_prefix_template=id_prefix,
            priority=priority,
        )
        path = path_of("job", job_id, "dispatch")
        options = nonempty_strings(idempotency_token=idempotency_token)
        reply = await self._calls.change(path, body, parameters=options)
        return reply.decoded(JobDispatched)

    def next_launch(self, job_id: str, query: Query = NOW) -> Reading[LaunchShown]:
        """Read when a periodic job launches next."""
        return self._calls.read(path_of("launch", job_id), LaunchShown, query)

    async def force_launch(
        self, job_id: str, *, idempotency_key: str = ""
    ) -> JobLaunched:
        """Launch a child of a periodic job now."""
        path = path_of("job", job_id, "periodic", "force")
        return await self._calls.write(path, None, JobLaunched, idempotency_key)

    async def revert(
        self,
        job_id: str,
        version: int,
        *,
        enforced_version: int | None = None,
        idempotency_key: str = "",
    ) -> JobWritten:
        """Revert a job to an earlier version; with `enforced_version`, only from that version."""
        body = RevertSent(
            job_id=job_id, job_version=version, enforce_prior_version=enforced_version
        )
        path = path_of("job", job_id, "revert")
        return await self._calls.write(path, body, JobWritten, idempotency_key)

    async def set_stable(
        self,
        job_id: str,
        version: int,
        *,
        stable: bool = True,
        idempotency_key: str = "",
    ) -> StabilityWritten:
        """Set whether a version is stable, and so a target for auto-revert."""
        body = StabilitySent(job_id=job_id, job_version=version, stable=stable)
        path = path_of("job", job_id, "stable")
        return await self._calls.write(path, body, StabilityWritten, idempotency_key)

    async def scale(
        self,
        job_id: str,
        group: str,
        count: int | None,
        *,
        message: str = "",
        error: bool = False,
        meta: Mapping[str, object] | None = None,
        enforced_index: int = 0,
        idempotency_key: str = "",
    ) -> JobWritten:
        """Scale a group; with `count=None`, only record a scaling event.

        A new count is refused unless `enforced_index` is 0 or the job's `JobModifyIndex`.
        """
        body = ScaleSent(
            count=count,
            target={"Group": group},
            message=message,
            error=error,
            meta=None if meta is None else dict(meta),
            job_modify_index=enforced_index,
        )
        path = path_of("job", job_id, "scale")
        return await self._calls.write(path, body, JobWritten, idempotency_key)

    async def evaluate(
        self, job_id: str, *, force_reschedule: bool = False, idempotency_key: str = ""
    ) -> JobWritten:
        """Create an evaluation; `force_reschedule` ignores reschedule limits."""
        options = {"ForceReschedule": force_reschedule}
        body = {"JobID": job_id, "EvalOptions": options}
        path = path_of("job", job_id, "evaluate")
        return await self._calls.write(path, body, JobWritten, idempotency_key)

    async def stop(
        self,
        job_id: str,
        *,
        purge: bool = False,
        no_shutdown_delay: bool = False,
        idempotency_key: str = "",
    ) -> JobWritten:
        """Stop a job; `purge` also deletes it, and `no_shutdown_delay` stops its tasks at once.

        `no_shutdown_delay` skips only the `shutdown_delay`: tasks still get their `kill_timeout`.
        """
        reply = await self._calls.change(
            path_of("job", job_id),
            method="DELETE",
            parameters=nonempty_strings(
                purge=purge, no_shutdown_delay=no_shutdown_delay
            ),
            key=idempotency_key,
        )
        return reply.decoded(JobWritten)


class Allocations(Part):
    """The allocations of a cluster."""

    def list(
        self, query: Query = NOW, **options: Unpack[NamespacedListOptions]
    ) -> Reading[AllocationList]:
        """List allocations; a `prefix` of an id must have an even number of digits."""
        path = path_of("allocations")
        return self._calls.read(
            path, AllocationList, query, nonempty_strings(**options)
        )

    def watch(self, **options: Unpack[NamespacedListOptions]) -> Watch[AllocationList]:
        """Yield the list now, and again whenever an allocation has changed."""
        return self.list(**options).watch()

    def read(self, allocation_id: str, query: Query = NOW) -> Reading[Allocation]:
        """Read one allocation, by its full id."""
        return self._calls.read(path_of("allocation", allocation_id), Allocation, query)

    async def stop(
        self,
        allocation_id: str,
        *,
        no_shutdown_delay: bool = False,
        idempotency_key: str = "",
    ) -> JobWritten:
        """Stop an allocation and have it replaced; `no_shutdown_delay` stops it at once.

        `no_shutdown_delay` skips only the `shutdown_delay`: tasks still get their `kill_timeout`.
        """
        reply = await self._calls.change(
            path_of("allocation", allocation_id, "stop"),
            {},
            parameters=nonempty_strings(no_shutdown_delay=no_shutdown_delay),
            key=idempotency_key,
        )
        return reply.decoded(JobWritten)

    async def start(
        self, allocation_id: str, *, idempotency_key: str = ""
    ) -> JobWritten:
        """Let an allocation start without waiting for the allocation it replaces to end."""
        path = path_of("allocation", allocation_id, "start")
        return await self._calls.write(path, {}, JobWritten, idempotency_key)


class EvaluationListOptions(NamespacedListOptions, total=False):
    """Which evaluations to list: those of a job, or with a status."""

    job: str
    status: str


class EvaluationCountOptions(TypedDict, total=False):
    """Which evaluations to count; the same as in a list, without pages."""

    namespace: str
    prefix: str
    filter: str
    job: str
    status: str


class Evaluations(Part):
    """The evaluations of a cluster."""

    def list(
        self, query: Query = NOW, **options: Unpack[EvaluationListOptions]
    ) -> Reading[EvaluationList]:
        """List evaluations."""
        path = path_of("evaluations")
        return self._calls.read(
            path, EvaluationList, query, nonempty_strings(**options)
        )

    def watch(self, **options: Unpack[EvaluationListOptions]) -> Watch[EvaluationList]:
        """Yield the list now, and again whenever an evaluation has changed."""
        return self.list(**options).watch()

    def read(self, evaluation_id: str, query: Query = NOW) -> Reading[Evaluation]:
        """Read one evaluation, by its full id."""
        return self._calls.read(path_of("evaluation", evaluation_id), Evaluation, query)

    def with_related(
        self, evaluation_id: str, query: Query = NOW
    ) -> Reading[FullEvaluation]:
        """Read an evaluation, and all others that its previous, next and blocked links lead to."""
        path = path_of("evaluation", evaluation_id)
        return self._calls.read(
            path, FullEvaluation, query, nonempty_strings(related=True)
        )

    def count(
        self, query: Query = NOW, **options: Unpack[EvaluationCountOptions]
    ) -> Reading[EvaluationsCounted]:
        """Count evaluations."""
        path = path_of("evaluations", "count")
        return self._calls.read(
            path, EvaluationsCounted, query, nonempty_strings(**options)
        )

    async def delete(
        self,
        *evaluation_ids: str,
        filter: str = "",  # noqa: A002  as in lists
        idempotency_key: str = "",
    ) -> EvaluationsCounted:
        """Delete evaluations by id, or by a filter over the client's namespace, or else all.

        The evaluation broker must be paused (`pause_eval_broker`). An evaluation is kept if its
        job is neither stopped, dead nor gone, and one of its allocations is running, is unknown,
        or has failed without a replacement. A filter skips such an evaluation. Giving its id, or
        an unknown id, raises `ResponseError`, and nothing is deleted.
        """
        check_strings("evaluation_ids", evaluation_ids)
        namespace = self._calls.connections.everywhere.get("namespace", "")
        # Nomad ignores the request's namespace here, and would delete in all.
        is_narrowed = filter and namespace not in {"", "*"}
        wanted = f"({filter}) and Namespace == `{namespace}`" if is_narrowed else filter
        reply = await self._calls.change(
            path_of("evaluations"),
            EvaluationsSent(eval_ids=evaluation_ids, filter=wanted),
            method="DELETE",
            key=idempotency_key,
        )
        return reply.decoded(EvaluationsCounted)

    def allocations(
        self, evaluation_id: str, query: Query = NOW
    ) -> Reading[AllocationList]:
        """List the allocations that an evaluation has made."""
        path = path_of("evaluation", evaluation_id, "allocations")
        return self._calls.read(path, AllocationList, query)


class DeploymentListOptions(NamespacedListOptions, total=False):
    """Selects deployments."""


class Deployments(Part):
    """The deployments of a cluster."""

    def list(
        self, query: Query = NOW, **options: Unpack[DeploymentListOptions]
    ) -> Reading[DeploymentList]:
        """List deployments, the oldest first."""
        path = path_of("deployments")
        return self._calls.read(
            path, DeploymentList, query, nonempty_strings(**options)
        )

    def watch(self, **options: Unpack[DeploymentListOptions]) -> Watch[DeploymentList]:
        """Yield the list now, and again whenever a deployment has changed."""
        return self.list(**options).watch()

    def read(self, deployment_id: str, query: Query = NOW) -> Reading[Deployment]:
        """Read one deployment, by its full id."""
        return self._calls.read(path_of("deployment", deployment_id), Deployment, query)

    def progress(
        self, deployment_id: str, query: Query = NOW
    ) -> Reading[DeploymentProgress]:
        """Read a deployment together with the reasons why it is waiting."""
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
        """Promote the canaries of `groups`, or of all groups, so that the update continues."""
        body = PromotionSent(
            deployment_id=deployment_id, all=groups is None, groups=[*(groups or ())]
        )
        return await self._change("promote", body, idempotency_key)

    async def fail(
        self, deployment_id: str, *, idempotency_key: str = ""
    ) -> DeploymentWritten:
        """Fail a deployment; with `AutoRevert` the job goes back to a stable version."""
        path = path_of("deployment", "fail", deployment_id)
        return await self._calls.write(path, {}, DeploymentWritten, idempotency_key)

    async def pause(
        self, deployment_id: str, *, idempotency_key: str = ""
    ) -> DeploymentWritten:
        """Pause a deployment: it replaces no more allocations until it is resumed."""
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


class PolicyListOptions(NamespacedListOptions, total=False):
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
        return self._calls.read(path, PolicyList, query, nonempty_strings(**options))

    def read(self, policy_id: str, query: Query = NOW) -> Reading[Scaling]:
        """Read one scaling policy, by its full id."""
        return self._calls.read(path_of("scaling", "policy", policy_id), Scaling, query)
