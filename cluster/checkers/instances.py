"""Checks each instance of a job, such as `web[0]`, across all its allocations and machines.

Which processes ran, and what a disk holds, is taken from the simulated machines. The servers' state
says what users are told, and why an allocation was stopped. Each exception to a promise is named at
its check.
"""

import math
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from typing import Final, override

from cluster.checkers.hosts import GRAIN_S, HostJudge
from cluster.checkers.raft import Judge, Violation
from cluster.simulation.machine import WRITER, SimulatedRun
from cluster.workload import operations as ops
from cluster.workload.jobs import DATACENTER
from nodestate.agents.tasks import DEAD, TERMINATED
from nodestate.fsm.disconnects import restore_index
from nodestate.fsm.state import State
from nodestate.model.allocation import (
    COMPLETE,
    FAILED,
    LOST,
    MAY_LACK_WRITES,
    STARTS_EMPTY,
    TASK_EVENTS_MAX,
    TIMED_OUT,
    UNKNOWN,
    Allocation,
    StopReason,
    total_cpu,
)
from nodestate.model.holds import SHUTDOWN, hold_of
from nodestate.model.job import JobKey, JobType, TaskGroup
from nodestate.model.node import ELIGIBLE, NodeStatus
from nodestate.model.node_rule import OWNER_PREFIX
from nodestate.model.start_first import META_KEY

ALONE: Final = "an instance with state or start_first = false never runs twice while its nodes answer"
DONE: Final = "batch work is a success only if it ran to its end, and else runs again"
ONCE: Final = "batch work that is known to be done does not run again"
STICKY: Final = "a sticky disk survives each replacement on its node, and a reboot"
RESTORED: Final = "a restore deletes no sticky disk, and restored work finds its data"
ROWS: Final = "no row on a migrate disk is lost in silence"
SEEN: Final = "no end is reported that did not happen"

FIRST_BEAT_S_MAX: Final = 3.0
"""How long a starting agent may take until a server hears it, even with a slow disk."""
_MOVED: Final = (StopReason.MIGRATING, StopReason.NODE_DOWN)
_AWAY: Final = (NodeStatus.DOWN, NodeStatus.DISCONNECTED)


@dataclass(eq=False)
class _Life:
    """What the checker knows of one allocation; kept even after the servers have removed it."""

    record: Allocation
    group: TaskGroup
    host: HostJudge
    placed_s: float
    is_canary: bool
    """Whether the allocation was placed as a canary; it may have been promoted since."""
    took_over_s: float = math.inf
    """When this promoted canary became the only live allocation of its instance."""
    away_since_s: float = math.inf
    away_until_s: float = -math.inf
    """When the allocation's node was last down, disconnected or purged; infinite while that
    lasts."""
    is_undone: bool = False
    """Whether a restore has removed the allocation, or has undone its end."""
    is_collected: bool = False
    is_given_up: bool = False
    """Whether the job was stopped or scaled down while this was its instance's latest
    allocation."""
    is_shut_down: bool = False
    is_wait_ended: bool = False
    """Whether a node rule's drain has ended the allocation's wait for its node's current reboot."""
    has_lost_to_copy: bool = False
    """Whether the allocation was stopped at a reconnect, in favour of another allocation of the
    same instance."""

    @property
    def is_promoted(self) -> bool:
        status = self.record.deployment_status
        return self.is_canary and not (status and status.canary)

    @override
    def __str__(self) -> str:
        return f"{self.record.id[:8]} on {self.host.machine.name}"


class InstanceJudge:
    """Checks each instance of a job, such as `web[0]`, across all its allocations and machines.

    Call `see` after `HostJudge.see` of every machine.
    """

    def __init__(self, judge: Judge) -> None:
        self._judge = judge
        self._hosts: dict[str, HostJudge] = {}
        self._state = State()
        self._restore_index = 0
        self._known_ids: set[str] = set()
        """The allocations that the servers had after the latest entry."""
        self._live_ids: set[str] = set()
        """The allocations that were live after the latest entry."""
        self._lives: dict[str, _Life] = {}
        self._instances: dict[tuple[str, str], list[_Life]] = defaultdict(list)
        """The allocations of each instance, in the order of their placement. The key is the
        instance's name, and for a system job also its node."""
        self._last_run: dict[tuple[str, str], SimulatedRun] = {}
        self._restored: dict[tuple[str, str], list[_Life]] = {}
        """By instance, the allocation with a sticky disk that was live after the last restore, and
        all later allocations."""
        self._forgotten: dict[SimulatedRun, _Life] = {}
        """The task processes whose data was on a sticky disk when a restore removed their
        allocation."""
        self._last_rows: dict[tuple[str, str], set[str]] = defaultdict(set)
        """By instance, the rows after which nothing was written. Each start on an empty disk adds
        one."""
        self._owed_events: dict[_Life, str] = {}
        """The allocations that have started without their instance's last rows, each with the start
        of the event that has yet to say so."""
        self._ordered: set[tuple[type, str]] = set()
        self._last_counts: dict[JobKey, int] = {}
        """The kinds of request that operators have made, each with the name of its node or job."""

    def add(self, host: HostJudge) -> None:
        self._hosts[host.machine.node_id] = host
        host.on_start.append(partial(self._on_start, host))

    def on_order(self, step: ops.WorkStep) -> None:
        if isinstance(step, ops.DrainNode | ops.PurgeNode):
            self._ordered.add((type(step), step.node))
        elif isinstance(step, ops.StopJob | ops.StopAllocation):
            self._ordered.add((type(step), step.job))

    # What the servers say

    def see(self, state: State) -> None:
        self._state = state
        for key, job in state.jobs.items():
            self._last_counts[key] = job.task_groups[0].count
        known_ids = self._known_ids
        self._known_ids = set(state.allocations)
        live_ids = self._live_ids
        self._live_ids = {x.id for x in state.allocations.values() if not x.is_terminal}
        is_restored = restore_index(state) != self._restore_index
        self._restore_index = restore_index(state)
        for id_, one in state.allocations.items():
            if id_ not in self._lives:
                self._add_life(one)
        for id_, life in self._lives.items():
            old, new = life.record, state.allocations.get(id_)
            life.record = new or old
            if is_restored:
                life.is_undone |= not new or (old.is_terminal and not new.is_terminal)
                life.is_undone |= (
                    old.is_client_terminal != life.record.is_client_terminal
                )
            elif new is None:
                life.is_collected |= id_ in known_ids
            elif new is not old:
                self._note_reconnect(life, old, live_ids)
                self._check_ends(life)
                self._check_told(life)
                self._check_loss(life, old)
                self._check_reboot(life, old)
                if old.client_status != COMPLETE == new.client_status:
                    self._check_success(life)
            self._follow_node(life)
            self._follow_shutdown(life)
        for *_, latest in self._instances.values():
            latest.is_given_up |= not self._is_wanted(latest)
        self._note_takeovers()
        if is_restored:
            self._note_disks()
        for *_, latest in self._restored.values():
            latest.is_given_up |= not self._is_wanted(latest)

    def _note_reconnect(self, life: _Life, old: Allocation, live_ids: set[str]) -> None:
        """If a reconnect has stopped the allocation, note whether a copy of it has won.

        A copy is another allocation of the same instance. The winner was live before the log entry
        and has not lost too, or has finished the same or a later version of the work.
        """
        one, reason = life.record, StopReason.RECONNECTED
        if old.was_stopped_for(reason) or not one.was_stopped_for(reason):
            return
        for copy in self._instances[instance_of(one)]:
            other = self._state.allocations.get(copy.record.id)
            if other is None or other.was_stopped_for(reason):
                continue
            is_as_new = (
                other.job_create_index == one.job_create_index
                and other.job_version >= one.job_version
            )
            if other.id in live_ids or (is_as_new and self._is_over(copy)):
                life.has_lost_to_copy = True

    def _note_takeovers(self) -> None:
        for lives in self._instances.values():
            live = [one for one in lives if not one.record.is_terminal]
            if len(live) == 1 and live[0].is_promoted:
                now_s = live[0].host.machine.loop.time()
                live[0].took_over_s = min(live[0].took_over_s, now_s)

    def _note_disks(self) -> None:
        """Note what the sticky disks hold at a restore."""
        self._restored.clear()
        for id_, life in self._lives.items():
            runs = life.host.runs(id_)
            has_data = runs and life.host.machine.folders.has_data_of(runs[-1])
            if not (has_data and life.group.ephemeral_disk.sticky):
                continue
            if life.record.is_terminal:
                continue
            if id_ in self._state.allocations:
                self._restored[instance_of(life.record)] = [life]
            else:
                self._forgotten[runs[-1]] = life
                self._judge.count("sticky disks judged that a restore forgot")

    def _add_life(self, one: Allocation) -> None:
        job, host = self._state.job_of(one), self._hosts[one.node_id]
        group = job.group(one.task_group) if job else None
        assert group is not None
        is_canary = bool(one.deployment_status and one.deployment_status.canary)
        life = _Life(one, group, host, host.machine.loop.time(), is_canary)
        self._lives[one.id] = life
        self._instances[instance_of(one)].append(life)
        self._restored.get(instance_of(one), []).append(life)

    def _follow_node(self, life: _Life) -> None:
        node, now_s = life.host.node(), life.host.machine.loop.time()
        if node is None or node.status in _AWAY or life.record.client_status == LOST:
            if life.away_until_s < math.inf:
                life.away_since_s, life.away_until_s = now_s, math.inf
        else:
            life.away_until_s = min(life.away_until_s, now_s)

    def _follow_shutdown(self, life: _Life) -> None:
        """Note a node rule's drain during a shutdown; it counts until the shutdown is over.

        Cancelling the drain does not undo that.
        """
        node = life.host.node()
        if node is None or hold_of(node, SHUTDOWN) is None:
            life.is_wait_ended = False
        elif any(
            x.drain and x.owner.startswith(OWNER_PREFIX) for x in node.holds or ()
        ):
            life.is_wait_ended = True

    def _is_wanted(self, life: _Life) -> bool:
        one = life.record
        job = self._state.job(one.job_key)
        if job is None or job.stop or job.create_index != one.job_create_index:
            return False
        count = job.task_groups[0].count
        # The job may have been scaled up first, in a version that the allocation never got.
        later = (x for x in self._state.history_of(job) if x.version > one.job_version)
        count_max = max([life.group.count, *(x.task_groups[0].count for x in later)])
        is_scaled_away = (
            one.was_stopped_for(StopReason.NOT_NEEDED) and count < count_max
        )
        if is_scaled_away and not one.job_type.runs_to_completion:
            # A service may keep an instance with a higher index in place of this instance.
            # Only a failed instance loses to one that awaits room.
            has_failed = one.client_status == FAILED
            kept = {
                x.name
                for x in self._state.allocations_of(one.job_key)
                if not x.is_terminal or (has_failed and _awaits_room(x))
            }
            if len(kept - {one.name}) >= count:
                return False
        return one.index < count

    def _check_ends(self, life: _Life) -> None:
        one, host = life.record, life.host
        runs = host.runs(one.id)
        if one.client_status in (COMPLETE, FAILED):
            self._judge.count("reported ends judged")
            if any(x.exit is None for x in runs):
                host.blame(SEEN, f"{life} is {one.client_status}, and runs")
        for name, state in (one.task_states or {}).items():
            own = [x for x in runs if x.task == name]
            exits = {(x.exit.at_ns, _shell_code(x.exit.code)) for x in own if x.exit}
            for event in state.events or ():
                if (
                    event.type == TERMINATED
                    and (event.time, event.exit_code) not in exits
                ):
                    host.blame(SEEN, f"{name} of {life} has no exit {event.exit_code}")
            # The servers hear late of a task that a user has restarted after its end.
            is_alive = any(x.exit is None for x in own)
            if (
                state.state == DEAD
                and is_alive
                and not host.may_run_again((one.id, name))
            ):
                host.blame(SEEN, f"{name} of {life} is dead, and runs")

    def _check_loss(self, life: _Life, old: Allocation) -> None:
        """Check that work is lost only with a node that was silent, or was purged."""
        node = life.host.node()
        if (
            old.client_status != LOST == life.record.client_status
            and node is not None
            and node.status in _AWAY
            and life.host.in_contact_for_s() > FIRST_BEAT_S_MAX
        ):
            life.host.blame(SEEN, f"{life} is lost, and its agent could be heard")

    def _check_reboot(self, life: _Life, old: Allocation) -> None:
        """Check that an allocation with a sticky disk stays on its node while the node reboots.

        The servers wait only for a limited time, but no generated reboot takes longer.
        """
        one, host = life.record, life.host
        if host.shutdown_s == math.inf or old.is_terminal or old.is_migrating:
            return
        life.is_shut_down = True
        # Operators may move the allocation. And a node that was already away could not announce its
        # shutdown.
        name = host.machine.name
        moves = (
            (ops.DrainNode, name),
            (ops.PurgeNode, name),
            (ops.StopAllocation, one.job_id),
        )
        if not self._ordered.isdisjoint(moves) or host.cut_off_s >= host.shutdown_s:
            return
        if life.away_since_s <= host.shutdown_s <= life.away_until_s:
            return
        cases = self._state.rule_cases.values()
        if any(case.node_key == one.node_key and case.is_drained for case in cases):
            return  # a node rule drains as an operator does
        if life.is_wait_ended:
            self._judge.counts["sticky disks moved after a cancelled drain"] += (
                life.group.ephemeral_disk.sticky and one.is_migrating
            )
            return
        has_data = life.group.ephemeral_disk.sticky and host.runs(one.id)
        if has_data and one.job_type is not JobType.SYSTEM and self._is_wanted(life):
            self._judge.count("sticky disks judged at a shutdown")
            if one.is_migrating or one.client_status == LOST:
                host.blame(STICKY, f"{life} does not wait for its node's reboot")

    def _check_success(self, life: _Life) -> None:
        one = life.record
        if not one.job_type.runs_to_completion:
            return
        self._judge.count("successes judged")
        # As in Nomad, unfinished work may be `complete` if its job was stopped, updated or scaled
        # down, or if its time was up.
        is_called_off = one.desired_description in (
            StopReason.NOT_NEEDED,
            StopReason.UPDATING,
        )
        job = self._state.job(one.job_key)
        if is_called_off or not job or job.stop or one.client_description == TIMED_OUT:
            return
        if one.was_stopped_for(StopReason.RECONNECTED) and life.has_lost_to_copy:
            return  # the other copy does the work
        # The allocation never started, because its predecessor finished while it waited.
        is_spared = one.desired_description == StopReason.DONE_MEANWHILE
        if is_spared and not life.host.runs(one.id):
            lives = self._instances[instance_of(one)]
            if any(map(self._is_over, lives)):
                return
        if not life.host.has_finished(one.id):
            life.host.blame(DONE, f"{life} is complete, and was cut short")

    # What the machines do

    def _on_start(self, host: HostJudge, run: SimulatedRun) -> None:
        life = self._lives[run.allocation_id]
        instance = instance_of(life.record)
        for other in self._instances[instance]:
            runs = other.host.runs(other.record.id)
            if other is not life and any(one.exit is None for one in runs):
                self._check_alone(life, other, run.started_s)
            if other is not life and life.host.runs(life.record.id) == [run]:
                self._check_once(life, other)
        last, self._last_run[instance] = self._last_run.get(instance), run
        if last is not None and life.group.ephemeral_disk.sticky:
            self._check_disk(life, last)
            self._check_restored_disk(life)
        if life.group.ephemeral_disk.migrate and run.task == WRITER:
            self._check_rows(life, run)
        self._judge.counts["starts after a move judged"] += (
            last is not None and self._lives[last.allocation_id].host is not host
        )

    def _check_alone(self, life: _Life, other: _Life, now_s: float) -> None:
        """Check a task's start while another allocation of the same instance has a process."""
        older, newer = sorted((life, other), key=lambda one: one.placed_s)
        is_batch = life.record.job_type.runs_to_completion
        if not (is_batch or runs_alone(older.group) or runs_alone(newer.group)):
            return
        # Canaries wait for nothing, and other versions go on beside them.
        is_other_version = older.record.version_key != newer.record.version_key
        if newer.is_canary or (older.is_canary and is_other_version):
            return
        # Servers that were restored do not know what runs.
        if older.is_undone or newer.is_undone:
            return
        # The replacement may start if the older allocation's node was down, disconnected or purged,
        # but not before `stop_on_client_after` is over.
        text = f"{life.record.name} starts as {life}, and runs as {other}"
        after_s = (older.group.on_disconnect.stop_on_client_after or 0) / 1e9
        if older.away_until_s < newer.placed_s:
            life.host.blame(ALONE, text)
        elif now_s < older.away_since_s + after_s - GRAIN_S and life is newer:
            life.host.blame(ALONE, f"{text}, before stop_on_client_after")

    def _check_once(self, life: _Life, other: _Life) -> None:
        """Check that a starting allocation does not repeat batch work that is over in `other`."""
        one, done = life.record, other.record
        if (
            one.job_type.runs_to_completion
            and one.version_key == done.version_key
            and done.client_status == COMPLETE
            and self._is_over(other)
            # A restore makes the servers forget, and they replace work on an absent node.
            and not (other.is_undone or life.is_undone)
            and other.away_until_s < life.placed_s
        ):
            life.host.blame(ONCE, f"{life} starts, and {other} has done the work")

    def _check_disk(self, life: _Life, last: SimulatedRun) -> None:
        """Check that a new process finds the data that its instance's previous process wrote.

        The previous process, `last`, is found by the instance's name, so that a replacement that
        names no predecessor is checked too.
        """
        before, folders = self._lives[last.allocation_id], life.host.machine.folders
        lives = self._instances[instance_of(life.record)]
        first, end = sorted((lives.index(before), lives.index(life)))
        chain = lives[first : end + 1]
        is_placed_beside = life.placed_s < before.took_over_s
        if life is not before and (linked := self._chain_from_canary(life)):
            # The old version may have started after the canary, but the canary's successor need not
            # get that version's data.
            chain, before = linked, linked[0]
            if not (runs := before.host.runs(before.record.id)):
                return
            last = runs[-1]
        elif life is not before and before.is_canary and is_placed_beside:
            return  # the old version goes on, beside the canary or after its failure
        # No data moves between nodes, or to a canary, which runs beside the old version.
        if any(one.host is not life.host for one in chain):
            return
        if life is not before and any(one.is_canary for one in (life, *chain[1:])):
            return
        if self._is_no_replacement(life, chain):
            return
        # An original may have finished the work, in whose favour its copy was stopped, or its copy's
        # successor spared. A new version then runs ended work again, which gets no data.
        reasons = (StopReason.DONE_MEANWHILE, StopReason.RECONNECTED)
        spared = {
            x.record.version_key
            for x in chain
            if any(map(x.record.was_stopped_for, reasons))
        }
        finished = {x.record.version_key for x in lives[:first] if self._is_over(x)}
        if (spared & finished) - {life.record.version_key}:
            return
        # The agent removes what the servers have collected, and what a full disk has no room for.
        # `_check_restored_disk` judges what a restore has undone.
        if any(x.is_undone or x.is_collected for x in chain) or last in folders.evicted:
            return
        self._judge.counts["sticky disks judged after a replacement"] += (
            life is not before
        )
        self._judge.counts["sticky disks judged after a promotion"] += (
            life is not before and before.is_canary
        )
        if last not in folders.written[life.record.id]:
            life.host.blame(STICKY, f"{life} lacks the data of {before}")

    def _check_rows(self, life: _Life, run: SimulatedRun) -> None:
        """Check that a process on a `migrate` disk goes on from the last row that was written.

        It must not go on from an older copy, not even after a restore. If its disk is empty, an
        event has to say so (`_check_told`), unless the instance begins anew. An event must also say
        so if the last rows are those of a predecessor whose start no server has heard of.
        """
        last_rows, found = self._last_rows[instance_of(life.record)], run.found_rows
        if found:
            is_moved = not found[-1].startswith(f"{life.host.machine.name}/")
            self._judge.counts["rows judged after a copy"] += is_moved
            if found[-1] not in last_rows and self._follows_unheard_run(life):
                self._owed_events[life] = MAY_LACK_WRITES
            elif found[-1] not in last_rows:
                life.host.blame(ROWS, f"{life} goes on from the old row {found[-1]}")
            last_rows.discard(found[-1])
        elif last_rows and not self._begins_anew(life):
            self._owed_events[life] = STARTS_EMPTY
        last_rows.add(run.row)

    def _follows_unheard_run(self, life: _Life) -> bool:
        """Say whether the last predecessor that ran fell silent before it reported its start."""
        while previous := self._lives.get(life.record.previous_allocation):
            if previous.host.runs(previous.record.id):
                is_silent = previous.record.client_status in (LOST, UNKNOWN)
                states = (previous.record.task_states or {}).values()
                return is_silent and not any(one.started_at.ns for one in states)
            life = previous
        return False

    def _begins_anew(self, life: _Life) -> bool:
        """Say whether an allocation is due no row, although its instance has written some."""
        lives = self._instances[instance_of(life.record)]
        end = lives.index(life)
        writers = [
            place
            for place, one in enumerate(lives[:end])
            if any(run.task == WRITER for run in one.host.runs(one.record.id))
        ]
        chain = lives[max(writers, default=0) : end + 1]
        # Work that a restore has undone has no successor, and the restore says so. Garbage
        # collection is no excuse: it has to keep the records that lead to a wanted disk.
        is_forgotten = any(one.is_undone for one in chain)
        return (
            (is_forgotten and not life.record.previous_allocation)
            or any(one.is_canary for one in chain[1:])
            or self._is_no_replacement(life, chain)
        )

    def _check_told(self, life: _Life) -> None:
        """Check that the first report of a start without the instance's rows has the event."""
        task = (life.record.task_states or {}).get(WRITER)
        if life not in self._owed_events or task is None or not task.started_at.ns:
            return
        text, events = self._owed_events.pop(life), task.events or ()
        if any(one.display_message.startswith(text) for one in events):
            self._judge.counts["empty disks judged"] += text == STARTS_EMPTY
        elif len(events) < TASK_EVENTS_MAX and not life.host.may_lack_record(
            life.record.id
        ):
            life.host.blame(ROWS, f"{life} lacks the last rows, and no event says so")

    def _chain_from_canary(self, life: _Life) -> list[_Life]:
        """Return a canary and its successors up to `life`.

        The list is empty if `life` follows no canary, or if an allocation between the two has run.
        """
        chain = [life]
        while previous := self._lives.get(chain[0].record.previous_allocation):
            chain.insert(0, previous)
            if previous.is_canary:
                return chain
            if previous.host.runs(previous.record.id):
                break
        return []

    def _check_restored_disk(self, life: _Life) -> None:
        """Check that, after a restore, a process finds the data of the snapshot's allocation."""
        chain = self._restored.get(instance_of(life.record), [])
        if life not in chain:
            return
        chain = chain[: chain.index(life) + 1]
        # The allocations in the next two cases get no data even without a restore.
        if any(one.host is not life.host or one.is_canary for one in chain):
            return
        if self._is_no_replacement(life, chain):
            return
        first_run = life.host.runs(chain[0].record.id)[0]
        if self._may_lose(life, first_run):
            return
        self._judge.count("sticky disks judged after a restore")
        if first_run not in life.host.machine.folders.written[life.record.id]:
            life.host.blame(RESTORED, f"{life} lacks the data of {chain[0]}")

    def _is_no_replacement(self, life: _Life, chain: list[_Life]) -> bool:
        """Say whether `life` is due no data of the earlier allocations in its instance's `chain`.

        That is so after a job's stop, a scale-down or finished work, and for a new version of batch
        work that has failed by itself, even before any of its processes started.
        """

        def has_failed_as_older(old: Allocation) -> bool:
            return (
                old.client_status == FAILED
                and not old.is_server_terminal
                and old.job_type is JobType.BATCH
                and old.job_version < life.record.job_version
            )

        return any(
            one.is_given_up or self._is_over(one) or has_failed_as_older(one.record)
            for one in chain[:-1]
        )

    def _may_lose(self, life: _Life, run: SimulatedRun) -> bool:
        """Say whether garbage collection, a lost agent record or a full disk may have lost data."""
        return run in life.host.machine.folders.evicted or any(
            one.is_collected or one.host.may_lack_record(one.record.id)
            for one in self._instances[instance_of(life.record)]
        )

    def _is_over(self, life: _Life) -> bool:
        """Say whether batch work has run to its end, or to its `max_run_duration`."""
        one = life.record
        return one.job_type.runs_to_completion and (
            one.client_description == TIMED_OUT or life.host.has_finished(one.id)
        )

    # At rest

    def unfinished(self) -> Iterator[Violation]:
        yield from self._cut_short()
        for run, life in self._forgotten.items():
            is_kept = life.host.machine.folders.has_data_of(run)
            if not (is_kept or self._may_lose(life, run)):
                yield Violation(RESTORED, f"the data of {life} is deleted")

    def _cut_short(self) -> Iterator[Violation]:
        """Yield the batch work that a drain or a shutdown has cut short for good."""
        for lives in self._instances.values():
            life = lives[-1]
            one, policy = life.record, life.group.reschedule_policy
            is_stopped = one.is_migrating and one.desired_description in _MOVED
            is_cut_short = is_stopped or (
                life.is_shut_down and one.client_status == LOST
            )
            if one.job_type is not JobType.BATCH or not is_cut_short:
                continue
            if life.is_undone or any(map(self._is_over, lives)):
                continue
            # A job that only the garbage collector has removed was still wanted, up to its count.
            is_collected = self._state.job(one.job_key) is None and (
                (ops.StopJob, one.job_id) not in self._ordered
                and one.index < self._last_counts[one.job_key]
            )
            may_reschedule = policy is not None and policy.attempts > 0
            if (
                (is_collected or self._is_wanted(life))
                and may_reschedule
                and self._has_room(one)
            ):
                yield Violation(DONE, f"{life} was cut short, and does not run again")

    def _has_room(self, allocation: Allocation) -> bool:
        job = self._state.job(allocation.job_key)
        datacenters = job.datacenters if job else (DATACENTER,)
        for key, node in self._state.nodes.items():
            used = (x for x in self._state.allocations_on(key) if not x.is_terminal)
            needed = sum(total_cpu(x.allocated_resources) for x in (allocation, *used))
            if (
                node.datacenter in datacenters
                and node.scheduling_eligibility == ELIGIBLE
                and node.node_resources is not None
                and needed <= node.node_resources.cpu.cpu_shares
            ):
                return True
        return False


def instance_of(one: Allocation) -> tuple[str, str]:
    return one.name, one.node_id if one.job_type.runs_on_every_node else ""


def runs_alone(group: TaskGroup) -> bool:
    return group.ephemeral_disk.sticky or (group.meta or {}).get(META_KEY) == "false"


def _awaits_room(one: Allocation) -> bool:
    """Say whether the allocation had to leave its node, and has no replacement yet."""
    return one.desired_description in _MOVED and not one.next_allocation


def _shell_code(code: int) -> int:
    return 128 - code if code < 0 else code
