"""Bodies of the service registry: its lists, and the registrations and lookups of agents."""

from typing import Final

from msgspec import UNSET, UnsetType

from nodestate.model.node import Record
from nodestate.model.service import ServiceInstance

NAMES_MAX: Final = 2_000
"""The most service names that one node may watch."""

SUSPECTED: Final = "suspected"
DOUBTED: Final = "doubted"


class ServiceStub(Record, frozen=True, kw_only=True):
    """A service, with the tags of all its instances."""

    service_name: str = ""
    tags: tuple[str, ...] = ()


class NamespaceServices(Record, frozen=True, kw_only=True):
    """The services of one namespace."""

    namespace: str = ""
    services: tuple[ServiceStub, ...] = ()


class FailingService(Record, frozen=True, kw_only=True):
    """How many of a job's instances of a service fail a check, or are on a silent node."""

    namespace: str = ""
    job_id: str = ""
    service_name: str = ""
    count: int = 0


class ServicesSent(Record, frozen=True, kw_only=True):
    """The service instances that an agent registers, and the ids of those that it deregisters.

    `Replace` has the ids of allocations that lose all instances but those in this request.
    `Session` is any number, which the agent draws anew when it starts, and once it has given up on
    a request.
    """

    secret_id: str = ""
    services: list[ServiceInstance] | None = None
    deregister: list[str] | None = None
    replace: list[str] | None = None
    session: int = 0


class ServicesUpdated(Record, frozen=True, kw_only=True):
    """The result of an agent's update; `Index` is 0 if nothing changed."""

    index: int = 0


def lookup_name(namespace: str, name: str) -> str:
    return f"{namespace}.{name.lower()}"


class NamesAsked(Record, frozen=True, kw_only=True):
    """A lookup of services: for each `NAMESPACE.SERVICE`, the `Index` of the last answer, or 0.

    `NAMESPACE.` stands for the list of that namespace's services.
    """

    names: dict[str, int] | None = None


class MarkedInstance(ServiceInstance, frozen=True, kw_only=True):
    """A service instance, with a mark (`Unheard`) if its node has fallen silent.

    `Unheard` is `suspected` until the node is down or disconnected. After that it is `doubted`
    while the servers suspect the network, and wait for the node.
    """

    unheard: str | UnsetType = UNSET


class FoundInstance(MarkedInstance, frozen=True, kw_only=True):
    """A service instance, with the name and address of its node."""

    node_name: str = ""
    node_address: str = ""


class FoundName(Record, frozen=True, kw_only=True):
    """The answer for one looked-up name: a service's instances, or a namespace's services."""

    instances: tuple[FoundInstance, ...] = ()
    services: tuple[ServiceStub, ...] = ()


class NamesFound(Record, frozen=True, kw_only=True):
    """The answer to a lookup of services, with only the names whose answer may have changed."""

    index: int
    names: dict[str, FoundName]
    node_count: int = 0
