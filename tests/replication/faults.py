"""Lists the faults F1 to F23 of unmodified ("stock") PySyncObj, and our tests against each.

`docs/internals/raft.md` describes the faults. A test is evidence only if it fails with the fault. So each test
comes with a function that puts the stock behaviour back into our code, and `test_faults.py` checks
that the test then fails. `STOCK` shows that PySyncObj itself does behave so.
"""

import asyncio
import struct

import msgspec

from nodestate.errors import CorruptRecordError, OutcomeUnknownError
from tests.replication import stock_log as log, stock_parts as parts

_JOURNAL = "test_journal"
_LOG = "test_schedules_log"
_VOTES = "test_schedules_votes"
_MEMBERS = "test_schedules_members"
_OTHERS = "test_schedules_faults"

FAULTS = {
    "F1": {
        f"{_LOG}::test_pipelined_batches_are_sent_once_and_never_cut": log.send_again_what_is_on_its_way,
        f"{_VOTES}::test_a_delayed_append_does_not_truncate_the_log": log.cut_what_matches,
    },
    "F2": {
        f"{_OTHERS}::test_a_deposed_leader_that_needs_a_snapshot_does_not_commit_its_stale_entries": log.commit_own_tail_on_a_sign_of_life,
        f"{_MEMBERS}::test_a_snapshot_message_moves_no_index": log.commit_own_tail_on_a_chunk,
    },
    "F3": {
        f"{_LOG}::test_an_acknowledgement_of_an_earlier_term_counts_for_nothing": log.count_acknowledgements_of_any_term,
    },
    "F4": {
        f"{_OTHERS}::test_a_kill_anywhere_in_a_compaction_loses_nothing": parts.write_the_log_anew,
        f"{_OTHERS}::test_a_kill_between_a_snapshot_and_the_shortened_log_loses_nothing": log.clear_a_log_that_is_longer,
        "test_snapshotting::test_the_log_is_compacted_only_once_the_snapshot_is_durable": parts.shorten_before_it_is_durable,
    },
    "F5": {
        f"{_VOTES}::test_nothing_is_acknowledged_before_it_is_durable": log.acknowledge_at_once,
        f"{_VOTES}::test_a_leader_does_not_count_its_own_unsynced_entries_toward_a_commit": log.count_what_is_not_synced,
        f"{_JOURNAL}::test_power_loss_never_loses_a_durable_change": (
            parts.never_sync,
            CorruptRecordError,
        ),
        "test_journal_recovery::test_no_flipped_bit_silently_loses_or_changes_a_durable_record": (
            parts.ask_for_no_checksum,
            UnicodeDecodeError,
        ),
    },
    "F6": {
        f"{_VOTES}::test_a_vote_survives_a_crash": log.forget_the_vote,
        f"{_VOTES}::test_term_and_vote_are_durable_before_they_are_sent": log.acknowledge_at_once,
        f"{_OTHERS}::test_a_vote_that_cannot_be_read_stops_the_start": parts.take_damage_for_the_end,
        "test_replica::test_a_directory_that_lost_its_log_but_not_its_identity_does_not_start": parts.take_a_lost_log_for_none,
    },
    "F7": {
        "test_snapshot_transfer::test_a_file_that_cannot_be_loaded_is_not_installed": parts.acknowledge_what_failed,
        "test_snapshot_transfer::test_a_fully_received_snapshot_does_not_count_as_installed": parts.take_received_for_installed,
    },
    "F8": {
        f"{_OTHERS}::test_a_server_whose_snapshot_is_damaged_does_not_start": parts.begin_empty,
        f"{_OTHERS}::test_a_server_whose_snapshot_is_gone_does_not_start": parts.begin_without_what_is_gone,
        "test_pysyncobj::test_disabled_syncobj_methods_raise": parts.load_dumps_as_stock_does,
    },
    "F9": {
        f"{_OTHERS}::test_an_entry_is_applied_once_though_its_caller_goes_at_that_moment": parts.fail_with_the_caller,
        f"{_OTHERS}::test_each_entry_is_applied_once_under_its_own_index": log.apply_twice_behind_the_unknown,
    },
    "F10": {
        "test_pysyncobj::test_pysyncobjs_pickle_functions_raise": parts.arm_pickle,
        "test_hostile_bytes::test_no_decoder_of_peer_or_disk_bytes_runs_a_pickle": parts.unpickle_what_comes_in,
    },
    "F11": {
        f"{_VOTES}::test_a_new_leader_is_not_ready_before_its_own_entry_is_applied": log.call_every_leader_ready,
        f"{_VOTES}::test_a_leader_without_a_majority_steps_down": log.lead_for_ever,
        f"{_MEMBERS}::test_a_leader_that_is_cut_off_confirms_no_read": log.read_without_asking,
    },
    "F12": {
        f"{_VOTES}::test_one_vote_delivered_twice_elects_nobody": log.count_votes_by_number,
        f"{_VOTES}::test_a_vote_of_a_stranger_counts_for_nothing": log.count_votes_by_number,
        f"{_VOTES}::test_a_forged_reply_moves_no_index_out_of_bounds": log.believe_every_acknowledgement,
        "test_transport::test_a_new_connection_silences_the_old_one_of_the_same_peer": parts.listen_to_old_connections,
    },
    "F13": {
        "test_proposer::test_a_write_succeeds_although_its_connection_breaks_after_the_request": (
            parts.wait_on_a_lost_connection,
            OutcomeUnknownError,
        ),
        "test_proposer::test_a_reply_that_is_lost_does_not_matter_if_the_entry_comes": (
            parts.believe_replies_alone,
            OutcomeUnknownError,
        ),
        f"{_OTHERS}::test_a_proposal_that_could_not_be_sent_is_retried_once_sending_works": (
            parts.wait_for_what_was_not_sent,
            OutcomeUnknownError,
        ),
        "test_proposer::test_a_proposal_that_is_in_the_log_twice_is_applied_once": parts.apply_repeats,
        f"{_OTHERS}::test_a_proposal_whose_entry_comes_with_a_snapshot_is_answered": (
            parts.forget_who_waits_at_a_snapshot,
            OutcomeUnknownError,
        ),
        "test_attempts::test_an_installed_snapshot_ends_the_attempts_at_or_below_its_index": (
            parts.forget_who_waits_at_a_snapshot,
            asyncio.InvalidStateError,
        ),
    },
    "F14": {
        "test_replica::test_an_error_while_applying_stops_every_server_at_that_entry": parts.try_for_ever,
        f"{_OTHERS}::test_an_entry_that_cannot_be_applied_stops_the_server_at_each_start": parts.pass_over_what_fails,
        "test_proposer::test_a_command_that_cannot_be_decided_is_never_proposed": parts.find_out_in_the_log,
    },
    "F15": {
        f"{_LOG}::test_a_diverging_follower_catches_up_behind_many_batches": log.step_forward_again,
    },
    "F16": {
        "test_records::test_positions_and_offsets_are_not_limited_to_32_bits": (
            parts.count_in_32_bits,
            struct.error,
        ),
        "test_disk::test_a_full_disk_leaves_no_file_behind": parts.make_files_without_room,
    },
    "F17": {
        "test_snapshotting::test_a_failed_snapshot_is_retried_with_back_off_and_logged_once": parts.try_again_at_once,
        "test_snapshots::test_a_snapshot_corrupted_while_being_written_is_not_kept": parts.name_before_verifying,
    },
    "F18": {
        f"{_VOTES}::test_a_server_that_was_cut_off_deposes_nobody_on_its_return": log.stand_without_asking,
        f"{_VOTES}::test_a_vote_request_is_ignored_while_a_leader_is_heard": log.hear_every_candidate,
        f"{_VOTES}::test_a_leader_steps_down_on_a_reply_with_a_higher_term": log.tell_old_leaders_nothing,
    },
    "F19": {
        f"{_OTHERS}::test_a_restarted_follower_takes_its_commit_index_only_from_the_leader": log.keep_the_commit_index,
        "test_recovery::test_a_mark_does_not_commit_an_entry_of_another_term": log.believe_any_mark,
    },
    "F20": {
        f"{_OTHERS}::test_a_follower_a_little_behind_needs_no_snapshot": parts.keep_no_tail,
        f"{_MEMBERS}::test_a_snapshot_reply_counts_as_contact_with_the_follower": log.take_who_installs_for_dead,
        "test_snapshot_transfer::test_a_follower_keeps_answering_while_it_verifies_a_snapshot": parts.install_in_silence,
        "test_followers::test_in_flight_bytes_are_bounded": log.send_without_bounds,
        "test_transport::test_a_peer_that_does_not_keep_up_is_sent_nothing_more": parts.buffer_without_end,
    },
    "F21": {
        f"{_LOG}::test_entries_of_every_size_arrive_whole": (
            log.cut_entries_into_chunks,
            msgspec.DecodeError,
        ),
    },
    "F22": {
        f"{_OTHERS}::test_a_learner_that_is_not_there_yet_stops_no_writes": log.count_whoever_is_added,
        "test_entries::test_a_peer_may_propose_commands_and_barriers_only": parts.take_members_from_anybody,
        f"{_MEMBERS}::test_an_uncommitted_change_is_found_again_after_a_restart": log.ignore_changes_in_the_log,
        f"{_MEMBERS}::test_a_membership_change_applies_on_append_and_is_undone_on_truncation": log.remember_what_was_cut,
        f"{_MEMBERS}::test_a_removed_leader_commits_its_removal_without_counting_itself_and_hands_over": log.never_resign,
    },
    "F23": {
        "test_pysyncobj::test_one_tick_applies_a_bounded_number_of_entries": log.apply_all_at_once,
        "test_pysyncobj::test_one_tick_stops_applying_when_its_time_is_over": log.apply_all_at_once,
    },
}
"""By fault, its tests, each with the function that puts the fault back.

Where the function is paired with an exception, that exception counts as a failed assertion.
"""

STOCK = {
    "F1": {"cut": 3, "acknowledged": 9, "lost": 3},
    "F2": {"acknowledged": 1, "lost": 1},
    "F3": {"acknowledged": 5, "lost": 5},
    "F4": {"acknowledged": 20, "lost": 10, "kept": 0, "needed": 50},
    "F5": {"acknowledged": 50, "syncs": 0, "written": "v49", "read": "v94"},
    "F6": {"leaders": 2, "term": 1, "other_term": 1},
    "F7": {"match_index": 32, "applied": 0, "acknowledged": 40},
    "F8": {
        "role": "leader",
        "applied": 0,
        "acknowledged": 20,
        "dumpless_role": "leader",
        "dumpless_applied": 0,
    },
    "F9": {"on_leader": 2, "on_follower": 1, "last_applied": 2},
    "F10": {"sent": 3, "ran": 3},
    "F11": {
        "role": "leader",
        "is_ready": True,
        "applied": 0,
        "acknowledged": 50,
        "led_s": 30,
    },
    "F12": {
        "servers": 5,
        "role": "leader",
        "lone_role": "leader",
        "match_index": 999999999,
        "last_index": 2,
    },
    "F13": {"outcome": "LEADER_CHANGED", "applied": 2, "answers": 0},
    "F14": {"failed": 5, "ticks": 5, "failed_after": 3, "ticks_after": 3, "applied": 0},
    "F15": {"heartbeats": 100, "applied": 0, "acknowledged": 20},
    "F16": {
        "offset_gib": 4,
        "outcome": "raises struct.error",
        "file_mib": 64,
        "space": "not reserved",
    },
    "F17": {"dump": "half", "tries": 10, "ticks": 20},
    "F18": {"votes": 0, "role": "follower", "old_role": "leader"},
    "F19": {"applied_index": 8, "commit_index": 5},
    "F20": {"lacking": 3, "messages": 11, "answers": 0},
    "F21": {"entry_bytes": 131053, "last_pieces": 2, "errors": 1},
    "F22": {"acknowledged": 0, "members": 4, "members_after": 3},
    "F23": {"applied": 5000},
}
"""By fault, what stock PySyncObj does in `stock_schedules.py`. Each result is wrong behaviour."""

SCHEDULES = {
    "a1": f"{_LOG}::test_pipelined_batches_are_sent_once_and_never_cut",
    "a3": f"{_LOG}::test_a_diverging_follower_catches_up_behind_many_batches",
    "b1": f"{_LOG}::test_an_acknowledgement_of_an_earlier_term_counts_for_nothing",
    "c1": f"{_VOTES}::test_one_vote_delivered_twice_elects_nobody",
    "c2": f"{_VOTES}::test_a_vote_of_a_stranger_counts_for_nothing",
    "c3": f"{_VOTES}::test_term_and_vote_are_durable_before_they_are_sent",
    "c4": f"{_OTHERS}::test_a_vote_that_cannot_be_read_stops_the_start",
    "c5": f"{_VOTES}::test_a_leader_steps_down_on_a_reply_with_a_higher_term",
    "c6": f"{_VOTES}::test_a_vote_is_granted_again_to_the_same_candidate",
    "d1": f"{_VOTES}::test_nothing_is_acknowledged_before_it_is_durable",
    "d2": f"{_JOURNAL}::test_power_loss_never_loses_a_durable_change",
    "d3": "test_records::test_positions_and_offsets_are_not_limited_to_32_bits",
    "d5": f"{_OTHERS}::test_a_kill_anywhere_in_a_compaction_loses_nothing",
    "d6": f"{_OTHERS}::test_a_kill_between_a_snapshot_and_the_shortened_log_loses_nothing",
    "d7": f"{_JOURNAL}::test_a_full_disk_fails_the_journal_only_once_the_segment_is_full",
    "e1": f"{_OTHERS}::test_a_server_whose_snapshot_is_gone_does_not_start",
    "e2": f"{_OTHERS}::test_an_entry_that_cannot_be_applied_stops_the_server_at_each_start",
    "e3": f"{_OTHERS}::test_an_entry_is_applied_once_though_its_caller_goes_at_that_moment",
    "e4": f"{_OTHERS}::test_each_entry_is_applied_once_under_its_own_index",
    "e5": f"{_OTHERS}::test_a_restarted_follower_takes_its_commit_index_only_from_the_leader",
    "f1": f"{_VOTES}::test_a_server_that_was_cut_off_deposes_nobody_on_its_return",
    "f2": f"{_VOTES}::test_a_leader_without_a_majority_steps_down",
    "g1": f"{_OTHERS}::test_a_server_whose_snapshot_is_damaged_does_not_start",
    "g2": f"{_OTHERS}::test_a_snapshot_reply_does_not_advance_match_index",
    "g3": f"{_OTHERS}::test_a_follower_a_little_behind_needs_no_snapshot",
    "g4": f"{_MEMBERS}::test_a_snapshot_reply_counts_as_contact_with_the_follower",
    "g5": "test_snapshotting::test_a_failed_snapshot_is_retried_with_back_off_and_logged_once",
    "g6": "test_snapshots::test_a_snapshot_corrupted_while_being_written_is_not_kept",
    "g8": "test_transport::test_a_peer_that_does_not_keep_up_is_sent_nothing_more",
    "h1": "test_proposer::test_a_write_succeeds_although_its_connection_breaks_after_the_request",
    "h2": "test_proposer::test_a_reply_that_is_lost_does_not_matter_if_the_entry_comes",
    "h3": f"{_OTHERS}::test_a_proposal_that_could_not_be_sent_is_retried_once_sending_works",
    "h4": "test_proposer::test_a_proposal_that_is_in_the_log_twice_is_applied_once",
    "h5": f"{_OTHERS}::test_a_proposal_whose_entry_comes_with_a_snapshot_is_answered",
    "h6": f"{_OTHERS}::test_a_deposed_leaders_proposal_is_retried_after_a_snapshot_install",
    "h7": "test_proposer::test_an_entry_that_was_replaced_is_proposed_again",
    "i1": f"{_LOG}::test_entries_of_every_size_arrive_whole",
    "j1": "test_entries::test_a_peer_may_propose_commands_and_barriers_only",
    "j2": f"{_MEMBERS}::test_an_uncommitted_change_is_found_again_after_a_restart",
    "j3": f"{_OTHERS}::test_a_learner_that_is_not_there_yet_stops_no_writes",
    "k1": "test_hostile_bytes::test_no_decoder_of_peer_or_disk_bytes_runs_a_pickle",
    "k10": f"{_VOTES}::test_malformed_entries_are_dropped",
    "k11": f"{_VOTES}::test_a_forged_reply_moves_no_index_out_of_bounds",
    "k12": "test_messages::test_a_length_beyond_the_limit_is_refused_before_anything_arrives",
    "r1": f"{_MEMBERS}::test_a_leader_that_is_cut_off_confirms_no_read",
    "r3": f"{_VOTES}::test_a_new_leader_is_not_ready_before_its_own_entry_is_applied",
    "r4": "test_transport::test_a_new_connection_silences_the_old_one_of_the_same_peer",
    "s1": f"{_OTHERS}::test_a_deposed_leader_that_needs_a_snapshot_does_not_commit_its_stale_entries",
}
"""By the label of a schedule in the audit of PySyncObj, the test that plays it on our code."""
