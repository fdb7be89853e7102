"""Tests how `alloc exec` parses its arguments and escape key. `tests/agents` runs real commands."""

import pytest

from nodestate.cli.job.shell import Escapes
from nodestate.cli.main import all_commands


@pytest.mark.parametrize(
    ("typed", "sent"),
    [
        (b"~.", None),
        (b"ls\r~.", None),
        (b"a~.", b"a~."),
        (b"~~.", b"~."),
        (b"~/x\r~\r", b"~/x\r~\r"),
    ],
)
def test_the_escape_sequence_ends_exec_only_at_the_start_of_a_line(typed, sent):
    escapes = Escapes(b"~")
    one_by_one = [escapes.passed(bytes([key])) for key in typed]

    assert Escapes(b"~").passed(typed) == sent
    assert (None if None in one_by_one else b"".join(one_by_one)) == sent
    assert Escapes(b"").passed(typed) == typed


@pytest.mark.parametrize("between", ["", "--"])
def test_flags_after_the_allocation_belong_to_the_command(between):
    flags = all_commands()["alloc exec"].parser()

    args = flags.parse(f"-i=false -job web {between} ls -t -h -- x".split())

    assert (args.i, args.t) == (False, None)
    assert args.arguments == ["web", "ls", "-t", "-h", "--", "x"]
