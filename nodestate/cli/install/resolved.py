"""Has systemd-resolved send names under `consul` to the agent, by an interface of its own.

A global server would get all other names too, and displace the machine's own servers.
"""

from contextlib import suppress
from pathlib import Path
from typing import Final

from nodestate.agents.host.names.askers import LINK, LINK_ADDRESS
from nodestate.agents.host.names.forwarding import OF_RESOLVED
from nodestate.cli.install.service import MARK, Files, InstalledFile, call
from nodestate.cli.node.network_flags import read_listener
from nodestate.cli.session import CommandError, Session

DROP_IN: Final = Path("/etc/systemd/system/nodestate-node.service.d/dns.conf")
OF_0_4_0: Final = Path("/etc/systemd/resolved.conf.d/nodestate.conf")
_TEXT: Final = rf"""{MARK}[Service]
# An interface with a server turns FallbackDNS off, so none is made where that is in use.
ExecStartPre=-/bin/sh -ec '\
  if resolvectl status | grep "Fallback DNS" && \
    ! resolvectl dns | grep -v ": [^ ]*:{{port}}$$" | grep -q ": [^ ]"; then \
    echo "only FallbackDNS, so no {LINK}"; ip link delete {LINK}; exit; fi; \
  ip link show {LINK} || ip link add {LINK} type dummy || ip link add {LINK} type bridge; \
  ip address replace {LINK_ADDRESS}/32 scope site dev {LINK}; \
  for off in default-route dnssec dnsovertls llmnr mdns; do resolvectl $$off {LINK} no; done; \
  resolvectl domain {LINK} "~consul"; resolvectl dns {LINK} {LINK_ADDRESS}:{{port}}; \
  ip link set {LINK} up'
"""


def files(agent: Session) -> Files:
    if not (agent.args.dns and OF_RESOLVED.exists()):
        return {}
    text = _TEXT.format(port=read_listener(agent, "dns")[1])
    return {DROP_IN: InstalledFile(text.encode(), text, 0o644)}


def tell(session: Session, *, is_wanted: bool) -> None:
    if OF_0_4_0.exists():
        OF_0_4_0.unlink()
        if OF_RESOLVED.exists():
            call("systemctl", "try-restart", "systemd-resolved")
    if is_wanted:
        with suppress(CommandError):
            call("getent", "ahosts", "7f000001.addr.consul.")
            return
        why = "the machine does not use systemd-resolved, or that has only FallbackDNS"
        session.console.error(f"Warning: processes find no .consul name: {why}.")
    elif DROP_IN.exists():
        DROP_IN.unlink()
        call("systemctl", "daemon-reload")
        with suppress(CommandError):
            call("ip", "link", "delete", LINK)
