"""Reads a file's `variable`, `variables` and `locals` blocks, and values given from outside."""

from collections.abc import Container, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

from nodestate.formats.texts import BYTE_ORDER_MARK
from nodestate.languages.hcl.encodings import decode_json, encode_json
from nodestate.languages.hcl.evaluator import Evaluator, check_labels, check_names
from nodestate.languages.hcl.grammar import parse_body, parse_expression, readable
from nodestate.languages.hcl.syntax import (
    Argument,
    Block,
    Body,
    HclError,
    Literal,
    Node,
    Source,
    Span,
    quoted,
    suggestion,
)
from nodestate.languages.hcl.values import (
    ANY,
    NUMBER,
    STRING,
    Budget,
    Type,
    UnsuitableError,
    Value,
    as_bool,
    as_string,
    convert,
    type_of,
)

DECLARATIONS: Final = ("variable", "variables", "locals")


class Inputs(NamedTuple):
    """The values that a file's variables are given from outside the file.

    `flags` override `files`, which override `environment`. With `is_strict`, a file or a flag may
    not set a variable that is not declared.
    """

    environment: Mapping[str, str] = frozendict()
    files: Sequence[Source] = ()
    flags: Mapping[str, str] = frozendict()
    is_strict: bool = False


class _Variable(NamedTuple):
    span: Span
    type: Type | None
    validations: Sequence[Block] = ()


def declare(evaluator: Evaluator, body: Body, inputs: Inputs) -> None:
    """Give the evaluator the variables and locals of a file, all evaluated and checked."""
    variables = _Variables(evaluator)
    for block in body.blocks:
        if block.name in DECLARATIONS:
            check_labels(block, 1 if block.name == "variable" else 0)
        if block.name == "variable":
            variables.declare(block.span, block.labels[0], block.body)
        elif block.name == "variables":
            for one in _arguments(block.body):
                default = {"default": one._replace(name="default")}
                variables.declare(one.span, one.name, Body(default, []))
        elif block.name == "locals":
            # As in Nomad, a later block may define a local again.
            evaluator.locals |= {one.name: one for one in _arguments(block.body)}
    variables.take(inputs)
    variables.finish()
    for name in evaluator.locals:
        evaluator.local(name)


def _arguments(body: Body) -> list[Argument]:
    for block in body.blocks:
        detail = 'Only "name = value" is allowed here.'
        raise HclError(block.span, f"Unexpected {quoted(block.name)} block", detail)
    return list(body.arguments.values())


class _Variables:
    def __init__(self, evaluator: Evaluator) -> None:
        self._evaluator = evaluator
        self._declared: dict[str, _Variable] = {}
        self._values: dict[str, Value] = {}

    def declare(self, span: Span, name: str, body: Body) -> None:
        if name in self._declared:
            detail = f"{quoted(name)} was declared at {self._declared[name].span}."
            raise HclError(span, "Duplicate variable", detail)
        check_names(body, ("type", "default", "description"), ("validation",))
        written = body.arguments.get("type")
        kind = None if written is None else self._evaluator.type(written.value)
        self._declared[name] = _Variable(span, kind, body.blocks)
        if "default" in body.arguments:
            self._assign(name, body.arguments["default"].value)
            kind = kind or type_of(self._values[name])
            self._declared[name] = _Variable(span, kind, body.blocks)

    def take(self, inputs: Inputs) -> None:
        for name, text in inputs.environment.items():
            if name in self._declared:
                self._assign_text(name, Source(f"NOMAD_VAR_{name}", text))
        for source in inputs.files:
            for span, name, node in _assignments(self._evaluator.budget, source):
                if name in self._declared:
                    self._assign(name, node)
                elif inputs.is_strict:
                    raise self._undefined(span, name)
        for name, text in inputs.flags.items():
            if name in self._declared:
                self._assign_text(name, Source(f"-var {name}", text))
            elif inputs.is_strict:
                raise self._undefined("-var", name)

    def _undefined(self, place: Span | str, name: str) -> HclError:
        hint = suggestion(name, self._declared)
        detail = f"The job file declares no variable {quoted(name)}.{hint}"
        return HclError(place, "Undefined variable", detail)

    def _assign_text(self, name: str, source: Source) -> None:
        span = Span(source, 0, len(source.text))
        if self._declared[name].type not in (None, STRING, NUMBER):
            self._assign(name, parse_expression(source))
        elif source.text.encode(errors="replace").decode() != source.text:
            raise HclError(source.name, "Invalid encoding", "The value is not UTF-8.")
        else:
            self._assign(name, Literal(span, source.text))

    def _assign(self, name: str, node: Node) -> None:
        conversion = partial(
            convert, self._evaluator.budget, wanted=self._declared[name].type or ANY
        )
        summary = f"Invalid value for variable {quoted(name)}"
        self._values[name] = self._evaluator.read(node, {}, conversion, summary)

    def finish(self) -> None:
        """Check that each variable has a value, give the values to the evaluator, and validate."""
        evaluator = self._evaluator
        for name, variable in self._declared.items():
            if name not in self._values:
                detail = "A used variable must be set or have a default value."
                raise HclError(variable.span, f"Unset variable {quoted(name)}", detail)
        evaluator.variables = self._values
        for name, variable in self._declared.items():
            for block in variable.validations:
                check_names(block.body, ("condition", "error_message"), ())
                rule = block.body.arguments
                if len(rule) != 2:
                    detail = 'A validation has a "condition" and an "error_message".'
                    raise HclError(block.span, "Missing required argument", detail)
                if not evaluator.read(rule["condition"].value, {}, as_bool):
                    detail = evaluator.read(rule["error_message"].value, {}, as_string)
                    summary = f"Invalid value for variable {quoted(name)}"
                    raise HclError(block.span, summary, detail)


def joined_inputs(
    inputs: Inputs, declared: Container[str]
) -> tuple[str, dict[str, str]]:
    """Return one variable file and flags that give the declared variables the same values.

    A job's source has room for no more. The file may set a name only once, so it lacks the values
    that a later file overrides. Values of other variables are meant for other jobs.
    """
    texts: list[str] = []
    in_files: set[str] = set()
    for source in reversed(inputs.files):
        head, assignments = _assignment_texts(source)
        names = [one for one in assignments if one in declared and one not in in_files]
        texts.insert(0, head + "".join(assignments[name] for name in names) + "\n")
        in_files.update(names)
    environment = {
        name: text for name, text in inputs.environment.items() if name not in in_files
    }
    flags = {**environment, **inputs.flags}
    return "".join(texts), {name: flags[name] for name in flags if name in declared}


def _assignment_texts(source: Source) -> tuple[str, dict[str, str]]:
    """Split a variable file into what precedes its assignments, and each assignment in HCL."""
    source = readable(source)  # the text in which the arguments have their spans
    if _is_json(source.text):
        values = decode_json(Budget(Span(source, 0, 1)), source.text)
        return "", {name: f"{name} = {_literal(values[name])}\n" for name in values}
    arguments = _arguments(parse_body(source))
    starts = [*(one.span.start for one in arguments), len(source.text)]
    return source.text[: starts[0]], {
        one.name: source.text[one.span.start : end]
        for one, end in zip(arguments, starts[1:], strict=True)
    }


def _literal(value: Value) -> str:
    """Write a value in HCL: that is JSON, except that `${` and `%{` would begin a template."""
    return encode_json(value).replace("${", r"\u0024{").replace("%{", r"\u0025{")


def _is_json(text: str) -> bool:
    return text.lstrip().startswith("{")


def _assignments(budget: Budget, source: Source) -> list[Argument]:
    """Read a variable file, in HCL or JSON."""
    text = source.text.removeprefix(BYTE_ORDER_MARK)
    if not _is_json(text):
        return _arguments(parse_body(source))
    span = Span(source, 0, 1)
    try:
        values = decode_json(budget, text)
    except UnsuitableError as error:
        raise HclError(source.name, "Invalid variable file", f"{error}.") from None
    values.pop("//", None)  # a comment
    return [Argument(span, name, Literal(span, one)) for name, one in values.items()]
