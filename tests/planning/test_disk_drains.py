"""Tests what drains, placements and garbage collection do for a disk with `migrate`."""

from functools import partial

import pytest
from msgspec.structs import replace

from nodestate.model.allocation import (
    DISK_CANNOT_FOLLOW,
    DeploymentStatus,
    DesiredTransition,
    TaskEvent,
    TaskState,
    total_cpu,
)
from nodestate.model.batch import Parameterized
from nodestate.model.command import MarkAllocations, SetHold
from nodestate.model.holds import SHUTDOWN
from nodestate.model.job import Constraint, EphemeralDisk
from nodestate.model.node import DrainStrategy, NetworkResource, NodeStatus
from nodestate.model.node_rule import Action, Repair, Step
from nodestate.model.text import Timestamp
from nodestate.model.versions import (
    AWAITED_DISKS_VERSION,
    DRAINED_FAILURES_VERSION,
    LATEST_VERSION,
    NEEDED_ROOM_VERSION,
    SILENT_REPAIRS_VERSION,
)
from nodestate.planning.disks import disk_holders, disks_on
from nodestate.planning.drain_progress import view_drain
from nodestate.planning.fleet import FleetCache
from nodestate.planning.garbage import ANY_AGE, plan_garbage
from nodestate.planning.guard import of_job
from nodestate.planning.moves import disk_lacks
from nodestate.planning.node_rules import step_command
from nodestate.planning.preview import DrainSimulation, private_copy
from nodestate.planning.receivers import Receivers
from nodestate.planning.scheduling import Scheduling
from tests.build import NOMADS_AGENT, OWN_AGENT, new_state, node_resources
from tests.fsm.ruling import plan_rule, put_rule, report
from tests.planning import clusters
from tests.planning.clusters import roomy
from tests.planning.doubting import IN_PLACE, PATIENT, Doubting, job
from tests.planning.rolling import home, with_group
from tests.planning.test_drains import Skipping
from tests.planning.works import SECOND_NS
from tests.steps import finish

SIMULATED = {**OWN_AGENT, "nomad.advertise.address": "192.0.2.1:4646"}
NO_COPIES = {**OWN_AGENT, "nodestate.features": "sticky_disk"}
MIGRATE = {"EphemeralDisk": {"Migrate": True}}
STARTED = {"app": TaskState(state="running", started_at=Timestamp(1))}
FULL = 10
HOUR_S = 3600


def machine(number, attributes=OWN_AGENT, cpu=1000):
    network = NetworkResource(device="eth0", cidr=f"10.0.0.{number}/32")
    resources = node_resources((cpu, 10_000, 10_000), networks=[network])
    return roomy(number, attributes=attributes, node_resources=resources)


class Copying(Doubting):
    """The job has run on node 0. A replacement starts only when the test says so."""

    def __init__(
        self, *others, wanted=None, attributes=OWN_AGENT, version=LATEST_VERSION
    ):
        super().__init__(new_state(version=version))
        self.add(machine(0, attributes)).register(wanted or job(**MIGRATE)).lead()
        self.old_id = self.on(0)[0].id
        self.start().add(*others).rest()

    @property
    def old(self):
        return self.state.allocations[self.old_id]

    @property
    def node(self):
        return self.state.nodes[self.key(0)]

    def obey(self):
        for one in list(self.state.allocations.values()):
            if one.is_stopping and not self.state.nodes[one.node_key].is_silent:
                self.report(one, client_status="complete")
        return self

    def start(self):
        healthy = DeploymentStatus(healthy=True)
        fields = {"task_states": STARTED, "deployment_status": healthy}
        return self.report(*self.live(), client_status="running", **fields).rest()

    def disks(self, **fleet):
        return finish(Receivers(self.state, FleetCache(**fleet)).judge_all(self.key(0)))

    def lacks(self):
        return [one.lack for one in disk_lacks(self.state, self.disks(), self.now_ns)]

    def fail_after_start(self):
        return self.report(*self.live(), client_status="failed").rest()

    def send_away(self):
        return self.do(MarkAllocations, ids=(self.old_id,)).rest()

    def view(self):
        return view_drain(self.state, self.key(0), self.now_ns, disks=self.disks())

    def says(self):
        """Return what the drain's view says: the group's wait, and what the disk lacks."""
        view = self.view()
        assert not view.is_done
        return view.groups[0].waits, [one.lack for one in view.disks]

    def collect_all(self):
        while command := finish(plan_garbage(self.state, self.now_ns, ANY_AGE)):
            self.accept(command)
        return self


# The end of a drain


def test_a_drain_is_complete_only_once_the_replacement_has_started():
    cluster = Copying(machine(1)).drain(0).rest()
    assert cluster.says() == ("disk", ["start"])

    assert not cluster.start().node.is_draining
    assert cluster.node.events[-1].details is None


def test_a_drain_waits_for_room_for_the_disk_of_work_that_has_stopped():
    cluster = Copying(machine(1, cpu=FULL)).drain(0).send_away()
    assert cluster.says() == ("disk", ["room"])

    cluster.collect_all().add(machine(2)).rest()
    assert disk_holders(cluster.state, cluster.live()[0]) == [cluster.old]
    assert not cluster.start().node.is_draining


def test_a_drain_gives_its_disk_up_at_the_deadline_and_says_so():
    cluster = Copying(machine(1)).drain(0, HOUR_S).rest().after(HOUR_S - 1)
    assert cluster.node.is_draining

    assert cluster.after(1).node.events[-1].details == {"deadline_reached": "true"}
    assert [one.holder for one in disks_on(cluster.state, cluster.key(0))] == [
        cluster.old
    ]


def test_a_forced_drain_ends_at_once():
    assert not Copying(machine(1)).drain(0, -1).rest().node.is_draining


PINNED = Constraint(l_target="${node.unique.name}", r_target="node-0", operand="=")
APART = Constraint(operand="distinct_hosts")
BY_NAME = Constraint(l_target="${node.unique.name}", operand="distinct_property")


@pytest.mark.parametrize(
    "cluster",
    [
        lambda: Copying(machine(1, SIMULATED), attributes=SIMULATED),
        lambda: Copying(machine(1, None), attributes=None),
        lambda: Copying(roomy(1, drivers={})),
        lambda: Copying(
            roomy(1, datacenter="far"),
            wanted=replace(job(**MIGRATE), datacenters=("dc1",)),
        ),
        lambda: Copying(
            machine(1), wanted=replace(job(**MIGRATE), constraints=(PINNED,))
        ),
        lambda: Copying(machine(1), wanted=job("system", **MIGRATE)),
        lambda: Copying(machine(1), wanted=job(EphemeralDisk={"Sticky": True})),
    ],
    ids=[
        "simulated",
        "no agent",
        "no driver",
        "datacenter",
        "pinned",
        "system",
        "sticky",
    ],
)
def test_a_drain_waits_for_no_disk_that_is_not_needed(cluster):
    assert not cluster().drain(0).rest().node.is_draining


@pytest.mark.parametrize("apart", [APART, BY_NAME])
@pytest.mark.parametrize("numbers", [(0,), (0, 1)])
def test_a_drain_waits_for_no_disk_if_every_other_node_has_an_instance_already(
    apart, numbers
):
    wanted = job(Count=2, Migrate={"MaxParallel": 2}, **MIGRATE)
    cluster = Copying(machine(1), wanted=replace(wanted, constraints=(apart,))).start()

    for number in numbers:
        cluster.drain(number)

    assert not cluster.rest().state.draining_keys
    assert len(cluster.live()) == 2 - len(numbers)


def by_datacenter(count):
    apart = replace(BY_NAME, l_target="${node.datacenter}")
    wanted = job(Count=count, **MIGRATE)
    return replace(wanted, datacenters=("*",), constraints=(apart,))


@pytest.mark.parametrize(("cpu", "lack"), [(1000, "start"), (FULL, "room")])
def test_a_holder_frees_its_own_place_under_distinct_property(cpu, lack):
    cluster = Copying(machine(1, cpu=cpu), wanted=by_datacenter(1))

    assert cluster.drain(0).rest().says()[1] == [lack]


def test_a_holder_without_room_in_its_datacenter_holds_back_none_in_another():
    first, second = (replace(machine(number), datacenter="far") for number in (1, 2))
    cluster = Copying(first, wanted=by_datacenter(2)).start()

    cluster.add(second, machine(3, cpu=FULL)).drain(0).drain(1).rest()

    assert sorted(map(home, cluster.live())) == [0, 2]


def test_a_failed_holder_frees_no_place_that_a_sibling_has_taken():
    cluster = Copying(machine(1), wanted=by_datacenter(1))
    cluster.set_eligibility(0, "ineligible").fail_after_start()
    cluster.register(with_group(cluster.job, count=2)).rest()
    assert [(home(one), one.index) for one in cluster.live()] == [(1, 1)]

    assert cluster.lacks() == ["node"]


def with_static_port():
    ports = [{"ReservedPorts": [{"Label": "db", "Value": 5432}]}]
    return Copying(machine(1), wanted=job(Count=2, Networks=ports, **MIGRATE)).start()


@pytest.mark.parametrize(
    "cluster", [lambda: Copying(machine(1, cpu=FULL)), with_static_port]
)
def test_work_runs_on_while_its_replacement_would_find_no_room_or_no_port(cluster):
    cluster = cluster().drain(0, HOUR_S).rest().after(HOUR_S - 1)
    assert cluster.says() == ("receiver", ["room"])
    assert (cluster.old.desired_status, cluster.old.is_migrating) == ("run", False)

    assert cluster.add(machine(2)).rest().says() == ("disk", ["start"])


@pytest.mark.parametrize(
    "rival", [job(), job(**MIGRATE), None], ids=["stateless", "disk", "same group"]
)
def test_a_drain_stops_no_holder_for_room_that_other_drained_work_takes(rival):
    count = 1 if rival else 2
    cluster = Copying(wanted=job(Count=count, Migrate={"MaxParallel": 2}, **MIGRATE))
    if rival:
        cluster.register(replace(rival, id="rival")).lead()
    everything = cluster.state.allocations.values()
    healthy = {
        "task_states": STARTED,
        "deployment_status": DeploymentStatus(healthy=True),
    }
    cluster.report(*everything, client_status="running", **healthy)

    cluster.add(machine(1, cpu=total_cpu(cluster.old.allocated_resources)))
    cluster.drain(0).rest()

    assert sorted(home(one) for one in everything if not one.is_terminal) == [0, 1]


@pytest.mark.parametrize("skipped", ["job", "rival"])
def test_the_trial_for_room_leaves_out_a_job_that_is_set_aside(skipped):
    cluster = Copying(machine(1, cpu=FULL), wanted=needing(500, **MIGRATE)).drain(0)
    cluster.register(replace(needing(500), id="rival")).lead()
    cluster.add(machine(2, cpu=500))
    assert cluster.disks().held_ids

    guard = Skipping(of_job(replace(cluster.job, id=skipped).key))

    assert not cluster.disks(guard=guard).held_ids


def overtaken(lose_room, **fields):
    """Return a cluster whose receiver is lost between the drain's mark and the scheduler's plan."""
    cluster = Copying(machine(1, cpu=500), wanted=needing(500, **MIGRATE, **fields))
    assert cluster.drain(0, HOUR_S).move()
    assert cluster.old.is_migrating
    lose_room(cluster)
    return cluster.rest()


def take_room(cluster):
    cluster.register(replace(needing(500), id="rival", priority=90))
    (rival,) = cluster.state.open_evaluations_of(replace(cluster.job, id="rival").key)
    cluster.evaluate(rival)


@pytest.mark.parametrize(
    ("lose_room", "lack"),
    [(take_room, "room"), (lambda cluster: cluster.drain(1), "receiver")],
)
def test_a_marked_holder_runs_on_if_its_room_is_gone_before_the_plan(lose_room, lack):
    cluster = overtaken(lose_room).after(HOUR_S - 1)
    assert (cluster.old.desired_status, cluster.says()) == ("run", ("receiver", [lack]))
    assert cluster.disks().held_ids == {cluster.old_id}
    assert not cluster.view().advancing

    assert cluster.add(machine(2)).rest().says() == ("disk", ["start"])


@pytest.mark.parametrize(
    "insist",
    [
        lambda cluster: cluster.after(HOUR_S),
        lambda cluster: cluster.drain(0, -1),
        lambda cluster: cluster.send_away(),
    ],
    ids=["deadline", "force", "alloc stop"],
)
def test_a_marked_holder_without_room_stops_when_it_must(insist):
    assert insist(overtaken(take_room)).rest().old.is_client_terminal


def test_a_marked_holder_stops_and_its_drain_ends_once_no_other_node_is_left():
    cluster = overtaken(take_room).purge(1).rest()

    assert cluster.old.is_client_terminal
    assert not cluster.node.is_draining


def test_a_marked_holder_without_room_stays_if_its_drain_is_cancelled():
    cluster = overtaken(take_room).stop_drain(0).add(machine(2)).rest()

    assert (cluster.live(), cluster.old.is_migrating) == ([cluster.old], False)


@pytest.mark.parametrize(
    ("silence", "fields"),
    [(Doubting.lose, IN_PLACE), (Doubting.lose, PATIENT), (Doubting.cut, {})],
    ids=["replace off", "lost_after", "doubt"],
)
def test_a_marked_holder_without_room_outlasts_a_disconnect(silence, fields):
    cluster = silence(overtaken(take_room, **fields), 0).add(machine(2)).rest()
    assert (cluster.old.desired_status, cluster.old.client_status) == ("run", "unknown")
    assert not cluster.old.is_migrating


def test_a_marked_holder_without_room_runs_on_while_its_node_shuts_down():
    cluster = overtaken(take_room)

    cluster.do(SetHold, key=cluster.key(0), owner=SHUTDOWN, wait_ns=0).rest()

    assert cluster.old.desired_status == "run"


@pytest.mark.parametrize("version", [NEEDED_ROOM_VERSION - 1, NEEDED_ROOM_VERSION])
def test_a_holder_that_was_just_marked_is_moving_and_needs_room(version):
    cluster = Copying(machine(1), version=version)

    cluster.drain(0).move()

    assert cluster.view().groups[0].moving_ids == (cluster.old_id,)
    assert cluster.old.needs_room is (version == NEEDED_ROOM_VERSION)


def test_a_holder_that_was_sent_away_is_moving_even_without_a_receiver():
    cluster = Copying(machine(1)).drain(1).drain(0)

    cluster.do(MarkAllocations, ids=(cluster.old_id,))

    assert cluster.view().groups[0].moving_ids == (cluster.old_id,)


def test_room_is_looked_for_only_on_behalf_of_a_draining_node_that_is_heard():
    cluster = Copying(machine(1, cpu=FULL)).drain(0).cut(0).rest()

    assert cluster.lacks() == ["stop"]


def needing(cpu, **fields):
    task = {"Name": "app", "Driver": "exec", "Resources": {"CPU": cpu}}
    return job(Tasks=[task], **fields)


@pytest.mark.parametrize(("cpu", "homes"), [(1600, [0]), (2400, [1])])
def test_a_drain_stops_no_holder_for_room_that_a_blocked_job_takes(cpu, homes):
    cluster = Copying(machine(2, cpu=FULL), wanted=needing(600, **MIGRATE)).drain(0)
    cluster.register(replace(needing(600, Count=2), id="rival")).rest()

    # The drainer sees the new node first, but the scheduler takes the older evaluation first.
    cluster.add(machine(1, cpu=cpu)).move()
    cluster.unblock()

    assert [home(one) for one in cluster.rest().live()] == homes


@pytest.mark.parametrize(
    ("old", "canary", "homes"),
    [
        (needing(100, **MIGRATE), needing(5000, **MIGRATE), [1]),
        (needing(600, **MIGRATE), needing(100, **MIGRATE), [0]),
        (
            needing(600, **MIGRATE),
            replace(needing(100, **MIGRATE), constraints=(PINNED,)),
            [0],
        ),
    ],
    ids=["larger", "smaller", "pinned"],
)
def test_beside_a_canary_a_drain_seeks_room_for_the_holders_own_version(
    old, canary, homes
):
    update = job(Update={"Canary": 1}).task_groups[0].update
    cluster = Copying(wanted=old).set_eligibility(0, "ineligible")
    cluster.add(machine(1, cpu=500)).register(with_group(canary, update=update)).rest()

    cluster.drain(0).rest()

    assert [home(one) for one in cluster.live() if one.job_version == 0] == homes


def test_an_instance_on_a_purged_node_keeps_no_other_instance_away():
    wanted = replace(job(Count=2, **MIGRATE), constraints=(APART,))
    cluster = Copying(machine(1), wanted=wanted).start().drain(1).rest().purge(1)

    assert not cluster.drain(0, -1).rest().disks().awaited


def test_a_drain_waits_for_the_disk_of_work_that_failed_while_it_was_stopped():
    policy = {"Attempts": 0, "Unlimited": False}
    cluster = Copying(
        machine(1, cpu=FULL), wanted=job(ReschedulePolicy=policy, **MIGRATE)
    )
    cluster.drain(0).do(MarkAllocations, ids=(cluster.old_id,)).lead()

    cluster.report(cluster.old, client_status="failed").rest()

    assert cluster.says() == ("disk", ["room"])


@pytest.mark.parametrize("fields", [{}, {"MaxClientDisconnect": 600 * SECOND_NS}])
@pytest.mark.parametrize(("end", "count"), [("Terminated", 1), ("Killed", 2)])
def test_batch_work_on_a_silent_node_runs_again_unless_its_task_had_succeeded(
    fields, end, count
):
    cluster = Copying(wanted=job("batch", **fields))
    events = TaskEvent(type="Started"), TaskEvent(type=end)
    ended = {"app": replace(STARTED["app"], state="dead", events=events)}
    cluster.report(cluster.old, client_status="running", task_states=ended)

    cluster.cut(0) if fields else cluster.lose(0)
    cluster.rest().add(machine(1)).rest().after(60).after(HOUR_S)

    assert len(cluster.state.allocations) == count


def test_batch_work_that_has_succeeded_is_not_repeated_if_its_node_returns_too_late():
    cluster = Copying(wanted=job("batch", MaxClientDisconnect=600 * SECOND_NS))
    events = TaskEvent(type="Started"), TaskEvent(type="Terminated")
    ended = {"app": replace(STARTED["app"], state="dead", events=events)}
    cluster.report(cluster.old, client_status="running", task_states=ended)

    cluster.lose(0).rest().set_status(0, NodeStatus.READY).after(600)

    assert len(cluster.state.allocations) == 1


@pytest.mark.parametrize("version", [DRAINED_FAILURES_VERSION - 1, LATEST_VERSION])
def test_a_drain_has_a_failed_holder_replaced_without_its_delay(version):
    cluster = Copying(machine(1), version=version).fail_after_start().drain(0).rest()

    assert len(cluster.live()) == (version == LATEST_VERSION)


def test_a_late_reschedule_of_a_drain_leaves_an_allocation_that_has_not_failed():
    cluster = Copying(machine(1))
    before, forced = cluster.old, DesiredTransition(force_reschedule=True)

    cluster.do(MarkAllocations, ids=(before.id,), transition=forced, is_drain=True)

    assert (cluster.old, cluster.pending()) == (before, [])


def test_a_disk_that_is_being_copied_is_awaited_although_its_heir_fills_the_last_node():
    wanted = replace(job(**MIGRATE), constraints=(APART,))

    assert Copying(machine(1), wanted=wanted).drain(0).rest().node.is_draining


@pytest.mark.parametrize("cpu", [1000, FULL])
@pytest.mark.parametrize(
    "change",
    [
        lambda x: x.deregister(),
        lambda x: x.deregister(is_purge=True),
        lambda x: x.deregister(is_purge=True).register(job(**MIGRATE)),
        lambda x: x.register(with_group(x.job, count=0)),
        lambda x: x.register(with_group(x.job, name="other")),
        lambda x: x.register(
            with_group(x.job, ephemeral_disk=EphemeralDisk(size_mb=300))
        ),
    ],
    ids=["stop", "purge", "purge and run", "scale", "other group", "no migrate"],
)
def test_a_drain_completes_when_the_job_no_longer_wants_the_disk(change, cpu):
    cluster = Copying(machine(1, cpu=cpu)).drain(0).rest()

    assert not change(cluster).rest().node.is_draining


@pytest.mark.parametrize(
    ("attempts", "status", "waits"),
    [(1, "complete", False), (0, "failed", False), (1, "failed", True)],
)
def test_a_drain_waits_for_the_disk_of_batch_work_only_if_the_work_runs_again(
    attempts, status, waits
):
    wanted = job("batch", ReschedulePolicy={"Attempts": attempts}, **MIGRATE)
    cluster = Copying(machine(1), wanted=wanted).drain(0).rest()

    assert (
        cluster.report(cluster.old, client_status=status).rest().node.is_draining
        is waits
    )


@pytest.mark.parametrize("attempts", [0, 1])
def test_the_disk_of_drained_batch_work_is_needed_only_if_the_work_may_be_tried_again(
    attempts,
):
    wanted = job("batch", ReschedulePolicy={"Attempts": attempts}, **MIGRATE)

    cluster = Copying(machine(1, cpu=FULL), wanted=wanted).drain(0, -1).rest()

    assert cluster.lacks() == ["room"] * attempts


def test_an_instance_of_another_group_does_not_stand_in_for_the_disks_own():
    wanted = job(**MIGRATE)
    other = replace(job().task_groups[0], name="other")
    wanted = replace(wanted, task_groups=(*wanted.task_groups, other))
    cluster = Copying(machine(1, cpu=FULL), wanted=wanted)
    (own,) = [one for one in cluster.live() if one.task_group == "g"]

    cluster.set_eligibility(0, "ineligible").do(MarkAllocations, ids=(own.id,)).rest()

    assert cluster.lacks() == ["room"]


def test_a_drain_waits_for_no_copy_of_a_service_that_is_not_rescheduled():
    policy = {"Attempts": 0, "Unlimited": False}
    cluster = Copying(machine(1), wanted=job(ReschedulePolicy=policy, **MIGRATE))

    assert not cluster.fail_after_start().drain(0).rest().node.is_draining
    assert cluster.lacks() == ["given_up"]


@pytest.mark.parametrize(
    ("other", "message", "lacks"),
    [
        (OWN_AGENT, "Copied 5 bytes", []),
        (OWN_AGENT, "Starting with an empty disk: the node has been silent", ["empty"]),
        (NOMADS_AGENT, "", ["empty"]),
    ],
)
def test_a_disk_without_which_the_replacement_has_started_is_still_named(
    other, message, lacks
):
    cluster = Copying(machine(1, other)).drain(0, -1).rest()
    task = replace(STARTED["app"], events=(TaskEvent(display_message=message),))

    cluster.report(*cluster.live(), client_status="running", task_states={"app": task})

    assert (cluster.lacks(), cluster.disks().awaited) == (lacks, [])
    assert cluster.deregister().lacks() == []


def test_a_disk_is_not_named_once_the_node_of_its_replacement_is_purged():
    cluster = Copying(machine(1, NOMADS_AGENT)).drain(0, -1).rest().start()

    assert cluster.purge(1).lacks() == []


def test_a_disk_waits_for_the_scheduler_until_its_replacement_is_planned():
    cluster = Copying(machine(1), wanted=job("batch", **MIGRATE))

    cluster.do(SetHold, key=cluster.key(0), owner=SHUTDOWN, wait_ns=SECOND_NS)
    cluster.do(MarkAllocations, ids=(cluster.old_id,))

    assert cluster.lacks() == ["scheduler"]


def test_the_search_for_a_receiver_is_not_repeated_until_a_node_changes(monkeypatch):
    cluster, fleet = Copying(machine(1, NOMADS_AGENT)), FleetCache()

    def held_ids():
        return finish(Receivers(cluster.state, fleet).judge(cluster.key(0))).held_ids

    assert held_ids()
    with monkeypatch.context() as patch:
        patch.delattr(Receivers, "_two_fitting")
        assert held_ids()
    cluster.add(machine(2))
    assert not held_ids()


@pytest.mark.parametrize("version", [SILENT_REPAIRS_VERSION - 1, LATEST_VERSION])
@pytest.mark.parametrize("is_silent", [True, False])
def test_only_the_repair_of_a_silent_node_waits_for_no_disk(is_silent, version):
    cluster = Copying(machine(1), version=version)
    repair = job("batch")
    cluster.register(replace(repair, id="repair", parameterized_job=Parameterized()))
    dispatch = Repair(job_id="repair", namespace="default")
    cluster.accept(put_rule(action=Action.DRAIN, dispatch=dispatch))
    cluster.accept(report(cluster.key(0), False, at_ns=cluster.now_ns))

    def act():
        state, now_ns = cluster.state, cluster.now_ns
        rule = state.node_rules["disk"]
        (finding,) = plan_rule(state, rule, state.nodes.keys(), now_ns).findings
        if finding.step:
            cluster.accept(step_command(state, rule, finding, now_ns, cluster._seed()))
        return finding.step

    assert [act(), act()] == [Step.CLOSE, Step.DRAIN]
    if is_silent:
        cluster.lose(0)

    assert cluster.rest().node.is_draining
    assert (act() is Step.DISPATCH) is (is_silent and version == LATEST_VERSION)


# Agents that cannot copy


def test_a_drain_moves_a_disk_between_nomads_agents_by_default():
    cluster = Copying(machine(1, NOMADS_AGENT), attributes=NOMADS_AGENT).drain(0).rest()

    assert [home(one) for one in cluster.live()] == [1]


@pytest.mark.parametrize(
    "cluster",
    [
        lambda: Copying(machine(1, NOMADS_AGENT)),
        lambda: Copying(machine(1), attributes=NOMADS_AGENT),
        lambda: Copying(machine(1), machine(2, NOMADS_AGENT)).set_eligibility(
            1, "ineligible"
        ),
        lambda: Copying(machine(1), machine(2, NOMADS_AGENT)).suspect(1),
    ],
)
def test_work_runs_until_the_deadline_if_no_eligible_node_can_receive_its_disk(cluster):
    cluster = cluster().drain(0, HOUR_S).rest().after(HOUR_S - 1)
    assert (cluster.says(), cluster.live()) == (
        ("receiver", ["receiver"]),
        [cluster.old],
    )

    assert not cluster.after(1).node.is_draining
    assert home(cluster.live()[0]) != 0


def test_work_that_a_drain_holds_back_moves_when_a_receiver_joins():
    cluster = Copying(machine(1, NOMADS_AGENT)).drain(0).rest()

    assert [home(one) for one in cluster.add(machine(2)).rest().live()] == [2]


@pytest.mark.parametrize("acl_enabled", [False, True])
def test_nomads_agents_exchange_disks_only_without_acls(acl_enabled):
    cluster = Copying(machine(1, NOMADS_AGENT), attributes=NOMADS_AGENT)

    assert bool(cluster.disks(acl_enabled=acl_enabled).held_ids) is acl_enabled


@pytest.mark.parametrize("deadline_s", [-1, HOUR_S])
def test_a_replacement_prefers_a_node_that_can_receive_its_disk(deadline_s):
    others = [machine(number, NOMADS_AGENT, 200) for number in range(1, 9)]
    cluster = Copying(*others, machine(9, cpu=9000)).drain(0, deadline_s).rest()

    assert [home(one) for one in cluster.live()] == [9]


@pytest.mark.parametrize(
    "end",
    [
        lambda x: x.after(HOUR_S),
        lambda x: x.drain(0, -1),
        lambda x: x.stop_drain(0),
        lambda x: x.purge(0),
        lambda x: x.lose(0),
    ],
    ids=["deadline", "force", "cancel", "purge", "silence"],
)
def test_a_replacement_waits_for_room_on_a_receiver_only_as_long_as_the_drain(end):
    cluster = Copying(machine(1, NOMADS_AGENT), machine(2, cpu=FULL))
    cluster.drain(0).send_away()
    (blocked,) = cluster.evaluations("blocked")
    assert DISK_CANNOT_FOLLOW in blocked.failed_tg_allocs["g"].constraint_filtered

    assert [home(one) for one in end(cluster).rest().live()] == [1]


def test_a_drain_lets_no_replacement_start_away_from_a_disk_that_cannot_be_copied():
    cluster = Copying(machine(1), attributes=NO_COPIES).drain(0).rest()

    assert cluster.fail_after_start().after(60).live() == []


@pytest.mark.parametrize(
    ("others", "deadline_s", "fate", "is_held"),
    [
        ([machine(1)], HOUR_S, "moves", False),
        ([machine(1, NOMADS_AGENT)], HOUR_S, "moves", True),
        ([machine(1, NOMADS_AGENT)], 0, "stays", True),
        ([machine(1, cpu=FULL)], HOUR_S, "no_room", True),
        ([machine(1, cpu=FULL)], 0, "no_room", True),
    ],
)
def test_a_preview_says_that_work_is_held_back(others, deadline_s, fate, is_held):
    cluster = Copying(*others)
    simulation = DrainSimulation(
        private_copy(cluster.state), cluster.index, cluster.now_ns
    )
    finish(simulation.ask_about([cluster.key(0)]))

    found = finish(
        simulation.preview(DrainStrategy(deadline=deadline_s * SECOND_NS), 10**5)
    )

    assert [(one.fate, one.is_held) for one in found.prospects] == [(fate, is_held)]


# Copies that fail


def test_the_holder_is_kept_and_found_however_many_copies_have_failed():
    policy = {"Delay": 5 * SECOND_NS, "DelayFunction": "constant", "Unlimited": True}
    wanted = job(ReschedulePolicy=policy, Update={"MaxParallel": 0}, **MIGRATE)
    cluster = Copying(machine(1), wanted=wanted).drain(0).rest()
    for _ in range(34):
        cluster.fail(*cluster.live()).rest()
        assert cluster.says() == ("disk", ["failed"])
        cluster.after(5)

    cluster.collect_all()
    assert disk_holders(cluster.state, cluster.live()[0]) == [cluster.old]
    assert len(cluster.start().collect_all().state.allocations) == 1


def test_a_poststop_task_does_not_make_an_allocation_the_holder():
    wanted = job(**MIGRATE)
    main = wanted.task_groups[0].tasks[0]
    last = job(
        Tasks=[{"Name": "last", "Driver": "exec", "Lifecycle": {"Hook": "poststop"}}]
    )
    wanted = with_group(wanted, tasks=(main, *last.task_groups[0].tasks))
    cluster = Copying(machine(1), wanted=wanted).drain(0).rest().add(machine(2))

    cluster.drain(1, -1).lead()
    cluster.report(
        *cluster.on(1), client_status="complete", task_states={"last": STARTED["app"]}
    )

    assert disk_holders(cluster.state, cluster.rest().live()[0]) == [cluster.old]


def test_a_prestart_task_makes_an_allocation_the_holder():
    wanted = job(**MIGRATE)
    first = job(
        Tasks=[{"Name": "first", "Driver": "exec", "Lifecycle": {"Hook": "prestart"}}]
    )
    tasks = (*wanted.task_groups[0].tasks, *first.task_groups[0].tasks)
    cluster = Copying(machine(1), wanted=with_group(wanted, tasks=tasks))

    cluster.drain(0).rest().report(
        *cluster.on(1), client_status="running", task_states={"first": STARTED["app"]}
    )

    assert not cluster.rest().node.is_draining


def test_a_node_with_the_data_that_has_just_returned_waits_for_the_silent_receiver():
    cluster = Copying(machine(1)).lose(0).rest()
    cluster.set_status(0, NodeStatus.READY).rest()

    assert not cluster.lose(1).rest().after(29).live()
    assert [home(one) for one in cluster.after(1).live()] == [0]


@pytest.mark.parametrize("holder", [OWN_AGENT, NOMADS_AGENT], ids=["sends", "cannot"])
def test_work_waits_for_the_returned_node_with_its_data_rather_than_start_empty(
    monkeypatch, holder
):
    with_acls = partial(Scheduling, fleet=FleetCache(acl_enabled=True))
    monkeypatch.setattr(clusters, "Scheduling", with_acls)
    cluster = Copying(machine(1), attributes=holder).lose(0).rest()
    cluster.add(machine(2, NOMADS_AGENT)).set_status(0, NodeStatus.READY).rest()

    assert not cluster.lose(1).rest().after(29).live()
    assert [home(one) for one in cluster.after(1).live()] == [0]


def test_after_a_failed_copy_the_replacement_returns_to_its_data():
    cluster = Copying(machine(1)).drain(0).rest().stop_drain(0, mark_eligible=True)

    cluster.fail(*cluster.live()).rest().after(30)

    assert [home(one) for one in cluster.live()] == [0]


@pytest.mark.parametrize("version", [AWAITED_DISKS_VERSION - 1, AWAITED_DISKS_VERSION])
def test_batch_work_that_has_finished_stops_the_replacement_that_waits_for_its_disk(
    version,
):
    cluster = Copying(machine(1), wanted=job("batch", **MIGRATE), version=version)
    cluster.lose(0).rest().set_status(0, NodeStatus.READY)

    done = TaskState(state="dead", events=(TaskEvent(type="Terminated"),))
    cluster.report(cluster.old, client_status="complete", task_states={"app": done})

    assert bool(cluster.live()) is (version < AWAITED_DISKS_VERSION)


@pytest.mark.parametrize(("fields", "states"), [({}, None), (MIGRATE, STARTED)])
def test_batch_work_that_has_finished_stops_no_replacement_that_may_have_begun(
    fields, states
):
    """Killed work would show as `complete`."""
    cluster = Copying(machine(1), wanted=job("batch", **fields)).lose(0).rest()
    cluster.report(*cluster.live(), client_status="pending", task_states=states)

    done = TaskState(state="dead", events=(TaskEvent(type="Terminated"),))
    cluster.set_status(0, NodeStatus.READY)
    cluster.report(cluster.old, client_status="complete", task_states={"app": done})

    assert cluster.live()


# Garbage collection, and shutdowns


@pytest.mark.parametrize("cpu", [1000, FULL])
def test_garbage_collection_keeps_a_node_until_its_disk_is_no_longer_needed(cpu):
    cluster = Copying(machine(1, cpu=cpu)).drain(0, -1).rest()

    cluster.set_status(0, NodeStatus.DOWN).rest().collect_all()
    assert cluster.key(0) in cluster.state.nodes

    cluster.add(machine(2)).rest().start().collect_all()
    assert cluster.key(0) not in cluster.state.nodes


@pytest.mark.parametrize(
    ("wait_s", "version", "is_handed_over"),
    [(0, LATEST_VERSION, True), (1, LATEST_VERSION, False), (0, 13, False)],
)
def test_only_a_shutdown_for_good_hands_the_disk_over(wait_s, version, is_handed_over):
    cluster = Copying(machine(1), version=version)
    drain = DrainStrategy(deadline=60 * SECOND_NS)

    cluster.do(SetHold, key=cluster.key(0), owner=SHUTDOWN, drain=drain, wait_ns=wait_s)

    assert cluster.rest().node.is_draining is is_handed_over
    assert [home(one) for one in cluster.live()] == [int(is_handed_over)]


@pytest.mark.parametrize("is_for_good", [True, False])
@pytest.mark.parametrize("other", [machine(1, cpu=FULL), machine(1, NOMADS_AGENT)])
def test_only_an_agent_that_goes_for_good_stays_for_a_disk_that_has_nowhere_to_go(
    other, is_for_good
):
    cluster = Copying(other).drain(0).rest()

    assert cluster.view().is_handing_over(is_for_good=is_for_good) is is_for_good


def test_an_agent_stays_for_a_copy_that_is_under_way():
    cluster = Copying(machine(1)).drain(0).rest()

    assert cluster.view().is_handing_over(is_for_good=False)


@pytest.mark.parametrize("is_before", [True, False])
def test_an_agent_that_reboots_stays_for_the_disk_of_work_that_was_sent_away(is_before):
    cluster = Copying(machine(1)).set_eligibility(0, "ineligible")
    if is_before:
        cluster.do(MarkAllocations, ids=(cluster.old_id,)).rest()

    drain = DrainStrategy(deadline=60 * SECOND_NS)
    cluster.do(SetHold, key=cluster.key(0), owner=SHUTDOWN, drain=drain, wait_ns=1)
    if not is_before:
        cluster.do(MarkAllocations, ids=(cluster.old_id,)).rest()

    assert cluster.lacks() == ["start"]
    assert cluster.view().is_handing_over(is_for_good=False)
