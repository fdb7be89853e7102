"""Indexes of each job's live allocations and open evaluations, and of each node's usage."""

from typing import Any, override

from nodestate.fsm.capacity import NO_USAGE, Usage, claim_of, takes_room
from nodestate.fsm.indexes import GroupIndex
from nodestate.fsm.tables import Index
from nodestate.model.allocation import Allocation
from nodestate.model.job import JobKey
from nodestate.model.node import NodeKey


class UsageByNode(Index[dict[NodeKey, Usage]]):
    """The resources in use (`Usage`) on each node; a node on which none are in use is left out."""

    @override
    def empty(self) -> dict[NodeKey, Usage]:
        return {}

    @override
    def update(
        self,
        value: dict[NodeKey, Usage],
        key: Any,
        before: Allocation | None,
        after: Allocation | None,
    ) -> None:
        if (
            before is not None
            and after is not None
            and before.allocated_resources is after.allocated_resources
            and before.node_key == after.node_key
            and takes_room(before) == takes_room(after)
        ):
            return
        for allocation, sign in ((before, -1), (after, 1)):
            if allocation is None or not takes_room(allocation):
                continue
            claim = claim_of(allocation.allocated_resources)
            node_key = allocation.node_key
            now = value.get(node_key, NO_USAGE).plus(claim, sign)
            if now == NO_USAGE:
                value.pop(node_key, None)
            else:
                value[node_key] = now


class UnfinishedByJob(Index[dict[JobKey, int]]):
    """How many of each job's allocations are not terminal."""

    @override
    def empty(self) -> dict[JobKey, int]:
        return {}

    @override
    def update(
        self, value: dict[JobKey, int], key: Any, before: Any, after: Any
    ) -> None:
        was_unfinished = before is not None and not before.is_terminal
        is_unfinished = after is not None and not after.is_terminal
        if was_unfinished and is_unfinished and before.job_key == after.job_key:
            return
        if is_unfinished:
            value[after.job_key] = value.get(after.job_key, 0) + 1
        if was_unfinished:
            job_key = before.job_key
            value[job_key] -= 1
            if not value[job_key]:
                del value[job_key]


class OpenByJob(Index[GroupIndex[JobKey, str]]):
    """The ids of each job's evaluations that are not terminal."""

    @override
    def empty(self) -> GroupIndex[JobKey, str]:
        return GroupIndex()

    @override
    def update(
        self, value: GroupIndex[JobKey, str], key: Any, before: Any, after: Any
    ) -> None:
        if before is not None:
            value.discard(before.job_key, key)
        if after is not None and not after.is_terminal:
            value.add(after.job_key, key)
