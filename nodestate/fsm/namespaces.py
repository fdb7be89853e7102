"""Namespaces: written and deleted by operators, or created by the first job that names one.

Before `NAMESPACES_VERSION` there are no records: a namespace exists while a job is in it.
The entry that raises the version creates a record for each such namespace.
"""

from bisect import bisect_left
from collections.abc import Iterator
from typing import Final

from nodestate.fsm.registry import decides, evolves
from nodestate.fsm.state import State
from nodestate.fsm.variables import keys_under
from nodestate.model.command import DeleteNamespace, UpsertNamespace
from nodestate.model.event import Event, NamespaceDeleted, NamespaceUpserted
from nodestate.model.job import DEFAULT_NAMESPACE, Job, JobKey, JobStatus
from nodestate.model.namespace import NO_LIMITS, Namespace, as_stored
from nodestate.model.outcome import NOT_YET, RefusalCode, Refused
from nodestate.model.settings import FIRST_INDEX
from nodestate.model.text import fault_list, quoted
from nodestate.model.versions import NAMESPACES_VERSION

_DEFAULT: Final = as_stored(
    Namespace(name=DEFAULT_NAMESPACE, description="Default shared namespace"),
    FIRST_INDEX,
    FIRST_INDEX,
)
_NOT_YET: Final = Refused(RefusalCode.CONFLICT, NOT_YET)


def all_namespaces(state: State) -> dict[str, Namespace]:
    """Return the namespaces by name, in any state version; do not change the result."""
    if state.version >= NAMESPACES_VERSION:
        return state.namespaces
    oldest: dict[str, int] = {}
    for (name, _), job in state.jobs.items():
        oldest[name] = min(job.create_index, oldest.get(name, job.create_index))
    found = {
        name: as_stored(Namespace(name=name), index, index)
        for name, index in oldest.items()
    }
    return found | {DEFAULT_NAMESPACE: _DEFAULT}


@decides(UpsertNamespace)
def decide_upsert_namespace(
    state: State, command: UpsertNamespace, index: int
) -> list[Event] | Refused:
    """Create a namespace, or replace its whole record."""
    if state.version < NAMESPACES_VERSION:
        return _NOT_YET  # an older snapshot was restored after this was proposed
    known = state.namespaces.get(command.namespace.name)
    create_index = index if known is None else known.create_index
    return [NamespaceUpserted(as_stored(command.namespace, create_index, index))]


@decides(DeleteNamespace)
def decide_delete_namespace(
    state: State, command: DeleteNamespace, _: int
) -> list[Event] | Refused:
    """Delete a namespace, unless it has variables or jobs that are not dead.

    The default namespace is refused too. A namespace that does not exist is not refused, and
    nothing happens. The dead jobs of a deleted namespace stay until garbage collection removes
    them.
    """
    if state.version < NAMESPACES_VERSION:
        return _NOT_YET
    if command.name == DEFAULT_NAMESPACE:
        return Refused(RefusalCode.INVALID, "can not delete default namespace")
    known = state.namespaces.get(command.name)
    if known is None:
        return []
    live = (job for job in _jobs_in(state, known) if job.status is not JobStatus.DEAD)
    job = next(live, None)
    if job is not None:
        text = (
            f'namespace "{known.name}" has non-terminal jobs in regions: [{job.region}]'
        )
        return Refused(RefusalCode.CONFLICT, fault_list([text]))
    if keys_under(state, known.name, ""):
        text = f'namespace "{known.name}" has variables associated with it in regions: '
        return Refused(RefusalCode.CONFLICT, fault_list([f"{text}[{command.region}]"]))
    return [NamespaceDeleted(known)]


def _jobs_in(state: State, namespace: Namespace) -> Iterator[Job]:
    keys = state.job_keys
    for position in range(bisect_left(keys, JobKey((namespace.name, ""))), len(keys)):
        job_namespace, _ = keys[position]
        if job_namespace != namespace.name:
            return
        yield state.jobs[keys[position]]


def has_namespace(state: State, job: Job) -> bool:
    """Say whether a job's namespace exists, whatever the job's status.

    The default namespace always counts as existing; before `NAMESPACES_VERSION`, every namespace
    does. A stored job can lack its namespace, because dead jobs stay when their namespace is
    deleted.
    """
    is_implicit = (
        job.namespace == DEFAULT_NAMESPACE or state.version < NAMESPACES_VERSION
    )
    return is_implicit or job.namespace in state.namespaces


def namespace_fault(state: State, job: Job, *, may_create: bool) -> str:
    """Return why the job is not allowed in its namespace, in Nomad's words; `""` if it is.

    The namespace may forbid a task driver or a network mode. A missing namespace is a fault
    unless `may_create`.
    """
    namespace = state.namespaces.get(job.namespace)
    if namespace is None:
        text = f'job {quoted(job.id)} is in nonexistent namespace "{job.namespace}"'
        return "" if may_create or has_namespace(state, job) else text
    limits = namespace.capabilities or NO_LIMITS
    drivers = (task.driver for group in job.task_groups for task in group.tasks)
    refused = [quoted(one) for one in dict.fromkeys(drivers) if not limits.allows(one)]
    kind = "task driver"
    if not refused:
        modes = dict.fromkeys(_network_modes(job))
        refused = [quoted(one) for one in modes if not limits.allows_network(one)]
        kind = "group network mode"
    if not refused:
        return ""
    what = (
        f"{kind} {refused[0]} is"
        if len(refused) == 1
        else f"{kind}s [{' '.join(refused)}] are"
    )
    return f'used {what} not allowed in namespace "{namespace.name}"'


def _network_modes(job: Job) -> Iterator[str]:
    """Yield each group's network modes; for a group without networks, those of its tasks."""
    for group in job.task_groups:
        task_networks = (
            one for task in group.tasks for one in task.resources.networks or ()
        )
        for network in group.networks or task_networks:
            yield network.mode or "host"


def decide_namespace_of_job(
    state: State, job: Job, index: int, *, may_create: bool
) -> list[Event] | Refused:
    """Refuse a job that its namespace does not allow.

    If the namespace is missing, create it if `may_create`, and otherwise refuse the job.
    """
    if fault := namespace_fault(state, job, may_create=may_create):
        return Refused(RefusalCode.INVALID, fault_list([fault]))
    if has_namespace(state, job):
        return []
    return [NamespaceUpserted(as_stored(Namespace(name=job.namespace), index, index))]


@evolves(NamespaceUpserted)
def evolve_namespace_upserted(state: State, event: NamespaceUpserted) -> None:
    state.put(State.namespaces, event.namespace)


@evolves(NamespaceDeleted)
def evolve_namespace_deleted(state: State, event: NamespaceDeleted) -> None:
    state.remove(State.namespaces, event.namespace.name)
