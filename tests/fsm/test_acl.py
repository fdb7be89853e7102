"""Tests how the state machine stores ACL policies, tokens and roles, and which
writes it permits.
"""

import msgspec
import pytest
from hypothesis import given, strategies as st
from msgspec.structs import replace

from nodestate.errors import SnapshotError
from nodestate.formats.secret import Secret
from nodestate.fsm import acl, machine
from nodestate.fsm.snapshot import encode_pieces
from nodestate.fsm.state import (
    ACL_POLICIES,
    ACL_ROLES,
    ACL_TOKENS,
    BOOTSTRAP_KEY,
    NODES,
)
from nodestate.model.acl import (
    MANAGEMENT,
    ACLBootstrap,
    ACLPolicy,
    ACLToken,
    PolicyLink,
    RoleLink,
    policy_hash,
    role_hash,
    token_hash,
)
from nodestate.model.command import ANONYMOUS, Command, Permit, TokenWrite
from nodestate.model.encoding import MSGPACK, encode_json, msgpack_decoder
from nodestate.model.event import (
    ACLBootstrapped,
    ACLPolicyDeleted,
    ACLPolicyUpserted,
    ACLRoleUpserted,
    ACLTokenDeleted,
    ACLTokenUpserted,
)
from nodestate.model.outcome import (
    ACL_SECRET_IN_USE,
    Accepted,
    IdempotencyKey,
    Origin,
    RefusalCode,
    Refused,
    Request,
)
from nodestate.model.text import Timestamp
from tests.build import id_of, new_state, set_version
from tests.fsm.acls import (
    A1,
    A2,
    A3,
    NODE_READ,
    NODE_WRITE,
    R1,
    R2,
    acl_commands,
    bootstrap,
    change_token,
    delete_policies,
    delete_roles,
    delete_tokens,
    expire,
    new_token,
    put_policies,
    put_roles,
    put_tokens,
    role,
    secret_of,
    token,
    uuid,
)
from tests.fsm.entries import N1, START_NS, Log, drain, purge, register, registration
from tests.fsm.images import decode_state, encode_state
from tests.fsm.invariants import Before, as_stored, check
from tests.fsm.pooling import raise_version
from tests.fsm.saving import (
    load,
    pieces_of,
)
from tests.strategies import versions

INVALID, CONFLICT = RefusalCode.INVALID, RefusalCode.CONFLICT
NOT_FOUND = RefusalCode.NOT_FOUND


@pytest.fixture
def log():
    """A log with a policy, a role and two tokens."""
    return Log(
        put_policies(reader=NODE_READ),
        put_roles(role()),
        put_tokens(new_token(1), new_token(2, is_global=True)),
    )


# Policies


def test_a_policy_is_written_with_its_hash_and_its_indexes():
    log = Log()

    applied = log.apply(put_policies(reader=NODE_READ))

    written = log.state.acl_policies["reader"]
    sent = ACLPolicy(name="reader", rules=NODE_READ)
    assert written == replace(
        sent, hash=policy_hash(sent), create_index=log.index, modify_index=log.index
    )
    assert applied.events == (ACLPolicyUpserted(written),)
    assert applied.outcome == Accepted(index=log.index)
    assert log.state.table_index(ACL_POLICIES) == log.index


def test_a_replaced_policy_keeps_its_create_index(log):
    created = log.state.acl_policies["reader"].create_index

    log.accept(put_policies(reader=NODE_WRITE))

    written = log.state.acl_policies["reader"]
    assert (written.create_index, written.modify_index) == (created, log.index)
    assert written.rules == NODE_WRITE


def test_tokens_keep_the_name_of_a_deleted_policy(log):
    was = log.state.acl_policies["reader"]

    applied = log.apply(delete_policies("reader", "reader"))

    assert applied.events == (ACLPolicyDeleted("reader", was),)
    assert log.state.acl_policies == {}
    assert log.state.acl_tokens[A1].policies == ("reader",)


def test_a_policy_that_is_not_there_can_be_deleted_and_raises_the_index(log):
    applied = log.apply(delete_policies("never"))

    assert applied.events == (ACLPolicyDeleted("never", None),)
    assert log.state.table_index(ACL_POLICIES) == log.index
    assert ("acl_policies", "never") in applied.keys


def test_each_table_has_an_index_of_its_own(log):
    nodes, tokens = log.state.table_index(NODES), log.state.table_index(ACL_TOKENS)

    log.accept(put_policies(writer=NODE_WRITE))

    assert log.state.table_index(NODES) == nodes
    assert log.state.table_index(ACL_TOKENS) == tokens
    assert log.state.table_index(ACL_ROLES) == tokens - 1


# Tokens


def test_a_token_is_written_and_found_by_its_secret():
    log = Log()
    write = new_token()

    applied = log.apply(put_tokens(write))

    written = log.state.acl_token_of(secret_of(1))
    assert written == replace(
        write.token,
        hash=token_hash(write.token),
        create_index=log.index,
        modify_index=log.index,
    )
    assert applied.events == (ACLTokenUpserted(written, write.secret),)
    assert applied.outcome == Accepted(index=log.index, written_ids=(A1,))
    assert log.state.acl_secrets == {A1: Secret(secret_of(1))}


def test_an_updated_token_keeps_its_secret_create_time_and_create_index(log):
    was = log.state.acl_tokens[A1]
    secret = log.state.acl_secrets[A1]

    outcome = log.accept(
        change_token(
            name="other", policies=("a", "b"), create_time=Timestamp(5), create_index=7
        )
    )

    now = log.state.acl_tokens[A1]
    changed = replace(was, name="other", policies=("a", "b"), modify_index=log.index)
    assert now == replace(changed, hash=token_hash(changed))
    assert now.hash != was.hash
    assert log.state.acl_secrets[A1] is secret
    assert log.state.acl_token_of(secret_of(1)) is now
    assert outcome.written_ids == (A1,)


def test_a_tokens_empty_policies_and_roles_are_stored_as_none():
    log = Log()

    log.accept(put_tokens(new_token(policies=(), roles=())))

    assert log.state.acl_tokens[A1].policies is None
    assert log.state.acl_tokens[A1].roles is None


@pytest.mark.parametrize(
    ("command", "code", "reason"),
    [
        (change_token(9), NOT_FOUND, f"cannot find token {uuid(9)}"),
        (
            change_token(is_global=True),
            INVALID,
            f"cannot toggle global mode of {A1}",
        ),
        (change_token(2), INVALID, f"cannot toggle global mode of {A2}"),
        (
            change_token(expiration_ttl="1h0m0s"),
            INVALID,
            "cannot update expiration TTL",
        ),
        (
            change_token(expiration_time=Timestamp(START_NS)),
            INVALID,
            "cannot update expiration time",
        ),
        (
            change_token(roles=(RoleLink(name="nobody"),)),
            INVALID,
            "cannot find role nobody",
        ),
        (
            put_tokens(new_token(3, roles=(RoleLink(id=R2, name="role-11"),))),
            INVALID,
            f"cannot find role {R2}",
        ),
        (put_tokens(new_token(1)), CONFLICT, f"token {A1} already exists"),
        (
            put_tokens(TokenWrite(token(3), Secret(secret_of(1)))),
            CONFLICT,
            ACL_SECRET_IN_USE,
        ),
        (
            put_tokens(new_token(3), TokenWrite(token(4), Secret(secret_of(3)))),
            INVALID,
            f"token {uuid(4)}, or its secret, is there twice",
        ),
        (
            put_tokens(new_token(3), new_token(3)),
            INVALID,
            f"token {A3}, or its secret, is there twice",
        ),
        (
            put_tokens(new_token(3), TokenWrite(token(9))),
            NOT_FOUND,
            f"cannot find token {uuid(9)}",
        ),
        (
            delete_tokens(A1, uuid(8), uuid(9)),
            INVALID,
            f"Cannot delete nonexistent tokens: {uuid(8)}, {uuid(9)}",
        ),
        (delete_tokens(A1.upper().replace("1", "F")), INVALID, None),
    ],
)
def test_an_invalid_token_write_is_refused_with_its_whole_batch(
    log, command, code, reason
):
    refused = log.refuse(command)

    assert refused.code is code
    assert reason is None or refused.reason == reason


def test_two_tokens_may_change_at_once(log):
    log.accept(
        put_tokens(TokenWrite(token(1)), TokenWrite(token(2, is_global=True, name="b")))
    )

    assert log.state.acl_tokens[A2].name == "b"


def test_a_token_links_to_roles_by_id_or_by_name_each_once(log):
    links = (RoleLink(name="role-11"), RoleLink(id=R1), RoleLink(id=R1, name="wrong"))

    log.accept(change_token(roles=links))

    assert log.state.acl_tokens[A1].roles == (RoleLink(id=R1, name="role-11"),)


def test_a_token_update_may_repeat_or_omit_the_expiration(log):
    ends = {"expiration_time": Timestamp(START_NS + 9), "expiration_ttl": "9ns"}
    log.accept(put_tokens(new_token(3, **ends)))

    log.accept(change_token(3, name="b", **ends))
    log.accept(change_token(3, name="c"))

    assert log.state.acl_tokens[A3].expiration_ttl == "9ns"
    assert log.state.acl_tokens[A3].expiration_time.ns == START_NS + 9


def test_a_token_that_is_deleted_is_found_no_more(log):
    was = log.state.acl_tokens[A1]

    applied = log.apply(delete_tokens(A1, A1))

    assert applied.events == (ACLTokenDeleted(was),)
    assert log.state.acl_token_of(secret_of(1)) is None
    assert A1 not in log.state.acl_secrets
    assert log.state.acl_token_of(secret_of(2)) is not None


def test_tokens_expire_by_the_time_in_the_command(log):
    ends = Timestamp(START_NS + 10)
    log.accept(put_tokens(new_token(3, expiration_time=ends)))

    assert log.accept(expire(A1, A3, uuid(9), at_ns=START_NS + 9)).index == 0
    log.accept(expire(A1, A3, A3, at_ns=START_NS + 10))

    assert log.state.acl_tokens.keys() == {A1, A2}
    assert log.state.acl_token_of(secret_of(3)) is None


# Bootstrap


def test_bootstrap_creates_a_global_management_token():
    log = Log()

    applied = log.apply(bootstrap())

    made = log.state.acl_tokens[uuid(100)]
    sent = ACLToken(
        accessor_id=uuid(100),
        name="Bootstrap Token",
        type="management",
        is_global=True,
        create_time=Timestamp(START_NS),
        create_index=log.index,
        modify_index=log.index,
    )
    assert made == replace(sent, hash=token_hash(sent))
    assert log.state.acl_bootstrap == {
        BOOTSTRAP_KEY: ACLBootstrap(
            accessor_id=uuid(100), create_index=log.index, modify_index=log.index
        )
    }
    assert applied.outcome == Accepted(index=log.index, written_ids=(uuid(100),))
    assert isinstance(applied.events[1], ACLBootstrapped)
    assert log.state.table_index("acl_bootstrap") == log.index


def test_a_second_bootstrap_is_refused():
    log = Log(bootstrap(1))
    first = log.index

    refused = log.refuse(bootstrap(2))

    assert refused == Refused(
        INVALID, f"ACL bootstrap already done (reset index: {first})"
    )
    assert log.state.acl_tokens.keys() == {A1}


def test_a_reset_names_the_index_of_the_last_bootstrap():
    log = Log(bootstrap(1))
    first = log.index

    wrong = log.refuse(bootstrap(2, reset_index=first + 1))
    log.accept(bootstrap(2, reset_index=first))
    again = log.refuse(bootstrap(3, reset_index=first))

    assert wrong == Refused(
        INVALID,
        f"Invalid bootstrap reset index (specified {first + 1}, reset index: {first})",
    )
    assert again.reason == (
        f"Invalid bootstrap reset index (specified {first}, reset index: {first + 2})"
    )
    assert log.state.acl_tokens.keys() == {A1, A2}
    assert log.state.acl_bootstrap[BOOTSTRAP_KEY].create_index == first


def test_a_reset_where_nothing_was_bootstrapped_is_a_bootstrap():
    log = Log()

    log.accept(bootstrap(reset_index=7))

    assert log.state.acl_tokens.keys() == {uuid(100)}


def test_a_bootstrap_with_a_secret_in_use_is_refused(log):
    command = replace(bootstrap(), secret=Secret(secret_of(1)))

    assert log.refuse(command).reason == ACL_SECRET_IN_USE


# Roles


def test_a_role_is_written_with_its_hash_and_its_indexes(log):
    sent = role(12, "reader", "reader", description="d")

    applied = log.apply(put_roles(sent))

    unique = replace(
        sent,
        policies=(PolicyLink(name="reader"),),
        create_index=log.index,
        modify_index=log.index,
    )
    written = replace(unique, hash=role_hash(unique))
    assert log.state.acl_roles[R2] == written
    assert log.state.acl_role_named("role-12") == written
    assert applied.events == (ACLRoleUpserted(written),)
    assert applied.outcome == Accepted(index=log.index, written_ids=(R2,))


def test_a_role_that_changes_its_name_is_found_by_the_new_one(log):
    created = log.state.acl_roles[R1].create_index

    log.accept(put_roles(role(name="new"), is_new=False))
    log.accept(put_roles(role(12, name="role-11")))

    assert log.state.acl_role_named("new").id == R1
    assert log.state.acl_role_named("role-11").id == R2
    assert log.state.acl_roles[R1].create_index == created


@pytest.mark.parametrize(
    ("command", "code", "reason"),
    [
        (
            put_roles(role(12), is_new=False),
            INVALID,
            f"cannot find role {R2}",
        ),
        (put_roles(role(11)), CONFLICT, f"role {R1} already exists"),
        (
            put_roles(role(12, name="role-11")),
            INVALID,
            "role with name role-11 already exists",
        ),
        (
            put_roles(role(12, "reader", "none")),
            INVALID,
            "cannot find policy none",
        ),
        (
            put_roles(role(12, name="x"), role(13, name="x")),
            INVALID,
            f"role {uuid(13)}, or its name, is there twice",
        ),
        (delete_roles(R1, R2), NOT_FOUND, "ACL role not found"),
    ],
)
def test_an_invalid_role_write_is_refused(log, command, code, reason):
    assert log.refuse(command) == Refused(code, reason)


def test_tokens_keep_their_links_to_a_deleted_role(log):
    log.accept(change_token(roles=(RoleLink(id=R1),)))

    log.accept(delete_roles(R1, R1))

    assert log.state.acl_role_named("role-11") is None
    assert log.state.acl_tokens[A1].roles == (RoleLink(id=R1, name="role-11"),)


# Policies, tokens and roles on disk and in what is shown: all of it, and no secret


def story():
    """Return every kind of command, as one log has them."""
    log = Log()
    commands = []
    for command in acl_commands(log):
        log.apply(command)
        commands.append(command)
    return commands


def test_every_step_keeps_the_invariants_and_every_replica_has_the_same_bytes():
    one, other = new_state(), new_state()
    for index, command in enumerate(story(), 1000):
        machine.check(one, command)
        before = Before(one)
        check(before, one, index, machine.apply(one, index, command))
        (stored,) = as_stored([command])
        machine.apply(other, index, stored)

    assert encode_state(one) == encode_state(other)
    assert one.acl_tokens.keys() == one.acl_secrets.keys()
    assert set(one.accessors_by_secret.values()) == set(one.acl_tokens)


drawn = st.one_of(
    st.builds(
        bootstrap, st.integers(1, 3), reset_index=st.sampled_from((0, 1000, 1001))
    ),
    st.builds(lambda name: put_policies(**{name: NODE_READ}), st.sampled_from("ab")),
    st.builds(delete_policies, st.sampled_from("ab")),
    st.builds(
        lambda number, secret: put_tokens(
            TokenWrite(token(number), Secret(secret_of(secret)))
        ),
        st.integers(1, 3),
        st.integers(1, 3),
    ),
    st.builds(
        change_token,
        st.integers(1, 3),
        roles=st.sampled_from((None, (RoleLink(id=R1),), (RoleLink(name="n"),))),
        expiration_time=st.sampled_from((Timestamp(0), Timestamp(START_NS))),
    ),
    st.builds(lambda number: delete_tokens(uuid(number)), st.integers(1, 3)),
    st.builds(lambda number: expire(uuid(number)), st.integers(1, 3)),
    st.builds(
        lambda number, name, is_new: put_roles(
            role(number, "a", name=name), is_new=is_new
        ),
        st.integers(11, 12),
        st.sampled_from("nm"),
        st.booleans(),
    ),
    st.builds(lambda number: delete_roles(uuid(number)), st.integers(11, 12)),
)


@pytest.mark.slow
@pytest.mark.sweep
@given(versions, st.lists(drawn, max_size=25))
def test_any_commands_keep_the_acl_tables_consistent(version, commands):
    state = new_state(version=version)
    for index, command in enumerate(commands, 1000):
        before = Before(state)
        check(before, state, index, machine.apply(state, index, command))

    loaded = load(pieces_of(state))
    for again in (decode_state(encode_state(state)), loaded):
        for name in vars(new_state()):
            assert getattr(again, name) == getattr(state, name), name
    assert state.acl_tokens.keys() == state.acl_secrets.keys()
    assert {r.name: r.id for r in state.acl_roles.values()} == state.acl_role_ids
    for accessor_id, secret in state.acl_secrets.items():
        assert state.acl_token_of(secret.reveal()) is state.acl_tokens[accessor_id]


def test_no_secret_shows_in_an_event_a_command_an_outcome_or_a_listing():
    log = Log()
    shown = []
    for command in acl_commands(log):
        applied = log.apply(command)
        shown += [repr(command), repr(applied), encode_json(command).decode()]
        shown += [encode_json(event).decode() for event in applied.events]
        shown.append(MSGPACK.encode(applied.outcome).decode("latin-1"))
    shown.append(encode_json(log.state.acl_secrets).decode())
    shown.append(encode_json(list(log.state.acl_tokens.values())).decode())

    assert not [text for text in shown if "-5ec2-" in text]
    assert any("<redacted>" in text for text in shown)


def test_acl_commands_do_not_change_a_shallow_copy_of_the_state(log):
    copy = log.state.shallow_copy()
    before = encode_state(copy)

    for command in acl_commands(log):
        log.apply(command)

    assert encode_state(copy) == before
    assert copy.acl_token_of(secret_of(1)) == copy.acl_tokens[A1]


def test_a_snapshot_without_acl_tables_still_loads():
    """Older servers wrote neither the tables nor their indexes."""
    log = Log(register(registration(N1)))
    head, *rest = pieces_of(log.state)
    told = msgspec.msgpack.decode(head)
    for part in ("counts", "indexes"):
        told[part] = {k: v for k, v in told[part].items() if not k.startswith("acl_")}
    told["fields"] = {k: v for k, v in told["fields"].items() if "ACL" not in k}

    state = load([msgspec.msgpack.encode(told), *rest])

    assert encode_state(state) == encode_state(log.state)


@pytest.mark.parametrize(
    ("table", "records", "reason"),
    [
        (
            "acl_policies",
            [("a", ACLPolicy(name="b"))],
            "'a' in table acl_policies is not",
        ),
        ("acl_tokens", [(A1, token(2))], "in table acl_tokens is not what it says"),
        ("acl_roles", [(R1, role(12))], "in table acl_roles is not what it says"),
        ("acl_roles", [(R1, role(name="n")), (R2, role(12, name="n"))], "'n' is there"),
        ("acl_secrets", [(A1, Secret(secret_of(1)))], f"no token {A1}, but its secret"),
    ],
)
def test_a_snapshot_with_inconsistent_acl_records_is_refused(table, records, reason):
    head = next(encode_pieces(new_state()))

    with pytest.raises(SnapshotError, match=reason):
        load([head, MSGPACK.encode((table, records))])


def test_a_snapshot_where_two_tokens_share_a_secret_is_refused(log):
    state = log.state
    state.acl_secrets[A2] = state.acl_secrets[A1]

    with pytest.raises(SnapshotError, match=f"secret of token {A2} is another's"):
        load(pieces_of(state))


def test_a_token_without_a_secret_can_be_deleted(log):
    """No entry makes one, but a restored state may have it."""
    log.state.accessors_by_secret.clear()
    log.state.acl_secrets.clear()

    log.accept(delete_tokens(A1))

    assert log.state.acl_tokens.keys() == {A2}


# Permits: what was allowed a moment ago may not be so where it is applied


KEY = IdempotencyKey("key", b"f" * 32)
AGENT = f"client:{id_of(N1)}"


class Replica:
    """A state with a node, two tokens and their policy; each entry is a request."""

    def __init__(self):
        self.state = new_state()
        self.index = 10
        self.apply(register())
        self.apply(put_policies(reader=NODE_WRITE))
        self.apply(
            put_tokens(new_token(1), new_token(2, type=MANAGEMENT, policies=None))
        )

    def apply(self, command, key=None):
        self.index += 1
        sequence = self.index - 10
        request = Request(Origin("server1", "boot", sequence), sequence, key)
        return machine.apply(self.state, self.index, command, request)

    def permitted(self, accessor_id):
        permit = acl.permit_of(self.state, accessor_id)
        return replace(drain(), asked_by=accessor_id, permit=permit)


@pytest.fixture
def replica():
    return Replica()


@pytest.mark.parametrize("accessor_id", [A1, A2, ANONYMOUS, "client:somewhere"])
def test_a_command_with_a_current_permit_is_accepted(replica, accessor_id):
    outcome = replica.apply(replica.permitted(accessor_id)).outcome

    assert isinstance(outcome, Accepted)
    assert outcome.index == replica.index


@pytest.mark.parametrize(
    ("accessor_id", "change", "is_refused"),
    [
        (A1, delete_tokens(A1), True),
        (A1, change_token(1, policies=("other",)), True),
        (A1, put_policies(reader=NODE_READ), True),
        (A1, delete_policies("reader"), True),
        (A1, put_roles(role()), True),
        (A1, delete_tokens(A2), False),
        (A1, put_tokens(new_token(3)), False),
        (A2, delete_tokens(A2), True),
        (A2, change_token(2, type=MANAGEMENT, name="other", policies=None), True),
        (A2, put_policies(reader=NODE_READ), False),
        (A2, put_roles(role()), False),
        (A2, delete_tokens(A1), False),
        (ANONYMOUS, put_policies(anonymous=NODE_READ), True),
        (ANONYMOUS, delete_tokens(A1), False),
        (A1, register(), False),
        (AGENT, register(), False),
        (AGENT, put_policies(anonymous=NODE_READ), False),
    ],
)
def test_only_acl_changes_that_may_affect_the_caller_outdate_a_permit(
    replica, accessor_id, change, is_refused
):
    command = replica.permitted(accessor_id)
    assert isinstance(replica.apply(change).outcome, Accepted)

    applied = replica.apply(command)

    assert (applied.outcome is acl.OUTDATED) is is_refused
    assert bool(applied.events) is not is_refused


def test_an_agents_permit_stays_outdated_after_a_purge_and_a_new_registration(replica):
    command = replica.permitted(AGENT)
    replica.apply(purge(N1))
    assert replica.apply(command).outcome is acl.OUTDATED

    replica.apply(register())

    assert replica.apply(command).outcome is acl.OUTDATED


def test_agents_have_permits_only_after_the_state_version_is_raised(replica):
    set_version(replica.state, 2)
    assert not acl.knows_permit(replica.state, AGENT)
    assert acl.knows_permit(replica.state, A1)

    replica.apply(raise_version())

    assert acl.knows_permit(replica.state, AGENT)


def test_a_command_without_a_permit_is_applied_after_a_policy_change(replica):
    replica.apply(put_policies(anonymous=NODE_READ))

    assert replica.apply(drain()).events


def test_an_outdated_permit_does_not_use_up_the_idempotency_key(replica):
    command = replica.permitted(A1)
    replica.apply(put_policies(other=NODE_READ))
    assert replica.apply(command, KEY).outcome is acl.OUTDATED

    again = replica.apply(replica.permitted(A1), KEY)

    assert isinstance(again.outcome, Accepted)
    assert not again.outcome.is_replayed


def test_an_idempotency_key_is_not_replayed_for_a_deleted_token(replica):
    command = replica.permitted(A1)
    assert isinstance(replica.apply(command, KEY).outcome, Accepted)
    replica.apply(delete_tokens(A1))

    assert replica.apply(command, KEY).outcome is acl.OUTDATED


def test_a_command_encoded_without_a_permit_decodes_without_a_permit():
    decoder = msgpack_decoder(Command)
    old, new = drain(), replace(drain(), permit=Permit(3, 4))

    assert b"permit" not in MSGPACK.encode(old)
    assert decoder.decode(MSGPACK.encode(old)) == old
    assert decoder.decode(MSGPACK.encode(new)) == new


def test_a_registration_limited_to_known_nodes_adds_no_new_node():
    state = new_state()
    known = replace(registration(), is_known=True)

    def result(index, one):
        outcome = machine.apply(state, index, register(one)).outcome
        assert isinstance(outcome, Accepted)
        return outcome.registrations[0].refused

    refused = result(11, known)
    assert (refused.code, refused.reason) == ("forbidden", "Permission denied")
    assert not state.nodes
    assert result(12, registration()) is None
    assert result(13, known) is None
