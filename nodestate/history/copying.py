"""Fills the gaps in one server's history from its peers, the newest changes first.

A request is a range of log indexes. The answer has the newest chunks that overlap the range. A peer
without a history refuses the request, as it refuses any request of an unknown kind.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

import msgspec

from nodestate.clock import in_slices, wait_or_set
from nodestate.errors import DamagedChunkError, HistoryError, NodestateError
from nodestate.history.chunks import Packed, Stored
from nodestate.history.recorder import History
from nodestate.model.encoding import MSGPACK, msgpack_decoder

COPIED_CHUNKS_MAX: Final = 32
COPIED_BYTES: Final = 1 << 20
"""The size at which no further chunk is added to an answer to a peer.

Answers are kept small because Raft's heartbeats wait behind them.
"""
COPIED_CHUNK_BYTES_MAX: Final = 6 << 20
"""The maximum size of a chunk that is copied; a larger one might not fit in a network frame."""
PAUSE_S: Final = 0.05
"""The pause after each answer, so that copying leaves both servers time for their clients."""
BACKOFF_S_MIN: Final = 1.0
BACKOFF_S_MAX: Final = 300.0
AWAITED_BACKOFF_S_MAX: Final = 4.0
"""The back-off between attempts to copy lost entries, beyond which they count as an ordinary gap.

Until then a follower who needs those entries is refused. So is any other reader, if damage has
destroyed them.
"""

AskPeer = Callable[[str, bytes], Awaitable[bytes]]

_RANGE: Final = msgpack_decoder(tuple[int, int])
_CHUNKS: Final = msgpack_decoder(list[Packed])


async def answer(
    history: History, applied_index: Callable[[], int], request: bytes
) -> bytes:
    """Return the newest stored chunks that overlap the range of indexes that a peer asks for."""
    first, last = _RANGE.decode(request)
    last = min(last, applied_index())
    if first <= last and history.unwritten_index() <= last:
        await history.save(last)
    spans = [one for one in history.spans if one.first <= last and one.last >= first]
    chunks, byte_count = [], 0
    try:
        for span in reversed(spans[-COPIED_CHUNKS_MAX:]):
            for packed in await history.file.read([span]):
                if packed.byte_count > COPIED_CHUNK_BYTES_MAX:
                    continue
                try:
                    await in_slices(Stored(packed).verify(), history.clock)
                except DamagedChunkError as error:
                    await history.report(error)
                else:
                    chunks.append(packed)
                    byte_count += packed.byte_count
            if byte_count >= COPIED_BYTES:
                break
    except HistoryError as error:
        await history.report(error)
    return MSGPACK.encode(chunks)


async def fill_gaps(
    history: History, peer_ids: Callable[[], Sequence[str]], ask: AskPeer
) -> None:
    """Copy the history that peers have and this server lacks. Runs as a task, and never raises.

    Gaps that no peer filled are asked for again, with a growing back-off: the peer that has those
    entries may be down.
    """
    history.peer_ids = peer_ids
    backoff_s, left = BACKOFF_S_MIN, list[tuple[int, int]]()
    while True:
        await wait_or_set(history.gap_found, history.clock, backoff_s if left else None)
        history.gap_found.clear()
        revision, last_index = history.revision, history.unwritten_index() - 1
        for peer_id in peer_ids():
            try:
                await _copy_from(history, peer_id, ask)
            except Exception:  # a defect here must not stop the server
                history.logger.exception("history not copied", peer=peer_id)
        before, left = left, history.gaps()
        backoff_s = (
            min(2 * backoff_s, BACKOFF_S_MAX) if left == before else BACKOFF_S_MIN
        )
        is_settled = not left or backoff_s > AWAITED_BACKOFF_S_MAX
        if is_settled and history.revision == revision:
            history.awaits_copy, history.asked_index = False, last_index


async def _copy_from(history: History, peer_id: str, ask: AskPeer) -> None:
    """Ask one peer once for each index that is missing."""
    count, gaps = 0, history.gaps()
    with suppress(NodestateError, msgspec.MsgspecError):
        while gaps:
            first, last = gaps[-1]
            given = _CHUNKS.decode(await ask(peer_id, MSGPACK.encode((first, last))))
            chunks = []
            for packed in given[:COPIED_CHUNKS_MAX]:
                with suppress(DamagedChunkError):  # another peer's copy may be sound
                    verifying = Stored(packed).verify()
                    chunks.append(await in_slices(verifying, history.clock))
            if chunks:
                count += await history.add_copies(chunks)
                await history.clock.sleep(PAUSE_S)
            lowest = min((one.span.first for one in given), default=first)
            below = lowest if first < lowest <= last else first
            gaps = [(a, min(b, below - 1)) for a, b in history.gaps() if a < below]
    if count:
        history.logger.info("history copied", peer=peer_id, chunk_count=count)
