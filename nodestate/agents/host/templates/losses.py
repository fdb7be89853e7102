"""Detects whether a template's inputs have changed only by losing service instances.

A node that regains contact with the servers finds instances missing that still serve: its own, and
those of nodes that were cut off with it. They are registered again within seconds. A task that
restarted without them would have to restart once more, so such a change waits. No other change
waits: an instance that has really moved shows as a new instance.
"""

from collections.abc import Hashable, Iterator, Mapping

from nodestate.languages.templating import Dependency, Service, ServiceName

type Inputs = Mapping[Dependency, object]
"""The values that one rendering has read."""


def is_only_a_loss(before: Inputs | None, after: Inputs) -> bool:
    """Say whether a template reads services, and its inputs `after` have nothing new over `before`.

    `before` is `None` if an earlier agent made the previous rendering. Then it is enough that the
    template reads services.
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
    """Yield the items to compare of a list of instances, or of a list of service names.

    These are the instances that were passing when last heard of, or each service's name and tags.
    """
    assert isinstance(services, tuple)
    for one in services:
        if isinstance(one, ServiceName):
            yield one.name
            yield from ((one.name, tag) for tag in one.tags)
            continue
        assert isinstance(one, Service)
        if one.status in ("", "passing"):
            yield one.id, one.address, one.port, one.tags
