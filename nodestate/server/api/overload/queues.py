"""The fair queue in which a busy server keeps both new connections and requests.

Clients take turns. If work waits longer than its callers are willing to, the newest work goes
first. In the order of arrival, each piece of work would begin just as its caller gives up, and the
retries would keep the queue that long for ever.

The queue learns that it is too long from callers who leave. A proxy may hide that a caller has
left, so overdue work counts in the same way.
"""

from collections import OrderedDict
from collections.abc import Callable, Hashable
from math import inf
from typing import Final

NEWEST_FIRST_S: Final = 2.0
"""For how long the newest work goes first, after a caller has left a queue that is too long."""


class _OfClient[T: Hashable](OrderedDict[T, int]):
    """One client's waiting work, the oldest first.

    Each piece of work maps to the value that `FairQueue._taken_count` had when the work arrived.
    """

    newest_first_until_s = -inf
    """Until when this client's newest work goes first. The time is kept for each client, so that a
    patient client's work stays in order while another client keeps giving up."""


class FairQueue[T: Hashable]:
    """A queue of work in which clients take turns (round robin).

    A client's oldest work goes first, or its newest while the queue is too long for that client.
    """

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._clients: OrderedDict[Hashable, _OfClient[T]] = OrderedDict()
        """Each client's work. The client whose turn is next comes first."""
        self.waiting: dict[T, Hashable] = {}
        """Maps each piece of waiting work to its client. Other classes must only read it."""
        self._taken_count = 0
        self._too_long_until_s = -inf
        self._newcomers_first_until_s = -inf

    @property
    def is_too_long(self) -> bool:
        return self._now_s() < self._too_long_until_s

    def add(self, work: T, client: Hashable) -> None:
        if client not in self._clients:
            self._clients[client] = _OfClient()
            if self._now_s() < self._newcomers_first_until_s:
                self._clients.move_to_end(client, last=False)
        self._clients[client][work] = self._taken_count
        self.waiting[work] = client

    def take(self) -> T:
        """Remove and return the work whose turn it is."""
        client, own = next(iter(self._clients.items()))
        is_newest_first = self._now_s() < own.newest_first_until_s
        work = next(reversed(own) if is_newest_first else iter(own))
        self._clients.move_to_end(client)
        self._taken_count += 1
        self.remove(work)
        return work

    def give_up(self, work: T) -> None:
        """Remove work whose caller has stopped waiting, and note if the queue is too long."""
        client = self.waiting[work]
        taken_meanwhile = self._taken_count - self._clients[client][work]
        self.remove(work)
        if len(self.waiting) > taken_meanwhile:
            self.note_too_long(client)
        self._note_round(taken_meanwhile)

    def note_overdue(self, work: T) -> None:
        """Let newer work go before `work`, which stays queued although its caller may have left."""
        client = self.waiting[work]
        self.note_too_long(client)
        self._note_round(self._taken_count - self._clients[client][work])

    def _note_round(self, taken_meanwhile: int) -> None:
        """Put new clients first if even one turn for each client takes too long.

        That happens when a whole fleet reconnects. `taken_meanwhile` is how many turns there were
        while the abandoned or overdue work waited.
        """
        if len(self._clients) > taken_meanwhile:
            self._newcomers_first_until_s = self._too_long_until_s

    def note_too_long(self, client: Hashable) -> None:
        self._too_long_until_s = self._now_s() + NEWEST_FIRST_S
        if client in self._clients:
            self._clients[client].newest_first_until_s = self._too_long_until_s

    def remove(self, work: T) -> None:
        client = self.waiting.pop(work)
        del self._clients[client][work]
        if not self._clients[client]:
            del self._clients[client]
