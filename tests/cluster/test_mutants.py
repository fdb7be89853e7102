"""Each flaw is looked for in every way there is, and the share that is caught is said."""

import pytest

from cluster.__main__ import main
from cluster.flaws import FLAWS, museum
from cluster.flaws.museum import look_for


def test_a_flaw_that_chance_finds_is_caught(capsys):
    assert main(["mutants", "--only", "waits_for_ever"]) == 0

    out = capsys.readouterr().out
    assert "waits_for_ever: every waiter ends" in out
    assert "1 of 1 flaws are caught (100%): 1 by chance" in out


def test_a_flaw_that_is_missed_is_said_to_be(capsys, monkeypatch):
    monkeypatch.setattr(museum, "find", lambda *_: None)
    monkeypatch.setattr(museum, "read_pieces", lambda: iter(()))
    monkeypatch.setattr(museum, "_has_schedule", lambda _: False)

    assert main(["mutants", "--only", "waits_for_ever"]) == 1

    assert "0 of 1 flaws are caught (0%): none" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "way"),
    [
        ("names_a_leader_that_is_out_of_reach", "a directed scenario"),
        ("takes_acks_of_any_term", "a schedule by hand"),
    ],
)
def test_what_chance_does_not_find_is_caught_otherwise(name, way):
    assert FLAWS[name].seeds == 0
    assert look_for(name, 1).caught_by == way
