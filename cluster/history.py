"""What happened in one run: what clients asked and were told, and what was done to it.

A history is a file of JSON lines, one record a line, in the order in which things ended.
Both engines write it, checkers and the report page read it. Every record has a `type`:

- `run`, once and first: engine, seed, servers, versions, the command that repeats it;
- `operation`: a read or write of a client, with its call and its return;
- `watch`: the same for a blocking read;
- `fault`: what was done to the cluster, and what showed that it took effect;
- `server`: what a server said of itself: role, term, indexes, digest of its state;
- `entry`: an entry of the log, and what it does to nodes (`cluster.logs` reads them);
- `remark`: a violation that a driver saw by itself, such as a server that ended.

Times are integer nanoseconds since the run began, by one clock of the driver. Two moments
that are equal count as simultaneous: a driver that knows their order lets them differ.

A write is an operation from its first attempt to its last answer: whoever sends it again
does so under the same `Idempotency-Key`, which is the operation's `op`, and that is how it
is found in the log. The states of a node are short texts, see `node_state`; so are those of the list,
see `list_state`.
"""

from collections.abc import Iterable, Iterator, Sequence
from enum import StrEnum
from hashlib import blake2b
from pathlib import Path
from typing import Final

import msgspec

BUFFER_BYTES: Final = 64 << 10
"""How much a writer holds back; what a driver that is killed can lose."""
NEVER: Final = 1 << 62
"""When a call returned that nobody saw the end of."""
ABSENT: Final = "absent"
"""The state of a node that is not there."""
ALL_NODES: Final = ""
"""Stands for a node where the whole list was read or watched."""
LAB_WORKS: Final = "the lab works"
"""The promise of a remark that is about the lab: no server is to blame for it."""
NO_COMMAND: Final = msgspec.Raw()
_COUNT_BITS: Final = 32
_MARK_BYTES: Final = 8


class HistoryError(Exception):
    """A history that cannot be read: which file, which line, and why."""


class Verb(StrEnum):
    """What an operation asks for, or an entry does, of one node.

    `READY` and `DOWN` are heartbeats with that status. `UNDRAIN` ends a drain and opens
    the node, `CANCEL_DRAIN` leaves it closed. The last three are asked by the servers
    themselves: heartbeats that were missed, drains that are over, and all else.
    """

    READ = "read"
    REGISTER = "register"
    READY = "ready"
    DOWN = "down"
    INITIALIZING = "initializing"  # an agent that was away, before it is ready
    EVENT = "event"
    OPEN = "open"
    CLOSE = "close"
    DRAIN = "drain"
    UNDRAIN = "undrain"
    CANCEL_DRAIN = "cancel drain"
    PURGE = "purge"
    WRITE = "write"  # this and the next: of another system's register
    SWAP = "swap"
    MISS = "miss"
    END_DRAIN = "end drain"
    OTHER = "other"


class Answer(StrEnum):
    """How an operation ended, as its client knows it.

    The first four are answers: done, no such node, closed since the node drains, refused
    for another reason. `FAILED` is an operation that certainly did not happen, `UNKNOWN`
    one that may have, or still may.
    """

    DONE = "done"
    ABSENT = "absent"
    DRAINING = "draining"
    REFUSED = "refused"
    FAILED = "failed"
    UNKNOWN = "unknown"


class Record(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """One line of a history."""


class Run(Record, frozen=True, kw_only=True, tag="run"):
    """What was run, and how to run it again.

    `engine` is `real`, `simulation` or `foreign` (a server that is not ours); `replay` a
    command line. `healed_ns` is from when on no fault was under way, 0 if never.
    """

    engine: str
    seed: int | None = None
    scenario: str = ""
    servers: tuple[str, ...] = ()
    replay: str = ""
    versions: dict[str, str] = {}
    began_at: str = ""
    duration_ns: int = 0
    healed_ns: int = 0
    fault_kinds_min: int = 0
    """With fewer kinds of faults that took effect, the run is inconclusive."""


class Operation(Record, frozen=True, kw_only=True, tag="operation"):
    """One read or write of one node, or a read of the list (`ALL_NODES`).

    `index` is what the answer said: the index of the entry that a write made, 0 if it
    changed nothing; of a read the `X-Nomad-Index`. `seen` is the state of the node, or of
    the list, as a read showed it, "" of a list that nobody looked into; `digest` is that of
    the body. A stale read need not show the latest state.
    """

    op: str
    client: str
    verb: Verb
    node: str
    called_ns: int
    returned_ns: int = NEVER
    answer: Answer = Answer.UNKNOWN
    index: int = 0
    seen: str = ""
    digest: str = ""
    server: str = ""
    is_stale: bool = False
    attempts: int = 1


class Watch(Record, frozen=True, kw_only=True, tag="watch"):
    """One blocking read of one node, or of the list, by a client that goes on from it.

    `asked_index` and `wait_ms` are what was sent, the rest is as for an operation.
    `knows_leader` and `last_contact_ms` are what the answer's headers say, `epoch` counts
    the restores of a backup that the client knew of.
    """

    client: str
    node: str
    server: str
    asked_index: int
    wait_ms: int
    called_ns: int
    returned_ns: int = NEVER
    answer: Answer = Answer.UNKNOWN
    index: int = 0
    seen: str = ""
    digest: str = ""
    is_stale: bool = False
    knows_leader: bool = True
    last_contact_ms: int = 0
    epoch: int = 0


class Fault(Record, frozen=True, kw_only=True, tag="fault"):
    """Something that was done to the cluster.

    `targets` are servers, or links as `server1>server2`. `observed` says what showed that
    it took effect, "" if nothing did. `skipped` says why it was not done, where this
    machine cannot do it: then it counts for nothing.
    """

    kind: str
    targets: tuple[str, ...] = ()
    began_ns: int
    ended_ns: int = NEVER
    details: str = ""
    observed: str = ""
    skipped: str = ""


class ServerState(Record, frozen=True, kw_only=True, tag="server"):
    """What a server said of itself at one moment; `role` is `down` if it did not answer.

    `digest` is that of its state at `digest_index`, "" if it has none to show. `life`
    counts the data directories that it has had: with a new one it has forgotten all.
    """

    server: str
    at_ns: int
    role: str
    term: int = 0
    commit_index: int = 0
    applied_index: int = 0
    digest_index: int = 0
    digest: str = ""
    memory_mib: float = 0.0
    life: int = 1
    starved_ns: int = 0
    """How long it, or else the lab, waited for a processor since the last look."""


class Change(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """What an entry does to one node.

    The end of a drain counts only if the node was last modified at `modify_index`.
    """

    verb: Verb
    node: str
    modify_index: int = 0


class Entry(Record, frozen=True, kw_only=True, tag="entry"):
    """One entry of the log: which operation made it, and what it does to nodes.

    `op` is its idempotency key, `command` all that it asks for, without what is secret. An
    entry that repeats an earlier one changes nothing, and has none.
    """

    index: int
    term: int = 0
    op: str = ""
    changes: tuple[Change, ...] = ()
    command: msgspec.Raw = NO_COMMAND
    leaves_nothing: bool = False
    """It purged the last node: a log can be judged from here without what was before."""


class Remark(Record, frozen=True, kw_only=True, tag="remark"):
    """A violation that the driver saw itself: which promise was broken, and how."""

    at_ns: int
    promise: str
    text: str


AnyRecord = Run | Operation | Watch | Fault | ServerState | Entry | Remark

_encoder: Final = msgspec.json.Encoder()
_decoder: Final = msgspec.json.Decoder(AnyRecord)


class History(msgspec.Struct, kw_only=True, gc=False):
    """All of one run, by kind, each in the order in which it was written down."""

    run: Run = Run(engine="unknown")
    operations: list[Operation] = []
    watches: list[Watch] = []
    faults: list[Fault] = []
    servers: list[ServerState] = []
    entries: list[Entry] = []
    remarks: list[Remark] = []

    def add(self, record: AnyRecord) -> None:
        """Take one more record; of several `run` records the last one holds."""
        match record:
            case Operation():
                self.operations.append(record)
            case Entry():
                self.entries.append(record)
            case Watch():
                self.watches.append(record)
            case Fault():
                self.faults.append(record)
            case ServerState():
                self.servers.append(record)
            case Remark():
                self.remarks.append(record)
            case Run():
                self.run = record

    def records(self) -> Iterator[AnyRecord]:
        """Yield all of it, to be written to a file."""
        yield self.run
        yield from self.operations
        yield from self.watches
        yield from self.faults
        yield from self.servers
        yield from self.entries
        yield from self.remarks


def node_state(status: str, eligibility: str, *, drains: bool) -> str:
    """Return a node's state as histories have it, such as `ready eligible`."""
    return f"{status} {eligibility}{' draining' if drains else ''}"


def node_mark(node: str, state: str, modify_index: int) -> int:
    """Return what a node adds to the sum that stands for a list, 0 if it is not there."""
    if state == ABSENT:
        return 0
    text = f"{node} {state} {modify_index}".encode()
    mark = int.from_bytes(blake2b(text, digest_size=_MARK_BYTES).digest())
    return (mark << _COUNT_BITS) + 1


def list_state(marks: int) -> str:
    """Return the state of a list as histories have it, such as `2 nodes 5f…`.

    `marks` is the sum of those of its nodes: one can change without a look at the others.
    """
    count = marks & ((1 << _COUNT_BITS) - 1)
    hashed = (marks >> _COUNT_BITS) & ((1 << 8 * _MARK_BYTES) - 1)
    return f"{count} nodes {hashed:016x}"


def find_gap(entries: Sequence[Entry]) -> str:
    """Say what is missing of a log, "" if nothing is."""
    if not entries:
        return "there is no log to judge by"
    if entries[0].index != 1 and not entries[0].leaves_nothing:
        return f"the log begins at {entries[0].index}, what was before it is gone"
    if entries[-1].index - entries[0].index + 1 != len(entries):
        return f"the log has {len(entries)} of {entries[-1].index} entries"
    return ""


class HistoryWriter:
    """Writes records to a file as they come; use it in a `with` statement."""

    def __init__(self, path: Path) -> None:
        self._file = path.open("wb", buffering=BUFFER_BYTES)

    def __enter__(self) -> "HistoryWriter":
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()

    def write(self, record: AnyRecord) -> None:
        self._file.write(_encoder.encode(record) + b"\n")


def write_history(path: Path, records: Iterable[AnyRecord]) -> None:
    with HistoryWriter(path) as writer:
        for record in records:
            writer.write(record)


def read_records(path: Path) -> Iterator[AnyRecord]:
    """Yield the records of a file; a last line that was cut short is left out.

    Raises `HistoryError` for a line that is no record.
    """
    with path.open("rb") as lines:
        for number, line in enumerate(lines, 1):
            if not line.endswith(b"\n"):
                return
            try:
                yield _decoder.decode(line)
            except msgspec.MsgspecError as error:
                raise HistoryError(f"{path}, line {number}: {error}") from error


def read_history(path: Path) -> History:
    """Return all of a file by kind; raises `HistoryError` and `OSError`."""
    history = History()
    for record in read_records(path):
        history.add(record)
    return history
