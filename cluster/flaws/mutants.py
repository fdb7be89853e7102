"""`scripts/lab mutants`: whether every flaw of the catalogue is caught, and by what.

A flaw has a scenario that is directed at it, or else scenarios are drawn until one shows it.
What chance does not bring about may be a piece of the museum, or has a schedule by hand among
the tests.
"""

import argparse
import multiprocessing
import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from pathlib import Path
from typing import Final, NamedTuple

from cluster.ending import EXIT_FAILED, EXIT_OK
from cluster.flaws import FLAWS, find, is_shown
from cluster.flaws.museum import read_directed, read_pieces, show
from cluster.run import be_quiet
from nodestate.processes import tied_group

CHECKOUT: Final = Path(__file__).parent.parent.parent
BY_HAND: Final = "tests/simulation/test_mutants.py::test_a_directed_schedule_finds_it"
MISSED: Final = "missed"


class Looked(NamedTuple):
    """What came of looking for one flaw: what has caught it, and how long that took."""

    name: str
    caught_by: str
    details: str
    seconds: float


def add_mutants_arguments(mutants: argparse.ArgumentParser) -> None:
    """Say what can be asked for."""
    mutants.add_argument("--first", type=int, default=1, metavar="S", help="default: 1")
    mutants.add_argument(
        "--only", action="append", choices=sorted(FLAWS), metavar="NAME"
    )
    mutants.add_argument("--workers", type=int, default=2, help="processes; default: 2")


def run_mutants(arguments: argparse.Namespace) -> int:
    """Look for every flaw, and return 1 if any is missed."""
    found = []
    names = arguments.only or list(FLAWS)
    for one in _look_for_all(names, arguments.first, arguments.workers):
        found.append(one)
        violated = FLAWS[one.name].violated
        how = f"{one.caught_by}{one.details}"
        print(f"{how:>24}  {one.name}: {violated} ({one.seconds:.1f} s)", flush=True)
    counts = Counter(one.caught_by for one in found)
    missed_count = counts.pop(MISSED, 0)
    share = 1 - missed_count / len(found)
    ways = ", ".join(f"{count} by {way}" for way, count in counts.most_common())
    print(f"{len(found) - missed_count} of {len(found)} flaws are caught", end=" ")
    print(f"({share:.0%}): {ways or 'none'}")
    return EXIT_FAILED if missed_count else EXIT_OK


def _look_for_all(
    names: Sequence[str], first_seed: int, worker_count: int
) -> Iterator[Looked]:
    """Yield what was found, as it comes; a single flaw needs no other process."""
    if len(names) == 1:
        yield look_for(names[0], first_seed)
        return
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(
        worker_count,
        mp_context=context,
        initializer=os.setpgid,
        initargs=(0, tied_group()),
    ) as pool:
        # What takes long begins first, so that no process is left with it at the end.
        longest_first = sorted(names, key=lambda name: -FLAWS[name].seeds)
        looking = [pool.submit(look_for, name, first_seed) for name in longest_first]
        try:
            for one in as_completed(looking):
                yield one.result()
        except BaseException:
            pool.shutdown(wait=False, cancel_futures=True)
            raise


def look_for(name: str, first_seed: int) -> Looked:
    """Try one way after the other to catch a flaw."""
    be_quiet()
    began_s = time.perf_counter()
    caught_by, details = _catch(name, first_seed)
    return Looked(name, caught_by, details, time.perf_counter() - began_s)


def _catch(name: str, first_seed: int) -> tuple[str, str]:
    directed = read_directed().get(name)
    if directed is not None and is_shown(name, directed):
        return "a directed scenario", ""
    scenario = find(name, first_seed)
    if scenario is not None:
        return "chance", f", {scenario.seed - first_seed + 1} played"
    for piece in read_pieces():
        if piece.exhibit.flaw == name:
            is_caught = show(piece).is_as_it_should_be(piece.exhibit.violated)
            return ("the museum", f", {piece.number}") if is_caught else (MISSED, "")
    return ("a schedule by hand", "") if _has_schedule(name) else (MISSED, "")


def _has_schedule(name: str) -> bool:
    """Run the test that plays a schedule against the flaw; it fails if there is none."""
    command = [sys.executable, "-m", "pytest", "-q", f"{BY_HAND}[{name}]"]
    run = subprocess.run(
        command,
        cwd=CHECKOUT,
        capture_output=True,
        check=False,
        process_group=tied_group(),
    )
    return run.returncode == 0
