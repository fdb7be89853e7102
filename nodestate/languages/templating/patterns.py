"""The template functions for regular expressions.

They use RE2, which has Go's syntax and searches in linear time.
"""

import re
from collections.abc import Iterator
from typing import Any, Final

import re2  # type: ignore[import-untyped]  # its wheel has no stubs

from nodestate.languages.templating.calls import Context
from nodestate.languages.templating.limits import (
    PATTERN_BYTES_MAX,
    PATTERN_MEMORY_BYTES_MAX,
    EvaluationError,
    LimitError,
)
from nodestate.languages.templating.values import decoded, encoded

_STEPS_OF_CLASS: Final = 1000
_STEPS_OF_COMPILING: Final = 500
_REFERENCE: Final = re.compile(rb"\$(?:(\$)|\{(\w+)\}|(\w+))")


def _compiled(context: Context, pattern: bytes) -> tuple[Any, int]:
    """Compile a pattern, once per rendering; return it with its highest cost per byte of text."""
    if pattern not in context.patterns:
        if len(pattern) > PATTERN_BYTES_MAX:
            cause = f"a pattern has over {PATTERN_BYTES_MAX} bytes (PATTERN_BYTES_MAX)"
            raise LimitError(cause)
        # A Unicode class (`\p`) is costly to build, even if the compiled pattern then drops it.
        classes = pattern.lower().count(rb"\p")
        context.budget.spend(
            _STEPS_OF_COMPILING + 16 * len(pattern) + _STEPS_OF_CLASS * classes
        )
        options = re2.Options()
        options.log_errors, options.max_mem = False, PATTERN_MEMORY_BYTES_MAX
        try:
            program = re2.compile(pattern, options)
        except re2.error as error:
            if "pattern too large" in str(error):
                cause = f"a pattern needs over {PATTERN_MEMORY_BYTES_MAX} bytes (PATTERN_MEMORY_BYTES_MAX)"
                raise LimitError(cause) from None
            raise EvaluationError(
                "the pattern is no regular expression of RE2"
            ) from None
        context.budget.spend(program.programsize)
        context.patterns[pattern] = (
            program,
            program.programsize * (1 + program.groups // 8),
        )
    program, weight = context.patterns[pattern]
    return program, weight


def matches(context: Context, pattern: bytes, text: bytes) -> bool:
    program, weight = _compiled(context, pattern)
    context.budget.spend(8 + program.groups + weight * len(text) // 128)
    return program.search(text) is not None


def replaced(
    context: Context, pattern: bytes, replacement: bytes, text: bytes
) -> bytes:
    budget = context.budget
    program, weight = _compiled(context, pattern)
    budget.spend(
        program.groups + 2 * replacement.count(b"$") + weight * len(text) // 128
    )
    numbers = {b"%d" % at: at for at in range(program.groups + 1)} | program.groupindex
    # `pieces` has literal text, and then for each `$` reference the three groups of `_REFERENCE`
    # and the literal text that follows.
    pieces = _REFERENCE.split(replacement)

    def parts() -> Iterator[bytes]:
        start, end = 0, -1
        while start <= len(text):
            # Each search may read to the end of the text, so all of them together can take
            # quadratic time.
            budget.spend(8 + program.groups + weight * (len(text) - start) // 512)
            if not (found := program.search(text, start)):
                break
            if found.end() > end:  # Go takes no empty match right after another match
                yield text[max(end, 0) : found.start()]
                yield pieces[0]
                for at in range(1, len(pieces), 4):
                    number = numbers.get(pieces[at + 1] or pieces[at + 2])
                    yield (
                        pieces[at]
                        or (number is not None and found.group(number))
                        or b""
                    )
                    yield pieces[at + 3]
                end = found.end()
            character = encoded(decoded(text[start : start + 4])[:1])
            start = max(found.end(), start + (len(character) or 1))
        yield text[max(end, 0) :]

    return budget.join(parts())
