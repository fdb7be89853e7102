"""The simulated agents and operators of a scenario, and the jobs that the operators register.

Both real and simulated servers get this workload. The answers to agents and operators are not
recorded in the history. Their effects are in the Raft log, which `cluster.checkers.jobs` checks.
"""

import asyncio
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from random import Random
from typing import Any, Final

from msgspec.structs import replace

from cluster.stage import NO_MACHINE, NO_TASK, Stage
from cluster.workload import operations as ops
from cluster.workload.agents import BROKEN_COMMAND, MS, Agent, NomadAgent, Task
from nodestate.agents.agent import NodeAgent, Tally
from nodestate.agents.identities import FleetSpec, Identity, identities
from nodestate.agents.links import Link
from nodestate.agents.servers import Servers
from nodestate.clock import Clock
from nodestate.errors import NodestateError
from nodestate.jobspec.blocks import NOMAD
from nodestate.model.node import NodeKey, NodeStatus
from nodestate.model.node_id import node_key
from nodestate.testing.simulated.stand_ins import SeededIds

NO_TASK_DROPPED: Final = "no running task is dropped wrongly"
DATACENTER: Final = "work"
"""The agents' own datacenter, so that the clients' nodes do not disturb the jobs."""
GROUP: Final = "group"
"""The name of each job's task group. In jobs for real agents, the group's service has it too."""
LIST_FILE: Final = "local/instances"
"""The file into which a task's template writes the instance ids of the service `GROUP`."""
SPARES: Final = ("spare1", "spare2")
SPARE_CPU: Final = 50_000
SPARE_GPUS: Final = 32
"""How many GPUs a spare node gets if any job asks for GPUs; otherwise it gets none."""
LOOK_S: Final = 0.5
LOOKS_AT_REST: Final = 4
PROGRESS_DEADLINE_NS: Final = 365 * 86_400_000 * MS
"""The progress deadline of deployments. It is longer than any run, so that every deployment has to
succeed."""


class Jobs(ABC):
    """The agents and operators of one run; a subclass connects them to real or simulated servers.

    `agents` holds the live agents, and `counts` counts the outcomes of the operators' requests.
    `undone_ids` holds the ids of allocations that a snapshot restore removed, or that were garbage
    collected while lost; an agent may rightly drop their tasks.
    """

    def __init__(self, stage: Stage, clock: Clock, seed: int) -> None:
        self.agents: dict[NodeKey, Agent] = {}
        self.undone_ids: set[str] = set()
        self.counts: Counter[str] = Counter()
        self._stage = stage
        self._clock = clock
        self._seed = f"{seed}/agents"
        self._ids = SeededIds(Random(self._seed))  # noqa: S311  it has to be repeatable
        self._lives: dict[NodeKey, asyncio.Task[None]] = {}
        self._orders: list[asyncio.Task[None]] = []
        self._enlisted: dict[NodeKey, ops.Enlist] = {}
        self._spare_gpus = 0

    @abstractmethod
    def links(self, number: int, *, is_nomad: bool) -> Sequence[Link]:
        """Return a link to each server for the agent with that number and kind."""

    @abstractmethod
    async def send(self, step: ops.OrderStep) -> None:
        """Send an operator's request; raises `NodestateError`."""

    @abstractmethod
    async def unfinished(self) -> list[str]:
        """Return the work that is still pending in the leader's state."""

    def take(self, step: ops.WorkStep) -> None:
        """Start a step; a step for an agent that does not exist is skipped."""
        if isinstance(step, ops.RunJob) and step.gpus:
            self._spare_gpus = SPARE_GPUS
        if isinstance(step, ops.OrderStep):
            self._orders.append(self._stage.begin(self.order(step)))
            return
        assert not isinstance(step, ops.Aim), "a scenario with aims has real agents"
        key = node_key(identity_of(step.node).node_id)
        match step, self.agents.get(key):
            case ops.Enlist() as enlist, None if key not in self._lives:
                self._enlisted[key] = enlist
                self.agents[key] = self._new_agent(enlist)
                self._lives[key] = self._stage.begin(_live(self.agents[key]))
            case ops.Refit() as refit, Agent() as agent:
                labels = {"rack": refit.rack, "node_class": refit.node_class}
                node = _node_of(
                    replace(self._enlisted[key], **labels), refit.broken_gpus
                )
                agent.identity = replace(agent.identity, node=node)
                self._orders.append(self._stage.begin(_register_again(agent)))
            case ops.Hush(for_ms=for_ms), Agent() as agent:
                agent.fall_silent()
                self._clock.call_later(for_ms / 1000, agent.come_back)
            case ops.RestartAgent(for_ms=for_ms), Agent() as agent:
                agent.shut_down()
                self._clock.call_later(for_ms / 1000, agent.come_back)
                self.counts["agents restarted"] += 1
            case ops.Perish(), Agent():
                self._end_agent(key)
            case ops.FailTask() | ops.CompleteTask(), Agent() as agent:
                end = Task.fail if isinstance(step, ops.FailTask) else Task.complete
                for task in agent.machines.values():
                    if isinstance(task, Task) and end(task, self._clock.now_ns()):
                        self.counts[f"{step.__struct_config__.tag} done"] += 1
                        break
                else:
                    self._stage.on_skip(step, NO_TASK)
            case ops.Enlist(), _:
                self._stage.on_skip(step, "that node was enlisted before")
            case _:
                self._stage.on_skip(step, NO_MACHINE)

    async def order(self, step: ops.OrderStep) -> None:
        outcome = "in vain"
        with suppress(NodestateError):
            await self.send(step)
            outcome = "done"
        self.counts[f"{step.__struct_config__.tag} {outcome}"] += 1

    def _new_agent(self, step: ops.Enlist) -> Agent:
        clock, ids, number = self._clock, self._ids, len(self._lives)
        kind = NomadAgent if step.is_nomad else Agent
        return kind(
            replace(identity_of(step.node), number=number, node=_node_of(step)),
            Servers(self.links(number, is_nomad=step.is_nomad), clock=clock, ids=ids),
            lambda one, changed: kind.task_class(
                one, changed, self._seed, clock.now_ns()
            ),
            Tally(),
            clock=clock,
            ids=ids,
        )

    def _end_agent(self, key: NodeKey) -> None:
        self._lives[key].cancel()
        agent = self.agents.pop(key)
        # An agent kills tasks that are missing from a server's list. Unless the
        # allocation was undone, such a kill means that a server answered from a stale state.
        for one in agent.dropped:
            if one.id in self.undone_ids:
                continue
            self.counts["tasks dropped"] += 1
            text = f"was sent a list without {one.name} ({one.id})"
            self._stage.remark(NO_TASK_DROPPED, f"{agent.identity.name} {text}")

    async def come_to_rest(self, within_s: float) -> list[str]:
        """Add spare nodes, wait for all work to finish, and return what is unfinished."""
        for name in SPARES:
            self.take(
                ops.Enlist(at_ms=0, node=name, cpu=SPARE_CPU, gpus=self._spare_gpus)
            )
        for agent in self.agents.values():
            agent.come_back()
        give_up_at_s, rested = self._clock.monotonic_s() + within_s, 0
        while rested < LOOKS_AT_REST:
            await asyncio.sleep(LOOK_S)
            left = await self.unfinished() + [
                f"the agent of {agent.identity.name} has something to tell"
                for agent in self.agents.values()
                if agent.overdue_s > 0
                or any(
                    one.is_unreported or one.has_service_news
                    for one in agent.machines.values()
                )
            ]
            if left and self._clock.monotonic_s() > give_up_at_s:
                return left
            rested = 0 if left else rested + 1
        return []

    async def finish(self) -> None:
        """Stop the agents, and wait for the operators' pending requests."""
        for key in list(self.agents):
            self._end_agent(key)
        tasks = [*self._lives.values(), *self._orders]
        await asyncio.gather(*tasks, return_exceptions=True)


async def _live(agent: NodeAgent) -> None:
    while True:
        with suppress(NodestateError):
            await agent.register(NodeStatus.READY)
            break
        await asyncio.sleep(LOOK_S)
    await agent.run()


async def _register_again(agent: NodeAgent) -> None:
    with suppress(NodestateError):
        await agent.register(NodeStatus.READY)


def _node_of(step: ops.Enlist, broken_gpus: int = 0) -> dict[str, Any]:
    """Return the node record that the agent of `step` registers."""
    node = identity_of(step.node, step.cpu).node
    node["NodeClass"] = step.node_class
    if step.rack:
        node["Meta"] = {"rack": step.rack}
    if step.gpus:
        instances = [
            {"ID": f"{step.node}-gpu{number}", "Healthy": number >= broken_gpus}
            for number in range(step.gpus)
        ]
        gpus = {"Vendor": "lab", "Type": "gpu", "Name": "g1", "Instances": instances}
        node["NodeResources"]["Devices"] = [gpus]
    return node


def identity_of(name: str, cpu: int = 0) -> Identity:
    """Return the identity of a scenario's node; its id depends on the name alone."""
    spec = FleetSpec(
        node_count=1,
        seed=name,
        datacenters=(DATACENTER,),
        cpu_mhz=cpu,
        drivers=("exec",),
    )
    (identity,) = identities(spec)
    return replace(identity, name=name, node={**identity.node, "Name": name})


def datacenters_of(step: ops.RunTasks) -> tuple[str, ...]:
    return step.datacenters or (DATACENTER,)


def changed_job(job: ops.RunTasks, change: str) -> ops.RunTasks:
    """Return the job as it is registered after `change`, a value of `ops.JobChange`.

    Scaling leaves a system job unchanged, since such a job has no count.
    """
    match change:
        case "update":
            return replace(job, restart_delay_ms=job.restart_delay_ms + 1)
        case "replace":
            return replace(job, version=job.version + 1)
        case "scale_up" if job.kind != "system":
            return replace(job, count=job.count + 1)
        case "scale_down" if job.kind != "system":
            return replace(job, count=max(job.count - 1, 0))
        case _:
            return job


def _templates_of(plan: ops.TaskPlan) -> list[dict[str, Any]] | None:
    if not plan.lists_by:
        return None
    text = "{{ range " + f'{plan.lists_by} "{GROUP}"' + " }}{{ .ID }} {{ end }}"
    template = {
        "EmbeddedTmpl": text,
        "DestPath": LIST_FILE,
        "ChangeMode": "restart",
        "Splay": 100 * MS,
    }
    return [template]


def job_with_tasks(step: ops.RunTasks) -> dict[str, Any]:
    """Return a job for real agents; a failed allocation is rescheduled once at most."""

    def services(name: str, *, has_one: bool) -> list[dict[str, Any]]:
        check = {
            "Name": name,
            "Type": "script",
            "Command": ops.CHECK,
            "Args": [name],
            "TaskName": step.tasks[0].name if name == GROUP else name,
            "Interval": 1000 * MS,
            "Timeout": 1000 * MS,
        }
        kind = {"Checks": [check]} if step.has_checks else {"Provider": NOMAD}
        return [{"Name": name, "Tags": [f"t{step.tag}"], **kind}] * has_one

    def task(plan: ops.TaskPlan) -> dict[str, Any]:
        command, *args = plan.command.split()
        lifecycle = {"Hook": plan.hook, "Sidecar": plan.is_sidecar}
        return {
            "Name": plan.name,
            "Driver": "raw_exec",
            "Config": {"command": command, "args": args},
            "Env": {"VERSION": str(step.version)},
            "Resources": {"CPU": plan.cpu, "MemoryMB": 16},
            "Lifecycle": lifecycle if plan.hook else None,
            "Leader": plan.is_leader,
            "Services": services(plan.name, has_one=plan.has_service),
            "ShutdownDelay": plan.shutdown_delay_ms * MS,
            "KillTimeout": plan.kill_timeout_ms * MS,
            "Templates": _templates_of(plan),
        }

    group: dict[str, Any] = {
        "Name": GROUP,
        "Count": step.count,
        "Tasks": [task(one) for one in step.tasks],
        "Services": services(GROUP, has_one=step.has_service),
        "ShutdownDelay": step.shutdown_delay_ms * MS,
        "EphemeralDisk": {"Sticky": step.is_sticky, "Migrate": step.migrates},
        "MaxClientDisconnect": step.max_disconnect_ms * MS or None,
        "StopAfterClientDisconnect": step.stop_after_disconnect_ms * MS or None,
        "RestartPolicy": {
            "Attempts": step.restart_attempts,
            "Delay": step.restart_delay_ms * MS,
            "Interval": 8000 * MS,
            "Mode": step.restart_mode,
        },
    }
    if step.max_run_ms:
        group["MaxRunDuration"] = step.max_run_ms * MS
    if step.has_port:
        group["Networks"] = [{"DynamicPorts": [{"Label": "http"}]}]
    if step.has_distinct_hosts:
        group["Constraints"] = [{"Operand": "distinct_hosts", "RTarget": "true"}]
    if step.stops_first:
        group["Meta"] = {"nodestate_start_first": "false"}
    health = {
        "MaxParallel": 1,
        "MinHealthyTime": 1000 * MS,
        "HealthyDeadline": 8000 * MS,
    }
    if step.kind == "service":
        group["Migrate"] = health
    if step.kind in ("service", "system"):
        group["Update"] = health if step.has_update else {"MaxParallel": 0}
    if step.has_canary:
        group["Update"] = {**health, "Canary": 1, "AutoPromote": True}
    if step.progress_deadline_ms:
        deadline = {"ProgressDeadline": step.progress_deadline_ms * MS}
        group["Update"] = group.get("Update", {}) | deadline
    if step.kind != "system":
        group["ReschedulePolicy"] = {
            "Unlimited": False,
            "Attempts": int(step.may_reschedule),
            "Interval": PROGRESS_DEADLINE_NS,
            "Delay": 5000 * MS,
            "DelayFunction": "constant",
        }
    return {
        "ID": step.job,
        "Type": step.kind,
        "Datacenters": list(datacenters_of(step)),
        "TaskGroups": [group],
    }


def job_of(step: ops.RunJob) -> dict[str, Any]:
    """Return a job with one group for simulated agents; rescheduling has no limit."""
    resources: dict[str, Any] = {"CPU": step.cpu, "MemoryMB": 16}
    if step.gpus:
        resources["Devices"] = [{"Name": "gpu", "Count": step.gpus}]
    task = {
        "Name": "task",
        "Driver": "exec",
        "Config": {"command": BROKEN_COMMAND if step.is_broken else "/bin/true"},
        "Resources": resources,
    }
    group: dict[str, Any] = {"Name": "group", "Count": step.count, "Tasks": [task]}
    if step.kind == "service":
        group["Migrate"] = {"MaxParallel": step.max_parallel, "MinHealthyTime": 0}
        if step.start_first and step.is_by_meta:
            group["Meta"] = {"nodestate_start_first": step.start_first}
        elif step.start_first:
            group["Migrate"]["StartFirst"] = step.start_first == "true"
    if step.is_sticky:
        group["EphemeralDisk"] = {"Sticky": True}
    if step.kind != "system":
        group["ReschedulePolicy"] = {
            "Unlimited": True,
            "Attempts": 0,
            "Delay": 5000 * MS,
            "DelayFunction": "constant",
        }
    if step.is_broken:
        group["RestartPolicy"] = {"Attempts": 0, "Mode": "fail"}
    if step.update_parallel:
        group["Update"] = {
            "MaxParallel": step.update_parallel,
            "MinHealthyTime": 0,
            "Canary": step.canary,
            "AutoPromote": step.canary > 0,
            "ProgressDeadline": step.progress_deadline_ms * MS or PROGRESS_DEADLINE_NS,
        }
    if step.max_disconnect_ms:
        group["MaxClientDisconnect"] = step.max_disconnect_ms * MS
    if step.only_on:
        group["Constraints"] = [
            {"LTarget": "${node.unique.name}", "Operand": "=", "RTarget": step.only_on}
        ]
    if step.services:
        group["Services"] = [{"Name": one, "Provider": NOMAD} for one in step.services]
    job = {
        "ID": step.job,
        "Type": step.kind,
        "Datacenters": [DATACENTER],
        "TaskGroups": [group],
    }
    if step.is_parameterized:
        return {**job, "ParameterizedJob": {"MetaRequired": ["node_id"]}}
    if not step.every_s:
        return job
    spec = f"*/{step.every_s} * * * * * *"
    return {**job, "Periodic": {"Spec": spec, "ProhibitOverlap": step.prohibit_overlap}}
