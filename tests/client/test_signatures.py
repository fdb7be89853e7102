"""Tests that the reference shows the client's signatures, and that `*names` refuses a list."""

import inspect
import math
import re
from operator import attrgetter

import pytest

from nodestate.client import Client, Query, SyncClient
from nodestate.model.text import Timestamp
from scripts.reference import DOCS

DEFAULTS = {"Query": Query, "Timestamp": Timestamp, "inf": math.inf}
METHODS = {
    f"{name}.{word}": inspect.signature(method)
    for name, part in vars(Client()).items()
    for word, method in inspect.getmembers(part, inspect.ismethod)
    if not (name.startswith("_") or word.startswith("_"))
}
VARIADIC = [
    name
    for name, signature in METHODS.items()
    for one in signature.parameters.values()
    if one.kind is one.VAR_POSITIONAL
]


def shape(signature):
    return [(x.name, x.kind, x.default) for x in signature.parameters.values()]


def test_the_reference_has_the_signature_of_each_method():
    page = (DOCS / "reference/python-api.md").read_text(encoding="utf-8")
    rows = re.findall(
        r"(?m)^\| `(\w+\.\w+)\((.*?)\)` \|", page.split("## All methods")[1]
    )

    printed = {
        name: shape(inspect.signature(eval(f"lambda {takes}: 0", DEFAULTS)))
        for name, takes in rows
    }

    assert printed == {name: shape(one) for name, one in METHODS.items()}


@pytest.mark.parametrize("given", [["a"], ("a",), []])
@pytest.mark.parametrize("name", VARIADIC)
def test_a_list_in_place_of_several_arguments_is_a_type_error(name, given):
    kinds = [one.kind for one in METHODS[name].parameters.values()]
    before = [1] * kinds.index(inspect.Parameter.VAR_POSITIONAL)

    with (
        SyncClient("http://127.0.0.1:0") as client,
        pytest.raises(TypeError, match=r"not a (list|tuple); write \*"),
    ):
        attrgetter(name)(client)(*before, given)
