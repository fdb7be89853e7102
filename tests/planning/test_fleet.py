"""Tests that what the scheduler caches about nodes equals what a scan of all nodes finds."""

from collections import Counter
from itertools import product

import pytest
from hypothesis import given, settings, strategies as st
from msgspec.structs import replace

from nodestate.fsm.state import NODES, State
from nodestate.model.job import (
    Affinity,
    Job,
    JobType,
    Spread,
    SpreadTarget,
    Task,
    VolumeRequest,
)
from nodestate.model.node import (
    HostVolume,
    NetworkResource,
    NodeNetwork,
    NodeStatus,
    Port,
)
from nodestate.model.settings import SPREAD, SchedulerSettings
from nodestate.planning import fleet as module
from nodestate.planning.fleet import FleetCache, is_ready
from nodestate.planning.ranking import Conditions
from tests.build import new_state
from tests.planning import test_cores as cores, test_devices as devices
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

RACK = "${meta.rack}"


def ready_keys(fleet, state, *datacenters, **fields):
    of = Job(datacenters=datacenters or ("dc1",), **fields)
    return finish(fleet.ready(state, of)).keys


def write(state, number, record):
    if record is None:
        state.remove(State.nodes, key(number))
    else:
        state.put_at(State.nodes, key(number), record)
    state.indexes[NODES] += 1


@pytest.fixture
def looked_at(monkeypatch):
    looked = []
    monkeypatch.setattr(module, "is_ready", lambda one: looked.append(one.id) or True)
    return looked


def test_only_changed_nodes_are_looked_at_again(looked_at):
    state, fleet = state_of([node(1), node(2)]), FleetCache()

    assert ready_keys(fleet, state) == ready_keys(fleet, state) == [key(1), key(2)]
    write(state, 3, node(3))
    write(state, 1, None)

    assert ready_keys(fleet, state) == [key(2), key(3)]
    assert looked_at == ["node-1", "node-2", "node-3"]


def test_ready_nodes_are_cached_per_node_pool():
    state, fleet = state_of([node(1), node(2, node_pool="gpu")]), FleetCache()

    pools = ("all", "default", "gpu", "empty")
    found = [ready_keys(fleet, state, node_pool=pool) for pool in pools]

    assert found == [[key(1), key(2)], [key(1)], [key(2)], []]


def test_the_least_recently_used_list_of_ready_nodes_is_evicted(monkeypatch, looked_at):
    monkeypatch.setattr(module, "READY_KEPT_MAX", 2)
    nodes = [node(number, datacenter=f"dc{number}") for number in (1, 2, 3)]
    state, fleet = state_of(nodes), FleetCache()

    for name in ("dc1", "dc2", "dc1", "dc3", "dc1", "dc2"):
        ready_keys(fleet, state, name)

    assert looked_at == ["node-1", "node-2", "node-3", "node-2"]


@pytest.mark.parametrize(("bound", "size"), [("SURVEYS", 2), ("CHECKS", 5)])
def test_the_cache_of_feasibility_surveys_is_bounded(monkeypatch, bound, size):
    monkeypatch.setattr(module, f"{bound}_KEPT_MAX", size)
    state, fleet = state_of([node(1), node(2)]), FleetCache()

    def survey(name):
        of = job(group(constraints=(constraint(RACK, "!=", name),)))
        found = fleet.survey(of, Conditions(of, of.task_groups[0]))
        finish(found.findings(state))
        return found

    first, _, third = survey("a"), survey("b"), survey("c")

    assert survey("c") is third
    assert survey("a") is not first


def with_modes(made, mode):
    networks = [NodeNetwork(mode=mode)]
    owned = replace(made.node_resources, node_networks=networks)
    return replace(made, node_resources=owned)


nodes = st.builds(
    with_modes,
    st.builds(
        node,
        datacenter=st.sampled_from(("dc1", "dc1", "dc2")),
        status=st.sampled_from((NodeStatus.READY, NodeStatus.READY, NodeStatus.DOWN)),
        node_class=st.sampled_from(("", "large")),
        meta=st.sampled_from((None, {"rack": "a"}, {"rack": "b"})),
        attributes=st.sampled_from(({"driver.exec": "1"}, {"driver.java": "1"})),
        host_volumes=st.sampled_from((None, {"a": HostVolume(read_only=True)})),
    ),
    st.sampled_from(("host", "bridge")),
)
# Pairs that differ only in what the reason for a refusal does not show.
GROUPS = [
    group(),
    group(tasks=(Task(name="app", driver="java"),)),
    *(group(constraints=(constraint(RACK, "=", rack),)) for rack in "ab"),
    *(group(networks=[NetworkResource(mode=mode)]) for mode in ("host", "bridge")),
    *(
        group(volumes={"v": VolumeRequest(source="a", read_only=read_only)})
        for read_only in (True, False)
    ),
    *(
        group(affinities=(Affinity(l_target=RACK, operand="=", r_target=rack),))
        for rack in "ab"
    ),
    *(
        group(spreads=(Spread(attribute=RACK, spread_target=targets),))
        for targets in (None, (SpreadTarget(value="a", percent=50),))
    ),
]
JOBS = [job(one, datacenters=dcs) for one in GROUPS for dcs in (("dc1",), ("*",))]


def remembered(fleet, state, of):
    ready = yield from fleet.ready(state, of)
    survey = fleet.survey(of, Conditions(of, of.task_groups[0]))
    values = yield from fleet.values(state, RACK)
    assert values == {k: one.meta["rack"] for k, one in state.nodes.items() if one.meta}
    return ready, (yield from survey.findings(state))


def assert_is_true_of(state, of, ready, findings):
    conditions = Conditions(of, of.task_groups[0])
    checks = {
        each: finish(conditions.check(one))
        for each, one in sorted(state.nodes.items())
        if of.is_for(one) and is_ready(one)
    }
    assert ready.keys == list(checks)
    assert +Counter(ready.by_datacenter) == Counter(
        one.node.datacenter for one in checks.values()
    )
    assert findings.refusals == Counter(
        (one.refusal, one.node.node_class) for one in checks.values() if one.refusal
    )
    assert sorted(
        (each, affinity, cohort.values)
        for affinity, cohorts in findings.cohorts.items()
        for cohort in cohorts
        for each in cohort.keys
    ) == [(k, one.affinity, one.values) for k, one in checks.items() if not one.refusal]
    # The order matters too: it decides where a seed places an allocation.
    anew = finish(remembered(FleetCache(), state, of))
    assert repr((ready, findings)) == repr(anew)


@pytest.mark.slow
@pytest.mark.sweep
@settings(max_examples=25)
@given(
    st.lists(st.tuples(st.integers(1, 5), st.none() | nodes), min_size=4, max_size=10),
    st.randoms(use_true_random=True),
)
def test_the_cache_is_right_for_interleaved_evaluations_at_different_indexes(
    writes, rng
):
    state, fleet, waiting = new_state(), FleetCache(), []
    for number, record in writes:
        write(state, number, record)
        then = state.shallow_copy()
        waiting += [
            (then, of, remembered(fleet, then, of)) for of in rng.sample(JOBS, 9)
        ]
    running, results = [], []

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(module, "STEP_RECORDS", 1)
        while waiting or running:
            while waiting and len(running) < 12:
                running.append(waiting.pop(0))
            then, of, work = turn = rng.choice(running)
            try:
                next(work)
            except StopIteration as end:
                running.remove(turn)
                results.append((then, of, *end.value))

    for result in results:
        assert_is_true_of(*result)


@pytest.mark.parametrize("limit", ["SURVEYS_KEPT_MAX", "CHECKS_KEPT_MAX"])
def test_the_least_recently_used_survey_goes_first(monkeypatch, limit):
    monkeypatch.setattr(module, limit, 2)
    fleet = FleetCache()

    def survey(datacenter):
        of = replace(job(), datacenters=(datacenter,))
        found = fleet.survey(of, Conditions(of, of.task_groups[0]))
        found.checks[key(1)] = None
        return found

    first, second, _, third = map(survey, "abac")

    assert (survey("a"), survey("c")) == (first, third)
    assert survey("b") is not second


@pytest.mark.slow
def test_results_cached_by_one_search_change_no_other_search():
    """Each job differs from the first in one thing that a node's fit or score depends on."""
    port = NetworkResource(ip="10.0.0.1", reserved_ports=[Port(label="http", value=80)])
    nodes = [node(number, meta={"rack": f"r{number % 2}"}) for number in (1, 2, 3)]
    state = state_of(nodes, [allocation(on=1, network=port), allocation("a2", on=2)])
    jobs = [
        job(group()),
        replace(job(group()), id="other"),
        job(group(), type=JobType.SYSTEM),
        job(group(count=7)),
        job(group(ask=(900, 64, 300))),
        job(group(ask=(100, 900, 300))),
        job(group(ask=(100, 64, 99_900))),
        job(group(network=port)),
        job(group(constraints=(constraint("", "distinct_hosts"),))),
        job(group(spreads=(Spread(attribute=RACK, weight=50),))),
    ]
    searches = [*((one, set()) for one in jobs), (jobs[0], {key(3)})]

    def choices(fleet, wanted, penalised):
        selector, (only,) = selection_of(state, wanted, fleet=fleet), wanted.task_groups
        return [finish(selector.choose(only, penalised=penalised)) for _ in range(2)]

    for first, second in product(searches, repeat=2):
        fleet = FleetCache()
        wanted, penalised = first
        selector = selection_of(state, wanted, fleet=fleet)
        finish(selector.choose(wanted.task_groups[0], penalised=penalised))
        assert choices(fleet, *second) == choices(FleetCache(), *second)


def chosen(state, wanted, fleet):
    selector = selection_of(state, wanted, fleet=fleet)
    return finish(selector.choose(wanted.task_groups[0]))


def test_no_score_is_remembered_across_a_change_of_the_algorithm():
    state, wanted, fleet = state_of([node(1)]), job(group()), FleetCache()
    packed = chosen(state, wanted, fleet)

    state.put(State.settings, SchedulerSettings(scheduler_algorithm=SPREAD))

    assert chosen(state, wanted, fleet) == chosen(state, wanted, FleetCache()) != packed


@pytest.mark.parametrize(
    ("machine", "jobs"),
    [
        (cores.machine(), [cores.job(cores=(1,)), cores.job(cores=(2,))]),
        (devices.machine(), [devices.job(), devices.job()]),
    ],
    ids=["cores", "devices"],
)
def test_core_and_device_assignments_are_not_reused_from_the_cache(machine, jobs):
    state, fleet = devices.running(nodes=[machine]).state, FleetCache()

    for wanted in jobs:
        choice = chosen(state, wanted, fleet)
        assert choice.selected
        assert choice == chosen(state, wanted, FleetCache())


def test_a_node_that_has_not_changed_is_not_scored_again():
    state, wanted = state_of([node(1), node(2)]), job(group(count=2))
    selector = selection_of(state, wanted)

    first, second = (finish(selector.choose(wanted.task_groups[0])) for _ in range(2))

    assert second.metrics.score_meta_data[0] is first.metrics.score_meta_data[1]
