"""Matching nodes against constraints and affinities.

A target such as `${attr.kernel.name}` or `${node.class}` is read from the node; other text
is a literal. A missing attribute is `None`, not `""`, and fails most operands.
"""

import re
from collections.abc import Callable, Iterable
from functools import lru_cache, partial
from operator import ge, gt, le, lt
from typing import Any, Final, NamedTuple

import re2  # type: ignore[import-untyped]  # its wheel has no stubs

from nodestate.model.job import Constraint
from nodestate.model.node import Node

# Version constraints, such as `>= 1.2, < 2`
#
# With `version` a pre-release only matches a constraint that names one. With `semver` it
# sorts just below its release. Unparsable text matches nothing; build metadata is ignored.

TEXT_LENGTH_MAX: Final = 256
DIGITS_MAX: Final = 18
"""The maximum number of digits in one segment of a version; in Nomad it must fit into 64 bits."""
SEGMENTS_MIN: Final = 3

_SEGMENTS: Final = r"v?(?P<segments>[0-9]+(?:\.[0-9]+)*)"
_BUILD: Final = r"(?:\+[0-9A-Za-z~.-]+)?"
# A letter may follow the number at once (`1.3beta`), but not in strict SemVer.
_LENIENT: Final = re.compile(
    rf"{_SEGMENTS}(?:-?(?P<letters>[A-Za-z~][0-9A-Za-z~.-]*)|-(?P<rest>[0-9A-Za-z~.-]+))?{_BUILD}"
)
_STRICT: Final = re.compile(
    rf"{_SEGMENTS}(?:(?P<letters>)-(?P<rest>[0-9A-Za-z~.-]+))?{_BUILD}"
)
_CLAUSE: Final = re.compile(r"\s*(?P<operator>=|!=|>=|<=|~>|>|<|)\s*(?P<text>\S+)\s*")


class ParsedVersion(NamedTuple):
    """One version: its numbers, at least three, and the pre-release's parts."""

    segments: tuple[int, ...]
    pre_release: tuple[str, ...]
    written_count: int
    """How many of the numbers were written; the others are zeros added as padding."""

    @property
    def rank(self) -> tuple[tuple[int, ...], int, list[tuple[int, int, str]]]:
        """Return the sort key; a release comes after its pre-releases."""
        numbers = list(self.segments)
        while len(numbers) > SEGMENTS_MIN and not numbers[-1]:
            numbers.pop()
        is_release = 0 if self.pre_release else 1
        return tuple(numbers), is_release, [_part_rank(x) for x in self.pre_release]


def _part_rank(part: str) -> tuple[int, int, str]:
    """Return the order of a pre-release's parts: numbers, by size, come before words."""
    if part.isdigit() and len(part) <= DIGITS_MAX:
        return 0, int(part), ""
    return 1, 0, part


def parse_version(text: str, *, is_strict: bool = False) -> ParsedVersion | None:
    """Return the version, `None` if the text cannot be parsed."""
    text = text.strip()
    if len(text) > TEXT_LENGTH_MAX:
        return None
    match = (_STRICT if is_strict else _LENIENT).fullmatch(text)
    if match is None:
        return None
    written = match["segments"].split(".")
    if any(len(number) > DIGITS_MAX for number in written):
        return None
    pre_release = match["letters"] or match["rest"]
    parts = tuple(pre_release.split(".")) if pre_release else ()
    if not all(parts):
        return None
    zeros = (0,) * (SEGMENTS_MIN - len(written))
    return ParsedVersion(tuple(map(int, written)) + zeros, parts, len(written))


def _may_compare(version: ParsedVersion, wanted: ParsedVersion) -> bool:
    """Say whether `version` is a release, or both are pre-releases of the same version."""
    if not version.pre_release:
        return True
    return bool(wanted.pre_release) and version.segments == wanted.segments


def _is_pessimistic(version: ParsedVersion, wanted: ParsedVersion) -> bool:
    """Implement `~>`: at least `wanted`, and only its last segment may differ."""
    if wanted.pre_release and not version.pre_release:
        return False
    if len(version.segments) < len(wanted.segments):
        return False
    fixed = wanted.written_count - 1
    return (
        _may_compare(version, wanted)
        and version.rank >= wanted.rank
        and version.segments[:fixed] == wanted.segments[:fixed]
    )


_Comparison = Callable[[ParsedVersion, ParsedVersion], bool]

_SEMVER: Final[dict[str, _Comparison]] = {
    "": lambda version, wanted: version.rank == wanted.rank,
    "=": lambda version, wanted: version.rank == wanted.rank,
    "!=": lambda version, wanted: version.rank != wanted.rank,
    ">": lambda version, wanted: version.rank > wanted.rank,
    "<": lambda version, wanted: version.rank < wanted.rank,
    ">=": lambda version, wanted: version.rank >= wanted.rank,
    "<=": lambda version, wanted: version.rank <= wanted.rank,
}


def _guarded(comparison: _Comparison) -> _Comparison:
    return lambda version, wanted: (
        _may_compare(version, wanted) and comparison(version, wanted)
    )


# `!=` also accepts pre-releases.
_VERSION: Final[dict[str, _Comparison]] = {
    **{operator: _guarded(comparison) for operator, comparison in _SEMVER.items()},
    "!=": _SEMVER["!="],
    "~>": _is_pessimistic,
}


def version_question(
    constraint: str, *, is_strict: bool = False
) -> Callable[[str], bool]:
    """Return a predicate for versions that satisfy every clause of the constraint.

    `is_strict` is for strict SemVer, which has no `~>`.
    """
    clauses = _clauses_of(constraint, is_strict=is_strict)
    if clauses is None:
        return lambda _: False

    def is_satisfied(text: str) -> bool:
        version = parse_version(text, is_strict=is_strict)
        return version is not None and all(
            compare(version, wanted) for compare, wanted in clauses
        )

    return is_satisfied


def _clauses_of(
    constraint: str, *, is_strict: bool
) -> list[tuple[_Comparison, ParsedVersion]] | None:
    """Return the clauses of a constraint, `None` if one of them cannot be parsed."""
    if len(constraint) > TEXT_LENGTH_MAX:
        return None
    comparisons = _SEMVER if is_strict else _VERSION
    clauses: list[tuple[_Comparison, ParsedVersion]] = []
    for clause in constraint.split(","):
        match = _CLAUSE.fullmatch(clause)
        if match is None or match["operator"] not in comparisons:
            return None
        wanted = parse_version(match["text"], is_strict=is_strict)
        if wanted is None:
            return None
        clauses.append((comparisons[match["operator"]], wanted))
    return clauses


PATTERN_BYTES_MAX: Final = 1 << 20
"""The maximum memory for a compiled pattern; a pattern that needs more matches nothing."""
PATTERNS_KEPT_MAX: Final = 256
"""The size of the cache of compiled patterns."""
ANSWERS_KEPT_MAX: Final = 64
"""How many results each predicate caches. Most attributes have few distinct values."""

WEIGHT_PER_STEP: Final = 512
"""The total `weight` of the checks that the planner makes between two yields: about a millisecond
of work."""
CHARACTERS_PER_WEIGHT: Final = 16

DISTINCT_HOSTS: Final = "distinct_hosts"
DISTINCT_PROPERTY: Final = "distinct_property"
REGEXP: Final = "regexp"

_ATTRIBUTE: Final = "${attr."
_META: Final = "${meta."
_NODE_FIELDS: Final[dict[str, Callable[[Node], str]]] = {
    "${node.unique.id}": lambda node: node.id,
    "${node.unique.name}": lambda node: node.name,
    "${node.datacenter}": lambda node: node.datacenter,
    "${node.class}": lambda node: node.node_class,
    "${node.pool}": lambda node: node.node_pool,
}
_FALSE_TEXTS: Final = frozenset({"0", "f", "F", "FALSE", "false", "False"})
_INTEGER: Final = re.compile(r"[+-]?[0-9]{1,19}")
_NUMBER: Final = re.compile(
    r"[+-]?(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][+-]?[0-9]{1,3})?"
)

Reader = Callable[[Node], str | None]
"""A function that reads a target's value from a node, or returns `None` if the node lacks it."""
Predicate = Callable[[str | None], bool]
"""A predicate on a node's value, which is `None` if missing."""


def target_reader(target: str) -> Reader:
    """Return a function that reads the target; an unknown target reads as `None`."""
    if not is_interpolated(target):
        return lambda _: target
    field = _NODE_FIELDS.get(target)
    if field is not None:
        return field
    if target.startswith(_ATTRIBUTE):
        key = target.removeprefix(_ATTRIBUTE).removesuffix("}")
        return lambda node: node.attributes.get(key) if node.attributes else None
    if target.startswith(_META):
        key = target.removeprefix(_META).removesuffix("}")
        return lambda node: node.meta.get(key) if node.meta else None
    return lambda _: None


def is_interpolated(target: str) -> bool:
    """Say whether the target is read from the node, and not a literal."""
    return target.startswith("${")


def is_unknown(target: str) -> bool:
    """Say whether the target is a `${…}` reference that no node can have."""
    is_known = target in _NODE_FIELDS or target.startswith((_ATTRIBUTE, _META))
    return is_interpolated(target) and not is_known


def is_readable(operand: str, right: str) -> bool:
    """Say whether a pattern or version constraint can be parsed; if not, nothing matches."""
    if operand == REGEXP:
        return _searcher(right) is not None
    if operand in ("version", "semver"):
        return _clauses_of(right, is_strict=operand == "semver") is not None
    return True


def asks_distinct_hosts(constraints: Iterable[Constraint] | None) -> bool:
    """Say whether the first `distinct_hosts` constraint is on: its value is anything but false."""
    values = (
        one.r_target for one in constraints or () if one.operand == DISTINCT_HOSTS
    )
    return next(values, "false") not in _FALSE_TEXTS


def holds(operand: str, left: str | None, right: str | None) -> bool:
    """Evaluate `left operand right`; an unknown operand is false.

    `distinct_hosts` and `distinct_property` are true here; the planner checks them.
    """
    return question(operand, right)(left)


def question(operand: str, right: str | None) -> Predicate:
    """Return a predicate that tests `left operand right` for any `left`, parsing `right` once."""
    if operand in _DISTINCT_OPERANDS:
        return lambda _: True
    if operand in _NOT_EQUAL:
        # As in Nomad, a missing value equals an empty one here.
        return lambda left: (left or "") != (right or "")
    if operand == "is_set":
        return lambda left: left is not None
    if operand == "is_not_set":
        return lambda left: left is None
    ask = _PREDICATES.get(operand)
    if ask is None or right is None:
        return lambda _: False
    is_true_of = lru_cache(maxsize=ANSWERS_KEPT_MAX)(ask(right))
    return lambda left: left is not None and is_true_of(left)


class Matcher:
    """Matches nodes against one constraint or affinity; `weight` is the cost per node."""

    __slots__ = (
        "_operand",
        "_predicate",
        "_read_left",
        "_read_right",
        "_right",
        "weight",
    )

    def __init__(self, l_target: str, operand: str, r_target: str) -> None:
        self._operand = operand
        self._right = r_target
        self._read_left = target_reader(l_target)
        self._read_right = (
            target_reader(r_target) if is_interpolated(r_target) else None
        )
        self._predicate: Predicate | None = None
        characters = len(l_target) + len(r_target)
        self.weight = 1 + characters // CHARACTERS_PER_WEIGHT
        if operand == REGEXP:
            # Some patterns take milliseconds to compile, or to search a text the first time.
            self.weight = WEIGHT_PER_STEP

    def __call__(self, node: Node) -> bool:
        left = self._read_left(node)
        if self._read_right is not None:
            return holds(self._operand, left, self._read_right(node))
        if self._predicate is None:
            self._predicate = question(self._operand, self._right)
        return self._predicate(left)


def _comparable(left: str, right: str) -> tuple[Any, Any]:
    """Return both as numbers if both are numbers, else as bytes."""
    if _INTEGER.fullmatch(left) and _INTEGER.fullmatch(right):
        return int(left), int(right)
    if _NUMBER.fullmatch(left) and _NUMBER.fullmatch(right):
        return float(left), float(right)
    return left.encode(errors="replace"), right.encode(errors="replace")


@lru_cache(maxsize=PATTERNS_KEPT_MAX)
def _searcher(pattern: str) -> Callable[[str], object] | None:
    """Return a linear-time search function, `None` if the pattern is invalid."""
    options = re2.Options()
    options.max_mem = PATTERN_BYTES_MAX
    options.log_errors = False
    try:
        return re2.compile(pattern, options).search  # type: ignore[no-any-return]
    except re2.error:
        return None


def _regexp_predicate(pattern: str) -> Callable[[str], bool]:
    search = _searcher(pattern)
    return lambda text: search is not None and search(text) is not None


def _items(text: str) -> set[str]:
    return {item.strip() for item in text.split(",")}


def _contains_all(text: str) -> Callable[[str], bool]:
    wanted = _items(text)
    return lambda left: wanted <= _items(left)


def _contains_any(text: str) -> Callable[[str], bool]:
    wanted = _items(text)
    return lambda left: not wanted.isdisjoint(_items(left))


_DISTINCT_OPERANDS: Final = frozenset({DISTINCT_HOSTS, DISTINCT_PROPERTY})
_NOT_EQUAL: Final = frozenset({"!=", "not"})
_PREDICATES: Final[dict[str, Callable[[str], Callable[[str], bool]]]] = {
    "=": lambda right: lambda left: left == right,
    "==": lambda right: lambda left: left == right,
    "is": lambda right: lambda left: left == right,
    "<": lambda right: lambda left: lt(*_comparable(left, right)),
    "<=": lambda right: lambda left: le(*_comparable(left, right)),
    ">": lambda right: lambda left: gt(*_comparable(left, right)),
    ">=": lambda right: lambda left: ge(*_comparable(left, right)),
    "version": version_question,
    "semver": partial(version_question, is_strict=True),
    REGEXP: _regexp_predicate,
    "set_contains": _contains_all,
    "set_contains_all": _contains_all,
    "set_contains_any": _contains_any,
}
OPERANDS: Final = frozenset(
    {*_PREDICATES, *_NOT_EQUAL, *_DISTINCT_OPERANDS, "is_set", "is_not_set"}
)
