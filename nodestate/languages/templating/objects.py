"""The template functions, fields and methods for variables, services and the `scratch` store."""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from nodestate.languages.templating.calls import ANY, STRING, Context, Function
from nodestate.languages.templating.limits import (
    DEPENDENCIES_MAX,
    DEPENDENCY_BYTES_MAX,
    EvaluationError,
    LimitError,
)
from nodestate.languages.templating.printing import date_of
from nodestate.languages.templating.records import (
    Dependency,
    Service,
    ServiceName,
    Silence,
    SilenceRule,
    Variable,
    VariableMetadata,
)
from nodestate.languages.templating.values import (
    ANY_LIST,
    ANY_MAP,
    ITEM,
    STRINGS,
    TAGS,
    ZERO_TIME_NS,
    Int64,
    Map,
    NanoTime,
    Record,
    Slice,
    Uint64,
    encoded,
    type_of,
    wrong_type,
)

_ITEMS: Final = "dependency.NomadVarItems"
_VARIABLE: Final = "*dependency.NomadVariable"
_METADATA: Final = "*dependency.NomadVarMeta"
_SERVICE: Final = "*dependency.NomadService"
_SERVICE_NAME: Final = "*dependency.NomadServicesSnippet"
_HEALTH: Final = "*dependency.HealthService"
_CATALOG_NAME: Final = "*dependency.CatalogSnippet"
_TAGGED: Final = {f"[]{x}" for x in (_SERVICE, _SERVICE_NAME, _HEALTH, _CATALOG_NAME)}
_TUPLE: Final = "struct { K string; V string }"
_SCRATCH: Final = "*template.Scratch"

_REGION: Final = r"(?:@(?P<region>[\w.-]+))?"
_TAG_AND_NAME: Final = r"(?:(?P<tag>[\w=:.-]+)\.)?(?P<name>[\w-]+)"
_PLACE: Final = r"(?:@(?P<namespace>[\w-]+{}))?(?:\.(?P<region>[\w-]+))?"
_QUERIES: Final = {
    "variable": ("PATH@NAMESPACE.REGION", r"(?P<name>[^@]+)" + _PLACE.format("")),
    "variables": (
        "PREFIX@NAMESPACE.REGION",
        r"/?(?P<name>[^@]*)" + _PLACE.format(r"|\*"),
    ),
    "service": ("TAG.NAME@REGION", _TAG_AND_NAME + _REGION),
    "services": ("@REGION", _REGION),
    "health": (
        "TAG.NAME@DATACENTER~NEAR|FILTER",
        _TAG_AND_NAME
        + r"(?:@(?P<dc>[\w.-]+))?(?:~(?P<near>[\w.-]+))?(?:\|(?P<filter>[\w,]+))?",
    ),
    "catalog": ("@DATACENTER", r"(?:@[\w.-]+)?"),
}
_FILTERS: Final = ("any", "passing", "warning", "critical", "maintenance")


def _parts(context: Context, kind: str, query: bytes, choose: bytes) -> dict[str, str]:
    if len(query) + len(choose) > DEPENDENCY_BYTES_MAX:
        raise LimitError(
            f"a query has over {DEPENDENCY_BYTES_MAX} bytes (DEPENDENCY_BYTES_MAX)"
        )
    context.budget.spend(8 + len(query) // 8)
    form, pattern = _QUERIES[kind]
    if not (found := re.fullmatch(pattern, query.decode(errors="replace"), re.ASCII)):
        raise EvaluationError(f"the query does not have the form {form}")
    return found.groupdict("")


def _dependency(
    context: Context, kind: Any, query: bytes, choose: bytes = b""
) -> Dependency:
    parts = _parts(context, kind, query, choose)
    if not parts.get("name", "").strip("/"):
        parts["name"] = ""
    return Dependency(kind, choose=choose.decode(errors="replace"), **parts)


def _read(
    context: Context, dependency: Dependency, convert: Callable[[Any], object]
) -> Any:
    """Return a dependency's value as `convert` makes it for the template, and record the use.

    Return `None` for a variable that does not exist, and for a dependency that has not been fetched
    yet. The latter is added to `context.missing`.
    """
    if dependency not in context.used:
        if len(context.used) == DEPENDENCIES_MAX:
            cause = (
                f"the template makes over {DEPENDENCIES_MAX} queries (DEPENDENCIES_MAX)"
            )
            raise LimitError(cause)
        if dependency not in context.known:
            context.missing.add(dependency)
        found = context.known.get(dependency)
        context.used[dependency] = None if found is None else convert(found)
    return context.used[dependency]


def _metadata(one: VariableMetadata) -> Record:
    fields = {
        "Namespace": encoded(one.namespace),
        "Path": encoded(one.path),
        "CreateIndex": Uint64(one.create_index),
        "ModifyIndex": Uint64(one.modify_index),
        "CreateTime": NanoTime(one.create_time),
        "ModifyTime": NanoTime(one.modify_time),
    }
    return Record(_METADATA, fields, encoded(one.path))


def _items(context: Context, variable: Variable) -> Map:
    context.budget.spend(4 * len(variable.items))
    metadata = _metadata(variable.metadata)
    fields = dict(metadata.fields)
    parent = Record(_VARIABLE, fields, parent=metadata)
    pairs = []
    for name, text in variable.items.items():
        key, value = encoded(name), encoded(text)
        context.budget.spend_on_text(len(key) + len(value))
        pairs.append((key, Record(ITEM, {"Key": key, "Value": value}, value, parent)))
    zero = Record(ITEM, {"Key": b"", "Value": b""}, b"")
    fields["Items"] = Map(_ITEMS, pairs, zero, parent)
    return Map(f"*{_ITEMS}", pairs, zero, parent)


def _variable(context: Context, query: bytes, *, is_needed: bool) -> object:
    if not query:
        return None
    dependency = _dependency(context, "variable", query.strip().strip(b"/"))
    items = _read(context, dependency, partial(_items, context))
    if items is None and is_needed:
        context.missing.add(dependency)
    return items


def _variables(context: Context, *queries: bytes, is_needed: bool) -> object:
    def convert(found: Sequence[VariableMetadata]) -> Slice:
        context.budget.spend(4 * len(found))
        return Slice(f"[]{_METADATA}", map(_metadata, found))

    if len(queries) > 1:
        raise EvaluationError(f"expected at most 1 argument, found {len(queries)}")
    dependency = _dependency(context, "variables", b"".join(queries))
    found = _read(context, dependency, convert)
    if not found and is_needed:
        context.missing.add(dependency)
    return found or Slice(f"[]{_METADATA}")


def _tags(context: Context, tags: Sequence[str]) -> Slice:
    context.budget.spend(2 + len(tags) + sum(map(len, tags)) // 32)
    return Slice(TAGS, sorted(map(encoded, tags)))


def _selected(
    context: Context,
    instances: Sequence[Service],
    select: Callable[[Sequence[Service]], list[Service]],
) -> list[Service]:
    """Return the instances that `select` picks, after deciding about those on silent nodes.

    `context.keeping` says which instances with a `silence` are kept as healthy; their `silence` is
    cleared. The other instances with a `silence` get the status "critical". `select` is given all
    instances.
    """
    if not any(one.silence for one in instances):
        return select(instances)
    context.budget.spend(2 * len(instances))

    def keeping(*kept: Silence) -> list[Service]:
        judged = []
        for one in instances:
            if one.silence is None:
                judged.append(one)
            elif one.silence in kept:
                judged.append(replace(one, silence=None))
            else:
                judged.append(replace(one, status="critical"))
        return judged

    if context.keeping is SilenceRule.WHILE_SUSPECTED:
        judged = keeping(Silence.SUSPECTED)
    else:
        judged = keeping()
    if any(one.status in ("", "passing") for one in judged):
        found = select(judged)
        if found:
            return found
    return select(keeping(*Silence))


def _service(context: Context, *arguments: Any) -> object:
    def record(one: Service) -> Record:
        fields = {
            "ID": encoded(one.id),
            "Name": encoded(one.name),
            "Node": encoded(one.node_id),
            "Address": encoded(one.address),
            "Port": one.port,
            "Datacenter": encoded(one.datacenter),
            "Tags": _tags(context, one.tags),
            "JobID": encoded(one.job_id),
            "AllocID": encoded(one.alloc_id),
        }
        return Record(_SERVICE, fields)

    def select(instances: Sequence[Service]) -> list[Service]:
        heard = [one for one in instances if one.silence is None]
        if dependency.choose:
            # If silent instances rank among the chosen ones, the servers send more instances than
            # were asked for.
            heard = heard[: arguments[0]]
        return [
            one for one in heard if not dependency.tag or dependency.tag in one.tags
        ]

    def convert(found: Sequence[Service]) -> Slice:
        context.budget.spend(sum(2 + len(one.tags) // 32 for one in found))
        return Slice(f"[]{_SERVICE}", map(record, _selected(context, found, select)))

    if [type(one) for one in arguments[:4]] not in ([bytes], [int, bytes, bytes]):
        wanted = "a string, or an int and two strings"
        raise wrong_type(wanted, *(arguments[:4] or [None]))
    choose = b"%d|%s" % arguments[:2] if len(arguments) == 3 else b""
    dependency = _dependency(context, "service", arguments[-1], choose)
    return _read(context, dependency, convert) or Slice(f"[]{_SERVICE}")


def _texts(context: Context, texts: Mapping[str, str]) -> Map:
    pairs = [(encoded(key), encoded(text)) for key, text in texts.items()]
    context.budget.spend(1 + sum(1 + len(key + text) // 32 for key, text in pairs))
    return Map("map[string]string", pairs, b"")


def _health_record(context: Context, one: Service) -> Record:
    addresses = dict.fromkeys(("lan", "wan"), one.node_address)
    fields = {
        "Node": encoded(one.node_name),
        "NodeID": encoded(one.node_id),
        "NodeAddress": encoded(one.node_address),
        "NodeTaggedAddresses": _texts(context, addresses),
        "NodeMeta": _texts(context, {}),
        "ServiceMeta": _texts(context, one.meta),
        "Address": encoded(one.address or one.node_address),
        "ID": encoded(one.id),
        "Name": encoded(one.name),
        "Tags": _tags(context, one.tags),
        "Status": encoded(one.status),
        "Port": one.port,
        "Weights": Record("api.AgentWeights", {"Passing": 1, "Warning": 1}),
    }
    return Record(_HEALTH, fields)


def _health(context: Context, *queries: bytes) -> Slice:
    """Implement the template function `service`, which lists instances as Consul does.

    All queries for one name share one dependency. Names and tags ignore case. The instances on the
    query's `~NEAR` node come first; otherwise the order is by node name and then id.
    """
    if not queries or not queries[0]:
        return Slice(f"[]{_HEALTH}")
    parts = _parts(context, "health", context.budget.join(queries, b"|"), b"")
    statuses = set((parts["filter"] or "passing").split(","))
    if not statuses <= {"", *_FILTERS}:
        raise EvaluationError(f"a filter is none of {', '.join(_FILTERS)}")
    tag, near = parts["tag"].lower(), parts["near"]
    if near == "_agent":
        near = context.environment.get("node.unique.name", "")
    found = _read(context, Dependency("health", parts["name"].lower()), tuple) or ()
    context.budget.spend(
        sum(1 + len(x.tags) + sum(map(len, x.tags)) // 256 for x in found)
    )

    def select(instances: Sequence[Service]) -> list[Service]:
        return [
            one
            for one in instances
            if statuses & {"any", one.status}
            and parts["dc"].lower() in ("", one.datacenter.lower())
            and (not tag or tag in map(str.lower, one.tags))
        ]

    wanted = _selected(context, found, select)
    wanted.sort(key=lambda one: (one.node_name != near, one.node_name, one.id))
    return Slice(f"[]{_HEALTH}", (_health_record(context, one) for one in wanted))


def _services(kind: str, type_name: str, context: Context, *queries: bytes) -> object:
    def convert(found: Sequence[ServiceName]) -> Slice:
        records = (
            Record(
                type_name,
                {"Name": encoded(one.name), "Tags": _tags(context, one.tags)},
            )
            for one in sorted(found, key=lambda one: one.name)
        )
        return Slice(f"[]{type_name}", records)

    dependency = _dependency(context, kind, b"".join(queries))
    return _read(context, dependency, convert) or Slice(f"[]{type_name}")


def _by_tag(context: Context, services: Any) -> Map:
    if services is not None and type_of(services) not in _TAGGED:
        raise wrong_type("a list of services", services)
    groups = Map(f"map[string]{ANY_LIST}", zero=Slice(ANY_LIST))
    for one in services or ():
        context.budget.spend(1 + len(one.fields["Tags"]))
        for tag in one.fields["Tags"]:
            groups.setdefault(tag, Slice(ANY_LIST)).append(one)
    return groups


def sorted_pairs(context: Context, found: Map) -> Iterable[tuple[bytes, Any]]:
    context.budget.spend(len(found) + sum(map(len, found)) // 256)
    return [(key, found[key]) for key in sorted(found)]


def _of_items(make: Callable[[Iterable[tuple[bytes, bytes]]], object]) -> Function:
    def body(context: Context, items: Map) -> object:
        return make((key, item.text) for key, item in sorted_pairs(context, items))

    return Function((), body)


def _parent(_: Context, child: Map | Record) -> Record:
    if child.parent is None:
        raise EvaluationError("the variable has no such item")
    return child.parent


def _set(context: Context, _: object, *arguments: Any, is_replacing: bool) -> bytes:
    *names, key, value = arguments
    values = context.scratch
    for name in names:
        values = values.setdefault(name, Map(ANY_MAP))
        if type_of(values) != ANY_MAP:
            raise wrong_type("a map under that key", values)
    if is_replacing or key not in values:
        values[key] = value
    return b""


def _map_values(context: Context, _: object, name: bytes) -> Slice:
    found: Any = context.scratch.get(name)
    pairs = sorted_pairs(context, found) if type_of(found) == ANY_MAP else ()
    return Slice(ANY_LIST, (value for _, value in pairs))


def _since_1970(unit_ns: int) -> Function:
    return Function((), lambda _, time: Int64(time.fields["ns"] // unit_ns))


_STRING_METHOD: Final = {"String": Function((), lambda _, record: record.text)}
_CHILD_METHODS: Final = {
    "Parent": Function((), _parent),
    "Metadata": Function((), lambda context, child: _parent(context, child).parent),
}
_ITEMS_METHODS: Final = _CHILD_METHODS | {
    "Keys": _of_items(lambda pairs: Slice(STRINGS, (key for key, _ in pairs))),
    "Values": _of_items(lambda pairs: Slice(STRINGS, (value for _, value in pairs))),
    "Tuples": _of_items(
        lambda pairs: Slice(
            f"[]{_TUPLE}",
            (Record(_TUPLE, {"K": key, "V": value}) for key, value in pairs),
        )
    ),
    "ItemsMap": _of_items(partial(Map, ANY_MAP)),
}
METHODS: Final[Mapping[str, Mapping[str, Function]]] = {
    _ITEMS: _ITEMS_METHODS,
    f"*{_ITEMS}": _ITEMS_METHODS,
    ITEM: _CHILD_METHODS | _STRING_METHOD,
    _VARIABLE: {"Metadata": Function((), _parent)},
    _METADATA: _STRING_METHOD,
    type_of(NanoTime()): {
        "String": Function((), lambda _, time: date_of(time)),
        "Time": Function(
            (), lambda _, time: Record("time.Time", {"ns": time}, date_of(time))
        ),
    },
    "time.Time": _STRING_METHOD
    | {
        "IsZero": Function((), lambda _, time: time.fields["ns"] == ZERO_TIME_NS),
        "UTC": Function((), lambda _, time: time),
        "Unix": _since_1970(10**9),
        "UnixMilli": _since_1970(10**6),
        "UnixNano": _since_1970(1),
    },
    _SCRATCH: {
        "Key": Function((STRING,), lambda context, _, key: key in context.scratch),
        "Get": Function((STRING,), lambda context, _, key: context.scratch.get(key)),
        "Set": Function((STRING, ANY), partial(_set, is_replacing=True)),
        "SetX": Function((STRING, ANY), partial(_set, is_replacing=False)),
        "MapSet": Function((STRING, STRING, ANY), partial(_set, is_replacing=True)),
        "MapSetX": Function((STRING, STRING, ANY), partial(_set, is_replacing=False)),
        "MapValues": Function((STRING,), _map_values),
    },
}
OBJECT_FUNCTIONS: Final = {
    "nomadVar": Function((STRING,), partial(_variable, is_needed=True)),
    "nomadVarExists": Function(
        (STRING,),
        lambda context, query: _variable(context, query, is_needed=False) is not None,
    ),
    "nomadVarList": Function((), partial(_variables, is_needed=False), STRING),
    "nomadVarListSafe": Function((), partial(_variables, is_needed=True), STRING),
    "nomadService": Function((), _service, ANY),
    "nomadServices": Function(
        (), partial(_services, "services", _SERVICE_NAME), STRING
    ),
    "service": Function((), _health, STRING),
    "services": Function((), partial(_services, "catalog", _CATALOG_NAME), STRING),
    "byTag": Function((ANY,), _by_tag),
    "scratch": Function((), lambda _: Record(_SCRATCH, {})),
}
