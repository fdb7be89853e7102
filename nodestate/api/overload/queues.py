"""The one rule of a busy server, for connections and for requests.

Work waits before it begins, and clients take turns. If the queue takes longer than its callers
wait, the newest work goes first. In the order of arrival, each piece of work would begin just as
its caller gives up, and the retries would keep the queue that long for ever.

A caller who leaves shows how long callers wait. A proxy may hide that, so work that is overdue
counts in the same way.
"""

from collections import OrderedDict
from collections.abc import Callable, Hashable
from math import inf
from typing import Final, Generic, TypeVar

NEWEST_FIRST_S: Final = 2.0
"""For how long the newest work goes first, after a caller has left a queue that is too long."""

T = TypeVar("T", bound=Hashable)


class _OfClient(OrderedDict[T, int]):
    """One client's waiting work, the oldest first, with `FairQueue._taken_count` at its arrival."""

    newest_first_until_s = -inf
    """Each client has its own, so that a patient client keeps its order beside a hasty one."""


class FairQueue(Generic[T]):
    """Waiting work, by client."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._clients: OrderedDict[Hashable, _OfClient[T]] = OrderedDict()
        """In the order of their next turns."""
        self.waiting: dict[T, Hashable] = {}
        """The client of each piece of work; only to be read."""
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
        """Remove work whose caller waits no longer."""
        client = self.waiting[work]
        taken_meanwhile = self._taken_count - self._clients[client][work]
        self.remove(work)
        if len(self.waiting) > taken_meanwhile:
            self.note_too_long(client)
        self._note_round(taken_meanwhile)

    def note_overdue(self, work: T) -> None:
        """Let newer work pass work that stays in the queue, although its caller may have left."""
        client = self.waiting[work]
        self.note_too_long(client)
        self._note_round(self._taken_count - self._clients[client][work])

    def _note_round(self, taken_meanwhile: int) -> None:
        """Put new clients first if even one turn for each takes too long, as when a fleet returns."""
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
