"""A pytest plugin for `--all`. Without that flag, a run leaves out slow tests and many inputs.

A sweep is a test that tries one rule on many inputs; without `--all`, every eleventh is tried. The
mark `sweep` cuts a test's parameters, or else the examples that hypothesis draws. A test that loops
over its inputs itself passes them through `sliced`, or counts them with `size`.
"""

import math
import re
from collections import Counter

import pytest
from hypothesis import settings

STEP = 11
"""The step through a sweep's inputs without `--all`: one input in `STEP` is tried.

It is a prime, because a step of ten would try only even seeds, or one value of a parameter.
"""
EXAMPLES_MAX = 30
"""The maximum number of Hypothesis examples without `--all`, for a test that is not a sweep."""
QUICK = "not slow and not release"
SLOW_FILE = re.compile(rb"(?m)^pytestmark = \[?\s*pytest\.mark\.(slow|release)\b")
is_whole = False
"""Whether sweeps try all their inputs. Only then must a sweep come across every rare event."""


def sliced(inputs):
    return inputs if is_whole else inputs[::STEP]


def size(whole, part):
    """Return a fleet's size or a count of seeds: `whole` with `--all`, and else `part`."""
    return whole if is_whole else part


def pytest_addoption(parser):
    parser.addoption(
        "--all", action="store_true", help="all tests, with all their inputs"
    )


def pytest_configure(config):
    global is_whole  # noqa: PLW0603  test files read it while they are imported
    # A failure under `--all` is run again by its name or with `--lf`, and must fail again.
    is_rerun = config.getoption("lf", False) or any("::" in one for one in config.args)
    is_whole = config.option.all or is_rerun
    if not is_whole and not config.option.markexpr:
        config.option.markexpr = QUICK


def pytest_ignore_collect(collection_path, config):
    """In a quick run, skip files that are marked slow as a whole, to save their import."""
    if config.option.markexpr != QUICK or not collection_path.match("test_*.py"):
        return None
    # `False` would overrule pytest's own reasons to ignore a file.
    return True if SLOW_FILE.search(collection_path.read_bytes()) else None


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    """Without `--all`, reduce the cases of each test marked `sweep`, and Hypothesis's examples.

    This happens after `-k` has selected tests. A test's first case is always kept.
    """
    if is_whole:
        return
    counts, left_out = Counter(), set()
    for item in items:
        is_sweep = item.get_closest_marker("sweep")
        if is_sweep and counts[item.function] % STEP:
            left_out.add(item)
        counts[item.function] += 1
        if hasattr(item.function, "hypothesis"):
            whole = item.function._hypothesis_internal_use_settings
            count = min(whole.max_examples, EXAMPLES_MAX)
            if is_sweep and not hasattr(item, "callspec"):
                count = math.ceil(whole.max_examples / STEP)
            part = settings(whole, max_examples=count)
            item.function._hypothesis_internal_use_settings = part
    config.hook.pytest_deselected(items=list(left_out))
    items[:] = [item for item in items if item not in left_out]
