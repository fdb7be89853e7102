"""Checks what happens to the allocations of silent nodes; the promises are in `liveness`.

Work is harmed when its process is signalled, or when another copy starts. What operators have asked
for is taken from the scenario's steps, and from their commands in the log.
"""

import math
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

from msgspec.structs import replace

from cluster.checkers.instances import instance_of, runs_alone
from cluster.checkers.liveness import (
    CALLED_OFF,
    FOLLOWED,
    HARMLESS,
    MENDED,
    MOVES,
    ONE_STAYS,
    TAKEN_BACK,
    USED,
    WAITED_FOR,
)
from cluster.checkers.presence import (
    NOTICE_AMID_FAULTS_S_MAX,
    ROUNDING_S,
    Fleet,
    Presence,
)
from cluster.checkers.raft import Judge, Violation
from cluster.simulation.machine import SimulatedRun
from cluster.workload import operations as ops
from cluster.workload.jobs import datacenters_of
from nodestate.model.allocation import LOST, RUNNING, UNKNOWN, Allocation
from nodestate.model.command import SERVER, EndDoubt, MarkAllocations, SetDrain
from nodestate.model.job import Job, JobType, TaskGroup

FOLLOW_S: Final = 30.0
"""How long a node that has just returned is given no work from nodes that are still away."""
START_S_MAX: Final = 3.0
"""How long it may take from when work can be placed until its process runs, on a node that is in
contact with the servers."""
FIRST_START_S_MAX: Final = 15.0
"""Like `START_S_MAX`, but on a node that has just returned, whose agent may still back off."""

_Stop = ops.StopJob | ops.StopAllocation


@dataclass(eq=False)
class _Orders:
    """What operators have asked of one job."""

    first: ops.RunTasks
    first_s: float
    counts: set[int] = field(default_factory=set)
    is_changed: bool = False
    """Whether operators have done more than register and scale the job."""
    has_started: bool = False


@dataclass(eq=False)
class _Work:
    """What the checker knows of one allocation; kept even after the servers have removed it."""

    record: Allocation
    group: TaskGroup
    node: Presence
    promise: str = ""
    """The promise that protects the allocation; set when its node first becomes unreachable or
    silent."""
    is_excused: bool = False
    """Whether the allocation has lost the protection of all promises."""
    has_rival: bool = False
    """Whether an earlier allocation of the same instance may come back; the servers may then keep
    either."""
    called_off_by: str = ""
    """What happened to the allocation while its node was away, such as "drained", that makes its
    loss final; "" if nothing did."""
    was_lost: bool = False
    may_follow: bool = False
    """Whether the allocation was live when its node fell silent, and operators have at most updated
    its job since."""
    objection: tuple[str, str] | None = None
    """The promise that the allocation would break by starting, and a description."""

    @property
    def runs(self) -> list[SimulatedRun]:
        return self.node.host.runs(self.record.id)

    @property
    def is_running(self) -> bool:
        return any(one.exit is None for one in self.runs)

    @property
    def is_stateless_service(self) -> bool:
        return self.record.job_type is JobType.SERVICE and not runs_alone(self.group)


class SilentWorkJudge:
    """Checks that silent nodes' allocations are kept, stopped or replaced when they should be.

    Call `see` after `Fleet.see`.
    """

    def __init__(self, judge: Judge, fleet: Fleet) -> None:
        self._judge = judge
        self._fleet = fleet
        self._orders: dict[str, _Orders] = {}
        self._works: dict[str, _Work] = {}
        self._instances: dict[tuple[str, str], list[_Work]] = defaultdict(list)
        """The allocations of each instance, in the order of their placement."""
        self._jobs: dict[str, Job | None] = {}
        """By allocation, its job as it was after the previous log entry."""

    def add(self, node: Presence) -> None:
        node.host.on_start.append(self._on_start)
        node.host.on_signal.append(self._on_signal)

    def on_step(self, step: ops.WorkStep) -> None:
        if isinstance(step, ops.RunTasks):
            orders = self._orders.setdefault(
                step.job, _Orders(step, self._fleet.now_s())
            )
            orders.counts.add(step.count)
            orders.is_changed |= not _differs_in_count_alone(step, orders.first)
        elif isinstance(step, _Stop) and step.job in self._orders:
            self._orders[step.job].is_changed = True

    # Which work is protected

    def is_left_alone(self, id_: str) -> bool:
        """Say whether an allocation has started, and was disturbed by nothing but lost contact."""
        work = self._works[id_]
        return self._is_as_ordered(work) and not work.node.struck_by

    def must_run_on(self, id_: str) -> bool:
        """Say whether a promise about silent nodes forbids stopping the allocation."""
        return self._is_protected(self._works[id_])

    def _is_as_ordered(self, work: _Work) -> bool:
        """Say whether work has started, and neither operators nor its own tasks have ended it."""
        host = work.node.host
        orders = self._orders[work.record.job_id]
        runs = work.runs
        if not runs or self._fleet.is_restored or work.has_rival:
            return False
        if orders.is_changed or work.record.index >= min(orders.counts):
            return False
        # The agent itself ends work that has one of these time limits.
        if work.group.max_run_duration or work.group.on_disconnect.stop_on_client_after:
            return False
        if any(id_ == work.record.id for id_, _ in host.machine.driver.refused):
            return False
        return not any(one.cause == "task" and not host.is_done(one) for one in runs)

    def _is_protected(self, work: _Work) -> bool:
        """Say whether a promise about silent nodes still protects an allocation.

        A power cut does not end the protection, because the allocation's disk may have survived.
        """
        return (
            bool(work.promise)
            and not (work.is_excused or work.called_off_by)
            and work.node.struck_by <= {"power_cut"}
            and self._is_as_ordered(work)
        )

    def _is_waited_for(self, work: _Work) -> bool:
        return self._fleet.now_s() < work.node.waited_until_s

    # What the servers say

    def on_silent(self, node: Presence) -> None:
        is_covered = node.has_missed_heartbeats and self._fleet.config.network_doubt_s
        for work in self._works.values():
            if work.node is not node:
                continue
            is_staying = not (work.record.is_terminal or work.record.is_migrating)
            work.may_follow = is_staying and node.has_missed_heartbeats
            # A group's own `disconnect` block takes precedence over these promises.
            if not is_covered or work.group.has_disconnect:
                work.is_excused = True
            if self._is_waited_for(work):
                work.promise = WAITED_FOR
                self._count("work judged in a cut", work)
                if node.absence and node.absence.spans_outage:
                    self._count("work judged after an outage", work)
            else:
                work.promise = TAKEN_BACK

    def _count(self, name: str, work: _Work) -> None:
        if self._is_protected(work):
            self._judge.count(name)

    def see(self, command: object) -> None:
        """Check the fleet's state after a log entry; `command` is that entry's command."""
        state = self._fleet.state
        for work in self._works.values():
            self._follow(work, command)
        for id_, record in state.allocations.items():
            if id_ not in self._works:
                self._add_work(record)
        self._jobs = {
            id_: state.job(work.record.job_key) for id_, work in self._works.items()
        }

    def _follow(self, work: _Work, command: object) -> None:
        node = work.node
        record = self._fleet.state.allocations.get(work.record.id)
        was_live = not work.record.is_terminal
        work.record = record or work.record
        # A scale-down decides about a `lost` allocation when its node returns, and about an
        # `unknown` allocation at once.
        is_doubted = work.record.client_status == UNKNOWN
        is_decided = not node.is_silent if work.was_lost else is_doubted
        if is_decided and work.record.is_terminal and not work.is_excused:
            work.is_excused = self._is_surplus(work)
        if node.is_suspected and not work.promise:
            work.promise = HARMLESS
            self._count("suspected work judged", work)
        if node.is_silent:
            is_collected = record is None or node.host.node() is None
            reason = "collected" if is_collected else self._order_against(work, command)
            work.called_off_by = work.called_off_by or reason
            work.may_follow &= reason in ("", "changed")
            work.was_lost |= work.record.client_status == LOST
            return
        if not work.was_lost:
            # If the servers were still waiting for the node, an allocation that is no longer wanted
            # may come back, and is then stopped in the usual way.
            work.is_excused |= bool(work.called_off_by)
            work.called_off_by = ""
        elif work.called_off_by:
            if work.record.client_status == RUNNING and not self._fleet.is_restored:
                text = f"{work.record.name} was {work.called_off_by}, and is running"
                node.host.blame(CALLED_OFF, text)
        elif was_live or not work.record.is_terminal:
            self._count("lost work judged at a return", work)
            work.was_lost = False

    def _order_against(self, work: _Work, command: object) -> str:
        """Return why the latest entry makes a silent node's allocation unwanted, or ""."""
        record = work.record
        match command:
            case SetDrain(key=record.node_key) if command.strategy is not None:
                is_spared = command.strategy.ignore_system_jobs
                if not (is_spared and record.job_type.is_daemon):
                    return "drained"
            case EndDoubt() if command.asked_by != SERVER:
                if record.node_key in command.keys:
                    return "given up"
            case MarkAllocations() if not command.is_drain:
                if record.id in command.ids:
                    return "stopped"
            case _:
                pass
        job = self._fleet.state.job(record.job_key)
        before = self._jobs[record.id]
        if before is None or job is before:
            return ""
        if job is None or job.stop:
            return "stopped"
        (group,) = job.task_groups
        if group.tasks[0].env != before.task_groups[0].tasks[0].env:
            return "changed"
        # A service keeps as many instances as its count, whatever their indexes.
        count_min = 1 if record.job_type is JobType.SERVICE else record.index + 1
        return "scaled away" if group.count < count_min else ""

    def _is_surplus(self, work: _Work) -> bool:
        """Say whether a service that was scaled has enough instances without this one."""
        state = self._fleet.state
        job = state.job(work.record.job_key)
        if job is None or job.type is not JobType.SERVICE or not job.version:
            return False
        names = {
            one.name
            for one in state.allocations.values()
            if one.job_key == job.key and not one.is_terminal
        }
        return len(names - {work.record.name}) >= job.task_groups[0].count

    def _add_work(self, record: Allocation) -> None:
        job = self._fleet.state.job_of(record)
        group = job.group(record.task_group) if job else None
        assert group is not None
        work = _Work(record, group, self._fleet.nodes[record.node_id])
        copies = self._instances[instance_of(record)]
        # A job that was purged and registered again is new work, and replaces nothing.
        if copies and copies[-1].record.job_create_index == record.job_create_index:
            work.objection = self._objection(copies[-1], work.node)
        previous = self._works.get(record.previous_allocation)
        follows_instance = previous is not None and not _is_canary(previous.record)
        for earlier in copies:
            work.has_rival |= not earlier.record.is_terminal
            # A canary shares its name with an instance, whose replacement is not the canary's.
            if _is_canary(earlier.record) and follows_instance:
                continue
            if earlier.node.is_silent and not earlier.called_off_by:
                earlier.called_off_by = "replaced"
        copies.append(work)
        self._works[record.id] = work

    def _objection(self, old: _Work, target: Presence) -> tuple[str, str] | None:
        """Return the promise that replacing `old` on `target` now would break, and why."""
        if not self._is_protected(old):
            return self._objection_to_haste(old, target.returned_s)
        # As in Nomad, a new count is a new version, which runs finished batch work again.
        is_scaled = len(self._orders[old.record.job_id].counts) > 1
        if is_scaled and old.node.host.has_finished(old.record.id):
            return None
        name = old.record.name
        if not old.node.is_silent:
            if not old.node.struck_by:
                return old.promise, f"{name} is replaced"
            # After a power cut the tasks are gone, and only the disk was worth the wait.
            has_data = old.group.ephemeral_disk.sticky and target is not old.node
            if has_data and old.promise == WAITED_FOR:
                return WAITED_FOR, f"{name} leaves its disk behind"
            return None
        is_waited_for = self._is_waited_for(old)
        if is_waited_for and not old.is_stateless_service:
            return WAITED_FOR, f"{name} is replaced"
        back_s = target.returned_s
        if is_waited_for and target.heard_again_s > old.node.suspected_s:
            back_s = max(back_s, target.heard_again_s)
        return self._objection_to_haste(old, back_s)

    def _objection_to_haste(self, old: _Work, back_s: float) -> tuple[str, str] | None:
        """Return a violation if `old` is replaced too soon on a node that returned at `back_s`.

        This also applies after an update of the job, and to a group with a `disconnect` block.
        """
        fleet = self._fleet
        if fleet.is_restored or not fleet.config.network_doubt_s:
            return None
        if not (old.node.is_silent and old.may_follow):
            return None
        # A drain that began before the silence may have marked the allocation since.
        if old.record.is_migrating and not old.node.is_open:
            return None
        name = old.record.name
        if back_s > -math.inf:
            self._judge.count("replacements on returned nodes judged")
        back_for_s = self._fleet.now_s() - back_s
        if back_for_s < FOLLOW_S - ROUNDING_S:
            return FOLLOWED, f"{name} moves here {back_for_s:.1f} s after the return"
        return None

    # What the machines do

    def _on_start(self, run: SimulatedRun) -> None:
        work = self._works[run.allocation_id]
        self._orders[work.record.job_id].has_started = True
        if work.objection:
            work.node.host.blame(*work.objection)

    def _on_signal(self, run: SimulatedRun) -> None:
        work = self._works[run.allocation_id]
        host = work.node.host
        if work.called_off_by and work.was_lost:
            self._judge.count(f"lost work judged that was {work.called_off_by}")
        if work.node.struck_by or not self._is_protected(work):
            return
        # Once the main tasks are done, the agent stops the allocation's other tasks.
        if host.has_finished(work.record.id):
            return
        # A template restarts its task in place, and `suspects` judges that. A real stop shows
        # when a replacement starts.
        if any(task.templates for task in work.group.tasks):
            return
        host.blame(work.promise, f"{work.record.name} is stopped")

    # What takes time

    def look(self) -> None:
        fleet = self._fleet
        is_calm = fleet.now_s() > fleet.troubled_s + NOTICE_AMID_FAULTS_S_MAX
        if fleet.is_restored or not (is_calm and fleet.has_default_ttls):
            return
        for copies in self._instances.values():
            # Take the latest allocation that has run: its successor may have been placed on a node
            # that has fallen silent too.
            latest = next((one for one in reversed(copies) if one.runs), None)
            if latest is None or not self._awaits_replacement(latest):
                continue
            self._check_mended(latest)
            if latest is copies[-1]:
                self._check_moved(latest)
        for orders in self._orders.values():
            self._check_first_start(orders)

    def _awaits_replacement(self, work: _Work) -> bool:
        """Say whether an allocation ran when its node became absent, and may move to any node."""
        absence = work.node.absence
        if absence is None or not absence.lasts or absence.is_drained:
            return False
        if work.record.job_type.runs_on_every_node or work.group.has_disconnect:
            return False
        if self._orders[work.record.job_id].first.has_distinct_hosts:
            return False
        # After a scale-down, another instance may stand in for this one.
        if len(self._orders[work.record.job_id].counts) > 1:
            return False
        return (
            self._is_as_ordered(work)
            and "DrainNode" not in work.node.struck_by
            and work.runs[-1].ended_s >= absence.began_s
        )

    def _check_mended(self, work: _Work) -> None:
        """Check that the work of a dead machine runs elsewhere in time.

        The check applies only if neither a server nor another node has had a recent fault.
        """
        fleet = self._fleet
        death = work.node.absence
        assert death is not None
        ttl_s = fleet.config.heartbeat_ttl_s_min
        longest_ttl_s = 2 * ttl_s
        if not death.was_heard or fleet.troubled_s > death.began_s - longest_ttl_s:
            return
        for other in fleet.nodes.values():
            is_retired = other.absence is not None and other.absence.was_retired
            is_steady = (
                fleet.is_heard(other) and _back_s(other) < death.began_s - FOLLOW_S
            )
            if not (other is work.node or is_retired or is_steady):
                return
        own_ttl_s = 1.5 * ttl_s if fleet.config.short_heartbeat_ttls else longest_ttl_s
        due_s = death.began_s + own_ttl_s + fleet.config.heartbeat_grace_s
        if any(map(fleet.is_heard, self._nodes_with_room(work.record.job_id))):
            self._judge.count("deaths judged")
            if fleet.now_s() > due_s + START_S_MAX:
                text = f"{work.record.name} runs nowhere else"
                work.node.host.blame(MENDED, text)

    def _check_moved(self, work: _Work) -> None:
        """Check that a stateless service moves in time from a silent node to a returned node.

        That must also happen while the servers suspect a network failure.
        """
        if not (work.node.is_silent and work.is_stateless_service):
            return
        for target in self._nodes_with_room(work.record.job_id):
            back_s = max(target.returned_s, target.heard_again_s)
            if back_s == -math.inf or not self._fleet.is_heard(target):
                continue
            self._judge.count("waits for returned nodes judged")
            due_s = max(back_s + FOLLOW_S, work.node.silent_since_s)
            if self._fleet.now_s() > due_s + START_S_MAX:
                target.host.blame(MOVES, f"{work.record.name} does not move here")

    def _check_first_start(self, orders: _Orders) -> None:
        """Check that a new job starts on a node that had returned when the job was registered."""
        fleet = self._fleet
        # Amid the servers' faults, the registration may have failed.
        if orders.is_changed or fleet.troubled_s > orders.first_s - FIRST_START_S_MAX:
            return
        for target in self._nodes_with_room(orders.first.job):
            has_returned = -math.inf < target.returned_s < orders.first_s
            if (
                has_returned
                and _back_s(target) < orders.first_s
                and fleet.is_heard(target)
            ):
                self._judge.count("new jobs judged after a return")
                is_due = fleet.now_s() > orders.first_s + FIRST_START_S_MAX
                if is_due and not (orders.has_started or self._is_placed(orders)):
                    target.host.blame(USED, f"{orders.first.job} does not start")

    def _is_placed(self, orders: _Orders) -> bool:
        """Say whether a job was placed, even if on a node whose absence was not noticed yet."""
        return any(x.record.job_id == orders.first.job for x in self._works.values())

    def _nodes_with_room(self, job_id: str) -> list[Presence]:
        """Return the eligible nodes of a job's datacenters.

        All of them have room: in the scenarios of the family `silence`, no machine is ever full.
        """
        datacenters = datacenters_of(self._orders[job_id].first)
        return [
            one
            for one in self._fleet.nodes.values()
            if one.is_open and one.host.machine.spec.datacenter in datacenters
        ]

    # At rest

    def unfinished(self) -> Iterator[Violation]:
        if self._fleet.is_restored:
            return
        for work in self._works.values():
            if work.called_off_by and work.was_lost and work.is_running:
                text = f"{work.record.name} was {work.called_off_by}, and runs"
                yield Violation(CALLED_OFF, text)
        for (name, _), copies in self._instances.items():
            if any(one.has_rival for one in copies) and self._must_run_once(copies):
                count = sum(one.is_running for one in copies)
                if count != 1:
                    yield Violation(ONE_STAYS, f"{name} runs {count} times")

    def _must_run_once(self, copies: list[_Work]) -> bool:
        """Say whether this is a service's instance that nothing but lost contact has disturbed."""
        first = copies[0]
        orders = self._orders[first.record.job_id]
        return (
            self._fleet.has_default_ttls
            and first.record.job_type is JobType.SERVICE
            and len(orders.counts) == 1
            and not orders.is_changed
            and not any(one.node.struck_by for one in copies)
        )


def _back_s(node: Presence) -> float:
    """Return when a node was last absent, hindered, suspected or silent."""
    ended_s = node.absence.ended_s if node.absence else -math.inf
    return max(ended_s, node.hindered_until_s, node.returned_s, node.heard_again_s)


def _differs_in_count_alone(step: ops.RunTasks, first: ops.RunTasks) -> bool:
    sent_alike = replace(step, at_ms=first.at_ms, op=first.op, server=first.server)
    return replace(sent_alike, count=first.count) == first


def _is_canary(one: Allocation) -> bool:
    return one.deployment_status is not None and one.deployment_status.canary
