"""Unsupported lists, such as volumes: empty, so Nomad's tools work."""

from typing import Final

from nodestate.api import call as api_call
from nodestate.api.call import HttpCall
from nodestate.api.replies import Reply
from nodestate.api.route import READS, Route, read_of
from nodestate.calls.permissions import (
    ANY_TOKEN,
    MANAGEMENT,
    NAMESPACE_READ_JOB,
    OPEN,
)
from nodestate.calls.waiting import wait_until_fresh, wait_until_past
from nodestate.watch import table_key

INDEX: Final = 1
"""The index of an empty table; 0 would make a blocking client spin."""
_NOTHING: Final = table_key("absent")


async def list_nothing(call: HttpCall) -> Reply:
    """Answer a list of something that is not supported: it is empty."""
    options = call.read_options()
    await wait_until_fresh(call, options)
    if options.index:
        await wait_until_past(call, options, _NOTHING, lambda _: INDEX)
    return call.encoded(b"[]", headers=api_call.read_headers(call, options, INDEX))


async def list_nothing_of_acls(call: HttpCall) -> Reply:
    api_call.check_enabled(call)
    return await list_nothing(call)


_LISTS: Final = (
    ("/v1/volumes", "volumes.list", NAMESPACE_READ_JOB, "volumes"),
    ("/v1/plugins", "plugins.list", ANY_TOKEN, "plugins"),
    ("/v1/acl/auth-methods", "acl.auth_methods", OPEN, "auth methods"),
    ("/v1/acl/binding-rules", "acl.binding_rules", MANAGEMENT, "binding rules"),
)

ROUTES: Final = tuple(
    Route(
        READS,
        path,
        name,
        list_nothing_of_acls if name.startswith("acl.") else list_nothing,
        need,
        read_of(f"List {what} (always empty)", list[None]),
    )
    for path, name, need, what in _LISTS
)
