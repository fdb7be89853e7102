"""Has systemd-resolved send names under `consul` to the agent, by an interface of its own.

A global server would get all other names too, and displace the machine's own servers.
"""

from contextlib import suppress
from pathlib import Path
from typing import Final

from nodestate.agents.host.names.askers import LINK, LINK_ADDRESS
from nodestate.cli.install.service import call, program, quoted
from nodestate.cli.node.network_flags import read_listener
from nodestate.cli.session import CommandError, Session, command

OF_0_4_0: Final = Path("/etc/systemd/resolved.conf.d/nodestate.conf")


@command("node route-dns", "8600", does="write", asks="nobody")
def _route_dns(_: Session, port: str) -> None:
    """Have systemd-resolved ask the agent for .consul. The service runs this."""
    if "=active" not in call("systemctl", "show", "-pActiveState", "systemd-resolved"):
        raise CommandError("systemd-resolved does not run")
    # An interface with a server would turn FallbackDNS off.
    has_server = ": " in call("resolvectl", "dns").replace(f"({LINK}): ", "")
    if not has_server and "Fallback DNS" in call("resolvectl", "status"):
        _remove_link()
        raise CommandError("systemd-resolved has only FallbackDNS: set DNS= for it")
    for kind in ("dummy", "bridge"):  # the kernel may lack one, or the link may exist
        with suppress(CommandError):
            call("ip", "link", "add", LINK, "type", kind)
    call("ip", "address", "replace", LINK_ADDRESS, "scope", "site", "dev", LINK)
    for feature in ("default-route", "dnssec", "dnsovertls", "llmnr", "mdns"):
        call("resolvectl", feature, LINK, "no")
    call("resolvectl", "domain", LINK, "~consul")
    call("resolvectl", "dns", LINK, f"{LINK_ADDRESS}:{port}")
    call("ip", "link", "set", LINK, "up")


def unit_line(agent: Session) -> str:
    port = read_listener(agent, "dns")[1]
    return f"ExecStartPre=-{quoted(*program())} node route-dns {port}\n"


def _remove_link() -> None:
    with suppress(CommandError):
        call("ip", "link", "delete", LINK)


def tell(agent: Session, *, is_wanted: bool) -> None:
    if OF_0_4_0.exists():
        OF_0_4_0.unlink()
        with suppress(CommandError):  # it may be masked
            call("systemctl", "try-restart", "systemd-resolved")
    if not is_wanted:
        _remove_link()
        return
    why = "/etc/resolv.conf does not name systemd-resolved's stub, 127.0.0.53"
    try:
        _route_dns(agent, str(read_listener(agent, "dns")[1]))  # now for the reason
    except CommandError as error:
        why = str(error)
    with suppress(CommandError):
        if call("getent", "ahosts", "7f000001.addr.consul.").startswith("127.0.0.1 "):
            return
    agent.console.error(f"Warning: processes find no .consul name: {why}.")
