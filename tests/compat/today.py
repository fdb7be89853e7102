"""Replays the recordings of Nomad 1.6.3 about nodes, jobs and ACLs, in process.

They were made with a real agent, whose reports are not recorded. The player stands in for that
agent: a task is `sleep N`, which runs for N seconds, or a command that fails. Ids, times, indexes
and dynamic ports vary between runs; all else is compared exactly.
"""

import asyncio
import json
import re
from dataclasses import replace
from itertools import chain, repeat

from tests.build import SECRET_ID
from tests.compat.comparison import compare
from tests.compat.deviations import DeviationList, load_deviations
from tests.compat.mapping import IndexMap
from tests.compat.normal import differences
from tests.compat.player import read_steps, recorded_answer
from tests.real_server import Answer
from tests.server.api.streaming import streaming
from tests.waiting import DEADLINE_S

TICK_S = 0.25
"""The time that passes before each step, in which the leader acts and the agent reports."""
HEALTHY_S = 10
ALPHA = read_steps("10-nodes-today")[4]["json"]
"""The node of the agent that these recordings were made with."""

_ID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_CHILD = re.compile(r"(periodic|dispatch(?:-[a-z]+)?)-\d{5,}(-[0-9a-f]{8})?")
_TIME = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?Z")
_REPEATED = re.compile(r"\((\d+) times (.)\)")
_OWN = re.compile(r".*Index|(Create|Modify|Submit)Time|StatusUpdatedAt")
_OWN_WHOLE = {"TaskStates", "ScoreMetaData", "ComputedClass", "Rollout"}
_DYNAMIC_PORTS = range(20_000, 32_001)
_DESCRIPTIONS = {
    "running": "Tasks are running",
    "complete": "All tasks have completed",
    "failed": "Failed tasks",
}


class TodayPlayer:
    """Replays one recording on one server; `story` is its name, or `NAME:part` for a part of it.

    A part has the deviations of the whole recording, and those that give `story` as their file.
    Only the latter have to make a difference.
    """

    def __init__(self, api, story):
        self.api = api
        name, _, part = story.partition(":")
        self.steps = read_steps(name)
        self.ours = {}
        """Our ids and secrets, by the recorded ones."""
        self.headers = {}
        """The headers of the requests that the player adds to the recorded ones."""
        self._story = story
        entries = load_deviations()
        self._inherited = DeviationList(name, entries if part else [])
        self._deviations = DeviationList(story, entries)
        self._problems = []
        self._started_s = {}

    def problems(self):
        """Return what has differed, and the deviations that made no difference."""
        return [*self._problems, *self._deviations.unused()]

    async def put(self, path, body=None):
        """Make a write that the recording only mentions."""
        answer = await self.api.ask("PUT", path, body, self.headers)
        assert answer.status == 200, answer.text
        return answer

    async def add_node(self, **fields):
        """Register the recorded node, with other fields if given."""
        node = {**ALPHA, "SecretID": SECRET_ID, "Events": None, **fields}
        await self.put("/v1/nodes", {"Node": node})

    async def wait(self, seconds):
        """Let time pass, in which the leader acts and the agent reports."""
        for _ in range(round(seconds / TICK_S)):
            await self._report()
            await self.api.clock.step(TICK_S)

    async def play(self, first, last=None):
        """Play the steps from `first` to `last`, inclusive, and skip the notes."""
        for number in range(first, (last or first) + 1):
            step = self.steps[number]
            if "method" in step:
                await self.wait(TICK_S)
                self.judge(number, await self._ask(step))

    async def play_status(self, number):
        """Play a step of which only the status is compared."""
        step = self.steps[number]
        expected = self._deviations.apply(number, recorded_answer(step), [])
        answer = await self._ask(step)
        if answer.status != expected.status:
            self._problems.append(
                f"{self._story} {number} ({step['why']}): status {answer.status}, "
                f"expected {expected.status}: {answer.text}"
            )

    async def event_kinds(self, number):
        """Return two sets of `(topic, type)`: of a step's recorded events, and of ours so far."""
        step = self.steps[number]
        recorded = [one for line in step["lines"] for one in line.get("Events", ())]
        last_index = (await self.put("/v1/node/pools", {"Name": "end"})).index
        path = f"{step['path']}&topic=NodePool"
        async with (
            streaming(self.api, path=path) as stream,
            asyncio.timeout(DEADLINE_S),
        ):
            ours = await stream.events()
            while ours[-1]["Index"] < last_index:
                ours += await stream.events()
        return [
            {(one["Topic"], one["Type"]) for one in events}
            for events in (recorded, ours[:-1])
        ]

    # The agent

    async def _report(self):
        await self.api.clock.step(0)  # what was just registered is placed
        state = self.api.replica.state()
        for allocation in [*state.allocations.values()]:
            report = self._report_on(allocation, state.job_of(allocation))
            if report and allocation.node_key in state.nodes:
                body = {"SecretID": SECRET_ID, "Alloc": [report]}
                await self.put(f"/v1/node/{allocation.node_id}/allocations", body)

    def _report_on(self, allocation, job):
        """Return the agent's next report about an allocation, or `None` if nothing has changed."""
        if allocation.is_client_terminal:
            return None
        now_s = self.api.clock.monotonic_s()
        age_s = now_s - self._started_s.setdefault(allocation.id, now_s)
        tasks = job.group(allocation.task_group).tasks
        status = "running"
        if any(task.config["command"] != "/bin/sleep" for task in tasks):
            status = "failed"
        elif allocation.is_server_terminal or all(
            age_s >= int(task.config["args"][0]) for task in tasks
        ):
            status = "complete"
        is_judged = bool(allocation.deployment_id) and age_s >= HEALTHY_S
        if status == allocation.client_status and is_judged <= allocation.is_healthy:
            return None
        task_state = {
            "State": "running" if status == "running" else "dead",
            "Failed": status == "failed",
        }
        health = {"Healthy": True, "Timestamp": ALPHA["Events"][0]["Timestamp"]}
        return {
            "ID": allocation.id,
            "ClientStatus": status,
            "ClientDescription": _DESCRIPTIONS[status],
            "TaskStates": {task.name: task_state for task in tasks},
            "DeploymentStatus": health if is_judged else None,
            "NetworkStatus": {},
        }

    # Asking and judging

    async def _ask(self, step):
        text = json.dumps([step["path"], step.get("body"), step.get("request_headers")])
        for pattern in (_ID, _CHILD):
            text = pattern.sub(lambda found: self.ours.get(found[0], found[0]), text)
        text = _REPEATED.sub(lambda found: found[2] * int(found[1]), text)
        asking = self.api.ask(step["method"], *json.loads(text))
        async with asyncio.timeout(DEADLINE_S):
            return await asking

    def judge(self, number, answer):
        """Compare an answer with the recorded answer of step `number`, and note the differences."""
        step = self.steps[number]
        expected = self._inherited.apply(number, recorded_answer(step), [])
        expected = self._deviations.apply(number, expected, [])
        is_part = "shortened" in step or "(left out" in json.dumps(expected.json)
        found = self._differences(expected, answer, is_part=is_part)
        where = f"{self._story} {number} ({step['why']})"
        self._problems += [f"{where}: {one}" for one in found]

    def _differences(self, expected, answer, *, is_part):
        headers = dict(expected.headers)
        if headers.get("x-nomad-index", "0") != "0":
            headers["x-nomad-index"] = ">=1"
        is_json = expected.text is None and expected.text_pattern is None
        text = answer.text if is_json else expected.text
        yield from compare(
            replace(expected, headers=headers, text=text),
            Answer(answer.status, answer.headers, answer.body, elapsed_s=0.0),
            IndexMap(),
        )
        if is_json and answer.status == expected.status:
            found = answer.json if answer.body else None
            found = _part_of(found, expected.json) if is_part else found
            wanted, found = _in_order(expected.json), _in_order(found)
            self._learn(wanted, found)
            yield from differences(_masked(wanted), _masked(found))

    def _learn(self, recorded, found):
        """Pair each id in our answer with the id at the same place in the recorded answer."""
        if isinstance(recorded, dict) and isinstance(found, dict):
            for key in recorded.keys() & found.keys():
                self._learn(recorded[key], found[key])
        elif isinstance(recorded, list) and isinstance(found, list):
            for pair in zip(recorded, found, strict=False):
                self._learn(*pair)
        elif isinstance(recorded, str) and isinstance(found, str):
            for pattern in (_ID, _CHILD):
                if (old := pattern.search(recorded)) and (new := pattern.search(found)):
                    self.ours.setdefault(old[0], new[0])


def _part_of(found, recorded):
    """Cut our answer down to the parts that a shortened recording has kept."""
    if isinstance(recorded, str) and recorded.startswith("(left out"):
        return recorded
    if isinstance(found, dict) and isinstance(recorded, dict):
        kept = recorded.keys() & found.keys()
        return {key: _part_of(found[key], recorded[key]) for key in kept}
    if isinstance(found, list) and isinstance(recorded, list) and recorded:
        shapes = chain(recorded, repeat(recorded[0]))
        return [*map(_part_of, found, shapes, strict=False)]
    return found


def _in_order(value):
    """Sort the records of a list: its order depends on their ids."""
    if not (isinstance(value, list) and all(isinstance(one, dict) for one in value)):
        return value
    keys = ("JobID", "ID", "Name", "JobVersion", "NodeName", "TriggeredBy", "Status")
    keys += ("DesiredStatus", "ClientStatus", "Priority")
    return sorted(value, key=lambda one: [str(_masked(one.get(key))) for key in keys])


def _masked(value, key=""):
    """Return a value without what differs from run to run."""
    is_port = key == "Value" and isinstance(value, int) and value in _DYNAMIC_PORTS
    is_own = is_port or key in _OWN_WHOLE or _OWN.fullmatch(key)
    if (value and is_own) or key == "AllocationTime":
        return f"<{key}>"
    if isinstance(value, dict):
        return {name: _masked(part, name) for name, part in value.items()}
    if isinstance(value, list):
        return [_masked(part) for part in value]
    if isinstance(value, str):
        return _CHILD.sub(r"\1-<when>", _TIME.sub("<time>", _ID.sub("<id>", value)))
    return value
