"""A real browser. A script error, or anything that the policy blocks, fails the test."""

import pytest
from playwright.sync_api import expect

from cluster.browser import CHROMIUM, NO_CHROMIUM, running_browser

WAIT_MS_MAX = 30_000


# Not for the session: asynchronous tests cannot run on this thread while it is open.
@pytest.fixture(scope="module")
def browser():
    if CHROMIUM is None:
        pytest.skip(NO_CHROMIUM)
    expect.set_options(timeout=WAIT_MS_MAX)
    with running_browser() as browser:
        yield browser


@pytest.fixture
def page(browser):
    errors, messages = [], []
    with browser.new_context(reduced_motion="reduce") as context:
        page = context.new_page()
        page.on("pageerror", lambda error: errors.append(error.stack))
        page.on("console", lambda message: messages.append(message.text))
        yield page
    assert errors == []
    assert [text for text in messages if "Content Security Policy" in text] == []
