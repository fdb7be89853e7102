"""The warnings of an answer, each an `X-Nodestate-Warning` header.

`request_check` warns of the parts of a request that it drops. A request that depends on the
scheduler is warned while the scheduler is paused.
"""

from typing import Final

from nodestate.server.api.call import HttpCall
from nodestate.server.api.route import WARNING

WARNINGS_MAX: Final = 10
"""The maximum number of warnings that one answer shows; further warnings are only counted."""

SCHEDULER_PAUSED: Final = (
    "the scheduler is paused, so nothing is placed, moved or stopped. To end the pause: "
    "nodestate operator scheduler set-config -pause-eval-broker=false"
)
SCHEDULED_ROUTES: Final = frozenset(
    {"jobs.register", "job.register", "job.deregister", "job.evaluate", "job.plan"}
    | {"job.revert", "job.scale", "job.dispatch", "job.force_launch", "allocation.stop"}
    | {"deployment.promote", "deployment.fail", "deployment.pause"}
    | {"node.drain", "node.evaluate", "node.hold", "node.read_drain", "nodes.preview"}
    | {"jobs.list", "job.read", "job.summary", "evaluation.read", "deployment.progress"}
)
"""The routes that give the scheduler work, or show its progress. Whoever may use such a route is
told of a pause, even without the right to read the scheduler's settings."""

_LINE: Final = f"{WARNING.name}: %b\r\n".encode("ascii")


def warn_of_pause(call: HttpCall) -> None:
    """Warn of a paused scheduler, unless the call reads the past or only looks an id up."""
    is_paused = call.backend.view.state().scheduler.pause_eval_broker
    if is_paused and call.query.keys().isdisjoint(("at", "at_index", "prefix")):
        call.warn(SCHEDULER_PAUSED)


def shown_warnings(warnings: tuple[str, ...]) -> list[str]:
    """Return each warning once, up to `WARNINGS_MAX`."""
    shown = [*dict.fromkeys(warnings)]
    if len(shown) > WARNINGS_MAX:
        shown[WARNINGS_MAX:] = [f"{len(shown) - WARNINGS_MAX} more warnings"]
    return shown


def warning_lines(warnings: tuple[str, ...]) -> bytes:
    """Return the header lines of warnings, which are ASCII without line ends."""
    return b"".join(_LINE % one.encode("ascii") for one in shown_warnings(warnings))
