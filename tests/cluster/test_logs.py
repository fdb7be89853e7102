"""Tests how the lab reads the servers' journals, and merges them into the log that
its checkers use.
"""

import subprocess
from collections.abc import Sequence
from signal import SIGTERM

import msgspec
import pytest
from msgspec.structs import replace

from cluster.checkers.logs import (
    Found,
    LogError,
    merge_logs,
    parse_journal,
    read_log,
    to_entries,
)
from cluster.history import NO_COMMAND, Change, Entry, Verb
from cluster.simulation.sender import command_of
from cluster.workload.clients import WEIGHTS
from cluster.workload.fleet import node_id
from nodestate.model.command import (
    Command,
    CompletedDrain,
    CompleteDrains,
    ExpireTokens,
    MissHeartbeats,
    SetDrain,
    StepClock,
)
from nodestate.model.encoding import encode_json
from nodestate.model.node import DrainStrategy
from nodestate.model.node_id import node_key
from nodestate.model.outcome import IdempotencyKey, Origin
from nodestate.raft.entries import NOOP_BODY, encode_command
from nodestate.replication.inspection import read_entries
from nodestate.storage import records
from nodestate.testing.simulated.disk import MemoryDisk
from tests.replication.journals import written

KEY = node_key(node_id(1))


async def journal_of(*bodies: bytes) -> list[Found]:
    disk = MemoryDisk()
    entries = [
        records.Entry(body=body, index=at, term=1) for at, body in enumerate(bodies, 1)
    ]
    await written(disk, entries)
    return list(parse_journal(encode_json(one) for one in read_entries(disk)))


def body_of(command: Command, sequence: int, *, key: str = "", floor: int = 1) -> bytes:
    origin = Origin("server1", "boot", sequence)
    idempotency = IdempotencyKey(key, b"") if key else None
    return encode_command(origin, command, floor=floor, idempotency=idempotency)


async def test_every_verb_is_read_back_from_the_journal_as_its_change():
    commands = [command_of("op", verb, KEY, at_ns=1) for verb in WEIGHTS]
    bodies = [
        body_of(command, at, key=f"op{at}") for at, command in enumerate(commands, 1)
    ]

    entries = to_entries(await journal_of(*bodies))

    assert [replace(entry, command=NO_COMMAND) for entry in entries] == [
        Entry(index=at, term=1, op=f"op{at}", changes=(change,))
        for at, verb in enumerate(WEIGHTS, 1)
        for change in [Change(verb, node_id(1))]
    ]
    kinds = [msgspec.json.decode(entry.command)["type"] for entry in entries]
    assert kinds == [command.__struct_config__.tag for command in commands]


async def test_a_step_of_the_time_changes_each_drain_with_a_deadline_once():
    def drain(number: int, deadline_ns: int) -> Command:
        key, strategy = node_key(node_id(number)), DrainStrategy(deadline=deadline_ns)
        return SetDrain(at_ns=1, key=key, strategy=strategy, seed=b"")

    step = StepClock(at_ns=1, decided_index=3, before_index=3, before_ns=0)
    commands = drain(1, 60), drain(2, 0), drain(3, -1), step, step
    bodies = [body_of(command, at) for at, command in enumerate(commands, 1)]

    *_, first, second = to_entries(await journal_of(*bodies))

    assert first.changes == (Change(Verb.MOVE_DEADLINE, node_id(1)),)
    assert second.changes == ()


async def test_commands_that_servers_propose_themselves_are_read_back_too():
    drains = (CompletedDrain(KEY, 7),)
    commands: Sequence[Command] = (
        MissHeartbeats(at_ns=1, keys=(KEY,), seed=b""),
        CompleteDrains(at_ns=1, drains=drains),
        ExpireTokens(at_ns=1, accessor_ids=()),
    )
    bodies = [body_of(command, at) for at, command in enumerate(commands, 1)]

    _, *entries = to_entries(await journal_of(NOOP_BODY, *bodies))

    assert [entry.changes for entry in entries] == [
        (Change(Verb.MISS, node_id(1)),),
        (Change(Verb.END_DRAIN, node_id(1)),),
        (),
    ]


def found(index: int, **fields) -> Found:
    changes = (Change(Verb.CLOSE, "n"),)
    common = {"term": 1, "boot_id": "b", "sequence": index, "floor": 1}
    return Found(**{"index": index, "changes": changes, **common, **fields})


@pytest.mark.parametrize(
    ("repeated", "is_new"),
    [
        (found(3), True),
        (found(3, sequence=2), False),
        (found(3, sequence=2, boot_id="other"), True),
        (found(3, op="op2"), False),
        (found(3, op="op2", caller="other"), True),
        (found(3, sequence=3, floor=4), False),
        (found(3, boot_id="other", floor=2), False),
        (found(3, sequence=2, floor=0), True),
    ],
)
def test_a_repeated_request_changes_nothing(repeated, is_new):
    *_, entry = to_entries([found(1), found(2, op="op2"), repeated])

    assert bool(entry.changes) is is_new


def test_an_agents_idempotency_key_is_not_used_up_while_its_node_is_purged():
    register, purge, event = (
        {"changes": (Change(verb, "n"),)}
        for verb in (Verb.REGISTER, Verb.PURGE, Verb.EVENT)
    )
    log = [
        found(1, **register),
        found(2, **purge),
        found(3, op="event", **event),
        found(4, **register),
        found(5, op="event", **event),
        found(6, op="event", **event),
    ]

    assert [bool(entry.changes) for entry in to_entries(log)] == [True] * 5 + [False]


def test_an_agents_idempotency_key_is_used_up_if_a_hold_has_prevented_the_purge():
    verbs = (Verb.REGISTER, Verb.HOLD, Verb.PURGE, Verb.EVENT, Verb.EVENT)
    log = [
        found(index, op=str(verb), changes=(Change(verb, "n"),))
        for index, verb in enumerate(verbs, 1)
    ]

    assert [bool(entry.changes) for entry in to_entries(log)] == [True] * 4 + [False]


def test_partial_logs_merge_into_the_whole_log():
    log = [found(index) for index in range(1, 9)]

    assert merge_logs([log[5:], [], log[2:6], log[:4]]) == log
    assert merge_logs([[*log[:4], *log[6:]], log[2:7]]) == log
    assert merge_logs([]) == []


def test_a_merge_prefers_the_log_that_would_win_an_election():
    log = [found(1), found(2, term=2)]
    given_up = [found(1), found(2), found(3)]

    assert merge_logs([given_up, log]) == log


def test_a_merge_drops_an_older_log_that_shares_no_entry_with_the_newest():
    log = [found(3, term=2)]

    assert merge_logs([[found(1), found(2), found(3)], log]) == log


def test_two_entries_of_one_index_and_term_are_an_error():
    with pytest.raises(LogError, match="two servers differ"):
        merge_logs([[found(1), found(2)], [found(1), found(2, op="other")]])


@pytest.mark.parametrize(
    ("code", "error"), [(1, LogError), (-SIGTERM, subprocess.CalledProcessError)]
)
def test_only_a_reader_that_refuses_a_journal_blames_the_server(
    monkeypatch, tmp_path, code, error
):
    ended = subprocess.CompletedProcess([], code, b"", b"")
    monkeypatch.setattr(subprocess, "run", lambda *_, **__: ended)

    with pytest.raises(error):
        read_log(tmp_path)
