"""The command `scripts/lab storm`: injects faults into real servers, and prints a verdict.

Faults that this machine does not allow are skipped.
"""

import argparse
import asyncio
import os
import secrets
import shlex
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import aiohttp
import msgspec

from cluster.commands.arguments import (
    above_zero,
    caller_path,
    count,
    make_empty_directory,
)
from cluster.commands.report import exit_code, fault_table, report
from cluster.commands.run import load_scenario
from cluster.commands.series import play_series
from cluster.flaws import FLAWS
from cluster.history import (
    Answer,
    Fault,
    HistoryWriter,
    Operation,
    Run,
    Verb,
    read_history,
)
from cluster.inside.orders import FLAW_VARIABLE
from cluster.play import Player
from cluster.real.doctor import enter_own_network, examine
from cluster.real.packets import Packets
from cluster.real.run import HISTORY_NAME, play_real, stage_for
from cluster.real.sender import NODE, HttpSender
from cluster.scenario import Scenario, encode_scenario
from cluster.scenarios.generator import draw_storm
from cluster.stage import Engine
from cluster.workload.clients import WEIGHTS, Clients
from cluster.workload.fleet import make_node
from cluster.workload.operations import (
    ClientStep,
    Contend,
    Follow,
    Read,
    VariableStep,
    Workload,
    WorkStep,
    Write,
)
from nodestate.local.ending import ClusterError, call_at_end
from nodestate.local.probe import open_session

NODES_PER_CLIENT: Final = 3
"""The number of nodes for each client. With few clients on each node, the linearizability search
stays fast."""
WATCHERS: Final = 10
"""The number of watchers: two for the node list, and two for each of four nodes."""
SCENARIO_NAME: Final = "scenario.toml"
PACKETS_RUNG: Final = 2


def add_storm_arguments(storm: argparse.ArgumentParser) -> None:
    storm.add_argument("--minutes", type=above_zero, default=1.0, help="default: 1")
    storm.add_argument(
        "--seed", type=int, help="default: one that is drawn and printed"
    )
    storm.add_argument("--servers", type=int, choices=(1, 3, 5), default=3)
    storm.add_argument("--clients", type=count, default=12, help="default: 12")
    storm.add_argument(
        "--rate", type=float, default=200.0, metavar="N", help="operations a second"
    )
    storm.add_argument(
        "--scenario",
        type=caller_path,
        metavar="FILE",
        help="play this one, and draw none",
    )
    storm.add_argument(
        "--address",
        action="append",
        metavar="URL",
        help="break nothing, and hold the Nomad-shaped server there to the same promises, "
        "once for each; its nodes are opened, closed and drained",
    )
    storm.add_argument(
        "--flaw",
        choices=sorted(FLAWS),
        metavar="NAME",
        help="break the servers themselves, to see whether that is noticed",
    )
    storm.add_argument(
        "--out",
        type=caller_path,
        metavar="DIR",
        help="write history, logs and report there",
    )
    storm.add_argument(
        "--count",
        type=count,
        metavar="N",
        help="play N storms, with the seeds from --seed on; keep those that do not hold",
    )


def run_storm(options: argparse.Namespace) -> int:
    """Play a storm, judge it, and return the exit code."""
    seed = secrets.randbelow(1_000_000) if options.seed is None else options.seed
    if options.count:
        return _run_series(range(seed, seed + options.count), options)
    seconds, workload = options.minutes * 60, workload_of(options.clients, options.rate)
    if options.address:
        urls = [one.rstrip("/") for one in options.address]
        directory = _directory(options)
        driving = drive(urls, workload, seed=seed, seconds=seconds, directory=directory)
        verdicts = report(read_history(asyncio.run(driving)), directory)
        return exit_code(verdicts)
    health = examine()
    has_packets = not health.reason_against(PACKETS_RUNG)
    if has_packets:
        enter_own_network()
    if options.scenario is not None:
        scenario = read_playable(options.scenario)
    else:
        servers, skipped = options.servers, health.skipped().keys()
        scenario = draw_storm(
            seed, seconds=seconds, servers=servers, workload=workload, skipped=skipped
        )
    if options.flaw is not None:
        os.environ[FLAW_VARIABLE] = options.flaw
    directory = _directory(options)
    (directory / SCENARIO_NAME).write_text(encode_scenario(scenario), "utf-8")
    seconds = scenario.duration_ms / 1000
    print(f"{scenario.name}: {seconds:g} s, then judged; {directory}", flush=True)
    packets = Packets(scenario.seed) if has_packets else None
    stage = stage_for(scenario, directory, packets)
    is_drawn = options.scenario is None
    player = Player(stage, scenario, health.skipped(), is_drawn=is_drawn)
    playing = play_real(stage, scenario, player, call_at_end)
    history = read_history(asyncio.run(playing))
    if is_drawn:
        reached = encode_scenario(player.as_played())
        (directory / SCENARIO_NAME).write_text(reached, "utf-8")
    print(
        f"judging {len(history.operations):,} operations", file=sys.stderr, flush=True
    )
    print(to_ledger(history.faults, health.skipped()))
    return exit_code(report(history, directory))


def _run_series(seeds: range, options: argparse.Namespace) -> int:
    if options.scenario or options.address:
        raise ClusterError(
            "--count draws its storms: leave out --scenario and --address"
        )
    flags = [
        f"--{name}={value}"
        for name in ("minutes", "servers", "clients", "rate", "flaw")
        if (value := getattr(options, name)) is not None
    ]
    directory = _directory(options)
    code = play_series(seeds, flags, directory)
    if options.out is None and not any(directory.iterdir()):
        directory.rmdir()
    return code


def workload_of(clients: int, rate: float) -> Workload:
    nodes = clients * NODES_PER_CLIENT
    return Workload(
        clients=clients, operations_per_s=rate, nodes=nodes, watchers=WATCHERS
    )


def read_playable(path: Path) -> Scenario:
    """Read a scenario for real servers; raises `ClusterError` if they cannot play it."""
    scenario = load_scenario(path)
    for operation in scenario.operations:
        if not is_playable(operation):
            raise ClusterError(
                f"{path}: no client of real servers can do {operation};"
                f" `scripts/lab replay {shlex.quote(str(path))}` plays it, simulated"
            )
    return scenario


def is_playable(operation: ClientStep | WorkStep | Contend) -> bool:
    """Say whether the lab's HTTP clients can send this operation to real servers.

    They can send requests about variables, watch the node list, and read, write or watch a node
    with a name like `n3`.
    """
    if not isinstance(operation, Write | Read | Follow):
        return isinstance(operation, VariableStep)
    is_known = not isinstance(operation, Write) or operation.verb in set(WEIGHTS)
    is_list = isinstance(operation, Follow) and not operation.node
    return is_known and (is_list or NODE.fullmatch(operation.node) is not None)


def _directory(options: argparse.Namespace) -> Path:
    if options.out is None:
        return Path(tempfile.mkdtemp(prefix="nodestate-storm-"))
    directory = Path(options.out).absolute()
    make_empty_directory(directory)
    return directory


def to_ledger(faults: Sequence[Fault], skipped: Mapping[str, str]) -> str:
    """Return a table of how often each kind of fault was injected and had an effect.

    For a kind that was skipped, the table gives the reason.
    """
    done = Counter(fault.kind for fault in faults if not fault.skipped)
    noticed = Counter(fault.kind for fault in faults if fault.observed)
    return fault_table(Engine.REAL, done, noticed, skipped)


# The rest of this file serves `--address`: servers that the lab neither starts nor breaks. Their
# log cannot be read, so only the linearizability search checks operations, and watchers get the
# checks that need no log.


NODES_MAX: Final = 50
OPERATORS: Final = (Verb.OPEN, Verb.CLOSE, Verb.DRAIN, Verb.UNDRAIN, Verb.CANCEL_DRAIN)
"""The writes that any Nomad server takes over HTTP; agents send the others by RPC."""


async def drive(
    addresses: Sequence[str],
    workload: Workload,
    *,
    seed: int,
    seconds: float,
    directory: Path,
) -> Path:
    """Run clients against servers for `seconds`, and return the history's path.

    Existing nodes are made eligible and ineligible, and drained. If there are none, the
    lab registers its own over HTTP; raises `ClusterError` if the server refuses that.
    """
    began_ns = time.monotonic_ns()
    path = directory / HISTORY_NAME
    with HistoryWriter(path) as writer:
        async with open_session() as session:
            nodes = await _find_nodes(session, addresses[0], workload.nodes)
            for operation in _before(nodes):
                writer.write(operation)
            clients = Clients(
                HttpSender(session, {address: address for address in addresses}),
                addresses,
                note=writer.write,
                now=lambda: time.monotonic_ns() - began_ns,
            )
            stop, ids = asyncio.Event(), [node["ID"] for node in nodes]
            asyncio.get_running_loop().call_later(seconds, stop.set)
            await clients.run(workload, stop, seed=seed, nodes=ids, verbs=OPERATORS)
        writer.write(
            Run(
                engine="foreign",
                seed=seed,
                scenario="clients alone",
                servers=tuple(addresses),
                duration_ns=time.monotonic_ns() - began_ns,
                healed_ns=1,
            )
        )
    return path


async def _find_nodes(
    session: aiohttp.ClientSession, address: str, count: int
) -> list[dict[str, Any]]:
    """Return the nodes to use, registering some if there are none."""
    url = f"{address}/v1/nodes"

    async def listed() -> list[dict[str, Any]]:
        async with session.get(url, raise_for_status=True) as reply:
            return msgspec.json.decode(await reply.read(), type=list[dict[str, Any]])

    try:
        if not await listed():
            for number in range(min(count, NODES_MAX)):
                async with session.post(url, json={"Node": make_node(number)}) as reply:
                    await reply.read()
        nodes = await listed()
    except (aiohttp.ClientError, TimeoutError, msgspec.DecodeError) as error:
        raise ClusterError(f"{address} does not list its nodes: {error!r}") from error
    if not nodes:
        raise ClusterError(f"{address} has no nodes, and takes none by HTTP")
    return nodes[:NODES_MAX]


def _before(nodes: Sequence[dict[str, Any]]) -> list[Operation]:
    """Return made-up operations that tell the checkers each node's state before the run."""
    operations = []
    for node in nodes:
        verbs = [Verb.REGISTER]
        if node["Status"] == "down":
            verbs.append(Verb.DOWN)
        if node["SchedulingEligibility"] == "ineligible":
            verbs.append(Verb.CLOSE)
        if node["Drain"]:
            verbs.append(Verb.DRAIN)
        operations += [
            Operation(
                op=f"before-{node['ID']}-{verb}",
                client="before",
                verb=verb,
                node=node["ID"],
                called_ns=2 * number,
                returned_ns=2 * number + 1,
                answer=Answer.DONE,
            )
            for number, verb in enumerate(verbs)
        ]
    return operations
