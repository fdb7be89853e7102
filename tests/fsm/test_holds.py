"""Holds: who keeps a node closed, and every path that could open or lose it."""

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from nodestate.fsm.allocations import is_seen_node_gone
from nodestate.fsm.machine import check
from nodestate.model.command import (
    CompletedDrain,
    EndHolds,
    ReleaseHold,
    SeenNode,
    SetForeignIndex,
    SetHold,
)
from nodestate.model.holds import HOLDS_MAX
from nodestate.model.node import DrainStrategy, NodeStatus
from nodestate.model.outcome import NODE_CHANGED, NOT_YET, RefusalCode
from tests.build import SECOND_NS
from tests.fsm.acls import new_token, put_tokens, uuid
from tests.fsm.entries import (
    N1,
    N2,
    OTHER_SECRET,
    SECRET,
    SEED,
    START_NS,
    Log,
    complete,
    drain,
    eligibility,
    miss,
    purge,
    register,
    registration,
    status,
    stop_drain,
)
from tests.fsm.images import decode_state, encode_state

HOUR_NS = 3600 * SECOND_NS


def hold(owner="oncall", *, at_ns=START_NS, deadline=None, ignores=False, **fields):
    if deadline is not None:
        fields["drain"] = DrainStrategy(deadline=deadline, ignore_system_jobs=ignores)
    return SetHold(at_ns=at_ns, key=N1, owner=owner, seed=SEED, **fields)


def release(owner="oncall"):
    return ReleaseHold(at_ns=START_NS, key=N1, owner=owner, seed=SEED)


def end(at_ns):
    return EndHolds(at_ns=at_ns, keys=(N1,), seed=SEED)


def log_of(*commands):
    return Log(register(), *commands)


def owners(log):
    return [one.owner for one in log.node().holds or ()]


def is_open(log):
    return log.node().scheduling_eligibility == "eligible"


def finish_drain(log):
    log.accept(complete(CompletedDrain(N1, log.node().modify_index)))


def test_the_node_opens_with_the_last_hold_and_wakes_system_jobs():
    log = log_of(hold("oncall"), hold("disks"))
    log.put_system_job()
    assert owners(log) == ["disks", "oncall"]

    assert not log.accept(release("disks")).eval_ids
    assert not is_open(log)

    assert log.accept(release("oncall")).eval_ids
    assert is_open(log)
    assert log.node().holds is UNSET
    assert log.node().events[-1].details == {"owner": "oncall"}


@pytest.mark.parametrize(
    "opening", [eligibility("eligible"), stop_drain(mark_eligible=True), purge()]
)
def test_whoever_would_open_a_held_node_is_told_who_holds_it(opening):
    log = log_of(
        hold(reason="packet loss", until_ns=4102444800 * SECOND_NS), hold("ci")
    )

    refused = log.refuse(opening)

    assert refused.code is RefusalCode.CONFLICT
    assert refused.reason == (
        "node is held by ci; oncall until 2100-01-01T00:00:00Z (packet loss)"
    )


FOREIGN = SetForeignIndex(
    at_ns=START_NS, key=N1, secret_sha256=SECRET, foreign_index=9, seed=SEED
)


@pytest.mark.parametrize(
    ("fields", "code"),
    [
        ({"secret_sha256": OTHER_SECRET}, RefusalCode.FORBIDDEN),
        ({"key": N2}, RefusalCode.NOT_FOUND),
    ],
)
def test_only_its_own_agent_has_a_node_closed_as_foreign(fields, code):
    assert log_of().refuse(replace(FOREIGN, **fields)).code is code


@pytest.mark.parametrize("closing", [eligibility("ineligible"), drain(), FOREIGN])
@pytest.mark.parametrize("is_first", [True, False])
def test_eligibility_is_one_more_owner(closing, is_first):
    log = log_of(*((closing, hold()) if is_first else (hold(), closing)))
    assert owners(log) == ["eligibility", "oncall"]
    strategy = log.node().drain_strategy

    log.accept(release())

    assert not is_open(log)
    assert log.node().holds is UNSET
    assert log.node().drain_strategy == strategy
    log.accept(stop_drain(mark_eligible=True))
    assert is_open(log)


def test_eligibility_keeps_its_reason_and_can_be_released_under_a_hold():
    log = log_of(replace(eligibility("ineligible"), reason="scale in"), hold())
    assert log.node().holds[0].reason == "scale in"

    log.accept(release("eligibility"))
    assert not is_open(log)
    log.accept(release())
    assert is_open(log)


def test_eligibility_keeps_its_reason_past_the_drain_of_an_earlier_hold():
    closing = replace(eligibility("ineligible"), reason="scale in")

    log = log_of(closing, hold(deadline=0), release(), hold())

    assert log.node().holds[0].reason == "scale in"


def test_a_hold_names_the_token_that_asked():
    write = new_token(1, name="ada")

    log = log_of(put_tokens(write), hold(asked_by=uuid(1)))

    (held,) = log.node().holds
    assert (held.actor, held.actor_name) == (uuid(1), "ada")


def test_a_change_of_meta_alone_moves_the_index_and_adds_no_node_event():
    log = log_of(hold(deadline=0))
    before = log.node()

    log.accept(hold(deadline=0, meta={"step": "2"}, at_ns=START_NS + 1))

    holds = (replace(before.holds[0], meta={"step": "2"}),)
    assert log.node() == replace(before, holds=holds, modify_index=log.index)


def test_the_earliest_deadline_counts_for_as_long_as_its_hold_is_there():
    log = log_of(
        hold("a", deadline=0, ignores=True),
        hold("b", deadline=HOUR_NS, ignores=True),
        drain(2 * HOUR_NS),
    )

    def drain_now():
        strategy = log.node().drain_strategy
        return strategy.force_deadline.ns, strategy.ignore_system_jobs

    assert drain_now() == (START_NS + HOUR_NS, False)
    log.accept(release("b"))
    assert drain_now() == (START_NS + 2 * HOUR_NS, False)
    log.accept(release("eligibility"))
    assert drain_now() == (0, True)
    log.accept(release("a"))
    assert (log.node().drain, log.node().last_drain.status) == (False, "canceled")
    assert is_open(log)


def test_a_hold_without_an_end_stays_when_another_ends():
    log = log_of(hold("oncall"), hold("disks", until_ns=START_NS + 10))

    log.accept(end(START_NS + 10))

    assert owners(log) == ["oncall"]
    assert not is_open(log)


def test_renewing_a_hold_moves_its_end_but_not_its_start_or_deadline():
    log = log_of(hold(deadline=HOUR_NS, until_ns=START_NS + 10))
    (before,) = log.node().holds
    renewal = hold(deadline=HOUR_NS, until_ns=START_NS + 20, at_ns=START_NS + 5)

    log.accept(renewal)

    (after,) = log.node().holds
    assert (after.since, after.drain) == (before.since, before.drain)
    assert log.accept(renewal).index == 0
    assert log.accept(end(START_NS + 19)).index == 0
    log.accept(end(START_NS + 20))
    assert is_open(log)
    assert "Node hold ended" in log.messages()


@pytest.mark.parametrize("ending", [finish_drain, lambda log: log.accept(stop_drain())])
def test_a_hold_outlasts_its_drain_and_does_not_start_it_again(ending):
    log = log_of(hold(deadline=0))

    ending(log)
    log.accept(hold("other"))

    assert (log.node().drain, is_open(log)) == (False, False)
    assert [one.drain for one in log.node().holds] == [None, None]


def test_an_agent_that_drains_itself_under_a_hold_leaves_the_node_open_after_it():
    log = log_of(hold(), drain(accessor_id="client:1"))
    assert owners(log) == ["agent", "oncall"]

    finish_drain(log)
    log.accept(release())

    assert is_open(log)


def test_a_held_node_outlasts_a_reboot_and_its_holds_see_it_return():
    log = log_of(hold(), miss())
    assert not is_seen_node_gone(log.state, SeenNode(N1, log.node().modify_index))

    def ready_index():
        assert not is_open(log)
        return log.node().holds[0].ready_index

    log.accept(status(NodeStatus.INITIALIZING))
    assert ready_index() == 0
    back_index = log.accept(status(NodeStatus.READY)).index
    assert ready_index() == back_index
    log.accept(register())  # a new fingerprint is no return
    assert ready_index() == back_index
    log.accept(register(replace(registration(), is_restart=True)))
    assert ready_index() == log.index


def test_holds_are_in_snapshots():
    log = log_of(hold(deadline=5, meta={"b": "1", "a": "2"}, until_ns=START_NS + 9))

    assert decode_state(encode_state(log.state)).nodes == log.state.nodes


def test_bad_holds_are_refused():
    log = log_of(*(hold(f"owner{number}") for number in range(HOLDS_MAX)))

    assert "HOLDS_MAX" in log.refuse(hold()).reason
    assert "built in" in log.refuse(hold("eligibility")).reason
    assert "future" in log.refuse(hold("owner1", until_ns=START_NS)).reason
    log.accept(hold("owner1", reason="changed"))
    assert Log(register(), version=4).refuse(hold()).reason == NOT_YET


@pytest.mark.parametrize(
    "write", [eligibility("ineligible"), drain(), purge(), hold(), release()]
)
def test_cas_takes_only_the_index_that_the_node_has(write):
    log = log_of()
    index = log.node().modify_index

    for wrong in (0, index - 1, index + 1):
        assert log.refuse(replace(write, cas_index=wrong)).reason == NODE_CHANGED
    log.accept(replace(write, cas_index=index))


@pytest.mark.parametrize(
    "write", [eligibility("ineligible"), drain(), purge(), hold(), release()]
)
def test_no_hold_and_no_cas_enters_the_log_while_an_old_server_is_left(write):
    log = Log(register(), version=4)
    guarded = replace(write, cas_index=log.node().modify_index)

    assert check(log.state, guarded).reason == NOT_YET
    assert (check(log.state, write) is None) == (write.since < 5)


def test_a_node_that_is_purged_meanwhile_has_no_holds():
    log = log_of(purge(N1))

    for command in hold(), release():
        assert log.apply(command).outcome.code is RefusalCode.NOT_FOUND
    assert log.accept(end(START_NS)).index == 0


def test_a_foreign_agent_is_marked_once_and_keeps_an_operators_hold():
    log = log_of(eligibility("ineligible"), hold())
    holds = log.node().holds

    log.accept(FOREIGN)

    assert log.node().holds == holds
    assert log.accept(FOREIGN).index == 0
