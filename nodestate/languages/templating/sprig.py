"""The common template functions of Go's library Sprig, with Sprig's order of arguments.

Sprig turns an argument that it cannot use into 0 or an empty value, whereas consul-template's
functions fail.
"""

import math
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial, reduce
from typing import Any, Final

from nodestate.languages.templating.calls import ANY, INT, STRING, Context, Function
from nodestate.languages.templating.functions import LIBRARY, of_text, signed
from nodestate.languages.templating.limits import EvaluationError, check_size
from nodestate.languages.templating.printing import sprint, sprintf
from nodestate.languages.templating.values import (
    ANY_LIST,
    Int64,
    NanoTime,
    Slice,
    kind_of,
)

_INTEGER: Final = re.compile(
    rb"([-+]?)(0[xob][0-9a-f_]{1,70}|[0-9][0-9_]{0,70})(?:\.0+)?", re.IGNORECASE
)


def _integer(value: Any) -> int:
    """Convert any value to an integer, or to 0 if that is not possible.

    A string is read as a Go literal, so "010" is 8.
    """
    number = 0
    if isinstance(value, bytes) and (found := _INTEGER.fullmatch(value)):
        digits = re.sub(rb"\A0(?=[0-9_])", b"0o", found[2])
        with suppress(ValueError):
            number = int(found[1] + digits, 0)
    elif isinstance(value, float) and math.isfinite(value):
        number = int(value)
    elif kind_of(value) in {"integer", "bool"} and not isinstance(value, NanoTime):
        number = int(signed(value))
    return number if number == signed(number) else 0


def _text(context: Context, value: object) -> bytes:
    return sprint(context.budget, [value])


def _quoter(form: bytes) -> Function:
    def body(context: Context, *values: object) -> bytes:
        texts = (_text(context, one) for one in values if one is not None)
        return context.budget.join(
            (sprintf(context.budget, form, [one]) for one in texts), b" "
        )

    return Function((), body, ANY)


def _repeat(_: Context, count: int, string: bytes) -> bytes:
    if count < 0:
        raise EvaluationError("the count is negative")
    check_size(count * len(string))
    return string * count


def _indent(context: Context, count: int, string: bytes, *, start: bytes) -> bytes:
    margin = _repeat(context, count, b" ")
    check_size(len(string) + count * (1 + string.count(b"\n")))
    return start + margin + string.replace(b"\n", b"\n" + margin)


def _join(context: Context, between: bytes, parts: object) -> bytes:
    listed = parts if isinstance(parts, Slice) else [parts]
    context.budget.spend(len(listed))
    texts = (_text(context, one) for one in listed if one is not None)
    return context.budget.join(texts, between)


def _of_any(body: Callable[..., object], count: int, rest: str = "") -> Function:
    return Function((ANY,) * count, lambda _, *values: body(*values), rest)


def _sum(*values: object) -> Int64:
    return signed(sum(map(_integer, values)))


def _product(*values: object) -> Int64:
    return reduce(lambda one, other: signed(one * _integer(other)), values, Int64(1))


_SPRIG: Final[Mapping[str, Function]] = {
    # Choices
    "coalesce": _of_any(lambda *values: next(filter(None, values), None), 0, ANY),
    "default": _of_any(lambda default, given=None, *_: given or default, 1, ANY),
    "empty": LIBRARY["not"],
    "ternary": Function(
        (ANY, ANY, "bool"), lambda _, one, other, is_true: one if is_true else other
    ),
    # Text
    "contains": of_text(lambda part, string: part in string, 2),
    "hasPrefix": of_text(lambda prefix, string: string.startswith(prefix), 2),
    "hasSuffix": of_text(lambda suffix, string: string.endswith(suffix), 2),
    "indent": Function((INT, STRING), partial(_indent, start=b"")),
    "nindent": Function((INT, STRING), partial(_indent, start=b"\n")),
    "lower": LIBRARY["toLower"],
    "upper": LIBRARY["toUpper"],
    "quote": _quoter(b"%q"),
    "squote": _quoter(b"'%s'"),
    "repeat": Function((INT, STRING), _repeat),
    "replace": LIBRARY["replaceAll"],
    "toString": Function((ANY,), _text),
    "trim": LIBRARY["trimSpace"],
    "trimPrefix": LIBRARY["trimPrefix"],
    "trimSuffix": LIBRARY["trimSuffix"],
    # Lists
    "join": Function((STRING, ANY), _join),
    "list": _of_any(lambda *values: Slice(ANY_LIST, values), 0, ANY),
    # Numbers
    "add": _of_any(_sum, 0, ANY),
    "sub": _of_any(lambda one, other: signed(_integer(one) - _integer(other)), 2),
    "mul": _of_any(_product, 1, ANY),
    "int": _of_any(_integer, 1),
    # Encodings
    "b64enc": LIBRARY["base64Encode"],
    "sha256sum": LIBRARY["sha256Hex"],
    "toJson": LIBRARY["toJSON"],
    "toPrettyJson": LIBRARY["toJSONPretty"],
}
SPRIG: Final = {f"sprig_{name}": function for name, function in _SPRIG.items()}
