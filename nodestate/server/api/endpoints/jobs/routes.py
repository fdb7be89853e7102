"""Lists the routes of jobs, with their permissions and their descriptions."""

from functools import partial
from typing import Final

from msgspec.structs import replace

from nodestate.fsm.state import State
from nodestate.model.deployment import Deployment
from nodestate.model.evaluation import Evaluation
from nodestate.model.job import PRIORITY_MAX, Job, JobSummary
from nodestate.server.api.call import (
    HttpCall,
)
from nodestate.server.api.endpoints.jobs import reads, writes
from nodestate.server.api.records import NO_SHUTDOWN_DELAY
from nodestate.server.api.replies import Reply
from nodestate.server.api.route import (
    BATCH_LIMIT,
    DELETES,
    INDEX,
    NAMESPACE,
    NAMESPACES,
    READING,
    READS,
    WITH_BODY,
    WITH_META,
    WRITES,
    WRITING,
    Operation,
    Parameter,
    Route,
    flag,
    integer,
    list_of,
    read_of,
    write_of,
)
from nodestate.server.calls.audit import Audit
from nodestate.server.calls.permissions import (
    JOB_DEREGISTER,
    JOB_EVALUATE,
    JOB_PLAN,
    JOB_REGISTER,
    JOB_REVERT,
    JOB_STABLE,
    JOB_VALIDATE,
    NAMESPACE_LIST_JOBS,
    NAMESPACE_READ_JOB,
)
from nodestate.wire.deployments import RevertSent, StabilitySent, StabilityWritten
from nodestate.wire.work import (
    ActionListed,
    AllocationStub,
    EvaluationSent,
    JobDeregistered,
    JobPlanned,
    JobSent,
    JobStub,
    JobSubmission,
    JobValidated,
    JobVersions,
    JobWritten,
    PlanSent,
    ValidationSent,
)

ROUTES: Final = (
    Route(
        READS,
        "/v1/jobs",
        "jobs.list",
        reads.list_jobs,
        NAMESPACE_LIST_JOBS,
        list_of(
            "List jobs",
            list[JobStub],
            NAMESPACES,
            WITH_META,
        ),
        load=reads.load_jobs,
    ),
    Route(
        READS,
        "/v1/jobs/failures",
        "jobs.failures",
        reads.list_current_failures,
        NAMESPACE_READ_JOB,
        read_of(
            "List the ids of failed allocations whose instances are still missing",
            list[str],
            NAMESPACES,
            flag(
                "deployments", "Add the failed deployments of versions that still run."
            ),
        ),
    ),
    Route(
        WRITES,
        "/v1/jobs",
        "jobs.register",
        writes.register_job,
        JOB_REGISTER,
        write_of(
            "Register a job",
            JobWritten,
            NAMESPACE,
            body=JobSent,
            body_limit=BATCH_LIMIT,
        ),
    ),
    Route(
        WRITES,
        "/v1/validate/job",
        "job.validate",
        writes.validate_job,
        JOB_VALIDATE,
        Operation(
            summary="Validate a job",
            parameters=(*WRITING, NAMESPACE),
            body=ValidationSent,
            answer=JobValidated,
            errors=WITH_BODY,
        ),
        audit=Audit.HARMLESS,
    ),
    Route(
        READS,
        "/v1/job/*id",
        "job.read",
        reads.read_job,
        NAMESPACE_READ_JOB,
        read_of("Read a job", Job, NAMESPACE),
        load=reads.load_job,
    ),
    Route(
        WRITES,
        "/v1/job/*id",
        "job.register",
        writes.register_job,
        JOB_REGISTER,
        replace(
            write_of(
                "Register this job",
                JobWritten,
                NAMESPACE,
                body=JobSent,
                body_limit=BATCH_LIMIT,
                errors=(501,),
            ),
            explain_bad_body=writes.explain_bad_registration,
        ),
    ),
    Route(
        DELETES,
        "/v1/job/*id",
        "job.deregister",
        writes.deregister_job,
        JOB_DEREGISTER,
        write_of(
            "Stop a job",
            JobDeregistered,
            NAMESPACE,
            flag("purge", "Also delete the job."),
            NO_SHUTDOWN_DELAY,
            Parameter(
                "eval_priority",
                "The evaluation's priority; 0 means the job's.",
                integer(minimum=0, maximum=PRIORITY_MAX),
            ),
            errors=(501,),
        ),
    ),
    Route(
        READS,
        "/v1/job/*id/allocations",
        "job.allocations",
        reads.list_job_allocations,
        NAMESPACE_READ_JOB,
        read_of(
            "List a job's allocations",
            list[AllocationStub],
            NAMESPACE,
            flag("all", "Add allocations of purged jobs with the same id."),
        ),
        load=partial(reads.load_of_job, State.allocations),
    ),
    Route(
        READS,
        "/v1/job/*id/evaluations",
        "job.evaluations",
        reads.list_job_evaluations,
        NAMESPACE_READ_JOB,
        read_of("List a job's evaluations", list[Evaluation], NAMESPACE),
        load=partial(reads.load_of_job, State.evaluations),
    ),
    Route(
        READS,
        "/v1/job/*id/summary",
        "job.summary",
        reads.read_job_summary,
        NAMESPACE_READ_JOB,
        read_of("Read a job's summary", JobSummary, NAMESPACE),
        load=reads.load_job_summary,
    ),
    Route(
        READS,
        "/v1/job/*id/versions",
        "job.versions",
        reads.list_job_versions,
        NAMESPACE_READ_JOB,
        read_of(
            "List a job's versions",
            JobVersions,
            NAMESPACE,
            flag("diffs", "Add what each version changed."),
            flag("fallback", "Add the version to go back to, and the unstable ones."),
            Parameter(
                "diff_version",
                "Add how each version differs from this one.",
                integer(minimum=0),
            ),
        ),
        load=reads.load_job_versions,
    ),
    Route(
        READS,
        "/v1/job/*id/actions",
        "job.actions",
        reads.list_job_actions,
        NAMESPACE_READ_JOB,
        read_of("List a job's actions", list[ActionListed], NAMESPACE),
        load=reads.load_job_actions,
    ),
    Route(
        READS,
        "/v1/job/*id/submission",
        "job.submission",
        reads.read_job_submission,
        NAMESPACE_READ_JOB,
        read_of(
            "Read the file that a job version was written as",
            JobSubmission,
            NAMESPACE,
            Parameter("version", "The job's version; required.", integer(minimum=0)),
        ),
    ),
    Route(
        READS,
        "/v1/job/*id/deployments",
        "job.deployments",
        reads.list_job_deployments,
        NAMESPACE_READ_JOB,
        read_of("List a job's deployments", list[Deployment], NAMESPACE),
        load=partial(reads.load_of_job, State.deployments),
    ),
    Route(
        READS,
        "/v1/job/*id/deployment",
        "job.deployment",
        reads.read_job_deployment,
        NAMESPACE_READ_JOB,
        read_of("Read a job's latest deployment", Deployment | None, NAMESPACE),
        load=partial(reads.load_of_job, State.deployments),
    ),
    Route(
        WRITES,
        "/v1/job/*id/evaluate",
        "job.evaluate",
        writes.evaluate_job,
        JOB_EVALUATE,
        write_of(
            "Evaluate a job",
            JobWritten,
            NAMESPACE,
            body=EvaluationSent,
            is_body_required=False,
        ),
    ),
    Route(
        WRITES,
        "/v1/job/*id/plan",
        "job.plan",
        writes.plan_job,
        JOB_PLAN,
        Operation(
            summary="Plan a job without registering it",
            parameters=(*READING, NAMESPACE),
            body=PlanSent,
            answer=JobPlanned,
            answer_headers=(INDEX,),
            errors=(404, *WITH_BODY, 409, 503),
        ),
        audit=Audit.HARMLESS,
    ),
    Route(
        WRITES,
        "/v1/job/*id/revert",
        "job.revert",
        writes.revert_job,
        JOB_REVERT,
        write_of(
            "Go back to a version of a job", JobWritten, NAMESPACE, body=RevertSent
        ),
    ),
    Route(
        WRITES,
        "/v1/job/*id/stable",
        "job.stable",
        writes.set_stability,
        JOB_STABLE,
        write_of(
            "Mark a version of a job as stable, or not",
            StabilityWritten,
            NAMESPACE,
            body=StabilitySent,
        ),
    ),
)


def _with_ending(route: Route, ending: str) -> Route:
    async def handle(call: HttpCall) -> Reply:
        call.id_text += ending
        return await route.handler(call)

    return replace(route, path=route.path + ending, handler=handle)


_ACTIONS: Final = ("/revert", "/stable", "/dispatch", "/periodic/force")
_ENDINGS: Final = {
    "job.read": _ACTIONS,
    "job.register": ("/submission", "/history", "/actions"),
    "job.deregister": (*_ACTIONS, "/scale", "/submission", "/history", "/actions"),
}


def namesake_routes(routes: tuple[Route, ...]) -> tuple[Route, ...]:
    """Return extra routes for jobs whose id ends like an endpoint, such as `web/stable`.

    Each extra route is for a method that the endpoint does not have, and takes the ending as a part
    of the job's id.
    """
    return tuple(
        _with_ending(route, ending)
        for route in routes
        for ending in _ENDINGS.get(route.name, ())
    )
