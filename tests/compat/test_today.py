"""Tests our answers about nodes, jobs and ACLs against those of Nomad 1.6.3, step by step."""

import re
from contextlib import asynccontextmanager

from tests.build import SECRET_ID, id_of
from tests.compat.today import ALPHA, HEALTHY_S, TodayPlayer
from tests.server.api.leading import leading_api


@asynccontextmanager
async def playing(story):
    """Give a player with one node; fail if anything that it plays differs."""
    async with leading_api() as api:
        player = TodayPlayer(api, story)
        await player.add_node()
        yield player
    assert player.problems() == []


async def test_nodes_ports_and_drains_are_answered_as_recorded():
    async with playing("10-nodes-today") as player:
        await player.play(1, 8)
        # 9 to 13 are calls to the agent, which registers again with the new metadata.
        meta = player.steps[12]["json"]["Meta"]
        await player.add_node(Meta=meta)
        await player.play(12)
        await player.play(14)
        await player.wait(HEALTHY_S + 1)
        await player.play(15, 28)
        await player.wait(1)
        await player.play(29, 34)
        await player.wait(2)
        await player.play(35, 37)
        await player.add_node(Meta=meta)
        await player.play(38)
        recorded, ours = await player.event_kinds(39)

    # A report does not change its node here, and the player sends no node events.
    assert recorded - ours == {
        ("Node", "AllocationUpdated"),
        ("Node", "NodeStreamEvent"),
    }
    assert ours - recorded == {
        ("Node", "NodeDeregistration"),
        ("Node", "NodeEligibility"),
    }


async def test_jobs_are_answered_as_recorded():
    async with playing("11-jobs-today") as player:
        await player.play(1, 10)
        await player.add_node(ID=id_of(2), Name="beta", Datacenter="dc2", NodeClass="")
        await player.play(32, 33)
        await player.play(100, 120)
        (young,) = (await player.api.get("/v1/job/young/allocations")).json
        player.ours[player.steps[121]["json"]["ID"]] = young["ID"]
        await player.wait(HEALTHY_S + 1)
        await player.play(121, 169)
        recorded, ours = await player.event_kinds(180)

    # No job ends in these steps, and plans and reports give evaluations no type here.
    assert ours == recorded - {
        ("Job", "AllocationUpdated"),
        ("Evaluation", "AllocationUpdated"),
        ("Evaluation", "PlanResult"),
    }


async def test_implied_constraints_and_warnings_are_answered_as_recorded():
    async with playing("11-details") as player:
        await player.play(0, 10)


async def test_plans_and_diffs_are_answered_as_recorded():
    async with playing("11-plans-and-cron") as player:
        await player.play(33, 46)


async def test_acl_capabilities_are_answered_as_recorded():
    async with leading_api(acl_enabled=True) as api:
        player = TodayPlayer(api, "14-acl-today")
        manager = (await player.put("/v1/acl/bootstrap")).json["SecretID"]
        player.headers = {"X-Nomad-Token": manager}
        player.ours[secret_of(player, 1)] = manager
        await player.play(1, 22)
        await add_what_the_notes_say(player)
        await player.play(25, 74)
        for number in range(75, len(player.steps)):
            (word,) = re.findall("`(.*)`", player.steps[number]["why"])
            await add_token(player, number, rules_of(word))
            await player.play_status(number)

    assert player.problems() == []


def secret_of(player, number):
    return player.steps[number]["request_headers"]["X-Nomad-Token"]


def rules_of(word):
    """Return the policy of a capability, or of a word such as `node:read`."""
    block, _, policy = word.rpartition(":")
    if block == "var":
        path = f'path "*" {{ capabilities = ["{policy}"] }}'
        return f'namespace "default" {{ variables {{ {path} }} }}'
    if not block:
        return f'namespace "default" {{ capabilities = ["{word}"] }}'
    block = 'node_pool "*"' if block == "pool" else block
    return f'{block} {{ policy = "{policy}" }}'


async def add_token(player, number, rules, name=""):
    """Make the token that a step was asked with."""
    name = name or f"of-{number}"
    await player.put(f"/v1/acl/policy/{name}", {"Name": name, "Rules": rules})
    body = {"Name": name, "Type": "client", "Policies": [name]}
    token = await player.put("/v1/acl/token", body)
    player.ours[secret_of(player, number)] = token.json["SecretID"]


async def add_what_the_notes_say(player):
    await player.add_node()
    player.ours[player.steps[88]["path"].rpartition("/")[2]] = ALPHA["ID"]
    job = player.steps[80]["body"]["Job"]
    job = {**job, "TaskGroups": [{**job["TaskGroups"][0], "Count": 1}]}
    for name in ("ops", "ops-night"):
        await player.put("/v1/namespace", {"Name": name})
    source = {"Source": "x", "Format": "hcl2"}
    await player.put("/v1/jobs", {"Job": job | {"ID": "web"}, "Submission": source})
    await player.put("/v1/jobs?namespace=ops-night", {"Job": job | {"ID": "night"}})
    for path in ("app/config", "secret/x"):
        await player.put(f"/v1/var/{path}", {"Items": {"a": "b"}})
    await player.wait(1)
    (web,) = (await player.api.get("/v1/job/web/allocations", player.headers)).json
    (instance,) = player.steps[78]["json"]
    player.ours[instance["AllocID"]] = web["ID"]
    instance = instance | {"AllocID": web["ID"], "NodeID": ALPHA["ID"]}
    instance["ID"] = f"_nomad-task-{web['ID']}-group-g-web-"
    body = {"SecretID": SECRET_ID, "Services": [instance]}
    await player.put(f"/v1/node/{ALPHA['ID']}/services", body)
    await add_token(player, 25, player.steps[1]["body"]["Rules"], "every")
    await add_token(player, 34, 'namespace "default" { policy = "read" }')
    await add_token(player, 43, 'namespace "ops-*" { policy = "read" }')
