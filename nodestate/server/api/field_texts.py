"""Reads the docstrings below struct fields, to describe those fields in the OpenAPI document.

Python discards such docstrings, so they cost nothing until this module parses the source.
"""

import ast
import inspect
import sys
from functools import cache
from itertools import pairwise
from typing import Final

from nodestate.model.node import DrainStrategy, Node
from nodestate.wire.nodes import (
    DrainSent,
    DrainSpec,
    EligibilitySent,
    NodeSent,
    NodeStub,
    NodeUpdated,
    NodeWritten,
)

_PUBLISHED_MODULES: Final = (Node.__module__, NodeSent.__module__)
"""The modules whose fields' docstrings are written for the API's users."""
_BORROWS_FROM: Final[dict[type, type]] = {
    NodeStub: Node,
    NodeSent: Node,
    NodeWritten: NodeUpdated,
    DrainSpec: DrainStrategy,
    EligibilitySent: DrainSent,
}
"""Maps a record to another record from which its undocumented fields take their descriptions."""


def field_texts(record: type) -> dict[str, str]:
    """Return the descriptions of a record's fields, by the fields' Python names.

    Descriptions from base classes and from `_BORROWS_FROM` are included.
    """
    texts: dict[str, str] = {}
    for cls in reversed(record.__mro__):
        if cls in _BORROWS_FROM:
            texts |= field_texts(_BORROWS_FROM[cls])
        if cls.__module__ in _PUBLISHED_MODULES:
            texts |= _texts_by_class(cls.__module__).get(cls.__name__, {})
    return texts


@cache
def _texts_by_class(module_name: str) -> dict[str, dict[str, str]]:
    try:
        tree = ast.parse(inspect.getsource(sys.modules[module_name]))
    except OSError:  # installed without sources: the document is valid without texts
        return {}
    return {
        one.name: _texts_in(one) for one in tree.body if isinstance(one, ast.ClassDef)
    }


def _texts_in(definition: ast.ClassDef) -> dict[str, str]:
    texts = {}
    for pair in pairwise(definition.body):
        match pair:
            case ast.AnnAssign(ast.Name(name)), ast.Expr(ast.Constant(str(text))):
                texts[name] = " ".join(text.split())
            case _:
                pass
    return texts
