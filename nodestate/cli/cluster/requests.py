"""`operator api`: send any request to the HTTP API.

It uses the same address, token and certificates as all other commands.
"""

import re
from contextlib import aclosing
from typing import Final
from urllib.parse import parse_qs, quote

from nodestate.cli.flags import Flag, one_of, repeated
from nodestate.cli.session import (
    STANDARD_INPUT,
    CommandError,
    Session,
    command,
    error_prefix,
)
from nodestate.client import Client

BODY_BYTES_MAX: Final = 64 << 20
_HEADER: Final = re.compile(r"([\w-]+): *([ -~]*)", re.ASCII)


@command(
    "operator api",
    "'/v1/nodes?resources=true'",
    does="write",
    flags=[
        one_of(
            "X",
            ("GET", "PUT", "POST", "DELETE"),
            "the method; by default GET, or POST if a body is piped in",
        ),
        repeated("H", "a header, as 'Name: value'; may be given several times"),
        Flag("filter", "<expression>", "only the records that match"),
    ],
)
async def _api(session: Session, client: Client, request: str) -> None:
    """Send a request to the HTTP API, and print the answer.

    Standard input is the request's body, unless -X is GET. Give -X GET in a loop
    that reads a list.
    """
    args = session.args
    path, _, query = request.partition("?")
    if not path.startswith("/"):
        raise session.refuse(
            "The request must be a path, such as /v1/nodes; give the server with -address"
        )
    parameters = parse_qs(query, keep_blank_values=True)
    for flag in ("namespace", "region", "filter"):
        for value in parameters.get(flag, ()):
            session.refuse_contradiction(flag, value, "the request")
    if args.filter:
        parameters["filter"] = [args.filter]
    headers = {}
    for text in args.H:
        if (header := _HEADER.fullmatch(text)) is None:
            raise session.refuse("-H takes 'Name: value', in ASCII")
        headers[header[1]] = header[2]
    body = b""
    if args.X != "GET" and not session.console.is_typed_into:
        body = session.read_bytes(STANDARD_INPUT, BODY_BYTES_MAX + 1)
    if len(body) > BODY_BYTES_MAX:
        raise CommandError(f"The body is larger than {BODY_BYTES_MAX} bytes")
    answer = client.operator.request(
        args.X or ("POST" if body else "GET"),
        quote(path, safe="/%"),
        parameters=parameters,
        headers=headers,
        body=body,
    )
    with error_prefix("Error performing request"), session.console.copying() as write:
        async with aclosing(answer):
            async for piece in answer:
                write(piece)
    if session.console.is_terminal:
        session.console.output("")
