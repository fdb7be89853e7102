"""The package's entry: from the JSON that a user submits to a job, its faults and warnings."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Final, NamedTuple

from nodestate.errors import RequestError
from nodestate.jobspec.agent_support import refusals_of, unsupported_groups
from nodestate.jobspec.batch import batch_warnings
from nodestate.jobspec.defaults import complete_job
from nodestate.jobspec.keys import WARNINGS_MAX, read_keys
from nodestate.jobspec.placement_rules import agent_warnings, placement_warnings
from nodestate.jobspec.rules import faults_of, refuse_submission
from nodestate.model.job import DEFAULT_NAMESPACE, Job, JobType
from nodestate.model.node import Node
from nodestate.model.text import format_duration, listed

NO_JOB: Final = "Job must be specified"
NO_JOB_ID: Final = "Job ID hasn't been provided"
NO_AUTO_PROMOTION: Final = (
    "auto_promote must be true for all groups to enable automatic promotion"
)


class JobFaults(NamedTuple):
    """Why a job is refused: each reason, and the error's text. Empty for a valid job."""

    reasons: tuple[str, ...]
    text: str


class Submission(NamedTuple):
    """A submitted job with its defaults, and a text of warnings or `""`.

    It is not validated until `faults` is called, so that permission can be checked first.
    """

    job: Job
    warnings: str

    def with_warning(self, *warnings: str) -> "Submission":
        _, *others = self.warnings.split("\n* ")
        return self._replace(warnings=warnings_text([*warnings, *others]))

    def faults(self, nodes: Iterable[Node] = ()) -> JobFaults:
        """Validate the job, and check that not all its `nodes` are unable to run it."""
        if reason := refuse_submission(self.job):
            return JobFaults((reason,), reason)
        reasons = faults_of(self.job) or refusals_of(self.job, nodes)
        return JobFaults(tuple(reasons), listed(reasons))


def read_submission(
    sent: object,
    *,
    namespace: str = DEFAULT_NAMESPACE,
    region: str = "global",
    nodes: Iterable[Node] = (),
    has_acls: bool = False,
    needs_id: bool = True,
) -> Submission:
    """Read a job's JSON; `RequestError` if it has no id, or a field of the wrong type.

    `namespace` and `region` are those of a job that names none. `nodes` and `has_acls`
    describe the cluster, for the warnings that depend on it. Without `needs_id` a missing
    id is one of the job's faults instead.
    """
    if sent is None:
        raise RequestError(NO_JOB)
    if not isinstance(sent, dict):
        raise RequestError("request body at Job: expected an object")
    read, of_keys = read_keys(sent)
    if needs_id and read.get("ID") is None:
        raise RequestError(NO_JOB_ID)
    read["ID"] = "" if read.get("ID") is None else read["ID"]
    read["Region"] = read.get("Region") or region
    job = complete_job(read, namespace=namespace)
    of_job = chain(
        unsupported_groups(job),
        _update_warnings(job),
        batch_warnings(job),
        _kill_warnings(job),
        _feature_warnings(job),
        agent_warnings(job, nodes, has_acls=has_acls),
        placement_warnings(job),
    )
    return Submission(job, warnings_text([*of_keys, *islice(of_job, WARNINGS_MAX)]))


def warnings_text(warnings: Sequence[str]) -> str:
    """Return the `Warnings` of an answer, in Nomad's form."""
    if not warnings:
        return ""
    head = "1 warning" if len(warnings) == 1 else f"{len(warnings)} warnings"
    return "\n* ".join([f"{head}:\n", *warnings])


def _update_warnings(job: Job) -> Iterator[str]:
    updates = [(group, group.update) for group in job.task_groups if group.update]
    for group, update in updates:
        if update.max_parallel > group.count > 1:
            text = (
                "Update max parallel count is greater than task group count "
                f"({update.max_parallel} > {group.count}). A destructive change would "
                "result in the simultaneous replacement of all allocations."
            )
            yield f'Group "{group.name}" has warnings: {listed([text]).rstrip()}'
    if {one.auto_promote for _, one in updates if one.canary} == {True, False}:
        yield NO_AUTO_PROMOTION


def _kill_warnings(job: Job) -> Iterator[str]:
    """Warn of tasks that may take longer to stop than a deployment waits; Nomad refuses them."""
    for group in job.task_groups if job.type is JobType.SERVICE else ():
        deadline_ns = group.update.progress_deadline if group.update else 0
        for task in group.tasks:
            if 0 < deadline_ns < task.kill_timeout:
                # The misspelling is Nomad's, whose users search for it.
                yield (
                    f'Task "{group.name}.{task.name}": KillTimout '
                    f"({format_duration(task.kill_timeout)}) longer than the group's "
                    f"ProgressDeadline ({format_duration(deadline_ns)})"
                )


def _feature_warnings(job: Job) -> Iterator[str]:
    """Yield a warning for each feature that is stored but not implemented."""
    tasks = [(group, task) for group in job.task_groups for task in group.tasks]
    for group, task in tasks:
        if task.resources.memory_max_mb:
            yield (
                "Memory oversubscription is not enabled; "
                f'Task "{group.name}.{task.name}" memory_max value will be ignored.'
            )
