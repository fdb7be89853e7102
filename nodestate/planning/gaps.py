"""Judges what the users of a group would notice of a drain, and advises how to avoid that.

The facts come from a simulated drain or loss of nodes; see `preview`.
"""

from collections.abc import Iterable, Iterator
from enum import StrEnum
from typing import NamedTuple

from nodestate.fsm.availability import first_verdict, is_canary
from nodestate.fsm.buckets import NodeKind, node_kind
from nodestate.fsm.state import State
from nodestate.jobspec import agent_support as agents
from nodestate.jobspec.blocks import CONSUL, blocks_of
from nodestate.model.allocation import NOT_WORKING, Allocation, present_health
from nodestate.model.job import MigrateStrategy, TaskGroup
from nodestate.model.node import DrainStrategy, Node
from nodestate.model.start_first import starts_first, why_stateful
from nodestate.model.text import format_duration


class Gap(StrEnum):
    """What a group's users notice of a drain, from the worst to the least.

    Only batch work can be `INTERRUPTED`.
    """

    OUTAGE = "outage"
    UNKNOWN = "unknown"
    FEWER = "fewer"
    INTERRUPTED = "interrupted"
    NONE = "none"


class Verdict(NamedTuple):
    """What a drain or loss of nodes would do to one group, and the advice for avoiding it.

    `sample` is any allocation of the group. The group has `before` working instances now, and
    `least` at the worst moment.
    """

    sample: Allocation
    gap: Gap
    before: int
    least: int
    advice: str = ""
    hands_services_over: bool = False

    def rank(self) -> tuple[int, bool, int]:
        return [*Gap].index(self.gap), not self.advice, self.least


class GroupWatch:
    """Counts one group's working instances during a simulated drain or loss of nodes.

    The caller adds the group's allocations on those nodes to `leaving`, and sets `lacks_room` and
    `is_late`. The result is a `Verdict`.
    """

    def __init__(self, state: State, sample: Allocation) -> None:
        self._state, self._sample = state, sample
        self._job = job = state.job(sample.job_key)
        self._group = (job and job.group(sample.task_group)) or TaskGroup()
        self._services = [*blocks_of(job).services_in(self._group)] if job else []
        self._migrate = self._group.migrate or MigrateStrategy()
        self._before = self._count(with_unjudged=True, with_suspected=True)
        if not sample.job_type.runs_on_every_node:
            self._before = min(self._before, self._group.count)
        self._least = self._before
        self._heard_count = self._count(with_unjudged=True)
        self._has_stopped = False
        self.leaving: list[Allocation] = []
        self.lacks_room = self.is_late = False

    def _count(self, *, with_unjudged: bool, with_suspected: bool = False) -> int:
        return sum(
            count
            for one, count in self._state.headcount(self._sample.job_key)
            if one.task_group == self._sample.task_group
            and not (one.is_terminal or is_canary(one))
            and present_health(one) not in NOT_WORKING
            and node_kind(self._state.node(one.node_key)) is not NodeKind.GONE
            and (with_suspected or not self._state.is_suspected(one.node_key))
            and (
                with_unjudged
                or first_verdict(one) is not None
                or one.was_healthy is True
            )
        )

    def note_stop(self) -> None:
        """Update the lowest instance count; call after each entry that stops one of `leaving`."""
        self._has_stopped = True
        self._least = min(self._least, self._count(with_unjudged=False))

    def verdict(self, drain: DrainStrategy | None) -> Verdict:
        """Return the group's verdict for `drain`, or for the loss of the nodes if it is `None`."""
        sample, before, least = self._sample, self._before, self._least
        kind, stops = sample.job_type, self._has_stopped
        well = [one for one in self.leaving if present_health(one) not in NOT_WORKING]
        nodes = (self._state.node(one.node_key) for one in well)
        heard = [one for one in nodes if not (one and one.is_unreachable)]
        elsewhere = max(0, min(before - len(well), self._heard_count - len(heard)))
        if drain is None:
            least, advice = elsewhere, "Only instances on other nodes outlast a loss."
        elif kind.is_daemon:
            # A system job counts as stopped even if the drain still waits for batch work, which
            # never ends in a simulation.
            least, stops = elsewhere, not drain.ignore_system_jobs
            advice = (
                "To keep it while the node is up: leave system jobs (-ignore-system)."
            )
        elif kind.runs_to_completion:
            least, advice = elsewhere, "To avoid it: drain without a deadline."
        else:
            # Simulated allocations are healthy at once. Real ones need `min_healthy_time`, so only
            # so many rounds fit before the deadline.
            if drain.deadline > 0 and (round_ns := self._migrate.min_healthy_time) > 0:
                rounds = (drain.deadline - 1) // round_ns
                least = min(least, elsewhere + rounds * self._migrate.max_parallel)
            advice = self._advice(drain, is_outage=not least)
        if not stops or 0 < least == before:
            needs = ", and ".join(self._service_needs() if stops else ())
            advice = needs and f"To avoid failed requests: {needs}."
            hands_over = stops and bool(self._services)
            return Verdict(sample, Gap.NONE, before, before, advice, hands_over)
        gap = Gap.FEWER if least else Gap.OUTAGE
        gap = Gap.INTERRUPTED if kind.runs_to_completion else gap
        return Verdict(sample, gap, before, least, advice)

    def _advice(self, drain: DrainStrategy, *, is_outage: bool) -> str:
        """Return advice that names everything a service needs to get through the drain.

        Running two copies of a stateful service at once is never advised.
        """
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
        needs += self._service_needs()
        if not self._starts_first(is_asked=drain.start_first is True):
            needs.append("start replacements first (-start-first)")
        return f"To avoid it: {', and '.join(needs)}." if needs else ""

    def _service_needs(self) -> list[str]:
        """Return what must change so that no request goes to a task that is not listening."""
        state, group, services = self._state, self._group, self._services
        if not services:
            return []
        needs = []
        for one in services:
            checks = (x for x in one.checks or () if x.on_update != "ignore")
            if not any(agents.own_agent_runs_check(one, x) for x in checks):
                needs.append(f'give the service "{one.name}" a check')
                break
        if self._migrate.health_check == "task_states":
            needs.append('set migrate { health_check = "checks" }')
        olds = [state.allocations[one.id] for one in self.leaving]
        has_delay = group.shutdown_delay or any(x.shutdown_delay for x in group.tasks)
        # Nomad's agent removes a task's instances only after the group's delay.
        is_late = any(x.services and not x.shutdown_delay for x in group.tasks)
        if is_late and any(map(agents.is_nomad_agent, self._nodes(olds))):
            needs.append("set a shutdown_delay in its tasks")
        elif not has_delay and (
            group.shutdown_delay == 0
            or any(map(agents.is_nomad_agent, self._nodes(olds)))
        ):
            needs.append("set a shutdown_delay")
        copies = filter(None, (state.allocations.get(x.next_allocation) for x in olds))
        if any(one.provider == CONSUL for one in services) and any(
            map(agents.is_nomad_agent, self._nodes(copies))
        ):
            needs.append("see that Consul's readers take only passing instances")
        return needs

    def _nodes(self, allocations: Iterable[Allocation]) -> Iterator[Node]:
        return filter(None, (self._state.node(one.node_key) for one in allocations))

    def _starts_first(self, *, is_asked: bool) -> bool:
        job, name = self._job, self._sample.task_group
        versions = {x.job_version: self._state.job_of(x) for x in self.leaving}.values()
        return job is not None and all(
            starts_first(job, one or job, name, is_asked=is_asked) for one in versions
        )
