"""Tests that a logged step of the cluster's time deletes nothing, and stops or repeats no work."""

import pytest
from msgspec.structs import replace

from nodestate.fsm.clock_steps import break_index, last_stamp, stamps_in
from nodestate.fsm.machine import VOID_DECISION, check
from nodestate.fsm.restores import TOO_NEW
from nodestate.fsm.waits import wait_end_ns
from nodestate.model.clock_steps import STEPS_KEPT_MAX
from nodestate.model.command import EmitNodeEvents, ReleaseHold, SetHold, StepClock
from nodestate.model.deployment import FAILED_DEADLINE
from nodestate.model.node import DrainStrategy, Node, NodeEvent
from nodestate.model.text import Timestamp
from nodestate.model.versions import CLOCK_STEPS_VERSION, LATEST_VERSION
from nodestate.planning.garbage import plan_garbage
from tests.build import SECOND_NS, set_version
from tests.fsm.saving import load, pieces_of, restoring
from tests.planning import doubting
from tests.planning.clusters import roomy
from tests.planning.doubting import Doubting
from tests.planning.rolling import service
from tests.steps import finish

HOUR_S = 3600
YEAR_S = 8760 * HOUR_S
either_way = pytest.mark.parametrize("by_s", [YEAR_S, -YEAR_S])


class Stepping(Doubting):
    def begin_step(self, by_s):
        """Move the time; return the command that logs the step."""
        before = {"before_index": self.index, "before_ns": self.now_ns}
        self.now_ns += by_s * SECOND_NS
        return StepClock(at_ns=self.now_ns, decided_index=self.index, **before)

    def step(self, by_s):
        self.accept(self.begin_step(by_s))
        return self.lead()

    def drain_left_s(self):
        due = self.state.nodes[self.key(1)].drain_strategy.force_deadline
        return round((due.ns - self.now_ns) / SECOND_NS)

    def garbage(self):
        return finish(plan_garbage(self.state, self.now_ns))


def running(wanted):
    """Return a cluster in which the job runs on node 1, the only node."""
    return Stepping().add(roomy(1)).register(wanted).rest()


def draining():
    cluster = running(service()).drain(1, deadline_s=600).lead()
    cluster.wait(100)
    return cluster


@either_way
def test_a_drain_keeps_the_time_that_it_had_left(by_s):
    cluster = draining().step(by_s)
    assert cluster.drain_left_s() == 500

    cluster.wait(50)
    assert cluster.step(-by_s).drain_left_s() == 450


@either_way
def test_a_drain_that_got_the_new_time_before_the_step_was_logged_stays(by_s):
    cluster = running(service())
    step = cluster.begin_step(by_s)
    cluster.drain(1, deadline_s=600)

    assert cluster.accept(step).node_modify_index == 0
    assert cluster.drain_left_s() == 600


def test_a_drain_that_got_the_new_time_and_waited_for_the_step_is_not_put_off():
    cluster = running(service()).step(YEAR_S)
    cluster.now_ns -= 20 * SECOND_NS
    cluster.drain(1, deadline_s=600)
    cluster.now_ns += 20 * SECOND_NS

    assert cluster.drain_left_s() == 580


def test_a_drain_that_began_after_the_last_known_sighting_has_no_more_than_its_deadline():
    cluster = running(service())
    step = cluster.begin_step(HOUR_S)
    cluster.drain(1, deadline_s=600)
    cluster.now_ns += HOUR_S * SECOND_NS

    cluster.accept(replace(step, at_ns=cluster.now_ns))

    assert cluster.drain_left_s() == 600


def test_the_release_of_a_hold_brings_no_old_deadline_back():
    cluster = running(service())
    for owner, deadline_s in ("a", 300), ("b", 600):
        drain = DrainStrategy(deadline=deadline_s * SECOND_NS)
        cluster.do(SetHold, key=cluster.key(1), owner=owner, drain=drain)

    cluster.step(YEAR_S).do(ReleaseHold, key=cluster.key(1), owner="a")

    assert cluster.drain_left_s() == 600


@either_way
def test_a_deployment_keeps_the_time_that_it_had_left(by_s):
    cluster = running(service())
    cluster.register(service("new", progress_deadline=600 * SECOND_NS)).lead()
    cluster.wait(100)

    cluster.step(by_s).wait(499)
    assert cluster.lead().deployment.status == "running"
    cluster.wait(1)
    assert cluster.lead().deployment.status_description == FAILED_DEADLINE


@either_way
def test_unknown_work_is_lost_only_after_its_watched_time(by_s):
    cluster = running(doubting.job(**doubting.PATIENT)).miss(1).after(600)

    cluster.step(by_s).add(roomy(2)).after(HOUR_S - 601)
    assert cluster.original.client_status == "unknown"
    assert cluster.after(1).original.client_status == "lost"


@either_way
def test_a_doubt_keeps_the_time_that_it_had_left(by_s):
    cluster = running(doubting.job(**doubting.STICKY)).cut(1).after(600).step(by_s)

    until = cluster.state.nodes[cluster.key(1)].doubted_until
    assert until.ns - cluster.now_ns == (HOUR_S - 600) * SECOND_NS


@either_way
@pytest.mark.parametrize("is_planned_before", [True, False])
def test_a_failed_allocation_waits_for_its_own_delay(by_s, is_planned_before):
    cluster = running(doubting.job()).after(60)
    cluster.fail(cluster.original)
    if is_planned_before:
        cluster.lead()

    assert not cluster.step(by_s).after(28).live()
    assert cluster.after(2).live()


@either_way
def test_a_replacement_waits_until_a_silent_agent_has_stopped_the_work(by_s):
    cluster = running(doubting.job(StopAfterClientDisconnect=600 * SECOND_NS))
    cluster.add(roomy(2)).rest().miss(1).lead().after(100)

    cluster.step(by_s).add(roomy(3))

    assert not cluster.after(499).live()
    assert cluster.after(31).live()


@either_way
def test_the_wait_for_a_predecessor_keeps_the_time_that_it_had_left(by_s):
    cluster = running(doubting.job()).register(doubting.job(user="new")).lead()

    def left_ns():
        end_ns = wait_end_ns(cluster.state, cluster.original.id, cluster.now_ns)
        return end_ns - cluster.now_ns

    before_ns = left_ns()
    cluster.step(by_s)

    assert left_ns() == before_ns > 0


@either_way
def test_garbage_is_collected_by_its_watched_age(by_s):
    cluster = running(doubting.job()).deregister().after(0).after(1800)

    cluster.step(by_s).wait(1799)
    assert cluster.garbage() is None
    cluster.wait(1)
    assert cluster.garbage()


def test_a_second_report_of_a_step_is_void():
    cluster = draining()
    step = cluster.begin_step(HOUR_S)
    cluster.accept(step)

    assert cluster.apply(step) == VOID_DECISION


def test_only_the_newest_steps_are_kept():
    cluster = Stepping()
    for _ in range(STEPS_KEPT_MAX + 1):
        cluster.accept(cluster.begin_step(60))

    steps = cluster.state.clock_steps
    assert (len(steps), steps[-1].index) == (STEPS_KEPT_MAX, cluster.index)


def restore(cluster, saved):
    for command in restoring(saved):
        cluster.accept(replace(command, at_ns=cluster.now_ns))


@either_way
@pytest.mark.parametrize("saved_version", [CLOCK_STEPS_VERSION - 1, LATEST_VERSION])
def test_the_age_of_a_restored_backup_is_a_step(by_s, saved_version):
    cluster = draining()
    saved = load(pieces_of(cluster.state))
    set_version(saved, saved_version)
    cluster.step(by_s)

    restore(cluster, saved)

    assert cluster.drain_left_s() == 600  # by the backup's last write
    reloaded = load(pieces_of(cluster.state))
    assert (len(reloaded.clock_steps), len(reloaded.logged_steps)) == (1, 1)


@pytest.mark.parametrize(
    ("age_s", "step_s", "reason"),
    [(0, 0, None), (HOUR_S, 0, TOO_NEW), (0, HOUR_S, TOO_NEW)],
)
def test_a_snapshot_with_steps_is_not_restored_beside_old_servers(
    age_s, step_s, reason
):
    old = draining()
    set_version(old.state, CLOCK_STEPS_VERSION - 1)
    upgraded = Stepping().step(step_s) if step_s else Stepping()
    upgraded.now_ns = last_stamp(old.state).at_ns + age_s * SECOND_NS
    restore(upgraded, load(pieces_of(old.state)))
    assert upgraded.state.version == old.state.version  # until every server answers

    begin, head, *_ = restoring(upgraded.state)
    old.accept(begin)
    refused = check(old.state, head)

    assert (refused and refused.reason) == reason


@either_way
def test_a_restored_record_is_as_old_as_it_was_in_the_backup(by_s):
    cluster = running(doubting.job()).deregister().after(0).after(1800).step(by_s)
    saved = load(pieces_of(cluster.state))
    cluster.wait(2 * HOUR_S)
    cluster.step(HOUR_S)
    other = Stepping()
    other.now_ns += 2 * YEAR_S * SECOND_NS

    for one in cluster, other:
        restore(one, saved)

        one.wait(1799)
        assert one.garbage() is None
        one.wait(1)
        assert one.garbage()


@pytest.mark.parametrize(
    ("version", "age_s"), [(CLOCK_STEPS_VERSION - 1, HOUR_S), (LATEST_VERSION, 30)]
)
def test_a_young_backup_or_an_old_state_gets_no_step(version, age_s):
    cluster = draining()
    set_version(cluster.state, version)
    cluster.now_ns = last_stamp(cluster.state).at_ns + age_s * SECOND_NS

    restore(cluster, load(pieces_of(cluster.state)))

    assert (cluster.state.clock_steps, cluster.drain_left_s()) == ((), 600 - age_s)


@pytest.mark.parametrize("age_s", [0, HOUR_S])
def test_the_steps_of_a_longer_log_void_no_decision_after_a_restore(age_s):
    other = draining().step(YEAR_S)
    cluster = Stepping()
    cluster.now_ns = other.now_ns + age_s * SECOND_NS

    restore(cluster, other.state)

    assert break_index(cluster.state) == cluster.index < other.index
    assert (cluster.state.logged_steps, cluster.drain_left_s()) == ((), 500)


@pytest.mark.parametrize("is_written_since", [False, True])
def test_what_a_clock_that_was_ahead_has_stamped_is_not_a_backups_time(
    is_written_since,
):
    other = draining().step(YEAR_S)
    other.register(service("new")).lead().step(-YEAR_S)
    if is_written_since:
        other.add(roomy(2))
    cluster = Stepping()
    cluster.now_ns = other.now_ns + HOUR_S * SECOND_NS

    restore(cluster, other.state)

    assert cluster.drain_left_s() == 500


def test_an_agents_clock_does_not_give_a_backup_its_time():
    cluster = draining()
    key, ahead = cluster.key(1), Timestamp(cluster.now_ns + YEAR_S * SECOND_NS)
    cluster.accept(
        EmitNodeEvents(
            at_ns=cluster.now_ns,
            key=key,
            secret_sha256=cluster.state.node_secrets[key],
            events=(NodeEvent(message="Healthy", subsystem="Driver", timestamp=ahead),),
        )
    )

    restore(cluster, load(pieces_of(cluster.state)))

    assert cluster.drain_left_s() == 600


def test_a_node_event_without_a_time_is_no_stamp():
    event = NodeEvent(subsystem="Cluster", create_index=9)

    assert list(stamps_in([Node(events=(event,))])) == []
