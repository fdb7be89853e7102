"""Evaluates the templates in a task's `config`, with the names and functions of Nomad's agent."""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Final, override

from nodestate.languages.hcl.evaluator import Evaluator, Names
from nodestate.languages.hcl.functions import FUNCTIONS, Function
from nodestate.languages.hcl.grammar import parse_expression
from nodestate.languages.hcl.syntax import HclError, Name, Source, Span, Step
from nodestate.languages.hcl.values import (
    VALUE_DEPTH_MAX,
    Budget,
    Map,
    Value,
    as_number,
    as_string,
    as_strings,
)

STEPS_MAX: Final = 50_000
"""The budget for one config, whose evaluation blocks the agent's event loop. Parsing one character
costs one step."""

_STEPS_OF_PARSING: Final = 20
_MARKER: Final = "END_OF_THE_TASKS_TEMPLATE"


def _hasindex(collection: Value, key: Value) -> bool:
    if isinstance(collection, list):
        return key in range(len(collection))
    return isinstance(collection, dict) and isinstance(key, str) and key in collection


_AS_IN_FILES: Final = (
    "abs", "coalesce", "concat", "jsondecode", "jsonencode", "length", "lower", "max",
    "min", "reverse", "strlen", "substr", "upper",
)  # fmt: skip
_FUNCTIONS: Final = {
    **{name: FUNCTIONS[name] for name in _AS_IN_FILES},
    "hasindex": Function(_hasindex, (lambda value: value,) * 2),
    "int": Function(math.trunc, (as_number,)),
}


class ConfigEvaluator(Evaluator):
    """Evaluates the templates and expressions in one task's config.

    `template`, `text` and `texts` return `None` if the evaluation fails, or exceeds `STEPS_MAX`.
    """

    def __init__(
        self, variables: Mapping[str, str], environment: Mapping[str, str]
    ) -> None:
        span = Span(Source("config", ""), 0, 0)
        super().__init__(_FUNCTIONS, Budget(span, steps_max=STEPS_MAX))
        self.variables = {}
        self._roots = _nested(variables) | {"env": Map(environment)}

    def template(self, text: str) -> str | None:
        # The added dot keeps a `~}` that ends the text from stripping the heredoc's last line end.
        result = self.text(f"<<{_MARKER}\n{text}.\n{_MARKER}\n")
        return result and result.removesuffix(".\n")

    def text(self, expression: str) -> str | None:
        return self._result(expression, as_string)

    def texts(self, expression: str) -> list[str] | None:
        return self._result(expression, as_strings)

    def _result[T](self, expression: str, conversion: Callable[[Value], T]) -> T | None:
        try:
            self.budget.spend(_STEPS_OF_PARSING + len(expression))
            node = parse_expression(Source("config", expression))
            return self.read(node, {}, conversion)
        except HclError:
            return None

    @override
    def _reference(self, root: Name, steps: Sequence[Step], names: Names) -> Value:
        known = names if root.name in names else self._roots
        if root.name not in known:
            raise HclError(root.span, "Unknown variable", "The task has no such name.")
        return self._follow(known[root.name], steps, names)


def _nested(variables: Mapping[str, str]) -> dict[str, Value]:
    """Turn dotted names into nested objects. As in Nomad, `a.b` hides a variable named `a`."""
    roots: dict[str, Value] = {}
    for name, text in variables.items():
        *path, last = name.split(".", VALUE_DEPTH_MAX)
        level = roots
        for part in path:
            if not isinstance(level.get(part), dict):
                level[part] = {}
            level = level[part]
        level.setdefault(last, text)
    return roots
