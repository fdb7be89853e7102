"""Runs pytest in a subprocess, as another project would that has installed nodestate."""

from importlib.metadata import entry_points
from pathlib import Path

PLUGIN = "nodestate.pytest_plugin"
ROOT = Path(__file__).parent.parent
PLUGIN_PATH = ROOT / "nodestate/pytest_plugin.py"
OPTIONAL_PLUGINS = ("asyncio", "random_order", "schemathesis", "xdist")
FORKING = f"""
import runpy
forking = runpy.run_path({str(ROOT / "tests/runner/fork_server.py")!r})["forking"]()
forking.__enter__()
"""


def run(pytester, tests, *flags, plugins=()):
    """Run pytest in a project without settings; `tests` is one module's text, or texts by name."""
    files = tests if isinstance(tests, dict) else {"test_it": tests}
    pytester.makepyfile(**files)
    pytester.makeconftest(FORKING)
    installed = {point.value for point in entry_points(group="pytest11")}
    loading = () if PLUGIN in installed else ("-p", PLUGIN)
    unwanted = [f"-pno:{name}" for name in OPTIONAL_PLUGINS if name not in plugins]
    return pytester.runpytest_subprocess(*loading, *unwanted, "-W", "error", *flags)
