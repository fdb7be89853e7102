"""The cluster in which stories are played: tiny, cheap to copy, and aware of what really runs."""

from copy import copy
from enum import Enum, auto
from functools import cache

from nodestate.fsm import machine
from nodestate.jobspec.defaults import complete_job
from nodestate.model.allocation import DeploymentStatus, TaskEvent, TaskState
from nodestate.model.command import EndHolds, UpdateEvaluations
from nodestate.model.text import Timestamp
from nodestate.planning.drains import WaitingDrains
from nodestate.planning.fleet import FleetCache
from nodestate.planning.preview import private_copy
from nodestate.planning.roster import Rosters
from nodestate.planning.scheduling import Scheduling
from tests.planning.clusters import roomy
from tests.planning.doubting import Doubting
from tests.planning.rolling import home
from tests.planning.works import SECOND_NS
from tests.steps import finish

NODE_NAMES = "ABC"
TASK_MHZ = 100
STOP_ON_CLIENT_AFTER_NS = 20 * SECOND_NS
KILL_TIMEOUT_NS = 5 * SECOND_NS


class Task(Enum):
    """What has become of a task that was started, whatever the servers believe."""

    RUNS = auto()
    FINISHED = auto()
    FAILED = auto()
    KILLED = auto()
    AWAITS_BOOT = auto()


class Machine(Enum):
    UP = auto()
    SILENT = auto()
    SHUT_DOWN = auto()
    PURGED = auto()


class World(Doubting):
    """A scene's cluster, with the true state of its machines and tasks beside the servers' view.

    At the start, the first node gets the lowest instance numbers, as far as it has room.
    """

    def __init__(self, scene, referee):
        super().__init__()
        self.scene = scene
        self.referee = referee
        self.machines = []
        self.silent_since_ns = {}
        self.tasks = {}
        self.submit(count=scene.count, revision=0, priority=50)
        for number, room in enumerate(scene.rooms):
            self.machines.append(Machine.UP)
            self.add(roomy(number, room * TASK_MHZ)).rest()

    def fork(self):
        fork = copy(self)
        fork.state = private_copy(self.state)
        fork.referee = self.referee.fork()
        fork.machines = self.machines.copy()
        fork.silent_since_ns = self.silent_since_ns.copy()
        fork.tasks = self.tasks.copy()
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

    def allocations(self):
        """Return all allocations by number, and then the oldest first."""
        found = self.state.allocations.values()
        return sorted(found, key=lambda one: (one.name, one.create_index, home(one)))

    def running(self):
        return [x for x in self.allocations() if self.tasks.get(x.id) is Task.RUNS]

    def is_heard(self, allocation):
        return self.machines[home(allocation)] is Machine.UP

    def node(self, number):
        return self.state.nodes.get(self.key(number))

    # The leader

    def apply(self, command):
        self.index += 1
        return machine.apply(self.state, self.index, command).outcome

    def evaluate(self, evaluation, before_commit=None):
        scheduling = new_scheduling(evaluation)
        while scheduling.is_open:
            command = self.plan(scheduling, evaluation)
            is_stale = before_commit is not None
            if is_stale:
                before_commit()
                before_commit = None
            if command is not None:
                scheduling.take(self.accept(command).plan)
                self.referee.see_plan(self, command.plan, is_stale=is_stale)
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
            if self.obey().index == before:
                self.referee.see_rest(self)
                return self
        raise AssertionError("leader and agents never come to rest")

    def pass_time(self, seconds):
        """Advance the time, and come to rest at each timer on the way, but not at the end."""
        end_ns = self.now_ns + seconds * SECOND_NS
        while self.now_ns < end_ns:
            self.rest()
            holds = [
                (key, hold.until.ns)
                for key, node in self.state.nodes.items()
                for hold in node.holds or ()
            ]
            timers = [one.wait_until.ns for one in self.evaluations("pending")]
            timers += [until_ns for _, until_ns in holds]
            self.now_ns = min(one for one in (end_ns, *timers) if one > self.now_ns)
            if keys := tuple(key for key, until_ns in holds if until_ns == self.now_ns):
                self.do(EndHolds, keys=keys)
        return self

    # The agents

    def obey(self):
        """Start, stop and report tasks, as the agents that reach a server would.

        Tasks start before others stop, so that only an explicit wait keeps two copies apart.
        """
        self._stop_cut_off_tasks()
        heard = list(filter(self.is_heard, self.allocations()))
        for one in heard:
            if self._may_start(one):
                self.referee.see_start(self, one)
                self.tasks[one.id] = Task.RUNS
        for one in heard:
            if one.is_server_terminal and self.tasks.get(one.id) is Task.RUNS:
                self.tasks[one.id] = Task.KILLED
            self.tell(one)
        return self

    def _stop_cut_off_tasks(self):
        """Kill the tasks that `stop_on_client_after` ends, after their whole `kill_timeout`."""
        for one in self.running():
            if self.silence_ns(home(one)) >= STOP_ON_CLIENT_AFTER_NS + KILL_TIMEOUT_NS:
                self.tasks[one.id] = Task.KILLED

    def silence_ns(self, number):
        """Return how long a node has been silent; 0 unless the job has `stop_on_client_after`."""
        if self.scene.stops_when_cut_off and self.machines[number] is Machine.SILENT:
            return self.now_ns - self.silent_since_ns[number]
        return 0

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
        if task is Task.RUNS:
            if one.client_status != "running" or not (
                one.is_healthy or self.scene.is_batch
            ):
                status = None if self.scene.is_batch else DeploymentStatus(healthy=True)
                states = {
                    "app": TaskState(
                        state="running", events=(TaskEvent(type="Started"),)
                    )
                }
                self.report(
                    one,
                    client_status="running",
                    deployment_status=status,
                    task_states=states,
                )
        elif task in {Task.FINISHED, Task.FAILED}:
            self._report_end(
                one, TaskEvent(type="Terminated", exit_code=int(task is Task.FAILED))
            )
        elif task is Task.KILLED or one.is_server_terminal:
            self._report_end(one, TaskEvent(type="Killed"))

    def _report_end(self, one, event):
        has_failed = event.exit_code != 0
        state = TaskState(
            state="dead",
            failed=has_failed,
            finished_at=Timestamp(self.now_ns),
            events=(event,),
        )
        status = "failed" if has_failed else "complete"
        self.report(one, client_status=status, task_states={"app": state})


def new_scheduling(evaluation):
    """Return a `Scheduling` that takes the first of equal nodes, whatever the evaluation's id."""
    return Scheduling(evaluation, FleetCache(node_order=lambda items, _: iter(items)))


def revision_of(job):
    return int(job.task_groups[0].tasks[0].env["REVISION"])


def is_canary(allocation):
    return bool(allocation.deployment_status and allocation.deployment_status.canary)


def label(allocation):
    kind = "the canary " if is_canary(allocation) else ""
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
        "EphemeralDisk": {"Sticky": scene.is_sticky},
        "ReschedulePolicy": {
            "Attempts": 0,
            "Unlimited": scene.has_attempts,
            "Delay": 30 * SECOND_NS,
            "DelayFunction": "constant",
        },
    }
    if scene.has_canary:
        group["Update"] = {"Canary": 1}
    if scene.may_disconnect:
        group["MaxClientDisconnect"] = 1800 * SECOND_NS
    if scene.stops_when_cut_off:
        group["Disconnect"] = {"StopOnClientAfter": STOP_ON_CLIENT_AFTER_NS}
    kind = "batch" if scene.is_batch else "service"
    return complete_job(
        {"ID": "job", "Type": kind, "Priority": priority, "TaskGroups": [group]}
    )
