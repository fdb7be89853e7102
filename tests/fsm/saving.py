"""Splits a state into snapshot pieces, and builds the commands that restore a snapshot."""

from hashlib import sha256

from msgspec.structs import replace

from nodestate.fsm.snapshot import (
    StateLoader,
    encode_pieces,
)
from nodestate.model.command import (
    AbandonRestore,
    AddRestorePiece,
    BeginRestore,
    FinishRestore,
)
from nodestate.model.settings import VERSION
from nodestate.model.versions import DEPLOYMENTS_VERSION, RECONNECTS_VERSION
from tests.fsm.entries import START_NS


def pieces_of(state):
    return [piece for piece in encode_pieces(state) if piece]


def load(pieces):
    loader = StateLoader()
    for piece in pieces:
        loader.feed(piece)
    return loader.finish()


def begin(pieces, restore_id="r", **fields):
    content = b"".join(pieces)
    command = BeginRestore(
        at_ns=START_NS,
        restore_id=restore_id,
        byte_count=len(content),
        sha256=sha256(content).digest(),
    )
    return replace(command, **fields)


def add(number, piece, restore_id="r"):
    return AddRestorePiece(
        at_ns=START_NS, restore_id=restore_id, number=number, piece=piece
    )


def finish(restore_id="r"):
    return FinishRestore(at_ns=START_NS, restore_id=restore_id)


def abandon(restore_id="r"):
    return AbandonRestore(at_ns=START_NS, restore_id=restore_id)


def adding(pieces, restore_id="r"):
    return [add(number, piece, restore_id) for number, piece in enumerate(pieces)]


def restoring(state, restore_id="r"):
    pieces = pieces_of(state)
    return [begin(pieces, restore_id), *adding(pieces, restore_id), finish(restore_id)]


def set_offset(saved, index):
    """Change the state `saved` as a restore at `index` would, so that the two can be compared."""
    for key, lease in saved.leases.items():
        saved.leases[key] = replace(lease, id_sha256=b"", renew_index=index)
    for key, bootstrap in saved.acl_bootstrap.items():
        saved.acl_bootstrap[key] = replace(bootstrap, modify_index=index)
    if saved.version >= DEPLOYMENTS_VERSION:
        saved.settings[VERSION] = replace(
            saved.settings[VERSION], agent_index_offset=START_NS // 1000
        )
    if saved.version >= RECONNECTS_VERSION:
        saved.settings[VERSION] = replace(saved.settings[VERSION], restore_index=index)
