"""The template functions of Go, and those of consul-template for text, numbers, JSON and base64.

A piped value becomes the last argument, so the main operand comes last: `subtract 2 5` is 3.
"""

import base64
import hashlib
import math
import operator
import re
import unicodedata
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, Final

from nodestate.languages.templating import patterns
from nodestate.languages.templating.calls import ANY, INT, STRING, Context, Function
from nodestate.languages.templating.json_text import from_json, to_json
from nodestate.languages.templating.limits import EvaluationError, check_size
from nodestate.languages.templating.objects import sorted_pairs
from nodestate.languages.templating.printing import NO_VALUE, sprint, sprintf, sprintln
from nodestate.languages.templating.values import (
    ANY_LIST,
    ANY_MAP,
    STRINGS,
    Channel,
    Int64,
    Map,
    Record,
    Slice,
    Uint64,
    decoded,
    element_of,
    encoded,
    is_equal,
    is_less,
    kind_of,
    length_of,
    part_of,
    type_of,
    wrong_type,
)
from nodestate.model.text import parse_bool

_SPACES: Final = "\t\n\v\f\r \x85\xa0\u1680\u2028\u2029\u202f\u205f\u3000" + "".join(
    map(chr, range(0x2000, 0x200B))
)
_INSIDE_WORDS: Final = "'.:\xb7\u2018\u2019\u2024\u2027"
_INTEGER: Final = re.compile(rb"([-+]?)(?=[0-9])0*+([0-9]{0,20})")
_FLOAT: Final = re.compile(
    rb"[-+]?(?:(?:[0-9]++\.?[0-9]*+|\.[0-9]++)(?:e[-+]?[0-9]++)?|(inf|infinity))|(nan)",
    re.IGNORECASE,
)
_HTML: Final = {
    "\0": "\ufffd", '"': "&#34;", "'": "&#39;", "&": "&amp;", "<": "&lt;", ">": "&gt;",
}  # fmt: skip


def of_text(body: Callable[..., object], count: int = 1) -> Function:
    return Function((STRING,) * count, lambda _, *strings: body(*strings))


def _is_any_equal(context: Context, one: object, *others: object) -> bool:
    if isinstance(one, Record):
        context.budget.spend(len(others) * (len(one.text or b"") // 1024))
    return any(is_equal(one, other) for other in others)


def _is_at_most(one: object, other: object) -> bool:
    return is_less(one, other) or is_equal(one, other)


def _slice(context: Context, value: object, *indexes: object) -> object:
    part = part_of(value, *indexes)
    context.budget.spend(length_of(part) // 4 if isinstance(part, Slice) else 0)
    return part


def _escaper(special: str, escaped: Callable[[str], str]) -> Function:
    def body(context: Context, *values: object) -> bytes:
        def paid(found: re.Match[str]) -> str:
            context.budget.spend(2)
            return escaped(found[0])

        text = sprint(
            context.budget, [NO_VALUE if one is None else one for one in values]
        )
        return encoded(re.sub(special, paid, decoded(text)))

    return Function((), body, ANY)


def _for_script(character: str) -> str:
    if character in "\\'\"":
        return f"\\{character}"
    is_kept = character.isprintable() or "\udc80" <= character <= "\udcff"
    return (
        character if is_kept and not character.isascii() else f"\\u{ord(character):04X}"
    )


def _for_query(character: str) -> str:
    return "+" if character == " " else "%" + encoded(character).hex("%").upper()


def _must_env(context: Context, name: bytes) -> bytes:
    if not (value := context.environment.get(decoded(name))):
        raise EvaluationError("the environment variable is empty or not set")
    return encoded(value)


def _env(context: Context, name: bytes, default: bytes = b"") -> bytes:
    value = context.environment.get(decoded(name))
    return default if value is None else encoded(value)


def _execute(context: Context, name: bytes, *dots: object) -> bytes:
    if len(dots) > 1:
        raise EvaluationError(f"expected at most 2 arguments, found {1 + len(dots)}")
    return context.execute(name, dots[0] if dots else None)


def _is_in(context: Context, whole: object, part: object) -> bool:
    if isinstance(whole, bytes):
        context.budget.spend_on_text(len(whole))
        return isinstance(part, bytes) and part in whole
    if (
        not isinstance(whole, Slice)
        or kind_of(part) in {"", "bool"}
        or isinstance(part, Uint64)
    ):
        return False
    size = len(part) if isinstance(part, bytes) else 0
    context.budget.spend(len(whole) * (1 + size // 1024) // 2)
    kind = kind_of(part)
    return any(one == part and kind_of(one) == kind for one in whole)


def _contains(quantifier: Callable[[Iterator[bool]], bool]) -> Function:
    def body(context: Context, parts: Slice, whole: object) -> bool:
        context.budget.spend(len(parts))
        return quantifier(_is_in(context, whole, one) for one in parts)

    return Function((ANY_LIST, ANY), body)


def _recased(context: Context, string: bytes, *, is_upper: bool) -> bytes:
    """Change a string to upper or lower case, one character for one, as Go does.

    Python's `upper` would turn a sharp s into "SS".
    """
    if string.isascii():
        return string.upper() if is_upper else string.lower()
    context.budget.spend(len(string) // 2)
    text = string.decode(errors="replace")
    if is_upper:
        return "".join(
            one if len(one.upper()) > 1 else one.upper() for one in text
        ).encode()
    return "".join(one.lower()[0] for one in text).encode()


def _title(context: Context, string: bytes) -> bytes:
    context.budget.spend(len(string))
    characters, is_in_word, previous = [], False, " "
    for one in decoded(string):
        category = unicodedata.category(one)
        is_cased = category in {"Lu", "Ll", "Lt"}
        characters.append(one.title() if is_cased and not is_in_word else one)
        if is_cased:
            is_in_word = True
        elif one in _INSIDE_WORDS:
            is_in_word = is_in_word and previous not in _INSIDE_WORDS
        elif category not in {"Nd", "Pc", "Lm", "Mn", "Mc", "Me", "Cf"}:
            is_in_word = False
        previous = one
    return encoded("".join(characters))


def _trim(context: Context, cut: bytes, string: bytes) -> bytes:
    context.budget.spend(len(cut) * len(string) // 1024)
    return encoded(decoded(string).strip(decoded(cut)))


def _trim_space(string: bytes) -> bytes:
    return encoded(decoded(string).strip(_SPACES))


def _pieces(context: Context, separator: bytes, string: bytes) -> list[bytes]:
    context.budget.spend(string.count(separator))
    return string.split(separator) if separator else [*map(encoded, decoded(string))]


def _split(context: Context, separator: bytes, string: bytes) -> Slice:
    string = _trim_space(string)
    return Slice(STRINGS, _pieces(context, separator, string) if string else ())


def _split_to_map(
    context: Context, between: bytes, inside: bytes, string: bytes
) -> Map:
    found = Map("map[string]string", zero=b"")
    for piece in _split(context, between, string):
        if (at := piece.find(inside)) >= 0:
            found[piece[:at]] = piece[at + len(inside) :]
    return found


def _replace_all(context: Context, old: bytes, new: bytes, string: bytes) -> bytes:
    if not old:
        return context.budget.join([b"", *_pieces(context, b"", string), b""], new)
    check_size(len(string) + string.count(old) * (len(new) - len(old)))
    return string.replace(old, new)


def _indent(context: Context, count: int, string: bytes) -> bytes:
    if count < 0:
        raise EvaluationError("the number of spaces is negative")
    context.budget.spend_on_text(count)
    margin = b" " * count
    lines = _pieces(context, b"\n", string)
    return context.budget.join((line and margin + line for line in lines), b"\n")


def _explode_map(context: Context, flat: Map) -> Map:
    top = Map(ANY_MAP)
    for path, value in sorted_pairs(context, flat):
        context.budget.spend_on_text(len(path))
        context.budget.spend(4 * path.count(b"/"))
        *folders, key = path.split(b"/")
        inner = top
        for folder in folders:
            inner = inner.setdefault(folder, Map(ANY_MAP))
            if type_of(inner) != ANY_MAP:
                raise EvaluationError("a key is also the beginning of another key")
        if key:
            inner[key] = value
    return top


def _from_base64(string: bytes, last_two: bytes) -> bytes:
    string = string.translate(None, b"\r\n")
    form = rb"[A-Za-z0-9%b]*+={0,2}" % re.escape(last_two)
    if len(string) % 4 or not re.fullmatch(form, string):
        raise EvaluationError("the text is not base64")
    return base64.b64decode(string, last_two)


def _parse_bool(string: bytes) -> bool:
    if (truth := parse_bool(string.decode("latin-1") or "false")) is None:
        raise EvaluationError("the text is neither true nor false")
    return truth


def _parse_integer(string: bytes, *, is_signed: bool = True) -> int:
    if found := _INTEGER.fullmatch(string or b"0"):
        number = int(found[1] + (found[2] or b"0"))
        if is_signed and -(1 << 63) <= number < 1 << 63:
            return Int64(number)
        if not is_signed and not found[1] and number < 1 << 64:
            return Uint64(number)
    raise EvaluationError(
        f"the text is no {'' if is_signed else 'unsigned '}integer of 64 bits"
    )


def _parse_float(string: bytes) -> float:
    if found := _FLOAT.fullmatch(string or b"0"):
        number = float(found[0])
        if math.isfinite(number) or found[1] or found[2]:
            return number
    raise EvaluationError("the text is no number of 64 bits")


def signed(number: int) -> Int64:
    return Int64((number + (1 << 63)) % (1 << 64) - (1 << 63))


def _loop(_: Context, *arguments: Any) -> Channel:
    if len(arguments) > 2:
        raise EvaluationError(f"expected at most 2 arguments, found {len(arguments)}")
    if any(kind_of(one) not in {"integer", "string"} for one in arguments):
        raise wrong_type("integers or strings", *arguments)
    bounds = [
        _parse_integer(one) if isinstance(one, bytes) else signed(one)
        for one in arguments
    ]
    return Channel(map(Int64, range(*bounds)))


def _quotient(one: int, other: int) -> int:
    if not other:
        raise EvaluationError("division by zero")
    return abs(one) // abs(other) * (-1 if (one < 0) != (other < 0) else 1)


def _float_quotient(one: float, other: float) -> float:
    return one / other if other else one * math.copysign(math.inf, other)


def _arithmetic(
    of_integers: Callable[[int, int], int],
    of_floats: Callable[[float, float], float] | None,
) -> Function:
    def body(_: Context, second: Any, first: Any) -> object:
        kinds = {kind_of(first), kind_of(second)}
        if kinds == {"integer"}:
            if isinstance(first, Uint64) and isinstance(second, Uint64):
                return Uint64(of_integers(first, second) % (1 << 64))
            return signed(of_integers(signed(first), signed(second)))
        if not of_floats or not kinds <= {"integer", "float"}:
            raise wrong_type("numbers" if of_floats else "integers", second, first)
        return of_floats(float(first), float(second))

    return Function((ANY, ANY), body)


def _extreme(is_better: Callable[[Any, Any], bool]) -> Function:
    def body(_: Context, second: Any, first: Any) -> object:
        if not {kind_of(first), kind_of(second)} <= {"integer", "float"}:
            raise wrong_type("numbers", second, first)
        best = first if is_better(first, second) else second
        if isinstance(best, float):
            return best
        return Uint64(best) if isinstance(best, Uint64) else Int64(best)

    return Function((ANY, ANY), body)


def _json(*, is_pretty: bool, is_for_html: bool) -> Function:
    write = partial(to_json, is_pretty=is_pretty, is_for_html=is_for_html)
    return Function((ANY,), lambda context, value: write(context.budget, value))


LIBRARY: Final[Mapping[str, Function]] = {
    # Go's built-in functions. `and` and `or` are in rendering.py, since they short-circuit.
    "not": Function((ANY,), lambda _, value: not value),
    "eq": Function((ANY, ANY), _is_any_equal, ANY),
    "ne": Function((ANY, ANY), lambda *arguments: not _is_any_equal(*arguments)),
    "lt": Function((ANY, ANY), lambda _, one, other: is_less(one, other)),
    "le": Function((ANY, ANY), lambda _, one, other: _is_at_most(one, other)),
    "gt": Function((ANY, ANY), lambda _, one, other: not _is_at_most(one, other)),
    "ge": Function((ANY, ANY), lambda _, one, other: not is_less(one, other)),
    "len": Function((ANY,), lambda _, value: length_of(value)),
    "index": Function((ANY,), lambda _, *values: element_of(*values), ANY),
    "slice": Function((ANY,), _slice, ANY),
    "print": Function((), lambda context, *values: sprint(context.budget, values), ANY),
    "println": Function(
        (), lambda context, *values: sprintln(context.budget, values), ANY
    ),
    "printf": Function(
        (STRING,),
        lambda context, form, *values: sprintf(context.budget, form, values),
        ANY,
    ),
    "html": _escaper("[\0\"'&<>]", _HTML.__getitem__),
    "js": _escaper(r"""[^ -\x7f]|[\\'"<>&=]""", _for_script),
    "urlquery": _escaper(r"[^A-Za-z0-9_.~-]", _for_query),
    # The environment and other templates
    "env": Function((STRING,), _env),
    "envOrDefault": Function((STRING, STRING), _env),
    "mustEnv": Function((STRING,), _must_env),
    "executeTemplate": Function((STRING,), _execute, ANY),
    # Text
    "indent": Function((INT, STRING), _indent),
    "join": Function(
        (STRING, STRINGS),
        lambda context, between, parts: context.budget.join(parts, between),
    ),
    "regexMatch": Function((STRING,) * 2, patterns.matches),
    "regexReplaceAll": Function((STRING,) * 3, patterns.replaced),
    "replaceAll": Function((STRING,) * 3, _replace_all),
    "split": Function((STRING,) * 2, _split),
    "splitToMap": Function((STRING,) * 3, _split_to_map),
    "toLower": Function((STRING,), partial(_recased, is_upper=False)),
    "toUpper": Function((STRING,), partial(_recased, is_upper=True)),
    "toTitle": Function((STRING,), _title),
    "trim": Function((STRING,) * 2, _trim),
    "trimPrefix": of_text(lambda prefix, string: string.removeprefix(prefix), 2),
    "trimSuffix": of_text(lambda suffix, string: string.removesuffix(suffix), 2),
    "trimSpace": of_text(_trim_space),
    # Lists and maps
    "in": Function((ANY, ANY), _is_in),
    "contains": Function(
        (ANY, ANY), lambda context, part, whole: _is_in(context, whole, part)
    ),
    "containsAll": _contains(all),
    "containsAny": _contains(any),
    "containsNone": _contains(lambda found: not any(found)),
    "containsNotAll": _contains(lambda found: not all(found)),
    "explodeMap": Function((ANY_MAP,), _explode_map),
    "loop": Function((ANY,), _loop, ANY),
    # Numbers
    "add": _arithmetic(operator.add, operator.add),
    "subtract": _arithmetic(operator.sub, operator.sub),
    "multiply": _arithmetic(operator.mul, operator.mul),
    "divide": _arithmetic(_quotient, _float_quotient),
    "modulo": _arithmetic(lambda one, other: one - other * _quotient(one, other), None),
    "minimum": _extreme(operator.lt),
    "maximum": _extreme(operator.gt),
    "parseBool": of_text(_parse_bool),
    "parseFloat": of_text(_parse_float),
    "parseInt": of_text(_parse_integer),
    "parseUint": of_text(partial(_parse_integer, is_signed=False)),
    # Encodings
    "parseJSON": Function(
        (STRING,), lambda context, text: from_json(context.budget, text)
    ),
    "toJSON": _json(is_pretty=False, is_for_html=True),
    "toJSONPretty": _json(is_pretty=True, is_for_html=True),
    "toUnescapedJSON": _json(is_pretty=False, is_for_html=False),
    "toUnescapedJSONPretty": _json(is_pretty=True, is_for_html=False),
    "base64Encode": of_text(base64.b64encode),
    "base64URLEncode": of_text(base64.urlsafe_b64encode),
    "base64Decode": of_text(partial(_from_base64, last_two=b"+/")),
    "base64URLDecode": of_text(partial(_from_base64, last_two=b"-_")),
    "md5sum": of_text(
        lambda text: hashlib.md5(text, usedforsecurity=False).hexdigest().encode()
    ),
    "sha256Hex": of_text(lambda text: hashlib.sha256(text).hexdigest().encode()),
}
