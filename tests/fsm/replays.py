"""`.ci/replays [TESTS]`: this tree's state machine must do what the last release's does.

During an upgrade both apply one log, so a change without a version guard splits the replicas. The
recordings cover only the branches that a release had; a new branch is reached by its author's
test. So this program runs tests, and notes the commands that they apply. Both trees then apply
each log at the last release's state version, and also at the test's own version if that is older.
The outcome and the digests after each entry must be equal. A test that fails is reported, but does
not fail the comparison: `scripts/test` judges the tests.

TESTS are arguments for pytest. By default they are `SOURCES` of `recordings.py`, each `sweep` test
with all its inputs, but without the tests that use hypothesis or are marked `slow` or `release`.

What it cannot see:

- A branch that no chosen test reaches through `machine.apply` in the test's own process. A test
  that calls a `decide_*` function itself, or talks to a real server, gives no log.
- A change to events alone, to watch keys, to `machine.check`, or to what only readers use.
- A command that it leaves out, and counts: in a very large or long test, on a state that no server
  can have, or newer than the release. Once this tree has a newer state version than the release,
  that includes the restore of a snapshot, unless the test saves it at the older version.
- A branch that is reached only while the test has patched a constant or a function.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path
from typing import NamedTuple

import msgspec
import pytest
from msgspec.structs import replace

from nodestate.errors import SnapshotError
from nodestate.fsm import machine
from nodestate.fsm.state import State
from nodestate.model.command import RaiseVersion
from nodestate.model.settings import VERSION, StateVersion
from nodestate.model.versions import LATEST_VERSION, without_newer_fields
from nodestate.raft.entries import decode_body
from tests.fsm import player
from tests.fsm.noted_logs import LogWriter, read_tests
from tests.fsm.player import LENGTH_BYTES, Difference, Player, Replay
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


def body_to_append(state, body, version_max):
    """Return the body that this tree's proposer would append, `None` if it refuses the command."""
    entry = decode_body(body)
    command = entry.command
    if isinstance(command, RaiseVersion):
        # A leader raises the version only as far as every server knows it.
        command = replace(command, version=min(command.version, version_max))
    if machine.check(state, command) is not None:
        return None
    if state.version < LATEST_VERSION:
        command = without_newer_fields(command, state.version)
    return body if command == entry.command else body_of(command, entry.request())


def play(pieces, entries, version_max, left_out):
    """Apply the entries that may enter the log, and return them with this tree's effects."""
    ours = Player()
    replay = Replay(pieces, [], [ours.load(pieces)])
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


def replays_of(tests, version_max, left_out):
    """Yield a `LabelledReplay` for each distinct log and version.

    `left_out` counts, by reason, the commands that are in no replay.
    """
    seen = set()
    for test in tests:
        left_out[OVER_LIMIT] += test.over_limit
        left_out[IMPOSSIBLE] += test.unwritable
        for log in test.logs:
            content = msgspec.msgpack.encode(log)
            if content in seen:
                continue
            seen.add(content)
            try:
                own = load(log.pieces).version
            except SnapshotError:
                left_out[IMPOSSIBLE] += len(log.entries)
                continue
            for version in sorted({min(own, version_max) or version_max, version_max}):
                has_that_version = version == own == LATEST_VERSION
                pieces = (
                    log.pieces if has_that_version else at_version(log.pieces, version)
                )
                # Each command counts once: at the release's version.
                counts = left_out if version == version_max else Counter()
                replay = play(pieces, log.entries, version_max, counts)
                if replay.entries:
                    yield LabelledReplay(test.name, replay, version, own > version_max)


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
    return "\n".join(lines)


def judge(tests, release, code):
    """Compare the tests' logs with the release's code; return whether all agree, and the report."""
    left_out = Counter()
    failures = {}
    unread = {}
    log_count = entry_count = 0
    replays = replays_of(tests, release.state_version, left_out)
    for sent, difference in compare(replays, code):
        is_unread = difference and difference.position == 0 and difference.effect.error
        if is_unread and sent.was_newer:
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
    options = ["--workers=2", "--tb=short", *(arguments or DEFAULT_TESTS)]
    ended = run_tests(options, LogWriter(notes))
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
