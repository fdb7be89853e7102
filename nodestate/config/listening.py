"""Where a server listens, if its name is a loopback address on its own machine.

Debian's /etc/hosts has a line such as `127.0.1.1 m21.lan m21`, while other machines know
that name by its real address. These functions resolve names, and so block.
"""

import socket
from contextlib import suppress
from functools import cache
from typing import Final

from nodestate.config.settings import ServerConfig, is_loopback, split_address

DEBIANS_OWN_ADDRESS: Final = "127.0.1.1"
_CLOSED: Final = "which no other machine reaches: put its real address in /etc/hosts"
_OPENED: Final = "so the server listens on all interfaces"


def listen_address(config: ServerConfig, setting: str) -> tuple[str, int]:
    """Return the host and port to bind for `http`, `peer` or `rpc`; "" is all interfaces."""
    host, port = split_address(getattr(config, setting))
    is_hidden = _hidden_at(host) and _expects_other_machines(config, host)
    return "" if is_hidden and _is_guarded(config, setting) else host, port


def warnings_about_loopback(config: ServerConfig) -> list[str]:
    """Say what comes of each name that is a loopback address here."""
    ports: dict[str, list[str]] = {}
    for setting in ("http", "peer", "rpc") if config.rpc else ("http", "peer"):
        host, _ = split_address(getattr(config, setting))
        if found := _hidden_at(host):
            result = _CLOSED if listen_address(config, setting)[0] else _OPENED
            ports.setdefault(f"{host} is {found} here, {result}", []).append(setting)
    return [f"{', '.join(settings)}: {text}" for text, settings in ports.items()]


def _is_guarded(config: ServerConfig, setting: str) -> bool:
    # `check_config` has seen to it that a peer address with a name has TLS.
    has_tls = config.has_http_tls and (setting != "rpc" or bool(config.rpc_tls_cert))
    return has_tls and (config.acl_enabled or config.http_tls_verify_client)


def _expects_other_machines(config: ServerConfig, host: str) -> bool:
    if others := [one.peer for one in config.servers if one.name != config.name]:
        return not all(_loopback_address(split_address(one)[0]) for one in others)
    own, named = (one.lower().partition(".")[0] for one in (socket.gethostname(), host))
    return config.join or named == own or _hidden_at(host) == DEBIANS_OWN_ADDRESS


def _hidden_at(host: str) -> str:
    """Return a name's loopback address, unless the name asks for one."""
    return "" if is_loopback(host) or "localhost" in host else _loopback_address(host)


@cache  # a resolver that hangs is waited for once, and before the server's loop runs
def _loopback_address(host: str) -> str:
    with suppress(OSError):
        addresses = (str(one[4][0]) for one in socket.getaddrinfo(host, None))
        return next(filter(is_loopback, addresses), "")
    return ""
