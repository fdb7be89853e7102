"""Tests that the web page's forms on nodes do what they say, also when the state changes."""

import signal
import sys
from contextlib import ExitStack

import pytest
from playwright.sync_api import expect

from cluster.workload.fleet import make_fleet, node_id, secret_id
from nodestate.model.text import NANOSECONDS
from nodestate.testing import running_cluster
from nodestate.wire.nodes import DrainSpec
from tests.agents.hosts import agent, processes_in, script
from tests.server.web.driving import (
    PHONE,
    assert_accessible,
    click,
    condition,
    details,
    headline,
    job,
    main,
    visit,
)
from tests.waiting import until

pytestmark = [pytest.mark.release, pytest.mark.usefixtures("browser")]

NO_DEADLINE = DrainSpec(deadline=0)


def form(page):
    return page.locator(".actions form")


def submit_button(page):
    return form(page).locator("button.main")


def assert_asks_again(page):
    expect(form(page)).to_contain_text("What will happen has changed")
    expect(submit_button(page)).to_be_disabled()


def add_work_that_never_leaves(server, number):
    """Register a node with an allocation. No agent ever stops that, so a drain lasts."""
    server.client.agents.register_batch(make_fleet([number]))
    server.client.jobs.register(job())
    until(lambda: server.client.nodes.allocations(node_id(number)))


@pytest.mark.skipif(sys.platform != "linux", reason="names Linux's loopback")
def test_a_purge_names_the_work_of_a_disconnected_agent_and_asks_again_on_its_return(
    page, tmp_path
):
    group = {
        "Name": "main",
        "Count": 2,
        "Disconnect": {"LostAfter": 3600 * NANOSECONDS, "Replace": False},
        "Tasks": [script("exec sleep 120", Resources={"CPU": 20, "MemoryMB": 32})],
    }
    settings = {"heartbeat_ttl_s_min": 1.0, "heartbeat_grace_s": 2.0}
    with (
        running_cluster(settings=settings) as cluster,
        agent(tmp_path, NODESTATE_ADDR=cluster.url) as process,
    ):
        client = cluster.client

        def statuses():
            return [one.client_status for one in client.allocations.list()]

        client.jobs.register({"ID": "web", "TaskGroups": [group]})
        until(lambda: statuses() == ["running"] * 2)
        (node,) = client.nodes.list()
        process.send_signal(signal.SIGSTOP)
        page.goto(f"{cluster.url}/ui/clients/{node.id}")
        until(lambda: statuses() == ["unknown"] * 2)

        click(page, "button", "Purge…")
        expect(form(page)).to_contain_text("It is disconnected.")
        expect(form(page)).to_contain_text(
            "2 allocations may still run, and will be lost"
        )
        process.send_signal(signal.SIGCONT)
        expect(form(page)).to_contain_text("It is ready.")
        submit_button(page).dblclick(force=True)
        assert_asks_again(page)
        until(lambda: statuses() == ["running"] * 2)

        process.send_signal(signal.SIGSTOP)
        expect(form(page)).to_contain_text("It is disconnected.")
        submit_button(page).click()
        expect(page.get_by_role("status")).to_contain_text("is purged.")
        until(lambda: statuses() == ["lost"] * 2)

        client.jobs.stop("web")
        process.send_signal(signal.SIGCONT)
        until(client.nodes.list)


def test_a_form_on_several_nodes_names_and_changes_those_that_are_ticked_now(
    server, page
):
    nodes = server.client.nodes
    server.client.agents.register_batch(make_fleet(range(6)))
    names = [nodes.read(node_id(number)).name for number in range(6)]
    targets = form(page).locator(".names")
    page.goto(f"{server.url}/ui/clients?as=list")
    for name in names[:5]:
        click(page, "checkbox", f"Select {name}")

    click(page, "button", "Drain 5…")
    click(page, "checkbox", f"Select {names[0]}")
    click(page, "checkbox", f"Select {names[5]}")
    expect(targets).to_have_text("\n".join(names[1:]))
    expect(submit_button(page)).to_be_enabled()
    server.client.agents.heartbeat(node_id(1), secret_id(1), "down")
    assert_asks_again(page)
    expect(form(page)).to_contain_text(f"Left as they are: {names[1]}")
    assert_accessible(page)
    click(page, "checkbox", "I agree")
    click(page, "button", "Drain 4 nodes")

    expect(page.get_by_role("status")).to_have_text("4 nodes began to drain.")
    drained = [bool(nodes.read(node_id(number)).last_drain) for number in range(6)]
    assert drained == [False, False, True, True, True, True]

    click(page, "checkbox", f"Select {names[0]}")
    click(page, "button", "Close 1…")
    click(page, "button", "Clear")
    expect(submit_button(page)).to_be_disabled()


def test_nodes_are_opened_although_their_drains_ended_under_the_form(server, page):
    nodes = server.client.nodes
    add_work_that_never_leaves(server, 0)
    nodes.drain(node_id(0), NO_DEADLINE)
    page.goto(f"{server.url}/ui/clients?as=list")
    click(page, "checkbox", "Select all 1")
    click(page, "button", "Stop 1 drain…")
    expect(submit_button(page)).to_be_enabled()

    nodes.drain(node_id(0), None)
    expect(main(page).locator("tbody .state")).to_have_text("ineligible")
    click(page, "button", "Open 1 node")

    expect(page.get_by_role("status")).to_have_text("1 node is eligible.")


def test_a_drain_asks_again_when_work_arrives_under_its_form(server, page):
    server.client.agents.register_batch(make_fleet([0]))
    page.goto(f"{server.url}/ui/clients/{node_id(0)}")
    click(page, "button", "Drain…")
    click(page, "button", "never")
    expect(submit_button(page)).to_be_enabled()

    server.client.jobs.register(job())

    assert_asks_again(page)
    expect(form(page)).to_contain_text("1 allocation will leave")


@pytest.mark.parametrize(
    ("before", "words"), [("ineligible", "opens it: bad fan"), ("eligible", "Ready")]
)
def test_stopping_a_drain_leaves_the_node_as_it_was_before(server, page, before, words):
    nodes = server.client.nodes
    add_work_that_never_leaves(server, 0)
    nodes.set_eligibility(node_id(0), before, reason="bad fan")
    nodes.drain(node_id(0), NO_DEADLINE, reason="new kernel")
    page.goto(f"{server.url}/ui/clients/{node_id(0)}")

    click(page, "button", "Stop the drain…")
    click(page, "button", "Stop draining")

    expect(condition(page)).to_contain_text(words)
    assert nodes.read(node_id(0)).scheduling_eligibility == before


def test_a_down_node_is_closed_unless_somebody_has_just_closed_it(server, page):
    nodes, node = server.client.nodes, server.add_node(Name="web1")
    server.set_status(node.id, "down")
    page.goto(f"{server.url}/ui/clients/{node.id}")
    click(page, "button", "Close to new work…")

    def close_first(route):
        nodes.set_eligibility(node.id, "ineligible", reason="theirs")
        route.continue_()

    page.route("**/eligibility*", close_first, times=1)
    page.get_by_label("Reason").fill("mine")
    click(page, "button", "Close web1")
    expect(form(page)).to_contain_text("nothing was done")
    expect(form(page)).to_contain_text("It is closed already")

    nodes.set_eligibility(node.id, "eligible")
    click(page, "checkbox", "I agree")
    click(page, "button", "Close web1")
    expect(details(page)).to_contain_text("until somebody opens it: mine")
    click(page, "button", "Undo")
    until(lambda: nodes.read(node.id).scheduling_eligibility == "eligible")


def test_a_drain_that_completes_at_once_is_not_said_to_go_on(server, page):
    server.client.agents.register_batch(make_fleet([0]))
    page.goto(f"{server.url}/ui/clients/{node_id(0)}")
    click(page, "button", "Drain…")
    expect(form(page)).to_contain_text("Nothing has to move")

    submit_button(page).click()

    expect(page.get_by_role("status")).to_contain_text("example.net began to drain.")
    until(lambda: not server.client.nodes.read(node_id(0)).drain)


def test_nodes_are_drained_although_their_agents_keep_reporting(server, page):
    nodes = server.client.nodes
    server.client.agents.register_batch(make_fleet([0]))
    page.goto(f"{server.url}/ui/clients?as=list")
    click(page, "checkbox", "Select all 1")
    click(page, "button", "Drain 1…")

    def report_first(route):
        nodes.set_condition(
            node_id(0), "disk", healthy=False, message=route.request.url
        )
        route.continue_()

    page.route("**/eligibility?cas=*", report_first, times=2)
    page.route("**/drain?cas=*", report_first, times=1)
    click(page, "button", "Drain 1 node")

    expect(page.get_by_role("status")).to_have_text("1 node began to drain.")
    assert nodes.read(node_id(0)).last_drain


def test_a_node_that_a_drain_of_several_has_closed_opens_when_the_drain_is_stopped(
    server, page
):
    add_work_that_never_leaves(server, 0)
    page.goto(f"{server.url}/ui/clients?as=list")
    click(page, "checkbox", "Select all 1")
    click(page, "button", "Drain 1…")
    page.get_by_label("Reason").fill("x" * 512)
    click(page, "button", "Drain 1 node")
    expect(page.get_by_role("status")).to_have_text("1 node began to drain.")

    page.goto(f"{server.url}/ui/clients/{node_id(0)}")
    click(page, "button", "Stop the drain…")
    expect(form(page)).to_contain_text("It was open before the drain.")
    click(page, "button", "Stop draining")

    expect(condition(page)).to_contain_text("Ready")


def test_a_purge_says_that_a_hold_prevents_it(server, page):
    nodes, node = server.client.nodes, server.add_node(Name="web1")
    server.set_status(node.id, "down")
    page.goto(f"{server.url}/ui/clients/{node.id}")
    click(page, "button", "Purge…")
    expect(submit_button(page)).to_be_enabled()

    nodes.hold(node.id, "oncall")
    expect(form(page)).to_contain_text("cannot be purged while it is held by oncall")
    expect(submit_button(page)).to_be_disabled()

    nodes.release_hold(node.id, "oncall")
    click(page, "checkbox", "I agree")
    click(page, "button", "Purge web1")
    expect(page.get_by_role("status")).to_have_text("web1 is purged.")


def test_more_batch_work_without_room_needs_no_new_consent_to_a_drain(server, page):
    jobs = server.client.jobs
    server.client.agents.register_batch(make_fleet([0]))
    jobs.register(job("first") | {"Type": "batch"})
    until(lambda: server.client.nodes.allocations(node_id(0)))
    page.goto(f"{server.url}/ui/clients/{node_id(0)}")
    click(page, "button", "Drain…")
    expect(form(page)).to_contain_text("1 allocation would find no")

    jobs.register(job("second") | {"Type": "batch"})

    expect(form(page)).to_contain_text("2 allocations would find no")
    assert submit_button(page).is_enabled()


def test_opening_several_nodes_asks_again_if_one_was_closed_anew(server, page):
    nodes = server.client.nodes
    closed = [server.add_node(Name=name, External=True) for name in ("db1", "db2")]
    for node in closed:
        nodes.set_eligibility(node.id, "ineligible", reason="rack maintenance")
    page.goto(f"{server.url}/ui/clients?as=list")
    click(page, "checkbox", "Select all 2")
    click(page, "button", "Open 2…")
    expect(submit_button(page)).to_be_enabled()

    nodes.set_eligibility(closed[0].id, "eligible")
    expect(submit_button(page)).to_have_text("Open 1 node")
    nodes.set_eligibility(closed[0].id, "ineligible", reason="bad disk")
    expect(submit_button(page)).to_have_text("Open 2 nodes")

    assert_asks_again(page)


def test_stopping_a_drain_asks_again_if_somebody_has_replaced_the_drain(server, page):
    nodes = server.client.nodes
    add_work_that_never_leaves(server, 0)
    nodes.drain(node_id(0), NO_DEADLINE, reason="new kernel")
    page.goto(f"{server.url}/ui/clients/{node_id(0)}")
    click(page, "button", "Stop the drain…")
    expect(submit_button(page)).to_be_enabled()

    nodes.drain(node_id(0), DrainSpec(deadline=600 * NANOSECONDS), reason="bad disk")

    assert_asks_again(page)


def test_a_drain_that_fails_before_the_page_is_redrawn_needs_no_new_consent(
    server, page
):
    add_work_that_never_leaves(server, 0)
    server.client.agents.register_batch(make_fleet([1]))
    page.clock.install()
    page.goto(f"{server.url}/ui/clients?as=list")
    page.route(
        f"**/{node_id(1)}/drain?cas=*", lambda route: route.fulfill(status=400), times=1
    )
    click(page, "checkbox", "Select all 2")
    page.keyboard.press("d")
    expect(form(page)).to_contain_text("must leave")

    # What the cluster does is drawn on a timer.
    page.clock.pause_at(page.evaluate("Date.now() / 1000 + 1"))
    submit_button(page).click()
    expect(form(page)).to_contain_text("1 of 2 began to drain")
    page.clock.resume()
    expect(page.get_by_role("button", name="1 draining")).to_be_visible()

    expect(submit_button(page)).to_be_enabled()


def cancel_a_purge_under_way(server, page):
    """Return the purge's request, which has been held back, and the list of all such requests."""
    node = server.add_node(Name="web1", External=True)
    held = []
    page.route("**/purge?cas=*", lambda route: held.append(route))  # noqa: PLW0108  Playwright marks the handler
    page.goto(f"{server.url}/ui/clients/{node.id}")
    click(page, "button", "Purge…")
    with page.expect_request("**/purge?cas=*"):
        click(page, "button", "Purge web1")
    click(page, "button", "Cancel")
    expect(page.get_by_role("status")).to_contain_text("may still be carried out")
    return held[0], held


@pytest.mark.parametrize(
    ("status", "words"), [(503, "Nothing was changed"), (504, "It was not done")]
)
def test_a_cancelled_form_does_not_try_again(server, page, status, words):
    request, requests = cancel_a_purge_under_way(server, page)

    request.fulfill(status=status)

    expect(page.get_by_role("status")).to_contain_text(f"Purge web1: {words}")
    assert len(requests) == 1
    assert_accessible(page)
    click(page, "button", "Close…")
    click(page, "button", "Close web1")
    expect(page.get_by_role("status")).to_contain_text("web1 is ineligible.")


def test_a_cancelled_form_tells_that_its_request_was_carried_out(server, page):
    request, _ = cancel_a_purge_under_way(server, page)

    request.continue_()

    told = page.get_by_role("status")
    expect(told).to_contain_text("web1 is purged. It was too late to cancel.")
    click(page, "button", "Dismiss")
    expect(told).to_be_empty()


def test_another_form_works_while_a_cancelled_request_is_under_way(server, page):
    request, _ = cancel_a_purge_under_way(server, page)

    click(page, "button", "Close…")
    click(page, "button", "Close web1")

    expect(page.get_by_role("status")).to_contain_text("web1 is ineligible.")
    request.fulfill(status=503)
    expect(page.get_by_role("status")).to_contain_text(
        "Purge web1: Nothing was changed"
    )


def test_a_form_that_is_cancelled_between_its_writes_sends_no_further_one(server, page):
    server.client.agents.register_batch(make_fleet([0]))
    held = []
    page.route("**/eligibility?cas=*", lambda route: held.append(route))  # noqa: PLW0108  Playwright marks the handler
    page.goto(f"{server.url}/ui/clients?as=list")
    click(page, "checkbox", "Select all 1")
    click(page, "button", "Drain 1…")
    with page.expect_request("**/eligibility?cas=*"):
        click(page, "button", "Drain 1 node")
    click(page, "button", "Cancel")
    expect(page.get_by_role("status")).to_contain_text("may still be carried out")

    held[0].continue_()

    told = "Ineligible: worker-00000.rack00.example.net. Began to drain: none."
    expect(page.get_by_role("status")).to_contain_text(told)
    assert not server.client.nodes.read(node_id(0)).last_drain


@pytest.mark.parametrize("has_work", [True, False], ids=["draining", "drained"])
def test_of_several_nodes_one_that_was_closed_before_its_drain_stays_closed(
    server, page, has_work
):
    nodes = server.client.nodes
    server.client.agents.register_batch(make_fleet(range(2)))
    if has_work:
        server.client.jobs.register(
            job(count=2, Constraints=[{"Operand": "distinct_hosts"}])
        )
        until(lambda: len(server.client.allocations.list()) == 2)
    nodes.set_eligibility(node_id(0), "ineligible", reason="bad DIMM")
    page.goto(f"{server.url}/ui/clients?as=list")
    expect(page.locator("tbody .state")).to_have_text(["ineligible", "ready"])
    click(page, "checkbox", "Select all 2")
    click(page, "button", "Drain 2…")
    click(page, "button", "Drain 2 nodes")
    expect(page.get_by_role("status")).to_have_text("2 nodes began to drain.")
    until(lambda: [one.drain for one in nodes.list()] == [has_work] * 2)
    page.reload()

    click(page, "checkbox", "Select all 2")
    click(page, "button", "Stop 2 drains…" if has_work else "Open 2…")
    expect(form(page)).to_contain_text("It was closed before the drain: bad DIMM.")
    assert_accessible(page)
    click(page, "button", "Stop 2 drains, open 1 node" if has_work else "Open 1 node")

    told = "1 node is eligible, 1 node stays ineligible."
    expect(page.get_by_role("status")).to_have_text(told)
    expect(page.locator("tbody .state")).to_have_text(["ineligible", "ready"])


def test_a_node_that_was_closed_before_its_drain_is_opened_on_request(server, page):
    nodes, node = server.client.nodes, server.add_node(Name="web1")
    nodes.set_eligibility(node.id, "ineligible", reason="bad DIMM")
    nodes.drain(node.id, NO_DEADLINE)
    until(lambda: not nodes.read(node.id).drain)
    page.goto(f"{server.url}/ui/clients?as=list")
    click(page, "checkbox", "Select all 1")
    click(page, "button", "Open 1…")
    expect(form(page)).to_contain_text("All of them stay closed")

    click(page, "checkbox", "Open web1 too")
    submit_button(page).click()

    expect(page.get_by_role("status")).to_have_text("1 node is eligible.")


@pytest.mark.parametrize(
    ("count", "warning"), [(1, "1 will stop"), (3, "1 will stop, 2 will wait")]
)
def test_the_button_of_a_drain_says_that_work_without_room_stops(
    server, page, count, warning
):
    (drained,) = server.run_agents(1, speed=100).node_ids
    server.client.jobs.register(job(count=count))
    until(lambda: server.client.jobs.read("web").stable)
    page.goto(f"{server.url}/ui/clients/{drained}")

    click(page, "button", "Drain…")
    expect(submit_button(page)).to_have_text(f"Drain anyway, {warning}")
    if count == 1:
        click(page, "checkbox", "Start replacements first")
        expect(submit_button(page)).to_have_text("Drain anyway, 1 will wait")

    visit(page, "/ui/clients?as=list")
    click(page, "checkbox", "Select all 1")
    click(page, "button", "Drain 1…")
    expect(submit_button(page)).to_have_text(f"Drain 1 node anyway, {warning}")


def test_on_a_phone_the_timeline_leaves_the_buttons_of_ticked_nodes_free(server, page):
    server.client.agents.register_batch(make_fleet(range(30)))
    page.set_viewport_size(PHONE)
    page.goto(f"{server.url}/ui/clients?as=list")
    expect(page.get_by_role("slider")).to_be_visible()
    is_on_top = """(button) => {
      const { x, y, width, height } = button.getBoundingClientRect();
      return button.contains(document.elementFromPoint(x + width / 2, y + height / 2));
    }"""

    click(page, "checkbox", "Select all 30")
    assert page.get_by_role("button", name="Close 30…").evaluate(is_on_top)
    click(page, "button", "Close 30…")
    assert submit_button(page).evaluate(is_on_top)


def test_a_hold_that_would_end_in_the_past_is_not_sent(server, page):
    node = server.add_node(Name="web1")
    page.goto(f"{server.url}/ui/clients/{node.id}")
    click(page, "button", "Hold…")
    page.get_by_label("Owner").fill("oncall")
    click(page, "button", "a time")

    page.get_by_label("End", exact=True).fill("2020-01-01T12:00")
    expect(form(page)).to_contain_text("That time has passed.")
    expect(submit_button(page)).to_be_disabled()

    page.get_by_label("End", exact=True).fill("2120-01-01T12:00")
    expect(submit_button(page)).to_be_enabled()


@pytest.mark.skipif(sys.platform != "linux", reason="names Linux's loopback")
def test_a_real_agents_node_is_drained_and_purged_after_its_shutdown(page, tmp_path):
    task = script("exec sleep 120", Resources={"CPU": 20, "MemoryMB": 32})
    quick = {"MinHealthyTime": NANOSECONDS // 10}
    group = {"Name": "main", "Tasks": [task], "Migrate": quick, "Update": quick}
    settings = {"heartbeat_ttl_s_min": 1.0, "heartbeat_grace_s": 5.0}
    with running_cluster(settings=settings) as cluster, ExitStack() as agents:
        client = cluster.client

        def start(name):
            started = agent(tmp_path / name, "-name", name, NODESTATE_ADDR=cluster.url)
            return agents.enter_context(started)

        def running_on():
            listed = client.allocations.list()
            return [one.node_name for one in listed if one.client_status == "running"]

        process = start("old")
        client.jobs.register({"ID": "web", "TaskGroups": [group]})
        until(lambda: running_on() == ["old"])
        (old,) = client.nodes.list()
        start("new")
        page.goto(f"{cluster.url}/ui/clients/{old.id}")
        expect(headline(page)).to_have_text("All 2 nodes are ready")

        click(page, "button", "Drain…")
        expect(form(page)).to_contain_text("Other nodes have room")
        click(page, "button", "Drain old")
        expect(condition(page)).to_contain_text("Nothing runs here")
        until(lambda: running_on() == ["new"])
        until(lambda: not processes_in(tmp_path / "old"))

        process.kill()
        click(page, "button", "Purge…")
        expect(form(page)).to_contain_text("No allocation is left on it")
        click(page, "button", "Purge old")
        expect(page.get_by_role("status")).to_have_text("old is purged.")
        assert [one.name for one in client.nodes.list()] == ["new"]
        assert running_on() == ["new"]

        client.jobs.stop("web")
        until(lambda: not running_on())
