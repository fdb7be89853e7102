"""Applies logs with the `nodestate` that is on the path, for `replays.py`.

As a program, this file runs on the code of the last release. So it imports nothing of `tests`,
and only such names of `nodestate` as that release has too. The program reads logs with their
expected effects from standard input, and writes the differences to standard output.
"""

import sys
from contextlib import contextmanager
from pathlib import Path

import msgspec

import nodestate
from nodestate.fsm import machine
from nodestate.fsm.digests import Digester
from nodestate.fsm.snapshot import StateLoader
from nodestate.model.encoding import MSGPACK
from nodestate.raft.entries import decode_body

LENGTH_BYTES = 4
"""On standard input, each log is preceded by its length in this many bytes."""


class Limit(msgspec.Struct, array_like=True, frozen=True):
    """An integer constant that a test has patched.

    The name and the real value identify the limit, and the module does not: other modules import
    the limit by name, and the two trees may define it in different modules.
    """

    name: str
    real: int
    patched: int


class Effect(msgspec.Struct, array_like=True):
    """What an entry did: its encoded outcome, or its exception, and the digests that it changed."""

    outcome: bytes = b""
    digests: dict[str, bytes] = {}
    error: str = ""


class Replay(msgspec.Struct, array_like=True):
    """A snapshot and entries, with the effect of the snapshot and then that of each entry."""

    pieces: list[bytes]
    entries: list[tuple[int, bytes]]
    effects: list[Effect]
    limits: list[Limit]


class Difference(msgspec.Struct, array_like=True):
    """The first effect in a replay that is not the expected one, with its position."""

    position: int
    effect: Effect


REAL_LIMITS = [
    (vars(module), name, value)
    for module_name, module in sorted(sys.modules.items())
    if module_name.startswith(("nodestate.fsm.", "nodestate.model."))
    for name, value in vars(module).items()
    if type(value) is int and name.isupper() and not name.endswith("_VERSION")
]
"""The state machine's integer constants, each as its module's globals, its name and its value."""


def patched_limits():
    """Return a `Limit` for each constant that is now patched to another integer of 64 bits."""
    limits = []
    for constants, name, real in REAL_LIMITS:
        now = constants.get(name)
        if now != real and type(now) is int and now.bit_length() < 64:
            limits.append(Limit(name, real, now))
    return limits


@contextmanager
def patching(limits):
    """Within the block, set each limit in every module that defines or imports it."""
    values = {(limit.name, limit.real): limit.patched for limit in limits}
    before = []
    for constants, name, real in REAL_LIMITS:
        if (name, real) in values:
            before.append((constants, name, constants[name]))
            constants[name] = values[name, real]
    try:
        yield
    finally:
        for constants, name, value in before:
            constants[name] = value


class Player:
    """Loads a snapshot and applies entries, and returns the `Effect` of each step.

    After an effect with an `error`, the state is unusable.
    """

    def __init__(self):
        self.state = None
        self._digester = Digester()
        self._digests = {}

    def load(self, pieces):
        loader = StateLoader()
        try:
            for piece in pieces:
                loader.feed(piece)
            self.state = loader.finish()
        except Exception as error:  # noqa: BLE001  compared like an outcome
            return Effect(error=repr(error))
        return Effect(digests=self._changed_digests())

    def apply(self, index, body):
        try:
            entry = decode_body(body)
            applied = machine.apply(self.state, index, entry.command, entry.request())
            return Effect(MSGPACK.encode(applied.outcome), self._changed_digests())
        except Exception as error:  # noqa: BLE001  compared like an outcome
            return Effect(error=repr(error))

    def _changed_digests(self):
        steps = self._digester.steps(self.state)
        try:
            while True:
                next(steps)
        except StopIteration as done:
            before, self._digests = self._digests, dict(done.value)
        return dict(self._digests.items() - before.items())


def first_difference(replay):
    """Apply the log, and return its first `Difference`, or `None`."""
    player = Player()
    for position, expected in enumerate(replay.effects):
        if position == 0:
            effect = player.load(replay.pieces)
        else:
            effect = player.apply(*replay.entries[position - 1])
        # The text of an exception is not replicated.
        if effect != expected and not (effect.error and expected.error):
            return Difference(position, effect)
    return None


def main(code):
    """Compare each log of standard input, and write the list of results at the end."""
    assert Path(nodestate.__file__).is_relative_to(code), nodestate.__file__
    results = []
    while length := int.from_bytes(sys.stdin.buffer.read(LENGTH_BYTES)):
        replay = msgspec.msgpack.decode(sys.stdin.buffer.read(length), type=Replay)
        with patching(replay.limits):
            results.append(first_difference(replay))
    sys.stdout.buffer.write(msgspec.msgpack.encode(results))


if __name__ == "__main__":
    main(sys.argv[1])
