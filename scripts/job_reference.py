"""Generates the reference page of a job's blocks, fields and variables, for `scripts.reference`.

Names and types come from the job parser's table, and each field's support from `field_kinds`.
Defaults and variables come from running a sample job through the code of the servers and the agent.
The descriptions, or "meanings", are in `job_fields.toml`; a missing or unused one is an error.
"""

import json
import tomllib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple, get_args, get_origin

import msgspec

from nodestate.agents.assignments import Assignment
from nodestate.agents.environment import environment_of, node_variables
from nodestate.agents.host.launch import IN_A_CONTAINER, INHERITED, RawExecConfig
from nodestate.jobspec import blocks, file_blocks
from nodestate.jobspec.defaults import complete_job
from nodestate.jobspec.docker_config import DockerConfig
from nodestate.jobspec.field_kinds import KINDS, Kinds
from nodestate.jobspec.file_blocks import Field, Form, Schema
from nodestate.jobspec.job_file import read_job_file
from nodestate.jobspec.shown import shown_job
from nodestate.languages.hcl.syntax import Source
from nodestate.languages.hcl.variables import Inputs
from nodestate.model.decoding import keys_of
from nodestate.model.job import (
    Job,
    MigrateStrategy,
    ReschedulePolicy,
    RestartPolicy,
    Task,
    TaskGroup,
)
from nodestate.model.text import format_duration
from scripts.pages import NOTE, row, table

MEANINGS: Final = Path(__file__).with_name("job_fields.toml")
LABEL: Final = "LABEL"
WORKS: Final = "works"

_HEAD: Final = f"""\
{NOTE}

# Blocks and fields of a job

All that a job file may contain, and [the variables that a task gets](#variables-of-a-task).
[Run a job](../jobs/run-a-job.md) is the guide, and [Job files](job-files.md) describes the language.

A job is a `job` block with `group` blocks, which have `task` blocks. A field without a default is
empty, zero or not set. A duration is written as `"1h30m"`, and a map as a block or as `{{ key = "value" }}`.

| Support | Meaning |
| --- | --- |
| {WORKS} | It works with both agents, unless its meaning or [Compatibility](compatibility.md#what-a-job-may-contain) says otherwise. |
| later | It works, but Nomad 1.6.3 lacks it. [Some of these](compatibility.md#later-and-ignored-fields) need nodestate's agent. |
| ignored | It is accepted, and has no effect. |
| missing | No agent has it, so the group [is not placed](compatibility.md#what-a-job-may-contain). |
"""
_VARIABLES: Final = f"""\
## Variables of a task

A task has these in its environment. `${{NAME}}` stands for them in `config`, `env`, `meta`, services,
checks and artifacts, and in the paths of templates and secrets. In a template's text, write
`{{{{ env "NAME" }}}}`. `{LABEL}` is the label of a port. In a name, each character but a letter, a
digit or a dot becomes `_`.

A process also gets the agent's {", ".join(f"`{name}`" for name in INHERITED)}.
If it runs as another user, `HOME` and `USER` are that user's. Other variables come from
[`env`](#task), a [template](#template) or [`identity`](#identity).
"""
_OF_NODE: Final = (
    "These are not in the environment, but `${…}` and templates can name them:\n"
)
_OTHER_RECORDS: Final = {
    "Migrate": MigrateStrategy,
    "Reschedule": ReschedulePolicy,
    "DispatchPayload": msgspec.defstruct("DispatchPayload", []),
}
"""The record types of the blocks whose enclosing record does not declare them as records."""
_TYPES: Final = {
    file_blocks.TEXT.read: "string",
    file_blocks.TEXTS.read: "list of strings",
    file_blocks.BOOL.read: "bool",
    file_blocks.DURATION.read: "duration",
}
_FORMS: Final = {
    Form.BLOCK: "block",
    Form.BLOCKS: "blocks",
    Form.BLOCKS_BY_LABEL: "blocks",
    Form.PAIRS: "map",
    Form.FREE: "block",
}


class Block(NamedTuple):
    """A supported block of a job file, at one place in the nesting of blocks.

    `names` is the path to the block in HCL, and `keys` is the same path in the job's JSON.
    """

    kind: type[msgspec.Struct]
    schema: Schema
    names: tuple[str, ...]
    keys: tuple[str, ...]
    is_later: bool = False
    """Whether Nomad 1.6.3 lacks the whole block."""

    def owner_of(self, key: str) -> type[msgspec.Struct]:
        """Return the record type that declares `key`, one of this block's keys.

        That is not always `kind`: the parser passes some blocks down to a job's groups or tasks.
        """
        if self.kind in (Job, TaskGroup) and key in ("Vault", "Secrets"):
            return Task
        return TaskGroup if key == "Tasks" else self.kind

    def support(self, field: Field) -> str:
        kinds = KINDS.get(self.owner_of(field.key), Kinds(""))
        if field.key in kinds.harmless.split():
            return "ignored"
        if field.key in kinds.needed.split():
            return "missing"
        is_later = self.is_later or field.key not in self.schema.blank
        return "later" if is_later else WORKS

    def inner(self) -> dict[str, Block]:
        found = {}
        for name, field in self.schema.fields.items():
            if field.schema and self.support(field) in (WORKS, "later"):
                keys = keys_of(self.owner_of(field.key)).values()
                records = {one.name: one.record for one in keys if one.record}
                kind = {**_OTHER_RECORDS, **records, **blocks.RECORDS}[field.key]
                path = (*self.names, name), (*self.keys, field.key)
                is_later = self.support(field) == "later"
                found[name] = Block(kind, field.schema, *path, is_later)
        return found

    def walk(self) -> Iterator[Block]:
        yield self
        for one in self.inner().values():
            yield from one.walk()

    def sample(self) -> str:
        """Return the block as sample HCL, with all inner blocks and only required arguments."""
        inner = [one.sample() for one in self.inner().values()]
        if self.schema is file_blocks.GROUP_SCALING:
            inner.append("max = 1")
        label = f'"{LABEL}"' if self.schema.label else ""
        return "\n".join([f"{self.names[-1]} {label} {{", *inner, "}"])


def job_page() -> str:
    """Return the Markdown of the page of job fields."""
    meanings = tomllib.loads(MEANINGS.read_text(encoding="utf-8"))
    root = Block(Job, file_blocks.JOB, ("job",), ())
    places: dict[type, list[Block]] = {}
    for block in root.walk():
        places.setdefault(block.kind, []).append(block)
    by_name = {found[0].names[-1]: found for found in places.values()}
    assert {*by_name, "raw_exec", "docker", "variables"} == {*meanings}
    titles = {found[0].kind: name for name, found in by_name.items()}
    jobs = [_completed(root, kind) for kind in ("service", "batch")]
    parts = [_HEAD]
    parts += (
        _section(by_name[name], titles, jobs, texts)
        for name, texts in meanings.items()
        if name in by_name
    )
    parts.append(_driver("raw_exec", RawExecConfig, meanings["raw_exec"]))
    parts.append(_driver("docker", DockerConfig, meanings["docker"]))
    parts += _variables(meanings["variables"])
    left = {name: [*texts] for name, texts in meanings.items() if texts}
    assert not left, f"meanings of nothing: {left}"
    return "\n".join(parts)


def _completed(root: Block, kind: str) -> Any:
    """Return the sample job as a server shows it."""
    sent = read_job_file(Source("sample", root.sample()), Inputs(), {}).job
    return msgspec.to_builtins(shown_job(complete_job({**sent, "Type": kind})))


def _section(
    places: list[Block], titles: dict[type, str], jobs: list[Any], texts: dict[str, str]
) -> str:
    # Prefer the block inside a group: it has what the job passes down, with all defaults filled in.
    block = next((one for one in places if "group" in one.names), places[0])
    name, inner = block.names[-1], block.inner()
    outer = dict.fromkeys(one.names[-2] for one in places if one.names[1:])
    links = ", ".join(f"[`{one}`](#{one})" for one in outer)
    form = f'`{name} "{LABEL}" {{ … }}`' if block.schema.label else f"`{name} {{ … }}`"
    lines = [
        f"## {name}\n",
        f"{form}{links and ', in '}{links}. {texts.pop('about')}\n",
    ]
    rows = []
    for word, field in block.schema.fields.items():
        support, default, meaning = block.support(field), "", ""
        if word in inner:
            title = titles[inner[word].kind]
            meaning = texts.pop(word, f"See [`{title}`](#{title}).")
        elif support in (WORKS, "later"):
            is_short = word in file_blocks.SHORT_OPERATORS
            meaning = "Short for that `operator` and a `value`." if is_short else ""
            meaning = meaning or texts.pop(word)
            # If the description says that the field is required, or names its default, the sample's
            # value would mislead.
            is_said = "Required" in meaning or "y default" in meaning
            default = "" if is_said else _defaults(block, field, jobs)
        else:
            meaning = texts.pop(word, "")
        kind = _FORMS.get(field.form) or _TYPES.get(field.read, "number")
        cells = row(f"`{word}`", kind, default, support, meaning)
        rows.append((support not in (WORKS, "later"), word in inner, cells))
    lines.append(table("Field", "Type", "Default", "Support", "Meaning"))
    lines += [cells for *_, cells in sorted(rows, key=lambda one: one[:2])]
    return "\n".join([*lines, ""])


def _defaults(block: Block, field: Field, jobs: list[Any]) -> str:
    """Return a field's default in a service job, and also in a batch job if that differs."""
    usual = msgspec.to_builtins(block.kind())
    in_service, in_batch = (_at(job, block.keys) for job in jobs)
    service, batch = (
        _written({**usual, **one}.get(field.key), field)
        for one in (in_service, in_batch or in_service)
    )
    if service == batch or block.kind not in (RestartPolicy, ReschedulePolicy):
        return service
    return f"{service or 'none'}; batch: {batch or 'none'}"


def _at(found: Any, keys: tuple[str, ...]) -> Any:
    """Return the block at `keys` in the sample job; empty if the job's type has no such block."""
    for key in keys:
        found = found.get(key) or {}
        found = found.get(LABEL, found) if isinstance(found, dict) else found[-1]
    return found


def _written(value: object, field: Field | None = None) -> str:
    if (not value and value is not False) or LABEL in str(value):
        return ""
    if field and field.read is file_blocks.DURATION.read and isinstance(value, int):
        text = format_duration(value)
        value = text.replace("m0s", "m").replace("h0m", "h")
    return f"`{json.dumps(value)}`"


def _driver(name: str, config: type[msgspec.Struct], texts: dict[str, str]) -> str:
    lines = [f"## config of {name}\n", f"{texts.pop('about')}\n"]
    lines.append(table("Option", "Type", "Default", "Meaning"))
    for one in msgspec.structs.fields(config):
        default = "" if one.default is msgspec.NODEFAULT else _written(one.default)
        lines.append(
            row(f"`{one.name}`", _type(one.type), default, texts.pop(one.name))
        )
    return "\n".join([*lines, ""])


def _type(hint: Any) -> str:
    inner = next(iter(get_args(hint)), None)
    if get_origin(hint) is dict:
        return "map"
    if get_origin(hint) in (tuple, list):
        is_block = isinstance(inner, type) and issubclass(inner, msgspec.Struct)
        return (
            _type(inner).replace("block", "blocks") if is_block else "list of strings"
        )
    if inner is not None:
        return _type(inner)  # an optional type, `X | None`
    if issubclass(hint, msgspec.Struct):
        return f"block of {', '.join(f'`{one}`' for one in hint.__struct_fields__)}"
    return {bool: "bool", int: "number", str: "string"}[hint]


def _variables(texts: dict[str, str]) -> Iterable[str]:
    """Yield the tables of variables, from a sample task that has every kind of variable."""
    port = {"Label": LABEL, "Value": 1}
    device = {"Vendor": "nvidia", "Type": "gpu", "DeviceIDs": ["0"]}
    tasks = {
        "own": {"Memory": {"MemoryMaxMB": 1}, "Devices": [device]},
        "TASK": {"Networks": [{"DynamicPorts": [port]}]},
    }
    sent = {
        "ID": "id",
        "Job": {"ParentID": "parent", "Meta": {"KEY": ""}},
        "AllocatedResources": {"Tasks": tasks, "Shared": {"Ports": [port]}},
    }
    assignment = msgspec.convert(sent, Assignment)
    node: dict[str, Any] = {"Attributes": {"KEY": ""}, "Meta": {"KEY": ""}}
    node |= dict.fromkeys(("ID", "Name", "Datacenter", "NodeClass", "NodePool"), "")
    own = environment_of(assignment, Task(name="own"), node, IN_A_CONTAINER)
    for head, names in (
        (_VARIABLES, own),
        (_OF_NODE, node_variables(assignment, node)),
    ):
        ordered = sorted(names, key=[*texts].index)
        rows = [row(f"`{name}`", texts.pop(name)) for name in ordered]
        yield "\n".join([head, table("Variable", "Value"), *rows, ""])
