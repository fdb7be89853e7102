"""Runs the real agent in virtual time, on a simulated machine and against a fake cluster."""

import asyncio
import inspect
from functools import wraps

from cluster.simulation.machine import SimulatedMachine
from nodestate.agents.host.service import HostAgent
from nodestate.agents.links import HttpLink
from nodestate.testing.simulated.loop import run
from nodestate.testing.simulated.stand_ins import SimulatedClock
from tests.agents.assigned import ALLOCATION_ID, SECOND, assigned
from tests.agents.cluster import FakeClient, FakeCluster, unreachable
from tests.fakes import SequentialIds

TEST_S_MAX = 7200
"""The time limit of a test, in virtual time.

Heartbeats keep the loop busy, so a wait for something that never happens would not end otherwise.
"""
OTHER_ID = ALLOCATION_ID.replace("1", "9")
ONE_RESTART = {"Attempts": 1, "Interval": 600 * SECOND, "Delay": 1000, "Mode": "fail"}


def task(behaviour="", name="web", hook="", *, sidecar=False, **fields):
    """Return a task; `behaviour` has words of `cluster.simulation.machine.Behaviour`."""
    return {
        "Name": name,
        "Driver": "raw_exec",
        "Config": {"command": "program", "args": behaviour.split()},
        "Lifecycle": {"Hook": hook, "Sidecar": sidecar} if hook else None,
        **fields,
    }


def virtual(test):
    """Run an async test in virtual time. Its first argument is a `Node` with an agent."""

    async def main(arguments):
        node = Node()
        node.start()
        async with asyncio.timeout(TEST_S_MAX):
            await test(node, **arguments)
        assert not node.machine.loop.errors
        assert not (node.running.done() and node.running.exception())

    @wraps(test)
    def in_virtual_time(**arguments):
        run(main(arguments))

    _, *others = inspect.signature(test).parameters.values()
    in_virtual_time.__signature__ = inspect.Signature(others)
    del in_virtual_time.__wrapped__
    return in_virtual_time


class Node:
    def __init__(self):
        self.machine = SimulatedMachine()
        self.id = self.machine.node_id
        self.cluster = FakeCluster(SimulatedClock())
        self.client = FakeClient(self.cluster)
        self.options = {}

    def start(self, *, keeps_tasks=True, **parts):
        """Kill the agent, if there is one, and start another.

        `parts` replace the parts of the same names in the machine that the new agent gets.
        """
        machine = self.machine.for_agent(keeps_tasks=keeps_tasks)._replace(**parts)
        links, clock = [HttpLink(self.client)], self.machine.clock
        self.agent = HostAgent(
            links, machine, clock=clock, ids=SequentialIds(), **self.options
        )
        self.told_to_stop = asyncio.Event()
        self.running = self.machine.process.spawn(self.agent.run(self.told_to_stop))

    async def at(self, second):
        """Let the time pass until just after that second of the test."""
        await asyncio.sleep(second + 0.01 - self.machine.loop.time())

    def cut_off(self):
        self.client.error = unreachable()
        self.cluster.change()  # ends the blocking query

    def reconnect(self):
        self.client.error = None

    def add(self, kind, *tasks, id_=ALLOCATION_ID, fields=None, **group):
        group = {"Tasks": tasks, "RestartPolicy": ONE_RESTART, **group}
        self.cluster.add(self.id, id_, kind, group=group, **(fields or {}))

    def update(self, id_=ALLOCATION_ID, **fields):
        self.cluster.update(self.id, id_, **fields)

    def update_in_place(self, *tasks, **group):
        self.update(job=assigned(group={"Tasks": tasks, **group}).job)

    def stop(self):
        self.update(desired_status="stop")

    def forget(self):
        self.cluster.allocations.clear()
        self.cluster.change()

    @property
    def work(self):
        return self.agent.allocations[ALLOCATION_ID]

    @property
    def stored(self):
        return self.cluster.allocations[self.id][ALLOCATION_ID]

    def status(self, id_=ALLOCATION_ID):
        return self.cluster.status_of(self.id, id_)

    def events(self, name="web"):
        """Return the types of a task's events after `Received` and `Task Setup`."""
        types = (one.type for one in self.stored.task_states[name].events)
        return [one for one in types if one not in ("Received", "Task Setup")]

    def times(self, kind, name="web"):
        """Return the whole seconds of each `start`, `stop`, `kill` or `end` of a task."""
        trace = self.machine.trace
        return [
            int(x.at_s + 1e-6) for x in trace if (x.kind, x.run.task) == (kind, name)
        ]

    def listed(self):
        return sorted(one.service_name for one in self.cluster.instances.values())
