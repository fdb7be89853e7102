"""Tests `scripts/lab run` and `replay`: the figures they print, and how failures are
shrunk and replayed.
"""

import re

import pytest
import structlog

from cluster.__main__ import main
from cluster.checkers.raft import Violation
from cluster.commands import run
from cluster.scenario import Scenario, Step, encode_scenario, read_scenario
from cluster.simulation import storm
from cluster.simulation.consumers import EVENTS
from cluster.simulation.storm import Played
from cluster.workload.operations import Workload

pytestmark = pytest.mark.release


@pytest.fixture(autouse=True)
def _here(tmp_path, monkeypatch):
    """Write schedules elsewhere, and put the logs back that the command silences."""
    monkeypatch.chdir(tmp_path)
    yield
    structlog.reset_defaults()


def test_a_clean_run_prints_its_figures(capsys):
    assert main(["run", "-v", "--seeds", "3", "--workers", "1", "--servers", "1"]) == 0

    out = capsys.readouterr().out
    assert re.match(r"3 scenarios, \d+ a minute, \d+ elections, \d+ writes, 0 ", out)
    assert re.search(r"^ +\d+  writes done$", out, re.MULTILINE)
    assert re.search(r"^  held +election safety$", out, re.MULTILINE)
    assert out.endswith("in all: every promise held, in 3 scenarios\n")


def test_a_run_counts_the_scenarios_in_which_a_promise_was_not_judged(capsys):
    assert main(["run", "--seeds", "2", "--workers", "1", "--scenario", "gaps"]) == 0

    out = capsys.readouterr().out
    assert re.search(rf"^  not judged {EVENTS}: .* \(in 2 of 2\)$", out, re.MULTILINE)
    assert out.endswith("in all: every judged promise held, in 2 scenarios\n")


def test_a_simulation_that_raised_reports_no_promise_as_held(capsys, monkeypatch):
    monkeypatch.setattr(storm, "play", lambda *_: 1 / 0)

    assert main(["run", "--seeds", "1", "--workers", "1"]) == 1

    out = capsys.readouterr().out
    assert "not judged election safety" in out
    assert not re.search(r"^  held", out, re.MULTILINE)


def test_a_failure_is_named_shrunk_and_can_be_played_again(
    capsys, monkeypatch, tmp_path
):
    """Here a scenario fails if it kills anybody."""

    def play(scenario: Scenario, *_: object) -> Played:
        violations: tuple[Violation, ...] = ()
        if any(step.fault == "kill" for step in scenario.steps):
            violations = (Violation("nobody dies", "somebody did"),)
        return Played(scenario.seed, violations, {}, 0, 0)

    monkeypatch.setattr(run, "play_one", play)
    arguments = ["--seeds", "20", "--workers", "1", "--scenario", "crashes"]

    assert main(["run", *arguments]) == 1

    out = capsys.readouterr().out
    (path, *_) = sorted(tmp_path.glob("scenario-*.toml"))
    scenario = read_scenario(path)
    assert len(scenario.steps) == 1
    assert f"seed {scenario.seed} violated: nobody dies" in out
    assert "shortest form, 1 of " in out
    assert f"scripts/lab replay {path}" in out
    assert main(["replay", path.name]) == 1
    assert "violated: nobody dies: somebody did" in capsys.readouterr().out


def test_a_verbose_run_lists_unplayed_and_unsupported_kinds_of_faults(capsys):
    assert (
        main(["run", "-v", "--seeds", "2", "--workers", "1", "--scenario", "calm"]) == 0
    )

    out = capsys.readouterr().out
    assert re.search(r"^  not played this time: kill, ", out, re.MULTILINE)
    assert re.search(r"^ +limit_files +simulated servers", out, re.MULTILINE)


def test_a_scenario_is_played_again_with_its_trace(capsys, tmp_path):
    path = tmp_path / "one.toml"
    scenario = Scenario(name="short", duration_ms=1500, workload=Workload())
    path.write_text(encode_scenario(scenario))

    assert main(["replay", str(path), "--trace"]) == 0

    captured = capsys.readouterr()
    assert "all promises were kept" in captured.out
    assert "RequestVote" in captured.err


def test_replay_refuses_a_file_that_is_no_scenario(capsys, tmp_path):
    path = tmp_path / "one.toml"
    path.write_text("")

    assert main(["replay", str(path)]) == 2
    assert "one.toml: Object missing required field `name`" in capsys.readouterr().err


def test_replay_refuses_a_fault_that_needs_real_processes(capsys, tmp_path):
    path = tmp_path / "one.toml"
    steps = (Step(at_ms=1, fault="limit_files"),)
    path.write_text(encode_scenario(Scenario(name="files", steps=steps)))

    assert main(["replay", str(path)]) == 2
    assert "simulated servers have none" in capsys.readouterr().err


def test_a_simulation_that_breaks_down_has_failed(monkeypatch):
    def break_down(*_: object) -> None:
        raise RuntimeError("no way")

    monkeypatch.setattr(storm, "play", break_down)

    verdict = run.play_one(Scenario(name="x", seed=7))

    assert verdict.violations == (
        Violation("the simulation ends", "RuntimeError('no way')"),
    )


def test_a_run_stops_at_the_third_failure_and_saves_the_scenarios_before_shrinking(
    capsys, monkeypatch, tmp_path
):
    def interrupt(*_, **__):
        raise KeyboardInterrupt

    wrong = (Violation("nothing", "is right"),)
    monkeypatch.setattr(run, "play_one", lambda one: Played(one.seed, wrong, {}, 0, 0))
    monkeypatch.setattr(run, "shrink", interrupt)

    assert main(["run", "--seeds", "1000", "--workers", "1"]) == 130

    saved = [read_scenario(path) for path in sorted(tmp_path.iterdir())]
    assert saved == [run.draw_scenario(seed) for seed in (1, 2, 3)]
    assert "stopped after 3 failures" in capsys.readouterr().out


def test_two_workers_give_the_same_fingerprints_as_one(tmp_path, monkeypatch):
    monkeypatch.setattr(run, "CHUNK_SEEDS", 1)
    arguments = ["run", "--seeds", "7", "--servers", "1,3", "--seconds", "1"]
    for workers in "12":
        assert main([*arguments, "--workers", workers, "--fingerprints", workers]) == 0

    lines = (tmp_path / "1").read_text().splitlines()
    assert lines == (tmp_path / "2").read_text().splitlines()
    assert len({line.split()[1] for line in lines}) == 7
