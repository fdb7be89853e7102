"""The parser of filter expressions, in the language of HashiCorp's go-bexpr.

It is not recursive and bounds the tree's depth, so no input can exhaust the stack.
"""

import re
from collections.abc import Sequence
from functools import cache
from typing import Final

import msgspec
from lark import Lark, Token, Transformer, v_args
from lark.exceptions import UnexpectedCharacters, UnexpectedInput, UnexpectedToken

from nodestate.errors import RequestError
from nodestate.languages.query.tree import (
    AllOf,
    AnyOf,
    Each,
    Expression,
    FieldMatch,
    MatchOperator,
    Negated,
)

EXPRESSION_CHARACTERS_MAX: Final = 2048
EXPRESSION_DEPTH_MAX: Final = 32
_SHOWN_CHARACTERS_MAX: Final = 20


class _Operand(msgspec.Struct, frozen=True):
    """One side of a comparison, which may be a field's path or a value.

    `text` is the operand read as a value. `path` is the operand read as a path, or empty if it
    cannot be one.
    """

    text: str
    path: tuple[str, ...] = ()


_GRAMMAR: Final = r"""
    start: any_of
    any_of: all_of (_OR all_of)*
    all_of: _part (_AND _part)*
    _part: negated | group | any_in | all_in | _match
    negated: _NOT _part
    group: "(" any_of ")"
    any_in: _ANY _each
    all_in: _ALL _each
    _each: (path | quoted) _AS names "{" any_of "}"
    names: NAME | NAME "," (NAME | UNNAMED) | UNNAMED "," NAME
    _match: equal | not_equal | within | not_within | contains | not_contains
        | empty | not_empty | null | not_null | matching | not_matching
    equal: _operand "==" _operand
    not_equal: _operand "!=" _operand
    within: _operand _IN _operand
    not_within: _operand _NOT _IN _operand
    contains: _operand _CONTAINS _operand
    not_contains: _operand _NOT _CONTAINS _operand
    empty: _operand _IS _EMPTY
    not_empty: _operand _IS _NOT _EMPTY
    null: _operand _IS _NIL
    not_null: _operand _IS _NOT _NIL
    matching: _operand _MATCHES _operand
    not_matching: _operand _NOT _MATCHES _operand
    _operand: path | number | quoted | raw
    path: NAME (DOT_NAME | DOT_POSITION | "[" (quoted | raw) "]")*
    number: NUMBER
    quoted: QUOTED
    raw: RAW

    _OR.2: /or(?![A-Za-z0-9_\/])/
    _AND.2: /and(?![A-Za-z0-9_\/])/
    _NOT.2: /not(?![A-Za-z0-9_\/])/
    _IN.2: /in(?![A-Za-z0-9_\/])/
    _IS.2: /is(?![A-Za-z0-9_\/])/
    _EMPTY.2: /empty(?![A-Za-z0-9_\/])/
    _NIL.2: /nil(?![A-Za-z0-9_\/])/
    _CONTAINS.2: /contains(?![A-Za-z0-9_\/])/
    _MATCHES.2: /matches(?![A-Za-z0-9_\/])/
    _ANY.2: /any(?=[ \t\r\n]+(?!(in|is|not|contains|matches)(?![A-Za-z0-9_\/]))["A-Za-z])/
    _ALL.2: /all(?=[ \t\r\n]+(?!(in|is|not|contains|matches)(?![A-Za-z0-9_\/]))["A-Za-z])/
    _AS.2: /as(?![A-Za-z0-9_\/])/
    NAME: /[A-Za-z][A-Za-z0-9_\/]*/
    UNNAMED: "_"
    DOT_NAME: /\.[A-Za-z][A-Za-z0-9_\/]*/
    DOT_POSITION: /\.[0-9]+/
    NUMBER: /-?(0|[1-9][0-9]*)(\.[0-9]+)?(?![A-Za-z0-9_.])/
    QUOTED: /"(\\.|[^"\\])*"/s
    RAW: /`[^`]*`/
    %ignore /[ \t\r\n]+/
"""
_ESCAPE: Final = re.compile(
    rb"\\(?:([abfnrtv\\\"])|x([0-9A-Fa-f]{2})|u([0-9A-Fa-f]{4})|U([0-9A-Fa-f]{8})"
    rb"|([0-3][0-7]{2})|)",
)
_ESCAPED: Final = {
    "a": "\a", "b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t", "v": "\v",
    "\\": "\\", '"': '"',
}  # fmt: skip
_SHOWN_TERMINALS: Final = {
    "NAME": "a field", "QUOTED": "a string", "RAW": "a string", "NUMBER": "a number",
    "DOT_NAME": "'.'", "DOT_POSITION": "'.'", "LPAR": "'('", "RPAR": "')'",
    "LSQB": "'['", "RSQB": "']'", "LBRACE": "'{'", "RBRACE": "'}'",
    "COMMA": "','", "UNNAMED": "'_'", "$END": "the end",
    "__ANON_0": "'=='", "__ANON_1": "'!='",
}  # fmt: skip


def parse_expression(text: str) -> Expression:
    """Return the tree of an expression; `RequestError` says what is wrong and where."""
    if len(text) > EXPRESSION_CHARACTERS_MAX:
        raise RequestError(
            f"expression has {len(text)} characters, "
            f"at most {EXPRESSION_CHARACTERS_MAX} are allowed"
        )
    try:
        # The transformer below makes the parser return what `start` returns.
        tree: Expression = _parser().parse(text)  # type: ignore[assignment]
    except UnexpectedInput as error:
        raise RequestError(_syntax_error(text, error)) from error
    return tree


def _syntax_error(text: str, error: UnexpectedInput) -> str:
    position = error.pos_in_stream
    if isinstance(error, UnexpectedCharacters):
        expected = error.allowed
    else:
        assert isinstance(error, UnexpectedToken)
        expected = error.accepts or error.expected
        if error.token.type == "$END":
            position = len(text)
    assert position is not None
    found = text[position : position + _SHOWN_CHARACTERS_MAX]
    if found.startswith(('"', "`")):
        return f"at character {position + 1}: text without closing quote"
    shown = sorted({_shown_terminal(terminal) for terminal in expected})
    return (
        f"at character {position + 1}: found {repr(found) if found else 'the end'}, "
        f"expected {' or '.join(shown)}"
    )


def _shown_terminal(terminal: str) -> str:
    return _SHOWN_TERMINALS.get(terminal, f"'{terminal.lstrip('_').lower()}'")


def _unquoted(literal: str) -> str:
    r"""Return the text of a double-quoted literal, with Go's escapes.

    As in Go, `\xc3` and `\303` stand for bytes of UTF-8, and `\u00c9` for a character.
    """
    shown = literal[:_SHOWN_CHARACTERS_MAX]

    def replaced(match: re.Match[bytes]) -> bytes:
        simple, in_hex, short, long, octal = match.groups()
        if simple:
            return _ESCAPED[simple.decode()].encode()
        if in_hex or octal:
            return bytes([int(in_hex, 16) if in_hex else int(octal, 8)])
        number = int(short or long, 16) if short or long else None
        if number is None or number > 0x10FFFF or 0xD800 <= number <= 0xDFFF:
            rest = match.string[match.start() :].decode()
            raise RequestError(f"text {shown} has an unknown escape, {rest[:2]}")
        return chr(number).encode()

    try:
        return _ESCAPE.sub(replaced, literal[1:-1].encode()).decode()
    except UnicodeError:
        raise RequestError(
            f"text {shown} is not UTF-8: write a character as \\u and four hex digits"
        ) from None


def _pointer(text: str) -> tuple[str, ...]:
    """Split a JSON pointer (RFC 6901); empty if the text is not one."""
    if not text.startswith("/") or text == "/":
        return ()
    return tuple(
        part.replace("~1", "/").replace("~0", "~") for part in text[1:].split("/")
    )


def _path(where: _Operand) -> tuple[str, ...]:
    if not where.path:
        raise RequestError(
            f'{where.text[:_SHOWN_CHARACTERS_MAX]!r} is no field: write Name, Meta.key, Meta["key"] or '
            '"/Meta/key"'
        )
    return where.path


def _match(
    operator: MatchOperator,
    where: _Operand,
    value: _Operand | None,
    *,
    is_negated: bool,
) -> FieldMatch:
    return FieldMatch(_path(where), operator, value.text if value else "", is_negated)


def _each(
    where: _Operand, names: tuple[str, ...], part: Expression, *, is_all: bool
) -> Each:
    if len({*names}) < len(names):
        raise RequestError(f"{names[0]!r} cannot be the name of both key and value")
    return Each(_path(where), names, part, is_all, _checked_depth((part,)))


def _checked_depth(parts: Sequence[Expression]) -> int:
    depth = 1 + max(0 if isinstance(part, FieldMatch) else part.depth for part in parts)
    if depth > EXPRESSION_DEPTH_MAX:
        raise RequestError(
            f"expression nests deeper than {EXPRESSION_DEPTH_MAX}, which is the most "
            "that is allowed"
        )
    return depth


@v_args(inline=True)
class _ExpressionBuilder(Transformer[Token, Expression]):
    """Builds the syntax tree while Lark parses.

    Each method is named after a rule of the grammar, and Lark calls it for that rule, innermost
    first.
    """

    def start(self, whole: Expression) -> Expression:
        return whole

    def any_of(self, *parts: Expression) -> Expression:
        return parts[0] if len(parts) == 1 else AnyOf(parts, _checked_depth(parts))

    def all_of(self, *parts: Expression) -> Expression:
        return parts[0] if len(parts) == 1 else AllOf(parts, _checked_depth(parts))

    def group(self, whole: Expression) -> Expression:
        return whole

    def negated(self, part: Expression) -> Expression:
        return Negated(part, _checked_depth((part,)))

    def names(self, *names: Token) -> tuple[str, ...]:
        return tuple(map(str, names))

    def any_in(self, where: _Operand, names: tuple[str, ...], part: Expression) -> Each:
        return _each(where, names, part, is_all=False)

    def all_in(self, where: _Operand, names: tuple[str, ...], part: Expression) -> Each:
        return _each(where, names, part, is_all=True)

    def equal(self, where: _Operand, value: _Operand) -> FieldMatch:
        return _match(MatchOperator.EQUAL, where, value, is_negated=False)

    def not_equal(self, where: _Operand, value: _Operand) -> FieldMatch:
        return _match(MatchOperator.EQUAL, where, value, is_negated=True)

    def within(self, value: _Operand, where: _Operand) -> FieldMatch:
        return _match(MatchOperator.IN, where, value, is_negated=False)

    def not_within(self, value: _Operand, where: _Operand) -> FieldMatch:
        return _match(MatchOperator.IN, where, value, is_negated=True)

    def contains(self, where: _Operand, value: _Operand) -> FieldMatch:
        return _match(MatchOperator.IN, where, value, is_negated=False)

    def not_contains(self, where: _Operand, value: _Operand) -> FieldMatch:
        return _match(MatchOperator.IN, where, value, is_negated=True)

    def empty(self, where: _Operand) -> FieldMatch:
        return _match(MatchOperator.EMPTY, where, None, is_negated=False)

    def not_empty(self, where: _Operand) -> FieldMatch:
        return _match(MatchOperator.EMPTY, where, None, is_negated=True)

    def null(self, where: _Operand) -> FieldMatch:
        return _match(MatchOperator.NULL, where, None, is_negated=False)

    def not_null(self, where: _Operand) -> FieldMatch:
        return _match(MatchOperator.NULL, where, None, is_negated=True)

    def matching(self, where: _Operand, value: _Operand) -> FieldMatch:
        return _match(MatchOperator.MATCHES, where, value, is_negated=False)

    def not_matching(self, where: _Operand, value: _Operand) -> FieldMatch:
        return _match(MatchOperator.MATCHES, where, value, is_negated=True)

    def path(self, first: Token, *rest: Token | _Operand) -> _Operand:
        parts = [str(first)]
        parts += [
            part.text if isinstance(part, _Operand) else part[1:] for part in rest
        ]
        return _Operand(".".join(parts), tuple(parts))

    def number(self, literal: Token) -> _Operand:
        return _Operand(str(literal))

    def quoted(self, literal: Token) -> _Operand:
        text = _unquoted(literal)
        return _Operand(text, _pointer(text))

    def raw(self, literal: Token) -> _Operand:
        return _Operand(literal[1:-1])


@cache
def _parser() -> Lark:
    """Build the parser on first use, to keep imports fast."""
    return Lark(_GRAMMAR, parser="lalr", transformer=_ExpressionBuilder())


def prepare() -> None:
    """Build the parser ahead of the first request; safe on any thread."""
    _parser()
