"""Sweeps try one rule on many inputs. Without `--all`, every eleventh input is tried.

The mark `sweep` cuts a test's parameters, or else the examples that hypothesis draws. A test
that loops over its inputs itself passes them through `sliced`.
"""

import math
from collections import Counter

import pytest
from hypothesis import settings

STEP = 11
"""A prime: a step of ten would meet only even seeds, or one value of a parameter."""
is_whole = False
"""Only a whole sweep has to come across every rare event."""


def sliced(inputs):
    return inputs if is_whole else inputs[::STEP]


def pytest_addoption(parser):
    parser.addoption("--all", action="store_true", help="with stories and whole sweeps")


def pytest_configure(config):
    global is_whole  # noqa: PLW0603  test files read it while they are imported
    # A failure under `--all` is run again by its name or with `--lf`, and must fail again.
    is_rerun = config.getoption("lf", False) or any("::" in one for one in config.args)
    is_whole = config.option.all or is_rerun
    if not is_whole and not config.option.markexpr:
        config.option.markexpr = "not story"


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    """Cut after `-k` has chosen, and keep the first case: a choice is never empty."""
    counts, left_out = Counter(), set()
    for item in items:
        if is_whole or not item.get_closest_marker("sweep"):
            continue
        if counts[item.function] % STEP:
            left_out.add(item)
        counts[item.function] += 1
        if hasattr(item.function, "hypothesis") and not hasattr(item, "callspec"):
            whole = item.function._hypothesis_internal_use_settings
            part = settings(whole, max_examples=math.ceil(whole.max_examples / STEP))
            item.function._hypothesis_internal_use_settings = part
    config.hook.pytest_deselected(items=list(left_out))
    items[:] = [item for item in items if item not in left_out]
