"""The museum: public bugs of systems like this one, each played here, broken and whole.

A piece is a scenario (`scenarios/museum`) with a story. The flaw that it names re-creates
the bug on our own build; the same scenario must break a promise with it, and none without.
"""

import argparse
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from msgspec.structs import replace

from cluster.checkers.raft import Violation
from cluster.ending import EXIT_FAILED, ClusterError
from cluster.faults.catalogue import CATALOGUE
from cluster.flaws import FLAWS, play_broken
from cluster.run import be_quiet, play_one
from cluster.scenario import Exhibit, Scenario, read_scenario
from cluster.simulation.storm import Played

PIECES: Final = Path(__file__).parent.parent / "scenarios" / "museum"
DIRECTED: Final = Path(__file__).parent.parent / "scenarios" / "directed"
WIDTH: Final = 88
TRIES: Final = 30
"""How many seeds a scenario may take, since a change of the code shifts what one means."""
VIOLATIONS_SHOWN: Final = 3


class Piece(NamedTuple):
    """One exhibit: its number, which never changes, and what is played."""

    number: int
    scenario: Scenario

    @property
    def exhibit(self) -> Exhibit:
        """Return its texts, and which flaw it shows."""
        assert self.scenario.exhibit is not None
        return self.scenario.exhibit


class Showing(NamedTuple):
    """A piece played twice with one seed: with the flaw, and without."""

    seed: int
    broken: Played
    whole: Played

    def is_as_it_should_be(self, violated: str) -> bool:
        """Say whether the one broke that promise, and the other none."""
        return bool(_of(self.broken, violated)) and not self.whole.violations


def read_pieces(directory: Path = PIECES) -> Iterator[Piece]:
    """Yield the pieces of the museum in their order."""
    for path in sorted(directory.glob("[0-9]*.toml")):
        yield Piece(int(path.name.partition("-")[0]), read_scenario(path))


def read_directed(directory: Path = DIRECTED) -> dict[str, Scenario]:
    """Return scenarios that are directed at one flaw each, by its name.

    They bring about what chance hardly ever does.
    """
    return {path.stem: read_scenario(path) for path in sorted(directory.glob("*.toml"))}


def show(piece: Piece) -> Showing:
    """Play a piece until a seed shows its flaw, and with that seed without it."""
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
    """Say what can be asked for."""
    museum.add_argument(
        "piece",
        type=int,
        nargs="?",
        metavar="N",
        help="show this one; default: list all",
    )
    museum.add_argument("--all", action="store_true", help="play every piece, in short")


def run_museum(arguments: argparse.Namespace) -> int:
    """Do what was asked, and return the exit code: 1 if a piece is not as it should be."""
    be_quiet()
    pieces = {piece.number: piece for piece in read_pieces()}
    if arguments.all:
        return _show_all(list(pieces.values()))
    if arguments.piece is None:
        _print_catalogue(list(pieces.values()))
        return 0
    if arguments.piece not in pieces:
        raise ClusterError(f"no piece {arguments.piece}: there are 1 to {max(pieces)}")
    return _guide(pieces[arguments.piece])


def _print_catalogue(pieces: list[Piece]) -> None:
    print("Bugs that others have met in public, and how each would look here.\n")
    for number, scenario in pieces:
        assert scenario.exhibit is not None
        print(f"{number:4}  {scenario.exhibit.title}")
    print("\nSee one: scripts/lab museum 1")


def _guide(piece: Piece) -> int:
    """Tell a piece's story, play it twice, and show what was violated."""
    exhibit = piece.exhibit
    print(f"{piece.number}. {exhibit.title}\n{exhibit.thread}\n")
    for paragraph in exhibit.story.strip().split("\n\n"):
        print(textwrap.fill(" ".join(paragraph.split()), WIDTH), end="\n\n")
    print(f"The flaw, in our own build: {FLAWS[exhibit.flaw].meaning}\n")
    for line in _course_of(piece.scenario):
        print(line)
    showing = show(piece)
    print(f"\nWith the flaw, this promise is broken: {exhibit.violated}.")
    for violation in _of(showing.broken, exhibit.violated)[:VIOLATIONS_SHOWN]:
        print(textwrap.indent(textwrap.fill(violation.text, WIDTH - 2), "  "))
    if showing.is_as_it_should_be(exhibit.violated):
        print("Without it, the same happens, and all promises are kept.")
        return 0
    print("So it should be, and is not: this piece needs a restorer.")
    for violation in showing.whole.violations:
        print(f"  without the flaw: {violation.promise}: {violation.text}")
    return EXIT_FAILED


def _course_of(scenario: Scenario) -> Iterator[str]:
    """Yield what happens in a scenario, a line for each fault."""
    requests = len(scenario.operations)
    yield f"What happens ({scenario.servers} servers, requests of clients: {requests}):"
    for step in scenario.steps:
        meaning = CATALOGUE[step.fault].meaning
        target = f" ({step.target})" if step.target else ""
        yield f"{step.at_ms:6} ms  {meaning}{target}"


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
