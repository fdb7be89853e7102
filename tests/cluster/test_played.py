"""Tests that the lab's verdict covers only the steps that were played, and the exit
code.
"""

import asyncio
import re
import subprocess
import textwrap
from pathlib import Path

import pytest
import structlog

from cluster import scenario as scenarios
from cluster.__main__ import main
from cluster.checkers.jobs import REST
from cluster.checkers.linearizability import SOME_ORDER
from cluster.checkers.liveness import FOLLOWED, MENDED, TAKEN_BACK
from cluster.checkers.node_rules import DUE
from cluster.history import History
from cluster.play import Player
from cluster.simulation import storm
from cluster.simulation.consumers import EVENTS
from cluster.simulation.jobs import QUIET
from cluster.simulation.servers import SimulatedCluster
from cluster.simulation.stage import SimulatedStage
from cluster.stage import Engine
from nodestate.testing.simulated import loop

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
ALONE = 'name = "a"\nservers = 1\nduration_ms = 2500\n'
CLIENTS = "workload = {}\n"
JOBS = "has_jobs = true\n"
MACHINE = 'do = "add_machine", node = "m1"'
ORDER = 'op = 1, server = "leader"'


def listed(*operations: str) -> str:
    tables = ", ".join(f"{{ at_ms = 2000, {one} }}" for one in operations)
    return f"operations = [{tables}]\n"


@pytest.fixture(autouse=True)
def _here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    yield
    structlog.reset_defaults()


def replay(text: str, *flags: str) -> int:
    Path("mine.toml").write_text(text, "utf-8")
    return main(["replay", "mine.toml", *flags])


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ("", "no client ran"),
        ("workload = { operations_per_s = 0 }", "no client ran"),
        (
            CLIENTS + 'steps = [{ at_ms = 9, fault = "ring" }]',
            "ring at 9 ms: there are too few",
        ),
        (
            CLIENTS + 'steps = [{ at_ms = 9, fault = "kill", target = "follower" }]',
            "no such server",
        ),
        (
            CLIENTS + 'steps = [{ at_ms = 3000, fault = "slow_disk" }]',
            "raise duration_ms",
        ),
        (
            CLIENTS + 'steps = [{ at_ms = 2000, fault = "fill_disk", for_ms = 9 }]',
            "fill_disk at 2000 ms: the fault showed no effect",
        ),
        (CLIENTS + 'parts = ["restore"]', "the part restore"),
        (
            listed('do = "read", op = 1, server = "s9", node = "n1"'),
            "read at 2000 ms: no such server",
        ),
        (JOBS + listed('do = "save_state", op = 1, server = "s9"'), "no such server"),
        (JOBS + listed(f'do = "restore_state", {ORDER}'), "no snapshot was saved"),
        (
            JOBS + listed(f'do = "stop_allocation", {ORDER}, job = "j"'),
            "no live allocation",
        ),
        (JOBS + listed(f'do = "purge_node", {ORDER}, node = "m2"'), "no such machine"),
        (JOBS + listed('do = "perish", node = "n1"'), "no such machine"),
        (JOBS + listed(MACHINE, 'do = "end_agent", node = "m2"'), "no such machine"),
        (JOBS + listed(MACHINE, 'do = "end_process", node = "m1"'), "no task runs"),
        (
            JOBS
            + listed(MACHINE, 'do = "aim", op = 1, entry = "drain", change = "open"'),
            "never came",
        ),
        (listed(f'do = "stop_job", {ORDER}, job = "j"'), "has_jobs"),
    ],
)
def test_an_unplayed_part_of_a_scenario_is_named_and_inconclusive(text, named, capsys):
    assert replay(ALONE + text) == 2

    out = capsys.readouterr().out
    assert named in out
    assert "all promises were kept" not in out


def test_a_full_disk_has_an_effect_although_no_file_has_to_grow(capsys):
    text = """name = "a"
duration_ms = 6000
settings = { segment_bytes = 1048576 }
workload = { operations_per_s = 30, nodes = 4 }
steps = [{ at_ms = 2500, fault = "fill_disk", target = "leader", for_ms = 2000 }]
"""
    assert replay(text) == 0, capsys.readouterr().out


RULE = f'do = "put_rule", {ORDER}, rule = "r", condition = "c", nodes = 1'


@pytest.mark.parametrize(
    ("text", "promise"),
    [
        (CLIENTS + "quiet_ms = 100", QUIET),
        (JOBS + "quiet_ms = 100\n" + listed(MACHINE), QUIET),
        (JOBS + listed(MACHINE), EVENTS),
        (JOBS + listed(MACHINE), REST),
        (JOBS + listed(MACHINE, RULE + ", for_ms = 3600000"), DUE),
        (JOBS + "settings = { heartbeat_grace_s = 2.0 }\n" + listed(MACHINE), MENDED),
        (JOBS + "settings = { network_doubt_s = 0.0 }\n" + listed(MACHINE), FOLLOWED),
        (
            JOBS
            + listed(
                MACHINE,
                f'do = "save_state", {ORDER}',
                'do = "restore_state", op = 2, server = "leader"',
            ),
            TAKEN_BACK,
        ),
    ],
)
def test_a_promise_whose_check_is_off_is_reported_as_not_judged(text, promise, capsys):
    assert replay(ALONE + text, "--report", "run") == 0

    out = capsys.readouterr().out
    assert f"not judged    {promise}: " in out
    assert "all promises were kept" not in out

    assert main(["report", "run"]) == 2
    assert f"not judged    {promise}: " in capsys.readouterr().out


def test_a_search_that_gave_up_is_reported_as_not_judged(monkeypatch, capsys):
    monkeypatch.setattr(storm, "SEARCH_STEPS_MAX", 0)

    assert replay(ALONE + CLIENTS) == 0
    assert f"not judged    {SOME_ORDER}: " in capsys.readouterr().out


def test_a_skipped_fault_is_kept_in_the_history_and_fails_the_run(
    capsys,
):
    text = ALONE + CLIENTS + 'steps = [{ at_ms = 9, fault = "ring" }]'
    assert replay(text, "--report", "run") == 2
    capsys.readouterr()

    assert main(["report", "run"]) == 2
    assert "ring at 9 ms" in capsys.readouterr().out


@pytest.mark.parametrize("directory", ["mine.toml", "mine.toml/run"])
def test_a_report_that_has_no_place_is_refused_before_the_replay(directory, capsys):
    assert replay(ALONE + CLIENTS, "--report", directory) == 2

    out, err = capsys.readouterr()
    assert f"cannot make {directory}: " in err
    assert not out


def test_a_replay_writes_no_report_over_an_earlier_history(capsys):
    Path("run").mkdir()
    Path("run/history.jsonl").write_text("of a storm")

    assert replay(ALONE + CLIENTS, "--report", "run") == 2

    assert "run is not empty" in capsys.readouterr().err
    assert Path("run/history.jsonl").read_text() == "of a storm"


def test_a_small_replay_with_agents_and_no_clients_passes():
    assert replay(ALONE + JOBS + listed(MACHINE), "--report", "run") == 0


@pytest.mark.parametrize("fault", ["start", "heal"])
def test_a_start_or_heal_step_without_an_effect_passes(fault):
    steps = f'steps = [{{ at_ms = 9, fault = "{fault}", target = "all" }}]'
    assert replay(ALONE + CLIENTS + steps) == 0


def test_a_failure_of_the_lab_is_no_violation(monkeypatch):
    monkeypatch.setattr(storm, "play", lambda *_: 1 / 0)

    assert replay(ALONE) == 2
    assert main(["report", "nowhere"]) == 2


def test_a_string_for_a_numeric_setting_is_refused(capsys):
    scenario = ALONE + 'settings = { snapshot_entries = "9" }'

    assert replay(scenario) == 2
    assert "'9' is no number" in capsys.readouterr().err


def test_the_examples_are_played_in_full():
    manual = (ROOT / "docs/internals/lab.md").read_text("utf-8")
    examples = re.findall(r"```toml\n(name = .*?)```", manual, re.DOTALL)
    assert examples
    examples.append(textwrap.dedent(str(scenarios.__doc__).split("\n\n")[1]))

    for example in examples:
        assert replay(example) == 0


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_file_from_windows_is_played(encoding):
    Path("mine.toml").write_text(ALONE + CLIENTS, encoding, newline="\r\n")

    assert main(["replay", "mine.toml"]) == 0


@pytest.mark.release
def test_the_script_plays_a_file_of_any_folder():
    Path("mine.toml").write_text(ALONE + CLIENTS, "utf-8")
    Path("cluster.py").write_text("raise SystemExit(9)", "utf-8")

    command = [str(ROOT / "scripts/lab"), "replay", "mine.toml", "--report", "run"]
    subprocess.run(command, check=True)

    assert Path("run/report.html").exists()


DELAYED = """
name = "the wipe delays the kill past the end"
duration_ms = 3000
steps = [
  { at_ms = 1000, fault = "wipe", target = "follower", for_ms = 1500 },
  { at_ms = 2500, fault = "kill", target = "leader", for_ms = 300 },
]
"""


async def play_delayed(
    *, is_drawn: bool, stop_s: float = 99, text: str = DELAYED
) -> tuple[Player, History]:
    """Play in virtual time, but by the rules for real servers."""
    stage = SimulatedStage(SimulatedCluster(1, 3, storm.SETTINGS))
    stage.engine = Engine.REAL
    await stage.start_all()
    player = Player(stage, scenarios.decode_scenario(text), {}, is_drawn=is_drawn)
    asyncio.get_running_loop().call_later(stop_s, player.stop)
    await player.play(())
    return player, stage.history


def test_a_delayed_step_of_a_given_file_is_played_for_its_whole_time():
    player, history = loop.run(play_delayed(is_drawn=False))

    _, kill = history.faults
    assert kill.ended_ns - kill.began_ns == pytest.approx(300e6)
    assert player.coverage().skipped == ()


def test_a_drawn_storm_ends_in_time_and_keeps_the_steps_that_it_reached():
    player, _ = loop.run(play_delayed(is_drawn=True))

    assert [one.fault for one in player.as_played().steps] == ["wipe"]
    assert player.coverage().skipped == ()


SHORT_OF_KINDS = """
name = "the wipe delays all later steps past the end"
duration_ms = 10000
fault_kinds_min = {kinds_min}
steps = [
  {{ at_ms = 100, fault = "{first}", target = "follower", for_ms = 300 }},
  {{ at_ms = 1000, fault = "wipe", target = "follower", for_ms = {wipe_ms} }},
  {{ at_ms = 7000, fault = "rolling_restart", target = "all", every_ms = 100 }},
  {{ at_ms = 7100, fault = "wipe", target = "follower", for_ms = 100 }},
]
"""


@pytest.mark.parametrize(
    ("first", "kinds_min", "wipe_ms", "step_count"),
    [
        pytest.param("kill", 2, 4000, 2, id="enough in time"),
        pytest.param("kill", 3, 4000, 3, id="one is missing"),
        pytest.param("fill_disk", 2, 4000, 3, id="one had no effect"),
        pytest.param("ring", 2, 4000, 3, id="one was skipped"),
        pytest.param("kill", 3, 8500, 2, id="the overtime is over"),
    ],
)
def test_a_delayed_storm_goes_on_until_enough_kinds_of_faults_took_effect(
    first, kinds_min, wipe_ms, step_count
):
    text = SHORT_OF_KINDS.format(first=first, kinds_min=kinds_min, wipe_ms=wipe_ms)

    _, history = loop.run(play_delayed(is_drawn=True, text=text))

    kinds = [one.kind for one in history.faults]
    assert kinds == [first, "wipe", "rolling_restart"][:step_count]


def test_a_fault_in_a_storms_overtime_is_played_for_its_whole_time():
    text = "fault_kinds_min = 2" + DELAYED.replace("3000", "3900")

    _, history = loop.run(play_delayed(is_drawn=True, text=text))

    _, kill = history.faults
    assert kill.ended_ns - kill.began_ns == pytest.approx(300e6)


@pytest.mark.parametrize(
    ("first", "stop_s", "repeated"),
    [("fill_disk", 99, ["fill_disk"]), ("fill_disk", 2.9, []), ("ring", 99, [])],
    ids=["no effect", "stopped", "skipped"],
)
def test_a_running_storm_repeats_only_faults_without_effect(first, stop_s, repeated):
    text = DELAYED.replace("wipe", first)

    async def play_and_repeat():
        player, history = await play_delayed(is_drawn=True, stop_s=stop_s, text=text)
        await player.repeat_unseen()
        return [one.kind for one in history.faults]

    assert loop.run(play_and_repeat()) == [first, "kill", *repeated]


def test_a_run_that_is_stopped_names_the_steps_that_are_left():
    player, _ = loop.run(play_delayed(is_drawn=False, stop_s=1.1))

    assert player.coverage().skipped == ("kill at 2500 ms: the run ended before",)


def test_a_drawn_storm_keeps_a_fault_that_showed_no_effect():
    text = DELAYED.replace('"wipe"', '"fill_disk"')
    player, history = loop.run(play_delayed(is_drawn=True, text=text))

    assert not history.faults[0].observed
    assert [one.fault for one in player.as_played().steps] == ["fill_disk", "kill"]
    assert player.coverage().skipped == ()
