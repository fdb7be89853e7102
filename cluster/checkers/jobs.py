"""Checks jobs and drains by replaying the log, entry by entry.

The checks know nothing of how the leader plans. They compare the states before and after
each entry, and require that no work is pending at the end.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from cluster.checkers.devices import check_devices
from cluster.checkers.handovers import (
    COPIED,
    FEW_COPIES,
    NO_COPY,
    NO_GAP,
    Findings,
    HandoverJudge,
    drain_of,
    is_forced,
)
from cluster.checkers.launches import GO_ON, LAUNCHED, LAUNCHED_ONCE, LaunchJudge
from cluster.checkers.node_rules import RuleJudge, is_released_by_rules
from cluster.checkers.raft import Violation
from cluster.checkers.registry import REGISTRY, mismatches
from cluster.checkers.replacements import REPLACED, repeated_work, unexplained_gaps
from cluster.checkers.rollouts import (
    ROLLOUTS,
    check_entry,
    is_healthy_now,
    unfinished_deployments,
)
from cluster.checkers.verdicts import (
    NEVER_HEALED,
    RUN_LONGER,
    Verdict,
    Wrong,
    inconclusive,
    judge,
)
from cluster.history import NO_COMMAND, Entry, History, Part, find_gap
from nodestate.fsm import machine
from nodestate.fsm.availability import is_canary
from nodestate.fsm.shutdowns import stays
from nodestate.fsm.snapshot import StateLoader
from nodestate.fsm.state import State
from nodestate.model.allocation import LOST, RUNNING, Allocation, Standing
from nodestate.model.command import (
    BeginRestore,
    Command,
    CompletedDrain,
    CompleteDrains,
    EndHolds,
    MarkAllocations,
    RegisterJob,
    SetDrain,
    SetEligibility,
)
from nodestate.model.encoding import from_json_value
from nodestate.model.event import (
    AllocationMarked,
    AllocationPlaced,
    AllocationReported,
    AllocationUpdated,
    Event,
    NodeChanged,
    NodeDrainUpdated,
    NodePurged,
    StateRestored,
)
from nodestate.model.holds import SHUTDOWN
from nodestate.model.job import Job, JobKey, JobType, TaskGroup
from nodestate.model.node import ELIGIBLE, DrainStrategy, Node, NodeKey, NodeStatus
from nodestate.model.outcome import Origin
from nodestate.model.secrets import REDACTED
from nodestate.raft.entries import Body, Envelope
from nodestate.storage.snapshot_format import SnapshotScanner, decode_frame

DRAINS: Final = "drains end when the work is gone"
PACING: Final = "drains move no more than they may"
PLACEMENT: Final = "work is placed where it may be"
ONCE: Final = "work is placed once"
FINALITY: Final = "what has ended stays so"
REST: Final = "work comes to rest"
RECORDS: Final = "records of work agree"
ENDING_SOON_NS: Final = 90 * 10**9
"""A hold that ends within this time is pending work; longer than any drawn `quiet_ms`."""

_Changed = AllocationPlaced | AllocationUpdated | AllocationMarked | AllocationReported
GroupKey = tuple[JobKey, str]


class Replayed(NamedTuple):
    """One replayed entry: its command, the states before and after, and its events."""

    at_index: int
    command: Command
    before: State
    after: State
    events: tuple[Event, ...]


class WorkJudge:
    """Checks placements, drains, updates, launches and node rules at every entry of a log.

    `drained` maps each node that is still ineligible after a completed drain to whether
    that drain ignored system jobs. A shutdown's own drain does not count: stateful work stays
    through that drain, and the node opens again after its reboot.
    """

    def __init__(self) -> None:
        self.violations: list[Violation] = []
        self.drained: dict[NodeKey, bool] = {}
        self.counts: Counter[str] = Counter()
        self.rules = RuleJudge(self.counts)
        self._launches = LaunchJudge(self.counts)
        self._handovers = HandoverJudge(self.counts)

    def observe(self, replayed: Replayed) -> None:
        index, command, before, after, events = replayed
        changes = [one for one in events if isinstance(one, _Changed)]
        found = [
            *self._handovers.observe(command, before, after, events),
            *_judge_placements(replayed, changes, self._handovers.originals),
            *_judge_records(replayed, changes, self._handovers.originals),
            *_judge_nodes(replayed),
            *((ROLLOUTS, text) for text in check_entry(before, after, command, events)),
            *((REPLACED, text) for text in unexplained_gaps(after, events)),
            *((REPLACED, text) for text in repeated_work(after, events)),
            *self._launches.observe(command, before, events),
            *self.rules.observe(*replayed),
            *check_devices(after, events, self.counts),
        ]
        if isinstance(command, MarkAllocations) and command.is_drain:
            found += _judge_marks(replayed, changes)
        if isinstance(command, CompleteDrains):
            found += _judge_completions(replayed)
        self.violations += [Violation(one, f"{index}: {text}") for one, text in found]
        for event in events:
            self.counts[f"event {event.__struct_config__.tag}"] += 1
            match event, command:
                case NodeDrainUpdated(key=key), CompleteDrains():
                    if strategy := drain_of(before, key):
                        self.counts["drains completed"] += 1
                        if not _drains_only_for_shutdown(before.nodes[key]):
                            self.drained[key] = strategy.ignore_system_jobs
                case (NodeDrainUpdated(key=key), SetDrain()) | (NodePurged(key=key), _):
                    self.drained.pop(key, None)
                case NodeChanged(key=key, node=node), EndHolds():
                    # A node without holds may still be ineligible, and then gets no new work.
                    if node.scheduling_eligibility == ELIGIBLE:
                        self.drained.pop(key, None)
                case StateRestored(), _:
                    self.drained.clear()
                case NodeChanged(key=key, node=node), _ if is_released_by_rules(
                    before.node(key), node
                ):
                    self.drained.pop(key, None)  # `self.rules` checks this change
                case _, SetEligibility(key=key):
                    self.drained.pop(key, None)
                case _:
                    pass


# Placements


def _judge_placements(
    replayed: Replayed, changes: list[_Changed], originals: Mapping[str, str]
) -> Findings:
    before, after = replayed.before, replayed.after
    touched: dict[NodeKey, str] = {}
    for event in changes:
        if not isinstance(event, AllocationPlaced):
            continue
        placed = event.allocation
        touched[placed.node_key] = placed.node_name
        reason = _why_not(before.node(placed.node_key))
        if reason:
            yield PLACEMENT, f"{placed.name} is placed on {placed.node_name}, {reason}"
        previous = before.allocations.get(placed.previous_allocation)
        original_id = originals.get(placed.id)
        if previous and previous.next_allocation and previous.id != original_id:
            yield ONCE, f"{placed.name} is a second successor of {previous.id}"
        # An unknown allocation stays beside its replacement until its node returns or is lost.
        live = (
            one
            for one in after.allocations_of(placed.job_key)
            if not (one.is_terminal or (one.is_unknown and one.next_allocation))
            and one.id != original_id
        )
        if (count := sum(_is_alike(one, placed) for one in live)) > 1:
            yield ONCE, f"{placed.name} is there {count} times"
    for key, name in touched.items():
        used = _cpu(one for one in after.allocations_on(key) if not one.is_terminal)
        room = _room(after.node(key))
        if used > room:
            yield PLACEMENT, f"{name} has room for {room} and {used} on it"


def _why_not(node: Node | None) -> str:
    """Return why nothing may be placed on a node, "" if it may."""
    if node is None:
        return "which is not there"
    if node.external:
        return "which is external"
    if node.drain_strategy is not None:
        return "which drains"
    if node.status is not NodeStatus.READY:
        return f"which is {node.status}"
    return "" if node.scheduling_eligibility == ELIGIBLE else "which is closed"


def _room(node: Node | None) -> int:
    return node.node_resources.cpu.cpu_shares if node and node.node_resources else 0


def _cpu(allocations: Iterable[Allocation]) -> int:
    tasks = (t for one in allocations for t in one.allocated_resources.tasks.values())
    return sum(task.cpu.cpu_shares for task in tasks)


def _is_alike(one: Allocation, other: Allocation) -> bool:
    """Say whether two allocations fill one slot: by name, or by node for system jobs."""
    is_same_job = one.job_create_index == other.job_create_index
    if one.job_type.runs_on_every_node:
        return is_same_job and one.node_key == other.node_key
    return is_same_job and one.name == other.name and is_canary(one) == is_canary(other)


def _judge_records(
    replayed: Replayed, changes: list[_Changed], originals: Mapping[str, str]
) -> Findings:
    """Check that terminal states are final, indexes rise, and successor links agree."""
    before, after = replayed.before.allocations, replayed.after.allocations
    for new in (event.allocation for event in changes):
        old = before.get(new.id, new)
        if old.client_status == LOST and _has_returned(replayed, new.node_key):
            continue  # a returning node resumes its lost work; `silent_work` checks that
        if old.is_server_terminal and not new.is_server_terminal:
            yield FINALITY, f"{new.name} was told to stop and is wanted again"
        if old.is_client_terminal and not new.is_client_terminal:
            yield FINALITY, f"{new.name} was over and is {new.client_status}"
    for id_ in dict.fromkeys(event.allocation.id for event in changes):
        one = after.get(id_)
        if one is None:
            continue
        indexes = one.create_index, one.alloc_modify_index, one.modify_index
        old = before.get(id_, one)
        if list(indexes) != sorted(indexes) or old.modify_index > one.modify_index:
            yield RECORDS, f"{one.name} has the indexes {indexes}"
        former = after.get(one.previous_allocation)
        successor = after.get(one.next_allocation)
        # In a start-first drain an allocation may get several replacements in turn, and names only
        # the latest.
        is_given_up = one.is_terminal and originals.get(id_) == one.previous_allocation
        # An allocation that was `unknown` forgets its replacement when its node reconnects, since
        # either of the two may stay.
        may_forget = is_given_up or (former is not None and former.alloc_states)
        if former is not None and former.next_allocation != id_ and not may_forget:
            yield RECORDS, f"{former.name} does not know that {one.name} follows it"
        if successor and id_ not in (
            successor.previous_allocation,
            originals.get(successor.id),
        ):
            yield RECORDS, f"{successor.name} does not know that it follows {one.name}"


def _has_returned(replayed: Replayed, key: NodeKey) -> bool:
    """Say whether the entry brings back a down or disconnected node that runs our own agent."""
    before = replayed.before.node(key)
    after = replayed.after.node(key)
    if before is None or after is None:
        return False
    return bool(before.shows_life) and before.is_silent and not after.is_silent


# Drains


def _judge_nodes(replayed: Replayed) -> Findings:
    """Check that `drain` agrees with the strategy, and draining nodes are ineligible."""
    for event in replayed.events:
        if not isinstance(event, NodeChanged):
            continue
        node = replayed.after.node(event.key)
        if node is None:
            continue
        drains = node.drain_strategy is not None
        if node.drain != drains or (drains and node.scheduling_eligibility == ELIGIBLE):
            yield (
                RECORDS,
                f"{node.name} drains: {node.drain}, and {node.drain_strategy}",
            )


def _drains_only_for_shutdown(node: Node) -> bool:
    return [one.owner for one in node.holds or () if one.drain] == [SHUTDOWN]


def _judge_marks(replayed: Replayed, changes: list[_Changed]) -> Findings:
    before, at_ns = replayed.before, replayed.command.at_ns
    paced: dict[GroupKey, None] = {}
    for event in changes:
        marked = event.allocation
        if marked.is_terminal and before.allocations[marked.id].is_migrating:
            # This is the stop that ends a start-first move, and it begins no new move. The node may
            # have been purged before.
            continue
        strategy = drain_of(before, marked.node_key)
        if strategy is None:
            yield PACING, f"{marked.name} moves, and {marked.node_name} does not drain"
        elif marked.job_type.is_daemon:
            if strategy.ignore_system_jobs:
                yield PACING, f"{marked.name} moves, and was to be left alone"
            if _drain_blockers(before, marked.node_key) and not is_forced(
                strategy, at_ns
            ):
                yield PACING, f"{marked.name} moves before all others"
        elif _is_unhealthy(marked):
            continue  # an unhealthy allocation may move at once: that costs no healthy instance
        elif not (is_forced(strategy, at_ns) or is_canary(marked)):
            paced[marked.job_key, marked.task_group] = None
    for key, name in paced:
        job = before.job(key)
        group = None if job is None else job.group(name)
        if group is None or group.migrate is None:
            yield PACING, f"{key[1]} moves, and nothing says how many at once"
            continue
        stay = sum(
            is_healthy_now(one) and not (one.is_terminal or one.is_migrating)
            for one in replayed.after.allocations_of(key)
            if one.task_group == name
        )
        if stay < group.count - group.migrate.max_parallel:
            yield (
                PACING,
                f"{key[1]} is left with {stay} of {group.count},"
                f" {group.migrate.max_parallel} may move",
            )


def _is_unhealthy(allocation: Allocation) -> bool:
    """Say whether an allocation's checks fail or, if none are reported, it was judged unhealthy."""
    status = allocation.deployment_status
    if status is None:
        return False
    if status.checks:
        return status.checks == Standing.FAILING
    return status.healthy is False


def _drain_blockers(state: State, key: NodeKey) -> list[Allocation]:
    """Return the allocations that keep a node's drain from completing.

    When a node drains itself for a shutdown, its stateful allocations stay, and do not count.
    """
    return [
        one
        for one in state.allocations_on(key)
        if not (one.job_type.is_daemon or one.is_client_terminal or stays(state, one))
    ]


def _judge_completions(replayed: Replayed) -> Findings:
    before = replayed.before
    for event in replayed.events:
        if not isinstance(event, NodeDrainUpdated):
            continue
        strategy = drain_of(before, event.key)
        ends = f"the drain of {event.node.name} ends"
        if strategy is None:
            yield DRAINS, f"{ends}, and there was none"
            continue
        held_up_by = _drain_blockers(before, event.key)
        if held_up_by and not is_forced(strategy, replayed.command.at_ns):
            names = ", ".join(one.name for one in held_up_by)
            yield DRAINS, f"{ends} before {names}"
        details = (event.node.events[-1].details or {}) if event.node.events else {}
        says_forced = "deadline_reached" in details
        # A drain may say `deadline_reached` with no blockers left: their agents may
        # have reported them stopped after the leader decided to force it.
        may_say = is_forced(strategy, replayed.command.at_ns)
        if (held_up_by and not says_forced) or (says_forced and not may_say):
            yield DRAINS, f"{ends}, and says {details}"
        for one in _left_unmarked(before, event.key, strategy):
            yield DRAINS, f"{ends}, and {one.name} stays"


def _left_unmarked(
    state: State, key: NodeKey, strategy: DrainStrategy
) -> Iterator[Allocation]:
    """Yield the allocations that the drain has yet to mark for migration."""
    for one in state.allocations_on(key):
        is_ignored = one.job_type.is_daemon and strategy.ignore_system_jobs
        if not (one.is_terminal or one.is_migrating or is_ignored or stays(state, one)):
            yield one


def _has_work_to_drain(state: State, key: NodeKey, at_ns: int) -> bool:
    """Say whether the node has a drain that must not end yet."""
    strategy = drain_of(state, key)
    if strategy is None:
        return False
    blockers = _drain_blockers(state, key)
    if is_forced(strategy, at_ns):
        # A forced drain waits for no agent, but must stop what runs until its copy is healthy.
        blockers = [one for one in blockers if one.is_outgoing]
    return bool(blockers or list(_left_unmarked(state, key, strategy)))


def _is_extended(state: State, named: CompletedDrain, at_ns: int) -> bool:
    """Say whether a drain was to end for its deadline, which is later now: a disk may be left."""
    strategy = drain_of(state, named.key)
    if strategy is None:
        return False
    return named.deadline_reached and not is_forced(strategy, at_ns)


def without_early_ends(history: History, bodies: Mapping[int, Body]) -> History:
    """Return the history without each `END_DRAIN` that finds work left to drain.

    Between the leader's decision and its entry, a drain may get a later deadline, new work, or the
    order to move system jobs too. The entry must then leave the drain running. The node model knows
    no work, and so cannot tell.
    """
    commands = {
        index: body for index, body in bodies.items() if isinstance(body, Envelope)
    }
    has_jobs = any(isinstance(one.command, RegisterJob) for one in commands.values())
    if not has_jobs or not (history.operations or history.watches):
        return history
    state = State()
    entries = []
    for entry in history.entries:
        changes = entry.changes
        if body := commands.get(entry.index):
            command = body.command
            if isinstance(command, CompleteDrains):
                unfinished_ids = {
                    state.nodes[one.key].id
                    for one in command.drains
                    if _has_work_to_drain(state, one.key, command.at_ns)
                    or _is_extended(state, one, command.at_ns)
                }
                changes = tuple(x for x in changes if x.node not in unfinished_ids)
            machine.apply(state, entry.index, command, body.request())
        entries.append(replace(entry, changes=changes))
    return replace(history, entries=entries)


def left_behind(
    state: State, drained: dict[NodeKey, bool], served: Collection[NodeKey]
) -> Iterator[str]:
    """Yield allocations left on drained nodes that have a live agent (`served`)."""
    for key, ignores_system in drained.items():
        if key not in served:
            continue
        for one in state.allocations_on(key):
            is_ignored = one.job_type.is_daemon and ignores_system
            if not (one.is_client_terminal or is_ignored):
                yield f"{one.name} is still on {one.node_name}, whose drain is over"


# What is left to do


def unfinished(
    state: State, served: Collection[NodeKey], nodes: Collection[NodeKey]
) -> Iterator[str]:
    """Yield the work that is still pending, assuming there is capacity for all jobs.

    `nodes` are the nodes that can have allocations; `served` are the nodes with a live agent.
    """
    yield from (f"{key} is not registered" for key in served if key not in state.nodes)
    if state.restore is not None:
        yield "a restore is staged"
    for node_key in nodes:
        node = state.nodes[node_key]
        if node.drain_strategy is not None:
            yield f"{node.name} drains"
        expected = NodeStatus.READY if node_key in served else NodeStatus.DOWN
        keeps_its_status = node.external and not node.ttl
        if node.status is not expected and not keeps_its_status:
            yield f"{node.name} is {node.status}, not {expected}"
    for one in state.evaluations.values():
        # A system job may stay blocked on full nodes; all other jobs have room.
        if not (one.is_terminal or (one.is_blocked and one.type.runs_on_every_node)):
            yield f"evaluation {one.id} of {one.job_id} is {one.status}"
    yield from unfinished_deployments(state, _crowded_out(state, nodes))
    for allocation in state.allocations.values():
        if allocation.node_key in served and _is_under_way(state, allocation):
            yield f"{allocation.name} on {allocation.node_name} is under way"
    for key, job in state.jobs.items():
        if not job.stop and (job.parameterized_job is None or job.dispatched):
            yield from _missing(state, key, job, nodes)


def ending_holds(state: State, now_ns: int) -> Iterator[str]:
    """Yield the holds whose end would be written while the cluster has to be quiet."""
    for node in state.nodes.values():
        for hold in node.holds or ():
            if 0 < hold.until.ns < now_ns + ENDING_SOON_NS:
                yield f"the hold of {hold.owner} on {node.name} is about to end"


def state_in(snapshot: bytes) -> State:
    """Return the state in a real server's snapshot."""
    loader = StateLoader()
    for frame in SnapshotScanner().feed(snapshot):
        for piece in decode_frame(frame):
            loader.feed(piece)
    return loader.finish()


def unfinished_in(snapshot: bytes, served: Collection[NodeKey]) -> list[str]:
    """Return `unfinished` for a real server's snapshot; all agents must be alive."""
    state = state_in(snapshot)
    return list(unfinished(state, served, state.nodes.keys() & served))


def _is_under_way(state: State, allocation: Allocation) -> bool:
    """Say whether an allocation still waits for its agent or for the leader."""
    if allocation.is_client_terminal:
        return False
    job = state.job(allocation.job_key)
    is_wanted = job is not None and not job.stop
    is_on = not allocation.is_server_terminal and not allocation.is_migrating
    if allocation.job_type.runs_to_completion:
        return True
    return not (is_wanted and is_on and allocation.client_status == RUNNING)


def _missing(
    state: State, key: JobKey, job: Job, nodes: Iterable[NodeKey]
) -> Iterator[str]:
    for group in job.task_groups:
        mine = [
            one for one in state.allocations_of(key) if one.task_group == group.name
        ]
        live = [one for one in mine if not one.is_terminal]
        match job.type:
            case JobType.SERVICE:
                healthy = sum(one.is_healthy for one in live)
                if not len(live) == healthy == group.count:
                    yield f"{job.id} has {healthy} of {group.count}, {len(live)} live"
            case JobType.BATCH:
                done = {
                    one.index
                    for one in mine
                    if one.job_create_index == job.create_index
                    and one.is_client_terminal
                    and one.is_successful
                }
                if len(done) < group.count:
                    yield f"{job.id} has done {sorted(done)} of {group.count}"
            case JobType.SYSTEM:
                for node in nodes:
                    count = sum(one.node_key == node for one in live)
                    if count > 1 or (not count and _fits(state, node, group)):
                        yield f"{job.id} is {count} times on {state.nodes[node].name}"
            case JobType.SYSBATCH:
                if live:
                    yield f"{job.id} has {len(live)} that have not ended"


def _crowded_out(state: State, nodes: Iterable[NodeKey]) -> set[JobKey]:
    """Return the system jobs that are outdated or missing only on nodes without room for them.

    Only nodes that may take new work are considered.
    """
    lacking: dict[JobKey, list[bool]] = defaultdict(list)
    for key in (one for one in nodes if not _why_not(state.nodes[one])):
        live = [one for one in state.allocations_on(key) if not one.is_client_terminal]
        for job in state.system_jobs():
            own = (x for x in live if x.job_key == job.key and not x.is_terminal)
            updated = {x.task_group for x in own if x.job_version == job.version}
            if len(updated) < len(job.task_groups):
                used = _cpu(one for one in live if one.job_key != job.key)
                wanted = sum(x.resources.cpu for y in job.task_groups for x in y.tasks)
                lacking[job.key].append(used + wanted > _room(state.nodes[key]))
    return {key for key, are_full in lacking.items() if all(are_full)}


def _fits(state: State, key: NodeKey, group: TaskGroup) -> bool:
    node, wanted = state.nodes[key], sum(task.resources.cpu for task in group.tasks)
    used = _cpu(one for one in state.allocations_on(key) if not one.is_client_terminal)
    return not _why_not(node) and used + wanted <= _room(node)


# Replaying a log, of simulated or of real servers


class Reference:
    """Replays a log on a fresh state, and keeps the final state and the events of each entry."""

    def __init__(
        self,
        bodies: Mapping[int, Body],
        observers: Sequence[Callable[[Replayed], None]] = (),
        on_entry: Callable[[int, State, Sequence[Event]], None] = lambda *_: None,
    ) -> None:
        self.state = state = State()
        self.events: dict[int, Sequence[Event]] = {}
        for index, body in sorted(bodies.items()):
            if not isinstance(body, Envelope):
                continue
            before = state.shallow_copy() if observers else state
            events = machine.apply(state, index, body.command, body.request()).events
            self.events[index] = events
            on_entry(index, state, events)
            for observe in observers:
                observe(Replayed(index, body.command, before, state, events))


UNITS: Final = {
    DRAINS: ("drains completed", "drains"),
    PACING: ("event allocation.marked", "moves"),
    ROLLOUTS: ("event allocation.placed", "placements"),
    REPLACED: ("event allocation.reported", "reports"),
    PLACEMENT: ("event allocation.placed", "placements"),
    ONCE: ("event allocation.placed", "placements"),
    FINALITY: ("event allocation.reported", "reports"),
    RECORDS: ("event allocation.placed", "placements"),
}
"""For each promise: the counter of cases checked, and its unit in the verdict."""
LAUNCHES_MIN: Final = 2
_SECRET: Final = msgspec.json.encode(REDACTED)
_ANY_SECRET: Final = b'"AAAA"'
"""The stand-in for redacted secrets, valid as text and as base64. Any value will do, because the
lab never sends a wrong secret."""
_SECRETS: Final = b'"secrets_sha256":'
"""The JSON key of a map of secrets' hashes, whose whole value is redacted. The map decides who is
sent tokens, and no check looks at that."""
_decoder: Final = msgspec.json.Decoder(Command, dec_hook=from_json_value)


def bodies_of(history: History) -> dict[int, Envelope]:
    """Return the commands in the log of real servers, by index."""
    bodies = {}
    for entry in history.entries:
        if entry.command != NO_COMMAND:
            body = _envelope(entry)
            if isinstance(body.command, BeginRestore):
                break  # a restore ends the storm, and its snapshot is redacted in the log
            bodies[entry.index] = body
    return bodies


def check_work(history: History) -> list[Verdict]:
    """Check jobs and drains; a run without jobs gets no verdicts."""
    parts, bodies = history.run.parts, bodies_of(history)
    if not any(isinstance(body.command, RegisterJob) for body in bodies.values()):
        reason = f"the log has no job; {RUN_LONGER}"
        return [inconclusive(one, reason) for one in _promises_of(parts)]
    gap = find_gap(history.entries)
    if gap:
        return [
            inconclusive(promise, gap)
            for promise in (*UNITS, REST, *_promises_of(parts))
        ]
    observer = WorkJudge()
    state = Reference(bodies, [observer.observe]).state
    found: dict[str, list[Wrong]] = defaultdict(list)
    for violation in observer.violations:
        found[violation.promise].append(Wrong(what=violation.text))
    if history.run.healed_ns:
        for text in left_behind(state, observer.drained, state.nodes):
            found[DRAINS].append(Wrong(what=text, waited=history.run.waited_for_rest))
    verdicts = [
        judge(promise, found[promise], observer.counts[counted], unit)
        for promise, (counted, unit) in UNITS.items()
    ]
    verdicts += [
        judge(promise, found[promise], observer.counts[COPIED], "copies")
        for promise in (NO_GAP, NO_COPY, FEW_COPIES)
        if found[promise] or observer.counts[COPIED]
    ]
    if Part.LAUNCHES in parts:
        count = observer.counts[LAUNCHED]
        verdicts += [
            judge(promise, found[promise], count, "launches", least=LAUNCHES_MIN)
            for promise in (LAUNCHED_ONCE, GO_ON)
        ]
    if Part.SERVICES in parts:
        verdicts.append(_check_registry(history, state))
    return [*verdicts, _check_rest(history, state)]


def _promises_of(parts: Collection[Part]) -> Iterator[str]:
    if Part.LAUNCHES in parts:
        yield from (LAUNCHED_ONCE, GO_ON)
    if Part.SERVICES in parts:
        yield REGISTRY


def _check_registry(history: History, state: State) -> Verdict:
    if not history.run.healed_ns:
        return inconclusive(REGISTRY, NEVER_HEALED)
    found = [Wrong(what=text) for text in mismatches(state)]
    return judge(REGISTRY, found, len(state.services), "instances")


def _envelope(entry: Entry) -> Envelope:
    """Return an entry's body with a unique origin, so that it is not deduplicated."""
    text = bytes(entry.command).replace(_SECRETS + _SECRET, _SECRETS + b"{}")
    text = text.replace(_SECRET, _ANY_SECRET)
    return Envelope(Origin("", "", entry.index), _decoder.decode(text))


def _check_rest(history: History, state: State) -> Verdict:
    """Check that no work is pending at the end, in the jobs' datacenters."""
    if not history.run.healed_ns:
        return inconclusive(REST, NEVER_HEALED)
    datacenters = {name for job in state.jobs.values() for name in job.datacenters}
    nodes: list[NodeKey] = [
        key for key, node in state.nodes.items() if node.datacenter in datacenters
    ]
    found = [Wrong(what=text) for text in unfinished(state, nodes, nodes)]
    return judge(REST, found, len(state.allocations), "allocations")
