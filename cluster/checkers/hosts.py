"""Checks nodestate's real agent by its simulated machine's processes and the servers' state.

The agent itself is never asked. Its files are read only to make the checks stricter: what a synced
allocation record says when an agent ends must still hold under the next agent. A run is one process
of a task.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextvars import Context
from typing import Final

from cluster.checkers.raft import Judge, Violation
from cluster.simulation.machine import Happening, SimulatedMachine, SimulatedRun
from cluster.workload.jobs import GROUP
from nodestate.agents.host.machine import Machine
from nodestate.agents.host.record_file import FOLDER, RecordFile
from nodestate.agents.host.recorder import now_on
from nodestate.agents.tasks import DEAD, TERMINATED
from nodestate.fsm.disconnects import restore_index
from nodestate.fsm.state import State
from nodestate.model.allocation import (
    COMPLETE,
    FAILED,
    RUNNING,
    TASK_EVENTS_MAX,
    TIMED_OUT,
    Allocation,
    TaskState,
)
from nodestate.model.holds import SHUTDOWN, hold_of
from nodestate.model.job import POSTSTOP, Task, TaskGroup
from nodestate.model.node import Node, NodeStatus
from nodestate.model.node_id import node_key
from nodestate.testing.simulated.loop import START_NS

ONE_PROCESS: Final = "a task has at most one process, and none once it is stopped"
ENDED: Final = "a task that has ended never runs again, and its exit code arrives"
UNLISTED: Final = "an instance leaves the registry before its task is signalled"
HEALTHY: Final = "healthy is said only when every task that must run does"
ASSIGNED: Final = "once faults end, a node runs exactly what it is assigned"
NO_DEFECT: Final = "no exception ends an agent or is logged as a defect"
CAUSED: Final = "no task is stopped without a cause"
LIMITED: Final = "work ends at its max_run_duration, not before, and for good"
ORDERLY: Final = "a shutdown leaves no task running, and its drain no node closed"

SAVE_S_MAX: Final = 1.0
"""How long an agent with a working disk may take to sync what it has learnt."""
RETRY_S_MAX: Final = 1.5
"""How long an agent may take to save what its disk has refused before."""
BACK_OFF_S_MAX: Final = 11.0
"""How long an agent may take to find that the servers can be reached again."""
REGISTRY_S_MAX: Final = 5.0
"""How long a stop waits for servers that do not answer."""
NOTICE_S_MAX: Final = 8.0
"""How long an agent that reaches the servers may take to begin a stop."""
LIMIT_S_MAX: Final = 2.0
"""How long an agent may take to begin the stop at `max_run_duration`, even with a slow disk."""
GRAIN_S: Final = 0.002

Key = tuple[str, str]
"""An allocation's id, and the name of a task or of a service."""


class HostJudge:
    """Checks that the agent on one simulated machine starts, stops and reports tasks correctly.

    Each exception to a promise is named at its check.
    """

    cut_off_s = -math.inf
    """When the servers were last out of reach."""
    shutdown_s = math.inf
    """When the machine began an orderly shutdown; infinite again once the next agent starts."""
    _status: NodeStatus | None = None
    """The node's latest status in the trace."""
    _interrupted: frozenset[SimulatedRun] = frozenset()
    """The task processes that an agent was about to stop when it ended; the next agent may go on to
    stop them."""

    def __init__(self, machine: SimulatedMachine, judge: Judge) -> None:
        self.machine = machine
        self._judge = judge
        self._now_s, self._key = machine.loop.time, node_key(machine.node_id)
        machine.on_happening = self._on_happening
        self.on_start: list[Callable[[SimulatedRun], None]] = []
        self.on_signal: list[Callable[[SimulatedRun], None]] = []
        # The servers
        self._state = State()
        self._restore_index = 0
        self._allocations: dict[str, Allocation] = {}
        self._groups: dict[str, list[TaskGroup]] = defaultdict(list)
        """All versions of each allocation's task group so far, by allocation id."""
        self._unwanted_s: dict[str, float] = {}
        self._ever_unwanted: set[str] = set()
        self._removed: set[str] = set()
        self._settled: set[str] = set()
        """The allocations whose end a server has acknowledged, or that were removed."""
        self._listed: set[Key] = set()
        self._unlisted_s: dict[Key, float] = {}
        # The agent and its surroundings
        self._given: Machine | None = None
        self._up_since_s = math.inf
        self._is_told_to_stop = self.is_going_down = False
        self.has_list = False
        """Whether the running agent has got the list of its allocations from a server."""
        self._reached_for_s = math.inf
        """For how long agents have run since the servers were last out of reach."""
        self._disk_sound_since_s = 0.0
        self._offsets_ns = [(0.0, 0)]
        # The tasks
        self._ended: dict[Key, SimulatedRun] = {}
        """Each task's last process, if it has ended by itself and the agent must know of that
        end."""
        self._saved: set[SimulatedRun] = set()
        self._restarted: set[SimulatedRun] = set()
        self._without_files: set[SimulatedRun] = set()
        self._arrived: set[SimulatedRun] = set()
        self._behind: set[str] = set()
        """The allocations whose records an agent could not write to disk before it ended."""
        self._unrecorded: set[SimulatedRun] = set()
        """The processes whose stop signal may be in no record, because the disk refused the write
        or the record was damaged."""
        self._final: set[SimulatedRun] = set()
        """The ended processes whose task is shown as dead in a record that the agent has synced."""
        self._may_repeat: set[SimulatedRun] = set()
        """The processes whose tasks may start again even after a success, because a user asked for
        a restart."""
        self._starting: set[Key] = set()
        """The tasks that may have been starting when a user restarted all tasks of their
        allocation."""
        self._signalled_s: dict[SimulatedRun, float] = {}
        # Limits
        self._versions_s: dict[str, list[float]] = defaultdict(list)
        """The time at which each version in `_groups` first appeared, by allocation id."""
        self._uncounted: set[str] = set()
        """The allocations whose start time the agent may have lost with their record."""
        self._spent: set[str] = set()
        """The allocations that have timed out before anything replaced them."""

    def blame(self, promise: str, text: str) -> None:
        self.note(f"VIOLATED: {text}")
        self._judge.blame(
            promise, f"{self.machine.name} at {self._now_s():.3f} s: {text}"
        )

    def note(self, text: str) -> None:
        if self._judge.trace is not None:
            self._judge.trace.append((self._now_s(), self.machine.name, text))

    def node(self) -> Node | None:
        return self._state.node(self._key)

    # What the servers know

    def see(self, state: State) -> None:
        """Check the state after a log entry, as the first server to apply that entry has it."""
        self._state, before, now_s = state, self._allocations, self._now_s()
        self._allocations = {one.id: one for one in state.allocations_on(self._key)}
        if (node := self.node()) and node.status is not self._status:
            self._status = node.status
            self.note(f"servers: the node is {node.status}")
        is_restored = restore_index(state) != self._restore_index
        if is_restored:
            self._restore_index = restore_index(state)
            self.note("servers: restored")
            self._spent.clear()
            # The service registry is the snapshot's until the agent has noticed the restore.
            self.on_cut_off()
            # The agent may drop an allocation's record once a server knows that it has ended.
            for id_ in self._settled:
                self._forget_ends(id_)
        for id_ in sorted(before.keys() - self._allocations.keys()):
            self.note(f"servers: {id_[:8]} is removed")
            self._unwanted_s.setdefault(id_, now_s)
            self._settled.add(id_)
        for id_, one in self._allocations.items():
            if one.is_terminal or self.node() is None:
                self._unwanted_s.setdefault(id_, now_s)
            else:
                self._unwanted_s.pop(id_, None)
            if one is not (old := before.get(id_)):
                self._see_allocation(one)
                if not is_restored and old and old.client_status != one.client_status:
                    self._check_timed_out(one)
                if _is_healthy(one) and not (is_restored or _is_healthy(old)):
                    self._check_health(one)
        self._ever_unwanted.update(self._unwanted_s)
        self._removed.update(before.keys() - (self._allocations if self.node() else ()))
        self._arrived.update(
            x for x in self._ended.values() if _has_exit(self._told(x.key), x)
        )
        listed = {
            (one.alloc_id, one.service_name)
            for one in state.services.values()
            if one.node_id == self.machine.node_id
        }
        if listed != self._listed:
            self.note(f"servers: listed are {sorted(map(_named, listed))}")
        self._unlisted_s |= dict.fromkeys(self._listed - listed, now_s)
        self._listed = listed

    def _see_allocation(self, one: Allocation) -> None:
        tasks = {name: task.state for name, task in (one.task_states or {}).items()}
        self.note(
            f"servers: {one.id[:8]} of {one.job_id} is {one.desired_status}, {one.client_status}, {tasks}"
        )
        job = self._state.job_of(one)
        if (
            job
            and (group := job.group(one.task_group))
            and [group] != self._groups[one.id][-1:]
        ):
            self._groups[one.id].append(group)
            self._versions_s[one.id].append(self._now_s())
        if one.next_allocation and not one.is_server_terminal and one.id in self._spent:
            self.blame(LIMITED, f"{one.id[:8]} is replaced after its limit")
        if one.client_status in (COMPLETE, FAILED):
            self._settled.add(one.id)

    def _told(self, key: Key) -> TaskState | None:
        allocation = self._allocations.get(key[0])
        return (allocation.task_states or {}).get(key[1]) if allocation else None

    # What the lab does

    def on_agent_start(self, given: Machine) -> None:
        self.note(f"an agent starts, and keeps tasks: {given.keeps_tasks}")
        self._given, self._up_since_s, self._is_told_to_stop = (
            given,
            self._now_s(),
            False,
        )
        self.is_going_down = self.has_list = False
        self.shutdown_s = math.inf

    def on_told_to_stop(self, *, is_going_down: bool) -> None:
        """Note that the agent was told to stop, and whether its machine is shutting down.

        Only the first signal counts: an agent that is already stopping notices no later shutdown.
        """
        if not self._is_told_to_stop:
            self._is_told_to_stop, self.is_going_down = True, is_going_down
            self.shutdown_s = self._now_s() if is_going_down else math.inf

    def check_shutdown(self) -> None:
        """Check that an agent leaves no task running at a shutdown, unless a stop has hung."""
        if self.is_going_down and self.unhung_for_s() > self._now_s() - self.shutdown_s:
            self._judge.count("shutdowns judged")
            for run in self.machine.alive():
                self.blame(ORDERLY, f"{_named(run.key)} runs as the machine goes down")

    def on_agent_end(self, *, has_power_loss: bool, is_killed: bool) -> None:
        """Note that the agent has ended, and forget the task exits that the next agent cannot know.

        Those are the exits that the agent had no time or no working disk to save, and that no
        task's supervisor process keeps.
        """
        assert self._given is not None
        since_s = max(self._up_since_s, self._disk_sound_since_s)
        if self._now_s() - since_s < RETRY_S_MAX:
            paths = (one.partition("/") for one in self.machine.store.behind)
            refused = {id_ for folder, _, id_ in paths if folder == FOLDER}
            self._behind |= refused
            self._uncounted |= refused
            self._unrecorded.update(x for x in self._signalled_s if x.key[0] in refused)
        elif self.has_list:
            self._behind.clear()
        # An agent does not wait for a failing disk if it is stopping its tasks in order to exit, or
        # if its node is gone.
        is_leaving = self._is_told_to_stop and not self._given.keeps_tasks
        is_leaving |= self.is_going_down
        self._interrupted |= set(self.machine.alive() if is_leaving else ())
        for key, run in list(self._ended.items()):
            file = RecordFile(self._given, run.allocation_id)
            record = Context().run(file.load, now_on(self.machine.clock))
            if record and run.id in record.tasks[run.task].ended_run_ids:
                self._saved.add(run)
                if record.tasks[run.task].is_dead:
                    self._final.add(run)
            is_kept = (
                run.is_kept and not has_power_loss and run not in self._without_files
            )
            if key[0] in self._behind and (
                is_leaving or key[0] in self._removed or run in self._arrived
            ):
                is_kept = False
            if not (is_kept or run in self._saved):
                del self._ended[key]
        # The next agent cannot know whether the signal for a task's restart was sent.
        self._may_repeat |= self._restarted - self._saved
        self._up_since_s = math.inf
        if is_killed or self._now_s() - self.cut_off_s < BACK_OFF_S_MAX:
            self.shutdown_s = math.inf

    def on_cut_off(self) -> None:
        self._reached_for_s, self.cut_off_s = 0.0, self._now_s()

    def serving_for_s(self) -> float:
        """Return how long the current agent has run; minus infinity if it is stopping or gone."""
        return -math.inf if self._is_told_to_stop else self._now_s() - self._up_since_s

    def in_contact_for_s(self) -> float:
        """Return how long the current agent has run with the servers in reach.

        The time that an agent may back off after the servers were out of reach is not counted.
        """
        reached_for_s = self._now_s() - self.cut_off_s - BACK_OFF_S_MAX
        return min(self.serving_for_s(), reached_for_s)

    def unhung_for_s(self) -> float:
        machine = self.machine
        return self._now_s() - max(machine.driver.hang.over_s, machine.stops.over_s)

    def may_run_again(self, key: Key) -> bool:
        """Say whether a task that is known to be dead may have a new process by now."""
        return key[0] in self._behind or any(x.key == key for x in self._may_repeat)

    def on_disk(self, *, is_sound: bool) -> None:
        since_s = min(self._disk_sound_since_s, self._now_s())
        self._disk_sound_since_s = since_s if is_sound else math.inf

    def on_clock_step(self) -> None:
        self._offsets_ns.append((self._now_s(), self.machine.clock.offset_ns))

    def on_damage(self, name: str) -> None:
        self.note(f"{name} is damaged")
        self._forget_ends(id_ := name.removeprefix(f"{FOLDER}/"))
        self._uncounted.add(id_)
        self._unrecorded.update(x for x in self._signalled_s if x.key[0] == id_)

    def on_run_lost(self, run: SimulatedRun) -> None:
        self._without_files.add(run)
        if run not in self._saved:
            self._ended.pop(run.key, None)

    def on_restart_asked(self, id_: str, task: str) -> None:
        """Note that a user restarts a task; an empty `task` means all tasks, even finished ones."""
        self._restarted.update(
            x for x in self.runs(id_) if not x.exit and task in ("", x.task)
        )
        if not task:
            self._may_repeat.update(self.runs(id_))
            keys = {(id_, one.name) for one in self._groups[id_][-1].tasks}
            self._starting |= keys - {one.key for one in self.machine.alive()}

    def has_saved_since(self, at_s: float) -> bool:
        since_s = max(at_s, self._up_since_s, self._disk_sound_since_s)
        return (
            self._now_s() - since_s >= SAVE_S_MAX - GRAIN_S
            and not self._is_told_to_stop
        )

    def must_know_end(self, run: SimulatedRun) -> bool:
        """Say whether a process has exited by itself, and no fault can have hidden that exit."""
        return self._ended.get(run.key) is run

    def may_lack_record(self, id_: str) -> bool:
        """Say whether the agent's file for an allocation was damaged, or could not be written."""
        return id_ in self._uncounted

    def _forget_ends(self, id_: str) -> None:
        self._ended = {key: run for key, run in self._ended.items() if key[0] != id_}

    def look(self, elapsed_s: float) -> None:
        """Check that tasks end in time after a stop by the servers, or at `max_run_duration`.

        Poststop tasks may go on after a stop.
        """
        if self._up_since_s == math.inf:
            return
        self._reached_for_s += elapsed_s
        self._saved.update(
            one
            for one in self._ended.values()
            if one.started_s >= self._up_since_s and self.has_saved_since(one.seen_s)
        )
        for run in self.machine.alive():
            id_ = run.allocation_id
            self._check_limit(run)
            since_s = max(
                self._unwanted_s.get(id_, math.inf), self._up_since_s, run.started_s
            )
            for_s = min(self._now_s() - since_s, self._reached_for_s - BACK_OFF_S_MAX)
            for_s = min(for_s, self.unhung_for_s())
            is_late = for_s > 0 and for_s > NOTICE_S_MAX + self.stop_s(id_)
            if is_late and _hook(self._versions(run)[-1]) != POSTSTOP:
                self.blame(
                    ONE_PROCESS, f"{_named(run.key)} runs {for_s:.1f} s after its stop"
                )
                del self._unwanted_s[id_]

    def _check_limit(self, run: SimulatedRun) -> None:
        """Check that a process is signalled in time once its `max_run_duration` is over.

        A changed limit applies only once the agent must have heard of the change.
        """
        id_, now_s = run.allocation_id, self._now_s()
        limits_s = self._limits_s(id_)
        changed_s = max(self._versions_s[id_][-1], now_s - self._reached_for_s)
        known_s = 0.0
        if len(limits_s) > 1 and now_s > changed_s + BACK_OFF_S_MAX:
            limits_s, known_s = limits_s[-1:], changed_s + BACK_OFF_S_MAX
        if run in self._signalled_s or max(limits_s) == math.inf:
            return
        began_s = self.runs(id_)[0].started_s
        if id_ in self._uncounted or self._is_clock_in_doubt(id_):
            began_s = max(began_s, self._up_since_s)
        due_s = max(began_s + max(limits_s), self._up_since_s, run.started_s, known_s)
        is_served = any(one[0] == id_ for one in self._listed | self._unlisted_s.keys())
        wait_s = LIMIT_S_MAX + REGISTRY_S_MAX * is_served + self.stop_s(id_)
        if min(now_s - due_s, self.unhung_for_s()) > wait_s:
            self.blame(
                LIMITED, f"{_named(run.key)} runs {now_s - due_s:.1f} s too long"
            )

    def _limits_s(self, id_: str) -> list[float]:
        return [(x.max_run_duration or math.inf) / 1e9 for x in self._groups[id_]]

    def _is_clock_in_doubt(self, id_: str) -> bool:
        """Say whether an agent may have had to time an allocation by a wall clock that jumped."""
        placed_s = self._versions_s[id_][0]
        is_lost = id_ in self._uncounted or self.machine.boot_count > 0
        return is_lost and self._offsets_ns[-1][0] > placed_s

    def _may_time_out(self, id_: str) -> bool:
        limit_s = min(self._limits_s(id_))
        is_due = self._now_s() >= self._versions_s[id_][0] + limit_s - GRAIN_S
        return is_due or (limit_s < math.inf and self._is_clock_in_doubt(id_))

    def _check_timed_out(self, allocation: Allocation) -> None:
        if allocation.client_description != TIMED_OUT:
            return
        id_ = allocation.id
        self._judge.count("timeouts judged")
        if not allocation.next_allocation:
            self._spent.add(id_)
        if not self._may_time_out(id_):
            self.blame(LIMITED, f"{id_[:8]} is timed out before its limit")
        for name, state in (allocation.task_states or {}).items():
            events = [
                x.type if x.message != TIMED_OUT else TIMED_OUT
                for x in state.events or ()
            ]
            if (
                TIMED_OUT in events
                and "Task Setup" in events[events.index(TIMED_OUT) :]
            ):
                self.blame(LIMITED, f"{_named((id_, name))} starts after the limit")

    # What happens on the machine

    def _on_happening(self, happening: Happening) -> None:
        _, kind, run, detail, cause = happening
        self.note(
            f"process: {kind} {_named(run.key)} {run.id} ({detail}) by the {cause}"
        )
        if kind == "start":
            self._check_start(run)
            for tell in self.on_start:
                tell(run)
        elif kind == "end" and cause == "task":
            if (
                self._up_since_s < math.inf
                or self.machine.driver.kept.get(run.key) is run
            ):
                self._ended[run.key] = run
        elif kind in ("stop", "kill") and cause != "supervisor":
            if run not in self._signalled_s:
                self._signalled_s[run] = self._now_s()
                for tell in self.on_signal:
                    tell(run)
                if not self._has_cause(run):
                    self.blame(CAUSED, f"{_named(run.key)} is stopped by the {cause}")
                # Only the agent's own stops are checked. The driver, not the agent, stops a process
                # whose files or whose job are gone.
                if cause == "agent":
                    self._check_unlisted(run)
            timeout_s = min(one.kill_timeout for one in self._versions(run)) / 1e9
            if (
                kind == "kill"
                and self._now_s() < self._signalled_s[run] + timeout_s - GRAIN_S
            ):
                self.blame(
                    CAUSED, f"{_named(run.key)} is killed before its kill_timeout"
                )

    def _check_start(self, run: SimulatedRun) -> None:
        key, name = run.key, _named(run.key)
        self._judge.count("starts judged")
        if sum(one.key == key for one in self.machine.alive()) > 1:
            self.blame(ONE_PROCESS, f"{name} has two processes")
        last, told = self._ended.pop(key, None), self._told(key)
        earlier = [x for x in self.machine.runs if x.key == key and x is not run]
        if key in self._starting:
            self._starting.remove(key)
            self._may_repeat.add(run)
        if last is not None and (self.is_done(last) or last in self._final):
            if last not in self._may_repeat:
                self.blame(ENDED, f"{name} runs again after its end")
        elif told is not None and told.state == DEAD:
            # A stale record looks as if the last agent had died before the task ended. An agent
            # that has not heard from the servers may then start the task, because their silence
            # must not keep a task down.
            is_blind = key[0] in self._behind and not self.has_list
            if is_blind and not any(map(self.is_done, earlier)):
                self._judge.count("starts from a record that is behind")
                return
            # The servers may not have heard yet of a user's restart of all tasks.
            is_over = self._allocations[key[0]].client_status in (COMPLETE, FAILED)
            if is_over or self._may_repeat.isdisjoint(earlier):
                self.blame(ENDED, f"{name} runs, and the servers know it to be dead")

    def _check_unlisted(self, run: SimulatedRun) -> None:
        """Check that a task is signalled only after its services have left the registry.

        Their `shutdown_delay` must be over too. The check is skipped if the servers were recently
        out of reach. A group's service stays registered while a user restarts a task.
        """
        id_, name = run.allocation_id, _named(run.key)
        if self._reached_for_s < REGISTRY_S_MAX + self.stop_s(id_):
            self._judge.count("signals without servers")
            return
        delays_ns = {run.task: min(one.shutdown_delay for one in self._versions(run))}
        if run not in self._restarted:
            delays_ns[GROUP] = min(one.shutdown_delay or 0 for one in self._groups[id_])
        for service, delay_ns in delays_ns.items():
            if (id_, service) in self._listed:
                self.blame(UNLISTED, f"{name} is signalled while {service} is listed")
            elif (since_s := self._unlisted_s.get((id_, service))) is not None:
                self._judge.count("signals after an unlisting judged")
                if self._now_s() < since_s + delay_ns / 1e9 - GRAIN_S:
                    self.blame(
                        UNLISTED, f"{name} is signalled in the delay of {service}"
                    )

    def _has_cause(self, run: SimulatedRun) -> bool:
        id_, driver = run.allocation_id, self.machine.driver
        group, runs = self._groups[id_][-1], self.runs(id_)
        if (
            id_ in self._ever_unwanted
            or run in self._restarted | self._without_files | self._interrupted
            or run in self._may_repeat
            or self._may_time_out(id_)
            or self.machine.has_dead_ports(run)
        ):
            return True
        if self.is_going_down or (self._is_told_to_stop and not driver.keeps_tasks):
            return True
        if group.on_disconnect.stop_on_client_after and self._reached_for_s < math.inf:
            return True
        if self._versions(run)[-1].templates:  # `suspects` checks template restarts
            return True
        latest = {one.task: one for one in runs}
        for spec in group.tasks:
            last = latest.get(spec.name)
            if last is not None and last.exit is None:
                continue
            if (
                last
                and last.cause == "task"
                and (spec.leader or not self.is_done(last))
            ):
                return True
            # The start of a task may have failed, in the driver or because the disk refused a
            # write.
            if (id_, spec.name) in driver.refused or id_ in self.machine.store.refused:
                return True
        return _is_sidecar(self._versions(run)[-1]) and all(
            one.name in latest and self.is_done(latest[one.name])
            for one in group.tasks
            if not _hook(one)
        )

    def has_finished(self, id_: str) -> bool:
        """Say whether a batch allocation's leader task, or else all its main tasks, succeeded."""
        specs, runs = self._groups[id_][-1].tasks, self.runs(id_)
        needed = [x for x in specs if x.leader] or [x for x in specs if not _hook(x)]
        done = {one.task for one in runs if self.is_done(one)}
        # If a stop signal was not recorded, a later exit with 0 looks exactly like a success.
        unrecorded = self._unrecorded.intersection(runs)
        done |= {one.task for one in unrecorded if one.exit and not one.exit.code}
        return all(one.name in done for one in needed)

    def _check_health(self, allocation: Allocation) -> None:
        """Check that the tasks had run for `min_healthy_time` when they were declared healthy.

        The check uses the time of the agent's verdict, because its report may arrive much later.
        """
        status, group = allocation.deployment_status, self._groups[allocation.id][-1]
        assert status is not None
        block = group.migrate or group.update
        assert block is not None
        runs, healthy_s = self.runs(allocation.id), block.min_healthy_time / 1e9

        def is_up(spec: Task, at_s: float) -> bool:
            return _hook(spec) == POSTSTOP or any(
                one.started_s <= at_s - healthy_s + GRAIN_S
                and (one.seen_s >= at_s - GRAIN_S or self.is_done(one))
                for one in runs
                if one.task == spec.name
            )

        self._judge.count("healthy verdicts judged")
        ends_s = [at_s for at_s, _ in self._offsets_ns[1:]] + [self._now_s()]
        for (from_s, offset_ns), to_s in zip(self._offsets_ns, ends_s, strict=True):
            at_s = (status.timestamp.ns - START_NS - offset_ns) / 1e9
            if from_s - GRAIN_S <= at_s <= to_s + GRAIN_S and all(
                is_up(one, at_s) for one in group.tasks
            ):
                return
        self.blame(HEALTHY, f"{allocation.id[:8]} has not run for its min_healthy_time")

    # At rest

    def unfinished(self) -> Iterator[Violation]:
        """Yield the violations that remain on this machine, now that the faults are over."""
        name = self.machine.name
        for text in self._differences():
            yield Violation(ASSIGNED, f"{name}: {text}")
        if (node := self.node()) and hold_of(node, SHUTDOWN):
            yield Violation(ORDERLY, f"{name}: the hold of a shutdown stays")
        for key, run in self._ended.items():
            if key[0] in self._allocations and not _has_exit(self._told(key), run):
                yield Violation(
                    ENDED, f"{name}: the exit of {_named(key)} has not arrived"
                )

    def _differences(self) -> Iterator[str]:
        node, machine = self.node(), self.machine
        if self._up_since_s == math.inf or self._is_told_to_stop:
            yield "no agent runs"
        if node is None or node.status is not NodeStatus.READY:
            yield f"the node is {node.status if node else 'unknown'}"
        tasks: set[Key] = set()
        services: set[Key] = set()
        for id_, one in self._allocations.items():
            if one.is_client_terminal:
                continue
            if (
                one.is_terminal
                or one.job_type.runs_to_completion
                or one.client_status != RUNNING
            ):
                yield f"{id_[:8]} is {one.client_status}, and is to {one.desired_status}"
                continue
            group = self._groups[id_][-1]
            lasting = [x for x in group.tasks if _is_sidecar(x) or not _hook(x)]
            tasks.update((id_, x.name) for x in lasting)
            services.update((id_, x.name) for x in lasting if x.services)
            services.update([(id_, GROUP)] if group.services else ())
            status = one.deployment_status
            if one.deployment_id and (status is None or status.healthy is None):
                yield f"{id_[:8]} has no verdict on its health"
        for key in sorted(tasks ^ {one.key for one in machine.alive()}):
            yield f"{_named(key)} {'does not run' if key in tasks else 'runs'}"
        for key in sorted(tasks):
            if (told := self._told(key)) is None or told.state != RUNNING:
                yield f"{_named(key)} is not reported as running"
        for key in sorted(services ^ self._listed):
            yield f"{_named(key)} is {'not ' * (key in services)}listed"
        for key in sorted(machine.driver.kept.keys() - tasks):
            yield f"the remains of {_named(key)} stay"

    # Tasks and their runs

    def runs(self, id_: str) -> list[SimulatedRun]:
        return [one for one in self.machine.runs if one.allocation_id == id_]

    def _versions(self, run: SimulatedRun) -> list[Task]:
        groups = self._groups[run.allocation_id]
        return [one for group in groups for one in group.tasks if one.name == run.task]

    def is_done(self, run: SimulatedRun) -> bool:
        """Say whether a process has exited by itself with 0, and its task is meant to end."""
        spec = self._versions(run)[-1]
        may_end = bool(_hook(spec) or run.assignment.is_batch) and not _is_sidecar(spec)
        return (
            may_end
            and run.cause == "task"
            and run.exit is not None
            and not run.exit.code
        )

    def stop_s(self, id_: str) -> float:
        """Return the longest time that the delays and timeouts of a stop can take."""
        return (
            max(
                (group.shutdown_delay or 0)
                + sum(x.shutdown_delay + x.kill_timeout for x in group.tasks)
                for group in self._groups[id_]
            )
            / 1e9
        )


def _named(key: Key) -> str:
    return f"{key[0][:8]}/{key[1]}"


def _hook(spec: Task) -> str:
    return spec.lifecycle.hook if spec.lifecycle else ""


def _is_sidecar(spec: Task) -> bool:
    return spec.lifecycle is not None and spec.lifecycle.sidecar


def _is_healthy(allocation: Allocation | None) -> bool:
    status = allocation.deployment_status if allocation else None
    return bool(status and status.healthy)


def _has_exit(told: TaskState | None, run: SimulatedRun) -> bool:
    assert run.exit is not None
    events = (told.events if told else None) or ()
    exits = [(one.time, one.exit_code) for one in events if one.type == TERMINATED]
    is_pushed_out = len(events) == TASK_EVENTS_MAX and not exits
    return is_pushed_out or (run.exit.at_ns, run.exit.code) in exits
