"""Tests that the state machine enforces the budgets and causes of node rules, whatever a
leader proposes.
"""

import pytest
from msgspec.structs import replace

from nodestate.fsm import node_rules
from nodestate.model.batch import Parameterized
from nodestate.model.command import (
    DeleteNodeRule,
    SetHold,
    SetOverallBudget,
    SetRuleStanding,
)
from nodestate.model.job import JobType
from nodestate.model.node import compute_class
from nodestate.model.node_rule import (
    Action,
    Budget,
    Relapses,
    Repair,
    RuleCase,
    RuleDrain,
    Standing,
    Step,
)
from nodestate.model.text import Timestamp
from nodestate.model.versions import CONDITIONS_VERSION
from tests.build import job, key
from tests.fsm.entries import N1, SEED, START_NS, miss, purge, register, registration
from tests.fsm.ruling import Ruled, put_rule
from tests.fsm.saving import load, pieces_of
from tests.fsm.work import register_job


def closings(log, *numbers, name="disk"):
    """Return for each node the command of a leader that knows of no other node's trouble."""
    commands = []
    for number in numbers:
        log.tell(number)
        commands += log.due(name)
        log.tell(number, healthy=True)
    log.tell(*numbers)
    return commands


@pytest.mark.parametrize(
    ("budget", "closed"),
    [
        (Budget(nodes=2), [1, 3]),
        (Budget(percent=39), [1, 3, 5]),
        (Budget(percent=1), [1]),
        (Budget(nodes=2, percent=10), [1]),
        (Budget(nodes=1, per="Meta.rack"), [1, 2]),
        (Budget(percent=40, per="Meta.rack"), [1, 2, 3]),
        (Budget(nodes=1, per="Meta.none"), [1]),
    ],
)
def test_steps_that_race_exceed_no_budget(budget, closed):
    log = Ruled()
    log.accept(put_rule(budget=budget))

    for command in closings(log, 1, 3, 5, 2):
        log.apply(command)

    assert log.closed() == closed


def test_a_percent_budget_does_not_count_purged_nodes():
    log = Ruled()
    log.accept(put_rule(budget=Budget(percent=20)))
    first, second = closings(log, 1, 2)
    log.accept(purge(key(10)))

    log.accept(first)

    assert "budget of 1 is used up" in log.refuse(second).reason


def refit(log, number):
    """Register a node with other labels, which the filters of rules then leave out."""
    sent = registration(key(number), node_class="other")
    node = replace(sent.node, computed_class=compute_class(sent.node))
    log.accept(register(replace(sent, node=node)))
    log.left_out.add(key(number))


@pytest.mark.parametrize(
    ("meanwhile", "is_taken"),
    [
        (lambda log: refit(log, 10), False),
        (lambda log: (log.accept(purge(key(10))), refit(log, 11)), False),
        (lambda log: refit(log, 11), True),
        (lambda log: log.tell(10, name="memory"), True),
    ],
)
def test_a_percent_budget_does_not_count_nodes_that_left_the_filter(
    meanwhile, is_taken
):
    log = Ruled()
    log.accept(put_rule(budget=Budget(percent=20), filter='NodeClass == ""'))
    log.tell(1, 2)
    first, second = log.due()
    log.accept(first)

    meanwhile(log)

    (log.accept if is_taken else log.refuse)(second)


def test_a_node_that_has_left_the_filter_is_not_closed():
    log = Ruled()
    log.accept(put_rule(budget=Budget(nodes=1), filter='NodeClass == ""'))
    log.tell(1)
    (step,) = log.due()

    refit(log, 1)

    log.refuse(step)


def test_a_late_release_does_not_end_the_next_hold():
    log = Ruled()
    log.accept(put_rule())
    log.tell(1)
    log.tell(1, name="memory")
    log.act()
    log.accept(put_rule(condition="memory"))
    (release,) = log.due()

    assert log.act() == [1]

    log.refuse(release)


def test_the_overall_budget_counts_a_node_once():
    log = Ruled()
    log.accept(SetOverallBudget(at_ns=START_NS, budget=Budget(percent=10)))
    for name in "ab":
        log.accept(put_rule(name, budget=Budget(nodes=5)))
    first, other = closings(log, 1, 2, name="a")
    log.accept(first)

    assert "over all rules" in log.refuse(other).reason
    assert (log.act(), len(log.node().holds)) == ([1], 2)


@pytest.mark.parametrize(
    "meanwhile",
    [
        lambda log, _: log.tell(1, healthy=True),
        lambda log, _: log.accept(put_rule(for_=1)),
        lambda log, _: log.accept(purge()),
        lambda log, step: log.accept(step),
        lambda log, _: log.accept(DeleteNodeRule(at_ns=1, name="disk", seed=SEED)),
    ],
)
def test_a_step_that_comes_late_is_refused(meanwhile):
    log = Ruled()
    log.accept(put_rule())
    (step,) = closings(log, 1)

    meanwhile(log, step)

    log.refuse(step)


def test_no_node_is_closed_without_a_cause_or_by_a_suspended_rule():
    log = Ruled()
    log.accept(put_rule())
    (step,) = closings(log, 1)

    log.refuse(replace(step, key=key(2), cause=None))
    log.refuse(replace(step, group="another"))
    for other in set(Step) - {Step.CLOSE}:
        log.refuse(replace(step, step=other))
    log.accept(SetRuleStanding(at_ns=1, name="disk", standing=Standing.SUSPENDED))
    log.refuse(replace(step, rule_index=log.index))


def test_a_deleted_rule_leaves_the_holds_of_others():
    log = Ruled()
    log.accept(put_rule(budget=Budget(nodes=2)))
    log.tell(1, 2)
    log.act()
    for number, owner in (2, "oncall"), (3, "rule:disk"):
        log.accept(SetHold(at_ns=START_NS, key=key(number), owner=owner, seed=SEED))

    log.accept(DeleteNodeRule(at_ns=START_NS, name="disk", seed=SEED))

    assert (log.closed(), log.state.rule_cases) == ([2, 3], {})
    assert log.node().scheduling_eligibility == "eligible"


def test_upserting_an_unchanged_rule_writes_nothing_and_keeps_its_suspension():
    log = Ruled()
    log.accept(put_rule())
    created = log.index
    log.accept(standing("suspended", description="why"))

    assert log.accept(put_rule()).index == 0
    log.refuse(replace(put_rule(for_=1), cas_index=0))
    log.accept(replace(put_rule(for_=1), cas_index=created + 1))
    assert log.state.node_rules["disk"] == replace(
        put_rule(for_=1).rule,
        standing="suspended",
        standing_description="why",
        create_index=created,
        modify_index=log.index,
    )


def standing(word, name="disk", **fields):
    return SetRuleStanding(at_ns=1, name=name, standing=Standing(word), **fields)


def test_only_a_suspended_rule_is_resumed_and_a_change_makes_it_active():
    log = Ruled(1)
    log.accept(replace(put_rule(), cas_index=0))

    def after(command):
        is_written = bool(log.accept(command).index)
        rule = log.state.node_rules["disk"]
        return is_written, rule.standing, rule.standing_description

    assert after(standing("resumed")) == (False, "active", "")
    assert after(standing("suspended", description="a")) == (True, "suspended", "a")
    assert after(standing("suspended", description="b")) == (False, "suspended", "a")
    assert after(standing("resumed", description="c")) == (True, "resumed", "c")
    assert after(put_rule(for_=1)) == (True, "active", "")


def test_rule_writes_check_the_cas_index_and_the_rule_limit(monkeypatch):
    monkeypatch.setattr(node_rules, "NODE_RULES_MAX", 1)
    log = Ruled(1)
    index = log.accept(put_rule()).index
    delete = DeleteNodeRule(at_ns=1, name="disk", seed=SEED)

    assert log.refuse(put_rule("other")) == node_rules.TOO_MANY
    for command in delete, standing("suspended"):
        assert log.refuse(replace(command, name="other")) == node_rules.NOT_FOUND
        assert log.refuse(replace(command, cas_index=index - 1)) == node_rules.CHANGED
    log.accept(standing("suspended", cas_index=index))
    log.accept(put_rule(for_=1))
    log.accept(replace(delete, cas_index=log.index))


def test_the_steps_of_a_rule_write_its_case_its_hold_and_its_repair():
    log = Ruled(1)
    names = "condition", "message", "node_id", "node_name", "rule"
    block = Parameterized(meta_required=names[:2], meta_optional=names[2:])
    log.accept(register_job(job("fix", type=JobType.BATCH, parameterized_job=block)))
    log.accept(
        put_rule(
            "full",
            action=Action.DRAIN,
            drain=RuleDrain(start_first=True),
            dispatch=Repair(job_id="fix"),
            budget=Budget(nodes=1, per="Meta.rack"),
            relapses=Relapses(count=1),
        )
    )
    log.tell(1)
    case = RuleCase(rule="full", node_key=N1)

    def step(asked=None, **changes):
        nonlocal case
        log.accept(replace(*log.due("full"), **asked or {}))
        case = replace(case, modify_index=log.index, **changes)
        assert list(log.state.rule_cases.values()) == [case]

    step(
        condition="disk",
        is_closed=True,
        closed_at=(Timestamp(START_NS),),
        has_relapsed=True,
        per="Meta.rack",
        group="r1",
    )
    postpone = {"step": Step.POSTPONE, "reason": "no room"}
    step(postpone, postponed="no room")
    assert log.accept(replace(*log.due("full"), **postpone)).index == 0
    step(postponed="", is_drained=True)
    (hold,) = log.node().holds
    assert (hold.reason, hold.actor, hold.since.ns) == (
        "disk is unhealthy",
        "server",
        START_NS,
    )
    assert log.node().drain_strategy.start_first is True
    log.end_drain()
    child_id = f"fix/dispatch-1700000000-{log.index + 1:08x}"
    step(dispatched_job_id=child_id)
    values = "disk", "disk is unhealthy", log.node().id, "node-1", "full"
    assert log.state.jobs["default", child_id].meta == dict(
        zip(names, values, strict=True)
    )


def test_a_release_says_why_in_the_nodes_events():
    log = Ruled()
    log.accept(put_rule(budget=Budget(nodes=2)))
    log.tell(1, 2)
    log.act()
    log.tell(1, healthy=True)
    log.act(1)

    log.accept(DeleteNodeRule(at_ns=5, asked_by="ann", name="disk", seed=SEED))

    assert [
        (event.details["reason"], event.details["actor"], event.timestamp.ns)
        for event in (log.node(key(number)).events[-1] for number in (1, 2))
    ] == [("recovered", "server", log.now_ns), ("the rule was deleted", "ann", 5)]


def test_the_counts_of_budgets_follow_nodes_cases_and_rules():
    log = Ruled()
    for name in "disk", "fan":
        log.accept(
            put_rule(name, condition=name, budget=Budget(nodes=3, per="Meta.rack"))
        )
    log.tell(1, 2)
    log.tell(1, 3, name="fan")
    log.act()
    log.accept(miss(N1))

    log.accept(put_rule("fan", condition="fan", budget=Budget(nodes=3)))

    for counts in log.state.budget_counts, load(pieces_of(log.state)).budget_counts:
        assert counts.held == {("disk", "r0"): 1, ("disk", "r1"): 1, ("fan", ""): 2}
        assert counts.held_silent == {("disk", "r1"): 1, ("fan", ""): 1}
        assert counts.held_keys == {N1: 2, key(2): 1, key(3): 1}
        assert (counts.held_silent_keys, len(counts.alive)) == ({N1: 2}, 9)


@pytest.mark.parametrize(
    "budget", [Budget(percent=20), Budget(percent=40, per="Meta.rack")]
)
def test_an_older_state_counts_and_closes_nodes_that_are_down(budget):
    log = Ruled(version=CONDITIONS_VERSION)
    log.accept(put_rule(budget=budget))
    commands = closings(log, 1, 3, 5)
    log.accept(miss(*map(key, (1, 7, 9))))

    for command in commands:
        log.apply(command)

    assert log.closed() == [1, 3]
    assert {(one.per, one.group) for one in log.state.rule_cases.values()} == {("", "")}
