"""What the files that describe a node pool or a namespace share: HCL, or the API's JSON."""

from collections.abc import Callable
from typing import Any, TypeVar

import msgspec

from nodestate.cli.session import CommandError, Session, failing
from nodestate.errors import RequestError, TextError
from nodestate.hcl.parser import TEXT_BYTES_MAX, parse_rules_text
from nodestate.hcl.tree import Body, Item
from nodestate.model.decoding import Keys, keys_of, respelled
from nodestate.texts import decode_json

T = TypeVar("T")


def read_specification(
    session: Session,
    path: str,
    from_json: Callable[[dict[str, Any]], T],
    from_hcl: Callable[[Body], T],
) -> T:
    """Read a file in either form; `-` is standard input."""
    with failing("Failed to read file"):
        text = session.read_text(path, bytes_max=TEXT_BYTES_MAX)
    try:
        if text.lstrip().startswith("{"):
            return from_json(decode_json(text, path))
        return from_hcl(parse_rules_text(text))
    except (RequestError, TextError, msgspec.ValidationError) as error:
        raise CommandError(f"Failed to parse input content: {error}") from error


def known_keys(
    session: Session, sent: dict[str, Any], kind: type[msgspec.Struct]
) -> dict[str, Any]:
    """Read keys as the API does: in any case, and `null` for "not set"; warn of others."""

    def warn(_place: str, key: str, value: Any, _known: Keys) -> None:
        if value and key != "Hash":  # which a record read from the API has
            session.console.error(f"Warning: unknown key {key!r} is ignored")

    fields: dict[str, Any] = respelled(sent, keys_of(kind), on_unused=warn)
    return fields


def text_of(item: Item) -> str:
    if not isinstance(item.value, str):
        raise RequestError(f"{item.key!r} at {item.place} is not a text in quotes")
    return item.value
