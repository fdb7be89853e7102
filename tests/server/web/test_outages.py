"""Tests the web page's timelines of outages, and how its history shows entries with many nodes."""

import re
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta

import pytest
from playwright.sync_api import expect

from nodestate.testing import running_cluster
from tests.server.web.driving import (
    MARKUP,
    PHONE,
    assert_shown_well,
    click,
    condition,
    details,
    lines,
    main,
    now_ms,
    visit,
)

pytestmark = [pytest.mark.release, pytest.mark.usefixtures("browser")]

OUTAGES = re.compile("/v1/nodes/outages")


def machines(**meta):
    return [
        {
            "Name": f"db{number}",
            "Meta": {"rack": f"r{number // 10}"}
            | {key: f"{prefix}{number}" for key, prefix in meta.items()},
        }
        for number in range(30)
    ]


def month_with_outages(node_id, count):
    """Return an answer with an outage of 20 s in every five minutes, up to a day ago."""
    now = datetime.now(UTC)
    starts = [now - timedelta(days=1, minutes=5 * one) for one in range(count)]
    outages = [
        {
            "NodeID": node_id,
            "Name": "flapping",
            "Status": "down",
            "From": start.isoformat(),
            "To": (start + timedelta(seconds=20)).isoformat(),
        }
        for start in reversed(starts)
    ]
    return {
        "Outages": outages,
        "Until": now.isoformat(),
        "TravelBegins": {"Time": (now - timedelta(days=24)).isoformat()},
        "Joined": {node_id: (now - timedelta(days=21)).isoformat()},
    }


def test_a_rack_outage_shows_in_the_timeline_the_node_view_and_the_history(
    server, own_page
):
    page, nodes = own_page, server.client.nodes
    nodes.register_external_batch(machines())
    nodes.register_external_batch(machines(serial="SN-"))
    ids = {one.name: one.id for one in nodes.list()}
    nodes.set_eligibility(ids["db0"], "ineligible", reason=MARKUP)
    rack = [f"db{number}" for number in range(20, 30)]
    nodes.heartbeat_external(down=["db0", "db1", *rack])
    during = now_ms()
    nodes.heartbeat_external(ready=["db0", *rack])
    nodes.purge(ids["db1"])
    asked = []
    page.on("request", lambda request: asked.append(request.url))
    page.route(OUTAGES, lambda route: route.fulfill(status=429), times=1)
    page.clock.install()

    page.goto(f"{server.url}/ui/clients?as=outages&by=rack")
    groups = page.locator("button.outage-row")
    expect(groups).to_have_text(
        ["r210 of 10 at once", "r01 of 9 at once", "purged nodes1 of 1 at once"]
    )
    expect(page.locator(".news").filter(has_text="Meta.serial")).to_have_count(1)
    groups.first.click()
    expect(page.locator("a.outage-row")).to_have_count(2)
    page.locator("a.outage-row").last.click()
    own = details(page).locator(".node-outages")
    expect(own).to_contain_text("then purged")
    page.locator("a.outage-row").first.click()
    expect(own).to_contain_text("all of it for maintenance. Nothing is known before")
    assert_shown_well(page, f"Maintenance: {MARKUP}")

    # A node's strip is read again only when that node changes its status, or ends maintenance.
    asked.clear()
    server.set_meta("db0", {"owner": "Ada"})
    nodes.heartbeat_external(down=["db10"])
    expect(main(page)).to_contain_text("1 of 29 nodes is down")
    expect(groups).to_have_count(4)
    nodes.heartbeat_external(down=["db0"])
    expect(own).to_contain_text("in 2 outages")
    assert sum(f"node_id={ids['db0']}" in url for url in asked) == 1
    nodes.set_eligibility(ids["db0"], "eligible")
    expect(own).to_contain_text("then still down")

    # The past knows no later outage, and has the purged node in its rack.
    visit(page, f"/ui/clients/{ids['db0']}?as=outages&by=rack&at={during}")
    expect(groups).to_have_text(["r210 of 10 at once", "r02 of 10 at once"])
    expect(own.locator(".item p")).to_have_text([re.compile("^since")])

    check_a_month_on_a_dark_phone(page, ids["db5"])
    check_an_entry_of_4000_nodes(page)


def test_down_since_shows_the_outage_start_or_nothing_if_it_is_unknown(
    server, own_page
):
    page, nodes = own_page, server.client.nodes
    nodes.register_external_batch(machines()[:1])
    nodes.heartbeat_external(down=["db0"])
    (node,) = nodes.list()

    def backdate(route):
        response = route.fetch()
        early = '"Timestamp":"2020-06-15T12:00:00Z"'
        body = re.sub('"Timestamp":"[^"]*"', early, response.text())
        route.fulfill(response=response, body=body)

    page.route(re.compile(f"fields=Events|/v1/node/{node.id}"), backdate)
    page.route(OUTAGES, lambda route: route.fulfill(status=501))

    page.goto(f"{server.url}/ui/clients")
    concern = page.get_by_role("link", name="db0 is down")
    expect(concern).to_contain_text(re.compile("since 1. Jun"))
    concern.click()
    expect(condition(page)).to_have_text(
        re.compile(r"Down since 1. Jun .*\. It was reported down\.")
    )

    for eligibility in ["ineligible", "eligible"] * 5:  # a node keeps ten events
        nodes.set_eligibility(node.id, eligibility)
    expect(condition(page)).to_have_text("Down.")
    page.goto(f"{server.url}/ui/clients")
    expect(concern).to_have_text("db0 is down")
    page.unroute_all(behavior="wait")


def test_the_outage_timeline_distinguishes_ttl_expiry_maintenance_and_downtime(
    server, own_page
):
    page, nodes = own_page, server.client.nodes
    nodes.register_external_batch(machines())
    ids = {one.name: one.id for one in nodes.list()}
    now = datetime.now(UTC)

    def outage(name, cause, **days_ago):
        return {
            "NodeID": ids[name],
            "Status": "down",
            "External": True,
            "Cause": cause,
            "Maintenance": "MaintenanceTo" in days_ago,
        } | {key: (now - timedelta(days)).isoformat() for key, days in days_ago.items()}

    outages = [outage(name, "ttl", From=20, To=17) for name in ids]
    outages.append(outage("db25", "reported", From=9, MaintenanceTo=5))

    def answer(route):
        own = [one for one in outages if one["NodeID"] in route.request.url]
        route.fulfill(json=month_with_outages("", 0) | {"Outages": own or outages})

    page.route(OUTAGES, answer)

    page.goto(f"{server.url}/ui/clients/{ids['db25']}?as=outages&by=rack&range=month")

    assert_shown_well(
        page, "4 days of it for maintenance, 3 days of it after a lapsed TTL"
    )
    expect(page.locator("button.outage-row strong")).to_have_text(["r2", "r0", "r1"])
    own = details(page).locator(".node-outages")
    expect(own.locator(".item")).to_contain_text(["then still down", "within its TTL"])
    strip = own.locator(".strip").bounding_box()
    on_top = "([x, y]) => document.elementFromPoint(x, y).className"
    for days, kind in {18: "lapsed", 6: "maintenance", 4: "down"}.items():
        x = strip["x"] + strip["width"] * (1 - days / 30)
        assert page.evaluate(on_top, [x, strip["y"] + 5]) == kind


def test_a_day_a_week_and_a_month_each_show_the_outages_that_the_server_has_recorded(
    own_page,
):
    page = own_page
    with running_cluster() as cluster:
        nodes = cluster.client.nodes
        nodes.register_external_batch(machines()[:3])

        def fail(name):
            nodes.heartbeat_external(down=[name])
            nodes.heartbeat_external(ready=[name])

        fail("db0")
        # The skews add up. After a step back, the week would begin after the outage of db1.
        with ExitStack() as skews:
            for name, days in ("db1", 10), ("db2", 4):
                skews.enter_context(cluster.skew_clock(seconds=timedelta(days)))
                fail(name)
            page.clock.set_system_time(datetime.now(UTC) + timedelta(days=14))
            page.goto(f"{cluster.url}/ui/clients?as=outages")

            for name, told in {
                "day": "1 outage of 1 node",
                "week": "2 outages of 2 nodes",
                "month": "3 outages of 3 nodes",
            }.items():
                page.get_by_label("Range").select_option(name)
                expect(page.locator(".fleet-outages")).to_contain_text(told)

            page.get_by_role("link", name="db0").first.click()
            own = details(page).locator(".node-outages")
            expect(own).to_contain_text("in 1 outage")
            own.get_by_label("Range").select_option("week")
            expect(own).to_contain_text("No outage is recorded")
            page.goto("about:blank")


def test_the_history_from_a_minute_to_the_same_minute_has_its_changes(server, page):
    server.add_node(Name="web1")
    page.goto(f"{server.url}/ui/history?kind=node")
    (entry,) = page.request.get(f"{server.url}/v1/history?name=web1&per_page=1").json()[
        "Entries"
    ]
    minute = datetime.fromisoformat(entry["Time"]).astimezone()

    for label in ("From", "To"):
        page.get_by_label(label, exact=True).fill(f"{minute:%Y-%m-%dT%H:%M}")

    expect(page).to_have_url(re.compile(r"until=\d+9999"))
    expect(lines(page).first).to_contain_text("web1")


def test_a_node_that_keeps_going_down_still_says_who_closed_it(server, page):
    nodes, node = server.client.nodes, server.add_node(Name="web1", External=True)
    nodes.set_eligibility(node.id, "ineligible", reason="bad DIMM")
    for _ in range(20):
        nodes.heartbeat_external(down=["web1"])
        nodes.heartbeat_external(ready=["web1"])

    page.goto(f"{server.url}/ui/clients/{node.id}")

    expect(condition(page)).to_contain_text("until somebody opens it: bad DIMM")


def test_the_link_to_the_nodes_that_are_down_drops_the_filters(server, page):
    nodes = server.client.nodes
    nodes.register_external_batch(machines()[:12])
    nodes.heartbeat_external(down=["db10", "db11"])
    page.goto(f"{server.url}/ui/clients?as=list&rack=r0&q=db0")

    click(page, "link", "2 nodes are down")

    expect(page.locator("tbody .row-link")).to_have_text(["db10", "db11"])


def check_a_month_on_a_dark_phone(page, node_id):
    own = details(page).locator(".node-outages")
    answer = month_with_outages(node_id, 1)
    page.route(OUTAGES, lambda route: route.fulfill(json=answer))
    page.set_viewport_size(PHONE)
    page.emulate_media(color_scheme="dark")
    visit(page, f"/ui/clients/{node_id}")
    own.get_by_label("Range").select_option("month")
    expect(own.locator(".strip .absent")).to_be_visible()
    assert_shown_well(page, "Down for 20 s in 1 outage.")
    whole = own.locator(".strip").bounding_box()["width"]
    for kind, days in {"unrecorded": 6, "absent": 3, "up": 21}.items():
        width = own.locator(f".strip .{kind}").bounding_box()["width"]
        assert width == pytest.approx(whole * days / 30, abs=1)
    assert own.locator(".strip .down").bounding_box()["width"] >= 3

    answer = month_with_outages(node_id, 5000)
    visit(page, "/ui/clients?as=outages&range=month")
    assert_shown_well(page, "5,000 outages of 1 node")
    expect(page.locator(".strip .down")).to_have_count(2)


def check_an_entry_of_4000_nodes(page):
    def enlarge(route):
        if "after_index" in route.request.url:
            return
        found = route.fetch().json()
        entry = next(one for one in found["Entries"] if one["Counts"] == {"node": 30})
        entry["Changes"] = [
            entry["Changes"][number % 30] | {"ID": str(number)}
            for number in range(4000)
        ]
        entry["Counts"] = {"node": 4000}
        headers = {"X-Nomad-NextToken": str(entry["Index"])}
        route.fulfill(json=found | {"Entries": [entry]}, headers=headers)

    page.route(re.compile("/v1/history"), enlarge)
    click(page, "link", "History")
    expect(lines(page)).to_have_count(1)
    expect(lines(page)).to_contain_text("3,999 more changed metadata (and perhaps more")
