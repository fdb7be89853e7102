"""Tests that an agent's restart does not delay the stop that `stop_on_client_after` demands.

The replacement of a single writer counts on that stop, which is called the fence.
"""

import pytest

from nodestate.agents.host.lifecycle import inputs
from nodestate.agents.host.lifecycle.health import CheckSummary
from nodestate.agents.host.lifecycle.record import Now
from nodestate.agents.host.lifecycle.steps import Act, Surroundings, next_steps
from tests.agents.assigned import SECOND, assigned
from tests.agents.virtual import task


@pytest.mark.parametrize(
    ("is_stopped", "stop_s", "taken_up_s", "signal_s"),
    [
        pytest.param(False, 30.0, 34.0, 35.0, id="the fence began the stop"),
        pytest.param(False, 1.0, 34.0, 37.0, id="no agent ran at the fence"),
        pytest.param(True, 1.0, 34.0, 35.0, id="the fence came during the stop"),
        pytest.param(True, 1.0, 10.0, 15.0, id="the fence is far off"),
    ],
)
def test_a_new_agents_wait_for_deregistration_does_not_delay_stop_on_client_after(
    is_stopped, stop_s, taken_up_s, signal_s
):
    group = {"Tasks": [task()], "StopAfterClientDisconnect": 10 * SECOND}
    start = Now(0.0, 1)
    record = inputs.received(assigned("service", group=group), "", start)
    (name,) = record.tasks
    around = Surroundings(
        True, {name}, CheckSummary(), ttl_end_s=20.0, kill_timeout_s_max=30.0
    )
    record = inputs.started(next_steps(record, around, start).record, name, "1", start)
    if is_stopped:
        record = inputs.unwanted(record)
    record = next_steps(record, around, Now(stop_s, 1)).record

    around = around._replace(taken_up_s=taken_up_s, ttl_end_s=taken_up_s)

    assert next_steps(record, around, Now(signal_s - 0.1, 1)).acts == []
    assert next_steps(record, around, Now(signal_s, 1)).acts == [(Act.SIGNAL, name)]
