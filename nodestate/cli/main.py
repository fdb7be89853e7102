"""The entry point of the command line.

It finds the command, imports and runs it, and turns its errors into a message and an exit code.
"""

import contextlib
import difflib
import gc
import os
import sys
from collections.abc import Coroutine, Iterator, Sequence
from itertools import pairwise
from typing import Final

import msgspec

from nodestate import __version__
from nodestate.cli import completion
from nodestate.cli.catalog import all_commands, find
from nodestate.cli.flags import HelpWantedError, UsageError
from nodestate.cli.hints import explain
from nodestate.cli.nomad_commands import ABSENT, ALIASES, SHORT_FORMS, why_absent
from nodestate.cli.session import (
    EXIT_FAILED,
    EXIT_OK,
    EXIT_USAGE,
    Command,
    CommandError,
    Session,
)
from nodestate.cli.terminal import Console, open_streams, wants_colour
from nodestate.clock import SystemClock, SystemIdSource
from nodestate.system import systemd
from nodestate.system.resolving import ResolvingLoop
lazy from nodestate.cli import overview

__all__ = ["main"]

DESCRIPTION: Final = """\
With nodestate, you run HashiCorp Nomad's Nodes API on three replicated local
servers, break them on purpose, and build tools that survive the faults. The
API records which machines are up, which may take work, and who changed what."""

# Faster imports. These tricks change process-wide state, so only commands use them, never
# library code.


@contextlib.contextmanager
def loading() -> Iterator[None]:
    """Speed up imports. Do nothing but import inside this context."""
    gc.disable()
    try:
        with _module_hidden("rich"):
            yield
    finally:
        gc.freeze()
        gc.enable()


@contextlib.contextmanager
def _module_hidden(name: str) -> Iterator[None]:
    """Hide an optional module from importers.

    structlog imports rich for tracebacks with local variables. We never print those,
    because they may hold secrets.
    """
    if name in sys.modules:
        yield
        return
    sys.modules[name] = None  # type: ignore[assignment]  # Python's word for "there is none"
    try:
        yield
    finally:
        del sys.modules[name]


# Running a command

EXIT_INTERRUPTED: Final = 130
NEEDS_ZSTD: Final = (
    "Error: this Python lacks the module compression.zstd: rebuild Python with libzstd"
)
LINES_BELOW_ERROR_MAX: Final = 20
"""The maximum length, in lines, of the list of commands that is printed below an error.

A longer list would scroll the error off the screen.
"""
WORDS_MAX: Final = 4
"""How many words of an unknown command the error message quotes at most."""
_SYNONYMS: Final = {
    "local stop": "local down",
    "node import": "node register -external -file",
    "node delete": "node purge",
    "node deregister": "node purge",
    "node remove": "node purge",
    "node rm": "node purge",
}
"""Names that users may try, and the command to suggest for each. A search for similar spellings
would not find these commands."""
_SLIP_RATIO_MIN: Final = 0.75
_DASHES: Final = ("-", "\N{EN DASH}", "\N{EM DASH}", "\N{MINUS SIGN}")
"""The characters with which a flag begins, including the dashes of a word processor."""
_UNQUOTED: Final = "…"
"""The placeholder for an unknown word that follows a flag. The word may be a misspelt command, but
also more of the flag's value, so no error quotes it."""


def main(argv: Sequence[str] | None = None) -> int:
    arguments = list(sys.argv[1:] if argv is None else argv)
    open_streams()
    has_colour = sys.stdout.isatty() and wants_colour(os.environ, arguments)
    session = Session(
        console=Console(sys.stdout, sys.stderr, sys.stdin, has_colour=has_colour),
        environment=os.environ,
        clock=SystemClock(),
        ids=SystemIdSource(),
    )
    try:
        with loading():
            _load(arguments)
        return execute(arguments, session)
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED
    except ImportError as error:
        if error.name != "_zstd":
            raise
        session.console.error(NEEDS_ZSTD)
        return EXIT_FAILED
    except (OSError, ExceptionGroup) as error:
        cause = _system_error(error)
        if cause is None:
            raise
        # A broken pipe needs no message: the reader has seen enough, as `head` does.
        if not isinstance(cause, BrokenPipeError):
            session.console.error(f"Error: {cause}")
        return EXIT_FAILED
    finally:
        for stream in (sys.stdout, sys.stderr):
            try:
                stream.flush()
            except OSError:
                # Point the stream at /dev/null. Otherwise the interpreter's last flush fails too,
                # and the exit code becomes 120.
                os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())


def _system_error(error: Exception) -> OSError | None:
    """Unwrap an `OSError` from nested exception groups."""
    while isinstance(error, ExceptionGroup):
        error = error.exceptions[0]
    return error if isinstance(error, OSError) else None


def _load(arguments: Sequence[str]) -> None:
    """Import the command that the arguments name; if they name none, import all commands."""
    is_completion = arguments[:1] == [completion.HIDDEN_COMMAND]
    command, _ = find(arguments[1:-1] if is_completion else arguments)
    if command is None:
        all_commands()


def execute(arguments: Sequence[str], session: Session) -> int:
    """Run the command that the first words name, and return its exit code."""
    if arguments[:1] == [completion.HIDDEN_COMMAND]:
        return _complete(arguments[1:], session)
    if arguments[:1] == ["help"]:
        arguments = [*arguments[1:], "-help"]
    command, rest = find(arguments)
    console = session.console
    if command is None:
        return _without_command(arguments, console)
    flags = command.parser()
    session = msgspec.structs.replace(session, command=command.words)
    try:
        session = msgspec.structs.replace(session, args=flags.parse(rest))
        if empty := flags.first_empty(rest):
            raise session.refuse(f"{empty} is empty: give a value, or leave it out")
        outcome = command.run(session)
        if isinstance(outcome, Coroutine):
            outcome = ResolvingLoop.run(outcome)
    except HelpWantedError:
        console.output(flags.help())
        return EXIT_OK
    except UsageError as error:
        console.error(f"{systemd.failed(str(error))}\n{session.usage_hint()}")
        return command.error_code or EXIT_USAGE
    except CommandError as error:
        text, hint = explain(session, error)
        console.error(systemd.failed(text))
        if hint:
            console.error(f"Hint: {hint}")
        if console.write_fault:
            console.error(f"Error: {console.write_fault}")
        return command.error_code or error.exit_code
    except UnicodeEncodeError:
        # An argument that is not UTF-8 is not refused in advance, since a file name may be any
        # bytes. The message does not quote the argument, since it may be a secret.
        for place, word in enumerate(arguments, 1):
            if word.encode(errors="replace").decode() != word:
                console.error(f"Argument {place} is not UTF-8 text")
                return command.error_code or EXIT_FAILED
        raise
    finally:
        console.progress("")
    console.end_changes()
    return EXIT_OK if outcome is None else outcome


def _complete(arguments: Sequence[str], session: Session) -> int:
    """Print the completions of the last word, one per line."""
    words = completion.joined(arguments)
    command, rest = find(words[:-1])
    if command is None:
        commands = all_commands()
        short = {name: commands[meant] for name, meant in SHORT_FORMS.items()}
        lines = completion.next_words({**commands, **short}, words)
    else:
        lines = completion.within(command, [*rest, words[-1]], session)
    if lines:
        session.console.output("\n".join(lines))
    return EXIT_OK


def _commands_under(words: Sequence[str]) -> list[str]:
    """Return the commands that share the longest prefix with `words`."""
    for length in range(len(words), 0, -1):
        noun = " ".join(words[:length])
        listed = [name for name in all_commands() if name.startswith(f"{noun} ")]
        if listed:
            return listed
    return list(all_commands())


def _unknown_command(words: Sequence[str]) -> str:
    """Return the error message for an unknown command."""
    command, _ = find(words)
    if command is not None:
        return f"Flags go behind the command: nodestate {command.words} [options]"
    if _UNQUOTED in words:
        return "No command has that name, and flags go behind the command"
    named = " ".join(words[:WORDS_MAX])
    offered = [
        one.words for one in all_commands().values() if _may_be_meant(one, words)
    ]
    similar = difflib.get_close_matches(named, offered, n=1)
    if synonym := _SYNONYMS.get(" ".join(words[:2])):
        similar = [synonym]
    meant = f"; did you mean '{similar[0]}'?" if similar else ""
    return f"No command is called '{named}'{meant}"


def _may_be_meant(command: Command, words: Sequence[str]) -> bool:
    """Say whether `command` may be suggested for the unknown command `words`.

    A command that only reads may always be suggested. For a command that writes, the user must have
    typed all of its words but the last. For a command that destroys, the user must have typed all
    of its words. Small typos are allowed.
    """
    if command.does == "read":
        return True
    wanted = command.words.split()[: None if command.does == "destroy" else -1]
    nouns = {word for one in all_commands() for word in one.split()[:-1]}
    return len(words) >= len(wanted) and all(
        typed == word
        or (
            typed not in nouns
            and difflib.SequenceMatcher(None, typed, word).ratio() >= _SLIP_RATIO_MIN
        )
        for typed, word in zip(words, wanted, strict=False)
    )


def _words_of_command(arguments: Sequence[str]) -> list[str]:
    """Return the arguments that may name a command, without flags and what may be their values.

    An error quotes the result, and must not repeat a token.
    """
    known = {
        word for name in (*all_commands(), *ALIASES, *ABSENT) for word in name.split()
    }
    words = []
    is_behind_flag = False
    for previous, word in pairwise(["", *arguments]):
        is_value = previous.startswith(_DASHES) and not previous.partition("=")[2]
        if word.startswith(_DASHES):
            is_behind_flag = True
        elif word in known or not is_behind_flag:
            words.append(word)
        elif not is_value:
            words.append(_UNQUOTED)
    return words


def _without_command(arguments: Sequence[str], console: Console) -> int:
    words = _words_of_command(arguments)
    flags = {word.lstrip("-") for word in arguments if word.startswith("-")}
    if not words and flags & {"v", "version"}:
        console.output(f"nodestate v{__version__}")
        return EXIT_OK
    commands = all_commands()
    listed = _commands_under(words)
    is_all = len(listed) == len(commands)
    is_help = flags & {"h", "help"} and (not words or not is_all)
    if reason := why_absent(words):
        console.error(reason)
        return EXIT_OK if is_help else EXIT_USAGE
    listing = overview.list_nouns() if is_all else overview.list_commands(listed)
    hint = "; add -help to any command for more" if is_all else ""
    usage = f"Usage: nodestate <command> [options]{hint}\n\n{listing}"
    if is_help:
        console.output(f"{DESCRIPTION}\n\n{usage}" if is_all else usage)
        return EXIT_OK
    if words and not listed[0].startswith(f"{' '.join(words)} "):
        console.error(_unknown_command(words))
        if is_all:
            console.error("For a list of all commands try 'nodestate help'")
            return EXIT_USAGE
        if usage.count("\n") > LINES_BELOW_ERROR_MAX:
            console.error(f"For a list of commands try 'nodestate {words[0]} -help'")
            return EXIT_USAGE
        console.error("")
    console.error(usage)
    return EXIT_USAGE
