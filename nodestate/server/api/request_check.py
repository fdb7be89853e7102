"""The check before each handler: a request is obeyed whole, or gets a 400 and changes nothing.

The parameters and the keys of the body are compared with the route's declaration. `droppable` lists
the parts that are let through although they have no effect. A handler still checks the values, and
parts that contradict each other.

The check runs after the route's permission is checked, and reads no state. An error quotes the name
of a parameter or a key, and no value but that of a flag.
"""

import re
from collections.abc import Awaitable, Collection
from functools import cache
from types import NoneType
from typing import Any, Final, get_args

import msgspec
from msgspec.structs import replace

from nodestate.errors import RequestError
from nodestate.model.decoding import (
    KEY_CHARACTERS_MAX,
    UNKNOWN_KEYS_MAX,
    Key,
    Keys,
    keys_of,
    misfit_text,
)
from nodestate.model.job import DEFAULT_NAMESPACE
from nodestate.model.node import Node
from nodestate.model.text import SHOWN_MAX, excerpt, parse_bool
from nodestate.server.api import droppable
from nodestate.server.api.call import HttpCall, no_effect
from nodestate.server.api.replies import Reply
from nodestate.server.api.request import pair_of, parse_body, read_body
from nodestate.server.api.route import BOOLEAN, FILE, Parameter, Route
from nodestate.server.api.spelling import misspelt, mistyped
from nodestate.server.calls.options import NO_SUCH_REGION
from nodestate.wire.nodes import NodeStub

UNEXPECTED_BODY_BYTES_MAX: Final = 4096
"""How much of a body is read on a route that takes none. Clients send `{}` or `null` for no body."""
NO_BODY: Final = "this request takes no body"

_NARROWING: Final = ("filter", "at", "at_index", "diff_tag")
"""Parameters that even a read may not drop, since the answer would pass for what they ask for."""
_LETTER: Final = re.compile(r"[^\W\d_]")
_WORD_BREAKS: Final = re.compile("[-_]")


def with_check(route: Route) -> Route:
    """Return a route whose handler runs only for a request that it can obey whole.

    The body is read and parsed here, and the handler gets it from `HttpCall.decoded`.
    """
    if route.name in droppable.UNCHECKED_ROUTES:
        return route
    parameters, kind = _ParameterCheck(route), route.operation.body

    async def with_body(call: HttpCall) -> Reply:
        if kind is None:
            await _check_no_body(call)
        else:
            await _read_declared_body(call, route)
        return await route.handler(call)

    def handler(call: HttpCall) -> Awaitable[Reply]:
        if call.query_text:
            parameters.check(call)
        if kind is FILE or (kind is None and not call.request.body_exists):
            return route.handler(call)
        return with_body(call)

    return replace(route, handler=handler)


def _expected(name: str, names: Collection[str]) -> str:
    """Return what was likely meant by an unknown name, or else all `names`."""
    lower = name[:KEY_CHARACTERS_MAX].lower()
    overlapping = [one for one in names if one.lower() in lower or lower in one.lower()]
    return misspelt(name, names) or " or ".join(overlapping or names)


def _repeats_path(call: HttpCall, name: str, value: object) -> bool:
    """Say whether a parameter or key, such as `NodeID`, only names the record of the path again."""
    is_naming = name.lower().endswith(("id", "name", "path"))
    return is_naming and bool(value) and value == call.id_text


# Parameters


class _ParameterCheck:
    """Checks the query strings of one route."""

    def __init__(self, route: Route) -> None:
        self._route = route
        self._declared = {one.name: one for one in route.operation.parameters}
        self._droppable = set(droppable.OF_ANY_ROUTE)
        self._droppable.update(droppable.OF_ROUTE.get(route.name, ()))
        if not route.is_write:
            self._droppable.update(droppable.OF_READS)
        if "index" in self._declared and not route.may_block:
            del self._declared["index"]  # it is declared as deprecated
            self._droppable.add("index")

    def check(self, call: HttpCall) -> None:
        """Raise `RequestError` unless each parameter is obeyed or may be dropped."""
        if call.query_text.count("&") >= len(call.query):
            self._check_pairs(call)
        for name, value in call.query.items():
            if parameter := self._declared.get(name):
                _check_value(parameter, value)
            elif name == "region" and value not in {"", call.backend.config.region}:
                call.warn(no_effect("parameter", name))
            elif name in _NARROWING and not value:
                continue
            elif name not in droppable.FROM_SETTINGS:
                if not self._is_droppable(name, call.query):
                    self._check_unknown(call, name, value)
                if parse_bool(value) is not False:
                    call.warn(no_effect("parameter", name))

    def _is_droppable(self, name: str, query: Collection[str]) -> bool:
        is_left_over = name in droppable.OF_FILE_READS and "origin" in query
        # A name without a letter, such as `_`, is no misspelt word.
        return name in self._droppable or is_left_over or not _LETTER.search(name)

    def _check_pairs(self, call: HttpCall) -> None:
        """Refuse the pairs that `parse_query` has left out, unless they only repeat another."""
        for text in filter(None, call.query_text.split("&")):
            pair = pair_of(text)
            if pair is None:
                raise RequestError(
                    f"parameter {excerpt(text.partition('=')[0])} has a `;` or a stray `%`:"
                    " send them as %3B and %25"
                )
            name, value = pair
            parameter = self._declared.get(name)
            if value == call.query[name] or (parameter and parameter.is_repeatable):
                continue
            if parameter or self._route.is_write:
                raise RequestError(
                    f"parameter {excerpt(name)} is repeated with different values"
                )

    def _check_unknown(self, call: HttpCall, name: str, value: str) -> None:
        """Refuse a parameter that is neither declared nor in the table, unless it is harmless."""
        route, shown = self._route, excerpt(name)
        unknown = f"unknown parameter {shown}"
        meant = mistyped(name, (*self._declared, *_NARROWING))
        if meant in self._declared:
            raise RequestError(f'{unknown}: did you mean "{meant}"?')
        if meant:
            raise RequestError(f'{unknown}: this request takes no "{meant}"')
        if _repeats_path(call, name, value):
            return
        if route.is_write:
            if value.lower() == "false":  # but not `0`, which may be an index
                return
            body = route.operation.body
            keys = () if body in {None, FILE} else _names_of(body)
            if meant := misspelt(_WORD_BREAKS.sub("", name), keys):
                raise RequestError(f'{unknown}: send "{meant}" in the body')
            expected = _expected(name, self._declared) or "none"
            raise RequestError(f"{unknown}: expected {expected}")
        if field := _listed_field(route, name):
            if route.operation.takes_filter:
                raise RequestError(f'{unknown}: to choose by {field}, use "filter"')
            raise RequestError(f"{unknown}: this list cannot be narrowed by {field}")


def _check_value(parameter: Parameter, text: str) -> None:
    """Refuse a flag that is neither true nor false, and a parameter that lacks its value."""
    name = parameter.name
    if not text:
        # A script's first blocking query may have `index=`, and means the default by it.
        if parameter.needs_value and name not in {"index", "per_page"}:
            raise RequestError(f'parameter "{name}" needs a value')
    elif parameter.schema is BOOLEAN and parse_bool(text) is None:
        raise RequestError(parameter.refusal.format(name=name, text=text[:SHOWN_MAX]))


def _listed_field(route: Route, name: str) -> str:
    """Return the field of the route's listed record that a parameter is named after, or ""."""
    word = _WORD_BREAKS.sub("", name.partition(".")[0]).lower()
    if not word:
        return ""
    for record in get_args(route.operation.answer):
        if isinstance(record, type) and issubclass(record, msgspec.Struct):
            full = Node if record is NodeStub else record
            keys: Keys = {**keys_of(full), **keys_of(record)}
            for pattern in ("{}", "{}s", "{}id", "node{}", "client{}"):
                spelling = pattern.format(word)
                if spelling in keys:
                    return keys[spelling].name
    return ""


# Bodies


class _NoKeys(msgspec.Struct, frozen=True):
    """The body of a route that takes none."""


async def _check_no_body(call: HttpCall) -> None:
    """Refuse a body on a route that takes none, unless all of it may be dropped."""
    setting, limit = "UNEXPECTED_BODY_BYTES_MAX", UNEXPECTED_BODY_BYTES_MAX
    body = await read_body(call.request, setting=setting, limit=limit)
    try:
        value = parse_body(body) if body.strip() else None
    except RequestError:
        raise RequestError(NO_BODY) from None
    if not isinstance(value, dict | None):
        raise RequestError(NO_BODY)
    _KeyCheck(call).check(value, _NoKeys, "")


async def _read_declared_body(call: HttpCall, route: Route) -> None:
    about = route.operation
    setting = about.body_limit
    limit = getattr(call.backend.config, setting)
    call.content = await read_body(call.request, setting=setting, limit=limit)
    if not call.content or call.content.isspace():
        return
    try:
        sent = call.sent = parse_body(call.content)
        # Heartbeats and registrations are spared the walk.
        if isinstance(sent, dict) and not _flat_names(about.body).issuperset(sent):
            _KeyCheck(call, route).check(sent, about.body, "")
    except RequestError as error:
        if about.explain_bad_body is None:
            raise
        raise about.explain_bad_body(call, error) from None


def check_keys(call: HttpCall, value: Any, kind: type, where: str) -> None:
    """Check a record that its handler judges, such as one entry of a batch."""
    _KeyCheck(call).check(value, kind, where)


@cache
def _names_of(kind: type) -> frozenset[str]:
    return frozenset(key.name for key in keys_of(kind).values())


@cache
def _records_in(kind: type) -> dict[str, tuple[Key, type]]:
    """Return the keys whose records are checked too, by their names in lower case."""
    if kind in droppable.OF_OTHER_PROGRAMS:
        return {}
    return {
        lower: (key, key.record)
        for lower, key in keys_of(kind).items()
        if key.record and key.record not in droppable.UNCHECKED_RECORDS
    }


@cache
def _flat_names(kind: type) -> frozenset[str]:
    """Return the keys under which there is nothing more to check."""
    return _names_of(kind) - {key.name for key, _ in _records_in(kind).values()}


def _are_flat(records: Collection[Any], kind: type) -> bool:
    """Say whether records have nothing to check, without a step in Python for each.

    A list that is over its limit would otherwise hold up the event loop before it is refused.
    """
    if not set(map(type, records)) <= {dict, NoneType}:
        return False
    return all(map(_flat_names(kind).issuperset, filter(None, records)))


def _is_of_answer(lower: str, sent: dict[str, Any], kind: type) -> bool:
    """Say whether a key, in lower case, belongs to a record that was read and is sent back."""
    answer = droppable.ANSWERS.get(kind)
    if answer is None or (answer.sign and answer.sign not in sent):
        return False
    return lower in keys_of(answer.record)


class _KeyCheck:
    """Checks the keys of one body. A value of the wrong type is left to `to_struct`."""

    __slots__ = ("_call", "_route", "_unknown_count")

    def __init__(self, call: HttpCall, route: Route | None = None) -> None:
        self._call = call
        self._route = route
        self._unknown_count = 0

    def check(self, value: Any, kind: type, where: str) -> None:
        if not isinstance(value, dict):
            return
        if not _names_of(kind).issuperset(value):
            known = keys_of(kind)
            for name in value:
                if name.lower() not in known:
                    self._check_unknown(name, value, kind, where)
        records = _records_in(kind)
        if not records:
            return
        for name, part in value.items():
            if name.lower() not in records:
                continue
            key, record = records[name.lower()]
            place = f"{where}.{key.name}" if where else key.name
            is_map = key.is_map and isinstance(part, dict)
            entries = part.values() if is_map else part
            if not (is_map or isinstance(part, list)):
                self.check(part, record, place)
            elif not _are_flat(entries, record):
                for position, one in enumerate(entries):
                    self.check(one, record, f"{place}[{position}]")

    def _check_unknown(
        self, name: str, sent: dict[str, Any], kind: type, where: str
    ) -> None:
        """Refuse a key that `kind` lacks, unless it may be dropped."""
        lower, value = name.lower(), sent[name]
        listed = (
            *droppable.OF_BODY.get(kind, ()),
            *(() if where else droppable.OF_ANY_BODY),
        )
        if lower == "namespace" and not where:
            self._check_namespace(value)
            return
        if lower == "region" and not where:
            if value and value != self._call.backend.config.region:
                raise RequestError(NO_SUCH_REGION)
            return
        if lower not in map(str.lower, listed):
            if _is_of_answer(lower, sent, kind):
                return
            self._check_unlisted(name, sent, kind, where)
        if value:
            self._call.warn(no_effect("field", f"{where}.{name}" if where else name))

    def _check_unlisted(
        self, name: str, sent: dict[str, Any], kind: type, where: str
    ) -> None:
        self._unknown_count += 1  # the search for a similar key is costly
        if self._unknown_count > UNKNOWN_KEYS_MAX:
            expected = f"at most {UNKNOWN_KEYS_MAX} (UNKNOWN_KEYS_MAX)"
            raise RequestError(misfit_text(where, "too many unknown fields", expected))
        known = keys_of(kind)
        given = set(map(str.lower, sent))
        missing = [key.name for lower, key in known.items() if lower not in given]
        meant = misspelt(name, missing)
        # Without its decisive key, a body has another meaning: a drain is cancelled, for example.
        # So any unknown key may be meant as that key, even with an empty value.
        decisive = getattr(kind, "decisive_key", "")
        if not meant and decisive in missing:
            meant = decisive
        if not meant and kind not in droppable.OF_OTHER_PROGRAMS:
            # A parameter counts even if it is empty: `"cas": 0` is a condition.
            if self._takes_parameter(name.lower()):
                meant = f"the parameter {name.lower()}"
            elif sent[name] and (
                where or not _repeats_path(self._call, name, sent[name])
            ):
                names = [key.name for key in known.values()]
                meant = _expected(name, names) or "no body"
        if meant:
            # `meant` has no quotes: `nodestate test` masks from the first quote to the last.
            found = f"an unknown field {excerpt(name, KEY_CHARACTERS_MAX)}"
            raise RequestError(misfit_text(where, found, meant))

    def _takes_parameter(self, name: str) -> bool:
        parameters = self._route.operation.parameters if self._route else ()
        return any(one.name == name for one in parameters)

    def _check_namespace(self, named: Any) -> None:
        """Refuse a `Namespace` that the body's type lacks, unless the request is for it anyway."""
        if not named:
            return
        if not self._takes_parameter("namespace"):
            raise RequestError("this request takes no Namespace")
        if named != (self._call.query.get("namespace") or DEFAULT_NAMESPACE):
            raise RequestError(
                "Namespace in the body is not the request's namespace:"
                ' send it as the parameter "namespace"'
            )
