"""The log of stopped servers as entries of a history: what really happened, in order.

`nodestate operator journal` prints them. What they do to nodes is said in the words of
histories; whatever the state machine passes over as a repetition changes nothing here
either.
"""

import subprocess
import sys
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from cluster.history import NO_COMMAND, Change, Entry, Verb
from nodestate.model.node import ELIGIBLE

READ_S: Final = 120.0
_STATUS_VERBS: Final = {"ready": Verb.READY, "down": Verb.DOWN}
_OF_AGENTS: Final = {Verb.READY, Verb.DOWN, Verb.EVENT}


class LogError(Exception):
    """A log that cannot be read, or logs that disagree."""


class Found(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """An entry as one server has it, and whose request it is.

    `boot_id`, `sequence` and `floor` are those of the server that proposed it, `caller`
    and `op` those of the client; without a `boot_id` it is no request.
    """

    index: int
    term: int
    boot_id: str = ""
    sequence: int = 0
    floor: int = 0
    caller: str = ""
    op: str = ""
    changes: tuple[Change, ...] = ()
    command: msgspec.Raw = NO_COMMAND


def read_logs(data_dirs: Iterable[Path]) -> list[Entry]:
    """Return the log of servers that are stopped, from what all of them have of it.

    A server's log begins after its last snapshots, and another's may begin earlier; even
    an old copy may help. Raises `LogError` if a log cannot be read, or if two say
    different things of one entry.
    """
    return to_entries(merge_logs([read_log(one) for one in data_dirs]))


def read_log(data_dir: Path) -> list[Found]:
    """Return what one stopped server has of the log."""
    command = [sys.executable, "-m", "nodestate", "operator", "journal", str(data_dir)]
    run = subprocess.run(command, capture_output=True, timeout=READ_S, check=False)
    if run.returncode != 0:
        raise LogError(f"{data_dir}: {run.stderr.decode(errors='replace').strip()}")
    return list(parse_journal(run.stdout.splitlines()))


def parse_journal(lines: Iterable[bytes]) -> Iterator[Found]:
    """Yield the entries of what `operator journal` printed."""
    for line in lines:
        found: dict[str, Any] = msgspec.json.decode(line)
        if "Index" not in found or found.get("IsReplaced"):
            continue  # where reading ended, or what another leader replaced
        index, term, body = found["Index"], found["Term"], found.get("Body")
        if found["Kind"] != "command" or not body:
            yield Found(index=index, term=term)
            continue
        origin, command = body["Origin"], body["Command"]
        yield Found(
            index=index,
            term=term,
            boot_id=origin["BootID"],
            sequence=origin["Sequence"],
            floor=body["Floor"],
            caller=command.get("asked_by", ""),
            op=body.get("IdempotencyKey", ""),
            changes=tuple(changes_of(command)),
            command=msgspec.Raw(msgspec.json.encode(command)),
        )


def merge_logs(logs: Iterable[Sequence[Found]]) -> list[Found]:
    """Return one log from several, each of which may lack its start.

    The one that would win an election is right. Another one is as far as they have an
    entry in common, and may so tell what was before (Raft, section 5.3: log matching).
    Raises `LogError` if two have different entries of one index and term.
    """
    parts = (part for log in logs for part in _split(log))
    ranked = sorted(
        parts, key=lambda part: (part[-1].term, part[-1].index), reverse=True
    )
    _check_matching(ranked)
    if not ranked:
        return []
    merged = list(ranked[0])
    while True:
        earlier = [log for log in ranked if _reaches_before(log, merged[0])]
        if not earlier:
            return merged
        log = min(earlier, key=lambda one: one[0].index)
        merged = [*log[: merged[0].index - log[0].index], *merged]


def _split(log: Sequence[Found]) -> Iterator[Sequence[Found]]:
    """Yield the parts of a log without a gap: a snapshot may have taken the place of one."""
    begin = 0
    for at in range(1, len(log) + 1):
        if at == len(log) or log[at].index != log[at - 1].index + 1:
            yield log[begin:at]
            begin = at


def _reaches_before(log: Sequence[Found], first: Found) -> bool:
    """Say whether a log begins before an entry, and has it."""
    position = first.index - log[0].index
    return 0 < position < len(log) and log[position] == first


def _check_matching(logs: Iterable[Sequence[Found]]) -> None:
    known: dict[tuple[int, int], Found] = {}
    for log in logs:
        for found in log:
            other = known.setdefault((found.index, found.term), found)
            if other != found:
                raise LogError(f"two servers differ: {other} and {found}")


def to_entries(log: Sequence[Found]) -> list[Entry]:
    """Return the entries of a log; a repeated request changes nothing."""
    repetitions = _Repetitions(is_whole=bool(log) and log[0].index == 1)
    entries = []
    for found in log:
        entry = Entry(index=found.index, term=found.term, op=found.op)
        if repetitions.is_new(found):
            repetitions.note(found)
            entry = replace(entry, changes=found.changes, command=found.command)
        entries.append(entry)
    return entries


class _Repetitions:
    """What servers and clients have asked already: the state machine counts it once."""

    def __init__(self, *, is_whole: bool) -> None:
        self._is_there: dict[str, bool] = {}
        self._is_whole = is_whole
        self._floors: dict[str, int] = {}
        self._sent: set[tuple[str, int]] = set()
        self._keys: set[tuple[str, str]] = set()

    def is_new(self, found: Found) -> bool:
        if not found.boot_id or not found.floor:
            return True
        floor = max(self._floors.get(found.boot_id, 1), found.floor)
        sent = found.boot_id, found.sequence
        is_first = found.boot_id not in self._floors
        is_forgotten = self._is_whole and is_first and found.floor > 1
        if is_forgotten or sent in self._sent or found.sequence < floor:
            return False
        self._floors[found.boot_id] = floor
        self._sent.add(sent)
        key = found.caller, found.op
        if found.op and key in self._keys:
            return False
        if not self._is_refused_agent(found):
            self._keys.add(key)
        return True

    def note(self, found: Found) -> None:
        """Take down which nodes there are after an entry that is new."""
        for change in found.changes:
            if change.verb in {Verb.REGISTER, Verb.PURGE}:
                self._is_there[change.node] = change.verb is Verb.REGISTER

    def _is_refused_agent(self, found: Found) -> bool:
        """Say whether an agent speaks of a node that is gone: that uses up no key."""
        return any(
            change.verb in _OF_AGENTS
            and not self._is_there.get(change.node, not self._is_whole)
            for change in found.changes
        )


def changes_of(command: Mapping[str, Any]) -> Iterator[Change]:
    """Yield what a command, as JSON, does to each node that it names."""
    read = _READERS.get(command["type"])
    if read is not None:
        yield from read(command)


def _registrations(command: Mapping[str, Any]) -> Iterator[Change]:
    for one in command["registrations"]:
        yield Change(Verb.REGISTER, _node_id(one["key"]))


def _status(command: Mapping[str, Any]) -> Iterator[Change]:
    verb = _STATUS_VERBS.get(command["status"], Verb.OTHER)
    yield Change(verb, _node_id(command["key"]))


def _eligibility(command: Mapping[str, Any]) -> Iterator[Change]:
    is_opening = command["eligibility"] == ELIGIBLE
    yield Change(Verb.OPEN if is_opening else Verb.CLOSE, _node_id(command["key"]))


def _drain(command: Mapping[str, Any]) -> Iterator[Change]:
    verb = Verb.DRAIN
    if command["strategy"] is None:
        opens = command.get("mark_eligible", False)
        verb = Verb.UNDRAIN if opens else Verb.CANCEL_DRAIN
    yield Change(verb, _node_id(command["key"]))


def _ended_drains(command: Mapping[str, Any]) -> Iterator[Change]:
    for drain in command["drains"]:
        yield Change(Verb.END_DRAIN, _node_id(drain["key"]), drain["modify_index"])


def _events(command: Mapping[str, Any]) -> Iterator[Change]:
    yield Change(Verb.EVENT, _node_id(command["key"]))


def _each_key(verb: Verb) -> Callable[[Mapping[str, Any]], Iterator[Change]]:
    def read(command: Mapping[str, Any]) -> Iterator[Change]:
        return (Change(verb, _node_id(key)) for key in command["keys"])

    return read


_READERS: Final[Mapping[str, Callable[[Mapping[str, Any]], Iterator[Change]]]] = {
    "node.register": _registrations,
    "node.status": _status,
    "node.miss_heartbeat": _each_key(Verb.MISS),
    "node.events": _events,
    "node.drain": _drain,
    "node.drain_complete": _ended_drains,
    "node.eligibility": _eligibility,
    "node.purge": _each_key(Verb.PURGE),
}


def _node_id(key: str) -> str:
    """Return a node's id as clients send it; simulated ones have short names."""
    return str(uuid.UUID(key)) if len(key) == 32 else key
