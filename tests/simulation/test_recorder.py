"""A simulated run is a history like any other, and the same run as without."""

import pytest

from cluster.checkers.everything import check_history
from cluster.checkers.log import PROMISES
from cluster.scenario import Scenario, Step, Workload
from cluster.simulation.recorder import Recorder
from cluster.simulation.storm import play
from cluster.verdicts import Result

SCENARIO = Scenario(
    name="a leader dies",
    duration_ms=3000,
    workload=Workload(operations_per_s=60, clients=6),
    steps=(Step(at_ms=1000, fault="kill", target="server1", for_ms=500),),
)


@pytest.mark.slow
def test_what_is_recorded_is_the_same_run_and_holds():
    recorder = Recorder(SCENARIO, replay="again")

    verdict = play(SCENARIO, look=recorder.look)

    assert verdict == play(SCENARIO)
    history = recorder.history()
    (fault,) = history.faults
    assert (fault.kind, fault.targets) == ("kill", ("server1",))
    assert fault.ended_ns - fault.began_ns == 500_000_000
    assert {state.role for state in history.servers} == {"leader", "follower"}
    results = {one.promise: one.result for one in check_history(history)}
    assert {results[promise] for promise in PROMISES} == {Result.HELD}
