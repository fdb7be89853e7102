"""The inputs and results of `render`: what a template reads, the data for that, and the output."""

from collections.abc import Mapping
from enum import Enum, auto
from typing import Literal, override

import msgspec


class Dependency(msgspec.Struct, frozen=True, order=True):
    """One read from the servers that a template needs.

    The caller of `render` puts the answer into `known`. Its type depends on `kind`:

    variable: a `Variable`, or None if there is none at the path `name`.
    variables: a sequence of `VariableMetadata`, for the paths that begin with `name`.
    service: a sequence of `Service`, in the servers' order; `render` filters by `tag`.
    services: a sequence of `ServiceName`.
    health, catalog: as `service` and `services`, but for Consul's functions. The instances may
    be in any order, and have any status.
    """

    kind: Literal["variable", "variables", "service", "services", "health", "catalog"]
    name: str = ""
    namespace: str = ""
    """Empty for the task's own namespace. A list of variables may have "*", for all namespaces."""
    tag: str = ""
    region: str = ""
    """Empty for the agent's own region."""
    choose: str = ""
    """The servers' query parameter `choose`, as "COUNT|KEY"; empty for all instances."""

    @property
    def is_consuls(self) -> bool:
        return self.kind in ("health", "catalog")

    @property
    def reads_services(self) -> bool:
        return self.kind not in ("variable", "variables")


class VariableMetadata(msgspec.Struct, frozen=True):
    """A variable without its items. Times are nanoseconds since 1970."""

    namespace: str
    path: str
    create_index: int = 0
    modify_index: int = 0
    create_time: int = 0
    modify_time: int = 0


class Variable(msgspec.Struct, frozen=True):
    """A variable with its items, which are secret."""

    metadata: VariableMetadata
    items: Mapping[str, str]

    @override
    def __repr__(self) -> str:
        return f"Variable({self.metadata!r})"


class Silence(Enum):
    """The state of a node that has fallen silent, for an instance that was healthy until then."""

    SUSPECTED = auto()
    """The node is not down or disconnected yet."""
    DOUBTED = auto()
    """The node is disconnected, but the servers suspect the network, and wait for the node."""


class SilenceRule(Enum):
    """The rule for when a rendering still treats an instance on a silent node as healthy.

    Under every rule it does so if the service would otherwise have no healthy instance.
    """

    IF_EMPTY = auto()
    """Also keep the instance if a query, such as one for a tag, would otherwise find nothing."""
    WHILE_SUSPECTED = auto()
    """Always keep the instance while its node is `Silence.SUSPECTED`; else follow `IF_EMPTY`."""


class Service(msgspec.Struct, frozen=True):
    """One registered instance of a service."""

    id: str
    name: str
    address: str
    port: int
    node_id: str = ""
    datacenter: str = ""
    tags: tuple[str, ...] = ()
    job_id: str = ""
    alloc_id: str = ""
    node_name: str = ""
    node_address: str = ""
    meta: Mapping[str, str] = {}
    status: str = ""
    """As in Consul: "passing", "warning" or "critical"; empty if the template cannot ask."""
    silence: Silence | None = None
    """Set if the node is silent; `status` is then from when the node was last heard."""


class ServiceName(msgspec.Struct, frozen=True):
    """A service, with the tags of all its instances."""

    name: str
    tags: tuple[str, ...] = ()


class Rendering(msgspec.Struct, frozen=True):
    """The result of one call of `render`; `text` is empty while any dependency is `missing`."""

    text: str
    """The output. Bytes that are not UTF-8 appear as surrogates, so write `content` to files."""
    used: frozenset[Dependency]
    missing: frozenset[Dependency]

    @override
    def __repr__(self) -> str:
        return f"Rendering({len(self.text)} characters, missing={set(self.missing)})"

    @property
    def content(self) -> bytes:
        return self.text.encode(errors="surrogateescape")
