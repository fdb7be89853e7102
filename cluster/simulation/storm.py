"""Plays one scenario in virtual time, heals the cluster, and judges the run."""

import asyncio
import random
import secrets
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from itertools import starmap
from typing import Final
from unittest import mock

import msgspec
from msgspec.structs import replace

from cluster.checkers.blame import wrongly_blamed
from cluster.checkers.clock_steps import StepJudge
from cluster.checkers.clocks import TIMELY, untimely
from cluster.checkers.everything import check_history
from cluster.checkers.followers import FollowerJudge
from cluster.checkers.inventory import InventoryJudge
from cluster.checkers.jobs import (
    DRAINS,
    Reference,
    WorkJudge,
    left_behind,
    without_early_ends,
)
from cluster.checkers.keys import KEYS_KEPT
from cluster.checkers.locks import check_locks
from cluster.checkers.logs import Found, changes_of, to_entries
from cluster.checkers.node_rules import RuleJudge
from cluster.checkers.played import JUDGED
from cluster.checkers.raft import (
    NO_SURPRISE,
    STATE_MACHINE_SAFETY,
    WATCHERS,
    Judge,
    Trace,
    Violation,
)
from cluster.checkers.servers import PROGRESS, RENEWED
from cluster.checkers.unmodelled import find_unmodelled
from cluster.history import Answer, History, Remark, Run, Verb
from cluster.play import Player
from cluster.scenario import Scenario
from cluster.scenarios.generator import operations_of
from cluster.simulation import agent_socket
from cluster.simulation.consumers import Consumers
from cluster.simulation.contenders import Contenders
from cluster.simulation.followers import get_list
from cluster.simulation.hosts import SimulatedHosts, watched_logs
from cluster.simulation.inventory import InventoryTools
from cluster.simulation.jobs import (
    QUIET,
    REPORT_ALLOCATIONS_MAX,
    REPORT_PART_BYTES_MAX,
    SimulatedJobs,
)
from cluster.simulation.sender import DEADLINE_S, KEYS_S_MAX
from cluster.simulation.servers import SimulatedCluster, SimulatedServer
from cluster.simulation.stage import SimulatedStage
from cluster.simulation.travellers import Traveller
from cluster.stage import Engine
from cluster.workload.clients import UNANSWERED, Request
from cluster.workload.followers import following
from nodestate.errors import NodestateError
from nodestate.fsm import machine
from nodestate.fsm.snapshot import encode_pieces
from nodestate.fsm.state import State
from nodestate.model.command import RaiseVersion
from nodestate.model.encoding import encode_json
from nodestate.model.node import NodeKey
from nodestate.raft import core, pysyncobj
from nodestate.raft.entries import Body, Envelope
from nodestate.replication import snapshot_transfer
from nodestate.server.api.endpoints import agents as agent_routes
from nodestate.server.calls import agents, changes
from nodestate.server.rpc import server as rpc_server
from nodestate.testing.simulated import loop
from nodestate.testing.simulated.stand_ins import SimulatedClock

SEARCH_STEPS_MAX: Final = 20_000
"""The limit of the linearizability search. It is low, since the simulation's other checks make the
search only a second opinion."""
SETTLE_S_MAX: Final = 20.0
RAISE_LOOK_S: Final = 0.1
SEGMENT_BYTES: Final = 64 << 10
"""The size of a journal segment. It is small, because preallocating a segment costs more than
filling it."""
LARGE_ENTRY_BYTES: Final = 512
SLICED_EVENTS_MIN: Final = 2
"""Replaces the state machine's threshold for deciding an entry in slices. It is low, so that small
plans, too, are decided some turns of the event loop before they are written."""
SETTINGS: Final = {
    "election_timeout_s_min": 0.5,
    "election_timeout_s_max": 1.0,
    "segment_bytes": SEGMENT_BYTES,
}


class Played(msgspec.Struct, frozen=True):
    """The result of one scenario; `violations` is empty if no judged promise was broken.

    `counts` says how often each thing happened. `fingerprint` is the same in every
    replay, and almost surely differs if one message or its timing differs. `unjudged` has the
    promises that were not judged, or only in part, each with the reason.
    """

    seed: int
    violations: tuple[Violation, ...]
    counts: dict[str, int]
    entry_count: int
    callback_count: int
    fingerprint: str = ""
    unjudged: dict[str, str] = {}


def play(
    scenario: Scenario,
    trace: Trace | None = None,
    keep: Callable[[History], None] = lambda _: None,
) -> Played:
    """Play a scenario in virtual time.

    Every message and entry is added to `trace`; `keep` receives the final history.
    """
    chunk_bytes = scenario.environment.chunk_bytes
    keys = random.Random(f"{scenario.seed}/keys")  # noqa: S311  it has to be repeatable
    with (
        mock.patch.object(secrets, "token_bytes", keys.randbytes),
        mock.patch.object(snapshot_transfer, "CHUNK_BYTES_MAX", chunk_bytes),
        mock.patch.object(changes, "WRITES_MAX", scenario.environment.writes_max),
        mock.patch.object(agents, "ALLOCATIONS_PER_REPORT_MAX", REPORT_ALLOCATIONS_MAX),
        mock.patch.object(rpc_server, "CALL_BYTES_MAX", REPORT_PART_BYTES_MAX),
        mock.patch.object(pysyncobj, "LARGE_ENTRY_BYTES", LARGE_ENTRY_BYTES),
        mock.patch.object(machine, "SLICED_EVENTS_MIN", SLICED_EVENTS_MIN),
        mock.patch.object(agent_routes, "web", agent_socket),
        # At each start PySyncObj scans all attributes for replicated methods; we have
        # none.
        mock.patch.object(core.Engine, "__dir__", list),
        watched_logs(),
    ):
        return loop.run(_play(scenario, trace, keep))


async def _play(
    scenario: Scenario, trace: Trace | None, keep: Callable[[History], None]
) -> Played:
    cluster = _cluster_of(scenario)
    stage, judge = SimulatedStage(cluster), cluster.judge
    judge.trace = trace
    jobs = (
        SimulatedHosts(stage, scenario)
        if scenario.has_hosts
        else SimulatedJobs(stage, scenario.seed)
    )
    player = Player(stage, scenario, scenario.impossible(Engine.SIM))

    await stage.start_all()
    # With jobs, the leader's services run and raise the state version themselves.
    version = 0 if scenario.has_jobs else scenario.environment.state_version
    raising = stage.begin(_raise_version(stage, version))
    # Scenarios with real agents spend their time on the agents. The family `work` checks the event
    # stream.
    consumers = Consumers(cluster, scenario.seed, is_idle=scenario.has_hosts)
    traveller = Traveller(cluster, scenario.seed)
    contenders = Contenders(stage)
    tools = InventoryTools(stage, scenario)
    with following(stage, partial(get_list, stage), scenario), tools.working():
        await player.play(operations_of(scenario), jobs.take, contenders.take)
        await stage.calm_down()
        healed_ns = stage.now()
        await asyncio.wait([raising], timeout=SETTLE_S_MAX)
        await _demand_progress(stage)
    await contenders.demand_freedom()
    if scenario.has_jobs and not judge.violations:
        await _add_missing(stage)
        await jobs.demand_rest(scenario.quiet_ms / 1000)
    if scenario.quiet_ms and (scenario.has_hosts or not scenario.has_jobs):
        judge.unjudged[QUIET] = "quiet_ms needs has_jobs, and no real agents"
    served = jobs.served_keys()
    await jobs.finish()
    await player.end_clients()
    if stage.variables.paths:
        await _demand_variables(stage)
    await consumers.finish()
    await traveller.finish()

    reference, counts = _judge_log(stage, scenario, jobs, served, consumers, tools)
    judge.violations += check_locks(contenders.tenures)
    history = _finish_history(stage, scenario, player, healed_ns, reference)
    # The entries of a simulated history have no commands, so `check_history` cannot do this.
    history = without_early_ends(history, judge.bodies)
    keep(history)
    return _result(cluster, history, scenario.seed, counts + jobs.counts)


def _judge_log(
    stage: SimulatedStage,
    scenario: Scenario,
    jobs: SimulatedJobs,
    served: list[NodeKey],
    consumers: Consumers,
    tools: InventoryTools,
) -> tuple[Reference, Counter[str]]:
    """Replay the log for the checkers; return the replay, and what they have counted."""
    cluster, judge = stage.cluster, stage.cluster.judge
    bodies = {index: judge.body_at(index) for index in judge.entries}
    work, followers = WorkJudge(), FollowerJudge(stage.history.listings)
    steps = _step_judge(stage, bodies)
    has_work = scenario.has_jobs or scenario.has_hosts
    observers = [work.observe, steps.observe] if has_work else []
    reference = Reference(bodies, observers, followers.observe)
    _judge_followers(judge, followers)
    _judge_inventory(judge, bodies, tools)
    _judge_servers(cluster, reference)
    judge.violations += [*consumers.violations(reference.events), *work.violations]
    if has_work:
        steps.finish(jobs.token_uses)
        judge.violations += steps.violations
        judge.violations += _judge_rules(work.rules, jobs, reference.state)
    judge.violations += wrongly_blamed(bodies)
    for text in left_behind(reference.state, work.drained, served):
        judge.blame(DRAINS, text)
    true_ns = range(loop.START_NS, SimulatedClock().now_ns())
    sleeps_ns, wrong = cluster.sleeps_ns, cluster.wrong_clocks
    for text in untimely(bodies, true_ns, sleeps_ns, wrong, scenario.servers):
        judge.blame(TIMELY, text)
    judge.count(f"ended at state version {reference.state.version}")
    return reference, work.counts + steps.counts


def _step_judge(stage: SimulatedStage, bodies: dict[int, Body]) -> StepJudge:
    cluster = stage.cluster
    logged_s = {
        index: cluster.judge.logged_s(index)
        for index, body in bodies.items()
        if isinstance(body, Envelope)
    }
    cluster.true_time.finish(stage.history.faults, list(logged_s.values()))
    config, *_ = cluster.configs.values()
    return StepJudge(cluster.true_time, config, logged_s)


def _finish_history(
    stage: SimulatedStage,
    scenario: Scenario,
    player: Player,
    healed_ns: int,
    reference: Reference,
) -> History:
    """Add the violations, what was not played, and the log to the history."""
    cluster, judge = stage.cluster, stage.cluster.judge
    for violation in dict.fromkeys(judge.violations):
        at_ns = judge.blamed_at_ns.get(violation, 0)
        stage.note(Remark(at_ns=at_ns, promise=violation.promise, text=violation.text))
    for aim in cluster.aims.missed:
        stage.on_skip(aim, f"its entry, {aim.entry}, never came")
    history = stage.history
    history.entries = to_entries(list(_log_of(judge)))
    coverage = replace(player.coverage(), unjudged=judge.unjudged)
    if scenario.has_jobs:
        unmodelled = find_unmodelled(history, judge.body_at, reference.events)
        coverage = replace(coverage, unmodelled=unmodelled)
    stage.note(coverage)
    history.run = Run(
        engine="simulation",
        seed=scenario.seed,
        scenario=scenario.name,
        servers=tuple(stage.names),
        duration_ns=healed_ns,
        healed_ns=healed_ns,
    )
    return history


def _result(
    cluster: SimulatedCluster, history: History, seed: int, counts: Counter[str]
) -> Played:
    judge = cluster.judge
    verdicts = check_history(history, steps_max=SEARCH_STEPS_MAX)
    undecided = [one.promise for one in verdicts if "undecided" in one.reason]
    judge.counts["searches undecided"] = len(undecided)
    unjudged = judge.unjudged | dict.fromkeys(undecided, "the search gave up")
    if history.coverage and history.coverage.unmodelled:
        unjudged[JUDGED] = "the lab's model cannot follow a node"
    # Violations that were seen from inside (remarks) come first, since they are nearest to the
    # cause. Failures of the lab count as violations here, since the seed reproduces them too.
    violations = [Violation(one.promise, one.text) for one in history.remarks]
    violations += [
        Violation(verdict.promise, verdict.first.what)
        for verdict in verdicts
        if verdict.first is not None
    ]
    counts += Counter(_happenings(history)) + judge.counts
    return Played(
        seed=seed,
        violations=tuple(dict.fromkeys(violations)),
        counts=dict(sorted(counts.items())),
        entry_count=len(judge.entries),
        callback_count=cluster.loop.callback_count,
        fingerprint=_fingerprint(cluster),
        unjudged=unjudged,
    )


def _cluster_of(scenario: Scenario) -> SimulatedCluster:
    settings = {"segment_bytes": SEGMENT_BYTES, **scenario.settings}
    cluster = SimulatedCluster(
        scenario.seed, scenario.servers, settings, has_work=scenario.has_jobs
    )
    environment = scenario.environment
    cluster.network.delay_s_max = environment.delay_ms_max / 1000
    off_ms = environment.clock_offset_ms_max
    for name, delay in cluster.delays.items():
        delay.s_max = environment.sync_ms_max / 1000
        cluster.move_clock(name, cluster.rng.randint(-off_ms, off_ms) * 10**6)
    return cluster


async def _raise_version(stage: SimulatedStage, version: int) -> None:
    """Raise the state version as the leader's services would, retrying through faults."""
    while (
        leader := stage.cluster.leader()
    ) is None or leader.replica.state().version < version:
        if leader is not None:
            command = RaiseVersion(at_ns=leader.clock.now_ns(), version=version)
            proposing = leader.proposer.propose(command, deadline_s=DEADLINE_S)
            with suppress(NodestateError):
                await stage.sender.ask_once("raising the version", leader, proposing)
        await asyncio.sleep(RAISE_LOOK_S)


async def _demand_progress(stage: SimulatedStage) -> None:
    """Check that a leader emerges, all members catch up, and each accepts a write."""
    cluster = stage.cluster

    async def write(server: SimulatedServer) -> None:
        name, problem = server.server_id, ""
        if cluster.has_work:
            # Write a barrier, because registering a node would give the scheduler work.
            barrier = server.proposer.barrier(deadline_s=DEADLINE_S)
            try:
                await stage.sender.ask_once("barrier", server, barrier)
            except NodestateError as error:
                problem = repr(error)
        else:
            request = Request(f"op-last-{name}", Verb.REGISTER, "n0")
            answer = await stage.clients.ask(request, [name])
            problem = "" if answer is Answer.DONE else answer
        if problem:
            cluster.judge.blame(PROGRESS, f"a write on {name} after healing: {problem}")

    def has_leader_emerged() -> bool:
        # A leader that wakes from a pause may not know yet that a later election has begun.
        terms = {one.replica.status().term for one in stage.members()}
        return stage.is_whole() and len(terms) == 1

    if await stage.wait_until(has_leader_emerged, SETTLE_S_MAX):
        await asyncio.gather(*map(write, stage.members()))
        if await stage.wait_until(stage.is_whole, SETTLE_S_MAX):
            return
    lacking = "a member does not catch up" if cluster.leader() else "there is no leader"
    cluster.judge.blame(PROGRESS, lacking)


async def _add_missing(stage: SimulatedStage) -> None:
    """Add the servers that were removed, and that another fault kept from joining again.

    Agents still call such a server, which holds each heartbeat for longer than the lab's short TTL.
    """
    members = {one.server_id for one in stage.members()}
    for name in stage.names:
        leader = stage.leader()
        if leader and name not in members and stage.is_running(name):
            await stage.administer(leader, "add", name)
            await _demand_votes(stage)


async def _demand_variables(stage: SimulatedStage) -> None:
    await _demand_votes(stage)
    await _demand_rekeyed(stage)
    await _demand_keys(stage)
    await stage.variables.read_all([one.server_id for one in stage.members()])


async def _demand_votes(stage: SimulatedStage) -> None:
    """Check that every member becomes a voter; a learner that lacks the root keys never would."""

    def learners() -> list[str]:
        # A server that has refused its damaged disk stays down, and is not among these.
        return [
            one.server_id
            for one in stage.members()
            if one.replica.engine is None or not one.replica.engine.has_vote()
        ]

    judge = stage.cluster.judge
    await stage.wait_until(lambda: stage.is_whole() and not learners(), SETTLE_S_MAX)
    # Without a leader there are no members, and nothing after this would be checked.
    if not stage.is_whole():
        judge.blame(PROGRESS, "the cluster is not whole for the last reads")
    for name in learners():
        judge.blame(RENEWED, f"{name} has no vote after healing")


async def _demand_rekeyed(stage: SimulatedStage) -> None:
    """Check that every full rotation of the root key ends, whichever leader began it."""

    def unfinished() -> list[str]:
        leader = stage.cluster.leader()
        keys = leader.replica.state().root_keys.values() if leader else ()
        return [one.key_id for one in keys if one.is_rekeying]

    await stage.wait_until(lambda: not unfinished(), SETTLE_S_MAX)
    for key_id in unfinished():
        text = f"after healing variables stay under the rotated key {key_id}"
        stage.cluster.judge.blame(KEYS_KEPT, text)


async def _demand_keys(stage: SimulatedStage) -> None:
    """Check that each member has all current root keys, and has erased the removed keys.

    Then delete every member's keyring file, and check that the right keys come back.
    """
    cluster, leader = stage.cluster, stage.cluster.leader()
    if leader is None:
        return
    names = [one.server_id for one in stage.members()]

    def lacking() -> list[str]:
        state = leader.replica.state()
        return [
            *cluster.keys.lacking(names, state.root_keys),
            *cluster.keys.not_erased(names, state.removed_root_keys),
        ]

    if await stage.wait_until(lambda: not lacking(), KEYS_S_MAX):
        for name in names:
            stage.put_keyring(name, None)
        await stage.wait_until(lambda: not lacking(), KEYS_S_MAX)
    for text in lacking():
        cluster.judge.blame(KEYS_KEPT, f"after healing {text}")


def _judge_servers(cluster: SimulatedCluster, reference: Reference) -> None:
    judge = cluster.judge
    for error in cluster.loop.errors:
        judge.blame(NO_SURPRISE, f"a callback raised {error!r}")
    expected = list(encode_pieces(reference.state))
    for name, server in sorted(cluster.servers.items()):
        if count := server.services.waiting_count:
            judge.blame(WATCHERS, f"{name} keeps {count} whose clients have gone")
        is_level = server.replica.applied_index() == max(judge.entries, default=0)
        if is_level and list(encode_pieces(server.replica.state())) != expected:
            judge.blame(STATE_MACHINE_SAFETY, f"{name} is not in the state of its log")


def _judge_followers(judge: Judge, followers: FollowerJudge) -> None:
    for promise, found in followers.find().items():
        judge.blame(promise, found[0].what)
    judge.counts += followers.counts


def _judge_inventory(
    judge: Judge, bodies: dict[int, Body], tools: InventoryTools
) -> None:
    if not tools.names:
        return
    inventory = InventoryJudge(bodies, judge.blame)
    Reference(bodies, on_entry=inventory.observe)
    inventory.check_acknowledged(tools.acknowledged)
    judge.counts += inventory.counts


def _judge_rules(
    rules: RuleJudge, jobs: SimulatedJobs, last: State
) -> Iterator[Violation]:
    for report in jobs.reports:
        yield from starmap(Violation, rules.lost(report))
    if jobs.is_at_rest:
        yield from starmap(Violation, rules.at_rest(last))


def _log_of(judge: Judge) -> Iterator[Found]:
    for index, entry in sorted(judge.entries.items()):
        body = judge.body_at(index)
        if not isinstance(body, Envelope):
            yield Found(index=index, term=entry.term)
            continue
        command = msgspec.json.decode(encode_json(body.command))
        yield Found(
            index=index,
            term=entry.term,
            boot_id=body.origin.boot_id,
            sequence=body.origin.sequence,
            floor=body.floor,
            op=judge.op_at(index),
            changes=tuple(changes_of(command)),
        )


def _happenings(history: History) -> Iterator[str]:
    """Yield the name of a counter in `Played.counts` for each notable event in the history."""
    for fault in history.faults:
        if not fault.skipped:
            yield f"fault {fault.kind}"
        if fault.observed:
            yield f"observed {fault.kind}"
    for one in history.operations:
        reads = "stale reads" if one.is_stale else "consistent reads"
        ending = one.answer if one.answer in UNANSWERED else Answer.DONE
        yield f"{reads if one.verb is Verb.READ else 'writes'} {ending}"
        yield from ["retries"] * (one.attempts - 1)
    for call in history.variables:
        yield f"variables {call.verb} {call.answer}"
    yield from ["members replaced"] * len(history.replacements)
    for watch in history.watches:
        if watch.answer is Answer.DONE:
            yield "watchers answered"


def _fingerprint(cluster: SimulatedCluster) -> str:
    """Hash the log (which has timestamps), the callback count and the final time."""
    done = f"{cluster.loop.callback_count} {cluster.loop.time()!r}"
    digest = blake2b(done.encode(), digest_size=8)
    for index, entry in sorted(cluster.judge.entries.items()):
        digest.update(b"%d %d " % (index, entry.term) + entry.body)
    return digest.hexdigest()
