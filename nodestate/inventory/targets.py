"""The rules for which machines are probed, and at which ports; the prober and import share them."""

import re
from typing import Final, Literal, NamedTuple

from nodestate.model.node import PORT_MAX

PORT_KEY: Final = "probe_port"
"""The key in a node's `Meta` that lists the ports to probe on that node."""
PING: Final = "ping"
PORTS_MAX: Final = 16
PORTS_RULE: Final = f"up to {PORTS_MAX} ports from 1 to {PORT_MAX}, such as 22,443"

ProbePort = int | Literal["ping"]


class ProbeTarget(NamedTuple):
    """A machine's address, and its `Meta.probe_port`, which may be empty or wrong."""

    address: str
    own_ports: str


def probe_target(address: str | None, own_ports: str | None) -> ProbeTarget | None:
    """Return what to probe, or `None` for a machine that every prober skips."""
    own_ports = (own_ports or "").strip().lower()
    return ProbeTarget(address, own_ports) if address and own_ports != "none" else None


def parse_ports(text: str) -> list[ProbePort]:
    """Return the ports in a text such as `22,443,ping`, or an empty list if any part is invalid."""
    words = re.findall(r"[^\s,;]+", text)
    ports = [
        int(one) if re.fullmatch("[0-9]{1,5}", one) else 0
        for one in words
        if one != PING
    ]
    if len(ports) > PORTS_MAX or not all(0 < one <= PORT_MAX for one in ports):
        return []
    return [PING, *ports] if PING in words else [*ports]
