"""Loads and applies the deviations: the intended differences from Nomad's recorded answers.

An entry of `deviations*.toml` names recordings, the steps (or a kind of steps), a reason, and what
is expected instead. The test fails if a step differs from its recording and has no entry.

The test also fails if an entry is unnecessary, because a list that may contain anything proves
nothing. An entry must make a difference to each step that it names. An entry for a kind of steps
must make a difference to at least one step.

No entry can remove a key from an answer, because client programs look keys up.
"""

import json
import tomllib
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

ERROR_HEADERS = {"content-type": "text/plain; charset=utf-8", "vary": "Accept-Encoding"}
DEADLINE_REACHED = {"deadline_reached": "true"}
EVENTS_MAX = 10
_HEAD = {"id", "file", "steps", "kind", "reason"}
_CHANGES = {
    *("status", "text", "text_pattern", "headers"),
    *("json", "set", "like_step", "as_get", "form", "elapsed", "events_last", "rule"),
    *("last_drain", "adds_secret", "drop_headers", "events_total", "event_indexes"),
    *("having", "where", "add", "put", "is_gone", "is_later", "only", "omits_body"),
    "omits_keys",
}


@dataclass(frozen=True)
class Deviation:
    """One entry of `deviations*.toml`, for one of the recordings that it names."""

    name: str
    file: str
    steps: tuple[int, ...]
    kind: str
    reason: str
    change: dict[str, Any]


def load_deviations():
    """Return the entries in the order in which they are applied."""
    return [
        _read({**entry, "file": file})
        for path in sorted(Path(__file__).parent.glob("deviations*.toml"))
        for entry in tomllib.loads(path.read_text())["deviation"]
        for file in entry["file"].split()
    ]


def _read(entry):
    unknown = entry.keys() - _HEAD - _CHANGES
    steps, kind = tuple(entry.get("steps", ())), entry.get("kind", "")
    if unknown or not entry["reason"] or bool(steps) == bool(kind):
        raise ValueError(
            f"deviation {entry}: unknown {unknown}, or not said where or why"
        )
    change = {key: value for key, value in entry.items() if key in _CHANGES}
    return Deviation(entry["id"], entry["file"], steps, kind, entry["reason"], change)


class DeviationList:
    """The deviations of one recording, with a record of the steps that each has changed."""

    def __init__(self, file, entries):
        self._entries = [entry for entry in entries if entry.file == file]
        self._used = set()

    def apply(self, step, expected, recorded):
        """Return what is expected of the step, its deviations taken into account."""
        for number, entry in enumerate(self._entries):
            if step not in entry.steps and not _is_of(entry.kind, expected):
                continue
            changed = _changed(entry.change, expected, recorded)
            if changed != expected:
                self._used.add((number, step))
            expected = changed
        return expected

    def says(self, word, step):
        """Say whether a deviation for this step has the flag `word`, which changes the replay.

        With `adds_secret`, an agent's call carries the node's SecretID. With `as_get`, the expected
        answer is that of the GET request, without its body. With `is_later`, the step reports
        something that has not happened yet. With `omits_body`, the request has no body.
        """
        for number, entry in self._of(step):
            if word in entry.change:
                self._used.add((number, step))
                return True
        return False

    def body_of(self, step, recorded):
        """Return the body to send: without the keys that a deviation lists in `omits_keys`."""
        for number, entry in self._of(step):
            if keys := entry.change.get("omits_keys"):
                self._used.add((number, step))
                is_text = isinstance(recorded, str)
                return _without_keys(
                    json.loads(recorded) if is_text else recorded, keys
                )
        return recorded

    def unused(self):
        """Yield the entries that made no difference to a step that they name."""
        for number, entry in enumerate(self._entries):
            for step in entry.steps:
                if (number, step) not in self._used:
                    yield f"{entry.file} {step}: {entry.name} made no difference"
            if entry.kind and number not in {used for used, _ in self._used}:
                yield f"{entry.file}: {entry.name} made no difference"

    def _of(self, step):
        for number, entry in enumerate(self._entries):
            if step in entry.steps:
                yield number, entry


def _without_keys(value, keys):
    if not isinstance(value, dict):
        return value
    return {
        key: _without_keys(one, keys) for key, one in value.items() if key not in keys
    }


def _is_of(kind, expected):
    """Say whether the expected answer is of the `kind` that a deviation applies to."""
    if kind == "node":
        nodes = expected.json if isinstance(expected.json, list) else [expected.json]
        return any(isinstance(node, dict) and "NodeClass" in node for node in nodes)
    if kind == "any":
        return True
    if kind == "full work":
        return any(_full_work(expected))
    if kind == "job":
        return any(_jobs(expected.json))
    if kind == "missing right":
        return expected.status == 403 and expected.text == "Permission denied"
    if kind == "error of a write":
        return expected.is_write and expected.status >= 400 and expected.status != 405
    return False


def _full_work(expected):
    """Yield the full allocations and evaluations of an answer."""
    shown = expected.json if isinstance(expected.json, list) else [expected.json]
    for record in shown:
        if isinstance(record, dict) and (
            "AllocModifyIndex" in record or _is_evaluation(record)
        ):
            yield record


def _jobs(value):
    """Yield the jobs in an answer: whole ones, also inside of allocations, and listed ones."""
    if isinstance(value, list):
        for element in value:
            yield from _jobs(element)
    elif isinstance(value, dict):
        if "TaskGroups" in value or "JobSummary" in value:
            yield value
        elif "Job" in value:
            yield from _jobs(value["Job"])


def _is_evaluation(record):
    return "TriggeredBy" in record


def _changed(change, expected, recorded):
    """Apply one entry's changes, the coarse ones first."""
    if "like_step" in change:
        like = recorded[change["like_step"]]
        assert like is not None
        expected = replace(like)
    if "status" in change:
        expected = _with_status(change["status"], expected)
    if "text" in change:
        expected = replace(expected, text=change["text"], text_pattern=None)
    if "headers" in change or "drop_headers" in change:
        dropped = {name.lower() for name in change.get("drop_headers", ())}
        added = {k.lower(): v for k, v in change.get("headers", {}).items()}
        kept = {k: v for k, v in expected.headers.items() if k not in dropped}
        expected = replace(expected, headers={**kept, **added})
    for key in ("text_pattern", "form", "elapsed", "events_last", "events_total"):
        if key in change:
            expected = replace(expected, **{key: change[key]})
    if "json" in change:
        expected = replace(expected, json=json.loads(change["json"]), text=None)
    if "set" in change:
        expected = _with_values(change["set"], expected)
    if "only" in change:
        kept = [one for one in expected.json if change["only"].items() <= one.items()]
        expected = replace(expected, json=kept)
    if "having" in change or "where" in change:
        expected = replace(expected, json=_with_objects_changed(expected.json, change))
    if "rule" in change:
        expected = RULES[change["rule"]](expected, change)
    return expected


def _with_status(status, expected):
    """Change the expected status. A success that becomes an error also gets an error's headers.

    It loses its JSON too.
    """
    if status >= 400 > expected.status:
        return replace(
            expected, status=status, headers=ERROR_HEADERS, json=None, text=""
        )
    return replace(expected, status=status)


def _with_values(values, expected):
    """Put values at paths; `=Key` takes the value of the answer's own `Key`."""
    copy = json.loads(json.dumps(expected.json))
    for path, text in values.items():
        for parent, key in _targets(copy, path.split("/")):
            parent[key] = copy[text[1:]] if text[0] == "=" else json.loads(text)
    return replace(expected, json=copy)


def _with_objects_changed(value, change):
    """Apply `change` to each nested object with the keys of `having` and the values of `where`.

    Such an object gets those keys of `add` that it lacks, and all keys of `put`. With `is_gone` it
    is removed from its list. `add` and `put` are JSON texts.
    """
    if isinstance(value, list):
        return [
            _with_objects_changed(one, change)
            for one in value
            if not ("is_gone" in change and _is_meant(one, change))
        ]
    if not isinstance(value, dict):
        return value
    changed = {key: _with_objects_changed(one, change) for key, one in value.items()}
    if not _is_meant(value, change):
        return changed
    added = _with_defaults(changed, json.loads(change.get("add", "{}")))
    return added | json.loads(change.get("put", "{}"))


def _with_defaults(value, defaults):
    inner = {
        key: _with_defaults(value[key], one)
        for key, one in defaults.items()
        if isinstance(one, dict)
    }
    return defaults | value | inner


def _is_meant(value, change):
    return (
        isinstance(value, dict)
        and set(change.get("having", "").split()) <= value.keys()
        and change.get("where", {}).items() <= value.items()
    )


def _targets(value, path):
    """Yield `(container, key)` for each place that a path names; `*` is every element of a list.

    `Key=value` is every element of a list whose `Key` has that value.
    """
    head, *rest = path
    if not isinstance(value, list):
        if not rest:
            yield value, head
        else:
            yield from _targets(value[head], rest)
        return
    key, _, wanted = head.partition("=")
    for element in value:
        if head == "*" or str(element[key]) == wanted:
            yield from _targets(element, rest)


def _with_later_fields(expected, change):
    """Add the fields that later Nomad versions show of a node, alone or in a list (V34)."""
    last_drains = change.get("last_drain", {})

    def add(node):
        last_drain = json.loads(last_drains.get(node["ID"], "null"))
        added = {"LastDrain": last_drain, "NodePool": "default"}
        return {"HostVolumes": None, **node, **added}

    if isinstance(expected.json, list):
        return replace(expected, json=[add(node) for node in expected.json])
    return replace(expected, json=add(expected.json))


def _with_reserved(expected, change):
    """Add a node's reserved resources in their old form too, as `Reserved` (V53)."""
    node = expected.json
    if isinstance(node, list) or node["Reserved"] is not None:
        return expected
    kept = node["ReservedResources"]
    reserved = {
        "CPU": kept["Cpu"]["CpuShares"],
        "MemoryMB": kept["Memory"]["MemoryMB"],
        "DiskMB": kept["Disk"]["DiskMB"],
        "IOPS": 0,
        "Networks": None,
        "Devices": None,
    }
    return replace(expected, json={**node, "Reserved": reserved})


def _with_memory_max(expected, change):
    """Set `MemoryMaxMB` in an allocation's total to its `MemoryMB` (V34).

    In that total, a task without a maximum counts with its memory.
    """
    copy = replace(expected, json=json.loads(json.dumps(expected.json)))
    for record in _full_work(copy):
        if total := record.get("Resources"):
            total["MemoryMaxMB"] = total["MemoryMB"]
    return copy


def _with_later_job_fields(expected, change):
    """Add the fields that later Nomad versions show of a job (V34)."""
    copy = replace(expected, json=json.loads(json.dumps(expected.json)))
    for job in _jobs(copy.json):
        job["NodePool"] = "default"
        if "TaskGroups" not in job:
            job["Namespace"] = job["JobSummary"]["Namespace"]
            continue
        job.update(ConsulNamespace="", NomadTokenID="", VaultNamespace="")
        job.update(DispatchIdempotencyToken="", Multiregion=None)
        for group in job["TaskGroups"]:
            group["Consul"] = {"Namespace": ""}
            for task in group["Tasks"]:
                task.update(CSIPluginConfig=None, ScalingPolicies=None)
                task["RestartPolicy"] = {**group["RestartPolicy"]}
    return copy


def _with_reasons_of_blocked(expected, change):
    """Give a blocked evaluation the placement failures of the evaluation that made it (V34)."""
    failed = {one["BlockedEval"]: one["FailedTGAllocs"] for one in expected.json}
    shown = [
        {**one, "FailedTGAllocs": failed.get(one["ID"], one["FailedTGAllocs"])}
        for one in expected.json
    ]
    return replace(expected, json=shown)


def _with_nothing_exhausted(expected, change):
    change = {
        "where": {"ResourcesExhausted": None},
        "put": '{"ResourcesExhausted": {}}',
    }
    return replace(expected, json=_with_objects_changed(expected.json, change))


def _with_whole_diffs(expected, change):
    """Add the default `Stagger` and `Migrate` to the group that a diff adds or deletes."""
    copy = replace(expected, json=json.loads(json.dumps(expected.json)))
    (group,) = (one for one in copy.json["Diff"]["TaskGroups"] if one["Objects"])
    update = group["Objects"][-1]
    side = "New" if group["Type"] == "Added" else "Old"
    moving = ("HealthCheck", "HealthyDeadline", "MaxParallel", "MinHealthyTime")
    fields = [one for one in update["Fields"] if one["Name"] in moving]
    group["Objects"].append({**update, "Name": "Migrate", "Fields": fields})
    update["Fields"].append({**fields[0], "Name": "Stagger", side: "30000000000"})
    return copy


def _completed_once(expected, change):
    """Drop the events that complete a drain a second time, and expect ten events in all (V39).

    Without those events our list reaches further back, so only its last events are compared.
    """
    node = expected.json
    kept = [event for event in node["Events"] if event["Details"] != DEADLINE_REACHED]
    index = node["ModifyIndex"]
    if index == node["Events"][-1]["CreateIndex"]:
        index = kept[-1]["CreateIndex"]
    headers = {**expected.headers, "x-nomad-index": str(index)}
    return replace(
        expected,
        headers=headers,
        json={**node, "Events": kept, "ModifyIndex": index},
        events_last=len(kept),
        events_total=EVENTS_MAX,
    )


def _without_events(expected, change):
    """Leave out the events of a write that does not happen here."""
    node = expected.json
    kept = [
        event
        for event in node["Events"]
        if event["CreateIndex"] not in change["event_indexes"]
    ]
    return replace(expected, json={**node, "Events": kept})


def _completed_by_plans(expected, _):
    """Leave out the first log entry whose only event is the update of an evaluation."""
    alone = [{"Topic": "Evaluation", "Type": "EvaluationUpdated"}]
    kept = [*expected.json]
    kept.remove(alone)
    return replace(expected, json=kept)


def _every_key(expected, change):
    """Add each field that Nomad omits from an allocation or evaluation, with its zero (V35)."""
    copy = replace(expected, json=json.loads(json.dumps(expected.json)))
    for record in _full_work(copy):
        zeros = EVALUATION_ZEROS if _is_evaluation(record) else ALLOCATION_ZEROS
        record.update(zeros | record)
    return copy


def _job_as_registered(expected, change):
    """Show the job of an allocation as it was when its version was registered."""
    copy = replace(expected, json=json.loads(json.dumps(expected.json)))
    for record in _full_work(copy):
        if "Job" in record:
            record["Job"] |= {"Status": "pending", "Stable": False}
    return copy


ALLOCATION_ZEROS = {
    **dict.fromkeys(("ClientDescription", "DeploymentID", "DesiredDescription"), ""),
    **dict.fromkeys(("FollowupEvalID", "NextAllocation", "NodeName"), ""),
    **dict.fromkeys(("PreemptedByAllocation", "PreviousAllocation"), ""),
    **dict.fromkeys(("DeploymentStatus", "Metrics", "PreemptedAllocations")),
    **dict.fromkeys(("RescheduleTracker", "TaskStates")),
    "DesiredTransition": {"ForceReschedule": None, "Migrate": None, "Reschedule": None},
}
EVALUATION_ZEROS = {
    **dict.fromkeys(("BlockedEval", "DeploymentID", "NextEval", "NodeID"), ""),
    **dict.fromkeys(("PreviousEval", "QuotaLimitReached", "StatusDescription"), ""),
    **dict.fromkeys(("JobModifyIndex", "NodeModifyIndex", "SnapshotIndex", "Wait"), 0),
    **dict.fromkeys(("AnnotatePlan", "EscapedComputedClass"), False),
    "ClassEligibility": None,
    "FailedTGAllocs": {},
    "QueuedAllocations": {},
    "WaitUntil": None,
}

RULES = {
    "every_key": _every_key,
    "job_as_registered": _job_as_registered,
    "completed_by_plans": _completed_by_plans,
    "completed_once": _completed_once,
    "later_fields": _with_later_fields,
    "memory_max": _with_memory_max,
    "reasons_of_blocked": _with_reasons_of_blocked,
    "nothing_exhausted": _with_nothing_exhausted,
    "reserved": _with_reserved,
    "later_job_fields": _with_later_job_fields,
    "whole_diffs": _with_whole_diffs,
    "without_events": _without_events,
}
