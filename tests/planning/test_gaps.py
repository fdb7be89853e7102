"""Tests which groups a preview says would have a gap in a drain, and whether its advice helps.

It also tests that an allocation which waits for its replacement does not count as missing.
"""

import random

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from nodestate.model.job import Constraint, JobType, MigrateStrategy, ReschedulePolicy
from nodestate.model.versions import OLDEST_LIVE_VERSION, PERMITS_VERSION
from nodestate.planning.drain_progress import view_drain
from nodestate.planning.moves import missing_work
from nodestate.planning.preview import TURN_WORK_MIN, preview_in_turns, private_copy
from tests.build import SECOND_NS, set_version
from tests.planning.clusters import roomy
from tests.planning.rolling import home, with_group
from tests.planning.test_preview import (
    ENDLESS,
    FORCED,
    HOUR,
    LOST,
    cluster_of,
    preview,
    sized,
)
from tests.planning.test_start_first import STICKY, Moving, configured, web
from tests.runner import sweeps
from tests.steps import finish

FIRST = replace(HOUR, start_first=True)
SLOW = MigrateStrategy(max_parallel=1, min_healthy_time=10 * SECOND_NS)
NEVER_AGAIN = ReschedulePolicy(attempts=0, unlimited=False)
ONE_A_DATACENTER = Constraint(
    l_target="${node.datacenter}", operand="distinct_property"
)


def verdict(cluster, strategy, numbers=(0,), job="job", **options):
    found = preview(cluster, numbers, strategy, **options).verdicts
    return next(one for one in found if one.sample.job_id == job)


def really(cluster, strategy, numbers=(0,), rng=None):
    """Drain with agents that report one by one; return the gap and the fewest healthy."""
    counts, apply = [cluster.healthy_count()], cluster.apply

    def counting(command):
        outcome = apply(command)
        counts.append(cluster.healthy_count())
        return outcome

    cluster.apply = counting
    for number in numbers:
        deadline_s = strategy.deadline / SECOND_NS
        cluster.drain(number, deadline_s, start_first=strategy.start_first)
    while rng and (new := cluster.lead().unjudged()):
        cluster.judge(rng.choice(new))
    cluster.rest().wait(3600)
    least = min(counts)
    return ("none" if least == counts[0] else "fewer" if least else "outage"), least


def drawn(seed, advice=""):
    """Return a cluster, a drain and its nodes, after following the advice."""
    rng = random.Random(seed)
    at_once, strategy = rng.randint(0, 3), rng.choice([HOUR, HOUR, FORCED, ENDLESS])
    if "deadline" in advice:
        strategy = HOUR
    if rng.random() < 0.4 or "-start-first" in advice:
        strategy = replace(strategy, start_first=True)
    wanted = web(
        count=rng.randint(1, 4),
        wish=rng.choice([UNSET, UNSET, True, False]),
        at_once=1 if "max_parallel = 1" in advice else at_once,
        update=rng.choice([{}, {"max_parallel": 0}]),
        **rng.choice([{}, {}, STICKY]),
    )
    others = rng.randint(0, 3)
    cluster = Moving(web(), others).deregister(is_purge=True).rest()
    homes = sorted({home(one) for one in cluster.register(wanted).rest().live()})
    numbers = rng.sample(homes, rng.randint(1, len(homes)))
    if "provide a node" in advice:
        cluster.add(roomy(9, 10_000))
    return cluster, strategy, numbers, rng


@pytest.mark.slow
def test_a_previewed_service_gap_matches_the_real_drain_and_the_previews_advice_works():
    seen = set()
    for seed in range(sweeps.size(120, 40)):
        cluster, strategy, numbers, rng = drawn(seed)
        said = verdict(cluster, strategy, numbers)
        promise = said.advice.partition(":")[0]
        seen |= {said.gap, promise}

        assert (said.gap, said.least) == really(cluster, strategy, numbers, rng), seed
        assert bool(said.advice) == (said.gap != "none"), seed
        if promise.startswith("To "):
            hoped = "none" if promise == "To avoid it" else "fewer"
            assert really(*drawn(seed, said.advice))[0] == hoped, seed
    assert seen > {"none", "fewer", "outage", "To avoid it", "To keep some running"}


def slow(count, at_once, **fields):
    migrate = replace(SLOW, max_parallel=at_once)
    return Moving(with_group(web(count=count, **fields), migrate=migrate))


def within(seconds):
    return replace(HOUR, deadline=seconds * SECOND_NS)


START_FIRST = "start replacements first (-start-first)."


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("cluster", "strategy", "before", "least", "advice"),
    [
        (Moving, HOUR, 1, 0, f"To avoid it: {START_FIRST}"),
        (Moving, LOST, 1, 0, "Only instances on other nodes outlast a loss."),
        (
            lambda: slow(1, 1),
            replace(FIRST, deadline=SLOW.min_healthy_time),
            1,
            0,
            "To avoid it: give a deadline well over 10s.",
        ),
        (
            lambda: slow(5, 2),
            within(20),
            5,
            2,
            f"To avoid it: give a deadline well over 30s, and {START_FIRST}",
        ),
        (lambda: slow(5, 2), within(31), 5, 3, f"To avoid it: {START_FIRST}"),
        (
            lambda: slow(2, 0),
            within(20),
            2,
            0,
            "To avoid it: set migrate { max_parallel = 1 }, "
            f"and give a deadline well over 20s, and {START_FIRST}",
        ),
        (
            lambda: slow(2, 2, **STICKY),
            within(20),
            2,
            0,
            "To keep some running: set migrate { max_parallel = 1 }, "
            "and give a deadline well over 20s.",
        ),
        (
            lambda: Moving(web(**STICKY)),
            FIRST,
            1,
            0,
            "No copy starts first: it has a sticky disk.",
        ),
        (
            lambda: Moving(web(**configured(volumes=["/srv/db:/db"]))),
            FIRST,
            1,
            0,
            "No copy starts first: it has a writable mount.",
        ),
        (
            lambda: Moving(web(count=2, wish=False)),
            HOUR,
            2,
            1,
            "No copy starts first: a version of its job forbids that.",
        ),
        (
            lambda: Moving(others=0),
            FIRST,
            1,
            0,
            "To avoid it: provide a node that can take it.",
        ),
        (
            lambda: Moving(replace(web(), constraints=(ONE_A_DATACENTER,))),
            HOUR,
            1,
            0,
            f"To avoid it: {START_FIRST}",
        ),
        (
            lambda: Moving().begin(),
            FORCED,
            1,
            0,
            f"To avoid it: give a deadline well over 0s, and {START_FIRST}",
        ),
        (
            lambda: sick(Moving().begin()),
            FIRST,
            1,
            0,
            "To avoid it: get all its allocations healthy.",
        ),
    ],
)
def test_a_previewed_gap_has_its_instance_counts_and_complete_advice(
    cluster, strategy, before, least, advice
):
    said = verdict(cluster(), strategy)

    assert said[1:5] == ("fewer" if least else "outage", before, least, advice)


def test_the_advice_to_start_first_holds_with_a_distinct_property():
    cluster = Moving(web(constraints=(ONE_A_DATACENTER,)))

    assert verdict(cluster, HOUR).advice == f"To avoid it: {START_FIRST}"
    assert verdict(cluster, FIRST).gap == really(cluster, FIRST)[0] == "none"


KEEP_SYSTEM = "To keep it while the node is up: leave system jobs (-ignore-system)."


@pytest.mark.parametrize(
    ("kind", "strategy", "expected"),
    [
        (
            JobType.BATCH,
            FIRST,
            ("interrupted", 1, 0, "To avoid it: drain without a deadline."),
        ),
        (JobType.BATCH, ENDLESS, ("none", 1, 1, "")),
        (JobType.SYSTEM, FIRST, ("fewer", 2, 1, KEEP_SYSTEM)),
        (JobType.SYSTEM, replace(FORCED, ignore_system_jobs=True), ("none", 2, 2, "")),
    ],
)
def test_only_services_are_advised_to_start_first(kind, strategy, expected):
    cluster = Moving(others=0).register(sized("b", 1, kind=kind, migrate=None)).rest()

    said = verdict(cluster.add(roomy(1)).rest(), strategy, job="b")

    assert said[1:5] == expected


def test_an_abandoned_preview_reports_an_unknown_gap_and_no_advice():
    said = verdict(Moving(web(count=2)), LOST, work_max=1)

    assert (said.gap, said.advice) == ("unknown", "")


@pytest.mark.sweep
@pytest.mark.parametrize("parallel", [1, 2, 3])
@pytest.mark.parametrize(("strategy", "gap"), [(HOUR, "fewer"), (FIRST, "none")])
def test_a_roll_preview_reopens_drained_nodes_and_waits_for_room(
    parallel, strategy, gap
):
    cluster = Moving(web(count=2), others=2)
    start = private_copy(cluster.state), cluster.index, cluster.now_ns
    keys = [cluster.key(number) for number in range(3)]

    found = finish(preview_in_turns(*start, keys, strategy, parallel, 100_000))

    assert [one.gap for one in found.verdicts] == [gap]


@pytest.mark.parametrize(("work_max", "gaps"), [(100_000, "ab"), (TURN_WORK_MIN, "a")])
def test_a_roll_preview_reports_the_service_gap_and_unplaced_work_of_each_drained_node(
    work_max, gaps
):
    cluster = cluster_of(200).register(sized("a", 1, 200)).rest()
    cluster.add(roomy(2, 300)).register(sized("b", 1, 300)).rest()
    start = private_copy(cluster.state), cluster.index, cluster.now_ns
    keys = [cluster.key(1), cluster.key(2)]

    found = finish(preview_in_turns(*start, keys, HOUR, 1, work_max))

    assert found.is_complete is (gaps == "ab")
    assert [(one.sample.job_id, one.gap) for one in found.verdicts] == [
        (name, "outage") for name in gaps
    ]
    assert [one.allocation.job_id for one in found.prospects] == [*gaps]


def sick(cluster):
    return cluster.judge(cluster.copy, is_healthy=False).lead()


def failed(cluster):
    return cluster.fail(cluster.copy).lead()


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("begun", "lack", "is_advancing", "prospect"),
    [
        (lambda: Moving().begin(), "start", True, ("moves", "soon")),
        (lambda: Moving(others=0).begin(), "room", False, ("no_room", "deadline")),
        (
            lambda: sick(Moving(web(count=2)).begin()),
            "unhealthy",
            False,
            ("moves", "deadline"),
        ),
        (lambda: failed(Moving().begin()), "failed", True, ("moves", "soon")),
        (
            lambda: failed(Moving(web(reschedule_policy=NEVER_AGAIN)).begin()),
            "given_up",
            False,
            ("stops", "deadline"),
        ),
    ],
)
def test_an_allocation_awaiting_its_replacement_is_shown_as_waiting_and_not_as_missing(
    begun, lack, is_advancing, prospect
):
    cluster = begun()
    at = cluster.state, cluster.key(0), cluster.now_ns

    assert finish(missing_work(*at)) == []
    assert [one.lack for one in view_drain(*at).groups[0].outgoing] == [lack]
    assert bool(view_drain(*at).advancing) is is_advancing
    assert preview(cluster, [0], FIRST).prospects[0][1:3] == prospect


@pytest.mark.parametrize("version", range(PERMITS_VERSION, OLDEST_LIVE_VERSION))
def test_a_drain_preview_of_an_old_state_foretells_the_drain_after_the_raise(version):
    cluster = Moving()
    set_version(cluster.state, version)

    said = verdict(cluster, FIRST)

    assert (said.gap, said.advice) == ("none", "")
    assert cluster.state.version == version
