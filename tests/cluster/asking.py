"""Runs the lab's workload on a test's cluster, and checks the answers against the servers' log."""

import asyncio
import time
from contextlib import asynccontextmanager

from cluster.checkers.everything import check_history
from cluster.checkers.logs import read_logs
from cluster.checkers.verdicts import Result
from cluster.history import Answer, Fault, History, Operation, Verb
from cluster.real.sender import HttpSender
from cluster.workload.clients import Clients
from cluster.workload.operations import Workload
from tests.waiting import soon

WRITES_BETWEEN = 40
WORKLOAD = Workload(clients=9, operations_per_s=150, nodes=27, watchers=3)


class Asking:
    """The workload's clients, and the history of their requests and answers so far."""

    def __init__(self, cluster):
        # Anything that the test does may delay answers, so all of it counts as one fault.
        self.history = History(faults=[Fault(kind="test", began_ns=0)])
        self.write_count = 0
        began_ns = time.monotonic_ns()
        self.clients = Clients(
            HttpSender(cluster.session, {one.name: one.url for one in cluster.servers}),
            [files.name for files in cluster.servers],
            note=self._note,
            now=lambda: time.monotonic_ns() - began_ns,
        )

    def _note(self, told):
        self.history.add(told)
        is_write = isinstance(told, Operation) and told.verb is not Verb.READ
        self.write_count += is_write and told.answer is Answer.DONE

    async def go_on(self):
        """Wait until `WRITES_BETWEEN` more writes are acknowledged, which shows progress."""
        goal = self.write_count + WRITES_BETWEEN
        await soon(lambda: self.write_count >= goal)


@asynccontextmanager
async def asking(cluster):
    """Run the workload during the block; then check that all servers agree, and kill them.

    Every answer that a client got must agree with the servers' log.
    """
    asked, done = Asking(cluster), asyncio.Event()
    async with asyncio.TaskGroup() as group:
        group.create_task(asked.clients.run(WORKLOAD, done, seed=1))
        yield asked
        done.set()
    await cluster.agreed_nodes()
    cluster.destroy()
    asked.history.entries = read_logs([files.data_dir for files in cluster.servers])
    wrong = [
        str(one)
        for one in check_history(asked.history)
        if one.result is Result.VIOLATED
    ]
    assert wrong == []
