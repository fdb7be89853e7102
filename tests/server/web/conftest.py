"""Fixtures with a real browser; a script error or a Content Security Policy block fails a test."""

import pytest
from playwright.sync_api import expect

from cluster.browser import CHROMIUM, NO_CHROMIUM, running_browser
from nodestate.local.processes import take_free_ports
from nodestate.testing import running_cluster

WAIT_MS_MAX = 30_000
DESKTOP = {"width": 1280, "height": 720}


# The browser lasts for one file, not for the session: asynchronous tests cannot run on this thread
# while it is open.
@pytest.fixture(scope="module")
def browser():
    if CHROMIUM is None:
        pytest.skip(NO_CHROMIUM)
    expect.set_options(timeout=WAIT_MS_MAX)
    with running_browser() as browser:
        yield browser


def _open_tab(browser):
    """Return a page in a context of its own, and a list that gets its errors and policy blocks."""
    faults = []

    def note(message):
        if "Content Security Policy" in message.text:
            faults.append(message.text)

    page = browser.new_page(reduced_motion="reduce", viewport=DESKTOP)
    page.on("pageerror", lambda error: faults.append(error.stack))
    page.on("console", note)
    return page, faults


# A file's tests share one tab, because a new tab costs as much as the rest of a short test.
@pytest.fixture(scope="module")
def shared_tab(browser):
    return _open_tab(browser)


@pytest.fixture
def page(shared_tab):
    page, faults = shared_tab
    faults.clear()
    page.set_viewport_size(DESKTOP)
    page.mouse.move(0, 0)
    page.emulate_media(color_scheme="light")
    yield page
    page.unroute_all(behavior="ignoreErrors")
    if page.url.startswith("http"):
        page.evaluate("sessionStorage.clear(), localStorage.clear()")
    page.goto("about:blank")
    assert faults == []


@pytest.fixture
def own_page(browser):
    """A page in a new tab, for a test that changes the page in a way that cannot be undone."""
    page, faults = _open_tab(browser)
    yield page
    page.close()
    assert faults == []


@pytest.fixture(scope="module")
def rpc_address():
    return f"127.0.0.1:{take_free_ports(1)[0]}"


@pytest.fixture(scope="module")
def shared_server(browser, rpc_address):
    with running_cluster(settings={"rpc": rpc_address}) as cluster:
        cluster.checkpoint()
        yield cluster


@pytest.fixture
def server(shared_server):
    yield shared_server
    shared_server.rewind()
