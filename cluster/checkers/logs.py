"""Reads the journals of stopped servers, and turns them into a history's entries.

`nodestate operator journal` prints the journals. Each command is translated into the
history's verbs. A duplicate request, which the state machine skips, changes nothing
here either.
"""

import itertools
import subprocess
import sys
import uuid
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from cluster.checkers.condition_model import HEARD, SUSPECTED
from cluster.checkers.node_model import STEPS
from cluster.history import (
    ABSENT,
    ALL_NODES,
    NO_COMMAND,
    Change,
    Entry,
    Reported,
    Verb,
    node_state,
)
from nodestate.model.node import ELIGIBLE, NodeStatus

READ_S: Final = 120.0
_STATUS_VERBS: Final = {
    one.value: one for one in (Verb.READY, Verb.DOWN, Verb.INITIALIZING)
}
_OF_AGENTS: Final = {Verb.READY, Verb.DOWN, Verb.EVENT}


class LogError(Exception):
    """A server's log cannot be read, or the logs of two servers disagree."""


class Found(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A log entry as one server has it, with the identity of its request.

    `boot_id`, `sequence` and `floor` come from the proposing server, `caller` and `op`
    from the client. An entry without a `boot_id` is no request.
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
    """Merge the journals of stopped servers into one log.

    Each server has compacted its log to a different index, so even an old copy may add
    entries. Raises `LogError` if a journal cannot be read, or if two disagree on an
    entry.
    """
    return to_entries(merge_logs([read_log(one) for one in data_dirs]))


def read_log(data_dir: Path) -> list[Found]:
    command = [sys.executable, "-m", "nodestate", "operator", "journal", str(data_dir)]
    run = subprocess.run(command, capture_output=True, timeout=READ_S, check=False)
    if run.returncode == 1:
        raise LogError(f"{data_dir}: {run.stderr.decode(errors='replace').strip()}")
    run.check_returncode()  # an interrupted reader has not judged the journal
    return list(parse_journal(run.stdout.splitlines()))


def parse_journal(lines: Iterable[bytes]) -> Iterator[Found]:
    """Yield the entries of what `operator journal` printed."""
    for line in lines:
        found: dict[str, Any] = msgspec.json.decode(line)
        if "Index" not in found or found.get("IsReplaced"):
            continue  # the end marker, or an entry that a later leader replaced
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
    """Merge several logs, each of which may lack its start.

    The most up-to-date log wins, as in an election. Another log that shares an entry with the
    winner is right up to that entry, and may supply earlier entries (Raft, section 5.3: log
    matching). Raises `LogError` if two have different entries of one index and term.
    """
    parts = (part for log in logs for part in _split(log))
    ranked = sorted(
        parts, key=lambda part: (part[-1].term, part[-1].index), reverse=True
    )
    known: dict[tuple[int, int], Found] = {}
    for found in itertools.chain(*ranked):
        if (other := known.setdefault((found.index, found.term), found)) != found:
            raise LogError(f"two servers differ: {other} and {found}")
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
    """Yield the contiguous parts of a log; an installed snapshot leaves a gap."""
    begin = 0
    for at in range(1, len(log) + 1):
        if at == len(log) or log[at].index != log[at - 1].index + 1:
            yield log[begin:at]
            begin = at


def _reaches_before(log: Sequence[Found], first: Found) -> bool:
    """Say whether a log contains `first`, and begins before it."""
    position = first.index - log[0].index
    return 0 < position < len(log) and log[position] == first


def to_entries(log: Sequence[Found]) -> list[Entry]:
    """Convert a log to a history's entries; the entry of a repeated request gets no changes."""
    is_whole = bool(log) and log[0].index == 1
    unseen = (
        ABSENT if is_whole else node_state(NodeStatus.READY, ELIGIBLE, drains=False)
    )
    states: dict[str, str] = defaultdict(lambda: unseen)
    floors: dict[str, int] = {}
    proposals: set[tuple[str, int]] = set()
    keys: set[tuple[str, str]] = set()

    def is_new(found: Found) -> bool:
        if not found.boot_id or not found.floor:
            return True
        floor = max(floors.get(found.boot_id, 1), found.floor)
        proposal, key = (found.boot_id, found.sequence), (found.caller, found.op)
        is_forgotten = is_whole and found.boot_id not in floors and found.floor > 1
        if is_forgotten or proposal in proposals or found.sequence < floor:
            return False
        floors[found.boot_id] = floor
        proposals.add(proposal)
        if found.op and key in keys:
            return False
        # An agent's request for an absent node does not use up its idempotency key.
        nodes = (one.node for one in found.changes if one.verb in _OF_AGENTS)
        if all(states[node] != ABSENT for node in nodes):
            keys.add(key)
        return True

    entries = []
    deadlines = _Deadlines()
    for found in log:
        entry = Entry(index=found.index, term=found.term, op=found.op)
        if is_new(found):
            changes = tuple(deadlines.changes_of(found))
            entry = replace(entry, changes=changes, command=found.command)
        for change in entry.changes:
            states[change.node] = STEPS[change.verb][states[change.node]].after
        entries.append(entry)
    return entries


class _Deadlines:
    """Finds the nodes that a step of the cluster's time changes, since its entry names none."""

    def __init__(self) -> None:
        self._has_deadline: dict[str, bool] = {}
        """By node, whether its last drain had a deadline; the model knows if it still drains."""
        self._step_index = 0

    def changes_of(self, found: Found) -> Iterator[Change]:
        for change in found.changes:
            if change.verb is Verb.DRAIN:
                self._has_deadline[change.node] = change.has_deadline
            if change.verb is not Verb.MOVE_DEADLINE:
                yield change
            elif change.modify_index >= self._step_index:
                # `modify_index` holds the step's `decided_index`. The servers ignore a step that
                # was decided before the last one was logged.
                self._step_index = found.index
                nodes = (node for node, has in self._has_deadline.items() if has)
                yield from (Change(change.verb, node) for node in nodes)


def changes_of(command: Mapping[str, Any]) -> list[Change]:
    """Return what a command, as JSON, does to each node that it names."""
    match command:
        case {"type": "node.register", "registrations": registrations}:
            return [change for one in registrations for change in _registered(one)]
        case {"type": "node.status", "key": key, "status": status}:
            return [_change(_STATUS_VERBS.get(status, Verb.OTHER), key)]
        case {"type": "node.miss_heartbeat", "keys": keys}:
            seen_index = command.get("seen_index", 0)
            return [_change(Verb.MISS, key, seen_index) for key in keys]
        case {"type": "node.events", "key": key}:
            return [_change(Verb.EVENT, key)]
        case {"type": "node.drain", "key": key, "strategy": None}:
            opens = command.get("mark_eligible", False)
            return [_change(Verb.UNDRAIN if opens else Verb.CANCEL_DRAIN, key)]
        case {"type": "node.drain", "key": key, "strategy": strategy}:
            has_deadline = strategy["Deadline"] > 0
            return [replace(_change(Verb.DRAIN, key), has_deadline=has_deadline)]
        case {"type": "clock.step", "decided_index": decided_index}:
            return [_change(Verb.MOVE_DEADLINE, ALL_NODES, decided_index)]
        case {"type": "node.drain_complete", "drains": drains}:
            return [_change(Verb.END_DRAIN, one["key"]) for one in drains]
        case {"type": "node.eligibility", "key": key, "eligibility": eligibility}:
            return [_change(Verb.OPEN if eligibility == ELIGIBLE else Verb.CLOSE, key)]
        case {"type": "node.purge", "keys": keys}:
            return [_change(Verb.PURGE, key) for key in keys]
        case {"type": "node.hold" | "node.release_hold" as kind, "key": key}:
            return [_change(Verb.HOLD if kind == "node.hold" else Verb.RELEASE, key)]
        case _:
            return _changes_of_conditions(command)


def _registered(registration: Mapping[str, Any]) -> Iterator[Change]:
    """Yield the changes of a registration: `REGISTER`, and then the status if it is not `ready`.

    The node model assumes that a registered node is `ready`.
    """
    yield _change(Verb.REGISTER, registration["key"])
    match registration:
        case {"key": key, "node": {"Status": "initializing" | "down" as status}}:
            yield _change(_STATUS_VERBS[status], key)
        case _:
            pass


def _changes_of_conditions(command: Mapping[str, Any]) -> list[Change]:
    match command:
        case {"type": "node.suspect", "keys": keys}:
            verdicts = dict.fromkeys(keys, SUSPECTED)
            verdicts |= dict.fromkeys(command.get("heard", ()), HEARD)
            return [
                replace(_change(Verb.SUSPECT, key), reports=(verdict,))
                for key, verdict in verdicts.items()
            ]
        case {"type": "node.conditions", "key": key, "reports": reports}:
            change = replace(
                _change(Verb.REPORT, key),
                reports=msgspec.convert(reports, tuple[Reported, ...]),
                at_ns=command["at_ns"],
                spares_others=command.get("spares_other_sources", False),
            )
            return [change]
        case {"type": "node.expire_conditions", "keys": keys, "at_ns": at_ns}:
            return [replace(_change(Verb.EXPIRE, key), at_ns=at_ns) for key in keys]
        case _:
            return []


def _change(verb: Verb, key: str, modify_index: int = 0) -> Change:
    """Return a change that names the node by UUID; simulated nodes have short ids."""
    return Change(verb, str(uuid.UUID(key)) if len(key) == 32 else key, modify_index)
