"""Reads a record, such as a node pool or a node rule, from a file in HCL or in the API's JSON."""

import json
import re
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from nodestate.cli.session import CommandError, Session, error_prefix
from nodestate.cli.times import days_as_hours
from nodestate.errors import RequestError, TextError
from nodestate.formats.texts import decode_json
from nodestate.languages.hcl.tree import Array, Body, Item, Other
from nodestate.model.decoding import Keys, keys_of, respelled
from nodestate.model.fields import fields_of, types_in
from nodestate.model.text import excerpt, parse_duration_ns
lazy from nodestate.languages.hcl.parser import TEXT_BYTES_MAX, parse_rules_text

Sent = dict[str, Any]

_DURATIONS: Final = frozenset({"deadline", "for", "recover_after", "within"})
_NOT_IN_FILES: Final = frozenset(
    {"create_index", "modify_index", "hash", "standing", "standing_description"}
    | {"node_pool_configuration", "quota"}
)
"""The fields that an HCL file may not set: those that servers write, and Nomad Enterprise's."""


def read_specification[T](
    session: Session,
    path: str,
    from_json: Callable[[dict[str, Any]], T],
    from_hcl: Callable[[Body], T],
) -> T:
    """Read a record from a file in JSON or HCL; the path `-` is standard input."""
    with error_prefix("Failed to read file"):
        text = session.read_text(path, bytes_max=TEXT_BYTES_MAX)
    try:
        if text.lstrip().startswith("{"):
            return from_json(read_json(text, path))
        return from_hcl(parse_rules_text(text))
    except (RequestError, TextError, msgspec.ValidationError) as error:
        raise CommandError(f"Failed to parse input content: {error}") from error


def read_json(text: str, path: str) -> Any:
    """Parse a file's JSON; raise `TextError` if an object gives one key two values."""

    def check(pairs: list[tuple[str, Any]]) -> Sent:
        found: Sent = {}
        for key, value in pairs:
            if found.setdefault(key, value) != value:
                raise TextError(f"{path}: the key {excerpt(key)} is given twice")
        return found

    sent = decode_json(text, path)
    # Only the standard library shows repeated keys. Numbers are compared as texts.
    with suppress(RecursionError):  # no record is nested so deeply
        json.loads(text, object_pairs_hook=check, parse_int=str, parse_float=str)
    return sent


def known_keys(sent: dict[str, Any], kind: type[msgspec.Struct]) -> dict[str, Any]:
    """Return the fields of `kind` in a JSON object; raise `RequestError` if a value would be lost.

    As in the API, a key may be in any letter case, `null` means "not set", and an unknown key
    passes only if it is empty.
    """

    def refuse(_place: str, key: str, value: Any, known: Keys) -> None:
        if key.lower() in known:
            raise RequestError(f"the key {excerpt(key)} is given in two spellings")
        if value and key != "Hash":  # a record read from the API has a Hash
            names = ", ".join(one.name for one in known.values())
            raise RequestError(
                f"the key {excerpt(key)} is unknown; the keys are {names}"
            )

    fields: dict[str, Any] = respelled(sent, keys_of(kind), on_unused=refuse)
    return fields


def labelled(body: Body, key: str, form: str) -> tuple[Body, Sent]:
    """Return the body of a file's only block, `key "name" { … }`, and `{"Name": name}`.

    A file of any other shape raises `RequestError` with the text `form`.
    """
    match body.items:
        case (
            Item(value=Body(items=(Item(key=name, value=Body() as block),))) as only,
        ) if only.key == key:
            return block, {"Name": name}
        case _:
            raise RequestError(form)


def read_block(
    block: Body, kind: type[msgspec.Struct], sent: Sent, form: str = ""
) -> Sent:
    """Add the values of an HCL block to `sent`, the JSON of a record of `kind`, and return it.

    The block's keys are the Python names of the record's fields. `form` describes the expected
    file, and is given only for files that Nomad reads too. With `form`, the error for an unknown
    key quotes it, and a key may be repeated, as in Nomad, unless the values differ.
    """
    fields = {
        one.name.removesuffix("_"): one
        for one in fields_of(kind)
        if one.name not in _NOT_IN_FILES and not (one.name == "name" and "Name" in sent)
    }
    for item in block.items:
        where = f"{item.key!r} at {item.place}"
        unsupported = form and f"{where} is not supported; {form}"
        if (field := fields.get(item.key)) is None:
            known = ", ".join(fields)
            raise RequestError(
                unsupported or f"{where} is unknown; the keys are {known}"
            )
        key, value = field.encode_name, item.value
        if key in sent and not form:
            raise RequestError(f"{where} is given twice")
        record = keys_of(kind)[key.lower()].record
        if not (record or item.key == "meta"):
            _set(sent, key, _value(item, field.type, unsupported), item)
        elif not isinstance(value, Body):
            raise RequestError(unsupported or f"{where} is not a block")
        elif record:
            sent[key] = read_block(value, record, sent.get(key, {}), form)
        else:
            meta = sent.setdefault(key, {})
            for one in value.items:
                _set(meta, one.key, _text(one), one)
    return sent


def _set(sent: Sent, key: str, value: object, item: Item) -> None:
    if sent.setdefault(key, value) != value:
        raise RequestError(f"{item.key!r} at {item.place} is given twice")


def _value(item: Item, kind: object, unsupported: str) -> object:
    where = f"{item.key!r} at {item.place}"
    word = item.value.text if isinstance(item.value, Other) else ""
    if item.key in _DURATIONS:
        text = item.value if isinstance(item.value, str) else ""
        try:
            return parse_duration_ns(days_as_hours(text))
        except ValueError:
            raise RequestError(
                f'{where} is not a duration, such as "90s", "5m" or "2d"'
            ) from None
    if bool in types_in(kind):
        if word not in {"true", "false"}:
            raise RequestError(f"{where} is not true or false")
        return word == "true"
    if kind is int:
        if not re.fullmatch("-?[0-9]{1,18}", word):
            raise RequestError(f"{where} is not an integer")
        return int(word)
    if tuple[str, ...] in types_in(kind):
        if not isinstance(item.value, Array):
            raise RequestError(unsupported or f"{where} is not a list")
        return [_text(replace(item, value=one)) for one in item.value.values]
    return _text(item)


def _text(item: Item) -> str:
    if not isinstance(item.value, str):
        raise RequestError(f"{item.key!r} at {item.place} is not a quoted string")
    return item.value
