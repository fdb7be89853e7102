"""The commands `scripts/lab museum` and `mutants`, which show that flaws are caught.

The museum has publicly known bugs of similar systems. Each of its pieces is a scenario
(`scenarios/museum`) with a story, and names a flaw that re-creates the bug in nodestate. The
scenario must break a promise with that flaw, and no promise without it. `mutants` searches, for
each flaw, for a scenario or test that catches the flaw.
"""

import argparse
import subprocess
import sys
import textwrap
import time
from collections import Counter
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from msgspec.structs import replace

from cluster.checkers.raft import Violation
from cluster.commands.run import be_quiet, in_workers, play_one
from cluster.faults.catalogue import CATALOGUE
from cluster.flaws import FLAWS, find, is_shown, play_broken
from cluster.real.servers import CHECKOUT
from cluster.scenario import Exhibit, Scenario, read_scenario
from cluster.simulation.storm import Played
from nodestate.local.ending import EXIT_FAILED, EXIT_OK, ClusterError
from nodestate.local.processes import tied_group

PIECES: Final = Path(__file__).parent.parent / "scenarios" / "museum"
DIRECTED: Final = Path(__file__).parent.parent / "scenarios" / "directed"
WIDTH: Final = 88
TRIES: Final = 30
"""How many seeds are tried for a piece, since a change of the code alters the run that a seed
gives."""
VIOLATIONS_SHOWN: Final = 3


class Piece(NamedTuple):
    """One bug of the museum: its number, which never changes, and the scenario that shows it."""

    number: int
    scenario: Scenario

    @property
    def exhibit(self) -> Exhibit:
        assert self.scenario.exhibit is not None
        return self.scenario.exhibit


class Showing(NamedTuple):
    """The results of playing a museum scenario with one seed: with its flaw, and without."""

    seed: int
    broken: Played
    whole: Played

    def is_as_it_should_be(self, violated: str) -> bool:
        """Say whether the run with the flaw broke `violated`, and the run without it passed."""
        return bool(_of(self.broken, violated)) and not self.whole.violations


def read_pieces(directory: Path = PIECES) -> Iterator[Piece]:
    for path in sorted(directory.glob("[0-9]*.toml")):
        yield Piece(int(path.name.partition("-")[0]), read_scenario(path))


def read_directed(directory: Path = DIRECTED) -> dict[str, Scenario]:
    """Return the scenarios that were written to expose one flaw each, by the flaw's name.

    These scenarios force an order of events that random scenarios rarely reach.
    """
    return {path.stem: read_scenario(path) for path in sorted(directory.glob("*.toml"))}


def show(piece: Piece) -> Showing:
    """Try seeds until the scenario exposes its flaw, then play the last seed without the flaw."""
    exhibit, scenario = piece.exhibit, piece.scenario
    broken = play_broken(exhibit.flaw, scenario)
    for _ in range(TRIES - 1):
        if _of(broken, exhibit.violated):
            break
        scenario = replace(scenario, seed=scenario.seed + 1)
        broken = play_broken(exhibit.flaw, scenario)
    return Showing(scenario.seed, broken, play_one(scenario))


def _of(verdict: Played, promise: str) -> list[Violation]:
    return [one for one in verdict.violations if one.promise == promise]


# `scripts/lab museum`


def add_museum_arguments(museum: argparse.ArgumentParser) -> None:
    museum.add_argument(
        "piece",
        type=int,
        nargs="?",
        metavar="N",
        help="show this one; default: list all",
    )
    museum.add_argument("--all", action="store_true", help="play every piece, in short")


def run_museum(arguments: argparse.Namespace) -> int:
    """List or play the museum's bugs, and return the exit code.

    The code is 1 if a scenario misses its flaw, or fails without the flaw.
    """
    be_quiet()
    pieces = {piece.number: piece for piece in read_pieces()}
    if arguments.all:
        return _show_all(list(pieces.values()))
    if arguments.piece is None:
        print("Bugs that others have met in public, and how each would look here.\n")
        for number, piece in pieces.items():
            print(f"{number:4}  {piece.exhibit.title}")
        print("\nSee one: scripts/lab museum 1")
        return 0
    if arguments.piece not in pieces:
        raise ClusterError(f"no piece {arguments.piece}: there are 1 to {max(pieces)}")
    return _guide(pieces[arguments.piece])


def _guide(piece: Piece) -> int:
    """Print a bug's story, play it with and without its flaw, and print what was violated."""
    exhibit = piece.exhibit
    print(f"{piece.number}. {exhibit.title}\n{exhibit.thread}\n")
    for paragraph in exhibit.story.strip().split("\n\n"):
        print(textwrap.fill(" ".join(paragraph.split()), WIDTH), end="\n\n")
    print(f"The flaw, in our own build: {FLAWS[exhibit.flaw].meaning}\n")
    servers, requests = piece.scenario.servers, len(piece.scenario.operations)
    print(f"What happens ({servers} servers, requests of clients: {requests}):")
    for step in piece.scenario.steps:
        target = f" ({step.target})" if step.target else ""
        print(f"{step.at_ms:6} ms  {CATALOGUE[step.fault].meaning}{target}")
    showing = show(piece)
    print(f"\nWith the flaw, this promise is broken: {exhibit.violated}.")
    for violation in _of(showing.broken, exhibit.violated)[:VIOLATIONS_SHOWN]:
        print(textwrap.indent(textwrap.fill(violation.text, WIDTH - 2), "  "))
    if showing.is_as_it_should_be(exhibit.violated):
        print("Without it, the same happens, and no check fails.")
        return 0
    print(
        "That was expected, but this piece is not red with its flaw and green without."
    )
    for violation in showing.whole.violations:
        print(f"  without the flaw: {violation.promise}: {violation.text}")
    return EXIT_FAILED


def _show_all(pieces: list[Piece]) -> int:
    wrong = 0
    for piece in pieces:
        exhibit = piece.exhibit
        is_right = show(piece).is_as_it_should_be(exhibit.violated)
        wrong += not is_right
        verdict = "red and green" if is_right else "NOT AS IT SHOULD BE"
        print(f"{piece.number:4}  {verdict:14} {exhibit.title}", flush=True)
    print(f"{len(pieces) - wrong} of {len(pieces)} pieces are as they should be")
    return EXIT_FAILED if wrong else 0


# `scripts/lab mutants`: whether every flaw is caught, and by what


BY_HAND: Final = (
    "tests/simulation/test_mutants.py::test_a_directed_schedule_catches_the_mutant"
)
MISSED: Final = "missed"


class Looked(NamedTuple):
    """The result of the search for one flaw: what caught it, and how long that took."""

    name: str
    caught_by: str
    details: str
    seconds: float


def add_mutants_arguments(mutants: argparse.ArgumentParser) -> None:
    mutants.add_argument("--first", type=int, default=1, metavar="S", help="default: 1")
    mutants.add_argument(
        "--only", action="append", choices=sorted(FLAWS), metavar="NAME"
    )
    mutants.add_argument("--workers", type=int, default=2, help="processes; default: 2")


def run_mutants(arguments: argparse.Namespace) -> int:
    """Check that each flaw is caught by some scenario or test, and return 1 if any is missed."""
    found = []
    # The slowest searches begin first, so that the workers finish together.
    names = sorted(arguments.only or FLAWS, key=lambda name: -FLAWS[name].seeds)
    calls = (partial(look_for, name, arguments.first) for name in names)
    for one in in_workers(calls, min(arguments.workers, len(names))):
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


def look_for(name: str, first_seed: int) -> Looked:
    """Search for something that catches a flaw.

    The search tries the scenario written for the flaw, random scenarios, the museum, and last a
    test with a hand-written schedule.
    """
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
    """Say whether a test's hand-written schedule catches the flaw; false if there is none."""
    command = [sys.executable, "-m", "pytest", "-q", f"{BY_HAND}[{name}]"]
    run = subprocess.run(
        command,
        cwd=CHECKOUT,
        capture_output=True,
        check=False,
        process_group=tied_group(),
    )
    return run.returncode == 0
