"""Tests the search for the best node for a placement, and its record of the nodes
that it ruled out.
"""

import pytest

from nodestate.fsm.capacity import Room
from nodestate.model.allocation import AllocMetric, NodeScore
from nodestate.model.job import JobType, Resources, Spread, Task
from nodestate.model.node import NetworkResource, Port
from nodestate.model.settings import SPREAD, SchedulerSettings
from nodestate.planning.placement import assign_networks
from nodestate.planning.randomness import SeededRandom
from nodestate.planning.ranking import Needs, SearchRecord
from tests.planning.fleets import (
    allocation,
    constraint,
    group,
    job,
    key,
    node,
    selection_of,
    state_of,
)
from tests.steps import finish


def searched(wanted, nodes, placed=(), penalised=frozenset(), settings=None, **fields):
    """Look at every node, and return the choice."""
    state = state_of(nodes, placed)
    if settings is not None:
        state.settings[settings.kind] = settings
    selector = selection_of(state, job(wanted, **fields))
    return finish(selector.choose(wanted, penalised=penalised))


def scores_of(choice):
    return {each.node_id: each for each in choice.metrics.score_meta_data or ()}


def test_binpack_chooses_the_node_that_the_allocation_fills_best():
    choice = searched(
        group(ask=(1024, 1024, 0)),
        [
            node(1, total=(2048, 2048, 0), reserved=(1024, 1024, 0)),
            node(2, total=(1024, 1024, 0), reserved=(512, 512, 0)),
            node(3, total=(4096, 4096, 0), reserved=(1024, 1024, 0)),
        ],
    )

    scores = scores_of(choice)
    assert choice.metrics.dimension_exhausted == {"cpu": 1}
    assert choice.metrics.nodes_exhausted == 1
    assert scores["node-1"].norm_score == 1.0
    assert scores["node-3"].norm_score == pytest.approx(0.5954, abs=5e-5)
    assert choice.selected.key == key(1)


@pytest.mark.parametrize(
    ("fields", "score"),
    [
        ({}, -0.75),
        ({"task_group": "other"}, 0.0),
        ({"job_id": "other"}, 0.0),
        ({"desired_status": "stop"}, 0.0),
    ],
)
def test_anti_affinity_counts_only_live_allocations_of_the_same_group(fields, score):
    placed = [allocation("a1", **fields), allocation("a2", **fields)]

    found = scores_of(searched(group(count=4), [node()], placed))["node-1"]

    assert found.scores["job-anti-affinity"] == score
    parts = [found.scores["binpack"], score] if score else [found.scores["binpack"]]
    assert found.norm_score == pytest.approx(sum(parts) / len(parts))


def test_a_node_of_an_earlier_failure_gets_the_reschedule_penalty():
    choice = searched(group(), [node(1), node(2)], penalised={key(1)})

    first, second = scores_of(choice)["node-1"], scores_of(choice)["node-2"]
    assert first.scores["node-reschedule-penalty"] == -1.0
    assert first.norm_score == pytest.approx((first.scores["binpack"] - 1.0) / 2)
    assert second.norm_score == second.scores["binpack"]
    assert choice.selected.key == key(2)


def test_a_system_job_is_scored_only_by_binpack():
    wanted = group(count=4, spreads=(Spread(attribute="${meta.rack}"),))
    choice = searched(wanted, [node()], [allocation("a1")], type=JobType.SYSTEM)

    found = scores_of(choice)["node-1"]
    assert found.scores == {"binpack": found.norm_score}


def test_a_spread_is_part_of_the_score():
    racks = [node(n, meta={"rack": "ab"[n - 1]}) for n in (1, 2)]
    wanted = group(count=4, spreads=(Spread(attribute="${meta.rack}"),))
    choice = searched(wanted, racks, [allocation("a1", 1)])

    found = scores_of(choice)["node-2"]
    assert found.scores["allocation-spread"] == 1.0
    assert found.norm_score == pytest.approx((found.scores["binpack"] + 1.0) / 2)
    assert choice.selected.key == key(2)


def test_a_failed_search_counts_filtered_and_exhausted_nodes_by_reason():
    nodes = [
        node(1, node_class="a", attributes={"driver.exec": "1"}),
        node(2, node_class="b", attributes={"kernel.name": "linux"}),
        node(3, node_class="c", total=(99, 8192, 1000)),
        node(4, total=(100, 63, 1000)),
        node(5, total=(100, 64, 299)),
    ]
    linux = constraint("${attr.kernel.name}", "=", "linux")

    choice = searched(group(), nodes, constraints=(linux,))

    metrics = choice.metrics
    assert choice.selected is None
    assert not choice.is_filtered
    assert metrics.nodes_evaluated == 5
    assert metrics.nodes_filtered == 2
    assert metrics.nodes_exhausted == 3
    assert metrics.class_filtered == {"a": 1, "b": 1}
    assert metrics.class_exhausted == {"c": 1}
    assert metrics.constraint_filtered == {
        "${attr.kernel.name} = linux": 1,
        "missing drivers": 1,
    }
    assert metrics.dimension_exhausted == {"cpu": 1, "memory": 1, "disk": 1}
    assert metrics.score_meta_data is None


@pytest.mark.parametrize(
    "networks", [[{"static": 80}, {"static": 80}], [{"mbits": 2000}]]
)
def test_a_network_conflict_on_a_node_keeps_no_other_work_away(networks):
    placed = [
        allocation(
            f"a{number}",
            network=NetworkResource(
                device="eth0",
                ip="10.0.0.1",
                mbits=fields.get("mbits", 0),
                reserved_ports=[Port(value=fields.get("static", 1))],
            ),
        )
        for number, fields in enumerate(networks)
    ]

    state = state_of([node()], placed)
    assert finish(selection_of(state, job(group())).choose(group())).selected


def asked(*static, dynamic=0, mbits=0):
    return NetworkResource(
        mbits=mbits,
        reserved_ports=[Port(label="s", value=value) for value in static],
        dynamic_ports=[Port(label=f"d{number}") for number in range(dynamic)],
    )


def test_a_node_without_enough_bandwidth_is_exhausted():
    choice = searched(group(network=asked(mbits=1001)), [node()])

    assert choice.metrics.dimension_exhausted == {"network: bandwidth exceeded": 1}


def two_tasks(first, second, shared=None):
    tasks = tuple(
        Task(name=name, driver="exec", resources=Resources(networks=[ask]))
        for name, ask in (("a", first), ("b", second))
    )
    return group(tasks=tasks, networks=[shared] if shared else None)


@pytest.mark.parametrize(
    ("wanted", "reason"),
    [
        (two_tasks(asked(80), asked(80)), "network: reserved port collision"),
        (
            two_tasks(asked(80), asked(81), asked(81)),
            "network: reserved port collision",
        ),
        (two_tasks(asked(mbits=600), asked(mbits=600)), "network: bandwidth exceeded"),
        (two_tasks(asked(80), asked(81), asked(82)), None),
    ],
)
def test_the_networks_of_one_group_compete_for_ports_and_bandwidth(wanted, reason):
    room = Room(node())

    found = assign_networks(room, Needs(job(wanted), wanted), SeededRandom("ports"))

    assert (found if isinstance(found, str) else None) == reason


def test_the_chosen_node_comes_with_its_assigned_ports():
    wanted = group(network=asked(80, dynamic=2))

    selected = searched(wanted, [node()]).selected

    assert selected is not None
    [network] = selected.resources.tasks["app"].networks or []
    assert (network.device, network.ip) == ("eth0", "10.0.0.1")
    assert [port.value for port in network.reserved_ports or ()] == [80]
    assert len({port.value for port in network.dynamic_ports or ()}) == 2


def test_the_next_best_node_is_taken_if_the_best_has_no_port_left():
    fuller = allocation("a1", 1, takes=(3000, 6000, 10), job_id="other")
    nodes = [node(1, ports="20000-32000"), node(2)]

    choice = searched(group(network=asked(dynamic=1)), nodes, [fuller])

    assert list(scores_of(choice)) == ["node-2"]
    assert choice.metrics.nodes_evaluated == 2
    assert choice.metrics.dimension_exhausted == {
        "network: dynamic port selection failed": 1
    }


def test_a_node_whose_static_port_is_taken_is_exhausted_even_if_it_would_not_win():
    taken = NetworkResource(ip="10.0.0.1", reserved_ports=[Port(value=80)])
    placed = [allocation("a1", 1, network=taken)]

    choice = searched(group(network=asked(80)), [node(1), node(2)], placed)

    assert list(scores_of(choice)) == ["node-2"]
    assert choice.metrics.nodes_exhausted == 1


def test_the_spread_algorithm_prefers_the_emptier_node():
    wanted = group(ask=(1024, 1024, 0))
    nodes = [
        node(1, total=(2048, 2048, 0), reserved=(1024, 1024, 0)),
        node(2, total=(4096, 4096, 0)),
    ]
    packed = scores_of(searched(wanted, nodes))

    spread = searched(
        wanted, nodes, settings=SchedulerSettings(scheduler_algorithm=SPREAD)
    )

    assert spread.selected.key == key(2)
    for name, shown in scores_of(spread).items():
        assert shown.norm_score == pytest.approx(1.0 - packed[name].norm_score)


# Metrics


def test_a_search_record_converts_to_an_alloc_metric():
    record = SearchRecord()
    record.evaluated_count = 5
    record.filter(node(node_class="large"), "missing drivers")
    record.filter(node(), "distinct_hosts")
    record.exhaust(node(node_class="small"), "memory")
    record.exhaust(node(node_class="small"), "memory")
    score = NodeScore(node_id="n", scores={"binpack": 0.5}, norm_score=0.5)

    assert record.metric({"dc1": 5}, [score]) == AllocMetric(
        nodes_evaluated=5,
        nodes_filtered=2,
        nodes_in_pool=5,
        nodes_available={"dc1": 5},
        class_filtered={"large": 1},
        constraint_filtered={"distinct_hosts": 1, "missing drivers": 1},
        nodes_exhausted=2,
        class_exhausted={"small": 2},
        dimension_exhausted={"memory": 2},
        score_meta_data=(score,),
    )


def test_an_empty_search_record_leaves_its_metric_maps_null():
    """As a real server shows it."""
    assert SearchRecord().metric({}, []) == AllocMetric(
        nodes_available={}, nodes_in_pool=0
    )


def test_filter_reasons_are_sorted():
    record = SearchRecord()
    for reason in ("b", "c", "a"):
        record.filter(node(), reason)

    assert list(record.metric({}, []).constraint_filtered or ()) == ["a", "b", "c"]
