"""Tests with a real browser that a page under a foreign name gets nothing from an open server."""

import os

import pytest
from playwright.sync_api import sync_playwright

from cluster.browser import CHROMIUM, NO_CHROMIUM
from nodestate.local.processes import ServerProcess, lay_out
from tests.waiting import until

pytestmark = pytest.mark.release

NAMES = "--host-resolver-rules=MAP pages.example 127.0.0.1, MAP container 127.0.0.1, MAP * ~NOTFOUND"
HIDING = {"Accept-Language": "*", "User-Agent": "node"}
STATUS = "async options => (await fetch('/v1/vars', options)).status"


@pytest.fixture
def port(tmp_path):
    """Run a server that takes its address for a public one, and yield its port."""
    (files,) = lay_out(tmp_path, count=1, settings={"acl_enabled": False})
    port = files.http.rpartition(":")[2]
    # The system reads 127.1 as 127.0.0.1, so the test opens no port to the network.
    process = ServerProcess(files, {**os.environ, "NODESTATE_HTTP": f"127.1:{port}"})
    process.start()
    try:
        until(lambda: "server started" in files.log_path.read_text())
        yield port
    finally:
        process.kill()


@pytest.mark.skipif(CHROMIUM is None, reason=NO_CHROMIUM)
@pytest.mark.parametrize(
    ("name", "status"), [("pages.example", 403), ("container", 200)]
)
def test_a_browser_is_served_under_a_containers_name_but_not_a_websites(
    port, name, status
):
    with sync_playwright() as playwright:
        flags = ["--no-proxy-server", NAMES]
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=flags)
        page = browser.new_page()
        opened = page.goto(f"http://{name}:{port}/v1/regions")
        hidden = {"referrerPolicy": "no-referrer", "headers": HIDING}

        statuses = [
            opened.status,
            *(page.evaluate(STATUS, one) for one in ({}, hidden)),
        ]
        browser.close()

    assert statuses == [status] * 3
