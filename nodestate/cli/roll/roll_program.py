"""The program that `node roll` runs for each node: its arguments, and the mark of its process.

Agents choose their nodes' names and addresses, so neither is trusted to be a plain word.
"""

import re
import shlex
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import psutil

from nodestate.model.text import quoted
from nodestate.wire.nodes import NodeStub

PLACEHOLDER: Final = re.compile(r"\{(?:id|address)?\}")
PLAIN: Final = re.compile(r"(?:\w|::)[\w.:-]*", re.ASCII)
"""A text that means nothing to a shell, a terminal or a parser of flags."""


def values_of(node: NodeStub) -> dict[str, str]:
    return {"{}": node.name, "{id}": node.id, "{address}": node.address}


def arguments_for(words: Sequence[str], node: NodeStub) -> list[str]:
    """Fill in the placeholders; `ValueError` if a value could be taken for something else."""
    values = values_of(node)
    for word in words:
        for placeholder in PLACEHOLDER.findall(word):
            value = values[placeholder]
            if PLAIN.fullmatch(value):
                continue
            if node.external and not value:
                raise ValueError("it was registered without an address")
            if not value or "\0" in value:
                raise ValueError(f"{placeholder} is nothing that an argument can hold")
            start = f"{placeholder} is {quoted(value)}, which"
            if node.external or not _is_one_word(value):
                # Even as a whole argument: `ssh` joins its arguments for the remote shell.
                raise ValueError(f"{start} could pass for a flag or a second command")
            if word != placeholder:
                # As in `logs/{}` or `root@{}`.
                raise ValueError(f"{start} must be a whole argument")
    return [PLACEHOLDER.sub(lambda found: values[found[0]], word) for word in words]


def warnings_for(words: Sequence[str], node: NodeStub) -> list[str]:
    """Warn of values that mean nothing to a shell, but may to a program, as `root@mail` to ssh."""
    return [
        f'{placeholder} is {quoted(value)} for node "{node.id}", and the command could take it for more'
        " than a name; -skip leaves a node out"
        for placeholder, value in values_of(node).items()
        if placeholder in words and not PLAIN.fullmatch(value)
    ]


def _is_one_word(value: str) -> bool:
    """Say whether a shell passes the value on as it is, as it does `büro-1` or `web+1`."""
    in_ascii = value.encode("ascii", "ignore").decode()
    has_syntax = in_ascii and shlex.quote(in_ascii) != in_ascii
    # With `=` first, zsh looks for a program of that name.
    return value.isprintable() and not has_syntax and value[0] not in "-="


def process_mark(pid: int) -> str:
    """Return `pid@start`, which no later process has; "" if the process has ended."""
    with suppress(psutil.Error):
        process = psutil.Process(pid)
        if process.status() != psutil.STATUS_ZOMBIE:
            return f"{pid}@{process.create_time():.0f}"
    return ""


def living_pid(mark: str) -> int:
    """Return the pid of a `process_mark` of this machine, 0 if that process has ended."""
    pid = re.match("[0-9]{1,9}", mark)
    return int(pid[0]) if pid and process_mark(int(pid[0])) == mark else 0
