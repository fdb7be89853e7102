"""Tests what `node drain`, `node purge` and `node roll` say and do about a disk with `migrate`."""

import asyncio
import io

import pytest

from nodestate.model.command import SetHold
from nodestate.model.holds import SHUTDOWN
from nodestate.model.node_id import key_of_id
from tests.build import NOMADS_AGENT, OWN_AGENT
from tests.cli.conftest import run_at
from tests.cli.rolled import Fleet
from tests.server.api.leading import leading_api

pytestmark = pytest.mark.slow

NOT_COPIED = "Warning: The disk of db.grp[0] ("
NO_ROOM = {"NodeResources": {"Cpu": {"CpuShares": 10}, "Memory": {"MemoryMB": 10}}}


@pytest.fixture
async def fleet(tmp_path):
    """A fleet whose node `a` has the disk, and whose replacements do not start for now."""
    async with leading_api() as api:
        fleet = Fleet(api, tmp_path)
        await fleet.add("a", Attributes=OWN_AGENT)
        await fleet.run_job("db", 1, EphemeralDisk={"Migrate": True})
        fleet.fate = lambda _: "pending"
        yield fleet


def start(fleet, line, **options):
    return asyncio.create_task(run_at(f"127.0.0.1:{fleet.api.port}", line, **options))


async def typed(fleet, line, **options):
    return await fleet.play(start(fleet, line, **options))


async def test_a_drain_says_that_it_waits_for_the_disk_and_the_purge_then_loses_nothing(
    fleet,
):
    await fleet.add("b", Attributes=OWN_AGENT)
    plan = await typed(fleet, "node drain -plan a")
    assert "move to b; the drain waits for its disk" in plan.out
    out = io.StringIO()

    draining = start(fleet, "node drain -enable -yes a", out=out)
    await fleet.until(
        lambda: "1 disk yet to be copied; the replacement db.grp[0]" in out.getvalue()
    )
    view = (await fleet.api.get(f"/v1/node/{fleet.node('a').id}/drain")).json
    assert (view["Done"], view["Groups"][0]["WaitsFor"]) == (False, "disk")
    assert [(x["Lacks"], x["NodeName"]) for x in view["Disks"]] == [("start", "b")]
    fleet.fate = lambda _: "healthy"

    drained = await fleet.play(draining)
    purged = await typed(fleet, "node purge -yes a")
    assert (drained.code, drained.err, purged.code, purged.err) == (0, "", 0, "")


async def test_a_drain_that_ends_before_the_copy_names_the_disk(fleet):
    await fleet.add("b", Attributes=OWN_AGENT)

    ran = await typed(fleet, "node drain -enable -force -yes a")

    assert (ran.code, NOT_COPIED in ran.err) == (0, True)


@pytest.mark.parametrize("attributes", [OWN_AGENT, NOMADS_AGENT])
async def test_a_purge_says_if_the_replacement_has_started_without_the_disk(
    fleet, attributes
):
    await fleet.add("b", Attributes=attributes)
    is_empty = attributes is NOMADS_AGENT
    fleet.fate = lambda _: "healthy" if is_empty else "pending"
    await typed(fleet, "node drain -enable -force -yes a")

    ran = await typed(fleet, "node purge a", typed="n\n")

    assert NOT_COPIED in ran.err
    assert ("its replacement on b has started empty" in ran.err) is is_empty


async def test_a_preview_promises_no_wait_for_a_disk_that_no_other_node_can_use(fleet):
    plan = await typed(fleet, "node drain -plan a")

    assert "waits for its disk" not in plan.out


@pytest.mark.parametrize("is_drained", [False, True])
@pytest.mark.parametrize(("flag", "code"), [("", 1), ("-yes", 0)])
async def test_a_purge_names_the_disk_before_it_asks(fleet, is_drained, flag, code):
    if is_drained:
        await typed(fleet, "node drain -enable -yes a")

    ran = await typed(fleet, f"node purge {flag} a", typed="n\n")

    assert (ran.code, NOT_COPIED in ran.err) == (code, True)


async def test_a_drain_warns_of_work_that_it_will_hold_back(fleet):
    await fleet.add("b", Attributes=NOMADS_AGENT)

    ran = await typed(fleet, "node drain -enable -yes -detach a")
    plan = await typed(fleet, "node drain -plan a")

    assert 'Only a deadline moves 1 allocation of job "db"' in ran.err
    assert "the deadline: no eligible node can receive their disks" in plan.out
    assert "move to b at the deadline, and leave the data" in plan.out


async def test_a_roll_without_a_deadline_stops_before_work_that_would_never_leave(
    fleet,
):
    await fleet.add("b", Attributes=NOMADS_AGENT)
    fleet.fate = lambda _: "healthy"

    planned, ran = await fleet.roll("a", "-plan"), await fleet.roll("a")
    assert (planned.code, "a: Only a deadline moves" in planned.out) == (1, True)
    assert "a cannot be drained. Only a deadline moves" in ran.err
    assert "or give -deadline" in (await fleet.roll("a", "-ignore-room")).err

    assert (await fleet.roll("a", "-deadline", "10s", "-plan")).code == 0
    assert (await fleet.roll("a", "-deadline", "10s")).code == 0


async def test_a_roll_with_ignore_room_goes_on_and_the_work_finds_its_disk_again(fleet):
    await fleet.add("b", Attributes=OWN_AGENT, **NO_ROOM)
    fleet.fate = lambda _: "healthy"

    ran = await fleet.roll("a", "-ignore-room", "-deadline", "10s")

    old, new = fleet.state.allocations.values()
    assert (ran.code, fleet.rebooted, fleet.closed()) == (0, ["a"], [])
    assert (new.node_name, new.previous_allocation) == ("a", old.id)


async def test_a_roll_with_ignore_room_still_waits_for_a_copy(fleet):
    await fleet.add("b", Attributes=OWN_AGENT)

    ran = await fleet.roll(
        "a", "-ignore-room", "-ignore-health", "-drain-timeout", "20s"
    )

    assert (ran.code, fleet.rebooted) == (1, [])
    assert "1 disk yet to be copied" in ran.err


async def test_a_drain_of_a_node_that_has_shut_down_warns_that_the_data_stays_behind(
    fleet,
):
    await fleet.add("b", Attributes=OWN_AGENT)
    fleet._do(
        SetHold, key=key_of_id(fleet.node("a").id), owner=SHUTDOWN, wait_ns=10**12
    )
    fleet.set_status("a", "down")

    plan = await typed(fleet, "node drain -plan a")
    ran = await typed(fleet, "node drain -enable -yes -detach a")

    assert ("leave the data" in plan.out, NOT_COPIED in plan.err) == (True, True)
    assert "Warning: Data left behind: db.grp[0]" in ran.err
