"""Builds snapshot files from a state, and restores them through the API."""

import base64
import hashlib

from nodestate.fsm.snapshot import encode_pieces
from nodestate.storage.snapshot_format import SnapshotEncoder, SnapshotMeta

SNAPSHOT = "/v1/operator/snapshot"


def file_of(pieces, meta=None):
    encoder = SnapshotEncoder()
    opening = encoder.opening(meta or SnapshotMeta(index=70, term=3))
    frames = [encoder.frame([piece]) for piece in pieces]
    return b"".join([opening, *frames, encoder.footer()])


def snapshot_of(state):
    return file_of([piece for piece in encode_pieces(state.shallow_copy()) if piece])


async def restore(api, content, query="", **headers):
    named = {name.replace("_", "-"): text for name, text in headers.items()}
    return await api.ask("PUT", SNAPSHOT + query, content, named)


def digest_of(content):
    return f"sha-256={base64.b64encode(hashlib.sha256(content).digest()).decode()}"
