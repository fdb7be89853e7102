"""Converts a job file in HCL to the JSON that Nomad's command line makes of it."""

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, Final, NamedTuple

from nodestate.jobspec import file_blocks
from nodestate.jobspec.file_blocks import Field, Form, Schema, read_pairs
from nodestate.jobspec.later_fields import SECRETS_MAX
from nodestate.languages.hcl.evaluator import (
    Evaluator,
    Expanded,
    Names,
    check_labels,
    check_names,
    unexpected,
)
from nodestate.languages.hcl.functions import FUNCTIONS, Function
from nodestate.languages.hcl.grammar import parse_body
from nodestate.languages.hcl.syntax import (
    Argument,
    Block,
    Body,
    HclError,
    ObjectOf,
    Source,
    Span,
)
from nodestate.languages.hcl.values import Budget, Value, as_json, as_map, as_string
from nodestate.languages.hcl.variables import DECLARATIONS, Inputs, declare
from nodestate.model.text import excerpt

Json = dict[str, Any]


class JobFile(NamedTuple):
    """The result of reading a job file: the job's JSON, and the names of the declared variables.

    The JSON has every key of Nomad 1.6.3, also those that the file leaves out.
    """

    job: Json
    variables: frozenset[str]


def read_job_file(
    source: Source, inputs: Inputs, outside: Mapping[str, Function]
) -> JobFile:
    """Read a job file; `HclError` says where the first fault is.

    `outside` has the functions that are not pure: `uuidv4`, and those that read files.
    """
    body = parse_body(source)
    check_names(body, (), ("job", *DECLARATIONS))
    start = Span(source, 0, 0)
    evaluator = Evaluator({**FUNCTIONS, **outside}, Budget(start))
    declare(evaluator, body, inputs)
    jobs = [block for block in body.blocks if block.name == "job"]
    if not jobs:
        raise HclError(start, "Missing job block", "A job block is required.")
    if len(jobs) > 1:
        raise _duplicate(jobs[1], jobs[0].span)
    job = _read_block(evaluator, Expanded(jobs[0], {}), file_blocks.JOB)
    evaluator.budget.weigh(job)  # one `vault` block may have been copied to many tasks
    return JobFile(job, frozenset(evaluator.variables or ()))


def _read_block(evaluator: Evaluator, expanded: Expanded, schema: Schema) -> Json:
    block, names = expanded
    check_labels(block, 1 if schema.label else 0)
    read = dict(schema.blank)
    evaluator.budget.spend(len(read))
    if schema.label:
        read[schema.label] = evaluator.budget.weigh(block.labels[0])
    seen: dict[str, Span] = {}
    for argument in block.body.arguments.values():
        field = _field(schema, argument)
        seen[argument.name] = argument.span
        read[field.key] = evaluator.read(argument.value, names, partial(_value, field))
    for inner in evaluator.blocks(block.body, names):
        field, name = _field(schema, inner.block), inner.block.name
        if field.form is Form.BLOCKS:
            read[field.key] = read.get(field.key) or []
            read[field.key].append(_read_block(evaluator, inner, field.schema))
        elif field.form is Form.BLOCKS_BY_LABEL:
            one = _read_block(evaluator, inner, field.schema)
            read[field.key] = read[field.key] or {}
            if inner.block.labels[0] in read[field.key]:
                detail = f"An earlier {name} block has the same label."
                raise HclError(inner.block.span, f"Duplicate {name} block", detail)
            read[field.key][inner.block.labels[0]] = one
        else:
            if name in seen:
                raise _duplicate(inner.block, seen[name])
            read[field.key] = _read_single(evaluator, inner, field)
            seen[name] = inner.block.span
    if finish := _FINISH.get(id(schema)):
        finish(read, block)
    return read


def _field(schema: Schema, item: Argument | Block) -> Field:
    """Return the field that an argument or a block sets."""
    field = schema.fields.get(item.name)
    if field is not None and (
        field.form in {Form.PAIRS, Form.FREE}
        or (field.form is Form.ARGUMENT) == isinstance(item, Argument)
    ):
        return field
    fields = schema.fields
    arguments = [name for name in fields if fields[name].form is Form.ARGUMENT]
    raise unexpected(item, arguments, [one for one in fields if one not in arguments])


def _value(field: Field, value: Value) -> Any:
    if value is None:
        return field.unset
    if field.form is Form.FREE:
        return as_json(as_map(value))
    return (
        read_pairs(field.read, value) if field.form is Form.PAIRS else field.read(value)
    )


def _duplicate(block: Block, first: Span) -> HclError:
    detail = f"Only one {block.name} block is allowed. Another was defined at {first}."
    return HclError(block.span, f"Duplicate {block.name} block", detail)


def _read_single(evaluator: Evaluator, expanded: Expanded, field: Field) -> Json:
    if field.form is Form.BLOCK:
        return _read_block(evaluator, expanded, field.schema)
    block, names = expanded
    check_labels(block, 0)
    if field.form is Form.FREE:
        read = _read_free(evaluator, block.body, names)
        return {key: value for key, value in read.items() if value is not None}
    for inner in block.body.blocks:
        detail = f'A {block.name} block holds only "name = value".'
        raise HclError(inner.span, "Unsupported block type", detail)
    evaluator.budget.weigh(list(block.body.arguments))
    return {
        name: evaluator.read(argument.value, names, field.read)
        for name, argument in block.body.arguments.items()
    }


def _read_free(evaluator: Evaluator, body: Body, names: Names) -> Json:
    """Read a block that has no schema, into the form that HCL 1 gave and the drivers expect.

    Nested blocks become a list of objects, and so does an object literal.
    """
    evaluator.budget.weigh(list(body.arguments))
    read: Json = {}
    for name, (_, _, node) in body.arguments.items():
        value = evaluator.read(node, names, as_json)
        read[name] = [value] if isinstance(node, ObjectOf) else value
    blocks: dict[str, list[Json]] = {}
    for block, inner in evaluator.blocks(body, names):
        evaluator.budget.weigh([block.name, *block.labels])
        one = _read_free(evaluator, block.body, inner)
        if read.get(block.name) is not None:
            detail = f"{excerpt(block.name)} is an argument too: write only blocks."
            raise HclError(block.span, "Conflicting block", detail)
        for label in reversed(block.labels):
            one = {label: [one]}
        blocks.setdefault(block.name, []).append(one)
    return read | blocks


# The functions below finish the blocks whose JSON is not simply their arguments.


def _short_forms(rule: Json) -> dict[str, Json]:
    """Return the JSON keys that each short form in a constraint or affinity stands for.

    A short form is an argument such as `version = "> 1"`.
    """
    forms = {}
    for name in file_blocks.SHORT_OPERATORS:
        if value := rule[name]:
            forms[name] = {"Operand": name, "RTarget": value}
    if (is_distinct := rule.get("distinct_hosts")) is not None:
        value = as_string(is_distinct)
        forms["distinct_hosts"] = {"Operand": "distinct_hosts", "RTarget": value}
    if value := rule.get("distinct_property"):
        forms["distinct_property"] = {"Operand": "distinct_property", "LTarget": value}
    return forms


def _finish_rule(rule: Json, block: Block) -> None:
    """Expand a short form. Nomad would drop whatever conflicts with it, and so is not followed."""
    for name, meant in _short_forms(rule).items():
        if any(rule[key] not in {"", value} for key, value in meant.items()):
            detail = f'"{name}" is a rule by itself: give each rule a block of its own.'
            raise HclError(block.span, f"Conflicting arguments in {block.name}", detail)
        rule.update(meant)
    for name in (*file_blocks.SHORT_OPERATORS, "distinct_hosts", "distinct_property"):
        rule.pop(name, None)
    rule["Operand"] = rule["Operand"] or "="


def _finish_network(network: Json, _: Block) -> None:
    if ports := network["DynamicPorts"]:
        reserved = network["ReservedPorts"] or []
        reserved += [one for one in ports if one["Value"] > 0]
        network["DynamicPorts"] = [one for one in ports if one["Value"] <= 0] or None
        network["ReservedPorts"] = reserved or None


def _finish_group_scaling(scaling: Json, block: Block) -> None:
    scaling["Type"] = scaling["Type"] or "horizontal"
    if scaling["Type"] != "horizontal":
        detail = 'The type of a group\'s scaling policy is "horizontal".'
        raise HclError(block.span, "Invalid group scaling type", detail)
    if scaling["Max"] is None:
        detail = 'The argument "max" is required, but no definition was found.'
        raise HclError(block.span, "Missing required argument", detail)


def _finish_task_scaling(scaling: Json, block: Block) -> None:
    kind = f"vertical_{scaling.pop('label').lower()}"
    if kind not in {"vertical_cpu", "vertical_mem"} or scaling["Type"] not in {
        "",
        kind,
    }:
        detail = 'A task\'s scaling policy is named "cpu" or "mem", and needs no type.'
        raise HclError(block.span, "Invalid scaling policy", detail)
    scaling["Type"] = kind


def _finish_task(task: Json, block: Block) -> None:
    kinds = [policy["Type"] for policy in task["ScalingPolicies"] or ()]
    if len(set(kinds)) < len(kinds):
        detail = 'A task has at most one scaling block for "cpu" and one for "mem".'
        raise HclError(block.span, "Duplicate scaling block", detail)
    if task["CSIPluginConfig"] is None:
        del task["CSIPluginConfig"]
    identities, task["Identity"] = task["Identity"] or (), None
    for identity in identities:
        if identity.get("Name") not in (None, "", "default"):
            task.setdefault("Identities", []).append(identity)
        elif task["Identity"] is None:
            task["Identity"] = identity
        else:
            detail = "Only one identity block of a task may be without a name."
            raise HclError(block.span, "Duplicate identity block", detail)


def _hand_down(outer: Json, tasks: Iterable[Json], block: Block) -> None:
    """Move the `vault` and `secret` blocks of a job or group to its tasks; a task's own win."""
    vault, secrets = outer.pop("Vault"), outer.pop("Secrets", ())
    if len(secrets) > SECRETS_MAX:
        detail = f"A task has at most {SECRETS_MAX} secret blocks."
        raise HclError(block.span, "Too many secret blocks", detail)
    for task in tasks:
        task["Vault"] = task["Vault"] or vault
        own = {one["Name"] for one in task.get("Secrets", ())}
        if added := [one for one in secrets if one["Name"] not in own]:
            task["Secrets"] = [*added, *task.get("Secrets", ())]


def _finish_group(group: Json, block: Block) -> None:
    _hand_down(group, group["Tasks"] or (), block)


def _finish_periodic(periodic: Json, _: Block) -> None:
    if periodic["Spec"] is not None or periodic["Specs"] is not None:
        periodic["SpecType"] = "cron"


def _finish_job(job: Json, block: Block) -> None:
    label = job.pop("label")
    for key in ("ID", "Name"):
        job[key] = label if job[key] is None else job[key]
    blank = {key: None for key in file_blocks.GROUP.blank if key != "Vault"}
    alone = [
        {**blank, "Name": task["Name"], "Tasks": [task]}
        for task in job.pop("Tasks") or ()
    ]
    job["TaskGroups"] = [*alone, *(job["TaskGroups"] or ())] or None
    tasks = (task for group in job["TaskGroups"] or () for task in group["Tasks"] or ())
    _hand_down(job, tasks, block)


_FINISH: Final[dict[int, Callable[[Json, Block], None]]] = {
    id(file_blocks.CONSTRAINT): _finish_rule,
    id(file_blocks.AFFINITY): _finish_rule,
    id(file_blocks.NETWORK): _finish_network,
    id(file_blocks.GROUP_SCALING): _finish_group_scaling,
    id(file_blocks.TASK_SCALING): _finish_task_scaling,
    id(file_blocks.TASK): _finish_task,
    id(file_blocks.GROUP): _finish_group,
    id(file_blocks.PERIODIC): _finish_periodic,
    id(file_blocks.JOB): _finish_job,
}
