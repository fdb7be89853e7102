"""Tests signing in to the web page by a link, its tokens and policies, and what
its search finds.
"""

import re

import pytest
from playwright.sync_api import expect

from nodestate.client import SyncClient
from nodestate.client.acl import RoleSpec, TokenSpec
from nodestate.errors import ResponseError
from nodestate.model.acl import PolicyLink, RoleLink
from nodestate.testing import running_cluster
from tests.server.web.driving import (
    MARKUP,
    PHONE,
    assert_accessible,
    assert_shown_well,
    click,
    client_tokens,
    headline,
    main,
    rows,
)

pytestmark = pytest.mark.release

READS_NODES = 'node { policy = "read" }'
LISTS_SHOP = """namespace "*" {
  capabilities = ["read-job"]
  variables { path "shop/*" { capabilities = ["list"] } }
}"""


@pytest.fixture(scope="module")
def url(browser):
    with running_cluster(settings={"acl_enabled": True}) as cluster:
        yield cluster.url


@pytest.fixture(scope="module")
def root(url):
    """A client with a management token."""
    with SyncClient(url) as client:
        secret = client.acl.bootstrap().secret_id
    with SyncClient(url, token=secret) as client:
        yield client


def link_of(url, token, path=""):
    """Return the address that `ui -authenticate` opens."""
    with SyncClient(url, token=token.secret_id) as client:
        secret = client.acl.create_one_time_token().one_time_secret_id
    return f"{url}/ui/{path}?ott={secret}"


def signed_in_as(page):
    return page.locator("header .access")


def test_a_sign_in_link_works_once_and_asks_before_replacing_a_token(url, root, page):
    tokens = client_tokens(root, ann=READS_NODES, eve=READS_NODES)
    own, foreign = link_of(url, tokens["ann"]), link_of(url, tokens["eve"])

    page.goto(f"{own}&by=rack")
    expect(signed_in_as(page)).to_have_text("ann")
    assert page.url.endswith("/ui/?by=rack")

    page.goto(foreign)
    expect(main(page)).to_contain_text("You are signed in as ann.")
    assert_accessible(page)
    addresses = page.evaluate("navigation.entries().map((one) => one.url).join()")
    assert "by=rack" in addresses
    assert "ott" not in addresses
    click(page, "button", "Keep my token")
    expect(headline(page)).not_to_contain_text("link")
    expect(signed_in_as(page)).to_have_text("ann")

    page.goto(foreign)
    click(page, "button", "Switch to")
    expect(signed_in_as(page)).to_have_text("eve")

    page.goto(own)
    click(page, "button", "Switch to")
    expect(main(page)).to_contain_text("It was used already")
    expect(signed_in_as(page)).to_have_text("eve")


def make_a_policy(page, root):
    root.acl.put_policy("taken", READS_NODES)
    click(page, "button", "New policy")
    problem = main(page).get_by_role("alert")
    page.get_by_label("Name", exact=True).fill("taken")
    click(page, "button", "Create the policy")
    expect(problem).to_contain_text("is taken")
    assert root.acl.policy("taken").rules == READS_NODES
    page.get_by_label("Name", exact=True).fill("ops")
    page.get_by_label("Description").fill(MARKUP)
    page.get_by_label("Rules").fill('\nnode { policy = "fly" }')
    click(page, "button", "Create the policy")
    expect(problem).to_have_text(re.compile("^failed to parse rules.*line 2"))
    assert_accessible(page)
    page.get_by_label("Rules").fill(READS_NODES)
    click(page, "button", "Create the policy")
    expect(headline(page)).to_have_text("ops")


def test_policies_and_tokens_are_made_and_deleted(url, root, page):
    spec = TokenSpec(name="admin", type="management", expiration_ttl="8h")
    admin = root.acl.create_token(spec)
    page.emulate_media(color_scheme="dark")
    page.set_viewport_size(PHONE)
    page.goto(link_of(url, admin, "settings/policies"))
    make_a_policy(page, root)

    click(page, "link", "Policies")
    click(page, "link", "Tokens")
    click(page, "button", "New token")
    page.get_by_label("Name", exact=True).fill(MARKUP)
    page.get_by_label("ops").check()
    for typed, refusal in (("soon", "such as 7d"), ("7d", "expiry of at most 24h.")):
        page.get_by_label("Expires after").fill(typed)
        click(page, "button", "Create the token")
        expect(main(page).get_by_role("alert")).to_contain_text(refusal)
    page.get_by_label("Expires after").fill("0.25d 2h")
    click(page, "button", "Create the token")
    secret = page.get_by_label("New secret").locator("code").inner_text()
    with SyncClient(url, token=secret) as client:
        made = client.acl.own_token()
    assert (made.policies, made.expiration_ttl) == (("ops",), "8h0m0s")
    assert_shown_well(page)
    click(page, "button", "Done")
    expect(main(page)).not_to_contain_text(secret)

    root.acl.create_role(RoleSpec(name="crew", policies=[PolicyLink(name="ops")]))
    root.acl.create_token(
        TokenSpec(name="by-role", type="client", roles=[RoleLink(name="crew")])
    )
    click(page, "link", MARKUP)
    expect(main(page)).to_contain_text(made.accessor_id)
    click(page, "link", "ops")
    click(page, "button", "Delete…")
    expect(main(page)).to_contain_text(re.compile("in use by 2 tokens .* 1 role"))
    assert_shown_well(page)
    click(page, "button", "Delete ops")
    expect(rows(page).filter(has_text="taken")).to_be_visible()
    assert "ops" not in {one.name for one in root.acl.policies()}

    click(page, "link", "Tokens")
    click(page, "link", "Bootstrap Token")
    click(page, "button", "Delete…")
    expect(main(page)).to_contain_text("last management token that does not expire")
    click(page, "link", "Tokens")
    rows(page).get_by_role("link", name="admin").click()
    click(page, "button", "Delete…")
    expect(main(page)).to_contain_text("you will be signed out")
    expect(main(page)).not_to_contain_text("last management token")
    click(page, "button", "Delete admin")
    expect(headline(page)).to_have_text("This cluster asks for a token")
    with pytest.raises(ResponseError, match="not found"):
        root.acl.token(admin.accessor_id)


def test_a_client_token_sees_only_permitted_search_results_and_actions(url, root, page):
    token = client_tokens(root, vera=LISTS_SHOP)["vera"]
    root.namespaces.put("team")
    secret = root.acl.own_token().secret_id
    with SyncClient(url, token=secret, namespace="team") as team:
        for path in "shop/db", "bank/shop":
            team.variables.put(path, {"k": "v"})
    names = [{"ServiceName": name} for name in ("Shop-api", "other")]
    listed = [{"Namespace": "default", "Services": names}]
    page.route(re.compile(r"/v1/services\?"), lambda route: route.fulfill(json=listed))

    page.goto(link_of(url, token, "settings/policies"))
    expect(rows(page)).to_have_text(["vera"])
    expect(main(page).get_by_role("button", name="New")).to_have_count(0)
    expect(main(page).get_by_role("link", name="Tokens")).to_have_count(0)

    page.get_by_role("combobox").fill("shop")
    expect(page.get_by_role("option")).to_have_text(
        ["Shop-apiservice in default", "shop/dbvariable in team"]
    )
    page.keyboard.press("ArrowDown")
    page.keyboard.press("Enter")
    expect(headline(page)).to_have_text("shop/db")


def test_a_new_secret_is_no_longer_offered_once_its_token_is_deleted(url, root, page):
    admin = root.acl.create_token(TokenSpec(name="boss", type="management"))
    page.goto(link_of(url, admin, "settings/all-tokens"))
    click(page, "button", "New token…")
    page.keyboard.insert_text("brief")
    click(page, "button", "management")
    click(page, "button", "Create the token")
    link = page.get_by_role("link", name="brief")

    root.acl.delete_token(link.get_attribute("href").rpartition("/")[2])

    expect(page.get_by_role("region", name="New secret")).to_contain_text("was deleted")
    root.acl.delete_token(admin.accessor_id)
