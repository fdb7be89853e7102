"""The lab's model of a node against the state machine, step by step."""

from hypothesis import given, strategies as st

from cluster.checkers.node_model import STATES, STEPS
from cluster.expected import Kind, Write
from cluster.history import ABSENT, Answer, Verb, node_state
from tests.cluster.test_expected import KEY, Machine, refusal_status

WRITES = {
    Verb.REGISTER: Write(Kind.REGISTER, 1),
    Verb.READY: Write(Kind.STATUS, 1, "ready"),
    Verb.DOWN: Write(Kind.STATUS, 1, "down"),
    Verb.EVENT: Write(Kind.EVENT, 1, "hello"),
    Verb.OPEN: Write(Kind.ELIGIBILITY, 1, "eligible"),
    Verb.CLOSE: Write(Kind.ELIGIBILITY, 1, "ineligible"),
    Verb.DRAIN: Write(Kind.DRAIN, 1),
    Verb.UNDRAIN: Write(Kind.UNDRAIN, 1),
    Verb.PURGE: Write(Kind.PURGE, 1),
}
ANSWERS = {404: Answer.ABSENT, 409: Answer.DRAINING}


def state_of(machine: Machine) -> str:
    node = machine.state.node(KEY)
    if node is None:
        return ABSENT
    return node_state(node.status, node.scheduling_eligibility, drains=node.is_draining)


@given(st.lists(st.sampled_from([*WRITES, Verb.END_DRAIN]), max_size=30))
def test_it_does_and_answers_what_the_state_machine_does(verbs):
    machine, state = Machine(), ABSENT
    for verb in verbs:
        status = refusal_status(machine)
        after, answer, is_change = STEPS[verb][state]
        if verb is Verb.END_DRAIN:
            machine.end_drain()
        else:
            accepted = machine.write(WRITES[verb])
            told = ANSWERS[status] if accepted is None else Answer.DONE
            assert told is answer
            assert bool(accepted and accepted.index) is is_change
        state = after

        assert state == state_of(machine)


def test_every_verb_has_a_step_from_every_state():
    assert all(set(steps) == set(STATES) for steps in STEPS.values())
    assert set(STEPS) == set(Verb)
