"""Tests what `local storm` draws, and how it plays and ends, without servers."""

import re
from itertools import islice
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from nodestate.local import storm
from nodestate.local.cluster import INSTALLED
from nodestate.local.comparing import NoTokenError
from nodestate.local.ending import ClusterError
from nodestate.local.faults import KINDS, ServerFault, what_to_expect
from nodestate.local.members import CaughtUp
from nodestate.local.storm import Blow, Storm, draw_blows, run_storm

KILL = Blow([ServerFault("kill", "leader")], 4)
FILL = Blow([ServerFault("fill_disk", "follower")], 3)
START = "# TIME a storm of 17s, with -seed 7"
OPENING = "nodestate local kill s1 -for 3s  # TIME s1 is down"
KILLED = "nodestate local kill leader -for 4s  # TIME s2 is down"
HEAL = "nodestate local heal  # TIME"
OPENED = [(0, "heal"), (2, "kill", 3), (5, "heal")]


def blows(seed, server_count=3, count=90):
    return list(islice(draw_blows(seed, server_count), count))


def test_a_seed_draws_the_same_blows_and_every_kind_but_a_wipe_comes_early():
    assert blows(7) == blows(7) != blows(8)
    assert {one.faults[0].kind for one in blows(7, count=9)} == KINDS.keys() - {"wipe"}


def test_a_lone_server_gets_no_fault_of_links_or_of_a_follower():
    faults = [fault for blow in blows(1, 1) for fault in blow.faults]

    assert {one.server for one in faults} == {"leader"}
    assert {one.traits.hits for one in faults} == {"process", "disk", "clock"}


@pytest.mark.parametrize("count", [3, 5])
def test_no_blow_is_hidden_from_all_clients(count):
    names = ["leader", "follower", *map(str, range(count - 2))]
    drawn = blows(3, count)

    for blow in drawn:
        faults = blow.faults
        if faults[1:]:  # each `follower` is another one
            assert len(faults) == count // 2 + 1
            faults = [
                ServerFault(one.kind, name, by_s=one.by_s)
                for one, name in zip(faults, names, strict=False)
            ]
        told = what_to_expect(faults[-1], faults, names, "leader")
        assert "hides" not in told or "except from" in told, blow
        assert faults[0].server != faults[0].other

    partitions = [one.faults[0] for one in drawn if one.faults[0].kind == "partition"]
    assert {one.is_one_way for one in partitions} == {False, True}
    assert {bool(one.other) for one in partitions} == {False, True}


@pytest.fixture
def stage(monkeypatch, tmp_path):
    """A storm's surroundings: `done` has what it did and when, and `said` what it printed."""
    seen = SimpleNamespace(
        now_s=0, done=[], said=[], faults=[], writes_from_s=0, term=1
    )

    (config_path := tmp_path / "server1.toml").touch()

    def sleep(seconds):
        seen.now_s += seconds

    def inject(_, fault, for_s):
        seen.done.append((seen.now_s, fault.kind, for_s))
        seen.term += 1
        name = {"leader": "s2", "follower": "s1"}.get(fault.server, fault.server)
        return replace(fault, server=name)

    def say(line):
        seen.said.append(re.sub(r"\d\d:\d\d:\d\d\.\dZ", "TIME", line))

    def agreement(*_):
        return CaughtUp("s1", seen.term, seen.term + (seen.now_s > seen.writes_from_s))

    def play(*drawn, for_s=17):
        monkeypatch.setattr(storm, "draw_blows", lambda *_: iter(drawn))
        cluster = SimpleNamespace(
            servers=[SimpleNamespace(config_path=config_path)] * 3,
            names=["s1", "s2", "s3"],
            token="",
            wording=INSTALLED,
            faults=lambda: seen.faults,
            refusal=ClusterError,
        )
        run_storm(Storm(cluster, 7, for_s, say))

    clock = SimpleNamespace(monotonic_s=lambda: seen.now_s)
    monkeypatch.setattr(storm, "SystemClock", lambda: clock)
    monkeypatch.setattr(storm, "time", SimpleNamespace(sleep=sleep))
    monkeypatch.setattr(storm, "inject", inject)
    monkeypatch.setattr(storm, "heal", lambda _: seen.done.append((seen.now_s, "heal")))
    monkeypatch.setattr(storm, "wait_for_agreement", agreement)
    monkeypatch.setattr(storm, "compare_data", lambda *_: 44)
    seen.play = play
    return seen


def test_a_storm_plays_one_blow_after_another_and_heals_at_its_end(stage):
    stage.play(KILL, FILL, KILL)

    assert stage.done == [
        *OPENED,
        (7, "kill", 4),
        (11, "heal"),
        (13, "fill_disk", 3),
        (16, "heal"),
        (17, "heal"),
    ]
    assert stage.said == [
        START,
        OPENING,
        KILLED,
        "nodestate local fill-disk follower -for 3s  # TIME s1 is on a full disk",
        HEAL,
        "# TIME faults by server: s1 2, s2 1, s3 0",
        "# TIME all servers agree: s1 leads, and all have equal data at entry 44",
    ]


def test_even_a_short_storm_kills_the_first_server(stage):
    stage.play(KILL, for_s=1)

    assert stage.done == [(0, "heal"), (0.5, "kill", 3), (1, "heal")]


def test_a_storm_that_may_not_read_the_data_does_not_say_that_servers_agree(
    stage, monkeypatch
):
    monkeypatch.setattr(storm, "compare_data", Mock(side_effect=NoTokenError))

    stage.play()

    assert "all servers have caught up; comparing their data needs" in stage.said[-1]


def test_the_end_of_a_storm_cuts_its_last_blow_short(stage):
    stage.play(KILL._replace(for_s=60), KILL)

    assert stage.done == [*OPENED, (7, "kill", 60), (17, "heal")]


def test_a_fault_of_a_disk_is_left_out_if_only_elections_have_written(stage):
    stage.writes_from_s = 99

    stage.play(KILL, FILL, FILL, KILL)

    left_out = "# TIME left out, because nothing writes: fill-disk follower -for 3s"
    assert stage.said[:-2] == [START, OPENING, KILLED, left_out, HEAL]


def test_a_fault_of_a_disk_waits_a_moment_for_the_tools_first_write(stage):
    stage.writes_from_s = 8

    stage.play(FILL)

    assert stage.done[3] == (9, "fill_disk", 3)


@pytest.mark.parametrize("error", [KeyboardInterrupt, ClusterError])
def test_a_storm_heals_at_ctrl_c_and_after_an_error(stage, monkeypatch, error):
    def fail(*_):
        raise error

    monkeypatch.setattr(storm, "inject", fail)

    if error is ClusterError:
        with pytest.raises(ClusterError):
            stage.play(KILL)
    else:
        stage.play(KILL)

    assert stage.done == [(0, "heal"), (2, "heal")]
    assert ("all servers agree" in stage.said[-1]) == (error is KeyboardInterrupt)


def test_a_second_storm_is_refused_until_the_first_has_ended(stage, monkeypatch):
    def start_another(_):
        monkeypatch.setattr(storm.time, "sleep", lambda _: None)
        before = [*stage.done], [*stage.said]
        with pytest.raises(ClusterError, match="another storm"):
            stage.play(KILL)
        assert (stage.done, stage.said) == before

    monkeypatch.setattr(storm.time, "sleep", start_another)
    stage.play(KILL)

    stage.play(KILL)
    assert stage.said.count(KILLED) == 2


def test_a_storm_leaves_a_cluster_with_faults_alone(stage):
    stage.faults = [ServerFault("pause", "a")]

    with pytest.raises(
        ClusterError, match="without faults: run `nodestate local heal`"
    ):
        stage.play(KILL)

    assert stage.done == stage.said == []
