"""Reads a snapshot file, Nomad's or ours, into the first state of a new cluster."""

import os
import stat
from pathlib import Path
from typing import BinaryIO, Final

import msgspec
from msgspec.structs import replace

from nodestate.errors import SnapshotError, system_reason
from nodestate.formats.sealing import unseal
from nodestate.fsm import machine
from nodestate.fsm.locks import disown_leases
from nodestate.fsm.one_time_tokens import void_one_time_tokens
from nodestate.fsm.snapshot import StateLoader
from nodestate.fsm.state import State
from nodestate.model.command import SERVER, RaiseVersion
from nodestate.model.settings import StateVersion
from nodestate.model.versions import LATEST_VERSION
from nodestate.storage.encryption import KEYRING_FILE, Cipher, ciphers_in
from nodestate.storage.snapshot_format import (
    MAGIC,
    OWN_FRAME_BYTES_MAX,
    SnapshotScanner,
    decode_frame,
)
from nodestate.storage.snapshots import READ_BYTES, collector_off, find_misfit
from nodestate.takeover.archive import Archive, Progress
from nodestate.takeover.conversion import Conversion
from nodestate.takeover.keystore import read_keyring, read_nomad_keys
from nodestate.takeover.report import NODESTATE, NOMAD, Report, Review

INDEX_MARGIN: Final = 1_000_000
"""How far above the snapshot's index the new log begins.

The old cluster kept writing after the snapshot was saved, so agents have seen higher indexes.
"""
INDEX_MAX: Final = 1 << 62


class Imported(msgspec.Struct, frozen=True):
    """The result of reading a snapshot: the new cluster's state as of the log entry `index`.

    `root_keys` decrypt the state's variables, and `report` says what was imported and what was
    lost.
    """

    state: State
    index: int
    root_keys: tuple[Cipher, ...]
    report: Report


def read_snapshot(
    path: Path,
    keystore: Path | None = None,
    *,
    identity: Path | None = None,
    now_ns: int = 0,
    opens_variables: bool = True,
    index_margin: int = INDEX_MARGIN,
    progress: Progress = lambda *_: None,
) -> Imported:
    """Read and check a snapshot file; raises `SnapshotError` if it cannot be imported.

    `keystore` is Nomad's keystore or nodestate's file `keyring`, or a data directory that has
    either. `identity` is the file of a private key that decrypts the root keys in a backup;
    `TextError` is raised if it does not. For a snapshot of nodestate, `now_ns` raises the indexes
    that agents are shown, so that they obey the new cluster however old the snapshot is. Without
    `opens_variables`, variables stay encrypted as in the file, and are not reported as lost. The
    new log begins `index_margin` above the index of a snapshot of nodestate.
    """
    try:
        # Without O_NONBLOCK, opening a named pipe would wait for its writer.
        descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
        if not stat.S_ISREG(os.fstat(descriptor).st_mode):
            os.close(descriptor)
            raise SnapshotError("it is not a regular file")
        with os.fdopen(descriptor, "rb") as file, collector_off():
            if file.read(len(MAGIC)) == MAGIC:
                return _read_own(
                    file,
                    keystore,
                    identity,
                    now_ns,
                    progress,
                    opens_variables=opens_variables,
                    index_margin=index_margin,
                )
            if identity is not None:
                raise SnapshotError("only a backup of nodestate has sealed keys")
            return _read_nomads(
                file, keystore, progress, opens_variables=opens_variables
            )
    except OSError as error:
        raise SnapshotError(system_reason(error)) from error


def _read_nomads(
    file: BinaryIO, keystore: Path | None, progress: Progress, *, opens_variables: bool
) -> Imported:
    review = Review()
    conversion = Conversion(read_nomad_keys(keystore) if keystore else None, review)
    archive = Archive(file, progress)
    for kind, encoded in archive.records():
        conversion.add(kind, encoded)
    state = conversion.state
    index = _first_index(max(archive.index, conversion.highest_index))
    conversion.finish(index, opens_variables=opens_variables)
    _begin_at(state, index, 0)
    report = review.report(state, NOMAD, archive.index)
    return Imported(state, index, conversion.root_keys, report)


def _read_own(
    file: BinaryIO,
    keystore: Path | None,
    identity: Path | None,
    now_ns: int,
    progress: Progress,
    *,
    opens_variables: bool,
    index_margin: int,
) -> Imported:
    keys = {} if keystore is None else read_keyring(keystore)
    scanner, loader = SnapshotScanner(), StateLoader()
    byte_count = os.fstat(file.fileno()).st_size
    file.seek(0)
    while content := file.read(READ_BYTES):
        for payload in scanner.feed(content):
            for piece in decode_frame(payload, bytes_max=OWN_FRAME_BYTES_MAX):
                loader.feed(piece)
        progress(file.tell(), byte_count)
    meta, state = scanner.finish(), loader.finish()
    open_keys = ciphers_in(meta.open_keys or b"")
    keys |= open_keys
    advice = f"give a server's file {KEYRING_FILE!r} with -keyring"
    if identity is not None:
        keys |= ciphers_in(unseal(meta.sealed_keys or b"", identity))
    elif meta.sealed_keys:
        advice = "give the private key of the backup with -identity"
    index = _first_index(meta.index, index_margin)
    machine.apply(
        state,
        index,
        RaiseVersion(at_ns=now_ns, asked_by=SERVER, version=LATEST_VERSION),
    )
    for key in filter(None, map(state.root_keys.get, open_keys)):
        state.put(State.root_keys, replace(key, is_open=True))
    _begin_at(state, index, now_ns // 1000)
    disown_leases(state, index)
    void_one_time_tokens(state)  # they may have been used since
    review = Review()
    for id_ in sorted(state.join_tokens):
        state.remove(State.join_tokens, id_)
        why = "they may have been used or deleted since, so they are void: create new ones"
        review.notes.add("join tokens", why, id_)
    for variable in state.variables.values():
        if opens_variables and variable.key_id not in keys:
            review.losses.add(
                "variables",
                f"they cannot be read without the key {variable.key_id}: {advice}",
                "/".join(variable.key),
            )
            review.lost_variables.add(variable.namespace)
    report = review.report(state, NODESTATE, meta.index)
    return Imported(state, index, tuple(keys.values()), report)


def _first_index(snapshot_index: int, margin: int = INDEX_MARGIN) -> int:
    if not 0 < snapshot_index < INDEX_MAX:
        raise SnapshotError(f"it has the index {snapshot_index}")
    return snapshot_index + margin


def _begin_at(state: State, index: int, agent_index_offset: int) -> None:
    """Mark the state as restored at `index`, so that agents report their tasks' true status."""
    if misfit := find_misfit(state):
        raise SnapshotError(misfit)
    version = state.settings[StateVersion.kind]
    assert isinstance(version, StateVersion)
    restored = replace(
        version,
        modify_index=index,
        restore_index=index,
        agent_index_offset=max(state.agent_index_offset, agent_index_offset),
    )
    state.put(State.settings, restored)
    state.indexes.update(dict.fromkeys(state.indexes, index))
