"""Tests that the web page shows a locked variable as locked, and offers no change of it."""

import pytest
from playwright.sync_api import expect

from tests.server.web.driving import miss_changes_of_variables

pytestmark = pytest.mark.release


def test_a_locked_variable_says_so_and_offers_no_change(server, page):
    url = f"{server.url}/v1/var/leader?lock-acquire"
    lock = page.request.put(url, data={"Lock": {"TTL": "1h"}}).json()["Lock"]

    page.goto(f"{server.url}/ui/variables")
    expect(page.get_by_role("row", name="leader locked")).to_be_visible()
    page.get_by_role("link", name="leader").click()

    expect(page.get_by_role("main")).to_contain_text(f"fencing number {lock['Index']}")
    expect(page.get_by_role("main").get_by_role("button")).to_have_count(0)


@pytest.mark.parametrize(
    ("action", "submit"), [("Edit…", "Save leader"), ("Delete…", "Delete leader")]
)
def test_a_form_whose_variable_was_locked_meanwhile_asks_for_no_consent(
    server, page, action, submit
):
    server.client.variables.put("leader", {"name": "ann"})
    miss_changes_of_variables(page)
    page.goto(f"{server.url}/ui/variables/var/leader@default")
    page.get_by_role("button", name=action).click()

    url = f"{server.url}/v1/var/leader?lock-acquire"
    page.request.put(url, data={"Items": {"name": "eve"}, "Lock": {"TTL": "1h"}})
    page.get_by_role("button", name=submit).click()

    expect(page.get_by_role("main")).to_contain_text("fencing number")
    expect(page.get_by_role("button", name=submit)).to_be_disabled()
    expect(page.get_by_label("I agree")).to_have_count(0)
