"""Tests the allocation that stays after a cancelled drain, beside its newer but
stopped replacement.
"""

from tests.build import SECOND_NS
from tests.planning.test_start_first import Moving, web


def cancelled(wanted=None):
    return Moving(wanted).begin().stop_drain(0).rest()


def test_an_original_kept_by_a_cancelled_drain_is_replaced_while_canaries_wait():
    cluster = cancelled().register(web("new", update={"canary": 1})).rest()

    cluster.report(cluster.old, client_status="complete").lead().wait(120)

    assert [one.job_version for one in cluster.instances()] == [0]


def test_a_lost_original_of_a_cancelled_drain_waits_for_stop_after_disconnect():
    wanted = web(stop_after_client_disconnect=600 * SECOND_NS)
    cluster = cancelled(wanted).miss(0).lead()

    assert cluster.register(wanted).lead().live() == []
    cluster.wait(700)
    assert len(cluster.live()) == 1
