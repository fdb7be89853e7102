"""How the servers do, and what can be set about it."""

import json

import pytest

from nodestate.calls.caller import VERSION_S_MAX
from nodestate.errors import NoLeaderError

CONFIGURATION = "/v1/operator/autopilot/configuration"
HEALTH = "/v1/operator/autopilot/health"


# Configuration


async def test_the_configuration_says_what_is_so(make_api):
    api = await make_api(election_timeout_s_min=1.5)

    answer = await api.get(CONFIGURATION)

    assert answer.json == {
        "CleanupDeadServers": False,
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
async def test_what_was_read_can_be_written_back(api, query):
    read = (await api.get(CONFIGURATION)).json

    answer = await api.put(f"{CONFIGURATION}{query}", read)

    assert (answer.status, answer.body) == (200, b"true")
    now = (await api.get(CONFIGURATION)).json
    assert now == read | {"ModifyIndex": answer.index}


async def test_the_settings_are_written_whole(api):
    sent = {
        "CleanupDeadServers": True,
        "LastContactThreshold": "1500ms",
        "MaxTrailingLogs": 9,
        "ServerStabilizationTime": "2m",
    }
    await api.put(CONFIGURATION, sent)
    read = (await api.get(CONFIGURATION)).json

    await api.put(CONFIGURATION, {"MaxTrailingLogs": 8})
    now = (await api.get(CONFIGURATION)).json

    written = {"LastContactThreshold": "1.5s", "ServerStabilizationTime": "2m0s"}
    assert read == read | sent | written
    assert now["MaxTrailingLogs"] == 8
    assert now["CleanupDeadServers"] is False
    assert (now["LastContactThreshold"], now["ServerStabilizationTime"]) == ("1s", "0s")


async def test_a_duration_is_never_rounded_to_nothing(api):
    await api.put(CONFIGURATION, {"LastContactThreshold": "10us"})

    assert (await api.get(CONFIGURATION)).json["LastContactThreshold"] == "1ms"


async def test_of_another_index_nothing_is_written(api):
    answer = await api.put(f"{CONFIGURATION}?cas=7", {"MaxTrailingLogs": 9})

    assert (answer.status, answer.body, answer.index) == (200, b"false", 1)
    assert (await api.get(CONFIGURATION)).json["MaxTrailingLogs"] == 250


@pytest.mark.parametrize(
    "name", ["EnableRedundancyZones", "DisableUpgradeMigration", "EnableCustomUpgrades"]
)
async def test_what_cannot_be_set_is_refused_by_name(api, name):
    answer = await api.put(CONFIGURATION, {name: True})

    assert answer.status == 501
    assert answer.text == (
        f"{name} of the autopilot configuration cannot be changed here: it is false"
    )
    assert answer.outcome == "none"


async def test_nothing_is_set_before_every_server_knows_of_it(api):
    api.replica.state().settings.clear()
    answer = await api.within(VERSION_S_MAX, api.put(CONFIGURATION, {}))

    assert answer.status == 409
    assert answer.text.startswith("not until every server")


@pytest.mark.parametrize(
    ("query", "body", "text"),
    [
        ("", {"LastContactThreshold": "soon"}, "Error parsing autopilot config: "),
        ("", {"LastContactThreshold": "-1s"}, "Error parsing autopilot config: "),
        ("", {"MaxTrailingLogs": "many"}, "Error parsing autopilot config: "),
        ("", {"MaxTrailingLogs": -1}, "Error parsing autopilot config: "),
        ("", "{", "Error parsing autopilot config: "),
        ("", None, "Error parsing autopilot config: Request body is empty"),
        ("?cas=-1", {}, "Error parsing cas value: "),
        (f"?cas={10**30}", {}, "Error parsing cas value: "),
        ("?cas=x", {}, "Error parsing cas value: "),
    ],
)
async def test_what_cannot_be_read_is_refused_in_nomads_words(api, query, body, text):
    answer = await api.put(f"{CONFIGURATION}{query}", body)

    assert answer.status == 400
    assert answer.text.startswith(text)


async def test_a_body_has_a_limit_of_its_own(make_api):
    api = await make_api(body_bytes_max=1024)

    answer = await api.put(CONFIGURATION, json.dumps({"a": "x" * 2000}))

    assert answer.status == 413


# Health


async def test_a_cluster_in_which_all_are_well(three):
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
async def test_one_that_is_not_well_makes_it_429(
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


async def test_whoever_leads_next_is_asked_again(three):
    three.admin.errors = [NoLeaderError("gone"), NoLeaderError("gone")]
    answer = await three.within(2, three.get(HEALTH))

    assert answer.status == 200


async def test_without_a_leader_nobody_knows(three):
    three.leadership.lose(None)
    answer = await three.within(5, three.get(HEALTH))

    assert (answer.status, answer.text) == (503, "No cluster leader")
