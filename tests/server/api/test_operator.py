"""Tests `/v1/operator` and `/v1/system`: members, snapshots, settings and garbage collection."""

import asyncio
import contextlib
import json

import pytest

from nodestate.errors import (
    NoLeaderError,
    OutcomeUnknownError,
    RequestError,
    SnapshotError,
)
from nodestate.model.encoding import MSGPACK
from nodestate.model.outcome import CollectNow, NotAnswered
from nodestate.server.api import replies
from nodestate.server.api.endpoints import operator
from nodestate.server.api.endpoints.jobs.writes import REGISTRATION_DISABLED
from nodestate.server.api.endpoints.operator import read_cas
from tests.server.api.conftest import request_bytes
from tests.server.api.guarding import told
from tests.server.api.restoring import digest_of
from tests.server.api.working import submit

CONFIGURATION = "/v1/operator/raft/configuration"
PEER = "/v1/operator/raft/peer"
TRANSFER = "/v1/operator/raft/transfer-leadership"
SNAPSHOT = "/v1/operator/snapshot"
ADDED = f"{PEER}?id=server4&address=10.0.0.4:4647&http=10.0.0.4:4646"


def ids(api):
    return [server.server_id for server in api.leadership.addresses]


async def delete(api, query):
    return await api.ask("DELETE", f"{PEER}?{query}")


# Members


async def test_the_configuration_lists_the_members_as_nomad_does(three):
    three.admin.learners.add("server3")
    three.admin.index = 7

    answer = await three.get(CONFIGURATION)

    first, *others = answer.json["Servers"]
    assert (answer.json["Index"], answer.nomad_headers()) == (7, set())
    assert first == {
        "Address": "10.0.0.1:4647",
        "ID": "server1",
        "Leader": True,
        "Node": "server1.global",
        "RaftProtocol": "3",
        "Voter": True,
    }
    assert [
        (one["ID"], one["Address"], one["Leader"], one["Voter"]) for one in others
    ] == [
        ("server2", "10.0.0.2:4647", False, True),
        ("server3", "[::1]:5647", False, False),
    ]


async def test_without_a_leader_the_raft_configuration_needs_stale(three):
    three.leadership.lose(None)

    refused, stale = (
        await three.get(CONFIGURATION),
        await three.get(f"{CONFIGURATION}?stale"),
    )

    assert told(refused) == (503, "No cluster leader")
    assert [server["Leader"] for server in stale.json["Servers"]] == [False] * 3


@pytest.mark.parametrize("query", ["id=server2", "address=10.0.0.2:4647"])
async def test_a_peer_is_removed_by_id_or_address(three, query):
    answer = await delete(three, query)

    assert (answer.status, answer.body) == (200, b"")
    assert "content-type" not in answer.headers
    assert answer.nomad_headers() == set()
    assert ids(three) == ["server1", "server3"]


@pytest.mark.parametrize(
    ("query", "status", "text"),
    [
        ("", 400, operator.NO_PEER_NAMED),
        ("id=", 400, operator.NO_PEER_NAMED),
        ("id=server2&address=10.0.0.2:4647", 400, operator.TWO_PEERS_NAMED),
        ("id=x", 404, 'id "x" was not found in the Raft configuration'),
        ("address=x:1", 404, 'address "x:1" was not found in the Raft configuration'),
        ("id=10.0.0.2:4647", 404, None),
        ("id=server2&region=elsewhere", 400, "No path to region"),
    ],
)
async def test_removing_a_peer_needs_exactly_one_valid_id_or_address(
    three, query, status, text
):
    answer = await delete(three, query)

    assert answer.status == status
    assert text is None or answer.text == text
    assert answer.outcome == "none"
    assert len(ids(three)) == 3


async def test_a_lagging_server_catches_up_before_removing_a_newly_added_peer(three):
    """A server that lags behind waits until it has what the leader had."""
    three.leadership.lose("server2")
    three.replica.read_gate.clear()
    removing = asyncio.create_task(delete(three, "id=server4"))
    await three.until(lambda: len(three.replica.linearizable_deadlines_s) == 1)

    gate = three.replica.let_later_reads_pass()
    await three.put(ADDED)
    gate.set()

    assert (await removing).status == 200
    assert ids(three) == ["server1", "server2", "server3"]


@pytest.mark.parametrize("method", ["PUT", "POST"])
async def test_a_peer_is_added_without_a_vote(three, method):
    three.admin.index = 7
    answer = await three.ask(method, ADDED)

    assert (answer.status, answer.json) == (200, {"Index": 8})
    added = (await three.get(CONFIGURATION)).json["Servers"][3]
    assert (added["ID"], added["Address"]) == ("server4", "10.0.0.4:4647")
    assert not added["Voter"]
    assert three.leadership.addresses[3].http_address == "10.0.0.4:4646"


@pytest.mark.parametrize(
    ("query", "part"),
    [
        ("", "Must specify ?id"),
        ("id=a&address=h:1", "no http"),
        ("id=a&http=h:1", "no address"),
        ("address=h:1&http=h:2", "no id"),
        ("id=a/b&address=h:1&http=h:2", 'id "a/b": must be 1 to 63 letters'),
        ("id=a&address=h&http=h:2", 'address "h": must be host:port'),
        ("id=a&address=h:1&http=::1:2", 'http "::1:2": must be host:port'),
        ("id=a&address=h:1&http=%ff:2", "must be host:port"),
        ("id=a&address=h%0a:1&http=h:2", "must be host:port"),
        ("id=a&address=h:0&http=h:2", 'address "h:0": port 0 cannot be reached'),
        ("id=a&address=h:65536&http=h:2", 'address "h:65536": the port must be'),
    ],
)
async def test_an_added_peer_needs_a_name_and_two_addresses(three, query, part):
    answer = await three.put(f"{PEER}?{query}")

    assert answer.status == 400
    assert part in answer.text
    assert len(ids(three)) == 3


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (RequestError("one at a time"), (400, "one at a time", "none")),
        (OutcomeUnknownError("x"), (504, operator.CHANGE_UNKNOWN, "unknown")),
    ],
)
@pytest.mark.parametrize(
    ("method", "path"),
    [("DELETE", f"{PEER}?id=server2"), ("PUT", ADDED), ("PUT", TRANSFER)],
)
async def test_a_failed_membership_or_leadership_change_reports_its_outcome(
    three, method, path, error, expected
):
    three.admin.errors.append(error)

    answer = await three.ask(method, path)

    outcome = answer.outcome
    assert (answer.status, answer.text, outcome) == expected


@pytest.mark.parametrize(
    ("method", "path"),
    [("DELETE", f"{PEER}?id=server2"), ("PUT", ADDED), ("PUT", TRANSFER)],
)
async def test_a_membership_or_leadership_change_is_retried_after_a_no_leader_error(
    three, method, path
):
    """A new leader takes a moment until it may change the members."""
    three.admin.errors += [NoLeaderError("x"), NoLeaderError("x")]
    assert (await three.within(1, three.ask(method, path))).status == 200


async def test_a_membership_change_without_a_leader_is_503_by_its_deadline(three):
    three.admin.errors += [NoLeaderError("x")] * 1000
    asking = asyncio.create_task(delete(three, "id=server2"))
    await three.until(lambda: three.clock.timer_count() > 0)
    await three.pass_time(asking, 3.9)
    assert not asking.done()
    await three.pass_time(asking, 0.2)

    answer = await asking
    assert told(answer) == (503, "No cluster leader")
    assert answer.outcome == "none"
    assert len(ids(three)) == 3


# Leadership

SERVER1 = {"Address": "10.0.0.1:4647", "ID": "server1"}
SERVER2 = {"Address": "10.0.0.2:4647", "ID": "server2"}
SERVER3 = {"Address": "[::1]:5647", "ID": "server3"}


@pytest.mark.parametrize(
    ("query", "leader"),
    [
        ("?id=server3", SERVER3),
        ("?address=[::1]:5647", SERVER3),
        ("?id=server2", SERVER2),
        ("", SERVER2),
    ],
)
async def test_a_leadership_transfer_reports_the_old_and_new_leader(
    three, query, leader
):
    answer = await three.put(f"{TRANSFER}{query}")

    assert answer.status == 200
    assert answer.json == {"Err": None, "From": SERVER1, "Noop": False, "To": leader}
    assert three.leadership.leader_id == leader["ID"]


async def test_giving_leadership_to_the_leader_changes_nothing(three):
    term = three.leadership.term

    answer = await three.put(f"{TRANSFER}?id=server1")

    assert answer.json == {"Err": None, "From": SERVER1, "Noop": True, "To": SERVER1}
    assert three.leadership.term == term


@pytest.mark.parametrize(
    ("query", "status"),
    [("?id=x", 404), ("?id=server1&address=10.0.0.1:4647", 400), ("?id=server3", 400)],
)
async def test_a_leadership_transfer_to_a_learner_or_a_badly_named_server_is_refused(
    three, query, status
):
    three.admin.learners.add("server3")

    assert (await three.put(f"{TRANSFER}{query}")).status == status
    assert three.leadership.leader_id == "server1"


# Snapshots

SLICE = replies.WRITE_SLICE_BYTES


@pytest.mark.sweep
@pytest.mark.parametrize("length", [SLICE + 1, 0, 1, SLICE - 1, SLICE, 3 * SLICE + 7])
async def test_a_snapshot_is_sent_whole_with_its_digest(api, length):
    index = (await api.register()).index
    content = api.admin.snapshot_bytes = bytes(i % 251 for i in range(length))

    answer = await api.get(SNAPSHOT, {"Accept-Encoding": "gzip"})

    assert answer.status == 200
    assert answer.body == content
    assert answer.headers["digest"] == digest_of(content)
    assert answer.headers["content-type"] == "application/octet-stream"
    assert "content-encoding" not in answer.headers
    assert answer.index == index
    assert answer.headers["x-nomad-knownleader"] == "true"
    assert answer.headers["x-nomad-lastcontact"] == "0"


async def test_a_snapshot_is_the_last_answer_of_its_connection(api):
    content = api.admin.snapshot_bytes = b"x" * (SLICE + 1)
    received = []
    for method in ("HEAD", "GET"):
        async with api.connected() as (reader, writer):
            writer.write(request_bytes(method, SNAPSHOT))
            received.append(await reader.read())

    assert b"\r\nConnection: close\r\n" in received[0]
    assert received[1] == received[0] + content


async def test_without_a_leader_a_snapshot_needs_stale(api):
    api.admin.snapshot_bytes = b"x"
    api.leadership.lose("server2")
    api.leadership.last_contact_s = 9.0
    api.replica.read_errors.append(NoLeaderError("x"))

    refused, stale = await api.get(SNAPSHOT), await api.get(f"{SNAPSHOT}?stale")

    assert refused.status == 503
    assert (stale.status, stale.body) == (200, b"x")
    assert stale.headers["x-nomad-lastcontact"] == "9000"


async def test_one_snapshot_is_made_at_a_time(api):
    api.admin.gate.clear()
    making = asyncio.create_task(api.get(SNAPSHOT))
    await api.until(lambda: len(api.replica.linearizable_deadlines_s) == 1)

    refused = await api.get(SNAPSHOT)

    assert refused.status == 429
    assert "SNAPSHOTS_MAX" in refused.text
    api.admin.gate.set()
    assert (await making).status == 200
    assert (await api.get(SNAPSHOT)).status == 200


@pytest.mark.parametrize("when", ["errors", "read_errors"])
async def test_a_snapshot_that_cannot_be_made_says_why(api, when):
    api.admin.snapshot_bytes = b"x"
    getattr(api.admin, when).append(SnapshotError("the disk is full"))

    refused = await api.get(SNAPSHOT)

    assert told(refused) == (500, "snapshot failed: the disk is full")
    assert (await api.get(SNAPSHOT)).status == 200


async def test_a_snapshot_that_shrinks_while_it_is_read_is_an_error(api):
    api.admin.snapshot_bytes = b"x" * (SLICE + 1)
    read_snapshot = api.admin.read_snapshot

    async def read_shortened(*where):
        piece = await read_snapshot(*where)
        api.admin.snapshot_bytes = b"x" * SLICE
        return piece

    api.admin.read_snapshot = read_shortened

    assert (await api.get(SNAPSHOT)).text.endswith(f"ends at byte {SLICE}")


async def test_a_snapshot_that_breaks_off_ends_the_connection(api):
    """The head promised more, so whoever reads it sees that it is not all."""
    content = api.admin.snapshot_bytes = b"x" * (2 * SLICE)
    reads = 0
    read_snapshot = api.admin.read_snapshot

    async def read_once_more(*where):
        nonlocal reads
        reads += 1
        if reads == 4:
            raise SnapshotError("it is gone")
        return await read_snapshot(*where)

    api.admin.read_snapshot = read_once_more
    async with api.connected() as (reader, writer):
        writer.write(request_bytes("GET", SNAPSHOT))
        head = await reader.readuntil(b"\r\n\r\n")
        received = b""
        with contextlib.suppress(ConnectionError):
            while piece := await reader.read(1 << 16):
                received += piece

    # Nothing that could be taken for the rest of it, such as an error in words.
    assert received == content[: len(received)]
    assert len(received) < len(content)

    assert f"Content-Length: {len(content)}".encode() in head
    assert [line["event"] for line in api.logs] == ["snapshot not sent"]
    assert (await api.get("/v1/regions")).status == 200


# How the servers do, and what can be set about it.

AUTOPILOT = "/v1/operator/autopilot/configuration"
HEALTH = "/v1/operator/autopilot/health"


# Configuration


async def test_the_autopilot_configuration_shows_the_effective_defaults(make_api):
    api = await make_api(election_timeout_s_min=1.5)

    answer = await api.get(AUTOPILOT)

    assert answer.json == {
        "CleanupDeadServers": False,
        "MinQuorum": 0,
        "CreateIndex": 1,
        "DisableUpgradeMigration": False,
        "EnableCustomUpgrades": False,
        "EnableRedundancyZones": False,
        "LastContactThreshold": "1.5s",
        "MaxTrailingLogs": 250,
        "ModifyIndex": 1,
        "ServerStabilizationTime": "0s",
    }
    assert answer.nomad_headers() == set()


@pytest.mark.parametrize("query", ["", "?cas=1"])
async def test_autopilot_settings_can_be_written_back(api, query):
    read = (await api.get(AUTOPILOT)).json

    answer = await api.put(f"{AUTOPILOT}{query}", read)

    assert (answer.status, answer.body) == (200, b"true")
    now = (await api.get(AUTOPILOT)).json
    assert now == read | {"ModifyIndex": answer.index}


async def test_an_autopilot_write_replaces_all_settings(api):
    sent = {
        "CleanupDeadServers": True,
        "LastContactThreshold": "1500ms",
        "MaxTrailingLogs": 9,
        "ServerStabilizationTime": "2m",
    }
    await api.put(AUTOPILOT, sent)
    read = (await api.get(AUTOPILOT)).json

    await api.put(AUTOPILOT, {"MaxTrailingLogs": 8})
    now = (await api.get(AUTOPILOT)).json

    written = {"LastContactThreshold": "1.5s", "ServerStabilizationTime": "2m0s"}
    assert read == read | sent | written
    assert now["MaxTrailingLogs"] == 8
    assert now["CleanupDeadServers"] is False
    assert (now["LastContactThreshold"], now["ServerStabilizationTime"]) == ("1s", "0s")


async def test_a_tiny_autopilot_duration_is_rounded_up_to_one_millisecond(api):
    await api.put(AUTOPILOT, {"LastContactThreshold": "10us"})

    assert (await api.get(AUTOPILOT)).json["LastContactThreshold"] == "1ms"


async def test_an_autopilot_write_with_a_wrong_cas_changes_nothing(api):
    answer = await api.put(f"{AUTOPILOT}?cas=7", {"MaxTrailingLogs": 9})

    assert (answer.status, answer.body, answer.index) == (200, b"false", 1)
    assert (await api.get(AUTOPILOT)).json["MaxTrailingLogs"] == 250


@pytest.mark.parametrize(
    "name", ["EnableRedundancyZones", "DisableUpgradeMigration", "EnableCustomUpgrades"]
)
async def test_an_enterprise_setting_is_refused_by_name(api, name):
    answer = await api.put(AUTOPILOT, {name: True})

    assert answer.status == 501
    assert answer.text == (
        f"{name} of the autopilot configuration cannot be changed here: it is false"
    )
    assert answer.outcome == "none"


@pytest.mark.parametrize(
    ("query", "body", "text"),
    [
        ("", {"LastContactThreshold": "soon"}, "Error parsing autopilot config: "),
        ("", {"LastContactThreshold": "-1s"}, "Error parsing autopilot config: "),
        ("", {"MaxTrailingLogs": "many"}, "Error parsing autopilot config: "),
        ("", {"MaxTrailingLogs": -1}, "Error parsing autopilot config: "),
        ("", None, "Error parsing autopilot config: Request body is empty"),
        ("?cas=-1", {}, "Error parsing cas value: "),
        (f"?cas={10**30}", {}, "Error parsing cas value: "),
        ("?cas=x", {}, "Error parsing cas value: "),
    ],
)
async def test_a_malformed_autopilot_write_is_refused_in_nomads_words(
    api, query, body, text
):
    answer = await api.put(f"{AUTOPILOT}{query}", body)

    assert answer.status == 400
    assert answer.text.startswith(text)


async def test_an_autopilot_body_over_body_bytes_max_is_413(make_api):
    api = await make_api(body_bytes_max=1024)

    assert (await api.put(AUTOPILOT, json.dumps({"a": "x" * 2000}))).status == 413


# Health


async def test_autopilot_health_of_a_healthy_cluster_lists_every_server(three):
    answer = await three.get(HEALTH)

    assert answer.status == 200
    assert answer.nomad_headers() == set()
    health = answer.json
    assert health["Healthy"] is True
    assert health["FailureTolerance"] == 1
    assert health["MinQuorum"] == 2
    assert health["Leader"] == "server1"
    assert health["Voters"] == ["server1", "server2", "server3"]
    first, second, _ = health["Servers"]
    assert first == {
        "Address": "10.0.0.1:4647",
        "Healthy": True,
        "ID": "server1",
        "LastContact": "0s",
        "LastIndex": three.replica.applied_index(),
        "LastTerm": 1,
        "Leader": True,
        "Name": "server1.global",
        "SerfStatus": "alive",
        "StableSince": "2023-11-14T22:13:20Z",
        "Version": first["Version"],
        "Voter": True,
    }
    assert (second["Leader"], second["LastContact"]) == (False, "50ms")


@pytest.mark.parametrize(
    ("unhealthy", "learners", "tolerance", "status"),
    [
        ({"server2"}, set(), 0, 429),
        ({"server2", "server3"}, set(), 0, 429),
        (set(), {"server3"}, 0, 200),
        ({"server3"}, {"server3"}, 0, 429),
    ],
)
async def test_an_unhealthy_server_makes_autopilot_health_429(
    three, unhealthy, learners, tolerance, status
):
    three.admin.unhealthy = unhealthy
    three.admin.learners = learners

    answer = await three.get(HEALTH)

    assert answer.status == status
    assert answer.headers["content-type"] == "application/json"
    assert answer.json["Healthy"] is (status == 200)
    assert answer.json["FailureTolerance"] == tolerance
    healths = {one["ID"]: one["Healthy"] for one in answer.json["Servers"]}
    assert {name for name, is_well in healths.items() if not is_well} == unhealthy
    voters = {one["ID"] for one in answer.json["Servers"] if one["Voter"]}
    assert (
        voters
        == {"server1", "server2", "server3"} - learners
        == {*answer.json["Voters"]}
    )


async def test_autopilot_health_is_retried_after_a_no_leader_error(three):
    three.admin.errors = [NoLeaderError("gone"), NoLeaderError("gone")]
    assert (await three.within(2, three.get(HEALTH))).status == 200


async def test_autopilot_health_without_a_leader_is_503(three):
    three.leadership.lose(None)
    assert told(await three.within(5, three.get(HEALTH))) == (503, "No cluster leader")


# What the scheduler is set to: read, written whole, and refused by name if it is nothing.

SCHEDULER = "/v1/operator/scheduler/configuration"


async def test_the_scheduler_defaults_to_binpack_without_preemption(api):
    answer = await api.get(SCHEDULER)

    assert answer.json == {
        "Index": 1,
        "KnownLeader": True,
        "LastContact": 0,
        "NextToken": "",
        "SchedulerConfig": {
            "CreateIndex": 1,
            "MemoryOversubscriptionEnabled": False,
            "ModifyIndex": 1,
            "PauseEvalBroker": False,
            "PreemptionConfig": {
                "BatchSchedulerEnabled": False,
                "ServiceSchedulerEnabled": False,
                "SysBatchSchedulerEnabled": False,
                "SystemSchedulerEnabled": False,
            },
            "RejectJobRegistration": False,
            "SchedulerAlgorithm": "binpack",
        },
    }


@pytest.mark.parametrize("method", ["PUT", "POST"])
async def test_scheduler_settings_can_be_written_back(api, method):
    read = (await api.get(SCHEDULER)).json["SchedulerConfig"]

    answer = await api.ask(method, SCHEDULER, read)

    assert answer.status == 200
    assert answer.json == {"Index": answer.index, "Updated": True}
    now = (await api.get(SCHEDULER)).json["SchedulerConfig"]
    assert now == read | {"ModifyIndex": answer.index}


async def test_a_scheduler_write_resets_omitted_settings(api):
    await api.put(SCHEDULER, {"SchedulerAlgorithm": "spread", "PauseEvalBroker": True})
    await api.put(SCHEDULER, {"SchedulerAlgorithm": "spread"})

    now = (await api.get(SCHEDULER)).json["SchedulerConfig"]
    assert (now["SchedulerAlgorithm"], now["PauseEvalBroker"]) == ("spread", False)


async def test_memory_oversubscription_can_be_turned_on(api):
    await api.put(SCHEDULER, {"MemoryOversubscriptionEnabled": True})

    now = (await api.get(SCHEDULER)).json["SchedulerConfig"]
    assert now["MemoryOversubscriptionEnabled"] is True


@pytest.mark.parametrize("kind", ["System", "SysBatch", "Batch", "Service"])
async def test_preemption_gets_a_warning_and_is_stored(api, kind):
    switch = f"{kind}SchedulerEnabled"
    sent = {"SchedulerAlgorithm": "spread", "PreemptionConfig": {switch: True}}

    answer = await api.put(SCHEDULER, sent)

    warning = answer.headers["x-nodestate-warning"]
    assert warning.startswith('field "PreemptionConfig" has no effect here')
    now = (await api.get(SCHEDULER)).json["SchedulerConfig"]
    assert now["SchedulerAlgorithm"] == "spread"
    turned_on = [name for name, is_on in now["PreemptionConfig"].items() if is_on]
    assert turned_on == [switch]


async def test_a_scheduler_write_with_a_stale_cas_is_not_applied(api):
    first = await api.put(f"{SCHEDULER}?cas=1", {"SchedulerAlgorithm": "spread"})
    late = await api.put(f"{SCHEDULER}?cas=1", {})

    assert first.json == {"Index": first.index, "Updated": True}
    assert late.json == {"Index": first.index, "Updated": False}
    read = (await api.get(SCHEDULER)).json
    assert read["SchedulerConfig"]["SchedulerAlgorithm"] == "spread"


async def test_an_invalid_scheduler_algorithm_is_refused_by_name(api):
    answer = await api.put(SCHEDULER, {"SchedulerAlgorithm": "luck"})

    assert told(answer) == (400, 'invalid scheduler algorithm: "luck"')
    assert (await api.get(SCHEDULER)).json["Index"] == 1


async def test_a_cluster_can_be_closed_to_new_jobs(api):
    await api.put(SCHEDULER, {"RejectJobRegistration": True})

    with pytest.raises(AssertionError, match=REGISTRATION_DISABLED):
        await submit(api)
    await api.put(SCHEDULER, {})
    assert (await submit(api)).status == 200


# Settings that are as they are: what is sent is held to them; and the index of the rest.


@pytest.mark.parametrize(("text", "cas"), [("0", 0), ("7", 7)])
def test_read_cas_parses_the_cas_parameter(text, cas):
    assert read_cas({"cas": text}) == cas


# What is asked of the cluster as a whole.

COLLECT = "/v1/system/gc"
RECONCILE = "/v1/system/reconcile/summaries"


async def test_the_leader_is_asked_to_collect_garbage(api):
    answer = await api.put(COLLECT)

    assert (answer.status, answer.body) == (200, b"")
    assert answer.nomad_headers() == set()
    assert api.questions == [CollectNow(asked_by="anonymous")]


@pytest.mark.parametrize("error", [NoLeaderError("x"), OutcomeUnknownError("x")])
async def test_a_forced_gc_is_retried_after_a_leader_error(api, error):
    api.leader_calls.errors += [error, error]

    assert (await api.within(5, api.put(COLLECT))).status == 200
    assert len(api.questions) == 1


@pytest.mark.parametrize(
    ("may_apply", "status", "outcome"), [(False, 503, "none"), (True, 504, "unknown")]
)
async def test_an_unanswered_forced_gc_reports_whether_it_may_still_apply(
    api, may_apply, status, outcome
):
    async def answer(_):
        return MSGPACK.encode(NotAnswered("x", may_apply=may_apply))

    api.leader_calls.answer_with(answer)
    refused = await api.within(5, api.put(COLLECT))

    assert (refused.status, refused.outcome) == (status, outcome)


async def test_reconciling_summaries_succeeds_and_writes_nothing(api):
    written = api.replica.applied_index()

    answer = await api.put(RECONCILE)

    assert (answer.status, answer.body) == (200, b"")
    assert answer.nomad_headers() == set()
    assert api.replica.applied_index() == written
