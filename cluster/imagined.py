"""Synthetic histories of a perfect server, drawn from a seed, to test the checkers.

The checkers must accept these histories, and reject them once a test has corrupted
them. Calls overlap as real ones do: each takes effect between its call and its return,
and some answers are lost.
"""

import heapq
import random
from collections.abc import Iterator
from typing import Final, NamedTuple

from msgspec.structs import replace

from cluster.checkers.node_model import STEPS
from cluster.history import (
    ABSENT,
    ALL_NODES,
    Answer,
    Change,
    Entry,
    History,
    Operation,
    Run,
    Verb,
    list_state,
    node_mark,
)

VERBS: Final = {
    Verb.READ: 40,
    Verb.REGISTER: 10,
    Verb.READY: 8,
    Verb.DOWN: 5,
    Verb.EVENT: 8,
    Verb.OPEN: 8,
    Verb.CLOSE: 8,
    Verb.DRAIN: 5,
    Verb.UNDRAIN: 3,
    Verb.CANCEL_DRAIN: 2,
    Verb.PURGE: 3,
}
LATENCY_NS: Final = 2_000_000
"""The mean time from a call to its effect, and from there to its return."""


class Drawn(NamedTuple):
    """The parameters of a synthetic history; each node has `clients_per_node` clients."""

    operation_count: int
    node_count: int = 10
    clients_per_node: int = 3
    unknown_share: float = 0.05
    drain_end_share: float = 0.0
    """The probability that a node's drain ends by itself after a write to that node."""


def draw_history(seed: int, drawn: Drawn) -> History:
    """Return a history without any violation; the same seed gives the same history."""
    rng = random.Random(seed)  # noqa: S311  no secret
    run = Run(engine="imagined", seed=seed, servers=("server1",))
    history = History(run=run, entries=[Entry(index=1, term=1)])
    server, numbers = (
        _PerfectServer(history.entries),
        iter(range(drawn.operation_count)),
    )

    def latency_ns() -> int:
        return 1 + int(rng.expovariate(1 / LATENCY_NS))

    def live(client: int) -> Iterator[int]:
        """Run one client, yielding the times at which it continues."""
        now = client
        for number in numbers:
            (verb,) = rng.choices(list(VERBS), list(VERBS.values()))
            is_list = verb is Verb.READ and rng.random() < 0.1
            asked = Operation(
                op=f"op{number}",
                client=f"c{client}",
                verb=verb,
                node=ALL_NODES if is_list else f"n{client // drawn.clients_per_node}",
                called_ns=now,
                server="server1",
            )
            yield (now := now + latency_ns())
            told = server.answer(asked)
            if verb is not Verb.READ and rng.random() < drawn.drain_end_share:
                server.end_drain(asked.node)
            now += latency_ns()
            is_lost = rng.random() < drawn.unknown_share
            yield now
            history.operations.append(
                asked if is_lost else replace(told, returned_ns=now)
            )
            now += 1

    # Merging resumes the client whose time comes first.
    for _ in heapq.merge(*map(live, range(drawn.node_count * drawn.clients_per_node))):
        pass
    return history


class _PerfectServer:
    """Applies each operation to the node model at once, and appends it to a log."""

    def __init__(self, log: list[Entry]) -> None:
        self._log = log
        self._nodes: dict[str, tuple[str, int]] = {}
        self._table_index = 1

    def answer(self, asked: Operation) -> Operation:
        if asked.verb is not Verb.READ:
            answer, index = self._apply(asked.op, Change(asked.verb, asked.node))
            return replace(asked, answer=answer, index=index)
        seen, modified_at = self._nodes.get(asked.node, (ABSENT, 0))
        index = self._table_index if seen == ABSENT else modified_at
        if asked.node == ALL_NODES:
            marks = (node_mark(node, *at) for node, at in self._nodes.items())
            seen = list_state(sum(marks))
        return replace(asked, answer=Answer.DONE, index=index, seen=seen)

    def end_drain(self, node: str) -> None:
        state, _ = self._nodes.get(node, (ABSENT, 0))
        if state.endswith("draining"):
            self._apply("", Change(Verb.END_DRAIN, node))

    def _apply(self, op: str, change: Change) -> tuple[Answer, int]:
        index = len(self._log) + 1
        self._log.append(Entry(index=index, term=1, op=op, changes=(change,)))
        state, _ = self._nodes.get(change.node, (ABSENT, 0))
        after, answer, is_change = STEPS[change.verb][state]
        if is_change:
            self._nodes[change.node], self._table_index = (after, index), index
        return answer, index if is_change else 0
