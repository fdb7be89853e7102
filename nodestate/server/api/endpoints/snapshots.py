"""Serves `/v1/operator/snapshot`, which saves and restores the state and its variables' keys."""

import base64
import contextlib
import hashlib
import re
from collections.abc import AsyncIterator, Collection, Sequence
from functools import partial
from typing import Final, NamedTuple

from msgspec.structs import replace

from nodestate.clock import in_slices
from nodestate.errors import (
    NodestateError,
    OutcomeUnknownError,
    RequestError,
    SnapshotError,
)
from nodestate.fsm.requests import decide_key
from nodestate.fsm.restores import NOT_EMPTY, StagedRestore, made_by_users
from nodestate.fsm.state import State
from nodestate.fsm.variables import may_write_with, retired_key_ids
from nodestate.interfaces import (
    Recovery,
    SnapshotUpload,
    UploadedSnapshot,
)
from nodestate.model.command import (
    AbandonRestore,
    AddRestorePiece,
    BeginRestore,
    FinishRestore,
    Restoring,
)
from nodestate.model.outcome import Refused
from nodestate.model.text import LONG_SHOWN_MAX, excerpt
from nodestate.model.versions import OPEN_KEYS_VERSION
from nodestate.planning.restores import disks_left_behind, repeated_batch_jobs
from nodestate.replication.sealed_keys import (
    SnapshotWithKeys,
    save_with_keys,
    wait_for_rotation,
)
from nodestate.server.api import call as api_call, request
from nodestate.server.api.call import HttpBackend, HttpCall, index_line
from nodestate.server.api.replies import (
    BYTES_TYPE,
    NO_STORE,
    WRITE_SLICE_BYTES,
    Body,
    Reply,
    StreamReply,
)
from nodestate.server.api.route import (
    FILE,
    INDEX,
    NOTHING,
    OF_READ,
    PROPOSING,
    READING,
    READS,
    WITH_BODY,
    WRITES,
    WRITING,
    Header,
    Operation,
    Parameter,
    Route,
    indexless_read,
    integer,
    switch,
)
from nodestate.server.calls import open_keys
from nodestate.server.calls.audit import Audit
from nodestate.server.calls.authorization import make_current
from nodestate.server.calls.permissions import MANAGEMENT, OPERATOR_SNAPSHOT_SAVE
from nodestate.server.calls.problems import refused
from nodestate.server.calls.waiting import wait_until_linearizable, wait_until_recovered
from nodestate.storage.encryption import Cipher, ciphers_in
from nodestate.storage.snapshot_format import KeyInserter
from nodestate.wire.operator import FORGET_WORK, NOT_CONSENTED
from nodestate.wire.problems import OUTCOME_IS_UNKNOWN, Problem, ProblemError
from nodestate.wire.variables import KEYS_APART, KEYS_MISSING

SNAPSHOTS_MAX: Final = 1
"""The maximum number of snapshots that are taken at once for downloads; the downloads are not
limited."""
SNAPSHOT_S_MAX: Final = 60.0
"""How long taking a snapshot may last."""
NOT_SEALED: Final = (
    f"{KEYS_APART} variables in a new cluster: the server has no backup_public_keys"
)
NOT_WANTED: Final = (
    "the snapshot lacks the keys of its variables, since backup_public_keys = []"
)
KEYS_OPEN: Final = (
    "the snapshot has the keys of its variables, unsealed: "
    "to seal them, give the servers backup_public_keys"
)
STILL_OPEN: Final = (
    "the snapshot has root keys unsealed, and they are in use again: "
    "run 'nodestate operator root keyring rotate -full'"
)
NOT_MARKED: Final = (
    "not saved, since the cluster cannot record that its keys leave unsealed ({}): "
    "give 'snapshot save' -public-key or -keyring"
)
NOT_SAVED: Final = (
    "not saved, since the snapshot could not restore its variables: {}; or do without them by "
    "all_keys=false, 'snapshot save -no-keys', or the setting backup_public_keys = []"
)
HOW_TO_SEAL: Final = (
    "give the servers backup_public_keys, or 'snapshot save' -public-key or -keyring"
)


# Save


async def save_snapshot(call: HttpCall) -> Reply:
    """Answer `GET /v1/operator/snapshot`.

    The read is linearizable unless `?stale`. With ACLs it always is, because the file
    has every token's secret. The file is streamed twice, first for its digest, and
    never held in memory.

    A 200 is a whole backup, unless the request or the settings do without the keys. Without ACLs,
    whoever can save the file can read every variable, so its keys need no seal.
    """
    backend, public_keys = call.backend, call.backend.config.backup_public_keys
    has_keyring = request.read_flag(call.query, "keyring")
    does_without = "all_keys" in call.query and not request.read_flag(
        call.query, "all_keys"
    )
    needs_keys = not (has_keyring or does_without or public_keys == ())
    is_current = await _catch_up(call)
    if is_current:
        await wait_for_rotation(backend.view, backend.config)
    with backend.limit("snapshots being made", "SNAPSHOTS_MAX", SNAPSHOTS_MAX):
        try:
            made = await save_with_keys(
                partial(backend.admin.save_snapshot, deadline_s=SNAPSHOT_S_MAX),
                backend.view.state,
                backend.keyring,
                public_keys,
                may_be_open=lambda: needs_keys and open_keys.may_hand_out(backend),
            )
            saved, missing = made.saved, made.missing_key_ids
            lost = f"{KEYS_MISSING}: {_some(missing)}"
            if missing and needs_keys:
                is_lost = public_keys or open_keys.may_hand_out(backend)
                cure = f"{lost}; bring them back" if is_lost else HOW_TO_SEAL
                raise ProblemError(Problem(412, NOT_SAVED.format(cure)))
            pieces = partial(_pieces, backend, made)
            digest, byte_count = await _digest_and_size(pieces())
        except SnapshotError as error:
            raise ProblemError(Problem(500, f"snapshot failed: {error}")) from error
    if made.open_keys:
        try:
            await open_keys.note_open(backend, ciphers_in(made.open_keys))
        except NodestateError as error:
            raise ProblemError(Problem(503, NOT_MARKED.format(error))) from error
        call.warn(KEYS_OPEN)
    elif missing and does_without and not has_keyring:
        call.warn(lost if public_keys else NOT_SEALED)
    elif missing and not has_keyring:
        call.warn(NOT_WANTED)
    options = replace(call.read_options(), is_consistent=is_current)
    headers = (
        BYTES_TYPE
        + b"Digest: sha-256=%b\r\n" % digest
        + index_line(saved.index)
        + api_call.contact_lines(backend, options)
    )
    return StreamReply(200, headers, byte_count, _sent(backend, saved.name, pieces()))


async def save_keyring(call: HttpCall) -> Reply:
    """Answer `GET /v1/operator/snapshot/keyring` with every root key, one on each line."""
    keyring = call.backend.keyring
    await _catch_up(call)
    await keyring.mend_file()
    await keyring.fetch(call.backend.view.state().root_keys)
    call.permit_again()
    if missing := keyring.missing_key_ids():
        call.warn(f"{KEYS_MISSING}: {_some(missing)}")
    return Reply(200, BYTES_TYPE + NO_STORE, Body(keyring.content()))


async def _catch_up(call: HttpCall) -> bool:
    """Wait until this server may hand out a backup; say whether the backup will be current."""
    backend, is_stale = call.backend, call.read_options().is_stale
    is_current = not is_stale or backend.has_acls
    if is_stale and is_current:
        await make_current(call)
    elif is_current:
        await wait_until_linearizable(call, deadline_s=call.remaining_s())
    elif not _is_last_resort(backend):
        await wait_until_recovered(call)
    return is_current


async def _sent(
    backend: HttpBackend, name: str, pieces: AsyncIterator[bytes]
) -> AsyncIterator[bytes]:
    """Yield the snapshot file for the reply.

    The headers have been sent by then, so an error can only abort the connection.
    """
    try:
        async for piece in pieces:
            yield piece
    except SnapshotError as error:
        backend.logger.warning("snapshot not sent", name=name, error=str(error))
        raise ConnectionAbortedError(str(error)) from error


def _is_last_resort(backend: HttpBackend) -> bool:
    """Say whether, after a machine crash, this server has no leader and has replayed all it can.

    Any reboot without a clean stop of the server counts as a crash. If the other servers' disks are
    lost, no leader will come, and this server's state is the best backup left.
    """
    status = backend.leadership.status()
    return (
        backend.view.recovery() is Recovery.POWER_LOST
        and status.leader_id is None
        and status.applied_index == status.commit_index
    )


async def _digest_and_size(pieces: AsyncIterator[bytes]) -> tuple[bytes, int]:
    """Return the file's SHA-256 in base64, as the header has it, and its number of bytes."""
    sha256, byte_count = hashlib.sha256(), 0
    async for piece in pieces:
        sha256.update(piece)
        byte_count += len(piece)
    return base64.b64encode(sha256.digest()), byte_count


async def _pieces(backend: HttpBackend, made: SnapshotWithKeys) -> AsyncIterator[bytes]:
    """Yield the file, with any keys in its header; `SnapshotError` if it ends early."""
    saved, has_keys = made.saved, made.sealed_keys or made.open_keys
    inserter = KeyInserter(made.sealed_keys, made.open_keys) if has_keys else None
    offset = 0
    while offset < saved.byte_count:
        length = min(WRITE_SLICE_BYTES, saved.byte_count - offset)
        piece = await backend.admin.read_snapshot(saved, offset, length)
        if not piece:
            raise SnapshotError(f"{saved.name} ends at byte {offset}")
        yield piece if inserter is None else inserter.feed(piece)
        offset += len(piece)
    if inserter is not None:
        yield inserter.finish()


# Restore: the upload is verified, then staged through the log in pieces. Only the final
# entry changes the state, atomically, so any earlier failure changes nothing.

RESTORES_MAX: Final = 1
"""Concurrent restores on one server; the cluster also allows only one."""
UPLOAD_BYTES_MAX: Final = 4 << 30
WRONG_DIGEST: Final = "the body does not have the SHA-256 that Digest says"
MALFORMED_DIGEST: Final = (
    "Digest must be sha-256= and the SHA-256 of the body in base64"
)
NOT_RESTORED: Final = "not restored, and nothing was changed: the log could not take it"
FINISH_UNKNOWN: Final = (
    "outcome unknown: the state may still be replaced by the snapshot's; "
    "list the nodes to find out"
)
KEYRING_BYTES_MAX: Final = 1 << 20
NAMES_SHOWN_MAX: Final = 5
WRONG_KEYRING: Final = "not restored: the keyring is not the snapshot's, which needs the keys with the ids {}"
UNREADABLE: Final = (
    "{} cannot be read without a key that no server within reach has: {}. Restore with "
    "-keyring FILE, or add that file to one server's keyring. A backup with sealed keys "
    "takes -identity FILE"
)
ROTATION_UNDONE: Final = (
    "the snapshot is from before a rotation, so an older root key may encrypt variables "
    "again: if that key must not be used, run 'operator root keyring rotate -full'"
)
INDEXES_LOWERED: Final = (
    "the snapshot is of a longer log, so the restore has lowered its records' indexes: a tool "
    "that remembers an index may miss changes; 'operator import' keeps the indexes"
)
FOREIGN: Final = "the snapshot is of another cluster ({}) and has {}"
LOSS: Final = (
    ". This cluster loses its {}, and agents stop the tasks that the snapshot lacks"
)
LEAVES_DISKS: Final = "the restore would leave the latest data of {} behind: {}"
REPEATS_WORK: Final = "the restore would run {} again: {}"
HOW_TO_CONSENT: Final = (
    "to go on all the same, send {}, or run 'nodestate operator snapshot restore {}'"
)
LOCKED_OUT: Final = ". Your token stops working: {}"
USE_ITS_TOKENS: Final = "go on with one of the snapshot's"
NO_MANAGER: Final = (
    "the snapshot has no management token, so a new one takes the file acl-bootstrap-reset "
    "on the leader"
)

_SHA256: Final = "sha-256="


class _Concern(NamedTuple):
    """Something about a restore that its caller may not want; `text` is "" if it does not apply.

    The request's flag `parameter` decides whether the restore is refused for it. Without that flag,
    which Nomad's command line cannot send, it is refused only if it `destroys` something. `consent`
    is the flag of our command line.
    """

    parameter: str
    text: str = ""
    destroys: bool = False
    consent: str = "-yes"


async def restore_snapshot(call: HttpCall) -> Reply:
    """Answer `PUT /v1/operator/snapshot`.

    With `?force` an unfinished restore is abandoned first. With `?keyring_bytes` the body begins
    with a keyring. Its keys are stored on a majority of the servers before the state that needs
    them is restored.
    """
    await call.prepare_write()
    is_forced = request.read_flag(call.query, "force")
    demands = {
        name: request.read_flag(call.query, name)
        for name in (SAME_CLUSTER.name, ALL_KEYS.name, KEEP_WORK.name)
        if name in call.query
    }
    keyring_bytes, backend = _keyring_bytes(call), call.backend
    with backend.limit("restores under way", "RESTORES_MAX", RESTORES_MAX):
        upload = backend.receive_snapshot()
        try:
            keyring = await _receive(call, upload, keyring_bytes or 0)
            uploaded = await upload.finish()
            ciphers = {}
            if keyring_bytes is not None or uploaded.open_keys:
                keyring += b"\n" + uploaded.open_keys
                ciphers = _its_keys(uploaded.state, keyring)
            unreadable = await _unreadable(backend, uploaded.state, ciphers)
            forgotten = await _forgotten_work(call, uploaded.state)
            foreign = _foreign(call, uploaded)
            _refuse_unasked(call, demands, foreign, unreadable, forgotten)
            if is_forced:
                await _abandon_other(call)
            retired = retired_key_ids(backend.view.state())
            requires_empty = bool(foreign.text) and SAME_CLUSTER.name not in demands
            begun_index, index = await _restore(
                call, upload, uploaded, ciphers, requires_empty=requires_empty
            )
        except SnapshotError as error:
            raise ProblemError(Problem(500, f"not restored: {error}")) from error
        finally:
            upload.close()
    if uploaded.state.version < OPEN_KEYS_VERSION:
        open_ids = ciphers_in(uploaded.open_keys)
        with contextlib.suppress(NodestateError):  # the restore itself is done
            await open_keys.after_old_restore(backend, open_ids)
        is_open = may_write_with(backend.view.state(), open_ids)
        if is_open and not open_keys.may_hand_out(backend):
            # Without a mark, `doctor` cannot advise the rotation.
            call.warn(STILL_OPEN)
    if not call.is_replayed:
        for text in filter(None, (foreign.text, unreadable.text, forgotten.text)):
            call.warn(text)
        if may_write_with(backend.view.state(), retired):
            # The snapshot has made a retired root key active again. A restore normally prevents
            # that (`keep_rotation`), but not if the snapshot's or the cluster's state version is
            # too old for that. So the operator must rotate again.
            call.warn(ROTATION_UNDONE)
        if max(uploaded.state.indexes.values()) > begun_index:
            call.warn(INDEXES_LOWERED)
    return Reply(200, index_line(index), Body(b""))


def _keyring_bytes(call: HttpCall) -> int | None:
    text = call.query.get("keyring_bytes")
    if text is None:
        return None
    if re.fullmatch("[0-9]{1,7}", text) is None or int(text) > KEYRING_BYTES_MAX:
        raise RequestError(f"keyring_bytes must be from 0 to {KEYRING_BYTES_MAX}")
    return int(text)


def _its_keys(state: State, keyring: bytes) -> dict[str, Cipher]:
    """Return the keys in `keyring` that are root keys of the snapshot's `state`, by id.

    Raises `RequestError` if the snapshot needs keys, and the keyring has none of them.
    """
    given = ciphers_in(keyring)
    needed = {one.key_id for one in state.variables.values()} or set(state.root_keys)
    if needed and needed.isdisjoint(given):
        raise RequestError(WRONG_KEYRING.format(_some(sorted(needed))))
    return {key_id: one for key_id, one in given.items() if key_id in state.root_keys}


async def _unreadable(
    backend: HttpBackend, restored: State, given: Collection[str]
) -> _Concern:
    """Describe the variables in `restored` that cannot be decrypted.

    A variable can be decrypted if its key's id is in `given`, or a reachable server has the key.
    One that cannot destroys the cluster's variable at its path, unless that has the same key.
    """
    variables = restored.variables.values()
    missing = await backend.keyring.fetch({one.key_id for one in variables} - {*given})
    keys = sorted(one.key for one in variables if one.key_id in missing)
    if not keys:
        return _Concern(ALL_KEYS.name)
    text = UNREADABLE.format(
        _count(len(keys), "variable"), _some(["/".join(one) for one in keys])
    )
    replaced = filter(None, map(backend.view.state().variables.get, keys))
    destroys = any(one.key_id not in missing for one in replaced)
    return _Concern(ALL_KEYS.name, text, destroys)


async def _forgotten_work(call: HttpCall, restored: State) -> _Concern:
    """Describe the disks that the restore would leave behind, and the work that it would repeat."""
    call.restart_clock()
    await wait_until_linearizable(call, deadline_s=call.remaining_s())
    present = call.backend.view.state()
    texts = []
    if disks := await in_slices(
        disks_left_behind(present, restored), call.backend.clock
    ):
        texts.append(LEAVES_DISKS.format(_count(len(disks), "disk"), _some(disks)))
    if jobs := await in_slices(
        repeated_batch_jobs(present, restored), call.backend.clock
    ):
        texts.append(REPEATS_WORK.format(_count(len(jobs), "batch job"), _some(jobs)))
    text = ". ".join(texts)
    return _Concern(KEEP_WORK.name, text, destroys=True, consent=FORGET_WORK)


def _foreign(call: HttpCall, uploaded: UploadedSnapshot) -> _Concern:
    """Describe a snapshot that is of another cluster.

    The text says what the snapshot has, what this cluster would lose, and whether the caller's
    token would stop working.
    """
    backend, state = call.backend, uploaded.state
    if uploaded.cluster_id in {"", backend.admin.cluster_id}:
        return _Concern(SAME_CLUSTER.name)
    contents = {
        "job": len(state.jobs),
        "node": len(state.nodes),
        "variable": len(state.variables),
        "token": len(state.acl_tokens),
    }
    text = FOREIGN.format(_some([uploaded.cluster_id]), _listed(contents))
    if losses := made_by_users(backend.view.state()):
        text += LOSS.format(_listed(losses))
    turns_acls_on = backend.config.acl_enabled is None and state.has_tokens
    needs_token = backend.has_acls or turns_acls_on
    if needs_token and state.acl_token_of(call.token()) is None:
        has_manager = any(one.is_management for one in state.acl_tokens.values())
        text += LOCKED_OUT.format(USE_ITS_TOKENS if has_manager else NO_MANAGER)
    return _Concern(SAME_CLUSTER.name, text, destroys=bool(losses))


def _refuse_unasked(
    call: HttpCall, demands: dict[str, bool], *concerns: _Concern
) -> None:
    """Answer 412 if one of the concerns forbids the restore; `demands` are the request's flags."""
    applying = [one for one in concerns if one.text]
    forbidding = [one for one in applying if demands.get(one.parameter, one.destroys)]
    if forbidding and not _is_repeat(call):
        consent = "&".join(f"{one.parameter}=false" for one in forbidding)
        text = ". ".join(one.text for one in applying)
        flags = " ".join(dict.fromkeys(one.consent for one in forbidding))
        raise ProblemError(
            Problem(412, text + NOT_CONSENTED + HOW_TO_CONSENT.format(consent, flags))
        )


def _is_repeat(call: HttpCall) -> bool:
    """Say whether the request's idempotency key has an outcome, so that it will restore nothing.

    The retry of a restore into an empty cluster finds that cluster full. A 412 would then deny a
    restore that has happened.
    """
    key = call.idempotency()
    finish = FinishRestore(
        restore_id="", at_ns=call.backend.clock.now_ns(), asked_by=call.asked_by()
    )
    return bool(key and decide_key(call.backend.view.state(), key, finish))


def _listed(counts: dict[str, int]) -> str:
    return ", ".join(_count(count, noun) for noun, count in counts.items())


def _count(count: int, noun: str) -> str:
    if count > 1:
        noun = f"{noun[:-1]}ies" if noun.endswith("y") else f"{noun}s"
    return f"{count or 'no'} {noun}"


def _some(names: Sequence[str]) -> str:
    """Return the first few names as one text that is safe to put into a header.

    The names are shortened and escaped, since they come from a file that anybody can make.
    """
    shown = [excerpt(one, LONG_SHOWN_MAX) for one in names[:NAMES_SHOWN_MAX]]
    rest = len(names) - len(shown)
    return ", ".join(shown) + (f" and {rest} more" if rest else "")


async def _receive(call: HttpCall, upload: SnapshotUpload, keyring_bytes: int) -> bytes:
    """Receive the body, verify its digest if one was sent, and return its keyring."""
    said = call.request.headers.get("Digest")
    wanted = None if said is None else _decode_digest(said)
    sha256, keyring = hashlib.sha256(), bytearray()
    pieces = request.read_pieces(
        call.request, setting="UPLOAD_BYTES_MAX", limit=UPLOAD_BYTES_MAX
    )
    async for piece in pieces:
        sha256.update(piece)
        lacking = keyring_bytes - len(keyring)
        keyring += piece[:lacking]
        await upload.add(piece[lacking:])
    if wanted not in (None, sha256.digest()):
        raise RequestError(WRONG_DIGEST)
    call.stand_for(sha256.digest())
    return bytes(keyring)


def _decode_digest(text: str) -> bytes:
    try:
        if text.lower().startswith(_SHA256):
            return base64.b64decode(text[len(_SHA256) :], validate=True)
    except ValueError:
        pass
    raise RequestError(MALFORMED_DIGEST)


async def _restore(
    call: HttpCall,
    upload: SnapshotUpload,
    uploaded: UploadedSnapshot,
    ciphers: dict[str, Cipher],
    *,
    requires_empty: bool,
) -> tuple[int, int]:
    """Stage and finish a restore; return the indexes of its first and its final entry.

    The first one is the cap on the indexes of the restored records. With `requires_empty`, a
    write that arrives before the final entry makes the restore fail with 412.
    """
    backend = call.backend
    restore_id = backend.ids.new_id()
    try:
        begun_index = await _propose(
            call,
            BeginRestore(
                restore_id=restore_id,
                byte_count=uploaded.byte_count,
                sha256=uploaded.sha256,
                at_ns=backend.clock.now_ns(),
            ),
        )
        number = 0
        async for piece in upload.pieces():
            await _propose(
                call,
                AddRestorePiece(
                    restore_id=restore_id,
                    number=number,
                    piece=piece,
                    at_ns=backend.clock.now_ns(),
                ),
            )
            number += 1
        if ciphers:
            # Store the keys only after `BeginRestore`: until a restore has begun, servers erase any
            # key that their state marks as removed.
            call.restart_clock()
            await backend.keyring.store_on_majority(
                ciphers.values(), call.remaining_s()
            )
    except NodestateError:
        await _abandon(call, restore_id)
        raise
    call.restart_clock()
    finish = FinishRestore(
        restore_id=restore_id,
        at_ns=backend.clock.now_ns(),
        requires_empty=requires_empty,
        open_key_ids=tuple(ciphers_in(uploaded.open_keys)),
    )
    try:
        accepted = await call.propose(finish)
    except OutcomeUnknownError:
        problem = Problem(504, FINISH_UNKNOWN, outcome=OUTCOME_IS_UNKNOWN)
        raise ProblemError(problem) from None
    except NodestateError as error:
        await _abandon(call, restore_id)
        if str(error) == NOT_EMPTY:
            how = HOW_TO_CONSENT.format(f"{SAME_CLUSTER.name}=false", "-yes")
            raise ProblemError(Problem(412, NOT_EMPTY + NOT_CONSENTED + how)) from None
        raise
    if call.is_replayed:
        # An earlier request with this key did the restore; do not undo later writes.
        await _abandon(call, restore_id)
    return begun_index, accepted.index


async def _propose(call: HttpCall, command: Restoring) -> int:
    """Propose one step that stages or abandons a restore, and return its entry's index.

    Such a step changes nothing visible, so an unknown outcome is reported as "not restored".
    """
    call.restart_clock()
    command = replace(command, asked_by=call.asked_by())
    try:
        outcome = await call.backend.proposer.propose(
            command, deadline_s=call.remaining_s()
        )
    except OutcomeUnknownError:
        raise ProblemError(Problem(503, NOT_RESTORED)) from None
    if isinstance(outcome, Refused):
        raise refused(outcome)
    return outcome.index


async def _abandon_other(call: HttpCall) -> None:
    """Abandon the restore that is under way, if there is one."""
    call.restart_clock()
    backend = call.backend
    await wait_until_linearizable(call, deadline_s=call.remaining_s())
    other = backend.view.state().restore
    if isinstance(other, StagedRestore):
        await _abandon(call, other.restore_id)


async def _abandon(call: HttpCall, restore_id: str) -> None:
    """Discard a staged restore; if this fails, the leader does so later."""
    command = AbandonRestore(restore_id=restore_id, at_ns=call.backend.clock.now_ns())
    with contextlib.suppress(NodestateError):
        await _propose(call, command)


DIGEST: Final = Header("Digest", "`sha-256=` and the SHA-256 of the body in base64.")
SAME_CLUSTER: Final = switch(
    "same_cluster",
    "Whether to refuse another cluster's snapshot, with 412. By default, it is refused unless "
    "this cluster is empty.",
)
ALL_KEYS: Final = switch(
    "all_keys",
    "Whether to refuse a snapshot with a variable that could not be decrypted, with 412. By "
    "default, it is refused if that variable would replace one that can be.",
)
KEEP_WORK: Final = switch(
    "keep_work",
    "Whether to refuse, with 412, a restore that would leave a `migrate` disk behind, or repeat "
    "batch work; on unless `false`.",
)

ROUTES: Final = (
    Route(
        READS,
        "/v1/operator/snapshot",
        "operator.save_snapshot",
        save_snapshot,
        OPERATOR_SNAPSHOT_SAVE,
        Operation(
            summary="Save a snapshot",
            parameters=(
                *READING,
                switch(
                    "keyring",
                    "The caller saves the keyring too, so the snapshot needs no keys.",
                ),
                switch(
                    "all_keys",
                    "Whether to refuse, with 412, a snapshot that could not restore its variables; "
                    "on unless `false`, which also leaves out unsealed keys.",
                ),
            ),
            answer=FILE,
            answer_headers=(*OF_READ, DIGEST),
            errors=(412, 503),
        ),
        audit=Audit.SECRETS,
    ),
    Route(
        READS,
        "/v1/operator/snapshot/keyring",
        "operator.save_keyring",
        save_keyring,
        MANAGEMENT,
        indexless_read(
            "Save the keys that open the variables of snapshots", FILE, *READING
        ),
        audit=Audit.SECRETS,
    ),
    Route(
        WRITES,
        "/v1/operator/snapshot",
        "operator.restore_snapshot",
        restore_snapshot,
        MANAGEMENT,
        Operation(
            summary="Restore a snapshot",
            parameters=(
                *WRITING,
                switch("force", "Abandon an unfinished restore."),
                SAME_CLUSTER,
                ALL_KEYS,
                KEEP_WORK,
                Parameter(
                    "keyring_bytes",
                    "The body begins with a keyring of this length.",
                    integer(minimum=0),
                ),
            ),
            body=FILE,
            answer=NOTHING,
            answer_headers=(INDEX,),
            errors=(*WITH_BODY, *PROPOSING, 412),
        ),
    ),
)
