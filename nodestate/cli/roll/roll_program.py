"""Builds the arguments of the program that `node roll` runs for a node, and identifies processes.

Agents choose their nodes' names and addresses, so neither is trusted to be safe as an argument.
"""

import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import psutil

from nodestate.model.text import quoted
from nodestate.wire.nodes import NodeStub

PLACEHOLDER: Final = re.compile(r"\{(?:id|address)?\}")
PLAIN: Final = re.compile(r"(?:\w|::)[\w.:-]*", re.ASCII)
"""Matches a text that has no special meaning to a shell, a terminal or a parser of flags."""
_SYNTAX: Final = re.compile(r"[^\w.:+\x80-\U0010ffff-]", re.ASCII)


def values_of(node: NodeStub) -> dict[str, str]:
    return {"{}": node.name, "{id}": node.id, "{address}": node.address}


def arguments_for(words: Sequence[str], node: NodeStub) -> list[str]:
    """Return `words` with each placeholder replaced by the node's name, id or address.

    Raises `ValueError` if a value is missing, or could be read as more than a name, such as a flag
    or a second command.
    """
    values = values_of(node)
    for word in words:
        for placeholder in PLACEHOLDER.findall(word):
            value = values[placeholder]
            if PLAIN.fullmatch(value):
                continue
            if node.external and not value:
                raise ValueError("it was registered without an address")
            if not value or "\0" in value:
                raise ValueError(
                    f"{placeholder} is empty or has a zero byte, so it cannot be an argument"
                )
            start = f"{placeholder} is {quoted(value)}, which"
            if node.external or not _is_only_a_name(value):
                # Such a value is unsafe even as a whole argument, since `ssh` joins its arguments
                # for the remote shell.
                raise ValueError(
                    f"{start} could pass for a flag or a second command, or name another host"
                )
            if word != placeholder:
                # The placeholder is only part of an argument, as in `logs/{}` or `root@{}`.
                raise ValueError(f"{start} must be a whole argument")
    return [PLACEHOLDER.sub(lambda found: values[found[0]], word) for word in words]


def _is_only_a_name(value: str) -> bool:
    """Say whether no shell or program reads more than a name in the value, as in `büro-1`.

    For example, ssh reads `root@mail` as a user and another host, and Ansible `a,b` as two hosts.
    """
    return value.isprintable() and value[0] != "-" and not _SYNTAX.search(value)


def process_mark(pid: int) -> str:
    """Return `pid@start time`, which no later process shares; "" if the process has ended."""
    with suppress(psutil.Error):
        process = psutil.Process(pid)
        if process.status() != psutil.STATUS_ZOMBIE:
            return f"{pid}@{process.create_time():.0f}"
    return ""


def living_pid(mark: str) -> int:
    """Return the pid in a `process_mark` made on this machine; 0 if that process has ended."""
    pid = re.match("[0-9]{1,9}", mark)
    return int(pid[0]) if pid and process_mark(int(pid[0])) == mark else 0
