"""The syntax tree of a filter: `expressions` builds it, and `filters` compiles it."""

from enum import StrEnum

import msgspec


class MatchOperator(StrEnum):
    """A match operator; each can be negated."""

    EQUAL = "=="
    IN = "in"
    EMPTY = "is empty"
    NULL = "is nil"
    MATCHES = "matches"


class FieldMatch(msgspec.Struct, frozen=True):
    """One test of one path; `value` is empty for unary operators."""

    path: tuple[str, ...]
    operator: MatchOperator
    value: str
    is_negated: bool


class AllOf(msgspec.Struct, frozen=True):
    """Parts joined by `and`."""

    parts: tuple["Expression", ...]
    depth: int


class AnyOf(msgspec.Struct, frozen=True):
    """Parts joined by `or`."""

    parts: tuple["Expression", ...]
    depth: int


class Negated(msgspec.Struct, frozen=True):
    """The opposite of a part."""

    part: "Expression"
    depth: int


class Each(msgspec.Struct, frozen=True):
    """`any` or `all` over a list or map.

    Two `names` bind the position or key, and the value; `_` binds nothing. A single
    name binds a list's element or a map's key.
    """

    path: tuple[str, ...]
    names: tuple[str, ...]
    part: "Expression"
    is_all: bool
    depth: int


Expression = FieldMatch | AllOf | AnyOf | Negated | Each
