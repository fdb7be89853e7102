"""Tests the order of the log's indexes that docs/internals/raft.md states, in simulated storms."""

import pytest

from cluster.commands.run import play_seeds
from nodestate.replication.replica import Replica


@pytest.mark.slow
def test_snapshot_applied_commit_and_last_index_are_in_order_after_every_tick(
    monkeypatch,
):
    seen = set()
    followers = set()
    tick = Replica._tick

    def tick_and_note(replica, engine):
        tick(replica, engine)
        journal = engine._journal
        seen.add(
            (
                journal.base_index(),
                replica.snapshots.log_ends().snapshot_index,
                engine.applied_index(),
                engine.commit_index(),
                journal.durable_index(),
                journal.last_index(),
            )
        )
        for peer_id in engine.configuration().ids():
            progress = engine._followers.get(peer_id)
            if progress is not None:
                followers.add(
                    (progress.match_index, progress.next_index, journal.last_index())
                )

    monkeypatch.setattr(Replica, "_tick", tick_and_note)

    play_seeds(range(1, 11), 3, kinds="all")

    for base, snapshot, applied, commit, durable, last in seen:
        assert base <= snapshot <= applied <= commit <= last
        assert base <= durable <= last
    for match, next_index, last in followers:
        assert match < next_index <= last + 1
    assert any(0 < base < snapshot < applied for base, snapshot, applied, *_ in seen)
    assert any(durable < applied for _, _, applied, _, durable, _ in seen)
    assert any(commit < durable for *_, commit, durable, _ in seen)
    assert followers
