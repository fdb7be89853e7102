"""Parsing ids and id prefixes into table keys.

An id is hex text that decodes to 16 bytes, in any case and with hyphens anywhere. The error
texts are Nomad's.
"""

from typing import Final

from nodestate.errors import RequestError
from nodestate.model.node import NodeKey

ID_LENGTH: Final = 36
HYPHENS_MAX: Final = 4
KEY_LENGTH: Final = 32
NODE: Final = "node"
ALLOCATION: Final = "alloc"
EVALUATION: Final = "eval"
_PARTS: Final = ((0, 8), (8, 12), (12, 16), (16, 20), (20, KEY_LENGTH))
_HEX_DIGITS: Final = b"0123456789abcdefABCDEF"


def node_key(text: str) -> NodeKey:
    """Return the key of a node id; `RequestError` if it is malformed."""
    return NodeKey(_id_digits(text, NODE))


def key_of_id(node_id: str) -> NodeKey:
    """Return the key of a stored node id, without checking the id."""
    return NodeKey(node_id.replace("-", "").lower())


def node_key_prefix(text: str) -> str:
    """Return the key prefix for an id prefix; `RequestError` if it is malformed."""
    return _prefix_digits(text, NODE)


def record_id(text: str, what: str) -> str:
    """Return an id in its stored form; `what` names the kind of record in errors."""
    return hyphenated(_id_digits(text, what))


def record_id_prefix(text: str, what: str) -> str:
    """Return an id prefix in its stored form."""
    return hyphenated(_prefix_digits(text, what))


def typed_digits(text: str) -> str | None:
    """Return the hex digits of an id prefix, even an odd number of them; `None` if malformed."""
    digits = text.replace("-", "")
    is_hex = digits.isascii() and not digits.encode().translate(None, _HEX_DIGITS)
    if not is_hex or len(text) > ID_LENGTH or text.count("-") > HYPHENS_MAX:
        return None
    return digits.lower()


def hyphenated(digits: str) -> str:
    """Insert the hyphens of a UUID; too many digits stay as they are, and match no id."""
    if len(digits) > KEY_LENGTH:
        return digits
    parts = [digits[start:end] for start, end in _PARTS if start < len(digits)]
    return "-".join(parts)


def _id_digits(text: str, what: str) -> str:
    if len(text.encode("utf-8", "surrogateescape")) != ID_LENGTH:
        raise _lookup_failed(what, "UUID must be 36 characters")
    return _hex_digits(text, what)


def _prefix_digits(text: str, what: str) -> str:
    length = len(text.encode("utf-8", "surrogateescape"))
    if length > ID_LENGTH:
        raise _lookup_failed(
            what, f"Invalid UUID length. UUID have 36 characters; got {length}"
        )
    return _hex_digits(text, what)


def _hex_digits(text: str, what: str) -> str:
    raw = text.encode("utf-8", "surrogateescape")
    hyphens = raw.count(b"-")
    if hyphens > HYPHENS_MAX:
        raise _lookup_failed(what, f'UUID should have maximum of 4 "-"; got {hyphens}')
    digits = raw.replace(b"-", b"")
    if len(digits) % 2:
        raise _lookup_failed(what, "Input (without hyphens) must be even length")
    if others := digits.translate(None, _HEX_DIGITS):
        shown = _describe_byte(others[0])
        raise _lookup_failed(what, f"Invalid UUID: encoding/hex: invalid byte: {shown}")
    return digits.decode("ascii").lower()


def _lookup_failed(what: str, why: str) -> RequestError:
    return RequestError(f"{what} lookup failed: index error: {why}")


def _describe_byte(byte: int) -> str:
    character = chr(byte)
    shown = f" '{character}'" if character.isprintable() else ""
    return f"U+{byte:04X}{shown}"
