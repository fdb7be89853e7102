"""Checks where the root keys are, by reading the simulated disks.

Several rules guard each key, so a variable is lost only if all of them fail. These checks notice
when a single rule fails.

The keys must be on a majority of the disks when a variable or a rotation is acknowledged and
when a member is removed, and on a learner's disk before its promotion.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final

from cluster.checkers.raft import Judge
from nodestate.raft.members import Configuration
from nodestate.raft.rules import quorum_size
from nodestate.storage.encryption import KEYRING_FILE, ciphers_in
from nodestate.testing.simulated.disk import MemoryDisk

KEYS_KEPT: Final = "root keys are on the disks that need them"


class KeyJudge:
    """Checks that the root keys are on the disks of enough servers of one simulated cluster.

    A server's answer may be in flight when a fault destroys its keyring file. So a destroyed file
    still counts if the fault came after a `mark`, which the caller takes before it asks the
    servers.
    """

    def __init__(self, judge: Judge, disks: Mapping[str, MemoryDisk]) -> None:
        self._judge = judge
        self._disks = disks
        self._destroyed: list[tuple[str, set[str]]] = []
        self._members_mark = 0

    def mark(self) -> int:
        return len(self._destroyed)

    def before_harm(self, name: str) -> None:
        """Take note of a server's keys, which a fault may destroy next."""
        self._destroyed.append((name, self._on_disk(name)))

    def _on_disk(self, name: str) -> set[str]:
        return set(ciphers_in(self._disks[name].read_file(KEYRING_FILE) or b""))

    def _has_majority(self, key_id: str, names: Collection[str], mark: int) -> bool:
        holders = {name for name in names if key_id in self._on_disk(name)}
        holders |= {name for name, had in self._destroyed[mark:] if key_id in had}
        return len(holders.intersection(names)) >= quorum_size(len(names))

    def on_acknowledged(self, key_id: str, voters: Collection[str], mark: int) -> None:
        """Check that a majority has the key of a variable that is being acknowledged."""
        if not self._has_majority(key_id, voters, mark):
            text = f"a variable is acknowledged, and no majority has its key {key_id}"
            self._judge.blame(KEYS_KEPT, text)

    def on_change(
        self,
        leader: str,
        named: Iterable[str],
        before: Configuration,
        after: Configuration,
    ) -> None:
        """Check that a promoted member has the root keys, or a majority has them after a removal.

        Only the keys in `named`, which the state refers to, are checked, and only if the leader has
        them.
        """
        mark, self._members_mark = self._members_mark, self.mark()
        holders = set(after.voters()) - set(before.voters())
        what = f"{min(holders, default='')} gets a vote without"
        if removed := set(before.ids()) - set(after.ids()):
            holders = set(after.voters())
            what = f"the removal of {min(removed)} leaves no majority with"
        for key_id in (
            sorted(self._on_disk(leader).intersection(named)) if holders else ()
        ):
            self._judge.count("changes of members checked for a key")
            if not self._has_majority(key_id, holders, mark):
                self._judge.blame(KEYS_KEPT, f"{what} the key {key_id}")

    def lacking(self, names: Iterable[str], named: Iterable[str]) -> Iterator[str]:
        """Yield the keys that the state names, and that are not on these servers' disks."""
        for name in names:
            for key_id in sorted(set(named) - self._on_disk(name)):
                yield f"{name} has no key {key_id} in its file"

    def not_erased(self, names: Iterable[str], removed: Iterable[str]) -> Iterator[str]:
        """Yield the removed keys that are still on these servers' disks."""
        for name in names:
            for key_id in sorted(self._on_disk(name).intersection(removed)):
                yield f"{name} has the removed key {key_id} in its file"
