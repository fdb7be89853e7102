"""Tests what a rule's step records of the values that the rule's filter reads."""

import pytest
from msgspec.structs import replace

from nodestate.fsm.rule_cases import reading_of
from nodestate.model.node_rule import Step
from nodestate.server.calls.rule_filters import RuleFilter
from tests.build import key
from tests.fsm.ruling import Ruled, put_rule


def reading_for_drain(log, text):
    log.accept(put_rule(filter=text))
    log.tell(1)
    (step,) = log.due()
    wanted = RuleFilter(log.state.node_rules["disk"])
    return wanted.with_reading(log.state, replace(step, step=Step.DRAIN)).reading


@pytest.mark.parametrize(
    ("text", "change"),
    [
        ('not (Name == "db" or Name == "web")', {"name": "db"}),
        ('"db" not in Name', {"name": "db1"}),
        ('Address != "10.0.0.9"', {"http_addr": "10.0.0.9:4646"}),
        ('all Meta as k { k != "" and NodeClass != "db" }', {"node_class": "db"}),
    ],
)
def test_a_drains_reading_changes_when_the_node_leaves_the_filter(text, change):
    log = Ruled(1)
    reading = reading_for_drain(log, text)
    wanted = RuleFilter(log.state.node_rules["disk"])
    node = log.node(key(1))
    left = replace(node, **change)

    assert (wanted.matches(node), wanted.matches(left)) == (True, False)
    assert reading_of(log.state, node, reading.inputs) == reading
    assert reading_of(log.state, left, reading.inputs) != reading


def test_a_case_is_forgotten_without_reading_its_node_which_may_be_gone():
    log = Ruled(1)
    log.accept(put_rule(filter='Name != ""'))
    log.tell(1)
    (step,) = log.due()
    forgetting = replace(step, step=Step.FORGET, key=key(2), reading=None)
    wanted = RuleFilter(log.state.node_rules["disk"])

    assert wanted.with_reading(log.state, forgetting) == forgetting


def test_a_readings_checksum_stays_as_stored_logs_have_it():
    assert reading_for_drain(Ruled(1), 'Meta.rack == "r1"').checksum == 737_032_878
