"""The service registry's lists, and what agents send to it."""

from typing import Final

from msgspec import UNSET, UnsetType

from nodestate.model.node import Record
from nodestate.model.service import ServiceInstance

NAMES_MAX: Final = 2_000
"""Names that one node watches."""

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
    """How many of a job's instances of a service fail a check, or are on a node that is not heard."""

    namespace: str = ""
    job_id: str = ""
    service_name: str = ""
    count: int = 0


class ServicesSent(Record, frozen=True, kw_only=True):
    """The instances that an agent registers, and the ids of those that it takes back.

    `Replace` has ids of allocations that keep no instance but those sent.
    `ConsulServices` adds to `Services`; servers that know no providers ignore it.
    """

    secret_id: str = ""
    services: list[ServiceInstance] | None = None
    consul_services: list[ServiceInstance] | None = None
    deregister: list[str] | None = None
    replace: list[str] | None = None


class ServicesUpdated(Record, frozen=True, kw_only=True):
    """The result of an agent's update; `Index` is 0 if nothing changed."""

    index: int = 0


def lookup_name(namespace: str, name: str) -> str:
    return f"{namespace}.{name.lower()}"


class NamesAsked(Record, frozen=True, kw_only=True):
    """For each `NAMESPACE.SERVICE`, the `Index` of the last answer about it, or 0.

    `NAMESPACE.` stands for the list of that namespace's services.
    """

    names: dict[str, int] | None = None


class MarkedInstance(ServiceInstance, frozen=True, kw_only=True):
    """A service instance that says why it is unreachable, if it is.

    `Unheard` is `suspected` until the node is down or disconnected, and `doubted` while a doubt
    of the network then waits for the node. Servers up to 0.5.0 do not send it.
    """

    unheard: str | UnsetType = UNSET


class FoundInstance(MarkedInstance, frozen=True, kw_only=True):
    """A service instance, with the name and address of its node."""

    node_name: str = ""
    node_address: str = ""


class FoundName(Record, frozen=True, kw_only=True):
    """The instances of a service, or the services of a namespace."""

    instances: tuple[FoundInstance, ...] = ()
    services: tuple[ServiceStub, ...] = ()


class NamesFound(Record, frozen=True, kw_only=True):
    """Those of the names asked for that may have changed."""

    index: int
    names: dict[str, FoundName]
    node_count: int = 0
