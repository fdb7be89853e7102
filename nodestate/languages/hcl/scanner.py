"""Splits HCL 2 into the tokens of python-hcl2's grammar, in linear time.

The library's own lexer makes one token of a whole heredoc, and passes every line end to the parser.
Here a heredoc is scanned like a quoted string, with a token for each line. A line end becomes a
token between the items of a body, becomes a comma between the items of an object, and is dropped
elsewhere.
"""

import re
from collections.abc import Iterator
from enum import Enum, auto
from typing import Final, NamedTuple

from lark import Token

from nodestate.languages.hcl.syntax import HclError, LimitError, Source, Span

TOKENS_MAX: Final = 100_000
NESTING_MAX: Final = 48
"""The deepest nesting of brackets, blocks and strings."""

_SIGNS: Final = {
    "==": "DOUBLE_EQ", "!=": "NEQ", "<=": "LEQ", ">=": "GEQ", "&&": "DOUBLE_AMP",
    "||": "DOUBLE_PIPE", "=>": "FOR_OBJECT_ARROW", "...": "ELLIPSIS", ".*": "ATTR_SPLAT",
    "~}": "RBRACE", "<": "LT", ">": "GT", "-": "MINUS", "*": "ASTERISK", "/": "SLASH",
    "%": "PERCENT", "+": "PLUS", "!": "NOT", "?": "QMARK", "(": "LPAR", ")": "RPAR",
    "{": "LBRACE", "}": "RBRACE", "[": "LSQB", "]": "RSQB", ",": "COMMA", ".": "DOT",
    "=": "EQ", ":": "COLON", '"': "DBLQUOTE",
}  # fmt: skip
_CODE: Final = re.compile(
    r"(?:[ \t\r]++|(?:#|//)[^\n]*+|/\*.*?\*/)*+(?:"
    r"(?P<_NL>\n)\n*+"
    r"|(?P<NAME>[^\W\d][\w-]*+)"
    r"|(?P<INT_LITERAL>(?<=\.)[0-9]++)"
    r"|(?P<FLOAT_LITERAL>[0-9]++(?:\.[0-9]++)?(?:[eE][-+]?[0-9]++)?)"
    r"|(?P<DBLQUOTE><<-?[^\W\d][\w-]*+\n)"
    r"|(?P<FULL_SPLAT_START>\[ *+\* *+\])"
    r"|(?P<comment>/\*)"
    rf"|(?P<sign>{'|'.join(map(re.escape, _SIGNS))})"
    r"|(?P<end>\Z)|(?P<other>.))",
    re.DOTALL,
)
_QUOTED_TEXT: Final = re.compile(r'(?:[^"\\$%\n]++|\\.|\$\$\{|%%\{|[$%](?!\{))++')
_HEREDOC_TEXT: Final = re.compile(r"(?:[^$%\n]++|\$\$\{|%%\{|[$%](?!\{))*+\n?")
_SEQUENCE: Final = re.compile(r"[$%]\{~?")
_LINE: Final = re.compile(r"[^\n]*+")
_CLOSERS: Final = frozenset({"RPAR", "RSQB", "RBRACE"})
_VALUE_ENDS: Final = _CLOSERS | {
    "NAME", "INT_LITERAL", "FLOAT_LITERAL", "DBLQUOTE", "ATTR_SPLAT", "FULL_SPLAT_START",
    "ELLIPSIS",
}  # fmt: skip
_DIRECTIVES: Final = frozenset({"if", "else", "endif", "for", "endfor"})


class Mode(Enum):
    """The kind of construct that the scanner is in, which decides how it reads the text."""

    BODY = auto()
    OBJECT = auto()
    BRACKETS = auto()
    FOR = auto()
    QUOTES = auto()
    HEREDOC = auto()


class Opening(NamedTuple):
    """A block, bracket or string that is not closed yet, and the token that opened it."""

    mode: Mode
    token: Token


class Scanner:
    """Splits one source into tokens. `open` lists the unclosed constructs, the outermost first."""

    def __init__(self, source: Source, mode: Mode) -> None:
        self._source = source
        self._position = 0
        self._last = "_NL"
        self.open = [Opening(mode, Token("START", "", 0, end_pos=0))]

    def span(self, token: Token) -> Span:
        return Span(self._source, token.start_pos or 0, token.end_pos or 0)

    def tokens(self) -> Iterator[Token]:
        """Yield the tokens, `$END` last. `open` reflects a token once the next is requested."""
        for _ in range(TOKENS_MAX):
            mode = self.open[-1].mode
            is_text = mode is Mode.QUOTES or mode is Mode.HEREDOC
            token = self._in_text(mode) if is_text else self._in_code(mode)
            yield token
            if token.type == "$END":
                return
            self._follow(token, mode)
            self._last = token.type
        detail = f"The file has more than {TOKENS_MAX} words and signs."
        raise LimitError(Span(self._source, self._position, self._position), detail)

    def _token(self, kind: str, start: int, end: int) -> Token:
        self._position = end
        return Token(kind, self._source.text[start:end], start, end_pos=end)

    def _in_code(self, mode: Mode) -> Token:
        while True:
            found = _CODE.match(self._source.text, self._position)
            assert found is not None
            kind = found.lastgroup or ""
            token = self._token(kind, *found.span(kind))
            self._position = found.end()
            if kind != "_NL":
                break
            if mode is Mode.BODY and self._last != "_NL":
                return token
            if mode is Mode.OBJECT and self._last in _VALUE_ENDS:
                token.type = "COMMA"
                return token
        if kind == "NAME":
            token.type = token.upper() if self._is_keyword(token, mode) else kind
        elif kind == "sign":
            token.type = _SIGNS[token]
        elif kind == "end":
            token.type = "$END"
        elif kind == "comment":
            raise HclError(self.span(token), "Unterminated comment", "It has no */.")
        return token

    def _is_keyword(self, word: str, mode: Mode) -> bool:
        """Say whether a word is a keyword at this position.

        HCL reserves no word: `if` and `in` are names wherever a name fits.
        """
        if self._last == "DIRECTIVE_START":
            return word in _DIRECTIVES
        if word == "for":
            return mode is not Mode.BODY and self._last in {"LSQB", "LBRACE"}
        return mode is Mode.FOR and word in {"in", "if"} and self._last in _VALUE_ENDS

    def _in_text(self, mode: Mode) -> Token:
        text, start = self._source.text, self._position
        opener = self.open[-1].token
        if mode is Mode.QUOTES:
            if text.startswith('"', start):
                return self._token("DBLQUOTE", start, start + 1)
        elif text[start - 1] == "\n":
            line = _LINE.match(text, start)
            if line and _ends_heredoc(line[0].strip(), opener):
                return self._token("DBLQUOTE", start, line.end())
        if found := _SEQUENCE.match(text, start):
            kind = "INTERP_START" if text[start] == "$" else "DIRECTIVE_START"
            return self._token(kind, start, found.end())
        pattern = _QUOTED_TEXT if mode is Mode.QUOTES else _HEREDOC_TEXT
        found = pattern.match(text, start)
        if found and found.end() > start:
            return self._token("STRING_CHARS", start, found.end())
        detail = (
            "No closing quote was found on this line. Write a line end as \\n, or use a "
            "heredoc."
            if mode is Mode.QUOTES
            else "No line has the marker that ends this heredoc, and nothing else."
        )
        raise HclError(self.span(opener), "Unterminated template string", detail)

    def _follow(self, token: Token, mode: Mode) -> None:
        """Update `open` for a token that the parser has accepted."""
        kind = token.type
        is_text = mode is Mode.QUOTES or mode is Mode.HEREDOC
        if kind in _CLOSERS or (kind == "DBLQUOTE" and is_text):
            self.open.pop()
        elif kind == "FOR":
            self.open[-1] = Opening(Mode.FOR, self.open[-1].token)
        elif kind == "DBLQUOTE":
            self._enter(Mode.QUOTES if token == '"' else Mode.HEREDOC, token)  # noqa: S105
        elif kind == "LBRACE":
            is_block = mode is Mode.BODY and self._last in {"NAME", "DBLQUOTE"}
            self._enter(Mode.BODY if is_block else Mode.OBJECT, token)
        elif kind in {"LPAR", "LSQB", "INTERP_START", "DIRECTIVE_START"}:
            self._enter(Mode.BRACKETS, token)

    def _enter(self, mode: Mode, token: Token) -> None:
        if len(self.open) > NESTING_MAX:
            detail = f"Blocks, brackets and strings are nested over {NESTING_MAX} deep."
            raise LimitError(self.span(token), detail)
        self.open.append(Opening(mode, token))


def _ends_heredoc(word: str, opener: str) -> bool:
    """Say whether `word` is the marker that ends the heredoc begun by `opener`.

    The marker is not sliced out of `opener`: that would copy it for each line, and the marker may
    be long and the lines many.
    """
    return opener in (f"<<{word}\n", f"<<-{word}\n") and not word.startswith("-")
