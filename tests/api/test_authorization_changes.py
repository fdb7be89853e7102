"""What ACLs permit while tokens, policies and records change."""

import asyncio

import pytest

from nodestate.calls.authorization import FRESH_S_MAX
from nodestate.errors import NoLeaderError
from nodestate.model.acl import CLIENT
from nodestate.model.command import PurgeNodes, RegisterNodes, Registration, SetDrain
from nodestate.model.text import Timestamp
from tests.api.conftest import NODE_PATH, SECRET
from tests.api.guarding import (
    DENIED,
    DRAIN,
    IN_TEAM,
    KEY,
    KINDS,
    NOT_FOUND,
    READER,
    READS_ALL,
    WRITER,
    guard,
    put_while,
    told,
)
from tests.api.working import schedule
from tests.build import job_body
from tests.fsm.acls import (
    change_token,
    delete_tokens,
    new_token,
    put_policies,
    put_tokens,
    secret_of,
    uuid,
)


@pytest.fixture
async def guarded(make_api):
    return await guard(await make_api(acl_enabled=True))


# While a change is on its way


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (delete_tokens(uuid(5)), NOT_FOUND),
        (put_policies(writing=READS_ALL), DENIED),
        (change_token(5, policies=("reading",)), DENIED),
    ],
)
async def test_what_is_taken_away_meanwhile_permits_nothing(guarded, change, expected):
    assert told(await put_while(guarded, WRITER, change)) == expected
    node = guarded.api.replica.state().node(KEY)
    assert not node.drain


@pytest.mark.parametrize(
    ("secret", "change"),
    [
        (WRITER, put_policies(other=READS_ALL)),
        (WRITER, change_token(5, policies=("writing", "reading"))),
        (WRITER, delete_tokens(uuid(4))),
        (KINDS["management"], put_policies(writing=READS_ALL)),
        (SECRET, put_policies(writing=READS_ALL)),
    ],
)
async def test_what_is_still_permitted_is_done_once(guarded, secret, change):
    answer = await put_while(guarded, secret, change)

    assert answer.status == 200
    drains = [one for one in guarded.api.proposer.commands if isinstance(one, SetDrain)]
    outcomes = guarded.api.replica.state().node(KEY)
    assert outcomes.modify_index == answer.index
    assert len({one.at_ns for one in drains}) == 1


# Where this server lags behind


def lagging(guarded, *commands):
    """Let what was done elsewhere come to be known here once the leader is asked."""
    replica = guarded.api.replica
    wait = replica.wait_until_linearizable

    async def catch_up(*, deadline_s):
        for command in commands:
            guarded.apply(command)
        replica.wait_until_linearizable = wait
        return await wait(deadline_s=deadline_s)

    replica.wait_until_linearizable = catch_up


NEW = put_tokens(new_token(9, policies=("writing",)))


async def test_a_token_made_elsewhere_is_good_here(guarded):
    lagging(guarded, NEW)

    assert (await guarded.put(f"{NODE_PATH}/drain", secret_of(9), DRAIN)).status == 200


async def test_so_are_rules_that_only_the_record_can_tell(guarded):
    secret = guarded.may(pools='node_pool "a" { policy = "write" }')
    rules = 'node_pool "b" { policy = "write" }'
    lagging(guarded, put_policies(**{"pools-21": rules}))

    answer = await guarded.put("/v1/node/pools", secret, {"Name": "b"})
    gone = await guarded.put("/v1/node/pools", secret, {"Name": "a"})

    assert (answer.status, told(gone)) == (200, DENIED)


async def test_a_stale_read_takes_what_is_known_here(guarded):
    lagging(guarded, NEW)

    assert told(await guarded.get("/v1/nodes?stale", secret_of(9))) == NOT_FOUND


async def test_a_token_deleted_elsewhere_permits_no_consistent_read(guarded):
    lagging(guarded, delete_tokens(uuid(4)))

    assert told(await guarded.get("/v1/nodes?consistent", READER)) == NOT_FOUND


async def test_nor_what_no_log_could_refuse(guarded):
    lagging(guarded, delete_tokens(uuid(6)))

    answer = await guarded.put(
        "/v1/operator/raft/transfer-leadership", KINDS["management"]
    )

    assert told(answer) == NOT_FOUND


async def test_nor_what_an_agent_does_whose_node_is_another_by_now(guarded):
    known = guarded.api.replica.state().node(KEY)
    assert known is not None
    other = Registration(key=KEY, node=known, secret_sha256=b"o" * 32)
    lagging(
        guarded,
        PurgeNodes(keys=(KEY,), at_ns=1, seed=b"s" * 16),
        RegisterNodes(registrations=(other,), at_ns=1, seed=b"s" * 16),
    )

    answer = await guarded.put(f"{NODE_PATH}/drain", SECRET, DRAIN)

    assert told(answer) == NOT_FOUND
    node = guarded.api.replica.state().node(KEY)
    assert not node.drain


@pytest.mark.parametrize("query", ["", "?stale=false"])
async def test_nor_a_read_that_is_not_to_be_stale(guarded, query):
    lagging(guarded, delete_tokens(uuid(6)))

    answer = await guarded.get(f"/v1/operator/snapshot{query}", KINDS["management"])

    assert told(answer) == NOT_FOUND


@pytest.mark.parametrize(
    ("method", "path"),
    [
        ("GET", "/v1/operator/snapshot"),
        ("GET", "/v1/operator/raft/configuration"),
        ("PUT", "/v1/operator/raft/transfer-leadership"),
    ],
)
async def test_nor_when_the_leader_first_does_not_answer(guarded, method, path):
    lagging(guarded, delete_tokens(uuid(6)))
    replica = guarded.api.replica
    catch_up, is_lost = replica.wait_until_linearizable, [True]

    async def lose_the_first(*, deadline_s):
        if is_lost:
            is_lost.clear()
            raise NoLeaderError("No cluster leader")
        return await catch_up(deadline_s=deadline_s)

    replica.wait_until_linearizable = lose_the_first
    asking = asyncio.create_task(guarded.ask(method, path, KINDS["management"]))
    await guarded.api.pass_time(asking, 1)

    assert told(await asking) == NOT_FOUND


async def test_without_a_leader_a_refusal_is_not_waited_for(guarded):
    guarded.api.leadership.leader_id = None

    assert told(await guarded.get("/v1/nodes", KINDS["unknown"])) == NOT_FOUND
    assert (await guarded.get("/v1/nodes?stale", READER)).status == 200


async def test_a_leader_that_does_not_answer_is_not_waited_for_long(guarded):
    replica = guarded.api.replica
    replica.linearizable_deadlines_s.clear()
    replica.read_errors.append(NoLeaderError("No cluster leader"))

    assert told(await guarded.get("/v1/nodes", KINDS["unknown"])) == NOT_FOUND
    assert replica.linearizable_deadlines_s == [FRESH_S_MAX]


async def test_nonsense_costs_the_leader_nothing(guarded):
    guarded.api.replica.linearizable_deadlines_s.clear()

    await guarded.get("/v1/nodes", KINDS["malformed"])
    await guarded.get("/v1/nodes", READER)

    assert guarded.api.replica.linearizable_deadlines_s == []


# Where the answer is from a later state than the one that permitted it


async def after_a_wait(guarded, path, secret, change):
    """Ask a server that was cut off, and have the change come with its recovery."""
    api = guarded.api
    api.replica.caught_up = False
    timers_before = api.clock.timer_count()
    asking = asyncio.create_task(guarded.get(path, secret))
    await api.until(lambda: api.clock.timer_count() > timers_before)
    guarded.apply(change)
    api.replica.caught_up = True
    await api.pass_time(asking, 1.0)
    return await asking


@pytest.mark.parametrize(
    "path",
    ["/v1/nodes", "/v1/job/web", "/v1/acl/token/self", "/v1/event/stream?topic=Node"],
)
async def test_a_server_that_was_cut_off_answers_nobody_who_is_gone(guarded, path):
    answer = await after_a_wait(guarded, path, READER, delete_tokens(uuid(4)))

    assert told(answer) == NOT_FOUND


async def test_a_stream_that_waits_for_an_index_is_permitted_when_it_begins(guarded):
    lagging(guarded, delete_tokens(uuid(4)))

    answer = await guarded.get("/v1/event/stream?topic=Node&index=999", READER)

    assert told(answer) == NOT_FOUND


@pytest.mark.parametrize("parameters", ["", "?stale"])
async def test_who_is_no_manager_any_more_is_told_no_secret(guarded, parameters):
    lagging(guarded, delete_tokens(uuid(6)))

    path = f"/v1/acl/token/{uuid(5)}{parameters}"

    assert told(await guarded.get(path, KINDS["management"])) == NOT_FOUND


@pytest.mark.parametrize("parameters", ["", "?stale", "?stale=true"])
async def test_nor_given_a_snapshot_which_has_all_of_them(guarded, parameters):
    lagging(guarded, delete_tokens(uuid(6)))

    answer = await guarded.get(
        f"/v1/operator/snapshot{parameters}", KINDS["management"]
    )

    assert told(answer) == NOT_FOUND


@pytest.mark.parametrize("path", ["/v1/operator/snapshot", f"/v1/acl/token/{uuid(5)}"])
async def test_a_server_that_was_removed_shows_no_secrets(guarded, path):
    guarded.api.leadership.lose(None)
    answer = await guarded.api.within(
        10, guarded.get(f"{path}?stale", KINDS["management"])
    )

    status, text = told(answer)
    assert status == 503
    assert "was removed" in text


@pytest.mark.parametrize(
    "path", ["/v1/allocations?namespace=*", "/v1/evaluations?namespace=*&per_page=9"]
)
async def test_who_becomes_less_while_waiting_sees_less(guarded, path):
    manager = KINDS["management"]
    index = (await guarded.get(path, manager)).index
    reading = asyncio.create_task(guarded.get(f"{path}&index={index}", manager))
    await guarded.api.until_waiting()

    guarded.apply(put_policies(team=IN_TEAM))
    guarded.apply(change_token(6, type=CLIENT, policies=("team",)))
    body = {"Job": job_body("more")}
    assert (await guarded.put("/v1/jobs", WRITER, body)).status == 200
    schedule(guarded.api)

    assert {one["Namespace"] for one in (await reading).json} == {"team"}


async def test_a_token_that_ends_while_it_waits_is_shown_nothing(guarded):
    clock = guarded.api.clock
    end = Timestamp(clock.now_ns() + 5 * 10**9)
    guarded.apply(put_tokens(new_token(9, policies=("reading",), expiration_time=end)))
    index = (await guarded.get(NODE_PATH, secret_of(9))).index
    path = f"{NODE_PATH}?index={index}&wait=10s"
    reading = asyncio.create_task(guarded.get(path, secret_of(9)))
    await guarded.api.until_waiting()

    await clock.step(20)

    ended = await guarded.get(NODE_PATH, KINDS["expired"])
    assert told(await reading) == told(ended)
    assert ended.status == 403
