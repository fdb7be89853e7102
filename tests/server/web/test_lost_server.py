"""Tests that a web page which nobody touches comes through the loss of its server."""

import pytest
from playwright.sync_api import expect

from nodestate.client import SyncClient
from nodestate.testing import running_cluster
from tests.cluster.running import STEADY
from tests.server.web.driving import click, details, headline, main

pytestmark = [pytest.mark.release, pytest.mark.usefixtures("browser")]

OLD_DATA_S_MAX = 5
NOT_UPDATED = "the server does not answer, or lags behind its leader"


@pytest.fixture(scope="module")
def cluster(browser):
    with running_cluster(3, settings=STEADY) as running:
        running.add_node(Name="web1", External=True)
        yield running


@pytest.fixture
def follower(cluster):
    """The files of a follower, in a cluster whose one node is open."""
    cluster.client.nodes.set_eligibility("web1", "eligible")
    leader = cluster.leader()
    return next(one.files for one in cluster.processes if one.files.url != leader)


def test_the_views_are_there_when_the_server_dies_before_the_first_click(
    cluster, follower, own_page
):
    page = own_page
    # Another late view asks for this one, so it is among the last.
    with page.expect_request_finished(lambda one: one.url.endswith("/views/logs.js")):
        page.goto(f"{follower.url}/ui/clients?as=list")
    expect(headline(page)).to_have_text("The one node is ready")

    with cluster.kill(follower.name):
        click(page, "link", "web1")
        expect(details(page)).to_contain_text("No outage is recorded")
        click(page, "link", "Variables")
        expect(headline(page)).to_have_text("Variables")


def test_a_view_that_was_out_of_reach_appears_when_its_server_returns(
    cluster, follower, own_page
):
    page = own_page

    def is_late(request):
        return request.method == "HEAD" or request.url.endswith("/variables.js")

    page.route(
        "**/ui/assets/**",
        lambda route: route.abort() if is_late(route.request) else route.continue_(),
    )
    page.goto(f"{follower.url}/ui/variables")
    expect(main(page)).to_contain_text("could not be loaded")

    page.unroute_all(behavior="ignoreErrors")

    expect(headline(page)).to_have_text("Variables")


@pytest.mark.parametrize(
    ("fault", "options"),
    [("pause", {}), ("partition", {}), ("partition", {"one_way": True})],
    ids=["paused", "cut_off", "cut_off_one_way"],
)
def test_old_data_is_marked_and_another_server_is_found(
    cluster, follower, own_page, fault, options
):
    page = own_page
    # The other servers are out of reach at first, so that the notice stays.
    page.route(lambda url: not url.startswith(follower.url), lambda one: one.abort())
    page.goto(follower.url)
    expect(headline(page)).to_have_text("The one node is ready")

    with getattr(cluster, fault)(follower.name, **options):
        expect(page.get_by_role("alert")).to_contain_text(NOT_UPDATED)
        expect(headline(page)).to_have_text("Last known: the one node is ready")
        with SyncClient(cluster.leader()) as client:
            client.nodes.set_eligibility("web1", "ineligible")

        page.unroute_all(behavior="ignoreErrors")

        expect(headline(page)).to_have_text("0 of 1 node are ready, 1 ineligible")
        expect(page.get_by_role("alert")).to_be_empty()


def test_a_paused_server_is_noticed_within_five_seconds(cluster, follower, own_page):
    page = own_page
    page.clock.install()
    page.goto(follower.url)
    expect(headline(page)).to_have_text("The one node is ready")

    with cluster.pause(follower.name):
        # The page's own time is counted, so that a slow machine cannot fail the test.
        page.clock.pause_at(page.evaluate("Date.now() / 1000") + OLD_DATA_S_MAX - 0.5)
        page.clock.run_for(500)

        expect(headline(page)).to_have_text("Last known: the one node is ready")


@pytest.mark.parametrize("fault", ["pause", "partition"])
def test_behind_a_proxy_the_streams_own_server_is_watched(
    cluster, follower, own_page, fault
):
    page = own_page
    leader = cluster.leader()
    streamed_by = follower.url

    def balance(route):
        is_stream = "/v1/event/stream" in route.request.url
        server = streamed_by if is_stream else leader
        route.continue_(url=route.request.url.replace(follower.url, server))

    page.route(f"{follower.url}/v1/**", balance)
    with page.expect_response(
        lambda one: "/v1/event/stream" in one.url and one.request.method == "GET"
    ):
        page.goto(follower.url)
    expect(headline(page)).to_have_text("The one node is ready")

    with getattr(cluster, fault)(follower.name):
        expect(headline(page)).to_have_text("Last known: the one node is ready")
