"""Tests that the web page tells what came of a write that was cancelled, or got no answer.

Ordinary CI tests the servers' part, in `tests/server/api/test_idempotency.py`.
"""

import pytest
from playwright.sync_api import expect

from cluster.workload.fleet import make_fleet, node_id
from nodestate.testing import running_cluster
from tests.server.web.driving import click, main, visit
from tests.waiting import until

pytestmark = [pytest.mark.release, pytest.mark.usefixtures("browser")]

SETTLE = "**/idempotency-key/settle"
NAMES = [f"worker-0000{number}.rack0{number}.example.net" for number in range(4)]
ASKING = "No answer came"
NOT_DONE = "It was not done, and will not be."


def told(page):
    return page.get_by_role("status")


def hold_back(page, pattern):
    """Return a list that gets the matching requests, which wait for the test."""
    held = []
    page.route(pattern, lambda route: held.append(route))  # noqa: PLW0108  Playwright marks the handler
    return held


def wait_for(page, held, count=1):
    """Return the last of `count` held requests. Playwright runs handlers only during a call."""
    until(lambda: page.evaluate("true") and len(held) >= count)
    return held[count - 1]


def lose_answer(page, pattern):
    """Let one matching write be applied without an answer, and have its retry refused."""
    page.route(pattern, lambda route: route.fulfill(status=403), times=1)
    page.route(
        pattern, lambda route: (route.fetch(), route.fulfill(status=504)), times=1
    )


def begin_drain(server, page, count):
    server.client.agents.register_batch(make_fleet(range(count)))
    page.goto(f"{server.url}/ui/clients?as=list")
    click(page, "checkbox", f"Select all {count}")
    click(page, "button", f"Drain {count}…")
    click(page, "button", f"Drain {count} node")


def test_after_cancel_the_changed_nodes_are_named_first(server, page):
    held = hold_back(page, "**/eligibility?cas=*")
    begin_drain(server, page, 5)
    wait_for(page, held, 3)
    next(one for one in held if node_id(0) in one.request.url).continue_()
    wait_for(page, held, 4)

    page.keyboard.press("Escape")

    expect(told(page)).to_contain_text(
        f"Ineligible: {NAMES[0]}. Began to drain: none. Nothing more"
    )
    for one in held:
        if node_id(0) not in one.request.url:
            one.continue_()
    names = ", ".join(NAMES)
    expect(told(page)).to_have_text(
        f"Ineligible: {names}. Began to drain: none. The rest was cancelled.Dismiss"
    )
    assert len(held) == 4


def test_cancel_after_a_failed_try_names_what_that_try_changed(server, page):
    page.route(f"**/{node_id(1)}/drain?cas=*", lambda route: route.fulfill(status=400))
    begin_drain(server, page, 2)
    expect(main(page).get_by_role("alert")).to_contain_text(f"{NAMES[1]}:")

    click(page, "button", "Cancel")

    expect(told(page)).to_contain_text(
        f"Ineligible: {NAMES[0]}, {NAMES[1]}. Began to drain: {NAMES[0]}."
    )


def cancel_purge(cluster, page):
    """Return the held requests of a purge that was cancelled while it was under way."""
    node = cluster.add_node(Name="web1", External=True)
    held = hold_back(page, "**/purge?cas=*")
    page.goto(f"{cluster.url}/ui/clients/{node.id}")
    click(page, "button", "Purge…")
    click(page, "button", "Purge web1")
    wait_for(page, held)
    click(page, "button", "Cancel")
    return held


def test_a_cancelled_write_that_was_applied_without_an_answer_is_told_as_done(
    server, page
):
    settling = hold_back(page, SETTLE)
    held = cancel_purge(server, page)

    held[0].fetch()
    held[0].fulfill(status=504)

    expect(told(page)).to_contain_text(f"Purge web1: {ASKING}")
    wait_for(page, settling).continue_()
    expect(told(page)).to_have_text("web1 is purged. It was too late to cancel.Dismiss")
    assert len(held) == 1


def test_a_write_that_is_told_as_not_done_cannot_be_applied_later(server, page):
    held = cancel_purge(server, page)
    sent = held[0].request

    held[0].fulfill(status=504)

    expect(told(page)).to_contain_text(f"Purge web1: {NOT_DONE}")
    # As a frozen server would, once it runs again.
    assert page.request.fetch(sent).status == 422
    assert server.client.nodes.read("web1")
    assert len(held) == 1


def test_the_outcome_is_told_once_a_majority_is_back(page):
    with running_cluster(3) as cluster:
        held = cancel_purge(cluster, page)
        others = [
            one.files
            for one in cluster.processes
            if not page.url.startswith(one.files.url)
        ]
        with cluster.pause(others[0].name), cluster.pause(others[1].name):
            # Whether the server takes the write is a race, and the page is not told.
            held[0].fetch()
            held[0].fulfill(status=504)
            expect(told(page)).to_contain_text(ASKING)

        expect(told(page)).not_to_contain_text(ASKING)
        is_there = page.request.get(held[0].request.url.split("/purge")[0]).ok
        expect(told(page)).to_contain_text(NOT_DONE if is_there else "web1 is purged.")


def test_a_form_that_has_waited_for_an_outcome_sends_no_further_write(server, page):
    lose_answer(page, "**/eligibility?cas=*")

    begin_drain(server, page, 1)

    expect(main(page).get_by_role("alert").first).to_contain_text(
        f"Ineligible: {NAMES[0]}. Began to drain: none. {NAMES[0]}: It was not sent"
    )
    assert not server.client.nodes.read(node_id(0)).last_drain


def test_the_outcome_of_an_undo_is_told(server, page):
    node = server.add_node(Name="web1", External=True)
    page.goto(f"{server.url}/ui/clients/{node.id}")
    click(page, "button", "Close…")
    click(page, "button", "Close web1")
    expect(told(page)).to_contain_text("web1 is ineligible.")
    lose_answer(page, "**/eligibility?cas=*")

    click(page, "button", "Undo")

    expect(told(page)).to_contain_text("Undo: It is done.")


def test_a_late_outcome_leaves_the_user_in_the_view_that_is_open(server, page):
    server.client.variables.put("db", {"user": "ann"})
    settling = hold_back(page, SETTLE)
    page.goto(f"{server.url}/ui/variables/var/db@default")
    click(page, "button", "Delete…")
    lose_answer(page, "**/v1/var/db?*cas=*")
    click(page, "button", "Delete db")
    expect(main(page).get_by_role("alert").first).to_contain_text(ASKING)
    visit(page, "/ui/jobs")

    wait_for(page, settling).continue_()

    expect(told(page)).to_contain_text("db is deleted.")
    assert page.url.endswith("/ui/jobs")
