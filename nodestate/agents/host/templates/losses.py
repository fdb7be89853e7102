"""Tells a change that only takes instances of services away from one that brings news.

A node that returns from a silence finds instances missing that still serve: its own, and those of
nodes that were cut off with it. They are registered again within seconds. A task that restarted
without them would have to restart once more, so such a change waits. Any other change does not:
an instance that has really moved shows as a new one.
"""

from collections.abc import Hashable, Iterator, Mapping
from typing import TypeAlias

from nodestate.templating import Dependency, Service, ServiceName

Inputs: TypeAlias = Mapping[Dependency, object]
"""The values that one rendering has read."""


def is_only_a_loss(before: Inputs | None, after: Inputs) -> bool:
    """Say whether a rendering reads services, and has read nothing that the one before lacked.

    `before` is `None` for a rendering by an earlier agent. Reading services is then enough.
    """
    if not any(dependency.reads_services for dependency in after):
        return False
    if before is None:
        return True
    for dependency, value in after.items():
        if dependency not in before:
            return False
        earlier = before[dependency]
        if dependency.reads_services:
            if not set(_offers(value)) <= set(_offers(earlier)):
                return False
        elif value != earlier:
            return False
    return True


def _offers(services: object) -> Iterator[Hashable]:
    """Yield each instance that was passing when last heard, or else each service's name and tags."""
    assert isinstance(services, tuple)
    for one in services:
        if isinstance(one, ServiceName):
            yield one.name
            yield from ((one.name, tag) for tag in one.tags)
            continue
        assert isinstance(one, Service)
        if one.status in ("", "passing"):
            yield one.id, one.address, one.port, one.tags
