"""The service registry's record: where one allocation offers one service."""

from collections.abc import Callable, Sequence
from typing import Annotated, Final

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from nodestate.model.conditions import UNREACHABLE
from nodestate.model.job import DEFAULT_NAMESPACE, JobKey
from nodestate.model.node import PORT_MAX, Record
from nodestate.model.versions import Since

INSTANCES_PER_ALLOCATION_MAX: Final = 1_000
SERVICE_NOT_FOUND: Final = "service registration not found"

PENDING: Final = "pending"
PASSING: Final = "passing"
WARNING: Final = "warning"
CRITICAL: Final = "critical"
CHECK_STATUSES: Final = (PENDING, PASSING, WARNING, CRITICAL)
STOPPING: Final = "stopping"
DISCONNECTED: Final = "disconnected"
FAILING: Final = (WARNING, CRITICAL, DISCONNECTED, UNREACHABLE)

_ID_PREFIX: Final = "_nomad-task-"
_UUID_CHARACTERS: Final = 36
_ANY_ADDRESS: Final = frozenset({"0.0.0.0", "::", "[::]"})  # noqa: S104  nothing is bound


class ServiceInstance(Record, frozen=True, kw_only=True):
    """A registration. Its job, namespace, node and datacenter are its allocation's.

    `CheckStatus` is what the agent reports: `pending`, `passing`, `warning` or `critical`.
    `Health` is the same, or `stopping`, `unreachable` or `disconnected`. Nomad's agents report none.
    `Withheld` hides a drain's copy from readers until it is healthy, or its original is gone.
    """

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
    check_status: Annotated[str | UnsetType, Since(7, is_optional=True)] = UNSET
    health: Annotated[str | UnsetType, Since(7, is_optional=True)] = UNSET
    meta: Annotated[dict[str, str] | UnsetType, Since(7, is_optional=True)] = UNSET
    provider: Annotated[str | UnsetType, Since(7, is_optional=True)] = UNSET
    withheld: Annotated[bool | UnsetType, Since(8, is_optional=True)] = UNSET

    @property
    def is_healthy(self) -> bool:
        return not self.health or self.health == PASSING

    @property
    def is_consuls(self) -> bool:
        return self.provider == "consul"

    @property
    def job_key(self) -> JobKey:
        return JobKey((self.namespace, self.job_id))


class ServiceReport(Record, frozen=True, kw_only=True):
    """The last log entry in which an agent reported on the instances of one allocation.

    An instance's own index cannot tell that: the report may have removed the instance, or have
    found it unchanged. This record is in no answer of the API.
    """

    modify_index: int = 0
    server_id: str = ""
    """The server that received the report, and the agent's session; empty for Nomad's agent."""


def as_heard[Instance: ServiceInstance](one: Instance) -> Instance:
    """Return an unreachable instance with the health that it would have if its node were heard."""
    return replace(one, health=one.check_status)


def selected[Instance: ServiceInstance](
    instances: Sequence[Instance], is_wanted: Callable[[Instance], bool]
) -> list[Instance]:
    """Return the wanted instances. If there is none, try the unreachable ones `as_heard`.

    An unreachable instance may well serve, so it is a better answer than none. That has to be
    decided after the selection: a healthy replica is no use to a caller who asks for the primary.
    """
    if wanted := list(filter(is_wanted, instances)):
        return wanted
    unreachable = (as_heard(one) for one in instances if one.health == UNREACHABLE)
    return list(filter(is_wanted, unreachable))


def id_prefix(allocation_id: str) -> str:
    """Return the prefix of an allocation's instance ids, which no other allocation can use."""
    return f"{_ID_PREFIX}{allocation_id}-"


def allocation_id_in(instance_id: str) -> str:
    """Return the part of an instance's id that is its allocation's id, a UUID."""
    return instance_id.removeprefix(_ID_PREFIX)[:_UUID_CHARACTERS]


def instance_fault(instance: ServiceInstance) -> str:
    """Return why an instance cannot be registered, or `""`."""
    if not instance.service_name:
        return "missing service name"
    if not instance.alloc_id or not instance.id.startswith(
        id_prefix(instance.alloc_id)
    ):
        return f"an instance's ID must begin with {id_prefix('<AllocID>')}"
    if instance.address in _ANY_ADDRESS:
        return "invalid service registration address"
    if not 0 <= instance.port <= PORT_MAX:
        return f"an instance's Port must be from 0 to {PORT_MAX}"
    if instance.check_status and instance.check_status not in CHECK_STATUSES:
        return f"an instance's CheckStatus must be one of {', '.join(CHECK_STATUSES)}"
    return ""
