"""Tests `local log`, and the flags of `operator journal`, on data directories
that no server uses.
"""

import io
import json
from types import SimpleNamespace

import pytest

from nodestate.cli.terminal import Console, _width, printable
from nodestate.formats.secret import Secret
from nodestate.model import command as commands
from nodestate.model.acl import ACLToken
from nodestate.model.command import TokenWrite, UpsertTokens
from nodestate.model.node import DrainStrategy, NodeStatus
from nodestate.model.outcome import Origin
from nodestate.raft.entries import encode_barrier, encode_election, encode_formation
from nodestate.raft.messages import Formation
from nodestate.replication.inspection import DISCARDED
from nodestate.storage.applied import APPLIED_FILE
from nodestate.storage.identity import IDENTITY_FILE
from nodestate.storage.records import segment_name
from tests.build import key
from tests.cli.conftest import cells, run_command
from tests.replication.written_logs import (
    NOOP,
    START,
    Server,
    close_node,
    logged,
    purge,
    register,
    registrations,
    three_servers,
)

LOST = logged(4, 2, close_node(1))
KEPT = logged(4, 3, NOOP, purge(1))
LONG = START + registrations(4, 60)
SECRET = "5ec2e700-0000-4000-8000-000000000000"
TOKEN = ACLToken(accessor_id="accessor", name="one", type="management")
NEW_TOKEN = UpsertTokens(at_ns=0, tokens=(TokenWrite(TOKEN, Secret(SECRET)),))


@pytest.fixture
def run_log(tmp_path, monkeypatch):
    """Run `local log` on some servers. The cluster ends once `is_running` says so."""

    def run(servers, *flags, is_running=lambda: True, **options):
        files = [
            SimpleNamespace(name=name, data_dir=one.copy_to(tmp_path / name))
            for one in servers
            for name in [one.identity.server_id]
        ]
        cluster = SimpleNamespace(servers=files, keeper_pid=is_running)
        monkeypatch.setattr(
            "nodestate.cli.cluster.local.find_running", lambda *_: cluster
        )
        monkeypatch.setattr("nodestate.cli.cluster.local.loading", io.StringIO)
        monkeypatch.setattr("nodestate.cli.cluster.log_table.STEP_S", 0)
        return run_command(["local", "log", *flags], **options)

    return run


def lines_of(ran):
    return [json.loads(line) for line in ran.out.splitlines()]


async def healed():
    servers = await three_servers()
    await servers[0].store(LOST)
    for server in servers:
        await server.apply(KEPT)
    return servers


async def test_the_table_has_a_row_for_each_index_and_term(run_log):
    ran = run_log(await healed(), "-from=3")

    assert (ran.code, ran.err) == (0, "")
    assert ran.out.splitlines() == [
        "Index  Term  server1    server2    server3    Command                           Events",
        "3      2     applied    applied    applied    node.register machine-1           NodeRegistered",
        "4      2     replaced   -          -          node.eligibility machine-1 ineligible",
        "4      3     applied    applied    applied    noop",
        "5      3     applied    applied    applied    node.purge machine-1              NodePurged",
    ]


async def test_json_has_whole_commands_and_events(run_log):
    lost, noop, purged = lines_of(run_log(await healed(), "-from=4", "-json"))

    assert lost["Servers"] == {"server1": "replaced", "server2": "-", "server3": "-"}
    assert (lost["Command"]["eligibility"], lost["Events"]) == ("ineligible", [])
    assert lost["Subjects"] == purged["Subjects"] == ["machine-1"]
    assert noop == {
        "Index": 4,
        "Term": 3,
        "Command": {"type": "noop"},
        "Subjects": [],
        "Events": [],
        "Note": "",
        "Servers": {"server1": "applied", "server2": "applied", "server3": "applied"},
    }
    (event,) = purged["Events"]
    assert (event["type"], event["node"]["Name"]) == ("node.purged", "machine-1")


async def test_json_shows_entries_without_a_command_as_far_as_they_can_be_read(run_log):
    server = Server()
    await server.store(logged(1, 2, encode_election("server1", 0), b"\x09"))

    election, unknown = lines_of(run_log([server], "-json"))

    assert election["Command"]["Origin"]["ServerID"] == "server1"
    assert unknown["Command"] is None


async def test_the_newest_fifty_rows_are_shown(run_log):
    server = Server()
    await server.apply(LONG)

    ran = run_log([server], "-json")

    assert [line["Index"] for line in lines_of(ran)] == list(range(11, 61))
    assert ran.err == ""


async def with_a_lost_tail(count, last_lost, last_kept):
    """Return servers of which the first has stored entries from 4 on that the others lack."""
    servers = [Server(f"server{number}") for number in range(1, count + 1)]
    for server in servers:
        await server.apply(START)
    await servers[0].store(logged(4, 2, *[LOST[0].body] * (last_lost - 3)))
    for server in servers[1:]:
        await server.apply(logged(4, 3, *[NOOP] * (last_kept - 3)))
    return servers


def places_of(ran):
    return [(line["Index"], line["Term"]) for line in lines_of(ran)]


@pytest.mark.sweep
@pytest.mark.parametrize("is_healed", [False, True])
@pytest.mark.parametrize("count", [3, 5])
@pytest.mark.parametrize("last_lost", [200, 70, 3000])
async def test_a_long_uncommitted_tail_does_not_hide_the_newest_applied_entry(
    run_log, count, last_lost, is_healed
):
    servers = await with_a_lost_tail(count, last_lost, 40)
    if is_healed:
        await servers[0].apply(logged(4, 3, *[NOOP] * 37))

    table, as_json = run_log(servers), run_log(servers, "-json")

    left_out = f"({last_lost - 65} rows are left out here; -from 41 shows them)"
    places = places_of(as_json)
    assert len(places) == 50
    assert (places[24], places[-1]) == ((40, 3), (last_lost, 2))
    assert (as_json.code, as_json.err) == (0, left_out + "\n")
    assert (table.code, table.err, table.out.splitlines()[26]) == (0, "", left_out)


async def test_a_lagging_servers_uncommitted_entries_are_shown_though_its_peers_are_far_ahead(
    run_log,
):
    ran = run_log(await with_a_lost_tail(3, 5, 60), "-json")

    assert places_of(ran)[:4] == [(4, 2), (4, 3), (5, 2), (14, 3)]
    assert ran.err == "(9 rows are left out here; -from 5 shows them)\n"


async def test_each_leaders_newest_stored_entry_is_shown(run_log):
    servers = await with_a_lost_tail(3, 150, 10)
    await servers[1].store(logged(11, 3, *[NOOP] * 70))
    await servers[2].store(logged(11, 4, NOOP))

    ran = run_log(servers, "-json")

    assert {(10, 3), (11, 4), (80, 3), (150, 2)} < set(places_of(ran))
    assert len(lines_of(ran)) == 50
    assert "Warning" not in ran.err


@pytest.mark.parametrize("applied_index", [0, 35, 59])
async def test_a_short_tail_leaves_no_gap_in_the_newest_rows(run_log, applied_index):
    server = Server()
    await server.store(logged(1, 2, *[NOOP] * 60))
    if applied_index:
        server.mark(applied_index, 2)

    ran = run_log([server], "-json")

    assert (places_of(ran), ran.err) == ([(one, 2) for one in range(11, 61)], "")


ONE = {"at_ns": 0, "key": key(1), "seed": b"s"}
BOTH = {"at_ns": 0, "keys": (key(1), key(2))}
ASKED = {
    "node.eligibility machine-1 eligible": commands.SetEligibility(**ONE, eligibility="eligible"),
    "node.drain machine-1 start": commands.SetDrain(**ONE, strategy=DrainStrategy()),
    "node.drain machine-1 cancel": commands.SetDrain(**ONE, strategy=None),
    "node.hold machine-1": commands.SetHold(**ONE, owner="me"),
    "node.hold machine-1 drain": commands.SetHold(**ONE, owner="me", drain=DrainStrategy()),
    "node.status machine-1 down": commands.UpdateNodeStatus(**ONE, status=NodeStatus.DOWN, secret_sha256=b""),
    "node.report_external machine-1 +1 ready": commands.ReportExternalNodes(**BOTH),
    "node.report_external machine-1 +1 down": commands.ReportExternalNodes(**BOTH, is_down=True),
    "node.suspect machine-1 +1": commands.SuspectNodes(**BOTH, seed=b"s"),
    "node.suspect machine-1 heard": commands.SuspectNodes(at_ns=0, keys=(), heard=(key(1),), seed=b"s"),
    "noop server2": encode_election("server2", 1),
    "noop": encode_barrier(Origin("follower", "boot", 1)),
}  # fmt: skip


async def test_a_commands_arguments_appear_only_in_the_command_column(run_log):
    server = Server()
    await server.apply(START)
    await server.store(logged(4, 2, *ASKED.values()))

    table = cells(run_log([server], "-from=4").out)[1:]
    lines = lines_of(run_log([server], "-from=4", "-json"))

    assert [row.split("|")[3] for row in table] == list(ASKED)
    assert {one for line in lines for one in line["Subjects"]} == {
        "machine-1",
        "00000000",
    }
    assert {line["Note"] for line in lines} == {""}


@pytest.mark.parametrize("count", [1, 3, 5])
@pytest.mark.parametrize("name", ["simulated-00012", "n" * 200])
async def test_a_long_row_truncates_the_node_name_and_not_the_commands_argument(
    run_log, count, name
):
    servers = [Server(f"server{number}") for number in range(1, count + 1)]
    for server in servers:
        await server.apply(START + logged(4, 2, register(2, name=name), close_node(2)))

    _, line = run_log(servers, "-from=5").out.splitlines()

    assert f"node.eligibility {name[:14]}" in line
    assert f"{'…' if len(name) > 15 else name} ineligible  NodeEl" in line
    assert len(line) <= 120


async def test_a_batch_is_one_row_and_a_refusal_is_shown_in_brackets(run_log):
    server = Server()
    await server.apply(START + logged(4, 2, register(2, 3, 4), close_node(9)))

    assert cells(run_log([server], "-from=4").out)[1:] == [
        "4|2|applied|node.register machine-2 +2|3 NodeRegistered",
        "5|2|applied|node.eligibility 00000000 ineligible|(refused: node not found)",
    ]


@pytest.mark.parametrize("name", ["n" * 200, "機" * 80, "a\x1b[2J\nb\tc\x9b"])
async def test_any_node_name_is_printable_and_fits_120_columns_with_five_servers(
    run_log, name
):
    log = START + logged(4, 2, register(2, name=name))
    servers = [Server(f"server{number}") for number in range(1, 6)]
    for server in servers:
        await server.apply(log)

    _, line = run_log(servers, "-from=4").out.splitlines()
    (whole,) = run_log(servers, "-from=4", "-json").out.splitlines()

    assert line.isprintable()
    assert whole.isprintable()
    assert line.endswith("  NodeRegistered")
    assert _width(line) <= 120
    assert json.loads(whole)["Events"][0]["node"]["Name"] == name


async def test_secrets_are_redacted_in_commands_and_events(run_log, tmp_path):
    server = Server()
    await server.apply(START + logged(4, 2, NEW_TOKEN))

    for ran in (run_log([server], "-json"), run_journal(server, tmp_path, "-events")):
        assert lines_of(ran)[-1]["Events"][0]["secret"] == "(redacted)"
        assert SECRET not in ran.out


async def test_local_log_warns_that_the_first_entries_were_compacted(run_log):
    server = Server()
    await server.apply(LONG)
    await server.compact(LONG[:50])

    ran = run_log([server], "-from=0", "-json")

    last = lines_of(ran)[0]["Index"] - 1
    assert (ran.code, ran.err) == (
        0,
        f"Warning: no server has the entries 1 to {last} any more: they were compacted\n",
    )


async def test_a_missing_data_directory_is_not_reported_as_damage(run_log):
    servers = await three_servers()
    servers[0].copy_to = lambda path: path

    ran = run_log(servers, "-from=3")

    assert (ran.code, ran.err) == (0, "")
    assert cells(ran.out)[1].startswith("3|2|-|applied|applied|")


async def test_a_truncated_node_name_keeps_the_batch_count_after_it(run_log):
    server = Server()
    await server.apply(START + logged(4, 2, register(2, 3, name="n" * 200)))

    assert "n… +1  (1 of the batch" in run_log([server], "-from=4").out


async def test_a_damaged_journal_is_reported_and_fails_the_command(run_log):
    servers = await three_servers()
    servers[1].disk.flip_bit(segment_name(1), 800)

    ran = run_log(servers, "-json")

    assert (ran.code, len(lines_of(ran))) == (1, 3)
    assert ran.err.startswith("Error reading server2: journal-00000001.log, byte ")


async def test_following_prints_the_last_rows_and_ends_with_the_cluster(
    run_log, tmp_path
):
    server, later = Server(), Server()
    await server.apply(START)
    await later.apply(START)
    await later.store(LOST)
    looks = iter(range(5))

    def is_running():
        if next(looks) < 4:
            return True
        later.copy_to(tmp_path / "server1")
        return False

    ran = run_log([server], "-follow", "-from=3", is_running=is_running)

    assert (ran.code, ran.err) == (0, "")
    assert cells(ran.out)[2:] == ["4|2|stored|node.eligibility machine-1 ineligible"]


async def test_following_ends_quietly_at_ctrl_c(run_log):
    answers = [KeyboardInterrupt, True, True]

    def is_running():
        if answers.pop() is KeyboardInterrupt:
            raise KeyboardInterrupt
        return True

    ran = run_log(await three_servers(), "-follow", is_running=is_running)

    assert (ran.code, ran.err, answers) == (0, "", [])


def test_without_a_local_cluster_the_error_names_operator_journal():
    ran = run_command(["local", "log"])

    assert ran.code == 1
    assert "nodestate operator journal" in ran.err


@pytest.mark.parametrize("command", ["local log", "operator journal data"])
@pytest.mark.parametrize("typed", ["-1", "1.5", "", "last", "²"])
def test_the_from_flag_refuses_anything_but_a_log_index(command, typed):
    ran = run_command([*command.split(), f"-from={typed}"])

    assert ran.code == 2
    assert ran.err.startswith(f'-from takes an index of the log, not "{typed}"')


# `operator journal`


def run_journal(server, tmp_path, *flags):
    return run_command(
        ["operator", "journal", *flags, str(server.copy_to(tmp_path / "j"))]
    )


def events_of(ran):
    """Return each line's index, and the types of its events, or `None` without the key."""
    return [
        (line["Index"], line.get("Events") and [one["type"] for one in line["Events"]])
        for line in lines_of(ran)
    ]


async def test_only_applied_entries_have_events(tmp_path):
    server, *_ = await healed()
    await server.store(logged(6, 3, register(2)))

    ran = run_journal(server, tmp_path, "-events", "-from=3")

    assert (ran.code, ran.err) == (0, "")
    assert events_of(ran) == [
        (3, ["node.registered"]),
        (4, None),
        (4, []),
        (5, ["node.purged"]),
        (6, None),
    ]


async def test_entries_that_a_snapshot_has_discarded_have_no_events(tmp_path):
    server = Server()
    await server.apply(START)
    await server.store(LOST)
    await server.install(START + KEPT)
    await server.apply(logged(6, 3, close_node(1)))

    ran = run_journal(server, tmp_path, "-events", "-from=3")

    assert events_of(ran) == [(3, None), (4, None), (6, [])]
    assert [line["Note"] for line in lines_of(ran)] == [
        *[DISCARDED] * 2,
        "refused: node not found",
    ]
    assert "the entries 5 to 5 are missing: the server has installed" in ran.err
    assert "beginning at index 6" in run_journal(server, tmp_path, "-from=5").err


async def test_a_journal_that_conflicts_with_the_applied_mark_shows_no_events(tmp_path):
    server = Server()
    await server.store(START + LOST)
    server.mark(4, 3)

    ran = run_journal(server, tmp_path, "-events", "-from=4")

    assert (ran.code, events_of(ran)) == (0, [(4, None)])
    assert "does not lead to the last applied entry (index 4, term 3)" in ran.err
    assert "so no entry from index 1 on gets events" in ran.err
    assert "a copy of the directory without the file 'applied'" in ran.err


async def test_an_imported_clusters_formation_entry_is_shown_as_compacted_not_lost(
    run_log, tmp_path
):
    server = Server()
    formation = Formation("c", (("server1", "first"),))
    await server.store(logged(1, 1, encode_formation(formation)))
    await server.install(START)

    (row,) = lines_of(run_log([server], "-json"))
    (line,) = lines_of(run_journal(server, tmp_path, "-events"))

    assert (row["Servers"], row["Note"]) == ({"server1": "compacted"}, "")
    assert "Note" not in line


@pytest.mark.parametrize("name", [APPLIED_FILE, IDENTITY_FILE])
async def test_without_a_valid_applied_mark_all_stored_entries_are_replayed(
    tmp_path, name
):
    server, *_ = await healed()
    server.mark(3, 2)
    server.disk.remove_file(name)

    ran = run_journal(server, tmp_path, "-events", "-from=4")

    assert (ran.code, events_of(ran)) == (0, [(4, None), (4, []), (5, ["node.purged"])])
    assert "the last ones may not be committed" in ran.err


async def test_reading_from_a_compacted_index_starts_at_the_oldest_entry_with_a_warning(
    tmp_path,
):
    server = Server()
    await server.apply(LONG)
    await server.compact(LONG[:59])

    plain = run_journal(server, tmp_path)
    oldest = lines_of(plain)[0]["Index"]
    asked = run_journal(server, tmp_path, "-from=2")
    replayed = run_journal(server, tmp_path, "-events")

    assert (plain.err, asked.out) == ("", plain.out)
    assert run_journal(server, tmp_path, f"-from={oldest}") == plain
    assert asked.err == (
        f"Warning: beginning at index {oldest}: the entries before it were compacted\n"
    )
    assert events_of(replayed) == [(60, ["node.registered"])]
    assert replayed.err == (
        "Warning: beginning at index 60: the entries before it are too old to replay\n"
    )


async def test_an_identity_of_a_newer_release_is_an_error(tmp_path):
    server, *_ = await healed()
    newer = server.disk.read_file(IDENTITY_FILE).replace(b'"format":1', b'"format":2')
    server.disk.replace_file(IDENTITY_FILE, newer)

    ran = run_journal(server, tmp_path, "-events")

    assert (ran.code, ran.out) == (1, "")
    assert "written by a newer version" in ran.err


async def test_a_snapshot_of_a_newer_release_is_an_error(tmp_path):
    server = Server()
    await server.apply(LONG)
    await server.compact(LONG[:59])
    (name,) = (one for one in server.disk.names() if one.endswith(".snap"))
    server.disk.flip_bit(name, 9 * 8)  # the format's number

    ran = run_journal(server, tmp_path, "-events")

    assert (ran.code, ran.out) == (1, "")
    assert "written by a newer version" in ran.err


@pytest.mark.parametrize(
    ("text", "shown"),
    [("a\tb", "a\tb"), ("a\x1b", "a\\u001b"), ("é\ud800", "é\\ud800")],
)
def test_only_what_a_terminal_cannot_show_is_escaped(text, shown):
    assert printable(text) == shown


async def test_a_discarded_entry_has_no_note_unless_events_are_asked_for(tmp_path):
    server = Server()
    await server.store(START + LOST)
    await server.install(START + LOST + logged(5, 3, NOOP))

    lines = lines_of(run_journal(server, tmp_path))

    assert lines
    assert not any("Note" in line for line in lines)


async def test_buffered_rows_are_flushed_before_a_gap_warning(run_log, monkeypatch):
    behind, ahead, writes = Server("server1"), Server("server2"), []
    await behind.apply(START)
    await ahead.install(LONG)
    await ahead.apply(logged(61, 2, NOOP))
    monkeypatch.setattr("nodestate.cli.cluster.log_table.LINES_AT_ONCE", 2)
    for name in ("output", "error"):
        monkeypatch.setattr(Console, name, lambda _, text: writes.append(text))

    run_log([behind, ahead], "-from=1")

    starts = [[line.split()[0] for line in one.splitlines()] for one in writes]
    assert starts == [["Index"], ["1", "2"], ["3"], ["Warning:"], ["61"]]
