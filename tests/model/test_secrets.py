"""Tests that secrets are redacted by the declared type of their field, and by nothing else."""

from nodestate.formats.secret import Secret
from nodestate.model.acl import ACLToken
from nodestate.model.command import AddRestorePiece, Command, TokenWrite, UpsertTokens
from nodestate.model.encoding import MSGPACK, msgpack_decoder
from nodestate.model.event import ACLTokenUpserted, Event
from nodestate.model.fields import fields_of, records_in, types_in
from nodestate.model.secrets import REDACTED, redacted, without_secrets
from tests.fsm.entries import N1, register, registration


def test_a_secret_is_redacted_at_any_depth_and_the_rest_stays():
    token = ACLToken(name="secret")
    writes = (TokenWrite(token, Secret("s3cr3t")), TokenWrite(token))

    shown = redacted(UpsertTokens(at_ns=1, tokens=writes))

    assert shown.tokens == (TokenWrite(token, REDACTED), TokenWrite(token))


def test_a_snapshot_chunk_in_a_restore_command_is_redacted():
    command = AddRestorePiece(at_ns=1, restore_id="r", number=3, piece=b"s3cr3t")

    assert redacted(command).piece == REDACTED


def test_an_event_stripped_of_its_secrets_still_decodes():
    event = ACLTokenUpserted(ACLToken(), Secret("s3cr3t"))
    command = register(registration(N1))

    stored = msgpack_decoder(Event).decode(MSGPACK.encode(without_secrets(event)))

    assert stored == ACLTokenUpserted(ACLToken(), None)
    assert without_secrets(command).registrations[0].secret_sha256 == b""


def test_fields_named_secret_have_the_secret_type_except_two_known_fields():
    named = [
        (kind.__name__, field.name)
        for kind in records_in(Command | Event)
        for field in fields_of(kind)
        if "secret" in field.name and Secret not in types_in(field.type)
    ]

    assert sorted(named) == [
        ("Node", "secret_id"),  # by its type, always empty
        ("Task", "secrets"),  # the paths of variables, not their items
    ]
