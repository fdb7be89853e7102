"""Tests how a node is admitted as an agent: by its registration, a join token or an upgrade."""

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from nodestate.fsm import join_tokens
from nodestate.model.admission import Admission
from nodestate.model.command import (
    AdmitAgents,
    CreateJoinToken,
    RaiseVersion,
    SetForeignIndex,
    SetHold,
)
from nodestate.model.join_token import JoinToken, join_token_id
from nodestate.model.text import Timestamp
from nodestate.model.versions import LATEST_VERSION
from tests.build import key
from tests.fsm.entries import (
    N1,
    N2,
    N3,
    OTHER_SECRET,
    SECRET,
    SEED,
    START_NS,
    Log,
    register,
    registration,
)
from tests.fsm.work import WorkLog, healthy, placement, register_job


def agent(node_key=N1, attributes=None, pool="default", **fields):
    sent = registration(node_key, attributes=attributes, node_pool=pool)
    return register(replace(sent, **{"is_agent": True} | fields))


def create(secret=b"j", ends_ns=START_NS + 1, **fields):
    token = JoinToken(
        id=join_token_id(secret),
        secret_sha256=secret,
        expiration_time=Timestamp(ends_ns),
        **fields,
    )
    return CreateJoinToken(at_ns=START_NS, token=token)


def join(node_key, secret=b"j", pool="default"):
    return agent(node_key, pool=pool, is_agent=False, join_sha256=secret)


@pytest.mark.parametrize(
    ("version", "is_over_http", "is_noted"),
    [(LATEST_VERSION, False, False), (7, True, True), (6, True, False)],
)
def test_an_admission_records_whether_the_agent_came_over_http(
    version, is_over_http, is_noted
):
    log = Log(register(registration(N2), registration(N3)), version=version)
    shown = {N2: SECRET, N3: OTHER_SECRET, key(4): SECRET}

    log.accept(agent(is_over_http=is_over_http))
    for task_key in b"first", b"second":
        log.accept(
            AdmitAgents(
                at_ns=1,
                secrets_sha256=shown,
                task_key=task_key,
                is_over_http=is_over_http,
            )
        )

    admitted = Admission(is_agent=True, is_over_http=is_noted)
    assert log.state.admissions == {N1: admitted, N2: admitted}
    assert list(log.state.task_keys.values()) == [b"first"]


def test_the_upgrade_marks_nodestate_agents_and_pool_bound_agents_as_over_http():
    ours = {"nodestate.version": "1"}
    log = Log(
        agent(N1, ours),
        agent(N2),
        create(node_pool="gpu"),
        join(N3, pool="gpu"),
        agent(key(4), ours, is_agent=False),
        version=6,
    )

    log.accept(RaiseVersion(at_ns=1, version=LATEST_VERSION))

    assert log.state.admissions == {
        N1: Admission(is_agent=True, is_over_http=True),
        N2: Admission(is_agent=True),
        N3: Admission(is_agent=True, is_over_http=True, node_pool="gpu"),
    }


def test_a_join_token_admits_new_nodes_within_its_uses_pool_and_expiry():
    log = Log(register(), create(uses=2, node_pool="gpu"), create(b"old", START_NS))

    def refusal(command):
        refused = log.accept(command).registrations[0].refused
        return refused and (refused.code, refused.reason)

    other_pool = "forbidden", 'the node\'s join token allows only node pool "gpu"'
    assert refusal(join(N2)) == other_pool
    assert refusal(join(N2, b"old")) == ("forbidden", "the join token has expired")
    taking_over = agent(
        pool="gpu", is_agent=False, join_sha256=b"j", secret_sha256=OTHER_SECRET
    )
    assert refusal(taking_over)[0] == "forbidden"
    assert refusal(join(N2, pool="gpu")) is refusal(join(N3, pool="gpu")) is None
    token = log.state.join_tokens[join_token_id(b"j")]
    assert (token.used, token.create_index, token.modify_index) == (2, 1001, log.index)
    assert refusal(join(key(4), pool="gpu")) == (
        "forbidden",
        "the join token is used up",
    )
    assert refusal(agent(N2)) == other_pool
    assert log.state.admissions[N2] == Admission(
        is_agent=True, node_pool="gpu", is_over_http=True
    )


def test_a_new_join_token_evicts_expired_tokens_and_at_the_limit_used_tokens(
    monkeypatch,
):
    monkeypatch.setattr(join_tokens, "JOIN_TOKENS_MAX", 3)
    log = Log(
        create(b"old", START_NS), create(b"j"), join(N1), create(b"a"), create(b"b")
    )

    def secrets():
        return [one.secret_sha256 for one in log.state.join_tokens.values()]

    assert secrets() == [b"j", b"a", b"b"]
    assert log.refuse(create(b"j")) == join_tokens.DUPLICATE
    log.accept(create(b"c"))
    assert secrets() == [b"a", b"b", b"c"]
    assert log.refuse(create(b"d")) == join_tokens.TOO_MANY


# An agent that comes from another cluster


def foreign(index, secret=SECRET):
    return SetForeignIndex(
        at_ns=START_NS + 5, key=N1, secret_sha256=secret, foreign_index=index, seed=SEED
    )


def test_a_foreign_agent_gets_its_node_held_and_its_pending_allocations_lost():
    log = WorkLog(register_job())
    log.place(placement("a-1"), placement("a-2"))
    log.accept(SetHold(at_ns=1, key=N1, owner="oncall", seed=SEED))
    log.accept(healthy("a-1"))
    running, pending = log.alloc("a-1"), log.alloc("a-2")
    assert log.refuse(foreign(9000, OTHER_SECRET)).code == "forbidden"

    (eval_id,) = log.accept(foreign(9000)).eval_ids

    node, index = log.node(), log.index
    event, (hold,) = node.events[-1], [x for x in node.holds if x.owner != "oncall"]
    assert (node.foreign_index, node.modify_index) == (9000, index)
    assert "comes from another cluster" in event.message
    assert (event.timestamp.ns, event.create_index) == (START_NS + 5, index)
    assert (hold.reason, hold.since) == (event.message, event.timestamp)
    assert log.alloc("a-1") == running
    assert log.alloc("a-2") == replace(
        pending,
        desired_status="stop",
        desired_description="alloc is lost since its node's agent comes from another cluster",
        client_status="lost",
        modify_index=index,
        alloc_modify_index=index,
        modify_time=START_NS + 5,
    )
    made = log.state.evaluations[eval_id]
    assert (made.node_modify_index, made.create_time) == (index, START_NS + 5)


def test_a_restarted_foreign_agent_loses_its_mark_and_its_node_stays_closed():
    log = Log(register(), foreign(9000))
    assert log.accept(foreign(9000)).index == 0

    assert log.accept(foreign(0)).index == log.node().modify_index == log.index

    node = log.node()
    assert (node.foreign_index, node.scheduling_eligibility) == (UNSET, "ineligible")
    assert log.messages()[-1].startswith("Agent was restarted")
    assert log.accept(foreign(0)).index == 0
