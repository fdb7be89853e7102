"""The history of one run: the clients' requests and answers, and the faults.

A history is a file of JSON lines, one record per line, ordered by when each recorded action ended.
Runs on simulated and on real servers both write a history; the checkers and the report page read
it. Every record has a `type`:

- `run`, once and first: engine, seed, servers, versions, the command that repeats it;
- `operation`: a read or write of a client, with its call and its return;
- `watch`: the same for a blocking read;
- `listing`: an answer to a client that keeps a copy of a list;
- `variable`: a write, deletion or read of a variable, or a restore of all;
- `replacement`: a member that was replaced by an empty one;
- `fault`: an injected fault, and its observed effect;
- `coverage`, once: how much of the scenario was played, and what was skipped;
- `server`: a server's status: role, term, indexes, digest of its state;
- `entry`: an entry of the log, and what it does to nodes (`checkers.logs` reads them);
- `remark`: a violation that the lab saw directly, such as a server that exited.

Times are integer nanoseconds since the run began, by the lab's one clock. Equal times count as
simultaneous; an engine that knows the order of two events gives them different times.

A write is one operation from its first attempt to its last answer. Retries use the same
`Idempotency-Key`, which is the operation's `op` and identifies its log entry. States
are short strings: see `node_state` for a node, and `list_state` for the list.
"""

from collections.abc import Iterable, Iterator, Sequence
from enum import StrEnum
from hashlib import blake2b
from pathlib import Path
from typing import Final

import msgspec

BUFFER_BYTES: Final = 64 << 10
"""The size of the writer's buffer. At most this many bytes are lost if the lab is killed."""
NEVER: Final = 1 << 62
"""The return time of a call that never returned."""
ABSENT: Final = "absent"
"""The state of a node that does not exist."""
OWNER: Final = "lab"
"""The owner of the holds that the lab's clients place on nodes."""
ALL_NODES: Final = ""
"""The `node` of an operation that reads or watches the whole list."""
LAB_WORKS: Final = "the lab works"
"""The `promise` of a remark about a failure of the lab, not of a server."""
NO_COMMAND: Final = msgspec.Raw()
_COUNT_BITS: Final = 32
_MARK_BYTES: Final = 8

Span = tuple[int, int]
"""A period of a run: its first and its last nanosecond."""


class HistoryError(Exception):
    """A history cannot be read; the message gives the file, the line and the reason."""


class Verb(StrEnum):
    """What an operation or a log entry does to one node.

    `READY` and `DOWN` are heartbeats with that status. `OPEN` and `CLOSE` make a node eligible and
    ineligible. `UNDRAIN` ends a drain and makes the node eligible, `CANCEL_DRAIN` leaves it
    ineligible. `HOLD` and `RELEASE` place and release a hold of `OWNER`, which has no drain and no
    end time. `REPORT` sets or clears conditions. The servers themselves propose the last six
    verbs. These stand for expired conditions, nodes that are marked as unreachable or as reached
    again, missed heartbeats, completed drains, deadlines that a step of the cluster's time has
    moved, and everything else.
    """

    READ = "read"
    REGISTER = "register"
    READY = "ready"
    DOWN = "down"
    INITIALIZING = "initializing"  # an agent has returned, and is not ready yet
    EVENT = "event"
    OPEN = "open"
    CLOSE = "close"
    DRAIN = "drain"
    UNDRAIN = "undrain"
    CANCEL_DRAIN = "cancel drain"
    PURGE = "purge"
    HOLD = "hold"
    RELEASE = "release"
    WRITE = "write"  # `WRITE` and `SWAP` are for a foreign system's registers
    SWAP = "swap"
    REPORT = "report"
    EXPIRE = "expire"
    SUSPECT = "suspect"
    MISS = "miss"
    END_DRAIN = "end drain"
    MOVE_DEADLINE = "move deadline"
    OTHER = "other"


class Answer(StrEnum):
    """How an operation ended, as its client knows it.

    The first four are definite answers: done, no such node, refused because the node is
    draining or held, refused for another reason. A `FAILED` operation certainly did not
    happen; an `UNKNOWN` one may have, or still may.
    """

    DONE = "done"
    ABSENT = "absent"
    DRAINING = "draining"
    REFUSED = "refused"
    FAILED = "failed"
    UNKNOWN = "unknown"


class VariableVerb(StrEnum):
    """What a request does to a variable or to the root keys; a restore affects all variables."""

    PUT = "put"
    DELETE = "delete"
    READ = "read"
    RESTORE = "restore"
    LIST_KEYS = "list_keys"
    ROTATE = "rotate"
    ROTATE_FULL = "rotate_full"
    REMOVE_KEY = "remove_key"


class Part(StrEnum):
    """An optional workload that a run on real servers can have, besides nodes and jobs.

    With `rotations` an operator rotates the root key, and asks to remove keys that are in use.
    `launches` are periodic jobs. `restore` ends the storm: a snapshot is saved, the variables are
    deleted, each server is emptied in turn, and the snapshot is restored. `followers` are clients
    that keep copies of lists, and are the only part that the simulation has too.
    """

    VARIABLES = "variables"
    ROTATIONS = "rotations"
    LAUNCHES = "launches"
    SERVICES = "services"
    RESTORE = "restore"
    FOLLOWERS = "followers"


class Record(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """One line of a history."""


class Run(Record, frozen=True, kw_only=True, tag="run"):
    """The first record of a history: what was run, and how to run it again.

    `engine` is `real`, `simulation`, `foreign` (another server with Nomad's API) or
    `registers` (any other system); `replay` is a command line. `healed_ns` is when the
    last fault had ended, 0 if the cluster was never healed.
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
    waited_for_rest: Span | None = None
    """The period in which the lab waited for the jobs to settle; set only if the lab gave up."""
    fault_kinds_min: int = 0
    """How many kinds of fault must take effect; with fewer, the run is inconclusive."""
    replacements_min: int = 0
    """How many members must be replaced; with fewer, the run is inconclusive."""
    parts: tuple[Part, ...] = ()
    """The scenario's optional workloads. Each gets its verdicts, even if it did nothing."""


class Operation(Record, frozen=True, kw_only=True, tag="operation"):
    """One read or write of one node, or a read of the list (`ALL_NODES`).

    `index` is the index in the answer. For a write it is that of the write's log entry, or 0 if the
    write changed nothing; for a read it is the `X-Nomad-Index`. `seen` is the state of the node or
    list that a read showed, "" for a list that was not parsed. `digest` is a hash of the body. A
    stale read need not show the latest state.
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
    """One blocking read of one node, or of the list, by a client that repeats it.

    `asked_index` and `wait_ms` are the request's parameters; the other fields are as in
    `Operation`. `knows_leader` and `last_contact_ms` come from the answer's headers.
    `epoch` counts the snapshot restores that the client knew of.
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


class Listing(Record, frozen=True, kw_only=True, tag="listing"):
    """One answer to a client that keeps a copy of the list `name`.

    The client asked with the parameter `since` if `has_since`, and otherwise with `index`. Its copy
    came from `last_server`, at `asked_index`; `seen` describes the copy after the answer.

    Only the simulation knows two further indexes. The server had applied `overdue_index` well
    before it answered, and has to remember all changes from `floor_index` on.
    """

    name: str
    has_since: bool
    server: str
    last_server: str
    asked_index: int
    wait_ms: int
    called_ns: int
    returned_ns: int
    index: int
    seen: str
    is_partial: bool = False
    removed_count: int = 0
    overdue_index: int = 0
    floor_index: int = NEVER


class VariableCall(Record, frozen=True, kw_only=True, tag="variable"):
    """One request about a variable or a root key, or the restore of a snapshot.

    `value` is what was written or read, `index` its `ModifyIndex`. `kept` has the
    `ModifyIndex` of each variable in a restored snapshot. `is_last` marks the reads of
    every variable on every member, once the cluster is healed.
    """

    op: str
    verb: VariableVerb
    path: str = ""
    server: str = ""
    called_ns: int
    returned_ns: int
    answer: Answer
    index: int = 0
    value: str = ""
    error: str = ""
    kept: dict[str, int] = {}
    is_last: bool = False


class Replacement(Record, frozen=True, kw_only=True, tag="replacement"):
    """The replacement of a member by an empty server, which must then become a voter.

    `failure` says what went wrong, and is "" after a success.
    """

    server: str
    at_ns: int
    failure: str = ""
    waited: Span | None = None
    """The period in which the lab waited for the step that failed."""


class Fault(Record, frozen=True, kw_only=True, tag="fault"):
    """A fault that was injected, or skipped.

    `targets` are servers, or links as `server1>server2`. `observed` describes its
    effect, "" if none was seen. `skipped` says why it was not injected; such a fault
    does not count.
    """

    kind: str
    targets: tuple[str, ...] = ()
    began_ns: int
    ended_ns: int = NEVER
    details: str = ""
    observed: str = ""
    skipped: str = ""


class Coverage(Record, frozen=True, kw_only=True, tag="coverage"):
    """How many of a scenario's steps and operations were played; `skipped` names the others.

    For `has_clients`, agents and operators count as clients too, although the history does not
    record their requests.
    """

    played_count: int = 0
    skipped: tuple[str, ...] = ()
    has_clients: bool = False
    unmodelled: dict[str, str] = {}
    """By node, the first log entry that the node model cannot follow (`checkers.unmodelled`)."""
    unjudged: dict[str, str] = {}
    """By promise, why its check was off for all or a part of a simulated run."""


class ServerState(Record, frozen=True, kw_only=True, tag="server"):
    """A server's status at one moment; `role` is `down` if it did not answer.

    `digest` is a hash of the server's state at `digest_index`, "" if it has none. `life` counts the
    data directories that the server has had: after a wipe it has forgotten everything.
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
    """How long the server, or the lab, waited for a processor since the last sample."""


class Reported(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A source's report of one node condition; without `healthy` it clears the condition."""

    name: str
    healthy: bool | None = None
    message: str = ""
    source: str = ""
    ttl: int = 0


class Change(
    msgspec.Struct, frozen=True, gc=False, array_like=True, omit_defaults=True
):
    """What an entry does to one node.

    `modify_index` is the node's, as the leader saw it. A missed heartbeat that has one takes effect
    only if the node was not modified later. `reports` and `at_ns` are for conditions; `at_ns` is
    the entry's own timestamp, not the lab's time.
    """

    verb: Verb
    node: str
    modify_index: int = 0
    reports: tuple[Reported, ...] = ()
    at_ns: int = 0
    spares_others: bool = False
    """Whether a report is dropped if its condition belongs to another source."""
    has_deadline: bool = False
    """Whether a drain has a deadline that a step of the time would move."""


class Entry(Record, frozen=True, kw_only=True, tag="entry"):
    """One entry of the log: which operation made it, and what it does to nodes.

    `op` is its idempotency key, `command` its command with secrets redacted. An entry
    that repeats an earlier request changes nothing, and has no command.
    """

    index: int
    term: int = 0
    op: str = ""
    changes: tuple[Change, ...] = ()
    command: msgspec.Raw = NO_COMMAND
    leaves_nothing: bool = False
    """Whether the entry purged the last node, so that checks can start here without the earlier
    log."""


class Remark(Record, frozen=True, kw_only=True, tag="remark"):
    """A violation that the lab saw directly: which promise was broken, and how."""

    at_ns: int
    promise: str
    text: str
    waited: Span | None = None
    """The period in which the lab waited; set if the violation is only a missed time limit."""


AnyRecord = (
    Run
    | Operation
    | Watch
    | Listing
    | VariableCall
    | Replacement
    | Fault
    | Coverage
    | ServerState
    | Entry
    | Remark
)

_encoder: Final = msgspec.json.Encoder()
_decoder: Final = msgspec.json.Decoder(AnyRecord)


class History(msgspec.Struct, kw_only=True, gc=False):
    """All records of one run, by type, each list in the order of recording."""

    run: Run = Run(engine="unknown")
    operations: list[Operation] = []
    watches: list[Watch] = []
    listings: list[Listing] = []
    variables: list[VariableCall] = []
    replacements: list[Replacement] = []
    faults: list[Fault] = []
    coverage: Coverage | None = None
    servers: list[ServerState] = []
    entries: list[Entry] = []
    remarks: list[Remark] = []

    def add(self, record: AnyRecord) -> None:
        """Add a record; of several `run` records the last one wins."""
        match record:
            case Operation():
                self.operations.append(record)
            case Entry():
                self.entries.append(record)
            case Watch():
                self.watches.append(record)
            case Listing():
                self.listings.append(record)
            case VariableCall():
                self.variables.append(record)
            case Replacement():
                self.replacements.append(record)
            case Fault():
                self.faults.append(record)
            case ServerState():
                self.servers.append(record)
            case Remark():
                self.remarks.append(record)
            case Coverage():
                self.coverage = record
            case Run():
                self.run = record

    def records(self) -> Iterator[AnyRecord]:
        yield self.run
        yield from self.operations
        yield from self.watches
        yield from self.listings
        yield from self.variables
        yield from self.replacements
        yield from self.faults
        if self.coverage is not None:
            yield self.coverage
        yield from self.servers
        yield from self.entries
        yield from self.remarks


def node_state(
    status: str, eligibility: str, *, drains: bool, owners: Sequence[str] = ()
) -> str:
    """Return a node's state as a short string, such as `ready eligible`."""
    held = f" held by {','.join(owners)}" if owners else ""
    return f"{status} {eligibility}{held}{' draining' if drains else ''}"


def node_mark(node: str, state: str, modify_index: int) -> int:
    """Return what a node adds to the checksum of the node list; an absent node adds 0."""
    if state == ABSENT:
        return 0
    text = f"{node} {state} {modify_index}".encode()
    mark = int.from_bytes(blake2b(text, digest_size=_MARK_BYTES).digest())
    return (mark << _COUNT_BITS) + 1


def list_state(marks: int) -> str:
    """Return a list's state as a short string, such as `2 nodes 5f…`.

    `marks` is the sum of `node_mark` over the list's nodes, so a change of one node needs no
    rescan.
    """
    count = marks & ((1 << _COUNT_BITS) - 1)
    hashed = (marks >> _COUNT_BITS) & ((1 << 8 * _MARK_BYTES) - 1)
    return f"{count} nodes {hashed:016x}"


def find_gap(entries: Sequence[Entry]) -> str:
    """Say what is missing from a log, and what the user can do; "" if the log is complete."""
    if not entries:
        return "there is no log to judge by; let the lab start the servers"
    advice = "the lab missed that part, so run again"
    if entries[0].index != 1 and not entries[0].leaves_nothing:
        return f"the log begins at {entries[0].index}, what was before it is gone; {advice}"
    if entries[-1].index - entries[0].index + 1 != len(entries):
        return f"the log has {len(entries)} of {entries[-1].index} entries; {advice}"
    return ""


class HistoryWriter:
    """Writes records to a file as they come; use it in a `with` statement."""

    def __init__(self, path: Path) -> None:
        self._file = path.open("wb", buffering=BUFFER_BYTES)

    def __enter__(self) -> HistoryWriter:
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

    Raises `HistoryError` for a line that is not a valid record.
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
    """Read a whole history; raises `HistoryError` and `OSError`."""
    history = History()
    for record in read_records(path):
        history.add(record)
    return history
