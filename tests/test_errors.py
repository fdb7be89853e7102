"""Tests the helpers for handled errors."""

import pytest

from nodestate.errors import drop_tracebacks


def raised():
    with pytest.raises(MemoryError) as caught:
        raise MemoryError
    return caught.value


def test_tracebacks_are_dropped_from_errors_that_led_to_each_other():
    first, second = raised(), raised()
    first.__context__, second.__context__ = second, first

    drop_tracebacks(first)

    assert (first.__traceback__, second.__traceback__) == (None, None)
