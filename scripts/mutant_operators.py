"""The mutation operators: the kinds of bug that `scripts/mutants` plants.

Most of mutmut's own mutants put `None` somewhere, drop an argument or change a string. Any test, or
mypy, catches those. They would inflate the share of mutants caught, and are left out. The bugs that
real tests miss are of two other kinds: a condition lacks an operand, or a statement is missing.
"""

import re
from collections.abc import Iterator
from typing import Any, Final

import libcst as cst
from libcst.metadata import MetadataWrapper
from mutmut.mutation.file_mutation import Mutation, MutationVisitor
from mutmut.mutation.mutators import mutation_operators
from mutmut.mutation.pragma_handling import get_ignored_lines

TOO_EASY: Final = ("assignment", "argument", "lambda", "string")
"""The name prefixes of the mutmut operators that are left out.

Leaving out `assignment` also loses the mutant with `=` in place of `+=`; `drop_statement` covers
those lines.
"""
_LOGGING: Final = re.compile(
    r"([\w.]+\.)?_?log(ger)?\.(debug|info|warning|error|exception|critical)\("
)
"""Matches a call of a logger, which is never dropped. The methods are listed because
`self._log.add(…)` appends to Raft's log, and must be dropped like any other call."""


def drop_operand(node: cst.BooleanOperation) -> Iterator[cst.BaseExpression]:
    """Yield `a and b` as `a`, and as `b`; likewise for `or`."""
    for operand in (node.left, node.right):
        # The parentheses may be all that lets the operand span several lines.
        yield operand.with_changes(lpar=[cst.LeftParen()], rpar=[cst.RightParen()])


def drop_statement(node: cst.SimpleStatementLine) -> Iterator[cst.BaseStatement]:
    """Yield `pass` in place of a call, a change to an object, or a jump such as `break`."""
    if _has_an_effect(node.body[0]):
        yield node.with_changes(body=[cst.Pass()])


def drop_guard(node: cst.If) -> Iterator[cst.If]:
    """Yield the `if` with its condition set to `False`, so that a check is skipped."""
    if node.orelse is None and not isinstance(node.test, cst.NamedExpr):
        yield node.with_changes(test=cst.Name("False"))


def _has_an_effect(statement: cst.BaseSmallStatement) -> bool:
    """Say whether dropping the statement would change what the function does.

    Logging does not count. Nor does an assignment to a plain variable: without it the function
    would only raise `NameError`.
    """
    match statement:
        case cst.Expr(value=cst.Call() | cst.Await() | cst.Yield()):
            return not _LOGGING.match(cst.Module([]).code_for_node(statement))
        case cst.Assign(targets=targets):
            return all(
                isinstance(one.target, cst.Attribute | cst.Subscript) for one in targets
            )
        case cst.Return(value=value):
            return value is None
    return isinstance(
        statement, cst.AugAssign | cst.Break | cst.Continue | cst.Del | cst.Raise
    )


OPERATORS: Final[list[Any]] = [
    *(one for one in mutation_operators if not one[1].startswith(TOO_EASY)),
    # mutmut accepts only its own operator names, so each of ours uses the closest one.
    (cst.BooleanOperation, "operator", drop_operand),
    (cst.SimpleStatementLine, "keyword", drop_statement),
    (cst.If, "keyword", drop_guard),
]


def mutations_in(
    path: str, source: str, lines: set[int] | None
) -> tuple[cst.Module, list[Mutation]]:
    """Return the parsed source, and its mutations in `lines`, or in all lines if that is `None`."""
    wrapper = MetadataWrapper(cst.parse_module(source))
    ignored = get_ignored_lines(path, source, wrapper, None)
    visitor = MutationVisitor(OPERATORS, ignored, lines)
    return wrapper.visit(visitor), visitor.mutations
