"""`scripts/lab run` and `replay`: simulated scenarios, each judged.

A scenario that fails is printed with its seed, what it violated and its shortest form,
which is also written to a file that `replay` plays again.
"""

import argparse
import contextlib
import gc
import logging
import multiprocessing
import os
import sys
import time
from collections import Counter
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from pathlib import Path
from typing import Final, NamedTuple

import structlog
from msgspec.structs import replace

from cluster.arguments import above_zero, count, server_counts
from cluster.checkers.raft import Trace, Violation
from cluster.ending import EXIT_FAILED, ClusterError
from cluster.generator import DURATION_MS, SCENARIOS, draw_scenario
from cluster.history import History, write_history
from cluster.report import fault_table, report
from cluster.scenario import Scenario, ScenarioError, encode_scenario, read_scenario
from cluster.shrink import PLAYS_MAX, shrink
from cluster.simulation import storm
from cluster.simulation.storm import Played
from cluster.stage import Engine
from nodestate.processes import tied_group

SEEDS: Final = 1000
CHUNK_SEEDS: Final = 20
FAILURES_MAX: Final = 3
"""A run stops at this failure: more of them mostly show the same defect."""
WORK_PLAYS_MAX: Final = 150
"""How often a scenario of work is played to shorten it: one takes seconds."""
PROGRESS_S: Final = 5.0

_Chunk = tuple[range, int, str, int]


class _Options(NamedTuple):
    """What was asked for; `minutes` and `seed_count` are limits, each if there is one."""

    first_seed: int
    seed_count: int | None
    minutes: float | None
    server_counts: tuple[int, ...]
    kinds: str
    worker_count: int
    directory: Path
    duration_ms: int
    fingerprints: Path | None


class _Tally:
    """What came of the scenarios so far."""

    def __init__(self) -> None:
        self.started_at_s = time.perf_counter()
        self.scenario_count = 0
        self.counts: Counter[str] = Counter()
        self.failed: list[Played] = []
        self.fingerprints: list[str] = []

    def add(self, verdict: Played) -> None:
        self.scenario_count += 1
        self.counts.update(verdict.counts)
        self.counts["entries"] += verdict.entry_count
        self.fingerprints.append(f"{verdict.seed:9} {verdict.fingerprint}\n")
        if verdict.violations:
            self.failed.append(verdict)

    def print_counts(self) -> None:
        """Print the ledger of faults, and how often all else happened."""
        fired = _behind("fault ", self.counts)
        observed = _behind("observed ", self.counts)
        print("faults:")
        print(fault_table(Engine.SIM, fired, observed))
        print("and what else there was:")
        for name, number in sorted(self.counts.items()):
            if not name.startswith(("fault ", "observed ")):
                print(f"  {number:9d}  {name}")

    def conclusion(self) -> str:
        """Return the verdict on all of them."""
        if self.failed:
            return f"in all: violated, in {len(self.failed)} of {self.scenario_count}"
        if not self.scenario_count:
            return "in all: nothing was played"
        return f"in all: every promise held, in {self.scenario_count} scenarios"

    def progress(self) -> str:
        elapsed_s = time.perf_counter() - self.started_at_s
        per_minute = self.scenario_count / max(elapsed_s, 0.001) * 60
        return (
            f"{self.scenario_count} scenarios, {per_minute:.0f} a minute,"
            f" {self.counts['elections']} elections,"
            f" {self.counts['writes done']} writes,"
            f" {self.counts['drains completed']} drains, {len(self.failed)} failed"
        )


def _behind(prefix: str, counts: Mapping[str, int]) -> dict[str, int]:
    """Return the counts whose names begin so, without that."""
    return {
        name.removeprefix(prefix): count
        for name, count in counts.items()
        if name.startswith(prefix)
    }


def add_run_arguments(run: argparse.ArgumentParser) -> None:
    """Say what can be asked for."""
    run.add_argument("--seeds", type=count, metavar="N", help="how many; default: 1000")
    run.add_argument("--first", type=int, default=1, metavar="S", help="default: 1")
    run.add_argument("--minutes", type=above_zero, help="stop after that many")
    run.add_argument(
        "--servers",
        type=server_counts,
        default=(),
        metavar="1,3,5",
        help="cluster sizes, in turn; default: each seed draws its own",
    )
    run.add_argument("--workers", type=count, default=2, help="processes; default: 2")
    run.add_argument(
        "--seconds",
        type=above_zero,
        default=DURATION_MS / 1000,
        metavar="S",
        help="virtual length of each, before it is healed; default: 4",
    )
    run.add_argument(
        "--fingerprints",
        type=Path,
        metavar="FILE",
        help="write a line for each seed: two runs of the same seeds are the same",
    )
    run.add_argument(
        "--scenario",
        choices=sorted(SCENARIOS),
        default="all",
        help="which kinds of faults there may be; default: all",
    )


def run_scenarios(arguments: argparse.Namespace) -> int:
    """Do what was asked, and return the exit code: 1 if any promise was broken."""
    seed_count = arguments.seeds
    if seed_count is None and arguments.minutes is None:
        seed_count = SEEDS
    return _play_all(
        _Options(
            first_seed=arguments.first,
            seed_count=seed_count,
            minutes=arguments.minutes,
            server_counts=arguments.servers,
            kinds=arguments.scenario,
            worker_count=arguments.workers,
            directory=Path.cwd(),
            duration_ms=round(arguments.seconds * 1000),
            fingerprints=arguments.fingerprints,
        )
    )


def _play_all(options: _Options) -> int:
    tally = _Tally()
    said_at_s = tally.started_at_s
    # Ctrl-C brings the end forward.
    with (
        contextlib.suppress(KeyboardInterrupt),
        contextlib.closing(_verdicts(options)) as verdicts,
    ):
        for verdict in verdicts:
            tally.add(verdict)
            if verdict.violations:
                path = _save(_scenario_of(verdict, options), options)
                print(f"seed {verdict.seed} failed: saved as {path}", flush=True)
            if len(tally.failed) == FAILURES_MAX:
                print(f"stopped after {FAILURES_MAX} failures")
                break
            if time.perf_counter() - said_at_s > PROGRESS_S:
                said_at_s = time.perf_counter()
                print(tally.progress(), file=sys.stderr, flush=True)
    print(tally.progress())
    if options.fingerprints is not None:
        options.fingerprints.write_text("".join(sorted(tally.fingerprints)))
    tally.print_counts()
    for verdict in tally.failed:
        _explain(verdict, options)
    print(tally.conclusion())
    return EXIT_FAILED if tally.failed else 0


def add_replay_arguments(again: argparse.ArgumentParser) -> None:
    """Say what can be asked for."""
    again.add_argument("scenario", type=Path, metavar="FILE")
    again.add_argument(
        "--trace", action="store_true", help="every message and entry on standard error"
    )
    again.add_argument(
        "--report", type=Path, metavar="DIR", help="write history and report there"
    )


def replay(arguments: argparse.Namespace) -> int:
    """Play a scenario from a file, with a trace if asked for, and say what came of it."""
    path: Path = arguments.scenario
    be_quiet()
    try:
        scenario = read_scenario(path)
    except (OSError, ScenarioError) as error:
        raise ClusterError(f"cannot play that: {error}") from error
    for fault, reason in scenario.impossible(Engine.SIM).items():
        raise ClusterError(
            f"{path}: no simulation has {fault!r}: {reason}; "
            f"`scripts/lab storm --scenario {path}` plays it on real servers"
        )
    print(encode_scenario(scenario))
    trace: Trace | None = [] if arguments.trace else None
    histories: list[History] = []
    verdict = play_one(scenario, trace, histories.append)
    for at_s, server_id, what in trace or ():
        print(f"{at_s * 1000:10.3f} ms  {server_id:8s} {what[:300]}", file=sys.stderr)
    for violation in verdict.violations:
        print(f"violated: {violation.promise}: {violation.text}")
    if not verdict.violations:
        print("all promises were kept")
    if arguments.report is not None and histories:
        (history,) = histories
        history.run = replace(history.run, replay=f"scripts/lab replay {path}")
        arguments.report.mkdir(parents=True, exist_ok=True)
        write_history(arguments.report / "history.jsonl", history.records())
        report(history, arguments.report)
    return EXIT_FAILED if verdict.violations else 0


def be_quiet() -> None:
    """Have nothing logged: a scenario would log a thousand lines."""
    quiet = structlog.make_filtering_bound_logger(logging.CRITICAL)
    structlog.configure(wrapper_class=quiet)


def play_one(
    scenario: Scenario,
    trace: Trace | None = None,
    keep: Callable[[History], None] = lambda _: None,
) -> Played:
    """Play a scenario; one that cannot be played to its end has failed, too."""
    try:
        return storm.play(scenario, trace, keep)
    except Exception as error:  # noqa: BLE001  what stops a simulation is a finding
        violation = Violation("the simulation ends", repr(error))
        return Played(scenario.seed, (violation,), {}, 0, 0)


def play_seeds(
    seeds: Sequence[int],
    server_count: int,
    kinds: str,
    duration_ms: int = DURATION_MS,
) -> list[Played]:
    """Play the scenarios of some seeds, without stopping for the garbage collector.

    It runs once after them, and looks at nothing that was there before.
    """
    be_quiet()
    gc.disable()
    gc.freeze()
    try:
        return [
            play_one(draw_scenario(seed, server_count or None, kinds, duration_ms))
            for seed in seeds
        ]
    finally:
        gc.enable()
        gc.collect()
        gc.unfreeze()


def _verdicts(options: _Options) -> Generator[Played, None, None]:
    """Yield verdicts as they come, until seeds or time are used up."""
    chunks = _chunks(options)
    end_s = float("inf")
    if options.minutes is not None:
        end_s = time.perf_counter() + options.minutes * 60
    if options.worker_count == 1:
        for batch in chunks:
            if time.perf_counter() > end_s:
                return
            yield from play_seeds(*batch)
    else:
        yield from _played_by_workers(chunks, options.worker_count, end_s)


def _played_by_workers(
    chunks: Iterator[_Chunk], worker_count: int, end_s: float
) -> Iterator[Played]:
    """Yield verdicts of processes that end with whoever asks, or with Ctrl-C."""
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(
        worker_count,
        mp_context=context,
        initializer=os.setpgid,
        initargs=(0, tied_group()),
    ) as pool:
        pending: set[Future[list[Played]]] = set()
        try:
            while True:
                while len(pending) < 2 * worker_count:
                    chunk = next(chunks, None) if time.perf_counter() < end_s else None
                    if chunk is None:
                        break
                    pending.add(pool.submit(play_seeds, *chunk))
                if not pending:
                    return
                done, pending = wait(pending, return_when=FIRST_COMPLETED)
                for future in done:
                    yield from future.result()
        except (KeyboardInterrupt, GeneratorExit):
            for worker in multiprocessing.active_children():
                worker.terminate()
            raise


def _chunks(options: _Options) -> Iterator[_Chunk]:
    """Yield seeds with a number of servers, 0 to let the seed draw it."""
    seed, left = options.first_seed, options.seed_count
    number = 0
    while left is None or left > 0:
        count = CHUNK_SEEDS if left is None else min(CHUNK_SEEDS, left)
        counts = options.server_counts or (0,)
        server_count = counts[number % len(counts)]
        seeds = range(seed, seed + count)
        yield seeds, server_count, options.kinds, options.duration_ms
        seed += count
        number += 1
        left = None if left is None else left - count


def _explain(verdict: Played, options: _Options) -> None:
    """Print a failure with its shortest form, and write that to a file."""
    be_quiet()
    promise = verdict.violations[0].promise
    print(f"\nseed {verdict.seed} violated: {promise}")
    for violation in verdict.violations[:5]:
        print(f"  {violation.promise}: {violation.text}")
    scenario = _scenario_of(verdict, options)

    plays_max = WORK_PLAYS_MAX if scenario.has_jobs else PLAYS_MAX
    play_count, size, said_at_s = 0, _size(scenario), time.perf_counter()

    def fails(part: Scenario) -> bool:
        nonlocal play_count, size, said_at_s
        does_fail = any(one.promise == promise for one in play_one(part).violations)
        play_count += 1
        size = _size(part) if does_fail else size
        if time.perf_counter() - said_at_s > PROGRESS_S:
            said_at_s = time.perf_counter()
            plays = f"{play_count} of at most {plays_max} plays"
            print(f"shortening: {size} steps left after {plays}", file=sys.stderr)
        return does_fail

    shortest = shrink(scenario, fails, plays_max=plays_max)
    path = _save(shortest, options)
    print(f"shortest form, {_size(shortest)} of {_size(scenario)} steps:")
    print(encode_scenario(shortest))
    print(f"play it again: scripts/lab replay {path}")


def _size(scenario: Scenario) -> int:
    return len(scenario.steps) + len(scenario.operations)


def _scenario_of(verdict: Played, options: _Options) -> Scenario:
    counts = options.server_counts or (0,)
    number = (verdict.seed - options.first_seed) // CHUNK_SEEDS
    server_count = counts[number % len(counts)] or None
    return draw_scenario(verdict.seed, server_count, options.kinds, options.duration_ms)


def _save(scenario: Scenario, options: _Options) -> Path:
    path = options.directory / f"scenario-{scenario.seed}.toml"
    path.write_text(encode_scenario(scenario), "utf-8")
    return path
