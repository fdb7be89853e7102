"""Shell completion for bash, zsh and fish.

`nodestate completion SHELL` prints a script that calls the hidden command `__complete`
with the words typed so far. The last word, possibly empty, is the one to complete. Ids
come from the server named on the line or in the environment.
"""

import argparse
import asyncio
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Annotated, Final

import msgspec

from nodestate.cli.flags import Flags, HelpWantedError, UsageError
from nodestate.cli.session import Command, CommandError, Session, command
from nodestate.errors import NodestateError
from nodestate.system.resolving import ResolvingLoop

HIDDEN_COMMAND: Final = "__complete"
ANSWER_S_MAX: Final = 1.0
"""Timeout for fetching ids; the user is waiting at the prompt."""

FILES: Final = ":files"
"""The output that tells the shell script to complete file names."""

_KINDS: Final = {
    "node": "nodes",
    "job": "jobs",
    "allocation": "allocs",
    "evaluation": "evals",
    "deployment": "deployment",
}
_FILE_WORDS: Final = ("file", "dir", "path")
_PLACE: Final = re.compile(r"<([^>]*)>")
_PLAIN: Final = re.compile(r"[\w./@%+][\w./@%+-]*", re.ASCII)
"""Ids that are safe to hand to a shell. Job ids can contain any character."""

_BASH: Final = r"""
_nodestate() {
    local IFS=$'\n'
    COMPREPLY=($(nodestate __complete "${COMP_WORDS[@]:1:COMP_CWORD}" 2>/dev/null))
    COMPREPLY=("${COMPREPLY[@]%%$'\t'*}")
    if [[ ${COMPREPLY[0]} == :files ]]; then
        compopt -o filenames 2>/dev/null
        COMPREPLY=($(compgen -f -- "$2"))
    fi
}
complete -F _nodestate nodestate
"""
_ZSH: Final = r"""
_nodestate() {
    local -a lines offered
    lines=("${(@f)$(nodestate __complete "${(@)words[2,CURRENT]}" 2>/dev/null)}")
    if [[ $lines[1] == :files ]]; then
        _files
        return
    fi
    offered=("${(@)${(@)${(@)lines:#}//:/\\:}/$'\t'/:}")
    _describe nodestate offered
}
compdef _nodestate nodestate
"""
_FISH: Final = r"""
function __nodestate_complete
    set -l current (commandline -ct)
    set -l lines (nodestate __complete (commandline -opc)[2..] "$current" 2>/dev/null)
    if test "$lines[1]" = :files
        __fish_complete_path "$current"
    else
        string join \n -- $lines
    end
end
complete -c nodestate -f -a '(__nodestate_complete)'
"""
SCRIPTS: Final = {"bash": _BASH, "zsh": _ZSH, "fish": _FISH}


def joined(words: Sequence[str]) -> list[str]:
    """Rejoin the words that bash splits at colons and equals signs."""
    whole: list[str] = []
    is_open = False
    for word in words:
        is_sign = word in {":", "="}
        if whole and (is_sign or is_open):
            whole[-1] += word
        else:
            whole.append(word)
        is_open = is_sign
    return whole or [""]


def next_words(commands: Mapping[str, Command], words: Sequence[str]) -> list[str]:
    """Return the completions of the last of `words`, as the next word of a command's name."""
    typed, current = list(words[:-1]), words[-1]
    offered: dict[str, str] = {}
    for name, each in commands.items():
        parts = name.split()
        if parts[: len(typed)] != typed or len(parts) == len(typed):
            continue
        word = parts[len(typed)]
        is_whole = len(parts) == len(typed) + 1
        # A group of commands has no summary of its own.
        text = each.summary if is_whole else f"{' '.join(parts[: len(typed) + 1])} …"
        offered.setdefault(word, text)
    return _lines(offered.items(), current)


def within(command: Command, words: Sequence[str], session: Session) -> list[str]:
    """Complete a flag or argument; `words` are those after the command's name."""
    flags = command.parser()
    typed, current = words[:-1], words[-1]
    if wanted := flags.value_wanted(typed):
        return _values(wanted)
    if current.startswith("-"):
        dashes = "--" if current.startswith("--") else "-"
        named = ((f"{dashes}{one.name}", one.help) for one in flags.declared.values())
        return _lines(named, current)
    args = _parsed(flags, typed)
    places = _PLACE.findall(flags.places)
    if args is not None and flags.places.endswith("<node>..."):
        places *= len(args.arguments) + 1
    if args is None or len(args.arguments) >= len(places):
        return []
    place = places[len(args.arguments)]
    kind = _KINDS.get(place)
    if kind is None:
        return _values(place)
    return ResolvingLoop.run(
        _ids(msgspec.structs.replace(session, args=args), kind, current)
    )


def _values(wanted: str) -> list[str]:
    if any(word in wanted for word in _FILE_WORDS):
        return [FILES]
    return wanted.strip("<>").split("|") if "|" in wanted else []


def _parsed(flags: Flags, typed: Sequence[str]) -> argparse.Namespace | None:
    try:
        return flags.parse(typed)
    except HelpWantedError, UsageError:
        return None


async def _ids(session: Session, kind: str, begun: str) -> list[str]:
    """Return the ids with this prefix, or none on an error or timeout."""
    try:
        async with asyncio.timeout(ANSWER_S_MAX), session.client() as client:
            found = await client.search.by_prefix(begun, kind)
    except CommandError, NodestateError, TimeoutError:
        return []
    ids = found.matches.get(kind) or ()
    # The servers match a UUID in any letter case, and ignore the last digit of a prefix with an odd
    # number of digits. So the whole prefix is checked again here.
    return [
        x for x in ids if _PLAIN.fullmatch(x) and x.lower().startswith(begun.lower())
    ]


def _lines(offered: Iterable[tuple[str, str]], begun: str) -> list[str]:
    """Format the matching words as `word<TAB>description`."""
    return [
        f"{word}\t{text}" if text else word
        for word, text in offered
        if word.startswith(begun)
    ]


@command(
    "completion",
    "bash",
    does="read",
    asks="nobody",
    takes="one argument: bash, zsh or fish",
)
def _completion(session: Session, shell: Annotated[str, "<bash|zsh|fish>"]) -> None:
    """Print a shell script that completes commands, flags and ids."""
    if shell not in SCRIPTS:
        raise session.refuse("This command takes one argument: bash, zsh or fish")
    session.console.output(SCRIPTS[shell].strip("\n"))
