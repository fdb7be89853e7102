"""Tests that the lab's clients record no answer of a real server as more certain than it was."""

import msgspec
import pytest

from cluster.history import (
    ALL_NODES,
    Answer,
    Verb,
    list_state,
    node_mark,
)
from cluster.real.sender import to_answer, to_request, to_seen
from cluster.workload.clients import WEIGHTS


@pytest.mark.parametrize(
    ("status", "outcome", "answer"),
    [
        (200, "", Answer.DONE),
        (404, "none", Answer.ABSENT),
        (409, "none", Answer.REFUSED),
        (400, "none", Answer.REFUSED),
        (429, "none", Answer.FAILED),
        (503, "none", Answer.FAILED),
        (504, "unknown", Answer.UNKNOWN),
        (500, "", Answer.UNKNOWN),
    ],
)
def test_a_5xx_answer_is_unknown_unless_the_server_says_nothing_was_applied(
    status, outcome, answer
):
    assert to_answer(status, outcome) is answer


def test_nomads_error_text_for_a_draining_node_is_recognized():
    text = b"can not set node's scheduling eligibility to eligible while it is draining"

    assert to_answer(409, "none", text) is to_answer(500, "", text) is Answer.DRAINING


def test_a_node_list_is_recorded_as_its_count_and_checksum():
    rows = [
        {
            "ID": name,
            "Status": "ready",
            "SchedulingEligibility": "eligible",
            "Drain": False,
            "ModifyIndex": 7,
        }
        for name in ("n1", "n2")
    ]
    marks = [node_mark(name, "ready eligible", 7) for name in ("n2", "n1")]

    seen = to_seen(ALL_NODES, Answer.DONE, msgspec.json.encode(rows))

    assert seen == list_state(sum(marks))
    assert seen.startswith("2 nodes ")
    assert to_seen(ALL_NODES, Answer.DONE, b"[]") == list_state(0)


def test_every_verb_that_clients_draw_maps_to_a_request():
    paths = {verb: to_request(verb, "id", 1, "word")[0] for verb in WEIGHTS}

    assert paths[Verb.DRAIN] == paths[Verb.UNDRAIN] == paths[Verb.CANCEL_DRAIN]
    assert len(set(paths.values())) == 7
