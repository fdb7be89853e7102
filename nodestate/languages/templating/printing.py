"""Turn values into text as Go's package fmt does.

Unlike in Go, a list of services prints its instances and not their addresses in memory, and
`%#g` prints six digits unless it is given a precision. There are no complex numbers.
"""

import math
import re
from collections.abc import Iterator, Sequence
from decimal import Decimal
from typing import Any, Final, NamedTuple

from nodestate.languages.templating.limits import Budget, EvaluationError
from nodestate.languages.templating.values import (
    NIL,
    Channel,
    Duration,
    Map,
    NanoTime,
    Record,
    Slice,
    Uint64,
    decoded,
    encoded,
    kind_of,
    type_of,
)

NO_VALUE: Final = b"<no value>"
_WIDTH_MAX: Final = 1_000_000  # Go's own
_DIRECTIVE: Final = re.compile(
    r"""%(?P<flags>[-+\#0\ ]*+)
    (?:\[(?P<width_index>[^\]]{0,9})\](?=\*))?(?P<width>\*|[0-9]{0,7})
    (?:\.(?=.)(?:\[(?P<precision_index>[^\]]{0,9})\](?=\*))?(?P<precision>\*|[0-9]{0,7}))?
    (?:\[(?P<verb_index>[^\]]{0,9})\])?(?P<verb>.?)""",
    re.VERBOSE | re.DOTALL,
)
_ESCAPES: Final = dict(zip("\a\b\f\n\r\t\v\\", "abfnrtv\\", strict=True))
_NOT_PLAIN: Final = re.compile(r"""[^ -~]|["'\\]""")
_NOT_IN_BACKQUOTES: Final = re.compile(r"[\0-\x08\n-\x1f`\x7f\ufeff\udc80-\udcff]")
_BASES: Final = {"v": "d", "d": "d", "b": "b", "o": "o", "O": "o", "x": "x", "X": "X"}
_PREFIXES: Final = {"b": "0b", "o": "0", "x": "0x", "X": "0X"}


class _Format(NamedTuple):
    verb: str = "v"
    flags: str = ""
    width: int = 0
    precision: int | None = None
    has_names: bool = False
    is_source: bool = False


_PLAIN: Final = _Format()


def shown(budget: Budget, value: object) -> bytes:
    """Return the text that an action such as `{{ . }}` writes for a value.

    Unlike `print`, an action dereferences a pointer, so the text has no leading `&`.
    """
    if isinstance(value, bytes):
        return value
    if isinstance(value, Channel):
        raise EvaluationError("the result of loop can only be ranged over")
    if value is None:
        return NO_VALUE
    text = _formatted(budget, value, _PLAIN)
    return text if _own_text(value) is not None else text.removeprefix(b"&")


def sprint(budget: Budget, values: Sequence[object]) -> bytes:
    def parts() -> Iterator[bytes]:
        for at, value in enumerate(values):
            if at and bytes not in (type(value), type(values[at - 1])):
                yield b" "
            yield _formatted(budget, value, _PLAIN)

    return budget.join(parts())


def sprintln(budget: Budget, values: Sequence[object]) -> bytes:
    return (
        budget.join((_formatted(budget, one, _PLAIN) for one in values), b" ") + b"\n"
    )


def sprintf(budget: Budget, pattern: bytes, values: Sequence[object]) -> bytes:
    return budget.join(_Printf(budget, values).parts(decoded(pattern)))


class _Printf:
    """Formats the values of one call of `printf`.

    As in Go, a mistake in the format raises no error, but is marked in the output: `%!d(MISSING)`.
    """

    def __init__(self, budget: Budget, values: Sequence[object]) -> None:
        self._budget = budget
        self._values = values
        self._next = 0
        self._is_reordered = False
        self._is_index_bad = False

    def parts(self, pattern: str) -> Iterator[bytes]:
        end = 0
        for found in _DIRECTIVE.finditer(pattern):
            self._budget.spend(4)
            yield encoded(pattern[end : found.start()])
            yield from self._directive(found)
            end = found.end()
        yield encoded(pattern[end:])
        if not self._is_reordered and (extra := self._values[self._next :]):
            typed = (_typed(self._budget, one, _PLAIN) for one in extra)
            yield b"%!(EXTRA " + self._budget.join(typed, b", ") + b")"

    def _directive(self, found: re.Match[str]) -> Iterator[bytes]:
        self._is_index_bad = False
        flags, verb = "".join(set(found["flags"])), found["verb"]
        width, precision = self._number(found, "width"), None
        if width is None:
            yield b"%!(BADWIDTH)"
        elif width < 0:
            flags += "-"
        if found["precision"] is not None:
            precision = self._number(found, "precision")
            if precision is None or precision < 0:
                precision = None
                yield b"%!(BADPREC)"
        self._move(found["verb_index"])
        if not verb:
            yield b"%!(NOVERB)"
        elif verb == "%":
            yield b"%"
        elif self._is_index_bad:
            yield encoded(f"%!{verb}(BADINDEX)")
        elif self._next >= len(self._values):
            yield encoded(f"%!{verb}(MISSING)")
        else:
            self._next += 1
            how = _Format(verb, flags, abs(width or 0), precision)
            if verb == "v":  # `%+v` adds field names, and `%#v` prints Go syntax
                how = how._replace(
                    flags=flags.replace("+", "").replace("#", ""),
                    has_names="+" in flags or "#" in flags,
                    is_source="#" in flags,
                )
            yield _formatted(self._budget, self._values[self._next - 1], how)

    def _move(self, index: str | None) -> None:
        if index is not None:
            self._is_reordered = True
            if (
                index.isascii()
                and index.isdigit()
                and 0 < int(index) <= len(self._values)
            ):
                self._next = int(index) - 1
            else:
                self._is_index_bad = True

    def _number(self, found: re.Match[str], name: str) -> int | None:
        self._move(found[f"{name}_index"])
        number: Any = None
        if found[name] != "*":
            number = int(found[name] or 0)
        elif self._next < len(self._values):
            number = self._values[self._next]
            self._next += 1
        fits = kind_of(number) == "integer" and abs(number) <= _WIDTH_MAX
        return int(number) if fits else None


def _own_text(value: object) -> bytes | None:
    if isinstance(value, NanoTime):
        return date_of(value)
    if isinstance(value, Duration):
        return _duration_of(value).encode()
    if value is NIL:
        return b"<nil>"
    return value.text if isinstance(value, Record) else None


def _duration_of(nanoseconds: int) -> str:
    minutes, rest = divmod(abs(nanoseconds), 60 * 10**9)
    scale = 3 if minutes or not rest else min((len(str(rest)) - 1) // 3, 3)
    text = f"{Decimal(rest) / 1000**scale:f}" + ("ns", "\xb5s", "ms", "s")[scale]
    hours = f"{minutes // 60}h" * (minutes >= 60)
    return "-" * (nanoseconds < 0) + hours + f"{minutes % 60}m" * (minutes > 0) + text


def date_of(nanoseconds: int) -> bytes:
    seconds, fraction = divmod(nanoseconds, 10**9)
    days, seconds = divmod(seconds, 86_400)
    # Years are counted from March, in eras of 400, so that a leap day is a year's last.
    era, day = divmod(days + 719_468, 146_097)
    year = (day - day // 1460 + day // 36_524 - day // 146_096) // 365
    day -= 365 * year + year // 4 - year // 100
    month = (5 * day + 2) // 153
    day -= (153 * month + 2) // 5
    date = (
        f"{400 * era + year + (month >= 10):04}-{(month + 2) % 12 + 1:02}-{day + 1:02}"
    )
    clock = f"{seconds // 3600:02}:{seconds // 60 % 60:02}:{seconds % 60:02}"
    return (
        f"{date} {clock}{f'.{fraction:09}'.rstrip('0').rstrip('.')} +0000 UTC".encode()
    )


def _typed(budget: Budget, value: object, how: _Format) -> bytes:
    if value is None:
        return b"<nil>"
    text = _formatted(budget, value, how._replace(verb="v"))
    return f"{type_of(value)}=".encode() + text


def _formatted(budget: Budget, value: Any, how: _Format) -> bytes:
    budget.spend(2)
    budget.spend_on_text(how.width + (how.precision or 0))
    verb = how.verb
    text: str | None = None
    if verb == "T":
        value, how = (
            b"<nil>" if value is None else type_of(value).encode(),
            how._replace(verb="s"),
        )
    elif verb in "vsxXq" and (own := _own_text(value)) is not None:
        value = own
    match kind_of(value):
        case "string":
            budget.spend_on_text(len(value))
            if how == _PLAIN:
                return bytes(value)
            text = _string(budget, value, how)
        case "bool":
            text = _padded(str(value).lower(), how) if verb in "vt" else None
        case "integer":
            text = _integer(budget, value, how)
        case "float":
            budget.spend(4)
            text = _float(value, how)
        case _ if value is None:
            text = _padded("<nil>", how) if verb == "v" else None
        case _:
            with budget:
                return _composite(budget, value, how)
    if text is None:
        return encoded(f"%!{verb}(") + _typed(budget, value, how) + b")"
    return encoded(text)


def _composite(
    budget: Budget, value: Slice | Map | Record | Channel, how: _Format
) -> bytes:
    pairs: Any
    if isinstance(value, Slice):
        opening, closing = b"[", b"]"
        pairs = ((b"", one) for one in value)
    elif isinstance(value, Map):
        opening, closing = b"map[", b"]"
        pairs = (
            (_formatted(budget, key, how) + b":", value[key]) for key in sorted(value)
        )
    elif isinstance(value, Record):
        opening, closing = b"{", b"}"
        pairs = (
            (f"{name}:".encode() * how.has_names, one)
            for name, one in value.fields.items()
        )
    else:
        return value.type_name.encode()
    if how.is_source:
        opening, closing = value.type_name.lstrip("*").encode() + b"{", b"}"
    # Inside a list or a map, Go does not complain of a verb that does not fit nil.
    parts = (
        label + (b"<nil>" if one is None else _formatted(budget, one, how))
        for label, one in pairs
    )
    inside = budget.join(parts, b", " if how.is_source else b" ")
    return b"&" * value.type_name.startswith("*") + opening + inside + closing


def _padded(text: str, how: _Format, sign: str = "") -> str:
    if "-" in how.flags:
        return (sign + text).ljust(how.width)
    if "0" in how.flags:
        return sign + text.rjust(how.width - len(sign), "0")
    return (sign + text).rjust(how.width)


def _sign(how: _Format, is_negative: bool) -> str:
    if is_negative:
        return "-"
    return "+" if "+" in how.flags else " " * (" " in how.flags)


def _quoted(budget: Budget, text: str, quote: str, is_ascii: bool) -> str:
    def escaped(found: re.Match[str]) -> str:
        budget.spend(1)
        character, code = found[0], ord(found[0])
        if character == quote or character in _ESCAPES:
            return "\\" + _ESCAPES.get(character, quote)
        if character.isprintable() and (code < 0x80 or not is_ascii):
            return character
        if code < 0x80 or 0xDC80 <= code <= 0xDCFF:
            return f"\\x{code & 0xFF:02x}"
        return f"\\u{code:04x}" if code < 0x10000 else f"\\U{code:08x}"

    return quote + _NOT_PLAIN.sub(escaped, text) + quote


def _string(budget: Budget, string: bytes, how: _Format) -> str | None:
    verb, flags = how.verb, how.flags
    text = decoded(string)[: how.precision]
    if verb in "xX":
        string, prefix = string[: how.precision], "0x" * ("#" in flags)
        text = (
            string.hex(" ").replace(" ", f" {prefix}") if " " in flags else string.hex()
        )
        text = text and prefix + text
        text = text.upper() if verb == "X" else text
    elif verb == "q" and "#" in flags and not _NOT_IN_BACKQUOTES.search(text):
        text = f"`{text}`"
    elif verb == "q" or how.is_source:
        text = _quoted(budget, text, '"', is_ascii=verb == "q" and "+" in flags)
    elif verb not in "vs":
        return None
    return _padded(text, how)


def _integer(budget: Budget, number: int, how: _Format) -> str | None:
    verb, flags = how.verb, how.flags
    spaced = how._replace(flags=flags.replace("0", "")) if "0" in flags else how
    if verb in "cqU":
        is_character = 0 <= number < 0xD800 or 0xDFFF < number <= 0x10FFFF
        text = chr(number) if is_character else "\ufffd"
        if verb == "U":
            beside = f" '{text}'" * (
                "#" in flags and is_character and text.isprintable()
            )
            digits = f"{number % (1 << 64):04X}".zfill(how.precision or 0)
            return _padded(f"U+{digits}{beside}", spaced)
        return _padded(
            text if verb == "c" else _quoted(budget, text, "'", "+" in flags), how
        )
    if verb not in _BASES:
        return None
    if how.is_source and isinstance(number, Uint64):
        verb, flags = "x", f"{flags}#"
    digits, sign = format(abs(number), _BASES[verb]), _sign(how, number < 0)
    if how.precision == 0 and number == 0:
        return " " * how.width
    if how.precision is not None:
        digits = digits.zfill(how.precision)
    elif "0" in flags and "-" not in flags:
        digits = digits.zfill(how.width - len(sign))
    if "#" in flags and not (_BASES[verb] == "o" and digits.startswith("0")):
        digits = _PREFIXES.get(_BASES[verb], "") + digits
    return _padded("0o" * (verb == "O") + digits, spaced, sign)


def shortest(number: float, plain_exponents: range) -> str:
    """Format a finite float with the fewest digits that tell it from all other floats.

    The result is in scientific notation unless its decimal exponent is in `plain_exponents`.
    """
    _, digits, exponent = Decimal(repr(number)).as_tuple()
    figures = "".join(map(str, digits))
    point = len(figures) + int(exponent) if number else 1
    figures, sign = figures.rstrip("0") or "0", "-" * (math.copysign(1, number) < 0)
    if point - 1 not in plain_exponents:
        return f"{sign}{figures[0]}.{figures[1:]}".rstrip(".") + f"e{point - 1:+03}"
    figures = "0" * (1 - point) + figures.ljust(point, "0")
    point = max(point, 1)
    return f"{sign}{figures[:point]}.{figures[point:]}".rstrip(".")


def _float(number: float, how: _Format) -> str | None:
    verb = "g" if how.verb == "v" else how.verb
    if verb in "bxX":
        raise EvaluationError(f"%{verb} of a float is not supported")
    if verb not in "eEfFgG":
        return None
    sign = _sign(how, math.copysign(1, number) < 0 and not math.isnan(number))
    if not math.isfinite(number):
        spaced = how._replace(flags=how.flags.replace("0", ""))
        if math.isnan(number):
            return _padded("NaN", spaced, sign)
        return _padded("Inf", spaced, sign or "+")
    is_sharp = "#" in how.flags
    if verb in "gG" and how.precision is None and not is_sharp:
        text = shortest(abs(number), range(-4, 6))
        return _padded(text.upper() if verb == "G" else text, how, sign)
    precision = 6 if how.precision is None else how.precision
    return _padded(
        format(abs(number), f"{'#' * is_sharp}.{precision}{verb}"), how, sign
    )
