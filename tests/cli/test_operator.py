"""Tests the commands `operator`, `server members`, `system` and `monitor`."""

import base64
import json
from contextlib import closing, contextmanager

import msgspec
import pytest

from nodestate.raft.entries import NOOP_BODY
from nodestate.storage.disk import LOCK_NAME, SystemDisk
from nodestate.storage.records import segment_name
from nodestate.testing.simulated.disk import MemoryDisk
from tests.cli.conftest import NO_SERVER, Ran, cells, run_at, run_command
from tests.replication.journals import entries, written
from tests.scripted_server import Answer

# `operator raft`.

CONFIGURATION = "/v1/operator/raft/configuration"
PEER = "/v1/operator/raft/peer"
TRANSFER = "/v1/operator/raft/transfer-leadership"


def server(number, *, leader=False, voter=True):
    return {
        "ID": f"server{number}",
        "Node": f"server{number}.global",
        "Address": f"10.0.0.{number}:4647",
        "Leader": leader,
        "Voter": voter,
        "RaftProtocol": "3",
    }


@pytest.fixture
def served(scripted):
    servers = [server(1, leader=True), server(2), server(3, voter=False)]
    scripted.on(CONFIGURATION, Answer({"Index": 9, "Servers": servers}))
    return scripted


async def test_the_peers_are_listed_as_nomad_lists_them(served, run):
    ran = await run("operator raft list-peers")

    assert ran.out == (
        "Node            ID       Address        State     Voter  RaftProtocol\n"
        "server1.global  server1  10.0.0.1:4647  leader    true   3\n"
        "server2.global  server2  10.0.0.2:4647  follower  true   3\n"
        "server3.global  server3  10.0.0.3:4647  follower  false  3\n"
    )
    assert (ran.code, ran.err) == (0, "")
    assert served.queries(CONFIGURATION) == [{}]


async def test_list_peers_takes_the_stale_and_json_flags(served, run):
    ran = await run("operator raft list-peers -stale -json")

    assert msgspec.json.decode(ran.out)["Servers"][0] == server(1, leader=True)
    assert served.queries(CONFIGURATION) == [{"stale": "true"}]


@pytest.mark.parametrize(
    ("flag", "value", "parameter", "words"),
    [
        ("-peer-id", "server3", "id", 'Removed peer with id "server3"\n'),
        (
            "-peer-address",
            "10.0.0.3:4647",
            "address",
            'Removed peer with address "10.0.0.3:4647"\n',
        ),
    ],
)
async def test_a_peer_is_removed(served, run, flag, value, parameter, words):
    served.on(PEER, Answer(""))

    ran = await run("operator raft remove-peer", flag, value)

    assert (ran.code, ran.out, ran.err) == (0, words, "")
    (asked,) = served.asked
    assert (asked.method, asked.query) == ("DELETE", {parameter: value})


async def test_a_peer_is_added(served, run):
    served.on(PEER, Answer({"Index": 12}))
    flags = ["-peer-id", "server4", "-peer-address", "h:1", "-peer-http", "h:2"]

    ran = await run("operator raft add-peer", *flags)

    assert ran.code == 0
    assert ran.out == 'Added peer with id "server4": it votes once it has caught up\n'
    (asked,) = served.asked
    assert asked.method == "POST"
    assert asked.query == {"id": "server4", "address": "h:1", "http": "h:2"}


@pytest.mark.parametrize("word", ["transfer-leadership", "transfer"])
@pytest.mark.parametrize(
    ("flags", "sent"),
    [
        ([], {}),
        (["-peer-id", "server2"], {"id": "server2"}),
        (["-peer-address", "10.0.0.2:4647"], {"address": "10.0.0.2:4647"}),
    ],
)
async def test_leadership_is_transferred(served, run, word, flags, sent):
    from_ = {"ID": "server1", "Address": "10.0.0.1:4647"}
    to = {"ID": "server2", "Address": "10.0.0.2:4647"}
    answer = {"From": from_, "To": to, "Noop": False, "Err": None}
    served.on(TRANSFER, Answer(answer))

    ran = await run("operator raft", word, *flags)

    assert ran.code == 0
    assert ran.out == 'Leadership transferred to "server2" (10.0.0.2:4647)\n'
    (asked,) = served.asked
    assert (asked.method, asked.query) == ("POST", sent)


async def test_transferring_leadership_to_the_leader_is_a_no_op(served, run):
    leader = {"ID": "server1", "Address": "10.0.0.1:4647"}
    served.on(TRANSFER, Answer({"From": leader, "To": leader, "Noop": True}))

    ran = await run("operator raft transfer -peer-id server1")

    assert ran.code == 0
    assert ran.out == 'Server "server1" (10.0.0.1:4647) leads already\n'


# `operator autopilot`.

AUTOPILOT = "/v1/operator/autopilot/configuration"
HEALTH = "/v1/operator/autopilot/health"
AUTOPILOT_SETTINGS = {
    "CleanupDeadServers": True,
    "LastContactThreshold": "1s",
    "MaxTrailingLogs": 250,
    "MinQuorum": 0,
    "ServerStabilizationTime": "0s",
    "EnableRedundancyZones": False,
    "DisableUpgradeMigration": False,
    "EnableCustomUpgrades": False,
    "CreateIndex": 1,
    "ModifyIndex": 7,
}


def server_health(number, *, healthy=True):
    return {
        "ID": f"server{number}",
        "Address": f"10.0.0.{number}:4647",
        "SerfStatus": "alive",
        "LastContact": "20ms",
        "LastTerm": 3,
        "LastIndex": 99,
        "Healthy": healthy,
        "Voter": True,
        "StableSince": "2023-11-14T22:13:20Z",
    }


async def test_autopilot_settings_are_shown(scripted, run):
    scripted.on(AUTOPILOT, Answer(AUTOPILOT_SETTINGS))

    ran = await run("operator autopilot get-config")

    assert (ran.code, ran.err) == (0, "")
    assert ran.out == (
        "CleanupDeadServers      = true\n"
        "LastContactThreshold    = 1s\n"
        "MaxTrailingLogs         = 250\n"
        "ServerStabilizationTime = 0s\n"
        "ModifyIndex             = 7\n"
    )


async def test_autopilot_set_config_changes_only_the_flagged_fields(scripted, run):
    scripted.on(AUTOPILOT, Answer(AUTOPILOT_SETTINGS), Answer(True))

    ran = await run(
        "operator autopilot set-config",
        *("-cleanup-dead-servers=false", "-max-trailing-logs", "9"),
    )

    assert (ran.code, ran.out, ran.err) == (0, "Configuration updated!\n", "")
    asked = scripted.asked[-1]
    assert (asked.method, asked.query) == ("PUT", {"cas": "7"})
    changed = {"CleanupDeadServers": False, "MaxTrailingLogs": 9}
    assert asked.body == AUTOPILOT_SETTINGS | changed


async def test_autopilot_set_config_fails_on_a_cas_conflict(scripted, run):
    scripted.on(AUTOPILOT, Answer(AUTOPILOT_SETTINGS), Answer(False))

    ran = await run("operator autopilot set-config -cleanup-dead-servers")

    assert (ran.code, ran.out) == (1, "")
    assert ran.err.startswith("Configuration could not be atomically updated")


@pytest.mark.parametrize(
    ("healthy", "status", "code"), [(True, 200, 0), (False, 429, 1)]
)
async def test_autopilot_health_lists_the_servers_and_fails_if_unhealthy(
    scripted, run, healthy, status, code
):
    shown = {
        "Healthy": healthy,
        "FailureTolerance": 0,
        "Leader": "server1",
        "Voters": ["server1", "server2"],
        "Servers": [server_health(1), server_health(2, healthy=healthy)],
    }
    scripted.on(HEALTH, Answer(shown, status=status))

    ran = await run("operator autopilot health")

    word = "true" if healthy else "false"
    assert (ran.code, ran.err) == (code, "")
    assert ran.out.startswith(f"Healthy          = {word}\nFailureTolerance = 0\n")
    assert ran.out.splitlines()[-1].split() == [
        *("server2", "10.0.0.2:4647", "alive", "20ms", "3", "99", "true", word),
        "2023-11-14T22:13:20Z",
    ]


# `operator scheduler`.

SCHEDULER = "/v1/operator/scheduler/configuration"
SCHEDULER_SETTINGS = {
    "SchedulerAlgorithm": "binpack",
    "MemoryOversubscriptionEnabled": False,
    "RejectJobRegistration": True,
    "PauseEvalBroker": False,
    "PreemptionConfig": {"SystemSchedulerEnabled": False},
    "CreateIndex": 1,
    "ModifyIndex": 7,
}
SHOWN = Answer({"SchedulerConfig": SCHEDULER_SETTINGS, "Index": 7})


async def test_scheduler_settings_are_shown(scripted, run):
    scripted.on(SCHEDULER, SHOWN)

    ran = await run("operator scheduler get-config")
    as_json = await run("operator scheduler get-config -json")

    assert (ran.code, ran.err) == (0, "")
    assert ran.out == (
        "Scheduler Algorithm     = binpack\n"
        "Memory Oversubscription = false\n"
        "Reject Job Registration = true\n"
        "Pause Eval Broker       = false\n"
        "Modify Index            = 7\n"
    )
    assert msgspec.json.decode(as_json.out) == SCHEDULER_SETTINGS


@pytest.mark.parametrize(
    ("flags", "cas"), [([], "7"), (["-check-index", "5"], "5")], ids=["", "check-index"]
)
async def test_scheduler_set_config_changes_only_the_flagged_fields(
    scripted, run, flags, cas
):
    scripted.on(SCHEDULER, SHOWN, Answer({"Updated": True, "Index": 8}))

    ran = await run(
        "operator scheduler set-config -scheduler-algorithm spread",
        *("-reject-job-registration=false", "-memory-oversubscription", *flags),
    )

    assert (ran.code, ran.out, ran.err) == (0, "Configuration updated!\n", "")
    asked = scripted.asked[-1]
    assert (asked.method, asked.query) == ("PUT", {"cas": cas})
    changed = {"SchedulerAlgorithm": "spread", "RejectJobRegistration": False}
    changed["MemoryOversubscriptionEnabled"] = True
    assert asked.body == SCHEDULER_SETTINGS | changed


async def test_scheduler_set_config_fails_on_a_cas_conflict(scripted, run):
    scripted.on(SCHEDULER, SHOWN, Answer({"Updated": False, "Index": 8}))

    ran = await run("operator scheduler set-config -pause-eval-broker")

    assert (ran.code, ran.out) == (1, "")
    assert ran.err.startswith("Configuration could not be atomically updated")


# `operator journal`.

FIRST = segment_name(1)


@pytest.fixture
async def directory(tmp_path):
    """A server's, which was stopped after three entries."""
    made = MemoryDisk()
    await written(made, entries(1, 3, body=NOOP_BODY))
    (tmp_path / "data").mkdir()
    for name in (*made.names(), LOCK_NAME):
        (tmp_path / "data" / name).write_bytes(made.read_file(name) or b"")
    return tmp_path / "data"


def run_journal(*arguments):
    return run_command(["operator", "journal", *arguments])


@contextmanager
def unchanged(directory):
    def contents():
        return {file.name: file.read_bytes() for file in directory.iterdir()}

    before = contents()
    yield
    assert contents() == before


async def test_operator_journal_prints_one_json_line_per_entry(directory):
    with unchanged(directory):
        ran = run_journal(str(directory))

    assert (ran.code, ran.err) == (0, "")
    shown = [json.loads(line) for line in ran.out.splitlines()]
    assert [line["Index"] for line in shown] == [1, 2, 3]
    assert shown[0] == {
        "Index": 1,
        "Term": 1,
        "Position": 1,
        "Kind": "noop",
        "BodyBytes": 1,
    }


async def test_operator_journal_prints_damage_last_and_exits_with_1(directory):
    path = directory / FIRST
    data = bytearray(path.read_bytes())
    data[70] ^= 1
    path.write_bytes(data)

    with unchanged(directory):
        ran = run_journal(str(directory))

    assert ran.code == 1
    last = json.loads(ran.out.splitlines()[-1])
    assert (last["File"], last["WasDurable"]) == (FIRST, True)
    assert ran.err.startswith(f"{FIRST}, byte {last['Offset']}: {last['Reason']}; ")


async def test_operator_journal_prints_a_torn_tail_last_and_exits_with_0(directory):
    path = directory / FIRST
    data = path.read_bytes()
    mark = data.rindex(b"\xf1nsR")
    path.write_bytes(data[: mark + 9].ljust(len(data), b"\0"))

    ran = run_journal(str(directory))

    assert (ran.code, ran.err) == (0, "")
    last = json.loads(ran.out.splitlines()[-1])
    assert last == {
        "File": FIRST,
        "Offset": mark,
        "Reason": last["Reason"],
        "WasDurable": False,
    }


async def test_a_running_servers_journal_is_read(directory):
    stopped = run_journal(str(directory))

    with closing(SystemDisk(directory)) as disk:
        disk.lock()
        assert run_journal(str(directory)) == stopped


async def test_a_directory_without_a_journal_is_an_error(tmp_path):
    ran = run_journal(str(tmp_path))

    assert ran.code == 1
    assert ran.err == f"Error reading {tmp_path}: there is no journal\n"
    assert list(tmp_path.iterdir()) == []


async def test_a_directory_that_is_not_there_is_an_error(tmp_path):
    ran = run_journal(str(tmp_path / "none"))

    assert ran.code == 1
    assert "Not a directory" in ran.err
    assert list(tmp_path.iterdir()) == []


async def test_operator_journal_releases_the_data_directorys_lock(directory):
    run_journal(str(directory))

    with closing(SystemDisk(directory)) as disk:
        disk.lock()


# `server members`.


def member(number, **fields):
    return {
        "Name": f"server{number}.global",
        "Addr": "127.0.0.1",
        "Port": 4648,
        "Status": "alive",
        "Tags": {
            "region": "global",
            "dc": "dc1",
            "build": "0.1.0",
            "raft_vsn": "3",
            "port": f"{number}647",
        },
        "ProtocolCur": 2,
        **fields,
    }


@pytest.fixture
def with_members(scripted):
    members = [member(2), member(1)]
    scripted.on("/v1/agent/members", Answer({"Members": members}))
    scripted.on("/v1/status/leader", Answer('"127.0.0.1:2647"'))
    return scripted


async def test_members_are_listed_by_name(with_members, run):
    ran = await run("server members")

    assert ran.out == (
        "Name            Address    Port  Status  Leader  Raft Version  Build  "
        "Datacenter  Region\n"
        "server1.global  127.0.0.1  4648  alive   false   3             0.1.0  "
        "dc1         global\n"
        "server2.global  127.0.0.1  4648  alive   true    3             0.1.0  "
        "dc1         global\n"
    )
    assert (ran.code, ran.err) == (0, "")
    assert with_members.queries("/v1/status/leader") == [{"region": "global"}]


@pytest.mark.parametrize("flag", ["-verbose", "-detailed"])
async def test_verbose_server_members_shows_all_tags(with_members, run, flag):
    ran = await run("server members", flag)

    header, first, *_ = ran.out.splitlines()
    assert cells(header) == [
        "Name|Address|Port|Status|Leader|Protocol|Raft Version|Build|Datacenter|Region|Tags"
    ]
    assert first.endswith("build=0.1.0,dc=dc1,port=1647,raft_vsn=3,region=global")


async def test_server_members_json_marks_the_leader(with_members, run):
    ran = await run("server members -json")

    shown = msgspec.json.decode(ran.out)
    assert [each["Tags"]["Leader"] for each in shown] == ["false", "true"]


async def test_a_leader_with_an_ipv6_address_is_found(with_members, run):
    with_members.on("/v1/agent/members", Answer({"Members": [member(1, Addr="::1")]}))
    with_members.on("/v1/status/leader", Answer('"[::1]:1647"'))

    ran = await run("server members")

    assert "  true  " in ran.out


async def test_server_members_without_a_leader_prints_the_table_and_an_error(
    with_members, run
):
    with_members.on("/v1/status/leader", Answer("No cluster leader", 503))

    ran = await run("server members")

    assert ran.code == 1
    assert ran.out.count("  false  ") == 2
    assert ran.err == (
        'Error determining leaders: Region "global": '
        "Unexpected response code: 503 (No cluster leader)\n"
    )


async def test_an_unreachable_server_does_not_hide_that_the_cluster_has_no_leader(
    with_members,
):
    with_members.on("/v1/status/leader", Answer("No cluster leader", 503))

    ran = await run_at(f"{with_members.address},{NO_SERVER}", "server members")

    assert ran.err.splitlines()[0] == (
        'Error determining leaders: Region "global": '
        "Unexpected response code: 503 (No cluster leader)"
    )


async def test_server_members_asks_for_no_leader_in_the_region_of_a_server_that_left(
    with_members, run
):
    gone = member(3, Status="left", Tags={"region": "elsewhere", "port": "1"})
    with_members.on("/v1/agent/members", Answer({"Members": [member(2), gone]}))

    await run("server members")

    assert with_members.queries("/v1/status/leader") == [{"region": "global"}]


async def test_server_members_says_when_the_agent_knows_no_members(with_members, run):
    with_members.on("/v1/agent/members", Answer({"Members": None}))

    ran = await run("server members")

    assert (ran.code, ran.out) == (0, "Agent doesn't know about server members\n")


# `system gc`, `system reconcile summaries`.


@pytest.mark.parametrize("line", ["system gc", "system reconcile summaries"])
async def test_system_commands_succeed_in_silence(scripted, run, line):
    scripted.on(f"/v1/{line.replace(' ', '/')}", Answer(""))

    assert await run(line) == Ran(0, "", "")
    assert [asked.method for asked in scripted.asked] == ["PUT"]


# `monitor`.

MONITOR = "/v1/agent/monitor"


def frame(data):
    shown = {"Offset": 0, "Data": base64.b64encode(data).decode(), "FileEvent": "log"}
    return json.dumps(shown).encode() + b"\n"


async def test_monitor_reassembles_log_lines_split_across_frames(scripted, run):
    text = "first ä\nsecond\n".encode()
    scripted.on(MONITOR, Answer(b"{}\n" + frame(text[:7]) + b"{}\n" + frame(text[7:])))

    ran = await run("monitor -log-level warn -json -server-id leader")

    assert (ran.code, ran.out, ran.err) == (0, "first ä\nsecond\n", "")
    assert scripted.queries(MONITOR) == [
        {"log_level": "warn", "log_json": "true", "server_id": "leader"}
    ]
