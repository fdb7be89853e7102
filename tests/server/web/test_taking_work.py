"""Tests that the web page says of a node that it takes work only if the scheduler agrees.

`test_liveness.py` has the unreachable node, which needs a real silence.
"""

import pytest
from playwright.sync_api import expect

from cluster.workload.fleet import make_fleet, make_node, node_id
from nodestate.model.text import NANOSECONDS
from tests.server.web.driving import (
    assert_accessible,
    click,
    condition,
    enter,
    job,
    main,
    now_ms,
    rows,
    visit,
)
from tests.waiting import until

pytestmark = [pytest.mark.release, pytest.mark.usefixtures("browser")]

TAKES = "Takes new work"
BROKEN_DRIVER = {"exec": {"Detected": True, "Healthy": False}}
ODD = node_id(1)


def unhealthy(name):
    return lambda nodes: nodes.set_condition(ODD, name, healthy=False)


def leave(nodes):
    """Change nothing after the registration."""


CASES = {
    "well": ({}, leave, TAKES),
    "another condition": ({}, unhealthy("disk-space"), TAKES),
    "read-only": ({}, unhealthy("read-only"), "Avoided. Its disk is read-only"),
    "initializing": ({"Status": "initializing"}, leave, "is not ready yet"),
    "down": ({"Status": "down"}, leave, "sends no heartbeats"),
    "closed": ({}, lambda nodes: nodes.set_eligibility(ODD, "ineligible"), "Closed"),
    "no driver": (
        {"Drivers": {}, "Attributes": {"kernel.name": "linux"}},
        leave,
        "no healthy driver",
    ),
    "broken driver": (
        {"Drivers": BROKEN_DRIVER, "Attributes": {"driver.exec": "1"}},
        leave,
        "no healthy driver",
    ),
    "driver by attribute": (
        {"Drivers": {}, "Attributes": {"driver.exec": "1"}},
        leave,
        TAKES,
    ),
}


@pytest.mark.parametrize(("fields", "change", "said"), CASES.values(), ids=CASES)
def test_the_node_panel_says_takes_work_only_if_the_scheduler_places_work_there(
    server, page, fields, change, said
):
    client = server.client
    client.agents.register_batch([make_node(0), make_node(1) | fields])
    change(client.nodes)
    client.jobs.register(job() | {"Type": "system"})
    until(lambda: client.nodes.allocations(node_id(0)))

    page.goto(f"{server.url}/ui/clients/{ODD}")

    expect(condition(page)).to_contain_text(said)
    assert bool(client.nodes.allocations(ODD)) == (said == TAKES)


def test_an_avoided_node_is_not_counted_as_ready_now_or_in_the_past(server, page):
    nodes = server.client.nodes
    server.client.agents.register_batch(make_fleet(range(3)))
    page.goto(f"{server.url}/ui/clients")
    expect(main(page)).to_contain_text("All 3 nodes are ready")

    unhealthy("read-only")(nodes)
    during = now_ms()

    expect(page.locator(".card.avoided")).to_contain_text("unhealthy: read-only")
    expect(page.get_by_role("button", name="2 ready")).to_be_visible()
    assert_accessible(page)
    click(page, "button", "1 avoided")
    expect(page.locator(".card:not([inert])")).to_have_count(1)

    nodes.clear_condition(ODD, "read-only")
    expect(main(page)).to_contain_text("All 3 nodes are ready")
    visit(page, f"/ui/clients?as=list&state=avoided&at={during}")
    expect(main(page)).to_contain_text("1 avoided, 2 ready")
    expect(rows(page)).to_have_count(1)


def test_making_an_unhealthy_node_eligible_does_not_claim_that_it_takes_work(
    server, page
):
    server.client.agents.register(make_node(1))
    unhealthy("read-only")(server.client.nodes)
    server.client.nodes.set_eligibility(ODD, "ineligible")
    page.goto(f"{server.url}/ui/clients/{ODD}")

    click(page, "button", "Open…")
    enter(page, "done")

    expect(condition(page)).to_contain_text("new work avoids it")
    expect(page.locator("body")).to_contain_text("is eligible.")
    expect(page.locator("body")).not_to_contain_text("takes work")


def test_opening_several_nodes_promises_no_work(server, page):
    server.client.agents.register_batch(make_fleet(range(2)))
    unhealthy("read-only")(server.client.nodes)
    for number in range(2):
        server.client.nodes.set_eligibility(node_id(number), "ineligible")
    page.goto(f"{server.url}/ui/clients?as=list")

    click(page, "checkbox", "Select all 2")
    click(page, "button", "Open 2…")

    expect(main(page)).to_contain_text("Marks them eligible.")


def test_the_page_calls_work_on_a_silent_node_neither_starting_nor_healthy(
    server, page
):
    server.run_agents(1, speed=100)
    waits = {"LostAfter": 3600 * NANOSECONDS, "Replace": False}
    server.client.jobs.register(job(count=2, Disconnect=waits))
    page.goto(f"{server.url}/ui/jobs/web@default")
    expect(rows(page).filter(has_text="running, healthy")).to_have_count(2)

    with server.silence('Status == "ready"'):
        expect(main(page)).to_contain_text("2 unknown.")
        expect(rows(page).filter(has_text="unknown")).to_have_count(2)
        expect(rows(page).filter(has_text="healthy")).to_have_count(0)

        click(page, "link", "Jobs")
        expect(main(page).get_by_role("link", name="2 unknown")).to_be_visible()
        expect(main(page)).not_to_contain_text("starting")


def test_a_job_that_finds_only_external_nodes_is_told_that_they_take_no_work(
    server, page
):
    server.client.nodes.register_external({"Name": "printer"})
    server.client.jobs.register(job())

    page.goto(f"{server.url}/ui/jobs/web@default")

    expect(main(page)).to_contain_text("external nodes take no work")
