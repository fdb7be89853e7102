"""Defines how template functions are declared and called, and the context that they get."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from nodestate.languages.templating.limits import Budget, EvaluationError
from nodestate.languages.templating.records import Dependency, SilenceRule
from nodestate.languages.templating.values import (
    ANY_LIST,
    ANY_MAP,
    STRINGS,
    TAGS,
    Map,
    Slice,
    type_of,
    wrong_type,
)

ANY: Final = "any"
STRING: Final = "string"
INT: Final = "int"


@dataclass(repr=False)
class Context:
    """The inputs of one rendering, and what its functions keep between calls."""

    environment: Mapping[str, str]
    known: Mapping[Dependency, Any]
    execute: Callable[[bytes, object], bytes]
    budget: Budget = field(default_factory=Budget)
    keeping: SilenceRule = SilenceRule.IF_EMPTY
    used: dict[Dependency, object] = field(default_factory=dict)
    """The dependencies that were read so far, each with the value that the template sees."""
    missing: set[Dependency] = field(default_factory=set)
    scratch: dict[bytes, Any] = field(default_factory=dict)
    patterns: dict[bytes, Any] = field(default_factory=dict)


class Function(NamedTuple):
    """A function or method that a template can call.

    `parameters` has the Go type name of each parameter, or `ANY`. `body` gets the `Context` as its
    first argument. `call` charges the budget for one pass over each string argument, and over a
    string result. A body that can do more work, or make a far longer result, must charge the budget
    itself beforehand.
    """

    parameters: tuple[str, ...]
    body: Callable[..., object]
    rest: str = ""
    """The type of any further arguments; empty unless the function is variadic."""

    def call(
        self, context: Context, arguments: Sequence[object], *receiver: object
    ) -> object:
        count = len(self.parameters)
        if len(arguments) < count or (len(arguments) > count and not self.rest):
            wanted = (
                f"{'at least ' * bool(self.rest)}{count} argument{'s' * (count != 1)}"
            )
            raise EvaluationError(f"expected {wanted}, found {len(arguments)}")
        budget, checked = context.budget, []
        for at, argument in enumerate(arguments):
            if isinstance(argument, bytes):
                budget.spend_on_text(len(argument))
            checked.append(
                _as(self.parameters[at] if at < count else self.rest, argument)
            )
        result = self.body(context, *receiver, *checked)
        if isinstance(result, bytes):
            budget.spend_on_text(len(result))
        return result


def _as(wanted: str, argument: object) -> object:
    found = type_of(argument)
    if wanted in (ANY, found) or (wanted, found) == (STRINGS, TAGS):
        return argument
    if argument is None and wanted in {STRINGS, ANY_LIST, ANY_MAP}:
        return Map(wanted) if wanted == ANY_MAP else Slice(wanted)
    raise wrong_type(wanted, argument)
