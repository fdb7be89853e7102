"""Tests that a restore destroys nothing that its request has not consented to."""

import pytest
from msgspec.structs import replace

from nodestate.fsm.state import State
from nodestate.model.acl import ACLPolicy
from nodestate.model.command import AddRestorePiece, FinishRestore
from nodestate.model.holds import SHUTDOWN, with_holds
from nodestate.model.node_rule import NodeRule
from nodestate.storage.encryption import KEYRING_FILE
from nodestate.storage.snapshot_format import SnapshotMeta
from tests.build import external_body, new_state
from tests.fsm.saving import pieces_of
from tests.fsm.work import job, register_job
from tests.planning.test_restores import AWAY, BATCH, DB, FIRST, state_of
from tests.server.api.conftest import NODE_PATH, running_api
from tests.server.api.restoring import file_of, restore, snapshot_of
from tests.server.api.working import submit

VARIABLE, BODY = "/v1/var/app/db", {"Items": {"password": "secret"}}
THEIRS = SnapshotMeta(index=70, term=3, cluster_id="theirs")


@pytest.fixture
async def foreign():
    """Another cluster's snapshot, with one job, and a variable whose key is elsewhere."""
    async with running_api() as other:
        other.replica.apply(register_job(job("theirs")))
        await other.put("/v1/var/theirs", BODY)
        return file_of(pieces_of(other.replica.state().shallow_copy()), THEIRS)


def is_restored(api):
    return ("default", "theirs") in api.replica.state().jobs


async def close_node(api):
    await api.register()
    return await api.put(f"{NODE_PATH}/eligibility", {"Eligibility": "ineligible"})


async def hold_node(api, owner="oncall"):
    await api.register()
    return await api.put(f"{NODE_PATH}/hold/{owner}", {})


async def hold_node_that_is_shut_down(api):
    await hold_node(api)
    state = api.replica.state()
    ((key, node),) = state.nodes.items()
    shutdown = replace(node.holds[0], owner=SHUTDOWN)
    state.put_at(State.nodes, key, with_holds(node, [*node.holds, shutdown]))


async def store(api, table, record):
    api.replica.state().put(table, record)


OWNED = {
    "1 job": submit,
    "1 variable": lambda api: api.put(VARIABLE, BODY),
    "1 external node": lambda api: api.put("/v1/nodes", {"Node": external_body()}),
    "1 closed node": close_node,
    "1 closed node,": hold_node,
    "1 closed node, and": hold_node_that_is_shut_down,
    "1 node pool": lambda api: api.put(
        "/v1/node/pools", {"Name": "gpu", "Description": "ours"}
    ),
    "1 namespace": lambda api: api.put("/v1/namespace", {"Name": "staging"}),
    "1 node rule": lambda api: store(api, State.node_rules, NodeRule(name="r")),
    "1 ACL policy": lambda api: store(api, State.acl_policies, ACLPolicy(name="p")),
}


@pytest.mark.sweep
@pytest.mark.parametrize("loss", OWNED)
async def test_another_clusters_snapshot_replaces_what_users_made_only_if_asked(
    api, foreign, loss
):
    await OWNED[loss](api)
    commands = [*api.proposer.commands]

    refused = await restore(api, foreign)

    assert (refused.status, refused.outcome) == (412, "none")
    assert f"This cluster loses its {loss}" in refused.text
    assert "send same_cluster=false, or" in refused.text
    assert api.proposer.commands == commands
    assert (await restore(api, foreign, "?same_cluster=false")).status == 200
    assert is_restored(api)


async def test_the_first_token_is_nothing_to_lose_but_a_second_one_is(foreign):
    statuses = []
    for further_count in (0, 1):
        async with running_api(acl_enabled=True) as api:
            first = (await api.put("/v1/acl/bootstrap", None)).json["SecretID"]
            for _ in range(further_count):
                body = b'{"Type": "management"}'
                await api.ask("PUT", "/v1/acl/token", body, {"X-Nomad-Token": first})
            statuses.append((await restore(api, foreign, X_Nomad_Token=first)).status)

    assert statuses == [200, 412]


async def test_the_refusal_says_that_the_snapshots_tokens_would_turn_acls_on(api):
    async with running_api(acl_enabled=True) as other:
        await other.put("/v1/acl/bootstrap", None)
        guarded = file_of(pieces_of(other.replica.state().shallow_copy()), THEIRS)

    refused = await restore(api, guarded, "?same_cluster")

    assert refused.status == 412
    assert "stops working: go on with one of the snapshot's" in refused.text


async def test_a_cluster_that_only_agents_have_joined_takes_any_snapshot(api, foreign):
    await api.register(NodePool="gpu")

    assert (await restore(api, foreign)).status == 200
    assert is_restored(api)


@pytest.mark.parametrize("flag", ["same_cluster", "all_keys"])
async def test_a_flag_refuses_the_snapshot_even_in_an_empty_cluster(api, foreign, flag):
    refused = await restore(api, foreign, f"?{flag}=true")

    assert (refused.status, api.proposer.commands) == (412, [])
    assert f"send {flag}=false, or" in refused.text


@pytest.mark.parametrize("overtaken", [AddRestorePiece, FinishRestore])
async def test_a_write_that_races_with_the_restore_is_not_destroyed(overtaken):
    content = file_of(pieces_of(new_state()), THEIRS)
    async with running_api() as api:
        propose = api.proposer.propose

        async def overtaking(command, **how):
            if isinstance(command, overtaken):
                api.replica.apply(register_job(job("ours")))
            return await propose(command, **how)

        api.proposer.propose = overtaking
        refused = await restore(api, content)

    state = api.replica.state()
    assert (refused.status, refused.outcome) == (412, "none")
    assert ([*state.jobs], state.restore) == ([("default", "ours")], None)


async def test_the_retry_of_a_restore_into_an_empty_cluster_is_not_refused(
    api, foreign
):
    await restore(api, foreign, Idempotency_Key="first")
    await api.put(VARIABLE, BODY)

    again = await restore(api, foreign, Idempotency_Key="first")
    another = await restore(api, foreign, Idempotency_Key="second")

    assert (again.status, again.headers["idempotency-replayed"]) == (200, "true")
    assert (another.status, (await api.get(VARIABLE)).status) == (412, 200)


async def test_a_variable_without_its_key_replaces_a_readable_one_only_if_asked(api):
    await api.put(VARIABLE, BODY)
    own, (key_id,) = snapshot_of(api.replica.state()), api.replica.state().root_keys
    await api.put("/v1/operator/keyring/rotate", None)
    await api.put(VARIABLE, BODY)
    await api.ask("DELETE", f"/v1/operator/keyring/key/{key_id}")
    await api.services.keyring.erase_removed()
    keys = api.disk.read_file(KEYRING_FILE)

    refused = await restore(api, own)

    assert (refused.status, "default/app/db" in refused.text) == (412, True)
    assert (await api.get(VARIABLE)).json["Items"] == BODY["Items"]
    assert (await restore(api, own, "?all_keys=false")).status == 200
    # Now the variable is unreadable anyway.
    assert (await restore(api, own)).status == 200
    assert api.disk.read_file(KEYRING_FILE) == keys


@pytest.mark.parametrize(
    ("stored", "concern"),
    [
        (DB, 'would leave the latest data of 1 disk behind: "web.g[0] on n2"'),
        (BATCH, 'would run 1 batch job again: "web"'),
    ],
)
async def test_a_restore_that_forgets_work_needs_a_consent_of_its_own(
    api, stored, concern
):
    saved, present = snapshot_of(state_of(stored, FIRST)), state_of(stored, *AWAY)
    state = api.replica.state()
    for key, node in present.nodes.items():
        state.put_at(State.nodes, key, node)
    state.put(State.jobs, stored)
    for one in AWAY:
        state.put(State.allocations, one)

    refused = await restore(api, saved, "?same_cluster=false&all_keys=false")

    assert (refused.status, refused.outcome) == (412, "none")
    assert concern in refused.text
    assert "'nodestate operator snapshot restore -forget-work'" in refused.text
    assert (await restore(api, saved, "?keep_work=false")).status == 200
    assert [*api.replica.state().allocations] == [FIRST.id]
