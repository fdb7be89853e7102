"""Tests the web page as its users drive it, with a real browser and real servers."""

import re
import time
from base64 import b64decode
from contextlib import AsyncExitStack
from datetime import UTC, datetime
from functools import partial

import msgspec
import pytest
from msgspec.structs import replace
from playwright.sync_api import expect

from cluster.checkers.verdicts import Wrong, held, violated
from cluster.commands.report import to_page
from cluster.imagined import Drawn, draw_history
from cluster.workload.fleet import make_fleet, node_id, secret_id
from nodestate.client import SyncClient
from nodestate.storage.applied import APPLIED_FILE
from nodestate.testing import running_cluster
from nodestate.testing.testbed import SETTINGS
from tests.build import instance_body
from tests.server.rpc.scripted import scripted_agent
from tests.server.web.conftest import DESKTOP
from tests.server.web.driving import (
    EMPTY_PAGE,
    MARKUP,
    PHONE,
    assert_accessible,
    assert_shown_well,
    click,
    client_tokens,
    condition,
    details,
    enter,
    headline,
    job,
    lines,
    main,
    miss_changes_of_variables,
    now_ms,
    rows,
    sign_in,
    visit,
)
from tests.waiting import until

pytestmark = [pytest.mark.release, pytest.mark.usefixtures("browser")]

LISTS_VARIABLES = """namespace "default" {
  variables { path "a/*" { capabilities = ["list"] } }
}"""
SERVED = {
    "Networks": [{"DynamicPorts": [{"Label": "http"}]}],
    "Services": [
        {"Name": "shop", "Provider": "nomad", "PortLabel": "http", "Tags": [MARKUP]}
    ],
}


# The fleet


def test_a_node_is_seen_from_joining_to_being_purged(server, page):
    page.goto(server.url)
    command = page.get_by_text(f"nodestate node agent -address {server.url}")
    expect(command).to_contain_text(" -data-dir ")  # the agent does not start without
    register = "nodestate node register -external -file machines.csv"
    expect(main(page)).to_contain_text(f"{register} -address {server.url}")
    expect(page.get_by_role("link", name="Open to anyone")).to_be_visible()

    node = server.add_node(Name="web1")
    expect(headline(page)).to_have_text("The one node is ready")
    server.set_status(node.id, "down")
    before_purge = now_ms()
    click(page, "link", "web1 is down")
    click(page, "button", "Purge…")
    expect(details(page)).to_contain_text("No allocation is left on it")
    enter(page, "scrapped")

    expect(command).to_be_visible()
    visit(page, f"/ui/clients/{node.id}?at={before_purge}")
    expect(headline(page)).to_have_text(re.compile(r"At .*: 1 down"))
    expect(details(page).get_by_role("heading", name="web1")).to_be_visible()
    expect(condition(page)).to_contain_text("Down since")
    click(page, "link", "History")
    expect(lines(page).first).to_contain_text("web1 purgedscrapped")


def test_a_node_is_found_closed_and_opened_with_the_keyboard_alone(server, page):
    server.client.agents.register_batch(make_fleet(range(30)))
    page.goto(server.url)
    expect(headline(page)).to_have_text("All 30 nodes are ready")

    page.keyboard.press("/")
    enter(page, "worker-00007")
    page.keyboard.press("c")
    enter(page, "disk swap")
    expect(condition(page)).to_contain_text("until somebody opens it: disk swap.")
    closed = server.client.nodes.read(node_id(7))
    assert closed.scheduling_eligibility == "ineligible"
    assert closed.events[-1].details["reason"] == "disk swap"

    # With this filter, the arrow keys pass over all other tiles.
    page.keyboard.press("Escape")
    page.get_by_role("button", name="1 ineligible").press("Enter")
    page.get_by_role("application").press("ArrowRight")
    page.keyboard.press("Enter")
    expect(details(page)).to_contain_text("worker-00007")
    page.keyboard.press("o")
    enter(page, "disk is back")
    expect(headline(page)).to_have_text("All 30 nodes are ready")
    expect(details(page).locator("form")).to_be_hidden()
    page.keyboard.press("Escape")
    expect(page.get_by_role("application")).to_be_focused()


def test_the_node_map_fits_the_viewport_and_keeps_its_filters_in_the_url(server, page):
    for first in (0, 400, 800):  # more than one page of the list
        server.client.agents.register_batch(make_fleet(range(first, first + 400)))
    server.client.nodes.set_eligibility(node_id(47), "ineligible")
    page.goto(server.url)
    expect(headline(page)).to_have_text("1,199 of 1,200 nodes are ready, 1 ineligible")

    for grouping in ("pool", "class", "rack"):
        click(page, "button", grouping)
        expect(page.get_by_role("application")).to_be_in_viewport(ratio=1)
    click(page, "link", "r07")
    click(page, "button", "1 ineligible")
    click(page, "button", "list")
    page.reload()

    expect(page.get_by_role("button", name="29 ready")).to_be_visible()
    expect(rows(page)).to_have_text([re.compile("worker-00047")])
    assert "state=ineligible" in page.url


def test_several_nodes_are_sorted_selected_and_drained_together(server, page):
    def states():
        nodes = [server.client.nodes.read(node_id(number)) for number in range(4)]
        return [(one.scheduling_eligibility, bool(one.last_drain)) for one in nodes]

    server.client.agents.register_batch(make_fleet([3]))
    server.client.jobs.register(job(count=2))
    until(lambda: server.client.nodes.allocations(node_id(3)))
    server.client.agents.register_batch(make_fleet(range(3)))
    page.goto(f"{server.url}/ui/clients?as=list&state=ready")
    click(page, "button", "Allocations")
    click(page, "button", "Allocations")
    expect(rows(page).first).to_contain_text("worker-00003")

    # A failure is named, and a second try does only what is left.
    page.route(
        f"**/{node_id(1)}/drain?cas=*", lambda route: route.fulfill(status=400), times=1
    )
    click(page, "checkbox", "Select all 4")
    click(page, "checkbox", "Select worker-00002")
    page.keyboard.press("d")
    expect(main(page)).to_contain_text("2 allocations must leave.Other nodes have room")
    enter(page, "new rack")
    problem = main(page).get_by_role("alert")
    expect(problem).to_contain_text(
        re.compile(r"drain: worker-00000\S+, worker-00003\S+ worker-00001")
    )
    click(page, "button", "Drain 3 nodes")
    expect(page.get_by_role("status")).to_have_text("3 nodes began to drain.")
    drained, left_alone = ("ineligible", True), ("eligible", False)
    assert states() == [drained, drained, left_alone, drained]

    click(page, "button", "1 ready")
    click(page, "checkbox", "Select all 4")
    click(page, "button", "Open 3…")
    expect(page.get_by_role("button", name="Open 3 nodes")).to_be_enabled()
    enter(page, "done")
    expect(headline(page)).to_have_text("All 4 nodes are ready")


def test_the_drain_form_warns_of_a_possible_gap_for_a_service_without_checks(
    server, page
):
    agents = server.run_agents(1, speed=100)
    wanted = job()
    wanted["TaskGroups"][0]["Services"] = [{"Name": "http", "Provider": "nomad"}]
    server.client.jobs.register(wanted)
    until(lambda: [x for x in server.client.allocations.list() if x.deployment_status])
    server.client.agents.register_batch(make_fleet([7]))
    page.goto(f"{server.url}/ui/clients/{agents.node_ids[0]}")

    click(page, "button", "Drain…")
    click(page, "checkbox", "Start replacements first")

    expect(details(page)).to_contain_text("gap possibleTo avoid failed requests: give")


def test_a_start_first_drain_previews_outages_and_shows_old_and_new_allocations(
    server, page
):
    agents = server.run_agents(1, speed=100)
    server.client.jobs.register(job())
    (old,) = until(
        lambda: [x for x in server.client.allocations.list() if x.deployment_status]
    )
    server.client.agents.register_batch(make_fleet([7]))
    page.goto(f"{server.url}/ui/clients/{agents.node_ids[0]}")

    click(page, "button", "Drain…")
    expect(details(page)).to_contain_text("outageTo avoid it: start replacements first")
    click(page, "checkbox", "Start replacements first")
    expect(details(page)).to_contain_text("no gap")
    page.get_by_label("Reason").fill("new kernel")
    page.keyboard.press("Enter")

    expect(details(page)).to_contain_text(f"{old.id[:8]} keeps running")
    expect(details(page)).to_contain_text(".example.net has not started")
    click(page, "link", "Jobs")
    expect(main(page)).to_contain_text("1 of 1 run")

    (copy,) = (one for one in server.client.allocations.list() if one.id != old.id)
    running = [{"ID": copy.id, "ClientStatus": "running"}]
    server.client.agents.report(node_id(7), secret_id(7), running)
    page.reload()
    expect(main(page)).to_contain_text("1 moving")
    expect(main(page)).to_contain_text("1 of 1 run")


def test_after_a_restored_snapshot_the_fleet_is_read_again(server, page):
    server.add_node()
    page.goto(server.url)
    expect(headline(page)).to_have_text("The one node is ready")

    server.rewind()

    expect(headline(page)).to_contain_text("No machine has joined yet")


# History


def test_a_records_history_tells_of_a_restore(server, page, tmp_path):
    # An id that no other test uses: the server's history outlasts the rewinds between tests.
    node, saved = server.add_node(ID=node_id(987_654)), tmp_path / "saved.snap"
    with saved.open("wb") as file:
        server.client.operator.save_snapshot(file.write)
    server.client.nodes.set_eligibility(node.id, "ineligible", reason="kernel")
    page.goto(f"{server.url}/ui/clients/{node.id}")
    expect(page.locator("body")).to_contain_text("kernel")
    notice = page.get_by_text("which may have changed this record")
    expect(notice).to_have_count(0)

    server.client.operator.restore_snapshot(saved)

    expect(notice).to_be_visible()
    page.get_by_role("link", name="All changes").click()
    expect(main(page)).to_contain_text("Who changed what")
    expect(notice).to_be_visible()


def test_history_is_searched_paged_and_followed(server, page):
    nodes = server.client.nodes
    since = now_ms()
    server.client.agents.register_batch(make_fleet(range(30)))
    for number in range(3):
        nodes.set_eligibility(node_id(number), "ineligible", reason="kernel")
    between = now_ms()
    for number in range(210):  # more than a page of the API, and no two are one line
        eligibility = "eligible" if number % 2 else "ineligible"
        nodes.set_eligibility(node_id(9), eligibility, reason=f"flap {number}")

    page.goto(f"{server.url}/ui/history?since={since}")
    expect(lines(page).first).to_contain_text("openedflap 209")
    expect(main(page)).to_contain_text("This server knows the changes since")
    click(page, "link", "Older")
    expect(lines(page).last).to_contain_text("29 more joined")
    expect(lines(page)).to_have_count(12)

    page.get_by_role("searchbox").fill("KERNEL")
    expect(lines(page)).to_have_text([re.compile("worker-00000.* and 2 more closed")])
    nodes.set_eligibility(node_id(0), "eligible", reason="kernel is new")
    expect(lines(page)).to_contain_text(["openedkernel is new", "2 more closed"])
    lines(page).first.press("Enter")
    expect(page.locator("del, ins")).to_have_text(["ineligible", "eligible"])

    # The server does not know this word.
    page.get_by_role("searchbox").fill("joined")
    expect(lines(page)).to_have_text([re.compile("29 more joined")])
    visit(page, f"/ui/history?since={since}&until={between}")
    expect(lines(page)).to_have_count(2)
    page.get_by_label("Kind").select_option("jobs")
    expect(main(page)).to_contain_text("Nothing matches.")
    assert "kind=job" in page.url

    def damage(route):
        if "after_index" in route.request.url:
            return  # unanswered: the true answer would take the notice away again
        gaps = [{"FirstIndex": 5, "LastIndex": 8}]
        route.fulfill(
            json=route.fetch().json() | {"Gaps": gaps, "Problem": "disk full"}
        )

    page.route(lambda url: "kind=node&" in url, damage)
    page.get_by_label("Kind").select_option("nodes")
    expect(main(page)).to_contain_text("Disk full.This server lacks the entries 5 to 8")


def test_the_history_shows_the_entries_of_a_gap_once_the_server_has_them(server, page):
    since = now_ms()
    node = server.add_node()
    server.client.nodes.set_eligibility(node.id, "ineligible", reason="copied later")

    def lack_newest(route):
        answer = route.fetch()
        known = answer.json()
        lost = known["Entries"].pop(0)["Index"]
        gaps = [{"FirstIndex": lost, "LastIndex": lost}]
        route.fulfill(response=answer, json=known | {"Gaps": gaps})

    def is_first_read(url):
        return "since=" in url and "/v1/history" in url and "after_index" not in url

    page.route(is_first_read, lack_newest)
    page.goto(f"{server.url}/ui/history?since={since}")
    expect(main(page)).to_contain_text("This server lacks the entries")
    page.unroute(is_first_read)
    server.client.nodes.set_eligibility(node.id, "eligible", reason="newer")

    expect(lines(page)).to_contain_text(["newer", "copied later"])
    expect(main(page)).not_to_contain_text("This server lacks the entries")


def test_the_change_feed_merges_only_related_changes_into_one_line(server, page):
    def entry(second, kind, name, field, before, after, reason=""):
        fields = [{"Name": field, "Before": before, "After": after}]
        change = {"Kind": kind, "ID": name, "Name": name, "Fields": fields}
        return {
            "Index": second,
            "Time": datetime.fromtimestamp(second, UTC).isoformat(),
            "Actor": "anonymous",
            "Operation": "any",
            "Reason": reason,
            "Counts": {kind: 1},
            "Changes": [change | {"Action": "updated"}],
        }

    closed = "SchedulingEligibility", "eligible", "ineligible"
    opened = "SchedulingEligibility", "ineligible", "eligible"
    failed = "ClientStatus", "running", "failed"
    entries = [
        entry(1, "node", "early", *closed),
        entry(20, "node", "a", *closed),
        entry(21, "node", "a", *opened),
        entry(22, "node", "a", *closed),
        entry(23, "node", "other", *closed, reason="fan"),
        entry(24, "node", "b", *closed),
        entry(25, "allocation", "web.main[0]", *failed),
        entry(26, "allocation", "db.main[0]", *failed),
        entry(27, "allocation", "web.main[1]", *failed),
        entry(28, "job", "web", "Stop", False, True),
        entry(29, "job", "db", "Stop", False, True),
        entry(30, "setting", "clock", "Step", None, "+8h0m0s"),
        entry(90, "node", "later", *closed, reason="fan"),
    ]
    page.goto(server.url + EMPTY_PAGE)

    told = page.evaluate(
        """async (entries) => {
          const { changesOf, toLines } = await import("/ui/assets/live/sentences.js");
          return toLines(entries.reverse().flatMap(changesOf)).map(
            (line) => `${line.changes.map((one) => one.name)} ${line.verb}`);
        }""",
        entries,
    )

    assert told == [
        "later,other closed",
        "clock made a step",
        "db stopped",
        "web stopped",
        "web.main[1],web.main[0] failed",
        "db.main[0] failed",
        "b,a closed",
        "a opened",
        "a closed",
        "early closed",
    ]


def test_the_page_shows_past_states_from_before_it_was_opened(server, page):
    def expect_then(counts):
        expect(headline(page)).to_have_text(re.compile(rf"At [^,]*\d: {counts}$"))

    server.client.agents.register_batch(make_fleet(range(9)))
    all_ready = now_ms()
    server.client.agents.heartbeat(node_id(3), secret_id(3), "down")
    asked = []
    page.on("request", lambda request: asked.append(request.url))

    page.goto(f"{server.url}/ui/clients/{node_id(3)}?at={all_ready}&span=2+min")
    expect_then("9 ready")
    expect(condition(page)).to_contain_text("Ready")
    expect(details(page).get_by_role("button", name="…")).to_have_count(0)
    click(page, "button", "Show them")
    expect(details(page)).to_contain_text("0 allocations then")
    canvas, picture = page.get_by_role("application"), "canvas => canvas.toDataURL()"
    before = canvas.evaluate(picture)

    rail = page.get_by_role("slider")
    expect(page.locator(".tick.is-down")).to_be_visible()
    rail.press("ArrowRight")
    expect_then("1 down, 8 ready")
    assert canvas.evaluate(picture) != before
    rail.press("Home")
    expect_then("no nodes")
    click(page, "link", "Back to now")
    expect(headline(page)).to_have_text("1 of 9 nodes is down")
    expect(details(page).get_by_role("button", name="Purge…")).to_be_visible()

    # The last tick was read already, by its index.
    assert any("at_index=" in url for url in asked)
    asked.clear()
    page.locator(".tick").last.hover(force=True)
    expect_then("1 down, 8 ready")
    assert [url for url in asked if "/v1/nodes?" in url] == []
    assert "at=" not in page.url
    page.mouse.down()
    page.mouse.up()
    expect(page).to_have_url(re.compile(r"at=\d+"))

    headline(page).hover()
    visit(page, "/ui/clients?at=1000")
    expect(main(page).get_by_role("alert")).to_contain_text(
        "this server can go back to"
    )


# Holds


def test_a_node_with_two_holds_becomes_eligible_when_both_are_released(server, page):
    nodes, node = server.client.nodes, server.add_node(Name="web1")
    page.goto(f"{server.url}/ui/clients/{node.id}")
    click(page, "button", "Hold…")
    page.keyboard.insert_text("on@call")
    click(page, "button", "1 day")
    page.get_by_label("Drain it, too").check()
    expect(details(page)).to_contain_text("Nothing has to move")
    page.get_by_label("Reason").fill("défaut")

    # The form would replace a hold that its user has not seen.
    nodes.hold(node.id, "on@call", reason="theirs")
    expect(details(page)).to_contain_text(
        "It replaces the hold by on@call until it is released: theirs."
    )
    click(page, "checkbox", "I agree")
    click(page, "button", "Replace the hold of on@call")
    expect(condition(page)).to_have_text(
        re.compile(r"Closed by on@call until \d.*: défaut")
    )
    held = nodes.read(node.id)
    assert 23 < (held.holds[0].until.ns - time.time_ns()) / 3600e9 < 24
    assert held.last_drain

    nodes.hold(node.id, "disks", reason="nvme1")
    expect(condition(page)).to_contain_text("by disks and on@call until all of them")
    click(page, "button", "Open…")
    expect(details(page)).to_contain_text("Its holds have to be released first.")
    page.keyboard.press("Escape")
    for owner in ("on@call", "disks"):
        expect(page.locator(".hold").filter(has_text=owner)).to_be_visible()
        click(page, "button", f"Release the hold of {owner}")
        enter(page, f"{owner} réparé")
        expect(page.locator(".hold").filter(has_text=owner)).to_be_hidden()
    expect(headline(page)).to_have_text("The one node is ready")
    expect(details(page).get_by_role("listitem").first).to_have_text(
        re.compile("Released from the hold of disks, and open again.*disks réparé")
    )


def test_a_hold_drains_only_if_that_is_asked_for(server, page):
    node = server.add_node(Name="web1")
    page.goto(f"{server.url}/ui/clients/{node.id}")
    click(page, "button", "Hold…")
    page.keyboard.insert_text("disks")
    page.get_by_label("Reason").fill("nvme1")
    page.keyboard.press("Enter")

    expect(condition(page)).to_contain_text("Closed by disks")
    assert server.client.nodes.read(node.id).last_drain is None


# Conditions and rules


def test_unhealthy_nodes_are_marked_found_and_explained(server, page):
    report = server.client.nodes.set_condition
    instances = [
        {"ID": "0", "Healthy": True},
        {"ID": "1", "HealthDescription": MARKUP},
    ]
    gpus = {"Vendor": "nvidia", "Type": "gpu", "Name": "T4", "Instances": instances}
    server.client.agents.register_batch(make_fleet(range(9)))
    report(node_id(1), "fan", healthy=True)
    report(node_id(5), "soon-unknown", healthy=False, ttl=10**9)
    report(node_id(2), "Disk", healthy=False, message=MARKUP, source="cron")
    page.goto(f"{server.url}/ui/clients?q=disk")
    expect(headline(page)).to_have_text("1 node is unhealthy")
    expect(page.get_by_role("button", name="1 ready")).to_be_visible()
    report(node_id(3), "Disk", healthy=False)
    expect(page.get_by_role("button", name="2 ready")).to_be_visible()

    click(page, "button", "“disk”")
    expect(page.get_by_role("button", name="9 ready")).to_be_visible()
    canvas, picture = page.get_by_role("application"), "canvas => canvas.toDataURL()"
    before = canvas.evaluate(picture)
    report(node_id(4), "memory", healthy=False)
    expect(headline(page)).to_have_text("3 nodes are unhealthy")
    until(lambda: canvas.evaluate(picture) != before)

    server.client.agents.heartbeat(node_id(3), secret_id(3), "down")
    click(page, "link", "2 nodes are unhealthy worker-")
    click(page, "button", "list")
    marked = [re.compile("00002.*unhealthy: Disk"), re.compile("00004.*: memory")]
    expect(rows(page)).to_have_text(marked)
    click(page, "link", "worker-00002")
    conditions = page.get_by_role("region", name="Conditions")
    expect(conditions).to_contain_text(f"Diskunhealthy{MARKUP}since")
    assert_shown_well(page, "from cron")
    report(node_id(2), "Disk", healthy=True)
    expect(conditions).to_contain_text("Diskhealthy")
    expect(rows(page)).to_have_text(marked[1:])
    server.client.nodes.clear_condition(node_id(2), "Disk")
    told = ["Reported Disk cleared", "Disk healthy", "Disk unhealthy", "Joined"]
    expect(details(page).get_by_role("listitem")).to_contain_text(told)
    expect(conditions).to_be_hidden()
    visit(page, f"/ui/clients?state=unhealthy&at={now_ms()}")
    expect(page.get_by_role("link", name="Back to now")).to_be_visible()
    expect(page.get_by_role("button", name="0 unhealthy")).to_be_visible()

    node = server.add_node(NodeResources={"Devices": [gpus]})
    visit(page, f"/ui/clients/{node.id}")
    assert_shown_well(page, f"nvidia/gpu/T41 of 2 healthy1: {MARKUP}")


def suspend_a_rule(client, numbers, **more):
    for number in numbers:
        client.nodes.set_condition(
            node_id(number), "disk", healthy=False, message=MARKUP
        )
    client.node_rules.put("full", {"Condition": "disk", "Budget": {"Nodes": 1}, **more})
    until(lambda: client.node_rules.read("full").standing == "suspended")


def test_a_suspended_rule_is_resumed_and_then_lists_its_held_nodes(server, page):
    server.client.agents.register_batch(make_fleet(range(3)))
    server.client.node_rules.set_budget(percent=50)
    suspend_a_rule(server.client, (0, 1))
    page.goto(server.url)

    rules = page.get_by_role("region", name="Rules")
    expect(rules).to_contain_text("fullsuspendedHolds nodes whose disk is unhealthy")
    expect(rules.get_by_role("link")).to_have_attribute("href", "/ui/clients?rule=full")
    click(page, "link", "The node rule full is suspended")
    expect(details(page)).to_contain_text("Suspended: 2 of 3 nodes were unhealthy")
    expect(details(page)).to_contain_text("Budget1 nodeBudget of all rules50%")
    click(page, "button", "Resume…")
    with page.expect_request(re.compile(r"/resume\?.*cas=\d")):
        enter(page, "the disks are full")

    expect(details(page)).to_contain_text("2 of 3 unhealthy, 1 closed")
    expect(details(page).get_by_role("button")).to_have_count(0)
    expect(page.locator(".card").filter(has_text="unhealthy: disk")).to_have_count(2)
    assert_shown_well(page, f"waiting{MARKUP}the rule's budget of 1 is used up")
    details(page).get_by_role("link", name="worker-00000").click()
    expect(condition(page)).to_contain_text(f"rule:full until it is released: {MARKUP}")
    expect(details(page).get_by_role("listitem").first).to_contain_text("Held by rule:")
    click(page, "link", "Back")
    expect(details(page).get_by_role("heading", name="Rule full")).to_be_visible()


# Failing servers


def test_a_drain_is_previewed_and_followed_while_the_leader_dies(page):
    with running_cluster(3, settings=SETTINGS) as cluster:  # no election but ours
        (drained,) = cluster.run_agents(1, speed=100).node_ids
        cluster.client.jobs.register(job(count=3))
        leader = cluster.leader()
        page.goto(f"{leader}/ui/clients/{drained}")

        click(page, "button", "Drain…")
        expect(details(page)).to_contain_text(
            "3 allocations will leave: 1 now, 2 later"
        )
        expect(details(page)).to_contain_text("3 allocations would find no room")
        assert not cluster.client.nodes.read(drained).drain
        enter(page, "new kernel")
        expect(details(page)).to_contain_text("no other node fits")
        # The preview has these words too, so the page may not have sent the drain yet.
        until(lambda: cluster.client.nodes.read(drained).drain)

        killed = next(one for one in cluster.processes if one.files.url == leader)
        killed.kill()
        cluster.run_agents(1, speed=100)
        expect(details(page)).to_contain_text("Drained")
        expect(details(page)).to_contain_text("Nothing runs here")
        click(page, "button", "Open…")
        enter(page, "rebooted")
        expect(headline(page)).to_have_text("All 2 nodes are ready")
        click(page, "link", "Servers")
        expect(headline(page)).to_have_text(re.compile(r"server\d does not answer"))
        expect(page.get_by_text("leads, term")).to_be_visible()

        page.goto(f"{cluster.leader()}/ui/history")
        told = [
            "opened",
            f"the leader in place of {killed.files.name}",
            "began to drain",
        ]
        expect(lines(page)).to_contain_text(told)


def test_another_servers_log_is_shown_after_the_pages_own_server_has_died(page):
    with running_cluster(3) as cluster:
        first = cluster.processes[0]
        page.goto(first.files.url)
        expect(headline(page)).to_contain_text("No machine has joined yet")

        first.kill()
        click(page, "link", "Servers")

        expect(headline(page)).to_have_text(f"{first.files.name} does not answer")
        expect(page.get_by_role("log")).to_be_visible()


def test_the_overview_shows_doctors_warnings_but_not_its_notes(tmp_path, page):
    unmounted = {"backup_dir": str(tmp_path / "unmounted" / "backups")}
    with running_cluster(1, settings=unmounted) as cluster:
        cluster.add_node()
        page.goto(cluster.url)

        title = "The backups of server1 fail, and it has none"
        overview = page.get_by_label("Overview")
        expect(overview).to_contain_text(title)
        expect(overview).not_to_contain_text("no spare server")
        click(page, "link", title)
        expect(headline(page)).to_have_text(title)
        expect(page.get_by_text("The cause: [Errno 2]")).to_be_visible()
        expect(page.get_by_text("There is no spare server")).to_be_visible()


def test_a_job_that_is_set_aside_is_named(server, page):
    reason = "set aside by the leader (launcher): KeyError"

    def with_reason(route):
        found = route.fetch()
        jobs = [{**one, "StatusDescription": reason} for one in found.json()]
        route.fulfill(response=found, json=jobs)

    server.client.jobs.register(job())
    page.route(re.compile(r"/v1/jobs\?"), with_reason)
    page.goto(f"{server.url}/ui/jobs")

    expect(page.get_by_role("link", name=f"web: {reason}")).to_be_visible()


def test_a_server_that_has_not_caught_up_shows_why_instead_of_an_empty_node_list(page):
    with running_cluster(3) as cluster:
        cluster.add_node()
        first, *others = cluster.processes
        for process in cluster.processes:
            process.kill()
        (first.files.data_dir / APPLIED_FILE).unlink()
        first.start()
        with SyncClient(first.files.url) as client:
            until(client.status.peers)

        page.goto(first.files.url)
        expect(headline(page)).to_have_text("The fleet cannot be shown yet")
        expect(page.locator("main")).to_contain_text("has not caught up with a leader")
        assert_accessible(page)

        others[0].start()
        expect(headline(page)).to_have_text("The one node is ready", timeout=20_000)


def test_a_view_that_fails_to_load_offers_a_reload(server, page):
    # The page keeps trying by itself, so the module must fail until the reload.
    loads = []
    page.on("framenavigated", loads.append)
    page.route(
        "**/views/variables.js",
        lambda route: route.abort() if len(loads) < 2 else route.continue_(),
    )
    page.goto(f"{server.url}/ui/variables")
    expect(main(page)).to_contain_text("could not be loaded")

    click(page, "link", "Load the page again")

    expect(headline(page)).to_have_text("Variables")


def test_a_write_whose_answer_is_lost_is_done_once(server, page):
    node = server.add_node(Name="web1")
    server.set_status(node.id, "down")
    lost = []
    page.route(
        "**/purge?cas=*",
        lambda route: (lost.append(route.fetch()), route.abort()),
        times=1,
    )
    page.goto(f"{server.url}/ui/clients/{node.id}")

    click(page, "button", "Purge…")
    expect(details(page)).to_contain_text("No allocation is left on it")
    enter(page, "scrapped")

    # A second purge would have been refused: there is no such node.
    expect(page.get_by_role("status")).to_have_text("web1 is purged.")
    assert [answer.status for answer in lost] == [200]


def test_a_refused_retry_does_not_claim_that_nothing_was_changed(server, page):
    node = server.add_node(Name="web1")
    path = "**/eligibility?cas=*"
    # The route that is added last answers first.
    page.route(path, lambda route: route.fulfill(status=403))
    page.route(path, lambda route: (route.fetch(), route.abort()), times=1)
    page.goto(f"{server.url}/ui/clients/{node.id}")

    click(page, "button", "Close to new work…")
    enter(page, "fan")

    expect(page.get_by_role("status")).to_contain_text("web1 takes no new work")


# The page's copy of the state


def test_a_list_is_paged_past_ids_with_percent_signs(server, page):
    names = ["a", "a%7A", "b"]
    for name in names:
        server.client.jobs.register(job(name))
    page.goto(server.url)

    listed = page.evaluate("""async () => {
      const { readList } = await import("/ui/assets/live/api.js");
      return readList("/v1/jobs", { per_page: 1 }, (job) => job.ID);
    }""")

    assert listed == names


def test_the_pages_store_keeps_no_usage_or_queued_counts_of_purged_records(
    server, page
):
    page.goto(server.url + EMPTY_PAGE)

    left = page.evaluate("""async () => {
      const store = await import("/ui/assets/live/fleet.js");
      const node = { ID: "n", Name: "n", Datacenter: "dc1" };
      const allocation = { id: "a", nodeId: "n", status: "running", cpu: 5, memory: 5 };
      store.keepNode(node);
      store.keepAllocation(allocation);
      store.dropNode("n");
      store.keepNode(node);
      store.keepAllocation({ ...allocation, status: "lost" });
      store.keepEvaluation({ JobID: "purged", QueuedAllocations: { main: 0 } });
      const left = [store.fleet.nodes.get("n").used.cpu, store.fleet.unplaced.size];
      store.clearFleet();
      return left;
    }""")

    assert left == [0, 0]


def test_the_page_evicts_the_oldest_ended_allocations_and_node_changes(server, page):
    page.goto(server.url)

    kept = page.evaluate("""async () => {
      const store = await import("/ui/assets/live/fleet.js");
      const { past, noteTurns, clearPast } = await import("/ui/assets/live/past.js");
      clearPast();
      for (let n = 0; n < 5002; n++) {
        store.keepAllocation({ id: `${n}`, nodeId: "n", status: n ? "lost" : "running" });
        const Events = [{ Topic: "Node", Type: "NodeDeregistration", Payload: { Node: { ID: n } } }];
        noteTurns({ Index: n, Details: { Time: new Date(1e6 + n * 1000).toISOString() }, Events });
      }
      const has = ["0", "1", "2", "5001"].map((id) => store.fleet.allocations.has(id));
      const kept = [has, past.turns[0].index, past.recent.at(-2).id];
      store.clearFleet();
      clearPast();
      return kept;
    }""")

    assert kept == [[True, False, True, True], 2, 5000]


# Jobs


@pytest.mark.parametrize("kind", ["service", "system"])
def test_the_page_names_a_missing_driver_and_its_flag_until_a_node_has_it(
    server, page, kind
):
    advice = "the group needs docker; nodestate's agent has docker only with -docker"
    wanted = job() | {"Type": kind}
    wanted["TaskGroups"][0]["Tasks"][0]["Driver"] = "docker"
    [node] = make_fleet([0])
    server.client.agents.register_batch([node | {"Drivers": {"docker": {}}}])
    page.goto(f"{server.url}/ui/jobs")
    expect(headline(page)).to_be_visible()

    server.client.jobs.register(wanted)
    expect(page.locator(".notes")).to_contain_text(advice)
    expect(page.get_by_role("link", name="web: 1 without")).to_contain_text(advice)
    page.goto(f"{server.url}/ui/jobs/run?edit=web")
    page.get_by_role("button", name="Plan", exact=True).click()
    expect(main(page)).to_contain_text(advice)
    for path in ("web/evaluations", "web"):
        page.goto(f"{server.url}/ui/jobs/{path}")
        expect(main(page)).to_contain_text(advice)

    server.run_agents(1, speed=100)
    expect(main(page)).to_contain_text("1 allocation runs.")
    page.reload()
    expect(main(page)).to_contain_text("1 allocation runs.")


def test_a_job_says_why_it_waits_and_its_canary_is_promoted(server, page):
    server.run_agents(1, speed=100)
    update = {"Canary": 1, "MaxParallel": 2}
    server.client.jobs.register(job(count=2, cpu=2500, Update=update))
    page.goto(f"{server.url}/ui/jobs/web?namespace=default")
    expect(main(page)).to_contain_text("1 allocation has no place")
    expect(main(page)).to_contain_text("not enough cpu on 1 node")
    reasons = page.evaluate("""async () => (await import("/ui/assets/live/fleet.js"))
      .whyUnplaced({ DimensionExhausted: { cpu: 1, disk: 2 } })""")
    assert reasons == ["not enough disk on 2 nodes", "not enough cpu on 1 node"]
    server.run_agents(1, speed=100)
    expect(details(page)).to_contain_text("successful, of version 0")

    server.client.jobs.register(job(count=2, command="new", Update=update))
    expect(main(page)).to_contain_text("1 of 1 canaries healthy")
    expect(rows(page)).to_contain_text(["v1 canary", "v0 old", "v0 old"])
    for verb in ("Pause", "Resume"):
        click(page, "button", f"{verb}…")
        click(page, "button", f"{verb} the deployment")
    # A form that was opened on the paused deployment would ask for consent again.
    expect(page.get_by_role("button", name="Pause…")).to_be_visible()
    click(page, "button", "Promote…")
    enter(page, "it looks fine")
    expect(page.get_by_role("button", name="2 current")).to_be_visible()

    click(page, "button", "Stop…")
    click(page, "button", "Stop web")
    expect(main(page)).to_contain_text("Stopped. Nothing of it runs.")
    server.client.jobs.stop("web", purge=True)
    expect(headline(page)).to_have_text("No such job")
    click(page, "link", "History")
    told = ["purged", "stopped", "its canariesit looks fine", "updated to version 1"]
    expect(lines(page)).to_contain_text(told)


def test_a_job_in_an_empty_pool_is_told_where_the_nodes_are(server, page):
    server.add_node(NodePool="demo", Datacenter="fra1")
    server.client.nodes.register_external_batch([{"Name": "db1"}, {"Name": "db2"}])
    server.client.jobs.register(job())

    page.goto(f"{server.url}/ui/jobs")

    expect(main(page)).to_contain_text('node_pool "demo" has 1 ready node, in fra1')


def test_a_bad_job_version_is_inspected_failed_and_reverted_and_the_job_scaled(
    server, page
):
    source = f'job "a/web" {{\n  # {MARKUP}\n}}'
    server.client.jobs.register(job("a/web"))
    submission = {"Source": source, "Format": "hcl2"}
    sent = {"Job": job("a/web", command="broken"), "Submission": submission}
    assert page.request.put(f"{server.url}/v1/jobs", data=sent).ok

    page.goto(f"{server.url}/ui/jobs/a%2Fweb/definition")
    definition = page.get_by_role("region", name="Definition")
    expect(definition).to_have_text(source)
    click(page, "button", "JSON")
    expect(definition).to_contain_text('"command": "broken"')
    click(page, "link", "Evaluations")
    expect(rows(page).last).to_contain_text("no node is ready")
    click(page, "link", "Overview")
    click(page, "button", "Fail…")
    click(page, "button", "Fail version 1")
    expect(details(page)).to_contain_text("failed, of version 1")
    expect(details(page).get_by_role("listitem").first).to_contain_text(
        "Failed to deploy"
    )

    visit(page, "/ui/jobs/a/web@default/versions")
    expect(page.locator("del, ins")).to_have_text(["serve", "broken"])
    click(page, "button", "Revert…")
    click(page, "button", "Revert to version 0")
    expect(details(page)).to_contain_text("running, of version 2")
    server.run_agents(1, speed=100)
    expect(details(page)).to_contain_text("successful, of version 2")
    click(page, "button", "Scale…")
    page.get_by_label("Count").fill("3")
    expect(page.locator("form ins")).to_have_text("3")
    page.keyboard.press("Enter")
    expect(main(page)).to_contain_text("3 allocations run")
    (group,) = server.client.jobs.read("a/web").task_groups
    assert group.tasks[0].config == {"command": "serve"}


def test_a_job_with_50000_allocations_draws_only_one_sorted_page(server, page):
    server.client.jobs.register(job(count=0))
    page.goto(f"{server.url}/ui/jobs/web")
    expect(main(page)).to_contain_text("It has no allocations")

    page.evaluate("""async () => {
      const store = await import("/ui/assets/live/fleet.js");
      const common = { JobID: "web", Namespace: "default", TaskGroup: "main",
        ClientStatus: "running", DesiredStatus: "run", CreateIndex: 1e9, CreateTime: 0 };
      for (let n = 0; n < 50_000; n++) {
        const slot = (n * 7919 + 1) % 50_000;
        const own = { ID: `id${n}`, Name: `web.main[${slot}]`, NodeID: `node${n % 5000}` };
        store.keepAllocation(store.toAllocation({ ...common, ...own }));
      }
      (await import("/ui/assets/live/redraw.js")).redraw();
    }""")

    names = page.locator(".row-link")
    expect(names).to_have_text([f"web.main[{slot}]" for slot in range(50)])
    page.get_by_role("searchbox").fill("[49999")
    expect(names).to_have_text(["web.main[49999]"])


def test_children_are_made_and_listed_on_their_parents_page(server, page):
    periodic = {"Periodic": {"Specs": ["0 0 1 7 * 2099"]}}
    parameterized = {"ParameterizedJob": {"MetaRequired": ["page"]}}
    for name, block in ("clock", periodic), ("print", parameterized):
        server.client.jobs.register(job(name) | {"Type": "batch"} | block)

    page.goto(f"{server.url}/ui/jobs/clock")
    expect(main(page)).to_contain_text(re.compile(r"Next launch in [\d,]+ days"))
    click(page, "button", "Launch now…")
    click(page, "button", "Launch clock")
    expect(rows(page)).to_have_text([re.compile(r"periodic-\d+no place")])

    click(page, "link", "Jobs")
    click(page, "link", "print")
    click(page, "button", "Dispatch…")
    page.get_by_label("page").fill("7")
    page.get_by_label("Payload").fill("café")
    click(page, "button", "Dispatch print")
    click(page, "link", "dispatch-")
    expect(headline(page)).to_contain_text("print/dispatch-")
    child = page.request.get(
        f"{server.url}/v1/job/{headline(page).inner_text()}"
    ).json()
    assert (child["Meta"], b64decode(child["Payload"])) == (
        {"page": "7"},
        "café".encode(),
    )

    click(page, "link", "Jobs")
    expect(headline(page)).to_have_text("clock and print have work without a place")
    expect(page.locator(".rows > a")).to_contain_text(["clock", "print"])
    expect(page.locator(".rows > a")).to_have_count(2)


def test_a_failed_allocation_is_flagged_until_it_is_replaced(server, page):
    server.client.agents.register_batch(make_fleet([0]))
    server.client.jobs.register(job(ReschedulePolicy={"Delay": 3600 * 10**9}))
    page.goto(f"{server.url}/ui/jobs")
    expect(page.get_by_text("deploying, 0 of 1 healthy")).to_be_visible()
    (allocation,) = server.client.nodes.allocations(node_id(0))

    report = {"ID": allocation.id, "ClientStatus": "failed"}
    server.client.agents.report(node_id(0), secret_id(0), [report])
    expect(page.get_by_role("link", name="web: 1 failed")).to_be_visible()

    server.client.jobs.evaluate("web", force_reschedule=True)
    expect(page.get_by_text("Nothing needs care")).to_be_visible()
    page.locator(f".news[href$='{allocation.id}']", has_text="[0] failed").click()
    expect(details(page).get_by_role("listitem")).to_contain_text(["Failed", "Placed"])


def test_a_paused_scheduler_is_flagged_with_the_command_that_resumes_it(server, page):
    settings = server.client.operator.scheduler_configuration()
    paused = replace(settings, pause_eval_broker=True)
    server.client.operator.set_scheduler_configuration(paused)
    server.client.jobs.register(job())

    page.goto(f"{server.url}/ui/jobs")

    expect(page.get_by_role("alert")).to_contain_text("-pause-eval-broker=false")
    expect(page.get_by_role("link", name="The scheduler is paused")).to_be_visible()
    expect(page.get_by_text("has a place")).to_have_count(0)
    server.client.operator.set_scheduler_configuration(settings)
    expect(page.get_by_text("is paused")).to_have_count(0)


def frame(text):
    return msgspec.json.encode({"File": "alloc/logs/{app}.stdout.0", "Data": text})


def test_the_allocation_view_shows_logs_and_files_and_sends_signals_via_the_agent(
    server, rpc_address, page
):
    run, stack = server.client.run, AsyncExitStack()
    server.client.agents.register_batch(make_fleet([0]))
    server.client.jobs.register(job())
    connecting = scripted_agent(rpc_address, node_id(0), secret_id(0))
    agent = run(stack.enter_async_context(connecting))
    try:
        run(agent.call("Node.UpdateStatus", Status="ready"))
        agent.streams["FileSystem.Logs"] = [
            {"Payload": frame(b"\x1b[32mup\x1b[0m caf\xc3")}
        ]
        page.goto(f"{server.url}/ui/jobs/web@default")

        click(page, "link", "web.main[0]")
        expect(page.get_by_role("log")).to_have_text("up caf")
        stream = run(agent.open_streams.get())
        # Only frames have heartbeats, without which a proxy cuts a quiet log off.
        assert not agent.asked[0][1]["PlainText"]
        frames = b"{}" + frame(b"\xa9 ") + frame(MARKUP.encode())
        run(stream.send({"Payload": frames[:-9]}))
        expect(page.get_by_role("log")).to_have_text("up café")
        run(stream.send({"Payload": frames[-9:]}))
        expect(page.get_by_role("log")).to_have_text(f"up café {MARKUP}")

        click(page, "button", "stderr")
        expect(page.get_by_role("log")).to_have_text("up caf")
        assert [asked["LogType"] for _, asked in agent.asked] == ["stdout", "stderr"]
        assert run(stream.receive()) is None

        usage = {"CpuStats": {"TotalTicks": 41.6}, "MemoryStats": {"RSS": 3 << 20}}
        agent.replies["Allocations.Stats"] = {"Stats": {"ResourceUsage": usage}}
        (allocation,) = server.client.nodes.allocations(node_id(0))
        report = {"ID": allocation.id, "ClientStatus": "running"}
        server.client.agents.report(node_id(0), secret_id(0), [report])
        expect(details(page)).to_contain_text("42 MHzMemory3 MiB")

        agent.replies["FileSystem.Stat"] = {"Info": {"IsDir": True}}
        agent.replies["FileSystem.List"] = {"Files": [{"Name": "a?#.txt", "Size": 9}]}
        click(page, "link", "Files")
        expect(rows(page)).to_contain_text(["9 B"])
        # The open directory must not see the answer that is meant for the file.
        page.route(
            "**/fs/stat/*path=%2F", lambda route: route.fulfill(json={"IsDir": True})
        )
        agent.replies["FileSystem.Stat"] = {"Info": {"Size": 9}}
        agent.streams["FileSystem.Stream"] = [{"Payload": MARKUP.encode()}, None]
        click(page, "link", "a?#.txt")
        expect(page.get_by_role("region", name="/a?#.txt")).to_have_text(MARKUP)

        click(page, "button", "Signal…")
        click(page, "button", "SIGUSR1")
        click(page, "button", "Send SIGUSR1")
        expect(page.get_by_role("status")).to_have_text("SIGUSR1 is sent.")
        assert dict(agent.asked)["Allocations.Signal"]["Signal"] == "SIGUSR1"
        # An agent would restart the task again for each retry.
        page.route("**/restart", lambda route: (route.fetch(), route.abort()), times=1)
        click(page, "button", "Restart…")
        click(page, "button", "Restart web.main[0]")
        expect(main(page).get_by_role("alert")).to_contain_text("No answer came")
        assert [method for method, _ in agent.asked].count("Allocations.Restart") == 1
    finally:
        run(stack.aclose())


# Services and variables


def test_a_service_links_to_its_instances_and_disappears_when_its_job_stops(
    server, page
):
    server.run_agents(1, speed=100)
    server.client.jobs.register(job(**SERVED))
    (instance,) = until(
        lambda: page.request.get(f"{server.url}/v1/service/shop").json()
    )
    address = f"{instance['Address']}:{instance['Port']}"

    page.goto(f"{server.url}/ui/jobs/web")
    expect(rows(page)).to_contain_text([address])
    main(page).get_by_role("link", name="Services").click()
    expect(page.get_by_role("table", name="Instances")).to_contain_text(address)
    click(page, "link", "web.main[0]")
    expect(details(page)).to_contain_text(f"http{address}")
    click(page, "link", "shop")
    expect(main(page)).to_contain_text("1 instance in default")

    click(page, "link", "Services")
    expect(rows(page)).to_contain_text([f"1 instance: 1 without checksdefault{MARKUP}"])
    server.client.jobs.stop("web")
    expect(headline(page)).to_have_text("There is no service")


def test_a_variable_is_hidden_and_never_overwritten_unseen(server, page):
    url, secret = f"{server.url}/v1/var/team/db", "hunter2"
    said = []
    page.on("request", lambda request: said.append(request.url))
    page.on("console", lambda message: said.append(message.text))
    miss_changes_of_variables(page)
    page.goto(f"{server.url}/ui/variables")
    click(page, "button", "New variable…")
    page.keyboard.insert_text("team/db")
    page.get_by_label("Key", exact=True).fill("password")
    page.get_by_label("Value of password").fill(secret)
    click(page, "button", "Create team/db")

    expect(page.get_by_role("button", name="Show password")).to_be_visible()
    assert secret not in page.content()
    click(page, "button", "Show password")
    expect(main(page)).to_contain_text(secret)

    click(page, "button", "Edit…")
    theirs = {"password": "theirs", "pem": "a\r\nb"}
    assert page.request.put(url, data={"Items": theirs}).ok
    click(page, "button", "Save team/db")
    expect(main(page).get_by_role("alert").first).to_contain_text("Somebody has")
    expect(page.get_by_role("button", name="Show pem")).to_be_visible()
    assert "theirs" not in page.content()

    page.get_by_label("I agree").check()
    click(page, "button", "Show and change password")
    page.get_by_label("Value of password").fill(secret)
    expect(main(page)).to_contain_text("Saving overwrites their password")
    click(page, "button", "Save team/db")
    expect(page.get_by_role("button", name="Edit…")).to_be_visible()
    assert page.request.get(url).json()["Items"] == theirs | {"password": secret}
    kept = (
        "JSON.stringify([localStorage, sessionStorage, history.state, location.href])"
    )
    assert secret not in " ".join([*said, page.evaluate(kept)])

    click(page, "link", "Variables")
    click(page, "link", "team/")
    click(page, "link", "db")
    click(page, "button", "Delete…")
    click(page, "button", "Delete team/db")
    expect(main(page)).to_contain_text("There is no variable here")


# Access


def assert_no_rule_can_be_resumed(page, manager):
    manager.agents.register_batch(make_fleet([1, 2]))
    suspend_a_rule(manager, (1, 2))
    visit(page, "/ui/clients?rule=full")
    expect(details(page)).to_contain_text("Suspended")
    expect(details(page).get_by_role("button")).to_have_count(0)
    page.go_back()


def test_a_rule_with_a_job_is_resumed_only_by_whoever_may_dispatch_it(page):
    writes, in_default = 'node { policy = "write" }', ' namespace "default" { %s }'
    with running_cluster(settings={"acl_enabled": True}) as cluster:
        root = cluster.client.acl.bootstrap()
        with SyncClient(cluster.url, token=root.secret_id) as client:
            client.agents.register_batch(make_fleet(range(3)))
            suspend_a_rule(client, (0, 1), Dispatch={"JobID": "mend"})
            tokens = client_tokens(
                client,
                walt=writes,
                jo=writes + in_default % 'policy = "read"',
                dora=writes + in_default % 'policy = "write"',
            )
            page.goto(f"{cluster.url}/ui/clients?rule=full")

            for name, shown, button_count in (
                ("walt", "Dispatchesa job that your token may not read", 0),
                ("jo", "Dispatchesmend", 0),
                ("dora", "Dispatchesmend", 1),
            ):
                sign_in(page, tokens[name].secret_id)
                signed_in = page.get_by_role("link", name=name, exact=True)
                expect(signed_in).to_be_visible()
                visit(page, "/ui/clients?rule=full")
                expect(details(page)).to_contain_text(shown)
                expect(details(page).get_by_role("button")).to_have_count(button_count)
                signed_in.click()
                click(page, "button", "Sign out")


def assert_a_failure_is_told_without_its_log(page, client):
    expect(page.get_by_text("Your token may not read logs.")).to_be_visible()
    (placed,) = client.jobs.allocations("web")
    task = {
        "State": "pending",
        "Events": [{"Type": "Terminated", "ExitCode": 3}],
    }
    report = {"ClientStatus": "pending", "TaskStates": {"app": task}}
    client.agents.report(node_id(0), secret_id(0), [report | {"ID": placed.id}])
    why = page.get_by_role("region", name="Why it fails")
    expect(why).to_contain_text(re.compile(r"code 3.*may not read logs"))


def test_the_page_asks_for_a_token_and_offers_only_permitted_actions(page):
    def change_token(old, new):
        page.get_by_role("link", name=old, exact=True).click()
        click(page, "button", "Sign out")
        sign_in(page, tokens[new].secret_id)

    with running_cluster(settings={"acl_enabled": True}) as cluster:
        root = cluster.client.acl.bootstrap()
        with SyncClient(cluster.url, token=root.secret_id) as client:
            client.agents.register_batch(make_fleet([0]))
            client.jobs.register(job(cpu=2000))
            tokens = client_tokens(
                client,
                rita='node { policy = "read" }',
                walt='node { policy = "write" }',
                jo='namespace "default" { capabilities = ["list-jobs", "read-job"] }',
                vera=LISTS_VARIABLES,
            )
            page.goto(f"{cluster.url}/ui/clients/{node_id(0)}")
            expect(headline(page)).to_have_text("This cluster asks for a token")
            sign_in(page, secret_id(9))
            expect(headline(page)).to_contain_text("This token is unknown")

            sign_in(page, tokens["rita"].secret_id)
            expect(details(page)).to_contain_text("2 of 37.9 GHz")
            expect(page.get_by_role("alert")).to_contain_text("may not read jobs")
            page.keyboard.press("c")
            expect(details(page).get_by_role("button")).to_have_count(0)
            assert page.evaluate("[localStorage.length, document.cookie]") == [0, ""]
            assert_no_rule_can_be_resumed(page, client)

            client.acl.delete_token(tokens["rita"].accessor_id)
            sign_in(page, tokens["walt"].secret_id)
            visit(page, f"/ui/clients/{node_id(0)}")
            click(page, "button", "Close to new work…")
            enter(page, "fan")
            expect(condition(page)).to_contain_text(
                "by walt until somebody opens it: fan"
            )
            click(page, "link", "History")
            expect(lines(page).filter(has_text="web")).to_have_count(0)
            click(page, "button", "by walt")
            expect(lines(page)).to_have_count(1)

            change_token("walt", "jo")
            click(page, "link", "Show the jobs")
            page.locator(".rows > a").click()
            expect(main(page)).to_contain_text("Your token may not change this job")
            expect(page.get_by_role("button", name="…")).to_have_count(0)
            click(page, "link", "web.main[0]")
            assert_a_failure_is_told_without_its_log(page, client)
            click(page, "link", "Files")
            expect(main(page)).to_contain_text("Your token may not read files")
            click(page, "link", "Variables")
            expect(headline(page)).to_have_text("Your token may not use variables")

            page.request.put(
                f"{cluster.url}/v1/var/a/b",
                data={"Items": {"key": "value"}},
                headers={"X-Nomad-Token": root.secret_id},
            )
            change_token("jo", "vera")
            click(page, "link", "Show the variables")
            for name in ("a/", "b"):
                expect(rows(page)).to_contain_text([name])
                page.locator(".row-link").click()
            expect(main(page)).to_contain_text("Your token may not read this variable")
            click(page, "link", "Services")
            expect(headline(page)).to_have_text("Your token may not read services")


# Looks


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("viewport", "scheme", "others"), [(DESKTOP, "light", 0), (PHONE, "dark", 20)]
)
def test_every_view_is_accessible_and_markup_stays_text(
    server, page, viewport, scheme, others
):
    check = partial(assert_shown_well, page)
    node = server.add_node(
        Name=MARKUP, NodeClass=MARKUP, Meta={"rack": MARKUP}, SecretID=secret_id(99)
    )
    server.client.jobs.register(job(MARKUP))
    page.set_viewport_size(viewport)
    page.emulate_media(color_scheme=scheme)
    page.goto(f"{server.url}/ui/jobs")
    page.locator(".rows > a").click()
    check("Runs on 1 node")
    click(page, "link", ".main[0]")
    check("agent is not connected")
    page.go_back()
    server.client.jobs.register(job(MARKUP, command=MARKUP, **SERVED))
    click(page, "link", "Versions")
    check("Version 1")

    (placed,) = until(
        lambda: [
            one for one in server.client.nodes.allocations(node.id) if one.version == 1
        ]
    )
    instance = instance_body(placed.id, "shop", Tags=[MARKUP])
    sent = {"SecretID": secret_id(99), "Services": [instance]}
    assert page.request.put(f"{server.url}/v1/node/{node.id}/services", data=sent).ok
    click(page, "link", "Services")
    click(page, "link", "shop")
    check("10.0.0.1:8080")
    page.request.put(f"{server.url}/v1/var/a", data={"Items": {MARKUP: MARKUP}})
    click(page, "link", "Variables")
    page.get_by_role("table", name="Variables").get_by_role("link").click()
    click(page, "button", "Show <img")
    click(page, "button", "Edit…")
    check()

    server.client.nodes.hold(node.id, "oncall", reason=MARKUP)
    server.client.agents.register_batch(make_fleet(range(others + 1)))
    server.client.agents.heartbeat(node_id(0), secret_id(0), "down")
    click(page, "link", "Fleet")
    check("went down")
    page.get_by_role("combobox", name="Find").fill("<img")
    page.get_by_role("listbox").get_by_role("option").last.click()
    click(page, "button", "Hold…")
    click(page, "button", "a time")
    page.get_by_label("Drain it, too").check()
    check("will leave")
    click(page, "link", "Back")
    click(page, "button", "list")
    click(page, "checkbox", "Select all")
    check("nodes selected")
    click(page, "link", "History")
    page.get_by_role("searchbox").fill("<img")
    lines(page).filter(has_text="held by oncall").first.click()
    check("Holds[oncall]")
    click(page, "link", "The fleet then")
    check("1 ineligible")
    click(page, "link", "Servers")
    check("is the only server")


def test_the_labs_report_is_accessible_on_a_phone(page):
    history = draw_history(1, Drawn(200))
    wrong = Wrong(what="a stale read", op=history.operations[9].op)
    page.set_viewport_size(PHONE)

    page.set_content(to_page(history, [held("a", 1), violated("b", [wrong], 1)]))
    click(page, "button", "Show it in the timeline")

    expect(page.locator("canvas")).to_be_focused()
    assert_accessible(page)


def test_the_page_works_without_the_browsers_storage_and_without_history(own_page):
    page = own_page
    page.add_init_script("""
        for (const name of ["localStorage", "sessionStorage"]) {
          Object.defineProperty(window, name, { get() { throw new Error("blocked"); } });
        }
    """)
    settings = {"acl_enabled": True, "history_enabled": False}
    with running_cluster(settings=settings) as cluster:
        root = cluster.client.acl.bootstrap()
        with SyncClient(cluster.url, token=root.secret_id) as client:
            client.agents.register_batch(make_fleet([0]))
            client.nodes.set_eligibility(node_id(0), "ineligible", reason="fan")
        page.goto(f"{cluster.url}/ui/clients/{node_id(0)}")
        sign_in(page, root.secret_id)

        expect(condition(page)).to_contain_text("until somebody opens it: fan")
        expect(details(page).get_by_role("listitem")).to_contain_text(
            ["Closed", "Joined"]
        )
        expect(main(page)).to_contain_text("No looking back")
        expect(details(page)).to_contain_text("this server keeps none")
        click(page, "link", "History")
        expect(main(page)).to_contain_text("This server keeps no history")
