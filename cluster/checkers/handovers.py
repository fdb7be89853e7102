"""Checks start-first drains, which stop an allocation only once its replacement is healthy.

Here the old allocation is called the original, and the replacement that runs beside it the copy.
The checks share no code with the drainer or the scheduler. Whether an allocation has to start first
is worked out from its job and the drain. The servers' own `start_first` mark is trusted only in a
restored snapshot.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final

from nodestate.fsm.state import State
from nodestate.model.allocation import LOST, RUNNING, Allocation, StopReason
from nodestate.model.command import ApplyPlan, Command, MarkAllocations
from nodestate.model.event import AllocationChanged, Event, StateRestored
from nodestate.model.job import Job, JobType, TaskGroup
from nodestate.model.node import DrainStrategy, NodeKey

NO_GAP: Final = "a start-first drain keeps its healthy instances"
NO_COPY: Final = "a group that may not start first has no extra copy"
FEW_COPIES: Final = "extra copies are bounded, and none stays"
COPIED: Final = "copies started first"

Findings = Iterator[tuple[str, str]]
"""Broken promises, each with a description of the violation."""


class HandoverJudge:
    """Checks, entry by entry, the allocations whose replacements a drain has to start first.

    `originals` maps the id of each such replacement (a copy) ever placed to the id of the
    allocation that it replaces.
    """

    def __init__(self, counts: Counter[str]) -> None:
        self.originals: dict[str, str] = {}
        self._counts = counts
        self._moving_ids: set[str] = set()
        self._kept_ids: set[str] = set()
        """The ids of the moving allocations that may be stopped only once their replacement is
        healthy."""

    def observe(
        self, command: Command, before: State, after: State, events: Sequence[Event]
    ) -> Findings:
        if any(isinstance(event, StateRestored) for event in events):
            found = after.allocations.values()
            self._moving_ids = {x.id for x in found if x.desired_transition.start_first}
            self._kept_ids = set(self._moving_ids)
        changed = [x.allocation for x in events if isinstance(x, AllocationChanged)]
        if isinstance(command, MarkAllocations):
            yield from self._judge_marks(command, before, changed)
        for one in changed:
            if one.id not in before.allocations:
                yield from self._judge_placement(after, one)
            elif one.is_server_terminal and not _was_surplus(command, before, one):
                yield from self._judge_stop(before, after, one)
        for id_ in sorted(self._moving_ids):
            old = after.allocations.get(id_)
            if old is None or old.is_client_terminal or not old.is_migrating:
                self._moving_ids.remove(id_)
            elif not _may_wait(after, old) or _has_surplus(
                after, old, after.job(old.job_key)
            ):
                self._kept_ids.discard(id_)
            if old is not None and _stays_double(after, old):
                yield FEW_COPIES, f"{old.name} runs twice, and nothing will end that"
        self._kept_ids &= self._moving_ids

    def _judge_marks(
        self, command: MarkAllocations, before: State, changed: list[Allocation]
    ) -> Findings:
        for one in (before.allocations[marked.id] for marked in changed):
            drain = drain_of(before, one.node_key)
            if not command.is_drain or drain is None:
                self._kept_ids.discard(one.id)
                continue
            is_late = is_forced(drain, command.at_ns)
            if is_late and not command.is_paced:
                self._kept_ids.discard(one.id)
            elif not one.is_migrating and self._starts_first(before, one, drain):
                self._moving_ids.add(one.id)
                self._kept_ids.add(one.id)
                count = sum(x.id in self._kept_ids for x in _members(before, one))
                group = _group(before.job(one.job_key), one)
                if group and group.migrate and count > group.migrate.max_parallel:
                    yield FEW_COPIES, f"{count} of {one.job_id} start first at once"

    def _starts_first(
        self, state: State, one: Allocation, drain: DrainStrategy
    ) -> bool:
        status = one.deployment_status
        original = state.allocations.get(self.originals.get(one.id, ""))
        return (
            one.client_status == RUNNING
            and not (status and (status.canary or status.healthy is False))
            and not (original and original.is_outgoing)
            and _is_allowed(state, one, is_asked=drain.start_first is True)
        )

    def _judge_placement(self, after: State, placed: Allocation) -> Findings:
        for old in _namesakes(after, placed):
            if not old.is_migrating or old.next_allocation != placed.id:
                continue  # the promise "work is placed once" in `jobs` covers this
            if old.id in self._moving_ids and _is_allowed(after, old, is_asked=True):
                self.originals[placed.id] = old.id
                self._counts[COPIED] += 1
            else:
                yield NO_COPY, f"{old.name} gets a copy, and runs on {old.node_name}"

    def _judge_stop(self, before: State, after: State, one: Allocation) -> Findings:
        """Check that an instance that is being moved still has a healthy allocation after a stop.

        Stops by a lost node or a rolling update are exempt, because the drain does not cause them.
        """
        if one.client_status == LOST or one.desired_description == StopReason.UPDATING:
            return
        # Once its original has been stopped, a copy is an allocation like any other.
        waiting_ids = self._kept_ids & {x.id for x in _namesakes(before, one)}
        if (
            waiting_ids & {one.id, self.originals.get(one.id)}
            and _is_healthy(before, before.allocations[one.id])
            and not any(_is_healthy(after, x) for x in _namesakes(after, one))
        ):
            yield NO_GAP, f"{one.name} has no healthy copy: {one.desired_description}"


def drain_of(state: State, key: NodeKey) -> DrainStrategy | None:
    node = state.node(key)
    return None if node is None else node.drain_strategy


def is_forced(strategy: DrainStrategy, at_ns: int) -> bool:
    """Say whether a drain is forced, or its deadline has passed."""
    return strategy.deadline < 0 or 0 < strategy.force_deadline.ns <= at_ns


def _group(job: Job | None, one: Allocation) -> TaskGroup | None:
    return job.group(one.task_group) if job and job.type is JobType.SERVICE else None


def _is_allowed(state: State, one: Allocation, *, is_asked: bool) -> bool:
    """Say whether the allocation's job version and the latest version let it start first.

    `is_asked` says that the drain asks for it, which is not enough for a group with state. In the
    lab, a group has state if it has a sticky disk or devices.
    """
    new, old = _group(state.job(one.job_key), one), _group(state.job_of(one), one)
    if new is None or old is None or "false" in _wishes(new) + _wishes(old):
        return False
    has_state = any(
        group.ephemeral_disk.sticky or any(x.resources.devices for x in group.tasks)
        for group in (new, old)
    )
    return "true" in _wishes(new) or (is_asked and not has_state)


def _wishes(group: TaskGroup) -> list[str | None]:
    in_block = str(group.migrate and group.migrate.start_first).lower()
    return [in_block, (group.meta or {}).get("nodestate_start_first")]


def _members(state: State, one: Allocation) -> list[Allocation]:
    """Return the allocations of the same group, without canaries."""
    return [
        x
        for x in state.allocations_of(one.job_key)
        if x.task_group == one.task_group
        and not (x.deployment_status and x.deployment_status.canary)
    ]


def _namesakes(state: State, one: Allocation) -> list[Allocation]:
    return [x for x in _members(state, one) if x.name == one.name and not x.is_terminal]


def _is_up(state: State, one: Allocation) -> bool:
    node = state.node(one.node_key)
    return node is not None and not node.is_silent


def _is_healthy(state: State, one: Allocation) -> bool:
    is_running = one.client_status == RUNNING and not one.is_terminal
    return is_running and one.is_healthy and _is_up(state, one)


def _may_wait(state: State, old: Allocation) -> bool:
    drain = drain_of(state, old.node_key)
    if drain is None or not _is_up(state, old):
        return False
    return _is_allowed(state, old, is_asked=drain.start_first is True)


def _was_surplus(command: Command, before: State, one: Allocation) -> bool:
    """Say whether a plan stops `one` as surplus, going by an outdated version of the job.

    That version stopped the job or scaled it down, and a later version has undone that.
    """
    if not isinstance(command, ApplyPlan):
        return False
    versions = before.versions_of(one.job_key)
    seen = [x for x in versions if x.job_modify_index <= command.plan.snapshot_index]
    if seen == versions or one.desired_description != StopReason.NOT_NEEDED:
        return False
    return _has_surplus(before, one, seen[0] if seen else None)


def _has_surplus(state: State, one: Allocation, job: Job | None) -> bool:
    """Say whether the job was stopped, purged or scaled down, so any instance may have to go."""
    if job is None or job.create_index != one.job_create_index:
        return True
    group = _group(job, one)
    names = {x.name for x in _members(state, one) if not x.is_terminal}
    return group is None or job.stop or len(names) > group.count


def _stays_double(state: State, old: Allocation) -> bool:
    """Say whether `old` runs beside a copy without a reason, and no evaluation will end that."""
    return (
        not (old.is_terminal or _may_wait(state, old))
        and len(_namesakes(state, old)) > 1
        and all(one.is_terminal for one in state.evaluations_of(old.job_key))
    )
