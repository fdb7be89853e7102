"""Renders a server's JSON answer with the template of the command line's `-t`.

The template sees the answer as the structs of Nomad's Go package. JSON does not tell a map from a
struct, or a duration from a number, so the field's name decides. A pointer is represented by the
value that it points to. Such a template has no function that reads anything but the answer.
"""

import re
from contextlib import suppress
from functools import cached_property
from typing import Any, Final, override

import msgspec

from nodestate.languages.templating.printing import date_of
from nodestate.languages.templating.rendering import check_calls, render_value
from nodestate.languages.templating.sprig import SPRIG
from nodestate.languages.templating.syntax import Template, parse
from nodestate.languages.templating.values import (
    ANY_LIST,
    ANY_MAP,
    NIL,
    ZERO_TIME_NS,
    Duration,
    Map,
    Record,
    Slice,
    encoded,
)
from nodestate.model.text import parse_duration_ns, parse_rfc3339

STEPS_MAX: Final = 50_000_000
"""The budget of a rendering. It is larger than a task's, since a list may hold every allocation."""
_FUNCTIONS: Final = frozenset({
    "and", "or", "not", "eq", "ne", "lt", "le", "gt", "ge", "len", "index", "slice",
    "print", "println", "printf", "html", "js", "urlquery", *SPRIG,
})  # fmt: skip
_GO_NAMES: Final = {
    "config": "Config", "member": "Member", "stats": "Stats", "Labels": "DisplayLabels",
    "Float": "FloatVal", "Int": "IntVal", "String": "StringVal", "Bool": "BoolVal",
}  # fmt: skip
_MAPS: Final = {
    **dict.fromkeys((
        "Attributes", "CanaryMeta", "Details", "DisplayLabels", "Dynamic", "Env",
        "GetterHeaders", "GetterOptions", "Items", "Links", "Meta", "Static",
        "TaggedAddresses", "Tags", "Target",
    ), b""),
    **dict.fromkeys((
        "ClassExhausted", "ClassFiltered", "ConstraintFiltered", "DimensionExhausted",
        "NodesAvailable", "QueuedAllocations", "Scores",
    ), 0),
    **dict.fromkeys((
        "CSIControllerPlugins", "CSINodePlugins", "Checks", "Conditions", "Drivers",
        "FailedTGAllocs", "Header", "HostNetworks", "HostVolumes", "ResourcesExhausted",
        "Summary", "TaskGroups", "TaskResources", "TaskStates", "Tasks", "Volumes",
    ), NIL),
    "ClassEligibility": False,
}  # fmt: skip
"""The fields that are maps, with what `index` gives for a key that they lack."""
_ALSO_LISTS: Final = frozenset({"Checks", "Tags", "TaskGroups", "Tasks"})
_UNTYPED: Final = frozenset({"Config", "Policy", "Stats"})
_LIST: Final = re.compile(
    r"(?<!Statu)(?<!Resource)(?<!Metric)(?<!Capabilitie)s$|^(Payload|QuotaExhausted|ScoreMetaData)$"
)
_TIME: Final = re.compile(r"(At|Time|Timestamp|Deadline|LastRestart|ProgressBy|Until)$")
_DURATION: Final = re.compile(
    r"(Deadline|(?<!Start)Delay|Disconnect|Duration|Grace|Interval|Timeout|Splay|Stagger"
    r"|Wait|WaitMin|WaitMax|AllocationTime|MinHealthyTime)$"
)
_OMITTED: Final = frozenset({
    "AllocatedResources", "Attributes", "Conditions", "Holds", "NodeResources",
    "RelatedEvals", "ReservedResources",
})  # fmt: skip
"""The fields that servers omit when they are empty, or omit from the entries of a list."""


def parse_for_answers(text: str) -> Template:
    """Parse a template for `render_answer`.

    Raises `TemplateError` for bad syntax, and for a function that such templates may not call.
    """
    template = parse(text)
    check_calls(template, _FUNCTIONS)
    return template


def render_answer(template: Template, body: bytes, shape: str = "") -> str:
    """Render the template with the JSON `body` as its dot, or raise `TemplateError`.

    `shape` is "map" if the body is a map rather than a struct, and "newest first" for a list that
    Nomad's Go package sorts by falling `CreateIndex`.
    """
    sent = msgspec.json.decode(body)
    if shape == "newest first":
        sent = sorted(sent or (), key=lambda one: -one["CreateIndex"])
    dot = _typed("Checks" if shape == "map" else "", sent)
    return render_value(template, dot, STEPS_MAX).decode(errors="replace")


class _Struct(Record):
    """A JSON object, which a template sees as a Go struct.

    The fields are converted at first use, since a template reads little of a long list.
    """

    def __init__(self, name: str, sent: dict[str, Any]) -> None:
        self.type_name, self.text, self.parent = name or "the record", None, None
        self._sent = sent

    @cached_property
    @override
    def fields(self) -> dict[str, object]:  # type: ignore[override]  # it is never set
        named = {_GO_NAMES.get(key, key): one for key, one in self._sent.items()}
        # Outside `Wait`, `Min` and `Max` are counts.
        within = "Wait" if self.type_name == "Wait" else ""
        return {name: _typed(within + name, one) for name, one in named.items()}

    @override
    def field(self, name: str) -> object:
        if name not in self.fields and name in _OMITTED:
            return _empty(name)
        return super().field(name)


def _typed(name: str, sent: Any) -> object:
    """Convert the JSON value of the field `name` to the Go type that the name implies.

    `name` is empty for an element of a list or a map.
    """
    if sent is None:
        return _empty(name)
    if isinstance(sent, list):
        return Slice("list", (_typed("", one) for one in sent))
    if isinstance(sent, dict):
        if name in _UNTYPED:
            return _untyped(sent)
        if name not in _MAPS:
            return _Struct(name, sent)
        pairs = ((encoded(key), _typed("", one)) for key, one in sent.items())
        return Map(name, pairs, _MAPS[name])
    if isinstance(sent, str):
        with suppress(ValueError):
            if name == "ExpirationTTL":
                return Duration(parse_duration_ns(sent or "0s"))
            if _TIME.search(name):
                return _time(parse_rfc3339(sent))
        return encoded(sent)
    return Duration(sent) if type(sent) is int and _DURATION.search(name) else sent


def _empty(name: str) -> object:
    """Return the Go value that JSON's `null` stands for in the field `name`."""
    if name in _UNTYPED or (name in _MAPS and name not in _ALSO_LISTS):
        return Map(name, zero=_MAPS.get(name))
    if _TIME.search(name) and name != "ExpirationTime":
        return _time(ZERO_TIME_NS)
    return Slice("list") if _LIST.search(name) else NIL


def _untyped(sent: Any) -> object:
    """Convert a JSON value as Go does when it decodes into `any`: every number is a float."""
    if isinstance(sent, dict):
        return Map(ANY_MAP, ((encoded(key), _untyped(sent[key])) for key in sent))
    if isinstance(sent, list):
        return Slice(ANY_LIST, map(_untyped, sent))
    if isinstance(sent, str):
        return encoded(sent)
    return float(sent) if type(sent) is int else sent


def _time(ns: int) -> Record:
    return Record("time.Time", {"ns": ns}, date_of(ns))
