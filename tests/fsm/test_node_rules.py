"""Node rules in the state machine: whatever a leader proposes, budgets and causes hold."""

import pytest
from msgspec.structs import replace

from nodestate.model.command import (
    DeleteNodeRule,
    SetHold,
    SetOverallBudget,
    SetRuleStanding,
)
from nodestate.model.node import compute_class
from nodestate.model.node_rule import Budget, Standing, Step
from nodestate.model.versions import CONDITIONS_VERSION
from tests.build import key
from tests.fsm.entries import SEED, START_NS, miss, purge, register, registration
from tests.fsm.ruling import Ruled, put_rule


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


def test_a_share_is_of_the_nodes_that_are_left():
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
def test_a_share_is_not_of_nodes_that_have_left_the_filter(meanwhile, is_taken):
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


def test_the_same_rule_again_changes_nothing_and_resumes_nothing():
    log = Ruled()
    log.accept(put_rule())
    log.accept(SetRuleStanding(at_ns=1, name="disk", standing=Standing.SUSPENDED))

    assert log.accept(put_rule()).index == 0
    log.refuse(replace(put_rule(for_=1), cas_index=0))
    log.accept(put_rule(for_=1))
    assert log.state.node_rules["disk"].standing == "suspended"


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
