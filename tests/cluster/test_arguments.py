"""Tests which values the lab's flags accept, and the errors for all others."""

import subprocess
from argparse import ArgumentTypeError
from pathlib import Path
from unittest.mock import Mock

import pytest

from cluster.__main__ import _parser, main
from cluster.commands import by_hand
from cluster.commands.arguments import (
    CALLED_IN_VARIABLE,
    above_zero,
    count,
    server_counts,
)
from cluster.real.run import _describe
from cluster.real.servers import CHECKOUT
from cluster.real.storm import read_playable
from cluster.scenario import Scenario
from nodestate.local.ending import ClusterError


def test_valid_argument_values_are_parsed():
    assert above_zero("0.5") == 0.5
    assert count("7") == 7
    assert server_counts("1,5") == (1, 5)


@pytest.mark.parametrize(
    ("kind", "text", "expected"),
    [
        (above_zero, "-1", "must be above 0"),
        (above_zero, "nan", "must be above 0"),
        (above_zero, "inf", "must be above 0"),
        (above_zero, "x", "'x' is no number"),
        (count, "0", "must be an integer from 1"),
        (count, "1.5", "must be an integer from 1"),
        (server_counts, "2", "a cluster has 1, 3 or 5 servers"),
        (server_counts, "", "a cluster has 1, 3 or 5 servers"),
    ],
)
def test_an_invalid_argument_is_refused_with_the_allowed_values(kind, text, expected):
    with pytest.raises(ArgumentTypeError, match=expected):
        kind(text)


@pytest.fixture
def called_in(tmp_path, monkeypatch):
    """The caller's folder, with the file `mine`, as a script leaves things."""
    monkeypatch.setenv(CALLED_IN_VARIABLE, str(tmp_path))
    monkeypatch.chdir(CHECKOUT)
    (tmp_path / "mine").touch()
    return tmp_path


def test_lab_up_reads_an_agents_relative_config_path_from_the_callers_folder(
    called_in, monkeypatch
):
    (called_in / "agent.toml").write_text('name = "mine"')
    keeper = Mock()
    monkeypatch.setattr(by_hand, "Keeper", keeper)

    main(["up", "--node", "--", "-config", "agent.toml"])

    (node,) = keeper.call_args.args[1]
    assert node.keywords["name"] == "mine"


def test_an_input_that_is_only_in_the_checkout_is_missing(called_in, capsys):
    assert main(["replay", "README.md"]) == 2
    assert str(called_in / "README.md") in capsys.readouterr().err


@pytest.mark.parametrize("command", ["replay -", "report -", "soak --json -"])
def test_a_dash_is_no_path(command, capsys):
    with pytest.raises(SystemExit):
        paths_in(command)

    assert "./-" in capsys.readouterr().err


def paths_in(command):
    values = vars(_parser().parse_args(command.split())).values()
    flat = [x for one in values for x in (one if isinstance(one, list) else [one])]
    return [one for one in flat if isinstance(one, Path)]


@pytest.mark.parametrize(
    "command",
    [
        "up --config mine",
        "kill leader --config mine",
        "storm --scenario mine --out mine",
        "foreign mine --out mine",
        "run --fingerprints mine",
        "replay mine --report mine",
        "report mine",
        "soak --json mine",
        "bench --against mine --json mine",
    ],
)
def test_a_relative_path_starts_in_the_callers_folder(called_in, command):
    assert paths_in(command) == [called_in / "mine"] * command.count("mine")


def test_the_command_that_repeats_a_storm_quotes_its_path():
    stage = Mock(directory=Path("/my run"), names=["server1"])

    described = _describe(stage, Scenario(name="a"))

    assert described.replay == "scripts/lab storm --scenario '/my run/scenario.toml'"


def test_the_advice_to_simulate_a_file_quotes_its_path(tmp_path):
    path = tmp_path / "my file.toml"
    operation = '{ at_ms = 1, do = "add_machine", node = "m" }'
    path.write_text(f'name = "a"\nhas_jobs = true\noperations = [{operation}]', "utf-8")

    with pytest.raises(ClusterError) as refused:
        read_playable(path)

    assert f"`scripts/lab replay '{path}'`" in str(refused.value)


def test_default_paths_resolve_in_the_checkout_not_the_callers_folder(
    called_in,
):
    example = "cluster/foreign/etcd.toml"

    paths = [one.absolute() for one in paths_in(f"foreign {example}")]

    assert paths == [called_in / example, CHECKOUT / ".data/lab"]


@pytest.mark.release
@pytest.mark.parametrize(
    ("command", "said"),
    [
        ("lab foreign mine.toml", "missing required field"),
        ("run --config mine.toml", "{}/mine.toml: is empty"),
        ("bench --against mine.toml", "{}/mine.toml is no checkout"),
    ],
)
def test_each_script_reads_the_callers_file(tmp_path, command, said):
    (tmp_path / "mine.toml").touch()
    script, *words = command.split()

    run = subprocess.run(
        [CHECKOUT / "scripts" / script, *words],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )

    assert said.format(tmp_path) in run.stderr
