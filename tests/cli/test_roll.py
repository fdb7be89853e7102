"""Tests `node roll`, with a checker that examines the jobs after every entry of the log."""

import asyncio
import io
import os
import re
import sys

import pytest
from msgspec.structs import replace

from nodestate.acl.policies import READ_JOB
from nodestate.cli.node.previews import missing_text
from nodestate.cli.roll.roll_program import process_mark
from nodestate.cli.roll.rolling import TELL_S
from nodestate.errors import OutcomeUnknownError, ResponseError
from nodestate.fsm.state import State
from nodestate.model.allocation import DeploymentStatus
from nodestate.model.command import ReleaseHold, SetHold, SuspectNodes
from nodestate.server.api.call import HttpCall
from nodestate.wire.nodes import MissingShown
from tests.build import group_body
from tests.cli.conftest import cells
from tests.cli.pipes import Grep
from tests.cli.rolled import ALL, NO_PROGRAM, Fleet
from tests.fsm.acls import uuid
from tests.server.api.leading import leading_api
from tests.server.api.working import DRIVERS, ROOM, submit

pytestmark = pytest.mark.slow

THREE = ["web1", "web2", "web3"]


@pytest.fixture
async def empty(tmp_path):
    async with leading_api(heartbeat_grace_s=86_400, history_enabled=False) as api:
        fleet = Fleet(api, tmp_path)
        yield fleet
        assert fleet.faults == []


@pytest.fixture
async def fleet(empty):
    await empty.add(*THREE)
    await empty.run_job("web", 3, cpu=1500)
    return empty


def owner_of(ran):
    return re.search("roll-[0-9a-f]{8}", ran.out)[0]


async def put(fleet, name, path, body=None, method="PUT"):
    answer = await fleet.api.ask(method, f"/v1/node/{fleet.node(name).id}/{path}", body)
    assert answer.status == 200, answer.text


async def interrupted(fleet, name, step, *flags):
    task = fleet.start(*ALL, *flags)
    await fleet.until(lambda: fleet.steps().get(name) == step)
    task.cancel()
    return await fleet.play(task)


async def test_a_roll_of_50_nodes_killed_half_way_resumes_and_keeps_jobs_available(
    empty,
):
    fleet, names = empty, [f"web{number:02d}" for number in range(50)]
    await fleet.add(*names)
    apart = [{"Operand": "distinct_hosts"}]
    await fleet.run_job("wide", 40, Constraints=apart)
    await fleet.run_job("big", 8, cpu=2000)
    await fleet.run_job("pair", 2)

    async def start():
        return await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "nodestate", "node", "roll", *ALL, "-yes"),
            *("-parallel", "4", "--", fleet.script, "{}"),
            env=os.environ | fleet.environment,
            stdout=asyncio.subprocess.DEVNULL,
        )

    async def while_it_waits(process, is_true):
        while not is_true() and process.returncode is None:
            if fleet.api.gauge("nodestate_api_waiters"):
                await fleet.round()
            await asyncio.sleep(0.005)

    first = await start()
    try:
        await while_it_waits(first, lambda: len(fleet.rebooted) >= 25)
    finally:
        first.kill()
    assert await first.wait() == -9
    in_doubt = {name for name, step in fleet.steps().items() if step == "command"}
    second = await start()
    try:
        await while_it_waits(second, lambda: False)
    finally:
        if second.returncode is None:
            second.kill()

    assert (second.returncode, fleet.closed(), fleet.held_most) == (0, [], 4)
    assert sorted(set(fleet.rebooted)) == names
    assert {one for one in names if fleet.rebooted.count(one) > 1} <= in_doubt


async def test_named_nodes_are_rolled_in_the_order_given_with_prefixed_output(fleet):
    fleet.script_does("echo out; echo err >/dev/stderr", "printf 'half\\r\\033[2Jline'")

    ran = await fleet.roll("web3", "web1", "web3")

    assert (ran.code, fleet.rebooted, fleet.closed()) == (0, ["web3", "web1"], [])
    said = [re.sub(r"^\S+Z: ", "", line) for line in ran.out.splitlines()]
    first = said.index(f"web3: running {fleet.script} web3")
    assert said[first + 1 : first + 4] == [
        "web3 | out",
        "web3 | err",
        r"web3 | \u001b[2Jline",
    ]
    assert re.fullmatch(r"web1: rolled in \S+s, open \(2 of 2\)", said[-2])
    assert said[-1] == "Rolled 2 nodes"


async def test_a_terminal_has_a_progress_line(fleet):
    class Terminal(io.StringIO):
        def isatty(self):
            return True

    ran = await fleet.roll(*ALL, out=Terminal())

    assert " 33 %  1 of 3  web2 returning" in ran.out


async def test_nothing_is_changed_without_a_yes(fleet):
    index = fleet.state.indexes["nodes"]

    ran = await fleet.roll(*ALL, typed="n\n")

    assert f"00000002|web2|open|{fleet.script} web2" in cells(ran.out)
    assert (fleet.state.indexes["nodes"], fleet.rebooted) == (index, [])


async def test_a_roll_leaves_ineligibility_and_holds_set_by_others_in_place(fleet):
    await fleet.add("web4", "web5")
    await put(fleet, "web4", "eligibility", {"Eligibility": "ineligible"})
    await put(fleet, "web5", "hold/oncall", {"Reason": "disks"})

    ran = await fleet.roll("web4", "web5")

    assert fleet.closed() == fleet.rebooted == ["web4", "web5"]
    assert "left closed" in ran.out
    assert "still held by oncall (disks)" in ran.out


# When the work has left


@pytest.mark.parametrize("flags", [(), ("-deadline", "1s")])
async def test_the_roll_command_does_not_run_until_allocations_have_really_stopped(
    fleet, flags
):
    fleet.limits["web"] = 0
    fleet.stubborn.add("web1")

    ran = await fleet.roll(*ALL, "-drain-timeout", "40s", *flags)

    assert (ran.code, fleet.rebooted, fleet.steps()) == (1, [], {"web1": "drain"})
    assert "left after -drain-timeout" in ran.err
    assert re.search('web1: .* left; in job "web"', ran.out)
    assert fleet.node("web1").is_draining == (not flags)


async def test_a_sleep_of_the_machine_runs_out_no_timeout(fleet):
    fleet.limits["web"] = 0
    fleet.stubborn.add("web1")
    task = fleet.start("web1")
    await fleet.until(lambda: fleet.node("web1").is_draining)
    for _ in range(5):
        await fleet.round()

    fleet.api.clock.suspend(8 * 3600)
    for _ in range(5):
        await fleet.round()
    fleet.stubborn.clear()

    assert ((await fleet.play(task)).code, fleet.rebooted) == (0, ["web1"])


@pytest.mark.parametrize(("flags", "code"), [((), 1), (("-ignore-system",), 0)])
async def test_a_roll_waits_for_system_jobs_to_stop_unless_ignore_system_is_given(
    empty, flags, code
):
    await empty.add("web1")
    await submit(empty.api, "logs", Type="system")
    await empty.until(lambda: empty.available()["logs"])
    empty.stubborn.add("web1")

    ran = await empty.roll(*ALL, "-drain-timeout", "1m", *flags)

    assert (ran.code, len(empty.rebooted)) == (code, 1 - code)


async def cancel_drain(fleet):
    await put(fleet, "web1", "drain", {"DrainSpec": None})


async def release(fleet):
    await put(fleet, "web1", "hold/mine", method="DELETE")


async def lose(fleet):
    fleet.set_status("web1", "down")


@pytest.mark.parametrize(
    ("meddle", "said"),
    [
        (cancel_drain, "its drain was cancelled"),
        (release, "somebody has released the hold on web1"),
        (lose, "it is down, so its work may still run"),
    ],
)
async def test_a_cancelled_drain_released_hold_or_lost_node_stops_the_roll(
    empty, meddle, said
):
    await empty.add("web1")
    await submit(empty.api, "report", Type="batch")
    await empty.until(lambda: empty.state.allocations)
    task = empty.start(*ALL, "-owner", "mine")
    await empty.until(lambda: empty.node("web1").is_draining)

    await meddle(empty)

    ran = await empty.play(task)
    assert (ran.code, said in ran.err, empty.rebooted) == (1, True, [])
    assert stopped_marks(empty) == ["True"] * len(empty.steps())
    assert meddle is not cancel_drain or not empty.node("web1").is_draining


# When the work is healthy elsewhere


@pytest.fixture
async def shop(empty):
    """A service of one on web1, and two more nodes whose agents are known to judge health."""
    await empty.add("web1")
    await empty.run_job("shop", 1)
    await empty.add("web2", "web3", Attributes={"nodestate.version": "1"})
    return empty


QUICK = ("-health-timeout", "20s")


@pytest.mark.parametrize(
    ("fate", "said"),
    [
        ("failed", 'has failed: task "app": no /bin/shop'),
        ("pending", "has not started"),
        ("running", "is not healthy yet"),
        ("unhealthy", "is unhealthy"),
    ],
)
async def test_a_roll_stops_when_a_migrated_allocation_is_not_healthy(shop, fate, said):
    shop.fate = lambda _: fate

    ran = await shop.roll("web1", *QUICK)

    assert (ran.code, shop.rebooted, shop.steps()) == (1, [], {"web1": "drain"})
    assert re.search(f"-health-timeout: shop.*on web[23] {said}", ran.err)
    assert "-ignore-health" in ran.err


async def test_a_drain_that_stalls_at_a_broken_replacement_stops_with_the_cause(empty):
    await empty.add("web1")
    await empty.run_job("shop", 2)
    await empty.add("web2")
    empty.fate = lambda _: "failed"

    ran = await empty.roll("web1", *QUICK, "-drain-timeout", "2m")

    assert (ran.code, empty.available()["shop"]) == (1, 1)
    assert re.search("-health-timeout: .*no /bin/shop", ran.err)


async def test_a_roll_waits_for_a_replacement_that_is_rescheduled(shop):
    shop.fate = lambda one: "healthy" if one.reschedule_tracker else "failed"

    ran = await shop.roll("web1")

    assert (ran.code, shop.available()["shop"]) == (0, 1)
    assert "no /bin/shop" in ran.out


async def test_a_roll_stops_at_once_at_a_failure_that_is_not_rescheduled(empty):
    await empty.add("web1")
    await empty.run_job("shop", 1, ReschedulePolicy={"Attempts": 0, "Unlimited": False})
    await empty.add("web2")
    empty.fate = lambda _: "failed"

    ran = await empty.roll("web1", "-health-timeout", "1000h")

    assert (ran.code, "will not be rescheduled" in ran.err) == (1, True)


async def test_a_roll_stops_when_capacity_disappears_before_the_migration(shop):
    await shop.pause_scheduler(True)
    task = shop.start("web1", *QUICK)
    await shop.until(lambda: shop.node("web1").is_draining)
    for name in ("web2", "web3"):
        await put(shop, name, "eligibility", {"Eligibility": "ineligible"})
    await shop.pause_scheduler(False)

    ran = await shop.play(task)

    assert (ran.code, shop.rebooted, "finds no node" in ran.err) == (1, [], True)


async def test_a_resumed_roll_still_waits_for_migrated_allocations_after_gc(shop):
    shop.fate = lambda _: "pending"
    await shop.roll("web1", *QUICK)
    collecting = asyncio.create_task(shop.api.put("/v1/system/gc", None))
    assert (await shop.play(collecting)).status == 200

    assert ((await shop.roll("web1", *QUICK)).code, shop.rebooted) == (1, [])

    shop.fate = lambda _: "healthy"
    assert ((await shop.roll("web1", *QUICK)).code, shop.rebooted) == (0, ["web1"])


async def test_health_can_be_ignored(shop):
    shop.fate = lambda _: "failed"

    assert (await shop.roll("web1", "-ignore-health")).code == 0


async def test_work_that_is_no_longer_wanted_is_not_waited_for(shop):
    shop.fate = lambda _: "pending"
    await shop.roll("web1", *QUICK)
    await shop.api.ask("DELETE", "/v1/job/shop")

    assert (await shop.roll("web1", *QUICK)).code == 0


async def test_a_broken_instance_that_was_not_moved_is_not_waited_for(fleet):
    fleet.limits.clear()
    await fleet.add("web4")
    fleet.fate = lambda one: "pending" if one.index == 3 else "healthy"
    target = {"Group": group_body()["Name"]}
    await fleet.api.put("/v1/job/web/scale", {"Count": 4, "Target": target})
    await fleet.until(lambda: len(fleet.state.allocations) == 4)
    first = next(one for one in fleet.state.allocations.values() if one.index == 0)
    await fleet.add("web5")

    ran = await fleet.roll(first.node_name, "-deadline", "1s", *QUICK)

    assert ran.code == 0


async def test_a_running_allocation_without_a_health_report_eventually_counts_as_healthy(
    empty,
):
    await empty.add("web1")
    await empty.run_job("shop", 1)
    await empty.add("web2")
    empty.fate = lambda _: "running"

    assert (await empty.roll("web1", *QUICK)).code == 0


@pytest.mark.parametrize("kind", ["service", "system"])
@pytest.mark.parametrize(("fate", "code"), [("healthy", 0), ("pending", 1)])
async def test_a_roll_of_the_only_node_succeeds_only_if_its_allocations_return(
    empty, kind, fate, code
):
    await empty.add("web1")
    await submit(empty.api, "shop", Type=kind)
    await empty.until(lambda: empty.available()["shop"])
    empty.fate = lambda _: fate

    ran = await empty.roll("web1", "-ignore-room", *QUICK)

    assert (ran.code, empty.rebooted, empty.closed()) == (code, ["web1"], [])
    assert ("Rolled 1 node" in ran.out) == (code == 0)


async def test_a_resumed_roll_waits_for_allocations_moved_from_finished_nodes(empty):
    await empty.add("web1")
    await empty.run_job("shop", 1)
    await empty.add("far", Drivers={})
    empty.fate = lambda _: "pending"
    flags = ("web1", "far", "-ignore-room", *QUICK)
    await empty.roll(*flags)

    ran = await empty.roll(*flags)

    assert (ran.code, empty.rebooted, empty.steps()) == (1, ["web1"], {"far": "next"})


@pytest.mark.parametrize(
    "end",
    [
        {"client_status": "failed", "task_states": {"app": NO_PROGRAM}},
        {"task_states": {"app": replace(NO_PROGRAM, state="pending", failed=False)}},
        {"deployment_status": DeploymentStatus(healthy=False)},
    ],
    ids=["fails", "one of its tasks restarts", "unhealthy"],
)
async def test_a_system_job_that_the_command_broke_stops_the_roll(empty, end):
    await empty.add("web1", "web2")
    await submit(empty.api, "logs", Type="system")
    await empty.until(lambda: empty.available()["logs"] == 2)
    first, records = {*empty.state.allocations}, empty.state.allocations
    empty.fate = lambda _: "running"

    task = empty.start("web1", "web2", *QUICK)
    await empty.until(
        lambda: any(
            records[id_].client_status == "running" for id_ in {*records} - first
        )
    )
    await empty.api.clock.step(3)
    await asyncio.wait([task], timeout=0.05)
    for id_ in {*records} - first:
        empty.state.put(State.allocations, replace(records[id_], **end))
    ran = await empty.play(task)

    assert (ran.code, empty.rebooted) == (1, ["web1"])
    assert ("no /bin/shop" if "task_states" in end else "unhealthy") in ran.err


async def missing(fleet):
    found = await fleet.api.get(f"/v1/node/{uuid(1)}/drain?missing=true")
    return [one["Name"] for one in found.json["Missing"]]


@pytest.fixture
async def moved(empty):
    """A service of two that was forced off web1, and whose replacements do not start."""
    await empty.add("web1")
    await empty.run_job("shop", 2)
    empty.limits.clear()
    await empty.add("web2")
    empty.fate = lambda _: "pending"
    await put(empty, "web1", "drain", {"DrainSpec": {"Deadline": -1}})
    await empty.until(lambda: len(empty.state.allocations) == 4)
    assert len(await missing(empty)) == 2
    return empty


async def test_a_roll_does_not_wait_for_an_allocation_that_was_scaled_away(moved):
    target = {"Group": group_body()["Name"]}
    await moved.api.put("/v1/job/shop/scale", {"Count": 1, "Target": target})
    await moved.round()

    assert await missing(moved) == ["shop.grp[0]"]


async def test_a_roll_does_not_wait_for_allocations_of_a_stopped_or_purged_job(moved):
    await moved.pause_scheduler(True)

    await moved.api.ask("DELETE", "/v1/job/shop")
    assert await missing(moved) == []

    await moved.api.ask("DELETE", "/v1/job/shop?purge=true")
    await submit(moved.api, "shop")
    assert await missing(moved) == []


CANARY = DeploymentStatus(healthy=True, canary=True)


@pytest.mark.parametrize(
    "fields",
    [
        {"client_status": "complete"},
        {"client_status": "running", "deployment_id": "d", "deployment_status": CANARY},
    ],
)
async def test_a_canary_or_a_completed_allocation_does_not_count_as_a_replacement(
    moved, fields
):
    await moved.pause_scheduler(True)
    for one in moved.state.allocations_on(uuid(2).replace("-", "")):
        moved.state.put(State.allocations, replace(one, **fields))

    assert len(await missing(moved)) == 2


# When a node is back


async def test_a_roll_command_that_restarts_nothing_needs_the_no_restart_flag(fleet):
    fleet.restarts = False

    waited = await fleet.roll(*ALL, "-ready-timeout", "5s")
    assert (waited.code, "needs -no-restart" in waited.err) == (1, True)
    assert fleet.steps() == {"web1": "return"}

    assert (await fleet.roll(*ALL, "-no-restart")).code == 0
    assert (fleet.rebooted, fleet.closed()) == (THREE, [])


async def test_a_node_restart_before_the_roll_command_does_not_count(fleet):
    fleet.restarts, fleet.stubborn = False, {"web1"}
    task = fleet.start("web1", "-ready-timeout", "5s")
    await fleet.until(fleet.steps)

    fleet.set_status("web1", "initializing")
    fleet.set_status("web1", "ready")
    fleet.stubborn.clear()

    assert "has not restarted" in (await fleet.play(task)).err


async def test_a_roll_waits_for_a_restarted_node_to_have_its_drivers_again(fleet):
    fleet.restarts = False
    await interrupted(fleet, "web1", "return")
    broken = {name: {"Detected": True} for name in DRIVERS}
    await fleet.api.register(
        uuid(1), Name="web1", NodeResources=ROOM, Drivers=broken, Status="initializing"
    )
    fleet.set_status("web1", "ready")

    ran = await fleet.roll(*ALL, "-ready-timeout", "5s")
    assert "it lacks the drivers it had: raw_exec" in ran.err

    assert "web1: rolled" in (await fleet.roll(*ALL, "-ignore-drivers")).out


async def test_a_node_that_restarts_again_has_to_settle_again(fleet):
    task = fleet.start("web1", "-settle", "20s")
    await fleet.until(lambda: fleet.steps() and fleet.node("web1").holds[0].ready_index)
    for _ in range(10):
        await fleet.round()

    fleet.set_status("web1", "down")
    fleet.set_status("web1", "ready")
    back_s = fleet.api.clock.monotonic_s()
    await fleet.until(lambda: not fleet.steps())

    assert fleet.api.clock.monotonic_s() - back_s >= 20
    assert (await fleet.play(task)).code == 0


# Stopping, and going on


async def test_a_failure_leaves_its_node_held_and_says_how_to_go_on(fleet):
    fleet.script_does('[ "$1" != web2 ] || exit 7')

    ran = await fleet.roll(*ALL)

    assert (ran.code, fleet.steps(), fleet.closed()) == (
        1,
        {"web2": "command"},
        ["web2"],
    )
    assert "Roll stopped: web2: the command exited with code 7\n1 of 3" in ran.err
    assert ran.err.endswith(f"node hold release -owner {owner_of(ran)} 00000002")

    fleet.script_does("")
    mended = ["sh", str(fleet.script), "{}"]
    again = await fleet.roll(*ALL, "-owner", owner_of(ran), program=mended)

    assert (again.code, fleet.rebooted, fleet.closed()) == (0, THREE, [])
    assert again.out.endswith("Rolled 3 nodes\n")


async def test_a_node_that_is_skipped_after_its_command_stays_closed(fleet):
    await fleet.add("web4")
    fleet.script_does('[ "$1" != web2 ] || kill -9 $$')
    assert "the command got signal 9" in (await fleet.roll(*ALL)).err

    ran = await fleet.roll(*ALL, "-skip", "web2", "-skip", "web4")

    assert (ran.code, fleet.rebooted, fleet.steps()) == (0, ["web1", "web3"], {})
    assert fleet.closed() == ["web2"]


async def test_after_a_failure_no_other_command_begins(fleet):
    await fleet.add("idle")
    fleet.stubborn.add("web1")
    fleet.script_does("exit 1")

    await fleet.roll("web1", "idle", "web2", "-parallel", "2")

    assert fleet.steps() == {"web1": "drain", "idle": "command"}


async def test_a_command_that_hangs_is_ended_with_its_children(fleet, tmp_path):
    pids = tmp_path / "pids"
    pids.touch()
    fleet.script_does(f"sleep 1000 & echo $$ $! >{pids}; wait")

    ran = await fleet.roll(*ALL, "-command-timeout", "300ms")

    assert "ended at -command-timeout" in ran.err
    await fleet.until(
        lambda: not any(process_mark(int(one)) for one in pids.read_text().split())
    )


async def test_the_roll_stops_when_too_many_nodes_are_down(fleet):
    await fleet.add("db1", "db2", Datacenter="dc2")
    fleet.set_status("db1", "down")
    assert "1 node down (db1)" in (await fleet.roll(*ALL)).err

    task = fleet.start(*ALL, "-max-down", "1")
    await fleet.until(lambda: fleet.rebooted)
    fleet.set_status("db2", "down")

    assert "2 nodes down (db1, db2)" in (await fleet.play(task)).err
    assert (fleet.rebooted, fleet.steps()) == (["web1"], {"web2": "next"})


async def test_a_chosen_node_that_is_down_is_named_before_anything_begins(fleet):
    fleet.limits.clear()
    fleet.set_status("web3", "down")

    ran = await fleet.roll(*ALL, "-max-down", "5")

    assert (ran.code, "Not ready: web3" in ran.err, fleet.closed()) == (1, True, [])


async def test_a_node_that_is_purged_meanwhile_is_left_out(fleet):
    await fleet.add("web4", "web5")
    task = fleet.start("web1", "web4", "web5")
    await fleet.until(fleet.steps)
    await put(fleet, "web4", "purge")

    assert ((await fleet.play(task)).code, fleet.rebooted) == (0, ["web1", "web5"])


async def test_a_roll_of_named_nodes_is_resumed_without_those_that_were_purged(fleet):
    names = ("done", "broken", "waiting", "spare", "last")
    await fleet.add(*names)
    fleet.script_does('[ "$1" != broken ] || exit 1')
    assert (await fleet.roll(*names)).code == 1
    await put(fleet, "done", "purge")
    await put(fleet, "spare", "purge")
    fleet.script_does("")

    ran = await fleet.roll(*names)

    assert (ran.code, fleet.rebooted) == (0, ["done", "broken", "waiting", "last"])
    assert '"spare" no longer exists, and is left out of the roll' in ran.err
    assert 'or id "done" found' in (await fleet.roll(*names)).err  # a new roll


# Room


async def test_a_roll_lowers_its_parallelism_when_capacity_is_short(fleet):
    plan = await fleet.roll(*ALL, "-parallel", "3", "-plan")
    assert (plan.code, fleet.closed()) == (0, [])
    assert "to move, with fewer nodes at a time" in plan.out

    ran = await fleet.roll(*ALL, "-parallel", "3")

    assert (ran.code, sorted(fleet.rebooted)) == (0, THREE)
    assert "waits for a node under way. No room for" in ran.out


async def test_a_parallel_roll_reserves_capacity_for_a_drain_in_progress(empty):
    """The second allocation of web1 waits for the first, and would be too late for web3."""
    await empty.add("web1")
    await empty.run_job("slow", 2, cpu=1500)
    await empty.add("web2")
    await empty.run_job("quick", 1, cpu=2000)
    await put(empty, "web2", "eligibility", {"Eligibility": "ineligible"})
    await empty.add("web3")
    empty.stubborn.add("web1")
    out = io.StringIO()

    task = empty.start("web1", "web2", "-parallel", "2", out=out)
    await empty.until(lambda: "web2: " in out.getvalue())

    assert empty.steps() == {"web1": "drain"}
    task.cancel()
    await empty.play(task)


async def test_a_cluster_too_large_for_a_drain_preview_needs_ignore_room(
    fleet, monkeypatch
):
    monkeypatch.setattr("nodestate.server.api.endpoints.drains.PREVIEW_RECORDS_MAX", 1)

    assert "-ignore-room" in (await fleet.roll("web1")).err
    assert (await fleet.roll("web1", "-ignore-room")).code == 0


@pytest.mark.parametrize("returns", [True, False])
async def test_a_roll_waits_a_limited_time_for_capacity_on_a_suspected_node(
    empty, returns, monkeypatch
):
    monkeypatch.setattr("nodestate.cli.roll.rolling.SUSPICION_S_MAX", 20.0)
    await empty.add("web1")
    await empty.run_job("db", 1)
    await empty.add("web2")
    keys = (empty.node("web2").id.replace("-", ""),)
    empty._do(SuspectNodes, keys=keys)
    out = io.StringIO()

    task = empty.start("web1", out=out)
    await empty.until(lambda: task.done() or "web1: waits" in out.getvalue())
    if returns:
        empty._do(SuspectNodes, keys=(), heard=keys)

    ran = await empty.play(task)
    assert (ran.code, empty.rebooted) == ((0, ["web1"]) if returns else (1, []))


async def test_the_roll_stops_before_a_node_whose_work_finds_no_room(fleet):
    only = [{"LTarget": "${node.unique.name}", "Operand": "=", "RTarget": "web2"}]
    await fleet.run_job("db", 1, Constraints=only)
    lack = 'No node fits 1 allocation of job "db"'

    plan = await fleet.roll(*ALL, "-plan")
    assert (plan.code, f"The roll would stop:\nweb2: {lack}" in plan.out) == (1, True)

    ran = await fleet.roll(*ALL)
    assert f"web2 cannot be drained. {lack}" in ran.err
    assert (fleet.steps(), fleet.available()["db"]) == ({"web2": "next"}, 1)

    assert (await fleet.roll(*ALL, "-ignore-room")).code == 0
    assert fleet.rebooted == THREE


# Interruptions, lost answers, and other rolls


@pytest.mark.parametrize("step", ["drain", "return"])
async def test_an_interrupted_roll_goes_on_where_it_was(fleet, step):
    ran = await interrupted(fleet, "web2", step, "-m", "new kernel")
    assert "To go on, run the same again" in ran.err

    assert (await fleet.roll(*ALL)).code == 0
    assert fleet.node("web3").last_drain.meta == {"message": "new kernel"}
    assert (fleet.rebooted, fleet.closed()) == (THREE, [])


def rolled_by_count(nodes):
    """Return how many nodes are done, and of how many, as the web page counts."""
    metas = [one.holds[0].meta for one in nodes if one.holds]
    counts = [(int(one["reached_count"]), int(one["total"])) for one in metas]
    return (max(counts)[0] - len(metas), max(counts)[1]) if metas else None


async def test_a_resumed_rolls_progress_counts_finished_nodes_and_omits_skipped_nodes(
    fleet,
):
    await fleet.add("web4")
    await interrupted(fleet, "web2", "drain")
    assert rolled_by_count(fleet.state.nodes.values()) == (1, 4)

    task = fleet.start(*ALL, "-skip", "web2")
    await fleet.until(lambda: fleet.steps() == {"web3": "return"})
    counted = rolled_by_count(fleet.state.nodes.values())
    await fleet.until(task.done)

    assert counted == (1, 3)


def stopped_marks(fleet):
    nodes = fleet.state.nodes.values()
    return [hold.meta.get("stopped") for one in nodes for hold in one.holds or ()]


async def test_an_interrupted_rolls_holds_are_marked_stopped_until_it_resumes(fleet):
    await interrupted(fleet, "web1", "drain")
    assert stopped_marks(fleet) == ["True"]

    task = fleet.start(*ALL)
    await fleet.until(lambda: fleet.steps() == {"web1": "return"})
    assert stopped_marks(fleet) == [None]
    await fleet.until(task.done)


async def test_after_every_write_the_holds_say_which_nodes_are_done(empty):
    """The second node is slow, so that later ones finish before it."""
    await empty.add(*THREE, "web4", "web5")
    empty.script_does(
        f'while [ "$1" = web2 ] && ! grep -q web5 {empty.log}; do sleep 0.01; done'
    )
    released, told = set(), []

    def note(change):
        if change.table == "nodes" and change.before.holds and not change.after.holds:
            released.add(change.after.name)
        nodes = empty.state.nodes.values()
        reached = max(
            (one.holds[0].meta["reached"] for one in nodes if one.holds), default=""
        )
        done = {
            one.name
            for one in nodes
            if not one.holds and f"{one.create_index:020d} {one.id}" <= reached
        }
        told.append(done == released or len(released) == 5)
        told.append(rolled_by_count(nodes) in {(len(released), 5), None})

    empty.state.on_change.append(note)

    assert (await empty.roll(*ALL, "-parallel", "2")).code == 0
    assert (empty.rebooted[-1], set(told)) == ("web2", {True})


@pytest.mark.parametrize("old", [("-filter", "Name matches web"), ALL])
async def test_a_roll_resumes_although_its_current_node_was_renamed_out_of_the_filter(
    fleet, old
):
    task = fleet.start(*old, program=[str(fleet.script), "{id}"])
    await fleet.until(lambda: fleet.steps() == {"web1": "return"})
    task.cancel()
    await fleet.play(task)
    await fleet.api.register(
        uuid(1), Name="zzz", NodeResources=ROOM, Drivers=DRIVERS, Status="ready"
    )
    task = fleet.start(*old, program=[str(fleet.script), "{id}"])
    await fleet.until(lambda: fleet.steps() == {"web2": "drain"})
    task.cancel()
    await fleet.play(task)

    ran = await fleet.roll(*old, program=[str(fleet.script), "{id}"])

    assert (ran.code, fleet.rebooted) == (0, [uuid(1), uuid(2), uuid(3)])


@pytest.mark.parametrize("is_applied", [True, False])
async def test_a_roll_retries_hold_writes_with_an_unknown_outcome(fleet, is_applied):
    proposer, writes = fleet.api.proposer, []
    propose = proposer.propose

    async def unsure(command, **options):
        if not isinstance(command, SetHold | ReleaseHold):
            return await propose(command, **options)
        writes.append(command)
        if len(writes) % 2 == 0:
            return await propose(command, **options)
        if is_applied:
            await propose(command, **options)
        raise OutcomeUnknownError("the leader has changed")

    proposer.propose = unsure

    ran = await fleet.roll(*ALL)

    assert (ran.code, fleet.rebooted, fleet.closed()) == (0, THREE, [])
    assert "asking again" in ran.err


async def test_a_roll_fails_without_retrying_on_a_501(fleet, monkeypatch):
    async def lacking(*_, **__):
        raise ResponseError(501, "no holds here")

    monkeypatch.setattr("nodestate.client.nodes.Nodes.hold", lacking)

    ran = await fleet.roll(*ALL)

    assert (ran.code, fleet.rebooted) == (1, [])
    assert "no holds here" in ran.err
    assert "asking again" not in ran.err


async def test_the_roll_outlasts_an_election(fleet):
    task = fleet.start(*ALL)
    await fleet.until(lambda: fleet.steps() == {"web2": "drain"})
    fleet.api.leadership.lose(None)
    for _ in range(20):
        await fleet.round()
    fleet.api.leadership.gain()

    assert ((await fleet.play(task)).code, fleet.rebooted) == (0, THREE)


async def test_two_concurrent_rolls_take_turns_at_shared_nodes(fleet):
    other = ["sh", str(fleet.script), "{}"]
    tasks = [fleet.start(*ALL), fleet.start("web1", "web3", program=other)]

    rans = [await fleet.play(task) for task in tasks]

    assert [ran.code for ran in rans] == [0, 0]
    assert (sorted(fleet.rebooted), fleet.closed()) == (
        sorted([*THREE, "web1", "web3"]),
        [],
    )
    assert "is at it" in rans[0].out + rans[1].out


async def test_of_two_rolls_that_write_at_the_same_moment_one_gets_the_node(empty):
    await empty.add("web1")
    proposer = empty.api.proposer
    proposer.gate.clear()
    tasks = [empty.start("web1", "-owner", owner) for owner in "ab"]
    await empty.api.until(lambda: empty.api.services.writing_count == 2)

    proposer.gate.set()
    await empty.api.until(lambda: empty.api.services.writing_count == 0)

    assert len(empty.node("web1").holds) == 1
    assert [(await empty.play(task)).code for task in tasks] == [0, 0]


async def test_a_roll_stops_when_another_run_takes_it_over(fleet):
    fleet.stubborn.add("web1")
    first = fleet.start(*ALL)
    await fleet.until(fleet.steps)
    second = fleet.start(*ALL, "-take-over")

    assert "has taken over" in (await fleet.play(first)).err
    fleet.stubborn.clear()
    assert ((await fleet.play(second)).code, fleet.rebooted) == (0, THREE)


async def rewrite(fleet, **meta):
    (hold,) = fleet.node("web1").holds
    await put(fleet, "web1", f"hold/{hold.owner}", {"Meta": hold.meta | meta})


async def test_resuming_a_roll_that_may_still_be_running_needs_take_over(fleet):
    await interrupted(fleet, "web1", "drain")

    await rewrite(fleet, process=process_mark(os.getppid()))
    assert f"at work already (pid {os.getppid()})" in (await fleet.roll(*ALL)).err
    await rewrite(fleet, host="bastion")
    assert 'last run on "bastion"' in (await fleet.roll(*ALL)).err
    assert (await fleet.roll(*ALL, "-take-over")).code == 0


async def test_a_roll_waits_briefly_for_another_roll_that_is_between_nodes(fleet):
    await interrupted(fleet, "web1", "return")
    await rewrite(fleet, step="next")
    began_s = fleet.api.clock.monotonic_s()

    ran = await fleet.roll("web2")

    assert ("waits for roll-" in ran.out, "No room" in ran.err) == (True, True)
    assert TELL_S <= fleet.api.clock.monotonic_s() - began_s < 10 * TELL_S


async def test_a_roll_fails_instead_of_waiting_for_a_stopped_roll(fleet):
    owner = owner_of(await interrupted(fleet, "web1", "return"))
    await rewrite(fleet, process="1@0")

    assert f"{owner} has stopped at web1" in (await fleet.roll("web2", "web1")).err
    assert "web2 cannot be drained" in (await fleet.roll("web2")).err


async def test_the_command_of_a_killed_run_is_waited_for_and_run_again(fleet):
    fleet.script_does("exit 1")
    await fleet.roll("web1")
    fleet.script_does("")
    orphan = await asyncio.create_subprocess_exec("cat", stdin=asyncio.subprocess.PIPE)
    await rewrite(fleet, program=process_mark(orphan.pid))
    out = io.StringIO()

    task = fleet.start("web1", out=out)
    await fleet.until(lambda: f"(pid {orphan.pid})" in out.getvalue() or task.done())
    assert fleet.rebooted == []
    await orphan.communicate(b"\n")

    assert ((await fleet.play(task)).code, fleet.rebooted) == (0, ["web1"])


async def test_an_owner_name_already_used_for_other_holds_is_refused(fleet):
    await put(fleet, "web3", "hold/oncall")
    ran = await interrupted(fleet, "web1", "drain")

    for owner in ("oncall", owner_of(ran)):
        assert (
            "not as part of a roll of these"
            in (await fleet.roll("web2", "-owner", owner)).err
        )


# Names


async def test_a_node_name_that_can_mean_nothing_else_is_passed_on(empty):
    names = ["ü", "büro-1", "web+1"]
    await empty.add(*names)
    program = ["sh", "-c", f'exec {empty.script} "$1"', "--", "{}"]

    ran = await empty.roll(*ALL, "-parallel", "8", program=program)

    assert (ran.code, sorted(empty.rebooted)) == (0, sorted(names))
    assert "Warning" not in ran.err


@pytest.mark.parametrize(
    "name",
    [
        "x; echo SECOND",
        "-V",
        "a b",
        "{id}",
        "$(id)",
        "'",
        "*",
        "=ls",
        "a\u202eb",
        "root@mail",
        "a,b",
        "../a",
    ],
)
async def test_a_node_name_with_syntax_is_refused_even_with_yes(empty, name):
    await empty.add("web1", name)

    ran = await empty.roll(*ALL, program=["echo", "--", "host", "{}"])

    assert (ran.code, empty.closed()) == (1, [])
    assert "could pass for a flag or a second command" in ran.err
    assert "{id}" in ran.hint


@pytest.mark.parametrize(
    ("name", "words", "said"),
    [
        ("-oProxyCommand=x", ["{}"], "could pass for a flag"),
        ("a+b", ["-c", "ssh {} reboot"], "must be a whole argument"),
        ("a\0b", ["{}"], "cannot be an argument"),
        ("web1", ["root@{}"], '{} is "web1" for another node too'),
        ("web2", ["{address}"], "{address} is"),
    ],
)
async def test_an_unsafe_or_ambiguous_placeholder_value_is_refused_before_any_drain(
    empty, name, words, said
):
    await empty.add("web1", name)

    ran = await empty.roll(*ALL, program=["sh", *words])

    assert (ran.code, said in ran.err, empty.closed()) == (1, True, [])
    assert (await empty.roll(*ALL, program=[str(empty.script), "{id}"])).code == 0


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("web1", "goes after --"),
        ("-- true {}", "one or more nodes, or -filter"),
        ("web1 -filter x -- true {}", "one or more nodes, or -filter"),
        ("web1 -- true", "must say which node"),
        ("web1 -- {} {}", "must say which node"),
        ("web1 -- ./not-there {}", "not found"),
        ("web1 -parallel 0 -- true {}", "from 1 to 64"),
        ("web1 -owner a/b -- true {}", "-owner must be"),
        ("web1 -settle soon -- true {}", "-settle"),
    ],
)
async def test_invalid_roll_arguments_are_refused_before_any_request(
    scripted, run, line, said
):
    ran = await run(f"node roll {line}")

    assert (ran.code, said in ran.err, scripted.asked) == (1, True, [])


def test_a_truncated_list_of_missing_allocations_names_failures_first():
    missing = [MissingShown(name=name, lacks="start") for name in "abcd"]
    missing.append(MissingShown(name="e", lacks="failed", cause="no file"))

    parts = missing_text(missing).split("; ")

    assert [part.split()[0] for part in parts] == ["e", "a", "b", "and"]


@pytest.mark.parametrize("flag", ["-plan", "-yes"])
async def test_a_roll_lists_expected_outages_before_the_first_drain(fleet, flag):
    await fleet.run_job("blog", 1)

    ran = await fleet.roll(*ALL, flag, "-parallel", "3")

    before = ran.out.partition("draining")[0]
    assert 'Outage: job "blog", group "grp". To avoid it: start repl' in before
    assert 'Fewer instances for a while (2 of 3): job "web"' in before
    assert "left behind" not in before


@pytest.mark.parametrize("flags", [["-plan"], []])
async def test_the_plan_and_the_prompt_name_a_sticky_disk_once_on_its_current_node(
    fleet, flags
):
    await fleet.run_job("db", 1, EphemeralDisk={"Sticky": True})
    (db,) = (one for one in fleet.state.allocations.values() if one.job_id == "db")

    ran = await fleet.roll(*ALL, *flags, typed="n\n")

    assert [line for line in ran.out.splitlines() if "left behind" in line] == [
        f"Data left behind: {db.name} ({db.id[:8]}) has a sticky disk on {db.node_name}."
    ]


@pytest.mark.parametrize("flags", [["-plan"], []])
async def test_a_token_without_read_job_is_warned_that_data_may_be_left_behind(
    fleet, flags, monkeypatch
):
    await fleet.run_job("db", 1, EphemeralDisk={"Sticky": True})
    monkeypatch.setattr(HttpCall, "may", lambda _, right, *__: right != READ_JOB)

    ran = await fleet.roll(*ALL, *flags, typed="n\n")

    assert [line for line in ran.out.splitlines() if "left behind" in line] == [
        "Data may be left behind by a job that this token may not read."
    ]


@pytest.mark.parametrize(
    ("fate", "words"),
    [
        ("healthy", "Rolled 3"),
        ("unhealthy", "-health-timeout"),
        ("failed", "cannot move"),
    ],
)
async def test_a_start_first_roll_stops_at_an_unhealthy_or_failed_replacement(
    empty, fate, words
):
    await empty.add(*THREE)
    await empty.run_job("web", 1, ReschedulePolicy={"Attempts": 0, "Unlimited": False})
    empty.limits, empty.fate = {}, lambda _: fate

    ran = await empty.roll(
        *ALL, "-start-first", "-health-timeout", "40s", "-drain-timeout", "90s"
    )

    assert 'No gap: job "web"' in ran.out
    assert words in ran.out + ran.err
    assert fate != "unhealthy" or "1 kept running; the copy web.grp[0]" in ran.out


@pytest.mark.parametrize("count", [1, 2])
async def test_a_line_break_in_a_node_name_is_escaped_in_the_refusal(empty, count):
    await empty.add(*["a\nDone"] * count)

    ran = await empty.roll(*ALL, program=["echo", "{}"])

    assert r'{} is "a\nDone"' in ran.err


# A closed pipe


@pytest.mark.parametrize("word", ["running", "draining"])
async def test_a_closed_pipe_finishes_the_current_nodes_and_starts_no_more(empty, word):
    await empty.add(*THREE)
    empty.script_does("echo begun")

    ran = await empty.roll(*ALL, "-parallel", "2", out=Grep(2, word))

    assert (ran.code, sorted(empty.rebooted)) == (1, ["web1", "web2"])
    assert empty.steps() == {"web3": "next"}
    assert "its output was closed\n2 of 3 nodes rolled" in ran.err
    assert "To go on, run the same again" in ran.err

    again = await empty.roll(*ALL)

    assert (again.code, sorted(empty.rebooted), empty.closed()) == (0, THREE, [])


async def test_a_pipe_closed_before_the_first_node_starts_no_drain(fleet):
    reading, writing = os.pipe()
    os.close(reading)
    with os.fdopen(writing, "wb") as pipe:
        out = io.StringIO()
        out.fileno = pipe.fileno

        ran = await fleet.roll(*ALL, "-yes", out=out)

    assert (ran.code, fleet.rebooted, fleet.closed()) == (1, [], [])
    assert ran.hint == "to go on, run the same again"


async def test_a_closed_pipe_ends_the_wait_for_a_suspected_node(empty):
    await empty.add("web1")
    await empty.run_job("db", 1)
    await empty.add("web2")
    empty._do(SuspectNodes, keys=(empty.node("web2").id.replace("-", ""),))

    ran = await empty.roll("web1", "-yes", out=Grep(1, "Outage"))

    assert (ran.code, empty.rebooted) == (1, [])
    assert ran.err.startswith("Roll stopped: its output was closed")
    assert empty.node("web1").last_drain is None
