"""Declares the fields that a filter may name, for records that are not shown as they are stored.

`languages.query.filters` explains `readers`. Nodes have theirs in `wire.node_shapes`.
"""

from collections.abc import Callable, Mapping
from typing import Any, ClassVar

from nodestate.acl.rules import TokenStub
from nodestate.fsm.capacity import claim_of
from nodestate.model.allocation import (
    Allocation,
    legacy_shared,
    legacy_sum,
    legacy_tasks,
)
from nodestate.model.evaluation import Evaluation
from nodestate.model.job import Job, JobSummary
from nodestate.model.node import LegacyResources
from nodestate.server.api.shapes import (
    describe_pool,
    shown_allocated,
    shown_failures,
    shown_metric,
    with_messages,
)
from nodestate.wire.node_shapes import amounts
from nodestate.wire.nodes import Amounts, PoolShown
from nodestate.wire.work import TaskStateShown

Readers = Mapping[str, Callable[[Any], Any]]


class FilteredAllocation(Allocation, frozen=True, kw_only=True):
    """An allocation. The handler supplies `Job`, which is in another table."""

    allocated: Amounts = Amounts()
    job: Job | None = None
    resources: LegacyResources | None = None
    shared_resources: LegacyResources | None = None
    signing_key_id: str = ""
    task_resources: dict[str, LegacyResources] | None = None
    task_states: dict[str, TaskStateShown] | None = None  # type: ignore[assignment]  # read only

    readers: ClassVar[Readers] = {
        "Allocated": lambda one: amounts(claim_of(one.allocated_resources)),
        "AllocatedResources": lambda one: shown_allocated(one.allocated_resources),
        "Metrics": lambda one: one.metrics and shown_metric(one.metrics),
        "Resources": lambda one: legacy_sum(one.allocated_resources),
        "SharedResources": lambda one: legacy_shared(one.allocated_resources),
        "SigningKeyID": lambda _: "",
        "TaskResources": lambda one: legacy_tasks(one.allocated_resources),
        "TaskStates": lambda one: with_messages(one.task_states),
    }


class FilteredEvaluation(Evaluation, frozen=True, kw_only=True):
    """An evaluation, whose unset metrics are shown as zeros."""

    readers: ClassVar[Readers] = {
        "FailedTGAllocs": lambda one: shown_failures(one.failed_tg_allocs)
    }


class JobWithSummary(Job, frozen=True, kw_only=True):
    """A job with the summary that its entry in the list has."""

    job_summary: JobSummary | None = None


class FilteredPool(PoolShown, frozen=True, kw_only=True):
    """A node pool, whose hash is computed when it is shown."""

    readers: ClassVar[Readers] = {
        "Hash": lambda pool: describe_pool(pool).hash,
        "SchedulerConfiguration": lambda _: None,
    }


class FilteredToken(TokenStub, frozen=True, kw_only=True):
    """A token without its secret."""

    expiration_ttl: str
