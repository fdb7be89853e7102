"""Traces which allocations on this node replace which, to find where a sticky disk may be.

Only `previous_allocation` and the copies of a disk relate allocations. A name does not: a job that
was purged and submitted again has the same names, and must not get the old data.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Final

from nodestate.agents.host.allocation import HostAllocation
from nodestate.agents.work import Work

ANCESTORS_KEPT_MAX: Final = 50
"""How many earlier allocations are remembered for each sticky disk. If a snapshot restore brings
back such an allocation, the records lead from it to the disk."""


class Lineage:
    """The chains of allocations that replace each other, as known at one moment.

    The chains are built from the node's own records and from the servers' list of allocations.
    """

    def __init__(
        self, recorded: Mapping[str, HostAllocation], listed: Mapping[str, Work]
    ) -> None:
        self._records = {id_: one.record for id_, one in recorded.items()}
        # An allocation that was lost before it arrived here has no record.
        self._previous = {
            id_: one.assignment.previous_allocation
            for known in (listed, self._records)
            for id_, one in known.items()
            if one.assignment.previous_allocation
        }
        self._jobs = {
            id_: (one.assignment.namespace, one.assignment.job_id)
            for known in (listed, self._records)
            for id_, one in known.items()
        }
        self._next: defaultdict[str, list[str]] = defaultdict(list)
        for id_, previous_id in self._previous.items():
            self._next[previous_id].append(id_)
        # A copy links only forward, to find a disk that has come back after a restore. A link
        # backward would lead an ordinary move to the old copy that the disk has left here.
        for id_, record in self._records.items():
            for earlier_id in record.earlier_ids:
                self._next[earlier_id].append(id_)
            if record.taker:
                self._next[id_].append(record.taker.id)

    def ancestors(self, id_: str) -> list[str]:
        """Return the allocation's predecessor, then the predecessor of that, and so on."""
        line = {id_: None}
        while (id_ := self._previous.get(id_, "")) and id_ not in line:
            line[id_] = None
        return list(line)[1:]

    def predecessors(self, id_: str) -> list[str]:
        """Return the ancestors up to and including the latest one that has begun on this node.

        The list is empty if the allocation `id_` itself has begun.
        """
        ids: list[str] = []
        for one in (id_, *self.ancestors(id_)):
            ids.append(one)
            if one in self._records and self._records[one].has_begun:
                break
        return ids[1:]

    def disk_sources(self, id_: str) -> list[str]:
        """Return the allocations that may have this allocation's sticky disk, the best first.

        Normally these are its predecessors. After the servers have restored a snapshot, the disk is
        with the predecessors' latest successor. If a second restore undoes the first, the disk is
        with a successor of an earlier ancestor, or with an ancestor that has run again.
        """
        sources = self.predecessors(id_)
        started_ns = max(map(self._started_ns, (id_, *sources)))
        line = [id_, *self.ancestors(id_)]
        seen = set(line)
        for ancestor in line:
            branch = self._branch(ancestor, seen)
            # An ancestor on another node may have outlasted its successors here, as after a
            # reconnect. Unless a restore has cut them off, only that node knows where the disk is.
            if ancestor not in self._jobs and not any(map(self._is_abandoned, branch)):
                continue
            if self._started_ns(ancestor) <= started_ns:
                branch.remove(ancestor)
            branch.sort(key=self._started_ns)
            sources += self._disks_for(id_, reversed(branch))
        return sources

    def later_sources(self, id_: str) -> list[str]:
        """Return those `disk_sources` that have started after the allocation itself."""
        started_ns = self._started_ns(id_)
        return [x for x in self.disk_sources(id_) if self._started_ns(x) > started_ns]

    def copy_for(self, id_: str, taker_id: str) -> str:
        """Return who on this node has the disk that `taker_id` took, for `id_` to go on with."""
        branch = self._disks_for(id_, self._branch(taker_id, {id_, taker_id}))
        return self.latest(one for one in branch if self._started_ns(one))

    def latest(self, ids: Iterable[str]) -> str:
        """Return the allocation that has started last; `""` if `ids` is empty."""
        return max(ids, key=self._started_ns, default="")

    def earlier_ids(self, id_: str) -> tuple[str, ...]:
        """Return the allocation and those that its disk comes from, on any node."""
        ids: dict[str, None] = {}
        for one in (id_, *self.ancestors(id_)):
            earlier = self._records[one].earlier_ids if one in self._records else ()
            ids |= dict.fromkeys((one, *earlier))
        return tuple(ids)[:ANCESTORS_KEPT_MAX]

    def _branch(self, id_: str, seen: set[str]) -> list[str]:
        """Return the allocation and its successors that are not in `seen`, and add those there."""
        branch = [id_]
        for one in branch:
            for successor in self._next[one]:
                if successor not in seen:
                    seen.add(successor)
                    branch.append(successor)
        return branch

    def _disks_for(self, id_: str, ids: Iterable[str]) -> list[str]:
        # Some links are another node's word, which must not open the disk of another job.
        job = self._jobs.get(id_)
        return [one for one in ids if self.is_sticky(one) and self._jobs[one] == job]

    def is_sticky(self, id_: str) -> bool:
        return id_ in self._records and self._records[id_].is_sticky

    def _is_abandoned(self, id_: str) -> bool:
        return id_ in self._records and self._records[id_].abandoned_ns > 0

    def _started_ns(self, id_: str) -> int:
        tasks = self._records[id_].tasks.values() if id_ in self._records else ()
        return max((one.state.started_at.ns for one in tasks), default=0)
