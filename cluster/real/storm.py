"""`scripts/lab storm`: real servers, every fault that this machine allows, a verdict."""

import argparse
import asyncio
import os
import secrets
import shutil
import sys
import tempfile
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from cluster.arguments import above_zero, count
from cluster.clients import WEIGHTS
from cluster.ending import ClusterError, call_at_end
from cluster.flaws import FLAWS
from cluster.generator import draw_storm
from cluster.history import Fault, History, read_history
from cluster.inside.orders import FLAW_VARIABLE
from cluster.real.doctor import NAMESPACES, Health, examine
from cluster.real.foreign import drive
from cluster.real.packets import Packets
from cluster.real.run import play_real, stage_for
from cluster.real.sender import NODE
from cluster.report import fault_table, report
from cluster.scenario import (
    Scenario,
    ScenarioError,
    Workload,
    encode_scenario,
    read_scenario,
)
from cluster.simulation.operations import ClientStep, Follow, Operation, Write
from cluster.stage import Engine
from cluster.verdicts import Result, overall

INSIDE_VARIABLE: Final = "LAB_NETWORK"
"""Set in a process that has been given a network of its own."""
NODES_PER_CLIENT: Final = 3
"""So that few clients meet at one node, as the search for an order would like it."""
WATCHERS: Final = 10
"""Two for the list, and two for each of four nodes."""
SCENARIO_NAME: Final = "scenario.toml"
PACKETS_RUNG: Final = 2


def add_storm_arguments(storm: argparse.ArgumentParser) -> None:
    """Say what the command takes."""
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
        "--scenario", type=Path, metavar="FILE", help="play this one, and draw none"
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
        "--out", type=Path, metavar="DIR", help="write history, logs and report there"
    )


def run_storm(options: argparse.Namespace) -> int:
    """Play a storm, judge it, and return the exit code."""
    if options.address:
        return _run_foreign(options)
    health = examine()
    if not health.reason_against(PACKETS_RUNG) and INSIDE_VARIABLE not in os.environ:
        # Nothing is open yet: the same command again, with a network of its own.
        os.environ[INSIDE_VARIABLE] = "1"
        program = shutil.which(NAMESPACES[0])
        assert program is not None
        python = (sys.executable, "-m", "cluster", *sys.argv[1:])
        os.execv(program, [*NAMESPACES, *python])  # noqa: S606  no shell is wanted
    scenario = _scenario(options, health)
    if options.flaw is not None:
        os.environ[FLAW_VARIABLE] = options.flaw
    directory = _directory(options)
    (directory / SCENARIO_NAME).write_text(encode_scenario(scenario), "utf-8")
    seconds = scenario.duration_ms / 1000
    print(f"{scenario.name}: {seconds:g} s, then judged; {directory}", flush=True)
    packets = Packets(scenario.seed) if INSIDE_VARIABLE in os.environ else None
    stage = stage_for(scenario, directory, packets)
    playing = play_real(stage, scenario, health.skipped(), call_at_end)
    history = read_history(asyncio.run(playing))
    print(to_ledger(history.faults, health.skipped()))
    return _judge(history, directory)


def _run_foreign(options: argparse.Namespace) -> int:
    """Ask servers that are not ours to start or to break, and judge what they said."""
    directory = _directory(options)
    driving = drive(
        [address.rstrip("/") for address in options.address],
        _workload(options),
        seed=_seed(options),
        seconds=options.minutes * 60,
        directory=directory,
    )
    return _judge(read_history(asyncio.run(driving)), directory)


def _judge(history: History, directory: Path) -> int:
    verdicts = report(history, directory)
    return 1 if overall(verdicts) is Result.VIOLATED else 0


def _scenario(options: argparse.Namespace, health: Health) -> Scenario:
    if options.scenario is not None:
        return read_playable(options.scenario)
    return draw_storm(
        _seed(options),
        seconds=options.minutes * 60,
        servers=options.servers,
        workload=_workload(options),
        skipped=health.skipped().keys(),
    )


def read_playable(path: Path) -> Scenario:
    """Read a scenario for real servers; raises `ClusterError` if they cannot play it."""
    try:
        scenario = read_scenario(path)
    except (OSError, ScenarioError) as error:
        raise ClusterError(f"cannot play that: {error}") from error
    for operation in scenario.operations:
        if not is_playable(operation):
            raise ClusterError(
                f"{path}: no client of real servers can do {operation};"
                f" `scripts/lab replay {path}` plays it, simulated"
            )
    return scenario


def is_playable(operation: Operation) -> bool:
    """Say whether a client can ask for it by HTTP, of a node such as `n3`."""
    if not isinstance(operation, ClientStep):
        return False
    is_known = not isinstance(operation, Write) or operation.verb in set(WEIGHTS)
    is_list = isinstance(operation, Follow) and not operation.node
    return is_known and (is_list or NODE.fullmatch(operation.node) is not None)


def _seed(options: argparse.Namespace) -> int:
    return secrets.randbelow(1_000_000) if options.seed is None else int(options.seed)


def _workload(options: argparse.Namespace) -> Workload:
    return Workload(
        clients=options.clients,
        operations_per_s=options.rate,
        nodes=options.clients * NODES_PER_CLIENT,
        watchers=WATCHERS,
    )


def _directory(options: argparse.Namespace) -> Path:
    if options.out is None:
        return Path(tempfile.mkdtemp(prefix="nodestate-storm-"))
    directory = Path(options.out)
    directory.mkdir(parents=True, exist_ok=True)
    if any(directory.iterdir()):
        raise ClusterError(f"{directory} is not empty")
    return directory


def to_ledger(faults: Sequence[Fault], skipped: Mapping[str, str]) -> str:
    """Return for each kind how often it was done and had an effect, or why it was not."""
    done = Counter(fault.kind for fault in faults if not fault.skipped)
    noticed = Counter(fault.kind for fault in faults if fault.observed)
    return fault_table(Engine.REAL, done, noticed, skipped)
