"""Tests the properties of node rules, in whatever order the leaders' steps reach the log.

Steps are planned from the state, since random ones would hardly ever have the right indexes. They
are applied at once, late, or twice, and the lab's checker judges every entry.
"""

import random
from collections import Counter

import pytest
from msgspec.structs import replace

from cluster.checkers.node_rules import BUDGET, CAUSE, DUE, PER_RACK, RuleJudge
from nodestate.fsm import machine
from nodestate.model.batch import Parameterized
from nodestate.model.command import (
    CompletedDrain,
    DeleteNodeRule,
    DeregisterJob,
    ExpireConditions,
    ReleaseHold,
    SetOverallBudget,
    SetRuleStanding,
)
from nodestate.model.event import StateRestored
from nodestate.model.node import compute_class
from nodestate.model.node_rule import Action, Budget, Relapses, Repair, Standing
from nodestate.planning.node_rules import standing_command, step_command
from tests import build
from tests.build import SECOND_NS, key, new_state
from tests.fsm import entries, invariants, work
from tests.fsm.entries import SEED, START_NS
from tests.fsm.images import decode_state, encode_state
from tests.fsm.ruling import plan_rule, put_rule, report
from tests.fsm.saving import load, pieces_of, restoring
from tests.runner import sweeps

NODES = tuple(map(key, range(1, 7)))
NAMES = ("disk", "gpu")
BUDGETS = (
    Budget(nodes=1),
    Budget(nodes=3),
    Budget(percent=50),
    Budget(percent=100, nodes=2),
    Budget(nodes=1, per=PER_RACK),
    Budget(percent=70, per=PER_RACK),
)
STEP_COUNT = 120


class Player:
    """A state, what operators and sources do to it, and the steps that are on their way."""

    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.state, self.now_ns = new_state(), START_NS
        self.commands, self.planned, self.saved = [], [], []
        self.counts = Counter()
        self.judge = RuleJudge(self.counts)
        repair = build.job("repair", parameterized_job=Parameterized())
        self.apply(work.register_job(repair))
        for one in NODES:
            self.register(one)
        for name in NAMES:
            self.put_rule(name)

    def apply(self, command, *, is_stamped=False):
        index = len(self.commands) + 1
        self.now_ns += 1
        if not is_stamped:
            command = replace(command, at_ns=self.now_ns)
        if "seed" in command.__struct_fields__:
            command = replace(command, seed=index.to_bytes(16, "big"))
        self.commands.append(command)
        before, copy = invariants.Before(self.state), self.state.shallow_copy()
        machine.check(self.state, command)

        applied = machine.apply(self.state, index, command)

        assert encode_state(copy) == before.content, "a copy stays as it was"
        is_restored = any(isinstance(one, StateRestored) for one in applied.events)
        if not (is_restored or self.state.restore):
            invariants.check(before, self.state, index, applied)
        found = self.judge.observe(index, command, copy, self.state, applied.events)
        assert not (violations := list(found)), violations

    def due(self):
        """Return what a leader would propose now."""
        state, commands = self.state, []
        for _, rule in sorted(state.node_rules.items()):
            self.now_ns += 1
            matching = {
                one
                for one, node in state.nodes.items()
                if not rule.filter or node.node_class == "gpu"
            }
            plan = plan_rule(state, rule, matching, self.now_ns)
            commands += filter(None, [standing_command(plan, self.now_ns)])
            commands += [
                step_command(state, rule, one, self.now_ns, SEED)
                for one in plan.findings
                if one.step
            ]
        return commands

    def plan(self):
        self.planned += self.due()

    def deliver(self):
        self.rng.shuffle(self.planned)
        for command in self.planned:
            self.apply(command, is_stamped=True)
        self.planned = [one for one in self.planned if self.rng.random() < 0.2]

    def act(self):
        self.plan()
        self.deliver()

    def register(self, node_key=None):
        rng = self.rng
        sent = entries.registration(
            node_key or rng.choice(NODES),
            node_class=rng.choice(("gpu", "gpu", "")),
            meta={"rack": rng.choice("ab")},
        )
        node = replace(sent.node, computed_class=compute_class(sent.node))
        self.apply(entries.register(replace(sent, node=node)))

    def purge(self):
        self.apply(entries.purge(self.rng.choice(NODES)))

    def report(self):
        rng = self.rng
        healthy, ttl = rng.choice((False, False, True, True, None)), 0
        if rng.random() < 0.1:
            ttl = 2 * SECOND_NS
        name = rng.choice(("disk", "disk", "gpu"))
        self.apply(report(rng.choice(NODES), healthy, name=name, ttl=ttl))

    def wait(self):
        self.now_ns += self.rng.choice((1, 1, 3, -2)) * SECOND_NS
        self.apply(ExpireConditions(at_ns=0, keys=NODES))

    def put_rule(self, name=None):
        rng = self.rng
        rule = put_rule(
            name or rng.choice(NAMES),
            condition=rng.choice(("disk", "disk", "gpu")),
            filter=rng.choice(("", 'NodeClass == "gpu"')),
            for_=rng.choice((0, 0, SECOND_NS)),
            recover_after=rng.choice((0, SECOND_NS)),
            action=rng.choice(list(Action)),
            dispatch=rng.choice((None, Repair(job_id="repair"))),
            budget=rng.choice(BUDGETS),
            release_by_hand=rng.random() < 0.1,
            relapses=Relapses(count=rng.choice((0, 2, 3))),
        )
        self.apply(rule)

    def operate(self):
        rng = self.rng
        name, node_key = rng.choice(NAMES), rng.choice(NODES)
        commands = (
            DeleteNodeRule(at_ns=0, name=name, seed=SEED),
            SetRuleStanding(at_ns=0, name=name, standing=Standing.RESUMED),
            SetOverallBudget(at_ns=0, budget=rng.choice((Budget(), *BUDGETS[:4]))),
            ReleaseHold(at_ns=0, key=node_key, owner=f"rule:{name}", seed=SEED),
            entries.drain(node_key=node_key),
            entries.stop_drain(node_key=node_key),
            entries.miss(node_key),
        )
        self.apply(rng.choices(commands, (1, 3, 2, 4, 1, 1, 1))[0])

    def end_drains(self):
        nodes = self.state.draining_nodes()
        drains = (CompletedDrain(one, node.modify_index) for one, node in nodes)
        self.apply(entries.complete(*drains))

    def end_repairs(self):
        """Purge the dispatched jobs, for which a release would wait."""
        for job in [one for one in self.state.jobs.values() if one.dispatched]:
            self.apply(DeregisterJob(at_ns=0, key=job.key, is_purge=True, seed=SEED))

    def save_or_restore(self):
        for command in self.saved:
            self.apply(command)
        self.saved = [] if self.saved else restoring(self.state)

    def restart(self):
        """Go on with a state that was loaded, whose indexes are built anew."""
        content = encode_state(self.state)
        assert encode_state(decode_state(content)) == content
        counts = self.state.budget_counts
        self.state = load(pieces_of(self.state))
        assert self.state.budget_counts == counts
        assert encode_state(self.state) == content


WEIGHTS = {
    Player.report: 12,
    Player.act: 6,
    Player.plan: 5,
    Player.deliver: 2,
    Player.wait: 3,
    Player.operate: 4,
    Player.register: 3,
    Player.put_rule: 1,
    Player.purge: 1,
    Player.end_drains: 2,
    Player.end_repairs: 1,
    Player.save_or_restore: 0.5,
    Player.restart: 0.5,
}


def play(seed):
    player = Player(seed)
    for step in player.rng.choices(list(WEIGHTS), WEIGHTS.values(), k=STEP_COUNT):
        step(player)
    player.now_ns += 60 * SECOND_NS
    player.deliver()
    for _ in range(10):
        player.end_repairs()
        for command in player.due():
            player.apply(command, is_stamped=True)
    assert player.due() == []
    assert not (violations := list(player.judge.at_rest(player.state))), violations

    again = new_state()
    for index, command in enumerate(invariants.as_stored(player.commands), 1):
        machine.apply(again, index, command)
    assert encode_state(again) == encode_state(player.state)
    return player.counts


@pytest.mark.slow
@pytest.mark.sweep
def test_node_rules_keep_their_invariants_on_every_replica():
    counts = sum(map(play, sweeps.sliced(range(30))), Counter())

    assert counts["nodes closed by rules"] > (100 if sweeps.is_whole else 0)
    for what in (
        "nodes opened by rules",
        "nodes opened by hand",
        "nodes left waiting for a budget",
        "holds of rules restored",
        "repairs dispatched",
        "relapses",
    ):
        assert counts[what] > 0 or not sweeps.is_whole, what


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize(
    ("changed", "promise"),
    [
        ({"for_": 0}, DUE),
        ({"for_": 1 << 60}, DUE),
        ({"recover_after": 0}, DUE),
        ({"release_by_hand": False}, DUE),
        ({"release_by_hand": True}, CAUSE),
    ],
)
def test_the_checker_notices_a_rule_that_is_misread(monkeypatch, changed, promise):
    real = plan_rule

    def misread(state, rule, *more):
        return real(state, replace(rule, **changed), *more)

    monkeypatch.setitem(globals(), "plan_rule", misread)

    with pytest.raises(AssertionError, match=promise):
        list(map(play, range(30)))


def test_the_checker_notices_a_filter_that_is_ignored(monkeypatch):
    real = plan_rule

    def unfiltered(state, rule, _, now_ns):
        return real(state, rule, set(state.nodes), now_ns)

    monkeypatch.setitem(globals(), "plan_rule", unfiltered)

    with pytest.raises(AssertionError, match="without a cause"):
        list(map(play, range(30)))


@pytest.mark.slow
@pytest.mark.parametrize("field", ["nodes", "percent"])
def test_the_checker_notices_one_node_too_many(monkeypatch, field):
    real = Budget.allowed

    def allowed(budget, count):
        return real(budget, count) + bool(getattr(budget, field))

    monkeypatch.setattr(Budget, "allowed", allowed)

    with pytest.raises(AssertionError, match=BUDGET):
        list(map(play, range(30)))
