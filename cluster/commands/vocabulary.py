"""Describes the faults and operations that a scenario file can use, with their arguments."""

import inspect
import json
import textwrap
from collections.abc import Iterator, Sequence
from typing import Final, Literal, get_args, get_origin

import msgspec

from cluster.faults.catalogue import CATALOGUE
from cluster.workload.operations import Operation, TaskPlan

NAME_WIDTH: Final = 22
TEXT_WIDTH: Final = 100


def describe_faults() -> Iterator[str]:
    yield "faults, with their arguments and defaults:"
    for name, kind in sorted(CATALOGUE.items()):
        if not kind.engines():
            continue
        notes = [kind.meaning]
        if kind.is_brief:
            notes.append("ends by itself")
        if kind.until:
            notes.append(f"lasts until {kind.until}")
        if kind.servers_min > 1:
            notes.append(f"needs {kind.servers_min} servers")
        if kind.absent:
            notes.append("real servers only")
        arguments = [_argument(*one) for one in kind.parameters]
        yield from _entry(name, "; ".join(notes), arguments)


def describe_operations() -> Iterator[str]:
    yield "operations, with their keys; a key without a default is required:"
    for kind in (*get_args(Operation), TaskPlan):
        name = kind.__struct_config__.tag or "each of `tasks`"
        arguments = [
            _argument(one.name, one.default, _choices(one.type))
            for one in msgspec.structs.fields(kind)
        ]
        yield from _entry(str(name), inspect.getdoc(kind) or "", arguments)


def _choices(annotation: object) -> list[str]:
    if get_origin(annotation) is Literal:
        return list(get_args(annotation))
    return [choice for one in get_args(annotation) for choice in _choices(one)]


def _argument(name: str, default: object, choices: Sequence[str]) -> str:
    text = name
    if default is None:
        text += " (optional)"
    elif default is not msgspec.NODEFAULT:
        text += f"={json.dumps(default)}"
    if choices:
        text += f" ({' | '.join(filter(None, choices))})"
    return text


def _entry(name: str, meaning: str, arguments: Sequence[str]) -> Iterator[str]:
    indent = " " * NAME_WIDTH
    for start, text in ((f"  {name}", meaning), ("", ", ".join(arguments))):
        yield from textwrap.wrap(
            " ".join(text.split()),
            TEXT_WIDTH,
            initial_indent=start.ljust(NAME_WIDTH),
            subsequent_indent=indent,
        )
