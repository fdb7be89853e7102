"""Reads the state that a tool has left in a cluster, and compares it with that of other runs.

Ids, indexes and times are left out. So is the node on which an allocation runs, which the scheduler
chooses at random.
"""

import hashlib
import re
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

import msgspec

from nodestate.testing.programs import now_s

QUIET_S: Final = 0.2
"""How long a cluster with nothing in progress must stay unchanged to count as at rest."""
STUCK_S: Final = 2.0
"""How long a cluster with something in progress must stay unchanged to count as at rest.

An example is a drain that finds no room for its allocations.
"""
REST_S_MAX: Final = 60.0
VALUE_SHOWN_MAX: Final = 60

ANY_NODE: Final = "NODE"
CALL: Final = "call of "
"""The prefix of the kind of record that stands for a stub's call. Its only field is `times`."""
_LAST_DRAIN: Final = "LastDrain."
_DRAIN_STATUS: Final = "LastDrain.Status"
_CHILD: Final = "child of "
_CHOSEN: Final = "changed node"
_SECRET: Final = re.compile(r"^(Items\.|Payload)|\.(Env\.|Config\.auth|EmbeddedTmpl)")
"""Fields whose values a report leaves out."""
_VARYING: Final = re.compile(
    r"\b[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}\b"
    r"|\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(?:\.\d+)?(?:Z|[+-]\d\d:\d\d)"
)
_ASIDE: Final = re.compile(r"\w*Index|(?:Submit|Create|Modify)Time|Hash|SecretID")
_OF_PROGRESS: Final = ("Version", "Stable", "Status", "StatusDescription")
"""The fields of a job that are not compared.

They may change when a write is harmlessly repeated, or with the speed of the job's tasks.
"""
_NODE_FIELDS: Final = "Name,Status,SchedulingEligibility,Drain,LastDrain,Meta,Conditions,Holds,CreateIndex"
_NAMED: Final = {
    "namespace": "namespaces",
    "node pool": "node/pools",
    "node rule": "node-rules",
    "join token": "node/join-tokens",
}
_OF_ACLS: Final = {"ACL token": "acl/tokens", "ACL role": "acl/roles"}

Json = dict[str, Any]
Name = tuple[str, str]
"""A record's kind and name, such as `("node", "web1")`."""
EndState = dict[Name, Json]
"""A cluster's state in a form that can be compared: each record's fields, by their paths."""
ReadJson = Callable[[str, Mapping[str, str]], tuple[Any, int]]
"""A function that does a consistent read of a path below `/v1/`; returns the answer and index."""


class StateReader:
    """Reads a cluster's state as an `EndState`, and caches unchanged records between reads."""

    def __init__(self, read: ReadJson, *, has_acls: bool) -> None:
        self._read = read
        self._has_acls = has_acls
        self._details: dict[bytes, Json] = {}
        """The full records, by a hash of their entry in a list. The entry changes whenever the
        record does."""
        self._index = 0

    def at_rest(self) -> EndState:
        """Return the state once the scheduler and the agents have done what they can."""
        began_s = changed_s = now_s()
        seen_index = -1
        while True:
            state, is_busy = self.look()
            if self._index != seen_index:
                seen_index, changed_s = self._index, now_s()
            is_quiet = now_s() - changed_s >= (STUCK_S if is_busy else QUIET_S)
            if is_quiet or now_s() - began_s > REST_S_MAX:
                return state
            # Poll, since a blocking query cannot report that nothing changes. One read per quiet
            # period is enough: the index shows every change since the last read.
            time.sleep(QUIET_S)

    def look(self) -> tuple[EndState, bool]:
        """Return the current state, and whether anything is still in progress, such as a drain."""
        state: EndState = {}
        nodes = self._list("nodes", fields=_NODE_FIELDS)
        for node in nodes:
            _add(state, "node", node["Name"], node)
        allocations = self._list("allocations", namespace="*", task_states="false")
        deployments = self._list("deployments", namespace="*")
        self._add_jobs(state, allocations, deployments)
        for stub in self._list("vars", namespace="*"):
            variable = self._detail("var", stub["Path"], stub)
            _add(state, "variable", _qualified(stub, stub["Path"]), variable)
        for kind, path in (_NAMED | (_OF_ACLS if self._has_acls else {})).items():
            for record in self._list(path):
                _add(state, kind, record.get("Name", ""), record)
        for stub in self._list("acl/policies") if self._has_acls else ():
            policy = self._detail("acl/policy", stub["Name"], stub)
            _add(state, "ACL policy", stub["Name"], policy)
        settings, _ = self._read("operator/scheduler/configuration", {})
        _add(state, "configuration", "scheduler", settings["SchedulerConfig"])
        pending = self._list("evaluations", namespace="*", status="pending")
        return state, (
            any(not one["WaitUntil"] for one in pending)
            or any(node["Drain"] for node in nodes)
            or any(one["Status"] == "running" for one in deployments)
            or any(map(_is_unfinished, allocations))
        )

    def _add_jobs(
        self, state: EndState, allocations: list[Json], deployments: list[Json]
    ) -> None:
        running = Counter(
            (one["Namespace"], one["JobID"])
            for one in allocations
            if one["ClientStatus"] == "running"
        )
        latest = {(one["Namespace"], one["JobID"]): one for one in deployments}
        stubs = self._list("jobs", namespace="*")
        jobs = [self._detail("job", stub["ID"], stub) for stub in stubs]
        # Do not sort by age: a tool may repeat a failed dispatch after its other dispatches.
        for job in sorted(jobs, key=lambda one: str((one["Meta"], one["Payload"]))):
            key = job["Namespace"], job["ID"]
            if parent := job["ParentID"]:
                given = {name: job[name] for name in ("Meta", "Payload", "Stop")}
                name = f"with {shown(job['Meta'])}" if job["Meta"] else ""
                _add(state, _CHILD + _qualified(job, parent), name, given)
                continue
            fields = {name: job[name] for name in job if name not in _OF_PROGRESS}
            if job["Type"] in ("service", "system"):
                fields["running allocations"] = running[key]
                if not job["Stop"] and key in latest:
                    fields["deployment"] = latest[key]["Status"]
            _add(state, "job", _qualified(job, job["ID"]), fields)

    def _list(self, path: str, **parameters: str) -> list[Json]:
        listed, index = self._read(path, parameters)
        self._index = max(self._index, index)
        return sorted(listed or (), key=lambda one: one.get("CreateIndex", 0))

    def _detail(self, kind: str, name: str, stub: Json) -> Json:
        key = hashlib.sha256(msgspec.json.encode([kind, stub])).digest()
        if key not in self._details:
            where = {"namespace": stub["Namespace"]} if "Namespace" in stub else {}
            self._details[key], _ = self._read(f"{kind}/{name}", where)
        return self._details[key]


def _is_unfinished(allocation: Json) -> bool:
    if allocation["ClientStatus"] != "running":
        return bool(allocation["ClientStatus"] == "pending")
    return allocation["DesiredStatus"] != "run" or "batch" in allocation["JobType"]


def _qualified(record: Json, name: str) -> str:
    namespace = record["Namespace"]
    return name if namespace == "default" else f"{name} in {namespace}"


def blurred(text: str) -> str:
    """Return the text with `…` in place of each UUID and timestamp."""
    return _VARYING.sub("…", text)


def without_numbers(name: Name) -> Name:
    """Return a record's name with `0` in place of each number in it.

    The calls `logger round 1` and `logger round 2` then have the same name.
    """
    kind, text = name
    return kind, re.sub(r"[0-9]+", "0", text)


def finder(text: str, words: Iterable[str]) -> re.Pattern[str]:
    """Return a pattern that finds `words` in `text`, as whole words: `web1` is not in `web10`."""
    found = sorted((one for one in words if one and one in text), key=len, reverse=True)
    either = "|".join(map(re.escape, found)) or "(?!)"
    return re.compile(rf"(?<![^\W_])(?:{either})(?![^\W_])")


def _add(state: EndState, kind: str, name: str, record: Json) -> None:
    """Add a record to `state`. If its name is taken, it is named `NAME (2)`, and so on."""
    unique = name = blurred(name)
    number = 1
    while (kind, unique) in state:
        number += 1
        unique = f"{name} ({number})".lstrip()
    state[kind, unique] = dict(_fields("", record))


def _fields(path: str, value: Any) -> Iterator[tuple[str, object]]:
    """Flatten a JSON value: yield the path and the value of each scalar in it that is not null."""
    if isinstance(value, dict):
        is_users = path.endswith(("Meta", "Env", "Items", "Config"))
        for key, part in value.items():
            if is_users or not _ASIDE.fullmatch(key):
                yield from _fields(f"{path}.{blurred(key)}".lstrip("."), part)
    elif isinstance(value, list):
        names = [one.get("Name") if isinstance(one, dict) else None for one in value]
        are_named = len({one for one in names if isinstance(one, str)}) == len(names)
        for number, part in enumerate(value):
            key = names[number] if are_named else number
            yield from _fields(f"{path}[{key}]", part)
    elif value is not None:
        yield path, blurred(value) if isinstance(value, str) else value


def shown(value: object) -> str:
    if value is None:
        return "unset"
    text = msgspec.json.encode(value, order="sorted").decode()
    return text if len(text) <= VALUE_SHOWN_MAX else f"{text[:VALUE_SHOWN_MAX]}…"


class Difference(NamedTuple):
    """One difference between two end states, with a sentence for the report in `text`.

    `where` is `(kind, name, field)` if a field differs, `(kind, name)` if only one state has the
    record, and `(kind,)` if the number of records differs. `found` is what the judged state has
    there: the field's value, whether the record exists, or the number.
    """

    where: tuple[str, ...]
    found: object
    text: str
    is_repeat: bool = False
    """Whether the only difference is that a stub was called more often."""

    @property
    def is_of_call(self) -> bool:
        return self.where[0].startswith(CALL)

    @property
    def is_surplus(self) -> bool:
        return self.found is True and len(self.where) == 2


def differences(state: EndState, other: EndState) -> list[Difference]:
    """Return every difference between `state` and `other`, which is taken as the right one."""
    found = []
    counts, wanted = (Counter(kind for kind, _ in one) for one in (state, other))
    for kind in sorted(counts | wanted):
        if counts[kind] != wanted[kind]:
            text = f"{counted(counts[kind], kind)} in place of {wanted[kind]}"
            is_repeat = kind.startswith(CALL) and counts[kind] > wanted[kind]
            found.append(Difference((kind,), counts[kind], text, is_repeat))
    for record in sorted(state.keys() | other.keys()):
        label = " ".join(record).rstrip()
        is_call = record[0].startswith(CALL)
        if record not in other or record not in state:
            surplus = "is one too many" if is_call else "exists"
            text = f"{label} {surplus if record in state else 'is missing'}"
            found.append(Difference(record, record in state, text))
            continue
        fields, others = state[record], other[record]
        if is_call and fields != others:
            times, usual = fields["times"], others["times"]
            text = f"{label} is made {times} times in place of {usual}"
            found.append(Difference((*record, "times"), times, text, times > usual))
            continue
        # The report shows only the first few differences, so put the most telling ones first.
        is_undrained = _DRAIN_STATUS in others and _DRAIN_STATUS not in fields
        first = _DRAIN_STATUS if is_undrained else ""
        for path in sorted(
            fields | others, key=lambda x: (x != first, x.count("."), x)
        ):
            if (value := fields.get(path)) != others.get(path):
                text = f"{label} {_other_field(path, fields, others)}"
                found.append(Difference((*record, path), value, text))
    return found


def _other_field(path: str, fields: Json, others: Json) -> str:
    if _SECRET.search(path):
        return f"has another {path}"
    if path.startswith(_LAST_DRAIN) and not any(
        x.startswith(_LAST_DRAIN) for x in fields
    ):
        return "was not drained"
    return f"has {path} {shown(fields.get(path))} in place of {shown(others.get(path))}"


def counted(count: int, kind: str) -> str:
    if count == 1:
        return f"1 {kind}"
    noun, of, owner = kind.partition(" of ")
    plural = {"child": "children", "ACL policy": "ACL policies"}.get(noun, f"{noun}s")
    return f"{count} {plural}{of}{owner}"


def _anonymous(state: EndState, before: EndState) -> EndState:
    """Return a form of `state` that says how nodes have changed since `before`, but not which."""
    names = {name for kind, name in state | before if kind == "node"}

    def hidden(value: Any) -> Any:
        is_text = isinstance(value, str)
        return finder(value, names).sub(ANY_NODE, value) if is_text else value

    result: EndState = {}
    changes = []
    for (kind, name), fields in (dict.fromkeys(before) | state).items():
        was = before.get((kind, name), {})
        if kind != "node" and fields == was:
            result[kind, name] = was
        elif kind != "node" and fields is not None:
            _add(result, kind, hidden(name), {x: hidden(y) for x, y in fields.items()})
        elif kind == "node" and fields != was:
            now = fields or was | {"purged": True}
            changes.append({x: hidden(y) for x, y in now.items() if y != was.get(x)})
    for change in sorted(changes, key=lambda one: (sorted(one), str(one))):
        _add(result, _CHOSEN, "", change)
    return result


class Expectation:
    """The end state that a run should leave, as learnt from the runs without faults.

    Whatever differs even between those runs is ignored, and is listed in `ignored`.
    """

    def __init__(
        self,
        first: EndState,
        before: EndState | None = None,
        uncounted: Collection[Name] = (),
    ) -> None:
        """Begin with the end state of the `first` clean run, and the state `before` any run.

        `uncounted` has the stub calls to leave out, in the form that `without_numbers` returns.
        """
        self._uncounted = uncounted
        first = self.counted_part(first)
        self.states = [first]
        self._first = first
        self.before = before or {}
        self._unsteady: set[tuple[str, ...]] = set()
        self._renamed_kinds: set[str] = set()
        """The kinds whose records have other names in each run, so only their number counts."""
        self.counts_nodes = False
        """Whether the tool chooses different nodes from run to run. If so, only the number of nodes
        in each state is compared."""
        self.ignored: list[str] = []

    def counted_part(self, state: EndState) -> EndState:
        if not self._uncounted:
            return state
        return {x: state[x] for x in state if without_numbers(x) not in self._uncounted}

    def learn(self, state: EndState) -> None:
        state = self.counted_part(state)
        unseen = [state]
        self.states.append(state)
        if self.is_other_choice(state):
            self._first = _anonymous(self._first, self.before)
            self.counts_nodes, self._unsteady, unseen = True, set(), self.states
            self.ignored = ["which nodes the command chooses: they are counted"]
        for one in unseen:
            for found in self._unexpected(one):
                self._unsteady.add(found.where)
                self.ignored.append(found.text)
                if found.is_surplus:
                    self._renamed_kinds.add(found.where[0])

    def is_other_choice(self, state: EndState) -> bool:
        """Say whether `state` shows that the tool chose other nodes than in its first clean run.

        The number of changed nodes must be the same. Always false once `counts_nodes` is set.
        """
        state = self.counted_part(state)
        if self.counts_nodes or not (named := differences(state, self._first)):
            return False
        unnamed = differences(
            *(_anonymous(x, self.before) for x in (state, self._first))
        )
        return len(unnamed) < len(named) and all(x.where != (_CHOSEN,) for x in unnamed)

    def left_behind(self, state: EndState) -> list[str]:
        """Describe the parts of `state` that are neither as before the run nor as expected."""
        found = differences(self._view(state), self._view(self.before))
        changed = {one.where: one for one in found}
        left = []
        for one in self.compared(state):
            is_of_new_record = one.where[:2] in changed and one.found is not None
            if one.where in changed or is_of_new_record:
                left.append(one.text)
            elif one.is_surplus:  # the tool should have removed this record
                left += [x.text for x in changed.values() if x.where[:2] == one.where]
        return left

    def _view(self, state: EndState) -> EndState:
        state = self.counted_part(state)
        return _anonymous(state, self.before) if self.counts_nodes else state

    def compared(
        self, state: EndState, *, may_repeat: bool = False
    ) -> list[Difference]:
        """Return how `state` differs from the expected state, without duplicates.

        With `may_repeat`, a stub may have been called more often than expected.
        """
        found = _without_repeats(self._unexpected(state))
        return [one for one in found if not (may_repeat and one.is_repeat)]

    def _unexpected(self, state: EndState) -> list[Difference]:
        return [
            one
            for one in differences(self._view(state), self._first)
            if one.where not in self._unsteady
            and not (one.is_surplus and one.where[0] in self._renamed_kinds)
        ]


def _without_repeats(found: list[Difference]) -> list[Difference]:
    """Drop the duplicates that arise because a missing or extra record also changes a count.

    For child jobs and chosen nodes the count is kept, and for other records the name.
    """
    by_count = {one.where[0] for one in found if len(one.where) == 1}
    named = {one.where[0] for one in found if len(one.where) == 2}
    return [
        one
        for one in found
        if (
            len(one.where) != 2 or one.where[0] not in by_count
            if one.where[0].startswith((_CHILD, _CHOSEN))
            else len(one.where) != 1 or one.where[0] not in named
        )
    ]
