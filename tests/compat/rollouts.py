"""Plays the recordings of deployments and scaling, in process and without real time.

The clock is set to each step's recorded time, and the agents' reports are sent as they
were recorded. Which node an allocation gets is the scheduler's choice, and decides what a
drain or a dead node does later: so each placement is moved to the node it had in the
recording. Ids of allocations, deployments and policies are then compared exactly.
"""

import asyncio
import json
import re
from collections import defaultdict
from contextlib import AsyncExitStack
from dataclasses import replace

import msgspec

from nodestate.fsm.state import ALLOCATIONS
from nodestate.model.command import ApplyPlan, StepClock
from nodestate.model.node_id import node_key
from tests.compat.comparison import Expected, compare, parse_time_ns
from tests.compat.mapping import IndexMap
from tests.compat.normal import TIMES, differences
from tests.compat.player import agent_request, read_steps, recorded_answer, wait_s
from tests.compat.work import ALPHA, BETA, REGISTERED
from tests.fakes import START_NS
from tests.real_server import Answer
from tests.server.api.streaming import streaming

DEADLINE_SLACK_NS = 1_000_000_000
"""How far a progress deadline may be from the recorded one."""
ANSWER_S_MAX = 10
TICK_S = 0.25
RENAMED = {"85c3795d-45a4-5e3d-02f6-dcde9e5bc9ad": "can.grp[1]"}
"""The allocation names that differ on our server, by recorded id.

On our server, the replacement of a drained canary keeps the canary's name (deviation W32).
"""
BETA_DOWN = "time: beta's next heartbeat is missed"
_ID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_INDEX = re.compile(r"(?<=[?&]index=)\d+")
_PREFIX = re.compile(r'(?:(?<=prefix=)|(?<="Prefix": "))[0-9a-f]+')
_TIMES = {*TIMES, "Time", "Timestamp", "RescheduleTime", "WaitUntil"}


class RolloutPlayer:
    """Replays one recording against one server."""

    def __init__(self, api, name, deviations):
        self._api = api
        self._name = name
        self._steps = read_steps(name)
        self._deviations = deviations
        self._secrets = {}
        self._ours = {ALPHA: ALPHA, BETA: BETA}
        self._records = [*_records_in(self._steps)]
        self._indexes = {}
        self._unplaced = _allocations_by_name(self._steps)
        self._early = []
        self._propose = api.proposer.propose
        api.proposer.propose = self._propose_as_recorded

    async def play(self):
        """Play all steps; return what differs, a line each."""
        await self._begin()
        problems = []
        waiting = {}
        async with AsyncExitStack() as stack:
            for number, step in enumerate(self._steps):
                following = self._steps[number + 1 : number + 2] or [{}]
                if step.get("note") == BETA_DOWN:
                    await self._lose_beta(following[0]["at_s"] - 1)
                if "note" in step:
                    continue
                if _is_woken(following[0]):
                    waiting[number + 1] = asyncio.create_task(self._ask(following[0]))
                    await self._api.until_waiting()
                if watched := _stream_opened_before(self._steps, number):
                    stream = await stack.enter_async_context(
                        streaming(
                            self._api,
                            path=f"{watched['path']}&index={self._api.replica.applied_index() + 1}",
                        )
                    )
                if "rpc" in step:
                    found = await self._report(number, step)
                elif step.get("stream"):
                    found = await self._judge_stream(number, step, stream)
                else:
                    body = self._deviations.body_of(number, step.get("body"))
                    asked = step | {"body": body}
                    answer = await (waiting.get(number) or self._ask_on_time(asked))
                    found = [*self._judge(number, step, answer)]
                where = f"{self._name} {number} ({step['why']})"
                problems += [f"{where}: {one}" for one in found]
        return problems + list(self._deviations.unused())

    async def _begin(self):
        """Set the wall clock to the recording's, and register its two nodes."""
        clock = self._api.clock
        first_ns = min(
            map(int, re.findall(r'"CreateTime": (\d+)', json.dumps(self._steps)))
        )
        clock.set_ahead((first_ns - clock.now_ns()) / 1e9)
        now_ns = clock.now_ns()
        self._api.replica.apply(
            StepClock(at_ns=now_ns, before_index=0, before_ns=START_NS)
        )
        work = read_steps("04-work")
        for node_id in (ALPHA, BETA):
            step = work[REGISTERED[node_id]]
            step["request"]["Node"]["Attributes"]["os.signals"] = "SIGKILL"
            await self._api.ask(*agent_request(step, self._secrets))

    async def _propose_as_recorded(self, command, **options):
        if isinstance(command, ApplyPlan):
            placements = tuple(map(self._as_recorded, command.plan.placements))
            plan = msgspec.structs.replace(command.plan, placements=placements)
            command = msgspec.structs.replace(command, plan=plan)
        return await self._propose(command, **options)

    def _as_recorded(self, placement):
        """Pair a placement with the next recorded allocation of its name; move it to that node."""
        candidates = self._unplaced[placement.name]
        for id_, node_id in candidates.items():
            # A system job's allocations have one name, and differ by their node.
            is_other = node_key(node_id) != placement.node_key
            if not (is_other and placement.name.startswith("sys.")):
                del candidates[id_]
                self._ours[id_] = placement.id
                return msgspec.structs.replace(placement, node_key=node_key(node_id))
        return placement

    # Asking

    async def _wait_until(self, at_s):
        clock = self._api.clock
        while self._early and clock.monotonic_s() + TICK_S < at_s:
            await clock.step(TICK_S)
            await self._send_reports()
        await clock.step(max(at_s - clock.monotonic_s(), 0))

    async def _lose_beta(self, at_s):
        await self._wait_until(at_s)
        body = {"SecretID": self._secrets[BETA], "Status": "down"}
        await self._api.put(f"/v1/node/{BETA}/heartbeat", body)

    async def _report(self, number, step):
        """Send a step's reports, and return the problems.

        A report about what has not happened on our server yet is held back until it has.
        """
        await self._wait_until(step["at_s"])
        self._early += step["request"]["Alloc"]
        await self._send_reports()
        early = [one["ID"] for one in step["request"]["Alloc"] if one in self._early]
        if early and not self._deviations.says("is_later", number):
            return [f"not placed or not stopped yet: {early}"]
        return []

    async def _send_reports(self):
        due = defaultdict(dict)
        allocations = self._api.replica.state().allocations
        for one in [*self._early]:
            ours = allocations.get(self._ours.get(one["ID"], ""))
            if ours and (one["ClientStatus"] != "complete" or ours.is_server_terminal):
                self._early.remove(one)
                due[one["NodeID"]][ours.id] = {**one, "ID": ours.id}
        for node_id, reports in due.items():
            body = {"SecretID": self._secrets[node_id], "Alloc": [*reports.values()]}
            answer = await self._api.put(f"/v1/node/{node_id}/allocations", body)
            assert answer.status == 200, answer.text

    async def _ask_on_time(self, step):
        await self._wait_until(step["at_s"] - wait_s(step))
        # The leader may have made deployments since the last answer.
        self._learn_ids()
        asking = asyncio.create_task(self._ask(step))
        if wait_s(step):
            await self._api.until_waiting()
            await self._api.pass_time(asking, wait_s(step) * 1.1)
        while step["path"] == "/v1/system/gc" and not asking.done():
            await self._api.clock.step(0.05)  # the collector pauses between batches
        return await asking

    async def _ask(self, step):
        path, body = self._translated([step["path"], step.get("body")])
        path = _INDEX.sub(lambda found: self._indexes[found[0]], path)
        async with asyncio.timeout(ANSWER_S_MAX):
            answer = await self._api.ask(step["method"], path, body)
        return Answer(answer.status, answer.headers, answer.body, elapsed_s=0.0)

    def _translated(self, value):
        """Return a recorded value with its ids and id prefixes replaced by ours."""

        def ours(found):
            known = (new for old, new in self._ours.items() if old.startswith(found[0]))
            return next(known, found[0])[: len(found[0])]

        return json.loads(_PREFIX.sub(ours, _ID.sub(ours, json.dumps(value))))

    # Judging

    def _judge(self, number, step, answer):
        self._learn_ids()
        expected = self._deviations.apply(number, recorded_answer(step), [])
        headers = dict(expected.headers)
        if "x-nomad-index" in headers:
            index = answer.headers.get("x-nomad-index", "")
            self._indexes[headers["x-nomad-index"]] = index
            if headers["x-nomad-index"] != "0":
                headers["x-nomad-index"] = ">=1"
        if "x-nomad-nexttoken" in headers:
            headers["x-nomad-nexttoken"] = "*"
        is_json = expected.text is None and expected.text_pattern is None
        text = answer.text if is_json else self._translated(expected.text)
        wanted = replace(expected, headers=headers, text=text, elapsed="")
        yield from compare(wanted, answer, IndexMap())
        if is_json and answer.status == expected.status:
            recorded = self._translated(expected.json)
            yield from differences(self._masked(recorded), self._masked(answer.json))
            yield from _deadline_differences(recorded, answer.json)

    def _learn_ids(self):
        """Pair the ids of our deployments and scaling policies with the recorded ones."""
        state = self._api.replica.state()
        made = {
            (str(one.job_create_index), one.job_version): one.id
            for one in state.deployments.values()
        }
        for one in self._records:
            if "IsMultiregion" in one:
                created = self._indexes.get(str(one["JobCreateIndex"]))
                if id_ := made.get((created, one["JobVersion"])):
                    self._ours[one["ID"]] = id_
            elif "Target" in one and state.scaling_policies:
                self._ours.setdefault(one["ID"], *state.scaling_policies)

    def _masked(self, value):
        """Return a value in normal form, without the ids that cannot be paired."""
        known = set(self._ours.values())
        text = _ID.sub(
            lambda id_: id_[0] if id_[0] in known else "<id>", json.dumps(value)
        )
        return _normal(json.loads(text))

    async def _judge_stream(self, number, step, stream):
        """Compare which event topics and types each log entry has.

        Their counts are not compared, because Nomad's plans stop allocations again that were
        stopped long ago.
        """
        recorded = _kinds_by_entry([line["Events"] for line in step["lines"]])
        expected = self._deviations.apply(number, Expected(200, {}, recorded), [])
        last_index = self._api.replica.state().table_index(ALLOCATIONS)
        await self._api.clock.step(0.1)
        async with asyncio.timeout(ANSWER_S_MAX):
            lines = [await stream.events()]
            while lines[-1][0]["Index"] < last_index:
                lines.append(await stream.events())
        return [*differences(expected.json, _kinds_by_entry(lines))]


def _allocations_by_name(steps):
    """Return, by allocation name, the node of each id, in the order of their first reports."""
    names = _names_by_id(steps) | RENAMED
    found = defaultdict(dict)
    for step in steps:
        for one in step["request"]["Alloc"] if "rpc" in step else ():
            found[names[one["ID"]]].setdefault(one["ID"], one["NodeID"])
    return found


def _names_by_id(steps):
    """Infer the name of each allocation, and return the names by id.

    A recorded agent's report has only ids. The step's `why` text has the names, in another order.
    """
    possible = {
        one["ID"]: {one["Name"]} for one in _records_in(steps) if "NodeName" in one
    }
    unlike = defaultdict(set)
    for step in steps:
        for status in (
            ("pending", "running", "complete", "failed") if "rpc" in step else ()
        ):
            names = set(re.findall(rf"(\S+) {status}", step["why"]))
            ids = {
                one["ID"]
                for one in step["request"]["Alloc"]
                if one["ClientStatus"] == status
            }
            for id_ in ids:
                possible[id_] = possible.get(id_, names) & names
                unlike[id_] |= ids if len(ids) == len(names) else set()
    named = {}
    while possible:
        id_ = min(possible, key=lambda one: (len(possible[one]), one))
        named[id_] = min(possible.pop(id_))
        for other in unlike[id_] & possible.keys():
            possible[other].discard(named[id_])
    return named


def _records_in(steps):
    for step in steps:
        shown = step.get("json") or []
        yield from shown if isinstance(shown, list) else [shown]


def _is_woken(step):
    """Say whether a step is a blocking query that was woken by the previous step."""
    return 0 < step.get("elapsed_s", 0) < wait_s(step)


def _stream_opened_before(steps, number):
    """Return the stream that was open during this request and the reports after it."""
    following = next((one for one in steps[number + 1 :] if "rpc" not in one), {})
    return following if following.get("stream") and "rpc" not in steps[number] else None


def _kinds_by_entry(lines):
    entries = defaultdict(set)
    for event in (event for line in lines for event in line):
        entries[event["Index"]].add((event["Topic"], event["Type"]))
    return [
        [{"Topic": topic, "Type": kind} for topic, kind in sorted(kinds)]
        for kinds in entries.values()
    ]


def _normal(value, key=""):
    """Return a value without what differs from run to run."""
    if key == "Rollout":
        return "*"
    if isinstance(value, dict):
        return {name: _normal(part, name) for name, part in value.items()}
    if isinstance(value, list):
        parts = [_normal(part) for part in value]
        if key == "PlacedCanaries":
            return sorted(parts)
        return parts if key else _in_order(parts)
    is_own = key.endswith("Index") or key in _TIMES
    return f"<{key}>" if value and (is_own or key == "RequireProgressBy") else value


def _in_order(records):
    """Sort records, and drop repeats of the watcher's evaluations: timing decides their number."""
    kept = []
    for one in records:
        if one.get("TriggeredBy") != "deployment-watcher" or one not in kept:
            kept.append(one)
    return sorted(kept, key=lambda one: (one["ID"], json.dumps(one, sort_keys=True)))


def _deadline_differences(recorded, found):
    if not all(
        isinstance(one, dict) and "IsMultiregion" in one for one in (recorded, found)
    ):
        return
    for name, group in recorded["TaskGroups"].items():
        wanted = group["RequireProgressBy"]
        ours = found["TaskGroups"].get(name, {}).get("RequireProgressBy")
        off_ns = parse_time_ns(wanted) - parse_time_ns(ours) if wanted and ours else 0
        if abs(off_ns) > DEADLINE_SLACK_NS:
            yield f"RequireProgressBy of {name}: {ours}, expected {wanted}"
