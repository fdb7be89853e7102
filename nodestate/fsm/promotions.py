"""Changes a canary's service instances from `canary_tags` to `tags` as it is promoted.

The old allocation may leave the registry before the canary's agent has registered the new
tags, so the state machine does not wait for that agent. But only the agent can fill in `${…}`;
until it has, the canary gets the tags of the old allocation's instance.
"""

from collections.abc import Iterator

import msgspec
from msgspec.structs import replace

from nodestate.fsm.availability import is_canary
from nodestate.fsm.state import State
from nodestate.model.allocation import Allocation
from nodestate.model.job import JobKey
from nodestate.model.service import ServiceInstance, id_prefix


class _Block(msgspec.Struct):
    """A `service` block as stored, but with its keys in lower case."""

    name: str | None = None
    tags: tuple[str, ...] | None = None
    canarytags: tuple[str, ...] | None = None

    def matches_canary(self, one: ServiceInstance) -> bool:
        """Say whether the instance has this block's name and `canary_tags`.

        A text with `${…}` matches any text, and a block without a name matches any name. An
        instance without tags never matches.
        """
        written = (self.name or one.service_name, *(self.canarytags or ()))
        found = (one.service_name, *one.tags)
        if not one.tags or len(written) != len(found):
            return False
        return all(
            "${" in text or text == filled
            for text, filled in zip(written, found, strict=True)
        )


def promoted(state: State, canaries: list[Allocation]) -> Iterator[ServiceInstance]:
    """Yield the canaries' service instances that carry `canary_tags`, with their new tags.

    The new tags are the `tags` of the matching `service` block. If those contain `${…}`, or several
    blocks with different `tags` match, the tags are instead copied from the instance that the same
    block has in an allocation that is not a canary. If there is no such instance, the present tags
    stay.
    """
    keys = sorted({one.job_key for one in canaries})
    ids = (id_ for key in keys for id_ in sorted(state.services_by_job.group(key)))
    old_tags = {
        _block_key(one): one.tags
        for one in map(state.services.__getitem__, ids)
        if not is_canary(state.allocations[one.alloc_id])
    }
    for canary in canaries:
        blocks = _blocks(state, canary)
        for id_ in sorted(state.services_by_allocation.group(canary.id)):
            one = state.services[id_]
            candidates = {
                block.tags or () for block in blocks if block.matches_canary(one)
            }
            if not candidates:
                continue
            tags = min(candidates)
            is_ambiguous = len(candidates) > 1
            if is_ambiguous or any("${" in tag for tag in tags):
                tags = old_tags.get(_block_key(one), one.tags)
            yield replace(one, tags=tags)


def _block_key(one: ServiceInstance) -> tuple[JobKey, str]:
    """Return a key that is equal for the instances of one `service` block in all allocations."""
    return one.job_key, one.id.removeprefix(id_prefix(one.alloc_id))


def _blocks(state: State, canary: Allocation) -> list[_Block]:
    """Return the `service` blocks of the canary's group and tasks.

    A block that is not a map is skipped. The list is empty if any block has a name or tags of
    the wrong type, or if the job or group is gone.
    """
    job = state.job_of(canary)
    group = job.group(canary.task_group) if job else None
    if group is None:
        return []
    lists = (group.services, *(task.services for task in group.tasks))
    stored = [block for each in lists if isinstance(each, list) for block in each]
    lowered = [
        {key.lower(): block[key] for key in sorted(block)}
        for block in stored
        if isinstance(block, dict)
    ]
    try:
        return msgspec.convert(lowered, list[_Block])
    except msgspec.ValidationError:
        return []
