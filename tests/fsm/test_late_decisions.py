"""Tests that the state machine decides by itself whether a drain is over, or a node retired.

Each story is also played on a node that is written behind the leader's decision.
"""

from operator import methodcaller
from zlib import crc32

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from nodestate.fsm import machine
from nodestate.fsm.rule_cases import census_of
from nodestate.model.command import (
    ApplyNodeMeta,
    CompleteDrains,
    MissHeartbeats,
    RaiseVersion,
    SetEligibility,
)
from nodestate.model.node import NodeStatus
from nodestate.model.node_rule import Budget
from nodestate.model.versions import (
    AWAITED_DISKS_VERSION,
    BUSY_NODES_VERSION,
    LATE_DECISIONS_VERSION,
    LATEST_VERSION,
    without_newer_fields,
)
from nodestate.planning.drains import drain_commands, plan_drains
from tests.build import key, new_state
from tests.fsm.entries import register, registration
from tests.fsm.ruling import Ruled, put_rule
from tests.fsm.saving import restoring
from tests.fsm.versions import around
from tests.planning.clusters import roomy
from tests.planning.doubting import job
from tests.planning.flaky import HOUR_NS
from tests.planning.racing import Racing
from tests.steps import finish

OLDER = LATE_DECISIONS_VERSION - 1


@pytest.fixture(params=[False, True], ids=["quiet", "busy"])
def is_busy(request):
    return request.param


def working(kind="batch", version=LATEST_VERSION, *, is_busy=False):
    """Return a cluster in which a job runs on node 1."""
    cluster = Racing(new_state(version=version)).add(roomy(1))
    cluster.register(job(kind)).rest().is_busy = is_busy
    return cluster


def decide_end(cluster):
    """Apply the marks of one pass of the drainer, and return its completion unapplied."""
    plan = finish(plan_drains(cluster.state, cluster.now_ns))
    *marks, completion = drain_commands(plan, cluster.now_ns, cluster._seed)
    for command in marks:
        cluster.accept(command)
    assert isinstance(completion, CompleteDrains)
    return completion


def node_of(cluster):
    return cluster.state.nodes[cluster.key(1)]


# The end of a drain


@pytest.mark.parametrize(
    ("version", "drains"), [(LATEST_VERSION, False), (OLDER, True)]
)
def test_the_drain_of_an_empty_node_ends_although_the_node_is_written(version, drains):
    cluster = Racing(new_state(version=version)).add(roomy(1)).drain(1)
    cluster.is_busy = True
    completion = decide_end(cluster)

    cluster.write_nodes()
    cluster.accept(completion)

    assert node_of(cluster).is_draining is drains


@pytest.mark.parametrize("has_work_ended", [False, True])
def test_a_forced_drain_ends_and_says_that_it_was_forced(is_busy, has_work_ended):
    cluster = working(is_busy=is_busy).drain(1, -1)
    completion = decide_end(cluster)
    if has_work_ended:
        cluster.report(*cluster.on(1), client_status="complete")

    cluster.write_nodes()
    cluster.accept(completion)

    assert not node_of(cluster).is_draining
    assert node_of(cluster).events[-1].details == {"deadline_reached": "true"}


def test_a_drain_forced_after_its_completion_was_decided_records_deadline_reached():
    cluster = Racing().add(roomy(1)).drain(1)
    completion = decide_end(cluster)
    gets_work_and_drains_again(cluster)

    cluster.mark(*cluster.on(1)).accept(completion)

    assert node_of(cluster).events[-1].details == {"deadline_reached": "true"}


@pytest.mark.parametrize("version", [AWAITED_DISKS_VERSION - 1, AWAITED_DISKS_VERSION])
def test_a_drain_whose_deadline_was_extended_does_not_say_that_it_was_forced(version):
    cluster = working(version=version).drain(1, -1)
    completion = decide_end(cluster)

    cluster.drain(1).report(*cluster.on(1), client_status="complete").accept(completion)

    # Only the leader knows whether the drain must now wait for a disk.
    assert node_of(cluster).is_draining is (version >= AWAITED_DISKS_VERSION)
    assert not node_of(cluster.lead()).is_draining
    assert node_of(cluster).events[-1].details is None


@pytest.mark.parametrize("kind", ["batch", "service", "system"])
def test_a_drain_does_not_end_over_unmarked_work_that_a_restore_has_brought_back(
    kind, is_busy
):
    cluster = working(kind, is_busy=is_busy).drain(1, -1)
    backup = restoring(cluster.state)
    cluster.mark(*cluster.on(1)).settle().obey()
    completion = decide_end(cluster)

    for command in backup:
        cluster.accept(command)
    cluster.write_nodes()

    assert cluster.accept(completion).index == 0
    assert not node_of(cluster.rest()).is_draining
    assert all(one.is_migrating for one in cluster.on(1))


def gets_work_and_drains_again(cluster):
    cluster.stop_drain(1, mark_eligible=True).register(job("batch", Count=2))
    cluster.settle().drain(1, -1)


@pytest.mark.parametrize(
    "change",
    [
        methodcaller("drain", 1),
        methodcaller("stop_drain", 1),
        gets_work_and_drains_again,
    ],
    ids=["extended", "cancelled", "new work"],
)
def test_a_late_completion_does_not_end_a_drain_that_is_not_over(change, is_busy):
    cluster = working(is_busy=is_busy).drain(1, -1)
    completion = decide_end(cluster)

    change(cluster)
    cluster.write_nodes()

    assert cluster.accept(completion).index == 0


def test_a_late_completion_does_not_end_a_drain_that_now_moves_system_jobs(is_busy):
    cluster = working("system", is_busy=is_busy).drain(1, ignore_system_jobs=True)
    completion = decide_end(cluster)

    cluster.drain(1).write_nodes()

    assert cluster.accept(completion).index == 0


@pytest.mark.parametrize("version", [LATEST_VERSION, OLDER])
def test_an_unfinished_drain_does_not_block_other_completions_in_its_entry(version):
    cluster = working(version=version).add(roomy(2)).drain(1, -1).drain(2)
    completion = decide_end(cluster)
    drains = tuple(sorted(completion.drains, key=lambda one: one.key))

    cluster.drain(1).accept(replace(completion, drains=drains))

    assert list(cluster.state.draining_keys) == [cluster.key(1)]


# A verdict on a silent node


def judge(cluster):
    """Apply the verdict that the network is in doubt, and return the node."""
    cluster.write_nodes()
    cluster.do(
        MissHeartbeats, keys=cluster.keys([1]), doubt_ns=HOUR_NS, keeps_work=True
    )
    return node_of(cluster)


@pytest.mark.parametrize(
    "close",
    [methodcaller("drain", 1), methodcaller("set_eligibility", 1, "ineligible")],
    ids=["draining", "ineligible"],
)
@pytest.mark.parametrize(
    ("version", "is_doubted"), [(LATEST_VERSION, False), (OLDER, True)]
)
def test_a_silent_closed_node_that_has_become_empty_is_not_doubted(
    close, version, is_doubted, is_busy
):
    cluster = close(working(version=version, is_busy=is_busy))
    cluster.report(*cluster.on(1), client_status="complete")

    node = judge(cluster)

    assert node.status is NodeStatus.DOWN
    assert (node.doubted_until is not UNSET) is is_doubted
    assert bool(node.events[-1].details) is is_doubted


def test_of_two_silent_draining_nodes_only_the_node_with_work_is_doubted():
    cluster = working().add(roomy(2)).drain(1).drain(2).cut(2, 1)

    assert list(cluster.state.doubted_keys) == [cluster.key(1)]


def test_a_silent_empty_node_that_is_eligible_is_doubted():
    assert judge(Racing().add(roomy(1))).doubted_until


# A node rule's step


@pytest.mark.parametrize(
    ("version", "filter_", "is_taken"),
    [
        (BUSY_NODES_VERSION, 'Name != ""', True),
        (BUSY_NODES_VERSION, 'Meta.load != "8"', True),
        (BUSY_NODES_VERSION, 'Meta.load != "9"', False),
        (BUSY_NODES_VERSION, 'Meta.load not matches "8"', True),
        (BUSY_NODES_VERSION, "Meta is not empty", True),
        (BUSY_NODES_VERSION - 1, 'Name != ""', False),
        (LATE_DECISIONS_VERSION, "", True),
        (OLDER, "", False),
    ],
)
def test_a_metadata_change_outdates_a_rules_step_only_if_it_may_matter_to_the_filter(
    version, filter_, is_taken
):
    log = Ruled(1, version)
    log.accept(put_rule(filter=filter_))
    log.accept(ApplyNodeMeta(at_ns=1, key=key(1), meta={"load": "1"}, seed=b""))
    log.tell(1)
    (step,) = log.due()

    log.accept(ApplyNodeMeta(at_ns=1, key=step.key, meta={"load": "9"}, seed=b""))
    log.apply(step)

    assert log.closed() == ([1] if is_taken else [])


def test_a_first_key_of_metadata_outdates_a_step_whose_filter_wants_none():
    log = Ruled(1)
    log.accept(put_rule(filter="Meta is empty"))
    log.accept(ApplyNodeMeta(at_ns=1, key=key(1), meta={"load": "1"}, seed=b""))
    emptied = dict.fromkeys(log.state.nodes[key(1)].meta)
    log.accept(ApplyNodeMeta(at_ns=1, key=key(1), meta=emptied, seed=b""))
    log.tell(1)
    (step,) = log.due()

    log.accept(ApplyNodeMeta(at_ns=1, key=key(1), meta={"load": "9"}, seed=b""))

    log.refuse(step)


@around(BUSY_NODES_VERSION)
@pytest.mark.parametrize("per", ["", "Datacenter"])
def test_metadata_of_a_node_outside_the_filter_does_not_shrink_a_rules_budget(
    version, is_new, per
):
    log = Ruled(11, version)
    log.left_out.add(key(11))
    log.accept(put_rule(filter='Name != ""', budget=Budget(percent=50, per=per)))
    log.tell(1, 2, 3)
    steps = log.due()

    log.accept(ApplyNodeMeta(at_ns=1, key=key(11), meta={"load": "9"}, seed=b""))
    for step in steps:
        log.apply(step)

    assert log.closed() == ([1, 2, 3] if is_new else [1])


@around(BUSY_NODES_VERSION)
def test_a_census_has_the_checksum_that_stored_logs_have(version, is_new):
    log = Ruled(1, version)
    node = log.node(key(1))
    kind = f"{node.datacenter}/{node.node_pool}/{node.node_class}"
    text = f"{kind if is_new else node.computed_class}/{node.name}"

    log.accept(register(registration(key(2))))  # too new to count

    assert census_of(log.state, node.create_index).checksum == crc32(text.encode()) + 1


def test_a_step_that_was_proposed_before_the_raise_still_goes_by_the_computed_class():
    log = Ruled(1, BUSY_NODES_VERSION - 1)
    log.accept(put_rule(filter='Meta.load != "9"'))
    log.tell(1)
    (step,) = log.due()

    log.accept(RaiseVersion(at_ns=1, version=BUSY_NODES_VERSION))
    log.accept(ApplyNodeMeta(at_ns=1, key=step.key, meta={"load": "9"}, seed=b""))

    log.refuse(without_newer_fields(step, BUSY_NODES_VERSION - 1))


# A restore


def closing(cluster, decided_index):
    command = SetEligibility(
        at_ns=1, key=cluster.key(1), eligibility="ineligible", seed=b""
    )
    return replace(command, decided_index=decided_index)


@pytest.mark.parametrize("saved_version", [LATEST_VERSION, OLDER, 4])
def test_a_decision_from_before_a_restore_is_refused_whatever_version_was_restored(
    saved_version,
):
    cluster = Racing().add(roomy(1))
    for command in restoring(
        Racing(new_state(version=saved_version)).add(roomy(1)).state
    ):
        cluster.accept(command)
    restored_index = cluster.index
    late = closing(cluster, restored_index - 1)

    assert machine.check(cluster.state, late) == machine.VOID_DECISION
    assert cluster.apply(late) == machine.VOID_DECISION
    assert node_of(cluster).scheduling_eligibility == "eligible"
    assert machine.check(cluster.state, closing(cluster, restored_index)) is None
    assert cluster.accept(closing(cluster, restored_index)).index


def test_a_command_that_is_no_decision_of_the_leader_outlasts_a_restore():
    cluster = Racing().add(roomy(1))
    for command in restoring(cluster.state):
        cluster.accept(command)

    assert machine.check(cluster.state, closing(cluster, 0)) is None
    assert cluster.accept(closing(cluster, 0)).index
