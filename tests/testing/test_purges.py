"""Tests when `nodestate test` counts a node's purge as made while work was still running there."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from nodestate.model.node import DrainStrategy, LastDrain, Node, NodeStatus
from nodestate.model.text import NANOSECONDS, Timestamp
from nodestate.testing import purges
from nodestate.testing.purges import BusyPurge, cuts_drain_short, is_busy


@pytest.mark.parametrize(
    ("node", "allocation", "expected"),
    [
        ({}, {}, True),
        ({}, {"ClientStatus": "pending"}, True),
        ({"status": NodeStatus.DOWN}, {}, False),
        ({}, {"NodeID": "other"}, False),
        ({"drain": True}, {"ClientStatus": "complete"}, False),
        ({"drain": True}, {"ClientStatus": "lost"}, False),
        ({}, {"DesiredStatus": "stop"}, False),
        ({}, {"DesiredTransition": {"Migrate": True}}, False),
        ({"drain": True}, {"DesiredStatus": "stop"}, True),
    ],
)
def test_node_and_allocation_status_decide_whether_a_node_is_busy(
    node, allocation, expected
):
    running = {"NodeID": "n1", "ClientStatus": "running", "DesiredStatus": "run"}
    fields = {"id": "n1", "status": NodeStatus.READY} | node

    assert is_busy(Node(**fields), [running | allocation]) is expected


NOW_NS = 100
PATIENT = DrainStrategy(deadline=50, force_deadline=Timestamp(NOW_NS + 1))


@pytest.mark.parametrize(
    ("drain", "status", "node", "allocation", "expected"),
    [
        (PATIENT, "draining", {}, {}, True),
        (PATIENT, "canceled", {}, {}, True),
        (DrainStrategy(deadline=0), "draining", {}, {}, True),
        (PATIENT, "complete", {}, {}, False),
        (None, "canceled", {}, {}, False),
        (DrainStrategy(deadline=-1), "draining", {}, {}, False),
        (
            DrainStrategy(deadline=50, force_deadline=Timestamp(NOW_NS)),
            "draining",
            {},
            {},
            False,
        ),
        (PATIENT, "draining", {"status": NodeStatus.DOWN}, {}, False),
        (PATIENT, "draining", {"last_drain": None}, {}, False),
        (PATIENT, "draining", {}, {"ClientStatus": "complete"}, False),
        (PATIENT, "draining", {}, {"NodeID": "other"}, False),
    ],
)
def test_drain_and_allocation_status_decide_whether_a_purge_cuts_a_drain_short(
    drain, status, node, allocation, expected
):
    stopping = {"NodeID": "n1", "ClientStatus": "running", "DesiredStatus": "stop"}
    fields = {
        "id": "n1",
        "status": NodeStatus.READY,
        "last_drain": LastDrain(status=status),
    }

    found = cuts_drain_short(
        Node(**fields | node), [stopping | allocation], drain, NOW_NS
    )

    assert found is expected


@pytest.mark.parametrize(
    ("status", "updated_s", "expected"),
    [("canceled", 8, True), ("canceled", 9, False), ("draining", 8, False)],
)
def test_a_canceled_drains_deadline_excuses_a_purge_only_if_it_had_passed_at_the_cancel(
    status, updated_s, expected
):
    drain = DrainStrategy(deadline=1, force_deadline=Timestamp(10 * NANOSECONDS))
    last = LastDrain(status=status, updated_at=Timestamp(updated_s * NANOSECONDS))
    node = Node(id="n1", status=NodeStatus.READY, last_drain=last)
    running = {"NodeID": "n1", "ClientStatus": "running"}

    assert cuts_drain_short(node, [running], drain, 20 * NANOSECONDS) is expected


class Log:
    """A client whose event stream has these entries from index 1 on; `None` is a gap."""

    def __init__(self, entries):
        self.entries, self.is_open = entries, False
        self.nodes = self.events = self

    def list(self, _query, per_page):
        return self

    async def answer(self):
        return SimpleNamespace(index=len(self.entries))

    def stream(self, *_topics, index, namespace, details):
        self.next_index, self.has_details, self.is_open = index, details, True
        return self

    async def __anext__(self):
        events = self.entries[self.next_index - 1]
        self.next_index += 1
        details = SimpleNamespace(time=Timestamp(NOW_NS)) if self.has_details else None
        return SimpleNamespace(gap=events is None, events=events, details=details)

    async def close(self):
        self.is_open = False


def node_event(kind, status="", drain=None):
    node = Node(
        id="n1",
        name="web1",
        status=NodeStatus.READY,
        drain=drain is not None,
        drain_strategy=drain,
        last_drain=LastDrain(status=status) if status else None,
    )
    return SimpleNamespace(topic="Node", type=kind, record=lambda _: node)


def allocation_event(key, desired):
    fields = {"NodeID": "n1", "ClientStatus": "running", "DesiredStatus": desired}
    return SimpleNamespace(
        topic="Allocation", key=key, record=lambda _: fields | {"ID": key}
    )


RUNS, STOPS = allocation_event("web", "run"), allocation_event("web", "stop")
DRAIN = node_event("NodeDrain", "draining", PATIENT)
CANCEL = node_event("NodeDrain", "canceled")
PURGE = node_event("NodeDeregistration")
CANCELLED_PURGE = node_event("NodeDeregistration", "canceled")


@pytest.mark.parametrize(
    ("entries", "expected"),
    [
        ([[RUNS], [PURGE]], [BusyPurge("n1", "web1", True, False)]),
        ([[RUNS, DRAIN, PURGE]], [BusyPurge("n1", "web1", True, False)]),
        (
            [[DRAIN], [STOPS], [CANCEL], [CANCELLED_PURGE]],
            [BusyPurge("n1", "web1", False, True)],
        ),
        ([[RUNS], [STOPS], [PURGE]], []),
        ([[allocation_event("logs", "run")], [PURGE]], []),
        ([[RUNS], None, [PURGE]], None),
    ],
)
async def test_purges_of_busy_nodes_are_detected_from_the_preceding_events(
    entries, expected, monkeypatch
):
    log = Log([[RUNS, PURGE], *entries])  # the first entry is of an earlier run
    monkeypatch.setattr(purges, "Client", lambda *_, **__: nullcontext(log))

    found = await purges.busy_purges_since(1, [], {"logs"}, [], "")

    assert (found, log.is_open) == (expected, False)
