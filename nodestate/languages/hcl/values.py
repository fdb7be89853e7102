"""HCL's values and types, the conversions between them, and the limit on work.

A value is `None`, a `bool`, a `str`, a `Fraction`, a `list` (HCL's tuple) or a `dict`
(its object). `List`, `Set` and `Map` hold elements of one type.
"""

import re
import unicodedata
from collections.abc import Iterable, Sequence
from decimal import Context, Decimal
from fractions import Fraction
from functools import partial
from typing import Any, Final, NamedTuple

from nodestate.languages.hcl.syntax import LimitError, Span, quoted

STEPS_MAX: Final = 500_000
"""The maximum number of steps for one file.

A step is one expression, one element or one short text.
"""
HIDDEN_STEPS_PER_STEP: Final = 2
"""The ratio of the limit of `Budget.hidden` to the main budget's limit.

`Budget.hidden` counts the work inside functions and conversions.
"""
CHARACTERS_PER_STEP: Final = 16
VALUE_DEPTH_MAX: Final = 64
CHARACTERS_COMPARED_PER_STEP: Final = 1024
NUMBER_BITS_MAX: Final = 1024
NUMBER_BITS_PER_STEP: Final = 128
MARKS_MAX: Final = 100
"""The maximum length of a run of combining marks that is normalized; sorting takes quadratic
time."""

_NUMBER: Final = re.compile(
    r"[-+]?(?:[0-9]{1,300}(?:\.[0-9]{0,300})?|\.[0-9]{1,300})(?:[eE][-+]?[0-9]{1,3})?"
)
_DIGITS: Final = Context(prec=154)
"""The context for decimal arithmetic, with as many digits as Nomad's 512-bit numbers have."""
_BOOLEANS: Final = {"true": True, "1": True, "false": False, "0": False}

Value = Any


class List(list[Value]):
    """An HCL list. As in Nomad, it never equals a tuple such as `[]`."""


class Set(list[Value]):
    """An HCL set, kept in sorted order. `set_of` makes one."""


class Map(dict[str, Value]):
    """An HCL map, whose elements have one type, unlike those of an object."""


class UnsuitableError(Exception):
    """A value has the wrong type or content for its use.

    The message quotes no value. The evaluator adds the place in the file.
    """


class Budget:
    """Limits the work of evaluating one file: raises `LimitError` when too many steps are spent.

    `span` is the expression that is being evaluated, which the error points to.

    `hidden` is a second budget, for work that the number of expressions and the sizes of values do
    not show. It is separate so that a newly counted cost takes no steps away from a file that
    fitted `STEPS_MAX`.
    """

    def __init__(
        self, span: Span, outer: Budget | None = None, steps_max: int = 0
    ) -> None:
        self.span = span
        self._outer = outer or self
        self._left = self._steps_max = (steps_max or STEPS_MAX) * (
            HIDDEN_STEPS_PER_STEP if outer else 1
        )
        self.hidden: Budget = self if outer else Budget(span, self, steps_max)

    def spend(self, steps: int) -> None:
        self._left -= steps
        if self._left < 0:
            detail = f"Evaluating the file takes more than {self._steps_max} steps."
            raise LimitError(self._outer.span, detail)

    def spend_on_text(self, characters: int) -> None:
        """Spend the steps for a text of this length.

        Call this before building a text that may be much longer than its parts.
        """
        self.spend(1 + characters // CHARACTERS_PER_STEP)

    def spend_on_keys(self, keys: Iterable[str]) -> None:
        """Spend the steps for comparing these keys with others; short keys cost nothing."""
        self.hidden.spend(sum(map(len, keys)) // CHARACTERS_COMPARED_PER_STEP)

    def weigh(self, value: Value, depth: int = 0) -> Value:
        """Spend the steps for a walk through a whole value, and return the value.

        A value can be cheap to make and costly to walk: `[a, a]` takes one step to make, and
        doubles the walk. So all code that walks a value weighs it first, and is then safe from its
        size and depth.
        """
        if isinstance(value, str):
            self.spend_on_text(len(value))
        elif isinstance(value, list | dict):
            if depth >= VALUE_DEPTH_MAX:
                detail = f"A value is nested over {VALUE_DEPTH_MAX} deep."
                raise LimitError(self._outer.span, detail)
            self.spend_on_text(sum(map(len, value)) if isinstance(value, dict) else 0)
            for element in value.values() if isinstance(value, dict) else value:
                self.weigh(element, depth + 1)
        else:
            self.spend(1)
            if type(value) is Fraction:
                self.hidden.spend(_bits(value) // NUMBER_BITS_PER_STEP)
        return value


def normalized(text: str, span: Span) -> str:
    """Return the text in Unicode's form C, as all of Nomad's strings are."""
    if text.isascii() or unicodedata.is_normalized("NFC", text):
        return text
    categories = "".join(map(unicodedata.category, text))[::2]
    if "M" * (MARKS_MAX + 1) in categories:
        raise LimitError(
            span, f"A string has over {MARKS_MAX} combining marks in a row."
        )
    return unicodedata.normalize("NFC", text)


# Numbers


def _bits(number: Fraction) -> int:
    return max(number.numerator.bit_length(), number.denominator.bit_length())


def bounded(number: Fraction) -> Fraction:
    if _bits(number) > NUMBER_BITS_MAX:
        raise UnsuitableError(f"the number needs more than {NUMBER_BITS_MAX} bits")
    return number


def parse_number(text: str) -> Fraction:
    if not _NUMBER.fullmatch(text):
        raise UnsuitableError("a number is required")
    return bounded(Fraction(Decimal(text)))


def decimal_of(number: Fraction) -> Decimal:
    return _DIGITS.divide(number.numerator, number.denominator)


# Primitive conversions


def _required(wanted: str, value: Value) -> UnsuitableError:
    return UnsuitableError(f"{wanted} is required, but this is {kind_text(value)}")


def as_string(value: Value) -> str:
    if isinstance(value, str):
        return value
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, Fraction):
        return str(value) if value.denominator == 1 else f"{decimal_of(value):f}"
    raise _required("a string", value)


def as_number(value: Value) -> Fraction:
    if isinstance(value, Fraction):
        return value
    if isinstance(value, str):
        return parse_number(value)
    raise _required("a number", value)


def as_whole(value: Value) -> int:
    number = as_number(value)
    if number.denominator != 1:
        raise UnsuitableError("a whole number is required")
    return number.numerator


def as_bool(value: Value) -> bool:
    if isinstance(value, bool):
        return value
    if isinstance(value, str) and value in _BOOLEANS:
        return _BOOLEANS[value]
    raise _required("true or false", value)


def as_list(value: Value) -> list[Value]:
    if isinstance(value, list):
        return value
    raise _required("a list", value)


def as_strings(value: Value) -> list[str]:
    return [as_string(one) for one in as_list(value)]


def as_map(value: Value) -> dict[str, Value]:
    if isinstance(value, dict):
        return value
    raise _required("a map", value)


def as_json(value: Value) -> Any:
    """Convert a value to plain lists and dicts for JSON, with numbers as Nomad sends them."""
    if isinstance(value, Fraction):
        if value.denominator == 1 and -(1 << 63) <= value < 1 << 63:
            return value.numerator
        if abs(value) >= 1 << 1023:
            raise UnsuitableError("the number is too large")
        return float(value)
    if (
        isinstance(value, Map)
        and value
        and all(isinstance(one, dict) for one in value.values())
    ):
        # Nomad drops the keys of a `map(object)`, so that it serves as a list of a driver's blocks.
        value = [value[key] for key in sorted(value)]
    if isinstance(value, list):
        return [as_json(one) for one in value]
    if isinstance(value, dict):
        return {key: as_json(value[key]) for key in sorted(value)}
    return value


# Collections


def identity(value: Value) -> Any:
    """Return a hashable key that is equal for values that are equal in HCL.

    Comparing the values themselves would not do: in Python, `True` equals 1.
    """
    if isinstance(value, list):
        return type(value), *map(identity, value)
    if isinstance(value, dict):
        return type(value), *((key, identity(value[key])) for key in sorted(value))
    if isinstance(value, Fraction):
        return Fraction, str(value)  # a number's hash could be made to collide
    return value


def distinct(elements: Iterable[Value]) -> list[Value]:
    return list({identity(one): one for one in elements}.values())


def set_of(elements: Iterable[Value]) -> Set:
    """Return a sorted set of the elements, which must all have the same type."""
    return Set(sorted(distinct(elements), key=_rank))


def _rank(value: Value) -> tuple[int, Any]:
    if isinstance(value, list):
        return 1, [_rank(one) for one in value]
    if isinstance(value, dict):
        return 2, [(key, _rank(value[key])) for key in sorted(value)]
    return (3, 0) if value is None else (0, value)


def pairs_of(collection: Value) -> Iterable[tuple[Value, Value]]:
    """Return the keys and elements, in the order in which `for` takes them."""
    if isinstance(collection, dict):
        return ((key, collection[key]) for key in sorted(collection))
    if isinstance(collection, Set):
        return zip(collection, collection, strict=True)
    if isinstance(collection, list):
        return ((Fraction(at), one) for at, one in enumerate(collection))
    raise _required("a list, a set or a map", collection)


# Types


class Type(NamedTuple):
    """An HCL type, such as `string` or `list(number)`.

    `inner` is the element type of a list, set or map, a list of types for a tuple, and a dict of
    types for an object.
    """

    kind: str
    inner: Any = None


ANY: Final = Type("any")
STRING: Final = Type("string")
NUMBER: Final = Type("number")
BOOL: Final = Type("bool")
PRIMITIVES: Final = {one.kind: one for one in (ANY, STRING, NUMBER, BOOL)}
_KINDS: Final = {
    str: "string", Fraction: "number", bool: "bool", List: "list", Set: "set", Map: "map",
    list: "tuple", dict: "object",
}  # fmt: skip
_CONVERSIONS: Final = {"string": as_string, "number": as_number, "bool": as_bool}


def kind_text(value: Value) -> str:
    if value is None:
        return "null"
    kind = _KINDS[type(value)]
    return f"an {kind}" if kind == "object" else f"a {kind}"


def type_of(value: Value) -> Type:
    kind = _KINDS.get(type(value), "any")
    if kind == "tuple":
        return Type(kind, [type_of(one) for one in value])
    if kind == "object":
        return Type(kind, {key: type_of(one) for key, one in value.items()})
    if kind in {"list", "set", "map"}:
        elements = value.values() if kind == "map" else value
        return Type(kind, unify([type_of(one) for one in elements]))
    return PRIMITIVES[kind]


def unify(types: Sequence[Type]) -> Type:
    """Return the type to which all of these convert."""
    types = [one for one in types if one is not ANY]
    kinds = {one.kind for one in types}
    if len(types) < 2:
        return types[0] if types else ANY
    if kinds <= PRIMITIVES.keys() and (len(kinds) == 1 or "string" in kinds):
        return STRING if "string" in kinds else types[0]
    inners = [one.inner for one in types]
    if kinds == {"tuple"} and len(set(map(len, inners))) == 1:
        return Type("tuple", [unify(each) for each in zip(*inners, strict=True)])
    if kinds == {"object"} and all(one.keys() == inners[0].keys() for one in inners):
        keys = inners[0]
        return Type(
            "object", {key: unify([one[key] for one in inners]) for key in keys}
        )
    if kinds <= {"map", "object"}:
        kind = "map"
    elif kinds <= {"list", "set", "tuple"}:
        kind = "set" if kinds - {"tuple"} == {"set"} else "list"
    else:
        raise UnsuitableError(f"{' and '.join(sorted(kinds))} have no common type")
    elements: list[Type] = []
    for inner in inners:
        if isinstance(inner, Type):
            elements.append(inner)
        else:
            elements += inner.values() if isinstance(inner, dict) else inner
    return Type(kind, unify(elements))


def unified(
    budget: Budget, elements: Iterable[Value], wanted: Type = ANY
) -> list[Value]:
    """Convert the elements to `wanted`, and then to one common type where `wanted` has `any`."""
    converted = [convert(budget, one, wanted) for one in elements]
    if wanted.kind in _CONVERSIONS:
        return converted
    common = unify([type_of(one) for one in converted])
    return [convert(budget, one, common, is_exact=True) for one in converted]


def convert(
    budget: Budget, value: Value, wanted: Type, *, is_exact: bool = False
) -> Value:
    """Convert a value to the type `wanted`, or raise `UnsuitableError`.

    `is_exact` says that `wanted` came from `unify`, so the elements need not be unified again.
    """
    kind, inner = wanted
    if value is None or kind == "any":
        return value
    if kind in _CONVERSIONS:
        return _CONVERSIONS[kind](value)
    each = partial(convert, budget, is_exact=is_exact)
    if kind == "object":
        if missing := sorted(inner.keys() - as_map(value).keys()):
            raise UnsuitableError(f"the attribute {quoted(missing[0])} is required")
        return {key: each(value[key], inner[key]) for key in inner}
    elements = as_map(value).values() if kind == "map" else as_list(value)
    if kind == "tuple":
        if len(elements) != len(inner):
            raise UnsuitableError(f"a tuple of {len(inner)} elements is required")
        return [*map(each, elements, inner, strict=True)]
    if inner.kind not in PRIMITIVES and (kind == "set" or not is_exact):
        # Sorting or unifying walks through all nested values once more, at each level of nesting.
        budget.hidden.weigh(value)
    if is_exact:
        elements = [each(one, inner) for one in elements]
    else:
        elements = unified(budget, elements, inner)
    if kind == "map":
        return Map(zip(value, elements, strict=True))
    return set_of(elements) if kind == "set" else List(elements)
