"""Parses HCL 2 into the syntax tree of `syntax`, with the grammar of the python-hcl2 library.

The library's own parser takes 4 s to compile, so the library caches it as a pickle. Nearly all of
that time goes into the grammar's optional line ends. Here `scanner` decides what each line end
means, so the grammar compiles without them in 0.2 s, and nothing is cached on disk.
"""

import re
from collections.abc import Iterator
from functools import cache
from importlib.resources import files
from typing import Any, Final, NamedTuple, override

from lark import Lark, Token, Tree
from lark.exceptions import LarkError, UnexpectedToken
from lark.lexer import Lexer
from msgspec.structs import replace

from nodestate.formats.texts import BYTE_ORDER_MARK, FILE_BYTES_MAX
from nodestate.languages.hcl.scanner import NESTING_MAX, Mode, Scanner
from nodestate.languages.hcl.syntax import (
    Argument,
    Block,
    Body,
    Call,
    Conditional,
    For,
    HclError,
    LimitError,
    Literal,
    Loop,
    Name,
    Node,
    ObjectOf,
    Operation,
    Parentheses,
    Repetition,
    Source,
    Span,
    Step,
    Template,
    Traversal,
    TupleOf,
    quoted,
)
from nodestate.languages.hcl.values import UnsuitableError, normalized, parse_number

_CLASH: Final = (
    "The module hcl2 is not that of python-hcl2. Another package, such as Checkov's "
    "bc-python-hcl2, has replaced it. Install nodestate into an environment of its own."
)
# The library's grammar accepts `a = 1 b = 2`, which HCL refuses.
_CORRECTIONS: Final = """
%declare _NL
%override body: _NL? ((attribute | block) _NL)* (attribute | block)?
%override object: LBRACE (object_elem COMMA)* object_elem? RBRACE
"""
_CONSTANTS: Final = {"true": True, "false": False, "null": None}
_ESCAPE: Final = re.compile(r"\$\$\{|%%\{|\\(?:u[0-9a-fA-F]{4}|U[0-9a-fA-F]{8}|.)")
_ESCAPED: Final = {
    "$${": "${", "%%{": "%{", r"\n": "\n", r"\r": "\r", r"\t": "\t", r"\"": '"', r"\\": "\\",
}  # fmt: skip
_FOR_THE_TASK: Final = " To pass ${ or %{ on to the task, write $${ or %%{."
_SHOWN: Final = {"": "the end", "\n": "the end of the line", '"': "a quote"}
_OTHER_QUOTES: Final = "'\u2018\u2019\u201c\u201d"
_CLOSER: Final = {"(": ")", "[": "]"}


def parse_body(source: Source) -> Body:
    """Parse a file; raises `HclError`."""
    body: Body = _parse(source, "body", Mode.BODY)
    return body


def parse_expression(source: Source) -> Node:
    """Parse one expression; raises `HclError`."""
    node: Node = _parse(source, "expression", Mode.BRACKETS)
    return node


class _NoLexer(Lexer):
    """An empty lexer, so that lark does not compile the terminals; `Scanner` makes the tokens."""

    def __init__(self, _: object) -> None:
        pass

    @override
    def lex(self, *_: Any) -> Iterator[Token]:
        return iter(())


@cache
def _parser() -> Lark:
    try:
        grammar = files("hcl2").joinpath("hcl2.lark").read_text("utf-8")
        return Lark(
            grammar.replace("new_line_or_comment?", "") + _CORRECTIONS,
            parser="lalr",
            lexer=_NoLexer,
            start=["body", "expression"],
        )
    except (ImportError, FileNotFoundError, LarkError) as error:
        raise HclError("hcl2", "Wrong Python package", _CLASH) from error


def _parse(source: Source, start: str, mode: Mode) -> Any:
    source = readable(source)
    scanner = Scanner(source, mode)
    parsing = _parser().parse_interactive("", start)
    tree: Any = None
    try:
        for token in scanner.tokens():
            tree = parsing.feed_token(token)
    except UnexpectedToken as error:
        raise _syntax_error(scanner, error.token, error.expected) from None
    return _Builder(scanner).build(tree)


def readable(source: Source) -> Source:
    """Return the source without byte-order mark, and with the line ends of Unix."""
    text = source.text.removeprefix(BYTE_ORDER_MARK).replace("\r\n", "\n")
    if "\n" not in text:
        text = text.replace("\r", "\n")  # or a comment would run to the end of the file
    if len(text) > FILE_BYTES_MAX:
        raise LimitError(source.name, f"The file has over {FILE_BYTES_MAX} characters.")
    source = Source(source.name, text)
    if found := re.search("[\ud800-\udfff]", text):
        span = Span(source, *found.span())
        raise HclError(span, "Invalid encoding", "This is not UTF-8.")
    return source


def _syntax_error(scanner: Scanner, token: Token, expected: set[str]) -> HclError:
    span, (mode, opener) = scanner.span(token), scanner.open[-1]
    in_text = any(one.mode in {Mode.QUOTES, Mode.HEREDOC} for one in scanner.open)
    hint = _FOR_THE_TASK if in_text else ""
    closer = _CLOSER.get(opener, "}")
    if token.type == "$END" and opener:
        detail = f'The file ends before the "{closer}" for this "{opener}".{hint}'
        return HclError(scanner.span(opener), "Unclosed block or bracket", detail)
    if opener.type == "INTERP_START" and "RBRACE" in expected:
        return HclError(
            span,
            "Extra characters after interpolation expression",
            "Expected a closing brace to end the interpolation expression, but found "
            f"extra characters.{hint}",
        )
    if token.type == "other":
        detail = f"The character {token.value!r} is not used in HCL."
        if token in _OTHER_QUOTES:
            detail += ' A string stands in plain double quotes (").'
        return HclError(span, "Invalid character", detail + hint)
    if span.source.text.startswith("<<", span.start):
        detail = (
            "A heredoc opens with << or <<- and one word, such as <<EOT. Nothing may follow "
            "the word on its line, not even a space."
        )
        return HclError(span, "Invalid heredoc", detail)
    found = _SHOWN.get(token) or quoted(token.strip())
    if "LSQB" in expected and "NAME" in expected:
        detail = f"Expected the start of an expression, but found {found}.{hint}"
        return HclError(span, "Invalid expression", detail)
    if mode is Mode.BODY and "NAME" in expected and "LBRACE" not in expected:
        if token.type == "DBLQUOTE":
            detail = "Argument names must not be quoted."
            return HclError(span, "Invalid argument name", detail)
        detail = f"Expected the name of an argument or a block, but found {found}."
        return HclError(span, "Argument or block definition required", detail)
    if mode is Mode.BODY:
        wanted = '"=" or "{"' if "NAME" in expected else "a new line"
        if token.type == "DOT":
            hint = ' For a name with dots, write a map: meta = { "a.b" = 1 }.'
    elif "ENDIF" in expected and opener.type == "DIRECTIVE_START":
        wanted = "if, else, endif, for or endfor"
    else:
        wanted = f'a separator or "{closer}"'
    return HclError(
        span, "Invalid syntax", f"Expected {wanted}, but found {found}.{hint}"
    )


class _Text(NamedTuple):
    """Literal text in a template, between its `${…}` and `%{…}` sequences; at most one line."""

    span: Span
    text: str


class _Sequence(NamedTuple):
    """An interpolation `${…}` or a directive `%{word …}` in a template.

    `word` is empty for an interpolation. `strips_before` and `strips_after` say on which sides it
    has a `~`, which removes white space.
    """

    span: Span
    word: str
    content: Any
    strips_before: bool
    strips_after: bool


class _Builder:
    """Turns lark's parse tree into the tree of `syntax`. The method `_x` builds the rule `x`."""

    def __init__(self, scanner: Scanner) -> None:
        self._scanner = scanner

    def build(self, root: Tree[Token]) -> Any:
        """Build from the leaves up, without recursion: `1 + 1 + …` is a deep tree."""
        trees = [root]
        for tree in trees:
            trees += [one for one in tree.children if isinstance(one, Tree)]
        built: dict[int, Any] = {}
        for tree in reversed(trees):
            parts = [built.pop(id(one), one) for one in tree.children]
            if rule := getattr(self, f"_{tree.data}", None):
                built[id(tree)] = rule(*parts)
            else:
                built[id(tree)] = parts[0] if len(parts) == 1 else parts
        return built[id(root)]

    def _span(self, first: Any, last: Any = None) -> Span:
        span = self._scanner.span(first) if isinstance(first, Token) else first.span
        return span if last is None else span.to(self._span(last))

    # Bodies

    def _body(self, *items: Argument | Block) -> Body:
        body = Body({}, [])
        for item in items:
            if isinstance(item, Block):
                body.blocks.append(item)
            elif (first := body.arguments.setdefault(item.name, item)) is not item:
                raise HclError(
                    item.span,
                    "Attribute redefined",
                    f"The argument {quoted(item.name)} was already set at {first.span}.",
                )
        return body

    def _attribute(self, name: Name, _: Token, value: Node) -> Argument:
        return Argument(name.span, name.name, value)

    def _block(self, name: Name, *rest: Any) -> Block:
        *labels, _, body, _ = rest
        for label in labels:
            if not isinstance(label, Name | Literal):
                detail = "A label is plain text: it cannot hold ${ or %{."
                raise HclError(label.span, "Invalid block label", detail)
        texts = [one.name if isinstance(one, Name) else one.value for one in labels]
        span = self._span(name, labels[-1] if labels else name)
        return Block(span, name.name, texts, body)

    # Expressions

    def _identifier(self, token: Token) -> Name:
        return Name(self._span(token), token.value)

    def _float_lit(self, token: Token) -> Literal:
        try:
            return Literal(self._span(token), parse_number(token))
        except UnsuitableError as error:
            raise HclError(self._span(token), "Invalid number", f"{error}.") from None

    _int_lit = _float_lit

    def _expr_term(self, node: Any, *rest: Any) -> Any:
        if rest:
            return Parentheses(self._span(node, rest[1]), rest[0])
        if isinstance(node, Name) and node.name in _CONSTANTS:
            return Literal(node.span, _CONSTANTS[node.name])
        return node

    def _conditional(self, *parts: Any) -> Conditional:
        condition, _, yes, _, no = parts
        return Conditional(self._span(condition, no), condition, yes, no)

    def _unary_op(self, operator: Token, operand: Node) -> Operation:
        return Operation(self._span(operator, operand), operator.value, (operand,))

    def _binary_op(self, left: Node, term: list[Any]) -> Operation:
        operator, right = term
        return Operation(self._span(left, right), operator.value, (left, right))

    def _tuple(self, *parts: Any) -> TupleOf:
        return TupleOf(self._span(parts[0], parts[-1]), _nodes(parts))

    def _object(self, *parts: Any) -> ObjectOf:
        pairs = [one for one in parts if not isinstance(one, Token)]
        return ObjectOf(self._span(parts[0], parts[-1]), pairs)

    def _object_elem(self, key: Any, _: Token, value: Node) -> tuple[Node, Node]:
        if isinstance(key, Token):
            key = self._identifier(key)
        if isinstance(key, Traversal) and isinstance(key.root, Name):
            detail = "Put a reference in parentheses, and a name with dots in quotes."
            raise HclError(key.span, "Ambiguous attribute key", detail)
        if isinstance(key, Name) or (isinstance(key, Literal) and key.value is None):
            key = Literal(key.span, key.span.source.text[key.span.start : key.span.end])
        return key, value

    def _arguments(self, *parts: Any) -> tuple[Any, ...]:
        return parts

    def _function_call(self, name: Name, *rest: Any) -> Call:
        parts: Any = rest[1] if len(rest) == 3 else ()
        expands = bool(parts) and isinstance(parts[-1], Token) and parts[-1] == "..."
        return Call(self._span(name, rest[-1]), name, _nodes(parts), expands)

    def _get_attr(self, dot: Token, name: Name) -> list[Step]:
        return [Step(self._span(dot, name), ".", Literal(name.span, name.name))]

    def _short_index(self, dot: Token, number: Token) -> list[Step]:
        return [Step(self._span(dot, number), ".", self._float_lit(number))]

    def _braces_index(self, opener: Token, key: Node, closer: Token) -> list[Step]:
        return [Step(self._span(opener, closer), "[", key)]

    def _attr_splat(self, splat: Token, *steps: list[Step]) -> list[Step]:
        kind = ".*" if splat.type == "ATTR_SPLAT" else "[*]"
        return [Step(self._span(splat), kind), *(one[0] for one in steps)]

    def _index_expr_term(self, root: Node, steps: list[Step]) -> Traversal:
        span = self._span(root, steps[-1])
        if isinstance(root, Traversal):
            root.steps.extend(steps)
            return replace(root, span=span)
        return Traversal(span, root, steps)

    _full_splat = _attr_splat
    _get_attr_expr_term = _index_expr_term
    _attr_splat_expr_term = _full_splat_expr_term = _index_expr_term

    def _for_intro(self, *parts: Any) -> Loop:
        *names, collection = _nodes(parts)
        key, value = ["", *(name.name for name in names)][-2:]
        return Loop(key, value, collection)

    def _for_cond(self, _: Token, condition: Node) -> Node:
        return condition

    def _for_tuple_expr(self, *parts: Any) -> For:
        return For(self._span(parts[0], parts[-1]), parts[1], None, *_nodes(parts))

    def _for_object_expr(self, *parts: Any) -> For:
        groups = any(isinstance(one, Token) and one == "..." for one in parts)
        key, value, *condition = _nodes(parts)
        span = self._span(parts[0], parts[-1])
        return For(
            span, parts[1], key, value, condition[0] if condition else None, groups
        )

    # Templates

    def _interpolation(self, opener: Token, *rest: Any) -> _Sequence:
        *inside, closer = rest
        word = inside[0].value if opener.type == "DIRECTIVE_START" else ""
        content = self._for_intro(*inside) if word == "for" else inside[-1]
        span = self._span(opener, closer)
        return _Sequence(span, word, content, "~" in opener, "~" in closer)

    _template_if_start = _template_else = _template_endif = _interpolation
    _template_for_start = _template_endfor = _interpolation

    def _string(self, opener: Token, *rest: Any) -> Node:
        *inside, closer = rest
        span = self._span(opener, closer)
        pieces: list[Any] = [
            _unescaped(self._span(one), one, is_quoted=opener == '"')
            if isinstance(one, Token)
            else one
            for one in inside
        ]
        _strip(pieces)
        if opener.startswith("<<-"):
            _unindent(pieces)
        if all(isinstance(one, _Text) for one in pieces):
            return Literal(span, normalized("".join(one.text for one in pieces), span))
        if len(pieces) == 1 and not pieces[0].word:
            return Parentheses(span, pieces[0].content)  # "${list}" stays a list
        return _template(span, iter(pieces), None, 0)[0]


def _nodes(parts: tuple[Any, ...]) -> list[Any]:
    return [one for one in parts if isinstance(one, Node)]


def _unescaped(span: Span, text: str, *, is_quoted: bool) -> _Text:
    def meaning(found: re.Match[str]) -> str:
        escape = found[0]
        if escape in _ESCAPED:
            return _ESCAPED[escape]
        code = int(digits, 16) if (digits := escape[2:]) else -1
        if 0 <= code < 0xD800 or 0xDFFF < code <= 0x10FFFF:
            return chr(code)
        raise HclError(
            Span(span.source, span.start + found.start(), span.start + found.end()),
            "Invalid escape sequence",
            f"{escape} is none. Write a backslash as \\\\.",
        )

    if is_quoted:
        return _Text(span, _ESCAPE.sub(meaning, str(text)))
    return _Text(span, text.replace("$${", "${").replace("%%{", "%{"))


def _strip(pieces: list[Any]) -> None:
    """Remove the white space beside each `~`; as in Nomad, from one line only."""
    for at in range(1, len(pieces)):
        before, after = pieces[at - 1], pieces[at]
        if isinstance(before, _Text):
            if isinstance(after, _Sequence) and after.strips_before:
                pieces[at - 1] = _Text(before.span, before.text.rstrip())
        elif isinstance(after, _Text) and before.strips_after:
            pieces[at] = _Text(after.span, after.text.lstrip())


def _unindent(pieces: list[Any]) -> None:
    """Remove the common indentation of a heredoc's lines; blank lines neither count nor change."""
    indents: dict[int, int] = {}
    starts_line = True
    for at, piece in enumerate(pieces):
        text = piece.text if isinstance(piece, _Text) else ""
        ends_line = text.endswith("\n")
        if starts_line and not (ends_line and text.isspace()):
            indents[at] = len(text) - len(text.lstrip())
        starts_line = ends_line
    if least := min(indents.values(), default=0):
        for at in indents:
            pieces[at] = _Text(pieces[at].span, pieces[at].text[least:])


def _template(
    span: Span, pieces: Iterator[Any], opener: _Sequence | None, depth: int
) -> tuple[Template, _Sequence | None]:
    """Build a template from the pieces up to the directive that closes `opener`; return both.

    Without an `opener`, all pieces are read, and the returned directive is `None`.
    """
    if depth > NESTING_MAX:
        raise LimitError(span, f"Directives are nested over {NESTING_MAX} deep.")
    ends = {"if": ("else", "endif"), "else": ("endif",), "for": ("endfor",)}
    template = Template(span, [])
    for piece in pieces:
        if isinstance(piece, _Text):
            template.parts.append(Literal(piece.span, piece.text))
        elif not piece.word:
            template.parts.append(piece.content)
        elif piece.word == "for":
            body, _ = _template(piece.span, pieces, piece, depth + 1)
            template.parts.append(Repetition(piece.span, piece.content, body))
        elif piece.word == "if":
            yes, end = _template(piece.span, pieces, piece, depth + 1)
            no = Template(piece.span, [])
            if end is not None and end.word == "else":
                no, _ = _template(end.span, pieces, end, depth + 1)
            template.parts.append(Conditional(piece.span, piece.content, yes, no))
        elif opener is not None and piece.word in ends[opener.word]:
            return template, piece
        else:
            detail = f"This {piece.word} belongs to no directive before it."
            raise HclError(piece.span, f"Unexpected {piece.word} directive", detail)
    if opener is not None:
        detail = f"This {opener.word} has no {ends[opener.word][-1]}."
        raise HclError(opener.span, "Unexpected end of template", detail)
    return template, None
