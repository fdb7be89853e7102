"""A fleet for tests of `node roll`: the real API and leader on a fake clock, and fake agents.

A node's machine restarts some rounds after the roll's command has named it in a file.
"""

import asyncio
import io
from collections import Counter
from functools import partial

from msgspec.structs import replace

from nodestate.cli.main import find
from nodestate.cli.session import CommandError, Session
from nodestate.cli.terminal import Console
from nodestate.clock import SystemIdSource
from nodestate.fsm.availability import first_verdict, is_available
from nodestate.model.allocation import (
    DeploymentStatus,
    ReportedAllocation,
    TaskEvent,
    TaskState,
)
from nodestate.model.command import AgentReport, ReportAllocations, UpdateNodeStatus
from nodestate.model.node import NodeStatus
from nodestate.model.text import Timestamp
from tests.build import group_body
from tests.cli.conftest import Ran, typed_in
from tests.fsm.acls import uuid
from tests.server.api.working import DRIVERS, ROOM, submit

ROUND_S = 1.0
POLL_S = 0.002
PLAY_S_MAX = 100.0
REBOOT_ROUNDS = (2, 4)
"""The rounds in which a machine goes down and comes back, counted from its reboot command's end."""
ALL = ("-filter", "Datacenter == dc1")
STARTED = TaskState(state="running", started_at=Timestamp(1))
NO_PROGRAM = TaskState(
    state="dead",
    failed=True,
    events=(TaskEvent(type="Driver Failure", display_message="no /bin/shop"),),
)


class Fleet:
    """The nodes and jobs of a roll's test. It plays their machines and agents, round by round.

    `faults` gets a line whenever a job has too few available allocations, a node is rebooted while
    it still runs work, or a node is eligible before it is back.
    """

    def __init__(self, api, directory):
        self.api = api
        self.log = directory / "rebooted"
        self.log.touch()
        self.script = directory / "reboot"
        self.script_does("")
        self.environment = {"NODESTATE_ADDR": f"127.0.0.1:{api.port}"}
        self.limits = {}
        self.faults = []
        self.held_most = 0
        self.restarts = True
        self.stubborn = set()
        """The names of the nodes whose tasks do not end when they are told to."""
        self.fate = lambda allocation: "healthy"
        """What becomes of new work: `healthy`, `unhealthy`, `running`, `pending`, `failed`."""
        self._seen_count = 0
        self._rebooting = {}
        self._apply, api.replica.apply = api.replica.apply, self._apply_and_judge

    def script_does(self, before, after=""):
        lines = ["#!/bin/sh", before, f"printf '%s\\n' \"$1\" >>{self.log}", after]
        self.script.write_text("\n".join(lines))
        self.script.chmod(0o755)

    @property
    def state(self):
        return self.api.replica.state()

    @property
    def rebooted(self):
        return self.log.read_text().splitlines()

    def node(self, name):
        return next(
            one for one in self.state.nodes.values() if name in {one.name, one.id}
        )

    def steps(self):
        """Return the step of each node that a roll holds, by name."""
        return {
            node.name: hold.meta["step"]
            for node in self.state.nodes.values()
            for hold in node.holds or ()
            if hold.meta
        }

    def closed(self):
        nodes = self.state.nodes.values()
        return sorted(
            one.name for one in nodes if one.scheduling_eligibility != "eligible"
        )

    async def add(self, *names, **fields):
        fields = {
            "NodeResources": ROOM,
            "Drivers": DRIVERS,
            "Status": "ready",
            **fields,
        }
        for name in names:
            await self.api.register(
                uuid(len(self.state.nodes) + 1), Name=name, **fields
            )

    async def run_job(self, id_, count, cpu=100, **fields):
        """Run a job that lets one allocation move at a time; from then on, check that limit."""
        group = group_body(Count=count, **fields)
        group["Tasks"][0]["Resources"] = {"CPU": cpu, "MemoryMB": 10}
        group["Migrate"] = {"MaxParallel": 1}
        group["Update"] = {"MaxParallel": count}
        await submit(self.api, id_, TaskGroups=[group])
        await self.until(lambda: self.available()[id_] == count)
        self.limits[id_] = count - 1

    async def pause_scheduler(self, is_paused):
        path = "/v1/operator/scheduler/configuration"
        assert (await self.api.put(path, {"PauseEvalBroker": is_paused})).status == 200

    def available(self):
        state = self.state
        allocations = state.allocations.values()
        return Counter(one.job_id for one in allocations if is_available(state, one))

    def _apply_and_judge(self, command, request=None):
        # Read the reboot log first: this command may make the node eligible, and give it work.
        self._hear_commands()
        outcome = self._apply(command, request)
        available = self.available()
        self.faults += [
            f"{job} has {available[job]} after {command}"
            for job, limit in self.limits.items()
            if available[job] < limit
        ]
        begun = sum(step != "next" for step in self.steps().values())
        self.held_most = max(self.held_most, begun)
        return outcome

    def set_status(self, name, status):
        key = self.node(name).id.replace("-", "")
        secret = self.state.node_secrets[key]
        self._do(
            UpdateNodeStatus, key=key, status=NodeStatus(status), secret_sha256=secret
        )

    def _do(self, kind, **fields):
        api = self.api
        api.replica.apply(
            kind(at_ns=api.clock.now_ns(), seed=api.ids.new_seed(), **fields)
        )

    async def round(self):
        self._play_machines()
        reports = tuple(
            AgentReport(one.node_key, self.state.node_secrets[one.node_key], (news,))
            for one in self.state.allocations.values()
            if one.node_key in self.state.nodes and (news := self._news_of(one))
        )
        if reports:
            self._do(ReportAllocations, reports=reports)
        await self.api.clock.step(ROUND_S)

    def _hear_commands(self):
        named = self.rebooted[self._seen_count :]
        self._seen_count += len(named)
        for name in named:
            on_it = self.state.allocations_on(self.node(name).id.replace("-", ""))
            if any(
                one.job_id in self.limits and not one.is_client_terminal
                for one in on_it
            ):
                self.faults.append(f"{name} is rebooted under its work")
            if self.restarts and not self.node(name).external:
                self._rebooting.setdefault(name, 0)

    def _play_machines(self):
        self._hear_commands()
        for name, rounds in list(self._rebooting.items()):
            if self.steps().get(self.node(name).name) == "command":
                # The command is a real process, so any number of rounds may pass meanwhile.
                continue
            self._rebooting[name] += 1
            if rounds in REBOOT_ROUNDS:
                if self.node(name).scheduling_eligibility == "eligible":
                    self.faults.append(f"{name} is open before it is back")
                is_back = rounds == REBOOT_ROUNDS[1]
                self.set_status(name, "ready" if is_back else "down")
                if is_back:
                    del self._rebooting[name]

    def _news_of(self, one):
        if one.is_client_terminal:
            return None
        if one.is_server_terminal:
            ended = ReportedAllocation(id=one.id, client_status="complete")
            return None if one.node_name in self.stubborn else ended
        fate = self.fate(one)
        if fate == "failed" and one.client_status == "pending":
            return ReportedAllocation(
                id=one.id, client_status="failed", task_states={"app": NO_PROGRAM}
            )
        running = ReportedAllocation(
            id=one.id, client_status="running", task_states={"app": STARTED}
        )
        if one.client_status == "pending":
            return None if fate == "pending" else running
        if first_verdict(one) is not None or fate not in {"healthy", "unhealthy"}:
            return None
        health = DeploymentStatus(healthy=fate == "healthy")
        return replace(running, deployment_status=health)

    async def until(self, is_true):
        """Play rounds until `is_true()` holds."""
        async with asyncio.timeout(PLAY_S_MAX):
            while not is_true():
                await self.round()
                await asyncio.sleep(POLL_S)

    async def play(self, task):
        await self.until(task.done)
        return task.result()

    def start(self, *flags, program=None, typed="y\n", out=None):
        """Start a roll as a task of the running loop; cancelling the task acts as Ctrl-C."""
        program = program or [str(self.script), "{}"]
        return asyncio.create_task(self._execute([*flags, "--", *program], typed, out))

    async def roll(self, *flags, **options):
        return await self.play(self.start(*flags, **options))

    async def _execute(self, words, typed, out):
        command, _ = find(["node", "roll"])
        out, err = out or io.StringIO(), io.StringIO()
        ran = partial(_ran, out, err)
        session = Session(
            console=Console(out, out if out.isatty() else err, typed_in(typed)),
            environment=self.environment,
            clock=self.api.clock,
            ids=SystemIdSource(),
            command=command.words,
            args=command.parser().parse(words),
        )
        try:
            return ran(await command.run(session))
        except CommandError as error:
            return ran(error.exit_code, str(error), error.hint)
        except asyncio.CancelledError:
            return ran(130)


def _ran(out, err, code, complaint="", hint=""):
    return Ran(code, out.getvalue(), err.getvalue() + complaint, hint)
