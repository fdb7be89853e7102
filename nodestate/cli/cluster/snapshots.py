"""`operator snapshot`: save the cluster's whole state to a file, check the file, and restore it."""

import contextlib
import os
import tempfile
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Annotated, Final

from nodestate.cli.flags import Flag, repeated, switch
from nodestate.cli.named_files import (
    Write,
    writing_secrets,
)
from nodestate.cli.session import (
    CommandError,
    Session,
    as_json,
    command,
    error_prefix,
)
from nodestate.cli.terminal import columns, counted, pairs, size
from nodestate.client import Client, files
from nodestate.client.operator import SnapshotSent
from nodestate.errors import ResponseError
from nodestate.formats.sealing import PUBLIC_KEY_ADVICE, is_public_key, seal, unseal
from nodestate.formats.texts import PIPE_READ_ONCE, is_pipe
from nodestate.model.encoding import encode_json
from nodestate.wire.operator import FORGET_WORK, NOT_CONSENTED
lazy from nodestate.cli.cluster.snapshot_files import (
    SnapshotFile,
    Unreadable,
    read_sealed_keys,
    read_snapshot_file,
)
lazy from nodestate.storage.backups import with_sealed_keys
lazy from nodestate.storage.encryption import ciphers_in
lazy from nodestate.storage.snapshots import find_misfit
lazy from nodestate.takeover.keystore import read_keyring

NEEDS_CONSENT: Final = 412
UNREADABLE_SHOWN_MAX: Final = 20
NOT_UNSEALED: Final = "Error opening the sealed keys"


@command(
    "operator snapshot save",
    "backup.snap",
    does="read",
    asks="server",
    flags=[
        switch("stale", "save the asked server's state, even without a leader"),
        Flag(
            "keyring",
            "<file>|-",
            "save the keys of variables there; takes a management token",
        ),
        repeated(
            "public-key",
            "seal those keys for this age key, and not the server's; may be repeated",
        ),
        switch(
            "no-keys",
            "save no unsealed key, even if the backup then cannot restore variables",
        ),
    ],
)
async def _save(
    session: Session, client: Client, file: Annotated[str, "<file>|-"]
) -> None:
    """Back up the cluster's state to a file.

    The command fails if the backup could not restore its variables. Without ACLs
    and a public key, the file has their keys unsealed.
    """
    keyring, console = session.args.keyring, session.console
    if (
        keyring_file(session, file)
        and console.is_output(keyring)
        and console.is_output(file)
    ):
        raise session.refuse(
            "-keyring and the snapshot cannot both go to standard output"
        )
    check_public_keys("-public-key", session.args.public_key)
    save_keys = None if keyring is None else partial(_save_keys, session, keyring)
    with (
        writing_secrets(session, file) as write,
        error_prefix("Failed to get snapshot file"),
    ):
        if session.args.public_key:
            sent = await _save_sealed(session, client, write, save_keys)
        else:
            sent = await client.operator.save_snapshot(
                _counted(session, write),
                stale=session.args.stale,
                keyring=save_keys,
                all_keys=keyring is None and not session.args.no_keys,
            )
    targets = [file] if keyring is None else [file, keyring]
    # These lines would corrupt a target that is standard output, or a pipe that leads there.
    if all(_is_plain_file(session, one) for one in targets):
        console.output(f"State file written to {file}")
        if keyring is not None:
            console.output(f"Keyring written to {keyring}: keep the two apart")
    if sent.lacks_keys and not session.args.no_keys:
        raise CommandError(
            f"{file} was written, but lacks keys that its variables need",
            hint="bring the lost keys back, or do without by -no-keys",
        )


def _is_plain_file(session: Session, name: str) -> bool:
    return Path(name).is_file() and not session.console.is_output(name)


def _save_keys(session: Session, keyring: str, keys: bytes) -> None:
    if session.console.is_output(keyring):
        with writing_secrets(session, keyring) as write:
            write(files.keyring_of(keys))
    else:
        files.add_to_keyring(Path(keyring), keys)


def check_public_keys(flag: str, keys: list[str]) -> None:
    # The error does not quote the value, which may be a private key given by mistake.
    if not all(map(is_public_key, keys)):
        raise CommandError(f"{flag}: is not a public age key: {PUBLIC_KEY_ADVICE}")


async def _save_sealed(
    session: Session,
    client: Client,
    write: Write,
    save_keys: Write | None,
) -> SnapshotSent:
    """Save a snapshot with the variables' keys sealed into it, as in a scheduled backup.

    The keys belong in the file's header, but arrive after the snapshot. So the snapshot is first
    written to a temporary file.
    """
    keys = bytearray()
    with tempfile.TemporaryFile() as plain:
        sent = await client.operator.save_snapshot(
            _counted(session, plain.write),
            stale=session.args.stale,
            keyring=keys.extend,
            all_keys=False,
        )
        if save_keys is not None:
            save_keys(bytes(keys))
        lines = b"".join(dict.fromkeys(bytes(keys).splitlines(keepends=True)))
        plain.seek(0)
        for piece in with_sealed_keys(plain, seal(lines, session.args.public_key)):
            write(piece)
    return sent


def keyring_file(session: Session, snapshot: str) -> Path | None:
    if session.args.keyring is None:
        return None
    if os.path.realpath(session.args.keyring) == os.path.realpath(snapshot):
        raise session.refuse("-keyring must name another file than the snapshot")
    return Path(session.args.keyring)


def _counted(session: Session, write: Write) -> Callable[[bytes], None]:
    """Wrap `write` to show the bytes received so far."""
    byte_count = 0

    def count(piece: bytes) -> None:
        nonlocal byte_count
        write(piece)
        byte_count += len(piece)
        session.console.progress(f"{size(byte_count)} received …")

    return count


IDENTITY_FLAG: Final = Flag(
    "identity", "<file>", "the private age key that opens a backup's sealed keys"
)
KEYRING_FLAG: Final = Flag(
    "keyring", "<file or dir>", "the keys from 'save -keyring', or a data directory"
)


def identity_file(session: Session) -> Path | None:
    return None if session.args.identity is None else Path(session.args.identity)


def _unsealed(path: Path, identity: Path) -> bytes:
    with _reading(path):
        sealed = read_sealed_keys(path)
    with error_prefix(NOT_UNSEALED):
        return unseal(sealed, identity)


@command(
    "operator snapshot restore",
    "-identity backup.key backup.snap",
    does="destroy",
    flags=[
        IDENTITY_FLAG,
        switch("force", "abandon another unfinished restore first"),
        Flag(
            "keyring",
            "<file>",
            "the keys from 'save -keyring', if the snapshot lacks them",
        ),
        switch(
            "yes",
            "restore even another cluster's snapshot, or variables without their keys",
        ),
        switch(
            "forget-work",
            "restore even if a migrate disk is left behind, or batch work runs again",
        ),
    ],
    error_prefix="Failed to restore snapshot",
)
async def _restore(session: Session, client: Client, file: str) -> None:
    """Replace the cluster's state with a snapshot."""
    path, keyring, console = Path(file), keyring_file(session, file), session.console
    refuse_pipe(file)
    with error_prefix("Error reading the keyring"):
        keys = None if keyring is None else files.read_keyring(keyring)
    if identity := identity_file(session):
        keys = (keys or b"") + _unsealed(path, identity)

    async def restore(*, same_cluster: bool | None, all_keys: bool) -> None:
        try:
            console.progress(
                f"Sending {size(path.stat().st_size)}, until every server has it …"  # noqa: ASYNC240  nothing else runs
            )
            await client.operator.restore_snapshot(
                path,
                force=session.args.force,
                keyring=keys,
                same_cluster=same_cluster,
                all_keys=all_keys,
                keep_work=not session.args.forget_work,
            )
        except OSError as error:
            raise CommandError(f"Error reading {path}: {error.strerror}") from error

    try:
        if session.args.yes:
            await restore(same_cluster=False, all_keys=False)
        else:
            await restore(same_cluster=None, all_keys=True)
    except ResponseError as error:
        if error.status != NEEDS_CONSENT:
            raise
        console.progress("")
        concerns, _, how = error.text.rpartition(NOT_CONSENTED)
        if FORGET_WORK in how:
            raise CommandError(
                f"Not restored, and nothing was changed: {concerns}",
                hint=f"to go on all the same, add {FORGET_WORK}",
            ) from None
        console.output(f"Warning: {concerns or error.text}.")
        if session.ask("Restore it all the same? [y/N]").lower() not in {"y", "yes"}:
            raise CommandError("Not restored, and nothing was changed") from None
        await restore(same_cluster=False, all_keys=False)
    console.output("Snapshot Restored")


@command(
    "operator snapshot inspect",
    "backup.snap",
    does="read",
    asks="nobody",
    flags=[switch("json", "write what is found as JSON")],
)
def _inspect(session: Session, file: str) -> None:
    """Check a snapshot file, and summarize its contents.

    Also shows whether the snapshot needs a keyring.
    """
    path, console = Path(file), session.console
    found = _read(path)
    if session.args.json:
        console.output(as_json(encode_json(_description(found))))
        return
    voters = ", ".join(m.server_id for m in found.members() if m.is_voter)
    learners = ", ".join(m.server_id for m in found.members() if not m.is_voter)
    rows = [
        ("ID", found.name),
        ("Size", size(found.byte_count)),
        ("Index", str(found.meta.index)),
        ("Term", str(found.meta.term)),
        ("Cluster", found.meta.cluster_id),
        ("Voters", voters),
        *([("Learners", learners)] if learners else []),
    ]
    if found.meta.sealed_keys:
        rows.append(("Keyring", "sealed in the file: -identity opens it"))
    elif found.meta.open_keys:
        rows.append(("Keyring", "in the file, unsealed"))
    elif found.state.variables:
        variables = counted(len(found.state.variables), "variable")
        needs = ", ".join(found.key_ids())
        rows.append(
            (
                "Keyring",
                f"needed: the file alone cannot open its {variables} (key {needs})",
            )
        )
    console.output(pairs(rows))
    console.output("")
    table_rows = [["Table", "Count", "Size"]]
    table_rows += [[t.name, str(t.count), size(t.bytes)] for t in found.tables]
    total_bytes = sum(table.bytes for table in found.tables)
    total_count = sum(table.count for table in found.tables)
    table_rows.append(["Total", str(total_count), size(total_bytes)])
    console.output(columns(table_rows))


def _description(found: SnapshotFile) -> dict[str, object]:
    return {
        "ID": found.name,
        "Size": found.byte_count,
        "Index": found.meta.index,
        "Term": found.meta.term,
        "ClusterID": found.meta.cluster_id,
        "Members": [
            {"ID": m.server_id, "Address": m.peer_address, "Voter": m.is_voter}
            for m in found.members()
        ],
        "Tables": found.tables,
        "NeededKeyIDs": found.key_ids(),
        "HasSealedKeys": bool(found.meta.sealed_keys),
        "HasOpenKeys": bool(found.meta.open_keys),
    }


@command(
    "operator snapshot verify",
    "-identity backup.key backup.snap",
    does="read",
    asks="nobody",
    flags=[
        IDENTITY_FLAG,
        KEYRING_FLAG,
        switch("json", "write what is found as JSON"),
    ],
)
def _verify(session: Session, file: str) -> None:
    """Test whether a snapshot can be restored.

    Shows what would be restored, and fails unless every variable can be
    decrypted.
    """
    path, keyring, console = Path(file), keyring_file(session, file), session.console
    with error_prefix("Error reading the keyring"):
        ciphers = {} if keyring is None else read_keyring(keyring)
    found = _read(path)
    ciphers |= ciphers_in(found.meta.open_keys or b"")
    sealed = found.meta.sealed_keys or b""
    if identity := identity_file(session):
        with error_prefix(NOT_UNSEALED):
            ciphers |= ciphers_in(unseal(sealed, identity))
    if misfit := find_misfit(found.state):
        raise CommandError(f"{path} cannot be restored: {misfit}")
    unreadable, contents = found.unreadable(ciphers), found.contents()
    origin = {"ClusterID": found.meta.cluster_id, "Index": found.meta.index}
    if session.args.json:
        report = {**origin, "Contents": contents, "Unreadable": unreadable}
        console.output(as_json(encode_json(report)))
    else:
        rows = {"Cluster": found.meta.cluster_id, "Index": found.meta.index, **contents}
        console.output(pairs([(name, str(value)) for name, value in rows.items()]))
        console.output("")
        console.output(_verdict(unreadable))
    if not any(contents[kind] for kind in ("Jobs", "Nodes", "Variables")):
        console.error(
            "Warning: the snapshot is of an empty cluster; restoring it stops every task."
        )
    if unreadable:
        lacks_key = any(one.is_key_missing for one in unreadable)
        flag = "-identity" if sealed and not identity else "-keyring"
        raise CommandError(
            f"Not verified: {len(unreadable)} of "
            f"{counted(contents['Variables'], 'variable')} cannot be read",
            hint=f"give the key with {flag}" if lacks_key else "",
        )


def _verdict(unreadable: list[Unreadable]) -> str:
    if not unreadable:
        return "The snapshot can be restored, and every variable opens."
    rows = [["Namespace", "Path", "Why it does not open"]]
    for one in unreadable[:UNREADABLE_SHOWN_MAX]:
        why = f"needs the key {one.key_id}" if one.is_key_missing else "damaged"
        rows.append([one.namespace, one.path, why])
    rest = len(unreadable) - UNREADABLE_SHOWN_MAX
    more = f"\n… and {rest} more: -json lists them all" if rest > 0 else ""
    return columns(rows) + more


@command("operator snapshot state", "backup.snap", does="read", asks="nobody")
def _state(session: Session, file: str) -> None:
    """Print a snapshot's records as JSON Lines."""
    records = _read(Path(file)).records()
    for count, (table, key, record) in enumerate(records, start=1):
        line = encode_json({"Table": table, "Key": key, "Record": record})
        session.console.output(line.decode())
        session.console.count(count, "records")


def refuse_pipe(file: str) -> None:
    """Raise `CommandError` if `file` is a pipe.

    The caller reads the snapshot twice. The second time, a pipe would seem damaged, or hang.
    """
    if is_pipe(Path(file)):
        raise CommandError(f"Error reading {file}: {PIPE_READ_ONCE}")


def _read(path: Path) -> SnapshotFile:
    with _reading(path):
        return read_snapshot_file(path)


@contextlib.contextmanager
def _reading(path: Path) -> Iterator[None]:
    try:
        with error_prefix(f"Error reading {path}"):
            yield
    except OSError as error:
        raise CommandError(f"Error reading {path}: {error.strerror}") from error
