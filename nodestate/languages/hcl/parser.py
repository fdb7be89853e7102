"""A parser for the subset of HCL 1, and of its JSON form, that policies use.

Heredocs and interpolation are not supported. A lone carriage return ends a comment too, so a rule
that an editor shows on the line below a comment is never read as part of the comment. The parser is
not recursive; size, depth and token count are bounded while parsing.
"""

from collections.abc import Iterable, Sequence
from functools import cache
from typing import Any, Final

import msgspec
from lark import Lark, Token, Transformer, v_args
from lark.exceptions import UnexpectedCharacters, UnexpectedInput, UnexpectedToken

from nodestate.errors import RequestError
from nodestate.languages.hcl.tree import Array, Body, Item, Other, Value, place

TEXT_BYTES_MAX: Final = 64 << 10
TEXT_WORDS_MAX: Final = 4096
"""The maximum number of tokens in a text; more would take over 0.1 s to parse."""
DEPTH_MAX: Final = 12
_SHOWN_CHARACTERS_MAX: Final = 20


_VALUES: Final = r"""
    _value: text | other | array | object
    text: TEXT
    other: NUMBER | WORD
    array: "[" _values "]"
    object: "{" _items "}"
    TEXT: /"[^"\\\n]*(?:\\[^\n][^"\\\n]*)*"/
    NUMBER: /[-+]?[0-9][0-9A-Za-z.+-]*/
    %ignore /[ \t\r\n]+/
"""
_HCL: Final = (
    r"""
    start: _items
    _items: (_item ","?)*
    _item: assigned | block
    assigned: _key "=" _value
    block: _key+ object
    _key: NAME | TEXT
    _values: (_value ","?)*
    NAME: /[A-Za-z_][A-Za-z0-9_.-]*/
    WORD: /(true|false)(?![A-Za-z0-9_.-])/
    %ignore /(#|\/\/)[^\r\n]*/
    %ignore /\/\*[^*]*\*+([^\/*][^*]*\*+)*\//
"""
    + _VALUES
)
_JSON: Final = (
    r"""
    start: object
    _items: (assigned ("," assigned)*)?
    assigned: TEXT ":" _value
    _values: (_value ("," _value)*)?
    WORD: /(true|false|null)(?![A-Za-z0-9_])/
"""
    + _VALUES
)
_SHOWN_TERMINALS: Final = {
    "NAME": "a name", "TEXT": "a string", "NUMBER": "a number", "WORD": "true or false",
    "EQUAL": "'='", "COLON": "':'", "COMMA": "','", "LBRACE": "'{'", "RBRACE": "'}'",
    "LSQB": "'['", "RSQB": "']'", "$END": "the end",
}  # fmt: skip


def parse_rules_text(text: str) -> Body:
    """Parse a text; `RequestError` gives the line and column of a fault."""
    byte_count = len(text.encode("utf-8", "surrogatepass"))
    if byte_count > TEXT_BYTES_MAX:
        raise RequestError(
            f"the text has {byte_count} bytes, at most {TEXT_BYTES_MAX} are allowed"
        )
    is_json = text.lstrip().startswith("{")
    # Parse token by token, to stop as soon as there are too many.
    parser = _json_parser() if is_json else _hcl_parser()
    parsing: Any = parser.parse_interactive(text)
    try:
        for number, _ in enumerate(parsing.iter_parse(), 1):
            if number > TEXT_WORDS_MAX:
                raise RequestError(
                    f"the text has more than {TEXT_WORDS_MAX} words and signs, "
                    "which is the most that is allowed"
                )
        body: Body = parsing.feed_eof()
    except UnexpectedToken as error:
        raise RequestError(_syntax_error(text, error, parsing.accepts())) from error
    except UnexpectedCharacters as error:
        raise RequestError(_syntax_error(text, error, error.allowed or ())) from error
    return body


def _syntax_error(text: str, error: UnexpectedInput, expected: Iterable[str]) -> str:
    position = error.pos_in_stream
    if isinstance(error, UnexpectedToken) and error.token.type == "$END":
        position = len(text)
    assert position is not None
    found = text[position : position + _SHOWN_CHARACTERS_MAX]
    line = text.count("\n", 0, position) + 1
    column = position - text.rfind("\n", 0, position)
    if found.startswith('"') and isinstance(error, UnexpectedCharacters):
        return f"{place(line, column)}: a string without closing quote"
    if found.startswith("/*"):
        return f"{place(line, column)}: a comment without an end"
    shown = sorted({_SHOWN_TERMINALS.get(name, name) for name in expected})
    return (
        f"{place(line, column)}: found {repr(found) if found else 'the end'}, "
        f"expected {' or '.join(shown)}"
    )


def _depth(values: Iterable[Value], line: int, column: int) -> int:
    depth = 1 + max(
        (value.depth for value in values if isinstance(value, Body | Array)), default=0
    )
    if depth > DEPTH_MAX:
        raise RequestError(
            f"{place(line, column)}: nested deeper than {DEPTH_MAX}, "
            "which is the most that is allowed"
        )
    return depth


def _body(items: Sequence[Item]) -> Body:
    first = items[0] if items else Item("", "", 1, 1)
    depth = _depth([item.value for item in items], first.line, first.column)
    return Body(tuple(items), depth)


def _unquoted(literal: Token) -> str:
    """Return a token's text without its quotes, decoding the escapes that HCL and JSON share."""
    if literal[0] != '"':
        return str(literal)
    try:
        return msgspec.json.decode(literal.encode("utf-8", "surrogatepass"), type=str)
    except (msgspec.DecodeError, UnicodeError) as error:
        where = place(literal.line or 1, literal.column or 1)
        raise RequestError(
            f"{where}: {literal[:_SHOWN_CHARACTERS_MAX]!r} is not a string: it has an "
            "escape or a character that none may have"
        ) from error


def _item(key: Token, value: Value) -> Item:
    return Item(_unquoted(key), value, key.line or 1, key.column or 1)


@v_args(inline=True)
class _Tree(Transformer[Token, Body]):
    """Builds the syntax tree during parsing: lark calls each rule's method, innermost first."""

    def start(self, *parts: Item | Body) -> Body:
        if len(parts) == 1 and isinstance(parts[0], Body):
            return parts[0]
        return _body([part for part in parts if isinstance(part, Item)])

    def assigned(self, key: Token, value: Value) -> Item:
        return _item(key, value)

    def block(self, *parts: Token | Body) -> Item:
        """Turn a block into an item, with one nested body per label; the last is innermost."""
        *keys, body = parts
        assert isinstance(body, Body)
        for label in reversed(keys[1:]):
            assert isinstance(label, Token)
            body = _body([_item(label, body)])
        first = keys[0]
        assert isinstance(first, Token)
        return _item(first, body)

    def object(self, *items: Item) -> Body:
        return _body(items)

    def array(self, *values: Value) -> Array:
        return Array(values, _depth(values, 1, 1))

    def text(self, literal: Token) -> str:
        return _unquoted(literal)

    def other(self, literal: Token) -> Other:
        return Other(str(literal))


# Built on first use: compiling a grammar would dominate start-up time.


@cache
def _hcl_parser() -> Lark:
    return Lark(_HCL, parser="lalr", transformer=_Tree())


@cache
def _json_parser() -> Lark:
    return Lark(_JSON, parser="lalr", transformer=_Tree())


def prepare() -> None:
    """Build the parsers ahead of the first request; safe on any thread."""
    _hcl_parser()
    _json_parser()
