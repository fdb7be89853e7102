"""Tests what all commands share: settings, flags and hints."""

import argparse
import io

import pytest

from nodestate.cli import hints as texts
from nodestate.cli.flags import (
    Flag,
    Flags,
    HelpWantedError,
    UsageError,
    boolean,
    duration,
    key_values,
    switch,
    under,
)
from nodestate.cli.hints import advice
from nodestate.cli.session import (
    EXIT_FAILED,
    EXIT_UNKNOWN,
    CommandError,
    Session,
    error_prefix,
)
from nodestate.cli.terminal import Console
from nodestate.client import DEFAULT_ADDRESS
from nodestate.errors import (
    ConfigError,
    NoLeaderError,
    OutcomeUnknownError,
    ResponseError,
    UnreachableError,
)
from nodestate.server.calls.problems import NOT_CAUGHT_UP
from tests.cli.conftest import CountingIds, StoppedClock, typed_in
from tests.scripted_server import Answer


def make_session(typed="", **environment):
    return Session(
        console=Console(io.StringIO(), io.StringIO(), typed_in(typed)),
        environment=environment,
        clock=StoppedClock(),
        ids=CountingIds(),
        command="node status",
        args=argparse.Namespace(address=None, token=None, region=None, namespace=None),
    )


@pytest.mark.parametrize(
    ("flag", "environment", "expected"),
    [
        (None, {}, DEFAULT_ADDRESS),
        (None, {"NOMAD_ADDR": "http://n:1"}, "http://n:1"),
        (
            None,
            {"NOMAD_ADDR": "http://n:1", "NODESTATE_ADDR": "http://o:2"},
            "http://o:2",
        ),
        ("http://f:3", {"NODESTATE_ADDR": "http://o:2"}, "http://f:3"),
        (None, {"NODESTATE_ADDR": "", "NOMAD_ADDR": "http://n:1"}, "http://n:1"),
    ],
)
def test_a_flag_overrides_nodestate_addr_which_overrides_nomad_addr(
    flag, environment, expected
):
    session = make_session(**environment)
    session.args.address = flag

    assert session.setting("address", "ADDR", DEFAULT_ADDRESS) == expected


@pytest.mark.parametrize(
    "address", ["https://n:1", "HTTPS://n:1", "http://n:1,https://n:2"]
)
async def test_the_configured_ca_is_loaded_if_any_address_uses_https(address):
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
def test_only_an_unknown_outcome_exits_with_the_unknown_outcome_code(error, code):
    with (
        pytest.raises(CommandError, match="Error draining: ") as caught,
        error_prefix("Error draining"),
    ):
        raise error

    assert caught.value.exit_code == code


def test_an_unexpected_exception_is_not_wrapped_as_a_command_error():
    with pytest.raises(KeyError), error_prefix("Error draining"):
        raise KeyError("a defect")


def test_a_prompt_reads_only_one_line_of_stdin():
    session = make_session(typed="  y  \nrest")

    assert session.ask("Sure?") == "y"
    assert session.read_text("-") == "rest"


def test_an_unanswered_prompt_fails_and_suggests_the_yes_flag():
    with pytest.raises(CommandError, match="-yes"):
        make_session().ask("Sure?")


# Flags as Go takes them.


def flags():
    declared = [
        switch("enable", "turn it on"),
        Flag("m", "<text>", "a message"),
        duration("deadline", "how long"),
        Flag("per-page", "<n>", "how many", default=0, kind=int),
        key_values("meta", "pairs"),
        boolean("keep", "keep it, or not"),
    ]
    texts = {"synopsis": "Try flags.", "example": "nodestate node try -m x"}
    return Flags("node try", declared, "<node>", **texts)


@pytest.mark.parametrize("dashes", ["-", "--"])
@pytest.mark.parametrize("style", ["{}deadline=5m", "{}deadline 5m"])
@pytest.mark.parametrize("position", ["before", "after"])
def test_flags_parse_with_one_or_two_dashes_with_or_without_equals_in_any_position(
    dashes, style, position
):
    given = style.format(dashes).split()
    words = [*given, "abc"] if position == "before" else ["abc", *given]

    args = flags().parse(words)

    assert (args.deadline, args.arguments) == ("5m", ["abc"])


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ([], False),
        (["-enable"], True),
        (["--enable"], True),
        (["-enable=true"], True),
        (["-enable=1"], True),
        (["-enable=false"], False),
        (["--enable=F"], False),
        (["-enable", "-enable=false"], False),
        (["-enable=false", "-enable"], True),
    ],
)
def test_a_switch_flag_accepts_an_explicit_true_or_false(words, expected):
    assert flags().parse(words).enable is expected


@pytest.mark.parametrize(
    ("typed", "read"), [("2d", "48h"), ("1d30m", "24h30m"), ("1dx", "1dx")]
)
def test_a_duration_may_begin_with_days(typed, read):
    assert flags().parse(["-deadline", typed]).deadline == read


def test_a_switch_flag_does_not_consume_the_next_argument():
    args = flags().parse(["-enable", "false"])

    assert args.enable
    assert args.arguments == ["false"]


@pytest.mark.parametrize(
    ("words", "expected"),
    [([], None), (["-keep"], True), (["-keep=1"], True), (["--keep=false"], False)],
)
def test_an_omitted_boolean_flag_is_none(words, expected):
    assert flags().parse([*words, "x"]).keep is expected


def test_a_boolean_flag_consumes_the_next_word_only_if_there_are_no_positionals():
    lone = Flags("agent", [boolean("keep", "keep it"), switch("enable", "enable")])

    assert lone.parse(["-keep", "false", "-enable"]).keep is False
    assert lone.parse(["-keep", "-enable"]).keep is True
    assert flags().parse(["-keep", "false"]).arguments == ["false"]


@pytest.mark.parametrize("value", ["", "-x", "--m", "a b", "a=b", "-", "\N{SNOWMAN}"])
def test_a_flag_value_may_be_empty_or_look_like_a_flag(value):
    assert flags().parse(["-m", value]).m == value
    assert flags().parse([f"--m={value}"]).m == value


def test_a_flag_that_is_given_twice_has_its_last_value():
    assert flags().parse(["-m", "a", "-m=b"]).m == "b"


def test_key_value_flags_accumulate_and_may_lack_a_value():
    args = flags().parse(["-meta", "a=1", "-meta=b=2=3", "--meta", "c"])

    assert args.meta == [("a", "1"), ("b", "2=3"), ("c", "")]
    assert flags().parse([]).meta == []


def test_words_after_a_double_dash_are_not_flags():
    assert flags().parse(["x", "--", "-enable", "--"]).arguments == [
        "x",
        "-enable",
        "--",
    ]


def test_a_single_dash_is_an_argument():
    assert flags().parse(["-"]).arguments == ["-"]


@pytest.mark.parametrize(
    ("words", "complaint"),
    [
        (["-zzz=x"], "flag provided but not defined: -zzz"),
        (["-enabl"], "flag provided but not defined: -enabl; did you mean -enable?"),
        (
            ["---enable"],
            "flag provided but not defined: --enable; did you mean -enable?",
        ),
        (["-m"], "flag needs an argument: -m"),
        (["-m", "--", "x"], "flag needs an argument: -m"),
        (["-enable=maybe"], 'invalid boolean value "maybe" for -enable'),
        (["-enable="], 'invalid boolean value "" for -enable'),
        (["-per-page", "x"], "argument -per-page: invalid int value: 'x'"),
    ],
)
def test_an_unknown_flag_or_a_bad_flag_value_is_named_in_the_error(words, complaint):
    with pytest.raises(UsageError) as caught:
        flags().parse(words)

    assert str(caught.value) == complaint


@pytest.mark.parametrize("word", ["-h", "--h", "-help", "--help"])
def test_h_and_help_work_with_one_or_two_dashes(word):
    with pytest.raises(HelpWantedError):
        flags().parse(["abc", word])


def test_help_has_usage_flags_and_an_example():
    text = flags().help()

    assert text.startswith("usage: nodestate node try [options] <node>\n\nTry flags.")
    assert "\n  -deadline <duration>  how long\n" in text
    assert text.endswith("example:\n  nodestate node try -m x")


def test_help_has_defaults_and_shared_flags_below_a_commands_own():
    shared = under("shared", Flag("address", "<url>", "whom to ask"))
    declared = Flags("try", [*shared, Flag("count", "<n>", "how many", 3, int)])

    assert (
        "options:\n  -count <n>      how many (default 3)\n\n"
        "shared:\n  -address <url>  whom to ask\n"
    ) in declared.help()


# What to do next, by what a server has said.


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (UnreachableError("no connection to http://h:1: refused"), texts.NO_ANSWER),
        (UnreachableError("TLS: certificate verify failed"), texts.NOT_TRUSTED),
        (UnreachableError("TLS: certificate is not valid for 'h'"), texts.OTHER_NAME),
        (UnreachableError("TLS: wrong version number"), texts.NO_TLS),
        (
            UnreachableError("GET http://h: Server disconnected"),
            f"{texts.MAYBE_TLS}; or {texts.OTHER_PORT}",
        ),
        (
            UnreachableError("GET https://h: Server disconnected"),
            texts.MAYBE_CLIENT_CERT,
        ),
        (ResponseError(503, "No cluster leader"), texts.NO_LEADER),
        (ResponseError(503, "too many writes are under way"), texts.TOO_BUSY),
        (ResponseError(503, NOT_CAUGHT_UP), ""),
        (ResponseError(503, "the audit log cannot be written"), ""),
        (ResponseError(403, "ACL token not found"), texts.BAD_TOKEN),
        (ResponseError(400, "ACL support disabled"), texts.NO_ACLS),
        (ResponseError(429, "too many watchers"), texts.TOO_BUSY),
        # These say by themselves what was wrong.
        (ResponseError(400, "missing name"), ""),
        (ConfigError("address 'x'"), ""),
        (None, ""),
    ],
)
def test_each_kind_of_request_error_gets_its_own_hint(error, expected):
    assert advice(error, "node drain") == expected


@pytest.mark.parametrize(
    "error", [OutcomeUnknownError("lost"), ResponseError(504, "", outcome="unknown")]
)
@pytest.mark.parametrize(
    ("command", "looking"),
    [("node drain", "node status"), ("job run", "job status"), ("x", "node status")],
)
def test_an_unknown_outcome_hints_at_the_matching_status_command(
    error, command, looking
):
    assert f"'nodestate {looking}'" in advice(error, command)


async def test_a_403_hint_names_the_missing_permission(scripted, run):
    headers = {"X-Nodestate-Need": "node:read"}
    scripted.on("/v1/nodes", Answer("Permission denied", 403, headers=headers))

    ran = await run("node status")

    assert ran.hint.startswith("this takes node:read; -token or NODESTATE_TOKEN")


def test_a_403_for_node_agent_hints_at_join_tokens():
    assert "-join" in advice(ResponseError(403, "Permission denied"), "node agent")


def test_a_name_given_in_place_of_a_uuid_hints_at_the_command_that_lists_ids():
    error = ResponseError(400, "alloc lookup failed: UUID must be 36 characters")

    assert "'nodestate alloc status' lists them" in advice(error, "alloc stop")


def test_a_403_without_the_needed_permission_gets_a_generic_hint():
    assert "does not allow this" in advice(ResponseError(403, "Permission denied"), "")


async def test_a_warning_of_the_server_is_shown(scripted, run):
    warning = {"X-Nodestate-Warning": 'parameter "job" has no effect here'}
    scripted.on("/v1/evaluations", Answer([], headers=warning))

    ran = await run("eval list -job web")

    assert (ran.code, ran.err) == (0, 'Warning: parameter "job" has no effect here\n')
