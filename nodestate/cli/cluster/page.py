"""`ui`: open the web page."""

import webbrowser
from contextlib import suppress
from typing import Final
from urllib.parse import quote, urlencode

from nodestate.cli.flags import switch
from nodestate.cli.lookup import enter_job_namespace, nodes_called
from nodestate.cli.session import CommandError, Session, command, error_prefix
from nodestate.client import Client
from nodestate.errors import ResponseError

_SECTIONS: Final = {"jobs": "jobs", "nodes": "clients", "allocs": "allocations"}
"""Maps each search context to the section of the web page that shows such records."""


@command(
    "ui",
    "-authenticate web",
    does="read",
    asks="server",
    flags=[
        switch("authenticate", "sign the browser in, with a one-time token"),
        switch("show-url", "only print the address"),
    ],
    takes="at most one argument: <identifier>",
)
async def _open_page(
    session: Session, client: Client, identifier: str | None = None
) -> None:
    """Open the web page, or its view of a job, node or allocation."""
    page = f"{client.addresses[0]}/ui/"
    if identifier is not None:
        page += await _path_of(client, identifier)
    query = await _sign_in_query(client) if session.args.authenticate else ""
    console = session.console
    is_opened = console.is_live and not session.args.show_url
    if not query:
        console.output(f"URL for web UI: {page}")
        if is_opened:
            webbrowser.open(page)
    elif is_opened and webbrowser.open(page + query):
        console.output(f'Opening URL "{page}" with one-time token')
    else:  # no browser was opened, so the user needs the URL with the secret
        console.output(f"URL for web UI: {page}{query}")


async def _sign_in_query(client: Client) -> str:
    with error_prefix("Could not get one-time token"):
        if not (await client.acl.permissions()).acls_enabled:
            return ""
        token = await client.acl.create_one_time_token()
    return f"?{urlencode({'ott': token.one_time_secret_id})}"


async def _path_of(client: Client, identifier: str) -> str:
    """Return the page's path for the only job, node or allocation with this id or id prefix.

    A node's name works too, unless the id of a job or an allocation begins so.
    """
    with error_prefix("Error querying search"):
        matches = (await client.search.by_prefix(identifier)).matches
        found = [(kind, id_) for kind in _SECTIONS for id_ in matches.get(kind) or ()]
        found = [one for one in found if one[1] == identifier][:1] or found
        if all(kind == "nodes" for kind, _ in found):
            with suppress(ResponseError):  # the token may not list nodes
                named = await nodes_called(client, identifier)
                found = [("nodes", one.id) for one in named] or found
        if not found:
            raise CommandError(
                f'No job, node or allocation with prefix or id "{identifier}" found'
            )
        if len(found) > 1:
            lines = "\n".join(f"{kind}: {id_}" for kind, id_ in found)
            raise CommandError(
                f'Multiple matches found for id "{identifier}"\n\n{lines}',
                hint="give one of these ids",
            )
        ((kind, id_),) = found
        if kind == "jobs":
            await enter_job_namespace(client, id_)
            id_ += f"@{client.namespace or 'default'}"
    return f"{_SECTIONS[kind]}/{quote(id_, safe='@')}"
