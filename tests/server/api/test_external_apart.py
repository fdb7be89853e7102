"""Tests that external nodes do not affect ordinary ones, but still get drains, holds and alerts."""

import re

import pytest

from nodestate.model.text import format_rfc3339
from tests.build import SECOND_NS, group_body, id_of, job_body
from tests.server.api.conftest import NODE_ID, NODE_PATH, OTHER_ID, SECRET
from tests.server.api.leading import leading_api
from tests.server.api.working import ROOM, add_node

EXTERNAL = [id_of(number) for number in range(1, 13)]
PATH = f"/v1/node/{EXTERNAL[0]}"
_GAUGES = re.compile(
    r"^(?:nodestate_(?:node|rule|job|leader_heartbeats)|nomad_nomad).*", re.MULTILINE
)


async def put(api, path, body=None):
    answer = await api.put(path, body)
    assert answer.status == 200, answer.text
    return answer.json if answer.text else None


async def add_external(api, node_id=EXTERNAL[0], **fields):
    node = {"ID": node_id, "Name": f"switch-{node_id}", "External": True, **fields}
    await put(api, "/v1/nodes", {"Node": node})


async def story(external_ids):
    """Return what an operator sees of two ordinary nodes, beside these external ones."""
    async with leading_api(heartbeats_per_second_max=0.1) as api:
        api.ids.jitter = lambda: 0.5
        await add_node(api)
        await add_node(api, OTHER_ID)
        rule = {"Condition": "disk", "Budget": {"Percent": 50}}
        await put(api, "/v1/node-rule/disk", rule)
        await put(api, "/v1/jobs", {"Job": job_body("all", Type="system")})
        await api.clock.step(1)
        for one in external_ids:
            await add_external(api, one, NodeResources=ROOM)
            await put(api, f"/v1/node/{one}/condition/disk", {"Healthy": False})
            await put(api, f"/v1/node/{one}/evaluate")
        for one in external_ids[::2]:
            await put(api, f"/v1/node/{one}/eligibility", {"Eligibility": "ineligible"})
        await put(api, f"{NODE_PATH}/condition/disk", {"Healthy": False})
        await api.clock.step(1)
        large = job_body(TaskGroups=[group_body(EphemeralDisk={"SizeMB": 10**8})])
        plan = await put(api, "/v1/job/web/plan", {"Job": large})
        beat = await put(api, f"{NODE_PATH}/heartbeat", {"SecretID": SECRET})
        trial = await put(api, "/v1/node-rule/disk/test", rule)
        status = (await api.get("/v1/node-rule/disk/status")).json
        metrics = (await api.get("/v1/metrics?format=prometheus")).text
        assert f'external_nodes{{status="ready"}} {len(external_ids)}\n' in metrics
        return {
            "plan": (plan["FailedTGAllocs"], plan["Warnings"]),
            "heartbeat": (beat["HeartbeatTTL"], beat["NumNodes"]),
            "trial": trial,
            "rule": (status["MatchingCount"], len(status["Nodes"])),
            "gauges": _GAUGES.findall(metrics),
            "doctor": (await api.get("/v1/status/doctor")).json["Findings"],
            "evaluations": len((await api.get("/v1/evaluations")).json),
            "work": sorted((await api.get("/v1/allocations")).each("NodeID")),
        }


async def test_a_cluster_is_the_same_with_and_without_external_nodes():
    alone = await story([])

    assert await story(EXTERNAL) == alone
    assert alone["work"] == sorted([NODE_ID, OTHER_ID])
    assert 'nodestate_rule_nodes_closed{rule="disk"} 1' in alone["gauges"]


async def test_an_external_nodes_drain_hold_and_condition_expire_and_it_stays_ready():
    async with leading_api(
        heartbeat_grace_s=1, heartbeat_ttl_s_min=1, failover_heartbeat_ttl_s=2
    ) as api:
        await add_external(api)
        until = format_rfc3339(api.clock.now_ns() + 3 * SECOND_NS)
        await put(api, f"{PATH}/hold/patch", {"Until": until, "Drain": {}})
        await put(api, f"{PATH}/condition/fan", {"Healthy": False, "TTL": SECOND_NS})

        await api.clock.step(10)

        node = await api.read(EXTERNAL[0])
    assert (node["Status"], node["SchedulingEligibility"]) == ("ready", "eligible")
    assert node["LastDrain"]["Status"] == "complete"
    assert node["Conditions"].keys() == {"fan"}
    assert node["Conditions"]["fan"]["Status"] == "unknown"


@pytest.mark.sweep
@pytest.mark.parametrize("how", [{}, {"Lost": True}, {"Parallel": 1}, {"Parallel": 5}])
async def test_a_preview_finds_only_the_work_of_ordinary_nodes(site, monkeypatch, how):
    monkeypatch.setattr("nodestate.server.api.endpoints.drains.PREVIEW_WORK_MAX", 3000)
    api = site.api
    for one in EXTERNAL:
        await add_external(api, one, NodeResources=ROOM)
    await put(api, "/v1/jobs", {"Job": job_body()})
    await site.come_to_rest()

    shown = await put(
        api, "/v1/nodes/preview", {"NodeIDs": [*EXTERNAL, NODE_ID], **how}
    )

    assert shown["Complete"]
    assert [one["Fate"] for one in shown["Allocations"]] == ["no_room"]


async def alert(api, instance, status="firing"):
    """Send a group of one alert, and return the ids of the nodes that are then unhealthy."""
    one = {"status": status, "labels": {"alertname": "Hot", "instance": instance}}
    sent = {"version": "4", "groupKey": "g", "alerts": [one]}
    await put(api, "/v1/nodes/alertmanager", sent)
    return [node.id for node in api.replica.state().nodes.values() if node.is_unhealthy]


@pytest.mark.parametrize(
    "instance", ["sw", "sw:1", "fd00::1", "[fd00::1]:1", EXTERNAL[0]]
)
async def test_an_alert_finds_an_external_node_and_is_resolved(api, instance):
    await add_external(api, Name="sw", Address="fd00::1")

    assert await alert(api, instance) == [EXTERNAL[0]]
    assert await alert(api, "another") == [EXTERNAL[0]]
    assert await alert(api, instance, "resolved") == []


async def test_an_alert_prefers_an_ordinary_node_to_an_external_node_and_a_name_to_an_address(
    api,
):
    await add_external(api, EXTERNAL[1], Address="web1")
    await add_external(api, Name="web1")
    assert await alert(api, "web1") == [EXTERNAL[0]]

    await api.register(Name="web1")

    assert await alert(api, "web1", "resolved") == []
    assert await alert(api, "web1") == [NODE_ID]
    assert "Conditions" not in await api.read(EXTERNAL[1])


async def test_an_alert_for_a_shared_address_is_skipped(api):
    for one in EXTERNAL[:2]:
        await add_external(api, one, Address="10.0.0.1")

    assert await alert(api, "10.0.0.1:9100") == []
