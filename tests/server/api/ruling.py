"""Sets up nodes, conditions and node rules behind the API, and takes the rules' steps."""

from nodestate.languages.query.filters import compile_filter
from nodestate.model.command import ConditionReport, SetConditions
from nodestate.model.node_id import node_key
from nodestate.model.outcome import Accepted
from nodestate.planning.node_rules import standing_command, step_command
from nodestate.wire.node_shapes import FilteredNode
from tests.fsm.acls import uuid
from tests.fsm.ruling import plan_rule


async def add_nodes(api, count, first=1, **fields):
    for number in range(first, first + count):
        meta = {"rack": f"r{number % 2}"}
        await api.register(uuid(number), Name=f"n{number}", Meta=meta, **fields)


async def put_rule(api, name="disk", **fields):
    answer = await api.put(f"/v1/node-rule/{name}", {"Condition": "disk", **fields})
    assert answer.status == 200, answer.text
    return answer


def tell(api, *numbers, healthy=False, name="disk", message="full"):
    """Report a condition of nodes, given by number or id."""
    for one in numbers:
        key = node_key(one if isinstance(one, str) else uuid(one))
        reports = (ConditionReport(name, healthy, message),)
        command = SetConditions(at_ns=api.clock.now_ns(), key=key, reports=reports)
        assert isinstance(api.replica.apply(command), Accepted)


def act(api, name="disk"):
    """Take a rule's steps as a leader does that always finds room."""
    state, now_ns = api.replica.state(), api.clock.now_ns()
    while True:
        rule = state.node_rules[name]
        matching = {
            key
            for key, node in state.nodes.items()
            if not rule.filter
            or compile_filter(rule.filter, FilteredNode).matches(node)
        }
        plan = plan_rule(state, rule, matching, now_ns)
        due = [one for one in plan.findings if one.step]
        command = standing_command(plan, now_ns)
        if due:
            command = step_command(state, rule, due[0], now_ns, api.ids.new_seed())
        if command is None:
            return
        assert isinstance(api.replica.apply(command), Accepted)
