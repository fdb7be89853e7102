"""Tests that all real servers tell the same history, through kills and restarts."""

import asyncio
import json
from contextlib import suppress
from functools import partial

import aiohttp
import pytest

from nodestate.clock import SystemClock, SystemIdSource
from tests.build import NODE_ID, job_body, node_body
from tests.cli.conftest import run_command
from tests.cluster.running import POLL_S, QUICK, kill_all, served
from tests.server.api.working import DRIVERS, ROOM
from tests.waiting import read_soon, soon

pytestmark = pytest.mark.slow

OTHER_ID = "12345678-aaaa-bbbb-cccc-0123456789ab"
NODE = f"/v1/node/{NODE_ID}"
PATHS = ("/v1/nodes", NODE, "/v1/jobs", "/v1/allocations")
STORY = [
    ("node.register", "root", ""),
    ("node.eligibility", "ci", "kernel update"),
    ("node.hold", "alice", "défaut de lüfter"),
    ("node.drain", "ci", "reboot"),
    ("node.drain_complete", "", ""),
    ("node.hold", "alice", "nearly done"),
    ("node.end_holds", "", ""),
    ("node.eligibility", "ci", "updated"),
]


async def witness(cluster, files, path, seen):
    """Keep each answer of a blocking read, by its index."""
    index = 0
    while True:
        with suppress(aiohttp.ClientError):
            answer = await cluster.get(files, f"{path}?index={index}")
            if answer.status == 200:
                index = answer.index
                seen.setdefault((path, index), set()).add(answer.body)
                continue
        await asyncio.sleep(5 * POLL_S)


async def play(cluster, tokens):
    async def run(who, line, reason, *, on, may_fail=False):
        environment = {"NODESTATE_ADDR": on.url, "NODESTATE_TOKEN": tokens[who]}
        ports = {"clock": SystemClock(), "ids": SystemIdSource()}
        words = [*line.split(), "-m", reason]
        ran = await asyncio.to_thread(
            run_command, words, environment=environment, **ports
        )
        assert ran.code == 0 or may_fail, ran.err
        return ran.code == 0

    async def until_node(is_so):
        read = partial(cluster.read, cluster.running[0], NODE)
        await read_soon(read, lambda answer: is_so(answer.json))

    leader, follower, other = await cluster.roles()
    await run("ci", "node eligibility -disable web1", "kernel update", on=follower)
    await run("alice", "node hold add -owner alice web1", STORY[2][2], on=other)
    await run("ci", "node drain -enable -force -detach -yes web1", "reboot", on=leader)
    await until_node(lambda node: (node["LastDrain"] or {}).get("Status") == "complete")
    cluster.processes[(await cluster.wait_for_leader()).name].kill()
    await cluster.wait_for_leader(cluster.running)
    await run("ci", "job scale -detach web 2", "more load", on=cluster.running[0])
    kill_all(cluster.processes.values())
    cluster.start_all()
    await cluster.wait_for_leader()
    # On a busy machine the end may have passed before the write arrives.
    shorten = "node hold add -owner alice -for 500ms web1"
    await soon(lambda: run("alice", shorten, "nearly done", on=other, may_fail=True))
    await until_node(lambda node: "Holds" not in node)
    await run("ci", "node eligibility -enable web1", "updated", on=follower)
    await run("alice", "operator raft transfer", "tired", on=other, may_fail=True)


async def test_all_servers_serve_the_history_and_reads_of_past_states(make_cluster):
    cluster = make_cluster(acl_enabled=True, snapshot_entries=10, **QUICK)
    async with cluster:
        first = cluster.servers[0]

        async def put(path, body):
            return await served(lambda: cluster.put(first, path, body))

        async def new_token(name):
            token = await put("/v1/acl/token", {"Name": name, "Type": "management"})
            return token.json["SecretID"]

        headers = cluster.session.headers
        headers["X-Nomad-Token"] = (await put("/v1/acl/bootstrap", {})).json["SecretID"]
        tokens = {name: await new_token(name) for name in ("root", "ci", "alice")}
        headers["X-Nomad-Token"] = tokens["root"]
        fields = {"NodeResources": ROOM, "Drivers": DRIVERS}
        began = await put("/v1/nodes", {"Node": node_body(Name="web1", **fields)})
        await put("/v1/jobs", {"Job": job_body()})

        async def is_placed():
            return (await cluster.read(first, "/v1/allocations")).json

        await soon(is_placed)
        await put("/v1/nodes", {"Node": node_body(OTHER_ID, Name="web2", **fields)})
        seen = {}
        async with asyncio.TaskGroup() as group:
            witnesses = [
                group.create_task(witness(cluster, files, path, seen))
                for files in cluster.servers
                for path in PATHS
            ]
            await play(cluster, tokens)
            for task in witnesses:
                task.cancel()

        async def told_alike():
            path = "/v1/history?per_page=200&consistent"
            pages = [(await cluster.read(one, path)).json for one in cluster.servers]
            is_alike = len({json.dumps(one["Entries"]) for one in pages}) == 1
            return is_alike and not any(one["Gaps"] for one in pages) and pages[0]

        entries = (await soon(told_alike))["Entries"][::-1]
        of_node = (await cluster.read(first, f"{NODE}/history")).json["Entries"][::-1]
        assert [(e["Operation"], e["ActorName"], e["Reason"]) for e in of_node] == STORY
        drained, held_again = of_node[4]["Index"], of_node[5]["Index"]
        between = [e for e in entries if drained < e["Index"] < held_again]
        told = [e["Reason"] or e["Operation"] for e in between]
        scaled = told.index("more load")
        assert "leader.elect" in {*told[:scaled]} & {*told[scaled:]}

        (asked,) = [one for one in entries if one["Operation"] == "member.ask"]
        assert (asked["ActorName"], asked["Reason"]) == ("alice", "tired")

        for path in PATHS:
            witnessed = sorted(index for one, index in seen if one == path)
            assert len(witnessed) > 1
            for index in range(began.index, entries[-1]["Index"] + 1):
                then = f"{path}?at_index={index}"
                (past,) = {await cluster.read(one, then) for one in cluster.servers}
                assert all(one <= past.index for one in witnessed if one <= index)
                assert past.index <= index
                assert seen.get((path, past.index), {past.body}) == {past.body}, then
