"""Normalizes answers about jobs, allocations and evaluations, so that two runs can be compared.

These vary between runs, and are masked: which node an allocation lands on, how many allocations a
node therefore has, ids, times, indexes, and the scheduler's metrics. All else is compared exactly,
key by key. A list of records is reduced to its distinct records after masking.
"""

import json
import re

_ID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_TIME = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?Z")
_NUMBER_IN_NAME = re.compile(r"\[\d+\]$")
TIMES = {"CreateTime", "ModifyTime", "SubmitTime", "AllocationTime"}
ADDRESSES = {"LeaderRPCAddr", "RPCAdvertiseAddr"}
NODE_IDENTITY = {"Name", "HTTPAddr", "Address", "StatusUpdatedAt", "LastDrain"}
JUDGED = "<as a node was judged>"


def normal(value, key=""):
    """Return a JSON value with everything masked that varies between runs."""
    if isinstance(value, dict):
        return _normal_object(value, key)
    if isinstance(value, list):
        if key == "EvalIDs":
            return f"<{len(value)} ids>"
        parts = [normal(part) for part in value]
        return _kinds(parts) if _is_list_of_records(value) else parts
    if isinstance(value, str):
        return _normal_text(value, key)
    if value and (key.endswith("Index") or key in TIMES or key == "HeartbeatTTL"):
        return f"<{key}>"
    return value


def _normal_object(value, key):
    if key in {"Metrics", "FailedTGAllocs"}:
        return {name: _judged(part) for name, part in value.items()}
    if key == "Summary":
        # How many allocations were stopped, and where, depends on where they were placed.
        return {
            group: dict.fromkeys(numbers, "<number>")
            for group, numbers in value.items()
        }
    if "JobType" in value and "NextAllocation" in value:
        # These recordings have no `NextAllocation` in lists; the recordings of deployments compare
        # it exactly.
        value = {**value, "NextAllocation": "<id, if any>"}
    if "PreviousAllocation" in value and "DeploymentID" in value:
        # Only a job's first allocations belong to its deployment, and a node may have none of
        # those.
        value = {**value, "DeploymentID": "<id, if any>"}
    if "NodeClass" in value:
        attributes = value.get("Attributes") or {}
        value = {
            **value,
            **{name: f"<{name}>" for name in NODE_IDENTITY & value.keys()},
        }
        if "unique.hostname" in attributes:
            value["Attributes"] = {**attributes, "unique.hostname": "<Name>"}
    return {name: normal(part, name) for name, part in value.items()}


def _judged(value):
    """Mask a placement metric, whose numbers vary between runs; keep its keys and its nulls."""
    if isinstance(value, dict) and "NodesEvaluated" in value:
        return {name: _judged(part) for name, part in value.items()}
    return value if value is None else JUDGED


def _normal_text(text, key):
    if key == "NodeName" or key in ADDRESSES:
        return text and f"<{key}>"
    if key == "PreviousAllocation" and (not text or _ID.fullmatch(text)):
        # A job's first allocations and their replacements may be on one node or on two.
        return "<id, if any>"
    for pattern, shown in ((_ID, "<id>"), (_TIME, "<time>")):
        if pattern.fullmatch(text):
            return shown
    return _NUMBER_IN_NAME.sub("[*]", text) if key == "Name" else text


def _is_list_of_records(value):
    return all(isinstance(part, dict) and "ModifyIndex" in part for part in value)


def _kinds(parts):
    """Return the distinct records of a list, sorted."""
    texts = {json.dumps(part, sort_keys=True) for part in parts}
    return [json.loads(text) for text in sorted(texts)]


def differences(wanted, found, where=""):
    """Yield what differs between two values in normal form."""
    if isinstance(wanted, dict) and isinstance(found, dict):
        for key in sorted(wanted.keys() | found.keys()):
            if key not in found:
                yield f"{where}/{key} is missing, expected {wanted[key]!r}"
            elif key not in wanted:
                yield f"{where}/{key}: {found[key]!r}, expected no such key"
            else:
                yield from differences(wanted[key], found[key], f"{where}/{key}")
    elif isinstance(wanted, list) and isinstance(found, list):
        yield from _list_differences(wanted, found, where)
    elif type(wanted) is not type(found) or wanted != found:
        yield f"{where}: {found!r}, expected {wanted!r}"


def _list_differences(wanted, found, where):
    missing = [part for part in wanted if part not in found]
    unexpected = [part for part in found if part not in wanted]
    for part, other in zip(missing, unexpected, strict=False):
        yield from differences(part, other, f"{where}/*")
    for part in missing[len(unexpected) :]:
        yield f"{where}: nothing is as {_shown(part)}"
    for part in unexpected[len(missing) :]:
        yield f"{where}: nothing was recorded as {_shown(part)}"
    if not (missing or unexpected) and wanted != found:
        yield f"{where}: another order: {found!r}, expected {wanted!r}"


def _shown(part):
    return json.dumps(part, sort_keys=True)[:600]


# Indexes


def index_problems(answer):
    """Yield each inconsistency between the indexes within one answer."""
    if "x-nomad-index" not in answer.headers:
        return
    value = answer.json if answer.status == 200 else None
    if isinstance(value, list):
        indexes = [one.get("ModifyIndex", 0) for one in value]
        if answer.index < max(indexes, default=1):
            yield f"index {answer.index} is before what is listed: {indexes}"
        for one in value:
            yield from _record_problems(one)
    elif isinstance(value, dict):
        expected = value.get("ModifyIndex", value.get("Index"))
        if answer.index != expected:
            yield f"index {answer.index} is not the answer's, {expected}"
        made = value.get("EvalCreateIndex", 0)
        if made not in {0, answer.index}:
            yield f"EvalCreateIndex {made} is not the entry's, {answer.index}"
        yield from _record_problems(value)


def _record_problems(record):
    created, modified = record.get("CreateIndex", 0), record.get("ModifyIndex", 0)
    changed = record.get("AllocModifyIndex", modified)
    if not created <= changed <= modified:
        yield f"indexes out of order: {created}, {changed}, {modified}"
