"""The limits of a template, the budget that a rendering spends, and the errors."""

from collections.abc import Iterable
from typing import Final

from nodestate.errors import TextError

TEMPLATE_BYTES_MAX: Final = 4 << 20
TOKENS_MAX: Final = 100_000
"""The maximum number of tokens in a template.

A backslash in quotes takes as long to read as a token, so it counts as one.
"""
NESTING_MAX: Final = 48
"""How deeply blocks and parentheses may be nested in a template's text."""
WORD_CHARACTERS_MAX: Final = 256
"""The length limit of a name, a number or a delimiter."""
STEPS_MAX: Final = 500_000
"""The budget of one rendering.

A step is about a microsecond of work, or `BYTES_PER_STEP` bytes of text.
"""
BYTES_PER_STEP: Final = 32
DEPTH_MAX: Final = 128
"""How deeply blocks, pipelines, called templates and values may be nested during a rendering.

A level takes up to five of Python's 1,000 frames.
"""
OUTPUT_BYTES_MAX: Final = 4 << 20
"""The size limit of the output, and of each intermediate string."""
DEPENDENCIES_MAX: Final = 1000
DEPENDENCY_BYTES_MAX: Final = 1024
PATTERN_BYTES_MAX: Final = 4096
PATTERN_MEMORY_BYTES_MAX: Final = 256 << 10


class TemplateError(TextError):
    """A template cannot be parsed or rendered."""

    def __init__(self, line: int, cause: str) -> None:
        super().__init__(f"line {line}: {cause}")
        self.line = line
        self.cause = cause


class EvaluationError(Exception):
    """An error in evaluating a template, raised by code that does not know the line.

    The renderer turns it into a `TemplateError`.
    """


class LimitError(Exception):
    """A rendering has exceeded a limit; the renderer turns this into a `TemplateError`."""


class Budget:
    """Counts the steps and the nesting depth of one rendering, and raises `LimitError` at a limit.

    `with budget:` enters one more level of nesting.
    """

    def __init__(self, steps_max: int = STEPS_MAX) -> None:
        self._steps = self._steps_max = steps_max
        self._depth = 0

    def spend(self, steps: int) -> None:
        self._steps -= steps
        if self._steps < 0:
            raise LimitError(
                f"the rendering takes over {self._steps_max} steps (STEPS_MAX)"
            )

    def spend_on_text(self, size: int) -> None:
        check_size(size)
        self.spend(1 + size // BYTES_PER_STEP)

    def join(self, parts: Iterable[bytes], separator: bytes = b"") -> bytes:
        """Join the parts, and charge for each as it comes, so that none is made beyond a limit."""
        taken: list[bytes] = []
        size = -len(separator)
        for part in parts:
            size += len(separator) + len(part)
            check_size(size)
            self.spend_on_text(len(separator) + len(part))
            taken.append(part)
        return separator.join(taken)

    def __enter__(self) -> None:
        self._depth += 1
        if self._depth > DEPTH_MAX:
            raise LimitError(
                f"the rendering is over {DEPTH_MAX} levels deep (DEPTH_MAX)"
            )

    def __exit__(self, *_: object) -> None:
        self._depth -= 1


def check_size(size: int) -> None:
    if size > OUTPUT_BYTES_MAX:
        raise LimitError(
            f"a string has over {OUTPUT_BYTES_MAX} bytes (OUTPUT_BYTES_MAX)"
        )
