"""Where a server listens, if its name is a loopback address on its own machine.

Debian's /etc/hosts has a line such as `127.0.1.1 m21.lan m21`, while other machines know
that name by its real address. These functions resolve names, and so block.
"""

import socket
from contextlib import suppress
from typing import Final

from nodestate.config.settings import ServerConfig, is_loopback, split_address

DEBIANS_OWN_ADDRESS: Final = "127.0.1.1"


def listen_address(config: ServerConfig, setting: str) -> tuple[str, int]:
    """Return the host and port to bind for `http`, `peer` or `rpc`; "" is all interfaces."""
    host, port = split_address(getattr(config, setting))
    if _is_guarded(config, setting) and _hidden_at(config, host):
        return "", port
    return host, port


def warnings_about_loopback(config: ServerConfig) -> list[str]:
    """Name the ports that stay on loopback, although other machines would dial them."""
    addresses = {"http": config.http, "peer": config.peer, "rpc": config.rpc}
    return [
        f'{setting} = "{address}" is {found} here, which no other machine reaches: '
        "give the name its real address in /etc/hosts, or turn on TLS and ACLs"
        for setting, address in addresses.items()
        if address and not _is_guarded(config, setting)
        if (found := _hidden_at(config, split_address(address)[0]))
    ]


def _is_guarded(config: ServerConfig, setting: str) -> bool:
    # `check_config` has seen to it that a peer address with a name has TLS.
    has_tls = config.has_http_tls and (setting != "rpc" or bool(config.rpc_tls_cert))
    return has_tls and (config.acl_enabled or config.http_tls_verify_client)


def _hidden_at(config: ServerConfig, host: str) -> str:
    """Return a name's loopback address, unless the cluster is meant for one machine."""
    if is_loopback(host) or host.endswith(".localhost"):
        return ""
    if not (found := _loopback_address(host)):
        return ""
    if others := [one.peer for one in config.servers if one.name != config.name]:
        is_local = all(_loopback_address(split_address(one)[0]) for one in others)
        return "" if is_local else found
    is_own = host.partition(".")[0] == socket.gethostname().lower().partition(".")[0]
    return found if config.join or is_own or found == DEBIANS_OWN_ADDRESS else ""


def _loopback_address(host: str) -> str:
    with suppress(OSError):
        addresses = (str(one[4][0]) for one in socket.getaddrinfo(host, None))
        return next(filter(is_loopback, addresses), "")
    return ""
