"""Flags as Go takes them: one dash or two, `-flag value` or `-flag=value`.

Arguments are normalised before argparse sees them, because it reads `-mesage=x` as
`-m esage=x` and has no `-switch=false`.
"""

import argparse
import contextlib
import difflib
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, NoReturn

from typing_extensions import override

from nodestate.cli.times import days_as_hours
from nodestate.model.text import parse_bool

_HELP: Final = frozenset({"h", "help"})


class UsageError(Exception):
    """Invalid command-line arguments."""


class HelpWantedError(Exception):
    """`-help` was given."""


class _Parser(argparse.ArgumentParser):
    """Raises instead of leaving the process."""

    @override
    def error(self, message: str) -> NoReturn:
        raise UsageError(message)


class Flags:
    """The flags and arguments of one command."""

    def __init__(self, command: str, synopsis: str, example: str) -> None:
        self._parser = _Parser(
            prog=f"nodestate {command}",
            usage=f"nodestate {command} [options]",
            description=synopsis,
            epilog=f"example:\n  {example}",
            formatter_class=argparse.RawDescriptionHelpFormatter,
            add_help=False,
            allow_abbrev=False,
        )
        self._group: argparse._ActionsContainer = self._parser
        self._switches: set[str] = set()
        self._booleans: set[str] = set()
        self._valued: dict[str, str] = {}
        self._texts: dict[str, str] = {}
        self._takes_program = False
        self._read_file: Callable[[str], list[str]] | None = None
        self._ends_at_argument = False
        self.places = ""
        self.kinds: dict[str, Callable[..., Any]] = {}
        """What each flag holds: `bool`, `dict` for pairs, `list` for texts, or its `kind`."""

    @contextlib.contextmanager
    def group(self, title: str) -> Iterator[None]:
        """List the flags declared inside this context under their own heading."""
        self._group = self._parser.add_argument_group(title)
        yield
        self._group = self._parser

    def switch(self, name: str, text: str, *, stored_as: str | None = None) -> None:
        """Declare a flag that is on or off, and off unless given."""
        self._switches.add(name)
        self.kinds[name] = bool
        self._texts[name] = text
        self._group.add_argument(
            f"-{name}", action="store_true", help=text, dest=stored_as
        )

    def boolean(self, name: str, text: str) -> None:
        """Declare a flag that is on, off with `=false`, and `None` unless given."""
        self._booleans.add(name)
        self.kinds[name] = bool
        self._texts[name] = text
        self._group.add_argument(
            f"-{name}", metavar="<bool>", type=parse_bool, help=text
        )

    def value(
        self,
        name: str,
        metavar: str,
        text: str,
        *,
        default: Any = None,
        kind: Callable[[str], Any] = str,
        stored_as: str | None = None,
    ) -> None:
        """Declare a flag with a value; a metavar like `<a|b>` lists its completions."""
        if default and isinstance(default, str | int | float):
            text = f"{text} (default {default})"
        self._valued[name] = metavar
        self.kinds[name] = kind
        self._texts[name] = text
        self._group.add_argument(
            f"-{name}",
            metavar=metavar,
            type=kind,
            default=default,
            help=text,
            dest=stored_as,
        )

    def duration(
        self,
        name: str,
        text: str,
        *,
        default: Any = None,
        kind: Callable[[str], Any] = str,
    ) -> None:
        """Declare a flag that takes one of Go's durations, or days; `kind` gets Go's form."""
        self.value(
            name,
            "<duration>",
            text,
            default=default,
            kind=lambda typed: kind(days_as_hours(typed)),
        )

    def choice(self, name: str, words: Sequence[str], text: str) -> None:
        """Declare a flag whose value is one of some words, and `None` unless given."""

        def chosen(word: str) -> str:
            if word not in words:
                raise UsageError(f'-{name} is one of {", ".join(words)}, not "{word}"')
            return word

        self.value(name, f"<{'|'.join(words)}>", text, kind=chosen)

    def pairs(self, name: str, text: str) -> None:
        """Declare a flag with `key=value` that may be given many times."""
        self._valued[name] = "<key>=<value>"
        self.kinds[name] = dict
        self._texts[name] = text
        self._group.add_argument(
            f"-{name}",
            metavar="<key>=<value>",
            type=_pair,
            action="append",
            default=[],
            help=text,
        )

    def texts(self, name: str, text: str) -> None:
        """Declare a flag with a value that may be given many times."""
        self._valued[name] = "<value>"
        self.kinds[name] = list
        self._texts[name] = text
        self._group.add_argument(
            f"-{name}", metavar="<value>", action="append", default=[], help=text
        )

    def config(self, text: str, read: Callable[[str], list[str]]) -> None:
        """Declare `-config`; `read` turns its file into flags, which come before the others."""
        self.value("config", "<file>", text)
        self._read_file = read

    def program(self) -> None:
        """Collect the words behind `--` in `args.program`, apart from the arguments."""
        self._takes_program = True

    def end_at_first_argument(self) -> None:
        """Take no flags after the first argument: those belong to another program."""
        self._ends_at_argument = True

    def arguments(self, metavar: str) -> None:
        """Collect positional arguments in `args.arguments`."""
        self.places = metavar
        self._parser.usage = f"{self._parser.usage} {metavar}".rstrip()
        self._parser.usage += " -- <command>..." * self._takes_program
        self._parser.add_argument("arguments", nargs="*", help=argparse.SUPPRESS)

    def help(self) -> str:
        return self._parser.format_help().rstrip("\n")

    def described(self) -> list[tuple[str, str, str]]:
        """Return name, metavar and help text of each flag."""
        return [
            (name, self._valued.get(name, ""), text)
            for name, text in self._texts.items()
        ]

    def value_wanted(self, arguments: Sequence[str]) -> str | None:
        """Return the last flag's metavar, if that flag still needs its value."""
        wanted: str | None = None
        for word in arguments:
            # A flag's value may itself start with a dash.
            is_flag = wanted is None and word.startswith("-")
            name = word.removeprefix("-").removeprefix("-")
            wanted = self._valued.get(name) if is_flag else None
        return wanted

    def parse(self, arguments: Sequence[str]) -> argparse.Namespace:
        """Return the values by name; raises `UsageError`, `HelpWantedError`."""
        if not self._takes_program:
            args = self._parser.parse_args(self._normalize(arguments))
            if self._read_file is None or args.config is None:
                return args
            arguments = [*self._read_file(args.config), *arguments]
            return self._parser.parse_args(self._normalize(arguments))
        end = [*arguments, "--"].index("--")
        args = self._parser.parse_args(self._normalize(arguments[:end]))
        args.program = arguments[end + 1 :]
        return args

    def _normalize(self, arguments: Sequence[str]) -> list[str]:
        """Normalise to `-name` or `-name=value`, then `--` and the positionals."""
        flags: list[str] = []
        rest: list[str] = []
        remaining = list(arguments)
        while remaining:
            word = remaining.pop(0)
            if word == "--":
                rest += remaining
                break
            if word == "-" or not word.startswith("-"):
                rest.append(word)
                if self._ends_at_argument:
                    rest += remaining[remaining[:1] == ["--"] :]
                    break
                continue
            name, has_value, value = (
                word.removeprefix("-").removeprefix("-").partition("=")
            )
            if name in self._switches:
                is_on = self._is_on(name, value) if has_value else True
                flags = [flag for flag in flags if flag != f"-{name}"]
                flags += [f"-{name}"] if is_on else []
            elif name in self._booleans:
                said = value if has_value else self._take_boolean(remaining)
                flags.append(
                    f"-{name}={'true' if self._is_on(name, said) else 'false'}"
                )
            elif name in self._valued:
                if not has_value:
                    value = remaining.pop(0) if remaining else "--"
                if value == "--":  # argparse would lose it
                    raise UsageError(f"flag needs an argument: -{name}")
                flags.append(f"-{name}={value}")
            elif name in _HELP:
                raise HelpWantedError
            else:
                raise UsageError(
                    f"flag provided but not defined: -{name}{self._similar(name)}"
                )
        return [*flags, "--", *rest] if rest else flags

    def _take_boolean(self, remaining: list[str]) -> str:
        """Consume a following true/false, unless it could be a positional."""
        if not self.places and remaining and parse_bool(remaining[0]) is not None:
            return remaining.pop(0)
        return "true"

    def _similar(self, name: str) -> str:
        similar = difflib.get_close_matches(name, self._texts, n=1)
        return f"; did you mean -{similar[0]}?" if similar else ""

    def _is_on(self, name: str, value: str) -> bool:
        if (is_on := parse_bool(value)) is None:
            raise UsageError(f'invalid boolean value "{value}" for -{name}')
        return is_on


def _pair(text: str) -> tuple[str, str]:
    key, _, value = text.partition("=")
    return key, value
