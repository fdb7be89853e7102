"""Works around a race in `ast.parse`, which Lark calls for each literal of a grammar.

Before 3.11.8, Python counts the depth of all threads' syntax trees in one variable (CPython's
gh-106905). If a garbage collection lets a second thread parse in the middle of a tree, the first
thread gets a `SystemError`. A lock would make the event loop wait for another thread's grammar, and
would not cover the `traceback` module, which parses too.
"""

from collections.abc import Callable
from typing import Final, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")

TRIES_MAX: Final = 5
_RACE_TEXT: Final = "AST constructor recursion depth mismatch"


def retry_ast_race(build: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Call `build`, and call it again if it failed by the race."""
    for _ in range(TRIES_MAX - 1):
        try:
            return build(*args, **kwargs)
        except Exception as error:
            # Lark wraps the error in one of its own, which repeats the text.
            if _RACE_TEXT not in str(error):
                raise
    return build(*args, **kwargs)
