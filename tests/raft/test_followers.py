"""Tests what a leader sends to each follower, and how it tracks the follower's progress.

The `test_schedules_*.py` files in `tests/replication` test these rules together.
"""

from nodestate.raft.followers import (
    GATHERED_ENTRIES_MIN,
    IN_FLIGHT_BYTES_MAX,
    IN_FLIGHT_MESSAGES_MAX,
    SMALL_BYTES,
    Followers,
    LeaderState,
    Progress,
)
from nodestate.raft.messages import AppendReply
from nodestate.raft.rules import ConflictHint
from nodestate.storage.records import Entry
from tests.replication.fakes import MemoryJournal
from tests.replication.journals import append_all


class Sent:
    def __init__(self, journal):
        self.messages = []
        self.needed = []
        self.down = set()
        self.losses = []
        self.followers = Followers(
            journal,
            self._send,
            lambda peer: peer not in self.down,
            self.needed.append,
            lambda *loss: self.losses.append(loss),
        )

    def _send(self, peer, message):
        self.messages.append((peer, message))
        return True

    def send(self, *, is_heartbeat_due=False, is_round=False):
        self.messages.clear()
        leader = LeaderState(term=3, commit_index=2, is_sure=True, now_s=0.0)
        self.followers.send(
            leader, is_heartbeat_due=is_heartbeat_due, is_round=is_round
        )
        return self.messages


def progress_of(sent, peer):
    return sent.followers.get(peer)


def journal_of(count):
    journal = MemoryJournal()
    append_all(journal, [Entry(b"x", index, 1) for index in range(1, count + 1)])
    return journal


def ack(sequence, match):
    return AppendReply(3, sequence, True, match, 0, 0)


def test_new_followers_are_probed_once_and_then_only_at_heartbeats():
    sent = Sent(journal_of(4))
    sent.followers.set_members({"B": "b", "C": "c"}, 0.0)

    assert [peer for peer, _ in sent.send()] == ["B", "C"]
    assert sent.send() == []
    assert {peer for peer, _ in sent.send(is_heartbeat_due=True)} == {"B", "C"}


def test_nothing_is_sent_to_a_disconnected_follower():
    sent = Sent(journal_of(4))
    sent.followers.set_members({"B": "b", "C": "c"}, 0.0)
    sent.down.add("B")

    assert [peer for peer, _ in sent.send()] == ["C"]


def test_a_new_incarnation_resets_only_that_followers_progress():
    sent = Sent(journal_of(4))
    sent.followers.set_members({"B": "b", "C": "c"}, 0.0)
    sent.send()
    for peer in "BC":
        assert sent.followers.on_reply(peer, ack(2, 4), 1.0)

    sent.followers.set_members({"B": "b2", "C": "c"}, 2.0)

    assert progress_of(sent, "B").match_index == 0
    assert progress_of(sent, "C").match_index == 4
    sent.followers.set_members({"C": "c"}, 2.0)
    assert sent.followers.get("B") is None
    assert sent.followers.get("C") is not None


def test_only_a_responsive_replicating_follower_holds_back_compaction():
    sent = Sent(journal_of(9))
    sent.followers.set_members({"B": "b"}, 5.0)
    progress = progress_of(sent, "B")
    assert sent.followers.slowest_index(0.0) == 9  # a probe has matched nothing yet

    progress.is_probing, progress.match_index = False, 4
    assert sent.followers.slowest_index(5.0) == 4
    assert sent.followers.slowest_index(5.1) == 9

    progress.is_installing = True
    assert sent.followers.slowest_index(0.0) == 9


def test_a_read_index_round_sends_an_append_without_entries():
    sent = Sent(journal_of(4))
    sent.followers.set_members({"B": "b"}, 0.0)
    sent.send()
    sequence = sent.followers.next_sequence()

    ((_, message),) = sent.send(is_round=True)

    assert message.sequence == sequence
    assert (message.prev_index, message.entries) == (0, ())


def test_delayed_entries_follow_the_next_heartbeat_in_a_separate_message():
    journal = journal_of(4)
    sent = Sent(journal)
    sent.followers.set_members({"B": "b"}, 0.0)
    sent.send()
    sent.followers.on_reply("B", ack(1, 4), 0.0)
    journal.append(Entry(b"x", 5, 1))
    assert len(sent.send()) == 1
    journal.append(Entry(b"x", 6, 1))
    assert sent.send() == []

    (_, heartbeat), (_, message) = sent.send(is_heartbeat_due=True)

    assert heartbeat.entries == ()  # answered at once
    assert [entry.index for entry in message.entries] == [6]


def test_a_follower_behind_the_compacted_log_gets_heartbeats_and_a_snapshot():
    journal = journal_of(9)
    sent = Sent(journal)
    sent.followers.set_members({"B": "b"}, 0.0)
    sent.send()
    rejection = AppendReply(3, 1, False, 0, 1, 0)
    sent.followers.on_reply("B", rejection, 0.0)
    journal.shorten(6)

    assert sent.send() == []
    ((_, message),) = sent.send(is_heartbeat_due=True)

    assert (message.prev_index, message.entries) == (0, ())
    assert sent.needed == ["B"]
    progress_of(sent, "B").on_installed(7)
    ((_, message),) = sent.send()
    assert (message.prev_index, len(message.entries)) == (7, 2)


def test_an_acknowledgement_of_an_unsent_index_or_sequence_is_rejected():
    sent = Sent(journal_of(4))
    sent.followers.set_members({"B": "b"}, 0.0)
    sent.send()

    assert not sent.followers.on_reply("B", ack(1, 5), 0.0)
    assert not sent.followers.on_reply("B", ack(99, 4), 0.0)
    assert sent.followers.on_reply("nobody", ack(99, 99), 0.0)
    assert progress_of(sent, "B").match_index == 0


# A follower that was put back to an older copy of its disk


def having_acknowledged(index):
    sent = Sent(journal_of(index))
    sent.followers.set_members({"B": "b"}, 0.0)
    sent.send()
    sent.followers.on_reply("B", ack(1, index), 0.0)
    return sent


def reject(sent, message, *, log_end):
    reply = AppendReply(3, message.sequence, False, 0, log_end + 1, 0)
    sent.followers.on_reply("B", reply, 0.0)


def heartbeat(sent):
    _, message = sent.send(is_heartbeat_due=True)[-1]
    return message


def test_match_index_is_reset_only_when_a_probe_at_that_index_is_rejected():
    sent = having_acknowledged(9)
    first = heartbeat(sent)
    second = heartbeat(sent)
    reject(sent, first, log_end=4)
    probe = heartbeat(sent)
    reject(sent, second, log_end=4)
    assert (progress_of(sent, "B").match_index, sent.losses) == (9, [])

    reject(sent, probe, log_end=4)

    assert (progress_of(sent, "B").match_index, sent.losses) == (0, [("B", 9)])
    assert heartbeat(sent).prev_index == 4


def test_after_a_reset_only_replies_to_later_messages_raise_match_index():
    sent = having_acknowledged(9)
    progress_of(sent, "B").probe()
    probe = heartbeat(sent)
    earlier = heartbeat(sent)
    reject(sent, probe, log_end=4)
    ((_, later),) = sent.send()

    sent.followers.on_reply("B", ack(earlier.sequence, 9), 0.0)
    reject(sent, earlier, log_end=4)
    assert (progress_of(sent, "B").match_index, len(sent.losses)) == (0, 1)

    sent.followers.on_reply("B", ack(later.sequence, 9), 0.0)
    assert progress_of(sent, "B").match_index == 9


def test_a_followers_lost_entries_are_noticed_despite_a_late_acknowledgement():
    sent = having_acknowledged(9)
    last = heartbeat(sent)
    progress_of(sent, "B").probe()
    sent.followers.on_reply("B", ack(last.sequence, 9), 0.0)

    reject(sent, heartbeat(sent), log_end=4)
    reject(sent, heartbeat(sent), log_end=4)

    assert sent.losses == [("B", 9)]


def test_a_snapshot_install_undone_by_a_power_cut_is_not_reported_as_log_loss():
    sent = Sent(journal_of(9))
    sent.followers.set_members({"B": "b"}, 0.0)
    progress_of(sent, "B").on_match(2)
    progress_of(sent, "B").on_installed(7)

    reject(sent, heartbeat(sent), log_end=4)

    assert (progress_of(sent, "B").match_index, sent.losses) == (2, [])
    assert heartbeat(sent).prev_index == 4


# What a leader knows of one follower's log, and when it sends


def term_at(index):
    return 1 if index else 0


def note_sent(progress, sequence, last=0, byte_count=0):
    progress.on_sent(
        sequence, last_sent_index=last, commit_index=0, byte_count=byte_count
    )


def replicating():
    progress = Progress(last_index=4, now_s=0.0)
    note_sent(progress, 1)
    progress.on_answer(1, 0.0)
    progress.on_match(4)
    return progress


def test_only_one_probe_is_in_flight_at_a_time():
    progress = Progress(last_index=4, now_s=0.0)
    assert progress.may_send(9)

    note_sent(progress, 1)

    assert not progress.may_send(9)
    assert progress.next_index == 5


def test_batches_are_pipelined_once_the_followers_log_matches():
    progress = replicating()
    assert not progress.may_send(4)
    assert progress.may_send(9)

    note_sent(progress, 2, last=7, byte_count=10)
    assert progress.next_index == 8
    note_sent(progress, 3, last=9, byte_count=10)
    assert not progress.may_send(9)


def test_acknowledging_an_earlier_batch_does_not_lower_next_index():
    progress = replicating()
    note_sent(progress, 2, last=7, byte_count=10)
    note_sent(progress, 3, last=9, byte_count=10)

    progress.on_match(7)

    assert progress.match_index == 7
    assert progress.next_index == 10


def test_in_flight_bytes_are_bounded():
    progress = replicating()
    note_sent(progress, 2, last=7, byte_count=IN_FLIGHT_BYTES_MAX)
    assert not progress.may_send(9)

    progress.on_answer(3, 0.0)  # to a heartbeat: the disk is not done yet
    assert not progress.may_send(9)
    progress.on_match(7)
    assert progress.may_send(9)


def test_a_few_small_entries_wait_for_the_batch_in_flight():
    progress = replicating()
    first = progress.next_index
    assert progress.may_send(first)
    note_sent(progress, 2, last=first, byte_count=SMALL_BYTES - 1)

    assert not progress.may_send(first + GATHERED_ENTRIES_MIN - 1)
    assert progress.may_send(first + GATHERED_ENTRIES_MIN)

    progress.on_match(first)
    assert progress.may_send(first + 1)


def test_large_entries_do_not_wait_for_each_other():
    progress = replicating()
    first = progress.next_index
    note_sent(progress, 2, last=first, byte_count=SMALL_BYTES)

    assert progress.may_send(first + 1)


def test_in_flight_messages_are_bounded():
    progress = replicating()
    for number in range(IN_FLIGHT_MESSAGES_MAX):
        assert progress.may_send(999)
        note_sent(progress, 2 + number, last=5 + number, byte_count=1)

    assert not progress.may_send(999)
    assert progress.has_room()


def test_only_a_rejection_of_the_current_probe_moves_next_index():
    progress = Progress(last_index=9, now_s=0.0)
    note_sent(progress, 5)
    progress.on_rejection(4, ConflictHint(2, 0), term_at)
    assert progress.next_index == 10

    note_sent(progress, 6)  # a heartbeat at the same place
    progress.on_rejection(5, ConflictHint(6, 0), term_at)
    assert progress.next_index == 6
    progress.on_rejection(6, ConflictHint(3, 0), term_at)  # of the old place
    assert progress.next_index == 6
    assert progress.may_send(9)


def test_probing_after_a_lost_connection_starts_after_match_index():
    progress = replicating()
    note_sent(progress, 2, last=7, byte_count=10)

    progress.probe()

    assert progress.is_probing
    assert progress.next_index == 5
    assert progress.may_send(9)


def test_probing_again_without_a_match_keeps_next_index():
    progress = Progress(last_index=9, now_s=0.0)
    note_sent(progress, 1)

    progress.probe()

    assert progress.next_index == 10
    assert progress.may_send(9)


def test_a_commit_index_is_sent_to_a_follower_once():
    progress = replicating()
    assert progress.lacks_commit(4, 9)

    progress.on_sent(2, last_sent_index=4, commit_index=4, byte_count=0)

    assert not progress.lacks_commit(4, 9)
    assert progress.lacks_commit(5, 9)


def test_the_commit_index_is_sent_again_after_a_lost_connection():
    """An answer to an earlier message may be all that the next connection begins with."""
    progress = replicating()
    progress.on_sent(2, last_sent_index=4, commit_index=4, byte_count=0)
    progress.probe()

    progress.on_match(4)

    assert not progress.has_all(4, 4, is_commit_held=False)
    assert progress.lacks_commit(4, 4)


def test_a_followers_last_contact_is_the_send_time_of_the_answered_message():
    progress = Progress(last_index=4, now_s=0.0)
    progress.contact.on_sent(1, 10.0)
    progress.contact.on_sent(2, 11.0)

    progress.on_answer(1, 26.0)

    assert progress.contact.at_s == 10.0
