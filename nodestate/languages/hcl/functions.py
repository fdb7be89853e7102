"""The pure functions of Nomad's job files: those that need nothing but their arguments.

The evaluator charges the `Budget` for the size of the arguments before a call, and for the size of
the result after it. A function whose result or work can be much larger than its arguments charges
the budget itself, before it does the work.
"""

import base64
import hashlib
import ipaddress
import itertools
import math
import re
import unicodedata
from collections.abc import Callable, Iterable, Iterator
from fractions import Fraction
from functools import partial
from typing import Any, Final, NamedTuple
from urllib.parse import quote_plus

import re2  # type: ignore[import-untyped]

from nodestate.languages.hcl import encodings
from nodestate.languages.hcl.syntax import HclError, Span, quoted, suggestion
from nodestate.languages.hcl.values import (
    NUMBER_BITS_MAX,
    Budget,
    List,
    Map,
    Set,
    UnsuitableError,
    Value,
    as_list,
    as_map,
    as_number,
    as_string,
    as_strings,
    as_whole,
    bounded,
    distinct,
    identity,
    parse_number,
    set_of,
    type_of,
    unified,
)

RANGE_MAX: Final = 1024
"""The maximum number of values that `range` may return; Nomad has the same limit."""
PATTERN_BYTES_MAX: Final = 1 << 20
"""The memory that a compiled regular expression may take."""
_PATTERN_BYTES_PER_STEP: Final = 32
_STEPS_OF_CLASS: Final = 100
"""The cost of parsing one Unicode class in a pattern, such as the class of all letters."""

OF_FILES: Final = (
    "abspath", "basename", "dirname", "file", "filebase64", "fileexists", "fileset",
    "pathexpand",
)  # fmt: skip
_LEFT_OUT: Final = ("bcrypt", "formatdate", "rsadecrypt", "timeadd")

Conversion = Callable[[Value], Any]


class Function(NamedTuple):
    """A function that a file may call, with the conversions of its arguments.

    `takes` has one conversion for each required argument. `rest` converts any further arguments;
    without it there may be none. `run` is called with the converted arguments.
    """

    run: Callable[..., Value]
    takes: tuple[Conversion, ...] = ()
    rest: Conversion | None = None
    pays: bool = False
    """Whether `run` takes the budget as its first argument."""

    def call(self, budget: Budget, arguments: list[Value], expands: bool) -> Value:
        if expands:
            arguments = [*arguments[:-1], *as_list(arguments[-1])]
        count = len(self.takes)
        if len(arguments) < count or (self.rest is None and len(arguments) > count):
            least = "" if self.rest is None else "at least "
            noun = "argument" if count == 1 else "arguments"
            raise UnsuitableError(
                f"it takes {least}{count} {noun}, not {len(arguments)}"
            )
        conversions = itertools.chain(self.takes, itertools.repeat(self.rest or _any))
        converted = [
            each(one) for one, each in zip(arguments, conversions, strict=False)
        ]
        result = self.run(budget, *converted) if self.pays else self.run(*converted)
        return bounded(Fraction(result)) if type(result) is int else result


def refusal(span: Span, name: str, known: Iterable[str]) -> HclError:
    """Return the error for a call of a function that is disabled, unsupported or unknown."""
    if name in OF_FILES:
        detail = f'Call to function "{name}" failed: filesystem function disabled.'
        return HclError(span, "Error in function call", detail)
    if name in _LEFT_OUT:
        detail = (
            f'Nomad\'s function "{name}" is not supported; pass its result with -var.'
        )
        return HclError(span, "Unsupported function", detail)
    hint = suggestion(name, [*known, "try", "can", "convert"])
    detail = f"There is no function named {quoted(name)}.{hint}"
    return HclError(span, "Call to unknown function", detail)


def _any(value: Value) -> Value:
    return value


# Numbers


def _real(run: Callable[[float, float], float], a: Fraction, b: Fraction) -> Fraction:
    try:
        return parse_number(repr(run(float(a), float(b))))
    except ArithmeticError, ValueError:
        raise UnsuitableError("the result is no finite number") from None


def _parseint(text: str, base: int) -> int:
    if 2 <= base <= 36 and len(text) <= NUMBER_BITS_MAX:
        digits = text[1:] if text[:1] in {"-", "+"} else text
        if (
            digits.isascii()
            and digits.isalnum()
            and all(int(one, 36) < base for one in digits)
        ):
            return int(text, base)
    raise UnsuitableError("the string is not an integer in a base from 2 to 36")


def _range(budget: Budget, *numbers: Fraction) -> Value:
    if len(numbers) > 3:
        raise UnsuitableError("it takes one, two or three arguments")
    start, end = (Fraction(0), *numbers) if len(numbers) == 1 else numbers[:2]
    step = numbers[2] if len(numbers) == 3 else Fraction(-1 if end < start else 1)
    if not step or (end - start) * step < 0:
        raise UnsuitableError("the step does not lead from the start to the end")
    count = math.ceil((end - start) / step)
    if count > RANGE_MAX:
        raise UnsuitableError(f"it would make more than {RANGE_MAX} values")
    if not start.denominator == step.denominator == 1:
        # Fractions are slow, so charge for each at once. A late element may be over the limit on
        # bits, and then there is no result to charge for.
        return List(
            bounded(budget.hidden.weigh(start + at * step)) for at in range(count)
        )
    return List(start + at * step for at in range(count))


# Strings


def _characters(text: str) -> str | list[str]:
    """Split a text into the characters that a reader sees: each letter with its combining marks."""
    if text.isascii():
        return text
    starts = [
        at
        for at, one in enumerate(text)
        if not at or not unicodedata.category(one).startswith("M")
    ]
    return [text[start:end] for start, end in itertools.pairwise([*starts, len(text)])]


def _substr(text: str, offset: int, length: int) -> str:
    rest = _characters(text)[offset:]
    return "".join(rest if length < 0 else rest[:length])


def _cased(change: Callable[[str], str], text: str) -> str:
    """Change the case letter by letter, as Go does: "ß" does not become "SS"."""
    if text.isascii():
        return change(text)
    return "".join(new if len(new := change(one)) == 1 else one for one in text)


def _title(text: str) -> str:
    return re.sub(r"\b\w", lambda found: _cased(str.title, found[0]), text)


def _trim(budget: Budget, text: str, characters: str) -> str:
    characters = "".join(set(characters))
    budget.spend_on_text(len(text) * (len(characters) // 64))
    return text.strip(characters)


def _join(budget: Budget, separator: str, *lists: list[str]) -> str:
    budget.spend_on_text(len(separator) * sum(map(len, lists)))
    return separator.join(itertools.chain(*lists))


def _split(budget: Budget, separator: str, text: str) -> Value:
    budget.spend(text.count(separator))
    return List(text.split(separator) if separator else text)


def _replace(budget: Budget, text: str, old: str, new: str) -> str:
    budget.spend_on_text(text.count(old) * len(new))
    return text.replace(old, new)


def _indent(budget: Budget, spaces: int, text: str) -> str:
    if spaces < 0:
        raise UnsuitableError("the number of spaces is negative")
    budget.spend_on_text(spaces)
    return _replace(budget, text, "\n", "\n" + " " * spaces)


_GROUP: Final = re.compile(r"\$(?:(\$)|\{(\w+)\}|(\w+))")


def _compiled(budget: Budget, pattern: str) -> Any:
    """Compile a regular expression, first with a low memory limit and then with the full one.

    Each attempt that runs out of memory is charged to the budget. The size of the compiled program
    is no measure of the work: a compilation may fail, or discard what it built.
    """
    budget.spend(len(pattern))
    budget.hidden.spend(_STEPS_OF_CLASS * pattern.lower().count(r"\p"))
    for bytes_max in (PATTERN_BYTES_MAX // 16, PATTERN_BYTES_MAX):
        options = re2.Options()
        options.log_errors, options.max_mem = False, bytes_max
        try:
            return re2.compile(pattern, options)
        except re2.error as error:
            if "pattern too large" not in str(error):
                break
            budget.hidden.spend(bytes_max // _PATTERN_BYTES_PER_STEP)
    raise UnsuitableError("the pattern is no regular expression of RE2")


def _regex_replace(budget: Budget, text: str, pattern: str, replacement: str) -> str:
    compiled = _compiled(budget, pattern)
    steps = compiled.programsize * (1 + len(text) // 1024)
    budget.spend(steps)
    budget.hidden.spend(steps * (compiled.groups // 16))
    numbers = {str(at): at for at in range(compiled.groups + 1)} | compiled.groupindex

    def group(found: Any, reference: re.Match[str]) -> str:
        number = numbers.get(reference[2] or reference[3])
        part = reference[1] or ("" if number is None else found.group(number) or "")
        budget.spend_on_text(len(part))
        return part

    parts, end = [], -1
    for found in compiled.finditer(text):
        # Each search may read to the end of the text.
        budget.spend(2 + compiled.groups + len(text) // 1024)
        budget.spend_on_text(len(replacement))
        if found.end() > end:  # Go takes no empty match right after another match
            parts.append(text[max(end, 0) : found.start()])
            parts.append(_GROUP.sub(partial(group, found), replacement))
            end = found.end()
    return "".join([*parts, text[max(end, 0) :]])


def _formatlist(budget: Budget, pattern: str, *arguments: Value) -> Value:
    lengths = {len(one) for one in arguments if isinstance(one, list)} or {1}
    if len(lengths) > 1:
        raise UnsuitableError("the lists differ in length")
    budget.hidden.spend(max(lengths) * (len(arguments) // 8))
    return List(
        encodings.format_text(
            budget,
            pattern,
            *(one[at] if isinstance(one, list) else one for one in arguments),
        )
        for at in range(lengths.pop())
    )


# Collections


def _like(model: Value, elements: Iterable[Value]) -> Value:
    """Return the elements as an HCL list if `model` is a list, set or map, and else as a tuple."""
    return List(elements) if isinstance(model, List | Set | Map) else list(elements)


def _length(value: Value) -> int:
    if isinstance(value, str):
        raise UnsuitableError("a collection is required; strlen takes a string")
    return len(value if isinstance(value, dict) else as_list(value))


def _first(candidates: Iterable[Value]) -> Value:
    for one in candidates:
        return one
    raise UnsuitableError("all arguments are null or empty")


def _concat(budget: Budget, *lists: list[Value]) -> Value:
    elements = itertools.chain(*lists)
    is_list = all(isinstance(one, List) for one in lists)
    return List(unified(budget, elements)) if is_list else list(elements)


def _element(elements: list[Value], at: int) -> Value:
    if at < 0 or not elements:
        raise UnsuitableError("the list is empty, or the index negative")
    return elements[at % len(elements)]


def _index(collection: Value, key: Value) -> Value:
    """Return `collection[key]`, as Nomad's `index` does; Terraform's has another meaning."""
    if isinstance(collection, dict):
        if as_string(key) in collection:
            return collection[as_string(key)]
    elif 0 <= as_whole(key) < len(as_list(collection)):
        return collection[as_whole(key)]
    raise UnsuitableError("the key identifies no element")


def _flat(elements: list[Value]) -> Iterator[Value]:
    for one in elements:
        yield from _flat(one) if isinstance(one, list) else [one]


def _chunklist(budget: Budget, elements: list[Value], size: int) -> Value:
    if size < 0:
        raise UnsuitableError("the size is negative")
    elements, size = unified(budget, elements), size or len(elements) or 1
    return List(List(elements[at : at + size]) for at in range(0, len(elements), size))


def _lookup(budget: Budget, pairs: dict[str, Value], key: str, default: Value) -> Value:
    if key not in pairs and isinstance(pairs, Map):
        return unified(budget, [default, *pairs.values()])[0]
    return pairs.get(key, default)


def _merge(*maps: Value) -> Value:
    given = [as_map(one) for one in maps if one is not None]
    merged = {key: value for one in given for key, value in one.items()}
    is_map = given and all(isinstance(one, Map) for one in given)
    return (
        Map(merged)
        if is_map and len({repr(type_of(one)) for one in given}) == 1
        else merged
    )


def _slice(elements: list[Value], start: int, end: int) -> Value:
    if not 0 <= start <= end <= len(elements):
        raise UnsuitableError(f"the indexes are not in order from 0 to {len(elements)}")
    return _like(elements, elements[start:end])


def _zipmap(keys: list[str], values: list[Value]) -> Value:
    if len(keys) != len(values):
        raise UnsuitableError("the keys and the values differ in number")
    return (Map if isinstance(values, List) else dict)(zip(keys, values, strict=True))


def _setintersection(budget: Budget, *sets: list[Value]) -> Value:
    elements = iter(unified(budget, itertools.chain(*sets)))
    first, *others = (list(itertools.islice(elements, len(one))) for one in sets)
    common = set(map(identity, first)).intersection(
        *(map(identity, one) for one in others)
    )
    return set_of(one for one in first if identity(one) in common)


def _setproduct(budget: Budget, *sets: list[Value]) -> Value:
    count = 1
    for one in sets:
        budget.spend(count := count * len(one))
    budget.spend(count * len(sets))
    columns = [unified(budget, one) for one in sets]
    rows = budget.weigh([list(row) for row in itertools.product(*columns)])
    return set_of(rows) if any(isinstance(one, Set) for one in sets) else List(rows)


# Encodings and networks


def _base64decode(text: str) -> str:
    try:
        return base64.b64decode(re.sub("[\r\n]", "", text), validate=True).decode()
    except ValueError:
        raise UnsuitableError(
            "the argument is not the base64 of a string in UTF-8"
        ) from None


def _digest(name: str, text: str) -> str:
    return hashlib.new(name, text.encode(), usedforsecurity=False).hexdigest()


_UUID_SPACES: Final = {"dns": "0", "url": "1", "oid": "2", "x500": "4"}


def _uuidv5(space: str, name: str) -> str:
    """Return the name-based UUID of `name` in the namespace `space` (RFC 9562, section 5.5)."""
    if space in _UUID_SPACES:
        space = f"6ba7b81{_UUID_SPACES[space]}-9dad-11d1-80b4-00c04fd430c8"
    if not re.fullmatch("[0-9a-fA-F]{32}", space := space.replace("-", "")):
        raise UnsuitableError("the namespace is dns, url, oid, x500 or a UUID")
    named = bytes.fromhex(space) + name.encode()
    content = hashlib.sha1(named, usedforsecurity=False).digest()
    digits = content.hex()
    variant = f"{8 | content[8] >> 4 & 3:x}{digits[17:20]}"
    return f"{digits[:8]}-{digits[8:12]}-5{digits[13:16]}-{variant}-{digits[20:32]}"


def _network(value: Value) -> Any:
    try:
        return ipaddress.ip_network(as_string(value), strict=False)
    except ValueError:
        raise UnsuitableError("a network such as 10.0.0.0/16 is required") from None


def _cidrhost(network: Any, number: int) -> str:
    if not -network.num_addresses <= number < network.num_addresses:
        raise UnsuitableError("the network has no host of that number")
    return str(network[number])


def _subnet_size(network: Any, bits: int) -> int:
    if not 0 <= bits <= network.max_prefixlen - network.prefixlen:
        raise UnsuitableError("the prefix cannot be extended by so many bits")
    return int(network.num_addresses >> bits)


def _cidrsubnet(network: Any, bits: int, number: int) -> str:
    size = _subnet_size(network, bits)
    if not 0 <= number < 1 << bits:
        raise UnsuitableError("the network has no subnet of that number")
    return f"{network[number * size]}/{network.prefixlen + bits}"


def _cidrsubnets(network: Any, *extensions: int) -> Value:
    subnets, used = List(), 0
    for bits in extensions:
        size = _subnet_size(network, bits)
        number = -(-used // size)
        subnets.append(_cidrsubnet(network, bits, number))
        used = (number + 1) * size
    return subnets


_TEXT: Final = (as_string,)
_NUMBER: Final = (as_number,)
_LIST: Final = (as_list,)

FUNCTIONS: Final[dict[str, Function]] = {
    "abs": Function(abs, _NUMBER),
    "ceil": Function(math.ceil, _NUMBER),
    "floor": Function(math.floor, _NUMBER),
    "log": Function(partial(_real, math.log), _NUMBER * 2),
    "max": Function(lambda *numbers: max(numbers), _NUMBER, as_number),
    "min": Function(lambda *numbers: min(numbers), _NUMBER, as_number),
    "parseint": Function(_parseint, (as_string, as_whole)),
    "pow": Function(partial(_real, math.pow), _NUMBER * 2),
    "range": Function(_range, _NUMBER, as_number, pays=True),
    "signum": Function(lambda number: (number > 0) - (number < 0), _NUMBER),
    # Strings
    "chomp": Function(lambda text: text.rstrip("\r\n"), _TEXT),
    "format": Function(encodings.format_text, _TEXT, _any, pays=True),
    "formatlist": Function(_formatlist, _TEXT, _any, pays=True),
    "indent": Function(_indent, (as_whole, as_string), pays=True),
    "join": Function(_join, (as_string, as_strings), as_strings, pays=True),
    "lower": Function(partial(_cased, str.lower), _TEXT),
    "regex_replace": Function(_regex_replace, _TEXT * 3, pays=True),
    "replace": Function(_replace, _TEXT * 3, pays=True),
    "split": Function(_split, _TEXT * 2, pays=True),
    "strlen": Function(lambda text: len(_characters(text)), _TEXT),
    "strrev": Function(lambda text: "".join(_characters(text)[::-1]), _TEXT),
    "substr": Function(_substr, (as_string, as_whole, as_whole)),
    "title": Function(_title, _TEXT),
    "trim": Function(_trim, _TEXT * 2, pays=True),
    "trimprefix": Function(str.removeprefix, _TEXT * 2),
    "trimspace": Function(str.strip, _TEXT),
    "trimsuffix": Function(str.removesuffix, _TEXT * 2),
    "upper": Function(partial(_cased, str.upper), _TEXT),
    # Collections
    "chunklist": Function(_chunklist, (as_list, as_whole), pays=True),
    "coalesce": Function(
        lambda budget, *values: _first(
            one for one in unified(budget, values) if one is not None
        ),
        rest=_any,
        pays=True,
    ),
    "coalescelist": Function(
        lambda *lists: _first(one for one in lists if one is not None and as_list(one)),
        rest=_any,
    ),
    "compact": Function(
        lambda texts: List(as_string(one) for one in texts if one not in (None, "")),
        _LIST,
    ),
    "concat": Function(_concat, _LIST, as_list, pays=True),
    "contains": Function(
        lambda elements, one: identity(one) in map(identity, elements), (as_list, _any)
    ),
    "distinct": Function(
        lambda budget, elements: List(distinct(unified(budget, elements))),
        _LIST,
        pays=True,
    ),
    "element": Function(_element, (as_list, as_whole)),
    "flatten": Function(lambda elements: list(_flat(elements)), _LIST),
    "index": Function(_index, (_any, _any)),
    "keys": Function(lambda pairs: _like(pairs, sorted(pairs)), (as_map,)),
    "length": Function(_length, (_any,)),
    "lookup": Function(_lookup, (as_map, as_string, _any), pays=True),
    "merge": Function(_merge, rest=_any),
    "setintersection": Function(_setintersection, _LIST, as_list, pays=True),
    "setproduct": Function(_setproduct, _LIST * 2, as_list, pays=True),
    "setunion": Function(
        lambda budget, *sets: set_of(unified(budget, itertools.chain(*sets))),
        _LIST,
        as_list,
        pays=True,
    ),
    "slice": Function(_slice, (as_list, as_whole, as_whole)),
    "sort": Function(lambda texts: List(sorted(texts)), (as_strings,)),
    "values": Function(
        lambda pairs: _like(pairs, (pairs[key] for key in sorted(pairs))), (as_map,)
    ),
    "zipmap": Function(_zipmap, (as_strings, as_list)),
    # Encodings and networks
    "base64decode": Function(_base64decode, _TEXT),
    "base64encode": Function(
        lambda text: base64.b64encode(text.encode()).decode(), _TEXT
    ),
    "csvdecode": Function(encodings.decode_csv, _TEXT, pays=True),
    "jsondecode": Function(encodings.decode_json, _TEXT, pays=True),
    "jsonencode": Function(encodings.encode_json, (_any,)),
    "urlencode": Function(quote_plus, _TEXT),
    "yamldecode": Function(encodings.decode_yaml, _TEXT, pays=True),
    "yamlencode": Function(encodings.encode_yaml, (_any,)),
    **{
        name: Function(partial(_digest, name), _TEXT)
        for name in ("md5", "sha1", "sha256", "sha512")
    },
    "uuidv5": Function(_uuidv5, _TEXT * 2),
    "cidrhost": Function(_cidrhost, (_network, as_whole)),
    "cidrnetmask": Function(lambda network: str(network.netmask), (_network,)),
    "cidrsubnet": Function(_cidrsubnet, (_network, as_whole, as_whole)),
    "cidrsubnets": Function(_cidrsubnets, (_network,), as_whole),
}
FUNCTIONS["reverse"] = FUNCTIONS["strrev"]  # in Nomad 1.6.3 it takes no list either
