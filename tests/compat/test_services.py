"""Tests the service registry against a recording of Nomad, with its allocations and
its agents' calls.

The recorded event stream says what the agent sent, and in which entries. Steps about jobs
are left out: other recordings have them.
"""

import asyncio

from nodestate.fsm.state import State
from nodestate.model.node_id import node_key
from tests.build import allocation
from tests.compat.player import read_steps
from tests.server.api.conftest import SECRET, running_api
from tests.server.api.streaming import streaming
from tests.server.api.working import register_services

STEPS = read_steps("13-services")
STREAM, OPERATORS_DELETE = 32, 23
CHECKED, FAR, NODE_IS_DOWN, NOTHING_LEFT = 34, 37, 39, 42


def recorded_index(number):
    return int(STEPS[number]["headers"].get("X-Nomad-Index", 0))


class Story:
    def __init__(self, api):
        self.api, self.state = api, api.replica.state()
        self.lines = [line for line in STEPS[STREAM]["lines"] if line]
        self.recorded_of = {1: 1}
        """The recorded index for each of ours."""

    async def register(self, instances, index):
        for one in instances:
            key = node_key(one["NodeID"])
            if key not in self.state.nodes:
                await self.api.register(one["NodeID"])
            placed = allocation(one["AllocID"], key, job_id=one["JobID"])
            self.state.put(State.allocations, placed)
        sent = await register_services(self.api, *instances, node_id=one["NodeID"])
        self.recorded_of[sent.index] = index

    async def play_agent(self, until_index):
        while self.lines and self.lines[0]["Index"] <= until_index:
            line = self.lines.pop(0)
            instances = [event["Payload"]["Service"] for event in line["Events"]]
            if line["Events"][0]["Type"] == "ServiceRegistration":
                await self.register(instances, line["Index"])
            elif line["Index"] != recorded_index(OPERATORS_DELETE):
                (one,) = instances
                sent = await register_services(
                    self.api, node_id=one["NodeID"], Deregister=[one["ID"]]
                )
                self.recorded_of[sent.index] = line["Index"]

    def as_recorded(self, shown):
        if isinstance(shown, list):
            return [self.as_recorded(one) for one in shown]
        if not isinstance(shown, dict):
            return shown
        return {
            key: self.recorded_of[value]
            if key.endswith("Index")
            else self.as_recorded(value)
            for key, value in shown.items()
        }

    def ask(self, number):
        step, path = STEPS[number], STEPS[number]["path"]
        for ours, recorded in self.recorded_of.items():
            path = path.replace(f"index={recorded}&", f"index={ours}&")
        return self.api.ask(step["method"], path)

    def compare(self, number, answer):
        step = STEPS[number]
        # Nomad's 500 is for an instance that is not there.
        assert answer.status == {500: 404}.get(step["status"], step["status"]), number
        if "json" not in step:
            assert answer.text == step.get("text", ""), number
            return
        assert self.as_recorded(answer.json) == in_order(step["json"]), number
        assert self.recorded_of[answer.index] == recorded_index(number), number
        token = step["headers"].get("X-Nomad-Nexttoken")
        assert answer.headers.get("x-nomad-nexttoken") == token, number

    async def check(self, number):
        self.compare(number, await self.ask(number))


def in_order(listed):
    """Sort the names and tags of a list of services, which Nomad has in no order."""
    for namespace in listed:
        for service in namespace.get("Services", ()):
            service["Tags"].sort()
        namespace.get("Services", []).sort(key=lambda one: one["ServiceName"])
    return listed


async def test_services_are_answered_as_nomad_1_6_3_does():
    async with running_api() as api:
        story = Story(api)
        for number, step in enumerate(STEPS[:STREAM]):
            if "service" not in step["path"] or number == OPERATORS_DELETE:
                continue
            if not step.get("blocking"):
                await story.play_agent(recorded_index(number))
                await story.check(number)
                continue
            reading = asyncio.create_task(story.ask(number))
            await api.until_waiting()
            if number - 1 == OPERATORS_DELETE:
                deleted = await story.ask(OPERATORS_DELETE)
                story.compare(OPERATORS_DELETE, deleted)
                story.recorded_of[deleted.index] = recorded_index(number)
            await story.play_agent(recorded_index(number))
            story.compare(number, await reading)

        async with streaming(api, "topic=Service&index=1") as stream:
            for line in STEPS[STREAM]["lines"]:
                assert story.as_recorded(await stream.line()) == line

        for number in CHECKED, FAR:
            await story.register(STEPS[number]["json"], recorded_index(number))
            await story.check(number)
        (far,) = STEPS[FAR]["json"]
        body = {"SecretID": SECRET, "Status": "down"}
        down = await api.put(f"/v1/node/{far['NodeID']}/heartbeat", body)
        story.recorded_of[down.index] = recorded_index(NODE_IS_DOWN)
        await story.check(NODE_IS_DOWN)

        (checked,) = STEPS[CHECKED]["json"]
        ended = [
            {"ID": id_, "ClientStatus": "complete"} for id_ in story.state.allocations
        ]
        body = {"SecretID": SECRET, "Alloc": ended}
        over = await api.put(f"/v1/node/{checked['NodeID']}/allocations", body)
        story.recorded_of[over.index] = recorded_index(NOTHING_LEFT)
        await story.check(NOTHING_LEFT)
