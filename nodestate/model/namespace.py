"""Namespaces, which partition jobs and the permissions on them."""

import re
from hashlib import blake2b
from itertools import chain
from typing import Annotated, Final

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from nodestate.model.node import Record
from nodestate.model.versions import Since

_Modes = Annotated[tuple[str, ...] | UnsetType | None, Since(7, is_optional=True)]


class NamespaceCapabilities(Record, frozen=True, kw_only=True):
    """The drivers and network modes that a namespace's jobs may use: if any are enabled, only those."""

    disabled_task_drivers: tuple[str, ...] | None = None
    enabled_task_drivers: tuple[str, ...] | None = None
    disabled_network_modes: _Modes = UNSET
    enabled_network_modes: _Modes = UNSET

    def allows(self, driver: str) -> bool:
        enabled, disabled = self.enabled_task_drivers, self.disabled_task_drivers
        return (not enabled or driver in enabled) and driver not in (disabled or ())

    def allows_network(self, mode: str) -> bool:
        enabled, disabled = self.enabled_network_modes, self.disabled_network_modes
        return (not enabled or mode in enabled) and mode not in (disabled or ())


NAMESPACE_PATTERN: Final = re.compile("[a-zA-Z0-9-]{1,128}")
NO_LIMITS: Final = NamespaceCapabilities()


class Namespace(Record, frozen=True, kw_only=True):
    """A namespace; `meta` is free for operators' use.

    Quotas and node pool configurations belong to Nomad Enterprise, and are always empty.
    """

    capabilities: NamespaceCapabilities | None = None
    create_index: int = 0
    description: str = ""
    hash: bytes = b""
    meta: dict[str, str] | None = None
    modify_index: int = 0
    name: str
    node_pool_configuration: None = None
    quota: str = ""


def as_stored(namespace: Namespace, create_index: int, modify_index: int) -> Namespace:
    """Return a namespace with its indexes, and the hash that Nomad computes."""
    drivers = namespace.capabilities or NO_LIMITS
    texts = (
        namespace.name,
        namespace.description,
        *(drivers.enabled_task_drivers or ()),
        *(drivers.disabled_task_drivers or ()),
        *(drivers.enabled_network_modes or ()),
        *(drivers.disabled_network_modes or ()),
        *chain(*sorted((namespace.meta or {}).items())),
    )
    return replace(
        namespace,
        hash=blake2b("".join(texts).encode(), digest_size=32).digest(),
        create_index=create_index,
        modify_index=modify_index,
    )
