"""Tests that the page says what the servers hold, and stores no other bytes than were typed."""

import pytest
from playwright.sync_api import expect

from cluster.workload.fleet import make_fleet, node_id
from nodestate.client import SyncClient
from nodestate.testing import running_cluster
from tests.server.web.driving import (
    click,
    client_tokens,
    condition,
    details,
    headline,
    main,
    miss_changes_of_variables,
    now_ms,
    sign_in,
    visit,
)

pytestmark = pytest.mark.release

LINUX = {"kernel.name": "linux"}


def test_what_a_restore_has_undone_is_not_told_as_if_it_held(page, tmp_path):
    saved, node = tmp_path / "saved.snap", node_id(0)
    with running_cluster(settings={"acl_enabled": True}) as cluster:
        secret = cluster.client.acl.bootstrap().secret_id
        with SyncClient(cluster.url, token=secret) as root:
            token = client_tokens(root, rita='node { policy = "read" }')["rita"]
            root.agents.register_batch(make_fleet([0]))
            root.nodes.set_eligibility(node, "ineligible", reason="first")
            with saved.open("wb") as file:
                root.operator.save_snapshot(file.write)
            root.nodes.set_eligibility(node, "eligible")
            root.nodes.set_eligibility(node, "ineligible", reason="second")
            page.goto(f"{cluster.url}/ui/history")
            sign_in(page, token.secret_id)
            expect(main(page)).to_contain_text("second")

            root.operator.restore_snapshot(saved)

        notice = "may have undone the changes before it"
        expect(main(page)).to_contain_text(notice)
        click(page, "link", "Fleet")
        expect(page.get_by_label("Overview")).to_contain_text(notice)
        visit(page, f"/ui/clients/{node}")
        expect(details(page)).to_contain_text("second")  # the history is read
        expect(condition(page)).to_contain_text("opens it: first")


def test_a_node_without_a_driver_is_not_counted_as_ready(server, page):
    server.add_node(Drivers={}, Attributes={"driver.exec": "1"})
    node = server.add_node(Drivers={}, Attributes=LINUX)
    at = now_ms()
    page.goto(f"{server.url}/ui/clients/{node.id}")
    expect(condition(page)).to_contain_text("no healthy driver")
    expect(headline(page)).to_have_text("1 of 2 nodes is ready")

    server.add_node(Drivers={"exec": {"Detected": True}}, Attributes=LINUX)
    server.add_node(Drivers=None, Attributes=LINUX)
    server.add_node()
    expect(page.get_by_label("Filters")).to_contain_text("3avoided2ready")
    page.reload()
    expect(page.get_by_label("Filters")).to_contain_text("3avoided2ready")
    visit(page, f"/ui/clients?at={at}")
    expect(headline(page)).to_contain_text("1 avoided, 1 ready")


def test_a_variable_keeps_its_line_ends_and_what_is_typed(server, own_page):
    page, variables, questions = own_page, server.client.variables, []
    page.on("dialog", lambda one: (questions.append(one.message), one.dismiss()))
    variables.put("team/db", {"ini": "a\r\nb\nc\rd", "user": "old"})
    miss_changes_of_variables(page)
    page.goto(f"{server.url}/ui/variables/path/team")
    click(page, "link", "db")
    click(page, "button", "Edit…")
    click(page, "button", "Show and change ini")
    page.get_by_label("Value of ini").press("Control+End")
    page.keyboard.type("x\ny")

    page.keyboard.press("Escape")
    click(page, "link", "team")
    with page.expect_event("dialog"):
        page.evaluate("history.back()")
    assert questions == ["Drop what you have typed?"] * 3

    variables.put("team/db", {"ini": "a\r\nb\nc\rd", "user": "theirs"})
    click(page, "button", "Save team/db")
    expect(main(page)).to_contain_text("changed user since you began. Saving keeps")
    page.get_by_label("I agree").check()
    click(page, "button", "Save team/db")

    expect(page.get_by_role("status")).to_have_text("team/db is saved.")
    stored = page.request.get(f"{server.url}/v1/var/team/db").json()
    assert stored["Items"] == {"ini": "a\r\nb\nc\rdx\r\ny", "user": "theirs"}
