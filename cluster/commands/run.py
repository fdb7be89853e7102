"""The commands `scripts/lab run` and `replay`, which play simulated scenarios and check them.

A scenario that fails is printed with its seed, the promises that it violated, and its shortest
failing form. That form is also written to a file, which `replay` can play again.
"""

import argparse
import contextlib
import gc
import itertools
import logging
import multiprocessing
import os
import shlex
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Generator, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, ProcessPoolExecutor, wait
from functools import partial
from pathlib import Path
from typing import Final

import structlog
from msgspec.structs import fields, replace

from cluster.checkers import followers, raft
from cluster.checkers.played import check_played
from cluster.checkers.raft import Trace, Violation
from cluster.checkers.verdicts import Result, Verdict, not_judged, overall, to_text
from cluster.commands.arguments import (
    above_zero,
    caller_path,
    count,
    make_empty_directory,
    server_counts,
)
from cluster.commands.report import (
    EXIT_INCONCLUSIVE,
    exit_code,
    fault_table,
    report,
)
from cluster.commands.shrink import PLAYS_MAX, shrink
from cluster.faults.catalogue import CATALOGUE
from cluster.history import LAB_WORKS, History, write_history
from cluster.scenario import Scenario, ScenarioError, encode_scenario, read_scenario
from cluster.scenarios.generator import DURATION_MS, FOLLOWERS, SCENARIOS, draw_scenario
from cluster.simulation import storm
from cluster.simulation.storm import Played
from cluster.stage import Engine
from nodestate.config.settings import ServerConfig
from nodestate.local.ending import EXIT_FAILED, EXIT_OK, ClusterError
from nodestate.local.processes import tied_group

SEEDS: Final = 1000
CHUNK_SEEDS: Final = 20
FAILURES_MAX: Final = 3
"""The number of failures after which a run stops: more would mostly show the same defect."""
WORK_PLAYS_MAX: Final = 150
"""How many replays may be used to shrink a scenario with jobs, since such a scenario takes seconds
to play."""
PROGRESS_S: Final = 5.0
ENDS: Final = "the simulation ends"
LOG_PROMISES: Final = (
    raft.ELECTION_SAFETY,
    raft.LOG_MATCHING,
    raft.LEADER_COMPLETENESS,
    raft.STATE_MACHINE_SAFETY,
    raft.COMMIT,
    raft.DURABLE,
    raft.MEMORY,
    raft.EXACTLY_ONCE,
    raft.FRESH,
    raft.NO_WAY_BACK,
    raft.WATCHERS,
    raft.ENDINGS,
    raft.NO_SURPRISE,
)


def add_run_arguments(run: argparse.ArgumentParser) -> None:
    run.add_argument("--seeds", type=count, metavar="N", help="how many; default: 1000")
    run.add_argument(
        "-v",
        "--verbose",
        action="store_true",
        help="also count faults and all that happened",
    )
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
        type=caller_path,
        metavar="FILE",
        help="write a line for each seed: two runs of the same seeds are the same",
    )
    run.add_argument(
        "--scenario",
        choices=sorted(SCENARIOS),
        default="all",
        help="which kinds of faults there may be; default: all",
    )


def run_scenarios(options: argparse.Namespace) -> int:
    """Play a scenario for each seed, shrink the scenarios that fail, and return the exit code."""
    began_s = said_at_s = time.perf_counter()
    counts: Counter[str] = Counter()
    failed: list[tuple[Scenario, Played]] = []
    fingerprints: list[str] = []
    unjudged_counts: Counter[tuple[str, str]] = Counter()

    def progress() -> str:
        per_minute = len(fingerprints) / (time.perf_counter() - began_s) * 60
        return (
            f"{len(fingerprints)} scenarios, {per_minute:.0f} a minute,"
            f" {counts['elections']} elections, {counts['writes done']} writes,"
            f" {counts['drains completed']} drains, {len(failed)} failed"
        )

    chunks = in_workers(_chunks(options), options.workers)
    # Ctrl-C ends the run early, with a summary.
    with contextlib.suppress(KeyboardInterrupt), contextlib.closing(chunks):
        for played in itertools.chain.from_iterable(chunks):
            counts.update(played.counts, entries=played.entry_count)
            fingerprints.append(f"{played.seed:9} {played.fingerprint}\n")
            unjudged_counts.update(played.unjudged.items())
            if played.violations:
                scenario = draw_scenario(played.seed, *_shape(played.seed, options))
                failed.append((scenario, played))
                path = _save(scenario)
                print(f"seed {played.seed} failed: saved as {path}", flush=True)
            if len(failed) == FAILURES_MAX:
                print(f"stopped after {FAILURES_MAX} failures")
                break
            if time.perf_counter() - said_at_s > PROGRESS_S:
                said_at_s = time.perf_counter()
                print(progress(), file=sys.stderr, flush=True)
    print(progress())
    if options.fingerprints is not None:
        options.fingerprints.write_text("".join(sorted(fingerprints)))
    if options.verbose:
        _print_counts(counts)
    unjudged = _unjudged_in(unjudged_counts, len(fingerprints))
    if fingerprints:
        _print_promises([played for _, played in failed], unjudged)
    for scenario, played in failed:
        _explain(scenario, played)
    if failed:
        print(f"in all: violated, in {len(failed)} of {len(fingerprints)}")
        return EXIT_FAILED
    if not fingerprints:
        print("in all: nothing was played")
        return EXIT_INCONCLUSIVE
    if options.scenario == FOLLOWERS:
        verdicts = [followers.verdict_on(one, (), counts) for one in followers.COUNTED]
        print(to_text([*verdicts, *unjudged]))
        return exit_code(verdicts)
    which = "every judged promise" if unjudged else "every promise"
    print(f"in all: {which} held, in {len(fingerprints)} scenarios")
    return EXIT_OK


def _print_counts(counts: Counter[str]) -> None:
    fired = {kind: counts.pop(f"fault {kind}", 0) for kind in CATALOGUE}
    observed = {kind: counts.pop(f"observed {kind}", 0) for kind in CATALOGUE}
    print("faults:")
    print(fault_table(Engine.SIM, fired, observed))
    print("other counts:")
    for name, number in sorted(counts.items()):
        print(f"  {number:9d}  {name}")


def _unjudged_in(counts: Counter[tuple[str, str]], total: int) -> list[Verdict]:
    """Return one verdict for each promise, from the counts of scenarios by promise and reason."""
    reasons: dict[str, list[str]] = defaultdict(list)
    for (promise, reason), number in sorted(counts.items()):
        reasons[promise].append(f"{reason} (in {number} of {total})")
    return [not_judged(promise, "; ".join(texts)) for promise, texts in reasons.items()]


def _print_promises(failed: Sequence[Played], unjudged: Sequence[Verdict]) -> None:
    broken = {one.promise for played in failed for one in played.violations}
    unjudged_promises = {one.promise for one in unjudged}
    for promise in (*LOG_PROMISES, *sorted(broken - set(LOG_PROMISES))):
        if promise in broken:
            print(f"  {Result.VIOLATED:10} {promise}")
        elif promise not in unjudged_promises:
            print(f"  {Result.HELD:10} {promise}")
    if broken <= set(LOG_PROMISES):
        print(f"  {Result.HELD:10} all others that were judged")
    for one in unjudged:
        print(f"  {one.result:10} {one.promise}: {one.reason}")


def add_replay_arguments(again: argparse.ArgumentParser) -> None:
    again.add_argument("scenario", type=caller_path, metavar="FILE")
    again.add_argument(
        "--trace", action="store_true", help="every message and entry on standard error"
    )
    again.add_argument(
        "--report",
        type=caller_path,
        metavar="DIR",
        help="write history and report there; it must be new or empty",
    )


def replay(arguments: argparse.Namespace) -> int:
    """Play a scenario from a file, optionally with a trace, and print the result."""
    path: Path = arguments.scenario
    be_quiet()
    scenario = load_scenario(path)
    for fault, reason in scenario.impossible(Engine.SIM).items():
        raise ClusterError(
            f"{path}: no simulation has {fault!r}: {reason}; "
            f"`scripts/lab storm --scenario {shlex.quote(str(path))}` plays it on real servers"
        )
    defaults = {one.name: one.default for one in fields(ServerConfig)}
    for name, value in scenario.settings.items():
        if isinstance(value, str) and type(defaults[name]) in (int, float):
            raise ClusterError(f"{path}: settings.{name}: {value!r} is no number")
    if arguments.report is not None:
        make_empty_directory(arguments.report)
    print(encode_scenario(scenario))
    trace: Trace | None = [] if arguments.trace else None
    histories: list[History] = []
    verdict = play_one(scenario, trace, histories.append)
    for at_s, server_id, what in trace or ():
        print(f"{at_s * 1000:10.3f} ms  {server_id:8s} {what[:300]}", file=sys.stderr)
    for violation in verdict.violations:
        is_of_lab = violation.promise in {LAB_WORKS, ENDS}
        result = Result.INCONCLUSIVE if is_of_lab else Result.VIOLATED
        print(f"{result}: {violation.promise}: {violation.text}")
    # The simulation checks every message, so a replay passes without the minimum number of cases
    # that a storm needs.
    played = [one for history in histories for one in check_played(history)]
    named = {one.promise for one in played}
    played += [not_judged(*x) for x in verdict.unjudged.items() if x[0] not in named]
    if not verdict.violations:
        print(_text_without_violations(played))
    if arguments.report is not None and histories:
        (history,) = histories
        command = shlex.join(["scripts/lab", "replay", str(path.absolute())])
        history.run = replace(history.run, replay=command)
        write_history(arguments.report / "history.jsonl", history.records())
        print("\nby its history alone, which needs as many cases as a storm:")
        report(history, arguments.report)
    broken = {one.promise for one in verdict.violations}
    if not broken:
        return exit_code(played)
    if broken <= {LAB_WORKS, ENDS}:
        return EXIT_INCONCLUSIVE
    return EXIT_FAILED


def _text_without_violations(played: Sequence[Verdict]) -> str:
    if overall(played) is not Result.HELD:
        return to_text(played)
    lines = [str(one) for one in played if one.result is Result.NOT_JUDGED]
    if not lines:
        return "all promises were kept"
    return "\n".join([*lines, "all promises that were judged were kept"])


def load_scenario(path: Path) -> Scenario:
    """Read the scenario file that a command was given; raises `ClusterError`."""
    try:
        return read_scenario(path)
    except (OSError, ScenarioError) as error:
        raise ClusterError(f"cannot play that: {error}") from error


def be_quiet() -> None:
    """Silence logging: one scenario would log a thousand lines."""
    quiet = structlog.make_filtering_bound_logger(logging.CRITICAL)
    structlog.configure(wrapper_class=quiet)


def play_one(
    scenario: Scenario,
    trace: Trace | None = None,
    keep: Callable[[History], None] = lambda _: None,
) -> Played:
    """Play a scenario; an exception counts as a violation."""
    try:
        return storm.play(scenario, trace, keep)
    except Exception as error:  # noqa: BLE001  what stops a simulation is a finding
        violation = Violation(ENDS, repr(error))
        unjudged = dict.fromkeys(LOG_PROMISES, "the simulation broke off")
        return Played(scenario.seed, (violation,), {}, 0, 0, unjudged=unjudged)


def play_seeds(
    seeds: Sequence[int],
    server_count: int,
    kinds: str,
    duration_ms: int = DURATION_MS,
) -> list[Played]:
    """Play the scenarios of some seeds, with the garbage collector off.

    The collector runs once afterwards, on the youngest generation, which holds all objects that
    were made meanwhile.
    """
    be_quiet()
    gc.disable()
    try:
        return [
            play_one(draw_scenario(seed, server_count, kinds, duration_ms))
            for seed in seeds
        ]
    finally:
        gc.enable()
        gc.collect(0)


def in_workers[T](calls: Iterator[Callable[[], T]], worker_count: int) -> Generator[T]:
    """Run calls in worker processes that end with the caller; yield results as they complete.

    With one worker, the calls run in this process.
    """
    if worker_count == 1:
        yield from (call() for call in calls)
        return
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(
        worker_count, context, initializer=os.setpgid, initargs=(0, tied_group())
    ) as pool:
        try:
            pending = set(map(pool.submit, itertools.islice(calls, 2 * worker_count)))
            while pending:
                done, pending = wait(pending, return_when=FIRST_COMPLETED)
                pending.update(map(pool.submit, itertools.islice(calls, len(done))))
                yield from (future.result() for future in done)
        except KeyboardInterrupt, GeneratorExit:
            for worker in multiprocessing.active_children():
                worker.terminate()
            raise


def _chunks(options: argparse.Namespace) -> Iterator[Callable[[], list[Played]]]:
    """Yield calls that each play a batch of seeds, until the seeds or the time are used up."""
    end = options.first + (options.seeds or (sys.maxsize if options.minutes else SEEDS))
    began_s = time.perf_counter()
    for first in range(options.first, end, CHUNK_SEEDS):
        if options.minutes and time.perf_counter() - began_s > options.minutes * 60:
            return
        seeds = range(first, min(first + CHUNK_SEEDS, end))
        yield partial(play_seeds, seeds, *_shape(first, options))


def _shape(seed: int, options: argparse.Namespace) -> tuple[int, str, int]:
    """Return the number of servers, the scenario family and the duration in ms for a seed.

    With 0 servers, the number is drawn from the seed.
    """
    sizes = options.servers or (0,)
    size = sizes[(seed - options.first) // CHUNK_SEEDS % len(sizes)]
    return size, options.scenario, round(options.seconds * 1000)


def _explain(scenario: Scenario, verdict: Played) -> None:
    """Print a scenario's violations, shrink the scenario, and print and save the result."""
    be_quiet()
    promise = verdict.violations[0].promise
    print(f"\nseed {verdict.seed} violated: {promise}")
    for violation in verdict.violations[:5]:
        print(f"  {violation.promise}: {violation.text}")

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
    path = _save(shortest)
    print(f"shortest form, {_size(shortest)} of {_size(scenario)} steps:")
    print(encode_scenario(shortest))
    print(f"play it again: scripts/lab replay {shlex.quote(str(path))}")


def _size(scenario: Scenario) -> int:
    return len(scenario.steps) + len(scenario.operations)


def _save(scenario: Scenario) -> Path:
    path = caller_path(f"scenario-{scenario.seed}.toml").absolute()
    path.write_text(encode_scenario(scenario), "utf-8")
    return path
