"""Parse a template into a tree."""

from collections.abc import Mapping
from typing import Final

from msgspec import Struct

from nodestate.languages.templating.limits import (
    NESTING_MAX,
    TEMPLATE_BYTES_MAX,
    TOKENS_MAX,
    WORD_CHARACTERS_MAX,
    TemplateError,
)
from nodestate.languages.templating.tokens import Token, number_of, string_of, tokens
from nodestate.languages.templating.values import encoded

_CONSTANTS: Final = {"true": True, "false": False, "nil": None}
_KEYWORDS: Final = frozenset(
    {
        "block",
        "break",
        "continue",
        "define",
        "else",
        "end",
        "if",
        "range",
        "template",
        "with",
    }
)


class Constant(Struct, frozen=True):
    """A literal: a string, a number, a boolean or nil."""

    value: bytes | int | float | None


class Reference(Struct, frozen=True):
    """An operand that is no literal: a `start`, followed by a chain of `fields`, as in `$x.A.B`.

    The start is the dot, a variable, a function or a pipeline in parentheses.
    """

    start: str | Pipeline
    fields: tuple[str, ...]


type Operand = Constant | Reference


class Pipeline(Struct, frozen=True):
    """A chain of commands joined by `|`, each of which passes its result to the next.

    As a node of a `Body`, a pipeline is a whole action, such as `{{ .Name | toUpper }}`.
    """

    line: int
    commands: tuple[tuple[Operand, ...], ...]
    variables: tuple[str, ...]
    is_assignment: bool


class Text(Struct, frozen=True):
    """The literal text between actions."""

    line: int
    content: bytes


class Choice(Struct, frozen=True):
    """A conditional block: an `if` with a branch for each `else if`, or a `with`."""

    keyword: str
    branches: tuple[tuple[Pipeline, Body], ...]
    otherwise: Body


class Range(Struct, frozen=True):
    """A `range` loop; `otherwise` is its `else` part."""

    pipeline: Pipeline
    body: Body
    otherwise: Body


class Jump(Struct, frozen=True):
    """`break` or `continue`."""

    keyword: str


class Inclusion(Struct, frozen=True):
    """A call of a named template: a `template` action, or the call that a `block` implies."""

    line: int
    name: bytes
    pipeline: Pipeline | None


type Body = tuple[Text | Pipeline | Choice | Range | Jump | Inclusion, ...]


class Template(Struct, frozen=True):
    """A parsed template, with the named templates that it defines."""

    bodies: Mapping[bytes, Body]
    """The body of each defined template, by name. The main template has the empty name."""
    first_calls: Mapping[str, int]
    """For each function that is called, the line of its first call."""

    @property
    def functions(self) -> frozenset[str]:
        """The names of the functions that the template calls, whether or not they exist."""
        return frozenset(self.first_calls)


class Scope:
    """The variables of one template, with a stack of values for each name.

    A variable that is declared in a block ends with that block, by a call of `keep`.
    """

    def __init__(self, dot: object) -> None:
        self.values: dict[str, list[object]] = {"$": [dot]}
        self.declared: list[str] = []

    def declare(self, name: str, value: object) -> None:
        self.values.setdefault(name, []).append(value)
        self.declared.append(name)

    def keep(self, count: int) -> None:
        while len(self.declared) > count:
            self.values[self.declared.pop()].pop()


def parse(text: str, *, left: str = "{{", right: str = "}}") -> Template:
    """Parse a template, or raise `TemplateError`; an empty delimiter means the default one."""
    if len(text) > TEMPLATE_BYTES_MAX or len(encoded(text)) > TEMPLATE_BYTES_MAX:
        cause = f"the template has over {TEMPLATE_BYTES_MAX} bytes (TEMPLATE_BYTES_MAX)"
        raise TemplateError(1, cause)
    if max(len(left), len(right)) > WORD_CHARACTERS_MAX:
        cause = f"a delimiter has over {WORD_CHARACTERS_MAX} characters (WORD_CHARACTERS_MAX)"
        raise TemplateError(1, cause)
    found: list[Token] = []
    count = 0
    for token in tokens(text, left or "{{", right or "}}"):
        count += 1 + (token.text.count("\\") if token.kind != "text" else 0)
        if count > TOKENS_MAX:
            cause = f"the template has over {TOKENS_MAX} tokens (TOKENS_MAX)"
            raise TemplateError(token.line, cause)
        found.append(token)
    return _Parser(found).template()


def _unexpected(token: Token, wanted: str) -> TemplateError:
    found = {"string": "a string", "close": "the end of the action"}.get(token.kind)
    return TemplateError(token.line, f"expected {wanted}, found {found or token.text}")


def _is_blank(body: Body) -> bool:
    return all(isinstance(node, Text) and not node.content.strip() for node in body)


class _Parser:
    def __init__(self, found: list[Token]) -> None:
        self._ahead = found[::-1]
        self._bodies: dict[bytes, Body] = {}
        self._filled: set[bytes] = set()
        self._first_calls: dict[str, int] = {}
        self._scope = Scope(None)
        self._nesting = 0
        self._ranges = 0

    def template(self) -> Template:
        body, last = self._body()
        if last.kind != "over":
            raise TemplateError(last.line, f"{last.text} has no block to belong to")
        self._define(b"", body, 1)
        return Template(self._bodies, self._first_calls)

    def _takes(self, kind: str) -> bool:
        if is_next := self._ahead[-1].kind == kind:
            self._ahead.pop()
        return is_next

    def _close(self) -> None:
        if not self._takes("close"):
            raise _unexpected(self._ahead[-1], "the end of the action")

    def _descend(self, token: Token) -> None:
        self._nesting += 1
        if self._nesting > NESTING_MAX:
            cause = f"the template nests over {NESTING_MAX} levels (NESTING_MAX)"
            raise TemplateError(token.line, cause)

    def _body(self) -> tuple[Body, Token]:
        """Parse up to `else`, `end` or the end of the text; return the nodes and that token."""
        nodes: list[Text | Pipeline | Choice | Range | Jump | Inclusion] = []
        while (token := self._ahead.pop()).kind != "over":
            if token.kind == "text":
                if token.text:
                    nodes.append(Text(token.line, encoded(token.text)))
                continue
            if self._ahead[-1].text not in _KEYWORDS:
                nodes.append(self._pipeline("close"))
                continue
            token = self._ahead.pop()
            match token.text:
                case "else" | "end":
                    break
                case "if" | "with" | "range":
                    nodes.append(self._control(token))
                case "break" | "continue":
                    if not self._ranges:
                        raise TemplateError(token.line, f"{token.text} outside a range")
                    self._close()
                    nodes.append(Jump(token.text))
                case "define":
                    if self._nesting:
                        raise TemplateError(token.line, "define inside a block")
                    name = self._name()
                    self._close()
                    self._definition(token, name)
                case _:
                    name = self._name()
                    is_bare = token.text == "template" and self._takes("close")
                    pipeline = None if is_bare else self._pipeline("close")
                    if token.text == "block":
                        self._definition(token, name)
                    nodes.append(Inclusion(token.line, name, pipeline))
        return tuple(nodes), token

    def _end(self, opening: Token, last: Token) -> None:
        if last.kind == "over":
            raise TemplateError(opening.line, f"{opening.text} has no end")
        if last.text != "end":
            raise _unexpected(last, "end")
        self._close()
        self._nesting -= 1

    def _control(self, opening: Token) -> Choice | Range:
        self._descend(opening)
        declared, is_range = len(self._scope.declared), opening.text == "range"
        branches: list[tuple[Pipeline, Body]] = []
        otherwise: Body = ()
        while True:
            pipeline = self._pipeline("close", variables_max=1 + is_range)
            self._ranges += is_range
            body, last = self._body()
            self._ranges -= is_range
            branches.append((pipeline, body))
            if last.text != "else":
                break
            if opening.text != "if" or self._ahead[-1].text != "if":
                self._close()
                otherwise, last = self._body()
                break
            self._ahead.pop()
        self._end(opening, last)
        self._scope.keep(declared)
        if is_range:
            return Range(*branches[0], otherwise)
        return Choice(opening.text, tuple(branches), otherwise)

    def _name(self) -> bytes:
        token = self._ahead.pop()
        if token.kind != "string":
            raise _unexpected(token, "a template's name in quotes")
        if len(token.text) > WORD_CHARACTERS_MAX:
            cause = f"a name has over {WORD_CHARACTERS_MAX} characters (WORD_CHARACTERS_MAX)"
            raise TemplateError(token.line, cause)
        return string_of(token)

    def _definition(self, opening: Token, name: bytes) -> None:
        self._descend(opening)
        outer = self._scope, self._ranges
        self._scope, self._ranges = Scope(None), 0
        body, last = self._body()
        self._end(opening, last)
        self._scope, self._ranges = outer
        self._define(name, body, opening.line)

    def _define(self, name: bytes, body: Body, line: int) -> None:
        if name not in self._filled:
            self._bodies[name] = body
        if not _is_blank(body):
            if name in self._filled:
                shown = name.decode(errors="replace")
                raise TemplateError(line, f"the template {shown!r} is defined twice")
            self._filled.add(name)

    def _pipeline(self, end: str, variables_max: int = 1) -> Pipeline:
        ahead = self._ahead
        line, sign = ahead[-1].line, ""
        variables: list[str] = []
        while ahead[-1].kind == "variable" and ahead[-2].kind in {",", ":=", "="}:
            variables.append(ahead.pop().text)
            self._scope.declare(variables[-1], None)
            if len(variables) > variables_max:
                raise TemplateError(line, "too many variables are declared")
            if (sign := ahead.pop().kind) != ",":
                break
        if sign == ",":
            raise _unexpected(ahead[-1], "a variable and :=")
        commands: list[tuple[Operand, ...]] = []
        while not (commands and self._takes(end)):
            first = ahead[-1]
            operands = [self._operand()]
            if commands and (first.kind == "." or isinstance(operands[0], Constant)):
                raise _unexpected(first, "a function after |")
            while not self._takes("|") and ahead[-1].kind != end:
                if ahead[-1].kind == "close":
                    raise _unexpected(ahead[-1], ")")
                if not ahead[-1].follows_space:
                    raise _unexpected(ahead[-1], "a space")
                operands.append(self._operand())
            commands.append(tuple(operands))
        return Pipeline(line, tuple(commands), tuple(variables), sign == "=")

    def _operand(self) -> Operand:
        token = self._ahead.pop()
        start: str | Pipeline = token.text
        fields: list[str] = []
        match token.kind:
            case "string":
                return Constant(string_of(token))
            case "number" | "character":
                return Constant(number_of(token))
            case "name" if token.text in _CONSTANTS:
                return Constant(_CONSTANTS[token.text])
            case ".":
                return Reference(".", ())
            case "field":
                start, fields = ".", [token.text[1:]]
            case "name" if token.text not in _KEYWORDS:
                self._first_calls.setdefault(token.text, token.line)
            case "variable":
                if not self._scope.values.get(token.text):
                    raise TemplateError(token.line, f"{token.text} is not defined")
            case "(":
                self._descend(token)
                start = self._pipeline(")")
                self._nesting -= 1
            case _:
                raise _unexpected(token, "a value")
        while self._ahead[-1].kind == "field" and not self._ahead[-1].follows_space:
            fields.append(self._ahead.pop().text[1:])
        return Reference(start, tuple(fields))
