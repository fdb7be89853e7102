"""The architecture page and the package's design note name what the code really has."""

import re
from operator import attrgetter
from pathlib import Path
from pkgutil import resolve_name

import pytest

import nodestate
from nodestate.fsm import machine, nodes
from nodestate.model import command as commands

TESTS = Path(__file__).parents[1]
PAGE = (TESTS.parent / "docs/internals/architecture.md").read_text("utf-8")
RULES = {**machine.DECIDE, commands.RegisterNodes: nodes.decide_register}


def rows_under(heading):
    """Return the names in each cell of the table's rows."""
    section = PAGE.partition(f"## {heading}\n")[2].partition("\n## ")[0]
    rows = [line for line in section.splitlines() if line.startswith("| ")][1:]
    return [
        [re.findall("`(.+?)`", cell) for cell in row.split("|")[1:-1]] for row in rows
    ]


def is_defined_in(path, name):
    module = "nodestate." + path.removesuffix(".py").replace("/", ".")
    return attrgetter(name)(resolve_name(module)).__module__ == module


def test_each_step_of_a_drain_names_a_function_of_its_file():
    steps = rows_under("One drain request, through the files")

    assert len(steps) == 13
    for _, [path], [name], _ in steps:
        assert is_defined_in(path, name)


def test_the_design_note_names_only_files_and_functions_that_exist():
    quoted = set(re.findall("`(.+?)`", nodestate.__doc__))
    paths = {one for one in quoted if one.endswith((".py", "/"))}
    path_by_name = dict(re.findall(r"`(\S+)`\s+in\s+`(\S+)`", nodestate.__doc__))

    assert RULES[commands.SetDrain].__name__ in path_by_name
    assert quoted - paths == path_by_name.keys()
    for path in paths:
        assert (TESTS.parent / "nodestate" / path).exists()
    for name, path in path_by_name.items():
        assert is_defined_in(path, name)


@pytest.mark.parametrize("number", range(8))
def test_an_endpoint_has_the_handler_and_the_rule_that_the_page_names(number):
    [request], [handler], command, rule, tests = rows_under("The Nodes API")[number]
    method, path = request.split()
    routes = resolve_name(
        f"nodestate.server.api.endpoints.{handler.split('.')[0]}"
    ).ROUTES

    (route,) = (one for one in routes if one.path == path and method in one.methods)

    assert route.handler is resolve_name(f"nodestate.server.api.endpoints.{handler}")
    assert [RULES[getattr(commands, one)] for one in command] == [
        resolve_name(f"nodestate.fsm.{one}") for one in rule
    ]
    assert len(rule) == (method != "GET")
    assert all((TESTS / one).is_file() for one in tests)
