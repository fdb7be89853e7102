"""Tests that a record which raises an error stops no service, but is set aside,
reported and retried.
"""

import pytest
import structlog
from msgspec.structs import replace

from nodestate.errors import NoLeaderError, TextError
from nodestate.fsm import registry
from nodestate.model import command as commands
from nodestate.model.job import JobKey, JobType
from nodestate.model.node import NodeStatus
from nodestate.model.outcome import NotAnswered, Trouble
from nodestate.model.text import Timestamp
from nodestate.planning import (
    deployments,
    drains,
    garbage,
    placement,
    plan,
    ranking,
    scheduling,
)
from nodestate.planning.guard import of_job, of_node
from nodestate.planning.views import JobView
from nodestate.server.leader import contacts, housekeeping, launcher, statuses
from nodestate.server.leader.guard import (
    ERRORS_MAX,
    NO_PROGRESS,
    RETRY_S_MAX,
    SERVICE_FAILED,
    STALLS_MAX,
    ServiceGuard,
)
from nodestate.server.leader.scheduler import Scheduler
from tests.fsm.acls import new_token, put_tokens, uuid
from tests.planning.clusters import roomy
from tests.planning.works import SECOND_NS, group, job
from tests.server.leader.duties import (
    NAMES,
    QUICK,
    Site,
    beat_of,
    dead_jobs,
    dead_nodes,
    deadlines,
    empty_drains,
    holds,
    key_of,
    launches,
    life_times,
    migrations,
    placements,
    silences,
    timed,
)
from tests.server.leader.worlds import World, ask

BAD_NODE = key_of(2)
SET_ASIDE = "nodestate_leader_set_aside_records"
FAILING = "nodestate_leader_failing_services"


class Defect:
    """Makes functions raise, until it is mended."""

    def __init__(self, monkeypatch):
        self.monkeypatch = monkeypatch
        self.is_mended = False
        self.count = 0

    def _around(self, real, is_met):
        def broken(*arguments, **named):
            if not self.is_mended and is_met(*arguments):
                self.count += 1
                raise ZeroDivisionError("hunter2")
            return real(*arguments, **named)

        return broken

    def put(self, owner, name, is_met):
        if isinstance(owner, dict):
            self.monkeypatch.setitem(owner, name, self._around(owner[name], is_met))
        else:
            broken = self._around(getattr(owner, name), is_met)
            self.monkeypatch.setattr(owner, name, broken)

    def in_check(self, kind, is_met):
        """Raise where a command is decided, as the proposer does before it appends."""
        broken = self._around(registry.DECIDE[kind], lambda *given: is_met(*given[:2]))
        self.monkeypatch.setitem(registry.DECIDE, kind, broken)


@pytest.fixture
def world():
    return World(QUICK)


@pytest.fixture
def defect(monkeypatch):
    return Defect(monkeypatch)


@pytest.fixture
def site(world, services):
    site = Site(world)
    site.services = services
    return site.add(*map(roomy, (1, 2, 3)))


def marks_bad(state, command):
    return any(state.allocations[id_].job_id == "bad" for id_ in command.ids)


CASES = {
    "launcher plans": (
        launches,
        (launcher, "next_launch", lambda one, _: one.id == "bad"),
    ),
    "launcher proposes": (
        launches,
        (
            commands.LaunchJobs,
            lambda _, sent: any(one.seen.job_id == "bad" for one in sent.launches),
        ),
    ),
    "scheduler plans": (
        placements,
        (scheduling, "compute_plan", lambda one: one.evaluation.job_id == "bad"),
    ),
    "scheduler proposes": (
        placements,
        (
            registry.DECIDE,
            commands.ApplyPlan,
            lambda state, sent, _: state.evaluations[sent.plan.eval_id].job_id == "bad",
        ),
    ),
    "scheduler queues": (
        placements,
        (Scheduler, "_take_in", lambda _, one, *__: one.job_id == "bad"),
    ),
    "drainer surveys": (
        empty_drains,
        (drains._Survey, "take", lambda _, key, *__: key == BAD_NODE),
    ),
    "drainer completes": (
        empty_drains,
        (
            commands.CompleteDrains,
            lambda _, sent: any(one.key == BAD_NODE for one in sent.drains),
        ),
    ),
    "drainer paces": (
        migrations,
        (drains, "move_limit", lambda _, one, __: one.id == "bad"),
    ),
    "drainer marks": (migrations, (commands.MarkAllocations, marks_bad)),
    "deployments plans": (
        deadlines,
        (deployments, "ProgressCounts", lambda _, one: one.job_id == "bad"),
    ),
    "deployments proposes": (
        deadlines,
        (
            commands.AdvanceDeployments,
            lambda state, sent: any(
                state.deployments[id_].job_id == "bad" for id_ in sent.ids
            ),
        ),
    ),
    "holds proposes": (
        holds,
        (commands.EndHolds, lambda _, sent: BAD_NODE in sent.keys),
    ),
    "conditions proposes": (
        life_times,
        (commands.ExpireConditions, lambda _, sent: BAD_NODE in sent.keys),
    ),
    "garbage plans jobs": (
        dead_jobs,
        (garbage, "is_job_over", lambda _, one: one.id == "bad"),
    ),
    "garbage plans nodes": (
        dead_nodes,
        (garbage, "is_seen_node_gone", lambda _, one: one.key == BAD_NODE),
    ),
    "garbage proposes": (
        dead_jobs,
        (
            commands.CollectGarbage,
            lambda _, sent: any(one.key[1] == "bad" for one in sent.jobs),
        ),
    ),
    "heartbeats proposes": (
        silences,
        (commands.MissHeartbeats, lambda _, sent: BAD_NODE in sent.keys),
    ),
}


@pytest.mark.sweep
@pytest.mark.parametrize("case", CASES)
async def test_a_record_that_raises_is_set_aside_until_it_works(
    world, site, defect, case
):
    story, place = CASES[case]
    (defect.put if len(place) == 3 else defect.in_check)(*place)
    name = case.split()[0]
    is_of_nodes = story in (empty_drains, holds, life_times, dead_nodes, silences)

    with structlog.testing.capture_logs() as logs:
        done = await story(site)
        await site.step(9)

    assert done() == [True, False, True]
    text = f"set aside by the leader ({name}): ZeroDivisionError"
    assert site.said() == {BAD_NODE if is_of_nodes else "bad": text}
    assert await site.troubles() == (Trouble(name, set_aside_count=1),)
    assert world.metrics.gauges[SET_ASIDE]() == 1
    (line,) = (one for one in logs if one.get("exc_info"))
    assert line["service"] == name
    assert line.get("job_id") == "bad" or line["node_id"].replace("-", "") == BAD_NODE

    defect.is_mended = True
    await site.step(15)

    assert done() == [True, True, True]
    assert (site.said(), await site.troubles()) == ({}, ())


@pytest.mark.slow
@pytest.mark.parametrize("step", ["_review", "_on_suspicion_timer"])
async def test_an_error_in_one_nodes_timer_stops_no_other_nodes_timer(
    site, defect, step
):
    defect.put(contacts.Contacts, step, lambda _, __, key: key == BAD_NODE)
    await site.change_leader()
    await ask(site.services, beat_of(2))
    await ask(site.services, beat_of(3))

    with structlog.testing.capture_logs() as logs:
        await site.step(6)

    assert defect.count
    assert all(one.get("set_aside") for one in logs if one.get("exc_info"))
    assert key_of(3) not in site.state.nodes  # it went down, and was collected

    defect.is_mended = True
    await site.step(RETRY_S_MAX)

    assert (site.said(), await site.troubles()) == ({}, ())


async def test_an_error_in_expiring_one_token_keeps_no_other_token_from_expiring(
    world, site, defect
):
    defect.monkeypatch.setattr(housekeeping, "EXPIRED_PER_ENTRY_MAX", 1)
    defect.in_check(commands.ExpireTokens, lambda _, sent: uuid(2) in sent.accessor_ids)
    ends = Timestamp(site.now_ns + SECOND_NS)
    site.apply(put_tokens(*(new_token(one, expiration_time=ends) for one in (1, 2, 3))))

    await site.step(6)
    assert {*site.state.acl_tokens} == {uuid(2)}
    assert await site.troubles() == (Trouble("tokens", set_aside_count=1),)

    defect.is_mended = True
    await site.step(6)
    assert (site.state.acl_tokens, await site.troubles()) == ({}, ())


async def test_a_forced_drain_is_not_complete_while_work_could_not_be_marked(
    site, defect
):
    defect.in_check(commands.MarkAllocations, marks_bad)
    done = await migrations(site, deadline_s=-1)
    home = site.of("bad")[0].node_key

    await site.step(9)
    assert (done(), [*site.state.draining_keys]) == ([True, False, True], [home])
    assert defect.count < 20, "it is tried with back-off"
    first, second = site.world.proposed(commands.MarkAllocations)
    assert first.seed != second.seed

    defect.is_mended = True
    await site.step(15)
    assert (done(), [*site.state.draining_keys]) == ([True] * 3, [])


@pytest.mark.sweep
@pytest.mark.parametrize(
    "place",
    [
        (ranking, "totals_of", lambda node: node.name == "odd"),
        (placement.NodeSearch, "visit", lambda _, key, __: key == BAD_NODE),
        (placement.NodeSearch, "_assign", lambda _, key: key == BAD_NODE),
    ],
    ids=["check", "visit", "assign"],
)
@pytest.mark.parametrize("kind", [JobType.SERVICE, JobType.SYSTEM])
async def test_an_error_in_placing_on_one_node_keeps_no_job_off_the_other_nodes(
    site, defect, place, kind
):
    defect.put(*place)
    site.add(*(roomy(one, 100, name="odd" if one == 2 else "x") for one in (1, 2, 3)))
    site.register(job(group(count=1 if kind is JobType.SYSTEM else 3), kind=kind))

    await site.step(9)
    assert {one.node_key for one in site.live()} == {key_of(1), key_of(3)}
    text = "set aside by the leader (scheduler): ZeroDivisionError"
    assert site.said() == {BAD_NODE: text}

    defect.is_mended = True
    await site.step(15)
    assert (len(site.live()), site.said()) == (3, {})


async def test_a_node_that_raises_again_stays_set_aside_without_a_new_plan(
    site, defect
):
    defect.put(placement.NodeSearch, "visit", lambda _, key, __: key == BAD_NODE)

    with structlog.testing.capture_logs() as logs:
        await site.register(job(group(count=3))).step(9)

    assert (len(site.live()), [*site.said()]) == (3, [BAD_NODE])
    assert len([one for one in logs if one.get("exc_info")]) == 1


async def test_a_placement_error_on_every_node_sets_the_job_aside_and_no_node(
    site, defect
):
    defect.put(placement.NodeSearch, "visit", lambda *_: True)

    await site.register(job(group(count=1))).step(3)

    assert [*site.said()] == ["job"]


async def test_a_job_set_aside_after_an_error_is_planned_at_once_when_it_is_changed(
    site, defect
):
    defect.put(scheduling, "compute_plan", lambda one: one.job.priority == 13)
    await site.register(job(group(count=1), priority=13)).step(3)

    await site.register(job(group(count=1))).step(1.5)

    assert (len(site.live()), site.said()) == (1, {})


@pytest.mark.slow
async def test_retries_of_a_failing_job_back_off_and_write_nothing_until_the_job_changes(
    world, site, defect
):
    defect.put(launcher, "next_launch", lambda one, _: one.priority == 13)
    await site.register(replace(timed(), priority=13)).step(2)
    index = world.replica.applied_index()

    await site.step(2 * RETRY_S_MAX + 10)
    assert (defect.count, world.replica.applied_index()) == (8, index)

    await site.step(RETRY_S_MAX)
    assert defect.count == 9

    await site.register(timed()).step(2.5)
    assert (len(site.state.jobs) > 1, site.said()) == (True, {})


@pytest.mark.parametrize("is_mended", [False, True])
async def test_a_new_leader_clears_a_set_aside_status_only_if_the_error_is_gone(
    world, site, defect, is_mended
):
    defect.put(launcher, "next_launch", lambda *_: True)
    await site.register(timed("@yearly")).step(2)
    defect.is_mended = is_mended

    await site.change_leader()
    await site.step(5)

    assert bool(site.said()) is not is_mended
    assert len(world.proposed(commands.ExplainStatus)) == 1 + is_mended


async def test_a_new_leader_clears_the_set_aside_status_of_a_job_with_nothing_to_plan(
    site,
):
    await site.register(job(group(count=1))).step(1)
    key = site.named("job").key
    site.accept(
        commands.ExplainStatus(
            at_ns=site.now_ns, job_key=key, reasons={"scheduler": "x"}
        )
    )
    assert [*site.said()] == ["job"]

    await site.change_leader()
    await site.step(2)

    assert (site.said(), await site.troubles()) == ({}, ())


@pytest.mark.parametrize("name", ["version", "launcher", "scheduler", "nobody"])
async def test_a_new_leader_clears_a_set_aside_status_forged_by_an_agent(site, name):
    site.add(roomy(4, status_description=f"set aside by the leader ({name}): x"))

    await site.change_leader()
    await site.step(2)

    assert (site.said(), await site.troubles()) == ({}, ())


async def test_setting_a_node_aside_keeps_the_agents_status_description(site, defect):
    defect.put(drains._Survey, "take", lambda *_: True)
    await site.add(roomy(4, status_description="in rack 7")).drain(4).step(2)
    assert site.said()[key_of(4)].startswith("in rack 7; set aside by")

    await site.stop_drain(4).step(3)

    assert site.said() == {key_of(4): "in rack 7"}


@pytest.mark.parametrize(
    ("stored", "reason"),
    [
        (timed("0 3"), "invalid cron spec: missing field(s)"),
        (timed(time_zone="Mars"), "unknown time zone Mars"),
    ],
)
async def test_an_unreadable_periodic_schedule_is_explained_in_the_jobs_status(
    site, stored, reason
):
    await site.register(stored).step(2)

    assert site.said() == {"job": f"set aside by the leader (launcher): {reason}"}


async def test_stopping_a_set_aside_periodic_job_clears_its_status_and_the_launchers_trouble(
    site,
):
    await site.register(timed(time_zone="Mars")).step(2)

    await site.deregister().step(5)

    assert (site.said(), await site.troubles()) == ({}, ())


async def test_a_periodic_job_without_future_launches_is_not_set_aside(site):
    await site.register(timed("0 0 1 1 * 2001")).step(2)

    assert (site.said(), await site.troubles(), len(site.state.jobs)) == ({}, (), 1)


async def test_status_writes_per_pass_are_limited(site, monkeypatch):
    monkeypatch.setattr(statuses, "WRITES_PER_PASS_MAX", 2)

    await site.each(timed(time_zone="Mars")).step(statuses.REST_S / 2)
    assert len(site.said()) == 2

    await site.step(statuses.REST_S)
    assert len(site.said()) == 3


async def test_a_set_aside_status_whose_write_found_no_leader_is_written_later(
    world, site
):
    await site.step(1)
    world.proposer.errors = [NoLeaderError("gone")]

    await site.register(timed(time_zone="Mars")).step(statuses.REST_S / 2)

    assert (world.proposer.errors, [*site.said()]) == ([], ["job"])


async def test_an_unchanged_status_or_one_of_a_removed_record_is_not_written(site):
    site.register(timed("@yearly"))
    of_both = {"job_key": site.named("job").key}, {"node_key": BAD_NODE}
    gone = {"job_key": JobKey(("default", "gone"))}, {"node_key": key_of(9)}

    def events_of(fields, reasons):
        command = commands.ExplainStatus(at_ns=1, reasons=reasons, **fields)
        return registry.DECIDE[commands.ExplainStatus](site.state, command, 99)

    assert [events_of(one, {}) for one in of_both] == [[], []]
    assert [events_of(one, {"launcher": "x"}) for one in gone] == [[], []]


async def test_an_error_in_one_status_write_blocks_no_other_status(site, defect):
    defect.in_check(commands.ExplainStatus, lambda _, sent: sent.job_key[1] == "bad")

    await site.each(timed(time_zone="Mars")).step(3)

    assert [*site.said()] == ["a", "c"]

    defect.is_mended = True
    await site.step(15)

    written = site.world.proposed(commands.ExplainStatus)
    assert [[*one.reasons] for one in written] == [["launcher"]] * 3


async def test_an_error_in_the_drainers_change_callback_stops_no_entry_and_no_drain(
    site, defect
):
    done = await migrations(site)
    defect.put(drains.WaitingDrains, "_note", lambda *_: True)

    with structlog.testing.capture_logs() as logs:
        for _ in range(3):
            await site.obey().step(1)

    assert (done(), site.state.draining_keys) == ([True] * 3, {})
    assert {one["service"] for one in logs if one.get("exc_info")} == {"drainer"}


async def test_an_error_in_a_job_view_fails_no_entry_and_voids_the_plan(site, defect):
    defect.put(JobView, "note", lambda *_: True)
    planned = plan.compute_plan

    def with_a_write(attempt):
        site.set_eligibility(3, "ineligible")
        defect.is_mended = True
        return planned(attempt)

    defect.monkeypatch.setattr(scheduling, "compute_plan", with_a_write)
    await site.register(job(group(count=1))).step(0.5)
    assert (defect.count, site.live()) == (1, [])

    await site.step(2)
    assert (len(site.live()), site.said()) == (1, {})


async def test_a_heartbeat_that_raises_gets_an_error_and_the_node_is_reported_as_set_aside(
    site, defect
):
    site.set_status(2, NodeStatus.DOWN)
    defect.in_check(commands.UpdateNodeStatus, lambda *_: True)

    answer = await ask(site.services, beat_of(2))

    text = "node is set aside: ZeroDivisionError"
    assert answer == NotAnswered(text, may_apply=False)
    assert await site.troubles() == (Trouble("heartbeats", set_aside_count=1),)
    await site.step(0.25)
    assert site.said() == {
        BAD_NODE: "set aside by the leader (heartbeats): ZeroDivisionError"
    }


@pytest.mark.parametrize(
    ("name", "place"),
    [
        ("launcher", (launcher.Timetable, "follow")),
        ("garbage", (garbage._GarbageBatch, "command")),
    ],
)
async def test_a_leader_service_that_keeps_failing_is_reported_until_it_works(
    world, site, defect, name, place
):
    defect.put(*place, lambda *_: True)

    with structlog.testing.capture_logs() as logs:
        await site.register(timed("@yearly")).step(8)

    assert await site.troubles() == (Trouble(name, failure="ZeroDivisionError"),)
    assert world.metrics.gauges[FAILING]() == 1
    assert world.metrics.count("nodestate_leader_failures_total", name) >= 3
    assert {one["service"] for one in logs if one["event"] == SERVICE_FAILED} == {name}

    defect.is_mended = True
    await site.step(6)
    assert (await site.troubles(), world.metrics.gauges[FAILING]()) == ((), 0)


async def test_a_leader_service_whose_commands_have_no_effect_is_reported_as_failing(
    site, monkeypatch
):
    monkeypatch.setitem(registry.DECIDE, commands.EndHolds, lambda *_: [])
    await holds(site)

    await site.step(30)

    assert await site.troubles() == (Trouble("holds", failure=NO_PROGRESS),)


@pytest.fixture
def guard(world):
    return ServiceGuard(
        "any",
        view=world.replica,
        clock=world.clock,
        logger=structlog.wrap_logger(structlog.ReturnLogger()),
        failures=world.metrics.counter(
            "nodestate_failures_total", "Errors.", "service"
        ),
        on_change=lambda: None,
    )


def test_a_jobs_status_quotes_the_error_text_but_a_nodes_only_its_type(guard):
    subjects = of_job(JobKey(("default", "bad"))), of_node(BAD_NODE)
    for subject in subjects:
        guard.blame(subject, TextError("hunter2"))

    assert [*map(guard.reason_of, subjects)] == ["hunter2", "TextError"]


def test_only_consecutive_stalled_passes_count_as_trouble(guard):
    for _ in range(STALLS_MAX):
        guard.note_pass(is_stalled=True)
        guard.note_pass()

    assert guard.trouble() is None


def test_a_service_is_failing_only_after_enough_errors_in_a_row(guard):
    for count in range(1, ERRORS_MAX):
        assert guard.note_error(KeyError()) == count
        assert guard.trouble() is None

    guard.note_error(KeyError())

    assert guard.trouble() == Trouble("any", "KeyError", 0)


async def test_a_batch_split_after_an_error_counts_as_written_only_if_both_halves_are(
    world, guard
):
    async def attempt(keys):
        if "bad" in keys:
            raise ZeroDivisionError
        return keys != ["a"]

    assert not await guard.each(NAMES, of_node, attempt)


async def test_a_batch_that_raises_only_as_a_whole_sets_no_record_aside(guard):
    written = []

    async def attempt(keys):
        if len(keys) == len(NAMES):
            raise ZeroDivisionError
        written.extend(keys)
        return True

    assert await guard.each(NAMES, of_node, attempt)
    assert (written, guard.blame_count, [*guard.subjects]) == ([*NAMES], 1, [])


async def test_a_node_heard_while_its_down_command_is_split_after_an_error_stays_up(
    world, site, defect
):
    heard = []

    def raises(_, sent):
        if sent.keys == (BAD_NODE,):
            heard.append(site.services._heartbeats.renew(beat_of(3)))
        return BAD_NODE in sent.keys

    defect.in_check(commands.MissHeartbeats, raises)
    done = await silences(site)
    while not heard:
        await site.step(0.25)

    assert done() == [True, False, False]
