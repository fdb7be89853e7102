"""Has systemd-resolved send names under `consul` to the agent."""

import re
from contextlib import suppress
from pathlib import Path
from typing import Final

from nodestate.agents.host.names.forwarding import OF_RESOLVED
from nodestate.cli.install.service import MARK, Files, InstalledFile, call
from nodestate.cli.node.network_flags import read_listener
from nodestate.cli.session import CommandError, Session
from nodestate.model.text import host_and_port

DROP_IN: Final = Path("/etc/systemd/resolved.conf.d/nodestate.conf")


def files(agent: Session) -> Files:
    if not (agent.args.dns and OF_RESOLVED.exists()):
        return {}
    host, port = read_listener(agent, "dns")
    address = host_and_port(host if host.strip("0.:") else "127.0.0.1", port)
    text = f"{MARK}[Resolve]\nDNS={address}\nDomains=~consul\n"
    return {DROP_IN: InstalledFile(text.encode(), text, 0o644)}


def tell(session: Session, *, is_wanted: bool) -> None:
    if DROP_IN.exists():
        if not is_wanted:
            DROP_IN.unlink()
        if OF_RESOLVED.exists():
            call("systemctl", "try-restart", "systemd-resolved")
    if is_wanted:
        with suppress(CommandError):
            if re.match(r"Global: \S+\n(?! )", call("resolvectl", "dns")):
                return
        why = "systemd-resolved does not run, or has other global DNS servers"
        session.console.error(f"Warning: processes may find no .consul name: {why}.")
