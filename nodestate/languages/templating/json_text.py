"""Read and write JSON as Go's package encoding/json does."""

import json
import math
import re
from typing import Any, Final

from nodestate.languages.templating.limits import Budget, EvaluationError
from nodestate.languages.templating.printing import date_of, shortest
from nodestate.languages.templating.values import (
    ANY_LIST,
    ANY_MAP,
    ITEM,
    NIL,
    Map,
    Record,
    Slice,
    decoded,
    type_of,
    wrong_type,
)

_SPECIAL: Final = r'\0-\x1f"\\\u2028\u2029\udc80-\udcff'
_ESCAPED: Final = re.compile(f"[{_SPECIAL}]")
_ESCAPED_FOR_HTML: Final = re.compile(f"[{_SPECIAL}<>&]")
_SHORT: Final = {'"': '\\"', "\\": "\\\\", "\n": "\\n", "\r": "\\r", "\t": "\\t"}
_SURROGATE: Final = re.compile(r"[\ud800-\udfff]")


def from_json(budget: Budget, text: bytes) -> object:
    budget.spend(sum(map(text.count, b",:[{\\")))
    try:
        found = json.loads(decoded(text or b"{}"), parse_int=float)
    except json.JSONDecodeError as error:
        place = f"line {error.lineno}, column {error.colno}"
        raise EvaluationError(f"the text is not JSON, at its {place}") from None
    except RecursionError:
        raise EvaluationError("the JSON is nested too deeply") from None
    return _value(budget, found)


def _value(budget: Budget, found: Any) -> Any:
    budget.spend(1)
    if isinstance(found, str):
        return _SURROGATE.sub("\ufffd", found).encode()
    if isinstance(found, float) and not math.isfinite(found):
        raise EvaluationError("the JSON has a number that is out of range")
    with budget:
        if isinstance(found, list):
            return Slice(ANY_LIST, [_value(budget, one) for one in found])
        if isinstance(found, dict):
            pairs = [(_value(budget, key), _value(budget, found[key])) for key in found]
            return Map(ANY_MAP, pairs)
    return found


def to_json(
    budget: Budget, value: object, *, is_pretty: bool, is_for_html: bool
) -> bytes:
    special = _ESCAPED_FOR_HTML if is_for_html else _ESCAPED
    colon, step = (b": ", b"  ") if is_pretty else (b":", b"")

    def escaped(found: re.Match[str]) -> str:
        budget.spend(1)
        code = ord(found[0])
        return _SHORT.get(found[0]) or f"\\u{0xFFFD if code >= 0xDC80 else code:04x}"

    def written(value: Any, margin: bytes) -> bytes:
        budget.spend(2)
        if value is NIL:
            value = None
        elif type_of(value) == ITEM:
            value = value.text
        elif type_of(value) == "time.Time":
            value = (
                date_of(value.fields["ns"])
                .replace(b" +0000 UTC", b"Z")
                .replace(b" ", b"T")
            )
        if isinstance(value, bytes):
            budget.spend_on_text(len(value))
            return f'"{special.sub(escaped, decoded(value))}"'.encode()
        if value is None or isinstance(value, int):
            return json.dumps(value).encode()
        if isinstance(value, float):
            if not math.isfinite(value):
                raise EvaluationError("JSON has no infinity and no NaN")
            budget.spend(4)
            return shortest(value, range(-6, 21)).replace("e-0", "e-").encode()
        inner = margin + step
        if isinstance(value, Slice):
            ends, parts = b"[]", (written(one, inner) for one in value)
        elif isinstance(value, Map | Record):
            pairs = (
                ((key, value[key]) for key in sorted(value))
                if isinstance(value, Map)
                else ((name.encode(), one) for name, one in value.fields.items())
            )
            ends = b"{}"
            parts = (
                written(key, b"") + colon + written(one, inner) for key, one in pairs
            )
        else:
            raise wrong_type("a value that JSON has", value)
        with budget:
            inside = budget.join(parts, b"," + inner)
        return ends[:1] + inner + inside + margin + ends[1:] if inside else ends

    return written(value, b"\n" * is_pretty)
