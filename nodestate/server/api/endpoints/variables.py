"""Serves variables (`/v1/vars`, `/v1/var/…`), their locks, and the root keys that encrypt them."""

import re
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from typing import Final

from msgspec.structs import replace

from nodestate.acl.policies import (
    VARIABLE_DESTROY,
    VARIABLE_READ,
    VARIABLE_WRITE,
    Capability,
)
from nodestate.errors import PermissionDeniedError, RequestError
from nodestate.fsm.locks import held_lease
from nodestate.fsm.state import State
from nodestate.fsm.variables import KEY_NOT_FOUND, newest_root_key
from nodestate.model.command import (
    AcquireLock,
    DeleteVariable,
    PutVariable,
    ReleaseLock,
    RemoveRootKey,
    RenewLock,
    RevokeLock,
    RotateRootKey,
)
from nodestate.model.outcome import CAS_CONFLICT, KEY_NOT_ACTIVE, LOCK_NOT_HELD, LOCKED
from nodestate.model.text import LONG_SHOWN_MAX, excerpt
from nodestate.model.variable import (
    PATH_CHARACTERS_MAX,
    RootKey,
    Variable,
    VariableKey,
)
from nodestate.server.api import locks, request, views
from nodestate.server.api.call import (
    HttpCall,
    begin_read,
    filter_of,
    index_line,
    read,
    read_list,
    read_news,
    select_page,
    text_reply,
)
from nodestate.server.api.replies import NO_STORE, Body, Reply
from nodestate.server.api.route import (
    DELETES,
    NAMESPACE,
    NAMESPACES,
    NO_CONTENT,
    READS,
    WRITES,
    Parameter,
    Route,
    integer,
    list_of,
    read_of,
    switch,
    write_of,
)
from nodestate.server.calls import variables
from nodestate.server.calls.audit import Audit
from nodestate.server.calls.authorization import authorize_if, make_fresh
from nodestate.server.calls.permissions import (
    ANY_TOKEN,
    MANAGEMENT,
    check_variable,
    of_some_variable,
)
from nodestate.server.calls.waiting import wait_for_news, wait_until_fresh
from nodestate.storage.encryption import ALGORITHM, Cipher
from nodestate.watches.watch import table_key
from nodestate.wire.problems import Problem, ProblemError
from nodestate.wire.variables import (
    LockSent,
    RootKeyInBackups,
    RootKeyRotated,
    RootKeyShown,
    VariableSent,
    VariableShown,
    VariableStub,
    variable_shown,
)

ITEMS_BYTES_MAX: Final = 64 << 10
"""The maximum total size of one variable's keys and values."""

NOT_FOUND: Final = "variable not found"
MISSING_PATH: Final = "missing variable path"
NO_ITEMS: Final = "variable missing required Items object"
TOO_LARGE: Final = "variables are limited to 64KiB in total size"
NO_LOCK_ID: Final = "{} needs the ID of the lock in Lock.ID"
KEY_GONE: Final = (
    "the key was rotated, and a restore or a removal has taken the new key since"
)
KEY_BACK: Final = "the key was removed, and a restore has brought it back since"
RESERVED: Final = (
    'only paths at "nomad/jobs" or "nomad/job-templates" and below are valid paths under '
    'the top-level "nomad" directory'
)
RESERVED_TOP: Final = (
    '"nomad" is a reserved top-level directory path, but you may write variables to '
    '"nomad/jobs", "nomad/job-templates", or below'
)
RESERVED_TEMPLATES: Final = (
    '"nomad/job-templates" is a reserved directory path, but you may write variables at '
    'the level below it, for example, "nomad/job-templates/template-name"'
)

_PATH: Final = re.compile(f"[a-zA-Z0-9_~/-]{{1,{PATH_CHARACTERS_MAX}}}")
_KEY_ID: Final = re.compile("[0-9a-f-]{36}")
_CAS: Final = re.compile("[0-9]{1,18}")
_NO_LOCK: Final = LockSent()


async def list_variables(call: HttpCall) -> Reply:
    """Answer `GET /v1/vars`."""
    options, query = call.read_options(), call.query
    wanted = filter_of(query.get("filter", ""), VariableStub)
    namespace, _, path = query.get("next_token", "").partition(".")
    selection = select_page(
        query,
        namespace=request.read_namespace(query, may_be_all=True),
        prefix=query.get("prefix", ""),
        token=(namespace, path) if namespace else "",
        is_wanted=None if wanted is None else wanted.matches,
    )
    await wait_until_fresh(call, options)
    if options.index:
        interest = variables.interest_in_list(
            call, selection.namespace, selection.prefix
        )
        await wait_for_news(call, options, interest, variables.table_index)
    return await read_list(call, replace(options, index=0), views.VARIABLES, selection)


async def read_variable(call: HttpCall) -> Reply:
    """Answer `GET /v1/var/:path`."""
    key = await _permitted_key(call, request.read_namespace(call.query), VARIABLE_READ)
    state, headers = await read_news(
        call,
        await begin_read(call),
        partial(variables.index_of, key),
        variables.interest_in(key),
    )
    variable = state.variables.get(key)
    if variable is None:
        return text_reply(404, NOT_FOUND, headers)
    items = await call.backend.keyring.decrypt(variable)
    return call.json(variable_shown(variable, items), headers=headers + NO_STORE)


async def write_variable(call: HttpCall) -> Reply:
    """Answer `PUT /v1/var/:path`, which also acquires, renews and ends its lock."""
    sent = call.decoded(VariableSent)
    _check_same_path(call, sent)
    call.take_namespace(sent.namespace, overrides=True)
    namespace = request.read_namespace(call.query)
    key = await _permitted_key(call, namespace, VARIABLE_WRITE)
    operation, lock = locks.operation_of(call), sent.lock or _NO_LOCK
    if operation not in {"", locks.ACQUIRE} and "cas" in call.query:
        raise RequestError(f"cas cannot be used with {operation}")
    if operation == locks.REVOKE:
        return await _revoke(call, key, sent)
    if request.read_flag(call.query, "force"):
        raise RequestError(f"`force` needs {locks.REVOKE}")
    if operation in {locks.RENEW, locks.RELEASE}:
        return await _renew_or_release(call, operation, key, sent)
    if not sent.items and not operation:
        raise RequestError(NO_ITEMS)
    items, cas_index = _checked_items(sent), _cas_index(call)
    _check_path(call.id_text)
    if operation:
        durations_ns = locks.ttl_ns(lock), locks.delay_ns(lock)
        acquire = partial(_acquire, call, key, items, cas_index, durations_ns)
        return await _with_cipher(call, acquire)
    if (lock.ttl or lock.lock_delay) and not (lock.id or sent.was_read):
        raise RequestError(f"Lock needs its ID, or {locks.ACQUIRE}")
    await _check_durations(call, key, lock)
    put = partial(_put, call, key, items, cas_index, lock.id)
    return await _with_cipher(call, put)


async def _with_cipher(
    call: HttpCall, write: Callable[[Cipher], Awaitable[Reply]]
) -> Reply:
    """Call `write` with the active root key's cipher; retry if that key is replaced meanwhile."""
    await call.prepare_write(catches_up=False)
    backend, content = call.backend, call.content
    while True:
        active = newest_root_key(backend.view.state())
        with call.gate:
            cipher = await backend.keyring.cipher_for_writing(call.remaining_s())
        _stand_for_digest(call, content, cipher)
        try:
            return await write(cipher)
        except ProblemError as error:
            # After a rotation that this server had not seen, both the ciphertext and the
            # digest of a repeated request were made with the wrong key.
            is_rotated = newest_root_key(backend.view.state()) != active
            is_wrong_key = error.problem.text == KEY_NOT_ACTIVE or (
                is_rotated and error.problem.status == HTTPStatus.UNPROCESSABLE_ENTITY
            )
            if not is_wrong_key:
                raise
            if call.is_out_of_time():
                raise ProblemError(Problem(503, KEY_NOT_ACTIVE)) from error


def _stand_for_digest(call: HttpCall, content: bytes, cipher: Cipher) -> None:
    """Replace the body in the idempotency fingerprint by its digest, keyed with a root key.

    With a plain digest, a short secret value could be found by guessing. A repeated request must
    use the root key that was active the first time, so each known key is tried against the stored
    fingerprint. If none matches, `cipher` is used.
    """
    backend, sent = call.backend, call.idempotency()
    if sent is None:
        return
    used = backend.view.state().idempotency_keys.get((call.asked_by(), sent.key))
    for one in backend.keyring.ciphers() if used else ():
        call.stand_for(one.digest(content))
        if (
            used
            and (tried := call.idempotency())
            and tried.fingerprint == used.fingerprint
        ):
            return
    call.stand_for(cipher.digest(content))


async def _put(
    call: HttpCall,
    key: VariableKey,
    items: dict[str, str],
    cas_index: int | None,
    lock_id: str,
    cipher: Cipher,
) -> Reply:
    backend = call.backend
    command = PutVariable(
        at_ns=backend.clock.now_ns(),
        variable=cipher.encrypt(key, items),
        cas_index=cas_index,
        lock_sha256=locks.digest_of(lock_id),
    )

    async def written(index: int) -> Reply:
        variable = backend.view.state().variables.get(key)
        if variable is None or variable.create_index > index:  # deleted meanwhile
            variable = replace(
                command.variable, create_index=index, create_time=command.at_ns
            )
        if variable.modify_index != index:
            variable = replace(variable, modify_index=index, modify_time=command.at_ns)
        lease = held_lease(backend.view.state(), key, command.lock_sha256)
        variable = replace(variable, lock=lease.lock if lease else None)
        shown = variable_shown(variable, items, lock_id)
        return call.json(shown, headers=index_line(index))

    reply = await _change(call, command, key, written)
    await backend.keyring.confirm(cipher, call.remaining_s())
    return reply


async def _acquire(
    call: HttpCall,
    key: VariableKey,
    items: dict[str, str],
    cas_index: int | None,
    durations_ns: tuple[int, int],
    cipher: Cipher,
) -> Reply:
    backend, lock_id = call.backend, locks.new_id(call)
    command = AcquireLock(
        at_ns=backend.clock.now_ns(),
        variable=cipher.encrypt(key, items),
        lock_sha256=locks.digest_of(lock_id),
        ttl_ns=durations_ns[0],
        delay_ns=durations_ns[1],
        cas_index=cas_index,
        keeps_items=not items,
    )

    async def acquired(index: int) -> Reply:
        if call.is_replayed:
            # Renew the lock: the caller counts the TTL from this retry, but the leader counts it
            # from the first request.
            try:
                await _renew(call, key, lock_id)
            except ProblemError as error:
                # If the lock has ended, the 409 below is still marked as a replay. That answer is
                # final too, so a client that did not know the outcome may stop retrying.
                if error.problem.text != LOCK_NOT_HELD:
                    raise
            call.is_replayed = True
        variable = _held_variable(call, key, lock_id)
        shown = variable_shown(variable, items or await _items(call, variable), lock_id)
        return call.json(shown, headers=index_line(index) + NO_STORE)

    reply = await _change(call, command, key, acquired)
    await backend.keyring.confirm(cipher, call.remaining_s())
    return reply


async def _renew_or_release(
    call: HttpCall, operation: str, key: VariableKey, sent: VariableSent
) -> Reply:
    """Renew or release the caller's lock on a variable, as `operation` says.

    A renewal ignores `Items`: Nomad's client repeats those of its acquisition with every renewal,
    even if the holder has changed the items since.
    """
    lock = sent.lock or _NO_LOCK
    _check_path(call.id_text)
    if not lock.id:
        raise RequestError(NO_LOCK_ID.format(operation))
    await _check_durations(call, key, lock)
    await call.prepare_write(catches_up=False)
    if operation == locks.RENEW:
        await _renew(call, key, lock.id)
        variable = _held_variable(call, key, lock.id)
        shown = variable_shown(variable, None, lock.id)
        return call.json(shown, headers=index_line(variable.modify_index) + NO_STORE)
    await _check_same_items(call, key, sent, operation)
    digest, at_ns = locks.digest_of(lock.id), call.backend.clock.now_ns()
    call.stand_for(digest)
    outcome = await call.propose(ReleaseLock(at_ns=at_ns, key=key, lock_sha256=digest))
    shown = variable_shown(replace(_stored(call, key), lock=None), None)
    return call.json(shown, headers=index_line(outcome.index))


async def _check_same_items(
    call: HttpCall, key: VariableKey, sent: VariableSent, operation: str
) -> None:
    """Refuse `Items` that the operation would lose; those that were read may be sent back."""
    if not sent.items:
        return
    await make_fresh(call)
    digest = locks.digest_of((sent.lock or _NO_LOCK).id)
    has_ended = held_lease(call.backend.view.state(), key, digest) is None
    if call.has_used_key() or (operation == locks.RELEASE and has_ended):
        return  # the state machine replays its answer, or refuses
    if sent.items != await _items(call, _stored(call, key)):
        raise RequestError(f"{operation} stores no Items: write them first")


def _check_management(call: HttpCall) -> None:
    """Require a management token to revoke a lock: every contender for the lock has `write`."""
    if not call.identity().permissions.is_management:
        raise PermissionDeniedError(MANAGEMENT.name)


async def _revoke(call: HttpCall, key: VariableKey, sent: VariableSent) -> Reply:
    await authorize_if(call, _check_management)
    _check_path(call.id_text)
    lock = sent.lock or _NO_LOCK
    if lock.id and not lock.index:
        raise RequestError(f"{locks.REVOKE} names a lock by Lock.Index, not by Lock.ID")
    if not _CAS.fullmatch(str(lock.index)):
        raise RequestError("Lock.Index must be the lock's fencing number")
    is_forced = request.read_flag(call.query, "force")
    await call.prepare_write()
    await _check_same_items(call, key, sent, locks.REVOKE)
    # The idempotency fingerprint must not be made from the body, which may have secret items.
    call.stand_for(str(lock.index).encode())
    command = RevokeLock(
        at_ns=call.backend.clock.now_ns(),
        key=key,
        lock_index=lock.index,
        is_forced=is_forced,
    )
    index = (await call.propose(command)).index
    lease = call.backend.view.state().leases.get(key)
    left = lease.lock if lease and not lease.id_sha256 else None
    shown = variable_shown(replace(_stored(call, key), lock=left), None)
    return call.json(shown, headers=index_line(index))


async def _renew(call: HttpCall, key: VariableKey, lock_id: str) -> None:
    # Ignore the idempotency key. A replayed outcome would promise the caller a new TTL, although
    # the leader has not restarted it.
    call.drop_key()
    digest, at_ns = locks.digest_of(lock_id), call.backend.clock.now_ns()
    await call.propose(RenewLock(at_ns=at_ns, key=key, lock_sha256=digest))


async def _check_durations(call: HttpCall, key: VariableKey, lock: LockSent) -> None:
    if not (lock.id and (lock.ttl or lock.lock_delay)):
        return
    digest = locks.digest_of(lock.id)
    if held_lease(call.backend.view.state(), key, digest) is None:
        await make_fresh(call)  # the lock may have been acquired at another server
    if lease := held_lease(call.backend.view.state(), key, digest):
        locks.check_unchanged(lock, lease.lock)


def _held_variable(call: HttpCall, key: VariableKey, lock_id: str) -> Variable:
    """Return the variable with the caller's lock; raise a 409 if the lock has ended already."""
    lease = held_lease(call.backend.view.state(), key, locks.digest_of(lock_id))
    if lease is None:
        raise ProblemError(Problem(409, LOCK_NOT_HELD))
    return replace(_stored(call, key), lock=lease.lock)


def _stored(call: HttpCall, key: VariableKey) -> Variable:
    """Return the stored variable, or a blank variable with this key if none is stored."""
    known = call.backend.view.state().variables.get(key)
    return known or Variable(namespace=key[0], path=key[1])


async def _items(call: HttpCall, variable: Variable) -> dict[str, str] | None:
    """Return a variable's items for the answer to a write, if the caller may read them."""
    may_read = call.identity().permissions.allows_variable(*variable.key, VARIABLE_READ)
    if variable.ciphertext and may_read:
        # A variable whose root key is missing can still be locked, replaced or deleted.
        with suppress(ProblemError):
            return await call.backend.keyring.decrypt(variable)
    return None


async def delete_variable(call: HttpCall) -> Reply:
    """Answer `DELETE /v1/var/:path`; a missing variable is no error."""
    sent = call.optional_body(VariableSent)
    _check_same_path(call, sent)
    call.take_namespace(sent.namespace)
    namespace = request.read_namespace(call.query)
    key = await _permitted_key(call, namespace, VARIABLE_DESTROY)
    cas_index = _cas_index(call)
    if _PATH.fullmatch(call.id_text) is None:
        # An invalid path matches no variable, and may not even be text that the log can encode.
        key = VariableKey((namespace, ""))
    digest = locks.digest_of((sent.lock or _NO_LOCK).id)
    call.stand_for(digest)  # the body may have secret items
    await call.prepare_write(catches_up=False)
    command = DeleteVariable(
        at_ns=call.backend.clock.now_ns(),
        key=key,
        cas_index=cas_index,
        lock_sha256=digest,
    )

    async def deleted(index: int) -> Reply:
        return Reply(204, index_line(index), Body(b""))

    return await _change(call, command, key, deleted)


def _check_same_path(call: HttpCall, sent: VariableSent) -> None:
    """Refuse a body for another variable, unless it was read, and so is being copied."""
    if sent.path.strip("/") not in {"", call.id_text} and not sent.was_read:
        raise RequestError("Path in the body is not the variable in the request's path")


async def _permitted_key(
    call: HttpCall, namespace: str, capability: Capability
) -> VariableKey:
    key = VariableKey((namespace, call.id_text))
    await authorize_if(call, check_variable(key, capability))
    return key


async def _change(
    call: HttpCall,
    command: PutVariable | DeleteVariable | AcquireLock,
    key: VariableKey,
    done: Callable[[int], Awaitable[Reply]],
) -> Reply:
    """Propose a change of a variable, and return the reply that `done` makes from its index.

    If a change with `cas` conflicts, the reply is a 409 with the variable as it is now: Nomad's
    client decodes a variable from every 409 to such a request.
    """
    try:
        outcome = await call.propose(command)
    except ProblemError as error:
        is_conflict = error.problem.text in {CAS_CONFLICT, LOCKED, LOCK_NOT_HELD}
        if not is_conflict or command.cas_index is None:
            raise
    else:
        return await done(outcome.index)
    variable = _stored(call, key)
    shown = variable_shown(variable, await _items(call, variable))
    return call.json(shown, headers=index_line(shown.modify_index), status=409)


def _checked_items(sent: VariableSent) -> dict[str, str]:
    items = sent.items or {}
    texts = (*items, *items.values())
    if sum(len(text.encode()) for text in texts) > ITEMS_BYTES_MAX:
        raise RequestError(TOO_LARGE)
    return items


def _check_path(path: str) -> None:
    if _PATH.fullmatch(path) is None:
        raise RequestError(f"invalid path {excerpt(path, LONG_SHOWN_MAX)}")
    match path.split("/"):
        case ["nomad", "jobs", *_] | ["nomad", "job-templates", _]:
            return
        case ["nomad", "job-templates", *_]:
            raise RequestError(RESERVED_TEMPLATES)
        case ["nomad", *below]:
            raise RequestError(RESERVED if below else RESERVED_TOP)
        case _:
            return


def _cas_index(call: HttpCall) -> int | None:
    text = call.query.get("cas")
    if text is None:
        return None
    if _CAS.fullmatch(text) is None:
        reason = "value out of range" if text.isdecimal() else "invalid syntax"
        shown = excerpt(text, LONG_SHOWN_MAX)
        raise RequestError(
            f"can not parse cas: strconv.ParseUint: parsing {shown}: {reason}"
        )
    return int(text)


async def list_root_keys(call: HttpCall) -> Reply:
    """Answer `GET /v1/operator/keyring/keys`."""
    table = State.root_keys.name
    state, headers = await read(
        call,
        await begin_read(call),
        lambda state: state.table_index(table),
        table_key(table),
    )
    active = newest_root_key(state)
    shown = [_shown(key, active) for _, key in sorted(state.root_keys.items())]
    return call.json(shown, headers=headers)


async def rotate_root_key(call: HttpCall) -> Reply:
    """Answer `PUT /v1/operator/keyring/rotate`."""
    backend, is_full = call.backend, request.read_flag(call.query, "full")
    if call.query.get("algo", "") not in {"", ALGORITHM}:
        raise RequestError(f"algo must be {ALGORITHM}")
    await call.prepare_write()
    cipher = await backend.keyring.cipher_for_rotation(call.remaining_s())
    at_ns = backend.clock.now_ns()
    command = RotateRootKey(at_ns=at_ns, key_id=cipher.key_id, is_full=is_full)
    index = (await call.propose(command)).index
    await backend.keyring.confirm(cipher, call.remaining_s())
    # A repeated request is answered with the key that it made the first time.
    state = backend.view.state()
    made = (one for one in state.root_keys.values() if one.create_index == index)
    key = state.root_keys.get(cipher.key_id) or next(made, None)
    if key is None:
        raise ProblemError(Problem(409, KEY_GONE))
    answer = RootKeyRotated(key=_shown(key, newest_root_key(state)), index=index)
    return call.json(answer, headers=index_line(index))


async def remove_root_key(call: HttpCall) -> Reply:
    """Answer `DELETE /v1/operator/keyring/key/:id`; a second removal is no error."""
    if _KEY_ID.fullmatch(call.id_text) is None:
        raise ProblemError(Problem(404, KEY_NOT_FOUND))
    await call.prepare_write()
    backend = call.backend
    await call.propose(RemoveRootKey(at_ns=backend.clock.now_ns(), key_id=call.id_text))
    key = backend.view.state().removed_root_keys.get(call.id_text)
    if key is None:
        raise ProblemError(Problem(409, KEY_BACK))
    answer = RootKeyInBackups(
        key_id=key.key_id,
        used_from_time=key.create_time,
        used_until_time=key.used_until_time,
        index=key.modify_index,
    )
    return call.json(answer, headers=index_line(key.modify_index))


def _shown(key: RootKey, active: RootKey | None) -> RootKeyShown:
    state = "rekeying" if key.is_rekeying else "inactive"
    return RootKeyShown(
        key_id=key.key_id,
        algorithm=ALGORITHM,
        state="active" if key is active else state,
        create_time=key.create_time,
        create_index=key.create_index,
        modify_index=key.modify_index,
    )


CAS: Final = Parameter(
    "cas",
    "Only if the variable's `ModifyIndex` is this; 0: only if there is none. "
    "Else 409 with the stored variable.",
    integer(minimum=0),
)

ROUTES: Final = (
    Route(
        READS,
        "/v1/vars",
        "variables.list",
        list_variables,
        ANY_TOKEN,
        list_of(
            "List the variables that the token may list", list[VariableStub], NAMESPACES
        ),
    ),
    Route(
        READS,
        "/v1/var/*id",
        "variable.read",
        read_variable,
        of_some_variable(VARIABLE_READ),
        read_of("Read a variable", VariableShown, NAMESPACE),
        missing_id=MISSING_PATH,
        audit=Audit.SECRETS,
    ),
    Route(
        WRITES,
        "/v1/var/*id",
        "variable.write",
        write_variable,
        of_some_variable(VARIABLE_WRITE),
        replace(
            write_of(
                "Create, replace or lock a variable",
                VariableShown,
                NAMESPACE,
                CAS,
                Parameter(
                    locks.ACQUIRE,
                    "Also lock it, for `Lock.TTL`; 409 if it is locked. Needs no items.",
                ),
                Parameter(locks.RENEW, "Only renew the lock that has `Lock.ID`."),
                Parameter(locks.RELEASE, "Only release the lock that has `Lock.ID`."),
                Parameter(
                    locks.REVOKE,
                    "Only take the lock from its holder, and let it run out. "
                    "Needs a management token.",
                ),
                switch("force", f"With `{locks.REVOKE}`: free the lock at once."),
                body=VariableSent,
            ),
            conflict=VariableShown,
        ),
    ),
    Route(
        DELETES,
        "/v1/var/*id",
        "variable.delete",
        delete_variable,
        of_some_variable(VARIABLE_DESTROY),
        replace(
            write_of(
                "Delete a variable",
                NO_CONTENT,
                NAMESPACE,
                CAS,
                body=VariableSent,
                is_body_required=False,
            ),
            conflict=VariableShown,
        ),
    ),
    Route(
        READS,
        "/v1/operator/keyring/keys",
        "keyring.list",
        list_root_keys,
        ANY_TOKEN,
        read_of("List the keys that have encrypted variables", list[RootKeyShown]),
    ),
    Route(
        WRITES,
        "/v1/operator/keyring/rotate",
        "keyring.rotate",
        rotate_root_key,
        MANAGEMENT,
        write_of(
            "Encrypt variables with a new key from now on",
            RootKeyRotated,
            switch(
                "full", "Also encrypt the existing variables again, in the background."
            ),
            Parameter("algo", f"The algorithm; only `{ALGORITHM}`."),
        ),
    ),
    Route(
        DELETES,
        "/v1/operator/keyring/key/:id",
        "keyring.remove",
        remove_root_key,
        MANAGEMENT,
        write_of("Remove a key that is not active and not in use", RootKeyInBackups),
        missing_id="root key ID is required",
    ),
)
