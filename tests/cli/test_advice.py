"""What to do next, by what a server has said."""

import pytest

from nodestate.cli import session as texts
from nodestate.cli.session import advice
from nodestate.errors import (
    ConfigError,
    OutcomeUnknownError,
    ResponseError,
    UnreachableError,
)
from tests.scripted_server import Answer


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (UnreachableError("no connection to http://h:1: refused"), texts.NO_SERVER),
        (UnreachableError("TLS: certificate verify failed"), texts.NOT_TRUSTED),
        (UnreachableError("TLS: certificate is not valid for 'h'"), texts.OTHER_NAME),
        (UnreachableError("TLS: wrong version number"), texts.NO_TLS),
        (UnreachableError("GET http://h: Server disconnected"), texts.MAYBE_TLS),
        (
            UnreachableError("GET https://h: Server disconnected"),
            texts.MAYBE_CLIENT_CERT,
        ),
        (ResponseError(503, "No cluster leader"), texts.NO_LEADER),
        (ResponseError(503, "too many writes are under way"), texts.TOO_BUSY),
        (ResponseError(503, "the audit log cannot be written"), ""),
        (ResponseError(403, "ACL token not found"), texts.BAD_TOKEN),
        (ResponseError(400, "ACL support disabled"), texts.NO_ACLS),
        (ResponseError(429, "too many watchers"), texts.TOO_BUSY),
        # These say by themselves what was wrong.
        (ResponseError(400, "missing name"), ""),
        (ConfigError("address 'x'"), ""),
        (None, ""),
    ],
)
def test_each_failure_has_its_advice(error, expected):
    assert advice(error, "node drain") == expected


@pytest.mark.parametrize(
    "error", [OutcomeUnknownError("lost"), ResponseError(504, "", outcome="unknown")]
)
@pytest.mark.parametrize(
    ("command", "looking"),
    [("node drain", "node status"), ("job run", "job status"), ("x", "node status")],
)
def test_what_may_have_happened_is_to_be_looked_at(error, command, looking):
    assert f"'nodestate {looking}'" in advice(error, command)


async def test_the_right_that_is_missing_is_named(scripted, run):
    headers = {"X-Nodestate-Need": "node:read"}
    scripted.on("/v1/nodes", Answer("Permission denied", 403, headers=headers))

    ran = await run("node status")

    assert ran.hint.startswith("this takes node:read; -token or NODESTATE_TOKEN")


def test_who_gives_a_name_is_told_where_the_ids_are():
    error = ResponseError(400, "alloc lookup failed: UUID must be 36 characters")

    assert "'nodestate alloc status' lists them" in advice(error, "alloc stop")


def test_a_server_that_does_not_say_what_is_missing():
    assert "does not allow this" in advice(ResponseError(403, "Permission denied"), "")
