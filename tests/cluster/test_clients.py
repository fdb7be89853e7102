"""Tests how the lab's clients watch nodes, and that they record no outcome as more
certain than it is.
"""

import asyncio
import itertools

import pytest

from cluster.history import Answer, History, Verb
from cluster.workload.clients import Clients, Reply, Request
from cluster.workload.operations import Workload
from nodestate.testing.simulated import loop


class Scripted:
    """Servers that give these answers, in turn."""

    def __init__(self, *answers: str) -> None:
        self.answers = itertools.cycle(answers)
        self.history = History()
        now = itertools.count(1).__next__
        self.clients = Clients(self, "abc", note=self.history.add, now=now)

    def node_id(self, node: str) -> str:
        return node

    async def send(self, server: str, request: Request) -> Reply:
        await asyncio.sleep(request.wait_ms / 1000)
        return Reply(Answer(next(self.answers)))


@pytest.mark.parametrize(
    ("verb", "answers", "noted", "attempts"),
    [
        (Verb.CLOSE, "done", "done", 1),
        (Verb.CLOSE, "failed", "failed", 3),
        (Verb.CLOSE, "unknown failed failed", "unknown", 3),
        (Verb.CLOSE, "unknown absent", "absent", 2),
        (Verb.EVENT, "unknown absent", "unknown", 2),
        (Verb.DOWN, "unknown done", "unknown", 1),
    ],
)
def test_all_attempts_of_a_write_are_one_operation(verb, answers, noted, attempts):
    servers = Scripted(*answers.split())

    loop.run(servers.clients.ask(Request("op1", verb, "n1"), "abc"))

    (operation,) = servers.history.operations
    assert (operation.answer, operation.attempts) == (noted, attempts)


def test_watchers_come_in_pairs_on_one_node_and_server_with_different_waits():
    servers = Scripted("done")

    async def watch() -> None:
        stop = asyncio.Event()
        asyncio.get_running_loop().call_later(3, stop.set)
        await servers.clients.run(
            Workload(clients=0, nodes=9, watchers=6), stop, seed=1
        )

    loop.run(watch())

    waits = {}
    for one in servers.history.watches:
        waits.setdefault((one.server, one.node), set()).add(one.wait_ms)
    assert [len(one) for one in waits.values()] == [2, 2, 2]
