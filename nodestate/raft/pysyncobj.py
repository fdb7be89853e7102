"""PySyncObj's `SyncObj` as the base of the engine. Only this module imports PySyncObj.

The base keeps the role, term, vote, leader, commit index and applied index. Its methods change
the role and term, truncate the log, and apply committed entries; this module gives them plain
names. A method is overridden only if the stock method, which is PySyncObj's own, has one of the
faults F1 to F23 that `docs/internals/raft.md` lists.
"""

# ruff: noqa: SLF001  reaching into PySyncObj is this module's job

import _socket
import pickle  # noqa: TID251  only to undo what importing PySyncObj does to it
import socket
from collections.abc import Callable, Iterable
from typing import Any, ClassVar, Final, NoReturn, Self, override

import pysyncobj
from msgspec.structs import astuple

from nodestate.errors import JournalError
from nodestate.storage.journal import Journal
from nodestate.storage.records import Entry

# Importing PySyncObj replaces `socket.inet_ntop`, for the whole process, by a function that works
# on Windows only. Restore the original, which psutil needs, among others.
socket.inet_ntop = _socket.inet_ntop

# Entry 1 says who the members are; it is committed from the moment it exists.
FIRST_COMMIT_INDEX: Final = 1

APPLY_STEP_ENTRIES: Final = 16
"""How many entries one run of the base's apply loop gets."""
LARGE_ENTRY_BYTES: Final = 4096
"""An entry of at least this size is applied in a run of its own. A full plan has some 20,000 bytes,
and takes over 10 ms to apply."""

# The base's numbers for a server's role.
FOLLOWER: Final = 0
CANDIDATE: Final = 1
LEADER: Final = 2


def _refuse_pickle(*_: object, **__: object) -> NoReturn:
    raise JournalError("something tried to use pickle, which runs what it reads")


def _poison_pickle() -> None:
    """Make every path of PySyncObj to pickle raise, and undo its patch of pickle (F10)."""
    for module in (pysyncobj.pickle, pysyncobj.journal):
        for name in ("load", "loads", "dump", "dumps"):
            if hasattr(module, name):
                setattr(module, name, _refuse_pickle)
    unpickler: Any = pickle._Unpickler
    unpickler.dispatch[pickle.SHORT_BINSTRING[0]] = unpickler.load_short_binstring
    unpickler.dispatch[pickle.BINSTRING[0]] = unpickler.load_binstring


_poison_pickle()


class JournalView(pysyncobj.journal.Journal):  # type: ignore[misc]  # untyped
    """Our journal behind PySyncObj's journal interface, in place of its file (F5, F16).

    PySyncObj expects a list of (body, index, term) that is never empty. So item 0 of the list is
    the journal's base: the entry before the first kept one, with an empty body.
    """

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self.hard_state_position = journal.position()
        """The journal's position at the last change of term or vote."""

    @override
    def add(self, command: bytes, idx: int, term: int) -> None:
        self._journal.append(Entry(command, idx, term))

    @override
    def deleteEntriesFrom(self, entryFrom: int) -> None:
        """Truncate the log from `entryFrom`, which is a position in the list, not a log index."""
        self._journal.truncate_from(self._journal.base_index() + entryFrom)

    @override
    def clear(self) -> None:
        """Refuse: nothing may throw the log away (F4)."""
        raise JournalError("the log is never cleared")

    @override
    def deleteEntriesTo(self, entryTo: int) -> None:
        """Refuse: only a durable snapshot may shorten the log (F4)."""
        raise JournalError("the log is shortened by snapshots only")

    def __getitem__(self, position: int) -> tuple[bytes, int, int]:
        journal = self._journal
        base_index = journal.base_index()
        # `range` treats a position as a list would: -1 is the last, and too large is an error.
        index = base_index + range(len(self))[position]
        body = b"" if index == base_index else journal.entry(index).body
        return body, index, journal.term_at(index)

    def __len__(self) -> int:
        return self._journal.last_index() + 1 - self._journal.base_index()

    @override
    def _destroy(self) -> None:
        """Do nothing: the journal's owner closes the journal."""

    @override
    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:
        """Store nothing: after a crash, another term's entry may be at that index (F19)."""

    @override
    def getRaftCommitIndex(self) -> int:
        return FIRST_COMMIT_INDEX

    @override
    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:
        """Write term and vote, and record the journal position that messages wait for (F6)."""
        self._journal.set_hard_state(term, votedForNodeId)
        self.hard_state_position = self._journal.position()

    @override
    def getCurrentTerm(self) -> int:
        return self._journal.term()

    @override
    def getVotedForNodeId(self) -> str | None:
        return self._journal.voted_for()


_PRIVATE_NAMES: Final = {
    "_state": "raftState",
    "_term": "raftCurrentTerm",
    "_voted_for": "votedForNodeId",
    "_leader_id": "raftLeader",
    "_commit_index": "raftCommitIndex",
    "_applied_index": "raftLastApplied",
    "_noop_index": "noopIDx",
    "_election_due_at_s": "raftElectionDeadline",
}
"""Our name and the base's name for each attribute. The loop at the end of this module makes both
names refer to one slot."""


_Stock: Final[Any] = pysyncobj.SyncObj


class _SyncObj(pysyncobj.SyncObj):  # type: ignore[misc]  # untyped
    """PySyncObj under plain names, with its faulty methods replaced or refused.

    Python mangles `__x` to `_SyncObj__x` both in this class and in the base `SyncObj`. So the
    class's name lets it call and override the base's private members.
    """

    __slots__ = tuple(_PRIVATE_NAMES)

    _state: int
    _term: int
    _voted_for: str | None
    _leader_id: str | None
    _commit_index: int
    _applied_index: int
    _noop_index: int
    _election_due_at_s: float

    # The base's own methods, unchanged.
    is_leader: ClassVar[Callable[[Self], bool]] = _Stock._isLeader
    leader_id: ClassVar[Callable[[Self], str | None]] = _Stock._getLeader
    term: ClassVar[Callable[[Self], int]] = _Stock.raftCurrentTerm.fget
    commit_index: ClassVar[Callable[[Self], int]] = _Stock.raftCommitIndex.fget
    applied_index: ClassVar[Callable[[Self], int]] = _Stock.raftLastApplied.fget
    _set_role: ClassVar[Callable[[Self, int], None]] = _Stock.__setState
    _set_term: ClassVar[Callable[[Self, int, str | None], None]] = (
        _Stock.__setCurrentTerm
    )
    _last_index: ClassVar[Callable[[Self], int]] = _Stock.__getCurrentLogIndex
    _last_term: ClassVar[Callable[[Self], int]] = _Stock.__getCurrentLogTerm
    _truncate_from: ClassVar[Callable[[Self, int], None]] = _Stock.__deleteEntriesFrom
    _apply_step: ClassVar[Callable[[Self], bool]] = _Stock.__applyLogEntries

    def __init__(
        self,
        server_id: str,
        journal: Journal,
        *,
        apply: Callable[[int, bytes], None],
        on_role_changed: Callable[[int, int], None],
        prepare: Callable[[Entry], bool] = lambda _: True,
    ) -> None:
        """`on_role_changed` is called with the old role and the new one."""
        super().__init__(
            pysyncobj.node.Node(server_id),
            (),
            pysyncobj.SyncObjConf(
                autoTick=False, pollerType="select", onStateChanged=on_role_changed
            ),
            transport=pysyncobj.transport.Transport(None, None, None),
        )
        self._journal = journal
        self._log = self.__raftLog = JournalView(journal)
        self._apply = apply
        self._prepare = prepare

    @override
    def __getEntries(self, fromIDx: int, count: int) -> Iterable[tuple[Any, ...]]:
        """Yield the entries for one run of the apply loop; the stock method yields all (F23).

        A run has at most `APPLY_STEP_ENTRIES` entries, and ends before a large entry. That entry
        has a run of its own, and nothing is yielded until it is prepared.
        """
        last = fromIDx + min(count, APPLY_STEP_ENTRIES) - 1
        for entry in self._journal.entries_between(fromIDx, last):
            if len(entry.body) >= LARGE_ENTRY_BYTES:
                is_first = entry.index == fromIDx
                if is_first and self._is_ready(entry, count):
                    yield astuple(entry)
                return
            yield astuple(entry)

    def _is_ready(self, entry: Entry, backlog_count: int) -> bool:
        """Take a step of preparing a large entry, and return whether it can be applied now.

        `backlog_count` is the number of committed entries that wait to be applied. A follower with
        more than `APPLY_STEP_ENTRIES` of them takes all the steps at once, and returns true.
        Otherwise a follower that is busy with reads would fall further and further behind, because
        no proposer waits for a follower. A leader needs no such rule: its pauses between the steps
        also slow the proposers down.
        """
        is_behind = backlog_count > APPLY_STEP_ENTRIES and not self.is_leader()
        while not self._prepare(entry):
            if not is_behind:
                return False
        return True

    @override
    def __doApplyCommand(self, command: bytes) -> None:
        """Apply the next entry; the stock method unpickles, and skips unknown entries (F9, F10).

        An error leaves the apply loop with `raftLastApplied` at the entry before.
        """
        self._apply(self.__raftLastApplied + 1, command)

    @override
    def _onTick(self, timeToWait: float = 0.0) -> NoReturn:
        """Refuse: the stock tick has its faulty rules inline (F3, F9, F11, F13, F18)."""
        raise JournalError("the core has a tick of its own")

    @override
    def __onMessageReceived(self, node: object, message: object) -> NoReturn:
        """Refuse: the stock method omits the term, and cuts matching entries (F1, F2, F3)."""
        raise JournalError("messages are handled by the core")

    @override
    def __sendAppendEntries(self) -> NoReturn:
        """Refuse: the stock method sends entries twice, and without bounds (F1, F15, F20, F21)."""
        raise JournalError("entries are sent by the core")

    @override
    def _applyCommand(
        self, command: bytes, callback: object, commandType: int | None = None
    ) -> NoReturn:
        """Refuse: the stock queue leaves callers unanswered, or reports wrong outcomes (F13)."""
        raise JournalError("commands are proposed by the proposer")

    @override
    def _checkCommandsToApply(self) -> None:
        """Do nothing: there is no queue (F13)."""

    @override
    def __tryLogCompaction(self) -> None:
        """Do nothing: the stock method forks, pickles and rewrites the log (F4, F17)."""

    @override
    def __loadDumpFile(self, clearJournal: bool) -> NoReturn:
        """Refuse: the stock method treats a failed load as a success (F7, F8)."""
        raise JournalError("there are no dump files")

    @override
    def __parseChangeClusterRequest(self, command: bytes) -> None:
        """Report no membership change for any entry: the stock method unpickles it (F10, F22)."""

    @override
    def __doChangeCluster(self, request: object, reverse: bool = False) -> NoReturn:
        """Refuse: the stock membership has no learners, and a restart forgets changes (F22)."""
        raise JournalError("members are changed by the core")

    @override
    def addNodeToCluster(self, node: object, callback: object = None) -> NoReturn:
        """Refuse (F22)."""
        raise JournalError("members are changed by the core")

    @override
    def removeNodeFromCluster(self, node: object, callback: object = None) -> NoReturn:
        """Refuse (F22)."""
        raise JournalError("members are changed by the core")

    @override
    def setCodeVersion(self, newVersion: int, callback: object = None) -> NoReturn:
        """Refuse: the stock method appends a pickle, and this log is never unpickled (F9, F10)."""
        raise JournalError("there are no code versions")

    @override
    def transferLeadership(
        self, node: object = None, callback: object = None
    ) -> NoReturn:
        """Refuse: the stock method lets the leader go on proposing during a transfer (F13)."""
        raise JournalError("leadership is transferred by the core")

    @override
    def forceLogCompaction(self) -> NoReturn:
        """Refuse (F4)."""
        raise JournalError("the log is shortened by snapshots only")

    @override
    def __onReadonlyNodeConnected(self, node: object) -> NoReturn:
        """Refuse: any stranger can connect as a read-only node, and its votes would count (F12)."""
        raise JournalError("there are no read-only members")

    @override
    def getStatus(self) -> NoReturn:
        """Refuse: the stock method reports a leader that is cut off as healthy (F11)."""
        raise JournalError("the replica reports the status")

    @override
    def isReady(self) -> NoReturn:
        """Refuse: the stock method reports a server with an empty state as ready (F11)."""
        raise JournalError("the replica reports the status")


for _name, _private in _PRIVATE_NAMES.items():
    setattr(_SyncObj, f"_SyncObj__{_private}", getattr(_SyncObj, _name))

SyncObjBase = _SyncObj
