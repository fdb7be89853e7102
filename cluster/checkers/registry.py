"""Compares the service registry with the allocations, once work has come to rest."""

from collections import Counter
from collections.abc import Iterator
from typing import Final

from nodestate.fsm.state import State
from nodestate.jobspec.blocks import blocks_of
from nodestate.model.allocation import RUNNING

REGISTRY: Final = "the registry lists what runs, and nothing else"


def mismatches(state: State) -> Iterator[str]:
    """Yield each service of a running allocation that is not registered, and each surplus entry."""
    wanted: Counter[tuple[str, str, str]] = Counter()
    for one in state.allocations.values():
        job = state.job_of(one)
        group = None if job is None else job.group(one.task_group)
        if job and group and one.client_status == RUNNING and not one.is_terminal:
            names = (service.name for service in blocks_of(job).of(group).services)
            wanted.update((name, one.id, one.node_id) for name in names)
    listed = Counter(
        (one.service_name, one.alloc_id, one.node_id) for one in state.services.values()
    )
    for name, allocation_id, _ in wanted - listed:
        yield f"{name} lacks the running allocation {allocation_id}"
    for name, allocation_id, _ in listed - wanted:
        yield f"{name} lists {allocation_id}, which does not offer it"
