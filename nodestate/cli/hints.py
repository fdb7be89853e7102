"""Chooses the hint that is printed below an error, and says what the user can try next."""

import re
from pathlib import Path
from typing import Final

from nodestate.cli.catalog import all_commands
from nodestate.cli.session import DECLARED, NAME_NAMESPACE, CommandError, Session
from nodestate.errors import (
    NodestateError,
    OutcomeUnknownError,
    ResponseError,
    UnreachableError,
)
from nodestate.model.outcome import (
    JOINING_NODE_EXISTS,
    NODE_SECRET_MISMATCH,
    REGISTER_SECRET_MISMATCH,
)

NO_SERVER: Final = (
    "'nodestate up' starts servers here, and 'nodestate local heal' brings back a killed one; "
    "-address or NODESTATE_ADDR names another"
)
NO_ANSWER: Final = (
    "check -address or NODESTATE_ADDR, the network, and on the server's machine "
    "'systemctl status nodestate'"
)
PAGE_ADDRESS: Final = (
    "that is the address of the web page: leave out /ui and what follows"
)
OTHER_PORT: Final = (
    "this may be the port for peers or agents: give the HTTP port, 4646 by default"
)
NOT_TRUSTED: Final = (
    "-ca-cert or NODESTATE_CACERT names the file of the CA that vouches for the server"
)
OTHER_NAME: Final = (
    "-tls-server-name or NODESTATE_TLS_SERVER_NAME gives the name in its certificate"
)
NO_TLS: Final = "the server speaks plain HTTP: its address begins with http://"
MAYBE_TLS: Final = "if the server has TLS, its address begins with https://"
MAYBE_CLIENT_CERT: Final = "if the server wants to see a certificate, give one with -client-cert and -client-key"
NO_LEADER: Final = (
    "the servers elect a leader within seconds, if a majority of them runs; "
    "'nodestate operator raft list-peers -stale' names them"
)
BAD_TOKEN: Final = "give the Secret ID of a valid token, with -token or NODESTATE_TOKEN"  # noqa: S105  a text
NEW_JOIN_TOKEN: Final = "'nodestate node join-token create' makes a new join token"  # noqa: S105  a text
NO_JOIN_TOKEN: Final = f"-join gives the agent a join token; {NEW_JOIN_TOKEN}"
NO_BASIC_AUTH: Final = (
    "no password was sent: nodestate ignores one in the address or in NOMAD_HTTP_AUTH; "
    "give an address at which no proxy asks for a password"
)
NO_ACLS: Final = (
    "acl_enabled = true in the settings of every server turns ACLs on; "
    "until then no token is needed"
)
NO_NAMESPACE: Final = (
    "'nodestate namespace list' shows the namespaces, and 'nodestate namespace apply NAME' "
    "creates one"
)
TTL_BOUNDS: Final = "the servers set acl_token_ttl_s_min and acl_token_ttl_s_max"
NODE_ADDRESS: Final = "-address names the server, and -node-address the machine"
OTHER_SECRET: Final = (
    "the servers know the id in {} with another secret: put the original file back, "  # noqa: S105  a text
    "or remove the file to join as a new node"
)
WRONG_NODE_SECRET: Final = (
    "the node was registered with another secret: 'node register' and 'node heartbeat' take that "  # noqa: S105  a text
    "secret by -secret-id or -secret-id-file; if it is lost, 'nodestate node purge ID' frees the id"
)
OLD_SERVER: Final = (
    "the server may be of an older release than this command: upgrade it"
)
FILTER_EXAMPLE: Final = (
    """a filter looks like 'Meta.rack == "r2" and Status == "down"'"""
)
TOO_BUSY: Final = (
    "try again in a moment; the error above says what there is too much of"
)

_BY_WORDS: Final = {
    "ACL support disabled": NO_ACLS,
    "expiration time cannot be": TTL_BOUNDS,
    "is in nonexistent namespace": NO_NAMESPACE,
}
_BAD_FILTER: Final = "failed to read filter expression: "
_NOT_OF_UP: Final = re.compile(r"https://|http://(?!127\.|localhost:|\[::1])")


def explain(session: Session, error: CommandError) -> tuple[str, str]:
    """Return the text and the hint to print for an error.

    If several addresses have failed, the text lists the error of each. An error that a server
    answered with then takes precedence over an unreachable address, in the text and for the hint.
    """
    text, cause = str(error), error.__cause__
    said = {address: str(one) for address, one in session.failures.items()}
    if len(said) > 1 and str(cause) in said.values():
        answers = (
            one for one in session.failures.values() if isinstance(one, ResponseError)
        )
        if isinstance(cause, UnreachableError):
            telling = next(answers, cause)
            text, cause = text.replace(str(cause), str(telling)), telling
        text += "".join(f"\n  {address}: {one}" for address, one in said.items())
    hint = error.hint or advice(cause, session.command)
    if isinstance(cause, ResponseError) and _BAD_FILTER in cause.text:
        text = f"Invalid filter: {cause.text.partition(_BAD_FILTER)[2]}"
        if session.command.startswith("node "):
            hint = FILTER_EXAMPLE
    is_refused = isinstance(cause, ResponseError) and cause.status == 403
    if is_refused and (why := getattr(session.args, "refusal_hint", "")):
        hint = f"{why}; {hint}"
    if isinstance(cause, NodestateError) and any(
        "/ui/" in f"{address.partition('//')[2] or address}/".replace("#", "/")
        for address in session.setting("address", "ADDR").split(",")
    ):
        hint = PAGE_ADDRESS
    if _may_mean_node_address(session, cause):
        hint = f"{NODE_ADDRESS}; {hint}".removesuffix("; ")
    has_other_secret = REGISTER_SECRET_MISMATCH in text or JOINING_NODE_EXISTS in text
    if session.command == "node agent" and has_other_secret:
        hint = OTHER_SECRET.format(Path(session.args.data_dir, "node.json"))
    elif session.command != "node agent" and NODE_SECRET_MISMATCH in text:
        hint = WRONG_NODE_SECRET
    return text, hint


def _may_mean_node_address(session: Session, cause: BaseException | None) -> bool:
    """Say whether `node register` may have been given `-address` in place of `-node-address`.

    The sign is that the registration of an external node got no answer from a nodestate server.
    """
    args = session.args
    if session.command != "node register" or not isinstance(cause, NodestateError):
        return False
    # The command reads before it writes, and a refused read names no outcome.
    is_from_server = isinstance(cause, ResponseError) and (
        cause.outcome or cause.status in {403, 503}
    )
    if is_from_server or args.node_address:
        return False
    return bool(args.external and args.address)


def advice(error: BaseException | None, command: str) -> str:
    """Return a hint for an error, or "" if there is none."""
    match error:
        case UnreachableError():
            return _connection_hint(str(error))
        case OutcomeUnknownError():
            return _unknown_outcome_hint(command)
        case ResponseError(status=401):  # only a proxy answers with 401
            return NO_BASIC_AUTH
        case ResponseError():
            return _response_hint(error, command)
        case NodestateError() | _:
            return ""


def _connection_hint(text: str) -> str:
    if "certificate is not valid for" in text:
        return OTHER_NAME
    if "CERTIFICATE" in text.upper():
        return NOT_TRUSTED
    if "wrong version number" in text:
        return NO_TLS
    if "disconnected" in text:
        return (
            MAYBE_CLIENT_CERT if "https://" in text else f"{MAYBE_TLS}; or {OTHER_PORT}"
        )
    if any(
        sign in text for sign in ("reset by peer", "Bad status line", "Expected HTTP/")
    ):
        return OTHER_PORT
    return NO_ANSWER if _NOT_OF_UP.search(text) else NO_SERVER


def _response_hint(error: ResponseError, command: str) -> str:
    if error.outcome == "unknown":
        return _unknown_outcome_hint(command)
    if error.status == 403 and "join token" in error.text:
        return NEW_JOIN_TOKEN
    if error.status == 403 and "token" in error.text:
        return BAD_TOKEN
    if error.status == 403 and command == "node probe":
        # The server's error names only `node:read`, because the command begins with a read. A token
        # with just that permission would then fail at the first report.
        return _permission_hint("node:write, or node:read with -plan")
    if error.status == 403:
        return (
            NO_JOIN_TOKEN if command == "node agent" else _permission_hint(error.need)
        )
    if error.status == 503 and "No cluster leader" in error.text:
        takes_stale = command in DECLARED and DECLARED[command].takes_stale
        return f"{NO_LEADER}; -stale reads without one" if takes_stale else NO_LEADER
    if error.status == 429 or error.text.startswith("too m"):
        return TOO_BUSY
    if error.text.startswith("no such path") and command != "operator api":
        return OLD_SERVER
    if error.text.startswith("namespace must be one"):
        return NAME_NAMESPACE
    if "UUID" in error.text:
        return (
            f"an id is wanted, or the start of one: 'nodestate {_listing(command)}' "
            "lists them"
        )
    return next((hint for words, hint in _BY_WORDS.items() if words in error.text), "")


def _permission_hint(need: str) -> str:
    what = f"this takes {need}" if need else "the token does not allow this"
    return (
        f"{what}; -token or NODESTATE_TOKEN gives the Secret ID of a token that has it"
    )


def _unknown_outcome_hint(command: str) -> str:
    return (
        f"look with 'nodestate {_listing(command)}' whether it was done before you "
        "repeat it"
    )


def _listing(command: str) -> str:
    """Return the command that lists the records that `command` changes.

    The result is the command whose `Command.lists` is the longest prefix of `command`, or else
    `node status`.
    """
    words = command.split()
    lists = {one.lists: one.words for one in all_commands(words[0]).values()}
    groups = (" ".join(words[:length]) for length in range(len(words), 0, -1))
    return next((lists[group] for group in groups if group in lists), "node status")
