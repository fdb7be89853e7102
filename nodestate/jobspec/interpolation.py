"""Fills in the `${…}` references in a job's fields, once the task has a node.

Most fields take only plain names. Each string in a task's `config` is a template of HCL 2, as in
Nomad. But what cannot be evaluated stays as it is, so a shell gets its `${X:-d}`. A value that was
filled in is never searched for references again.
"""

import re
from collections.abc import Mapping
from difflib import get_close_matches
from functools import cached_property
from typing import Final

from nodestate.languages.hcl.task_config import ConfigEvaluator
from nodestate.model.text import SHOWN_MAX

FILLED_CHARACTERS_MAX: Final = 8 << 20
"""A `Filler` stops once it has filled in this many characters, which is more than a process can be
started with. Without a limit, variables that refer to variables would multiply in size."""
DEPTH_MAX: Final = 16
"""The deepest nesting of lists and blocks that is filled in a config; no driver reads that deep."""
BRACES_MAX: Final = 6
"""The deepest nesting of braces in one `${…}`."""


def _between_braces(depth: int) -> str:
    inner = rf"|\{{{_between_braces(depth - 1)}\}}" if depth else ""
    return rf'(?:[^{{}}"\\]++|"(?:[^"\\]++|\\.)*+"{inner})*+'


VARIABLE: Final = re.compile(r"(\$?)\$\{([\w.-]+)\}")
_START: Final = re.compile(r"(?P<escape>\$\$\{|%%\{)|\$\{(?:(?P<name>[\w.-]++)\})?")
_EXPRESSION: Final = re.compile(
    rf"\$\{{(?![\w.-]*+(?:[:#@}}]|//))({_between_braces(BRACES_MAX)})\}}"
)
"""Matches a `${…}` that holds an expression. It does not match a plain name, or a shell's `${X#a}`
or `${X//a/b}`, in which HCL would see a comment."""
_OWN_PREFIXES: Final = ("NOMAD_", "meta.", "attr.", "node.")
_DIRECTIVE: Final = re.compile(r"%\{\s*+(?:if|for)\b|[$%]\{~|~\}")


class Filler:
    """Replaces `${name}` by a variable's value, up to `FILLED_CHARACTERS_MAX` over all calls."""

    def __init__(self, variables: Mapping[str, str]) -> None:
        self._variables = variables
        self._room = FILLED_CHARACTERS_MAX

    def text(self, text: str) -> str:
        """Replace each `${name}` that is known; `$${name}` stands for `${name}` itself."""
        return VARIABLE.sub(
            lambda found: found[0][1:] if found[1] else self.value(found[2]), text
        )

    def value(self, name: str) -> str:
        if name not in self._variables or self._room < 0:
            return f"${{{name}}}"
        self._room -= len(self._variables[name])
        return self._variables[name]


def filled_config(
    config: object, environment: Mapping[str, str], of_node: Mapping[str, str]
) -> object:
    """Return a task's config with the templates in its strings evaluated, including in its keys."""
    return _Config(environment, of_node).filled(config, 0)


def why_name_is_unknown(
    config: object, environment: Mapping[str, str], of_node: Mapping[str, str]
) -> str:
    """Name the first `${name}` in a config that only Nomad could define, but has not; or "".

    A shell would take it for an empty variable, as in `rm -rf ${NOMAD_ALOC_DIR}/cache`.
    """
    filler = _Config(environment, of_node)
    filler.filled(config, 0)
    for name in filler.unknown_names:
        if name.startswith(_OWN_PREFIXES):
            shown = name[:SHOWN_MAX]
            known = [*environment, *of_node]
            hints = (
                f'; did you mean "{x}"?'
                for x in get_close_matches(shown, known, 1, 0.8)
            )
            return f'config has the unknown name "{shown}"{"".join(hints)}'
    return ""


class _Config:
    def __init__(
        self, environment: Mapping[str, str], of_node: Mapping[str, str]
    ) -> None:
        self._environment = environment
        self._variables = {
            **{f"env.{name}": text for name, text in environment.items()},
            **{f"node.{name}": text for name, text in of_node.items()},
            **environment,
            **of_node,
        }
        self._names = Filler(self._variables)
        self.unknown_names: list[str] = []

    @cached_property
    def _evaluator(self) -> ConfigEvaluator:
        # The grammar takes 0.2 s to load, and most configs have only names.
        return ConfigEvaluator(self._variables, self._environment)

    def filled(self, value: object, depth: int) -> object:
        if isinstance(value, str):
            whole = _EXPRESSION.fullmatch(value) if depth == 1 else None
            texts = self._evaluator.texts(whole[1]) if whole else None
            return self._text(value) if texts is None else texts
        if isinstance(value, list) and depth < DEPTH_MAX:
            return [self.filled(one, depth + 1) for one in value]
        if isinstance(value, dict) and depth < DEPTH_MAX:
            return {
                self._text(key): self.filled(one, depth + 1)
                for key, one in value.items()
            }
        return value

    def _text(self, text: str) -> str:
        whole = self._evaluator.template(text) if _DIRECTIVE.search(text) else None
        if whole is not None:
            return whole
        parts, at = list[str](), 0
        while found := _START.search(text, at):
            value, end = found[0], found.end()
            if found["escape"]:
                value = value[1:]
            elif found["name"]:
                value = self._names.value(found["name"])
                if found["name"] not in self._variables:
                    self.unknown_names.append(found["name"])
            elif expression := _EXPRESSION.match(text, found.start()):
                result = self._evaluator.text(expression[1])
                if result is not None:
                    value, end = result, expression.end()
            parts += text[at : found.start()], value
            at = end
        return "".join(parts) + text[at:]
