"""Tests that each scenario of the lab's museum of known bugs fails with its planted bug,
and only with it.
"""

import pytest

from cluster.__main__ import main
from cluster.checkers.raft import DURABLE
from cluster.flaws import FLAWS, museum
from cluster.flaws.museum import Piece, look_for, read_pieces, show
from cluster.scenario import Exhibit, Scenario
from tests.simulation.conftest import quiet_logs  # noqa: F401  a fixture

pytestmark = pytest.mark.release

PIECES = list(read_pieces())


@pytest.mark.sweep
@pytest.mark.parametrize("piece", PIECES, ids=lambda piece: piece.exhibit.flaw)
def test_a_museum_piece_fails_with_its_flaw_and_passes_without(piece):
    showing = show(piece)

    assert showing.whole.violations == ()
    assert showing.is_as_it_should_be(piece.exhibit.violated), showing.broken.violations


def test_pieces_are_numbered_and_tell_a_story_each():
    assert len(PIECES) >= 30
    assert [piece.number for piece in PIECES] == list(range(1, len(PIECES) + 1))
    for piece in PIECES:
        exhibit = piece.exhibit
        assert exhibit.violated == FLAWS[exhibit.flaw].violated
        assert exhibit.thread.startswith(("https://", "PySyncObj "))
        assert len(exhibit.story) > 200
    assert len({piece.exhibit.flaw for piece in PIECES}) == len(PIECES)


def test_the_catalogue_lists_every_piece(capsys):
    assert main(["museum"]) == 0

    out = capsys.readouterr().out
    assert all(piece.exhibit.title in out for piece in PIECES)


def test_a_guided_tour_tells_the_story_and_shows_what_breaks(capsys):
    assert main(["museum", "2"]) == 0

    out = capsys.readouterr().out
    assert PIECES[1].exhibit.thread in out
    assert f"this promise is broken: {DURABLE}." in out
    assert "acknowledges" in out


def test_lab_museum_exits_with_1_if_a_planted_bug_causes_no_violation(
    capsys, monkeypatch
):
    exhibit = Exhibit(
        title="Nothing", story="", thread="", flaw="waits_for_ever", violated=DURABLE
    )
    nothing = Piece(1, Scenario(name="x", duration_ms=1, exhibit=exhibit))
    monkeypatch.setattr(museum, "read_pieces", lambda: iter([nothing]))
    monkeypatch.setattr(museum, "TRIES", 1)

    assert main(["museum", "--all"]) == 1
    assert "0 of 1 pieces" in capsys.readouterr().out


def test_an_unknown_piece_number_is_refused_with_the_valid_range(capsys):
    assert main(["museum", "99"]) == 1
    assert "no piece 99: there are 1 to" in capsys.readouterr().err


# `scripts/lab mutants`


def test_the_mutants_run_reports_a_flaw_caught_by_random_scenarios(capsys):
    assert main(["mutants", "--only", "waits_for_ever"]) == 0

    out = capsys.readouterr().out
    assert "waits_for_ever: every waiter ends" in out
    assert "1 of 1 flaws are caught (100%): 1 by chance" in out


def test_a_missed_flaw_is_reported_and_fails_the_mutants_run(capsys, monkeypatch):
    monkeypatch.setattr(museum, "find", lambda *_: None)
    monkeypatch.setattr(museum, "read_pieces", lambda: iter(()))
    monkeypatch.setattr(museum, "_has_schedule", lambda _: False)

    assert main(["mutants", "--only", "waits_for_ever"]) == 1

    assert "0 of 1 flaws are caught (0%): none" in capsys.readouterr().out


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("name", "way"),
    [
        ("names_a_leader_that_is_out_of_reach", "a directed scenario"),
        ("takes_acks_of_any_term", "a schedule by hand"),
    ],
)
def test_a_flaw_that_chance_misses_is_caught_by_a_directed_scenario_or_schedule(
    name, way
):
    assert FLAWS[name].seeds == 0
    assert look_for(name, 1).caught_by == way
