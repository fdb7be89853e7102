"""Helpers that find, operate and check the parts of the web page in a browser."""

import time

from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import expect

from nodestate.client.acl import TokenSpec
from tests.waiting import until

PHONE = {"width": 375, "height": 740}
EMPTY_PAGE = "/ui/assets/icon.svg"  # for a test of one module
MARKUP = "<img/src=x/onerror=alert(1)>\"'</script>&amp;%2F?#"
NOTHING_IS_CUT_OFF = """[...document.querySelectorAll(".stage, .table, .choices, nav")]
    .every((box) => box.scrollWidth <= box.clientWidth)"""
# This script lists axe's serious and critical violations; the lighter rules are not run. Preloading
# is off: it would fetch the style sheet, which none of these rules needs.
GRAVE_VIOLATIONS = """async () => {
  const light = axe._audit.rules.filter(({ impact }) => /minor|moderate/.test(impact));
  const rules = Object.fromEntries(light.map(({ id }) => [id, { enabled: false }]));
  const found = await axe.run({ rules, resultTypes: ["violations"], preload: false });
  return found.violations.flatMap(({ help, nodes }) => nodes.map(({ html }) => [help, html]));
}"""


def job(name="web", *, count=1, cpu=100, command="serve", **group):
    task = {
        "Name": "app",
        "Driver": "exec",
        "Config": {"command": command},
        "Resources": {"CPU": cpu},
    }
    groups = [{"Name": "main", "Count": count, "Tasks": [task], **group}]
    return {"ID": name, "TaskGroups": groups}


def headline(page):
    return page.get_by_role("heading", level=1)


def details(page):
    return page.get_by_role("complementary", name="Details")


def main(page):
    return page.get_by_role("main")


def rows(page):
    return page.locator("tbody tr")


def lines(page):
    return page.locator(".changes summary")


def condition(page):
    return page.locator(".condition")


def now_ms():
    """Return a millisecond that is after all writes so far, and before all later ones."""
    moment = time.time_ns() // 10**6 + 1
    until(lambda: time.time_ns() // 10**6 > moment)
    return moment


def click(page, role, name):
    page.get_by_role(role, name=name).first.click()


def visit(page, address):
    """Go to an address as a link does, without loading the page again."""
    page.evaluate("async (to) => (await import('/ui/assets/route.js')).go(to)", address)


def enter(page, text):
    page.keyboard.insert_text(text)
    page.keyboard.press("Enter")


def assert_accessible(page):
    if not page.evaluate("'axe' in window"):
        page.evaluate(Axe().axe_script)
    assert page.evaluate(GRAVE_VIOLATIONS) == []
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
    assert page.evaluate(NOTHING_IS_CUT_OFF)


def assert_shown_well(page, text=MARKUP):
    expect(main(page)).to_contain_text(text)
    expect(page.locator("main img, main script")).to_have_count(0)
    assert_accessible(page)


def miss_changes_of_variables(page):
    """Keep an open variable from noticing a change, so that its form meets the conflict."""
    page.route("**/v1/vars?*per_page=1", lambda route: route.fulfill(status=403))


def sign_in(page, secret):
    page.get_by_label("Secret ID").fill(secret)
    page.keyboard.press("Enter")


def client_tokens(client, **rules_by_name):
    for name, rules in rules_by_name.items():
        client.acl.put_policy(name, rules)
    return {
        name: client.acl.create_token(
            TokenSpec(name=name, type="client", policies=[name])
        )
        for name in rules_by_name
    }
