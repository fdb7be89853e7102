"""The benchmark `rules`: what node rules cost, and how soon they act.

The cost is measured while a rule closes many nodes to new work, and at rest.
"""

import json
import time
from statistics import median
from typing import Final

from cluster.bench.cluster import (
    BATCH_NODES,
    SERVING_S,
    BenchCluster,
    laid_out_cluster,
    node_path,
    put,
    registrations,
)
from cluster.bench.load import LoadPlan, Request
from cluster.bench.report import Report
from nodestate.model.text import NANOSECONDS

NODES: Final = 10_000
QUICK_NODES: Final = 1000
SERVERS: Final = 3
RULES: Final = 10
HOLDS_PER_RULE: Final = 2
"""How many nodes each rule closes. A rule's first hold makes the leader try the rule's filter on
every node."""
CLIENTS: Final = 64
FOR_S: Final = 0.25
SETTLE_S: Final = 10.0
REST_S: Final = 120.0
QUICK_REST_S: Final = 10.0
FILTER: Final = 'Meta.owner == "platform" and Name matches "^worker-"'
CLOSED_COUNTS: Final = (100, 1000)
QUICK_CLOSED_COUNTS: Final = (20, 200)
CLOSINGS: Final = {
    "hold": {},
    "filter": {"Filter": FILTER},
    "drain": {"Action": "drain"},
}
"""The variants of the node rule that are measured, by name. Each value holds the rule's fields
other than its condition and its budget."""
CLOSING_S_MAX: Final = 150.0
LOOK_S: Final = 0.2


def measure_rules(report: Report, *, is_quick: bool) -> None:
    counts = QUICK_CLOSED_COUNTS if is_quick else CLOSED_COUNTS
    few, many = map(_closing_costs_s, counts)
    for name in few:
        for count, cpu_s in zip(counts, (few[name], many[name]), strict=True):
            text = f"{name}, {count:,} nodes: processor time"
            report.add(f"rules_{name}_{count}", text, cpu_s, "s")
        if few[name]:
            growth = many[name] / few[name]
            report.add(f"rules_{name}_growth", f"{name}: growth", growth, "")
    _measure_rest(report, is_quick=is_quick)


def _closing_costs_s(count: int) -> dict[str, float]:
    """Return the servers' processor time for each of the `CLOSINGS`, and for releasing the nodes.

    Each rule closes `count` nodes, which are two in five of the fleet.
    """
    path, costs_s = "/v1/node-rule/many", {}
    rule = {"Budget": {"Percent": 45}, "Relapses": {"Count": 100}}
    with laid_out_cluster(SERVERS) as cluster:
        cluster.start()
        joining = LoadPlan(registrations(range(count * 5 // 2), BATCH_NODES))
        assert not cluster.load(joining).failed, "a registration failed"
        ill = [
            put(f"{node_path(n)}/condition/disk", Healthy=False) for n in range(count)
        ]
        assert not cluster.load(LoadPlan(ill, CLIENTS)).failed, "a report failed"
        for name, fields in CLOSINGS.items():
            closing = put(path, Condition="disk", **rule, **fields)
            step_count = 2 * count if "Action" in fields else count
            costs_s[name] = _cost_s(cluster, closing, step_count)
            opening = put(path, Condition="memory", **rule)
            costs_s.setdefault("release", _cost_s(cluster, opening, count))
    return costs_s


def _cost_s(cluster: BenchCluster, request: Request, step_count: int) -> float:
    """Send a change of a rule, and return the servers' processor time for carrying it out.

    The work is done when `step_count` log entries have followed the request's own, and the log has
    stopped growing.
    """
    index, before_s = _applied_index(cluster), cluster.cpu_s()
    end_index, end_s = index + step_count, time.monotonic() + CLOSING_S_MAX
    cluster.send(request)
    while time.monotonic() < end_s:
        spent_s, known = cluster.cpu_s() - before_s, index
        time.sleep(LOOK_S)
        if (index := _applied_index(cluster)) == known > end_index:
            return spent_s
    raise TimeoutError(f"the rule has not taken {step_count} steps")


def _measure_rest(report: Report, *, is_quick: bool) -> None:
    """Measure how soon rules act, and what they cost at rest.

    Two clusters with the same node conditions run side by side, and only one has the rules.
    """
    node_count, rest_s = (QUICK_NODES, QUICK_REST_S) if is_quick else (NODES, REST_S)
    title = f"{node_count:,} nodes, {RULES} rules"
    healthy = [_report(number, is_healthy=True) for number in range(node_count)]
    with laid_out_cluster(SERVERS) as ruled, laid_out_cluster(SERVERS) as plain:
        for cluster in ruled, plain:
            cluster.start()
            joining = LoadPlan(registrations(range(node_count), BATCH_NODES))
            assert not cluster.load(joining).failed, "a registration failed"
            assert not cluster.load(LoadPlan(healthy, CLIENTS)).failed, (
                "a report failed"
            )
        for number in range(RULES):
            ruled.send(_rule(number))
        late_ms = []
        for number in range(RULES * HOLDS_PER_RULE):
            plain.send(_report(number, is_healthy=False))
            late_ms.append((_seconds_to_hold(ruled, number) - FOR_S) * 1e3)
        for name, value in ("median", median(late_ms)), ("longest", max(late_ms)):
            text = f"{title}: from a report to its hold beyond For, {name}"
            report.add(f"rules_hold_{name}", text, value, "ms")

        time.sleep(SETTLE_S)  # the last holds must not count as rest
        index, before_s = _applied_index(ruled), (ruled.cpu_s(), plain.cpu_s())
        time.sleep(rest_s)  # the span that is measured
        with_s, without_s = ruled.cpu_s() - before_s[0], plain.cpu_s() - before_s[1]
        for name, cpu_s in ("with", with_s), ("without", without_s):
            text = f"{title}: processor time at rest, {name} the rules"
            report.add(f"rules_rest_{name}", text, 100 * cpu_s / rest_s, "% of a core")
        if without_s:
            report.add("rules_rest_ratio", f"{title}: ratio", with_s / without_s, "")
        written = _applied_index(ruled) - index
        report.add("rules_rest_entries", f"{title}: entries at rest", written, "")


def _rule(number: int) -> Request:
    return put(
        f"/v1/node-rule/rule-{number}",
        Condition=f"check-{number}",
        For=round(FOR_S * NANOSECONDS),
        Filter=FILTER,
        Budget={"Nodes": HOLDS_PER_RULE, "Per": "Meta.rack"},
    )


def _report(number: int, *, is_healthy: bool) -> Request:
    path = f"{node_path(number)}/condition/check-{number % RULES}"
    return put(path, Healthy=is_healthy)


def _seconds_to_hold(cluster: BenchCluster, number: int) -> float:
    began_s, index = time.monotonic(), 0
    cluster.send(_report(number, is_healthy=False))
    while time.monotonic() < began_s + SERVING_S:
        node = json.loads(cluster.get(f"{node_path(number)}?index={index}&wait=5s"))
        if node.get("Holds"):
            return time.monotonic() - began_s
        index = node["ModifyIndex"]
    raise TimeoutError(f"no rule has closed node {number}")


def _applied_index(cluster: BenchCluster) -> int:
    index = json.loads(cluster.get("/v1/agent/self"))["stats"]["raft"]["applied_index"]
    return int(index)
