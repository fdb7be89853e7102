"""Entries that releases wrote must have the effects that they had then, byte for byte.

A failure means that servers of two releases would make two states of one log. Guard the
change by the state's version; never write a file of `golden/` anew. `recordings.py` says
how a release is pinned.
"""

from functools import cache
from typing import get_args

import pytest

from nodestate.model.command import AskOfMember, Command, RaiseVersion
from nodestate.model.encoding import MSGPACK, msgpack_decoder
from nodestate.model.outcome import Accepted, Outcome
from nodestate.raft.entries import decode_body
from tests.build import new_state
from tests.fsm import recordings
from tests.fsm.images import table_digests
from tests.fsm.recordings import apply_body, pieces_of, short_digests
from tests.fsm.saving import load

# File: its state version, and how many commands there were.
PINNED = {
    "ed888dc-v3": (3, 33),
    "1855ed5-v3": (3, 33),  # the same entries, applied during a rolling upgrade
    "1855ed5-v4": (4, 41),
    "e2988a8-v5": (5, 55),
    "b7e7e3b-v6": (6, 78),
    "7e56301-v7": (7, 78),
    "a66e279-v8": (8, 81),
    "2a48d51-v9": (9, 84),
    "93be210-v10": (10, 84),
    "ee97fea-v11": (11, 84),
    "b2b676e-v12": (12, 84),
    "925748f-v13": (13, 84),
    "0894f7b-v14": (14, 84),
}
# The records of ed888dc have fewer fields than any later release writes, so its states
# are compared after loading. The newest comes first, since a sliced sweep keeps that one.
SAME_BYTES = [name for name in reversed(PINNED) if name != "ed888dc-v3"]
OUTCOMES = msgpack_decoder(Outcome)

read = cache(recordings.read)


def test_every_recording_file_is_pinned():
    files = recordings.FOLDER.glob("*.msgpack.xz")

    assert {path.name.removesuffix(".msgpack.xz") for path in files} == set(PINNED)


@pytest.mark.parametrize("name", PINNED)
def test_each_recording_covers_every_command_of_its_state_version(name):
    version, command_count = PINNED[name]
    with_effect = set()

    for log in read(name).values():
        is_at_version = False
        for entry in log.entries:
            command = decode_body(entry.body).command
            outcome = OUTCOMES.decode(entry.outcome)
            if isinstance(command, RaiseVersion) and command.version == version:
                is_at_version = True
            if is_at_version and isinstance(outcome, Accepted) and outcome.index:
                with_effect.add(type(command))

    known = {kind for kind in get_args(Command) if kind.since <= version}
    assert with_effect == known - {AskOfMember}  # which only the history reads
    assert len(with_effect) == command_count


@pytest.mark.sweep
@pytest.mark.parametrize("name", SAME_BYTES)
def test_a_replay_gives_the_same_outcomes_digests_and_snapshot(name):
    for source, log in read(name).items():
        state = new_state(version=0)
        for entry in log.entries:
            where = f"entry {entry.index} of {source}: {decode_body(entry.body)}"

            outcome = apply_body(state, entry.index, entry.body)

            assert outcome == OUTCOMES.decode(entry.outcome), where
            assert MSGPACK.encode(outcome) == entry.outcome, where
            assert short_digests(state) == entry.digests, where
        assert table_digests(state) == log.digests, source
        assert pieces_of(state) == log.pieces, source


@pytest.mark.sweep
@pytest.mark.parametrize("name", SAME_BYTES)
def test_a_loaded_snapshot_has_the_same_digests_and_bytes(name):
    for source, log in read(name).items():
        state = load(log.pieces)

        assert table_digests(state) == log.digests, source
        assert pieces_of(state) == log.pieces, source


def test_a_replay_of_ed888dc_gives_its_outcomes_and_the_state_of_its_snapshot():
    for source, log in read("ed888dc-v3").items():
        state = new_state(version=0)
        for entry in log.entries:
            outcome = apply_body(state, entry.index, entry.body)

            assert outcome == OUTCOMES.decode(entry.outcome), (source, entry.index)
        assert table_digests(state) == table_digests(load(log.pieces)), source
