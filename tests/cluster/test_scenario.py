"""Tests that the lab's scenario files are parsed strictly, and read back as they were written."""

import pytest
from hypothesis import given, strategies as st

from cluster.faults.catalogue import CATALOGUE, CONDITIONS
from cluster.scenario import (
    Environment,
    Exhibit,
    Scenario,
    ScenarioError,
    Step,
    decode_scenario,
    encode_scenario,
    read_scenario,
)
from cluster.stage import TARGETS, Engine
from cluster.workload.operations import Follow, Read, RunJob, Workload, Write

WHOLE = Scenario(
    name="all that can be said",
    seed=7,
    servers=5,
    settings={"snapshot_entries": 12, "raft_heartbeat_s": 0.2},
    environment=Environment(delay_ms_max=20.0),
    workload=Workload(clients=2),
    exhibit=Exhibit(
        title='A "title"',
        story="Two lines,\nof which one has a \\ and a \x7f.\n",
        thread="https://example.org/1",
        flaw="none",
        violated="all",
    ),
    steps=(
        Step(at_ms=5, fault="kill", target="leader", for_ms=80),
        Step(at_ms=9, fault="slow", target="server1", parameters={"by_ms": 7}),
        Step(at_ms=9, fault="isolate", target="minority", until="snapshot_needed"),
    ),
    operations=(
        Write(at_ms=1, op=1, server="server1", verb="register", node="n0"),
        Read(at_ms=2, op=2, server="server2", node="n0", is_consistent=False),
        Follow(at_ms=3, op=3, server="server3", node="", wait_ms=9),
        RunJob(
            at_ms=4,
            op=4,
            server="server1",
            job="web",
            kind="service",
            count=2,
            max_parallel=1,
            cpu=100,
        ),
    ),
)


def test_a_scenario_reads_back_as_it_was_written():
    assert decode_scenario(encode_scenario(WHOLE)) == WHOLE


@pytest.mark.slow
@given(st.text(), st.text(min_size=80))
def test_any_text_reads_back_as_it_was_written(name, story):
    exhibit = Exhibit(title=name, story=story, thread="", flaw="", violated="")
    scenario = Scenario(name=name, exhibit=exhibit)

    assert decode_scenario(encode_scenario(scenario)) == scenario


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("name = 1", "name: Expected `str`, got `int`"),
        ("name = 'x'\nname = 'y'", "no TOML: Cannot overwrite a value (at"),
        ("seed = 1", "missing required field `name`"),
        ("name = 'x'\nsede = 1", "contains unknown field `sede`"),
        ("name = 'x'\nservers = 9", "servers: Expected `int` <= 5"),
        ("name = 'x'\nsteps = 1", "steps: not a list of tables"),
        ("name = 'x'\nsteps = [1]", "steps[0]: not a table"),
        ("name = 'x'\nsettings = { segment_byte = 1 }", "is it 'segment_bytes'?"),
        ("fault = 'kil'", "steps[0].fault: 'kil' is not known; is it 'kill'?"),
        ("fault = 'kill', target = 'server4'", "steps[0].target: 'server4' is not"),
        ("fault = 'kill', until = 'caught'", "steps[0].until: 'caught' is not known"),
        ("fault = 'kill', by_ms = 1", "steps[0].by_ms: for 'kill', 'by_ms' is not"),
        ("fault = 'pause', by_ms = 1", "not known; there is none"),
        ("fault = 'slow', by_ms = '1'", "steps[0].by_ms: '1' is no int"),
        ("fault = 'garble', kind = 'x'", "there are noise, half, giant"),
        ("fault = 'slow', parameters = { by_ms = 1 }", "say them beside the fault"),
    ],
)
def test_an_invalid_scenario_is_refused_with_the_reason(text, complaint):
    if text.startswith("fault"):
        text = f"name = 'x'\nsteps = [{{ at_ms = 1, {text} }}]"

    with pytest.raises(ScenarioError) as caught:
        decode_scenario(text)

    assert complaint in str(caught.value)


def test_the_error_for_an_invalid_scenario_file_names_the_file(tmp_path):
    path = tmp_path / "wrong.toml"
    path.write_text("seed = 1")

    with pytest.raises(ScenarioError, match=r"wrong\.toml: "):
        read_scenario(path)


def test_a_fault_that_an_engine_lacks_is_listed_with_the_reason():
    scenario = Scenario(name="x", steps=(Step(at_ms=0, fault="limit_files"),))

    assert scenario.impossible(Engine.SIM) == {
        "limit_files": "simulated servers have none"
    }
    assert scenario.impossible(Engine.REAL) == {}


def test_the_catalogue_gives_a_reason_for_whatever_is_missing():
    for fault in CATALOGUE.values():
        assert bool(fault.absent) == (len(fault.engines()) < len(Engine))
        for parameter in fault.parameters:
            assert not parameter.choices or parameter.default in parameter.choices
    assert {fault.number for fault in CATALOGUE.values()} == set(range(41))
    assert not set(CONDITIONS) & set(TARGETS)
