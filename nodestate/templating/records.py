"""What a template asks for, what the caller answers, and what comes of a rendering."""

from collections.abc import Mapping
from enum import Enum, auto
from typing import Literal

import msgspec
from typing_extensions import override


class Dependency(msgspec.Struct, frozen=True, order=True):
    """One read from the servers. Its kind tells which value `known` holds for it.

    variable: a `Variable`, or None if there is none at the path `name`.
    variables: a sequence of `VariableMetadata`, for the paths that begin with `name`.
    service: a sequence of `Service`, in the servers' order; `render` filters by `tag`.
    services: a sequence of `ServiceName`.
    health, catalog: the same two for Consul's functions, in any order and of any status.
    """

    kind: Literal["variable", "variables", "service", "services", "health", "catalog"]
    name: str = ""
    namespace: str = ""
    """Empty for the task's own. A list of variables may have "*"."""
    tag: str = ""
    region: str = ""
    """Empty for the agent's own."""
    choose: str = ""
    """The servers' parameter of that name, "COUNT|KEY", or empty for all instances."""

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
    """Why the servers do not hear the node of an instance that would be healthy."""

    SUSPECTED = auto()
    """The node is not down or disconnected yet."""
    DOUBTED = auto()
    """The node is disconnected, and a doubt of the network waits for it."""


class Keeping(Enum):
    """When a rendering takes an instance with a `Silence` for healthy.

    Each way does so if the service would be left without any healthy instance.
    """

    IF_EMPTY = auto()
    """Also if a query would find nothing otherwise, as for a tag."""
    WHILE_SUSPECTED = auto()
    """The same, and always while the node is only suspected."""
    AS_IN_0_5_0 = auto()
    """In no other case."""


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
    """If there is one, `status` is what the instance had when its node was last heard."""


class ServiceName(msgspec.Struct, frozen=True):
    """A service, with the tags of all its instances."""

    name: str
    tags: tuple[str, ...] = ()


class Rendering(msgspec.Struct, frozen=True):
    """The result of one pass. While something is missing, the text is empty."""

    text: str
    """Bytes that are not UTF-8 stand in it as surrogates: write `content` to a file."""
    used: frozenset[Dependency]
    missing: frozenset[Dependency]

    @override
    def __repr__(self) -> str:
        return f"Rendering({len(self.text)} characters, missing={set(self.missing)})"

    @property
    def content(self) -> bytes:
        return self.text.encode(errors="surrogateescape")
