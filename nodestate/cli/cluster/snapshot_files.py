"""Read snapshot files offline, verifying every checksum and record.

This uses the server's loader, so a file that reads here can also be restored.
"""

from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import msgspec

from nodestate.fsm.snapshot import StateLoader
from nodestate.fsm.state import State
from nodestate.model.secrets import REDACTED, SecretBytes, redacted
from nodestate.model.text import nomad_name
from nodestate.raft.members import MemberEntry, decode_image
from nodestate.storage.encryption import Cipher
from nodestate.storage.snapshot_format import (
    OPENING_BYTES_MAX,
    OWN_FRAME_BYTES_MAX,
    SnapshotMeta,
    SnapshotScanner,
    decode_frame,
    decode_opening,
    snapshot_name,
)
from nodestate.wire.problems import ProblemError

READ_BYTES: Final = 1 << 20

_PIECE: Final = msgspec.msgpack.Decoder(list[msgspec.Raw])
_NAME: Final = msgspec.msgpack.Decoder(str)


class TableSummary(msgspec.Struct, frozen=True, rename=nomad_name):
    """A table's record count and uncompressed size."""

    name: str
    count: int
    bytes: int


class Unreadable(msgspec.Struct, frozen=True, rename=nomad_name):
    """A variable that cannot be decrypted, because its key is missing or because it is damaged."""

    namespace: str
    path: str
    key_id: str
    is_key_missing: bool


class SnapshotFile(msgspec.Struct, frozen=True, kw_only=True):
    """A fully read and verified snapshot."""

    meta: SnapshotMeta
    byte_count: int
    state: State
    tables: tuple[TableSummary, ...]

    @property
    def name(self) -> str:
        return snapshot_name(self.meta.index, self.meta.term)

    def members(self) -> tuple[MemberEntry, ...]:
        """Return the cluster's members, if the snapshot records them."""
        if not self.meta.configuration:
            return ()
        return decode_image(self.meta.configuration).configuration.members

    def key_ids(self) -> list[str]:
        """Return the ids of the root keys with which the snapshot's variables are encrypted."""
        return sorted({one.key_id for one in self.state.variables.values()})

    def contents(self) -> dict[str, int]:
        """Count what an operator looks for in a backup."""
        state = self.state
        return {
            "Jobs": len(state.jobs),
            "Allocations": len(state.allocations),
            "Nodes": len(state.nodes),
            "Policies": len(state.acl_policies),
            "Tokens": len(state.acl_tokens),
            "Variables": len(state.variables),
        }

    def unreadable(self, ciphers: Mapping[str, Cipher]) -> list[Unreadable]:
        """Try to decrypt every variable, and return those for which that fails."""
        found = []
        for _, variable in sorted(self.state.variables.items()):
            cipher = ciphers.get(variable.key_id)
            if cipher is not None:
                with suppress(ProblemError, msgspec.MsgspecError):
                    cipher.decrypt(variable)
                    continue
            found.append(Unreadable(*variable.key, variable.key_id, cipher is None))
        return found

    def records(self) -> Iterator[tuple[str, Any, Any]]:
        """Yield the table's name, the key and the record for all records, with secrets redacted.

        The records come in order, table by table.
        """
        for table in State.tables:
            is_secret = table.types[1] == SecretBytes
            for item in table.items(self.state):
                if item is not None:
                    key, record = item
                    yield table.name, key, REDACTED if is_secret else redacted(record)


def read_sealed_keys(path: Path) -> bytes:
    """Return the sealed keys in a snapshot file's header, or empty bytes if it has none.

    Raises the same errors as `read_snapshot_file`.
    """
    with path.open("rb") as file:
        return decode_opening(file.read(OPENING_BYTES_MAX)).sealed_keys or b""


def read_snapshot_file(path: Path) -> SnapshotFile:
    """Read and verify a whole snapshot file.

    Raises `SnapshotError` if the file is damaged, and `OSError` if it cannot be read.
    """
    scanner, loader = SnapshotScanner(), StateLoader()
    bytes_by_table: Counter[str] = Counter()
    byte_count = piece_count = 0
    with path.open("rb") as file:
        while data := file.read(READ_BYTES):
            byte_count += len(data)
            for payload in scanner.feed(data):
                for piece in decode_frame(payload, bytes_max=OWN_FRAME_BYTES_MAX):
                    loader.feed(piece)
                    # The first piece is the header.
                    if piece_count > 0:
                        name = _NAME.decode(_PIECE.decode(piece)[0])
                        bytes_by_table[name] += len(piece)
                    piece_count += 1
    meta, state = scanner.finish(), loader.finish()
    return SnapshotFile(
        meta=meta,
        byte_count=byte_count,
        state=state,
        tables=tuple(
            TableSummary(table.name, table.count(state), bytes_by_table[table.name])
            for table in State.tables
        ),
    )
