"""Tests what happens to timestamps that a server gave out before it knew the cluster's time."""

import pytest

from nodestate.errors import NoLeaderError
from nodestate.replication.cluster_time import TIME_CORRECTED, ClusterClock
from tests.fakes import FakeClock


@pytest.mark.parametrize("behind_s", [86400, -86400])
@pytest.mark.parametrize("is_wrong_from_start", [False, True])
def test_a_wrong_stamp_is_refused_although_the_clock_is_right_again(
    behind_s, is_wrong_from_start
):
    own = FakeClock()
    true_offset_ns = own.now_ns() - round(own.monotonic_s() * 1e9)
    own.set_back(behind_s if is_wrong_from_start else 0)
    clock = ClusterClock(own)
    own.set_back(0 if is_wrong_from_start else behind_s)
    wrong_ns = clock.now_ns()
    own.set_back(-behind_s)

    clock.set(true_offset_ns, request_s_max=4)

    assert not clock.is_steady
    assert clock.confirms(clock.now_ns())
    with pytest.raises(NoLeaderError, match=TIME_CORRECTED):
        clock.confirms(wrong_ns)
    own.pause(4)
    clock.set(true_offset_ns, request_s_max=4)
    assert clock.is_steady
