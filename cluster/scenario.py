"""Reads and writes scenarios: TOML files with the faults and operations of one run.

    name = "a leader dies while a snapshot is due"
    seed = 7
    duration_ms = 8000
    settings = { snapshot_entries = 12 }
    workload = { operations_per_s = 50 }
    steps = [
      { at_ms = 3000, fault = "kill", target = "leader", for_ms = 800 },
      { at_ms = 3400, fault = "isolate", target = "follower", until = "snapshot_needed" },
    ]

A step names a fault of the catalogue (`cluster.faults`), its target and its parameters.
Clients run the operations listed under `operations`, and others drawn from the seed as
`workload` says. Parsing is strict: an error names the key that is wrong. The same format
serves for simulated and for real servers.
"""

import difflib
import json
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta

from cluster.faults.catalogue import CATALOGUE, CONDITIONS, FaultKind, Value
from cluster.history import Part
from cluster.stage import TARGETS, Engine, names_of
from cluster.workload.operations import AddMachine, Aim, Operation, RunTasks, Workload
from nodestate.config.settings import ServerConfig
from nodestate.errors import TextError
from nodestate.formats.texts import text_of
from nodestate.model.versions import LATEST_VERSION, OLDEST_LIVE_VERSION
from nodestate.server.calls.changes import WRITES_MAX

DURATION_MS_MAX: Final = 24 * 3_600_000
STEPS_MAX: Final = 10_000
_WIDTH: Final = 88
_INDENT: Final = "  "

Time = Annotated[int, Meta(ge=0, le=DURATION_MS_MAX)]


class ScenarioError(Exception):
    """A scenario is invalid; the message says which key is wrong, and why."""


class Step(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One fault of a scenario; it begins `at_ms` simulated or real milliseconds after the start.

    `target` is a server's name or one of `stage.TARGETS`. A lasting fault ends after
    `for_ms`, or as soon as `until` is true; without either, when the scenario ends.
    `parameters` has only the given values; the fault's function has the defaults.
    """

    at_ms: Time
    fault: str
    target: str = ""
    for_ms: Time = 0
    until: str = ""
    parameters: dict[str, Value] = {}

    def describe_parameters(self) -> str:
        """Return the given parameters as `name=value` pairs, for the history."""
        return " ".join(f"{name}={value}" for name, value in self.parameters.items())


class Environment(
    msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True
):
    """How the simulated network, disks and clocks behave while there is no fault.

    Delays and offsets are drawn up to these maxima. In a scenario file this is the
    table `surroundings`.
    """

    delay_ms_max: Annotated[float, Meta(ge=0, le=10_000)] = 4.0
    sync_ms_max: Annotated[float, Meta(ge=0, le=10_000)] = 3.0
    clock_offset_ms_max: Time = 0
    chunk_bytes: Annotated[int, Meta(ge=1, le=1 << 20)] = 256 << 10
    """The size of the chunks in which a snapshot is sent."""
    writes_max: Annotated[int, Meta(ge=1, le=WRITES_MAX)] = WRITES_MAX
    """How many recent writes to a table a server remembers, to answer what has changed."""
    state_version: Annotated[int, Meta(ge=OLDEST_LIVE_VERSION, le=LATEST_VERSION)] = (
        LATEST_VERSION
    )
    """The state version that the first leader upgrades to. A scenario with jobs always gets the
    latest version."""
    inventory_tools: Annotated[int, Meta(ge=0, le=16)] = 0
    """How many tools keep an inventory of external nodes; only for a scenario with jobs."""


class Exhibit(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A publicly known bug that a scenario re-creates, as `scripts/lab museum` describes it.

    `flaw` names the patch that re-creates the bug; `violated` is the promise it breaks.
    """

    title: str
    story: str
    thread: str
    flaw: str
    violated: str


class Scenario(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A cluster, and the faults and operations that are played on it.

    `settings` are those of `nodestate.config.settings`, the same for every server; they may be
    lower than an operator is allowed to set them. With `has_jobs`, nodes have agents and jobs to
    run. A storm in which fewer than `fault_kinds_min` kinds of fault took effect, or fewer than
    `replacements_min` members were replaced, is inconclusive. `parts` are further workloads, which
    are drawn from the seed.
    """

    name: str
    seed: Annotated[int, Meta(ge=0)] = 1
    servers: Annotated[int, Meta(ge=1, le=5)] = 3
    duration_ms: Time = 4000
    quiet_ms: Time = 0
    has_jobs: bool = False
    fault_kinds_min: Annotated[int, Meta(ge=0)] = 0
    replacements_min: Annotated[int, Meta(ge=0)] = 0
    parts: tuple[Part, ...] = ()
    exhibit: Exhibit | None = None
    settings: dict[str, Value] = {}
    environment: Environment = msgspec.field(default=Environment(), name="surroundings")
    workload: Workload | None = None
    steps: Annotated[tuple[Step, ...], Meta(max_length=STEPS_MAX)] = ()
    operations: tuple[Operation, ...] = ()

    @property
    def has_aims(self) -> bool:
        return any(isinstance(one, Aim) for one in self.operations)

    @property
    def has_hosts(self) -> bool:
        """Whether the simulation runs real agents."""
        kinds = (AddMachine, RunTasks, Aim)
        return any(isinstance(one, kinds) for one in self.operations)

    def impossible(self, engine: Engine) -> dict[str, str]:
        """Return the faults that an engine cannot inject, each with the reason."""
        faults = [CATALOGUE[step.fault] for step in self.steps]
        return {one.name: one.absent for one in faults if engine not in one.engines()}


def read_scenario(path: Path) -> Scenario:
    """Read a scenario's file; raises `OSError`, or a `ScenarioError` that names the file."""
    try:
        text = text_of(path.read_bytes())
        return decode_scenario(text.replace("\r\n", "\n").replace("\r", "\n"))
    except (ScenarioError, TextError) as error:
        raise ScenarioError(f"{path}: {error}") from error


def decode_scenario(text: str) -> Scenario:
    """Read a scenario; raises `ScenarioError`."""
    try:
        content = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ScenarioError(f"no TOML: {error}") from error
    steps = content.get("steps", [])
    if not isinstance(steps, list):
        raise ScenarioError("steps: not a list of tables")
    content["steps"] = [_with_parameters(at, step) for at, step in enumerate(steps)]
    try:
        scenario = msgspec.convert(content, Scenario)
    except msgspec.ValidationError as error:
        # Our message begins with the key, whereas msgspec says "Expected … - at
        # `$.steps[2].at_ms`".
        what, _, where = str(error).partition(" - at `$")
        key = where.rstrip("`").removeprefix(".")
        raise ScenarioError(f"{key}: {what}" if key else what) from error
    settings = ServerConfig.__struct_fields__
    for name in scenario.settings:
        if name not in settings:
            raise ScenarioError(f"settings.{name}: {_unknown(name, settings)}")
    names = names_of(scenario.servers)
    for number, step in enumerate(scenario.steps):
        for key, what in _complaints_of(step, names):
            raise ScenarioError(f"steps[{number}].{key}: {what}")
    return scenario


def _with_parameters(number: int, step: Any) -> Any:
    """Return a step with its fault's own keys moved under `parameters`."""
    if not isinstance(step, dict):
        raise ScenarioError(f"steps[{number}]: not a table")
    common = {name: step[name] for name in step if name in Step.__struct_fields__}
    if "parameters" in common:
        raise ScenarioError(f"steps[{number}].parameters: say them beside the fault")
    own = {name: step[name] for name in step if name not in common}
    return {**common, "parameters": own}


def _complaints_of(step: Step, names: Sequence[str]) -> Iterator[tuple[str, str]]:
    fault = CATALOGUE.get(step.fault)
    if fault is None:
        yield "fault", _unknown(step.fault, CATALOGUE)
        return
    if step.target and step.target not in (*names, *TARGETS):
        yield "target", _unknown(step.target, (*names, *TARGETS))
    if step.until and step.until not in CONDITIONS:
        yield "until", _unknown(step.until, CONDITIONS)
    for name, value in step.parameters.items():
        complaint = _complaint_about(fault, name, value)
        known = {"other": [*names, *TARGETS], "member": names, "to": names}.get(name)
        if known and value and value not in known:
            complaint = complaint or _unknown(str(value), known)
        if complaint:
            yield name, complaint


def _complaint_about(fault: FaultKind, name: str, value: Value) -> str:
    known = {parameter.name: parameter for parameter in fault.parameters}
    if name not in known:
        return f"for {fault.name!r}, {_unknown(name, known)}"
    expected = known[name]
    if type(value) is not type(expected.default):
        return f"{value!r} is no {type(expected.default).__name__}"
    if expected.choices and value not in expected.choices:
        return _unknown(str(value), expected.choices)
    return ""


def _unknown(name: str, known: Mapping[str, Any] | Sequence[str]) -> str:
    close = difflib.get_close_matches(name, known, n=1)
    guess = f"is it {close[0]!r}?" if close else f"there are {', '.join(known)}"
    return f"{name!r} is not known; {guess if known else 'there is none'}"


# Writing


def encode_scenario(scenario: Scenario) -> str:
    """Return a scenario as TOML that decodes to an equal scenario; defaults are left out."""
    content = _plain(scenario)
    exhibit = content.pop("exhibit", None)
    lines = [f"{key} = {_value(value)}" for key, value in content.items()]
    if exhibit:
        lines += ["", "[exhibit]"]
        lines += [f"{key} = {_value(value)}" for key, value in exhibit.items()]
    return "\n".join(lines) + "\n"


def _plain(value: Any) -> Any:
    """Convert structs to dicts without default values; a step's parameters become its own keys."""
    if isinstance(value, tuple):
        return [_plain(one) for one in value]
    if not isinstance(value, msgspec.Struct):
        return value
    table = {
        field.encode_name: _plain(getattr(value, field.name))
        for field in msgspec.structs.fields(value)
        if getattr(value, field.name) not in (field.default, {})
    }
    if tag := value.__struct_config__.tag:
        table = {"at_ms": table["at_ms"], "do": tag, **table}
    table.update(table.pop("parameters", {}))
    return table


def _value(value: Any) -> str:
    """Return a value in TOML; strings are escaped as in JSON, and DEL as well."""
    match value:
        case dict():
            pairs = ", ".join(f"{key} = {_value(one)}" for key, one in value.items())
            return f"{{ {pairs} }}" if pairs else "{}"
        case list():
            lines = [f"{_INDENT}{_value(one)},\n" for one in value]
            return f"[\n{''.join(lines)}]"
        case str() if "\n" in value or len(value) > _WIDTH:
            escaped = [_quoted(line)[1:-1] for line in value.split("\n")]
            return '"""\n' + "\n".join(escaped) + '"""'
        case str():
            return _quoted(value)
        case _:
            return json.dumps(value)


def _quoted(text: str) -> str:
    return json.dumps(text, ensure_ascii=False).replace("\x7f", "\\u007F")
