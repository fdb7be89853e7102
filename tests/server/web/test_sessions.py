"""Tests that the end of a session clears the page, and that a session outlasts a server."""

from datetime import UTC, datetime, timedelta

import pytest
from playwright.sync_api import expect

from cluster.workload.fleet import make_fleet, node_id
from nodestate.client import SyncClient
from nodestate.client.acl import TokenSpec
from nodestate.client_tls import client_context
from nodestate.local.processes import ServerProcess, lay_out, stop_all
from nodestate.testing import running_cluster
from tests.authorities import make_authority, server_pair, write_authority, write_pair
from tests.server.web.driving import (
    click,
    client_tokens,
    enter,
    headline,
    main,
    sign_in,
    visit,
)
from tests.waiting import until

pytestmark = pytest.mark.release

RUNS_JOBS = 'namespace "default" { policy = "write" }'
READS_VARIABLES = """namespace "default" {
  variables { path "*" { capabilities = ["list", "read"] } }
}"""
SECRET = "hunter2"
NOTICED_MS_MAX = 10_000


@pytest.fixture(scope="module")
def url(browser):
    with running_cluster(settings={"acl_enabled": True}) as cluster:
        yield cluster.url


@pytest.fixture(scope="module")
def root(url):
    with SyncClient(url) as client:
        secret = client.acl.bootstrap().secret_id
    with SyncClient(url, token=secret) as client:
        yield client


def as_without_a_leader(route):
    is_stale = "stale" in route.request.url
    route.fulfill(status=403 if is_stale else 503, body="not now")


def expect_refusal(page, token):
    expect(headline(page)).to_contain_text("token is unknown", timeout=NOTICED_MS_MAX)
    assert token.secret_id not in page.evaluate("JSON.stringify(sessionStorage)")


@pytest.mark.parametrize("end", ["deletion", "another page of the tab"])
def test_the_next_person_finds_no_draft(url, root, page, end):
    tokens = client_tokens(root, ann=RUNS_JOBS, eve=RUNS_JOBS)
    editor = main(page).locator("textarea").first
    page.goto(f"{url}/ui/jobs/run")
    sign_in(page, tokens["ann"].secret_id)
    editor.fill(SECRET)

    if end == "deletion":
        root.acl.delete_token(tokens["ann"].accessor_id)
        expect_refusal(page, tokens["ann"])
        sign_in(page, tokens["eve"].secret_id)
    else:  # as when "Back" brings the page out of the browser's cache
        store = "(secret) => sessionStorage.setItem('nodestate.token', secret)"
        page.evaluate(store, tokens["eve"].secret_id)
        page.evaluate("document.dispatchEvent(new Event('visibilitychange'))")

    expect(page.locator("header .access")).to_have_text("eve")
    visit(page, "/ui/jobs/run")
    expect(editor).to_have_value("")


def test_a_token_without_an_event_stream_loses_its_screen_within_seconds(
    url, root, page
):
    token = client_tokens(root, vera=READS_VARIABLES)["vera"]
    root.variables.put("db", {"password": SECRET})
    page.goto(f"{url}/ui/variables/var/db@default?q=typed")
    sign_in(page, token.secret_id)
    click(page, "button", "Show password")
    page.get_by_role("combobox").fill("typed")

    root.acl.delete_token(token.accessor_id)

    expect_refusal(page, token)
    expect(page.get_by_role("combobox")).to_have_value("")
    assert page.url == f"{url}/ui/"


def test_a_hidden_tab_drops_its_screen_before_it_is_shown_again(url, root, own_page):
    page, token = own_page, client_tokens(root, ann=RUNS_JOBS)["ann"]
    page.goto(f"{url}/ui/jobs/run")
    sign_in(page, token.secret_id)
    main(page).locator("textarea").first.fill(SECRET)
    page.evaluate("Object.defineProperty(document, 'hidden', { value: true })")
    page.evaluate("document.dispatchEvent(new Event('visibilitychange'))")

    root.acl.delete_token(token.accessor_id)

    expect_refusal(page, token)


def test_the_end_of_a_session_asks_no_question(url, root, own_page):
    page, questions = own_page, []
    page.on("dialog", lambda one: (questions.append(one.message), one.dismiss()))
    token = root.acl.create_token(TokenSpec(name="boss", type="management"))
    root.variables.put("db", {"password": "old"})
    page.goto(f"{url}/ui/variables/var/db%40default?q=typed")  # the page writes "@"
    sign_in(page, token.secret_id)
    click(page, "button", "Edit…")
    click(page, "button", "Show and change password")
    page.get_by_placeholder("Value").fill(SECRET)

    root.acl.delete_token(token.accessor_id)

    expect_refusal(page, token)
    assert questions == []
    assert "typed" not in page.url


@pytest.mark.parametrize("refused", ["acl/permissions", "event/stream"])
def test_a_follower_that_lags_ends_no_session(url, root, page, refused):
    token = client_tokens(root, ann=RUNS_JOBS)["ann"]
    editor = main(page).locator("textarea").first
    page.goto(f"{url}/ui/jobs/run")
    sign_in(page, token.secret_id)
    editor.fill(SECRET)

    page.route(f"**/v1/{refused}?*", as_without_a_leader)
    page.evaluate("document.dispatchEvent(new Event('visibilitychange'))")

    expect(page.get_by_role("alert").first).to_contain_text(
        "Not updated since", timeout=NOTICED_MS_MAX
    )
    expect(editor).to_have_value(SECRET)


def test_a_refusal_that_outlasts_an_election_ends_the_session(url, root, own_page):
    page, token = own_page, client_tokens(root, vera=READS_VARIABLES)["vera"]
    page.goto(f"{url}/ui/variables")
    sign_in(page, token.secret_id)
    expect(page.locator("header .access")).to_have_text("vera")
    page.route("**/v1/acl/permissions?*", as_without_a_leader)
    expect(page.get_by_role("alert").first).to_contain_text("Not updated since")

    page.clock.set_system_time(datetime.now(UTC) + timedelta(minutes=1))

    expect_refusal(page, token)


def test_a_link_keeps_its_address_when_it_replaces_a_live_token(url, root, page):
    page.goto(url)
    sign_in(page, client_tokens(root, ann=RUNS_JOBS)["ann"].secret_id)
    expect(page.locator("header .access")).to_have_text("ann")
    link = root.acl.create_one_time_token().one_time_secret_id
    page.goto(f"{url}/ui/jobs?q=web&ott={link}")
    expect(page.locator("header .access")).to_have_text("ann")

    click(page, "button", "Switch to the link's token")

    expect(page.locator("header .access")).to_have_text("Bootstrap Token")
    assert page.url == f"{url}/ui/jobs?q=web"


def test_a_write_is_not_retried_with_the_next_persons_token(url, root, own_page):
    page, tokens = own_page, client_tokens(root, ann=RUNS_JOBS, eve=RUNS_JOBS)
    page.goto(url)
    sign_in(page, tokens["ann"].secret_id)
    page.route("**/v1/var/*", lambda route: route.fulfill(status=503))
    write_and_switch = """async (secret) => {
      const { token, write } = await import("/ui/assets/live/api.js");
      write("/v1/var/db", {}).catch(() => {});
      token.set(secret);
    }"""
    sent = []
    page.on("request", lambda one: one.method == "PUT" and sent.append(one))

    page.evaluate(write_and_switch, tokens["eve"].secret_id)

    until(lambda: page.title() and len(sent) > 1)
    assert sent[1].headers["x-nomad-token"] == tokens["ann"].secret_id


def test_a_link_replaces_a_dead_token_without_a_question(url, root, page):
    token = client_tokens(root, ann=RUNS_JOBS)["ann"]
    page.goto(url)
    sign_in(page, token.secret_id)
    expect(page.locator("header .access")).to_have_text("ann")
    page.goto(f"{url}/ui/assets/icon.svg")
    root.acl.delete_token(token.accessor_id)

    link = root.acl.create_one_time_token().one_time_secret_id
    page.goto(f"{url}/ui/?ott={link}")

    expect(page.locator("header .access")).to_have_text("Bootstrap Token")


def test_a_policy_that_came_into_use_under_its_form_is_not_deleted(url, root, page):
    root.acl.put_policy("spare", RUNS_JOBS)
    page.goto(f"{url}/ui/jobs")
    sign_in(page, root.acl.own_token().secret_id)
    expect(page.locator("header .access")).to_have_text("Bootstrap Token")
    visit(page, "/ui/settings/policies/spare")
    click(page, "button", "Delete…")
    expect(main(page)).to_contain_text("No token, role or task has it")

    root.acl.create_token(TokenSpec(name="newcomer", type="client", policies=["spare"]))
    page.get_by_role("button", name="Delete spare").click(force=True)

    expect(main(page)).to_contain_text("in use by 1 token (newcomer)")
    assert root.acl.policy("spare").rules == RUNS_JOBS
    page.get_by_label("I agree").check()
    click(page, "button", "Delete spare")
    expect(page.get_by_role("status")).to_have_text("spare is deleted.")


def test_a_token_that_was_changed_under_its_form_is_not_deleted(url, root, page):
    token = client_tokens(root, unused=RUNS_JOBS)["unused"]
    page.goto(f"{url}/ui/jobs")
    sign_in(page, root.acl.own_token().secret_id)
    expect(page.locator("header .access")).to_have_text("Bootstrap Token")
    visit(page, f"/ui/settings/all-tokens/{token.accessor_id}")
    click(page, "button", "Delete…")

    root.acl.update_token(
        TokenSpec(accessor_id=token.accessor_id, name="deployer", type="management")
    )
    main(page).locator("form button.main").click(force=True)

    expect(page.get_by_role("button", name="Delete deployer")).to_be_disabled()
    page.get_by_label("I agree").check()
    click(page, "button", "Delete deployer")
    expect(page.get_by_role("status")).to_have_text("deployer is deleted.")


def test_a_new_policy_names_a_token_that_came_under_its_form(url, root, page):
    page.goto(f"{url}/ui/jobs")
    sign_in(page, root.acl.own_token().secret_id)
    expect(page.locator("header .access")).to_have_text("Bootstrap Token")
    visit(page, "/ui/settings/policies")
    click(page, "button", "New policy…")
    page.get_by_label("Name", exact=True).fill("fresh")
    expect(page.get_by_role("button", name="Create the policy")).to_be_enabled()

    root.acl.create_token(TokenSpec(name="heir", type="client", policies=["fresh"]))
    page.get_by_role("button", name="Create the policy").click(force=True)

    expect(main(page)).to_contain_text(
        "applies at once to 1 token (heir)", timeout=NOTICED_MS_MAX
    )
    page.get_by_label("I agree").check()
    click(page, "button", "Create the policy")
    expect(page.get_by_role("status")).to_have_text("fresh is created.")


def test_a_variable_that_may_not_be_read_is_not_told_as_deleted(url, root, page):
    writes = READS_VARIABLES.replace('"read"', '"read", "write"')
    token = client_tokens(root, wanda=writes)["wanda"]
    root.variables.put("db", {"password": SECRET})
    page.goto(f"{url}/ui/variables/var/db@default")
    sign_in(page, token.secret_id)
    click(page, "button", "Edit…")

    root.acl.put_policy("wanda", READS_VARIABLES.replace(', "read"', ""))

    form = main(page).locator("form")
    expect(form).to_contain_text("may no longer read it", timeout=NOTICED_MS_MAX)
    expect(form).not_to_contain_text("deleted")


@pytest.fixture
def tls_servers(tmp_path):
    """Three servers with HTTPS and ACLs, and the TLS context that trusts them."""
    authority = make_authority()
    cert, key = write_pair(tmp_path, "server", server_pair(authority))
    settings = {"acl_enabled": True, "http_tls_cert": cert, "http_tls_key": key}
    servers = [ServerProcess(one) for one in lay_out(tmp_path, settings=settings)]
    try:
        for server in servers:
            server.start()
        yield servers, client_context(ca_cert=write_authority(tmp_path, authority))
    finally:
        stop_all(servers)


def test_a_session_follows_a_failover_over_tls(browser, tls_servers):
    (first, *others), tls = tls_servers
    urls = [one.files.url for one in others]
    with SyncClient(urls, tls=tls) as client:
        until(client.status.leader)
        secret = client.acl.bootstrap().secret_id
    with (
        SyncClient(urls, tls=tls, token=secret) as client,
        browser.new_context(ignore_https_errors=True) as context,
    ):
        client.agents.register_batch(make_fleet([0]))
        page = context.new_page()
        page.goto(f"{first.files.url}/ui/clients/{node_id(0)}")
        sign_in(page, secret)
        expect(headline(page)).to_have_text("The one node is ready")
        page.evaluate("async () => (await import('/ui/assets/lazy.js')).loadViews()")

        first.kill()

        click(page, "button", "Close to new work…")
        enter(page, "after the failover")
        expect(headline(page)).to_contain_text("1 ineligible")
        assert client.nodes.read(node_id(0)).scheduling_eligibility == "ineligible"
        visit(page, "/ui/clients?as=holds")
        expect(main(page)).to_contain_text("after the failover")
        visit(page, "/ui/settings/all-tokens")
        expect(headline(page)).to_have_text("1 token")
