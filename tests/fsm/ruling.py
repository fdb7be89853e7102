"""Helpers for tests of node rules: nodes with conditions, and a stand-in for the leader.

The stand-in takes each step of a rule at once, as if there were always room for the work.
"""

from nodestate.model.command import (
    CompletedDrain,
    ConditionReport,
    ReleaseHold,
    SetConditions,
    UpsertNodeRule,
)
from nodestate.model.node_rule import NodeRule
from nodestate.model.versions import LATEST_VERSION
from nodestate.planning.node_rules import judge_rule, standing_command, step_command
from nodestate.server.calls.rule_filters import RuleFilter
from tests.build import SECOND_NS, key
from tests.fsm.entries import SEED, START_NS, Log, complete, register, registration
from tests.steps import finish


def plan_rule(state, rule, matching, now_ns):
    return finish(judge_rule(state, rule, matching, now_ns))


def report(number=1, healthy=False, *, name="disk", at_ns=START_NS, **fields):
    reports = (ConditionReport(name, healthy, **fields),)
    return SetConditions(at_ns=at_ns, key=key(number), reports=reports)


def put_rule(name="disk", **fields):
    rule = NodeRule(name=name, **{"condition": "disk", **fields})
    return UpsertNodeRule(at_ns=START_NS, rule=rule)


class Ruled(Log):
    """A log with the nodes 1 to `count`, on which a test reports conditions and runs rules.

    Even nodes are in the rack `r0`, and odd ones in `r1`.
    """

    def __init__(self, count=10, version=LATEST_VERSION):
        nodes = (
            registration(key(number), meta={"rack": f"r{number % 2}"})
            for number in range(1, count + 1)
        )
        super().__init__(register(*nodes), version=version)
        self.now_ns = START_NS
        self.left_out = set()
        """Keys of the nodes that match no rule's filter."""

    def tell(self, *numbers, healthy=False, **fields):
        for number in numbers:
            self.accept(report(number, healthy, at_ns=self.now_ns, **fields))

    def plan(self, name="disk"):
        matching = self.state.nodes.keys() - self.left_out
        return plan_rule(self.state, self.state.node_rules[name], matching, self.now_ns)

    def due(self, name="disk"):
        """Return the commands that a leader would propose now."""
        plan = self.plan(name)
        if command := standing_command(plan, self.now_ns):
            return [command]
        return [
            RuleFilter(plan.rule).with_reading(
                self.state, step_command(self.state, plan.rule, one, self.now_ns, SEED)
            )
            for one in plan.findings
            if one.step
        ]

    def act(self, after_s=0):
        """Let time pass, take all steps that are due, and return the numbers of the held nodes."""
        self.now_ns += after_s * SECOND_NS
        for name in sorted(self.state.node_rules):
            while commands := self.due(name):
                for command in commands:
                    self.accept(command)
        return self.closed()

    def closed(self):
        nodes = enumerate(map(self.state.nodes.get, map(key, range(1, 100))), 1)
        return [number for number, node in nodes if node and node.holds]

    def phases(self, name="disk"):
        return [one.phase for one in self.plan(name).findings]

    def end_drain(self, number=1):
        drained = CompletedDrain(key(number), self.node(key(number)).modify_index)
        self.accept(complete(drained, at_ns=self.now_ns))

    def release(self, number=1, name="disk"):
        owner, at_ns = f"rule:{name}", self.now_ns
        self.accept(ReleaseHold(at_ns=at_ns, key=key(number), owner=owner, seed=SEED))
