"""Every command of Nomad 1.6.3 works here, or says in a line why it is missing."""

import asyncio
import io
import json
import re
import subprocess
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

from cluster.bench.nomad import ENVIRONMENT, NOMAD
from nodestate.cli.cluster import requests
from nodestate.cli.main import all_commands, execute, find
from nodestate.cli.nomad_commands import ABSENT, ALIASES, SHORT_FORMS, why_absent
from nodestate.cli.session import Session
from nodestate.cli.terminal import Console
from tests.cli.conftest import (
    CountingIds,
    StoppedClock,
    cells,
    run_at,
    run_command,
    typed_in,
)
from tests.scripted_server import Answer, raw_server, scripted_server
from tests.server.api.conftest import NODE_ID
from tests.server.api.leading import running_site, service
from tests.server.rpc.box import play_in_box

LINES = Path(__file__).with_name("nomad_commands.txt").read_text().splitlines()
"""The commands that Nomad's help lists, and the flags of those that we have too.

`story` checks both against the binary. The word -GENERAL stands for `GENERAL`.
"""
GENERAL = (
    "-address -ca-cert -ca-path -client-cert -client-key -force-color -no-color -region "
    "-tls-server-name -tls-skip-verify -token"
)
FLAGS = {
    line.partition(" -")[0]: set(
        re.findall(r" (-\S+)", line.replace("-GENERAL", GENERAL))
    )
    for line in LINES
}
LISTED = [*FLAGS]
MANUAL = Path(__file__).parents[2] / "docs/reference/compatibility.md"
UNLISTED = (
    *("alloc-status", "check", "client-config", "debug", "eval-status", "fs", "init"),
    *("inspect", "logs", "node-drain", "node-status", "plan", "server-force-leave"),
    *("server-join", "server-members", "validate"),
)
"""Those that Nomad has as well, and leaves out of its help."""
NOMADS = (*LISTED, *UNLISTED)


def help_of(words):
    ran = subprocess.run(
        [NOMAD, *words, "-h"],
        env=ENVIRONMENT,
        capture_output=True,
        check=False,
        text=True,
    )
    return ran.stdout + ran.stderr


def commands_under(words):
    """Yield the commands that have no subcommands."""
    lists = re.findall(
        r"^\w* ?\w*commands:\n((?:    .*\n)+)", help_of(words), re.MULTILINE
    )
    if not lists:
        yield " ".join(words)
    for line in "".join(lists).splitlines():
        longer = [*words, line.split()[0]]
        # Starting the binary for each known command would take four times as long.
        name = " ".join(longer)
        yield from [name] if name in LISTED else commands_under(longer)


def flags_of(name):
    headings = re.findall(
        r"^(?: {1,4}|\t)-[a-zA-Z].*", help_of(name.split()), re.MULTILINE
    )
    return {x for one in headings for x in re.findall(r"(?:^\s+|, )-?(-[\w-]+)", one)}


def story(_directory):
    assert sorted(commands_under([])) == LISTED
    overview = help_of([])
    assert [name for name in UNLISTED if help_of([name]) == overview] == []
    for name in LISTED:
        assert FLAGS[name] == (flags_of(name) if find(name.split())[0] else set()), name


@pytest.mark.release
def test_the_list_of_nomads_commands_matches_the_real_binary(tmp_path):
    play_in_box(story, tmp_path)


@pytest.mark.slow
def test_each_nomad_command_exists_or_says_why_it_is_missing():
    nouns = {name.split()[0] for name in all_commands()}
    for name in NOMADS:
        words = name.split()
        if find(words)[0] is not None:
            assert not why_absent(words), name
            assert run_command([*words, "-h"]).out.startswith("usage: nodestate "), name
            continue
        for more in ([], ["-h"], ["-verbose", "x"]):
            ran = run_command([*words, *more])
            # Help behind one of our nouns has always exited with 0.
            code = 0 if more == ["-h"] and words[0] in nouns else 2
            assert (ran.code, ran.out) == (code, ""), name
            assert re.fullmatch("nodestate has no '.+': .{20,}\n", ran.err), name


def test_the_manual_names_exactly_the_flags_that_are_missing():
    section = MANUAL.read_text().partition("## Missing flags")[2].partition("\n## ")[0]
    rows = [line.split("|")[1:3] for line in section.splitlines() if line[:3] == "| `"]
    named = {
        name: re.findall("`(.+?)`", flags)
        for names, flags in rows
        for name in re.findall("`(.+?)`", names)
    }
    assert "`-force-color`" in section
    for name, theirs in FLAGS.items():
        command, _ = find(name.split())
        if command is None or name in SHORT_FORMS:
            continue
        ours = {f"-{one}" for one in command.parser().declared}
        assert "-force-color" not in ours
        listed = {"-force-color"} & theirs
        for pattern in named.pop(name, ()):
            matching = {one for one in theirs if fnmatchcase(one, pattern)}
            assert matching, f"Nomad has no {name} {pattern}"
            listed |= matching
        assert listed == theirs - ours, name
    assert named == {}


def test_aliases_and_hints_for_missing_commands_name_only_real_commands():
    for name, reason in ABSENT.items():
        assert any(f"{one} ".startswith(f"{name} ") for one in NOMADS), name
        for advised in re.findall("'nodestate (.*?)'", reason):
            assert find(advised.split())[0] is not None, advised
    for alias, meant in ALIASES.items():
        assert alias not in all_commands()
        assert find([*alias.split(), "x"]) == find([*meant.split(), "x"])
        assert find(meant.split())[0] is not None
    assert [meant.split()[1] for meant in SHORT_FORMS.values()] == [*SHORT_FORMS]


@pytest.fixture
async def site():
    async with running_site() as running:
        await running.deploy(service(scaling={"Max": 9, "Policy": {"cooldown": "1m"}}))
        yield running


async def typing(site, line, *words, typed=""):
    return await run_at(site.url, line, *words, typed=typed)


@pytest.mark.slow
async def test_top_level_status_prints_the_same_as_each_record_types_status_command(
    site,
):
    state = site.api.replica.state()
    ids = {
        "job": "web",
        "node": NODE_ID,
        "namespace": "default",
        "alloc": min(state.allocations),
        "eval": min(state.evaluations),
        "deployment": min(state.deployments),
    }
    for noun, id_ in ids.items():
        for flag, typed in (("", id_[:-1]), ("-json", id_)):
            ran = await typing(site, f"status {flag} {typed}")
            assert ran.code == 0, (noun, ran)
            assert ran == await typing(site, f"{noun} status {flag} {id_}")
    assert await typing(site, "status") == await typing(site, "job status")


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("typed", "matches", "said"),
    [
        ("web", {"jobs": ["web", "web2"]}, "Error querying job: "),
        ("ab", {"jobs": ["ab"], "allocs": ["abcd"]}, "Error querying job: "),
        ("abc", {"jobs": ["abc1"], "evals": ["abd0"]}, "Error querying job: "),
        ("ab", {"jobs": ["abc"], "nodes": ["abcd"]}, '"ab"\n  job abc\n  node abcd\n'),
        ("ab", {"jobs": None, "vars": ["abc"]}, 'Unable to resolve ID: "ab"'),
        (" ", {"jobs": ["web"]}, "Argument 1 is empty"),
    ],
)
async def test_status_prefers_a_whole_id_and_never_guesses(
    scripted, run, typed, matches, said
):
    scripted.on("/v1/search", Answer({"Matches": matches}))

    ran = await run("status", typed)

    assert (ran.code, said in ran.err) == (1, True), ran


@pytest.mark.slow
async def test_scaling_events_and_policies_are_shown(site):
    for count in (4, 5):
        await typing(site, f"job scale -detach -message busy web {count}")
        await site.round()
        await site.come_to_rest()
    (id_,) = site.api.replica.state().scaling_policies

    events = cells((await typing(site, "job scaling-events -verbose web")).out)
    listed = cells((await typing(site, "scaling policy list")).out)
    shown = cells((await typing(site, f"scaling policy info {id_[:3]}")).out)

    assert [row[:18] for row in events[1:]] == [
        "grp|5|4|false|busy",
        "grp|4|3|false|busy",
    ]
    assert listed[1:] == [
        f"{id_[:8]}|true|horizontal|Namespace:default,Job:web,Group:grp"
    ]
    assert {"Max = 9", '{"cooldown":"1m"}'} <= set(shown)
    assert (
        await typing(site, "scaling policy list -job no")
    ).out == "No policies found\n"
    assert (await typing(site, "scaling policy info", "")).code == 1


async def test_evaluations_are_deleted_by_a_filter_only_after_a_yes(scripted, run):
    scripted.on("/v1/evaluations", Answer({"Count": 2}))

    await run("eval delete -filter x", typed="n\n")
    assert (await run("eval delete -filter x abcd")).code == 1
    assert (await run("eval delete")).code == 1
    assert scripted.asked == []
    ran = await run("eval delete -filter x", typed="y\n")
    await run("eval delete abcd")

    assert ran.out.endswith("Deleted 2 evaluations\n")
    assert [
        (one["Filter"], one["EvalIDs"]) for one in scripted.bodies("/v1/evaluations")
    ] == [
        ("x", []),
        ("", ["abcd"]),
    ]


@pytest.mark.parametrize(
    ("flag", "where"),
    [
        ("", "all namespaces"),
        ("-namespace=*", "all namespaces"),
        ("-namespace=prod", 'namespace "prod"'),
    ],
)
async def test_eval_delete_says_where_a_filter_would_delete(scripted, run, flag, where):
    ran = await run(f"eval delete {flag} -filter x", typed="n\n")

    assert f"that match, in {where}" in ran.out + ran.err


async def test_eval_delete_keeps_a_server_that_ignores_the_namespace_within_it(
    scripted, run
):
    scripted.on("/v1/evaluations", Answer({"Count": 2}))

    await run("eval delete -yes -namespace staging -filter x")

    (sent,) = scripted.bodies("/v1/evaluations")
    assert sent["Filter"] == "(x) and Namespace == `staging`"


async def test_agent_info_operator_metrics_and_namespace_inspect_print_server_data(
    site,
):
    assert "\nraft\n  " in (await typing(site, "agent-info")).out
    assert "Gauges" in json.loads((await typing(site, "operator metrics -pretty")).out)
    assert "# TYPE" in (await typing(site, "operator metrics -format prometheus")).out
    inspected = await typing(site, "namespace inspect default")
    assert json.loads(inspected.out)["Name"] == "default"


def test_top_level_aliases_have_shell_completion():
    assert run_command(["__complete", "ru"]).out.startswith("run\tSubmit or update")
    assert run_command(["__complete", "logs", "-stde"]).out.startswith("-stderr\t")


def with_bytes(line, *words, typed="", **environment):
    """Run a command that writes bytes; return its exit code, output and errors."""
    out, err = typed_in(""), io.StringIO()
    session = Session(
        console=Console(out, err, typed_in(typed)),
        environment=environment,
        clock=StoppedClock(),
        ids=CountingIds(),
    )
    return (
        execute([*line.split(), *words], session),
        out.buffer.getvalue(),
        err.getvalue(),
    )


@pytest.mark.parametrize(
    ("flags", "typed", "method", "body"),
    [
        ("", "", "GET", None),
        ("", '{"a": 1}', "POST", {"a": 1}),
        ("-X PUT", '{"a": 1}', "PUT", {"a": 1}),
        ("-X GET", '{"a": 1}', "GET", None),
        ("-X DELETE", "", "DELETE", None),
    ],
)
async def test_operator_api_passes_on_method_query_headers_and_body(
    scripted, flags, typed, method, body
):
    scripted.on("/v1/job/a b", Answer(b"\xff answer"))

    ran = await asyncio.to_thread(
        with_bytes,
        f"operator api {flags} -filter x -H X-Mine:1 -namespace dev",
        "/v1/job/a b?stale&meta=%26",
        typed=typed,
        NOMAD_ADDR=scripted.address,
        NOMAD_TOKEN="secret",
    )

    (asked,) = scripted.asked
    assert (ran, asked.method, asked.body) == ((0, b"\xff answer", ""), method, body)
    assert asked.query == {"stale": "", "meta": "&", "filter": "x", "namespace": "dev"}
    assert (asked.headers["X-Nomad-Token"], asked.headers["X-Mine"]) == ("secret", "1")


@pytest.mark.parametrize(
    ("line", "code", "count"),
    [
        ("/v1/none", 1, 1),
        ("-X PUT /v1/slow", 3, 1),
        ("v1/x", 1, 0),
        ("-H x /v1/x", 1, 0),
        ("-namespace staging /v1/x?namespace=prod", 1, 0),
        ("-region a /v1/x?region=b", 1, 0),
        ("-filter a /v1/x?filter=b", 1, 0),
        ("-filter a /v1/none?filter=a", 1, 1),
    ],
)
async def test_operator_api_exits_non_zero_on_http_errors_and_invalid_arguments(
    scripted, run, line, code, count
):
    scripted.on("/v1/slow", Answer("", 504, headers={"X-Nodestate-Outcome": "unknown"}))

    ran = await run(f"operator api {line}")

    assert (ran.code, ran.out, len(scripted.asked)) == (code, "", count)


async def test_operator_api_takes_the_token_to_no_other_server(scripted, run):
    async with scripted_server() as other:
        elsewhere = f"{other.address}/v1/x"
        scripted.on("/v1/x", Answer("moved", 307, headers={"Location": elsewhere}))
        for request in ("/v1/x", elsewhere, elsewhere[5:], f"@{elsewhere[7:]}"):
            for method in ("GET", "PUT", "POST"):
                ran = await run(f"operator api -token s3cret -X {method} {request}")
                assert (ran.code, "s3cret" in repr(ran)) == (1, False)

    assert other.asked == []


@pytest.mark.parametrize("method", ["PUT", "DELETE", "POST"])
async def test_operator_api_sends_a_write_once_if_the_connection_breaks(run, method):
    heads = []

    async def hang_up(reader, writer):
        heads.append(await reader.readuntil(b"\r\n\r\n"))

    async with raw_server(hang_up) as address:
        ran = await run(f"operator api -address {address} -X {method} /v1/x")

    assert (ran.code, len(heads)) == (3, 1)


async def test_operator_api_refuses_an_oversized_body_without_sending_it(
    scripted, run, monkeypatch
):
    monkeypatch.setattr(requests, "BODY_BYTES_MAX", 3)

    ran = await run("operator api -X PUT /v1/var/x", typed="12345")

    assert (ran.code, scripted.asked) == (1, [])


async def test_agent_info_pads_no_key_so_that_scripts_find_the_leader(site):
    assert "\n  leader = true\n" in (await typing(site, "agent-info")).out
