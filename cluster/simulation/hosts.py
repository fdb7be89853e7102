"""Runs nodestate's real agent on simulated machines, and injects faults into those machines.

This module also plays the machines' operator, who restarts agents and hands out join tokens.
"""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final, override

import msgspec
import structlog

from cluster.checkers.fences import FenceJudge
from cluster.checkers.hosts import ASSIGNED, NO_DEFECT, SAVE_S_MAX, HostJudge
from cluster.checkers.instances import InstanceJudge
from cluster.checkers.jobs import REST
from cluster.checkers.liveness import LivenessJudge, find_unjudged
from cluster.checkers.names import NameJudge
from cluster.checkers.node_rules import CAUSE, DUE
from cluster.checkers.presence import Fleet, Presence
from cluster.checkers.raft import Violation
from cluster.checkers.returns import ReturnJudge
from cluster.checkers.settled import unsettled
from cluster.checkers.silent_work import SilentWorkJudge
from cluster.checkers.suspects import SuspectJudge
from cluster.scenario import Scenario
from cluster.simulation.agent_http import HttpPorts, Uplink
from cluster.simulation.aimed_changes import Changes
from cluster.simulation.aims import Named
from cluster.simulation.jobs import SimulatedJobs
from cluster.simulation.machine import NO_ROOT, SimulatedMachine
from cluster.simulation.sender import DEADLINE_S
from cluster.simulation.stage import SimulatedStage
from cluster.stage import NO_MACHINE, NO_TASK
from cluster.workload import operations as ops
from cluster.workload.jobs import DATACENTER, LOOK_S, LOOKS_AT_REST
from nodestate.agents.host import known_servers
from nodestate.agents.host.facts import HostSpec
from nodestate.agents.host.service import HostAgent
from nodestate.agents.links import HttpLink
from nodestate.client.messages import Reply, Request
from nodestate.errors import NodestateError, ResponseError, RpcError
from nodestate.fsm.state import State
from nodestate.model.acl import secret_digest
from nodestate.model.command import CreateJoinToken, MissHeartbeats
from nodestate.model.join_token import JoinToken, join_token_id
from nodestate.model.node import NodeKey
from nodestate.model.node_id import node_key
from nodestate.model.outcome import Accepted
from nodestate.model.text import Timestamp
from nodestate.testing.simulated.loop import START_NS
from nodestate.testing.simulated.stand_ins import SeededIds
from nodestate.wire.services import FoundInstance

REST_S_MAX: Final = 120.0
STOP_S_MAX: Final = 45.0
"""How long an agent may take to end: far longer than the drawn delays and timeouts."""
START_AGAIN_S: Final = 2.0
SLOW_SYNC_S: Final = 0.4
ASK_EVERY_S: Final = 0.1

_HOST: Final[ContextVar[Host | None]] = ContextVar("host", default=None)


class SimulatedHosts(SimulatedJobs):
    """The job workload of a scenario in which real agents on simulated machines run the jobs.

    It passes each step to the operators or to a machine, and feeds the checkers of agents.
    """

    def __init__(self, stage: SimulatedStage, scenario: Scenario) -> None:
        super().__init__(stage, scenario.seed)
        self._scenario = scenario
        self._history = stage.history
        self._hosts: dict[str, Host] = {}
        config, *_ = stage.cluster.configs.values()
        judge = stage.cluster.judge
        self._fleet = Fleet(config, stage.cluster.loop.time)
        self._liveness = LivenessJudge(judge, self._fleet)
        self._silent_work = SilentWorkJudge(judge, self._fleet)
        self._returns = ReturnJudge(judge, self._fleet)
        self._fences = FenceJudge(judge, self._fleet)
        self._suspects = SuspectJudge(judge, self._fleet, self._silent_work)
        self._new_host = partial(Host, stage, HttpPorts(stage.cluster), self._fleet)
        self._instances = InstanceJudge(judge)
        self._state_index = 0
        self._looking = stage.begin(self._look())
        stage.moves_servers = True
        stage.cluster.judge.on_state = self._on_state
        self._changes = Changes()
        stage.cluster.aims.strike = self._strike

    @override
    def take(self, step: ops.WorkStep) -> None:
        if isinstance(step, ops.Aim):
            self._cluster.aims.add(step)
            return
        self._changes.on_step(step)
        self._fleet.on_step(step)
        self._silent_work.on_step(step)
        if isinstance(step, ops.AddMachine):
            self._hosts[step.node] = host = self._new_host(step, self._scenario.seed)
            if self._state_index:
                host.names.see(self._state_index, self._fleet.state)
            self._instances.add(host.judge)
            self._silent_work.add(host.presence)
            self._returns.add(host.presence)
            self._fences.add(host.presence)
            self._suspects.add(host.presence)
        elif not isinstance(step, ops.MachineStep):
            self._instances.on_order(step)
            super().take(step)
        elif step.node in self._hosts:
            self._hosts[step.node].take(step)
        else:
            self._stage.on_skip(step, NO_MACHINE)

    @override
    def _sleep(self, by_ns: int) -> None:
        """Move only the machines' wall clocks: the checkers of tasks' limits go by the loop's time."""
        super()._sleep(by_ns)
        for node in self._hosts:
            self.take(ops.StepClock(at_ms=0, node=node, by_ms=by_ns // 10**6))

    def _strike(self, aim: ops.Aim, named: Named) -> None:
        self.counts[f"aims at {aim.entry}"] += 1
        host = self._hosts.get(named.node(aim.place))
        if host is None:
            self._stage.on_skip(aim, "the entry's node is not one of add_machine")
            return
        step = self._changes.step_for(aim, named, self._fleet.state, host.machine)
        if step is None:
            self._stage.on_skip(aim, f"{aim.change} changes only jobs of run_tasks")
            return
        self._stage.on_strike(aim, step)
        host.judge.note(f"before the entry {aim.entry}: {step!r}")
        self.take(step)

    def _on_state(self, index: int, state: State) -> None:
        if index > self._state_index:
            self._state_index = index
            for host in self._hosts.values():
                host.judge.see(state)
                host.names.see(index, state)
            self._instances.see(state)
            self._judge_silence(index, state)

    def _judge_silence(self, index: int, state: State) -> None:
        command = getattr(self._cluster.judge.body_at(index), "command", None)
        is_missed = type(command) is MissHeartbeats
        for node in self._fleet.see(state, are_heartbeats_missed=is_missed):
            self._liveness.on_silent(node)
            self._silent_work.on_silent(node)
        self._silent_work.see(command)
        self._returns.see()
        self._suspects.see()

    async def _look(self) -> None:
        while True:
            await asyncio.sleep(LOOK_S)
            soon_ms = (self._cluster.loop.time() + LOOK_S) * 1000
            begun_count = sum(one.at_ms <= soon_ms for one in self._scenario.steps)
            fault_count = begun_count - len(self._history.faults)
            leader = self._cluster.leader()
            lacks_leader = self._state_index > 0 and leader is None
            for host in self._hosts.values():
                if fault_count > 0 or lacks_leader or host.is_cut_off():
                    host.judge.on_cut_off()
                host.judge.look(LOOK_S)
            name = leader.server_id if leader else ""
            is_outage = not self._cluster.running_servers()
            self._fleet.look(
                self._sound_servers(), name, fault_count, is_outage=is_outage
            )
            self._silent_work.look()
            self._fences.look()
            self._suspects.look()

    def _sound_servers(self) -> list[str]:
        """Return the servers that run normally, and have had contact with a leader recently.

        The last contact may be as old as the time that one election can take.
        """
        return [
            one.server_id
            for one in self._cluster.running_servers()
            if not (
                one.process.is_paused or self._cluster.apply_delays_ms[one.server_id]
            )
            and (age_s := one.replica.status().last_contact_s) is not None
            and age_s <= 2 * one.config.election_timeout_s_max
        ]

    @override
    async def demand_rest(self, quiet_s: float) -> None:
        """End the machines' faults, and check that the agents and the leader come to rest."""
        await self._cluster.aims.end()
        await asyncio.gather(*self._orders)
        judge = self._cluster.judge
        for host in self._hosts.values():
            host.heal()
        await self._demand_settled()
        wait_s = _longest_wait_of_rules_s(self._scenario)
        if wait_s > REST_S_MAX:
            reason = f"not at rest, since a rule may wait for {wait_s:g} s"
            judge.unjudged |= dict.fromkeys((CAUSE, DUE), reason)
            return
        if wait_s:
            await asyncio.sleep(wait_s)
            await self._demand_settled()
        self.is_at_rest = not judge.violations

    async def _demand_settled(self) -> None:
        hosts, judge = self._hosts.values(), self._cluster.judge
        give_up_at_s, rested = self._cluster.loop.time() + REST_S_MAX, 0
        while rested < LOOKS_AT_REST and not judge.violations:
            await asyncio.sleep(LOOK_S)
            for host in hosts:
                await host.let_in()
            left = [one for host in hosts for one in host.unfinished()]
            left += self._instances.unfinished()
            left += self._liveness.unfinished()
            left += self._silent_work.unfinished()
            if not left:
                leader = self._cluster.leader()
                clock = self._clock if leader is None else leader.clock
                left += unsettled(self._fleet.state, self._state_index, clock.now_ns())
            rested = 0 if left else rested + 1
            if self._cluster.loop.time() > give_up_at_s:
                judge.violations += left

    @override
    def served_keys(self) -> list[NodeKey]:
        return [*super().served_keys(), *map(node_key, self._fleet.nodes)]

    @override
    async def finish(self) -> None:
        unjudged = self._cluster.judge.unjudged
        unjudged |= find_unjudged(self._fleet)
        unjudged[REST] = "the jobs of real agents may lack room, or fail for good"
        self._looking.cancel()
        for host in self._hosts.values():
            host.close()
            self.counts += host.machine.struck
        await super().finish()


def _longest_wait_of_rules_s(scenario: Scenario) -> float:
    """Return how long a node rule may take to act after the last report of a condition."""
    steps = scenario.operations
    rules = [one for one in steps if isinstance(one, ops.PutRule)]
    if not rules:
        return 0.0
    wait_ms = max(max(one.for_ms, one.recover_ms) for one in rules)
    ttls_ms = [one.ttl_ms for one in steps if isinstance(one, ops.ReportCondition)]
    return (wait_ms + max(ttls_ms, default=0)) / 1000


class Host:
    """A simulated machine with a real agent, which is restarted whenever it ends, as by systemd."""

    def __init__(
        self,
        stage: SimulatedStage,
        ports: HttpPorts,
        fleet: Fleet,
        step: ops.AddMachine,
        seed: int,
    ) -> None:
        datacenter = step.datacenter or DATACENTER
        spec = HostSpec(
            name=step.node,
            datacenter=datacenter if step.takes_work else "elsewhere",
            has_raw_exec=True,
            drain_deadline_s=step.drain_ms / 1000,
        )
        self._directories = ExitStack()
        root = NO_ROOT
        if step.renders_templates or step.copies_disks:
            root = Path(self._directories.enter_context(TemporaryDirectory()))
        machine = SimulatedMachine(
            step.node,
            seed=seed,
            spec=spec,
            root=root,
            cpu_mhz=step.cpu,
            copies_disks=step.copies_disks,
        )
        self.machine = machine
        self.judge = HostJudge(machine, stage.cluster.judge)
        self.names = NameJudge(machine, self.judge, step.asks)
        self.presence = Presence(self.judge, self._in_reach, self._answers)
        self._fleet = fleet
        fleet.nodes[machine.node_id] = self.presence
        self._stage = stage
        self._ports = ports
        self._step = step
        self._ids = SeededIds(machine.rng)
        self._uplink = Uplink(ports, machine.rng, machine.struck)
        self._uplink.on_reply = self._on_reply
        self._uplink.on_counted = self.presence.on_ttl
        self._uplink.on_socket = self._on_socket
        self._given = list(ports.addresses())[: 1 if step.knows_one_server else None]
        self._heard: list[str] = []
        """The addresses of servers that the running agent must know."""
        self._kept: list[str] = []
        """The addresses that the next agent must know."""
        self._is_list_damaged = False
        self._keeps_tasks = step.keeps_tasks
        self._is_address_due = False
        self._join_secret = ""
        self._disk_faults: list[ops.BreakDisk] = []
        self._hangs: list[ops.Hang] = []
        self._agent: HostAgent | None = None
        self._told_to_stop = asyncio.Event()
        self._down_s = START_AGAIN_S
        machine.folders.room = step.room
        self._set_faults()
        self._living = stage.begin(self._live())

    # The agent's lives

    async def _live(self) -> None:
        await self._stage.wait_until(self._stage.cluster.leader, REST_S_MAX)
        await self._give_join_token()
        while True:
            await self._run_agent()
            down_s, self._down_s = self._down_s, START_AGAIN_S
            await asyncio.sleep(down_s)

    async def _run_agent(self) -> None:
        machine = self.machine
        if self._is_address_due:
            self._is_address_due = False
            machine.change_address()
        given = machine.for_agent(keeps_tasks=self._keeps_tasks)
        given = given._replace(is_going_down=lambda: self.judge.is_going_down)

        async def connect(address: str, _: str = "") -> HttpLink:
            return self._uplink.link(
                address, lambda: self._join_secret, machine.clock, self._ids
            )

        async def run() -> None:
            try:
                links = [await connect(one) for one in self._given]
                self._agent = HostAgent(
                    links, given, clock=machine.clock, ids=self._ids, connect=connect
                )
                self._tell_reach()
                if self._step.asks:
                    machine.process.spawn(self._ask_for_names(self._agent))
                await self._agent.run(self._told_to_stop)
            except Exception as error:  # noqa: BLE001  reported as a violation
                # An agent may exit on a refused join token, but only if it knows of no earlier
                # join.
                is_refused = isinstance(error, ResponseError) and error.status == 403
                if not is_refused or self._kept or machine.alive():
                    self.judge.blame(NO_DEFECT, f"the agent ended with {error!r}")
            else:
                self.judge.check_shutdown()
            self._crash(
                "reboot" if self.judge.is_going_down else "exit", is_killed=False
            )

        self._told_to_stop, self._is_list_damaged = asyncio.Event(), False
        machine.process.context.run(_HOST.set, self)
        machine.process.spawn(run())
        self.judge.on_agent_start(given)
        await asyncio.shield(machine.process.gone)

    async def _ask_for_names(self, agent: HostAgent) -> None:
        while True:
            self.names.look(agent.catalog)
            await agent.catalog.until_changed(ASK_EVERY_S)

    def _answers(self) -> list[Sequence[FoundInstance]]:
        if self._agent is None:
            return []
        known = map(self._agent.catalog.known_instances, self._step.asks)
        return [one.value for one in known if one]

    def _end(self, step: ops.EndAgent) -> None:
        machine, process = self.machine, self.machine.process

        def check_ended() -> None:
            if process.is_dead:
                return
            if self.judge.unhung_for_s() < STOP_S_MAX:  # systemd waits no longer
                self._crash("reboot" if self.judge.is_going_down else "kill")
            else:
                self.judge.blame(ASSIGNED, "the agent does not end when it is told to")

        self._down_s = step.for_ms / 1000
        self._keeps_tasks ^= step.switches_keeping
        self._is_address_due |= step.changes_address
        if self._agent is None:
            self._stage.on_skip(step, "the agent is not running")
            return
        machine.struck[f"agents ended by {step.how}"] += 1
        if step.how == "shutdown" and not self._in_reach():
            self.judge.on_cut_off()  # the node may go down before the next check
        if step.how in ("stop", "shutdown"):
            self.judge.on_told_to_stop(is_going_down=step.how == "shutdown")
            self._told_to_stop.set()
            machine.later(STOP_S_MAX, check_ended)
        else:
            self._crash(step.how)

    def _crash(self, how: str, *, is_killed: bool = True) -> None:
        self.judge.note(f"the agent ends: {how}")
        self._agent, self._heard = None, self._kept
        if how in ("reboot", "power_cut"):
            self.machine.reboot(has_power_loss=how == "power_cut")
        else:
            self.machine.kill_agent()
        self._uplink.hang_up(has_power_loss=how == "power_cut")
        self._tell_reach()
        self.judge.on_agent_end(has_power_loss=how == "power_cut", is_killed=is_killed)
        self.names.on_agent_end(is_killed=is_killed)

    def unfinished(self) -> Iterator[Violation]:
        yield from self.judge.unfinished()
        if self._agent is not None:
            yield from self.names.unfinished(self._agent.catalog)

    def close(self) -> None:
        self._living.cancel()
        self.machine.on_happening = lambda _: None
        self.machine.process.kill()
        self._uplink.hang_up()
        self._directories.close()

    # Faults

    def take(self, step: ops.MachineStep) -> None:
        machine, alive = self.machine, self.machine.alive()
        self.judge.note(repr(step))
        match step:
            case ops.EndAgent():
                if step.at_write is None:
                    self._end(step)
                else:
                    machine.crash_at(step.at_write, partial(self._end, step))
            case ops.BreakDisk():
                self._hold(self._disk_faults, step)
            case ops.Hang():
                self._hold(self._hangs, step)
            case ops.Partition():
                self._hold(self._uplink.partitions, step)
                self.judge.on_cut_off()
            case ops.Reconnect():
                self._uplink.partitions.clear()
                self._set_faults()
            case ops.DamageFile():
                self._damage(step)
            case ops.StepClock():
                machine.step_clock(step.by_ms / 1000)
                machine.struck["clocks stepped under tasks"] += bool(alive)
                self.judge.on_clock_step()
            case ops.EndProcess() | ops.SetChecks() | ops.RestartTask() if not alive:
                self._stage.on_skip(step, NO_TASK)
            case ops.EndProcess():
                alive[step.place % len(alive)].end(step.code)
            case ops.SetChecks():
                ids = sorted({one.allocation_id for one in alive})
                machine.check_codes[ids[step.place % len(ids)]] = step.code
            case ops.RestartTask():
                id_, task = alive[step.place % len(alive)].key
                machine.process.spawn(
                    self._restart(id_, "" if step.all_tasks else task)
                )

    def _hold(
        self, active: list[Any], step: ops.BreakDisk | ops.Hang | ops.Partition
    ) -> None:
        def end() -> None:
            if step in active:
                active.remove(step)
                self._set_faults()

        active.append(step)
        self._set_faults()
        self.machine.later(step.for_ms / 1000, end)

    def _set_faults(self) -> None:
        store, faults = self.machine.store, [one.how for one in self._disk_faults]
        hangs = [one.how for one in self._hangs]
        store.is_full, store.is_failing = "full" in faults, "failing" in faults
        store.delay_s_max = (
            SLOW_SYNC_S if "slow" in faults else self._step.sync_ms / 1000
        )
        self.judge.on_disk(is_sound=not faults)
        self.machine.driver.hang.set(is_on="driver" in hangs)
        self.machine.stops.set(is_on="stops" in hangs)
        self._tell_reach()

    def _damage(self, step: ops.DamageFile) -> None:
        machine = self.machine
        if step.how == "remove_run":
            if keys := sorted(machine.driver.kept):
                self.judge.on_run_lost(
                    machine.driver.kept.pop(keys[step.place % len(keys)])
                )
                machine.struck["files of runs removed"] += 1
            else:
                self._stage.on_skip(step, "the machine keeps no run")
        elif names := sorted(machine.store.files):
            name = names[step.place % len(names)]
            machine.store.damage(name, step.how)
            machine.struck[f"files damaged: {step.how}"] += 1
            self.judge.on_damage(name)
            if name == known_servers.FILE:
                self._kept, self._is_list_damaged = [], True
                self._heard = self._heard if self._agent else []
        else:
            self._stage.on_skip(step, "the agent has no file yet")

    async def _restart(self, id_: str, task: str) -> None:
        if self._agent and (allocation := self._agent.allocations.get(id_)):
            self.judge.on_restart_asked(id_, task)
            with suppress(RpcError):
                await (allocation.restart(task) if task else allocation.restart_all())
                self.machine.struck["restarts by a user"] += 1

    # Connections to the servers

    def is_cut_off(self) -> bool:
        return bool(self._uplink.partitions) or not self._knows_a_server()

    def _on_socket(self) -> None:
        self.presence.moved_s = self._fleet.now_s()

    def _in_reach(self) -> list[str]:
        known, uplink = self._given + self._heard, self._uplink
        addresses = self._ports.addresses().items()
        return [
            name for at, name in addresses if at in known and not uplink.faults(name)
        ]

    def _tell_reach(self) -> None:
        faults = map(self._uplink.faults, self._stage.names)
        is_cut = all("silent" in one or "refused" in one for one in faults)
        self._fleet.on_reach(
            self.presence,
            is_absent=is_cut or self._agent is None,
            is_hindered=bool(self._uplink.partitions),
        )

    def _knows_a_server(self) -> bool:
        return not self._ports.addresses().keys().isdisjoint(self._given + self._heard)

    def _on_reply(
        self, address: str, request: Request, reply: Reply, sent_s: float
    ) -> None:
        def keep(addresses: list[str]) -> None:
            if self.judge.has_saved_since(now_s) and not self._is_list_damaged:
                self._kept = addresses

        self.judge.note(f"{request.path} at {address}: {reply.status}")
        self.machine.struck["answers of learnt servers"] += address not in self._given
        self.machine.struck["refusals of a node"] += reply.status == 403
        self.names.on_reply(request, reply)
        is_list = request.method == "GET" and request.path.endswith("/allocations")
        self.judge.has_list |= is_list and reply.status == 200
        if b'"HeartbeatTTL"' not in reply.body:
            return
        written, now_s = msgspec.json.decode(reply.body), self.machine.loop.time()
        if written["HeartbeatTTL"]:
            self.presence.on_ttl(sent_s, written["HeartbeatTTL"] / 1e9)
        if written.get("HasTwin"):
            self.judge.blame(NO_DEFECT, "the only agent is taken for one of two")
        if cluster := written.get("Cluster"):
            self._heard = cluster["Addresses"]
            self.machine.loop.call_later(SAVE_S_MAX, keep, self._heard)

    # The operator

    def heal(self) -> None:
        self.judge.note("the faults end")
        self.machine.crash_at(None)
        self._uplink.partitions.clear()
        self._disk_faults.clear()
        self._hangs.clear()
        self._set_faults()

    async def let_in(self) -> None:
        """Act as the operator: give a locked-out agent the servers' addresses, or a join token."""
        if not self._knows_a_server():
            self.machine.struck["agents that missed all new servers"] += 1
            self._given = list(self._ports.addresses())
            self._end(ops.EndAgent(at_ms=0, node=self.machine.name))
        # Give a new token only once the tasks have ended: the servers' refusal alone has to make
        # the agent stop them.
        if self.judge.node() is None and not self.machine.alive():
            await self._give_join_token()

    async def _give_join_token(self) -> None:
        cluster = self._stage.cluster
        for _ in range(int(REST_S_MAX / LOOK_S)):
            if (leader := cluster.leader()) is not None:
                tokens = leader.replica.state().join_tokens
                known = tokens.get(join_token_id(secret_digest(self._join_secret)))
                if not leader.config.acl_enabled or (known and not known.is_used_up):
                    return
                digest: Any = secret_digest(secret := self._ids.new_id())
                token = JoinToken(
                    secret_sha256=digest,
                    id=join_token_id(digest),
                    uses=self._step.join_uses,
                    expiration_time=Timestamp(2 * START_NS),
                )
                command = CreateJoinToken(at_ns=leader.clock.now_ns(), token=token)
                asking = leader.proposer.propose(command, deadline_s=DEADLINE_S)
                with suppress(NodestateError):
                    outcome = await self._stage.sender.ask_once(
                        "a token", leader, asking
                    )
                    if isinstance(outcome, Accepted):
                        self._join_secret = secret
                        return
            await asyncio.sleep(LOOK_S)


class _AgentLog:
    """A stand-in for structlog's logger, which passes each agent's log lines to its checker."""

    def __init__(self, *_: object, **__: object) -> None:
        pass

    def bind(self, **_: object) -> _AgentLog:
        return self

    def __getattr__(self, level: str) -> Any:
        def write(event: str, **fields: object) -> None:
            if (host := _HOST.get()) is not None:
                host.judge.note(line := f"{event} {fields}")
                if level == "exception" or "exc_info" in fields or "defect" in event:
                    host.judge.blame(NO_DEFECT, line)

        return write


@contextmanager
def watched_logs() -> Iterator[None]:
    before = structlog.get_config()
    wrapper: Any = _AgentLog
    structlog.configure(wrapper_class=wrapper, cache_logger_on_first_use=False)
    try:
        yield
    finally:
        structlog.configure(**before)
