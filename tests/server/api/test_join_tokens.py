"""Tests join tokens: who may make them, which nodes they admit, and how their uses are counted."""

import asyncio

import pytest

from nodestate.errors import OutcomeUnknownError
from nodestate.fsm import join_tokens
from nodestate.fsm.admissions import is_trusted
from nodestate.model.acl import secret_digest
from nodestate.model.command import RegisterNodes
from nodestate.model.node import compute_class
from nodestate.model.node_id import node_key
from nodestate.model.secrets import redacted
from nodestate.model.text import NANOSECONDS
from nodestate.takeover.reading import read_snapshot
from tests.build import node_body
from tests.fsm.acls import uuid
from tests.fsm.saving import load, pieces_of
from tests.server.api.conftest import NODE_ID, SECRET
from tests.server.api.guarding import (
    DENIED,
    KINDS,
    NEW_NODE,
    OTHER_SECRET,
    WRITER,
    told,
)
from tests.server.api.histories import entries
from tests.server.api.restoring import SNAPSHOT, snapshot_of

PATH = "/v1/node/join-tokens"
ADMIN = KINDS["management"]
JOIN = "0123456789abcdef" * 2
ID = secret_digest(JOIN).hex()[:16]


async def create(guarded, secret=JOIN, key=None, **fields):
    body = {"SecretSHA256": secret_digest(secret).hex(), **fields}
    more = {"Idempotency_Key": key} if key else {}
    return await guarded.put(PATH, ADMIN, body, **more)


async def join(guarded, node_id=NEW_NODE, secret=JOIN, **fields):
    node = node_body(node_id, **{"SecretID": OTHER_SECRET, **fields})
    return await guarded.put("/v1/nodes", "", {"Node": node, "JoinSecret": secret})


async def used(guarded):
    return (await guarded.get(PATH, ADMIN)).each("Used")


def refusal(refused):
    return 403, refused.reason


async def test_a_node_with_a_join_token_joins_as_trusted_and_the_secret_is_stored_nowhere(
    guarded,
):
    api = guarded.api
    assert told(await join(guarded, secret="")) == DENIED
    created = await create(guarded)

    assert (await join(guarded)).status == 200

    state = api.replica.state()
    assert is_trusted(state, node_key(NEW_NODE))
    listed = await guarded.get(PATH, ADMIN)
    assert (listed.each("ID"), listed.each("Used")) == ([ID], [1])
    assert JOIN not in f"{api.proposer.commands} {api.logs} {pieces_of(state)}"
    assert "Secret" not in created.text + listed.text
    shown = str([redacted(one) for one in api.proposer.commands])
    assert str(secret_digest(JOIN)) not in shown
    assert load(pieces_of(state)).join_tokens == state.join_tokens


async def test_the_history_says_which_token_admitted_a_node(guarded):
    await create(guarded)
    await join(guarded)

    joined, created = await entries(guarded.api, "per_page=2", secret=ADMIN)

    changes = {one["Kind"]: one["ID"] for one in joined["Changes"]}
    assert changes == {"node": NEW_NODE, "join_token": ID}
    assert created["Operation"] == "join_token.create"
    assert "Secret" not in str(joined)


async def test_a_repeated_join_counts_once_and_works_after_the_token_is_deleted(
    guarded,
):
    await create(guarded, Uses=2)
    answers = await asyncio.gather(join(guarded), join(guarded))
    assert [one.status for one in answers] == [200, 200]
    assert await used(guarded) == [1]

    await guarded.ask("DELETE", f"/v1/node/join-token/{ID}", ADMIN)
    guarded.api.replica.linearizable_deadlines_s.clear()

    assert (await join(guarded)).status == 200
    assert guarded.api.replica.linearizable_deadlines_s == []


@pytest.mark.slow
@pytest.mark.parametrize("token", ["", WRITER], ids=["no token", "node:write"])
async def test_a_lagging_server_catches_up_to_find_a_join_token_and_its_pool(
    guarded, monkeypatch, token
):
    await create(guarded, NodePool="gpu")
    view = guarded.api.services.view
    missed, wait = [guarded.api.proposer.commands[-1]], view.wait_until_linearizable
    await guarded.ask("DELETE", f"/v1/node/join-token/{ID}", ADMIN)

    async def catch_up(*, deadline_s):
        while missed:
            guarded.apply(missed.pop())
        return await wait(deadline_s=deadline_s)

    monkeypatch.setattr(view, "wait_until_linearizable", catch_up)
    body = {"Node": node_body(NEW_NODE, SecretID=OTHER_SECRET), "JoinSecret": JOIN}

    assert (await guarded.put("/v1/nodes", token, body)).status == 200
    assert guarded.api.replica.state().nodes[node_key(NEW_NODE)].node_pool == "gpu"


@pytest.mark.slow
@pytest.mark.parametrize("is_applied", [False, True])
async def test_a_join_that_a_failover_leaves_in_doubt_counts_once(
    guarded, monkeypatch, is_applied
):
    await create(guarded)

    async def lose_answer(command, **_):
        if is_applied:
            guarded.apply(command)
        raise OutcomeUnknownError("the leader has changed")

    with monkeypatch.context() as patch:
        patch.setattr(guarded.api.proposer, "propose", lose_answer)
        assert (await join(guarded)).outcome == "unknown"

    assert (await join(guarded)).status == 200
    assert await used(guarded) == [1]


async def test_of_twenty_racing_agents_exactly_as_many_join_as_the_token_has_uses(
    guarded,
):
    api = guarded.api
    await create(guarded, Uses=7)
    api.proposer.gate.clear()  # all pass this server's own check: the log decides
    racing = asyncio.gather(*(join(guarded, uuid(100 + n)) for n in range(20)))
    await api.until(lambda: len(api.proposer.gate._waiters) == 20)
    api.proposer.gate.set()

    refused = [told(one) for one in await racing if one.status != 200]

    assert refused == [refusal(join_tokens.USED_UP)] * 13
    assert len(api.replica.state().nodes) == 2 + 7
    assert await used(guarded) == [7]


@pytest.mark.sweep
@pytest.mark.parametrize("end", ["EXPIRED", "USED_UP", "UNKNOWN"])
async def test_a_token_that_has_ended_is_refused_without_a_log_entry(guarded, end):
    api = guarded.api
    await create(guarded, TTL="1s")
    if end == "EXPIRED":
        await api.clock.step(1)
    elif end == "USED_UP":
        await join(guarded, uuid(100))
    else:
        await guarded.ask("DELETE", f"/v1/node/join-token/{ID}", ADMIN)
    count = len(api.proposer.commands)

    # The same for a node that exists: an ended token must not tell which do.
    for node_id in (NEW_NODE, NODE_ID):
        assert told(await join(guarded, node_id)) == refusal(getattr(join_tokens, end))
    assert len(api.proposer.commands) == count


async def test_a_join_tokens_expiry_is_checked_against_the_time_in_the_log_entry(
    guarded,
):
    await create(guarded, TTL="1m", Uses=2)
    await join(guarded)
    command = guarded.api.proposer.commands[-1]
    await guarded.put(f"/v1/node/{NEW_NODE}/purge", ADMIN)
    late = RegisterNodes(
        registrations=command.registrations,
        at_ns=command.at_ns + 60 * NANOSECONDS,
        seed=command.seed,
    )

    assert guarded.apply(late).registrations[0].refused == join_tokens.EXPIRED


async def test_a_join_token_neither_takes_over_an_existing_node_nor_makes_it_trusted(
    guarded,
):
    await create(guarded)
    await guarded.put(
        "/v1/nodes", WRITER, {"Node": node_body(NEW_NODE, SecretID=SECRET)}
    )

    assert told(await join(guarded)) == refusal(join_tokens.NODE_EXISTS)
    assert (await join(guarded, SecretID=SECRET)).status == 200

    assert not is_trusted(guarded.api.replica.state(), node_key(NEW_NODE))
    assert await used(guarded) == [0]


async def test_a_node_cannot_leave_its_join_tokens_pool_even_after_joining(guarded):
    other = (403, 'the node\'s join token allows only node pool "gpu"')
    await create(guarded, NodePool="gpu")
    assert told(await join(guarded, NodePool="prod")) == other
    assert await used(guarded) == [0]

    for secret in (JOIN, ""):
        assert (await join(guarded, secret=secret)).json["NodePool"] == "gpu"
        node = guarded.api.replica.state().nodes[node_key(NEW_NODE)]
        assert (node.node_pool, node.computed_class) == ("gpu", compute_class(node))
        assert told(await join(guarded, secret=secret, NodePool="prod")) == other


async def test_a_token_without_a_pool_lets_its_node_change_pools(guarded):
    await create(guarded)

    for secret, pool in ((JOIN, "gpu"), ("", "prod"), (JOIN, "gpu")):
        assert (await join(guarded, secret=secret, NodePool=pool)).status == 200
        assert guarded.api.replica.state().nodes[node_key(NEW_NODE)].node_pool == pool


@pytest.mark.parametrize("shown", [JOIN, f"nsjoin1.none.{JOIN}"])
async def test_a_join_token_is_no_acl_token(guarded, shown):
    await create(guarded)
    body = {"Node": node_body(NEW_NODE, SecretID=SECRET)}
    for answer in (
        await guarded.get("/v1/nodes", shown),
        await guarded.get(PATH, shown),
        await guarded.put("/v1/nodes", shown, body),
    ):
        assert answer.status == 403
        assert JOIN not in answer.text


async def test_a_join_secret_must_match_the_tokens_whole_digest_not_only_its_id(
    guarded,
):
    await create(guarded, SecretSHA256=ID.ljust(64, "0"))

    assert told(await join(guarded)) == refusal(join_tokens.UNKNOWN)


async def test_a_join_secret_sent_in_place_of_an_id_is_not_written_to_the_log(guarded):
    answer = await guarded.ask("DELETE", f"/v1/node/join-token/{JOIN}", ADMIN)

    assert answer.status == 404
    assert JOIN not in str(guarded.api.proposer.commands)


async def test_a_restore_undoes_neither_a_tokens_deletion_nor_its_use_count(guarded):
    await create(guarded)
    await create(guarded, "leaked")
    before = snapshot_of(guarded.api.replica.state())
    await join(guarded)
    leaked = secret_digest("leaked").hex()[:16]
    await guarded.ask("DELETE", f"/v1/node/join-token/{leaked}", ADMIN)

    assert (await guarded.put(SNAPSHOT, ADMIN, before)).status == 200

    assert await used(guarded) == [1]


async def test_an_import_brings_no_token_back_and_says_so(guarded, tmp_path):
    await create(guarded, Uses=5, NodePool="default")
    await join(guarded)
    state, saved = guarded.api.replica.state(), tmp_path / "backup.snap"
    saved.write_bytes(snapshot_of(state))

    imported = read_snapshot(saved)

    assert not imported.state.join_tokens
    assert imported.state.admissions == state.admissions
    assert ("join tokens", (ID,)) in [(o.what, o.names) for o in imported.report.notes]


async def test_a_batch_takes_no_join_token(guarded):
    await create(guarded)
    body = {"Nodes": [node_body(NEW_NODE)], "JoinSecret": JOIN}

    assert (await guarded.put("/v1/nodes", "", body)).status == 400


@pytest.mark.sweep
@pytest.mark.parametrize(
    "fields",
    [
        {"SecretSHA256": JOIN},
        {"TTL": "0"},
        {"TTL": "soon"},
        {"TTL": "9000h"},
        {"Uses": 0},
        {"NodePool": "all"},
        {"NodePool": "a b"},
    ],
)
async def test_an_invalid_join_token_field_is_named_and_no_token_is_made(
    guarded, fields
):
    answer = await create(guarded, **fields)

    assert (answer.status, answer.text.split()[0]) == (400, *fields)
    assert await used(guarded) == []


async def test_creating_a_token_again_does_not_reset_its_use_count(guarded):
    await create(guarded, key="k")
    await join(guarded)

    assert (await create(guarded, key="k")).json["Used"] == 1
    await create(guarded, "another")
    assert (await create(guarded)).status == 409


async def test_expired_or_used_up_join_tokens_make_room_and_valid_tokens_are_limited(
    guarded, monkeypatch
):
    monkeypatch.setattr(join_tokens, "JOIN_TOKENS_MAX", 2)
    await create(guarded, "brief", TTL="1s")
    await guarded.api.clock.step(1)
    await create(guarded)
    assert await used(guarded) == [0]
    await create(guarded, "second")
    assert (await create(guarded, "third")).status == 409

    await join(guarded)

    assert (await create(guarded, "third")).status == 200
    assert await used(guarded) == [0, 0]


async def test_used_up_join_tokens_are_dropped_only_from_a_full_table_and_valid_tokens_stay(
    guarded, monkeypatch
):
    monkeypatch.setattr(join_tokens, "JOIN_TOKENS_MAX", 3)
    await create(guarded, Uses=3)
    await create(guarded, "spent")
    for number, secret in enumerate((JOIN, JOIN, "spent")):
        await join(guarded, uuid(100 + number), secret)

    await create(guarded, "third")
    assert sorted(await used(guarded)) == [0, 1, 2]
    await create(guarded, "fourth")
    assert sorted(await used(guarded)) == [0, 0, 2]


async def test_creating_a_join_token_without_acls_is_400(api):
    answer = await api.put(PATH, {"SecretSHA256": secret_digest(JOIN).hex()})

    assert told(answer) == (400, "ACL support disabled")
