"""`.ci/replays [TESTS]`: this tree's state machine must do what the last release's does.

During an upgrade both apply one log, so a change without a version guard splits the replicas. The
recordings cover only the branches that a release had; a new branch is reached by its author's
test. So this program runs tests, and notes the commands that they apply. Both trees then apply
each log at the last release's state version, and also at the test's own version if that is older.
The outcome and the digests after each entry must be equal. A test that fails is reported, but does
not fail the comparison: `scripts/test` judges the tests.

A whole snapshot that a test restores is rewritten to the release's state version too. An integer
constant of `nodestate.fsm` or `nodestate.model` that a test patches is set in both trees, in every
module of these packages that has a constant of that name and real value.

TESTS are arguments for pytest. By default they are `SOURCES` of `recordings.py`, each `sweep` test
with all its inputs, but without the tests that use hypothesis or are marked `slow` or `release`.

What it cannot see:

- A branch that no chosen test reaches through `machine.apply` in the test's own process. A test
  that calls a `decide_*` function itself, or talks to a real server, gives no log.
- A change to events alone, to watch keys, to `machine.check`, or to what only readers use.
- A command that it leaves out, and counts: in a very large or long test, on a state that no server
  can have, or newer than the release.
- The pieces of a newer snapshot that is damaged or incomplete, and later restores in that log
  until the test abandons the first. Such a test must save its snapshot at the release's version.
- A restore that the test begins on one state, and finishes on a copy of that state.
- A branch that is reached only while the test has patched something else than such an integer: a
  function, a text, a `*_VERSION`, or a constant of another package. Nor a limit in `LIMITS_NOT_SET`.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

import msgspec
import pytest
from msgspec.structs import replace

from nodestate.errors import SnapshotError
from nodestate.fsm import machine
from nodestate.fsm.snapshot import version_of_head
from nodestate.fsm.state import State
from nodestate.model.command import AddRestorePiece, BeginRestore, RaiseVersion
from nodestate.model.settings import VERSION, StateVersion
from nodestate.model.versions import LATEST_VERSION, without_newer_fields
from nodestate.raft.entries import decode_body
from tests.fsm import player
from tests.fsm.noted_logs import read_tests
from tests.fsm.player import LENGTH_BYTES, Difference, Player, Replay, patching
from tests.fsm.recordings import SOURCES, body_of, pieces_of, run_tests
from tests.fsm.saving import load
from tests.releases import RELEASES, unpack

DEFAULT_TESTS = (
    *("-m", "not slow and not release and not hypothesis"),
    *("-k", "not recordings"),
    *SOURCES,
)
FAILURES_SHOWN_MAX = 20
OUTCOME_CHARACTERS_MAX = 300
UNREADABLE_PIECE = b"a piece cannot be read"

LIMITS_NOT_SET: dict[str, set[str]] = {}
"""By the name of a release: the patched limits that keep their real value in both trees.

List a limit that the release has with the same value, but under another name or as a bare number.
Only this tree would follow the patch, and the trees would differ although no servers do.
"""

# Why a command is left out.
OVER_LIMIT = "beyond the limits for one test"
IMPOSSIBLE = "with a state or a value that no server can have"
TOO_NEW = "newer than the state version"


class LabelledReplay(NamedTuple):
    """A replay for the release, with the test that it came from."""

    test: str
    replay: Replay
    version: int
    was_newer: bool
    """Whether the test's own state had a version that the release lacks."""
    rewritten_indexes: set[int]
    """The entries whose piece is of a snapshot that was rewritten to the release's version."""


# This tree's half


def at_version(pieces, version):
    """Return the snapshot at another state version, without the newer tables and fields."""
    state = load(pieces)
    known = state.settings.get(VERSION, StateVersion())
    state.put(State.settings, replace(known, number=version))
    for table in state.tables:
        for key, record in list(getattr(state, table.name).items()):
            if table.since > version:
                state.remove(table, key)
            elif (older := without_newer_fields(record, version)) != record:
                state.put_at(table, key, older)
        if table.since > version and table.has_index:
            state.indexes[table.name] = 0
    return pieces_of(state)


def announced_pieces(begin, later):
    """Return, by position, the first pieces in `later` that come in the order that `begin` needs.

    `later` has the positions and commands after `begin`.
    """
    found = {}
    for position, command in later:
        if getattr(command, "restore_id", None) != begin.restore_id:
            continue
        if isinstance(command, BeginRestore) and command.sha256 != begin.sha256:
            break  # the id now stands for another snapshot
        if isinstance(command, AddRestorePiece) and command.number == len(found):
            found[position] = command.piece
    return found


def with_older_restores(entries, version):
    """Rewrite each whole snapshot in a restore that is newer than `version` to that version.

    Return the entries, and the indexes of the rewritten pieces. A wrong checksum stays wrong.
    """
    decoded = [decode_body(body) for _, body in entries]
    commands = list(enumerate(entry.command for entry in decoded))
    changed = {}
    for start, begin in commands:
        if not isinstance(begin, BeginRestore):
            continue
        found = announced_pieces(begin, commands[start + 1 :])
        content = b"".join(found.values())
        try:
            is_newer = load(found.values()).version > version
        except SnapshotError:
            continue
        if not is_newer or len(content) != begin.byte_count:
            continue
        pieces = at_version(found.values(), version)
        older_content = b"".join(pieces)
        checksum = begin.sha256
        if checksum == sha256(content).digest():
            checksum = sha256(older_content).digest()
        changed[start] = replace(begin, byte_count=len(older_content), sha256=checksum)
        # Without the newer tables there may be fewer pieces: the entries that are over go.
        changed |= dict.fromkeys(found)
        for position, piece in zip(found, pieces, strict=False):
            changed[position] = replace(decoded[position].command, piece=piece)

    older, rewritten_indexes = [], set()
    for position, (index, body) in enumerate(entries):
        if position not in changed:
            older.append((index, body))
        elif command := changed[position]:
            older.append((index, body_of(command, decoded[position].request())))
            if isinstance(command, AddRestorePiece):
                rewritten_indexes.add(index)
    return older, rewritten_indexes


def body_to_append(state, body, version_max):
    """Return the body that this tree's proposer would append, `None` if it refuses the command."""
    entry = decode_body(body)
    command = entry.command
    if isinstance(command, RaiseVersion):
        # A leader raises the version only as far as every server knows it.
        command = replace(command, version=min(command.version, version_max))
    is_head = isinstance(command, AddRestorePiece) and command.number == 0
    if is_head and version_max < min(version_of_head(command.piece), LATEST_VERSION):
        # `check` lets this pass below `PERMITS_VERSION`, where no cluster of a release stays.
        return None
    if machine.check(state, command) is not None:
        return None
    if state.version < LATEST_VERSION:
        command = without_newer_fields(command, state.version)
    return body if command == entry.command else body_of(command, entry.request())


def play(pieces, entries, limits, version_max, left_out):
    """Apply the entries that may enter the log, and return them with this tree's effects."""
    ours = Player()
    replay = Replay(pieces, [], [ours.load(pieces)], limits)
    for index, noted in entries:
        if replay.effects[-1].error or ours.state.version > version_max:
            left_out[IMPOSSIBLE] += 1
            continue
        try:
            body = body_to_append(ours.state, noted, version_max)
        except Exception:  # noqa: BLE001  whatever this tree's dry run raises, an old leader appends
            body = noted
        if body is None:
            left_out[TOO_NEW] += 1
            continue
        replay.entries.append((index, body))
        replay.effects.append(ours.apply(index, body))
    return replay


def replays_of_log(name, log, version_max, left_out):
    """Yield a `LabelledReplay` of the log for each version; the log's limits must be set."""
    try:
        own = load(log.pieces).version
    except SnapshotError:
        left_out[IMPOSSIBLE] += len(log.entries)
        return
    entries, rewritten_indexes = with_older_restores(log.entries, version_max)
    for version in sorted({min(own, version_max) or version_max, version_max}):
        has_that_version = version == own == LATEST_VERSION
        pieces = log.pieces if has_that_version else at_version(log.pieces, version)
        # Each command counts once: at the release's version.
        counts = left_out if version == version_max else Counter()
        replay = play(pieces, entries, log.limits, version_max, counts)
        if replay.entries:
            was_newer = own > version_max
            yield LabelledReplay(name, replay, version, was_newer, rewritten_indexes)


def replays_of(tests, release, left_out):
    """Yield a `LabelledReplay` for each distinct log and version.

    `left_out` counts, by reason, the commands that are in no replay.
    """
    seen = set()
    not_set = LIMITS_NOT_SET.get(release.name, ())
    for test in tests:
        left_out[OVER_LIMIT] += test.over_limit
        left_out[IMPOSSIBLE] += test.unwritable
        for log in test.logs:
            content = msgspec.msgpack.encode(log)
            if content in seen:
                continue
            seen.add(content)
            log.limits = [one for one in log.limits if one.name not in not_set]
            with patching(log.limits):
                found = [
                    *replays_of_log(test.name, log, release.state_version, left_out)
                ]
            yield from found


# The release's half


def compare(replays, code):
    """Apply the replays with the release in the folder `code`; pair each with its `Difference`.

    The difference is `None` where the release agrees.
    """
    command = [sys.executable, "-P", player.__file__, code]
    environment = {**os.environ, "PYTHONPATH": str(code)}
    sent = []
    with subprocess.Popen(
        command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as process:
        # Send the replays one by one, so that the two trees work in parallel.
        for one in replays:
            content = msgspec.msgpack.encode(one.replay)
            process.stdin.write(len(content).to_bytes(LENGTH_BYTES) + content)
            sent.append(one)
        answer, _ = process.communicate()
    differences = msgspec.msgpack.decode(answer, type=list[Difference | None])
    return list(zip(sent, differences, strict=True))


# The verdict


def describe(sent, difference, release):
    """Return the lines that name the test, the entry and what differs."""
    ours, theirs = sent.replay.effects[difference.position], difference.effect
    where = "the snapshot before its first entry"
    if difference.position:
        index, body = sent.replay.entries[difference.position - 1]
        where = f"entry {index}, {type(decode_body(body).command).__name__}"
    lines = [f"DIFFERS {sent.test}", f"  {where}, at state version {sent.version}"]
    if not ours.error and not theirs.error:
        names = {name for name, _ in ours.digests.items() ^ theirs.digests.items()}
        if any(name.startswith("form-") for name in names):
            lines.append("  a record has other fields: a new field needs `Since`")
        tables = sorted(name for name in names if not name.startswith("form-"))
        lines += [f"  the table `{name}` differs" for name in tables]
    if (ours.outcome, ours.error) != (theirs.outcome, theirs.error):
        for tree, effect in (("this tree", ours), (release.name, theirs)):
            if effect.error:
                told = f"raises {effect.error}"
            elif effect.outcome:
                told = f"answers {msgspec.msgpack.decode(effect.outcome)}"
            else:
                told = "loads the snapshot"
            lines.append(f"  {tree} {told[:OUTCOME_CHARACTERS_MAX]}")
    for limit in dict.fromkeys(sent.replay.limits):
        lines.append(
            f"  the test patches {limit.name} from {limit.real} to {limit.patched};"
            " if only the name is new, see `LIMITS_NOT_SET` in tests/fsm/replays.py"
        )
    return "\n".join(lines)


def is_newer_snapshot_unread(sent, difference):
    """Say whether the release could not read a snapshot that a newer state version has filled."""
    if difference.position == 0:
        return sent.was_newer and bool(difference.effect.error)
    index, _ = sent.replay.entries[difference.position - 1]
    is_rewritten = index in sent.rewritten_indexes
    return is_rewritten and UNREADABLE_PIECE in difference.effect.outcome


def judge(tests, release, code):
    """Compare the tests' logs with the release's code; return whether all agree, and the report."""
    left_out = Counter()
    failures = {}
    unread = {}
    log_count = entry_count = 0
    replays = replays_of(tests, release, left_out)
    for sent, difference in compare(replays, code):
        if difference and is_newer_snapshot_unread(sent, difference):
            # The newer rules may have stored a value that the release does not know.
            left_out[TOO_NEW] += len(sent.replay.entries)
            unread[sent.test] = describe(sent, difference, release)
            continue
        log_count += 1
        entry_count += len(sent.replay.entries)
        if difference and sent.test not in failures:
            failures[sent.test] = describe(sent, difference, release)
    if not log_count:
        # No single value makes every snapshot unreadable, so a table or a field lacks its `since`.
        failures = unread

    lines = list(failures.values())[:FAILURES_SHOWN_MAX]
    lines.append(
        f"Compared with {release.name} ({release.commit}). Logs: {log_count},"
        f" entries: {entry_count}, commands left out: {left_out.total()}."
    )
    lines += [f"  {count} {reason}" for reason, count in left_out.items() if count]
    if failures:
        lines.append(
            f"FAILED: tests whose logs would split the replicas in an upgrade: {len(failures)}."
            " The change needs a guard: `state.version` around a new rule, or `since` on a new"
            ' command, field or table. See "Keeping rolling upgrades safe" in'
            " docs/CONTRIBUTING.md."
        )
    elif not log_count:
        lines.append("FAILED: no log was compared. Do the tests call `machine.apply`?")
    return bool(log_count) and not failures, "\n".join(lines)


def check(arguments, scratch):
    """Return whether the tests' logs agree with the last release, and the report."""
    release, code, notes = RELEASES[-1], scratch / "release", scratch / "notes"
    if not unpack(release.commit, code):
        return False, (
            f"FAILED: nothing was compared, since this clone lacks the commit {release.commit}"
            f" of {release.name}. Fetch the whole history, in a shallow clone with `--unshallow`."
        )
    notes.mkdir()
    options = ["-n2", "--tb=short", "-p", "tests.fsm.noted_logs", f"--notes={notes}"]
    ended = run_tests([*options, *(arguments or DEFAULT_TESTS)])
    if ended not in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED):
        return False, "FAILED: no log was compared, since pytest did not run the tests."
    tests = read_tests(notes)
    if crashed := [one.name for one in tests if not one.has_ended]:
        return (
            False,
            f"FAILED: the log of {crashed[0]} is lost, since its process ended.",
        )
    is_same, report = judge(tests, release, code)
    if ended == pytest.ExitCode.TESTS_FAILED:
        report = f"Tests failed: only what they applied until then counts.\n{report}"
    return is_same, report


def main(arguments):
    # Not a `TemporaryDirectory`: the first of pytest's workers to end would remove it.
    scratch = Path(tempfile.mkdtemp(prefix="replays-"))
    try:
        is_same, report = check(arguments, scratch)
    finally:
        shutil.rmtree(scratch)
    sys.stdout.write(report + "\n")
    return 0 if is_same else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
