"""Declares and parses flags in Go's syntax: one dash or two, `-flag value` or `-flag=value`.

Arguments are normalised before argparse sees them, because argparse reads `-mesage=x` as
`-m esage=x` and has no `-switch=false`.
"""

import argparse
import difflib
import re
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, Literal, NoReturn, override

import msgspec

from nodestate.cli.times import days_as_hours
from nodestate.model.text import parse_bool

_HELP: Final = frozenset({"h", "help"})
_FILE_PLACE: Final = re.compile(r"\[?<[^>]*(file|dir|directory|folder)>\]?")


class UsageError(Exception):
    """Invalid command-line arguments."""


class HelpWantedError(Exception):
    """`-help` was given."""


class _Parser(argparse.ArgumentParser):
    """An argument parser that raises `UsageError` instead of ending the process."""

    @override
    def error(self, message: str) -> NoReturn:
        raise UsageError(message)


class Flag(msgspec.Struct, frozen=True):
    """The declaration of one command-line flag.

    Used directly, this class declares a flag with a value, which `kind` converts from text. The
    functions of this module, such as `switch` and `duration`, declare the other kinds of flags. A
    `metavar` like `<a|b>` lists the values that shell completion offers.
    """

    name: str
    metavar: str
    text: str
    default: Any = None
    kind: Callable[..., Any] = str
    stored_as: str | None = None
    heading: str = ""
    may_be_empty: bool = False
    """Whether an empty value means "none". Otherwise it is refused; see `Flags.first_empty`."""
    expand: Callable[[Flags, str], list[str]] | None = None
    """A function that turns the flag's value into further flags, as `-config` does with a file.
    These flags are parsed before the typed ones."""

    @property
    def help(self) -> str:
        is_shown = self.default and isinstance(self.default, str | int | float)
        return f"{self.text} (default {self.default})" if is_shown else self.text


def switch(name: str, text: str, *, stored_as: str | None = None) -> Flag:
    """Return a flag that is on or off, and off unless given."""
    return Flag(name, "", text, default=False, kind=bool, stored_as=stored_as)


def boolean(name: str, text: str) -> Flag:
    """Return a boolean flag: true if given, false with `=false`, and `None` if not given."""
    return Flag(name, "", text, kind=bool)


def duration(
    name: str, text: str, default: Any = None, kind: Callable[[str], Any] = str
) -> Flag:
    """Return a flag that takes a duration in Go's syntax, or with days, such as `1d12h`.

    Days are converted to hours before `kind` is called with the text.
    """
    return Flag(
        name, "<duration>", text, default, lambda typed: kind(days_as_hours(typed))
    )


def one_of(name: str, words: Sequence[str], text: str) -> Flag:
    """Return a flag whose value must be one of `words`; the value is `None` if not given."""

    def chosen(word: str) -> str:
        if word not in words:
            raise UsageError(f'-{name} must be one of {", ".join(words)}, not "{word}"')
        return word

    return Flag(name, f"<{'|'.join(words)}>", text, kind=chosen)


def free_text(
    name: str, text: str, *, default: str | None = None, stored_as: str | None = None
) -> Flag:
    """Return a flag whose value is only for people to read, such as a reason."""
    return Flag(name, "<text>", text, default, stored_as=stored_as, may_be_empty=True)


def repeated(name: str, text: str, metavar: str = "<value>") -> Flag:
    """Return a flag with a value that may be given many times."""
    return Flag(name, metavar, text, kind=list)


def key_values(name: str, text: str) -> Flag:
    """Return a flag with `key=value` that may be given many times."""
    return Flag(name, "<key>=<value>", text, kind=dict)


def under(heading: str, *flags: Flag) -> list[Flag]:
    """Return copies of the flags, marked so that the help lists them under `heading`."""
    return [msgspec.structs.replace(one, heading=heading) for one in flags]


Program = Literal["", "last", "behind --"]
"""Where a command that runs another program takes that program's command line.

With "last", it is at the end of the arguments, so flags end at the first argument. With
"behind --", it follows `--`, and is stored apart from the arguments, in `args.program`.
"""


class Flags:
    """The flag parser and the help text of one command.

    `places` shows the command's positional arguments in the usage line, such as `<node>...`.
    """

    def __init__(
        self,
        command: str,
        declared: Iterable[Flag],
        places: str = "",
        *,
        synopsis: str = "",
        example: str = "",
        program: Program = "",
    ) -> None:
        self.declared = {one.name: one for one in declared}
        self.places = places
        self._program = program
        usage = f"nodestate {command} [options] {places}".rstrip()
        self._parser = _Parser(
            prog=f"nodestate {command}",
            usage=usage + " -- <command>..." * (program == "behind --"),
            description=synopsis,
            epilog=f"example:\n  {example}",
            formatter_class=argparse.RawDescriptionHelpFormatter,
            add_help=False,
            allow_abbrev=False,
        )
        groups: dict[str, argparse._ActionsContainer] = {"": self._parser}
        for flag in self.declared.values():
            if flag.heading not in groups:
                groups[flag.heading] = self._parser.add_argument_group(flag.heading)
            groups[flag.heading].add_argument(
                f"-{flag.name}", help=flag.help, dest=flag.stored_as, **_action(flag)
            )
        self._parser.add_argument("arguments", nargs="*", help=argparse.SUPPRESS)

    def help(self) -> str:
        return self._parser.format_help().rstrip("\n")

    def value_wanted(self, arguments: Sequence[str]) -> str:
        """Return the last flag's metavar, if that flag still needs its value."""
        wanted = ""
        for word in arguments:
            # A flag's value may itself start with a dash.
            is_flag = not wanted and word.startswith("-")
            flag = self.declared.get(word.removeprefix("-").removeprefix("-"))
            wanted = flag.metavar if is_flag and flag else ""
        return wanted

    def parse(self, arguments: Sequence[str]) -> argparse.Namespace:
        """Return the values by name; raises `UsageError`, `HelpWantedError`."""
        if self._program != "behind --":
            args = self._parser.parse_args(self._normalize(arguments))
            for flag in self.declared.values():
                if flag.expand and (value := getattr(args, flag.name)) is not None:
                    arguments = [*flag.expand(self, value), *arguments]
                    args = self._parser.parse_args(self._normalize(arguments))
            return args
        end = [*arguments, "--"].index("--")
        args = self._parser.parse_args(self._normalize(arguments[:end]))
        args.program = arguments[end + 1 :]
        return args

    def first_empty(self, arguments: Sequence[str]) -> str:
        """Return the first flag or argument that is empty and must not be, or "" if there is none.

        Such a value comes from a script's unset variable. Taken as "not given", it would choose all
        nodes, the default namespace, or no expiry. Another program's words may be empty.
        """
        if self._program == "behind --":
            arguments = arguments[: [*arguments, "--"].index("--")]
        words = self._normalize(arguments)
        end = [*words, "--"].index("--")
        for word in words[:end]:
            name, has_value, value = word[1:].partition("=")
            if has_value and not (value.strip() or self.declared[name].may_be_empty):
                return f"-{name}"
        positionals = words[end + 1 :]
        if self._program == "last":
            positionals = positionals[:1]
        for place, word in enumerate(positionals, 1):
            if not word.strip():
                return f"Argument {place}"
        return ""

    def _normalize(self, arguments: Sequence[str]) -> list[str]:
        """Rewrite the arguments as `-name` or `-name=value`, then `--` and the positionals."""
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
                if self._program == "last":
                    rest += remaining[remaining[:1] == ["--"] :]
                    break
                continue
            name, has_value, value = (
                word.removeprefix("-").removeprefix("-").partition("=")
            )
            if (flag := self.declared.get(name)) is None:
                raise HelpWantedError if name in _HELP else self._unknown(name, rest)
            if flag.metavar:
                if not has_value:
                    value = remaining.pop(0) if remaining else "--"
                if value == "--":  # argparse would drop this value
                    raise UsageError(f"flag needs an argument: -{name}")
                refuse_dash(f"-{name}", flag.metavar, value)
                flags.append(f"-{name}={value}")
            elif flag.default is None:
                said = value if has_value else self._take_boolean(remaining)
                flags.append(f"-{name}={self._is_on(name, said)}")
            else:
                is_on = self._is_on(name, value) if has_value else True
                flags = [one for one in flags if one != f"-{name}"]
                flags += [f"-{name}"] if is_on else []
        return [*flags, "--", *rest] if rest else flags

    def _take_boolean(self, remaining: list[str]) -> str:
        """Remove and return the true or false that follows a boolean flag; "true" if none does.

        A command with positional arguments takes no such word, since it could be one of them.
        """
        if not self.places and remaining and parse_bool(remaining[0]) is not None:
            return remaining.pop(0)
        return "true"

    def _unknown(self, name: str, positionals: list[str]) -> UsageError:
        similar = difflib.get_close_matches(name, self.declared, n=1)
        meant = f"; did you mean -{similar[0]}?" if similar else ""
        if self._program == "behind --" and positionals and not similar:
            meant = "; a command and its flags go behind --"
        return UsageError(f"flag provided but not defined: -{name}{meant}")

    def _is_on(self, name: str, value: str) -> bool:
        if (is_on := parse_bool(value)) is None:
            raise UsageError(f'invalid boolean value "{value}" for -{name}')
        return is_on


def refuse_dash(what: str, place: str, value: object) -> None:
    """Raise `UsageError` if `-` is given for a file or folder that cannot be a standard stream.

    `place` is the value as the help shows it: `<file>|-` takes a stream, and `<file>` does not.
    """
    if value == "-" and _FILE_PLACE.fullmatch(place):
        raise UsageError(
            f'{what} must be a name, and cannot be a standard stream: for the name "-", write ./-'
        )


def _action(flag: Flag) -> dict[str, Any]:
    """Return the options of argparse's `add_argument` that say how to read the flag's value."""
    if flag.kind is bool and flag.default is False:
        return {"action": "store_true"}
    if flag.kind is bool:
        return {"metavar": "<bool>", "type": parse_bool}
    if flag.kind in {list, dict}:
        read = str if flag.kind is list else _pair
        return {
            "metavar": flag.metavar,
            "type": read,
            "action": "append",
            "default": [],
        }
    return {"metavar": flag.metavar, "type": flag.kind, "default": flag.default}


def _pair(text: str) -> tuple[str, str]:
    key, _, value = text.partition("=")
    return key, value
