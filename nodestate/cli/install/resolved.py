"""Configures systemd-resolved to send queries for names under `consul` to the agent.

The agent is set as the DNS server of a network interface that exists only for this. As a global
DNS server it would get all other names too, and displace the machine's own DNS servers.
"""

from contextlib import suppress

from nodestate.agents.host.names.askers import LINK, LINK_ADDRESS
from nodestate.cli.install.service import call, program, quoted
from nodestate.cli.node.network_flags import read_listener
from nodestate.cli.session import CommandError, Session, command


@command("node route-dns", "8600", does="write", asks="nobody")
def _route_dns(_: Session, port: str) -> None:
    """Route systemd-resolved's .consul queries to the agent.

    The service of 'node install' runs this command.
    """
    unit_state = call("systemctl", "show", "-pActiveState", "systemd-resolved")
    if "=active" not in unit_state:
        raise CommandError("systemd-resolved does not run")
    # resolved uses FallbackDNS only while no DNS server is set. If the machine relies on it, a
    # server on our interface would turn it off, and leave all other names unanswered.
    other_servers = call("resolvectl", "dns").replace(f"({LINK}): ", "")
    has_server = ": " in other_servers  # as in "Link 2 (eth0): 10.0.0.1"
    if not has_server and "Fallback DNS" in call("resolvectl", "status"):
        _remove_link()
        raise CommandError("systemd-resolved has only FallbackDNS: set DNS= for it")
    # Either command may fail: the kernel may lack that kind, or the interface may exist already.
    for kind in ("dummy", "bridge"):
        with suppress(CommandError):
            call("ip", "link", "add", LINK, "type", kind)
    call("ip", "address", "replace", LINK_ADDRESS, "scope", "site", "dev", LINK)
    for feature in ("default-route", "dnssec", "dnsovertls", "llmnr", "mdns"):
        call("resolvectl", feature, LINK, "no")
    call("resolvectl", "domain", LINK, "~consul")
    call("resolvectl", "dns", LINK, f"{LINK_ADDRESS}:{port}")
    call("ip", "link", "set", LINK, "up")


def unit_line(agent: Session) -> str:
    """Return the line of the agent's systemd unit that runs `node route-dns` at each start."""
    _, port = read_listener(agent, "dns")
    return f"ExecStartPre=-{quoted(*program())} node route-dns {port}\n"


def _remove_link() -> None:
    with suppress(CommandError):
        call("ip", "link", "delete", LINK)


def configure(agent: Session, *, is_wanted: bool) -> None:
    """Set up the routing of `.consul` names to the agent, or remove it unless `is_wanted`.

    A set-up that fails raises no `CommandError`. Instead a test name is looked up after every
    set-up, and if it does not resolve, a warning with the likely cause is printed.
    """
    if not is_wanted:
        _remove_link()
        return
    why = "/etc/resolv.conf does not name systemd-resolved's stub, 127.0.0.53"
    try:
        # The unit runs this too, but ignores a failure. Here the error can go into the warning.
        _, port = read_listener(agent, "dns")
        _route_dns(agent, str(port))
    except CommandError as error:
        why = str(error)
    with suppress(CommandError):
        # The agent answers this name with the address that the name spells in hex.
        answer = call("getent", "ahosts", "7f000001.addr.consul.")
        if answer.startswith("127.0.0.1 "):
            return
    agent.console.error(f"Warning: processes find no .consul name: {why}.")
