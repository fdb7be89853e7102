"""Traces which allocations on this node replace which, to find where a sticky disk may be.

Only `previous_allocation` relates allocations. A name does not: a job that was purged and
submitted again has the same names, and must not get the old data.
"""

from collections import defaultdict
from collections.abc import Mapping

from nodestate.agents.host.allocation import HostAllocation
from nodestate.agents.work import Work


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
        self._next: defaultdict[str, list[str]] = defaultdict(list)
        for id_, previous_id in self._previous.items():
            self._next[previous_id].append(id_)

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
            branch = [ancestor]
            for one in branch:
                successors = [x for x in self._next[one] if x not in seen]
                seen.update(successors)
                branch.extend(successors)
            if self._started_ns(ancestor) <= started_ns:
                branch.remove(ancestor)
            branch.sort(key=self._started_ns)
            sources += filter(self.is_sticky, reversed(branch))
        return sources

    def is_sticky(self, id_: str) -> bool:
        return id_ in self._records and self._records[id_].is_sticky

    def _started_ns(self, id_: str) -> int:
        tasks = self._records[id_].tasks.values() if id_ in self._records else ()
        return max((one.state.started_at.ns for one in tasks), default=0)
