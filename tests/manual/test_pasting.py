"""The shell blocks that a newcomer pastes mean the same in a Mac's zsh as in bash on Linux.

The other tests of the manual run these blocks in bash. This file only reads them.
"""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PAGES = ("README.md", "docs/start/*.md", "docs/integrate/*.md", "docs/internals/lab.md")

_BLOCK = re.compile(r"(?ms)^ *```(sh|bash|zsh|shell|console)\n(.*?)^ *```")
_LITERAL_DOCUMENT = re.compile(r"(?ms)<<-? *'(\w+)'([^\n]*)\n.*?^\s*\1$")
_QUOTED = re.compile(r"""(?s)\\.|'[^']*'|"(?:\\.|[^"\\])*\"""")

OUTSIDE_QUOTES = {
    "zsh takes a comment for arguments": r"(?<![^\s;&|(])#",
    "zsh refuses a pattern without a match": r"(?<!\$)[?*]|\[(?!\[? )",
    "zsh takes =word for the path of a program": r"\s=\S",
    "zsh has its own use for this name": (
        r"(?:(?<![^\s;(])(?=\w+=)|\b(?:for|read(?: -r)?) )"
        r"(?:f?path|cdpath|status|argv|options|commands|history|prompt|watch|USERNAME)\b"
    ),
    "zsh does not split a variable into words": r"\bfor \w+ in [^;\n]*\$[\w{]",
}
OUTSIDE_SINGLE_QUOTES = {
    "zsh looks ! up in its history": r"![^\s=(]",
    "zsh reads a subscript or a modifier": r"\$\w+(?:\[|:[A-Za-z&])",
}
OUTSIDE_DOCUMENTS = {
    "zsh does not split a variable into words": (
        r"""(?s)\b(\w+)=(?:'[^'\n]* [^'\n]*'|"[^"\n]* [^"\n]*").*\s\$\{?\1\b"""
    ),
}
ANYWHERE = {
    "a Mac lacks this program or flag": (
        r"\b(?:date [^|\n]*(?<= )(?:-d|--date)|sed -i |grep -\w*P|stat -c|(?:mv|cp|ln) -\w*T)"
        r"|(?<![^\s(])(?:timeout \d|nproc|tac\b|head -n -)"
    ),
}


def traps_in(script):
    typed = _LITERAL_DOCUMENT.sub(r"\2", script)
    expanded = _QUOTED.sub(lambda one: one[0] if one[0][0] == '"' else "''", typed)
    return [
        f"{trap}: {found[0]}"
        for traps, text in (
            (OUTSIDE_QUOTES, _QUOTED.sub("''", typed)),
            (OUTSIDE_SINGLE_QUOTES, expanded),
            (OUTSIDE_DOCUMENTS, typed),
            (ANYWHERE, script),
        )
        for trap, pattern in traps.items()
        if (found := re.search(pattern, text))
    ]


def scripts_of(path):
    for kind, block in _BLOCK.findall(path.read_text(encoding="utf-8")):
        if kind == "console":
            yield "\n".join(re.findall(r"(?m)^ *[$>] (.*)", block))
        else:
            yield block


@pytest.mark.parametrize("pages", PAGES)
def test_the_shell_blocks_can_be_pasted_on_a_mac(pages):
    scripts = [(path, one) for path in ROOT.glob(pages) for one in scripts_of(path)]

    assert scripts
    assert [
        (path.name, trap, script)
        for path, script in scripts
        for trap in traps_in(script)
        if not (trap.startswith("a Mac") and "systemctl " in script)
    ] == []


def test_the_checker_finds_each_kind_of_shell_code_that_breaks_on_a_mac():
    for script in (
        "ls  # it's a comment, isn't it",
        "# a comment",
        "cat <<'END' # a comment\ntext\nEND",
        "cat <<'END'\ntext\nEND\nls # a comment",
        "curl $api/nodes?pretty",
        "pip install .[dev]",
        "curl -d fields=*",
        "[ a == b ]",
        "path=/v1/nodes",
        "for status in ready down; do :; done",
        "for one in $nodes; do :; done",
        "flags='-a -l'\nls $flags",
        'echo "done!now"',
        'echo "$image:latest"',
        'echo "$name[0]"',
        'echo "$(date -d yesterday)"',
    ):
        assert traps_in(script), script


def test_the_checker_ignores_quoted_text_and_here_documents():
    for script in (
        "cat <<'END'\n#!/bin/sh\nls * # it's a comment\nEND",
        "curl 'a?b=*!c # d' \"$api?e[0]\" $host:4646/#top",
        "[ $? = 1 ] && kill $!",
    ):
        assert traps_in(script) == [], script
