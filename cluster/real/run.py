"""Plays one scenario on real servers, heals them, and writes the history."""

import asyncio
import os
import platform
import shlex
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from cluster.checkers.jobs import state_in
from cluster.checkers.logs import LogError, read_logs
from cluster.checkers.variables import kept_in
from cluster.faults.catalogue import Value
from cluster.history import (
    ALL_NODES,
    LAB_WORKS,
    Answer,
    AnyRecord,
    Entry,
    Fault,
    HistoryWriter,
    Part,
    Run,
    VariableVerb,
    Verb,
)
from cluster.inside.orders import FLAW_VARIABLE
from cluster.play import Player
from cluster.real.jobs import RealJobs
from cluster.real.packets import Packets
from cluster.real.servers import LOGS_NAME
from cluster.real.stage import LOOK_S, RealStage
from cluster.scenario import Scenario, Step
from cluster.stage import WHOLE_S
from cluster.workload.clients import ATTEMPTS_MAX, Request
from cluster.workload.followers import following
from cluster.workload.operations import Workload
from nodestate import __version__
from nodestate.local.ending import ClusterError
from nodestate.local.processes import Setting

HISTORY_NAME: Final = "history.jsonl"
LINE_LENGTH_MAX: Final = 160
CALM_S: Final = 1.0
"""The minimum time for which clients keep sending after the cluster is healed."""
LET_GO_S: Final = 10.0
"""How long a server may take to notice that the last watcher has hung up."""
NOBODY_WAITS: Final = "who has gone is waited for no more"
ONE_LOG: Final = "servers have one log"
ONE_STATE: Final = "servers end up level"
ROTATIONS_END: Final = "every full rotation ends"
SNAPSHOT_PATH: Final = "/v1/operator/snapshot"
TAIL_ENTRIES: Final = 60
"""How many entries before its snapshot a server keeps in its log."""
# Elections end within about a second. The TTLs are long, since the clients' nodes send no
# heartbeats. Snapshots and state digests are made every few hundred entries.
SETTINGS: Final[dict[str, Setting]] = {
    "election_timeout_s_min": 0.5,
    "election_timeout_s_max": 1.0,
    "propose_timeout_s": 2.0,
    "heartbeat_ttl_s_min": 86_400.0,
    "failover_heartbeat_ttl_s": 86_400.0,
    "snapshot_entries": 200,
    "snapshot_tail_entries": TAIL_ENTRIES,
    "segment_bytes": 64 << 10,
    "digest_entries": 100,
    "log_format": "json",
}


def stage_for(
    scenario: Scenario, directory: Path, packets: Packets | None = None
) -> RealStage:
    return RealStage(
        directory,
        count=scenario.servers,
        settings={**SETTINGS, **scenario.settings},
        seed=scenario.seed,
        packets=packets,
    )


async def play_real(
    stage: RealStage,
    scenario: Scenario,
    player: Player,
    on_end: Callable[[Callable[[], None]], None] = lambda _: None,
) -> Path:
    """Start the servers, play the scenario, stop the servers, and return the history's path.

    `on_end` receives a function that ends the run early. Even then the cluster is healed, and the
    history is written.
    """
    on_end(player.stop)
    with ExitStack() as stack:
        async with stage.running():
            await wait_for_cluster(stage)
            path = stack.enter_context(recording(stage))
            await storm_and_calm(stage, scenario, player)
            stage.note(player.coverage())
        for entry in await log_of(stage):
            stage.note(entry)
    return path


async def wait_for_cluster(stage: RealStage) -> None:
    if not await stage.allow(stage.is_whole):
        log = stage.members[stage.names[0]].process.log_tail()
        raise ClusterError(f"no cluster formed within {WHOLE_S:g} s:\n{log}")


@contextmanager
def recording(stage: RealStage) -> Iterator[Path]:
    """Write the run's history during the `with` block, and yield the path of the file.

    The history's clock starts now. Each fault is also printed when it has ended.
    """
    path = stage.directory / HISTORY_NAME
    with HistoryWriter(path) as writer:

        def record(one: AnyRecord) -> None:
            writer.write(one)
            if isinstance(one, Fault) and not one.skipped:
                _tell(one)

        stage.record, stage.began_ns = record, time.monotonic_ns()
        try:
            yield path
            stage.remark_logs()
        finally:
            stage.record = lambda _: None


def _tell(fault: Fault) -> None:
    """Print one line about a fault that has ended."""
    seconds = (fault.ended_ns - fault.began_ns) / 1e9
    whom = ",".join(fault.targets)
    effect = fault.observed.partition("\n")[0] or "no effect was seen"
    at_s = fault.began_ns / 1e9
    line = f"{at_s:6.1f} s  {fault.kind:17} {whom} for {seconds:.1f} s: {effect}"
    print(line[:LINE_LENGTH_MAX], flush=True)


async def storm_and_calm(stage: RealStage, scenario: Scenario, player: Player) -> None:
    """Inject the faults under client load, heal the cluster, and run the final checks.

    The clients keep going for a while after the healing.
    """
    run = _describe(stage, scenario)
    stage.note(run)
    jobs = RealJobs(stage, scenario.seed, scenario.parts)
    done = asyncio.Event()
    try:
        async with asyncio.TaskGroup() as group:
            working = group.create_task(jobs.run()) if scenario.has_jobs else None
            if working:
                await jobs.has_begun.wait()
            if scenario.workload or not scenario.operations:
                workload = scenario.workload or Workload()
                group.create_task(stage.clients.run(workload, done, seed=scenario.seed))
            if Part.VARIABLES in scenario.parts:
                group.create_task(stage.variables.run(stage.names, done, scenario.seed))
            if Part.ROTATIONS in scenario.parts:
                group.create_task(
                    stage.variables.change_keys(stage.names, done, scenario.seed)
                )
            with following(stage, stage.sender.get_list, scenario):
                await player.play(scenario.operations)
                await player.repeat_unseen()
            print("healing, and waiting until all agree", file=sys.stderr, flush=True)
            stage.heal()
            since_ns = stage.now()
            if not await stage.allow(stage.is_whole):
                said = {name: one.standing for name, one in stage.members.items()}
                text = f"not whole {WHOLE_S:g} s after healing: {said}"
                stage.remark_late(ONE_STATE, text, since_ns)
            healed_ns = stage.now()
            await asyncio.sleep(max(CALM_S, scenario.quiet_ms / 1000))
            if working:
                jobs.calm_down()
                await working
            done.set()
            await player.end_clients()
        await asyncio.gather(*(_look_at_last(stage, name) for name in stage.names))
        run = replace(run, healed_ns=healed_ns, waited_for_rest=jobs.waited_for_rest)
        if Part.ROTATIONS in scenario.parts:
            await _demand_rekeyed(stage)
        await stage.variables.read_all(stage.names)
        if Part.RESTORE in scenario.parts and not player.is_stopped:
            await _bring_variables_back(stage, player)
        stage.variables.paths.clear()  # a soak test's next storm has its own history
    except* Exception as errors:  # noqa: BLE001  an error makes the run inconclusive
        player.stop()
        stage.remark(LAB_WORKS, repr(errors.exceptions[0]))
    stage.note(replace(run, duration_ns=stage.now()))


async def _demand_rekeyed(stage: RealStage) -> None:
    """Wait for all full rotations of the root key to end; record a violation on a timeout.

    A rotation must end whichever leader began it.
    """
    since_ns = stage.now()
    while True:
        states = await stage.variables.key_states(stage.leader() or stage.names[0])
        if states is not None and "rekeying" not in states.values():
            return
        if stage.now() - since_ns > WHOLE_S * 1e9:
            stage.remark_late(
                ROTATIONS_END, f"after healing the keys are {states}", since_ns
            )
            return
        await asyncio.sleep(LOOK_S)


async def _bring_variables_back(stage: RealStage, player: Player) -> None:
    """Save a snapshot, delete all variables, wipe each server in turn, and restore the snapshot.

    Between the deletion and the restore no variable uses the root key, and the variables' writes
    are compacted out of every log.
    """
    print("restoring the variables on emptied servers", file=sys.stderr, flush=True)
    variables, name = stage.variables, stage.leader() or stage.names[0]
    # A snapshot with its keys would restore even if the servers had lost theirs.
    without_keys = f"{SNAPSHOT_PATH}?all_keys=false"
    saved = await stage.request(name, "GET", without_keys, within_s=WHOLE_S)
    if saved is None:
        raise ClusterError(f"{name} saves no snapshot")
    for path in [*variables.paths, *["none"] * TAIL_ENTRIES]:
        await variables.ask(name, VariableVerb.DELETE, path)
    await player.perform_alone(Step(at_ms=0, fault="save_snapshot"))
    emptied: dict[str, Value] = {"how": "emptied"}
    await player.perform_alone(Step(at_ms=0, fault="replace", parameters=emptied))

    async def restore() -> None:
        path = f"{SNAPSHOT_PATH}?keep_work=false"
        if await stage.request(name, "PUT", path, saved, within_s=WHOLE_S) is None:
            raise ClusterError(f"{name} restores no snapshot")

    await variables.restore(kept_in(state_in(saved)), restore())
    await variables.read_all(stage.names)


async def _look_at_last(stage: RealStage, name: str) -> None:
    """Read a server's node list one last time, and check that no blocking query is left on it."""
    request = Request(f"last-{name}", Verb.READ, ALL_NODES)
    since_ns = stage.now()
    if await stage.clients.ask(request, [name] * ATTEMPTS_MAX) is not Answer.DONE:
        stage.remark_late(ONE_STATE, f"{name} does not show its nodes", since_ns)
    since_ns = stage.now()
    while count := await stage.waiter_count(name):
        if stage.now() - since_ns > LET_GO_S * 1e9:
            stage.remark_late(
                NOBODY_WAITS, f"{name} still counts {count} as waiting", since_ns
            )
            return
        await asyncio.sleep(LOOK_S)


async def log_of(stage: RealStage) -> list[Entry]:
    """Return the whole log, merged from the servers' current and archived journals."""
    for member in stage.members.values():
        member.keep_log()
    kept = sorted((stage.directory / LOGS_NAME).iterdir())
    try:
        return await asyncio.to_thread(read_logs, kept)
    except LogError as error:
        stage.remark(ONE_LOG, str(error))
        return []


def _describe(stage: RealStage, scenario: Scenario) -> Run:
    name = scenario.name
    path = stage.directory / "scenario.toml"
    replay = f"scripts/lab storm --scenario {shlex.quote(str(path))}"
    flaw = os.environ.get(FLAW_VARIABLE)
    if flaw:
        name, replay = f"{name}, broken by {flaw}", f"{replay} --flaw {flaw}"
    return Run(
        engine="real",
        seed=scenario.seed,
        scenario=name,
        servers=tuple(stage.names),
        replay=replay,
        versions={
            "nodestate": __version__,
            "python": platform.python_version(),
            "system": platform.release(),
        },
        began_at=datetime.now(UTC).isoformat(timespec="seconds"),
        fault_kinds_min=scenario.fault_kinds_min,
        replacements_min=scenario.replacements_min,
        parts=scenario.parts,
    )
