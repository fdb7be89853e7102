"""Tests the order in which the evaluation broker hands out evaluations, and how it retries them."""

import pytest
from msgspec.structs import replace

from nodestate.model.evaluation import Evaluation
from nodestate.model.job import JobKey, JobType
from nodestate.model.text import Timestamp
from nodestate.server.leader.broker import (
    DELIVERIES_MAX,
    FAILED_QUEUE,
    FIRST_DELAY_S,
    LATER_DELAY_S,
    NACK_TIMEOUT_S,
    DeliveryError,
    EvaluationBroker,
)
from tests.fakes import FakeClock, SequentialIds
from tests.server.leader.offices import rank

SECOND_NS = 1_000_000_000


class Desk:
    """A broker, and who takes from it."""

    def __init__(self):
        self.clock = FakeClock()
        self.ids = SequentialIds(jitter_value=0.0)
        self.broker = EvaluationBroker(self.clock, self.ids, rank)
        self._count = 0

    def put(self, id_, job_id="", **fields):
        self._count += 1
        known = {"id": id_, "job_id": job_id or id_, "create_index": self._count}
        evaluation = Evaluation(**(known | fields))
        self.broker.enqueue(evaluation)
        return evaluation

    def take(self, *queues):
        delivery = self.broker.dequeue(*([queues] if queues else []))
        assert delivery is not None
        return delivery

    def take_ids(self):
        """Take all that can be taken."""
        taken = []
        while (delivery := self.broker.dequeue()) is not None:
            taken.append(delivery.evaluation.id)
        return taken

    def is_empty(self):
        return len(self.broker._ready_ids) == 0 and self.broker.dequeue() is None

    def nack(self, delivery):
        self.broker.nack(delivery.evaluation.id, delivery.token)

    def ack(self, delivery):
        self.broker.ack(delivery.evaluation.id, delivery.token)


@pytest.fixture
def desk():
    return Desk()


def test_an_acked_evaluation_leaves_the_broker(desk):
    desk.put("e")
    first = desk.take()
    desk.nack(first)
    desk.clock.pause(FIRST_DELAY_S)
    second = desk.take()

    desk.ack(second)

    assert first.token != second.token
    assert len(desk.broker) == 0
    assert desk.broker.seconds_until_due() is None


def test_a_nacked_evaluation_is_redelivered_after_a_growing_delay(desk):
    desk.put("e")
    for delay_s in (FIRST_DELAY_S, LATER_DELAY_S):
        desk.nack(desk.take())
        assert desk.broker.seconds_until_due() == delay_s
        desk.clock.pause(delay_s - 0.01)
        assert desk.is_empty()
        desk.clock.pause(0.01)
    assert desk.take().evaluation.id == "e"


def test_a_job_has_one_outstanding_evaluation_at_a_time(desk):
    for number in (1, 2, 3):
        desk.put(f"a{number}", "job", namespace="one")
    for number in (1, 2):
        desk.put(f"b{number}", "job", namespace="two")
    assert len(desk.broker._ready_ids) == 2

    a1, b1 = desk.take(), desk.take()
    assert [a1.evaluation.id, b1.evaluation.id] == ["a1", "b1"]
    assert desk.is_empty()
    for done, expected in ((a1, "a2"), (b1, "b2")):
        desk.ack(done)
        assert len(desk.broker._ready_ids) == 1
        assert desk.take().evaluation.id == expected


def test_a_jobs_oldest_evaluation_is_next_whatever_its_priority(desk):
    desk.put("first", "job")
    desk.put("third", "job", create_index=9, priority=90)
    desk.put("second", "job", create_index=8, priority=10)

    desk.ack(desk.take())

    assert desk.take().evaluation.id == "second"


def test_evaluations_are_dequeued_by_priority_and_then_by_age(desk):
    for id_, priority in zip("edcba", (10, 30, 20, 30, 20), strict=True):
        desk.put(id_, priority=priority)

    assert desk.take_ids() == list("dbcae")


@pytest.mark.parametrize(("jitter", "kind"), [(0.0, "batch"), (0.99, "service")])
def test_a_priority_tie_between_job_types_is_broken_at_random(desk, jitter, kind):
    desk.put("s", type=JobType.SERVICE)
    desk.put("b", type=JobType.BATCH)
    desk.ids.jitter_value = jitter

    assert desk.take().evaluation.type == kind


def test_the_highest_priority_is_dequeued_first_across_job_types(desk):
    desk.put("s", type=JobType.SERVICE, priority=10)
    desk.put("b", type=JobType.BATCH, priority=20)
    desk.ids.jitter_value = 0.99

    assert desk.take_ids() == ["b", "s"]


def test_an_unacked_evaluation_is_redelivered_after_the_nack_timeout(desk):
    desk.put("e")
    delivery = desk.take()
    desk.clock.pause(10)
    assert desk.broker.seconds_until_due() == NACK_TIMEOUT_S - 10
    desk.clock.pause(NACK_TIMEOUT_S - 10)
    assert desk.is_empty()
    desk.clock.pause(FIRST_DELAY_S)

    assert desk.take().evaluation.id == "e"
    with pytest.raises(DeliveryError, match="Token does not match"):
        desk.ack(delivery)


def test_a_reset_restarts_the_nack_timeout(desk):
    desk.put("e")
    delivery = desk.take()
    desk.clock.pause(NACK_TIMEOUT_S - 1)
    desk.broker.reset("e", delivery.token)
    desk.clock.pause(NACK_TIMEOUT_S - 1)

    desk.ack(delivery)


def test_a_paused_nack_timeout_does_not_expire_until_it_is_reset(desk):
    desk.put("e")
    delivery = desk.take()
    desk.broker.pause("e", delivery.token)
    desk.clock.pause(10 * NACK_TIMEOUT_S)
    assert desk.is_empty()
    desk.broker.reset("e", delivery.token)
    desk.clock.pause(NACK_TIMEOUT_S - 1)
    assert desk.is_empty()
    desk.clock.pause(1)

    assert desk.is_empty()
    with pytest.raises(DeliveryError, match="not found"):
        desk.ack(delivery)


def fail(desk):
    """Have one evaluation delivered in vain as often as it may be."""
    for _ in range(DELIVERIES_MAX):
        desk.clock.pause(3 * LATER_DELAY_S)
        desk.nack(desk.take())


def test_an_evaluation_at_the_delivery_limit_goes_to_the_failed_queue(desk):
    """The job's later evaluations wait for the outcome."""
    desk.put("e", "job")
    fail(desk)
    desk.put("later", "job")
    desk.clock.pause(1000)
    assert desk.is_empty()

    desk.ack(desk.take(FAILED_QUEUE))

    assert desk.take().evaluation.id == "later"
    assert desk.broker.dequeue([FAILED_QUEUE]) is None


def test_an_ack_on_the_last_delivery_avoids_the_failed_queue(desk):
    desk.put("e")
    for _ in range(DELIVERIES_MAX - 1):
        desk.nack(desk.take())
        desk.clock.pause(3 * LATER_DELAY_S)
    desk.ack(desk.take())

    assert desk.broker.dequeue([FAILED_QUEUE]) is None
    assert len(desk.broker) == 0


def test_an_evaluation_enqueued_again_starts_a_new_delivery_count(desk):
    for _ in range(2):
        desk.put("e")
        for _ in range(DELIVERIES_MAX - 1):
            desk.nack(desk.take())
            desk.clock.pause(3 * LATER_DELAY_S)
        desk.ack(desk.take())

    assert len(desk.broker) == 0


def test_an_evaluation_with_a_wait_is_delayed_without_holding_up_its_job(desk):
    """A delayed evaluation does not hold up its job."""
    desk.put("e", "job", wait=10_000_000)
    desk.put("other", "job")

    desk.ack(desk.take())
    assert desk.is_empty()
    desk.clock.pause(0.01)

    assert desk.take().evaluation.id == "e"


def test_delayed_evaluations_are_delivered_in_wait_until_order(desk):
    for seconds in (2, 1, 3, -1):
        until = Timestamp(desk.clock.now_ns() + seconds * SECOND_NS)
        desk.put(str(seconds), wait_until=until)

    assert desk.take_ids() == ["-1"]
    for _ in range(3):
        assert desk.broker.seconds_until_due() == 1
        desk.clock.pause(1)
        desk.ack(desk.take())
    assert len(desk.broker) == 1


def test_an_evaluation_enqueued_twice_is_delivered_once(desk):
    evaluation = desk.put("e")
    desk.broker.enqueue(evaluation)
    delivery = desk.take()
    desk.broker.enqueue(evaluation)

    desk.ack(delivery)

    assert "e" not in desk.broker


def test_ack_nack_and_reset_refuse_a_wrong_token_or_id(desk):
    desk.put("e")
    delivery = desk.take()

    for speak in (desk.broker.ack, desk.broker.nack, desk.broker.reset):
        with pytest.raises(
            DeliveryError, match="Token does not match for Evaluation ID"
        ):
            speak("e", "other")
        with pytest.raises(DeliveryError, match="Evaluation ID not found"):
            speak("unknown", delivery.token)


def test_a_jobs_newest_waiting_evaluation_supersedes_older_ones(desk):
    """An evaluation stays if it was made for a time of its own, or has waited for room."""
    desk.put("running", "job")
    desk.put("one", "job")
    desk.put("room", "job", status="blocked")
    desk.put("asked", "job", wait_until=Timestamp(1))
    desk.put("two", "job")
    desk.put("newest", "job")
    desk.put("other")

    taken = desk.broker.take_superseded(JobKey(("default", "job")))

    assert [one.id for one in taken] == ["one", "two"]
    assert "one" not in desk.broker
    order = []
    while (delivery := desk.broker.dequeue()) is not None:
        order.append(delivery.evaluation.id)
        desk.ack(delivery)
    assert order == ["running", "room", "asked", "newest", "other"]


@pytest.mark.parametrize(
    ("trigger", "status", "answered"),
    [
        ("job-register", "complete", ["register", "scale"]),
        ("job-scaling", "complete", ["register", "scale"]),
        ("job-register", "failed", []),
        ("node-update", "complete", []),
    ],
)
def test_a_completed_evaluation_settles_register_and_scale_evaluations_in_its_snapshot(
    desk, trigger, status, answered
):
    desk.put("running", "job", triggered_by=trigger)
    desk.put("register", "job", triggered_by="job-register", modify_index=8)
    desk.put("scale", "job", triggered_by="job-scaling", modify_index=9)
    desk.put("node", "job", triggered_by="node-update", modify_index=9)
    desk.put("later", "job", triggered_by="job-register", modify_index=10)
    running = desk.broker.dequeue().evaluation

    taken = desk.broker.take_answered(replace(running, status=status, snapshot_index=9))

    assert [one.id for one in taken] == answered
    assert len(desk.broker) == 5 - len(answered)


@pytest.mark.parametrize("count", [0, 1])
def test_a_jobs_only_waiting_evaluation_is_not_superseded(desk, count):
    desk.put("running", "job")
    for number in range(count):
        desk.put(f"e{number}", "job")

    assert desk.broker.take_superseded(JobKey(("default", "job"))) == []


def test_hurry_ends_a_jobs_nack_delay_and_delivers_no_evaluation_twice(desk):
    key = desk.put("e").job_key
    desk.broker.hurry(key)
    desk.nack(desk.take())
    assert desk.is_empty()

    desk.broker.hurry(key)

    assert desk.take_ids() == ["e"]


def test_only_a_blocked_evaluation_is_ordered_by_its_job_modify_index():
    desk = Desk()
    desk.put("first", create_index=10)
    desk.put("pending", create_index=11, job_modify_index=1)
    desk.put("blocked", create_index=12, job_modify_index=2, status="blocked")

    assert desk.take_ids() == ["blocked", "first", "pending"]
