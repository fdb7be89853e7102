"""Tests how the agent reports an allocation's checks after its first verdict on health."""

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from tests.agents.assigned import SECOND, assigned
from tests.agents.test_checks import PORTS, UPDATE, allocation, service
from tests.agents.test_service_health import PROVIDERS, site
from tests.agents.virtual import task, virtual

__all__ = ["site"]

SOON = UPDATE | {"MinHealthyTime": 4 * SECOND, "HealthyDeadline": 8 * SECOND}


def told(node):
    status = node.stored.deployment_status
    return status.healthy, status.checks


@PROVIDERS
@virtual
async def test_failed_checks_are_reported_as_recovering_until_the_healthy_time_has_passed(
    node, site, provider
):
    site.start(node, allocation(service(provider=provider), update=SOON))
    seen = []

    for second, code in (8, 200), (10, 500), (14, 200), (16, 200), (18, 500):
        await site.until(second, code)
        seen.append(told(node))

    checks = [UNSET, "failing", "recovering", "passing", "failing"]
    assert seen == [(True, one) for one in checks]
    assert site.verdict == (True, 5)


@virtual
async def test_checks_are_still_reported_after_a_missed_healthy_deadline(node, site):
    site.start(node, allocation(of_task=[service()], update=SOON))
    seen = []

    for second, code in (10, 500), (14, 200), (16, 200), (18, 500):
        await site.until(second, code)
        seen.append(told(node))

    assert seen == [(False, one) for one in (UNSET, "recovering", "passing", "failing")]


@pytest.mark.parametrize("sleep_s", [31, 8 * 3600])
@pytest.mark.parametrize(("code", "is_healthy"), [(200, True), (500, False)])
@virtual
async def test_the_healthy_deadline_begins_anew_after_a_sleep(
    node, site, monkeypatch, sleep_s, code, is_healthy
):
    site.start(node, allocation(service()))
    await site.until(35, 500)

    clock, awake_s = node.machine.clock, node.machine.clock.monotonic_s
    monkeypatch.setattr(clock, "monotonic_s", lambda: awake_s() + sleep_s)
    await site.until(70, 500)
    assert site.verdict is None

    await site.until(106, code)
    assert told(node) == (is_healthy, UNSET)


@virtual
async def test_passing_checks_are_not_reported_while_a_task_has_not_started(node, site):
    site.start(node, allocation(service(), other="start_s=60", update=SOON))
    await site.until(16, 200)
    assert told(node) == (False, UNSET)


@pytest.mark.sweep
@pytest.mark.parametrize(
    "assignment",
    [
        allocation(service(), update=SOON | {"HealthCheck": "task_states"}),
        allocation(service(OnUpdate="ignore"), update=SOON),
        allocation(update=SOON),
    ],
)
@virtual
async def test_an_allocation_stays_healthy_if_no_check_counts_for_its_health(
    node, site, assignment
):
    site.start(node, assignment)
    await site.until(6, 200)
    await node.work.restart("other")
    await site.until(10, 500)
    assert told(node) == (True, UNSET)


@virtual
async def test_an_update_that_removes_the_checks_ends_their_failure(node, site):
    site.start(node, allocation(service(), update=SOON))
    await site.until(6, 200)
    await site.until(8, 500)
    node.update_in_place(task("stop_code=0"), task("", "other"), Update=SOON)
    await node.at(9)
    assert told(node) == (True, UNSET)


@pytest.mark.parametrize(("code", "checks"), [(200, UNSET), (500, "failing")])
@virtual
async def test_an_agent_restart_keeps_the_reported_check_state(
    node, site, code, checks
):
    site.start(node, allocation(service(), update=SOON))
    await site.until(6, 200)
    await site.until(8, code)
    node.start()
    for second in (8.7, 11):
        await node.at(second)
        assert told(node) == (True, checks)


@virtual
async def test_the_check_state_is_reported_again_if_the_servers_have_lost_it(
    node, site
):
    site.start(node, allocation(service(), update=SOON))
    await site.until(6, 200)
    await site.until(8, 500)
    node.update(deployment_status=replace(node.stored.deployment_status, checks=UNSET))
    await node.at(10)
    assert told(node) == (True, "failing")


# A group's check that names no task


def two_tasks(provider, **check):
    """One task ends after 10 s, and starts again 2 s later. The check runs every 8 s."""
    group = {
        "Services": [service(provider=provider, Interval=8 * SECOND, **check)],
        "Tasks": [task(), task("run_s=10", "other")],
        "RestartPolicy": {"Attempts": 9, "Interval": 600 * SECOND, "Delay": 2 * SECOND},
    }
    return assigned(group=group, AllocatedResources=PORTS)


@PROVIDERS
@virtual
async def test_a_service_instance_whose_check_passes_stays_passing_after_a_task_has_ended(
    node, site, provider
):
    site.start(node, two_tasks(provider))
    await site.until(25, 200)
    assert site.told == ["pending", "passing"]


@pytest.mark.parametrize(
    ("provider", "check"), [("nomad", {}), ("consul", {"CheckRestart": {"Limit": 9}})]
)
@virtual
async def test_a_check_runs_when_a_task_ends_and_soon_after_its_start(
    node, site, provider, check
):
    site.start(node, two_tasks(provider, **check))
    await site.until(9.8, 200)
    await site.until(11, 500)
    await site.until(16, 200)
    assert site.writes[2:] == [(10, "critical"), (14, "passing")]
