"""The syntax tree of HCL 2, and errors that point into its text."""

import difflib
from collections.abc import Iterable
from typing import Any, Final, NamedTuple, override

from msgspec import Struct

from nodestate.errors import TextError

_NAME_CHARACTERS_MAX: Final = 64
_CANDIDATES_MAX: Final = 200


class Source(NamedTuple):
    """A source text, and the name by which error messages refer to it."""

    name: str
    text: str


class Span(NamedTuple):
    """A part of a source; printed as Nomad prints it: `web.hcl:3,5-10`."""

    source: Source
    start: int
    end: int

    @override
    def __str__(self) -> str:
        line, column = self._place(self.start)
        last_line, last_column = self._place(self.end)
        end = last_column if last_line == line else f"{last_line},{last_column}"
        return f"{self.source.name}:{line},{column}-{end}"

    def _place(self, position: int) -> tuple[int, int]:
        text = self.source.text
        return text.count("\n", 0, position) + 1, position - text.rfind(
            "\n", 0, position
        )

    def to(self, last: Span) -> Span:
        return Span(self.source, self.start, last.end)


class HclError(TextError):
    """An error in an HCL file, with its place, a summary and a detail.

    The message is built only when it is asked for: counting lines is slow, and HCL's `try` discards
    errors.
    """

    def __init__(self, place: Span | str, summary: str, detail: str) -> None:
        super().__init__()
        self.place, self.summary, self.detail = place, summary, detail

    @override
    def __str__(self) -> str:
        return f"{self.place}: {self.summary}; {self.detail}"


class LimitError(HclError):
    """A file exceeds a limit on size, depth or work. HCL's `try` and `can` do not catch this."""

    def __init__(self, place: Span | str, detail: str) -> None:
        super().__init__(place, "Limit exceeded", detail)


def quoted(name: str) -> str:
    """Return a name in quotes for an error message, cut short if it is long."""
    more = "..." if len(name) > _NAME_CHARACTERS_MAX else ""
    return f'"{name[:_NAME_CHARACTERS_MAX]}{more}"'


def suggestion(name: str, names: Iterable[str]) -> str:
    """Return ` Did you mean "count"?`, or `""` if no name is near."""
    candidates = [
        one
        for one, _ in zip(names, range(_CANDIDATES_MAX), strict=False)
        if len(one) <= _NAME_CHARACTERS_MAX
    ]
    near = difflib.get_close_matches(name[:_NAME_CHARACTERS_MAX], candidates, 1, 0.7)
    return f' Did you mean "{near[0]}"?' if near else ""


class Node(Struct, frozen=True):
    """An expression."""

    span: Span


class Literal(Node, frozen=True):
    """A number, a text, `true`, `false` or `null`."""

    value: Any


class Name(Node, frozen=True):
    """The first name of a reference: `var`, `local`, a loop variable, or a run-time name."""

    name: str


class Parentheses(Node, frozen=True):
    """An expression in parentheses. The tree keeps them: as a key, `(name)` differs from `name`."""

    inner: Node


class Step(NamedTuple):
    """One step of a traversal: an attribute, an index or a splat.

    `kind` is `.` for `.name` and `.0`, `[` for `[key]`, and `.*` or `[*]` for a splat, which has no
    `key`.
    """

    span: Span
    kind: str
    key: Node | None = None


class Traversal(Node, frozen=True):
    """An expression with attributes, indexes and splats after it."""

    root: Node
    steps: list[Step]


class TupleOf(Node, frozen=True):
    """A tuple expression, such as `[a, b]`."""

    elements: list[Node]


class ObjectOf(Node, frozen=True):
    """An object expression, such as `{ key = value }`."""

    pairs: list[tuple[Node, Node]]


class Call(Node, frozen=True):
    """A function call, `name(a, b)`. With `expands`, the last argument is followed by `...`."""

    name: Name
    arguments: list[Node]
    expands: bool


class Operation(Node, frozen=True):
    """An operator with one or two operands."""

    operator: str
    operands: tuple[Node, ...]


class Conditional(Node, frozen=True):
    """A conditional: the expression `condition ? yes : no`, or a template's `if` directive."""

    condition: Node
    yes: Node
    no: Node


class Loop(NamedTuple):
    """The head of a loop, `for key, value in collection`. `key` is empty if it is not written."""

    key: str
    value: str
    collection: Node


class For(Node, frozen=True):
    """A `for` expression, which makes an object if it has a `key`, and else a tuple.

    `groups` is true if `...` follows the value, which collects the values of each key in a tuple.
    """

    loop: Loop
    key: Node | None
    value: Node
    condition: Node | None = None
    groups: bool = False


class Template(Node, frozen=True):
    """A string template, whose value is its parts joined together."""

    parts: list[Node]


class Repetition(Node, frozen=True):
    """A template's `for` directive, which repeats `body` for each element."""

    loop: Loop
    body: Template


class Argument(NamedTuple):
    """An argument, `name = value`. `span` covers only the name."""

    span: Span
    name: str
    value: Node


class Block(NamedTuple):
    """A block, `name "label" { body }`. `span` covers only the name and the labels."""

    span: Span
    name: str
    labels: list[str]
    body: Body


class Body(NamedTuple):
    """The arguments and blocks inside a file or a block."""

    arguments: dict[str, Argument]
    blocks: list[Block]
