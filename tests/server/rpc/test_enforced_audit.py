"""Tests whom a server still serves, over RPC and HTTP, while its enforced audit log fails."""

import errno
import json

import pytest

from nodestate.errors import RpcError
from nodestate.server.calls.audit import RETRY_S, AuditFile
from tests.build import instance_body, node_body
from tests.server.api.conftest import NODE_ID, NODE_PATH, OTHER_ID, SECRET
from tests.server.api.guarding import OTHER_SECRET

DRAIN = {"Deadline": 10**12}
EVENTS = [{"Message": "driver is back"}]
EXTERNAL = {"Name": "switch", "Datacenter": "dc1", "External": True}


@pytest.fixture
async def failing(serve, tmp_path, monkeypatch):
    """A server whose disk for the audit log is full, an agent, and its allocation's id."""

    def append(file, lines):
        raise OSError(errno.ENOSPC, "No space left on device")

    served = await serve(audit_file=str(tmp_path / "audit"), audit_enforced=True)
    agent = await served.join()
    allocation_id = await served.place()
    monkeypatch.setattr(AuditFile, "append", append)
    assert (await served.api.put("/v1/nodes", {"Node": EXTERNAL})).status == 200
    assert served.api.gauge("nodestate_api_audit_failing") == 1
    return served, agent, allocation_id


async def test_an_agent_is_served_over_rpc_and_audited_later(
    failing, tmp_path, monkeypatch
):
    served, agent, allocation_id = failing
    instance = instance_body(allocation_id)
    calls = {
        "ServiceRegistration.Upsert": {"Services": [instance]},
        "Node.UpdateAlloc": {
            "Alloc": [{"ID": allocation_id, "ClientStatus": "running"}]
        },
    }

    await served.join()
    for method, fields in calls.items():
        await agent.call(method, **fields)

    monkeypatch.undo()
    await served.api.clock.step(RETRY_S)
    await served.api.until(lambda: not served.api.gauge("nodestate_api_audit_failing"))
    await served.api.services.audit.wait_until_written()
    lines = (tmp_path / "audit").read_text().splitlines()
    assert [json.loads(line)["route"] for line in lines[-3:]] == [
        "Node.Register",
        *calls,
    ]


async def test_an_agent_is_served_over_http(failing):
    served, _, allocation_id = failing
    bodies = {
        "services": {"Services": [instance_body(allocation_id)]},
        "allocations": {"Alloc": [{"ID": allocation_id, "ClientStatus": "running"}]},
    }

    for name, body in bodies.items():
        headers = {"X-Nomad-Token": SECRET}
        answer = await served.api.ask("PUT", f"{NODE_PATH}/{name}", body, headers)
        assert answer.status == 200, (name, answer.text)
    await served.api.register()


async def test_a_failing_audit_log_refuses_agent_writes_that_running_work_does_not_need(
    failing,
):
    served, agent, allocation_id = failing
    before = len(served.api.proposer.commands)
    bodies = {
        "task-tokens": {"AllocID": allocation_id},
        "events": {"NodeEvents": EVENTS},
        "condition/disk": {"Healthy": True},
        "drain": {"DrainSpec": DRAIN},
        "shutdown": DRAIN,
    }
    calls = {
        "ServiceRegistration.DeleteByID": {"ID": instance_body(allocation_id)["ID"]},
        "Node.EmitEvents": {"NodeEvents": {NODE_ID: EVENTS}},
        "Node.UpdateDrain": {"DrainStrategy": DRAIN},
    }

    for name, body in bodies.items():
        headers = {"X-Nomad-Token": SECRET}
        answer = await served.api.ask("PUT", f"{NODE_PATH}/{name}", body, headers)
        assert answer.status == 503, name
    for method, fields in calls.items():
        with pytest.raises(RpcError, match="audit_enforced"):
            await agent.call(method, **fields)

    assert len(served.api.proposer.commands) == before


async def test_nomads_agent_may_change_its_metadata_only_as_it_starts(failing):
    served, _, _ = failing

    await served.join(Status="initializing", Meta={"rack": "1"})
    await served.join(Status="ready", Meta={"rack": "1"})
    with pytest.raises(RpcError, match="audit_enforced"):
        await served.join(Status="ready", Meta={"rack": "2"})


async def test_users_and_new_nodes_are_refused(failing):
    served, agent, _ = failing
    before = len(served.api.proposer.commands)

    for path, body, token in (
        ("/v1/nodes", {"Node": node_body(OTHER_ID)}, SECRET),
        ("/v1/nodes", {"Nodes": [node_body(NODE_ID), node_body(OTHER_ID)]}, ""),
        ("/v1/nodes", {"Node": node_body(NODE_ID, SecretID=OTHER_SECRET)}, ""),
        ("/v1/nodes", {"Node": EXTERNAL}, ""),
        (f"{NODE_PATH}/drain", {"DrainSpec": DRAIN}, ""),
        (f"/v1/node/{OTHER_ID}/drain", {"DrainSpec": DRAIN}, SECRET),
        (f"{NODE_PATH}/purge", None, SECRET),
    ):
        answer = await served.api.ask("PUT", path, body, {"X-Nomad-Token": token})
        assert (answer.status, answer.outcome) == (503, "none"), body
    for method in ("Node.Deregister", "Node.Evaluate", "Node.UpdateEligibility"):
        with pytest.raises(RpcError, match="audit_enforced"):
            await agent.call(method)
    with pytest.raises(RpcError, match="audit_enforced"):
        await agent.client.call(
            "Node.UpdateDrain", {"NodeID": NODE_ID, "DrainStrategy": DRAIN}
        )
    with pytest.raises(RpcError, match="audit_enforced"):
        await served.join(OTHER_ID, OTHER_SECRET)

    assert len(served.api.proposer.commands) == before


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("is_enforced", "path", "body", "is_awaited"),
    [
        (True, f"{NODE_PATH}/evaluate", {}, True),
        (True, f"{NODE_PATH}/allocations", {"SecretID": SECRET, "Alloc": []}, True),
        (True, f"{NODE_PATH}/heartbeat", {"SecretID": OTHER_SECRET}, False),
        (True, "/v1/search", {"Context": "nodes"}, False),
        (False, f"{NODE_PATH}/evaluate", {}, False),
    ],
)
async def test_only_an_enforced_write_waits_for_its_audit_line(
    *, serve, tmp_path, monkeypatch, is_enforced, path, body, is_awaited
):
    served = await serve(audit_file=str(tmp_path / "audit"), audit_enforced=is_enforced)
    await served.join()
    waits = []

    async def note_wait():
        waits.append(path)

    with monkeypatch.context() as patch:
        patch.setattr(served.api.services.audit, "wait_until_written", note_wait)
        await served.api.put(path, body)

    assert bool(waits) == is_awaited
