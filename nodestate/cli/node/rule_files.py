"""Files that describe a node rule: HCL, or JSON as the API takes it."""

import re
from pathlib import PurePath
from typing import Any, Final

import msgspec

from nodestate.cli.session import STANDARD_INPUT, Session
from nodestate.cli.specifications import read_specification, text_of
from nodestate.cli.times import days_as_hours
from nodestate.errors import RequestError
from nodestate.hcl.tree import Body, Item, Other
from nodestate.model.decoding import keys_of, value_at
from nodestate.model.fields import fields_of
from nodestate.model.node_rule import NodeRule
from nodestate.model.text import parse_duration_ns

Sent = dict[str, Any]

_FORM: Final = 'expected: node_rule "name" { condition = "disk" … }'
_DURATIONS: Final = frozenset({"deadline", "for", "recover_after", "within"})
_OF_SERVERS: Final = frozenset(
    {"name", "standing", "standing_description", "create_index", "modify_index"}
)


def read_rule(session: Session, path: str) -> tuple[str, Sent]:
    """Return the name and the JSON of the rule in a file; servers validate it.

    The name is that of `-name`, else the one in the file, else the file's own.
    """
    sent: Sent = read_specification(session, path, dict, _rule)
    of_file = "" if path == STANDARD_INPUT else PurePath(path).name.partition(".")[0]
    name = session.args.name or value_at(sent, "Name") or of_file
    if not name or not isinstance(name, str):
        raise session.refuse('The rule has no name: give -name, or "Name" in the file')
    return name, {key: one for key, one in sent.items() if key.lower() != "name"}


def _rule(body: Body) -> Sent:
    match body.items:
        case (
            Item(
                key="node_rule",
                value=Body(items=(Item(key=name, value=Body() as block),)),
            ),
        ):
            return {"Name": name, **_block(block, NodeRule)}
        case _:
            raise RequestError(_FORM)


def _block(block: Body, kind: type[msgspec.Struct]) -> Sent:
    """Read a record's fields under the names that they have in Python."""
    fields = {
        one.name.removesuffix("_"): one
        for one in fields_of(kind)
        if one.name not in _OF_SERVERS
    }
    sent: Sent = {}
    for item in block.items:
        where = f"{item.key!r} at {item.place}"
        if (field := fields.get(item.key)) is None:
            raise RequestError(f"{where} is unknown; the keys are {', '.join(fields)}")
        key = field.encode_name
        if key in sent:
            raise RequestError(f"{where} is given twice")
        text = item.value.text if isinstance(item.value, Other) else ""
        if record := keys_of(kind)[key.lower()].record:
            if not isinstance(item.value, Body):
                raise RequestError(f"{where} is not a block")
            sent[key] = _block(item.value, record)
        elif item.key in _DURATIONS:
            sent[key] = _duration_ns(item)
        elif field.type is bool:
            if text not in {"true", "false"}:
                raise RequestError(f"{where} is not true or false")
            sent[key] = text == "true"
        elif field.type is int:
            if not re.fullmatch("-?[0-9]{1,18}", text):
                raise RequestError(f"{where} is not a whole number")
            sent[key] = int(text)
        else:
            sent[key] = text_of(item)
    return sent


def _duration_ns(item: Item) -> int:
    text = item.value if isinstance(item.value, str) else ""
    try:
        return parse_duration_ns(days_as_hours(text))
    except ValueError:
        raise RequestError(
            f'{item.key!r} at {item.place} is not a duration, such as "90s", "5m" or "2d"'
        ) from None
