"""Converts HCL values to and from JSON and YAML, reads CSV, and implements `format`.

The output is spelled as Nomad spells it.
"""

import csv
import io
import json
import re
from collections.abc import Iterator, Sequence
from fractions import Fraction
from typing import Any, Final

lazy import yaml

from nodestate.languages.hcl.values import (
    VALUE_DEPTH_MAX,
    Budget,
    List,
    UnsuitableError,
    Value,
    as_bool,
    as_json,
    as_number,
    as_string,
    as_whole,
    decimal_of,
    parse_number,
)
from nodestate.model.text import parse_rfc3339

_TOO_DEEP: Final = f"the text is nested over {VALUE_DEPTH_MAX} deep"

# JSON

_GO_ESCAPES: Final = {ord(one): f"\\u{ord(one):04x}" for one in "<>&\u2028\u2029"}
_SHORT_ESCAPE: Final = re.compile(r"\\(.)")
_SPELLED_OUT: Final = {"b": r"\u0008", "f": r"\u000c"}
_SURROGATE: Final = re.compile("[\ud800-\udfff]")


def encode_json(value: Value) -> str:
    if isinstance(value, list):
        return f"[{','.join(map(encode_json, value))}]"
    if isinstance(value, dict):
        pairs = (
            f"{encode_json(key)}:{encode_json(value[key])}" for key in sorted(value)
        )
        return f"{{{','.join(pairs)}}}"
    if isinstance(value, str):
        text = json.dumps(value, ensure_ascii=False)
        text = _SHORT_ESCAPE.sub(lambda one: _SPELLED_OUT.get(one[1], one[0]), text)
        return text.translate(_GO_ESCAPES)
    return "null" if value is None else as_string(value)


def decode_json(budget: Budget, text: str) -> Value:
    def number(digits: str) -> Value:
        """Parse a number, and charge it to the budget at once.

        If the JSON turns out to be invalid further on, there is no result to charge for.
        """
        return budget.hidden.weigh(parse_number(digits))

    try:
        value = json.loads(
            text, parse_int=number, parse_float=number, parse_constant=number
        )
        return _cleaned(value, 0)
    except json.JSONDecodeError as error:
        place = f"line {error.lineno}, column {error.colno}"
        raise UnsuitableError(f"no JSON at {place}: {error.msg}") from None
    except RecursionError:
        raise UnsuitableError(_TOO_DEEP) from None


def _cleaned(value: Value, depth: int) -> Value:
    """Replace lone surrogates by U+FFFD: an escape can spell one, but UTF-8 cannot encode it."""
    if depth > VALUE_DEPTH_MAX:
        raise UnsuitableError(_TOO_DEEP)
    if isinstance(value, list):
        return [_cleaned(one, depth + 1) for one in value]
    if isinstance(value, dict):
        return {
            _cleaned(key, 0): _cleaned(one, depth + 1) for key, one in value.items()
        }
    return _SURROGATE.sub("\ufffd", value) if isinstance(value, str) else value


# YAML. The library is imported where it is used: few job files need it.

_YAML_WORDS: Final[dict[str, Value]] = {
    spelling: value
    for value, words in (
        (True, "y yes true on"), (False, "n no false off"), (None, "null ~"),
    )
    for word in words.split()
    for spelling in (word, word.title(), word.upper())
} | {"": None}  # fmt: skip
_YAML_INTEGER: Final = re.compile(
    r"[-+]?0(x[0-9a-fA-F]{1,64}|o[0-7]{1,64}|b[01]{1,64})"
)
_YAML_TIME: Final = re.compile(
    r"(\d{4})-(\d\d?)-(\d\d?)"
    r"(?:([Tt]| +)(\d\d?):(\d\d?):(\d\d?)(?:[.,]\d+)?(Z|[-+]\d\d:\d\d)?)?",
    re.ASCII,
)


def encode_yaml(value: Value) -> str:
    def events(value: Value) -> Iterator[Any]:
        if isinstance(value, list):
            yield yaml.SequenceStartEvent(None, None, True)
            for one in value:
                yield from events(one)
            yield yaml.SequenceEndEvent()
        elif isinstance(value, dict):
            yield yaml.MappingStartEvent(None, None, True)
            for key in sorted(value):
                yield from events(key)
                yield from events(value[key])
            yield yaml.MappingEndEvent()
        elif isinstance(value, str):
            style = "|" if "\n" in value else '"'
            yield yaml.ScalarEvent(None, None, (True, True), value, style=style)
        else:
            yield yaml.ScalarEvent(None, None, (True, True), encode_json(value))

    document = [
        *(yaml.StreamStartEvent(), yaml.DocumentStartEvent()),
        *events(value),
        *(yaml.DocumentEndEvent(), yaml.StreamEndEvent()),
    ]
    # libyaml folds long lines where Nomad does; PyYAML's own emitter at other places.
    dumper = getattr(yaml, "CBaseDumper", yaml.BaseDumper)
    text: str = yaml.emit(document, Dumper=dumper, allow_unicode=True)
    if text.endswith("\n...\n"):
        text = text.removesuffix("...\n")
    return text if isinstance(value, str | list | dict) else f"{text}...\n"


def decode_yaml(budget: Budget, text: str) -> Value:
    """Decode one YAML document. A tag never constructs a Python object."""

    def value_of(node: Any, depth: int) -> Value:
        budget.spend(1)  # an alias is expanded again each time it is used
        if depth > VALUE_DEPTH_MAX:
            raise UnsuitableError(_TOO_DEEP)
        if isinstance(node, yaml.SequenceNode):
            return [value_of(one, depth + 1) for one in node.value]
        if isinstance(node, yaml.ScalarNode):
            budget.spend_on_text(len(node.value))
            is_text = node.style or text.startswith("!!str", node.start_mark.index)
            return _cleaned(node.value, 0) if is_text else _plain_scalar(node.value)
        pairs: dict[str, Value] = {}
        for key, one in node.value:
            value = value_of(one, depth + 1)
            if key.value == "<<" and not key.style and isinstance(value, dict):
                pairs |= value
            else:
                pairs[as_string(value_of(key, depth + 1))] = value
        return pairs

    def fetch_token() -> None:
        # For each token, PyYAML's scanner looks at every open bracket, so nesting costs extra.
        budget.hidden.spend(loader.flow_level // 4)
        yaml.BaseLoader.fetch_more_tokens(loader)

    budget.spend(len(text))
    try:
        loader: Any = yaml.BaseLoader(text)
        loader.fetch_more_tokens = fetch_token
        root = loader.get_single_node()
    except (yaml.YAMLError, ValueError, OverflowError) as error:
        mark = getattr(error, "problem_mark", None)
        place = f" at line {mark.line + 1}, column {mark.column + 1}" if mark else ""
        raise UnsuitableError(f"no YAML{place}") from None
    except RecursionError:
        raise UnsuitableError(_TOO_DEEP) from None
    return None if root is None else value_of(root, 0)


def _plain_scalar(text: str) -> Value:
    if text in _YAML_WORDS:
        return _YAML_WORDS[text]
    if time := _YAML_TIME.fullmatch(text):
        return _rfc3339(time) or text
    if _YAML_INTEGER.fullmatch(text):
        return Fraction(int(text, 0))
    try:
        return parse_number(text[0] + text[1:].replace("_", ""))
    except UnsuitableError:
        return text


def _rfc3339(time: re.Match[str]) -> str:
    """Format a YAML date or time as Nomad does, in whole seconds; return `""` if it is invalid."""
    year, month, day, hour, minute, second = (
        int(time[at] or 0) for at in (1, 2, 3, 5, 6, 7)
    )
    separator, zone = time[4] or " ", time[8]
    if separator.isspace() == bool(zone):
        return ""
    zone = "Z" if zone in {None, "+00:00", "-00:00"} else zone
    text = f"{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}{zone}"
    try:
        parse_rfc3339(text)
    except ValueError:
        return ""
    return text


# CSV


def decode_csv(budget: Budget, text: str) -> Value:
    budget.spend(len(text) // 2)
    try:
        rows = [row for row in csv.reader(io.StringIO(text), strict=True) if row]
        if not rows:
            raise UnsuitableError("the header line is missing")
        return List(dict(zip(rows[0], row, strict=True)) for row in rows[1:])
    except csv.Error, ValueError:
        raise UnsuitableError("the text is no CSV with lines of equal length") from None


# format

_VERB: Final = re.compile(
    r"%(?P<flags>[-+ #0]*+)(?P<width>[0-9]{0,9})(?:\.(?P<precision>[0-9]{0,9}))?"
    r"(?:\[(?P<number>[1-9][0-9]{0,8})\])?(?P<verb>.?)",
    re.DOTALL,
)


def format_text(budget: Budget, pattern: str, *arguments: Value) -> str:
    """Replace the verbs in `pattern`, such as `%s` and `%d`, as Go's `printf` does."""
    at = used = 0

    def filled(found: re.Match[str]) -> str:
        nonlocal at, used
        if found[0] == "%%":
            return "%"
        at = int(found["number"] or at + 1)
        used = max(used, at)
        if at > len(arguments):
            raise UnsuitableError("there are more verbs than arguments")
        width = int(found["width"] or 0)
        precision = None if found["precision"] is None else int(found["precision"] or 0)
        budget.spend_on_text(width + (precision or 0))
        value, flags = budget.weigh(arguments[at - 1]), found["flags"]
        sign, text = _formatted(value, found["verb"], flags, precision)
        if "-" in flags:
            return (sign + text).ljust(width)
        if "0" in flags:
            return sign + text.rjust(width - len(sign), "0")
        return (sign + text).rjust(width)

    budget.spend_on_text(len(pattern))
    text = _VERB.sub(filled, pattern)
    if used < len(arguments):
        raise UnsuitableError("there are more arguments than verbs")
    return text


def _formatted(
    value: Value, verb: str, flags: str, precision: int | None
) -> Sequence[str]:
    """Format a value for one verb, and return its sign and the rest: zero padding goes between."""
    if verb == "v":
        if "#" in flags or not isinstance(value, str | Fraction):
            return "", encode_json(value)
        return "", value if isinstance(value, str) else _shortest(value)
    if verb == "t":
        return "", as_string(as_bool(value))
    if verb in {"s", "q"}:
        text = as_string(value)[: precision or None]
        return "", text if verb == "s" else encode_json(text)
    if not verb or verb not in "bdoxXeEfgG":
        raise UnsuitableError(f"%{verb} is no verb; write a percent sign as %%")
    number = as_number(value)
    sign = "-" if number < 0 else "+" if "+" in flags else " " if " " in flags else ""
    if verb in "bdoxX":
        prefixes = {"b": "0b", "o": "0", "x": "0x", "X": "0X"} if "#" in flags else {}
        digits = format(abs(as_whole(number)), verb).rjust(precision or 0, "0")
        return sign + prefixes.get(verb, ""), digits
    if verb in "gG" and precision is None:
        return sign, _shortest(abs(number)).replace("e", "E" if verb == "G" else "e")
    exact = decimal_of(abs(number)) if verb == "f" else float(as_json(abs(number)))
    return sign, format(exact, f".{6 if precision is None else precision}{verb}")


def _shortest(number: Fraction) -> str:
    """Format a number as Go's `%g` does: with an exponent below 0.0001, and from 1e+06 on."""
    exact = decimal_of(number)
    if not number or -4 <= exact.adjusted() < 6:
        return as_string(number)
    digits, _, exponent = f"{exact:e}".partition("e")
    digits = digits.rstrip("0").rstrip(".") if "." in digits else digits
    return f"{digits}e{int(exponent):+03d}"
