"""Reads the file of `node register -file`."""

from typing import Any, Final

import msgspec

from nodestate.cli.session import CommandError, Session, failing
from nodestate.errors import TextError
from nodestate.model.decoding import value_at
from nodestate.texts import decode_json

NODES_FILE_BYTES_MAX: Final = 64 << 20
"""Size of a file of nodes; enough for 100,000 machines with their metadata."""


def read_nodes(session: Session, path: str) -> tuple[list[dict[str, Any]], bool]:
    """Return the nodes of a file, and whether it is a list.

    The file has a node, a list of nodes, a request's body, or one node on each line.
    """
    with failing("Error reading nodes"):
        document = _parsed(
            session.read_text(path, bytes_max=NODES_FILE_BYTES_MAX), path
        )
    if isinstance(document, dict):
        wrapped = (value_at(document, "Node"), value_at(document, "Nodes"))
        inner = (one for one in wrapped if isinstance(one, dict | list))
        document = next(inner, document)
    is_list = isinstance(document, list)
    nodes = document if is_list else [document]
    if not nodes or not all(isinstance(node, dict) for node in nodes):
        raise CommandError(
            f"Error reading nodes: {path}: expected the object of a node, or a list of them"
        )
    return nodes, is_list


def _parsed(text: str, path: str) -> Any:
    try:
        return decode_json(text, path)
    except TextError as error:
        try:
            # Objects in a row, as `jq '.[]'` writes them.
            return msgspec.json.Decoder(dict).decode_lines(text)
        except (msgspec.DecodeError, RecursionError):
            raise error from None
