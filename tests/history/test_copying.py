"""Tests how a server fills gaps in its history from peers, whose answers it cannot trust."""

import asyncio
import tracemalloc
from compression import zstd

import msgspec
import pytest
from msgspec.structs import replace

from nodestate.errors import DamagedChunkError, NoLeaderError
from nodestate.history import copying
from nodestate.history.chunks import UNPACKED_BYTES_MAX, Stored
from nodestate.history.recorder import UPKEEP_S
from nodestate.model.encoding import MSGPACK
from tests.build import key
from tests.frames import without_size
from tests.fsm.entries import eligibility
from tests.steps import finish

MIB = 1 << 20


class Peers:
    """Answers a server's requests from histories, or from functions."""

    def __init__(self, kept, **peers):
        self.kept, self.peers, self.asked = kept, peers, []
        self._answering = asyncio.Lock()
        kept.spawn(copying.fill_gaps(kept.history, lambda: [*self.peers], self._ask))

    async def _ask(self, peer_id, request):
        self.asked.append(peer_id)
        peer = self.peers[peer_id]
        if callable(peer):
            return peer()
        async with self._answering:
            return await copying.answer(
                peer.history, peer.replica.applied_index, request
            )

    async def rest(self, seconds=0.0):
        """Let time pass, and then a round of requests end."""
        await self.kept.rest(seconds)
        asked = None
        while asked != len(self.asked):
            asked = len(self.asked)
            for _ in range(4):
                async with self._answering:
                    await self.kept.rest(copying.PAUSE_S)


def refuse():
    raise NoLeaderError("No cluster leader")


@pytest.mark.slow
async def test_a_new_server_copies_a_peers_history_including_unwritten_entries(start):
    peer = start("peer")
    await peer.write(copying.COPIED_CHUNKS_MAX + 2, count=2)
    peer.change(3)
    kept = start(snapshot=peer.commands[:-1])
    kept.apply(peer.commands[-1])

    await Peers(kept, old=refuse, peer=peer).rest()

    await kept.check_from(1)
    assert await kept.page() == await peer.page()
    assert kept.events() == ["history begins anew", "history copied"]


async def chunks_given(peer, first=1):
    request = MSGPACK.encode((first, peer.index))
    given = await copying.answer(peer.history, peer.replica.applied_index, request)
    return [span[0] for span, *_ in msgspec.msgpack.decode(given)]


async def test_a_peer_sends_the_chunk_that_ends_where_the_gap_begins(kept):
    await kept.write(2)

    assert await chunks_given(kept, kept.index) == [kept.history.spans[-1].first]


async def test_a_peer_sends_its_newest_chunks_within_the_size_limits(kept, monkeypatch):
    await kept.write(2)
    await kept.write(byte_count=5000)
    assert await chunks_given(kept) == [11, 6, 1]

    monkeypatch.setattr(copying, "COPIED_CHUNK_BYTES_MAX", 5000)
    assert await chunks_given(kept) == [6, 1]
    monkeypatch.setattr(copying, "COPIED_BYTES", 1)
    assert await chunks_given(kept) == [6]


async def test_a_peers_request_finds_that_the_file_was_deleted(kept):
    await kept.write()
    kept.path.unlink()

    assert await chunks_given(kept) == []
    assert kept.events()[0] == "history file discarded"


async def test_a_snapshot_whose_last_entries_change_nothing_leaves_no_history_gap(
    start,
):
    peer = start("peer")
    await peer.write()
    peer.apply(eligibility("eligible", key(0)))
    assert peer.history.changed_index < peer.index
    kept = start(snapshot=peer.commands)

    await Peers(kept, peer=peer).rest()

    assert (await kept.page()).travel_begins.index == 0


async def test_the_gap_after_a_snapshot_install_is_filled_from_a_peers_chunks(start):
    peer = start("peer")
    await peer.write(3)
    kept = start()
    peers = Peers(kept, peer=peer)
    kept.apply(*peer.commands[:3])
    await peers.rest()
    assert peers.asked == []

    kept.replica.history = None
    state = kept.replica.state()
    state.on_change.clear()
    kept.apply(*peer.commands[3:12])
    kept.replica.history = kept.history
    kept.history.begin(state, kept.index)
    kept.apply(*peer.commands[12:])
    await peers.rest()

    await kept.check_from(1)


async def test_a_gap_that_arises_while_the_file_is_being_written_is_filled(
    start, monkeypatch
):
    peer, kept = start("peer"), start()
    await peer.write(3)
    peers = Peers(kept, peer=peer)
    kept.apply(*peer.commands[:3])
    check = kept.history.file.check

    async def install_snapshot():
        monkeypatch.setattr(kept.history.file, "check", check)
        kept.replica.history = None
        kept.replica.state().on_change.clear()
        kept.apply(*peer.commands[3:])
        kept.replica.history = kept.history
        kept.history.begin(kept.replica.state(), kept.index)

    await peers.rest()
    monkeypatch.setattr(kept.history.file, "check", install_snapshot)
    await peers.rest(UPKEEP_S)
    await peers.rest()

    await kept.check_from(1)


async def test_a_gap_among_the_entries_that_a_restart_replays_is_filled(start):
    peer, before = start("peer"), start()
    await peer.write(3)
    await before.write(3)
    await before.history.report(DamagedChunkError(6, "lost"))
    await before.stop()
    kept = start()
    peers = Peers(kept, peer=peer)
    await peers.rest()

    kept.apply(*peer.commands)
    await kept.history.save(kept.index)
    await peers.rest()

    await kept.check_from(1)


async def test_peers_without_history_are_retried_with_backoff_and_no_log_lines(start):
    peer = start("peer")
    await peer.write()
    kept = start(snapshot=peer.commands)
    peers = Peers(kept, peer=refuse)

    for _ in range(12):
        kept.clock.pause(50)
        await peers.rest()
    assert 3 < len(peers.asked) <= 10
    assert kept.events() == ["history begins anew"]

    peers.peers["peer"] = peer
    kept.clock.pause(copying.BACKOFF_S_MAX)
    await peers.rest()
    await kept.check_from(1)


@pytest.mark.slow
async def test_copying_history_stops_at_the_files_size_limit(start):
    peer = start("peer")
    await peer.write(30, byte_count=30_000)
    kept = start(snapshot=peer.commands, history_bytes_max=4 * MIB)
    peers = Peers(kept, peer=peer)

    await peers.rest()

    assert 2 * MIB < kept.disk_bytes() <= 4 * MIB
    assert (len(peers.asked), kept.history.gaps()) == (3, [])
    await kept.check_from((await kept.page()).begins.index + 1)


def with_span(**fields):
    return lambda one: [replace(one, span=replace(one.span, **fields))]


@pytest.mark.sweep
@pytest.mark.parametrize(
    "spoil",
    [
        lambda _: b"\xc1",
        lambda one: [replace(one, head=b"")],
        lambda one: [replace(one, head=zstd.compress(b"\x91" * 100_000))],
        lambda one: [replace(one, frames=one.frames[:-1] + b"?")],
        lambda one: [replace(one, frames=b"\x90")],
        lambda one: [one, one],
        with_span(first=-5),
        with_span(first=5, last=1),
        with_span(last=2**63),
        with_span(tables=" jobs "),
        lambda _: 1 / 0,
    ],
)
async def test_a_bad_answer_does_no_harm_and_the_next_peer_is_asked(start, spoil):
    peer = start("peer")
    await peer.write()
    (packed,) = await peer.history.file.read(peer.history.spans)
    kept = start(snapshot=peer.commands)

    await Peers(kept, bad=lambda: MSGPACK.encode(spoil(packed)), peer=peer).rest()

    await kept.check_from(1)
    assert kept.count("damages") == 0


@pytest.mark.parametrize(("first", "last"), [(1, 1), (3, 3)])
async def test_a_chunk_with_changes_outside_its_index_range_counts_as_damaged(
    kept, first, last
):
    kept.change(1)
    await kept.history.save(kept.index)
    kept.change(1)
    (batch,) = kept.history.unwritten(kept.index)
    batch.first, batch.last = first, last
    stored = Stored(finish(batch.pack({})).packed)

    with pytest.raises(DamagedChunkError, match="columns are of other entries"):
        stored.part("nodes").columns()


@pytest.mark.slow
@pytest.mark.parametrize("says_size", [True, False])
async def test_a_chunk_over_the_decompressed_size_limit_is_refused_without_unpacking(
    kept, says_size
):
    await kept.write()
    (packed,) = await kept.history.file.read(kept.history.spans)
    compress = zstd.compress if says_size else without_size
    large = replace(packed, head=compress(bytes(UNPACKED_BYTES_MAX + 1)))

    tracemalloc.start()
    try:
        with pytest.raises(DamagedChunkError, match="size"):
            Stored(large)
        assert tracemalloc.get_traced_memory()[1] < MIB
    finally:
        tracemalloc.stop()
