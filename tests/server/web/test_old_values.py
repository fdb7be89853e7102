"""Tests that the web page shows no value that has changed, and no error for a collected log.

Ordinary CI has `test_machines.py` as its test in a browser.
"""

import json
import re

import pytest
from playwright.sync_api import expect

from cluster.workload.fleet import make_fleet, node_id, secret_id
from tests.server.web.driving import assert_accessible, click, job, main, visit
from tests.waiting import until

pytestmark = [pytest.mark.release, pytest.mark.usefixtures("browser")]

MISSING = "alloc/logs: no such file or directory"
COLLECTED = "The allocation has ended, and this is not kept on its node."


def test_an_open_variable_follows_what_others_do_to_it(server, page):
    variables, reads = server.client.variables, []
    variables.put("db", {"password": "first"})
    variables.put("db/below", {"password": "other"})
    page.goto(f"{server.url}/ui/variables/var/db@default")
    click(page, "button", "Show password")
    expect(main(page)).to_contain_text("first")

    variables.put("db", {"password": "second"})

    expect(main(page)).to_contain_text("while it was open here")
    expect(main(page)).not_to_contain_text("first")
    click(page, "button", "Show password")
    expect(main(page)).to_contain_text("second")
    assert_accessible(page)

    # Each read of the values would be a line in the audit log.
    page.route("**/v1/var/*", lambda route: (reads.append(route), route.continue_()))
    with page.expect_response("**/v1/vars?*"):
        pass
    page.unroute("**/v1/var/*")
    assert reads == []

    variables.delete("db")
    expect(main(page)).to_contain_text("There is no such variable.")
    variables.put("db", {"user": "ann"})
    expect(page.get_by_role("button", name="Show user")).to_be_visible()


def place(server, *statuses):
    """Return the ids of a batch job's allocations, which have these statuses."""
    client = server.client
    client.agents.register_batch(make_fleet([0]))
    client.jobs.register(job(count=len(statuses)) | {"Type": "batch"})
    until(lambda: len(client.jobs.allocations("web")) == len(statuses))
    ids = [one.id for one in client.jobs.allocations("web")]
    reports = [
        {"ID": id_, "ClientStatus": status}
        for id_, status in zip(ids, statuses, strict=True)
    ]
    client.agents.report(node_id(0), secret_id(0), reports)
    return ids


def test_an_open_file_is_read_again_when_it_changes(server, page):
    (id_,) = place(server, "running")
    file = {"Size": 3, "ModTime": "2026-01-01T00:00:00Z", "text": "old"}
    page.route("**/fs/stat/*", lambda route: route.fulfill(json=file))
    page.route("**/fs/readat/*", lambda route: route.fulfill(body=file["text"]))
    page.goto(f"{server.url}/ui/allocations/{id_}/fs/conf")
    expect(page.get_by_role("region", name="/conf")).to_have_text("old")

    file.update(ModTime="2026-01-02T00:00:00Z", text="new")

    expect(page.get_by_role("region", name="/conf")).to_have_text("new")


def test_missing_logs_and_files_are_a_fault_only_of_an_allocation_that_runs(
    server, page
):
    ended, running = place(server, "complete", "running")
    lines = [json.dumps({"AllocID": one, "Error": MISSING}) for one in (ended, running)]
    page.route("**/client/fs/**", lambda route: route.fulfill(status=404, body=MISSING))
    page.route(
        "**/merged-logs/*", lambda route: route.fulfill(body="\n".join([*lines, ""]))
    )
    page.goto(f"{server.url}/ui/jobs/web/logs")

    def assert_notes():
        notes = page.locator(".log-notes")
        expect(notes).to_contain_text(re.compile(f"no log is kept: \\S+ {ended[:8]}"))
        expect(notes.locator(".is-down")).to_have_text(
            re.compile(f"^Not read, of \\S+ {running[:8]}: {MISSING}$")
        )

    assert_notes()
    page.get_by_role("searchbox", name="Find in the log").fill("a")
    page.keyboard.press("Enter")
    expect(main(page)).to_contain_text("0 lines found")
    assert_notes()

    visit(page, f"/ui/allocations/{ended}")
    expect(page.get_by_role("log")).to_have_text(COLLECTED)
    click(page, "link", "Files")
    expect(page.get_by_role("log")).to_have_count(0)
    expect(main(page)).to_contain_text(COLLECTED)
