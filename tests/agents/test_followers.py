"""Which doubted instances a template still keeps, just after its agent has changed servers."""

from types import SimpleNamespace

import pytest

from nodestate.agents.host.templates.reads import _Followers
from nodestate.templating import Service, Silence
from tests.fakes import FakeClock

HEALTHY = Service(id="a", name="web", address="10.0.0.1", port=80)
DOUBTED = Service(
    id="a", name="web", address="10.0.0.1", port=80, silence=Silence.DOUBTED
)


@pytest.mark.parametrize(
    ("last_answer", "silence"),
    [
        pytest.param([HEALTHY], Silence.SUSPECTED, id="listed"),
        pytest.param([DOUBTED], Silence.DOUBTED, id="dropped"),
        pytest.param([], Silence.DOUBTED, id="left out by a server of 0.5.0"),
    ],
)
def test_a_change_of_servers_brings_no_doubted_instance_back(last_answer, silence):
    clock = FakeClock()
    view = SimpleNamespace(back_s=float("-inf"), has_home=True)
    followers = _Followers(SimpleNamespace(views={0: view}), clock)
    followers.spared(last_answer)

    view.back_s = clock.monotonic_s()
    (seen,) = followers.spared([DOUBTED])

    assert seen.silence is silence
