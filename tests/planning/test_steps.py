"""Long lists are filtered, mapped and sorted in steps of a bounded size."""

import pytest

from nodestate.model.steps import (
    RUN_RECORDS,
    STEP_RECORDS,
    filtered,
    mapped,
    ordered,
)
from tests.steps import finish


def odd(number):
    return number % 2


@pytest.mark.parametrize(
    ("count", "pauses"), [(STEP_RECORDS, 0), (2 * STEP_RECORDS + 1, 2)]
)
@pytest.mark.parametrize(("stepped", "built_in"), [(filtered, filter), (mapped, map)])
def test_filtering_and_mapping_yield_only_for_a_long_list(
    stepped, built_in, count, pauses
):
    items = range(count)

    assert finish(stepped(odd, items)) == list(built_in(odd, items))
    assert len(list(stepped(odd, items))) == pauses


@pytest.mark.parametrize(
    ("count", "pauses"), [(RUN_RECORDS, 0), (2 * RUN_RECORDS + 1, 6)]
)
def test_a_long_list_is_sorted_stably_in_steps(count, pauses):
    items = range(count)

    assert finish(ordered(items, odd)) == [*items[::2], *items[1::2]]
    assert len(list(ordered(items, odd))) == pauses
