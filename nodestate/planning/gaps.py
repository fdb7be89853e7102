"""Who would notice a drain: what a rehearsal has seen of a group, and what would help."""

from enum import StrEnum
from typing import NamedTuple

from nodestate.fsm.availability import health_of, is_broken, is_canary
from nodestate.fsm.buckets import Host, host_of
from nodestate.fsm.state import State
from nodestate.model.allocation import Allocation
from nodestate.model.job import MigrateStrategy, TaskGroup
from nodestate.model.node import DrainStrategy
from nodestate.model.start_first import starts_first, why_stateful
from nodestate.model.text import format_duration
from nodestate.model.versions import START_FIRST_VERSION


class Gap(StrEnum):
    """What a group's users notice, the worst first; only batch work is `INTERRUPTED`."""

    OUTAGE = "outage"
    UNKNOWN = "unknown"
    FEWER = "fewer"
    INTERRUPTED = "interrupted"
    NONE = "none"


class Verdict(NamedTuple):
    """The group of `sample` has `before` instances, and `least` at the worst moment."""

    sample: Allocation
    gap: Gap
    before: int
    least: int
    advice: str = ""

    def rank(self) -> tuple[int, int]:
        return [*Gap].index(self.gap), self.least


class GroupWatch:
    """Follows one group through a rehearsal; `leaving` are its allocations on the nodes."""

    def __init__(self, state: State, sample: Allocation) -> None:
        self._state, self._sample = state, sample
        self._job = state.job(sample.job_key)
        self._group = (self._job and self._job.group(sample.task_group)) or TaskGroup()
        self._migrate = self._group.migrate or MigrateStrategy()
        self._before = self._count(with_unjudged=True)
        if not sample.job_type.runs_on_every_node:
            self._before = min(self._before, self._group.count)
        self._least = self._before
        self._has_stopped = False
        self.leaving: list[Allocation] = []
        self.lacks_room = self.is_late = False

    def _count(self, *, with_unjudged: bool) -> int:
        return sum(
            count
            for one, count in self._state.headcount(self._sample.job_key)
            if one.task_group == self._sample.task_group
            and not (one.is_terminal or is_canary(one) or is_broken(one))
            and host_of(self._state.node(one.node_key)) is not Host.GONE
            and (with_unjudged or health_of(one) or one.was_healthy is True)
        )

    def note_stop(self) -> None:
        """Call after each entry that stops one of `leaving`."""
        self._has_stopped = True
        self._least = min(self._least, self._count(with_unjudged=False))

    def verdict(self, drain: DrainStrategy | None) -> Verdict:
        """Judge a drain, or with `None` the loss of the nodes."""
        sample, before, least = self._sample, self._before, self._least
        kind, stops = sample.job_type, self._has_stopped
        elsewhere = max(0, before - len(self.leaving))
        if drain is None:
            least, advice = elsewhere, "Only instances on other nodes outlast a loss."
        elif kind.is_daemon:
            # Also if it waits for batch work, which never ends in a rehearsal.
            least, stops = elsewhere, not drain.ignore_system_jobs
            advice = (
                "To keep it while the node is up: leave system jobs (-ignore-system)."
            )
        elif kind.runs_to_completion:
            least, advice = elsewhere, "To avoid it: drain without a deadline."
        else:
            # In a rehearsal, health takes no time.
            if drain.deadline > 0 and (round_ns := self._migrate.min_healthy_time) > 0:
                rounds = (drain.deadline - 1) // round_ns
                least = min(least, elsewhere + rounds * self._migrate.max_parallel)
            advice = self._advice(drain, is_outage=not least)
        if not stops or 0 < least == before:
            return Verdict(sample, Gap.NONE, before, before)
        gap = Gap.FEWER if least else Gap.OUTAGE
        gap = Gap.INTERRUPTED if kind.runs_to_completion else gap
        return Verdict(sample, gap, before, least, advice)

    def _advice(self, drain: DrainStrategy, *, is_outage: bool) -> str:
        """Name all that a service needs; two copies of a stateful one are never advised."""
        at_once, may = self._migrate.max_parallel, self._starts_first(is_asked=True)
        needs = ["provide a node that can take it"] if self.lacks_room else []
        is_stuck = self._before < self._group.count or (self.is_late and at_once)
        if is_stuck and not self.lacks_room:
            needs.append("get all its allocations healthy")
        if not at_once or (not may and at_once >= self._before):
            at_once = 1
            needs.append("set migrate { max_parallel = 1 }")
        needed_ns = -(-len(self.leaving) // at_once) * self._migrate.min_healthy_time
        if drain.deadline and drain.deadline <= needed_ns:
            needs.append(f"give a deadline well over {format_duration(needed_ns)}")
        if not may:
            if is_outage and self._before > 1 and needs:
                return f"To keep some running: {', and '.join(needs)}."
            kept = why_stateful(self._group)
            why = f"it has {kept}" if kept else "a version of its job forbids that"
            return f"No copy starts first: {why}."
        if self._state.version < START_FIRST_VERSION:
            needs.append("finish the upgrade of the servers")
        if not self._starts_first(is_asked=drain.start_first is True):
            needs.append("start replacements first (-start-first)")
        return f"To avoid it: {', and '.join(needs)}." if needs else ""

    def _starts_first(self, *, is_asked: bool) -> bool:
        job, name = self._job, self._sample.task_group
        versions = {x.job_version: self._state.job_of(x) for x in self.leaving}.values()
        return job is not None and all(
            starts_first(job, one or job, name, is_asked=is_asked) for one in versions
        )
