"""The lab's simulated agents and their tasks: one kind acts as our agent, one as Nomad's.

Nomad's agent is less forgiving than ours, and the servers have to make up for that:

- After a restart it fetches every listed allocation and reports on each, also finished ones.
- It sends all its updates in one call, and repeats that call for ever if it is refused.
- It reports only changes. A task that has ended stays ended, even if a snapshot restore brings its
  allocation back.
"""

from collections.abc import Callable
from functools import partial
from typing import Final, override

from msgspec.structs import replace

from nodestate.agents.agent import RETRY_S, NodeAgent
from nodestate.agents.assignments import Assignment, Listing
from nodestate.agents.fates import Behaviour, Span
from nodestate.agents.simulated import Phase, TaskMachine
from nodestate.model.allocation import UNKNOWN
from nodestate.model.job import TaskGroup
from nodestate.model.node import NodeStatus

MS: Final = 1_000_000
BEHAVIOUR: Final = Behaviour(
    start=Span(0, 200 * MS),
    run=Span(0, 4000 * MS),
    kill=Span(0, 1000 * MS),
    healthy_after_ns=100 * MS,
)
BROKEN_BEHAVIOUR: Final = replace(BEHAVIOUR, failure_rate=1.0, life=Span(0, 90 * MS))
"""The behaviour of a broken job: every task fails before it could be found healthy."""
BROKEN_COMMAND: Final = "/bin/false"
FINISHED_KEPT_MAX: Final = 5
"""How many finished allocations a `NomadAgent` keeps over a restart; Nomad keeps about 50."""


def is_broken(group: TaskGroup | None) -> bool:
    """Say whether the group belongs to a job version whose tasks always fail."""
    tasks = () if group is None else group.tasks
    return any(task.config == {"command": BROKEN_COMMAND} for task in tasks)


class Task(TaskMachine):
    """A simulated allocation that a scenario can end."""

    def __init__(
        self, assigned: Assignment, changed: Callable[[], None], seed: str, now_ns: int
    ) -> None:
        behaviour = BROKEN_BEHAVIOUR if is_broken(assigned.group) else BEHAVIOUR
        super().__init__(assigned, behaviour, seed, now_ns)
        self._changed = changed

    def fail(self, now_ns: int) -> bool:
        """Fail the task if it is running; skip system jobs, which are not rescheduled."""
        job = self.assignment.job
        if self.phase is not Phase.RUNNING or job is None or job.type == "system":
            return False
        self._fail(now_ns, self.assignment.task_names[0])
        self._revision += 1
        self._changed()
        return True

    def complete(self, now_ns: int) -> bool:
        """Stop a running service or system task, although the servers still want it."""
        if self.phase is not Phase.RUNNING or self.assignment.is_batch:
            return False
        self.stop(now_ns)
        self._changed()
        return True


class NomadTask(Task):
    """A simulated allocation that reports its status as Nomad's agent does.

    It reports only when its status changes, when the servers list it as `unknown` and still want it
    to run, or after its agent has restarted.
    """

    @override
    def see(self, assignment: Assignment, now_ns: int) -> None:
        if assignment.client_status == UNKNOWN and assignment.is_wanted:
            # The node has reconnected. Take only the index from the servers' copy.
            index = assignment.alloc_modify_index
            assignment = replace(
                self.assignment, client_status=UNKNOWN, alloc_modify_index=index
            )
        elif assignment.client_status == UNKNOWN:
            assignment = replace(assignment, client_status=self.client_status)
        super().see(assignment, now_ns)

    @override
    def _is_misjudged_by(self, assignment: Assignment) -> bool:
        return False

    def report_again(self) -> None:
        self._revision += 1


class Agent(NodeAgent):
    """Our simulated agent, which a scenario can restart."""

    task_class: type[Task] = Task

    def shut_down(self) -> None:
        """Lose what is only in memory; `come_back` starts the agent again."""
        self.fall_silent()
        self._index = 0
        self._forget_work()

    def _forget_work(self) -> None:
        self.machines, self._unsettled = {}, {}


class NomadAgent(Agent):
    """A simulated agent that behaves as Nomad's does.

    It keeps its running tasks and its most recently finished tasks over a restart.
    """

    task_class: type[Task] = NomadTask
    _is_restarted = False

    @override
    def _forget_work(self) -> None:
        self._is_restarted = True
        finished = [
            id_
            for id_, one in self.machines.items()
            if one.is_over and not one.is_unreported
        ]
        for id_ in finished[:-FINISHED_KEPT_MAX]:
            del self.machines[id_]
            self._unsettled.pop(id_, None)

    @override
    async def _communicate(self) -> None:
        if self._is_restarted:
            while not await self._succeeds(self.register(NodeStatus.INITIALIZING)):
                await self._servers.pause(RETRY_S)
            self._is_ready = True  # no rejoin: the first heartbeat reports `ready`
        await super()._communicate()

    @override
    def _reconcile(self, listing: Listing) -> None:
        super()._reconcile(listing)
        if self._is_restarted:
            self._is_restarted = False
            for one in self.machines.values():
                assert isinstance(one, NomadTask)
                one.report_again()

    @override
    async def _send_unreported(self) -> None:
        for machine in [one for one in self.machines.values() if one.has_service_news]:
            await self._send_services(machine)
        unreported = [one for one in self.machines.values() if one.is_unreported]
        if unreported and not self._is_restarted:
            await self._ask(partial(self._send, unreported))
