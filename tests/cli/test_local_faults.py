"""Tests the words and flags of the commands that break a local cluster."""

import inspect
from contextlib import nullcontext
from itertools import islice
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from nodestate.cli.catalog import all_commands
from nodestate.cli.cluster import local_faults
from nodestate.local import breaking
from nodestate.local.aimed_storm import CannotRunError
from nodestate.local.cluster import INSTALLED
from nodestate.local.ending import ClusterError
from nodestate.local.faults import KINDS, ServerFault
from nodestate.local.storm import command_words, draw_blows
from nodestate.testing.cluster import Cluster
from nodestate.testing.control import Control
from nodestate.testing.schedules import OPTIONS
from tests.cli.conftest import run_command

DOCS = Path(__file__).parents[2] / "docs"


@pytest.fixture
def injected(monkeypatch):
    calls = []
    cluster = SimpleNamespace(
        wording=INSTALLED, servers=[SimpleNamespace(url="http://a:1")]
    )
    monkeypatch.setattr(
        local_faults, "found_cluster", lambda *_, **__: nullcontext(cluster)
    )
    monkeypatch.setattr(breaking, "inject", lambda _, *given: calls.append(given))
    return calls


def local(words, **ports):
    return run_command(["local", *words.split()], **ports)


@pytest.mark.parametrize("name", KINDS)
def test_each_kind_of_fault_has_one_name_and_the_same_options_everywhere(name):
    options, word = set(KINDS[name].options), name.replace("_", "-")
    as_flag = {"one_way": "one-way", "delay_s": "by", "skew_s": "by"}
    as_parameter = {"delay_s": "seconds", "skew_s": "seconds"}
    flags = all_commands("local")[f"local {word}"].parser()

    assert flags.declared.keys() - {"address", "for"} == {
        as_flag[x] for x in options - {"other"}
    }
    assert ("for" in flags.declared) == (name != "wipe")
    assert len(flags.places.split()) == (2 if "other" in options else 1)
    parameters = inspect.signature(getattr(Cluster, name)).parameters
    assert parameters.keys() - {"self", "server"} == {
        as_parameter.get(x, x) for x in options
    }
    assert set(OPTIONS[name]) - {"server", "seconds"} == options
    assert name in Control(Mock()).methods
    assert f"`{word} A" in (DOCS / "start/break-a-cluster.md").read_text("utf-8")
    assert f"`{name}(server" in (DOCS / "reference/fixtures.md").read_text("utf-8")


def test_each_command_that_a_storm_prints_injects_the_same_fault(injected):
    drawn = [
        (x, blow.for_s) for blow in islice(draw_blows(1, 3), 18) for x in blow.faults
    ]

    for fault, for_s in drawn:
        assert local(command_words(fault, for_s)).code == 0

    assert injected == drawn


@pytest.mark.parametrize(
    ("words", "fault"),
    [
        (
            "skew-clock server1 -by -2d",
            ServerFault("skew_clock", "server1", by_s=-172_800),
        ),
        ("slow-link a b -by 1ms", ServerFault("slow_link", "a", "b", 0.001)),
        ("partition a b -one-way", ServerFault("partition", "a", "b", is_one_way=True)),
    ],
)
def test_a_fault_without_a_time_lasts(injected, words, fault):
    assert local(words).code == 0
    assert injected == [(fault, None)]


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("slow-disk a", "-by is required"),
        ("slow-disk a -by 200", 'Failed to parse -by "200": time: missing unit'),
        ("slow-disk a -by -1s", "-by is a delay of -1 seconds: must be 1ms to 10m"),
        ("slow-link a -by 1h", "must be 1ms to 10m"),
        ("skew-clock a -by 0", "-by must be at least 1ms"),
        ("skew-clock a -by 4000d", "at most ten years"),
        ("pause a -for 0s", "-for must be a positive duration"),
        ("storm -for soon", "Failed to parse -for"),
        ("storm curl", "a command to run goes behind --"),
        ("wipe a -for 1s", "not defined: -for"),
        ("partition a b c", "one or two arguments"),
    ],
)
def test_a_bad_fault_is_refused_and_injects_nothing(injected, words, said):
    ran = local(words)

    assert (ran.code != 0, injected) == (True, [])
    assert said in ran.err


@pytest.mark.parametrize(
    ("flags", "seed", "for_s", "heal"),
    [
        ("", 5000, 60, "nodestate local heal"),
        (
            "-seed 0 -for 2m -address a:1",
            0,
            120,
            "nodestate local heal -address=http://a:1",
        ),
    ],
)
def test_a_storm_has_a_seed_and_repeats_the_address_in_its_commands(
    injected, monkeypatch, flags, seed, for_s, heal
):
    monkeypatch.setattr(local_faults, "run_storm", run := Mock())

    local(f"storm {flags}", ids=SimpleNamespace(jitter=lambda: 0.5))

    (storm,) = run.call_args.args
    assert (storm.seed, storm.for_s) == (seed, for_s)
    assert storm.cluster.wording.command("heal") == heal


@pytest.mark.parametrize(
    ("outcome", "code"),
    [
        (0, 0),
        (7, 7),
        (ClusterError("the servers do not agree"), 125),
        (OSError(28, "No space left on device"), 125),
        (CannotRunError("tool", PermissionError(13, "Permission denied")), 126),
        (CannotRunError("tool", FileNotFoundError(2, "No such file")), 127),
    ],
)
def test_a_storm_has_its_commands_exit_code_unless_it_fails_itself(
    monkeypatch, outcome, code
):
    monkeypatch.setattr("nodestate.cli.cluster.local.find_running", Mock())
    run = Mock(side_effect=[outcome])
    monkeypatch.setattr(local_faults, "run_aimed_storm", run)

    assert local("storm -- tool -for x").code == code
    assert run.call_args.args[1] == ["tool", "-for", "x"]
