"""Decides in which order one plan's searches visit the nodes for a group.

A cohort is a set of nodes with the same affinity score and spread values. The cohort with the best
scores comes first, and its nodes come in shuffled order. Each search goes on where the previous
search stopped. A visited node is not visited again until it is put back, so that a plan meets a
full or infeasible node only once.
"""

from bisect import bisect_left, insort
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice

from nodestate.model.node import NodeKey
from nodestate.model.steps import STEP_RECORDS, Steps
from nodestate.planning.fleet import Cohort
from nodestate.planning.randomness import NodeOrder, SeededRandom
from nodestate.planning.ranking import SpreadScores, SpreadValues


class _Walk:
    """A cohort's nodes that are left to visit: first the `fresh` ones, then those put back."""

    __slots__ = ("again", "cohort", "fresh", "number", "rank")

    def __init__(self, cohort: Cohort, number: int, fresh: Iterator[NodeKey]) -> None:
        self.cohort = cohort
        self.number = number
        self.fresh = fresh
        self.again: deque[NodeKey] = deque()
        self.rank: _Rank | None = None


_Rank = tuple[float, int, _Walk]
"""A walk's sort key: its score, its unique number to break ties, and the walk itself."""


class Sampler:
    """Yields the nodes for a group's searches, from the cohort with the best scores first.

    For each affinity score, only `width` randomly chosen cohorts are ranked at a time, because a
    spread may have a value, and so a cohort, for each node. Every affinity score takes part,
    however few nodes have it. `out` has the nodes that were yielded and not put back.
    """

    def __init__(
        self,
        cohorts: Mapping[float | None, Sequence[Cohort]],
        rng: SeededRandom,
        order: NodeOrder,
        width: int = 1,
    ) -> None:
        self._rng = rng
        self._order = order
        self._width = width
        self._waiting = {level: order(all_, rng) for level, all_ in cohorts.items()}
        self._ranked_counts = dict.fromkeys(cohorts, 0)
        self._ranks: list[_Rank] = []  # the best one last
        self._walk_count = 0
        self._by_value: dict[tuple[int, str | None], list[_Walk]] = {}
        self._scores: SpreadScores | None = None
        self.out: dict[NodeKey, _Walk] = {}

    def rank(
        self, scores: SpreadScores, changed: Sequence[SpreadValues] = ()
    ) -> Steps[None]:
        """Order the cohorts by their scores.

        `changed` are the spread values whose allocation counts have changed since the last call.
        """
        before, self._scores = self._scores, scores
        if before is None:
            for level, waiting in self._waiting.items():
                for cohort in islice(waiting, self._width):
                    self._admit(cohort)
                    if not self._ranked_counts[level] % STEP_RECORDS:
                        yield
                yield
            return
        if scores.scale != before.scale:
            stale = [walk for _, _, walk in self._ranks]
        else:
            values = dict.fromkeys(one for each in changed for one in enumerate(each))
            stale = [walk for one in values for walk in self._by_value.get(one, ())]
        for number, walk in enumerate(stale, 1):
            if walk.rank is not None:
                del self._ranks[bisect_left(self._ranks, walk.rank)]
                self._insert(walk)
            if not number % STEP_RECORDS:
                yield

    def __iter__(self) -> Iterator[NodeKey]:
        """Yield the nodes one by one, and add each to `out`; call `rank` first."""
        ranks, out = self._ranks, self.out
        while ranks:
            walk = ranks[-1][2]
            for key in walk.fresh:
                out[key] = walk
                yield key
            while walk.again:
                key = walk.again.popleft()
                out[key] = walk
                yield key
            ranks.pop()
            walk.rank = None
            level = walk.cohort.affinity
            self._ranked_counts[level] -= 1
            if self._ranked_counts[level] < self._width:
                following = next(self._waiting[level], None)
                if following is not None:
                    self._admit(following)

    def put_back(self, key: NodeKey) -> None:
        """Let a node that was yielded be yielded again; do nothing for any other node."""
        walk = self.out.pop(key, None)
        if walk is not None:
            walk.again.append(key)
            if walk.rank is None:
                self._ranked_counts[walk.cohort.affinity] += 1
                self._insert(walk)

    def _admit(self, cohort: Cohort) -> None:
        self._walk_count += 1
        walk = _Walk(cohort, -self._walk_count, self._order(cohort.keys, self._rng))
        for value in enumerate(cohort.values):
            self._by_value.setdefault(value, []).append(walk)
        self._ranked_counts[cohort.affinity] += 1
        self._insert(walk)

    def _insert(self, walk: _Walk) -> None:
        assert self._scores is not None, "cohorts are ranked before they are visited"
        _, affinity, values = walk.cohort
        score = (affinity or 0.0) + (self._scores[values] if values else 0.0)
        walk.rank = score, walk.number, walk
        insort(self._ranks, walk.rank)
