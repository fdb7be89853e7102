"""Tests the buffer of recent events: its bounds, its gaps, and what it saves to disk."""

from typing import get_args

import pytest

from nodestate.formats.secret import Secret
from nodestate.model.acl import ACLToken
from nodestate.model.allocation import Allocation
from nodestate.model.event import (
    ACLTokenUpserted,
    AllocationRemoved,
    Event,
    JobRegistered,
    JobStopped,
    NodePurged,
    NodeRegisteredEvent,
    StateRestored,
)
from nodestate.model.job import Job
from nodestate.model.node import Node, NodeKey
from nodestate.watches.event_buffer import (
    SIFTED_EVENTS_MIN,
    UNTOLD,
    EventBuffer,
    Gap,
    decode_entry,
    encode_entry,
)

KEY = NodeKey("a" * 32)
PURGED = NodePurged(KEY, Node(name="alpha"))


def history_of(*indexes, events_max=100, bytes_max=1 << 20):
    history = EventBuffer(events_max, bytes_max)
    for index in indexes:
        history.add(index, (PURGED,), 100)
    return history


def indexes_from(history, index):
    """Return what a consumer is given that wants all from an index on."""
    found = []
    while (entry := history.next_entry(index)) is not None:
        found.append(entry.index)
        index = entry.index + 1
    return found


def test_entries_are_read_in_order_from_any_index():
    history = history_of(3, 4, 7, 9)

    assert indexes_from(history, 0) == [3, 4, 7, 9]
    assert indexes_from(history, 4) == [4, 7, 9]
    assert indexes_from(history, 5) == [7, 9]
    assert indexes_from(history, 9) == [9]
    assert indexes_from(history, 10) == []
    assert indexes_from(EventBuffer(1, bytes_max=1 << 20), 0) == []


def test_the_oldest_entries_are_evicted_and_the_missing_index_is_recorded():
    history = history_of(1, 2, 5, 6, events_max=3)
    assert (history.missing_index, len(history)) == (1, 3)

    history.add(8, (PURGED, PURGED), 100)

    assert indexes_from(history, 0) == [6, 8]
    assert (history.missing_index, history._event_count) == (5, 3)


def test_the_event_buffer_is_bounded_in_bytes():
    history = history_of(*range(1, 9), bytes_max=500)

    assert indexes_from(history, 0) == [4, 5, 6, 7, 8]
    assert history.missing_index == 3

    history.add(9, (PURGED,), 501)
    assert indexes_from(history, 0) == [9]
    history.skip_to(20)
    for index in range(21, 29):
        history.add(index, (PURGED,), 100)
    assert len(history) == 5


def test_a_skip_frees_the_buffers_whole_capacity():
    history = EventBuffer(2, bytes_max=1 << 20)

    for first in (10, 20):
        history.skip_to(first - 1)
        for index in range(first, first + 3):
            history.add(index, (PURGED,), 100)

        assert indexes_from(history, 0) == [first + 1, first + 2]


def test_entries_loaded_from_disk_count_with_their_stored_size():
    stored = [decode_entry(encode_entry(one)) for one in history_of(1, 2, 3).up_to(3)]
    byte_count = stored[0].byte_count
    history = EventBuffer(100, bytes_max=2 * byte_count)

    history.restore(stored, missing_index=0, up_to_index=3)

    assert byte_count > len("alpha")
    assert (indexes_from(history, 0), history.missing_index) == ([2, 3], 1)


def test_the_newest_entry_stays_however_many_events_it_has():
    history = history_of(1, events_max=3)

    history.add(2, (PURGED,) * 10, 100)

    assert indexes_from(history, 0) == [2]


def test_unpublished_events_evict_no_entries():
    history = history_of(1, events_max=SIFTED_EVENTS_MIN)

    history.add(2, (AllocationRemoved(Allocation()),) * SIFTED_EVENTS_MIN, 100)

    assert indexes_from(history, 0) == [1, 2]
    assert set(get_args(Event)) >= UNTOLD


def test_a_snapshot_restore_clears_all_earlier_entries():
    history = history_of(1, 2)

    history.add(3, (StateRestored("r"),), 100)
    history.add(4, (PURGED,), 100)

    assert indexes_from(history, 0) == [4]
    assert history.missing_index == history.skipped_index == 3


@pytest.mark.parametrize(
    ("wanted", "changed", "expected"),
    [
        (0, 9, (6, None)),
        (6, 9, (6, None)),
        (9, 9, (9, None)),
        (10, 9, (10, None)),
        (11, 9, (10, Gap(11, 10))),
        (5, 9, (6, Gap(5, 6))),
        (5, 5, (6, Gap(5, 6))),
        (5, 4, (6, None)),
    ],
)
def test_a_consumer_starts_at_its_index_or_gets_a_gap(wanted, changed, expected):
    history = EventBuffer(100, bytes_max=1 << 20)
    history.skip_to(5)
    history.add(7, (PURGED,), 100)

    begun = history.begin(
        wanted, applied_index=9, kinds=[NodePurged], changed_index=changed
    )

    assert begun == expected


def test_evicted_events_of_unsubscribed_kinds_are_not_a_gap():
    history = EventBuffer(2, bytes_max=1 << 20)
    history.add(3, (PURGED,), 100)
    for index in (4, 5, 6, 7):
        history.add(index, (JobRegistered(Job()),), 100)

    def begin(wanted_index, kind):
        return history.begin(
            wanted_index, applied_index=7, kinds=[kind], changed_index=7
        )

    assert history.missing_index == 5
    assert begin(4, NodePurged) == (6, None)
    assert begin(3, NodePurged) == (6, Gap(3, 6))
    assert begin(5, JobRegistered) == (6, Gap(5, 6))
    assert begin(1, JobStopped) == (6, None)


def test_an_evicted_entry_loaded_from_disk_counts_as_missing_for_every_kind():
    stored = [decode_entry(encode_entry(one)) for one in history_of(3).up_to(9)]
    history = EventBuffer(1, bytes_max=1 << 20)
    history.restore(stored, missing_index=2, up_to_index=5)

    history.add(6, (PURGED,), 100)

    assert history.missing_index_of([JobStopped]) == 3


def test_forgetting_up_to_an_index_keeps_the_later_entries():
    history = history_of(3, 5, 8)

    history.forget_up_to(5)

    assert indexes_from(history, 0) == [8]
    assert history.missing_index == history.skipped_index == 5
    assert history._event_count == 1


def test_an_entry_round_trips_through_disk_without_its_secrets():
    history = EventBuffer(100, bytes_max=1 << 20)
    token = ACLToken(accessor_id="x", name="for tests")
    secret = "6f8d9c11-0000-4000-8000-000000000001"
    registered = NodeRegisteredEvent(KEY, Node(name="beta"), b"digest of a secret")
    history.add(4, (PURGED, registered, ACLTokenUpserted(token, Secret(secret))), 100)

    (entry,) = history.up_to(4)
    encoded = encode_entry(entry)
    back = decode_entry(encoded)

    assert secret.encode() not in encoded
    assert b"digest of a secret" not in encoded
    assert back.index == 4
    assert len(back.events) == 3
    assert back.decoded() == (
        PURGED,
        NodeRegisteredEvent(KEY, Node(name="beta"), b""),
        ACLTokenUpserted(token, None),
    )
    assert encode_entry(back) == encoded


def test_stored_entries_are_loaded_only_up_to_where_log_replay_begins():
    stored = [decode_entry(encode_entry(one)) for one in history_of(3, 5, 8).up_to(9)]
    history = EventBuffer(100, bytes_max=1 << 20)

    history.restore(stored, missing_index=2, up_to_index=5)
    history.add(6, (PURGED,), 100)

    assert indexes_from(history, 0) == [3, 5, 6]
    assert history.missing_index == 2

    history.restore(stored[2:], missing_index=7, up_to_index=5)

    assert indexes_from(history, 0) == []
    assert history.missing_index == 5
