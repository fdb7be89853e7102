"""Tests a short run of the lab's soak test on real servers, and the verdict that it gives."""

import json
from pathlib import Path

import pytest
from msgspec.structs import replace

from cluster.__main__ import main
from cluster.checkers.growth import Sample, Trend, check_growth, find_trends
from cluster.checkers.log import check_by_log
from cluster.commands import soak
from cluster.commands.soak import SoakOptions, SoakReport, run_soak, to_text
from cluster.history import read_history
from cluster.scenario import Step
from nodestate.client import Client, Query

PASSED = SoakReport(
    seed=7,
    seconds=60,
    server_count=3,
    client_count=8,
    snapshot_entries=3000,
    fault_count=4,
    last_index=12_345,
    counts={"acknowledged": 12_000},
    trends=[Trend("disk", 10.0, 11.0, 60)],
    violations=[],
    samples=[Sample(1.0, "server1", 50.0, 10.0)],
)
OPTIONS = SoakOptions(seconds=60, seed=7)


@pytest.mark.release
def test_each_piece_of_a_soak_is_checked_without_the_log_of_earlier_pieces(
    tmp_path, monkeypatch
):
    options = SoakOptions(seconds=10, seed=1, snapshot_entries=15)
    storm, calm = soak.draw_pieces(options, {})
    steps = (Step(at_ms=1000, fault="kill", target="all", for_ms=100),)
    storm = replace(storm, steps=steps, duration_ms=1500, quiet_ms=0)
    monkeypatch.setattr(soak, "draw_pieces", lambda *_: (storm, calm))
    storm_and_calm = soak.storm_and_calm

    async def leave_nodes_held(stage, *rest):
        await storm_and_calm(stage, *rest)
        async with Client(list(stage.urls.values())) as client:
            for node in await client.nodes.list(Query(consistent=True)):
                await client.nodes.hold(node.id, "lab", reason="left behind")

    monkeypatch.setattr(soak, "storm_and_calm", leave_nodes_held)

    report = soak.soak(options, tmp_path)

    assert report.violations == []
    assert report.fault_count == 1
    last = read_history(tmp_path / "history.jsonl")
    assert last.entries[0].index > 1
    assert {one.checked_count for one in check_by_log(last)} == {len(last.operations)}
    assert report.counts["acknowledged"] > 0
    assert report.counts["consistent reads"] > 0
    for number in (1, 2, 3):
        assert list(tmp_path.glob(f"data/server{number}/snapshot-*")), "no snapshot"


def test_a_passed_soaks_report_has_its_figures_and_seed():
    text = to_text(PASSED)

    assert "PASSED" in text
    assert "acknowledged: 12,000" in text
    assert "disk: 10.0 MiB in the first third, 11.0 MiB in the last" in text
    assert "seed 7" in text


def test_a_failed_soaks_report_has_the_violation_count_and_seed():
    report = replace(PASSED, violations=["a node: gone\n    a long trail"] * 3)

    text = to_text(report)

    assert "FAILED: 3 violations" in text
    assert "a long trail" not in text
    assert "seed 7" in text


@pytest.mark.parametrize(
    ("violations", "doubts", "code"),
    [([], [], 0), (["lost"], [], 1), ([], ["busy"], 2)],
)
def test_the_exit_code_is_the_verdict(
    violations, doubts, code, monkeypatch, tmp_path, capsys
):
    report = replace(PASSED, violations=violations, doubts=doubts)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr(soak, "soak", lambda options, directory: report)

    assert run_soak(OPTIONS, json_path=tmp_path / "report.json") == code

    written = json.loads((tmp_path / "report.json").read_bytes())
    assert written["violations"] == violations
    assert written["samples"][0]["memory_mib"] == 50.0


def test_options_come_from_the_command_line(monkeypatch, capsys):
    seen: list[SoakOptions] = []

    def remember(options: SoakOptions, directory: Path) -> SoakReport:
        seen.append(options)
        return PASSED

    monkeypatch.setattr(soak, "soak", remember)
    arguments = "--minutes 0.5 --seed 3 --servers 5 --clients 2 --snapshot-entries 10"

    assert main(["soak", *arguments.split()]) == 0

    assert seen == [
        SoakOptions(
            seconds=30, seed=3, server_count=5, client_count=2, snapshot_entries=10
        )
    ]


def test_memory_that_grows_is_a_violation_though_every_answer_was_right():
    samples = [Sample(at, "server1", 50 + at, disk_mib=3) for at in range(100)]

    verdict = check_growth(list(find_trends(samples)))

    assert verdict.wrong_count == 1
    assert "not flat: memory (PSS)" in verdict.first.what


def test_a_run_that_proves_too_little_is_no_pass():
    assert "PASSED" not in to_text(replace(PASSED, doubts=["no writes"]))


def test_a_soak_runs_in_5_minute_pieces_and_its_last_fifth_has_no_faults():
    pieces = list(soak.draw_pieces(SoakOptions(seconds=3000, seed=1), {}))

    assert [bool(one.steps) for one in pieces] == [True] * 8 + [False] * 2
    assert {one.duration_ms for one in pieces} == {300_000}
