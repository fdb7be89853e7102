"""Writes the pages of docs/reference that are generated from the code.

Run it as `.venv/bin/python -m scripts.reference`. A test compares the pages with what this would
write.
"""

import asyncio
import inspect
import re
import tempfile
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple, get_args, get_type_hints
from unittest import mock

from structlog.testing import capture_logs

from nodestate.cli.catalog import all_commands
from nodestate.cli.flags import Flags
from nodestate.cli.nomad_commands import ABSENT, ALIASES
from nodestate.cli.session import Command, connection_flags
from nodestate.client import Client
from nodestate.client.reads import NOW
from nodestate.config.settings import (
    SETTINGS,
    ServerConfig,
    allowed,
    description,
    environment_name,
)
from nodestate.config.sources import dev_config
from nodestate.formats.secret import new_cluster_key
from nodestate.local.processes import take_free_ports
from nodestate.model.job import GroupSummary, JobStatus
from nodestate.model.text import NO_TIME
from nodestate.server import server
from nodestate.server.api.endpoints.metrics.gauges import (
    CONDITIONS_DESCRIPTION,
    CONDITIONS_GAUGE,
    MISSING_GAUGES,
    NODE_GAUGES,
    PREFIX,
    RULE_GAUGES,
    SERVICE_GAUGES,
    SERVICES_MAX,
    describe_gauge,
)
from nodestate.server.api.openapi import describe
from nodestate.server.api.routes import ROUTES
from nodestate.system import metrics
from nodestate.system.logs import LogFeed
from nodestate.wire.nodes import INDEX_CLUSTER_HEADER, REQUIRE_LEADER_HEADER
from scripts.job_reference import job_page
from scripts.pages import NOTE, row, table

DOCS: Final = Path(__file__).parents[1] / "docs"
READING: Final = ("index", "wait", "stale", "consistent")
"""The parameters that reads of replicated data take; the page calls them *reading*."""
WATCHING: Final = (REQUIRE_LEADER_HEADER, INDEX_CLUSTER_HEADER)
EVERYWHERE: Final = ("id", "pretty", "region", "X-Request-Id", "Idempotency-Key")

_API: Final = f"""\
{NOTE}

# API reference

Every request with its parameters, body and answer, generated from the document that each
server serves at `/v1/openapi.json`. [HTTP](http.md) says how reads wait, how fresh they are,
how to repeat a write, and what errors mean.

- `HEAD` works wherever `GET` does, and `POST` wherever `PUT` does, except on autopilot's
  settings and `/v1/system/…`.
- *reading* stands for {", ".join(f"`{name}`" for name in READING)}. All requests take
  `pretty` and `region`.
- Reads that can block, and the event stream, take the headers
  {" and ".join(f"`{name}`" for name in WATCHING)}.
- "Needs" is the permission that is required with ACLs on: see [Access control](access.md).
"""
_COMMANDS: Final = f"""\
{NOTE}

The rest of this page is what `-help` says of each command.
"""
_METHODS: Final = f"""\
{NOTE}

## All methods

`Reading[T]` is a read: awaited it is a `T`, and it can be [watched](../integrate/python.md#watching). `SyncClient`
returns the `T` itself. A `query` sets an index to wait for, `stale` or `consistent`.
"""
_METRICS: Final = f"""\
{NOTE}

# Metrics

Each server serves its own metrics at `/v1/metrics?format=prometheus`.
[Monitor a cluster](../operate/monitoring.md) shows how to scrape them, and what to alert on.

- A histogram has the series `_bucket`, `_sum` and `_count`. Its buckets reach from
  {metrics.BUCKETS_S[0]:g} to {metrics.BUCKETS_S[-1]:g} seconds.
- A metric with a label has no series until something has been counted.
- The metrics of the audit log, of the history and of the peer port's certificate exist only
  while that feature is on.
- Without `format`, the answer is JSON in Nomad's format. There, counters and histograms cover
  only the last complete interval, which lasts at least {metrics.INTERVAL_NS // 10**9} seconds.
"""
_RULE_GAUGES: Final = """## Node rules

Only the leader has these gauges of [node rules](node-rules.md#how-a-rule-acts).
"""
_SERVICE_GAUGES: Final = f"""## Services

Only the leader has these gauges. An instance that is pending or stopping counts in neither. A
service without instances is at 0 while its group wants allocations and runs none, unless only an
agent can fill in its name. Beyond {SERVICES_MAX:,} services, those in the least trouble are summed as
`(others)`.
"""
_MISSING_GAUGES: Final = """## Work that does not run

Only the leader has this gauge, and only for groups that lack allocations. A service wants its
`count`, other jobs want what waits for room, and a system job wants at least one allocation.
"""
_NOMADS_GAUGES: Final = """\
## Nomad's gauges

These gauges have Nomad's names, so that autoscalers and dashboards find them. Only the leader
serves them, so a sum over all servers counts each job once. With ACLs on, a series is left out
unless the request's token has the permission under "Needs".

A dead child of a periodic or parameterized job keeps its `job_summary` series until it is
collected. To leave those out, turn the setting `metrics_of_dead_children` off.
"""

_TITLES: Final = {"acl": "ACL", "openapi": "OpenAPI"}
_METRIC_TITLES: Final = {
    "replication": "Replication and storage",
    "leader": "The leader's work",
    "scheduler": "The leader's work",
    "api": "HTTP API and audit log",
    "rpc": "Connections of Nomad's agents",
    "history": "History",
    "backup": "Scheduled backups",
    "keyring": "Keys of variables",
    "process": "The process",
}
"""The heading under which a metric is listed, by the second word of its name. The headings appear
in this order."""
FORMED_S_MAX: Final = 30.0


def api_page() -> str:
    """Return the API reference, which lists every request."""
    document = describe(ROUTES)
    by_tag: dict[str, list[str]] = {}
    paths = document["paths"]
    tags = {one["tags"][0] for found in paths.values() for one in found.values()}
    for path, operations in paths.items():
        for method, operation in operations.items():
            if method not in {"head", "post"}:
                line = _request_row(f"{method.upper()} {path}", operation)
                tag = operation["tags"][0]
                # Singular and plural share a section: `node` and `nodes`.
                singular = tag.removesuffix("s").replace("policie", "policy")
                by_tag.setdefault(singular if singular in tags else tag, []).append(
                    line
                )
    head = table("Request", "What it does", "Parameters", "Body", "Answer", "Needs")
    parts = [_API]
    for tag, rows in sorted(by_tag.items()):
        title = _TITLES.get(tag, tag.capitalize().replace("_", " "))
        # The title is not just "Job", or links to the schema `Job` would land here.
        parts.append("\n".join([f"## {title} requests\n", head, *rows, ""]))
    parts += [_parameters(document), _shapes(document["components"]["schemas"])]
    return "\n".join(parts)


def _request_row(request: str, operation: Mapping[str, Any]) -> str:
    names = [_name_of(parameter) for parameter in operation["parameters"]]
    own = [
        f"`{name}`" for name in names if name not in {*READING, *WATCHING, *EVERYWHERE}
    ]
    if set(READING) <= set(names):
        cannot_block = any(one.get("deprecated") for one in operation["parameters"])
        own.insert(0, "*reading* (cannot block)" if cannot_block else "*reading*")
    return row(
        f"`{request}`",
        operation["summary"],
        ", ".join(own),
        _content(operation.get("requestBody", {})),
        _content(operation["responses"].get("200", {})),
        operation["x-nodestate-need"],
    )


def _name_of(written: Mapping[str, Any]) -> str:
    """Return the name of an OpenAPI object: the last part of its `$ref`, or else its `name`."""
    return str(written.get("$ref", written.get("name"))).rpartition("/")[2]


def _content(described: Mapping[str, Any]) -> str:
    """Return the type of a request's or an answer's body, or "" if there is no body."""
    content = described.get("content", {})
    if "application/json" in content:
        return _kind(content["application/json"]["schema"], link=True)
    return "a file" if content else ""


def _kind(schema: Any, *, link: bool = False) -> str:
    """Describe a JSON schema in a word or two, leaving out `null`, which nearly all allow."""
    if not isinstance(schema, Mapping) or not schema:
        return "anything"
    if "$ref" in schema:
        name = _name_of(schema).removesuffix("Input")
        return f"[{name}](#{name.lower()})" if link else name
    if "anyOf" in schema:
        kinds = [_kind(one, link=link) for one in schema["anyOf"]]
        return " or ".join(kind for kind in kinds if kind != "null")
    if "enum" in schema and any(schema["enum"]):
        return "/".join(str(value) for value in schema["enum"])
    types = schema.get("type", "anything")
    named = types if isinstance(types, str) else next(t for t in types if t != "null")
    if named == "array":
        return f"list of {_kind(schema.get('items'), link=link)}"
    values = schema.get("additionalProperties")
    if named == "object" and values:
        return f"map to {_kind(values)}"
    return str(schema.get("format", named)) if named == "string" else str(named)


def _parameters(document: Mapping[str, Any]) -> str:
    """Return the table of parameters; a parameter with several meanings has a row for each."""
    shared = document["components"]["parameters"]
    used = [
        shared[_name_of(parameter)] if "$ref" in parameter else parameter
        for operations in document["paths"].values()
        for operation in operations.values()
        for parameter in operation["parameters"]
    ]
    rows = dict.fromkeys(
        row(f"`{one['name']}`", one["in"], _kind(one["schema"]), one["description"])
        for one in sorted(used, key=lambda one: one["name"].lower())
    )
    return "\n".join(
        ["## Parameters\n", table("Name", "In", "Type", "What for"), *rows, ""]
    )


def _shapes(schemas: Mapping[str, Mapping[str, Any]]) -> str:
    """Return the section "Shapes": a paragraph for each schema, with its fields."""
    lines = [
        "## Shapes\n",
        "In a request, most fields may be omitted or `null`.\n",
    ]
    # A schema `XInput` has the same fields as the schema `X` of answers, so both are listed once,
    # as `X`.
    named = {name.removesuffix("Input"): schema for name, schema in schemas.items()}
    for name, schema in sorted({**named, **schemas}.items()):
        if name.endswith("Input"):
            continue
        fields = schema.get("properties", {})
        said = schema.get("description", "").split("\n\n")[0].replace("\n", " ")
        listed = ", ".join(f"`{key}` {_kind(one)}" for key, one in fields.items())
        lines += [f"### {name}\n", *([said, ""] if said else [])]
        lines += [f"{listed or _kind(schema)}\n"]
    return "\n".join(lines)


def commands_page() -> str:
    """Return the command line's page: its handwritten part, and then each command's help."""
    shared = Flags("", connection_flags())
    common = set(shared.declared)
    by_noun: dict[str, list[str]] = {}
    for command in all_commands().values():
        noun = command.words.split()[0]
        by_noun.setdefault(noun, []).append(_command(command, common))
    parts = [_COMMANDS, "## With every command that asks a server"]
    parts.append(_flag_table(shared, leave_out=set()))
    for noun, described in sorted(by_noun.items()):
        parts += [f"## {noun}\n", *described]
    parts += ["## Aliases\n", "| Alias | Stands for |\n| --- | --- |"]
    parts += [row(f"`{alias}`", f"`{meant}`") for alias, meant in ALIASES.items()]
    parts += [
        "\n## Nomad's commands that are missing\n",
        "Each of these answers with its reason, and exits with 2.\n",
        "| Command | Why, or what to use |\n| --- | --- |",
        *(row(f"`{name}`", reason) for name, reason in ABSENT.items()),
        "",
    ]
    return _handwritten("cli.md") + "\n".join(parts)


def _handwritten(name: str) -> str:
    """Return the handwritten part of a page, which is all that comes before `NOTE`."""
    return (DOCS / "reference" / name).read_text(encoding="utf-8").partition(NOTE)[0]


def _command(command: Command, common: set[str]) -> str:
    flags = command.parser()
    lines = [
        f"### nodestate {command.words}\n",
        f"{command.synopsis}\n",
        f"```\nnodestate {command.words} [options] {flags.places}".rstrip(),
        f"\n{command.whole_example}\n```\n",
    ]
    if command.words == "agent":
        common = common | {name.replace("_", "-") for name in SETTINGS}
        lines.append("Every [setting](settings.md) is a flag as well.\n")
    return "\n".join(lines) + _flag_table(flags, leave_out=common)


def _flag_table(flags: Flags, *, leave_out: set[str]) -> str:
    rows = [
        row(f"`{f'-{name} {flag.metavar}'.rstrip()}`", flag.help)
        for name, flag in flags.declared.items()
        if name not in leave_out
    ]
    return "\n".join(["", table("Flag", "What for"), *rows, ""]) if rows else ""


def python_page() -> str:
    """Return the Python client's page: its handwritten part, and then each method."""
    lines = [_METHODS]
    for name, part in sorted(vars(Client()).items()):
        described = inspect.getdoc(type(part)) or ""
        methods = [
            (word, method)
            for word, method in vars(type(part)).items()
            if not word.startswith("_") and inspect.isfunction(method)
        ]
        if name.startswith("_") or not methods:
            continue
        rows = [_method_row(f"{name}.{word}", method) for word, method in methods]
        head = table("Method", "Returns", "What it does")
        lines += [f"### client.{name}\n", f"{described}\n", head, *rows, ""]
    return _handwritten("python-api.md") + "\n".join(lines)


def _method_row(name: str, method: Callable[..., Any]) -> str:
    hints = get_type_hints(method)
    _, *parameters = inspect.signature(method).parameters.values()
    bare = inspect.Signature([x.replace(annotation=x.empty) for x in parameters])
    takes = (
        str(bare).replace(repr(NOW), "Query()").replace(repr(NO_TIME), "Timestamp(0)")
    )
    returned = re.sub(r"\b\w+\.(?=\w)", "", _type_name(hints["return"]))
    said = (inspect.getdoc(method) or "").split("\n\n")[0].replace("\n", " ")
    if parameters and parameters[-1].kind is inspect.Parameter.VAR_KEYWORD:
        (options,) = get_args(hints[parameters[-1].name])
        said += f" Options: `{'`, `'.join(get_type_hints(options))}`."
    return row(f"`{name}{takes}`", f"`{returned}`", said)


def _type_name(hint: Any) -> str:
    if hint is type(None):
        return "None"
    is_plain = isinstance(hint, type) and not get_args(hint)
    return hint.__name__ if is_plain else str(hint).replace("~", "")


class Metric(NamedTuple):
    """A metric as the code declares it."""

    name: str
    kind: str
    label: str
    description: str


def metrics_page() -> str:
    """Return the page of every metric."""
    by_title: dict[str, list[str]] = {title: [] for title in _METRIC_TITLES.values()}
    for one in sorted(asyncio.run(_declared_metrics())):
        label = f"`{one.label}`" if one.label else ""
        line = row(f"`{one.name}`", one.kind, label, one.description)
        by_title[_METRIC_TITLES[one.name.split("_")[1]]].append(line)
    head = table("Name", "Type", "Label", "What it measures")
    parts = [_METRICS]
    for title, rows in by_title.items():
        parts.append("\n".join([f"## {title}\n", head, *rows, ""]))
    head = table("Name", "Type", "Labels", "What it measures", "Needs")
    labels = "`condition`, `status`"
    conditions = row(
        f"`{CONDITIONS_GAUGE}`", "gauge", labels, CONDITIONS_DESCRIPTION, "`node:read`"
    )
    rows = [
        row(f"`{name}`", "gauge", "`status`", description, "")
        for name, description in NODE_GAUGES.items()
    ]
    heading = "## Nodes and their conditions\n\nOnly the leader serves these gauges.\n"
    parts.append("\n".join([heading, head, *rows, conditions, ""]))
    labels = "`job`, `namespace`, `task_group`"
    rows = [
        row(f"`{name}`", "gauge", labels, description, "`list-jobs`")
        for name, description in MISSING_GAUGES.items()
    ]
    parts.append("\n".join([_MISSING_GAUGES, head, *rows, ""]))
    rows = [
        row(f"`{name}`", "gauge", "`rule`", description, "`node:read`")
        for name, description in RULE_GAUGES.items()
    ]
    parts.append("\n".join([_RULE_GAUGES, head, *rows, ""]))
    rows = [
        row(f"`{name}`", "gauge", "`namespace`, `service`", description, "`read-job`")
        for name, description in SERVICE_GAUGES.items()
    ]
    parts.append("\n".join([_SERVICE_GAUGES, head, *rows, ""]))
    return "\n".join([*parts, _NOMADS_GAUGES, head, *_nomads_gauge_rows(), ""])


async def _declared_metrics() -> list[Metric]:
    """Run a server in this process until it leads, and return the metrics that it declares.

    Building a server is not enough: the journal and Raft declare their metrics when they start.
    """
    registry = mock.Mock(wraps=metrics.MetricsRegistry())
    stop = asyncio.Event()
    with (
        tempfile.TemporaryDirectory() as directory,
        mock.patch.object(metrics, "MetricsRegistry", return_value=registry),
        capture_logs(),
    ):
        config = dev_config(
            0,
            f"{directory}/data",
            environment={"NODESTATE_CLUSTER_KEYS": new_cluster_key()},
            overrides={
                "audit_file": f"{directory}/audit.log",
                # With port 0 a server has no transport, nor the transport's metrics.
                "peer": f"127.0.0.1:{take_free_ports(1)[0]}",
                "formation_wait_s": 0,
            },
        )
        async with asyncio.timeout(FORMED_S_MAX), asyncio.TaskGroup() as group:
            group.create_task(
                server.serve(config, stop, lambda _: None, logs=LogFeed())
            )
            while "_is_leader 1\n" not in (served := registry.to_prometheus()):  # noqa: ASYNC110  nothing announces it
                await asyncio.sleep(0.01)
            stop.set()
    labels = {
        call.args[0]: call.args[2] if call.args[2:] else call.kwargs.get("label", "")
        for call in (*registry.counter.call_args_list, *registry.timing.call_args_list)
    }
    described = re.findall(r"^# HELP (\S+) (.*)\n# TYPE \1 (\w+)", served, re.MULTILINE)
    return [
        Metric(name, kind, labels.get(name, ""), description)
        for name, description, kind in described
    ]


def _nomads_gauge_rows() -> Iterator[str]:
    """Yield a row for each gauge with a Nomad name.

    These gauges are not declared like the others, but are read from the state at each scrape.
    """
    of_job, resources = ("job", "namespace"), ("cpu", "memory")
    for family, members, labels, need in (
        ("autopilot", ("healthy",), (), ""),
        ("job_status", tuple(JobStatus), (), ""),
        (
            "job_summary",
            GroupSummary.__struct_fields__,
            (*of_job, "task_group"),
            "`list-jobs`",
        ),
        ("blocked_evals", ("total_blocked",), (), ""),
        ("blocked_evals", resources, ("datacenter", "node_class"), "`node:read`"),
        ("blocked_evals.job", resources, of_job, "`list-jobs`"),
    ):
        for member in members:
            dotted = f"{PREFIX}{family}.{member}"
            yield row(
                f"`{dotted.replace('.', '_')}`",
                "gauge",
                ", ".join(f"`{label}`" for label in labels),
                describe_gauge(dotted),
                need,
            )


def settings_page() -> str:
    """Return the page of settings: its handwritten part, and a row for each setting."""
    headings = ("Setting", "Environment", "Default", "Unit", "Takes", "What for")
    lines = [NOTE, "", row(*headings), row(*["---"] * len(headings))]
    for setting in SETTINGS:
        default = getattr(ServerConfig(), setting)
        words = setting.split("_")
        lines.append(
            row(
                f"`{setting}`",
                f"`{environment_name(setting)}`",
                f"`{default}`" if default or default == 0 else "none",
                "seconds" if "s" in words else "bytes" if "bytes" in words else "",
                allowed(setting),
                description(setting),
            )
        )
    return _handwritten("settings.md") + "\n".join([*lines, ""])


PAGES: Final = {
    "reference/api.md": api_page,
    "reference/cli.md": commands_page,
    "reference/job-fields.md": job_page,
    "reference/metrics.md": metrics_page,
    "reference/python-api.md": python_page,
    "reference/settings.md": settings_page,
}


def main() -> None:
    """Write all the generated pages."""
    for name, page in PAGES.items():
        (DOCS / name).write_text(page(), encoding="utf-8")


if __name__ == "__main__":
    main()
