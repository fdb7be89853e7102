"""Tests holds, which keep a node ineligible, and every path that could open the
node or lose a hold.
"""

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
from nodestate.model.event import NodeDrainUpdated, NodeEligibilityUpdated
from nodestate.model.holds import HOLDS_MAX
from nodestate.model.node import (
    Availability,
    DrainStrategy,
    Hold,
    NodeEvent,
    NodeStatus,
)
from nodestate.model.outcome import NODE_CHANGED, NOT_YET, RefusalCode, Refused
from nodestate.model.text import Timestamp
from tests.build import SECOND_NS, id_of
from tests.fsm.acls import new_token, put_tokens, uuid
from tests.fsm.entries import (
    N1,
    N2,
    N3,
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
from tests.fsm.ruling import Ruled, put_rule

HOUR_NS = 3600 * SECOND_NS
LATER_NS = START_NS + 100 * SECOND_NS
END_NS, END = 4102444800 * SECOND_NS, "2100-01-01T00:00:00Z"
ADA = put_tokens(new_token(1, name="ada"))
OF_ADA = {"actor": uuid(1), "actor_name": "ada"}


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


def test_a_hold_closes_the_node_and_records_its_owner_reason_and_end():
    log = log_of(ADA)
    before = log.node()

    applied = log.apply(
        hold(at_ns=LATER_NS, asked_by=uuid(1), reason="disk", until_ns=END_NS)
    )

    since, until = Timestamp(LATER_NS), Timestamp(END_NS)
    line = NodeEvent(
        message="Node hold placed",
        subsystem="Cluster",
        details={**OF_ADA, "owner": "oncall", "reason": "disk", "until": END},
        timestamp=since,
        create_index=log.index,
    )
    held = replace(
        before,
        holds=(
            Hold(owner="oncall", reason="disk", since=since, until=until, **OF_ADA),
        ),
        scheduling_eligibility="ineligible",
        status_updated_at=LATER_NS // SECOND_NS,
        events=(*before.events, line),
        modify_index=log.index,
    )
    previous = Availability(NodeStatus.READY, "eligible", drain=False)
    assert applied.events == (NodeEligibilityUpdated(N1, held, previous=previous),)


@pytest.mark.parametrize(
    ("command", "message", "details"),
    [
        (hold("disks"), "Node hold placed", {"owner": "disks"}),
        (hold(), "Node hold updated", {"owner": "oncall"}),
        (release(), "Node hold released", {"owner": "oncall"}),
        (
            replace(release(), asked_by=uuid(1), reason="done"),
            "Node hold released",
            {**OF_ADA, "owner": "oncall", "reason": "done"},
        ),
        (end(END_NS), "Node hold ended", {"owner": "oncall", "until": END}),
    ],
)
def test_each_change_of_a_hold_is_a_node_event(command, message, details):
    log = log_of(ADA, hold(until_ns=END_NS))

    log.accept(command)

    assert log.node().events[-1] == NodeEvent(
        message=message,
        subsystem="Cluster",
        details=details,
        timestamp=Timestamp(command.at_ns),
        create_index=log.index,
    )


@pytest.mark.parametrize("ending", [release(), end(LATER_NS)])
def test_the_entry_that_opens_a_held_node_makes_its_evaluations(ending):
    log = log_of(hold(until_ns=LATER_NS))
    log.put_system_job()

    log.accept(ending)

    (made,) = log.state.evaluations.values()
    assert (made.node_id, made.create_time) == (id_of(N1), ending.at_ns)
    assert made.node_modify_index == made.create_index == log.index


def test_the_holds_of_many_nodes_end_in_one_entry():
    log = Log(register(*map(registration, (N1, N2, N3))))
    for node_key in N2, N3:
        log.accept(replace(hold(until_ns=LATER_NS), key=node_key))
    log.put_system_job()

    outcome = log.accept(replace(end(LATER_NS), keys=(N1, N2, N3)))

    assert not any(one.holds for one in log.state.nodes.values())
    woken = [log.state.evaluations[id_].node_id for id_ in outcome.eval_ids]
    assert woken == [id_of(N2), id_of(N3)]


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
def test_making_a_held_node_eligible_is_refused_with_the_owners_of_its_holds(opening):
    log = log_of(hold(reason="packet loss", until_ns=END_NS), hold("ci"))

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
def test_only_a_nodes_own_agent_can_set_its_foreign_index(fields, code):
    assert log_of().refuse(replace(FOREIGN, **fields)).code is code


@pytest.mark.parametrize("closing", [eligibility("ineligible"), drain(), FOREIGN])
@pytest.mark.parametrize("is_first", [True, False])
def test_ineligibility_counts_as_a_hold_owned_by_eligibility(closing, is_first):
    log = log_of(*((closing, hold()) if is_first else (hold(), closing)))
    assert owners(log) == ["eligibility", "oncall"]
    strategy = log.node().drain_strategy

    log.accept(release())

    assert not is_open(log)
    assert log.node().holds is UNSET
    assert log.node().drain_strategy == strategy
    log.accept(stop_drain(mark_eligible=True))
    assert is_open(log)


@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize("closing", [eligibility("ineligible"), drain(0)])
@pytest.mark.parametrize(
    ("asked", "told"),
    [({}, {}), ({"asked_by": uuid(1), "reason": "disk"}, {"reason": "disk", **OF_ADA})],
)
def test_the_hold_of_eligibility_says_who_closed_the_node(
    closing, is_first, asked, told
):
    closing = replace(closing, at_ns=LATER_NS, **asked)

    log = log_of(ADA, *((closing, hold()) if is_first else (hold(), closing)))

    assert log.node().holds[0] == Hold(
        owner="eligibility",
        since=Timestamp(LATER_NS),
        drain=log.node().drain_strategy,
        **told,
    )
    assert log.accept(eligibility("ineligible")).index == 0


def test_a_node_registered_ineligible_gets_an_eligibility_hold_without_a_start():
    log = Log(register(registration(scheduling_eligibility="ineligible")), hold())

    assert log.node().holds[0] == Hold(owner="eligibility")


def test_eligibility_keeps_its_reason_and_can_be_released_under_a_hold():
    log = log_of(replace(eligibility("ineligible"), reason="scale in"), hold())
    assert log.node().holds[0].reason == "scale in"

    log.accept(release("eligibility"))
    assert not is_open(log)
    log.accept(release())
    assert is_open(log)


def test_the_eligibility_hold_keeps_its_reason_after_another_holds_drain():
    closing = replace(eligibility("ineligible"), reason="scale in")

    log = log_of(closing, hold(deadline=0), release(), hold())

    assert log.node().holds[0].reason == "scale in"


def test_a_change_of_meta_alone_moves_the_index_and_adds_no_node_event():
    log = log_of(hold(deadline=0, meta={"step": "1"}))
    before = log.node()

    applied = log.apply(hold(deadline=0, meta={"step": "2"}, at_ns=START_NS + 1))

    holds = (replace(before.holds[0], meta={"step": "2"}),)
    noted = replace(before, holds=holds, modify_index=log.index)
    previous = Availability(NodeStatus.READY, "ineligible", drain=True)
    assert applied.events == (NodeEligibilityUpdated(N1, noted, previous=previous),)


@pytest.mark.parametrize(
    ("reason", "ending", "accessor_id", "meta"),
    [
        ("", end(LATER_NS), "token:a", None),
        ("disk", end(LATER_NS), "token:a", {"message": "disk"}),
        ("disk", replace(release(), asked_by="b", reason="x"), "token:b", {"message": "disk"}),
        ("disk", hold(asked_by="b", reason="x"), "token:b", {"message": "disk"}),
    ],
)  # fmt: skip
def test_the_drain_of_a_hold_is_the_nodes_last_drain(reason, ending, accessor_id, meta):
    log = log_of(hold(deadline=0, until_ns=LATER_NS, asked_by="a", reason=reason))

    applied = log.apply(ending)

    previous = Availability(NodeStatus.READY, "ineligible", drain=True)
    assert applied.events == (NodeDrainUpdated(N1, log.node(), previous=previous),)
    last = log.node().last_drain
    assert (last.status, last.accessor_id, last.meta) == ("canceled", accessor_id, meta)


def test_a_drain_uses_the_earliest_deadline_of_the_remaining_holds():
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


def test_renewing_a_hold_changes_how_it_drains_but_not_the_deadline():
    log = log_of(hold(deadline=HOUR_NS))
    asked = DrainStrategy(deadline=HOUR_NS, ignore_system_jobs=True, start_first=True)

    log.accept(hold(drain=asked, at_ns=LATER_NS))

    assert log.node().drain_strategy == replace(
        asked,
        force_deadline=Timestamp(START_NS + HOUR_NS),
        started_at=Timestamp(START_NS),
    )


def test_a_rules_hold_that_is_released_by_hand_stays_released():
    log = Ruled(1)
    log.accept(put_rule())
    log.tell(1)
    assert log.act() == [1]

    log.release()

    (case,) = log.state.rule_cases.values()
    assert (case.is_closed, case.modify_index) == (False, log.index)
    assert log.act() == []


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


def test_holds_survive_a_reboot_and_record_the_nodes_ready_index():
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
    log.accept(hold(reason="renewed"))
    assert ready_index() == back_index
    log.accept(register(replace(registration(), is_restart=True)))
    assert ready_index() == log.index


def test_holds_are_in_snapshots():
    log = log_of(hold(deadline=5, meta={"b": "1", "a": "2"}, until_ns=START_NS + 9))

    assert decode_state(encode_state(log.state)).nodes == log.state.nodes


def test_bad_holds_are_refused():
    log = log_of(*(hold(f"owner{number}") for number in range(HOLDS_MAX)))

    assert log.refuse(hold()) == Refused(
        RefusalCode.CONFLICT, "node has 16 holds already (HOLDS_MAX)"
    )
    assert log.refuse(hold("eligibility")) == Refused(
        RefusalCode.INVALID, 'the owner "eligibility" is built in: choose another name'
    )
    assert log.refuse(hold("owner1", at_ns=END_NS, until_ns=END_NS)) == Refused(
        RefusalCode.INVALID, f"Until is not in the future: it is {END} now"
    )
    log.accept(hold("owner1", reason="changed"))
    for command in hold(), release():
        assert Log(register(), version=4).refuse(command).reason == NOT_YET


@pytest.mark.parametrize(
    "write", [eligibility("ineligible"), drain(), purge(), hold(), release()]
)
def test_a_cas_write_needs_the_nodes_current_modify_index(write):
    log = log_of()
    index = log.node().modify_index

    for wrong in (0, index - 1, index + 1):
        refused = log.refuse(replace(write, cas_index=wrong))
        assert refused == Refused(RefusalCode.CONFLICT, NODE_CHANGED)
    log.accept(replace(write, cas_index=index))


@pytest.mark.parametrize(
    "write", [eligibility("ineligible"), drain(), purge(), hold(), release()]
)
def test_no_hold_and_no_cas_enters_the_log_while_an_old_server_is_left(write):
    log = Log(register(), version=4)
    guarded = replace(write, cas_index=log.node().modify_index)

    assert check(log.state, guarded).reason == NOT_YET
    assert (check(log.state, write) is None) == (write.since < 5)


def test_setting_or_releasing_a_hold_on_a_purged_node_is_not_found():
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
