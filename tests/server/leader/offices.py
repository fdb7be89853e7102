"""Runs a leader's scheduler with two workers, on a fake replica."""

import asyncio

from nodestate.fsm.state import State
from nodestate.model.evaluation import Evaluation
from nodestate.server.leader.broker import rank_of
from nodestate.server.leader.scheduler import Scheduler, SchedulerMetrics
from tests.build import new_state
from tests.fakes import FakeMetrics, settle
from tests.server.leader.worlds import Clients

ROUNDS = 20
_NEVER_RESTORED = new_state()


def rank(evaluation):
    return rank_of(_NEVER_RESTORED, evaluation)


class Office(Clients):
    """A leader's real scheduler, with the clients that write to the same fake log."""

    def __init__(self, world):
        super().__init__(world)
        self.metrics = SchedulerMetrics(FakeMetrics())
        self.tasks = []
        self.scheduler = None

    def start(self):
        """Start a new scheduler, which keeps nothing of an earlier one, as in a new term."""
        self.scheduler = Scheduler(self.world.term(), self.metrics)
        works = [self.scheduler.run(), self.scheduler.work(), self.scheduler.work()]
        self.tasks = [asyncio.create_task(work) for work in works]

    async def stop(self):
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)
        for task in self.tasks:
            assert task.cancelled(), task

    async def run(self, seconds=0):
        """Run all that can run without time passing, and then step the clock by `seconds`."""
        for _ in range(ROUNDS):
            await settle()
        if seconds:
            await self.step(seconds)
            for _ in range(ROUNDS):
                await settle()

    def put(self, id_, **fields):
        """Put an evaluation into the state, as if an entry had made it."""
        self.world.replica._index += 1
        index = self.world.replica.applied_index()
        known = {
            "id": id_,
            "job_id": "job",
            "create_index": index,
            "modify_index": index,
        }
        self.state.put(State.evaluations, Evaluation(**(known | fields)))
        self.evaluate_nothing()

    def evaluate_nothing(self):
        """Wake the watchers of the evaluations, without changing any."""
        self.world.replica.watch.wake([("evaluations",)])

    def statuses(self):
        return [one.status for one in self.evaluations()]

    def only(self, status):
        (found,) = self.evaluations(status)
        return found
