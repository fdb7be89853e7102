"""A program that applies a file's logs, and prints the digest of the state after each log.

The file holds a list of logs, each a list of encoded commands. `test_properties.py` runs the
program with different hash seeds.
"""

import sys
from pathlib import Path

import msgspec

from nodestate.fsm import machine
from nodestate.model.command import Command
from nodestate.model.encoding import msgpack_decoder
from tests.fsm.images import digest
from tests.fsm.invariants import FIRST_INDEX, worked_state

COMMANDS = msgpack_decoder(Command)


def digests(logs):
    """Return the digest of the state that each log leads to."""
    return [digest_of(log) for log in logs]


def digest_of(log):
    state = worked_state()
    for index, content in enumerate(log, FIRST_INDEX):
        machine.apply(state, index, COMMANDS.decode(content))
    return digest(state)


if __name__ == "__main__":
    logs = msgspec.msgpack.decode(
        Path(sys.argv[1]).read_bytes(), type=list[list[bytes]]
    )
    sys.stdout.write("\n".join(digests(logs)))
