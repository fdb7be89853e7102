"""Finds allocations whose IP address the machine has lost, and fails those that must move."""

from collections.abc import Callable, Iterable, Mapping
from functools import cache
from typing import Any, Final

from nodestate.agents.environment import addresses_of
from nodestate.agents.host.allocation import HostAllocation
from nodestate.agents.host.lifecycle import inputs
from nodestate.agents.host.lifecycle.steps import is_ending
from nodestate.agents.host.task_runner import ADDRESS_GONE

MOVED_S_MAX: Final = 60.0
STRANDED: Final = "unique.network.stranded-allocations"


class Addresses:
    """Watches whether the machine still has the addresses of its allocations' ports.

    An allocation fails once its address is gone and its network has had another address for
    `MOVED_S_MAX`. Batch allocations are exempt.

    No allocation fails while its network has no address at all: a link may be down for a while.
    """

    def __init__(self, has_address: Callable[[str], bool]) -> None:
        self._has_address = has_address
        self._moved_s: dict[str, float] = {}

    def follow(
        self, allocations: Iterable[HostAllocation], node: Mapping[str, Any]
    ) -> dict[str, str]:
        """Check the allocations, and return a node attribute that counts those with a lost address.

        An allocation counts until its end has been reported. The attribute then changes, which
        matters because servers replace a failed allocation of a system job only when its node
        changes.
        """
        offered = {
            one["Alias"]: one["Address"]
            for interface in node["NodeResources"].get("NodeNetworks", ())
            for one in interface.get("Addresses", ())
        }
        has_address, lost = cache(self._has_address), set[str]()
        earlier, self._moved_s = self._moved_s, {}
        for work in (
            one for one in allocations if one.is_unreported or not one.is_over
        ):
            for network, address in addresses_of(work.record.assignment).items():
                if not has_address(address):
                    lost.add(work.assignment.id)
                    if offered.get(network, address) != address:
                        self._note_move(work, address, earlier)
        return {STRANDED: str(len(lost))} if lost else {}

    def _note_move(
        self, work: HostAllocation, address: str, earlier: Mapping[str, float]
    ) -> None:
        record, now, id_ = work.record, work.recorder.now(), work.assignment.id
        if record.assignment.is_batch or is_ending(record):
            return
        self._moved_s[id_] = earlier.get(id_, now.monotonic_s)
        if now.monotonic_s - self._moved_s[id_] >= MOVED_S_MAX:
            text = ADDRESS_GONE.format(address)
            work.recorder.put(inputs.failing(record, text, now))
