"""What every command is handed: the server that is meant, and errors with a code."""

import argparse
import io

import pytest

from nodestate.cli.session import (
    EXIT_FAILED,
    EXIT_UNKNOWN,
    CommandError,
    Session,
    failing,
)
from nodestate.cli.terminal import Console
from nodestate.client import DEFAULT_ADDRESS
from nodestate.errors import NoLeaderError, OutcomeUnknownError, ResponseError
from tests.cli.conftest import CountingIds, StoppedClock, typed_in


def make_session(typed="", **environment):
    return Session(
        console=Console(io.StringIO(), io.StringIO(), typed_in(typed)),
        environment=environment,
        clock=StoppedClock(),
        ids=CountingIds(),
        command="node status",
        args=argparse.Namespace(address="", token="", region="", namespace=""),
    )


@pytest.mark.parametrize(
    ("flag", "environment", "expected"),
    [
        ("", {}, DEFAULT_ADDRESS),
        ("", {"NOMAD_ADDR": "http://n:1"}, "http://n:1"),
        (
            "",
            {"NOMAD_ADDR": "http://n:1", "NODESTATE_ADDR": "http://o:2"},
            "http://o:2",
        ),
        ("http://f:3", {"NODESTATE_ADDR": "http://o:2"}, "http://f:3"),
        ("", {"NODESTATE_ADDR": "", "NOMAD_ADDR": "http://n:1"}, "http://n:1"),
    ],
)
def test_a_flag_beats_our_variable_and_that_beats_nomads(flag, environment, expected):
    session = make_session(**environment)
    session.args.address = flag

    assert session.setting("address", "ADDR", DEFAULT_ADDRESS) == expected


@pytest.mark.parametrize(
    "address", ["https://n:1", "HTTPS://n:1", "http://n:1,https://n:2"]
)
async def test_wherever_there_is_tls_the_given_authorities_hold(address):
    session = make_session(NOMAD_ADDR=address, NOMAD_CACERT="/nowhere.pem")

    with pytest.raises(CommandError, match=r"CA /nowhere\.pem: No such file"):
        session.client()


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (NoLeaderError("none"), EXIT_FAILED),
        (OutcomeUnknownError("lost"), EXIT_UNKNOWN),
        (ResponseError(503, "none", outcome="none"), EXIT_FAILED),
    ],
)
def test_only_an_unknown_outcome_has_the_exit_code_for_it(error, code):
    with (
        pytest.raises(CommandError, match="Error draining: ") as caught,
        failing("Error draining"),
    ):
        raise error

    assert caught.value.exit_code == code


def test_what_is_no_failure_of_a_server_is_left_alone():
    with pytest.raises(KeyError), failing("Error draining"):
        raise KeyError("a defect")


def test_a_question_is_answered_by_one_line():
    session = make_session(typed="  y  \nrest")

    assert session.ask("Sure?") == "y"
    assert session.read_text("-") == "rest"


def test_a_question_that_nobody_answers_fails_and_names_the_flag():
    with pytest.raises(CommandError, match="-yes"):
        make_session().ask("Sure?")
