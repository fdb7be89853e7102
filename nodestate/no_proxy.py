"""Lets a tool under test reach the test's servers although `HTTP_PROXY` is set.

This module is outside `testing`, because the pytest plugin loads it on Windows too.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

_HOST: Final = "127.0.0.1"


@contextmanager
def bypassing_proxies() -> Iterator[None]:
    """Add the servers' host to both spellings of `no_proxy`: tools differ in which they read."""
    before = {name: os.environ.get(name) for name in ("no_proxy", "NO_PROXY")}
    during = {}
    for name, value in before.items():
        # The default has the host twice, so that it differs from the plain host that a user's
        # fixture may set.
        hosts = value or before[name.swapcase()] or f"{_HOST},{_HOST}"
        # A star means every host only while it stands alone.
        is_covered = hosts == "*" or _HOST in hosts.split(",")
        during[name] = hosts if is_covered else f"{hosts},{_HOST}"
    os.environ.update(during)
    try:
        yield
    finally:
        for name, value in before.items():
            if os.environ.get(name) != during[name]:
                continue  # a fixture of wider scope has set it, for later tests too
            if value is None:
                del os.environ[name]
            else:
                os.environ[name] = value
