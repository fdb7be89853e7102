"""Watch keys: what blocking reads wait for, and which of them an event touches.

A watch key names a table, one record of it, or the records that belong to something, such as a
job's allocations.
"""

from typing import Final

from nodestate.fsm.state import JOBS, SERVICES
from nodestate.model.event import (
    AllocationChanged,
    DeploymentChanged,
    EvaluationChanged,
    Event,
    NodeChanged,
    ScalingEventAdded,
    ServiceChanged,
    StateRestored,
)
from nodestate.model.job import JobKey, job_text
from nodestate.model.node import NodeKey
from nodestate.model.service import ServiceInstance

WatchKey = tuple[str, ...]

_NODE_ALLOCATIONS: Final = "node_allocations"
_JOB_ALLOCATIONS: Final = "job_allocations"
_JOB_EVALUATIONS: Final = "job_evaluations"
_JOB_DEPLOYMENTS: Final = "job_deployments"
_EVALUATION_ALLOCATIONS: Final = "evaluation_allocations"
_SERVICE: Final = "service"
_NAMESPACE_SERVICES: Final = "namespace_services"
_SERVICE_NAMES: Final = "service_names"
_JOB_SERVICES: Final = "job_services"
_ALLOCATION_SERVICES: Final = "allocation_services"


def job_key(key: JobKey) -> WatchKey:
    """Return the key of a job and its summary."""
    return (JOBS, job_text(key))


def node_allocations_key(key: NodeKey) -> WatchKey:
    """Return the key of the allocations of a node."""
    return (_NODE_ALLOCATIONS, key)


def job_allocations_key(key: JobKey) -> WatchKey:
    """Return the key of the allocations of a job."""
    return (_JOB_ALLOCATIONS, job_text(key))


def job_evaluations_key(key: JobKey) -> WatchKey:
    """Return the key of the evaluations of a job."""
    return (_JOB_EVALUATIONS, job_text(key))


def job_deployments_key(key: JobKey) -> WatchKey:
    """Return the key of the deployments of a job."""
    return (_JOB_DEPLOYMENTS, job_text(key))


def evaluation_allocations_key(id_: str) -> WatchKey:
    """Return the key of the allocations that an evaluation made or changed."""
    return (_EVALUATION_ALLOCATIONS, id_)


def service_key(namespace: str, name: str) -> WatchKey:
    """Return the key of the instances of one service; DNS ignores case, and so does the key."""
    return (_SERVICE, f"{namespace}.{name.lower()}")  # a namespace has no dot


def namespace_services_key(namespace: str) -> WatchKey:
    """Return the key of a namespace's service instances; `*` stands for all namespaces."""
    return (SERVICES,) if namespace == "*" else (_NAMESPACE_SERVICES, namespace)


def service_names_key(namespace: str) -> WatchKey:
    """Return the key of the names and tags of a namespace's services; `*` means all namespaces.

    An event does not show whether names or tags change, so `keys_of` never returns this key.
    `server.calls.changes` wakes the key's waiters instead.
    """
    return (_SERVICE_NAMES, namespace)


def job_services_key(key: JobKey) -> WatchKey:
    """Return the key of the service instances of a job."""
    return (_JOB_SERVICES, job_text(key))


def allocation_services_key(id_: str) -> WatchKey:
    """Return the key of the service instances of an allocation."""
    return (_ALLOCATION_SERVICES, id_)


def instance_keys(instance: ServiceInstance) -> tuple[WatchKey, ...]:
    """Return the keys that a change of a service instance touches, except the table's own key."""
    return (
        service_key(instance.namespace, instance.service_name),
        namespace_services_key(instance.namespace),
        job_services_key(instance.job_key),
        allocation_services_key(instance.alloc_id),
    )


def keys_of(event: Event) -> tuple[WatchKey, ...]:
    """Return the watch keys that an event touches.

    The result is empty for a restore, because `machine` then wakes every waiter.
    """
    if isinstance(event, NodeChanged):
        return (event.table,), (event.table, event.key)
    if isinstance(event, StateRestored):
        return ()
    table = event.table
    record_id = event.record_id
    if record_id is None:
        return (table,), *_owner_keys(event)
    return (table,), (table, record_id), *_owner_keys(event)


def _owner_keys(event: Event) -> tuple[WatchKey, ...]:
    """Return the keys of the lists that the event's record is in, such as its job's allocations."""
    if isinstance(event, AllocationChanged):
        allocation = event.allocation
        return (
            node_allocations_key(allocation.node_key),
            job_allocations_key(allocation.job_key),
            evaluation_allocations_key(allocation.eval_id),
        )
    if isinstance(event, EvaluationChanged):
        return (job_evaluations_key(event.evaluation.job_key),)
    if isinstance(event, DeploymentChanged):
        return (job_deployments_key(event.deployment.job_key),)
    if isinstance(event, ScalingEventAdded):
        return (job_key(event.key),)
    if isinstance(event, ServiceChanged):
        return instance_keys(event.instance)
    return ()
