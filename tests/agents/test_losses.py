"""Tests which template changes only lose service instances, and when a node counts as
back from silence.

A change that only loses instances waits after the node's return, as they may be registered again.
"""

import pytest

from nodestate.agents.heartbeat_schedule import UNHEARD_S_MAX, HeartbeatSchedule
from nodestate.agents.host.templates.losses import is_only_a_loss
from nodestate.languages.templating import Dependency, Service, ServiceName

DB = Dependency("service", "db")
NAMES = Dependency("services")
SECRET = Dependency("variable", "secret")
ONE = Service(id="1", name="db", address="192.0.2.1", port=1)
TAGGED = ServiceName("db", ("primary",))


@pytest.mark.parametrize(
    ("before", "after", "is_loss"),
    [
        ({DB: (ONE,), SECRET: "old"}, {DB: (), SECRET: "old"}, True),
        ({DB: (ONE,), SECRET: "old"}, {DB: (), SECRET: "new"}, False),
        ({DB: (ONE,)}, {DB: (), SECRET: "new"}, False),
        ({NAMES: (TAGGED,)}, {NAMES: (ServiceName("db"),)}, True),
        ({NAMES: (ServiceName("db"),)}, {NAMES: (TAGGED,)}, False),
        (None, {DB: ()}, True),
        (None, {SECRET: "new"}, False),
    ],
)
def test_a_template_input_change_counts_as_lost_instances_only_if_it_adds_nothing(
    before, after, is_loss
):
    assert is_only_a_loss(before, after) is is_loss


@pytest.mark.parametrize(
    ("gives_signs", "gap_s", "has_returned"),
    [
        (True, UNHEARD_S_MAX + 1, True),
        (True, UNHEARD_S_MAX - 1, False),
        (False, UNHEARD_S_MAX + 1, False),
    ],
)
def test_with_signs_of_life_a_ping_gap_shorter_than_the_ttl_counts_as_an_outage(
    gives_signs, gap_s, has_returned
):
    schedule = HeartbeatSchedule(0.0)
    schedule.note_answer(200.0, 0.0)
    schedule.note_check_in(200.0 if gives_signs else None)

    schedule.note_counted_ping(gap_s)

    assert schedule.returned_s(gap_s + 1) == (gap_s if has_returned else 0.0)
