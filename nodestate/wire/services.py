"""The service registry's lists, and what agents send to it."""

from nodestate.model.node import Record
from nodestate.model.service import ServiceInstance


class ServiceStub(Record, frozen=True, kw_only=True):
    """A service, with the tags of all its instances."""

    service_name: str = ""
    tags: tuple[str, ...] = ()


class NamespaceServices(Record, frozen=True, kw_only=True):
    """The services of one namespace."""

    namespace: str = ""
    services: tuple[ServiceStub, ...] = ()


class ServicesSent(Record, frozen=True, kw_only=True):
    """The instances that an agent registers, and the ids of those that it takes back.

    `Replace` has ids of allocations that keep no instance but those in `Services`.
    """

    secret_id: str = ""
    services: list[ServiceInstance] | None = None
    deregister: list[str] | None = None
    replace: list[str] | None = None


class ServicesUpdated(Record, frozen=True, kw_only=True):
    """The result of an agent's update; `Index` is 0 if nothing changed."""

    index: int = 0
