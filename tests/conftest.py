"""The settings, hooks and fixtures that apply to all tests."""

import gc
import os
import signal
import sys

import pytest
from _pytest.unraisableexception import collect_unraisable
from hypothesis import HealthCheck, settings

from nodestate.cli.main import loading

# Import structlog without rich, as a server does: with rich, each logged traceback takes a tenth of
# a second.
with loading():
    import structlog

from nodestate.agents.host.folders import unmount_secrets
from nodestate.system.portable import MACOS_OPEN_FILES_MAX, allow_open_files
from tests.runner import fork_server

pytest_plugins = [
    "tests.runner.sweeps",
    "tests.runner.costs",
    "tests.runner.reports",
    "tests.runner.time_limits",
    "tests.runner.jitter",
]

WAITING_FOLDERS = (
    "cluster",
    "compat",
    "conformance",
    "machines",
    "manual",
    "rpc",
    "testing",
    "web",
)
"""The folders whose tests wait for real servers."""

# A machine's speed and load say nothing about the code, so hypothesis gets no deadline. Every run
# draws the same examples.
settings.register_profile(
    "unhurried",
    deadline=None,
    derandomize=True,
    database=None,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.load_profile("unhurried")

# Allow cached bytecode: hundreds of servers are started, and each would compile all its modules
# again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
# So would each run of pytest, which then takes three times as long to collect tests.
sys.dont_write_bytecode = False

# A test run in the background ignores SIGINT, and the programs that tests interrupt would too.
if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# A shell on macOS allows 256 open files, and some tests hold more connections.
allow_open_files(MACOS_OPEN_FILES_MAX)

# Collect garbage rarely. With the default thresholds, garbage collection takes a quarter of
# pytest's time to collect the tests.
gc.set_threshold(50_000, 20, 50)


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items):
    """Begin with the files that may take long, so that no worker ends long after the others."""
    slow = {item.path for item in items if item.get_closest_marker("slow")}
    stories = {item.path for item in items if item.get_closest_marker("release")}
    ranks = {
        path: (
            path not in stories,
            path not in slow,
            path.parent.name not in WAITING_FOLDERS,
        )
        for path in {item.path for item in items}
    }
    items.sort(key=lambda item: ranks[item.path])


def pytest_collection_finish() -> None:
    """Freeze all existing objects, so that garbage collections skip the modules and test items."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True, scope="module")
def default_logging():
    """Reset logging after each file: the lab and commands configure it for the whole process."""
    yield
    structlog.reset_defaults()


@pytest.fixture
def tmp_path(tmp_path):
    """Pytest's `tmp_path`, with tasks' secrets unmounted afterwards.

    An agent that runs as root and is killed leaves them mounted.
    """
    yield tmp_path
    unmount_secrets(tmp_path)


@pytest.fixture(autouse=True, scope="session")
def no_secrets_left(tmp_path_factory):
    yield
    unmount_secrets(tmp_path_factory.getbasetemp())


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    """Let each test start its processes through the fork server, unless it is marked `unforked`.

    That mark is for tests of the start itself, which must start processes as users do.
    """
    if item.get_closest_marker("unforked"):
        return (yield)
    with fork_server.forking():
        return (yield)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_teardown(item, nextitem):
    """Collect a test's garbage now, so that an unclosed socket fails the test that left it.

    Only the young generations are collected, which costs next to nothing. Garbage from a file's
    fixtures is older, and fails the file's last test.
    """
    yield
    item.funcargs.clear()
    item._request = False
    # A logged exception keeps all its frames alive.
    logs = item.config.pluginmanager.get_plugin("logging-plugin")
    logs.caplog_handler.reset()
    logs.report_handler.reset()
    if nextitem and nextitem.path == item.path:
        gc.collect(1)
    else:
        pytest_collection_finish()
    if item.config.pluginmanager.has_plugin("unraisableexception"):
        collect_unraisable(item.config)
