"""Reads the join token of `node agent`, and uses it to establish trust in the servers.

The token has the fingerprint of the cluster's CA. The CA is fetched from a server that is not
verified yet, so that request carries no secret. The certificate is kept only if it has that
fingerprint, and every later request is verified against this certificate alone.
"""

import argparse
import os
import ssl
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Final

import structlog
from msgspec.structs import replace

from nodestate.agents.host.directory import replace_file
from nodestate.cli.node.simulate_agents import client_for_each_server
from nodestate.cli.session import CLIENT_VARIABLES, CommandError, Session, error_prefix
from nodestate.errors import ConfigError, NodestateError, is_temporary, system_reason
from nodestate.formats.texts import read_text, text_of
from nodestate.system import systemd
from nodestate.system.portable import exists
from nodestate.wire.join_tokens import (
    AuthorityShown,
    JoinText,
    is_join_text,
    parse_join_text,
)

CA_FILE: Final = "ca.pem"
RETRY_S: Final = 2.0
TOKEN_BYTES_MAX: Final = 4096

log = structlog.get_logger()


def read_join_token(session: Session) -> JoinText | None:
    """Return the token of `-join`, `-join-file` or the environment, if there is one."""
    args = session.args
    if args.join is not None and args.join_file is not None:
        raise session.refuse("-join and -join-file are mutually exclusive")
    # Refuse a join token in the wrong place. As -join-file it would be printed in an error, and as
    # the ACL token it would be sent to a server that was not checked against its fingerprint.
    for misplaced in (args.join_file or "", session.setting("token", "TOKEN")):
        if is_join_text(misplaced):
            raise session.refuse(
                "A join token belongs in -join or NODESTATE_JOIN_TOKEN"
            )
    text = args.join
    if args.join_file is not None:
        # On a restart the file may be missing or empty: the node needs no token after its first
        # start, and the agent must get back to its tasks.
        is_restart = os.path.exists(Path(args.data_dir, "node.json"))  # noqa: PTH110  never raises
        try:
            content = session.read_bytes(args.join_file, TOKEN_BYTES_MAX)
        except CommandError:
            if not is_restart:
                raise
            content = b""
        if is_restart and not content.strip():
            return None
        with error_prefix("Error reading the join token"):
            text = text_of(content)
    if text is None:
        text = session.environment.get("NODESTATE_JOIN_TOKEN") or None
    if text is None:
        return None
    with error_prefix("Error reading the join token"):
        token = parse_join_text(text)
    for client in client_for_each_server(session) if token.fingerprint else ():
        if not client.addresses[0].startswith("https://"):
            raise session.refuse(
                f"The join token is for servers with HTTPS, but {client.addresses[0]} "
                "does not begin with https://"
            )
    return token


def renewed_secret(session: Session, first: JoinText | None) -> Callable[[], str]:
    """Return a function that gives the current join secret, or "" if there is none.

    The secret is that of `first`, the token from the agent's start, until `-config` or `-join-file`
    holds a different token. A new token with a fingerprint is used only if all servers are verified
    by TLS. `session` must be the one that `trusting` returned.
    """
    at_start = _token_in_files(session.args)
    is_verified = (
        all(
            one.addresses[0].startswith("https://")
            for one in client_for_each_server(session)
        )
        and session.tls().verify_mode is ssl.CERT_REQUIRED
    )

    def secret() -> str:
        token = _token_in_files(session.args)
        if (
            token is None
            or token == at_start
            or (token.fingerprint and not is_verified)
        ):
            token = first
        return "" if token is None else token.secret.reveal()

    return secret


def _token_in_files(args: argparse.Namespace) -> JoinText | None:
    """Read the join token from the files of `-config` and `-join-file` again.

    Return `None` if they give no valid token, as when they are pipes, missing or half written.
    """
    join, file = "", args.join_file
    try:
        if args.config and Path(args.config).is_file():
            table = tomllib.loads(read_text(Path(args.config), may_be_empty=True))
            join = table.get("join", "")
            file = file or table.get("join_file") or table.get("join-file")
        if file and Path(str(file)).is_file():
            join = read_text(Path(str(file)), bytes_max=TOKEN_BYTES_MAX)
        return parse_join_text(str(join))
    except NodestateError, OSError, ValueError, RecursionError:
        return None


async def trusting(session: Session, token: JoinText | None, data: Path) -> Session:
    """Return the session, set up with the CA that the agent is to trust.

    The first choice is the CA with the token's fingerprint. It is fetched and saved in the
    directory `data` unless it is there already, and fetching waits until a server answers. The
    second choice is the CA that flags or environment name, and the third is a CA that was saved
    earlier.
    """
    path = data / CA_FILE
    if token is not None and token.fingerprint:
        try:
            kept = path.read_text("ascii", errors="replace") if exists(path) else ""
            if AuthorityShown(certificate=kept).fingerprint() != token.fingerprint:
                pem = await _fetch_authority(session, token.fingerprint)
                replace_file(path, pem.encode(), is_synced=True)
        except OSError as error:
            raise ConfigError(f"{path}: {system_reason(error)}") from error
    elif (
        session.setting("ca_cert", "CACERT")
        or session.setting("ca_path", "CAPATH")
        or not exists(path)
    ):
        return session
    return _with(session, ca_cert=str(path), ca_path="", tls_skip_verify=False)


async def _fetch_authority(session: Session, fingerprint: str) -> str:
    unverified = _with(session, token="", ca_cert="", ca_path="", tls_skip_verify=True)
    reason = "asking the servers for their CA"
    systemd.ready(lambda: f"{systemd.NOT_JOINED}: {reason}")
    while True:
        faults = []
        for client in client_for_each_server(unverified):
            try:
                async with client:
                    shown = await client.join_tokens.authority()
            except NodestateError as error:
                if is_temporary(error):
                    reason = str(error)
                    log.warning("request failed", error=reason)
                    continue
                fault = f"does not show its CA ({error})"
            else:
                if shown.fingerprint() == fingerprint:
                    return shown.certificate
                fault = "does not have the CA that the join token names"
            faults.append(f"{client.addresses[0]} {fault}")
        if faults:
            raise CommandError(
                f"Error joining: {'; '.join(faults)}. The token was not sent.",
                hint="-address must name servers of the cluster that made the token",
            )
        await session.clock.sleep(RETRY_S)


def _with(session: Session, **flags: object) -> Session:
    """Return a copy of the session with these flags set, and their environment variables removed.

    Otherwise a switch that is turned off would fall back to its variable.
    """
    dropped = {
        f"{prefix}_{CLIENT_VARIABLES[flag]}"
        for prefix in ("NODESTATE", "NOMAD")
        for flag in flags
    }
    return replace(
        session.with_args(**flags),
        environment={
            name: text
            for name, text in session.environment.items()
            if name not in dropped
        },
    )
