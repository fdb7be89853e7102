"""Derives node conditions from the state: flapping, driver and device faults, and failing starts.

The servers report these conditions themselves. Every verdict follows from the state and the time,
so a new leader agrees with the previous leader.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple, override

from nodestate.fsm.nodes import CLUSTER, HEARTBEAT_MISSED
from nodestate.fsm.state import ALLOCATIONS, State
from nodestate.fsm.tables import Change
from nodestate.model.allocation import (
    COMPLETE,
    FAILED,
    RUNNING,
    TASK_CUT_OFF,
    TASK_LOST,
    Allocation,
    TaskState,
    was_cut_short,
)
from nodestate.model.batch import DISPATCH_INFIX, PERIODIC_INFIX
from nodestate.model.command import ConditionReport
from nodestate.model.conditions import SERVERS_SOURCE
from nodestate.model.job import JobVersionKey
from nodestate.model.node import CONDITIONS_MAX, ConditionStatus, Node, NodeKey
from nodestate.model.order import CREATED
from nodestate.model.steps import STEP_RECORDS, Steps
from nodestate.model.text import NANOSECONDS, NO_TIME
from nodestate.planning.guard import UNGUARDED, Guard, of_node
from nodestate.planning.observers import StateObserver, is_of_ordinary_node

FLAPPING: Final = "flapping"
DRIVER: Final = "driver"
DEVICE: Final = "device"
FAILING_STARTS: Final = "failing-starts"

MINUTE_NS: Final = 60 * NANOSECONDS
WINDOW_MINUTES: Final = 30
"""How long a missed heartbeat or a failed start counts."""
FLAPS_MIN: Final = 3
OUTAGE_MINUTES: Final = 5
"""How many minutes apart missed heartbeats can be and still count as one outage. The TTLs in a
large fleet differ by minutes."""
OUTAGE_PARTS: Final = 3
"""The share of the fleet that makes an outage, as "one in this many nodes". If that share missed a
heartbeat at about the same time, no single node is blamed."""
FAILED_JOBS_MIN: Final = 3
SHOWN_CHARACTERS_MAX: Final = 256
NO_CGROUPS: Final = (
    "Cgroup mount point unavailable",
    "Failed to discover cgroup mount point",
)
"""How Nomad's agent describes the `exec` and `java` drivers on a machine where they never work."""

# Neither message has the current count, which would need a write for each change. Jobs are not
# named, since a caller who may read a node may not be allowed to read every namespace.
IS_FLAPPING: Final = (
    f"went down and came back {FLAPS_MIN} times within {WINDOW_MINUTES} minutes"
)
FAILS_STARTS: Final = (
    f"{FAILED_JOBS_MIN} or more jobs failed to start here, and start on other nodes"
)


class Diagnosis(NamedTuple):
    """The result of examining a node: the condition reports to write."""

    reports: tuple[ConditionReport, ...]
    is_open: bool
    """Whether to examine the node again, since time or work elsewhere may change the verdict."""


class ChangedNodes(StateObserver):
    """Collects the nodes to examine again, because their record changed or an allocation failed."""

    keys: set[NodeKey]

    @override
    def _forget(self) -> None:
        self.keys = set()

    @override
    def _note(self, state: State, change: Change) -> None:
        if is_of_ordinary_node(change):
            self.keys.add(change.key)
        elif change.table == ALLOCATIONS:
            after = change.after
            if after is not None and after.client_status == FAILED:
                self.keys.add(after.node_key)


def diagnose(
    state: State, keys: Iterable[NodeKey], now_ns: int, guard: Guard = UNGUARDED
) -> Steps[dict[NodeKey, Diagnosis]]:
    """Examine the nodes, and return a diagnosis for each that needs a write or another look."""
    examination, found = _Examination(state, now_ns), {}
    for number, key in enumerate(keys, 1):
        node = state.ordinary_nodes.get(key)
        if node is not None and not guard.skips(of_node(key)):
            with guard.around(of_node(key)):
                diagnosis = yield from examination.of(key, node)
                if diagnosis.reports or diagnosis.is_open:
                    found[key] = diagnosis
        if number % STEP_RECORDS == 0 or state.allocations_by_node.count(key):
            yield
    return found


class _Examination:
    """Examines nodes during one pass, and caches the facts that several nodes have in common."""

    def __init__(self, state: State, now_ns: int) -> None:
        self._state = state
        self._now_ns = now_ns
        self._outages: set[int] | None = None
        self._starts: dict[tuple[JobVersionKey, str, str], bool] = {}

    def of(self, key: NodeKey, node: Node) -> Steps[Diagnosis]:
        is_flapping = yield from self._is_flapping(node)
        failures, has_mended = self._failed_starts(key, node)
        is_suspect = len(set(map(_family, failures))) >= FAILED_JOBS_MIN
        is_failing = is_suspect and self._is_to_blame(failures)
        if (since_ns := _marked_ns(node, FAILING_STARTS)) is not None:
            # Without a recovery, keep the condition for the whole window: failed allocations are
            # soon garbage collected, and a closed node starts no others.
            is_failing |= self._is_recent(since_ns) and not has_mended
        faults = {
            FLAPPING: IS_FLAPPING if is_flapping else "",
            DRIVER: _listed(_driver_faults(node)),
            DEVICE: _listed(_device_faults(node)),
            FAILING_STARTS: FAILS_STARTS if is_failing else "",
        }
        return Diagnosis(
            tuple(_reports(node, faults)), is_flapping or is_suspect or is_failing
        )

    def _is_recent(self, at_ns: int) -> bool:
        # A time that was written by a clock far ahead must not count as recent for ever.
        return abs(self._now_ns - at_ns) < WINDOW_MINUTES * MINUTE_NS

    # Flapping

    def _is_flapping(self, node: Node) -> Steps[bool]:
        misses = self._misses(node)
        if (since_ns := _marked_ns(node, FLAPPING)) is not None:
            return bool(misses) or self._is_recent(since_ns)
        if node.is_silent or len(misses) < FLAPS_MIN:
            # Which other nodes were away too is known only when this node returns.
            return False
        if self._outages is None:
            self._outages = yield from self._find_outages()
        return sum(one not in self._outages for one in misses) >= FLAPS_MIN

    def _misses(self, node: Node) -> list[int]:
        """Return the minutes of the node's recent missed heartbeats."""
        return [
            one.timestamp.ns // MINUTE_NS
            for one in node.events
            if one.message == HEARTBEAT_MISSED
            and one.subsystem == CLUSTER
            and self._is_recent(one.timestamp.ns)
        ]

    def _find_outages(self) -> Steps[set[int]]:
        """Return the minutes around which much of the fleet missed its heartbeats."""
        missed_minutes: set[int] = set()
        # By minute, how many nodes missed a heartbeat at most `OUTAGE_MINUTES` from it.
        counts: Counter[int] = Counter()
        fleet_size = 0
        for number, node in enumerate(list(self._state.ordinary_nodes.values()), 1):
            misses = self._misses(node)
            if misses or not node.is_silent:
                fleet_size += 1
            near: set[int] = set()
            for minute in misses:
                missed_minutes.add(minute)
                near.update(range(minute - OUTAGE_MINUTES, minute + OUTAGE_MINUTES + 1))
            if near:
                counts.update(near)
            if number % STEP_RECORDS == 0:
                yield
        return {
            minute
            for minute in missed_minutes
            if counts[minute] > 1 and counts[minute] * OUTAGE_PARTS >= fleet_size
        }

    # Failing starts

    def _failed_starts(self, key: NodeKey, node: Node) -> tuple[list[Allocation], bool]:
        """Return the node's recent failed starts, and whether the node has recovered from one.

        A failed start is left out if the same task has started here since, in a newer allocation.
        That is a recovery if the newer allocation was placed after the node got the condition.
        """
        ids = self._state.allocations_by_node.group(key)
        here = [self._state.allocations[id_] for id_ in ids]
        failed = [x for x in here if _unstarted(x) and self._is_recent(x.create_time)]
        if not failed:
            return [], False
        started = {
            (_family(one), one.task_group, name): one
            for one in sorted(here, key=CREATED)
            for name, task in (one.task_states or {}).items()
            if task.started_at != NO_TIME
        }
        since_ns, standing, has_mended = _marked_ns(node, FAILING_STARTS), [], False
        for one in failed:
            later = started.get((_family(one), one.task_group, _unstarted(one)))
            if later is None or CREATED(later) <= CREATED(one):
                standing.append(one)
            elif since_ns is not None and later.create_time >= since_ns:
                has_mended = True
        return standing, has_mended

    def _is_to_blame(self, failures: list[Allocation]) -> bool:
        families = {_family(one) for one in failures if self._starts_elsewhere(one)}
        return len(families) >= FAILED_JOBS_MIN

    def _starts_elsewhere(self, failed: Allocation) -> bool:
        """Say whether the task starts on at least as many other nodes as it fails to start on.

        Only the same job version counts. If the task fails on most nodes, the job itself is at
        fault: it may need something that few nodes have, or an image that is gone.
        """
        task = _unstarted(failed)
        version = failed.version_key, failed.task_group, task
        if version not in self._starts:
            failing = {
                one.node_key
                for one in self._alike(failed, FAILED)
                if _unstarted(one) and self._is_recent(one.create_time)
            }
            needed_count, starting = max(len(failing) - 1, 1), set[NodeKey]()
            for one in self._alike(failed, RUNNING, COMPLETE):
                if one.node_key not in failing and _has_started(one, task):
                    starting.add(one.node_key)
                    if len(starting) == needed_count:
                        break
            self._starts[version] = len(starting) == needed_count
        return self._starts[version]

    def _alike(self, like: Allocation, *statuses: str) -> Iterator[Allocation]:
        """Yield the allocations of the same version and group that have one of the statuses."""
        for bucket in self._state.buckets_of(like.job_key):
            one = bucket.sample
            if (
                one.client_status in statuses
                and one.task_group == like.task_group
                and one.version_key == like.version_key
            ):
                yield from map(self._state.allocations.__getitem__, bucket.members)


def _unstarted(allocation: Allocation) -> str:
    """Return the name of a task that failed the allocation without ever running, or `""`.

    Work can also fail because a drain or a partition stops it early. That is not a failed start.
    """
    if allocation.client_status != FAILED or was_cut_short(allocation):
        return ""
    tasks = (allocation.task_states or {}).items()
    names = (name for name, one in tasks if _has_failed_to_start(one))
    return min(names, default="")


def _has_failed_to_start(task: TaskState) -> bool:
    if not task.failed or task.started_at != NO_TIME:
        return False
    messages = {event.message for event in task.events or ()}
    return messages.isdisjoint({TASK_CUT_OFF, TASK_LOST})


def _has_started(allocation: Allocation, task: str) -> bool:
    state = (allocation.task_states or {}).get(task)
    if state is None:
        return allocation.client_status == RUNNING
    return state.started_at != NO_TIME


def _family(allocation: Allocation) -> tuple[str, str]:
    """Return the namespace and id of the allocation's job, or of the parent if the job is a child.

    The parent's id is cut from the child's id, so this also works after the parent was purged.
    """
    root = allocation.job_id.partition(DISPATCH_INFIX)[0].partition(PERIODIC_INFIX)[0]
    return allocation.namespace, root


# Drivers and devices


def _driver_faults(node: Node) -> Iterator[tuple[str, str]]:
    # Nomad's agents list every driver that they know, and most are never detected.
    for name, driver in (node.drivers or {}).items():
        is_offered = driver.detected and driver.health_description not in NO_CGROUPS
        if is_offered and not driver.healthy:
            yield name, driver.health_description


def _device_faults(node: Node) -> Iterator[tuple[str, str]]:
    for kind in (node.node_resources and node.node_resources.devices) or ():
        for one in kind.instances or ():
            if not one.healthy:
                name = f"{kind.vendor}/{kind.type}/{kind.name} {one.id}"
                yield name, one.health_description


def _listed(faults: Iterable[tuple[str, str]]) -> str:
    lines = sorted(f"{name}: {why or 'unhealthy'}" for name, why in faults)
    return " ".join("; ".join(lines).split())[:SHOWN_CHARACTERS_MAX]


# What is written


def _marked_ns(node: Node, name: str) -> int | None:
    """Return since when the servers have reported the condition as unhealthy, or else `None`."""
    known = node.condition(name)
    if known is None or known.source != SERVERS_SOURCE:
        return None
    return known.since.ns if known.status is ConditionStatus.UNHEALTHY else None


def _reports(node: Node, faults: dict[str, str]) -> Iterator[ConditionReport]:
    """Yield a report for each condition that has changed; `faults` has `""` for a healthy one.

    A condition that another source has reported under the same name is left alone.
    """
    room = CONDITIONS_MAX - len(node.conditions or ())
    for name, fault in faults.items():
        known = node.condition(name)
        if known is None:
            is_due = bool(fault) and room > 0
            room -= is_due
        else:
            is_same = (known.healthy, known.message) == (not fault, fault)
            is_due = known.source == SERVERS_SOURCE and not is_same
        if is_due:
            yield ConditionReport(name, not fault, fault, SERVERS_SOURCE)
