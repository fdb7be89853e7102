"""Tests how a node rule closes, drains, repairs and reopens a node."""

import pytest
from msgspec.structs import replace

from nodestate.fsm.state import State
from nodestate.model.batch import Parameterized
from nodestate.model.command import (
    SERVER,
    ExpireConditions,
    MissHeartbeats,
    SetHold,
    SetOverallBudget,
    SetRuleStanding,
    SuspectNodes,
    TakeRuleStep,
)
from nodestate.model.holds import HOLDS_MAX
from nodestate.model.job import JobType
from nodestate.model.node import NodeStatus
from nodestate.model.node_rule import (
    Action,
    Budget,
    Relapses,
    Repair,
    RuleDrain,
    Standing,
    Step,
)
from nodestate.planning.node_rules import Finding, has_work, judge_rule, pinned
from tests.build import SECOND_NS, job, key
from tests.fsm.entries import (
    N1,
    SEED,
    START_NS,
    purge,
    register,
    registration,
    stop_drain,
)
from tests.fsm.ruling import Ruled, put_rule
from tests.fsm.work import register_job
from tests.steps import finish

MINUTE = 60 * SECOND_NS
DAY_S = 24 * 3600
REPAIRING = {"action": Action.DRAIN, "dispatch": Repair(job_id="repair")}


def ruled(count=10, **rule):
    log = Ruled(count)
    log.accept(put_rule(**rule))
    return log


def put_repair_job(log):
    block = Parameterized(
        meta_required=("node_id",), meta_optional=("message", "node_name")
    )
    log.accept(register_job(job("repair", type=JobType.BATCH, parameterized_job=block)))


def lose(log, *numbers):
    keys = tuple(map(key, numbers))
    log.accept(MissHeartbeats(at_ns=log.now_ns, keys=keys, seed=SEED))


def children(log):
    return [one.meta for one in log.state.jobs.values() if one.dispatched]


def test_a_rule_closes_a_node_after_its_for_time_and_opens_it_after_recover_after():
    log = ruled(for_=MINUTE, recover_after=2 * MINUTE)
    log.tell(1, message="full")

    assert (log.act(59), log.plan().due_ns) == ([], log.now_ns + SECOND_NS)
    assert log.act(1) == [1]
    (hold,) = log.node().holds
    assert (hold.owner, hold.reason, log.node().drain) == ("rule:disk", "full", False)
    log.tell(1, healthy=True)
    assert (log.act(119), log.act(1)) == ([1], [])
    log.act(24 * 3600)
    assert not finish(has_work(log.state, log.plan().rule))


def test_a_rule_ignores_other_conditions_and_nodes_outside_its_filter():
    log = ruled()
    log.left_out = {key(2)}
    log.tell(1, name="memory")
    log.tell(2)

    assert log.act() == []


def test_the_longest_waiting_node_is_closed_when_the_budget_has_room():
    log = ruled()
    for number in 5, 3, 1:
        log.tell(number)
        log.act(1)

    assert (log.closed(), log.phases()) == ([5], ["held", "waiting", "waiting"])
    log.tell(5, healthy=True)
    assert log.act() == [3]


def test_the_job_is_dispatched_once_after_the_drain_even_if_that_cured_the_node():
    log = ruled(**REPAIRING)
    put_repair_job(log)
    log.tell(1, message="full")

    assert (log.act(), log.phases(), children(log)) == ([1], ["draining"], [])
    log.end_drain()
    log.tell(1, healthy=True)

    assert log.act() == log.act(60) == [1]
    node = log.node()
    assert children(log) == [
        {"message": "full", "node_id": node.id, "node_name": node.name}
    ]


@pytest.mark.parametrize("deadline", [-1, 0, MINUTE])
def test_the_drain_is_the_one_that_the_rule_asks_for(deadline):
    asked = RuleDrain(deadline=deadline, ignore_system_jobs=bool(deadline))
    log = ruled(action=Action.DRAIN, drain=asked)
    log.tell(1)

    log.act()

    drain = log.node().drain_strategy
    assert (drain.deadline, drain.ignore_system_jobs) == (deadline, bool(deadline))


@pytest.mark.parametrize("action", Action)
def test_a_suspended_rule_neither_drains_nor_dispatches(action):
    log = ruled(action=action, dispatch=Repair(job_id="repair"))
    put_repair_job(log)
    log.tell(1)
    log.accept(*log.due())
    (step,) = log.due()

    log.accept(SetRuleStanding(at_ns=1, name="disk", standing=Standing.SUSPENDED))

    assert log.due() == []
    log.refuse(replace(step, rule_index=log.index))


def test_a_dispatch_waits_for_the_drain_but_not_for_a_condition_that_flaps():
    log = ruled(**REPAIRING)
    put_repair_job(log)
    log.tell(1)
    log.accept(*log.due())
    (drain,) = log.due()
    dispatch = replace(drain, step=Step.DISPATCH)

    log.refuse(dispatch)
    log.accept(drain)
    log.refuse(dispatch)
    log.end_drain()
    log.tell(1, healthy=True)
    log.accept(dispatch)


def test_a_rule_evaluated_on_a_pinned_state_ignores_later_writes():
    log = ruled()
    log.tell(1, 2)
    log.act()
    plan, view = log.plan(), pinned(log.state)

    log.release()
    log.accept(purge(N1, key(2)))
    log.act()

    assert finish(judge_rule(view, plan.rule, view.nodes, log.now_ns)) == plan


def test_a_cancelled_drain_is_not_begun_again_and_nothing_is_dispatched():
    log = ruled(**REPAIRING)
    put_repair_job(log)
    log.tell(1)
    log.act()

    log.accept(stop_drain())

    assert (log.act(), log.phases()) == ([1], ["needs_person"])
    assert (log.node().drain, children(log)) == (False, [])


def test_a_missing_job_is_named_and_dispatched_once_it_is_there():
    log = ruled(dispatch=Repair(job_id="repair"))
    log.tell(1)
    log.act()
    (finding,) = log.plan().findings
    assert "job not found" in finding.description

    put_repair_job(log)
    log.act()

    assert (len(children(log)), log.phases()) == (1, ["held"])


@pytest.mark.parametrize(("pause_s", "closed"), [(29, [1]), (30, [])])
def test_a_node_that_keeps_relapsing_stays_held(pause_s, closed):
    log = ruled(relapses=Relapses(count=3, within=MINUTE))
    for _ in range(3):
        log.tell(1)
        assert log.act() == [1]
        log.tell(1, healthy=True)
        log.act(pause_s)

    assert log.closed() == closed


def test_a_rule_without_a_relapse_count_releases_its_node_each_time():
    log = ruled(relapses=Relapses(count=0, within=MINUTE))

    for _ in range(3):
        log.tell(1)
        assert log.act() == [1]
        log.tell(1, healthy=True)
        log.act(1)
        assert log.closed() == []


def test_earlier_relapses_keep_counting_while_the_latest_hold_is_within_the_window():
    log = ruled(relapses=Relapses(count=3, within=MINUTE))

    # The first closing ages out while the second still counts.
    for pause_s in (50, 20, 1, 1):
        log.tell(1)
        assert log.act() == [1]
        log.tell(1, healthy=True)
        log.act(pause_s)
        log.act()

    assert log.closed() == [1]


def test_a_manual_release_resets_the_relapse_count():
    log = ruled(relapses=Relapses(count=2))
    log.tell(1)
    log.act()
    log.release()

    for healthy in True, False, True:
        log.tell(1, healthy=healthy)
        assert log.act(1) == ([] if healthy else [1])


def test_a_node_that_a_person_opens_stays_open_until_it_fails_anew():
    log = ruled(release_by_hand=True)
    log.tell(1)
    log.act()

    log.release()

    assert (log.act(1), log.phases()) == ([], ["excused"])
    log.tell(1, healthy=True)
    log.tell(1)
    assert log.act() == [1]
    log.tell(1, healthy=True)
    assert (log.act(9999), log.phases()) == ([1], ["needs_person"])


def test_a_manually_released_node_is_not_held_again_after_leaving_and_rejoining_the_filter():
    log = ruled()
    log.tell(1)
    log.act()
    log.release()

    log.left_out.add(N1)
    log.act()
    log.left_out.clear()

    assert (log.act(), log.phases()) == ([], ["excused"])


def test_a_held_node_that_stays_down_needs_a_person():
    """Nothing else would end its hold, which keeps it from garbage collection."""
    log = ruled(dispatch=Repair(job_id="repair"))
    put_repair_job(log)
    log.tell(1)
    log.act(3600)
    assert (log.act(3600), log.phases()) == ([1], ["held"])

    lose(log, 1)

    assert (log.act(3599), log.phases()) == ([1], ["held"])
    assert (log.act(1), log.phases()) == ([1], ["needs_person"])
    log.release()
    assert log.act() == []
    log.accept(purge())
    assert (log.act(), log.state.rule_cases) == ([], {})


def test_an_unknown_condition_neither_closes_nor_opens():
    log = ruled(for_=MINUTE, budget=Budget(nodes=2))
    log.tell(1, ttl=MINUTE)
    log.act(60)
    log.tell(2, ttl=SECOND_NS)
    log.now_ns += MINUTE

    log.accept(ExpireConditions(at_ns=log.now_ns, keys=(N1, key(2))))

    assert (log.act(9999), log.phases()) == ([1], ["needs_person"])


@pytest.mark.parametrize(
    "change",
    [
        lambda log: log.tell(1, healthy=None),
        lambda log: log.left_out.add(N1),
        lambda log: log.accept(put_rule(condition="memory")),
    ],
)
def test_a_hold_ends_when_its_condition_or_its_filter_match_is_gone(change):
    log = ruled(recover_after=MINUTE, action=Action.DRAIN)
    log.tell(1)
    log.act()

    change(log)

    assert (log.act(), log.node().drain) == ([], False)


def test_a_check_that_fails_on_most_nodes_suspends_its_rule_until_a_person_resumes():
    log = ruled(budget=Budget(nodes=2))
    log.tell(1)
    log.act()
    log.tell(*range(2, 7))

    assert log.act() == [1]
    assert log.plan().rule.standing_description == "6 of 10 nodes were unhealthy"
    log.tell(1, healthy=True)
    assert (log.act(), log.plan().standing) == ([], "suspended")
    log.tell(1)
    log.accept(SetRuleStanding(at_ns=1, name="disk", standing=Standing.RESUMED))
    assert (log.act(), log.plan().standing) == ([1, 2], "resumed")
    log.tell(6, healthy=True)
    log.act()
    assert log.plan().rule.standing == "active"


def test_changing_a_resumed_rule_suspends_it_again_if_most_nodes_still_fail():
    log = ruled(3)
    log.tell(1, 2)
    log.act()
    log.accept(SetRuleStanding(at_ns=1, name="disk", standing=Standing.RESUMED))

    log.accept(put_rule(action=Action.DRAIN))

    assert (log.act(), log.plan().standing) == ([], "suspended")


def test_nodes_that_are_down_do_not_hide_a_check_that_fails_on_all_others():
    log = ruled(33)
    lose(log, *range(4, 34))

    log.tell(1, 2, 3)

    assert log.act() == []
    assert log.plan().rule.standing_description == "3 of 3 nodes were unhealthy"


def test_nodes_that_went_down_unhealthy_do_not_suspend_a_rule():
    log = ruled(5)
    log.tell(1, 2, 3)
    lose(log, 1, 2, 3)

    assert (log.act(), log.plan().standing) == ([], "active")


def suspect(log, *numbers):
    keys = tuple(map(key, numbers))
    log.accept(SuspectNodes(at_ns=log.now_ns, keys=keys, seed=SEED))


def test_a_rule_about_another_condition_takes_no_notice_of_suspicions():
    log = ruled(5)
    suspect(log, 2, 3, 4, 5)

    log.tell(1)

    assert (log.act(), log.plan().standing) == ([1], "active")


@pytest.mark.parametrize("is_down", [False, True])
def test_a_rule_on_the_unreachable_condition_repairs_a_silent_node(is_down):
    log = ruled(condition="unreachable", for_=MINUTE, dispatch=Repair(job_id="repair"))
    put_repair_job(log)
    suspect(log, 1)
    if is_down:
        lose(log, 1)

    assert (log.act(59), log.act(1), len(children(log))) == ([], [1], 1)


def test_a_rule_that_covers_a_single_node_holds_that_node_when_it_fails():
    log = ruled(1)
    log.tell(1)

    assert log.act() == [1]


# What a rule's status says of a node


def finding(phase, description="", step=None, due_s=None, **fields):
    due_ns = None if due_s is None else START_NS + due_s * SECOND_NS
    return Finding(N1, phase, description, step, due_ns, **fields)


def suspend(log):
    log.accept(SetRuleStanding(at_ns=1, name="disk", standing=Standing.SUSPENDED))


def fill_holds(log):
    for number in range(HOLDS_MAX):
        log.accept(SetHold(at_ns=1, key=N1, owner=f"o{number}", seed=SEED))


@pytest.mark.parametrize(
    ("rule", "change", "expected"),
    [
        ({}, None, finding("pending", step="close", matching_count=10)),
        ({"for_": MINUTE}, None, finding("pending", due_s=60)),
        ({}, lambda log: lose(log, 1), finding("pending", "the node is down")),
        ({}, suspend, finding("waiting", "the rule is suspended")),
        ({}, fill_holds, finding("waiting", f"the node has {HOLDS_MAX} holds")),
    ],
)
def test_a_rule_reports_why_it_does_not_hold_a_failing_node_yet(rule, change, expected):
    log = ruled(**rule)
    log.tell(1)
    if change:
        change(log)

    plan = log.plan()

    assert plan[2:6] == (1, 10, [expected], "")
    assert plan.due_ns == expected.due_ns


@pytest.mark.parametrize(
    ("budget", "overall", "text"),
    [
        (Budget(nodes=1), Budget(), "the rule's budget of 1 is used up"),
        (
            Budget(nodes=1, per="Meta.rack"),
            Budget(),
            'the rule\'s budget of 1 for Meta.rack "r1" is used up',
        ),
        (Budget(nodes=2), Budget(nodes=1), "the budget of 1 over all rules is used up"),
    ],
)
def test_a_waiting_node_names_the_budget_that_is_used_up(budget, overall, text):
    log = ruled(budget=budget)
    log.accept(SetOverallBudget(at_ns=1, budget=overall))
    log.tell(1, 3)

    assert log.plan().findings[1] == Finding(key(3), "waiting", text)


def recover(log):
    log.tell(1, healthy=True)


def postpone(log):
    (drain,) = log.due()
    log.accept(replace(drain, step=Step.POSTPONE, reason="no room"))


def forget_condition(log):
    log.tell(1, ttl=1)
    log.accept(ExpireConditions(at_ns=log.now_ns + 2, keys=(N1,)))


def down_for(seconds):
    def change(log):
        lose(log, 1)
        log.now_ns += seconds * SECOND_NS

    return change


DRAINING = {"action": Action.DRAIN}
GONE_AT_NS = (START_NS // SECOND_NS + DAY_S) * SECOND_NS
PURGE_IT = "down for over an hour; purge it if it is gone for good"


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("rule", "changes", "expected"),
    [
        ({}, [], finding("held")),
        ({}, [Ruled.release], finding("excused", "opened by hand")),
        ({}, [recover], finding("recovering", "recovered", "release")),
        ({}, [recover, Ruled.act], finding(None, due_s=DAY_S)),
        ({}, [Ruled.release, recover], finding(None, step="forget")),
        ({"recover_after": MINUTE}, [recover], finding("recovering", due_s=60)),
        (
            {"recover_after": MINUTE},
            [lambda log: log.tell(1, healthy=None)],
            finding("recovering", "the condition was cleared", "release"),
        ),
        (
            {"release_by_hand": True},
            [recover],
            finding("needs_person", "recovered; release it by hand"),
        ),
        (
            {"relapses": Relapses(count=2)},
            [recover, Ruled.act, lambda log: log.tell(1), Ruled.act, recover],
            finding("needs_person", "closed 2 times; release it by hand"),
        ),
        (
            {},
            [lambda log: log.left_out.add(N1)],
            finding("held", "the rule no longer applies", "release"),
        ),
        ({}, [forget_condition], finding("needs_person", "the condition is unknown")),
        ({}, [down_for(3599)], finding("held")._replace(due_ns=GONE_AT_NS)),
        (
            {},
            [down_for(3600)],
            finding("needs_person", PURGE_IT)._replace(due_ns=GONE_AT_NS),
        ),
        ({}, [down_for(DAY_S)], finding("held", "down for a day", "release")),
        (
            {"release_by_hand": True},
            [down_for(DAY_S)],
            finding("needs_person", PURGE_IT),
        ),
        (DRAINING, [], finding("held", "looking for room for its work", "drain")),
        (DRAINING, [postpone], finding("needs_room", "no room", "drain")),
        (DRAINING, [suspend], finding("held", "the rule is suspended")),
        (DRAINING, [Ruled.act], finding("draining")),
        (
            REPAIRING,
            [Ruled.act, lambda log: log.accept(stop_drain())],
            finding(
                "needs_person", "the drain was cancelled, so nothing is dispatched"
            ),
        ),
        (
            REPAIRING,
            [Ruled.act, Ruled.end_drain],
            finding("needs_person", "cannot dispatch: parameterized job not found"),
        ),
        (
            REPAIRING,
            [put_repair_job, Ruled.act, Ruled.end_drain],
            finding("held", step="dispatch"),
        ),
        (
            {"dispatch": Repair(job_id="repair")},
            [put_repair_job, Ruled.act, recover],
            finding("recovering", "waiting for the end of its repair", due_s=1),
        ),
        (
            {"dispatch": Repair(job_id="repair")},
            [put_repair_job, Ruled.act, recover, lambda log: log.act(3600)],
            finding(
                "needs_person",
                "its repair has not ended in an hour; a release stops it",
                due_s=3601,
            ),
        ),
    ],
)
def test_a_rule_reports_what_a_held_or_released_node_waits_for(rule, changes, expected):
    log = ruled(**rule)
    log.tell(1)
    log.accept(*log.due())

    for change in changes:
        change(log)

    assert log.plan().findings == [expected]


def test_rule_commands_are_proposed_as_the_server_with_the_judged_rules_index():
    log = ruled(budget=Budget(nodes=1, per="Meta.rack"))
    rule_index = log.index
    log.tell(1)
    assert log.due() == [
        TakeRuleStep(
            at_ns=START_NS,
            asked_by=SERVER,
            rule="disk",
            rule_index=rule_index,
            key=N1,
            step=Step.CLOSE,
            cause=("unhealthy", START_NS),
            group="r1",
            computed_class=log.node().computed_class,
            seed=SEED,
        )
    ]

    log.tell(*range(2, 7))
    assert log.due() == [
        SetRuleStanding(
            at_ns=START_NS,
            asked_by=SERVER,
            name="disk",
            standing=Standing.SUSPENDED,
            description="6 of 10 nodes were unhealthy",
            cas_index=rule_index,
        )
    ]
    assert not any(one.step for one in log.plan().findings)


# Nodes that are down


def revive(log, *numbers, **fields):
    log.accept(register(*(registration(key(one), **fields) for one in numbers)))


@pytest.mark.parametrize(
    ("rule", "overall"),
    [
        ({"budget": Budget(percent=20)}, Budget()),
        ({"budget": Budget(percent=20), "filter": 'Name != ""'}, Budget()),
        ({"budget": Budget(percent=40, per="Meta.rack")}, Budget()),
        ({"budget": Budget(nodes=9)}, Budget(percent=20)),
    ],
)
class TestShares:
    @pytest.fixture
    def log(self, rule, overall):
        """Ten nodes are alive, and allow two closings of the odd ones."""
        log = ruled(50, **rule)
        log.accept(SetOverallBudget(at_ns=1, budget=overall))
        lose(log, *range(11, 51))
        return log

    def test_a_percentage_budget_does_not_count_down_nodes(self, log):
        log.tell(1, 3, 5, 7)

        assert log.act() == [1, 3]

    def test_a_percentage_budget_counts_a_held_node_while_it_is_down(self, log):
        log.tell(1)
        log.act()
        lose(log, 1)
        log.tell(3, 5)

        assert log.act() == [1, 3]

    def test_a_percentage_budget_does_not_count_a_node_that_goes_down_before_the_hold_is_applied(
        self, log
    ):
        log.tell(1, 3)
        first, second = log.due()

        lose(log, 9)

        log.accept(first)
        log.refuse(second)

    def test_a_percentage_budget_does_not_count_a_disconnected_node(self, log):
        away = replace(log.node(key(9)), status=NodeStatus.DISCONNECTED)
        log.state.put_at(State.nodes, key(9), away)
        log.tell(1, 3)

        assert log.act() == [1]


@pytest.mark.parametrize(
    ("numbers", "ttl"), [((1, 2), 0), ((1, 2), SECOND_NS), ((5, 6), 0)]
)
def test_a_reboot_of_nodes_does_not_suspend_a_resumed_rule_again(numbers, ttl):
    log = ruled(budget=Budget(nodes=2))
    log.tell(*range(1, 7), ttl=ttl)
    log.act()
    log.accept(SetRuleStanding(at_ns=1, name="disk", standing=Standing.RESUMED))
    log.act(60)

    lose(log, *numbers)
    log.accept(ExpireConditions(at_ns=log.now_ns, keys=tuple(map(key, numbers))))

    assert (log.act(3599), log.plan().standing) == ([1, 2], "resumed")
    log.act(1)
    assert log.plan().standing == ("resumed" if 1 in numbers else "active")


@pytest.mark.parametrize("standing", [Standing.ACTIVE, Standing.SUSPENDED])
def test_a_node_that_stays_down_before_its_drain_needs_a_person(standing):
    log = ruled(action=Action.DRAIN)
    log.tell(1)
    log.accept(*log.due())
    log.accept(SetRuleStanding(at_ns=1, name="disk", standing=standing))
    lose(log, 1)

    log.now_ns += 60 * MINUTE

    assert log.phases() == ["needs_person"]


def test_a_node_that_dies_unhealthy_is_closed_only_when_it_returns():
    log = ruled()
    log.tell(1)
    (late,) = log.due()
    lose(log, 1)

    log.refuse(late)
    assert (log.act(), log.phases()) == ([], ["pending"])
    revive(log, 1)
    assert log.act() == [1]


def test_a_rule_with_a_repair_closes_live_nodes_before_a_down_node():
    log = ruled(dispatch=Repair(job_id="repair"))
    log.tell(1, 2)
    lose(log, 1)

    assert log.act() == [2]
    log.tell(2, healthy=True)
    assert log.act() == [1]


@pytest.mark.parametrize("dispatch", [None, Repair(job_id="repair")])
def test_a_held_node_that_is_down_for_a_day_is_released_until_it_returns(dispatch):
    log = ruled(dispatch=dispatch)
    log.tell(1, 2)
    log.act()
    lose(log, 1)

    assert (log.act(DAY_S - 1), log.act(1)) == ([1], [2])
    log.tell(2, healthy=True)
    assert log.act() == log.act(2 * DAY_S) == []
    revive(log, 1)
    assert log.act() == [1]


def test_a_node_that_returns_before_its_release_stays_held():
    log = ruled()
    log.tell(1)
    log.act()
    lose(log, 1)
    log.now_ns += DAY_S * SECOND_NS
    (release,) = log.due()

    revive(log, 1)

    log.refuse(release)


@pytest.mark.parametrize(
    "rule", [{"release_by_hand": True}, {"relapses": Relapses(count=2)}]
)
def test_a_dead_node_that_only_a_person_may_open_stays_held(rule):
    log = ruled(**rule)
    for healthy in False, True, False:
        log.tell(1, healthy=healthy)
        log.act(1)
    lose(log, 1)

    assert log.act(2 * DAY_S) == [1]


def test_a_node_can_be_purged_if_it_is_down_and_only_rules_hold_it():
    log = ruled()
    log.tell(1, 2)
    log.act()
    log.refuse(purge())
    lose(log, 1)
    log.accept(SetHold(at_ns=1, key=N1, owner="rule:none", seed=SEED))
    log.refuse(purge())
    log.release(name="none")

    log.accept(purge())

    assert (log.act(), len(log.state.rule_cases)) == ([2], 1)


def test_a_manual_hold_named_like_a_released_rule_prevents_a_purge():
    log = ruled()
    for healthy in False, True:
        log.tell(1, healthy=healthy)
        log.act()

    log.accept(SetHold(at_ns=1, key=N1, owner="rule:disk", seed=SEED))
    lose(log, 1)

    log.refuse(purge())


# Changes under a hold


@pytest.mark.parametrize(("meta", "closed"), [(None, [1, 2]), ({"rack": "r0"}, [1])])
def test_a_held_node_that_changes_rack_uses_the_budgets_of_its_old_and_new_rack(
    meta, closed
):
    log = ruled(budget=Budget(nodes=1, per="Meta.rack"))
    log.tell(1)
    log.act()

    revive(log, 1, meta=meta)
    log.tell(2, 3)

    assert log.act() == closed
    log.release()
    assert log.act() == [2, 3]


def test_held_nodes_count_by_the_new_key_of_a_changed_budget():
    log = ruled(budget=Budget(nodes=1))
    log.tell(1, 2, 3)
    log.act()

    log.accept(put_rule(budget=Budget(nodes=1, per="Meta.rack")))
    assert log.act() == [1, 2]
    log.accept(put_rule(budget=Budget(nodes=2)))
    assert log.act() == [1, 2]


@pytest.mark.parametrize("is_job_late", [False, True])
@pytest.mark.parametrize("healthy", [True, None])
def test_a_repair_added_late_is_dispatched_only_for_unhealthy_nodes(
    is_job_late, healthy
):
    rule = {"release_by_hand": True, "budget": Budget(nodes=2)}
    repairing = put_rule(dispatch=Repair(job_id="repair"), **rule)
    log = ruled(**rule)
    log.accept(repairing) if is_job_late else put_repair_job(log)
    log.tell(1, 2)
    log.act()
    log.tell(1, healthy=healthy)

    put_repair_job(log) if is_job_late else log.accept(repairing)
    log.act()

    assert [one["node_id"] for one in children(log)] == [log.node(key(2)).id]
