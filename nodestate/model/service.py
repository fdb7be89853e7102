"""The service registry's record: where one allocation offers one service."""

from typing import Final

from nodestate.model.job import DEFAULT_NAMESPACE, JobKey
from nodestate.model.node import Record

INSTANCES_PER_ALLOCATION_MAX: Final = 1_000
SERVICE_NOT_FOUND: Final = "service registration not found"


class ServiceInstance(Record, frozen=True, kw_only=True):
    """A registration. Its job, namespace, node and datacenter are its allocation's."""

    address: str = ""
    alloc_id: str = ""
    create_index: int = 0
    datacenter: str = ""
    id: str = ""
    job_id: str = ""
    modify_index: int = 0
    namespace: str = DEFAULT_NAMESPACE
    node_id: str = ""
    port: int = 0
    service_name: str = ""
    tags: tuple[str, ...] = ()

    @property
    def job_key(self) -> JobKey:
        return JobKey((self.namespace, self.job_id))


def id_prefix(allocation_id: str) -> str:
    """Return how the ids of an allocation's instances begin, so no other can take one."""
    return f"_nomad-task-{allocation_id}-"
