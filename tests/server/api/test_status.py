"""Tests what servers report about themselves: leader, members, health,
configuration and metrics.
"""

from unittest.mock import AsyncMock

import pytest

from nodestate import __version__
from nodestate.interfaces import ServerAddress
from nodestate.model.settings import StateVersion
from nodestate.model.versions import LATEST_VERSION
from nodestate.server.calls.checkups import Checkup, Checkups
from tests.server.api.conftest import THREE
from tests.server.api.guarding import told

OK = {"server": {"ok": True, "message": "ok"}}
NO_LEADER = {"server": {"ok": False, "message": "no leader"}}


async def test_status_leader_and_status_peers_return_peer_addresses(three):
    three.leadership.lose("server2")

    leader = await three.get("/v1/status/leader")
    peers = await three.get("/v1/status/peers")

    assert leader.json == "10.0.0.2:4647"
    assert peers.json == ["10.0.0.1:4647", "10.0.0.2:4647", "[::1]:5647"]
    assert leader.nomad_headers() == peers.nomad_headers() == set()


async def test_without_a_leader_status_leader_is_503_or_empty_if_stale(api):
    api.leadership.lose(None)
    answer = await api.within(5, api.get("/v1/status/leader"))

    assert told(answer) == (503, "No cluster leader")
    assert (await api.get("/v1/status/leader?stale")).json == ""


@pytest.mark.parametrize(
    ("leader_id", "contact_s", "query", "status", "expected"),
    [
        ("server1", 0.0, "", 200, OK),
        ("server1", 0.0, "?type=server", 200, OK),
        ("server2", 5.1, "", 500, NO_LEADER),
        (None, 0.0, "", 500, NO_LEADER),
        (None, None, "?type=server", 500, NO_LEADER),
        ("server1", 0.0, "?type=client", 500, {"client": {"ok": False, "message": "client not enabled"}}),
    ],
)  # fmt: skip
async def test_health_is_json_at_any_status(
    api, leader_id, contact_s, query, status, expected
):
    api.leadership.leader_id = leader_id
    api.leadership.last_contact_s = contact_s

    answer = await api.get(f"/v1/agent/health{query}")

    assert (answer.status, answer.json) == (status, expected)
    assert answer.headers["content-type"] == "application/json"


async def test_an_unhealthy_server_gives_the_reason_in_agent_health(three):
    async def message():
        answer = await three.get("/v1/agent/health")
        assert (answer.status, answer.json["server"]["ok"]) == (500, False)
        return answer.json["server"]["message"]

    three.admin.in_dispute = True
    assert (
        await message() == "the servers have different states, and no majority the same"
    )
    three.admin.in_dispute = False
    three.leadership.is_removed = True  # as its peers say: its own log still lists it
    assert (await message()).startswith("not a member")
    three.leadership.is_removed = False
    three.leadership.server_id, three.leadership.leader_id = "server4", None
    assert await message() == "not a member of the cluster: removed, or not added yet"
    three.leadership.addresses = ()
    assert (
        await message()
        == "no leader: the cluster has not formed, or not added this server yet"
    )


async def test_a_removed_peer_leaves_the_lists_of_peers_and_members(three):
    await three.ask("DELETE", "/v1/operator/raft/peer?id=server3")

    peers = await three.get("/v1/status/peers")
    members = (await three.get("/v1/agent/members")).json["Members"]

    assert peers.json == ["10.0.0.1:4647", "10.0.0.2:4647"]
    assert [member["Name"] for member in members] == [
        "server1.global",
        "server2.global",
    ]


async def test_agent_members_has_each_server_and_the_leaders_address(three):
    answer = await three.get("/v1/agent/members")

    listed = answer.json
    assert listed["ServerName"] == "server1"
    assert listed["ServerRegion"] == "global"
    assert listed["ServerDC"] == "dc1"
    members = listed["Members"]
    assert [member["Name"] for member in members] == [
        "server1.global",
        "server2.global",
        "server3.global",
    ]
    addresses = [f"{one['Addr']}:{one['Tags']['port']}" for one in members]
    assert addresses[0] == (await three.get("/v1/status/leader")).json
    assert members[2]["Addr"] == "::1"
    assert all(isinstance(text, str) for text in members[0]["Tags"].values())
    assert isinstance(members[0]["Port"], int)
    assert members[0]["Status"] == "alive"
    assert {member["Tags"]["expect"] for member in members} == {"3"}


async def test_members_and_their_health_show_each_servers_own_release(three):
    three.admin.releases = {"server2": "0.1.0"}

    members = (await three.get("/v1/agent/members")).json["Members"]
    health = (await three.get("/v1/operator/autopilot/health")).json["Servers"]

    releases = [__version__, "0.1.0", __version__]
    assert [member["Tags"]["build"] for member in members] == releases
    assert [server["Version"] for server in health] == releases


async def test_a_member_that_is_not_reached_has_failed(three):
    three.admin.unreached = {"server2"}

    members = (await three.get("/v1/agent/members")).json["Members"]

    assert [one["Status"] for one in members] == ["alive", "failed", "alive"]


async def test_a_single_server_has_the_bootstrap_tag_and_no_expect_tag(api):
    """The tags say so as Nomad's do."""
    (member,) = (await api.get("/v1/agent/members")).json["Members"]

    assert member["Tags"]["bootstrap"] == "1"
    assert "expect" not in member["Tags"]


async def test_there_is_one_region(api):
    assert (await api.get("/v1/regions")).json == ["global"]


# A server about itself, and what agents of Nomad are told to do.

SELF = "/v1/agent/self"


# Itself


async def test_agent_self_has_config_member_and_stats_and_no_index(three):
    answer = await three.get(SELF)

    assert set(answer.json) == {"config", "member", "stats"}
    assert answer.nomad_headers() == set()


async def test_all_stats_of_agent_self_are_strings(three):
    """One number among them, and the whole answer is lost to typed clients."""
    stats = (await three.get(SELF)).json["stats"]

    assert set(stats) == {"nomad", "raft", "runtime", "serf"}
    for part in stats.values():
        assert part
        assert all(isinstance(text, str) for text in part.values())


async def test_agent_self_shows_that_no_client_runs_on_the_server(three):
    """By that `nomad node status -self` knows."""
    answer = (await three.get(SELF)).json

    assert "client" not in answer["stats"]
    assert answer["config"]["Client"] == {"Enabled": False}


async def test_agent_self_shows_the_configuration_under_nomads_names(make_api):
    api = await make_api(
        name="server2",
        datacenter="dc9",
        region="north",
        http="127.0.0.1:4646",
        acl_enabled=False,
        heartbeat_grace_s=5.0,
        http_tls_key="/etc/secret.pem",
        log_level="debug",
    )
    api.leadership.addresses = THREE

    config = (await api.get(SELF)).json["config"]

    assert config["Datacenter"] == "dc9"
    assert config["Region"] == "north"
    assert config["NodeName"] == "server2"
    assert config["BindAddr"] == "127.0.0.1"
    assert config["LogLevel"] == "DEBUG"
    assert config["ACL"] == {"Enabled": False}
    assert config["Server"]["HeartbeatGrace"] == 5_000_000_000
    assert config["AdvertiseAddrs"]["HTTP"] == "10.0.0.2:4646"
    assert config["AdvertiseAddrs"]["RPC"] == "10.0.0.2:4647"
    assert config["Version"] == {
        "Revision": "",
        "Version": __version__,
        "VersionMetadata": "",
        "VersionPrerelease": "",
    }
    assert config["TLSConfig"]["KeyFile"] == "<redacted>"


async def test_the_member_of_agent_self_is_also_in_agent_members(three):
    member = (await three.get(SELF)).json["member"]
    members = (await three.get("/v1/agent/members")).json["Members"]

    assert member in members
    assert member["Name"] == "server1.global"


async def test_agent_self_on_a_leader_shows_leader_stats(three):
    await three.register()
    applied = three.replica.applied_index()

    stats = (await three.get(SELF)).json["stats"]

    assert stats["nomad"] == {
        "bootstrap": "false",
        "clock": "ok",
        "known_regions": "1",
        "leader": "true",
        "leader_addr": "10.0.0.1:4647",
        "server": "true",
    }
    raft = stats["raft"]
    assert raft["state"] == "Leader"
    assert raft["last_contact"] == "0"
    assert raft["num_peers"] == "2"
    assert raft["applied_index"] == raft["last_log_index"] == str(applied)
    assert raft["fsm_pending"] == "0"
    assert raft["term"] == "1"
    assert raft["latest_configuration"].startswith(
        "[{Suffrage:Voter ID:server1 Address:10.0.0.1:4647} "
    )


async def test_a_server_shows_the_states_version_and_the_newest_that_it_knows(three):
    three.replica.state().settings[StateVersion.kind] = StateVersion(number=3)

    raft = (await three.get(SELF)).json["stats"]["raft"]

    assert raft["state_version"] == "3"
    assert raft["state_version_max"] == str(LATEST_VERSION)


async def test_agent_self_on_a_follower_shows_follower_stats(three):
    three.leadership.lose("server2")
    three.leadership.last_contact_s = 0.25
    three.admin.learners = {"server3"}

    stats = (await three.get(SELF)).json["stats"]

    assert stats["nomad"]["leader"] == "false"
    assert stats["nomad"]["leader_addr"] == "10.0.0.2:4647"
    assert stats["raft"]["state"] == "Follower"
    assert stats["raft"]["last_contact"] == "250ms"
    assert stats["raft"]["num_peers"] == "1"
    assert "Suffrage:Nonvoter ID:server3" in stats["raft"]["latest_configuration"]


async def test_without_a_leader_the_server_still_describes_itself(three):
    three.leadership.lose(None)

    answer = await three.get(SELF)

    assert answer.status == 200
    assert answer.json["stats"]["raft"]["last_contact"] == "never"
    assert answer.json["stats"]["nomad"]["leader_addr"] == ""


# What agents are told


async def test_the_servers_are_listed_by_address(three):
    three.leadership.addresses = THREE[::-1]

    answer = await three.get("/v1/agent/servers")

    assert answer.json == ["10.0.0.1:4647", "10.0.0.2:4647", "[::1]:5647"]


@pytest.mark.parametrize("method", ["PUT", "POST"])
async def test_joining_existing_members_counts_them_as_joined(three, method):
    answer = await three.ask(
        method, "/v1/agent/join?address=10.0.0.2:4647&address=10.0.0.1:4647"
    )

    assert (answer.status, answer.json) == (200, {"num_joined": 2, "error": ""})


async def test_joining_an_unknown_address_explains_how_to_add_a_peer(three):
    before = three.admin.membership()

    answer = await three.put("/v1/agent/join?address=10.0.0.2:4647&address=nope")

    assert answer.status == 200
    assert answer.json["num_joined"] == 1
    assert "nope" in answer.json["error"]
    assert "10.0.0.2" not in answer.json["error"]
    assert "/v1/operator/raft/peer" in answer.json["error"]
    assert three.admin.membership() == before


async def test_a_join_with_too_many_addresses_is_400(api):
    query = "&".join(f"address=10.0.0.9:{port}" for port in range(1, 102))

    assert (await api.put(f"/v1/agent/join?{query}")).status == 400


async def test_force_leave_of_an_unknown_server_succeeds(three):
    answer = await three.put("/v1/agent/force-leave?node=nobody.global")

    assert (answer.status, answer.body) == (200, b"")


@pytest.mark.parametrize("name", ["server2", "server2.global"])
async def test_force_leave_of_a_member_is_409_and_names_the_peer_removal_route(
    three, name
):
    answer = await three.ask("POST", f"/v1/agent/force-leave?node={name}")

    assert answer.status == 409
    assert "DELETE /v1/operator/raft/peer?id=server2" in answer.text
    assert len(three.leadership.addresses) == 3


# The two forms in which measures are sent.


async def test_metrics_default_to_nomads_json_format(api):
    answer = await api.get("/v1/metrics")

    assert answer.status == 200
    assert answer.headers["content-type"] == "application/json"
    assert {"Timestamp", "Gauges", "Points", "Counters", "Samples"} == {*answer.json}
    assert answer.nomad_headers() == set()


async def test_format_prometheus_gives_metrics_as_prometheus_text(api):
    answer = await api.get("/v1/metrics?format=prometheus")

    assert answer.headers["content-type"].startswith("text/plain; version=0.0.4")
    assert "# TYPE nodestate_api_connections gauge" in answer.text
    assert "nodestate_api_connections 1" in answer.text


@pytest.mark.parametrize(
    ("changes", "role"),
    [
        ({}, "leader"),
        ({"leader_id": None}, "no leader"),
        ({"last_contact_s": 600}, "no leader"),
        ({"is_removed": True}, "removed"),
    ],
)
async def test_a_server_and_its_diagnosis_tell_the_same_role(api, changes, role):
    for name, value in changes.items():
        setattr(api.leadership, name, value)

    status = (await api.get("/v1/status/server")).json
    (shown,) = (await api.get("/v1/status/doctor")).json["Servers"]

    assert status == {"Name": "server1", "Role": role, "Faults": [], "RecentFaults": []}
    assert shown["Role"] == role


async def test_a_server_does_not_tell_its_role_for_another_region(api):
    assert "region" in (await api.get("/v1/status/server?region=elsewhere")).text


async def test_the_diagnosis_has_the_role_that_a_peer_tells(three, monkeypatch):
    checkup = Checkup(role="no leader")
    monkeypatch.setattr(Checkups, "ask", AsyncMock(return_value=checkup))

    shown = (await three.get("/v1/status/doctor")).json["Servers"]

    assert [one["Role"] for one in shown] == ["leader", "no leader", "no leader"]


@pytest.mark.parametrize("path", ["/v1/nodes", "/v1/job/missing"])
async def test_only_the_page_is_told_the_last_entry_that_an_answer_has(api, path):
    index = (await api.register()).index

    to_page = await api.ask("GET", path, None, {"X-Nodestate-Page": "1"})

    assert to_page.headers["x-nodestate-applied"] == str(index)
    assert "x-nodestate-applied" not in (await api.get(path)).headers


async def test_any_server_collects_the_metrics_of_the_reachable_servers(api):
    api.leadership.addresses += (
        ServerAddress("server2", "127.0.0.1:5647", "127.0.0.1:5646"),
        ServerAddress("server3", "127.0.0.1:6647", "127.0.0.1:6646"),
    )
    api.leadership.leader_id = None
    value = 2
    api.metrics.gauge("nodestate_test_value", "Differs by server.", lambda: value)
    api.leader_calls.peer_metrics["server2"] = (await api.get("/v1/metrics")).body
    value = 1

    own, peer, dead = (await api.get("/v1/metrics/servers?prefix=nodestate_test")).json

    assert [one["Value"] for one in own["Metrics"]["Gauges"]] == [1]
    assert [one["Value"] for one in peer["Metrics"]["Gauges"]] == [2]
    assert dead == {"Name": "server3", "Voter": True, "Metrics": None}
