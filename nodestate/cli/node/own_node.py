"""Finds this machine's node for `-self`, if nodestate's own agent runs it.

The agent publishes a *card*: its node's id, its servers and their CA, but no secret. A running
agent serves the card on an abstract Unix socket, which any user can find without knowing the data
directory. A copy in that directory is used when the agent is stopped.
"""

import asyncio
import os
import re
import socket
import ssl
import struct
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Final

import msgspec

from nodestate.cli.flags import Flag, switch
from nodestate.cli.session import CommandError, Session
from nodestate.client.environment import TEST_NODE_VARIABLE
from nodestate.errors import ConfigError
lazy from nodestate.agents.host.directory import read_identity, replace_file
lazy from nodestate.agents.links import HttpLink

PREFIX: Final = "nodestate-node/"
SOCKETS: Final = Path("/proc/net/unix")
FILE: Final = "card.json"
CONFIG: Final = "/etc/nodestate/node.toml"
DATA: Final = Path("/var/lib/nodestate-node")
ANSWER_S_MAX: Final = 10.0
SELF_FLAGS: Final = (
    switch("self", "the node of this machine"),
    Flag("data-dir", "<dir>", "with -self: that of the agent, if it is not found"),
)


class _Card(msgspec.Struct, frozen=True):
    node_id: str
    address: str
    ca_der: bytes
    data_dir: str = ""
    """Missing from the card that an agent of 0.4.0 has stored, until a newer agent starts."""


async def announce(
    session: Session, node_id: str, links: Sequence[HttpLink], opened: AsyncExitStack
) -> None:
    """Publish the agent's card, in its data directory and on a socket, until `opened` is closed.

    The card tells `-self` the node's id and its servers. `links` may change meanwhile: the socket
    always answers with the current addresses. The file stays after the socket is closed.
    """
    folder = os.path.realpath(session.args.data_dir)  # noqa: ASYNC240  once, at the start
    ca_der = b""
    if session.setting("ca_cert", "CACERT") and links[0].address.startswith("https:"):
        ca_der = b"".join(session.tls().get_ca_certs(binary_form=True))

    def card() -> bytes:
        address = ",".join(one.address for one in links)
        return msgspec.json.encode(_Card(node_id, address, ca_der, folder))

    def answer(_: object, writer: asyncio.StreamWriter) -> None:
        writer.write(card())
        writer.close()

    with suppress(OSError):  # a full disk must not keep the agent from its tasks
        replace_file(path := Path(session.args.data_dir, FILE), card())
        path.chmod(0o644)  # noqa: ASYNC240  once, at the start
    with suppress(OSError):  # only Linux has abstract sockets
        at = f"\0{PREFIX}{session.ids.new_id()}"
        opened.callback((await asyncio.start_unix_server(answer, at)).close)


def use_own_node(session: Session) -> None:
    """With `-self`, find this machine's nodes, and record them in `session.args`.

    If no address is given, use the agent's servers. If no token is given, use the node's secret
    where that is possible and safe.
    """
    if not session.args.self:
        return
    cards = use_cards(session, session.args.data_dir)
    if len(cards) == 1 and not session.setting("token", "TOKEN"):
        session.args.refusal_hint = _use_secret(session, cards[0])


def use_cards(session: Session, folder: str | None = None) -> list[_Card]:
    """Read the cards that this machine's agents publish, and return the trusted ones.

    A card has an agent's node id, servers and CA. This function records the node ids of all cards
    in `session.args`, together with the CA of the first trusted card. If no address is given, it
    records that card's servers too. With `folder`, only the card in that data directory is read.
    """
    args = session.args
    if node_id := session.environment.get(TEST_NODE_VARIABLE):
        # A tool under test must never find a real agent of this machine, or its servers.
        args.own_node_ids = [node_id]
        args.may_ask_agent = False
        return []
    is_trusted = True
    try:
        found = [] if folder else list(_cards_of_running_agents())
        if folder or (not found and any(Path(CONFIG).parent.glob("node.*"))):
            path = Path(folder or DATA, FILE)
            is_trusted = {
                path.stat().st_uid,
                path.parent.stat().st_uid,
            } <= _trusted_users()
            found = [path.read_bytes()]
        cards = [msgspec.json.decode(one, type=_Card) for one in found]
    except (OSError, ValueError) as error:
        raise CommandError(f"Error finding this machine's node: {error}") from error
    args.own_node_ids = [one.node_id for one in cards]
    cards = cards if is_trusted else []
    takes_address = bool(cards) and not session.setting("address", "ADDR")
    if takes_address:
        args.address = cards[0].address
    args.may_ask_agent = not (takes_address or folder)
    args.ca_der = cards[0].ca_der if cards else None
    return cards


def _use_secret(session: Session, card: _Card) -> str:
    """Use the node's secret as the token, if it allows this command and can be sent safely.

    Either way, return the hint to show if the server answers 403.
    """
    args = session.args
    # The node's secret does not allow these requests. Sent without a token, they may still be
    # allowed by the policy `anonymous`.
    is_beyond = any(map(vars(args).get, ("disable", "plan", "at", "at_index")))
    if is_beyond or session.command == "node eligibility":
        return "a node's secret may only start its drain, and show it as it is now"
    addresses = set(session.setting("address", "ADDR").split(","))
    is_unverified = card.ca_der and session.tls().verify_mode is ssl.CERT_NONE
    if is_unverified or not addresses <= set(card.address.split(",")):
        return f"the node's secret goes only to {card.address}, with TLS verified"
    path = Path(args.data_dir or card.data_dir or DATA, "node.json")
    try:
        identity = read_identity(path)
    except (OSError, ConfigError) as error:
        return f"as root this uses the node's secret, which cannot be read ({error})"
    if str(identity.id) != card.node_id:
        return f"the secret in {path} is of another node: give -data-dir"
    args.token = str(identity.secret_id)
    return "the token was this node's secret"


def _trusted_users() -> set[int]:
    """Return the ids of the users whose cards are trusted: root and the current user.

    Any task could pose as an agent, and a card names the servers that get the caller's token.
    """
    return {0, os.geteuid()}


def _cards_of_running_agents() -> Iterator[bytes]:
    listed = SOCKETS.read_text("latin-1") if SOCKETS.exists() else ""
    for name in set(re.findall(f"@({PREFIX}[0-9a-f-]{{36}})", listed)):
        with socket.socket(socket.AF_UNIX) as agent, agent.makefile("rb") as answer:
            agent.settimeout(ANSWER_S_MAX)
            if agent.connect_ex(f"\0{name}") == 0:
                peer = agent.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
                if struct.unpack("iII", peer)[1] in _trusted_users():
                    yield answer.read()
