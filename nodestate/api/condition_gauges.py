"""The gauge of conditions by name, which only the leader shows."""

from collections import Counter, defaultdict
from typing import Final

from nodestate.api.gauges import GaugeTable, gauge_table
from nodestate.fsm.state import State
from nodestate.model.node import ConditionStatus
from nodestate.planning.steps import Steps

CONDITIONS_GAUGE: Final = "nodestate_node_conditions"
NAMES_MAX: Final = 64
"""Whoever reports chooses a condition's name, and each name makes three series."""
OTHERS: Final = "(others)"
CONDITIONS_DESCRIPTION: Final = (
    f"Nodes by condition and status. Beyond {NAMES_MAX} names, "
    f"those with the fewest unhealthy nodes are summed as {OTHERS}."
)
STEP_NODES: Final = 256


def condition_gauges(state: State) -> Steps[GaugeTable]:
    """Return the series; the state may change whenever this yields."""
    counts: dict[str, Counter[ConditionStatus]] = defaultdict(Counter)
    for step, node in enumerate([*state.nodes.values()], 1):
        for name, condition in (node.conditions or {}).items():
            counts[name][condition.status] += 1
        if step % STEP_NODES == 0:
            yield
    names = sorted(
        counts, key=lambda name: (-counts[name][ConditionStatus.UNHEALTHY], name)
    )
    for name in names[NAMES_MAX:]:
        counts[OTHERS].update(counts.pop(name))
    table = gauge_table(CONDITIONS_GAUGE)
    for name in sorted(counts):
        for status in ConditionStatus:
            table.add([counts[name][status]], condition=name, status=status.value)
    return table
