"""The cluster in which stories are played: tiny, cheap to copy, and aware of what really runs."""

from copy import copy
from enum import Enum, auto
from functools import cache

from msgspec.structs import replace

from nodestate.fsm import machine
from nodestate.jobspec.defaults import complete_job
from nodestate.model.allocation import DeploymentStatus, TaskEvent, TaskState
from nodestate.model.command import EndHolds, UpdateEvaluations
from nodestate.model.holds import SHUTDOWN
from nodestate.model.job import JobKey
from nodestate.model.node import DrainStrategy, NodeStatus
from nodestate.model.text import NO_TIME, Timestamp
from nodestate.planning.disks import disk_holders
from nodestate.planning.drain_progress import view_drain
from nodestate.planning.drains import WaitingDrains
from nodestate.planning.fleet import FleetCache
from nodestate.planning.preview import private_copy
from nodestate.planning.receivers import Receivers
from nodestate.planning.roster import Rosters
from nodestate.planning.scheduling import Scheduling
from tests.build import NOMADS_AGENT, OWN_AGENT
from tests.planning.clusters import JOB, roomy
from tests.planning.doubting import Doubting
from tests.planning.rolling import home
from tests.planning.works import SECOND_NS
from tests.steps import finish

NODE_NAMES = "ABC"
SYSTEM_JOB = JobKey(("default", "system"))
TASK_MHZ = 100
SYSTEM_MHZ = 20
STOP_ON_CLIENT_AFTER_NS = 20 * SECOND_NS
KILL_TIMEOUT_NS = 5 * SECOND_NS
STARTED = Timestamp(1)
COPY_NS = 10 * SECOND_NS
DISK_SILENCE_NS = 120 * SECOND_NS
"""How long a replacement waits for the disk of a silent node."""


class Task(Enum):
    """What has become of a task that was started, whatever the servers believe."""

    RUNS = auto()
    FINISHED = auto()
    FAILED = auto()
    KILLED = auto()
    AWAITS_BOOT = auto()


class Machine(Enum):
    UP = auto()
    STOPPING = auto()
    """Its agent drains the node, and then shuts down."""
    LEAVING = auto()
    """Its agent drains the node, hands its disks over, and then shuts down for good."""
    SILENT = auto()
    SHUT_DOWN = auto()
    SCRAPPED = auto()
    PURGED = auto()


HEARD = {Machine.UP, Machine.STOPPING, Machine.LEAVING}


class World(Doubting):
    """A scene's cluster, with the true state of its machines and tasks beside the servers' view.

    At the start, the first node gets the lowest instance numbers, as far as it has room.
    """

    def __init__(self, scene, referee):
        super().__init__()
        self.scene = scene
        self.referee = referee
        self.machines = []
        self.unheard_since_ns = {}
        self.tasks = {}
        self.copies = {}
        """By allocation, when the copy of its disk will be whole."""
        self.fails_next_start = False
        self.submit(count=scene.count, revision=0, priority=50)
        if scene.has_system_job:
            self.register(_system_job())
        for number, room in enumerate(scene.rooms):
            self.machines.append(Machine.UP)
            node = roomy(number, room * TASK_MHZ + SYSTEM_MHZ)
            if scene.migrates:
                is_nomads = number == scene.nomads_node
                node = replace(
                    node, attributes=NOMADS_AGENT if is_nomads else OWN_AGENT
                )
            self.add(node).rest()

    def fork(self):
        fork = copy(self)
        fork.state = private_copy(self.state)
        fork.referee = self.referee.fork()
        fork.machines = self.machines.copy()
        fork.unheard_since_ns = self.unheard_since_ns.copy()
        fork.tasks = self.tasks.copy()
        fork.copies = self.copies.copy()
        fork.seen = self.seen.copy()
        fork.waiting_drains = WaitingDrains()
        return fork

    def submit(self, *, count=None, revision=None, priority=None):
        """Register the job, keeping the values not given. A new revision changes the task."""
        count = self.count if count is None else count
        revision = revision_of(self.job) if revision is None else revision
        self.register(_job(self.scene, count, revision, priority or self.job.priority))

    # Reading the state

    @property
    def count(self):
        return self.job.task_groups[0].count

    def all_allocations(self):
        """Return the allocations of both jobs by name, and then the oldest first."""
        found = self.state.allocations.values()
        return sorted(found, key=lambda one: (one.name, one.create_index, home(one)))

    def allocations(self, key=JOB):
        return [one for one in self.all_allocations() if one.job_id == key[1]]

    def running(self, key=JOB):
        return [x for x in self.allocations(key) if self.tasks.get(x.id) is Task.RUNS]

    def copying(self):
        return [one for one in self.allocations() if one.id in self.copies]

    def lending(self):
        """Return the ended allocations that have an instance's latest data in a `migrate` disk."""
        if not self.scene.migrates:
            return []
        ids = {id_ for ids in self.referee.instances.values() for id_ in ids}
        return [x for x in self.allocations() if x.id in ids and x.is_terminal]

    def is_heard(self, allocation):
        return self.machines[home(allocation)] in HEARD

    def unheard_ns(self, number):
        if self.machines[number] in HEARD:
            return 0
        return self.now_ns - self.unheard_since_ns[number]

    def node(self, number):
        return self.state.nodes.get(self.key(number))

    def is_drained_by_operator(self, number):
        node = self.node(number)
        if node is None or not node.drain:
            return False
        return not node.holds or any(
            x.drain and x.owner != SHUTDOWN for x in node.holds
        )

    def can_copy(self, number, other_number):
        return self.scene.nomads_node not in {number, other_number}

    # The leader

    def apply(self, command):
        self.index += 1
        applied = machine.apply(self.state, self.index, command)
        self.referee.see_entry(self, command, applied.events)
        return applied.outcome

    def evaluate(self, evaluation, before_commit=None):
        scheduling = new_scheduling(evaluation)
        while scheduling.is_open:
            command = self.plan(scheduling, evaluation)
            is_stale = before_commit is not None
            if is_stale:
                before_commit()
                before_commit = None
                if self.state.evaluations[evaluation.id].is_terminal:
                    return None  # the state machine refuses the plan of a cancelled evaluation
            if command is not None:
                scheduling.take(self.accept(command).plan)
                self.referee.see_plan(self, command.plan, is_stale=is_stale)
            if is_stale:
                self.obey()  # or the next plan would hide the harm of the stale one
        result = scheduling.end(self.state, self.now_ns)
        if changes := result.changes:
            self.apply(
                UpdateEvaluations(at_ns=self.now_ns, changes=changes, is_atomic=True)
            )
        return result

    def plan(self, scheduling, evaluation):
        roster = Rosters().take(self.state, evaluation.job_key)
        return finish(scheduling.plan(self.state, self.index, self.now_ns, roster))

    def move(self):
        return super().move() if self.state.draining_keys else self.watch()

    def rest(self, *, rounds_max=50):
        for _ in range(rounds_max):
            before = self.lead().index
            if self.obey().index == before and not self._end_shutdowns():
                self.referee.see_rest(self)
                return self
        raise AssertionError("leader and agents never come to rest")

    def next_timer_ns(self):
        """Return when the leader or an agent next acts by itself; `None` if never."""
        timers = [one.wait_until.ns for one in self.evaluations("pending")]
        timers += self.copies.values()
        for number, node in enumerate(map(self.node, range(len(self.machines)))):
            if node is None:
                continue
            timers += (hold.until.ns for hold in node.holds or ())
            if node.drain_strategy:
                timers.append(node.drain_strategy.force_deadline.ns)
            if node.doubted_until:
                timers.append(node.doubted_until.ns)
            if self.scene.migrates and self.machines[number] not in HEARD:
                timers.append(self.unheard_since_ns[number] + DISK_SILENCE_NS)
        return min((one for one in timers if one > self.now_ns), default=None)

    def pass_until(self, due_ns):
        """Advance the time to a timer, and end the holds and doubts whose time is over."""
        self.now_ns = max(self.now_ns, due_ns)
        self._stop_cut_off_tasks()
        for number, node in enumerate(map(self.node, range(len(self.machines)))):
            if node and any(0 < x.until.ns <= self.now_ns for x in node.holds or ()):
                self.do(EndHolds, keys=(self.key(number),))
            if node and node.doubted_until and node.doubted_until.ns <= self.now_ns:
                self.outlast_doubt(number)

    def pass_time(self, seconds):
        """Advance the time, and come to rest at each timer on the way, but not at the end."""
        end_ns = self.now_ns + seconds * SECOND_NS
        while self.now_ns < end_ns:
            self.rest()
            self.pass_until(min(end_ns, self.next_timer_ns() or end_ns))
        return self

    # The agents

    def go_unheard(self, number, how):
        if self.machines[number] in HEARD:
            self.unheard_since_ns[number] = self.now_ns
        self.machines[number] = how

    def switch_off(self, number, how, task):
        self.go_unheard(number, how)
        for one in self.on(number):
            if self.tasks.get(one.id) is Task.RUNS:
                self.tasks[one.id] = task

    def go_down(self, number):
        is_for_good = self.machines[number] is Machine.LEAVING
        how = Machine.SCRAPPED if is_for_good else Machine.SHUT_DOWN
        self.switch_off(number, how, Task.AWAITS_BOOT)
        self.set_status(number, NodeStatus.DOWN)

    def _end_shutdowns(self):
        """Let an agent that drains its node go down, unless it hands a disk over; say if one did."""
        for number, how in enumerate(self.machines):
            if how in {Machine.STOPPING, Machine.LEAVING} and not self._must_stay(
                number
            ):
                self.referee.see_shutdown(self, number)
                self.go_down(number)
                return True
        return False

    def _must_stay(self, number):
        key = self.key(number)
        disks = finish(Receivers(self.state, FleetCache()).judge(key))
        view = view_drain(self.state, key, self.now_ns, DrainStrategy(), disks)
        return view.is_handing_over(
            is_for_good=self.machines[number] is Machine.LEAVING
        )

    def obey(self):
        """Start, stop and report tasks, as the agents that reach a server would.

        Tasks start before others stop, so that only an explicit wait keeps two copies apart.
        """
        heard = list(filter(self.is_heard, self.all_allocations()))
        copies, self.copies = self.copies, {}
        for one in filter(self._may_start, heard):
            self._start(one, copies.get(one.id))
        for one in heard:
            if one.is_server_terminal and self.tasks.get(one.id) is Task.RUNS:
                self.tasks[one.id] = Task.KILLED
            self.tell(one)
        return self

    def _start(self, one, copied_at_ns):
        """Start the task, once it has its predecessor's disk or that disk cannot come."""
        source = None
        if self.scene.migrates and one.job_key == JOB and one.id not in self.tasks:
            source = self._source_of(one)
        if source and home(source) != home(one):
            if not self.is_heard(source) or self.tasks.get(source.id) is Task.RUNS:
                return
            copied_at_ns = copied_at_ns or self.now_ns + COPY_NS
            if self.now_ns < copied_at_ns:
                self.copies[one.id] = copied_at_ns
                return
        self.referee.see_start(self, one, source)
        self.tasks[one.id] = Task.FAILED if self.fails_next_start else Task.RUNS
        self.fails_next_start = False

    def _source_of(self, one):
        """Return the allocation whose disk the servers would pass on, if its data can come."""
        holders = disk_holders(self.state, one)
        if not holders:
            return None
        number = home(holders[-1])
        can_come = number == home(one) or (
            self.can_copy(number, home(one))
            and self.machines[number] is not Machine.PURGED
            and self.unheard_ns(number) < DISK_SILENCE_NS
        )
        return holders[-1] if can_come else None

    def fail_copy(self, id_):
        del self.copies[id_]
        event = TaskEvent(type="Setup Failure", exit_code=1)
        self._report_end(self.state.allocations[id_], event)

    def _stop_cut_off_tasks(self):
        """Kill the tasks that `stop_on_client_after` ends, after their whole `kill_timeout`."""
        if not self.scene.stops_when_cut_off:
            return
        for one in self.running():
            if self.unheard_ns(home(one)) >= STOP_ON_CLIENT_AFTER_NS + KILL_TIMEOUT_NS:
                self.tasks[one.id] = Task.KILLED

    def _may_start(self, one):
        if one.is_terminal or self.tasks.get(one.id) not in {None, Task.AWAITS_BOOT}:
            return False
        previous = self.state.allocations.get(one.previous_allocation)
        if (
            previous
            and home(previous) == home(one)
            and self.tasks.get(previous.id) is Task.RUNS
        ):
            return False  # an agent itself waits for a predecessor that it runs
        wait = one.waits_for
        return not wait or (
            wait.limit is not None and one.modify_time + wait.limit <= self.now_ns
        )

    def tell(self, one):
        """Report what the servers do not know yet, if the agent reaches them."""
        if not self.is_heard(one) or one.client_status in {"complete", "failed"}:
            return
        task = self.tasks.get(one.id)
        is_batch = one.job_type.runs_to_completion
        if task is Task.RUNS:
            if one.client_status != "running" or not (one.is_healthy or is_batch):
                state = TaskState(
                    state="running",
                    started_at=STARTED,
                    events=(TaskEvent(type="Started"),),
                )
                self.report(
                    one,
                    client_status="running",
                    deployment_status=None
                    if is_batch
                    else DeploymentStatus(healthy=True),
                    task_states={"app": state},
                )
        elif task in {Task.FINISHED, Task.FAILED}:
            self._report_end(
                one, TaskEvent(type="Terminated", exit_code=int(task is Task.FAILED))
            )
        elif task is Task.KILLED or one.is_server_terminal:
            self._report_end(one, TaskEvent(type="Killed"))
        elif one.client_status == "unknown":
            self.report(one, client_status="pending")

    def report_task_end(self, one):
        """Report that the task has finished or was killed, but that the allocation still runs."""
        kind = "Terminated" if self.tasks[one.id] is Task.FINISHED else "Killed"
        self._report_end(one, TaskEvent(type=kind), "running")

    def _report_end(self, one, event, status="complete"):
        has_failed = event.exit_code != 0
        state = TaskState(
            state="dead",
            failed=has_failed,
            started_at=STARTED if one.id in self.tasks else NO_TIME,
            finished_at=Timestamp(self.now_ns),
            events=(event,),
        )
        status = "failed" if has_failed else status
        is_judged = has_failed and self.scene.has_update and not one.is_healthy
        self.report(
            one,
            client_status=status,
            deployment_status=DeploymentStatus(healthy=False) if is_judged else None,
            task_states={"app": state},
        )


def new_scheduling(evaluation):
    """Return a `Scheduling` that takes the first of equal nodes, whatever the evaluation's id."""
    return Scheduling(evaluation, FleetCache(node_order=lambda items, _: iter(items)))


def revision_of(job):
    return int(job.task_groups[0].tasks[0].env["REVISION"])


def is_canary(allocation):
    return bool(allocation.deployment_status and allocation.deployment_status.canary)


def is_known_as_dead(allocation):
    """Say whether the servers have heard of the task's end."""
    return any(one.state == "dead" for one in (allocation.task_states or {}).values())


def label(allocation):
    kind = "the canary " if is_canary(allocation) else ""
    if allocation.job_key == SYSTEM_JOB:
        kind = "the system job "
    return f"{kind}[{allocation.index}] on {NODE_NAMES[home(allocation)]}"


@cache
def _job(scene, count, revision, priority):
    task = {
        "Name": "app",
        "Driver": "exec",
        "Env": {"REVISION": str(revision)},
        "Resources": {"CPU": TASK_MHZ},
    }
    group = {
        "Name": "g",
        "Count": count,
        "Tasks": [task],
        "EphemeralDisk": {"Sticky": scene.is_sticky, "Migrate": scene.migrates},
        "ReschedulePolicy": {
            "Attempts": 0,
            "Unlimited": scene.has_attempts,
            "Delay": 30 * SECOND_NS,
            "DelayFunction": "constant",
        },
    }
    if scene.has_canary or scene.has_update:
        group["Update"] = {"Canary": int(scene.has_canary)}
    if scene.is_apart:
        spread = {"LTarget": "${node.unique.name}", "Operand": "distinct_property"}
        group["Constraints"] = [spread]
    if scene.may_disconnect:
        group["MaxClientDisconnect"] = 1800 * SECOND_NS
    if scene.stops_when_cut_off:
        group["Disconnect"] = {"StopOnClientAfter": STOP_ON_CLIENT_AFTER_NS}
    kind = "batch" if scene.is_batch else "service"
    return complete_job(
        {"ID": "job", "Type": kind, "Priority": priority, "TaskGroups": [group]}
    )


def _system_job():
    task = {"Name": "app", "Driver": "exec", "Resources": {"CPU": SYSTEM_MHZ}}
    group = {"Name": "g", "Tasks": [task]}
    return complete_job({"ID": SYSTEM_JOB[1], "Type": "system", "TaskGroups": [group]})
