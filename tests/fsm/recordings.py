"""Records and reads the logs that pin a release: entries with outcomes, digests and snapshots.

To pin a release, run this once in its checkout, and add the file to `PINNED` in
`test_recordings.py`:

    .venv/bin/python -m tests.fsm.recordings COMMIT

The program runs the tests in `SOURCES`, and records the commands that they apply as logs. It keeps
a small set of logs that takes the same branches and sets the same fields as all logs together.
"""

import lzma
import sys
from collections import defaultdict
from functools import partial
from pathlib import Path

import msgspec
import pytest

from nodestate.errors import JournalError
from nodestate.fsm import machine
from nodestate.fsm.snapshot import encode_pieces
from nodestate.model.command import RaiseVersion
from nodestate.model.encoding import MSGPACK
from nodestate.model.outcome import Origin, Request
from nodestate.model.versions import LATEST_VERSION
from nodestate.raft.entries import decode_body, encode_command
from tests.build import new_state
from tests.fsm.images import table_digests

FOLDER = Path(__file__).parent / "golden"
SOURCES = (
    "tests/fsm",
    "tests/server/leader",
    "tests/planning",
    # Commands and fields that only these apply.
    "tests/server/api/test_erasures.py",
    "tests/server/api/test_external_apart.py",
    "tests/server/api/test_external_registration.py",
    "tests/server/api/test_first_token.py",
    "tests/server/api/test_join_tokens.py",
    "tests/server/api/test_node_meta.py",
    "tests/server/api/test_one_time_tokens.py",
    "tests/server/api/test_root_keys.py",
    "tests/server/api/test_start_first.py",
    "tests/cli/test_external_heartbeats.py",
    "tests/server/rpc/test_admissions.py",
)
LOG_ENTRIES_MAX = 100
LOG_BYTES_MAX = 64 << 10
DIGEST_BYTES = 4
"""The bytes kept of each digest after an entry: enough to find the first entry that differs.

The whole digests are kept only at a log's end.
"""
NO_REQUEST = Request(Origin("server1", "boot", 0), 0, None)


class RecordedEntry(msgspec.Struct, array_like=True):
    """An entry's body, its encoded outcome, and the first bytes of each digest after it."""

    index: int
    body: bytes
    outcome: bytes
    digests: dict[str, bytes]


class RecordedLog(msgspec.Struct, array_like=True):
    """A log that starts from an empty state, with the digests and the snapshot at its end."""

    entries: list[RecordedEntry]
    digests: tuple[tuple[str, bytes], ...]
    pieces: list[bytes]


def read(name):
    """Return the logs in a file of `golden/`, keyed by where each log came from."""
    content = lzma.decompress((FOLDER / f"{name}.msgpack.xz").read_bytes())
    return msgspec.msgpack.decode(content, type=dict[str, RecordedLog])


def write(name, logs):
    with (FOLDER / f"{name}.msgpack.xz").open("xb") as file:
        file.write(lzma.compress(msgspec.msgpack.encode(logs)))


def apply_body(state, index, body):
    envelope = decode_body(body)
    return machine.apply(state, index, envelope.command, envelope.request()).outcome


def short_digests(state):
    return {name: digest[:DIGEST_BYTES] for name, digest in table_digests(state)}


def pieces_of(state):
    return [piece for piece in encode_pieces(state) if piece]


def record(bodies):
    """Apply entry bodies, keyed by index, to an empty state, and return the `RecordedLog`."""
    state, entries = new_state(version=0), []
    for index, body in bodies.items():
        outcome = MSGPACK.encode(apply_body(state, index, body))
        entries.append(RecordedEntry(index, body, outcome, short_digests(state)))
    return RecordedLog(entries, table_digests(state), pieces_of(state))


# Noting what tests apply


class ApplyPlugin:
    """A plugin of pytest that passes each call of `machine.apply` through its own `apply`."""

    def pytest_configure(self, config):
        # Before the tests are imported, since some of them import `apply` by name.
        patch = pytest.MonkeyPatch()
        patch.setattr(machine, "apply", partial(self.apply, machine.apply))
        config.add_cleanup(patch.undo)

    def apply(self, apply, state, index, command, request=None, decided=None):
        """Note the entry, and return what the real `apply` does."""
        raise NotImplementedError


def body_of(command, request):
    """Return the body of the command's entry, or `None` if no entry can hold the command."""
    request = request or NO_REQUEST
    try:
        body = encode_command(
            request.origin,
            command,
            floor=request.floor,
            idempotency=request.idempotency,
        )
        decode_body(body)
    except JournalError, NotImplementedError, OverflowError, UnicodeError:
        return None
    return body


def run_tests(arguments, *plugins):
    """Run pytest in this process with these plugins, and return its exit code."""
    options = ["-q", "--all"]
    options += ["-W", "ignore::pytest.PytestAssertRewriteWarning"]  # imported above
    return pytest.main([*options, *arguments], plugins=list(plugins))


# Pinning a release


class Collector(ApplyPlugin):
    """A plugin of pytest that collects the entries that each test applies to each state."""

    def __init__(self):
        self.logs = {}
        self._applied = defaultdict(list)

    def apply(self, apply, state, index, command, request=None, decided=None):
        self._applied[state].append((index, command, request))
        return apply(state, index, command, request, decided)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        self._applied.clear()
        result = yield
        for number, log in enumerate(self._applied.values()):
            if len(log) <= LOG_ENTRIES_MAX:
                self.logs[f"{item.nodeid[:120]} {number}"] = log
        return result


def as_proposed(log, version):
    """Return the entries of `log` that a server at `version` would append, and their coverage.

    The coverage is a set of the branches taken, the fields set and the kinds of outcome.
    """
    state, bodies, reached = new_state(version=0), {}, set()
    raising = (1, RaiseVersion(at_ns=0, version=version), NO_REQUEST)
    for index, command, request in (raising, *log):
        body = body_of(command, request)
        if body is None:
            continue
        decoded = decode_body(body).command
        if index <= max(bodies, default=0) or machine.check(state, decoded):
            continue
        bodies[index] = body
        if sum(map(len, bodies.values())) > LOG_BYTES_MAX:
            return {}, set()
        reached.update(_fields_set(decoded))
        sys.settrace(_branch_tracer(reached))
        outcome = apply_body(state, index, body)
        sys.settrace(None)
        reached.add((type(command), bool(getattr(outcome, "index", 0)), state.version))
        if state.version != version:
            break  # a snapshot of another version was restored
    return bodies, reached


def _branch_tracer(reached):
    def on_call(frame, *_):
        code, last = frame.f_code, 0

        def on_line(frame, *_):
            nonlocal last
            reached.add((code, last, frame.f_lineno))
            last = frame.f_lineno
            return on_line

        return on_line if "/nodestate/" in code.co_filename else None

    return on_call


def _fields_set(value):
    if isinstance(value, msgspec.Struct):
        for name in value.__struct_fields__:
            if inner := getattr(value, name):
                yield type(value), name
                yield from _fields_set(inner)
    elif isinstance(value, list | tuple | dict):
        for inner in value.values() if isinstance(value, dict) else value:
            yield from _fields_set(inner)


def collect(version):
    """Run the tests, and return a few logs that cover what all their logs do (greedy set cover)."""
    collector = Collector()
    # The slow tests search through very many states, which would all be kept and traced.
    options = ["-m", "not (hypothesis or slow or release)", "-k", "not recordings"]
    options += ["--timeout=0"]  # tracing makes the tests many times slower
    if run_tests([*options, *SOURCES], collector) != pytest.ExitCode.OK:
        sys.exit("the tests fail: nothing is pinned")
    left = {name: as_proposed(log, version) for name, log in collector.logs.items()}
    missing = set().union(*(reached for _, reached in left.values()))
    kept = {}
    while missing:
        name = max(left, key=lambda name: len(left[name][1] & missing))
        bodies, reached = left.pop(name)
        kept[name] = record(bodies)
        missing -= reached
    return kept


if __name__ == "__main__":
    write(f"{sys.argv[1]}-v{LATEST_VERSION}", collect(LATEST_VERSION))
