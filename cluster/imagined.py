"""Histories of clients of a server that makes no mistakes, drawn from a seed.

Checkers are tried on them: what is drawn here must hold, and what is then spoilt must be
found. Calls overlap as they do in life: each takes effect at some moment between its call
and its return, and of some the client never hears.
"""

import heapq
import random
from typing import Final, NamedTuple

import msgspec

from cluster.checkers.node_model import STEPS
from cluster.history import (
    ABSENT,
    ALL_NODES,
    NEVER,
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
    """What to draw: each node is used by `clients_per_node` clients of its own."""

    operation_count: int
    node_count: int = 10
    clients_per_node: int = 3
    unknown_share: float = 0.05
    drain_end_share: float = 0.0
    """How often a drain ends by itself, after a write."""


def draw_history(seed: int, drawn: Drawn) -> History:
    """Return a history in which every promise is kept; the same one for the same seed."""
    return _Drawing(seed, drawn).draw()


class _Drawing:
    def __init__(self, seed: int, drawn: Drawn) -> None:
        self._random = random.Random(seed)  # noqa: S311  no secret
        self._drawn = drawn
        self._states: dict[str, tuple[str, int]] = {}
        self._table_index = 1
        self._verbs = list(VERBS)
        self._weights = list(VERBS.values())
        run = Run(engine="imagined", seed=seed, servers=("server1",))
        self._history = History(run=run, entries=[Entry(index=1, term=1)])

    def draw(self) -> History:
        """Let every client call, take effect and return, in the order of time."""
        drawn, history = self._drawn, self._history
        moments: list[tuple[int, int, Operation, bool]] = []
        clients = drawn.node_count * drawn.clients_per_node
        for number in range(min(clients, drawn.operation_count)):
            self._call(moments, number, number, number)
        count = len(moments)
        while moments:
            now, number, operation, has_happened = heapq.heappop(moments)
            if has_happened:
                history.operations.append(operation)
                if count < drawn.operation_count:
                    self._call(moments, count, number % clients, now + 1)
                    count += 1
                continue
            told = self._happen(operation)
            then = now + self._latency_ns()
            if self._random.random() < drawn.unknown_share:
                told = msgspec.structs.replace(operation, returned_ns=NEVER)
            else:
                told = msgspec.structs.replace(told, returned_ns=then)
            heapq.heappush(moments, (then, number, told, True))
        return history

    def _latency_ns(self) -> int:
        return 1 + int(self._random.expovariate(1 / LATENCY_NS))

    def _call(
        self,
        moments: list[tuple[int, int, Operation, bool]],
        number: int,
        client: int,
        now: int,
    ) -> None:
        (verb,) = self._random.choices(self._verbs, self._weights)
        node = f"n{client // self._drawn.clients_per_node}"
        if verb is Verb.READ and self._random.random() < 0.1:
            node = ALL_NODES
        operation = Operation(
            op=f"op{number}",
            client=f"c{client}",
            verb=verb,
            node=node,
            called_ns=now,
            server="server1",
        )
        # Clients keep their number: it says who calls next.
        moment = now + self._latency_ns(), client, operation, False
        heapq.heappush(moments, moment)

    def _happen(self, operation: Operation) -> Operation:
        """Do what is asked, all at once, and return the operation with its answer."""
        node = operation.node
        state, modified_at = self._states.get(node, (ABSENT, 0))
        if operation.verb is Verb.READ:
            index = self._table_index if state == ABSENT else modified_at
            return msgspec.structs.replace(
                operation,
                answer=Answer.DONE,
                index=index,
                seen=state if node else self._list(),
            )
        step = STEPS[operation.verb][state]
        index = self._append(operation.op, Change(operation.verb, node))
        if step.is_change:
            self._write(node, step.after, index)
        ends = self._random.random() < self._drawn.drain_end_share
        if ends and step.after.endswith("draining"):
            self._end_drain(node)
        return msgspec.structs.replace(
            operation, answer=step.answer, index=index if step.is_change else 0
        )

    def _list(self) -> str:
        return list_state(
            sum(node_mark(node, *at) for node, at in self._states.items())
        )

    def _end_drain(self, node: str) -> None:
        state, modified_at = self._states[node]
        index = self._append("", Change(Verb.END_DRAIN, node, modified_at))
        self._write(node, STEPS[Verb.END_DRAIN][state].after, index)

    def _append(self, op: str, change: Change) -> int:
        index = len(self._history.entries) + 1
        self._history.entries.append(
            Entry(index=index, term=1, op=op, changes=(change,))
        )
        return index

    def _write(self, node: str, state: str, index: int) -> None:
        self._states[node] = state, index
        self._table_index = index
