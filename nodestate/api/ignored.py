"""Warnings about the parts of a request that have no effect.

Nomad ignores unknown parameters and fields, and so did our earlier releases, so such a request is
not refused. Its answer gets one `X-Nodestate-Warning` header for each ignored part. Parameters are
checked against those that the route declares; `HttpCall.parsed` checks the keys of a body. A
request that depends on the scheduler is also warned while the scheduler is paused.
"""

from collections.abc import Iterator
from typing import Final

from nodestate.api.call import HttpCall, no_effect
from nodestate.api.request import parse_query
from nodestate.api.route import WARNING, Route
from nodestate.calls.options import Query
from nodestate.model.text import parse_bool

WARNINGS_MAX: Final = 10
"""The maximum number of warnings that one answer shows; further warnings are only counted."""
EMPTY_BODY_BYTES_MAX: Final = len(b"null\r\n")
"""An unread body up to this size causes no warning: clients send `{}` or `null` for no body."""
UNREAD_BODY: Final = "the request body has no effect here"
UNREADABLE: Final = (
    "a parameter with `;` or a stray `%` is ignored: send them as %3B and %25"
)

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

_ALWAYS_SENT: Final = frozenset({"namespace", "wait"})
"""These parameters cause no warning: clients add them to every request, from their settings."""
_TRUE_IF_BARE: Final = frozenset(
    {"consistent", "details", "force", "full", "global", "healthy"}
    | {
        "all_keys",
        "ignore_system_jobs",
        "keyring",
        "pretty",
        "reverse",
        "room",
        "same_cluster",
    }
    | {"stale", "start_first"}
)
"""The flags that are true when sent without a value (see `read_flag`). As in Nomad, all other flags
need a value."""
_LINE: Final = f"{WARNING.name}: %b\r\n".encode("ascii")


class ParameterCheck:
    """Finds the query parameters that have no effect on one route."""

    __slots__ = ("_need_value", "_region", "_repeatable", "_taken")

    def __init__(self, route: Route, region: str) -> None:
        self._region = region
        operation = route.operation
        taken = {one.name for one in operation.parameters} | _ALWAYS_SENT
        if not route.is_write:
            taken.add("stale")  # where it is not declared, no leader is needed anyway
        if not route.may_block:
            taken.discard("index")
        self._taken = frozenset(taken)
        self._repeatable = frozenset(
            one.name for one in operation.parameters if one.is_repeatable
        )
        self._need_value = frozenset(
            one.name
            for one in operation.parameters
            if one.schema["type"] != "string" and one.name not in _TRUE_IF_BARE
        )

    def warnings(self, query: Query, query_text: str) -> Iterator[str]:
        """Yield a warning for each query parameter that has no effect on the route."""
        for name, value in query.items():
            if name in self._taken:
                if not value and name in self._need_value:
                    yield f"{no_effect('parameter', name)} without a value"
            elif name == "region":
                if value not in {"", self._region}:
                    yield no_effect("parameter", name)
            elif parse_bool(value) is not False:
                yield no_effect("parameter", name)
        if query_text.count("&") >= len(query):
            yield from self._dropped_pairs(query, query_text)

    def _dropped_pairs(self, query: Query, query_text: str) -> Iterator[str]:
        """Yield a warning for each pair that `parse_query` left out."""
        for pair in filter(None, query_text.split("&")):
            parsed = parse_query(pair)
            if not parsed:
                yield UNREADABLE
            for name, value in parsed.items():
                if name not in self._repeatable and value != query[name]:
                    yield f"{no_effect('parameter', name)} when it is repeated"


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
