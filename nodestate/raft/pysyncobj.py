"""PySyncObj's `SyncObj` as the core builds on it: plain names, and no way to its faults.

The stock package unpickles what peers and files say, forks, rewrites its log and changes
its members. `docs/replication.md` lists its faults, F1 to F22; here the methods that have
them raise. Only this module imports PySyncObj.
"""

import _socket
import pickle  # noqa: TID251  only to undo what importing PySyncObj does to it
import socket
from typing import Any, Final, NoReturn

import pysyncobj
from typing_extensions import override

from nodestate.errors import JournalError
from nodestate.storage.journal import Journal
from nodestate.storage.records import Entry

# Importing PySyncObj replaces this, for the whole process, by a function that works on
# Windows only; psutil, for one, needs it.
socket.inet_ntop = _socket.inet_ntop

# Entry 1 says who the members are; it is committed from the moment it exists.
FIRST_COMMIT_INDEX: Final = 1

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
    unpickler: Any = pickle._Unpickler  # noqa: SLF001
    unpickler.dispatch[pickle.SHORT_BINSTRING[0]] = unpickler.load_short_binstring
    unpickler.dispatch[pickle.BINSTRING[0]] = unpickler.load_binstring


_poison_pickle()


class JournalView(pysyncobj.journal.Journal):  # type: ignore[misc]  # untyped
    """Our journal as PySyncObj wants it: a list that starts at the first index (F5, F16)."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self.hard_state_position = journal.position()
        """The number of the last change of term or vote. What was read from disk counts as
        one: it may have been written a moment before a crash."""

    @override
    def add(self, command: bytes, idx: int, term: int) -> None:
        self._journal.append((Entry(command, idx, term),))

    @override
    def deleteEntriesFrom(self, entryFrom: int) -> None:
        """Truncate; the argument is a position in the list, not an index."""
        self._journal.truncate_from(self._journal.first_index() + entryFrom)

    @override
    def clear(self) -> None:
        """Refuse: nothing may throw the log away (F4)."""
        raise JournalError("the log is never cleared")

    @override
    def deleteEntriesTo(self, entryTo: int) -> None:
        """Refuse: only a durable snapshot may shorten the log (F4)."""
        raise JournalError("the log is shortened by snapshots only")

    def __getitem__(self, position: int) -> Entry:
        if position < 0:
            return self._journal.entry(self._journal.last_index() + 1 + position)
        return self._journal.entry(self._journal.first_index() + position)

    def __len__(self) -> int:
        return self._journal.last_index() + 1 - self._journal.first_index()

    @override
    def _destroy(self) -> None:
        """Do nothing: the journal is its owner's to close."""

    @override
    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:
        """Do nothing: the commit index is learnt from the leader, not from disk (F19)."""

    @override
    def getRaftCommitIndex(self) -> int:
        return FIRST_COMMIT_INDEX

    @override
    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:
        """Write term and vote, and note which change that was (F6)."""
        self._journal.set_hard_state(term, votedForNodeId)
        self.hard_state_position = self._journal.position()

    @override
    def getCurrentTerm(self) -> int:
        return self._journal.term()

    @override
    def getVotedForNodeId(self) -> str | None:
        return self._journal.voted_for()


class _NoPoller:
    """Stands in for PySyncObj's poller: sockets are asyncio's business."""

    def poll(self, timeout: float) -> None:
        """Return at once."""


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
"""Our name and the base's for each attribute; both lead to one slot."""


class _SyncObj(pysyncobj.SyncObj):  # type: ignore[misc]  # untyped
    """The state that PySyncObj keeps, by plain names, without what it does with it.

    This class has the base's name, so that `__x` here is the base's own `__x`.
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

    def __init__(self, server_id: str, journal_view: JournalView) -> None:
        super().__init__(
            pysyncobj.node.Node(server_id),
            (),
            pysyncobj.SyncObjConf(autoTick=False, pollerType="select"),
            transport=pysyncobj.transport.Transport(None, None, None),
        )
        self._poller = _NoPoller()
        self.__raftLog = journal_view
        self.__needLoadDumpFile = False

    def _set_term(self, term: int, voted_for: str | None) -> None:
        """Change term and vote, here and in the journal."""
        self.__setCurrentTerm(term, voted_for)

    def _draw_election_timeout_s(self) -> float:
        raise NotImplementedError

    @override
    def __generateRaftTimeout(self) -> float:
        """Draw from the source that the core was given: the base's constructor asks, too."""
        return self._draw_election_timeout_s()

    @override
    def _onTick(self, timeToWait: float = 0.0) -> NoReturn:
        """Refuse: the stock one has the rules inline (F3, F9, F11, F13, F18)."""
        raise JournalError("the core has a tick of its own")

    @override
    def __onMessageReceived(self, node: object, message: object) -> NoReturn:
        """Refuse: the stock one answers without a term, and cuts what matches (F1, F2, F3)."""
        raise JournalError("messages are handled by the core")

    @override
    def __sendAppendEntries(self) -> NoReturn:
        """Refuse: the stock one sends twice, and without bounds (F1, F15, F20, F21)."""
        raise JournalError("entries are sent by the core")

    @override
    def __doApplyCommand(self, command: bytes) -> NoReturn:
        """Refuse: the stock one unpickles, and skips what it does not know (F9, F10)."""
        raise JournalError("entries are applied by the replica")

    @override
    def _applyCommand(
        self, command: bytes, callback: object, commandType: int | None = None
    ) -> NoReturn:
        """Refuse: the stock queue loses callers and invents outcomes (F13)."""
        raise JournalError("commands are proposed by the proposer")

    @override
    def _checkCommandsToApply(self) -> None:
        """Do nothing: there is no queue (F13)."""

    @override
    def __tryLogCompaction(self) -> None:
        """Do nothing: the stock one forks, pickles and rewrites the log (F4, F17)."""

    @override
    def __loadDumpFile(self, clearJournal: bool) -> NoReturn:
        """Refuse: the stock one takes any failure for success (F7, F8)."""
        raise JournalError("there are no dump files")

    @override
    def __parseChangeClusterRequest(self, command: bytes) -> None:
        """Find no change of membership in an entry: the stock one unpickles (F10, F22)."""

    @override
    def __doChangeCluster(self, request: object, reverse: bool = False) -> NoReturn:
        """Refuse: the stock membership has no learners and no memory (F22)."""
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
        """Refuse: a version entry is a pickle (F9, F10)."""
        raise JournalError("there are no code versions")

    @override
    def transferLeadership(
        self, node: object = None, callback: object = None
    ) -> NoReturn:
        """Refuse: the stock one lets the leader propose on while it hands over (F13)."""
        raise JournalError("leadership is transferred by the core")

    @override
    def forceLogCompaction(self) -> NoReturn:
        """Refuse (F4)."""
        raise JournalError("the log is shortened by snapshots only")

    @override
    def __onReadonlyNodeConnected(self, node: object) -> NoReturn:
        """Refuse: any stranger can claim to be one, and its votes count (F12)."""
        raise JournalError("there are no read-only members")

    @override
    def getStatus(self) -> NoReturn:
        """Refuse: the stock one calls a leader healthy that is cut off (F11)."""
        raise JournalError("the replica reports the status")

    @override
    def isReady(self) -> NoReturn:
        """Refuse: the stock one is ready with an empty state (F11)."""
        raise JournalError("the replica reports the status")

    @override
    def destroy(self) -> None:
        """Do nothing: journal and transport are closed by their owner."""


for _name, _private in _PRIVATE_NAMES.items():
    setattr(_SyncObj, f"_SyncObj__{_private}", getattr(_SyncObj, _name))

DisarmedSyncObj = _SyncObj
