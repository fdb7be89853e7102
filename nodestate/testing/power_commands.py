"""Recognizes command lines that reboot or halt a machine at once, such as `ssh web1 sudo reboot`.

This module calls that *ending* the machine. Such a call can be a bug even if the runs without
faults make it too, so a doubtful line is taken to end nothing. For example, `shutdown -r +30` and
`ssh web1 last reboot` are allowed while work runs on the node.
"""

import re
import shlex
from collections.abc import Sequence
from getopt import GetoptError, getopt
from typing import Final

from nodestate.testing.stand_in import command_of_sudo

THIS_MACHINE: Final = "localhost"
NESTING_MAX: Final = 8
"""How deeply commands that run other commands, such as `ssh` and `sudo`, are followed."""

_END_MACHINE: Final = ("reboot", "poweroff", "halt")
_NOW: Final = ("now", "+0", "0")
_ENDS_NOTHING: Final = re.compile(
    r"-[a-zA-Z]*[ckw][a-zA-Z]*|--(help|version|show|wtmp-only|dry-run|machine)|-M"
)
_VALUE_OPTIONS: Final = {
    "shutdown": ("-t",),
    "systemctl": (
        "-H", "--host", "--when", "--message", "--job-mode", "--check-inhibitors",
        "--boot-loader-entry", "--boot-loader-menu", "--reboot-argument",
    ),
}  # fmt: skip
_SSH_OPTIONS: Final = "46AaCfgKkMnqTtvXxYyB:b:c:D:E:e:F:I:i:J:L:l:m:o:P:p:R:S:w:"
"""The options with which `ssh` runs its command; with others, such as `-N`, it does not."""
_NEVER_WAIT: Final = frozenset({
    "sync", "echo", "logger", "wall", "touch", "rm", "cd", "set", "true", "date", "uptime",
    "apt", "apt-get", "dnf", "yum", "zypper",
})  # fmt: skip
"""The programs that are known not to wait for a drain.

Any other program might wait, so a `reboot` that follows it in the same line is not counted.
"""


def machine_ended_by(words: Sequence[str], nesting: int = 0) -> str:
    """Return the host that a command reboots or halts at once, as the command line spells it.

    Returns `THIS_MACHINE` for the machine on which the command runs, and `""` if the command ends
    no machine at once.
    """
    if not words or nesting > NESTING_MAX:
        return ""
    program = words[0].rpartition("/")[2]
    arguments = [*words[1:]]
    match program, arguments:
        case "sudo", _:
            return machine_ended_by(command_of_sudo(arguments)[1], nesting + 1)
        case "nohup" | "exec", _:
            return machine_ended_by(arguments, nesting + 1)
        case "sh" | "bash", [flags, line, *_] if re.fullmatch("-[elux]*c", flags):
            return _ended_by_line(line, nesting + 1)
        case "ssh", _:
            return _ended_by_ssh(arguments, nesting + 1)
        case _:
            return _ended_by_program(program, arguments)


def _ended_by_program(program: str, arguments: list[str]) -> str:
    options: dict[str, str] = {}
    operands = []
    words = iter(arguments)
    for word in words:
        if word in _VALUE_OPTIONS.get(program, ()):
            options[word] = next(words, "")
        elif word.startswith("-"):
            name, _, value = word.partition("=")
            options[name] = value
        else:
            operands.append(word)
    if any(map(_ENDS_NOTHING.fullmatch, options)):
        return ""
    first = "".join(operands[:1])
    if program in _END_MACHINE or (program == "shutdown" and first in _NOW):
        return THIS_MACHINE
    is_now = options.get("--when", "now") in _NOW and "-h" not in options
    if program == "systemctl" and first in _END_MACHINE and is_now:
        return options.get("-H") or options.get("--host") or THIS_MACHINE
    return ""


def _ended_by_ssh(arguments: list[str], nesting: int) -> str:
    try:
        _, operands = getopt(arguments, _SSH_OPTIONS)
        _, command = getopt(operands[1:], _SSH_OPTIONS)  # options may follow the host
    except GetoptError:
        return ""
    machine = _ended_by_line(" ".join(command), nesting)
    return operands[0] if machine == THIS_MACHINE else machine


def _ended_by_line(line: str, nesting: int) -> str:
    lexer = shlex.shlex(line, posix=True, punctuation_chars=";&|\n")
    lexer.whitespace = " \t"
    lexer.whitespace_split = True
    try:
        words = [*lexer, ";"]
    except ValueError:  # an open quote
        return ""
    command: list[str] = []
    for word in words:
        if not re.fullmatch(r"[;&|\n]+", word):
            command.append(word)
            continue
        if machine := machine_ended_by(command, nesting):
            return machine
        if command[:1] == ["sudo"]:
            _, command = command_of_sudo(command[1:])
        if "|" in word or not _NEVER_WAIT.issuperset(command[:1]):
            break
        command = []
    return ""
