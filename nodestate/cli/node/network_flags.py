"""The flags of `node agent` for its host networks and ports."""

import re
from contextlib import suppress
from ipaddress import ip_address, ip_network
from typing import Final

from nodestate.cli.flags import Flag, key_values
from nodestate.cli.session import Session
from nodestate.config.settings import split_address
from nodestate.fsm.capacity import parse_ports
from nodestate.model.node import (
    DEFAULT_NETWORK,
    DYNAMIC_PORT_MAX,
    DYNAMIC_PORT_MIN,
    PORT_MAX,
    HostNetwork,
)

NETWORK_FLAGS: Final = (
    key_values("host-network", "a network that ports may name: NAME=INTERFACE|CIDR"),
    Flag(
        "reserved-ports",
        "<ports>",
        "ports that no task gets, as 22,8000-8100",
        "",
        may_be_empty=True,
    ),
    Flag("min-dynamic-port", "<port>", "the first dynamic port", DYNAMIC_PORT_MIN, int),
    Flag("max-dynamic-port", "<port>", "the last dynamic port", DYNAMIC_PORT_MAX, int),
)

_DEFAULT_PORTS: Final = {"dns": 53, "consul-api": 8500}
_INTERFACE: Final = re.compile(r"(?![0-9.]+\Z)[^\s/:,]+(:[\w.-]+)?")
"""Matches an interface's name, but no IP address.

An address would otherwise be taken for an interface that is not up yet.
"""


def read_host_networks(session: Session) -> tuple[HostNetwork, ...]:
    given = dict(session.args.host_network)
    if "" in given:
        raise session.refuse("-host-network needs a name, as in vpn=wg0")
    if DEFAULT_NETWORK in given:
        raise session.refuse('-host-network: for "default", use -network-interface')
    return tuple(_host_network(session, *one) for one in sorted(given.items()))


def _host_network(session: Session, name: str, place: str) -> HostNetwork:
    if _INTERFACE.fullmatch(place):
        return HostNetwork(name=name, interface=place)
    if "/" in place:
        with suppress(ValueError):
            return HostNetwork(name=name, cidr=str(ip_network(place, strict=False)))
    raise session.refuse(
        f'-host-network {name}: "{place}" is neither an interface nor a CIDR, '
        "such as wg0 or 10.8.0.0/24"
    )


def read_listener(session: Session, flag: str) -> tuple[str, int]:
    text, usual = vars(session.args)[flag.replace("-", "_")], _DEFAULT_PORTS[flag]
    for whole in (text, f"{text}:{usual}", f"[{text}]:{usual}"):
        with suppress(ValueError):
            host, port = split_address(whole)
            if port:
                return str(ip_address(host)), port
    raise session.refuse(
        f'-{flag} takes IP or IP:PORT, such as 127.0.0.1, not "{text}"'
    )


def check_ports(session: Session) -> None:
    args = session.args
    if args.dns:
        read_listener(session, "dns")
    if args.consul_api:
        read_listener(session, "consul-api")
    # Check every part: if one part is invalid, the servers would reserve no port at all.
    for part in args.reserved_ports.split(",") if args.reserved_ports else ():
        if not parse_ports(part):
            raise session.refuse(
                f'-reserved-ports: "{part}" is neither a port nor a range, such as 80-90'
            )
    first, last = args.min_dynamic_port, args.max_dynamic_port
    if not 1 <= first <= last <= PORT_MAX:
        raise session.refuse(
            f"-min-dynamic-port and -max-dynamic-port must be from 1 to {PORT_MAX} "
            f"and in that order, not {first} and {last}"
        )
    if parse_ports(args.reserved_ports).issuperset(range(first, last + 1)):
        raise session.refuse(
            f"-reserved-ports leaves no dynamic port in {first}-{last}"
        )
