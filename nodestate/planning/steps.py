"""Long computations, cut into steps between which the event loop may run."""

from collections.abc import Generator
from typing import Final, TypeVar

T = TypeVar("T")

Steps = Generator[None, None, T]
"""A computation that yields between steps, and returns its result."""

STEP_RECORDS: Final = 128
"""The records that one step looks at."""
