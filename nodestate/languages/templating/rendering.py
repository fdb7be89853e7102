"""Evaluate a template's tree."""

from collections.abc import Container, Iterable, Mapping, Sequence
from typing import Any, Final, Literal

from nodestate.languages.templating.calls import Context
from nodestate.languages.templating.functions import LIBRARY
from nodestate.languages.templating.limits import (
    Budget,
    EvaluationError,
    LimitError,
    TemplateError,
    check_size,
)
from nodestate.languages.templating.objects import (
    METHODS,
    OBJECT_FUNCTIONS,
    sorted_pairs,
)
from nodestate.languages.templating.printing import shown
from nodestate.languages.templating.records import Dependency, Rendering, SilenceRule
from nodestate.languages.templating.sprig import SPRIG
from nodestate.languages.templating.syntax import (
    Body,
    Choice,
    Constant,
    Inclusion,
    Jump,
    Operand,
    Pipeline,
    Range,
    Scope,
    Template,
    Text,
)
from nodestate.languages.templating.values import (
    Channel,
    Map,
    Record,
    Slice,
    decoded,
    encoded,
    type_of,
    wrong_type,
)

_FUNCTIONS: Final = {**LIBRARY, **OBJECT_FUNCTIONS, **SPRIG}
FUNCTIONS: Final = frozenset({*_FUNCTIONS, "and", "or"})
_MissingKey = Literal["zero", "error", "no value"]
"""What `.key` gives for a key that a map lacks."""


def render(
    template: Template,
    *,
    environment: Mapping[str, str],
    known: Mapping[Dependency, object],
    is_missing_key_an_error: bool = False,
    keeping: SilenceRule = SilenceRule.IF_EMPTY,
) -> Rendering:
    """Render the template with the data in `known`, or raise `TemplateError`.

    The result lists the dependencies that are still missing. Once one is missing, an error only
    ends the pass and is not raised, unless a limit was exceeded. The missing data may be its cause:
    the first instance of a service, say, is out of range until the service is known.
    """
    check_calls(template, FUNCTIONS)
    missing_key: _MissingKey = "error" if is_missing_key_an_error else "zero"
    renderer = _Renderer(template, environment, known, missing_key, Budget())
    context = renderer.context
    context.keeping = keeping
    text = renderer.run(None)
    missing = frozenset(context.missing)
    return Rendering("" if missing else decoded(text), frozenset(context.used), missing)


def render_value(template: Template, dot: object, steps_max: int) -> bytes:
    """Render the template on the value `dot`, with Go's default options.

    Raises `TemplateError` if that fails.
    """
    return _Renderer(template, {}, {}, "no value", Budget(steps_max)).run(dot)


def check_calls(template: Template, functions: Container[str]) -> None:
    for name, line in template.first_calls.items():
        if name not in functions:
            raise TemplateError(line, f"there is no function {name}")


class _Renderer:
    def __init__(
        self,
        template: Template,
        environment: Mapping[str, str],
        known: Mapping[Dependency, object],
        missing_key: _MissingKey,
        budget: Budget,
    ) -> None:
        self.context = Context(environment, known, self._execute, budget)
        self.line = 1
        self._budget = self.context.budget
        self._bodies = template.bodies
        self._missing_key = missing_key
        self._scope = Scope(None)
        self._output = bytearray()

    def run(self, dot: object) -> bytes:
        text, cause = b"", ""
        try:
            text = self._execute(b"", dot)
        except LimitError as error:
            cause = str(error)
        except EvaluationError as error:
            cause = "" if self.context.missing else str(error)
        # Raise outside the `except` blocks, so that the error is not chained to an exception that
        # holds a value, which may be a secret.
        if cause:
            raise TemplateError(self.line, cause)
        return text

    def _execute(self, name: bytes, dot: object) -> bytes:
        outer, self._output = self._output, bytearray()
        self._include(name, dot)
        text, self._output = bytes(self._output), outer
        return text

    def _include(self, name: bytes, dot: object) -> None:
        if name not in self._bodies:
            raise EvaluationError("no template of that name is defined")
        self._budget.spend(2)
        outer, line = self._scope, self.line
        self._scope = Scope(dot)
        self._walk(self._bodies[name], dot)
        self._scope, self.line = outer, line

    def _write(self, text: bytes) -> None:
        check_size(len(self._output) + len(text))
        self._budget.spend_on_text(len(text))
        self._output += text

    def _walk(self, body: Body, dot: object) -> str:
        """Evaluate a body's nodes; return "break" or "continue" if that ended the body, else ""."""
        with self._budget:
            for node in body:
                jump = ""
                match node:
                    case Text():
                        self.line = node.line
                        self._write(node.content)
                    case Pipeline():
                        value = self._pipeline(node, dot)
                        if not node.variables:
                            self._write(shown(self._budget, value))
                    case Choice() | Range():
                        declared = len(self._scope.declared)
                        if isinstance(node, Choice):
                            jump = self._choose(node, dot)
                        else:
                            jump = self._range(node, dot)
                        self._scope.keep(declared)
                    case Jump():
                        jump = node.keyword
                    case Inclusion():
                        value = node.pipeline and self._pipeline(node.pipeline, dot)
                        self.line = node.line
                        self._include(node.name, value)
                if jump:
                    return jump
        return ""

    def _choose(self, node: Choice, dot: object) -> str:
        for pipeline, body in node.branches:
            if value := self._pipeline(pipeline, dot):
                return self._walk(body, value if node.keyword == "with" else dot)
        return self._walk(node.otherwise, dot)

    def _range(self, node: Range, dot: object) -> str:
        value = self._pipeline(node.pipeline, dot)
        pairs: Iterable[tuple[object, object]]
        if isinstance(value, Map):
            pairs = sorted_pairs(self.context, value)
        elif isinstance(value, Channel):
            pairs = enumerate(value.numbers)
        elif value is None or isinstance(value, Slice):
            pairs = enumerate(value or ())
        else:
            raise wrong_type("a list or a map to range over", value)
        names, declared = node.pipeline.variables, len(self._scope.declared)
        is_empty = True
        for key, element in pairs:
            self._budget.spend(2)
            is_empty = False
            for name, one in zip(names[::-1], (element, key), strict=False):
                self._values_of(name)[-1] = one
            jump = self._walk(node.body, element)
            self._scope.keep(declared)
            if jump == "break":
                break
        # As in Go, a `break` in the `else` ends this range, and a `continue` the outer one.
        jump = self._walk(node.otherwise, dot) if is_empty else ""
        return jump if jump == "continue" else ""

    def _values_of(self, name: str) -> list[object]:
        if not (values := self._scope.values.get(name)):
            raise EvaluationError(f"{name} is not defined")
        return values

    def _pipeline(self, pipeline: Pipeline, dot: object) -> object:
        piped: tuple[object, ...] = ()
        with self._budget:
            for first, *operands in pipeline.commands:
                self.line = pipeline.line
                if isinstance(first, Constant) and first.value is None:
                    raise EvaluationError("nil is not a command")
                piped = (self._operand(first, dot, operands, piped),)
        (value,) = piped
        for name in pipeline.variables:
            if pipeline.is_assignment:
                self._values_of(name)[-1] = value
            else:
                self._scope.declare(name, value)
        return value

    def _operand(
        self,
        operand: Operand,
        dot: object,
        operands: Sequence[Operand] = (),
        piped: Sequence[object] = (),
    ) -> object:
        """Evaluate an operand, with `operands` and then `piped` as its arguments.

        The arguments go to the last name in a chain such as `.A.B`. If there are any, that name
        must be a function or a method.
        """
        self._budget.spend(2 + len(operands))
        start, fields = (
            ("", ())
            if isinstance(operand, Constant)
            else (operand.start, operand.fields)
        )
        value: object
        if isinstance(start, str) and start in FUNCTIONS:
            if not fields:
                return self._call(start, dot, operands, piped)
            value = self._call(start, dot, (), ())
        elif not fields and (operands or piped):
            raise EvaluationError("only a function or a method takes arguments")
        elif isinstance(operand, Constant):
            return operand.value
        elif isinstance(start, Pipeline):
            value = self._pipeline(start, dot)
        else:
            value = dot if start == "." else self._values_of(start)[-1]
        if fields and value is None and self._missing_key != "error":
            return None
        for name in fields[:-1]:
            value = self._member(value, name, [])
        if fields:
            arguments = [self._operand(one, dot) for one in operands]
            value = self._member(value, fields[-1], [*arguments, *piped])
        return value

    def _call(
        self,
        name: str,
        dot: object,
        operands: Sequence[Operand],
        piped: Sequence[object],
    ) -> object:
        is_lazy = name not in _FUNCTIONS
        arguments = []
        for operand in operands:
            arguments.append(self._operand(operand, dot))
            if is_lazy and bool(arguments[-1]) == (name == "or"):
                return arguments[-1]
        arguments += piped
        if is_lazy:
            if not arguments:
                raise EvaluationError(f"{name}: expected at least 1 argument, found 0")
            return arguments[-1]
        try:
            return _FUNCTIONS[name].call(self.context, arguments)
        except EvaluationError as error:
            raise EvaluationError(f"{name}: {error}") from None

    def _member(self, value: Any, name: str, arguments: Sequence[object]) -> object:
        self._budget.spend(1)
        type_name = type_of(value)
        if method := METHODS.get(type_name, {}).get(name):
            try:
                return method.call(self.context, arguments, value)
            except EvaluationError as error:
                raise EvaluationError(f".{name}: {error}") from None
        if isinstance(value, Map):
            key = encoded(name)
            if key not in value and self._missing_key == "error":
                raise EvaluationError(f"the map has no key {name}")
            found = value.get(key, value.zero if self._missing_key == "zero" else None)
        elif not isinstance(value, Record) or (found := value.field(name)) is None:
            raise EvaluationError(f"{type_name} has no field or method {name}")
        if arguments:
            raise EvaluationError(f".{name} takes no arguments")
        return found
