"""Tests that a job is placed as it asks: targets, distinct hosts, spreads, affinities and disks."""

from collections import Counter

import pytest

from nodestate.jobspec.defaults import complete_job
from tests.build import SECOND_NS, node_resources
from tests.planning.clusters import roomy
from tests.planning.rolling import Rolling

AGENT = {"nomad.revision": "ca1fb85", "nomad.version": "1.6.3"}
ZONE = "${meta.z}"


def job(of_job=None, of_task=None, **of_group):
    resources = {"CPU": 100, "MemoryMB": 64}
    task = {"Name": "app", "Driver": "exec", "Resources": resources, **(of_task or {})}
    groups = [{"Name": "g", "Tasks": [task], **of_group}]
    return complete_job({"ID": "job", "TaskGroups": groups, **(of_job or {})})


def run(wanted, *nodes):
    cluster = Rolling()
    cluster.add(*nodes).register(wanted).rest()
    return cluster


def homes(cluster):
    return sorted(one.node_name for one in cluster.live())


def zoned(zones, size=(8000, 64_000, 100_000)):
    return [
        roomy(number, meta={"z": zone}, node_resources=node_resources(size))
        for number, zone in enumerate(zones, 1)
    ]


def equals(target, value, **fields):
    return {"LTarget": target, "Operand": "=", "RTarget": value, **fields}


def spread(**percents):
    targets = [{"Value": value, "Percent": one} for value, one in percents.items()]
    return [{"Attribute": ZONE, "Weight": 100, "SpreadTarget": targets}]


def test_a_constraint_can_target_the_node_pool():
    wanted = job({"NodePool": "all", "Constraints": [equals("${node.pool}", "fast")]})

    cluster = run(wanted, roomy(1, node_pool="slow"), roomy(2, node_pool="fast"))

    assert homes(cluster) == ["node-2"]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("text", "count"),
    [("false", 2), ("0", 2), ("F", 2), ("", 1), ("true", 1), ("no", 1)],
)
def test_distinct_hosts_can_be_turned_off(text, count):
    constraints = [{"Operand": "distinct_hosts", "RTarget": text}]

    assert len(run(job(Count=2, Constraints=constraints), roomy(1)).live()) == count
    assert (
        len(run(job({"Constraints": constraints}, Count=2), roomy(1)).live()) == count
    )


def test_a_system_job_runs_all_its_groups_despite_distinct_hosts():
    groups = [
        {"Name": name, "Tasks": [{"Name": "app", "Driver": "exec"}]} for name in "gh"
    ]
    constraints = [{"Operand": "distinct_hosts"}]
    wanted = job({"Type": "system", "TaskGroups": groups, "Constraints": constraints})

    assert homes(run(wanted, roomy(1))) == ["node-1", "node-1"]


@pytest.mark.sweep
@pytest.mark.parametrize(("percent", "count"), [(20, 4), (50, 9), (60, 10), (80, 14)])
def test_values_that_a_spread_does_not_name_share_the_remaining_percentage(
    percent, count
):
    """The counts are Nomad 1.6.3's: anti-affinity keeps them below the share."""
    small = {"Resources": {"CPU": 10, "MemoryMB": 16}}
    wanted = job(None, small, Count=20, Spreads=spread(a=percent))

    assert Counter(homes(run(wanted, *zoned("abcde"))))["node-1"] == count


def test_a_spread_target_of_zero_percent_gets_no_allocation():
    cluster = run(job(Count=12, Spreads=spread(a=0)), *zoned("abc"))

    assert set(homes(cluster)) == {"node-2", "node-3"}


def test_a_weak_affinity_decides_the_node_beside_a_strong_one_that_no_node_matches():
    large = {"Resources": {"CPU": 6000, "MemoryMB": 3000}}
    affinities = [equals(ZONE, "x", Weight=100), equals(ZONE, "a", Weight=10)]

    cluster = run(
        job(None, large, Affinities=affinities), *zoned("ab", (8000, 4096, 999))
    )

    assert homes(cluster) == ["node-1"]


@pytest.mark.parametrize(
    "preference", [{"Affinities": [equals(ZONE, "b")]}, {"Spreads": spread(b=100)}]
)
def test_a_changed_preference_restarts_nothing(preference):
    cluster = run(job(Count=2), *zoned("ab"))
    before = {one.id: 1 for one in cluster.live()}

    cluster.register(job(Count=2, **preference)).rest()

    assert {one.id: one.job_version for one in cluster.live()} == before


@pytest.mark.parametrize(
    ("attributes", "of_task", "is_placed"),
    [
        (AGENT | {"os.signals": "SIGINT,SIGHUP"}, {"KillSignal": "sigint"}, True),
        (AGENT | {"os.signals": "SIGINT"}, {"KillSignal": "SIGUSR1"}, False),
        (
            AGENT | {"os.signals": "SIGINT"},
            {"Templates": [{"DestPath": "a", "EmbeddedTmpl": "b", "ChangeMode": "signal"}]},
            False,
        ),
        (
            AGENT | {"nomad.service_discovery": "true"},
            {"Services": [{"Provider": "nomad"}]},
            True,
        ),
        (
            AGENT | {"nomad.service_discovery": "false"},
            {"Services": [{"Provider": "nomad"}]},
            False,
        ),
        (AGENT, {"Services": [{"Provider": "consul"}]}, True),
        ({}, {"KillSignal": "SIGUSR1", "Services": [{"Provider": "nomad"}]}, True),
    ],
)  # fmt: skip
def test_signals_and_services_imply_constraints_on_nomad_agents(
    attributes, of_task, is_placed
):
    cluster = run(job(None, of_task), roomy(1, attributes=attributes))

    assert bool(cluster.live()) is is_placed


@pytest.mark.parametrize("disk", [{"Sticky": True}, {"Migrate": True}])
def test_a_sticky_or_migrating_disk_keeps_an_update_on_its_node(disk):
    large, small = zoned("a")[0], zoned("ab", (200, 100, 999))[1]
    cluster = run(job(EphemeralDisk=disk), large).add(small)

    cluster.register(
        job(None, {"Config": {"command": "new"}}, EphemeralDisk=disk)
    ).rest()

    assert [(one.node_name, one.job_version) for one in cluster.live()] == [
        ("node-1", 1)
    ]


def test_an_update_avoids_the_node_on_which_a_predecessor_failed():
    policy = {"Delay": 5 * SECOND_NS, "DelayFunction": "constant"}
    small, large = zoned("a", (200, 100, 999))[0], zoned("ab")[1]
    cluster = run(job(ReschedulePolicy=policy), small, large)
    cluster.fail(*cluster.live())
    cluster.now_ns += 10 * SECOND_NS
    assert homes(cluster.rest()) == ["node-2"]

    cluster.register(job(None, {"Config": {"command": "new"}}, ReschedulePolicy=policy))

    assert [(one.node_name, one.job_version) for one in cluster.rest().live()] == [
        ("node-2", 1)
    ]
