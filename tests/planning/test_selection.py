"""Tests which nodes are considered and selected for placements and in-place updates."""

import tracemalloc

import pytest
from hypothesis import given, settings, strategies as st
from msgspec.structs import replace

from nodestate.fsm.capacity import room_left
from nodestate.jobspec.constraints import (
    OPERANDS,
    WEIGHT_PER_STEP,
    holds,
    target_reader,
)
from nodestate.model.job import Affinity, Constraint, JobType, Spread
from nodestate.model.node import DrainStrategy, NetworkResource, NodeStatus, Port
from nodestate.model.steps import STEP_RECORDS
from nodestate.planning.fleet import is_ready
from nodestate.planning.placement import (
    SCORE_ALL_NODES_MAX,
    SET_ASIDE_MAX,
    NodeSelector,
    sample_limit,
)
from tests.planning.fleets import (
    SEED,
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

DRAINING = {"drain_strategy": DrainStrategy(), "scheduling_eligibility": "ineligible"}


def chosen(selector, wanted, **fields):
    """The number of the node that is chosen, `None` if none is."""
    selected = finish(selector.choose(wanted, **fields)).selected
    return None if selected is None else int(selected.key, 16)


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, True),
        ({"status": NodeStatus.DOWN}, False),
        ({"status": NodeStatus.INITIALIZING}, False),
        ({"scheduling_eligibility": "ineligible"}, False),
        ({"drain_strategy": DrainStrategy()}, False),
    ],
)
def test_only_a_ready_eligible_node_without_a_drain_takes_new_work(fields, expected):
    assert is_ready(node(**fields)) is expected


def test_only_ready_nodes_of_the_jobs_datacenters_are_available():
    nodes = [
        node(1),
        node(2, **DRAINING),
        node(3, status=NodeStatus.DOWN),
        node(4, datacenter="dc3"),
    ]
    selector = selection_of(state_of(nodes), job(group(), datacenters=("dc1", "dc2")))

    assert selector.ready_keys == [key(1)]
    assert selector.nodes_available == {"dc1": 1, "dc2": 0}
    choice = finish(selector.choose(group()))
    assert choice.metrics.nodes_available == {"dc1": 1, "dc2": 0}


@pytest.mark.parametrize(
    ("datacenters", "ready", "available"),
    [
        (("*",), [1, 2], {"dc1": 1, "eu-9": 1}),
        (("dc*",), [1], {"dc1": 1}),
        (("dc1", "*1"), [1], {"dc1": 1}),
        (("eu-*", "dc1"), [1, 2], {"dc1": 1, "eu-9": 1}),
        (("us-*",), [], {}),
        (("d?1",), [], {"d?1": 0}),
    ],
)
def test_datacenters_may_be_patterns(datacenters, ready, available):
    """Of a pattern that fits nothing there is no datacenter to count nodes in."""
    nodes = [node(1), node(2, datacenter="eu-9")]
    selector = selection_of(state_of(nodes), job(group(), datacenters=datacenters))

    assert selector.ready_keys == [key(number) for number in ready]
    assert selector.nodes_available == available


@pytest.mark.parametrize(
    ("job_type", "ready_count", "limit"),
    [
        (JobType.SERVICE, 5, 3),
        (JobType.SERVICE, 1, 2),
        (JobType.SERVICE, 0, 2),
        (JobType.SERVICE, 4, 2),
        (JobType.SERVICE, 1000, 10),
        (JobType.SERVICE, 1024, 10),
        (JobType.SERVICE, 1025, 11),
        (JobType.BATCH, 1000, 2),
    ],
)
def test_the_sample_size_is_logarithmic_for_services_and_two_for_batch(
    job_type, ready_count, limit
):
    assert sample_limit(job_type, ready_count) == limit


def evaluated(count, *, choices=1, wanted=None, **job_fields):
    """How many nodes were looked at, of that many, by each of some choices."""
    wanted = wanted or group()
    nodes = [node(number) for number in range(1, count + 1)]
    selector = selection_of(state_of(nodes), job(wanted, **job_fields))
    return [
        finish(selector.choose(wanted)).metrics.nodes_evaluated for _ in range(choices)
    ]


LIKING = Affinity(l_target="${meta.rack}", operand="=", r_target="r1")


@pytest.mark.parametrize(
    ("count", "job_fields", "expected"),
    [
        (1, {}, 1),
        (SCORE_ALL_NODES_MAX, {}, SCORE_ALL_NODES_MAX),
        (SCORE_ALL_NODES_MAX + 1, {}, 7),
        (SCORE_ALL_NODES_MAX + 1, {"type": JobType.BATCH}, 2),
        (SCORE_ALL_NODES_MAX + 1, {"affinities": (LIKING,)}, SCORE_ALL_NODES_MAX),
    ],
)
def test_a_small_fleet_is_scored_whole_and_a_large_one_is_sampled(
    count, job_fields, expected
):
    assert evaluated(count, **job_fields) == [expected]


def test_a_sampled_search_skips_a_few_poorly_scored_nodes():
    """Every node has one of the group already: three are passed over for better ones."""
    count = SCORE_ALL_NODES_MAX + 1
    nodes = [node(number) for number in range(1, count + 1)]
    placed = [allocation(f"a{number}", number) for number in range(1, count + 1)]
    selector = selection_of(state_of(nodes, placed), job(group()))

    choice = finish(selector.choose(group()))

    assert choice.metrics.nodes_evaluated == 7 + SET_ASIDE_MAX
    assert choice.selected is not None


def test_the_next_search_resumes_at_the_node_where_the_last_one_stopped():
    """One group per node: nobody is asked twice before all were asked once."""
    wanted = group(constraints=(Constraint(operand="distinct_hosts"),))
    count = SCORE_ALL_NODES_MAX + 20

    counts = evaluated(count, choices=count // 7, wanted=wanted)

    assert set(counts) == {7}


def test_three_allocations_of_a_service_go_to_three_nodes():
    """As a real server has it: the second one on a node is worth less."""
    wanted = group(count=3)
    nodes = [
        node(number, total=(4000, 8192, 100_000), reserved=(100, 256, 1000))
        for number in (1, 2, 3)
    ]
    selector = selection_of(state_of(nodes), job(wanted))

    assert {chosen(selector, wanted) for _ in range(3)} == {1, 2, 3}


def test_room_freed_by_a_planned_stop_can_be_used_in_the_same_plan():
    filling = allocation("a1", takes=(4000, 8192, 100_000))
    selector = selection_of(state_of([node()], [filling]), job(group()))

    assert chosen(selector, group()) is None
    selector.stop(filling)
    assert chosen(selector, group()) == 1


def test_one_groups_placement_uses_up_room_for_the_next_group():
    one, other = group("one", ask=(3000, 1, 10)), group("other", ask=(3000, 1, 10))
    selector = selection_of(state_of([node()]), job(one, other))

    assert chosen(selector, one) == 1
    assert chosen(selector, other) is None


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, 1),
        (DRAINING, 2),
        ({"status": NodeStatus.DOWN}, 2),
        ({"datacenter": "dc2"}, 2),
        ({"total": (10, 10, 10)}, 2),
    ],
)
def test_a_preferred_node_is_chosen_if_it_is_feasible_and_has_room(fields, expected):
    """The other one is fuller, and would be better."""
    there = allocation("a1", 2, takes=(3000, 6000, 10), job_id="other")
    selector = selection_of(
        state_of([node(1, **fields), node(2)], [there]), job(group())
    )

    assert chosen(selector, group(), preferred=key(1)) == expected


def test_another_node_is_chosen_if_the_preferred_one_is_gone():
    selector = selection_of(state_of([node(1)]), job(group()))

    assert chosen(selector, group(), preferred=key(9)) == 1


def test_a_placement_on_a_given_node_evaluates_only_that_node():
    wanted = group(ask=(3000, 64, 300))
    selector = selection_of(
        state_of([node(1), node(2)]), job(wanted, type=JobType.SYSTEM)
    )

    first, again = (finish(selector.choose_on(wanted, key(2))) for _ in range(2))

    assert first.selected.key == key(2)
    assert first.metrics.nodes_evaluated == 1
    assert again.selected is None
    assert not again.is_filtered


# Going on where it is

NETWORK = NetworkResource(
    device="eth0", ip="10.0.0.1", dynamic_ports=[Port(label="http", value=25_000)]
)


def updated(wanted, nodes=None, placed=None, others=()):
    placed = placed or allocation("a1", takes=(3000, 64, 300), network=NETWORK)
    selector = selection_of(state_of(nodes or [node()], [placed, *others]), job(wanted))
    return selector, placed, finish(selector.update(placed, wanted))


def test_an_update_in_place_reuses_the_room_of_its_allocation():
    wanted = group(ask=(3500, 128, 300), network=NetworkResource())

    selector, _, resources = updated(wanted)

    assert resources.tasks["app"].cpu.cpu_shares == 3500
    assert resources.tasks["app"].networks == [NETWORK]
    assert chosen(selector, group("large", ask=(501, 1, 10))) is None
    assert chosen(selector, group("small", ask=(500, 1, 10))) == 1


@pytest.mark.parametrize(
    "wanted",
    [
        group(ask=(4001, 64, 300)),
        group(constraints=(constraint("${attr.kernel.name}", "=", "plan9"),)),
    ],
)
def test_an_update_that_cannot_be_in_place_changes_nothing(wanted):
    selector, _, resources = updated(wanted)

    assert resources is None
    assert chosen(selector, group("large", ask=(1001, 1, 10))) is None
    assert chosen(selector, group("small", ask=(1000, 1, 10))) == 1


@pytest.mark.parametrize(
    "fields",
    [{"mbits": 10}, {"ports": "25000"}, {"cidr": ""}],
    ids=["slower", "port kept", "no network"],
)
def test_an_update_in_place_fails_if_the_node_no_longer_offers_its_network(fields):
    """Its node has registered again since, with less."""
    network = replace(NETWORK, mbits=100)
    placed = allocation("a1", network=network)

    assert updated(group(), placed=placed)[2] is not None
    assert updated(group(), nodes=[node(**fields)], placed=placed)[2] is None


def test_an_update_in_place_fails_if_the_node_is_gone():
    assert updated(group(), placed=allocation("a1", 9))[2] is None


@pytest.mark.parametrize(("other", "is_possible"), [("a2", False), ("", True)])
def test_an_update_in_place_obeys_distinct_hosts(other, is_possible):
    others = [allocation(other)] if other else []
    wanted = group(constraints=(Constraint(operand="distinct_hosts"),))

    assert (updated(wanted, others=others)[2] is not None) is is_possible


def test_an_update_in_place_is_possible_on_a_draining_node():
    assert updated(group(), nodes=[node(**DRAINING)])[2] is not None


# The same again, and in small steps


def story(seed):
    """What three choices come to: nodes, ports and scores."""
    ask = NetworkResource(dynamic_ports=[Port(label="http"), Port(label="admin")])
    wanted = group(count=3, network=ask)
    nodes = [node(number) for number in range(1, 150)]
    selector = selection_of(state_of(nodes), job(wanted), seed)
    return [finish(selector.choose(wanted)) for _ in range(3)]


def test_the_same_seed_gives_the_same_choices():
    assert story(SEED) == story(SEED)
    assert story(SEED) != story((*SEED, "again"))


def test_seeded_choices_match_their_recorded_values():
    """On every machine, in every process and in every version of Python."""
    found = []
    for choice in story(SEED):
        assert choice.selected is not None
        [network] = choice.selected.resources.tasks["app"].networks or []
        ports = [port.value for port in network.dynamic_ports or ()]
        found.append((int(choice.selected.key, 16), ports, choice.selected.score))

    assert found == [
        (129, [27740, 21611], 0.040981796958910306),
        (146, [26303, 20190], 0.040981796958910306),
        (14, [29129, 30447], 0.040981796958910306),
    ]


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(3))
def test_ties_between_nodes_are_broken_by_the_seed_and_not_by_key(seed):
    nodes = [node(number) for number in range(1, 30)]
    taken = {
        chosen(selection_of(state_of(nodes), job(group()), (seed, each)), group())
        for each in range(20)
    }

    assert len(taken) > 5


def test_a_search_through_many_nodes_yields_between_steps():
    wanted = group(ask=(99_999, 1, 1))
    count = WEIGHT_PER_STEP + 1
    nodes = [node(number) for number in range(1, count + 1)]
    selector = NodeSelector(state_of(nodes), job(wanted), {}, seed=SEED)

    assert len(list(selector.prepare())) >= count // STEP_RECORDS
    first = list(selector.choose(wanted))
    again = list(selector.choose(wanted))

    assert first
    assert not again, "the failure is remembered"


@pytest.mark.parametrize("question", ["constraints", "affinities"])
@pytest.mark.parametrize("level", [job, group])
def test_a_search_yields_more_often_with_more_constraints_or_affinities(
    question, level
):
    count = 10
    kind = Constraint if question == "constraints" else Affinity
    asked = kind(l_target="${node.class}", operand="regexp", r_target="^$")
    fields = {question: (asked,) * count}
    wanted = group(**fields) if level is group else group()
    of = job(wanted, **(fields if level is job else {}))

    state = state_of([node()])
    anywhere = selection_of(state, of).choose(wanted)
    there = selection_of(state, of).choose_on(wanted, key(1))

    assert len(list(anywhere)) >= count - 1
    assert len(list(there)) >= count - 1


def test_scoring_many_spreads_yields_between_steps():
    wanted = group(spreads=(Spread(attribute="${node.unique.id}"),) * WEIGHT_PER_STEP)
    selector = selection_of(state_of([node()]), job(wanted))
    finish(selector.choose(wanted))

    assert len(list(selector.choose(wanted))) >= 3


# Whatever is asked, and whoever is there

targets = st.sampled_from(
    ("${attr.cpu}", "${meta.rack}", "${node.class}", "${node.unique.name}", "${x}")
)
texts = st.sampled_from(("a", "b", "a,b", "1.2", "10", "9", ""))
constraints = st.builds(
    Constraint,
    l_target=targets,
    operand=st.sampled_from(sorted(OPERANDS)),
    r_target=st.one_of(texts, targets),
)
racks = st.none() | st.sampled_from(("a", "b", "c"))
ports = st.lists(st.sampled_from((80, 81, 20_000)), max_size=2)
asks = st.builds(
    NetworkResource,
    mbits=st.integers(0, 60),
    reserved_ports=ports.map(lambda values: [Port(value=value) for value in values]),
    dynamic_ports=st.lists(st.just(Port(label="d")), max_size=2),
)


@st.composite
def fleets(draw):
    """A few small nodes, some of them not ready, and what runs on them."""
    nodes = [
        node(
            number,
            total=(draw(st.integers(0, 10)), draw(st.integers(0, 10)), 10),
            reserved=(draw(st.integers(0, 2)), 0, 0),
            mbits=100,
            ports=draw(st.sampled_from(("", "80", "20000-31990"))),
            status=draw(st.sampled_from((NodeStatus.READY, NodeStatus.DOWN))),
            node_class=draw(st.sampled_from(("", "a", "b"))),
            attributes={"driver.exec": "1", "cpu": draw(texts)},
            meta={"rack": rack} if (rack := draw(racks)) else None,
        )
        for number in range(1, draw(st.integers(1, 5)) + 1)
    ]
    allocations = [
        allocation(
            f"a{number}",
            draw(st.integers(1, len(nodes))),
            takes=(1, 1, 1),
            client_status=draw(st.sampled_from(("running", "complete"))),
            desired_status=draw(st.sampled_from(("run", "stop"))),
            job_id=draw(st.sampled_from(("web", "other"))),
        )
        for number in range(draw(st.integers(0, 6)))
    ]
    return state_of(nodes, allocations)


@pytest.mark.slow
@pytest.mark.sweep
@settings(max_examples=150)
@given(
    fleets(),
    st.lists(constraints, max_size=2),
    st.tuples(st.integers(0, 4), st.integers(0, 4), st.integers(0, 4)),
    st.none() | asks,
    st.integers(1, 8),
)
def test_every_choice_is_allowed_and_has_room(state, asked, ask, network, count):
    wanted = group(ask=ask, network=network, count=count, constraints=tuple(asked))
    selector = selection_of(state, job(wanted))
    before = {each: room_left(state.nodes[each], []) for each in state.node_keys}
    placed = {each: state.allocations_on(each) for each in state.node_keys}
    was_short = {
        each: room_left(state.nodes[each], placed[each]).shortfall() for each in before
    }

    for number in range(count):
        selected = finish(selector.choose(wanted)).selected
        if selected is None:
            break
        new = allocation(f"new-{number}", int(selected.key, 16))
        on = placed[selected.key]
        on.append(type(new)(
            id=new.id, job_id="web", task_group="g", node_key=selected.key,
            allocated_resources=selected.resources,
        ))  # fmt: skip
        chosen_node = state.nodes[selected.key]
        assert is_ready(chosen_node)
        assert was_short[selected.key] is None
        assert room_left(chosen_node, on).shortfall() is None
        assert_satisfied(chosen_node, asked, on, placed, state)


def assert_satisfied(chosen_node, asked, on, placed, state):
    for each in asked:
        read = target_reader(each.l_target)
        left, right = read(chosen_node), target_reader(each.r_target)(chosen_node)
        assert holds(each.operand, left, right)
        if each.operand == "distinct_hosts":
            assert len(staying(on)) == 1
        if each.operand == "distinct_property":
            alike = [
                allocation
                for where, allocations in placed.items()
                if read(state.nodes[where]) == left
                for allocation in staying(allocations)
            ]
            assert left is not None
            assert len(alike) <= int(each.r_target or 1)


def staying(allocations):
    return [
        each for each in allocations if each.job_id == "web" and not each.is_terminal
    ]


@pytest.mark.slow
@pytest.mark.parametrize("is_system", [False, True])
def test_a_job_of_many_groups_takes_little_memory(is_system):
    """Thousands of them on thousands of nodes would else take all that there is."""
    nodes = range(1, 301)
    never = (constraint("${node.class}", "=", "none"),)
    groups = [group(f"g{number}", constraints=never) for number in range(40)]
    kind = JobType.SYSTEM if is_system else JobType.SERVICE
    selector = selection_of(state_of(map(node, nodes)), job(*groups, type=kind))

    tracemalloc.start()
    for each in groups:
        if is_system:
            found = [finish(selector.choose_on(each, key(one))) for one in nodes]
            assert all(one.is_filtered for one in found)
            del found
        else:
            assert chosen(selector, each) is None
    byte_count, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()

    assert byte_count < 500_000
