"""The syntax tree of a filter: `expressions` builds it, and `filters` compiles it."""

from enum import StrEnum

import msgspec


class MatchOperator(StrEnum):
    """An operator that tests one field in a filter. Each can be negated."""

    EQUAL = "=="
    IN = "in"
    EMPTY = "is empty"
    NULL = "is nil"
    MATCHES = "matches"


class FieldMatch(msgspec.Struct, frozen=True):
    """A test of one field, such as `Status == "ready"`; `value` is empty for unary operators."""

    path: tuple[str, ...]
    operator: MatchOperator
    value: str
    is_negated: bool


class AllOf(msgspec.Struct, frozen=True):
    """Subexpressions joined by `and`."""

    parts: tuple[Expression, ...]
    depth: int


class AnyOf(msgspec.Struct, frozen=True):
    """Subexpressions joined by `or`."""

    parts: tuple[Expression, ...]
    depth: int


class Negated(msgspec.Struct, frozen=True):
    """A subexpression under `not`."""

    part: Expression
    depth: int


class Each(msgspec.Struct, frozen=True):
    """An `any` or `all` expression, which tests `part` on each item of the list or map at `path`.

    With two `names`, the first is bound to the item's position or key, and the second to its value;
    `_` binds nothing. A single name is bound to a list's element, or to a map's key.
    """

    path: tuple[str, ...]
    names: tuple[str, ...]
    part: Expression
    is_all: bool
    depth: int


Expression = FieldMatch | AllOf | AnyOf | Negated | Each
