"""Tests the web page behind a proxy, which may give each request to another server.

Ordinary CI tests the servers' part, in `tests/server/api/test_status.py`.
"""

import pytest
from playwright.sync_api import expect

from tests.server.web.driving import details, headline, job, main

pytestmark = [pytest.mark.release, pytest.mark.usefixtures("browser")]

LIVE, OLD = "The one node is ready", "Last known: the one node is ready"


def cut_off(page, server, path, pattern):
    """Answer from now on as a server that gets no more entries."""
    old = page.request.get(server.url + path, headers={"X-Nodestate-Page": "1"})

    page.route(pattern, lambda route: route.fulfill(response=old))


@pytest.mark.parametrize("is_frozen", [False, True], ids=["cut_off", "frozen"])
def test_a_record_that_lacks_a_change_is_not_shown_as_live(server, page, is_frozen):
    node = server.add_node(Name="web1", External=True, NodeClass="small")
    path, held = f"/v1/node/{node.id}", []
    page.goto(f"{server.url}/ui/clients/{node.id}")
    expect(details(page)).to_contain_text("small")
    if is_frozen:
        page.route(f"**{path}?*", lambda route: held.append(route))  # noqa: PLW0108  Playwright marks the handler
    else:
        cut_off(page, server, path, f"**{path}?*")

    server.add_node(Name="web1", External=True, NodeClass="large")

    expect(headline(page)).to_have_text(OLD, timeout=10_000)
    for one in held:
        one.continue_()
    page.unroute(f"**{path}?*")
    expect(details(page)).to_contain_text("large")
    expect(headline(page)).to_have_text(LIVE)


def test_a_record_that_a_lagging_server_lacks_is_read_again(server, page):
    cut_off(page, server, "/v1/job/web", "**/v1/job/web?*")
    server.client.jobs.register(job())
    with page.expect_response("**/v1/job/web?*"):
        page.goto(f"{server.url}/ui/jobs/web")

    with page.expect_response("**/v1/job/web?*", timeout=10_000):
        page.unroute("**/v1/job/web?*")

    expect(main(page)).to_contain_text("main")


def test_the_stream_brings_what_a_lagging_servers_list_lacks(server, page):
    cut_off(page, server, "/v1/nodes", "**/v1/nodes?*")
    server.add_node(Name="web1", External=True)

    page.goto(server.url)

    expect(headline(page)).to_have_text(LIVE, timeout=10_000)
