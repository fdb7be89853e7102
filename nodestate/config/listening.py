"""Decides where a server listens if its host name resolves to loopback on its own machine.

Debian's /etc/hosts has a line such as `127.0.1.1 m21.lan m21`, while other machines know that name
by its real address. A server that bound to the name would be out of their reach. These functions
resolve names, and so block.
"""

import socket
from collections.abc import Mapping
from contextlib import suppress
from functools import cache
from typing import Final

from nodestate.config.settings import ServerConfig, is_loopback, split_address

DEBIANS_OWN_ADDRESS: Final = "127.0.1.1"
CONTAINER_VARIABLE: Final = "NODESTATE_IN_CONTAINER"
"""The environment variable that the container image sets, to show that this is a container.

The process id cannot show that: under `docker run --init` it is not 1.
"""
CLOSED_IN_CONTAINER: Final = (
    "HTTP listens only on loopback, so nothing outside this container's network reaches it, "
    "not even through a published port"
)
_CLOSED: Final = "which no other machine reaches: put its real address in /etc/hosts"
_OPENED: Final = "so the server listens on all interfaces"


def listen_address(config: ServerConfig, setting: str) -> tuple[str, int]:
    """Return the host and port to bind for the setting `http`, `peer` or `rpc`.

    The host is "", for all interfaces, if the configured name resolves to loopback, other
    machines are expected to connect, and the port is secured. Otherwise it is the configured
    host.
    """
    host, port = split_address(getattr(config, setting))
    is_hidden = _unexpected_loopback(host) and _expects_other_machines(config, host)
    if is_hidden and _is_guarded(config, setting):
        return "", port
    return host, port


def warnings_about_loopback(config: ServerConfig) -> list[str]:
    """Return a warning for each name in `http`, `peer` or `rpc` that resolves to loopback here.

    The warning says whether the server listens on all interfaces instead, or is out of reach.
    Loopback addresses and names that contain `localhost` get none.
    """
    settings = ["http", "peer"]
    if config.rpc:
        settings.append("rpc")
    settings_by_text: dict[str, list[str]] = {}
    for setting in settings:
        host, _ = split_address(getattr(config, setting))
        if loopback := _unexpected_loopback(host):
            bound_host, _ = listen_address(config, setting)
            result = _CLOSED if bound_host else _OPENED
            text = f"{host} is {loopback} here, {result}"
            settings_by_text.setdefault(text, []).append(setting)
    return [f"{', '.join(names)}: {text}" for text, names in settings_by_text.items()]


def warning_about_container(
    config: ServerConfig, environment: Mapping[str, str]
) -> str:
    """Return a warning if HTTP listens on a container's loopback interface, else ""."""
    if not environment.get(CONTAINER_VARIABLE):
        return ""
    host, port = listen_address(config, "http")
    if not host or not resolves_to_loopback(host):
        return ""
    return f"{CLOSED_IN_CONTAINER}; to open it, give -http 0.0.0.0:{port}"


def resolves_to_loopback(host: str) -> bool:
    return is_loopback(host) or bool(_loopback_address(host))


def _is_guarded(config: ServerConfig, setting: str) -> bool:
    """Say whether the port is safe on all interfaces.

    For every port, HTTP must have TLS, and either ACLs or client certificates. For `rpc`,
    `rpc_tls_cert` must be set too.
    """
    # The peers' own TLS needs no check here: `check_config` requires it if `peer` is a name.
    has_tls = config.has_http_tls and (setting != "rpc" or bool(config.rpc_tls_cert))
    return has_tls and bool(config.acl_enabled or config.http_tls_verify_client)


def _expects_other_machines(config: ServerConfig, host: str) -> bool:
    """Say whether other machines are likely to connect to this server at `host`.

    If the settings list other servers, that is so unless all of them resolve to loopback.
    Otherwise it is so if the server joins a cluster, if `host` is this machine's own name, or if
    it is a name that resolves to 127.0.1.1, as Debian makes a machine's own name do.
    """
    peers = [one.peer for one in config.servers if one.name != config.name]
    if peers:
        peer_hosts = (split_address(peer)[0] for peer in peers)
        return not all(map(_loopback_address, peer_hosts))
    own_short_name = socket.gethostname().lower().partition(".")[0]
    is_own_name = host.lower().partition(".")[0] == own_short_name
    return (
        config.join or is_own_name or _unexpected_loopback(host) == DEBIANS_OWN_ADDRESS
    )


def _unexpected_loopback(host: str) -> str:
    """Return the loopback address that `host` unexpectedly resolves to, or "".

    A loopback address, or a name that contains `localhost`, is meant to be local and gives "".
    """
    return "" if is_loopback(host) or "localhost" in host else _loopback_address(host)


# Cached, so that a hanging resolver is waited for only once, before the event loop runs.
@cache
def _loopback_address(host: str) -> str:
    """Return the first loopback address that `host` resolves to, or "" if there is none."""
    with suppress(OSError):
        found = socket.getaddrinfo(host, None)
        addresses = (str(socket_address[0]) for *_, socket_address in found)
        return next(filter(is_loopback, addresses), "")
    return ""
