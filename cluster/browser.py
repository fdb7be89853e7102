"""A headless Chromium that reaches only this machine, for tests and measurements."""

import contextlib
import shutil
from collections.abc import Iterator
from typing import Final

from playwright.sync_api import Browser, sync_playwright

PROGRAMS: Final = ("chromium-headless-shell", "chromium", "chromium-browser")
"""The browsers to look for, in order. The headless shell renders the same pages without a window
around them, and so needs less processor time."""
CHROMIUM: Final = next(filter(None, map(shutil.which, PROGRAMS)), None)
NO_CHROMIUM: Final = "needs chromium on PATH"
FLAGS: Final = (
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-gpu",
    "--disable-quic",
    "--disable-sync",
    "--no-first-run",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost",
)


@contextlib.contextmanager
def running_browser() -> Iterator[Browser]:
    """Start Chromium with an empty profile; meanwhile this thread cannot run asyncio."""
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=FLAGS)
        with contextlib.closing(browser):
            yield browser
